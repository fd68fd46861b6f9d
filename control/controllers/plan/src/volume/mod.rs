//! Volume: the lifecycle from a spec to scheduled replicas, a membership record and an engine, and finally to deletion.
//!
//! *States.*
//! ```text
//!            all replicas running and fresh          spec.nodeID set, replicas ready
//! creating ───────────────────────────────▶ detached ───────────────────────▶ attaching
//!                                              ▲                                  │ engine running
//!                       engine object is gone  │                                  ▼
//!                                           detaching ◀─────────────────────── attached
//!                                                     spec.nodeID empty or changed
//! detached ──▶ deleting   when the object is deleted while unused, or the deletion is confirmed; this state is final
//! ```
//!
//! *Flow of one reconcile.* The steps below edit drafts of the volume, its replicas and its engine. The differences are
//! then written in this order: replicas, engine, volume. Other actions and the volume's events follow.
//! 1. `delete` records whether the volume is in use and advances a deletion, `facts` copies what the replicas store, and `revert`
//!    accepts or rejects a new request.
//! 2. `adopt` recovers the membership record of a volume that is created from existing data. For any other
//!    volume, `sectors` waits until the sector size is known.
//! 3. `recovery` ends the reconcile if the record is stale, missing or being replaced.
//! 4. `create` runs until there is a record.
//! 5. `members` marks replicas as failed or healthy, `attach` manages the engine, and `revert` continues a revert in
//!    progress.
//! 6. `expand` expands the replicas and then the volume, and `integrity` verifies the replicas.
//! 7. `replenish` creates missing replicas and removes surplus ones.
//! 8. `maintenance` attaches a detached volume that has pending work which needs an engine, and `report` writes the
//!    volume's health and what it is waiting for.
//! 9. Recurring jobs run last, regardless of the outcome.
//!
//! *Invariants.* The record is initialized here once, when all requested replicas are running and fresh. Adoption can
//! also write the first record. Afterwards only the agent of the engine's node, or the agent that executes a recovery,
//! changes it (direct updates, rule 23). No step removes a replica that the record names if that would leave the volume
//! with fewer replicas than requested.
//!
//! *Failures.* A reconcile may end at any point. Every step works from the current state, so the next reconcile
//! continues from there.
//!
//! # Example: an attached volume moves from node `a` to node `b`
//!
//! 1. `spec.nodeID` changes to `b`. The volume becomes `detaching`, and `attach` asks the engine on `a` to stop.
//! 2. The engine closes the volume, and its object is deleted. The plan does not wait for the close if `a` is dead.
//! 3. No engine exists and the in-sync replicas run, so `attach` creates an engine on `b`. The volume is `attaching`.
//! 4. That engine raises the epoch, which fences the old one. The volume is `attached` when the engine reports that it
//!    runs.

mod adopt;
mod attach;
mod balance;
mod clone;
mod create;
mod delete;
mod events;
pub(crate) mod evict;
mod expand;
mod facts;
mod hosts;
mod integrity;
pub(crate) mod maintenance;
mod members;
pub(crate) mod min_in_sync;
mod network;
mod process;
mod rebuild_failures;
mod recovery;
pub(crate) mod recurring_run;
pub(crate) mod remedy;
pub(crate) mod replenish;
mod report;
mod reserve;
mod revert;
mod sectors;
mod slow;
mod spread;
mod trim;

use std::collections::BTreeMap;

use addax_api::engine::{Mode, ReplicaMode};
use addax_api::setting::Settings;
use addax_api::volume::{CONDITION_INITIALIZED, CONDITION_SCHEDULED, VolumeConfig, VolumeState};
use addax_api::{
    Engine, LABEL_VOLUME, NAMESPACE, ObjectMeta, Replica, ResourceExt, Volume, VolumeAttachment, VolumeAttachmentSpec,
    VolumeStatus, condition,
};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use crate::health::{self, Fault};
use crate::model::action::{Action, Object};
use crate::model::observed::{Observed, Tabled};
use crate::model::patch;
use crate::scheduler::MAKE_SPACE;

pub(crate) use attach::{address_of, can_leave};
pub(crate) use balance::destination;
pub(crate) use create::abandon_at;
pub(crate) use expand::needs_engine as expansion_needs_engine;
pub(crate) use integrity::replicas::step as replica_integrity;
pub(crate) use members::serving;

/// Reason of the condition `Scheduled` while no disk is eligible for a replica.
pub const UNSCHEDULABLE: &str = "Unschedulable";
/// Reason of a condition while no in-sync replica can be read.
pub(crate) const NO_SOURCE: &str = "NoSource";

/// Plans the actions for a Volume.
pub fn plan(observed: &Observed, name: &str, now: Timestamp) -> Vec<Action> {
    let Some(volume) = observed.volumes.get(name) else {
        return Vec::new();
    };
    let mut pass = Pass::new(observed, name, volume, now);
    attach::record_settings(&mut pass);
    pass.run();
    let (paths, next_controller_id_range) = crate::paths::wanted(observed, &pass.new, now);
    pass.status().paths = paths;
    pass.status().next_controller_id_range = next_controller_id_range;
    if let Some(entries) = crate::snapshot::deleted::entries(observed, name) {
        pass.status().deleted_snapshots = entries;
    }
    pass.actions.splice(..0, crate::model::kubernetes::annotate_claim(volume));
    // A failed call to an agent ends the reconcile, and must not delay a thaw.
    pass.actions.splice(..0, crate::snapshot::quiesce::update_request(observed, volume));
    recurring_run::step(&mut pass);
    pass.finish()
}

/// One reconcile of a volume: the observed objects, and drafts of their desired state.
pub(crate) struct Pass<'a> {
    pub(crate) observed: &'a Observed,
    pub(crate) settings: Settings,
    pub(crate) now: Timestamp,
    pub(crate) name: &'a str,
    pub(crate) old: &'a Volume,
    /// The volume's draft.
    pub(crate) new: Volume,
    /// Drafts of all its replicas.
    pub(crate) replicas: BTreeMap<String, Replica>,
    /// The observed engine.
    pub(crate) engine: Option<&'a Engine>,
    /// The engine's draft.
    pub(crate) engine_new: Option<Engine>,
    /// Confirmations of other objects, which must succeed before any draft is written.
    pub(crate) preconditions: Vec<Action>,
    /// Actions other than the drafts' patches: creations, deletions, agent calls and requeues.
    pub(crate) actions: Vec<Action>,
}

impl<'a> Pass<'a> {
    pub(crate) fn new(observed: &'a Observed, name: &'a str, old: &'a Volume, now: Timestamp) -> Self {
        let engine = observed.engine_of(name);
        let replicas = observed.replicas.of_volume(name).map(|replica| (replica.name_any(), replica.clone()));
        Self {
            observed,
            settings: observed.settings_in_force(),
            now,
            name,
            old,
            new: old.clone(),
            replicas: replicas.collect(),
            engine,
            engine_new: engine.cloned(),
            preconditions: Vec::new(),
            actions: Vec::new(),
        }
    }

    fn run(&mut self) {
        self.status();
        if delete::step(self) {
            return;
        }
        if !self.old.is_deleting() {
            patch::hold(&mut self.new.metadata);
        }
        if !self.old.is_being_erased() {
            self.attachment();
            self.status().kubernetes = self.observed.kubernetes.workload(self.old);
            self.status().last_claim = self.observed.kubernetes.last_claim(self.old);
        }
        let standby = self.old.is_standby();
        self.replicas.values_mut().for_each(|replica| replica.spec.standby = standby);
        facts::step(self);
        revert::answer(self);
        // The UUID is stored before a record can be recovered, because the record lets managers overwrite the labels.
        if facts::inherit_uuid(self) {
            return;
        }
        if self.old.is_adopting() {
            return adopt::step(self);
        }
        if !sectors::inherit(self) {
            return;
        }
        adopt::reclaim(self);
        if adopt::awaits_orphan(self) || recovery::step(self) == recovery::Flow::Held {
            return;
        }
        match self.config().cloned() {
            None if self.old.is_being_erased() => {}
            None => create::step(self),
            Some(config) => {
                self.set_condition(CONDITION_INITIALIZED, true, "Recorded", "");
                // Mark failed replicas first, because the backoffs and the engine's replica list are derived from these
                // marks.
                members::step(self, &config);
                rebuild_failures::record(self, &config);
                let leaving = self.in_sync(&config).filter_map(|replica| attach::last_disk_checked_at(self, replica));
                let due = leaving.filter(|due| *due > self.now).min();
                self.actions.extend(due.map(Action::RequeueAt));
                attach::step(self, &config);
                hosts::judge(self);
                network::step(self, &config);
                process::step(self);
                trim::step(self);
                crate::source::flatten::report(self);
                revert::resume(self, &config);
                expand::step(self, &config);
                integrity::step(self, &config);
                // `replenish` measures its wait from the `Redundant` condition that this step sets.
                report::health(self, &config);
                slow::report(self, &config);
                report::snapshots(self, &config);
                if !self.old.is_being_erased() {
                    replenish::step(self, &config);
                }
                balance::judge(self, &config);
                min_in_sync::report(self, &config);
                maintenance::step(self, &config);
                // This step runs last because it quotes the conditions that the earlier steps set.
                report::progress(self, &config);
            }
        }
    }

    /// Converts the drafts to patches, in the order that the module documentation specifies.
    pub(crate) fn finish(mut self) -> Vec<Action> {
        let mut actions = std::mem::take(&mut self.preconditions);
        for (name, draft) in &self.replicas {
            if let Some(old) = self.observed.replicas.get(name) {
                actions.extend(patch::patches(old, draft));
                actions.extend(events::of_replica(&self, name, old, draft));
            }
        }
        if let (Some(old), Some(draft)) = (self.engine, &self.engine_new) {
            actions.extend(patch::patches(old, draft));
        }
        actions.extend(patch::patches(self.old, &self.new));
        // These actions follow the patches, so that state such as the UUID of an attempt is persisted before the agent
        // is called.
        actions.append(&mut self.actions);
        actions.extend(events::of(&self));
        actions
    }

    /// Creates the VolumeAttachment together with the volume, so that clients only have to add tickets.
    fn attachment(&mut self) {
        if self.observed.attachments.get(self.name).is_some() {
            return;
        }
        let spec = VolumeAttachmentSpec { volume: self.name.to_owned(), ..VolumeAttachmentSpec::default() };
        let mut object = VolumeAttachment::new(self.name, spec);
        object.metadata = self.meta(self.name, false);
        self.actions.push(Action::Create(Box::new(Object::VolumeAttachment(object))));
    }

    /// Whether the replica is quarantined, and therefore neither used nor removed.
    pub(crate) fn is_discarded(&self, replica: &str) -> bool {
        self.new.status.as_ref().is_some_and(|status| status.is_discarded(replica))
    }

    /// The drafts of the in-sync replicas.
    pub(crate) fn in_sync<'p>(&'p self, config: &VolumeConfig) -> impl Iterator<Item = &'p Replica> {
        config.in_sync.iter().filter_map(|name| self.replicas.get(name))
    }

    /// Returns the replica's fault, if any, based on the state of its node, its disk and the replica itself.
    pub(crate) fn fault<'p>(&'p self, replica: &'p Replica) -> Option<Fault<'p>> {
        health::fault(self.observed, replica, self.now)
    }

    /// The running engine's view of the replica.
    fn mode(&self, replica: &Replica) -> Option<&'a ReplicaMode> {
        self.engine.filter(|_| serving(self))?.status.as_ref()?.replica_modes.get(replica.metadata.name.as_ref()?)
    }

    /// Whether an engine can read the replica. A data plane keeps serving while its manager or its agent is down.
    pub(crate) fn is_readable(&self, replica: &Replica) -> bool {
        let Some(fault) = self.fault(replica) else { return true };
        // An engine never ejects its last replicas, so they keep their mode although every read fails.
        let is_served = self.mode(replica).is_some_and(|mode| mode.mode == Mode::RW) && !fault.has_lost_data();
        is_served || fault.is_readable()
    }

    /// Whether the replica can still be read although its disk has failed.
    pub(crate) fn is_at_risk(&self, replica: &Replica) -> bool {
        health::disk_failure(self.observed, replica).is_some() && self.is_readable(replica)
    }

    /// Whether the replica is readable, on a working disk, and connected to the engine if there is one.
    fn is_healthy(&self, replica: &Replica) -> bool {
        let is_disconnected = self.mode(replica).is_some_and(|mode| mode.mode == Mode::LOST);
        self.is_readable(replica)
            && !self.is_at_risk(replica)
            && !is_disconnected
            && !health::is_rolled_back(self.observed, replica)
    }

    /// The number of healthy in-sync replicas.
    pub(crate) fn healthy(&self, config: &VolumeConfig) -> usize {
        self.in_sync(config).filter(|replica| self.is_healthy(replica)).count()
    }

    /// The number of failure domains that have a healthy in-sync replica.
    fn redundancy(&self, config: &VolumeConfig) -> usize {
        spread::of(self, self.in_sync(config).filter(|replica| self.is_healthy(replica)))
    }

    pub(crate) fn status(&mut self) -> &mut VolumeStatus {
        self.new.status.get_or_insert_default()
    }

    pub(crate) fn config(&self) -> Option<&'a VolumeConfig> {
        self.old.status.as_ref()?.config.as_ref()
    }

    pub(crate) fn state(&self) -> VolumeState {
        self.old.status.as_ref().map_or(VolumeState::Creating, |status| status.state)
    }

    pub(crate) fn set_condition(&mut self, type_: &str, holds: bool, reason: &str, message: &str) {
        let now = self.now;
        condition::set(&mut self.status().conditions, type_, holds, reason, message, now);
    }

    /// The condition in the draft.
    fn condition(&self, type_: &str) -> Option<&addax_api::Condition> {
        condition::get(&self.new.status.as_ref()?.conditions, type_)
    }

    /// The last transition time of the condition in the draft.
    pub(crate) fn since(&self, type_: &str) -> Timestamp {
        self.condition(type_).map_or(self.now, |condition| condition.last_transition_time.0)
    }

    pub(crate) fn scheduled(&mut self, outcome: Result<(), String>) {
        match outcome {
            Ok(()) => self.set_condition(CONDITION_SCHEDULED, true, "Scheduled", ""),
            Err(why) => self.set_condition(CONDITION_SCHEDULED, false, UNSCHEDULABLE, &format!("{why}; {MAKE_SPACE}")),
        }
    }

    /// Metadata for an object that the volume owns and that is deleted with it.
    pub(crate) fn meta(&self, name: &str, held: bool) -> ObjectMeta {
        let mut meta = ObjectMeta {
            name: Some(name.to_owned()),
            namespace: Some(NAMESPACE.to_owned()),
            labels: Some([(LABEL_VOLUME.to_owned(), self.name.to_owned())].into()),
            owner_references: Some(vec![OwnerReference {
                api_version: format!("{}/{}", addax_api::GROUP, addax_api::VERSION),
                kind: "Volume".to_owned(),
                name: self.name.to_owned(),
                uid: self.old.uid().unwrap_or_default(),
                controller: Some(true),
                block_owner_deletion: Some(true),
            }]),
            ..ObjectMeta::default()
        };
        if held {
            patch::hold(&mut meta);
        }
        meta
    }

    pub(crate) fn delete_replica(&mut self, name: &str) {
        if let Some(replica) = self.observed.replicas.get(name) {
            self.actions.push(Action::Delete { object: replica.reference() });
        }
    }

    /// Whether the volume's node and the replica's node do not reach each other on the storage network.
    pub(crate) fn is_cut_off(&self, replica: &Replica) -> bool {
        crate::failover::is_cut(self.observed, &self.old.spec.node_id, &replica.spec.node_id, self.now)
    }

    /// Whether the Node object exists and its lease is valid.
    pub(crate) fn is_node_up(&self, node: &str) -> bool {
        self.observed.nodes.get(node).is_some() && self.observed.is_alive(node, self.now)
    }
}

#[cfg(test)]
mod tests;
