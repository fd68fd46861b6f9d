//! Consistency checks across blobs: parents exist, there are no cycles, nothing has two owners, and every lvol has a
//! name.

use super::{Loader, Loading};
use crate::{error::Error, types::*};
use blobstore_format::{
    Bits,
    lvs::{LvolNames, StoreNames},
    metadata::Parent,
    repair::Mark,
};
use std::collections::{HashMap, HashSet};

impl Loader<'_> {
    /// Excludes blobs with invalid clusters or without a usable parent.
    pub(super) fn check_parents(&mut self) {
        let ids: Vec<BlobId> = self.blobs.keys().copied().collect();
        for id in &ids {
            if let Some(reason) = self.blobs.get(id).and_then(|blob| self.wrong_clusters(blob)) {
                self.exclude_blob(*id, reason);
            }
        }
        let mut good: HashSet<BlobId> = HashSet::new();
        for id in ids {
            self.check_chain(id, &mut good);
        }
    }

    fn wrong_clusters(&self, blob: &Loading) -> Option<String> {
        let first = self.geometry.md_clusters();
        let end = self.geometry.total_clusters;
        for (n, at) in blob.table.allocated() {
            if at < first || at >= end {
                return Some(format!("its cluster {n} is at {at}; data is at {first} to {}", end - 1));
            }
            if self.directory.holds(at) {
                return Some(format!("its cluster {n} is at {at}, which holds metadata"));
            }
        }
        let holes = blob.table.clusters() != blob.table.entries(0).filter(|(_, entry)| entry.is_plain()).count() as u64;
        (holes && !blob.md.flags.thin()).then(|| "it is thick, but does not have all its clusters".into())
    }

    /// Follows a blob's parents, and excludes every blob on the path if the chain is broken.
    fn check_chain(&mut self, id: BlobId, good: &mut HashSet<BlobId>) {
        let mut path = Vec::new();
        let mut at = id;
        let problem = loop {
            if good.contains(&at) {
                break None;
            }
            if path.contains(&at) {
                break Some(format!("its chain of parents returns to {at}"));
            }
            let Some(blob) = self.blobs.get(&at) else { break Some(format!("its ancestor {at} is missing")) };
            if let Some(damage) = self.damaged.get(&at) {
                break Some(format!("its ancestor {at} is damaged: {}", damage.report.reason));
            }
            path.push(at);
            match blob.parent {
                Parent::Snapshot(parent) => at = parent,
                Parent::None | Parent::External(_) => break None,
            }
        };
        match problem {
            None => good.extend(path),
            Some(reason) => path.into_iter().for_each(|id| self.exclude_blob(id, reason.clone())),
        }
    }

    /// Excludes blobs that share a cluster or page. The claims of a damaged blob do not count, because
    /// its extent pages lack the journal's records, and may list clusters that it has released.
    pub(super) fn check_claims(&mut self) {
        let mut pages = Bits::new(self.masks.pages.len());
        let mut clusters = Bits::new(self.geometry.total_clusters);
        let mut twice_pages = HashSet::new();
        let mut twice_clusters = HashSet::new();
        let total = self.blobs.len() as u64;
        for (n, blob) in self.blobs.values().filter(|blob| self.usable(blob.id)).enumerate() {
            if n.is_multiple_of(1024) {
                self.report(LoadStage::Claims, n as u64, total);
            }
            for page in pages_of(blob).filter(|page| self.exists(*page)) {
                if !pages.set(page) {
                    twice_pages.insert(page);
                }
            }
            for (_, at) in blob.table.allocated().filter(|(_, at)| *at < self.geometry.total_clusters) {
                if !clusters.set(at) {
                    twice_clusters.insert(at);
                }
            }
        }
        self.report(LoadStage::Claims, total, total);
        if !twice_pages.is_empty() || !twice_clusters.is_empty() {
            self.exclude_conflicting(&twice_pages, &twice_clusters);
        }
    }

    /// Adds all claims to the masks, and determines what the deletion of each damaged blob frees.
    pub(super) fn compute_masks(&mut self) {
        let mut pages = Bits::new(self.masks.pages.len());
        let mut clusters = Bits::new(self.geometry.total_clusters);
        mark(&mut clusters, (0..self.geometry.md_clusters()).chain(self.directory.clusters()));
        for blob in self.blobs.values().filter(|blob| self.usable(blob.id)) {
            mark(&mut pages, pages_of(blob));
            mark(&mut clusters, blob.table.allocated().map(|(_, at)| at));
        }
        for (id, excluded) in &mut self.damaged {
            if let Some(blob) = self.blobs.get(id) {
                let parent = if let Parent::Snapshot(parent) = blob.parent { Some(parent) } else { None };
                let related = parent.into_iter().chain(Mark::of(&blob.md).ok().flatten().map(Mark::other));
                excluded.pages.extend(pages_of(blob).chain(related.filter_map(BlobId::page)));
                excluded.clusters.extend(blob.table.allocated().map(|(_, at)| at));
            }
            excluded.pages.retain(|page| self.directory.offsets(*page, &self.geometry).is_some());
            for (list, taken) in [(&mut excluded.pages, &pages), (&mut excluded.clusters, &clusters)] {
                list.retain(|n| *n < taken.len() && !taken.get(*n));
                list.sort_unstable();
                list.dedup();
            }
            mark(&mut self.masks.pages, excluded.pages.iter().copied());
            mark(&mut self.masks.clusters, excluded.clusters.iter().copied());
        }
        mark(&mut self.masks.pages, pages.iter());
        mark(&mut self.masks.clusters, clusters.iter());
    }

    fn exclude_conflicting(&mut self, pages: &HashSet<u32>, clusters: &HashSet<u32>) {
        let mut sharers: HashMap<BlobId, String> = HashMap::new();
        for blob in self.blobs.values() {
            if let Some(page) = pages_of(blob).find(|page| pages.contains(page)) {
                sharers.insert(blob.id, format!("another blob uses metadata page {page} as well"));
            } else if let Some((n, at)) = blob.table.allocated().find(|(_, at)| clusters.contains(at)) {
                sharers.insert(blob.id, format!("its cluster {n}, at {at}, has a second owner"));
            }
        }
        self.exclude_with_descendants(sharers);
    }

    /// Excludes blobs and their descendants.
    fn exclude_with_descendants(&mut self, blobs: HashMap<BlobId, String>) {
        if blobs.is_empty() {
            return;
        }
        blobs.into_iter().for_each(|(id, reason)| self.exclude_blob(id, reason));
        let mut good = HashSet::new();
        let ids: Vec<BlobId> = self.blobs.keys().copied().collect();
        ids.into_iter().for_each(|id| self.check_chain(id, &mut good));
    }

    /// Checks the required attributes of the super blob and of every lvol. If lvols share a name or UUID, all but the
    /// first are excluded.
    pub(super) fn check_names(&mut self) -> Result<(), Error> {
        let super_blob = self.super_block.super_blob;
        let Some(blob) = self.blobs.get(&super_blob).filter(|_| !self.damaged.contains_key(&super_blob)) else {
            let why = self.damaged.get(&super_blob).map_or("it does not exist", |damage| &damage.report.reason);
            return Err(Error::Damaged(format!("the super blob {super_blob} is not usable: {why}")));
        };
        let mut names = HashSet::new();
        let mut uuids = HashSet::new();
        let mut doubles = HashMap::new();
        StoreNames::of(&blob.md).map_err(|e| Error::Damaged(format!("super blob: {e}")))?;
        for blob in self.blobs.values().filter(|blob| blob.id != super_blob && !self.damaged.contains_key(&blob.id)) {
            let LvolNames { name, uuid } = match LvolNames::of(&blob.md) {
                Ok(found) => found,
                Err(error) => {
                    doubles.insert(blob.id, error.to_string());
                    continue;
                }
            };
            if !names.insert(name.clone()) {
                doubles.insert(blob.id, format!("another lvol has its name, {name:?}"));
            } else if !uuid.is_nil() && !uuids.insert(uuid) {
                doubles.insert(blob.id, format!("another lvol has its UUID, {uuid}"));
            }
        }
        self.exclude_with_descendants(doubles);
        Ok(())
    }
}

fn mark(bits: &mut Bits, numbers: impl Iterator<Item = u32>) {
    for n in numbers {
        bits.set(n);
    }
}

/// Every metadata page of a blob.
pub(super) fn pages_of(blob: &Loading) -> impl Iterator<Item = u32> + '_ {
    blob.chain.iter().copied().chain(blob.extent_pages.iter().copied().filter(|page| *page != 0))
}
