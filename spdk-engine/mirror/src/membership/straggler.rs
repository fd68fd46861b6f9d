//! Straggler detection: ejects a connected replica whose disk is unresponsive compared with its peers (failure
//! detection, rule 12).
//!
//! Keep-alives show nothing about the disk behind a transport, and a write waits for every in-sync replica. While I/O
//! is in flight, the mirror therefore checks each leg's oldest outstanding I/O four times per `hung_ns`. A leg is
//! *hung* if an I/O has been outstanding for `hung_ns`, or [`FLUSH_WINDOWS`] times as long for a flush. If its peers
//! are healthy, it is ejected as if its grace window had expired. Its connection is reset. The replica drains the old
//! session before it accepts a new one, so no old I/O can complete afterwards (single session, rule 13).
//!
//! The limit is absolute, unless the replica reports that it makes I/O wait for its share of a disk (ADR 106). That disk is working, and
//! its queue shows how long it may need for the next I/O. [`crate::slow`] handles replicas that respond, but much more slowly than their peers.
//!
//! *Invariants.* A slow replica is not ejected immediately if most other replicas are slow too. A peer is *healthy*
//! only if none of its I/O has been outstanding for more than half the limit, and it has completed an I/O sent after
//! the hung one. An idle peer is probed. Lost and recently ejected replicas are not healthy (see [`partition`]). `S`
//! never shrinks below its minimum. An engine that was itself suspended restarts the timers. No check runs without
//! in-flight I/O, so an idle volume causes no wake-ups.
//!
//! *Failures.* If most replicas are hung, they get an extra `grace_long_ns`, as when most are lost. If all are hung, or
//! if they may not leave, the mirror waits indefinitely. A rebuild target that nothing else waits for also gets an
//! extra `grace_long_ns`. Half or more of the in-sync replicas are ejected only as [`super::verdict`] allows.
//!
//! [`partition`]: crate::membership::partition

use crate::LEGS_MAX;
use crate::events::{Action, BlockRange, DropReason, Event, LegId, Nanos, Op, Payload};
use crate::mirror::legs::{Leg, LegMask, Owner, Role};
use crate::mirror::{Lifecycle, Mirror};
use crate::slow::Departure;

/// Timeout multiplier for flushes, which write out a disk's entire cache.
const FLUSH_WINDOWS: u64 = 5;
/// A replica that reports a wait gets this multiple of it in addition, up to the limit of a flush.
const QUEUED_FACTOR: u64 = 4;
/// Timeout multiplier that no report extends. The result stays below the 30 s after which hosts give up.
const WINDOWS_MAX: u64 = 13;

/// Timers of straggler detection.
#[derive(Debug, Default)]
pub(crate) struct Stragglers {
    /// Time of the next check, or `None` while no I/O is in flight.
    pub(crate) check_at: Option<Nanos>,
    /// End of the engine's last suspension. Earlier I/O counts as sent at this time.
    pub(crate) since: Nanos,
    /// The legs that were hung at the last check, and those that were about to be (the faulty side leaves, rule 34).
    pub(crate) unresponsive: LegMask,
    /// For each leg, the time before which its reported queue explains outstanding I/O.
    excused_until: [Nanos; LEGS_MAX],
}

/// Outstanding I/O of a leg.
#[derive(Debug, Clone, Copy)]
struct Outstanding {
    /// Earliest time at which one of the leg's outstanding I/Os becomes overdue.
    due: Nanos,
    /// Send time of its oldest outstanding I/O.
    sent: Nanos,
}

impl Mirror {
    /// Whether I/O is in flight but no check is scheduled.
    pub(crate) fn wants_watch(&self) -> bool {
        self.stragglers.check_at.is_none()
            && self.life != Lifecycle::Stopped
            && self.legs.iter().any(|l| l.inflight > 0)
    }

    /// Schedules a check if any I/O is in flight.
    pub(crate) fn watch_stragglers(&mut self, now: Nanos) {
        if self.wants_watch() {
            self.stragglers.check_at = Some(now.saturating_add(self.check_interval()));
        }
    }

    /// Repeats the last check now if it kept hung legs, because their ejection may have become possible.
    pub(crate) fn recheck_stragglers(&mut self, now: Nanos) {
        if !self.stragglers.unresponsive.is_empty() {
            self.stragglers.check_at = Some(now);
        }
    }

    fn check_interval(&self) -> Nanos {
        (self.options.hung_ns / 4).max(1)
    }

    /// Checks for hung legs if a check is due.
    pub(crate) fn pump_stragglers(&mut self, now: Nanos, out: &mut Vec<Action>) {
        let Some(at) = self.stragglers.check_at.filter(|at| *at <= now) else { return };
        self.stragglers.check_at = None;
        self.stragglers.unresponsive = LegMask::EMPTY;
        if now > at.saturating_add(self.check_interval()) {
            self.stragglers.since = now; // The check is late, so completions may have arrived without being processed.
            return;
        }
        let outstanding = self.outstanding();
        let pending_io = |l: &Leg| outstanding.get(l.id.0 as usize).copied().flatten();
        let hung = self.legs.mask(|l| l.is_sendable() && pending_io(l).is_some_and(|d| d.due <= now));
        let soon = now.saturating_add(self.options.hung_ns / 2);
        let slow = self.legs.mask(|l| pending_io(l).is_some_and(|d| d.due <= soon));
        let of = |legs: LegMask| legs.iter().filter_map(move |id| outstanding[id.0 as usize]);
        let Some(first) = of(if hung.is_empty() { slow } else { hung }).map(|d| d.sent).min() else { return };
        // Idle peers are probed early, and the next check is due when a leg becomes hung, so that hosts wait no longer
        // than `hung_ns` for one dead replica (a majority keeps serving, rule 33).
        let unheard = self.legs.mask(|l| l.confirmed.is_none_or(|at| at < first));
        self.probe_unheard(unheard.without(slow), out);
        let next_check = now.saturating_add(self.check_interval());
        self.stragglers.check_at = of(slow).map(|d| d.due).filter(|due| (now + 1..next_check).contains(due)).min();
        if hung.is_empty() {
            return;
        }
        let bad = slow.or(unheard);
        let any_healthy = self.legs.iter().any(|l| l.is_healthy_member() && !bad.contains(l.id));
        // If the replica on this node is as slow as all others, the cause is not a link, and no move would help.
        let is_slow_everywhere =
            !any_healthy && self.legs.iter().any(|l| l.local && l.is_healthy_member() && slow.contains(l.id));
        if !is_slow_everywhere && !hung.and(self.lease.required).is_empty() {
            self.stragglers.unresponsive = slow;
        }
        self.update_verdict_wait(now, out);
        let is_suspect = self.most_are_unhealthy(first, bad);
        let timeout = if is_suspect && !self.has_verdict_to_eject() { self.options.grace_long_ns } else { 0 };
        let kept = self.legs.mask(|l| l.eject.is_none() && self.is_kept_for_verdict(l.id));
        for id in hung.without(kept).iter().filter(|_| !is_suspect || any_healthy) {
            let timeout = if self.delays_only_its_rebuild(id) { self.options.grace_long_ns } else { timeout };
            if outstanding[id.0 as usize].is_some_and(|d| d.due.saturating_add(timeout) <= now) {
                self.end_hung(now, id, out);
            }
        }
    }

    /// Records that a leg has completed an I/O that it has made wait for `queued` nanoseconds after `sent`.
    pub(crate) fn excuse_queue(&mut self, id: LegId, sent: Nanos, queued: Nanos) {
        let hung = self.options.hung_ns;
        let allowed = hung.saturating_add(queued.saturating_mul(QUEUED_FACTOR)).min(hung.saturating_mul(FLUSH_WINDOWS));
        // The mirror's clock is as old as its last input.
        let now = self.now.max(sent.saturating_add(queued));
        if let Some(until) = self.stragglers.excused_until.get_mut(id.0 as usize) {
            *until = now.saturating_add(allowed).max(*until);
        }
    }

    /// Returns the outstanding I/O of each leg.
    fn outstanding(&self) -> [Option<Outstanding>; LEGS_MAX] {
        let mut outstanding = [None; LEGS_MAX];
        for entry in self.io.in_flight() {
            let windows = if entry.flushes() { FLUSH_WINDOWS } else { 1 };
            // Time during which the engine was suspended does not count against the leg.
            let counted = entry.sent.max(self.stragglers.since);
            let after = |windows: u64| counted.saturating_add(self.options.hung_ns.saturating_mul(windows));
            for leg in entry.legs.iter() {
                if let Some(of_leg) = outstanding.get_mut(leg.0 as usize) {
                    let due = self.stragglers.excused_until[leg.0 as usize].clamp(after(windows), after(WINDOWS_MAX));
                    let known = of_leg.unwrap_or(Outstanding { due, sent: entry.sent });
                    *of_leg = Some(Outstanding { due: known.due.min(due), sent: known.sent.min(entry.sent) });
                }
            }
        }
        outstanding
    }

    /// Probes idle in-sync replicas to find out whether they are healthy.
    fn probe_unheard(&mut self, unheard: LegMask, out: &mut Vec<Action>) {
        let now = self.now;
        let due = |l: &Leg| l.role == Role::Member && !l.probing && l.probe_after <= now && l.is_sendable();
        for id in unheard.iter() {
            if let Some(leg) = self.legs.get_mut(id).filter(|l| due(l)) {
                leg.probing = true;
                self.send(id, Owner::Probe, Op::Read, BlockRange::PROBE, Payload::Probe, out);
            }
        }
    }

    fn end_hung(&mut self, now: Nanos, id: LegId, out: &mut Vec<Action>) {
        let Some(leg) = self.legs.get(id) else { return };
        let is_member = leg.role == Role::Member;
        let is_leaving = leg.eject.is_some();
        if is_member && !is_leaving && self.may_still_leave() == 0 {
            return;
        }
        // Eject before reporting the loss, so that the leg does not get another grace window.
        if is_leaving || self.eject_or_drop(id, DropReason::Lost) {
            self.remember_departure(id, Departure::Hung); // A slow disk with a deep queue looks hung.
            out.push(Action::Event(Event::LegHung { leg: id }));
            out.push(Action::LegReset { leg: id });
            self.apply_leg_lost(now, id, false, out);
        }
    }
}
