//! LBA range locks on one data core. Only the holder may write to a locked range. A fused command locks its range on
//! every core.
//!
//! *Invariants.* Locked ranges do not overlap. [`take`] resolves when every write on this core that may touch the range
//! has completed. Later writes are parked before they start, and are checked again by [`release`]. Parked commands run
//! before the next holder. Locks are independent of queues, so they also apply to queues that connect later. Without
//! locks, a command only checks one flag of its namespace.
//!
//! *Failures.* Locking has a timeout. The number of parked commands is bounded by the queue depths.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

use futures::future::join_all;
use nvme_wire::command::Fuse;
use nvme_wire::{IoCommand, Sqe};

use super::poll_group::{self, IoQueue};
use super::queues::QueueKey;
use crate::reactor::Core;
use crate::reactor::driver::{NANOS_PER_S, Nanos};
use crate::reactor::wait::Waiters;

/// Timeout for locking a range on one core.
const TAKE_NS: Nanos = 10 * NANOS_PER_S;

/// A block range of a namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Span {
    pub subsystem: u64,
    pub nsid: u32,
    pub blocks: Range<u64>,
}

impl Span {
    /// The blocks that a command may write without taking a lock itself. A command with a range list covers the whole
    /// namespace.
    fn written_by(subsystem: u64, sqe: &Sqe) -> Option<Self> {
        let blocks = match IoCommand::parse(sqe).ok().filter(|_| sqe.fuse() == Fuse::Normal)? {
            IoCommand::Write(range) | IoCommand::WriteUncorrectable(range) | IoCommand::WriteZeroes { range, .. } => {
                range.slba..range.end()?
            }
            IoCommand::DatasetManagement { deallocate: true, .. } | IoCommand::Copy { .. } => 0..u64::MAX,
            _ => return None,
        };
        Some(Self { subsystem, nsid: sqe.nsid.get(), blocks })
    }

    fn overlaps(&self, other: &Self) -> bool {
        (self.subsystem, self.nsid) == (other.subsystem, other.nsid)
            && self.blocks.start < other.blocks.end
            && other.blocks.start < self.blocks.end
    }
}

/// Identifies a lock by the queue and slot of its command.
pub type Holder = (QueueKey, u16);

struct Parked {
    queue: Rc<IoQueue>,
    slot: u16,
    span: Span,
}

#[derive(Default)]
struct RangeLocks {
    held: RefCell<Vec<(Holder, Span)>>,
    parked: RefCell<Vec<Parked>>,
    changed: Waiters,
}

impl RangeLocks {
    fn covers(&self, span: &Span) -> bool {
        self.held.borrow().iter().any(|(_, held)| held.overlaps(span))
    }
}

/// Whether any range of a namespace is locked on this core.
pub fn has_any(core: &Core, subsystem: u64, nsid: u32) -> bool {
    core.local(RangeLocks::default).covers(&Span { subsystem, nsid, blocks: 0..u64::MAX })
}

/// Locks a range on this core. Returns false on timeout. The caller must call [`release`] in either case.
pub async fn take(core: Core, holder: Holder, span: Span) -> bool {
    let holds = core.local(RangeLocks::default);
    let is_free = || !holds.covers(&span) && !holds.parked.borrow().iter().any(|parked| parked.span.overlaps(&span));
    let taking = async {
        holds.changed.until(is_free).await;
        holds.held.borrow_mut().push((holder, span.clone()));
        poll_group::set_range_locked(&core, span.subsystem, span.nsid, true);
        let writes = |sqe: &Sqe| Span::written_by(span.subsystem, sqe).is_some_and(|written| written.overlaps(&span));
        let queues = poll_group::queues_of(&core, span.subsystem);
        let running: Vec<_> = queues.iter().filter_map(|queue| queue.when_ended(writes)).collect();
        join_all(running).await;
    };
    core.timeout(TAKE_NS, taking).await.is_some()
}

/// Unlocks the holder's range, if it is locked.
pub fn release(core: &Core, holder: Holder) {
    let holds = core.local(RangeLocks::default);
    let Some((_, span)) = holds.held.borrow_mut().extract_if(.., |(by, _)| *by == holder).next() else { return };
    poll_group::set_range_locked(core, span.subsystem, span.nsid, has_any(core, span.subsystem, span.nsid));
    let freed: Vec<Parked> = holds.parked.borrow_mut().extract_if(.., |parked| parked.span.overlaps(&span)).collect();
    for Parked { queue, slot, .. } in freed {
        super::io::execute(&queue, core, slot);
    }
    holds.changed.wake();
}

/// Parks the command in `slot` if it may write to a locked range.
#[cold]
pub fn parks(core: &Core, queue: &Rc<IoQueue>, slot: u16) -> bool {
    let holds = core.local(RangeLocks::default);
    let span = Span::written_by(queue.table.subsystem, queue.conn.session().sqe(slot));
    let Some(span) = span.filter(|span| holds.covers(span)) else { return false };
    holds.parked.borrow_mut().push(Parked { queue: Rc::clone(queue), slot, span });
    true
}

/// Removes the parked commands of a queue, or only the one in `slot`. The caller must complete them.
pub fn unpark(core: &Core, queue: QueueKey, slot: Option<u16>) -> Vec<u16> {
    let holds = core.local(RangeLocks::default);
    let meant = |parked: &mut Parked| parked.queue.key == queue && slot.is_none_or(|slot| slot == parked.slot);
    let slots = holds.parked.borrow_mut().extract_if(.., meant).map(|parked| parked.slot).collect();
    holds.changed.wake();
    slots
}
