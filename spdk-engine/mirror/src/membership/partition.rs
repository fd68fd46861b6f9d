//! Distinguishes failed replicas from a partitioned engine (failure detection, rule 12).
//!
//! A partition at the engine disconnects all replicas simultaneously, but the losses are detected one by one, because
//! an idle connection takes seconds to time out. In isolation, each would look like a single failure, and `S` would
//! shrink to the last replica. When a connection is lost, every other in-sync replica is therefore probed immediately.
//! A replica that has not responded by the end of the grace window also counts as unhealthy, as does one that was
//! recently ejected as lost. If most replicas are unhealthy, the engine suspects that it is partitioned and applies the
//! long grace window.
//!
//! *Unhealthy replicas.* A replica is
//! - *lost* if its connection is down;
//! - *silent* if it is connected, another replica has been lost for at least `grace_ns`, and it has not completed any
//!   I/O that was sent after that loss;
//! - *gone* if it was ejected for a lost connection and has not returned. Ejections that precede the earliest current
//!   loss by `grace_long_ns` or more do not count.
//!
//! *Invariants.* A responsive replica causes no delay, so a single failure is handled within `grace_ns`. Each leg has
//! at most one probe in flight. No probe is sent while all legs are connected. If half or more of the replicas are
//! unreachable, [`super::verdict`] decides whether they are ejected.
//!
//! *Failures.* A late response from a silent replica ends the suspicion. If it never responds, its initiator times out,
//! and it counts as lost.

use crate::LEGS_MAX;
use crate::events::{Action, BlockRange, DropReason, LegId, Nanos, Op, Payload};
use crate::membership::record::ReplicaId;
use crate::mirror::Mirror;
use crate::mirror::legs::{Leg, LegMask, Link, Owner, Role};

/// Replicas that were ejected as lost, with the time of ejection.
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

    /// Counts the replicas that were ejected after the time `first - remembered`.
    fn since(&self, first: Nanos, remembered: Nanos) -> usize {
        self.0.iter().filter(|(_, at)| at.saturating_add(remembered) > first).count()
    }

    /// Forgets a replica that is reachable again.
    pub(crate) fn back(&mut self, replica: &ReplicaId) {
        self.0.retain(|(gone, _)| gone != replica);
    }
}

/// Returns when an in-sync replica was lost, unless it is already marked for ejection.
fn lost_since(leg: &Leg) -> Option<Nanos> {
    match leg.link {
        Link::Lost { since, .. } if is_in(leg) && leg.eject.is_none() => Some(since),
        _ => None,
    }
}

/// Whether a leg is in sync, or may become so through a pending membership update.
fn is_in(leg: &Leg) -> bool {
    matches!(leg.role, Role::Member | Role::Admitted)
}

/// Whether a leg is in sync and either stays or is being ejected only because it is lost.
fn is_counted(leg: &Leg) -> bool {
    is_in(leg) && matches!(leg.eject, None | Some(DropReason::Lost))
}

impl Mirror {
    /// Whether the engine suspects its own connectivity. Probes the other in-sync replicas if one is lost.
    pub(crate) fn is_suspect(&mut self, now: Nanos, out: &mut Vec<Action>) -> bool {
        let Some(first) = self.legs.iter().filter_map(lost_since).min() else { return false };
        // Peers are probed as soon as a leg is lost, so that they can respond before its grace window expires.
        self.probe_peers(now, out);
        let gone = self.gone.since(first, self.options.grace_long_ns);
        let lost = self.legs.mask(|l| is_counted(l) && !l.is_up());
        let counted = self.legs.mask(is_counted);
        if self.injects_isolated_losses() {
            return lost.len() * 2 > counted.len();
        }
        let bad = lost.or(self.silent(now).and(counted)).len() + gone;
        bad * 2 > counted.len() + gone
    }

    /// Whether most replicas are unhealthy. In addition to *lost* and *gone* replicas, this counts the legs in
    /// `unresponsive`, which have been slow or silent since the time `first`. Rebuild targets count too, because they
    /// may join before the result is acted on.
    pub(crate) fn most_are_unhealthy(&self, first: Nanos, unresponsive: LegMask) -> bool {
        let gone = self.gone.since(first, self.options.grace_long_ns);
        let counted = self.legs.mask(|l| is_counted(l) || (l.is_mirrored_rebuild_target() && !l.is_failed()));
        let lost = self.legs.mask(|l| !l.is_up()).and(counted);
        let bad = lost.or(unresponsive.and(counted)).len() + gone;
        !self.injects_ignored_peers() && bad * 2 > counted.len() + gone
    }

    /// Injected bug (rule 12): evaluates a slow replica without regard to its peers.
    fn injects_ignored_peers(&self) -> bool {
        #[cfg(feature = "injected-bugs")]
        {
            self.options.bug == Some(crate::InjectedBug::Rule12HungAlone)
        }
        #[cfg(not(feature = "injected-bugs"))]
        {
            false
        }
    }

    /// Probes in-sync replicas that have completed no I/O sent since the last loss.
    fn probe_peers(&mut self, now: Nanos, out: &mut Vec<Action>) {
        let last = self.legs.iter().filter_map(lost_since).max();
        let is_due = |l: &Leg| !l.probing && l.probe_after <= now && l.is_sendable();
        let due = self.legs.mask(|l| l.role == Role::Member && l.confirmed < last && is_due(l));
        for id in due.iter() {
            if let Some(leg) = self.legs.get_mut(id) {
                leg.probing = true;
            }
            self.send(id, Owner::Probe, Op::Read, BlockRange::PROBE, Payload::Probe, out);
        }
    }

    /// Returns the legs that are *silent*, as defined in the module documentation.
    pub(crate) fn silent(&self, now: Nanos) -> LegMask {
        if self.injects_isolated_losses() {
            return LegMask::EMPTY;
        }
        let over = |since: &Nanos| since.saturating_add(self.options.grace_ns) <= now;
        let last = self.legs.iter().filter_map(lost_since).filter(over).max();
        self.legs.mask(|l| l.is_up() && l.confirmed < last)
    }

    /// Remembers a replica that leaves `S` because it is lost.
    pub(crate) fn note_gone(&mut self, id: LegId) {
        let Some(leg) = self.legs.get(id) else { return };
        if leg.eject == Some(DropReason::Lost) && !leg.is_up() {
            self.gone.note(&leg.replica, self.now);
        }
    }

    /// Injected bug (rule 12): evaluates each loss in isolation.
    fn injects_isolated_losses(&self) -> bool {
        #[cfg(feature = "injected-bugs")]
        {
            self.options.bug == Some(crate::InjectedBug::Rule12OneByOne)
        }
        #[cfg(not(feature = "injected-bugs"))]
        {
            false
        }
    }
}
