//! Sends the contents of a snapshot to `addax volume export`.
//!
//! *Invariant.* The stream ends with a message at the requested size only if all data before it was verified and sent.

use std::ops::Range;
use std::time::Duration;

use addax_proto::backup_v1 as pb;
use tokio::sync::mpsc;
use tonic::Status;

use super::local_error;
use crate::server::Services;

/// Size and alignment of one read or write.
pub(crate) const CHUNK_BYTES: u64 = 1 << 20;
/// Longest wait for the client to accept a message.
const SEND_TIMEOUT: Duration = Duration::from_secs(120);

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

pub(super) fn is_zero(data: &[u8]) -> bool {
    data.chunks(4096).all(|block| block == &[0; 4096][..block.len()])
}

pub(super) async fn send_snapshot(
    services: &Services,
    pb::ReadSnapshotRequest { replica, snapshot, size_bytes: size }: pb::ReadSnapshotRequest,
    messages: &mpsc::Sender<Result<pb::SnapshotChunk, Status>>,
) -> Result<(), Status> {
    let uuid = snapshot.parse().map_err(|_| Status::invalid_argument("snapshot must be a UUID"))?;
    let verifier = services.replicas.verifier(&replica, uuid).await.map_err(local_error)?;
    let export = || services.replicas.export_for_job(&replica, Some(uuid));
    let extents = export().await.map_err(local_error)?.allocated_extents().await.map_err(local_error)?;
    let connection = export().await.map_err(local_error)?.connect().await.map_err(local_error)?;
    let failed = |why: String| Status::unavailable(format!("cannot read snapshot {uuid} of replica {replica}: {why}"));
    if connection.size() < size {
        return Err(failed(format!("it has {} bytes, not {size}", connection.size())));
    }
    let send = |offset, data| messages.send_timeout(Ok(pb::SnapshotChunk { offset, data }), SEND_TIMEOUT);
    for (offset, length) in chunks(extents, size) {
        let data = connection.read(offset, vec![0; length]).await.map_err(|error| failed(error.to_string()))?;
        if let Some(verifier) = &verifier {
            verifier.verify(offset, &data).await.map_err(local_error)?;
        }
        // An empty message keeps the client from timing out during a long run of zeroes.
        let data = if is_zero(&data) { Vec::new() } else { data };
        send(offset, data).await.map_err(|error| failed(error.to_string()))?;
    }
    send(size, Vec::new()).await.map_err(|error| failed(error.to_string()))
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
}
