//! Fused commands (Base 2.0, 3.4.2): two that follow each other in the queue and are given out as one.
//!
//! *Invariants.* Pairs are made in the order of arrival, whenever their data comes. The first is a Compare, and given out when both have their data;
//! the second is never given out by itself, its owner takes it by [`Session::take_second`].
//!
//! *When things fail.* A half without the other is answered with Missing Fused, one whose other half has failed with Failed Fused;
//! each only when the data that was asked for has come.

use nvme_wire::Status;
use nvme_wire::command::{Fuse, opcode};

use super::slots::Stage;
use super::{Queue, Session};

/// The verdict of a half that has nothing against it: it waits for the other.
const WAITS: Status = Status::SUCCESS;

impl Session {
    /// A command has arrived that is fused, or follows a first half.
    pub(super) fn pair(&mut self, index: u16) {
        let fuse = self.slots.get(index).sqe.fuse();
        let mut first = self.lone.take();
        if let Some(first) = first.take_if(|_| fuse != Fuse::Second) {
            self.condemn(first, Status::ABORTED_MISSING_FUSED);
        }
        let verdict = match (fuse, first) {
            (Fuse::Normal, _) => return,
            _ if self.queue != Queue::Io || self.stranger.is_some() => Status::INVALID_FIELD,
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
        (slot.verdict, slot.partner, slot.waited_s) = (Some(verdict), first, 0);
    }

    /// A command that has a verdict has its data, or needs none any more.
    #[cold]
    pub(super) fn conclude(&mut self, index: u16, verdict: Status) {
        let partner = self.slots.get(index).partner;
        if verdict == WAITS {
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
        self.complete(index, verdict.into());
        if let Some(partner) = partner {
            self.condemn(partner, Status::ABORTED_FAILED_FUSED);
        }
    }

    /// Undoes a pair; the other half.
    fn part(&mut self, index: u16) -> Option<u16> {
        let partner = self.slots.get_mut(index).partner.take()?;
        self.slots.get_mut(partner).partner = None;
        Some(partner)
    }

    /// The second half of a command that was given out; it executes from now on and is to be completed.
    pub fn take_second(&mut self, first: u16) -> Option<u16> {
        let second = self.part(first)?;
        self.slots.get_mut(second).stage = Stage::Executing;
        Some(second)
    }
}
