//! `addax upgrade`: reads the inputs of [`addax_standalone::upgrade::decision`], and performs its steps.
//!
//! *Invariant.* A restart is requested, and the upgrade ends, only after every poll during [`SETTLE_PERIOD`] has chosen that
//! step, because a status can lag behind a failure.
//!
//! *Failures.* A failed request is retried until the timeout, because the upgrade restarts the API servers that it uses.

use std::time::Duration;

use addax_api::node::CONDITION_READY;
use addax_api::{InstanceManager, InstanceState, Node, Volume, condition};
use addax_standalone::member::{self, EtcdState, Member, Role};
use addax_standalone::upgrade::decision::{NodeState, Observed, Plan, Restart, Step, decide, plan};
use addax_standalone::upgrade::{INSPECT, Package, Process, RESTART, Report, Request};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use kube::api::{Patch, PatchParams};
use kube::{Client, ResourceExt};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::{api, api_error, control_plane, list, request_id, upgrade};
use crate::context::{Context, GlobalOptions};
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const SETTLE_PERIOD: Duration = Duration::from_secs(5);
/// Deadline of the requests of one poll.
const POLL_DEADLINE: Duration = Duration::from_secs(60);
/// Time that the nodes have for their first report.
const REPORT_DEADLINE: Duration = Duration::from_secs(120);

#[derive(Debug, clap::Args)]
pub struct UpgradeArgs {
    /// Run the checks and list the restarts in their order, but restart nothing.
    #[arg(long)]
    dry_run: bool,
    /// Maximum time to wait for one restart and the rebuilds that follow it, in seconds.
    #[arg(long, default_value_t = 600)]
    timeout: u32,
}

pub async fn run(options: &GlobalOptions, args: &UpgradeArgs) -> Result<()> {
    let cx = options.connect().await?;
    ensure!(member::is_served(&cx.client).await, "this cluster uses Kubernetes; upgrade it with `helm upgrade`");
    let limit = Duration::from_secs(args.timeout.into());
    let members = list::<Member>(&cx.client).await?;
    // The last restart of an interrupted upgrade may still keep a check from passing.
    let is_resumed = !args.dry_run && members.iter().any(|member| !Request::of(member).restart.is_empty());
    check(&cx, if is_resumed { limit } else { Duration::ZERO }).await?;

    let wanted = Package::installed().await?;
    let nodes: Vec<String> = list::<Node>(&cx.client).await?.iter().map(ResourceExt::name_any).collect();
    let id = request_id();
    for node in &nodes {
        annotate(&cx.client, node, INSPECT, Some(&id)).await?;
    }
    let restarts = wait_for_plan(options, &cx, &wanted).await?;
    for agent in list::<InstanceManager>(&cx.client).await? {
        if let Some(status) = agent.status.as_ref().filter(|status| !status.image.is_empty()) {
            eprintln!(
                "warning: the data plane of node {} keeps running the engine image {}; `addax engine-image use ''` selects the \
                 installed binary",
                agent.name_any(),
                output::printable(&status.image)
            );
        }
    }
    let data_planes = || restarts.iter().filter(|restart| restart.processes.contains(&Process::DataPlane));
    super::hosts::warn_of_nbd_clients(&cx.client, |engine| {
        engine.image.is_empty() && data_planes().any(|restart| restart.node == engine.node_id)
    })
    .await;
    if restarts.is_empty() && !cx.quiet {
        eprintln!("All nodes already run their installed binaries.");
    }
    if args.dry_run {
        return cx.print(&["node", "restart"], &restarts, |one| vec![one.node.clone(), output::list(&one.processes)]);
    }
    roll(options, &cx, &wanted, limit).await?;
    for node in &nodes {
        annotate(&cx.client, node, RESTART, None).await?;
    }
    upgrade::after(&cx, args.timeout).await
}

/// Waits for at most `limit` until the checks of `addax pre-upgrade` pass. Prints them if they do not.
async fn check(cx: &Context, limit: Duration) -> Result<()> {
    let bar = cx.progress("checking the cluster".to_owned());
    let until = Instant::now() + limit;
    loop {
        let checks = poll(upgrade::checks_before(&cx.client)).await;
        match checks.as_ref().map(|checks| checks.iter().find(|check| check.failed.is_some())) {
            Ok(None) => {
                bar.finish_and_clear();
                return Ok(());
            }
            _ if Instant::now() >= until => {
                bar.finish_and_clear();
                return upgrade::report(&checks?, cx.format);
            }
            Ok(Some(failed)) => bar.set_message(format!("waiting until {}", failed.check)),
            Err(error) => bar.set_message(format!("{error:#}")),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until all nodes have reported, and returns the restarts that they need.
async fn wait_for_plan(options: &GlobalOptions, cx: &Context, wanted: &Package) -> Result<Vec<Restart>> {
    let _bar = cx.progress("inspecting the nodes".to_owned());
    let until = Instant::now() + REPORT_DEADLINE;
    loop {
        let cause = match poll(observe(options, &cx.client)).await.map(|observed| plan(&observed, wanted)) {
            Ok(Ok(Plan::Restarts(restarts))) => return Ok(restarts),
            Ok(Ok(Plan::Unknown(node))) => anyhow!(
                "node {node} has not reported its installed package; if its release does not have `addax upgrade` yet, run \
                 `addax restart` on that node"
            ),
            Ok(Err(failure)) => bail!(printable(&failure)),
            Err(error) => error,
        };
        if Instant::now() >= until {
            return Err(cause);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Requests one restart after another, until none is left and the cluster is healthy.
async fn roll(options: &GlobalOptions, cx: &Context, wanted: &Package, limit: Duration) -> Result<()> {
    let bar = cx.progress(String::new());
    let mut until = Instant::now() + limit;
    let mut chosen: Option<(Step, Instant)> = None;
    let mut announced = String::new();
    loop {
        let step = poll(observe(options, &cx.client)).await.map(|observed| decide(&observed, wanted));
        let since = chosen.take().filter(|(old, _)| step.as_ref().is_ok_and(|step| step == old));
        let since = since.map_or_else(Instant::now, |(_, since)| since);
        let is_settled = since.elapsed() >= SETTLE_PERIOD;
        chosen = step.as_ref().ok().map(|step| (step.clone(), since));
        let state = match step {
            Ok(Step::Fail(failure)) => bail!(printable(&failure)),
            Ok(Step::Done) if is_settled => return Ok(()),
            Ok(Step::Restart(Restart { node, processes, report })) if is_settled => {
                let text = format!("{node}: restarting the {}", output::list(&processes));
                // A node asks for the same request again if its report has expired.
                if text != announced {
                    if !cx.quiet {
                        bar.suspend(|| eprintln!("{text}"));
                    }
                    announced.clone_from(&text);
                    until = Instant::now() + limit;
                }
                let result = annotate(&cx.client, &node, RESTART, Some(&report)).await;
                result.map_or_else(|error| format!("{error:#}"), |()| text)
            }
            Ok(Step::Done | Step::Restart(_)) => "verifying that the cluster stays healthy".to_owned(),
            Ok(Step::Wait(obstacle)) => obstacle.to_string(),
            Err(error) => format!("{error:#}"),
        };
        ensure!(
            Instant::now() < until,
            "the upgrade has made no progress for {} s: {state}; check `addax status`, and then run `addax upgrade` again",
            limit.as_secs()
        );
        bar.set_message(state);
        sleep(POLL_INTERVAL).await;
    }
}

async fn observe(options: &GlobalOptions, client: &Client) -> Result<Observed> {
    // The reports are read first, so that the health is at least as recent as the restarts that they confirm.
    let mut nodes = list::<Node>(client).await?;
    nodes.sort_by_key(ResourceExt::name_any);
    let members = list::<Member>(client).await?;
    let agents = list::<InstanceManager>(client).await?;
    let servers = control_plane::check(options).await?;
    let volumes = list::<Volume>(client).await?;
    let state = |node: &Node| {
        let name = node.name_any();
        let member = members.iter().find(|member| member.spec.role == Role::Node && member.short_name() == name);
        let agent = agents.iter().find(|agent| agent.spec.node_id == name).and_then(|agent| agent.status.as_ref());
        NodeState {
            is_control_node: member.is_some_and(Member::is_control_node),
            is_ready: node
                .status
                .as_ref()
                .is_some_and(|status| condition::is_true(&status.conditions, CONDITION_READY))
                && agent.is_some_and(|status| status.current_state == InstanceState::Running),
            request: member.map(Request::of).unwrap_or_default(),
            report: Report::of(node),
            name,
        }
    };
    Ok(Observed {
        nodes: nodes.iter().map(state).collect(),
        etcd_voters: members.iter().filter(|member| member.etcd_state() == Some(EtcdState::Voter)).count(),
        unready_api_server: servers.into_iter().find(|server| !server.is_ready).map(|server| server.server),
        unhealthy_volume: volumes
            .into_iter()
            .find(addax_cluster_controller::is_unhealthy)
            .map(|found| found.name_any()),
    })
}

/// Sets or removes an annotation of a node's Member.
async fn annotate(client: &Client, node: &str, key: &str, value: Option<&str>) -> Result<()> {
    let patch = Patch::Merge(json!({"metadata": {"annotations": {key: value}}}));
    let members = api::<Member>(client);
    let name = Role::Node.object_name(node);
    let write = async { members.patch(&name, &PatchParams::default(), &patch).await.map_err(api_error) };
    poll(write).await.map(drop).with_context(|| format!("cannot send the upgrade request to node {node}"))
}

async fn poll<T>(requests: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(POLL_DEADLINE, requests).await.context("the API server does not respond")?
}

/// Escapes the control characters in a message from a node, except for line breaks.
fn printable(message: &impl ToString) -> String {
    message.to_string().lines().map(output::printable).collect::<Vec<_>>().join("\n")
}
