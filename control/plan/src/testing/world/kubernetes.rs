//! Kubernetes drains and lost nodes in simulated time.

use super::*;
use crate::model::kubernetes::{KubeNode, NodeView, PersistentVolume, Pod, Write};

impl World {
    fn view(&mut self, node: &str) -> &mut NodeView {
        self.truth.kubernetes.nodes.get_mut(node).unwrap()
    }

    fn kube_node(&mut self, node: &str) -> &mut KubeNode {
        self.view(node).node.as_mut().unwrap().as_mut().unwrap()
    }

    pub(super) fn write_kubernetes(&mut self, write: &Write) {
        match write {
            Write::Budget { node, holds, .. } => self.view(node).has_budget = Some(*holds),
            Write::Taint { node, holds } => self.kube_node(node).out_of_service = holds.then_some(true),
            Write::TaintUnreachable { node, holds } => self.kube_node(node).tainted_unreachable = *holds,
            Write::ReleaseVolumes { .. } => {}
            Write::DeletePod { node, uid, .. } => {
                self.view(node).pods.as_mut().unwrap().retain(|other, _| other != uid)
            }
        }
    }
}

/// A volume with replicas on these nodes that serves one pod of each controller kind on n1.
fn in_kubernetes(copies: &[&str]) -> World {
    let mut world = World::new();
    let node = Some(Some(KubeNode { ready: true, ..KubeNode::default() }));
    world.truth.kubernetes.nodes = NODES
        .map(|name| (name.to_owned(), NodeView { node: node.clone(), has_budget: Some(false), pods: None }))
        .into();
    let pod = |kind: &str| Pod {
        name: kind.to_owned(),
        controller: kind.to_owned(),
        claims: vec!["a/c".to_owned()],
        ..Pod::default()
    };
    world.view("n1").pods = Some(["Job", "ReplicaSet", "StatefulSet"].map(|kind| (kind.to_owned(), pod(kind))).into());
    world.truth.kubernetes.volumes =
        Some([("v".to_owned(), PersistentVolume { name: "p".to_owned(), claim: "a/c".to_owned() })].into());
    world.declare_on("v", copies, |_| {});
    world.want("v", Some("n1"));
    world.settle();
    world
}

#[test]
fn under_every_policy_a_drain_goes_on_in_the_end() {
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
        assert_eq!(world.view(node).has_budget, Some(false));
        assert_eq!(world.says(Kind::Node, node, "Drainable").starts_with("TimedOut"), waits);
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
