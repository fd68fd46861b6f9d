//! Tests of the report, on a cluster of three control nodes in which each test breaks something.

use addax_api::node::{DiskSpace, DiskSpec, DiskStatus, ReplicaSpace};
use addax_api::orphan::{OrphanStatus, ReplicaLabel};
use addax_api::recurring_job::{JobPhase, JobRun, Task};
use addax_api::replica::ReplicaFailure;
use addax_api::{
    BackupTarget, BackupTargetSpec, Condition, NodeSpec, NodeStatus, Orphan, OrphanSpec, RecurringJob,
    RecurringJobSpec, Replica, ReplicaSpec, Snapshot, SnapshotSpec, Time, VolumeConfig, VolumeSpec, VolumeStatus,
    condition,
};
use addax_standalone::failover::Unusable;
use addax_standalone::member::EtcdState;

use super::*;
use crate::control_nodes::ControlNode;

fn set(conditions: &mut Vec<Condition>, type_: &str, holds: bool, reason: &str) {
    condition::set(conditions, type_, holds, reason, "the explanation", Timestamp::UNIX_EPOCH);
}

fn control_node(number: usize) -> ControlNode {
    let server = format!("https://192.0.2.{number}:6443");
    ControlNode {
        name: Some(format!("n{number}")),
        server,
        etcd: Some(EtcdState::Voter),
        is_ready: true,
        problem: None,
    }
}

/// A healthy cluster with the nodes `n0` to `n2`. Volume `vI` has the replica `vI-N` on the disk `d` of node `nN`.
fn cluster(volumes: usize) -> Observed {
    let mut observed = Observed { seconds_since_renewal: Some(1), ..Observed::default() };
    for number in 0..3 {
        let mut status = NodeStatus { version: "1.0.0".into(), ..NodeStatus::default() };
        set(&mut status.conditions, "Ready", true, "Ready");
        set(&mut status.disk_status.entry("d".into()).or_default().conditions, "Ready", true, "Ready");
        observed.nodes.push(Node { status: Some(status), ..Node::new(&format!("n{number}"), NodeSpec::default()) });
        observed.control_nodes.push(control_node(number));
    }
    for name in (0..volumes).map(|number| format!("v{number}")) {
        let in_sync: Vec<String> = (0..3).map(|node| format!("{name}-{node}")).collect();
        for (node, replica) in in_sync.iter().enumerate() {
            let node_id = format!("n{node}");
            let spec =
                ReplicaSpec { volume_name: name.clone(), node_id, disk_id: "d".into(), ..ReplicaSpec::default() };
            observed.replicas.push(Replica::new(replica, spec));
        }
        let config = Some(VolumeConfig { in_sync, ..VolumeConfig::default() });
        let status =
            VolumeStatus { robustness: Robustness::Healthy, uuid: name.clone(), config, ..VolumeStatus::default() };
        observed.volumes.push(Volume { status: Some(status), ..Volume::new(&name, VolumeSpec::with_size(1 << 20)) });
    }
    observed
}

fn node(observed: &mut Observed, number: usize) -> &mut NodeStatus {
    observed.nodes[number].status.as_mut().unwrap()
}

fn disk(observed: &mut Observed, number: usize) -> &mut DiskStatus {
    node(observed, number).disk_status.get_mut("d").unwrap()
}

fn volume(observed: &mut Observed, number: usize) -> &mut VolumeStatus {
    observed.volumes[number].status.as_mut().unwrap()
}

fn stop_api_server(observed: &mut Observed, number: usize, problem: fn(String) -> Unusable) {
    observed.control_nodes[number].is_ready = false;
    observed.control_nodes[number].problem = Some(problem("no response".into()));
}

fn causes(observed: &Observed) -> Vec<(Severity, Cause)> {
    Report::of(observed).findings.iter().map(|finding| (finding.severity, finding.cause)).collect()
}

/// The number of volumes with each problem, for each finding.
fn problems(observed: &Observed) -> Vec<Vec<(Problem, usize)>> {
    let report = Report::of(observed);
    let counts =
        report.findings.iter().map(|finding| finding.volumes.iter().map(|(problem, set)| (*problem, set.count)));
    counts.map(Iterator::collect).collect()
}

#[test]
fn a_healthy_cluster_has_no_findings_even_while_volumes_are_created_and_erased() {
    let mut observed = cluster(3);
    *volume(&mut observed, 0) = VolumeStatus::default();
    volume(&mut observed, 1).robustness = Robustness::Faulted;
    observed.volumes[1].metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
    assert_eq!(causes(&observed), []);
    assert!(render(&Report::of(&observed)).starts_with("The cluster is healthy.\n"));
    let text = render(&Report::of(&Observed { not_checked: vec!["nodes".into()], ..Observed::default() }));
    assert!(!text.contains("is healthy") && text.ends_with("nodes."), "{text}");
}

#[test]
fn a_lost_node_is_one_finding_for_its_api_server_its_disks_and_ten_thousand_volumes() {
    let mut observed = cluster(10_000);
    set(&mut node(&mut observed, 1).conditions, "Ready", false, "ManagerDown");
    set(&mut node(&mut observed, 1).conditions, "StorageReachable", false, "Unreachable");
    set(&mut disk(&mut observed, 1).conditions, "Ready", false, "DeviceMissing");
    stop_api_server(&mut observed, 1, Unusable::Unreachable);
    for number in 0..10_000 {
        volume(&mut observed, number).robustness = Robustness::Degraded;
        set(&mut volume(&mut observed, number).conditions, "Scheduled", false, "Unschedulable");
    }
    let report = Report::of(&observed);
    let expected = "\
The cluster needs attention.
  API servers  2 of 3 ready
  Nodes        2 of 3 ready
  Disks        2 of 3 ready
  Volumes      0 of 10000 healthy
10000 volumes have no backup job: v0, v1, v2, v3, v4 and 9995 more.
Warning: Node n1 is down: the explanation.
  Its API server is affected too. 2 of 3 control nodes work, and the control plane needs 2.
  10000 volumes are degraded because of it: v0, v1, v2 and 9997 more.
  Next: Start the machine, and run `addax up` on it. If it is permanently lost, run
    `addax node rm n1`.";
    assert_eq!(render(&report), expected);
    assert!(serde_json::to_string(&report).unwrap().len() < 1000);
}

#[test]
fn a_lost_node_explains_new_volumes_that_need_it_and_the_jobs_of_volumes_that_it_served() {
    let mut observed = cluster(2);
    set(&mut node(&mut observed, 1).conditions, "Ready", false, "ManagerDown");
    observed.replicas.retain(|replica| replica.spec.volume_name != "v0");
    *volume(&mut observed, 0) = VolumeStatus::default();
    set(&mut volume(&mut observed, 0).conditions, "Scheduled", false, "Unschedulable");
    let mut job = RecurringJob::new("hourly", RecurringJobSpec::new(Task::Snapshot, "@hourly"));
    job.metadata.uid = Some("current".into());
    observed.jobs.push(job);
    let run = JobRun { job: "current".into(), phase: JobPhase::Failed, ..JobRun::default() };
    volume(&mut observed, 1).recurring_jobs.insert("hourly".into(), run);
    volume(&mut observed, 1).robustness = Robustness::Unknown;
    assert_eq!(causes(&observed), [(Severity::Warning, Cause::NodeDown)]);
    assert_eq!(problems(&observed), [[(Problem::Unknown, 1), (Problem::Unschedulable, 1)]]);

    // The other nodes suffice for two replicas, and the lost node would not suffice for four.
    for replicas in [2, 4] {
        observed.volumes[0].spec.number_of_replicas = replicas;
        assert_eq!(problems(&observed), [[(Problem::Unknown, 1)], [(Problem::Unschedulable, 1)]]);
    }
    observed.volumes.truncate(1);
    let findings = Report::of(&observed).into_volume_findings();
    assert_eq!(Vec::from_iter(findings.iter().map(|finding| finding.cause)), [Cause::Volumes]);
}

#[test]
fn blocked_operations_are_reported_unless_a_backup_target_explains_them() {
    let mut observed = cluster(5);
    set(&mut volume(&mut observed, 0).conditions, "EngineReady", false, "Unsupported");
    set(&mut volume(&mut observed, 1).conditions, "Expanded", false, "InsufficientSpace");
    set(&mut volume(&mut observed, 2).conditions, "Expanded", false, "Waiting");
    volume(&mut observed, 3).restore.get_or_insert_default().error = "a block is missing".into();
    volume(&mut observed, 4).last_backup.get_or_insert_default().error = "the store is full".into();
    let expected = [Problem::Unsupported, Problem::ExpansionBlocked, Problem::RestoreFailed, Problem::BackupFailed];
    assert_eq!(problems(&observed), expected.map(|problem| vec![(problem, 1)]));
    assert!(render(&Report::of(&observed)).contains("v4: the store is full."));

    observed.volumes.drain(..3);
    let mut target = BackupTarget::new("default", BackupTargetSpec::new("vfs:///backups"));
    set(&mut target.status.get_or_insert_default().conditions, "Available", false, "Failed");
    observed.targets.push(target);
    assert_eq!(causes(&observed), [(Severity::Warning, Cause::BackupTargetUnavailable)]);
}

#[test]
fn a_faulted_volume_is_attributed_only_to_its_in_sync_replicas() {
    let mut observed = cluster(1);
    set(&mut node(&mut observed, 0).conditions, "Ready", false, "AgentDown");
    set(&mut disk(&mut observed, 2).conditions, "Ready", false, "DeviceFailed");
    volume(&mut observed, 0).robustness = Robustness::Faulted;
    volume(&mut observed, 0).config.as_mut().unwrap().in_sync = vec!["v0-2".into()];
    assert_eq!(causes(&observed), [(Severity::Critical, Cause::DiskUnusable), (Severity::Warning, Cause::NodeDown)]);
    assert_eq!(problems(&observed), [vec![(Problem::Faulted, 1)], vec![]]);
    assert!(!render(&Report::of(&observed)).contains("node rm"), "a node whose manager runs is not lost");
}

#[test]
fn a_nearly_full_disk_explains_only_the_replicas_that_ran_out_of_space() {
    let mut observed = cluster(2);
    set(&mut disk(&mut observed, 0).conditions, "LowSpace", true, "LowSpace");
    for number in 0..2 {
        volume(&mut observed, number).robustness = Robustness::Degraded;
        volume(&mut observed, number).config.as_mut().unwrap().in_sync.remove(0);
    }
    observed.replicas[0].spec.last_failure = Some(ReplicaFailure { out_of_space: true, ..ReplicaFailure::default() });
    assert_eq!(causes(&observed), [(Severity::Warning, Cause::DiskNearlyFull), (Severity::Warning, Cause::Volumes)]);
    assert_eq!(problems(&observed), [[(Problem::Degraded, 1)]; 2]);
}

#[test]
fn every_reason_for_low_space_is_a_warning_that_names_the_disk() {
    for reason in ["RequestRefused", "LimitNearlyReached", "DiskNearlyFull", "FileSystemNearlyFull"] {
        let mut observed = cluster(1);
        set(&mut disk(&mut observed, 1).conditions, "LowSpace", true, reason);
        assert_eq!(causes(&observed), [(Severity::Warning, Cause::DiskNearlyFull)]);
        assert!(render(&Report::of(&observed)).contains("Disk n1/d is low on space: the explanation."));
    }
}

#[test]
fn a_dropped_snapshot_is_a_warning_unless_it_is_the_base_of_a_backup() {
    let mut observed = cluster(2);
    let mut snapshot = Snapshot::new("daily", SnapshotSpec { volume: "v1".into(), ..SnapshotSpec::default() });
    set(&mut snapshot.status.get_or_insert_default().conditions, "Dropped", true, "Dropped");
    observed.snapshots.push(snapshot);
    assert_eq!(causes(&observed), [(Severity::Warning, Cause::Volumes)]);
    assert_eq!(problems(&observed), [[(Problem::SnapshotDropped, 1)]]);
    observed.snapshots[0].labels_mut().insert(LABEL_SNAPSHOT_FOR.into(), "default".into());
    assert_eq!(causes(&observed), []);
}

#[test]
fn a_rebuild_that_lacks_space_for_the_snapshots_is_noted_but_the_lack_of_a_node_is_not() {
    const GIB: i64 = 1 << 30;
    let mut observed = Observed { settings: Some(Vec::new()), ..cluster(2) };
    let share = ReplicaSpace { reserved: 3 * GIB, snapshots: 2 * GIB, stored: 2 * GIB, ..ReplicaSpace::default() };
    for number in 0..3 {
        observed.nodes[number].spec.disks.insert("d".into(), DiskSpec::file("/d", 0));
        let replicas = (0..2).map(|volume| (format!("v{volume}-{number}"), share)).collect();
        let status = disk(&mut observed, number);
        set(&mut status.conditions, "Schedulable", true, "Schedulable");
        status.storage_maximum = 9 * GIB;
        status.storage_available = 9 * GIB;
        status.space = Some(DiskSpace { promised: 6 * GIB, replicas, ..DiskSpace::default() });
    }
    assert!(Report::of(&observed).nodes_without_rebuild_space.is_empty());

    // Node n2 becomes a spare, which has space for the snapshots of only one of the two volumes.
    for number in 0..2 {
        volume(&mut observed, number).config.as_mut().unwrap().in_sync.pop();
    }
    let report = Report::of(&observed);
    assert_eq!(report.nodes_without_rebuild_space, ["n0", "n1"]);
    assert_eq!(report.health, Severity::Ok);
    assert!(render(&report).contains("lacks the space to rebuild its replicas after the loss of n0 or n1."));

    disk(&mut observed, 2).storage_maximum = 50 * GIB;
    assert!(Report::of(&observed).nodes_without_rebuild_space.is_empty());
}

#[test]
fn each_fault_of_a_node_or_of_the_control_plane_is_one_finding() {
    use Severity::{Critical, Ok, Warning};
    let cases: [(fn(&mut Observed), Severity, Cause); 11] = [
        (|o| set(&mut node(o, 0).conditions, "StorageReachable", false, "Lost"), Warning, Cause::NodeIsolated),
        (|o| set(&mut disk(o, 0).conditions, "Ready", false, "DataPlaneDown"), Warning, Cause::DataPlaneDown),
        (|o| set(&mut disk(o, 0).conditions, "Ready", false, "Released"), Ok, Cause::DiskUnusable),
        (|o| o.nodes[0].status = None, Warning, Cause::NodeDown),
        (|o| node(o, 0).version = "1.1.0".into(), Ok, Cause::MixedVersions),
        (|o| o.seconds_since_renewal = Some(600), Critical, Cause::NoManager),
        (|o| stop_api_server(o, 0, Unusable::NotReady), Warning, Cause::ApiServerDown),
        (|o| o.control_nodes[2].etcd = Some(EtcdState::Learner), Warning, Cause::NotAVoter),
        (|o| o.control_nodes.truncate(2), Warning, Cause::ControlNodeCount),
        (|o| o.control_nodes.push(control_node(3)), Ok, Cause::ControlNodeCount),
        (|o| (0..3).for_each(|number| stop_api_server(o, number, Unusable::Unreachable)), Critical, Cause::NoApiServer),
    ];
    for (fault, severity, cause) in cases {
        let mut observed = cluster(1);
        fault(&mut observed);
        assert_eq!(causes(&observed), [(severity, cause)]);
        assert_eq!(Report::of(&observed).health, severity);
    }
}

#[test]
fn a_deleted_namespace_or_definition_explains_the_nodes_that_are_down() {
    for removed in [Removed::Namespace, Removed::Definition("volumes.addax.io".into())] {
        let mut observed = Observed { removed: Some(removed), ..cluster(1) };
        set(&mut node(&mut observed, 0).conditions, "Ready", false, "ManagerDown");
        assert_eq!(causes(&observed), [(Severity::Critical, Cause::NotInstalled)]);
    }
}

#[test]
fn one_control_node_is_a_note_only_if_there_are_other_machines() {
    let mut observed = cluster(1);
    observed.control_nodes.truncate(1);
    assert_eq!(causes(&observed), []);
    observed.has_other_machines = true;
    assert_eq!(causes(&observed), [(Severity::Ok, Cause::ControlNodeCount)]);
}

#[test]
fn rejected_writes_are_critical_and_explain_expired_leases() {
    for seconds in [1, 600] {
        let write_error = Some("database space exceeded".to_owned());
        let observed = Observed { write_error, seconds_since_renewal: Some(seconds), ..cluster(1) };
        assert_eq!(causes(&observed), [(Severity::Critical, Cause::WritesRejected)]);
        assert!(render(&Report::of(&observed)).contains("The API rejects writes: database space exceeded."));
    }
}

#[test]
fn the_machines_that_two_nodes_and_a_witness_cannot_lose_are_named() {
    fn attach(observed: &mut Observed, failover: bool) {
        let ticket = serde_json::json!({"type": "api", "nodeID": "n1", "parameters": {"failover": failover}});
        let spec = serde_json::from_value(serde_json::json!({"volume": "v0", "tickets": {"cli": ticket}})).unwrap();
        observed.attachments = Some(vec![addax_api::VolumeAttachment::new("v0", spec)]);
        volume(observed, 0).current_node_id = "n1".into();
    }
    let cases: [(fn(&mut Observed), &str); 7] = [
        (|_| (), "any one machine"),
        (|o| attach(o, false), "n1 (no failover for volume v0)"),
        (|o| stop_api_server(o, 2, Unusable::Unreachable), "n0 (no control plane) or n1 (no control plane)"),
        (|o| volume(o, 0).config.as_mut().unwrap().in_sync.truncate(1), "n0 (too few replicas for volume v0)"),
        (|o| set(&mut disk(o, 0).conditions, "Ready", false, "DeviceFailed"), "n1 (too few replicas for volume v0)"),
        (
            |o| volume(o, 0).config.as_mut().unwrap().min_in_sync = 2,
            "n0 (too few replicas for volume v0) or n1 (too few replicas for volume v0)",
        ),
        (
            |o| {
                o.control_nodes.truncate(1);
                o.colocated = vec!["n0".into(), "n1".into()];
            },
            "the machine of n0 and n1 (no control plane, too few replicas for volume v0)",
        ),
    ];
    for (change, expected) in cases {
        let mut observed = cluster(1);
        volume(&mut observed, 0).config.as_mut().unwrap().in_sync.truncate(2);
        for number in 0..2 {
            disk(&mut observed, number).scheduled_replicas.insert(format!("v0-{number}"), 1);
        }
        attach(&mut observed, true);
        change(&mut observed);
        let text = render(&Report::of(&observed)).replace("\n    ", " ");
        assert!(text.contains(&format!("survive the loss of {expected}.")), "{text}");
    }
}

#[test]
fn a_lost_quorum_hides_everything_else_and_recovery_is_the_last_resort() {
    let mut observed = cluster(1);
    volume(&mut observed, 0).robustness = Robustness::Faulted;
    stop_api_server(&mut observed, 0, Unusable::NotReady);
    (1..3).for_each(|number| stop_api_server(&mut observed, number, Unusable::Unreachable));
    assert_eq!(causes(&observed), [(Severity::Critical, Cause::NoQuorum)]);
    let report = Report::of(&observed);
    assert_eq!(report.volumes, Count::default());
    let next = &report.findings[0].next;
    assert!(next.find("addax up").unwrap() < next.find("control-plane recover").unwrap());
    observed.is_kubernetes = true;
    assert!(!render(&Report::of(&observed)).contains("`addax"));
}

#[test]
fn volumes_without_a_known_cause_are_grouped_by_problem_on_one_screen() {
    let faults: [(fn(&mut VolumeStatus), Robustness, Problem); 9] = [
        (|_| (), Robustness::Faulted, Problem::Faulted),
        (|v| set(&mut v.conditions, "RecoveryHold", true, "Stale"), Robustness::Unknown, Problem::RecoveryHold),
        (|_| (), Robustness::Unknown, Problem::Unknown),
        (|v| set(&mut v.conditions, "Intact", false, "Corrupted"), Robustness::Healthy, Problem::Corrupted),
        (|v| set(&mut v.conditions, "Accessible", false, "HostDenied"), Robustness::Healthy, Problem::HostDenied),
        (|v| set(&mut v.conditions, "Scheduled", false, "Unschedulable"), Robustness::Degraded, Problem::Unschedulable),
        (|_| (), Robustness::Degraded, Problem::Degraded),
        (|v| set(&mut v.conditions, "Rebuilding", true, "Rebuilding"), Robustness::Degraded, Problem::Rebuilding),
        (|v| v.in_use = true, Robustness::Healthy, Problem::DeletionPending),
    ];
    let mut observed = cluster(90);
    for (number, (fault, robustness, problem)) in faults.iter().cycle().take(90).enumerate() {
        fault(volume(&mut observed, number));
        volume(&mut observed, number).robustness = *robustness;
        observed.volumes[number].metadata.deletion_timestamp =
            (*problem == Problem::DeletionPending).then_some(Time(Timestamp::UNIX_EPOCH));
    }
    assert_eq!(problems(&observed), faults.map(|(_, _, problem)| vec![(problem, 10)]));
    let text = render(&Report::of(&observed));
    assert!(text.lines().count() <= 24 && text.ends_with("lists all 9 findings."), "{text}");
}

#[test]
fn only_orphans_of_missing_volumes_are_offered_for_adoption() {
    let orphan = |name: &str, uuid: &str| {
        let label = Some(ReplicaLabel { volume_uuid: uuid.into(), ..ReplicaLabel::default() });
        let spec = OrphanSpec { volume_name: name.into(), ..OrphanSpec::default() };
        Orphan { status: Some(OrphanStatus { label, ..OrphanStatus::default() }), ..Orphan::new("orphan", spec) }
    };
    let mut observed = cluster(2);
    observed.orphans = vec![orphan("v0", "v0"), orphan("v0", "")];
    assert_eq!(causes(&observed), []);
    observed.orphans.extend([orphan("lost", "a"), orphan("lost", "a"), orphan("v1", "earlier")]);
    let message = &Report::of(&observed).findings[0].message;
    assert_eq!(message, "2 volumes are on the disks without a Volume object: lost, v1.");
}

#[test]
fn an_unavailable_backup_target_stands_for_the_jobs_that_use_it() {
    let mut observed = cluster(2);
    let mut job = RecurringJob::new("nightly", RecurringJobSpec::new(Task::Backup, "@daily"));
    job.metadata.uid = Some("current".into());
    observed.jobs.push(job);
    for (number, uid) in ["current", "of a deleted job"].into_iter().enumerate() {
        let run = JobRun { job: uid.into(), phase: JobPhase::Failed, ..JobRun::default() };
        volume(&mut observed, number).recurring_jobs.insert("nightly".into(), run);
    }
    assert_eq!(causes(&observed), [(Severity::Warning, Cause::RecurringJobFailing)]);
    assert_eq!(problems(&observed), [[(Problem::JobFailed, 1)]]);

    let mut target = BackupTarget::new("default", BackupTargetSpec::new("vfs:///backups"));
    set(&mut target.status.get_or_insert_default().conditions, "Available", false, "Failed");
    observed.targets.push(target);
    assert_eq!(causes(&observed), [(Severity::Warning, Cause::BackupTargetUnavailable)]);
    assert!(render(&Report::of(&observed)).contains("Recurring job nightly fails because of it."));
}

#[test]
fn backups_standby_volumes_and_locks_that_have_stopped_without_an_error_are_reported() {
    let mut observed = cluster(4);
    observed.now = Timestamp::from_second(1_800_000_000).unwrap();
    let old = Some(Time(Timestamp::UNIX_EPOCH));
    let mut job = RecurringJob::new("system", RecurringJobSpec::new(Task::SystemBackup, "@daily"));
    set(&mut job.status.get_or_insert_default().conditions, "Scheduled", true, "ScheduleActive");
    observed.jobs.push(job);
    volume(&mut observed, 1).last_backup.get_or_insert_default().at = old.clone();
    volume(&mut observed, 2).last_backup.get_or_insert_default().at = Some(Time(observed.now));
    volume(&mut observed, 3).restore.get_or_insert_default().restored_at = old.clone();
    observed.volumes[3].spec.standby = Some(addax_api::restore::Standby::Follow);
    observed.volumes[3].spec.from_backup.get_or_insert_default().backup_target = "default".into();
    let expected = [Problem::NeverBackedUp, Problem::BackupOverdue, Problem::StandbyBehind];
    assert_eq!(problems(&observed), expected.map(|problem| vec![(problem, 1)]));

    let mut target = BackupTarget::new("default", BackupTargetSpec::new("s3://bucket@region/"));
    target.spec.suspend = true;
    target.spec.object_lock = serde_json::from_str(r#"{"mode": "compliance", "periodSeconds": 3600}"#).unwrap();
    target.status.get_or_insert_default().locked_until = old;
    observed.targets.push(target);
    let expected = [Cause::BackupTargetUnavailable, Cause::ObjectLockFailing];
    assert_eq!(causes(&observed), expected.map(|cause| (Severity::Warning, cause)));
}

#[test]
fn a_failed_system_backup_is_reported_although_no_volume_is_overdue() {
    let mut observed = cluster(1);
    let mut target = BackupTarget::new("default", BackupTargetSpec::new("vfs:///backups"));
    set(&mut target.status.get_or_insert_default().conditions, "SystemBackupFailing", true, "Failed");
    observed.targets.push(target);
    assert_eq!(causes(&observed), [(Severity::Warning, Cause::SystemBackupFailing)]);
}

#[test]
fn isolated_disk_errors_are_a_note_but_a_failing_or_damaged_disk_is_a_warning() {
    let mut observed = cluster(1);
    set(&mut disk(&mut observed, 0).conditions, "IOErrors", true, "IsolatedErrors");
    assert_eq!(causes(&observed), [(Severity::Ok, Cause::DiskErrors)]);
    disk(&mut observed, 0).errors.get_or_insert_default().failing = true;
    set(&mut disk(&mut observed, 0).conditions, "MetadataDamaged", true, "DamagedLvols");
    assert_eq!(causes(&observed), [(Severity::Warning, Cause::DiskFailing), (Severity::Warning, Cause::DiskDamaged)]);
}

#[test]
fn a_data_plane_that_cannot_start_is_reported_with_its_cause() {
    let mut observed = cluster(0);
    set(&mut node(&mut observed, 1).conditions, "DataPlaneFault", true, "CannotStart");
    assert!(render(&Report::of(&observed)).contains("The data plane of node n1 cannot start: the explanation."));
}

#[test]
fn rule_37_an_agent_that_cannot_restart_has_a_remedy_even_if_it_has_not_reported_its_disk() {
    let mut observed = cluster(0);
    set(&mut node(&mut observed, 1).conditions, "Ready", false, "AgentDown");
    assert!(Report::of(&observed).findings[0].next.contains("reset the machine"));
}

#[test]
fn definitions_are_applied_again_only_if_those_of_the_data_are_intact() {
    let advice = |names: &[&str]| {
        let removed = Removed::among(names.iter().map(|name| format!("{name}.addax.io")));
        Report::of(&Observed { removed, ..cluster(1) }).findings.remove(0).next
    };
    assert!(advice(&["recurringjobs"]).contains("kubectl apply"));
    assert!(advice(&["recurringjobs", "volumes"]).contains("helm uninstall"));
}

#[test]
fn a_missing_guard_is_reported_only_for_a_node_of_kubernetes() {
    let mut observed = cluster(1);
    observed.unguarded.extend(observed.nodes[0].metadata.name.clone());
    assert_eq!(causes(&observed), []);
    node(&mut observed, 0).kubernetes = Some(addax_api::kubernetes::KubernetesNode::default());
    assert_eq!(causes(&observed), [(Severity::Warning, Cause::DrainUnprotected)]);
}

#[test]
fn rule_42_a_cluster_that_cannot_store_a_volume_is_not_healthy() {
    assert_eq!(causes(&Observed::default()), [(Severity::Critical, Cause::NoNodes)]);
    let mut observed = cluster(0);
    observed.nodes.iter_mut().for_each(|node| node.spec.allow_scheduling = false);
    assert_eq!(causes(&observed), [(Severity::Warning, Cause::NoUsableDisk)]);
    (0..3).for_each(|number| node(&mut observed, number).disk_status.clear());
    assert_eq!(causes(&observed), [(Severity::Critical, Cause::NoUsableDisk)]);
    observed.are_managers_silent = true;
    assert_eq!(causes(&observed), [(Severity::Critical, Cause::NoManager)]);
}

#[test]
fn rule_42_an_unusable_volume_is_critical_and_is_shown_with_its_claim_and_its_whole_remedy() {
    let remedy = format!("{}; if no other returns, run `addax volume set v0 --min-in-sync 1`", "a cause ".repeat(60));
    for is_explained in [true, false] {
        let mut observed = cluster(1);
        set(&mut disk(&mut observed, 0).conditions, "Ready", !is_explained, "DeviceMissing");
        let status = volume(&mut observed, 0);
        status.robustness = Robustness::Degraded;
        status.kubernetes.get_or_insert_default().persistent_volume_claim = "shop/db".into();
        condition::set(&mut status.conditions, "Usable", false, "TooFewReplicas", &remedy, Timestamp::UNIX_EPOCH);
        assert_eq!(problems(&observed), [[(Problem::Unusable, 1)]]);
        let report = Report::of(&observed);
        assert_eq!(report.health, Severity::Critical);
        let text = render(&report);
        assert!(text.contains("shop/db (v0)") && text.contains("`addax volume set v0 --min-in-sync 1`"), "{text}");
        assert!(text.lines().all(|line| line.len() <= LINE_CHARS_MAX), "{text}");
    }
}

#[test]
fn rule_39_a_control_node_that_has_left_is_not_merely_down() {
    let mut observed = cluster(0);
    set(&mut node(&mut observed, 2).conditions, "Ready", false, "ManagerDown");
    stop_api_server(&mut observed, 2, |_| Unusable::Departed);
    assert_eq!(causes(&observed), [(Severity::Warning, Cause::ApiServerDown)]);
    assert!(!render(&Report::of(&observed)).contains("addax up"));
}

#[test]
fn rule_42_the_csi_driver_and_the_cluster_controller_need_ready_pods() {
    let pod = |(name, node, ready): (&str, &str, &str)| {
        let pod = serde_json::json!({
            "metadata": {"labels": {"app.kubernetes.io/name": name}},
            "spec": {"nodeName": node, "containers": []},
            "status": {"conditions": [{"type": "Ready", "status": ready}]},
        });
        serde_json::from_value(pod).unwrap()
    };
    let mut observed = cluster(0);
    (0..2).for_each(|number| node(&mut observed, number).kubernetes = Some(Default::default()));
    let pods = [
        ("addax-initiator", "n0", "True"),
        ("addax-initiator", "n1", "True"),
        ("addax-csi-controller", "n0", "False"),
        ("addax-cluster-controller", "other", "True"),
        ("addax-csi-node", "n0", "True"),
        ("addax-csi-node", "n1", "True"),
        ("addax-csi-controller", "other", "True"),
    ];
    observed.pods = Some(pods.map(pod).into());
    assert_eq!(causes(&observed), []);
    observed.pods.as_mut().unwrap().truncate(5);
    assert_eq!(
        causes(&observed),
        [Severity::Critical, Severity::Warning].map(|severity| (severity, Cause::ComponentDown))
    );
    assert!(Report::of(&observed).findings[1].message.ends_with(": n1."));
}

#[test]
fn rule_42_blocked_deletions_and_copies_are_reported_but_slow_or_intended_waits_are_not() {
    let cases = [
        ("DeletionBlocked", true, "RemovingReplicas", Some(Problem::DeletionStuck)),
        ("DeletionBlocked", true, "Cloned", None),
        ("ReplicaRemovalPending", true, "LastSnapshotReplica", Some(Problem::DeletionStuck)),
        ("ReplicaRemovalPending", true, "CopyingSnapshots", None),
        ("SnapshotsMissing", true, "Blocked", Some(Problem::CopyStuck)),
        ("SnapshotsMissing", true, "Copying", None),
        ("Initialized", false, "Blocked", Some(Problem::CopyStuck)),
        ("Flattened", false, "Waiting", Some(Problem::CopyStuck)),
    ];
    let later = Timestamp::from_second(600).unwrap();
    for (type_, holds, reason, problem) in cases {
        let mut observed = cluster(1);
        set(&mut volume(&mut observed, 0).conditions, type_, holds, reason);
        observed.volumes[0].metadata.deletion_timestamp = (type_ == "DeletionBlocked").then_some(Time(observed.now));
        assert_eq!(causes(&observed), [], "it has only just begun");
        observed.now = later;
        assert_eq!(problems(&observed), Vec::from_iter(problem.map(|problem| vec![(problem, 1)])), "{type_} {reason}");
    }

    let mut observed = Observed { now: later, ..cluster(1) };
    let mut snapshot = Snapshot::new("daily", SnapshotSpec { volume: "v0".into(), ..SnapshotSpec::default() });
    snapshot.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
    set(&mut snapshot.status.get_or_insert_default().conditions, "DeletionBlocked", true, "Blocked");
    observed.snapshots.push(snapshot);
    assert_eq!(problems(&observed), [[(Problem::DeletionStuck, 1)]]);
    set(&mut node(&mut observed, 1).conditions, "Ready", false, "ManagerDown");
    assert_eq!(causes(&observed), [(Severity::Warning, Cause::NodeDown)]);
}
