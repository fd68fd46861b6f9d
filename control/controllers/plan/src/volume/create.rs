//! Volume creation: schedules all replicas or none, waits until they are running, and writes the first membership
//! record.
//!
//! *Invariant.* The record is written only when every requested replica reports that it was never used. A used replica
//! without a record means that the record was lost, in which case `recovery` puts the volume on hold before this step
//! runs (missing record, rule 21). See `clone` for volumes that are created from a snapshot.

use std::collections::BTreeSet;

use addax_api::Volume;
use addax_api::node::{CONDITION_READY, DiskStatus};
use addax_api::reason::DiskReason;
use addax_api::replica::{CONDITION_INSTANCE_READY, REASON_NO_SPACE};
use addax_api::volume::{CONDITION_INITIALIZED, CONDITION_SCHEDULED, Robustness, VolumeConfig, VolumeState};
use addax_api::{InstanceState, Replica, ResourceExt, condition, name};

use jiff::Timestamp;

use super::replenish;
use super::{Pass, clone};
use crate::injected::Bug;
use crate::model::action::Action;
use crate::model::observed::{Tabled, is_unplaced};
use crate::model::patch;
use crate::model::predicates::{owns, state_of};
use crate::scheduler::{Place, Scheduler};
use crate::source::InitialReplica;
use crate::space::relief;
use crate::{health, source};

/// Time in seconds after which a failed new replica is rescheduled.
const ABANDON_AFTER_SECONDS: i64 = 60;
/// Maximum time in seconds for which the first load of a disk delays new volumes, unless it is reported as running.
const DISK_LOAD_SECONDS: i64 = 60;

pub(super) fn step(pass: &mut Pass<'_>) {
    let status = pass.status();
    status.state = VolumeState::Creating;
    status.robustness = Robustness::Unknown;
    if pass.replicas.is_empty()
        && let Some(message) = unread_replica(pass).or_else(|| unread_disk(pass))
    {
        pass.actions.push(Action::RequeueAt(patch::after(pass.now, 1)));
        pass.set_condition(CONDITION_INITIALIZED, false, "Waiting", &message);
        return;
    }
    if !pass.old.spec.backing_image.is_empty() && !can_use_image(pass) {
        return;
    }
    let due = pass.replicas.values().filter_map(abandon_at).filter(|due| *due > pass.now).min();
    pass.actions.extend(due.map(Action::RequeueAt));
    let wanted = pass.new.spec.number_of_replicas as usize;
    let present: Vec<&Replica> = pass.replicas.values().filter(|replica| !replica.is_deleting()).collect();
    let (doomed, good): (Vec<&Replica>, Vec<&Replica>) =
        present.into_iter().partition(|replica| is_doomed(pass, replica));
    let doomed: Vec<String> = doomed.into_iter().map(ResourceExt::name_any).collect();
    let good = one_of_each_node_first(good);
    if pass.new.spec.source.is_some() {
        return clone::step(pass, &doomed, good);
    }
    if good.len() < wanted {
        let used = pass.replicas.values().filter(|replica| !has_lost_race(pass, replica)).map(Place::of).collect();
        let mut scheduler = Scheduler::new(pass.observed, &pass.settings, pass.now);
        let places = scheduler.place_all(replenish::request(pass, used), wanted - good.len());
        if places.is_ok() && pass.replicas.is_empty() && has_older_in_line(pass) {
            return pass.actions.push(Action::RequeueAt(patch::after(pass.now, 1)));
        }
        // Several volumes that each keep a part of their replicas could block each other forever.
        let has_lost_disk =
            doomed.iter().any(|name| health::disk_failure(pass.observed, &pass.replicas[name]).is_some());
        let gives_up = places.as_ref().is_err_and(|why| why.is_about_space() || has_lost_disk)
            && !Bug::AdmissionByParts.is_enabled();
        let is_unused = |replica: &Replica| owns(pass.old, replica) && is_fresh(replica) != Some(false);
        let mut deleted = doomed.clone();
        deleted.retain(|name| places.is_ok() || has_lost_race(pass, &pass.replicas[name]));
        deleted.extend(good.into_iter().filter(|name| gives_up && is_unused(&pass.replicas[name])));
        let outcome =
            places.map(|places| replenish::make(pass, places.into_iter().map(InitialReplica::empty).collect()));
        deleted.iter().for_each(|name| pass.delete_replica(name));
        let fault = doomed.iter().find_map(|name| pass.fault(&pass.replicas[name])).map(|fault| format!("{fault}; "));
        match outcome {
            Err(why)
                if pass.replicas.is_empty()
                    && relief::for_new_volume(pass.observed, pass.name, &pass.old.spec, pass.now).is_some() =>
            {
                let message =
                    format!("waiting for replicas of other volumes to be moved, which will make room ({why})");
                pass.set_condition(CONDITION_SCHEDULED, false, super::UNSCHEDULABLE, &message);
            }
            outcome => pass.scheduled(outcome.map_err(|why| fault.unwrap_or_default() + &why.to_string())),
        }
        pass.set_condition(CONDITION_INITIALIZED, false, "Waiting", "the replicas are being created");
        return;
    }
    pass.scheduled(Ok(()));
    for surplus in &good[wanted..] {
        pass.delete_replica(surplus);
    }
    initialise(pass, &good[..wanted]);
}

/// Whether this volume has been waiting for space, and so has an older one that can now be placed. They would otherwise all take the
/// same space at once.
fn has_older_in_line(pass: &Pass<'_>) -> bool {
    let observed = pass.observed;
    let age = |volume: &Volume| (volume.creation_timestamp().map(|time| time.0), volume.name_any());
    let is_ahead = |(name, volume): (&str, &Volume)| {
        let is_older = is_unplaced(volume)
            && age(volume) < age(pass.old)
            && observed.replicas.of_volume(name).all(Tabled::is_deleting);
        is_older && crate::capacity::check(observed, name, &volume.spec, pass.now).is_ok()
    };
    is_unplaced(pass.old) && observed.volumes.entries().any(is_ahead)
}

/// Describes a replica of this volume name that an agent has reported, and whose label has not been read. The label
/// decides whether `recovery` puts the volume on hold. A node that is down counts with its last report.
fn unread_replica(pass: &Pass<'_>) -> Option<String> {
    let observed = pass.observed;
    let is_unread = |replica: &&String| {
        let label = observed.orphans.get(replica).and_then(|orphan| orphan.status.as_ref()?.label.as_ref());
        let is_trash = observed.orphans.get(replica).is_some_and(|orphan| orphan.trash().is_some());
        name::volume_of_replica(replica) == Some(pass.name) && label.is_none() && !is_trash
    };
    let prefix = format!("{}-", pass.name);
    observed.instance_managers.iter().find_map(|manager| {
        let node = manager.spec.node_id.as_str();
        observed.nodes.get(node)?.spec.disks.values().find(|disk| !disk.released)?;
        let instances = manager.status.as_ref()?.instances.range(prefix.clone()..).map(|(instance, _)| instance);
        let replica = instances.take_while(|instance| instance.starts_with(&prefix)).find(is_unread)?;
        let remedy = if pass.is_node_up(node) { "see `addax orphan ls`".to_owned() } else { health::revive_node(node) };
        Some(format!("replica {replica} on node {node} has not been read, and may hold the volume's data; {remedy}"))
    })
}

/// Describes a disk of a live node whose replicas the agent has yet to report.
fn unread_disk(pass: &Pass<'_>) -> Option<String> {
    let is_unread = |disk: &DiskStatus| {
        let Some(ready) = condition::get(&disk.conditions, CONDITION_READY) else { return false };
        let is_loading = ready.reason == DiskReason::Starting || ready.reason == DiskReason::LvstoreFound;
        let is_first_load = is_loading && !disk.disk_uuid.is_empty() && disk.storage_maximum == 0;
        let has_replica = disk.unmanaged.keys().any(|lvol| name::volume_of_replica(lvol) == Some(pass.name));
        let is_running = disk.progress.as_ref().is_some_and(|progress| progress.operation == "loading");
        let is_recent = pass.now < patch::after(ready.last_transition_time.0, DISK_LOAD_SECONDS);
        (is_first_load || has_replica) && (is_recent || (is_first_load && is_running))
    };
    pass.observed.nodes.entries().filter(|(node, _)| pass.is_node_up(node)).find_map(|(node, object)| {
        let (disk, _) = object.status.as_ref()?.disk_status.iter().find(|(_, disk)| is_unread(disk))?;
        Some(format!(
            "waiting for disk {node}/{disk} to be loaded, because it may hold the volume's data; if the disk hangs, run \
             `addax disk release {node} {disk}`"
        ))
    })
}

/// Returns whether the volume's backing image is stored and all replicas are clones of it. Hosts would read other data
/// from any other replica.
fn can_use_image(pass: &mut Pass<'_>) -> bool {
    let observed = pass.observed;
    let message = match crate::image::uuid_for(observed, pass.old) {
        Ok(uuid) => {
            let is_foreign = |replica: &&Replica| !replica.is_deleting() && source::first(replica) != Some(uuid);
            let Some(foreign) = observed.replicas.of_volume(pass.name).find(is_foreign) else { return true };
            // Any other replica may hold data (missing record, rule 21).
            if is_fresh(foreign) == Some(true) || owns(pass.old, foreign) {
                pass.delete_replica(&foreign.name_any());
            }
            format!("{} is not a clone of the backing image, and is replaced if it is unused", health::named(foreign))
        }
        Err(why) => {
            pass.set_condition(CONDITION_SCHEDULED, false, why.reason, &why.message);
            why.message
        }
    };
    pass.set_condition(CONDITION_INITIALIZED, false, "Waiting", &message);
    false
}

/// Orders the replicas so that the list begins with one replica from each node. The caller deletes surplus replicas
/// from the end of the list, which removes the duplicates that two managers may have created on one node.
fn one_of_each_node_first(copies: Vec<&Replica>) -> Vec<String> {
    let mut nodes = BTreeSet::new();
    let (first, more): (Vec<&Replica>, Vec<&Replica>) =
        copies.into_iter().partition(|copy| nodes.insert(copy.spec.node_id.as_str()));
    first.into_iter().chain(more).map(ResourceExt::name_any).collect()
}

/// Writes the first membership record if all its replicas are running and fresh.
pub(super) fn initialise(pass: &mut Pass<'_>, replicas: &[String]) {
    let waiting: Vec<&str> = replicas
        .iter()
        .filter(|name| {
            let replica = &pass.replicas[*name];
            let is_initialized = source::first(replica).is_none() || source::is_initialized(replica);
            state_of(replica) != InstanceState::Running || is_fresh(replica) != Some(true) || !is_initialized
        })
        .map(String::as_str)
        .collect();
    if !waiting.is_empty() {
        let show = |name: &&str| match pass.replicas[*name].status.as_ref().and_then(|status| status.copying.as_ref()) {
            Some(copying) if !copying.message.is_empty() => format!("{name} ({})", copying.message),
            Some(copying) => format!("{name} ({} % copied)", copying.percent),
            None => match health::agent_message(&pass.replicas[*name]) {
                "" => crate::chain::unreadable_source(pass.observed, &pass.replicas[*name], pass.now)
                    .map_or_else(|| (*name).to_owned(), |why| format!("{name} ({why})")),
                error => format!("{name} ({error}; {})", health::fix_on_node(&pass.replicas[*name].spec.node_id)),
            },
        };
        let message = format!("waiting for the replicas {}", waiting.iter().map(show).collect::<Vec<_>>().join(", "));
        let is_blocked = waiting.iter().map(|name| &pass.replicas[*name]).any(|replica| {
            crate::chain::has_failed_copy(replica)
                || crate::chain::unreadable_source(pass.observed, replica, pass.now).is_some()
        });
        let reason = if is_blocked { crate::usability::REASON_BLOCKED } else { "Waiting" };
        pass.set_condition(CONDITION_INITIALIZED, false, reason, &message);
        return;
    }
    let config = VolumeConfig {
        // A volume that is recreated under the same name has another uid, so it never shares a lineage with old data.
        lineage: pass.old.uid().filter(|uid| !uid.is_empty()).unwrap_or_else(|| pass.name.to_owned()),
        epoch: 0,
        engine_incarnation: String::new(),
        config_number: 1,
        in_sync: replicas.to_vec(),
        rebuilding: Vec::new(),
        min_in_sync: pass.new.spec.min_in_sync,
        // The size may have been raised since the replicas were created. The volume is then expanded afterwards.
        size: replicas.iter().map(|name| pass.replicas[name].spec.size).fold(pass.new.spec.size, i64::min),
        clean: true,
        snapshots: Default::default(),
        checkpoints: Default::default(),
    };
    let generation = pass.settings.recovery_generation;
    let uuid = pass.old.uid().unwrap_or_default();
    let status = pass.status();
    // A tool that restores the status with the object changes the UID, but keeps this field.
    status.uuid = uuid;
    status.config = Some(config);
    status.recovery_generation = generation;
    status.state = VolumeState::Detached;
    pass.set_condition(CONDITION_INITIALIZED, true, "Recorded", "");
}

pub(super) fn is_fresh(replica: &Replica) -> Option<bool> {
    replica.status.as_ref().and_then(|status| status.fresh)
}

/// Whether the replica should be rescheduled. It was never used, so no data is lost.
fn is_doomed(pass: &Pass<'_>, replica: &Replica) -> bool {
    if !pass.is_node_up(&replica.spec.node_id) {
        // A replica that this volume did not create (the objects were recreated) may hold data, so wait for its node to
        // return and report (missing record, rule 21).
        return is_fresh(replica) == Some(true) || owns(pass.old, replica);
    }
    if health::disk_failure(pass.observed, replica).is_some()
        && owns(pass.old, replica)
        && is_fresh(replica) != Some(false)
    {
        return true;
    }
    // A new replica on the same disk would find the same corruption, so this one stays as a marker (see `clone`).
    source::corruption(replica).is_none() && abandon_at(replica).is_some_and(|due| due <= pass.now)
}

/// Whether other replicas took the space for which this one was scheduled. It then gives up its node and its reservation.
/// The scheduler must agree that the disk is full, because it would otherwise choose the same disk again in a loop.
fn has_lost_race(pass: &Pass<'_>, replica: &Replica) -> bool {
    has_no_space(replica)
        && owns(pass.old, replica)
        && (replica.is_deleting() || is_doomed(pass, replica))
        && Scheduler::new(pass.observed, &pass.settings, pass.now).is_over_limit(replica, 0)
}

/// The time at which a failed replica is abandoned.
pub(crate) fn abandon_at(replica: &Replica) -> Option<Timestamp> {
    let status = replica.status.as_ref().filter(|status| status.current_state == InstanceState::Error)?;
    let ready = condition::get(&status.conditions, CONDITION_INSTANCE_READY)?;
    Some(patch::after(ready.last_transition_time.0, if has_no_space(replica) { 0 } else { ABANDON_AFTER_SECONDS }))
}

/// Whether the agent rejected the replica because its disk has too little unreserved space.
pub(super) fn has_no_space(replica: &Replica) -> bool {
    let conditions = replica.status.as_ref().map_or(&[][..], |status| &status.conditions);
    condition::get(conditions, CONDITION_INSTANCE_READY).is_some_and(|ready| ready.reason == REASON_NO_SPACE)
}
