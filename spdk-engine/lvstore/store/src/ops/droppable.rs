//! Droppable volumes, which the store's user deletes before a write fails (one account for each disk, rule 41; ADR 105).
//!
//! A volume with a *drop rank* is droppable, unless several of its clones are *anchored*: they lack a rank, or have such a
//! descendant. A deletion can merge a snapshot into only one clone.
//!
//! *Invariants.*
//! - While droppable volumes hold any cluster that their merges would free, [`Store::choose_drop`] returns a volume.
//! - A volume that has been chosen is *dropped*. It can no longer be read, compared, cloned or given another rank.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use blobstore_format::metadata::Parent;

use crate::blob::Blob;
use crate::error::Error;
use crate::lvol::Lvol;
use crate::store::{LoadedStore, Store};
use crate::sync::yield_now;
use crate::types::{BlobId, SpaceUse};

/// The attribute that holds the drop rank, as one byte.
pub(crate) const RANK_ATTRIBUTE: &str = "addax.droppable";
/// Percentage of the capacity below which free space is short. It leaves time to drop a volume before a write has to wait.
const SHORT_PERCENT: u64 = 1;
/// Number of entries that a survey examines before it lets I/O run.
const ENTRIES_PER_STEP: usize = 2048;

/// The reason for dropping a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// Free space may be [short](Store::is_short_of_space).
    Expected,
    /// An operation has failed for lack of space.
    Operation,
    /// A write to this volume has failed for lack of space.
    Write(BlobId),
}

impl Blob {
    pub(crate) fn drop_rank(&self) -> Option<u8> {
        self.state.borrow().md.xattr(RANK_ATTRIBUTE)?.first().copied()
    }

    /// Whether the blob has been chosen, before or since the store was loaded.
    pub(crate) fn is_dropped(&self) -> bool {
        self.is_chosen.get() || (self.is_abandoned() && self.drop_rank().is_some())
    }
}

/// One volume at the start of a survey.
struct Node {
    blob: Rc<Blob>,
    parent: Option<BlobId>,
    allocated: u64,
    rank: Option<u8>,
    is_anchored: bool,
    anchored_clones: usize,
    /// Number of clusters of its droppable ancestors that its own entries replace.
    replaced: u64,
    /// Number of its own clusters that the merges would free.
    freed: u64,
}

impl Node {
    fn is_droppable(&self) -> bool {
        self.rank.is_some() && self.anchored_clones <= 1
    }
}

/// The result of merging all droppable volumes of a store into their clones.
struct Survey(BTreeMap<BlobId, Node>);

impl Survey {
    /// Walks the entries of the volumes whose parent is droppable. I/O continues meanwhile. The `stuck` volumes count as guaranteed.
    async fn of(store: &LoadedStore, stuck: &[BlobId]) -> Self {
        let mut survey = Self::of_tree(store, stuck);
        let ids: Vec<BlobId> = survey.0.keys().copied().collect();
        for id in ids {
            let chain: Vec<_> =
                survey.droppable_ancestors(id).map(|node| (node.blob.id, node.blob.map.table())).collect();
            let Some(node) = survey.0.get(&id).filter(|_| !chain.is_empty()) else { continue };
            let table = node.blob.map.table();
            let is_anchored = node.is_anchored;
            let mut counts = vec![0; chain.len()];
            for (index, (n, entry)) in table.entries(0).enumerate() {
                if index % ENTRIES_PER_STEP == ENTRIES_PER_STEP - 1 {
                    yield_now().await;
                }
                let hides = |entry: &crate::Entry| entry.cluster() != 0 || entry.inherited() == 0;
                let below = chain.iter().map(|(_, below)| below.entry(n)).enumerate();
                if let Some((depth, below)) = below.take_while(|_| hides(&entry)).find(|(_, below)| hides(below)) {
                    counts[depth] += u64::from(below.cluster() != 0);
                }
            }
            survey.0.entry(id).and_modify(|node| node.replaced = counts.iter().sum());
            for ((ancestor, _), count) in chain.iter().zip(counts).filter(|_| is_anchored) {
                survey.0.entry(*ancestor).and_modify(|node| node.freed += count);
            }
        }
        survey.0.values_mut().filter(|node| !node.is_anchored).for_each(|node| node.freed = node.allocated);
        survey
    }

    fn of_tree(store: &LoadedStore, stuck: &[BlobId]) -> Self {
        let state = store.state.borrow();
        let node = |blob: &Rc<Blob>| {
            let own = blob.state.borrow();
            // A damaged clone prevents the deletion of its parent.
            let has_lost_clone = own.clones.iter().any(|clone| !state.blobs.contains_key(clone));
            let rank = blob.drop_rank().filter(|_| !has_lost_clone && !stuck.contains(&blob.id));
            let parent = if let Parent::Snapshot(id) = own.parent { Some(id) } else { None };
            let allocated = own.allocated;
            let blob = blob.clone();
            (
                blob.id,
                Node { blob, parent, allocated, rank, is_anchored: false, anchored_clones: 0, replaced: 0, freed: 0 },
            )
        };
        let visible = state.blobs.values().filter(|blob| !store.is_hidden(&blob.state.borrow().md));
        let mut nodes: BTreeMap<BlobId, Node> = visible.map(node).collect();
        let guaranteed: Vec<BlobId> = nodes.iter().filter(|(_, node)| node.rank.is_none()).map(|(id, _)| *id).collect();
        for id in guaranteed {
            let mut next = Some(id);
            while let Some(node) = next.and_then(|id| nodes.get_mut(&id)).filter(|node| !node.is_anchored) {
                node.is_anchored = true;
                next = node.parent;
                next.and_then(|id| nodes.get_mut(&id)).into_iter().for_each(|parent| parent.anchored_clones += 1);
            }
        }
        Self(nodes)
    }

    /// Returns the ancestors of a volume up to the first one that is not droppable, nearest first.
    fn droppable_ancestors(&self, id: BlobId) -> impl Iterator<Item = &Node> {
        let parent = |node: &&Node| self.0.get(&node.parent?).filter(|parent| parent.is_droppable());
        std::iter::successors(self.0.get(&id), parent).skip(1)
    }

    fn held(&self, node: &Node) -> u64 {
        let chain = || self.droppable_ancestors(node.blob.id).chain([node]);
        chain().map(|node| node.allocated).sum::<u64>().saturating_sub(chain().map(|node| node.replaced).sum())
    }

    /// Chooses the volume to drop.
    fn choose(&self, shortage: Shortage) -> Option<&Node> {
        let can_go = |node: &&Node| node.is_droppable() && node.blob.state.borrow().clones.len() <= 1;
        let candidates = || self.0.values().filter(can_go);
        // Dropping by age alone would cost every volume its snapshots before those of one rewritten volume.
        let best = candidates().filter(|node| node.freed > 0).min_by_key(|node| (node.rank, u64::MAX - node.freed));
        if let Some(best) = best {
            let older = self.droppable_ancestors(best.blob.id).filter(can_go);
            return older.filter(|node| node.rank == best.rank && node.freed > 0).last().or(Some(best));
        }
        // An empty branch can keep its ancestor from being merged.
        let useful: BTreeSet<BlobId> = self.0.values().filter(|node| node.freed > 0).map(|node| node.blob.id).collect();
        let blocks = |node: &&Node| self.droppable_ancestors(node.blob.id).any(|above| useful.contains(&above.blob.id));
        let branch = candidates().filter(|node| !node.is_anchored).find(blocks);
        let Shortage::Write(writer) = shortage else { return branch };
        // On an over-provisioned disk, the write may still fit into a cluster that it inherits, or into freed metadata.
        let inherited = self.droppable_ancestors(writer).filter(can_go).filter(|node| self.held(node) > 0).last();
        let other = || candidates().filter(|node| node.rank < Some(u8::MAX)).min_by_key(|node| node.rank);
        branch.or(inherited).or_else(other)
    }
}

impl LoadedStore {
    /// See [`Lvol::set_drop_rank`].
    pub(crate) async fn set_drop_rank(&self, blob: &Rc<Blob>, rank: Option<u8>) -> Result<(), Error> {
        blob.check_not_abandoned()?;
        // A change that is still running must not take effect after this call has returned.
        if blob.drop_rank() == rank && !blob.is_ranking.get() {
            return Ok(());
        }
        let _operation = self.begin(&[blob])?;
        blob.is_ranking.set(true);
        let committed = self.commit_md(blob, |md| match rank {
            Some(rank) => md.set_xattr(RANK_ATTRIBUTE, [rank]),
            None => md.xattrs.retain(|xattr| xattr.name != RANK_ATTRIBUTE.as_bytes()),
        });
        let committed = committed.await;
        blob.is_ranking.set(false);
        committed
    }

    /// Returns the number of clusters that deleting a blob would free.
    async fn exclusive(&self, node: &Node) -> u64 {
        let clone = match node.blob.state.borrow().clones[..] {
            [] => return node.allocated,
            [clone] => self.blob(clone),
            _ => None,
        };
        let Some(clone) = clone.map(|clone| clone.map.table()) else { return 0 };
        let own = node.blob.map.table();
        let mut count = 0;
        for (index, (n, entry)) in clone.entries(0).enumerate() {
            if index % ENTRIES_PER_STEP == ENTRIES_PER_STEP - 1 {
                yield_now().await;
            }
            let below = own.entry(n);
            count +=
                u64::from(below.cluster() != 0 && (entry.cluster() != 0 || entry.inherited() & below.valid() == 0));
        }
        count
    }
}

impl Store {
    /// Returns the space of every volume. [`SpaceUse::exclusive`] is 0 unless `with_exclusive` is set, which walks the entries of
    /// all clones. I/O continues meanwhile.
    pub async fn space(&self, with_exclusive: bool) -> Vec<SpaceUse> {
        let survey = Survey::of(&self.inner, &[]).await;
        let mut all = Vec::new();
        for node in survey.0.values() {
            let pages = node.blob.pages().len() as u64;
            all.push(SpaceUse {
                name: node.blob.name(),
                parent: node.parent.and_then(|id| survey.0.get(&id)).map(|parent| parent.blob.name()),
                allocated: node.allocated,
                held: survey.held(node),
                exclusive: if with_exclusive { self.inner.exclusive(node).await } else { 0 },
                metadata_bytes: 2 * pages * u64::from(self.inner.geometry().md_page_size),
                is_droppable: node.is_droppable(),
            });
        }
        all
    }

    /// Whether so little space is free that droppable volumes should go. This is cheap enough to be asked after every write.
    pub fn is_short_of_space(&self) -> bool {
        let state = self.inner.state.borrow();
        u64::from(state.clusters.free()) * 100 < u64::from(state.geometry.data_clusters()) * SHORT_PERCENT
    }

    /// Whether a drop or a running deletion may free space.
    pub fn may_free_space(&self) -> bool {
        self.inner.deletions.get() > 0
            || self.inner.state.borrow().blobs.values().any(|blob| blob.drop_rank().is_some())
    }

    /// Chooses the next volume to drop, or returns `None` if no drop is needed or none would help. The caller closes the volume's
    /// readers, [abandons](Lvol::abandon) it if it has a clone, and deletes it. An unfinished drop comes first. The `stuck`
    /// volumes, whose drops have failed, are skipped.
    ///
    /// Errors: [`Error::Busy`] while another operation is freeing space or is using the volume.
    pub async fn choose_drop(&self, shortage: Shortage, stuck: &[BlobId]) -> Result<Option<Lvol>, Error> {
        let inner = &self.inner;
        inner.check_loaded()?;
        if let Some(dropped) =
            inner.state.borrow().blobs.values().find(|blob| blob.is_dropped() && !stuck.contains(&blob.id))
        {
            return Ok(Some(Lvol::new(inner, dropped)));
        }
        let is_needed = || shortage != Shortage::Expected || self.is_short_of_space();
        if !is_needed() {
            return Ok(None);
        }
        let survey = Survey::of(inner, stuck).await;
        let chosen = survey.choose(shortage).filter(|_| is_needed());
        let has_changed =
            |node: &Node| node.blob.locked.get() || node.blob.removed.get() || node.blob.drop_rank() != node.rank;
        if inner.deletions.get() > 0 || chosen.is_some_and(has_changed) {
            return Err(Error::Busy("another operation is changing the store's space".to_owned()));
        }
        chosen.iter().for_each(|node| node.blob.is_chosen.set(true));
        Ok(chosen.map(|node| Lvol::new(inner, &node.blob)))
    }
}
