//! Initializes subclusters, with backing data or zeroes, before an entry references them.
//!
//! Zeroing is skipped for a cluster that was durably cleared after its last use. This is true of all clusters of a new
//! store on a device whose unmap yields zeroes.

use super::{Blob, LoadedStore};
use crate::{
    alloc::Clusters,
    error::Error,
    injected::{self, Bug},
    lost::Span,
    map::{Backing, MapView, Place},
    store::IN_FLIGHT,
    sync::all,
};
use blobstore_format::{
    Entry,
    checksums::{BLOCK, Sum},
    entry::{ALL, runs_of},
};
use std::cell::Cell;

/// What an entry must store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fill {
    /// All subclusters, with the content that they have now.
    Shown,
    /// All subclusters. Those that are not stored yet become zeroes.
    Zeroes,
    /// All data, so that the entry inherits nothing.
    Detached,
    /// Enough to be [merged](Entry::over) with the parent's entry. An entry without a cluster is left alone.
    Mergeable,
    /// These subclusters, for a write that cannot wait for the repair of a bad sector.
    Urgent(u32),
}

/// The plan for one cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Filling {
    pub(super) cluster: u64,
    old: Entry,
    /// The subclusters to initialize.
    subclusters: u32,
    /// Whether the subclusters that remain unstored become zero.
    opaque: bool,
    /// The disk cluster, and whether it is new and durably zeroed.
    at: u32,
    is_zeroed: bool,
}

impl Filling {
    /// Takes a disk cluster if one is needed. Returns `false` if none is free.
    pub(super) fn reserve(&mut self, clusters: &mut Clusters) -> bool {
        if self.at == 0 && self.subclusters != 0 {
            let Some(taken) = clusters.take() else { return false };
            self.at = taken.cluster;
            self.is_zeroed = taken.zeroed;
        }
        true
    }

    /// The entry afterwards.
    pub(super) fn entry(&self) -> Entry {
        Entry::stored(self.at, self.old.valid() | self.subclusters, self.opaque)
    }
}

impl LoadedStore {
    /// Returns what `fill` requires of a cluster, or `None` if its entry is sufficient. `view` is of the blob's map.
    pub(super) fn plan_fill(&self, blob: &Blob, view: &mut MapView, cluster: u64, fill: Fill) -> Option<Filling> {
        let old = view.entry(cluster);
        let subclusters = match fill {
            Fill::Detached if old.inherited() == 0 => return None,
            Fill::Detached => view.data(cluster),
            Fill::Mergeable => {
                let Backing::Parent(parent) = blob.map.table().backing().clone() else { return None };
                let below = parent.table().entry(cluster);
                if old.cluster() == 0 || old.over(below).is_some() {
                    return None;
                }
                if below.inherited() == 0 { below.valid() } else { !below.inherited() }
            }
            Fill::Urgent(needed) if needed & !old.valid() == 0 => return None,
            Fill::Urgent(needed) if old.inherited() != 0 => needed,
            _ if old.is_plain() => return None,
            _ => ALL,
        };
        let subclusters = subclusters & !old.valid();
        Some(Filling { cluster, old, subclusters, opaque: fill == Fill::Detached, at: old.cluster(), is_zeroed: false })
    }

    /// Initializes subclusters of a blob. Returns whether a flush is needed before the new entries are written.
    pub(super) async fn fill(&self, blob: &Blob, batch: &[Filling], fill: Fill) -> Result<bool, Error> {
        // A new entry also vouches for the subclusters that first writes have stored without a flush.
        let wrote = Cell::new(batch.iter().any(|filling| filling.old.cluster() != 0));
        let jobs: Vec<_> = batch.iter().map(|filling| self.fill_one(blob, filling, fill, &wrote)).collect();
        all(IN_FLIGHT, jobs).await?;
        Ok(wrote.get())
    }

    async fn fill_one(&self, blob: &Blob, filling: &Filling, fill: Fill, wrote: &Cell<bool>) -> Result<(), Error> {
        let geometry = self.geometry();
        let size = u64::from(geometry.subcluster_size());
        let mut view = blob.map.view();
        for mut run in runs_of(filling.subclusters) {
            let start = filling.cluster * self.cluster_size();
            self.unmark(Span::new(filling.at, start + u64::from(run.start) * size, run.len() as u64 * size)).await?;
            while !run.is_empty() {
                // The lookup must not precede the start of its copy: in between, an ancestor could be flattened and the
                // cluster of its former parent freed.
                let (place, count) = match fill {
                    Fill::Zeroes => (Place::Zeroes, u32::MAX),
                    _ => view.locate(filling.cluster, run.start),
                };
                let count = count.min(run.end - run.start);
                let within = u64::from(run.start) * size;
                let len = u64::from(count) * size;
                let to = geometry.cluster_offset(filling.at) + within;
                run.start += count;
                match place {
                    Place::Own(_) | Place::Ancestor(_) if injected::is(Bug::NoCopy) => continue,
                    Place::Own(from) | Place::Ancestor(from) => {
                        let can_wait = !matches!(fill, Fill::Urgent(_));
                        self.copy_span(blob, Span::new(from, start + within, len), filling.at, can_wait).await?;
                    }
                    Place::External => return Err(Error::ExternalSnapshot),
                    Place::Zeroes if filling.is_zeroed && self.records(blob) => {}
                    Place::Zeroes if filling.is_zeroed || injected::is(Bug::NoZeroing) => continue,
                    Place::Zeroes if len == self.cluster_size() => self.make_zero(filling.at, 1).await?,
                    Place::Zeroes => self.zero_bytes(to, len).await?,
                }
                if place == Place::Zeroes && self.records(blob) {
                    self.assign(to, len, Sum::of(&[0; BLOCK as usize])).await?;
                }
                wrote.set(true);
            }
        }
        Ok(())
    }

    /// Zeroes a run of clusters, unless the device reports that the run is a hole.
    pub(crate) async fn make_zero(&self, first: u32, count: u32) -> Result<(), Error> {
        let offset = self.geometry().cluster_offset(first);
        let len = u64::from(count) * self.cluster_size();
        if self.device.next_data(offset, offset + len).await? >= offset + len {
            return Ok(());
        }
        self.zero_bytes(offset, len).await
    }

    /// Zeroes a range of the disk. Uses unmap if unmapped ranges read as zeroes.
    pub(crate) async fn zero_bytes(&self, offset: u64, len: u64) -> Result<(), Error> {
        if self.device.can_unmap() && self.device.unmap_reads_zeroes() {
            self.device.unmap(offset, len).await?;
        } else {
            self.device.write_zeroes(offset, len).await?;
        }
        Ok(())
    }
}
