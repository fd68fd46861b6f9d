//! Upgrades: rolls out engine images to nodes, and checks whether a cluster is ready for another release.
//!
//! *Rules.* Nodes switch to the image that the `default-engine-image` setting names. They switch one at a time, in name
//! order, each driven by its own manager. A node starts when the image has run stably on all earlier nodes and none of
//! its volumes is being opened or rebuilt. The node stops waiting for its volumes after the configured timeout, because
//! a defect in the running image may prevent them from ever finishing. A node on which the image does not start rolls
//! back and blocks the nodes after it.
//!
//! *Invariant.* Data safety does not depend on this module, because a volume treats the switch as a process crash. The
//! ordering only keeps I/O pauses short.
//!
//! # Example: an image that fails on the second node
//!
//! Nodes `a`, `b` and `c` run image `old` when the setting changes to `new`.
//!
//! 1. Node `a` has no earlier node, so it switches. The others report `Waiting`.
//! 2. Image `new` has run stably on `a`. Node `b` waits until its volumes are rebuilt, and then switches.
//! 3. The image does not start on `b`, which rolls back and reports `Failed`. Node `c` keeps waiting for `b`.

pub mod removed;

use addax_api::engine::Mode;
use addax_api::instance_manager::CONDITION_CURRENT;
use addax_api::node::CONDITION_READY;
use addax_api::reason::RolloutReason;
use addax_api::volume::Robustness;
use addax_api::{ConditionStatus, Engine, InstanceManagerStatus, InstanceState, Replica, ResourceExt, condition};
use jiff::Timestamp;

use crate::engine_image;
use crate::model::action::{Action, AgentCall};
use crate::model::observed::{AgentView, Observed, Tabled};
use crate::model::patch::{self, some};
use crate::model::predicates::{held, state_of};
use crate::volume::replenish;

/// The live nodes that can switch images, in name order.
fn nodes(
    observed: &Observed,
    now: Timestamp,
) -> impl Iterator<Item = (&str, &InstanceManagerStatus, &addax_api::Condition)> {
    observed.instance_managers.entries().filter(move |(node, _)| observed.is_alive(node, now)).filter_map(
        |(node, object)| {
            let status = object.status.as_ref().filter(|status| status.current_state == InstanceState::Running)?;
            Some((node, status, condition::get(&status.conditions, CONDITION_CURRENT)?))
        },
    )
}

/// Returns what the rollout of the image is waiting for, if any node does not run it yet.
pub(crate) fn waits_for(observed: &Observed, image: &str, now: Timestamp) -> Option<String> {
    let (node, _, current) = nodes(observed, now).find(|(_, status, _)| status.image != image)?;
    Some(format!(
        "waiting for node {node}: {}",
        if current.message.is_empty() { "the rollout has not started there" } else { &current.message }
    ))
}

/// Switches the node's image when it is the node's turn, and reports the progress.
pub(crate) fn step(
    observed: &Observed,
    node: &str,
    agent: &AgentView,
    status: &mut InstanceManagerStatus,
    now: Timestamp,
) -> Option<Action> {
    let Some(program) = &agent.software.program else {
        condition::remove(&mut status.conditions, CONDITION_CURRENT);
        return None;
    };
    status.image.clone_from(&program.proven);
    status.desired_image.clone_from(&program.wanted);
    let image = observed.settings_in_force().default_engine_image;
    let call = (program.wanted != image).then(|| agent.ask(node, AgentCall::UseImage(image.clone()), now));
    let is_current = program.proven == image && program.running == image;
    let (reason, message, action) = if is_current {
        (RolloutReason::Current.as_str(), String::new(), call)
    } else if call.is_none() && !program.error.is_empty() {
        (RolloutReason::Failed.as_str(), program.error.clone(), None)
    } else if let Some(why) =
        call.as_ref().filter(|_| program.proven != image).and_then(|_| obstacle(observed, node, &image, now))
    {
        (RolloutReason::Waiting.as_str(), why, Some(Action::RequeueAt(patch::after(now, 1))))
    } else {
        (
            RolloutReason::Replacing.as_str(),
            "the node's data plane is being replaced, or is not stable yet".to_owned(),
            call,
        )
    };
    condition::set(&mut status.conditions, CONDITION_CURRENT, is_current, reason, &message, now);
    action
}

fn obstacle(observed: &Observed, node: &str, image: &str, now: Timestamp) -> Option<String> {
    if let Some(why) = engine_image::lacks(observed, node, image) {
        return Some(why);
    }
    let line = || nodes(observed, now).take_while(|(other, ..)| *other <= node);
    if let Some((other, ..)) = line().filter(|(other, status, _)| *other != node && status.image != image).last() {
        return Some(format!("node {other} must be upgraded first"));
    }
    let has_just_begun = line().any(|(other, _, current)| other == node && current.status == ConditionStatus::True);
    let turn =
        line().map(|(.., current)| current.last_transition_time.0).max().filter(|_| !has_just_begun).unwrap_or(now);
    if patch::after(turn, observed.settings_in_force().engine_upgrade_wait_seconds) <= now {
        return None;
    }
    let served = observed.replicas.on_node(node).filter_map(|copy| observed.engine_of(&copy.spec.volume_name));
    let busy = served.chain(observed.engines.on_node(node)).find(|engine| is_busy(observed, engine, now))?;
    Some(format!("volume {} is being opened or rebuilt", busy.spec.volume_name))
}

/// Whether the engine is being opened or is rebuilding: it has too few in-sync replicas, and another replica can still
/// become in sync.
fn is_busy(observed: &Observed, engine: &Engine, now: Timestamp) -> bool {
    let volume = observed.volumes.get(&engine.spec.volume_name);
    let status = engine.status.clone().unwrap_or_default();
    let is_used = |copy: &Replica| status.replica_modes.get(&copy.name_any()).is_some_and(|mode| mode.mode == Mode::RW);
    let may_catch_up = |copy: &Replica| {
        let is_quarantined = volume.is_some_and(|volume| crate::replica::is_discarded(volume, &copy.name_any()));
        let is_broken =
            replenish::is_exhausted(copy) || matches!(state_of(copy), InstanceState::Error | InstanceState::Unknown);
        observed.is_alive(&copy.spec.node_id, now) && !copy.is_deleting() && !is_quarantined && !is_broken
    };
    let copies = || observed.replicas.of_volume(&engine.spec.volume_name);
    let lacks = volume
        .is_some_and(|volume| copies().filter(|copy| is_used(copy)).count() < volume.spec.number_of_replicas as usize);
    let is_active = matches!(status.current_state, InstanceState::Starting | InstanceState::Running);
    is_active && lacks && copies().any(|copy| !is_used(copy) && may_catch_up(copy))
}

/// A check that runs before or after a release is installed.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Check {
    /// The requirement.
    pub check: &'static str,
    /// The objects that violate it.
    pub failed: Option<String>,
}

/// The versions of all managers and agents.
fn versions(observed: &Observed) -> impl Iterator<Item = (String, &str)> {
    let managers =
        observed.nodes.entries().filter_map(|(node, o)| Some(("manager", node, &o.status.as_ref()?.version)));
    let agents =
        observed.instance_managers.entries().filter_map(|(node, o)| Some(("agent", node, &o.status.as_ref()?.version)));
    managers.chain(agents).map(|(role, node, version)| (format!("{role} of {node} ({version})"), version.as_str()))
}

/// Whether `to` is of the same minor version as `from`, or of the next one.
fn is_one_step(from: &str, to: &str) -> bool {
    let minor = |version: &str| {
        let mut parts = version.split('.').map(|part| part.parse::<u32>().ok().map(u64::from));
        parts.next()?.zip(parts.next()?)
    };
    minor(from).zip(minor(to)).is_some_and(|(from, to)| [from, (from.0, from.1 + 1), (from.0 + 1, 0)].contains(&to))
}

fn all_ready(observed: &Observed) -> Check {
    let down = observed.nodes.iter().filter(|node| !node.is_ready());
    Check { check: "nodes are ready", failed: some(down.map(ResourceExt::name_any)) }
}

/// Checks the disks that have replicas, because a node is ready even if its new data plane cannot load them.
fn disks_ready(observed: &Observed) -> Check {
    let mut failing = Vec::new();
    for (name, node) in observed.nodes.entries() {
        for (disk, status) in node.status.iter().flat_map(|status| &status.disk_status) {
            let is_used =
                !status.scheduled_replicas.is_empty() && node.spec.disks.get(disk).is_some_and(|spec| !spec.released);
            if is_used && !condition::is_true(&status.conditions, CONDITION_READY) {
                failing.push(format!("{name}/{disk} (see `addax disk show {name} {disk}`)"));
            }
        }
    }
    Check { check: "disks with replicas are ready", failed: some(failing.into_iter()) }
}

/// Runs the checks that must pass before release `version` is installed.
pub fn before(observed: &Observed, version: &str) -> Vec<Check> {
    let volumes = |check, fails: &dyn Fn(&addax_api::Volume, &addax_api::VolumeStatus) -> bool| {
        let failing =
            observed.volumes.iter().filter(|volume| volume.status.as_ref().is_some_and(|status| fails(volume, status)));
        Check { check, failed: some(failing.map(ResourceExt::name_any)) }
    };
    let far = versions(observed).filter(|(_, from)| !from.is_empty() && !is_one_step(from, version));
    let image = observed.settings_in_force().default_engine_image;
    let changing = observed.instance_managers.iter().filter(|object| {
        object.status.as_ref().is_some_and(|status| {
            condition::get(&status.conditions, CONDITION_CURRENT).is_some() && status.image != image
        })
    });
    vec![
        Check {
            check: "this release is of the running minor version or the next",
            failed: some(far.map(|(who, _)| who)),
        },
        all_ready(observed),
        Check { check: "no engine image rollout is in progress", failed: some(changing.map(ResourceExt::name_any)) },
        volumes("no volume is faulted or on hold", &|volume, status| {
            status.robustness == Robustness::Faulted || held(volume).is_some()
        }),
        volumes("attached volumes have all their replicas", &|volume, status| {
            status.robustness == Robustness::Degraded && volume.node().is_some()
        }),
        volumes("no volume is being reverted", &|_, status| status.reverting().is_some()),
    ]
}

/// Runs the checks that must pass after release `version` is installed.
pub fn after(observed: &Observed, version: &str) -> Vec<Check> {
    let others = versions(observed).filter(|(_, running)| *running != version);
    let faulty = observed.nodes.iter().filter(|node| node.has_data_plane_fault());
    vec![
        Check { check: "managers and agents run this release", failed: some(others.map(|(who, _)| who)) },
        all_ready(observed),
        Check { check: "data planes can start", failed: some(faulty.map(ResourceExt::name_any)) },
        disks_ready(observed),
    ]
}
