//! Derives the report of `addax status` and of the web UI from the observed objects, without any I/O.
//!
//! *Invariants.* A cause is reported once. A node that is down stands for its disks, its API server and its volumes; a
//! disk stands for its volumes; a backup target stands for the jobs that use it. Volumes whose problem has no such cause
//! are grouped by problem, so the size of the report does not depend on their number. The most severe finding comes first.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use addax_api::auto_restore::WaitingClaim;
use addax_api::backing_image::COPY_PREFIX;
use addax_api::node::{
    CONDITION_DATA_PLANE_FAULT, CONDITION_IO_ERRORS, CONDITION_LOW_SPACE, CONDITION_METADATA_DAMAGED, CONDITION_READY,
    CONDITION_SYSTEM_DISK_FAULT, DiskStatus, REASON_UNWRITABLE,
};
use addax_api::reason::{DiskReason, NodeReason};
use addax_api::recurring_job::{self, JobPhase};
use addax_api::volume::{self, Robustness};
use addax_api::{
    BackupTarget, Condition, ConditionStatus, Node, Orphan, RecurringJob, Replica, ResourceExt, Setting, Snapshot,
    Volume, VolumeAttachment, VolumeStatus, backup_target, condition,
};
use addax_plan::backup_health::{DueRun, lock_problem, standby_problem, system_backup_problem};
use addax_plan::failover::is_isolated;
use addax_plan::recurring::{coverage, target_of};
use addax_plan::usability::{self, Component};
use addax_standalone::failover::Unusable;
use addax_standalone::member::EtcdState;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde::Serialize;

use super::rebuild_space;
use super::tolerance::{self, SinglePoint};
use crate::control_nodes::ControlNode;

/// Number of objects that a finding names.
pub(super) const EXAMPLES_MAX: usize = 3;
/// Number of characters that a finding quotes from an object's message.
const QUOTE_CHARS_MAX: usize = 400;
/// Number of clauses that a finding quotes from the message of a volume. The last ones contain the remedy.
const CLAUSES_MAX: usize = 6;
/// Time without the renewal of any lease after which no manager counts as running. It allows for differences between clocks.
const SILENCE_SECONDS_MAX: i64 = 120;
/// The consequence of an API that is unavailable or read-only.
const OUTAGE_EFFECT: &str = "Attached volumes can keep serving I/O, but nothing can be changed or fail over.";

/// A part of the installation in Kubernetes that is missing or being deleted.
#[derive(Clone, Debug)]
pub enum Removed {
    Namespace,
    /// A CustomResourceDefinition, by name.
    Definition(String),
    /// A CustomResourceDefinition that can be applied again, because all kinds that describe data are intact.
    Replaceable(String),
}

impl Removed {
    /// Returns the most serious of the removed CustomResourceDefinitions.
    pub(super) fn among(names: impl Iterator<Item = String>) -> Option<Self> {
        let classify = |name: String| match name.split('.').next() {
            Some("engines" | "instancemanagers" | "recurringjobs" | "supportbundles") => Self::Replaceable(name),
            _ => Self::Definition(name),
        };
        names.map(classify).min_by_key(|removed| matches!(removed, Self::Replaceable(_)))
    }
}

impl std::fmt::Display for Removed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Namespace => write!(f, "namespace {} is missing or being deleted", addax_api::NAMESPACE),
            Self::Definition(name) | Self::Replaceable(name) => {
                write!(f, "CustomResourceDefinition {name} is missing or being deleted")
            }
        }
    }
}

impl std::error::Error for Removed {}

/// What the command has read. A kind that it may not list is empty.
#[derive(Debug, Default)]
pub struct Observed {
    pub is_kubernetes: bool,
    pub removed: Option<Removed>,
    /// The nodes whose PodDisruptionBudget covers no ready guard pod.
    pub unguarded: Vec<String>,
    /// Empty if the API server of Kubernetes works.
    pub control_nodes: Vec<ControlNode>,
    /// Whether a cluster with one control node has nodes on other machines.
    pub has_other_machines: bool,
    /// The nodes on the machine of the only control node.
    pub colocated: Vec<String>,
    /// Why an API server that serves reads cannot store changes.
    pub write_error: Option<String>,
    /// Time since any manager renewed its lease.
    pub seconds_since_renewal: Option<i64>,
    /// Whether no lease was renewed while the command watched for longer than the interval of renewals.
    pub are_managers_silent: bool,
    /// Time at which the objects were listed.
    pub now: Timestamp,
    pub nodes: Vec<Node>,
    pub volumes: Vec<Volume>,
    pub replicas: Vec<Replica>,
    /// `None` if the attachments were not listed.
    pub attachments: Option<Vec<VolumeAttachment>>,
    /// `None` if the settings were not listed.
    pub settings: Option<Vec<Setting>>,
    /// The snapshots, without the bases of backups.
    pub snapshots: Vec<Snapshot>,
    pub orphans: Vec<Orphan>,
    /// The pods of the CSI driver and the cluster controller. `None` if they were not listed.
    pub pods: Option<Vec<Pod>>,
    pub targets: Vec<BackupTarget>,
    pub jobs: Vec<RecurringJob>,
    pub waiting_claims: Vec<WaitingClaim>,
    pub not_checked: Vec<String>,
}

impl Observed {
    /// Whether an API server works.
    pub fn has_api(&self) -> bool {
        self.control_nodes.is_empty() || self.control_nodes.iter().any(|node| node.is_ready)
    }
}

/// How urgent a finding is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Severity {
    /// Nothing has failed. Such a finding is a note.
    #[default]
    Ok,
    /// Something has failed or needs a decision.
    Warning,
    /// Volumes or the control plane are unavailable.
    Critical,
}

/// What a finding is about. Findings of one severity are listed in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Cause {
    NoApiServer,
    NoQuorum,
    NotInstalled,
    WritesRejected,
    NoManager,
    NoNodes,
    SystemDiskFault,
    NodeDown,
    NodeIsolated,
    DataPlaneDown,
    ApiServerDown,
    ComponentDown,
    DiskUnusable,
    NoUsableDisk,
    DiskFailing,
    DiskDamaged,
    DiskErrors,
    DiskNearlyFull,
    Volumes,
    ClaimsWithoutVolume,
    ClaimsWaiting,
    Orphans,
    BackupTargetUnavailable,
    ObjectLockFailing,
    SystemBackupFailing,
    RecurringJobFailing,
    DrainUnprotected,
    NotAVoter,
    ControlNodeCount,
    MixedVersions,
    DevicesUnconfirmed,
}

/// What is wrong with a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Problem {
    Faulted,
    RecoveryHold,
    Unusable,
    MountFailed,
    Unknown,
    Corrupted,
    HostDenied,
    Unsupported,
    Unschedulable,
    Degraded,
    Rebuilding,
    DeletionPending,
    DeletionStuck,
    CopyStuck,
    ExpansionBlocked,
    LoadingBlocked,
    RestoreFailed,
    BackupFailed,
    JobFailed,
    NeverBackedUp,
    BackupOverdue,
    StandbyBehind,
    SnapshotDropped,
    Loading,
}

impl Problem {
    fn severity(self) -> Severity {
        match self {
            Self::Faulted | Self::RecoveryHold | Self::Unusable | Self::MountFailed => Severity::Critical,
            Self::Loading => Severity::Ok,
            _ => Severity::Warning,
        }
    }

    /// Completes the sentence "The volume is ...".
    fn as_str(self) -> &'static str {
        match self {
            Self::Faulted => "faulted",
            Self::RecoveryHold => "on recovery hold",
            Self::Unusable => "unable to serve I/O",
            Self::MountFailed => "failing the I/O of workloads",
            Self::DeletionStuck => "unable to finish deleting a replica, a snapshot or the volume itself",
            Self::CopyStuck => "stuck in a copy",
            Self::Unknown => "in an unknown state",
            Self::Corrupted => "affected by data corruption",
            Self::HostDenied => "closed to a host",
            Self::Unsupported => "not supported by the data plane",
            Self::Unschedulable => "unschedulable",
            Self::Degraded => "degraded",
            Self::Rebuilding => "being rebuilt",
            Self::DeletionPending => "pending deletion",
            Self::ExpansionBlocked => "waiting for space to expand",
            Self::LoadingBlocked => "waiting for data from a source that cannot be read",
            Self::Loading => "still copying data from a backup or an imported disk",
            Self::RestoreFailed => "affected by a restore error",
            Self::BackupFailed => "affected by a failed backup",
            Self::JobFailed => "affected by a failed recurring job",
            Self::NeverBackedUp => "overdue for a first backup",
            Self::BackupOverdue => "overdue for a scheduled backup",
            Self::StandbyBehind => "on standby and falling behind",
            Self::SnapshotDropped => "affected by a dropped snapshot",
        }
    }

    /// The message in the volume's status that explains the problem.
    fn explanation(self, status: &VolumeStatus) -> Option<&str> {
        let type_ = match self {
            Self::Faulted | Self::Unusable | Self::Degraded => volume::CONDITION_REDUNDANT,
            Self::MountFailed => volume::CONDITION_USABLE,
            Self::RecoveryHold => volume::CONDITION_RECOVERY_HOLD,
            Self::Unknown | Self::Unsupported => volume::CONDITION_ENGINE_READY,
            Self::Corrupted => volume::CONDITION_INTACT,
            Self::HostDenied => volume::CONDITION_ACCESSIBLE,
            Self::Unschedulable => volume::CONDITION_SCHEDULED,
            Self::Rebuilding => volume::CONDITION_REBUILDING,
            Self::DeletionPending => volume::CONDITION_DELETION_BLOCKED,
            Self::ExpansionBlocked => volume::CONDITION_EXPANDED,
            Self::LoadingBlocked | Self::RestoreFailed => return Some(&status.restore.as_ref()?.error),
            Self::BackupFailed => return Some(&status.last_backup.as_ref()?.error),
            Self::JobFailed
            | Self::SnapshotDropped
            | Self::Loading
            | Self::DeletionStuck
            | Self::CopyStuck
            | Self::NeverBackedUp
            | Self::BackupOverdue
            | Self::StandbyBehind => {
                return None;
            }
        };
        Some(&condition::get(&status.conditions, type_)?.message)
    }

    /// The message that says when a missing replica is rebuilt, or how to continue without the lost ones.
    fn outlook(self, volume: &Volume) -> Option<&str> {
        match self {
            Self::Faulted | Self::Unusable => usability::unusable(volume),
            Self::Degraded => {
                Some(&condition::get(&volume.status.as_ref()?.conditions, volume::CONDITION_REBUILDING)?.message)
            }
            _ => None,
        }
    }

    fn next(self, name: &str) -> String {
        match self {
            Self::Faulted | Self::Unusable => {
                "Bring back the nodes and disks of the in-sync replicas. The volume then recovers by itself.".to_owned()
            }
            Self::MountFailed => {
                "Delete the pods that use the claim on that node, so that it is mounted again. On a plain host, stop the \
                 processes that use the mount, and mount it again.".to_owned()
            }
            Self::RecoveryHold => {
                format!("Start all nodes that have a replica, and run `addax volume recover {name}`.")
            }
            Self::Unschedulable => format!(
                "Add a disk with `addax disk create`, free space, or run `addax volume set {name} --replicas COUNT`."
            ),
            Self::ExpansionBlocked => "Add a disk with `addax disk create`, or delete snapshots or volumes.".to_owned(),
            Self::BackupFailed => format!("Correct the cause, and run `addax backup create {name}`."),
            Self::Degraded | Self::HostDenied | Self::Unsupported | Self::Corrupted => {
                format!("Follow the steps above. `addax volume show {name}` shows the result.")
            }
            Self::Rebuilding | Self::Loading => format!("Wait. `addax volume show {name}` shows the progress."),
            Self::DeletionPending => {
                format!(
                    "Detach the volume. Then `addax volume keep {name}` keeps it, and `addax volume rm {name}` deletes it."
                )
            }
            Self::SnapshotDropped => format!(
                "Run `addax snapshot list {name}`, and delete the dropped snapshots. To keep future ones, add a disk or make \
                 them guaranteed."
            ),
            _ => {
                format!("Correct the cause. Addax retries by itself, and `addax volume show {name}` shows the result.")
            }
        }
    }
}

/// A set of volumes, of which only the first few are named.
#[derive(Debug, Default, Serialize)]
pub struct Affected {
    pub count: usize,
    pub examples: Vec<String>,
    /// The PersistentVolumeClaims of the examples that have one, as `namespace/name`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub claims: BTreeMap<String, String>,
}

fn has_failed_mount(status: &VolumeStatus) -> bool {
    condition::get(&status.conditions, volume::CONDITION_USABLE)
        .is_some_and(|found| found.reason == usability::REASON_MOUNT_FAILED)
}

fn claim(volume: &Volume) -> Option<&String> {
    Some(&volume.status.as_ref()?.kubernetes.as_ref()?.persistent_volume_claim).filter(|claim| !claim.is_empty())
}

/// Returns the details that quote a message about a volume: one sentence for each clause, so that no remedy is cut off.
fn explain(volume: &Volume, message: &str) -> Vec<String> {
    let mut clauses: Vec<String> = message.split("; ").filter(|clause| !clause.is_empty()).map(quote).collect();
    if clauses.len() > CLAUSES_MAX {
        clauses.drain(1..=clauses.len() - CLAUSES_MAX);
    }
    for (index, clause) in clauses.iter_mut().enumerate() {
        if index == 0 {
            *clause = format!("{}: {clause}", claim(volume).cloned().unwrap_or_else(|| volume.name_any()));
        } else if let Some(initial) = clause.get_mut(..1) {
            initial.make_ascii_uppercase();
        }
    }
    clauses
}

impl Affected {
    pub(super) fn add(&mut self, name: String) {
        self.count += 1;
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(name);
        }
    }

    pub(super) fn add_volume(&mut self, volume: &Volume) {
        if let Some(claim) = claim(volume).filter(|_| self.examples.len() < EXAMPLES_MAX) {
            self.claims.insert(volume.name_any(), claim.clone());
        }
        self.add(volume.name_any());
    }

    /// Returns the examples, each with its claim.
    pub(super) fn names(&self) -> String {
        let name =
            |name: &String| self.claims.get(name).map_or_else(|| name.clone(), |claim| format!("{claim} ({name})"));
        self.examples.iter().map(name).collect::<Vec<_>>().join(", ")
    }

    /// Returns a sentence such as "5 volumes are degraded: a, b, c and 2 more."
    fn sentence(&self, state: &str) -> String {
        let subject = if self.count == 1 { "volume is" } else { "volumes are" };
        let more = self.count - self.examples.len();
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        format!("{} {subject} {state}: {}{more}.", self.count, self.names())
    }
}

/// One cause, with its consequences.
#[derive(Debug, Serialize)]
pub struct Finding {
    pub severity: Severity,
    pub cause: Cause,
    /// The node, `NODE/DISK`, backup target or recurring job. Empty if the finding is not about one of them.
    pub object: String,
    pub message: String,
    /// The consequences and explanations, as sentences.
    pub details: Vec<String>,
    pub volumes: BTreeMap<Problem, Affected>,
    pub next: String,
    /// How the first volume that cannot be used continues if the node or disk never returns. It ends the details.
    #[serde(skip)]
    way_out: Vec<String>,
}

impl Finding {
    fn new(severity: Severity, cause: Cause, object: &str, message: String, next: String) -> Self {
        Self {
            severity,
            cause,
            object: object.to_owned(),
            message,
            details: Vec::new(),
            volumes: BTreeMap::new(),
            next,
            way_out: Vec::new(),
        }
    }

    fn affects(&mut self, problem: Problem, volume: &Volume) {
        self.severity = self.severity.max(problem.severity());
        self.volumes.entry(problem).or_default().add_volume(volume);
    }
}

/// How many objects of a kind are in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Count {
    pub ok: usize,
    pub total: usize,
}

impl Count {
    fn of(states: impl Iterator<Item = bool>) -> Self {
        states.fold(Self::default(), |count, is_ok| Self { ok: count.ok + usize::from(is_ok), total: count.total + 1 })
    }
}

/// The result of `addax status`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// The highest severity of a finding.
    pub health: Severity,
    pub api_servers: Count,
    pub nodes: Count,
    pub disks: Count,
    pub volumes: Count,
    /// The machines whose loss the cluster would not survive now. `None` if that is unknown.
    pub single_points_of_failure: Option<Vec<SinglePoint>>,
    /// The nodes whose replicas the other nodes could not rebuild for lack of space.
    pub nodes_without_rebuild_space: Vec<String>,
    /// The volumes without a backup job, and the jobs without a volume.
    #[serde(flatten)]
    pub coverage: coverage::Gaps,
    pub findings: Vec<Finding>,
    /// The kinds that the caller may not list.
    pub not_checked: Vec<String>,
}

impl Report {
    /// Examines the observed objects.
    pub fn of(observed: &Observed) -> Self {
        let outage = outage(observed);
        // During an outage, no manager updates the objects, so they prove nothing.
        let is_current = outage.is_none();
        let mut findings = outage.map_or_else(|| findings(observed), |outage| vec![outage]);
        findings.extend(unprotected_drains(observed).filter(|_| is_current));
        findings.sort_by_key(|finding| (std::cmp::Reverse(finding.severity), finding.cause));
        let nodes = observed.nodes.iter().filter(|_| is_current);
        let is_disk_ready = |node: &Node, disk: &String| usability::usable_disks(node).any(|usable| usable == disk);
        let is_healthy = |(volume, status): (&Volume, &VolumeStatus)| {
            status.robustness == Robustness::Healthy && !usability::denies_host(volume) && !has_failed_mount(status)
        };
        let volumes = statuses(observed).filter(|_| is_current);
        Self {
            health: findings.first().map_or(Severity::Ok, |finding| finding.severity),
            api_servers: Count::of(observed.control_nodes.iter().map(|node| node.is_ready)),
            nodes: Count::of(nodes.clone().map(is_ready)),
            disks: Count::of(nodes.flat_map(|node| disks(node).map(move |(disk, _)| is_disk_ready(node, disk)))),
            volumes: Count::of(volumes.map(is_healthy)),
            single_points_of_failure: tolerance::single_points(observed).filter(|_| is_current),
            nodes_without_rebuild_space: if is_current {
                rebuild_space::nodes_without_space(observed)
            } else {
                Vec::new()
            },
            coverage: match is_current && observed.not_checked.is_empty() {
                true => coverage::Cluster { jobs: &observed.jobs, volumes: &observed.volumes }.gaps(),
                false => coverage::Gaps::default(),
            },
            findings,
            not_checked: observed.not_checked.clone(),
        }
    }

    /// Returns the findings that affect the observed volumes.
    pub fn into_volume_findings(self) -> Vec<Finding> {
        let is_relevant = |finding: &Finding| {
            !finding.volumes.is_empty() || matches!(finding.cause, Cause::NoManager | Cause::WritesRejected)
        };
        self.findings.into_iter().filter(is_relevant).collect()
    }
}

fn conditions(node: &Node) -> &[Condition] {
    node.status.as_ref().map_or(&[], |status| &status.conditions)
}

pub(super) fn is_ready(node: &Node) -> bool {
    condition::is_true(conditions(node), CONDITION_READY)
}

pub(super) fn disks(node: &Node) -> impl Iterator<Item = (&String, &DiskStatus)> {
    node.status.iter().flat_map(|status| &status.disk_status)
}

/// The volumes that have a status and are not being erased.
pub(super) fn statuses(observed: &Observed) -> impl Iterator<Item = (&Volume, &VolumeStatus)> {
    let kept = observed.volumes.iter().filter(|volume| !volume.is_being_erased());
    kept.filter_map(|volume| Some((volume, volume.status.as_ref()?)))
}

fn unmet<'a>(conditions: &'a [Condition], type_: &str) -> Option<&'a Condition> {
    condition::get(conditions, type_).filter(|found| found.status == ConditionStatus::False)
}

/// Turns a message of another component into the end of a sentence of bounded length.
fn quote(message: &str) -> String {
    let message = addax_api::redact::text(message);
    let start: String = message.chars().take(QUOTE_CHARS_MAX).collect();
    if start.len() < message.len() { format!("{start}...") } else { format!("{}.", start.trim_end_matches('.')) }
}

/// Reports the bound claims whose volume has been removed.
fn of_claims_without_volume(observed: &Observed) -> Option<Finding> {
    let lost = usability::claims_without_volume(&observed.nodes);
    let (_, volume) = lost.first_key_value()?;
    let claims = quote(&lost.keys().map(|claim| claim.as_str()).collect::<Vec<_>>().join(", "));
    let message = format!("These claims are bound, but their volumes do not exist: {claims}");
    let next = format!(
        "Run `addax trash restore {volume}` while the volume is in the trash. Otherwise, delete the claim, and restore it with `addax backup restore`."
    );
    Some(Finding::new(Severity::Critical, Cause::ClaimsWithoutVolume, "", message, next))
}

/// Reports the claims that wait for an automatic restore, with the reason and the remedy of the first one.
fn of_waiting_claims(claims: &[WaitingClaim]) -> Option<Finding> {
    let first = claims.first()?;
    let names: Vec<&str> = claims.iter().take(EXAMPLES_MAX).map(|waiting| waiting.claim.as_str()).collect();
    let more =
        if claims.len() > names.len() { format!(" and {} more", claims.len() - names.len()) } else { String::new() };
    let subject = if claims.len() == 1 { "claim is" } else { "claims are" };
    let message = format!("{} {subject} waiting for an automatic restore: {}{more}.", claims.len(), names.join(", "));
    let mut finding = Finding::new(Severity::Warning, Cause::ClaimsWaiting, "", message, quote(&first.remedy));
    finding.next.get_mut(..1).into_iter().for_each(str::make_ascii_uppercase);
    let mut reasons = BTreeSet::new();
    let examples = claims.iter().filter(|waiting| reasons.insert(&waiting.reason)).take(EXAMPLES_MAX);
    finding.details.extend(examples.map(|waiting| format!("{} {}", waiting.claim, quote(&waiting.reason))));
    Some(finding)
}

/// Reports the nodes of Kubernetes whose drain would not wait for their volumes.
fn unprotected_drains(observed: &Observed) -> Option<Finding> {
    let nodes =
        observed.nodes.iter().filter(|node| is_ready(node) && node.kubernetes().is_some_and(|seen| !seen.deleted));
    let names: Vec<String> =
        nodes.map(ResourceExt::name_any).filter(|name| observed.unguarded.contains(name)).collect();
    let first = names.first()?;
    let message = format!(
        "A drain would not wait for the volumes of nodes without a ready guard pod: {}",
        quote(&names.join(", "))
    );
    let next = format!(
        "Run `kubectl -n addax-system describe pod addax-guard-{first}`. If the pod is missing, read the log of \
         addax-cluster-controller."
    );
    Some(Finding::new(Severity::Warning, Cause::DrainUnprotected, "", message, next))
}

/// The finding that makes all others unknowable, if there is one.
fn outage(observed: &Observed) -> Option<Finding> {
    if let Some(removed) = &observed.removed {
        let message = format!("The {removed}.");
        let next = match removed {
            Removed::Replaceable(_) => {
                "Run `kubectl apply --server-side --force-conflicts -f deploy/crds` with the files of the installed \
                 release. Do not delete any other object."
            }
            Removed::Namespace | Removed::Definition(_) => {
                "Check that the kubeconfig selects the right cluster. After a deletion, first stop Addax with \
                 `helm uninstall`, because running managers erase the data of deleted objects. Then follow \"Deleting \
                 the namespace or the CRDs\" in docs/limits/volumes.md."
            }
        };
        return Some(Finding::new(Severity::Critical, Cause::NotInstalled, "", message, next.to_owned()));
    }
    if let Some(error) = &observed.write_error {
        let message = format!("The API rejects writes: {}", quote(error));
        let next = match observed.is_kubernetes {
            true => "Check the quota, the alarms and the disks of the etcd cluster of Kubernetes.",
            false => {
                "Free space on the system disks of the control nodes, or repair those disks and run `addax restart` there. \
                 If etcd stays above its quota, delete large API objects."
            }
        };
        let finding = Finding::new(Severity::Critical, Cause::WritesRejected, "", message, next.to_owned());
        return Some(Finding { details: vec![OUTAGE_EFFECT.to_owned()], ..finding });
    }
    if observed.has_api() {
        let is_silent = observed.seconds_since_renewal.is_some_and(|seconds| seconds > SILENCE_SECONDS_MAX);
        let is_silent = is_silent || observed.are_managers_silent;
        let message = "No manager renews its lease, so the state of nodes and volumes is unknown.";
        let start = if observed.is_kubernetes { "Check the addax-manager pods" } else { "Run `addax up` on the nodes" };
        let next = format!("{start}. If the managers are running, correct this machine's clock.");
        return (is_silent && !observed.nodes.is_empty())
            .then(|| Finding::new(Severity::Critical, Cause::NoManager, "", message.to_owned(), next));
    }
    let responds = observed.control_nodes.iter().any(|node| matches!(node.problem, Some(Unusable::NotReady(_))));
    let (cause, message) = match responds && !observed.is_kubernetes {
        true => (Cause::NoQuorum, "The control plane has lost its quorum."),
        false => (Cause::NoApiServer, "No API server is available."),
    };
    let next = match observed.is_kubernetes {
        true => "Check the control plane of Kubernetes, and its address in the kubeconfig.",
        false => {
            "Check the network, and start the control nodes with `addax up`. As a last resort, if half of them or more are \
             permanently lost, see `addax control-plane recover --help`."
        }
    };
    let mut finding = Finding::new(Severity::Critical, cause, "", message.to_owned(), next.to_owned());
    finding.details.push(OUTAGE_EFFECT.to_owned());
    let problem = |node: &ControlNode| Some(format!("{}: {}", node.server, quote(&node.problem.as_ref()?.to_string())));
    finding.details.extend(observed.control_nodes.iter().filter_map(problem));
    Some(finding)
}

fn findings(observed: &Observed) -> Vec<Finding> {
    // The findings about nodes and disks, by their object.
    let mut places: BTreeMap<String, Finding> =
        observed.nodes.iter().flat_map(of_node).map(|finding| (finding.object.clone(), finding)).collect();
    let mut findings = of_control_plane(observed, &mut places);
    let unexplained = of_volumes(observed, &mut places);
    findings.extend(of_stuck_operations(observed, &mut places));
    findings.extend(of_storage(observed));
    findings.extend(of_components(observed));
    let mut backups = of_backups_and_jobs(observed);
    let outdated = of_outdated_volumes(observed, &mut backups);
    for mut finding in places.into_values().chain(backups) {
        let sentence = |(problem, volumes): (&Problem, &Affected)| {
            volumes.sentence(&format!("{} because of it", problem.as_str()))
        };
        finding.details.extend(finding.volumes.iter().map(sentence));
        finding.details.append(&mut finding.way_out);
        findings.push(finding);
    }
    findings
        .into_iter()
        .chain(unexplained)
        .chain(outdated)
        .chain(of_dropped_snapshots(observed))
        .chain(observed.targets.iter().filter_map(|target| of_locks(target, observed.now)))
        .chain(observed.targets.iter().filter_map(of_system_backups))
        .chain(of_media(observed))
        .chain(observed.nodes.iter().filter_map(of_system_disk))
        .chain(of_claims_without_volume(observed))
        .chain(of_waiting_claims(&observed.waiting_claims))
        .chain(observed.nodes.iter().filter(|node| is_ready(node)).filter_map(of_new_devices))
        .chain(of_orphans(observed))
        .chain(of_versions(observed))
        .collect()
}

/// Reports a cluster that cannot store a new volume on any disk.
fn of_storage(observed: &Observed) -> Option<Finding> {
    if observed.not_checked.iter().any(|kind| kind == "nodes") {
        return None;
    }
    let accepts_replicas = |node: &Node| {
        let is_enabled = |disk: &String| node.spec.disks.get(disk).is_none_or(|spec| spec.allow_scheduling);
        node.spec.allow_scheduling && usability::usable_disks(node).any(is_enabled)
    };
    let (severity, cause, message, next) = if observed.nodes.is_empty() {
        let next = match observed.is_kubernetes {
            true => "Check that the chart value `nodes.selector` matches a node, and that the addax-manager pods run.",
            false => "Run `addax up`, or add a node with `addax join-token NODE`.",
        };
        (Severity::Critical, Cause::NoNodes, "The cluster has no nodes, so it cannot store volumes.", next)
    } else if observed.nodes.iter().flat_map(usability::usable_disks).next().is_none() {
        let message = "The cluster has no usable disk, so it cannot store volumes.";
        (
            Severity::Critical,
            Cause::NoUsableDisk,
            message,
            "Add a disk with `addax disk create NODE DISK --block PATH`.",
        )
    } else if !observed.nodes.iter().any(accepts_replicas) {
        let message = "Scheduling is disabled for every usable disk, so no volume can be created or rebuilt.";
        let next = "Run `addax disk enable NODE DISK`, or enable its node. `addax disk ls` lists the disks.";
        (Severity::Warning, Cause::NoUsableDisk, message, next)
    } else {
        return None;
    };
    Some(Finding::new(severity, cause, "", message.to_owned(), next.to_owned()))
}

/// Returns one finding for each component of the chart that lacks a ready pod.
fn of_components(observed: &Observed) -> Vec<Finding> {
    let mut missing =
        observed.pods.as_ref().map(|pods| usability::components(&observed.nodes, pods)).unwrap_or_default();
    missing.retain(|found| !found.is_ready);
    let describe = |same: &[usability::Readiness]| {
        let name = same.first()?.component.as_str();
        let nodes = quote(&same.iter().map(|found| found.node.as_str()).collect::<Vec<_>>().join(", "));
        let (severity, message) = match same.first()?.component {
            Component::CsiController => (
                Severity::Critical,
                "The CSI controller is down, so no claim can be provisioned or attached.".to_owned(),
            ),
            Component::ClusterController => (
                Severity::Warning,
                "The cluster controller is down, so backups, restores and new nodes wait.".to_owned(),
            ),
            Component::CsiNode => {
                (Severity::Warning, format!("Pods cannot mount volumes on nodes whose CSI plugin is down: {nodes}"))
            }
            Component::Initiator => {
                (Severity::Warning, format!("The userspace initiator and the relays are down on these nodes: {nodes}"))
            }
        };
        let next = format!(
            "Run `kubectl -n addax-system describe pods -l app.kubernetes.io/name={name}`, and correct the cause. If there \
             is no pod, run `helm upgrade`."
        );
        Some(Finding::new(severity, Cause::ComponentDown, name, message, next))
    };
    missing.chunk_by(|one, other| one.component == other.component).filter_map(describe).collect()
}

/// One finding about the node, or else those about its disks.
fn of_node(node: &Node) -> Vec<Finding> {
    let name = node.name_any();
    let whole = |cause, message, next| vec![Finding::new(Severity::Warning, cause, &name, message, next)];
    if !is_ready(node) {
        let ready = condition::get(conditions(node), CONDITION_READY);
        let why = quote(ready.map_or("its manager has not reported yet", |ready| &ready.message));
        let start = match node.kubernetes() {
            Some(_) => "Check the machine and its Addax pods.",
            None => "Start the machine, and run `addax up` on it.",
        };
        let next = match ready.is_some_and(|ready| ready.reason == NodeReason::ManagerDown) {
            true => format!("{start} If it is permanently lost, run `addax node rm {name}`."),
            // A detachment waits for the agent for as long as the node's manager renews its lease.
            false if ready.is_some_and(|ready| ready.reason == NodeReason::AgentDown) => format!(
                "{start} If a hung disk keeps its agent from restarting, reset the machine, or power it off and attach \
                 its volumes to other nodes."
            ),
            false => start.to_owned(),
        };
        return whole(Cause::NodeDown, format!("Node {name} is down: {why}"), next);
    }
    let lacks_data_plane = |(_, disk): (&String, &DiskStatus)| {
        unmet(&disk.conditions, CONDITION_READY).is_some_and(|ready| ready.reason == DiskReason::DataPlaneDown)
    };
    let fault = condition::get(conditions(node), CONDITION_DATA_PLANE_FAULT);
    if fault.is_some() || disks(node).any(lacks_data_plane) {
        let next = format!("Run `addax doctor` on {name}, and correct what it reports. The agent retries by itself.");
        let message = match fault {
            Some(fault) => format!("The data plane of node {name} cannot start: {}", quote(&fault.message)),
            None => format!("The data plane of node {name} is not running."),
        };
        return whole(Cause::DataPlaneDown, message, next);
    }
    let mut findings: Vec<Finding> = disks(node).filter_map(|(disk, status)| of_disk(&name, disk, status)).collect();
    if is_isolated(node) {
        let message = format!("Node {name} is isolated: most other nodes do not reach its data plane.");
        let network = node.status.as_ref().and_then(|status| status.storage_network.as_ref());
        let address = network.map_or("its data plane", |network| network.address.as_str());
        let next =
            format!("Check that it is running. Then check its cables, its MTU, and the firewalls for {address}.");
        findings.extend(whole(Cause::NodeIsolated, message, next));
    }
    findings
}

/// Notes the devices that a disk selector adds only after a confirmation.
fn of_new_devices(node: &Node) -> Option<Finding> {
    let name = node.name_any();
    let selectors = node.status.iter().flat_map(|status| status.disk_selectors.values());
    let waiting: Vec<_> = selectors.flat_map(|selector| selector.unconfirmed(&name)).collect();
    let ((device, command), others) = waiting.split_first()?;
    let message = format!("Device {} of node {name} matches a disk selector, but needs a confirmation.", device.path);
    let next = format!("To add it, run `{command}`.");
    let more = (!others.is_empty()).then(|| format!("`addax disk ls --node {name}` lists {} more.", others.len()));
    let finding = Finding::new(Severity::Ok, Cause::DevicesUnconfirmed, &name, message, next);
    Some(Finding { details: more.into_iter().collect(), ..finding })
}

fn of_system_disk(node: &Node) -> Option<Finding> {
    let fault = condition::get(conditions(node), CONDITION_SYSTEM_DISK_FAULT)?;
    let name = node.name_any();
    let next = match fault.reason == REASON_UNWRITABLE {
        true => {
            "Check the node's kernel log and free space. Move or detach its volumes before you restart it for a repair. \
             If that does not finish, power the machine off first."
        }
        false => {
            "Delete files on that file system, or enlarge it. If it holds a disk file, deleting volumes also frees space."
        }
    };
    let message = format!("The system disk of node {name} has a fault: {}", quote(&fault.message));
    Some(Finding::new(Severity::Warning, Cause::SystemDiskFault, &name, message, next.to_owned()))
}

fn of_disk(node: &str, disk: &str, status: &DiskStatus) -> Option<Finding> {
    let object = format!("{node}/{disk}");
    if let Some(failure) = status.failure() {
        // An operator has asked for a release, so it matters only if volumes depend on the disk.
        let severity = if failure.reason == DiskReason::Released { Severity::Ok } else { Severity::Warning };
        let message = format!("Disk {object} is not ready ({}): {}", failure.reason, quote(&failure.message));
        let replace = format!(
            "If it is permanently lost, run `addax disk remove {node} {disk} --force`, and add a disk with `addax disk create`."
        );
        let next = match DiskReason::parse(&failure.reason) {
            Some(DiskReason::Released) => {
                "Add it to a node with `addax disk import NODE DISK --block PATH`.".to_owned()
            }
            _ if status.disk_uuid.is_empty() && status.scheduled_replicas.is_empty() => {
                format!("Correct the device, or remove its entry with `addax disk remove {node} {disk}`.")
            }
            Some(DiskReason::DeviceMissing | DiskReason::DeviceChanged | DiskReason::DiskChanged) => {
                format!("Reconnect the device, or give its new path to `addax disk set-path {node} {disk}`. {replace}")
            }
            Some(DiskReason::Corrupted) => {
                format!(
                    "If a volume needs it, follow \"A disk does not load\" in docs/recovery/damaged-disk.md. {replace}"
                )
            }
            Some(DiskReason::DeviceUnlinked | DiskReason::DeviceReplaced | DiskReason::DeviceReadOnly) => {
                replace_readable(node, disk)
            }
            _ => format!("Restore the device. {replace}"),
        };
        return Some(Finding::new(severity, Cause::DiskUnusable, &object, message, next));
    }
    let low =
        condition::get(&status.conditions, CONDITION_LOW_SPACE).filter(|low| low.status == ConditionStatus::True)?;
    let message = format!("Disk {object} is low on space: {}", quote(&low.message));
    let next = "Add a disk with `addax disk create`, or delete snapshots or volumes.".to_owned();
    Some(Finding::new(Severity::Warning, Cause::DiskNearlyFull, &object, message, next))
}

/// The remedy for a disk that must be replaced, and whose data can still be read.
fn replace_readable(node: &str, disk: &str) -> String {
    format!("Add a disk with `addax disk create`, and move the replicas with `addax disk evict {node} {disk}`.")
}

/// Returns the findings about the I/O errors and damaged lvols of the disks that are in use.
fn of_media(observed: &Observed) -> Vec<Finding> {
    let mut findings = Vec::new();
    for node in observed.nodes.iter().filter(|node| is_ready(node)) {
        let name = node.name_any();
        for (disk, status) in disks(node).filter(|(_, status)| status.failure().is_none()) {
            let errors = match status.errors.as_ref().is_some_and(|errors| errors.failing) {
                true => (CONDITION_IO_ERRORS, Severity::Warning, Cause::DiskFailing),
                false => (CONDITION_IO_ERRORS, Severity::Ok, Cause::DiskErrors),
            };
            for (type_, severity, cause) in
                [errors, (CONDITION_METADATA_DAMAGED, Severity::Warning, Cause::DiskDamaged)]
            {
                let Some(found) = condition::get(&status.conditions, type_) else { continue };
                let object = format!("{name}/{disk}");
                let message = format!("Disk {object}: {}", quote(&found.message));
                let next = match cause {
                    Cause::DiskFailing => replace_readable(&name, disk),
                    Cause::DiskDamaged => {
                        format!(
                            "Wait until its volumes are healthy, and run `addax disk delete-damaged {name} {disk}`."
                        )
                    }
                    _ => format!("Check the drive and its cable, and run `addax disk clear-errors {name} {disk}`."),
                };
                findings.push(Finding::new(severity, cause, &object, message, next));
            }
        }
    }
    findings
}

/// Returns the findings about control nodes, except for those that a finding in `places` explains.
fn of_control_plane(observed: &Observed, places: &mut BTreeMap<String, Finding>) -> Vec<Finding> {
    let is_voter = |node: &ControlNode| node.etcd.is_none_or(|state| state == EtcdState::Voter);
    let voters = Count::of(observed.control_nodes.iter().filter(|node| is_voter(node)).map(|node| node.is_ready));
    let mut findings = Vec::new();
    for node in observed.control_nodes.iter().filter(|node| !node.is_ready || !is_voter(node)) {
        let name = node.name.as_deref().unwrap_or(&node.server);
        let detail = format!(
            "{} of {} control nodes work, and the control plane needs {}.",
            voters.ok,
            voters.total,
            voters.total / 2 + 1
        );
        if node.problem == Some(Unusable::Departed) {
            let message = format!("Control node {name} has left for a control plane of its own.");
            let next = format!(
                "Run `addax down` on {name}, and `addax node rm {name}` here. To add it again, use \
                 `addax join-token {name} --control-plane`."
            );
            let finding = Finding::new(Severity::Warning, Cause::ApiServerDown, name, message, next);
            // This replaces the finding that the node is down, whose remedy does not apply.
            places.insert(name.to_owned(), Finding { details: vec![detail], ..finding });
            continue;
        }
        if let Some(down) =
            places.get_mut(name).filter(|found| matches!(found.cause, Cause::NodeDown | Cause::NodeIsolated))
        {
            down.details.push(format!("Its API server is affected too. {detail}"));
            continue;
        }
        let (cause, message) = match node.problem.as_ref().filter(|_| is_voter(node)) {
            Some(why) => {
                (Cause::ApiServerDown, format!("The API server of {name} is unavailable: {}", quote(&why.to_string())))
            }
            None => {
                (Cause::NotAVoter, format!("Control node {name} has not finished joining, and is not a voter in etcd."))
            }
        };
        let next = format!("Run `addax up` on {name}, and read log/apiserver.log and log/etcd.log in its directory.");
        findings.push(Finding { details: vec![detail], ..Finding::new(Severity::Warning, cause, name, message, next) });
    }
    let (severity, message) = match voters.total {
        // A join that is in progress changes the number.
        total if total < observed.control_nodes.len() => return findings,
        1 if observed.has_other_machines => (
            Severity::Ok,
            "The cluster has one control node. While it is down, nothing can be changed or fail over.".to_owned(),
        ),
        2 => (Severity::Warning, "The cluster has two control nodes, and needs both of them.".to_owned()),
        total if total > 2 && total.is_multiple_of(2) => (
            Severity::Ok,
            format!("The cluster has {total} control nodes, which tolerate no more failures than {}.", total - 1),
        ),
        _ => return findings,
    };
    let next = "Use three or five control nodes. `addax join-token NODE --control-plane` adds one.".to_owned();
    findings.push(Finding::new(severity, Cause::ControlNodeCount, "", message, next));
    findings
}

/// The most important problem that a lost replica or engine can cause.
fn replica_problem(status: &VolumeStatus) -> Option<Problem> {
    match status.robustness {
        _ if condition::is_true(&status.conditions, volume::CONDITION_RECOVERY_HOLD) => Some(Problem::RecoveryHold),
        Robustness::Faulted => Some(Problem::Faulted),
        // A volume has no health until it has been created.
        Robustness::Unknown if status.config.is_some() => Some(Problem::Unknown),
        Robustness::Degraded
            if unmet(&status.conditions, volume::CONDITION_USABLE).is_some() && !has_failed_mount(status) =>
        {
            Some(Problem::Unusable)
        }
        Robustness::Degraded if condition::is_true(&status.conditions, volume::CONDITION_REBUILDING) => {
            Some(Problem::Rebuilding)
        }
        Robustness::Degraded => Some(Problem::Degraded),
        Robustness::Healthy | Robustness::Unknown => None,
    }
}

/// The keys of the findings in `places` that explain a volume's problem.
fn causes(
    problem: Problem,
    status: &VolumeStatus,
    replicas: &[&Replica],
    places: &BTreeMap<String, Finding>,
) -> BTreeSet<String> {
    let mut causes = BTreeSet::new();
    if problem == Problem::Unknown && places.contains_key(&status.current_node_id) {
        causes.insert(status.current_node_id.clone());
    }
    for replica in replicas {
        let is_in_sync = status.config.as_ref().is_none_or(|config| config.is_in_sync(&replica.name_any()));
        // The return of a stale replica does not help a faulted volume.
        if matches!(problem, Problem::Faulted | Problem::Unusable) && !is_in_sync {
            continue;
        }
        let lacked_space =
            !is_in_sync && replica.spec.last_failure.as_ref().is_some_and(|failure| failure.out_of_space);
        let explains =
            |key: &String| places.get(key).is_some_and(|found| found.cause != Cause::DiskNearlyFull || lacked_space);
        let keys = [format!("{}/{}", replica.spec.node_id, replica.spec.disk_id), replica.spec.node_id.clone()];
        causes.extend(keys.into_iter().find(explains));
    }
    causes
}

/// The keys of the findings about nodes that are down, if the volume has more replicas than there are other nodes.
fn missing_nodes(observed: &Observed, volume: &Volume, places: &BTreeMap<String, Finding>) -> BTreeSet<String> {
    let down = places.values().filter(|finding| matches!(finding.cause, Cause::NodeDown | Cause::DataPlaneDown));
    let witnesses = || observed.nodes.iter().filter(|node| node.is_witness());
    let down = down.filter(|finding| witnesses().all(|node| node.name_any() != finding.object));
    let total = observed.nodes.len() - witnesses().count();
    let wanted = volume.spec.number_of_replicas as usize;
    let needs_them = wanted <= total && wanted + down.clone().count() > total;
    down.filter(|_| needs_them).map(|finding| finding.object.clone()).collect()
}

/// The problems of a volume that a lost replica or engine does not explain.
fn independent_problems(volume: &Volume, status: &VolumeStatus) -> impl Iterator<Item = Problem> + use<> {
    let reason = |type_| unmet(&status.conditions, type_).map(|found| found.reason.as_str());
    let has_error = status.restore.as_ref().is_some_and(|restore| !restore.error.is_empty());
    let problems = [
        (if has_error { Problem::LoadingBlocked } else { Problem::Loading }, volume.is_loading()),
        (Problem::Corrupted, reason(volume::CONDITION_INTACT).is_some()),
        (Problem::HostDenied, usability::denies_host(volume)),
        (Problem::MountFailed, has_failed_mount(status)),
        (Problem::Unsupported, reason(volume::CONDITION_ENGINE_READY) == Some(volume::REASON_UNSUPPORTED)),
        (Problem::DeletionPending, volume.is_deletion_pending()),
        (Problem::ExpansionBlocked, reason(volume::CONDITION_EXPANDED) == Some(volume::REASON_INSUFFICIENT_SPACE)),
    ];
    problems.into_iter().filter_map(|(problem, applies)| applies.then_some(problem))
}

/// The failure of the volume's restore or latest backup, unless a backup target or a job may be reported for it.
/// The error of a standby volume is reported as [`Problem::StandbyBehind`].
fn transfer_problem(observed: &Observed, volume: &Volume, status: &VolumeStatus) -> Option<Problem> {
    let problem = if volume.is_restoring() { Problem::RestoreFailed } else { Problem::BackupFailed };
    problem.explanation(status).filter(|error| !error.is_empty())?;
    let mut targets = observed.targets.iter().filter_map(|target| target.status.as_ref());
    let lacks_target = targets.any(|target| unmet(&target.conditions, backup_target::CONDITION_AVAILABLE).is_some());
    let has_failed_job = status.recurring_jobs.values().any(|run| run.phase == JobPhase::Failed);
    (!lacks_target && !has_failed_job && !volume.is_standby()).then_some(problem)
}

fn replicas_by_volume(observed: &Observed) -> HashMap<&str, Vec<&Replica>> {
    let mut replicas: HashMap<&str, Vec<&Replica>> = HashMap::new();
    for replica in &observed.replicas {
        replicas.entry(&replica.spec.volume_name).or_default().push(replica);
    }
    replicas
}

/// Returns the findings about stuck deletions and copies, unless a node or a disk in `places` explains them.
fn of_stuck_operations(observed: &Observed, places: &mut BTreeMap<String, Finding>) -> Vec<Finding> {
    let replicas = replicas_by_volume(observed);
    let mut deleting: HashMap<&str, Vec<&Snapshot>> = HashMap::new();
    for snapshot in observed.snapshots.iter().filter(|snapshot| snapshot.metadata.deletion_timestamp.is_some()) {
        deleting.entry(&snapshot.spec.volume).or_default().push(snapshot);
    }
    let mut groups: BTreeMap<Problem, Finding> = BTreeMap::new();
    for volume in &observed.volumes {
        let Some(status) = &volume.status else { continue };
        let name = volume.name_any();
        let snapshots = deleting.get(name.as_str()).into_iter().flatten().copied();
        let stuck = [
            (Problem::DeletionStuck, usability::stuck_deletion(volume, snapshots, observed.now)),
            (Problem::CopyStuck, usability::stuck_copy(volume, observed.now).map(str::to_owned)),
        ];
        for (problem, why) in stuck {
            let Some(why) = why else { continue };
            let own = replicas.get(name.as_str()).map_or(&[][..], Vec::as_slice);
            let first = || Finding {
                details: explain(volume, &why),
                ..Finding::new(problem.severity(), Cause::Volumes, "", String::new(), problem.next(&name))
            };
            match causes(problem, status, own, places).first().and_then(|cause| places.get_mut(cause)) {
                Some(place) => place.affects(problem, volume),
                None => groups.entry(problem).or_insert_with(first).affects(problem, volume),
            }
        }
    }
    with_messages(groups)
}

/// Adds each volume to the findings in `places` that explain its problem, and returns findings for the other problems.
fn of_volumes(observed: &Observed, places: &mut BTreeMap<String, Finding>) -> Vec<Finding> {
    let replicas = replicas_by_volume(observed);
    let mut groups: BTreeMap<Problem, Finding> = BTreeMap::new();
    for (volume, status) in statuses(observed) {
        let name = volume.name_any();
        let is_unschedulable = unmet(&status.conditions, volume::CONDITION_SCHEDULED).is_some();
        let mut problem = replica_problem(status);
        let own = replicas.get(name.as_str()).map_or(&[][..], Vec::as_slice);
        let mut causes = problem.map(|problem| causes(problem, status, own, places)).unwrap_or_default();
        if causes.is_empty() && is_unschedulable && matches!(problem, None | Some(Problem::Degraded)) {
            problem = Some(Problem::Unschedulable);
            causes = missing_nodes(observed, volume, places);
        }
        for cause in &causes {
            if let Some((finding, problem)) = places.get_mut(cause).zip(problem) {
                finding.affects(problem, volume);
                if let Some(way_out) = usability::unusable(volume).filter(|_| finding.way_out.is_empty()) {
                    finding.way_out = explain(volume, way_out);
                }
            }
        }
        let unexplained = problem.or_else(|| transfer_problem(observed, volume, status)).filter(|_| causes.is_empty());
        for problem in unexplained.into_iter().chain(independent_problems(volume, status)) {
            let first = || {
                let why = [problem.explanation(status), problem.outlook(volume)].map(Option::unwrap_or_default);
                Finding {
                    details: explain(volume, &why.join("; ")),
                    ..Finding::new(problem.severity(), Cause::Volumes, "", String::new(), problem.next(&name))
                }
            };
            groups.entry(problem).or_insert_with(first).affects(problem, volume);
        }
    }
    with_messages(groups)
}

/// Completes the findings that each group the volumes with one problem.
fn with_messages(groups: BTreeMap<Problem, Finding>) -> Vec<Finding> {
    let finish = |(problem, mut finding): (Problem, Finding)| {
        finding.message = finding.volumes.values().map(|volumes| volumes.sentence(problem.as_str())).collect();
        finding
    };
    groups.into_iter().map(finish).collect()
}

fn of_backups_and_jobs(observed: &Observed) -> Vec<Finding> {
    let of_target = |target: &BackupTarget| {
        let name = target.name_any();
        let (severity, why) = match target.spec.suspend {
            true => (Severity::Ok, "it is suspended"),
            false => (
                Severity::Warning,
                &*unmet(&target.status.as_ref()?.conditions, backup_target::CONDITION_AVAILABLE)?.message,
            ),
        };
        let message = format!("Backup target {name} is unavailable: {}", quote(why));
        let next = match target.spec.suspend {
            true => format!("Resume it when you need it. `addax backup-target show {name}` shows its settings."),
            false => format!("Check the store, the network and the credentials in `addax backup-target show {name}`."),
        };
        Some(Finding::new(severity, Cause::BackupTargetUnavailable, &name, message, next))
    };
    let mut targets: Vec<Finding> = observed.targets.iter().filter_map(of_target).collect();
    let mut jobs = Vec::new();
    for job in observed.jobs.iter().filter(|job| !job.spec.suspend) {
        let name = job.name_any();
        let finding = |message| {
            let next = format!("Correct the cause, and run `addax recurring-job run-now {name}`.");
            Finding::new(Severity::Warning, Cause::RecurringJobFailing, &name, message, next)
        };
        if let Some(why) =
            job.status.as_ref().and_then(|status| unmet(&status.conditions, recurring_job::CONDITION_SCHEDULED))
        {
            jobs.push(finding(format!("Recurring job {name} is not scheduled: {}", quote(&why.message))));
            continue;
        }
        // A job cannot succeed on an unavailable volume, and that volume is reported already.
        let available = statuses(observed).filter(|(_, status)| {
            !matches!(replica_problem(status), Some(Problem::Faulted | Problem::RecoveryHold | Problem::Unknown))
        });
        let runs = available.filter_map(|(volume, status)| Some((volume, status.recurring_jobs.get(&name)?)));
        let failed: Vec<_> = runs
            .filter(|(_, run)| run.phase == JobPhase::Failed && job.metadata.uid.as_ref() == Some(&run.job))
            .collect();
        let Some((_, first)) = failed.first() else { continue };
        let target = target_of(job);
        if let Some(target) = targets.iter_mut().find(|found| job.spec.task.is_backup() && found.object == target) {
            target.severity = Severity::Warning;
            target.details.push(format!("Recurring job {name} fails because of it."));
            continue;
        }
        let mut own = finding(format!("The last run of recurring job {name} has failed: {}", quote(&first.message)));
        failed.iter().for_each(|(volume, _)| own.affects(Problem::JobFailed, volume));
        jobs.push(own);
    }
    targets.into_iter().chain(jobs).collect()
}

/// Returns the findings about overdue backups and standby volumes, unless an unavailable target in `known` explains them.
fn of_outdated_volumes(observed: &Observed, known: &mut [Finding]) -> Vec<Finding> {
    let due: Vec<DueRun<'_>> = observed.jobs.iter().filter_map(|job| DueRun::of(job, observed.now)).collect();
    let mut groups: BTreeMap<Problem, Finding> = BTreeMap::new();
    for (volume, _) in statuses(observed) {
        let name = volume.name_any();
        let (problem, target, why, next) = if let Some(why) = standby_problem(volume, observed.now) {
            let target = volume.spec.from_backup.as_ref().map_or("", |from| from.backup_target.as_str());
            (Problem::StandbyBehind, target, why, Problem::StandbyBehind.next(&name))
        } else if let Some(run) = due.iter().find(|run| run.is_overdue(volume)) {
            let job = run.job.name_any();
            let target = target_of(run.job);
            let (problem, last) = match run.last_backup(volume) {
                Some(last) => (Problem::BackupOverdue, format!("was last backed up at {last:.0}")),
                None => (Problem::NeverBackedUp, format!("was never backed up to target {target}")),
            };
            let why = format!("recurring job {job} was due at {:.0}, and the volume {last}", run.at);
            (problem, target, why, format!("Run `addax recurring-job run-now {job}`, which reports any error."))
        } else {
            continue;
        };
        let first = || Finding {
            details: explain(volume, &why),
            ..Finding::new(problem.severity(), Cause::Volumes, "", String::new(), next)
        };
        match known.iter_mut().find(|found| found.cause == Cause::BackupTargetUnavailable && found.object == target) {
            Some(unavailable) => unavailable.affects(problem, volume),
            None => groups.entry(problem).or_insert_with(first).affects(problem, volume),
        }
    }
    with_messages(groups)
}

/// Returns one finding for all volumes of which a disk has dropped a snapshot.
fn of_dropped_snapshots(observed: &Observed) -> Option<Finding> {
    let mut dropped: HashMap<&str, &Snapshot> = HashMap::new();
    for snapshot in observed.snapshots.iter().filter(|snapshot| snapshot.has_reported_drop()) {
        dropped.entry(&snapshot.spec.volume).or_insert(snapshot);
    }
    let problem = Problem::SnapshotDropped;
    let mut groups: BTreeMap<Problem, Finding> = BTreeMap::new();
    for (volume, _) in statuses(observed) {
        let name = volume.name_any();
        let Some(snapshot) = dropped.get(name.as_str()) else { continue };
        let first = || Finding {
            details: vec![format!(
                "{name}: a disk was short of space, and has dropped snapshot {}.",
                snapshot.name_any()
            )],
            ..Finding::new(problem.severity(), Cause::Volumes, "", String::new(), problem.next(&name))
        };
        groups.entry(problem).or_insert_with(first).affects(problem, volume);
    }
    with_messages(groups).pop()
}

fn of_locks(target: &BackupTarget, now: Timestamp) -> Option<Finding> {
    let name = target.name_any();
    let why = quote(&lock_problem(target, now)?);
    let message = format!("An object lock in backup target {name} is not being extended: {why}");
    let next = match target.spec.object_lock {
        Some(_) => {
            format!("Run `addax backup-target show {name}`, and check the permissions of the target's credentials.")
        }
        None => format!(
            "Choose a mode and a period, as in `addax backup-target set {name} --object-lock governance --lock-period 30d`."
        ),
    };
    Some(Finding::new(Severity::Warning, Cause::ObjectLockFailing, &name, message, next))
}

fn of_system_backups(target: &BackupTarget) -> Option<Finding> {
    let name = target.name_any();
    let message = format!("System backups to target {name} are failing: {}", quote(system_backup_problem(target)?));
    let next = "Run `addax system-backup ls`. Correct the cause, and then create another system backup.".to_owned();
    Some(Finding::new(Severity::Warning, Cause::SystemBackupFailing, &name, message, next))
}

fn of_orphans(observed: &Observed) -> Option<Finding> {
    let uuids: HashMap<String, &str> =
        observed.volumes.iter().map(|volume| (volume.name_any(), volume.uuid())).collect();
    let is_trashed = addax_plan::trash::volume_test(&observed.orphans);
    let is_adoptable = |orphan: &&Orphan| {
        let name = &orphan.spec.volume_name;
        let Some(label) = orphan.status.as_ref().and_then(|status| status.label.as_ref()) else { return false };
        // A leftover replica of a volume that exists is not a volume to adopt.
        let is_leftover = uuids.get(name).is_some_and(|uuid| ["", *uuid].contains(&label.volume_uuid.as_str()));
        !is_leftover && !orphan.spec.delete_data && !name.starts_with(COPY_PREFIX) && !is_trashed(orphan)
    };
    let names: BTreeSet<&String> =
        observed.orphans.iter().filter(is_adoptable).map(|orphan| &orphan.spec.volume_name).collect();
    let mut volumes = Affected::default();
    names.into_iter().for_each(|name| volumes.add(name.clone()));
    let message = volumes.sentence("on the disks without a Volume object");
    let next =
        "Run `addax volume adopt` for a list, and `addax volume adopt --all` to recreate the objects.".to_owned();
    (volumes.count > 0).then(|| Finding::new(Severity::Warning, Cause::Orphans, "", message, next))
}

fn of_versions(observed: &Observed) -> Option<Finding> {
    let versions = observed.nodes.iter().filter_map(|node| Some(node.status.as_ref()?.version.as_str()));
    let versions: BTreeSet<&str> = versions.filter(|version| !version.is_empty()).collect();
    let message = format!("The nodes run different versions: {}", quote(&Vec::from_iter(versions.clone()).join(", ")));
    let next = "Finish the upgrade. `addax node ls -o yaml` shows the version of each node.".to_owned();
    (versions.len() > 1).then(|| Finding::new(Severity::Ok, Cause::MixedVersions, "", message, next))
}
