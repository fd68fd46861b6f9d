//! The gate of a mirror, which holds the I/O of hosts while the volume is loading. [`engine_rpc::gate`] is its contract.
//!
//! *Flow.* opener → [`HostChannel`] or [`FillChannel`] → sector emulation → write-through → mirror. [`ledger`] decides,
//! and this module acts. Verify commands and block hashes reach the gate as reads.
//!
//! *Invariants.*
//! - All channels of a mirror share one [`Gate`] on the mirror's home reactor. Other reactors send messages to it.
//! - Without a gate, and once it has opened and drained, an I/O costs the test of one flag.
//! - The mirror does not know of held I/O, so its pauses, expansions and rebuilds do not wait for it.
//! - Held I/O has had no effect. It fails with a path error, and never executes, if its submitter withdraws it, if its
//!   channel is reset or closed, or if the mirror stops serving.
//!
//! *Bounds.* Held I/O has no deadline. The queue depths of the frontends bound its amount, and they leave half of the
//! buffer pool to other volumes ([`Bdev::is_loading`](engine_bdev::Bdev::is_loading)).

mod ledger;
mod ranges;
pub(super) mod rpc;
#[cfg(test)]
pub(crate) mod tests;

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;

use engine_bdev::{Channel, Io, IoOp, IoSink, IoStatus, Origin, Withdrawal};
use engine_reactor::Core;
use engine_reactor::wait::Waiters;
use engine_rpc::gate::{DemandKind, GateStatus};
use ledger::{Admission, Ledger};
use nvme_wire::Status;
use slab::Slab;

/// The gate of one mirror. It lets everything pass until it is closed.
#[derive(Default)]
pub(super) struct Gate {
    /// Whether the I/O of hosts must consult the ledger.
    is_active: Cell<bool>,
    /// Whether the mirror has stopped serving, so that nothing will be loaded any more.
    has_ended: Cell<bool>,
    /// `None` if the mirror was never gated.
    ledger: RefCell<Option<Ledger<Held>>>,
    /// The fill writes in flight, each with its key in the ledger.
    fills: RefCell<Slab<(usize, Origin)>>,
    /// Woken when there is a new demand, and when the gate opens or ends.
    changed: Waiters,
}

struct Held {
    io: Io,
    /// The channel that will receive the I/O. Each opener has its own.
    below: Rc<dyn Channel>,
}

impl Gate {
    /// Closes the first `size` bytes, unless the gate has been closed before.
    pub(super) fn close(&self, size: u64) {
        let mut ledger = self.ledger.borrow_mut();
        if ledger.is_none() {
            *ledger = Some(Ledger::new(size));
            self.is_active.set(true);
        }
    }

    /// Fails the held I/O, and all I/O that would be held from now on, because the mirror no longer serves.
    pub(super) fn end(&self, core: &Core) {
        self.has_ended.set(true);
        // Nothing remains that could be released, so this does not call back into the mirror.
        self.abort(core, Status::INTERNAL_PATH_ERROR, |_| true);
        self.changed.wake();
    }

    fn with<T>(&self, work: impl FnOnce(&mut Ledger<Held>) -> T) -> Option<T> {
        self.ledger.borrow_mut().as_mut().map(work)
    }

    fn status(&self) -> GateStatus {
        self.with(|ledger| ledger.status()).unwrap_or_default()
    }

    /// Passes on or fails the held I/O that no longer waits.
    fn release(&self, core: &Core) {
        for (Held { io, below }, admission) in self.with(Ledger::release).unwrap_or_default() {
            act(core, &*below, io, admission);
        }
        self.is_active.set(self.with(|ledger| !ledger.is_finished()).unwrap_or(false));
    }

    /// Fails the selected held I/O, and returns whether there was any.
    fn abort(&self, core: &Core, status: IoStatus, is_selected: impl Fn(&Held) -> bool) -> bool {
        let aborted = self.with(|ledger| ledger.withdraw(is_selected)).unwrap_or_default();
        if aborted.is_empty() {
            return false;
        }
        aborted.into_iter().for_each(|held| core.complete(held.io, status));
        self.release(core);
        true
    }
}

fn act(core: &Core, below: &dyn Channel, io: Io, admission: Admission) {
    match (admission, io.op) {
        (Admission::Pass, _) => below.submit(core, io),
        (Admission::Fail, IoOp::Write { .. }) => core.complete(io, Status::WRITE_FAULT),
        (Admission::Fail, _) => core.complete(io, Status::UNRECOVERED_READ_ERROR),
    }
}

/// Returns what an operation needs of its range, or `None` if it has no range.
fn kind_of(op: IoOp) -> Option<DemandKind> {
    match op {
        IoOp::Read | IoOp::Hash | IoOp::ComputeChecksums { .. } | IoOp::MapHoles | IoOp::WriteTable(_) => {
            Some(DemandKind::Read)
        }
        IoOp::Write { .. } => Some(DemandKind::Write),
        IoOp::Unmap | IoOp::WriteZeroes => Some(DemandKind::Discard),
        IoOp::Flush | IoOp::Reset | IoOp::WriteUncorrectable => None,
    }
}

/// Returns the bytes of an I/O whose range has been checked against the size of the volume.
fn bytes_of(io: &Io, sector_size: u32) -> Range<u64> {
    io.lba * u64::from(sector_size)..(io.lba + io.blocks) * u64::from(sector_size)
}

/// Who opens a mirror.
#[derive(Debug, Clone, Copy)]
pub(super) enum Opener {
    Host,
    Loader,
}

/// Puts the gate in front of `below`, which is addressed in sectors of `sector_size` bytes.
pub(super) fn open(
    gate: &Rc<Gate>,
    opener: Opener,
    sector_size: u32,
    below: impl Channel + 'static,
) -> Rc<dyn Channel> {
    let gate = Rc::clone(gate);
    match opener {
        Opener::Host => Rc::new(HostChannel { gate, sector_size, below: Rc::new(below), is_closed: Cell::new(false) }),
        Opener::Loader => Rc::new(FillChannel { gate, sector_size, below }),
    }
}

/// The channel of a host. It is generic so that the gate adds no indirect call.
struct HostChannel<C> {
    gate: Rc<Gate>,
    sector_size: u32,
    below: Rc<C>,
    /// An emulated command may submit its next step after the channel is closed.
    is_closed: Cell<bool>,
}

impl<C: Channel + 'static> HostChannel<C> {
    #[cold]
    #[inline(never)]
    fn submit_gated(&self, core: &Core, io: Io) {
        if io.op == IoOp::Reset {
            self.withdraw(core, Withdrawal::ALL_GATED);
        }
        let Some(kind) = kind_of(io.op) else { return self.below.submit(core, io) };
        let range = bytes_of(&io, self.sector_size);
        match self.gate.with(|ledger| ledger.decide(kind, &range)).unwrap_or(Some(Admission::Pass)) {
            Some(admission) => act(core, &*self.below, io, admission),
            None if self.is_closed.get() || self.gate.has_ended.get() => core.complete(io, Status::INTERNAL_PATH_ERROR),
            None => {
                let held = Held { io, below: Rc::clone(&self.below) as Rc<dyn Channel> };
                self.gate.with(|ledger| ledger.hold(kind, range, held));
                self.gate.changed.wake();
            }
        }
    }
}

impl<C: Channel + 'static> Channel for HostChannel<C> {
    fn submit(&self, core: &Core, io: Io) {
        if self.gate.is_active.get() { self.submit_gated(core, io) } else { self.below.submit(core, io) }
    }

    fn close(&self, core: &Core) {
        self.is_closed.set(true);
        self.withdraw(core, Withdrawal::ALL_GATED);
    }

    fn withdraw(&self, core: &Core, which: Withdrawal) -> bool {
        let is_own = |held: &Held| std::ptr::addr_eq(Rc::as_ptr(&held.below), Rc::as_ptr(&self.below));
        self.gate.abort(core, which.status, |held| is_own(held) && which.means_gated(&held.io))
    }
}

/// The channel of a fill export. Its I/O is never held.
struct FillChannel<C> {
    gate: Rc<Gate>,
    sector_size: u32,
    below: C,
}

impl<C: Channel> Channel for FillChannel<C> {
    fn submit(&self, core: &Core, mut io: Io) {
        if matches!(kind_of(io.op), Some(DemandKind::Write | DemandKind::Discard)) {
            let range = bytes_of(&io, self.sector_size);
            let Some(key) = self.gate.with(|ledger| ledger.begin_fill(range)).flatten() else {
                return core.complete(io, Status::NAMESPACE_WRITE_PROTECTED);
            };
            let mut fills = self.gate.fills.borrow_mut();
            let origin = io.divert(Rc::clone(&self.gate) as Rc<dyn IoSink>, fills.vacant_key() as u64);
            fills.insert((key, origin));
        }
        self.below.submit(core, io);
    }
}

impl IoSink for Gate {
    fn io_done(self: Rc<Self>, core: &Core, tag: u64, status: IoStatus) {
        let Some((key, origin)) = self.fills.borrow_mut().try_remove(tag as usize) else { return };
        if self.with(|ledger| ledger.end_fill(key)) == Some(true) {
            self.release(core);
        }
        origin.finish(core, status);
    }
}
