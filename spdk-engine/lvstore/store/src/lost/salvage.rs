//! Reads, copies and repairs ranges that contain unreadable blocks.
//!
//! *Invariants.*
//! * A block counts as unreadable only if it fails two reads, and the device serves another read after each of them. A
//!   failure of the whole device therefore fails the request, and marks nothing.
//! * A repair writes only to blocks that are unreadable, so it cannot change data that a volume can read.

use super::set::{Span, merged, spans};
use crate::{
    blob::Blob,
    checksums::BLOCK,
    device::{Device, DeviceError},
    error::Error,
    injected::{self, Bug},
    store::{LoadedStore, require_responsive},
    types::BlobId,
};
use std::{
    ops::Range,
    rc::{Rc, Weak},
};

/// Bytes per read.
const PIECE: u64 = 1 << 20;
/// Number of failed reads after which a block counts as unreadable.
const ATTEMPTS: usize = 2;

/// A write in progress whose data may stand in for blocks that copy-on-write cannot read.
pub(super) struct Replacement {
    blob: BlobId,
    range: Range<u64>,
    /// `None` stands for zeroes.
    data: Option<Vec<u8>>,
}

/// The content of a byte range. Its unreadable ranges are ascending, and contain zeroes.
pub(crate) struct Salvaged {
    offset: u64,
    data: Vec<u8>,
    pub(crate) unreadable: Vec<Range<u64>>,
}

impl Salvaged {
    /// Returns the data if all of it was readable.
    pub(crate) fn into_intact(self) -> Option<Vec<u8>> {
        self.unreadable.is_empty().then_some(self.data)
    }

    /// Writes the content to the same offset of another device, on which the unreadable ranges then fail too.
    pub(crate) async fn write_to(&self, target: &dyn Device) -> Result<(), Error> {
        // Zeroes must never reach the unreadable ranges, because they would remain if the copy failed.
        let write = async |from: u64, to: u64| {
            let data = &self.data[(from - self.offset) as usize..(to - self.offset) as usize];
            if data.is_empty() { Ok(()) } else { target.write(from, data).await }
        };
        let block = u64::from(target.block_size());
        let aligned =
            self.unreadable.iter().map(|range| range.start / block * block..range.end.next_multiple_of(block));
        let mut next = self.offset;
        for Range { start, end } in merged(aligned.filter(|_| !injected::is(Bug::LostBlockAsZeroes))) {
            write(next, start).await?;
            let marked = target.write_uncorrectable(start, end - start).await;
            marked.map_err(|error| if error == DeviceError::Io { Error::Unreadable(start) } else { error.into() })?;
            next = end;
        }
        write(next, self.offset + self.data.len() as u64).await?;
        Ok(())
    }
}

impl LoadedStore {
    pub(crate) fn disk_offset(&self, span: Span) -> u64 {
        self.geometry().cluster_offset(span.at) + span.start % self.cluster_size()
    }

    /// Reads a span that has no mark.
    pub(crate) async fn read_span(&self, blob: &Blob, span: Span) -> Result<Vec<u8>, Error> {
        if self.lost.is_marked(span) {
            return Err(Error::Unreadable(span.start));
        }
        let read = self.read_data(blob, self.disk_offset(span), span.len()).await;
        read.inspect_err(|_| self.lost.shared.suspect(span))
    }

    /// Reads one block, or returns `None` if it is unreadable.
    async fn read_block(&self, blob: &Blob, block: Span) -> Result<Option<Vec<u8>>, Error> {
        for _ in 0..ATTEMPTS {
            match self.read_span(blob, block).await {
                Err(Error::Unreadable(_)) => break,
                Err(Error::Device(DeviceError::Io)) => require_responsive(&*self.device).await?,
                read => return read.map(Some),
            }
        }
        Ok(None)
    }

    /// Reads a span that the caller has just looked up. Returns its data and its unreadable blocks.
    pub(crate) async fn salvage_span(&self, blob: &Blob, span: Span) -> Result<(Vec<u8>, Vec<Span>), Error> {
        let _access = self.accesses.enter();
        let mut unreadable = Vec::new();
        let data = match self.read_span(blob, span).await {
            Err(error) if error.may_be_bad_block() => {
                // A drive takes long to fail a read, and a bisection would read each bad sector many times.
                let unit = if self.verifies(blob) { BLOCK } else { self.geometry().io_unit_size.into() };
                let mut data = vec![0; span.len()];
                for start in (span.start - span.start % unit..span.end).step_by(unit as usize) {
                    let block = Span { start: start.max(span.start), end: span.end.min(start + unit), ..span };
                    match self.read_block(blob, block).await? {
                        Some(bytes) => data[block.in_buffer(span.start)].copy_from_slice(&bytes),
                        None => unreadable.push(block),
                    }
                }
                data
            }
            read => read?,
        };
        let shared = &self.lost.shared;
        shared.suspects().remove(span);
        unreadable.iter().filter(|block| !self.lost.is_marked(**block)).for_each(|block| shared.suspect(*block));
        Ok((data, unreadable))
    }

    /// Reads everything that is readable in a byte range of a blob.
    pub(crate) async fn salvage(&self, blob: &Blob, offset: u64, len: usize) -> Result<Salvaged, Error> {
        self.check_external(blob)?;
        self.check_range(blob, offset, len as u64)?;
        let mut data = vec![0; len];
        let mut unreadable = Vec::new();
        for span in spans(&mut blob.map.view(), offset..offset + len as u64, self.cluster_size()) {
            let (bytes, blocks) = self.salvage_span(blob, span).await?;
            data[span.in_buffer(offset)].copy_from_slice(&bytes);
            unreadable.extend(blocks.into_iter().map(Span::range));
        }
        Ok(Salvaged { offset, data, unreadable: merged(unreadable) })
    }

    /// Copies a span that the caller has just looked up into the disk cluster `to`, which is being filled for a blob.
    /// Unreadable blocks are marked there. If the copy `can_wait`, it fails on a block that may still be repaired.
    pub(crate) async fn copy_span(&self, blob: &Blob, from: Span, to: u32, can_wait: bool) -> Result<(), Error> {
        let _access = self.accesses.enter();
        let target = |span: Span| Span { at: to, ..span };
        if !self.lost.is_marked(from) {
            match self.copy_data(blob, self.disk_offset(from), self.disk_offset(target(from)), from.len() as u64).await
            {
                Err(Error::Device(DeviceError::Io)) => {}
                copied => return copied,
            }
        }
        let mut lost = Vec::new();
        for start in from.range().step_by(PIECE as usize) {
            let piece = Span { start, end: from.end.min(start + PIECE), ..from };
            let (mut data, mut blocks) = self.salvage_span(blob, piece).await?;
            blocks.retain(|block| !self.replace(blob, *block, &mut data[block.in_buffer(start)]));
            if let Some(block) = blocks.iter().find(|block| can_wait && self.lost.awaits_repair(**block)) {
                return Err(Error::Unreadable(block.start));
            }
            self.write_data(blob, self.disk_offset(target(piece)), &data).await?;
            lost.extend(blocks.into_iter().map(target));
        }
        if injected::is(Bug::LostBlockAsZeroes) { Ok(()) } else { Box::pin(self.mark_lost(&lost)).await }
    }

    /// Fills a zeroed buffer with the data that is being written to a block. Returns `false` if there is no such write.
    fn replace(&self, blob: &Blob, block: Span, buffer: &mut [u8]) -> bool {
        let covers = |write: &Rc<Replacement>| {
            write.blob == blob.id && write.range.start <= block.start && block.end <= write.range.end
        };
        let Some(write) = self.lost.replacements.borrow().iter().filter_map(Weak::upgrade).find(covers) else {
            return false;
        };
        if let Some(data) = &write.data {
            buffer.copy_from_slice(&data[block.in_buffer(write.range.start)]);
        }
        true
    }

    /// Repeats a write of data or zeroes whose copy-on-write could not mark an unreadable block. It succeeds if it
    /// overwrites all such blocks.
    pub(crate) async fn write_over_unreadable(
        &self,
        blob: &Blob,
        range: Range<u64>,
        data: Option<&[u8]>,
    ) -> Result<(), Error> {
        let write = Rc::new(Replacement { blob: blob.id, range: range.clone(), data: data.map(<[u8]>::to_vec) });
        self.lost.replacements.borrow_mut().retain(|write| write.strong_count() > 0);
        self.lost.replacements.borrow_mut().push(Rc::downgrade(&write));
        match data {
            Some(data) => self.write(blob, range.start, data).await,
            None => self.zero(blob, range.start, range.end - range.start, false).await,
        }
    }

    /// Rewrites the unreadable blocks in a range of a read-only blob in place, and durably.
    pub(crate) async fn rewrite_unreadable(&self, blob: &Blob, offset: u64, data: &[u8]) -> Result<(), Error> {
        let _operation = self.begin(&[])?;
        if !blob.data_read_only() {
            return Err(Error::NotPermitted(format!("{:?} is not read-only", blob.name())));
        }
        let unreadable = self.salvage(blob, offset, data.len()).await?.unreadable;
        // A writable volume can inherit the clusters only if this blob is deleted or gets other ancestors.
        let _relink = self.relink.lock().await;
        let _inside = blob.io.enter().await;
        blob.check()?;
        blob.check_not_abandoned()?;
        for range in unreadable {
            for span in spans(&mut blob.map.view(), range, self.cluster_size()) {
                let _access = self.accesses.enter();
                self.write_data(blob, self.disk_offset(span), &data[span.in_buffer(offset)]).await?;
                self.unmark(span).await?;
                // A drive without spare sectors may accept the write and still fail the read.
                self.read_span(blob, span).await?;
                self.lost.shared.suspects().remove(span);
                self.lost.shared.accepted().remove(span);
            }
        }
        self.flush().await
    }
}
