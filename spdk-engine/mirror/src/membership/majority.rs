//! Commits an ejection on the superblocks of a majority, without the membership store (a majority keeps serving,
//! rule 33; ADR 60).
//!
//! ```text
//! sent ─▶ logged by the driver ─▶ durable in the superblock of every remaining replica ─▶ committed
//!   └────────────────────────────── applied by the store ──────────────────────────────────┘
//! ```
//! Both ways run at the same time, so an ejection does not depend on how soon a request to the store fails.
//!
//! *Invariants.* Only the latest update commits on the superblocks, and only if it is an ejection whose remaining
//! replicas are a majority of every unsettled set. An opener that has fenced half of the newest set that it knows has
//! therefore seen every commit.
//!
//! *Failures.* The ejection waits for the store if a remaining replica was rolled back, or
//! ignores flushes (real flushes, rule 28), because an opener could not rely on finding the ejection there.
//!
//! # Example: a replica fails while the membership store is unavailable
//!
//! 1. `S` is {A, B, C}, and C fails a write. The mirror requests an update to {A, B}, and the write waits.
//! 2. The driver logs the update. A and B are a majority of both unsettled sets, so the mirror writes their
//!    superblocks.
//! 3. Both superblocks are durable. The mirror commits the ejection, emits `RecordBehind` and acknowledges the write.
//! 4. If B fails next, A alone is no majority, so that ejection waits for the store.

use std::collections::BTreeSet;

use crate::events::{Action, Event, Nanos, UpdateReason};
use crate::io::flushes::ignores_flushes;
use crate::membership::log::is_majority;
use crate::membership::record::ReplicaId;
use crate::mirror::Mirror;
use crate::mirror::legs::{Leg, Role};

impl Mirror {
    /// Writes the latest ejection to the superblocks, and commits it once all of them have it.
    pub(crate) fn pump_majority(&mut self, out: &mut Vec<Action>) {
        let Some(entry) = self.gate.uncommitted().last() else { return };
        let remaining = &entry.next.in_sync;
        if entry.reason != UpdateReason::Leave || !entry.is_logged || !self.may_commit_on(remaining) {
            return;
        }
        let Some(version) = entry.superblock else {
            let version = self.meta.refresh();
            self.gate.store_from(version);
            self.rescan = true;
            return;
        };
        let has_ejection = |leg: &&Leg| remaining.contains(&leg.replica) && leg.meta.has_superblock(version);
        let stored = self.legs.iter().filter(|leg| leg.role != Role::Dropped).filter(has_ejection).count();
        if stored == remaining.len() || injected!(self.options, Rule33CommittedWhenSent) {
            if !self.gate.is_ahead_of_record() {
                out.push(Action::Event(Event::RecordBehind));
            }
            self.gate.commit(self.gate.sent().len());
            self.committed(out);
        }
    }

    /// Whether the superblocks of these replicas can commit the ejection of all others.
    fn may_commit_on(&self, remaining: &BTreeSet<ReplicaId>) -> bool {
        let keeps_superblock = |leg: &Leg| !leg.rolled_back && !ignores_flushes(&leg.instance);
        let voters =
            self.legs.mask(|l| l.role != Role::Dropped && remaining.contains(&l.replica) && keeps_superblock(l));
        let is_half = |set: &BTreeSet<ReplicaId>| 2 * remaining.intersection(set).count() >= set.len();
        let is_enough =
            |set| is_majority(remaining, set) || (injected!(self.options, Rule33HalfCommits) && is_half(set));
        voters.len() == remaining.len()
            && self.gate.unsettled().all(is_enough)
            && !injected!(self.options, Rule33EjectionNeedsStore)
    }

    /// Returns the time from which a snapshot or an expansion that waits for the store no longer pauses host writes.
    pub(crate) fn store_late_at(&self) -> Option<Nanos> {
        self.gate.behind_since().map(|since| since.saturating_add(self.options.grace_ns / 2))
    }

    /// Whether the store has left an update unconfirmed for so long that no host may wait for it (rule 33).
    pub(crate) fn is_store_late(&self) -> bool {
        self.store_late_at().is_some_and(|at| at <= self.now)
    }
}
