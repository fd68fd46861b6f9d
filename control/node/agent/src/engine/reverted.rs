//! Determines the regions that a revert may have changed, so that the others keep their generations (delta rebuild,
//! rule 9; ADR 17).
//!
//! Each in-sync replica compares the cluster maps of its former head and its new head. Every response contains all
//! changed regions, except dirty ones, which get a new generation anyway. The smallest response is used, because the
//! heads of a recently rebuilt replica may share no clusters.
//!
//! *Failures.* If no replica responds within [`COMPARE_DEADLINE`], the result is unknown and the mirror gives every region
//! a new generation. That costs a longer rebuild, but never data.

use std::ops::Range;
use std::time::Duration;

use mirror_core::OpenParams;
use mirror_core::format::{Geometry, RegionBits};

use crate::error::AgentError;
use crate::extents::collect_extents;
use crate::replica::Peers;
use crate::state::{DesiredEngine, DesiredMember};

/// Longest time for which the comparison delays the open.
const COMPARE_DEADLINE: Duration = Duration::from_secs(5);

/// Returns the value for [`mirror_core::MetaInit::reverted_regions`].
pub(super) async fn changed_regions(peers: &Peers, desired: &DesiredEngine, params: &OpenParams) -> Option<RegionBits> {
    let geometry = Geometry::for_volume(params.num_blocks, params.block_size).ok()?;
    let size = params.num_blocks * u64::from(params.block_size);
    let mut requests = Vec::new();
    for replica in params.revert_witnesses() {
        if let Some(member) = desired.members.get(replica.as_str()) {
            requests.push(changed_extents(peers, member, params.config.epoch.0, size));
        }
    }
    let responses = futures::future::join_all(requests).await;
    let sets = responses.into_iter().flatten().map(|extents| regions_of(&extents, &geometry, params.block_size));
    sets.min_by_key(RegionBits::count)
}

/// Returns the byte ranges in which the heads of a replica may differ.
async fn changed_extents(peers: &Peers, member: &DesiredMember, epoch: u64, size: u64) -> Option<Vec<Range<u64>>> {
    let collected = collect_extents(Some(size), |first| peers.compare_heads(member, epoch, first));
    let error = match tokio::time::timeout(COMPARE_DEADLINE, collected).await {
        Ok(Ok(extents)) => return Some(extents),
        Ok(Err(error)) => error,
        Err(_) => AgentError::Unavailable(format!("timed out after {COMPARE_DEADLINE:?}")),
    };
    tracing::info!(replica = %member.replica, %error, "the replica cannot report which regions the revert changed");
    None
}

/// Returns the regions that overlap any of the byte ranges, none of which may be empty.
fn regions_of(extents: &[Range<u64>], geometry: &Geometry, block_size: u32) -> RegionBits {
    let region_of = |byte: u64| geometry.region_of(byte / u64::from(block_size));
    let mut regions = RegionBits::empty(geometry.regions());
    for extent in extents {
        (region_of(extent.start)..=region_of(extent.end - 1)).for_each(|region| regions.insert(region));
    }
    regions
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn rule_09_every_region_that_an_extent_overlaps_counts_as_changed() {
        const MIB: u64 = 1 << 20;
        let geometry = Geometry::for_volume(8 * MIB / 4096, 4096).unwrap();
        let extents = [0..MIB, 3 * MIB - 4096..3 * MIB + 4096, 8 * MIB - 4096..8 * MIB];
        assert_eq!(regions_of(&extents, &geometry, 4096).iter().collect::<Vec<_>>(), [0, 2, 3, 7]);
    }
}
