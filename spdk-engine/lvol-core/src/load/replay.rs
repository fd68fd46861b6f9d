//! Reads the journal and, after a crash, applies its records to the maps. Nothing is written.

use super::Loader;
use crate::{
    error::Error,
    injected::{self, Bug},
    journal::Journal,
    map::CHUNK,
    store::IN_FLIGHT,
    sync::all,
};
use blobstore_format::journal::{Contents, RECORDS_PER_PAGE};
use std::{cell::RefCell, collections::HashSet};

impl Loader<'_> {
    /// Returns the store's journal, if it has one.
    pub(super) async fn replay_journal(&mut self) -> Result<Option<Journal>, Error> {
        if !self.geometry.is_journaled() {
            return Ok(None);
        }
        let (offset, len) = self.geometry.region_bytes(self.geometry.journal);
        let contents = Contents::parse(&self.device.read(offset, len as usize).await?, self.geometry.md_page_size);
        if self.super_block.clean != 0 {
            return Ok(Journal::of(&self.geometry, contents.next_page, contents.next_page * RECORDS_PER_PAGE));
        }
        if let Some(damage) = &contents.damage {
            return Err(Error::Damaged(damage.to_string()));
        }
        let lost = self.lost_writes(&contents).await?;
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
        Ok(Journal::of(&self.geometry, contents.next_page, contents.tail))
    }

    /// Returns the indices of the records whose data has not reached the disk.
    async fn lost_writes(&self, contents: &Contents) -> Result<HashSet<usize>, Error> {
        let lost = RefCell::new(HashSet::new());
        let checks = contents.unsettled().filter(|_| !injected::is(Bug::NoVerification)).map(|(index, record)| {
            let lost = &lost;
            async move {
                let Some(span) = record.span(&self.geometry) else { return Ok(()) };
                let data = self.device.read(span.start, (span.end - span.start) as usize).await?;
                if !record.matches(&self.geometry, &data) {
                    lost.borrow_mut().insert(index);
                }
                Ok::<_, Error>(())
            }
        });
        all(IN_FLIGHT, checks).await?;
        Ok(lost.into_inner())
    }
}
