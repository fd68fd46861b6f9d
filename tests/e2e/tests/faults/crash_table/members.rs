//! Replicas that crash, return, are partitioned and are rebuilt.

use std::time::Duration;

use nix::sys::signal::Signal;

use super::scene::{HOT, MIXED, Scene, in_sync, node, number, rebuilding, turn};
use e2e::cluster::LocalCluster;

/// Row 1: B crashes, writes continue on the others once B is removed from the membership record, and B returns and is
/// rebuilt.
#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn row_01_a_member_dies_and_returns() {
    let cluster = turn();
    let scene = Scene::new(cluster, "row01");
    let load = scene.load(&MIXED);
    let before = scene.record();
    scene.kill_node("node-2");
    let without = scene.wait("without node-2's copy", |found| in_sync(found) == 2);
    assert!(number(&without, "configNumber") > number(&before, "configNumber"), "{without:#}");
    assert_eq!(number(&without, "epoch"), number(&before, "epoch"));
    scene.wait_writes(500);
    scene.wait_whole();
    scene.finish(load);
}

/// Row 9: a rebuild target crashes during the rebuild. It never counts as in sync before the rebuild is complete.
#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn row_09_a_rebuild_target_dies_in_the_middle() {
    let cluster = turn();
    let scene = Scene::new(cluster, "row09");
    let load = scene.load(&MIXED);
    scene.wait_writes(2000);
    scene.kill_node("node-2");
    scene.wait("without node-2's copy", |found| in_sync(found) == 2);
    scene.during_rebuild("node-2", || scene.kill_node("node-2"));
    // The engine soon removes the dead target from the record. Delay that update until the record has been read.
    let door = scene.cluster.door("node-1").unwrap();
    door.shut();
    let dead = scene.record();
    door.unlock();
    assert_eq!((in_sync(&dead), rebuilding(&dead)), (2, 1), "{dead:#}");
    scene.wait_writes(500);
    let out = scene.record();
    assert_eq!(in_sync(&out), 2, "a copy that is not whole counts: {out:#}");
    scene.wait_whole();
    scene.finish(load);
}

/// A rebuild target crashes together with the engine, and does not return. The next engine never has a leg for it.
#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn a_rebuild_target_that_dies_with_the_engine_leaves_the_record() {
    let cluster = turn();
    let scene = Scene::new(cluster, "both-die");
    let load = scene.load(&MIXED);
    scene.wait_writes(2000);
    scene.kill_node("node-2");
    scene.wait("without node-2's replica", |found| in_sync(found) == 2);
    scene.during_rebuild("node-2", || {
        LocalCluster::signal(&[scene.engine("node-1")], Signal::SIGSTOP).unwrap();
        scene.kill_node("node-2");
        assert_eq!(rebuilding(&scene.record()), 1);
        scene.kill_engine("node-1");
        scene.wait("without a rebuild target", |found| rebuilding(found) == 0);
    });
    scene.wait_whole();
    scene.finish(load);
}

/// Row 12: the only replica is partitioned and returns, and then its data plane crashes and returns. The in-sync set
/// and the epoch do not change, and no membership update is needed.
#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn row_12_the_last_member_is_unreachable_and_returns() {
    let cluster = turn();
    let scene = Scene::on(cluster, "row12", &[("node-1", "disk-1"), ("node-3", "disk-1")], 1, &[]);
    let load = scene.load(&MIXED);
    let before = scene.record();
    let net = scene.cluster.net().unwrap();
    net.part("node-1", "node-2").unwrap();
    scene.wait_silence(Duration::from_secs(3));
    scene.log_step("cut off");
    net.heal().unwrap();
    scene.wait_writes(500);
    scene.log_step("back");
    scene.kill_engine("node-2");
    scene.wait_writes(500);
    let after = scene.record();
    assert_eq!(before["status"]["config"], after["status"]["config"]);
    scene.finish(load);
}

/// Without rule 6: acknowledged writes are lost with the only replicas that have them. While the membership store
/// cannot record the loss of one of two replicas, no write is acknowledged.
#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn else_rule_06_nothing_is_acknowledged_before_the_loss_is_recorded() {
    let cluster = turn();
    let scene = Scene::new(cluster, "rule06");
    let load = scene.load(&MIXED);
    scene.kill_node("node-3");
    scene.wait("without node-3's copy", |found| in_sync(found) == 2);
    let door = scene.cluster.door("node-1").unwrap();
    door.shut();
    scene.kill_node("node-2");
    scene.wait_silence(Duration::from_millis(500));
    scene.assert_silence(Duration::from_secs(2));
    let unrecorded = scene.record();
    assert_eq!(in_sync(&unrecorded), 2, "{unrecorded:#}");
    door.unlock();
    scene.wait_writes(500);
    let recorded = scene.record();
    assert_eq!(in_sync(&recorded), 1, "acknowledged before it was recorded: {recorded:#}");
    scene.wait_whole();
    scene.finish(load);
}

/// Without rule 6 (strict): the in-sync set is frozen at {A}, A fails, and B has all data but is rejected. Here the set
/// stays {A, B} while nothing is acknowledged. After both replicas and the engine crash, the volume opens with
/// whichever replica returns.
#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn else_rule_06_strict_freezes_and_refuses_nobody_who_has_everything() {
    let cluster = turn();
    let scene = Scene::on(cluster, "rule06s", &[], 3, &["--min-in-sync", "2"]);
    let load = scene.load(&MIXED);
    scene.kill_node("node-2");
    let two = scene.wait("without node-2's copy", |found| in_sync(found) == 2);
    scene.wait_writes(200);
    scene.kill_node("node-3");
    scene.wait_mirror("frozen", |mirror| mirror["frozen"] == true);
    scene.wait_silence(Duration::from_millis(500));
    scene.assert_silence(Duration::from_secs(2));
    let frozen = scene.record();
    assert_eq!(frozen["status"]["config"]["inSync"], two["status"]["config"]["inSync"], "{frozen:#}");
    scene.kill_engine("node-1");
    scene.cluster.start_node("node-3").unwrap();
    scene.wait_writes(500);
    scene.log_step("node-3 is back and writes go on");
    scene.wait_whole();
    scene.finish(load);
}

/// Rule 6: a higher `minInSync` freezes the volume at the next loss, and a lower one lets it serve or open again.
#[test]
#[ignore = "needs minutes of faults"]
fn rule_06_min_in_sync_changes_on_an_attached_and_on_a_detached_volume() {
    let scene = Scene::new(turn(), "minimum");
    let set = |count: &str| scene.cluster.cli(&["volume", "set", "minimum", "--min-in-sync", count]);
    let load = scene.load(&MIXED);
    set("3").unwrap();
    scene.kill_node("node-2");
    scene.wait_mirror("frozen", |mirror| mirror["frozen"] == true);
    set("1").unwrap();
    scene.wait_writes(200);
    scene.wait("without node-2's replica", |found| in_sync(found) == 2);
    assert!(format!("{:#}", set("3").unwrap_err()).contains("above the number of in-sync replicas"));
    scene.end_load(load);

    scene.cluster.cli(&["volume", "detach", "minimum", "--yes"]).unwrap();
    let is_closed = |found: &serde_json::Value| {
        found["status"]["state"] == "detached" && found["status"]["config"]["clean"] == true
    };
    set("2").unwrap();
    assert_eq!(number(&scene.wait("closed", is_closed), "minInSync"), 2);
    scene.kill_node("node-3");
    set("1").unwrap();
    scene.cluster.attach("minimum", "node-1", 60).unwrap();
    scene.check();
    scene.finish_idle();
}

/// Rule 12: when most replicas appear to fail together, the engine suspects itself. It waits and ejects no replica,
/// even if it detects the failures one after another: an idle connection times out later than a busy one.
#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn rule_12_an_engine_that_is_cut_off_from_most_members_ejects_nobody() {
    let cluster = turn();
    let scene = Scene::new(cluster, "rule12");
    let load = scene.load(&MIXED);
    let before = scene.record();
    let net = scene.cluster.net().unwrap();
    for number in [2, 3] {
        net.part("node-1", &node(number)).unwrap();
    }
    scene.wait_mirror("cut off from both others", |mirror| {
        let legs = mirror["legs"].as_array().map_or(&[][..], Vec::as_slice);
        legs.iter().filter(|leg| leg["state"] == "lost").count() == 2
    });
    // Longer than the wait before a single lost replica is ejected.
    scene.assert_silence(Duration::from_secs(4));
    let during = scene.record();
    assert_eq!(during["status"]["config"], before["status"]["config"], "somebody was ejected");
    net.heal().unwrap();
    scene.wait_writes(500);
    scene.log_step("back");
    scene.finish(load);
}

/// The same in one direction only: the engine's requests arrive, but the responses do not.
#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn a_member_whose_answers_vanish_leaves_and_returns() {
    let cluster = turn();
    let scene = Scene::new(cluster, "oneway");
    let load = scene.load(&HOT);
    let net = scene.cluster.net().unwrap();
    net.cut("node-2", "node-1").unwrap();
    scene.wait("without node-2's copy", |found| in_sync(found) == 2);
    scene.wait_writes(500);
    net.heal().unwrap();
    scene.wait_whole();
    scene.finish(load);
}

/// A data plane is stopped and resumed. Its replica is ejected, its late writes do no harm, and it is rebuilt.
#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn a_member_that_is_stopped_leaves_and_returns() {
    let cluster = turn();
    let scene = Scene::new(cluster, "stopped");
    let load = scene.load(&HOT);
    let asleep = scene.engine("node-2");
    LocalCluster::signal(&[asleep], Signal::SIGSTOP).unwrap();
    scene.wait("without node-2's copy", |found| in_sync(found) == 2);
    scene.wait_writes(500);
    LocalCluster::signal(&[asleep], Signal::SIGCONT).unwrap();
    scene.wait_whole();
    scene.finish(load);
}

/// Rule 23: managers may be unavailable. A replica is lost while no manager runs, and the engine's agent updates the
/// membership itself.
#[test]
#[ignore = "needs ADDAX_BIN_DIR and root"]
fn else_rule_23_a_member_fails_while_no_manager_runs() {
    let cluster = turn();
    let scene = Scene::new(cluster, "rule23");
    let load = scene.load(&MIXED);
    (1..=3).for_each(|number| scene.kill_manager(&node(number)));
    scene.kill_node("node-3");
    scene.wait_writes(500);
    let found = scene.record();
    assert_eq!(in_sync(&found), 2, "{found:#}");
    scene.wait_whole();
    scene.finish(load);
}
