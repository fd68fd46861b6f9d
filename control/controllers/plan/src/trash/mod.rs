//! The trash: the replicas of a deleted volume become orphans that expire, and an adoption restores them (ADR 95).
//!
//! *States of an Orphan with `spec.trash`.*
//! ```text
//! restored (`restoredBy`) ◀── in the trash ──▶ being erased (`deleteData`) ──▶ gone
//! ```
//!
//! *Invariants.*
//! - A replica enters the trash only where it would otherwise be erased (confirmed deletion, rule 32).
//! - Both ways out are conditional writes of the Orphan, so a replica is either restored or erased.
//! - A replica becomes an ordinary orphan, which never expires, if its volume may have been in use since the deletion.
//!
//! *Failures.* The Orphan is created before the Replica is released, and every step can be repeated.
//!
//! # Example: a restore races with the expiry
//!
//! 1. A volume is deleted. Each replica becomes an Orphan whose `spec.trash` holds the saved Volume and the expiry
//!    time.
//! 2. A user restores the volume just as it expires. The adoption writes `restoredBy`, and the expiry writes
//!    `deleteData`.
//! 3. Both writes name the same version of the Orphan, so the second one conflicts. Its next plan sees the winner's
//!    decision.

pub mod csi;
pub(crate) mod shared;
pub(crate) mod space;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use addax_api::description::VolumeDescription;
use addax_api::orphan::CONDITION_RETAINED;
use addax_api::trash::{KEPT_ANNOTATIONS, MicroTime, Trash, TrashPeriod};
use addax_api::volume::{Adoption, VolumeState};
use addax_api::{
    NAMESPACE, Orphan, OrphanSpec, Replica, ReplicaSpec, ResourceExt, Time, Volume, VolumeSpec, VolumeStatus, condition,
};
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;

use crate::adoption::FoundVolume;
use crate::injected::Bug;
use crate::model::action::{Action, AgentCall, CallTarget, Object};
use crate::model::observed::{AgentView, Observed, Tabled};
use crate::model::patch;
use crate::model::predicates::record_names;
use crate::{description, health, orphan, source};

/// Time in seconds for which the Orphan of an erased replica stays, so that its disk has reported the freed space
/// before more is reclaimed.
const ERASED_SECONDS: i64 = 3;
/// Time in seconds within which an agent is expected to list the replicas of a disk that is ready.
const UNLISTED_SECONDS: i64 = 60;
/// Interval in seconds at which an erasure checks whether clones still prevent it.
const CLONES_POLL_SECONDS: i64 = 2;

/// A volume in the trash.
#[derive(Clone, Debug)]
pub struct Entry<'a> {
    /// Name of the volume.
    pub name: &'a str,
    /// UUID of the volume.
    pub uuid: &'a str,
    /// Time at which the volume entered the trash.
    pub deleted_at: Timestamp,
    /// Time at which the volume is erased, unless its space is needed earlier.
    pub expires_at: Timestamp,
    /// The object whose creation restores the volume.
    pub volume: Volume,
    /// Number of snapshots on the replicas that have been read.
    pub snapshots: usize,
    /// Whether an in-sync replica remains.
    pub is_complete: bool,
}

/// Returns a test of whether the volume of an orphan is in the trash. A replica on a node that was away has no entry of its own there.
pub fn volume_test<'a>(orphans: impl IntoIterator<Item = &'a Orphan>) -> impl Fn(&Orphan) -> bool + 'a {
    let uuids: BTreeSet<&str> = orphans.into_iter().filter_map(|one| Some(one.trash()?.uuid.as_str())).collect();
    move |orphan| {
        let label = orphan.status.as_ref().and_then(|status| status.label.as_ref());
        orphan.trash().is_some() || label.is_some_and(|label| uuids.contains(label.volume_uuid.as_str()))
    }
}

/// Returns the volumes in the trash, oldest first.
pub fn entries<'a>(orphans: impl IntoIterator<Item = &'a Orphan>) -> Vec<Entry<'a>> {
    let mut volumes: BTreeMap<(&str, &str), Vec<&Orphan>> = BTreeMap::new();
    for orphan in orphans {
        if let Some(trash) = orphan.trash().filter(|_| !orphan.spec.delete_data) {
            volumes.entry((orphan.spec.volume_name.as_str(), trash.uuid.as_str())).or_default().push(orphan);
        }
    }
    let mut all = Vec::new();
    for ((name, uuid), orphans) in volumes {
        let Some((trash, volume)) = newest(&orphans) else { continue };
        let config = volume.status.as_ref().and_then(|status| status.config.as_ref());
        let is_complete = config.is_some_and(|config| orphans.iter().any(|one| config.is_in_sync(&one.name_any())));
        let snapshots = FoundVolume::of(orphans.iter().copied(), name, uuid).snapshots().len();
        all.push(Entry {
            name,
            uuid,
            deleted_at: trash.period.deleted_at.0,
            expires_at: trash.period.expires_at.0,
            volume: Volume { status: None, ..volume },
            snapshots,
            is_complete,
        });
    }
    all.sort_by_key(|entry| entry.deleted_at);
    all
}

/// Returns the saved Volume with the newest membership record. A volume can have been deleted more than once.
pub(crate) fn newest<'a>(orphans: &[&'a Orphan]) -> Option<(&'a Trash, Volume)> {
    let all = orphans.iter().copied().filter_map(|orphan| orphan.spec.trash.as_deref());
    let saved = all.filter_map(|trash| Some((trash, serde_json::from_str::<Volume>(&trash.volume).ok()?)));
    saved.max_by_key(|(trash, volume)| {
        let config = volume.status.as_ref().and_then(|status| status.config.as_ref());
        (config.map(|config| (config.epoch, config.config_number)), trash.period.deleted_at.0)
    })
}

/// Returns the period of `seconds` that begins at `start`.
pub(crate) fn period(start: Timestamp, seconds: i64) -> TrashPeriod {
    TrashPeriod { deleted_at: MicroTime(start), expires_at: Time(patch::after(start, seconds)) }
}

/// Returns the period of a volume whose replicas are moving to the trash.
pub(crate) fn period_of(volume: &Volume) -> Option<&TrashPeriod> {
    volume.status.as_ref()?.trash.as_deref().filter(|_| volume.spec.trash_retention_seconds != Some(0))
}

/// Returns the Orphan that keeps a replica of a deleted volume.
pub(crate) fn orphan_for(volume: &Volume, replica: &Replica, period: TrashPeriod) -> Orphan {
    let own =
        ReplicaSpec { adopt_lvol: String::new(), full_clone_of: String::new(), move_to: None, ..replica.spec.clone() };
    let trash = Trash {
        uuid: volume.uuid().to_owned(),
        period,
        volume: serde_json::json!(saved(volume, replica)).to_string(),
        replica: serde_json::json!(own).to_string(),
        sources: source::flatten::backing(replica).iter().map(|source| source.replica.clone()).collect(),
        standby: own.standby,
        restored_by: String::new(),
    };
    let spec = OrphanSpec {
        volume_name: own.volume_name,
        node_id: own.node_id,
        disk_id: own.disk_id,
        trash: Some(Box::new(trash)),
        ..OrphanSpec::default()
    };
    let mut orphan = Orphan::new(&replica.name_any(), spec);
    orphan.metadata.namespace = Some(NAMESPACE.to_owned());
    orphan
}

/// Returns the part of a Volume that a restore brings back. It has no hosts, keys or one-time requests.
/// Its used space is that of `replica`, for the schedulers of other nodes.
fn saved(volume: &Volume, replica: &Replica) -> Volume {
    let status = volume.status.clone().unwrap_or_default();
    let size = status.config.as_ref().map_or(volume.spec.size, |config| config.size);
    let adoption = Some(Adoption { uuid: volume.uuid().to_owned(), lvol: None });
    let spec = VolumeSpec { adoption, ..description::spec_for_adoption(volume, size) };
    let mut saved = Volume::new(&volume.name_any(), spec);
    saved.metadata.namespace = Some(NAMESPACE.to_owned());
    saved.metadata.labels = Some(description::labels(volume));
    saved.annotations_mut().clone_from(volume.annotations());
    saved.annotations_mut().retain(|key, _| KEPT_ANNOTATIONS.contains(&key.as_str()));
    saved.status = Some(VolumeStatus {
        state: VolumeState::Detached,
        used_bytes: replica.status.as_ref().map_or(0, addax_api::replica::ReplicaStatus::used_bytes),
        config: status.config,
        facts: status.facts,
        deleted_snapshots: status.deleted_snapshots,
        quarantined: status.quarantined,
        recoveries: status.recoveries,
        recovery_generation: status.recovery_generation,
        stale_record: status.stale_record,
        previous_reverts: status.previous_reverts,
        ..VolumeStatus::default()
    });
    saved
}

/// The replicas that are cloned from the snapshots of one replica.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Clones {
    live: usize,
    /// Live clones, including those of clones in the trash. They inherit the snapshots when the trash is erased.
    heirs: usize,
    trashed: usize,
    is_being_cloned: bool,
}

impl Clones {
    /// Counts the clones on a node, by the name of their source.
    pub(crate) fn on_node<'a>(observed: &'a Observed, node: &str) -> BTreeMap<&'a str, Self> {
        let exists = |name: &str| observed.replicas.get(name).is_some() || observed.orphans.get(name).is_some();
        let mut all: BTreeMap<&str, Self> = BTreeMap::new();
        for replica in observed.replicas.on_node(node) {
            let sources = source::flatten::backing(replica).iter();
            for base in sources.take_while(|base| observed.replicas.get(&base.replica).is_none()) {
                all.entry(&base.replica).or_default().heirs += 1;
            }
            if let Some(base) = source::flatten::backing(replica).iter().find(|base| exists(&base.replica)) {
                let clones = all.entry(&base.replica).or_default();
                clones.live += 1;
                clones.is_being_cloned |= !source::is_initialized(replica);
            }
        }
        for trash in observed.orphans.on_node(node).filter_map(Orphan::trash) {
            if let Some(base) = trash.sources.iter().find(|base| exists(base)) {
                all.entry(base).or_default().trashed += 1;
            }
        }
        all
    }

    /// Whether the source cannot be erased now. A disk can merge its snapshots into one clone only.
    pub(crate) fn keep_source(&self) -> bool {
        self.is_being_cloned || self.live + self.trashed > 1
    }
}

/// Plans the actions for an Orphan in the trash.
pub(crate) fn plan(observed: &Observed, old: &Orphan, trash: &Trash, now: Timestamp) -> Vec<Action> {
    let name = old.name_any();
    let node = old.spec.node_id.as_str();
    let disk = observed.nodes.get(node).and_then(|node| node.spec.disks.get(&old.spec.disk_id));
    if disk.is_none_or(|disk| disk.released) {
        return vec![Action::Delete { object: old.reference() }];
    }
    let agent = observed.agent(node);
    let seen = agent.and_then(|agent| agent.replicas.get(&name)).filter(|seen| seen.disk == old.spec.disk_id);
    let volume = observed.volumes.get(&old.spec.volume_name);
    let mut new = old.clone();
    if is_outdated(observed, old, seen.and_then(|seen| seen.label.as_ref()).map_or(0, |label| label.epoch)) {
        new.spec.trash = None;
        new.spec.delete_data = false;
        let confirm = volume.map(|volume| Action::Confirm { object: volume.reference() });
        return confirm.into_iter().chain(patch::patches(old, &new)).collect();
    }
    // The replica is still entering the trash.
    if observed.replicas.get(&name).is_some() {
        return Vec::new();
    }
    if std::mem::take(&mut new.spec.adopt)
        && volume.is_none()
        && let Some(entry) = entries([old]).pop()
    {
        return vec![Action::Create(Box::new(Object::Volume(Box::new(entry.volume))))];
    }
    let status = new.status.get_or_insert_default();
    status.label = seen.and_then(orphan::read_label).or(status.label.take());
    status.size = seen.map_or(status.size, |seen| seen.size_bytes);
    let is_ready =
        agent.and_then(|agent| agent.disks.get(&old.spec.disk_id)).is_some_and(|disk| disk.reason.is_empty());
    let is_gone = is_ready && seen.is_none();
    let mut more = Vec::new();
    let (reason, message) = match agent {
        _ if is_gone => ("NotFound", "the disk no longer holds the replica".to_owned()),
        _ if !old.spec.delete_data => {
            let due = expiry(observed, &trash.period);
            // Only the node's own manager decides, so that one wrong clock cannot erase the replicas of other nodes.
            new.spec.delete_data = due <= now && node == observed.this_node.name && !is_wanted(observed, old);
            more.extend((now < due).then_some(Action::RequeueAt(due)));
            more.extend(agent.and_then(|agent| mark(agent, node, &name, true, now)));
            ("Trash", format!("the volume is in the trash until {due:.0}; see `addax trash ls`"))
        }
        None => ("NodeDown", format!("node {node} does not respond; {}", health::revive_node(node))),
        Some(_) if seen.is_none() => ("DiskNotReady", format!("the disk is not ready; {}", health::fix_on_node(node))),
        Some(agent) => erase(observed, old, agent, &mut more, now),
    };
    condition::set(&mut status.conditions, CONDITION_RETAINED, !is_gone, reason, &message, now);
    if let Some(gone) = condition::get(&status.conditions, CONDITION_RETAINED).filter(|_| is_gone) {
        // The Orphan accounts for the deleted snapshots that it kept, until the agent has freed them.
        let is_merging = shared::is_merging(observed, trash);
        more.extend(is_merging.then(|| Action::RequeueAt(patch::after(now, ERASED_SECONDS))));
        let wait = if old.spec.delete_data && !is_merging { ERASED_SECONDS } else { UNLISTED_SECONDS };
        let due = patch::after(gone.last_transition_time.0, wait);
        if due <= now || now < gone.last_transition_time.0 {
            return vec![Action::Delete { object: old.reference() }];
        }
        more.push(Action::RequeueAt(due));
    }
    [patch::patches(old, &new), more].concat()
}

/// Returns the call that tells an agent whether a replica is in the trash, unless the agent knows that already.
pub(crate) fn mark(agent: &AgentView, node: &str, replica: &str, trashed: bool, now: Timestamp) -> Option<Action> {
    let stored = VolumeDescription::parse(&agent.replicas.get(replica)?.label.as_ref()?.description);
    // A description without a UUID may be one that this release cannot parse.
    if stored.trashed == trashed || stored.uuid.is_empty() {
        return None;
    }
    let description = VolumeDescription { trashed, ..stored }.to_json();
    Some(agent.ask(
        node,
        AgentCall::SetReplicaDescription(pb::SetReplicaDescriptionRequest { name: replica.to_owned(), description }),
        now,
    ))
}

/// Requests the erasure of a replica. Returns the reason and the message of its condition.
fn erase(
    observed: &Observed,
    orphan: &Orphan,
    agent: &AgentView,
    actions: &mut Vec<Action>,
    now: Timestamp,
) -> (&'static str, String) {
    let name = orphan.name_any();
    let node = orphan.spec.node_id.as_str();
    if Clones::on_node(observed, node).get(name.as_str()).is_some_and(Clones::keep_source) {
        actions.extend(mark(agent, node, &name, true, now));
        actions.push(Action::RequeueAt(patch::after(now, CLONES_POLL_SECONDS)));
        let message = "the replica is erased when its snapshots back at most one clone; `addax volume flatten` makes a \
                       clone independent, and `addax trash rm` erases a deleted one";
        return ("Cloned", message.to_owned());
    }
    let failure = agent.failures.get(&CallTarget::Replica(name.clone()));
    let call =
        AgentCall::DeleteReplica(pb::DeleteReplicaRequest { name, disk: orphan.spec.disk_id.clone(), record: None });
    actions.extend([Action::Confirm { object: orphan.reference() }, agent.ask(node, call, now)]);
    match failure {
        Some(failure) => ("AgentRejected", format!("{}; {}", failure.message, health::fix_on_node(node))),
        None => ("Erasing", "the replica is being erased".to_owned()),
    }
}

/// Returns when a replica expires. A forward step of the clock starts the period again, instead of ending it.
fn expiry(observed: &Observed, period: &TrashPeriod) -> Timestamp {
    let seconds = period.expires_at.0.as_second() - period.deleted_at.0.as_second();
    period.expires_at.0.max(observed.clock_advanced_at.map_or(Timestamp::MIN, |at| patch::after(at, seconds)))
}

/// Whether a Volume is about to take the replica out of the trash.
fn is_wanted(observed: &Observed, orphan: &Orphan) -> bool {
    let volume = observed.volumes.get(&orphan.spec.volume_name).filter(|volume| volume.is_adopting());
    volume.zip(orphan.trash()).is_some_and(|(volume, trash)| volume.uuid() == trash.uuid)
}

/// Whether the volume may have come back since this deletion, as after a rollback of the API objects. `epoch` is that
/// of the last engine that the replica has admitted.
fn is_outdated(observed: &Observed, orphan: &Orphan, epoch: u64) -> bool {
    let Some((trash, saved)) = newest(&[orphan]) else { return true };
    let saved = saved.status.unwrap_or_default();
    let is_live = observed.volumes.get(&orphan.spec.volume_name).is_some_and(|volume| {
        let is_same = volume.uuid() == trash.uuid && !volume.is_adopting() && !orphan.spec.delete_data;
        !volume.is_being_erased() && (is_same || record_names(volume, &orphan.name_any()))
    });
    let was_opened = saved.config.is_none_or(|config| config.epoch < epoch) && !Bug::TrashIgnoresEpoch.is_enabled();
    is_live || was_opened || saved.recovery_generation < observed.settings_in_force().recovery_generation
}
