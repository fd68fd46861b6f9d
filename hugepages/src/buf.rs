//! Handles to I/O buffers, and the aliasing contract.
//!
//! A [`Buf`] is a reference-counted handle to one buffer, and a [`BufSlice`] is a handle to part of one. Clones are
//! cheap (one atomic add) and share the bytes. The buffer returns to its pool when its last handle is dropped, on any
//! thread.
//!
//! # Write and read phases
//! A buffer is plain memory that is shared with the kernel.
//! 1. **Write phase.** The code that took the buffer is its only writer. It may fill the bytes itself, or lend the
//!    buffer to one kernel read (receive, disk read), and must then not touch it until that read has completed.
//! 2. **Read phase.** Passing a clone or slice to a replica or a socket ends the write phase. From then on all
//!    holders, and the kernel on their behalf, only read.
//! 3. The write phase begins again when only one handle is left, which [`Buf::get_mut`] checks.
//!
//! Code that submits a buffer to the kernel keeps a handle until it has seen the completion, even if the operation is
//! cancelled. The handle prevents the memory from being reused.
//!
//! Rules 1 and 2 protect the content, and memory safety does not depend on them: safe code that breaks them reads mixed
//! bytes (see [`Memory`]). Code that passes an address to the kernel is unsafe, and must keep its handle as described.
#![allow(unsafe_code)]

use std::alloc::{self, Layout};
use std::fmt;
use std::ops::{Bound, Deref, RangeBounds};
use std::process;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering, fence};

use crate::BUFFER_ALIGN;
use crate::crc::{Remembered, block_crcs};
use crate::memory::Memory;
use crate::pool::PoolInner;

/// Far beyond any real number of handles; reaching it means handles are leaked in a loop.
const MAX_REFERENCES: u32 = 1 << 30;

/// A counted handle to a buffer. Derefs to [`Memory`] for access to its bytes.
pub struct Buf {
    memory: Memory,
    home: Home,
}

/// A counted handle to a part of a buffer. Derefs to [`Memory`] for access to its bytes.
pub struct BufSlice {
    memory: Memory,
    buf: Buf,
    pub(crate) crcs: Remembered,
}

enum Home {
    /// All handles to one slot share one strong count of the pool's `Arc`. It is acquired with the slot and released
    /// with the last handle, so a clone costs one atomic operation instead of two.
    Pool {
        pool: NonNull<PoolInner>,
        slot: u32,
    },
    Heap(Arc<HeapBlock>),
    /// Part of a block whose remainder has other owners. This handle covers only its own memory.
    Part(Arc<HeapBlock>),
}

// SAFETY: the pool pointer comes from an `Arc` and `PoolInner` is `Sync`; the counts are atomic; the bytes are
// reached through `Memory`, which is `Send` and `Sync`.
unsafe impl Send for Buf {}
// SAFETY: as for `Send`; the shared methods read fields and atomics only.
unsafe impl Sync for Buf {}

impl Buf {
    /// Creates the first handle to a slot.
    ///
    /// # Safety
    /// The caller has just taken `slot` from the free list of `pool`, and `len` is at most the slot's capacity.
    pub(crate) unsafe fn from_pool(pool: Arc<PoolInner>, slot: u32, len: usize) -> Self {
        debug_assert!(len <= pool.capacity(slot), "the length must fit the slot");
        let was = pool.references(slot).swap(1, Ordering::Relaxed);
        debug_assert_eq!(was, 0, "a free slot has no handles");
        // SAFETY: the slot's range is inside the region, which the `Arc` kept by this handle keeps mapped; mapped
        // anonymous memory is initialised. The slot was free, so no reference to it is left.
        let memory = unsafe { Memory::new(pool.base().add(pool.offset(slot)), len) };
        // SAFETY: the pointer of an `Arc` is not null.
        let pool = unsafe { NonNull::new_unchecked(Arc::into_raw(pool).cast_mut()) };
        Self { memory, home: Home::Pool { pool, slot } }
    }

    /// Allocates a zeroed, 4096-aligned buffer outside any pool, for control paths and tests.
    ///
    /// # Panics
    /// If `len` exceeds the address space. Running out of memory aborts the process, as for any allocation.
    #[must_use]
    pub fn alloc_unpooled(len: usize) -> Self {
        let block = HeapBlock::new(len);
        // SAFETY: the block has at least `len` zeroed bytes and is kept alive by this handle.
        let memory = unsafe { Memory::new(block.ptr, len) };
        Self { memory, home: Home::Heap(Arc::new(block)) }
    }

    /// An unpooled buffer with a copy of `bytes`.
    #[must_use]
    pub fn copy_of(bytes: &[u8]) -> Self {
        let buf = Self::alloc_unpooled(bytes.len());
        buf.copy_from(bytes, 0);
        buf
    }

    /// A handle to a part of a block, see [`crate::Intake`].
    ///
    /// # Safety
    /// `memory` lies inside `block`.
    pub(crate) unsafe fn part_of(block: Arc<HeapBlock>, memory: Memory) -> Self {
        Self { memory, home: Home::Part(block) }
    }

    /// Maximum length for [`set_len`](Self::set_len), in bytes. It is a multiple of 4096, unless the buffer is part of
    /// an [`Intake`](crate::Intake).
    #[must_use]
    pub fn capacity(&self) -> usize {
        match &self.home {
            // SAFETY: this handle's share of the strong count keeps the pool alive.
            Home::Pool { pool, slot } => unsafe { pool.as_ref() }.capacity(*slot),
            Home::Heap(block) => block.layout.size(),
            Home::Part(_) => self.memory.len(),
        }
    }

    /// Changes the length that this handle sees; other handles keep theirs.
    ///
    /// # Panics
    /// When `len` is above [`capacity`](Self::capacity).
    pub fn set_len(&mut self, len: usize) {
        let capacity = self.capacity();
        assert!(len <= capacity, "length {len} does not fit a buffer of {capacity} bytes");
        let start = NonNull::new(self.memory.as_mut_ptr());
        if let Some(start) = start {
            // SAFETY: `start` is the first of the `capacity` bytes that this handle may access, and `len` does not
            // exceed `capacity`.
            self.memory = unsafe { Memory::new(start, len) };
        }
    }

    /// A handle to the bytes in `range`.
    ///
    /// # Panics
    /// When the range is not inside the buffer's length. [`try_slice`](Self::try_slice) does not.
    #[must_use]
    pub fn slice(&self, range: impl RangeBounds<usize>) -> BufSlice {
        slice_or_panic(&self.memory, self, &Remembered::Nothing, range)
    }

    /// A handle to the bytes in `range`, or `None` when the range is not inside the buffer's length.
    #[must_use]
    pub fn try_slice(&self, range: impl RangeBounds<usize>) -> Option<BufSlice> {
        try_slice(&self.memory, self, &Remembered::Nothing, range)
    }

    /// Converts the whole buffer into a [`BufSlice`] without changing the reference count.
    #[must_use]
    #[inline]
    pub fn into_slice(self) -> BufSlice {
        BufSlice { memory: self.memory.alias(), buf: self, crcs: Remembered::Nothing }
    }

    /// Fills the buffer with the concatenation of `parts`. The result keeps the CRCs that they remember.
    ///
    /// # Panics
    /// When the buffer's length is not the total length of the parts.
    #[must_use]
    pub fn gather(self, parts: &[BufSlice]) -> BufSlice {
        let mut at = 0;
        for part in parts {
            self.copy_from_memory(part, at);
            at += part.len();
        }
        assert_eq!(at, self.len(), "the parts must fill the buffer");
        let crcs = match parts {
            [part] => part.crcs.clone(),
            _ if parts.iter().all(|part| part.known_crcs().is_some()) => Remembered::new(block_crcs(parts)),
            _ => Remembered::Nothing,
        };
        BufSlice { crcs, ..self.into_slice() }
    }

    /// Whether this is the only handle to the buffer.
    #[must_use]
    pub fn is_unique(&self) -> bool {
        match &self.home {
            // Acquire pairs with the release of the handles that were dropped, so their accesses are over.
            Home::Pool { .. } => self.references().is_some_and(|count| count.load(Ordering::Acquire) == 1),
            Home::Heap(block) | Home::Part(block) => {
                Arc::strong_count(block) == 1 && {
                    fence(Ordering::Acquire);
                    true
                }
            }
        }
    }

    /// Borrows the bytes mutably if this is the only handle, so that nothing else reads or writes them.
    ///
    /// The kernel counts as a holder, because the submitter of a buffer keeps a handle until completion (see the
    /// module).
    ///
    /// No second handle can be created while the slice lives:
    /// ```compile_fail,E0502
    /// let mut buf = addax_hugepages::Buf::alloc_unpooled(8);
    /// let bytes = buf.get_mut().unwrap();
    /// buf.slice(..).fill(1);
    /// bytes[0] = 2;
    /// ```
    pub fn get_mut(&mut self) -> Option<&mut [u8]> {
        if !self.is_unique() {
            return None;
        }
        // SAFETY: this is the only handle and it is borrowed mutably, so no clone can appear while the slice lives.
        Some(unsafe { self.memory.as_mut_slice() })
    }

    /// Offset in bytes from the base of [`BufPool::region_iovec`](crate::BufPool::region_iovec); `None` for an
    /// unpooled buffer, which is not part of any registration.
    #[must_use]
    #[inline]
    pub fn registered_offset(&self) -> Option<usize> {
        match &self.home {
            // SAFETY: this handle's share of the strong count keeps the pool alive.
            Home::Pool { pool, slot } => Some(unsafe { pool.as_ref() }.offset(*slot)),
            Home::Heap(_) | Home::Part(_) => None,
        }
    }

    #[inline]
    pub(crate) fn pool_ptr(&self) -> Option<NonNull<PoolInner>> {
        match &self.home {
            Home::Pool { pool, .. } => Some(*pool),
            Home::Heap(_) | Home::Part(_) => None,
        }
    }

    #[inline]
    fn references(&self) -> Option<&AtomicU32> {
        match &self.home {
            // SAFETY: this handle's share of the strong count keeps the pool alive.
            Home::Pool { pool, slot } => Some(unsafe { pool.as_ref() }.references(*slot)),
            Home::Heap(_) | Home::Part(_) => None,
        }
    }
}

impl Clone for Buf {
    #[inline]
    fn clone(&self) -> Self {
        let home = match &self.home {
            Home::Pool { pool, slot } => {
                // Relaxed, because the new handle comes from one that keeps the slot taken anyway.
                let was = self.references().map_or(0, |count| count.fetch_add(1, Ordering::Relaxed));
                if was >= MAX_REFERENCES {
                    // A wrapped count would free a buffer that is in use, and recovery is impossible.
                    process::abort();
                }
                Home::Pool { pool: *pool, slot: *slot }
            }
            Home::Heap(block) => Home::Heap(Arc::clone(block)),
            Home::Part(block) => Home::Part(Arc::clone(block)),
        };
        Self { memory: self.memory.alias(), home }
    }
}

impl Drop for Buf {
    #[inline]
    fn drop(&mut self) {
        let Home::Pool { pool, slot } = self.home else {
            return;
        };
        let last = self.references().is_some_and(|count| count.fetch_sub(1, Ordering::Release) == 1);
        if last {
            // Pairs with the release of every other handle: their accesses come before the next user's.
            fence(Ordering::Acquire);
            // SAFETY: the pointer came from `Arc::into_raw` when the slot was taken, and only the last handle, this
            // one, takes that strong count back.
            let pool = unsafe { Arc::from_raw(pool.as_ptr().cast_const()) };
            pool.release_slot(slot);
        }
    }
}

impl Deref for Buf {
    type Target = Memory;

    fn deref(&self) -> &Memory {
        &self.memory
    }
}

impl fmt::Debug for Buf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Buf")
            .field("len", &self.len())
            .field("capacity", &self.capacity())
            .field("registered_offset", &self.registered_offset())
            .finish()
    }
}

impl BufSlice {
    /// A handle to the bytes in `range` of this slice.
    ///
    /// # Panics
    /// When the range is not inside the slice. [`try_slice`](Self::try_slice) does not.
    #[must_use]
    pub fn slice(&self, range: impl RangeBounds<usize>) -> BufSlice {
        slice_or_panic(&self.memory, &self.buf, &self.crcs, range)
    }

    /// A handle to the bytes in `range` of this slice, or `None` when the range is not inside it.
    #[must_use]
    pub fn try_slice(&self, range: impl RangeBounds<usize>) -> Option<BufSlice> {
        try_slice(&self.memory, &self.buf, &self.crcs, range)
    }

    /// Cuts the first `count` bytes off this slice and returns them.
    ///
    /// # Panics
    /// When the slice is shorter than `count`.
    #[must_use]
    pub fn split_to(&mut self, count: usize) -> BufSlice {
        let head = self.slice(..count);
        if let Some(rest) = self.memory.part(count, self.memory.len() - count) {
            self.crcs = self.crcs.part(count, rest.len());
            self.memory = rest;
        }
        head
    }

    /// The buffer this is a part of.
    #[must_use]
    pub fn buf(&self) -> &Buf {
        &self.buf
    }

    /// The bytes in place, when this is the only handle to the buffer; see [`Buf::get_mut`].
    ///
    /// The buffer cannot be reached while the slice lives:
    /// ```compile_fail,E0502
    /// let mut slice = addax_hugepages::Buf::alloc_unpooled(8).into_slice();
    /// let bytes = slice.get_mut().unwrap();
    /// slice.buf().fill(1);
    /// bytes[0] = 2;
    /// ```
    pub fn get_mut(&mut self) -> Option<&mut [u8]> {
        if !self.buf.is_unique() {
            return None;
        }
        self.crcs = Remembered::Nothing;
        // SAFETY: this is the only handle and it is borrowed mutably, so no clone can appear while the slice lives.
        Some(unsafe { self.memory.as_mut_slice() })
    }

    /// Offset in bytes of the first byte from the base of the pool's registration; see [`Buf::registered_offset`].
    #[must_use]
    #[inline]
    pub fn registered_offset(&self) -> Option<usize> {
        let inside = self.memory.as_ptr() as usize - self.buf.as_ptr() as usize;
        self.buf.registered_offset().map(|offset| offset + inside)
    }
}

impl Clone for BufSlice {
    #[inline]
    fn clone(&self) -> Self {
        Self { memory: self.memory.alias(), buf: self.buf.clone(), crcs: self.crcs.clone() }
    }
}

impl Deref for BufSlice {
    type Target = Memory;

    fn deref(&self) -> &Memory {
        &self.memory
    }
}

impl From<Buf> for BufSlice {
    fn from(buf: Buf) -> Self {
        buf.into_slice()
    }
}

impl fmt::Debug for BufSlice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BufSlice").field("len", &self.len()).field("buf", &self.buf).finish()
    }
}

fn try_slice(memory: &Memory, buf: &Buf, crcs: &Remembered, range: impl RangeBounds<usize>) -> Option<BufSlice> {
    let (start, end) = limits(&range, memory.len())?;
    let memory = memory.part(start, end.checked_sub(start)?)?;
    Some(BufSlice { crcs: crcs.part(start, memory.len()), memory, buf: buf.clone() })
}

fn slice_or_panic(memory: &Memory, buf: &Buf, crcs: &Remembered, range: impl RangeBounds<usize>) -> BufSlice {
    let bounds = (range.start_bound().cloned(), range.end_bound().cloned());
    match try_slice(memory, buf, crcs, bounds) {
        Some(slice) => slice,
        None => panic!("range {bounds:?} is outside a buffer of {} bytes", memory.len()),
    }
}

fn limits(range: &impl RangeBounds<usize>, len: usize) -> Option<(usize, usize)> {
    let start = match range.start_bound() {
        Bound::Included(&start) => start,
        Bound::Excluded(&before) => before.checked_add(1)?,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(&last) => last.checked_add(1)?,
        Bound::Excluded(&end) => end,
        Bound::Unbounded => len,
    };
    Some((start, end))
}

/// Tracks the handles to memory that belongs to another allocator, such as the buffers of SPDK's target.
pub struct Loan(Arc<HeapBlock>);

impl Default for Loan {
    fn default() -> Self {
        // The block is empty. Only its reference count is used.
        Self(Arc::new(HeapBlock { ptr: NonNull::dangling(), layout: Layout::new::<()>() }))
    }
}

impl Loan {
    /// Returns a handle to `len` bytes at `start`.
    ///
    /// # Safety
    /// The bytes are initialized. Until [`Self::is_returned`] is true, they stay allocated and are accessed only through
    /// handles of this loan.
    #[must_use]
    #[inline]
    pub unsafe fn lend(&self, start: NonNull<u8>, len: usize) -> BufSlice {
        // SAFETY: the caller keeps the bytes valid for as long as a handle exists.
        Buf { memory: unsafe { Memory::new(start, len) }, home: Home::Part(Arc::clone(&self.0)) }.into_slice()
    }

    /// Whether all handles have been dropped. The loan can then be used again.
    #[must_use]
    #[inline]
    pub fn is_returned(&self) -> bool {
        let returned = Arc::strong_count(&self.0) == 1;
        // Pairs with the release of the dropped handles, so their accesses are over.
        fence(Ordering::Acquire);
        returned
    }
}

/// Memory of an unpooled buffer.
pub(crate) struct HeapBlock {
    ptr: NonNull<u8>,
    layout: Layout,
}

// SAFETY: the block only owns its memory; it hands out no references.
unsafe impl Send for HeapBlock {}
// SAFETY: as for `Send`.
unsafe impl Sync for HeapBlock {}

impl HeapBlock {
    #[inline]
    pub(crate) fn ptr(&self) -> NonNull<u8> {
        self.ptr
    }

    pub(crate) fn new(len: usize) -> Self {
        let layout = len
            .max(1)
            .checked_next_multiple_of(BUFFER_ALIGN)
            .and_then(|size| Layout::from_size_align(size, BUFFER_ALIGN).ok())
            .unwrap_or_else(|| panic!("length {len} is more than the address space holds"));
        // SAFETY: the layout has a size above zero.
        let ptr = unsafe { alloc::alloc_zeroed(layout) };
        match NonNull::new(ptr) {
            Some(ptr) => Self { ptr, layout },
            None => alloc::handle_alloc_error(layout),
        }
    }
}

impl Drop for HeapBlock {
    fn drop(&mut self) {
        if self.layout.size() > 0 {
            // SAFETY: `new` allocated this with the same layout, and the last handle is gone.
            unsafe { alloc::dealloc(self.ptr.as_ptr(), self.layout) }
        }
    }
}
