//! The decision logic of the control plane as pure functions from the observed state and the time to actions.
//!
//! *Overview.* [`plan`] evaluates one object in the observed state ([`Observed`]) and returns the actions for its owner
//! ([`Action`]). This crate does not call an API server or an agent, read a clock or use randomness, so every decision
//! is deterministic and can be tested in microseconds.
//!
//! *Flow.* `ownership` runs first, because a manager acts only on objects that it owns. The module of the object's kind
//! then plans the actions.
//!
//! *Invariants.* Plans are level-triggered: the next plan requests whatever is still missing, and in steady state a
//! plan requests nothing. No plan deletes data that a volume's membership record names (safe deletion, rule 22), or
//! initializes a record while any replica holds data (missing record, rule 21).
//!
//! *Failures.* The executor stops at the first failure and plans again. See the contract in [`model::action`].

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod admission;
pub mod adoption;
pub mod attachment;
pub mod backup_health;
pub mod capacity;
mod chain;
pub mod description;
pub mod engine;
mod engine_image;
pub mod failover;
pub mod health;
pub mod image;
mod injected;
pub mod instance_manager;
pub mod loss;
pub mod missing;
pub mod model;
pub mod node;
mod orphan;
pub mod ownership;
pub mod paths;
mod rebuilds;
pub mod recurring;
pub mod related;
mod repair_source;
pub mod replica;
pub mod scheduler;
pub mod setting;
pub mod snapshot;
pub mod source;
mod space;
mod support_bundle;
#[cfg(test)]
mod testing;
pub mod trash;
pub mod upgrade;
pub mod usability;
pub mod volume;

use jiff::Timestamp;

use crate::model::action::{Action, Key, Kind};
use crate::model::observed::Observed;
use crate::ownership::Verdict;

/// Returns this manager's actions for one object: none if another manager owns it, a claim if this manager should own
/// it, and otherwise the plan of its kind. The object does not have to exist: see [`related::bootstrap`].
pub fn plan(observed: &Observed, key: &Key, now: Timestamp) -> Vec<Action> {
    match ownership::verdict(observed, key, now) {
        Verdict::NotMine => Vec::new(),
        Verdict::Claim => ownership::claim(observed, key),
        Verdict::Mine => ownership::fenced(observed, key, plan_owned(observed, key, now)),
    }
}

fn plan_owned(observed: &Observed, key: &Key, now: Timestamp) -> Vec<Action> {
    let name = key.name.as_str();
    match key.kind {
        Kind::Volume => volume::plan(observed, name, now),
        Kind::VolumeAttachment => attachment::plan(observed, name, now),
        Kind::Engine => engine::plan(observed, name, now),
        Kind::Replica => replica::plan(observed, name, now),
        Kind::Node => node::plan(observed, name, now),
        Kind::InstanceManager => instance_manager::plan(observed, name, now),
        Kind::Setting => setting::plan(observed, name, now),
        Kind::Snapshot => snapshot::plan(observed, name, now),
        Kind::RecurringJob => recurring::plan(observed, name, now),
        Kind::Orphan => orphan::plan(observed, name, now),
        Kind::EngineImage => engine_image::plan(observed, name, now),
        Kind::BackingImage => image::plan(observed, name, now),
        Kind::SupportBundle => support_bundle::plan(observed, name, now),
    }
}
