//! Publishes a node's probes of the storage network, and tells its agent whom to probe (the faulty side leaves,
//! rule 34; ADR 62).
//!
//! Only the node's own manager does either. The status of a dead node therefore keeps its address, and the other nodes
//! continue to probe it.

use std::collections::{BTreeMap, BTreeSet};

use addax_api::reach::{CONDITION_STORAGE_REACHABLE, StorageNetwork};
use addax_api::{NodeStatus, condition};
use jiff::Timestamp;

use crate::model::action::{Action, AgentCall};
use crate::model::observed::{Observed, Tabled};
use crate::model::patch;
use crate::model::reach::{Peer, Probes};

/// Updates the node's report, and the condition that summarizes the other nodes' reports about it.
pub(super) fn report(observed: &Observed, name: &str, status: &mut NodeStatus, now: Timestamp) {
    if name == observed.this_node.name {
        let requested_round = observed.reach.requested.map_or(0, |(round, _)| round);
        let reach = observed.agent(name).and_then(|agent| agent.reach.as_ref());
        status.storage_network = reach.map(|reach| StorageNetwork { requested_round, ..reach.results.clone() });
    }
    let (lost, reached): (Vec<_>, Vec<_>) = observed.links_to(name, now).partition(|(_, seen)| seen.link.is_lost());
    let conditions = &mut status.conditions;
    match patch::some(lost.iter().map(|(from, _)| (*from).to_owned())) {
        None if reached.is_empty() => condition::remove(conditions, CONDITION_STORAGE_REACHABLE),
        None => condition::set(conditions, CONDITION_STORAGE_REACHABLE, true, "Reachable", "", now),
        Some(nodes) => {
            let is_reachable = reached.len() >= lost.len();
            let reason = if is_reachable { "PartlyReachable" } else { "Unreachable" };
            let address = observed.reach.reports.get(name).map_or("", |report| report.address.as_str());
            let message = format!(
                "the node's data plane at {address} does not respond to full-size packets from {nodes}; check that the node \
                 and its data plane are running, and then the links, the MTU and the firewalls between these nodes"
            );
            condition::set(conditions, CONDITION_STORAGE_REACHABLE, is_reachable, reason, &message, now)
        }
    };
}

/// Returns the call that updates the agent's peers and round, if they are outdated.
pub(super) fn request(observed: &Observed, name: &str, now: Timestamp) -> Option<Action> {
    let agent = observed.agent(name).filter(|_| name == observed.this_node.name)?;
    let known = &agent.reach.as_ref()?.probes;
    let engines = observed.replicas.on_node(name).filter_map(|replica| observed.engine_of(&replica.spec.volume_name));
    // The loss of one of two replicas needs a verdict, which then does not wait for probes that start after the loss.
    let volumes = observed.engines.on_node(name).map(|engine| engine.spec.volume_name.as_str());
    let pairs = volumes.filter(|volume| observed.config_of(volume).is_some_and(|config| config.in_sync.len() == 2));
    let partners = pairs.flat_map(|volume| observed.replicas.of_volume(volume)).filter_map(Tabled::node);
    let watched: BTreeSet<&str> = engines.filter_map(Tabled::node).chain(partners).collect();
    let others = observed.reach.reports.iter().filter(|(node, report)| *node != name && !report.address.is_empty());
    let peers: BTreeMap<String, Peer> = others
        .map(|(node, report)| {
            (node.clone(), Peer { address: report.address.clone(), watched: watched.contains(node.as_str()) })
        })
        .collect();
    let probes = Probes { peers, round: observed.reach.round() };
    (probes != *known).then(|| agent.ask(name, AgentCall::SetProbes(probes), now))
}

#[cfg(test)]
mod tests {
    use addax_api::ConditionStatus;
    use addax_api::reach::Link;

    use super::*;
    use crate::model::reach::AgentReach;
    use crate::testing::builders::{agent, at, engine, node, observed, replica};

    /// Three nodes, of which `isolated` reaches no other one.
    fn cluster(isolated: &str) -> Observed {
        let names = ["n1", "n2", "n3"];
        let mut seen = names.iter().fold(observed().me("n1").with(agent("n1")), |seen, name| seen.with(node(name)));
        for name in names {
            let link = |peer: &str| if [name, peer].contains(&isolated) { Link::Unreachable } else { Link::Reached };
            let peers =
                names.into_iter().filter(|peer| *peer != name).map(|peer| (peer.to_owned(), link(peer))).collect();
            let status = StorageNetwork { address: format!("{name}:4420"), peers, ..StorageNetwork::default() };
            seen.reach.note(name, Some(&status), at(0));
        }
        seen
    }

    #[test]
    fn only_the_nodes_that_run_the_engines_of_local_replicas_are_watched() {
        let mut seen =
            cluster("").with(replica("a", "v").on("n1", "d")).with(engine("v").on("n2")).with(engine("w").on("n3"));
        assert_eq!(request(&seen, "n1", at(0)), None, "an older agent is not asked");
        seen.agents.get_mut("n1").unwrap().reach = Some(AgentReach::default());
        let Some(Action::Agent { call: AgentCall::SetProbes(probes), .. }) = request(&seen, "n1", at(0)) else {
            panic!("the agent is not asked to probe")
        };
        let peers: Vec<_> = probes.peers.iter().map(|(node, peer)| (node.as_str(), peer.watched)).collect();
        assert_eq!(peers, [("n2", true), ("n3", false)]);
        seen.agents.get_mut("n1").unwrap().reach = Some(AgentReach { probes, ..AgentReach::default() });
        assert_eq!(request(&seen, "n1", at(0)), None);
        seen.reach.request_after(at(1), at(1));
        assert!(request(&seen, "n1", at(1)).is_some());
    }

    #[test]
    fn the_condition_is_false_only_on_the_isolated_node() {
        let seen = cluster("n2");
        let found = ["n1", "n2", "n3"].map(|name| {
            let mut status = NodeStatus::default();
            report(&seen, name, &mut status, at(0));
            let found = condition::get(&status.conditions, CONDITION_STORAGE_REACHABLE).unwrap();
            assert!(found.message.contains(&format!("{name}:4420")));
            found.status
        });
        assert_eq!(found, [ConditionStatus::True, ConditionStatus::False, ConditionStatus::True]);
    }
}
