//! Filters the nodes and disks that are eligible for a replica.

use addax_api::condition;
use addax_api::node::{CONDITION_READY, CONDITION_SCHEDULABLE, DiskSpec, DiskStatus, reservation_limit};
use addax_api::replica::{reserved_bytes, scheduled_size};
use addax_api::{Node, Replica};

use super::flaws::zone;
use super::{Candidate, Refusal, Request, Scheduler};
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
    if !request.may_share.disk && request.beside.iter().any(|place| place.node == node && place.disk == name) {
        return Err(Refusal::DiskHoldsReplica);
    }
    let candidate = candidate(scheduler, node, name, spec, status);
    let need = request.reserved_bytes(status.cluster_size).saturating_add(request.snapshot_bytes);
    let image = crate::image::missing_bytes(scheduler.observed, request.image, node, name);
    capacity(scheduler, need.saturating_add(image), &candidate)
        .map_err(|why| mention_trash(scheduler, &candidate, why))?;
    if let Some((_, until)) = request.backoffs.iter().find(|(place, _)| place.node == node && place.disk == name) {
        return Err(Refusal::RebuildFailed(*until));
    }
    let reclaims = space::newest_to_erase(scheduler.observed, node, name, status, |reserved, used| {
        let scheduled = candidate.scheduled.saturating_add(status.storage_trash).saturating_sub(reserved);
        let after = Candidate { available: status.storage_available.saturating_add(used), scheduled, ..candidate };
        capacity(scheduler, need.saturating_add(image), &after).is_ok()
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
    Candidate {
        node,
        disk,
        maximum: status.storage_maximum,
        available: status.storage_available.saturating_add(status.storage_trash_used),
        reclaims: None,
        reserved: spec.storage_reserved.saturating_add(status.storage_unmanaged),
        scheduled: scheduler.scheduled(node, disk, status),
    }
}

/// The disk of an existing replica, and the size of its clusters in bytes. The disk need not be schedulable.
pub(super) fn home<'a>(scheduler: &Scheduler<'_>, replica: &'a Replica) -> Result<(Candidate<'a>, i64), Refusal> {
    let node = replica.spec.node_id.as_str();
    let disk = replica.spec.disk_id.as_str();
    let spec = scheduler.observed.nodes.get(node).and_then(|node| node.spec.disks.get(disk));
    let unknown = || Refusal::DiskNotReady("the node has not reported it".to_owned());
    let (spec, status) = spec.zip(scheduler.observed.disk_of(replica)).ok_or_else(unknown)?;
    Ok((candidate(scheduler, node, disk, spec, status), status.cluster_size))
}

/// Returns the additional bytes that the replica reserves at the new size, if its disk has them.
pub(super) fn growth(scheduler: &Scheduler<'_>, copy: &Replica, size: i64) -> Result<i64, Refusal> {
    let (disk, cluster) = home(scheduler, copy)?;
    let reserved = |size| reserved_bytes(scheduled_size(size, copy.spec.standby), cluster);
    let need = reserved(size) - reserved(copy.spec.size);
    if need > 0 {
        capacity(scheduler, need, &disk).map_err(|why| mention_trash(scheduler, &disk, why))?;
    }
    Ok(need.max(0))
}

/// Checks that the replica's disk has capacity for a snapshot. The snapshot takes over the space that the head
/// occupies, while the head keeps its whole reservation.
pub(super) fn snapshot(scheduler: &Scheduler<'_>, replica: &Replica) -> Result<(), Refusal> {
    match replica.status.as_ref().map_or(0, |status| status.allocated_bytes) {
        0 => Ok(()),
        _ if replica.spec.standby => Ok(()),
        need => {
            let disk = home(scheduler, replica)?.0;
            within_limit(scheduler, need, &disk).map_err(|why| mention_trash(scheduler, &disk, why))
        }
    }
}

/// Checks that `available − need > maximum × minimal %`, and that the disk stays [`within_limit`].
fn capacity(scheduler: &Scheduler<'_>, need: i64, disk: &Candidate<'_>) -> Result<(), Refusal> {
    let keep_free = percent(disk.maximum, scheduler.settings.storage_minimal_available_percentage);
    if disk.available.saturating_sub(need) <= keep_free {
        return Err(Refusal::DiskFull { available: disk.available, keep_free });
    }
    within_limit(scheduler, need, disk)
}

/// Checks that `need + scheduled ≤ (maximum − reserved) × over-provisioning %`.
pub(super) fn within_limit(scheduler: &Scheduler<'_>, need: i64, disk: &Candidate<'_>) -> Result<(), Refusal> {
    let percent = scheduler.settings.storage_over_provisioning_percentage;
    let limit = reservation_limit(disk.maximum, disk.reserved, percent);
    if need.saturating_add(disk.scheduled) > limit {
        return Err(Refusal::DiskOverCommitted { scheduled: disk.scheduled, limit });
    }
    Ok(())
}

pub(super) fn percent(of: i64, percent: i64) -> i64 {
    i64::try_from(i128::from(of) * i128::from(percent) / 100).unwrap_or(i64::MAX)
}

fn missing_tags(wanted: &[String], present: &[String]) -> Vec<String> {
    wanted.iter().filter(|tag| !present.contains(tag)).cloned().collect()
}
