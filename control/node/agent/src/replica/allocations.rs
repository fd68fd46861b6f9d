//! Detects clusters of a snapshot whose allocation the disk has lost, before the snapshot is copied (verified copies,
//! rule 31; ADR 56).
//!
//! The lvstore verifies every block that it stores, but such a cluster reads as zeroes or as its parent's data, and a
//! transfer skips it. The holders of a snapshot have identical data (consistent snapshots, rule 19). A [`Comparison`]
//! therefore compares the data of every range that another holder lists and this replica does not.
//!
//! *Invariants.* A comparison changes nothing, and needs no engine. Volumes without checksums are not compared.
//!
//! *Failures.* [`AgentError::Damaged`] means that the caller should use another replica. Every other error is temporary.
//! A holder that fails is skipped.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use addax_api::backing_image::image_of_copy;
use addax_nbd::ranges::subtract;
use addax_proto::engine_v1 as pb;
use tokio::time::Instant;
use uuid::Uuid;

use super::commands::{Command, Located, call_owner};
use super::copies;
use super::description::are_requested;
use super::peers::Peers;
use super::registry::{Comparison, Replicas, locked};
use super::repair::{BLOCK_BYTES, unreadable};
use super::requests::{PartRequest, invalid, not_found};
use crate::error::AgentError;
use crate::extents::{CHUNK_BYTES, append_clusters, chunks, collect_extents};

/// Time for which the parts of a snapshot copy share one comparison.
const REUSE_TIME: Duration = Duration::from_secs(60);
/// Time after which a part of a snapshot copy compares no further chunks, so that it meets its deadline.
const PART_TIME: Duration = Duration::from_secs(2);

/// Returns the first block within `suspect` whose checksums differ, in a chunk that starts at `offset`.
fn first_difference(offset: u64, own: &[u32], theirs: &[u32], suspect: &[Range<u64>]) -> Option<u64> {
    let blocks = (offset..).step_by(BLOCK_BYTES).zip(own.iter().zip(theirs));
    let mut differing = blocks.filter(|(_, (own, theirs))| own != theirs).map(|(at, _)| at);
    differing.find(|at| suspect.iter().any(|range| range.contains(at)))
}

impl Comparison {
    /// Compares a byte range, in which this replica lists the ascending ranges `own` as differing from `base`. Returns
    /// the offset up to which it has compared, which is below the end only after `deadline`.
    async fn run(
        &self,
        replicas: &Replicas,
        base: Option<Uuid>,
        own: &[Range<u64>],
        window: Range<u64>,
        deadline: Option<Instant>,
    ) -> Result<u64, AgentError> {
        let Self { replica, snapshot, holders } = self;
        let mut end = window.end;
        let Some((_, tls)) = replicas.cluster.get() else { return Ok(end) };
        let peers = Peers::new(replicas.clone(), tls.clone());
        for (holder, has_failed) in holders {
            let mut next = window.start;
            while next < end && !has_failed.load(Ordering::Relaxed) {
                let batch = match peers.compare_snapshots(holder, (*snapshot, base), next).await {
                    Ok(batch) if batch.next_byte > next => batch,
                    Ok(_) => break,
                    Err(error) => {
                        tracing::warn!(replica, with = holder.replica, %error, "cannot compare cluster maps");
                        has_failed.store(true, Ordering::Relaxed);
                        break;
                    }
                };
                let mut theirs = Vec::new();
                append_clusters(&mut theirs, &batch.clusters, batch.cluster_bytes, end);
                // The holder may have larger clusters, the first of which can begin before the window.
                theirs.iter_mut().for_each(|range| range.start = range.start.max(next));
                let near = own.partition_point(|range| range.end <= next)
                    ..own.partition_point(|range| range.start < batch.next_byte);
                let suspect = subtract(&theirs, &own[near]);
                next = if batch.next_byte < batch.size_bytes { batch.next_byte } else { end };
                for (offset, length) in chunks(suspect.clone(), end) {
                    if offset > window.start && deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                        end = offset;
                        break;
                    }
                    let asked = Instant::now();
                    let hashes = tokio::try_join!(
                        replicas.hash_snapshot(replica, *snapshot, offset, length),
                        peers.hash_snapshot(holder, *snapshot, offset, length)
                    );
                    // An unreadable block is repaired separately, and does not end the comparison. A silent holder does.
                    let Ok((own, theirs)) = hashes else {
                        if asked.elapsed() >= PART_TIME {
                            break;
                        }
                        continue;
                    };
                    if let Some(at) = first_difference(offset, &own.checksums, &theirs.checksums, &suspect) {
                        tracing::error!(replica, %snapshot, offset = at, "a snapshot has lost an allocation");
                        return Err(AgentError::Damaged(format!(
                            "snapshot {snapshot} is corrupt on replica '{replica}': it lacks the block at byte {at}, which \
                             replica '{}' stores; replace replica '{replica}'",
                            holder.replica
                        )));
                    }
                }
            }
        }
        Ok(end)
    }
}

impl Replicas {
    /// Verifies a part of a replica's snapshot, and copies it onto another data plane's namespace.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn send_snapshot(
        &self,
        name: &str,
        mut request: PartRequest,
    ) -> Result<pb::SendSnapshotResponse, AgentError> {
        let handle = self.owner(name)?;
        let snapshot = request.snapshot;
        let base = request.base;
        // Copy outside the owner task, so that it stays responsive.
        let located = call_owner(&handle, |reply| Command::Locate { snapshot, base, reply }).await?;
        let Located { disk, lvol, base } = &located;
        if !self.compares_allocations(name) {
            return self.repairer(name, snapshot).send(&located, request).await;
        }
        // Compare first, because the next source may not overwrite the same clusters of the target.
        let cluster = disk.cluster_bytes.max(1);
        let first = request.first / cluster;
        let mut batch = disk.plane.client.addax_lvol_get_difference(lvol, base.as_deref(), first).await?;
        let most = request.most.min(copies::PART_MAX).div_ceil(cluster).max(1) as usize;
        let end = batch.differing_clusters.get(most).copied().unwrap_or(batch.next_cluster);
        let mut extents = Vec::new();
        append_clusters(&mut extents, &batch.differing_clusters, cluster, end * cluster);
        let window = first * cluster..end * cluster;
        let end = self.check_part(name, (snapshot, request.base), &extents, window).await?.div_ceil(cluster);
        batch.differing_clusters.retain(|index| *index < end);
        if batch.differing_clusters.is_empty() {
            let size_bytes = batch.clusters * cluster;
            return Ok(pb::SendSnapshotResponse { next_byte: end * cluster, size_bytes, copied_bytes: 0 });
        }
        request.most = batch.differing_clusters.len() as u64 * cluster;
        let sent = self.repairer(name, snapshot).send(&located, request).await?;
        Ok(pb::SendSnapshotResponse { next_byte: sent.next_byte.min(end * cluster), ..sent })
    }

    /// Returns whether the snapshots of a replica are compared before they are copied.
    pub(super) fn compares_allocations(&self, name: &str) -> bool {
        let description = self.context.hub.replica(name).and_then(|replica| replica.description);
        self.cluster.get().is_some() && image_of_copy(name).is_none() && are_requested(description.as_deref())
    }

    async fn comparison(&self, name: &str, snapshot: Uuid) -> Result<Comparison, AgentError> {
        let mut holders = Vec::new();
        if let Some((declarations, _)) = self.cluster.get().filter(|_| self.compares_allocations(name)) {
            let volume = self.context.hub.replica(name).ok_or_else(|| not_found(name))?.volume;
            holders = declarations.repair_sources(&volume, name, &snapshot.to_string()).await?.unwrap_or_default();
        }
        let holders = holders.into_iter().map(|holder| (holder, AtomicBool::default())).collect();
        Ok(Comparison { replica: name.to_owned(), snapshot, holders })
    }

    /// Checks that the first `size` bytes of a snapshot differ from `base`, or from zeroes, only in the ascending `extents`.
    pub async fn check_allocations(
        &self,
        name: &str,
        (snapshot, base): (Uuid, Option<Uuid>),
        extents: &[Range<u64>],
        size: u64,
    ) -> Result<(), AgentError> {
        self.comparison(name, snapshot).await?.run(self, base, extents, 0..size, None).await.map(drop)
    }

    /// Like [`Self::check_allocations`], for the snapshot of a linked clone.
    pub(super) async fn check_clone_source(self, name: String, snapshot: Uuid) -> Result<(), AgentError> {
        let compare = |first| self.compare_snapshots(&name, (snapshot, None), first);
        let size = compare(0).await?.size_bytes;
        self.check_allocations(&name, (snapshot, None), &collect_extents(Some(size), compare).await?, size).await
    }

    /// Like [`Self::check_allocations`], for one part of a snapshot copy. Returns the offset at which the part must end.
    pub(super) async fn check_part(
        &self,
        name: &str,
        (snapshot, base): (Uuid, Option<Uuid>),
        extents: &[Range<u64>],
        window: Range<u64>,
    ) -> Result<u64, AgentError> {
        let key = (name.to_owned(), snapshot);
        locked(&self.comparisons).retain(|_, (created, _)| created.elapsed() < REUSE_TIME);
        let recent = locked(&self.comparisons).get(&key).map(|(_, comparison)| comparison.clone());
        let comparison = match recent {
            Some(comparison) => comparison,
            None => Arc::new(self.comparison(name, snapshot).await?),
        };
        locked(&self.comparisons).entry(key).or_insert_with(|| (Instant::now(), comparison.clone()));
        comparison.run(self, base, extents, window, Some(Instant::now() + PART_TIME)).await
    }

    /// Reads a byte range of a snapshot, and computes its checksums.
    pub(crate) async fn hash_snapshot(
        &self,
        name: &str,
        snapshot: Uuid,
        offset: u64,
        length: usize,
    ) -> Result<pb::HashSnapshotResponse, AgentError> {
        if !offset.is_multiple_of(BLOCK_BYTES as u64) {
            return Err(invalid("offset", &offset.to_string(), format!("a multiple of {BLOCK_BYTES} is allowed")));
        }
        if !length.is_multiple_of(BLOCK_BYTES) || length as u64 > CHUNK_BYTES {
            let allowed = format!("a multiple of {BLOCK_BYTES} up to {CHUNK_BYTES} is allowed");
            return Err(invalid("length", &length.to_string(), allowed));
        }
        let connection = self.export_for_job(name, Some(snapshot)).await?.connect().await?;
        if offset.saturating_add(length as u64) > connection.size() {
            let allowed = format!("the range must end within {} bytes", connection.size());
            return Err(invalid("offset", &offset.to_string(), allowed));
        }
        let data = connection.read(offset, vec![0; length]).await.map_err(|error| unreadable(name, &error))?;
        Ok(pb::HashSnapshotResponse { checksums: data.chunks(BLOCK_BYTES).map(block_checksum).collect() })
    }
}

/// Returns the checksum of a block in a `HashSnapshot` response. Agents of different versions compare these values, so
/// the CRCs 0 and 1 must stay mapped to 2 and 3.
fn block_checksum(block: &[u8]) -> u32 {
    match crc_fast::crc32_iscsi(block) {
        crc @ (0 | 1) => crc + 2,
        crc => crc,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_31_only_a_difference_in_an_unlisted_range_is_a_lost_allocation() {
        let suspect = [0..4096, 12288..20480];
        assert_eq!(first_difference(8192, &[1, 2, 3], &[9, 2, 3], &suspect), None);
        assert_eq!(first_difference(8192, &[1, 2, 3], &[9, 2, 9], &suspect), Some(16384));
    }
}
