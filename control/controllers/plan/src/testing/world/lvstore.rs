//! A modeled disk: a tree of lvols that are sets of clusters, and the real [`Ledger`] that admits requests for it.
//!
//! Sizes are exaggerated. A cluster has 1 GiB, and the metadata of a snapshot can take half as much, so that a few lvols fill a disk.
//!
//! *Invariant.* An allocation fails only after every droppable lvol has been dropped. Drops do not involve the ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use addax_api::space::{self, DropRank, GrantId, Ledger, Request, Reservation};

use super::GIB;
use crate::injected::Bug;

/// The version of the data in each cluster. A cluster with the version [`TRIMMED`] takes no space, and hides its ancestors' data.
pub(super) type Clusters = BTreeMap<i64, u32>;
pub(super) const TRIMMED: u32 = 0;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Head,
    /// The metadata area, which includes the pages of the head.
    Meta,
    Snapshot(String),
    /// An unfinished copy of a snapshot.
    Part,
    /// The head from before a revert.
    Former,
    /// A deleted lvol, which stays while it has several children.
    Deleted,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Lvol {
    pub(super) replica: String,
    pub(super) role: Role,
    pub(super) parent: Option<String>,
    pub(super) clusters: Clusters,
    pub(super) rank: u32,
}

impl Lvol {
    pub(super) fn new(replica: &str, role: Role, parent: Option<String>, rank: u32) -> Self {
        Self { replica: replica.to_owned(), role, parent, clusters: Clusters::new(), rank }
    }

    pub(super) fn allocated(&self) -> i64 {
        bytes(&self.clusters)
    }
}

/// Returns the space that the clusters take.
pub(super) fn bytes(clusters: &Clusters) -> i64 {
    clusters.values().filter(|version| **version != TRIMMED).count() as i64 * GIB
}

/// Returns the writes and trims that turn the contents `old` into `new`.
pub(super) fn difference(old: &Clusters, new: &Clusters) -> Clusters {
    let version = |of: &Clusters, index: &i64| of.get(index).copied().unwrap_or(TRIMMED);
    let changed = old.keys().chain(new.keys()).filter(|index| version(old, index) != version(new, index));
    changed.map(|index| (*index, version(new, index))).collect()
}

/// Returns the name of one of a replica's lvols other than its head, which is named like the replica.
pub(super) fn lvol_name(replica: &str, suffix: &str) -> String {
    format!("{replica}-lvol-{suffix}")
}

/// The lvols of a disk. Sizes are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Store {
    pub(super) capacity: i64,
    /// Size of the metadata of a snapshot.
    pub(super) page: i64,
    /// Space that other files use in the file system under the disk.
    pub(super) filler: i64,
    pub(super) lvols: BTreeMap<String, Lvol>,
    /// The replicas and UUIDs of the snapshots that were dropped, until the world has taken note.
    pub(super) dropped: Vec<(String, String)>,
}

impl Store {
    pub(super) fn allocated(&self) -> i64 {
        self.lvols.values().map(Lvol::allocated).sum()
    }

    pub(super) fn pages(&self, lvol: &Lvol) -> i64 {
        if matches!(lvol.role, Role::Head | Role::Meta) { 0 } else { self.page }
    }

    pub(super) fn used(&self) -> i64 {
        self.lvols.values().map(|lvol| lvol.allocated() + self.pages(lvol)).sum()
    }

    pub(super) fn free(&self) -> i64 {
        self.capacity - self.used() - self.filler
    }

    pub(super) fn children<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a String, &'a Lvol)> {
        self.lvols.iter().filter(move |(_, lvol)| lvol.parent.as_deref() == Some(name))
    }

    /// Returns the names of an lvol and of its ancestors, nearest first.
    pub(super) fn chain<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        std::iter::successors(Some(name), |child| self.lvols[*child].parent.as_deref())
    }

    fn overlay<'a>(&self, chain: impl Iterator<Item = &'a str>) -> Clusters {
        let mut all = Clusters::new();
        for (index, version) in chain.flat_map(|name| &self.lvols[name].clusters) {
            all.entry(*index).or_insert(*version);
        }
        all
    }

    /// Returns what a reader of the lvol sees.
    pub(super) fn contents(&self, name: &str) -> Clusters {
        self.overlay(self.chain(name))
    }

    /// Whether the lvol or one of its descendants is guaranteed.
    fn is_anchored(&self, name: &str) -> bool {
        self.lvols[name].rank == 0 || self.children(name).any(|(child, _)| self.is_anchored(child))
    }

    pub(super) fn is_droppable(&self, name: &str) -> bool {
        self.lvols[name].rank != 0 && self.children(name).filter(|(child, _)| self.is_anchored(child)).count() <= 1
    }

    fn exclusive(&self, name: &str) -> i64 {
        let mut own = self.lvols[name].clusters.clone();
        match self.children(name).collect::<Vec<_>>()[..] {
            [] => {}
            [(_, child)] => own.retain(|index, _| child.clusters.contains_key(index)),
            _ => own.clear(),
        }
        bytes(&own)
    }

    /// Lists the lvols as the data plane does.
    pub(super) fn list(&self) -> Vec<space::Lvol> {
        let describe = |(name, lvol): (&String, &Lvol)| {
            let merged = self.chain(name).skip(1).take_while(|ancestor| self.is_droppable(ancestor));
            space::Lvol {
                name: name.clone(),
                parent: lvol.parent.clone(),
                allocated: lvol.allocated(),
                held: bytes(&self.overlay(std::iter::once(name.as_str()).chain(merged))),
                exclusive: if Bug::FreesAllocated.is_enabled() { lvol.allocated() } else { self.exclusive(name) },
                metadata: if Bug::PagesAreFree.is_enabled() { 0 } else { self.page },
                is_droppable: self.is_droppable(name),
            }
        };
        self.lvols.iter().map(describe).collect()
    }

    /// Removes an lvol by merging it into its child. Returns false if it has several children.
    pub(super) fn merge(&mut self, name: &str) -> bool {
        let children: Vec<String> = self.children(name).map(|(child, _)| child.clone()).collect();
        if children.len() > 1 {
            return false;
        }
        let mut gone = self.lvols.remove(name).unwrap();
        if let Some(child) = children.first().and_then(|child| self.lvols.get_mut(child)) {
            gone.clusters.append(&mut child.clusters);
            child.clusters = gone.clusters;
            child.parent = gone.parent;
        }
        true
    }

    /// Deletes the chosen lvols, and those that were retained only for them.
    pub(super) fn delete(&mut self, is_chosen: impl Fn(&str, &Lvol) -> bool) {
        let chosen = self.lvols.iter_mut().filter(|(name, lvol)| is_chosen(name, lvol));
        chosen.for_each(|(_, lvol)| lvol.role = Role::Deleted);
        loop {
            let deleted = self.lvols.iter().filter(|(_, lvol)| lvol.role == Role::Deleted);
            let deleted: Vec<String> = deleted.map(|(name, _)| name.clone()).collect();
            if !deleted.iter().any(|name| self.merge(name)) {
                return;
            }
        }
    }

    /// Drops the lvol of the lowest rank, preferring those that free clusters. Returns false if none is droppable.
    pub(super) fn drop_one(&mut self) -> bool {
        let can_go = |name: &&String| self.is_droppable(name) && self.children(name).count() <= 1;
        let order = |name: &&String| (self.exclusive(name) == 0, self.lvols[*name].rank, self.chain(name).count());
        let Some(name) = self.lvols.keys().filter(can_go).min_by_key(order).cloned() else { return false };
        if let Lvol { replica, role: Role::Snapshot(uuid), .. } = &self.lvols[&name] {
            self.dropped.push((replica.clone(), uuid.clone()));
        }
        self.merge(&name)
    }

    /// Drops lvols until `bytes` are free. Returns whether they are.
    pub(super) fn make_room(&mut self, bytes: i64) -> bool {
        while self.free() < bytes && self.drop_one() {}
        self.free() >= bytes
    }

    /// Writes and trims clusters as far as the space allows. Returns false if it runs out, or if the lvol itself is dropped.
    pub(super) fn write(&mut self, name: &str, clusters: &Clusters) -> bool {
        let mut free = self.free();
        for (index, version) in clusters {
            loop {
                let Some(lvol) = self.lvols.get_mut(name) else { return false };
                let had = lvol.clusters.get(index).is_some_and(|old| *old != TRIMMED);
                let need = (i64::from(*version != TRIMMED) - i64::from(had)) * GIB;
                if need <= free.max(0) {
                    lvol.clusters.insert(*index, *version);
                    free -= need;
                    break;
                }
                if !self.drop_one() {
                    return false;
                }
                free = self.free();
            }
        }
        true
    }

    /// Moves the data of a replica's head into a new snapshot.
    pub(super) fn snapshot(&mut self, replica: &str, uuid: &str, rank: u32) {
        assert!(self.make_room(self.page), "rule 41: a write of metadata fails for {replica}");
        let name = lvol_name(replica, uuid);
        let head = self.lvols.get_mut(replica).unwrap();
        let parent = head.parent.replace(name.clone());
        let clusters = std::mem::take(&mut head.clusters);
        self.lvols.insert(name, Lvol { clusters, ..Lvol::new(replica, Role::Snapshot(uuid.to_owned()), parent, rank) });
    }

    /// Gives a replica a new head on one of its snapshots, which becomes guaranteed.
    pub(super) fn revert(&mut self, replica: &str, uuid: &str) {
        self.delete(|_, lvol| lvol.replica == replica && lvol.role == Role::Former);
        let parent = lvol_name(replica, uuid);
        self.lvols.get_mut(&parent).unwrap().rank = 0;
        let former = self.lvols.insert(replica.to_owned(), Lvol::new(replica, Role::Head, Some(parent), 0)).unwrap();
        let rank = if Bug::FormerHeadIsKept.is_enabled() { 0 } else { DropRank::LastResort as u32 };
        self.lvols.insert(lvol_name(replica, "former"), Lvol { role: Role::Former, rank, ..former });
        self.make_room(0);
    }
}

/// A disk, and what its agent knows about it.
#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    pub(super) store: Store,
    pub(super) ledger: Ledger,
    /// The records of its replicas.
    pub(super) records: BTreeMap<String, Reservation>,
    /// The agent's monotonic clock.
    pub(super) now: Duration,
    /// Replicas whose lvols may have to be rebased.
    pub(super) untidy: BTreeSet<String>,
}

impl Disk {
    pub(super) fn admit(&mut self, request: Request<'_>) -> Result<GrantId, &'static str> {
        self.ledger.admit(&self.store.list(), self.now, self.now, request).map_err(|_| super::space::NO_SPACE)
    }

    pub(super) fn release(&mut self, grant: GrantId) {
        self.ledger.release(grant, self.now);
        self.now += Duration::from_nanos(1);
    }

    /// Admits a request whose operation ends before the next listing.
    pub(super) fn admit_briefly(&mut self, request: Request<'_>) -> Result<(), &'static str> {
        self.admit(request).map(|grant| self.release(grant))
    }

    pub(super) fn account(&self) -> space::Account {
        self.ledger.account(&self.store.list(), self.now, self.now)
    }

    /// Changes the record of a replica, if it exists.
    pub(super) fn edit(&mut self, replica: &str, change: impl FnOnce(&mut Reservation)) {
        if let Some(record) = self.records.get_mut(replica) {
            change(record);
            self.ledger.record(replica, record.clone());
        }
    }

    /// Creates a replica with an empty head, or expands it.
    pub(super) fn create(&mut self, replica: &str, size: i64, parent: Option<String>) {
        if !self.records.contains_key(replica) {
            let meta = lvol_name(replica, "meta");
            self.store.lvols.insert(replica.to_owned(), Lvol::new(replica, Role::Head, parent, 0));
            if self.ledger.cluster > 0 {
                self.store.lvols.insert(meta.clone(), Lvol::new(replica, Role::Meta, None, 0));
                assert!(self.store.write(&meta, &[(0, 1)].into()), "rule 41: a write of metadata fails for {replica}");
            }
            let prefixes = vec![lvol_name(replica, "")];
            let record = Reservation { head: replica.to_owned(), meta, prefixes, ..Reservation::default() };
            self.records.insert(replica.to_owned(), record);
        }
        self.edit(replica, |record| record.size = record.size.max(size));
    }

    pub(super) fn erase(&mut self, replica: &str) {
        self.store.delete(|_, lvol| lvol.replica == replica);
        self.records.remove(replica);
        self.ledger.forget(replica);
        self.untidy.remove(replica);
    }

    /// Gives an lvol another parent without changing its contents. Returns false if that has to wait.
    pub(super) fn rebase(&mut self, name: &str, parent: &str) -> bool {
        let store = &self.store;
        let lvol = store.lvols[name].clone();
        let has_guaranteed_child = store.children(parent).any(|(_, child)| child.rank == 0);
        let makes_fork = store.lvols[parent].rank != 0 && lvol.rank == 0 && has_guaranteed_child;
        if makes_fork || store.chain(parent).any(|ancestor| ancestor == name) {
            return false;
        }
        let clusters = difference(&store.contents(parent), &store.contents(name));
        let mut copied = clusters.clone();
        copied.retain(|index, _| !lvol.clusters.contains_key(index));
        let growth = bytes(&copied);
        let is_charged = lvol.role != Role::Head && growth > 0;
        if growth > store.free()
            || (is_charged && self.admit_briefly(Request::Growth(&lvol.replica, growth.unsigned_abs())).is_err())
        {
            return false;
        }
        self.store.lvols.insert(name.to_owned(), Lvol { parent: Some(parent.to_owned()), clusters, ..lvol });
        self.store.delete(|_, _| false);
        true
    }
}
