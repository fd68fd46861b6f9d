//! The checksums of a store in memory. This module performs no I/O.
//!
//! *Invariants.*
//! * A block's checksum is its entry among the changes of its page, or else the one in the table on disk. A cached page
//!   includes the changes.
//! * Every write in flight has an intent, and room for its record in the retained ring and in the log.
//! * An early record precedes its data (ADR 107). It changes no checksum until its write has ended, so no sweep merges it before.
//! * The log bounds the number of changes, and the size of the disk bounds the cache.

use super::retained::{INTENTS, RING, Retained, Word, early_mark};
use crate::injected::{self, Bug};
use blobstore_format::checksums::{
    BLOCK, CLUSTER, Codec, Header, RECORDS_PER_PAGE, Record, SUMS_PER_PAGE, Sum, TablePage,
};
use std::{
    collections::{BTreeMap, VecDeque, btree_map},
    ops::Range,
};

pub(super) const PAGES_PER_CLUSTER: u64 = CLUSTER / BLOCK;
/// Number of pages (64 MiB, for 63 GiB of data) that every store may cache.
const CACHED_PAGES_MIN: usize = 16384;
/// Size of the table in MiB for each TiB of the disk, rounded down.
const TABLE_MIB_PER_TIB: u64 = 1024;
/// The cache that a larger store has by default, in MiB for each TiB of the disk.
pub const DEFAULT_CACHE_MIB_PER_TIB: u32 = 64;

#[derive(Default)]
struct Page {
    /// The checksums that the table on disk may lack, by ascending index.
    changes: Vec<(u16, Sum)>,
    cached: Option<Box<TablePage>>,
}

impl Page {
    fn apply_changes(&self, sums: &mut TablePage) {
        self.changes.iter().for_each(|(index, sum)| sums[usize::from(*index)] = *sum);
    }
}

/// One cluster of the table.
struct Group {
    at: u32,
    /// Counts the writes of the cluster, each of which makes earlier reads of it outdated.
    version: u32,
    pages: Option<Box<[Page; PAGES_PER_CLUSTER as usize]>>,
}

/// A page of the table that a lookup needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fetch {
    /// Byte offset of the page on the device. The page has [`BLOCK`] bytes.
    pub offset: u64,
    pub(super) page: u64,
    version: u32,
}

/// The writes in flight to one block.
struct Flight {
    slot: u16,
    writers: u32,
    /// The checksum of an early record that is the block's last one, and that no sweep will remove.
    logged: Option<Sum>,
}

/// When the record of a write joins the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recording {
    /// When the write ends.
    Late,
    /// When the write begins, so that the log can be written concurrently with the data.
    Early,
}

/// The early records of the writes that were in flight when the previous process ended.
pub(super) struct Interrupted {
    marks: BTreeMap<u64, u32>,
    /// Those that the replay has met, unless a later record of their block has followed.
    held: BTreeMap<u64, Record>,
}

impl Interrupted {
    pub(super) fn of(retained: &Retained) -> Self {
        Self { marks: retained.early_marks(), held: BTreeMap::new() }
    }
}

/// A write that was in flight when the previous process ended.
pub(super) struct Intent {
    pub(super) record: Record,
    pub(super) has_early_record: bool,
}

/// A sweep in progress.
#[derive(Clone, Copy)]
pub(super) struct Sweep {
    /// The head of the log when it began.
    pub(super) head: u64,
    pub(super) done: u64,
    pub(super) total: u64,
}

/// What a write has to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shortage {
    /// The header on disk may say that the store is closed.
    Header,
    Intents,
    Ring,
    Log,
}

/// See the module documentation.
pub(super) struct Table {
    pub(super) codec: Codec,
    pub(super) header: Header,
    pub(super) retained: Retained,
    pub(super) sweep: Option<Sweep>,
    /// Position after the last record.
    pub(super) head: u64,
    /// Position of the first record that the log may lack.
    pub(super) written: u64,
    log: Vec<u32>,
    groups: Vec<Group>,
    /// The cached pages, oldest first.
    cached: VecDeque<u64>,
    flights: BTreeMap<u64, Flight>,
    free_slots: Vec<u16>,
    /// The first block of each read on the store's thread, and the mask of the blocks that were written meanwhile.
    watches: BTreeMap<u64, (u64, u32)>,
}

fn split(block: u64) -> (u64, u16) {
    (block / SUMS_PER_PAGE as u64, (block % SUMS_PER_PAGE as u64) as u16)
}

impl Table {
    /// Creates the state of a blob with these disk clusters. Returns `None` if the header does not fit them.
    pub(super) fn new(codec: Codec, header: Header, clusters: &[u32], retained: Retained) -> Option<Self> {
        let log = clusters.get(..header.log_clusters as usize).filter(|log| !log.is_empty())?;
        let head = header.tail.checked_mul(RECORDS_PER_PAGE).filter(|head| *head < u64::MAX / 2)?;
        let mut table = Self {
            codec,
            header,
            retained,
            sweep: None,
            head,
            written: head,
            log: log.to_vec(),
            groups: Vec::new(),
            cached: VecDeque::new(),
            flights: BTreeMap::new(),
            free_slots: (0..INTENTS as u16).rev().collect(),
            watches: BTreeMap::new(),
        };
        table.extend(clusters);
        Some(table)
    }

    /// Takes note of the clusters by which the blob has grown.
    pub(super) fn extend(&mut self, clusters: &[u32]) {
        let added = clusters.iter().skip(self.log.len() + self.groups.len());
        self.groups.extend(added.map(|at| Group { at: *at, version: 0, pages: None }));
    }

    pub(super) fn header_offset(&self) -> u64 {
        u64::from(self.log[0]) * CLUSTER
    }

    pub(super) fn log_pages(&self) -> u64 {
        self.log.len() as u64 * PAGES_PER_CLUSTER / 2 - 1
    }

    /// Returns the byte offset of a log page, and the number of pages from it on that are adjacent.
    pub(super) fn log_run(&self, page: u64) -> (u64, u64) {
        let within = (1 + page % self.log_pages()) * 2 * BLOCK;
        let offset = u64::from(self.log[(within / CLUSTER) as usize]) * CLUSTER + within % CLUSTER;
        (offset, (CLUSTER - within % CLUSTER) / (2 * BLOCK))
    }

    fn log_end(&self) -> u64 {
        (self.header.tail + self.log_pages()) * RECORDS_PER_PAGE
    }

    pub(super) fn wants_sweep(&self) -> bool {
        self.sweep.is_none() && self.head / RECORDS_PER_PAGE - self.header.tail > self.log_pages() / 2
    }

    /// Applies a record of the previous process, unless its data may never have been written.
    pub(super) fn replay(&mut self, position: u64, record: Record, interrupted: &mut Interrupted) {
        if interrupted.marks.get(&record.block) == Some(&early_mark(position)) && !injected::is(Bug::EarlyRecordApplied)
        {
            interrupted.held.insert(record.block, record);
        } else {
            interrupted.held.remove(&record.block);
            self.apply(record);
        }
    }

    /// Continues after a log on disk that ends at `logged`. Returns the writes that were in flight, or `None` if the
    /// retained memory does not belong to this state of the disk.
    pub(super) fn resume(&mut self, logged: u64, mut interrupted: Interrupted) -> Option<Vec<Intent>> {
        let (high, low) = self.codec.0.as_u64_pair();
        let identity = (high ^ low) | 1;
        let retained = self.retained.clone();
        let head = retained.get(Word::Head);
        let written = retained.get(Word::Written);
        let is_continuous = retained.get(Word::Identity) == identity
            && (retained.get(Word::Logged)..=head).contains(&logged)
            && (self.head..=head).contains(&written)
            && head <= self.log_end().min(written.saturating_add(RING));
        self.header.has_lost_records |=
            if is_continuous { retained.get(Word::HasLostRecords) != 0 } else { !self.header.is_closed };
        if is_continuous {
            self.head = head;
            self.written = written;
            (written..head).for_each(|position| self.replay(position, retained.record(position), &mut interrupted));
            let intent =
                |record: Record| Intent { record, has_early_record: interrupted.marks.contains_key(&record.block) };
            return Some((0..INTENTS as u16).filter_map(|slot| retained.intent(slot)).map(intent).collect());
        }
        // The memory says nothing about this log, so all its records count.
        interrupted.held.into_values().for_each(|record| self.apply(record));
        // The last page may have gaps, so it is never rewritten.
        self.head = logged.next_multiple_of(RECORDS_PER_PAGE);
        self.written = self.head;
        retained.set(Word::Identity, 0);
        self.clear_intents();
        retained.set(Word::Head, self.head);
        retained.set(Word::Written, self.head);
        retained.set(Word::Logged, logged);
        retained.set(Word::HasLostRecords, self.header.has_lost_records.into());
        retained.set(Word::Identity, identity);
        None
    }

    pub(super) fn clear_intents(&self) {
        (0..INTENTS as u16).for_each(|slot| self.retained.clear_intent(slot));
    }

    pub(super) fn set_written(&mut self, position: u64) {
        self.written = position;
        self.retained.set(Word::Logged, position);
        self.retained.set(Word::Written, position);
    }

    fn page_mut(&mut self, page: u64) -> Option<&mut Page> {
        let group = self.groups.get_mut((page / PAGES_PER_CLUSTER) as usize)?;
        Some(&mut group.pages.get_or_insert_default()[(page % PAGES_PER_CLUSTER) as usize])
    }

    /// Returns a block's checksum, or the page that must be read first.
    pub(super) fn lookup(&self, block: u64) -> Result<Sum, Fetch> {
        let (page, index) = split(block);
        let Some(group) = self.groups.get((page / PAGES_PER_CLUSTER) as usize) else { return Ok(Sum::UNKNOWN) };
        if let Some(pages) = &group.pages {
            let Page { changes, cached } = &pages[(page % PAGES_PER_CLUSTER) as usize];
            if let Some(sums) = cached {
                return Ok(sums[usize::from(index)]);
            }
            if let Ok(at) = changes.binary_search_by_key(&index, |(index, _)| *index) {
                return Ok(changes[at].1);
            }
        }
        Err(Fetch { offset: self.page_offset(page), page, version: group.version })
    }

    pub(super) fn page_offset(&self, page: u64) -> u64 {
        u64::from(self.groups[(page / PAGES_PER_CLUSTER) as usize].at) * CLUSTER + page % PAGES_PER_CLUSTER * BLOCK
    }

    /// Caches a page that has been read, unless a sweep has replaced it meanwhile.
    pub(super) fn install(&mut self, fetch: Fetch, mut sums: Box<TablePage>, cache_mib_per_tib: u32) {
        let is_current = self.groups[(fetch.page / PAGES_PER_CLUSTER) as usize].version == fetch.version;
        let Some(page) = self.page_mut(fetch.page).filter(|page| is_current && page.cached.is_none()) else { return };
        page.apply_changes(&mut sums);
        page.cached = Some(sums);
        self.cached.push_back(fetch.page);
        let limit = self.groups.len() as u64 * PAGES_PER_CLUSTER * u64::from(cache_mib_per_tib) / TABLE_MIB_PER_TIB;
        if self.cached.len() > CACHED_PAGES_MIN.max(limit as usize)
            && let Some(oldest) = self.cached.pop_front().and_then(|page| self.page_mut(page))
        {
            oldest.cached = None;
        }
    }

    /// Changes a checksum without logging it.
    fn apply(&mut self, record: Record) {
        let (page, index) = split(record.block);
        let Some(page) = self.page_mut(page) else { return };
        match page.changes.binary_search_by_key(&index, |(index, _)| *index) {
            Ok(at) => page.changes[at].1 = record.sum,
            Err(at) => page.changes.insert(at, (index, record.sum)),
        }
        if let Some(sums) = &mut page.cached {
            sums[usize::from(index)] = record.sum;
        }
    }

    /// Changes a checksum for which there is room.
    pub(super) fn push(&mut self, record: Record) {
        if let Some(flight) = self.flights.get_mut(&record.block) {
            flight.logged = None;
        }
        self.append(record);
        self.apply(record);
    }

    /// Adds a record to the log.
    fn append(&mut self, record: Record) {
        debug_assert!(self.head < self.log_end() && self.head - self.written < RING);
        self.retained.set_record(self.head, record);
        self.head += 1;
        self.retained.set(Word::Head, self.head);
    }

    /// Notes the start of a sweep of `total` clusters. It drops the early records in flight without merging them.
    pub(super) fn begin_sweep(&mut self, total: u64) {
        self.sweep = Some(Sweep { head: self.head, done: 0, total });
        if !injected::is(Bug::EarlyRecordSwept) {
            self.flights.values_mut().for_each(|flight| flight.logged = None);
        }
    }

    /// Returns why `count` more blocks cannot be changed now.
    pub(super) fn shortage(&self, count: u64) -> Option<Shortage> {
        let in_flight = self.flights.len() as u64 + count;
        // A sweep releases the rest of the log as it advances, so that writers slow down instead of stopping until its end.
        let log_end = self.sweep.map_or(self.log_end(), |Sweep { head, done, total }| {
            // A restart begins the sweep again, and needs room for that too.
            let room = (self.log_end() - head) * 3 / 4;
            head + room / 4 + (room - room / 4) * done / total.max(1)
        });
        if self.header.is_closed {
            Some(Shortage::Header)
        } else if in_flight > INTENTS.min(self.log_pages() * RECORDS_PER_PAGE / 2) {
            Some(Shortage::Intents)
        } else if self.head + in_flight > self.written - self.written % RECORDS_PER_PAGE + RING {
            Some(Shortage::Ring)
        } else {
            (self.head + in_flight > log_end).then_some(Shortage::Log)
        }
    }

    /// Notes the start of a write for which there is room. An early record may have to be repeated, so it needs twice the room.
    pub(super) fn begin(&mut self, first: u64, sums: &[Sum], recording: Recording) {
        for (block, sum) in (first..).zip(sums) {
            match self.flights.entry(block) {
                btree_map::Entry::Occupied(mut other) => {
                    // The device decides the order of overlapping writes.
                    other.get_mut().writers += 1;
                    if self.retained.intent(other.get().slot).is_none_or(|intent| intent.sum != *sum) {
                        self.retained.set_intent(other.get().slot, Record { block, sum: Sum::UNKNOWN });
                    }
                }
                btree_map::Entry::Vacant(none) => {
                    let slot = self.free_slots.pop().unwrap_or_default();
                    let record = Record { block, sum: *sum };
                    none.insert(Flight { slot, writers: 1, logged: (recording == Recording::Early).then_some(*sum) });
                    match recording {
                        Recording::Late => self.retained.set_intent(slot, record),
                        Recording::Early => {
                            self.retained.set_early_intent(slot, record, self.head);
                            self.append(record);
                        }
                    }
                }
            }
            for (start, mask) in self.watches.values_mut().filter(|(start, _)| block.wrapping_sub(*start) < 32) {
                *mask |= 1 << (block - *start);
            }
        }
    }

    /// Returns the checksum that a block will have after its writes in flight, if there are any.
    pub(super) fn intended(&self, block: u64) -> Option<Sum> {
        Some(self.retained.intent(self.flights.get(&block)?.slot)?.sum)
    }

    /// Notes the end of a write. A failed one may have changed any part of its blocks.
    pub(super) fn finish(&mut self, blocks: Range<u64>, is_written: bool) {
        for block in blocks {
            let btree_map::Entry::Occupied(mut flight) = self.flights.entry(block) else { continue };
            let slot = flight.get().slot;
            if !is_written {
                self.retained.set_intent(slot, Record { block, sum: Sum::UNKNOWN });
            }
            flight.get_mut().writers -= 1;
            if flight.get().writers == 0 {
                let record = self.retained.intent(slot).unwrap_or(Record { block, sum: Sum::UNKNOWN });
                if flight.remove().logged != Some(record.sum) {
                    self.append(record);
                }
                self.apply(record);
                self.retained.clear_intent(slot);
                self.free_slots.push(slot);
            }
        }
    }

    /// Begins to note the writes to the 32 blocks from `first` on, including those in flight. Returns the watch's key.
    pub(super) fn watch(&mut self, first: u64) -> u64 {
        let mask = self.flights.range(first..first + 32).fold(0, |mask, (block, _)| mask | 1 << (block - first));
        let key = self.watches.last_key_value().map_or(0, |(key, _)| key + 1);
        self.watches.insert(key, (first, mask));
        key
    }

    /// Ends a watch, and returns the mask of the blocks that were written.
    pub(super) fn unwatch(&mut self, key: u64) -> u32 {
        self.watches.remove(&key).map_or(u32::MAX, |(_, mask)| mask)
    }

    /// Returns the clusters of the table that have been used since the load.
    pub(super) fn used_groups(&self) -> Vec<u64> {
        (0..).zip(&self.groups).filter(|(_, group)| group.pages.is_some()).map(|(index, _)| index).collect()
    }

    /// Returns the pages of a cluster of the table from its first changed one to its last.
    pub(super) fn changed_pages(&self, group: u64) -> Option<Range<u64>> {
        let pages = self.groups[group as usize].pages.as_ref()?;
        let first = pages.iter().position(|page| !page.changes.is_empty())? as u64;
        let last = pages.iter().rposition(|page| !page.changes.is_empty())? as u64;
        Some(group * PAGES_PER_CLUSTER + first..group * PAGES_PER_CLUSTER + last + 1)
    }

    /// Adds the changes of a page to its content on disk.
    pub(super) fn merge(&mut self, page: u64, sums: &mut TablePage) {
        if let Some(page) = self.page_mut(page) {
            page.apply_changes(sums);
        }
    }

    /// Notes that a page has been written with these checksums.
    pub(super) fn swept(&mut self, number: u64, mut sums: Box<TablePage>) {
        let version = &mut self.groups[(number / PAGES_PER_CLUSTER) as usize].version;
        *version = version.wrapping_add(1);
        let Some(page) = self.page_mut(number) else { return };
        page.changes.retain(|(index, sum)| sums[usize::from(*index)] != *sum);
        page.changes.shrink_to_fit();
        if page.cached.is_some() {
            // A read that overlapped the write may have cached torn sectors as unknown.
            page.apply_changes(&mut sums);
            page.cached = Some(sums);
        }
    }
}
