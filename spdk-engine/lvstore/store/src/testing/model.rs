//! Reference model of an lvstore.
//!
//! Each lvol has a parent and a map of unit -> (block -> tag of the last write). A *unit* is the granularity of
//! copy-on-write: a subcluster, or a whole cluster in the model's own tests. The model has no pages,
//! caches or ordering. Each block also records the values that it may have after a power loss: the last flushed one and
//! all later ones.
//!
//! [`Model::predict`] decides which calls must be rejected, and [`Model::apply`] executes the others. The caller
//! supplies names and IDs, so two models that receive the same calls are equal.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::pattern::Tag;
use crate::entry::SUBCLUSTERS;

/// Stable identifier of an lvol, independent of its name.
pub type VolId = u32;

/// A block's values: what is durable, and what was written since, each with the number of its acknowledgement.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cell {
    durable: Tag,
    later: Vec<(u64, Tag)>,
}

impl Cell {
    /// A block with this durable value.
    pub fn certain(tag: Tag) -> Self {
        Self { durable: tag, later: Vec::new() }
    }

    /// What reads see.
    pub fn latest(&self) -> Tag {
        self.later.last().map_or(self.durable, |(_, tag)| *tag)
    }

    /// Whether a power cut may leave this value.
    pub fn may_be(&self, tag: Tag) -> bool {
        self.durable == tag || self.later.iter().any(|(_, later)| *later == tag)
    }

    fn flushed(&mut self, up_to: u64) {
        if let Some(last) = self.later.iter().rposition(|(number, _)| *number <= up_to) {
            self.durable = self.later[last].1;
            self.later.drain(..=last);
        }
    }
}

/// The blocks of one unit, by their number within the lvol; those that are not listed are zero.
pub type Unit = BTreeMap<u64, Cell>;

/// The data source for an lvol's unallocated clusters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Parent {
    /// Zeroes.
    None,
    /// A snapshot.
    Vol(VolId),
}

/// One lvol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// Its name.
    pub name: String,
    /// Its size in clusters.
    pub clusters: u64,
    /// Whether clusters are allocated at their first write.
    pub thin: bool,
    /// Whether it rejects writes.
    pub read_only: bool,
    /// Its parent.
    pub parent: Parent,
    /// The units that it does not inherit.
    pub own: BTreeMap<u64, Unit>,
    /// Released units, which now read from the parent. Until the next flush, a power loss may restore their old
    /// content.
    pub given_back: BTreeMap<u64, Unit>,
    /// Attributes that were set, by name; each holds what [`attribute`] makes of the number.
    pub attributes: BTreeMap<String, u64>,
}

impl Volume {
    fn new(name: &str, clusters: u64, thin: bool, parent: Parent) -> Self {
        Self {
            name: name.to_owned(),
            clusters,
            thin,
            read_only: false,
            parent,
            own: BTreeMap::new(),
            given_back: BTreeMap::new(),
            attributes: BTreeMap::new(),
        }
    }
}

/// The value of an attribute: long enough that a few of them take more than one metadata page.
pub fn attribute(number: u64) -> Vec<u8> {
    let len = 200 + usize::try_from(number % 2500).unwrap_or(0);
    number.to_le_bytes().into_iter().cycle().take(len).collect()
}

/// Behavior of unmap on a clone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloneUnmap {
    /// Unallocated clusters keep showing the parent's data; allocated ones read as zeroes and stay allocated.
    KeepsParent,
    /// The range reads as zeroes.
    Zeroes,
}

/// Rules on which implementations may differ.
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    /// Unmap of a clone.
    pub clone_unmap: CloneUnmap,
}

/// One call, with everything named.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Call {
    /// A new lvol.
    Create {
        /// Its id.
        id: VolId,
        /// Its name.
        name: String,
        /// Clusters.
        clusters: u64,
        /// Thin or thick.
        thin: bool,
    },
    /// Writes `count` blocks from `first` on.
    Write {
        /// Where.
        vol: VolId,
        /// First block.
        first: u64,
        /// Blocks.
        count: u64,
        /// Tag of the written data.
        tag: Tag,
    },
    /// Writes zeroes.
    Zero {
        /// Where.
        vol: VolId,
        /// First block.
        first: u64,
        /// Blocks.
        count: u64,
    },
    /// Deallocates.
    Unmap {
        /// Where.
        vol: VolId,
        /// First block.
        first: u64,
        /// Blocks.
        count: u64,
    },
    /// Makes what was acknowledged durable.
    Flush {
        /// By which lvol.
        vol: VolId,
    },
    /// A snapshot.
    Snapshot {
        /// Of which lvol.
        vol: VolId,
        /// The snapshot's id.
        id: VolId,
        /// Its name.
        name: String,
    },
    /// A clone.
    Clone {
        /// Of which snapshot.
        vol: VolId,
        /// The clone's id.
        id: VolId,
        /// Its name.
        name: String,
    },
    /// Removes an lvol.
    Delete {
        /// Which.
        vol: VolId,
    },
    /// Changes a size.
    Resize {
        /// Of which lvol.
        vol: VolId,
        /// Clusters.
        clusters: u64,
    },
    /// Copies the data of all ancestors and removes the parent.
    Flatten {
        /// Which lvol.
        vol: VolId,
    },
    /// Renames.
    Rename {
        /// Which lvol.
        vol: VolId,
        /// The new name.
        name: String,
    },
    /// Makes read-only.
    ReadOnly {
        /// Which lvol.
        vol: VolId,
    },
    /// Changes an lvol's parent while preserving its content.
    Rebase {
        /// Which lvol.
        vol: VolId,
        /// Which snapshot.
        parent: VolId,
    },
    /// Sets a user attribute.
    Attribute {
        /// Of which lvol.
        vol: VolId,
        /// Its name.
        name: String,
        /// Seed of its value.
        number: u64,
    },
}

impl Call {
    /// Whether it reads or changes data only.
    pub fn is_io(&self) -> bool {
        matches!(self, Self::Write { .. } | Self::Zero { .. } | Self::Unmap { .. } | Self::Flush { .. })
    }

    /// The blocks that it changes: lvol, first, count, tag of what is there afterwards.
    pub fn blocks(&self) -> Option<(VolId, u64, u64, Tag)> {
        match self {
            Self::Write { vol, first, count, tag } => Some((*vol, *first, *count, *tag)),
            Self::Zero { vol, first, count } | Self::Unmap { vol, first, count } => Some((*vol, *first, *count, 0)),
            _ => None,
        }
    }
}

/// Why a call is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// The name is taken.
    Exists,
    /// The lvol is read-only.
    ReadOnly,
    /// The lvol is writable and therefore not a snapshot.
    NotSnapshot,
    /// Others depend on it.
    HasClones,
    /// Thick, other size, or already so.
    Unfit,
}

/// Expected outcome of a call, given enough space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prediction {
    /// It succeeds.
    Succeeds,
    /// It is rejected and changes nothing.
    Refused(Refusal),
    /// Implementations differ; if it succeeds it does what [`Model::apply`] does.
    Open,
}

/// Everything in a store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Model {
    /// Blocks in a cluster.
    pub blocks_per_cluster: u64,
    /// Units in a cluster.
    pub units_per_cluster: u64,
    /// The lvols.
    pub volumes: BTreeMap<VolId, Volume>,
    acknowledged: u64,
    clone_unmap_zeroes: bool,
}

impl Model {
    /// An empty store.
    pub fn new(blocks_per_cluster: u64, rules: Rules) -> Self {
        Self {
            blocks_per_cluster,
            units_per_cluster: 1,
            volumes: BTreeMap::new(),
            acknowledged: 0,
            clone_unmap_zeroes: rules.clone_unmap == CloneUnmap::Zeroes,
        }
    }

    /// Makes subclusters the units of an empty model.
    pub fn use_subclusters(&mut self) {
        self.units_per_cluster = SUBCLUSTERS.into();
    }

    /// Blocks in a unit.
    pub fn blocks_per_unit(&self) -> u64 {
        self.blocks_per_cluster / self.units_per_cluster
    }

    /// The blocks of a unit.
    pub fn blocks_of(&self, unit: u64) -> Range<u64> {
        unit * self.blocks_per_unit()..(unit + 1) * self.blocks_per_unit()
    }

    /// The size of an lvol in units.
    fn units(&self, vol: VolId) -> u64 {
        self.volumes.get(&vol).map_or(0, |v| v.clusters * self.units_per_cluster)
    }

    /// The values that a block may have.
    pub fn cell(&self, vol: VolId, block: u64) -> Cell {
        let cluster = block / self.blocks_per_cluster;
        let unit = block / self.blocks_per_unit();
        let mut at = vol;
        loop {
            let Some(volume) = self.volumes.get(&at) else { return Cell::default() };
            if cluster >= volume.clusters {
                return Cell::default();
            }
            if let Some(own) = volume.own.get(&unit) {
                return own.get(&block).cloned().unwrap_or_default();
            }
            if let Some(was) = volume.given_back.get(&unit) {
                return was.get(&block).cloned().unwrap_or_default();
            }
            match volume.parent {
                Parent::None => return Cell::default(),
                Parent::Vol(parent) => at = parent,
            }
        }
    }

    /// The lvol that owns the unit that `vol` reads.
    fn holder(&self, vol: VolId, unit: u64) -> Option<VolId> {
        let mut at = vol;
        loop {
            let volume = self.volumes.get(&at).filter(|_| unit < self.units(at))?;
            if volume.own.contains_key(&unit) {
                return Some(at);
            }
            let Parent::Vol(parent) = volume.parent else { return None };
            at = parent;
        }
    }

    /// The clones of a snapshot.
    pub fn clones(&self, vol: VolId) -> Vec<VolId> {
        self.volumes.iter().filter(|(_, v)| v.parent == Parent::Vol(vol)).map(|(id, _)| *id).collect()
    }

    /// The lvol of a name.
    pub fn by_name(&self, name: &str) -> Option<VolId> {
        self.volumes.iter().find(|(_, volume)| volume.name == name).map(|(id, _)| *id)
    }

    /// Clusters that a call may allocate at most.
    pub fn clusters_needed(&self, call: &Call) -> u64 {
        let of = |vol: &VolId| self.volumes.get(vol);
        // A subcluster that an lvol does not inherit may be zero without having a cluster.
        let has_subclusters = self.units_per_cluster > 1;
        let holes = |vol: &VolId, clusters: Range<u64>| {
            of(vol).map_or(0, |v| clusters.filter(|n| has_subclusters || !v.own.contains_key(n)).count() as u64)
        };
        let all_holes = |vol: &VolId| holes(vol, 0..of(vol).map_or(0, |v| v.clusters));
        match call {
            Call::Create { clusters, thin: false, .. } => *clusters,
            Call::Write { vol, first, count, .. }
            | Call::Zero { vol, first, count }
            | Call::Unmap { vol, first, count } => {
                holes(vol, first / self.blocks_per_cluster..(first + count).div_ceil(self.blocks_per_cluster))
            }
            Call::Resize { vol, clusters } => {
                of(vol).map_or(0, |v| if v.thin { 0 } else { clusters.saturating_sub(v.clusters) })
            }
            Call::Flatten { vol } | Call::Rebase { vol, .. } => all_holes(vol),
            _ => 0,
        }
    }

    /// Returns the expected outcome of a call, given enough space.
    pub fn predict(&self, call: &Call) -> Prediction {
        let judged = match call {
            Call::Create { name, .. } => self.name_is_free(name),
            Call::Write { vol, .. } | Call::Zero { vol, .. } | Call::Unmap { vol, .. } => self.writable(*vol),
            Call::Flush { .. } | Call::ReadOnly { .. } => Ok(()),
            Call::Attribute { vol, .. } if self.is_read_only(*vol) => return Prediction::Open,
            Call::Attribute { .. } => Ok(()),
            Call::Snapshot { vol, name, .. } => self.name_is_free(name).and_then(|()| self.writable(*vol)),
            Call::Clone { vol, name, .. } => self.name_is_free(name).and_then(|()| self.is_snapshot(*vol)),
            Call::Delete { vol } if self.clones(*vol).len() > 1 => Err(Refusal::HasClones),
            Call::Delete { .. } => Ok(()),
            Call::Resize { vol, .. } => self.writable(*vol),
            Call::Flatten { .. } => Ok(()),
            Call::Rename { vol, name } if self.by_name(name) == Some(*vol) => {
                return if self.is_read_only(*vol) { Prediction::Open } else { Prediction::Succeeds };
            }
            Call::Rename { vol, name } => self.writable(*vol).and_then(|()| self.name_is_free(name)),
            Call::Rebase { vol, parent } => self.may_rebase(*vol, *parent),
        };
        judged.map_or_else(Prediction::Refused, |()| Prediction::Succeeds)
    }

    fn is_read_only(&self, vol: VolId) -> bool {
        self.volumes.get(&vol).is_some_and(|v| v.read_only)
    }

    fn name_is_free(&self, name: &str) -> Result<(), Refusal> {
        if self.by_name(name).is_some() { Err(Refusal::Exists) } else { Ok(()) }
    }

    fn writable(&self, vol: VolId) -> Result<(), Refusal> {
        if self.is_read_only(vol) { Err(Refusal::ReadOnly) } else { Ok(()) }
    }

    fn is_snapshot(&self, vol: VolId) -> Result<(), Refusal> {
        if self.is_read_only(vol) { Ok(()) } else { Err(Refusal::NotSnapshot) }
    }

    fn may_rebase(&self, vol: VolId, parent: VolId) -> Result<(), Refusal> {
        let (Some(v), Some(p)) = (self.volumes.get(&vol), self.volumes.get(&parent)) else {
            return Err(Refusal::Unfit);
        };
        let fits =
            v.thin && p.read_only && p.clusters <= v.clusters && v.parent != Parent::Vol(parent) && vol != parent;
        if fits && !self.is_above(vol, parent) { Ok(()) } else { Err(Refusal::Unfit) }
    }

    /// Whether `vol` is in the chain of parents of `below`.
    pub fn is_above(&self, vol: VolId, below: VolId) -> bool {
        let mut at = below;
        while let Some(Parent::Vol(parent)) = self.volumes.get(&at).map(|v| v.parent) {
            if parent == vol {
                return true;
            }
            at = parent;
        }
        false
    }

    /// Whether a call may change what `vol` inherits. As in SPDK, removing a snapshot from a chain reveals the data beyond
    /// the end of that snapshot.
    pub fn changes_inherited(&self, call: &Call, vol: VolId) -> bool {
        let parent = |of: &VolId| self.volumes.get(of).map_or(Parent::None, |v| v.parent);
        let is_shorter_than_parent = |of: &VolId| match parent(of) {
            Parent::None => false,
            Parent::Vol(parent) => self.units(*of) < self.units(parent),
        };
        let depends_on = |of: &VolId| *of == vol || self.is_above(*of, vol);
        match call {
            Call::Delete { vol: of } => depends_on(of) && is_shorter_than_parent(of),
            _ => false,
        }
    }

    /// Applies a call that [`Model::predict`] allows.
    pub fn apply(&mut self, call: &Call) {
        self.acknowledged += 1;
        if matches!(call, Call::Delete { .. }) {
            // Released units would hide the new inherited content. The store has flushed their release.
            self.volumes.values_mut().for_each(|volume| volume.given_back.clear());
        }
        match call {
            Call::Create { id, name, clusters, thin } => {
                let mut volume = Volume::new(name, *clusters, *thin, Parent::None);
                if !thin {
                    volume.own = (0..clusters * self.units_per_cluster).map(|unit| (unit, Unit::new())).collect();
                }
                self.volumes.insert(*id, volume);
            }
            Call::Write { vol, first, count, tag } => self.write(*vol, *first, *count, *tag),
            Call::Zero { vol, first, count } => self.write(*vol, *first, *count, 0),
            Call::Unmap { vol, first, count } => self.unmap(*vol, *first, *count),
            Call::Flush { .. } => {
                let now = self.flush_begins();
                self.flush_ends(now);
            }
            Call::Snapshot { vol, id, name } => self.snapshot(*vol, *id, name),
            Call::Clone { vol, id, name } => {
                let clusters = self.volumes.get(vol).map_or(0, |v| v.clusters);
                self.volumes.insert(*id, Volume::new(name, clusters, true, Parent::Vol(*vol)));
            }
            Call::Delete { vol } => self.delete(*vol),
            Call::Resize { vol, clusters } => self.resize(*vol, *clusters),
            Call::Rename { vol, name } => self.change(*vol, |v| v.name.clone_from(name)),
            Call::ReadOnly { vol } => self.change(*vol, |v| v.read_only = true),
            Call::Rebase { vol, parent } => self.rebase(*vol, Some(*parent)),
            Call::Flatten { vol } => self.rebase(*vol, None),
            Call::Attribute { vol, name, number } => {
                self.change(*vol, |v| {
                    v.attributes.insert(name.clone(), *number);
                });
            }
        }
    }

    /// What was acknowledged so far will be durable when the flush that begins now has ended.
    pub fn flush_begins(&self) -> u64 {
        self.acknowledged
    }

    /// A flush ended: everything acknowledged before it began is durable.
    pub fn flush_ends(&mut self, began: u64) {
        for volume in self.volumes.values_mut() {
            let units = volume.own.values_mut().chain(volume.given_back.values_mut());
            for cell in units.flat_map(BTreeMap::values_mut) {
                cell.flushed(began);
            }
            volume.given_back.retain(|_, unit| unit.values().any(|cell| *cell != Cell::default()));
        }
    }

    /// Records the observed content of the blocks from `first` on, after a partially failed write.
    pub fn settle(&mut self, vol: VolId, first: u64, found: &[Tag]) {
        self.acknowledged += 1;
        for (block, tag) in (first..).zip(found) {
            if self.cell(vol, block).latest() != *tag {
                self.write(vol, block, 1, *tag);
            }
        }
    }

    /// Adopts the units that an lvol actually defines. The store decides when to fill a hole and when to free zeroes.
    ///
    /// # Errors
    /// If that would change the visible content.
    pub fn take_allocation(&mut self, vol: VolId, own: &BTreeSet<u64>) -> Result<(), String> {
        if self.volumes.get(&vol).is_some_and(|volume| volume.own.keys().eq(own)) {
            return Ok(());
        }
        for unit in own {
            self.allocate(vol, *unit);
        }
        let Some(volume) = self.volumes.get(&vol) else { return Ok(()) };
        let missing: Vec<u64> = volume.own.keys().copied().filter(|unit| !own.contains(unit)).collect();
        let thick = !volume.thin;
        for unit in missing {
            let mut was = None;
            self.change(vol, |v| was = v.own.remove(&unit));
            let was = was.unwrap_or_default();
            let before = |block: u64| was.get(&block).map_or(0, Cell::latest);
            if thick || self.blocks_of(unit).any(|block| before(block) != self.cell(vol, block).latest()) {
                return Err(format!("unit {unit} of lvol {vol} is missing from its map"));
            }
            self.change(vol, |v| drop(v.given_back.insert(unit, was)));
        }
        Ok(())
    }

    fn change(&mut self, vol: VolId, change: impl FnOnce(&mut Volume)) {
        if let Some(volume) = self.volumes.get_mut(&vol) {
            change(volume);
        }
    }

    /// The content of a unit after copy-on-write.
    fn copied(&self, vol: VolId, unit: u64) -> Unit {
        let cells = self.blocks_of(unit).map(|block| (block, self.cell(vol, block)));
        cells.filter(|(_, cell)| *cell != Cell::default()).collect()
    }

    fn allocate(&mut self, vol: VolId, unit: u64) {
        if self.volumes.get(&vol).is_some_and(|v| !v.own.contains_key(&unit)) {
            let content = self.copied(vol, unit);
            self.change(vol, |v| {
                v.given_back.remove(&unit);
                v.own.insert(unit, content);
            });
        }
    }

    fn write(&mut self, vol: VolId, first: u64, count: u64, tag: Tag) {
        let number = self.acknowledged;
        for block in first..first + count {
            let unit = block / self.blocks_per_unit();
            self.allocate(vol, unit);
            self.change(vol, |v| {
                if let Some(own) = v.own.get_mut(&unit) {
                    own.entry(block).or_default().later.push((number, tag));
                }
            });
        }
    }

    fn unmap(&mut self, vol: VolId, first: u64, count: u64) {
        let Some(volume) = self.volumes.get(&vol) else { return };
        let keeps_parent = volume.parent != Parent::None && !self.clone_unmap_zeroes;
        let releases = volume.thin && volume.parent == Parent::None;
        let size = self.blocks_per_unit();
        for unit in first / size..(first + count).div_ceil(size) {
            let from = first.max(unit * size);
            let to = (first + count).min((unit + 1) * size);
            let owned = self.volumes.get(&vol).is_some_and(|v| v.own.contains_key(&unit));
            if owned || !(keeps_parent || releases) {
                self.write(vol, from, to - from, 0);
            }
            if releases && to - from == size {
                self.change(vol, |v| {
                    if let Some(was) = v.own.remove(&unit) {
                        v.given_back.insert(unit, was);
                    }
                });
            }
        }
    }

    fn rebase(&mut self, vol: VolId, parent: Option<VolId>) {
        for unit in 0..self.units(vol) {
            if self.holder(vol, unit) != parent.and_then(|parent| self.holder(parent, unit)) {
                self.allocate(vol, unit);
            }
        }
        self.change(vol, |v| v.parent = parent.map_or(Parent::None, Parent::Vol));
    }

    fn snapshot(&mut self, vol: VolId, id: VolId, name: &str) {
        let Some(original) = self.volumes.get_mut(&vol) else { return };
        let mut snapshot = original.clone();
        snapshot.name = name.to_owned();
        snapshot.read_only = true;
        snapshot.attributes.clear();
        original.own.clear();
        original.given_back.clear();
        original.thin = true;
        original.parent = Parent::Vol(id);
        self.volumes.insert(id, snapshot);
    }

    fn delete(&mut self, vol: VolId) {
        let clones = self.clones(vol);
        let Some(removed) = self.volumes.remove(&vol) else { return };
        if let Some(clone) = clones.first() {
            let kept = self.units(*clone);
            self.change(*clone, |v| {
                for (unit, content) in removed.own.into_iter().filter(|(unit, _)| *unit < kept) {
                    v.own.entry(unit).or_insert(content);
                }
                v.parent = removed.parent;
            });
        }
    }

    fn resize(&mut self, vol: VolId, clusters: u64) {
        let old = self.units(vol);
        let new = clusters * self.units_per_cluster;
        self.change(vol, |v| {
            if !v.thin {
                v.own.extend((old..new).map(|unit| (unit, Unit::new())));
            }
            v.own.split_off(&new);
            v.given_back.split_off(&new);
            v.clusters = clusters;
        });
    }
}
