use addax_api::node::CONDITION_READY;
use addax_api::reason::DiskReason;
use addax_api::{Volume, condition};

use super::*;
use crate::testing::builders::{agent, node, observed, replica, volume};

const GIB: i64 = 1 << 30;
const R: &str = "v-r-a";

/// Node n1 has the disk `d` with the only replica of `v`; n2 has no disk.
fn cluster() -> Observed {
    let mut seen = observed()
        .with(node("n1").disk("d", GIB))
        .with(agent("n1").known_disk("d", GIB).running_replica(R, false))
        .with(node("n2"))
        .with(agent("n2"))
        .with(volume("v").replicas(1).in_sync(&[R]))
        .with(replica(R, "v").on("n1", "d"));
    seen.settle();
    seen
}

fn ready(seen: &Observed, node: &str, disk: &str) -> (String, String) {
    let status = &seen.nodes.get(node).unwrap().status.as_ref().unwrap().disk_status[disk];
    let ready = condition::get(&status.conditions, CONDITION_READY).unwrap();
    (ready.reason.clone(), ready.message.clone())
}

fn place(seen: &Observed) -> (&str, &str) {
    let spec = &seen.replicas.get(R).unwrap().spec;
    (&spec.node_id, &spec.disk_id)
}

fn disk<'a>(seen: &'a mut Observed, node: &str, disk: &str) -> &'a mut pb::Disk {
    seen.agents.get_mut(node).unwrap().disks.get_mut(disk).unwrap()
}

/// Declares the disk `e` on a node, whose agent finds an lvstore on it. If it is `open`, the agent also reports the replica.
fn plug_in(seen: &mut Observed, node: &str, uuid: &str, open: bool) {
    let mut found = observed().with(agent(node).disk("e", GIB).running_replica(R, false)).agents.remove(node).unwrap();
    let mut disk = found.disks.remove("e").unwrap();
    let mut replica = found.replicas.remove(R).unwrap();
    disk.uuid = uuid.to_owned();
    replica.disk = "e".to_owned();
    disk.reason = if open { String::new() } else { DiskReason::LvstoreFound.to_string() };
    seen.edit::<Node>(node, |node| drop(node.spec.disks.insert("e".to_owned(), import_spec(&disk))));
    let view = seen.agents.get_mut(node).unwrap();
    view.disks.insert("e".to_owned(), disk);
    view.replicas.extend(open.then(|| (R.to_owned(), replica)));
}

fn release(seen: &mut Observed) {
    seen.edit::<Node>("n1", |node| node.spec.disks.get_mut("d").unwrap().released = true);
}

fn releases(calls: &[(String, AgentCall)], node: &str, disk: &str) -> bool {
    calls.contains(&(
        node.to_owned(),
        AgentCall::RemoveDisk(pb::RemoveDiskRequest { name: disk.to_owned(), release: true }),
    ))
}

#[test]
fn a_replica_remembers_its_lvstore_if_the_agent_reports_the_release_of_the_disk_first() {
    let mut seen = cluster();
    release(&mut seen);
    seen.agents.get_mut("n1").unwrap().disks.remove("d");
    seen.settle();
    assert_eq!(seen.replicas.get(R).unwrap().status.as_ref().unwrap().disk_uuid, "disk-d");
}

#[test]
fn a_new_path_is_passed_on_with_the_lvstore_that_must_be_there() {
    let mut seen = cluster();
    seen.edit::<Node>("n1", |node| node.spec.disks.get_mut("d").unwrap().path = "/moved".to_owned());
    let [(_, AgentCall::PutDisk(desired))] = &seen.settle()[..] else { panic!() };
    assert_eq!((desired.path.as_str(), desired.uuid.as_str()), ("/moved", "disk-d"));
}

#[test]
fn swapped_paths_are_reported_with_the_command_that_fixes_them() {
    let mut seen = cluster();
    plug_in(&mut seen, "n1", "other", false);
    seen.settle();
    let swapped = disk(&mut seen, "n1", "d");
    swapped.reason = "DiskChanged".to_owned();
    swapped.found_uuid = "other".to_owned();
    seen.settle();
    assert!(ready(&seen, "n1", "d").1.ends_with("`addax disk set-path n1 e --file /disks/d`"));
}

#[test]
fn rule_25_a_replica_follows_its_disk_only_after_the_release() {
    for (to, old_node_is_dead) in [("n1", false), ("n2", false), ("n2", true)] {
        let mut seen = cluster();
        if old_node_is_dead {
            seen.leases.remove("n1");
            seen.agents.remove("n1");
        }
        plug_in(&mut seen, to, "disk-d", false);
        assert_eq!(seen.settle(), []);
        let (reason, message) = ready(&seen, to, "e");
        assert!(reason == DiskReason::DuplicateDisk && message.contains(" n1 d"), "{reason}: {message}");

        release(&mut seen);
        if !old_node_is_dead {
            assert!(releases(&seen.settle(), "n1", "d"));
            assert_eq!(
                ready(&seen, to, "e").0,
                DiskReason::DuplicateDisk.as_str(),
                "the old entry still has the disk open"
            );
            let view = seen.agents.get_mut("n1").unwrap();
            view.disks.remove("d");
            view.replicas.clear();
        }
        let calls = seen.settle();
        assert!(calls.iter().any(|(_, call)| matches!(call, AgentCall::PutDisk(desired) if desired.uuid == "disk-d")));
        assert_eq!((ready(&seen, "n1", "d").0.as_str(), place(&seen)), (DiskReason::Released.as_str(), ("n1", "d")));
        assert!(!seen.nodes.get("n1").unwrap().spec.disks["d"].create);

        plug_in(&mut seen, to, "disk-d", true);
        seen.settle();
        assert_eq!(place(&seen), (to, "e"));
        assert_eq!(seen.replicas.get(R).unwrap().status.as_ref().unwrap().current_state, InstanceState::Running);
    }
}

#[test]
fn rule_25_a_copy_of_a_disk_never_counts_alongside_the_original() {
    // An agent has a duplicate open, because it was not told that its disk has moved, or the lvols were copied to another lvstore.
    for (uuid, is_released) in [("disk-d", true), ("other", false)] {
        let mut seen = cluster();
        plug_in(&mut seen, "n2", uuid, true);
        assert_eq!(releases(&seen.settle(), "n2", "e"), is_released);
        assert_eq!((place(&seen), ready(&seen, "n1", "d").0.as_str()), (("n1", "d"), "Ready"));
    }
}

#[test]
fn the_last_in_sync_replica_of_an_attached_volume_is_not_released() {
    let mut seen = cluster();
    seen.edit::<Volume>("v", |volume| volume.spec.node_id = "n1".to_owned());
    seen.engines = observed().with(crate::testing::builders::engine("v")).engines;
    release(&mut seen);
    let actions = crate::node::plan(&seen, "n1", crate::testing::builders::at(0));
    assert!(crate::testing::builders::calls(&actions).is_empty());
    assert!(ready(&seen.apply(&actions), "n1", "d").1.contains("`addax volume detach v`"));
}

#[test]
fn a_new_node_object_imports_a_disk_whose_replicas_are_not_listed_yet() {
    let mut seen = observed().with(node("n1")).with(agent("n1").known_disk("d", GIB));
    assert!(seen.settle().iter().all(|(_, call)| matches!(call, AgentCall::PutDisk(desired) if !desired.create)));
    assert!(seen.nodes.get("n1").unwrap().spec.disks.contains_key("d"));
}

#[test]
fn a_recreated_node_object_gets_its_disks_back_without_formatting_them() {
    let mut seen =
        observed().with(node("n1")).with(agent("n1").known_disk("d", GIB).disk("first", GIB).running_replica(R, false));
    let default = DiskSpec::file("/disks/first", GIB);
    seen.this_node.default_disk = Some(("first".to_owned(), default.clone()));
    seen.edit::<Node>("n1", |node| drop(node.spec.disks.insert("first".to_owned(), default)));
    let first = disk(&mut seen, "n1", "first");
    first.reason = "NotEmpty".to_owned();
    first.found_uuid = "found".to_owned();
    first.uuid = String::new();
    assert!(seen.settle().iter().all(|(_, call)| matches!(call, AgentCall::PutDisk(desired) if !desired.create)));
    assert!(seen.nodes.get("n1").unwrap().spec.disks.keys().eq(["d", "first"]));
}
