//! Cluster maps, shared between the store's thread and the reactors.
//!
//! A [`Map`] has an [`Entry`] for each cluster of a volume. Inherited subclusters read from the [`Backing`]. Only the
//! store's thread modifies a map. Each reactor reads it through its own [`MapView`], which is lock-free unless the
//! table was replaced: a lookup loads one generation and one entry.
//!
//! # Invariants
//! * A map keeps its identity for the lifetime of the volume. Single entries change in place. Changing the size or
//!   backing, or exchanging whole maps (snapshot, deletion), replaces the table and increments the generation, which
//!   views detect.
//! * A reactor may write only to the valid subclusters of an entry that is not *guarded*. See [`MapView::writable`].
//! * A chunk of 512 entries (one extent page) takes 4 KiB from the time that one of its entries changes. A snapshot and a
//!   load store a sparse chunk in 8 bytes for each entry that is not a hole. A chunk of holes takes no memory except for
//!   its slot. Successive tables share chunks.
//! * The backing chain is acyclic; the store checks this before it links two maps.

use blobstore_format::{
    Entry,
    entry::{ALL, CLUSTER_LIMIT, SUBCLUSTERS, mask_of},
};
use std::{
    collections::HashSet,
    ops::Range,
    sync::{
        Arc, OnceLock, RwLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

/// Number of clusters per chunk. One chunk corresponds to one extent page.
pub const CHUNK: u64 = 512;

/// The bit that [`Entry::to_bits`] leaves free. It marks a guarded entry.
const GUARDED: u64 = 1 << 31;
/// Number of entries up to which a chunk is packed.
const PACKED_MAX: usize = 384;
/// Number of clusters that a search for data examines at a time.
const WINDOW: u64 = 64 * CHUNK;

/// The entries of a chunk that are not holes.
#[derive(Debug)]
struct Packed {
    present: [u64; CHUNK as usize / 64],
    entries: Box<[u64]>,
}

impl Packed {
    fn get(&self, index: usize) -> u64 {
        let word = self.present[index / 64];
        let bit = 1 << (index % 64);
        if word & bit == 0 {
            return 0;
        }
        let earlier: u32 = self.present[..index / 64].iter().map(|word| word.count_ones()).sum();
        self.entries[(earlier + (word & (bit - 1)).count_ones()) as usize]
    }
}

/// The entries of one chunk, as bits. `packed` is outdated once `dense` is set.
#[derive(Clone, Debug, Default)]
struct Slot {
    dense: OnceLock<Arc<[AtomicU64]>>,
    packed: Option<Arc<Packed>>,
}

impl Slot {
    /// Stores entries in the form that takes the least memory.
    fn of(bits: &[u64]) -> Self {
        let entries: Box<[u64]> = bits.iter().copied().filter(|bits| *bits != 0).collect();
        if entries.len() > PACKED_MAX.min(bits.len() * 3 / 4) {
            let dense: Arc<[AtomicU64]> = bits.iter().copied().map(AtomicU64::new).collect();
            return Self { dense: dense.into(), packed: None };
        }
        let mut present = [0; CHUNK as usize / 64];
        (0..bits.len()).filter(|index| bits[*index] != 0).for_each(|index| present[index / 64] |= 1 << (index % 64));
        Self { dense: OnceLock::new(), packed: (!entries.is_empty()).then(|| Arc::new(Packed { present, entries })) }
    }

    fn exists(&self) -> bool {
        self.dense.get().is_some() || self.packed.is_some()
    }

    #[inline]
    fn get(&self, index: usize) -> u64 {
        match self.dense.get() {
            Some(dense) => dense.get(index).map_or(0, |entry| entry.load(Ordering::Acquire)),
            None => self.packed.as_ref().map_or(0, |packed| packed.get(index)),
        }
    }

    /// Returns a slot of `len` entries that does not change with this one.
    fn copy(&self, len: usize) -> Self {
        if self.exists() {
            Self::of(&(0..len).map(|index| self.get(index)).collect::<Vec<_>>())
        } else {
            Self::default()
        }
    }
}

/// Where the data of a subcluster is. Its offset in a disk cluster is the same as in the volume's cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// In this cluster of the disk, which belongs to the volume.
    Own(u32),
    /// In this disk cluster, which belongs to an ancestor snapshot and must not be written.
    Ancestor(u32),
    /// On an external snapshot of SPDK at the end of the chain. Addax cannot read it.
    External,
    /// Unallocated; reads as zeroes.
    Zeroes,
}

impl Place {
    /// The disk cluster, regardless of its owner.
    pub fn cluster(self) -> Option<u32> {
        match self {
            Self::Own(at) | Self::Ancestor(at) => Some(at),
            Self::External | Self::Zeroes => None,
        }
    }
}

/// The data source for the holes of a map.
#[derive(Clone, Debug)]
pub enum Backing {
    /// Zeroes.
    Zeroes,
    /// The map of the parent snapshot.
    Parent(Arc<Map>),
    /// An external snapshot of SPDK, which Addax cannot read.
    External,
}

/// One version of a map: its size, chunks and backing.
#[derive(Debug)]
pub(crate) struct Table {
    clusters: u64,
    chunks: Box<[Slot]>,
    backing: Backing,
}

impl Table {
    pub(crate) fn new(clusters: u64, backing: Backing) -> Self {
        Self { clusters, chunks: (0..clusters.div_ceil(CHUNK)).map(|_| Slot::default()).collect(), backing }
    }

    /// Returns a table with the same entries and a different backing.
    pub(crate) fn with_backing(&self, backing: Backing) -> Self {
        Self { clusters: self.clusters, chunks: self.chunks.clone(), backing }
    }

    /// Returns a table with the same entries and backing, in which sparse chunks are packed.
    pub(crate) fn packed(&self) -> Self {
        let pack = |(n, slot): (usize, &Slot)| match slot.dense.get() {
            Some(dense) if dense.iter().filter(|entry| entry.load(Ordering::Relaxed) != 0).count() <= PACKED_MAX => {
                slot.copy(self.chunk_len(n))
            }
            _ => slot.clone(),
        };
        let chunks = self.chunks.iter().enumerate().map(pack).collect();
        Self { clusters: self.clusters, chunks, backing: self.backing.clone() }
    }

    /// Returns a table that is truncated, or extended with holes, to `clusters` clusters.
    pub(crate) fn resized(&self, clusters: u64) -> Self {
        let mut new = Self::new(clusters, self.backing.clone());
        for (n, from) in self.chunks.iter().enumerate().take(new.chunks.len()) {
            let len = new.chunk_len(n);
            new.chunks[n] = if self.chunk_len(n) == len { from.clone() } else { from.copy(len) };
        }
        new
    }

    /// Returns a new table with `entries` applied. This table is unchanged.
    pub(crate) fn patched(&self, entries: &[(u64, Entry)]) -> Self {
        let mut new = self.with_backing(self.backing.clone());
        let touched: HashSet<usize> = entries.iter().map(|(n, _)| (n / CHUNK) as usize).collect();
        for chunk in touched.into_iter().filter(|chunk| *chunk < self.chunks.len()) {
            new.chunks[chunk] = self.chunks[chunk].copy(self.chunk_len(chunk));
        }
        entries.iter().for_each(|(n, entry)| {
            new.set(*n, *entry);
        });
        new
    }

    /// Replaces the entries of one chunk. Excess entries are ignored, and missing ones are holes.
    pub(crate) fn load_chunk(&mut self, chunk: usize, entries: &[Entry]) {
        let bits = |index| entries.get(index).copied().map_or(0, Entry::to_bits);
        let slot = Slot::of(&(0..self.chunk_len(chunk)).map(bits).collect::<Vec<_>>());
        if let Some(place) = self.chunks.get_mut(chunk) {
            *place = slot;
        }
    }

    pub(crate) fn clusters(&self) -> u64 {
        self.clusters
    }

    pub(crate) fn backing(&self) -> &Backing {
        &self.backing
    }

    /// Number of chunks, which is the number of extent pages.
    pub(crate) fn chunk_count(&self) -> usize {
        self.chunks.len()
    }

    /// Number of entries of one chunk.
    pub(crate) fn chunk_len(&self, chunk: usize) -> usize {
        CHUNK.min(self.clusters.saturating_sub(chunk as u64 * CHUNK)) as usize
    }

    #[inline]
    fn bits(&self, cluster: u64) -> u64 {
        self.chunks.get((cluster / CHUNK) as usize).map_or(0, |slot| slot.get((cluster % CHUNK) as usize))
    }

    /// The entry of a cluster. It is a hole beyond the end.
    pub(crate) fn entry(&self, cluster: u64) -> Entry {
        Entry::from_bits(self.bits(cluster))
    }

    /// The disk cluster of an entry, or 0 if it has none.
    pub(crate) fn get(&self, cluster: u64) -> u32 {
        self.entry(cluster).cluster()
    }

    /// Sets an entry without a guard, and returns its previous value. Does nothing beyond the end of the table.
    pub(crate) fn set(&self, cluster: u64, to: impl Into<Entry>) -> Entry {
        self.swap(cluster, to.into().to_bits())
    }

    /// Like [`Self::set`], but the entry is guarded.
    pub(crate) fn set_guarded(&self, cluster: u64, to: Entry) -> Entry {
        self.swap(cluster, to.to_bits() | GUARDED)
    }

    pub(crate) fn unguard(&self, cluster: u64) {
        self.swap(cluster, self.bits(cluster) & !GUARDED);
    }

    fn swap(&self, cluster: u64, bits: u64) -> Entry {
        let old = self.bits(cluster);
        let chunk = (cluster / CHUNK) as usize;
        if old != bits
            && let Some(slot) = self.chunks.get(chunk)
        {
            let packed = |index| AtomicU64::new(slot.packed.as_ref().map_or(0, |packed| packed.get(index)));
            let dense = slot.dense.get_or_init(|| (0..self.chunk_len(chunk)).map(packed).collect());
            if let Some(entry) = dense.get((cluster % CHUNK) as usize) {
                entry.store(bits, Ordering::Release);
            }
        }
        Entry::from_bits(old)
    }

    /// The entries of one chunk, in order.
    pub(crate) fn chunk(&self, chunk: usize) -> Vec<Entry> {
        let Some(slot) = self.chunks.get(chunk) else { return Vec::new() };
        (0..self.chunk_len(chunk)).map(|index| Entry::from_bits(slot.get(index))).collect()
    }

    /// Whether the chunk has only holes.
    pub(crate) fn chunk_is_empty(&self, chunk: usize) -> bool {
        self.entries_in(chunk as u64 * CHUNK..(chunk as u64 + 1) * CHUNK).next().is_none()
    }

    /// The entries of a range that are not holes, ascending. A chunk that does not exist is skipped as a whole.
    fn entries_in(&self, range: Range<u64>) -> impl Iterator<Item = (u64, Entry)> + '_ {
        let start = range.start;
        let end = range.end.min(self.clusters);
        let chunks = (start / CHUNK..end.div_ceil(CHUNK)).map(|n| (n, &self.chunks[n as usize]));
        chunks.filter(|(_, slot)| slot.exists()).flat_map(move |(n, slot)| {
            (start.max(n * CHUNK)..end.min((n + 1) * CHUNK)).filter_map(|cluster| {
                let bits = slot.get((cluster % CHUNK) as usize);
                (bits != 0).then(|| (cluster, Entry::from_bits(bits)))
            })
        })
    }

    /// The entries from cluster `first` on that are not holes, ascending.
    pub(crate) fn entries(&self, first: u64) -> impl Iterator<Item = (u64, Entry)> + '_ {
        self.entries_in(first..self.clusters)
    }

    /// Every allocated cluster: (cluster of the volume, cluster of the disk), ascending.
    pub(crate) fn allocated(&self) -> impl Iterator<Item = (u64, u32)> + '_ {
        self.entries(0).map(|(n, entry)| (n, entry.cluster())).filter(|(_, at)| *at != 0)
    }
}

/// The cluster map of one volume.
#[derive(Debug)]
pub struct Map {
    generation: AtomicU64,
    table: RwLock<Arc<Table>>,
    records_checksums: AtomicBool,
    verifies_checksums: AtomicBool,
    /// Ascending, disjoint byte ranges.
    discarded: RwLock<Vec<Range<u64>>>,
}

impl Map {
    pub(crate) fn new(table: Table) -> Self {
        Self {
            generation: AtomicU64::new(0),
            table: RwLock::new(Arc::new(table)),
            records_checksums: AtomicBool::new(true),
            verifies_checksums: AtomicBool::new(true),
            discarded: RwLock::default(),
        }
    }

    /// Whether writes must record their checksums, if the store has any.
    #[inline]
    pub fn records_checksums(&self) -> bool {
        self.records_checksums.load(Ordering::Acquire)
    }

    /// Whether reads must be verified, if the store has checksums.
    #[inline]
    pub fn verifies_checksums(&self) -> bool {
        self.verifies_checksums.load(Ordering::Acquire)
    }

    pub(crate) fn set_checksums(&self, records: bool, verifies: bool) {
        self.records_checksums.store(records, Ordering::Release);
        self.verifies_checksums.store(verifies, Ordering::Release);
    }

    /// Returns the first byte of a range at which the recovery from a power loss has discarded a first write.
    ///
    /// Recovery cannot tell a write that never reached the disk from a flushed one that became corrupt, so the earlier content
    /// that such a block now has is unverified.
    pub fn first_discarded(&self, range: Range<u64>) -> Option<u64> {
        let discarded = self.discarded.read().unwrap_or_else(std::sync::PoisonError::into_inner);
        let next = discarded.get(discarded.partition_point(|one| one.end <= range.start))?;
        Some(next.start.max(range.start)).filter(|first| *first < range.end)
    }

    pub(crate) fn discarded(&self) -> Vec<Range<u64>> {
        self.discarded.read().unwrap_or_else(std::sync::PoisonError::into_inner).clone()
    }

    /// Replaces the byte ranges of [`Self::first_discarded`] in memory. See [`crate::Store::save_discarded`].
    pub fn set_discarded(&self, ranges: impl IntoIterator<Item = Range<u64>>) {
        *self.discarded.write().unwrap_or_else(std::sync::PoisonError::into_inner) = crate::lost::merged(ranges);
    }

    /// Creates a view for use by one thread.
    pub fn view(self: &Arc<Self>) -> MapView {
        let (generation, table) = self.snapshot();
        MapView { map: self.clone(), generation, table, parent: None }
    }

    /// Whether the chain of parents ends in an external snapshot.
    pub(crate) fn ends_in_external(&self) -> bool {
        let mut table = self.table();
        loop {
            table = match table.backing() {
                Backing::Zeroes => return false,
                Backing::External => return true,
                Backing::Parent(map) => map.table(),
            };
        }
    }

    pub(crate) fn table(&self) -> Arc<Table> {
        self.table.read().unwrap_or_else(|poisoned| poisoned.into_inner()).clone()
    }

    pub(crate) fn replace(&self, table: Table) {
        *self.table.write().unwrap_or_else(|poisoned| poisoned.into_inner()) = Arc::new(table);
        self.generation.fetch_add(1, Ordering::Release);
    }

    fn snapshot(&self) -> (u64, Arc<Table>) {
        // Load the generation first: a concurrent replacement then only causes one extra refresh.
        let generation = self.generation.load(Ordering::Acquire);
        (generation, self.table())
    }
}

/// A per-thread view of a map, created by [`Map::view`].
///
/// A lookup result stays valid while the engine counts the I/O as in flight (see [`crate::Hooks`]): the store waits for
/// such I/O before it reuses a cluster.
#[derive(Debug)]
pub struct MapView {
    map: Arc<Map>,
    generation: u64,
    table: Arc<Table>,
    parent: Option<Box<MapView>>,
}

impl MapView {
    /// Returns the volume's size in clusters.
    pub fn clusters(&mut self) -> u64 {
        self.refresh();
        self.table.clusters
    }

    /// Returns the volume's own entry. It is a hole beyond the end.
    pub fn entry(&mut self, cluster: u64) -> Entry {
        self.refresh();
        self.table.entry(cluster)
    }

    /// Returns the volume's own disk cluster if all of it may be read and written directly.
    #[inline]
    pub fn plain(&mut self, cluster: u64) -> Option<u32> {
        self.refresh();
        let bits = self.table.bits(cluster);
        (1..u64::from(CLUSTER_LIMIT)).contains(&bits).then_some(bits as u32)
    }

    /// Returns the volume's own disk cluster if these subclusters of it may be written directly. All other writes must go
    /// through [`crate::Lvol::write`].
    pub fn writable(&mut self, cluster: u64, subclusters: u32) -> Option<u32> {
        self.refresh();
        let bits = self.table.bits(cluster);
        let entry = Entry::from_bits(bits);
        (bits & GUARDED == 0 && entry.cluster() != 0 && subclusters & !entry.valid() == 0).then_some(entry.cluster())
    }

    /// Returns the location from which a subcluster is read, and how many subclusters from it on are known to share that
    /// location.
    pub fn locate(&mut self, cluster: u64, subcluster: u32) -> (Place, u32) {
        debug_assert!(subcluster < SUBCLUSTERS);
        let mut count = SUBCLUSTERS - subcluster;
        let mut stored: fn(u32) -> Place = Place::Own;
        let mut view = self;
        loop {
            view.refresh();
            let bits = view.table.bits(cluster);
            if bits != 0 {
                let entry = Entry::from_bits(bits);
                let valid = entry.valid() >> subcluster;
                let zeroes = entry.zeroes() >> subcluster;
                if valid & 1 != 0 {
                    return (stored(entry.cluster()), count.min(valid.trailing_ones()));
                }
                if zeroes & 1 != 0 {
                    return (Place::Zeroes, count.min(zeroes.trailing_ones()));
                }
                count = count.min((valid | zeroes).trailing_zeros());
            } else if cluster >= view.table.clusters {
                return (Place::Zeroes, count);
            }
            stored = Place::Ancestor;
            view = match view.behind() {
                Ok(view) => view,
                Err(place) => return (place, count),
            };
        }
    }

    /// Returns the subclusters whose location satisfies `is_wanted`.
    pub(crate) fn subclusters_in(&mut self, cluster: u64, mut is_wanted: impl FnMut(Place) -> bool) -> u32 {
        let mut found = 0;
        let mut first = 0;
        while first < SUBCLUSTERS {
            let (place, count) = self.locate(cluster, first);
            if is_wanted(place) {
                found |= mask_of(first..first + count);
            }
            first += count;
        }
        found
    }

    /// Returns the subclusters that this view and `other` read from different places of the disk.
    pub(crate) fn differences(&mut self, other: &mut Self, cluster: u64) -> u32 {
        let mut found = 0;
        let mut first = 0;
        while first < SUBCLUSTERS {
            let (mine, my_count) = self.locate(cluster, first);
            let (theirs, their_count) = other.locate(cluster, first);
            let end = first + my_count.min(their_count);
            if mine.cluster() != theirs.cluster() {
                found |= mask_of(first..end);
            }
            first = end;
        }
        found
    }

    /// Returns the subclusters that may hold data; the others read as zeroes. An external snapshot counts as data.
    pub fn data(&mut self, cluster: u64) -> u32 {
        self.subclusters_in(cluster, |place| place != Place::Zeroes)
    }

    /// Returns what [`Self::data`] would return if the volume's own entry were a hole.
    pub(crate) fn data_below(&mut self, cluster: u64) -> u32 {
        self.refresh();
        match self.behind() {
            Ok(parent) => parent.data(cluster),
            Err(Place::Zeroes) => 0,
            Err(_) => ALL,
        }
    }

    /// The first cluster of a range that has [data](Self::data); the clusters before it read as zeroes.
    ///
    /// Scanning a range that was never allocated costs one check per [`CHUNK`] clusters for each map in the chain.
    pub fn first_data(&mut self, range: Range<u64>) -> Option<u64> {
        let end = range.end.min(self.clusters());
        let mut start = range.start;
        while start < end {
            let mut until = end.min(start + WINDOW);
            if let Some(first) = self.first_entry(start..until) {
                until = until.min((first + 1).next_multiple_of(CHUNK));
                if let Some(found) = (first..until).find(|cluster| self.data(*cluster) != 0) {
                    return Some(found);
                }
            }
            start = until;
        }
        None
    }

    /// The first cluster of a range that is not a hole in the whole chain.
    fn first_entry(&mut self, range: Range<u64>) -> Option<u64> {
        let mut view = self;
        let mut end = range.end;
        let mut found = None;
        loop {
            view.refresh();
            end = end.min(view.table.clusters);
            if let Some((cluster, _)) = view.table.entries_in(range.start..end).next() {
                found = Some(cluster);
                end = cluster;
            }
            if matches!(view.table.backing(), Backing::External) && range.start < end {
                return Some(range.start);
            }
            let Ok(parent) = view.behind() else { return found };
            view = parent;
        }
    }

    /// Returns the parent's view or, if the chain ends here, the location that holes read from.
    fn behind(&mut self) -> Result<&mut MapView, Place> {
        match self.table.backing() {
            Backing::Zeroes => Err(Place::Zeroes),
            Backing::External => Err(Place::External),
            Backing::Parent(map) => Ok(self.parent.get_or_insert_with(|| Box::new(map.view()))),
        }
    }

    #[inline]
    fn refresh(&mut self) {
        if self.map.generation.load(Ordering::Acquire) != self.generation {
            (self.generation, self.table) = self.map.snapshot();
            self.parent = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holes_show_the_parent_up_to_its_end() {
        let parent = Arc::new(Map::new(Table::new(600, Backing::Zeroes)));
        parent.table().set(5, 50);
        parent.table().set(599, 60);
        let child = Arc::new(Map::new(Table::new(2000, Backing::Parent(parent.clone()))));
        child.table().set(1999, 70);
        let mut view = child.view();
        assert_eq!(view.locate(5, 0).0, Place::Ancestor(50));
        assert_eq!(view.locate(599, 0).0, Place::Ancestor(60));
        assert_eq!(view.locate(600, 0).0, Place::Zeroes);
        assert_eq!(view.locate(1999, 0).0, Place::Own(70));
        assert_eq!(view.locate(2000, 0).0, Place::Zeroes);
        assert_eq!(child.table().set(5, 51), Entry::HOLE);
        assert_eq!(view.locate(5, 0).0, Place::Own(51));
    }

    #[test]
    fn the_first_data_of_a_range_is_where_lookups_find_it() {
        for bottom in [Backing::Zeroes, Backing::External] {
            let mut backing = bottom.clone();
            // The middle map is the shortest, so it hides cluster 1500 of its parent.
            for (clusters, allocated) in [(2000, [511, 1500]), (1100, [512, 1099]), (5000, [700, 4999])] {
                let table = Table::new(clusters, backing);
                allocated.into_iter().for_each(|cluster| assert_eq!(table.set(cluster, 9), Entry::HOLE));
                backing = Backing::Parent(Arc::new(Map::new(table)));
            }
            let mut view = Arc::new(Map::new(Table::new(6000, backing))).view();
            let borders = [0, 2, 3, 511, 512, 513, 700, 701, 1099, 1100, 1501, 4999, 5000, 6000, 7000];
            for range in borders.into_iter().flat_map(|start| borders.map(|end| start..end)) {
                let expected = range.clone().find(|cluster| view.locate(*cluster, 0).0 != Place::Zeroes);
                assert_eq!(view.first_data(range.clone()), expected, "{range:?} over {bottom:?}");
            }
        }
    }

    #[test]
    fn a_view_notices_a_replaced_table_and_a_replaced_parent() {
        let parent = Arc::new(Map::new(Table::new(10, Backing::External)));
        let child = Arc::new(Map::new(Table::new(10, Backing::Parent(parent.clone()))));
        let mut view = child.view();
        assert_eq!(view.locate(3, 0).0, Place::External);
        assert!(child.ends_in_external());
        parent.replace(Table::new(10, Backing::Zeroes));
        assert_eq!(view.locate(3, 0).0, Place::Zeroes);
        child.replace(child.table().with_backing(Backing::Zeroes));
        assert!(!child.ends_in_external());
    }

    #[test]
    fn resizing_keeps_entries_and_their_chunks() {
        let table = Table::new(1000, Backing::Zeroes);
        for n in [0, 511, 512, 999] {
            table.set(n, n as u32 + 1);
        }
        let grown = table.resized(5000);
        assert_eq!(grown.allocated().collect::<Vec<_>>(), [(0, 1), (511, 512), (512, 513), (999, 1000)]);
        assert_eq!(grown.chunk(1).len(), 512);
        let cut = grown.resized(512);
        assert_eq!(cut.allocated().collect::<Vec<_>>(), [(0, 1), (511, 512)]);
        assert_eq!(cut.chunk_count(), 1);
        assert_eq!(Table::new(0, Backing::Zeroes).chunk_count(), 0);
    }

    #[test]
    fn subclusters_come_from_the_nearest_map_that_defines_them() {
        let parent = Table::new(1000, Backing::Zeroes);
        parent.set(700, Entry::stored(5, 0x00ff_ffff, false));
        parent.set(701, 6);
        let child = Arc::new(Map::new(Table::new(1000, Backing::Parent(Arc::new(Map::new(parent.packed()))))));
        child.table().set_guarded(700, Entry::stored(7, 0x0f0, false));
        child.table().set(701, Entry::zeroed(0xf));
        let mut view = child.view();
        let expected = [(Place::Ancestor(5), 4), (Place::Own(7), 4), (Place::Ancestor(5), 16), (Place::Zeroes, 8)];
        assert_eq!([0, 4, 8, 24].map(|subcluster| view.locate(700, subcluster)), expected);
        assert_eq!((view.data(701), view.data_below(701)), (!0xf, ALL));
        assert_eq!(view.writable(700, 0x010), None);
        child.table().unguard(700);
        assert_eq!((view.writable(700, 0x010), view.writable(700, 0x018), view.plain(700)), (Some(7), None, None));
        child.table().set(700, Entry::ZEROES);
        assert_eq!(view.first_data(0..1000), Some(701));
    }

    #[test]
    fn a_patched_table_leaves_the_old_one_alone() {
        let table = Table::new(2000, Backing::Zeroes);
        table.set(3, 7);
        table.set(600, 8);
        let new = table.patched(&[(3, Entry::HOLE), (4, 9.into()), (1999, 10.into())]);
        assert_eq!(new.allocated().collect::<Vec<_>>(), [(4, 9), (600, 8), (1999, 10)]);
        assert_eq!(table.allocated().collect::<Vec<_>>(), [(3, 7), (600, 8)]);
    }
}
