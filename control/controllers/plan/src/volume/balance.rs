//! Moves the replicas of a fully replicated, attached volume to better placements: to the attached node (data
//! locality), and apart from each other (auto-balance). [`crate::space::relief`] moves replicas off full disks.
//!
//! *Flow.* A move adds one replica and then removes one. [`step`] creates a replica whose placement is better than that
//! of an existing one. As long as the new replica's placement is better, [`incoming`] returns that replica and
//! `replenish` rebuilds it. `replenish` then removes the surplus replica whose removal leaves the best placement. A
//! move has no stored state: it is derived from the objects.
//!
//! *Invariants.* A move never reduces redundancy. A volume has one move at a time, and each move lowers its
//! [`Violations`], so replicas do not oscillate. Replicas that share data with clones are not moved, unless hosts are
//! waiting for a local replica.
//!
//! *Failures.* A failed rebuild is retried with the usual backoff. A new replica that is no longer an improvement is
//! removed like any surplus replica. One that has exhausted its retries is removed only after a delay, so the same move
//! does not restart immediately.

use addax_api::Time;
use addax_api::placement::{AutoBalance, DataLocality};
use addax_api::replica::ReplicaMove;
use addax_api::volume::{CONDITION_LOCAL, VolumeConfig, VolumeState};
use addax_api::{Replica, ResourceExt, condition};
use jiff::Timestamp;

use super::{evict, replenish};
use crate::model::action::{Action, Severity};
use crate::model::observed::Observed;
use crate::model::observed::Tabled;
use crate::model::patch;
use crate::scheduler::{Place, Request, Scheduler, Unschedulable, Violations};
use crate::source::{self, InitialReplica};
use crate::volume::{Pass, abandon_at};

/// Delay in seconds before another move may start after all rebuild attempts of a move have failed.
const MOVE_RETRY_SECONDS: i64 = 3600;

/// Returns the node that should have a local replica: the node where the volume is attached for hosts, if data locality
/// is enabled.
pub(crate) fn local_node<'a>(pass: &Pass<'a>) -> Option<&'a str> {
    let spec = Some(&pass.old.spec).filter(|spec| spec.data_locality != DataLocality::Disabled)?;
    let mut tickets = pass.observed.attachments.get(pass.name)?.spec.tickets.values();
    tickets.any(|ticket| ticket.node_id == spec.node_id && ticket.type_.is_for_hosts()).then_some(&spec.node_id)
}

fn flaws(pass: &Pass<'_>, copies: &[&Replica]) -> Violations {
    Violations::of(pass.observed, &replenish::request(pass, copies.iter().copied().map(Place::of).collect()))
}

/// Builds the scheduling request for a replica that replaces `one` among `copies`.
pub(crate) fn without<'a>(pass: &Pass<'a>, copies: &[&Replica], one: &Replica) -> Request<'a> {
    let others = copies.iter().copied().filter(|copy| copy.metadata.name != one.metadata.name);
    replenish::request(pass, others.map(Place::of).collect())
}

/// Whether hosts must wait for a local replica. Hosts that are already being served are not interrupted.
pub(crate) fn hosts_wait(pass: &Pass<'_>) -> bool {
    let is_strict = pass.old.spec.data_locality == DataLocality::StrictLocal;
    let is_remote = |config| flaws(pass, &pass.in_sync(config).collect::<Vec<_>>()).remote;
    is_strict && pass.state() != VolumeState::Attached && pass.config().is_some_and(is_remote)
}

/// The in-sync replicas of a volume that has exactly the requested number of them, but in a placement that could be
/// improved.
struct Misplaced<'p> {
    copies: Vec<&'p Replica>,
    flaws: Violations,
    balances: bool,
}

impl<'p> Misplaced<'p> {
    fn of(pass: &'p Pass<'_>, config: &VolumeConfig) -> Option<Self> {
        let spec = &pass.old.spec;
        let balances = spec.replica_auto_balance.unwrap_or(pass.settings.replica_auto_balance) != AutoBalance::Disabled;
        if !balances && spec.data_locality == DataLocality::Disabled {
            return None;
        }
        let copies = pass.in_sync(config).collect::<Vec<_>>();
        let wanted = spec.number_of_replicas as usize;
        let is_complete = copies.len() == wanted && evict::staying(pass, config).len() == wanted;
        let flaws = flaws(pass, &copies);
        (is_complete && (flaws.remote || (balances && flaws != Violations::default()))).then_some(Self {
            copies,
            flaws,
            balances,
        })
    }

    fn movable(&self, pass: &Pass<'_>) -> impl Iterator<Item = &'p Replica> {
        self.copies.iter().copied().filter(|copy| hosts_wait(pass) || !source::is_linked(pass.observed, copy))
    }

    fn gains(&self, after: Violations) -> bool {
        after < self.flaws && (self.balances || !after.remote)
    }

    /// Returns the best placement for a replacement of this replica, and the resulting violations.
    fn instead_of(
        &self,
        pass: &Pass<'_>,
        copy: &Replica,
        only_local: bool,
    ) -> Result<(Violations, Place), Unschedulable> {
        let mut request = without(pass, &self.copies, copy);
        request.only_local |= only_local;
        let place = Scheduler::new(pass.observed, &pass.settings, pass.now).place(&request)?;
        Ok((Violations::with(pass.observed, &request, &place), place))
    }
}

/// Returns the new replica that is about to replace a replica with a worse placement.
pub(crate) fn incoming(pass: &Pass<'_>, config: &VolumeConfig) -> Option<String> {
    let now = Misplaced::of(pass, config)?;
    let is_better = |new: &Replica| {
        now.movable(pass).any(|old| {
            let mut request = without(pass, &now.copies, old);
            request.beside.push(Place::of(new));
            now.gains(Violations::of(pass.observed, &request))
        })
    };
    let mut outside = pass.replicas.iter().filter(|(name, _)| !config.is_in_sync(name));
    let is_viable = |new| replenish::is_available(pass, new) && abandoned_at(new).is_none_or(|due| due > pass.now);
    outside.find(|(_, new)| is_viable(new) && is_better(new)).map(|(name, _)| name.clone())
}

/// Returns the time at which a move to a failed or unrebuildable replica is abandoned.
fn abandoned_at(new: &Replica) -> Option<Timestamp> {
    let failed = new.spec.last_failed_at.as_ref().filter(|_| replenish::is_exhausted(new));
    abandon_at(new).or(failed.map(|at| patch::after(at.0, MOVE_RETRY_SECONDS)))
}

/// Whether an unwanted replica may remain indefinitely, because its node is down or it backs clones.
fn lingers(pass: &Pass<'_>, copy: &Replica) -> bool {
    !pass.is_node_up(&copy.spec.node_id)
        || (copy.is_deleting() && source::keeps(pass.observed, &copy.name_any()).is_some())
}

/// Starts the move with the greatest improvement, unless a move is in progress.
pub(crate) fn step(pass: &mut Pass<'_>, config: &VolumeConfig) {
    let due = incoming(pass, config).and_then(|name| abandoned_at(pass.replicas.get(&name)?));
    pass.actions.extend(due.map(Action::RequeueAt));
    let is_extra = |(name, copy): (&String, &Replica)| {
        !config.is_in_sync(name) && !pass.is_discarded(name) && !lingers(pass, copy)
    };
    let Some(now) = Misplaced::of(pass, config).filter(|_| !pass.replicas.iter().any(is_extra)) else { return };
    let moves = now.movable(pass).filter_map(|old| {
        let (after, place) = now.instead_of(pass, old, !now.balances).ok()?;
        now.gains(after).then_some((after, place))
    });
    if let Some((_, place)) = moves.min_by_key(|(after, _)| *after) {
        let message = format!("moving a replica to {}/{} to improve placement", place.node, place.disk);
        let snapshot_bytes = replenish::request(pass, Vec::new()).snapshot_bytes;
        replenish::make(pass, vec![InitialReplica { snapshot_bytes, ..InitialReplica::empty(place) }]);
        pass.actions.push(patch::event(pass.old, Severity::Normal, "MovingReplica", message));
    }
}

/// Returns the disk to which a replica can move to free space, with `more` bytes in addition to its reservation. The scheduler
/// reserves that space, possibly even if there is no destination.
pub(crate) fn destination(
    observed: &Observed,
    scheduler: &mut Scheduler<'_>,
    replica: &Replica,
    more: i64,
    now: Timestamp,
) -> Option<Place> {
    let (name, volume) = observed.volumes.get_key(&replica.spec.volume_name)?;
    let pass = Pass::new(observed, name, volume, now);
    let config =
        pass.config().filter(|_| !volume.is_being_erased() && !volume.is_adopting() && !volume.is_restoring())?;
    let wanted = volume.spec.number_of_replicas as usize;
    let is_settled = pass.healthy(config) == wanted && evict::staying(&pass, config).len() == wanted;
    let has_extra = pass
        .replicas
        .iter()
        .any(|(name, copy)| !config.is_in_sync(name) && !pass.is_discarded(name) && !lingers(&pass, copy));
    if !is_settled || has_extra || !config.is_in_sync(&replica.name_any()) || source::is_linked(observed, replica) {
        return None;
    }
    let mut request = without(&pass, &pass.in_sync(config).collect::<Vec<_>>(), replica);
    request.snapshot_bytes += more;
    request.moved =
        Some((Place::of(replica), ReplicaMove { automatic_since: Some(Time(now)), ..ReplicaMove::default() }));
    let place = scheduler.place(&request).ok()?;
    (Violations::with(observed, &request, &place) <= Violations::with(observed, &request, &Place::of(replica)))
        .then_some(place)
}

/// Sets the condition that reports whether the volume has its requested local replica, and why not.
pub(crate) fn judge(pass: &mut Pass<'_>, config: &VolumeConfig) {
    let Some(node) = local_node(pass) else {
        condition::remove(&mut pass.status().conditions, CONDITION_LOCAL);
        return;
    };
    if !flaws(pass, &pass.in_sync(config).collect::<Vec<_>>()).remote {
        return pass.set_condition(CONDITION_LOCAL, true, "Local", "");
    }
    let (reason, message) = match Misplaced::of(pass, config).filter(|_| incoming(pass, config).is_none()) {
        None => ("MovingReplica", format!("no replica on node {node} is in sync yet")),
        Some(now) => match now.movable(pass).map(|old| now.instead_of(pass, old, true)).min_by_key(Result::is_err) {
            None => ("Linked", "the replicas cannot be moved because they share data with other volumes".to_owned()),
            Some(Err(no_place)) => ("Unschedulable", no_place.to_string()),
            Some(Ok(_)) => ("MovingReplica", format!("no replica on node {node} is in sync yet")),
        },
    };
    pass.set_condition(CONDITION_LOCAL, false, reason, &message);
}
