//! Creates, opens, extends and deletes the hidden blob that holds the checksums.
//!
//! *Invariants.* The blob counts only if it has a valid header, which is written after the blob exists. Any other blob of
//! that name is replaced by one with a new UUID, in which all checksums are unknown.

use super::{
    Checksums, Retained,
    table::{Intent, Interrupted, PAGES_PER_CLUSTER, Table},
};
use crate::{
    blob::{Blob, Fresh, runs},
    error::Error,
    injected::{self, Bug},
    store::{IN_FLIGHT, LoadedStore, Store, read_if_readable, read_tolerantly},
    sync::all,
};
use blobstore_format::{
    Metadata, PAGE_SIZE,
    checksums::{BLOB_NAME, BLOCK, CLUSTER, Codec, GAP_PAGES, Header, RECORDS_PER_PAGE, Record, SUMS_PER_PAGE, Sum},
    lvs,
    metadata::Parent,
};
use std::{rc::Rc, sync::Arc};
use uuid::Uuid;

/// Number of records below which a log is longer than the size of its disk requires, so that sweeps stay rare.
const LOG_RECORDS_SMALL: u64 = 1 << 17;
/// Maximum number of records in a log, which bounds the memory and the time of a load.
const LOG_RECORDS_MAX: u64 = 1 << 22;

/// Returns the clusters of a log that is long enough for each page of a sweep to absorb 16 random writes.
fn log_clusters(blocks: u64) -> u32 {
    let records = (blocks / 32).clamp(LOG_RECORDS_SMALL.min(blocks / 8), LOG_RECORDS_MAX);
    records.div_ceil(RECORDS_PER_PAGE * PAGES_PER_CLUSTER / 2).max(1) as u32
}

fn clusters_of(blob: &Blob) -> Vec<u32> {
    blob.map.table().allocated().map(|(_, at)| at).collect()
}

impl Store {
    /// Returns the store's checksums, which a reactor must consult when it accesses the disk directly.
    pub fn checksums(&self) -> Arc<Checksums> {
        self.inner.checksums.shared.clone()
    }

    /// Gives a newly formatted store the memory that a load receives in [`crate::LoadOptions::retained`].
    pub fn retain(&self, retained: Retained) {
        self.inner.checksums.retained.get_or_init(|| retained).clear_receipts();
    }

    /// Whether the load has found that the retained memory does not continue the log of checksums. The disk may then lack
    /// writes that the previous process completed.
    pub fn has_rejected_retained(&self) -> bool {
        self.inner.checksums.has_rejected_retained.get()
    }

    /// Adds checksums to the store, or extends them after it has grown. I/O continues meanwhile. The checksums of existing
    /// data are unknown. `uuid` must never have been used on this device.
    ///
    /// Errors: [`Error::NoSpace`]; [`Error::NotPermitted`] unless the store has clusters of 128 KiB, or if it
    /// has abandoned its checksums since the load.
    pub async fn enable_checksums(&self, uuid: Uuid) -> Result<(), Error> {
        let inner = &*self.inner;
        let _operation = inner.begin(&[])?;
        let _enabling = inner.checksums.enabling.lock().await;
        if !inner.supports_checksums() {
            return Err(Error::NotPermitted("checksums need clusters of 128 KiB".into()));
        }
        if inner.checksums.is_abandoned.get() {
            return Err(Error::NotPermitted("the device has rejected the writes of checksums".into()));
        }
        let blocks = u64::from(inner.geometry().total_clusters) * PAGES_PER_CLUSTER;
        let clusters = |log: u32| u64::from(log) + blocks.div_ceil(SUMS_PER_PAGE as u64 * PAGES_PER_CLUSTER);
        if let Some((blob, log)) = inner.checksum_blob().zip(inner.table(|table| table.header.log_clusters)) {
            inner.resize(&blob, clusters(log).max(blob.num_clusters())).await?;
            let clusters = clusters_of(&blob);
            inner.table(|table| table.extend(&clusters));
            return Ok(());
        }
        for damaged in self.damaged().iter().filter(|blob| blob.name.as_deref() == Some(BLOB_NAME)) {
            self.delete_damaged(damaged.id).await?;
        }
        inner.delete_checksums().await?;
        let header = Header { log_clusters: log_clusters(blocks), is_closed: true, ..Header::default() };
        let draft = inner.draft_any(BLOB_NAME, uuid).await?;
        let md = draft.metadata(false)?;
        let blob = inner.create_blob(draft, md, clusters(header.log_clusters), Parent::None).await?;
        let mut table = inner.new_table(&blob, Codec(uuid), header);
        table.as_mut().and_then(|table| table.resume(0, Interrupted::of(&table.retained)));
        // A header that fails may still reach the disk, so writes are recorded from now on in any case.
        inner.checksums.shared.replace(table);
        inner.grace().await;
        inner.advance_tail(0).await
    }
}

impl LoadedStore {
    /// Removes the checksums and frees their space.
    pub(crate) async fn delete_checksums(&self) -> Result<(), Error> {
        self.advance_tail(Header::ABANDONED).await?;
        match self.checksum_blob() {
            Some(blob) => self.delete(&blob).await,
            None => Ok(()),
        }
    }

    pub(crate) fn supports_checksums(&self) -> bool {
        self.cluster_size() == CLUSTER
    }

    pub(crate) fn checksum_blob(&self) -> Option<Rc<Blob>> {
        self.blob(*self.state.borrow().names.get(BLOB_NAME)?).filter(|_| self.supports_checksums())
    }

    /// Whether this is the metadata of the checksum blob.
    pub(crate) fn is_hidden(&self, md: &Metadata) -> bool {
        !md.flags.thin()
            && self.supports_checksums()
            && md.xattr(lvs::NAME).is_some_and(|name| lvs::name_text(name) == BLOB_NAME)
    }

    /// Allocates clusters for the checksum blob. They need space on a sparse device, but no particular content.
    pub(crate) async fn take_for_checksums(&self, count: u64) -> Result<Vec<u32>, Error> {
        let taken = self.state.borrow_mut().clusters.take_many(count);
        let taken = taken.ok_or(Error::NoSpace("too few clusters are free for checksums"))?;
        let mut clusters: Vec<u32> = taken.iter().map(|taken| taken.cluster).collect();
        for (first, count) in runs(&mut clusters).into_iter().filter(|_| self.device.is_sparse()) {
            if let Err(error) = self.device.preallocate(u64::from(first) * CLUSTER, u64::from(count) * CLUSTER).await {
                // The part that did fit would otherwise keep the file system full.
                for (first, count) in runs(&mut clusters).into_iter().filter(|_| self.device.can_unmap()) {
                    let _ = self.device.unmap(u64::from(first) * CLUSTER, u64::from(count) * CLUSTER).await;
                }
                return Err(self.undo(Fresh { clusters, pages: Vec::new() }, error.into()));
            }
        }
        Ok(clusters)
    }

    fn new_table(&self, blob: &Blob, codec: Codec, header: Header) -> Option<Table> {
        Table::new(codec, header, &clusters_of(blob), self.checksums.retained.get_or_init(Retained::default).clone())
    }

    /// Replays the log and the retained memory at the end of a load.
    pub(crate) async fn open_checksums(&self) -> Result<(), Error> {
        let Some(blob) = self.checksum_blob() else { return Ok(()) };
        let codec = Codec(blob.state.borrow().uuid.unwrap_or_default());
        let copies = read_tolerantly(&*self.device, u64::from(blob.map.table().get(0)) * CLUSTER, 2 * BLOCK).await?;
        let Some(mut table) = codec.parse_header(&copies).and_then(|header| self.new_table(&blob, codec, header))
        else {
            // An unreadable header could return later, when its checksums are outdated.
            return self.delete(&blob).await;
        };
        let mut interrupted = Interrupted::of(&table.retained);
        let mut logged = table.head;
        let mut page = table.header.tail;
        let end = page + table.log_pages();
        while page < end.min(logged / RECORDS_PER_PAGE + GAP_PAGES + 1) {
            let (offset, pages) = table.log_run(page);
            let bytes = read_tolerantly(&*self.device, offset, pages.min(end - page) * 2 * BLOCK).await?;
            for copies in bytes.chunks_exact(2 * PAGE_SIZE) {
                for (position, record) in codec.parse_log(page, copies) {
                    table.replay(position, record, &mut interrupted);
                    logged = position + 1;
                }
                page += 1;
            }
        }
        let in_flight = table.resume(logged, interrupted);
        self.checksums.has_rejected_retained.set(in_flight.is_none());
        self.checksums.shared.replace(Some(table));
        all(IN_FLIGHT, in_flight.into_iter().flatten().map(|intent| self.resolve_intent(intent))).await?;
        self.table(|table| table.clear_intents());
        if copies[..PAGE_SIZE] == copies[PAGE_SIZE..] { Ok(()) } else { self.advance_tail(0).await }
    }

    /// Records the checksum of a write that a crash interrupted, if the block has its data. Otherwise the old checksum stays.
    async fn resolve_intent(&self, Intent { record, has_early_record }: Intent) -> Result<(), Error> {
        let block = record.block;
        let sum = match read_if_readable(&*self.device, block.saturating_mul(BLOCK), PAGE_SIZE).await? {
            None => Sum::UNKNOWN,
            Some(data) if record.sum.admits(Sum::of(&data)) => record.sum,
            // The next load could not tell the early record from that of a completed write.
            Some(_) if has_early_record && !injected::is(Bug::EarlyRecordNotSuperseded) => {
                self.sums(block..block + 1).await?.pop().unwrap_or(Sum::UNKNOWN)
            }
            Some(_) => return Ok(()),
        };
        self.with_room(1, |table| table.push(Record { block, sum })).await.map(drop)
    }

    /// Notes a completed first write, so that recovery does not take later corruption of its data for a lost write.
    pub(crate) fn add_receipt(&self, blob: &Blob, position: u64, checksum: u64) {
        if let Some(retained) = self.checksums.retained.get().filter(|_| self.records(blob)) {
            retained.add_receipt(position, checksum);
        }
    }
}
