//! Advancing checkpoints, so that a rollback leaves evidence (rollback detection, rule 24; see [`crate::rollback`]).
//!
//! *Flow.* A *round* flushes the replicas and then clears the write-intent bits of idle regions (see
//! [`crate::bitmap::write_gate`]). The checkpoint advances between these two steps:
//! ```text
//! flushed on all ─▶ Writing: the next checkpoint ─▶ Spreading: every superblock lists ─▶ bits clear;
//!                   is durable on all               the checkpoint as confirmed          Event::Checkpointed
//! ```
//! A write is *covered* once a round that began after its completion has ended. A round begins every
//! `checkpoint_interval_ns` while uncovered writes exist, and also after the first superblock write of a replica's
//! session and before a close or an expansion. At each `Event::Checkpointed`, the driver copies the confirmed
//! checkpoints to the membership record. No host I/O waits for that. Every membership update carries them as well.
//!
//! A join, a snapshot and a revert cannot wait for a round, which needs every replica. They advance the checkpoint
//! without a flush ([`Mirror::require_checkpoint`]), and their membership update waits only for the replicas that it
//! names.
//!
//! *Invariants.*
//! - A bit is cleared only when the writes to its region are covered. If a replica is restored to a disk image that
//!   lacks a write, there are therefore two cases. Either the replica is behind a checkpoint that all its peers list,
//!   or it differs from them only in regions whose bits are set.
//! - A checkpoint is confirmed by the completion of a durable write only, never by a read, which may come from a cache.
//! - An idle volume has no timer and writes no checkpoint.
//!
//! *Failures.* A round waits for a lost replica until it reconnects or is ejected. If the metadata area of the last
//! in-sync replica fails, the round skips that replica, and its confirmed checkpoint does not advance.
//!
//! # Example
//! A write to region 7 completes on A and B. A round flushes both, writes the next checkpoint to both superblocks,
//! lists it there as confirmed, and clears the region's bit. B's disk is then restored from an image that was taken
//! before the write. No bit reveals the difference, but B is behind the checkpoint that A lists for it, so B is
//! rebuilt.

use crate::events::{Action, Event, LegId, Nanos};
use crate::format::{CHECKPOINTS_MAX, Superblock};
use crate::membership::record::{Config, ReplicaId};
use crate::mirror::Mirror;
use crate::mirror::legs::{LegMask, Role};
use crate::rollback::{Checkpoint, Checkpoints, merge_checkpoints};

/// Distance between the first checkpoints of two mirrors in one epoch. Checkpoints thus keep rising when the owner
/// reopens the volume, even above those on replicas that it cannot read (a majority keeps serving, rule 33).
const CHECKPOINTS_PER_MIRROR: u64 = 1_000_000_000_000;

/// Progress of the checkpoint of a round. The numbers are the versions of the superblock that the legs must reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Writing(u64),
    Spreading(u64),
}

/// The checkpoints of an engine.
#[derive(Debug)]
pub(crate) struct Checkpointer {
    /// The checkpoint that superblocks are written with.
    pub(crate) current: Checkpoint,
    /// The confirmed checkpoint of each replica. Replicas that have left the in-sync set are included, because their
    /// entry decides whether their region generations are trusted when they return.
    pub(crate) confirmed: Checkpoints,
    /// When to look for uncovered writes.
    pub(crate) due: Option<Nanos>,
    /// A round is to begin immediately.
    pub(crate) wanted: bool,
    /// The round in progress ends with `Event::Checkpointed`.
    reports: bool,
    /// Writes were covered since the last `Event::Checkpointed`.
    unreported: bool,
    /// Version of the superblock with the checkpoint that the next join, snapshot or revert has to record.
    required: u64,
    /// How many earlier mirrors may have run in this epoch.
    pub(crate) reopens: u8,
}

impl Checkpointer {
    pub(crate) fn new(config: &Config, reopens: u8) -> Self {
        let current = Checkpoint { epoch: config.epoch, sequence: u64::from(reopens) * CHECKPOINTS_PER_MIRROR };
        let confirmed = config.checkpoints.clone();
        Self { current, confirmed, due: None, wanted: false, reports: false, unreported: false, required: 0, reopens }
    }
}

impl Mirror {
    /// The committed configuration with the checkpoints that are confirmed by now. It may contain ejections that the
    /// membership store does not have yet (a majority keeps serving, rule 33).
    #[must_use]
    pub fn record(&self) -> Config {
        self.with_checkpoints(self.gate.config.clone())
    }

    /// Gives a record the confirmed checkpoints of its in-sync replicas.
    pub(crate) fn with_checkpoints(&self, mut record: Config) -> Config {
        record.checkpoints.clear();
        merge_checkpoints(&mut record.checkpoints, &self.checkpoints.confirmed, |r| record.in_sync.contains(r));
        record
    }

    /// Handles the expiry of the checkpoint timer, and returns whether a round must begin. Called between rounds.
    pub(crate) fn checkpoint_is_due(&mut self, out: &mut Vec<Action>) -> bool {
        let state = &mut self.checkpoints;
        if state.due.take_if(|due| *due <= self.now).is_some() {
            state.wanted |= self.bitmap.has_uncovered() || self.regions.has_written();
            if !state.wanted && std::mem::take(&mut state.unreported) {
                out.push(Action::Event(Event::Checkpointed));
            }
        }
        state.wanted
    }

    /// Arms the checkpoint timer if any region is active or an `Event::Checkpointed` is outstanding. Writes to active
    /// regions take the fast path, which cannot arm the timer itself.
    pub(crate) fn arm_checkpoint(&mut self) {
        if self.checkpoints.unreported || self.regions.has_written() || self.bitmap.live_len() > 0 {
            self.checkpoints.due.get_or_insert(self.now.saturating_add(self.options.checkpoint_interval_ns));
        }
    }

    /// Requests an `Event::Checkpointed`, even if no write is uncovered. The round in progress emits it if that round
    /// has not reached its checkpoint yet. Otherwise, a new round does.
    pub(crate) fn request_report(&mut self) {
        let state = &mut self.checkpoints;
        *(if self.marks.precedes_checkpoint() { &mut state.reports } else { &mut state.wanted }) = true;
    }

    /// A round begins: it covers the writes that have completed.
    pub(crate) fn begin_checkpoint(&mut self) {
        let state = &mut self.checkpoints;
        state.reports |= std::mem::take(&mut state.wanted);
        state.unreported |= self.regions.take_written();
        state.unreported |= self.bitmap.begin_covering();
    }

    /// Advances the checkpoint after the flush of a round. Returns the phase that is still in progress, or `None` once
    /// the checkpoint is confirmed on all legs.
    pub(crate) fn step_checkpoint(&mut self, phase: Option<Phase>) -> Option<Phase> {
        let mut phase = phase.unwrap_or_else(|| Phase::Writing(self.advance_checkpoint()));
        loop {
            match phase {
                Phase::Writing(version) if self.have_superblock(self.expected, version) => {
                    // The next superblock write lists the checkpoint that was just confirmed. The checkpoint advances
                    // again for that write, so that a rollback to a disk image without the list is also detected.
                    phase = Phase::Spreading(self.advance_checkpoint());
                }
                Phase::Spreading(version) if self.have_superblock(self.expected, version) => return None,
                waiting => return Some(waiting),
            }
        }
    }

    /// The checkpoint of a round is confirmed everywhere.
    pub(crate) fn end_checkpoint(&mut self, out: &mut Vec<Action>) {
        self.bitmap.end_covering();
        if std::mem::take(&mut self.checkpoints.reports) {
            self.checkpoints.unreported = false;
            out.push(Action::Event(Event::Checkpointed));
        }
    }

    /// Handles an abandoned round. If it was to emit `Event::Checkpointed`, a new round is requested.
    pub(crate) fn abandon_checkpoint(&mut self) {
        self.checkpoints.wanted |= std::mem::take(&mut self.checkpoints.reports);
    }

    /// Requests a round if any write is uncovered. Returns `true` if there is no round to wait for. Call it only while
    /// no write is in flight.
    pub(crate) fn cover_writes(&mut self) -> bool {
        if self.broken().next().is_some() {
            return true;
        }
        if self.marks.is_idle() && !self.checkpoints.wanted && self.bitmap.has_uncovered() {
            self.checkpoints.wanted = true;
            self.rescan = true;
        }
        self.marks.is_idle() && !self.checkpoints.wanted
    }

    /// Advances the checkpoint, and returns the version of the superblock that will hold it.
    fn advance_checkpoint(&mut self) -> u64 {
        self.checkpoints.current.sequence += 1;
        self.meta.refresh()
    }

    /// Advances the checkpoint for a join, a snapshot or a revert, which change replicas without a host write. The
    /// membership update must record the new checkpoint, so that a rollback to an earlier disk image is detected.
    pub(crate) fn require_checkpoint(&mut self) {
        self.checkpoints.required = self.advance_checkpoint();
    }

    /// Whether the checkpoint of [`Self::require_checkpoint`] is confirmed on these legs.
    pub(crate) fn have_required_checkpoint(&self, legs: LegMask) -> bool {
        self.have_superblock(legs, self.checkpoints.required)
    }

    /// Whether the checkpoint of [`Self::require_checkpoint`] is confirmed on all in-sync replicas.
    pub(crate) fn members_have_required_checkpoint(&self) -> bool {
        self.have_required_checkpoint(self.legs.mask(|l| l.role == Role::Member))
    }

    /// A leg has completed the write of a superblock with this checkpoint.
    pub(crate) fn confirm_checkpoint(&mut self, id: LegId, checkpoint: Checkpoint) {
        let Some(leg) = self.legs.get_mut(id) else { return };
        // This engine has now rewritten the metadata of a rebuild target, so it no longer counts as rolled back. An
        // in-sync replica keeps the flag while it awaits its resync.
        leg.rolled_back &= leg.changed;
        let replica = leg.replica.clone();
        self.learn_checkpoints(&Checkpoints::from([(replica, checkpoint)]), true);
    }

    /// Merges the checkpoints that the superblock of an in-sync replica lists for replicas outside the in-sync set.
    /// That includes the replicas that a reopened mirror has yet to eject, because its log lacks their checkpoints.
    pub(crate) fn inherit_checkpoints(&mut self, superblock: &Superblock) {
        if superblock.record.lineage == self.gate.config.lineage {
            self.learn_checkpoints(&superblock.record.checkpoints, false);
        }
    }

    fn learn_checkpoints(&mut self, from: &Checkpoints, of_members: bool) {
        let confirmed = &mut self.checkpoints.confirmed;
        let in_sync = &self.gate.config.in_sync;
        let has_left = |replica: &ReplicaId| !in_sync.contains(replica) || self.absent.contains(replica);
        merge_checkpoints(confirmed, from, |replica| of_members || has_left(replica));
        // A superblock holds at most `CHECKPOINTS_MAX` entries. If a replica whose entry was dropped returns, its
        // rebuild compares every region.
        while confirmed.len() > CHECKPOINTS_MAX {
            let departed = confirmed.iter().filter(|(replica, _)| !in_sync.contains(*replica));
            let oldest: Option<ReplicaId> = departed.min_by_key(|(_, at)| **at).map(|(replica, _)| replica.clone());
            let Some(oldest) = oldest else { return };
            confirmed.remove(&oldest);
        }
    }
}
