//! Repairs the unreadable blocks of a snapshot in place, from the other holders of that snapshot (drives fail in parts,
//! rule 35).
//!
//! Backups, exports, verifications and snapshot copies repair the blocks that they fail to read. The [`monitor`] repairs
//! those that anything else has failed to read.
//!
//! *Invariants.*
//! - Both replicas are listed as holders, because another lvol with the snapshot's name may have other data (consistent
//!   snapshots, rule 19).
//! - A source has not been rolled back (rollback detection, rule 24), and its lvstore verifies the block's checksum
//!   (verified copies, rule 31).
//! - A block counts as lost only if every source has answered, or after [`HOLDER_TIMEOUT`].
//!
//! *Failures.* [`AgentError::Damaged`] names blocks that are lost. Every other error is temporary.

pub(super) mod monitor;

use std::ops::Range;
use std::time::Duration;

use addax_api::integrity::describe_ranges;
use addax_nbd::ranges::{normalize, subtract};
use addax_proto::engine_v1 as pb;
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::commands::{Command, Located, call_owner};
use super::copies;
use super::peers::Peers;
use super::registry::{Replicas, locked};
use super::requests::{PartRequest, invalid, not_found};
use crate::error::AgentError;
use crate::extents::{CHUNK_BYTES, chunks};
use crate::state::snapshot_of_lvol;

pub(super) const BLOCK_BYTES: usize = crate::state::BLOCK_SIZE as usize;
const BLOCK: u64 = BLOCK_BYTES as u64;
/// Time for which a copy waits for a holder that does not answer, before it treats a block as lost.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which such a wait is forgotten, so that the next outage gets its own.
const WAIT_MEMORY: Duration = Duration::from_secs(3600);
/// Time for which a failed backup or export searches for further lost blocks to name.
const SEARCH_TIME: Duration = Duration::from_secs(10);

/// The result of an attempt to repair a range of a snapshot.
#[derive(Debug, Default)]
struct Attempt {
    /// The offset and the data of each block that another holder has provided.
    fetched: Vec<(u64, Vec<u8>)>,
    /// The ranges that no holder has provided.
    missing: Vec<Range<u64>>,
    /// Why a holder could not be asked.
    unanswered: Option<AgentError>,
    /// Whether the replica is not listed as a holder, so that no other holder was asked.
    is_unlisted: bool,
    /// Why a fetched block could not be rewritten.
    unwritten: Option<AgentError>,
}

pub(super) fn unreadable(replica: &str, error: &std::io::Error) -> AgentError {
    AgentError::Unavailable(format!("cannot read replica '{replica}': {error}"))
}

/// Widens byte ranges to whole blocks, and normalizes them.
fn whole_blocks(ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    normalize(ranges.into_iter().map(|range| range.start / BLOCK * BLOCK..range.end.next_multiple_of(BLOCK)).collect())
}

/// Reads a byte range, and returns the ranges of whole blocks that are unreadable now.
async fn find_unreadable(located: &Located, range: Range<u64>) -> Result<Vec<Range<u64>>, AgentError> {
    let mut found = Vec::new();
    for offset in range.clone().step_by(CHUNK_BYTES as usize) {
        let length = CHUNK_BYTES.min(range.end - offset);
        found.extend(located.disk.plane.client.addax_lvol_find_unreadable(&located.lvol, offset, length).await?);
    }
    Ok(whole_blocks(found))
}

/// A snapshot of a replica on this node, which is repaired where it cannot be read.
#[derive(Clone, Copy, Debug)]
pub struct Repairer<'a> {
    replicas: &'a Replicas,
    replica: &'a str,
    snapshot: Uuid,
}

impl Replicas {
    pub fn repairer<'a>(&'a self, replica: &'a str, snapshot: Uuid) -> Repairer<'a> {
        Repairer { replicas: self, replica, snapshot }
    }
}

impl Repairer<'_> {
    async fn locate(self) -> Result<Located, AgentError> {
        let snapshot = self.snapshot;
        call_owner(&self.replicas.owner(self.replica)?, |reply| Command::Locate { snapshot, base: None, reply }).await
    }

    async fn report(self, outcome: pb::CorruptionOutcome, ranges: Vec<Range<u64>>) -> Result<(), AgentError> {
        let Self { replicas, replica, snapshot } = self;
        if ranges.is_empty() {
            return Ok(());
        }
        tracing::warn!(replica, %snapshot, ?outcome, ranges = describe_ranges(&ranges), "unreadable blocks in a snapshot");
        call_owner(&replicas.owner(replica)?, |reply| Command::ReportUnreadable { outcome, ranges, reply }).await
    }

    /// Reads and verifies one block for another holder. It repairs nothing, so that holders never wait for each other.
    pub(crate) async fn provide(self, offset: u64) -> Result<Vec<u8>, AgentError> {
        let Self { replicas, replica, snapshot } = self;
        let connection = replicas.export_for_job(replica, Some(snapshot)).await?.connect().await?;
        if !offset.is_multiple_of(BLOCK) || offset >= connection.size() {
            let allowed = format!("a multiple of {BLOCK} below {} is allowed", connection.size());
            return Err(invalid("offset", &offset.to_string(), allowed));
        }
        let data = match connection.read(offset, vec![0; BLOCK_BYTES]).await {
            Ok(data) => data,
            Err(error) => {
                let error = unreadable(replica, &error);
                let is_readable = find_unreadable(&self.locate().await?, offset..offset + BLOCK).await?.is_empty();
                return Err(if is_readable { error } else { AgentError::Damaged(error.to_string()) });
            }
        };
        Ok(data)
    }

    /// Rewrites the unreadable blocks of a byte range that another holder can provide.
    async fn attempt(self, range: Range<u64>) -> Result<Attempt, AgentError> {
        let Self { replicas, replica, snapshot } = self;
        let located = self.locate().await?;
        let bad = find_unreadable(&located, range).await?;
        let Some((declarations, tls)) = replicas.cluster.get().filter(|_| !bad.is_empty()) else {
            return Ok(Attempt { missing: bad, ..Attempt::default() });
        };
        let volume = replicas.context.hub.replica(replica).ok_or_else(|| not_found(replica))?.volume;
        let Some(sources) = declarations.repair_sources(&volume, replica, &snapshot.to_string()).await? else {
            let why = AgentError::Unavailable("the replica is not listed as a holder of the snapshot".to_owned());
            return Ok(Attempt { missing: bad, unanswered: Some(why), is_unlisted: true, ..Attempt::default() });
        };
        let peers = Peers::new(replicas.clone(), tls.clone());
        let mut attempt = Attempt { missing: bad, ..Attempt::default() };
        let mut repaired = Vec::new();
        for source in sources {
            let offsets: Vec<u64> =
                attempt.missing.iter().flat_map(|range| range.clone().step_by(BLOCK_BYTES)).collect();
            for offset in offsets {
                let data = match peers.read_snapshot_block(&source, snapshot, offset).await {
                    Ok(data) if data.len() == BLOCK_BYTES => data,
                    Ok(_) | Err(AgentError::Damaged(_)) => continue,
                    Err(error) => {
                        let why = format!("replica '{}' cannot be asked: {error}", source.replica);
                        attempt.unanswered = Some(AgentError::Unavailable(why));
                        break;
                    }
                };
                let block = offset..offset + BLOCK;
                attempt.missing = subtract(&attempt.missing, std::slice::from_ref(&block));
                match located.disk.plane.client.addax_lvol_repair(&located.lvol, offset, &data).await {
                    Ok(()) => repaired.push(block),
                    Err(error) => attempt.unwritten = Some(error.into()),
                }
                attempt.fetched.push((offset, data));
            }
        }
        attempt.unanswered.take_if(|_| attempt.missing.is_empty());
        self.report(pb::CorruptionOutcome::Repaired, normalize(repaired)).await?;
        Ok(attempt)
    }

    /// Repairs the missing ranges through the other snapshots that may share them, such as the source of a linked clone.
    /// Those can have other holders.
    async fn attempt_relatives(self, attempt: &mut Attempt) -> Result<(), AgentError> {
        let located = self.locate().await?;
        let names: Vec<String> = self.replicas.lock().keys().cloned().collect();
        let mut lvols = located.disk.plane.client.lvols_of(&located.disk.store).await?;
        lvols.retain(|lvol| !lvol.suspected.is_empty());
        for lvol in lvols {
            let relative = names.iter().find_map(|name| Some((name.as_str(), snapshot_of_lvol(name, &lvol.name)?)));
            let Some((replica, snapshot)) = relative.filter(|found| *found != (self.replica, self.snapshot)) else {
                continue;
            };
            for range in &lvol.suspected {
                if attempt.missing.iter().any(|missing| missing.start < range.end && range.start < missing.end) {
                    let unanswered = match self.replicas.repairer(replica, snapshot).attempt(range.clone()).await {
                        Ok(other) => other.unanswered.filter(|_| !other.is_unlisted),
                        Err(AgentError::NotFound { .. }) => None,
                        Err(error) => Some(error),
                    };
                    attempt.unanswered = attempt.unanswered.take().or(unanswered);
                }
            }
        }
        // Only a read shows whether a repaired block was shared.
        for range in std::mem::take(&mut attempt.missing) {
            attempt.missing.extend(find_unreadable(&located, range).await?);
        }
        attempt.unanswered.take_if(|_| attempt.missing.is_empty());
        Ok(())
    }

    /// Like [`Self::attempt`], but includes the relatives, and fails unless the missing ranges count as lost.
    async fn repair(self, range: Range<u64>) -> Result<Attempt, AgentError> {
        let Self { replicas, replica, snapshot } = self;
        let mut attempt = self.attempt(range).await?;
        let had_bad_blocks = !attempt.missing.is_empty() || !attempt.fetched.is_empty();
        if !attempt.missing.is_empty() {
            self.attempt_relatives(&mut attempt).await?;
        }
        if had_bad_blocks && attempt.unanswered.is_none() {
            locked(&replicas.repair_waits).remove(&(replica.to_owned(), snapshot));
        }
        if let Some(why) = &attempt.unanswered {
            let mut waits = locked(&replicas.repair_waits);
            waits.retain(|_, since| since.elapsed() < WAIT_MEMORY);
            if waits.entry((replica.to_owned(), snapshot)).or_insert_with(Instant::now).elapsed() < HOLDER_TIMEOUT {
                let ranges = describe_ranges(&attempt.missing);
                let text = format!("replica '{replica}' cannot read {ranges} of snapshot {snapshot}, and {why}");
                return Err(AgentError::Unavailable(text));
            }
        }
        self.report(pb::CorruptionOutcome::Lost, attempt.missing.clone()).await?;
        Ok(attempt)
    }

    /// Repairs a byte range, and reports the blocks in it that are lost.
    pub(super) async fn repair_range(self, range: Range<u64>) -> Result<(), AgentError> {
        for start in range.clone().step_by(CHUNK_BYTES as usize) {
            self.repair(start..range.end.min(start + CHUNK_BYTES)).await?;
        }
        Ok(())
    }

    /// Reads and verifies whole blocks through an export of the snapshot. Returns the data, and the lost ranges, for which
    /// the data has zeroes.
    pub async fn read(
        self,
        connection: &addax_nbd::Client,
        offset: u64,
        buffer: Vec<u8>,
    ) -> Result<(Vec<u8>, Vec<Range<u64>>), AgentError> {
        let range = offset..offset + buffer.len() as u64;
        let within = |part: &Range<u64>| (part.start - offset) as usize..(part.end - offset) as usize;
        let (data, lost) = match connection.read(offset, buffer).await {
            Ok(data) => (data, Vec::new()),
            Err(error) if error.raw_os_error() != Some(nix::libc::EIO) => return Err(unreadable(self.replica, &error)),
            Err(_) => {
                let Attempt { fetched, missing, .. } = self.repair(range.clone()).await?;
                let mut data = vec![0; within(&range).len()];
                let mut skipped = missing.clone();
                for (start, block) in fetched {
                    let part = start.max(offset)..range.end.min(start + BLOCK);
                    data[within(&part)]
                        .copy_from_slice(&block[(part.start - start) as usize..(part.end - start) as usize]);
                    skipped.push(part);
                }
                for part in subtract(std::slice::from_ref(&range), &normalize(skipped)) {
                    let read = connection.read(part.start, vec![0; within(&part).len()]).await;
                    data[within(&part)].copy_from_slice(&read.map_err(|error| unreadable(self.replica, &error))?);
                }
                (data, missing)
            }
        };
        Ok((data, lost))
    }

    /// Returns the error for a backup or an export that has met lost ranges. It also names others that are quickly found.
    pub async fn loss_error(self, mut lost: Vec<Range<u64>>, size: u64) -> AgentError {
        let Self { replicas, replica, snapshot } = self;
        let search = async {
            let extents = replicas.export_for_job(replica, Some(snapshot)).await?.allocated_extents().await?;
            for (offset, length) in chunks(extents, size) {
                lost.extend(self.repair(offset..offset + length as u64).await?.missing);
            }
            Ok::<_, AgentError>(())
        };
        let is_complete = matches!(timeout(SEARCH_TIME, search).await, Ok(Ok(())));
        AgentError::Damaged(format!(
            "no replica can read {} of snapshot {snapshot}{}; overwrite these ranges in the volume and use a new snapshot, \
             or pass --zero-lost-blocks to accept zeroes in their place",
            describe_ranges(&normalize(lost)),
            if is_complete { "" } else { ", and other ranges may be lost too" },
        ))
    }

    /// Copies a part of the snapshot to another data plane. Blocks that are lost become errors there.
    pub(super) async fn send(
        self,
        located: &Located,
        mut request: PartRequest,
    ) -> Result<pb::SendSnapshotResponse, AgentError> {
        if let Some(sent) = copies::send(located, request.clone(), false).await? {
            return Ok(sent);
        }
        let Located { disk, lvol, base } = located;
        let cluster = disk.cluster_bytes.max(1);
        let batch = disk.plane.client.addax_lvol_get_difference(lvol, base.as_deref(), request.first / cluster).await?;
        // A bad sector can take seconds to read, so the part ends at the first cluster that has one.
        let most = std::mem::take(&mut request.most).div_ceil(cluster).max(1);
        let mut lost = Vec::new();
        for index in batch.differing_clusters.into_iter().take(most as usize) {
            request.most += cluster;
            let attempt = self.repair(index * cluster..(index + 1) * cluster).await?;
            // The destination then turns to the holder that can read the block.
            attempt.unwritten.map_or(Ok(()), Err)?;
            lost = attempt.missing;
            if !lost.is_empty() || !attempt.fetched.is_empty() {
                break;
            }
        }
        let Self { replica, snapshot, .. } = self;
        copies::send(located, request, !lost.is_empty()).await?.ok_or_else(|| match lost.is_empty() {
            true => AgentError::Unavailable(format!("replica '{replica}' has failed to read snapshot {snapshot}")),
            false => AgentError::Damaged(format!(
                "no replica can read {} of snapshot {snapshot}, and the destination disk cannot record lost blocks; \
                 upgrade the format of that disk, or delete the snapshot",
                describe_ranges(&lost)
            )),
        })
    }
}
