//! Ranks the eligible disks for a replica.

use addax_api::Node;

use super::flaws::ExistingReplicas;
use super::{Candidate, Place, Request, Scheduler};
use crate::failover::{self, hold_back};
use crate::model::hash::hash;

/// The best placement, or `None` if there is no candidate.
pub(super) fn best(scheduler: &Scheduler<'_>, request: &Request<'_>, fit: &[(&Node, Candidate<'_>)]) -> Option<Place> {
    let beside = ExistingReplicas::new(scheduler.observed, request);
    let held_back = hold_back::nodes(scheduler.observed, scheduler.now);
    let (_, best) = fit.iter().min_by_key(|(node, disk)| {
        let flaws = beside.with(Some(node), disk.node, disk.disk);
        let own = [(disk.scheduled, disk.maximum)];
        let others = node.status.iter().flat_map(|status| &status.disk_status).filter(|(name, _)| *name != disk.disk);
        let others = others.map(|(name, other)| (scheduler.scheduled(disk.node, name, other), other.storage_maximum));
        (
            failover::is_isolated(node),
            flaws,
            held_back.contains(disk.node),
            disk.reclaims,
            utilisation(request.size, others.chain(own)),
            utilisation(request.size, own),
            hash(&[request.volume, disk.node, disk.disk]),
        )
    })?;
    Some(Place { node: best.node.to_owned(), disk: best.disk.to_owned() })
}

/// The scheduled share of the capacity with one more replica, in thousandths. `disks` yields the scheduled and total
/// size of each disk.
fn utilisation(need: i64, disks: impl IntoIterator<Item = (i64, i64)>) -> i128 {
    let add = |sum: (i128, i128), (scheduled, maximum)| (sum.0 + i128::from(scheduled), sum.1 + i128::from(maximum));
    let (scheduled, maximum) = disks.into_iter().fold((i128::from(need), 0), add);
    scheduled * 1000 / maximum.max(1)
}
