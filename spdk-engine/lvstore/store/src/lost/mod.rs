//! Blocks whose data is lost, and blocks that the device has failed to read (drives fail in parts, rule 35).
//!
//! A *mark* makes blocks of the disk fail reads until they are overwritten. Marks belong to disk clusters, so snapshots,
//! clones and merges inherit them. The store keeps the marks in attributes of the super blob.
//!
//! A *suspect* is a range in which a read has failed. Suspects exist only in memory and do not affect reads. They tell the
//! store's user where a repair may be needed. That user can [make copies wait](Store::defer_losses) for the repair.
//!
//! *Invariants.*
//! * A mark is durable before an entry references the blocks that a copy could not fill.
//! * A mark is removed only after the write or the trim that ends it is durable, and before that write completes.
//! * A mark that no volume reads is harmless, because it is removed before its blocks are used again.
//! * The marks in memory include those on the disk, also after a failed commit.
//!
//! *Failures.* A request that needs a new mark fails with [`Error::Unreadable`] if the store cannot hold it.

mod salvage;
mod set;

pub(crate) use salvage::Salvaged;
pub(crate) use set::{Span, merged, spans};

use crate::{
    blob::Blob,
    error::Error,
    map::MapView,
    store::{LoadedStore, Store, StoreState},
    sync::LocalMutex,
};
use salvage::Replacement;
use set::SpanSet;
use std::{
    cell::RefCell,
    collections::BTreeSet,
    ops::Range,
    rc::Weak,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard,
        atomic::{AtomicBool, Ordering},
    },
};

/// The marks are stored in the attributes `addax.lost.0`, `addax.lost.1` and so on.
const ATTRIBUTE_PREFIX: &str = "addax.lost.";
/// Bytes per attribute. An attribute cannot span pages.
const ATTRIBUTE_BYTES: usize = 3072;
/// Number of spans beyond which no mark or suspect is added. An overwrite may still split a span.
pub(crate) const SPANS_MAX: usize = 4096;

/// The marks and suspects of a store, which any thread may use.
#[derive(Debug)]
pub struct LostBlocks {
    cluster_size: u64,
    has_marks: AtomicBool,
    marks: RwLock<SpanSet>,
    suspects: Mutex<SpanSet>,
    /// The suspects that copies may mark.
    accepted: Mutex<SpanSet>,
}

impl LostBlocks {
    /// Whether any block of the store is marked. This takes no lock.
    #[inline]
    pub fn has_marks(&self) -> bool {
        self.has_marks.load(Ordering::Acquire)
    }

    /// Whether a byte range of a volume has a mark. A read of it must then fail, and a write must go through
    /// [`crate::Lvol`].
    pub fn is_marked(&self, view: &mut MapView, range: Range<u64>) -> bool {
        !self.marks().read_by(view, range).is_empty()
    }

    /// Records that the device has failed a read of a byte range of a volume.
    pub fn note_failed_read(&self, view: &mut MapView, range: Range<u64>) {
        spans(view, range, self.cluster_size).for_each(|span| self.suspect(span));
    }

    /// Returns the ascending byte ranges of a volume that are marked, or in which a read has failed. If there are more
    /// than `most`, those whose loss has not been accepted take precedence.
    pub fn suspected(&self, view: &mut MapView, most: usize) -> Vec<Range<u64>> {
        let marked = self.marks().read_by(view, 0..u64::MAX);
        let mut suspects = self.suspects().read_by(view, 0..u64::MAX);
        let accepted = self.accepted();
        suspects.sort_by_cached_key(|range| accepted.read_by(view, range.clone()).contains(range));
        merged(suspects.into_iter().chain(merged(marked)).take(most))
    }

    fn suspect(&self, span: Span) {
        let mut suspects = self.suspects();
        if suspects.all().len() < SPANS_MAX {
            suspects.insert(span);
        }
    }

    fn marks(&self) -> RwLockReadGuard<'_, SpanSet> {
        self.marks.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn suspects(&self) -> MutexGuard<'_, SpanSet> {
        self.suspects.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn accepted(&self) -> MutexGuard<'_, SpanSet> {
        self.accepted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn publish(&self, marks: SpanSet) {
        let has_marks = !marks.all().is_empty();
        *self.marks.write().unwrap_or_else(PoisonError::into_inner) = marks;
        self.has_marks.store(has_marks, Ordering::Release);
    }
}

/// The state of this module on the store's thread.
pub(crate) struct Lost {
    shared: Arc<LostBlocks>,
    /// Held while the marks change.
    changing: LocalMutex,
    replacements: RefCell<Vec<Weak<Replacement>>>,
    is_deferring: RefCell<Box<dyn Fn() -> bool>>,
}

impl Lost {
    /// Reads the marks from the super blob.
    pub(crate) fn of(state: &StoreState) -> Self {
        let cluster_size = state.geometry.cluster_size.into();
        let blob = state.super_blob.state.borrow();
        let attributes = (0_u32..).map_while(|index| blob.md.xattr(&format!("{ATTRIBUTE_PREFIX}{index}")));
        let bytes: Vec<u8> = attributes.flatten().copied().collect();
        let shared = LostBlocks {
            cluster_size,
            has_marks: AtomicBool::new(!bytes.is_empty()),
            marks: RwLock::new(SpanSet::parse(&bytes, cluster_size)),
            suspects: Mutex::new(SpanSet::parse(&[], cluster_size)),
            accepted: Mutex::new(SpanSet::parse(&[], cluster_size)),
        };
        Self {
            shared: Arc::new(shared),
            changing: LocalMutex::default(),
            replacements: RefCell::default(),
            is_deferring: RefCell::new(Box::new(|| false)),
        }
    }

    /// Lets copies mark the suspects that a read-only blob itself stores in a byte range.
    pub(crate) fn accept(&self, blob: &Blob, range: Range<u64>) {
        let table = blob.map.table();
        let size = self.shared.cluster_size;
        let range = range.start..range.end.min(blob.num_clusters() * size);
        let is_own = |span: &Span| blob.data_read_only() && table.get(span.start / size) == span.at;
        let own: Vec<Span> = self.shared.suspects().within(range).filter(is_own).collect();
        own.into_iter().for_each(|span| self.shared.accepted().insert(span));
    }

    /// Whether a copy must leave an unreadable block to the store's user, who knows only the suspects.
    fn awaits_repair(&self, block: Span) -> bool {
        let is_suspect = self.shared.suspects().overlaps(block);
        is_suspect && self.is_deferring.borrow()() && !self.shared.accepted().overlaps(block)
    }

    /// Whether any block of a span is marked.
    pub(crate) fn is_marked(&self, span: Span) -> bool {
        self.shared.has_marks() && self.shared.marks().overlaps(span)
    }
}

impl Store {
    /// While `is_deferring` holds, a merge, rebase or flattening fails with [`Error::Unreadable`] on a bad sector, until the
    /// caller [repairs](crate::Lvol::repair) it or [accepts its loss](crate::Lvol::accept_loss).
    pub fn defer_losses(&self, is_deferring: impl Fn() -> bool + 'static) {
        *self.inner.lost.is_deferring.borrow_mut() = Box::new(is_deferring);
    }

    /// Returns the store's lost blocks, which a reactor must consult before it accesses the disk directly.
    pub fn lost_blocks(&self) -> Arc<LostBlocks> {
        self.inner.lost.shared.clone()
    }
}

impl LoadedStore {
    /// Durably marks spans of disk clusters that are in use.
    pub(crate) async fn mark_lost(&self, spans: &[Span]) -> Result<(), Error> {
        let Some(first) = spans.first() else { return Ok(()) };
        let _changing = self.lost.changing.lock().await;
        let mut marks = self.lost.shared.marks().clone();
        spans.iter().for_each(|span| marks.insert(*span));
        if marks.all().len() > SPANS_MAX {
            return Err(Error::Unreadable(first.start));
        }
        // A commit that fails may still have reached the disk.
        self.lost.shared.publish(marks.clone());
        self.commit_marks(marks).await
    }

    /// Durably removes the marks of a span that has been overwritten, or that no volume reads.
    pub(crate) async fn unmark(&self, span: Span) -> Result<(), Error> {
        if !self.lost.is_marked(span) {
            return Ok(());
        }
        // This is boxed, because every first write would otherwise allocate room for it.
        Box::pin(self.remove_marks(|marks| marks.remove(span))).await
    }

    /// Durably removes the marks and the suspects of disk clusters that no volume reads.
    pub(crate) async fn unmark_clusters(&self, clusters: &[u32]) -> Result<(), Error> {
        let shared = &self.lost.shared;
        let among = |set: &SpanSet| -> BTreeSet<u32> {
            let affected: BTreeSet<u32> = set.all().iter().map(|span| span.at).collect();
            clusters.iter().copied().take_while(|_| !affected.is_empty()).filter(|at| affected.contains(at)).collect()
        };
        let suspected = among(&shared.suspects());
        shared.suspects().retain_clusters(|at| !suspected.contains(&at));
        let accepted = among(&shared.accepted());
        shared.accepted().retain_clusters(|at| !accepted.contains(&at));
        let marked = among(&shared.marks());
        if marked.is_empty() {
            return Ok(());
        }
        Box::pin(self.remove_marks(|marks| marks.retain_clusters(|at| !marked.contains(&at)))).await
    }

    async fn remove_marks(&self, remove: impl FnOnce(&mut SpanSet)) -> Result<(), Error> {
        let _changing = self.lost.changing.lock().await;
        let mut marks = self.lost.shared.marks().clone();
        remove(&mut marks);
        self.commit_marks(marks).await
    }

    /// Makes all completed writes and map changes durable, and then replaces the marks.
    async fn commit_marks(&self, mut marks: SpanSet) -> Result<(), Error> {
        // A crash or a failed copy can leave marks in free clusters.
        marks.retain_clusters(|at| self.state.borrow().clusters.used().get(at));
        self.sync_journal().await?;
        self.flush().await?;
        let blob = self.state.borrow().super_blob.clone();
        let committed = self.commit_md(&blob, |md| {
            md.xattrs.retain(|xattr| !xattr.name.starts_with(ATTRIBUTE_PREFIX.as_bytes()));
            for (index, chunk) in marks.emit().chunks(ATTRIBUTE_BYTES).enumerate() {
                md.set_xattr(&format!("{ATTRIBUTE_PREFIX}{index}"), chunk);
            }
        });
        committed.await?;
        self.lost.shared.publish(marks);
        Ok(())
    }
}
