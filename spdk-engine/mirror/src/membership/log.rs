//! The durable log of an engine's membership updates (a majority keeps serving, rule 33; ADR 60).
//!
//! An update cannot be withdrawn once it is sent, because the membership store may still apply it. The driver therefore
//! logs each update before it reaches the store or a superblock. With the log, the owner of a volume can reopen it
//! without the store.
//!
//! *Invariants.* The configuration numbers of the entries increase. The record in the store is one of the entries,
//! unless another engine has taken over. Every sent entry but the first is an ejection, which bounds the log.

use std::collections::BTreeSet;

use crate::membership::record::{Config, ConfigNumber, ConfigVersion, ReplicaId};

/// The membership updates that an engine has sent since the last one that is known to be in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpdateLog {
    /// The latest record that is known to be in the store.
    pub recorded: Config,
    /// The records that were sent since, oldest first.
    pub sent: Vec<Config>,
    /// Number of the latest entry that is known to be committed, by the store or on the superblocks.
    pub committed: ConfigNumber,
    /// How often the owner has tried to reopen the volume in this epoch. The driver increments it durably before each
    /// attempt, which keeps checkpoints and region generations unique. It saturates.
    pub reopens: u8,
}

impl UpdateLog {
    /// Starts the log of an engine that has opened the volume with the record `recorded`.
    #[must_use]
    pub fn new(recorded: Config) -> Self {
        Self { committed: recorded.config_number, recorded, sent: Vec::new(), reopens: 0 }
    }

    /// Adds the content of an [`crate::Action::Update`]. Returns `true` if the log has changed and must be stored
    /// again.
    pub fn append(&mut self, expect: &ConfigVersion, committed: ConfigNumber, next: &Config) -> bool {
        let before = self.clone();
        let position = |config: &Config| (config.config_number, config.clean);
        if position(next) > position(self.latest()) {
            self.sent.push(next.clone());
        }
        self.committed = self.committed.max(committed);
        self.note_recorded(expect);
        *self != before
    }

    /// Drops the entries before the one with this version, which the store has applied.
    pub fn note_recorded(&mut self, version: &ConfigVersion) {
        let count = self.sent.iter().position(|entry| entry.version() == *version).map_or(0, |index| index + 1);
        if let Some(recorded) = self.sent.drain(..count).next_back() {
            self.committed = self.committed.max(recorded.config_number);
            self.recorded = recorded;
        }
    }

    /// Returns the last entry.
    #[must_use]
    pub fn latest(&self) -> &Config {
        self.sent.last().unwrap_or(&self.recorded)
    }

    /// Returns the entries on whose in-sync set another engine might still open the volume, oldest first.
    pub fn unsettled(&self) -> impl Iterator<Item = &Config> {
        std::iter::once(&self.recorded).chain(&self.sent).filter(|entry| entry.config_number >= self.committed)
    }

    /// Whether `replicas` include more than half of every unsettled in-sync set.
    #[must_use]
    pub fn is_majority(&self, replicas: &BTreeSet<ReplicaId>) -> bool {
        self.unsettled().all(|entry| is_majority(replicas, &entry.in_sync))
    }

    /// Whether the owner may reopen the volume from this log. It may not once it has sent a clean close. It also needs
    /// the store to learn the outcome of a revert or an expansion, which determines what the replicas serve.
    #[must_use]
    pub fn may_reopen(&self) -> bool {
        let recorded = &self.recorded;
        let latest = self.latest();
        let is_same_volume = latest.size_blocks == recorded.size_blocks && latest.tree.head == recorded.tree.head;
        is_same_volume && !latest.clean && (1..u8::MAX).contains(&self.reopens)
    }
}

/// Whether `replicas` include more than half of `set`.
pub(crate) fn is_majority(replicas: &BTreeSet<ReplicaId>, set: &BTreeSet<ReplicaId>) -> bool {
    2 * replicas.intersection(set).count() > set.len()
}
