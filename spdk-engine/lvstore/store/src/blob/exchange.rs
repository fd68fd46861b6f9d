//! Merges an *abandoned* snapshot into its clone at the cost of what the clone has overwritten (ADR 89).
//!
//! An abandoned snapshot is never read, so the blocks that its clone hides may change. The clone's subclusters are
//! therefore copied into the snapshot's cluster, which the clone receives in exchange for its own. Clusters that only the
//! snapshot has move without copying, so one pass completes the merge however fast a host writes.
//!
//! Sequence for one batch: make the clusters busy → settle the journal → guard the entries → grace period → copy → flush →
//! publish the clone's entries → grace period → remove the snapshot's entries → settle the journal → free the clone's old
//! clusters. Reads never wait.
//!
//! *Invariants.*
//! * The content of the clone does not change. A block of the snapshot is overwritten only if the clone durably hides it.
//! * Both blobs list a cluster only between their two records. Recovery then gives it to the clone.
//! * A host writes to a cluster only once the clone durably owns it, because a torn block of a snapshot is never accepted.
//!
//! *Failures.* A batch that fails leaves its remaining clusters to the ordinary merge. If a snapshot's record cannot follow
//! that of its clone, the store fails.

use super::{Blob, LoadedStore};
use crate::{error::Error, journal::Written, lost::Span, store::IN_FLIGHT, sync::all, types::CopyPart};
use blobstore_format::{
    Entry,
    descriptor::Flags,
    entry::{SUBCLUSTERS, runs_of},
    repair::ABANDONED_ATTRIBUTE,
};
use std::rc::Rc;

/// The cost of copying a subcluster, relative to that of moving a cluster without copying.
const COPY_COST: u64 = 4;

/// The change of one cluster.
#[derive(Clone, Copy)]
struct Exchange {
    cluster: u64,
    /// The clone's entry.
    old: Entry,
    /// The clone's entry afterwards. It stays the same if it hides the snapshot's cluster completely.
    new: Entry,
    /// The disk cluster that is freed, or 0.
    freed: u32,
}

impl Exchange {
    /// The subclusters to copy into the snapshot's cluster.
    fn copied(&self) -> u32 {
        if self.new == self.old { 0 } else { self.old.valid() }
    }
}

impl Blob {
    pub(crate) fn is_abandoned(&self) -> bool {
        self.state.borrow().md.xattr(ABANDONED_ATTRIBUTE).is_some()
    }

    /// Fails if the blob's content is undefined.
    pub(crate) fn check_not_abandoned(&self) -> Result<(), Error> {
        if self.is_chosen.get() || self.is_abandoned() {
            return Err(Error::NotPermitted(format!("{:?} is abandoned, and can only be deleted", self.name())));
        }
        Ok(())
    }
}

impl LoadedStore {
    /// See [`crate::Lvol::abandon`].
    pub(crate) async fn abandon(&self, blob: &Rc<Blob>) -> Result<(), Error> {
        // A repair that is writing to the blob holds this lock.
        let _relink = self.relink.lock().await;
        let _operation = self.begin(&[blob])?;
        if !blob.data_read_only() {
            return Err(Error::Invalid(format!("{:?} is not read-only", blob.name())));
        }
        if blob.is_abandoned() {
            return Ok(());
        }
        self.commit_md(blob, |md| {
            md.set_xattr(ABANDONED_ATTRIBUTE, [1]);
            md.flags.invalid |= Flags::THIN;
        })
        .await
    }

    /// Returns `None` for a cluster that the clone has trimmed in part, or that has lost blocks.
    fn plan_exchange(&self, cluster: u64, old: Entry, below: Entry) -> Option<Exchange> {
        let size = self.cluster_size();
        let has_marks = |entry: Entry| self.lost.is_marked(Span::new(entry.cluster(), cluster * size, size));
        if old.inherited() == 0 && below.cluster() != 0 {
            // A write that waits for space need not wait for the end of the merge.
            return (!has_marks(below)).then_some(Exchange { cluster, old, new: old, freed: below.cluster() });
        }
        let is_shown = old.zeroes() == 0 && below.valid() & old.inherited() != 0;
        let new = Entry::stored(below.cluster(), old.valid() | below.valid(), below.zeroes() != 0);
        (is_shown && !has_marks(old) && !has_marks(below)).then_some(Exchange {
            cluster,
            old,
            new,
            freed: old.cluster(),
        })
    }

    /// Exchanges one batch of clusters between two locked blobs. Returns the cluster at which to continue.
    pub(crate) async fn exchange(&self, snapshot: &Blob, clone: &Blob, part: CopyPart) -> Result<Option<u64>, Error> {
        if !snapshot.is_abandoned() {
            return Ok(None);
        }
        let mine = clone.map.table();
        let theirs = snapshot.map.table();
        let plan = |n: u64| self.plan_exchange(n, mine.entry(n), theirs.entry(n));
        let mut budget = part.most.max(1).saturating_mul(SUBCLUSTERS.into());
        let mut batch = Vec::new();
        let mut busy = Vec::new();
        for (n, _) in theirs.entries(part.first).take_while(|(n, _)| *n < mine.clusters()) {
            clone.not_busy(n).await;
            let Some(exchange) = plan(n) else { continue };
            busy.push(clone.make_busy(vec![n]));
            batch.push(exchange);
            budget = budget.saturating_sub(1 + COPY_COST * u64::from(exchange.copied().count_ones()));
            if budget == 0 {
                break;
            }
        }
        let next = batch.last().filter(|_| budget == 0).map(|last| last.cluster + 1);
        if batch.is_empty() {
            return Ok(None);
        }
        clone.absorbs_parent.set(false);
        let mut released = Vec::new();
        let exchanged = async {
            self.copy_to_snapshot(clone, &batch).await?;
            self.publish_exchanges(snapshot, clone, &batch, &mut released).await
        }
        .await;
        let clusters = batch.iter().map(|exchange| exchange.cluster);
        clusters.filter(|n| self.journal.guard(clone, *n).is_none()).for_each(|n| mine.unguard(n));
        drop(busy);
        self.free_released(clone, released, Ok(())).await.and(exchanged).map(|()| next)
    }

    /// Guards the clone's entries, and durably copies their subclusters into the snapshot's clusters.
    async fn copy_to_snapshot(&self, clone: &Blob, batch: &[Exchange]) -> Result<(), Error> {
        if batch.iter().all(|exchange| exchange.freed == 0) {
            return Ok(());
        }
        let stored = || batch.iter().filter(|exchange| exchange.copied() != 0);
        // This also ends the journal's own guards, whose release would otherwise remove the following ones.
        self.settle(self.journal.head()).await?;
        for exchange in stored() {
            debug_assert!(self.journal.guard(clone, exchange.cluster).is_none());
            clone.map.table().set_guarded(exchange.cluster, exchange.old);
        }
        self.grace().await;
        let size = self.subcluster_size();
        let copies = stored().flat_map(|exchange| {
            runs_of(exchange.old.valid()).map(move |run| {
                let at = |entry: Entry| self.geometry().cluster_offset(entry.cluster()) + u64::from(run.start) * size;
                self.copy_data(clone, at(exchange.old), at(exchange.new), run.len() as u64 * size)
            })
        });
        all(IN_FLIGHT, copies).await?;
        self.flush().await
    }

    /// Changes both maps, and adds the disk clusters that have durably left them to `released`.
    async fn publish_exchanges(
        &self,
        snapshot: &Blob,
        clone: &Blob,
        batch: &[Exchange],
        released: &mut Vec<u32>,
    ) -> Result<(), Error> {
        let mut count = 0;
        let published = async {
            for Exchange { cluster, old, new, .. } in batch.iter().copied() {
                if new != old {
                    self.prepare_entry(clone, cluster).await?;
                    let position = self.journal.append(clone, cluster, new, Written::default());
                    // Writes to tentative subclusters wait until the record is durable, even if this batch fails.
                    self.set_entry(clone, cluster, new, new.valid(), position);
                }
                count += 1;
            }
            Ok::<_, Error>(())
        }
        .await;
        // A lookup that has seen the clone's old entry may be about to read the snapshot's.
        self.grace().await;
        for Exchange { cluster, .. } in batch[..count].iter().copied() {
            self.prepare_entry(snapshot, cluster).await.inspect_err(|_| self.has_failed.set(true))?;
            self.publish(snapshot, cluster, Entry::HOLE);
        }
        self.settle(self.journal.head()).await.inspect_err(|_| self.set_uncertain())?;
        released.extend(batch[..count].iter().map(|exchange| exchange.freed).filter(|at| *at != 0));
        published
    }
}
