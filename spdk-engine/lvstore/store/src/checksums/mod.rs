//! A checksum for each 4 KiB block of the device (ADR 80).
//!
//! Write: note the intent in retained memory → write the data → append a record in retained memory. The store's thread
//! writes the records to a log, and a sweep merges them into the table. A write waits for neither while they keep up. If a
//! flush is expected, the record can instead be appended before the data is written ([`Recording::Early`], ADR 107).
//!
//! *Invariants.*
//! * A flush makes the checksums of all completed writes durable. After a power loss, only blocks with unflushed writes
//!   can mismatch although they are intact. The store's user [accepts](crate::Lvol::compute_checksums) or rewrites them.
//! * A crash of the process loses no checksum if the [`Retained`] memory survives.
//! * A volume with checksums has only ancestors with checksums. The entries of all other blocks are meaningless.
//!
//! *Failures.* A block that mismatches is treated like a bad sector. A damaged sector of the table makes its checksums
//! unknown. If a working device rejects the writes of the log or the table, the store abandons its checksums.

mod blob;
mod data;
mod discarded;
mod log;
mod retained;
mod table;
mod volume;

pub use blobstore_format::checksums::{BLOCK, Sum};
pub use retained::{RETAINED_WORDS, Retained};
pub use table::{DEFAULT_CACHE_MIB_PER_TIB, Fetch, Recording};
pub use volume::{Pass, Verified};

use crate::sync::{LocalMutex, WaitList};
use blobstore_format::checksums::RECORDS_PER_PAGE;
use std::{
    cell::{Cell, OnceCell},
    ops::Range,
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};
use table::{PAGES_PER_CLUSTER, Table};

/// Number of records after which the store's thread writes the log.
const BATCH: u64 = 4 * RECORDS_PER_PAGE;

/// The checksums of a store, for reactors that access the disk directly. Blocks are byte offsets divided by [`BLOCK`].
#[derive(Default)]
pub struct Checksums {
    is_active: AtomicBool,
    is_due: AtomicBool,
    mismatches: AtomicU64,
    cache_mib_per_tib: OnceLock<u32>,
    table: Mutex<Option<Table>>,
}

impl std::fmt::Debug for Checksums {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Checksums").field("is_active", &self.is_active()).finish_non_exhaustive()
    }
}

impl Checksums {
    /// Whether the store has checksums. This takes no lock.
    #[inline]
    pub fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    /// Number of reads since the load that have failed because of a mismatch.
    pub fn mismatches(&self) -> u64 {
        self.mismatches.load(Ordering::Relaxed)
    }

    /// Whether a crash may ever have lost records, so that intact data can mismatch.
    pub fn has_lost_records(&self) -> bool {
        self.with(|table| table.header.has_lost_records) == Some(true)
    }

    /// Returns `true` once whenever [`crate::Store::maintain_checksums`] should be called.
    #[inline]
    pub fn take_due(&self) -> bool {
        self.is_due.load(Ordering::Relaxed) && self.is_due.swap(false, Ordering::Relaxed)
    }

    /// Makes the next [`Self::take_due`] return `true`, because a flush will soon need the waiting records.
    pub fn expect_flush(&self) {
        self.is_due.store(true, Ordering::Relaxed);
    }

    /// Announces writes, each with its first block and its checksums. Each must end with [`Self::finish`]. Returns `false` if
    /// they must go through [`crate::Lvol`] instead. They are recorded late if there is no room for early records.
    pub fn try_begin(&self, writes: &[(u64, &[Sum])], recording: Recording) -> bool {
        let blocks = writes.iter().map(|(_, sums)| sums.len() as u64).sum::<u64>();
        let begin = |table: &mut Table| {
            // Nothing wakes the store's thread when a reactor's write ends, so the intents for one cluster remain for it.
            let has_room = |records: u64| table.shortage(records + PAGES_PER_CLUSTER).is_none();
            let recording = match recording {
                Recording::Early if has_room(2 * blocks) => Recording::Early,
                _ if has_room(blocks) => Recording::Late,
                _ => return false,
            };
            writes.iter().for_each(|(first, sums)| table.begin(*first, sums, recording));
            true
        };
        self.with(begin) == Some(true)
    }

    /// Records the outcome of an announced write, before that write is acknowledged.
    pub fn finish(&self, blocks: Range<u64>, is_written: bool) {
        self.with(|table| table.finish(blocks, is_written));
    }

    /// Returns the pages of the table that [`Self::confirms`] would lack for the first and the last such block of a range.
    pub fn missing(&self, blocks: Range<u64>) -> [Option<Fetch>; 2] {
        let ends = |table: &mut Table| {
            let mut missing = blocks.filter_map(|block| table.lookup(block).err());
            [missing.next(), missing.next_back()]
        };
        self.with(ends).unwrap_or_default()
    }

    /// Caches a page that the caller has read.
    pub fn install(&self, fetch: Fetch, bytes: &[u8]) {
        let Some(codec) = self.with(|table| table.codec) else { return };
        let sums = codec.parse_table(fetch.page, bytes);
        let cache_mib_per_tib = self.cache_mib_per_tib.get().copied().unwrap_or(DEFAULT_CACHE_MIB_PER_TIB);
        self.with(|table| table.install(fetch, sums, cache_mib_per_tib));
    }

    /// Replaces [`DEFAULT_CACHE_MIB_PER_TIB`]. Only the first call has an effect. With 1024, the whole table is cached.
    pub fn size_cache(&self, mib_per_tib: u32) {
        self.cache_mib_per_tib.get_or_init(|| mib_per_tib);
    }

    /// Whether data with these checksums may be returned. Otherwise the read must be repeated through [`crate::Lvol`], which
    /// tells corruption from a concurrent write.
    pub fn confirms(&self, first: u64, found: &[Sum]) -> bool {
        let mut blocks = (first..).zip(found);
        self.with(|table| blocks.all(|(block, found)| table.lookup(block).is_ok_and(|sum| sum.admits(*found))))
            .unwrap_or(true)
    }

    /// Whether a flush must go through [`crate::Lvol`], because the log lacks records.
    pub fn has_unwritten(&self) -> bool {
        self.is_active() && self.with(|table| table.written < table.head) == Some(true)
    }

    fn with<T>(&self, access: impl FnOnce(&mut Table) -> T) -> Option<T> {
        let mut table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        let table = table.as_mut()?;
        let batch = table.head / BATCH;
        let result = access(table);
        if table.head / BATCH != batch {
            self.is_due.store(true, Ordering::Relaxed);
        }
        Some(result)
    }

    fn replace(&self, table: Option<Table>) {
        let is_active = table.is_some();
        self.is_due.store(table.as_ref().is_some_and(Table::wants_sweep), Ordering::Relaxed);
        *self.table.lock().unwrap_or_else(PoisonError::into_inner) = table;
        self.is_active.store(is_active, Ordering::Release);
    }
}

/// The state of this module on the store's thread.
#[derive(Default)]
pub(crate) struct Local {
    shared: Arc<Checksums>,
    retained: OnceCell<Retained>,
    /// The load has found that the retained memory does not continue the log.
    has_rejected_retained: Cell<bool>,
    /// Writes and fetches of an abandoned table may still be in flight, so only the next load can have a new one.
    is_abandoned: Cell<bool>,
    /// Number of the log page at the last flush that the log's writer has issued.
    flushed_page: Cell<u64>,
    enabling: LocalMutex,
    logging: LocalMutex,
    header: LocalMutex,
    /// Woken when a write on this thread ends, and when a sweep advances.
    room: WaitList,
}

impl Local {
    /// See [`Checksums::is_active`].
    pub(crate) fn is_active(&self) -> bool {
        self.shared.is_active()
    }

    /// See [`Checksums::has_unwritten`].
    pub(crate) fn has_unwritten(&self) -> bool {
        self.shared.has_unwritten()
    }
}
