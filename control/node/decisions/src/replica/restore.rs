//! Recognizes replicas among the lvols of a disk, and decides which record describes them (self-describing disks,
//! rule 25).
//!
//! A replica is recognized by its meta lvol, `<volume>-r-<suffix>-meta`. Its record is, in order of preference, the
//! label, the cached record, or one that is derived from the names of its lvols. The last two are used for replicas
//! without a label.
//!
//! *Invariants.* Nothing here changes the disk. A record that the lvols show to be outdated is never used, because the
//! owner would recreate or delete lvols based on it. The activated epoch never falls below the cached one.

use std::collections::{BTreeMap, BTreeSet};

use super::driver::{Disk, Driver, Lvol};
use super::lvols::superblock_of;
use super::record::{
    META_SUFFIX, MIB, MetaArea, ReplicaRecord, ReplicaSource, SpareHead, head_of_lvol, is_snapshot_lvol, lvol_prefixes,
    meta_lvol_name, snapshot_of_lvol,
};
use crate::error::AgentError;

/// The names of the replicas that have a meta lvol among these lvols.
pub fn replica_names(lvols: &[Lvol], volume_of: fn(&str) -> Option<&str>) -> BTreeSet<String> {
    let names: BTreeSet<&str> = lvols.iter().map(|lvol| lvol.name.as_str()).collect();
    // The meta lvol of a replica with a very long name is named by a hash, so data lvols are candidates too.
    let candidates = names.iter().map(|name| name.strip_suffix(META_SUFFIX).unwrap_or(name));
    let is_replica = |name: &&str| volume_of(name).is_some() && names.contains(meta_lvol_name(name).as_str());
    candidates.filter(is_replica).map(str::to_owned).collect()
}

/// Whether an lvol is the data, the metadata area, a head, a snapshot or a metadata snapshot of a replica.
pub fn belongs_to(replica: &str) -> impl Fn(&str) -> bool {
    let meta = meta_lvol_name(replica);
    let prefixes = lvol_prefixes(replica);
    move |lvol| lvol == replica || lvol == meta || prefixes.iter().any(|prefix| lvol.starts_with(prefix))
}

/// Returns the lvols that the replica may serve, keyed by head ID. The original head has no ID and sorts first.
fn heads<'a>(replica: &str, lvols: &'a [Lvol]) -> BTreeMap<Option<String>, &'a Lvol> {
    let head = |lvol: &'a Lvol| match lvol.name == replica {
        true => Some((None, lvol)),
        false => Some((Some(head_of_lvol(replica, &lvol.name)?.to_string()), lvol)),
    };
    lvols.iter().filter_map(head).collect()
}

/// Whether the lvols show that the replica has changed since the record was written, or that the replica is not on this
/// disk.
fn is_outdated(record: &ReplicaRecord, lvols: &[Lvol], was_opened: bool) -> bool {
    let find = |name: &str| lvols.iter().find(|lvol| lvol.name == name);
    let is_written = |lvol: Option<&Lvol>| lvol.is_some_and(|lvol| lvol.num_allocated_clusters > 0);
    let meta = find(&meta_lvol_name(&record.replica));
    if record.lvol.is_none() {
        return meta.is_some();
    }
    let began_empty = record.source.is_none() && record.foreign.is_none();
    let was_used = was_opened || (meta.is_some() && began_empty && is_written(find(record.data_name())));
    let is_unknown = |head: &&Lvol| {
        let spare = record.heads.iter().find(|spare| spare.lvol_name == head.name);
        let was_served = |spare: &SpareHead| !spare.left && !record.head_unconfirmed && is_written(Some(head));
        head.name != record.data_name() && spare.is_none_or(was_served)
    };
    let is_own = belongs_to(&record.replica);
    (record.is_fresh() && was_used)
        || (meta.is_some() && heads(&record.replica, lvols).values().any(is_unknown))
        || !lvols.iter().any(|lvol| is_own(&lvol.name))
}

/// Whether an engine has written to a replica's meta lvol.
///
/// # Errors
/// Fails if the meta lvol cannot be read.
pub(super) async fn was_opened(disk: &impl Disk, meta: &Lvol) -> Result<bool, AgentError> {
    // A meta lvol is usually preallocated, so only a superblock shows that an engine has written to it.
    if meta.num_allocated_clusters == 0 {
        return Ok(false);
    }
    Ok(superblock_of(disk, meta.uuid).await?.is_some())
}

/// Returns the cached record or the label, whichever describes the lvols. Returns `None` if neither does.
pub(super) fn choose<'a>(
    cached: Option<&'a ReplicaRecord>,
    label: Option<&'a ReplicaRecord>,
    lvols: &[Lvol],
    was_opened: bool,
) -> Option<&'a ReplicaRecord> {
    let version = |record: &ReplicaRecord| (record.activated_epoch, record.sequence);
    let is_ahead = |cached: &&ReplicaRecord| {
        crate::stores::cache_precedes_label(version(cached), cached.labeled, label.map(version))
    };
    [cached.filter(is_ahead), label, cached]
        .into_iter()
        .flatten()
        .find(|record| !is_outdated(record, lvols, was_opened))
}

/// Merges node-local state from the cached record into a restored record, and drops a partial copy whose lvol no longer
/// exists.
pub(super) fn merge(record: &mut ReplicaRecord, cached: Option<&ReplicaRecord>, lvols: &[Lvol]) {
    // A replica that was discovered on a disk may still have a session, so it stays exported until a manager stops it.
    (record.running, record.deleted) = cached.map_or((true, false), |cached| (cached.running, cached.deleted));
    if let Some(cached) = cached.filter(|cached| cached.activated_epoch > record.activated_epoch) {
        record.activated_epoch = cached.activated_epoch;
        record.activated_incarnation.clone_from(&cached.activated_incarnation);
        record.lineage.clone_from(&cached.lineage);
        record.labeled = false;
    }
    record.part.take_if(|part| lvols.iter().all(|lvol| lvol.uuid != part.lvol));
}

/// Derives a record from the lvols. The UUID, activated epoch, description, facts, retained snapshots and sequence
/// number are taken from the `outdated` record, if there is one. Returns `None` if the lvols do not form a replica.
pub(super) async fn derive<D: Driver>(
    driver: &D,
    disk: &D::Disk,
    replica: &str,
    outdated: Option<&ReplicaRecord>,
    lvols: &[Lvol],
    was_opened: bool,
) -> Result<Option<ReplicaRecord>, AgentError> {
    let meta_name = meta_lvol_name(replica);
    let meta = lvols.iter().find(|lvol| lvol.name == meta_name);
    let mut heads = heads(replica, lvols);
    let (Some(volume), Some(meta), Some((head, data))) = (D::volume_of(replica), meta, heads.pop_first()) else {
        return Ok(None);
    };
    let is_own = belongs_to(replica);
    let mut root = disk.relatives_of(&data.uuid.to_string()).await?;
    let size = root.size / MIB * MIB;
    while let Some(parent) = root.base_snapshot.as_ref().filter(|parent| is_own(parent)) {
        root = disk.relatives_of(&disk.lvol_alias(parent)).await?;
    }
    let source = root.base_snapshot.and_then(|base| {
        let of = |replica: String| {
            Some(ReplicaSource { snapshot: snapshot_of_lvol(&replica, &base)?, replica: Some(replica) })
        };
        replica_names(lvols, D::volume_of).into_iter().find_map(of)
    });
    let spare = |(head, lvol): (Option<String>, &Lvol)| SpareHead {
        head,
        lvol: Some(lvol.uuid),
        lvol_name: lvol.name.clone(),
        epoch: 0,
        left: false,
    };
    let mut own = lvols.iter().filter(|lvol| is_own(&lvol.name) && lvol.uuid != meta.uuid);
    let was_used = was_opened || own.any(|lvol| lvol.num_allocated_clusters > 0 || is_snapshot_lvol(&lvol.name));
    let mut record = ReplicaRecord {
        replica: replica.to_owned(),
        volume: volume.to_owned(),
        size,
        lvol: Some(data.uuid),
        lvol_name: Some(data.name.clone()).filter(|name| name != replica),
        source,
        meta: Some(MetaArea { lvol: Some(meta.uuid) }),
        uuid: outdated.map_or_else(|| driver.new_uuid(), |old| old.uuid),
        activated_epoch: outdated.map_or(0, |old| old.activated_epoch).max(was_used.into()),
        // The lvols do not show the snapshot to which the volume was reverted. A recorded head needs a parent, so use
        // the head's own ID as a placeholder.
        head_parent: head.clone(),
        head,
        heads: heads.into_iter().map(spare).collect(),
        head_unconfirmed: true,
        description: outdated.and_then(|old| old.description.clone()),
        // Empty facts tell the next engine that facts were lost, which differs from never having had any.
        facts: outdated.and_then(|old| old.facts.clone()).or_else(|| was_used.then(|| Box::new(serde_json::json!({})))),
        retained: outdated.map(|old| old.retained.clone()).unwrap_or_default(),
        sequence: outdated.map_or(0, |old| old.sequence),
        ..ReplicaRecord::default()
    };
    D::describe_derived(&mut record);
    Ok(Some(record))
}
