//! The space of snapshots that the trash shares with live replicas (out of space, rule 27).
//!
//! *Invariant.* Agents do not report which clusters a merge frees, so these amounts are lower bounds. Where erasing the
//! trash may free more, the scheduler's refusal says so.

use addax_api::description::VolumeDescription;
use addax_api::trash::Trash;
use addax_api::{Orphan, Replica, ResourceExt};

use super::Clones;
use crate::model::observed::{AgentReplica, Observed};
use crate::source::flatten::backing;

/// Returns the bytes of a replica's snapshots that are newer than all that live clones inherit.
pub(super) fn uninherited_bytes(observed: &Observed, node: &str, name: &str, seen: &AgentReplica) -> Option<i64> {
    let description = VolumeDescription::parse(&seen.label.as_ref()?.description);
    let version = |uuid: &str| description.snapshots.get(uuid).map(|one| one.tree_version).filter(|one| *one > 0);
    let mut inherited = 0;
    for base in observed.replicas.on_node(node).flat_map(backing).filter(|base| base.replica == name) {
        inherited = version(&base.snapshot)?.max(inherited);
    }
    let newer = seen.snapshots.iter().flatten().filter(|(uuid, _)| version(uuid.as_str()) > Some(inherited));
    Some(newer.map(|(_, bytes)| *bytes).sum())
}

/// The deleted snapshots of a live replica that only clones in the trash keep.
pub(super) struct Pinned<'a> {
    pub(super) clones: Vec<&'a Orphan>,
    /// Bytes of the reservation limit that erasing all these clones frees.
    pub(super) reserved: i64,
    /// Allocated bytes that erasing all these clones frees.
    pub(super) used: i64,
}

/// Returns `None` unless erasing the replica's clones in the trash is known to free some of its space.
pub(super) fn pinned<'a>(observed: &'a Observed, source: &Replica) -> Option<Pinned<'a>> {
    let name = source.name_any();
    let node = source.spec.node_id.as_str();
    let seen = observed.agent(node)?.replicas.get(&name).filter(|seen| seen.retained_bytes > 0)?;
    let snapshots = seen.snapshots.as_ref()?;
    // After a revert or a rebuild, the replica's own branches can keep a deleted snapshot.
    let is_chain = snapshots.is_empty() || (seen.copied.is_empty() && seen.label.as_ref()?.head.is_empty());
    let has_live_clone = observed.replicas.on_node(node).flat_map(backing).any(|base| base.replica == name);
    // A merge moves the clusters that the child lacks into the child. The head has reserved them already.
    let reserved = seen.retained_bytes - snapshots.values().map(|bytes| (seen.size_bytes - bytes).max(0)).sum::<i64>();
    if !is_chain || has_live_clone || source.spec.standby || reserved <= 0 {
        return None;
    }
    let used = (reserved - (seen.size_bytes - seen.allocated_bytes).max(0)).max(0);
    let is_clone = |one: &&Orphan| one.spec.trash.as_ref().is_some_and(|trash| trash.sources.contains(&name));
    let clones = observed.orphans.on_node(node).filter(is_clone).collect();
    Some(Pinned { clones, reserved, used })
}

/// Whether a source of this clone is about to free deleted snapshots, because all its clones are being erased.
pub(super) fn is_merging(observed: &Observed, trash: &Trash) -> bool {
    let mut sources = trash.sources.iter().filter_map(|name| pinned(observed, observed.replicas.get(name)?));
    sources.any(|source| source.clones.iter().all(|clone| clone.spec.delete_data))
}

/// Whether erasing the trash of a disk may free more space than the disk's status reports.
pub(crate) fn may_free_more(observed: &Observed, node: &str, disk: &str) -> bool {
    let here = observed.orphans.on_node(node).filter(|one| one.spec.disk_id == disk && !one.spec.delete_data);
    let mut clones = None;
    here.filter_map(|orphan| Some((orphan.name_any(), orphan.trash()?))).any(|(name, trash)| {
        let clones = clones.get_or_insert_with(|| Clones::on_node(observed, node));
        let mut sources = trash.sources.iter().filter_map(|name| observed.replicas.get(name)?.status.as_ref());
        sources.any(|source| source.retained_bytes > 0) || clones.get(name.as_str()).is_some_and(|all| all.heirs == 1)
    })
}
