//! The rules of a rolling upgrade, as pure functions: [`decide`] for the command, and [`respond`] for a node.
//!
//! *Invariants.* At most one restart is pending. It is requested only while all nodes and API servers are ready and all
//! attached volumes are healthy, so every quorum and every volume has its full redundancy. The API servers restart before
//! any agent or manager, because an older API server would prune the fields that newer components write.
//!
//! The command has no state: the next step follows from the reports alone. A repeated command therefore resumes, and
//! concurrent commands make the same request.
//!
//! # Example: a request that a partition delays
//!
//! 1. Node `a` publishes report `r1`, which lists its agent and its manager. The cluster is healthy, so [`decide`]
//!    returns [`Step::Restart`], and the command requests the restart of `r1`.
//! 2. The request reaches `a` after [`REPORT_LIFETIME`]. The node restarts nothing, and publishes report `r2`.
//! 3. No request names `r2`, so the command checks the cluster again before it requests that restart.
//! 4. The command waits with [`Obstacle::Restarting`] until the new manager reports, and then chooses the next restart.

use std::time::Duration;

use serde::Serialize;

use super::{Package, Process, Report, Request, Stage};

/// Age of a report after which the node does not act on it. A request that a partition has delayed would otherwise take
/// effect when the cluster may no longer be healthy.
pub const REPORT_LIFETIME: Duration = Duration::from_secs(60);

/// What the command knows about a node.
#[derive(Clone, Debug, Default)]
pub struct NodeState {
    pub name: String,
    pub is_control_node: bool,
    pub is_ready: bool,
    pub request: Request,
    pub report: Option<Report>,
}

impl NodeState {
    /// The report, unless it responds to an earlier inspection.
    fn current_report(&self) -> Option<&Report> {
        self.report.as_ref().filter(|report| report.inspect == self.request.inspect)
    }
}

/// The inputs of a decision.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// Sorted by name.
    pub nodes: Vec<NodeState>,
    /// Number of etcd members that count toward the quorum.
    pub etcd_voters: usize,
    /// The URL of an API server that does not respond or has no quorum.
    pub unready_api_server: Option<String>,
    /// A volume that is attached and not healthy, or is being opened.
    pub unhealthy_volume: Option<String>,
}

/// The restart of one stage on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Restart {
    pub node: String,
    pub processes: Vec<Process>,
    /// The ID of the report that lists the processes.
    #[serde(skip)]
    pub report: String,
}

/// The next step of the command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Done,
    Restart(Restart),
    Wait(Obstacle),
    Fail(Failure),
}

/// A condition for which the command waits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("node {0} has not reported its installed package")]
    NoReport(String),
    #[error("node {0} has not finished its restart")]
    Restarting(String),
    #[error("node {0} is not ready")]
    NodeNotReady(String),
    #[error("the API server at {0} is not ready")]
    ApiServerNotReady(String),
    #[error("volume {0} is not healthy")]
    VolumeNotHealthy(String),
}

/// A condition that needs an operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    #[error("the upgrade has failed on node {node}: {message}")]
    Node { node: String, message: String },
    #[error(
        "the binaries on {} differ from those of this command; install the same package on every node, and run the command \
         from that package",
        .0.join(", ")
    )]
    NotInstalled(Vec<String>),
    #[error(
        "etcd was replaced on node {0}, but a cluster with two control nodes loses its quorum when one member restarts; add a \
         third control node, or restart addax.service on each of them"
    )]
    Quorum(String),
}

/// The work that remains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Plan {
    /// The restarts, in their order.
    Restarts(Vec<Restart>),
    /// The restarts are unknown until this node reports.
    Unknown(String),
}

/// Plans the remaining restarts. `wanted` is the package of the command.
pub fn plan(observed: &Observed, wanted: &Package) -> Result<Plan, Failure> {
    let reports = || observed.nodes.iter().filter_map(|node| Some((node, node.current_report()?)));
    if let Some((node, message)) = reports().find_map(|(node, report)| Some((node, report.failure.clone()?))) {
        return Err(Failure::Node { node: node.name.clone(), message });
    }
    if let Some(node) = observed.nodes.iter().find(|node| node.current_report().is_none()) {
        return Ok(Plan::Unknown(node.name.clone()));
    }
    let others = reports().filter(|(_, report)| !report.package.matches(wanted));
    let others: Vec<_> = others.map(|(node, _)| node.name.clone()).collect();
    if !others.is_empty() {
        return Err(Failure::NotInstalled(others));
    }
    let mut restarts = Vec::new();
    for (node, report) in reports() {
        // A single member is no more available than a single API server, whose restart is unavoidable as well.
        if observed.etcd_voters == 2 && report.outdated.contains(&Process::Etcd) {
            return Err(Failure::Quorum(node.name.clone()));
        }
        for processes in report.outdated.chunk_by(|a, b| a.stage() == b.stage()) {
            let is_control_plane = node.is_control_node && processes[0].stage() == Stage::Machine;
            let restart = Restart { node: node.name.clone(), processes: processes.to_vec(), report: report.id.clone() };
            restarts.push(((!is_control_plane, !node.is_control_node), restart));
        }
    }
    restarts.sort_by_key(|(rank, _)| *rank);
    Ok(Plan::Restarts(restarts.into_iter().map(|(_, restart)| restart).collect()))
}

/// Chooses the next step of the command.
pub fn decide(observed: &Observed, wanted: &Package) -> Step {
    let restarts = match plan(observed, wanted) {
        Ok(Plan::Restarts(restarts)) => restarts,
        Ok(Plan::Unknown(node)) => return Step::Wait(Obstacle::NoReport(node)),
        Err(failure) => return Step::Fail(failure),
    };
    let name_of = |matches: fn(&NodeState) -> bool| {
        observed.nodes.iter().find(|node| matches(node)).map(|node| node.name.clone())
    };
    let obstacle = name_of(|node| node.current_report().is_some_and(|report| report.id == node.request.restart))
        .map(Obstacle::Restarting)
        .or_else(|| observed.unready_api_server.clone().map(Obstacle::ApiServerNotReady))
        .or_else(|| name_of(|node| !node.is_ready).map(Obstacle::NodeNotReady))
        .or_else(|| observed.unhealthy_volume.clone().map(Obstacle::VolumeNotHealthy));
    obstacle.map(Step::Wait).or_else(|| restarts.into_iter().next().map(Step::Restart)).unwrap_or(Step::Done)
}

/// What a node does about a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Response {
    Nothing,
    /// Publish a new report.
    Report,
    /// Restart the first stage of the last report, and then publish a new one.
    Restart,
}

/// Chooses the response of a node. `last` is the latest report of this manager process, with its age.
pub fn respond(request: &Request, last: Option<(&Report, Duration)>) -> Response {
    match last {
        _ if request.inspect.is_empty() => Response::Nothing,
        Some((report, age)) if report.inspect == request.inspect => {
            if report.id != request.restart {
                Response::Nothing
            } else if age < REPORT_LIFETIME {
                Response::Restart
            } else {
                Response::Report
            }
        }
        _ => Response::Report,
    }
}
