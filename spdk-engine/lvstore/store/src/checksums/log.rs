//! Writes the log of checksums, and sweeps it into the table.
//!
//! Sweep: write the log → merge the changes into the table in disk order → flush → write the header → flush.
//!
//! *Invariants.* Nothing here takes a lock or needs space of the rest of the store, so any flush may wait for it. Fewer than
//! [`GAP_PAGES`] log pages are unflushed, so a load finds every page that a power loss has kept.

use super::table::{Shortage, Table};
use crate::{
    device::DeviceError,
    error::Error,
    store::{LoadedStore, Phase, Store, read_tolerantly},
    sync::all,
};
use blobstore_format::{
    PAGE_SIZE,
    checksums::{BLOCK, GAP_PAGES, Header, RECORDS_PER_PAGE},
};

/// Number of failures, on a device that accepts other writes, after which the checksums are abandoned.
const ATTEMPTS: usize = 4;
/// Number of clusters that a sweep rewrites at once.
const SWEEP_DEPTH: usize = 2;

impl Store {
    /// Writes the log of checksums, and sweeps it if it is half full. I/O continues meanwhile. A store that is never
    /// maintained stays correct, but a write then has to wait whenever the log is full.
    pub async fn maintain_checksums(&self) -> Result<(), Error> {
        let inner = &self.inner;
        let _operation = inner.begin(&[])?;
        inner.write_checksum_log().await?;
        if inner.table(|table| table.wants_sweep()) == Some(true) { inner.sweep().await } else { Ok(()) }
    }
}

impl LoadedStore {
    pub(super) fn table<T>(&self, access: impl FnOnce(&mut Table) -> T) -> Option<T> {
        self.checksums.shared.with(access)
    }

    /// Calls `change` once there is room for `count` records, which must not exceed a cluster's. Returns `false` if the store has
    /// no checksums.
    pub(super) async fn with_room(&self, count: u64, mut change: impl FnMut(&mut Table)) -> Result<bool, Error> {
        let mut attempt = |table: &mut Table| match table.shortage(count) {
            None => {
                change(table);
                Some(Ok(true))
            }
            Some(Shortage::Intents) => None,
            Some(Shortage::Log) if table.sweep.is_some() => None,
            Some(shortage) => Some(Err(shortage)),
        };
        loop {
            match self.checksums.room.until(|| self.table(&mut attempt).unwrap_or(Some(Ok(false)))).await {
                Ok(has_table) => return Ok(has_table),
                Err(Shortage::Header) => {
                    Box::pin(self.write_header(|header| std::mem::take(&mut header.is_closed))).await?
                }
                Err(Shortage::Ring) => Box::pin(self.write_checksum_log()).await?,
                Err(_) => Box::pin(self.sweep()).await?,
            }
        }
    }

    /// Writes the records of all completed writes. They are durable after the next flush.
    pub(crate) async fn write_checksum_log(&self) -> Result<(), Error> {
        let Some(wanted) = self.table(|table| table.head) else { return Ok(()) };
        let _logging = self.checksums.logging.lock().await;
        let next = |table: &mut Table| {
            let page = table.written / RECORDS_PER_PAGE;
            let (offset, pages) = table.log_run(page);
            let end = table.head.min((page + pages) * RECORDS_PER_PAGE);
            (table.written < wanted).then(|| (table.codec, table.retained.clone(), offset, page, end))
        };
        while let Some((codec, retained, offset, page, end)) = self.table(next).flatten() {
            if end / RECORDS_PER_PAGE + 1 >= self.checksums.flushed_page.get() + GAP_PAGES {
                self.flush_device().await?;
                self.checksums.flushed_page.set(page);
            }
            let records: Vec<_> = (page * RECORDS_PER_PAGE..end).map(|position| retained.record(position)).collect();
            let pages = (page..).zip(records.chunks(RECORDS_PER_PAGE as usize));
            let pages: Vec<_> = pages.map(|(page, records)| codec.emit_log(page, records).repeat(2)).collect();
            let bytes = pages.concat();
            self.write_or_abandon(async || self.write_pairs(offset, &bytes).await).await?;
            self.table(|table| table.set_written(end));
        }
        Ok(())
    }

    /// Writes pages with two adjacent copies, of which one is enough.
    pub(super) async fn write_pairs(&self, offset: u64, bytes: &[u8]) -> Result<(), DeviceError> {
        if self.device.write(offset, bytes).await.is_ok() {
            return Ok(());
        }
        for (at, pair) in (offset..).step_by(2 * PAGE_SIZE).zip(bytes.chunks(2 * PAGE_SIZE)) {
            let first = self.device.write(at, &pair[..PAGE_SIZE]).await;
            first.or(self.device.write(at + BLOCK, &pair[PAGE_SIZE..]).await)?;
        }
        Ok(())
    }

    /// Performs a write to the blob, or durably gives the checksums up so that the volumes stay writable.
    async fn write_or_abandon(&self, write: impl AsyncFn() -> Result<(), DeviceError>) -> Result<(), Error> {
        for attempt in 1..=ATTEMPTS {
            self.check_not_failed()?;
            if self.phase.get() == Phase::Ended {
                return Err(Error::Unloaded);
            }
            if !self.checksums.shared.is_active() || write().await.is_ok() {
                break;
            }
            // A device that rejects the header too is failing as a whole, and may recover.
            self.advance_tail(if attempt == ATTEMPTS { Header::ABANDONED } else { 0 }).await?;
        }
        Ok(())
    }

    /// Durably writes the header with at least this tail.
    pub(super) async fn advance_tail(&self, tail: u64) -> Result<(), Error> {
        let advance = |header: &mut Header| {
            header.tail = header.tail.max(tail);
            true
        };
        self.write_header(advance).await
    }

    /// Makes all checksums durable when the store is unloaded.
    pub(crate) async fn close_checksums(&self) -> Result<(), Error> {
        if self.table(|table| table.header.is_closed) == Some(false) {
            self.flush().await?;
        }
        self.write_header(|header| !std::mem::replace(&mut header.is_closed, true)).await
    }

    /// Durably changes the header, if `change` returns `true`.
    async fn write_header(&self, change: impl FnOnce(&mut Header) -> bool) -> Result<(), Error> {
        let _header = self.checksums.header.lock().await;
        let found = self.table(|table| (table.codec, table.header, table.header_offset()));
        let Some((codec, mut header, offset)) = found else { return Ok(()) };
        if !change(&mut header) {
            return Ok(());
        }
        header.sequence = header.sequence.saturating_add(1);
        self.table(|table| table.header.sequence = header.sequence);
        self.write_pairs(offset, &codec.emit_header(header).repeat(2)).await?;
        self.flush_device().await?;
        if header.tail == Header::ABANDONED {
            tracing::warn!(store = self.state.borrow().name, "the lvstore continues without checksums");
            self.checksums.is_abandoned.set(true);
            self.checksums.shared.replace(None);
            self.checksums.room.wake_all();
        }
        self.table(|table| table.header = header);
        Ok(())
    }

    /// Empties the log. No other sweep may be running.
    async fn sweep(&self) -> Result<(), Error> {
        let begin = |table: &mut Table| {
            let groups = table.used_groups();
            table.begin_sweep(groups.len() as u64);
            (groups, table.head)
        };
        let Some((groups, head)) = self.table(begin) else { return Ok(()) };
        let phase = self.phase.get();
        let swept = async {
            self.write_checksum_log().await?;
            // An unload does not wait for the rest of a sweep.
            let groups = groups.into_iter().take_while(|_| self.phase.get() == phase);
            all(SWEEP_DEPTH, groups.map(|group| self.sweep_group(group))).await?;
            if self.phase.get() != phase {
                return Ok(());
            }
            self.flush_device().await?;
            self.advance_tail(head / RECORDS_PER_PAGE).await
        };
        let result = swept.await;
        self.table(|table| table.sweep = None);
        self.checksums.room.wake_all();
        result
    }

    async fn sweep_group(&self, group: u64) -> Result<(), Error> {
        let changed = |table: &mut Table| {
            table.changed_pages(group).map(|pages| (table.codec, table.page_offset(pages.start), pages))
        };
        if let Some((codec, offset, pages)) = self.table(changed).flatten() {
            let mut bytes = read_tolerantly(&*self.device, offset, (pages.end - pages.start) * BLOCK).await?;
            self.check_not_failed()?;
            let mut merged = Vec::new();
            for (page, bytes) in pages.zip(bytes.chunks_exact_mut(PAGE_SIZE)) {
                let mut sums = codec.parse_table(page, bytes);
                self.table(|table| table.merge(page, &mut sums));
                bytes.copy_from_slice(&codec.emit_table(page, &sums));
                merged.push((page, sums));
            }
            match self.device.write(offset, &bytes).await {
                Err(DeviceError::Io) => self.write_or_abandon(async || self.device.write(offset, &bytes).await).await?,
                // The log keeps the changes until a thin device has space again.
                written => written?,
            }
            for (page, sums) in merged {
                self.table(|table| table.swept(page, sums));
            }
        }
        self.table(|table| table.sweep.iter_mut().for_each(|sweep| sweep.done += 1));
        self.checksums.room.wake_all();
        Ok(())
    }
}
