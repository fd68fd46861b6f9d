//! Limits on the rebuilds of all volumes: the number of concurrent rebuilds that a node receives, and their bandwidth.
//!
//! *Rules.* A rebuild counts from the moment at which a running engine is given a replica that is not in sync. The
//! cluster bandwidth limit is divided equally among the nodes whose engines are rebuilding, and each share is capped by
//! the per-node limit.
//!
//! *Invariant.* The limits are approximate. Managers decide independently, so rebuilds that start simultaneously may
//! exceed the count, and the bandwidth may be exceeded for [`SHARE_REFRESH_SECONDS`] after another node starts a rebuild.

use std::collections::BTreeSet;

use addax_api::engine::Mode;
use addax_api::{Engine, InstanceState, Replica};
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;

use crate::model::action::{Action, AgentCall, Key, Kind};
use crate::model::observed::{Observed, Tabled};
use crate::model::patch;

/// Interval in seconds at which a rebuilding node recomputes its bandwidth share.
const SHARE_REFRESH_SECONDS: i64 = 2;
/// Number of waiting volumes per node to reconcile when a rebuild may have ended there. The others rely on their own
/// timers.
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

/// Returns this manager's volumes that may start a rebuild when a rebuild of the given engine ends.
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

/// Sets the node's share of the rebuild bandwidth on its agent.
pub(crate) fn limit(observed: &Observed, node: &str, now: Timestamp) -> Vec<Action> {
    let Some(agent) = observed.agent(node) else { return Vec::new() };
    let settings = observed.settings_in_force();
    let bytes = |mib: u32| (mib > 0).then_some(u64::from(mib) << 20);
    let mut actions = Vec::new();
    let part = bytes(settings.rebuild_bandwidth_cluster_limit).map(|all| {
        let mut nodes: BTreeSet<&str> = under_way(observed).map(|(engine, _)| engine.spec.node_id.as_str()).collect();
        if !nodes.insert(node) {
            actions.push(Action::RequeueAt(patch::after(now, SHARE_REFRESH_SECONDS)));
        }
        all / nodes.len() as u64
    });
    let bytes_per_second = part.into_iter().chain(bytes(settings.rebuild_bandwidth_per_node_limit)).min().unwrap_or(0);
    if bytes_per_second != agent.rebuild_limit {
        actions.push(agent.ask(node, AgentCall::SetRebuildLimit(pb::SetRebuildLimitRequest { bytes_per_second }), now));
    }
    actions
}
