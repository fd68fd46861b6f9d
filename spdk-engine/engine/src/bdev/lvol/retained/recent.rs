//! The most recent writes to a disk, which reveal an image that was restored while no process had it open (rollback
//! detection, rule 24).
//!
//! An image that lacks one write also lacks all later ones. A ring therefore lists the latest writes, each with a CRC of
//! its first bytes, and the next load reads those that had completed and that no later write overlaps.
//!
//! *Limits.* An image passes if none of the checked writes changed those bytes.

use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};

use addax_hugepages::Buf;
use engine_bdev::registry::Entry;
use engine_bdev::{Io, IoOp, awaited};
use engine_reactor::Core;
use engine_reactor::disk::each_part;
use engine_reactor::driver::{NANOS_PER_S, Nanos};
use futures::future::join_all;
use nvme_wire::crc32c;

/// Number of entries in the ring, which must also hold the writes in flight.
const ENTRIES: usize = 2048;
/// Size of the list: a count of all writes, and two words per entry.
pub(super) const WORDS: usize = 1 + 2 * ENTRIES;
/// Maximum number of writes that a load checks.
const CHECKED_MAX: usize = 128;
/// Number of bytes of a write that its CRC covers.
const SAMPLE_BYTES: u64 = 4096;
const CHECK_DEADLINE_NS: Nanos = 10 * NANOS_PER_S;

/// States of an entry. Its first word is `lba << 2 | state`, and its second word is `blocks << 32 | crc`.
const SUBMITTED: u64 = 1;
const COMPLETED: u64 = 2;

/// How a disk relates to the recent writes.
pub(super) enum Comparison {
    /// The disk holds all of them.
    Equal,
    /// One block differs, or only blocks before the newest. Corruption explains that better than a restored image.
    Damaged,
    /// The disk may be a restored image.
    Older,
}

/// A view of the list.
#[derive(Clone, Copy)]
pub struct RecentWrites<'a>(pub(super) &'a [AtomicU64; WORDS]);

impl<'a> RecentWrites<'a> {
    fn entry(self, number: u64) -> &'a [AtomicU64] {
        &self.0[1 + 2 * (number as usize % ENTRIES)..][..2]
    }

    fn newest_first(self) -> impl Iterator<Item = &'a [AtomicU64]> {
        (0..self.0[0].load(Acquire)).rev().take(ENTRIES).map(move |number| self.entry(number))
    }

    /// Records an I/O that changes blocks, before it is submitted.
    pub fn submitted(self, io: &Io, block_size: u32) {
        let bytes = SAMPLE_BYTES.min(io.blocks * u64::from(block_size)) as usize;
        let mut crc = 0;
        match io.op {
            IoOp::Write { .. } => each_part(&io.bufs, 0, bytes, |part| crc = part.crc_after(crc)),
            _ => crc = crc32c(&[0; SAMPLE_BYTES as usize][..bytes]),
        }
        let entry = self.entry(self.0[0].fetch_add(1, AcqRel));
        entry[0].store(io.lba << 2 | SUBMITTED, Release);
        entry[1].store(io.blocks.min(u32::MAX.into()) << 32 | u64::from(crc), Release);
    }

    /// Records the success of a write or a write-zeroes. The search is about as long as the queue is deep.
    pub fn completed(self, lba: u64) {
        if let Some(entry) = self.newest_first().find(|entry| entry[0].load(Acquire) == lba << 2 | SUBMITTED) {
            entry[0].store(lba << 2 | COMPLETED, Release);
        }
    }

    /// Returns the blocks whose contents are known, with their CRCs.
    fn samples(self, block_size: u64) -> Vec<(Range<u64>, u32)> {
        let mut later: Vec<Range<u64>> = Vec::new();
        let sample = |entry: &[AtomicU64]| {
            let address = entry[0].load(Acquire);
            let contents = entry[1].load(Acquire);
            let lba = address >> 2;
            let blocks = contents >> 32;
            let end = lba + blocks.min(SAMPLE_BYTES.div_ceil(block_size));
            let is_known = address & 3 == COMPLETED && later.iter().all(|other| other.end <= lba || end <= other.start);
            later.push(lba..lba + blocks);
            is_known.then_some((lba..end, contents as u32))
        };
        self.newest_first().filter_map(sample).take(CHECKED_MAX).collect()
    }

    /// Compares the disk with the writes that can be checked.
    pub(super) async fn compare(self, core: &Core, base: &Entry) -> Comparison {
        let Ok(chan) = base.open(core) else { return Comparison::Older };
        let block_size = u64::from(base.bdev.info().block_size);
        let check = async |(range, crc): (Range<u64>, u32)| {
            let blocks = range.end - range.start;
            let data = Buf::alloc_unpooled((blocks * block_size) as usize).into_slice();
            let status =
                awaited::run(core, &chan, IoOp::Read, (range.start, blocks), smallvec::smallvec![data.clone()]).await;
            status.is_success() && crc32c(&data.to_vec()[..data.len().min(SAMPLE_BYTES as usize)]) == crc
        };
        let checks = join_all(self.samples(block_size).into_iter().map(|sample| Box::pin(check(sample))));
        let results = core.timeout(CHECK_DEADLINE_NS, checks).await.unwrap_or_default();
        chan.close(core);
        match (results.first(), results.iter().filter(|is_equal| !**is_equal).count()) {
            (Some(_), 0) => Comparison::Equal,
            (Some(true), _) | (_, 1) => Comparison::Damaged,
            _ => Comparison::Older,
        }
    }
}
