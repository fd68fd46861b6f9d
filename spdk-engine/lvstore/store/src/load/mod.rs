//! Loads a store: reads and checks its metadata, resolves interrupted operations, and computes which space is in use.
//!
//! Steps: super block → directory → scan of its segments for root pages → chains → extent pages → journal → repair of
//! interrupted snapshot creations and deletions → parents → page and cluster ownership.
//!
//! Nothing is written until the whole store has been read and validated, and then only the repairs and a checkpoint. An
//! interrupted load can simply be repeated.
//!
//! # Corruption
//! * A damaged copy of a page is rewritten from the other one.
//! * A blob with a lost or invalid page is excluded with all its descendants, and reported. What it is known to reference
//!   stays reserved. The load frees the rest, and first zeroes the lost pages, which must never become readable again.
//! * All blobs that claim the same cluster or page are excluded.
//! * A lost page of the directory or the journal, a lost super blob, or many unreadable pages make the store unusable until
//!   it is [salvaged](Salvage).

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
    store::{Excluded, LoadedStore, check_blocks, read_label, read_pages, read_tolerantly},
    types::*,
};
use blobstore_format::{
    Bits, Geometry, MdPage, Metadata, SuperBlock, copies::is_unreadable, directory::Directory, metadata::Parent,
    page::PageError,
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

/// The metadata pages and the clusters that are in use.
pub(crate) struct Masks {
    pub(crate) pages: Bits,
    pub(crate) clusters: Bits,
}

/// Opens the store.
pub(crate) async fn load(
    device: Rc<dyn Device>,
    hooks: Rc<dyn Hooks>,
    options: &LoadOptions,
    progress: &dyn Fn(LoadProgress),
) -> Result<(LoadedStore, LoadReport), Error> {
    let super_block = read_label(&*device).await?;
    let geometry =
        Geometry::of(&super_block, device.size_bytes()).map_err(|e| Error::Damaged(format!("super block: {e}")))?;
    check_blocks(&device, &geometry)?;
    let mut loader = Loader {
        device,
        super_block,
        geometry,
        options,
        directory: Directory::default(),
        cut_directory: None,
        masks: Masks { pages: Bits::new(0), clusters: Bits::new(geometry.total_clusters) },
        blobs: BTreeMap::new(),
        damaged: BTreeMap::new(),
        rewrites: BTreeMap::new(),
        repaired_pages: 0,
        lost_pages: BTreeMap::new(),
        resets_journal: false,
        unverified: Vec::new(),
        discarded: BTreeMap::new(),
        repaired: Vec::new(),
        replayed: BTreeSet::new(),
        progress,
    };
    let (journal, repairs) = loader.read().await?;
    loader.finish(hooks, journal, repairs).await
}

impl Loader<'_> {
    /// Reads and checks the whole store without writing.
    async fn read(&mut self) -> Result<(Journal, Vec<repair::Repair>), Error> {
        self.read_blobs().await?;
        self.read_extents().await?;
        let unreadable = self.lost_pages.values().filter(|is_unreadable| **is_unreadable).count();
        if unreadable > UNREADABLE_MAX && self.options.salvage.is_none() {
            return Err(Error::Damaged(format!("{unreadable} metadata pages are unreadable")));
        }
        self.confirm_lost_pages().await?;
        let journal = self.replay_journal().await?;
        let mut repairs = self.plan_repairs();
        repairs.extend(self.replace_super_blob()?);
        self.check_parents();
        self.check_claims();
        self.check_names()?;
        self.compute_masks();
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
