//! The rights of a client, and the names under which it uses volumes.
//!
//! | Kind | Rights |
//! |---|---|
//! | Volume, Engine | Reads those of its granted volumes. Lists and watches are filtered. It also writes a Volume's formatting marker, and its response to a freeze request. |
//! | VolumeAttachment | Reads as above. It writes its own ticket and its own entries in `devices` and `mountFailures`, and takes a volume over (ADR 70). |
//! | Secret | Reads those of its grants, by name. |
//! | Node | Reads the part that it needs to choose a node. |
//!
//! A client's ticket is that of `addax volume attach`, so an administrator moves and detaches the volume as usual.
//!
//! *Invariants.* A grant applies only to the Volume with its UID ("identity, not names", rule 29). A client allows no
//! host except [itself](host_nqn), and only with the Secret of its grant. A denial is the same whether or not the
//! object exists.

use std::sync::Arc;

use addax_api::name::{engine_name, volume_of_replica};
use addax_api::node::{DiskStatus, NodeStatus};
use addax_api::readmission::{PLACEHOLDER_PREFIX, replace_host};
use addax_api::volume::ANNOTATION_FORMATTING;
use addax_api::volume_attachment::{
    MOUNT_FAILURE_MAX, TICKET_CLI, Ticket, TicketParameters, TicketType, VolumeAttachmentSpec,
};
use addax_api::{Condition, Node, NodeSpec, Volume, freeze};
use addax_apiserver::auth::RequestInfo;
use addax_apiserver::registry::Kind;
use addax_apiserver::rest::Api;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::{is_read, is_secret, key, stored};
use crate::member::{Grant, Member};

/// The start of the host NQN of every client.
const NQN_PREFIX: &str = "nqn.2026-11.io.addax:client:";

/// Size of `managedFields` beyond which a client may not enlarge it, because the entries outlive its grant.
const OWNER_BYTES_MAX: usize = 32 << 10;

/// Maximum length of a formatting marker that a client writes.
const MARKER_BYTES_MAX: usize = 256;

const NOT_GRANTED: &str = "it was not granted; an administrator grants a volume with `addax client grant`";
const DENIED: &str = "a client may only see and connect the volumes that it was granted";
const ONLY_OWN: &str = "a client may change only its own ticket and its own device";

/// The host NQN of a client. It contains the Member's UID, so a later client of the same name inherits nothing.
pub fn host_nqn(client: &Member) -> String {
    format!("{NQN_PREFIX}{}:{}", client.short_name(), client.metadata.uid.as_deref().unwrap_or_default())
}

/// The host for which an entry of `allowedHosts` stands.
pub fn host_of(entry: &str) -> &str {
    entry.trim_start_matches(PLACEHOLDER_PREFIX)
}

/// The name of the client whose NQN or placeholder this is. Returns `None` for any other host.
pub fn name_in(nqn: &str) -> Option<&str> {
    host_of(nqn).strip_prefix(NQN_PREFIX)?.split(':').next()
}

/// The client's grant for the volume that has this name now.
fn grant<'a>(api: &Api, client: &'a Member, volume: &str) -> Option<&'a Grant> {
    let grant = client.spec.volumes.get(volume)?;
    (api.store.get(&key::<Volume>(volume))?.value["metadata"]["uid"] == grant.uid).then_some(grant)
}

/// The client's grant for the volume to which the object `name` belongs.
fn grant_for<'a>(api: &Api, client: &'a Member, resource: &str, name: &str) -> Option<&'a Grant> {
    let (volume, _) = client.spec.volumes.iter().find(|(volume, grant)| match resource {
        "volumes" | "volumeattachments" => *volume == name,
        "engines" => engine_name(volume) == name,
        "secrets" => grant.secret == name,
        _ => false,
    })?;
    grant(api, client, volume)
}

/// As [`grant_for`], but excludes the objects of an earlier volume of the same name, which a watch can replay.
fn grant_of<'a>(api: &Api, client: &'a Member, resource: &str, object: &Value) -> Option<&'a Grant> {
    let grant = grant_for(api, client, resource, object["metadata"]["name"].as_str()?)?;
    let mut owners = object["metadata"]["ownerReferences"].as_array().into_iter().flatten();
    owners.all(|owner| owner["kind"] != "Volume" || owner["uid"] == grant.uid).then_some(grant)
}

/// Checks the verb, the resource and the name of a request in the Addax namespace.
pub(super) fn authorize(api: &Api, client: &Member, request: &RequestInfo) -> Result<(), &'static str> {
    let RequestInfo { group, resource, name, .. } = request;
    let is_granted = || grant_for(api, client, resource, name).map(drop).ok_or(NOT_GRANTED);
    match (group.as_str(), resource.as_str()) {
        _ if !request.subresource.is_empty() => Err(DENIED),
        _ if is_secret(group, resource) && is_read(request) => is_granted().or(Err(DENIED)),
        (addax_api::GROUP, "nodes") if is_read(request) => Ok(()),
        (addax_api::GROUP, "volumes" | "engines" | "volumeattachments") if is_read(request) => {
            if name.is_empty() {
                Ok(())
            } else {
                is_granted()
            }
        }
        (addax_api::GROUP, "volumeattachments") if matches!(request.verb, "patch" | "update") => is_granted(),
        (addax_api::GROUP, "volumes") if request.verb == "patch" => is_granted(),
        _ => Err(DENIED),
    }
}

/// Returns the part of an object that the client may read. A Secret is already reduced to its host keys.
pub(super) fn view(api: &Api, client: &Member, kind: &Kind, object: Arc<Value>) -> Option<Arc<Value>> {
    match kind.plural.as_str() {
        "nodes" => {
            let node = redact(Node::deserialize(object.as_ref()).ok()?, |volume| grant(api, client, volume).is_some());
            serde_json::to_value(node).ok().map(Arc::new)
        }
        "volumes" => {
            let grant = client.spec.volumes.get(object["metadata"]["name"].as_str()?)?;
            (object["metadata"]["uid"] == grant.uid).then_some(object)
        }
        resource => grant_of(api, client, resource, &object).is_some().then_some(object),
    }
}

/// Reduces a Node to its readiness, its frontends and the replicas of granted volumes. Messages can name other volumes.
fn redact(node: Node, is_granted: impl Fn(&str) -> bool) -> Node {
    let status = node.status.unwrap_or_default();
    let conditions = status.conditions.into_iter().map(|found| Condition { message: String::new(), ..found });
    let disks = status.disk_status.into_iter().filter_map(|(name, disk)| {
        let mut scheduled_replicas = disk.scheduled_replicas;
        scheduled_replicas.retain(|replica, _| volume_of_replica(replica).is_some_and(&is_granted));
        (!scheduled_replicas.is_empty()).then(|| (name, DiskStatus { scheduled_replicas, ..DiskStatus::default() }))
    });
    let mut redacted = Node::new(&node.metadata.name.unwrap_or_default(), NodeSpec::default());
    redacted.metadata.namespace = node.metadata.namespace;
    redacted.metadata.resource_version = node.metadata.resource_version;
    redacted.status = Some(NodeStatus {
        data_plane: status.data_plane,
        capabilities: status.capabilities,
        witness: status.witness,
        conditions: conditions.collect(),
        disk_status: disks.collect(),
        ..NodeStatus::default()
    });
    redacted
}

/// Reviews a write of a client.
pub(super) fn admit(api: &Api, client: &Member, kind: &Kind, old: &Value, new: &Value) -> Result<(), &'static str> {
    // A patch can also create an object.
    if !matches!(kind.plural.as_str(), "volumeattachments" | "volumes") || old.is_null() || new.is_null() {
        return Err(DENIED);
    }
    let grant = grant_of(api, client, &kind.plural, old).ok_or(NOT_GRANTED)?;
    let owner_bytes = |object: &Value| object["metadata"]["managedFields"].to_string().len();
    if owner_bytes(new) > owner_bytes(old).max(OWNER_BYTES_MAX) {
        return Err("a client may not add further field managers");
    }
    if kind.plural == "volumes" {
        return changes_only_marker(old, new)
            .then_some(())
            .ok_or("a client may change only a volume's formatting marker and its response to a freeze request");
    }
    if user_metadata(old) != user_metadata(new) || old["status"] != new["status"] {
        return Err(ONLY_OWN);
    }
    let spec = |object: &Value| VolumeAttachmentSpec::deserialize(&object["spec"]).map_err(|_| ONLY_OWN);
    let old = spec(old)?;
    // With a node-local frontend, a ticket would open the volume to the users of a node.
    let has_transport =
        || stored::<Volume>(api, &old.volume).is_some_and(|volume| volume.spec.frontend.transport().is_some());
    let can_serve = |node: &str| api.store.get(&key::<Node>(node)).is_some() && has_transport();
    let is_connected = |host: &str| {
        let status = stored::<Volume>(api, &old.volume).and_then(|volume| volume.status);
        status.is_some_and(|status| status.connected_hosts.iter().any(|connected| connected == host))
    };
    check_change(&host_nqn(client), &grant.secret, old.clone(), spec(new)?, can_serve, is_connected)
}

/// Whether two versions of a Volume differ at most in their formatting marker (ADR 31) and their response to a freeze request.
fn changes_only_marker(old: &Value, new: &Value) -> bool {
    let rest = |object: &Value| {
        let mut object = object.clone();
        if let Some(annotations) = object.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut) {
            annotations.remove(ANNOTATION_FORMATTING);
            annotations.remove(freeze::RESPONSE);
        }
        (user_metadata(&object), object["spec"].clone(), object["status"].clone())
    };
    let length = |key: &str| new["metadata"]["annotations"][key].as_str().map_or(0, str::len);
    length(ANNOTATION_FORMATTING) <= MARKER_BYTES_MAX
        && length(freeze::RESPONSE) <= freeze::RESPONSE_BYTES_MAX
        && rest(old) == rest(new)
}

/// The fields of an object's metadata that are set, except those that the server changes with every write.
fn user_metadata(object: &Value) -> Map<String, Value> {
    let mut fields = object["metadata"].as_object().cloned().unwrap_or_default();
    fields.retain(|name, value| {
        let is_empty = value.as_object().is_some_and(Map::is_empty) || value.as_array().is_some_and(Vec::is_empty);
        !is_empty && !["generation", "managedFields", "resourceVersion"].contains(&name.as_str())
    });
    fields
}

/// Decides whether the host `nqn`, whose grant has the Secret `secret`, may change an attachment from `old` to `new`.
fn check_change(
    nqn: &str,
    secret: &str,
    mut old: VolumeAttachmentSpec,
    mut new: VolumeAttachmentSpec,
    can_serve: impl Fn(&str) -> bool,
    is_connected: impl Fn(&str) -> bool,
) -> Result<(), &'static str> {
    old.devices.remove(nqn);
    new.devices.remove(nqn);
    old.mount_failures.remove(nqn);
    if new.mount_failures.remove(nqn).is_some_and(|why| why.len() > MOUNT_FAILURE_MAX) {
        return Err("the description of the mount's failure is too long");
    }
    let placeholder = format!("{PLACEHOLDER_PREFIX}{nqn}");
    // A readmission also works in a ticket in which an administrator has allowed several hosts.
    let is_readmission = [(nqn, placeholder.as_str()), (placeholder.as_str(), nqn)].into_iter().any(|(from, to)| {
        let mut replaced = old.clone();
        replaced.tickets.values_mut().any(|ticket| replace_host(&mut ticket.parameters, from, to)) && replaced == new
    });
    if old == new || is_readmission {
        return Ok(());
    }
    let before = old.tickets.remove(TICKET_CLI);
    let after = new.tickets.remove(TICKET_CLI);
    if old != new {
        return Err(ONLY_OWN);
    }
    let is_own = |ticket: &Ticket| {
        let is_only_host =
            matches!(&ticket.parameters.allowed_hosts[..], [host] if host == nqn || *host == placeholder);
        ticket.type_ == TicketType::Api && is_only_host
    };
    let in_use = "the volume is attached for another host";
    // Only a host that has declared its device can be expected to remove it after a takeover. Clients with a grant for one
    // volume are equals, but a client does not interrupt a host that an administrator has connected.
    let may_take_over = |ticket: &Ticket| {
        let [entry] = &ticket.parameters.allowed_hosts[..] else { return false };
        let host = host_of(entry);
        after.is_some() && old.devices.contains_key(host) && (name_in(host).is_some() || !is_connected(host))
    };
    if before.is_some_and(|ticket| !is_own(&ticket) && !may_take_over(&ticket)) {
        return Err(in_use);
    }
    let Some(ticket) = after else { return Ok(()) };
    let TicketParameters { allowed_hosts, host_secrets, .. } = &ticket.parameters;
    if !is_own(&ticket) || !host_secrets.keys().eq(allowed_hosts) || host_secrets.values().any(|name| name != secret) {
        return Err(
            "the ticket of a client must have the type api, and allow only its own NQN with the Secret of its grant",
        );
    }
    if new.tickets.values().any(|other| other.type_.is_for_hosts()) {
        return Err(in_use);
    }
    can_serve(&ticket.node_id).then_some(()).ok_or("the node does not exist, or the volume has no network frontend")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::member::MemberSpec;

    const OWN: &str = "nqn.2026-11.io.addax:client:a:1";

    fn ticket(hosts: &[&str], secrets: Value) -> Value {
        json!({"type": "api", "nodeID": "n1", "parameters": {"allowedHosts": hosts, "hostSecrets": secrets}})
    }

    fn with(mut ticket: Value, field: &str, value: &str) -> Value {
        ticket[field] = json!(value);
        ticket
    }

    fn is_allowed(old: &Value, new: &Value) -> bool {
        let spec = |fields: &Value| {
            let mut fields = fields.clone();
            fields.as_object_mut().unwrap().entry("volume").or_insert(json!("v"));
            serde_json::from_value(fields).unwrap()
        };
        check_change(OWN, "keys", spec(old), spec(new), |node| node != "absent", |host| host != "gone").is_ok()
    }

    #[test]
    fn a_client_changes_only_its_own_ticket_and_device() {
        let placeholder = format!("{PLACEHOLDER_PREFIX}{OWN}");
        let placeholder = placeholder.as_str();
        let cli = |ticket: Value| json!({"tickets": {"cli": ticket}});
        let own = || ticket(&[OWN], json!({OWN: "keys"}));
        let other = || ticket(&["other"], json!({"other": "theirs"}));
        let shared = |host: &str| cli(ticket(&["other", host], json!({"other": "theirs", host: "keys"})));
        let snapshot = || json!({"type": "maintenance", "nodeID": "n1"});
        let device = |host: &str| json!({"devices": {host: {"uuid": "u"}}});
        let none = || json!({});
        let peer = "nqn.2026-11.io.addax:client:b:1";
        let held = |host: &str, ticket: Value| json!({"tickets": {"cli": ticket}, "devices": {host: {"uuid": "u"}}});
        let held_by = |host: &str| held(host, ticket(&[host], json!({host: "theirs"})));
        let allowed = [
            (held_by(peer), held(peer, own())),
            (held_by("gone"), held("gone", own())),
            (none(), cli(own())),
            (cli(own()), none()),
            (cli(own()), cli(with(own(), "nodeID", "n2"))),
            (cli(own()), cli(ticket(&[placeholder], json!({placeholder: "keys"})))),
            (shared(OWN), shared(placeholder)),
            (shared(placeholder), shared(OWN)),
            (json!({"tickets": {"s": snapshot()}}), json!({"tickets": {"s": snapshot(), "cli": own()}})),
            (json!({"tickets": {"x": other(), "cli": own()}}), json!({"tickets": {"x": other()}})),
            (none(), device(OWN)),
            (device(OWN), none()),
            (none(), json!({"mountFailures": {OWN: "failed"}})),
            (json!({"mountFailures": {OWN: "failed"}}), none()),
        ];
        let denied = [
            (held_by("other"), held("other", own())),
            (held_by(peer), device(peer)),
            (held_by(peer), cli(own())),
            (cli(ticket(&["gone"], json!({}))), cli(own())),
            (none(), cli(other())),
            (none(), cli(ticket(&[OWN], json!({})))),
            (none(), cli(ticket(&[OWN], json!({OWN: "theirs"})))),
            (none(), cli(ticket(&[OWN], json!({OWN: "keys", "other": "keys"})))),
            (none(), cli(ticket(&[], json!({})))),
            (none(), cli(ticket(&["nqn.2026-11.io.addax:client:a:0"], json!({OWN: "keys"})))),
            (cli(own()), cli(ticket(&[placeholder], json!({OWN: "keys"})))),
            (none(), shared(OWN)),
            (shared(OWN), cli(own())),
            (shared(OWN), none()),
            (cli(other()), cli(own())),
            (cli(other()), none()),
            (none(), cli(with(own(), "type", "snapshot-revert"))),
            (none(), cli(with(own(), "nodeID", "absent"))),
            (none(), json!({"tickets": {"second": own()}})),
            (json!({"tickets": {"x": other()}}), json!({"tickets": {"x": other(), "cli": own()}})),
            (json!({"tickets": {"s": snapshot()}}), none()),
            (none(), device("other")),
            (device("other"), none()),
            (none(), json!({"mountFailures": {"other": "failed"}})),
            (none(), json!({"mountFailures": {OWN: "x".repeat(MOUNT_FAILURE_MAX + 1)}})),
            (none(), json!({"volume": "w"})),
        ];
        for (old, new) in allowed {
            assert!(is_allowed(&old, &new), "{old} to {new}");
        }
        for (old, new) in denied {
            assert!(!is_allowed(&old, &new), "{old} to {new}");
        }
    }

    #[test]
    fn only_the_bookkeeping_of_the_server_may_change_in_the_metadata() {
        let of = |metadata: Value| user_metadata(&json!({"metadata": metadata}));
        let old = of(json!({"name": "v", "generation": 1}));
        assert_eq!(of(json!({"name": "v", "generation": 2, "annotations": {}, "managedFields": [{}]})), old);
        assert_ne!(of(json!({"name": "v", "finalizers": ["x"]})), old);
        assert_ne!(of(json!({"name": "v", "annotations": {"x": ""}})), old);
    }

    #[test]
    fn a_node_reveals_no_other_volume() {
        let replica = |volume: &str| format!("{volume}-r-0123abcd");
        let ready = json!({"type": "Ready", "status": "True", "message": "hidden",
            "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let disk = json!({"scheduledReplicas": {replica("own"): 1, replica("hidden"): 1}});
        let node = json!({"metadata": {"name": "n1", "annotations": {"note": "hidden"}}, "spec": {"tags": ["hidden"]},
            "status": {"conditions": [ready], "diskStatus": {"d": disk}}});
        let text = json!(redact(serde_json::from_value(node).unwrap(), |volume| volume == "own")).to_string();
        assert!(!text.contains("hidden") && text.contains(&replica("own")) && text.contains("Ready"), "{text}");
    }

    #[test]
    fn a_client_of_the_same_name_has_another_nqn() {
        let nqn = |uid: &str| {
            let mut client = Member::new("client.a", MemberSpec::default());
            client.metadata.uid = Some(uid.to_owned());
            host_nqn(&client)
        };
        assert_eq!(nqn("1"), OWN);
        assert_ne!(nqn("2"), OWN);
        assert_eq!(name_in(&format!("{PLACEHOLDER_PREFIX}{OWN}")), Some("a"));
        assert_eq!(name_in("nqn.2026-11.io.addax:csi:a"), None);
    }

    #[test]
    fn a_placeholder_authenticates_with_the_secret_of_its_host() {
        let allowing = |host: &str| TicketParameters {
            allowed_hosts: vec![host.to_owned()],
            host_secrets: [(host.to_owned(), "keys".to_owned())].into(),
            failover: true,
            machine: "machine".to_owned(),
        };
        let mut parameters = allowing("host");
        assert!(!replace_host(&mut parameters, "other", "placeholder"));
        assert!(replace_host(&mut parameters, "host", "placeholder"));
        assert_eq!(parameters, allowing("placeholder"));
    }
}
