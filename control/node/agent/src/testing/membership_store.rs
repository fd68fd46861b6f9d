//! An in-memory membership store with fault injection, for tests.
//!
//! Each queued fault applies to the next membership update. The request may be dropped, delayed until after the
//! response (the *queued request* of the unknown outcome rule, rule 7), committed without a response, or lose against
//! another writer.
//!
//! *Invariants.* A delayed request is an ordinary compare-and-swap when it is released: it fails if the record changed
//! in between, even if it changed back.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use mirror_core::{Config, ConfigVersion, RecordError, UpdateOutcome};

use crate::membership_store::{
    Conclusion, History, MembershipStore, READ_DEADLINE, UPDATE_DEADLINE, UpdateDecision, WriteOutcome,
    decide_checkpoints, decide_update,
};

/// A fault injected into the next membership update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The request is lost. The caller sees an unknown outcome.
    Lost,
    /// The request is committed. The caller sees an unknown outcome.
    CommittedSilently,
    /// The request is delayed until [`MemoryStore::release`]. The caller sees an unknown outcome.
    Held,
}

#[derive(Debug, Default)]
struct Store {
    records: BTreeMap<String, (u64, Config)>,
    faults: VecDeque<Fault>,
    held: Vec<(String, u64, Config)>,
    away: bool,
    hangs: bool,
    history: Vec<(String, Config)>,
    told: BTreeMap<String, History>,
    placements: BTreeMap<String, (String, String)>,
}

/// In-memory membership store for tests.
#[derive(Clone, Debug, Default)]
pub struct MemoryStore {
    store: Arc<Mutex<Store>>,
}

impl MemoryStore {
    /// Begins or ends a volume's recovery hold.
    pub fn set_held(&self, volume: &str, is_held: bool) {
        self.lock().told.entry(volume.to_owned()).or_default().is_held = is_held;
    }

    /// Stores a record, as the volume's creator or another engine would.
    pub fn put(&self, volume: &str, config: Config) {
        self.lock().write(volume, config);
    }

    /// Sets the node and disk of a Replica object.
    pub fn place(&self, replica: &str, node: &str, disk: &str) {
        self.lock().placements.insert(replica.to_owned(), (node.to_owned(), disk.to_owned()));
    }

    /// Sets what the Volume says about a load.
    pub fn expect_load(&self, volume: &str, load: Option<addax_api::facts::ExpectedLoad>) {
        self.lock().told.entry(volume.to_owned()).or_default().load = load;
    }

    /// Returns the current record.
    pub fn get(&self, volume: &str) -> Option<Config> {
        self.lock().records.get(volume).map(|(_, config)| config.clone())
    }

    /// All records that were ever committed, in order, without updates of their checkpoints.
    pub fn history(&self, volume: &str) -> Vec<Config> {
        let store = self.lock();
        store.history.iter().filter(|(name, _)| name == volume).map(|(_, config)| config.clone()).collect()
    }

    /// Removes a record, as if the status had been deleted.
    pub fn lose(&self, volume: &str) {
        self.lock().records.remove(volume);
    }

    /// Queues a fault for the next membership update. Faults apply in order.
    pub fn fault(&self, fault: Fault) {
        self.lock().faults.push_back(fault);
    }

    /// Sets whether the store is unreachable.
    pub fn set_unreachable(&self, away: bool) {
        self.lock().away = away;
    }

    /// Sets whether the store is unreachable in such a way that reads and updates fail only at their deadline.
    pub fn set_hanging(&self, hangs: bool) {
        let mut store = self.lock();
        store.away = hangs;
        store.hangs = hangs;
    }

    async fn delay(&self, deadline: Duration) {
        let hangs = self.lock().hangs;
        if hangs {
            tokio::time::sleep(deadline).await;
        }
    }

    /// Delivers the delayed requests and returns how many were committed.
    pub fn release(&self) -> usize {
        let mut store = self.lock();
        let held = std::mem::take(&mut store.held);
        let mut committed = 0;
        for (volume, version, next) in held {
            if store.records.get(&volume).is_some_and(|(now, _)| *now == version) {
                store.write(&volume, next);
                committed += 1;
            }
        }
        committed
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Store> {
        self.store.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Store {
    fn write(&mut self, volume: &str, config: Config) {
        let version = self.records.get(volume).map_or(0, |(version, _)| *version) + 1;
        self.history.push((volume.to_owned(), config.clone()));
        self.records.insert(volume.to_owned(), (version, config));
    }

    fn swap(&mut self, volume: &str, expect: &ConfigVersion, next: &Config) -> UpdateOutcome {
        if self.away {
            return UpdateOutcome::Unknown;
        }
        let Some((version, current)) = self.records.get(volume).cloned() else {
            return UpdateOutcome::Unknown;
        };
        let next = match decide_update(&current, expect, next) {
            UpdateDecision::Done => return UpdateOutcome::Committed,
            UpdateDecision::Refuse => return UpdateOutcome::Refused { current },
            UpdateDecision::Write(next) => *next,
        };
        match self.faults.pop_front() {
            None => {
                self.write(volume, next);
                UpdateOutcome::Committed
            }
            Some(Fault::Lost) => UpdateOutcome::Unknown,
            Some(Fault::CommittedSilently) => {
                self.write(volume, next);
                UpdateOutcome::Unknown
            }
            Some(Fault::Held) => {
                self.held.push((volume.to_owned(), version, next));
                UpdateOutcome::Unknown
            }
        }
    }
}

impl MembershipStore for MemoryStore {
    fn read<'a>(&'a self, volume: &'a str) -> BoxFuture<'a, Result<Config, RecordError>> {
        Box::pin(async move {
            self.delay(READ_DEADLINE).await;
            let store = self.lock();
            if store.away {
                return Err(RecordError::Unavailable);
            }
            store.records.get(volume).map(|(_, config)| config.clone()).ok_or(RecordError::NotFound)
        })
    }

    fn placement<'a>(&'a self, replica: &'a str) -> BoxFuture<'a, Result<(String, String), RecordError>> {
        Box::pin(async move { self.lock().placements.get(replica).cloned().ok_or(RecordError::NotFound) })
    }

    fn swap<'a>(
        &'a self,
        volume: &'a str,
        expect: &'a ConfigVersion,
        next: &'a Config,
    ) -> BoxFuture<'a, UpdateOutcome> {
        Box::pin(async move {
            self.delay(UPDATE_DEADLINE).await;
            self.lock().swap(volume, expect, next)
        })
    }

    fn record_checkpoints<'a>(&'a self, volume: &'a str, of: &'a Config) -> BoxFuture<'a, WriteOutcome> {
        Box::pin(async move {
            let mut store = self.lock();
            let away = store.away;
            let Some((version, current)) = store.records.get_mut(volume).filter(|_| !away) else {
                return WriteOutcome::Unknown;
            };
            match decide_checkpoints(current, of) {
                UpdateDecision::Refuse => return WriteOutcome::Refused,
                UpdateDecision::Done => {}
                UpdateDecision::Write(next) => {
                    *version += 1;
                    *current = *next;
                }
            }
            WriteOutcome::Done
        })
    }

    fn read_history<'a>(&'a self, volume: &'a str) -> BoxFuture<'a, Result<History, RecordError>> {
        Box::pin(async move {
            let store = self.lock();
            if store.away {
                return Err(RecordError::Unavailable);
            }
            let record = store.records.get(volume).map(|(_, config)| config.clone());
            Ok(History { record, ..store.told.get(volume).cloned().unwrap_or_default() })
        })
    }

    fn conclude<'a>(
        &'a self,
        volume: &'a str,
        expect: Option<&'a ConfigVersion>,
        conclusion: &'a Conclusion,
    ) -> BoxFuture<'a, WriteOutcome> {
        Box::pin(async move {
            let mut store = self.lock();
            if store.away {
                return WriteOutcome::Unknown;
            }
            if store.records.get(volume).map(|(_, config)| config.version()).as_ref() != expect {
                return WriteOutcome::Refused;
            }
            store.write(volume, conclusion.config.clone());
            let told = store.told.entry(volume.to_owned()).or_default();
            told.quarantined = conclusion.quarantined_after(&told.quarantined);
            addax_api::recovery::append(&mut told.accounts, conclusion.account.clone());
            WriteOutcome::Done
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::membership_store::record_to_config;
    use addax_api::VolumeConfig;

    pub(crate) fn config(number: u64, in_sync: &[&str]) -> Config {
        let record = VolumeConfig {
            lineage: "l".to_owned(),
            epoch: 1,
            engine_incarnation: "e".to_owned(),
            config_number: number,
            in_sync: in_sync.iter().map(|name| (*name).to_owned()).collect(),
            rebuilding: Vec::new(),
            min_in_sync: 1,
            size: 1 << 20,
            clean: false,
            snapshots: Default::default(),
            checkpoints: Default::default(),
        };
        record_to_config(&record).unwrap()
    }

    /// Unknown outcome (rule 7): a queued request must not commit after a later request has settled the outcome.
    #[tokio::test]
    async fn queued_request_fails_after_the_outcome_is_settled() {
        let membership_store = MemoryStore::default();
        let base = config(1, &["a"]);
        let add = config(2, &["a", "c"]);
        let leave = config(2, &["a"]);
        membership_store.put("v", base.clone());
        membership_store.fault(Fault::Held);
        assert_eq!(membership_store.swap("v", &base.version(), &add).await, UpdateOutcome::Unknown);
        assert_eq!(membership_store.read("v").await.unwrap(), base, "a re-read proves nothing");
        assert_eq!(membership_store.swap("v", &base.version(), &leave).await, UpdateOutcome::Committed);
        assert_eq!(membership_store.release(), 0);
        assert_eq!(membership_store.get("v").unwrap(), leave);
    }

    #[tokio::test]
    async fn rule_24_checkpoints_only_rise_and_do_not_disturb_membership_updates() {
        let at = |sequence| mirror_core::Checkpoint { epoch: mirror_core::Epoch(1), sequence };
        let with = |record: Config, sequence| Config {
            checkpoints: record.in_sync.iter().map(|replica| (replica.clone(), at(sequence))).collect(),
            ..record
        };
        let membership_store = MemoryStore::default();
        let base = config(1, &["a", "b"]);
        let leave = with(config(2, &["a"]), 3);
        membership_store.put("v", base.clone());
        assert_eq!(membership_store.record_checkpoints("v", &with(base.clone(), 7)).await, WriteOutcome::Done);
        for _ in 0..2 {
            assert_eq!(membership_store.swap("v", &base.version(), &leave).await, UpdateOutcome::Committed);
            assert_eq!(membership_store.record_checkpoints("v", &with(base.clone(), 5)).await, WriteOutcome::Done);
            assert_eq!(membership_store.get("v").unwrap(), with(leave.clone(), 7));
        }
        let other =
            Config { engine_incarnation: mirror_core::EngineIncarnation::new("other").unwrap(), ..with(base, 9) };
        assert_eq!(membership_store.record_checkpoints("v", &other).await, WriteOutcome::Refused);
    }

    #[tokio::test]
    async fn retry_reveals_the_outcome() {
        let membership_store = MemoryStore::default();
        let base = config(1, &["a", "b"]);
        let next = config(2, &["a"]);
        for (fault, commits) in [(Fault::Lost, 2), (Fault::CommittedSilently, 2), (Fault::Held, 2)] {
            let membership_store = MemoryStore::default();
            membership_store.put("v", base.clone());
            membership_store.fault(fault);
            assert_eq!(membership_store.swap("v", &base.version(), &next).await, UpdateOutcome::Unknown);
            assert_eq!(membership_store.swap("v", &base.version(), &next).await, UpdateOutcome::Committed, "{fault:?}");
            assert_eq!(membership_store.release(), 0, "{fault:?}");
            assert_eq!(membership_store.history("v").len(), commits, "{fault:?}");
        }
        membership_store.put("v", config(5, &["b"]));
        let outcome = membership_store.swap("v", &base.version(), &next).await;
        assert_eq!(outcome, UpdateOutcome::Refused { current: config(5, &["b"]) });
    }
}
