//! Clean close: drains I/O, writes a checkpoint, flushes every in-sync replica, clears the write-intent bitmap, and
//! marks first the superblocks and then the membership record as clean.
//!
//! ```text
//! Running ─▶ Draining ─▶ ClosingFlush ─▶ ClosingMeta ─▶ ClosingUpdate ─▶ Closed
//!                                             └─ dirty regions remain, or a metadata area fails: Closed, and the
//!                                                record stays unclean
//! ```
//! *Invariants.* The record is marked clean only when all in-sync replicas are identical and flushed. A close does not
//! wait for a resync, which may take long. Dirty regions keep their bits, and the next engine resumes the resync.
//! A clean record also has a checkpoint that follows the last write. If a failing metadata area made the close skip that
//! checkpoint, and has recovered or left the in-sync set by the end of the flush, the close returns to `Draining`.
//!
//! *Failures.* A replica that cannot flush is first removed by a membership update. If it is the last in-sync replica,
//! the mirror stops and the record stays unclean. The same happens if the close still waits for replicas that may not
//! be ejected after the long grace window. The commands that the mirror holds then fail (a way out, rule 37).
//!
//! # Example
//! `Close` arrives while one write is in flight. The mirror is `Draining` until the write has completed and a
//! checkpoint covers it. It flushes A and B (`ClosingFlush`), clears their bits and marks their superblocks as clean
//! (`ClosingMeta`), and marks the record as clean (`ClosingUpdate`). The next open needs no resync.

use super::{Lifecycle, Mirror};
use crate::events::{Action, BlockRange, DropReason, LegError, LegId, Nanos, Op, Payload, StopReason, UpdateReason};
use crate::membership::record::Config;
use crate::mirror::legs::{Leg, LegMask, Owner, Role};

impl Mirror {
    /// Advances a clean close through the drain and the flush. `pump_update` sends the final membership update.
    pub(crate) fn pump_close(&mut self, out: &mut Vec<Action>) {
        if self.life == Lifecycle::Draining
            && self.host.is_empty()
            && self.copies.is_idle()
            && self.repairs.is_idle()
            && self.regions.is_idle()
            && !self.regions.delays_close()
            && self.marks.is_idle()
            && self.scrub.is_quiesced()
            && !self.expansion_is_deferred()
            // Evaluated last, because it starts a checkpoint and requires that no write is in flight.
            && self.cover_writes()
        {
            self.life = Lifecycle::ClosingFlush { sent: LegMask::EMPTY, done: LegMask::EMPTY };
        }
        if self.life == Lifecycle::ClosingMeta && self.is_stuck_on_meta() {
            return self.closed(out); // Does not wait for a failed metadata area, which may never recover.
        }
        if self.life == Lifecycle::ClosingMeta && self.meta.is_carried() && self.meta_is_settled() {
            // Dirty regions keep their bits, and the record stays unclean. The record also stays unclean until
            // previously attached hosts have detached (`hosts_must_detach`), because the next engine must reject those
            // hosts too.
            if self.inherited_left() > 0 || self.hosts_must_detach {
                return self.closed(out);
            }
            // The record is marked clean last, after all replicas are flushed and their superblocks are durable.
            self.life = Lifecycle::ClosingUpdate;
        }
        let Lifecycle::ClosingFlush { mut sent, done } = self.life else { return };
        for leg in self.expected.without(sent.or(done)).iter() {
            if self.legs.get(leg).is_some_and(Leg::is_sendable) {
                sent.insert(leg);
                self.send(leg, Owner::CloseFlush, Op::Flush, BlockRange::EMPTY, Payload::None, out);
            }
        }
        self.life = Lifecycle::ClosingFlush { sent, done };
        let stuck = self.is_stuck_on_meta();
        if self.expected.without(done).is_empty() && (self.meta.is_carried() || stuck) {
            // The checkpoint was skipped if a metadata area was failing. Without it, a rollback to before the last
            // writes leaves no evidence, so neither may bits be cleared nor the record be marked clean (rollback
            // detection, rule 24).
            if self.bitmap.has_uncovered() {
                if self.broken().next().is_some() {
                    return self.closed(out);
                }
                self.life = Lifecycle::Draining;
                self.rescan = true;
                return;
            }
            self.life = Lifecycle::ClosingMeta;
            // Bits may be cleared only if the region generations are durable on every replica.
            if !stuck {
                self.bitmap.clear_all();
            }
            let is_clean = self.inherited_left() == 0 && !self.hosts_must_detach;
            self.meta.set_closing(is_clean);
            self.meta.outdate();
            self.rescan = true;
        }
    }

    /// Returns the time at which a close stops waiting for in-sync replicas that may not be ejected.
    pub(crate) fn blocked_close_ends_at(&self) -> Option<Nanos> {
        let is_blocked = (self.all_lost || self.frozen) && self.close_needs_legs();
        is_blocked.then(|| self.close_began.saturating_add(self.options.grace_long_ns))
    }

    /// Whether a close has begun, and cannot complete without the replicas.
    pub(crate) fn close_needs_legs(&self) -> bool {
        matches!(self.life, Lifecycle::Draining | Lifecycle::ClosingFlush { .. } | Lifecycle::ClosingMeta)
    }

    /// Stops the mirror if a close could complete only by a forbidden ejection (record before acknowledgement, rule 6;
    /// the faulty side leaves, rule 34).
    pub(crate) fn give_up_close(&mut self, now: Nanos, out: &mut Vec<Action>) {
        if !self.close_needs_legs() {
            return; // The usual case.
        }
        let is_due = |deadline: Option<Nanos>| deadline.is_some_and(|at| at <= now);
        let hung = self.stragglers.unresponsive;
        let members = self.legs.iter().filter(|leg| leg.role == Role::Member);
        let awaited = members.min_by_key(|leg| leg.is_sendable() && !hung.contains(leg.id)).map(|leg| leg.id);
        if let Some(leg) = awaited.filter(|_| is_due(self.blocked_close_ends_at()) || is_due(self.close_gives_up_at()))
        {
            self.stop(StopReason::CloseFailed { leg }, out);
        }
    }

    pub(crate) fn close_flush_done(&mut self, leg: LegId, result: Result<(), LegError>, out: &mut Vec<Action>) {
        if let Lifecycle::ClosingFlush { sent, done } = &mut self.life {
            sent.remove(leg);
            match result {
                Ok(()) => done.insert(leg),
                Err(LegError::Gone) => {}
                Err(error) => {
                    if !self.eject_or_drop(leg, DropReason::WriteFailed(error)) {
                        self.stop(StopReason::CloseFailed { leg }, out);
                    }
                }
            }
        }
    }

    /// Returns the membership update that records a clean close, once all other steps are done.
    pub(crate) fn plan_close(&self) -> Option<(Config, UpdateReason)> {
        (self.life == Lifecycle::ClosingUpdate).then(|| {
            // `k` stays, because no set changes. The version still changes, because it includes `clean`.
            let mut next = self.gate.config.clone();
            next.clean = true;
            (next, UpdateReason::Close)
        })
    }

    /// Completes the close and drops all legs.
    pub(crate) fn closed(&mut self, out: &mut Vec<Action>) {
        self.life = Lifecycle::Closed;
        for leg in self.legs.iter_mut().filter(|l| l.role != Role::Dropped) {
            leg.role = Role::Dropped;
            out.push(Action::LegDrop { leg: leg.id, reason: DropReason::Stopped });
        }
        out.push(Action::Closed);
    }
}
