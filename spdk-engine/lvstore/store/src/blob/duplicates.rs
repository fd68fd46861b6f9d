//! Frees the clusters of a blob whose content equals that of its parent, concurrently with the blob's I/O.
//!
//! Sequence for one batch: make the clusters busy and guard their entries, so that all writes to them wait → grace
//! period, which ends the direct writes in flight → compare → turn the equal entries into holes, in the map and on disk
//! → let writes continue → grace period → flush → clear and free the clusters. Reads never wait.
//!
//! *Invariants.* No content changes. The parent is read-only and durable, and the lock on the blob prevents its deletion.
//! After a crash, an entry is therefore either the hole or the old cluster, which has not been reused.
//!
//! *Failures.* If a hole cannot be written, it stays in the map, and its cluster stays reserved until the next recovery.

use super::{Blob, LoadedStore};
use crate::{error::Error, store::IN_FLIGHT, sync::all, types::CopyPart};
use blobstore_format::{Entry, metadata::Parent};
use std::{cell::RefCell, rc::Rc};

/// Bytes per read.
const PIECE: u64 = 1 << 20;

impl LoadedStore {
    /// Examines one batch of a blob's own clusters. Returns the cluster at which to continue.
    pub(crate) async fn deduplicate(&self, blob: &Rc<Blob>, part: CopyPart) -> Result<Option<u64>, Error> {
        let _operation = self.begin(&[blob])?;
        let Parent::Snapshot(id) = blob.state.borrow().parent else { return Ok(None) };
        let parent = self.blob(id).ok_or_else(|| Error::NotFound(format!("the snapshot {id}")))?;
        if !blob.thin() || !parent.data_read_only() {
            return Err(Error::Invalid(format!("{:?} is not a thin clone of a read-only volume", blob.name())));
        }
        if parent.is_abandoned() {
            return Ok(None);
        }
        let table = blob.map.table();
        let most = usize::try_from(part.most.max(1)).unwrap_or(usize::MAX);
        let own = table.entries(part.first).filter(|(_, entry)| entry.cluster() != 0);
        let mut batch: Vec<u64> = own.map(|(n, _)| n).take(most).collect();
        let next = batch.last().filter(|_| batch.len() == most).map(|last| last + 1);
        // The journal removes its guards at any time, so their entries cannot be guarded here. On an idle volume,
        // nothing else would settle them.
        if let Some(position) = batch.iter().filter_map(|n| Some(self.journal.guard(blob, *n)?.settled_at)).max() {
            self.settle(position).await?;
        }
        batch.retain(|n| self.journal.guard(blob, *n).is_none());
        // What a host is changing right now is unlikely to equal the parent.
        batch.retain(|n| !blob.is_busy(*n) && table.get(*n) != 0);
        if !batch.is_empty() {
            self.free_duplicates(blob, &parent, &batch).await?;
        }
        if next.is_none() && blob.data_read_only() {
            blob.map.replace(table.packed());
        }
        Ok(next)
    }

    async fn free_duplicates(&self, blob: &Blob, parent: &Blob, batch: &[u64]) -> Result<(), Error> {
        let table = blob.map.table();
        let busy = blob.make_busy(batch.to_vec());
        for n in batch {
            table.set_guarded(*n, table.entry(*n));
        }
        self.grace().await;
        let mut released = Vec::new();
        let removed = match self.equal_clusters(blob, parent, batch).await {
            Ok(equal) if equal.is_empty() => Ok(()),
            Ok(equal) => self.punch(blob, &equal, &mut released).await,
            Err(error) => Err(error),
        };
        batch.iter().for_each(|n| table.unguard(*n));
        drop(busy);
        self.free_released(blob, released, removed).await
    }

    /// Returns the clusters of a batch that have the same content in both blobs, ascending.
    async fn equal_clusters(&self, blob: &Blob, parent: &Blob, batch: &[u64]) -> Result<Vec<u64>, Error> {
        let size = self.cluster_size();
        let equal = RefCell::new(Vec::new());
        let compare = async |n: u64| {
            for from in (0..size).step_by(PIECE as usize) {
                let len = PIECE.min(size - from) as usize;
                let inherited = match n < parent.num_clusters() {
                    true => self.salvage(parent, n * size + from, len).await?.into_intact(),
                    false => Some(vec![0; len]),
                };
                if inherited.is_none() || self.salvage(blob, n * size + from, len).await?.into_intact() != inherited {
                    return Ok(());
                }
            }
            equal.borrow_mut().push(n);
            Ok::<_, Error>(())
        };
        all(IN_FLIGHT, batch.iter().map(|n| compare(*n))).await?;
        let mut equal = equal.take();
        equal.sort_unstable();
        Ok(equal)
    }

    /// Turns the entries of busy clusters into holes, and adds their disk clusters to `released`.
    async fn punch(&self, blob: &Blob, clusters: &[u64], released: &mut Vec<u32>) -> Result<(), Error> {
        let table = blob.map.table();
        for n in clusters {
            self.prepare_entry(blob, *n).await?;
            released.push(table.get(*n));
            self.publish(blob, *n, Entry::HOLE);
        }
        self.sync_journal().await
    }
}
