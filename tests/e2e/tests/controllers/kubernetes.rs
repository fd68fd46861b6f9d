//! Kubernetes' own nodes, pods, persistent volumes and disruption budgets.

use crate::cluster::*;

const N: &str = "nodes/n1";
const K: &str = "kubenodes/n1";
const BUDGET: &str = "budgets/addax-agent-n1";
/// As Kubernetes names the attachment of `v` to n1.
const ATTACHMENT: &str = "kubeattachments/csi-0097978f51abe04956bb055749c8063ecdebeda1c22543f43a622a2c1556550d";

fn ready(c: &Cluster, node: &str, status: &str) {
    c.patch(
        &format!("kubenodes/{node}/status"),
        json!({"status": {"conditions": [{"type": "Ready", "status": status}]}}),
    );
}

fn join(c: &Cluster, node: &str) {
    c.delete(&format!("budgets/addax-agent-{node}"));
    c.create(&format!("kubenodes/{node}"), json!({"spec": {}}));
    ready(c, node, "True");
    c.until(&format!("budgets/addax-agent-{node}"), json!({"spec": {"minAvailable": 1}}));
}

fn cordon(c: &Cluster, node: &str) {
    join(c, node);
    c.edit(&format!("kubenodes/{node}"), json!({"unschedulable": true}));
}

fn pod(c: &Cluster, name: &str, controller: Option<&str>, claim: &str) {
    // Use an API group that the garbage collector does not know, so that it leaves the pod alone.
    let owners = controller.map(|kind| {
        [json!({"apiVersion": "example.org/v1", "kind": kind, "name": "o", "uid": "o", "controller": true})]
    });
    let volume = json!({"name": "d", "persistentVolumeClaim": {"claimName": claim}});
    let spec = json!({"nodeName": "n1", "containers": [{"name": "c", "image": "i"}], "volumes": [volume]});
    c.create(
        &format!("pods/{name}"),
        json!({"metadata": {"ownerReferences": Vec::from_iter(owners.into_iter().flatten())}, "spec": spec}),
    );
}

/// The volume serves pods of all sorts on n1.
fn workload(c: &Cluster) {
    join(c, "n1");
    c.serve("123");
    let csi = json!({"driver": "csi.addax.io", "volumeHandle": "v"});
    let claim = json!({"namespace": "addax-system", "name": "c"});
    c.create("pvs/p", json!({"spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "csi": csi, "claimRef": claim}}));
    c.create(
        ATTACHMENT,
        json!({"spec": {"attacher": "csi.addax.io", "nodeName": "n1", "source": {"persistentVolumeName": "p"}}}),
    );
    let in_use = ["kubernetes.io/csi/csi.addax.io^v", "kubernetes.io/csi/other^v"];
    c.patch("kubenodes/n1/status", json!({"status": {"volumesInUse": in_use}}));
    pod(c, "bare", None, "c");
    pod(c, "db", Some("StatefulSet"), "c");
    pod(c, "other", Some("StatefulSet"), "other");
    pod(c, "web", Some("ReplicaSet"), "c");
}

fn lose_workload(c: &mut Cluster, policy: &str) {
    c.set("node-down-pod-deletion-policy", policy);
    c.set("node-down-wait-seconds", "0");
    workload(c);
    c.lose("n1");
}

#[track_caller]
fn pods_left(c: &Cluster, names: &[&str]) {
    c.count("pods", json!({}), names.len());
    c.rest();
    assert_eq!(c.list("pods", &json!({})).iter().map(name).collect::<Vec<_>>(), names);
}

fn is_tainted(c: &Cluster) -> bool {
    c.get(K)["spec"]["taints"].to_string().contains("out-of-service")
}

fn the_zone_of_a_node_is_that_of_its_label(c: &mut Cluster) {
    join(c, "n1");
    c.declare("v", json!({"numberOfReplicas": 2, "nodeSelector": ["12"], "replicaZoneSoftAntiAffinity": false}));
    c.says(V, "Scheduled", "Unschedulable", "zone");
    c.patch(K, json!({"metadata": {"labels": {"topology.kubernetes.io/zone": "a"}}}));
    c.in_sync("12");
}

fn a_cordoned_node_gets_no_copy(c: &mut Cluster) {
    cordon(c, "n1");
    c.says(N, "Schedulable", "Cordoned", "");
    c.rest();
    c.declare("v", json!({}));
    c.in_sync("234");
}

fn a_deleted_budget_is_made_again(c: &mut Cluster) {
    join(c, "n1");
    c.delete(BUDGET);
    c.until(BUDGET, json!({"spec": {"selector": {"matchLabels": {"addax.io/agent-of": "n1"}}}}));
}

fn the_budget_is_released_while_the_node_is_cordoned(c: &mut Cluster) {
    c.make("v", "12", json!({}));
    cordon(c, "n1");
    c.until(BUDGET, GONE);
    c.edit(K, json!({"unschedulable": false}));
    c.until(BUDGET, json!({}));
    c.data("12");
}

fn a_drain_waits_for_attached_volumes(c: &mut Cluster) {
    c.serve("12");
    cordon(c, "n1");
    c.says(N, "Drainable", "VolumesAttached", "v");
    pod(c, "agent", None, "none");
    c.patch("pods/agent", json!({"metadata": {"labels": {"addax.io/agent-of": "n1"}}}));
    c.patch(
        "pods/agent/status",
        json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}}),
    );
    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "agent"}});
    let evict = || c.send("POST", "pods/agent/eviction", eviction.clone()).map(drop).map_err(|(code, _)| code);
    if c.is_real() {
        c.status(BUDGET, json!({"currentHealthy": 1}));
        assert_eq!(evict(), Err(429));
    }
    c.attach("v", "n2");
    c.until(BUDGET, GONE);
    assert!(!c.is_real() || evict().is_ok());
}

fn a_drain_waits_for_the_last_copy(c: &mut Cluster) {
    c.make("v", "1", json!({"offlineReplicaRebuilding": true}));
    cordon(c, "n1");
    c.says(N, "Drainable", "LastReplica", "v");
    c.stays(BUDGET, json!({}));
    c.edit(V, json!({"numberOfReplicas": 2}));
    c.until(BUDGET, GONE);
    assert_eq!(c.members().len(), 2);
}

fn two_drains_do_not_take_both_copies(c: &mut Cluster) {
    c.make("v", "12", json!({}));
    cordon(c, "n2");
    c.says("nodes/n2", "Drainable", "Drainable", "");
    cordon(c, "n1");
    c.says(N, "Drainable", "LastReplica", "v");
}

fn a_drain_keeps_as_many_copies_as_writes_need(c: &mut Cluster) {
    c.make("v", "12", json!({"minInSync": 2}));
    cordon(c, "n1");
    c.says(N, "Drainable", "LastReplica", "v");
}

fn a_drain_moves_only_copies_by_choice(c: &mut Cluster) {
    c.set("node-drain-policy", "evict-last-replica");
    c.make("w", "12", json!({}));
    c.make("v", "1", json!({}));
    c.edit(V, json!({"nodeSelector": ["4"]}));
    cordon(c, "n1");
    c.until(BUDGET, GONE);
    c.data("124");
}

fn a_drain_moves_all_copies_by_choice(c: &mut Cluster) {
    c.set("node-drain-policy", "evict-all");
    c.make("v", "123", json!({}));
    cordon(c, "n1");
    c.until(BUDGET, GONE);
    assert_eq!(c.members(), "234");
}

fn drains_that_are_always_allowed_have_no_budget(c: &mut Cluster) {
    c.serve("1");
    join(c, "n1");
    c.set("node-drain-policy", "always-allow");
    c.until(BUDGET, GONE);
}

fn a_drain_that_would_wait_for_ever_is_let_go(c: &mut Cluster) {
    c.set("node-drain-timeout-seconds", "1");
    c.serve("12");
    cordon(c, "n1");
    c.says(N, "Drainable", "TimedOut", "attached");
    c.stays(BUDGET, GONE);
}

fn the_budget_of_a_lost_node_is_released(c: &mut Cluster) {
    c.serve("1");
    join(c, "n1");
    c.lose("n1");
    c.stays(BUDGET, json!({}));
    ready(c, "n1", "Unknown");
    c.until(BUDGET, GONE);
}

fn a_node_that_has_left_kubernetes_goes_when_no_volume_needs_it(c: &mut Cluster) {
    c.make("v", "12", json!({}));
    join(c, "n1");
    c.lose("n1");
    c.delete(K);
    c.stays(N, json!({"status": {"kubernetes": {"deleted": true}}}));
    c.delete(V);
    c.until(N, GONE);
    c.until(V, GONE);
}

fn a_volume_shows_its_claim_and_its_pods(c: &mut Cluster) {
    workload(c);
    c.status(
        V,
        json!({"kubernetes": {"persistentVolume": "p", "persistentVolumeClaim": "addax-system/c", "pods": ["bare", "db", "web"]}}),
    );
    c.delete("pods/db");
    c.status(V, json!({"kubernetes": {"pods": ["bare", "web"]}}));
    c.delete("pvs/p");
    c.status(V, json!({"kubernetes": null}));
}

fn by_default_pods_of_a_lost_node_are_left_alone(c: &mut Cluster) {
    lose_workload(c, "do-nothing");
    ready(c, "n1", "Unknown");
    pods_left(c, &["bare", "db", "other", "web"]);
    assert!(!is_tainted(c));
}

fn pods_of_stateful_sets_are_deleted_with_their_attachments(c: &mut Cluster) {
    lose_workload(c, "statefulset");
    ready(c, "n1", "Unknown");
    pods_left(c, &["bare", "other", "web"]);
    c.until(ATTACHMENT, GONE);
    c.status(K, json!({"volumesInUse": ["kubernetes.io/csi/other^v"]}));
}

fn pods_of_deployments_are_deleted_after_the_wait(c: &mut Cluster) {
    lose_workload(c, "deployment");
    c.set("node-down-wait-seconds", "600");
    ready(c, "n1", "Unknown");
    pods_left(c, &["bare", "db", "other", "web"]);
    c.set("node-down-wait-seconds", "1");
    pods_left(c, &["bare", "db", "other"]);
}

fn no_pod_is_deleted_while_the_kubelet_answers(c: &mut Cluster) {
    lose_workload(c, "both");
    pods_left(c, &["bare", "db", "other", "web"]);
    ready(c, "n1", "False");
    pods_left(c, &["bare", "other"]);
}

fn no_pod_is_deleted_while_most_nodes_are_missed(c: &mut Cluster) {
    lose_workload(c, "both");
    c.lose("n2");
    c.lose("n3");
    ready(c, "n1", "Unknown");
    pods_left(c, &["bare", "db", "other", "web"]);
    c.bring("n2");
    pods_left(c, &["bare", "other"]);
}

fn a_lost_node_is_tainted_until_its_kubelet_is_back(c: &mut Cluster) {
    c.set("node-down-out-of-service-taint", "true");
    lose_workload(c, "do-nothing");
    ready(c, "n1", "Unknown");
    wait(|| is_tainted(c), |tainted| *tainted);
    ready(c, "n1", "True");
    wait(|| is_tainted(c), |tainted| !tainted);
}

fn is_avoided(c: &Cluster) -> bool {
    c.get(K)["spec"]["taints"].to_string().contains("addax.io/unreachable")
}

/// The workload with fast pod failover. The kubelet of n1 stays ready throughout.
fn fast_workload(c: &Cluster) {
    c.set("fast-pod-failover", "true");
    c.enable_probes();
    workload(c);
}

fn fast_failover_moves_pods_before_kubernetes_notices_the_loss(c: &mut Cluster) {
    fast_workload(c);
    c.lose("n1");
    pods_left(c, &["bare", "other"]);
    c.until(ATTACHMENT, GONE);
    c.status(K, json!({"volumesInUse": ["kubernetes.io/csi/other^v"]}));
    assert!(is_avoided(c));
    c.bring("n1");
    wait(|| is_avoided(c), |avoided| !avoided);
}

fn fast_failover_leaves_the_pods_of_a_node_whose_data_plane_responds(c: &mut Cluster) {
    fast_workload(c);
    c.forget("n1");
    pods_left(c, &["bare", "db", "other", "web"]);
    assert!(!is_avoided(c));
}

fn fast_failover_moves_pods_off_a_failed_storage_link(c: &mut Cluster) {
    fast_workload(c);
    c.delete("pods/bare");
    c.fleet.change("n1", |machine| machine.cut_off = true);
    c.says(N, "StorageReachable", "Unreachable", "n2, n3");
    c.says("nodes/n2", "StorageReachable", "PartlyReachable", "n1");
    pods_left(c, &["other"]);
    assert!(is_avoided(c));
    c.bring("n1");
    wait(|| is_avoided(c), |avoided| !avoided);
}

fn the_taint_of_an_administrator_stays(c: &mut Cluster) {
    join(c, "n1");
    c.edit(K, json!({"taints": [{"key": "node.kubernetes.io/out-of-service", "value": "nodeshutdown", "effect": "NoExecute"}]}));
    c.rest();
    assert!(is_tainted(c));
}

scenarios![
    the_zone_of_a_node_is_that_of_its_label,
    a_cordoned_node_gets_no_copy,
    a_deleted_budget_is_made_again,
    the_budget_is_released_while_the_node_is_cordoned,
    a_drain_waits_for_attached_volumes,
    a_drain_waits_for_the_last_copy,
    two_drains_do_not_take_both_copies,
    a_drain_keeps_as_many_copies_as_writes_need,
    a_drain_moves_only_copies_by_choice,
    a_drain_moves_all_copies_by_choice,
    drains_that_are_always_allowed_have_no_budget,
    a_drain_that_would_wait_for_ever_is_let_go,
    the_budget_of_a_lost_node_is_released,
    a_node_that_has_left_kubernetes_goes_when_no_volume_needs_it,
    a_volume_shows_its_claim_and_its_pods,
    by_default_pods_of_a_lost_node_are_left_alone,
    pods_of_stateful_sets_are_deleted_with_their_attachments,
    pods_of_deployments_are_deleted_after_the_wait,
    no_pod_is_deleted_while_the_kubelet_answers,
    no_pod_is_deleted_while_most_nodes_are_missed,
    a_lost_node_is_tainted_until_its_kubelet_is_back,
    fast_failover_moves_pods_before_kubernetes_notices_the_loss,
    fast_failover_leaves_the_pods_of_a_node_whose_data_plane_responds,
    fast_failover_moves_pods_off_a_failed_storage_link,
    the_taint_of_an_administrator_stays,
];
