//! Verifies the data that backups, exports, clones, reverts and snapshot copies read from a snapshot (rule 31).
//!
//! A [`Verifier`] checks each 4 KiB block of a snapshot as follows:
//! 1. If the replica's metadata snapshot has a checksum for the block, that checksum decides.
//! 2. A block that matches the head's checksum is intact. One that differs from a current checksum of the head, and that
//!    the head still shares, is corrupt.
//! 3. For any other block, the other holders of the snapshot are queried in turn. A checksum in a holder's metadata
//!    snapshot decides. If the holder has none but has the same data, the block is intact.
//! 4. Otherwise the block is rejected if this replica was repaired there, or if it differs from a holder that was not.
//!
//! A transfer reads only the clusters that the replica lists as allocated or changed, so it would skip a cluster whose
//! allocation the disk has lost. [`Verifier::widen`] therefore adds the clusters that the other holders list.
//!
//! *Invariants.* Verification changes no readable data, and needs no engine. Volumes without checksums are not verified.
//!
//! *Failures.* [`AgentError::Damaged`] means that this replica cannot provide the data, and that the caller should use
//! another one. Every other error is temporary.

mod page;
mod revert;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use addax_api::backing_image::image_of_copy;
use addax_api::description::VolumeDescription;
use addax_api::integrity::CorruptionOutcome;
use addax_backup_store::ranges::normalize;
use addax_credentials::tls::TlsFiles;
use addax_proto::engine_v1 as pb;
use mirror_core::checksum;
use mirror_core::format::SUM_UNIT;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use self::page::{Page, Validity};
use super::chains::Located;
use super::owner::Command;
use super::{Holder, Replicas, call_owner, invalid, not_found};
use crate::backup::{CHUNK_BYTES, chunks, collect_extents};
use crate::disk::ReadyDisk;
use crate::engine::Peers;
use crate::error::AgentError;
use crate::server::Declarations;
use crate::state::{meta_lvol_name, meta_snapshot_lvol_name};

pub(super) const BLOCK_BYTES: usize = SUM_UNIT as usize;
/// Time for which one verifier waits for pages. An engine saves the page of a region 5 seconds after its last write.
const SETTLE_TIME: Duration = Duration::from_secs(7);
const SETTLE_POLL: Duration = Duration::from_millis(200);
/// Number of attempts to read the head while its page does not change.
const ATTEMPTS: usize = 3;
/// Time for which a holder is skipped after a failed request.
const HOLDER_PAUSE: Duration = Duration::from_secs(30);
/// Time for which the parts of a snapshot copy share one verifier.
const REUSE_TIME: Duration = Duration::from_secs(60);
/// Maximum number of snapshots that are verified concurrently for linked clones and reverts.
const CHECKS_MAX: usize = 2;
/// The reason for rejecting a block whose checksum is known.
const MISMATCH: &str = "does not match its checksum";

/// The state that the verifiers of a node share.
#[derive(Debug)]
pub(super) struct Verifiers {
    /// The API, and the certificates for other agents. Nothing is verified without them, which is for tests.
    pub(super) cluster: OnceLock<(Declarations, Option<TlsFiles>)>,
    /// The verifiers of recent snapshot copies by replica and snapshot, with their creation times.
    recent: Mutex<HashMap<(String, Uuid), (Instant, Option<Arc<Verifier>>)>>,
    /// The verification for the latest revert of each replica, with the ID of the revert's head.
    reverts: Mutex<HashMap<String, (Uuid, revert::Check)>>,
    checks: Semaphore,
}

impl Default for Verifiers {
    fn default() -> Self {
        let checks = Semaphore::new(CHECKS_MAX);
        Self { cluster: OnceLock::new(), recent: Mutex::default(), reverts: Mutex::default(), checks }
    }
}

/// The information with which the blocks of a snapshot are verified. Offsets are in bytes.
#[tonic::async_trait]
trait Evidence: std::fmt::Debug + Send + Sync {
    /// Reads the snapshot's own checksums. The page is either current or empty.
    async fn own_page(&self, offset: u64) -> Result<Page, AgentError>;
    /// Reads the stored checksums of the head.
    async fn page(&self, offset: u64) -> Result<Page, AgentError>;
    /// Computes the checksums of the replica's head.
    async fn head(&self, offset: u64, length: usize) -> Result<Vec<u32>, AgentError>;
    /// Returns the computed and the stored checksums of the snapshot on another replica.
    async fn holder(&self, holder: &Holder, offset: u64, length: usize)
    -> Result<pb::HashSnapshotResponse, AgentError>;
    /// Lists the ranges in which the snapshot on another replica may differ from `base`, or from zeroes.
    async fn extents(&self, holder: &Holder, base: Option<Uuid>) -> Result<Vec<Range<u64>>, AgentError>;
}

/// Verifies one snapshot of one replica. See the module documentation.
#[derive(Debug)]
pub(crate) struct Verifier {
    evidence: Box<dyn Evidence>,
    volume: String,
    replica: String,
    /// What the user can do if the snapshot is corrupt.
    advice: String,
    /// The other holders of the snapshot, each with the time of its latest failure.
    holders: Vec<(Holder, Mutex<Option<Instant>>)>,
    /// Replicas, and byte ranges in which their heads were repaired. A repair leaves the corrupt data in the snapshots.
    repaired: Vec<(String, Range<u64>)>,
    /// End of the wait for unsettled pages, which begins at the first one.
    settle_deadline: OnceLock<Instant>,
    /// A base, and the ranges that the other holders list for it. The parts of a snapshot copy share them.
    listed: Mutex<Option<(Option<Uuid>, Arc<[Range<u64>]>)>>,
}

fn checksums_of(data: &[u8]) -> Vec<u32> {
    data.as_chunks::<BLOCK_BYTES>().0.iter().map(|block| checksum(block)).collect()
}

pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Verifier {
    /// Returns the ascending byte ranges for a transfer: `extents`, in which this replica's snapshot may differ
    /// from `base`, and the corresponding ranges of the other holders. They can exceed the size of the snapshot.
    pub(crate) async fn widen(&self, mut extents: Vec<Range<u64>>, base: Option<Uuid>) -> Vec<Range<u64>> {
        for (holder, _) in &self.holders {
            match self.evidence.extents(holder, base).await {
                Ok(theirs) => extents.extend(theirs),
                // The holder may only lack the base, so it is still asked for checksums.
                Err(error) => {
                    tracing::warn!(replica = self.replica, with = holder.replica, %error, "cannot compare cluster maps");
                }
            }
        }
        normalize(extents)
    }

    /// Like [`Self::widen`], for one part of a snapshot copy. Returns the first `most` clusters that this replica (`own`) or
    /// another holder lists in a window of clusters of `cluster_bytes` each.
    pub(super) async fn widen_part(
        &self,
        own: &[u64],
        base: Option<Uuid>,
        (window, cluster_bytes): (Range<u64>, u64),
        most: usize,
    ) -> Vec<u64> {
        let cached = locked(&self.listed).clone().filter(|(of, _)| *of == base);
        let theirs: Arc<[Range<u64>]> = match cached {
            Some((_, theirs)) => theirs,
            None => self.widen(Vec::new(), base).await.into(),
        };
        *locked(&self.listed) = Some((base, theirs.clone()));
        let mut clusters: BTreeSet<u64> = own.iter().copied().collect();
        for range in theirs.iter() {
            let end = window.end.min(range.end.div_ceil(cluster_bytes));
            clusters.extend(window.start.max(range.start / cluster_bytes)..end);
        }
        clusters.into_iter().take(most).collect()
    }

    /// Verifies data that was read from the snapshot at `offset`, which must be a multiple of 4096.
    pub(crate) async fn verify(&self, mut offset: u64, mut data: &[u8]) -> Result<(), AgentError> {
        while !data.is_empty() {
            // A chunk lies within one region.
            let (chunk, rest) = data.split_at(data.len().min((CHUNK_BYTES - offset % CHUNK_BYTES) as usize));
            let found = checksums_of(chunk);
            let own = self.evidence.own_page(offset).await?;
            let mut doubtful = self.compare_with_own(offset, &found, &own, (0..found.len()).collect())?;
            if !doubtful.is_empty() {
                // The blocks that a current page lacks had never been written, so waiting would not help.
                let may_wait = own.validity != Validity::Current;
                let page = self.compare_with_page(offset, &found, &doubtful, may_wait).await?;
                doubtful.retain(|block| page.get(*block) != Some(found[*block]));
                self.compare_with_holders(offset, &found, doubtful).await?;
            }
            offset += chunk.len() as u64;
            data = rest;
        }
        Ok(())
    }

    /// Fails if one of the blocks differs from the snapshot's own checksum. Returns the blocks that have none.
    fn compare_with_own(
        &self,
        offset: u64,
        found: &[u32],
        own: &Page,
        mut blocks: Vec<usize>,
    ) -> Result<Vec<usize>, AgentError> {
        if let Some(block) = blocks.iter().find(|block| own.get(**block).is_some_and(|stored| stored != found[**block]))
        {
            return Err(self.corrupt(offset, *block, MISMATCH));
        }
        blocks.retain(|block| own.get(*block).is_none());
        Ok(blocks)
    }

    /// Fails if a current checksum of the head proves one of the blocks corrupt. Returns the head's page otherwise.
    async fn compare_with_page(
        &self,
        offset: u64,
        found: &[u32],
        blocks: &[usize],
        may_wait: bool,
    ) -> Result<Page, AgentError> {
        let mut page = self.settled_page(offset, may_wait).await?;
        for _ in 0..ATTEMPTS {
            let differs = |block: usize| page.get(block).is_some_and(|expected| expected != found[block]);
            if page.validity != Validity::Current || !blocks.iter().copied().any(differs) {
                break;
            }
            let head = self.evidence.head(offset, found.len() * BLOCK_BYTES).await?;
            let Some(block) =
                blocks.iter().copied().find(|block| differs(*block) && head.get(*block) == found.get(*block))
            else {
                break;
            };
            // A host may have written the region since the page was read.
            let again = self.settled_page(offset, may_wait).await?;
            if again == page {
                return Err(self.corrupt(offset, block, MISMATCH));
            }
            page = again;
        }
        Ok(page)
    }

    async fn settled_page(&self, offset: u64, may_wait: bool) -> Result<Page, AgentError> {
        loop {
            let page = self.evidence.page(offset).await?;
            if page.validity != Validity::Unsettled
                || !may_wait
                || Instant::now() >= *self.settle_deadline.get_or_init(|| Instant::now() + SETTLE_TIME)
            {
                return Ok(page);
            }
            sleep(SETTLE_POLL).await;
        }
    }

    /// Verifies the blocks that no checksum on this replica confirms.
    async fn compare_with_holders(
        &self,
        offset: u64,
        found: &[u32],
        mut doubtful: Vec<usize>,
    ) -> Result<(), AgentError> {
        let was_repaired = |replica: &str, block: usize| {
            let at = offset + (block * BLOCK_BYTES) as u64;
            self.repaired.iter().any(|(name, range)| name == replica && range.contains(&at))
        };
        let mut witnesses = Vec::new();
        for (holder, failed_at) in &self.holders {
            if doubtful.is_empty() || locked(failed_at).is_some_and(|at| at.elapsed() < HOLDER_PAUSE) {
                continue;
            }
            match self.evidence.holder(holder, offset, found.len() * BLOCK_BYTES).await {
                Ok(pb::HashSnapshotResponse { checksums: theirs, stored }) => {
                    let stored = Page { validity: Validity::Current, checksums: stored };
                    doubtful = self.compare_with_own(offset, found, &stored, doubtful)?;
                    doubtful.retain(|block| theirs.get(*block) != found.get(*block));
                    witnesses.push(holder.replica.as_str());
                }
                Err(error) => {
                    tracing::warn!(replica = self.replica, with = holder.replica, %error, "cannot compare a snapshot");
                    *locked(failed_at) = Some(Instant::now());
                }
            }
        }
        for block in doubtful {
            if was_repaired(&self.replica, block) {
                return Err(self.corrupt(offset, block, "was corrupt on this replica, and no checksum confirms it"));
            }
            if let Some(other) = witnesses.iter().find(|other| !was_repaired(other, block)) {
                let why = format!("differs from replica '{other}', and no checksum confirms it");
                return Err(self.corrupt(offset, block, &why));
            }
        }
        Ok(())
    }

    fn corrupt(&self, offset: u64, block: usize, why: &str) -> AgentError {
        let Self { volume, replica, advice, .. } = self;
        let offset = offset + (block * BLOCK_BYTES) as u64;
        tracing::error!(volume, replica, offset, why, "data corruption detected in a snapshot");
        AgentError::Damaged(format!(
            "the snapshot is corrupt on replica '{replica}': the block at byte {offset} {why}; {advice}"
        ))
    }
}

/// A snapshot of a replica on this node.
#[derive(Debug)]
struct LocalSnapshot {
    replicas: Replicas,
    peers: Peers,
    replica: String,
    snapshot: Uuid,
    area: Area,
    metadata_snapshot: Area,
}

/// A metadata area or a metadata snapshot, which may not exist.
#[derive(Debug)]
struct Area {
    disk: Arc<ReadyDisk>,
    /// UUID and size in bytes of the lvol.
    lvol: Option<(String, u64)>,
}

impl Area {
    async fn find(disk: Arc<ReadyDisk>, lvol: &str) -> Result<Self, AgentError> {
        let found = disk.plane.client.find_bdev(&disk.lvol_alias(lvol)).await?;
        Ok(Self { lvol: found.map(|bdev| (bdev.uuid.clone(), bdev.size())), disk })
    }

    /// See [`page::read`].
    async fn page(&self, replica: Option<&pb::Replica>, offset: u64) -> Result<Page, AgentError> {
        let Some((lvol, bytes)) = &self.lvol else { return Ok(Page::default()) };
        let client = &self.disk.plane.client;
        let read = |block: u64, blocks: u32| async move {
            client.addax_mirror_read_metadata(lvol, block, blocks).await.map_err(AgentError::from)
        };
        page::read(replica, offset, *bytes, read).await
    }
}

#[tonic::async_trait]
impl Evidence for LocalSnapshot {
    async fn own_page(&self, offset: u64) -> Result<Page, AgentError> {
        self.metadata_snapshot.page(None, offset).await.map(Page::if_current)
    }

    async fn page(&self, offset: u64) -> Result<Page, AgentError> {
        let replica = self.replicas.context.hub.replica(&self.replica).ok_or_else(|| not_found(&self.replica))?;
        self.area.page(Some(&replica), offset).await
    }

    async fn head(&self, offset: u64, length: usize) -> Result<Vec<u32>, AgentError> {
        self.replicas.hash(&self.replica, None, offset, length).await
    }

    async fn holder(
        &self,
        holder: &Holder,
        offset: u64,
        length: usize,
    ) -> Result<pb::HashSnapshotResponse, AgentError> {
        self.peers.hash_snapshot(holder, self.snapshot, offset, length).await
    }

    async fn extents(&self, holder: &Holder, base: Option<Uuid>) -> Result<Vec<Range<u64>>, AgentError> {
        collect_extents(None, |first| self.peers.compare_snapshots(holder, (self.snapshot, base), first)).await
    }
}

pub(super) fn unreadable(replica: &str, error: &std::io::Error) -> AgentError {
    AgentError::Unavailable(format!("cannot read replica '{replica}': {error}"))
}

impl Replicas {
    /// Enables verification, which needs the API and the agents of other nodes.
    pub(crate) fn enable_verification(&self, declarations: Declarations, tls: Option<TlsFiles>) {
        self.verifiers.cluster.get_or_init(|| (declarations, tls));
    }

    /// Returns `false` if the replica is known to have no checksums. This spares most copies a request to the API.
    pub(super) fn may_have_checksums(&self, name: &str) -> bool {
        let description = self.context.hub.replica(name).and_then(|replica| replica.description);
        self.verifiers.cluster.get().is_some()
            && image_of_copy(name).is_none()
            && VolumeDescription::parse(&description.unwrap_or_default()).spec.is_none_or(|spec| spec.checksums)
    }

    /// Returns the verifier of a snapshot, or `None` if the volume has no checksums.
    pub(crate) async fn verifier(&self, name: &str, snapshot: Uuid) -> Result<Option<Verifier>, AgentError> {
        let cluster = self.verifiers.cluster.get().filter(|_| self.may_have_checksums(name));
        let Some((declarations, tls)) = cluster else { return Ok(None) };
        let handle = self.owner(name)?;
        let Located { disk, .. } = call_owner(&handle, |reply| Command::LocateHead { reply }).await?;
        let volume = self.context.hub.replica(name).ok_or_else(|| not_found(name))?.volume;
        let object = declarations.get::<addax_api::Volume>(&volume).await?;
        if object.as_ref().is_some_and(|object| !object.spec.checksums) {
            return Ok(None);
        }
        let integrity = object.and_then(|object| object.status?.integrity).unwrap_or_default();
        let repaired = integrity
            .corruptions
            .iter()
            .filter(|range| range.outcome == CorruptionOutcome::Repaired)
            .map(|found| (found.replica.clone(), found.range()))
            .collect();
        let holders = declarations.other_holders(&volume, name, &snapshot.to_string()).await?;
        let holders = holders.into_iter().map(|holder| (holder, Mutex::default())).collect();
        let area = Area::find(disk.clone(), &meta_lvol_name(name)).await?;
        let metadata_snapshot = Area::find(disk, &meta_snapshot_lvol_name(name, &snapshot)).await?;
        let peers = Peers::new(self.clone(), tls.clone());
        let replica = name.to_owned();
        let local = LocalSnapshot {
            replicas: self.clone(),
            peers,
            replica: replica.clone(),
            snapshot,
            area,
            metadata_snapshot,
        };
        let evidence = Box::new(local);
        let advice = format!("repair the volume with `addax volume verify {volume}`, and then take a new snapshot");
        Ok(Some(Verifier {
            evidence,
            volume,
            replica,
            advice,
            holders,
            repaired,
            settle_deadline: OnceLock::new(),
            listed: Mutex::default(),
        }))
    }

    /// Like [`Self::verifier`], for a transfer that consists of many requests. They would otherwise each query the API and
    /// wait for pages.
    pub(super) async fn shared_verifier(
        &self,
        name: &str,
        snapshot: Uuid,
    ) -> Result<Option<Arc<Verifier>>, AgentError> {
        let key = (name.to_owned(), snapshot);
        locked(&self.verifiers.recent).retain(|_, (created, _)| created.elapsed() < REUSE_TIME);
        if let Some((_, verifier)) = locked(&self.verifiers.recent).get(&key) {
            return Ok(verifier.clone());
        }
        let verifier = self.verifier(name, snapshot).await?.map(Arc::new);
        locked(&self.verifiers.recent).insert(key, (Instant::now(), verifier.clone()));
        Ok(verifier)
    }

    /// Reads and verifies ascending byte ranges of a snapshot, for a transfer that does not pass through the agent.
    pub(super) async fn verify_extents(
        &self,
        verifier: &Verifier,
        snapshot: Uuid,
        extents: Vec<Range<u64>>,
    ) -> Result<(), AgentError> {
        let name = &verifier.replica;
        let connection = self.export_for_job(name, Some(snapshot)).await?.connect().await?;
        for (offset, length) in chunks(extents, connection.size()) {
            // A lost block needs no verification, because it stays an error.
            self.repairer(name, snapshot).read(&connection, Some(verifier), offset, vec![0; length]).await?;
        }
        Ok(())
    }

    /// Verifies all data of a snapshot, from which a linked clone is about to be created.
    pub(super) async fn verify_snapshot(self, name: String, snapshot: Uuid) -> Result<(), AgentError> {
        let _permit = self.verifiers.checks.acquire().await;
        let Some(verifier) = self.verifier(&name, snapshot).await? else { return Ok(()) };
        let extents = self.export_for_job(&name, Some(snapshot)).await?.allocated_extents().await?;
        self.verify_extents(&verifier, snapshot, verifier.widen(extents, None).await).await
    }

    /// Computes the checksums of a byte range of a snapshot, and reads those that its metadata snapshot stores.
    pub(crate) async fn hash_snapshot(
        &self,
        name: &str,
        snapshot: Uuid,
        offset: u64,
        length: usize,
    ) -> Result<pb::HashSnapshotResponse, AgentError> {
        let checksums = self.hash(name, Some(snapshot), offset, length).await?;
        let Located { disk, .. } = call_owner(&self.owner(name)?, |reply| Command::LocateHead { reply }).await?;
        let area = Area::find(disk, &meta_snapshot_lvol_name(name, &snapshot)).await?;
        let mut stored = area.page(None, offset).await?.if_current().checksums;
        stored.truncate(checksums.len());
        Ok(pb::HashSnapshotResponse { checksums, stored })
    }

    /// Computes the checksums of a byte range of a snapshot, or of the head.
    async fn hash(
        &self,
        name: &str,
        snapshot: Option<Uuid>,
        offset: u64,
        length: usize,
    ) -> Result<Vec<u32>, AgentError> {
        if !offset.is_multiple_of(BLOCK_BYTES as u64) {
            return Err(invalid("offset", &offset.to_string(), format!("a multiple of {BLOCK_BYTES} is allowed")));
        }
        if !length.is_multiple_of(BLOCK_BYTES) || length as u64 > CHUNK_BYTES {
            let allowed = format!("a multiple of {BLOCK_BYTES} up to {CHUNK_BYTES} is allowed");
            return Err(invalid("length", &length.to_string(), allowed));
        }
        let connection = self.export_for_job(name, snapshot).await?.connect().await?;
        if offset.saturating_add(length as u64) > connection.size() {
            let allowed = format!("the range must end within {} bytes", connection.size());
            return Err(invalid("offset", &offset.to_string(), allowed));
        }
        let data = connection.read(offset, vec![0; length]).await.map_err(|error| unreadable(name, &error))?;
        Ok(checksums_of(&data))
    }
}
