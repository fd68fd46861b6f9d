//! The decisions that protect other volumes from a check: which space it may use, which data plane it may kill, and which
//! volumes it may erase, and the faults that it reports. All of them are pure functions of the API objects.

use addax_api::node::{CONDITION_READY, DiskStatus};
use addax_api::setting::Settings;
use addax_api::space::{margin, percent, reserved_bytes};
use addax_api::{Condition, Node, Volume, VolumeSpec, condition};
use addax_plan::model::observed::Observed;
use addax_plan::scheduler::{Place, Request, Scheduler};
use anyhow::{Context as _, Result, ensure};
use jiff::Timestamp;
use kube::ResourceExt;

use crate::output::bytes;

/// Prefix of the names of scratch volumes.
pub const PREFIX: &str = "addax-check-";
/// Label of a scratch volume. Its value is the volume's name, so that a copy of the label marks no other volume.
pub const LABEL_SCRATCH: &str = "addax.io/scratch";
/// Annotation of a scratch volume: the time by which its check has certainly stopped using it.
pub const ANNOTATION_EXPIRES: &str = "addax.io/scratch-expires";
/// Minimum size of a scratch volume, in bytes.
pub const SIZE_MIN: i64 = 16 << 20;
/// Maximum number of replicas of a scratch volume.
pub const REPLICAS_MAX: u32 = 3;

/// Returns the bytes that a disk can give without dropping a snapshot, erasing the trash, moving a replica or warning, even if
/// every volume uses all that it was promised. `requested` is the space that the disk's Replica objects ask for.
fn room(disk: &DiskStatus, requested: i64, settings: &Settings) -> i64 {
    let Some(space) = disk.space.as_ref().filter(|space| space.demand == 0) else { return -1 };
    let pressure = settings.replica_auto_balance_disk_pressure_percentage.min(100);
    let promised = space.promised + (requested - space.granted).max(0);
    let unwritten = (promised + space.droppable - disk.storage_used).max(0);
    let keep_free = percent(disk.storage_maximum, settings.storage_minimal_available_percentage);
    let keep_free = keep_free.max(margin(disk.storage_maximum));
    // The disk files of all replicas may be on one file system.
    let shared = disk.file_system.map_or(i64::MAX, |found| (found.available - unwritten) / i64::from(REPLICAS_MAX));
    (percent(space.limit, pressure) - promised)
        .min(percent(disk.storage_maximum, pressure) - disk.storage_used - unwritten)
        .min(disk.storage_available - unwritten - keep_free)
        .min(shared)
}

/// Fails unless a disk has [`room`] for a new replica of `size` bytes, or, without a size, for the replicas that it has.
pub fn require_room(observed: &Observed, Place { node, disk }: &Place, size: Option<i64>) -> Result<()> {
    let status = observed.nodes.get(node).and_then(|found| found.status.as_ref()?.disk_status.get(disk));
    let status = status.with_context(|| format!("node {node} has not reported disk {disk}"))?;
    let requested = observed.replicas.requested(node, disk, status.cluster_size);
    let room = room(status, requested, &observed.settings_in_force());
    // A replica keeps its previous contents while it is rebuilt.
    let need = size.map_or(0, |size| 2 * reserved_bytes(size, status.cluster_size));
    ensure!(
        room >= need,
        "disk {node}/{disk} has {} to spare beside its volumes, snapshots and trash, but the check needs {}; free up space or \
         add a disk",
        bytes(room.max(0)),
        bytes(need.max(size.unwrap_or(SIZE_MIN)))
    );
    Ok(())
}

/// Halves the size in `spec` until the disks that the scheduler will choose have room, and so does the disk `then`, to which the
/// replica moves afterwards.
pub fn fit(
    observed: &Observed,
    name: &str,
    mut spec: VolumeSpec,
    then: Option<&Place>,
    now: Timestamp,
) -> Result<VolumeSpec> {
    let settings = observed.settings_in_force();
    let attempt = |spec: &VolumeSpec| -> Result<()> {
        let request = Request::new(name, spec, &settings);
        let moved = then.map(|place| Request { only: Some(std::slice::from_ref(place)), ..request.clone() });
        for request in moved.into_iter().chain([request]) {
            let places = Scheduler::new(observed, &settings, now).place_all(request, spec.number_of_replicas as usize);
            for place in places.map_err(|why| anyhow::anyhow!("{why}"))? {
                require_room(observed, &place, Some(spec.size))?;
            }
        }
        Ok(())
    };
    loop {
        match attempt(&spec) {
            Err(_) if spec.size > SIZE_MIN => spec.size = ((spec.size >> 21) << 20).max(SIZE_MIN),
            result => return result.map(|()| spec),
        }
    }
}

/// Names something other than the volume `own` that a node serves or stores.
pub fn occupant(observed: &Observed, node: &str, own: &str) -> Option<String> {
    let is_served = |volume: &&Volume| {
        volume.spec.node_id == node
            || volume.status.as_ref().is_some_and(|status| status.current_node_id == node)
            || volume.path_on(node).is_some()
    };
    let served = observed.volumes.iter().filter(is_served).map(|volume| volume.name_any());
    let engines = observed.engines.iter().filter(|one| one.spec.node_id == node).map(|one| &one.spec.volume_name);
    let replicas = observed.replicas.iter().filter(|one| one.spec.node_id == node).map(|one| &one.spec.volume_name);
    let orphans = observed.orphans.iter().filter(|one| one.spec.node_id == node).map(|one| &one.spec.volume_name);
    if let Some(name) = served.chain(engines.chain(replicas).chain(orphans).cloned()).find(|name| name != own) {
        return Some(format!("volume {name}"));
    }
    let disks = &observed.nodes.get(node)?.status.as_ref()?.disk_status;
    disks.iter().find(|(_, disk)| disk.unmanaged_count > 0).map(|(name, _)| format!("unmanaged data on disk {name}"))
}

/// Returns the nodes and disks that are unusable now, or have been since the start of the check, each with the reason. The data
/// plane of the node `killed` was meant to restart.
pub fn faults(at_start: &[Node], nodes: &[Node], killed: Option<&str>) -> Vec<(String, String)> {
    let since =
        |conditions: &[Condition]| Some(condition::get(conditions, CONDITION_READY)?.last_transition_time.clone());
    let mut faults = Vec::new();
    for node in nodes.iter().filter(|node| !node.is_witness()) {
        let name = node.name_any();
        let status = node.status.clone().unwrap_or_default();
        let earlier = at_start.iter().find(|one| one.name_any() == name && killed != Some(&name));
        let earlier = earlier.and_then(|one| one.status.as_ref());
        let has_changed = earlier.is_some_and(|earlier| since(&earlier.conditions) != since(&status.conditions));
        if has_changed || !node.is_operational() {
            let why = format!("the node was not ready during the check; run `addax node show {name}`");
            faults.push((name, why));
            continue;
        }
        for (peer, link) in status.storage_network.iter().flat_map(|network| &network.peers) {
            if link.is_lost() && nodes.iter().any(|other| other.name_any() == *peer && !other.is_witness()) {
                faults.push((format!("{name} to {peer}"), format!("{name} does not reach the data plane of {peer}")));
            }
        }
        for (disk, found) in &status.disk_status {
            let earlier = earlier.and_then(|earlier| earlier.disk_status.get(disk));
            let has_changed = earlier.is_some_and(|earlier| since(&earlier.conditions) != since(&found.conditions));
            let why = found.failure().map(|failure| failure.message.as_str());
            let why = why.or(has_changed.then_some("the disk was not ready during the check; run `addax events`"));
            faults.extend(why.map(|why| (format!("{name}/{disk}"), why.to_owned())));
        }
    }
    faults
}

/// Returns the expiry of a scratch volume, and `None` for every other volume.
pub fn expiry(volume: &Volume) -> Option<Timestamp> {
    let name = volume.name_any();
    let is_scratch = name.starts_with(PREFIX)
        && volume.labels().get(LABEL_SCRATCH) == Some(&name)
        && volume.spec.trash_retention_seconds == Some(0)
        && volume.claim().is_none();
    volume.annotations().get(ANNOTATION_EXPIRES).filter(|_| is_scratch)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use addax_api::node::DiskSpace;
    use addax_api::{Orphan, OrphanSpec, Replica, ReplicaSpec};
    use serde_json::json;

    use super::*;

    const MIB: i64 = 1 << 20;

    /// A disk of 1000 MiB, with sizes in MiB.
    fn disk(promised: i64, used: i64, droppable: i64) -> DiskStatus {
        let space = DiskSpace {
            limit: 980 * MIB,
            promised: promised * MIB,
            droppable: droppable * MIB,
            ..DiskSpace::default()
        };
        DiskStatus {
            storage_maximum: 1000 * MIB,
            storage_available: (1000 - used) * MIB,
            storage_used: used * MIB,
            cluster_size: MIB,
            space: Some(space),
            ..DiskStatus::default()
        }
    }

    fn cluster(mut disk: DiskStatus) -> Observed {
        let condition = |kind: &str| json!([{"type": kind, "status": "True", "reason": kind, "lastTransitionTime": "2026-01-01T00:00:00Z"}]);
        disk.conditions = serde_json::from_value(condition("Schedulable")).unwrap();
        let mut node = Node::new("n", addax_api::NodeSpec::default());
        node.spec.disks.insert("d".to_owned(), addax_api::node::DiskSpec::file("/d", 1000 * MIB));
        let status = node.status.insert(addax_api::NodeStatus::default());
        status.conditions = serde_json::from_value(condition("Ready")).unwrap();
        status.disk_status.insert("d".to_owned(), disk);
        Observed::for_estimate(vec![node], Vec::new(), Vec::new(), Vec::new(), Timestamp::UNIX_EPOCH)
    }

    #[test]
    fn promised_and_droppable_space_and_the_trash_are_not_spare() {
        let mut settings = Observed::default().settings_in_force();
        settings.replica_auto_balance_disk_pressure_percentage = 90;
        settings.storage_minimal_available_percentage = 10;
        let spare = |disk: &DiskStatus, requested: i64| room(disk, requested * MIB, &settings) / MIB;
        assert_eq!(spare(&disk(0, 0, 0), 0), 882);
        assert_eq!(spare(&disk(0, 0, 0), 100), 782);
        assert_eq!(spare(&disk(500, 0, 0), 0), 382);
        assert_eq!(spare(&disk(500, 400, 300), 0), 100);
        let trash = DiskStatus { storage_trash: 500 * MIB, storage_trash_used: 500 * MIB, ..disk(500, 500, 0) };
        assert_eq!(spare(&trash, 0), 382);
        assert_eq!(spare(&DiskStatus { storage_available: 650 * MIB, ..disk(500, 0, 0) }, 0), 50);
        let mut wanted = disk(0, 0, 0);
        wanted.space.as_mut().unwrap().demand = 1;
        assert!(room(&wanted, 0, &settings) < 0);
    }

    #[test]
    fn a_scratch_volume_shrinks_and_is_then_refused() {
        let size = |disk: DiskStatus| {
            let spec = VolumeSpec { number_of_replicas: 1, ..VolumeSpec::with_size(256 * MIB) };
            fit(&cluster(disk), "v", spec, None, Timestamp::UNIX_EPOCH).ok().map(|spec| spec.size / MIB)
        };
        assert_eq!(size(disk(0, 0, 0)), Some(256));
        assert_eq!(size(disk(0, 500, 500)), Some(128));
        assert_eq!(size(disk(0, 950, 950)), None);
        assert_eq!(size(DiskStatus { storage_trash: 950 * MIB, ..disk(950, 0, 0) }), None);
    }

    #[test]
    fn a_node_that_serves_or_stores_another_volume_is_occupied() {
        let mut observed = Observed::default();
        for (volume, node) in [("own", "empty"), ("detached", "stores")] {
            let spec = ReplicaSpec { volume_name: volume.to_owned(), node_id: node.to_owned(), ..Default::default() };
            observed.replicas.put(Arc::new(Replica::new(volume, spec)));
        }
        let spec = OrphanSpec { volume_name: "deleted".to_owned(), node_id: "trash".to_owned(), ..Default::default() };
        observed.orphans.put(Arc::new(Orphan::new("deleted", spec)));
        let spec = VolumeSpec { node_id: "serves".to_owned(), ..VolumeSpec::with_size(MIB) };
        observed.volumes.put(Arc::new(Volume::new("attached", spec)));
        assert_eq!(occupant(&observed, "empty", "own"), None);
        for (node, volume) in [("stores", "detached"), ("trash", "deleted"), ("serves", "attached")] {
            assert_eq!(occupant(&observed, node, "own"), Some(format!("volume {volume}")));
        }
    }

    #[test]
    fn a_node_or_a_disk_that_fails_during_the_check_is_a_fault_even_if_it_recovers() {
        let node = |node: (&str, u8), disk: (&str, u8)| -> Vec<Node> {
            let ready = |(status, day): (&str, u8)| {
                let time = format!("2026-01-0{day}T00:00:00Z");
                json!([{"type": "Ready", "status": status, "reason": "DeviceFailed", "lastTransitionTime": time}])
            };
            let mut found = Node::new("n", addax_api::NodeSpec::default());
            let status = found.status.insert(addax_api::NodeStatus::default());
            status.conditions = serde_json::from_value(ready(node)).unwrap();
            let conditions = serde_json::from_value(ready(disk)).unwrap();
            status.disk_status.insert("d".to_owned(), DiskStatus { conditions, ..DiskStatus::default() });
            vec![found]
        };
        let [ready, failed, recovered] = [("True", 1), ("False", 2), ("True", 3)];
        let faulty = |now: Vec<Node>, killed: Option<&str>| -> Vec<String> {
            faults(&node(ready, ready), &now, killed).into_iter().map(|(subject, _)| subject).collect()
        };
        assert!(faulty(node(ready, ready), None).is_empty());
        for state in [failed, recovered] {
            assert_eq!(faulty(node(state, ready), None), ["n"]);
            assert_eq!(faulty(node(ready, state), None), ["n/d"]);
        }
        assert!(faulty(node(recovered, recovered), Some("n")).is_empty());
        assert_eq!(faulty(node(ready, failed), Some("n")), ["n/d"]);
    }

    #[test]
    fn only_a_scratch_volume_expires() {
        let mut scratch = super::super::scratch("addax-check-1", VolumeSpec::with_size(MIB), Timestamp::UNIX_EPOCH);
        assert_eq!(expiry(&scratch), Some(Timestamp::UNIX_EPOCH));
        scratch.metadata.name = Some("addax-check-copy".to_owned());
        assert_eq!(expiry(&scratch), None);
        assert_eq!(expiry(&Volume::new("addax-check-1", VolumeSpec::with_size(MIB))), None);
    }
}
