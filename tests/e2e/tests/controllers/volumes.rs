//! The volume lifecycle: creation, attachment by tickets, modification, detachment and deletion.

use crate::cluster::*;

fn a_new_volume_gets_three_copies_and_its_first_record(c: &mut Cluster) {
    c.declare("v", json!({}));
    c.status(
        V,
        json!({"state": "detached", "robustness": "healthy", "config": {"epoch": 0, "clean": true, "size": GIB}}),
    );
    assert_eq!(c.members().len(), 3);
    c.until(V, json!({"metadata": {"finalizers": ["addax.io"]}}));
}

fn there_is_no_record_until_all_copies_run(c: &mut Cluster) {
    c.refuse("start_replica", Code::Unavailable);
    c.declare("v", json!({}));
    c.count("replicas", json!({"status": {"currentState": "error"}}), 3);
    c.stays(V, json!({"status": {"state": "creating", "config": null}}));
    c.refuse_nothing();
    c.status(V, json!({"state": "detached"}));
}

fn a_ticket_that_comes_early_waits_for_the_record(c: &mut Cluster) {
    c.refuse("start_replica", Code::Unavailable);
    c.declare("v", json!({}));
    c.ticket("v", "t", "api", "n2");
    c.ticket_says("start_replica is refused");
    c.refuse_nothing();
    c.status(A, json!({"tickets": {"t": {"satisfied": true}}}));
}

fn attaching_raises_the_epoch_and_tells_where_to_connect(c: &mut Cluster) {
    c.serve("123");
    let uid = c.get(V)["metadata"]["uid"].take();
    c.status(V, json!({"config": {"epoch": 1}, "endpoint": {"trsvcid": 4420, "uuid": uid}}));
    c.told(V, "StateChanged");
}

fn a_node_without_a_copy_can_serve(c: &mut Cluster) {
    c.serve("23");
    c.status(E, json!({"currentState": "running", "ownerID": "n1"}));
    c.rest();
    c.data("23");
}

fn it_is_attaching_while_the_engine_cannot_start(c: &mut Cluster) {
    c.make("v", "1", json!({}));
    c.refuse("start_engine", Code::Internal);
    c.ticket("v", "t", "api", "n1");
    c.status(E, json!({"currentState": "error", "message": "start_engine is refused"}));
    c.status(V, json!({"state": "attaching"}));
    c.refuse_nothing();
    c.status(V, json!({"state": "attached"}));
}

fn an_attachment_that_never_came_about_can_be_taken_back(c: &mut Cluster) {
    c.make("v", "1", json!({}));
    c.refuse("start_engine", Code::Internal);
    c.ticket("v", "t", "api", "n1");
    c.status(E, json!({"currentState": "error"}));
    assert_eq!(c.detach()["config"]["epoch"], 0);
}

fn detaching_records_a_clean_stop(c: &mut Cluster) {
    c.serve("12");
    c.detach();
    c.status(V, json!({"config": {"clean": true}, "endpoint": null, "currentNodeID": null}));
    c.until(E, GONE);
}

fn it_is_detaching_until_the_engine_has_stopped(c: &mut Cluster) {
    c.serve("1");
    c.refuse("stop_engine", Code::Unavailable);
    c.edit(A, json!({"tickets": null}));
    c.status(E, json!({"message": "stop_engine is refused"}));
    c.stays(V, json!({"status": {"state": "detaching"}}));
    c.refuse_nothing();
    c.status(V, json!({"state": "detached"}));
}

fn a_move_stops_the_old_engine_first(c: &mut Cluster) {
    c.serve("12");
    assert_eq!(c.attach("v", "n2")["config"]["epoch"], 2);
    assert!(c.fleet.look("n1", |machine| machine.engines.is_empty()));
}

fn the_ticket_of_the_highest_priority_wins(c: &mut Cluster) {
    c.make("v", "1", json!({}));
    c.edit(
        A,
        json!({"tickets": {"a": {"type": "csi-attacher", "nodeID": "n2"}, "b": {"type": "api", "nodeID": "n3"}}}),
    );
    c.status(A, json!({"tickets": {"a": {"satisfied": false}, "b": {"satisfied": true}}}));
}

fn of_equal_tickets_the_first_by_name_wins(c: &mut Cluster) {
    c.make("v", "1", json!({}));
    c.edit(A, json!({"tickets": {"b": {"type": "api", "nodeID": "n2"}, "a": {"type": "api", "nodeID": "n3"}}}));
    c.status(V, json!({"state": "attached", "currentNodeID": "n3"}));
}

fn no_ticket_takes_a_volume_from_a_workload(c: &mut Cluster) {
    c.make("v", "1", json!({}));
    c.ticket("v", "pod", "csi-attacher", "n1");
    c.status(V, json!({"state": "attached"}));
    c.ticket("v", "t", "api", "n2");
    c.stays(A, json!({"status": {"tickets": {"pod": {"satisfied": true}, "t": {"satisfied": false}}}}));
    c.edit(A, json!({"tickets": {"pod": null}}));
    c.status(A, json!({"tickets": {"t": {"satisfied": true}}}));
}

fn two_tickets_for_one_node_share_the_engine(c: &mut Cluster) {
    c.serve("1");
    c.ticket("v", "u", "csi-attacher", "n1");
    c.edit(A, json!({"tickets": {"t": null}}));
    c.stays(A, json!({"status": {"tickets": {"t": null, "u": {"satisfied": true}}}}));
    assert_eq!(c.calls("stop_engine"), 0);
}

fn a_ticket_for_an_unknown_node_says_so(c: &mut Cluster) {
    c.make("v", "1", json!({}));
    c.ticket("v", "t", "api", "n9");
    c.ticket_says("there is no node n9");
}

fn hosts_of_the_volume_and_of_its_tickets_are_let_in_and_shut_out(c: &mut Cluster) {
    c.serve("1");
    c.edit(V, json!({"allowedHosts": ["nqn.2020-01.x:other"]}));
    c.status(E, json!({"allowedHosts": [HOST, "nqn.2020-01.x:other"]}));
    c.edit(V, json!({"allowedHosts": null}));
    c.status(E, json!({"allowedHosts": [HOST]}));
}

fn without_a_frontend_no_host_is_let_in(c: &mut Cluster) {
    c.make("v", "1", json!({"frontend": "none"}));
    c.attach("v", "n1");
    c.stays(E, json!({"status": {"currentState": "running", "allowedHosts": null}}));
}

fn checksums_and_write_through_reach_the_engine(c: &mut Cluster) {
    c.make("v", "1", json!({"checksums": true, "writeThrough": true}));
    c.attach("v", "n1");
    c.until(E, json!({"spec": {"checksums": true, "writeThrough": true}}));
}

fn a_deleted_volume_takes_its_data_with_it(c: &mut Cluster) {
    c.make("v", "123", json!({}));
    c.delete(V);
    c.until(V, GONE);
    c.data("");
}

fn an_attached_volume_is_erased_only_when_its_deletion_is_confirmed(c: &mut Cluster) {
    c.serve("12");
    c.delete(V);
    c.says(V, "DeletionBlocked", "DeletionPending", "`addax volume rm v`");
    c.detach();
    c.stays(V, json!({"status": {"state": "detached", "inUse": true}}));
    c.data("12");
    confirm_deletion(c);
    c.until(V, GONE);
    c.data("");
}

/// Confirms the pending deletion of the volume.
pub fn confirm_deletion(c: &mut Cluster) {
    let volume: addax_api::Volume = serde_json::from_value(c.get(V)).unwrap();
    c.patch(V, volume.confirm_deletion_patch().unwrap());
}

fn it_is_deleting_until_the_data_is_gone(c: &mut Cluster) {
    c.make("v", "1", json!({}));
    c.refuse("delete_replica", Code::Unavailable);
    c.delete(V);
    c.says(&format!("replicas/{}", c.copy("n1")), "DeletionBlocked", "AgentFailed", "");
    c.stays(V, json!({"status": {"state": "deleting"}}));
}

fn a_volume_that_is_still_being_made_can_be_deleted(c: &mut Cluster) {
    c.refuse("start_replica", Code::Unavailable);
    c.declare("v", json!({}));
    c.count("replicas", json!({}), 3);
    c.delete(V);
    c.until(V, GONE);
}

fn a_deletion_in_the_foreground_ends_too(c: &mut Cluster) {
    c.make("v", "12", json!({}));
    c.send("DELETE", V, json!({"propagationPolicy": "Foreground"})).unwrap();
    c.until(V, GONE);
    c.data("");
}

fn a_foreground_deletion_enters_the_trash_with_its_snapshots(c: &mut Cluster) {
    c.make("v", "12", json!({"trashRetentionSeconds": 3600}));
    c.attach("v", "n1");
    c.snapshot("s");
    c.detach();
    c.send("DELETE", V, json!({"propagationPolicy": "Foreground"})).unwrap();
    c.until(V, GONE);
    c.until("snapshots/s", GONE);
    c.count("orphans", json!({"spec": {"trash": {}}}), 2);
    c.rest();
    c.snapshots_on("12");
}

fn a_volume_enters_the_trash_while_a_node_is_down(c: &mut Cluster) {
    c.make("v", "12", json!({"trashRetentionSeconds": 3600}));
    c.lose("n2");
    c.delete(V);
    c.until(V, GONE);
    c.bring("n2");
    c.says("nodes/n2", "Schedulable", "Schedulable", "");
    c.rest();
    c.count("orphans", json!({"spec": {"trash": {}}}), 2);
    c.data("12");
}

fn a_volume_of_an_old_name_is_another_one(c: &mut Cluster) {
    c.make("v", "1", json!({}));
    let old = c.get(V)["status"]["config"].take();
    c.delete(V);
    c.until(V, GONE);
    c.make("v", "1", json!({}));
    let new = c.get(V)["status"]["config"].take();
    assert!(new["lineage"] != old["lineage"] && new["inSync"] != old["inSync"]);
}

fn a_deleted_attachment_is_made_again_without_its_tickets(c: &mut Cluster) {
    c.serve("1");
    c.delete(A);
    c.until(A, json!({"spec": {"tickets": null}}));
    c.status(V, json!({"state": "detached"}));
}

fn copies_grow_before_the_record_does(c: &mut Cluster) {
    c.serve("12");
    c.edit(V, json!({"size": 2 * GIB}));
    c.status(V, json!({"config": {"size": 2 * GIB}}));
    c.count("replicas", json!({"status": {"size": 2 * GIB}}), 2);
}

fn a_detached_volume_grows(c: &mut Cluster) {
    c.make("v", "1", json!({}));
    c.edit(V, json!({"size": 2 * GIB}));
    c.status(V, json!({"state": "detached", "config": {"size": 2 * GIB}}));
}

fn a_size_without_room_can_be_taken_back(c: &mut Cluster) {
    c.serve("1");
    c.edit(V, json!({"size": 200 * GIB}));
    c.says(V, "Expanded", "InsufficientSpace", "n1/d");
    c.edit(V, json!({"size": 2 * GIB}));
    c.status(V, json!({"config": {"size": 2 * GIB}}));
}

fn a_refused_expansion_is_asked_for_again(c: &mut Cluster) {
    c.serve("1");
    c.refuse("expand_volume", Code::FailedPrecondition);
    c.edit(V, json!({"size": 2 * GIB}));
    wait(|| c.calls("expand_volume"), |calls| *calls > 0);
    c.refuse_nothing();
    c.status(V, json!({"config": {"size": 2 * GIB}}));
}

fn copies_are_compared_on_request(c: &mut Cluster) {
    c.serve("12");
    c.edit(V, json!({"verify": {"id": "1"}}));
    c.says(V, "Intact", "Verified", "");
}

fn damage_that_cannot_be_repaired_is_shown(c: &mut Cluster) {
    c.serve("12");
    c.fleet.change("n1", |machine| {
        machine.integrity.lost = 4096;
        machine.integrity.corrupted = true;
    });
    c.edit(V, json!({"verify": {"id": "1"}}));
    c.says(V, "Intact", "Corrupted", "");
}

fn a_trim_is_done_once_and_tells_its_bytes(c: &mut Cluster) {
    c.serve("1");
    c.fleet.change("n1", |machine| {
        machine.trim.file_systems = 1;
        machine.trim.bytes = 8192;
    });
    c.edit(V, json!({"trim": "1"}));
    c.stays(V, json!({"status": {"trim": {"id": "1", "bytes": 8192}}}));
    assert_eq!(c.calls("trim_volume"), 1);
}

fn a_detached_volume_is_not_trimmed(c: &mut Cluster) {
    c.make("v", "1", json!({}));
    c.edit(V, json!({"trim": "1"}));
    c.status(V, json!({"trim": {"skipped": "the volume is not attached"}}));
}

/// The access policy that the engine on n1 received.
fn access_policy(c: &Cluster) -> pb::AccessPolicy {
    c.fleet.change("n1", |machine| {
        machine.engines.get("v").and_then(|engine| engine.access_policy.clone()).unwrap_or_default()
    })
}

fn the_keys_of_a_host_follow_its_secret(c: &mut Cluster) {
    const HOST: &str = "nqn.2014-08.org.example:keyed";
    let given = |has_version: bool, key: &str| {
        wait(
            || access_policy(c).secrets,
            |all| {
                all.iter()
                    .any(|one| one.version.is_empty() != has_version && one.keys.clone().unwrap_or_default().psk == key)
            },
        );
    };
    c.make(
        "v",
        "1",
        json!({"allowedHosts": [HOST], "hostSecrets": {HOST: "keys", "nqn.2014-08.org.example:other": "unused"}}),
    );
    c.attach("v", "n1");
    given(false, "");
    c.create("secrets/keys", json!({"stringData": {"psk": "first"}}));
    given(true, "first");
    c.patch("secrets/keys", json!({"stringData": {"psk": "second"}}));
    given(true, "second");
    c.rest();
    assert!(access_policy(c).secrets.len() == 1 && !c.get(E).to_string().contains("second"));
    c.delete("secrets/keys");
    given(false, "");
    c.edit(V, json!({"hostSecrets": null}));
    wait(|| access_policy(c).secrets, Vec::is_empty);
}

fn limits_change_while_it_serves(c: &mut Cluster) {
    c.make("v", "1", json!({"qos": {"iops": 500}}));
    c.attach("v", "n1");
    assert_eq!(access_policy(c).limits.unwrap().iops, 500);
    c.edit(V, json!({"qos": {"iops": null, "readMibPerSecond": 3}}));
    wait(|| access_policy(c).limits.unwrap(), |limits| (limits.iops, limits.read_mib_per_second) == (0, 3));
    c.rest();
}

fn a_frontend_of_the_node_has_the_node_as_its_host(c: &mut Cluster) {
    c.make("v", "1", json!({"frontend": "ublk", "allowedHosts": ["nqn.2014-08.org.example:h"]}));
    c.attach("v", "n1");
    c.status(E, json!({"allowedHosts": [addax_api::nqn::LOCAL_HOST]}));
    c.fleet.change("n1", |machine| machine.engines.get_mut("v").unwrap().path = "/dev/ublkb3".to_owned());
    c.status(V, json!({"endpoint": {"path": "/dev/ublkb3", "nqn": null}}));
    c.fleet.change("n1", |machine| machine.engines.get_mut("v").unwrap().access_error = "no way".to_owned());
    c.says(V, "Accessible", "AccessPolicyNotApplied", "no way");
}

scenarios![
    a_new_volume_gets_three_copies_and_its_first_record,
    there_is_no_record_until_all_copies_run,
    a_ticket_that_comes_early_waits_for_the_record,
    attaching_raises_the_epoch_and_tells_where_to_connect,
    a_node_without_a_copy_can_serve,
    it_is_attaching_while_the_engine_cannot_start,
    an_attachment_that_never_came_about_can_be_taken_back,
    detaching_records_a_clean_stop,
    it_is_detaching_until_the_engine_has_stopped,
    a_move_stops_the_old_engine_first,
    the_ticket_of_the_highest_priority_wins,
    of_equal_tickets_the_first_by_name_wins,
    no_ticket_takes_a_volume_from_a_workload,
    two_tickets_for_one_node_share_the_engine,
    a_ticket_for_an_unknown_node_says_so,
    hosts_of_the_volume_and_of_its_tickets_are_let_in_and_shut_out,
    without_a_frontend_no_host_is_let_in,
    the_keys_of_a_host_follow_its_secret,
    limits_change_while_it_serves,
    a_frontend_of_the_node_has_the_node_as_its_host,
    checksums_and_write_through_reach_the_engine,
    a_deleted_volume_takes_its_data_with_it,
    an_attached_volume_is_erased_only_when_its_deletion_is_confirmed,
    it_is_deleting_until_the_data_is_gone,
    a_volume_that_is_still_being_made_can_be_deleted,
    a_deletion_in_the_foreground_ends_too,
    a_foreground_deletion_enters_the_trash_with_its_snapshots,
    a_volume_enters_the_trash_while_a_node_is_down,
    a_volume_of_an_old_name_is_another_one,
    a_deleted_attachment_is_made_again_without_its_tickets,
    copies_grow_before_the_record_does,
    a_detached_volume_grows,
    a_size_without_room_can_be_taken_back,
    a_refused_expansion_is_asked_for_again,
    copies_are_compared_on_request,
    damage_that_cannot_be_repaired_is_shown,
    a_trim_is_done_once_and_tells_its_bytes,
    a_detached_volume_is_not_trimmed,
];
