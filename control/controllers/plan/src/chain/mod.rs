//! Copies snapshots between replicas: snapshots that a replica missed, and the source snapshot of a full clone.
//!
//! *Rules.* A replica that was unavailable, or was created later, lacks some of its volume's snapshots. Once it is in
//! sync and no rebuild is running, it copies them from other replicas, one at a time and oldest first, but
//! guaranteed snapshots before droppable ones, which are copied only to a disk with free space. Rebuilds go
//! first because restoring the volume's redundancy is more urgent than copying snapshots. A missed snapshot is never
//! created from the replica's head, so it cannot contain later writes (consistent snapshots, rule 19). A snapshot
//! without a running holder is skipped, because that holder may never return.
//!
//! *Invariants.* Only a replica that is confirmed to hold a snapshot is used as a source. A snapshot that is being
//! deleted is never copied: the object is read again before the agent is called.
//!
//! *Failures.* The agent tries all holders and then reports that the copy has stopped. The plan then requests the copy
//! again.

use addax_api::space::{MARGIN_PERCENT, percent};
use addax_api::volume::VolumeConfig;
use addax_api::{InstanceState, Replica, ResourceExt, Snapshot, SnapshotStatus, Volume};
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;

use crate::model::action::{Action, AgentCall, CallTarget};
use crate::model::message::unsigned;
use crate::model::observed::{AgentReplica, AgentView, Observed, Tabled};
use crate::{health, source};

/// Plans the next snapshot copy for a replica, based on the state that its agent reports.
pub(crate) fn next(observed: &Observed, replica: &Replica, agent: &AgentView, now: Timestamp) -> Vec<Action> {
    let name = replica.name_any();
    let Some(seen) = agent.replicas.get(&name).filter(|seen| seen.copying.is_none()) else { return Vec::new() };
    let Some((snapshot, status)) = pending_clone_source(observed, replica).or_else(|| missed(observed, replica, seen))
    else {
        return Vec::new();
    };
    let target = CallTarget::SnapshotCopy(name.clone(), status.uuid.clone());
    if let Some(failure) = agent.failures.get(&target).filter(|failure| now < failure.retry_at) {
        return vec![Action::RequeueAt(failure.retry_at)];
    }
    let Some((base, holders)) = sources(observed, replica, seen, snapshot, status) else { return Vec::new() };
    let encrypted = observed.settings_in_force().replica_traffic_encryption;
    let copy = pb::CopySnapshotRequest {
        name,
        snapshot: status.uuid.clone(),
        base,
        size_bytes: unsigned(status.size),
        holders: holders.into_iter().map(|(replica, agent)| pb::SnapshotHolder { replica, agent }).collect(),
        encrypted,
        drop_rank: crate::snapshot::drop_rank(snapshot),
    };
    let node = replica.spec.node_id.clone();
    vec![Action::Confirm { object: snapshot.reference() }, Action::Agent { node, call: AgentCall::CopySnapshot(copy) }]
}

/// Returns the snapshot and its status if the snapshot can be copied.
fn usable(snapshot: &Snapshot) -> Option<(&Snapshot, &SnapshotStatus)> {
    let status = snapshot.status.as_ref().filter(|status| status.is_taken() && status.ready)?;
    (!snapshot.is_deleting()).then_some((snapshot, status))
}

/// Returns the source snapshot of a full clone until the replica has been initialized from it.
fn pending_clone_source<'a>(observed: &'a Observed, replica: &Replica) -> Option<(&'a Snapshot, &'a SnapshotStatus)> {
    let wanted = Some(replica.spec.full_clone_of.as_str())
        .filter(|uuid| !uuid.is_empty() && !source::is_initialized(replica))?;
    // The deletion of the snapshot waits for the clone, so the clone must not wait for the snapshot to be ready.
    let mut taken = observed.snapshots.iter().filter_map(|snapshot| Some((snapshot, snapshot.status.as_ref()?)));
    taken.find(|(snapshot, status)| status.uuid == wanted && (status.ready || snapshot.is_deleting()))
}

/// Says why a full clone cannot read its source snapshot, if none of its holders can be read.
pub(crate) fn unreadable_source(observed: &Observed, replica: &Replica, now: Timestamp) -> Option<String> {
    let (snapshot, status) = pending_clone_source(observed, replica)?;
    let describe = |holder: &Replica| {
        let fault = health::fault(observed, holder, now).filter(|fault| !fault.is_readable())?;
        Some(fault.with_remedy())
    };
    let holders = status.replicas.keys().filter_map(|name| observed.replicas.get(name));
    let faults: Vec<String> = holders.map(describe).collect::<Option<_>>()?;
    Some(format!("snapshot {} cannot be read: {}", snapshot.name_any(), faults.first()?))
}

/// The oldest snapshot that the replica lacks and another one can provide.
fn missed<'a>(
    observed: &'a Observed,
    replica: &Replica,
    seen: &AgentReplica,
) -> Option<(&'a Snapshot, &'a SnapshotStatus)> {
    let name = replica.name_any();
    let volume = replica.spec.volume_name.as_str();
    let config = serving(observed.volumes.get(volume)?)?;
    // The record of a detached volume may name a rebuild that was interrupted.
    let quiet = config.is_in_sync(&name) && (config.rebuilding.is_empty() || observed.engine_of(volume).is_none());
    if !quiet || seen.state != InstanceState::Running || seen.snapshots.is_none() || replica.is_deleting() {
        return None;
    }
    let lacks = |(snapshot, status): &(&Snapshot, &SnapshotStatus)| {
        let is_lacking = !status.replicas.contains_key(&name) && !seen.copied.contains(&status.uuid);
        is_lacking && has_source(observed, status) && (!snapshot.spec.droppable || has_room(observed, replica, status))
    };
    observed
        .snapshots
        .of_volume(volume)
        .filter_map(usable)
        .filter(lacks)
        .min_by_key(|(snapshot, status)| (snapshot.spec.droppable, status.tree_version))
}

/// Whether the replica is in sync, and holds every guaranteed snapshot of its volume.
pub(crate) fn has_guaranteed_snapshots(observed: &Observed, replica: &Replica) -> bool {
    let name = replica.name_any();
    let volume = &replica.spec.volume_name;
    let mut guaranteed = observed.snapshots.of_volume(volume).filter_map(usable).filter(|(one, _)| !one.spec.droppable);
    observed.config_of(volume).is_some_and(|config| config.is_in_sync(&name))
        && guaranteed.all(|(_, status)| status.replicas.contains_key(&name))
}

/// Returns an upper bound of the data that a copy of a snapshot transfers. `has` says whether the destination has an ancestor.
pub(crate) fn copied_bytes(
    observed: &Observed,
    volume: &str,
    status: &SnapshotStatus,
    has: impl Fn(&SnapshotStatus) -> bool,
) -> i64 {
    let parent = |child: &&SnapshotStatus| {
        observed.snapshots.get(&child.parent)?.status.as_ref().filter(|parent| parent.tree_version < child.tree_version)
    };
    let chain: Vec<_> = std::iter::successors(Some(status), parent).collect();
    let lacking = chain.iter().skip(1).take_while(|ancestor| !has(ancestor)).count() + 1;
    // The oldest snapshot of a clone shares data that it does not store.
    let is_clone = || observed.replicas.of_volume(volume).any(|replica| !replica.spec.sources.is_empty());
    let retained =
        || observed.volumes.get(volume).and_then(|found| found.status.as_ref()).map_or(0, |own| own.retained_bytes);
    let below = if lacking < chain.len() {
        0
    } else if is_clone() {
        status.size
    } else {
        retained()
    };
    chain[..lacking].iter().map(|one| one.allocated_bytes).fold(below, i64::saturating_add).min(status.size)
}

/// Whether the replica's disk has the free space for a copy of a droppable snapshot. A disk that has dropped it needs more.
pub(crate) fn has_room(observed: &Observed, replica: &Replica, status: &SnapshotStatus) -> bool {
    let Some(disk) = observed.disk_of(replica) else { return true };
    let name = replica.name_any();
    let keep_free = match status.dropped_by.contains(&name) {
        true => observed.settings_in_force().storage_minimal_available_percentage.max(2 * MARGIN_PERCENT),
        false => MARGIN_PERCENT,
    };
    let need =
        copied_bytes(observed, &replica.spec.volume_name, status, |ancestor| ancestor.replicas.contains_key(&name));
    disk.storage_available - need >= percent(disk.storage_maximum, keep_free)
}

/// Returns the membership record, unless the volume is being reverted or deleted.
fn serving(volume: &Volume) -> Option<&VolumeConfig> {
    let status = volume.status.as_ref().filter(|status| status.reverting().is_none())?;
    status.config.as_ref().filter(|_| !volume.is_being_erased())
}

/// Returns the running replicas that are confirmed to hold the snapshot, each with the address of its agent.
fn running_holders(observed: &Observed, status: &SnapshotStatus) -> Vec<(String, String)> {
    let address = |name: &String| {
        // A replica that is being deleted keeps running while it holds the last copy of a snapshot.
        let holder = observed.replicas.get(name)?;
        let runs = holder.status.as_ref().is_some_and(|status| status.current_state == InstanceState::Running);
        let agent = observed.agent_address(&holder.spec.node_id).filter(|_| runs)?;
        Some((name.clone(), agent.to_owned()))
    };
    status.replicas.iter().filter(|(_, holder)| holder.reported).filter_map(|(name, _)| address(name)).collect()
}

fn has_source(observed: &Observed, status: &SnapshotStatus) -> bool {
    !running_holders(observed, status).is_empty()
}

/// Returns a base snapshot that the replica shares with the sources (empty if none), and the sources.
fn sources(
    observed: &Observed,
    replica: &Replica,
    seen: &AgentReplica,
    snapshot: &Snapshot,
    status: &SnapshotStatus,
) -> Option<(String, Vec<(String, String)>)> {
    let own = replica.name_any();
    let mut holders = running_holders(observed, status);
    holders.retain(|(name, _)| *name != own);
    let verifies = |(name, _): &(String, String)| observed.replicas.get(name).is_some_and(Replica::has_checksums);
    holders.sort_by_key(|holder| !verifies(holder));
    // A smaller transfer does not justify an unverified source (verified copies, rule 31).
    let needs_checksums = holders.iter().any(verifies);
    let is_acceptable = |holder: &(String, String)| verifies(holder) || !needs_checksums;
    // The agent reports a snapshot before the Snapshot object does, and the next copy is requested at that moment.
    let is_here = |base: &&SnapshotStatus| {
        let is_listed = seen.snapshots.as_ref().is_some_and(|lvols| lvols.contains_key(&base.uuid));
        has(base, &own) || seen.copied.contains(&base.uuid) || (is_listed && base.replicas.contains_key(&own))
    };
    let volume = &replica.spec.volume_name;
    let sibling = crate::snapshot::deleted::sibling(observed, volume, status);
    // A forced open can make a volume smaller. The copy would keep the data of a larger base beyond its own end.
    // A guaranteed copy would keep a droppable base from being dropped.
    let is_droppable =
        |base: &SnapshotStatus| seen.snapshot_space.get(&base.uuid).is_some_and(|space| space.drop_rank != 0);
    let fits = |base: &&SnapshotStatus| base.size <= status.size && (snapshot.spec.droppable || !is_droppable(base));
    for base in sibling.into_iter().chain(bases(observed, volume, status)).filter(is_here).filter(fits) {
        let both: Vec<(String, String)> = holders.iter().filter(|(name, _)| has(base, name)).cloned().collect();
        if both.iter().any(is_acceptable) {
            return Some((base.uuid.clone(), both));
        }
    }
    // Replicas that are clones of the same backing image need not transfer its data.
    if let Some(image) = crate::image::copy::source_of(replica).map(|source| source.snapshot.as_str()) {
        let shares = |(name, _): &&(String, String)| observed.replicas.get(name).and_then(source::first) == Some(image);
        let both: Vec<(String, String)> = holders.iter().filter(shares).cloned().collect();
        if both.iter().any(is_acceptable) {
            return Some((image.to_owned(), both));
        }
    }
    (!holders.is_empty()).then_some((String::new(), holders))
}

/// The possible bases for copying a snapshot, best first: the ancestors, and then all older snapshots. Any base is
/// likely to share more data with the snapshot than no base does.
fn bases<'a>(
    observed: &'a Observed,
    volume: &str,
    status: &SnapshotStatus,
) -> impl Iterator<Item = &'a SnapshotStatus> {
    let parent = |child: &SnapshotStatus| {
        let parent = observed.snapshots.get(&child.parent)?;
        parent.status.as_ref().is_some_and(|status| status.tree_version < child.tree_version).then_some(parent)
    };
    let mut found: Vec<&Snapshot> =
        std::iter::successors(parent(status), |last| parent(last.status.as_ref()?)).collect();
    let ancestors = found.len();
    let version = |snapshot: &Snapshot| snapshot.status.as_ref().map_or(0, |status| status.tree_version);
    found.extend(observed.snapshots.of_volume(volume).filter(|other| version(other) < status.tree_version));
    found[ancestors..].sort_by_key(|other| std::cmp::Reverse(version(other)));
    found.into_iter().filter_map(usable).map(|(_, status)| status)
}

/// Describes the snapshots that the in-sync replicas of a volume lack. Returns `None` if they lack none.
/// The flag says whether a copy has failed or has no source.
pub(crate) fn shortfall(observed: &Observed, volume: &str, config: &VolumeConfig) -> Option<(bool, String)> {
    let snapshots: Vec<_> = observed.snapshots.of_volume(volume).filter_map(usable).collect();
    let describe = |name: &String| {
        let missing = snapshots
            .iter()
            .filter(|(_, status)| !status.replicas.contains_key(name) && !status.dropped_by.contains(name))
            .count();
        let replica = observed.replicas.get(name).filter(|_| missing > 0)?;
        let why = match replica.status.as_ref().and_then(|status| status.copying.as_ref()) {
            Some(progress) if !progress.message.is_empty() => format!(" ({})", progress.message),
            _ => String::new(),
        };
        Some(format!("{} lacks {missing} of {} snapshots{why}", health::named(replica), snapshots.len()))
    };
    let findings: Vec<String> = config.in_sync.iter().filter_map(describe).collect();
    let is_stranded = |status: &SnapshotStatus| {
        !config.in_sync.iter().any(|name| status.replicas.contains_key(name)) && !has_source(observed, status)
    };
    let stranded = snapshots.iter().find(|(_, status)| is_stranded(status));
    let has_failed = config.in_sync.iter().filter_map(|name| observed.replicas.get(name)).any(has_failed_copy);
    let advice = match stranded {
        Some((snapshot, status)) => {
            let name = snapshot.name_any();
            let holders: Vec<&str> = status.replicas.keys().map(String::as_str).collect();
            format!(
                "no running replica has snapshot {name}; bring back replica {}, or run `addax snapshot delete {name}`",
                holders.join(" or ")
            )
        }
        None => format!("they are copied in the background, and `addax snapshot list {volume}` shows the progress"),
    };
    (!findings.is_empty()).then(|| (has_failed || stranded.is_some(), format!("{}; {advice}", findings.join("; "))))
}

/// Whether the last attempt to copy a snapshot to the replica has failed.
pub(crate) fn has_failed_copy(replica: &Replica) -> bool {
    replica.status.as_ref().and_then(|status| status.copying.as_ref()).is_some_and(|copy| !copy.message.is_empty())
}

/// Whether the replica's agent has reported that it holds the snapshot.
pub(crate) fn has(status: &SnapshotStatus, replica: &str) -> bool {
    status.replicas.get(replica).is_some_and(|holder| holder.reported)
}

/// Whether the replica missed the snapshot and has copied all of it from other replicas.
pub(crate) fn has_copied(replica: &Replica, uuid: &str) -> bool {
    let listed = replica.status.as_ref().and_then(|status| status.snapshots.as_ref()?.get(uuid));
    listed.is_some_and(|snapshot| snapshot.copied)
}

/// The in-sync replicas that lack a snapshot, each with its progress or the reason why it makes none.
pub(crate) fn lacking(observed: &Observed, volume: &str, status: &SnapshotStatus, now: Timestamp) -> Vec<String> {
    let in_sync = observed.config_of(volume).into_iter().flat_map(|config| &config.in_sync);
    let describe = |name: &String| {
        let Some(replica) = observed.replicas.get(name) else { return name.clone() };
        match (health::fault(observed, replica, now), replica.status.as_ref().and_then(|own| own.copying.as_ref())) {
            (Some(fault), _) => format!("{name} ({fault})"),
            _ if status.dropped_by.contains(name) => {
                format!("{name} (its disk needs more free space; add or enlarge a disk)")
            }
            // Snapshots are copied in order, so an error with an older one delays this one too.
            (_, Some(progress)) if !progress.message.is_empty() => format!("{name} ({})", progress.message),
            (_, Some(progress)) if progress.snapshot == status.uuid => format!("{name} ({} %)", progress.percent),
            _ => name.clone(),
        }
    };
    in_sync.filter(|name| !status.replicas.contains_key(*name)).map(describe).collect()
}

#[cfg(test)]
mod tests;
