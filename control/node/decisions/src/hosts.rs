//! Decides which hosts an engine denies and admits (acknowledgement, rule 1; irreversible facts, rule 30).
//!
//! *Invariants.* If all replicas may have lost acknowledged writes, the hosts that may have seen those writes are
//! denied. The driver records the resulting facts before it applies an allow-list.

use std::collections::BTreeMap;

use addax_facts::{Refusal, VolumeFacts};
use mirror_core::OpenParams;

/// Whether a host may have seen writes that no replica of the new mirror has.
pub fn must_detach(params: &OpenParams, is_write_through: bool) -> bool {
    // A write-through volume acknowledges only durable writes. A write-intent bit is durable before the data, and is
    // cleared only after a flush, so no write was lost without one.
    params.hosts_must_detach && !is_write_through && params.meta.inherited.count() > 0
}

/// Denies the attached hosts in the `facts` of a new mirror. `kept` are the facts in the `engines` table.
pub fn deny(facts: &mut VolumeFacts, kept: &VolumeFacts, allowed: &[String]) {
    if injected!(HostsNotDenied) {
        return;
    }
    facts.deny_attached_hosts(allowed);
    // An engine that continues its epoch must not record different facts under one version.
    let is_changed = *facts != *kept && facts.version() == kept.version();
    facts.sequence += u64::from(is_changed);
}

/// Applies an allow-list to the facts. `declared` has the handover of each host that declares a device.
///
/// # Errors
/// The reason why the volume admits no host. The facts are then unchanged.
pub fn allow(facts: &mut VolumeFacts, allowed: &[String], declared: &BTreeMap<String, u64>) -> Result<(), Refusal> {
    if !allowed.is_empty() {
        facts.admit_hosts()?;
    }
    facts.caches.allow(allowed, declared, facts.epoch);
    facts.attach_hosts(allowed);
    facts.track_undeclared_devices(allowed, declared);
    Ok(())
}
