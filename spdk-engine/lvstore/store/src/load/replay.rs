//! Reads the journal and, after a crash, applies its records to the maps. Nothing is written.

use super::Loader;
use crate::{
    error::Error,
    injected::{self, Bug},
    journal::Journal,
    lost::Span,
    map::CHUNK,
    store::{IN_FLIGHT, read_if_readable},
    sync::all,
};
use blobstore_format::{
    Geometry,
    copies::is_unreadable,
    entry::runs_of,
    journal::{Contents, Layout, Page, Record},
};
use std::{cell::RefCell, collections::HashSet, ops::Range};

/// Returns the byte ranges of its volume that a record's write has changed.
fn written_ranges(geometry: &Geometry, record: &Record) -> impl Iterator<Item = Range<u64>> {
    let start = geometry.cluster_offset(record.cluster);
    let size = u64::from(geometry.subcluster_size());
    runs_of(record.written).map(move |run| start + u64::from(run.start) * size..start + u64::from(run.end) * size)
}

impl Loader<'_> {
    /// Returns the store's journal.
    pub(super) async fn replay_journal(&mut self) -> Result<Journal, Error> {
        let (offset, len) = self.geometry.region_bytes(self.geometry.journal);
        let size = self.geometry.md_page_size as usize;
        let layout = Layout::of(&self.geometry);
        let mut region = self.read_range(offset, len).await?;
        if injected::is(Bug::AtomicJournalPage) {
            let is_torn = |bytes: &&mut [u8]| {
                Page::parse(bytes, layout).is_some_and(|page| !bytes.starts_with(&page.emit(layout)))
            };
            region.chunks_exact_mut(size).filter(is_torn).for_each(|page| page.fill(0));
        }
        let mut contents = Contents::parse(&region, self.geometry.md_page_size, layout);
        if self.super_block.clean != 0 {
            // Without its last page, the journal would offer old records to the next recovery.
            self.resets_journal =
                !contents.corrupt.is_empty() || !contents.records.is_empty() || contents.damage.is_some();
            self.repaired_pages += region.chunks_exact(size).filter(|page| is_unreadable(page)).count() as u64;
            let next_page = if self.resets_journal { 0 } else { contents.next_page };
            return Ok(Journal::new(&self.geometry, next_page, next_page * layout.records()));
        }
        if let Some(damage) = &contents.damage {
            self.accept_journal_loss(damage.to_string())?;
            // The lost pages may have had higher numbers than all that remain.
            contents.next_page += u64::from(self.geometry.journal.len);
        } else {
            for (index, page) in &contents.corrupt {
                let at = *index as usize * size;
                let new = page.as_ref().map(|page| page.emit(layout)).unwrap_or_default();
                self.rewrite(offset + at as u64, &region[at..at + size], new);
            }
        }
        let lost = self.lost_writes(&contents).await?;
        for record in lost.iter().map(|index| &contents.records[*index]) {
            self.discarded.entry(record.blob).or_default().extend(written_ranges(&self.geometry, record));
        }
        for ((id, cluster), entry) in contents.replay(|index| lost.contains(&index)) {
            // A blob without a usable root page has been reported, and its clusters are free.
            let Some(blob) = self.blobs.get(&id) else { continue };
            let cluster = u64::from(cluster);
            let clusters = blob.table.clusters();
            if cluster >= clusters {
                self.exclude_blob(id, format!("the journal changes its cluster {cluster}, but it has {clusters}"));
                continue;
            }
            blob.table.set(cluster, entry);
            self.replayed.insert((id, (cluster / CHUNK) as usize));
        }
        Ok(Journal::new(&self.geometry, contents.next_page, contents.tail))
    }

    fn accept_journal_loss(&mut self, damage: String) -> Result<(), Error> {
        if !self.options.salvage.as_ref().is_some_and(|salvage| salvage.truncate_journal) {
            return Err(Error::Damaged(damage));
        }
        self.repaired.push(format!("recent changes of any lvol may be lost, because {damage}"));
        Ok(())
    }

    /// Returns the indices of the records whose data has not reached the disk.
    async fn lost_writes(&mut self, contents: &Contents) -> Result<HashSet<usize>, Error> {
        let geometry = self.geometry;
        let lost = RefCell::new(HashSet::new());
        let unreadable = RefCell::new(Vec::new());
        let check = async |index: usize| {
            let record = &contents.records[index];
            let position = contents.tail + index as u64 + 1;
            let end = contents.tail + contents.records.len() as u64;
            if self.options.retained.as_ref().is_some_and(|memory| memory.has_receipt(position, record.checksum, end)) {
                return Ok(());
            }
            let Some(span) = record.span(&geometry) else { return Ok(()) };
            match read_if_readable(&*self.device, span.start, (span.end - span.start) as usize).await? {
                Some(data) if record.matches(&geometry, &data) => {}
                Some(_) => lost.borrow_mut().extend([index]),
                None => unreadable.borrow_mut().push(index),
            }
            Ok::<_, Error>(())
        };
        let unsettled = contents.unsettled().filter(|_| !injected::is(Bug::NoVerification));
        all(IN_FLIGHT, unsettled.map(|(index, _)| check(index))).await?;
        for index in unreadable.into_inner() {
            // The write may have been flushed, or may never have replaced another volume's data. Only an error is safe.
            let record = &contents.records[index];
            let at = record.entry.cluster();
            let ranges = written_ranges(&geometry, record);
            self.unverified.extend(ranges.map(|Range { start, end }| Span { at, start, end }));
        }
        Ok(lost.into_inner())
    }
}
