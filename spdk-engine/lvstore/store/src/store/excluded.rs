//! The blobs that a load has excluded as damaged, and their deletion.
//!
//! *Invariants.* Every page that such a blob references stays reserved, including lost pages and the root page of its parent.
//! A later load could otherwise find another volume's metadata there, and serve that volume's data.

use super::Store;
use crate::{error::Error, types::*};
use std::collections::HashSet;

/// A damaged blob, and what it references apart from the property of usable blobs. Damaged blobs may share these.
pub(crate) struct Excluded {
    pub(crate) report: DamagedBlob,
    pub(crate) pages: Vec<u32>,
    /// In ascending order.
    pub(crate) clusters: Vec<u32>,
}

impl Store {
    /// Returns the blobs that the load has excluded, including the descendants of a damaged snapshot. Their names stay in use.
    pub fn damaged(&self) -> Vec<DamagedBlob> {
        self.inner.state.borrow().excluded.values().map(|blob| blob.report.clone()).collect()
    }

    /// Deletes one of [`Self::damaged`] and frees its space. Any order is allowed.
    ///
    /// Errors: [`Error::NotFound`].
    pub async fn delete_damaged(&self, id: BlobId) -> Result<(), Error> {
        let inner = &self.inner;
        let _operation = inner.begin(&[])?;
        // A concurrent call must not zero the root page after this one has freed it.
        let one_at_a_time = inner.relink.lock().await;
        let not_found = || Error::NotFound(format!("the damaged blob {id}"));
        let root = id.page().ok_or_else(not_found)?;
        let owns_root = inner.state.borrow().excluded.get(&id).ok_or_else(not_found)?.pages.contains(&root);
        inner.mark_dirty().await?;
        if owns_root {
            inner.zero_page(root).await?;
            inner.flush().await?;
        }
        let blob = {
            let state = &mut *inner.state.borrow_mut();
            let mut blob = state.excluded.remove(&id).ok_or_else(not_found)?;
            let pages: HashSet<_> = state.excluded.values().flat_map(|other| &other.pages).collect();
            blob.pages.retain(|page| !pages.contains(page));
            blob.clusters.retain(|at| state.excluded.values().all(|other| other.clusters.binary_search(at).is_err()));
            state.names.retain(|_, owner| *owner != id);
            blob
        };
        drop(one_at_a_time);
        inner.retire_clusters(blob.clusters, ClearMethod::Default).await;
        inner.retire_pages(blob.pages);
        inner.release_segments().await;
        Ok(())
    }
}
