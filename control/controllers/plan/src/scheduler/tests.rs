use std::collections::BTreeSet;

use super::refusal::bytes;
use super::*;
use crate::testing::builders::{at, node, observed, replica, setting, volume};
use addax_api::node::DiskStatus;

const GIB: i64 = 1 << 30;

fn request(size: i64) -> Request<'static> {
    Request {
        volume: "v",
        size,
        node_selector: &[],
        disk_selector: &[],
        zone: "",
        spread: None,
        may_share: Sharing { node: false, zone: true, disk: true },
        beside: Vec::new(),
        local: None,
        only_local: false,
        moved: None,
        stored_bytes: 0,
        droppable_bytes: 0,
        standby: false,
        snapshot_bytes: 0,
        image: "",
        backoffs: Vec::new(),
        engine_node: None,
        only: None,
    }
}

fn on(node: &str) -> Place {
    Place { node: node.to_owned(), disk: "d".to_owned() }
}

fn place(observed: &Observed, request: &Request<'_>) -> Result<Place, Unschedulable> {
    let settings = observed.settings_in_force();
    Scheduler::new(observed, &settings, at(0)).place(request)
}

fn reasons(result: Result<Place, Unschedulable>) -> Vec<Refusal> {
    result.unwrap_err().refusals.into_iter().map(|refused| refused.reason).collect()
}

#[test]
fn the_emptier_node_is_taken_and_what_was_placed_counts() {
    let observed = observed()
        .with(node("n1").disk("d", 100 * GIB))
        .with(node("n2").disk("d", 100 * GIB))
        .with(replica("a", "w").on("n1", "d").size(10 * GIB));
    let settings = observed.settings_in_force();
    let mut scheduler = Scheduler::new(&observed, &settings, at(0));
    assert_eq!(scheduler.place(&request(10 * GIB)).unwrap().node, "n2");
    let mut nodes = BTreeSet::new();
    for _ in 0..2 {
        nodes.insert(scheduler.place(&request(10 * GIB)).unwrap().node);
    }
    assert_eq!(nodes.len(), 2);
}

#[test]
fn within_a_node_the_emptier_disk_is_taken() {
    let observed = observed()
        .with(node("n1").disk("d1", 100 * GIB).disk("d2", 100 * GIB))
        .with(replica("a", "w").on("n1", "d1").size(GIB));
    assert_eq!(place(&observed, &request(GIB)).unwrap().disk, "d2");
}

#[test]
fn hard_anti_affinity_refuses_and_soft_prefers_other_nodes() {
    let one = observed().with(node("n1").disk("d", 100 * GIB));
    let mut request = request(GIB);
    request.beside.push(on("n1"));
    assert_eq!(reasons(place(&one, &request)), [Refusal::NodeHoldsReplica]);
    request.may_share.node = true;
    assert_eq!(place(&one, &request).unwrap().node, "n1");
    let two = one.with(node("n2").disk("d", 10 * GIB));
    assert_eq!(place(&two, &request).unwrap().node, "n2");
}

#[test]
fn every_refusal_has_its_reason() {
    let observed = observed()
        .with(node("dead").disk("d", 100 * GIB).dead())
        .with(node("down").disk("d", 100 * GIB).not_ready())
        .with(node("empty"))
        .with(node("off").disk("d", 100 * GIB).no_scheduling())
        .with(node("small").disk("d", 100 * GIB).available("d", GIB))
        .with(node("sold").disk("d", 100 * GIB).disk_off("off"))
        .with(replica("a", "w").on("sold", "d").size(99 * GIB));
    assert_eq!(
        reasons(place(&observed, &request(2 * GIB))),
        [
            Refusal::NodeNotReady,
            Refusal::NodeNotReady,
            Refusal::NoDisk,
            Refusal::NodeSchedulingDisabled,
            Refusal::DiskFull { available: GIB, keep_free: 2 * GIB },
            Refusal::DiskOverCommitted { scheduled: 99 * GIB, limit: 98 * GIB },
            Refusal::DiskSchedulingDisabled,
        ]
    );
}

#[test]
fn tags_must_all_be_there() {
    let observed = observed()
        .with(node("n1").disk("d", 100 * GIB).tags(&["fast"]))
        .with(node("n2").disk("d", 100 * GIB).tags(&["fast", "near"]));
    let selector = ["fast".to_owned(), "near".to_owned()];
    let mut request = request(GIB);
    request.node_selector = &selector;
    assert_eq!(place(&observed, &request).unwrap().node, "n2");
    request.node_selector = &[];
    request.disk_selector = &selector;
    assert!(matches!(
        &reasons(place(&observed, &request))[..],
        [Refusal::DiskTagsMissing(_), Refusal::DiskTagsMissing(_)]
    ));
}

#[test]
fn capacity_is_exact_at_its_edges() {
    let observed = observed().with(node("n1").disk("d", 100 * GIB).available("d", 20 * GIB));
    // The file system under a disk file must have space for the reservation and the margin.
    assert!(place(&observed, &request(18 * GIB)).is_ok());
    assert!(place(&observed, &request(18 * GIB + 1)).is_err());
    // With over-provisioning, the stored data must leave 10 % free.
    let storing = |stored_bytes| Request { stored_bytes, ..request(50 * GIB) };
    let observed = observed.with(setting("storage-over-provisioning-percentage", "200"));
    assert!(place(&observed, &storing(10 * GIB)).is_ok());
    assert!(place(&observed, &storing(10 * GIB + 1)).is_err());
    let observed = super::tests::observed()
        .with(node("n1").disk("d", 100 * GIB))
        .with(replica("a", "w").on("n1", "d").size(50 * GIB));
    assert!(place(&observed, &request(48 * GIB)).is_ok());
    assert!(place(&observed, &request(48 * GIB + 1)).is_err());
}

#[test]
fn unmanaged_space_is_not_schedulable_and_replicas_take_whole_clusters() {
    let disk = |change: fn(&mut DiskStatus)| observed().with(node("n1").disk("d", 100 * GIB).disk_status("d", change));
    let foreign = disk(|status| status.storage_unmanaged = 60 * GIB);
    assert!(place(&foreign, &request(38 * GIB)).is_ok());
    assert!(place(&foreign, &request(38 * GIB + 1)).is_err());
    // Each replica has a cluster of metadata.
    let coarse = disk(|status| status.cluster_size = 15 * GIB).with(replica("a", "w").on("n1", "d").size(1));
    assert!(place(&coarse, &request(45 * GIB)).is_ok());
    assert!(place(&coarse, &request(45 * GIB + 1)).is_err());
}

#[test]
fn rule_27_snapshots_and_orphans_count_against_the_limit() {
    let disk = |change: fn(&mut DiskStatus)| observed().with(node("n1").disk("d", 100 * GIB).disk_status("d", change));
    let used = disk(|status| {
        status.storage_snapshots = 50 * GIB;
        status.storage_orphaned = 10 * GIB;
    });
    assert!(place(&used, &request(38 * GIB)).is_ok());
    assert!(place(&used, &request(38 * GIB + 1)).is_err());
    assert!(place(&used, &Request { snapshot_bytes: 1, ..request(38 * GIB) }).is_err());
}

#[test]
fn a_standby_volume_reserves_space_for_its_restore_point() {
    let empty = observed().with(node("n1").disk("d", 100 * GIB));
    let standby = |size| Request { standby: true, ..request(size) };
    assert!(place(&empty, &standby(40 * GIB)).is_ok());
    assert!(place(&empty, &standby(51 * GIB)).unwrap_err().to_string().contains("restore point"));

    let mut used = empty.with(replica("a", "w").on("n1", "d").size(30 * GIB));
    used.edit::<Replica>("a", |replica| replica.spec.standby = true);
    assert!(place(&used, &request(38 * GIB)).is_ok());
    assert!(place(&used, &request(38 * GIB + 1)).is_err());
}

#[test]
fn a_disk_can_be_over_provisioned() {
    let over = || observed().with(setting("storage-over-provisioning-percentage", "200"));
    let thin = over().with(node("n1").disk("d", 100 * GIB)).with(replica("a", "w").on("n1", "d").size(99 * GIB));
    assert!(place(&thin, &request(2 * GIB)).is_ok());
}

#[test]
fn the_sentence_groups_by_reason() {
    let observed = observed()
        .with(node("n1").disk("d", 100 * GIB))
        .with(node("n2").disk("d", 100 * GIB))
        .with(node("n3").disk("d", GIB));
    let mut request = request(GIB);
    request.beside.extend([on("n1"), on("n2")]);
    assert_eq!(
        place(&observed, &request).unwrap_err().to_string(),
        "no eligible disk for a replica of 1 GiB: n1, n2: already holding a replica; n3/d: 0 B of the limit of 1003.5 MiB promised"
    );
    let nobody = super::tests::observed();
    assert!(place(&nobody, &request).unwrap_err().to_string().ends_with("there are no nodes"));
}

#[test]
fn sizes_read_well() {
    assert_eq!(bytes(0), "0 B");
    assert_eq!(bytes(1023), "1023 B");
    assert_eq!(bytes(1536), "1.5 KiB");
    assert_eq!(bytes(1 << 40), "1 TiB");
}

#[test]
fn replicas_on_one_node_use_separate_disks_unless_sharing_is_allowed() {
    let mut request = Request { beside: vec![on("n1")], ..request(GIB) };
    request.may_share.node = true;
    let two = observed().with(node("n1").disk("d", 100 * GIB).disk("small", 10 * GIB));
    assert_eq!(place(&two, &request).unwrap().disk, "small");
    request.may_share.disk = false;
    assert_eq!(
        reasons(place(&observed().with(node("n1").disk("d", 100 * GIB)), &request)),
        [Refusal::DiskHoldsReplica]
    );
}

#[test]
fn a_volume_stays_in_its_zone_even_if_replicas_may_not_share_one() {
    let mut observed = observed().with(setting("replica-zone-soft-anti-affinity", "false"));
    for (name, zone) in [("n1", "a"), ("n2", "b"), ("n3", "b")] {
        observed = observed.with(node(name).disk("d", 100 * GIB));
        observed.edit(name, |node: &mut addax_api::Node| node.spec.zone = zone.to_owned());
    }
    let settings = observed.settings_in_force();
    let spec = VolumeSpec { zone: "b".to_owned(), ..VolumeSpec::with_size(GIB) };
    let place =
        |count| Scheduler::new(&observed, &settings, at(0)).place_all(Request::new("v", &spec, &settings), count);
    assert_eq!(BTreeSet::from_iter(place(2).unwrap()), [on("n2"), on("n3")].into());
    assert!(place(3).unwrap_err().to_string().contains("n1: outside zone b"));
}

#[test]
fn the_members_of_a_group_spread_over_nodes_and_each_keeps_its_volumes_together() {
    // Without a group, every volume would choose the large node.
    let mut observed = observed()
        .with(node("n1").disk("d", 1000 * GIB))
        .with(node("n2").disk("d", 50 * GIB))
        .with(node("n3").disk("d", 20 * GIB));
    let settings = observed.settings_in_force();
    let mut chosen = Vec::new();
    for (number, key) in ["db/0", "db/1", "db/1", "db/2", "db/3", "other/1", ""].into_iter().enumerate() {
        let name = format!("v{number}");
        observed = observed.with(volume(&name).replicas(1).change(|spec| spec.spread_key = key.to_owned()));
        let spec = VolumeSpec { size: GIB, ..observed.volumes.get(&name).unwrap().spec.clone() };
        let node = place(&observed, &Request::new(&name, &spec, &settings)).unwrap().node;
        observed = observed.with(replica(&format!("{name}-r"), &name).on(&node, "d").size(GIB));
        chosen.push(node);
    }
    assert_eq!(chosen, ["n1", "n2", "n2", "n3", "n1", "n1", "n1"]);
}
