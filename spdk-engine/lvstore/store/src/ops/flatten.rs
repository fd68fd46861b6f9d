//! Makes a clone independent of its ancestors, one batch of clusters at a time.

use super::set_parent;
use crate::{
    blob::{Blob, Fill, Next},
    error::Error,
    map::{CHUNK, MapView, Place},
    store::LoadedStore,
    types::CopyPart,
};
use blobstore_format::metadata::Parent;
use std::{ops::Range, rc::Rc};

impl LoadedStore {
    /// Copies one batch of the clusters that a blob reads from its ancestors. Returns the next such cluster, or removes
    /// the parent if there is none.
    pub(crate) async fn flatten(&self, blob: &Rc<Blob>, part: CopyPart) -> Result<Option<u64>, Error> {
        let _operation = self.begin(&[blob])?;
        self.check_external(blob)?;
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
            self.repoint(blob, Parent::None).await?;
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
        range
            .step_by(CHUNK as usize)
            .map(move |start| start..end.min(start + CHUNK))
            .filter(move |chunk| views.iter_mut().any(|view| view.first_data(chunk.clone()).is_some()))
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

    /// Commits a new parent for a locked blob that already owns every cluster whose content would change. The caller
    /// holds `relink`.
    pub(super) async fn repoint(&self, blob: &Rc<Blob>, parent: Parent) -> Result<(), Error> {
        let backing = self.backing_of(&parent)?;
        // The record of a concurrent write may be the reason why a cluster no longer needs the old parent.
        self.sync_journal().await?;
        let _md = blob.md.lock().await;
        let (mut md, extent_pages) = {
            let state = blob.state.borrow();
            (state.md.clone(), state.extent_pages.clone())
        };
        set_parent(&mut md, &parent);
        let table = blob.map.table();
        let next = Next { md, table: &table, extent_pages, flush_first: true };
        self.commit(blob, next).await.map_err(|failed| failed.error)?;
        let table = table.with_backing(backing);
        blob.map.replace(if blob.data_read_only() { table.packed() } else { table });
        self.link(blob, parent);
        Ok(())
    }
}
