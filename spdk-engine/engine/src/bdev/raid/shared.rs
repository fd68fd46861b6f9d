//! The RAID state that all cores share, published atomically.
//!
//! The control core changes a [`Layout`], publishes it in [`Shared`], and then makes every core apply it
//! ([`super::core_raid::CoreRaid::apply`]). A channel that is opened in between starts from the published layout.
//!
//! *Invariants.* The generation distinguishes a slot's member from earlier members of the same slot. Only the control
//! core publishes, and it does not await between reading and publishing a layout.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use smallvec::SmallVec;

use crate::bdev::registry::Entry;

/// Identifies a member uniquely, even if its slot is reused later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct MemberId {
    pub slot: u8,
    /// Unique among all members of all RAIDs in this process.
    pub generation: u64,
}

/// A member as cores use it.
#[derive(Debug, Clone)]
pub struct Member {
    pub id: MemberId,
    pub entry: Arc<Entry>,
    /// First block of the data on the member.
    pub data_offset: u64,
}

/// Blocks matching I/O until it is released.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hold {
    pub id: u64,
    pub what: Held,
}

/// The I/O that a hold blocks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Held {
    /// I/O that overlaps these blocks.
    Range(Range<u64>),
    /// All I/O, including flushes and resets.
    Everything,
}

/// The current I/O routing of a RAID.
#[derive(Debug, Clone, Default)]
pub struct Layout {
    /// The members by slot, including the rebuild target.
    pub members: Vec<Option<Member>>,
    /// The slot being rebuilt.
    pub target: Option<u8>,
    /// First block that the slot being rebuilt does not have yet.
    pub boundary: u64,
    pub holds: SmallVec<[Hold; 2]>,
}

/// One raid, as all cores share it.
#[derive(Debug)]
pub struct Shared {
    /// Unique within the process.
    pub id: u64,
    pub name: String,
    pub block_size: u32,
    num_blocks: AtomicU64,
    layout: Mutex<Arc<Layout>>,
}

/// Allocates a unique ID for a RAID, member or hold.
pub fn next_number() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

impl Shared {
    /// A raid of `num_blocks` blocks over `members`.
    #[must_use]
    pub fn new(name: String, block_size: u32, num_blocks: u64, members: Vec<Option<Member>>) -> Arc<Self> {
        let layout = Layout { members, ..Layout::default() };
        Arc::new(Self {
            id: next_number(),
            name,
            block_size,
            num_blocks: AtomicU64::new(num_blocks),
            layout: Mutex::new(Arc::new(layout)),
        })
    }

    /// Size in blocks.
    #[must_use]
    pub fn num_blocks(&self) -> u64 {
        self.num_blocks.load(Ordering::Relaxed)
    }

    /// Changes the size.
    pub fn set_num_blocks(&self, blocks: u64) {
        self.num_blocks.store(blocks, Ordering::Relaxed);
    }

    /// The published layout.
    #[must_use]
    pub fn layout(&self) -> Arc<Layout> {
        Arc::clone(&self.layout.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Publishes a change; on the control core only.
    pub fn publish(&self, change: impl FnOnce(&mut Layout)) {
        let mut published = self.layout.lock().unwrap_or_else(PoisonError::into_inner);
        change(Arc::make_mut(&mut published));
    }
}
