//! A receive buffer whose earlier bytes can be shared while later bytes are still being received.
//!
//! *What it is.* A connection receives into [`Intake::room`], parses the received bytes ([`Intake::bytes`]), and shares
//! parts of them as reference-counted [`BufSlice`]s ([`Intake::share`]) without copying them.
//!
//! *Invariants.* Bytes below `shared` belong to the slices, which may also write them. The intake forms no reference to those
//! bytes until all slices are dropped ([`Intake::restart`] checks that). The bytes from `shared` on belong to the intake alone. A slice
//! covers only its own bytes, and gives no access to the rest of the buffer.
#![allow(unsafe_code)]

use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

use crate::buf::{Buf, BufSlice, HeapBlock};
use crate::memory::Memory;

/// A receive buffer with shareable parts; see the module documentation.
pub struct Intake {
    block: Arc<HeapBlock>,
    len: usize,
    /// Length of the prefix that shared slices may reference.
    shared: usize,
}

impl std::fmt::Debug for Intake {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Intake").field("len", &self.len).field("shared", &self.shared).finish_non_exhaustive()
    }
}

impl Intake {
    /// A zeroed buffer of `len` bytes.
    #[must_use]
    pub fn new(len: usize) -> Self {
        Self { block: Arc::new(HeapBlock::new(len)), len, shared: 0 }
    }

    /// Bytes of the buffer.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the buffer has zero length.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    #[inline]
    fn base(&self) -> NonNull<u8> {
        self.block.ptr()
    }

    /// The writable bytes from `start` on. `start` must not be inside the shared prefix.
    ///
    /// # Panics
    /// If `start` lies in the shared part or beyond the end.
    pub fn room(&mut self, start: usize) -> &mut [u8] {
        assert!(start >= self.shared && start <= self.len, "byte {start} of {} ({} shared)", self.len, self.shared);
        // SAFETY: the range lies in the block, which this handle keeps alive, and is initialised (the block began as
        // zeroes). No other handle reaches beyond `shared`, so this is its only user while the borrow lasts.
        unsafe { std::slice::from_raw_parts_mut(self.base().as_ptr().add(start), self.len - start) }
    }

    /// The bytes of a range that has not been shared.
    ///
    /// Nothing can be shared while the result lives:
    /// ```compile_fail,E0502
    /// let mut intake = addax_hugepages::Intake::new(8);
    /// let bytes = intake.bytes(0, 8);
    /// intake.share(0, 8).fill(1);
    /// assert_eq!(bytes[0], 0);
    /// ```
    ///
    /// # Panics
    /// When the range begins in the shared part or ends beyond the end.
    #[must_use]
    #[inline]
    pub fn bytes(&self, from: usize, to: usize) -> &[u8] {
        if !(self.shared <= from && from <= to && to <= self.len) {
            self.out_of_range(from, to);
        }
        // SAFETY: the range lies in the block and is initialised. No slice reaches beyond `shared`, and the methods that write or
        // share take `&mut self`, so nothing writes to the range while the borrow lasts.
        unsafe { std::slice::from_raw_parts(self.base().as_ptr().add(from), to - from) }
    }

    /// Kept out of line, because [`Self::bytes`] runs several times for each command.
    #[cold]
    fn out_of_range(&self, from: usize, to: usize) -> ! {
        panic!("bytes {from} to {to} of {} ({} shared)", self.len, self.shared)
    }

    /// Shares a range. Until the next restart, the intake neither reads nor writes any byte before `to`.
    ///
    /// # Panics
    /// When the range lies beyond the end.
    #[must_use]
    pub fn share(&mut self, from: usize, to: usize) -> BufSlice {
        assert!(from <= to && to <= self.len, "bytes {from} to {to} of {}", self.len);
        self.shared = self.shared.max(to);
        // SAFETY: the range lies in the block, which the new handle keeps alive, and is initialised. It is now below `shared`, so
        // the intake forms no reference to it while the handle lives, and `&mut self` has ended all earlier references.
        unsafe { Buf::part_of(Arc::clone(&self.block), Memory::new(self.base().add(from), to - from)) }.into_slice()
    }

    /// Whether any shared slice is still alive.
    #[must_use]
    pub fn is_held(&self) -> bool {
        let held = Arc::strong_count(&self.block) > 1;
        if !held {
            // Pairs with the release of the handles that were dropped: their accesses are over.
            fence(Ordering::Acquire);
        }
        held
    }

    /// Restarts at the front of the buffer. Returns false, without any change, while shared slices are alive.
    pub fn restart(&mut self) -> bool {
        if self.shared > 0 && self.is_held() {
            return false;
        }
        self.shared = 0;
        true
    }

    /// Moves an unshared range to the front and restarts there. Use it for a partial message whose remainder would not
    /// fit. Returns false, without any change, while shared slices are alive.
    ///
    /// # Panics
    /// If the range lies beyond the end.
    pub fn restart_with(&mut self, from: usize, to: usize) -> bool {
        if !self.restart() {
            return false;
        }
        self.room(0).copy_within(from..to, 0);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_keep_their_bytes_while_the_rest_is_filled() {
        let mut intake = Intake::new(64);
        intake.room(0)[..8].copy_from_slice(b"capsule1");
        let first = intake.share(4, 8);
        intake.room(8)[..4].copy_from_slice(b"next");
        let second = intake.share(8, 12);
        assert_eq!((first.to_vec(), second.to_vec()), (b"ule1".to_vec(), b"next".to_vec()));
        assert!(!intake.restart() && intake.is_held());
        drop(first);
        assert!(!intake.restart_with(8, 12));
        drop(second);
        assert!(intake.restart_with(8, 12));
        assert_eq!(intake.bytes(0, 4), b"next");
    }

    #[test]
    fn a_part_leads_to_nothing_beyond_it() {
        let mut intake = Intake::new(4096);
        let part = intake.share(100, 200);
        assert_eq!((part.len(), part.buf().len(), part.buf().capacity()), (100, 100, 100));
        assert_eq!(part.registered_offset(), None);
        let mut own = part.buf().clone();
        assert!(std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| own.set_len(101))).is_err());
        let mut part = part;
        assert!(part.get_mut().is_none(), "the intake and the clone hold the block too");
    }

    #[test]
    #[should_panic(expected = "bytes 19 to 30 of 64 (20 shared)")]
    fn bytes_that_a_slice_can_change_cannot_be_borrowed() {
        let mut intake = Intake::new(64);
        let _part = intake.share(10, 20);
        assert_eq!(intake.bytes(20, 30), [0; 10]);
        let _ = intake.bytes(19, 30);
    }

    #[test]
    #[should_panic(expected = "byte 10 of 64 (20 shared)")]
    fn what_is_shared_is_not_written() {
        let mut intake = Intake::new(64);
        let _part = intake.share(0, 20);
        let _ = intake.room(10);
    }
}
