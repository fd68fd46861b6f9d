//! Ranges of namespaces that nobody but their holder writes, on one data core. A fused command takes its range on every core.
//!
//! *Invariants.* Held ranges do not overlap. [`take`] is ready when every write of this core that may touch the range has completed;
//! later ones are parked, have not begun, and are looked at anew at [`release`]. Whoever is parked comes before the next holder. A hold
//! does not depend on queues: one that arrives later finds it. Without holds, a command pays for one look at its namespace.
//!
//! *When things fail.* Taking has a deadline. Parked commands are bounded by the depths of their queues.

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

/// How long a range is waited for on one core.
const TAKE_NS: Nanos = 10 * NANOS_PER_S;

/// Blocks of a namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Span {
    pub subsystem: u64,
    pub nsid: u32,
    pub blocks: Range<u64>,
}

impl Span {
    /// What a command may write without a hold of its own; for a list of ranges, everything.
    fn written_by(subsystem: u64, sqe: &Sqe) -> Option<Self> {
        let blocks = match IoCommand::parse(sqe).ok().filter(|_| sqe.fuse() == Fuse::Normal)? {
            IoCommand::Write(range) | IoCommand::WriteZeroes { range, .. } => range.slba..range.end()?,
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

/// Names a hold: the queue and slot of its command.
pub type Holder = (QueueKey, u16);

struct Parked {
    queue: Rc<IoQueue>,
    slot: u16,
    span: Span,
}

#[derive(Default)]
struct Holds {
    held: RefCell<Vec<(Holder, Span)>>,
    parked: RefCell<Vec<Parked>>,
    changed: Waiters,
}

impl Holds {
    fn covers(&self, span: &Span) -> bool {
        self.held.borrow().iter().any(|(_, held)| held.overlaps(span))
    }
}

/// Whether any range of a namespace is held on this core.
pub fn has_any(core: &Core, subsystem: u64, nsid: u32) -> bool {
    core.local(Holds::default).covers(&Span { subsystem, nsid, blocks: 0..u64::MAX })
}

/// Takes a range on this core; false when that took too long. [`release`] must follow either way.
pub async fn take(core: Core, holder: Holder, span: Span) -> bool {
    let holds = core.local(Holds::default);
    let is_free = || !holds.covers(&span) && !holds.parked.borrow().iter().any(|parked| parked.span.overlaps(&span));
    let taking = async {
        holds.changed.until(is_free).await;
        holds.held.borrow_mut().push((holder, span.clone()));
        poll_group::set_held(&core, span.subsystem, span.nsid, true);
        let writes = |sqe: &Sqe| Span::written_by(span.subsystem, sqe).is_some_and(|written| written.overlaps(&span));
        let queues = poll_group::queues_of(&core, span.subsystem);
        let running: Vec<_> = queues.iter().filter_map(|queue| queue.when_ended(writes)).collect();
        join_all(running).await;
    };
    core.timeout(TAKE_NS, taking).await.is_some()
}

/// Gives a range back, if it was taken.
pub fn release(core: &Core, holder: Holder) {
    let holds = core.local(Holds::default);
    let Some((_, span)) = holds.held.borrow_mut().extract_if(.., |(by, _)| *by == holder).next() else { return };
    poll_group::set_held(core, span.subsystem, span.nsid, has_any(core, span.subsystem, span.nsid));
    let freed: Vec<Parked> = holds.parked.borrow_mut().extract_if(.., |parked| parked.span.overlaps(&span)).collect();
    for Parked { queue, slot, .. } in freed {
        super::io::execute(&queue, core, slot);
    }
    holds.changed.wake();
}

/// Parks the command in `slot` if it may write what is held.
#[cold]
pub fn parks(core: &Core, queue: &Rc<IoQueue>, slot: u16) -> bool {
    let holds = core.local(Holds::default);
    let span = Span::written_by(queue.table.subsystem, queue.conn.session().sqe(slot));
    let Some(span) = span.filter(|span| holds.covers(span)) else { return false };
    holds.parked.borrow_mut().push(Parked { queue: Rc::clone(queue), slot, span });
    true
}

/// Takes out the parked commands of a queue, or the one in `slot`; the caller answers them.
pub fn unpark(core: &Core, queue: QueueKey, slot: Option<u16>) -> Vec<u16> {
    let holds = core.local(Holds::default);
    let meant = |parked: &mut Parked| parked.queue.key == queue && slot.is_none_or(|slot| slot == parked.slot);
    let slots = holds.parked.borrow_mut().extract_if(.., meant).map(|parked| parked.slot).collect();
    holds.changed.wake();
    slots
}
