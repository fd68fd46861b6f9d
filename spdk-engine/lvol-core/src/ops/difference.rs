//! What makes a snapshot differ from another one: told, or copied to another device, a part at a time.
//!
//! *What it is.* What two volumes of a store show at the same place is the same when it is the same cluster of the disk. So the
//! maps say what has to be copied onto a copy of one snapshot to make it one of the other, whatever the chains between them look
//! like; of a snapshot alone, all that it holds.
//!
//! *Invariants.* Both are read-only, so any order and any number of repetitions of parts lead to the same. Neither is marked
//! meanwhile: they can be cloned and deleted, and a deletion ends the copying. Each part is durable on the target when it is told.

use crate::{
    blob::Blob,
    device::Device,
    error::Error,
    store::{IN_FLIGHT, Inner},
    sync::all,
    types::{CopiedPart, CopyPart, Difference},
};
use std::rc::Rc;

/// Clusters that are looked at without a pause.
const LOOK_MAX: u64 = 1 << 16;
/// Bytes that are read at once.
const PIECE: u64 = 1 << 20;

impl Inner {
    pub(crate) fn difference(&self, blob: &Blob, base: Option<&Rc<Blob>>, part: CopyPart) -> Result<Difference, Error> {
        self.check_loaded()?;
        for one in base.map(Rc::as_ref).into_iter().chain([blob]) {
            one.check()?;
            if !one.data_read_only() {
                return Err(Error::NotPermitted(format!("{:?} is not read-only", one.name())));
            }
            if one.map.external().is_some() {
                return Err(Error::Invalid(format!("{:?} rests on an external device", one.name())));
            }
        }
        let clusters = blob.num_clusters();
        let (mut next, end) = (part.first, clusters.min(part.first.saturating_add(LOOK_MAX)));
        let (mut view, mut under) = (blob.map.view(), base.map(|base| base.map.view()));
        let mut differing = Vec::new();
        while next < end && (differing.len() as u64) < part.most.max(1) {
            if view.place(next).cluster() != under.as_mut().and_then(|under| under.place(next).cluster()) {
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
        let (cluster, block) = (self.cluster_size(), target.block_size());
        if target.size_bytes() < clusters * cluster {
            let (has, needs) = (target.size_bytes(), clusters * cluster);
            return Err(Error::Invalid(format!("the target has {has} bytes; {needs} are needed")));
        }
        if block == 0 || !self.device.block_size().is_multiple_of(block) {
            return Err(Error::Invalid(format!("blocks of {block} bytes do not divide those of the store")));
        }
        let _running = self.operations.enter_now();
        all(IN_FLIGHT, wanted.iter().map(|n| self.copy_shown(blob, *n, target))).await?;
        if !wanted.is_empty() && target.write_cache() {
            target.flush().await?;
        }
        Ok(CopiedPart { next, clusters, copied: wanted.len() as u64 })
    }

    /// Copies what a blob shows at one cluster.
    async fn copy_shown(&self, blob: &Blob, n: u64, target: &Rc<dyn Device>) -> Result<(), Error> {
        let (size, start) = (self.cluster_size(), n * self.cluster_size());
        let mut done = 0;
        while done < size {
            let piece = (size - done).min(PIECE);
            let Some(data) = self.read_shown(blob, n, done, piece as usize).await? else {
                target.write_zeroes(start + done, size - done).await?;
                return Ok(());
            };
            target.write(start + done, &data).await?;
            done += piece;
        }
        Ok(())
    }

    /// Reads a piece of a cluster from the disk; `None` where nothing is. The target is written afterwards: it may be slow, and
    /// what a map names is not given to others while somebody reads it.
    async fn read_shown(&self, blob: &Blob, n: u64, from: u64, len: usize) -> Result<Option<Vec<u8>>, Error> {
        let _access = self.accesses.enter();
        let Some(at) = blob.map.view().place(n).cluster() else { return Ok(None) };
        let data = self.device.read(self.geometry().cluster_offset(at) + from, len).await?;
        // A deletion may have given the cluster to a volume that is written.
        blob.check()?;
        if blob.locked.get() {
            return Err(Error::Busy(format!("another operation on {:?} is in progress", blob.name())));
        }
        Ok(Some(data))
    }
}
