//! The simulated membership store: one record that changes only by compare-and-swap. Every accepted record is
//! validated.
//!
//! The store may be restored from an old backup or lose the record. It is then in *recovery hold* (rule 21): no read or
//! update succeeds until recovery has fenced and read every replica and installed the correct record.

use std::collections::{BTreeMap, BTreeSet};

use mirror_core::opener::recover::{
    Evidence, ManualRecoveryReason, Recovery, ReplicaView, Report, fence_epoch, may_delete, recover,
};
use mirror_core::{Config, ConfigVersion, EngineIncarnation, Epoch, Lineage, UpdateOutcome};

use crate::commits::Commits;
use crate::faults::MS;
use crate::model_bug::ModelBug;
use crate::world::{Event, REPLICAS, World, name, replica_id};

#[derive(Debug)]
pub(crate) struct MembershipStore {
    pub(crate) record: Config,
    /// Earlier versions of the record.
    past: Vec<Config>,
    /// All lineages used so far (rule 11).
    lineages: BTreeSet<Lineage>,
    /// The store is in recovery hold because the record may be stale.
    pub(crate) hold: bool,
    /// The record is missing rather than stale.
    gone: bool,
    recoveries: u32,
}

impl MembershipStore {
    /// Whether a restore has brought back the first record of an epoch, whose clean flag describes the previous engine.
    pub(crate) fn is_restored_to_an_open(&self) -> bool {
        self.hold && self.past.last().is_some_and(|before| before.epoch < self.record.epoch)
    }

    pub(crate) fn new(record: Config) -> Self {
        let lineages = [record.lineage.clone()].into();
        Self { record, past: Vec::new(), lineages, hold: false, gone: false, recoveries: 0 }
    }

    /// Returns the record, or `None` if the store does not respond.
    pub(crate) fn read(&self) -> Option<Config> {
        (!self.hold).then(|| self.record.clone())
    }

    /// Executes a compare-and-swap. An error is a rule violation, not a rejected request. `None` means that the store
    /// does not respond.
    pub(crate) fn update(&mut self, expect: &ConfigVersion, mut next: Config) -> Result<Option<UpdateOutcome>, String> {
        if self.gone {
            return Ok(None);
        }
        if self.record.version() != *expect {
            return Ok(Some(UpdateOutcome::Refused { current: self.record.clone() }));
        }
        if self.hold {
            return Ok(None);
        }
        // A clean close repeats the version of the raised record. The API server also compares resource versions, so it
        // rejects a request that was delayed since the open.
        if expect.clean && expect.epoch == next.epoch && self.past.last().is_some_and(|last| last.epoch == next.epoch) {
            return Ok(None);
        }
        self.record.check_successor(&next).map_err(|e| format!("the arbiter was given an unlawful record: {e}"))?;
        next.keep_checkpoints(&self.record);
        self.past.push(std::mem::replace(&mut self.record, next));
        Ok(Some(UpdateOutcome::Committed))
    }

    /// Merges an engine's checkpoints into the record if the engine still owns it. Returns false if the store does not
    /// respond.
    pub(crate) fn record_checkpoints(&mut self, of: &Config) -> bool {
        if !self.hold && self.record.engine_incarnation == of.engine_incarnation {
            self.record.keep_checkpoints(of);
        }
        !self.hold
    }
}

impl World {
    /// Executes a membership update from an engine.
    pub(crate) fn update(&mut self, expect: &ConfigVersion, next: Config) -> Result<Option<UpdateOutcome>, String> {
        let before = self.membership_store.record.clone();
        let outcome = self.membership_store.update(expect, next);
        let after = self.membership_store.record.clone();
        if outcome == Ok(Some(UpdateOutcome::Committed)) {
            self.record_changed(&before, &after);
        }
        self.revert_recorded(&before, &after);
        self.check_evidence(&before, &after);
        outcome
    }

    /// Restores the membership store from an old backup, or deletes its record.
    pub(crate) fn restore_membership_store(&mut self) {
        // The simulated recovery cannot handle a replica that never had a superblock: that case needs an operator.
        let carried = (0..REPLICAS).all(|r| self.replicas[r].superblock().is_some());
        if self.membership_store.hold || !carried || self.membership_store.past.is_empty() {
            return;
        }
        let gone = self.rng.permille(300);
        let copy = self.rng.index(self.membership_store.past.len());
        self.membership_store.record = self.membership_store.past[copy].clone();
        self.membership_store.past.truncate(copy);
        self.trace(|| if gone { "the record is gone".to_owned() } else { "the record is an old copy".to_owned() });
        if self.breaks(ModelBug::Rule21NoHold) {
            self.commits = Commits::new(self.membership_store.record.clone());
            return self.manager.suspect_engine();
        }
        self.membership_store.hold = true;
        self.membership_store.gone = gone;
        self.end_if_nothing_survives();
        self.post(20 * MS, Event::Recover);
    }

    /// Makes one recovery attempt: fences every replica, reads it once it is drained, and decides on the record.
    pub(crate) fn recover_step(&mut self) {
        if !self.membership_store.hold {
            return;
        }
        if self.is_api_server_down() {
            return self.post(20 * MS, Event::Recover);
        }
        let author: EngineIncarnation =
            name(EngineIncarnation::new(&format!("recovery-{}", self.membership_store.recoveries)));
        let epoch = fence_epoch(self.replicas.iter().map(|r| r.epoch).chain([self.membership_store.record.epoch]));
        let mut replicas = BTreeMap::new();
        for r in 0..REPLICAS {
            let report = self.fence_and_read(r, epoch, &author);
            replicas.insert(replica_id(r), report);
        }
        let new_lineage: Lineage = name(Lineage::new(&format!("l1-{}", self.membership_store.recoveries + 1)));
        let record = (!self.membership_store.gone).then(|| self.membership_store.record.clone());
        match recover(&Evidence { record, replicas, new_lineage, author }) {
            Recovery::Wait(missing) => {
                self.trace(|| format!("recovery waits for {missing:?}"));
                self.post(20 * MS, Event::Recover);
            }
            // A replica may have been unreachable since an earlier recovery. Only an operator knows which lineage to
            // continue.
            Recovery::Ask(ManualRecoveryReason::Lineages(_)) if self.membership_store.recoveries > 0 => {
                self.needs_operator()
            }
            Recovery::Ask(reason) => self.fail(format!("the recovery must ask: {reason}")),
            Recovery::Keep => self.recovered(None),
            Recovery::Raise(config) => self.recovered(Some(*config)),
            Recovery::Rebuild(mut config) => {
                if self.breaks(ModelBug::Rule11SameLineage) {
                    config.lineage = self.membership_store.record.lineage.clone();
                }
                self.recovered(Some(*config));
            }
        }
    }

    /// Simulates an operator deleting a replica: the agent deletes the data as soon as the deletion rule (rule 22)
    /// allows.
    pub(crate) fn delete_step(&mut self, r: usize, until: u64) {
        let record = self.membership_store.read().filter(|_| !self.is_api_server_down());
        let report = self.report(r);
        let hasty = self.breaks(ModelBug::Rule22DeleteAtOnce);
        if hasty || may_delete(record.as_ref(), &replica_id(r), &report).is_ok() {
            // Later checks cannot notice this, because they excuse an empty replica like one restored from an image.
            if self.commits.config.in_sync.contains(&replica_id(r)) && self.replicas[r].past.image.is_none() {
                return self.fail(format!("the data of r{r} is deleted although it is in sync"));
            }
            self.trace(|| format!("the data of r{r} is deleted"));
            self.outcome.deletions += 1;
            self.wipe(r);
        } else if self.now < until {
            self.post(20 * MS, Event::Delete { replica: r, until });
        }
    }

    fn report(&self, r: usize) -> Report {
        let replica = &self.replicas[r];
        match replica.superblock() {
            _ if !replica.up => Report::Unread,
            Some(superblock) => Report::Knows(Box::new(ReplicaView::of(&superblock, replica.epoch))),
            None => Report::Unread,
        }
    }

    fn fence_and_read(&mut self, r: usize, epoch: Epoch, author: &EngineIncarnation) -> Report {
        if !self.replicas[r].up {
            return Report::Unread;
        }
        if !self.breaks(ModelBug::Rule21ReadUnfenced) {
            self.fence(r, epoch, author);
            if !self.replicas[r].disk.is_empty() {
                return Report::Unread; // Not drained yet.
            }
        }
        if self.replicas[r].superblock().is_none() { Report::Empty } else { self.report(r) }
    }

    fn recovered(&mut self, record: Option<Config>) {
        self.trace(|| format!("recovered: {record:?}"));
        if let Some(record) = record {
            let old = &self.membership_store.record;
            let changed = record.in_sync != old.in_sync || record.config_number != old.config_number;
            if changed && self.membership_store.lineages.contains(&record.lineage) {
                return self.fail(format!("a record was rebuilt under the lineage {} of another one", record.lineage));
            }
            self.membership_store.lineages.insert(record.lineage.clone());
            self.membership_store.record = record;
            self.note_unknown(None);
        }
        self.commits = Commits::new(self.membership_store.record.clone());
        let known = self.replicas.iter().filter_map(|r| r.superblock()).map(|s| s.record.epoch.0).max();
        self.history.record_recovered(known.unwrap_or_default());
        self.membership_store.recoveries += 1;
        self.outcome.recoveries += 1;
        self.membership_store.hold = false;
        self.membership_store.gone = false;
        self.manager.suspect_engine();
    }
}
