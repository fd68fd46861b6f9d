//! What the rebuilds of all volumes may take together: how many a node receives at once, and how fast they copy.
//!
//! *Rules.* A rebuild counts from the moment at which a running engine is given a replica that is not in sync. The cluster's
//! bandwidth goes in equal parts to the nodes whose engines rebuild, and no node gets more than a node may have.
//!
//! *Invariant.* None that is exact: managers decide apart, so rebuilds that begin at the same moment may exceed the count, and
//! the bandwidth may be exceeded for [`LOOK_SECONDS`] after another node has begun.

use std::collections::BTreeSet;

use addax_api::engine::Mode;
use addax_api::{Engine, InstanceState, Replica};
use jiff::Timestamp;

use crate::model::action::{Action, AgentCall, Key, Kind};
use crate::model::observed::{Observed, Tabled};
use crate::model::patch;

/// How often a node that rebuilds looks with how many it shares, in seconds.
const LOOK_SECONDS: i64 = 2;
/// Volumes that are looked at for a node when a rebuild may have ended there; the others look by their own timers.
const NEXT_IN_LINE: usize = 2;

/// Every replica that is being rebuilt, with its engine.
fn under_way(observed: &Observed) -> impl Iterator<Item = (&Engine, &Replica)> {
    let runs =
        |engine: &&Engine| engine.status.as_ref().is_some_and(|status| status.current_state == InstanceState::Running);
    observed.engines.notable().filter(runs).flat_map(move |engine| {
        let volume = observed.volumes.get(&engine.spec.volume_name);
        let config = volume.and_then(|volume| volume.status.as_ref()?.config.as_ref());
        let joins = move |name: &&String| config.is_some_and(|config| !config.is_in_sync(name));
        let names = engine.spec.replica_addresses.keys().filter(joins);
        names.filter_map(move |name| Some((engine, observed.replicas.get(name)?)))
    })
}

/// How many replicas on the node are being rebuilt, of all volumes.
pub(crate) fn received_by(observed: &Observed, node: &str) -> usize {
    under_way(observed).filter(|(_, replica)| replica.spec.node_id == node).count()
}

/// Volumes of this manager that may have their turn when a rebuild of that engine ends.
pub(crate) fn next_in_line(observed: &Observed, engine: &Engine) -> Vec<Key> {
    if !engine.is_notable() {
        return Vec::new();
    }
    let waits = |replica: &&Replica| {
        let is_mine = |engine: &Engine| engine.spec.node_id == observed.this_node.name && !engine.is_notable();
        let is_out = replica.spec.failed_at.is_some() || replica.spec.last_healthy_at.is_none();
        is_out && observed.engine_of(&replica.spec.volume_name).is_some_and(is_mine)
    };
    let modes = engine.status.iter().flat_map(|status| &status.replica_modes);
    let rebuilt = modes.filter(|(_, mode)| mode.mode == Mode::WO);
    let nodes = rebuilt.filter_map(|(name, _)| observed.replicas.get(name)?.node());
    let next = nodes.flat_map(|node| observed.replicas.on_node(node).filter(waits).take(NEXT_IN_LINE));
    next.map(|replica| Key::new(Kind::Volume, &replica.spec.volume_name)).collect()
}

/// Gives the node's agent its part of the bandwidth.
pub(crate) fn limit(observed: &Observed, node: &str, now: Timestamp) -> Vec<Action> {
    let Some(agent) = observed.agent(node) else { return Vec::new() };
    let settings = observed.settings_in_force();
    let bytes = |mib: u32| (mib > 0).then_some(u64::from(mib) << 20);
    let mut actions = Vec::new();
    let part = bytes(settings.rebuild_bandwidth_cluster_limit).map(|all| {
        let mut nodes: BTreeSet<&str> = under_way(observed).map(|(engine, _)| engine.spec.node_id.as_str()).collect();
        if !nodes.insert(node) {
            actions.push(Action::RequeueAt(patch::after(now, LOOK_SECONDS)));
        }
        all / nodes.len() as u64
    });
    let bytes_per_second = part.into_iter().chain(bytes(settings.rebuild_bandwidth_per_node_limit)).min().unwrap_or(0);
    if bytes_per_second != agent.rebuild_limit {
        actions.push(agent.ask(node, AgentCall::SetRebuildLimit { bytes_per_second }, now));
    }
    actions
}
