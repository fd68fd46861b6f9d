//! Standby paths: the nodes that offer a volume with failover to its hosts, and what each of them offers (ADR 64).
//!
//! *Flow.* The volume's plan writes `wanted` to `status.paths`. The plan of each InstanceManager passes the paths of
//! its node to the agent (`calls`), and copies the agent's reports to its own status, from which `wanted` reads them.
//!
//! *Rules.* A node gets a path when it runs the engine or has an in-sync replica. It keeps the path while it has any
//! replica of the volume, so that hosts do not lose a controller during a rebuild. A path admits the hosts of the Engine's
//! spec that are not denied (acknowledgement, rule 1; irreversible facts, rule 30). Between two engines it stays as it
//! is, so that hosts stay connected.
//!
//! *Invariants.*
//! - The paths of a volume have distinct controller ID ranges. Ranges are assigned in rotation, because a host may
//!   still have a controller of a path that was removed, and would reject a second one with the same ID.
//! - An InstanceManager reports a path from before its agent offers it until after the data plane has removed it.
//! - No path has an outdated size, because a volume is expanded only after every node that reports a path has confirmed
//!   its withdrawal (`unconfirmed`). Linux would shrink its device to that size.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use addax_api::access::{AccessPolicy, Frontend};
use addax_api::paths::{CONTROLLER_ID_RANGES, HostListener, PathReport, PathState, PathWithdrawal, VolumePath};
use addax_api::volume::VolumeState;
use addax_api::{Engine, ResourceExt, Volume};
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;

use crate::model::action::{Action, AgentCall, Key, Kind};
use crate::model::observed::{AgentView, Observed, Tabled};

/// What a node offers for one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DesiredPath {
    /// UUID of the namespace.
    pub uuid: String,
    /// Size of the namespace in bytes.
    pub size_bytes: i64,
    /// The logical sector size in bytes, or 0 for the default.
    pub sector_size: u32,
    /// Number of reactors that the volume may use. 0 means 1.
    pub reactors: u32,
    /// Index of the controller ID range. `None` if the node only lists the volume in its discovery log page.
    pub controller_id_range: Option<u32>,
    /// The hosts that may connect, and to which discovery lists the volume.
    pub allowed_hosts: Vec<String>,
    /// The hosts' Secrets. The executor adds their keys.
    pub access_policy: AccessPolicy,
    /// The addresses that discovery lists, and whether each is known to accept connections.
    pub addresses: BTreeMap<SocketAddr, bool>,
}

/// A path as reported by an agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentPath {
    /// The last request. `None` if a restarted agent has found the path in its data plane.
    pub desired: Option<DesiredPath>,
    /// The version of each host's Secret that was sent with the request.
    pub versions: BTreeMap<String, String>,
    /// Whether the data plane has applied a request.
    pub report: PathReport,
}

/// The nodes for which a host has requested the volume with failover.
fn failover_nodes<'a>(observed: &'a Observed, volume: &Volume) -> impl Iterator<Item = &'a str> + use<'a> {
    let attachment = observed.attachments.get(&volume.name_any());
    let tickets = attachment.into_iter().flat_map(|found| found.spec.tickets.values());
    let tickets = tickets.filter(|ticket| ticket.type_.is_for_hosts() && ticket.parameters.failover);
    tickets.map(|ticket| ticket.node_id.as_str())
}

fn needs_paths(observed: &Observed, volume: &Volume) -> bool {
    let engine = observed.engine_of(&volume.name_any());
    let frontend = engine.map_or(volume.frontend(), |engine| engine.spec.frontend);
    frontend == Frontend::Nvmf && !volume.is_being_erased() && failover_nodes(observed, volume).next().is_some()
}

/// Returns the paths of a volume, whose status is otherwise up to date, and the controller ID range to assign next.
pub(crate) fn wanted(observed: &Observed, volume: &Volume, now: Timestamp) -> (Vec<VolumePath>, u32) {
    let mut next = volume.status.as_ref().map_or(0, |status| status.next_controller_id_range);
    let name = volume.name_any();
    let Some(config) = observed.config_of(&name).filter(|_| needs_paths(observed, volume)) else {
        return (Vec::new(), next);
    };
    let engine = observed.engine_of(&name);
    let replicas = observed.replicas.of_volume(&name).filter(|replica| {
        let has_path = volume.path_on(&replica.spec.node_id).is_some() && !replica.is_deleting();
        has_path || config.is_in_sync(&replica.name_any())
    });
    let nodes = replicas.map(|replica| replica.spec.node_id.as_str());
    let nodes: BTreeSet<&str> = nodes.chain(engine.map(|engine| engine.spec.node_id.as_str())).collect();
    let mut used: BTreeSet<u32> = volume.paths().iter().map(|path| path.controller_id_range).collect();
    let mut assign = || {
        let mut ranges = (0..CONTROLLER_ID_RANGES).map(|step| next.wrapping_add(step) % CONTROLLER_ID_RANGES);
        let range = ranges.find(|range| !used.contains(range)).unwrap_or_default();
        used.insert(range);
        next = (range + 1) % CONTROLLER_ID_RANGES;
        range
    };
    let path = |node: &str| {
        let controller_id_range = volume.path_on(node).map_or_else(&mut assign, |path| path.controller_id_range);
        VolumePath { node: node.to_owned(), controller_id_range, ..describe(observed, volume, node, now) }
    };
    let paths = nodes.into_iter().map(path).collect();
    (paths, next)
}

/// Returns the state, the addresses and the message of the path on a node.
fn describe(observed: &Observed, volume: &Volume, node: &str, now: Timestamp) -> VolumePath {
    let name = volume.name_any();
    let unavailable = |message: &str| VolumePath { message: message.to_owned(), ..VolumePath::default() };
    let agent = observed.instance_managers.get(node).and_then(|found| found.status.as_ref());
    let Some(agent) = agent.filter(|_| observed.is_alive(node, now)) else {
        return unavailable("the node does not respond");
    };
    let Some(listener) = agent.host_listener.clone() else {
        return unavailable("the node's agent does not support standby paths; upgrade it");
    };
    let is_active =
        |status: &&addax_api::VolumeStatus| status.state == VolumeState::Attached && status.current_node_id == node;
    if let Some(endpoint) = volume.status.as_ref().filter(is_active).and_then(|status| status.endpoint.as_ref()) {
        let listener = Some(HostListener { trsvcid: endpoint.trsvcid, ..listener });
        return VolumePath { state: PathState::Active, listener, ..VolumePath::default() };
    }
    let is_isolated = || crate::model::predicates::wants_own_process(volume, &observed.settings_in_force());
    if observed.engine_of(&name).map_or_else(is_isolated, |engine| engine.spec.isolated) {
        return unavailable("a volume with a dedicated process has no standby paths");
    }
    if volume.path_withdrawal().is_some() {
        return VolumePath { listener: Some(listener), ..unavailable("the path is withdrawn for an expansion") };
    }
    let PathReport { ready, message, .. } = agent.paths.get(&name).cloned().unwrap_or_default();
    let state = if ready { PathState::Standby } else { PathState::Unavailable };
    VolumePath { state, listener: Some(listener), message, ..VolumePath::default() }
}

fn desired(volume: &Volume, engine: &Engine, path: &VolumePath) -> Option<DesiredPath> {
    let mut allowed_hosts = engine.spec.allowed_hosts.clone();
    allowed_hosts.retain(|host| volume.facts().is_none_or(|facts| !facts.denied_hosts.contains(host)));
    let mut host_secrets = engine.spec.access_policy.host_secrets.clone();
    host_secrets.retain(|host, _| allowed_hosts.contains(host));
    let listed = |path: &VolumePath| Some((path.listener.as_ref()?.address()?, path.state != PathState::Unavailable));
    let is_standby = !engine.spec.isolated && volume.path_withdrawal().is_none();
    Some(DesiredPath {
        uuid: engine.spec.uuid.clone(),
        // Only the record has the size that hosts see; the Engine's spec is ahead during an expansion.
        size_bytes: volume.status.as_ref()?.config.as_ref()?.size,
        sector_size: engine.spec.sector_size,
        reactors: engine.spec.reactors,
        controller_id_range: is_standby.then_some(path.controller_id_range),
        allowed_hosts,
        access_policy: AccessPolicy { host_secrets, ..AccessPolicy::default() },
        addresses: volume.paths().iter().filter_map(listed).collect(),
    })
}

/// The names of the volumes that can have a path on a node, with repetitions.
fn candidates<'a>(observed: &'a Observed, node: &str) -> Vec<&'a str> {
    let of_replicas = observed.replicas.on_node(node).map(|replica| replica.spec.volume_name.as_str());
    of_replicas.chain(observed.engines.on_node(node).map(|engine| engine.spec.volume_name.as_str())).collect()
}

/// The volumes whose status has a path on a node.
pub fn volumes_on<'a>(observed: &'a Observed, node: &str) -> BTreeMap<&'a str, &'a Volume> {
    let volumes = candidates(observed, node).into_iter().filter_map(|name| Some((name, observed.volumes.get(name)?)));
    volumes.filter(|(_, volume)| volume.path_on(node).is_some()).collect()
}

/// Returns the reports for the status of a node's InstanceManager.
pub(crate) fn reports(observed: &Observed, node: &str, agent: &AgentView) -> BTreeMap<String, PathReport> {
    let has_paths = |name: &&str| {
        agent.host_listener.is_some() && observed.volumes.get(name).is_some_and(|volume| needs_paths(observed, volume))
    };
    // A superseded engine is a path too, even if the node no longer has one in the volume's status.
    let expected = volumes_on(observed, node).into_keys().chain(agent.engines.keys().map(String::as_str));
    let mut reports: BTreeMap<String, PathReport> =
        expected.filter(has_paths).map(|name| (name.to_owned(), PathReport::default())).collect();
    for (name, path) in &agent.paths {
        let mut report = path.report.clone();
        if report.ready && path.desired.as_ref().is_some_and(|desired| desired.controller_id_range.is_none()) {
            let has_no_other_engine = |requested: &PathWithdrawal| {
                agent.engines.get(name).is_none_or(|engine| engine.epoch == requested.epoch)
            };
            report.ready = false;
            report.withdrawal =
                observed.volumes.get(name).and_then(Volume::path_withdrawal).filter(has_no_other_engine);
        }
        reports.insert(name.clone(), report);
    }
    reports
}

/// Returns the nodes that may offer a path of the volume and have not confirmed this withdrawal, or `None` if the volume
/// has no paths. A node that was removed from the cluster does not count.
pub(crate) fn unconfirmed<'a>(
    observed: &'a Observed,
    volume: &Volume,
    withdrawal: PathWithdrawal,
) -> Option<Vec<&'a str>> {
    let name = volume.name_any();
    let unconfirmed = observed.instance_managers.iter().filter_map(|manager| {
        let node = manager.spec.node_id.as_str();
        let status = manager.status.as_ref()?;
        let is_expected = status.host_listener.is_some() && volume.path_on(node).is_some();
        let may_offer = status.paths.get(&name).map_or(is_expected, |report| report.withdrawal != Some(withdrawal));
        (may_offer && observed.nodes.get(node).is_some()).then_some(node)
    });
    needs_paths(observed, volume).then(|| unconfirmed.collect())
}

/// The objects whose paths a change to this object affects.
pub(crate) fn related(observed: &Observed, key: &Key) -> Vec<Key> {
    let volume = match key.kind {
        Kind::InstanceManager => {
            return volumes_on(observed, &key.name).into_keys().map(|name| Key::new(Kind::Volume, name)).collect();
        }
        Kind::Volume | Kind::VolumeAttachment => observed.volumes.get(&key.name),
        Kind::Engine => observed.engines.get(&key.name).and_then(|found| observed.volumes.get(&found.spec.volume_name)),
        _ => None,
    };
    volume.into_iter().flat_map(Volume::paths).map(|path| Key::new(Kind::InstanceManager, &path.node)).collect()
}

/// Returns the calls that bring the paths of a node's agent up to date.
pub(crate) fn calls(observed: &Observed, node: &str, now: Timestamp) -> Vec<Action> {
    let Some(agent) = observed.agent(node).filter(|agent| agent.host_listener.is_some()) else { return Vec::new() };
    let offered = agent.paths.keys().map(String::as_str);
    let names: BTreeSet<&str> = volumes_on(observed, node).into_keys().chain(offered).collect();
    let calls = names.into_iter().filter_map(|name| call(observed, node, agent, name));
    calls.map(|call| agent.ask(node, call, now)).collect()
}

fn call(observed: &Observed, node: &str, agent: &AgentView, name: &str) -> Option<AgentCall> {
    let seen = agent.paths.get(name);
    let volume = observed.volumes.get(name).filter(|volume| needs_paths(observed, volume));
    let Some((volume, path)) = volume.and_then(|volume| Some((volume, volume.path_on(node)?))) else {
        return seen.map(|_| AgentCall::RemovePath(pb::RemovePathRequest { volume: name.to_owned() }));
    };
    // The path is offered only once it is reported, so that an expansion cannot overlook it.
    if seen.is_none() && !observed.instance_managers.get(node)?.status.as_ref()?.paths.contains_key(name) {
        return None;
    }
    // An engine whose tickets have moved is about to close, and its spec may no longer list their hosts.
    let is_requested = |engine: &&Engine| failover_nodes(observed, volume).any(|node| node == engine.spec.node_id);
    let desired = desired(volume, observed.engine_of(name).filter(is_requested)?, path)?;
    let is_current = |seen: &AgentPath| {
        // If the Secret is not in the cache yet, the agent may have a newer version than this manager knows.
        let has_keys = |(host, secret): (&String, &String)| {
            observed.kubernetes.secrets.get(secret).is_none_or(|version| seen.versions.get(host) == Some(version))
        };
        seen.desired.as_ref() == Some(&desired) && desired.access_policy.host_secrets.iter().all(has_keys)
    };
    if seen.is_some_and(is_current) {
        return None;
    }
    Some(AgentCall::SetPath { volume: name.to_owned(), desired: Box::new(desired) })
}
