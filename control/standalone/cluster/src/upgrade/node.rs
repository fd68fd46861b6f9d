//! The part of a rolling upgrade that runs on a node: [`serve`] in the manager, and [`restart_outdated`] in a process of
//! the installed binary, which outlives the manager.
//!
//! *Invariants.* A process is restarted only if its binary was replaced, so a data plane that runs an engine image is not.
//! A node does nothing and polls nothing until its Member has a request.
//!
//! *Failures.* The next report has the error of a restart. The manager is restarted after the agent, so it can report a
//! failure of that. A manager that does not start leaves the request pending.

use std::process::Stdio;
use std::time::Duration;

use addax_agent::supervise::isolated;
use addax_agent::supervise::process::{ProcessId, log_tail, read_pid_file};
use addax_api::Node;
use anyhow::{Context, Result, ensure};
use futures::StreamExt;
use kube::Client;
use kube::api::{Patch, PatchParams};
use nix::sys::signal::Signal;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::decision::{Response, respond};
use super::{Package, Process, REPORT, Report, Request};
use crate::layout::Layout;
use crate::process::{self, Role};
use crate::{READY_DEADLINE, api, member};

/// Deadline of the restart of one stage.
const RESTART_DEADLINE: Duration = Duration::from_secs(600);
/// Time for which a new process must keep running to count as started.
const TRIAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PUBLISH_DEADLINE: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Maximum length of a reported error, in characters.
const FAILURE_LENGTH_MAX: usize = 4000;

/// Responds to the requests in the Member of `node`. Never returns.
pub async fn serve(layout: Layout, node: String, client: Client) {
    let mut members = member::watch_nodes(&client);
    let mut last: Option<(Report, Instant)> = None;
    while let Some(nodes) = members.next().await {
        let request = nodes.iter().find(|member| member.short_name() == node).map(Request::of).unwrap_or_default();
        let response = respond(&request, last.as_ref().map(|(report, time)| (report, time.elapsed())));
        if response == Response::Nothing {
            continue;
        }
        let mut report = inspect(&layout, &node, &request).await;
        // The request does not cover a package that was installed after the report.
        let is_unchanged = |(old, _): &(Report, _)| old.package == report.package && old.outdated == report.outdated;
        if response == Response::Restart && last.as_ref().is_some_and(is_unchanged) {
            tracing::info!("restarting processes for an upgrade");
            let result = run_restart(&layout, &node).await;
            report = inspect(&layout, &node, &request).await;
            report.failure = result.err().map(describe).or(report.failure);
        }
        publish(&client, &node, &report).await;
        last = Some((report, Instant::now()));
    }
}

fn describe(error: anyhow::Error) -> String {
    format!("{error:#}").chars().take(FAILURE_LENGTH_MAX).collect()
}

async fn inspect(layout: &Layout, node: &str, request: &Request) -> Report {
    let mut report =
        Report { id: uuid::Uuid::new_v4().to_string(), inspect: request.inspect.clone(), ..Report::default() };
    match Package::installed().await.and_then(|package| Ok((package, outdated(layout, node)?))) {
        Ok((package, outdated)) => {
            report.package = package;
            report.outdated = outdated.into_iter().map(|(process, ..)| process).collect();
            report.outdated.dedup();
        }
        Err(error) => report.failure = Some(describe(error)),
    }
    report
}

/// Writes the report, and retries until that succeeds.
async fn publish(client: &Client, node: &str, report: &Report) {
    let patch = Patch::Merge(json!({"metadata": {"annotations": {REPORT: json!(report).to_string()}}}));
    let nodes = api::<Node>(client);
    while !matches!(timeout(PUBLISH_DEADLINE, nodes.patch(node, &PatchParams::default(), &patch)).await, Ok(Ok(_))) {
        tracing::debug!("cannot write the upgrade report of the node; retrying");
        sleep(RETRY_DELAY).await;
    }
}

/// Runs [`restart_outdated`] in a new process.
async fn run_restart(layout: &Layout, node: &str) -> Result<()> {
    let mut command = tokio::process::Command::new(process::installed_binary()?);
    command.arg("--dir").arg(layout.dir()).args(["--quiet", "restart", "--outdated", node]).stdin(Stdio::null());
    let output = timeout(RESTART_DEADLINE, command.output()).await.context("the restart has not finished in time")?;
    let output = output.context("cannot run the installed binary")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "the restart ended with {}: {}", output.status, errors.trim());
    Ok(())
}

/// The processes of a node whose binary was replaced, in the order of the restarts. The processes that a machine has only
/// once belong to its first node.
fn outdated(layout: &Layout, node: &str) -> Result<Vec<(Process, Role, ProcessId)>> {
    let is_first = layout.require()?.nodes.first().is_some_and(|first| first.name == node);
    let agent = layout.agent_dir(node);
    let directories = isolated::directories(&agent).into_iter().map(|(_, directory)| directory).chain([agent.clone()]);
    let data_planes: Vec<_> = directories.filter_map(|directory| read_pid_file(&directory)).collect();
    let classify = |(role, id): (Role, ProcessId)| {
        let (process, is_own) = match &role {
            Role::Supervisor => (Process::Supervisor, is_first),
            Role::Etcd => (Process::Etcd, is_first),
            Role::ApiServer => (Process::ApiServer, is_first),
            Role::Agent(name) => (Process::Agent, name == node),
            Role::Manager(name) => (Process::Manager, name == node),
            Role::DataPlane => (Process::DataPlane, data_planes.contains(&id)),
        };
        is_own.then_some((process, role, id))
    };
    let mut found: Vec<_> = process::with_replaced_binary(layout).into_iter().filter_map(classify).collect();
    found.sort_by_key(|(process, ..)| *process);
    Ok(found)
}

/// Restarts the first stage of a node's outdated processes, and waits until they run again.
pub async fn restart_outdated(layout: &Layout, node: &str) -> Result<()> {
    let all = outdated(layout, node)?;
    let stage = all.chunk_by(|a, b| a.0.stage() == b.0.stage()).next().unwrap_or_default();
    let agent = layout.agent_dir(node);
    for (process, role, id) in stage {
        match process {
            Process::Supervisor => {
                id.signal(Signal::SIGUSR1);
                let is_current = || !process::with_replaced_binary(layout).iter().any(|(_, other)| other == id);
                let has_started = holds_soon(|| is_current() && process::is_supervised(layout)).await;
                ensure!(has_started, "the supervisor did not restart; see `journalctl -u addax`");
            }
            // A graceful shutdown would close disks under in-flight commands, whereas a kill only pauses I/O (ADR 23). The
            // agent starts the new process.
            Process::DataPlane => id.signal(Signal::SIGKILL),
            _ => {
                for daemon in crate::restart(layout, true, |other| other == role).await? {
                    let started = daemon.find();
                    sleep(TRIAL).await;
                    ensure!(
                        started.is_some_and(|started| started.is_alive()),
                        "the new {role} exited; last lines of its log:\n{}",
                        daemon.log_tail()
                    );
                }
            }
        }
    }
    if stage.iter().any(|(process, ..)| *process == Process::DataPlane) {
        let has_started = || !stage.iter().any(|(.., old)| old.is_alive()) && read_pid_file(&agent).is_some();
        ensure!(
            holds_soon(has_started).await,
            "the new data plane did not start; its log ends with: {}",
            log_tail(&agent)
        );
    }
    Ok(())
}

/// Whether a condition becomes true within the time that a process has to start.
async fn holds_soon(condition: impl Fn() -> bool) -> bool {
    let until = Instant::now() + READY_DEADLINE;
    while !condition() {
        if Instant::now() >= until {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}
