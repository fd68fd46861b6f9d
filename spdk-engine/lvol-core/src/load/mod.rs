//! Loads a store: reads and checks its metadata, resolves interrupted operations, and computes the allocation masks.
//!
//! Steps: super block → masks (after a clean shutdown) or a scan for root pages (after a crash) → chains → extent pages
//! → journal → repair of interrupted snapshot creations and deletions → parents → page and cluster ownership.
//!
//! Nothing is written until the whole store has been read and validated, and then only the repairs and a checkpoint. The
//! masks are written at the next clean shutdown. An interrupted load can simply be repeated.
//!
//! Time and memory are proportional to the metadata in use. After a crash, the metadata region is read once in large
//! requests, skipping holes that the device reports. Unused pages are not retained.
//!
//! # Corruption
//! * After a clean shutdown, a blob with corrupt metadata is excluded with all its descendants, and reported. Its pages
//!   and clusters stay reserved, so they are not overwritten.
//! * After a crash, a corrupt root page is ignored. A corrupt extent page or journal, an unknown descriptor or a cycle of chain
//!   pages makes the whole store unusable, because the free clusters cannot be determined.
//! * All blobs that claim the same cluster or page are excluded.
//! * An lvol without a name, or a missing super blob, makes the store unusable.

mod build;
mod check;
mod extents;
mod repair;
mod replay;
mod roots;

use crate::{
    device::Device,
    error::Error,
    hooks::Hooks,
    map::Table,
    store::{Inner, check_blocks, read_label, read_mask},
    types::*,
};
use blobstore_format::{Bits, Geometry, MaskKind, Metadata, SuperBlock, mask, metadata::Parent};
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

/// A blob while its store is being loaded.
pub(crate) struct Loading {
    pub(crate) id: BlobId,
    pub(crate) md: Metadata,
    pub(crate) table: Table,
    pub(crate) table_mode: bool,
    pub(crate) extent_pages: Vec<u32>,
    pub(crate) chain: Vec<u32>,
    pub(crate) parent: Parent,
    /// Chunks whose extent page has an entry count that does not match the blob's size.
    pub(crate) mismatched_chunks: Vec<usize>,
}

/// State of a load in progress.
pub(crate) struct Loader<'a> {
    pub(crate) device: Rc<dyn Device>,
    pub(crate) super_block: SuperBlock,
    pub(crate) geometry: Geometry,
    /// The masks on disk can be trusted.
    pub(crate) clean: bool,
    /// The caller requested recovery.
    pub(crate) forced: bool,
    pub(crate) masks: Masks,
    pub(crate) blobs: BTreeMap<BlobId, Loading>,
    pub(crate) damaged: BTreeMap<BlobId, DamagedBlob>,
    pub(crate) repaired: Vec<String>,
    /// The chunks that the journal has changed.
    pub(crate) replayed: BTreeSet<(BlobId, usize)>,
    pub(crate) progress: &'a dyn Fn(LoadProgress),
}

/// Allocation masks.
pub(crate) struct Masks {
    pub(crate) pages: Bits,
    pub(crate) clusters: Bits,
    pub(crate) blobids: Bits,
}

/// Opens the store.
pub(crate) async fn load(
    device: Rc<dyn Device>,
    hooks: Rc<dyn Hooks>,
    options: LoadOptions,
    progress: &dyn Fn(LoadProgress),
) -> Result<(Inner, LoadReport), Error> {
    let super_block = read_label(&*device).await?;
    let geometry =
        Geometry::of(&super_block, device.size_bytes()).map_err(|e| Error::Damaged(format!("super block: {e}")))?;
    check_blocks(&device, &geometry)?;
    let clean = super_block.masks_are_valid() && !options.force_recovery;
    let masks = if clean { read_masks(&*device, &geometry).await? } else { Masks::empty(&geometry) };
    let mut loader = Loader {
        device,
        super_block,
        geometry,
        clean,
        forced: options.force_recovery,
        masks,
        blobs: BTreeMap::new(),
        damaged: BTreeMap::new(),
        repaired: Vec::new(),
        replayed: BTreeSet::new(),
        progress,
    };
    loader.read_blobs().await?;
    loader.read_extents().await?;
    let journal = loader.replay_journal().await?;
    let repairs = loader.plan_repairs();
    loader.check_parents();
    loader.check_claims();
    loader.check_names()?;
    loader.finish(hooks, journal, repairs).await
}

async fn read_masks(device: &dyn Device, geometry: &Geometry) -> Result<Masks, Error> {
    let mut all = Vec::with_capacity(3);
    for kind in [MaskKind::Pages, MaskKind::Clusters, MaskKind::BlobIds] {
        let bytes = read_mask(device, geometry, kind).await?;
        let bits = mask::parse(kind, &bytes, geometry.mask_bits(kind)).map_err(|e| Error::Damaged(e.to_string()))?;
        all.push(bits);
    }
    let mut all = all.into_iter();
    let mut next = |len| all.next().unwrap_or_else(|| Bits::new(len));
    Ok(Masks { pages: next(geometry.md_len), clusters: next(geometry.total_clusters), blobids: next(geometry.md_len) })
}

impl Masks {
    fn empty(geometry: &Geometry) -> Self {
        Self {
            pages: Bits::new(geometry.md_len),
            clusters: Bits::new(geometry.total_clusters),
            blobids: Bits::new(geometry.md_len),
        }
    }
}

impl Loader<'_> {
    pub(crate) fn report(&self, stage: LoadStage, done: u64, total: u64) {
        (self.progress)(LoadProgress { stage, done, total });
    }

    /// Excludes a blob as corrupt. Its pages and clusters stay reserved.
    pub(crate) fn exclude_blob(&mut self, id: BlobId, reason: impl Into<String>) {
        let name = self.blobs.get(&id).and_then(|blob| name_of(&blob.md));
        let reason = reason.into();
        self.damaged.entry(id).or_insert(DamagedBlob { id, name, reason });
    }

    /// Whether a blob is (still) usable.
    pub(crate) fn usable(&self, id: BlobId) -> bool {
        self.blobs.contains_key(&id) && !self.damaged.contains_key(&id)
    }
}

pub(crate) fn name_of(md: &Metadata) -> Option<String> {
    md.xattr(blobstore_format::lvs::NAME).map(blobstore_format::lvs::name_text)
}
