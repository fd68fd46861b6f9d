//! Checks that a replica which leaves the trash can reserve its whole size again (out of space, rule 27).
//!
//! *Invariant.* A replica that has given up its reservation is not written until its disk is within its limit. Other
//! adopted replicas never gave theirs up, so they are not checked.

use addax_api::description::VolumeDescription;
use addax_api::setting::STORAGE_OVER_PROVISIONING_PERCENTAGE;
use addax_api::space::reserved_bytes;
use addax_api::{InstanceState, Replica, ResourceExt};

use super::Pass;
use crate::model::predicates::state_of;
use crate::scheduler::Scheduler;
use crate::space::share_of;

/// Whether a disk can reserve a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Space {
    Enough,
    /// The status of the disk is about to change.
    Unknown,
    Lacking,
}

/// Whether the replica was in the trash. Its description shows this even after it has become an ordinary orphan.
pub(super) fn was_trashed(pass: &Pass<'_>, name: &str) -> bool {
    pass.observed.orphans.get(name).is_some_and(|orphan| {
        let label = orphan.status.as_ref().and_then(|status| status.label.as_ref());
        orphan.spec.trash.is_some() || label.is_some_and(|label| VolumeDescription::parse(&label.description).trashed)
    })
}

pub(super) fn space(pass: &Pass<'_>, replica: &Replica) -> Space {
    let observed = pass.observed;
    let Some(disk) = observed.disk_of(replica) else { return Space::Enough };
    let is_reporting = pass.is_node_up(&replica.spec.node_id) && state_of(replica) == InstanceState::Running;
    if is_reporting && !disk.scheduled_replicas.contains_key(&replica.name_any()) {
        return Space::Unknown;
    }
    // The last report of an unavailable disk still counts the replica's snapshots as trash.
    let peers = pass.replicas.values().filter_map(|peer| peer.status.as_ref());
    let snapshots = peers.map(|peer| peer.used_bytes() - peer.allocated_bytes).max().unwrap_or(0);
    let uncounted = if is_reporting { 0 } else { snapshots.min(disk.storage_trash) };
    if !Scheduler::new(observed, &pass.settings, pass.now).is_over_limit(replica, uncounted) {
        // The agent can grant the space to a snapshot until it has stopped counting the replica as trash.
        let whole = reserved_bytes(replica.status.as_ref().map_or(0, |status| status.size), disk.cluster_size);
        let is_trash = share_of(observed, replica).is_some_and(|share| share.reserved - share.snapshots < whole);
        return if is_reporting && is_trash { Space::Unknown } else { Space::Enough };
    }
    let is_leaving = |name: &String| {
        let other = observed.replicas.get(name);
        other.is_none_or(|other| observed.volumes.get(&other.spec.volume_name).is_some_and(|one| one.is_being_erased()))
    };
    if is_reporting && disk.scheduled_replicas.keys().any(is_leaving) { Space::Unknown } else { Space::Lacking }
}

/// Describes the shortage and the commands that end it.
pub(super) fn shortage(replica: &Replica) -> String {
    format!(
        "replica {} needs unreserved space on disk {}/{}; remove a volume from that disk, or accept over-provisioning \
         with `addax setting set {STORAGE_OVER_PROVISIONING_PERCENTAGE} PERCENT`",
        replica.name_any(),
        replica.spec.node_id,
        replica.spec.disk_id
    )
}
