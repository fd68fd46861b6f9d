//! The checksums of one volume: turning them on and off, computing them, and verifying the data that it stores.
//!
//! Turning on, for each ancestor first: record the checksums of new writes → make the others unknown → flush → commit.

use super::data::blocks_of;
use crate::{
    blob::Blob,
    error::Error,
    lost::{Span, spans},
    lvol::Lvol,
    store::{LoadedStore, require_responsive},
};
use blobstore_format::{
    Metadata,
    checksums::{BLOCK, CLUSTER, OFF_ATTRIBUTE, Sum},
    entry::runs_of,
    metadata::Parent,
};
use std::{ops::Range, rc::Rc};

/// Number of bytes that [`Pass::Compute`] skips at the cost of reading one.
const SKIPPED_PER_READ: u64 = 64;

/// What [`Lvol::verify`] does with the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pass {
    /// Reads all of it.
    Verify,
    /// Reads all of it, and computes the unknown checksums.
    VerifyAndCompute,
    /// Reads only the parts with unknown checksums, and computes those.
    Compute,
}

/// The result of one step of [`Lvol::verify`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    /// The byte offset at which to continue, or `None` at the end.
    pub next_offset: Option<u64>,
    /// Bytes of data that were read.
    pub read_bytes: u64,
    /// Number of 4 KiB blocks that are unreadable or mismatch.
    pub failed_blocks: u64,
    /// Number of 4 KiB blocks that still have no checksum.
    pub unknown_blocks: u64,
}

impl Blob {
    /// Gives the metadata of a new snapshot or clone this blob's setting.
    pub(crate) fn pass_on_checksums(&self, md: &mut Metadata) {
        if !self.map.verifies_checksums() {
            md.set_xattr(OFF_ATTRIBUTE, [1]);
        }
    }
}

impl Lvol {
    /// Durably turns the volume's checksums on or off. Snapshots and clones inherit the setting. Turning them on also affects
    /// the ancestors, and makes the checksums of their data unknown. A snapshot keeps them while a clone has them.
    ///
    /// Errors: [`Error::Busy`], also while an earlier call for this volume is in progress.
    pub async fn set_checksums(&self, is_enabled: bool) -> Result<(), Error> {
        let (inner, blob) = self.parts()?;
        let is_switching = || Error::Busy(format!("the checksums of {:?} are being turned on or off", blob.name()));
        let _switching = blob.switching.try_lock().ok_or_else(is_switching)?;
        if is_enabled {
            return inner.turn_on(blob).await;
        }
        let is_on = |id: &_| inner.blob(*id).is_some_and(|clone| clone.map.records_checksums());
        let is_needed = blob.state.borrow().clones.iter().any(is_on);
        if is_needed || !inner.supports_checksums() || !blob.map.verifies_checksums() {
            return Ok(());
        }
        let _operation = inner.begin(&[blob])?;
        inner.commit_md(blob, |md| md.set_xattr(OFF_ATTRIBUTE, [1])).await?;
        blob.map.set_checksums(true, false);
        // Reads that are being verified must not meet writes that record nothing.
        inner.grace().await;
        blob.map.set_checksums(false, false);
        Ok(())
    }

    /// Whether every block that the store has for a byte range of the volume has a known checksum, and no write to the range
    /// was [discarded](crate::Map::first_discarded).
    pub async fn knows_checksums(&self, range: Range<u64>) -> Result<bool, Error> {
        let (inner, blob) = self.parts()?;
        let _inside = self.enter(false).await?;
        let _access = inner.accesses.enter();
        if blob.map.first_discarded(range.clone()).is_some() {
            return Ok(false);
        }
        for span in spans(&mut blob.map.view(), range, CLUSTER) {
            if !inner.verifies(blob) || inner.count_unknown(span).await? > 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Computes the unknown checksums in a byte range. With `replace`, a writable volume also accepts mismatching data in its
    /// own clusters, unless no crash has ever lost records of the store.
    /// Unreadable blocks are skipped. The checksums are durable after the next flush.
    pub async fn compute_checksums(&self, range: Range<u64>, replace: bool) -> Result<(), Error> {
        let (inner, blob) = self.parts()?;
        let replace = replace && inner.checksums.shared.has_lost_records();
        let mut view = blob.map.view();
        let mut left = range.start / CLUSTER..range.end.div_ceil(CLUSTER);
        while let Some(cluster) = view.first_data(left.clone()).filter(|_| inner.verifies(blob)) {
            left.start = cluster + 1;
            let _inside = self.enter(false).await?;
            // An exchange would leave the new checksums behind in the old cluster.
            blob.busy_ended.until(|| (!blob.busy.borrow().contains(&cluster)).then_some(())).await;
            let _access = inner.accesses.enter();
            let within = range.start.max(cluster * CLUSTER)..range.end.min(left.start * CLUSTER);
            for span in spans(&mut view, within, CLUSTER) {
                let replace = replace && !blob.data_read_only() && blob.map.table().get(cluster) == span.at;
                inner.compute_span(span, replace).await?;
                if replace {
                    // This removes the accepted blocks from the suspects.
                    inner.salvage_span(blob, span).await?;
                }
            }
        }
        Ok(())
    }

    /// Reads about `most` bytes of the data that the volume itself stores, from the cluster at `offset` on. Failures become
    /// [suspects](crate::LostBlocks::suspected). This finds bad sectors in a store without checksums too.
    pub async fn verify(&self, offset: u64, most: u64, pass: Pass) -> Result<Verified, Error> {
        let (inner, blob) = self.parts()?;
        let size = inner.cluster_size();
        let subcluster = inner.subcluster_size();
        let mut report = Verified::default();
        let mut skipped = 0;
        let mut next = offset / size;
        loop {
            let _inside = self.enter(false).await?;
            let _access = inner.accesses.enter();
            let stored = blob.map.table().entries(next).find(|(_, entry)| entry.cluster() != 0);
            let stored = stored.filter(|_| !blob.is_abandoned());
            let Some((cluster, entry)) = stored else { return inner.flush_checksums(blob).await.map(|()| report) };
            if report.read_bytes + skipped / SKIPPED_PER_READ >= most.max(1) {
                return Ok(Verified { next_offset: Some(cluster * size), ..report });
            }
            next = cluster + 1;
            for run in runs_of(entry.valid()) {
                let len = run.len() as u64 * subcluster;
                let span = Span::new(entry.cluster(), cluster * size + u64::from(run.start) * subcluster, len);
                if pass == Pass::Compute && !(inner.verifies(blob) && inner.count_unknown(span).await? > 0) {
                    skipped += len;
                    continue;
                }
                let (_, mut failed) = inner.salvage_span(blob, span).await?;
                failed.dedup_by_key(|unit| unit.start / BLOCK);
                report.failed_blocks += failed.len() as u64;
                report.read_bytes += len;
                if inner.verifies(blob) {
                    if pass != Pass::Verify {
                        inner.compute_span(span, false).await?;
                    }
                    report.unknown_blocks += inner.count_unknown(span).await?;
                }
            }
        }
    }
}

impl LoadedStore {
    fn blocks_in(&self, span: Span) -> Range<u64> {
        blocks_of(self.disk_offset(span), span.end - span.start)
    }

    async fn count_unknown(&self, span: Span) -> Result<u64, Error> {
        Ok(self.sums(self.blocks_in(span)).await?.iter().filter(|sum| **sum == Sum::UNKNOWN).count() as u64)
    }

    async fn compute_span(&self, span: Span, replace: bool) -> Result<(), Error> {
        match self.adopt(self.blocks_in(span), replace).await {
            Err(error) if error.may_be_bad_block() => {}
            adopted => return adopted,
        }
        for block in self.blocks_in(span) {
            match self.adopt(block..block + 1, replace).await {
                Err(error) if error.may_be_bad_block() => require_responsive(&*self.device).await?,
                adopted => adopted?,
            }
        }
        Ok(())
    }

    fn parent_blob(&self, blob: &Blob) -> Option<Rc<Blob>> {
        if let Parent::Snapshot(id) = blob.state.borrow().parent { self.blob(id) } else { None }
    }

    /// Turns on the checksums of a blob and its ancestors.
    pub(crate) async fn turn_on(&self, blob: &Rc<Blob>) -> Result<(), Error> {
        let chain = || std::iter::successors(Some(blob.clone()), |blob| self.parent_blob(blob));
        while let Some(oldest) = chain().filter(|blob| !blob.map.verifies_checksums()).last() {
            let mut operation = self.begin(&[&oldest])?;
            self.parent_blob(&oldest).iter().try_for_each(|parent| operation.add(parent))?;
            oldest.map.set_checksums(true, false);
            if self.checksums.shared.is_active() {
                drop(self.quiet(&oldest).await?);
                for (_, at) in oldest.map.table().allocated() {
                    let _access = self.accesses.enter();
                    self.check_loaded()?;
                    self.forget_cluster(at).await?;
                }
                self.flush().await?;
            }
            self.commit_md(&oldest, |md| md.xattrs.retain(|xattr| xattr.name != OFF_ATTRIBUTE.as_bytes())).await?;
            oldest.map.set_checksums(true, true);
        }
        Ok(())
    }
}
