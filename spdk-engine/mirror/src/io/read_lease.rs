//! The read lease, which prevents a superseded engine from serving stale data (rule 16).
//!
//! Writes need every in-sync replica, so fencing one replica stops them. A read needs only one replica, possibly one
//! that the new engine could not reach. A read therefore succeeds only while *every* required replica has completed an
//! I/O that was sent within the last `lease_ns`. This shows that no other engine had been activated on the replica when
//! the I/O was sent. A new engine that did not activate all of `S` waits until `lease_ns` plus a margin have passed
//! since the replicas that it fenced last completed an I/O (see [`crate::opener`]). The old engine's lease has expired
//! by then. Nothing but an I/O that the replica itself completed may therefore renew the lease (ADR 44).
//!
//! *Renewal.* Every completion renews the lease of its leg. An idle replica receives a probe, which is a one-block
//! read. Probes are sent once half of the lease has elapsed, so that a steady stream of reads never waits. They are
//! also sent while reads are waiting because the lease has expired. A volume without reads sends no probes.
//!
//! A waiting read also succeeds once every required replica has completed an I/O that was sent after the read had its
//! data. No newer engine existed at that time, so replicas that respond more slowly than the lease lasts still serve
//! reads.
//!
//! After an open, reads also wait while the superblock of an in-sync replica still lists a removed replica. The removed
//! replica may lack an unacknowledged write that this engine would return. If the engine, the in-sync replicas and the
//! membership record were all lost now, recovery would trust that replica, and data that was already read would
//! disappear (record before acknowledgement, rule 6; missing record, rule 21).
//!
//! *Invariants.* A replica is required if it is in sync in any unsettled set, since the next engine may find any of
//! them. Each leg has at most one probe in flight. A waiting read keeps its range lock, so no write
//! can invalidate its data.
//!
//! *Failures.* A disconnected replica cannot confirm the lease. The read waits until the replica reconnects or leaves
//! `S`, and fails with a path error after `lease_hold_ns`. A replica whose responses do not confirm the lease is probed
//! [`FAILED_PROBES_MAX`] times, with pauses, and then ejected. A probe that finds a newer epoch stops the mirror.
//!
//! # Example: the first read after an idle period
//!
//! 1. `S` is {A, B}, and neither replica has completed an I/O for longer than `lease_ns`. A host read is sent to A.
//! 2. A returns the data, which renews its lease. The lease of B has expired, so the read waits and B receives a probe.
//! 3. B completes the probe, and the read succeeds.
//! 4. If a newer engine had fenced B, the probe could not have succeeded, and the host would not have received the
//!    data.

use crate::events::{Action, BlockRange, DropReason, HostError, LegError, LegId, Nanos, Op, Payload};
use crate::invariants::{Violation, ensure};
use crate::io::host::Stage;
use crate::mirror::Mirror;
use crate::mirror::legs::{Leg, LegMask, Owner};

/// Number of consecutive failed probes after which a replica is ejected.
const FAILED_PROBES_MAX: u32 = 8;
/// The pause between failed probes is the grace window divided by this value.
const PROBE_PAUSE_DIVISOR: Nanos = 2;

/// State of the read lease.
#[derive(Debug, Default)]
pub(crate) struct Lease {
    /// Legs that must confirm the lease.
    pub(crate) required: LegMask,
    /// Cached lower bound of the lease's expiry time.
    pub(crate) valid_until: Nanos,
    /// Number of reads that wait for the lease.
    pub(crate) held: usize,
    /// Probes must be sent, because less than half of the lease remained when a read checked it.
    renew: bool,
}

impl Lease {
    /// Whether reads are waiting or the lease needs renewal.
    pub(crate) fn wants_pump(&self) -> bool {
        self.held > 0 || self.renew
    }
}

impl Mirror {
    /// Completes a read that has its data, either immediately or once the lease is confirmed.
    pub(crate) fn complete_read(&mut self, slot: u32, out: &mut Vec<Action>) {
        if self.lease_holds() {
            self.answer(slot, Ok(()), out);
        } else if let Some(op) = self.host.get_mut(slot) {
            op.stage = Stage::Confirming;
            op.hold_until = self.now.saturating_add(self.options.lease_hold_ns);
            self.lease.held += 1;
        }
    }

    /// Whether a read may complete now. The check is cheap while more than half of the lease remains.
    fn lease_holds(&mut self) -> bool {
        // Checked before the cached expiry: even a valid lease is not enough while a superblock lists a removed
        // replica.
        if self.meta.is_outdated() {
            return false;
        }
        let half = self.options.lease_ns / 2;
        if self.now.saturating_add(half) > self.lease.valid_until {
            self.lease.valid_until = self.lease_end();
            self.lease.renew |= self.now.saturating_add(half) > self.lease.valid_until;
        }
        self.now < self.lease.valid_until || self.injects_ignored_lease()
    }

    /// Computes the expiry time from the confirmations so far. Returns 0 if a required leg has never confirmed.
    fn lease_end(&self) -> Nanos {
        let confirmed = |id| self.legs.get(id).and_then(|l| l.confirmed);
        let end = |id| confirmed(id).map_or(0, |at| at.saturating_add(self.options.lease_ns));
        self.lease.required.iter().map(end).min().unwrap_or(0)
    }

    /// Returns a limit for the deadlines of waiting reads. A read with an earlier deadline had its data before the last
    /// I/O that each required leg has completed was sent.
    pub(crate) fn confirmed_until(&self) -> Nanos {
        let confirmed =
            self.lease.required.iter().map(|id| self.legs.get(id).and_then(|l| l.confirmed)).min().flatten();
        confirmed.filter(|_| !self.meta.is_outdated()).map_or(0, |at| at.saturating_add(self.options.lease_hold_ns))
    }

    /// Completes reads that the lease allows, fails reads that have timed out, and probes replicas that have not
    /// confirmed for half a lease.
    pub(crate) fn pump_lease(&mut self, out: &mut Vec<Action>) {
        if self.lease.held == 0 && !self.lease.renew {
            return; // The usual case.
        }
        // Success is checked before the timeout, so that a read does not fail when the lease is valid again.
        if self.lease.held > 0 && self.lease_holds() {
            self.end_holds(|_| Some(Ok(())), out);
        }
        let now = self.now;
        let confirmed_until = self.confirmed_until();
        self.end_holds(|until| (until < confirmed_until).then_some(Ok(())), out);
        self.end_holds(|until| (until <= now).then_some(Err(HostError::PathGone)), out);
        if self.lease.held > 0 || std::mem::take(&mut self.lease.renew) {
            self.send_probes(out);
        }
        self.lease.renew = false;
    }

    /// Calls `result` with the deadline of each waiting read, and completes the read if `result` returns a value.
    fn end_holds(&mut self, result: impl Fn(Nanos) -> Option<crate::HostResult>, out: &mut Vec<Action>) {
        if self.lease.held == 0 {
            return;
        }
        for slot in 0..self.host.slots() {
            let held = self.host.get(slot).filter(|o| o.stage == Stage::Confirming);
            if let Some(result) = held.and_then(|o| result(o.hold_until)) {
                self.answer(slot, result, out);
            }
        }
    }

    fn send_probes(&mut self, out: &mut Vec<Action>) {
        let old = self.now.saturating_sub(self.options.lease_ns / 2);
        let is_due = |l: &Leg| !l.probing && l.probe_after <= self.now && l.is_sendable();
        let stale = |l: &Leg| l.confirmed.is_none_or(|at| at < old) && is_due(l);
        let stale = self.legs.mask(stale).and(self.lease.required);
        for id in stale.iter() {
            if let Some(leg) = self.legs.get_mut(id) {
                leg.probing = true;
            }
            self.send(id, Owner::Probe, Op::Read, BlockRange::PROBE, Payload::Probe, out);
        }
    }

    /// Handles the completion of a probe. A replica whose response does not confirm the lease is probed again after a
    /// pause. After repeated failures it is ejected if possible, because it would block every read.
    pub(crate) fn probe_done(&mut self, id: LegId, result: Result<(), LegError>) {
        let after = self.now.saturating_add(self.options.grace_ns / PROBE_PAUSE_DIVISOR);
        if matches!(result, Err(LegError::Media | LegError::Unreadable)) {
            self.probe_next_block();
        }
        let Some(leg) = self.legs.get_mut(id) else { return };
        leg.probing = false;
        match result {
            // `Gone` does not count as a failed probe: the lost connection is handled separately, and the leg is probed
            // again after it reconnects.
            Ok(())
            | Err(LegError::Media | LegError::Unreadable | LegError::NoSpace | LegError::Gone | LegError::Fenced) => {
                leg.failed_probes = 0
            }
            Err(error @ (LegError::Unverified | LegError::Other)) => {
                leg.probe_after = after;
                leg.failed_probes += 1;
                if leg.failed_probes >= FAILED_PROBES_MAX {
                    leg.failed_probes = 0;
                    self.eject_or_drop(id, DropReason::Unusable(error));
                }
            }
        }
    }

    /// Returns the next timeout of a waiting read or the next probe retry.
    pub(crate) fn lease_deadline(&self) -> Option<Nanos> {
        if self.lease.held == 0 {
            return None;
        }
        let held = self.host.iter().map(|o| o.hold_until);
        held.chain(self.legs.iter().map(|l| l.probe_after).filter(|at| *at > self.now)).min()
    }

    pub(crate) fn check_lease(&self) -> Result<(), Violation> {
        ensure(self.lease.valid_until <= self.lease_end(), "the cached lease does not outlast the lease (rule 16)")
    }

    /// Injected bug: ignores the read lease (rule 16).
    fn injects_ignored_lease(&self) -> bool {
        #[cfg(feature = "injected-bugs")]
        {
            self.options.bug == Some(crate::InjectedBug::Rule16NoReadGate)
        }
        #[cfg(not(feature = "injected-bugs"))]
        {
            false
        }
    }
}
