//! Confirmed deletion of a volume (rule 32; ADR 57). A volume that is deleted while it is in use keeps operating until
//! the deletion is confirmed and its hosts have detached. The volume then enters the final state `deleting`, its
//! replicas, their data and its snapshots are deleted, and finally the finalizer is removed. The data usually moves to
//! the [trash](crate::trash) instead.
//!
//! *Invariants.*
//! - `status.inUse` is set before an engine for hosts is created. Every write of it is conditional on the Volume's
//!   resourceVersion, so it is ordered with the deletion: a manager that sees the deletion late still knows that the volume was
//!   in use. After the deletion, the field is cleared only if the deletion is confirmed or erases nothing.
//! - Data is deleted only after the state `deleting` has been persisted. That write is conditional on the versions at which the
//!   Volume was observed to be detached and its VolumeAttachment to have no request of a host.

use addax_api::trash::TrashPeriod;
use addax_api::volume::{CONDITION_DELETION_BLOCKED, REASON_DELETION_PENDING, VolumeState};
use addax_api::volume_attachment::Ticket;
use addax_api::{Replica, ResourceExt, condition, replica};

use super::Pass;
use crate::injected::Bug;
use crate::model::action::Action;
use crate::model::observed::Tabled;
use crate::model::patch;
use crate::model::predicates::{FINALIZER_FOREGROUND, attachment_obstacle, is_eligible, is_orphaning, owns};
use crate::usability::REASON_CLONED;

/// Time in seconds after which a pending foreground deletion becomes a background deletion. Admission rejects the garbage
/// collector's requests only until then, so its first requests must have been answered.
const FOREGROUND_SECONDS: i64 = 3;

/// Records whether the volume is in use, and advances its deletion. Returns whether the reconcile ends here.
pub(super) fn step(pass: &mut Pass<'_>) -> bool {
    if pass.state() == VolumeState::Deleting {
        erase(pass);
        return true;
    }
    let is_in_use = is_in_use(pass);
    pass.status().in_use = is_in_use;
    if !pass.old.is_deleting() {
        return false;
    }
    if is_in_use {
        keep_pending(pass);
        // The other steps read the stored object, which must show the pending deletion first.
        return !pass.old.is_deletion_pending();
    }
    if !pass.old.spec.node_id.is_empty() || pass.engine.is_some() {
        pass.set_condition(CONDITION_DELETION_BLOCKED, true, "Attached", &detaching(pass));
        return pass.old.is_deletion_pending();
    }
    let attachment = pass.observed.attachments.get(pass.name);
    pass.preconditions.extend(attachment.map(|attachment| Action::Confirm { object: attachment.reference() }));
    cancel_restore(pass);
    let trash = trash_period(pass).map(Box::new);
    let status = pass.status();
    status.trash = trash;
    status.state = VolumeState::Deleting;
    status.current_node_id = String::new();
    status.endpoint = None;
    condition::remove(&mut status.conditions, CONDITION_DELETION_BLOCKED);
    true
}

/// Returns the replicas of an unfinished restore to the trash, for as long as they were first given.
fn cancel_restore(pass: &mut Pass<'_>) {
    let volume = pass.old;
    if !volume.is_adopting() || is_orphaning(volume) || pass.replicas.values().any(|replica| !owns(volume, replica)) {
        return;
    }
    for old in pass.observed.orphans.of_volume(pass.name) {
        let mut new = old.clone();
        if let Some(trash) =
            new.spec.trash.as_mut().filter(|trash| volume.metadata.uid.as_ref() == Some(&trash.restored_by))
        {
            trash.restored_by.clear();
            let seconds = trash.period.expires_at.0.as_second() - trash.period.deleted_at.0.as_second();
            trash.period = crate::trash::period(pass.now, seconds);
        }
        pass.preconditions.extend(patch::patches(old, &new));
    }
}

/// The time that the volume spends in the trash; `None` if it is erased at once, or its data is left for adoption.
fn trash_period(pass: &Pass<'_>) -> Option<TrashPeriod> {
    let volume = pass.old;
    // Used replicas without a record are kept too. They leave the trash at once, as orphans that never expire.
    if pass.config().is_none() && pass.replicas.values().all(|one| super::create::is_fresh(one) != Some(false)) {
        return None;
    }
    let seconds = volume.spec.trash_retention_seconds.map_or(pass.settings.trash_retention_seconds, i64::from);
    let was_usable = !volume.has_restore_source()
        || !volume.is_restoring()
        || volume.is_standby()
        || volume.spec.restore.is_some()
        || volume.facts().is_some_and(|facts| facts.host_epoch > 0);
    // The API server's timestamp keeps a clock that is behind from shortening the period.
    let start = pass.now.max(volume.metadata.deletion_timestamp.as_ref()?.0);
    (seconds > 0 && was_usable && !erases_nothing(pass)).then(|| crate::trash::period(start, seconds))
}

/// The value of `status.inUse`.
fn is_in_use(pass: &Pass<'_>) -> bool {
    let is_open = pass.engine.is_some_and(|engine| !engine.spec.maintenance);
    if is_open || host_ticket(pass).is_some() {
        return true;
    }
    if !pass.old.is_deleting() || pass.old.is_deletion_confirmed() || erases_nothing(pass) {
        return false;
    }
    // The field is lost together with the membership record, so a volume that was ever opened may have been in use.
    let was_opened = |replica: &Replica| replica.status.as_ref().is_some_and(|status| status.fresh == Some(false));
    let has_lost_status = pass.config().is_none() && pass.replicas.values().any(was_opened);
    (pass.old.is_deletion_pending() || has_lost_status) && !Bug::DetachConfirmsDeletion.is_enabled()
}

/// A host's request for an attachment. A request that waits for a restore does not delay a confirmed deletion.
fn host_ticket<'a>(pass: &Pass<'a>) -> Option<(&'a String, &'a Ticket)> {
    let is_confirmed = pass.old.is_deletion_confirmed();
    let mut tickets = pass.observed.attachments.get(pass.name)?.spec.tickets.iter();
    tickets.find(|(_, ticket)| ticket.type_.is_for_hosts() && (!is_confirmed || is_eligible(pass.old, ticket)))
}

/// Whether the deletion leaves all data on the disks: the volume is still being adopted, or owns none of its replicas.
fn erases_nothing(pass: &Pass<'_>) -> bool {
    let knows_replicas = !pass.replicas.is_empty() || pass.config().is_none();
    pass.old.is_adopting() || (knows_replicas && pass.replicas.values().all(|replica| !owns(pass.old, replica)))
}

/// Reports the pending deletion, and stops the garbage collector from deleting the objects that the volume needs.
fn keep_pending(pass: &mut Pass<'_>) {
    let name = pass.name;
    let message = match host_ticket(pass) {
        _ if !pass.old.is_deletion_confirmed() && !erases_nothing(pass) => format!(
            "the volume was deleted while it was in use, so it keeps working and nothing is erased; once it is detached, \
             `addax volume keep {name}` cancels the deletion, and `addax volume rm {name}` confirms it"
        ),
        Some((id, ticket)) => format!(
            "the deletion continues when ticket {id} no longer requests node {}; to detach the volume, {}",
            ticket.node_id,
            crate::attachment::release(name, id, ticket)
        ),
        None => detaching(pass),
    };
    pass.set_condition(CONDITION_DELETION_BLOCKED, true, REASON_DELETION_PENDING, &message);
    if pass.old.finalizers().iter().any(|finalizer| finalizer == FINALIZER_FOREGROUND) {
        let due = patch::after(pass.since(CONDITION_DELETION_BLOCKED), FOREGROUND_SECONDS);
        if pass.now < due {
            pass.actions.push(Action::RequeueAt(due));
        } else {
            pass.new.finalizers_mut().retain(|finalizer| finalizer != FINALIZER_FOREGROUND);
        }
    }
}

fn detaching(pass: &Pass<'_>) -> String {
    let why = attachment_obstacle(pass.old).map(|why| format!(": {why}")).unwrap_or_default();
    format!("the volume is being detached{why}")
}

/// Deletes the objects of a volume in the state `deleting`, and then releases the Volume.
fn erase(pass: &mut Pass<'_>) {
    // The volume is being deleted with orphan propagation. Wait until the garbage collector has removed the replicas'
    // owner references, because a replica without one keeps its data.
    if is_orphaning(pass.old) {
        return;
    }
    let mut left = Vec::new();
    for replica in pass.observed.replicas.of_volume(pass.name) {
        left.push(replica.reference().name);
        if !replica.is_deleting() {
            pass.actions.push(Action::Delete { object: replica.reference() });
        }
    }
    if let Some(attachment) = pass.observed.attachments.get(pass.name).filter(|attachment| !attachment.is_deleting()) {
        pass.actions.push(Action::Delete { object: attachment.reference() });
    }
    // Snapshots hold no data once the replicas are deleted, and a leftover object would refer to the next volume of
    // this name. A replica that moves to the trash first stores the descriptions of these objects.
    let are_needed = !left.is_empty() && crate::trash::period_of(pass.old).is_some();
    let mut snapshots = 0;
    for snapshot in pass.observed.snapshots.of_volume(pass.name) {
        snapshots += 1;
        if !snapshot.is_deleting() && !are_needed {
            pass.actions.push(Action::Delete { object: snapshot.reference() });
        }
    }
    if left.is_empty() && snapshots > 0 {
        let message = format!("waiting for {snapshots} snapshots to be removed");
        pass.set_condition(CONDITION_DELETION_BLOCKED, true, "RemovingSnapshots", &message);
    } else if left.is_empty() {
        patch::release(&mut pass.new.metadata);
    } else {
        let blocked = pass.observed.replicas.of_volume(pass.name).filter_map(|left| {
            Some((left, condition::get(&left.status.as_ref()?.conditions, replica::CONDITION_DELETION_BLOCKED)?))
        });
        // The wait for a clone is intended, so any other obstacle takes precedence.
        let blocked = blocked.min_by_key(|(_, blocked)| blocked.reason == REASON_CLONED);
        let is_cloned = blocked.is_some_and(|(_, blocked)| blocked.reason == REASON_CLONED);
        let reason = if is_cloned { REASON_CLONED } else { "RemovingReplicas" };
        let why = blocked.map(|(left, blocked)| format!("; replica {}: {}", left.name_any(), blocked.message));
        let message = format!("waiting for replica {} to be removed{}", left.join(", "), why.unwrap_or_default());
        pass.set_condition(CONDITION_DELETION_BLOCKED, true, reason, &message);
    }
}
