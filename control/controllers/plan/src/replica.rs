//! Replica: keeps a replica running on its node, and deletes its data when it is no longer needed.
//!
//! *States.* Unknown while the node is down or its agent does not respond. Otherwise the state that the agent reports,
//! or stopped if the agent has no such replica.
//!
//! *Invariants.*
//! - An lvol is created only for a replica that has never been reported as running and that no membership record names.
//!   Missing data is an error, never an empty replica.
//! - A quarantined replica is kept until it is purged.
//! - Data is deleted only after the membership record no longer names the replica, or when the volume is permanently
//!   deleted (safe deletion, rule 22). Without the Volume object, or after a deletion with `--cascade=orphan`, the data
//!   remains as an orphan. The data is also kept while clones depend on it and it cannot be merged into them
//!   (`source::keeps`).
//! - The plan requests the deletion of each obsolete snapshot (`snapshot::unwanted`) until the agent stops listing
//!   it. Missed snapshots are copied from other replicas (`chain`).
//! - A replica that holds the last copy of a snapshot keeps running until another replica has copied it, unless the
//!   loss is confirmed ([`loss`]). The same applies to the last readable copy of a block of a snapshot (`repair_source`).
//!
//! *Failures.* A failed call is retried after its backoff, and the condition shows the agent's error.
//!
//! # Example: a user deletes an in-sync replica
//!
//! 1. The membership record names the replica, so `DeletionBlocked` has the reason `InUse`. The replica keeps running.
//! 2. The engine removes the replica from the record. Other replicas have its snapshots, and no clone depends on it.
//! 3. The plan confirms that the cached Volume is current, and calls `DeleteReplica` with the membership record.
//! 4. The finalizer is removed once the call succeeds. If the call fails, the reason is `AgentFailed`, and the plan
//!    repeats the call after its backoff.

use std::collections::BTreeSet;

use addax_api::condition;
use addax_api::description::VolumeDescription;
use addax_api::integrity::{CorruptionOutcome, describe_ranges};
use addax_api::replica::{
    CONDITION_DELETION_BLOCKED, CONDITION_INSTANCE_READY, REASON_CORRUPT_SOURCE, REASON_DAMAGED, REASON_NO_SPACE,
    SnapshotCopy, SnapshotProgress,
};
use addax_api::volume::{Rollback, VolumeState};
use addax_api::{DesiredState, InstanceState, Orphan, Replica, Volume};
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;

use crate::model::action::{Action, AgentCall, CallTarget, Object, Severity};
use crate::model::message::{membership_record, unsigned};
use crate::model::observed::{AgentReplica, AgentView, Observed, Tabled};
use crate::model::patch;
use crate::model::predicates::record_names;
use crate::model::predicates::{held, is_orphaning, is_purging, owns, removal_obstacle};
use crate::scheduler::Scheduler;
use crate::{chain, description, health, image, loss, repair_source, snapshot, source, trash};

/// Delay in seconds before a failed replica is restarted.
const RESTART_AFTER_SECONDS: i64 = 5;
/// Interval in seconds at which a replica checks whether another one still needs its copy of a deleted snapshot.
const REPAIR_POLL_SECONDS: i64 = 2;
/// Maximum time in seconds that a replica's deletion waits for the objects of its snapshots to appear in the cache.
const CACHE_DELAY_SECONDS: i64 = 60;

/// Plans the actions for a Replica.
pub fn plan(observed: &Observed, name: &str, now: Timestamp) -> Vec<Action> {
    let Some(old) = observed.replicas.get(name) else {
        return Vec::new();
    };
    let mut new = old.clone();
    let pass = Pass { observed, replica: old, name, now };
    let mut actions = pass.mirror(&mut new);
    if old.spec.snapshot_bytes > 0 && (old.holds_image() || chain::has_guaranteed_snapshots(observed, old)) {
        new.spec.snapshot_bytes = 0;
    }
    actions.extend(source::flatten::step(observed, &mut new, pass.agent(), now));
    actions.extend(pass.agent().and_then(|agent| crate::volume::replica_integrity(observed, &mut new, agent, now)));
    if old.is_deleting() {
        match pass.delete(&mut new) {
            Some(last) => actions = last,
            // The deletion is blocked, for example because the membership record names the replica. Keep the replica
            // running, because it may hold data that no other replica has.
            None if patch::is_held(&old.metadata) => {}
            None => actions.clear(),
        }
    }
    let mut all = patch::patches(old, &new);
    all.extend(pass.rollback_event(&new));
    for outcome in [CorruptionOutcome::Repaired, CorruptionOutcome::Lost, CorruptionOutcome::Undecided] {
        all.extend(pass.unreadable_event(&new, outcome));
    }
    all.append(&mut actions);
    all
}

struct Pass<'a> {
    observed: &'a Observed,
    replica: &'a Replica,
    name: &'a str,
    now: Timestamp,
}

impl Pass<'_> {
    fn volume(&self) -> Option<&Volume> {
        self.observed.volumes.get(&self.replica.spec.volume_name)
    }

    /// The agent of the replica's node, if the node is alive and the agent is connected.
    fn agent(&self) -> Option<&AgentView> {
        let node = self.replica.spec.node_id.as_str();
        self.observed.agent(node).filter(|_| self.observed.is_alive(node, self.now))
    }

    fn call(&self, call: AgentCall) -> Action {
        Action::Agent { node: self.replica.spec.node_id.clone(), call }
    }

    /// Copies the state that the agent reports into the status, and returns the actions that are still needed.
    fn mirror(&self, new: &mut Replica) -> Vec<Action> {
        let status = new.status.get_or_insert_default();
        let Some(agent) = self.agent() else {
            status.current_state = InstanceState::Unknown;
            let message = "the node is down, or its agent does not respond";
            condition::set(&mut status.conditions, CONDITION_INSTANCE_READY, false, "Unknown", message, self.now);
            return Vec::new();
        };
        status.instance_manager_name = self.replica.spec.node_id.clone();
        let lvstore = |seen: &AgentReplica| agent.disks.get(&seen.disk).map_or("", |disk| disk.uuid.as_str());
        // Ignore a replica of the same name in another lvstore. It is a duplicate that was created outside of Addax.
        let is_own =
            |seen: &&AgentReplica| status.disk_uuid.is_empty() || ["", &status.disk_uuid].contains(&lvstore(seen));
        let seen = agent.replicas.get(self.name).filter(is_own);
        let failure = agent.failures.get(&CallTarget::Replica(self.name.to_owned()));
        status.current_state = match (seen, failure) {
            (Some(seen), _) => seen.state,
            (None, Some(_)) => InstanceState::Error,
            (None, None) => InstanceState::Stopped,
        };
        if let Some(lvols) = seen.and_then(|seen| seen.snapshots.as_ref()) {
            let copied = |uuid: &String| seen.is_some_and(|seen| seen.copied.contains(uuid));
            let copy = |(uuid, bytes): (&String, &i64)| {
                let failure = agent.failures.get(&CallTarget::ReplicaSnapshot(self.name.to_owned(), uuid.clone()));
                let deletion_error = failure.map(|failure| failure.message.clone()).unwrap_or_default();
                let unrepaired = seen.and_then(|seen| seen.unrepaired.get(uuid)).cloned().unwrap_or_default();
                let space = seen.and_then(|seen| seen.snapshot_space.get(uuid)).copied().unwrap_or_default();
                let copy = SnapshotCopy {
                    allocated_bytes: *bytes,
                    droppable: space.drop_rank != 0,
                    frees_bytes: space.frees,
                    releases_bytes: space.releases,
                    copied: copied(uuid),
                    deletion_error,
                    unrepaired,
                };
                (uuid.clone(), copy)
            };
            status.snapshots = Some(lvols.iter().map(copy).collect());
            status.retained_bytes = seen.map_or(0, |seen| seen.retained_bytes);
        }
        if let Some(seen) = seen {
            status.facts.clone_from(&seen.facts);
            status.inconsistent = seen.inconsistent;
        }
        // Only a volume without a record needs the UUID, so other replicas are spared the parsing of their descriptions.
        let label = seen.and_then(|seen| seen.label.as_ref());
        if let Some(label) = label.filter(|_| self.observed.config_of(&self.replica.spec.volume_name).is_none()) {
            status.volume_uuid = VolumeDescription::parse(&label.description).uuid;
        }
        let label = label.filter(|_| self.volume().and_then(held).is_some());
        let described = label.and_then(|label| VolumeDescription::parse(&label.description).spec);
        status.min_in_sync = described.map(|spec| spec.min_in_sync);
        status.rollback = self.latest_rollback(seen.and_then(|seen| seen.checked));
        status.copying = seen.and_then(|seen| seen.copying.clone()).or_else(|| self.failed_copy(agent));
        if let Some(seen) = seen.filter(|seen| seen.state == InstanceState::Running) {
            status.address = seen.address.clone();
            status.fresh = Some(seen.fresh);
            status.size = seen.size_bytes;
            status.allocated_bytes = seen.allocated_bytes;
            status.unreadable.clone_from(&seen.unreadable);
            // The agent reports disks and replicas separately, so a replica can still run on a disk that it no longer lists.
            if !lvstore(seen).is_empty() {
                status.disk_uuid = lvstore(seen).to_owned();
            }
            // For an adopted volume, take the source snapshot from the spec. The agent may not know it if it has
            // reconstructed the replica's state from the lvols on the disk.
            if status.source.is_empty() {
                let is_adopted = self.volume().is_some_and(|volume| volume.spec.adoption.is_some());
                status.source = source::first(self.replica).filter(|_| is_adopted).unwrap_or(&seen.source).to_owned();
            }
        }
        let awaited = image::copy::awaited_by(self.observed, self.replica, self.now);
        if let Some((message, has_failed)) = awaited.filter(|_| seen.is_none()) {
            // The volume replaces a new replica that stays in the error state.
            status.current_state = if has_failed { InstanceState::Error } else { InstanceState::Stopped };
            condition::set(&mut status.conditions, CONDITION_INSTANCE_READY, false, "NotRunning", &message, self.now);
            status.copying = Some(SnapshotProgress { message, ..SnapshotProgress::default() });
            return Vec::new();
        }
        let message = match (seen, failure) {
            // Hide the error of an earlier failed start: the agent has since found the replica on its disk, and no call
            // is pending.
            (Some(seen), _) if seen.state == InstanceState::Running && self.ask(Some(seen)).is_empty() => "",
            (_, Some(failure)) => failure.message.as_str(),
            (Some(seen), None) => seen.message.as_str(),
            (None, None) => "",
        };
        let running = status.current_state == InstanceState::Running;
        let reason = match failure {
            _ if running => "Running",
            _ if seen.is_some_and(|seen| seen.corrupt_source) => REASON_CORRUPT_SOURCE,
            Some(failure) if failure.no_space => REASON_NO_SPACE,
            Some(failure) if failure.corrupt => REASON_DAMAGED,
            _ => "NotRunning",
        };
        condition::set(&mut status.conditions, CONDITION_INSTANCE_READY, running, reason, message, self.now);
        // Deleting a snapshot comes first: it may free the space for which a start or an expansion has failed.
        let mut actions = self.delete_snapshots(agent);
        match failure {
            Some(failure) if self.now < failure.retry_at => actions.push(Action::RequeueAt(failure.retry_at)),
            _ => actions.extend(self.ask(seen)),
        }
        if actions.iter().all(|action| !matches!(action, Action::Agent { .. })) {
            actions.extend(image::copy::next(self.observed, self.replica, agent, self.now));
            actions.extend(chain::next(self.observed, self.replica, agent, self.now));
        }
        actions.extend(self.rank_snapshots(agent));
        actions.extend(description::restore_snapshots(self.observed, self.replica, agent, self.now));
        actions.extend(
            description::update(self.observed, self.replica, agent, self.now).or_else(|| self.leave_trash(agent)),
        );
        actions
    }

    /// Returns the call that reserves a restored replica again. During the adoption, which waits for that, its disk must have room.
    fn leave_trash(&self, agent: &AgentView) -> Option<Action> {
        let volume = self.volume().filter(|volume| volume.spec.adoption.is_some() && !volume.is_being_erased())?;
        let call = trash::mark(agent, &self.replica.spec.node_id, self.name, false, self.now)?;
        let settings = self.observed.settings_in_force();
        let lacks_room = Scheduler::new(self.observed, &settings, self.now).is_over_limit(self.replica, 0);
        (!volume.is_adopting() || !lacks_room).then_some(call)
    }

    /// Returns the latest rollback that the agent or an engine has detected. Returns `None` if `checked`, the agent's
    /// latest check of the replica's checkpoint, shows that the rollback was undone.
    fn latest_rollback(&self, checked: Option<Rollback>) -> Option<Rollback> {
        let engine = self.observed.engine_of(&self.replica.spec.volume_name).and_then(|engine| engine.status.as_ref());
        let by_engine = engine.and_then(|status| status.rollbacks.get(self.name)).copied();
        let known = self.replica.status.as_ref().and_then(|status| status.rollback);
        let latest = [checked, by_engine, known].into_iter().flatten().filter(|one| one.found < one.confirmed);
        latest.max_by_key(|one| one.confirmed).filter(|one| checked.is_none_or(|checked| checked.found < one.confirmed))
    }

    /// The warning about the unreadable ranges with one outcome that `new` adds.
    fn unreadable_event(&self, new: &Replica, outcome: CorruptionOutcome) -> Option<Action> {
        let known = self.replica.status.as_ref().map_or(&[][..], |status| &status.unreadable);
        let found = new.status.as_ref()?.unreadable.iter().filter(|one| one.outcome == outcome && !known.contains(one));
        let ranges: Vec<_> = found.map(|one| one.range()).collect();
        ranges.first()?;
        let result = match outcome {
            CorruptionOutcome::Repaired => "of a snapshot; the data was repaired from another replica",
            CorruptionOutcome::Lost => {
                "of a snapshot, and no other replica can provide the data; reads of it fail in the snapshot and its copies"
            }
            CorruptionOutcome::Accepted => return None,
            CorruptionOutcome::Undecided => {
                "of the volume; if another replica has the data, a verification repairs it automatically"
            }
        };
        let message = format!("{} could not read {} {result}", health::named(new), describe_ranges(&ranges));
        Some(match self.volume() {
            Some(volume) => patch::event(volume, Severity::Warning, "DataCorruption", message),
            None => patch::event(self.replica, Severity::Warning, "DataCorruption", message),
        })
    }

    /// The warning about a rollback that `new` records.
    fn rollback_event(&self, new: &Replica) -> Option<Action> {
        let of = |replica: &Replica| replica.status.as_ref()?.rollback;
        let Rollback { found, confirmed } = of(new).filter(|_| of(new) != of(self.replica))?;
        let message = format!(
            "{} was rolled back to an earlier image: it has checkpoint {found}, but {confirmed} was confirmed on it; it is not \
             read until it has been rebuilt",
            health::named(new)
        );
        Some(patch::event(self.volume()?, Severity::Warning, "ReplicaRolledBack", message))
    }

    /// Whether the volume is being deleted without the replica's data. `--cascade=orphan` removes only the owner
    /// references that have the Volume's UID, so no other reference permits erasing the data.
    fn is_spared(&self) -> bool {
        self.volume()
            .is_some_and(|volume| volume.is_being_erased() && (is_orphaning(volume) || !owns(volume, self.replica)))
    }

    /// The error with which the agent rejected the copy of a snapshot that the replica still lacks.
    fn failed_copy(&self, agent: &AgentView) -> Option<SnapshotProgress> {
        let lacks = |uuid: &str| {
            let mut all = self.observed.snapshots.of_volume(&self.replica.spec.volume_name);
            let is_wanted = self.replica.spec.image_copy.is_some()
                || all.any(|snapshot| snapshot.status.as_ref().is_some_and(|status| status.uuid == uuid));
            !chain::has_copied(self.replica, uuid) && (self.replica.spec.full_clone_of == uuid || is_wanted)
        };
        agent.failures.iter().find_map(|(target, failure)| match target {
            CallTarget::SnapshotCopy(replica, uuid) if replica == self.name && lacks(uuid) => {
                Some(SnapshotProgress { snapshot: uuid.clone(), percent: 0, message: failure.message.clone() })
            }
            _ => None,
        })
    }

    /// Whether another replica cannot merge a snapshot because of unreadable blocks, which this one may provide.
    fn is_repair_source(&self, uuid: &str) -> bool {
        let awaits_repair = |replica: &Replica| {
            let Some(status) = &replica.status else { return false };
            let copy = status.snapshots.as_ref().and_then(|all| all.get(uuid));
            status.current_state == InstanceState::Running
                && copy.is_some_and(|copy| !copy.deletion_error.is_empty())
                && status.unreadable.iter().any(|range| range.outcome == CorruptionOutcome::Undecided)
                && health::disk_failure(self.observed, replica).is_none()
        };
        !awaits_repair(self.replica)
            && self.observed.replicas.of_volume(&self.replica.spec.volume_name).any(awaits_repair)
    }

    /// Deletes unwanted snapshots. A snapshot whose deletion is in backoff does not block the others.
    fn delete_snapshots(&self, agent: &AgentView) -> Vec<Action> {
        let lvols = agent.replicas.get(self.name).and_then(|seen| seen.snapshots.as_ref());
        // Snapshots that are deleted together with their volume enter the trash with it.
        let may_enter_trash = self.volume().is_some_and(|volume| {
            let is_undecided = volume.is_being_erased() && !is_permanently_deleting(volume);
            trash::period_of(volume).is_some() || (is_undecided && volume.spec.trash_retention_seconds != Some(0))
        });
        let Some(lvols) = lvols.filter(|lvols| !lvols.is_empty() && !self.is_spared() && !may_enter_trash) else {
            return Vec::new();
        };
        let unwanted = snapshot::unwanted(self.observed, &self.replica.spec.volume_name);
        let mut asked = Vec::new();
        let mut later = Vec::new();
        for uuid in lvols.keys().filter(|uuid| unwanted.contains(*uuid)) {
            let target = CallTarget::ReplicaSnapshot(self.name.to_owned(), uuid.clone());
            match agent.failures.get(&target).filter(|failure| self.now < failure.retry_at) {
                Some(failure) => later.push(Action::RequeueAt(failure.retry_at)),
                None if self.is_repair_source(uuid) => {
                    later.push(Action::RequeueAt(patch::after(self.now, REPAIR_POLL_SECONDS)));
                }
                None => {
                    // The cache may still hold the object that was deleted together with the volume before its adoption.
                    let object = description::find_snapshot(self.observed, &self.replica.spec.volume_name, uuid);
                    let object = object.filter(|_| self.volume().is_some_and(|volume| volume.spec.adoption.is_some()));
                    asked.extend(object.map(|object| Action::Confirm { object: object.reference() }));
                    let request =
                        pb::DeleteReplicaSnapshotRequest { name: self.name.to_owned(), snapshot: uuid.clone() };
                    asked.push(self.call(AgentCall::DeleteReplicaSnapshot(request)));
                }
            }
        }
        later.extend(asked);
        later
    }

    fn disk(&self) -> Option<crate::space::Disk<'_>> {
        crate::space::Disk::new(self.observed, &self.replica.spec.node_id, &self.replica.spec.disk_id)
    }

    fn reserves_too_much(&self) -> bool {
        let share = self.disk().and_then(|disk| disk.share(self.replica));
        self.replica.spec.snapshot_bytes == 0 && share.is_some_and(|share| share.to_copy > 0)
    }

    /// Gives the replica's snapshots the drop ranks that their objects request.
    fn rank_snapshots(&self, agent: &AgentView) -> Vec<Action> {
        let can_drop = self.disk().is_some_and(|disk| disk.account.can_drop);
        let seen = agent.replicas.get(self.name).filter(|seen| can_drop && seen.state == InstanceState::Running);
        let Some((seen, volume)) = seen.zip(self.volume()) else { return Vec::new() };
        let changed = loss::wanted(self.observed, &self.replica.spec.volume_name).filter_map(|(object, status)| {
            let drop_rank = snapshot::drop_rank(object);
            // A revert guarantees its snapshot.
            let is_ranked =
                chain::has(status, self.name) && !crate::model::predicates::is_reverting_to(volume, &status.uuid);
            seen.snapshot_space.get(&status.uuid).filter(|space| is_ranked && space.drop_rank != drop_rank)?;
            let request =
                pb::SetSnapshotRankRequest { name: self.name.to_owned(), snapshot: status.uuid.clone(), drop_rank };
            Some(agent.ask(&self.replica.spec.node_id, AgentCall::SetSnapshotRank(request), self.now))
        });
        changed.collect()
    }

    fn ask(&self, seen: Option<&AgentReplica>) -> Vec<Action> {
        let state = seen.map_or(InstanceState::Stopped, |seen| seen.state);
        match (self.replica.spec.desire_state, state) {
            (DesiredState::Running, InstanceState::Stopped) => vec![self.start()],
            (DesiredState::Running, InstanceState::Error) => {
                let changed_at = seen.map_or(self.now, |seen| seen.changed_at);
                let due = patch::after(changed_at, RESTART_AFTER_SECONDS);
                vec![if self.now < due { Action::RequeueAt(due) } else { self.start() }]
            }
            // Starting a running replica expands it online, and releases the space for snapshots that it no longer has to copy.
            (DesiredState::Running, InstanceState::Running)
                if seen.is_some_and(|seen| seen.size_bytes < self.replica.spec.size) || self.reserves_too_much() =>
            {
                vec![self.start()]
            }
            (DesiredState::Stopped, InstanceState::Running | InstanceState::Error) => {
                let name = self.name.to_owned();
                vec![self.call(AgentCall::StopReplica(pb::StopReplicaRequest { name }))]
            }
            _ => Vec::new(),
        }
    }

    fn start(&self) -> Action {
        let spec = &self.replica.spec;
        // The agent would reject the replica until the trash has been reclaimed, and the volume would give it up.
        let disk = trash::space::Disk::new(self.observed, &spec.node_id, &spec.disk_id);
        if disk.is_some_and(|disk| disk.delays(self.replica, self.now)) {
            return Action::RequeueAt(patch::after(self.now, 1));
        }
        let reported = self.replica.status.as_ref().and_then(|status| status.fresh).is_some();
        // Without the Volume object it is unknown whether a membership record names this replica.
        let unnamed =
            self.volume().is_some_and(|volume| !record_names(volume, self.name) && !is_discarded(volume, self.name));
        // An adopted replica has data, even if its agent has not reported it yet.
        let is_new = !self.volume().is_some_and(Volume::is_adopting) || !spec.adopt_lvol.is_empty();
        self.call(AgentCall::StartReplica(pb::StartReplicaRequest {
            adopt_lvol: spec.adopt_lvol.clone(),
            name: self.name.to_owned(),
            volume: spec.volume_name.clone(),
            disk: spec.disk_id.clone(),
            size_bytes: unsigned(spec.size),
            standby: spec.standby,
            snapshot_bytes: unsigned(spec.snapshot_bytes),
            create: !reported && (unnamed || spec.image_copy.is_some()) && is_new,
            source: source::first(self.replica).map(|snapshot| pb::ReplicaSource {
                // If no source replica is named, the snapshot is copied from any holder.
                replica: spec.sources.first().map(|source| source.replica.clone()).unwrap_or_default(),
                snapshot: snapshot.to_owned(),
            }),
        }))
    }

    /// Deletes the data if it is not needed, then removes the finalizer. Returns `None` while the data must be kept.
    fn delete(&self, new: &mut Replica) -> Option<Vec<Action>> {
        if !patch::is_held(&self.replica.metadata) {
            return None;
        }
        let mut released = new.clone();
        patch::release(&mut released.metadata);
        let let_go = |new: &Replica| patch::patches(new, &released);
        let conditions = &mut new.status.get_or_insert_default().conditions;
        match self.verdict() {
            Removal::Keep => Some(let_go(new)),
            Removal::Trash(orphan, confirmations) => {
                Some([confirmations, self.move_to_trash(*orphan, let_go(new))].concat())
            }
            Removal::NotBefore(due) => Some(vec![Action::RequeueAt(due)]),
            Removal::Blocked(reason, message) => {
                condition::set(conditions, CONDITION_DELETION_BLOCKED, true, reason, &message, self.now);
                None
            }
            Removal::Remove(volume, confirmations) => {
                let failure =
                    self.agent().and_then(|agent| agent.failures.get(&CallTarget::Replica(self.name.to_owned())));
                if let Some(failure) = failure.filter(|failure| self.now < failure.retry_at) {
                    let message = format!("{}; {}", failure.message, health::fix_on_node(&self.replica.spec.node_id));
                    condition::set(conditions, CONDITION_DELETION_BLOCKED, true, "AgentFailed", &message, self.now);
                    return Some(vec![Action::RequeueAt(failure.retry_at)]);
                }
                // The error stays while the deletion is retried.
                if failure.is_none() {
                    condition::remove(conditions, CONDITION_DELETION_BLOCKED);
                }
                let record = volume.and_then(|volume| authorizing_record(volume, self.name));
                let name = self.name.to_owned();
                let disk = self.replica.spec.disk_id.clone();
                let call = AgentCall::DeleteReplica(pb::DeleteReplicaRequest { name, disk, record });
                // Deleting data is irreversible, so confirm the cached objects first. The finalizer is removed only
                // after the call succeeds.
                let mut actions = confirmations;
                actions.extend(volume.map(|volume| Action::Confirm { object: volume.reference() }));
                actions.push(self.call(call));
                actions.extend(let_go(new));
                Some(actions)
            }
        }
    }

    /// Stores the last description and creates the Orphan, followed by the actions that `release` the Replica.
    fn move_to_trash(&self, orphan: Orphan, release: Vec<Action>) -> Vec<Action> {
        let mut actions = Vec::from_iter(self.volume().map(|volume| Action::Confirm { object: volume.reference() }));
        match self.observed.orphans.get(self.name) {
            Some(old) if old.trash().is_some() => actions.push(Action::Confirm { object: old.reference() }),
            // The object is left over from the volume's adoption.
            Some(old) => return vec![Action::Delete { object: old.reference() }],
            None => {
                let target = CallTarget::Description(self.name.to_owned());
                let agent = self.agent().filter(|agent| !agent.failures.contains_key(&target));
                actions
                    .extend(agent.and_then(|agent| description::update(self.observed, self.replica, agent, self.now)));
                actions.push(Action::Create(Box::new(Object::Orphan(orphan))));
            }
        }
        [actions, release].concat()
    }

    fn verdict(&self) -> Removal<'_> {
        let node = self.replica.spec.node_id.as_str();
        let node_down = || {
            let message =
                format!("the replica's data is on node {node}, which does not respond; {}", health::revive_node(node));
            Removal::Blocked("NodeDown", message)
        };
        let image =
            image::copy::image_of(self.observed, self.replica).filter(|_| self.replica.spec.image_copy.is_some());
        if let Some(image) = image.filter(|_| self.observed.nodes.get(node).is_some()) {
            return match self
                .agent()
                .map(|agent| image::copy::removal(self.observed, image, self.replica, agent, self.now))
            {
                None => node_down(),
                Some(Ok(confirmations)) => Removal::Remove(None, confirmations),
                Some(Err((reason, message))) => Removal::Blocked(reason, message),
            };
        }
        let Some(volume) = self.volume().filter(|volume| !volume.is_adopting()) else {
            return Removal::Keep;
        };
        if self.is_spared() && is_permanently_deleting(volume) {
            return Removal::Keep;
        }
        if record_names(volume, self.name) && !is_permanently_deleting(volume) {
            let why = removal_obstacle(volume).map(|why| format!(": {why}")).unwrap_or_default();
            return Removal::Blocked(
                "InUse",
                format!("volume {} still uses the replica{why}", self.replica.spec.volume_name),
            );
        }
        if is_discarded(volume, self.name) && !is_purged(volume, self.name) && !is_permanently_deleting(volume) {
            let name = &self.replica.spec.volume_name;
            let message = format!(
                "the replica is quarantined; run `addax volume purge-quarantined {name} --replica {}` to \
                 delete it",
                self.name
            );
            return Removal::Blocked("Quarantined", message);
        }
        let is_confirmed = self.replica.spec.confirm_loss || is_permanently_deleting(volume);
        let copies = if is_confirmed {
            loss::Copies::default()
        } else {
            loss::of_replica(self.observed, self.replica, self.now)
        };
        if let Some(message) = copies.obstacle(self.observed, self.name, self.now) {
            return Removal::Blocked("LastSnapshotReplica", message);
        }
        if self.observed.nodes.get(node).is_none() {
            return Removal::Keep;
        }
        if let Some(message) =
            repair_source::of_snapshots(self.observed, self.replica, self.now).filter(|_| !is_confirmed)
        {
            return Removal::Blocked(repair_source::REASON, message);
        }
        let has_data =
            record_names(volume, self.name) || self.agent().is_none_or(|agent| agent.replicas.contains_key(self.name));
        if let Some(period) = trash::period_of(volume).filter(|_| has_data) {
            return Removal::Trash(Box::new(trash::orphan_for(volume, self.replica, period.clone())), Vec::new());
        }
        if self.agent().is_none() {
            return node_down();
        }
        if let Some(message) = source::keeps(self.observed, self.name) {
            return Removal::Blocked(crate::usability::REASON_CLONED, message);
        }
        let seen = self.agent().and_then(|agent| agent.replicas.get(self.name));
        let unrecorded = volume.status.as_ref().is_none_or(|status| status.config.is_none());
        // An agent does not list a restored replica until it has loaded the disk.
        let was_fresh = self.replica.status.as_ref().is_some_and(|status| status.fresh == Some(true));
        let is_unused = seen.map_or(was_fresh || owns(volume, self.replica), |seen| seen.fresh);
        if unrecorded && !is_permanently_deleting(volume) && !is_unused {
            // Only an operator can decide whether the data is needed (safe deletion, rule 22), and a recovery finds the
            // replica only through its object.
            let name = &self.replica.spec.volume_name;
            let message = format!(
                "volume {name} has lost its membership record; run `addax volume recover {name}` to rebuild the \
             record"
            );
            return Removal::Blocked("NoMembershipRecord", message);
        }
        if let Some(due) = seen.and_then(|seen| self.unknown_snapshots_until(seen)).filter(|_| !is_confirmed) {
            return Removal::NotBefore(due);
        }
        // Clones in the trash need the data, but must not delay a deletion or an eviction.
        if trash::Clones::on_node(self.observed, node).get(self.name).is_some_and(trash::Clones::keep_source) {
            let mut orphan = Box::new(trash::orphan_for(volume, self.replica, trash::period(self.now, 0)));
            orphan.spec.delete_data = true;
            return Removal::Trash(orphan, copies.confirmations().collect());
        }
        Removal::Remove(Some(volume), copies.confirmations().collect())
    }

    /// Returns the time until which the deletion must wait if the replica has a snapshot whose object is not in the
    /// cache. That snapshot may have just been taken, and the replica may hold its last copy.
    fn unknown_snapshots_until(&self, seen: &AgentReplica) -> Option<Timestamp> {
        let objects = self.observed.snapshots.of_volume(&self.replica.spec.volume_name);
        let mut known: BTreeSet<String> =
            objects.filter_map(|object| object.status.as_ref()).flat_map(snapshot::all_names).collect();
        known.extend(snapshot::deleted::pending(self.observed, &self.replica.spec.volume_name));
        let due = patch::after(self.replica.metadata.deletion_timestamp.as_ref()?.0, CACHE_DELAY_SECONDS);
        (self.now < due && seen.snapshots.iter().flatten().any(|(uuid, _)| !known.contains(uuid))).then_some(due)
    }
}

/// The decision about the data of a replica whose object is being deleted.
enum Removal<'a> {
    /// Keep the data and release the object, as when the Volume or the Node no longer exists.
    Keep,
    /// Keep the data in the trash as this Orphan and release the object, provided that these confirmations succeed.
    Trash(Box<Orphan>, Vec<Action>),
    /// The deletion is blocked, with a reason and a message.
    Blocked(&'static str, String),
    /// Wait until this time, unless the cache changes.
    NotBefore(Timestamp),
    /// Delete the data, provided that the Volume is unchanged and these confirmations succeed. An image copy has no Volume.
    Remove(Option<&'a Volume>, Vec<Action>),
}

/// The membership record against which the agent checks the deletion again; `None` if the deletion is unconditional.
pub(crate) fn authorizing_record(volume: &Volume, replica: &str) -> Option<pb::MembershipRecord> {
    if is_permanently_deleting(volume) || is_purged(volume, replica) {
        return None;
    }
    let status = volume.status.as_ref()?;
    let record = status.config.clone()?;
    let before = status.recoveries.iter().filter_map(|entry| entry.from.as_ref());
    let over: BTreeSet<String> =
        before.map(|from| from.lineage.clone()).filter(|lineage| *lineage != record.lineage).collect();
    Some(membership_record(record, over.into_iter().collect()))
}

/// Whether the replica is quarantined.
pub(crate) fn is_discarded(volume: &Volume, replica: &str) -> bool {
    volume.status.as_ref().is_some_and(|status| status.is_discarded(replica))
}

/// Whether an operator has requested the purge of the quarantined replica.
fn is_purged(volume: &Volume, replica: &str) -> bool {
    volume.status.as_ref().is_some_and(|status| is_purging(status, replica))
}

fn is_permanently_deleting(volume: &Volume) -> bool {
    volume.status.as_ref().is_some_and(|status| status.state == VolumeState::Deleting)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::builders::{agent, at, calls, failure, node, observed, replica, volume};
    use addax_api::Time;
    use addax_api::recovery::{
        QuarantinedReplica, RecordSummary, RecoveryAction, RecoveryHistoryEntry, RecoveryOutcome,
    };

    fn start(create: bool) -> AgentCall {
        AgentCall::StartReplica(pb::StartReplicaRequest {
            name: "a".to_owned(),
            volume: "v".to_owned(),
            disk: "d".to_owned(),
            size_bytes: 1 << 20,
            create,
            source: None,
            adopt_lvol: String::new(),
            standby: false,
            snapshot_bytes: 0,
        })
    }

    fn delete() -> AgentCall {
        AgentCall::DeleteReplica(pb::DeleteReplicaRequest { name: "a".to_owned(), disk: "d".to_owned(), record: None })
    }

    /// The deletion call that carries the membership record of volume `v`.
    fn delete_by(seen: &Observed, over: &[&str]) -> AgentCall {
        let record = seen.volumes.get("v").unwrap().status.as_ref().unwrap().config.clone().unwrap();
        let over = over.iter().map(|lineage| (*lineage).to_owned()).collect();
        let record = Some(membership_record(record, over));
        AgentCall::DeleteReplica(pb::DeleteReplicaRequest { name: "a".to_owned(), disk: "d".to_owned(), record })
    }

    fn seen() -> Observed {
        observed().with(node("n1").disk("d", 1 << 30)).with(agent("n1"))
    }

    fn condition_reason(actions: &[Action]) -> String {
        let reason = actions.iter().find_map(|action| match action {
            Action::PatchStatus { patch, .. } => {
                let conditions = patch["status"]["conditions"].as_array()?;
                conditions.last()?["reason"].as_str().map(str::to_owned)
            }
            _ => None,
        });
        reason.unwrap_or_default()
    }

    #[test]
    fn data_is_made_only_for_a_replica_that_never_had_any() {
        let unnamed = seen().with(volume("v"));
        let named = seen().with(volume("v").in_sync(&["a"]));
        for (seen, replica, create) in [
            (unnamed.clone(), replica("a", "v").on("n1", "d"), true),
            (unnamed, replica("a", "v").on("n1", "d").fresh(true), false),
            (named, replica("a", "v").on("n1", "d"), false),
            (seen(), replica("a", "v").on("n1", "d"), false),
        ] {
            let seen = seen.with(replica);
            assert_eq!(calls(&plan(&seen, "a", at(0))), [start(create)]);
        }
    }

    #[test]
    fn rule_27_the_agent_is_told_that_a_new_replica_belongs_to_a_standby_volume() {
        let mut seen = seen().with(volume("v")).with(replica("a", "v").on("n1", "d"));
        seen.edit::<Replica>("a", |replica| replica.spec.standby = true);
        let actions = plan(&seen, "a", at(0));
        assert!(matches!(
            &calls(&actions)[..],
            [AgentCall::StartReplica(pb::StartReplicaRequest { create: true, standby: true, .. })]
        ));
    }

    #[test]
    fn a_running_replica_is_left_alone_once_its_status_is_written() {
        let seen =
            seen().with(volume("v")).with(replica("a", "v").on("n1", "d")).with(agent("n1").running_replica("a", true));
        let seen = seen.apply(&plan(&seen, "a", at(0)));
        let status = seen.replicas.get("a").unwrap().status.clone().unwrap();
        assert_eq!(status.current_state, InstanceState::Running);
        assert_eq!(status.fresh, Some(true));
        assert!(status.address.is_some());
        assert_eq!(plan(&seen, "a", at(1)), []);
    }

    #[test]
    fn a_failed_call_waits_for_its_time() {
        let target = CallTarget::Replica("a".to_owned());
        let seen =
            seen().with(volume("v")).with(replica("a", "v").on("n1", "d")).with(failure("n1", target, "disk full", 10));
        let actions = plan(&seen, "a", at(0));
        assert!(actions.contains(&Action::RequeueAt(at(10))));
        assert!(calls(&actions).is_empty());
        assert_eq!(calls(&plan(&seen, "a", at(10))), [start(true)]);
        let seen = seen.apply(&actions);
        assert_eq!(seen.replicas.get("a").unwrap().status.as_ref().unwrap().current_state, InstanceState::Error);
    }

    #[test]
    fn a_replica_on_a_dead_node_is_unknown_and_keeps_its_address() {
        let seen = seen().with(volume("v")).with(replica("a", "v").on("n1", "d").running()).with(node("n1").dead());
        let seen = seen.apply(&plan(&seen, "a", at(0)));
        let status = seen.replicas.get("a").unwrap().status.clone().unwrap();
        assert_eq!(status.current_state, InstanceState::Unknown);
        assert!(status.address.is_some());
    }

    #[test]
    fn data_is_deleted_only_when_no_record_names_it_and_before_the_finalizer() {
        let leaving = || replica("a", "v").on("n1", "d").deleting();
        let named = seen().with(volume("v").in_sync(&["a"])).with(leaving());
        let actions = plan(&named, "a", at(0));
        // It may hold data that no other replica has, so it is even started.
        assert_eq!(calls(&actions), [start(false)]);
        assert_eq!(condition_reason(&actions), "InUse");
        assert!(!actions.iter().any(|action| matches!(action, Action::PatchSpec { .. })));

        let rebuilding = seen().with(volume("v").in_sync(&["b"]).rebuilding(&["a"])).with(leaving());
        assert_eq!(calls(&plan(&rebuilding, "a", at(0))), [start(false)]);

        let unnamed = seen().with(volume("v").in_sync(&["b"])).with(leaving());
        let actions = plan(&unnamed, "a", at(0));
        let order: Vec<bool> = actions
            .iter()
            .filter(|action| matches!(action, Action::Agent { .. } | Action::PatchSpec { .. }))
            .map(|action| matches!(action, Action::Agent { .. }))
            .collect();
        assert_eq!(order, [true, false]);
        assert_eq!(calls(&actions), [delete_by(&unnamed, &[])]);
        let confirmed =
            actions.iter().position(|action| matches!(action, Action::Confirm { object } if object.name == "v"));
        let removed = actions.iter().position(|action| matches!(action, Action::Agent { .. }));
        assert!(confirmed.is_some() && confirmed < removed);
    }

    #[test]
    fn a_quarantined_replica_is_kept_until_purged_and_other_deletions_carry_the_record() {
        let account = |lineage: &str| RecoveryHistoryEntry {
            id: lineage.to_owned(),
            action: RecoveryAction::Recover,
            outcome: RecoveryOutcome::Done,
            message: String::new(),
            requested_by: "me".to_owned(),
            at: Time(at(0)),
            from: Some(RecordSummary { lineage: lineage.to_owned(), ..RecordSummary::default() }),
            to: None,
            quarantined: Vec::new(),
            point: None,
            event_emitted: true,
        };
        let seen = |purging: Option<bool>| {
            let seen = seen().with(volume("v").in_sync(&["b"])).with(replica("a", "v").on("n1", "d").deleting());
            let mut object = seen.volumes.get("v").unwrap().clone();
            let status = object.status.get_or_insert_default();
            // `l` is the record's current lineage, as after a recovery that left the record unchanged.
            status.recoveries = vec![account("old"), account("older"), account("old"), account("l")];
            let aside =
                |purging| QuarantinedReplica { replica: "a".to_owned(), at: Time(at(0)), by: "r".to_owned(), purging };
            status.quarantined = purging.map(aside).into_iter().collect();
            seen.with(Raw(object))
        };
        let kept = plan(&seen(Some(false)), "a", at(0));
        assert_eq!(condition_reason(&kept), "Quarantined");
        assert_eq!(calls(&kept), [start(false)], "it is kept, and never made anew");
        assert_eq!(calls(&plan(&seen(Some(true)), "a", at(0))), [delete()]);
        let usual = seen(None);
        assert_eq!(calls(&plan(&usual, "a", at(0))), [delete_by(&usual, &["old", "older"])]);
    }

    struct Raw(Volume);

    impl crate::testing::builders::Part for Raw {
        fn put(self, observed: &mut Observed) {
            observed.volumes.put(std::sync::Arc::new(self.0));
        }
    }

    #[test]
    fn permanently_deleting_a_volume_deletes_its_data() {
        let seen = seen()
            .with(volume("v").in_sync(&["a"]).state(VolumeState::Deleting))
            .with(replica("a", "v").on("n1", "d").deleting());
        assert_eq!(calls(&plan(&seen, "a", at(0))), [delete()]);
    }

    #[test]
    fn rule_22_a_deleted_volume_erases_only_the_replicas_that_it_owns() {
        for (uid, finalizer, erases) in [("uid-v", None, true), ("new", None, false), ("uid-v", Some("orphan"), false)]
        {
            let mut seen = seen()
                .with(volume("v").state(VolumeState::Deleting).deleting())
                .with(replica("a", "v").on("n1", "d").deleting());
            seen.edit::<Volume>("v", |volume| {
                volume.metadata.uid = Some(uid.to_owned());
                volume.metadata.finalizers.get_or_insert_default().extend(finalizer.map(str::to_owned));
            });
            let actions = plan(&seen, "a", at(0));
            assert_eq!(calls(&actions).contains(&delete()), erases);
            assert!(seen.apply(&actions).replicas.is_empty());
        }
    }

    #[test]
    fn rule_22_a_restored_replica_is_not_deleted_before_its_disk_is_loaded() {
        let seen = seen().with(volume("v")).with(replica("a", "v").on("n1", "d").of_an_earlier_volume().deleting());
        let actions = plan(&seen, "a", at(0));
        assert_eq!(condition_reason(&actions), "NoMembershipRecord");
        assert!(!calls(&actions).contains(&delete()));
    }

    #[test]
    fn without_a_record_or_a_node_the_data_stays_and_the_object_goes() {
        let orphan = seen().with(replica("a", "v").on("n1", "d").deleting());
        let actions = plan(&orphan, "a", at(0));
        assert!(calls(&actions).is_empty());
        assert!(actions.iter().any(|action| matches!(action, Action::PatchSpec { .. })));
        let gone = observed().with(volume("v").in_sync(&["b"])).with(replica("a", "v").on("n1", "d").deleting());
        assert!(plan(&gone, "a", at(0)).iter().any(|action| matches!(action, Action::PatchSpec { .. })));
        let down = seen()
            .with(node("n1").dead())
            .with(volume("v").in_sync(&["b"]))
            .with(replica("a", "v").on("n1", "d").deleting());
        let actions = plan(&down, "a", at(0));
        assert_eq!(condition_reason(&actions), "NodeDown");
        assert!(!actions.iter().any(|action| matches!(action, Action::PatchSpec { .. })));
    }
}
