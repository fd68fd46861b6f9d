//! Reads and overwrites with checksums, on the submitting core (ADR 80).
//!
//! *Flow.* A write announces its checksums before it is submitted, and records them before it completes. If [`Rhythm`] expects a
//! flush, the log is written concurrently with the data, so that the flush finds nothing waiting (ADR 107). A read fetches
//! the missing pages of the table together with its data, and is verified when both have arrived.
//!
//! *Invariants.* This path only confirms data. The owner core repeats a read that is not confirmed, and performs all I/O
//! that is not aligned to whole blocks or for which the log has no room.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;

use addax_hugepages::{BufSlice, CRC_BLOCK_BYTES, block_crcs};
use engine_bdev::{Bufs, Io, IoOp, IoStatus};
use engine_reactor::Core;
use lvol_core::checksums::{BLOCK, Fetch, Recording, Sum};
use nvme_wire::Status;
use smallvec::SmallVec;

use super::channel::ChannelState;
use super::owner;

/// Maximum number of writes between two flushes that count as one commit.
const COMMIT_WRITES_MAX: u32 = 32;

/// Predicts that a channel's next flush follows as many writes as its previous one.
#[derive(Default)]
pub(super) struct Rhythm {
    expected: Cell<u32>,
    written: Cell<u32>,
}

impl Rhythm {
    /// Counts a write. If it is part of an expected commit, returns the number of writes that should still follow it.
    fn count_write(&self) -> Option<u32> {
        self.written.update(|written| written.saturating_add(1));
        self.expected.get().checked_sub(self.written.get())
    }

    pub(super) fn count_flush(&self) {
        match self.written.take() {
            0 => {}
            written @ ..=COMMIT_WRITES_MAX => self.expected.set(written),
            _ => self.expected.set(0),
        }
    }
}

/// A part of an I/O that is contiguous on the base device.
pub(super) struct Part {
    /// Position in the I/O, in blocks of [`BLOCK`] bytes.
    within: Range<usize>,
    /// First such block on the device.
    first: u64,
}

impl Part {
    fn blocks(&self) -> Range<u64> {
        self.first..self.first + self.within.len() as u64
    }
}

/// The work on checksums that remains when the disk I/O has completed.
#[derive(Default)]
pub(super) struct Check {
    parts: SmallVec<[Part; 2]>,
    /// The pages of the table that must be read, with their buffers.
    pub(super) fetches: SmallVec<[(Fetch, BufSlice); 1]>,
}

/// Computes the checksum of each whole block.
fn sums_of(bufs: &Bufs) -> SmallVec<[Sum; 32]> {
    const { assert!(BLOCK as usize == CRC_BLOCK_BYTES) };
    block_crcs(bufs).into_iter().map(Sum::from_crc).collect()
}

impl ChannelState {
    /// Whether the volume's I/O involves checksums.
    #[inline]
    pub(super) fn is_checked(&self) -> bool {
        self.volume.store.checksums.is_active() && self.volume.map.records_checksums()
    }

    /// Prepares a read or write. Each piece is its first block in the I/O, its first block on the base device, and its length.
    /// Returns `None` if the owner core must perform the I/O.
    pub(super) fn begin_check(
        &self,
        core: &Core,
        io: &mut Io,
        pieces: impl Iterator<Item = [u64; 3]>,
    ) -> Option<Check> {
        let mut check = Check::default();
        if !self.is_checked() || (io.op == IoOp::Read && !self.volume.map.verifies_checksums()) {
            return Some(check);
        }
        let checksums = &self.volume.store.checksums;
        let block_size = u64::from(self.volume.store.block_size);
        if !((io.lba | io.blocks) * block_size).is_multiple_of(BLOCK) {
            return None;
        }
        let parts = pieces.map(|piece| {
            let [start, first, count] = piece.map(|blocks| blocks * block_size / BLOCK);
            Part { within: start as usize..(start + count) as usize, first }
        });
        check.parts.extend(parts);
        if io.op == IoOp::Read {
            for fetch in check.parts.iter().flat_map(|part| checksums.missing(part.blocks())).flatten() {
                if check.fetches.iter().all(|(other, _)| *other != fetch) {
                    check.fetches.push((fetch, engine_bdev::buffer_for_copy(core.pool(), BLOCK as usize).into_slice()));
                }
            }
            return Some(check);
        }
        io.remember_crcs();
        let sums = sums_of(&io.bufs);
        let writes = check.parts.iter().map(|part| Some((part.first, sums.get(part.within.clone())?)));
        let following = self.rhythm.count_write();
        let recording = if following.is_some() { Recording::Early } else { Recording::Late };
        let is_begun = checksums.try_begin(&writes.collect::<Option<SmallVec<[_; 2]>>>()?, recording);
        if is_begun && following == Some(0) {
            checksums.expect_flush();
            owner::maintain_checksums(core, &self.volume.store);
        }
        is_begun.then_some(check)
    }

    /// Records a write, or verifies a read. Returns `false` if the owner core must repeat the read.
    pub(super) fn end_check(self: &Rc<Self>, core: &Core, io: &Io, check: &Check, status: IoStatus) -> bool {
        let checksums = &self.volume.store.checksums;
        if check.parts.is_empty() {
            return true;
        }
        if io.op != IoOp::Read {
            check.parts.iter().for_each(|part| checksums.finish(part.blocks(), status.is_success()));
            owner::maintain_checksums(core, &self.volume.store);
            return true;
        }
        if !status.is_success() {
            // An unreadable page of the table must not fail the data.
            return check.fetches.is_empty() || !status.is(Status::UNRECOVERED_READ_ERROR);
        }
        check.fetches.iter().for_each(|(fetch, buf)| buf.for_each_chunk(|page| checksums.install(*fetch, page)));
        let sums = sums_of(&io.bufs);
        let is_confirmed =
            |part: &Part| sums.get(part.within.clone()).is_some_and(|found| checksums.confirms(part.first, found));
        check.parts.iter().all(is_confirmed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rhythm_expects_the_length_of_the_previous_commit() {
        let rhythm = Rhythm::default();
        let commit = |writes| {
            let following: Vec<_> = (0..writes).map(|_| rhythm.count_write()).collect();
            rhythm.count_flush();
            following
        };
        assert_eq!(commit(2), [None, None]);
        assert_eq!(commit(0), []);
        assert_eq!(commit(3), [Some(1), Some(0), None]);
        commit(COMMIT_WRITES_MAX + 1);
        assert_eq!(commit(1), [None]);
        assert_eq!(commit(1), [Some(0)]);
    }
}
