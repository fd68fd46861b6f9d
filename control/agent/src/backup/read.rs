//! Sends the contents of a snapshot to `addax volume export`.
//!
//! *Invariant.* The stream ends with a message at the requested size only if all data before it was verified and sent.

use std::ops::Range;
use std::time::Duration;

use addax_proto::backup_v1 as pb;
use addax_proto::engine_v1::CompareSnapshotsResponse;
use tokio::sync::mpsc;
use tonic::Status;

use super::local_error;
use crate::error::AgentError;
use crate::server::Services;

/// Size and alignment of one read or write.
pub(crate) const CHUNK_BYTES: u64 = 1 << 20;
/// Longest wait for the client to accept a message.
const SEND_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval between empty messages while a read is slow, as it is on bad sectors. The read has its own deadlines.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// Returns the offset and length of each chunk below `size` that one of the ascending extents touches.
pub(crate) fn chunks(extents: Vec<Range<u64>>, size: u64) -> impl Iterator<Item = (u64, usize)> + Send {
    let mut next = 0;
    let indices = extents.into_iter().flat_map(move |extent| {
        let first = (extent.start / CHUNK_BYTES).max(next);
        next = extent.end.min(size).div_ceil(CHUNK_BYTES);
        first..next
    });
    indices.map(move |index| (index * CHUNK_BYTES, CHUNK_BYTES.min(size - index * CHUNK_BYTES) as usize))
}

/// Returns the byte ranges in which two snapshots may differ, up to `size` or to their end. `compare` returns the batch
/// that starts at a byte offset.
pub(crate) async fn collect_extents<F: Future<Output = Result<CompareSnapshotsResponse, AgentError>>>(
    size: Option<u64>,
    compare: impl Fn(u64) -> F,
) -> Result<Vec<Range<u64>>, AgentError> {
    let mut extents = Vec::new();
    let mut next = 0;
    loop {
        let batch = compare(next).await?;
        if batch.next_byte <= next {
            return Err(AgentError::Internal(format!("the comparison ends unexpectedly at byte {next}")));
        }
        let end = size.unwrap_or(batch.size_bytes);
        append_clusters(&mut extents, &batch.clusters, batch.cluster_bytes, end);
        next = batch.next_byte;
        if next >= end {
            return Ok(extents);
        }
    }
}

/// Appends ascending clusters as byte ranges. Adjacent ranges are merged, and everything from `size` on is dropped.
pub(crate) fn append_clusters(extents: &mut Vec<Range<u64>>, clusters: &[u64], cluster_bytes: u64, size: u64) {
    for start in clusters.iter().map(|cluster| cluster.saturating_mul(cluster_bytes)).take_while(|start| *start < size)
    {
        let end = size.min(start.saturating_add(cluster_bytes));
        match extents.last_mut() {
            Some(last) if last.end == start => last.end = end,
            _ => extents.push(start..end),
        }
    }
}

pub(super) fn is_zero(data: &[u8]) -> bool {
    data.chunks(4096).all(|block| block == &[0; 4096][..block.len()])
}

pub(super) async fn send_snapshot(
    services: &Services,
    pb::ReadSnapshotRequest { replica, snapshot, size_bytes: size, zero_lost_blocks }: pb::ReadSnapshotRequest,
    messages: &mpsc::Sender<Result<pb::SnapshotChunk, Status>>,
) -> Result<(), Status> {
    let uuid = snapshot.parse().map_err(|_| Status::invalid_argument("snapshot must be a UUID"))?;
    let export = || services.replicas.export_for_job(&replica, Some(uuid));
    let extents = export().await.map_err(local_error)?.allocated_extents().await.map_err(local_error)?;
    let connection = export().await.map_err(local_error)?.connect().await.map_err(local_error)?;
    let failed = |why: String| Status::unavailable(format!("cannot read snapshot {uuid} of replica {replica}: {why}"));
    if connection.size() < size {
        return Err(failed(format!("it has {} bytes, not {size}", connection.size())));
    }
    let send = |offset, data, lost| messages.send_timeout(Ok(pb::SnapshotChunk { offset, data, lost }), SEND_TIMEOUT);
    {
        let mut check = std::pin::pin!(services.replicas.check_allocations(&replica, (uuid, None), &extents, size));
        loop {
            match tokio::time::timeout(KEEP_ALIVE, &mut check).await {
                Ok(checked) => break checked.map_err(local_error)?,
                Err(_) => send(0, Vec::new(), Vec::new()).await.map_err(|error| failed(error.to_string()))?,
            }
        }
    }
    let repairer = services.replicas.repairer(&replica, uuid);
    for (offset, length) in chunks(extents, size) {
        let mut read = std::pin::pin!(repairer.read(&connection, offset, vec![0; length]));
        let (data, lost) = loop {
            match tokio::time::timeout(KEEP_ALIVE, &mut read).await {
                Ok(read) => break read.map_err(local_error)?,
                Err(_) => send(offset, Vec::new(), Vec::new()).await.map_err(|error| failed(error.to_string()))?,
            }
        };
        if !lost.is_empty() && !zero_lost_blocks {
            return Err(local_error(repairer.loss_error(lost, size).await));
        }
        let lost = lost.into_iter().map(|Range { start, end }| pb::LostRange { start, end }).collect();
        // An empty message keeps the client from timing out during a long run of zeroes.
        let data = if is_zero(&data) { Vec::new() } else { data };
        send(offset, data, lost).await.map_err(|error| failed(error.to_string()))?;
    }
    send(size, Vec::new(), Vec::new()).await.map_err(|error| failed(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_are_aligned_distinct_and_clipped() {
        const C: u64 = CHUNK_BYTES;
        let found: Vec<_> = chunks(vec![1..2, 9..C + 1, 3 * C..5 * C, 7 * C..8 * C], 3 * C + 512).collect();
        assert_eq!(found, [(0, 1 << 20), (C, 1 << 20), (3 * C, 512)]);
    }

    #[test]
    fn clusters_are_merged_across_batches_and_clipped_to_the_volume() {
        let mut extents = Vec::new();
        append_clusters(&mut extents, &[0, 2, 3], 10, 75);
        append_clusters(&mut extents, &[4, 7, 8], 10, 75);
        assert_eq!(extents, [0..10, 20..50, 70..75]);
    }
}
