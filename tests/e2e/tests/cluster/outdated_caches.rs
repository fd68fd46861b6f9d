//! A host whose cache is outdated does not reach the volume again (ADR 55).

use e2e::cluster::{HOST, LocalCluster};
use e2e::nvme_tcp::{HOST_NQN, Namespace};
use e2e::objects::{Objects, wait};
use serde_json::{Value, json};

const ATTACHMENT: &str = "volumeattachments/v";

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_replaced_host_is_refused_until_it_declares_a_new_device() {
    let cluster = LocalCluster::up(2).unwrap();
    let objects = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
    let cli = |line: &str| cluster.cli(&line.split(' ').collect::<Vec<_>>()).unwrap();
    let wait_allowed = |host: &str| objects.status("engines/v-e", json!({"allowedHosts": [host]}));
    let attach = |node: &str, host: &str| {
        let args = ["volume", "attach", "v", "--node", node, "--host-nqn", host, "--no-auth", "--yes"];
        let endpoint = cluster.json(&args).unwrap()[0].take();
        wait_allowed(host);
        endpoint
    };
    let writes = |endpoint: &Value| {
        let address = format!("{}:{}", endpoint["traddr"].as_str().unwrap(), endpoint["trsvcid"]).parse().unwrap();
        let namespace = Namespace::connect_at(address, endpoint["nqn"].as_str().unwrap(), 1);
        namespace.and_then(|mut namespace| namespace.write(0, &[7; 4096])).is_ok()
    };
    let caches = || objects.get("volumes/v")["status"]["facts"]["caches"].take();
    cli("volume create v --size 16MiB --replicas 2");
    let first = attach("node-1", HOST_NQN);
    // `addax connect` sends this declaration after it has removed its old device.
    let declare = |handover: &Value| {
        objects.edit(ATTACHMENT, json!({"devices": {HOST_NQN: {"uuid": first["uuid"], "handover": handover}}}));
    };
    declare(&json!(0));
    wait(caches, |caches| caches["devices"][HOST_NQN] == 0);
    assert!(writes(&first));
    let backup = objects.get(ATTACHMENT)["spec"].take();

    attach("node-1", HOST);
    objects.edit(ATTACHMENT, backup);
    wait_allowed(HOST_NQN);
    objects.says("volumes/v", "Accessible", "StaleDevice", "given to another host");
    assert!(!writes(&first));

    // Only the replicas tell the engine on another node that the host had a device.
    cli("volume detach v --yes");
    objects.edit(ATTACHMENT, json!({"devices": null}));
    let second = attach("node-2", HOST_NQN);
    assert!(!writes(&second));

    declare(&caches()["handover"]);
    wait(|| writes(&second), |has_written| *has_written);
}
