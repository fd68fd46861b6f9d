//! Changes a volume's parent without changing its content.
//!
//! This inserts a snapshot that was created late into an existing chain. Holes that would read differently under the
//! new parent are first copied into the volume's own clusters. Holes that map to the same disk cluster under both
//! parents are left alone.

use super::inflate::Keep;
use crate::{
    blob::{Blob, Fill},
    error::Error,
    store::Inner,
};
use blobstore_format::metadata::Parent;
use std::rc::Rc;

impl Inner {
    /// Makes a snapshot the parent of a thin blob, preserving its content, if that requires copying at most `most`
    /// clusters. Otherwise copies `most` clusters and returns the number remaining.
    pub(crate) async fn rebase(&self, blob: &Rc<Blob>, snapshot: &Rc<Blob>, mut most: u64) -> Result<u64, Error> {
        let _operation = self.begin(&[blob, snapshot])?;
        self.may_rebase(blob, snapshot)?;
        let _keep = Keep::new(blob);
        loop {
            let mut needed = {
                let _relink = self.relink.lock().await;
                // Check again: other blobs may have changed parents, and a cluster release may have been in flight at
                // the start.
                self.may_rebase(blob, snapshot)?;
                let needed = self.differing(blob, snapshot);
                if needed.is_empty() {
                    self.repoint(blob, Parent::Snapshot(snapshot.id), false).await?;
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
        if blob.map.external().is_some() || snapshot.map.external().is_some() {
            return invalid(format!("{name:?} or {:?} is backed by an external device", snapshot.name()));
        }
        Ok(())
    }

    /// Returns the clusters of a blob that would read differently with the snapshot as its parent.
    fn differing(&self, blob: &Blob, snapshot: &Blob) -> Vec<u64> {
        let mut now = blob.map.view();
        let mut then = snapshot.map.view();
        let differs = |n: &u64| {
            let inherited = now.entry(*n).inherited();
            inherited != 0 && now.differences(&mut then, *n) & inherited != 0
        };
        self.near_data(vec![blob.map.view(), snapshot.map.view()], 0..blob.num_clusters()).filter(differs).collect()
    }
}
