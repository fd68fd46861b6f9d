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
//! `expand` makes copies, and then the volume, as large as is wanted; `integrity` has all copies compared. Whatever came of these,
//! recurring jobs have their turn in the end.
//!
//! *Invariants.* The record is initialised here once, when all wanted replicas run and are fresh; afterwards only the
//! agent of the engine's node changes it (consistency rule 23). No step removes a replica that the record names while
//! the volume would be left without as many as it wants.
//!
//! *When things fail.* A pass may end anywhere; every step looks at what is there, so the next one goes on from it.

mod adopt;
mod attach;
mod clone;
mod create;
mod delete;
mod events;
mod expand;
mod hosts;
mod integrity;
mod members;
mod process;
mod recovery;
mod revert;
mod trim;

use std::collections::BTreeMap;

use addax_api::setting::Settings;
use addax_api::volume::{
    CONDITION_INITIALISED, CONDITION_REDUNDANT, CONDITION_SCHEDULED, Robustness, VolumeConfig, VolumeState,
};
use addax_api::{
    Engine, InstanceState, LABEL_VOLUME, NAMESPACE, ObjectMeta, Replica, ResourceExt, Volume, VolumeAttachment,
    VolumeAttachmentSpec, VolumeStatus, condition,
};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use crate::action::{Action, Object};
use crate::observed::{Observed, Tabled};
use crate::{balance, offline, recurring, replenish, write};

pub(crate) use attach::address_of;
pub(crate) use create::give_up_at;
pub(crate) use members::serving;
pub(crate) use process::wants_own_process;
pub(crate) use recovery::{held, is_purging};
pub(crate) use revert::is_reverting_to;

/// What is to be done for a volume now.
pub fn plan(observed: &Observed, name: &str, now: Timestamp) -> Vec<Action> {
    let Some(volume) = observed.volumes.get(name) else {
        return Vec::new();
    };
    let mut pass = Pass::new(observed, name, volume, now);
    pass.run();
    recurring::step(&mut pass);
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
            write::hold(&mut self.new.metadata);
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
                self.set_condition(CONDITION_INITIALISED, true, "Recorded", "");
                members::step(self, &config);
                attach::step(self, &config);
                hosts::judge(self);
                process::step(self);
                trim::step(self);
                revert::go_on(self, &config);
                expand::step(self, &config);
                integrity::step(self, &config);
                self.judge(&config);
                if !self.old.is_deleting() {
                    replenish::step(self, &config);
                }
                balance::judge(self, &config);
                offline::step(self, &config);
            }
        }
    }

    /// The drafts as patches, in the order that the contract above gives.
    pub(crate) fn finish(mut self) -> Vec<Action> {
        let mut actions = Vec::new();
        for (name, draft) in &self.replicas {
            if let Some(old) = self.observed.replicas.get(name) {
                actions.extend(write::patches(old, draft));
                actions.extend(events::of_replica(&self, name, old, draft));
            }
        }
        if let (Some(old), Some(draft)) = (self.engine, &self.engine_new) {
            actions.extend(write::patches(old, draft));
        }
        actions.extend(write::patches(self.old, &self.new));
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

    /// Robustness by the record, and by whether anybody can serve it.
    fn judge(&mut self, config: &VolumeConfig) {
        let wanted = self.new.spec.number_of_replicas as usize;
        let in_sync = config.in_sync.len();
        let usable = config.in_sync.iter().filter(|name| self.is_usable(name)).count();
        let engine = self.engine.and_then(|engine| engine.status.as_ref()).map(|status| status.current_state);
        let serving = engine == Some(InstanceState::Running);
        let robustness = if engine == Some(InstanceState::Unknown) {
            Robustness::Unknown
        } else if !serving && usable == 0 {
            Robustness::Faulted
        } else if in_sync < wanted {
            Robustness::Degraded
        } else {
            Robustness::Healthy
        };
        self.status().robustness = robustness;
        let message = format!("{in_sync} of {wanted} copies in sync");
        let reason = if in_sync < wanted { "Degraded" } else { "Complete" };
        self.set_condition(CONDITION_REDUNDANT, in_sync >= wanted, reason, &message);
    }

    /// Whether the copy was set aside: it is neither used nor removed.
    pub(crate) fn is_discarded(&self, replica: &str) -> bool {
        self.new.status.as_ref().is_some_and(|status| status.is_discarded(replica))
    }

    /// Whether an engine could use the replica now, or soon.
    fn is_usable(&self, replica: &str) -> bool {
        let state = self.replicas.get(replica).map(state_of);
        matches!(state, Some(InstanceState::Running | InstanceState::Starting))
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

    /// Since when the condition has been as the draft has it.
    pub(crate) fn since(&self, type_: &str) -> Timestamp {
        let conditions = self.new.status.as_ref().map_or(&[][..], |status| &status.conditions);
        condition::get(conditions, type_).map_or(self.now, |condition| condition.last_transition_time.0)
    }

    pub(crate) fn scheduled(&mut self, outcome: Result<(), String>) {
        match outcome {
            Ok(()) => self.set_condition(CONDITION_SCHEDULED, true, "Scheduled", ""),
            Err(why) => self.set_condition(CONDITION_SCHEDULED, false, "NoPlace", &why),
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
            write::hold(&mut meta);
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

/// What is known of a replica.
pub(crate) fn state_of(replica: &Replica) -> InstanceState {
    replica.status.as_ref().map_or(InstanceState::Stopped, |status| status.current_state)
}

#[cfg(test)]
mod tests;
