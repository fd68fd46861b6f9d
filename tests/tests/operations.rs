//! What operators look at, on a cluster of real processes: settings, events, metrics and support bundles.
#![allow(clippy::unwrap_used)]

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::{Duration, Instant};

use e2e::cluster::LocalCluster;
use e2e::kubectl::Kubectl;
use serde_json::{Value, json};

const PATIENCE: Duration = Duration::from_secs(60);

/// What the manager of a node says under `/metrics`.
fn metrics(cluster: &LocalCluster, node: u8) -> String {
    let layout = std::fs::read_to_string(cluster.dir().join("cluster.json")).unwrap();
    let layout: Value = serde_json::from_str(&layout).unwrap();
    let port = u16::try_from(layout["metricsPort"].as_u64().unwrap()).unwrap();
    let mut stream = TcpStream::connect((Ipv4Addr::new(127, 0, 0, node), port)).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    assert!(text.starts_with("HTTP/1.1 200"), "{text}");
    text
}

/// Waits for a reason among the events of the volume.
fn wait_event(cluster: &LocalCluster, reason: &str) -> Value {
    let until = Instant::now() + PATIENCE;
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
fn settings_hold_events_tell_and_metrics_count() {
    let cluster = LocalCluster::up(3).unwrap();

    let refused = cluster.cli(&["setting", "set", "default-replica-count", "many"]).unwrap_err().to_string();
    assert!(refused.contains("a whole number from 1 to 20"), "{refused}");
    let refused = cluster.cli(&["setting", "get", "default-replicas"]).unwrap_err().to_string();
    assert!(refused.contains("known are") && refused.contains("default-replica-count"), "{refused}");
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
    let told = metrics(&cluster, 1);
    assert!(told.contains(healthy) && told.contains("addax_disk_capacity_bytes{node=\"node-1\""), "{told}");
    assert!(!metrics(&cluster, 2).contains(healthy), "one manager tells of a volume");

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

/// Makes a bundle: what is missing in it, and all that it holds.
fn bundle(cluster: &LocalCluster, name: &str) -> (Vec<String>, String) {
    let file = cluster.dir().join(name).display().to_string();
    let made = cluster.json(&["support-bundle", "--file", &file]).unwrap();
    assert!(cluster.cli(&["support-bundle", "--file", &file]).is_err(), "it was overwritten");
    let unpacked = std::process::Command::new("tar").args(["-xzOf", &file]).output().unwrap();
    assert!(unpacked.status.success());
    (made[0]["missing"].as_object().unwrap().keys().cloned().collect(), String::from_utf8(unpacked.stdout).unwrap())
}

#[test]
fn a_support_bundle_holds_what_answers_and_no_secret() {
    const KEY: &str = "00112233445566778899aabbccddeeff";
    let cluster = LocalCluster::up(3).unwrap();
    cluster.create("data", 16).unwrap();
    cluster.attach("data", "node-1", 60).unwrap();
    let key = json!({"name": "k", "cipher": "AES_XTS", "key": KEY, "key2": KEY.replace('0', "1")});
    cluster.rpc("node-1", "accel_crypto_key_create", key).unwrap();
    if let Some(kubectl) = Kubectl::find(&cluster.dir().join("kubeconfig")).unwrap() {
        kubectl.run(&["create", "secret", "generic", KEY, "--from-literal=k=v"], "").unwrap();
        kubectl.run(&["annotate", "volume", "data", &format!("note={KEY}")], "").unwrap();
    }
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
