//! Fused commands (Base 2.0, 3.4.2): two consecutive commands of a queue that are dispatched as one.
//!
//! *Invariants.* Commands are paired in order of arrival, regardless of when their data arrives. The first is a
//! Compare, and is dispatched when both have their data. The second is never dispatched by itself; the owner fetches it
//! with [`Session::take_second`].
//!
//! *Failures.* An unpaired half completes with Missing Fused, and a half whose partner failed completes with Failed
//! Fused. In both cases, the completion waits for any data that was already requested.

use nvme_wire::Status;
use nvme_wire::command::{Fuse, opcode};

use super::slots::Stage;
use super::{Queue, Session};

/// The placeholder status of a valid half that is waiting for its partner.
pub(super) const WAITS: Status = Status::SUCCESS;

impl Session {
    /// Handles a command that is fused, or that follows a first half.
    pub(super) fn pair(&mut self, index: u16) {
        let fuse = self.slots.get(index).sqe.fuse();
        let mut first = self.lone.take();
        if let Some(first) = first.take_if(|_| fuse != Fuse::Second) {
            self.fail_undispatched(first, Status::ABORTED_MISSING_FUSED);
        }
        let early_status = match (fuse, first) {
            (Fuse::Normal, _) => return,
            _ if self.queue != Queue::Io || self.unauthenticated.is_some() => Status::INVALID_FIELD,
            (Fuse::Reserved, _) => Status::INVALID_FIELD,
            (Fuse::First, _) => {
                self.lone = Some(index);
                if self.slots.get(index).sqe.opcode == opcode::io::COMPARE { WAITS } else { Status::INVALID_OPCODE }
            }
            (Fuse::Second, None) if self.first_failed => Status::ABORTED_FAILED_FUSED,
            (Fuse::Second, None) => Status::ABORTED_MISSING_FUSED,
            (Fuse::Second, Some(first)) => {
                self.slots.get_mut(first).partner = Some(index);
                WAITS
            }
        };
        let slot = self.slots.get_mut(index);
        slot.early_status = Some(early_status);
        slot.partner = first;
        slot.waited_s = 0;
    }

    /// Handles a command with a predetermined status, once its data has arrived or is no longer needed.
    #[cold]
    pub(super) fn conclude(&mut self, index: u16, early_status: Status) {
        let partner = self.slots.get(index).partner;
        if early_status == WAITS {
            self.slots.get_mut(index).stage = Stage::Paired;
            if let Some(partner) = partner.filter(|partner| self.slots.get(*partner).stage == Stage::Paired) {
                let first = if self.slots.get(index).sqe.fuse() == Fuse::First { index } else { partner };
                self.slots.get_mut(first).stage = Stage::Executing;
                self.ready.push_back(first);
            }
            return;
        }
        self.first_failed |= self.lone.take_if(|lone| *lone == index).is_some();
        self.part(index);
        self.complete(index, early_status.into());
        if let Some(partner) = partner {
            self.fail_undispatched(partner, Status::ABORTED_FAILED_FUSED);
        }
    }

    /// Dissolves a pair and returns the other half.
    fn part(&mut self, index: u16) -> Option<u16> {
        let partner = self.slots.get_mut(index).partner.take()?;
        self.slots.get_mut(partner).partner = None;
        Some(partner)
    }

    /// Takes the second half of a dispatched command. It now counts as executing, and the caller must complete it.
    pub fn take_second(&mut self, first: u16) -> Option<u16> {
        let second = self.part(first)?;
        self.slots.get_mut(second).stage = Stage::Executing;
        Some(second)
    }
}
