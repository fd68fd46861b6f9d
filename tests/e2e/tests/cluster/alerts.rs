//! The critical alerts in a real Prometheus that scrapes a local cluster (healthy means usable, rule 42).
//!
//! The rules are the shipped ones without their `for`, whose durations `alerts.test.yaml` covers in simulated time.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};

use e2e::cluster::LocalCluster;
use e2e::disks::{connect, fill, run};
use e2e::objects::{Objects, wait};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

struct Prometheus {
    process: Child,
    address: String,
    /// The critical alerts that have not fired yet.
    untested: BTreeSet<String>,
    _directory: TempDir,
}

impl Prometheus {
    fn scrape(cluster: &LocalCluster, nodes: u8) -> Self {
        let mut rules: Value =
            serde_saphyr::from_str(include_str!("../../../../deploy/monitoring/alerts.yaml")).unwrap();
        let mut untested = BTreeSet::new();
        for rule in rules["groups"][0]["rules"].as_array_mut().unwrap() {
            rule["for"] = "0s".into();
            if rule["labels"]["severity"] == "critical" {
                untested.insert(rule["alert"].as_str().unwrap().to_owned());
            }
        }
        let layout: Value = serde_json::from_slice(&fs::read(cluster.dir().join("cluster.json")).unwrap()).unwrap();
        let targets: Vec<String> =
            (1..=nodes).map(|node| format!("127.0.0.{node}:{}", layout["metricsPort"])).collect();
        let config = json!({
            "global": {"scrape_interval": "3s", "evaluation_interval": "1s"},
            "rule_files": ["rules.json"],
            "scrape_configs": [{"job_name": "addax", "honor_labels": true, "static_configs": [{"targets": targets}]}],
        });
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("rules.json"), rules.to_string()).unwrap();
        fs::write(directory.path().join("config.json"), config.to_string()).unwrap();
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
        let process = Command::new("prometheus")
            .current_dir(directory.path())
            .args(["--config.file=config.json", "--storage.tsdb.path=data", "--log.level=warn"])
            .args(["--web.listen-address", &address])
            .stdin(Stdio::null())
            .spawn()
            .expect("prometheus is not installed; run tests/support/scripts/setup.sh");
        Self { process, address, untested, _directory: directory }
    }

    /// Returns the `data` of an API call, or null while Prometheus starts.
    fn get(&self, path: &str) -> Value {
        let url = format!("http://{}/api/v1/{path}", self.address);
        let output = Command::new("curl").args(["-s", "--noproxy", "*", "-m", "10", &url]).output().unwrap();
        serde_json::from_slice::<Value>(&output.stdout).unwrap_or_default()["data"].take()
    }

    /// Waits until exactly these critical alerts fire, and returns the summary of each.
    #[track_caller]
    fn expect(&mut self, names: &[&str]) -> BTreeMap<String, String> {
        let firing = || -> BTreeMap<String, String> {
            let alerts = self.get("alerts")["alerts"].as_array().cloned().unwrap_or_default();
            let text = |value: &Value| value.as_str().unwrap().to_owned();
            let critical = alerts.iter().filter(|alert| alert["labels"]["severity"] == "critical");
            critical
                .map(|alert| (text(&alert["labels"]["alertname"]), text(&alert["annotations"]["summary"])))
                .collect()
        };
        // The alert about I/O errors lasts for five minutes after the last one.
        let is_expected = |name: &String| name == "AddaxVolumeErrors" || names.contains(&name.as_str());
        let found =
            wait(firing, |found| found.keys().all(is_expected) && names.iter().all(|name| found.contains_key(*name)));
        self.untested.retain(|name| !names.contains(&name.as_str()));
        found
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Checks that `addax status` agrees with a critical alert.
#[track_caller]
fn assert_status_is_critical(cluster: &LocalCluster, words: &str) {
    let output = cluster.command(&["status"]).unwrap().output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).replace("\n    ", " ");
    assert!(output.status.code() == Some(4) && text.contains(words), "{text}");
}

#[test]
#[ignore = "needs minutes and Prometheus"]
fn rule_42_each_critical_alert_fires_for_its_fault() {
    let cluster = LocalCluster::up(2).unwrap();
    let cli = |line: &str| cluster.cli(&line.split(' ').collect::<Vec<_>>()).unwrap();
    let objects = Objects::of(&cluster.dir().join("kubeconfig")).unwrap();
    let mut prometheus = Prometheus::scrape(&cluster, 2);
    cli("volume create data --size 8MiB --replicas 1");
    cli("volume create strict --size 8MiB --replicas 2 --min-in-sync 2");
    objects.patch("volumes/data/status", json!({"status": {"kubernetes": {"persistentVolumeClaim": "shop/db"}}}));
    let mut host = connect(&cluster, "data");
    assert_eq!(fill(&mut host, 0..1, 1), None);
    host.flush().unwrap();
    let errors = || prometheus.get("query?query=addax_volume_io_errors_total")["result"][0].clone();
    wait(errors, |series| series["value"][1] == "0");
    assert!(prometheus.expect(&[]).is_empty());

    let holder = objects.list("replicas", &json!({"spec": {"volumeName": "data"}}))[0]["spec"]["nodeID"].take();
    let holder = holder.as_str().unwrap();
    let other = if holder == "node-1" { "node-2" } else { "node-1" };
    let copy = |from: String, to: String| run("cp", &["--sparse=always", &from, &to]);
    let path = |node: &str, suffix: &str| format!("{}{suffix}", cluster.disk_file(node).display());
    let kill_disk = |node: &str| {
        copy(path(node, ""), path(node, ".saved"));
        fs::File::create(cluster.disk_file(node)).unwrap();
    };
    kill_disk(other);
    prometheus.expect(&["AddaxVolumeUnusable"]);
    assert_status_is_critical(&cluster, "`addax volume set strict --min-in-sync 1`");
    objects.delete("volumes/strict");

    kill_disk(holder);
    assert!(host.read(0, 1).is_err());
    let summaries = prometheus.expect(&["AddaxVolumeFaulted", "AddaxVolumeErrors", "AddaxNoUsableDisk"]);
    assert!(summaries["AddaxVolumeFaulted"].contains("data (claim shop/db)"), "{summaries:?}");
    assert_status_is_critical(&cluster, "faulted because of it: shop/db (data)");
    drop(host);

    // The saved image of the volume's own disk would be a rollback, so only the other disk returns.
    copy(path(other, ".saved"), path(other, ""));
    prometheus.expect(&["AddaxVolumeFaulted"]);

    objects.edit("settings/recovery-generation", json!({"value": "1"}));
    prometheus.expect(&["AddaxVolumeRecoveryHold"]);

    let mut api_server = cluster.processes();
    api_server.retain(|pid| e2e::cluster::arguments(*pid).iter().any(|argument| argument == "apiserver"));
    LocalCluster::signal(&api_server, Signal::SIGKILL).unwrap();
    prometheus.expect(&["AddaxControlPlaneDown"]);
    assert_eq!(prometheus.get("query?query=addax_disk_ready")["result"], json!([]));

    cluster.kill_all(|_| {}).unwrap();
    prometheus.expect(&["AddaxMetricsMissing"]);
    // A local cluster has no pods and no claims.
    assert_eq!(Vec::from_iter(&prometheus.untested), ["AddaxClaimWithoutVolume", "AddaxComponentDown"]);
}
