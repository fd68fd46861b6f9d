//! Making a clone independent: of its whole chain, or of its direct parent.

use super::set_parent;
use crate::{
    blob::{Blob, Fill, Next},
    error::Error,
    map::{Backing, CHUNK, MapView, Place},
    store::Inner,
    types::{CopyPart, CopyProgress},
};
use blobstore_format::{descriptor::Flags, metadata::Parent};
use std::{ops::Range, rc::Rc};

/// Number of clusters copied between progress reports.
const STEP: usize = 256;

/// Prevents unmap from freeing a blob's clusters until dropped.
pub(super) struct Keep<'a>(&'a Blob);

impl<'a> Keep<'a> {
    pub(super) fn new(blob: &'a Blob) -> Self {
        blob.keep_clusters.set(true);
        Self(blob)
    }
}

impl Drop for Keep<'_> {
    fn drop(&mut self) {
        self.0.keep_clusters.set(false);
    }
}

impl Inner {
    /// Allocates all clusters of a blob and removes its parent.
    pub(crate) async fn inflate(&self, blob: &Rc<Blob>, progress: &dyn Fn(CopyProgress)) -> Result<(), Error> {
        let _operation = self.begin(&[blob])?;
        if !blob.thin() {
            return Ok(());
        }
        self.detach(blob, true, progress).await
    }

    /// Copies the clusters that the direct parent owns, and makes the grandparent the parent. As in SPDK, a clone of an
    /// external device is fully inflated.
    pub(crate) async fn decouple(&self, blob: &Rc<Blob>, progress: &dyn Fn(CopyProgress)) -> Result<(), Error> {
        let _operation = self.begin(&[blob])?;
        let parent = blob.state.borrow().parent.clone();
        match parent {
            Parent::None => Err(Error::Invalid(format!("{:?} has no parent", blob.name()))),
            Parent::External(_) => self.detach(blob, true, progress).await,
            Parent::Snapshot(id) => {
                let parent = self.blob(id).ok_or_else(|| Error::NotFound(format!("the snapshot {id}")))?;
                let mut operation = self.begin(&[])?;
                operation.add(&parent)?;
                self.detach(blob, false, progress).await
            }
        }
    }

    /// Copies one batch of the clusters that a blob reads from its ancestors. Returns the next such cluster, or removes
    /// the parent if there is none.
    pub(crate) async fn flatten(&self, blob: &Rc<Blob>, part: CopyPart) -> Result<Option<u64>, Error> {
        let _operation = self.begin(&[blob])?;
        if blob.map.external().is_some() {
            return Err(Error::Invalid(format!("{:?} is backed by an external device", blob.name())));
        }
        if blob.state.borrow().parent == Parent::None {
            return Ok(None);
        }
        // The search wraps around, so a wrong starting point cannot cause a cluster to be skipped.
        let first = part.first.min(blob.num_clusters());
        let end = blob.num_clusters();
        let remaining = || self.shared(blob, first..end).chain(self.shared(blob, 0..first));
        let batch: Vec<u64> = remaining().take(usize::try_from(part.most).unwrap_or(usize::MAX)).collect();
        self.check_free(blob, &batch)?;
        self.allocate(blob, batch, Fill::Detached).await?;
        let _relink = self.relink.lock().await;
        let next = remaining().next();
        if next.is_none() {
            self.repoint(blob, Parent::None, false).await?;
        }
        Ok(next)
    }

    /// Returns the clusters of a range that a blob reads from its ancestors. Chunks without data are skipped as a whole.
    pub(crate) fn shared(&self, blob: &Blob, range: Range<u64>) -> impl Iterator<Item = u64> + use<> {
        let mut view = blob.map.view();
        let is_shared = move |n: &u64| view.subclusters_in(*n, |place| matches!(place, Place::Ancestor(_))) != 0;
        self.near_data(vec![blob.map.view()], range).filter(is_shared)
    }

    /// Returns the clusters of a range, except for whole chunks in which none of the views has data.
    pub(super) fn near_data(&self, mut views: Vec<MapView>, range: Range<u64>) -> impl Iterator<Item = u64> + use<> {
        let end = range.end;
        let cluster_size = self.cluster_size();
        range
            .step_by(CHUNK as usize)
            .map(move |start| start..end.min(start + CHUNK))
            .filter(move |chunk| views.iter_mut().any(|view| view.first_data(chunk.clone(), cluster_size).is_some()))
            .flatten()
    }

    /// Fails if filling these clusters of a blob may need more clusters than are free.
    pub(super) fn check_free(&self, blob: &Blob, clusters: &[u64]) -> Result<(), Error> {
        let table = blob.map.table();
        let needed = clusters.iter().filter(|n| table.get(**n) == 0).count() as u64;
        if needed > u64::from(self.state.borrow().clusters.free()) {
            return Err(Error::NoSpace("too few clusters are free"));
        }
        Ok(())
    }

    async fn detach(&self, blob: &Rc<Blob>, all: bool, progress: &dyn Fn(CopyProgress)) -> Result<(), Error> {
        let _keep = Keep::new(blob);
        let needed = needed(blob, all);
        self.check_free(blob, &needed)?;
        let fill = if all { Fill::Shown } else { Fill::Detached };
        let mut report = CopyProgress { copied_clusters: 0, total_clusters: needed.len() as u64 };
        progress(report);
        for step in needed.chunks(STEP) {
            self.allocate(blob, step.iter().copied(), fill).await?;
            report.copied_clusters += step.len() as u64;
            progress(report);
        }
        let _relink = self.relink.lock().await;
        let parent = if all { Parent::None } else { self.grandparent(blob) };
        self.repoint(blob, parent, all).await
    }

    /// Commits a new parent for a locked blob that already owns every cluster whose content would change. The caller
    /// holds `relink`.
    pub(super) async fn repoint(&self, blob: &Rc<Blob>, parent: Parent, thick: bool) -> Result<(), Error> {
        let backing = self.backing_of(&parent)?;
        // The record of a concurrent write may be the reason why a cluster no longer needs the old parent.
        if let Some(journal) = &self.journal {
            self.sync_journal(journal).await?;
        }
        if thick {
            // The chain of a thick blob must list an extent page for every chunk.
            self.checkpoint_of(blob).await?;
        }
        let _md = blob.md.lock().await;
        let (mut md, extent_pages) = {
            let state = blob.state.borrow();
            (state.md.clone(), state.extent_pages.clone())
        };
        set_parent(&mut md, &parent);
        if thick {
            md.flags.invalid &= !Flags::THIN;
        }
        let table = blob.map.table();
        let next = Next { md, table: &table, extent_pages, flush_first: true };
        self.commit(blob, next).await.map_err(|failed| failed.error)?;
        let table = table.with_backing(backing);
        blob.map.replace(if blob.data_read_only() { table.packed() } else { table });
        self.link(blob, parent);
        Ok(())
    }

    fn grandparent(&self, blob: &Blob) -> Parent {
        let Parent::Snapshot(parent) = blob.state.borrow().parent else { return Parent::None };
        self.blob(parent).map_or(Parent::None, |parent| parent.state.borrow().parent.clone())
    }
}

/// Returns the clusters of a blob to fill: all that are not plain, or those that inherit from an entry of the direct parent.
fn needed(blob: &Blob, all: bool) -> Vec<u64> {
    let table = blob.map.table();
    match table.backing() {
        Backing::Parent(parent) if !all => {
            let inherits = |n: &u64| *n < table.clusters() && table.entry(*n).inherited() != 0;
            parent.table().entries(0).map(|(n, _)| n).filter(inherits).collect()
        }
        _ => (0..table.clusters()).filter(|n| !table.entry(*n).is_plain()).collect(),
    }
}
