//! Decides which hosts an engine denies and admits (acknowledgement, rule 1; irreversible facts, rule 30).
//!
//! *Invariants.* If all replicas may have lost acknowledged writes, the hosts that may have seen those writes are
//! denied, except for a local client that has ended with its machine (ADR 110). The driver records the resulting facts before it applies an allow-list.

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
    renumber(facts, kept);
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

/// Whether the client of a node-local frontend that the `facts` of a new mirror list as `local` ran on this machine.
///
/// All nodes use one name for that client. It is this machine's if the last engine here, whose facts are `kept`, has admitted
/// it, and no engine has applied an allow-list since. A denial may have come from another node with the volume, so a denied
/// client counts only if it `was_denied_here`.
pub fn is_own_client(facts: &VolumeFacts, kept: &VolumeFacts, local: &str, was_denied_here: bool) -> bool {
    let is_latest = kept.host_epoch == kept.epoch && facts.host_epoch == kept.epoch && facts.lineage == kept.lineage;
    let lists = |hosts: &[String]| hosts.iter().any(|host| host == local);
    is_latest && (lists(&kept.attached_hosts) || (was_denied_here && lists(&kept.denied_hosts)))
}

/// Removes a `host` that has ended together with its cache from the `facts` of a new mirror, as its detachment would.
pub fn forget(facts: &mut VolumeFacts, kept: &VolumeFacts, host: &str) {
    facts.attached_hosts.retain(|other| other != host);
    facts.denied_hosts.retain(|other| other != host);
    renumber(facts, kept);
}

/// An engine that continues its epoch must not record different facts under one version.
fn renumber(facts: &mut VolumeFacts, kept: &VolumeFacts) {
    let is_changed = *facts != *kept && facts.version() == kept.version();
    facts.sequence += u64::from(is_changed);
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: &str = "local";

    /// The facts of an engine that opens the volume in `epoch` after `earlier`, and optionally allows the local client.
    fn open(earlier: &VolumeFacts, epoch: u64, is_allowed: bool) -> VolumeFacts {
        let mut facts = earlier.clone();
        facts.opened("lineage", epoch, "");
        if is_allowed {
            assert_eq!(allow(&mut facts, &[LOCAL.to_owned()], &BTreeMap::new()), Ok(()));
        }
        facts
    }

    #[test]
    fn rule_01_only_a_client_that_this_node_admitted_last_is_its_own() {
        let here = open(&VolumeFacts::default(), 1, true);
        let mut next = open(&here, 2, false);
        assert!(is_own_client(&next, &here, LOCAL, false));
        assert!(!is_own_client(&next, &VolumeFacts::default(), LOCAL, false), "the agent has lost its state");
        let elsewhere = open(&here, 2, true);
        assert!(!is_own_client(&open(&elsewhere, 3, false), &here, LOCAL, false));
        let idle = open(&elsewhere, 3, false);
        assert!(!is_own_client(&open(&idle, 4, false), &idle, LOCAL, false), "this node has only inherited the client");

        forget(&mut next, &here, LOCAL);
        deny(&mut next, &here, &[LOCAL.to_owned()]);
        assert!(next.admits(LOCAL));
    }

    #[test]
    fn rule_30_a_denial_that_came_from_another_node_outlives_a_reboot() {
        let first = open(&VolumeFacts::default(), 1, true);
        let mut denied = open(&first, 2, false);
        deny(&mut denied, &first, &[]);
        let kept = open(&denied, 2, true);
        let next = open(&kept, 3, false);
        assert!(!is_own_client(&next, &kept, LOCAL, false));
        assert!(is_own_client(&next, &kept, LOCAL, true));
    }
}
