//! Resolves snapshot creations and deletions that a crash interrupted.
//!
//! A snapshot is marked SNAPTMP from its first write, and SNAPRM from the start of its deletion. Both marks contain the
//! ID of its (future) clone. If that volume has the snapshot as its parent, the snapshot is complete and is kept.
//! Otherwise the volume still owns the clusters or has inherited them, and the snapshot is removed. Repairs are planned
//! before anything is written, so ownership is computed only for the blobs that remain and nothing leaks.

use super::{Loader, Loading, name_of};
use crate::{
    error::Error,
    injected::{self, Bug},
    types::BlobId,
};
use blobstore_format::{
    Entry, Metadata,
    descriptor::Flags,
    lvs::StoreNames,
    metadata::{Parent, internal},
    repair::ABANDONED_ATTRIBUTE,
};

/// One repair. Variants are in execution order: the space of a removed snapshot may be reused only after its removal,
/// and a mark is cleared only after all related repairs are done.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Repair {
    /// Removes the snapshot by zeroing its root page.
    Remove(BlobId),
    /// Rewrites the extent pages of these chunks in place.
    Rewrite(BlobId, Vec<usize>),
    /// Keeps the snapshot and rewrites its metadata without marks.
    Keep(BlobId),
    /// Writes a replacement of the lost super blob.
    SuperBlob,
}

impl Loader<'_> {
    /// Plans the repairs and applies them to the loaded state in memory.
    pub(super) fn plan_repairs(&mut self) -> Vec<Repair> {
        if injected::is(Bug::NoRepair) {
            return Vec::new();
        }
        let marked: Vec<(BlobId, &'static str, BlobId)> = self
            .blobs
            .values()
            .filter(|blob| !self.damaged.contains_key(&blob.id))
            .filter_map(|blob| {
                [internal::SNAPSHOT_PENDING_REMOVAL, internal::SNAPSHOT_IN_PROGRESS].into_iter().find_map(|mark| {
                    let other = blob.md.internal_id(mark).ok()??;
                    Some((blob.id, mark, other))
                })
            })
            .collect();
        let mut repairs = Vec::new();
        for (id, mark, other) in marked {
            self.repair_snapshot(id, mark, other, &mut repairs);
        }
        self.complete_exchanges(&mut repairs);
        for blob in self.blobs.values().filter(|blob| !blob.mismatched_chunks.is_empty()) {
            repairs.push(Repair::Rewrite(blob.id, blob.mismatched_chunks.clone()));
        }
        repairs.sort_unstable();
        repairs
    }

    /// Replaces a lost super blob in memory, if the operator has supplied the store's UUID.
    pub(super) fn replace_super_blob(&mut self) -> Result<Option<Repair>, Error> {
        let id = self.super_block.super_blob;
        let root = id.page().filter(|root| self.exists(*root) && !self.usable(id));
        let uuid = self.options.salvage.as_ref().and_then(|salvage| salvage.uuid);
        let Some((root, uuid)) = root.zip(uuid) else { return Ok(None) };
        let mut md = Metadata::new(id, false);
        md.xattrs = StoreNames { name: uuid.to_string(), uuid }.xattrs().map_err(|e| Error::Invalid(e.to_string()))?;
        self.damaged.remove(&id);
        self.add(md, vec![root]);
        self.repaired
            .push("the super blob was recreated; blocks that were recorded as lost no longer fail reads".into());
        Ok(Some(Repair::SuperBlob))
    }

    fn repair_snapshot(&mut self, id: BlobId, mark: &'static str, other: BlobId, repairs: &mut Vec<Repair>) {
        if !self.usable(other) {
            self.exclude_blob(
                id,
                format!("it is marked {mark}, and the volume {other} that the mark refers to is not usable"),
            );
            return;
        }
        let name = self.blobs.get(&id).and_then(|blob| name_of(&blob.md)).unwrap_or_default();
        let needed = self.blobs.values().any(|blob| blob.id != id && blob.parent == Parent::Snapshot(id));
        if !needed {
            self.repaired.push(format!("the snapshot {name:?} ({mark}) was removed"));
            self.blobs.remove(&id);
            repairs.push(Repair::Remove(id));
            return;
        }
        self.repaired.push(format!("the snapshot {name:?} ({mark}) was kept"));
        repairs.push(Repair::Keep(id));
        if let Some(blob) = self.blobs.get_mut(&id) {
            blob.md.remove_internal_xattr(internal::SNAPSHOT_PENDING_REMOVAL);
            blob.md.remove_internal_xattr(internal::SNAPSHOT_IN_PROGRESS);
            blob.md.flags.data_ro |= Flags::READ_ONLY;
        }
        self.revert_partial_merge(id, other, repairs);
    }

    /// Reverts a partial merge into the clone of a snapshot that is kept. A store that has few free pages
    /// merges extent pages in place before it commits the clone.
    fn revert_partial_merge(&mut self, snapshot: BlobId, clone: BlobId, repairs: &mut Vec<Repair>) {
        let (Some(parent), Some(child)) = (self.blobs.get(&snapshot), self.blobs.get(&clone)) else { return };
        repairs.push(remove_shared(child, parent));
    }

    /// Removes the clusters that their clones have taken over from abandoned snapshots.
    fn complete_exchanges(&self, repairs: &mut Vec<Repair>) {
        for child in self.blobs.values().filter(|blob| self.usable(blob.id)) {
            if let Parent::Snapshot(id) = child.parent
                && let Some(parent) = self.blobs.get(&id)
                && parent.md.xattr(ABANDONED_ATTRIBUTE).is_some()
            {
                repairs.push(remove_shared(parent, child));
            }
        }
    }
}

/// Removes the clusters that `owner` lists at the same index from a blob's map, and returns the repair that persists this.
fn remove_shared(blob: &Loading, owner: &Loading) -> Repair {
    let mut chunks: Vec<usize> = Vec::new();
    for (n, at) in owner.table.allocated() {
        if blob.table.get(n) == at {
            blob.table.set(n, Entry::zeroed(blob.table.entry(n).zeroes()));
            chunks.push((n / crate::map::CHUNK) as usize);
        }
    }
    chunks.dedup();
    Repair::Rewrite(blob.id, chunks)
}
