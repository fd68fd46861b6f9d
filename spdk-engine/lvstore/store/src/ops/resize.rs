//! Resizes a volume.
//!
//! An extent page whose entry count changes is written to a new location, which the chain with the new size references.
//! Size and entries therefore change atomically.

use crate::{
    blob::{Blob, Fresh, Next},
    error::Error,
    map::{CHUNK, Table},
    store::{LoadedStore, Purpose},
};
use std::rc::Rc;

impl LoadedStore {
    /// Resizes a blob to `clusters` clusters.
    pub(crate) async fn resize(&self, blob: &Rc<Blob>, clusters: u64) -> Result<(), Error> {
        if blob.md_read_only() {
            return Err(Error::NotPermitted(format!("{:?} is read-only", blob.name())));
        }
        if clusters == blob.num_clusters() {
            return Ok(());
        }
        let _operation = self.begin(&[blob])?;
        if clusters > blob.num_clusters() { self.extend(blob, clusters).await } else { self.cut(blob, clusters).await }
    }

    /// Expands a blob. Existing clusters do not move, so I/O is paused only to keep the journal free of the blob's records.
    async fn extend(&self, blob: &Rc<Blob>, clusters: u64) -> Result<(), Error> {
        let _quiet = if blob.thin() { Some(self.quiet(blob).await?) } else { None };
        // A thick blob gets no new records, but may have some from an inflate by an earlier version.
        self.checkpoint_of(blob).await?;
        let _md = blob.md.lock().await;
        let old = blob.map.table();
        let table = old.resized(clusters);
        let mut fresh = Fresh::default();
        if !blob.thin() {
            let md = blob.state.borrow().md.clone();
            fresh.clusters = self.take_zeroed(&md, clusters - old.clusters()).await?;
            fresh.clusters.iter().enumerate().for_each(|(n, at)| {
                table.set(old.clusters() + n as u64, *at);
            });
        }
        let first_new = (old.clusters() / CHUNK) as usize;
        let chunks = (first_new..table.chunk_count()).filter(|chunk| !table.chunk_is_empty(*chunk)).collect();
        self.commit_size(blob, table, chunks, fresh).await.map(|_| ())
    }

    /// Shrinks a blob. I/O is paused until the new size is durable.
    async fn cut(&self, blob: &Rc<Blob>, clusters: u64) -> Result<(), Error> {
        let quiet = self.quiet(blob).await?;
        let md = blob.md.lock().await;
        let old = blob.map.table();
        let table = old.resized(clusters);
        let border = (clusters / CHUNK) as usize;
        let chunks = (border..table.chunk_count()).filter(|chunk| !table.chunk_is_empty(*chunk)).collect();
        let pages = self.commit_size(blob, table, chunks, Fresh::default()).await?;
        drop(md);
        drop(quiet);
        let cut = old.allocated().filter(|(n, _)| *n >= clusters).map(|(_, at)| at).collect();
        self.grace().await;
        self.retire_clusters(cut, blob.clear_method()).await;
        self.retire_pages(pages);
        Ok(())
    }

    /// Commits a resized table, with new extent pages for `chunks`. Returns the replaced or truncated pages; after an
    /// expansion they are freed here. The caller holds the `md` mutex.
    async fn commit_size(
        &self,
        blob: &Blob,
        table: Table,
        chunks: Vec<usize>,
        mut fresh: Fresh,
    ) -> Result<Vec<u32>, Error> {
        let (md, old_pages) = {
            let state = blob.state.borrow();
            (state.md.clone(), state.extent_pages.clone())
        };
        let mut pages = vec![0; table.chunk_count()];
        let border = blob.num_clusters().min(table.clusters()) / CHUNK;
        let kept = pages.len().min(old_pages.len()).min(border as usize);
        pages[..kept].copy_from_slice(&old_pages[..kept]);
        let purpose = if chunks.len() > 1 { Purpose::Growth } else { Purpose::Replacement };
        let written = self.write_extent_pages(blob.id, &table, chunks, purpose, &mut pages, &mut fresh).await;
        if let Err(error) = written {
            return Err(self.undo(fresh, error.into()));
        }
        let next = Next { md, table: &table, extent_pages: pages, flush_first: true };
        if let Err(failed) = self.commit(blob, next).await {
            return Err(self.undo(fresh, failed));
        }
        // Use the current map: a concurrent unmap may have punched a hole, which must not be filled again.
        let old_size = blob.num_clusters();
        let now = blob.map.table().resized(table.clusters());
        table.allocated().filter(|(n, _)| *n >= old_size).for_each(|(n, at)| {
            now.set(n, at);
        });
        blob.state.borrow_mut().allocated = now.allocated().count() as u64;
        blob.map.replace(now);
        let grown = table.clusters() > old_size;
        let replaced: Vec<u32> = old_pages[kept..].iter().copied().filter(|page| *page != 0).collect();
        if grown {
            self.retire_pages(replaced);
            return Ok(Vec::new());
        }
        Ok(replaced)
    }
}
