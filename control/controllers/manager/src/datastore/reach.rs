//! Keeps the nodes' reports about the storage network in the cache, and requests rounds of probes after losses.

use std::collections::BTreeSet;

use addax_plan::model::action::{Key, Kind};
use addax_plan::related;

use super::CachedState;

impl CachedState {
    /// Stores the report of a Node that has changed, and returns the affected objects.
    pub(super) fn note_report(&mut self, node: &str) -> BTreeSet<Key> {
        let observed = &mut self.observed;
        let before = observed.reach.reports.get(node).cloned();
        let status = observed.nodes.get(node).and_then(|node| node.status.as_ref()?.storage_network.as_ref());
        let round = observed.reach.round();
        observed.reach.note(node, status, self.now);
        let mut keys = related::of_report(observed, node, before.as_ref());
        keys.extend((observed.reach.round() != round).then(|| Key::new(Kind::Node, &observed.this_node.name)));
        keys
    }

    /// Requests a round if an engine of the agent waits for a verdict, or if the agent has lost a peer that no node has
    /// reported as lost yet. Returns the Node that must publish the request.
    pub(super) fn request_round(&mut self, node: &str) -> Option<Key> {
        let observed = &self.observed;
        let agent = observed.agent(node)?;
        let waits = agent.engines.values().filter_map(|engine| Some(engine.verdict_wait.as_ref()?.since));
        let is_reported = |peer: &str| observed.links_to(peer, self.now).any(|(_, seen)| seen.link.is_lost());
        let peers =
            agent.reach.iter().filter(|_| node == observed.this_node.name).flat_map(|reach| &reach.results.peers);
        let lost: BTreeSet<String> = peers.filter(|(_, link)| link.is_lost()).map(|(peer, _)| peer.clone()).collect();
        let is_news = lost.difference(&self.lost_peers).any(|peer| !is_reported(peer));
        let loss = waits.chain(is_news.then_some(self.now)).max();
        if node == observed.this_node.name {
            self.lost_peers = lost;
        }
        self.observed.reach.request_after(loss?, self.now).then(|| Key::new(Kind::Node, &self.observed.this_node.name))
    }
}
