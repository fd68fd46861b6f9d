//! The journal of a store. [`blobstore_format::journal`] describes it on disk.
//!
//! A change of a map entry is appended to the journal and published in the map at the same moment, so the journal has the
//! order of the map. Only a first write with a checksum appends its record earlier, so that the record and the data are
//! written concurrently. Such a record is *pending* until its data is written. The request that made the change completes once the journal is written. Concurrent requests
//! share that write. Extent pages are written later, by a [checkpoint](LoadedStore::checkpoint).
//!
//! *Guards.* A published entry is guarded, which sends all writes to its cluster through this crate, for two reasons:
//! * Until its record is written, a crash of the process would lose the entry, and the writes that relied on it.
//! * Until its record is durably settled, recovery compares the *tentative* subclusters that it made valid with a
//!   checksum. Overwriting them would make recovery discard data that may have been flushed.
//!
//! *Invariants.* A record without a checksum references only durable data. An operation that moves, resizes or deletes
//! a blob's map first removes the blob's records from the journal ([`LoadedStore::quiet`]). Enough metadata pages stay free for
//! a checkpoint.
//!
//! *Failures.* If the journal cannot be written, the request fails, and its change stays in the map and in the log. The
//! next write of the journal includes it.

mod checkpoint;
mod log;

use crate::{
    blob::Blob,
    error::Error,
    injected::{self, Bug},
    map::CHUNK,
    store::{IN_FLIGHT, LoadedStore, Purpose},
    sync::{LocalMutex, WaitList, all},
    types::BlobId,
};
use blobstore_format::{
    Entry, Geometry,
    journal::{Layout, Record},
};
use checkpoint::Dirty;
use log::{Log, Marks};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, btree_map},
};

/// The value of [`Journal::pressure`] from which the records should be settled. Recovery verifies about that many.
const PRESSURE_MAX: u64 = 16_384;
/// Bytes of tentative data that add as much pressure as a record.
const BYTES_PER_PRESSURE: u64 = 8 << 10;

/// The data that a first write has put into subclusters without flushing it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Written {
    pub(crate) subclusters: u32,
    pub(crate) checksum: u64,
}

/// Why an entry is guarded. Positions are the head of the log after a record.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Guard {
    /// Subclusters that must not be overwritten until the journal is durably settled up to `settled_at`.
    pub(crate) tentative: u32,
    pub(crate) settled_at: u64,
    written_at: u64,
}

/// See the module documentation.
pub(crate) struct Journal {
    log: RefCell<Log>,
    guards: RefCell<BTreeMap<(BlobId, u64), Guard>>,
    dirty: RefCell<Dirty>,
    /// Whether pages are being written. Others wait in `written`.
    is_writing: Cell<bool>,
    written: WaitList,
    /// Woken when a record stops being pending.
    resolved: WaitList,
    checkpointing: LocalMutex,
    pub(crate) preallocating: LocalMutex,
    is_maintained: Cell<bool>,
    /// Grows with the unsettled records, and with the writes that their guards have slowed down.
    pressure: Cell<u64>,
    /// The head at the last call of [`LoadedStore::settle_all`].
    sampled_head: Cell<u64>,
    /// The number of metadata pages that maintenance should make free.
    pages_wanted: Cell<Option<usize>>,
}

impl Journal {
    /// Creates the journal of a store. See [`Log::new`].
    pub(crate) fn new(geometry: &Geometry, next_page: u64, tail: u64) -> Self {
        let layout = Layout::of(geometry);
        Self {
            log: RefCell::new(Log::new(layout, geometry.journal.len / layout.copies(), next_page, tail)),
            guards: RefCell::default(),
            dirty: RefCell::default(),
            is_writing: Cell::new(false),
            written: WaitList::default(),
            resolved: WaitList::default(),
            checkpointing: LocalMutex::default(),
            preallocating: LocalMutex::default(),
            is_maintained: Cell::new(false),
            pressure: Cell::new(0),
            sampled_head: Cell::new(next_page * layout.records()),
            pages_wanted: Cell::new(None),
        }
    }

    /// The position after the last record.
    pub(crate) fn head(&self) -> u64 {
        self.log.borrow().head()
    }

    /// Returns the guard of an entry that is about to be written to.
    pub(crate) fn guard(&self, blob: &Blob, cluster: u64) -> Option<Guard> {
        self.guards.borrow().get(&(blob.id, cluster)).copied()
    }

    /// Appends a change of an entry to the log without publishing it. Returns the position after its record.
    pub(crate) fn append(&self, blob: &Blob, cluster: u64, entry: Entry, written: Written) -> u64 {
        let Written { subclusters, checksum } = written;
        let were_zeroes = subclusters != 0 && blob.map.table().entry(cluster).zeroes() & subclusters != 0;
        let record =
            Record { blob: blob.id, cluster: cluster as u32, entry, written: subclusters, checksum, were_zeroes };
        let position = self.log.borrow_mut().push(record);
        self.dirty.borrow_mut().mark(blob, (cluster / CHUNK) as usize, position);
        position
    }

    /// Marks the record before `position` as pending. The log then has room for a record that corrects it.
    pub(crate) fn begin_data(&self, position: u64) {
        self.log.borrow_mut().begin_data(position);
    }

    /// Ends the pending state of a record. If its data has failed, the last record must be its correction.
    pub(crate) fn end_data(&self, position: u64, is_written: bool) {
        self.log.borrow_mut().end_data(position, is_written);
        self.resolved.wake_all();
    }

    /// Waits until no record before `position` is pending.
    async fn resolve(&self, position: u64) {
        self.resolved.until(|| (self.log.borrow().first_pending() >= position).then_some(())).await;
    }

    /// Notes a write that would have bypassed this crate without a guard.
    pub(crate) fn note_detour(&self) {
        self.pressure.set(self.pressure.get() + 1);
    }
}

/// What was written to the journal when a flush began.
pub(crate) struct Flushing {
    marks: Marks,
    flushable: u64,
}

impl LoadedStore {
    /// Waits until [`Self::publish`] may change an entry. That holds until the caller's next await.
    ///
    /// Errors: [`Error::NoSpace`] if the entry needs an extent page and none is free.
    pub(crate) async fn prepare_entry(&self, blob: &Blob, cluster: u64) -> Result<(), Error> {
        self.mark_dirty().await?;
        let mut has_retried = false;
        loop {
            if self.journal.is_full() {
                Box::pin(self.make_room()).await?;
                continue;
            }
            let needed = self.journal.pages_to_place(blob, (cluster / CHUNK) as usize);
            if self.has_pages(needed, Purpose::Growth) {
                if needed > 0 {
                    self.journal.pages_wanted.set(self.pages_wanted_ahead());
                }
                return Ok(());
            }
            match Box::pin(self.ensure_pages(needed, Purpose::Growth)).await {
                // A checkpoint releases the pages that are set aside for longer chains.
                Err(Error::NoSpace(_)) if !std::mem::replace(&mut has_retried, true) => {
                    Box::pin(self.checkpoint()).await?
                }
                result => result?,
            }
        }
    }

    /// Appends a change of an entry to the log, and makes it visible. The caller must then [sync](Self::sync_journal).
    pub(crate) fn publish(&self, blob: &Blob, cluster: u64, entry: Entry) {
        let position = self.journal.append(blob, cluster, entry, Written::default());
        self.set_entry(blob, cluster, entry, 0, position);
    }

    /// Makes an entry visible whose record ends at `position`, and has a checksum of the `subclusters`.
    pub(crate) fn set_entry(&self, blob: &Blob, cluster: u64, entry: Entry, subclusters: u32, position: u64) {
        let table = blob.map.table();
        let old = if entry.cluster() == 0 { table.set(cluster, entry) } else { table.set_guarded(cluster, entry) };
        let mut state = blob.state.borrow_mut();
        state.allocated = state.allocated + u64::from(entry.cluster() != 0) - u64::from(old.cluster() != 0);
        let mut guards = self.journal.guards.borrow_mut();
        if entry.cluster() == 0 {
            guards.remove(&(blob.id, cluster));
            return;
        }
        let guard = guards.entry((blob.id, cluster)).or_default();
        guard.written_at = guard.written_at.max(position);
        if subclusters != 0 && !injected::is(Bug::OverwriteTentative) {
            guard.tentative |= subclusters;
            guard.settled_at = guard.settled_at.max(position);
            let bytes = u64::from(subclusters.count_ones()) * u64::from(self.geometry().subcluster_size());
            self.journal.pressure.set(self.journal.pressure.get() + 1 + bytes / BYTES_PER_PRESSURE);
        }
    }

    /// Publishes entries whose data is durable, and writes the journal. After an error, some of them may be in the map.
    pub(crate) async fn log_entries(&self, blob: &Blob, entries: &[(u64, Entry)]) -> Result<(), Error> {
        for (cluster, entry) in entries {
            self.prepare_entry(blob, *cluster).await?;
            self.publish(blob, *cluster, *entry);
        }
        self.sync_journal().await?;
        entries.iter().for_each(|(cluster, _)| self.release_guard(blob, *cluster));
        Ok(())
    }

    /// Writes all records that have been appended.
    pub(crate) async fn sync_journal(&self) -> Result<(), Error> {
        self.write_records(self.journal.head()).await
    }

    /// Writes the records up to `position`.
    pub(crate) async fn write_records(&self, position: u64) -> Result<(), Error> {
        self.write_journal(|written| written.head >= position).await
    }

    /// Makes it durable that the data of the records up to `position` is durable.
    pub(crate) async fn settle(&self, position: u64) -> Result<(), Error> {
        if self.journal.log.borrow().durable.settled >= position {
            return Ok(());
        }
        if self.journal.log.borrow().flushed < position {
            self.journal.resolve(position).await;
            self.sync_journal().await?;
            self.flush().await?;
        }
        self.write_journal(|written| written.settled >= position).await?;
        self.flush().await
    }

    /// See [`crate::Store::record_flush`].
    pub(crate) async fn record_flush(&self) -> Result<(), Error> {
        let _operation = self.begin(&[])?;
        let flushed = self.journal.log.borrow().flushed;
        self.write_journal(|written| written.settled >= flushed).await
    }

    /// Writes the journal until `is_enough` holds. One write of the current state must achieve that.
    async fn write_journal(&self, is_enough: impl Fn(Marks) -> bool) -> Result<(), Error> {
        let must_write = self.journal.written.until(|| match is_enough(self.journal.log.borrow().written) {
            true => Some(false),
            false => (!self.journal.is_writing.replace(true)).then_some(true),
        });
        if !must_write.await {
            return Ok(());
        }
        let geometry = self.geometry();
        let (start, _) = geometry.region_bytes(geometry.journal);
        let (pages, marks) = self.journal.log.borrow().unwritten();
        let writes = pages.iter().map(|(slot, page)| async move {
            self.check_not_failed()?;
            let layout = Layout::of(&geometry);
            let mut bytes = page.emit(layout);
            bytes.resize(geometry.md_page_size as usize, 0);
            let size = bytes.len() as u64;
            let first = start + slot * size * u64::from(layout.copies());
            bytes.extend_from_within(..);
            let offsets = [first, first + size];
            if !offsets.iter().any(|at| self.copies.is_retired(*at)) && self.device.write(first, &bytes).await.is_ok() {
                return Ok(());
            }
            Box::pin(self.write_unordered(offsets, &bytes[..size as usize])).await
        });
        let result = all(IN_FLIGHT, writes).await;
        if result.is_ok() {
            debug_assert!(is_enough(marks));
            self.journal.log.borrow_mut().wrote(marks);
        }
        self.journal.is_writing.set(false);
        self.journal.written.wake_all();
        result
    }

    /// Lets writes bypass this crate again, if the entry's guard has no reason left.
    pub(crate) fn release_guard(&self, blob: &Blob, cluster: u64) {
        let written = self.journal.log.borrow().written.head;
        if let btree_map::Entry::Occupied(guard) = self.journal.guards.borrow_mut().entry((blob.id, cluster))
            && guard.get().tentative == 0
            && guard.get().written_at <= written
        {
            guard.remove();
            blob.map.table().unguard(cluster);
        }
    }

    /// Must be called right before a flush is submitted.
    pub(crate) fn journal_flush_begins(&self) -> Flushing {
        let log = self.journal.log.borrow();
        Flushing { marks: log.written, flushable: log.flushable() }
    }

    /// Records a successful flush, and releases the guards of the entries that it has settled.
    pub(crate) fn journal_flush_succeeded(&self, flushing: Flushing) {
        let Flushing { marks, flushable } = flushing;
        self.journal.log.borrow_mut().flushed = flushable;
        let before = std::mem::replace(&mut self.journal.log.borrow_mut().durable, marks);
        if before.settled == marks.settled {
            return;
        }
        self.journal.pressure.set(0);
        self.journal.guards.borrow_mut().retain(|(blob, cluster), guard| {
            if guard.settled_at <= marks.settled {
                guard.tentative = 0;
            }
            let is_needed = guard.tentative != 0 || guard.written_at > marks.head;
            if !is_needed && let Some(blob) = self.blob(*blob) {
                blob.map.table().unguard(*cluster);
            }
            is_needed
        });
    }

    /// Settles all records, if any of them has tentative data. Also makes a checkpoint that is no longer worth deferring.
    pub(crate) async fn settle_all(&self) -> Result<(), Error> {
        let _operation = self.begin(&[])?;
        let position = self.journal.guards.borrow().values().map(|guard| guard.settled_at).max();
        self.settle(position.unwrap_or(0)).await?;
        if !self.journal.has_slowed_down() || self.journal.is_maintained.replace(true) {
            return Ok(());
        }
        let result = self.checkpoint().await;
        self.journal.is_maintained.set(false);
        result
    }

    /// Whether [`Self::maintain`] has work and is not running.
    pub(crate) fn needs_maintenance(&self) -> bool {
        !self.journal.is_maintained.get()
            && (self.journal.wants_checkpoint()
                || self.journal.pressure.get() >= PRESSURE_MAX
                || self.journal.pages_wanted.get().is_some())
    }

    /// Makes a checkpoint, settles the records or adds metadata pages, before a request has to wait for that.
    pub(crate) async fn maintain(&self) -> Result<(), Error> {
        if !self.needs_maintenance() {
            return Ok(());
        }
        let _operation = self.begin(&[])?;
        self.journal.is_maintained.set(true);
        let result = if self.journal.wants_checkpoint() {
            self.journal.pressure.set(0);
            self.checkpoint().await
        } else if self.journal.pressure.get() >= PRESSURE_MAX {
            self.journal.pressure.set(0);
            self.settle(self.journal.head()).await
        } else {
            self.grow_metadata(self.journal.pages_wanted.get().unwrap_or(0), Purpose::Growth).await
        };
        self.journal.pages_wanted.set(None);
        self.journal.is_maintained.set(false);
        result
    }
}
