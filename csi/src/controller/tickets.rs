//! Pure functions that compute the driver's attachment tickets for a volume.
//!
//! Each node to which the volume is published has a ticket that admits it. The engine runs on the first of these nodes,
//! and the others connect to it there, so all tickets name that node.
//!
//! *Invariants.* A second node gets a ticket only if all nodes requested shared access in the same mode. No node gets a
//! ticket while another client has attached the volume for hosts. The engine moves only if every remaining node can
//! follow it, and never from a ready node to one that is not ready.
//! A ticket for NVMe-oF is written together with the node's entry in `spec.devices`, and both are removed
//! together (ADR 55).

use std::collections::{BTreeMap, BTreeSet};

use addax_api::access::Frontend;
use addax_api::contents::ContentsVersion;
use addax_api::kubernetes::csi_secret_name;
use addax_api::nqn::{LOCAL_HOST, csi_host_nqn};
use addax_api::volume_attachment::{TICKET_CSI_PREFIX as PREFIX, Ticket, TicketParameters, TicketType};
use addax_api::{ResourceExt, VolumeAttachment, readmission};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tonic::Status;

use crate::{Abilities, Result, names};

/// Access mode with which a volume is published to a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PublishMode {
    pub block: bool,
    pub read_only: bool,
    pub shared: bool,
    /// Whether the node keeps its device when the engine moves, which requires multipath.
    pub follows: bool,
    /// Whether the engine requires TLS. It is read from the ticket, because an older plugin drops it from the annotation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tls: bool,
}

pub fn ticket_name(node: &str) -> String {
    format!("{PREFIX}{node}")
}

/// Returns the nodes to which the volume is published.
pub fn nodes(attachment: &VolumeAttachment) -> BTreeMap<String, PublishMode> {
    let told = attachment.annotations().get(names::TERMS).and_then(|text| serde_json::from_str(text).ok());
    let told: BTreeMap<String, PublishMode> = told.unwrap_or_default();
    let nodes = attachment.spec.tickets.keys().filter_map(|name| name.strip_prefix(PREFIX));
    let mode =
        |node: &str| PublishMode { tls: requires_tls(attachment, node), ..told.get(node).copied().unwrap_or_default() };
    nodes.map(|node| (node.to_owned(), mode(node))).collect()
}

/// Whether a node's ticket names the Secret with its pre-shared key. This also holds during a readmission.
pub fn requires_tls(attachment: &VolumeAttachment, node: &str) -> bool {
    let secret = csi_secret_name(node, true);
    let ticket = attachment.spec.tickets.get(&ticket_name(node));
    ticket.is_some_and(|ticket| ticket.parameters.secrets().any(|(_, name)| *name == secret))
}

/// Returns a node to which any client has attached the volume for hosts.
pub fn user(attachment: &VolumeAttachment) -> Option<&str> {
    attachment.spec.tickets.values().find(|ticket| ticket.type_.is_for_hosts()).map(|ticket| ticket.node_id.as_str())
}

/// Returns the name of a host ticket that the driver did not create.
pub fn foreign(attachment: &VolumeAttachment) -> Option<&str> {
    let mut tickets = attachment.spec.tickets.iter();
    tickets
        .find(|(name, ticket)| ticket.type_.is_for_hosts() && !name.starts_with(PREFIX))
        .map(|(name, _)| name.as_str())
}

/// Whether the driver, and no other client, has attached the volume for hosts.
pub fn is_held_by_driver(attachment: &VolumeAttachment) -> bool {
    user(attachment).is_some() && foreign(attachment).is_none()
}

/// Returns the patch that publishes the volume with this `uuid` to a node, or `None` if it is already published there.
/// The engine may move to one of the `ready` nodes.
pub fn publish(
    attachment: &VolumeAttachment,
    uuid: &str,
    node: &str,
    terms: PublishMode,
    can: Abilities,
    ready: &BTreeSet<String>,
) -> Result<Option<Value>> {
    let volume = &attachment.spec.volume;
    let mut nodes = nodes(attachment);
    let is_like = |other: &PublishMode| PublishMode { follows: terms.follows, ..*other } == terms;
    if let Some(has) = nodes.get(node) {
        let differs = || {
            Status::already_exists(format!(
                "volume {volume} is already published to node {node} with a different access mode: {}",
                json!(has)
            ))
        };
        return is_like(has).then_some(None).ok_or_else(differs);
    }
    let refused = |why: String| Err(Status::failed_precondition(format!("volume {volume} {why}")));
    if let Some(ticket) = foreign(attachment) {
        return refused(format!("is attached for ticket {ticket}; run `addax volume detach {volume}` first"));
    }
    for (other, has) in &nodes {
        if !terms.shared || !is_like(has) {
            return refused(format!("is published to node {other} and must be unpublished there first"));
        }
        if can.frontend.transport().is_none() || host(attachment, other) == LOCAL_HOST {
            return refused(format!("can be shared by nodes {other} and {node} only if both have NVMe/TCP"));
        }
    }
    let parameters = match can.frontend {
        Frontend::Nvmf | Frontend::Rdma => TicketParameters {
            allowed_hosts: vec![csi_host_nqn(node)],
            host_secrets: can
                .keys
                .then(|| (csi_host_nqn(node), csi_secret_name(node, terms.tls)))
                .into_iter()
                .collect(),
            ..TicketParameters::default()
        },
        _ => TicketParameters::default(),
    };
    nodes.insert(node.to_owned(), terms);
    let mut tickets = moves(attachment, &nodes, ready);
    let node_id = engine_node(attachment, &nodes, ready).unwrap_or(node).to_owned();
    tickets[ticket_name(node)] = json!(Ticket { type_: TicketType::CsiAttacher, node_id, parameters });
    // After a forced detach, the node may still have a device of any age. The oldest version keeps engines from admitting
    // the node to replaced contents until its plugin has checked that.
    let oldest = ContentsVersion { uuid: uuid.to_owned(), ..ContentsVersion::default() };
    let device = can.frontend.transport().map(|_| oldest.to_patch());
    let spec = json!({"tickets": tickets, "devices": {csi_host_nqn(node): device}});
    Ok(Some(patch(attachment, &nodes, spec)))
}

/// Returns the patch that unpublishes the volume from a node, or `None` if it is not published there. The engine
/// may move to one of the `ready` nodes.
pub fn unpublish(attachment: &VolumeAttachment, node: &str, ready: &BTreeSet<String>) -> Option<Value> {
    let mut nodes = nodes(attachment);
    nodes.remove(node)?;
    let mut tickets = moves(attachment, &nodes, ready);
    tickets[ticket_name(node)] = Value::Null;
    let mut spec = json!({"tickets": tickets, "devices": {csi_host_nqn(node): null}});
    if attachment.spec.mount_failures.contains_key(node) {
        spec["mountFailures"] = json!({node: null});
    }
    Some(patch(attachment, &nodes, spec))
}

/// Returns the node on which the engine should run for `nodes`, or `None` if the volume is not attached yet.
fn engine_node<'a>(
    attachment: &'a VolumeAttachment,
    nodes: &'a BTreeMap<String, PublishMode>,
    ready: &BTreeSet<String>,
) -> Option<&'a str> {
    let current = user(attachment)?;
    // A node may have rebooted without multipath since the volume was published to it.
    let all_follow = nodes.iter().all(|(other, terms)| {
        terms.follows && attachment.spec.devices.get(&csi_host_nqn(other)).is_none_or(|device| !device.single_path)
    });
    let candidates = std::iter::once(current).chain(nodes.keys().map(String::as_str).filter(|_| all_follow));
    // Among nodes that are not ready, one with a ticket is better, because the engine moves again when it is unpublished.
    candidates.min_by_key(|node| (!ready.contains(*node), !nodes.contains_key(*node)))
}

/// Returns the changes to the tickets of `nodes` that move the engine to its [`engine_node`].
fn moves(attachment: &VolumeAttachment, nodes: &BTreeMap<String, PublishMode>, ready: &BTreeSet<String>) -> Value {
    let mut tickets = json!({});
    if let Some(next) = engine_node(attachment, nodes, ready).filter(|next| Some(*next) != user(attachment)) {
        nodes.keys().for_each(|other| tickets[ticket_name(other)] = json!({"nodeID": next}));
    }
    tickets
}

/// Whether a node has withdrawn from its ticket in order to end its denial.
pub fn is_withdrawn(attachment: &VolumeAttachment, node: &str) -> bool {
    let ticket = attachment.spec.tickets.get(&ticket_name(node));
    ticket.is_some_and(|ticket| readmission::is_withdrawn(&ticket.parameters, &host(attachment, node)))
}

/// Returns the NQN by which engines know a node. The ticket of a node-local frontend lists no host.
pub fn host(attachment: &VolumeAttachment, node: &str) -> String {
    let is_local = attachment.spec.tickets.get(&ticket_name(node)).is_some_and(|ticket| {
        ticket.parameters.allowed_hosts.is_empty() || readmission::is_withdrawn(&ticket.parameters, LOCAL_HOST)
    });
    if is_local { LOCAL_HOST.to_owned() } else { csi_host_nqn(node) }
}

/// Returns the patch for the next step of a node's [`readmission`], or `None` if its ticket needs no change.
pub fn readmit(attachment: &VolumeAttachment, node: &str, is_denied: bool) -> Option<Value> {
    let old = &attachment.spec.tickets.get(&ticket_name(node))?.parameters;
    let mut new = old.clone();
    if !readmission::step(&mut new, &host(attachment, node), is_denied) {
        return None;
    }
    let hosts = old.host_secrets.keys().chain(new.host_secrets.keys());
    let secrets: BTreeMap<_, _> = hosts.map(|host| (host, new.host_secrets.get(host))).collect();
    let secrets = Some(secrets).filter(|secrets| !secrets.is_empty());
    let ticket = json!({"parameters": {"allowedHosts": new.allowed_hosts, "hostSecrets": secrets}});
    Some(patch(attachment, &nodes(attachment), json!({"tickets": {ticket_name(node): ticket}})))
}

/// Builds a patch that applies only if the attachment has not changed since it was read.
fn patch(attachment: &VolumeAttachment, nodes: &BTreeMap<String, PublishMode>, spec: Value) -> Value {
    let terms = (!nodes.is_empty()).then(|| json!(nodes).to_string());
    json!({
        "metadata": {"resourceVersion": attachment.resource_version(), "annotations": {names::TERMS: terms}},
        "spec": spec,
    })
}

#[cfg(test)]
mod tests {
    use addax_api::VolumeAttachmentSpec;
    use tonic::Code;

    use super::*;

    const NVMF: Abilities =
        Abilities { frontend: Frontend::Nvmf, multipath: true, keys: true, tls: true, max_volumes: 0 };
    const SHARED: PublishMode = PublishMode { block: true, read_only: false, shared: true, follows: true, tls: false };

    fn names(nodes: &[&str]) -> BTreeSet<String> {
        nodes.iter().copied().map(str::to_owned).collect()
    }

    /// Publishes a volume while all nodes are ready.
    fn publish(
        now: &VolumeAttachment,
        uuid: &str,
        node: &str,
        terms: PublishMode,
        can: Abilities,
    ) -> Result<Option<Value>> {
        super::publish(now, uuid, node, terms, can, &names(&["a", "b", "c"]))
    }

    /// Unpublishes a volume while all nodes are ready.
    fn unpublish(now: &VolumeAttachment, node: &str) -> Option<Value> {
        super::unpublish(now, node, &names(&["a", "b", "c"]))
    }

    fn merge(into: &mut Value, patch: &Value) {
        let Some(fields) = patch.as_object() else { return *into = patch.clone() };
        for (name, field) in fields {
            merge(&mut into[name], field);
        }
        into.as_object_mut().unwrap().retain(|_, field| !field.is_null());
    }

    fn after(attachment: &VolumeAttachment, patch: Option<Value>) -> VolumeAttachment {
        let mut object = json!(attachment);
        merge(&mut object, &patch.unwrap());
        serde_json::from_value(object).unwrap()
    }

    fn with(all: &[(&str, PublishMode)]) -> VolumeAttachment {
        let empty = VolumeAttachment::new("v", VolumeAttachmentSpec { volume: "v".into(), ..Default::default() });
        all.iter().fold(empty, |now, (node, terms)| after(&now, publish(&now, "uuid", node, *terms, NVMF).unwrap()))
    }

    #[test]
    fn a_second_node_needs_the_same_shared_access_mode() {
        let alone = PublishMode { shared: false, ..SHARED };
        let reading = PublishMode { read_only: true, ..SHARED };
        for (first, second) in [(alone, alone), (alone, SHARED), (SHARED, alone), (reading, SHARED)] {
            assert_eq!(
                publish(&with(&[("a", first)]), "uuid", "b", second, NVMF).unwrap_err().code(),
                Code::FailedPrecondition
            );
        }
        let one = with(&[("a", SHARED)]);
        assert!(publish(&one, "uuid", "b", SHARED, Abilities { frontend: Frontend::Ublk, ..NVMF }).is_err());
        assert_eq!(publish(&one, "uuid", "a", SHARED, NVMF).unwrap(), None);
        assert_eq!(publish(&one, "uuid", "a", reading, NVMF).unwrap_err().code(), Code::AlreadyExists);
        let by_hand = after(&with(&[]), Some(json!({"spec": {"tickets": {"cli": {"type": "api", "nodeID": "a"}}}})));
        assert!(publish(&by_hand, "uuid", "a", SHARED, NVMF).unwrap_err().message().contains("ticket cli"));
    }

    #[test]
    fn tls_applies_to_all_nodes_of_a_volume_and_survives_a_readmission() {
        let tls = PublishMode { tls: true, ..SHARED };
        for (first, second) in [(tls, SHARED), (SHARED, tls)] {
            let one = with(&[("a", first)]);
            assert_eq!(requires_tls(&one, "a"), first.tls);
            assert_eq!(publish(&one, "uuid", "a", second, NVMF).unwrap_err().code(), Code::AlreadyExists);
            assert_eq!(publish(&one, "uuid", "b", second, NVMF).unwrap_err().code(), Code::FailedPrecondition);
        }
        let both = with(&[("a", tls), ("b", tls)]);
        let withdrawn = after(&both, readmit(&both, "b", true));
        assert!(is_withdrawn(&withdrawn, "b") && requires_tls(&withdrawn, "b"));
    }

    #[test]
    fn every_publication_assumes_a_device_of_the_oldest_contents() {
        let host = csi_host_nqn("a");
        let original = ContentsVersion { uuid: "uuid".into(), ..ContentsVersion::default() };
        let reverted = ContentsVersion { generation: 4, ..original.clone() };
        let published = with(&[("a", SHARED)]);
        assert!(!published.spec.has_stale_device(&host, &original));
        assert!(published.spec.has_stale_device(&host, &reverted));

        let declaration = json!({"spec": {"devices": {&host: reverted.to_patch()}}});
        let staged = after(&published, Some(declaration.clone()));
        assert!(!staged.spec.has_stale_device(&host, &reverted));
        let unpublished = after(&staged, unpublish(&staged, "a"));
        assert!(unpublished.spec.devices.is_empty());

        let delayed = after(&unpublished, Some(declaration));
        let again = after(&delayed, publish(&delayed, "uuid", "a", SHARED, NVMF).unwrap());
        assert_eq!(again.spec.devices[&host], original);
    }

    #[test]
    fn the_engine_prefers_ready_nodes_at_every_change() {
        let places = |now: &VolumeAttachment| -> BTreeSet<String> {
            now.spec.tickets.values().map(|ticket| ticket.node_id.clone()).collect()
        };
        let all = with(&[("b", SHARED), ("a", SHARED), ("c", SHARED)]);
        for (ready, place) in [(names(&["b", "c"]), "c"), (names(&["b"]), "b"), (names(&[]), "a")] {
            let left = after(&all, super::unpublish(&all, "b", &ready));
            assert_eq!(places(&left), names(&[place]));
            let joined = super::publish(&left, "uuid", "d", SHARED, NVMF, &names(&["d"])).unwrap();
            assert_eq!(places(&after(&left, joined)), names(&["d"]));
        }
    }

    #[test]
    fn the_engine_leaves_with_its_node_if_the_others_can_follow() {
        for (follows, leaving, place) in [(true, "b", "a"), (false, "b", "b"), (true, "a", "b")] {
            let all = with(&[("b", SHARED), ("a", SHARED), ("c", PublishMode { follows, ..SHARED })]);
            let left = after(&all, unpublish(&all, leaving));
            assert_eq!(left.spec.tickets.values().map(|ticket| &ticket.node_id).collect::<Vec<_>>(), [place; 2]);
            assert_eq!(unpublish(&left, leaving), None);
        }
        let mut rebooted = with(&[("a", SHARED), ("b", SHARED)]);
        rebooted.spec.devices.get_mut(&csi_host_nqn("b")).unwrap().single_path = true;
        assert_eq!(user(&after(&rebooted, unpublish(&rebooted, "a"))), Some("a"));
    }
}
