//! Tracks the in-flight requests of a ring, in shared memory that the peer keeps for the next process.
//!
//! *Why.* Requests complete out of order, so the two indices of a ring do not identify the open ones. The layout is the
//! protocol's "Inflight I/O tracking" for split rings, with batches of one.
//!
//! *Invariants.* Wherever the process crashes, [`Inflight::recover`] returns exactly the requests that were taken and
//! are not in the used ring. So the next available index is the used index plus their count. Nothing that is read from
//! this memory is trusted.

use std::sync::atomic::Ordering::{Acquire, Release};

use vm_memory::{AtomicAccess, Bytes, GuestAddress, GuestMemoryError, GuestMemoryMmap};

use super::blk::QUEUE_SIZE_MAX;

const VERSION_AT: u64 = 8;
const SIZE_AT: u64 = 10;
const LAST_HEAD_AT: u64 = 12;
const USED_AT: u64 = 14;
const ENTRY_BYTES: u64 = 16;
const ORDER_AT: u64 = 8;
const VERSION: u16 = 1;

/// Bytes reserved per ring, regardless of the size that the guest chooses.
pub const RING_BYTES: u64 = (ENTRY_BYTES * (1 + QUEUE_SIZE_MAX as u64)).next_multiple_of(64);

type Result<T> = std::result::Result<T, GuestMemoryError>;

/// The in-flight log of one ring.
#[derive(Debug)]
pub struct Inflight {
    area: GuestMemoryMmap,
    start: u64,
    /// Requests taken so far.
    count: u64,
}

fn entry(head: u16) -> u64 {
    ENTRY_BYTES * (1 + u64::from(head))
}

impl Inflight {
    /// The log of ring `index`, in an area that starts at address 0.
    pub fn new(area: GuestMemoryMmap, index: u32) -> Self {
        Self { area, start: u64::from(index) * RING_BYTES, count: 0 }
    }

    fn get<T: AtomicAccess>(&self, at: u64) -> Result<T> {
        self.area.load(GuestAddress(self.start + at), Acquire)
    }

    fn put<T: AtomicAccess>(&self, at: u64, value: T) -> Result<()> {
        self.area.store(value, GuestAddress(self.start + at), Release)
    }

    /// Returns the open heads, oldest first, of a ring with `size` entries and used index `used`. If the log is new or
    /// belongs to another ring, initializes it and returns `None`.
    pub fn recover(&mut self, size: u16, used: u16) -> Result<Option<Vec<u16>>> {
        let behind = used.wrapping_sub(self.get(USED_AT)?);
        if self.get::<u16>(VERSION_AT)? != VERSION || self.get::<u16>(SIZE_AT)? != size || behind > 1 {
            self.put(VERSION_AT, 0_u16)?;
            (0..size).try_for_each(|head| self.put(entry(head), 0_u8))?;
            self.put(SIZE_AT, size)?;
            self.put(USED_AT, used)?;
            return self.put(VERSION_AT, VERSION).map(|()| None);
        }
        if behind == 1 {
            self.answered(self.get::<u16>(LAST_HEAD_AT)? % size, used)?;
        }
        let mut open = Vec::new();
        for head in 0..size {
            if self.get::<u8>(entry(head))? != 0 {
                open.push((self.get::<u64>(entry(head) + ORDER_AT)?, head));
            }
        }
        open.sort_unstable();
        self.count = open.last().map_or(0, |(order, _)| *order);
        Ok(Some(open.into_iter().map(|(_, head)| head).collect()))
    }

    /// Marks a request as in flight. Call this before processing the request.
    pub fn taken(&mut self, head: u16) -> Result<()> {
        self.count = self.count.wrapping_add(1);
        self.put(entry(head) + ORDER_AT, self.count)?;
        self.put(entry(head), 1_u8)
    }

    /// Call this before adding a request to the used ring.
    pub fn answering(&self, head: u16) -> Result<()> {
        self.put(LAST_HEAD_AT, head)
    }

    /// Call this after adding a request to the used ring, with the new used index.
    pub fn answered(&self, head: u16, used: u16) -> Result<()> {
        self.put(entry(head), 0_u8)?;
        self.put(USED_AT, used)
    }
}
