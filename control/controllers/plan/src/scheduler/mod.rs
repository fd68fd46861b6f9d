//! The replica scheduler: chooses a node and a disk for a replica, and explains why the others are ineligible.
//!
//! *Flow.* Every disk of every node is a candidate. `filter` rejects candidates, each with a reason. `rank` chooses
//! among the rest: a node that others reach, then the fewest [`Violations`] together with the volume's other replicas,
//! then a node that is not held back, then the spread of a workload's single-replica volumes, then a disk that can keep its trash or erases only the oldest,
//! then the emptier node, then the emptier disk.
//! A hash of the volume's name breaks ties, which spreads volumes.
//!
//! *Invariants.* A replica is placed or expanded only where its whole reservation fits into the disk's account (ADR 105). The
//! scheduler adds to that account only the Replica objects that the agent has not granted yet, and the placements of the same
//! reconcile. Managers decide concurrently, so the disk's agent has the last word.
//!
//! *Failures.* If no disk is eligible, the result is [`Unschedulable`], which has a typed reason per disk and displays
//! as one sentence.

mod filter;
mod flaws;
mod rank;
mod refusal;

use std::collections::BTreeMap;

use addax_api::node::{DiskStatus, ReplicaSpace};
use addax_api::replica::ReplicaMove;
use addax_api::setting::Settings;
use addax_api::space::{reserved_bytes, scheduled_size, whole_clusters};
use addax_api::{Replica, VolumeSpec};
use jiff::Timestamp;

use crate::health;
use crate::model::observed::{Observed, Tabled};
use crate::space::relief;

pub use flaws::Violations;
pub(crate) use refusal::bytes;
pub use refusal::{InsufficientSpace, Refusal, Refused, Unschedulable};

/// The advice that a message gives to the operator when no disk is eligible.
pub const MAKE_SPACE: &str =
    "to fix this, free up space, enable scheduling, or add a disk (`addax disk ls` lists the disks)";

/// The scheduling requirements of a replica.
#[derive(Clone, Debug)]
pub struct Request<'a> {
    /// The volume's name.
    pub volume: &'a str,
    /// Size in bytes.
    pub size: i64,
    /// Whether the replica belongs to a standby volume, and also reserves space for a restore point.
    pub standby: bool,
    /// Bytes of the guaranteed snapshots that are copied to the replica after its rebuild.
    pub snapshot_bytes: i64,
    /// Bytes that the replica will store, without droppable snapshots.
    pub stored_bytes: i64,
    /// Bytes of droppable snapshots that the replica copies in addition, if its disk has room for them.
    pub droppable_bytes: i64,
    /// The backing image that the disk must also hold; empty if there is none.
    pub image: &'a str,
    /// Disks on which a rebuild or a replica of the volume has failed, each with the end of its backoff.
    pub backoffs: Vec<(Place, Timestamp)>,
    /// The node of the volume's engine, which must reach the replica on the storage network.
    pub engine_node: Option<&'a str>,
    /// Tags that the node must have.
    pub node_selector: &'a [String],
    /// Tags that the disk must have.
    pub disk_selector: &'a [String],
    /// The zone that the node must be in; empty for any.
    pub zone: &'a str,
    /// The group and the member of a single-replica volume that is spread with others.
    pub spread: Option<(&'a str, &'a str)>,
    /// The failure domains that replicas may share if there is no alternative.
    pub may_share: Sharing,
    /// Placements of the volume's other replicas.
    pub beside: Vec<Place>,
    /// The node that should have a local replica.
    pub local: Option<&'a str>,
    /// Whether the replica must be on the local node.
    pub only_local: bool,
    /// The replica that the new one replaces because of a move, and the request for that move.
    pub moved: Option<(Place, ReplicaMove)>,
    /// The disks to consider; `None` for all.
    pub only: Option<&'a [Place]>,
}

/// The failure domains that replicas of one volume may share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sharing {
    /// A node.
    pub node: bool,
    /// A zone.
    pub zone: bool,
    /// A disk.
    pub disk: bool,
}

impl<'a> Request<'a> {
    /// The request for the first replica of a detached volume.
    pub fn new(volume: &'a str, spec: &'a VolumeSpec, settings: &Settings) -> Self {
        Self {
            volume,
            size: spec.size,
            standby: spec.standby.is_some(),
            snapshot_bytes: 0,
            stored_bytes: 0,
            droppable_bytes: 0,
            image: &spec.backing_image,
            backoffs: Vec::new(),
            engine_node: None,
            node_selector: &spec.node_selector,
            disk_selector: &spec.disk_selector,
            zone: &spec.zone,
            spread: spec.spread(),
            may_share: Sharing {
                node: spec.replica_soft_anti_affinity || settings.replica_soft_anti_affinity,
                zone: !spec.zone.is_empty()
                    || spec.replica_zone_soft_anti_affinity.unwrap_or(settings.replica_zone_soft_anti_affinity),
                disk: spec.replica_disk_soft_anti_affinity.unwrap_or(settings.replica_disk_soft_anti_affinity),
            },
            beside: Vec::new(),
            local: spec.initial_node(),
            only_local: spec.initial_node().is_some(),
            moved: None,
            only: None,
        }
    }

    /// Bytes that the replica reserves on a disk with clusters of `cluster` bytes.
    fn reserved_bytes(&self, cluster: i64) -> i64 {
        reserved_bytes(scheduled_size(self.size, self.standby), cluster).saturating_add(self.snapshot_bytes)
    }

    /// Whether the request allows a disk of the node, or any of its disks.
    fn is_about(&self, node: &str, disk: Option<&str>) -> bool {
        let is_disk = |name: &str| disk.is_none_or(|disk| name == disk);
        let is_target = |to: &ReplicaMove| {
            (to.node_id.is_empty() || to.node_id == node) && (to.disk_id.is_empty() || is_disk(&to.disk_id))
        };
        self.only.is_none_or(|only| only.iter().any(|place| place.node == node && is_disk(&place.disk)))
            && self.moved.as_ref().is_none_or(|(_, to)| is_target(to))
    }
}

/// The node and disk of a replica.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    /// The node.
    pub node: String,
    /// The disk's name on the node.
    pub disk: String,
}

impl Place {
    /// The placement of an existing replica.
    pub fn of(copy: &Replica) -> Self {
        Self { node: copy.spec.node_id.clone(), disk: copy.spec.disk_id.clone() }
    }
}

/// A candidate disk. Sizes are in bytes.
#[derive(Clone, Debug)]
pub(crate) struct Candidate<'a> {
    pub(crate) node: &'a str,
    pub(crate) disk: &'a str,
    pub(crate) maximum: i64,
    /// Free space, and the space that dropping snapshots and erasing the trash would free.
    pub(crate) available: i64,
    /// Whether the file system under a disk file limits the free space.
    pub(crate) is_limited_by_file_system: bool,
    /// The space that the disk may promise.
    pub(crate) limit: i64,
    /// The promised and the requested space, without the trash.
    pub(crate) scheduled: i64,
    /// Deletion time of the newest trash that has to be erased for the new replica.
    pub(crate) reclaims: Option<Timestamp>,
}

/// Schedules replicas during one reconcile, taking its own earlier placements into account.
#[derive(Clone, Debug)]
pub struct Scheduler<'a> {
    observed: &'a Observed,
    settings: &'a Settings,
    now: Timestamp,
    /// The reserved and the stored bytes of the placements so far, by node and disk.
    placed: BTreeMap<String, BTreeMap<String, [i64; 2]>>,
}

impl<'a> Scheduler<'a> {
    /// Creates a scheduler with no placements beyond those in the observed state.
    pub fn new(observed: &'a Observed, settings: &'a Settings, now: Timestamp) -> Self {
        Self { observed, settings, now, placed: BTreeMap::new() }
    }

    /// Schedules one replica and reserves its space.
    ///
    /// # Errors
    /// Why each disk was rejected.
    pub fn place(&mut self, request: &Request<'_>) -> Result<Place, Unschedulable> {
        let mut refusals = Vec::new();
        let mut fit = Vec::new();
        for (node, object) in self.observed.nodes.entries() {
            if !request.is_about(node, None) {
                continue;
            }
            if let Err(reason) = filter::node(self, request, node, object) {
                refusals.push(Refused::node(node, reason));
                continue;
            }
            let is_about = |disk: &str| request.is_about(node, Some(disk));
            for (disk, spec) in object.spec.disks.iter().filter(|(disk, _)| is_about(disk)) {
                let status = object.status.as_ref().and_then(|status| status.disk_status.get(disk));
                match filter::disk(self, request, node, disk, spec, status) {
                    Ok(candidate) => fit.push((object, candidate)),
                    Err(reason) => refusals.push(Refused::disk(node, disk, reason)),
                }
            }
        }
        let Some(place) = rank::best(self, request, &fit) else {
            return Err(Unschedulable { size: request.size, standby: request.standby, refusals });
        };
        let disk =
            self.observed.nodes.get(&place.node).and_then(|node| node.status.as_ref()?.disk_status.get(&place.disk));
        self.add(&place, request.reserved_bytes(disk.map_or(0, |disk| disk.cluster_size)), request.stored_bytes);
        Ok(place)
    }

    /// Schedules `count` replicas of one volume, each taking the previous ones into account.
    ///
    /// # Errors
    /// Why each disk was rejected for the first unschedulable replica.
    pub fn place_all(&mut self, mut request: Request<'_>, count: usize) -> Result<Vec<Place>, Unschedulable> {
        let present = request.beside.len();
        for _ in 0..count {
            let place = self.place(&request)?;
            request.beside.push(place);
        }
        Ok(request.beside.split_off(present))
    }

    /// Checks that an existing replica can be expanded on its disk, and reserves the additional space.
    ///
    /// # Errors
    /// Why its disk was rejected.
    pub fn grow(&mut self, copy: &Replica, size: i64) -> Result<(), InsufficientSpace> {
        let node = copy.spec.node_id.clone();
        let disk = copy.spec.disk_id.clone();
        match filter::growth(self, copy, size) {
            Ok(more) => {
                self.add(&Place { node, disk }, more, 0);
                Ok(())
            }
            Err(reason) => {
                let (copy, from) = (copy.reference().name, copy.spec.size);
                Err(InsufficientSpace { copy, from, size, refused: Refused::disk(&node, &disk, reason) })
            }
        }
    }

    /// Checks that the volume's healthy replicas can be expanded to `size` bytes. Replicas that have failed or are
    /// being deleted are skipped. A disk may also make room by moving a replica, if the observed state includes the Volumes.
    ///
    /// # Errors
    /// The first replica whose disk is too small.
    pub fn grow_volume(&mut self, volume: &str, size: i64) -> Result<(), InsufficientSpace> {
        let observed = self.observed;
        let now = self.now;
        let is_used = |replica: &&Replica| {
            !replica.is_deleting()
                && replica.spec.failed_at.is_none()
                && health::fault(observed, replica, now).is_none()
        };
        let mut used = observed.replicas.of_volume(volume).filter(is_used);
        used.try_for_each(|replica| {
            let reserved = |size| reserved_bytes(scheduled_size(size, replica.spec.standby), 1);
            let can_make_room =
                || relief::can_move(observed, replica, reserved(size) - reserved(replica.spec.size), now);
            self.grow(replica, size).or_else(|why| if why.is_lasting() && !can_make_room() { Err(why) } else { Ok(()) })
        })
    }

    /// Returns the bytes that a disk can still promise, which is 0 if the disk is unknown.
    pub fn unreserved(&self, place: &Place) -> i64 {
        filter::at(self, &place.node, &place.disk).map_or(0, |(disk, _)| (disk.limit - disk.scheduled).max(0))
    }

    /// Assumes that a replica with this share has left its disk.
    pub(crate) fn release(&mut self, place: &Place, share: &ReplicaSpace) {
        self.add(place, -share.reserved, share.droppable - share.stored);
    }

    fn add(&mut self, place: &Place, reserved: i64, stored: i64) {
        let sums = self.placed.entry(place.node.clone()).or_default().entry(place.disk.clone()).or_default();
        *sums = [sums[0].saturating_add(reserved), sums[1].saturating_add(stored)];
    }

    fn placed(&self, node: &str, disk: &str) -> [i64; 2] {
        self.placed.get(node).and_then(|disks| disks.get(disk)).copied().unwrap_or_default()
    }

    /// Whether the replica's disk exceeds its limit even without the trash, if `more` bytes are added.
    pub(crate) fn is_over_limit(&self, replica: &Replica, more: i64) -> bool {
        filter::home(self, replica).is_ok_and(|(disk, _)| filter::within_limit(more, &disk).is_err())
    }

    /// Bytes that count against the disk's limit, including the placements of this reconcile.
    fn scheduled(&self, node: &str, disk: &str, status: &DiskStatus) -> i64 {
        let others = match &status.space {
            Some(space) => space.promised - space.granted,
            // The node runs version 0.2.
            None => status.storage_snapshots + status.storage_orphaned,
        };
        let requested = self.observed.replicas.requested(node, disk, status.cluster_size);
        let [placed, _] = self.placed(node, disk);
        requested.saturating_add(placed).saturating_add(others - status.storage_trash)
    }
}

/// The replicas scheduled on a disk, with their sizes rounded up to whole clusters. A replica that is being deleted
/// counts until its data is deleted.
pub fn scheduled_replicas<'a>(
    observed: &'a Observed,
    node: &str,
    disk: &'a str,
    cluster: i64,
) -> impl Iterator<Item = (String, i64)> + use<'a> {
    observed.replicas.on_node(node).filter(move |replica| replica.spec.disk_id == disk).map(move |replica| {
        let size = scheduled_size(replica.spec.size, replica.spec.standby);
        (replica.reference().name, whole_clusters(size, cluster))
    })
}

#[cfg(test)]
mod tests;
