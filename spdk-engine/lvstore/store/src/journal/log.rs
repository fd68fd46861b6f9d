//! Positions in the journal: what has been appended, written and flushed. No I/O.
//!
//! *Invariants.* In each set of [`Marks`], `tail` ≤ `settled` ≤ `head`. Marks never decrease, and the durable ones never
//! exceed the written ones. The pages from the durable tail to the head, and one more for a new mark, fit into the ring.
//! So does one more record for each *pending* record, whose data is still being written. No mark passes a pending record.

use std::collections::BTreeMap;

use blobstore_format::journal::{Layout, Page, Record};

/// A state of the journal on disk, in record numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Marks {
    /// Earlier records are in durable extent pages.
    pub(super) tail: u64,
    /// The data of earlier records is durable.
    pub(super) settled: u64,
    /// The end of the records.
    pub(super) head: u64,
}

/// See the module documentation.
#[derive(Debug)]
pub(super) struct Log {
    layout: Layout,
    /// Length of the ring in pages.
    pages: u64,
    /// The records of the pages that may have to be written again. `first` is the number of the first one.
    records: Vec<Record>,
    first: u64,
    /// The tail that the next page announces.
    tail: u64,
    /// The pending records, and those whose data has failed. The latter have the head after the record that corrects them,
    /// and stay until that is written.
    pending: BTreeMap<u64, Option<u64>>,
    /// The `settled` mark that the next page announces.
    pub(super) flushed: u64,
    /// What the device has accepted, which survives a crash of the process.
    pub(super) written: Marks,
    /// What survives a power loss.
    pub(super) durable: Marks,
}

impl Log {
    /// Creates a log that continues with the page `next_page`. Records from `tail` on are still needed after a crash.
    pub(super) fn new(layout: Layout, pages: u32, next_page: u64, tail: u64) -> Self {
        let first = next_page * layout.records();
        let marks = Marks { tail, settled: first, head: first };
        Self {
            layout,
            pages: pages.into(),
            records: Vec::new(),
            first,
            tail,
            pending: BTreeMap::new(),
            flushed: first,
            written: marks,
            durable: marks,
        }
    }

    /// The number of the next record.
    pub(super) fn head(&self) -> u64 {
        self.first + self.records.len() as u64
    }

    fn pages_up_to(&self, head: u64) -> u64 {
        head / self.layout.records() - self.durable.tail / self.layout.records() + 1
    }

    /// Whether a record may be appended, and may be pending.
    pub(super) fn has_room(&self) -> bool {
        self.pages_up_to(self.head() + self.pending.len() as u64 + 1) < self.pages
    }

    pub(super) fn is_half_full(&self) -> bool {
        self.pages_up_to(self.head()) * 2 > self.pages
    }

    /// Appends a record, and returns the new head.
    pub(super) fn push(&mut self, record: Record) -> u64 {
        debug_assert!(self.pages_up_to(self.head()) < self.pages);
        self.records.push(record);
        self.head()
    }

    /// Marks the record before `position` as pending.
    pub(super) fn begin_data(&mut self, position: u64) {
        self.pending.insert(position - 1, None);
    }

    /// Records that the data of the record before `position` is written, or that the last record corrects that record.
    pub(super) fn end_data(&mut self, position: u64, is_written: bool) {
        match is_written {
            true => self.pending.remove(&(position - 1)),
            false => self.pending.insert(position - 1, Some(self.head())),
        };
    }

    /// The number of the first pending record, or the head if there is none.
    pub(super) fn first_pending(&self) -> u64 {
        self.pending.iter().find(|(_, corrected)| corrected.is_none()).map_or(self.head(), |(number, _)| *number)
    }

    /// The records before this number need no verification after a flush that begins now.
    pub(super) fn flushable(&self) -> u64 {
        self.pending.keys().next().map_or(self.written.head, |number| self.written.head.min(*number))
    }

    /// Records that durable extent pages contain the records before `tail`, which must be durable too.
    pub(super) fn advance_tail(&mut self, tail: u64) {
        debug_assert!(tail <= self.flushed);
        self.tail = self.tail.max(tail);
    }

    /// Returns the pages that bring the disk up to date, each with its slot, and the marks that hold afterwards.
    pub(super) fn unwritten(&self) -> (Vec<(u64, Page)>, Marks) {
        let marks = Marks { tail: self.tail, settled: self.flushed, head: self.head() };
        let page = |(number, records): (u64, &[Record])| {
            (number % self.pages, Page { number, tail: marks.tail, settled: marks.settled, records: records.to_vec() })
        };
        let numbers = self.first / self.layout.records()..;
        // Without records, an empty page carries the marks.
        let chunks =
            self.records.chunks(self.layout.records() as usize).chain(self.records.is_empty().then_some(&[][..]));
        (numbers.zip(chunks).map(page).collect(), marks)
    }

    /// Records that the pages of [`Self::unwritten`] were written.
    pub(super) fn wrote(&mut self, marks: Marks) {
        self.written = marks;
        self.pending.retain(|_, corrected| corrected.is_none_or(|head| head > marks.head));
        let first = marks.head / self.layout.records() * self.layout.records();
        self.records.drain(..(first - self.first) as usize);
        self.first = first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blobstore_format::{BlobId, Entry, PAGE_SIZE, journal::Contents};
    use proptest::prelude::*;

    const PAGES: u32 = 4;

    fn record(number: u64) -> Record {
        let cluster = number as u32;
        Record {
            blob: BlobId::from_page(1),
            cluster,
            entry: Entry::ZEROES,
            written: 0,
            checksum: 0,
            were_zeroes: false,
        }
    }

    #[test]
    fn a_flush_covers_a_record_only_after_its_data_or_its_correction_is_written() {
        let mut log = Log::new(Layout::Single, PAGES, 0, 0);
        let write = |log: &mut Log| log.wrote(log.unwritten().1);
        for number in 0..2 {
            let position = log.push(record(number));
            log.begin_data(position);
        }
        write(&mut log);
        log.end_data(2, true);
        assert_eq!((log.first_pending(), log.flushable()), (0, 0));
        log.push(record(0));
        log.end_data(1, false);
        assert_eq!((log.first_pending(), log.flushable()), (3, 0));
        write(&mut log);
        assert_eq!(log.flushable(), 3);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn the_disk_holds_the_written_records_from_the_tail_on(is_single: bool, steps in prop::collection::vec((0..300_u32, 0..3), 1..30)) {
            let layout = if is_single { Layout::Single } else { Layout::Redundant };
            let slot_size = layout.copies() as usize * PAGE_SIZE;
            let mut log = Log::new(layout, PAGES, 0, 0);
            let mut disk = vec![0; PAGES as usize * slot_size];
            for (count, then) in steps {
                for _ in 0..count {
                    if log.has_room() {
                        log.push(record(log.head()));
                    }
                }
                let (pages, marks) = log.unwritten();
                for (slot, page) in pages {
                    disk[slot as usize * slot_size..][..PAGE_SIZE].copy_from_slice(&page.emit(layout));
                }
                log.wrote(marks);
                let found = Contents::parse(&disk, PAGE_SIZE as u32, layout);
                prop_assert_eq!((found.damage, found.settled), (None, marks.settled));
                prop_assert_eq!(found.records, (marks.tail..marks.head).map(record).collect::<Vec<_>>());
                if then > 0 {
                    log.durable = log.written;
                    log.flushed = log.flushable();
                }
                if then > 1 {
                    log.advance_tail(marks.head);
                }
            }
        }
    }
}
