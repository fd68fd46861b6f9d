//! Moving copies off a disk or a node: which ones are to go.
//!
//! *Rules.* A copy whose eviction is asked for counts as one that the volume must do without: `replenish` makes and rebuilds
//! another one elsewhere first, and removes this one only when the volume is complete without it. A volume that nobody wants
//! attached is attached for that by `offline`.
//!
//! *Invariant.* No copy goes before the volume has as many others in sync as it wants.

use addax_api::Replica;
use addax_api::volume::VolumeConfig;

use crate::observed::{Observed, Tabled};
use crate::volume::Pass;

/// Whether the copy is on a disk or a node that is to be emptied.
pub(crate) fn is_evicting(observed: &Observed, replica: &Replica) -> bool {
    let node = observed.nodes.get(&replica.spec.node_id);
    let disk = node.and_then(|node| node.spec.disks.get(&replica.spec.disk_id));
    node.is_some_and(|node| node.spec.eviction_requested || crate::kubernetes::evicts(observed, node, replica))
        || disk.is_some_and(|disk| disk.eviction_requested)
}

/// The copies in sync that stay: neither on disks to be emptied nor being deleted.
pub(crate) fn staying<'a>(pass: &Pass<'_>, config: &'a VolumeConfig) -> Vec<&'a String> {
    let goes = |copy: &Replica| copy.is_deleting() || is_evicting(pass.observed, copy);
    let leaves = |name: &String| pass.replicas.get(name).is_some_and(&goes);
    config.in_sync.iter().filter(|name| !leaves(name)).collect()
}
