//! Formats and wipes a store.
//!
//! Sequence: zero the super block → flush (any previous store is now gone) → zero the journal → clear the data as
//! requested → flush → zero the first segment of metadata pages → write the super blob with name and UUID → flush →
//! write the super block → flush. The store exists only after the last write.

use super::{LoadedStore, Segments, Store, StoreState, check_blocks, write_zero_bytes};
use crate::{
    alloc::{Clusters, Pages},
    blob::Blob,
    device::Device,
    error::Error,
    hooks::Hooks,
    journal::Journal,
    map::{Backing, Table},
    types::*,
};
use blobstore_format::{
    Bits, Geometry, Metadata,
    directory::{Directory, DirectoryPage},
    extent::ExtentTable,
    geometry::{GeometryError, Plan},
    lvs::{self, StoreNames},
    metadata::{Extents, Parent},
    superblock::BsType,
};
use std::{
    collections::{BTreeMap, HashMap},
    rc::Rc,
};

/// Maximum bytes per clear request.
const PIECE: u64 = 1 << 30;
/// Bytes at the start of a device that hold the super blocks of any earlier store, and the signatures of most other software.
const HEAD: u64 = 128 << 10;

impl Store {
    /// Creates a store, destroying the device's content. The super block is written last, so a partial format is not a
    /// valid store.
    ///
    /// Errors: [`Error::Invalid`] for invalid sizes and names, [`Error::NoSpace`] if the metadata alone would fill the
    /// device.
    pub async fn format(device: Rc<dyn Device>, hooks: Rc<dyn Hooks>, options: FormatOptions) -> Result<Self, Error> {
        let geometry = plan(&device, &options)?;
        let names = StoreNames { name: options.name.clone(), uuid: options.uuid };
        let mut md = Metadata::new(BlobId::from_page(0), false);
        md.xattrs = names.xattrs().map_err(|e| Error::Invalid(e.to_string()))?;
        let mut super_block = geometry.super_block(BsType::LVOLSTORE);
        super_block.super_blob = md.id;

        let block = u64::from(device.block_size());
        wipe_head(&*device, HEAD.min(device.size_bytes() / block * block)).await?;
        let zeroed = clear(&*device, &geometry, options.clear_method).await?;
        let root = md.emit().map_err(|e| Error::Invalid(e.to_string()))?.swap_remove(0);
        let directory =
            Directory::new(DirectoryPage::default(), &geometry).map_err(|e| Error::Invalid(e.to_string()))?;
        let mut clusters = Clusters::new(geometry.total_clusters, geometry.md_clusters());
        if zeroed {
            clusters.all_free_are_zeroed();
        }
        md.extents = Extents::Table(ExtentTable::default());
        let super_blob = Blob::new(md, Table::new(0, Backing::Zeroes), Vec::new(), vec![0], Parent::None);
        let state = StoreState {
            geometry,
            super_block,
            dirty: true,
            uncertain: false,
            clusters,
            pages: Pages::from_used(Bits::new(0)),
            segments: Segments::new(directory),
            excluded: BTreeMap::new(),
            super_blob: Rc::new(super_blob),
            blobs: BTreeMap::new(),
            names: HashMap::new(),
            uuids: HashMap::new(),
            has_external_clones: false,
            name: options.name,
            uuid: options.uuid,
        };
        let inner = LoadedStore::new(device, hooks, state, Journal::new(&geometry, 0, 0));
        inner.flush().await?;
        inner.add_segments(1).await?;
        inner.write_new_pages(&[(0, root)]).await?;
        inner.flush().await?;
        inner.write_directory().await?;
        let first = inner.state.borrow_mut().pages.take();
        debug_assert_eq!(first, Some(0));
        Ok(Self { inner: Rc::new(inner) })
    }
}

/// Computes the on-disk layout.
fn plan(device: &Rc<dyn Device>, options: &FormatOptions) -> Result<Geometry, Error> {
    if options.cluster_size == 0 {
        return Err(Error::Invalid("the cluster size is 0; a multiple of 4096 is needed".into()));
    }
    let total = u32::try_from(device.size_bytes() / u64::from(options.cluster_size))
        .map_err(|_| Error::Invalid("the device has more than 2^32 clusters".into()))?;
    let plan = Plan {
        device_size: device.size_bytes(),
        block_size: device.block_size(),
        physical_block_size: device.physical_block_size(),
        cluster_size: options.cluster_size,
        md_page_size: options.md_page_size,
        md_pages: lvs::md_pages(options.md_pages_per_cluster_ratio, total),
    };
    let planned = Geometry::plan(&plan)
        .and_then(|geometry| geometry.growable_to(options.max_size))
        .and_then(|geometry| geometry.with_journal(options.journal_pages))
        .and_then(Geometry::with_redundancy);
    let geometry = planned.map_err(|error| match error {
        GeometryError::Metadata { .. } => Error::NoSpace("metadata takes the whole device"),
        error => Error::Invalid(error.to_string()),
    })?;
    check_blocks(device, &geometry)?;
    Ok(geometry)
}

/// Clears the device. Returns whether all of it now reads as zeroes.
async fn clear(device: &dyn Device, geometry: &Geometry, method: ClearMethod) -> Result<bool, Error> {
    let metadata = geometry.page_offset(0) + u64::from(geometry.md_len) * u64::from(geometry.md_page_size);
    let block = u64::from(device.block_size());
    let end = device.size_bytes() / block * block;
    // A thin device allocates the journal now, so that writing it needs neither time nor space for that.
    let (offset, len) = geometry.region_bytes(geometry.journal);
    write_zero_bytes(device, offset, len).await?;
    match method {
        ClearMethod::None => Ok(false),
        ClearMethod::Default | ClearMethod::Unmap if !device.can_unmap() => Ok(false),
        ClearMethod::Default | ClearMethod::Unmap => {
            for (offset, len) in split(metadata, end) {
                if let Err(error) = device.unmap(offset, len).await {
                    tracing::warn!(%error, offset, "the device rejects discards; the format continues without them");
                    return Ok(false);
                }
            }
            Ok(device.unmap_reads_zeroes())
        }
        ClearMethod::WriteZeroes => {
            for (offset, len) in split(metadata, end) {
                device.write_zeroes(offset, len).await?;
            }
            Ok(true)
        }
    }
}

fn split(start: u64, end: u64) -> impl Iterator<Item = (u64, u64)> {
    (start..end).step_by(PIECE as usize).map(move |at| (at, PIECE.min(end - at)))
}

async fn wipe_head(device: &dyn Device, len: u64) -> Result<(), Error> {
    write_zero_bytes(device, 0, len).await?;
    if device.write_cache() { Ok(device.flush().await?) } else { Ok(()) }
}
