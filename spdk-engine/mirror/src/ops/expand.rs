//! Atomic expansion of a volume (rule 20).
//!
//! The driver first durably expands the data and metadata areas of all in-sync replicas and reports which ones
//! succeeded ([`Input::Expand`](crate::Input::Expand)). The mirror then runs these stages:
//! ```text
//! Draining ─▶ Flushing ─▶ Settling ──▶ Recording ─────────▶ Publishing ─▶ done: the driver shows hosts the new size
//! in-flight   in-sync     metadata     membership update    every in-sync replica has a bitmap, region generations
//! writes      replicas    I/O drains   with the new size    and a superblock in the new layout
//! ```
//! The metadata layout depends on the size and changes when the membership update commits. The metadata areas then
//! count as unread, and are read and rewritten as during an open. Nothing is acknowledged until all in-sync replicas
//! have stored the record in the new layout. Earlier writes need no write-intent bit, because they are flushed and
//! covered by a checkpoint (rollback detection, rule 24).
//!
//! Writes are not paused for a membership store that is late (a majority keeps serving, rule 33). The expansion is then
//! *deferred*: hosts continue in the old layout, and the stages start again when the store has responded. If the new
//! size is recorded by then, `Recording` is skipped.
//!
//! *Invariants.*
//! - The new size is recorded only when every replica in `S` has been expanded. A replica that reconnects may have
//!   been rolled back to its old size, so it must have a checkpoint that is newer than the expansion (rule 24).
//! - The new size is reported ([`Action::ExpandDone`](crate::Action::ExpandDone)) only when every replica in `S` has
//!   stored it.
//! - No metadata is written from `Settling` until the layout changes or the expansion is deferred, so a write in the
//!   old layout cannot corrupt the new one.
//! - An expansion starts only when there is no dirty region, rebuild, unsettled join, snapshot or revert. No replica
//!   joins while it runs.
//!
//! *Failures.* See [`ExpandError`]. The volume keeps its size, and the next attempt reuses the expanded replicas. A
//! timeout applies until the membership update is sent. If the engine crashes after the update, superblocks with the
//! old size remain, and the next engine treats those replicas as having no bitmap. The mirror stops for the same
//! effect if a deferred expansion could end only after a join ([`crate::StopReason::ExpansionBlocked`]).
//!
//! # Example
//! The driver has expanded A and B from 1 GiB to 2 GiB. The mirror pauses writes, flushes both replicas and records the
//! new size. It then writes their metadata in the new layout and emits `ExpandDone`. After a crash before the
//! membership update, the volume still has 1 GiB. After a later crash, it has 2 GiB.

use std::collections::{BTreeSet, VecDeque};

use crate::bitmap::Bitmap;
use crate::bitmap::persist::LegMeta;
use crate::bitmap::resync::Regions;
use crate::events::{Action, BlockRange, DropReason, ExpandError, LegError, LegId, Nanos, Op, Payload, UpdateReason};
use crate::format::{Geometry, RegionBits};
use crate::invariants::{Violation, ensure};
use crate::io::host::Stage as HostStage;
use crate::membership::record::{Config, ReplicaId};
use crate::mirror::legs::{Leg, LegMask, Owner, Role};
use crate::mirror::new::geometry;
use crate::mirror::{Lifecycle, Mirror};
use crate::rollback::Checkpoint;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Waits for the membership store, without pausing writes.
    Deferred,
    /// Waits for in-flight writes.
    Draining,
    /// Waits for every in-sync replica to flush.
    Flushing { sent: LegMask, done: LegMask },
    /// Waits for in-flight metadata I/O.
    Settling,
    /// Waits for the membership update.
    Recording,
    /// Waits until every in-sync replica has stored the new record.
    Publishing,
}

/// The expansion in progress.
#[derive(Debug)]
pub(crate) struct Expansion {
    num_blocks: u64,
    geometry: Geometry,
    stage: Stage,
    /// Deadline of the expansion.
    until: Nanos,
    /// The mirror's checkpoint when the expansion began. A disk image with a later one has the new size.
    began_at: Checkpoint,
    /// Paused commands, in arrival order.
    waiting: VecDeque<u32>,
}

impl Mirror {
    /// Whether writes are paused for an expansion.
    pub(crate) fn expansion_holds(&self) -> bool {
        self.expansion.as_ref().is_some_and(|e| !matches!(e.stage, Stage::Deferred | Stage::Publishing))
    }

    /// Whether the new size is or may be recorded, although the mirror has continued in the old layout.
    pub(crate) fn expansion_is_deferred(&self) -> bool {
        let is_old_layout = |e: &Expansion| !matches!(e.stage, Stage::Recording | Stage::Publishing);
        self.expansion.as_ref().is_some_and(is_old_layout) && !self.expansion_is_early()
    }

    /// Whether the record has a size whose layout the mirror does not use yet.
    pub(crate) fn is_new_size_recorded(&self) -> bool {
        self.gate.config.size_blocks != self.num_blocks
    }

    /// Whether an expansion is in progress whose membership update has not been requested yet.
    fn expansion_is_early(&self) -> bool {
        self.expansion.as_ref().is_some_and(|e| e.stage != Stage::Publishing)
            && !self.gate.is_pending(UpdateReason::Expand)
            && !self.is_new_size_recorded()
    }

    /// Pauses a command until the new size is recorded.
    pub(crate) fn hold_for_expansion(&mut self, slot: u32) {
        self.host.set_stage(slot, HostStage::Held);
        if let Some(expansion) = &mut self.expansion {
            expansion.waiting.push_back(slot);
        }
    }

    /// Whether an expansion currently forbids metadata writes.
    pub(crate) fn expansion_blocks_meta(&self) -> bool {
        self.expansion.as_ref().is_some_and(|e| matches!(e.stage, Stage::Settling | Stage::Recording))
    }

    pub(crate) fn expansion_deadline(&self) -> Option<Nanos> {
        let until = self.expansion.as_ref().filter(|_| self.expansion_is_early()).map(|e| e.until);
        let late_at = self.store_late_at().filter(|at| self.expansion_holds() && *at > self.now);
        until.into_iter().chain(late_at).min()
    }

    pub(crate) fn apply_expand(
        &mut self,
        num_blocks: u64,
        grown: BTreeSet<ReplicaId>,
        hold_ns: Nanos,
        out: &mut Vec<Action>,
    ) {
        match self.check_expand(num_blocks, &grown) {
            Ok(geometry) => {
                let until = self.now.saturating_add(hold_ns.min(self.options.snapshot_hold_max_ns));
                let stage = Stage::Draining;
                let waiting = VecDeque::new();
                let began_at = self.checkpoints.current;
                self.expansion = Some(Expansion { num_blocks, geometry, stage, until, began_at, waiting });
                // The record must get a new checkpoint, so that a rollback to a disk image from before the expansion is
                // detected (rollback detection, rule 24).
                self.checkpoints.wanted = true;
                if self.injects_publish_before_update() {
                    out.push(Action::ExpandDone { num_blocks, result: Ok(()) });
                }
            }
            Err(error) => out.push(Action::ExpandDone { num_blocks, result: Err(error) }),
        }
    }

    /// Validates an expansion and returns the new metadata layout, if the volume has metadata areas.
    fn check_expand(&self, num_blocks: u64, grown: &BTreeSet<ReplicaId>) -> Result<Geometry, ExpandError> {
        if self.life != Lifecycle::Running {
            return Err(ExpandError::Closing);
        }
        if self.expansion.is_some() || self.snapshot.is_some() || self.revert.is_some() {
            return Err(ExpandError::Busy);
        }
        if num_blocks <= self.num_blocks {
            return Err(ExpandError::NotLarger { size_blocks: self.num_blocks });
        }
        if self.inherited_left() > 0 || self.legs.iter().any(|l| l.unequal) {
            return Err(ExpandError::Unequal { regions: self.inherited_left() });
        }
        // After a reopen, the log may hold the join of a replica that has no leg.
        if self.has_rebuild_targets() || self.gate.is_join_unsettled() {
            return Err(ExpandError::Rebuilding);
        }
        self.check_expanded(grown)?;
        geometry(num_blocks, self.block_size, self.options.region_blocks)
            .map_err(|_| ExpandError::Layout { num_blocks })
    }

    fn has_rebuild_targets(&self) -> bool {
        self.legs.iter().any(|l| !matches!(l.role, Role::Member | Role::Dropped))
    }

    fn check_expanded(&self, grown: &BTreeSet<ReplicaId>) -> Result<(), ExpandError> {
        let missing: BTreeSet<ReplicaId> = self.gate.config.in_sync.difference(grown).cloned().collect();
        if missing.is_empty() || self.injects_unexpanded_replica() {
            Ok(())
        } else {
            Err(ExpandError::NotExpanded { missing })
        }
    }

    /// Advances the expansion in progress.
    pub(crate) fn pump_expand(&mut self, out: &mut Vec<Action>) {
        let Some(expansion) = &self.expansion else { return };
        // The timeout does not apply once the membership update may have been sent, because it could still commit.
        if self.expansion_is_early() && expansion.until <= self.now {
            return self.end_expansion(Err(ExpandError::TooSlow), out);
        }
        self.defer_or_resume_expansion();
        // Drain before flushing, because a flush covers only completed writes.
        self.drain_for_expansion();
        self.flush_for_expansion(out);
        let Some(expansion) = &self.expansion else { return };
        if expansion.stage == Stage::Settling && self.is_quiesced() {
            // The layout may change only when no metadata write in the old layout is in flight.
            self.set_expansion(Stage::Recording);
            if self.is_new_size_recorded() {
                self.expansion_recorded();
                self.update_expected();
                self.meta.outdate();
            }
        } else if expansion.stage == Stage::Publishing
            && (self.meta.is_carried() || self.injects_publish_before_stored())
        {
            self.end_expansion(Ok(()), out);
        }
    }

    /// Lets writes continue while the expansion would pause them without a limit, and starts it again afterwards.
    fn defer_or_resume_expansion(&mut self) {
        let is_recorded = self.is_new_size_recorded();
        let must_wait = if is_recorded { self.inherited_left() > 0 } else { self.is_store_late() };
        if must_wait && self.expansion_holds() {
            self.set_expansion(Stage::Deferred);
            self.release_for_expansion();
            self.meta.request_pump();
            self.rescan = true;
        } else if !must_wait
            && self.expansion.as_ref().is_some_and(|e| e.stage == Stage::Deferred)
            // A flush of the earlier attempt does not cover the writes since.
            && !self.io.in_flight().any(|entry| entry.owner == Owner::ExpandFlush)
        {
            self.set_expansion(Stage::Draining);
        }
    }

    fn set_expansion(&mut self, stage: Stage) {
        if let Some(expansion) = &mut self.expansion {
            expansion.stage = stage;
        }
    }

    fn drain_for_expansion(&mut self) {
        if self.expansion.as_ref().is_none_or(|e| e.stage != Stage::Draining) {
            return;
        }
        let drained = self.host.changes_are_drained();
        let idle = self.repairs.is_idle() && self.regions.is_idle() && self.inherited_left() == 0;
        let is_settled = self.gate.is_caught_up() || self.is_new_size_recorded();
        if drained && idle && is_settled && self.cover_writes() {
            self.set_expansion(Stage::Flushing { sent: LegMask::EMPTY, done: LegMask::EMPTY });
        }
    }

    /// Flushes all in-sync replicas, because the new layout starts with an empty bitmap.
    fn flush_for_expansion(&mut self, out: &mut Vec<Action>) {
        let Some(Stage::Flushing { mut sent, done }) = self.expansion.as_ref().map(|e| e.stage) else { return };
        let need = self.legs.mask(|l| l.role == Role::Member && l.eject.is_none());
        for leg in need.without(sent.or(done)).iter() {
            if self.legs.get(leg).is_some_and(Leg::is_sendable) {
                sent.insert(leg);
                self.send(leg, Owner::ExpandFlush, Op::Flush, BlockRange::EMPTY, Payload::None, out);
            }
        }
        // A round that has begun meanwhile must end first, because it writes metadata.
        let flushed = need.without(done).is_empty() && self.no_ejection_pending() && self.marks.is_idle();
        self.set_expansion(if flushed { Stage::Settling } else { Stage::Flushing { sent, done } });
    }

    /// Whether no in-sync replica is waiting to be removed. Such a replica could not store the new record.
    fn no_ejection_pending(&self) -> bool {
        !self.legs.iter().any(|l| l.role == Role::Member && l.eject.is_some())
    }

    /// Whether all of these have completed: metadata I/O, the flush before bits are cleared, and I/O of a scrub or a
    /// failed rebuild.
    fn is_quiesced(&self) -> bool {
        self.marks.is_quiet()
            && self.scrub.is_quiesced()
            && self.copies.is_idle()
            && !self.io.in_flight().any(|entry| entry.owner.is_meta())
    }

    pub(crate) fn expand_flush_done(&mut self, leg: LegId, result: Result<(), LegError>, out: &mut Vec<Action>) {
        if !self.expansion.as_ref().is_some_and(|e| matches!(e.stage, Stage::Flushing { .. })) {
            return;
        }
        let flushed = match result {
            Ok(()) => true,
            Err(LegError::Gone) => false,
            Err(error) if self.expansion_is_early() => return self.end_expansion(Err(ExpandError::Flush(error)), out),
            // A recorded size cannot be taken back. The last in-sync replica has no peer to differ from.
            Err(error) => !self.eject_or_drop(leg, DropReason::WriteFailed(error)),
        };
        let Some(Stage::Flushing { sent, done }) = self.expansion.as_mut().map(|e| &mut e.stage) else { return };
        sent.remove(leg);
        if flushed {
            done.insert(leg);
        }
    }

    /// Forgets a dropped leg, whose ID may be reused.
    pub(crate) fn forget_expand_flush(&mut self, leg: LegId) {
        if let Some(Stage::Flushing { sent, done }) = self.expansion.as_mut().map(|e| &mut e.stage) {
            sent.remove(leg);
            done.remove(leg);
        }
    }

    /// Returns the membership update that records the new size.
    pub(crate) fn plan_expand(&self) -> Option<(Config, UpdateReason)> {
        let expansion = self.expansion.as_ref().filter(|e| e.stage == Stage::Recording)?;
        let mut next = self.next_config();
        next.size_blocks = expansion.num_blocks;
        Some((next, UpdateReason::Expand))
    }

    /// Switches to the new layout after the new size has been recorded, unless the expansion was deferred.
    pub(crate) fn expansion_recorded(&mut self) {
        let Some(expansion) = self.expansion.as_mut().filter(|e| e.stage == Stage::Recording) else { return };
        expansion.stage = Stage::Publishing;
        self.num_blocks = expansion.num_blocks;
        let geometry = expansion.geometry;
        let bitmap = &mut self.bitmap;
        let mut fresh =
            Bitmap::new(geometry, RegionBits::empty(geometry.regions()), &self.options, self.gate.config.epoch);
        fresh.copy_injected_bugs(bitmap);
        fresh.stamps.continue_after(&bitmap.stamps);
        *bitmap = fresh;
        for leg in self.legs.iter_mut() {
            *leg.meta = LegMeta::new(&geometry);
        }
        self.regions = Regions::new(self.options.copy_queue_depth);
        self.copies.resize(self.num_blocks, geometry.region_blocks());
        self.meta.request_pump();
        // Paused writes resume only now, so that they set their bits in the new bitmap.
        self.release_for_expansion();
    }

    /// Ends the expansion, resumes paused commands and reports the result to the driver.
    pub(crate) fn end_expansion(&mut self, result: Result<(), ExpandError>, out: &mut Vec<Action>) {
        // The queue of paused commands is part of the expansion, so release it before the expansion is dropped.
        self.release_for_expansion();
        if let Some(expansion) = self.expansion.take() {
            self.rescan = true;
            self.meta.request_pump();
            if !(self.injects_publish_before_update() && result.is_ok()) {
                out.push(Action::ExpandDone { num_blocks: expansion.num_blocks, result });
            }
        }
    }

    /// Aborts the expansion if a replica that has reconnected with the checkpoint `found` may have its old size again.
    /// The membership update follows a confirmed checkpoint, so such a rollback is detected once the update is sent.
    pub(crate) fn interrupt_expansion(&mut self, found: Checkpoint, out: &mut Vec<Action>) {
        if self.expansion_is_early() && self.expansion.as_ref().is_some_and(|e| found <= e.began_at) {
            self.end_expansion(Err(ExpandError::Reconnected), out);
        }
    }

    /// Aborts the expansion for a close, unless the new size may already be recorded.
    pub(crate) fn close_expansion(&mut self, out: &mut Vec<Action>) {
        if self.expansion_is_early() {
            self.end_expansion(Err(ExpandError::Closing), out);
        }
    }

    /// Resumes paused commands in arrival order.
    fn release_for_expansion(&mut self) {
        let Some(expansion) = &mut self.expansion else { return };
        for slot in std::mem::take(&mut expansion.waiting) {
            self.host.set_stage(slot, HostStage::Waiting);
            self.admit(slot);
        }
    }

    pub(crate) fn check_expansion(&self) -> Result<(), Violation> {
        let Some(expansion) = &self.expansion else { return Ok(()) };
        ensure(!self.has_rebuild_targets(), "no rebuild runs during an expansion (rule 20)")?;
        let may_write = matches!(expansion.stage, Stage::Deferred | Stage::Draining | Stage::Publishing);
        ensure(may_write || self.host.changes_are_drained(), "writes are paused while the layout changes (rule 20)")
    }

    /// Injected bug (rule 20): publishes the size before it is recorded.
    fn injects_publish_before_update(&self) -> bool {
        self.injects_expansion_bug(ExpansionBug::Early)
    }

    /// Injected bug (rule 20): keeps a replica that was not expanded.
    fn injects_unexpanded_replica(&self) -> bool {
        self.injects_expansion_bug(ExpansionBug::Grown)
    }

    /// Injected bug (rule 20): publishes the size before the replicas have stored it.
    fn injects_publish_before_stored(&self) -> bool {
        self.injects_expansion_bug(ExpansionBug::Carried)
    }

    fn injects_expansion_bug(&self, how: ExpansionBug) -> bool {
        #[cfg(feature = "injected-bugs")]
        {
            let bug = match how {
                ExpansionBug::Early => crate::InjectedBug::Rule20PublishedBeforeUpdate,
                ExpansionBug::Grown => crate::InjectedBug::Rule20MemberTooSmall,
                ExpansionBug::Carried => crate::InjectedBug::Rule20PublishedBeforeCarried,
            };
            self.options.bug == Some(bug)
        }
        #[cfg(not(feature = "injected-bugs"))]
        {
            let _ = how;
            false
        }
    }
}

impl Expansion {
    /// Returns the result to report when the mirror stops. Paused commands fail together with all others.
    pub(crate) fn stopped(self) -> Action {
        Action::ExpandDone { num_blocks: self.num_blocks, result: Err(ExpandError::Stopped) }
    }
}

/// Injected bugs that violate rule 20.
#[derive(Debug, Clone, Copy)]
enum ExpansionBug {
    Early,
    Grown,
    Carried,
}
