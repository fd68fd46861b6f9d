//! How good the places of a volume's copies are, as one value that can be compared.
//!
//! The same measure chooses the place of a new copy, decides whether a copy moves, and which one goes when there are too many.
//! Since a copy moves only when that makes it smaller, moves come to an end.

use addax_api::Node;

use super::filter::percent;
use super::{Place, Request};
use crate::model::observed::Observed;

/// What is wrong with some places, the worst first; less is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flaws {
    /// Pairs of copies on one node.
    pub shared_nodes: usize,
    /// Pairs of copies in one zone.
    pub shared_zones: usize,
    /// The node that should have a copy has none.
    pub remote: bool,
    /// Pairs of copies on one disk.
    pub shared_disks: usize,
    /// Copies on disks that are nearly full.
    pub pressed: usize,
}

impl Flaws {
    /// Of the copies that the request names.
    pub fn of(observed: &Observed, request: &Request<'_>) -> Self {
        Beside::new(observed, request).flaws
    }

    /// Of these and a new one, whose disk is yet to get the volume and its snapshots.
    pub fn with(observed: &Observed, request: &Request<'_>, new: &Place) -> Self {
        Beside::new(observed, request).with(observed.nodes.get(&new.node), &new.node, &new.disk)
    }
}

/// The copies that a request names, looked up once for all places that are tried beside them.
pub(super) struct Beside<'a> {
    request: &'a Request<'a>,
    zones: Vec<&'a str>,
    flaws: Flaws,
    /// Bytes that a new copy brings to its disk.
    coming: i64,
}

impl<'a> Beside<'a> {
    pub(super) fn new(observed: &'a Observed, request: &'a Request<'a>) -> Self {
        let flaws = Flaws { remote: request.local.is_some(), ..Flaws::default() };
        let mut beside = Self { request, zones: Vec::new(), flaws, coming: 0 };
        for place in &request.beside {
            beside.flaws = beside.with(observed.nodes.get(&place.node), &place.node, &place.disk);
            beside.zones.push(zone(observed, &place.node));
        }
        beside.coming = request.size.saturating_add(request.snapshot_bytes);
        beside
    }

    /// The flaws with one more copy.
    pub(super) fn with(&self, object: Option<&Node>, node: &str, disk: &str) -> Flaws {
        let mut flaws = self.flaws;
        for (other, zone) in self.request.beside.iter().zip(&self.zones) {
            flaws.shared_nodes += usize::from(other.node == node);
            flaws.shared_zones += usize::from(*zone == object.map_or("", Node::zone));
            flaws.shared_disks += usize::from(other.node == node && other.disk == disk);
        }
        flaws.remote &= self.request.local != Some(node);
        let limit =
            self.request.pressure.and_then(|most| Some((most, object?.status.as_ref()?.disk_status.get(disk)?)));
        flaws.pressed += usize::from(limit.is_some_and(|(most, disk)| {
            let used = disk.storage_maximum.saturating_sub(disk.storage_available);
            used.saturating_add(self.coming) > percent(disk.storage_maximum, most)
        }));
        flaws
    }
}

/// The node's zone; empty when it has none.
pub(super) fn zone<'a>(observed: &'a Observed, node: &str) -> &'a str {
    observed.nodes.get(node).map_or("", Node::zone)
}
