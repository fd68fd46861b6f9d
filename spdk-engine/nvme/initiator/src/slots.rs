//! Command slots of one queue pair, and their command IDs.
//!
//! *Invariants.* A command ID consists of the slot index and, in the upper bits, the slot's generation, which changes
//! with every use. A late or duplicate response therefore refers to a nonexistent command, and is detected as a
//! protocol error instead of completing another command.

use engine_reactor::driver::Nanos;

use super::data::Data;

/// Maximum number of slots per queue pair. It leaves enough of the 16 bits for the generation.
pub const MAX_SLOTS: u16 = 4096;

/// An outstanding command.
#[derive(Debug)]
pub struct Busy {
    /// The submitter's tag.
    pub tag: u64,
    /// Deadline, or `Nanos::MAX` for none.
    pub deadline: Nanos,
    pub data: Data,
    /// Bytes of data.
    pub len: u32,
    /// Number of bytes received or queued for sending.
    pub moved: u32,
    /// Whether any of its data had a digest mismatch.
    pub corrupt: bool,
}

#[derive(Debug, Default)]
struct Slot {
    generation: u16,
    busy: Option<Busy>,
}

/// The command slots. See the module documentation.
#[derive(Debug)]
pub struct Slots {
    slots: Vec<Slot>,
    free: Vec<u16>,
    index_bits: u32,
    /// Outstanding commands that have a deadline.
    timed: usize,
}

impl Slots {
    /// `depth` slots, at least 1 and at most [`MAX_SLOTS`].
    #[must_use]
    pub fn new(depth: u16) -> Self {
        let depth = depth.clamp(1, MAX_SLOTS);
        Self {
            slots: (0..depth).map(|_| Slot::default()).collect(),
            free: (0..depth).rev().collect(),
            index_bits: u16::BITS - (depth - 1).leading_zeros(),
            timed: 0,
        }
    }

    /// Slots that are free.
    #[must_use]
    pub fn free(&self) -> usize {
        self.free.len()
    }

    /// Commands outstanding.
    #[must_use]
    pub fn used(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Allocates a slot and returns its command ID. Returns the command if no slot is free.
    pub fn take(&mut self, busy: Busy) -> Result<u16, Busy> {
        let Some(index) = self.free.pop() else { return Err(busy) };
        self.timed += usize::from(busy.deadline != Nanos::MAX);
        let slot = &mut self.slots[usize::from(index)];
        slot.busy = Some(busy);
        Ok(slot.generation << self.index_bits | index)
    }

    fn index(&self, cid: u16) -> Option<usize> {
        let index = cid & ((1u32 << self.index_bits) - 1) as u16;
        let slot = self.slots.get(usize::from(index))?;
        (slot.busy.is_some() && slot.generation << self.index_bits | index == cid).then_some(usize::from(index))
    }

    /// Looks up an outstanding command by ID.
    #[must_use]
    pub fn get(&self, cid: u16) -> Option<&Busy> {
        self.slots[self.index(cid)?].busy.as_ref()
    }

    /// Mutable version of [`Self::get`].
    pub fn get_mut(&mut self, cid: u16) -> Option<&mut Busy> {
        let index = self.index(cid)?;
        self.slots[index].busy.as_mut()
    }

    /// Frees a command's slot and returns the command.
    pub fn end(&mut self, cid: u16) -> Option<Busy> {
        let index = self.index(cid)?;
        let slot = &mut self.slots[index];
        let busy = slot.busy.take()?;
        slot.generation = slot.generation.wrapping_add(1);
        self.timed -= usize::from(busy.deadline != Nanos::MAX);
        self.free.push(index as u16);
        Some(busy)
    }

    /// Whether some command has a deadline.
    #[must_use]
    pub fn has_deadlines(&self) -> bool {
        self.timed > 0
    }

    /// Whether any command's deadline has passed at `now`.
    #[must_use]
    pub fn expired(&self, now: Nanos) -> bool {
        self.timed > 0 && self.slots.iter().filter_map(|s| s.busy.as_ref()).any(|b| b.deadline <= now)
    }
}
