//! Bringing a volume back to its wanted number of copies, and taking away what is too much.
//!
//! *Rules.* While the volume is attached and degraded: first a failed replica that runs again is used again, because
//! most of its data is good; only when none has come back within the wait is a new one made. All that a volume lacks are
//! rebuilt together, so that one read feeds them, but a limited number at a time per receiving node. A failed replica is removed only when the volume is
//! complete without it, and of copies in sync only those beyond the wanted number. A copy on a disk that is to be emptied
//! (see [`evict`]) is treated as if the volume lacked it already, but is removed last. A complete volume may have one copy more
//! on its way to a better place (see [`balance`]).
//!
//! *Invariant.* A replica that is the last one with a snapshot stays until another one has got that.
//!
//! *Copies that were set aside* by an operator (`status.discarded`) are none of this: not used, not waited for, not removed.
//!
//! *When things fail.* A rebuild that fails is tried again after a growing wait, a few times; then the replica counts as
//! lost and is replaced.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use addax_api::node::CONDITION_READY;
use addax_api::placement::DataLocality;
use addax_api::volume::{CONDITION_REDUNDANT, VolumeConfig};
use addax_api::{
    ConditionStatus, DesiredState, InstanceState, LABEL_NODE, Replica, ReplicaAddress, ReplicaSpec, ResourceExt,
    condition, name,
};
use jiff::Timestamp;

use crate::action::{Action, CallTarget, Object};
use crate::evict::{self, is_evicting};
use crate::hash;
use crate::observed::Tabled;
use crate::scheduler::{Flaws, Place, Request, Scheduler};
use crate::source::Begin;
use crate::volume::{Pass, address_of, serving, state_of};
use crate::{balance, chain, rebuilds, source, write};

/// How often a rebuild of one replica may fail before another replica is made.
const RETRIES_MAX: u32 = 5;
/// The wait after the first failed rebuild, in seconds; it doubles with each.
const BACKOFF_FIRST_SECONDS: i64 = 10;
/// The longest wait after a failed rebuild, in seconds.
const BACKOFF_MAX_SECONDS: i64 = 180;
/// How often a replica that waits for its turn on its node looks by itself, in seconds.
const TURN_SECONDS: i64 = 5;

/// Makes new copies, and removes surplus ones, of an attached volume.
pub(crate) fn step(pass: &mut Pass<'_>, config: &VolumeConfig) {
    if !serving(pass) {
        return;
    }
    let wanted = pass.new.spec.number_of_replicas as usize;
    if evict::staying(pass, config).len() >= wanted {
        pass.scheduled(Ok(()));
        clean_up(pass, config, wanted);
        return balance::step(pass, config);
    }
    drop_unused(pass, config);
    let in_use: Vec<&Replica> = pass.replicas.values().filter(|replica| is_in_use(pass, config, replica)).collect();
    if in_use.len() >= wanted {
        return pass.scheduled(Ok(()));
    }
    let used = in_use.into_iter().map(Place::of).collect();
    // Nothing is waited for when only a disk is to be emptied: no copy is missing.
    let degraded = config.in_sync.len() < wanted;
    if let Some(due) = wait_for_return(pass).filter(|_| degraded) {
        pass.actions.push(Action::RequeueAt(due));
        return;
    }
    let outcome = create(pass, 1, used);
    pass.scheduled(outcome);
}

/// Whether the replica is a copy, or on its way to be one.
fn is_in_use(pass: &Pass<'_>, config: &VolumeConfig, replica: &Replica) -> bool {
    let name = replica.name_any();
    let was_used = config.names(&name) || replica.spec.last_healthy_at.is_some();
    let can_come = was_used || pass.is_node_up(&replica.spec.node_id);
    let stays = !is_evicting(pass.observed, replica) && !pass.is_discarded(&name);
    stays && can_come && replica.spec.failed_at.is_none() && !replica.is_deleting()
}

/// A new replica whose node went before it was ever used is only in the way.
fn drop_unused(pass: &mut Pass<'_>, config: &VolumeConfig) {
    let unused: Vec<String> = pass
        .replicas
        .iter()
        .filter(|(name, replica)| {
            let never_used = !config.names(name) && replica.spec.last_healthy_at.is_none();
            never_used && !pass.is_discarded(name) && !replica.is_deleting() && !pass.is_node_up(&replica.spec.node_id)
        })
        .map(|(name, _)| name.clone())
        .collect();
    unused.iter().for_each(|name| pass.delete_replica(name));
}

/// When to stop waiting for a failed replica to come back; `None` if there is none to wait for.
fn wait_for_return(pass: &Pass<'_>) -> Option<Timestamp> {
    let hope = pass.replicas.iter().any(|(name, replica)| {
        replica.spec.failed_at.is_some()
            && !pass.is_discarded(name)
            && !replica.is_deleting()
            && !is_exhausted(replica)
            && given_up_at(pass, &replica.spec.node_id).is_none_or(|due| due > pass.now)
    });
    let due = write::after(pass.since(CONDITION_REDUNDANT), pass.settings.replica_replenishment_wait_seconds);
    (hope && due > pass.now).then_some(due)
}

/// From when a node that is down is not waited for any more; `None` while it is ready.
pub(crate) fn given_up_at(pass: &Pass<'_>, node: &str) -> Option<Timestamp> {
    let Some(node) = pass.observed.nodes.get(node) else { return Some(pass.now) };
    let ready = condition::get(&node.status.as_ref()?.conditions, CONDITION_READY)?;
    let due = write::after(ready.last_transition_time.0, pass.settings.replica_replenishment_wait_seconds);
    (ready.status != ConditionStatus::True).then_some(due)
}

/// What one more copy needs, beside those in these places.
pub(crate) fn request<'a>(pass: &Pass<'a>, beside: Vec<Place>) -> Request<'a> {
    let spec = &pass.old.spec;
    // As large as the others, or as the volume is: what more is wanted all copies get together.
    let others = pass.replicas.values().filter(|copy| !copy.is_deleting()).map(|copy| copy.spec.size).min();
    let size = pass.config().map_or(others.unwrap_or(spec.size), |config| config.size);
    let (local, only_local) = (balance::local_node(pass), spec.data_locality == DataLocality::StrictLocal);
    Request { size, beside, local, only_local, ..Request::new(pass.name, spec, &pass.settings) }
}

/// Makes so many replicas, all or none.
///
/// # Errors
/// Why there is no place, in one sentence.
pub(crate) fn create(pass: &mut Pass<'_>, count: usize, beside: Vec<Place>) -> Result<(), String> {
    let mut scheduler = Scheduler::new(pass.observed, &pass.settings, pass.now);
    let places = scheduler.place_all(request(pass, beside), count).map_err(|no_place| no_place.to_string())?;
    make(pass, places.into_iter().map(Begin::empty).collect());
    Ok(())
}

/// Makes replicas in these places.
pub(crate) fn make(pass: &mut Pass<'_>, places: Vec<Begin>) {
    let size = pass.config().map_or(pass.new.spec.size, |config| config.size);
    let object = pass.old.reference();
    let mut index = 0u32;
    for Begin { place, sources, copy_of } in places {
        // The same snapshot gives the same names, so a pass that is made twice makes nothing twice; another version of
        // the volume gives others, so a name is never used again. A pass that ended half way through has made some of
        // them: those are there already, and the rest take the names behind them.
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
            sources,
            copy_of,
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
    let has = evict::staying(pass, config).len() + joining.len();
    let incoming = balance::incoming(pass, config);
    let wanted = pass.new.spec.number_of_replicas as usize + usize::from(incoming.is_some());
    let mut lacking = wanted.saturating_sub(has);
    if lacking == 0 {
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
    candidates.sort();
    let limit = pass.settings.concurrent_replica_rebuild_per_node_limit as usize;
    let mut receiving: BTreeMap<String, usize> = BTreeMap::new();
    for (_, _, name) in candidates {
        let (Some(address), Some(replica)) = (address_of(pass, &name), pass.replicas.get_mut(&name)) else { continue };
        let node = &replica.spec.node_id;
        let count = receiving.entry(node.clone()).or_insert_with(|| rebuilds::received_by(pass.observed, node));
        if *count >= limit {
            due.extend((limit > 0).then(|| write::after(pass.now, TURN_SECONDS)));
            continue;
        }
        *count += 1;
        replica.spec.failed_at = None;
        addresses.insert(name, address);
        lacking -= 1;
        if lacking == 0 {
            return;
        }
    }
    pass.actions.extend(due.into_iter().min().map(Action::RequeueAt));
}

/// Whether a replica that is not in sync is worth a rebuild, now or after a wait.
pub(crate) fn may_join(pass: &Pass<'_>, replica: &Replica) -> bool {
    is_at_hand(pass, replica) && !is_exhausted(replica) && state_of(replica) != InstanceState::Error
}

/// Whether a replica is to stay, on a node that lives.
pub(crate) fn is_at_hand(pass: &Pass<'_>, replica: &Replica) -> bool {
    !replica.is_deleting()
        && !pass.is_discarded(&replica.name_any())
        && !is_evicting(pass.observed, replica)
        && pass.is_node_up(&replica.spec.node_id)
}

/// Whether its rebuild has failed as often as it may.
pub(crate) fn is_exhausted(replica: &Replica) -> bool {
    replica.spec.rebuild_retry_count >= RETRIES_MAX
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
    let held = pass.engine.and_then(|engine| {
        let listed = engine.spec.replica_addresses.contains_key(name);
        let known = engine.status.as_ref().is_some_and(|status| status.replica_modes.contains_key(name));
        (listed || known).then_some(())
    });
    let usable = may_join(pass, replica)
        && !config.names(name)
        && !addresses.contains_key(name)
        && held.is_none()
        && state_of(replica) == InstanceState::Running
        // A copy that is smaller than the record joins nothing: it is made larger first (rule 10).
        && replica.status.as_ref().is_some_and(|status| status.size >= config.size)
        && address_of(pass, name).is_some();
    if !usable {
        return Readiness::No;
    }
    match not_before(pass, name, replica) {
        Some(time) if time > pass.now => Readiness::At(time),
        _ => Readiness::Ready,
    }
}

/// The time before which a replica that failed is not tried again.
fn not_before(pass: &Pass<'_>, name: &str, replica: &Replica) -> Option<Timestamp> {
    let engine_node = pass.engine.map(|engine| engine.spec.node_id.as_str())?;
    let target = CallTarget::Member(pass.name.to_owned(), name.to_owned());
    let refused = pass.observed.agent(engine_node).and_then(|agent| agent.failures.get(&target));
    let backoff = replica.spec.failed_at.as_ref().map(|failed_at| {
        let seconds = match replica.spec.rebuild_retry_count {
            0 => 0,
            retries => (BACKOFF_FIRST_SECONDS << (retries - 1).min(8)).min(BACKOFF_MAX_SECONDS),
        };
        write::after(failed_at.0, seconds)
    });
    refused.map(|failure| failure.retry_at).into_iter().chain(backoff).max()
}

/// Removes what a complete volume does not need: failed and unused replicas, then surplus copies one by one.
fn clean_up(pass: &mut Pass<'_>, config: &VolumeConfig, wanted: usize) {
    let incoming = balance::incoming(pass, config);
    let unneeded: Vec<String> = pass
        .replicas
        .iter()
        .filter(|(name, replica)| !config.names(name) && !replica.is_deleting() && !pass.is_discarded(name))
        .filter(|(name, _)| incoming.as_ref() != Some(*name))
        .filter(|(name, _)| !chain::is_last_holder(pass.observed, pass.name, config, name))
        .map(|(name, _)| name.clone())
        .collect();
    unneeded.iter().for_each(|name| pass.delete_replica(name));
    let leaving = config.in_sync.iter().any(|name| pass.replicas.get(name).is_none_or(Tabled::is_deleting));
    if leaving || !config.rebuilding.is_empty() || config.in_sync.len() <= wanted {
        return;
    }
    // Those on disks to be emptied first, then the one without which the others stand best; the one beside the engine stays
    // longest.
    let engine_node = pass.engine.map_or("", |engine| &engine.spec.node_id);
    let copies: Vec<&Replica> = config.in_sync.iter().filter_map(|name| pass.replicas.get(name)).collect();
    let surplus = copies.iter().min_by_key(|copy| {
        let rest = Flaws::of(pass.observed, &balance::without(pass, &copies, copy));
        let is_linked = source::is_linked(pass.observed, copy);
        (!is_evicting(pass.observed, copy), rest, is_linked, copy.spec.node_id == engine_node, Reverse(copy.name_any()))
    });
    let Some(name) = surplus.map(|copy| copy.name_any()) else { return };
    if !chain::is_last_holder(pass.observed, pass.name, config, &name) {
        pass.delete_replica(&name);
    }
}
