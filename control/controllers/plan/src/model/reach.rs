//! The nodes' reports of whom they reach on the storage network, timed by this manager's clock (the faulty side leaves,
//! rule 34; ADR 62).
//!
//! *Flow.* Each agent probes the other nodes' data planes, and its manager copies the results to the Node status. Every
//! manager passes each Node to [`Reach::note`].
//!
//! *Rounds.* Clocks of different nodes cannot show that a report was made after a loss. A manager that sees a loss
//! therefore requests a round with a number above all that it knows. Every agent then probes all of its peers, and
//! reports the number with the results.
//!
//! *Failures.* A node without a lease, an agent or a report says nothing. A node whose agent or data plane is known to
//! be restarting publishes no address, and all links to it are then unknown.

use std::collections::BTreeMap;

use addax_api::reach::{Link, StorageNetwork};
use jiff::Timestamp;

use super::observed::Observed;

/// Number of rounds whose times are kept. A report of an older round counts as arbitrarily old.
const ROUNDS_KEPT: usize = 16;

/// All reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    /// The report of each node, by node name.
    pub reports: BTreeMap<String, Report>,
    /// The latest round that this manager has requested, and the time of the request.
    pub requested: Option<(u64, Timestamp)>,
    /// When this manager first saw each recent round.
    rounds: BTreeMap<u64, Timestamp>,
}

/// The report of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// `ip:port` at which the node answers probes; empty while its data plane restarts.
    pub address: String,
    /// The peers whose result is known, by node name.
    pub peers: BTreeMap<String, Seen>,
    /// The node has probed all of its peers since this time.
    pub made_after: Timestamp,
}

/// One node's result for one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen {
    /// The result.
    pub link: Link,
    /// When this manager first saw that result. The agent reports a loss only after it has lasted for 1.5 s.
    pub since: Timestamp,
}

/// The probes that a manager requests from its agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Probes {
    /// The other nodes, by name.
    pub peers: BTreeMap<String, Peer>,
    /// The latest round that any node has requested.
    pub round: u64,
}

/// A node that an agent probes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    /// `ip:port` of its data plane.
    pub address: String,
    /// Whether it is probed frequently, because it shares an attached volume with the probing node.
    pub watched: bool,
}

/// The probes as reported by an agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AgentReach {
    /// The latest request.
    pub probes: Probes,
    /// The results. `requested_round` is not set.
    pub results: StorageNetwork,
}

impl Reach {
    /// The latest round that any node has requested.
    pub fn round(&self) -> u64 {
        self.rounds.last_key_value().map_or(0, |(round, _)| *round)
    }

    /// Requests a round, unless this manager has requested one since `loss`. Returns whether it did.
    pub fn request_after(&mut self, loss: Timestamp, now: Timestamp) -> bool {
        if self.requested.is_some_and(|(_, at)| at >= loss) {
            return false;
        }
        let round = self.round().saturating_add(1);
        let at = now.max(loss);
        self.see_round(round, at);
        self.requested = Some((round, at));
        true
    }

    /// Stores the report in a Node's status, or forgets it if there is none.
    pub fn note(&mut self, node: &str, status: Option<&StorageNetwork>, now: Timestamp) {
        let old = self.reports.remove(node);
        let Some(status) = status else { return };
        self.see_round(status.requested_round.max(status.completed_round), now);
        let seen = |(peer, link): (&String, &Link)| {
            let known = old.as_ref().and_then(|old| old.peers.get(peer)).filter(|known| known.link == *link);
            (peer.clone(), known.copied().unwrap_or(Seen { link: *link, since: now }))
        };
        let made_after = self.rounds.range(..=status.completed_round).next_back().map_or(Timestamp::MIN, |(_, at)| *at);
        let made_after = old.as_ref().map_or(made_after, |old| old.made_after.max(made_after));
        let report =
            Report { address: status.address.clone(), peers: status.peers.iter().map(seen).collect(), made_after };
        self.reports.insert(node.to_owned(), report);
    }

    /// The times that this manager has measured, which must follow a step of its clock.
    pub fn times_mut(&mut self) -> impl Iterator<Item = &mut Timestamp> {
        let reports = self.reports.values_mut().flat_map(|report| {
            let made_after = Some(&mut report.made_after).filter(|at| **at != Timestamp::MIN);
            report.peers.values_mut().map(|seen| &mut seen.since).chain(made_after)
        });
        reports.chain(self.rounds.values_mut()).chain(self.requested.as_mut().map(|(_, at)| at))
    }

    fn see_round(&mut self, round: u64, now: Timestamp) {
        if round > self.round() {
            self.rounds.insert(round, now);
        }
        if self.rounds.len() > ROUNDS_KEPT {
            self.rounds.pop_first();
        }
    }
}

impl Observed {
    /// The node's report, if the node has a valid lease and its agent runs.
    pub fn reach_report(&self, node: &str, now: Timestamp) -> Option<&Report> {
        self.reach.reports.get(node).filter(|_| self.is_alive(node, now))
    }

    /// What node `from` reports about node `to`; `None` if that is unknown, or if both are the same node.
    pub fn link(&self, from: &str, to: &str, now: Timestamp) -> Option<Seen> {
        self.reach.reports.get(to).filter(|report| !report.address.is_empty())?;
        self.reach_report(from, now)?.peers.get(to).copied()
    }

    /// The known links to a node, each with the node that reports it.
    pub fn links_to<'a>(&'a self, to: &'a str, now: Timestamp) -> impl Iterator<Item = (&'a str, Seen)> {
        self.reach.reports.keys().filter_map(move |from| Some((from.as_str(), self.link(from, to, now)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::builders::{at, node, observed};

    fn status(peers: &[(&str, Link)], completed_round: u64) -> StorageNetwork {
        let peers = peers.iter().map(|(peer, link)| ((*peer).to_owned(), *link)).collect();
        StorageNetwork { address: "10.0.0.1:4420".to_owned(), peers, requested_round: 0, completed_round }
    }

    #[test]
    fn a_report_counts_as_made_after_a_loss_only_once_it_completes_the_round() {
        let mut reach = Reach::default();
        reach.note("n2", Some(&status(&[("n1", Link::Reached)], 4)), at(0));
        assert!(reach.request_after(at(10), at(10)));
        assert!(!reach.request_after(at(10), at(11)));
        reach.note("n2", Some(&status(&[("n1", Link::Unreachable)], 4)), at(11));
        assert_eq!(reach.reports["n2"].made_after, at(0));
        reach.note("n2", Some(&status(&[("n1", Link::Unreachable)], 5)), at(12));
        assert_eq!(reach.reports["n2"].made_after, at(10));
        assert_eq!(reach.reports["n2"].peers["n1"].since, at(11));
    }

    #[test]
    fn links_from_a_dead_node_and_to_a_restarting_one_are_unknown() {
        let mut seen = observed().with(node("n1")).with(node("n2")).with(node("n3").dead());
        seen.reach.note("n1", Some(&status(&[("n2", Link::Refused), ("n3", Link::Unreachable)], 0)), at(0));
        seen.reach.note("n2", Some(&StorageNetwork::default()), at(0));
        seen.reach.note("n3", Some(&status(&[("n1", Link::Reached)], 0)), at(0));
        assert_eq!(seen.link("n1", "n2", at(0)), None);
        assert_eq!(seen.link("n3", "n1", at(0)), None);
        assert_eq!(seen.links_to("n3", at(0)).map(|(from, _)| from).collect::<Vec<_>>(), ["n1"]);
    }
}
