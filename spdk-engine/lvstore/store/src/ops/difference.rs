//! Lists the differences between two volumes, or copies those of two snapshots to another device, in batches.
//!
//! Two volumes of a store have the same content at an offset if both map it to the same disk cluster. Comparing the
//! maps therefore yields the clusters that turn one snapshot into the other, however they are related. Without a base,
//! the difference is all data of the snapshot.
//!
//! *Invariants.* A list describes the moment of its call. Only read-only volumes are copied, so batches can be repeated
//! and reordered. Neither volume is locked: they can be cloned and deleted, and a deletion aborts copying. Each batch is
//! durable on the target when the call returns.

use crate::{
    blob::Blob,
    device::Device,
    error::Error,
    lost::Salvaged,
    store::{IN_FLIGHT, LoadedStore},
    sync::all,
    types::{CopiedPart, CopyPart, Difference},
};
use std::rc::Rc;

/// Maximum number of clusters examined in one call.
const MAX_SCANNED_CLUSTERS: u64 = 1 << 16;
/// Maximum number of empty clusters that one call skips before it examines any.
const MAX_SKIPPED_CLUSTERS: u64 = 1 << 21;
/// Bytes per read.
const PIECE: u64 = 1 << 20;

impl LoadedStore {
    pub(crate) fn difference(&self, blob: &Blob, base: Option<&Rc<Blob>>, part: CopyPart) -> Result<Difference, Error> {
        self.check_loaded()?;
        for one in base.map(Rc::as_ref).into_iter().chain([blob]) {
            one.check()?;
            one.check_not_abandoned()?;
            self.check_external(one)?;
        }
        let clusters = blob.num_clusters();
        let mut view = blob.map.view();
        let mut under = base.map(|base| base.map.view());
        // Both volumes read as zeroes before the first cluster with data.
        let mut next = clusters.min(part.first.saturating_add(MAX_SKIPPED_CLUSTERS)).max(part.first);
        for view in under.iter_mut().chain([&mut view]) {
            next = view.first_data(part.first..next).unwrap_or(next);
        }
        let end = clusters.min(next.saturating_add(MAX_SCANNED_CLUSTERS));
        let mut differing = Vec::new();
        while next < end && (differing.len() as u64) < part.most.max(1) {
            let subclusters = match &mut under {
                Some(under) => view.differences(under, next),
                None => view.data(next),
            };
            if subclusters != 0 {
                differing.push(next);
            }
            next += 1;
        }
        Ok(Difference { differing, next, clusters })
    }

    pub(crate) async fn copy_difference(
        &self,
        blob: &Rc<Blob>,
        base: Option<&Rc<Blob>>,
        target: &Rc<dyn Device>,
        part: CopyPart,
    ) -> Result<CopiedPart, Error> {
        let Difference { differing: wanted, next, clusters } = self.difference(blob, base, part)?;
        if let Some(writable) = base.into_iter().chain([blob]).find(|one| !one.data_read_only()) {
            return Err(Error::NotPermitted(format!("{:?} is not read-only", writable.name())));
        }
        let cluster = self.cluster_size();
        let block = target.block_size();
        if target.size_bytes() < clusters * cluster {
            let has = target.size_bytes();
            let needs = clusters * cluster;
            return Err(Error::Invalid(format!("the target has {has} bytes; {needs} are needed")));
        }
        if !cluster.is_multiple_of(u64::from(block)) || !PIECE.is_multiple_of(u64::from(block)) {
            return Err(Error::Invalid(format!(
                "the target's block size of {block} bytes does not divide the store's cluster size"
            )));
        }
        let _running = self.operations.enter_now();
        all(IN_FLIGHT, wanted.iter().map(|n| self.copy_shown(blob, *n, target))).await?;
        if !wanted.is_empty() {
            target.flush().await?;
        }
        Ok(CopiedPart { next, clusters, copied: wanted.len() as u64 })
    }

    /// Copies the visible content of one cluster.
    async fn copy_shown(&self, blob: &Blob, n: u64, target: &Rc<dyn Device>) -> Result<(), Error> {
        let size = self.cluster_size();
        let start = n * self.cluster_size();
        let mut done = 0;
        while done < size {
            let piece = (size - done).min(PIECE);
            let Some(data) = self.read_shown(blob, n, done, piece as usize).await? else {
                target.write_zeroes(start + done, size - done).await?;
                return Ok(());
            };
            data.write_to(&**target).await?;
            done += piece;
        }
        Ok(())
    }

    /// Reads part of a cluster, or returns `None` for a hole. The write to the target is separate because it may be
    /// slow, and clusters cannot be freed while this read is in flight.
    async fn read_shown(&self, blob: &Blob, n: u64, from: u64, len: usize) -> Result<Option<Salvaged>, Error> {
        let size = self.cluster_size();
        let has_data = blob.map.view().data(n) != 0;
        let data = if has_data { Some(self.salvage(blob, n * size + from, len).await?) } else { None };
        // A deletion may have passed the cluster to a writable volume.
        blob.check()?;
        blob.check_not_abandoned()?;
        if has_data && blob.locked.get() {
            return Err(Error::Busy(format!("another operation on {:?} is in progress", blob.name())));
        }
        Ok(data)
    }
}
