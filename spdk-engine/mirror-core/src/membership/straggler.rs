//! A member whose connection lives and whose disk does not answer: ejected relative to its peers (rule 12).
//!
//! *What it is.* A transport that gives signs of life says nothing of the disk behind it, and a write waits for every
//! member. While I/O is in flight the core looks, four times in `hung_ns`, how long each leg owes its oldest answer. One
//! that owes one for `hung_ns` (a flush may take [`FLUSH_WINDOWS`] times as long) is *hung*, and is ended if its peers are well: its
//! connection is reset, so that nothing of it can land later than the drain of its next session (rule 13), and it
//! leaves like one whose window is over.
//!
//! *Invariants.* Nobody leaves at once for being as slow as most: a peer is *well* only when it owes nothing for longer than half of
//! that time and has answered something that was sent after what the hung one owes; one that has not been asked
//! anything since is probed. Lost members, and those that left a short time before, are not well ([`suspicion`]). `S` never
//! shrinks below its minimum. An engine that was itself stopped for a while starts to count anew. Nothing is in flight, nothing
//! is looked at: an idle volume costs no wake-up.
//!
//! *When things fail.* When most are hung, those are waited for `grace_long_ns` longer, as when most are lost; when all are, or
//! when they may not leave, as long as it takes. A rebuild target that nothing else waits for gets `grace_long_ns` longer too.
//!
//! [`suspicion`]: crate::membership::partition

use crate::LEGS_MAX;
use crate::events::{Action, DropReason, Event, LegId, Nanos, Op, Payload};
use crate::mirror::legs::{Leg, LegMask, Owner, Role};
use crate::mirror::{Life, Mirror};

/// How much longer than other I/O a flush may take: it writes out whatever a disk has in its cache.
const FLUSH_WINDOWS: u64 = 5;

/// When the core looks for stragglers.
#[derive(Debug, Default)]
pub(crate) struct Stragglers {
    /// The next look; `None` while nothing is in flight.
    pub(crate) look_at: Option<Nanos>,
    /// What was sent before counts as sent then: the engine itself was away until then.
    since: Nanos,
}

/// What a leg owes.
#[derive(Debug, Clone, Copy)]
struct Debt {
    /// When its first answer is overdue.
    due: Nanos,
    /// When the oldest I/O was sent that it has not answered.
    sent: Nanos,
}

impl Mirror {
    /// Something is in flight, and no look is to come.
    pub(crate) fn wants_watch(&self) -> bool {
        self.stragglers.look_at.is_none() && self.life != Life::Stopped && self.legs.iter().any(|l| l.inflight > 0)
    }

    /// Sees to it that there is a look while anything is in flight.
    pub(crate) fn watch_stragglers(&mut self, now: Nanos) {
        if self.wants_watch() {
            self.stragglers.look_at = Some(now.saturating_add(self.look_every()));
        }
    }

    fn look_every(&self) -> Nanos {
        (self.options.hung_ns / 4).max(1)
    }

    /// Looks for hung legs when it is time to.
    pub(crate) fn pump_stragglers(&mut self, now: Nanos, out: &mut Vec<Action>) {
        let Some(at) = self.stragglers.look_at.filter(|at| *at <= now) else { return };
        self.stragglers.look_at = None;
        if now > at.saturating_add(self.look_every()) {
            self.stragglers.since = now; // Answers may be there and not read yet.
            return;
        }
        let debts = self.debts();
        let debt = |l: &Leg| debts.get(l.id.0 as usize).copied().flatten();
        let hung = self.legs.mask(|l| l.is_sendable() && debt(l).is_some_and(|d| d.due <= now));
        let Some(asked) = hung.iter().filter_map(|id| debts[id.0 as usize]).map(|d| d.sent).min() else { return };
        let soon = now.saturating_add(self.options.hung_ns / 2);
        let slow = self.legs.mask(|l| debt(l).is_some_and(|d| d.due <= soon));
        let unheard = self.legs.mask(|l| l.confirmed.is_none_or(|at| at < asked));
        self.probe_unheard(unheard.without(slow), out);
        let bad = slow.or(unheard);
        let patience = if self.most_look_bad(asked, bad) { self.options.grace_long_ns } else { 0 };
        let somebody_is_well = self.legs.iter().any(|l| l.is_healthy_member() && !bad.contains(l.id));
        for id in hung.iter().filter(|_| patience == 0 || somebody_is_well) {
            let patience = if self.delays_only_its_rebuild(id) { self.options.grace_long_ns } else { patience };
            if debts[id.0 as usize].is_some_and(|d| d.due.saturating_add(patience) <= now) {
                self.end_hung(now, id, out);
            }
        }
    }

    /// What each leg owes.
    fn debts(&self) -> [Option<Debt>; LEGS_MAX] {
        let mut debts = [None; LEGS_MAX];
        for entry in self.io.in_flight() {
            let windows = if entry.flushes() { FLUSH_WINDOWS } else { 1 };
            let counted = entry.sent.max(self.stragglers.since);
            let due = counted.saturating_add(self.options.hung_ns.saturating_mul(windows));
            for leg in entry.legs.iter() {
                if let Some(debt) = debts.get_mut(leg.0 as usize) {
                    let known = debt.unwrap_or(Debt { due, sent: entry.sent });
                    *debt = Some(Debt { due: known.due.min(due), sent: known.sent.min(entry.sent) });
                }
            }
        }
        debts
    }

    /// Members that were asked nothing since: whether they are well is found out by a probe.
    fn probe_unheard(&mut self, unheard: LegMask, out: &mut Vec<Action>) {
        let now = self.now;
        let due = |l: &Leg| l.role == Role::Member && !l.probing && l.probe_after <= now && l.is_sendable();
        for id in unheard.iter() {
            if let Some(leg) = self.legs.get_mut(id).filter(|l| due(l)) {
                leg.probing = true;
                self.send(id, Owner::Probe, Op::Read, (0, 1), Payload::Probe, out);
            }
        }
    }

    fn end_hung(&mut self, now: Nanos, id: LegId, out: &mut Vec<Action>) {
        let Some(leg) = self.legs.get(id) else { return };
        let (is_member, is_leaving) = (leg.role == Role::Member, leg.eject.is_some());
        if is_member && !is_leaving && self.may_still_leave() == 0 {
            return;
        }
        if is_leaving || self.eject_or_drop(id, DropReason::Lost) {
            out.push(Action::Event(Event::LegHung { leg: id }));
            out.push(Action::LegReset { leg: id });
            self.apply_leg_lost(now, id, false, out);
        }
    }
}
