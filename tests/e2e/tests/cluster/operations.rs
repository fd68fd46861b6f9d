//! Observability on a cluster of real processes: settings, events, metrics, orphans and support bundles.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::{Duration, Instant};

use e2e::cluster::LocalCluster;
use e2e::kubectl::Kubectl;
use e2e::objects::{Objects, wait};
use serde_json::{Value, json};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The `/metrics` output of a node's manager.
fn metrics(cluster: &LocalCluster, node: u8) -> String {
    let layout = std::fs::read_to_string(cluster.dir().join("cluster.json")).unwrap();
    let layout: Value = serde_json::from_str(&layout).unwrap();
    let port = u16::try_from(layout["metricsPort"].as_u64().unwrap()).unwrap();
    let mut stream = TcpStream::connect((Ipv4Addr::new(127, 0, 0, node), port)).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    assert!(text.starts_with("HTTP/1.1 200"), "{text}");
    text
}

/// Waits for a reason among the events of the volume.
fn wait_event(cluster: &LocalCluster, reason: &str) -> Value {
    let until = Instant::now() + WAIT_TIMEOUT;
    loop {
        let events = cluster.json(&["volume", "events", "data"]).unwrap();
        if let Some(event) = events.as_array().unwrap().iter().find(|event| event["reason"] == reason) {
            return event.clone();
        }
        assert!(Instant::now() < until, "nobody tells of {reason}: {events:#}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn settings_hold_events_tell_and_metrics_count() {
    let cluster = LocalCluster::up(3).unwrap();

    let refused = cluster.cli(&["setting", "set", "default-replica-count", "many"]).unwrap_err().to_string();
    assert!(refused.contains("a whole number from 1 to 20"), "{refused}");
    let refused = cluster.cli(&["setting", "get", "default-replicas"]).unwrap_err().to_string();
    assert!(refused.contains("valid settings are") && refused.contains("default-replica-count"), "{refused}");
    let set = cluster.json(&["setting", "set", "default-replica-count", "2"]).unwrap();
    assert_eq!((&set[0]["status"]["value"], &set[0]["status"]["applied"]), (&"2".into(), &true.into()), "{set:#}");
    // Leases are renewed one after the other; the command waits for all.
    cluster.cli(&["setting", "set", "node-lease-duration-seconds", "9"]).unwrap();
    cluster.cli(&["volume", "create", "two", "--size", "64MiB"]).unwrap();
    assert_eq!(cluster.volume("two").unwrap()["spec"]["numberOfReplicas"], 2);
    cluster.cli(&["setting", "unset", "default-replica-count"]).unwrap();
    cluster.cli(&["volume", "create", "data", "--size", "64MiB"]).unwrap();
    assert_eq!(cluster.volume("data").unwrap()["spec"]["numberOfReplicas"], 3);

    cluster.attach("data", "node-1", 60).unwrap();
    cluster.wait_healthy("data", 3).unwrap();
    let healthy = "addax_volume_robustness{volume=\"data\",robustness=\"healthy\"} 1.0";
    // Only the volume's owner reports it. Each manager reads its own cache, which lags behind the API server.
    let told = wait(|| metrics(&cluster, 1), |told| told.contains(healthy));
    assert!(told.contains("addax_disk_capacity_bytes{node=\"node-1\""), "{told}");
    wait(|| metrics(&cluster, 2), |told| !told.contains(healthy));

    cluster.kill_node("node-3").unwrap();
    let lost = wait_event(&cluster, "ReplicaLost");
    assert!(lost["type"] == "Warning" && lost["note"].as_str().unwrap().contains("node-3"), "{lost:#}");
    wait_event(&cluster, "Degraded");
    cluster.start_node("node-3").unwrap();
    wait_event(&cluster, "ReplicaRebuilt");
    wait_event(&cluster, "Healthy");
    let table = cluster.cli(&["events", "--warnings"]).unwrap();
    assert!(table.contains("volume/data") && !table.contains(" Normal "), "{table}");
}

/// Creates a support bundle and returns its missing items and its whole content.
fn bundle(cluster: &LocalCluster, name: &str) -> (Vec<String>, String) {
    let file = cluster.dir().join(name).display().to_string();
    let made = cluster.json(&["support-bundle", "--file", &file]).unwrap();
    assert!(cluster.cli(&["support-bundle", "--file", &file]).is_err(), "it was overwritten");
    let unpacked = std::process::Command::new("tar").args(["-xzOf", &file]).output().unwrap();
    assert!(unpacked.status.success());
    (made[0]["missing"].as_object().unwrap().keys().cloned().collect(), String::from_utf8(unpacked.stdout).unwrap())
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn a_support_bundle_holds_what_answers_and_no_secret() {
    const KEY: &str = "00112233445566778899aabbccddeeff";
    let cluster = LocalCluster::up(3).unwrap();
    cluster.create("data", 16).unwrap();
    cluster.attach("data", "node-1", 60).unwrap();
    let kubectl = Kubectl::new(&cluster.dir().join("kubeconfig")).unwrap();
    kubectl.run(&["create", "secret", "generic", KEY, "--from-literal=k=v"], "").unwrap();
    kubectl.run(&["annotate", "volume", "data", &format!("note={KEY}")], "").unwrap();
    cluster.kill_node("node-3").unwrap();
    let (missing, text) = bundle(&cluster, "up.tar.gz");
    assert_eq!(missing, ["data-planes/node-3"]);
    for word in ["numberOfReplicas", "holderIdentity", "live_regions", "the agent is up", "io_uring"] {
        assert!(text.contains(word), "nothing of {word}");
    }
    assert!(!text.contains(KEY) && !text.contains("PRIVATE KEY") && !text.contains("client-key"));

    cluster.kill_all(|_| {}).unwrap();
    let (missing, text) = bundle(&cluster, "down.tar.gz");
    assert!(missing.contains(&"objects".to_owned()) && text.contains("the agent is up"), "{missing:?}");
}

fn promtool(args: &[&str]) {
    let output = std::process::Command::new("promtool").current_dir("../../deploy/monitoring").args(args).output();
    let output = output.expect("promtool is not installed; run tests/support/scripts/setup.sh");
    assert!(output.status.success(), "{output:?}");
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn promtool_accepts_the_alerts_and_the_queries_of_the_dashboard() {
    promtool(&["test", "rules", "alerts.test.yaml"]);
    let dashboard = include_str!("../../../../deploy/monitoring/dashboard.json").replace("$__rate_interval", "1m");
    let dashboard: Value = serde_json::from_str(&dashboard).unwrap();
    let targets = dashboard["panels"].as_array().unwrap().iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    let rule = |(index, target): (usize, &Value)| json!({"record": format!("query_{index}"), "expr": target["expr"]});
    let rules: Vec<Value> = targets.enumerate().map(rule).collect();
    let file = tempfile::NamedTempFile::new().unwrap();
    serde_json::to_writer(&file, &json!({"groups": [{"name": "dashboard", "rules": rules}]})).unwrap();
    promtool(&["check", "rules", "alerts.yaml", file.path().to_str().unwrap()]);
}

#[test]
#[ignore = "needs ADDAX_BIN_DIR"]
fn io_is_counted_and_an_orphan_is_found() {
    let cluster = LocalCluster::up(3).unwrap();
    let objects = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
    cluster.create("data", 16).unwrap();
    let load = cluster.attach("data", "node-1", 60).unwrap().keep_busy(&cluster.dir().join("writes")).unwrap();
    for (more, rows) in [("data", 1), ("--replicas", 3), ("--disks", 1)] {
        let top = cluster.json(&["top", "-n", "1", "--interval", "1", more]).unwrap();
        let busy =
            top.as_array().unwrap().iter().filter(|row| row["write"]["p99Ns"].is_u64() && row["node"] == "node-1");
        assert_eq!(busy.count(), rows, "{top:#}");
    }
    let writes = load.end().unwrap()["write"]["ios"].as_u64().unwrap();
    let told = metrics(&cluster, 1);
    let counted =
        told.lines().find_map(|line| line.strip_prefix(r#"addax_volume_io_seconds_count{volume="data",op="write"} "#));
    assert!(counted.unwrap().parse::<u64>().unwrap().abs_diff(writes) <= 2, "{counted:?} of {writes}");
    assert!(
        cluster
            .cli(&["volume", "trim", "data"])
            .unwrap_err()
            .to_string()
            .contains("no file system of the volume is mounted")
    );

    // The objects are lost, and the data is not. A running manager would recreate the Replica objects.
    cluster.cli(&["volume", "detach", "data"]).unwrap();
    cluster.cli(&["down"]).unwrap();
    cluster.start("apiserver", None).unwrap();
    cluster.wait_api().unwrap();
    for kind in ["replicas", "volumes"] {
        for object in objects.list(kind, &json!({})) {
            let path = format!("{kind}/{}", object["metadata"]["name"].as_str().unwrap());
            objects.patch(&path, json!({"metadata": {"finalizers": null}}));
            objects.delete(&path);
        }
    }
    cluster.up_again().unwrap();
    objects.count("orphans", json!({"spec": {"volumeName": "data", "diskID": "disk-1"}}), 3);
    let name = objects.list("orphans", &json!({}))[0]["metadata"]["name"].as_str().unwrap().to_owned();
    assert_eq!(cluster.json(&["uninstall", "--delete-all-data"]).unwrap().as_array().unwrap().len(), 3);
    objects.says(&format!("orphans/{name}"), "Retained", "NoMembershipRecord", "");
    cluster.cli(&["orphan", "delete", &name, "--yes"]).unwrap();
    assert_eq!(cluster.images("data", &[]).unwrap().len(), 2);
}
