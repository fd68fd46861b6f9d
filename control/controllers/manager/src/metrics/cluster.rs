//! Metrics of the objects' state, computed at scrape time.
//!
//! *Invariant.* A value that is not known to be current is withdrawn (healthy means usable, rule 42). The manager's own
//! lease proves that its cache is current, because a renewal counts only once the watch has shown it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use addax_api::auto_restore::WaitingClaim;
use addax_api::backup_target::CONDITION_AVAILABLE;
use addax_api::node::CONDITION_LOW_SPACE;
use addax_api::reach::CONDITION_STORAGE_REACHABLE;
use addax_api::recurring_job::JobPhase;
use addax_api::volume::{CONDITION_RECOVERY_HOLD, VolumeState};
use addax_api::{BackupTarget, ConditionStatus, Node, ResourceExt, Volume, condition};
use addax_plan::backup_health::{DueRun, lock_problem, standby_problem, system_backup_problem};
use addax_plan::model::action::Kind;
use addax_plan::model::observed::{MemberMode, Observed, Tabled};
use addax_plan::usability::{
    claims_without_volume, components, denies_host, stuck_copy, stuck_deletion, unusable, usable_disks,
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, Pod};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;

use super::{claim_labels, help};
use crate::datastore::Datastore;

/// The objects as a source of metrics.
#[derive(Debug)]
pub(super) struct Cluster(pub(super) Arc<Datastore>, pub(super) Unwatched);

/// The state that no manager watches or owns. It is fetched for each scrape.
#[derive(Debug, Default)]
pub(super) struct Unwatched {
    pub(super) targets: Vec<BackupTarget>,
    /// The pods of the components. `None` if they were not listed.
    pub(super) pods: Option<Vec<Pod>>,
    /// The events of the claims that wait for an automatic restore.
    pub(super) waiting: Vec<Event>,
    /// The name of each control node, and whether its API server is ready.
    pub(super) api_servers: Vec<(String, bool)>,
}

/// Whether this manager reports the metrics of the whole cluster, because it owns the first Node.
pub(super) fn reports_cluster(observed: &Observed) -> bool {
    observed.nodes.iter().next().is_some_and(|node| node.owner() == observed.this_node.name)
}

impl Collector for Cluster {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        let mut samples = self.0.read_now(|observed, now| samples(observed, &self.1, now));
        for kind in Kind::ALL {
            let (ready, delayed) = self.0.queue(kind).depth();
            samples.add("queue_ready", &[("kind", kind.as_str())], ready as f64);
            samples.add("queue_delayed", &[("kind", kind.as_str())], delayed as f64);
        }
        for (name, values) in samples.0 {
            let mut metric = encoder.encode_descriptor(name, help(name), None, MetricType::Gauge)?;
            for (labels, value) in values {
                match labels.is_empty() {
                    true => metric.encode_gauge(&value)?,
                    false => metric.encode_family(&labels)?.encode_gauge(&value)?,
                }
            }
        }
        Ok(())
    }
}

/// Values by name, with their labels.
#[derive(Debug, Default)]
pub(super) struct Samples(pub(super) BTreeMap<&'static str, Vec<(Vec<(&'static str, String)>, f64)>>);

impl Samples {
    fn add(&mut self, name: &'static str, labels: &[(&'static str, &str)], value: f64) {
        let labels = labels.iter().map(|(label, value)| (*label, (*value).to_owned())).collect();
        self.0.entry(name).or_default().push((labels, value));
    }
}

/// The samples of the objects that this node owns.
fn samples(observed: &Observed, unwatched: &Unwatched, now: Timestamp) -> Samples {
    let mut samples = Samples::default();
    let me = observed.this_node.name.as_str();
    for kind in Kind::ALL {
        let count = addax_plan::with_kind!(kind, K => K::table(observed).len());
        samples.add("objects", &[("kind", kind.as_str())], count as f64);
    }
    let is_current = observed.is_alive(me, now);
    samples.add("manager_current", &[("node", me)], flag(is_current));
    if !is_current {
        return samples;
    }
    if reports_cluster(observed) {
        cluster_samples(observed, unwatched, now, &mut samples);
    }
    let due: Vec<DueRun<'_>> = observed.recurring_jobs.iter().filter_map(|job| DueRun::of(job, now)).collect();
    for volume in observed.volumes.iter().filter(|volume| volume.owner() == me) {
        volume_samples(observed, volume, &mut samples);
        let name = volume.name_any();
        let own = [("volume", name.as_str())];
        samples.add("volume_backup_overdue", &own, flag(due.iter().any(|run| run.is_overdue(volume))));
        samples.add("volume_unusable", &own, flag(unusable(volume).is_some()));
        samples.add("volume_host_denied", &own, flag(denies_host(volume)));
        let deletion = stuck_deletion(volume, observed.snapshots.of_volume(&name), now);
        samples.add("volume_deletion_stuck", &own, flag(deletion.is_some()));
        samples.add("volume_copy_stuck", &own, flag(stuck_copy(volume, now).is_some()));
        if volume.is_standby() {
            samples.add("volume_standby_behind", &own, flag(standby_problem(volume, now).is_some()));
        }
    }
    for node in observed.nodes.iter().filter(|node| node.owner() == me) {
        node_samples(node, &mut samples);
    }
    for job in observed.recurring_jobs.iter().filter(|job| job.owner() == me) {
        if let Some(at) = job.status.as_ref().and_then(|status| status.last_schedule_time.as_ref()) {
            samples.add(
                "recurring_job_last_run_timestamp_seconds",
                &[("job", &job.name_any())],
                at.0.as_second() as f64,
            );
        }
    }
    for agent in observed.agents.values().filter(|agent| agent.connected) {
        for (volume, engine) in &agent.engines {
            for (replica, member) in engine.replicas.iter().filter(|(_, m)| m.mode == MemberMode::Rebuilding) {
                let labels = [("volume", volume.as_str()), ("replica", replica.as_str())];
                samples.add("rebuild_copied_bytes", &labels, member.copied_bytes as f64);
                samples.add("rebuild_total_bytes", &labels, member.total_bytes as f64);
            }
        }
    }
    for (labels, _) in samples.0.values_mut().flatten() {
        let volume = labels.iter().find(|(label, _)| *label == "volume");
        let claim = volume.map(|(_, volume)| claim_labels(observed, volume)).unwrap_or_default();
        labels.extend(claim);
    }
    samples
}

fn cluster_samples(observed: &Observed, unwatched: &Unwatched, now: Timestamp, samples: &mut Samples) {
    samples.add("cluster_usable_disks", &[], observed.nodes.iter().flat_map(usable_disks).count() as f64);
    for target in &unwatched.targets {
        let name = target.name_any();
        let available =
            target.status.as_ref().and_then(|status| condition::get(&status.conditions, CONDITION_AVAILABLE));
        if let Some(available) = available.filter(|_| !target.spec.suspend) {
            samples.add(
                "backup_target_available",
                &[("target", &name)],
                flag(available.status == ConditionStatus::True),
            );
        }
        samples.add("backup_target_lock_failing", &[("target", &name)], flag(lock_problem(target, now).is_some()));
        samples.add("system_backup_failing", &[("target", &name)], flag(system_backup_problem(target).is_some()));
    }
    for found in unwatched.pods.iter().flat_map(|pods| components(observed.nodes.iter(), pods)) {
        let labels = [("component", found.component.as_str()), ("node", found.node.as_str())];
        samples.add("component_ready", &labels, flag(found.is_ready));
    }
    let waiting =
        unwatched.waiting.iter().filter_map(|event| Some(("claim_waiting", WaitingClaim::of(event, now)?.claim)));
    let lost =
        claims_without_volume(observed.nodes.iter()).into_keys().map(|claim| ("claim_without_volume", claim.clone()));
    for (metric, claim) in waiting.chain(lost) {
        let (namespace, name) = claim.split_once('/').unwrap_or_default();
        samples.add(metric, &[("pvc", name), ("pvc_namespace", namespace)], 1.0);
    }
    for (node, is_ready) in &unwatched.api_servers {
        samples.add("api_server_ready", &[("node", node)], flag(*is_ready));
    }
}

fn volume_samples(observed: &Observed, volume: &Volume, samples: &mut Samples) {
    let name = volume.name_any();
    let status = volume.status.clone().unwrap_or_default();
    let own = [("volume", name.as_str())];
    samples.add("volume_robustness", &[own[0], ("robustness", status.robustness.as_str())], 1.0);
    samples.add("volume_attached", &own, flag(status.state == VolumeState::Attached && !status.maintenance));
    samples.add("volume_recovery_hold", &own, flag(condition::is_true(&status.conditions, CONDITION_RECOVERY_HOLD)));
    let engine = observed.engines.get(&addax_api::name::engine_name(&name)).and_then(|engine| engine.status.as_ref());
    let slow = observed
        .replicas
        .of_volume(&name)
        .filter(|replica| replica.is_slow(engine.and_then(|engine| engine.replica_modes.get(&replica.name_any()))));
    samples.add("volume_replicas_slow", &own, slow.count() as f64);
    samples.add("volume_replicas_desired", &own, f64::from(volume.spec.number_of_replicas));
    if let Some(config) = &status.config {
        samples.add("volume_size_bytes", &own, config.size as f64);
        samples.add("volume_used_bytes", &own, status.used_bytes as f64);
        samples.add("volume_replicas_in_sync", &own, config.in_sync.len() as f64);
    }
    let snapshots = observed.snapshots.of_volume(&name).filter_map(|snapshot| snapshot.status.as_ref());
    let usable: Vec<i64> = snapshots.filter(|status| status.ready).map(|status| status.allocated_bytes).collect();
    samples.add("volume_snapshots", &own, usable.len() as f64);
    samples.add("volume_snapshots_bytes", &own, usable.iter().sum::<i64>() as f64);
    let dropped = observed.snapshots.of_volume(&name).filter(|snapshot| snapshot.has_reported_drop());
    samples.add("volume_snapshots_dropped", &own, dropped.count() as f64);
    if let Some(backup) = &status.last_backup {
        samples.add("volume_backup_failing", &own, flag(!backup.error.is_empty()));
        if let Some(at) = &backup.at {
            samples.add("volume_last_backup_timestamp_seconds", &own, at.0.as_second() as f64);
        }
    }
    if let Some(restore) = status.restore.as_ref().filter(|_| volume.is_restoring() || volume.is_loading()) {
        samples.add("volume_restore_failing", &own, flag(!restore.error.is_empty()));
        if let Some(at) = restore.restored_at.as_ref().filter(|_| volume.spec.standby.is_some() && !restore.initialized)
        {
            samples.add("volume_standby_timestamp_seconds", &own, at.0.as_second() as f64);
        }
    }
    for (job, run) in &status.recurring_jobs {
        samples.add("recurring_job_failed", &[("job", job), own[0]], flag(run.phase == JobPhase::Failed));
    }
}

fn node_samples(node: &Node, samples: &mut Samples) {
    let name = node.name_any();
    let status = node.status.clone().unwrap_or_default();
    samples.add("node_ready", &[("node", &name)], flag(node.is_ready()));
    if condition::get(&status.conditions, CONDITION_STORAGE_REACHABLE).is_some() {
        let is_reachable = condition::is_true(&status.conditions, CONDITION_STORAGE_REACHABLE);
        samples.add("node_storage_reachable", &[("node", &name)], flag(is_reachable));
    }
    for (disk, status) in &status.disk_status {
        let own = [("node", name.as_str()), ("disk", disk.as_str())];
        samples.add("disk_ready", &own, flag(usable_disks(node).any(|usable| usable == disk)));
        // The status keeps the last values that the node has reported.
        if !node.is_ready() {
            continue;
        }
        samples.add("disk_snapshots_bytes", &own, status.storage_snapshots as f64);
        samples.add("disk_capacity_bytes", &own, status.storage_maximum as f64);
        samples.add("disk_available_bytes", &own, (status.storage_available + status.storage_trash_used) as f64);
        samples.add("disk_scheduled_bytes", &own, status.storage_scheduled as f64);
        if let Some(space) = &status.space {
            samples.add("disk_limit_bytes", &own, space.limit as f64);
            samples.add("disk_promised_bytes", &own, space.promised as f64);
            samples.add("disk_droppable_bytes", &own, space.droppable as f64);
            samples.add("disk_demand_bytes", &own, space.demand as f64);
        }
        samples.add("disk_trash_bytes", &own, status.storage_trash as f64);
        samples.add("disk_low_space", &own, flag(condition::is_true(&status.conditions, CONDITION_LOW_SPACE)));
        let errors = status.errors.clone().unwrap_or_default();
        for (kind, count) in errors.by_kind() {
            samples.add("disk_errors", &[own[0], own[1], ("kind", kind)], count as f64);
        }
        samples.add("disk_failing", &own, flag(errors.failing));
        samples.add("disk_damaged_lvols", &own, status.damaged.len() as f64);
    }
}

fn flag(holds: bool) -> f64 {
    if holds { 1.0 } else { 0.0 }
}
