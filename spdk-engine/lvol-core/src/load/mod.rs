//! Loads a store: reads and checks its metadata, resolves interrupted operations, and computes the allocation masks.
//!
//! Steps: super block → masks (after a clean shutdown) or a scan for root pages (after a crash) → chains → extent pages
//! → journal → repair of interrupted snapshot creations and deletions → parents → page and cluster ownership.
//!
//! Nothing is written until the whole store has been read and validated, and then only the repairs and a checkpoint. The
//! masks are written at the next clean shutdown. An interrupted load can simply be repeated.
//!
//! A redundant store has no masks, and always scans the segments that its directory lists. The other formats scan their
//! whole metadata region after a crash, skipping holes that the device reports. Unused pages are not retained.
//!
//! # Corruption
//! * A damaged copy of a page is rewritten from the other one.
//! * A blob with a lost or invalid page is excluded with all its descendants, and reported. What it is known to reference
//!   stays reserved. A scan frees the rest, and first zeroes the lost pages, which must never become readable again.
//! * All blobs that claim the same cluster or page are excluded.
//! * The masks of a journaled store are used only if they match its blobs.
//! * A lost page of the directory or the journal, a lost super blob, many unreadable pages, or an unreadable only
//!   copy of a page in use make the store unusable until
//!   it is [salvaged](Salvage). In SPDK's format, so do an lvol without a name and, after a crash, a corrupt extent page,
//!   an unknown descriptor or a cycle of chain pages.

mod build;
mod check;
mod extents;
mod repair;
mod replay;
mod roots;
mod scan;

use crate::{
    device::{Device, DeviceError},
    error::Error,
    hooks::Hooks,
    journal::Journal,
    lost::Span,
    map::Table,
    store::{Excluded, Inner, READ_PIECE, check_blocks, read_label, read_pages, read_tolerantly},
    types::*,
};
use blobstore_format::{
    Bits, Geometry, MaskKind, MdPage, Metadata, SuperBlock, copies::is_unreadable, directory::Directory, mask,
    metadata::Parent, page::PageError,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

/// Number of pages without a readable copy from which the device is more likely to be failing as a whole.
const UNREADABLE_MAX: usize = 16;
/// Number of further reads of the lost pages before a load gives them up.
const CONFIRMATIONS: usize = 3;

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
    pub(crate) options: &'a LoadOptions,
    pub(crate) directory: Directory,
    /// The page of the directory at which a salvage has cut it off.
    pub(crate) cut_directory: Option<usize>,
    pub(crate) masks: Masks,
    pub(crate) blobs: BTreeMap<BlobId, Loading>,
    pub(crate) damaged: BTreeMap<BlobId, Excluded>,
    /// The new content of the copies that are damaged or outdated, by byte offset.
    pub(crate) rewrites: BTreeMap<u64, Vec<u8>>,
    /// Number of those copies that no interrupted write explains.
    pub(crate) repaired_pages: u64,
    /// The pages without an intact copy, and whether each was unreadable.
    pub(crate) lost_pages: BTreeMap<u32, bool>,
    /// The intact pages that a scan has found, and the root pages of the blobs that have records.
    pub(crate) traces: Vec<u32>,
    /// Whether the journal of a clean store must be zeroed before it is used.
    pub(crate) resets_journal: bool,
    /// The data of unsettled records that cannot be verified, because a part of it is unreadable.
    pub(crate) unverified: Vec<Span>,
    pub(crate) discarded: BTreeMap<BlobId, Vec<std::ops::Range<u64>>>,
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
    options: &LoadOptions,
    progress: &dyn Fn(LoadProgress),
) -> Result<(Inner, LoadReport), Error> {
    let super_block = read_label(&*device).await?;
    let geometry =
        Geometry::of(&super_block, device.size_bytes()).map_err(|e| Error::Damaged(format!("super block: {e}")))?;
    check_blocks(&device, &geometry)?;
    let new_loader = |clean| Loader {
        device: device.clone(),
        super_block: super_block.clone(),
        geometry,
        clean,
        options,
        directory: Directory::default(),
        cut_directory: None,
        masks: Masks::empty(&geometry),
        blobs: BTreeMap::new(),
        damaged: BTreeMap::new(),
        rewrites: BTreeMap::new(),
        repaired_pages: 0,
        lost_pages: BTreeMap::new(),
        traces: Vec::new(),
        resets_journal: false,
        unverified: Vec::new(),
        discarded: BTreeMap::new(),
        repaired: Vec::new(),
        replayed: BTreeSet::new(),
        progress,
    };
    let mut loader = new_loader(super_block.masks_are_valid() && !options.force_recovery && options.salvage.is_none());
    let mut found = loader.read().await;
    if loader.clean && geometry.is_journaled() && found.is_err() {
        loader = new_loader(false);
        found = loader.read().await;
    }
    let (journal, repairs) = found?;
    loader.finish(hooks, journal, repairs).await
}

async fn read_masks(device: &dyn Device, geometry: &Geometry) -> Result<Masks, Error> {
    let mut all = Vec::with_capacity(3);
    for kind in [MaskKind::Pages, MaskKind::Clusters, MaskKind::BlobIds] {
        let (offset, len) = geometry.region_bytes(geometry.mask(kind));
        let mut bytes = Vec::with_capacity(len as usize);
        for at in (0..len).step_by(READ_PIECE as usize) {
            bytes.extend(device.read(offset + at, (len - at).min(READ_PIECE) as usize).await?);
        }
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
    /// Reads and checks the whole store without writing.
    async fn read(&mut self) -> Result<(Option<Journal>, Vec<repair::Repair>), Error> {
        if self.clean {
            self.masks = read_masks(&*self.device, &self.geometry).await?;
        }
        self.read_blobs().await?;
        self.read_extents().await?;
        let unreadable = self.lost_pages.values().filter(|is_unreadable| **is_unreadable).count();
        if unreadable > UNREADABLE_MAX && self.options.salvage.is_none() {
            return Err(Error::Damaged(format!("{unreadable} metadata pages are unreadable")));
        }
        self.confirm_lost_pages().await?;
        let journal = self.replay_journal().await?;
        self.keep_only_copies()?;
        let mut repairs = self.plan_repairs();
        repairs.extend(self.replace_super_blob()?);
        self.check_parents();
        self.check_claims();
        self.check_names()?;
        self.compute_masks()?;
        Ok((journal, repairs))
    }

    /// Fails if a lost page turns out to be intact, as it does behind a bad cable. Zeroing it could not be undone.
    async fn confirm_lost_pages(&mut self) -> Result<(), Error> {
        let lost: Vec<u32> = self.lost_pages.keys().copied().collect();
        for batch in (0..CONFIRMATIONS).flat_map(|_| lost.chunks(1024)) {
            if self.read_pages(batch).await?.iter().any(|(_, page)| page.is_ok()) {
                return Err(DeviceError::Io.into());
            }
        }
        Ok(())
    }

    /// Fails if the only copy of a page is unreadable and may be in use. A weak sector can often be read later, or by a
    /// rescue tool, so only the operator may give it up.
    fn keep_only_copies(&self) -> Result<(), Error> {
        let mut unreadable =
            self.lost_pages.iter().filter(|(_, is_unreadable)| **is_unreadable).map(|(page, _)| *page).peekable();
        if unreadable.peek().is_none() || self.clean || self.geometry.is_redundant() || self.options.salvage.is_some() {
            return Ok(());
        }
        let parents = self
            .blobs
            .values()
            .filter_map(|blob| if let Parent::Snapshot(id) = blob.parent { id.page() } else { None });
        let mut referenced: BTreeSet<u32> = self.blobs.values().flat_map(check::pages_of).chain(parents).collect();
        referenced.extend(self.damaged.values().flat_map(|blob| &blob.pages));
        // These formats zero the pages that they free, so pages and records without a blob suggest a lost root page.
        let has_orphans = self.traces.iter().any(|page| !referenced.contains(page));
        match unreadable.find(|page| referenced.contains(page) || has_orphans) {
            Some(page) => Err(Error::Damaged(format!("the only copy of metadata page {page} is unreadable"))),
            None => Ok(()),
        }
    }

    /// Whether damage costs only its blob, even if the blob's clusters are unknown.
    pub(crate) fn contains_damage(&self) -> bool {
        self.geometry.is_journaled() || self.options.salvage.is_some()
    }

    pub(crate) fn exists(&self, page: u32) -> bool {
        self.directory.offsets(page, &self.geometry).is_some()
    }

    /// Reads whole pages. Unreadable and retired ones are substituted.
    pub(crate) async fn read_range(&self, offset: u64, len: u64) -> Result<Vec<u8>, Error> {
        let mut bytes = read_tolerantly(&*self.device, offset, len).await?;
        self.super_block.hide_retired(offset, &mut bytes);
        Ok(bytes)
    }

    /// Reads and parses pages that a blob references.
    pub(crate) async fn read_pages(&mut self, pages: &[u32]) -> Result<Vec<(u32, Result<MdPage, PageError>)>, Error> {
        let found = read_pages(&*self.device, &self.super_block, &self.geometry, &self.directory, pages).await?;
        let parse = |(index, bytes): (u32, Vec<u8>)| {
            let page = MdPage::parse(&bytes);
            if page.is_err() {
                self.lost_pages.insert(index, is_unreadable(&bytes));
            }
            (index, page)
        };
        Ok(found.into_iter().map(parse).collect())
    }

    pub(crate) fn report(&self, stage: LoadStage, done: u64, total: u64) {
        (self.progress)(LoadProgress { stage, done, total });
    }

    /// Excludes a blob as corrupt. Its pages and clusters stay reserved.
    pub(crate) fn exclude_blob(&mut self, id: BlobId, reason: impl Into<String>) {
        let name = self.blobs.get(&id).and_then(|blob| name_of(&blob.md));
        let report = DamagedBlob { id, name, reason: reason.into() };
        self.damaged.entry(id).or_insert(Excluded { report, pages: Vec::from_iter(id.page()), clusters: Vec::new() });
    }

    /// Whether a blob is (still) usable.
    pub(crate) fn usable(&self, id: BlobId) -> bool {
        self.blobs.contains_key(&id) && !self.damaged.contains_key(&id)
    }
}

pub(crate) fn name_of(md: &Metadata) -> Option<String> {
    md.xattr(blobstore_format::lvs::NAME).map(blobstore_format::lvs::name_text)
}
