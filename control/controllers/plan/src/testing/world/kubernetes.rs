//! Kubernetes drains and lost nodes in simulated time.

use super::*;
use crate::model::kubernetes::{KubeNode, NodeView, PersistentVolume, Pod, Write};

impl World {
    fn join_kubernetes(&mut self) {
        let node = Some(Some(KubeNode { ready: true, ..KubeNode::default() }));
        self.truth.kubernetes.nodes = NODES
            .map(|name| (name.to_owned(), NodeView { node: node.clone(), has_budget: Some(false), pods: None }))
            .into();
    }

    /// Cordons the nodes, and lets the drain timeout expire.
    fn drain_past_timeout(&mut self, nodes: &[&str]) {
        for node in nodes {
            self.kube_node(node).cordoned = true;
        }
        self.ticks(10);
        self.second += 3600;
        self.ticks(10);
    }

    fn view(&mut self, node: &str) -> &mut NodeView {
        self.truth.kubernetes.nodes.get_mut(node).unwrap()
    }

    fn kube_node(&mut self, node: &str) -> &mut KubeNode {
        self.view(node).node.as_mut().unwrap().as_mut().unwrap()
    }

    pub(super) fn write_kubernetes(&mut self, write: &Write) {
        match write {
            Write::Budget { node, holds, if_cordoned, .. } => {
                let cordoned = self.truth.nodes.iter().filter(|node| node.is_cordoned()).map(ResourceExt::name_any);
                let cordoned: BTreeSet<String> = cordoned.collect();
                if if_cordoned.as_ref().is_none_or(|expected| *expected == cordoned) {
                    self.view(node).has_budget = Some(*holds);
                }
            }
            Write::Taint { node, holds } => self.kube_node(node).out_of_service = holds.then_some(true),
            Write::TaintUnreachable { node, holds } => self.kube_node(node).tainted_unreachable = *holds,
            Write::ReleaseVolumes { .. } => {}
            Write::Detach { node, volumes } => {
                for volume in volumes {
                    self.truth.edit::<addax_api::VolumeAttachment>(volume, |attachment| {
                        attachment.spec.tickets.retain(|_, ticket| ticket.node_id != *node);
                    });
                }
            }
            Write::DeletePod { node, uid, .. } => {
                self.view(node).pods.as_mut().unwrap().retain(|other, _| other != uid)
            }
        }
    }
}

/// A volume with replicas on these nodes that serves one pod of each controller kind on n1.
fn in_kubernetes(copies: &[&str]) -> World {
    with_pods(World::new(), copies)
}

fn with_pods(mut world: World, copies: &[&str]) -> World {
    world.join_kubernetes();
    let pod = |kind: &str| Pod {
        name: kind.to_owned(),
        controller: kind.to_owned(),
        claims: vec!["a/c".to_owned()],
        ..Pod::default()
    };
    world.view("n1").pods = Some(["Job", "ReplicaSet", "StatefulSet"].map(|kind| (kind.to_owned(), pod(kind))).into());
    world.truth.kubernetes.volumes = Some(
        [(
            "v".to_owned(),
            PersistentVolume { name: "p".to_owned(), claim: "a/c".to_owned(), ..PersistentVolume::default() },
        )]
        .into(),
    );
    world.declare_on("v", copies, |_| {});
    world.want("v", Some("n1"));
    world.settle();
    world
}

#[test]
fn a_drain_times_out_unless_the_node_has_a_last_replica() {
    for (policy, copies, node, waits, keeps_data) in [
        ("block-if-last-replica", &["n2"][..], "n2", true, true),
        ("block-if-last-replica", &["n2", "n3"], "n2", false, true),
        ("evict-last-replica", &["n2"], "n2", false, false),
        ("evict-last-replica", &["n1", "n2"], "n1", true, true),
        ("evict-all", &["n2", "n3"], "n2", false, false),
        ("evict-all", &NODES, "n2", true, true),
        ("always-allow", &["n1"], "n1", false, true),
    ] {
        let mut world = in_kubernetes(copies);
        world.choose("node-drain-policy", policy);
        world.kube_node(node).cordoned = true;
        if node == "n1" {
            // The drain timeout starts when the pods have left.
            world.settle();
            world.second += 3600;
            world.settle();
            world.view(node).pods = None;
        }
        world.settle();
        assert_eq!(
            (world.view(node).has_budget, !world.data[node].is_empty()),
            (Some(waits), keeps_data),
            "{policy} {copies:?}"
        );
        world.second += 3600;
        world.settle();
        let has_last = keeps_data && copies == [node] && policy != "always-allow";
        assert_eq!(world.view(node).has_budget, Some(has_last));
        assert_eq!(world.says(Kind::Node, node, "Drainable").starts_with("TimedOut"), waits && !has_last);
        world.choose("node-drain-policy", "always-allow");
        world.settle();
        assert_eq!(world.view(node).has_budget, Some(false));
    }
}

#[test]
fn nodes_that_are_cordoned_together_do_not_release_all_replicas() {
    let nodes = ["n2", "n3"];
    let mut world = in_kubernetes(&nodes);
    for node in nodes {
        world.kube_node(node).cordoned = true;
    }
    // Both managers plan before either has published its cordon.
    let plans = nodes.map(|node| crate::node::plan(&world.seen_by(node), node, world.now()));
    for action in plans.iter().flatten() {
        assert!(world.execute(action));
    }
    assert_eq!(nodes.map(|node| world.view(node).has_budget), [Some(false), Some(true)]);
}

const BLOCKING_POLICIES: [&str; 3] = ["block-if-last-replica", "evict-last-replica", "evict-all"];

#[test]
fn rule_26_a_drain_waits_until_the_last_copy_of_a_snapshot_has_been_copied() {
    for policy in BLOCKING_POLICIES {
        let mut world = mishaps::with_last_copy_on_n1();
        world.join_kubernetes();
        world.choose("node-drain-policy", policy);
        world.drain_past_timeout(&["n1"]);
        let says = world.says(Kind::Node, "n1", "Drainable");
        assert!(says.contains("last healthy copy of snapshot s1"), "{policy}: {says}");
        assert_eq!(world.view("n1").has_budget, Some(true), "{policy}");
        world.mishaps.obstructed.clear();
        world.settle();
        assert_eq!(world.view("n1").has_budget, Some(false), "{policy}");
    }
}

#[test]
fn a_drain_waits_until_a_backing_image_has_been_copied_to_a_node_that_stays() {
    for policy in BLOCKING_POLICIES {
        let mut world = images::world_with_image();
        world.join_kubernetes();
        world.choose("node-drain-policy", policy);
        let has_copy = |world: &World, node: &str| world.copies().iter().any(|copy| copy.spec.node_id == node);
        let (drained, others): (Vec<&str>, Vec<&str>) = NODES.into_iter().partition(|node| has_copy(&world, node));
        for node in &others {
            world.edit_node(node, |spec| spec.allow_scheduling = false);
        }
        world.drain_past_timeout(&drained);
        let node = world.copies().remove(0).spec.node_id;
        assert!(world.says(Kind::Node, &node, "Drainable").contains("backing image os"), "{policy}");
        assert_eq!(world.view(&node).has_budget, Some(true), "{policy}");
        world.edit_node(others[0], |spec| spec.allow_scheduling = true);
        world.settle();
        assert!(has_copy(&world, others[0]), "{policy}");
        assert!(drained.iter().all(|node| world.view(node).has_budget == Some(false)), "{policy}");
    }
}

#[test]
fn a_drain_keeps_a_stale_replica_while_no_in_sync_replica_is_healthy() {
    let mut world = in_kubernetes(&["n2", "n3"]);
    for node in ["n1", "n4"] {
        world.edit_node(node, |spec| spec.allow_scheduling = false);
    }
    world.power_off("n3");
    world.settle();
    world.want("v", None);
    world.settle();
    world.power_off("n2");
    world.ticks(20);
    world.power_on("n3");
    world.drain_past_timeout(&["n3"]);
    assert_eq!(world.holders("v"), ["n2"]);
    assert!(world.says(Kind::Node, "n3", "Drainable").contains("`addax volume show v`"));
    assert_eq!(world.view("n3").has_budget, Some(true));
    world.power_on("n2");
    world.settle();
    assert_eq!(world.view("n3").has_budget, Some(false));
}

#[test]
fn a_drain_keeps_an_orphan_unless_its_volume_has_a_healthy_replica() {
    for policy in BLOCKING_POLICIES {
        let mut world = in_kubernetes(&["n2", "n3"]);
        world.choose("node-drain-policy", policy);
        for name in ["v-r-old", "w-r-old"] {
            world.start_replica("n4", name, (true, 1 << 20), None).unwrap();
        }
        world.settle();
        world.drain_past_timeout(&["n4"]);
        let says = world.says(Kind::Node, "n4", "Drainable");
        assert!(says.contains("`addax volume adopt w`"), "{policy}: {says}");
        assert_eq!(world.view("n4").has_budget, Some(true), "{policy}");
        world.truth.edit::<addax_api::Orphan>("w-r-old", |orphan| orphan.spec.delete_data = true);
        world.settle();
        assert!(world.truth.orphans.get("v-r-old").is_some(), "{policy}");
        assert_eq!(world.view("n4").has_budget, Some(false), "{policy}");
    }
}

#[test]
fn pods_are_deleted_and_the_node_is_tainted_only_after_the_wait() {
    for (policy, left) in [
        ("do-nothing", "Job ReplicaSet StatefulSet"),
        ("statefulset", "Job ReplicaSet"),
        ("deployment", "Job StatefulSet"),
        ("both", "Job"),
    ] {
        let mut world = in_kubernetes(&["n2"]);
        world.choose("node-down-pod-deletion-policy", policy);
        world.choose("node-down-out-of-service-taint", "true");
        world.power_off("n1");
        world.kube_node("n1").ready = false;
        world.ticks(40);
        assert_eq!((world.status("v").kubernetes.unwrap().pods.len(), world.kube_node("n1").out_of_service), (3, None));
        world.ticks(6);
        assert_eq!(world.status("v").kubernetes.unwrap().pods.join(" "), left);
        assert_eq!(world.kube_node("n1").out_of_service, Some(true));
        world.kube_node("n1").ready = true;
        world.tick();
        assert_eq!(world.kube_node("n1").out_of_service, None);
    }
}

/// A volume with replicas on these nodes that serves running pods of these controller kinds on n1, with probes and with
/// fast pod failover.
fn with_fast_failover(copies: &[&str], kinds: &[&str]) -> World {
    let mut world = World::new();
    world.network.is_modeled = true;
    let mut world = with_pods(world, copies);
    world.choose("fast-pod-failover", "true");
    world.truth.edit::<addax_api::VolumeAttachment>("v", |attachment| {
        attachment.spec.tickets.values_mut().for_each(|ticket| ticket.type_ = TicketType::CsiAttacher);
    });
    let pods = world.view("n1").pods.as_mut().unwrap();
    pods.retain(|kind, _| kinds.contains(&kind.as_str()));
    pods.values_mut().for_each(|pod| pod.running = true);
    world.settle();
    world
}

impl World {
    fn is_movable(&self) -> bool {
        crate::failover::is_movable(&self.truth, self.truth.volumes.get("v").unwrap(), "n1")
    }

    /// The pods of n1, and whether it has the taint of fast pod failover.
    fn pods_and_taint(&mut self) -> (String, bool) {
        let pods: Vec<String> = self.view("n1").pods.iter().flatten().map(|(uid, _)| uid.clone()).collect();
        (pods.join(" "), self.kube_node("n1").tainted_unreachable)
    }
}

const THREE: [&str; 3] = ["n1", "n2", "n3"];

#[test]
fn pods_leave_a_dead_node_that_kubernetes_still_considers_ready_and_no_taint_remains() {
    let recoveries: [fn(&mut World); 3] = [
        |world| world.power_on("n1"),
        |world| world.kube_node("n1").ready = false,
        |world| world.choose("fast-pod-failover", "false"),
    ];
    for recover in recoveries {
        let mut world = with_fast_failover(&THREE, &["Job", "ReplicaSet", "StatefulSet"]);
        world.crash("n1");
        world.seconds(14);
        assert_eq!(world.pods_and_taint(), ("Job".to_owned(), true));
        recover(&mut world);
        world.seconds(10);
        assert_eq!(world.pods_and_taint(), ("Job".to_owned(), false));
    }
}

#[test]
fn the_volumes_of_a_deleted_kubernetes_node_are_released_under_every_failover_setting() {
    for (setting, value, left) in [
        ("fast-pod-failover", "true", Some(1)),
        ("node-down-pod-deletion-policy", "statefulset", Some(1)),
        ("node-down-out-of-service-taint", "true", Some(2)),
        ("fast-pod-failover", "false", None),
    ] {
        // Without a replica, the Node would otherwise be deleted before its volumes are released.
        for copies in [&THREE[..], &THREE[1..]] {
            let mut world = with_fast_failover(copies, &["Job", "StatefulSet"]);
            let is_published = |world: &World| !world.truth.attachments.get("v").unwrap().spec.tickets.is_empty();
            world.choose("fast-pod-failover", "false");
            world.choose(setting, value);
            world.view("n1").node = Some(None);
            world.seconds(20);
            assert_eq!(world.view("n1").pods.as_ref().unwrap().len(), 2, "the node still runs");
            world.crash("n1");
            world.seconds(20);
            assert_eq!(world.view("n1").pods.as_ref().unwrap().len(), left.unwrap_or(2), "{setting}");
            assert!(is_published(&world), "a pod still uses the volume");
            world.view("n1").pods = Some([].into());
            world.seconds(5);
            assert_eq!(is_published(&world), left.is_none(), "{setting}");
        }
    }
}

#[test]
fn a_pod_that_returns_to_the_failed_node_is_not_deleted_in_a_loop() {
    let mut world = with_fast_failover(&THREE, &["StatefulSet"]);
    let pending = Pod { running: false, ..world.view("n1").pods.as_ref().unwrap()["StatefulSet"].clone() };
    world.view("n1").pods = Some([("early".to_owned(), pending.clone())].into());
    world.crash("n1");
    world.seconds(14);
    assert_eq!(world.pods_and_taint(), (String::new(), true));
    world.view("n1").pods = Some([("pinned".to_owned(), pending)].into());
    world.seconds(30);
    world.kube_node("n1").ready = false;
    world.seconds(30);
    assert_eq!(world.pods_and_taint(), ("pinned".to_owned(), false));
}

#[test]
fn a_pod_stays_with_the_only_replica_of_its_volume() {
    let mut world = with_fast_failover(&["n1"], &["StatefulSet"]);
    world.crash("n1");
    world.seconds(30);
    assert_eq!(world.pods_and_taint(), ("StatefulSet".to_owned(), false));
}

#[test]
fn rule_34_a_pod_leaves_a_node_whose_storage_link_has_failed() {
    let mut world = with_fast_failover(&THREE, &["StatefulSet"]);
    world.set_links("n1", false);
    world.seconds(3);
    world.set_links("n1", true);
    world.seconds(10);
    assert_eq!(world.pods_and_taint(), ("StatefulSet".to_owned(), false), "a short loss costs only a pause");
    world.set_links("n1", false);
    world.seconds(7);
    assert_eq!(world.pods_and_taint(), (String::new(), true));
    assert_eq!((world.is_movable(), world.in_sync("v")), (true, 3));
    world.want("v", Some("n2"));
    world.seconds(4);
    assert_eq!((world.server(), world.in_sync("v")), (Some("n2"), 2));
    assert!(world.kube_node("n1").tainted_unreachable);
    world.set_links("n1", true);
    world.seconds(10);
    assert!(!world.kube_node("n1").tainted_unreachable);
}

#[test]
fn rule_34_a_volume_is_not_movable_without_the_setting_or_with_a_pod_that_stays() {
    for (setting, kinds) in [("false", &["StatefulSet"][..]), ("true", &["Job", "StatefulSet"])] {
        let mut world = with_fast_failover(&THREE, kinds);
        world.choose("fast-pod-failover", setting);
        world.set_links("n1", false);
        world.seconds(30);
        assert_eq!(world.pods_and_taint(), (kinds.join(" "), false));
        assert!(!world.is_movable());
    }
}

#[test]
fn a_node_that_left_kubernetes_is_kept_while_it_has_the_last_replica() {
    let mut world = in_kubernetes(&["n2"]);
    for node in ["n2", "n3"] {
        world.power_off(node);
        world.view(node).node = Some(None);
    }
    world.settle();
    assert!(world.truth.nodes.names().eq(["n1", "n2", "n4"]) && world.truth.instance_managers.len() == 3);
}

#[test]
fn the_config_map_chooses_what_is_allowed() {
    let mut world = World::new();
    for (entry, holds) in [("7", 7), ("", 250), ("many", 250)] {
        world.truth.kubernetes.settings = Some([("snapshot-max-count".to_owned(), entry.to_owned())].into());
        world.settle();
        assert_eq!(world.truth.settings_in_force().snapshot_max_count, holds);
    }
}

#[test]
fn rule_42_a_claim_without_its_volume_is_reported() {
    let mut world = with_fast_failover(&THREE, &["StatefulSet"]);
    let lost = |world: &World| {
        Vec::from_iter(crate::usability::claims_without_volume(world.truth.nodes.iter()).into_keys().cloned())
    };
    let volumes = world.truth.kubernetes.volumes.as_mut().unwrap();
    volumes.insert("gone".to_owned(), PersistentVolume { claim: "a/lost".to_owned(), ..PersistentVolume::default() });
    volumes.insert("released".to_owned(), PersistentVolume::default());
    world.settle();
    assert_eq!(lost(&world), ["a/lost"]);
    world.truth.kubernetes.volumes.as_mut().unwrap().remove("gone");
    world.settle();
    assert!(lost(&world).is_empty());
}
