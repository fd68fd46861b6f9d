//! Changes a volume's parent without changing its content.
//!
//! This inserts a snapshot that was created late into an existing chain. Holes that would read differently under the
//! new parent are first copied into the volume's own clusters. Holes that map to the same disk cluster under both
//! parents are left alone. [`crate::Lvol::deduplicate`] then frees the clusters that the new parent makes unnecessary.

use crate::{
    blob::{Blob, Fill},
    error::Error,
    map::{Backing, CHUNK, Map},
    store::LoadedStore,
};
use blobstore_format::metadata::Parent;
use std::{rc::Rc, sync::Arc};

/// Prevents unmap from freeing a blob's clusters until dropped.
struct Keep<'a>(&'a Blob);

impl<'a> Keep<'a> {
    fn new(blob: &'a Blob) -> Self {
        blob.keep_clusters.set(true);
        Self(blob)
    }
}

impl Drop for Keep<'_> {
    fn drop(&mut self) {
        self.0.keep_clusters.set(false);
    }
}

impl LoadedStore {
    /// Makes a snapshot the parent of a thin blob, preserving its content, if that requires copying at most `most`
    /// clusters. Otherwise copies `most` clusters and returns the number remaining.
    pub(crate) async fn rebase(&self, blob: &Rc<Blob>, snapshot: &Rc<Blob>, mut most: u64) -> Result<u64, Error> {
        let _operation = self.begin(&[blob, snapshot])?;
        snapshot.check_not_abandoned()?;
        blob.check_not_abandoned()?;
        self.may_rebase(blob, snapshot)?;
        let _keep = Keep::new(blob);
        loop {
            let mut needed = {
                let _relink = self.relink.lock().await;
                // Check again: other blobs may have changed parents, and a cluster release may have been in flight at
                // the start.
                self.may_rebase(blob, snapshot)?;
                let needed = differing(blob, snapshot);
                if needed.is_empty() {
                    self.repoint(blob, Parent::Snapshot(snapshot.id)).await?;
                    return Ok(0);
                }
                needed
            };
            if most == 0 {
                return Ok(needed.len() as u64);
            }
            needed.truncate(usize::try_from(most).unwrap_or(usize::MAX));
            most -= needed.len() as u64;
            self.check_free(blob, &needed)?;
            self.allocate(blob, needed, Fill::Detached).await?;
        }
    }

    fn may_rebase(&self, blob: &Rc<Blob>, snapshot: &Rc<Blob>) -> Result<(), Error> {
        let name = blob.name();
        let invalid = |text: String| Err(Error::Invalid(text));
        if blob.state.borrow().parent == Parent::Snapshot(snapshot.id) {
            return Err(Error::Exists(snapshot.name()));
        }
        if !blob.thin() {
            return invalid(format!("{name:?} is not thin"));
        }
        if !snapshot.data_read_only() || !snapshot.md_read_only() {
            return invalid(format!("{:?} is not read-only", snapshot.name()));
        }
        if snapshot.num_clusters() > blob.num_clusters() {
            return invalid(format!("{:?} is larger than {name:?}", snapshot.name()));
        }
        if self.is_ancestor(blob, snapshot) {
            return invalid(format!("{name:?} is an ancestor of {:?}", snapshot.name()));
        }
        self.check_external(blob)?;
        self.check_external(snapshot)
    }

    /// Whether `old` is an ancestor of `young`.
    fn is_ancestor(&self, old: &Blob, young: &Blob) -> bool {
        let mut parent = young.state.borrow().parent.clone();
        while let Parent::Snapshot(id) = parent {
            if id == old.id {
                return true;
            }
            parent = self.blob(id).map_or(Parent::None, |blob| blob.state.borrow().parent.clone());
        }
        false
    }
}

/// Returns a map and those of its ancestors, oldest last.
fn chain(map: &Arc<Map>) -> Vec<Arc<Map>> {
    let parent = |map: &Arc<Map>| match map.table().backing() {
        Backing::Parent(parent) => Some(parent.clone()),
        Backing::Zeroes | Backing::External => None,
    };
    std::iter::successors(Some(map.clone()), parent).collect()
}

/// Returns the clusters of a blob that would read differently with the snapshot as its parent.
///
/// Only the maps that are not in both chains can cause a difference. Their entries select the clusters to look up, which
/// keeps the search short for a large volume with many snapshots.
fn differing(blob: &Blob, snapshot: &Blob) -> Vec<u64> {
    let mut old = chain(&blob.map).split_off(1);
    let mut new = chain(&snapshot.map);
    let mut common_clusters = 0;
    while let Some(common) = old.pop_if(|mine| new.last().is_some_and(|theirs| Arc::ptr_eq(mine, theirs))) {
        common_clusters = common.table().clusters();
        new.pop();
    }
    let tables: Vec<_> = old.iter().chain(&new).map(|map| map.table()).collect();
    // A map that is shorter than the common ancestor hides its data without having an entry.
    let hides = tables.iter().any(|table| table.clusters() < common_clusters);
    let mut now = blob.map.view();
    let mut then = snapshot.map.view();
    let mut found = Vec::new();
    let clusters = blob.num_clusters();
    for start in (0..clusters).step_by(CHUNK as usize) {
        let near: Vec<_> = tables.iter().filter(|table| !table.chunk_is_empty((start / CHUNK) as usize)).collect();
        if near.is_empty() && !hides {
            continue;
        }
        found.extend((start..clusters.min(start + CHUNK)).filter(|n| {
            let inherited = now.entry(*n).inherited();
            let may_differ = inherited != 0 && (hides || near.iter().any(|table| !table.entry(*n).is_hole()));
            may_differ && now.differences(&mut then, *n) & inherited != 0
        }));
    }
    found
}
