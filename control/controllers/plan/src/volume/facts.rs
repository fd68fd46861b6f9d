//! Copies the facts that the engine and the in-sync replicas report to `status.facts` (irreversible facts, rule 30), and
//! the UUID that the replicas store to `status.uuid` ("identity, not names", rule 29).
//!
//! *Invariants.* The status is updated while the volume is detached or on hold too, so that a rolled-back status is
//! corrected without an attachment. It has an engine's facts no later than the status has that engine's endpoint.

use std::collections::BTreeSet;

use super::Pass;

/// Updates `status.facts` to the newest known facts.
pub(super) fn step(pass: &mut Pass<'_>) {
    let Some(config) = pass.config() else { return };
    let of_engine = pass.engine.and_then(|engine| engine.status.as_ref()?.facts.as_deref());
    let of_replicas = pass.in_sync(config).filter_map(|replica| replica.status.as_ref()?.facts.as_deref());
    // After a forced open, the status may have facts from a higher epoch that only lost replicas have seen.
    let is_open = of_engine.is_some_and(|facts| facts.epoch == config.epoch);
    let known = pass.old.facts().filter(|facts| !is_open || facts.epoch <= config.epoch);
    let newest = known.into_iter().chain(of_replicas).chain(of_engine).max_by_key(|facts| facts.version());
    let newest = newest.cloned().map(Box::new);
    pass.status().facts = newest;
}

/// Gives a volume without a record the UUID of its used replicas, so that a Volume which was recreated from a manifest
/// continues its backups. Replicas of several volumes give it none. Returns whether `status.uuid` has changed.
pub(super) fn inherit_uuid(pass: &mut Pass<'_>) -> bool {
    if pass.config().is_some() {
        return false;
    }
    let statuses = pass.replicas.values().filter_map(|replica| replica.status.as_ref());
    let used = statuses.filter(|status| status.fresh == Some(false) && !status.volume_uuid.is_empty());
    let mut stored: BTreeSet<String> = used.map(|status| status.volume_uuid.clone()).collect();
    let uuid = stored.pop_first().filter(|_| stored.is_empty()).unwrap_or_default();
    let has_changed = pass.status().uuid != uuid;
    pass.status().uuid = uuid;
    has_changed
}
