//! Replaces a blob's page chain. The write of the root page is the commit point.
//!
//! Sequence: mark the super block in use (once per load) → write the non-root pages to unused locations → flush, if
//! there were any or if the caller wrote pages or data that the new root references → write the root page in place →
//! flush → free the old chain pages.
//!
//! The disk has the complete old chain until the root is durable, and the new chain afterwards. Pages are reused only
//! after the second flush, so nothing that the old root references is overwritten early.
//!
//! If the root write or the following flush fails, either version may be on disk, so the old root is rewritten. If that
//! succeeds, the commit has no effect. Otherwise everything that either version references stays reserved and the store
//! is not marked clean, so the next load runs recovery.

use super::{Blob, LoadedStore};
use crate::{
    error::Error,
    injected::{self, Bug},
    map::Table,
    store::Purpose,
};
use blobstore_format::{
    MdPage, Metadata,
    extent::ExtentTable,
    metadata::{self, Extents},
};

/// The target state of a commit.
pub(crate) struct Next<'a> {
    /// Flags and attributes.
    pub(crate) md: Metadata,
    /// The cluster map.
    pub(crate) table: &'a Table,
    /// The extent page indices.
    pub(crate) extent_pages: Vec<u32>,
    /// Whether earlier writes must be flushed before the root page is written.
    pub(crate) flush_first: bool,
}

/// Clusters and pages allocated for a change. They are freed if the change fails.
#[derive(Default)]
pub(crate) struct Fresh {
    pub(crate) clusters: Vec<u32>,
    pub(crate) pages: Vec<u32>,
}

/// A failed change.
#[derive(Clone, Debug)]
pub(crate) struct Failed {
    pub(crate) error: Error,
    /// The change is known not to be on disk.
    pub(crate) certain: bool,
}

impl From<Error> for Failed {
    fn from(error: Error) -> Self {
        Self { error, certain: true }
    }
}

impl From<crate::DeviceError> for Failed {
    fn from(error: crate::DeviceError) -> Self {
        Self { error: error.into(), certain: true }
    }
}

/// Builds the extent descriptors for the chain.
fn extents(table: &Table, extent_pages: &[u32]) -> Extents {
    Extents::Table(ExtentTable::from_pages(table.clusters(), extent_pages.iter().copied()))
}

impl Blob {
    /// Encodes the blob's current root page. Returns `None` if the blob has not been written yet.
    fn emit_root(&self) -> Result<Option<MdPage>, Error> {
        let state = self.state.borrow();
        if state.chain.is_empty() {
            return Ok(None);
        }
        let mut md = state.md.clone();
        md.extents = extents(&self.map.table(), &state.extent_pages);
        let mut pages = md.emit().map_err(|e| Error::Invalid(e.to_string()))?;
        metadata::chain(&mut pages, &state.chain).map_err(|e| Error::Damaged(e.to_string()))?;
        Ok(Some(pages.swap_remove(0)))
    }
}

impl LoadedStore {
    /// Frees the allocations of a failed change, or keeps them reserved if the change may be on disk.
    pub(crate) fn undo(&self, fresh: Fresh, failed: Failed) -> Error {
        if failed.certain {
            let mut state = self.state.borrow_mut();
            fresh.clusters.into_iter().for_each(|cluster| state.clusters.give_back(cluster));
            fresh.pages.into_iter().for_each(|page| state.pages.give_back(page));
        } else {
            self.set_uncertain();
        }
        failed.error
    }

    /// Writes a chain for `md` and returns its page indices, which stay allocated. The new root page replaces that of
    /// `old`, if any.
    pub(crate) async fn write_chain(
        &self,
        md: &Metadata,
        flush_first: bool,
        old: Option<&Blob>,
    ) -> Result<Vec<u32>, Failed> {
        let Some(root) = md.id.page() else {
            return Err(Error::Damaged(format!("{} is not a valid blob ID", md.id)).into());
        };
        let mut pages = md.emit().map_err(|e| Error::Invalid(e.to_string()))?;
        if pages.len() > 1 && !old.is_some_and(|blob| blob.in_checkpoint.get()) {
            // A pending checkpoint needs as many pages again, to replace this chain.
            let is_pending = self.pages_set_aside() > 0;
            let count = if is_pending { 2 * pages.len() } else { pages.len() - 1 };
            self.ensure_pages(count, Purpose::Replacement).await?;
        }
        let mut places = vec![root];
        let mut fresh = Fresh::default();
        for _ in 1..pages.len() {
            let place = self.state.borrow_mut().pages.take();
            let Some(place) = place else {
                return Err(self.undo(fresh, Error::NoSpace("no metadata page is free").into()).into());
            };
            places.push(place);
            fresh.pages.push(place);
        }
        let written = async {
            metadata::chain(&mut pages, &places).map_err(|e| Error::Damaged(e.to_string()))?;
            self.mark_dirty().await?;
            let rest: Vec<_> = places.iter().copied().zip(pages.iter().cloned()).skip(1).collect();
            self.write_new_pages(&rest).await?;
            if (flush_first || !rest.is_empty()) && !injected::is(Bug::RootBeforeChain) {
                self.flush().await?;
            }
            Ok::<_, Error>(())
        }
        .await;
        if let Err(error) = written {
            return Err(self.undo(fresh, error.into()).into());
        }
        let committed = async {
            self.write_page(root, &pages[0]).await?;
            if injected::is(Bug::CommitNotDurable) { Ok(()) } else { self.flush().await }
        }
        .await;
        match committed {
            Ok(()) => Ok(places),
            Err(error) => {
                let certain = self.restore_root(root, old).await.is_ok();
                Err(Failed { error: self.undo(fresh, Failed { error, certain }), certain })
            }
        }
    }

    /// Restores a root page after a failed replacement or removal: from the in-memory state of `old`, or zeroed if
    /// there is none.
    pub(crate) async fn restore_root(&self, root: u32, old: Option<&Blob>) -> Result<(), Error> {
        let page = match old {
            Some(blob) => blob.emit_root()?,
            None => None,
        };
        match page {
            Some(page) => self.write_page(root, &page).await?,
            None => self.zero_page(root).await?,
        }
        self.flush().await
    }

    /// Commits the blob's next state to disk and updates the in-memory state, except for the map. The caller holds the
    /// blob's `md` mutex and must replace the map (and dependent state) immediately after this returns.
    pub(crate) async fn commit(&self, blob: &Blob, next: Next<'_>) -> Result<(), Failed> {
        let Next { mut md, table, extent_pages, flush_first } = next;
        md.extents = extents(table, &extent_pages);
        let chain = self.write_chain(&md, flush_first, Some(blob)).await?;
        md.extents = Extents::Table(ExtentTable::default());
        let old = {
            let mut state = blob.state.borrow_mut();
            state.md = md;
            state.extent_pages = extent_pages;
            std::mem::replace(&mut state.chain, chain)
        };
        self.retire_pages(old.into_iter().skip(1).collect());
        Ok(())
    }

    /// Commits a change of flags and attributes only. Takes the blob's `md` mutex.
    pub(crate) async fn commit_md(&self, blob: &Blob, change: impl FnOnce(&mut Metadata)) -> Result<(), Error> {
        let _md = blob.md.lock().await;
        let (mut md, extent_pages) = {
            let state = blob.state.borrow();
            (state.md.clone(), state.extent_pages.clone())
        };
        change(&mut md);
        let table = blob.map.table();
        let next = Next { md, table: &table, extent_pages, flush_first: false };
        self.commit(blob, next).await.map_err(|failed| failed.error)
    }
}
