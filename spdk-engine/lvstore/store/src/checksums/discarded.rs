//! Keeps the ranges of [discarded first writes](crate::Map::first_discarded) across loads, in attributes of the super blob.
//!
//! *Invariants.* After a power loss, a range is durable before a checkpoint removes its record from the journal. A range that
//! is kept for too long only makes intact data count as unverified.
//!
//! *Failures.* A store without space for the ranges still loads, and keeps them only in memory.

use crate::{
    error::Error,
    store::{LoadedStore, Store},
    types::BlobId,
};
use blobstore_format::Metadata;
use std::{collections::BTreeMap, ops::Range};
use uuid::Uuid;

/// The ranges are stored in the attributes `addax.discarded.0`, `addax.discarded.1` and so on.
const ATTRIBUTE_PREFIX: &str = "addax.discarded.";
/// Bytes per attribute. An attribute cannot span pages.
const ATTRIBUTE_BYTES: usize = 3072;

/// Byte ranges by volume.
type Ranges = BTreeMap<BlobId, Vec<Range<u64>>>;

impl Store {
    /// Makes the changes of [`crate::Map::set_discarded`] durable.
    pub async fn save_discarded(&self) -> Result<(), Error> {
        let _operation = self.inner.begin(&[])?;
        self.inner.save_discarded().await
    }
}

impl LoadedStore {
    /// Gives the volumes the ranges that earlier loads have stored.
    pub(crate) fn restore_discarded(&self) {
        if self.checksum_blob().is_none() {
            return;
        }
        let mut ranges = Ranges::new();
        let bytes = self.stored_discarded();
        for entry in bytes.as_chunks::<8>().0.as_chunks::<4>().0 {
            let [high, low, start, end] = entry.map(u64::from_le_bytes);
            if let Some(id) = self.state.borrow().uuids.get(&Uuid::from_u64_pair(high, low)) {
                ranges.entry(*id).or_default().push(start..end);
            }
        }
        self.extend_discarded(&ranges);
    }

    /// Durably adds the ranges that this load has discarded, if the store has checksums.
    pub(crate) async fn add_discarded(&self, ranges: &Ranges) -> Result<(), Error> {
        if ranges.is_empty() || self.checksum_blob().is_none() {
            return Ok(());
        }
        self.extend_discarded(ranges);
        match Box::pin(self.save_discarded()).await {
            Err(error @ (Error::NoSpace(_) | Error::Device(crate::DeviceError::NoSpace))) => {
                tracing::warn!(%error, "cannot record the writes that recovery has discarded; attach the disk's volumes before its next restart");
                Ok(())
            }
            saved => saved,
        }
    }

    fn extend_discarded(&self, ranges: &Ranges) {
        for (id, added) in ranges {
            let Some(blob) = self.blob(*id) else { continue };
            blob.map.set_discarded(blob.map.discarded().into_iter().chain(added.iter().cloned()));
        }
    }

    fn stored_discarded(&self) -> Vec<u8> {
        let state = self.state.borrow();
        let blob = state.super_blob.state.borrow();
        (0_u32..).map_while(|index| blob.md.xattr(&format!("{ATTRIBUTE_PREFIX}{index}"))).flatten().copied().collect()
    }

    fn encode_discarded(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for blob in self.state.borrow().blobs.values() {
            let (high, low) = blob.state.borrow().uuid.unwrap_or_default().as_u64_pair();
            for range in blob.map.discarded() {
                bytes.extend([high, low, range.start, range.end].into_iter().flat_map(u64::to_le_bytes));
            }
        }
        bytes
    }

    async fn save_discarded(&self) -> Result<(), Error> {
        if self.encode_discarded() == self.stored_discarded() {
            return Ok(());
        }
        let blob = self.state.borrow().super_blob.clone();
        let replace = |md: &mut Metadata| {
            md.xattrs.retain(|xattr| !xattr.name.starts_with(ATTRIBUTE_PREFIX.as_bytes()));
            for (index, chunk) in self.encode_discarded().chunks(ATTRIBUTE_BYTES).enumerate() {
                md.set_xattr(&format!("{ATTRIBUTE_PREFIX}{index}"), chunk);
            }
        };
        self.commit_md(&blob, replace).await
    }
}
