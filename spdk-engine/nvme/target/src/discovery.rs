//! The discovery log page.
//!
//! *Invariants.* The page lists only the subsystems that the host may connect to, and states for each whether TLS is
//! required. Any peer can claim a host NQN, so a subsystem at which the host has keys is listed only if the host has
//! authenticated to the discovery subsystem, or if `addax_nvmf_set_paths` lists the subsystem for that host. Every
//! change to the page increments its generation counter.

use nvme_wire::discovery::{DiscoveryEntry, DiscoveryLog, ExtendedAttribute, exattype};

use super::controller::Controller;

/// Leaves TREQ unspecified if TLS is not needed. SPDK reports "not required", which makes libnvme 1.3 request TLS and
/// fail without a key.
fn with_security(entry: DiscoveryEntry, needs_tls: bool) -> DiscoveryEntry {
    if needs_tls { entry.secured() } else { DiscoveryEntry { treq: 0, ..entry } }
}

/// Builds the log page for the host of `controller`. If `extended` is set, it includes admin labels.
pub fn log_page(controller: &Controller, extended: bool) -> Vec<u8> {
    let target = &controller.target;
    let mut entries = Vec::new();
    let mut labels = Vec::new();
    let mut listed = std::collections::BTreeSet::new();
    for subsystem in target.subsystems() {
        let has_keys = subsystem.keys_of(controller.host()).is_some_and(|keys| keys.has_any());
        if subsystem.is_deleting() || !subsystem.allows(controller.host()) || has_keys && !controller.is_authenticated()
        {
            continue;
        }
        let mut listeners = subsystem.listeners();
        listeners.reverse();
        for listener in listeners {
            let depth = controller.options.max_aq_depth;
            let entry = DiscoveryEntry::tcp(subsystem.nqn(), listener.address.0, listener.port, depth);
            let needs_tls = listener.is_secure || subsystem.psk_of(controller.host()).is_some();
            entries.push(with_security(entry, needs_tls));
            labels.push(subsystem.config.admin_label.clone());
            listed.insert((subsystem.nqn().clone(), listener.address.0));
        }
    }
    for (nqn, paths) in target.paths.borrow().iter() {
        let Some(host) = paths.hosts.iter().find(|host| host.nqn == controller.host()) else { continue };
        for (port, path) in (1..).zip(&paths.paths).filter(|(_, path)| !listed.contains(&(nqn.clone(), path.address))) {
            let entry = DiscoveryEntry::tcp(nqn, path.address, port, controller.options.max_aq_depth);
            entries.push(with_security(entry, host.needs_tls));
            labels.push(None);
        }
    }
    for (port, referral) in (0..).zip(target.referrals()) {
        let entry = DiscoveryEntry::referral(&referral.subnqn, referral.address.0, port);
        entries.push(with_security(entry, referral.secure_channel));
        labels.push(None);
    }
    let log = DiscoveryLog { genctr: target.generation(), entries };
    if !extended {
        return log.encode();
    }
    let attribute =
        |label: &String| ExtendedAttribute { kind: exattype::ADMIN_LABEL, value: label.clone().into_bytes() };
    log.encode_extended(|index| labels.get(index).and_then(Option::as_ref).map(attribute).into_iter().collect())
}
