//! Replica placement and rebalancing.

use crate::cluster::*;

fn second_disk(c: &Cluster, node: &str) {
    c.edit(&format!("nodes/{node}"), json!({"disks": {"e": {"path": "/e", "size": 100 * GIB, "create": true}}}));
    c.stays(&format!("nodes/{node}"), json!({"status": {"diskStatus": {"e": {"storageMaximum": 100 * GIB}}}}));
}

fn fill(c: &Cluster, node: &str, free: u64) {
    c.fleet.change(node, |machine| machine.disks.get_mut("d").unwrap().available_bytes = free);
    c.stays(&format!("nodes/{node}"), json!({"status": {"diskStatus": {"d": {"storageAvailable": free}}}}));
}

fn copies_are_placed_all_or_none(c: &mut Cluster) {
    c.declare("v", json!({"numberOfReplicas": 5}));
    c.says(V, "Scheduled", "Unschedulable", "");
    c.told(V, "Unschedulable");
    c.count("replicas", json!({}), 0);
}

fn copies_share_a_node_only_by_choice(c: &mut Cluster) {
    c.declare("v", json!({"numberOfReplicas": 2, "nodeSelector": ["1"]}));
    c.says(V, "Scheduled", "Unschedulable", "");
    c.edit(V, json!({"replicaSoftAntiAffinity": true}));
    c.in_sync("11");
}

fn the_setting_lets_all_volumes_share_nodes_as_a_last_resort(c: &mut Cluster) {
    c.set("replica-soft-anti-affinity", "true");
    c.declare("v", json!({"numberOfReplicas": 4, "nodeSelector": ["12"]}));
    c.in_sync("1122");
}

fn copies_spread_over_zones(c: &mut Cluster) {
    c.zones("aabc");
    c.declare("v", json!({}));
    wait(|| c.members(), |nodes| nodes.ends_with("34"));
}

fn hard_zones_wait_for_another_zone(c: &mut Cluster) {
    c.zones("aaaa");
    c.declare("v", json!({"numberOfReplicas": 2, "replicaZoneSoftAntiAffinity": false}));
    c.says(V, "Scheduled", "Unschedulable", "zone");
    c.zones("aaab");
    wait(|| c.members(), |nodes| nodes.ends_with('4'));
}

fn copies_on_one_node_take_different_disks(c: &mut Cluster) {
    second_disk(c, "n1");
    c.declare("v", json!({"numberOfReplicas": 2, "nodeSelector": ["1"], "replicaSoftAntiAffinity": true}));
    c.in_sync("11");
    c.count("replicas", json!({"spec": {"diskID": "e"}}), 1);
}

fn hard_disks_wait_for_another_disk(c: &mut Cluster) {
    c.set("replica-disk-soft-anti-affinity", "false");
    c.declare("v", json!({"numberOfReplicas": 2, "nodeSelector": ["1"], "replicaSoftAntiAffinity": true}));
    c.says(V, "Scheduled", "Unschedulable", "");
    second_disk(c, "n1");
    c.in_sync("11");
}

fn a_node_needs_all_tags_of_the_selector(c: &mut Cluster) {
    c.declare("v", json!({"numberOfReplicas": 1, "nodeSelector": ["123", "34"]}));
    c.in_sync("3");
}

fn a_disk_selector_waits_for_its_tag(c: &mut Cluster) {
    c.declare("v", json!({"numberOfReplicas": 1, "diskSelector": ["ssd"]}));
    c.says(V, "Scheduled", "Unschedulable", "ssd");
    c.node("n2", json!({"disks": {"d": {"tags": ["ssd"]}}}));
    c.in_sync("2");
}

fn a_closed_node_gets_no_copy(c: &mut Cluster) {
    c.node("n2", json!({"allowScheduling": false}));
    c.says("nodes/n2", "Schedulable", "Disabled", "");
    c.declare("v", json!({}));
    c.in_sync("134");
}

fn a_closed_disk_gets_no_copy(c: &mut Cluster) {
    c.node("n3", json!({"disks": {"d": {"allowScheduling": false}}}));
    c.declare("v", json!({}));
    c.in_sync("124");
}

fn the_emptiest_node_is_taken(c: &mut Cluster) {
    c.make("w", "124", json!({}));
    c.declare("v", json!({"numberOfReplicas": 1}));
    c.in_sync("3");
}

fn over_provisioning_is_by_the_setting(c: &mut Cluster) {
    c.make("w", "1", json!({"size": 60 * GIB}));
    c.declare("v", json!({"size": 60 * GIB, "numberOfReplicas": 1, "nodeSelector": ["1"]}));
    c.says(V, "Scheduled", "Unschedulable", "");
    c.set("storage-over-provisioning-percentage", "200");
    c.status("nodes/n1", json!({"diskStatus": {"d": {"storageScheduled": 120 * GIB}}}));
}

fn room_that_a_deleted_volume_leaves_is_used(c: &mut Cluster) {
    c.make("w", "1", json!({"size": 60 * GIB}));
    c.declare("v", json!({"size": 60 * GIB, "numberOfReplicas": 1, "nodeSelector": ["1"]}));
    c.says(V, "Scheduled", "Unschedulable", "");
    c.delete("volumes/w");
    c.in_sync("1");
}

fn a_share_of_each_disk_stays_free(c: &mut Cluster) {
    c.set("storage-over-provisioning-percentage", "200");
    fill(c, "n1", 9 * GIB);
    c.declare("v", json!({"numberOfReplicas": 4}));
    c.says(V, "Scheduled", "Unschedulable", "n1/d");
    c.set("storage-minimal-available-percentage", "5");
    c.in_sync("1234");
}

fn what_is_reserved_is_not_promised(c: &mut Cluster) {
    c.node("n1", json!({"disks": {"d": {"storageReserved": 100 * GIB}}}));
    c.declare("v", json!({"numberOfReplicas": 4}));
    c.says(V, "Scheduled", "Unschedulable", "n1/d");
}

fn best_effort_locality_brings_a_copy_to_the_engine(c: &mut Cluster) {
    c.serve("2");
    c.edit(V, json!({"dataLocality": "best-effort"}));
    c.says(V, "Local", "Local", "");
    c.data("1");
}

fn best_effort_locality_serves_without_room(c: &mut Cluster) {
    c.node("n1", json!({"allowScheduling": false}));
    c.make("v", "2", json!({"dataLocality": "best-effort"}));
    c.attach("v", "n1");
    c.says(V, "Local", "Unschedulable", "");
}

fn strict_locality_lets_hosts_wait_for_the_copy(c: &mut Cluster) {
    c.make("v", "2", json!({"dataLocality": "strict-local"}));
    c.fleet.change("n1", |machine| machine.slow_rebuilds = true);
    c.ticket("v", "t", "api", "n1");
    c.data("12");
    c.stays(V, json!({"status": {"state": "attaching"}}));
    c.fleet.change("n1", |machine| machine.slow_rebuilds = false);
    c.status(V, json!({"state": "attached"}));
    c.data("1");
}

fn copies_move_apart_only_with_auto_balance(c: &mut Cluster) {
    c.zones("aaab");
    c.serve("12");
    c.rest();
    assert_eq!(c.calls("add_replica"), 0);
    c.set("replica-auto-balance", "least-effort");
    c.data("14");
    c.told(V, "MovingReplica");
}

fn best_effort_balance_relieves_a_full_disk(c: &mut Cluster) {
    c.serve("123");
    c.edit(V, json!({"replicaAutoBalance": "best-effort"}));
    c.rest();
    // Only disks with an account take part in moves for space.
    for (node, used_bytes) in [("n4", 0), ("n3", 95 * GIB)] {
        c.fleet.change(node, |machine| {
            let size = GIB as i64;
            let share = pb::ReplicaAccount { reserved: size, size, stored: size, ..Default::default() };
            let replicas = machine.replicas.keys().map(|name| (name.clone(), share)).collect();
            let promised = size * machine.replicas.len() as i64;
            let disk = machine.disks.get_mut("d").unwrap();
            disk.used_bytes = used_bytes;
            disk.account = Some(pb::Account { limit: 98 * size, promised, replicas, ..Default::default() });
        });
    }
    fill(c, "n3", 5 * GIB);
    c.data("124");
}

fn an_evicted_copy_goes_only_when_its_successor_is_in_sync(c: &mut Cluster) {
    c.serve("123");
    c.fleet.change("n1", |machine| machine.slow_rebuilds = true);
    c.node("n2", json!({"disks": {"d": {"allowScheduling": false, "evictionRequested": true}}}));
    c.data("1234");
    c.rest();
    c.in_sync("123");
    c.fleet.change("n1", |machine| machine.slow_rebuilds = false);
    c.data("134");
}

fn a_node_is_evicted_of_a_detached_volume(c: &mut Cluster) {
    c.make("v", "123", json!({}));
    c.node("n3", json!({"allowScheduling": false, "evictionRequested": true}));
    c.data("124");
    c.status(V, json!({"state": "detached"}));
}

fn an_eviction_without_a_place_keeps_the_copy(c: &mut Cluster) {
    c.serve("1234");
    c.node("n3", json!({"allowScheduling": false, "evictionRequested": true}));
    c.says(V, "Scheduled", "Unschedulable", "");
    c.in_sync("1234");
}

fn an_empty_disk_is_forgotten_by_its_agent(c: &mut Cluster) {
    second_disk(c, "n1");
    c.node("n1", json!({"disks": {"e": {"allowScheduling": false}}}));
    c.node("n1", json!({"disks": {"e": null}}));
    c.status("nodes/n1", json!({"diskStatus": {"e": null}}));
    assert_eq!(c.fleet.look("n1", |machine| machine.disks.len()), 1);
}

scenarios![
    copies_are_placed_all_or_none,
    copies_share_a_node_only_by_choice,
    the_setting_lets_all_volumes_share_nodes_as_a_last_resort,
    copies_spread_over_zones,
    hard_zones_wait_for_another_zone,
    copies_on_one_node_take_different_disks,
    hard_disks_wait_for_another_disk,
    a_node_needs_all_tags_of_the_selector,
    a_disk_selector_waits_for_its_tag,
    a_closed_node_gets_no_copy,
    a_closed_disk_gets_no_copy,
    the_emptiest_node_is_taken,
    over_provisioning_is_by_the_setting,
    room_that_a_deleted_volume_leaves_is_used,
    a_share_of_each_disk_stays_free,
    what_is_reserved_is_not_promised,
    best_effort_locality_brings_a_copy_to_the_engine,
    best_effort_locality_serves_without_room,
    strict_locality_lets_hosts_wait_for_the_copy,
    copies_move_apart_only_with_auto_balance,
    best_effort_balance_relieves_a_full_disk,
    an_evicted_copy_goes_only_when_its_successor_is_in_sync,
    a_node_is_evicted_of_a_detached_volume,
    an_eviction_without_a_place_keeps_the_copy,
    an_empty_disk_is_forgotten_by_its_agent,
];
