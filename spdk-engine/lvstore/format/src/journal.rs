//! The journal of a store with subclusters: a ring of pages that lists the recent changes of map entries.
//!
//! A journaled store has the version [`crate::superblock::JOURNALED_VERSION`], which SPDK rejects. The current state of
//! a blob's map is its extent pages with the journal's records applied in order. Each record holds a complete entry, so
//! it may be applied to an extent page that already contains it or later records.
//!
//! Records are numbered from 0. Page `n` holds the records from `n` × [`Layout::records`] on, and is stored in slot `n`
//! modulo the length of the ring. The last page is rewritten in place as it fills. Every page also holds two marks:
//! * `tail`: all earlier records are contained in durable extent pages.
//! * `settled`: the data of all earlier records is durable.
//!
//! A record is written together with its data, so a crash or a power loss can keep the record and lose the data. A record
//! therefore has a checksum of the subclusters that it makes valid. If it is not settled and the disk does not match the
//! checksum, these subclusters are not valid. A writer must not overwrite them until the record is durably settled.
//!
//! In a redundant store, a slot holds two copies of its page, and each sector of 512 bytes has its own header and CRC. A
//! rewrite only adds records to a sector, so any mixture of old and new sectors contains all that were flushed.
//!
//! ```text
//! page    0 signature, 8 number, 16 tail, 24 settled, 32 count, 36 reserved, 60 records, CRC-32C at the end
//! record  0 root page of the blob, 4 cluster of the blob, 8 entry, 16 checksum, 24 written subclusters, 28 flags
//! ```

use std::collections::BTreeMap;
use std::ops::Range;

use crc_fast::{CrcAlgorithm, Digest};
use thiserror::Error;

use crate::bytes::{put, u32_at, u64_at};
use crate::copies::{Condition, seal};
use crate::entry::{Entry, SUBCLUSTERS, runs_of};
use crate::{BlobId, Geometry, PAGE_SIZE};

/// The range of a journal's length, in pages.
pub const PAGES: std::ops::RangeInclusive<u32> = 4..=4096;

const AT_RECORDS: usize = 60;
const RECORD_SIZE: usize = 32;
/// Page numbers are below this, so that record numbers cannot overflow.
const NUMBER_LIMIT: u64 = 1 << 56;

/// How the pages of a journal are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// One copy with one CRC. The device must write a page atomically.
    Single,
    /// Two copies with a CRC for each sector.
    Redundant,
}

impl Layout {
    /// The layout of a store's journal.
    pub fn of(geometry: &Geometry) -> Self {
        if geometry.is_redundant() { Self::Redundant } else { Self::Single }
    }

    /// Number of metadata pages that a slot takes.
    pub fn copies(self) -> u32 {
        if self == Self::Single { 1 } else { 2 }
    }

    /// Number of records in a full page.
    pub fn records(self) -> u64 {
        (PAGE_SIZE / self.unit() * self.records_per_unit()) as u64
    }

    /// Bytes that share a header and a CRC.
    fn unit(self) -> usize {
        if self == Self::Single { PAGE_SIZE } else { 512 }
    }

    fn records_per_unit(self) -> usize {
        (self.unit() - AT_RECORDS) / RECORD_SIZE
    }

    fn signature(self) -> &'static [u8] {
        if self == Self::Single { b"ADXJRNL1" } else { b"ADXJRNL2" }
    }
}

/// Why the records of a journal cannot be determined.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum JournalError {
    /// The slot in which the journal may continue is corrupt.
    #[error("page {slot} of the journal is corrupt, and may have held records")]
    Corrupt {
        /// Index of the page in the journal's region.
        slot: u64,
    },
    /// Records that were durable are missing.
    #[error("the journal ends at record {end}, but the records before {settled} were durable")]
    Truncated {
        /// Number of the first missing record.
        end: u64,
        /// The highest `settled` mark.
        settled: u64,
    },
}

/// A change of one map entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record {
    /// The blob.
    pub blob: BlobId,
    /// Index of the cluster in the blob.
    pub cluster: u32,
    /// The new entry.
    pub entry: Entry,
    /// The valid subclusters whose data was written for this record and not flushed.
    pub written: u32,
    /// The [`checksum`] of those subclusters.
    pub checksum: u64,
    /// Whether those subclusters were zero before, rather than inherited. It is bit 0 of the flags.
    pub were_zeroes: bool,
}

/// Returns the CRC-64/NVME of the subclusters in `written`, which have `size` bytes each. `span` begins with the first of
/// them, and includes the gaps between them.
pub fn checksum(written: u32, size: usize, span: &[u8]) -> u64 {
    let first = written.trailing_zeros();
    let mut digest = Digest::new(CrcAlgorithm::Crc64Nvme);
    for run in runs_of(written) {
        let bytes = (run.start - first) as usize * size..(run.end - first) as usize * size;
        digest.update(span.get(bytes).unwrap_or_default());
    }
    digest.finalize()
}

impl Record {
    /// Returns the bytes of the device that [`Record::matches`] needs. Returns `None` if the record has no data to verify,
    /// or if its cluster is beyond the end of the store.
    pub fn span(&self, geometry: &Geometry) -> Option<Range<u64>> {
        if self.written == 0 || self.entry.cluster() >= geometry.total_clusters {
            return None;
        }
        let size = u64::from(geometry.subcluster_size());
        let offset = |subcluster| geometry.cluster_offset(self.entry.cluster()) + u64::from(subcluster) * size;
        Some(offset(self.written.trailing_zeros())..offset(SUBCLUSTERS - self.written.leading_zeros()))
    }

    /// Whether the content of [`Record::span`] is the data that was written for this record.
    pub fn matches(&self, geometry: &Geometry, span: &[u8]) -> bool {
        checksum(self.written, geometry.subcluster_size() as usize, span) == self.checksum
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let entry = Entry::parse(u64_at(bytes, 8))?;
        let written = u32_at(bytes, 24);
        let blob = BlobId::from_page(u32_at(bytes, 0));
        let flags = u32_at(bytes, 28);
        let checksum = u64_at(bytes, 16);
        let record = Self { blob, cluster: u32_at(bytes, 4), entry, written, checksum, were_zeroes: flags == 1 };
        (written & !entry.valid() == 0 && flags <= 1).then_some(record)
    }

    fn emit(&self, out: &mut [u8]) {
        put(out, 0, &self.blob.page().unwrap_or(u32::MAX).to_le_bytes());
        put(out, 4, &self.cluster.to_le_bytes());
        put(out, 8, &self.entry.to_bits().to_le_bytes());
        put(out, 16, &self.checksum.to_le_bytes());
        put(out, 24, &self.written.to_le_bytes());
        put(out, 28, &u32::from(self.were_zeroes).to_le_bytes());
    }
}

/// One page of the journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// Position in the journal. It never repeats.
    pub number: u64,
    /// See the module documentation.
    pub tail: u64,
    /// See the module documentation.
    pub settled: u64,
    /// At most [`Layout::records`] records.
    pub records: Vec<Record>,
}

impl Page {
    /// Parses one copy of a page. Returns `None` if no part of it is valid.
    pub fn parse(bytes: &[u8], layout: Layout) -> Option<Self> {
        Slot::parse(&[bytes.get(..PAGE_SIZE)?], layout, |_| true).page
    }

    fn parse_unit(bytes: &[u8], layout: Layout) -> Option<Self> {
        if !bytes.starts_with(layout.signature()) || Condition::of(bytes) != Condition::Intact {
            return None;
        }
        let count = u32_at(bytes, 32) as usize;
        let records = bytes[AT_RECORDS..].chunks_exact(RECORD_SIZE).take(count).map(Record::parse);
        let records = records.collect::<Option<_>>()?;
        let page = Self { number: u64_at(bytes, 8), tail: u64_at(bytes, 16), settled: u64_at(bytes, 24), records };
        (count <= layout.records_per_unit() && page.number < NUMBER_LIMIT && page.tail <= page.settled).then_some(page)
    }

    /// Returns the 4096 bytes of one copy. Excess records are dropped.
    pub fn emit(&self, layout: Layout) -> Vec<u8> {
        let mut page = vec![0; PAGE_SIZE];
        let mut parts = self.records.chunks(layout.records_per_unit());
        for out in page.chunks_exact_mut(layout.unit()) {
            let records = parts.next().unwrap_or_default();
            put(out, 0, layout.signature());
            put(out, 8, &self.number.to_le_bytes());
            put(out, 16, &self.tail.to_le_bytes());
            put(out, 24, &self.settled.to_le_bytes());
            put(out, 32, &(records.len() as u32).to_le_bytes());
            for (record, bytes) in records.iter().zip(out[AT_RECORDS..].chunks_exact_mut(RECORD_SIZE)) {
                record.emit(bytes);
            }
            seal(out);
        }
        page
    }
}

/// What the copies in one slot of the ring yield together.
#[derive(Default)]
struct Slot {
    /// The newest page, with its records up to the first gap.
    page: Option<Page>,
    /// The records end at a unit of which every copy is corrupt.
    is_cut_off: bool,
    /// Which copies have a corrupt unit.
    corrupt: [bool; 2],
}

impl Slot {
    fn parse(copies: &[&[u8]], layout: Layout, belongs_here: impl Fn(&Page) -> bool) -> Self {
        let mut slot = Self::default();
        // The valid versions of each unit, and whether all of its copies are corrupt.
        let mut units = Vec::new();
        for at in (0..PAGE_SIZE).step_by(layout.unit()) {
            let mut versions = Vec::new();
            let mut is_lost = true;
            for (copy, corrupt) in copies.iter().zip(&mut slot.corrupt) {
                let bytes = &copy[at..at + layout.unit()];
                let version = Page::parse_unit(bytes, layout).filter(&belongs_here);
                let is_corrupt = version.is_none() && Condition::of(bytes) != Condition::Empty;
                *corrupt |= is_corrupt;
                is_lost &= is_corrupt;
                versions.extend(version);
            }
            units.push((versions, is_lost));
        }
        let highest = |field: fn(&Page) -> u64| units.iter().flat_map(|(versions, _)| versions).map(field).max();
        let number = highest(|unit| unit.number);
        let mut records = Vec::new();
        for (versions, is_lost) in &units {
            let current = versions.iter().filter(|unit| Some(unit.number) == number).map(|unit| &unit.records[..]);
            let longest = current.max_by_key(|records| records.len()).unwrap_or_default();
            records.extend(longest);
            if longest.len() < layout.records_per_unit() {
                slot.is_cut_off = *is_lost;
                break;
            }
        }
        let tail = highest(|unit| unit.tail).unwrap_or(0);
        let settled = highest(|unit| unit.settled).unwrap_or(0);
        slot.page = number.map(|number| Page { number, tail, settled, records });
        slot
    }
}

/// What a journal on disk contains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    /// Number of the first of `records`.
    pub tail: u64,
    /// The data of the records before this number is durable.
    pub settled: u64,
    /// The records that the extent pages may lack, in order.
    pub records: Vec<Record>,
    /// The number after that of every page on disk. A writer continues there, because a page that follows a lost one
    /// must never become part of the journal.
    pub next_page: u64,
    /// Set if records may be missing.
    pub damage: Option<JournalError>,
    /// The pages of the region that are corrupt, by index, each with what its slot still yields.
    pub corrupt: Vec<(u32, Option<Page>)>,
}

impl Contents {
    /// Parses the journal's region, which consists of pages of `page_size` bytes.
    pub fn parse(region: &[u8], page_size: u32, layout: Layout) -> Self {
        let copies: Vec<&[u8]> = region.chunks_exact((page_size as usize).max(PAGE_SIZE)).collect();
        let slots = copies.chunks_exact(layout.copies() as usize);
        let len = slots.len() as u64;
        let slots: Vec<Slot> = (0..)
            .zip(slots)
            .map(|(slot, copies)| Slot::parse(copies, layout, |page| page.number % len == slot))
            .collect();
        let per_page = layout.records();
        let highest = |field: fn(&Page) -> u64| slots.iter().flat_map(|slot| &slot.page).map(field).max().unwrap_or(0);
        let mut contents = Self {
            tail: highest(|page| page.tail),
            settled: highest(|page| page.settled),
            next_page: highest(|page| page.number + 1),
            ..Self::default()
        };
        for (first, slot) in (0..).step_by(layout.copies() as usize).zip(&slots) {
            let corrupt = (first..).zip(slot.corrupt).filter(|(_, is_corrupt)| *is_corrupt);
            contents.corrupt.extend(corrupt.map(|(index, _)| (index, slot.page.clone())));
        }
        let mut end = contents.tail;
        while let Some(slot) = (end / per_page).checked_rem(len) {
            let Slot { page, is_cut_off, .. } = &slots[slot as usize];
            if page.as_ref().is_some_and(|page| page.number != end / per_page) {
                break;
            }
            let records = page.as_ref().and_then(|page| page.records.get((end % per_page) as usize..));
            let Some(records) = records.filter(|records| !records.is_empty()) else {
                contents.damage = is_cut_off.then_some(JournalError::Corrupt { slot });
                break;
            };
            contents.records.extend(records);
            end += records.len() as u64;
        }
        // Marks never exceed the end of their page, so a writer that continues after it never lowers them.
        if end < contents.settled || contents.settled > contents.next_page * per_page {
            contents.damage.get_or_insert(JournalError::Truncated { end, settled: contents.settled });
        }
        contents
    }

    /// Returns the records whose data must be verified, each with its index in `records`.
    pub fn unsettled(&self) -> impl Iterator<Item = (usize, &Record)> {
        let settled = usize::try_from(self.settled.saturating_sub(self.tail)).unwrap_or(usize::MAX);
        self.records.iter().enumerate().skip(settled).filter(|(_, record)| record.written != 0)
    }

    /// Returns the final entry of each cluster that the records change, by blob and cluster. `is_lost` receives an index
    /// into `records`, and says whether the data of that record failed its verification.
    pub fn replay(&self, is_lost: impl Fn(usize) -> bool) -> BTreeMap<(BlobId, u32), Entry> {
        let mut latest: BTreeMap<(BlobId, u32), Replayed> = BTreeMap::new();
        for (index, record) in self.records.iter().enumerate() {
            let state = latest.entry((record.blob, record.cluster)).or_default();
            if state.entry.cluster() != record.entry.cluster() {
                state.lost = 0;
            }
            state.entry = record.entry;
            // A record that withdraws a failed write allows its subclusters to be written again.
            state.lost &= record.entry.valid();
            if is_lost(index) {
                state.lost |= record.written;
                state.were_zeroes = record.were_zeroes;
            }
        }
        latest.into_iter().map(|(key, state)| (key, state.result())).collect()
    }
}

/// The state of one cluster during a replay.
#[derive(Default)]
struct Replayed {
    entry: Entry,
    /// Subclusters whose data did not reach the disk. Later records of the same disk cluster still list them as valid.
    lost: u32,
    were_zeroes: bool,
}

impl Replayed {
    fn result(&self) -> Entry {
        match self.lost {
            0 => self.entry,
            lost => Entry::stored(self.entry.cluster(), self.entry.valid() & !lost, self.were_zeroes),
        }
    }
}
