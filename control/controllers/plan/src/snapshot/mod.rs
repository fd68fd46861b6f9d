//! Snapshot: requests the snapshot from the agent of the volume's engine, reads the outcome from the membership record,
//! and deletes the snapshot from all replicas before the object is removed.
//!
//! *States.*
//! ```text
//!          its turn, attached, within the limits        the record names the attempt
//! waiting ──────────────────────────────────▶ attempt ──────────────────────────────▶ taken
//!    ▲                                           │
//!    └───────────── abandoned, after a backoff ──┘ the agent reports a permanent failure, or the record advanced without it
//! ```
//!
//! *Invariants.*
//! - An attempt is persisted before the agent is called, and its UUID is never reused. Only the membership record
//!   determines whether it succeeded. The record names only the latest snapshot, so a volume's snapshots are attempted
//!   one at a time, oldest first.
//! - Only abandoned attempts and snapshots whose objects are being deleted are deleted from replicas. Both states are
//!   final, so a stale cache cannot cause too much to be deleted. When a snapshot is deleted, the data that its child
//!   snapshot or the volume head still needs is merged into that child or head, so the replica loses no data that is in
//!   use (safe deletion, rule 22).
//! - A snapshot that backs replicas of other volumes is kept until they are deleted or flattened
//!   (`source::clones`).
//! - A replica counts as a holder only if the membership record listed it for the snapshot, or if it has copied the
//!   whole snapshot from a holder (`chain`). Data that other replicas store under the snapshot's UUID does not count
//!   (ADR 14).
//! - The Snapshot object is removed only after every replica that has reported its data has deleted it, or is
//!   unavailable and will delete it because the volume remembers the deletion (`deleted`). A replica hides a snapshot
//!   that has several children, and frees its space later.
//!
//! *Failures.* Failed attempts are retried indefinitely with a growing backoff. The `Ready` condition reports why the
//! snapshot has not been taken yet.
//!
//! # Example: the first attempt fails
//!
//! 1. The plan persists attempt `u1`, and calls the agent. One replica takes the snapshot before the attempt fails
//!    permanently.
//! 2. The plan abandons `u1`, so that replica deletes its data. After a backoff, the plan persists attempt `u2`.
//! 3. The response to the second call is lost, but the membership record names `u2`. The snapshot is therefore taken.

pub(crate) mod deleted;
pub(crate) mod quiesce;
mod take;

use std::collections::BTreeSet;
use std::sync::LazyLock;

use addax_api::reason::SnapshotReason;
use addax_api::snapshot::{CONDITION_COMPLETE, CONDITION_DELETION_BLOCKED, CONDITION_DROPPED, CONDITION_READY, Holder};
use addax_api::space::DropRank;
use addax_api::volume::VolumeState;
use addax_api::{InstanceState, Replica, ResourceExt, Snapshot, SnapshotStatus, Volume, condition};
use jiff::Timestamp;

use crate::injected::Bug;
use crate::model::action::{Action, Severity};
use crate::model::observed::{Observed, Tabled};
use crate::model::patch;
use crate::model::predicates::is_reverting_to;
use crate::{chain, health, source};

pub(crate) use take::{Outlook, needs_engine, outlook, waits_for_space};

/// Time in seconds within which the agent of a running replica is expected to report a snapshot.
const REPORT_TIMEOUT_SECONDS: i64 = 15;

/// Time in seconds after which a replica without the free space for a droppable snapshot counts as having dropped it. A rebuilt
/// replica occupies more space for a short time.
const NO_ROOM_SECONDS: i64 = 30;

/// Plans the actions for a Snapshot.
pub fn plan(observed: &Observed, name: &str, now: Timestamp) -> Vec<Action> {
    let Some(old) = observed.snapshots.get(name) else {
        return Vec::new();
    };
    let pass = Pass { observed, snapshot: old, name, now };
    let mut new = old.clone();
    let more = if old.is_deleting() {
        pass.delete(&mut new)
    } else if observed.volumes.get(&old.spec.volume).and_then(crate::trash::period_of).is_some() {
        // The snapshot is not lost when its replicas move to the trash.
        Vec::new()
    } else if status(old).is_some_and(SnapshotStatus::is_taken) {
        pass.follow(&mut new)
    } else if !old.spec.adopted_uuid.is_empty() {
        // The object was restored from a description, and the plan that created it also fills in its status.
        Vec::new()
    } else {
        pass.take(&mut new)
    };
    let thawed_by = quiesce::conclude(observed, &mut new, now);
    let mut actions: Vec<Action> = confirm_losses(observed, old, &new).collect();
    actions.extend(patch::patches(old, &new));
    actions.extend(quiesce::event(old, &new).into_iter().chain(thawed_by.map(Action::RequeueAt)));
    actions.extend(events(old, &new));
    actions.extend(more);
    actions
}

/// Reads the replicas that stop being holders again. Nothing makes them holders again, and a cached Replica can be older than the
/// snapshot.
fn confirm_losses(observed: &Observed, old: &Snapshot, new: &Snapshot) -> impl Iterator<Item = Action> {
    let holders = status(old).into_iter().flat_map(|status| status.replicas.keys());
    let lost = holders.filter(|name| status(new).is_none_or(|status| !status.replicas.contains_key(*name)));
    lost.filter_map(|name| observed.replicas.get(name)).map(|replica| Action::Confirm { object: replica.reference() })
}

/// The snapshot UUIDs to delete from the volume's replicas, because their data can never be needed again.
pub(crate) fn unwanted(observed: &Observed, volume: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    if observed.volumes.get(volume).is_some_and(Volume::is_adopting) {
        return names;
    }
    names.extend(deleted::pending(observed, volume));
    for snapshot in observed.snapshots.of_volume(volume) {
        let Some(status) = status(snapshot) else { continue };
        names.extend(status.abandoned.iter().cloned());
        let needed = observed.volumes.get(volume).is_some_and(|volume| is_reverting_to(volume, &status.uuid));
        if snapshot.is_deleting()
            && !needed
            && !is_being_backed_up(snapshot)
            && source::clones(observed, &status.uuid).is_empty()
        {
            names.extend(all_names(status));
        }
    }
    names
}

/// Whether Addax has taken the snapshot for its own use.
pub(crate) fn is_internal(snapshot: &Snapshot) -> bool {
    snapshot.labels().contains_key(addax_api::backup::LABEL_SNAPSHOT_FOR) || crate::recurring::is_temporary(snapshot)
}

/// Returns the number of the rank with which disks may drop the snapshot, or 0 if it is guaranteed.
pub(crate) fn drop_rank(snapshot: &Snapshot) -> u32 {
    let is_base = snapshot.labels().contains_key(addax_api::backup::LABEL_SNAPSHOT_FOR);
    let is_taken = status(snapshot).is_some_and(SnapshotStatus::is_taken);
    let rank = if is_being_backed_up(snapshot) || crate::recurring::is_temporary(snapshot) || (is_base && !is_taken) {
        DropRank::BeingRead
    } else if is_base {
        DropRank::BackupBase
    } else {
        DropRank::OptedIn
    };
    DropRank::number(Some(rank).filter(|_| snapshot.spec.droppable && !(is_base && Bug::BaseIsCharged.is_enabled())))
}

/// Whether a backup is reading the snapshot.
fn is_being_backed_up(snapshot: &Snapshot) -> bool {
    snapshot.finalizers().iter().any(|finalizer| finalizer == addax_api::backup::FINALIZER)
}

/// Every UUID that was used for the snapshot.
pub(crate) fn all_names(status: &SnapshotStatus) -> BTreeSet<String> {
    let attempt = status.attempt.iter().map(|attempt| &attempt.uuid);
    let own = Some(&status.uuid).filter(|uuid| !uuid.is_empty());
    own.into_iter().chain(attempt).chain(&status.abandoned).cloned().collect()
}

fn status(snapshot: &Snapshot) -> Option<&SnapshotStatus> {
    snapshot.status.as_ref()
}

struct Pass<'a> {
    observed: &'a Observed,
    snapshot: &'a Snapshot,
    name: &'a str,
    now: Timestamp,
}

impl<'a> Pass<'a> {
    fn volume_name(&self) -> &'a str {
        &self.snapshot.spec.volume
    }

    /// The volume, unless it is being permanently deleted.
    fn volume(&self) -> Option<&'a Volume> {
        let volume = self.observed.volumes.get(self.volume_name())?;
        let deleting = volume.status.as_ref().is_some_and(|status| status.state == VolumeState::Deleting);
        Some(volume).filter(|_| !deleting)
    }

    /// The volume's other snapshots.
    fn siblings(&self) -> impl Iterator<Item = (&'a Snapshot, &'a SnapshotStatus)> {
        static NONE: LazyLock<SnapshotStatus> = LazyLock::new(SnapshotStatus::default);
        let others = self.observed.snapshots.of_volume(self.volume_name());
        let name = self.name;
        others
            .filter(move |other| other.metadata.name.as_deref() != Some(name))
            .map(|other| (other, status(other).unwrap_or(&NONE)))
    }

    /// Updates the status of a taken snapshot from what the replicas report.
    fn follow(&self, new: &mut Snapshot) -> Vec<Action> {
        let status = new.status.get_or_insert_default();
        let parent = deleted::parent(self.observed, self.volume_name(), status);
        status.parent = parent.map(|(parent, _)| parent.name_any()).unwrap_or_default();
        let taken_at = status.created_at.clone().map_or(self.now, |time| time.0);
        let due = patch::after(taken_at, REPORT_TIMEOUT_SECONDS);
        let uuid = status.uuid.clone();
        let now = self.now;
        let is_droppable = self.snapshot.spec.droppable || status.droppable;
        let holders: Vec<String> = status.replicas.keys().cloned().collect();
        status.replicas.retain(|name, holder| match self.observed.replicas.get(name) {
            Some(replica) => !is_missing(replica, &uuid, holder.reported, due <= now),
            // Keep a holder whose Replica object is missing if the membership record names it, because the object will
            // be recreated from the replica's disk.
            None => self.volume().is_some_and(|volume| crate::model::predicates::record_names(volume, name)),
        });
        // A replica that missed the snapshot becomes a holder once it has copied all of it.
        for replica in self.observed.replicas.of_volume(self.volume_name()) {
            if chain::has_copied(replica, &uuid) {
                status.replicas.entry(replica.reference().name).or_default();
            }
        }
        for (name, holder) in &mut status.replicas {
            if let Some(bytes) = self.observed.replicas.get(name).and_then(|replica| allocated(replica, &uuid)) {
                *holder = Holder { allocated_bytes: bytes, reported: true };
            }
        }
        status.allocated_bytes = status.replicas.values().map(|holder| holder.allocated_bytes).max().unwrap_or(0);
        let copies = status.replicas.keys().filter_map(|name| self.observed.replicas.get(name)?.status.as_ref());
        let copies: Vec<_> = copies.filter_map(|replica| replica.snapshots.as_ref()?.get(&uuid)).collect();
        status.droppable = if copies.is_empty() { is_droppable } else { copies.iter().any(|copy| copy.droppable) };
        status.frees_bytes = copies.iter().map(|copy| copy.frees_bytes).max().unwrap_or(0);
        status.releases_bytes = copies.iter().map(|copy| copy.releases_bytes).max().unwrap_or(0);
        status.ready = !status.replicas.is_empty();
        let recheck = self.follow_drops(status, if is_droppable { &holders } else { &[] });
        let (reason, message) = match status.ready {
            true => (SnapshotReason::Created.as_str(), ""),
            false if status.dropped_by.is_empty() => {
                (SnapshotReason::Lost.as_str(), "no replica holds the snapshot any more")
            }
            false => (SnapshotReason::Dropped.as_str(), "the snapshot was droppable, and its disks needed the space"),
        };
        condition::set(&mut status.conditions, CONDITION_READY, status.ready, reason, message, now);
        if self.volume().is_some() && status.ready {
            let lacking = chain::lacking(self.observed, self.volume_name(), status, now);
            let message = if lacking.is_empty() { String::new() } else { format!("not on {} yet", lacking.join(", ")) };
            let reason = if lacking.is_empty() { "OnAllReplicas" } else { "Copying" };
            condition::set(&mut status.conditions, CONDITION_COMPLETE, lacking.is_empty(), reason, &message, now);
        }
        let unseen = status.replicas.values().any(|holder| !holder.reported);
        (unseen && due > now).then_some(due).into_iter().chain(recheck).map(Action::RequeueAt).collect()
    }

    /// Maintains `droppedBy` and the condition `Dropped`. `former` are the replicas that held the snapshot while it was droppable.
    /// Returns the time of the next check.
    fn follow_drops(&self, status: &mut SnapshotStatus, former: &[String]) -> Option<Timestamp> {
        let observed = self.observed;
        let exists = |name: &&String| observed.replicas.get(name).is_some_and(|replica| !replica.is_deleting());
        let mut dropped: BTreeSet<&String> = former.iter().chain(&status.dropped_by).filter(exists).collect();
        let incomplete =
            condition::get(&status.conditions, CONDITION_COMPLETE).filter(|_| self.snapshot.spec.droppable);
        let incomplete =
            incomplete.filter(|_| status.ready && !condition::is_true(&status.conditions, CONDITION_COMPLETE));
        let due = incomplete.map(|since| patch::after(since.last_transition_time.0, NO_ROOM_SECONDS));
        let has_no_room = |name: &&String| {
            observed.replicas.get(name).is_some_and(|replica| {
                let mut beside = observed.replicas.on_node(&replica.spec.node_id);
                let is_copying = |other: &Replica| other.status.as_ref().is_some_and(|own| own.copying.is_some());
                !chain::has_room(observed, replica, status) && !beside.any(is_copying)
            })
        };
        let in_sync = observed.config_of(self.volume_name()).into_iter().flat_map(|config| &config.in_sync);
        let lacking: Vec<_> =
            in_sync.filter(|name| !status.replicas.contains_key(*name) && !dropped.contains(name)).collect();
        let full: Vec<_> =
            lacking.iter().copied().filter(|_| due.is_some_and(|due| due <= self.now)).filter(has_no_room).collect();
        let is_undecided = full.len() < lacking.len();
        dropped.extend(full);
        // A guaranteed snapshot is copied again, so its replicas merely lack it.
        dropped.retain(|name| !status.replicas.contains_key(*name) && (self.snapshot.spec.droppable || !status.ready));
        let dropped: Vec<String> = dropped.into_iter().cloned().collect();
        // The last replicas that have dropped the snapshot remain as the reason for its loss.
        if status.ready || !dropped.is_empty() {
            status.dropped_by = dropped;
        }
        if status.dropped_by.is_empty() {
            condition::remove(&mut status.conditions, CONDITION_DROPPED);
        } else {
            let (reason, effect) = match status.ready {
                true => ("SomeReplicas", "other replicas still hold it"),
                false => ("AllReplicas", "it is lost"),
            };
            let message = format!(
                "the replicas {} lack this droppable snapshot because their disks are short of free space, and {effect}; see `addax disk ls`",
                status.dropped_by.join(", ")
            );
            condition::set(&mut status.conditions, CONDITION_DROPPED, true, reason, &message, self.now);
        }
        // The free space of a disk changes without an event for this snapshot.
        due.filter(|_| is_undecided).map(|due| due.max(patch::after(self.now, NO_ROOM_SECONDS / 3)))
    }

    /// Removes the finalizer once no replica has data of the snapshot.
    fn delete(&self, new: &mut Snapshot) -> Vec<Action> {
        if !patch::is_held(&self.snapshot.metadata) {
            return Vec::new();
        }
        // Without the volume there are no replicas, or they are being deleted together with their snapshots.
        let Some(volume) = self.volume() else {
            patch::release(&mut new.metadata);
            return Vec::new();
        };
        let asked_at = self.snapshot.metadata.deletion_timestamp.clone().map_or(self.now, |time| time.0);
        let due = patch::after(asked_at, REPORT_TIMEOUT_SECONDS);
        let left = self.left(due <= self.now);
        let status = new.status.get_or_insert_default();
        status.ready = false;
        condition::set(
            &mut status.conditions,
            CONDITION_READY,
            false,
            "Deleting",
            "the snapshot is being deleted",
            self.now,
        );
        // The agent may not have reported the result of a recent attempt or copy yet.
        let config = volume.status.as_ref().and_then(|status| status.config.as_ref());
        let members = config.map(|config| config.in_sync.as_slice()).unwrap_or_default();
        let copies = status.is_taken() && members.iter().any(|name| !status.replicas.contains_key(name));
        let is_attempted = status.attempt.is_some() || take::has_failed_shortly_before(self.snapshot, asked_at);
        let unsure = (is_attempted || copies) && due > self.now;
        if left.is_empty() && !unsure && deleted::is_recorded(self.observed, self.volume_name(), self.name) {
            condition::remove(&mut status.conditions, CONDITION_DELETION_BLOCKED);
            patch::release(&mut new.metadata);
            return Vec::new();
        }
        let clones: Vec<String> = source::clones(self.observed, &status.uuid).into_iter().collect();
        let mut reason = "RemovingReplicas";
        let message = if is_reverting_to(volume, &status.uuid) {
            "the volume is being reverted to this snapshot".to_owned()
        } else if is_being_backed_up(self.snapshot) {
            "the snapshot is being backed up, and is deleted afterwards; `addax backup rm` cancels a backup".to_owned()
        } else if let Some(first) = clones.first() {
            let clones = clones.join(", ");
            format!(
                "the snapshot backs the volumes {clones}, and is deleted after them; `addax volume \
                 flatten {first}` makes a volume independent"
            )
        } else if left.is_empty() && unsure {
            "waiting for the agents to report any data left by an attempt".to_owned()
        } else if left.is_empty() {
            "waiting for the volume and the snapshot's children to record the deletion".to_owned()
        } else {
            let names: Vec<String> = left.iter().map(|replica| replica.name_any()).collect();
            let why = left.iter().find_map(|replica| self.deletion_obstacle(replica, status));
            if why.is_some() {
                reason = crate::usability::REASON_BLOCKED;
            }
            format!("waiting for replica {} to delete it{}", names.join(", "), why.unwrap_or_default())
        };
        let conditions = &mut status.conditions;
        condition::set(conditions, CONDITION_DELETION_BLOCKED, true, reason, &message, self.now);
        if due > self.now { vec![Action::RequeueAt(due)] } else { Vec::new() }
    }

    /// Why the replica does not delete the snapshot, as a suffix of a message.
    fn deletion_obstacle(&self, replica: &Replica, status: &SnapshotStatus) -> Option<String> {
        let fault = health::fault(self.observed, replica, self.now);
        if let Some(fault) = fault.filter(|fault| !fault.is_readable()) {
            return Some(format!(": {}", fault.with_remedy()));
        }
        let listed = replica.status.as_ref()?.snapshots.as_ref()?;
        let mut errors = all_names(status).into_iter().filter_map(|uuid| Some(&listed.get(&uuid)?.deletion_error));
        let error = errors.find(|error| !error.is_empty())?;
        let node = &replica.spec.node_id;
        let remedy = match fault {
            Some(_) => format!("its disk has failed; run `addax disk evict {node} {}`", replica.spec.disk_id),
            None => health::fix_on_node(node),
        };
        Some(format!(": {} reports: {error}; {remedy}", health::named(replica)))
    }

    /// The replicas that have, or may have, data of the snapshot, except those that will delete it when they return.
    fn left(&self, overdue: bool) -> Vec<&'a Replica> {
        let status = self.snapshot.status.clone().unwrap_or_default();
        let names = all_names(&status);
        let is_pending = deleted::pending(self.observed, self.volume_name()).contains(&status.uuid);
        let mut left = Vec::new();
        for replica in self.observed.replicas.of_volume(self.volume_name()) {
            let name = replica.reference().name;
            let has = names.iter().any(|uuid| allocated(replica, uuid).is_some());
            let holder = status.replicas.get(&name);
            let may_have = holder.is_some_and(|holder| !is_missing(replica, &status.uuid, holder.reported, overdue));
            let down = state_of(replica) != InstanceState::Running;
            let is_deferred = is_pending && delays_deletion(self.observed, replica, &status.uuid);
            if ((has || may_have) && !is_deferred) || (down && self.may_have_attempts(replica, &status)) {
                left.push(replica);
            }
        }
        left
    }
}

impl Pass<'_> {
    /// Whether an unresponsive replica may have data from failed attempts. A replica that failed before the snapshot
    /// was requested took part in none.
    pub(super) fn may_have_attempts(&self, replica: &Replica, status: &SnapshotStatus) -> bool {
        let wanted_at = self.snapshot.creation_timestamp().map(|time| time.0);
        let out_before = replica.spec.failed_at.as_ref().is_some_and(|out| wanted_at.is_some_and(|at| out.0 < at));
        (status.attempt.is_some() || !status.abandoned.is_empty()) && !out_before
    }
}

fn state_of(replica: &Replica) -> InstanceState {
    replica.status.as_ref().map_or(InstanceState::Unknown, |status| status.current_state)
}

/// Whether the replica holds the snapshot with this UUID, and is unavailable or on a failed disk.
fn delays_deletion(observed: &Observed, replica: &Replica, uuid: &str) -> bool {
    allocated(replica, uuid).is_some()
        && (state_of(replica) != InstanceState::Running || health::disk_failure(observed, replica).is_some())
}

/// The bytes that the replica's snapshot with this UUID exclusively allocates.
fn allocated(replica: &Replica, uuid: &str) -> Option<i64> {
    replica.status.as_ref()?.snapshots.as_ref()?.get(uuid).map(|copy| copy.allocated_bytes)
}

/// Whether the replica is known not to have this UUID: its agent reported the snapshot earlier (`seen`) and no longer
/// does, or the replica is running and the report timeout has expired (`overdue`).
fn is_missing(replica: &Replica, uuid: &str, seen: bool, overdue: bool) -> bool {
    let known = replica.status.as_ref().is_some_and(|status| status.snapshots.is_some());
    let should_be_listed = overdue && state_of(replica) == InstanceState::Running;
    known && allocated(replica, uuid).is_none() && (seen || should_be_listed)
}

/// The events for a status transition.
fn events(old: &Snapshot, new: &Snapshot) -> Vec<Action> {
    let before = old.status.clone().unwrap_or_default();
    let after = new.status.clone().unwrap_or_default();
    let mut events = Vec::new();
    if after.is_taken() && !before.is_taken() {
        let replicas: Vec<&str> = after.replicas.keys().map(String::as_str).collect();
        let message = format!("snapshot of volume {} on {}", new.spec.volume, replicas.join(", "));
        events.push(patch::event(old, Severity::Normal, "Created", message));
    }
    let dropped = condition::get(&after.conditions, CONDITION_DROPPED);
    let has_new_drop =
        after.dropped_by.iter().any(|name| !before.dropped_by.contains(name)) || (before.ready && !after.ready);
    if let Some(dropped) = dropped.filter(|_| has_new_drop && !new.is_deleting()) {
        events.push(patch::event(old, Severity::Warning, "Dropped", dropped.message.clone()));
    } else if before.ready && !after.ready && !new.is_deleting() {
        events.push(patch::event(old, Severity::Warning, "Lost", "no replica holds the snapshot any more".to_owned()));
    }
    if after.error != before.error && !after.error.is_empty() {
        events.push(patch::event(old, Severity::Warning, "Failed", after.error));
    }
    events
}

#[cfg(test)]
mod tests;
