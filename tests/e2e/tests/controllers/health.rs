//! Accurate health reporting, the last replica of a snapshot, space, and pending operations (rules 26 and 27).

use crate::cluster::*;

const S: &str = "snapshots/s";

fn change_disk(c: &Cluster, node: &str, change: impl FnOnce(&mut pb::Disk)) {
    c.fleet.change(node, |machine| change(machine.disks.get_mut("d").unwrap()));
}

fn a_detached_volume_leaves_an_unlinked_disk_with_its_snapshot(c: &mut Cluster) {
    c.make("v", "12", json!({}));
    c.snapshot("s");
    c.edit(V, json!({"nodeSelector": ["12"]}));
    change_disk(c, "n2", |disk| disk.reason = "DeviceUnlinked".to_owned());
    c.says(V, "Redundant", "Degraded", "DeviceUnlinked");
    c.says(V, "ReplicaRemovalPending", "NotRedundant", "no eligible disk");
    c.edit(V, json!({"nodeSelector": ["123"]}));
    c.data("13");
    c.snapshots_on("13");
    c.status(V, json!({"state": "detached", "robustness": "healthy"}));
}

fn a_deleted_replica_stays_until_its_snapshot_has_been_copied(c: &mut Cluster) {
    c.serve("1");
    c.snapshot("s");
    c.refuse("copy_snapshot", Code::Internal);
    c.edit(V, json!({"numberOfReplicas": 2, "nodeSelector": ["12"]}));
    c.in_sync("12");
    let holder = format!("replicas/{}", c.copy("n1"));
    c.delete(&holder);
    c.says(&holder, "DeletionBlocked", "LastSnapshotReplica", "`addax snapshot delete s`");
    c.refuse_nothing();
    c.until(&holder, GONE);
    c.stays(S, json!({"status": {"ready": true}}));
}

fn a_snapshot_without_space_says_what_to_do_and_is_taken_later(c: &mut Cluster) {
    c.make("v", "1", json!({}));
    c.refuse("create_snapshot", Code::ResourceExhausted);
    c.create(S, json!({"spec": {"volume": "v"}}));
    c.says(S, "Ready", "NoSpace", "droppable");
    c.refuse_nothing();
    c.status(S, json!({"ready": true}));
}

fn an_error_of_an_agent_reaches_the_snapshot_that_is_being_deleted(c: &mut Cluster) {
    c.serve("1");
    c.snapshot("s");
    c.refuse("delete_replica_snapshot", Code::Internal);
    c.delete(S);
    c.says(S, "DeletionBlocked", "Blocked", "`addax node show n1`");
}

fn used_space_is_shown_and_a_nearly_full_disk_warns(c: &mut Cluster) {
    c.serve("1");
    c.fleet.change("n1", |machine| machine.replicas.values_mut().for_each(|replica| replica.allocated_bytes = GIB / 2));
    c.status(V, json!({"usedBytes": GIB / 2}));
    change_disk(c, "n1", |disk| disk.available_bytes = GIB);
    c.told("nodes/n1", "DiskLowSpace");
}

fn a_volume_is_expanded_while_a_node_is_down(c: &mut Cluster) {
    c.make("v", "12", json!({}));
    c.lose("n2");
    c.edit(V, json!({"size": 2 * GIB}));
    c.status(V, json!({"robustness": "degraded", "config": {"size": 2 * GIB}}));
    c.bring("n2");
    c.in_sync("12");
}

scenarios![
    a_detached_volume_leaves_an_unlinked_disk_with_its_snapshot,
    a_deleted_replica_stays_until_its_snapshot_has_been_copied,
    a_snapshot_without_space_says_what_to_do_and_is_taken_later,
    an_error_of_an_agent_reaches_the_snapshot_that_is_being_deleted,
    used_space_is_shown_and_a_nearly_full_disk_warns,
    a_volume_is_expanded_while_a_node_is_down,
];
