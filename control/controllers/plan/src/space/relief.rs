//! Moves a replica off a disk that has a demand, is needed for a new volume, or is under pressure (ADR 105).
//!
//! *Flow.* The manager of the disk's node sets `spec.moveTo` of one replica. Its volume then treats it as evicted.
//!
//! *Invariants.*
//! - Only a replica of a healthy volume moves, and never to a worse placement.
//! - The destination has no demand, keeps room for the requests that wait, and stays below the pressure threshold, so moves end.
//! - A move for a new volume leaves room for the replicas that could already be placed, so each move lets one more be placed.
//! - One automatic move runs at a time. If two managers request one concurrently, the later one is withdrawn.

use addax_api::node::{CONDITION_LOW_SPACE, DiskStatus, ReplicaSpace};
use addax_api::placement::AutoBalance;
use addax_api::replica::ReplicaMove;
use addax_api::setting::Settings;
use addax_api::space::{margin, percent};
use addax_api::volume::{CONDITION_REBUILDING, CONDITION_SCHEDULED};
use addax_api::{Node, Replica, ResourceExt, Time, VolumeSpec, condition};
use jiff::Timestamp;

use super::{Disk, share_of};
use crate::injected::Bug;
use crate::model::action::{Action, Severity};
use crate::model::observed::{Observed, Tabled, is_unplaced};
use crate::model::patch;
use crate::scheduler::{Place, Refusal, Request, Scheduler};
use crate::snapshot;
use crate::volume::{self, evict};

/// Time in seconds for which pressure must last before it causes a move, unless the balancing policy is `best-effort`.
const PRESSURE_SECONDS: i64 = 60;
/// Time in seconds after which an automatic move no longer delays those of other disks.
const TURN_SECONDS: i64 = 6 * 3600;
/// Maximum number of waiting volumes for which a reconcile searches moves, and of replicas that it tries for each missing replica.
const SEARCH_MAX: usize = 16;

/// A replica and its destination.
type Move<'a> = (&'a Replica, Place);

/// Returns the automatic move whose turn it is.
pub(crate) fn current_move(observed: &Observed, now: Timestamp) -> Option<&Replica> {
    let since = |replica: &Replica| Some(replica.spec.move_to.as_ref()?.automatic_since.as_ref()?.0);
    let moves = observed.replicas.notable().filter(|replica| !replica.is_deleting());
    let moves = moves.filter(|replica| since(replica).is_some_and(|since| now < patch::after(since, TURN_SECONDS)));
    moves.min_by_key(|replica| since(replica))
}

/// Returns by how many bytes a disk's promised space and its used space exceed the pressure threshold.
fn pressure(status: &DiskStatus, settings: &Settings) -> [i64; 2] {
    let threshold = settings.replica_auto_balance_disk_pressure_percentage;
    let Some(space) = status.space.as_ref().filter(|_| threshold < 100) else { return [0, 0] };
    [
        space.promised - status.storage_trash - percent(space.limit, threshold),
        status.storage_used - status.storage_trash_used - percent(status.storage_maximum, threshold),
    ]
}

/// Whether a change elsewhere in the cluster may let one of the node's replicas move.
pub(crate) fn is_wanted(observed: &Observed, node: &Node) -> bool {
    let settings = observed.settings_in_force();
    let is_short = |disk: &DiskStatus| {
        disk.space.as_ref().is_some_and(|space| space.demand > 0)
            || pressure(disk, &settings).iter().any(|over| *over > 0)
    };
    node.status.iter().flat_map(|status| status.disk_status.values()).any(is_short)
        || observed.volumes.notable().any(is_unplaced)
}

fn is_moving(replica: &Replica) -> bool {
    replica.spec.move_to.as_ref().is_some_and(|to| to.automatic_since.is_some())
}

/// Returns the size in bytes of the largest replica that any disk could receive. It lets a search skip most replicas of a full cluster
/// without scheduling them.
fn largest_room(observed: &Observed) -> Option<i64> {
    let threshold = observed.settings_in_force().replica_auto_balance_disk_pressure_percentage;
    let disks = observed.nodes.iter().flat_map(|node| &node.status).flat_map(|status| status.disk_status.values());
    let room = |disk: &DiskStatus| {
        disk.space.as_ref().map(|space| percent(space.limit, threshold) - space.promised + disk.storage_trash)
    };
    disks.filter_map(room).max()
}

fn replicas_on<'a>(observed: &'a Observed, place: &'a Place) -> impl Iterator<Item = &'a Replica> {
    observed.replicas.on_node(&place.node).filter(|replica| replica.spec.disk_id == place.disk)
}

/// Whether a replica is about to leave the disk. A move that a user has requested can wait forever for a destination or
/// for a source.
fn is_emptying(observed: &Observed, place: &Place) -> bool {
    let can_proceed = |replica: &Replica| {
        let status = observed.volumes.get(&replica.spec.volume_name).and_then(|volume| volume.status.as_ref());
        status.is_none_or(|status| {
            let rebuilding = condition::get(&status.conditions, CONDITION_REBUILDING);
            condition::is_true(&status.conditions, CONDITION_SCHEDULED)
                && rebuilding.is_none_or(|rebuilding| rebuilding.reason != volume::NO_SOURCE)
        })
    };
    replicas_on(observed, place)
        .any(|replica| replica.spec.move_to.is_some() && !replica.is_deleting() && can_proceed(replica))
}

/// A replica that may move. Sizes are in bytes.
struct Candidate<'a> {
    replica: &'a Replica,
    /// The part of the shortage that its move ends.
    relief: i64,
    /// The space that it needs at its destination in addition to its reservation.
    demand: i64,
}

/// Whether a disk has the free space to receive a replica with the droppable snapshots that its user has taken. The replica stores
/// its data twice while they arrive.
fn keeps_snapshots(observed: &Observed, replica: &Replica, to: &Place) -> bool {
    let mut snapshots = observed.snapshots.of_volume(&replica.spec.volume_name);
    let stored = share_of(observed, replica).map_or(0, |share| share.stored);
    let disk = observed.nodes.get(&to.node).and_then(|node| node.status.as_ref()?.disk_status.get(&to.disk));
    !snapshots.any(|one| one.spec.droppable && !snapshot::is_internal(one))
        || disk.is_some_and(|disk| disk.storage_available - 2 * stored >= margin(disk.storage_maximum))
}

/// Chooses the smallest replica whose move ends a shortage. Otherwise, chooses the largest one that can move, provided that
/// several moves can end the shortage or `is_partial_useful`.
fn choose<'a>(
    observed: &'a Observed,
    mut candidates: Vec<Candidate<'a>>,
    shortage: i64,
    is_partial_useful: bool,
    now: Timestamp,
) -> Option<Move<'a>> {
    let room = largest_room(observed)?;
    let settings = observed.settings_in_force();
    candidates.retain(|one| one.relief > 0 && one.replica.spec.size <= room);
    candidates.sort_by_key(|one| one.relief);
    let place = |one: &Candidate<'a>| {
        let to =
            volume::destination(observed, &mut Scheduler::new(observed, &settings, now), one.replica, one.demand, now)?;
        keeps_snapshots(observed, one.replica, &to).then_some((one.replica, to))
    };
    let (small, sufficient) = candidates.split_at(candidates.partition_point(|one| one.relief < shortage));
    sufficient.iter().find_map(place).or_else(|| {
        let mut movable = small.iter().rev().filter_map(|one| Some((one.relief, place(one)?)));
        let (relief, largest) = movable.next()?;
        let mut missing = shortage - relief;
        let suffices = |(relief, _)| {
            missing -= relief;
            missing <= 0
        };
        (is_partial_useful || movable.any(suffices)).then_some(largest)
    })
}

/// Returns the move that lets `requester` reserve `need` more bytes.
fn for_demand<'a>(observed: &'a Observed, requester: &Replica, need: i64, now: Timestamp) -> Option<Move<'a>> {
    let shortage = need - observed.disk_of(requester)?.unreserved()?;
    let candidate = |replica: &'a Replica| {
        let demand = if replica.metadata.name == requester.metadata.name { need } else { 0 };
        let reserved = share_of(observed, replica)?.reserved;
        Some(Candidate { replica, relief: if demand > 0 { reserved.max(shortage) } else { reserved }, demand })
    };
    let beside =
        observed.replicas.on_node(&requester.spec.node_id).filter(|one| one.spec.disk_id == requester.spec.disk_id);
    (shortage > 0).then(|| choose(observed, beside.filter_map(candidate).collect(), shortage, false, now)).flatten()
}

/// Returns the moves that have yet to start so that all replicas of a new volume can be placed, or `None` if one move for each replica
/// does not suffice. The observed state must include the Volumes.
pub(crate) fn for_new_volume<'a>(
    observed: &'a Observed,
    name: &str,
    spec: &VolumeSpec,
    now: Timestamp,
) -> Option<Vec<Move<'a>>> {
    let settings = observed.settings_in_force();
    let room = largest_room(observed).filter(|_| spec.source.is_none())?;
    let mut scheduler = Scheduler::new(observed, &settings, now);
    let mut request = Request::new(name, spec, &settings);
    let mut released: Vec<&Replica> = Vec::new();
    let mut moves: Vec<Move<'a>> = Vec::new();
    for _ in 0..spec.number_of_replicas {
        let refusals = match scheduler.place(&request) {
            Ok(place) => {
                request.beside.push(place);
                continue;
            }
            Err(why) => why.refusals,
        };
        let mut candidates = Vec::new();
        for refused in refusals {
            let (Some(disk), Refusal::DiskOverCommitted { scheduled, limit }) = (refused.disk, refused.reason) else {
                continue;
            };
            let suffices = |share: &&ReplicaSpace| share.reserved >= spec.size.saturating_add(scheduled) - limit;
            let replicas = observed.replicas.on_node(&refused.node).filter(|one| one.spec.disk_id == disk);
            let movable = replicas.filter(|one| (one.spec.size <= room || is_moving(one)) && !released.contains(one));
            candidates.extend(movable.filter_map(|one| Some((one, share_of(observed, one).filter(suffices)?))));
        }
        candidates.sort_by_key(|(replica, share)| (!is_moving(replica), share.reserved));
        let attempt = |(replica, share): (&'a Replica, &ReplicaSpace)| {
            let from = [Place::of(replica)];
            let mut after = scheduler.clone();
            after.release(&from[0], share);
            after.place(&Request { only: Some(&from), ..request.clone() }).ok()?;
            if is_moving(replica) {
                return Some((after, replica, None));
            }
            let to = volume::destination(observed, &mut after, replica, 0, now)?;
            let is_peer =
                |(other, place): &Move<'_>| other.spec.volume_name == replica.spec.volume_name && place.node == to.node;
            let is_possible = keeps_snapshots(observed, replica, &to) && !moves.iter().any(is_peer);
            is_possible.then_some((after, replica, Some(to)))
        };
        let (after, replica, to) = candidates.into_iter().take(SEARCH_MAX).find_map(attempt)?;
        scheduler = after;
        request.beside.push(Place::of(replica));
        released.push(replica);
        moves.extend(to.map(|to| (replica, to)));
    }
    Some(moves)
}

/// Returns the next move for the oldest waiting volume that moves can help. Serving only that volume keeps the moves for two volumes from
/// undoing each other.
fn for_waiting_volume(observed: &Observed, now: Timestamp) -> Option<Move<'_>> {
    let mut waiting: Vec<_> = observed.volumes.notable().filter(|volume| is_unplaced(volume)).collect();
    waiting.sort_by_key(|volume| (volume.creation_timestamp().map(|time| time.0), volume.name_any()));
    let mut oldest = waiting.into_iter().take(SEARCH_MAX);
    oldest.find_map(|volume| for_new_volume(observed, &volume.name_any(), &volume.spec, now))?.into_iter().next()
}

/// Whether a move that is running or possible lets the replica reserve `need` more bytes.
pub(crate) fn can_move(observed: &Observed, replica: &Replica, need: i64, now: Timestamp) -> bool {
    replicas_on(observed, &Place::of(replica)).any(is_moving) || for_demand(observed, replica, need, now).is_some()
}

/// Like [`can_move`], but also holds while the account still shows a replica whose object has gone.
pub(crate) fn can_provide(observed: &Observed, replica: &Replica, need: i64, now: Timestamp) -> bool {
    let shares = observed.disk_of(replica).and_then(|disk| disk.space.as_ref()).map(|space| &space.replicas);
    let is_gone = |name: &String| observed.replicas.get(name).is_none() && observed.orphans.get(name).is_none();
    shares.is_some_and(|shares| shares.keys().any(is_gone)) || can_move(observed, replica, need, now)
}

/// Plans a move off one of this node's disks. `node` has the status that the reconcile has just computed.
pub(crate) fn plan(observed: &Observed, old: &Node, new: &Node, now: Timestamp) -> Vec<Action> {
    // The choice reads the stored status, so it waits for a change of the account to be written.
    let shares = |node: &Node| {
        let disks = node.status.iter().flat_map(|status| status.disk_status.values());
        disks.map(|disk| disk.space.as_ref().map(|space| space.replicas.len())).collect::<Vec<_>>()
    };
    if !is_wanted(observed, new) || shares(old) != shares(new) || current_move(observed, now).is_some() {
        return Vec::new();
    }
    let node = old.name_any();
    let mut actions = Vec::new();
    let for_volume = for_waiting_volume(observed, now);
    for (name, status) in old.status.iter().flat_map(|status| &status.disk_status) {
        let place = Place { node: node.clone(), disk: name.clone() };
        let Some(disk) = Disk::new(observed, &node, name) else { continue };
        let is_reported =
            |replica: &String| observed.agent(&node).is_some_and(|agent| agent.replicas.contains_key(replica));
        let is_erasing = |replica: &Replica| replica.is_deleting() && replica.spec.move_to.is_some();
        if is_emptying(observed, &place)
            || disk.replicas().any(is_erasing)
            || !disk.account.replicas.keys().all(is_reported)
        {
            continue;
        }
        let mut demands: Vec<_> =
            disk.replicas().flat_map(|replica| disk.demands(replica).map(|need| (need, replica))).collect();
        demands.retain(|(need, _)| *need > 0 && !Bug::PressureByFreeSpace.is_enabled());
        demands.sort_by_key(|(need, _)| *need);
        demands.dedup_by_key(|(need, replica)| (*need, replica.name_any()));
        let found = demands.iter().find_map(|(need, replica)| for_demand(observed, replica, *need, now));
        let found = found.or_else(|| for_volume.clone().filter(|(replica, _)| Place::of(replica) == place));
        let Some((replica, to)) = found.or_else(|| for_pressure(observed, disk, status, &mut actions, now)) else {
            continue;
        };
        let message =
            format!("moving replica {} from disk {name} to {}/{} to free space", replica.name_any(), to.node, to.disk);
        let mut moved = replica.clone();
        moved.spec.move_to =
            Some(Box::new(ReplicaMove { node_id: to.node, disk_id: to.disk, automatic_since: Some(Time(now)) }));
        actions.extend(patch::patches(replica, &moved));
        actions.push(patch::event(old, Severity::Normal, "MovingReplica", message));
        break;
    }
    actions
}

/// Returns the move that lowers the pressure on a disk. Adds a requeue to `actions` while the pressure is too recent.
fn for_pressure<'a>(
    observed: &'a Observed,
    disk: Disk<'a>,
    status: &DiskStatus,
    actions: &mut Vec<Action>,
    now: Timestamp,
) -> Option<Move<'a>> {
    let settings = observed.settings_in_force();
    let [promised, used] = pressure(status, &settings);
    let promised = if Bug::PressureByFreeSpace.is_enabled() { 0 } else { promised };
    if promised.max(used) <= 0 {
        return None;
    }
    let low = condition::get(&status.conditions, CONDITION_LOW_SPACE)
        .filter(|_| condition::is_true(&status.conditions, CONDITION_LOW_SPACE));
    let due = low.map(|low| patch::after(low.last_transition_time.0, PRESSURE_SECONDS)).filter(|due| now < *due);
    actions.extend(due.map(Action::RequeueAt));
    let size = |share: &ReplicaSpace| if promised > 0 { share.reserved } else { share.stored };
    let candidate = |replica: &'a Replica| {
        let policy = observed.volumes.get(&replica.spec.volume_name)?.spec.replica_auto_balance;
        let may_move = due.is_none() || policy.unwrap_or(settings.replica_auto_balance) == AutoBalance::BestEffort;
        let relief = size(share_of(observed, replica)?);
        (may_move && !evict::is_leaving(observed, replica)).then_some(Candidate { replica, relief, demand: 0 })
    };
    let shortage = if promised > 0 { promised } else { used };
    choose(observed, disk.replicas().filter_map(candidate).collect(), shortage, true, now)
}
