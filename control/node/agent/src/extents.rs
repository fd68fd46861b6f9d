//! Extents: ascending byte ranges of a volume or a snapshot, and the chunks in which they are read.

use std::ops::Range;

use addax_proto::engine_v1::CompareSnapshotsResponse;

use crate::error::AgentError;

/// Size and alignment of one read or write.
pub const CHUNK_BYTES: u64 = 1 << 20;

/// Returns the offset and length of each chunk below `size` that one of the ascending extents touches.
pub fn chunks(extents: Vec<Range<u64>>, size: u64) -> impl Iterator<Item = (u64, usize)> + Send {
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
pub async fn collect_extents<F: Future<Output = Result<CompareSnapshotsResponse, AgentError>>>(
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
