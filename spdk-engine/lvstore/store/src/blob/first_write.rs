//! Writes to subclusters that a blob does not store yet, and trims that only change entries.
//!
//! First write: reserve a cluster if the entry has none → append a record with a checksum → write the data and the journal
//! concurrently. The entry is published when the data is written. Nothing is copied, zeroed or flushed. First writes to
//! different subclusters of a cluster run concurrently.
//!
//! Trim: publish an entry without a cluster → write the journal → grace period → flush → clear and free the old cluster.
//! A trim of a part of a cluster only makes its subclusters zero in the entry, so that the last one frees the cluster.
//!
//! In a sparse file, a cluster is preallocated before a part of it is written. Deleting a snapshot may have to fill the
//! rest, which must work when the file system is full (out of space, rule 27).
//!
//! *Invariants.* A cluster is never both busy and the target of a first write. A subcluster is valid only after all of it
//! was written, so the previous content of a disk cluster is never visible.

use super::{Blob, Fill, LoadedStore, io::Piece, runs};
use crate::{
    error::Error,
    injected::{self, Bug},
    journal::Written,
    store::IN_FLIGHT,
    sync::{all, yield_now},
};
use blobstore_format::{Entry, entry::ALL, journal::checksum};
use futures::future::join;
use std::collections::btree_map;

/// Maximum number of clusters that are preallocated at once. A file system pauses all I/O of the file for that.
const PREALLOCATED_MAX: u32 = 1024;

/// The first writes that are in flight to one cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Writing {
    /// The disk cluster. It enters the map with the first write that succeeds.
    at: u32,
    pub(super) subclusters: u32,
    /// The subclusters whose records are pending.
    pending: u32,
}

/// One first write. It excludes others from its subclusters until it is dropped.
struct Writer<'a> {
    inner: &'a LoadedStore,
    blob: &'a Blob,
    cluster: u64,
    own: Writing,
}

impl Writer<'_> {
    /// Returns the published entry with further valid subclusters.
    fn entry_with(&self, subclusters: u32) -> Entry {
        let old = self.blob.map.table().entry(self.cluster);
        Entry::stored(self.own.at, old.valid() | subclusters, old.zeroes() != 0)
    }

    /// Sets whether this write's record is pending, and returns all pending subclusters of the cluster.
    fn set_pending(&self, is_pending: bool) -> u32 {
        let mut writing = self.blob.writing.borrow_mut();
        let Some(Writing { pending, .. }) = writing.get_mut(&self.cluster) else { return 0 };
        *pending = if is_pending { *pending | self.own.subclusters } else { *pending & !self.own.subclusters };
        *pending
    }
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        if let btree_map::Entry::Occupied(mut writing) = self.blob.writing.borrow_mut().entry(self.cluster) {
            writing.get_mut().subclusters &= !self.own.subclusters;
            if writing.get().subclusters == 0 {
                writing.remove();
                if self.blob.map.table().get(self.cluster) != self.own.at {
                    self.inner.state.borrow_mut().clusters.give_back(self.own.at);
                }
            }
        }
        self.blob.busy_ended.wake_all();
    }
}

/// Returns the entry after a trim of whole subclusters, or `None` if it would have three kinds of subclusters. `below` is
/// where the blob's ancestors have data. If `keep` is set, the entry may neither store less nor inherit more.
fn trimmed(entry: Entry, subclusters: u32, below: u32, keep: bool) -> Option<Entry> {
    if keep && entry.cluster() != 0 {
        return Some(entry);
    }
    let valid = entry.valid() & !subclusters;
    if valid != 0 {
        let shown = entry.inherited() & below;
        return match ((entry.valid() | shown) & subclusters, shown & !subclusters) {
            (0, _) => Some(entry),
            (_, 0) => Some(Entry::stored(entry.cluster(), valid, true)),
            _ => None,
        };
    }
    let zeroes = entry.zeroes() | subclusters;
    Some(match (below & zeroes, below & !zeroes) {
        (0, _) if keep => entry,
        (0, _) => Entry::HOLE,
        // The next write to such an entry needs no copy.
        (_, 0) => Entry::ZEROES,
        _ => Entry::zeroed(zeroes),
    })
}

/// What the trim of one cluster does next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TrimStep {
    Done,
    /// Copies the inherited data into the entry's cluster.
    Detach,
    /// Settles the records up to this position. Recovery would otherwise verify subclusters that may be written again.
    Settle(u64),
    Publish {
        old: Entry,
        new: Entry,
    },
}

impl Blob {
    /// Whether a write that covers the subclusters `whole` may make `missing` valid without filling the cluster first.
    pub(super) fn takes_first_write(&self, entry: Entry, missing: u32, whole: u32) -> bool {
        let would_have_three_kinds = entry.zeroes() != 0 && entry.inherited() != 0;
        let would_delay_merge = self.absorbs_parent.get() && entry.inherited() != 0 && entry.valid() | missing != ALL;
        missing & !whole == 0 && !would_have_three_kinds && !would_delay_merge
    }
}

impl LoadedStore {
    /// Writes a piece that includes the `missing` subclusters. Its cluster must not be busy, and no other first write may
    /// be in flight to them.
    pub(super) async fn first_write(&self, blob: &Blob, piece: Piece, missing: u32, data: &[u8]) -> Result<(), Error> {
        let cluster = piece.cluster;
        let writer = self.begin_first_write(blob, cluster, missing)?;
        self.unmark(self.span_of(writer.own.at, piece)).await?;
        let offset = self.geometry().cluster_offset(writer.own.at) + piece.at;
        if self.device.write_cache() && !injected::is(Bug::NoChecksum) {
            let size = self.subcluster_size() as usize;
            let span = &data[missing.trailing_zeros() as usize * size - piece.at as usize..];
            let written = Written { subclusters: missing, checksum: checksum(missing, size, span) };
            self.write_with_record(writer, written, offset, data).await?;
        } else {
            // Data that is durable before its record is written needs neither a checksum nor settling.
            self.write_data(blob, offset, data).await?;
            self.prepare_entry(blob, cluster).await?;
            self.publish(blob, cluster, writer.entry_with(missing));
            drop(writer);
            self.sync_journal().await?;
        }
        self.release_guard(blob, cluster);
        Ok(())
    }

    /// Writes data and its record concurrently.
    async fn write_with_record(
        &self,
        writer: Writer<'_>,
        written: Written,
        offset: u64,
        data: &[u8],
    ) -> Result<(), Error> {
        let Writer { blob, cluster, .. } = writer;
        let own = written.subclusters;
        // The record alone completes a write whose data the disk happens to hold already, so the intent must precede it.
        let announced = self.announce(blob, offset, data).await?;
        if let Err(error) = self.prepare_entry(blob, cluster).await {
            return announced.end(Err(error));
        }
        // Recovery uses the last record of a cluster, so that must include the pending ones.
        let position = self.journal.append(blob, cluster, writer.entry_with(writer.set_pending(true)), written);
        self.journal.begin_data(position);
        let write_data = async {
            let result = announced.end(self.device.write(offset, data).await);
            let others = writer.set_pending(false);
            if result.is_ok() {
                self.set_entry(blob, cluster, writer.entry_with(own), own, position);
                self.journal.end_data(position, true);
            } else {
                self.journal.append(blob, cluster, writer.entry_with(others), Written::default());
                self.journal.end_data(position, false);
                // The writer keeps its disk cluster until the journal no longer names it.
                self.sync_journal().await?;
            }
            drop(writer);
            result
        };
        let write_record = async {
            // The first writes that have arrived together share one write of the journal.
            yield_now().await;
            self.write_records(position).await
        };
        let (data, record) = join(write_data, write_record).await;
        data.and(record).inspect(|()| self.add_receipt(blob, position, written.checksum))
    }

    /// Whether a first write of the `missing` subclusters must wait for [`Self::preallocate`].
    pub(super) fn must_preallocate(&self, blob: &Blob, cluster: u64, entry: Entry, missing: u32) -> bool {
        entry.cluster() == 0
            && missing != ALL
            && self.device.is_sparse()
            && !self.state.borrow().clusters.has_preallocated()
            && !blob.writing.borrow().contains_key(&cluster)
    }

    /// Preallocates at least one free cluster, and at most an eighth as many as are in use.
    pub(super) async fn preallocate(&self) -> Result<(), Error> {
        let _one_at_a_time = self.journal.preallocating.lock().await;
        let count = {
            let state = self.state.borrow();
            if state.clusters.has_preallocated() {
                return Ok(());
            }
            // The clusters are unavailable to others meanwhile.
            let free = state.clusters.free();
            ((state.geometry.data_clusters() - free) / 8).min(free / 8).clamp(1, PREALLOCATED_MAX)
        };
        match self.preallocate_clusters(count).await {
            Err(_) if count > 1 => self.preallocate_clusters(1).await,
            result => result,
        }
    }

    async fn preallocate_clusters(&self, count: u32) -> Result<(), Error> {
        let taken =
            self.state.borrow_mut().clusters.take_many(count.into()).ok_or(Error::NoSpace("no cluster is free"))?;
        let mut clusters: Vec<u32> = taken.iter().map(|taken| taken.cluster).collect();
        let offset = |cluster| self.geometry().cluster_offset(cluster);
        let jobs =
            runs(&mut clusters).into_iter().map(|(first, count)| self.device.preallocate(offset(first), offset(count)));
        let result = all(IN_FLIGHT, jobs).await;
        let allocator = &mut self.state.borrow_mut().clusters;
        for cluster in clusters {
            if result.is_ok() { allocator.give_back_preallocated(cluster) } else { allocator.give_back(cluster) }
        }
        Ok(result?)
    }

    fn begin_first_write<'a>(&'a self, blob: &'a Blob, cluster: u64, subclusters: u32) -> Result<Writer<'a>, Error> {
        let mut writing = blob.writing.borrow_mut();
        let shared = match writing.entry(cluster) {
            btree_map::Entry::Occupied(others) => others.into_mut(),
            btree_map::Entry::Vacant(none) => {
                let at = match blob.map.table().get(cluster) {
                    0 => {
                        self.state
                            .borrow_mut()
                            .clusters
                            .take_preallocated()
                            .ok_or(Error::NoSpace("no cluster is free"))?
                            .cluster
                    }
                    at => at,
                };
                none.insert(Writing { at, subclusters: 0, pending: 0 })
            }
        };
        shared.subclusters |= subclusters;
        Ok(Writer { inner: self, blob, cluster, own: Writing { subclusters, ..*shared } })
    }

    /// Makes whole subclusters of a thin blob read as zeroes wherever a change of the entry achieves that. Each item is a
    /// cluster and its subclusters.
    pub(super) async fn trim(&self, blob: &Blob, clusters: impl Iterator<Item = (u64, u32)>) -> Result<(), Error> {
        let mut released = Vec::new();
        let mut guarded = Vec::new();
        let published = self.publish_trims(blob, clusters, &mut released, &mut guarded).await;
        let removed = self.sync_journal().await;
        guarded.into_iter().for_each(|cluster| self.release_guard(blob, cluster));
        published.and(self.free_released(blob, released, removed).await)
    }

    /// Frees disk clusters that have left the blob's map. `removed` is the result of writing their entries.
    pub(super) async fn free_released(
        &self,
        blob: &Blob,
        released: Vec<u32>,
        mut removed: Result<(), Error>,
    ) -> Result<(), Error> {
        if released.is_empty() {
            return removed;
        }
        // I/O that looked the clusters up before their entries changed may still be using them.
        self.grace().await;
        if removed.is_ok() && !injected::is(Bug::ReuseBeforeUnreferenced) {
            removed = self.flush().await;
        }
        match removed {
            Ok(()) => self.retire_clusters(released, blob.clear_method()).await,
            Err(_) => self.set_uncertain(),
        }
        removed
    }

    async fn publish_trims(
        &self,
        blob: &Blob,
        clusters: impl Iterator<Item = (u64, u32)>,
        released: &mut Vec<u32>,
        guarded: &mut Vec<u64>,
    ) -> Result<(), Error> {
        let mut view = blob.map.view();
        for (cluster, subclusters) in clusters.filter(|(_, subclusters)| *subclusters != 0) {
            // The next step depends on state that can change at every await.
            let mut next_step = || {
                let old = view.entry(cluster);
                let tentative = self.journal.guard(blob, cluster).filter(|guard| guard.tentative != 0);
                match (trimmed(old, subclusters, view.data_below(cluster), blob.keep_clusters.get()), tentative) {
                    (new, _) if new == Some(old) || !blob.thin() => TrimStep::Done,
                    (None, _) => TrimStep::Detach,
                    (Some(new), Some(guard)) if new.cluster() != 0 => TrimStep::Settle(guard.settled_at),
                    (Some(new), _) => TrimStep::Publish { old, new },
                }
            };
            loop {
                blob.not_busy(cluster).await;
                match next_step() {
                    TrimStep::Done => break,
                    TrimStep::Detach => match self.allocate(blob, [cluster], Fill::Detached).await {
                        // The caller then writes zeroes, which needs no copy.
                        Err(Error::Unreadable(_)) => break,
                        detached => detached?,
                    },
                    TrimStep::Settle(position) => self.settle(position).await?,
                    step @ TrimStep::Publish { old, new } => {
                        self.prepare_entry(blob, cluster).await?;
                        if !blob.is_busy(cluster) && next_step() == step {
                            self.publish(blob, cluster, new);
                            released.extend(Some(old.cluster()).filter(|at| *at != new.cluster()));
                            guarded.extend((new.cluster() != 0).then_some(cluster));
                            break;
                        }
                    }
                }
            }
        }
        Ok(())
    }
}
