//! Filters the nodes and disks that are eligible for a replica.

use addax_api::condition;
use addax_api::node::{CONDITION_READY, CONDITION_SCHEDULABLE, DiskSpec, DiskStatus};
use addax_api::space::{limit, margin, percent, reserved_bytes, scheduled_size};
use addax_api::{Node, Replica};

use super::flaws::zone;
use super::{Candidate, Place, Refusal, Request, Scheduler};
use crate::injected::Bug;
use crate::model::observed::Tabled;
use crate::trash::{shared, space};

/// Checks the node-level requirements.
pub(super) fn node(scheduler: &Scheduler<'_>, request: &Request<'_>, name: &str, node: &Node) -> Result<(), Refusal> {
    let conditions = node.status.as_ref().map_or(&[][..], |status| &status.conditions);
    let ready = condition::is_true(conditions, CONDITION_READY);
    if node.is_deleting() {
        return Err(Refusal::NodeDeleting);
    }
    if !ready || !scheduler.observed.is_alive(name, scheduler.now) {
        return Err(Refusal::NodeNotReady);
    }
    let is_cut = |engine: &&str| crate::failover::is_cut(scheduler.observed, engine, name, scheduler.now);
    if let Some(engine) = request.engine_node.filter(is_cut) {
        return Err(Refusal::NodeUnreachable(engine.to_owned()));
    }
    if !node.spec.allow_scheduling || node.is_cordoned() {
        return Err(Refusal::NodeSchedulingDisabled);
    }
    let missing = missing_tags(request.node_selector, &node.spec.tags);
    if !missing.is_empty() {
        return Err(Refusal::NodeTagsMissing(missing));
    }
    if !request.zone.is_empty() && node.zone() != request.zone {
        return Err(Refusal::OutsideZone(request.zone.to_owned()));
    }
    if request.only_local && request.local.is_some_and(|local| local != name) {
        return Err(Refusal::NodeNotLocal);
    }
    if !request.may_share.node && request.beside.iter().any(|place| place.node == name) {
        return Err(Refusal::NodeHoldsReplica);
    }
    if !request.may_share.zone
        && request.beside.iter().any(|place| zone(scheduler.observed, &place.node) == node.zone())
    {
        return Err(Refusal::ZoneHoldsReplica(node.zone().to_owned()));
    }
    if node.spec.disks.is_empty() {
        return Err(Refusal::NoDisk);
    }
    Ok(())
}

/// Checks the disk-level requirements, including capacity.
pub(super) fn disk<'a>(
    scheduler: &Scheduler<'_>,
    request: &Request<'_>,
    node: &'a str,
    name: &'a str,
    spec: &DiskSpec,
    status: Option<&DiskStatus>,
) -> Result<Candidate<'a>, Refusal> {
    if !spec.allow_scheduling {
        return Err(Refusal::DiskSchedulingDisabled);
    }
    let Some(status) = status else {
        return Err(Refusal::DiskNotReady("the node has not reported it".to_owned()));
    };
    if !condition::is_true(&status.conditions, CONDITION_SCHEDULABLE) {
        let why = condition::get(&status.conditions, CONDITION_SCHEDULABLE);
        let why = why.map_or("the node has not checked it", |condition| condition.message.as_str());
        return Err(Refusal::DiskNotReady(why.to_owned()));
    }
    let missing = missing_tags(request.disk_selector, &spec.tags);
    if !missing.is_empty() {
        return Err(Refusal::DiskTagsMissing(missing));
    }
    let is_here = |place: &Place| place.node == node && place.disk == name;
    if (!request.may_share.disk && request.beside.iter().any(is_here))
        || request.moved.iter().any(|(from, _)| is_here(from))
    {
        return Err(Refusal::DiskHoldsReplica);
    }
    let candidate = candidate(scheduler, node, name, spec, status);
    let image = crate::image::missing_bytes(scheduler.observed, request.image, node, name);
    let need = Need {
        size: request.size,
        reserved: request.reserved_bytes(status.cluster_size).saturating_add(image),
        stored: request.stored_bytes.saturating_add(image),
    };
    capacity(scheduler, need, &candidate).map_err(|why| mention_trash(scheduler, &candidate, why))?;
    if request.moved.as_ref().is_some_and(|(_, to)| to.automatic_since.is_some()) {
        let threshold = scheduler.settings.replica_auto_balance_disk_pressure_percentage;
        // Droppable snapshots count toward the pressure, so they could otherwise cause a move back.
        let used = status.storage_used - status.storage_trash_used + need.stored + request.droppable_bytes;
        if status.space.as_ref().is_none_or(|space| space.demand > 0)
            || candidate.scheduled.saturating_add(need.reserved) > percent(candidate.limit, threshold)
            || used > percent(candidate.maximum, threshold)
            || within_limit(
                need.reserved.saturating_add(crate::space::awaited(scheduler.observed, node, name)),
                &candidate,
            )
            .is_err()
        {
            return Err(Refusal::DiskUnderPressure);
        }
    }
    if let Some((_, until)) = request.backoffs.iter().find(|(place, _)| place.node == node && place.disk == name) {
        return Err(Refusal::RebuildFailed(*until));
    }
    let reclaims = space::newest_to_erase(scheduler.observed, node, name, status, |reserved, used| {
        let scheduled = candidate.scheduled.saturating_add(status.storage_trash).saturating_sub(reserved);
        let available = candidate.available - status.storage_trash_used + used;
        capacity(scheduler, need, &Candidate { available, scheduled, ..candidate }).is_ok()
    });
    Ok(Candidate { reclaims, ..candidate })
}

/// Adds to a refusal for lack of space that erasing the trash may help, if that is so.
fn mention_trash(scheduler: &Scheduler<'_>, disk: &Candidate<'_>, why: Refusal) -> Refusal {
    if shared::may_free_more(scheduler.observed, disk.node, disk.disk) {
        Refusal::SharedTrash(Box::new(why))
    } else {
        why
    }
}

fn candidate<'a>(
    scheduler: &Scheduler<'_>,
    node: &'a str,
    disk: &'a str,
    spec: &DiskSpec,
    status: &DiskStatus,
) -> Candidate<'a> {
    let droppable = status.space.as_ref().map_or(0, |space| space.droppable);
    let [_, placed] = scheduler.placed(node, disk);
    // The setting applies at once, although the disk reports its new limit only after its agent has received it.
    let over_provisioning = scheduler.settings.storage_over_provisioning_percentage;
    Candidate {
        node,
        disk,
        maximum: status.storage_maximum,
        available: status.storage_available + status.storage_trash_used + droppable - placed,
        is_limited_by_file_system: status.storage_available < status.storage_maximum - status.storage_used,
        reclaims: None,
        limit: limit(status.storage_maximum, spec.storage_reserved, status.storage_unmanaged, over_provisioning),
        scheduled: scheduler.scheduled(node, disk, status),
    }
}

/// A disk, and the size of its clusters in bytes. The disk need not be schedulable.
pub(super) fn at<'a>(scheduler: &Scheduler<'_>, node: &'a str, disk: &'a str) -> Option<(Candidate<'a>, i64)> {
    let object = scheduler.observed.nodes.get(node)?;
    let status = object.status.as_ref()?.disk_status.get(disk)?;
    Some((candidate(scheduler, node, disk, object.spec.disks.get(disk)?, status), status.cluster_size))
}

/// Like [`at`], for the disk of an existing replica.
pub(super) fn home<'a>(scheduler: &Scheduler<'_>, replica: &'a Replica) -> Result<(Candidate<'a>, i64), Refusal> {
    let unknown = || Refusal::DiskNotReady("the node has not reported it".to_owned());
    at(scheduler, &replica.spec.node_id, &replica.spec.disk_id).ok_or_else(unknown)
}

/// Returns the additional bytes that the replica reserves at the new size, if its disk has them.
pub(super) fn growth(scheduler: &Scheduler<'_>, copy: &Replica, size: i64) -> Result<i64, Refusal> {
    let (disk, cluster) = home(scheduler, copy)?;
    let reserved = |size| reserved_bytes(scheduled_size(size, copy.spec.standby), cluster);
    let need = reserved(size) - reserved(copy.spec.size);
    if need > 0 {
        capacity(scheduler, Need { size, reserved: need, stored: 0 }, &disk)
            .map_err(|why| mention_trash(scheduler, &disk, why))?;
    }
    Ok(need.max(0))
}

/// What a request adds to a disk, in bytes.
#[derive(Clone, Copy)]
struct Need {
    /// Size of the replica.
    size: i64,
    reserved: i64,
    stored: i64,
}

/// Checks that the disk stays [`within_limit`]. Where the limit does not ensure free space, also checks the data that is stored.
fn capacity(scheduler: &Scheduler<'_>, need: Need, disk: &Candidate<'_>) -> Result<(), Refusal> {
    within_limit(need.reserved, disk)?;
    let minimal = percent(disk.maximum, scheduler.settings.storage_minimal_available_percentage);
    let (stored, keep_free) = match scheduler.settings.storage_over_provisioning_percentage > 100 {
        _ if Bug::PhysicalGate.is_enabled() => (need.reserved, minimal),
        true if need.size > disk.maximum => return Err(Refusal::DiskTooSmall { capacity: disk.maximum }),
        true => (need.stored, minimal),
        false if disk.is_limited_by_file_system => (need.reserved, minimal.min(margin(disk.maximum))),
        false => return Ok(()),
    };
    if disk.available.saturating_sub(stored) < keep_free {
        return Err(Refusal::DiskFull { available: disk.available, keep_free });
    }
    Ok(())
}

/// Checks that the disk can promise `need` more bytes.
pub(super) fn within_limit(need: i64, disk: &Candidate<'_>) -> Result<(), Refusal> {
    if need.saturating_add(disk.scheduled) > disk.limit {
        return Err(Refusal::DiskOverCommitted { scheduled: disk.scheduled, limit: disk.limit });
    }
    Ok(())
}

fn missing_tags(wanted: &[String], present: &[String]) -> Vec<String> {
    wanted.iter().filter(|tag| !present.contains(tag)).cloned().collect()
}
