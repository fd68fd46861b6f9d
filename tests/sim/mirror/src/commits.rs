//! The committed membership, which is ahead of the record while an ejection exists only on the replicas (rule 33).
//!
//! *What it is.* The simulator's own judgment of which update is committed. It uses only the updates that engines send,
//! the superblocks that reach the disks, and the records that the membership store accepts. An ejection is committed when
//! the store accepts it, or when all remaining replicas have stored it and are a majority of every unsettled set. The
//! checks of other modules apply to the in-sync set of [`Commits::config`].
//!
//! *Checks.*
//! - A mirror does not treat an update as committed before it is.
//! - No join and no clean close is sent while the record lacks a committed ejection.
//! - A new engine does not count an ejected replica as in sync. The exception is the window of rule 24: a remaining replica
//!   was restored to an image without the ejection, and no evidence of that has reached the engine or the record.
//!   The new engine then also counts the read lease from the fence on the ejected replica, which the old engine no longer
//!   needed (ADR 60). The old engine's reads may be stale until its own lease ends, but no longer.

use mirror_core::{Config, EngineIncarnation, Nanos, UpdateReason};

use crate::engine::LEASE_NS;
use crate::health::Set;
use crate::world::{EngineRef, World};

/// An update that was sent and is not committed yet.
#[derive(Debug)]
struct Sent {
    config: Config,
    /// Replicas whose superblock has had the update.
    stored: Set,
    /// Whether the update has left the engine, which it does after it is in the log.
    is_released: bool,
}

/// The committed membership and the updates that may still replace it.
#[derive(Debug)]
pub(crate) struct Commits {
    /// The latest committed update. Its epoch is that of the last engine that chose its in-sync set.
    pub(crate) config: Config,
    /// Later updates of the same epoch, oldest first.
    sent: Vec<Sent>,
    /// The engine whose ejection an undetected rollback has undone, and the latest end of its read lease.
    undone: Option<(EngineIncarnation, Nanos)>,
}

impl Commits {
    pub(crate) fn new(config: Config) -> Self {
        Self { config, sent: Vec::new(), undone: None }
    }

    pub(crate) fn in_sync(&self) -> Set {
        Set::of(&self.config.in_sync)
    }

    /// Returns the committed in-sync set and those of all later updates.
    pub(crate) fn unsettled(&self) -> impl Iterator<Item = Set> + Clone {
        [self.in_sync()].into_iter().chain(self.sent.iter().map(|sent| Set::of(&sent.config.in_sync)))
    }

    /// Returns the newest update that was sent, or else the committed one.
    pub(crate) fn latest(&self) -> &Config {
        self.sent.last().map_or(&self.config, |sent| &sent.config)
    }

    /// Records that an update may now reach the replicas and the membership store.
    pub(crate) fn release(&mut self, config: &Config) {
        if self.is_current(config) {
            let earlier = self.sent.iter_mut().filter(|sent| sent.config.config_number <= config.config_number);
            earlier.for_each(|sent| sent.is_released = true);
        }
    }

    /// Forgets the updates that ended with their process, when the engine of `config` restarts and reuses their numbers.
    pub(crate) fn forget_unreleased(&mut self, config: &Config) {
        if self.is_current(config) {
            self.sent.retain(|sent| sent.is_released);
        }
    }

    /// Returns whether `config` belongs to the engine that chose the committed set.
    pub(crate) fn is_current(&self, config: &Config) -> bool {
        config.epoch == self.config.epoch && config.lineage == self.config.lineage
    }
}

impl World {
    /// Records an update that a mirror requests.
    pub(crate) fn update_requested(&mut self, me: EngineRef, next: &Config, reason: UpdateReason) {
        if !self.commits.is_current(next) {
            return;
        }
        let is_new = next.config_number > self.commits.latest().config_number;
        let needs_record = reason == UpdateReason::Close || (is_new && reason == UpdateReason::Join);
        if needs_record && self.scenario.check_bits && self.is_record_behind() && !self.membership_store.hold {
            return self.fail(format!("{me:?} requests a {reason:?} update before the record has caught up"));
        }
        if is_new {
            self.commits.sent.push(Sent { config: next.clone(), stored: Set::default(), is_released: false });
        }
    }

    /// Returns whether the record lacks a committed update.
    pub(crate) fn is_record_behind(&self) -> bool {
        self.membership_store.record.config_number < self.commits.config.config_number
    }

    /// Commits the update that a replica's new superblock completes, if any.
    pub(crate) fn superblock_written(&mut self, r: usize) {
        if self.commits.sent.is_empty() {
            return;
        }
        let stored = self.replicas[r].superblock().map(|superblock| superblock.record);
        let Some(stored) = stored.filter(|stored| self.commits.is_current(stored)) else { return };
        let is_stored = |sent: &Sent| sent.config.config_number == stored.config_number;
        let Some(at) = self.commits.sent.iter().position(is_stored) else { return };
        let sent = &mut self.commits.sent[at];
        sent.stored = sent.stored.or([r].into_iter().collect());
        let remaining = Set::of(&sent.config.in_sync);
        let is_complete = remaining.minus(sent.stored).is_empty();
        if is_complete && self.commits.unsettled().take(at + 1).all(|set| remaining.is_majority_of(set)) {
            self.outcome.coverage.commits_on_replicas += u32::from(!self.reaches_store_from_active());
            self.trace(|| format!("the replicas commit {stored:?}"));
            self.commit(self.commits.sent[at].config.clone());
        }
    }

    fn reaches_store_from_active(&self) -> bool {
        self.manager.active.is_some_and(|active| self.reaches_store(active.node))
    }

    /// Follows a change of the record.
    pub(crate) fn record_changed(&mut self, before: &Config, after: &Config) {
        if before.size_blocks != after.size_blocks || before.tree.head != after.tree.head {
            self.note_unknown(None);
        }
        if self.commits.is_current(after) {
            let committed = self.commits.config.config_number;
            self.outcome.coverage.catch_ups +=
                u32::from(before.config_number < committed && committed <= after.config_number);
            if after.config_number >= committed {
                self.commit(after.clone());
            }
        } else if after.config_number != before.config_number {
            self.outcome.coverage.ejections_followed +=
                u32::from(before.config_number < self.commits.config.config_number);
            self.engine_decided(after);
        }
    }

    /// Records and checks the in-sync set that a new engine has chosen.
    pub(crate) fn engine_decided(&mut self, config: &Config) {
        let complete = self.commits.unsettled().fold(Set::default(), Set::or);
        let ejected = Set::of(&config.in_sync).minus(complete);
        if self.commits.in_sync().iter().any(|r| self.is_rollback_hidden(r, config)) {
            ejected.iter().for_each(|r| self.escape(r));
            if !ejected.is_empty() {
                self.commits.undone = Some((self.commits.config.engine_incarnation.clone(), self.now + LEASE_NS));
            }
        } else if let Some(r) = ejected.iter().next().filter(|_| self.scenario.check_bits) {
            return self.fail(format!("epoch {} counts r{r} as in sync although it was ejected", config.epoch));
        }
        self.commits.sent.clear();
        self.commit(config.clone());
    }

    /// Returns whether an engine may still answer reads with stale data, because a rollback has undone its ejection.
    pub(crate) fn may_read_stale(&self, engine: EngineRef) -> bool {
        let Some((undone, until)) = &self.commits.undone else { return false };
        self.now < *until && self.process_ref(engine).is_some_and(|process| process.instance() == undone)
    }

    fn commit(&mut self, config: Config) {
        let before = std::mem::replace(&mut self.commits.config, config.clone());
        self.commits.sent.retain(|sent| sent.config.config_number > config.config_number);
        self.note_record(&before, &config);
    }

    /// Checks an update that a mirror reports as committed.
    pub(crate) fn check_commit(&mut self, me: EngineRef, config: &Config) {
        let is_early = self.commits.is_current(config) && config.config_number > self.commits.config.config_number;
        if is_early && self.scenario.check_bits {
            self.fail(format!("{me:?} uses configuration {} before it is committed", config.config_number));
        }
    }
}
