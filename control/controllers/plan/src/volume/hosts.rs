//! Determines which hosts may access a volume's engine, their access policy, and when the endpoint is published.
//!
//! *Rules.* The allowed hosts are those in the volume's spec and those in the tickets for the engine's node. With a
//! node-local frontend, only that node is allowed. A Secret that the volume names for a host takes precedence over one
//! that a ticket names. A host whose block device belongs to contents that were since replaced is not allowed, because its
//! kernel would reconnect that device.
//!
//! *Invariant.* A host and its Secret reach the engine in the same update, so the host is never admitted without
//! authentication.

use addax_api::access::{AccessPolicy, Frontend};
use addax_api::contents::ContentsVersion;
use addax_api::nqn::{LOCAL_HOST, volume_nqn};
use addax_api::placement::DataLocality;
use addax_api::readmission::is_withdrawn;
use addax_api::volume::{CONDITION_ACCESSIBLE, Endpoint};
use addax_api::volume_attachment::Ticket;
use addax_api::{Engine, condition};

use super::balance;
use super::{Pass, revert};
use crate::model::patch;
use crate::model::predicates::is_eligible;

/// The eligible tickets that request the volume on that node.
pub(super) fn tickets<'a>(pass: &Pass<'a>, node: &str) -> impl Iterator<Item = &'a Ticket> {
    let all = pass.observed.attachments.get(pass.name).into_iter().flat_map(|found| found.spec.tickets.values());
    let volume = pass.old;
    all.filter(move |ticket| ticket.node_id == node && is_eligible(volume, ticket))
}

/// Whether the host still has a block device from before a revert, a restore or a forced open.
fn has_stale_device(pass: &Pass<'_>, host: &str) -> bool {
    let attachment = pass.observed.attachments.get(pass.name);
    attachment.is_some_and(|found| found.spec.has_stale_device(host, &ContentsVersion::of(&pass.new)))
}

/// Whether the engine refuses the host, because it may still have a block device from before another host had the volume.
fn has_outdated_device(pass: &Pass<'_>, host: &str) -> bool {
    let device = pass.observed.attachments.get(pass.name).and_then(|found| found.spec.devices.get(host));
    pass.new.has_outdated_device(host, device.and_then(|device| device.handover))
}

/// Whether the volume's hosts may rely on NVMe reservations, which no engine of this version enforces.
fn relies_on_reservations(pass: &Pass<'_>) -> bool {
    pass.new.has_reservations() && !pass.new.frontend().is_local()
}

/// The allowed hosts and the access policy for a new engine on that node.
pub(super) fn wanted(pass: &Pass<'_>, node: &str, frontend: Frontend) -> (Vec<String>, AccessPolicy) {
    let spec = &pass.new.spec;
    let mut access_policy = AccessPolicy { qos: spec.qos, ..AccessPolicy::default() };
    // No host is allowed during a revert or a restore, which would invalidate the host's caches.
    let is_maintenance = pass.engine.is_some_and(|engine| engine.spec.maintenance);
    let is_being_replaced = revert::is_under_way(pass) || pass.old.is_restoring();
    if frontend == Frontend::None || is_maintenance || is_being_replaced || balance::hosts_wait(pass) {
        return (Vec::new(), access_policy);
    }
    let mut tickets = tickets(pass, node);
    if frontend.is_local() {
        let is_used =
            tickets.any(|ticket| ticket.type_.is_for_hosts() && !is_withdrawn(&ticket.parameters, LOCAL_HOST));
        return (is_used.then(|| LOCAL_HOST.to_owned()).into_iter().collect(), access_policy);
    }
    if relies_on_reservations(pass) {
        return (Vec::new(), access_policy);
    }
    // The engine also needs the declaration of a host that was replaced before the engine saw it.
    let devices = pass.observed.attachments.get(pass.name).into_iter().flat_map(|found| &found.spec.devices);
    let devices = devices.filter(|(_, device)| device.uuid == pass.new.uuid());
    access_policy.handovers = devices.filter_map(|(host, device)| Some((host.clone(), device.handover?))).collect();
    let mut hosts = spec.allowed_hosts.clone();
    for asked in tickets.map(|ticket| &ticket.parameters) {
        hosts.extend(asked.allowed_hosts.iter().cloned());
        access_policy.host_secrets.extend(asked.secrets().map(|(host, secret)| (host.clone(), secret.clone())));
    }
    hosts.sort();
    hosts.dedup();
    hosts.retain(|host| !has_stale_device(pass, host));
    access_policy.host_secrets.retain(|host, _| hosts.contains(host));
    let own = spec.host_secrets.iter().filter(|(host, _)| hosts.contains(host));
    access_policy.host_secrets.extend(own.map(|(host, secret)| (host.clone(), secret.clone())));
    (hosts, access_policy)
}

/// The allowed hosts and the access policy for an existing engine. An engine without a ticket is about to be closed and
/// keeps its hosts, because denying them first could fail commands that should wait for the next engine.
pub(super) fn kept(pass: &Pass<'_>, engine: &Engine) -> (Vec<String>, AccessPolicy) {
    let node = engine.spec.node_id.as_str();
    let attachment = pass.observed.attachments.get(pass.name);
    let has_ticket = attachment.is_none_or(|found| found.spec.tickets.values().any(|ticket| ticket.node_id == node));
    if has_ticket || revert::is_under_way(pass) {
        wanted(pass, node, engine.spec.frontend)
    } else {
        (engine.spec.allowed_hosts.clone(), engine.spec.access_policy.clone())
    }
}

/// Whether hosts are still waiting for a local replica or for their keys. The endpoint is published only when the
/// engine admits them.
pub(super) fn wait(pass: &Pass<'_>, engine: &Engine) -> bool {
    let Some(status) = &engine.status else { return true };
    let denies_hosts =
        || balance::hosts_wait(pass) || kept(pass, engine).0.iter().any(|host| !status.allowed_hosts.contains(host));
    let lacks_keys = !status.access_error.is_empty() && !engine.spec.access_policy.host_secrets.is_empty();
    lacks_keys || (pass.old.spec.data_locality == DataLocality::StrictLocal && denies_hosts())
}

/// The endpoint at which hosts access the engine.
pub(super) fn endpoint(engine: &Engine) -> Option<Endpoint> {
    let status = engine.status.as_ref()?;
    let uuid = &engine.spec.uuid;
    match engine.spec.frontend.is_local() {
        true => (!status.path.is_empty()).then(|| Endpoint::local(&status.path, uuid)),
        false => {
            Some(Endpoint::new(engine.spec.frontend.transport().unwrap_or_default(), status.endpoint.as_ref()?, uuid))
        }
    }
}

/// Reports the connected hosts, and sets the condition `Accessible` if a host is not admitted.
pub(super) fn judge(pass: &mut Pass<'_>) {
    let engine = pass.engine.and_then(|engine| engine.status.as_ref());
    pass.status().connected_hosts = engine.map(|status| status.connected_hosts.clone()).unwrap_or_default();
    let denied = engine.and_then(|status| patch::some(status.denied_hosts.iter().cloned()));
    let problem = engine.map(|status| status.access_error.as_str()).filter(|problem| !problem.is_empty());
    let requested = tickets(pass, &pass.old.spec.node_id).flat_map(|ticket| &ticket.parameters.allowed_hosts);
    let stale =
        patch::some(requested.filter(|host| has_stale_device(pass, host) || has_outdated_device(pass, host)).cloned());
    let refused = pass.new.facts().into_iter().flat_map(|facts| &facts.undeclared_devices.refused);
    let refused =
        patch::some(refused.filter(|host| engine.is_some_and(|status| status.allowed_hosts.contains(host))).cloned());
    if let Some(problem) = problem {
        pass.set_condition(CONDITION_ACCESSIBLE, false, "AccessPolicyNotApplied", problem);
    } else if relies_on_reservations(pass) {
        let message = addax_api::access::reservations_removed(pass.name);
        pass.set_condition(CONDITION_ACCESSIBLE, false, "ReservationsRemoved", &message);
    } else if let Some(hosts) = denied {
        let message = format!(
            "host {hosts} is denied, because all replicas lost power and its cache may hold writes that they have lost; \
             unmount and disconnect the volume on the host, then run `addax volume detach {}` and attach it again; in \
             Kubernetes, stop the volume's pods until it is detached; `addax connect` does this by itself",
            pass.name
        );
        pass.set_condition(CONDITION_ACCESSIBLE, false, addax_api::volume::REASON_HOST_DENIED, &message);
    } else if let Some(hosts) = stale {
        let message = format!(
            "host {hosts} is not admitted, because it may still have a device from before the volume was reverted, restored, \
             forced open or given to another host; run `addax connect {}` or `addax mount` on the host, which replaces that \
             device; the CSI node plugin does this when a pod starts",
            pass.name
        );
        pass.set_condition(CONDITION_ACCESSIBLE, false, "StaleDevice", &message);
    } else if let Some(hosts) = refused {
        let message = format!(
            "host {hosts} may not reconnect its device, because the volume was reverted, restored, forced open or given to \
             another host, or has lost power, since the device was created; on the host, run `nvme disconnect -n {}`, \
             unmount the device, and connect again",
            volume_nqn(pass.name)
        );
        pass.set_condition(CONDITION_ACCESSIBLE, false, "StaleDevice", &message);
    } else {
        condition::remove(&mut pass.status().conditions, CONDITION_ACCESSIBLE);
    }
}
