//! The fast path for common-case host I/O.
//!
//! In the steady state (see [`crate::io::steady_state`]), nearly every input is one of two kinds. The first is a read
//! or write that overlaps nothing and whose regions are active. The second is a successful leg completion that unblocks
//! nothing but its own command. Neither needs queues or an action list, so [`Mirror::submit_fast`] and
//! [`Mirror::complete_fast`] return the outcome as a single value. A driver may call them directly and fall back to
//! [`Mirror::apply`], which also tries them first.
//!
//! *Invariants.* Each function either has exactly the effect of the slow path (`tests` compares them), or does nothing
//! and returns `None`. It checks all conditions before it changes any state.
//!
//! *Failures.* Any failure returns `None` and takes the slow path.

use crate::events::{HostId, IoId, LegId, LegIo, Nanos, Op};
use crate::io::host::{HostKey, HostOp, Stage};
use crate::io::range_lock::LockKind;
use crate::mirror::legs::{IoIds, LegMask, Owner};
use crate::mirror::{LockOwner, Mirror};

/// A host command that is to be sent to legs, unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sent {
    legs: LegMask,
    ids: IoIds,
}

impl Sent {
    /// Returns the legs and their I/O IDs in submission order.
    pub fn ios(self) -> impl Iterator<Item = LegIo> {
        self.legs.iter().map(move |leg| LegIo { leg, io: self.ids.on(leg) })
    }
}

/// Outcome of a successful leg completion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answered {
    /// The command still waits for other legs.
    Waits,
    /// This host command has succeeded and must be completed.
    Host(HostId),
}

impl Mirror {
    /// Accepts a host command on the fast path, and returns the legs to send it to immediately.
    #[inline(always)]
    pub fn submit_fast(&mut self, now: Nanos, id: HostId, op: Op, lba: u64, blocks: u32) -> Option<Sent> {
        let end = lba.checked_add(u64::from(blocks)).filter(|end| *end <= self.num_blocks)?;
        let usual = self.is_fast_path_open(now)
            && self.stragglers.check_at.is_some()
            && op != Op::Flush
            && blocks > 0
            && self.host.has_room();
        if !usual || !self.locks.is_free(lba, end) {
            return None;
        }
        let (kind, legs) = if op == Op::Read {
            let source = self.legs.choose_source(self.options.prefer_local, LegMask::EMPTY)?;
            (LockKind::Read, LegMask::of(source))
        } else {
            (LockKind::Write, self.expected)
        };
        let mut marked = false;
        let regions = self.bitmap.geometry().regions_of(lba, blocks);
        if op != Op::Read {
            // `begin_write` must be the last check. If it succeeds, it has counted the write, and the command can
            // no longer fall back to the slow path.
            marked = self.bitmap.begin_write(regions, now);
            if !marked {
                return None;
            }
        }
        self.now = now;
        self.note_host_write(op, lba, blocks);
        let need = if op == Op::Read { LegMask::EMPTY } else { legs };
        let started = HostOp { need, sent: legs, stage: Stage::Running, marked, ..HostOp::new(id, op, lba, blocks) };
        let HostKey { slot, generation } = self.host.insert(started);
        if self.is_rebuilding_steadily {
            self.pace.host_began(now, slot, !self.copies.is_idle());
        }
        self.assign_note(slot, op, lba, blocks);
        let key = self.locks.acquire_free(lba, end, kind, LockOwner::Host(slot));
        if let Some(live) = self.host.get_mut(slot) {
            live.lock = Some(key);
        }
        let ids = self.record_sent(legs, Owner::Host { slot, generation }, op, None);
        Some(Sent { legs, ids })
    }

    /// Handles a successful leg completion on the fast path. An I/O that was sent more than `late_after` ago takes the
    /// slow path.
    #[inline(always)]
    pub fn complete_fast(&mut self, now: Nanos, leg: LegId, io: IoId, late_after: Nanos) -> Option<Answered> {
        if !self.is_fast_path_open(now) {
            return None;
        }
        let (place, entry) = self.io.get(io, leg)?;
        let Owner::Host { slot, generation } = entry.owner else { return None };
        if now.saturating_sub(entry.sent) > late_after {
            return None;
        }
        let op = self.host.get(slot).filter(|o| o.generation == generation)?;
        if op.stage != Stage::Running || op.settled || op.op == Op::Flush || op.error.is_some() {
            return None;
        }
        let mut ok = op.ok;
        ok.insert(leg);
        let ends = op.op == Op::Read || self.has_all(op, ok);
        if ends && !self.may_answer(now, op) {
            return None;
        }
        // All checks have passed. State must not change before this point, because the slow path processes the input
        // again.
        self.now = now;
        let entry = self.io.answered(place, leg);
        self.legs.record_completed(self.now, leg, entry, Ok(()));
        if ends {
            return self.end_alone(slot, ok).map(Answered::Host);
        }
        let op = self.host.get_mut(slot)?;
        op.sent.remove(leg);
        op.ok = ok;
        Some(Answered::Waits)
    }

    /// Whether a command can complete on the fast path: nothing may be waiting for its range. In addition, a write
    /// requires that the replicas have stored the record, and a read requires that half of the lease remains.
    #[inline(always)]
    fn may_answer(&self, now: Nanos, op: &HostOp) -> bool {
        let holds = match op.op {
            Op::Read => {
                let until = self.lease.valid_until;
                now < until && now.saturating_add(self.options.lease_ns / 2) <= until
            }
            _ => self.meta.is_carried(),
        };
        holds && op.lock.is_some_and(|key| self.locks.is_alone(key))
    }

    /// Completes a command whose range has no waiters. `ok` are the legs that have completed it.
    #[inline(always)]
    fn end_alone(&mut self, slot: u32, ok: LegMask) -> Option<HostId> {
        let op = self.host.remove(slot)?;
        self.assert_may_acknowledge(op.op, op.need.without(ok));
        if self.is_rebuilding_steadily {
            self.pace.host_done(self.now, slot, op.op);
        }
        if op.marked {
            self.unmark(op.lba, op.blocks);
        }
        if let Some(key) = op.lock {
            self.locks.release_alone(key);
        }
        Some(op.id)
    }

    #[inline]
    fn is_fast_path_open(&self, now: Nanos) -> bool {
        #[cfg(test)]
        if self.fast_path_disabled {
            return false;
        }
        now < self.steady_until
    }
}

#[cfg(test)]
mod tests;
