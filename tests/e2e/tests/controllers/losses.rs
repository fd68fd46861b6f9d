//! Loss of replicas, disks, engines, agents and nodes, and the resulting rebuilds.

use crate::cluster::*;

const WAIT: &str = "replica-replenishment-wait-interval";

fn break_disk(c: &Cluster, node: &str) {
    c.fleet.change(node, |machine| {
        machine.disks.get_mut("d").unwrap().reason = "DeviceRemoved".to_owned();
        machine.replicas.values_mut().for_each(|replica| replica.set_state(pb::State::Error));
    });
}

fn force_open(c: &Cluster, replica: &str) {
    let request = json!({"id": "1", "action": "forceOpen", "replica": replica, "confirm": "v", "requestedBy": "test", "notAfter": jiff::Timestamp::now() + jiff::SignedDuration::from_secs(60)});
    c.edit(V, json!({"recovery": request}));
}

fn a_lost_copy_degrades_the_volume_and_is_waited_for(c: &mut Cluster) {
    c.serve("123");
    c.lose("n3");
    c.stays(V, json!({"status": {"state": "attached", "robustness": "degraded"}}));
    c.told(V, "ReplicaLost");
    c.data("123");
}

fn a_copy_that_comes_back_is_used_again(c: &mut Cluster) {
    c.serve("123");
    let copy = c.copy("n3");
    // Timestamps have a resolution of one second, and the loss must be later than the replica's last healthy time.
    wait(|| c.get(&format!("replicas/{copy}")), |found| found["spec"]["lastHealthyAt"].is_string());
    std::thread::sleep(std::time::Duration::from_secs(1));
    c.lose("n3");
    c.told(V, "ReplicaLost");
    c.bring("n3");
    c.in_sync("123");
    c.told(V, "ReplicaRebuilt");
    assert_eq!(c.copy("n3"), copy);
}

fn after_the_wait_another_copy_is_made_and_the_old_one_goes_when_it_can(c: &mut Cluster) {
    c.set(WAIT, "1");
    c.serve("123");
    c.lose("n3");
    c.in_sync("124");
    c.says(&format!("replicas/{}", c.copy("n3")), "DeletionBlocked", "NodeDown", "");
    c.bring("n3");
    c.data("124");
}

fn without_a_place_it_stays_degraded(c: &mut Cluster) {
    c.set(WAIT, "0");
    c.serve("1234");
    c.lose("n4");
    c.says(V, "Scheduled", "Unschedulable", "");
    c.says(V, "Redundant", "Degraded", "3 of 4");
}

fn two_lost_copies_come_back(c: &mut Cluster) {
    c.serve("123");
    c.lose("n2");
    c.lose("n3");
    c.in_sync("1");
    c.bring("n2");
    c.bring("n3");
    c.in_sync("123");
}

fn a_rebuild_shows_its_progress(c: &mut Cluster) {
    c.serve("123");
    c.fleet.change("n1", |machine| machine.slow_rebuilds = true);
    c.edit(V, json!({"numberOfReplicas": 4}));
    c.data("1234");
    c.status(E, json!({"replicaModes": {c.copy("n4"): {"mode": "WO", "progressPercent": 50}}}));
}

fn fewer_copies_keep_the_one_beside_the_engine(c: &mut Cluster) {
    c.serve("123");
    c.edit(V, json!({"numberOfReplicas": 1}));
    c.data("1");
}

fn a_failed_rebuild_is_counted_and_tried_again_later(c: &mut Cluster) {
    c.serve("123");
    c.refuse("add_replica", Code::Unavailable);
    c.edit(V, json!({"numberOfReplicas": 4}));
    c.count("replicas", json!({"spec": {"rebuildRetryCount": 1}}), 1);
    c.refuse_nothing();
    c.in_sync("1234");
}

fn a_hopeless_copy_is_replaced_without_the_wait(c: &mut Cluster) {
    c.serve("123");
    c.lose("n3");
    c.told(V, "ReplicaLost");
    c.edit(&format!("replicas/{}", c.copy("n3")), json!({"rebuildRetryCount": 5}));
    c.in_sync("124");
}

fn the_target_of_a_rebuild_may_be_lost(c: &mut Cluster) {
    c.serve("12");
    c.fleet.change("n1", |machine| machine.slow_rebuilds = true);
    c.edit(V, json!({"numberOfReplicas": 3, "nodeSelector": ["3"]}));
    wait(|| c.calls("add_replica"), |calls| *calls > 0);
    c.lose("n3");
    c.fleet.change("n1", |machine| machine.slow_rebuilds = false);
    c.edit(V, json!({"nodeSelector": null}));
    c.in_sync("124");
}

fn a_limit_of_zero_stops_rebuilds(c: &mut Cluster) {
    c.set("concurrent-replica-rebuild-per-node-limit", "0");
    c.serve("1");
    c.edit(V, json!({"numberOfReplicas": 2, "nodeSelector": ["2"]}));
    c.count("replicas", json!({"status": {"currentState": "running"}}), 2);
    c.rest();
    assert_eq!(c.calls("add_replica"), 0);
    c.set("concurrent-replica-rebuild-per-node-limit", "1");
    c.in_sync("12");
}

fn a_node_receives_no_more_rebuilds_than_its_limit(c: &mut Cluster) {
    c.set("concurrent-replica-rebuild-per-node-limit", "1");
    c.fleet.change("n1", |machine| machine.slow_rebuilds = true);
    for volume in ["w", "v"] {
        c.make(volume, "1", json!({}));
        c.attach(volume, "n1");
        c.edit(&format!("volumes/{volume}"), json!({"numberOfReplicas": 2, "nodeSelector": ["2"]}));
        wait(|| c.calls("add_replica"), |calls| *calls > 0);
    }
    c.data("1122");
    c.rest();
    c.status(V, json!({"config": {"rebuilding": []}}));
    c.fleet.change("n1", |machine| machine.slow_rebuilds = false);
    c.in_sync("12");
}

fn agents_get_the_smaller_limit_of_bandwidth(c: &mut Cluster) {
    c.set("rebuild-bandwidth-per-node-limit", "50");
    c.set("rebuild-bandwidth-cluster-limit", "20");
    wait(|| c.fleet.look("n2", |machine| machine.info.rebuild_limit), |limit| *limit == 20 * 1024 * 1024);
}

fn a_deleted_copy_is_replaced(c: &mut Cluster) {
    c.serve("12");
    let copy = format!("replicas/{}", c.copy("n2"));
    c.edit(V, json!({"nodeSelector": ["3"]}));
    c.delete(&copy);
    c.until(&copy, GONE);
    c.in_sync("13");
}

fn the_last_copy_outlives_its_deletion(c: &mut Cluster) {
    c.make("v", "2", json!({}));
    // No node has this tag. Otherwise a replacement would be rebuilt, and the replica would no longer be the last one.
    c.edit(V, json!({"nodeSelector": ["none"]}));
    let copy = format!("replicas/{}", c.copy("n2"));
    c.delete(&copy);
    c.says(&copy, "DeletionBlocked", "InUse", "");
    c.data("2");
}

fn deleting_all_copies_at_once_loses_nothing(c: &mut Cluster) {
    c.serve("12");
    c.edit(V, json!({"nodeSelector": ["34"]}));
    c.delete("replicas");
    c.data("34");
    c.in_sync("34");
}

fn a_copy_that_has_vanished_is_not_made_again_empty(c: &mut Cluster) {
    c.make("v", "1", json!({}));
    c.fleet.change("n1", |machine| machine.replicas.clear());
    c.status(V, json!({"robustness": "faulted"}));
    c.says(&format!("replicas/{}", c.copy("n1")), "InstanceReady", "NotRunning", "no data");
    c.data("");
}

fn a_stopped_replica_is_started_again(c: &mut Cluster) {
    c.make("v", "1", json!({}));
    c.fleet.change("n1", |machine| {
        machine.replicas.values_mut().for_each(|replica| replica.set_state(pb::State::Stopped))
    });
    c.attach("v", "n2");
    assert!(c.calls("start_replica") > 1);
}

fn the_copy_of_a_broken_disk_is_made_elsewhere(c: &mut Cluster) {
    c.set(WAIT, "0");
    c.serve("123");
    break_disk(c, "n2");
    c.in_sync("134");
}

fn a_broken_disk_gets_no_copy(c: &mut Cluster) {
    break_disk(c, "n2");
    wait(|| c.get("nodes/n2").to_string(), |node| node.contains("DeviceRemoved"));
    c.rest();
    c.declare("v", json!({}));
    c.in_sync("134");
}

fn another_disk_under_a_known_name_is_not_used(c: &mut Cluster) {
    let known = c
        .fleet
        .change("n2", |machine| std::mem::replace(&mut machine.disks.get_mut("d").unwrap().uuid, "other".to_owned()));
    wait(|| c.get("nodes/n2").to_string(), |node| node.contains("DiskChanged"));
    c.fleet.change("n2", |machine| machine.disks.get_mut("d").unwrap().uuid = known);
    wait(|| c.get("nodes/n2").to_string(), |node| !node.contains("DiskChanged"));
}

fn an_engine_that_has_vanished_is_started_again(c: &mut Cluster) {
    c.serve("12");
    c.fleet.change("n1", |machine| machine.engines.clear());
    c.status(V, json!({"state": "attached", "config": {"epoch": 2}}));
}

fn an_engine_in_error_is_started_again(c: &mut Cluster) {
    c.serve("12");
    c.fleet.change("n1", |machine| machine.engines.get_mut("v").unwrap().set_state(pb::State::Error));
    c.status(V, json!({"state": "attached", "config": {"epoch": 2}}));
}

fn a_deleted_engine_is_closed_and_made_again(c: &mut Cluster) {
    c.serve("12");
    c.delete(E);
    c.status(V, json!({"state": "attached", "config": {"epoch": 2}}));
    assert!(c.calls("stop_engine") > 0);
}

fn a_silent_agent_makes_things_unknown_and_changes_nothing(c: &mut Cluster) {
    c.serve("12");
    c.fleet.change("n1", |machine| machine.silent = true);
    c.says("nodes/n1", "Ready", "AgentDown", "");
    c.status(V, json!({"state": "attached", "robustness": "unknown"}));
    c.bring("n1");
    c.status(V, json!({"robustness": "healthy", "config": {"epoch": 1}}));
}

fn a_volume_whose_node_is_lost_can_be_attached_elsewhere(c: &mut Cluster) {
    c.serve("123");
    c.lose("n1");
    c.status(V, json!({"robustness": "unknown"}));
    assert_eq!(c.attach("v", "n2")["config"]["epoch"], 2);
    c.in_sync("23");
}

fn a_volume_waits_for_its_lost_node_unless_it_is_wanted_elsewhere(c: &mut Cluster) {
    c.serve("12");
    c.lose("n1");
    c.stays(V, json!({"status": {"currentNodeID": "n1", "config": {"epoch": 1}}}));
    c.bring("n1");
    c.status(V, json!({"state": "attached", "robustness": "healthy", "config": {"epoch": 2}}));
}

fn the_engine_of_a_node_that_was_only_cut_off_is_stopped_at_its_return(c: &mut Cluster) {
    c.serve("12");
    c.fleet.change("n1", |machine| {
        machine.silent = true;
        machine.cut_off = true;
    });
    c.forget("n1");
    c.attach("v", "n2");
    c.bring("n1");
    wait(|| c.fleet.look("n1", |machine| machine.engines.len()), |engines| *engines == 0);
    c.in_sync("12");
    c.status(V, json!({"currentNodeID": "n2", "config": {"epoch": 2}}));
}

fn a_ticket_for_a_lost_node_waits_for_it(c: &mut Cluster) {
    c.make("v", "1", json!({}));
    c.lose("n2");
    c.ticket("v", "t", "api", "n2");
    c.ticket_says("node n2 does not respond");
    c.bring("n2");
    c.status(A, json!({"tickets": {"t": {"satisfied": true}}}));
}

fn a_stale_copy_is_never_opened_in_the_place_of_the_good_one(c: &mut Cluster) {
    c.serve("23");
    c.lose("n3");
    c.in_sync("2");
    c.detach();
    c.lose("n2");
    c.bring("n3");
    c.ticket("v", "t", "api", "n1");
    c.says(V, "ReplicasReady", "Waiting", "no in-sync replica can be reached");
    c.stays(V, json!({"status": {"robustness": "faulted"}}));
    c.bring("n2");
    c.in_sync("23");
}

fn a_strict_volume_keeps_its_lost_member(c: &mut Cluster) {
    c.make("v", "12", json!({"minInSync": 2}));
    c.attach("v", "n1");
    c.lose("n2");
    c.status(E, json!({"replicaModes": {c.copy("n2"): {"mode": "LOST"}}}));
    c.in_sync("12");
}

fn a_node_that_is_lost_while_a_volume_is_made_is_done_without(c: &mut Cluster) {
    c.refuse("start_replica", Code::Unavailable);
    c.declare("v", json!({"nodeSelector": ["123"]}));
    c.count("replicas", json!({}), 3);
    c.lose("n3");
    c.edit(V, json!({"nodeSelector": null}));
    c.refuse_nothing();
    c.in_sync("124");
}

fn a_deletion_waits_for_a_lost_node_until_that_is_deleted(c: &mut Cluster) {
    c.make("v", "12", json!({}));
    c.lose("n2");
    c.delete(V);
    c.data("2");
    c.stays(V, json!({"status": {"state": "deleting"}}));
    c.delete("nodes/n2");
    c.until(V, GONE);
    c.until("instancemanagers/n2", GONE);
    c.bring("n2");
    c.count("orphans", json!({"spec": {"nodeID": "n2"}}), 1);
}

fn after_all_power_was_lost_a_volume_is_served_where_it_was(c: &mut Cluster) {
    c.serve("123");
    NODES.iter().for_each(|node| c.power_off(node));
    c.delete("leases");
    NODES.into_iter().for_each(|node| c.bring(node));
    c.status(V, json!({"state": "attached", "robustness": "healthy", "currentNodeID": "n1", "config": {"epoch": 2}}));
}

fn a_detached_volume_is_rebuilt_only_by_choice(c: &mut Cluster) {
    c.set(WAIT, "0");
    c.make("v", "123", json!({}));
    c.lose("n3");
    c.rest();
    assert_eq!(c.calls("start_engine"), 0);
    c.edit(V, json!({"offlineReplicaRebuilding": true}));
    c.in_sync("124");
    c.status(V, json!({"state": "detached"}));
}

fn a_rebuild_while_detached_makes_way_for_a_workload(c: &mut Cluster) {
    c.make("v", "1", json!({"offlineReplicaRebuilding": true}));
    c.fleet.change("n1", |machine| machine.slow_rebuilds = true);
    c.edit(V, json!({"numberOfReplicas": 2, "nodeSelector": ["2"]}));
    c.data("12");
    c.attach("v", "n3");
    c.in_sync("12");
}

fn a_forced_opening_sets_the_other_copies_aside(c: &mut Cluster) {
    c.make("v", "12", json!({}));
    force_open(c, &c.copy("n1"));
    c.in_sync("1");
    c.told(V, "ForcedOpen");
    let other = format!("replicas/{}", c.copy("n2"));
    c.delete(&other);
    c.says(&other, "DeletionBlocked", "Quarantined", "");
}

fn a_forced_opening_that_the_agent_refuses_is_not_asked_for_again(c: &mut Cluster) {
    c.make("v", "12", json!({}));
    c.refuse("recover_volume", Code::FailedPrecondition);
    force_open(c, &c.copy("n1"));
    c.told(V, "RecoveryRejected");
    c.rest();
    assert_eq!(c.calls("recover_volume"), 1);
}

fn an_unknown_replica_cannot_be_forced_open(c: &mut Cluster) {
    c.make("v", "12", json!({}));
    force_open(c, "x");
    c.told(V, "RecoveryRejected");
    assert_eq!(c.calls("recover_volume"), 0);
}

fn a_restored_cluster_holds_its_volumes(c: &mut Cluster) {
    c.make("v", "12", json!({}));
    c.refuse("recover_volume", Code::Unavailable);
    c.set("recovery-generation", "1");
    c.says(V, "RecoveryHold", "ClusterRestored", "");
    c.ticket("v", "t", "api", "n1");
    c.stays(A, json!({"status": {"tickets": {"t": {"satisfied": false}}}}));
    c.status("settings/recovery-generation", json!({"applied": false}));
    c.delete(V);
    crate::volumes::confirm_deletion(c);
    c.edit(A, json!({"tickets": null}));
    c.until(V, GONE);
}

scenarios![
    a_lost_copy_degrades_the_volume_and_is_waited_for,
    a_copy_that_comes_back_is_used_again,
    after_the_wait_another_copy_is_made_and_the_old_one_goes_when_it_can,
    without_a_place_it_stays_degraded,
    two_lost_copies_come_back,
    a_rebuild_shows_its_progress,
    fewer_copies_keep_the_one_beside_the_engine,
    a_failed_rebuild_is_counted_and_tried_again_later,
    a_hopeless_copy_is_replaced_without_the_wait,
    the_target_of_a_rebuild_may_be_lost,
    a_limit_of_zero_stops_rebuilds,
    a_node_receives_no_more_rebuilds_than_its_limit,
    agents_get_the_smaller_limit_of_bandwidth,
    a_deleted_copy_is_replaced,
    the_last_copy_outlives_its_deletion,
    deleting_all_copies_at_once_loses_nothing,
    a_copy_that_has_vanished_is_not_made_again_empty,
    a_stopped_replica_is_started_again,
    the_copy_of_a_broken_disk_is_made_elsewhere,
    a_broken_disk_gets_no_copy,
    another_disk_under_a_known_name_is_not_used,
    an_engine_that_has_vanished_is_started_again,
    an_engine_in_error_is_started_again,
    a_deleted_engine_is_closed_and_made_again,
    a_silent_agent_makes_things_unknown_and_changes_nothing,
    a_volume_whose_node_is_lost_can_be_attached_elsewhere,
    a_volume_waits_for_its_lost_node_unless_it_is_wanted_elsewhere,
    the_engine_of_a_node_that_was_only_cut_off_is_stopped_at_its_return,
    a_ticket_for_a_lost_node_waits_for_it,
    a_stale_copy_is_never_opened_in_the_place_of_the_good_one,
    a_strict_volume_keeps_its_lost_member,
    a_node_that_is_lost_while_a_volume_is_made_is_done_without,
    a_deletion_waits_for_a_lost_node_until_that_is_deleted,
    after_all_power_was_lost_a_volume_is_served_where_it_was,
    a_detached_volume_is_rebuilt_only_by_choice,
    a_rebuild_while_detached_makes_way_for_a_workload,
    a_forced_opening_sets_the_other_copies_aside,
    a_forced_opening_that_the_agent_refuses_is_not_asked_for_again,
    an_unknown_replica_cannot_be_forced_open,
    a_restored_cluster_holds_its_volumes,
];
