//! The history of one membership record, and its checks.
//!
//! Every write raises the epoch by one and has a unique name, which it stores as the engine's incarnation. Its writer has
//! read the preceding state, so the observations cover every state that the record ever had.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// One state of the record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct State {
    pub epoch: u64,
    pub version: u64,
    pub write: String,
}

impl State {
    pub fn of(volume: &Value) -> Self {
        let config = &volume["status"]["config"];
        let write = config["engineIncarnation"].as_str().unwrap().to_owned();
        Self { epoch: config["epoch"].as_u64().unwrap(), version: super::version(volume), write }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Acknowledged,
    Conflict,
    /// The server has responded that it did nothing.
    Unavailable,
    Unknown,
}

#[derive(Debug)]
pub struct Write {
    pub name: String,
    /// The resourceVersion that the write required.
    pub precondition: u64,
    pub outcome: Outcome,
}

#[derive(Debug, Default)]
pub struct History {
    /// The states that any response or event has shown, by epoch.
    pub states: BTreeMap<u64, State>,
    pub writes: Vec<Write>,
    /// The highest epoch whose write was acknowledged.
    pub acknowledged: u64,
    /// Number of watches that continued another server's watch and delivered events.
    pub resumed: usize,
    /// Number of watches that ended with 410.
    pub expired: usize,
}

impl History {
    pub fn observe(&mut self, volume: &Value) -> State {
        let state = State::of(volume);
        let known = self.states.entry(state.epoch).or_insert_with(|| state.clone());
        assert_eq!(*known, state, "one epoch has two states");
        state
    }

    pub fn count(&self, outcome: Outcome) -> usize {
        self.writes.iter().filter(|write| write.outcome == outcome).count()
    }

    /// Checks that the states form one chain of writes, which includes every acknowledged write.
    pub fn check(&self) {
        let acknowledged = || self.writes.iter().filter(|write| write.outcome == Outcome::Acknowledged);
        let mut preconditions = BTreeSet::new();
        for write in acknowledged() {
            assert!(preconditions.insert(write.precondition), "a second write has succeeded on one version: {write:?}");
        }
        let writes: BTreeMap<_, _> = self.writes.iter().map(|write| (&write.name, write)).collect();
        let mut effective = BTreeSet::new();
        for (before, after) in self.states.values().zip(self.states.values().skip(1)) {
            let write = writes[&after.write];
            assert!(after.epoch == before.epoch + 1 && after.version > before.version, "{after:?} follows {before:?}");
            assert_eq!(write.precondition, before.version, "{write:?} has replaced {before:?}");
            assert!(matches!(write.outcome, Outcome::Acknowledged | Outcome::Unknown), "{write:?} has taken effect");
            assert!(effective.insert(&write.name), "{write:?} has taken effect twice");
        }
        for write in acknowledged() {
            assert!(effective.contains(&write.name), "{write:?} is lost");
        }
    }
}
