//! Restores the requested number of replicas of a volume whose engine is running, and removes surplus replicas.
//!
//! *Rules.* A failed replica that runs again is reused first, because most of its data is valid; a new replica is
//! created only if none has returned within the replenishment interval. All missing replicas are rebuilt together, so
//! that the source data is read only once for all of them, but each node receives a limited number of rebuilds. A
//! replica that has to leave its disk (see [`evict`]) counts as missing. A *complete* volume, which has the requested
//! number of healthy in-sync replicas, may have one extra replica while a replica moves to a better placement (see
//! [`balance`]).
//!
//! *Invariants.*
//! - A replica that was once in sync is removed only if the requested number of healthy in-sync replicas remain, and if
//!   it does not hold the last copy of a snapshot (truthful health, rule 26). Of surplus replicas, unhealthy ones are
//!   removed first.
//! - A replica stays while it may have the last readable copy of a block (see [`repair_source`]).
//! - A replica stays while the volume needs its failure domain (see [`spread`]). A healthy in-sync replica also stays
//!   until the requested number of other replicas have its snapshots.
//! - A replica that ran out of space keeps its data, and is rebuilt in place only when its disk has enough free space
//!   (out of space, rule 27).
//! - A replica that fails repeatedly is [held back](hold_back), unless the volume needs it for a majority and cannot
//!   replace it (the faulty side leaves, rule 34).
//! - While no in-sync replica is readable, no replica is created, rebuilt or removed (a way out, rule 37).
//! - Quarantined replicas (`status.quarantined`) are not used, awaited or removed.
//!
//! *Failures.* A failed rebuild is retried a few times with a growing backoff; then the replica is replaced. A new
//! replica whose rebuild ran out of space is deleted immediately. See [`rebuild_failures`] for when its disk is used
//! again.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use addax_api::engine::Mode;
use addax_api::placement::DataLocality;
use addax_api::replica::ReplicaMove;
use addax_api::snapshot::SnapshotStatus;
use addax_api::space::reserved_bytes;
use addax_api::volume::{CONDITION_REDUNDANT, VolumeConfig};
use addax_api::{DesiredState, InstanceState, LABEL_NODE, Replica, ReplicaAddress, ReplicaSpec, ResourceExt, name};
use jiff::Timestamp;

use super::{Pass, address_of, serving};
use super::{balance, integrity, rebuild_failures, slow, spread};
use crate::chain;
use crate::failover::hold_back;
use crate::health::{self, Cause};
use crate::injected::Bug;
use crate::model::action::{Action, CallTarget, Object};
use crate::model::observed::Tabled;
use crate::model::predicates::state_of;
use crate::model::{hash, patch};
use crate::scheduler::Unschedulable;
use crate::scheduler::{Place, Request, Scheduler, Violations};
use crate::source::InitialReplica;
use crate::space::{relief, share_of};
use crate::volume::evict::{self, is_evicting};
use crate::{image, loss, rebuilds, repair_source, source};

/// Maximum number of failed rebuilds of a replica before it is replaced.
pub(crate) const RETRIES_MAX: u32 = 5;
/// Backoff after the first failed rebuild, in seconds. It doubles with each failure.
const BACKOFF_FIRST_SECONDS: i64 = 10;
/// Maximum backoff after a failed rebuild, in seconds.
const BACKOFF_MAX_SECONDS: i64 = 180;
/// Interval in seconds at which a replica that waits for a rebuild slot on its node is checked again.
const SLOT_POLL_SECONDS: i64 = 5;

/// Creates missing replicas and removes surplus ones.
pub(crate) fn step(pass: &mut Pass<'_>, config: &VolumeConfig) {
    if !serving(pass) || !has_source(pass, config) {
        return;
    }
    let wanted = pass.new.spec.number_of_replicas as usize;
    let doomed: Vec<String> = removable(pass, config).into_iter().map(ResourceExt::name_any).collect();
    doomed.iter().for_each(|name| pass.delete_replica(name));
    if spread::of_names(pass, evict::staying(pass, config)) >= wanted {
        pass.scheduled(Ok(()));
        return balance::step(pass, config);
    }
    let in_use: Vec<&Replica> = pass.replicas.values().filter(|replica| is_in_use(pass, config, replica)).collect();
    if spread::of(pass, in_use.iter().copied()) >= wanted {
        return pass.scheduled(Ok(()));
    }
    let used = in_use.into_iter().map(Place::of).collect();
    if let Some((_, due)) = awaited(pass, config) {
        pass.actions.push(Action::RequeueAt(due));
    } else if let Some(replica) = find_place(pass, config, used) {
        make(pass, vec![replica]);
    }
}

/// Whether the engine can read an in-sync replica.
fn has_source(pass: &Pass<'_>, config: &VolumeConfig) -> bool {
    let is_connected = |replica: &Replica| pass.mode(replica).is_none_or(|mode| mode.mode != Mode::LOST);
    pass.in_sync(config).any(|replica| pass.is_readable(replica) && is_connected(replica))
        || Bug::RebuildWithoutSource.is_enabled()
}

/// Whether the replica is in sync, or is becoming in sync, and is not leaving.
pub(crate) fn is_in_use(pass: &Pass<'_>, config: &VolumeConfig, replica: &Replica) -> bool {
    let name = replica.name_any();
    // A new replica that fails to start counts as in use until `members` marks it failed.
    let can_join = pass.fault(replica).is_none_or(|fault| match fault.cause {
        Cause::NodeDown => is_new(replica) && pass.is_node_up(&replica.spec.node_id),
        Cause::Failed => is_new(replica),
        Cause::Starting | Cause::RolledBack => true,
        Cause::NodeRemoved | Cause::Disk(_) => false,
    });
    let stays = !evict::is_leaving(pass.observed, replica) && !pass.is_discarded(&name);
    stays && replica.spec.failed_at.is_none() && (config.names(&name) || can_join)
}

/// Whether the replica has never been in sync.
pub(crate) fn is_new(replica: &Replica) -> bool {
    replica.spec.last_healthy_at.is_none()
}

fn is_out_of_space(replica: &Replica) -> bool {
    replica.spec.failed_at.is_some() && replica.spec.last_failure.as_ref().is_some_and(|cause| cause.out_of_space)
}

/// Returns how many more bytes must be free on the disk before a replica that ran out of space is rebuilt in place.
/// Returns 0 for any other replica.
pub(crate) fn missing_space(pass: &Pass<'_>, config: &VolumeConfig, replica: &Replica) -> i64 {
    let Some(disk) = pass.observed.disk_of(replica).filter(|_| is_out_of_space(replica)) else { return 0 };
    let own = replica.status.clone().unwrap_or_default();
    let peers = pass.in_sync(config).filter_map(|peer| peer.status.as_ref()).map(|peer| peer.used_bytes()).max();
    let behind = (peers.unwrap_or(0) - own.used_bytes()).min(config.size - own.allocated_bytes).max(0);
    // Require a margin of 1% of the disk. Without it, the replica would run out of space again at the next write.
    (behind + disk.storage_maximum / 100 - disk.storage_available - disk.storage_trash_used).max(0)
}

/// Whether the replica has missed an expansion for which its disk has no space.
fn cannot_grow(pass: &Pass<'_>, config: &VolumeConfig, replica: &Replica) -> bool {
    let is_smaller = replica.status.as_ref().is_some_and(|status| (1..config.size).contains(&status.size));
    let unreserved = (config.size - replica.spec.size).max(0);
    is_smaller && Scheduler::new(pass.observed, &pass.settings, pass.now).is_over_limit(replica, unreserved)
}

/// Returns the time until which the volume waits for a failed or unavailable replica before replacing it, or `None` if
/// the volume does not wait for this replica.
pub(crate) fn awaited_until(pass: &Pass<'_>, config: &VolumeConfig, replica: &Replica) -> Option<Timestamp> {
    let name = replica.name_any();
    let fault = pass.fault(replica);
    let is_missing = match config.is_in_sync(&name) {
        true => !pass.is_readable(replica),
        false => replica.spec.failed_at.is_some() || (fault.is_some() && !is_new(replica)),
    };
    let is_hopeless = replica.is_deleting()
        || pass.is_discarded(&name)
        || is_evicting(pass.observed, replica)
        || is_exhausted(replica)
        || health::is_damaged(replica)
        || slow::is_given_up(replica)
        || is_useless(pass, config, replica)
        || missing_space(pass, config, replica) > 0
        || cannot_grow(pass, config, replica)
        || (lacks_majority(pass, config) && is_held_back(pass, config, replica))
        || fault.is_some_and(|fault| fault.is_readable() || fault.cause == Cause::NodeRemoved);
    let since = fault.and_then(|fault| fault.since(pass.observed)).unwrap_or(pass.now);
    let due =
        patch::after(since.min(pass.since(CONDITION_REDUNDANT)), pass.settings.replica_replenishment_wait_seconds);
    (is_missing && !is_hopeless && due > pass.now).then_some(due)
}

/// Returns the missing replica that the volume waits for longest before creating a replacement, and the end of that
/// wait. The volume does not wait if an in-sync replica is on a failed disk that is still readable. It also does not
/// wait if it has enough readable in-sync replicas and only needs to move one.
pub(crate) fn awaited<'p>(pass: &'p Pass<'_>, config: &VolumeConfig) -> Option<(&'p Replica, Timestamp)> {
    let readable = spread::of(pass, pass.in_sync(config).filter(|replica| pass.is_readable(replica)));
    if readable >= pass.new.spec.number_of_replicas as usize
        || pass.in_sync(config).any(|replica| pass.is_at_risk(replica))
    {
        return None;
    }
    let all = pass.replicas.values().filter_map(|replica| Some((replica, awaited_until(pass, config, replica)?)));
    all.max_by_key(|(_, due)| *due)
}

/// Finds a disk for one more replica, and sets the condition `Scheduled`. The disk must also have space for the
/// volume's snapshots. This requirement is dropped if no disk meets it and the volume has fewer healthy replicas than
/// requested. A strict-local volume whose data is on a failed disk uses another node if its own has no suitable disk.
///
/// An automatic move is withdrawn if its destination no longer has room, or if it is not its turn.
pub(crate) fn find_place(pass: &mut Pass<'_>, config: &VolumeConfig, beside: Vec<Place>) -> Option<InitialReplica> {
    let mut request = request(pass, beside);
    let is_degraded = pass.redundancy(config) < pass.new.spec.number_of_replicas as usize;
    let moving = pass.replicas.values().filter(|replica| replica.spec.move_to.is_some() && !replica.is_deleting());
    // An automatic move goes first, so that it is withdrawn if it cannot end.
    let moved = moving
        .clone()
        .min_by_key(|replica| replica.spec.move_to.as_ref().is_some_and(|to| to.automatic_since.is_none()));
    request.beside.extend(moving.filter(|other| Some(*other) != moved).map(Place::of));
    let automatic = moved.filter(|moved| moved.spec.move_to.as_ref().is_some_and(|to| to.automatic_since.is_some()));
    let automatic = automatic.map(ResourceExt::name_any);
    request.moved = moved.and_then(|moved| {
        // Redundancy is more urgent than the destination of a move.
        let to = if is_degraded { ReplicaMove::default() } else { moved.spec.move_to.as_deref()?.clone() };
        Some((Place::of(moved), to))
    });
    let place = |request: &Request<'_>| {
        let place = Scheduler::new(pass.observed, &pass.settings, pass.now).place(request)?;
        Ok::<_, Unschedulable>(InitialReplica {
            snapshot_bytes: request.snapshot_bytes,
            ..InitialReplica::empty(place)
        })
    };
    let fit = |request: &Request<'_>| match place(request) {
        Err(_) if is_degraded && request.snapshot_bytes > 0 => place(&Request {
            snapshot_bytes: 0,
            stored_bytes: request.stored_bytes.min(request.size),
            ..request.clone()
        }),
        found => found,
    };
    let is_at_risk = pass.in_sync(config).any(|replica| pass.is_at_risk(replica));
    let found = match fit(&request) {
        Err(_) if is_at_risk && request.only_local => fit(&Request { only_local: false, ..request.clone() }),
        found => found,
    };
    let has_turn =
        |name: &String| relief::current_move(pass.observed, pass.now).is_some_and(|one| one.name_any() == *name);
    if let Some(name) = automatic.filter(|name| is_degraded || found.is_err() || !has_turn(name)) {
        pass.replicas.entry(name).and_modify(|replica| replica.spec.move_to = None);
        return None;
    }
    pass.actions.extend(request.backoffs.iter().map(|(_, until)| *until).min().map(Action::RequeueAt));
    pass.scheduled(found.as_ref().map(drop).map_err(ToString::to_string));
    found.ok()
}

/// Returns the size with which a replica is scheduled and created: the recorded size, or else that of the other replicas.
/// A pending expansion later applies to all replicas together.
fn new_replica_size(pass: &Pass<'_>) -> i64 {
    let others = pass.replicas.values().filter(|replica| !replica.is_deleting()).map(|replica| replica.spec.size);
    pass.config().map_or_else(|| others.fold(pass.new.spec.size, i64::min), |config| config.size)
}

/// Builds the scheduling request for one more replica in addition to the given placements.
pub(crate) fn request<'a>(pass: &Pass<'a>, beside: Vec<Place>) -> Request<'a> {
    let spec = &pass.old.spec;
    let size = new_replica_size(pass);
    let local = balance::local_node(pass).or(spec.initial_node().filter(|_| pass.config().is_none()));
    let only_local = spec.data_locality == DataLocality::StrictLocal;
    // The reservation of a standby volume includes its snapshots.
    let standby = pass.old.is_standby();
    let (snapshot_bytes, stored_bytes) = peer_space(pass, size);
    let snapshot_bytes = if standby || Bug::AdmissionByParts.is_enabled() { 0 } else { snapshot_bytes };
    let mut backoffs = rebuild_failures::backoffs(pass);
    backoffs.extend(pass.replicas.values().filter(|replica| !is_exhausted(replica)).filter_map(|replica| {
        Some((Place::of(replica), hold_back::replica_until(replica, &pass.settings, pass.now)?))
    }));
    let engine_node = pass.engine.map(|engine| engine.spec.node_id.as_str());
    let shares = pass.replicas.values().filter_map(|replica| share_of(pass.observed, replica));
    Request {
        engine_node,
        size,
        standby,
        snapshot_bytes,
        stored_bytes,
        droppable_bytes: shares.map(|share| share.droppable).max().unwrap_or(0),
        beside,
        local,
        only_local,
        backoffs,
        ..Request::new(pass.name, spec, &pass.settings)
    }
}

/// Returns the bytes that a new replica of `size` bytes reserves for snapshots, and the bytes that it stores. They are those of
/// the smallest complete replica, plus the data that a linked clone shares with its source.
fn peer_space(pass: &Pass<'_>, size: i64) -> (i64, i64) {
    let observed = pass.observed;
    let own = |replica: &Replica| match share_of(observed, replica) {
        Some(share) => (share.snapshots, share.stored - share.droppable),
        None => {
            replica.status.as_ref().map_or((0, 0), |own| (own.used_bytes() - own.allocated_bytes, own.used_bytes()))
        }
    };
    // A snapshot stays droppable on a disk that cannot reserve it, but its copy is guaranteed. One more cluster covers its metadata.
    let unreserved = |replica: &Replica| {
        let is_droppable = |status: &SnapshotStatus| {
            replica
                .status
                .as_ref()
                .and_then(|own| own.snapshots.as_ref()?.get(&status.uuid))
                .is_some_and(|copy| copy.droppable)
        };
        let cluster = observed.disk_of(replica).map_or(0, |disk| disk.cluster_size);
        let pending =
            loss::wanted(observed, pass.name).filter(|(one, status)| !one.spec.droppable && is_droppable(status));
        pending
            .map(|(_, status)| chain::copied_bytes(observed, pass.name, status, |base| !base.droppable) + cluster)
            .sum::<i64>()
    };
    let with_source = |replica: &Replica| {
        // The scheduler accounts for a backing image separately.
        let sources = source::flatten::backing(replica).iter().filter(|base| !image::copy::is_copy(base));
        let holders = sources.filter_map(|base| observed.replicas.get(&base.replica));
        let shared = holders.map(|holder| own(holder).0).fold(0, i64::saturating_add).min(size);
        let (snapshots, stored) = own(replica);
        (snapshots + shared + unreserved(replica), stored + shared)
    };
    let complete = pass.replicas.values().filter(|replica| chain::has_guaranteed_snapshots(observed, replica));
    let largest = || pass.replicas.values().map(with_source).max().unwrap_or_default();
    let (snapshots, stored) = complete.map(with_source).min().unwrap_or_else(largest);
    let has_snapshots = loss::wanted(observed, pass.name).any(|(one, status)| status.is_taken() && !one.spec.droppable);
    (if has_snapshots { snapshots } else { 0 }, stored)
}

/// Creates replicas at the given placements.
pub(crate) fn make(pass: &mut Pass<'_>, places: Vec<InitialReplica>) {
    let size = new_replica_size(pass);
    let object = pass.old.reference();
    let mut index = 0u32;
    for InitialReplica { place, mut sources, full_clone_of, snapshot_bytes } in places {
        sources.extend(image::source_for(pass.observed, pass.old, &place));
        // Names derive from the Volume's version, so repeating a reconcile on the same cached state creates no
        // duplicates, and a later version never reuses a name. If an interrupted reconcile already created some
        // replicas, their names are skipped.
        let replica_name = loop {
            let parts = [object.uid.as_str(), object.resource_version.as_str(), &index.to_string()];
            index += 1;
            let name = name::replica_name(pass.name, &hash::suffix(&parts, name::REPLICA_SUFFIX_LEN));
            if pass.observed.replicas.get(&name).is_none() {
                break name;
            }
        };
        let spec = ReplicaSpec {
            volume_name: pass.name.to_owned(),
            node_id: place.node.clone(),
            disk_id: place.disk,
            size,
            standby: pass.old.is_standby(),
            sources,
            full_clone_of,
            snapshot_bytes,
            desire_state: DesiredState::Running,
            ..ReplicaSpec::default()
        };
        let mut replica = Replica::new(&replica_name, spec);
        replica.metadata = pass.meta(&replica_name, true);
        replica.labels_mut().insert(LABEL_NODE.to_owned(), place.node);
        pass.actions.push(Action::Create(Box::new(Object::Replica(replica))));
    }
}

/// Gives the engine as many replicas to rebuild as the volume lacks.
pub(crate) fn choose_rebuild(
    pass: &mut Pass<'_>,
    config: &VolumeConfig,
    addresses: &mut BTreeMap<String, ReplicaAddress>,
) {
    let joining: BTreeSet<&String> =
        addresses.keys().chain(&config.rebuilding).filter(|name| !config.is_in_sync(name)).collect();
    let mut members: Vec<String> = evict::staying(pass, config).into_iter().chain(joining).cloned().collect();
    let incoming = balance::incoming(pass, config);
    let wanted = pass.new.spec.number_of_replicas as usize;
    let count_wanted = wanted + usize::from(incoming.is_some());
    let suffice = |pass: &Pass<'_>, members: &[String]| {
        members.len() >= count_wanted && spread::of_names(pass, members) >= wanted
    };
    if suffice(pass, &members) || !has_source(pass, config) {
        return;
    }
    let mut candidates: Vec<(u32, bool, String)> = Vec::new();
    let mut due: Vec<Timestamp> = Vec::new();
    for (name, replica) in pass.replicas.iter().filter(|(name, _)| incoming.as_ref().is_none_or(|only| only == *name)) {
        match readiness(pass, config, addresses, name, replica) {
            Readiness::Ready => {
                let fresh = replica.spec.failed_at.is_none();
                candidates.push((replica.spec.rebuild_retry_count, fresh, name.clone()));
            }
            Readiness::At(time) => due.push(time),
            Readiness::No => {}
        }
    }
    // Prefer the fewest retries, then failed replicas over new ones, because most of their data is still valid.
    candidates.sort();
    let limit = pass.settings.concurrent_replica_rebuild_per_node_limit as usize;
    let mut receiving: BTreeMap<String, usize> = BTreeMap::new();
    for (_, _, name) in candidates {
        if members.len() >= count_wanted && !spread::needs(pass, &members, &name) {
            continue;
        }
        let (Some(address), Some(replica)) = (address_of(pass, &name), pass.replicas.get_mut(&name)) else { continue };
        let node = &replica.spec.node_id;
        let count = receiving.entry(node.clone()).or_insert_with(|| rebuilds::received_by(pass.observed, node));
        if *count >= limit {
            due.extend((limit > 0).then(|| patch::after(pass.now, SLOT_POLL_SECONDS)));
            continue;
        }
        *count += 1;
        replica.spec.failed_at = None;
        addresses.insert(name.clone(), address);
        members.push(name);
        if suffice(pass, &members) {
            return;
        }
    }
    pass.actions.extend(due.into_iter().min().map(Action::RequeueAt));
}

/// Whether a replica that is not in sync is worth a rebuild, now or after a backoff.
pub(crate) fn may_join(pass: &Pass<'_>, config: &VolumeConfig, replica: &Replica) -> bool {
    let is_starting = is_new(replica) && replica.spec.failed_at.is_none();
    is_available(pass, replica)
        && !is_exhausted(replica)
        && !is_useless(pass, config, replica)
        && missing_space(pass, config, replica) == 0
        && (is_starting || state_of(replica) != InstanceState::Error)
}

/// Whether a replica is on a live node that the volume's node reaches, and is neither leaving nor quarantined.
pub(crate) fn is_available(pass: &Pass<'_>, replica: &Replica) -> bool {
    !evict::is_leaving(pass.observed, replica)
        && !pass.is_discarded(&replica.name_any())
        && pass.is_node_up(&replica.spec.node_id)
        && !pass.is_cut_off(replica)
}

/// Whether the healthy in-sync replicas are fewer than `minInSync` or a majority of the requested count.
fn lacks_majority(pass: &Pass<'_>, config: &VolumeConfig) -> bool {
    let healthy = pass.healthy(config);
    2 * healthy <= pass.new.spec.number_of_replicas as usize || healthy < config.min_in_sync as usize
}

/// Whether the rebuild of a failed replica waits, because the replica or its node has failed repeatedly.
pub(crate) fn is_held_back(pass: &Pass<'_>, config: &VolumeConfig, replica: &Replica) -> bool {
    if replica.spec.failed_at.is_none() {
        return false;
    }
    let nodes = hold_back::nodes(pass.observed, pass.now);
    let flaps = |replica: &Replica| {
        nodes.contains(replica.spec.node_id.as_str())
            || hold_back::replica_until(replica, &pass.settings, pass.now).is_some()
    };
    let has_alternative = || {
        let mut outside = pass.replicas.values().filter(|other| !config.is_in_sync(&other.name_any()));
        let beside = pass.replicas.values().map(Place::of).collect();
        let place = Scheduler::new(pass.observed, &pass.settings, pass.now).place(&request(pass, beside));
        outside.any(|other| !flaps(other) && may_join(pass, config, other))
            || place.is_ok_and(|place| !nodes.contains(place.node.as_str()))
    };
    flaps(replica) && (!lacks_majority(pass, config) || has_alternative())
}

/// Whether the replica has used all its rebuild retries. Running out of space does not count, because space can be
/// freed. Neither does slowness, if the replica has most of the data already (see [`slow`]).
pub(crate) fn is_exhausted(replica: &Replica) -> bool {
    let may_recover = is_out_of_space(replica) || (replica.left_as_slow() && !is_new(replica));
    replica.spec.rebuild_retry_count >= RETRIES_MAX && !may_recover
}

/// Whether the replica was never in sync and will not be: it only occupies space.
fn is_useless(pass: &Pass<'_>, config: &VolumeConfig, replica: &Replica) -> bool {
    let is_stuck = is_out_of_space(replica) || is_exhausted(replica) || !is_available(pass, replica);
    let is_partial = is_new(replica) || (Bug::DeleteFullReplica.is_enabled() && is_out_of_space(replica));
    is_partial && is_stuck && !config.names(&replica.name_any())
}

enum Readiness {
    Ready,
    At(Timestamp),
    No,
}

/// Whether the replica can be rebuilt now.
fn readiness(
    pass: &Pass<'_>,
    config: &VolumeConfig,
    addresses: &BTreeMap<String, ReplicaAddress>,
    name: &str,
    replica: &Replica,
) -> Readiness {
    let in_engine = pass.engine.and_then(|engine| {
        let listed = engine.spec.replica_addresses.contains_key(name);
        let known = engine.status.as_ref().is_some_and(|status| status.replica_modes.contains_key(name));
        (listed || known).then_some(())
    });
    let usable = may_join(pass, config, replica)
        && !config.names(name)
        && !addresses.contains_key(name)
        && in_engine.is_none()
        && state_of(replica) == InstanceState::Running
        // A replica that is smaller than the recorded size must be expanded before it is rebuilt (safe join, rule 10).
        && replica.status.as_ref().is_some_and(|status| status.size >= config.size)
        && address_of(pass, name).is_some();
    if !usable {
        return Readiness::No;
    }
    if is_held_back(pass, config, replica) {
        // The end of a node's hold-back changes Node objects, which queues the volume.
        return hold_back::replica_until(replica, &pass.settings, pass.now).map_or(Readiness::No, Readiness::At);
    }
    match not_before(pass, name, replica) {
        Some(time) if time > pass.now => Readiness::At(time),
        _ => Readiness::Ready,
    }
}

/// The earliest time at which a failed replica may be retried.
pub(crate) fn not_before(pass: &Pass<'_>, name: &str, replica: &Replica) -> Option<Timestamp> {
    let engine_node = pass.engine.map(|engine| engine.spec.node_id.as_str())?;
    let target = CallTarget::Member(pass.name.to_owned(), name.to_owned());
    let refused = pass.observed.agent(engine_node).and_then(|agent| agent.failures.get(&target));
    let is_urgent = replica.left_as_slow() && slow::is_needed(pass);
    let backoff = replica.spec.failed_at.as_ref().filter(|_| !is_urgent).map(|failed_at| {
        let seconds = match replica.spec.rebuild_retry_count {
            0 => 0,
            retries => (BACKOFF_FIRST_SECONDS << (retries - 1).min(8)).min(BACKOFF_MAX_SECONDS),
        };
        patch::after(failed_at.0, seconds)
    });
    let mut disks = rebuild_failures::backoffs(pass).into_iter();
    let disk = disks.find(|(place, _)| is_out_of_space(replica) && *place == Place::of(replica));
    [refused.map(|failure| failure.retry_at), backoff, disk.map(|(_, until)| until)].into_iter().flatten().max()
}

/// The replicas that the volume does not need and that can be deleted now.
pub(crate) fn removable<'p>(pass: &'p Pass<'_>, config: &VolumeConfig) -> Vec<&'p Replica> {
    let mut found = unneeded(pass, config);
    found.retain(|replica| loss::of_replica(pass.observed, replica, pass.now).last.is_empty());
    found.retain(|replica| loss::awaited_snapshot(pass.observed, replica, pass.now).is_none());
    found.retain(|replica| integrity::removal_obstacle(pass, config, replica).is_none());
    found
}

/// Whether the disk of a replacement has refused guaranteed snapshots that are newer than its reservation, while the volume is complete
/// without it. It would otherwise hold its space forever, and the replica that it replaces could never leave.
fn is_outgrown(pass: &Pass<'_>, config: &VolumeConfig, replica: &Replica) -> bool {
    let observed = pass.observed;
    let disk = observed.disk_of(replica).filter(|disk| disk.space.as_ref().is_some_and(|space| space.demand > 0));
    let Some((disk, share)) = disk.zip(share_of(observed, replica)) else { return false };
    let is_whole = |member: &&Replica| pass.is_healthy(member) && chain::has_guaranteed_snapshots(observed, member);
    let own = reserved_bytes(replica.spec.size, disk.cluster_size);
    // A snapshot that was taken before an older one was copied holds the same data until then. A new replica copies them in order.
    let late = refused_copy(pass, replica).map_or(0, |bytes| share.snapshots + bytes + disk.cluster_size);
    let whole = own + request(pass, Vec::new()).snapshot_bytes.max(late);
    !chain::has_guaranteed_snapshots(observed, replica)
        && spread::of(pass, pass.in_sync(config).filter(is_whole)) >= pass.new.spec.number_of_replicas as usize
        && whole > share.reserved
        && Scheduler::new(observed, &pass.settings, pass.now).is_over_limit(replica, whole - share.reserved)
}

/// Returns the bytes of the guaranteed snapshot that the replica has failed to copy, if it already holds a newer one.
fn refused_copy(pass: &Pass<'_>, replica: &Replica) -> Option<i64> {
    let failed = replica.status.as_ref()?.copying.as_ref().filter(|copying| !copying.message.is_empty())?;
    let guaranteed = || loss::wanted(pass.observed, pass.name).filter(|(one, _)| !one.spec.droppable);
    let (_, missing) = guaranteed().find(|(_, status)| status.uuid == failed.snapshot)?;
    guaranteed()
        .any(|(_, status)| status.tree_version > missing.tree_version && loss::holds(replica, status))
        .then(|| chain::copied_bytes(pass.observed, pass.name, missing, |base| loss::holds(replica, base)))
}

/// Returns the replicas that the volume does not need, without considering their snapshots. These are the replicas that
/// were never in sync and cannot be rebuilt. If the volume is complete, they also include the replicas that the
/// membership record does not name, and one surplus in-sync replica, unless the volume needs their failure domains.
pub(crate) fn unneeded<'p>(pass: &'p Pass<'_>, config: &VolumeConfig) -> Vec<&'p Replica> {
    let wanted = pass.new.spec.number_of_replicas as usize;
    let is_sound = |replica: &Replica| !evict::is_leaving(pass.observed, replica) && pass.fault(replica).is_none();
    let is_surplus = |name: &str| {
        let sound = pass.in_sync(config).filter(|replica| is_sound(replica)).map(ResourceExt::name_any);
        let others: Vec<String> = sound.filter(|other| other != name).collect();
        !spread::needs(pass, &others, name)
    };
    let incoming = balance::incoming(pass, config);
    let is_unneeded = |(name, replica): &(&String, &Replica)| {
        let is_needless = || match incoming.as_ref() == Some(*name) {
            true => is_new(replica) && is_out_of_space(replica),
            false => is_surplus(name.as_str()) || is_useless(pass, config, replica),
        };
        !config.names(name) && is_needless() && !replica.is_deleting() && !pass.is_discarded(name)
    };
    let mut found: Vec<&Replica> = pass.replicas.iter().filter(is_unneeded).map(|(_, replica)| replica).collect();
    let members: Vec<&Replica> = pass.in_sync(config).collect();
    let is_changing = members.iter().any(|replica| replica.is_deleting()) || !config.rebuilding.is_empty();
    if !is_changing && members.len() > wanted {
        let mut working = members.iter().filter(|replica| pass.fault(replica).is_none());
        if let Some(outgrown) = working.find(|replica| is_outgrown(pass, config, replica)) {
            found.push(outgrown);
            return found;
        }
        // Remove an unhealthy replica first, then an evicted one, and then the one whose removal leaves the best
        // placement. In a tie, prefer to keep a replica that shares data with clones, then one with the last copy of
        // a snapshot, then one whose snapshots have too few copies, then one that a repair needs, then one that needs no
        // repair, and then the replica on the engine's node.
        let engine_node = pass.engine.map_or("", |engine| &engine.spec.node_id);
        // Two managers can place a replacement on one node. The second one cannot stand in for another replica that leaves.
        let is_duplicate = |replica: &Replica| {
            let others = || members.iter().copied().filter(|other| other.metadata.name != replica.metadata.name);
            let staying = others().filter(|other| is_sound(other));
            is_sound(replica)
                && spread::of(pass, staying.clone().chain([replica])) == spread::of(pass, staying)
                && spread::of(pass, others().filter(|other| pass.is_healthy(other))) >= wanted
        };
        let surplus =
            members.iter().copied().filter(|replica| is_surplus(&replica.name_any()) || is_duplicate(replica));
        found.extend(surplus.min_by_key(|replica| {
            let rest = Violations::of(pass.observed, &balance::without(pass, &members, replica));
            let is_linked = source::is_linked(pass.observed, replica);
            let is_local = replica.spec.node_id == engine_node;
            let has_last = !loss::of_replica(pass.observed, replica, pass.now).last.is_empty();
            let is_awaited = loss::awaited_snapshot(pass.observed, replica, pass.now).is_some();
            let is_healthy = pass.fault(replica).is_none();
            (
                is_healthy,
                is_sound(replica),
                rest,
                is_linked,
                has_last,
                is_awaited,
                integrity::removal_obstacle(pass, config, replica).is_some(),
                !repair_source::awaits_repair(replica),
                is_local,
                Reverse(replica.name_any()),
            )
        }));
    }
    found
}
