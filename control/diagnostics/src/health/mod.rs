//! Reads the cluster's objects, and derives the [`Report`] that `addax status` and the web UI show.
//!
//! *Invariants.* The check changes nothing, and asks only API servers. The text of a report fits on one screen.
//!
//! *Failures.* If no API server works, writes fail or Addax is not installed, that is the only finding.
//! A kind that the caller may not list is named as not checked.

mod rebuild_space;
mod report;
#[cfg(test)]
mod tests;
mod tolerance;
mod waiting_claims;

use std::path::Path;
use std::time::Duration;

use addax_api::backup::LABEL_SNAPSHOT_FOR;
use addax_api::volume::Robustness;
use addax_api::{GROUP, LABEL_NODE, LABEL_VOLUME, NAMESPACE, Node, ResourceExt, Volume};
use addax_client::{Object, api, api_error, text};
use addax_plan::usability::Component;
use addax_standalone::{failover, kubeconfig, member};
use anyhow::{Context, Result};
use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{ListParams, ObjectMeta, PostParams};
use kube::config::Kubeconfig;
use kube::{Api, Client};
use tokio::time::{sleep, timeout};

use crate::control_nodes::check_kubeconfig;

pub use self::report::{Affected, Cause, Count, Finding, Observed, Problem, Removed, Report, Severity};
pub use self::tolerance::SinglePoint;

/// Deadline for checking the API servers. One that does not respond takes less than a third of it.
const CHECK_DEADLINE: Duration = Duration::from_secs(20);
/// Deadline for listing the objects, once an API server has responded.
const LIST_DEADLINE: Duration = Duration::from_secs(60);
/// Deadline for checking that an API server accepts writes.
const WRITE_CHECK_DEADLINE: Duration = Duration::from_secs(10);
/// Time without the renewal of any lease after which Kubernetes is suspected of rejecting writes.
const RENEWAL_SECONDS_MAX: i64 = 6;
/// Number of findings in the table.
const FINDINGS_MAX: usize = 5;
/// Width at which the lines of the table are wrapped.
const LINE_CHARS_MAX: usize = 100;
/// Longest lease duration, in seconds, for which the check waits to see a renewal.
const WATCHED_LEASE_SECONDS_MAX: i32 = 30;

/// Adds all objects that `client` may list, and the parts of an installation in Kubernetes that are missing.
pub async fn observe_installation(client: &Client, observed: &mut Observed) -> Result<()> {
    if let Err(error) = observe_objects(client, None, observed).await {
        let unlisted = error.downcast::<Removed>()?;
        let found = timeout(CHECK_DEADLINE, find_removed_definition(client)).await.unwrap_or_default();
        observed.removed = found.filter(|found| matches!(found, Removed::Replaceable(_))).or(Some(unlisted));
    } else if observed.is_kubernetes {
        observed.removed = timeout(CHECK_DEADLINE, find_removed(client)).await.unwrap_or_default();
        observed.unguarded = timeout(CHECK_DEADLINE, find_unguarded(client)).await.unwrap_or_default();
    }
    Ok(())
}

/// Looks for a deletion that the lists of objects do not reveal. Errors are ignored, because the caller need not have
/// access to cluster-scoped objects.
async fn find_removed(client: &Client) -> Option<Removed> {
    let namespace = Api::<Namespace>::all(client.clone()).get_opt(NAMESPACE).await;
    if namespace.is_ok_and(|found| found.is_none_or(|found| found.metadata.deletion_timestamp.is_some())) {
        return Some(Removed::Namespace);
    }
    find_removed_definition(client).await
}

async fn find_removed_definition(client: &Client) -> Option<Removed> {
    let definitions = Api::<CustomResourceDefinition>::all(client.clone());
    let listed = definitions.list_metadata(&ListParams::default()).await.ok()?;
    let intact = listed.items.into_iter().filter(|found| found.metadata.deletion_timestamp.is_none());
    let intact: Vec<String> = intact.filter_map(|found| found.metadata.name).collect();
    let wanted = addax_api::crds().into_iter().filter_map(|crd| crd.metadata.name);
    Removed::among(wanted.filter(|name| !intact.contains(name)))
}

/// Returns the nodes whose PodDisruptionBudget covers no ready pod. The caller need not have access to the budgets.
async fn find_unguarded(client: &Client) -> Vec<String> {
    let budgets = Api::<PodDisruptionBudget>::namespaced(client.clone(), NAMESPACE);
    let Ok(listed) = budgets.list(&ListParams::default()).await else { return Vec::new() };
    let unguarded = listed.items.into_iter().filter(|budget| serde_json::json!(budget.status)["currentHealthy"] == 0);
    unguarded.filter_map(|budget| budget.labels().get(LABEL_NODE).cloned()).collect()
}

/// Checks the API servers of a kubeconfig file. `is_local` says whether the file belongs to this machine's cluster.
pub async fn observe_control_plane(path: &Path, is_local: bool) -> Result<Observed> {
    let checked = timeout(CHECK_DEADLINE, check_kubeconfig(path)).await;
    let control_nodes = checked.context("the API server has stopped responding; try again")??;
    let source = Kubeconfig::read_from(path)?;
    let is_kubernetes = !is_local && kubeconfig::servers(&source).is_empty();
    let config = addax_standalone::config_of(source).await?;
    let mut checks = Vec::new();
    for node in control_nodes.iter().filter(|node| node.is_ready) {
        let client = failover::single(&config, &node.server)?;
        let request = http::Request::get("/readyz/writes").body(Vec::new())?;
        checks.push(server_error(async move { client.request_text(request).await }));
    }
    let write_error = join_all(checks).await.into_iter().flatten().next();
    Ok(Observed { control_nodes, is_kubernetes, write_error, ..Observed::default() })
}

/// Returns the cause if a request fails inside the API server.
async fn server_error<T>(request: impl Future<Output = kube::Result<T>>) -> Option<String> {
    match timeout(WRITE_CHECK_DEADLINE, request).await {
        Ok(Err(kube::Error::Api(status))) if status.code >= 500 => Some(status.message),
        Ok(_) => None,
        Err(_) => Some(format!("the API server has not responded within {} s", WRITE_CHECK_DEADLINE.as_secs())),
    }
}

/// Adds the objects that `client` may list. With `volume`, the other volumes and the orphans are left out.
pub async fn observe_objects(client: &Client, volume: Option<&str>, observed: &mut Observed) -> Result<()> {
    let listed = timeout(LIST_DEADLINE, list_all(client, volume, observed)).await;
    listed.context("the API server has not listed the objects in time; try again")?
}

async fn list_all(client: &Client, volume: Option<&str>, observed: &mut Observed) -> Result<()> {
    observed.now = Timestamp::now();
    let all = &ListParams::default();
    let by_name = volume.map(|name| all.clone().fields(&format!("metadata.name={name}"))).unwrap_or_default();
    let by_label = volume.map(|name| all.clone().labels(&format!("{LABEL_VOLUME}={name}"))).unwrap_or_default();
    let skipped = &mut observed.not_checked;
    observed.nodes = list(client, all, skipped).await?.unwrap_or_default();
    let leases = list::<Lease>(client, all, skipped).await?;
    let lease_name = leases.iter().flatten().next().map(ResourceExt::name_any);
    let latest = leases.as_deref().map(latest_renewal);
    observed.seconds_since_renewal =
        latest.map(|latest| Timestamp::now().as_second() - latest.map_or(0, |(at, _)| at.as_second()));
    if observed.is_kubernetes && lease_name.is_some() && observed.seconds_since_renewal > Some(RENEWAL_SECONDS_MAX) {
        // Unlike a dry run, the creation of an existing object reaches etcd. It changes nothing either.
        let lease = Lease { metadata: ObjectMeta { name: lease_name, ..ObjectMeta::default() }, spec: None };
        let error = server_error(api::<Lease>(client).create(&PostParams::default(), &lease)).await;
        observed.write_error = observed.write_error.take().or(error);
    }
    if let Some(latest) = latest.flatten().filter(|_| observed.write_error.is_none()) {
        observed.are_managers_silent = stays_unrenewed(client, latest).await;
    }
    if let Some(selector) = Component::selector(&observed.nodes).filter(|_| volume.is_none()) {
        observed.pods = list(client, &all.clone().labels(&selector), skipped).await?;
    }
    if let Some(volumes) = list(client, &by_name, skipped).await? {
        observed.volumes = volumes;
        if volume.is_none() {
            observed.orphans = list(client, all, skipped).await?.unwrap_or_default();
            observed.attachments = list(client, all, skipped).await?;
            observed.settings = list(client, all, skipped).await?;
            observed.waiting_claims = waiting_claims::observe(client, observed.is_kubernetes).await;
        }
        let of_volume = volume.map(|name| format!(",{LABEL_VOLUME}={name}")).unwrap_or_default();
        let without_bases = all.clone().labels(&format!("!{LABEL_SNAPSHOT_FOR}{of_volume}"));
        observed.snapshots = list(client, &without_bases, skipped).await?.unwrap_or_default();
    }
    // Replicas are the most numerous kind, and are needed only to find out why a volume is not healthy.
    let is_healthy = |volume: &Volume| {
        !volume.is_being_erased()
            && volume.status.as_ref().is_none_or(|status| status.robustness == Robustness::Healthy)
    };
    if !observed.volumes.iter().all(is_healthy) {
        observed.replicas = list(client, &by_label, skipped).await?.unwrap_or_default();
    }
    observed.targets = list(client, all, skipped).await?.unwrap_or_default();
    observed.jobs = list(client, all, skipped).await?.unwrap_or_default();
    if observed.control_nodes.len() == 1 {
        // All nodes of the control node's machine are listed with its API server.
        let local = member::control_nodes(client).await?;
        let is_remote = |node: &Node| local.iter().all(|member| member.short_name() != node.name_any());
        observed.has_other_machines = observed.nodes.iter().any(is_remote);
        observed.colocated = local.iter().map(|member| member.short_name().to_owned()).collect();
    }
    Ok(())
}

/// Returns the time of the latest renewal of a node's lease, and the duration of that lease in seconds.
fn latest_renewal(leases: &[Lease]) -> Option<(Timestamp, i32)> {
    let specs =
        leases.iter().filter(|lease| lease.labels().contains_key(LABEL_NODE)).filter_map(|lease| lease.spec.as_ref());
    specs.filter_map(|spec| Some((spec.renew_time.as_ref()?.0, spec.lease_duration_seconds.unwrap_or(0)))).max()
}

/// Whether all leases have expired. This machine's clock may be ahead, so only the lack of a further renewal proves that.
/// A manager renews its lease three times per duration or more often.
async fn stays_unrenewed(client: &Client, latest: (Timestamp, i32)) -> bool {
    let (at, seconds) = latest;
    let age = Timestamp::now().as_second() - at.as_second();
    if age <= seconds.into() || !(1..=WATCHED_LEASE_SECONDS_MAX).contains(&seconds) {
        return false;
    }
    for _ in 0..seconds {
        sleep(Duration::from_millis(500)).await;
        let listed = api::<Lease>(client).list(&ListParams::default().labels(LABEL_NODE)).await;
        if listed.is_ok_and(|leases| latest_renewal(&leases.items) != Some(latest)) {
            return false;
        }
    }
    true
}

/// Lists a kind. If that is forbidden, adds the kind to `skipped` and returns `None`.
async fn list<K: Object>(client: &Client, selector: &ListParams, skipped: &mut Vec<String>) -> Result<Option<Vec<K>>> {
    match api::<K>(client).list(selector).await {
        Err(kube::Error::Api(status)) if status.code == 403 => {
            skipped.push(K::plural(&()).into_owned());
            Ok(None)
        }
        Err(kube::Error::Api(status)) if status.code == 404 => {
            Err(Removed::Definition(format!("{}.{GROUP}", K::plural(&()))).into())
        }
        listed => Ok(Some(listed.map_err(api_error).with_context(|| format!("cannot list {}", K::plural(&())))?.items)),
    }
}

/// Formats a report as the text that `addax status` prints.
pub fn render(report: &Report) -> String {
    let verdict = match report.health {
        Severity::Ok if report.not_checked.is_empty() => "The cluster is healthy.",
        Severity::Ok => "No problem was found.",
        Severity::Warning => "The cluster needs attention.",
        Severity::Critical => "The cluster has a critical problem.",
    };
    let mut lines = vec![verdict.to_owned()];
    let counts = [
        ("API servers", report.api_servers, "ready"),
        ("Nodes", report.nodes, "ready"),
        ("Disks", report.disks, "ready"),
        ("Volumes", report.volumes, "healthy"),
    ];
    let counts = counts.into_iter().filter(|(_, count, _)| count.total > 0);
    lines.extend(counts.map(|(name, count, state)| format!("  {name:12} {} of {} {state}", count.ok, count.total)));
    // Beside a failure, the absence of single points would read as an all-clear.
    let points = report.single_points_of_failure.as_deref();
    lines.extend(points.filter(|points| !points.is_empty() || report.health == Severity::Ok).map(tolerance::sentence));
    lines.extend(rebuild_space::sentence(&report.nodes_without_rebuild_space));
    lines.extend(report.coverage.sentences());
    for finding in report.findings.iter().take(FINDINGS_MAX) {
        let label = match finding.severity {
            Severity::Ok => "Note",
            Severity::Warning => "Warning",
            Severity::Critical => "Critical",
        };
        lines.push(format!("{label}: {}", finding.message));
        lines.extend(finding.details.iter().map(|detail| format!("  {detail}")));
        lines.push(format!("  Next: {}", finding.next));
    }
    if report.findings.len() > FINDINGS_MAX {
        lines.push(format!("`addax status -o yaml` lists all {} findings.", report.findings.len()));
    }
    if !report.not_checked.is_empty() {
        lines.push(format!(
            "Not checked, because this kubeconfig may not list them: {}.",
            report.not_checked.join(", ")
        ));
    }
    lines.iter().map(|line| wrap(&text::printable(line))).collect::<Vec<_>>().join("\n")
}

/// Breaks a long line between words, and indents the rest. A command in backticks stays on one line, so that it can be copied.
fn wrap(line: &str) -> String {
    let mut is_command = false;
    let words = line.split(|next| {
        is_command ^= next == '`';
        next == ' ' && !is_command
    });
    let mut lines: Vec<String> = Vec::new();
    for word in words {
        match lines.last_mut() {
            Some(last) if last.trim().is_empty() || last.chars().count() + word.chars().count() < LINE_CHARS_MAX => {
                last.extend([" ", word]);
            }
            Some(_) => lines.push(format!("    {word}")),
            None => lines.push(word.to_owned()),
        }
    }
    lines.join("\n")
}
