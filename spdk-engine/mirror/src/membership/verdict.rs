//! The wait for a verdict on lost replicas (the faulty side leaves, rule 34; ADR 61).
//!
//! An engine that loses its storage link sees the same as one whose remote replicas have all failed. It therefore
//! ejects half or more of its in-sync replicas only once it knows what the other nodes reach. A replica is
//! *unreachable* if it is lost or silent ([`super::partition`]), or hung ([`super::straggler`]). A replica that
//! reports an error is reachable, and is ejected without a verdict.
//!
//! The wait begins when the ordinary grace window of one unreachable replica has ended, even if the volume is idle. If
//! it ends because replicas have returned, the others get a *reprieve* of one more grace window.
//!
//! | Verdict | The attachment can move | The unreachable replicas are ejected |
//! |---|---|---|
//! | [`Verdict::Eject`] | either | at once |
//! | [`Verdict::EjectWhenAwaited`] | either | when a host's I/O waits |
//! | none yet | no | when a host's I/O waits, since both verdicts would then eject them |
//! | none yet | yes | never; the driver closes the mirror to move the volume |
//!
//! Except in the first row, a lost majority still gets the long grace window (failure detection, rule 12), and the
//! membership store must have responded within the last grace window. The ejection needs the store and cannot be
//! withdrawn, so sending it during an outage would keep hosts waiting even after the replicas have returned.
//!
//! *Invariants.* A verdict applies only to its round, and a new round begins whenever the set of unreachable replicas
//! changes. The in-sync set never shrinks to one replica through losses without this wait, however they are spread over
//! time, because the last step removes half of a set.
//!
//! *Failures.* A close does not eject replicas to become clean, because the volume could then open only on this side
//! of the fault. The mirror stops instead, and the record stays unclean.
//!
//! # Example
//! `S` is {A, B}, the engine runs beside A, and the attachment can move. B becomes unreachable. B is half of `S`, so
//! the end of its grace window begins a round instead of an ejection. If B's node has failed, the driver delivers
//! [`Verdict::Eject`], and `S` becomes {A}. If the engine's own node is cut off, the driver closes the mirror, and the
//! volume opens on B's side.

use std::collections::BTreeSet;

use crate::events::{Action, DropReason, Event, Nanos, Op};
use crate::io::host::{HostOp, Stage};
use crate::membership::record::ReplicaId;
use crate::mirror::Mirror;
use crate::mirror::legs::{Leg, LegMask, Link, Role};
use crate::mirror::params::Settings;

/// The decision that ends a wait without moving the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// No other node can use the unreachable replicas. The engine ejects them, even if it is idle.
    Eject,
    /// Another node could open the volume, but the attachment cannot move. The engine ejects the unreachable replicas
    /// only when a host's I/O waits for them.
    EjectWhenAwaited,
}

/// An engine cannot reach half or more of its in-sync replicas, and has not ejected them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerdictWait {
    /// Identifies the wait. It is unique within the epoch.
    pub round: u64,
    /// The unreachable replicas.
    pub lost: BTreeSet<ReplicaId>,
    /// The verdict for this round, once it has arrived.
    pub verdict: Option<Verdict>,
}

/// State of the wait.
#[derive(Debug)]
pub(crate) struct Verdicts {
    pub(crate) wait: Option<VerdictWait>,
    /// The unreachable legs of the current round.
    legs: LegMask,
    /// Start of the wait. A new round does not change it.
    since: Nanos,
    last_round: u64,
    /// The membership store counts as available until this time.
    store_responds_until: Nanos,
    /// End of the grace window that the unreachable replicas get when another one has returned.
    reprieve_until: Nanos,
    /// A host whose command was rejected counts as waiting until this time.
    host_retries_until: Nanos,
}

impl Verdicts {
    pub(crate) fn new(reopens: u8) -> Self {
        Self {
            wait: None,
            legs: LegMask::EMPTY,
            since: 0,
            last_round: u64::from(reopens) << u32::BITS,
            store_responds_until: 0,
            reprieve_until: 0,
            host_retries_until: 0,
        }
    }
}

impl Mirror {
    pub(crate) fn apply_settings(&mut self, settings: Settings) {
        if std::mem::replace(&mut self.settings, settings).movable != settings.movable {
            self.verdicts.legs = LegMask::EMPTY; // Starts a new round, because a verdict depends on this option.
        }
    }

    pub(crate) fn apply_verdict(&mut self, round: u64, verdict: Verdict) {
        if let Some(wait) = self.verdicts.wait.as_mut().filter(|wait| wait.round == round) {
            wait.verdict = Some(verdict);
            self.recheck_stragglers(self.now);
        }
    }

    /// Whether a leg's replica may be in sync, and is not leaving for another reason than its loss.
    fn is_electorate(&self, leg: &Leg) -> bool {
        leg.role != Role::Dropped
            && matches!(leg.eject, None | Some(DropReason::Lost))
            && self.gate.requires(&leg.replica)
    }

    /// Returns the end of a lost leg's grace window, as if no other leg were lost.
    fn ordinary_grace_end(&self, leg: &Leg) -> Option<Nanos> {
        let Link::Lost { since, announced } = leg.link else { return None };
        Some(since.saturating_add(if announced { self.options.grace_long_ns } else { self.options.grace_ns }))
    }

    /// Returns the unreachable legs if they need a verdict, and otherwise none.
    fn legs_needing_verdict(&self, now: Nanos) -> LegMask {
        let hung = self.stragglers.unresponsive;
        // A replica that has reconnected too late to stay cannot help the others to form a majority.
        let down = self.legs.mask(|leg| !leg.is_up() || leg.eject == Some(DropReason::Lost));
        if down.or(hung).is_empty() {
            return LegMask::EMPTY; // The usual case.
        }
        let electorate = self.legs.mask(|leg| self.is_electorate(leg));
        let unreachable = down.or(hung).or(self.silent(now)).and(electorate);
        let is_overdue = |leg: &Leg| hung.contains(leg.id) || self.ordinary_grace_end(leg).is_some_and(|at| at <= now);
        // A wait continues when a hung connection times out, although that starts a grace window.
        let is_due = |leg: &Leg| leg.eject.is_none() && (self.verdicts.wait.is_some() || is_overdue(leg));
        let is_needed =
            2 * unreachable.len() >= electorate.len() && !self.legs.mask(is_due).and(unreachable).is_empty();
        if is_needed && !injected!(self.options, Rule34EjectsWithoutAsking) { unreachable } else { LegMask::EMPTY }
    }

    /// Begins, renews or ends the wait.
    pub(crate) fn update_verdict_wait(&mut self, now: Nanos, out: &mut Vec<Action>) {
        let legs = self.legs_needing_verdict(now);
        let state = &mut self.verdicts;
        let previous = std::mem::replace(&mut state.legs, legs);
        if legs.is_empty() {
            if state.wait.take().is_some() {
                out.push(Action::Event(Event::VerdictWaitEnded));
                self.begin_reprieve(now);
            }
        } else if legs != previous {
            if state.wait.is_none() {
                state.since = now;
            }
            state.last_round += 1;
            let round = state.last_round;
            let lost: BTreeSet<_> = legs.iter().filter_map(|id| self.legs.get(id)).map(|l| l.replica.clone()).collect();
            state.wait = Some(VerdictWait { round, lost: lost.clone(), verdict: None });
            out.push(Action::Event(Event::VerdictNeeded { round, lost }));
        }
    }

    /// Gives the replicas that are still unreachable another grace window. When the engine's own link recovers, its
    /// replicas return one after another, and the first of them must not make the others look like a failed minority.
    pub(crate) fn begin_reprieve(&mut self, now: Nanos) {
        self.verdicts.reprieve_until = now.saturating_add(self.options.grace_ns);
    }

    /// Whether that window is running. A new wait replaces it.
    pub(crate) fn has_reprieve(&self) -> bool {
        self.verdicts.wait.is_none() && self.now < self.verdicts.reprieve_until
    }

    /// Whether the unreachable replicas are known to have failed for every node.
    pub(crate) fn has_verdict_to_eject(&self) -> bool {
        self.verdicts.wait.as_ref().is_some_and(|wait| wait.verdict == Some(Verdict::Eject))
    }

    /// Whether rule 34 forbids the ejection of unreachable in-sync replicas now.
    pub(crate) fn awaits_verdict(&self) -> bool {
        self.verdicts.wait.is_some() && !self.has_verdict_to_eject() && (!self.ejects_for_host() || self.awaits_store())
    }

    /// Whether the unreachable replicas are to be ejected because a host waits and the volume stays on this node.
    fn ejects_for_host(&self) -> bool {
        let stays = |wait: &VerdictWait| match wait.verdict {
            None => !self.settings.movable,
            Some(verdict) => verdict == Verdict::EjectWhenAwaited,
        };
        self.verdicts.wait.as_ref().is_some_and(stays)
            && (self.host_waits() || injected!(self.options, Rule34EjectsWhileIdle))
    }

    /// Whether an ejection for a host needs a response from the membership store first.
    pub(crate) fn awaits_store(&self) -> bool {
        self.ejects_for_host() && self.verdicts.store_responds_until <= self.now
    }

    /// Notes that the membership store is available.
    pub(crate) fn store_responded(&mut self, now: Nanos) {
        self.verdicts.store_responds_until = now.saturating_add(self.options.grace_ns.max(1));
        self.recheck_stragglers(now);
    }

    /// Whether legs that missed a snapshot or a revert may have missed it through a fault on this side.
    pub(crate) fn may_be_cut_off_from(&self, missed: LegMask) -> bool {
        let is_half = 2 * missed.len() >= self.legs.mask(|leg| self.is_electorate(leg)).len();
        let unreachable = self.legs.mask(|leg| !leg.is_up()).or(self.stragglers.unresponsive).and(missed);
        let needs_verdict = (is_half || self.verdicts.wait.is_some()) && !unreachable.is_empty();
        (self.suspect && !missed.is_empty()) || (needs_verdict && !self.has_verdict_to_eject())
    }

    /// Notes that a command was rejected because an in-sync replica has yet to store a revert. The host retries it, and
    /// therefore waits for that replica although the mirror holds no command.
    pub(crate) fn note_rejected_host(&mut self) {
        self.verdicts.host_retries_until = self.now.saturating_add(self.options.grace_ns.max(1));
    }

    /// Whether a host is retrying a command, or any command needs more than the reachable replica to which it was sent.
    fn host_waits(&self) -> bool {
        let is_reachable = |op: &HostOp| !op.sent.without(self.verdicts.legs).is_empty();
        let is_retrying = self.rejects_hosts() && self.now < self.verdicts.host_retries_until;
        is_retrying || !self.host.iter().all(|op| op.op == Op::Read && op.stage == Stage::Running && is_reachable(op))
    }

    /// Returns the time at which a close stops waiting for a verdict.
    pub(crate) fn close_gives_up_at(&self) -> Option<Nanos> {
        let wait = self.verdicts.wait.as_ref()?;
        // The verdict may still allow a clean close. A volume that can move must not wait for that, since it gets none.
        let is_undecided = (wait.verdict.is_none() && !self.settings.movable) || self.ejects_for_host();
        let patience = if is_undecided { self.options.grace_long_ns } else { 0 };
        (self.close_needs_legs() && self.awaits_verdict()).then(|| self.verdicts.since.saturating_add(patience))
    }

    /// Returns the times at which a wait may begin, a reprieve ends, or a close may give up.
    pub(crate) fn verdict_deadlines(&self) -> impl Iterator<Item = Nanos> {
        let lost = self.legs.iter().filter(|leg| !leg.is_up() && leg.eject.is_none() && self.is_electorate(leg));
        let ends = lost.filter_map(|leg| self.ordinary_grace_end(leg));
        ends.flat_map(|end| [end, end.max(self.verdicts.reprieve_until)]).chain(self.close_gives_up_at())
    }
}
