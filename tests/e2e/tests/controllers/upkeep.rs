//! Settings, orphans, engine images, isolation and support bundles.

use crate::cluster::*;

const O: &str = "orphans/v-r-old";
const I: &str = "engineimages/new";
const B: &str = "supportbundles/b";
const COUNT: &str = "settings/snapshot-max-count";
const MAP: &str = "configmaps/addax-settings";

fn leave_data(c: &Cluster) {
    let replica = pb::Replica {
        name: "v-r-old".to_owned(),
        volume: "v".to_owned(),
        disk: "d".to_owned(),
        ..pb::Replica::default()
    };
    c.fleet.change("n4", |machine| machine.replicas.insert(replica.name.clone(), replica));
}

fn delete_orphans(c: &Cluster) {
    c.set("orphan-auto-deletion", "true");
    c.set("orphan-auto-deletion-grace-seconds", "0");
}

fn image(c: &Cluster) {
    c.create(I, json!({"spec": {"binary": "/opt/addax-engine", "sha256": "0".repeat(64)}}));
}

fn a_deleted_setting_is_its_default_again(c: &mut Cluster) {
    c.set("snapshot-max-count", "7");
    c.delete(COUNT);
    c.status(COUNT, json!({"value": "250", "applied": true}));
}

fn a_setting_says_what_it_waits_for(c: &mut Cluster) {
    c.set("node-lease-renew-seconds", "9");
    let status = c.status("settings/node-lease-renew-seconds", json!({"applied": false}));
    assert!(status["message"].to_string().contains("raise that setting first"));
}

fn an_unknown_setting_is_not_applied(c: &mut Cluster) {
    c.create("settings/x", json!({"spec": {"value": "1"}}));
    wait(|| c.get("settings/x").to_string(), |setting| setting.contains("there is no setting"));
    c.delete("settings/x");
}

fn the_config_map_chooses_settings_while_it_is_there(c: &mut Cluster) {
    c.create(MAP, json!({"data": {"snapshot-max-count": "7"}}));
    c.status(COUNT, json!({"value": "7"}));
    c.delete(MAP);
    c.status(COUNT, json!({"value": "250"}));
}

fn a_choice_by_hand_holds_until_the_config_map_changes(c: &mut Cluster) {
    c.create(MAP, json!({"data": {"snapshot-max-count": "7"}}));
    c.status(COUNT, json!({"value": "7"}));
    c.set("snapshot-max-count", "8");
    c.patch(MAP, json!({"data": {"snapshot-max-count": "9"}}));
    c.status(COUNT, json!({"value": "9"}));
}

fn a_bad_entry_of_the_config_map_is_told(c: &mut Cluster) {
    c.create(MAP, json!({"data": {"snapshot-max-count": "many"}}));
    c.told(COUNT, "InvalidConfigMap");
    c.status(COUNT, json!({"value": "250"}));
}

fn an_orphan_without_a_record_goes_only_by_hand(c: &mut Cluster) {
    delete_orphans(c);
    leave_data(c);
    c.says(O, "Retained", "NoMembershipRecord", "");
    c.edit(O, json!({"deleteData": true}));
    c.until(O, GONE);
    c.data("");
}

fn deleting_an_orphan_deletes_no_data(c: &mut Cluster) {
    leave_data(c);
    c.until(O, json!({"spec": {"nodeID": "n4", "volumeName": "v"}}));
    c.delete(O);
    c.says(O, "Retained", "NoMembershipRecord", "");
    c.data("4");
}

fn an_orphan_of_a_complete_volume_goes_by_the_setting_after_its_grace(c: &mut Cluster) {
    c.make("v", "1", json!({}));
    leave_data(c);
    c.says(O, "Retained", "NotRequested", "");
    c.set("orphan-auto-deletion", "true");
    c.says(O, "Retained", "GracePeriod", "");
    delete_orphans(c);
    c.data("1");
}

fn an_orphan_stays_while_its_volume_lacks_copies(c: &mut Cluster) {
    delete_orphans(c);
    c.make("v", "1", json!({}));
    c.edit(V, json!({"numberOfReplicas": 2}));
    c.rest();
    leave_data(c);
    c.says(O, "Retained", "VolumeDegraded", "");
}

fn an_orphan_that_knows_as_much_as_the_record_stays(c: &mut Cluster) {
    delete_orphans(c);
    c.make("v", "1", json!({}));
    c.refuse("delete_replica", Code::FailedPrecondition);
    leave_data(c);
    c.says(O, "Retained", "AgentRejected", "refused");
}

fn a_replica_object_that_the_record_names_is_recreated_from_its_disk(c: &mut Cluster) {
    c.make("v", "1", json!({}));
    let replica = format!("replicas/{}", c.copy("n1"));
    c.patch(&replica, json!({"metadata": {"finalizers": null}}));
    c.delete(&replica);
    c.says(&replica, "InstanceReady", "Running", "");
    c.rest();
    c.data("1");
}

fn an_image_comes_to_every_node_and_goes_from_there(c: &mut Cluster) {
    image(c);
    c.says(I, "Deployed", "Deployed", "");
    c.status(I, json!({"version": "2.0.0"}));
    c.delete(I);
    wait(|| c.calls("remove_image"), |calls| *calls >= 4);
}

fn an_image_that_nodes_refuse_says_why(c: &mut Cluster) {
    c.refuse("put_image", Code::FailedPrecondition);
    image(c);
    c.says(I, "Deployed", "Rejected", "put_image is refused");
    c.refuse_nothing();
    c.says(I, "Deployed", "Deployed", "");
}

fn an_image_in_use_stays(c: &mut Cluster) {
    image(c);
    c.make("v", "1", json!({"engineImage": "new"}));
    c.says(I, "InUse", "Used", "volume v");
    c.delete(I);
    c.stays(I, json!({}));
    c.edit(V, json!({"engineImage": null}));
    c.until(I, GONE);
}

fn nodes_change_over_in_turn_and_those_that_are_down_afterwards(c: &mut Cluster) {
    image(c);
    c.lose("n3");
    c.refuse("use_image", Code::Unavailable);
    c.set("default-engine-image", "new");
    c.says("instancemanagers/n4", "Current", "Waiting", "n2 must be upgraded first");
    c.refuse_nothing();
    c.status("settings/default-engine-image", json!({"applied": true}));
    c.bring("n3");
    c.count("instancemanagers", json!({"status": {"image": "new"}}), 4);
}

fn an_image_that_does_not_come_up_stops_at_the_first_node(c: &mut Cluster) {
    image(c);
    c.fleet.change("n1", |machine| machine.broken_images.insert("new".to_owned()));
    c.set("default-engine-image", "new");
    c.says("instancemanagers/n1", "Current", "Failed", "given up");
    c.says("instancemanagers/n2", "Current", "Waiting", "n1 must be upgraded first");
    c.stays("settings/default-engine-image", json!({"status": {"applied": false}}));
}

fn a_node_does_not_change_over_during_a_rebuild(c: &mut Cluster) {
    image(c);
    c.serve("1");
    c.fleet.change("n1", |machine| machine.slow_rebuilds = true);
    c.edit(V, json!({"numberOfReplicas": 2}));
    wait(|| c.calls("add_replica"), |calls| *calls > 0);
    c.set("default-engine-image", "new");
    c.says("instancemanagers/n1", "Current", "Waiting", "volume v");
    c.fleet.change("n1", |machine| machine.slow_rebuilds = false);
    c.status(E, json!({"image": "new"}));
}

fn isolation_by_the_setting_holds_from_the_next_attachment_on(c: &mut Cluster) {
    c.serve("1");
    c.set("engine-isolation", "volume");
    c.says(V, "EngineCurrent", "NextAttachment", "");
    c.status("settings/engine-isolation", json!({"applied": false}));
    c.attach("v", "n2");
    assert!(c.fleet.look("n2", |machine| machine.engines["v"].image_state.is_some()));
}

fn the_isolation_of_a_volume_comes_before_the_setting(c: &mut Cluster) {
    c.set("engine-isolation", "volume");
    c.make("v", "1", json!({"isolation": "node"}));
    c.attach("v", "n1");
    assert!(c.fleet.look("n1", |machine| machine.engines["v"].image_state.is_none()));
}

fn an_isolated_volume_changes_its_image_while_attached(c: &mut Cluster) {
    image(c);
    c.make("v", "1", json!({"isolation": "volume"}));
    c.attach("v", "n1");
    c.edit(V, json!({"engineImage": "new"}));
    c.status(E, json!({"image": "new"}));
    c.edit(V, json!({"engineImage": null}));
    c.status(E, json!({"image": null}));
    assert_eq!(c.calls("stop_engine") + c.calls("use_image"), 0);
}

fn a_volume_says_that_its_image_does_not_come_up(c: &mut Cluster) {
    image(c);
    c.fleet.change("n1", |machine| machine.broken_images.insert("new".to_owned()));
    c.make("v", "1", json!({"engineImage": "new"}));
    c.attach("v", "n1");
    c.says(V, "EngineCurrent", "Failed", "given up");
}

fn a_volume_waits_for_its_image(c: &mut Cluster) {
    c.make("v", "1", json!({"engineImage": "new"}));
    c.ticket("v", "t", "api", "n1");
    c.says(V, "EngineCurrent", "NoImage", "there is no engine image new");
    image(c);
    c.status(E, json!({"image": "new"}));
}

fn a_bundle_has_a_part_of_each_node_and_goes_with_them(c: &mut Cluster) {
    c.create(B, json!({"spec": {}}));
    c.says(B, "Ready", "Complete", "");
    c.until("configmaps/support.b.n2", json!({"binaryData": {"part.tar.gz": "bjI="}}));
    assert_eq!(c.calls("diagnose"), 4);
    c.edit(B, json!({"ttlSeconds": 1}));
    c.count("configmaps", json!({}), 0);
}

fn a_bundle_names_the_nodes_that_are_down(c: &mut Cluster) {
    c.lose("n3");
    c.create(B, json!({"spec": {}}));
    c.says(B, "Ready", "Partial", "n3");
}

scenarios![
    a_deleted_setting_is_its_default_again,
    a_setting_says_what_it_waits_for,
    an_unknown_setting_is_not_applied,
    the_config_map_chooses_settings_while_it_is_there,
    a_choice_by_hand_holds_until_the_config_map_changes,
    a_bad_entry_of_the_config_map_is_told,
    an_orphan_without_a_record_goes_only_by_hand,
    deleting_an_orphan_deletes_no_data,
    an_orphan_of_a_complete_volume_goes_by_the_setting_after_its_grace,
    an_orphan_stays_while_its_volume_lacks_copies,
    an_orphan_that_knows_as_much_as_the_record_stays,
    a_replica_object_that_the_record_names_is_recreated_from_its_disk,
    an_image_comes_to_every_node_and_goes_from_there,
    an_image_that_nodes_refuse_says_why,
    an_image_in_use_stays,
    nodes_change_over_in_turn_and_those_that_are_down_afterwards,
    an_image_that_does_not_come_up_stops_at_the_first_node,
    a_node_does_not_change_over_during_a_rebuild,
    isolation_by_the_setting_holds_from_the_next_attachment_on,
    the_isolation_of_a_volume_comes_before_the_setting,
    an_isolated_volume_changes_its_image_while_attached,
    a_volume_says_that_its_image_does_not_come_up,
    a_volume_waits_for_its_image,
    a_bundle_has_a_part_of_each_node_and_goes_with_them,
    a_bundle_names_the_nodes_that_are_down,
];
