//! Copies the facts that the engine and the in-sync replicas report to `status.facts` (irreversible facts, rule 30).
//!
//! *Invariants.* The status is updated while the volume is detached or on hold too, so that a rolled-back status is
//! corrected without an attachment. It has an engine's facts no later than the status has that engine's endpoint.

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
