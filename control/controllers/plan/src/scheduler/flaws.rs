//! Scores the placement of a volume's replicas as a single comparable value.
//!
//! The same score chooses the placement of a new replica, decides whether a replica moves, and selects the surplus
//! replica to remove. A replica moves only if that lowers the score, so moves terminate.

use addax_api::Node;

use super::{Place, Request};
use crate::model::observed::Observed;

/// The violations of a set of placements, most severe first. Lower is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Violations {
    /// Pairs of replicas on the same node.
    pub shared_nodes: usize,
    /// Pairs of replicas in the same zone.
    pub shared_zones: usize,
    /// The node that should have a local replica has none.
    pub remote: bool,
    /// Pairs of replicas on the same disk.
    pub shared_disks: usize,
}

impl Violations {
    /// The violations of the existing replicas in the request.
    pub fn of(observed: &Observed, request: &Request<'_>) -> Self {
        ExistingReplicas::new(observed, request).flaws
    }

    /// The violations after adding a replica at `new`.
    pub fn with(observed: &Observed, request: &Request<'_>, new: &Place) -> Self {
        ExistingReplicas::new(observed, request).with(observed.nodes.get(&new.node), &new.node, &new.disk)
    }
}

/// The existing replicas of a request, looked up once for all candidates.
pub(super) struct ExistingReplicas<'a> {
    request: &'a Request<'a>,
    zones: Vec<&'a str>,
    flaws: Violations,
}

impl<'a> ExistingReplicas<'a> {
    pub(super) fn new(observed: &'a Observed, request: &'a Request<'a>) -> Self {
        let flaws = Violations { remote: request.local.is_some(), ..Violations::default() };
        let mut beside = Self { request, zones: Vec::new(), flaws };
        for place in &request.beside {
            beside.flaws = beside.with(observed.nodes.get(&place.node), &place.node, &place.disk);
            beside.zones.push(zone(observed, &place.node));
        }
        beside
    }

    /// The violations with one more replica.
    pub(super) fn with(&self, object: Option<&Node>, node: &str, disk: &str) -> Violations {
        let mut flaws = self.flaws;
        for (other, zone) in self.request.beside.iter().zip(&self.zones) {
            flaws.shared_nodes += usize::from(other.node == node);
            flaws.shared_zones += usize::from(*zone == object.map_or("", Node::zone));
            flaws.shared_disks += usize::from(other.node == node && other.disk == disk);
        }
        flaws.remote &= self.request.local != Some(node);
        flaws
    }
}

/// The node's zone; empty when it has none.
pub(super) fn zone<'a>(observed: &'a Observed, node: &str) -> &'a str {
    observed.nodes.get(node).map_or("", Node::zone)
}
