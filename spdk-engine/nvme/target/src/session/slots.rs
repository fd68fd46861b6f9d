//! Commands of one queue, by slot.
//!
//! *Invariants.* A slot is in use from the arrival of its command until its response is queued. Slot numbers are below
//! the queue depth; the transfer tag of a slot is its number plus one.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use addax_hugepages::BufSlice;
use nvme_wire::command::Direction;
use nvme_wire::{Sqe, Status};

/// The processing stage of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    Free,
    /// Waits for a buffer.
    Starved,
    /// An R2T was sent; its data is being received.
    Receiving,
    /// Dispatched to the owner of the session.
    Executing,
}

/// One command.
#[derive(Debug)]
pub struct Slot {
    pub sqe: Sqe,
    pub stage: Stage,
    pub direction: Direction,
    /// Bytes of the transfer.
    pub len: u32,
    /// Bytes received so far.
    pub received: u32,
    pub data: Option<BufSlice>,
    /// Whether its data uses a pool buffer.
    pub pooled: bool,
    /// Whether that buffer belongs to the large class.
    is_large: bool,
    /// The status, if it is determined before the command executes.
    pub early_status: Option<Status>,
    /// Seconds for which it has waited for the host.
    pub waited_s: u8,
    /// Microseconds for which it has waited for its share of a disk.
    pub queued_micros: u32,
}

impl Slot {
    fn free() -> Self {
        Self {
            sqe: Sqe::default(),
            stage: Stage::Free,
            direction: Direction::None,
            len: 0,
            received: 0,
            data: None,
            pooled: false,
            is_large: false,
            early_status: None,
            waited_s: 0,
            queued_micros: 0,
        }
    }
}

/// Numbers of small and large pool buffers that the commands of one controller hold, in all its queues.
#[derive(Debug, Clone, Default)]
pub struct HeldBuffers(Arc<[AtomicU32; 2]>);

impl HeldBuffers {
    fn of(&self, is_large: bool) -> &AtomicU32 {
        &self.0[usize::from(is_large)]
    }
}

/// The table of slots.
#[derive(Debug)]
pub struct Slots {
    table: Vec<Slot>,
    free: Vec<u16>,
    depth: usize,
    /// Number of commands whose data uses a pool buffer.
    pooled: u32,
    held: HeldBuffers,
}

impl Drop for Slots {
    fn drop(&mut self) {
        self.share_count(HeldBuffers::default());
    }
}

impl Slots {
    pub fn new(depth: u16) -> Self {
        Self { table: Vec::new(), free: Vec::new(), depth: usize::from(depth), pooled: 0, held: HeldBuffers::default() }
    }

    /// Counts the buffers of these commands in `held` from now on.
    pub fn share_count(&mut self, held: HeldBuffers) {
        for slot in self.table.iter().filter(|slot| slot.pooled) {
            self.held.of(slot.is_large).fetch_sub(1, Relaxed);
            held.of(slot.is_large).fetch_add(1, Relaxed);
        }
        self.held = held;
    }

    /// Changes how many commands may be outstanding.
    pub fn set_depth(&mut self, depth: u16) {
        self.depth = usize::from(depth);
    }

    /// Commands outstanding.
    pub fn in_use(&self) -> usize {
        self.table.len() - self.free.len()
    }

    /// A slot for a command; `None` when the host has exceeded the queue depth.
    pub fn take(&mut self, sqe: &Sqe) -> Option<u16> {
        if self.in_use() >= self.depth {
            return None;
        }
        let index = self.free.pop().unwrap_or_else(|| {
            self.table.push(Slot::free());
            (self.table.len() - 1) as u16
        });
        let slot = self.get_mut(index);
        slot.direction = sqe.direction();
        slot.sqe = *sqe;
        slot.stage = Stage::Executing;
        slot.len = 0;
        slot.received = 0;
        slot.early_status = None;
        Some(index)
    }

    /// Frees a slot.
    pub fn release(&mut self, index: u16) {
        let slot = self.get_mut(index);
        if slot.stage != Stage::Free {
            slot.stage = Stage::Free;
            slot.data = None;
            if std::mem::take(&mut slot.pooled) {
                let is_large = slot.is_large;
                self.pooled -= 1;
                self.held.of(is_large).fetch_sub(1, Relaxed);
            }
            self.free.push(index);
        }
    }

    pub fn get(&self, index: u16) -> &Slot {
        &self.table[usize::from(index)]
    }

    pub fn get_mut(&mut self, index: u16) -> &mut Slot {
        &mut self.table[usize::from(index)]
    }

    /// Gives a command the buffer for its data.
    pub fn give(&mut self, index: u16, data: BufSlice, is_large: bool) {
        let slot = self.get_mut(index);
        slot.data = Some(data);
        slot.pooled = true;
        slot.is_large = is_large;
        self.pooled += 1;
        self.held.of(is_large).fetch_add(1, Relaxed);
    }

    /// Whether the controller holds more buffers of a class than remain `free` for others. A queue that holds no buffer
    /// may always take one, so that the other queues of its controller cannot starve it.
    pub fn has_its_share(&self, is_large: bool, free: u32) -> bool {
        self.pooled > 0 && self.held.of(is_large).load(Relaxed) > free
    }

    /// The slot of a transfer tag.
    pub fn by_tag(&self, tag: u16) -> Option<u16> {
        let index = tag.checked_sub(1)?;
        let slot = self.table.get(usize::from(index))?;
        (slot.stage != Stage::Free).then_some(index)
    }

    /// Adds one second to each command that is waiting for the host, and returns the longest wait.
    pub fn age(&mut self) -> u8 {
        let waiting = self.table.iter_mut().filter(|slot| slot.stage == Stage::Receiving);
        waiting.fold(0, |longest, slot| {
            slot.waited_s = slot.waited_s.saturating_add(1);
            longest.max(slot.waited_s)
        })
    }

    /// Slots in use.
    pub fn used(&self) -> impl Iterator<Item = (u16, &Slot)> {
        self.table.iter().enumerate().filter(|(_, s)| s.stage != Stage::Free).map(|(i, s)| (i as u16, s))
    }
}
