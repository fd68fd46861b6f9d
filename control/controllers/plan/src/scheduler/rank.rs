//! Ranks the eligible disks for a replica.

use std::collections::{BTreeMap, BTreeSet};

use addax_api::Node;

use super::flaws::ExistingReplicas;
use super::{Candidate, Place, Request, Scheduler};
use crate::failover::{self, hold_back};
use crate::model::hash::hash;
use crate::model::observed::{Observed, Tabled};
use crate::trash::csi::is_retired;

/// The best placement, or `None` if there is no candidate.
pub(super) fn best(scheduler: &Scheduler<'_>, request: &Request<'_>, fit: &[(&Node, Candidate<'_>)]) -> Option<Place> {
    let beside = ExistingReplicas::new(scheduler.observed, request);
    let held_back = hold_back::nodes(scheduler.observed, scheduler.now);
    let members = members(scheduler.observed, request);
    let (_, best) = fit.iter().min_by_key(|(node, disk)| {
        let flaws = beside.with(Some(node), disk.node, disk.disk);
        let own = [(disk.scheduled, disk.maximum)];
        let others = node.status.iter().flat_map(|status| &status.disk_status).filter(|(name, _)| *name != disk.disk);
        let others = others.map(|(name, other)| (scheduler.scheduled(disk.node, name, other), other.storage_maximum));
        let members = members.get(disk.node);
        let has_own = members.zip(request.spread).is_some_and(|(members, (_, own))| members.contains(own));
        (
            failover::is_isolated(node),
            flaws,
            held_back.contains(disk.node),
            members.map_or(0, BTreeSet::len) - usize::from(has_own),
            // A member fails with any of its volumes, so they stay together.
            !has_own,
            disk.reclaims,
            utilisation(request.size, others.chain(own)),
            utilisation(request.size, own),
            hash(&[request.volume, disk.node, disk.disk]),
        )
    })?;
    Some(Place { node: best.node.to_owned(), disk: best.disk.to_owned() })
}

/// The members of the request's group that have another volume on each node.
fn members<'a>(observed: &'a Observed, request: &Request<'_>) -> BTreeMap<&'a str, BTreeSet<&'a str>> {
    let mut members: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    let Some((group, _)) = request.spread else { return members };
    for (name, volume) in observed.volumes.entries() {
        let Some((_, member)) = volume.spec.spread().filter(|(other, _)| *other == group) else { continue };
        if name != request.volume && !volume.is_being_erased() && !is_retired(volume) {
            for replica in observed.replicas.of_volume(name).filter(|replica| !replica.is_deleting()) {
                members.entry(replica.spec.node_id.as_str()).or_default().insert(member);
            }
        }
    }
    members
}

/// The scheduled share of the capacity with one more replica, in thousandths. `disks` yields the scheduled and total
/// size of each disk.
fn utilisation(need: i64, disks: impl IntoIterator<Item = (i64, i64)>) -> i128 {
    let add = |sum: (i128, i128), (scheduled, maximum)| (sum.0 + i128::from(scheduled), sum.1 + i128::from(maximum));
    let (scheduled, maximum) = disks.into_iter().fold((i128::from(need), 0), add);
    scheduled * 1000 / maximum.max(1)
}
