//! Expands a loaded store after its device has grown.
//!
//! The super block is written once, with the new size and cluster mask length and without the clean flag, and then
//! flushed. The new clusters are free from then on.

use super::{Store, check_blocks};
use crate::error::Error;
use blobstore_format::geometry::GeometryError;

impl Store {
    /// Expands the store to the current device size without interrupting I/O. Does nothing if the size is unchanged.
    ///
    /// Errors: [`Error::NoSpace`] if the space reserved for the cluster mask is too small, or if the device shrank.
    pub async fn grow(&self) -> Result<(), Error> {
        self.grow_to(self.inner.device.size_bytes()).await
    }

    /// Like [`Self::grow`], but uses only as much of the device as the cluster mask can describe.
    pub async fn grow_to_limit(&self) -> Result<(), Error> {
        let geometry = self.inner.geometry();
        self.grow_to(self.inner.device.size_bytes().min(geometry.size_limit().max(geometry.size))).await
    }

    async fn grow_to(&self, size: u64) -> Result<(), Error> {
        let inner = &self.inner;
        let _operation = inner.begin(&[])?;
        let _guard = inner.super_lock.lock().await;
        let (old, mut super_block) = {
            let state = inner.state.borrow();
            (state.geometry, state.super_block.clone())
        };
        if size == old.size {
            return Ok(());
        }
        let geometry = old.grown(size).map_err(|error| match error {
            GeometryError::MaskRoom { .. } => Error::NoSpace("the space reserved for the cluster mask is too small"),
            GeometryError::Size { .. } => Error::NoSpace("the device has become smaller"),
            error => Error::Invalid(error.to_string()),
        })?;
        check_blocks(&inner.device, &geometry)?;
        super_block.clean = 0;
        super_block.size = geometry.size;
        super_block.used_cluster_mask = geometry.used_cluster_mask;
        inner.write_super(&super_block).await?;
        inner.flush().await?;
        let mut state = inner.state.borrow_mut();
        state.clusters.grow(geometry.total_clusters);
        state.geometry = geometry;
        state.super_block = super_block;
        state.dirty = true;
        state.refill_spare_clusters();
        Ok(())
    }
}
