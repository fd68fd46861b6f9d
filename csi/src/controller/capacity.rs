//! Volume sizes and capacity checks. They use the real scheduler, so the driver and the managers apply the same rules.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use addax_api::placement::DataLocality;
use addax_api::setting::Settings;
use addax_api::volume::MAX_SIZE_BYTES;
use addax_api::{MIB, VolumeSpec, space};
use addax_plan::capacity;
use addax_plan::model::observed::Observed;
use addax_plan::scheduler::{MAKE_SPACE, Place, Request, Scheduler};
use jiff::Timestamp;
use tonic::Status;

use super::Controller;
use crate::objects::Objects;
use crate::parameters::Class;
use crate::{Map, Result, names, pb};

/// Size of a volume whose request has no capacity range.
const DEFAULT_SIZE: i64 = 1024 * MIB;
/// Time for which the cached objects are reused. GetCapacity is called for every node and StorageClass.
const CACHE_TTL: Duration = Duration::from_secs(5);

/// Returns the size for a capacity range: a multiple of 1 MiB, and at least `least`, which must also be such a
/// multiple. The size excludes the volume's `overhead` bytes.
pub fn size(range: Option<pb::CapacityRange>, least: i64, overhead: i64) -> Result<i64> {
    let pb::CapacityRange { required_bytes: required, limit_bytes: limit } = range.unwrap_or_default();
    if required < 0 || limit < 0 || (limit > 0 && limit < required) {
        return Err(Status::invalid_argument(format!(
            "capacity_range is invalid: required_bytes is {required} and limit_bytes is {limit}"
        )));
    }
    let largest = MAX_SIZE_BYTES - overhead;
    let most = if limit == 0 { largest } else { limit.min(largest) / MIB * MIB };
    let wanted = if required == 0 { DEFAULT_SIZE.min(most) } else { required.saturating_add(MIB - 1) / MIB * MIB };
    Some(wanted.max(least)).filter(|size| *size <= most).ok_or_else(|| {
        let allowed = format!("the size must be a multiple of {MIB} from {least} to {largest} bytes");
        Status::out_of_range(format!(
            "capacity_range cannot be satisfied: required_bytes is {required} and limit_bytes is {limit}; {allowed}"
        ))
    })
}

/// Point-in-time view of the objects that the scheduler needs.
pub struct CapacityView {
    pub(super) observed: Observed,
    pub(super) now: Timestamp,
}

/// Cache of the most recent view.
#[derive(Clone, Default)]
pub struct CapacityCache(Arc<Mutex<Option<(Instant, Arc<CapacityView>)>>>);

impl CapacityView {
    pub async fn load(objects: &Objects) -> Result<Self> {
        let (nodes, replicas, snapshots, settings) =
            tokio::try_join!(objects.list(""), objects.list(""), objects.list(""), objects.list(""))?;
        let now = Timestamp::now();
        Ok(Self { observed: Observed::for_estimate(nodes, replicas, snapshots, settings, now), now })
    }

    /// The spec of a new volume.
    pub fn spec(&self, class: &Class, size: i64) -> Result<VolumeSpec> {
        let mut fields = class.spec.clone();
        fields.insert("size".to_owned(), size.into());
        let copies = self.observed.settings_in_force().default_replica_count;
        fields.entry(crate::parameters::REPLICAS).or_insert(copies.into());
        serde_json::from_value(fields.into()).map_err(|error| Status::invalid_argument(format!("parameters: {error}")))
    }

    /// Rejects a volume whose replicas cannot be scheduled, even after moves of other replicas.
    pub async fn require(self, objects: &Objects, volume: &str, spec: &VolumeSpec) -> Result<()> {
        // Only a linked clone of a known snapshot is bound to that snapshot's disks. Others are checked like empty volumes.
        let mut spec = spec.clone();
        spec.source.take_if(|source| source.full || self.observed.snapshots.get(&source.snapshot).is_none());
        let Err(why) = capacity::check(&self.observed, volume, &spec, self.now) else { return Ok(()) };
        if why.is_about_space()
            && capacity::can_make_room(&self.observed.with_volumes(objects.list("").await?), volume, &spec, self.now)
        {
            return Ok(());
        }
        Err(Status::resource_exhausted(format!("cannot schedule {} replicas: {why}", spec.number_of_replicas)))
    }

    /// Rejects a size for which the disk of a replica lacks space.
    pub async fn require_growth(self, objects: &Objects, volume: &str, size: i64) -> Result<()> {
        let observed = self.observed.with_volumes(objects.list("").await?);
        let settings = observed.settings_in_force();
        let grown = Scheduler::new(&observed, &settings, self.now).grow_volume(volume, size);
        grown.map_err(|why| Status::resource_exhausted(format!("{why}; {MAKE_SPACE}")))
    }

    /// Finds the largest size at which `copies` replicas can be scheduled, by binary search.
    fn largest(&self, spec: &VolumeSpec, copies: u32, only: Option<&[Place]>) -> i64 {
        let settings = self.observed.settings_in_force();
        let mut fits = 0;
        let mut too_large = MAX_SIZE_BYTES / MIB + 1;
        while too_large - fits > 1 {
            let middle = i64::midpoint(fits, too_large);
            let request = Request { size: middle * MIB, only, ..Request::new("", spec, &settings) };
            match Scheduler::new(&self.observed, &settings, self.now).place_all(request, copies as usize) {
                Ok(_) => fits = middle,
                Err(_) => too_large = middle,
            }
        }
        fits * MIB
    }

    /// Returns the total size of the replicas that a disk can still take, or 0 if it is not eligible. With over-provisioning,
    /// that can exceed the size of the largest replica.
    fn remaining(&self, spec: &VolumeSpec, settings: &Settings, disk: &Place) -> i64 {
        let mut scheduler = Scheduler::new(&self.observed, settings, self.now);
        let unreserved = scheduler.unreserved(disk);
        let smallest =
            Request { size: MIB, only: Some(std::slice::from_ref(disk)), ..Request::new("", spec, settings) };
        if scheduler.place(&smallest).is_err() {
            return 0;
        }
        let status =
            self.observed.nodes.get(&disk.node).and_then(|node| node.status.as_ref()?.disk_status.get(&disk.disk));
        let metadata = space::reserved_bytes(unreserved, status.map_or(0, |status| status.cluster_size)) - unreserved;
        (unreserved - metadata).max(0) / MIB * MIB
    }

    /// Returns the total capacity for new volumes with this spec, and the maximum size of a single volume, for pods on
    /// `node`. Every node can reach every volume, so the node matters only if the replica must be on it.
    fn capacity(&self, spec: &VolumeSpec, node: Option<&str>) -> (i64, i64) {
        let local = node.filter(|_| spec.data_locality == DataLocality::StrictLocal);
        let nodes = self.observed.nodes.entries().filter(|(name, _)| local.is_none_or(|local| local == *name));
        let nodes: Vec<Vec<Place>> = nodes
            .map(|(name, object)| {
                object.spec.disks.keys().map(|disk| Place { node: name.to_owned(), disk: disk.clone() }).collect()
            })
            .collect();
        let local_disks = local.map(|_| nodes.concat());
        let one = self.largest(spec, spec.number_of_replicas, local_disks.as_deref());
        if one == 0 {
            return (0, 0);
        }
        let settings = self.observed.settings_in_force();
        let free = nodes
            .iter()
            .map(|disks| disks.iter().map(|disk| self.remaining(spec, &settings, disk)).fold(0, i64::saturating_add));
        let may_share_node = Request::new("", spec, &settings).may_share.node;
        // The share of metadata is rounded up, so the sum can be slightly less than the largest volume.
        (replicated_capacity(free.collect(), spec.number_of_replicas, may_share_node).max(one), one)
    }
}

/// Returns the total size of the volumes with `replicas` replicas that fit on nodes with this free space.
fn replicated_capacity(mut free: Vec<i64>, replicas: u32, may_share_node: bool) -> i64 {
    free.sort_unstable_by(|a, b| b.cmp(a));
    // The k largest nodes hold at most k replicas of each volume, so the other nodes must hold the rest.
    let limits = (0..if may_share_node { 1 } else { replicas })
        .map(|k| free.iter().skip(k as usize).copied().fold(0, i64::saturating_add) / i64::from(replicas - k));
    limits.min().unwrap_or(0)
}

impl Controller {
    pub(super) async fn capacity(&self, request: pb::GetCapacityRequest) -> Result<pb::GetCapacityResponse> {
        let class = Class::parse(&request.parameters, &Map::new())?;
        // The external provisioner sends a capability without an access mode.
        let with_mode =
            request.volume_capabilities.iter().filter(|one| one.access_mode.is_some_and(|mode| mode.mode != 0));
        if with_mode.into_iter().any(|one| crate::capability::parse(Some(one)).is_err()) {
            return Ok(pb::GetCapacityResponse::default());
        }
        let recent = || self.room.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = recent().clone().filter(|(at, _)| at.elapsed() < CACHE_TTL);
        let room = match known {
            Some((_, room)) => room,
            None => {
                let room = Arc::new(CapacityView::load(&self.objects).await?);
                recent().insert((Instant::now(), room)).1.clone()
            }
        };
        let node =
            request.accessible_topology.as_ref().and_then(|topology| topology.segments.get(names::TOPOLOGY_NODE));
        let mut spec = room.spec(&class, MIB)?;
        let zone = node.map(|node| room.observed.nodes.get(node).map_or("", addax_api::Node::zone));
        let is_excluded = match zone {
            Some(zone) if spec.zone.is_empty() && crate::parameters::keeps_zone(&request.parameters) => {
                zone.clone_into(&mut spec.zone);
                false
            }
            zone => zone.is_some_and(|zone| zone != spec.zone) && room.confines_pods(&spec.zone),
        };
        let (all, one) = if is_excluded { (0, 0) } else { room.capacity(&spec, node.map(String::as_str)) };
        Ok(pb::GetCapacityResponse {
            available_capacity: all,
            maximum_volume_size: Some((one - super::volumes::overhead(&request.parameters)).max(0)),
            minimum_volume_size: Some(MIB),
        })
    }
}

#[cfg(test)]
mod tests {
    use addax_api::node::{CONDITION_READY, CONDITION_SCHEDULABLE, DiskSpace, DiskSpec, DiskStatus};
    use addax_api::setting::STORAGE_OVER_PROVISIONING_PERCENTAGE;
    use addax_api::{Node, NodeSpec, Setting, SettingSpec, condition};
    use tonic::Code;

    use super::*;

    #[test]
    fn the_total_is_what_the_eligible_disks_can_promise_even_beyond_their_capacity() {
        const GIB: i64 = 1024 * MIB;
        let now = Timestamp::UNIX_EPOCH;
        let mut disk = DiskStatus {
            cluster_size: MIB,
            storage_maximum: 10 * GIB,
            storage_available: 10 * GIB,
            space: Some(DiskSpace { limit: 49 * GIB, promised: 9 * GIB, ..DiskSpace::default() }),
            ..DiskStatus::default()
        };
        condition::set(&mut disk.conditions, CONDITION_SCHEDULABLE, true, "Schedulable", "", now);
        let mut node = Node::new("n1", NodeSpec::default());
        let status = node.status.get_or_insert_default();
        condition::set(&mut status.conditions, CONDITION_READY, true, "Ready", "", now);
        for (name, allow_scheduling) in [("enabled", true), ("disabled", false)] {
            node.spec.disks.insert(name.to_owned(), DiskSpec { allow_scheduling, ..DiskSpec::file("/disk", 0) });
            status.disk_status.insert(name.to_owned(), disk.clone());
        }
        let setting = Setting::new(STORAGE_OVER_PROVISIONING_PERCENTAGE, SettingSpec { value: "500".to_owned() });
        let observed = Observed::for_estimate(vec![node], Vec::new(), Vec::new(), vec![setting], now);
        let spec = VolumeSpec { number_of_replicas: 1, ..VolumeSpec::with_size(MIB) };
        let (total, largest) = CapacityView { observed, now }.capacity(&spec, None);
        assert!((39 * GIB..40 * GIB).contains(&total), "{total}");
        assert!((8 * GIB..=10 * GIB).contains(&largest), "{largest}");
    }

    #[test]
    fn a_large_node_adds_capacity_only_if_other_nodes_hold_the_other_replicas() {
        assert_eq!(replicated_capacity(vec![10, 100, 10], 3, false), 10);
        assert_eq!(replicated_capacity(vec![10, 100, 10], 2, false), 20);
        assert_eq!(replicated_capacity(vec![10, 100, 10], 3, true), 40);
        assert_eq!(replicated_capacity(vec![30, 30, 30, 30, 0], 3, false), 40);
        assert_eq!(replicated_capacity(vec![30, 30], 3, false), 0);
    }

    #[test]
    fn sizes_are_whole_mib_within_the_range() {
        let of = |required_bytes, limit_bytes, least| {
            size(Some(pb::CapacityRange { required_bytes, limit_bytes }), least, 0).map_err(|status| status.code())
        };
        assert_eq!(of(0, 0, MIB), Ok(DEFAULT_SIZE));
        assert_eq!(of(0, 5 * MIB + 1, MIB), Ok(5 * MIB));
        assert_eq!(of(MIB + 1, 0, MIB), Ok(2 * MIB));
        assert_eq!(of(1, 0, 300 * MIB), Ok(300 * MIB));
        assert_eq!(of(MIB + 1, MIB + 2, MIB), Err(Code::OutOfRange));
        assert_eq!(of(MIB, MIB, 2 * MIB), Err(Code::OutOfRange));
        assert_eq!(of(i64::MAX, 0, MIB), Err(Code::OutOfRange));
        assert_eq!(of(2, 1, MIB), Err(Code::InvalidArgument));
    }
}
