//! Volume: from a wish to scheduled replicas, a record, an engine, and back.
//!
//! *States.*
//! ```text
//!            all replicas running and fresh          spec.nodeID set, replicas ready
//! creating ───────────────────────────────▶ detached ───────────────────────▶ attaching
//!                                              ▲                                  │ engine running
//!                       engine object is gone  │                                  ▼
//!                                           detaching ◀─────────────────────── attached
//!                                                     spec.nodeID empty or another
//! detached ──▶ deleting   when the object is deleted and nobody wants it attached; there is no way back
//! ```
//!
//! *Flow of one pass.* Drafts of the volume, its replicas and its engine are edited by the steps below; what differs in
//! the end is written, replicas first, then the engine, then the volume, then the events. `adopt` finds the
//! record of a volume that is made from existing data. `recovery` looks whether the record
//! is in doubt or being replaced: then nothing else is done. `create` until there is a record; then `members` (which replicas failed, which are used), `attach` (the engine), `replenish` (new copies,
//! surplus ones); `delete` when asked. `revert` answers requests before and goes on with what it has begun after `attach`.
//! `expand` makes copies, and then the volume, as large as is wanted; `integrity` has all copies compared. `maintenance` attaches a
//! detached volume that has such work to do, and `report` writes its health and what it waits for. Whatever came of these,
//! recurring jobs have their turn in the end.
//!
//! *Invariants.* The record is initialised here once, when all wanted replicas run and are fresh; afterwards only the
//! agent of the engine's node changes it (consistency rule 23). No step removes a replica that the record names while
//! the volume would be left without as many as it wants.
//!
//! *When things fail.* A pass may end anywhere; every step looks at what is there, so the next one goes on from it.

mod adopt;
mod attach;
mod balance;
mod clone;
mod create;
mod delete;
mod events;
pub(crate) mod evict;
mod expand;
mod hosts;
mod integrity;
pub(crate) mod maintenance;
mod members;
mod process;
mod rebuild_failures;
mod recovery;
pub(crate) mod recurring_run;
pub(crate) mod replenish;
mod report;
mod revert;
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
pub(crate) use create::give_up_at;
pub(crate) use expand::needs_engine as expansion_needs_engine;
pub(crate) use members::serving;

/// What is to be done for a volume now.
pub fn plan(observed: &Observed, name: &str, now: Timestamp) -> Vec<Action> {
    let Some(volume) = observed.volumes.get(name) else {
        return Vec::new();
    };
    let mut pass = Pass::new(observed, name, volume, now);
    pass.run();
    recurring_run::step(&mut pass);
    pass.finish()
}

/// One look at one volume: what is there, and drafts of what should be.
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
    /// Its engine as it is.
    pub(crate) engine: Option<&'a Engine>,
    /// The engine's draft.
    pub(crate) engine_new: Option<Engine>,
    /// What is asked beside the drafts: creations, deletions, times.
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
            actions: Vec::new(),
        }
    }

    fn run(&mut self) {
        self.status();
        if self.old.is_deleting() && delete::step(self) {
            return;
        }
        if !self.old.is_deleting() {
            patch::hold(&mut self.new.metadata);
            self.attachment();
            self.status().kubernetes = self.observed.kubernetes.workload(self.old);
        }
        revert::answer(self);
        if self.old.is_adopting() {
            return adopt::step(self);
        }
        adopt::reclaim(self);
        if recovery::step(self) == recovery::Course::Held {
            return;
        }
        match self.config().cloned() {
            None if self.old.is_deleting() => {}
            None => create::step(self),
            Some(config) => {
                self.set_condition(CONDITION_INITIALIZED, true, "Recorded", "");
                members::step(self, &config);
                rebuild_failures::record(self, &config);
                let leaving = self.in_sync(&config).filter_map(|replica| attach::last_disk_checked_at(self, replica));
                let due = leaving.filter(|due| *due > self.now).min();
                self.actions.extend(due.map(Action::RequeueAt));
                attach::step(self, &config);
                hosts::judge(self);
                process::step(self);
                trim::step(self);
                revert::go_on(self, &config);
                expand::step(self, &config);
                integrity::step(self, &config);
                report::health(self, &config);
                if !self.old.is_deleting() {
                    replenish::step(self, &config);
                }
                balance::judge(self, &config);
                maintenance::step(self, &config);
                report::progress(self, &config);
            }
        }
    }

    /// The drafts as patches, in the order that the contract above gives.
    pub(crate) fn finish(mut self) -> Vec<Action> {
        let mut actions = Vec::new();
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
        actions.append(&mut self.actions);
        actions.extend(events::of(&self));
        actions
    }

    /// The volume's attachment is made with it, so that requesters only add tickets.
    fn attachment(&mut self) {
        if self.observed.attachments.get(self.name).is_some() {
            return;
        }
        let spec = VolumeAttachmentSpec { volume: self.name.to_owned(), ..VolumeAttachmentSpec::default() };
        let mut object = VolumeAttachment::new(self.name, spec);
        object.metadata = self.meta(self.name, false);
        self.actions.push(Action::Create(Box::new(Object::VolumeAttachment(object))));
    }

    /// Whether the copy was set aside: it is neither used nor removed.
    pub(crate) fn is_discarded(&self, replica: &str) -> bool {
        self.new.status.as_ref().is_some_and(|status| status.is_discarded(replica))
    }

    /// The drafts of the in-sync replicas.
    pub(crate) fn in_sync<'p>(&'p self, config: &VolumeConfig) -> impl Iterator<Item = &'p Replica> {
        config.in_sync.iter().filter_map(|name| self.replicas.get(name))
    }

    /// What is wrong with the replica, by its node, its disk and its own status.
    pub(crate) fn fault<'p>(&'p self, replica: &'p Replica) -> Option<Fault<'p>> {
        health::fault(self.observed, replica, self.now)
    }

    /// The running engine's view of the replica.
    fn mode(&self, replica: &Replica) -> Option<&'a ReplicaMode> {
        self.engine.filter(|_| serving(self))?.status.as_ref()?.replica_modes.get(replica.metadata.name.as_ref()?)
    }

    /// Whether an engine can read the replica. A data plane keeps serving while its manager or its agent is down.
    pub(crate) fn is_readable(&self, replica: &Replica) -> bool {
        self.mode(replica).is_some_and(|mode| mode.mode == Mode::RW)
            || self.fault(replica).is_none_or(|fault| fault.is_readable())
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

    /// The condition as the draft has it.
    fn condition(&self, type_: &str) -> Option<&addax_api::Condition> {
        condition::get(&self.new.status.as_ref()?.conditions, type_)
    }

    /// Since when the condition has been as the draft has it.
    pub(crate) fn since(&self, type_: &str) -> Timestamp {
        self.condition(type_).map_or(self.now, |condition| condition.last_transition_time.0)
    }

    pub(crate) fn scheduled(&mut self, outcome: Result<(), String>) {
        match outcome {
            Ok(()) => self.set_condition(CONDITION_SCHEDULED, true, "Scheduled", ""),
            Err(why) => {
                self.set_condition(CONDITION_SCHEDULED, false, "Unschedulable", &format!("{why}; {MAKE_SPACE}"))
            }
        }
    }

    /// Metadata of an object that belongs to the volume and goes with it.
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

    /// Whether the node's object is there and its lease holds.
    pub(crate) fn is_node_up(&self, node: &str) -> bool {
        self.observed.nodes.get(node).is_some() && self.observed.is_alive(node, self.now)
    }
}

#[cfg(test)]
mod tests;
