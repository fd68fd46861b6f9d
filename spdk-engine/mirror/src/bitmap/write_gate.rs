//! The steps between a command's range lock and its I/O: waiting for dirty regions, and setting write-intent bits
//! (write intent, rule 18).
//!
//! *Flow.*
//! ```text
//! read:  range lock ─▶ Parked until its own dirty blocks are equal (hosts wait for what they touch, rule 36) ─▶ send
//! write: range lock ─▶ Marking: free slot in the table ─▶ bits and generations durable on all ─▶ send
//! ```
//! A command that waits here stays ahead of later commands, because a retry must not overtake what its host sent
//! earlier (host reconnection, rule 17). Its range lock is on *hold*, however, so rebuilds and resyncs can pass it and
//! no deadlock is possible (see [`crate::io::range_lock`]). From marking until completion, the command counts as a
//! write of its regions, which keeps their bits set. A command that waits for its range lock does not count yet, so the
//! table can always drain.
//!
//! *Clearing.* A *round* begins when active regions have been idle for a while or the table is nearly full. It selects
//! the idle regions, flushes every expected leg and confirms a checkpoint (see [`crate::rollback::checkpoint`]). It
//! then clears the bits of the regions that were not written in the meantime, with one metadata write per leg. A round
//! also begins when a checkpoint is due, even if there is no region to clear.
//!
//! *Invariants.* The data of a write is sent only when the bits of all its regions are durable on every expected leg.
//! Only one round runs at a time. A reopened mirror neither writes nor clears a bit while an in-sync replica has no
//! leg, because that replica could neither store the bit nor flush.
//!
//! *Failures.* A lost leg is waited for until it reconnects or is ejected, so a bit that cannot become durable delays a
//! write like a missing completion. A leg that cannot flush is ejected. If the last in-sync replica fails its flush, the
//! round continues, because that replica has no peer to differ from. Its checksums may not be durable, however, so the round
//! clears bits only if commands wait for room in the table.

use std::collections::VecDeque;

use crate::events::{Action, BlockRange, DropReason, LegError, LegId, Nanos, Op, Payload};
use crate::io::host::{HostOp, Stage};
use crate::mirror::legs::{Leg, LegMask, Owner};
use crate::mirror::{Lifecycle, Mirror};
use crate::rollback::checkpoint::Phase;

/// Commands that wait for bits, and the clearing round.
#[derive(Debug, Default)]
pub(crate) struct Marks {
    /// Commands that wait for a free slot in the table of active regions, in arrival order.
    room: VecDeque<u32>,
    /// Commands that wait for their bits to become durable.
    marked: Vec<u32>,
    /// Legs with the round's flush in flight, and legs that have completed it. `None` between rounds.
    round: Option<(LegMask, LegMask)>,
    /// Number of the current round. It prevents the flush of an abandoned round from counting for the next round.
    number: u32,
    /// The round has regions to clear.
    clears: bool,
    /// The round's checkpoint, once it has begun.
    checkpoint: Option<Phase>,
    /// Time of the next scan for idle regions.
    pub(super) check_at: Option<Nanos>,
}

impl Marks {
    pub(crate) fn is_idle(&self) -> bool {
        self.round.is_none()
    }

    pub(crate) fn deadline(&self) -> Option<Nanos> {
        self.check_at
    }

    /// Forgets the commands that wait for bits, which are about to be failed.
    pub(crate) fn forget_waiting(&mut self) {
        self.room.clear();
        self.marked.clear();
    }

    /// Whether no round is in progress and no command waits for bits.
    pub(crate) fn is_quiet(&self) -> bool {
        self.round.is_none() && self.room.is_empty() && self.marked.is_empty()
    }

    /// Whether a round is in progress and has not advanced the checkpoint yet.
    pub(crate) fn precedes_checkpoint(&self) -> bool {
        self.round.is_some() && self.checkpoint.is_none()
    }

    /// Whether host I/O needs a full pass and therefore cannot take the fast path. A round without regions to clear
    /// leaves the fast path enabled, because each completion of that round requests its own full pass.
    pub(crate) fn needs_full_pass(&self) -> bool {
        (self.round.is_some() && self.clears) || !self.room.is_empty() || !self.marked.is_empty()
    }
}

impl Mirror {
    /// Checks the regions of a command that has its range lock. Returns `true` if it may be sent, and otherwise puts it
    /// on hold.
    pub(crate) fn enter_regions(&mut self, slot: u32) -> bool {
        let Some(op) = self.host.get(slot).filter(|o| o.stage == Stage::Waiting && !o.marked) else { return true };
        let parks = self.must_park(op);
        let (op, lba, blocks, lock) = (op.op, op.lba, op.blocks, op.lock);
        if op == Op::Flush && self.flushes_wait {
            self.host.set_stage(slot, Stage::Parked);
            return false;
        }
        let Some(key) = lock else { return true };
        let bitmap = &mut self.bitmap;
        let range = bitmap.geometry.regions_of(lba, blocks);
        let stage = if parks {
            Stage::Parked
        } else if op == Op::Read {
            return true;
        } else if self.absent.is_empty() && bitmap.begin_write(range, self.now) {
            self.host.set_marked(slot);
            return true;
        } else {
            self.marks.room.push_back(slot);
            Stage::Marking
        };
        self.host.set_stage(slot, stage);
        // The resync that this command may be waiting for needs the same range, so it must be allowed to pass.
        self.locks.hold(key, &mut self.granted);
        self.take_granted();
        false
    }

    /// Whether a command has to wait for a resync.
    #[inline]
    pub(crate) fn must_park(&self, op: &HostOp) -> bool {
        let is_dirty = || self.bitmap.touches_inherited(self.bitmap.geometry.regions_of(op.lba, op.blocks));
        match op.op {
            _ if self.bitmap.inherited_left == 0 => false,
            Op::Flush => self.flushes_wait,
            Op::Read => self.unequal_region(op).is_some() && !injected!(self.options, Rule18ReadInherited),
            // A replica that has reconnected may have lost the bit of a region that is still ready (rollback detection,
            // rule 24).
            _ => self.writes_wait || (is_dirty() && !self.members_have_bitmap()),
        }
    }

    /// Ends the hold of a command. It resumes once no copy is using its range.
    fn end_hold(&mut self, slot: u32) {
        self.host.set_stage(slot, Stage::Waiting);
        if let Some(key) = self.host.get(slot).and_then(|o| o.lock) {
            self.locks.unhold(key, &mut self.granted);
            self.take_granted();
        } else {
            self.admit(slot); // A flush has no range.
        }
    }

    /// Stops counting a completed write against its regions.
    #[inline(always)]
    pub(crate) fn unmark(&mut self, lba: u64, blocks: u32) {
        self.bitmap.end_write(self.bitmap.geometry.regions_of(lba, blocks));
    }

    /// Resumes commands that no longer wait for a resync.
    pub(crate) fn resume_parked(&mut self) {
        for slot in 0..self.host.slots() {
            let Some(op) = self.host.get(slot).filter(|o| o.stage == Stage::Parked) else { continue };
            if !self.must_park(op) {
                self.end_hold(slot);
            }
        }
    }

    /// Sets the bits of waiting commands that now fit into the table.
    pub(crate) fn pump_marks(&mut self) {
        if !self.marks.room.is_empty() {
            self.mark_waiting();
            self.resume_marked(); // Their regions may have become ready in the meantime.
        }
    }

    fn mark_waiting(&mut self) {
        while let Some(slot) = self.marks.room.front().copied() {
            let bitmap = &mut self.bitmap;
            if let Some(op) = self.host.get(slot) {
                let range = bitmap.geometry.regions_of(op.lba, op.blocks);
                if !self.absent.is_empty() || !bitmap.has_room(range) {
                    // Stop at the first command that does not fit, so that later ones cannot starve it.
                    return;
                }
                bitmap.mark(range, self.now);
                self.host.set_marked(slot);
                self.marks.marked.push(slot);
            }
            self.marks.room.pop_front();
            self.meta.pump = true;
            let idle = self.options.clear_idle_ns;
            self.marks.check_at.get_or_insert(self.now.saturating_add(idle));
        }
    }

    /// Resumes commands whose regions are all ready.
    pub(crate) fn resume_marked(&mut self) {
        let mut waiting = std::mem::take(&mut self.marks.marked);
        waiting.retain(|slot| {
            let bitmap = &self.bitmap;
            let Some(op) = self.host.get(*slot).filter(|o| o.stage == Stage::Marking) else { return false };
            let ready = bitmap.is_ready(bitmap.geometry.regions_of(op.lba, op.blocks));
            if ready {
                self.end_hold(*slot);
            }
            !ready
        });
        self.marks.marked = waiting;
    }

    /// Starts a round if one is due, and advances the round in progress.
    pub(crate) fn pump_clear(&mut self, out: &mut Vec<Action>) {
        if self.marks.round.is_none() {
            if self.expansion_blocks_meta() {
                return; // The new layout starts with an empty bitmap.
            }
            if !self.absent.is_empty() {
                return;
            }
            // A close does not wait for a failed metadata area.
            let may =
                self.life == Lifecycle::Running || (self.life == Lifecycle::Draining && self.broken().next().is_none());
            let checkpoint = self.checkpoint_is_due(out) && may;
            // Regions are selected before the flush is sent, because the flush covers only writes that completed
            // earlier.
            self.marks.clears = self.cool_regions();
            if !(checkpoint || self.marks.clears) {
                return;
            }
            self.marks.round = Some((LegMask::EMPTY, LegMask::EMPTY));
            self.marks.number = self.marks.number.wrapping_add(1);
            self.begin_checkpoint();
        }
        self.move_round(out);
    }

    /// Selects the regions whose bits are to be cleared now. Returns `false` if there are none.
    fn cool_regions(&mut self) -> bool {
        let bitmap = &mut self.bitmap;
        let due = self.marks.check_at.is_some_and(|at| at <= self.now);
        let crowded = !self.marks.room.is_empty();
        if !(crowded || (due && self.life == Lifecycle::Running)) {
            return false;
        }
        let idle = self.options.clear_idle_ns;
        bitmap.split_extents(self.now);
        if due {
            let next = bitmap.oldest_idle(idle);
            self.marks.check_at = next.map(|at| at.max(self.now.saturating_add(idle / 2)));
        }
        let until = self.now.saturating_sub(idle);
        bitmap.cool(until, crowded) > 0
    }

    fn move_round(&mut self, out: &mut Vec<Action>) {
        let Some((mut sent, done)) = self.marks.round else { return };
        let skips = self.injects_clear_without_flush();
        for leg in self.expected.without(sent.or(done)).iter().filter(|_| !skips) {
            if self.legs.get(leg).is_some_and(Leg::is_sendable) {
                sent.insert(leg);
                let owner = Owner::ClearFlush { round: self.marks.number };
                self.send(leg, owner, Op::Flush, BlockRange::EMPTY, Payload::None, out);
            }
        }
        self.marks.round = Some((sent, done));
        let flushed = skips || self.expected.without(done).is_empty();
        if flushed && self.life != Lifecycle::Running && self.broken().next().is_some() {
            return self.abandon_round(); // A close does not wait for a failed metadata area.
        }
        // A bit may be cleared only when the region's generation is durable on every leg. Once the bit is clear, only
        // the generation shows that the region changed.
        if !flushed || !(skips || self.meta.carried) {
            // A leg may have been added or a generation changed, so the checkpoint must be written again.
            self.marks.checkpoint = None;
            return;
        }
        if !(self.marks.clears && injected!(self.options, Rule24ClearedWithoutCheckpoint)) {
            self.marks.checkpoint = self.step_checkpoint(self.marks.checkpoint);
        }
        if self.marks.checkpoint.is_some() {
            return;
        }
        self.marks.round = None;
        self.end_checkpoint(out);
        if self.marks.clears {
            // Bits are cleared only after the checkpoint is confirmed, so that a rollback always leaves evidence
            // (rollback detection, rule 24).
            self.bitmap.clear_cooled();
            let idle = self.options.clear_idle_ns;
            let next = self.bitmap.oldest_idle(idle);
            let pause = if self.bitmap.has_backlog { 0 } else { idle / 2 };
            self.marks.check_at = next.map(|at| at.max(self.now.saturating_add(pause)));
        }
        self.meta.pump = true;
        self.rescan = true;
    }

    /// Abandons the round. No bit is cleared, and the regions stay active.
    pub(crate) fn abandon_round(&mut self) {
        self.marks.round = None;
        self.marks.checkpoint = None;
        self.abandon_checkpoint();
        self.bitmap.stop_cooling();
        self.rescan = true;
    }

    pub(crate) fn clear_flush_done(&mut self, round: u32, leg: LegId, result: Result<(), LegError>) {
        self.meta.pump = true;
        let Some((sent, _)) = self.marks.round.as_mut().filter(|_| round == self.marks.number) else { return };
        sent.remove(leg);
        let flushed = match result {
            Ok(()) => true,
            Err(LegError::Gone) => false,
            Err(error) => !self.eject_or_drop(leg, DropReason::WriteFailed(error)),
        };
        if flushed && result.is_err() && self.marks.room.is_empty() {
            self.marks.clears = false;
            self.bitmap.stop_cooling();
            self.marks.check_at.get_or_insert(self.now.saturating_add(self.options.clear_idle_ns));
        }
        if let Some((_, done)) = self.marks.round.as_mut().filter(|_| flushed) {
            done.insert(leg);
        }
    }

    /// Forgets the flush of a dropped leg, whose ID may be reused.
    pub(crate) fn forget_flushed(&mut self, leg: LegId) {
        if let Some((sent, done)) = &mut self.marks.round {
            sent.remove(leg);
            done.remove(leg);
        }
    }

    /// Injected bug (rule 18): clears bits without a flush.
    fn injects_clear_without_flush(&self) -> bool {
        #[cfg(feature = "injected-bugs")]
        {
            self.options.bug == Some(crate::InjectedBug::Rule18ClearBeforeFlush)
        }
        #[cfg(not(feature = "injected-bugs"))]
        {
            false
        }
    }
}
