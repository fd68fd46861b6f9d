//! Determines which replicas have to leave their disks: those whose eviction or move was requested, and those on a disk that
//! has failed.
//!
//! *Rules.* The volume treats such a replica as missing: `replenish` first rebuilds a replacement elsewhere, and
//! removes the replica only when the volume has the requested number of replicas without it. `maintenance` attaches a
//! detached volume for this purpose.
//!
//! *Invariant.* No replica is removed before the volume has the requested number of other healthy replicas in sync.

use addax_api::Replica;
use addax_api::volume::VolumeConfig;

use crate::health;
use crate::model::observed::{Observed, Tabled};
use crate::volume::Pass;

/// Whether the replica is being moved, or its disk or node is being evicted.
pub(crate) fn is_evicting(observed: &Observed, replica: &Replica) -> bool {
    let node = observed.nodes.get(&replica.spec.node_id);
    let disk = node.and_then(|node| node.spec.disks.get(&replica.spec.disk_id));
    node.is_some_and(|node| node.spec.eviction_requested || crate::model::kubernetes::evicts(observed, node, replica))
        || disk.is_some_and(|disk| disk.eviction_requested)
        || replica.spec.move_to.is_some()
}

/// Whether the replica is being deleted or evicted, or is on a disk that has failed.
pub(crate) fn is_leaving(observed: &Observed, replica: &Replica) -> bool {
    replica.is_deleting() || is_evicting(observed, replica) || health::disk_failure(observed, replica).is_some()
}

/// The in-sync replicas that are not [leaving](is_leaving).
pub(crate) fn staying<'a>(pass: &Pass<'_>, config: &'a VolumeConfig) -> Vec<&'a String> {
    let leaves = |name: &String| pass.replicas.get(name).is_some_and(|replica| is_leaving(pass.observed, replica));
    config.in_sync.iter().filter(|name| !leaves(name)).collect()
}
