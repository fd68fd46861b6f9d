//! How good the places of a volume's copies are, as one value that can be compared.
//!
//! The same measure chooses the place of a new copy, decides whether a copy moves, and which one goes when there are too many.
//! Since a copy moves only when that makes it smaller, moves come to an end.

use super::filter::percent;
use super::{Place, Request};
use crate::observed::Observed;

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
        let mut flaws = Self { remote: request.local.is_some(), ..Self::default() };
        for (index, place) in request.beside.iter().enumerate() {
            flaws.add(observed, request, &request.beside[..index], place, 0);
        }
        flaws
    }

    /// Of these and a new one, whose disk is yet to get the volume and its snapshots.
    pub fn with(observed: &Observed, request: &Request<'_>, new: &Place) -> Self {
        let snapshots = observed.snapshots.of_volume(request.volume).filter_map(|snapshot| snapshot.status.as_ref());
        let coming = snapshots.map(|status| status.allocated_bytes).fold(request.size, i64::saturating_add);
        let mut flaws = Self::of(observed, request);
        flaws.add(observed, request, &request.beside, new, coming);
        flaws
    }

    fn add(&mut self, observed: &Observed, request: &Request<'_>, others: &[Place], place: &Place, coming: i64) {
        let own_zone = zone(observed, &place.node);
        for other in others {
            self.shared_nodes += usize::from(other.node == place.node);
            self.shared_zones += usize::from(zone(observed, &other.node) == own_zone);
            self.shared_disks += usize::from(other == place);
        }
        self.remote &= request.local != Some(place.node.as_str());
        let disk = observed.nodes.get(&place.node).and_then(|node| node.status.as_ref()?.disk_status.get(&place.disk));
        self.pressed += usize::from(request.pressure.zip(disk).is_some_and(|(most, disk)| {
            let used = disk.storage_maximum.saturating_sub(disk.storage_available);
            used.saturating_add(coming) > percent(disk.storage_maximum, most)
        }));
    }
}

/// The node's zone; empty when it has none.
pub(super) fn zone<'a>(observed: &'a Observed, node: &str) -> &'a str {
    observed.nodes.get(node).map_or("", |node| &node.spec.zone)
}
