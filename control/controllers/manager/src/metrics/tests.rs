//! Tests that the metrics table, the documentation page, the alerts and the served metrics agree.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use addax_api::backup::LastBackup;
use addax_api::kubernetes::Workload;
use addax_api::node::DiskSpace;
use addax_api::recurring_job::{JobPhase, JobRun, RecurringJobStatus, Task};
use addax_api::restore::{RestoreStatus, Standby};
use addax_api::volume::Robustness;
use addax_api::{Node, NodeSpec, RecurringJob, RecurringJobSpec, Time, Volume, VolumeConfig, VolumeSpec, VolumeStatus};
use addax_plan::model::observed::ThisNode;
use futures::FutureExt;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use prometheus_client::encoding::text::encode;

use super::cluster::Unwatched;
use super::*;
use crate::datastore::Datastore;

fn owned<S: Default>(status: &mut Option<S>, own: impl FnOnce(&mut S)) {
    own(status.get_or_insert_default());
}

/// A cache that yields a sample of every metric except the rebuild metrics.
fn store() -> Arc<Datastore> {
    let store = Arc::new(Datastore::new(ThisNode { name: "n1".to_owned(), ..ThisNode::default() }));
    store.set_identity("me");
    let spec = LeaseSpec {
        holder_identity: Some("me".to_owned()),
        renew_time: Some(MicroTime(Timestamp::now())),
        lease_duration_seconds: Some(3600),
        ..LeaseSpec::default()
    };
    let metadata = addax_api::ObjectMeta { name: Some("n1".to_owned()), ..Default::default() };
    store.lease_watched(&Lease { metadata, spec: Some(spec) });
    let mut volume = Volume::new("data", VolumeSpec::with_size(1 << 20));
    let run = JobRun { phase: JobPhase::Failed, ..JobRun::default() };
    volume.status = Some(VolumeStatus {
        owner_id: "n1".to_owned(),
        robustness: Robustness::Degraded,
        config: Some(VolumeConfig { size: 1 << 20, in_sync: vec!["a".to_owned()], ..VolumeConfig::default() }),
        last_backup: Some(LastBackup { at: Some(Time(Timestamp::UNIX_EPOCH)), ..LastBackup::default() }.into()),
        restore: Some(
            RestoreStatus { restored_at: Some(Time(Timestamp::UNIX_EPOCH)), ..RestoreStatus::default() }.into(),
        ),
        recurring_jobs: [("nightly".to_owned(), run)].into(),
        ..VolumeStatus::default()
    });
    volume.spec.standby = Some(Standby::Follow);
    store.put(volume);
    let mut other = Volume::new("elsewhere", VolumeSpec::with_size(1 << 20));
    owned(&mut other.status, |status| status.owner_id = "n2".to_owned());
    store.put(other);
    let mut node = Node::new("n1", NodeSpec::default());
    owned(&mut node.status, |status| {
        status.owner_id = "n1".to_owned();
        addax_api::condition::set(&mut status.conditions, "Ready", true, "Ready", "", Timestamp::UNIX_EPOCH);
        let reachable = addax_api::reach::CONDITION_STORAGE_REACHABLE;
        addax_api::condition::set(&mut status.conditions, reachable, true, "Reachable", "", Timestamp::UNIX_EPOCH);
        status.claims_without_volume.insert("shop/old".to_owned(), "gone".to_owned());
        let disk = status.disk_status.entry("disk-1".to_owned()).or_default();
        disk.storage_maximum = 5;
        disk.space = Some(DiskSpace { limit: 4, promised: 3, ..DiskSpace::default() });
    });
    store.put(node);
    let mut job = RecurringJob::new("nightly", RecurringJobSpec::new(Task::Snapshot, "@daily"));
    let last_schedule_time = Some(Time(Timestamp::UNIX_EPOCH));
    job.status =
        Some(RecurringJobStatus { owner_id: "n1".to_owned(), last_schedule_time, ..RecurringJobStatus::default() });
    store.put(job);
    store.metrics.observe("Volume", "data", async { Err("stale") }, |_| true).now_or_never().unwrap();
    store.metrics.interrupted("Volume", &kube::runtime::watcher::Error::NoResourceVersion);
    store
}

fn told(store: &Arc<Datastore>) -> String {
    let mut text = String::new();
    let read = serde_json::json!({"bytes": 4096, "latency_ns": 7_000_000, "buckets": [1, 2]});
    let leg = serde_json::json!({"volume": "data", "replica": "a", "read": read, "errors": 0});
    let backup = serde_json::json!({"disk": "disk-1", "volume": "data", "replica": "a", "snapshot": "s", "read": read});
    let io = serde_json::json!({"bounds_ns": [1_000_000], "stats": [leg], "disk_stats": [backup]});
    let mut target = addax_api::BackupTarget::new("default", addax_api::BackupTargetSpec::new("vfs:///store"));
    let conditions = &mut target.status.get_or_insert_default().conditions;
    addax_api::condition::set(conditions, "Available", false, "ListingFailed", "", Timestamp::UNIX_EPOCH);
    let targets = vec![target];
    let claim = r#"{"claim": "shop/new", "reason": "", "remedy": ""}"#;
    let metadata = serde_json::json!({"annotations": {addax_api::auto_restore::ANNOTATION_WAITING: claim}});
    let event =
        serde_json::json!({"metadata": metadata, "involvedObject": {}, "lastTimestamp": Time(Timestamp::now())});
    let waiting = vec![serde_json::from_value(event).unwrap()];
    let unwatched = Unwatched { targets, waiting, pods: Some(Vec::new()), api_servers: vec![("n1".to_owned(), true)] };
    encode(&mut text, &serve::registry(store, serde_json::from_value(io).unwrap(), unwatched)).unwrap();
    text
}

#[test]
fn every_metric_of_the_table_is_served_and_no_other() {
    let text = told(&store());
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    let served: BTreeSet<(String, &str)> = types.map(|(name, type_)| (name.to_owned(), type_)).collect();
    let known = METRICS.iter().filter(|info| !info.name.starts_with("rebuild_"));
    let known: BTreeSet<(String, &str)> = known.map(|info| (format!("{PREFIX}_{}", info.name), info.type_)).collect();
    assert_eq!(served, known);
    for line in [
        r#"addax_replica_io_seconds_bucket{le="+Inf",volume="data",replica="a",op="read"} 3"#,
        r#"addax_replica_io_seconds_sum{volume="data",replica="a",op="read"} 0.007"#,
        r#"addax_disk_io_bytes_total{disk="disk-1",volume="data",replica="a",snapshot="s",op="read"} 4096"#,
        "addax_volume_robustness{volume=\"data\",robustness=\"degraded\"} 1.0",
        "addax_volume_standby_behind{volume=\"data\"} 1.0",
        "addax_disk_capacity_bytes{node=\"n1\",disk=\"disk-1\"} 5.0",
        "addax_disk_limit_bytes{node=\"n1\",disk=\"disk-1\"} 4.0",
        "addax_disk_promised_bytes{node=\"n1\",disk=\"disk-1\"} 3.0",
        "addax_reconciles_total{kind=\"Volume\",outcome=\"conflict\"} 1",
        "addax_objects{kind=\"Volume\"} 2.0",
        "addax_cluster_usable_disks 0.0",
        r#"addax_backup_target_available{target="default"} 0.0"#,
        r#"addax_claim_waiting{pvc="new",pvc_namespace="shop"} 1.0"#,
        r#"addax_claim_without_volume{pvc="old",pvc_namespace="shop"} 1.0"#,
        "addax_component_ready{component=\"addax-csi-controller\",node=\"\"} 0.0",
    ] {
        assert!(text.lines().any(|told| told == line), "{line} is missing in\n{text}");
    }
    assert!(!text.contains("elsewhere"), "another node tells of it");
}

#[test]
fn rule_42_values_that_may_be_outdated_are_withdrawn() {
    let store = store();
    let mut node = store.read(|observed| Node::clone(observed.nodes.get("n1").unwrap()));
    owned(&mut node.status, |status| status.conditions.clear());
    store.put(node);
    let text = told(&store);
    assert!(text.contains("addax_disk_ready{") && !text.contains("addax_disk_capacity_bytes"), "{text}");

    store.own_lease_lost();
    let text = told(&store);
    assert!(text.contains("addax_manager_current{node=\"n1\"} 0.0"), "{text}");
    let own = ["manager_current", "objects", "queue_", "reconcile", "watch_", "replica_io_", "disk_io_"];
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        assert!(own.iter().any(|name| line.starts_with(&format!("{PREFIX}_{name}"))), "{line}");
    }
}

#[test]
fn every_alert_has_a_runbook_and_names_the_claim_of_its_volume() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    let read = |file: &str| std::fs::read_to_string(root.join(file)).unwrap_or_else(|error| panic!("{file}: {error}"));
    let rules = read("deploy/monitoring/alerts.yaml");
    let mut pages = BTreeSet::from(["index.md".to_owned()]);
    for rule in rules.split("- alert: ").skip(1) {
        let name = rule.lines().next().unwrap();
        let page = format!("{name}.md");
        assert!(rule.contains(&format!("runbook_url: docs/runbooks/{page}\n")), "{name} lacks its runbook_url");
        let runbook = read(&format!("docs/runbooks/{page}"));
        assert!(["**Impact.**", "**Diagnose.**", "**Done when**"].iter().all(|part| runbook.contains(part)), "{page}");
        for list in ["docs/SUMMARY.md", "docs/runbooks/index.md"] {
            assert!(read(list).contains(&format!("{page})")), "{list} does not link to {page}");
        }
        assert_eq!(
            rule.contains("$labels.pvc_namespace"),
            rule.contains("$labels.volume") || name.starts_with("AddaxClaim"),
            "{name} must name the claim"
        );
        pages.insert(page);
    }
    let files = std::fs::read_dir(root.join("docs/runbooks")).unwrap();
    assert_eq!(files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect::<BTreeSet<_>>(), pages);
}

#[test]
fn every_metric_of_a_volume_names_its_claim() {
    let store = store();
    let mut volume = store.read(|observed| Volume::clone(observed.volumes.get("data").unwrap()));
    let workload = Workload { persistent_volume_claim: "shop/orders".to_owned(), ..Workload::default() };
    owned(&mut volume.status, |status| status.kubernetes = Some(workload));
    store.put(volume);
    let stats = ["", "a"].map(|replica| {
        serde_json::json!({"volume": "data", "replica": replica, "read": {"bytes": 1, "latency_ns": 1, "buckets": [1]}, "errors": 0})
    });
    let io = serde_json::from_value(serde_json::json!({"bounds_ns": [], "stats": stats})).unwrap();
    let mut text = String::new();
    encode(&mut text, &serve::registry(&store, io, Unwatched::default())).unwrap();
    assert!(text.contains("addax_volume_io_bytes_total{") && text.contains("addax_volume_size_bytes{"), "{text}");
    for line in text.lines() {
        assert_eq!(line.contains(r#"pvc="orders",pvc_namespace="shop""#), line.contains(r#"volume="data""#), "{line}");
    }
    for info in METRICS {
        let has_claim = info.labels.contains("volume") || info.name.starts_with("claim_");
        assert_eq!(has_claim, info.labels.ends_with("pvc, pvc_namespace"), "{}", info.name);
    }
}

#[test]
fn the_page_about_metrics_is_up_to_date() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/reference/metrics.md");
    if std::env::var_os("ADDAX_RECORD").is_some() {
        std::fs::write(&file, reference()).unwrap();
    }
    assert_eq!(
        std::fs::read_to_string(file).unwrap_or_default(),
        reference(),
        "it is stale: run this with ADDAX_RECORD=1"
    );
}

#[test]
fn alerts_and_dashboard_use_only_existing_metrics() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/monitoring");
    let text =
        ["alerts.yaml", "dashboard.json"].map(|file| std::fs::read_to_string(directory.join(file)).unwrap()).concat();
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|word| word.starts_with("addax_"));
    let exists = |word: &str| {
        METRICS.iter().any(|info| {
            let ends: &[&str] = match info.type_ {
                "counter" => &["_total"],
                "histogram" => &["_bucket", "_sum", "_count"],
                _ => &[""],
            };
            ends.iter().any(|end| word == format!("{PREFIX}_{}{end}", info.name))
        })
    };
    let unknown: Vec<&str> = words.clone().filter(|word| !exists(word)).collect();
    assert!(unknown.is_empty() && words.count() > 5, "{unknown:?}");
}
