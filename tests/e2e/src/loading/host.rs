//! A host that writes, trims and flushes a loading volume, and compares everything that it reads with a model.
//!
//! Each page of data holds its own number and a stamp, which identifies the source or one write. The model has the stamps
//! that each page may hold. There is more than one only after a failed request, or after a reconnection that may have lost
//! unflushed writes.
//!
//! *Failures.* Methods return the errors of the volume. A read that returns wrong data panics.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::Result;

use super::{BLOCK, PAGE_BYTES, Throttle, blocks};
use crate::nvme_tcp::{Namespace, Refused};

/// The stamp of a page of zeroes.
const ZEROES: u64 = 0;
/// The stamp of the source's data. Higher stamps belong to the host's writes.
const SOURCE: u64 = 1;
/// The NVMe status code type of media and data integrity errors.
const MEDIA_ERRORS: u8 = 2;

fn page_data(page: u64, stamp: u64) -> Vec<u8> {
    let record = if stamp == ZEROES { [0, 0] } else { [page, stamp] };
    record.map(u64::to_le_bytes).concat().repeat(PAGE_BYTES as usize / 16)
}

fn stamped_data(pages: Range<u64>, stamp: u64) -> Vec<u8> {
    pages.map(|page| page_data(page, stamp)).collect::<Vec<_>>().concat()
}

/// Returns the data that a source has in these pages.
pub fn source_data(pages: Range<u64>) -> Vec<u8> {
    stamped_data(pages, SOURCE)
}

/// Creates a sparse file that has [`source_data`] in `data`, and ends with its last range.
pub fn write_source_file(path: &Path, data: &[Range<u64>]) {
    let file = File::create(path).unwrap();
    for pages in data {
        file.write_all_at(&source_data(pages.clone()), pages.start * PAGE_BYTES).unwrap();
    }
}

/// Returns whether the volume completed a request with a media error.
pub fn is_media_error(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(|Refused(status)| status.sct() == MEDIA_ERRORS)
}

/// The host of one volume.
#[derive(Debug)]
pub struct Host {
    disk: Namespace,
    throttle: Throttle,
    /// The pages in which the source has data.
    source: Vec<Range<u64>>,
    /// The stamps that each changed page may hold.
    current: BTreeMap<u64, Vec<u64>>,
    /// The stamps that each changed page may hold after a crash.
    durable: BTreeMap<u64, Vec<u64>>,
    last_stamp: u64,
    rounds: u64,
}

impl Host {
    /// Creates the host of a volume whose source has [`source_data`] in `source`, and zeroes elsewhere.
    pub fn new(disk: Namespace, source: &[Range<u64>], throttle: &Throttle) -> Self {
        Self {
            disk,
            throttle: throttle.clone(),
            source: source.to_vec(),
            current: BTreeMap::new(),
            durable: BTreeMap::new(),
            last_stamp: SOURCE,
            rounds: 0,
        }
    }

    /// Continues on a new connection. Writes that were not flushed may have been lost.
    pub fn reconnect(&mut self, disk: Namespace) {
        self.disk = disk;
        self.current = self.durable.clone();
    }

    /// Records that pages must read as zeroes although the host did not change them.
    pub fn expect_zeroes(&mut self, pages: Range<u64>) {
        self.current.extend(pages.map(|page| (page, vec![ZEROES])));
    }

    /// Reads and verifies pages.
    ///
    /// # Errors
    /// This and the following methods fail with [`Refused`] or a connection error.
    #[track_caller]
    pub fn read(&mut self, pages: Range<u64>) -> Result<()> {
        let data = self.submit(&pages, Namespace::read)?;
        self.verify(pages.start, &data);
        Ok(())
    }

    /// Writes new data.
    pub fn write(&mut self, pages: Range<u64>) -> Result<()> {
        self.last_stamp += 1;
        let data = stamped_data(pages.clone(), self.last_stamp);
        self.change(pages, self.last_stamp, |disk, first, _| disk.write(first, &data))
    }

    /// Trims pages, which must then read as zeroes.
    pub fn trim(&mut self, pages: Range<u64>) -> Result<()> {
        self.change(pages, ZEROES, Namespace::deallocate)
    }

    /// Flushes.
    pub fn flush(&mut self) -> Result<()> {
        self.disk.flush()?;
        self.durable = self.current.clone();
        Ok(())
    }

    /// Changes parts of the blocks `block` and `block + 1`, flushes, and writes once more. Consecutive rounds begin with
    /// different kinds of requests. Each round makes the volume load at least one of the blocks from its source.
    pub fn round(&mut self, block: u64) -> Result<()> {
        let start = block * BLOCK;
        let middle = start + BLOCK;
        self.rounds += 1;
        match self.rounds % 3 {
            1 => {
                self.write(start + 3..start + 5)?;
                self.trim(middle..middle + BLOCK)?;
                self.write(middle + 9..middle + 10)?;
            }
            2 => {
                self.read(start + 100..start + 108)?;
                self.write(middle - 2..middle + 2)?;
                self.trim(middle + 50..middle + 150)?;
            }
            _ => {
                self.trim(start + 7..start + 20)?;
                self.change(middle + 1..middle + 80, ZEROES, Namespace::write_zeroes)?;
            }
        }
        self.flush()?;
        self.write(start + 300..start + 301)?;
        self.read(blocks(block..block + 2))
    }

    /// Reads and verifies the whole volume.
    #[track_caller]
    pub fn read_all(&mut self) -> Result<()> {
        self.read(0..self.disk.blocks() / self.sectors_per_page())
    }

    /// Verifies a raw image of the volume.
    #[track_caller]
    pub fn verify_file(&self, path: &Path) {
        let data = fs::read(path).unwrap();
        assert_eq!(data.len() as u64, self.disk.blocks() * self.disk.block_size() as u64);
        self.verify(0, &data);
    }

    fn sectors_per_page(&self) -> u64 {
        PAGE_BYTES / self.disk.block_size() as u64
    }

    /// Calls `request` with the first sector and the number of sectors of `pages`.
    fn submit<T>(&mut self, pages: &Range<u64>, request: impl FnOnce(&mut Namespace, u64, u64) -> T) -> T {
        let first = pages.start * self.sectors_per_page();
        let count = pages.end * self.sectors_per_page() - first;
        self.throttle.announce(pages.clone(), || request(&mut self.disk, first, count))
    }

    fn change(
        &mut self,
        pages: Range<u64>,
        stamp: u64,
        request: impl FnOnce(&mut Namespace, u64, u64) -> Result<()>,
    ) -> Result<()> {
        for page in pages.clone() {
            let original = self.original(page);
            for model in [&mut self.current, &mut self.durable] {
                model.entry(page).or_insert_with(|| vec![original]).push(stamp);
            }
        }
        self.submit(&pages, request)?;
        self.current.extend(pages.map(|page| (page, vec![stamp])));
        Ok(())
    }

    fn original(&self, page: u64) -> u64 {
        if self.source.iter().any(|pages| pages.contains(&page)) { SOURCE } else { ZEROES }
    }

    #[track_caller]
    fn verify(&self, first: u64, data: &[u8]) {
        let mut wrong = Vec::new();
        for (page, found) in (first..).zip(data.chunks(PAGE_BYTES as usize)) {
            let allowed = self.current.get(&page).cloned().unwrap_or_else(|| vec![self.original(page)]);
            if !allowed.iter().any(|stamp| found == page_data(page, *stamp)) {
                let word = |at: usize| u64::from_le_bytes(found[at..at + 8].try_into().unwrap());
                let place = format!("page {page} (block {}, page {})", page / BLOCK, page % BLOCK);
                wrong.push(format!("{place} starts with stamp {} of page {}; allowed: {allowed:?}", word(8), word(0)));
            }
        }
        assert!(
            wrong.is_empty(),
            "{} pages are wrong (stamp {ZEROES} is zeroes, {SOURCE} is the source, and others are writes):\n{}\nthe last: {}",
            wrong.len(),
            wrong[..wrong.len().min(8)].join("\n"),
            wrong[wrong.len() - 1]
        );
    }
}
