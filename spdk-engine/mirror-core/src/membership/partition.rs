//! Who is the suspect when members are lost: they, or the engine itself (rule 12).
//!
//! *What it is.* A cut at the engine's own end takes all members away at once, but is noticed of one after the other: a
//! connection without I/O is found dead seconds later. Judged one by one each of them looks like a single loss, and `S`
//! would shrink to what is left. So when a member's connection is lost, every other member is asked for a sign of life
//! at once, a probe as the lease sends it; by the time at which the lost one would leave, whoever has not answered
//! looks bad too. Members that left as lost a short time before still count. When most of all these look bad, the
//! engine is the suspect, and its members get the long window.
//!
//! *What looks bad.* A member is
//! - *lost*: its connection is;
//! - *silent*: connected, but it has answered nothing that was sent since the last loss whose short window is over;
//! - *gone*: it left `S` as lost, less than `grace_long_ns` before the first of those lost now, and is not back.
//!
//! *Invariants.* A member that answers is no reason to wait: a single failure is over within `grace_ns`. One probe per
//! leg at a time. Nothing is asked while nobody is lost. Most members that really fail leave after the long window.
//!
//! *When things fail.* A silent member that answers late ends the suspicion with its answer. One that never does is ended by
//! its initiator, and is lost then.

use crate::LEGS_MAX;
use crate::events::{Action, DropReason, LegId, Nanos, Op, Payload};
use crate::membership::record::ReplicaId;
use crate::mirror::Mirror;
use crate::mirror::legs::{Leg, LegMask, Link, Owner, Role};

/// Members that left as lost, with the time.
#[derive(Debug, Default)]
pub(crate) struct Gone(Vec<(ReplicaId, Nanos)>);

impl Gone {
    fn note(&mut self, replica: &ReplicaId, now: Nanos) {
        self.back(replica);
        if self.0.len() == LEGS_MAX {
            self.0.remove(0);
        }
        self.0.push((replica.clone(), now));
    }

    /// How many left less than `remembered` before `first`, or later.
    fn since(&self, first: Nanos, remembered: Nanos) -> usize {
        self.0.iter().filter(|(_, at)| at.saturating_add(remembered) > first).count()
    }

    /// The engine reaches it again.
    pub(crate) fn back(&mut self, replica: &ReplicaId) {
        self.0.retain(|(gone, _)| gone != replica);
    }
}

/// Since when a member that may still come back is lost.
fn lost_since(leg: &Leg) -> Option<Nanos> {
    match leg.link {
        Link::Lost { since, .. } if is_in(leg) && leg.eject.is_none() => Some(since),
        _ => None,
    }
}

/// It is a member, or may be one by a swap that is under way.
fn is_in(leg: &Leg) -> bool {
    matches!(leg.role, Role::Member | Role::Admitted)
}

/// A member that stays, or that leaves for nothing but being lost.
fn is_counted(leg: &Leg) -> bool {
    is_in(leg) && matches!(leg.eject, None | Some(DropReason::Lost))
}

impl Mirror {
    /// Whether the engine is the suspect now. Asks members for a sign of life when another one is lost.
    pub(crate) fn is_suspect(&mut self, now: Nanos, out: &mut Vec<Action>) -> bool {
        let Some(first) = self.legs.iter().filter_map(lost_since).min() else { return false };
        self.ask_for_signs(now, out);
        let gone = self.gone.since(first, self.options.grace_long_ns);
        let lost = self.legs.mask(|l| is_counted(l) && !l.is_up());
        let counted = self.legs.mask(is_counted);
        if self.bends_one_by_one() {
            return lost.len() * 2 > counted.len();
        }
        let bad = lost.or(self.silent(now).and(counted)).len() + gone;
        bad * 2 > counted.len() + gone
    }

    /// Whether most legs look bad, when these of those that are connected have since `first`. Whoever gets every write counts
    /// here: a joiner may be a member before this is acted on.
    pub(crate) fn most_look_bad(&self, first: Nanos, these: LegMask) -> bool {
        let gone = self.gone.since(first, self.options.grace_long_ns);
        let counted = self.legs.mask(|l| is_counted(l) || (l.is_mirrored_joiner() && !l.is_failed()));
        let lost = self.legs.mask(|l| !l.is_up()).and(counted);
        let bad = lost.or(these.and(counted)).len() + gone;
        !self.bends_peers() && bad * 2 > counted.len() + gone
    }

    /// Rule 12 broken on purpose: a slow member is judged without its peers.
    fn bends_peers(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        {
            self.options.bug == Some(crate::PlantedBug::Rule12HungAlone)
        }
        #[cfg(not(feature = "planted-bugs"))]
        {
            false
        }
    }

    /// Probes to members that have answered nothing since the last loss.
    fn ask_for_signs(&mut self, now: Nanos, out: &mut Vec<Action>) {
        let last = self.legs.iter().filter_map(lost_since).max();
        let is_due = |l: &Leg| !l.probing && l.probe_after <= now && l.is_sendable();
        let due = self.legs.mask(|l| l.role == Role::Member && l.confirmed < last && is_due(l));
        for id in due.iter() {
            if let Some(leg) = self.legs.get_mut(id) {
                leg.probing = true;
            }
            self.send(id, Owner::Probe, Op::Read, (0, 1), Payload::Probe, out);
        }
    }

    /// Members that are connected and have answered nothing since the last loss whose short window is over.
    fn silent(&self, now: Nanos) -> LegMask {
        let over = |since: &Nanos| since.saturating_add(self.options.grace_ns) <= now;
        let last = self.legs.iter().filter_map(lost_since).filter(over).max();
        self.legs.mask(|l| l.is_up() && l.confirmed < last)
    }

    /// A member leaves `S`.
    pub(crate) fn note_gone(&mut self, id: LegId) {
        let Some(leg) = self.legs.get(id) else { return };
        if leg.eject == Some(DropReason::Lost) && !leg.is_up() {
            self.gone.note(&leg.replica, self.now);
        }
    }

    /// Rule 12 broken on purpose: each loss is judged alone.
    fn bends_one_by_one(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        {
            self.options.bug == Some(crate::PlantedBug::Rule12OneByOne)
        }
        #[cfg(not(feature = "planted-bugs"))]
        {
            false
        }
    }
}
