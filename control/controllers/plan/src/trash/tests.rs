//! Tests of how much space the trash frees, and of which trash the scheduler gives up.

use std::sync::Arc;

use addax_api::description::{SnapshotDescription, VolumeDescription};
use addax_api::orphan::ReplicaLabel;
use addax_api::{Replica, Volume, VolumeSpec};

use super::{orphan_for, period, space};
use crate::model::observed::{AgentReplica, Observed};
use crate::scheduler::{Place, Request, Scheduler, Unschedulable};
use crate::testing::builders::{agent, at, node, observed, replica};

const GIB: i64 = 1 << 30;

/// Adds a replica of `gib` written GiB on the disk `d` of `node` to the trash.
fn trash(seen: &mut Observed, name: &str, node: &str, gib: i64, second: i64, sources: &[(&str, &str)]) {
    let mut before = observed().with(replica(name, name).on(node, "d").sources(sources));
    before.edit::<Replica>(name, |one| one.status.get_or_insert_default().allocated_bytes = gib * GIB);
    let volume = Volume::new(name, VolumeSpec::with_size(80 * GIB));
    seen.orphans.put(Arc::new(orphan_for(&volume, before.replicas.get(name).unwrap(), period(at(second), 60))));
}

fn place(seen: &Observed, gib: i64) -> Result<Place, Unschedulable> {
    let settings = seen.settings_in_force();
    let spec = VolumeSpec::with_size(gib * GIB);
    Scheduler::new(seen, &settings, at(0)).place(&Request::new("new", &spec, &settings))
}

fn with_source(change: impl FnOnce(&mut AgentReplica)) -> Observed {
    let mut seen = observed()
        .with(node("n1").disk("d", 100 * GIB))
        .with(agent("n1").disk("d", 100 * GIB).running_replica("s", false));
    seen.agents.get_mut("n1").unwrap().disks.get_mut("d").unwrap().account = Some(Default::default());
    change(seen.agents.get_mut("n1").unwrap().replicas.get_mut("s").unwrap());
    seen
}

#[test]
fn a_disk_is_ranked_by_the_newest_trash_that_it_has_to_erase() {
    let mut seen = observed();
    for name in ["n1", "n2"] {
        seen = seen.with(node(name).disk("d", 100 * GIB).disk_status("d", |status| {
            status.storage_orphaned = 80 * GIB;
            status.storage_trash = 80 * GIB;
            status.oldest_trash = Some(period(at(0), 60).deleted_at);
        }));
    }
    trash(&mut seen, "small", "n1", 10, 0, &[]);
    trash(&mut seen, "old", "n2", 80, 1, &[]);
    trash(&mut seen, "recent", "n1", 70, 2, &[]);
    assert_eq!(place(&seen, 25).unwrap().node, "n1");
    assert_eq!(place(&seen, 50).unwrap().node, "n2");
}

#[test]
fn snapshots_that_a_clone_does_not_inherit_are_reclaimable() {
    let mut description = VolumeDescription::default();
    for tree_version in 1..=3 {
        let snapshot = SnapshotDescription { tree_version, ..Default::default() };
        description.snapshots.insert(format!("s{tree_version}"), snapshot);
    }
    let mut seen = with_source(|source| {
        source.snapshots = Some(description.snapshots.keys().map(|uuid| (uuid.clone(), GIB)).collect());
        source.label = Some(ReplicaLabel { description: description.to_json(), ..Default::default() });
    });
    seen = seen.with(replica("c", "c").on("n1", "d").sources(&[("s", "s2")]));
    trash(&mut seen, "s", "n1", 3, 0, &[]);
    assert_eq!(super::shared::uninherited_bytes(&seen, "n1", "s", &seen.agents["n1"].replicas["s"]), Some(GIB));
    assert!(place(&seen, 200).unwrap_err().to_string().contains("addax trash rm"));
}

#[test]
fn a_deleted_snapshot_is_reclaimable_if_only_the_trash_keeps_it() {
    let mut seen = with_source(|source| {
        source.size_bytes = 10 * GIB;
        source.allocated_bytes = 7 * GIB;
        source.retained_bytes = 8 * GIB;
    });
    seen = seen.with(replica("s", "s").on("n1", "d"));
    trash(&mut seen, "a", "n1", 0, 0, &[("s", "s1")]);
    trash(&mut seen, "b", "n1", 0, 1, &[("s", "s1")]);
    let freed = |seen: &Observed| space::Disk::new(seen, "n1", "d").map(|disk| (disk.reserved(), disk.used()));
    assert_eq!(freed(&seen), Some((8 * GIB, 5 * GIB)));
    seen = seen.with(replica("c", "c").on("n1", "d").sources(&[("s", "s1")]));
    assert_eq!(freed(&seen), Some((0, 0)));
}

#[test]
fn a_replica_that_missed_the_deletion_is_not_offered_for_adoption_while_its_volume_is_in_the_trash() {
    let mut seen = observed();
    trash(&mut seen, "v", "n1", 1, 0, &[]);
    let mut entry = seen.orphans.get("v").unwrap().clone();
    entry.spec.trash.as_mut().unwrap().uuid = "deleted".to_owned();
    for (uuid, offered) in [("deleted", 0), ("earlier", 1)] {
        let mut returned = entry.clone();
        returned.spec.trash = None;
        let label = ReplicaLabel { volume_uuid: uuid.to_owned(), ..ReplicaLabel::default() };
        returned.status.get_or_insert_default().label = Some(label);
        assert_eq!(crate::adoption::FoundVolume::all(&[entry.clone(), returned]).len(), offered);
    }
}
