//! Fast pod failover with Kubernetes' own StatefulSet and attach/detach controllers.
//!
//! The test plays the scheduler, the kubelets and the CSI attacher. It prints how long each failover took;
//! `FAILOVERS=5` repeats it.

use std::time::Instant;

use crate::cluster::*;

const POD: &str = "pods/db-0";

/// Schedules the pending pod, attaches its volume once Kubernetes asks for that, and starts the pod.
fn start_pod(c: &Cluster, node: &str) {
    let target = json!({"apiVersion": "v1", "kind": "Node", "name": node});
    let binding = json!({"apiVersion": "v1", "kind": "Binding", "metadata": {"name": "db-0"}, "target": target});
    c.send("POST", "pods/db-0/binding", binding).unwrap();
    let attachments = wait(|| c.list("kubeattachments", &json!({"spec": {"nodeName": node}})), |all| all.len() == 1);
    c.ticket("v", "t", "csi-attacher", node);
    c.status(V, json!({"state": "attached", "currentNodeID": node}));
    c.patch(&format!("kubeattachments/{}/status", name(&attachments[0])), json!({"status": {"attached": true}}));
    let kubenode = format!("kubenodes/{node}");
    wait(|| c.get(&kubenode)["status"]["volumesAttached"].clone(), Value::is_array);
    c.patch(&format!("{kubenode}/status"), json!({"status": {"volumesInUse": ["kubernetes.io/csi/csi.addax.io^v"]}}));
    c.patch("pods/db-0/status", json!({"status": {"phase": "Running"}}));
}

fn create_workload(c: &Cluster) {
    for node in NODES {
        let annotations = json!({"volumes.kubernetes.io/controller-managed-attach-detach": "true"});
        let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        c.create(&format!("kubenodes/{node}"), json!({"metadata": {"annotations": annotations}, "status": status}));
    }
    c.make("v", "123", json!({}));
    let size = json!({"storage": "1Gi"});
    let modes = json!(["ReadWriteOnce"]);
    let claim =
        c.create("pvcs/c", json!({"spec": {"accessModes": modes, "resources": {"requests": size}, "volumeName": "p"}}));
    let claim = json!({"namespace": "addax-system", "name": "c", "uid": claim["metadata"]["uid"]});
    let csi = json!({"driver": "csi.addax.io", "volumeHandle": "v"});
    c.create("pvs/p", json!({"spec": {"capacity": size, "accessModes": modes, "csi": csi, "claimRef": claim}}));
    c.patch("pvcs/c/status", json!({"status": {"phase": "Bound"}}));
    let labels = json!({"app": "db"});
    let volumes = json!([{"name": "d", "persistentVolumeClaim": {"claimName": "c"}}]);
    let container = json!({"name": "c", "image": "i", "volumeMounts": [{"name": "d", "mountPath": "/d"}]});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container], "volumes": volumes}});
    c.create("statefulsets/db", json!({"spec": {"selector": {"matchLabels": labels}, "template": template}}));
}

pub fn kubernetes_attaches_the_volume_for_the_replacement_while_the_lost_node_is_still_ready() {
    let mut c = Cluster::start(Backend::Real);
    c.start_controllers("statefulset,attachdetach");
    c.set("fast-pod-failover", "true");
    c.set("hold-back-max-seconds", "0");
    c.enable_probes();
    create_workload(&c);
    c.until(POD, json!({}));
    start_pod(&c, "n1");
    let failovers = std::env::var("FAILOVERS").map_or(1, |count| count.parse().unwrap());
    for [lost, next] in [["n1", "n2"], ["n2", "n1"]].into_iter().cycle().take(failovers) {
        c.in_sync("123");
        c.rest();
        let began = Instant::now();
        c.power_off(lost);
        c.until(POD, json!({"spec": {"nodeName": null}}));
        let replaced = began.elapsed();
        let kubenode = c.get(&format!("kubenodes/{lost}"));
        assert!(kubenode["spec"]["taints"].to_string().contains("addax.io/unreachable"));
        assert_eq!(kubenode["status"]["volumesInUse"], GONE);
        c.count("kubeattachments", json!({}), 0);
        c.detach();
        start_pod(&c, next);
        println!(
            "the replacement was created after {replaced:.1?}, and its volume attached after {:.1?}",
            began.elapsed()
        );
        c.bring(lost);
        let taints = || c.get(&format!("kubenodes/{lost}"))["spec"]["taints"].to_string();
        wait(taints, |taints| !taints.contains("addax.io/unreachable"));
    }
}
