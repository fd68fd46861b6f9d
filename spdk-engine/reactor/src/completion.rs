//! I/O completions, as far as the reactor knows them. The bdev layer defines the requests.
//!
//! *Invariants.* [`Core::complete`] consumes the request, so each request notifies its [`IoSink`] exactly once.

use std::rc::Rc;

use addax_hugepages::BufSlice;
use nvme_wire::Status;

use super::Core;
use super::driver::Nanos;

/// Completion status of an I/O, as an NVMe status.
pub type IoStatus = Status;

/// Receiver of I/O completions.
pub trait IoSink {
    /// Called once per I/O, from the core's loop.
    fn io_done(self: Rc<Self>, core: &Core, tag: u64, status: IoStatus);
    /// Offers the data of an entire read by reference, to avoid copying it into the read's buffers. Returns false if
    /// the data must be copied. Lent data is immutable. [`Self::io_done`] is called in either case.
    fn lend(&self, _tag: u64, _data: &BufSlice) -> bool {
        false
    }
    /// Like [`Self::lend`], but the buffer replaces those of the read, and its new owner may overwrite it.
    fn exchange(&self, _tag: u64, _data: &BufSlice) -> bool {
        false
    }
    /// Reports, before the success of a read or write, for how many microseconds it has waited for its share of a disk (ADR 106).
    fn queued(&self, _tag: u64, _micros: u32) {}
    /// Returns the command that an I/O belongs to, if the submitter may abort it with `Chan::withdraw`.
    fn command(&self, _tag: u64) -> Option<CommandId> {
        None
    }
}

/// Identifies a frontend command by its queue and its slot in that queue.
pub type CommandId = (u64, u16);

/// A request that [`Core::complete`] accepts.
pub trait Completable {
    /// Records the request's statistics, and returns the sink and the tag to notify.
    fn finish(self, now: Nanos, status: IoStatus) -> (Rc<dyn IoSink>, u64);
}
