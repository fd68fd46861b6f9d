//! The steady state, in which only host I/O happens.
//!
//! Most inputs are host commands and successful completions that arrive while every replica is connected, no change of
//! the in-sync set is in progress, and no deadline has expired. Such inputs cannot change anything that
//! [`Mirror::run`] examines. After each call of that function (a *full pass*), [`Mirror::update_steady_state`]
//! determines whether the mirror is in this state and for how long. While the state lasts, these inputs skip the full
//! pass. A rebuild does not end the state, but each completion of its own I/O needs a full pass.
//!
//! *Invariants.* Only a full pass enters the steady state. Any input other than a host command or a successful
//! completion ends it, as does any flag with which host I/O requests more work ([`Mirror::has_pending_work`]).

use crate::events::{Action, Input, IoId, LegId, LegIo, Nanos, Payload};
use crate::io::fast_path::Answered;
use crate::mirror::legs::{Leg, Owner, Role};
use crate::mirror::{Lifecycle, LockOwner, Mirror};

impl Mirror {
    /// Handles a host command or a successful completion in the steady state. Returns any other input to the caller.
    pub(crate) fn apply_steady(&mut self, input: Input, out: &mut Vec<Action>) -> Option<Input> {
        if self.now >= self.steady_until {
            return Some(input);
        }
        if self.apply_fast(&input, out) {
            return None;
        }
        match input {
            Input::Host { id, op, lba, blocks } => self.apply_host(id, op, lba, blocks, out),
            Input::LegDone { leg, io, result: Ok(()) } if !self.is_rebuilding_steadily || self.is_host_io(leg, io) => {
                self.apply_leg_done(self.now, leg, io, Ok(()), out);
            }
            other => {
                // Leave the steady state before this input is processed. Only a full pass may re-enter it.
                self.steady_until = 0;
                return Some(other);
            }
        }
        while let Some(owner) = self.ready.pop_front() {
            match owner {
                LockOwner::Host(slot) => self.start_host(slot, out),
                // Other owners do not occur in the steady state. Leave them to the full pass.
                other => {
                    self.ready.push_front(other);
                    break;
                }
            }
        }
        if self.has_pending_work() {
            self.steady_until = 0;
            self.run(self.now, out);
            self.arm(self.now, out);
        } else if self.wants_watch() {
            self.arm(self.now, out);
        }
        None
    }

    fn is_host_io(&self, leg: LegId, io: IoId) -> bool {
        self.io.get(io, leg).is_some_and(|(_, entry)| matches!(entry.owner, Owner::Host { .. }))
    }

    /// Tries the fast path (see [`crate::io::fast_path`]) and returns whether it handled the input.
    fn apply_fast(&mut self, input: &Input, out: &mut Vec<Action>) -> bool {
        match *input {
            Input::Host { id, op, lba, blocks } => {
                let Some(sent) = self.submit_fast(self.now, id, op, lba, blocks) else { return false };
                let payload = Payload::Host(id);
                out.extend(sent.ios().map(|LegIo { leg, io }| Action::LegIo { leg, io, op, lba, blocks, payload }));
            }
            Input::LegDone { leg, io, result: Ok(()) } => match self.complete_fast(self.now, leg, io, Nanos::MAX) {
                Some(Answered::Host(id)) => out.push(Action::HostDone { id, result: Ok(()) }),
                Some(Answered::Waits) => {}
                None => return false,
            },
            _ => return false,
        }
        true
    }

    /// Whether host I/O has left work for a full pass.
    fn has_pending_work(&self) -> bool {
        self.rescan
            || self.meta.wants_pump()
            || !self.ready.is_empty()
            || !self.repairs.is_idle()
            || self.marks.needs_full_pass()
            || self.lease.wants_pump()
    }

    /// Determines after a full pass whether the mirror is in the steady state, which lasts until the deadline `next`.
    pub(crate) fn update_steady_state(&mut self, next: Option<Nanos>) {
        let is_steady =
            |l: &Leg| matches!(l.role, Role::Member | Role::Copying) && l.is_up() && l.eject.is_none() && !l.unequal;
        self.is_rebuilding_steadily = !self.copies.has_no_jobs();
        let undisturbed = self.life == Lifecycle::Running
            && self.snapshot.is_none()
            && self.revert.is_none()
            && self.expansion.is_none()
            && !(self.frozen || self.suspect || self.all_lost)
            && self.inherited_left() == 0
            && self.regions.is_idle()
            && self.scrub.is_idle()
            && !self.slowness.is_testing()
            && self.meta.is_carried()
            && !self.tables.awaits_writes
            && !self.has_pending_work()
            && self.legs.iter().all(is_steady);
        self.steady_until = if undisturbed { next.unwrap_or(Nanos::MAX) } else { 0 };
    }
}
