//! The rights of a node: the Roles `addax-manager` and `addax-agent` of the chart, narrowed by its admission policy
//! `addax-node`.
//!
//! There are two differences. A node reads its host keys from the API server, under the condition that the cluster
//! controller applies in Kubernetes. It may also delete its own Lease and Member, which `addax leave` does.

use addax_api::kubernetes::csi_object_name;
use addax_api::name::engine_name;
use addax_api::{Engine, NAMESPACE, Volume, VolumeAttachment};
use addax_apiserver::auth::RequestInfo;
use addax_apiserver::registry::Kind;
use addax_apiserver::rest::Api;
use addax_apiserver::store::Scope;
use addax_credentials::host_keys::needed_on_node;
use serde_json::Value;

use super::{is_read, is_secret, key, stored};
use crate::member::{self, Role};

/// The kinds that managers create and reconcile.
const CREATED: &[&str] = &[
    "engines",
    "instancemanagers",
    "nodes",
    "orphans",
    "replicas",
    "settings",
    "snapshots",
    "volumeattachments",
    "volumes",
];
/// The kinds that managers reconcile, but only users create.
const RECONCILED: &[&str] = &["backingimages", "engineimages", "recurringjobs", "supportbundles"];

const DENIED: &str =
    "a node does not have that right; run the command on a control node, or with the kubeconfig of a user";

/// The verbs that a node may use on a resource.
fn verbs(group: &str, resource: &str, subresource: &str) -> &'static [&'static str] {
    let is_managed = CREATED.contains(&resource) || RECONCILED.contains(&resource);
    match (group, resource, subresource) {
        (addax_api::GROUP, "volumes", "status") => &["patch", "update"],
        (addax_api::GROUP, _, "status") if is_managed => &["patch"],
        (addax_api::GROUP, _, "") if CREATED.contains(&resource) => {
            &["get", "list", "watch", "create", "patch", "delete"]
        }
        (addax_api::GROUP, _, "") if is_managed => &["get", "list", "watch", "patch", "delete"],
        (addax_api::GROUP, "backuptargets", "") => &["get", "list"],
        ("coordination.k8s.io", "leases", "") | ("", "configmaps", "") => {
            &["get", "list", "watch", "create", "patch", "delete"]
        }
        ("events.k8s.io", "events", "") => &["create", "patch"],
        (member::GROUP, "members", "") => &["delete"],
        _ => &[],
    }
}

/// Checks the verb, the resource and the name of a request in the Addax namespace.
pub(super) fn authorize(api: &Api, node: &str, request: &RequestInfo) -> Result<(), &'static str> {
    if is_secret(&request.group, &request.resource) && is_read(request) && needs_secret(api, node, &request.name) {
        return Ok(());
    }
    verbs(&request.group, &request.resource, &request.subresource).contains(&request.verb).then_some(()).ok_or(DENIED)
}

/// Whether the node needs the host keys in a Secret to serve a volume.
fn needs_secret(api: &Api, node: &str, secret: &str) -> bool {
    let is_needed_for = |volume: &str| {
        let engine = stored::<Engine>(api, &engine_name(volume));
        let attachment = stored::<VolumeAttachment>(api, volume);
        let volume = stored::<Volume>(api, volume);
        needed_on_node(node, engine.as_ref(), volume.as_ref(), attachment.as_ref()).any(|name| name == secret)
    };
    // The name of a generated Secret begins with that of its volume, which saves the search.
    let generated_for = secret.rsplit_once("-host-").map(|(volume, _)| volume);
    if secret == csi_object_name(node) || generated_for.is_some_and(is_needed_for) {
        return true;
    }
    let scope = Scope::resource(key::<Volume>("").resource, Some(NAMESPACE.to_owned()));
    let volumes = api.store.list(&scope, None, None).map(|listing| listing.entries).unwrap_or_default();
    let mentions = |key| api.store.get(&key).is_some_and(|entry| contains(&entry.value["spec"], secret));
    // Parsing every object would take much longer than looking for the name.
    let mut candidates = volumes.iter().map(|(key, _)| key.name.as_str()).filter(|volume| {
        [key::<Engine>(&engine_name(volume)), key::<VolumeAttachment>(volume), key::<Volume>(volume)]
            .into_iter()
            .any(mentions)
    });
    !secret.is_empty() && candidates.any(is_needed_for)
}

/// Whether `text` is a value in `object` or in an object inside it.
fn contains(object: &Value, text: &str) -> bool {
    object == text || object.as_object().is_some_and(|fields| fields.values().any(|field| contains(field, text)))
}

/// Reviews a write of a node.
pub(super) fn admit(node: &str, kind: &Kind, old: &Value, new: &Value) -> Result<(), &'static str> {
    let object = if new.is_null() { old } else { new };
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    // A patch can also create an object.
    if old.is_null() && !verbs(&kind.group, &kind.plural, "").contains(&"create") {
        return Err(DENIED);
    }
    let (is_allowed, rule) = match kind.plural.as_str() {
        "leases" => (name == node, "a node may write only its own Lease"),
        "members" => (name == Role::Node.object_name(node), "a node may remove only itself from the cluster"),
        "configmaps" => (name.starts_with("support."), "a node may write only the ConfigMaps of support bundles"),
        _ if new.is_null() => return Ok(()),
        // The agent of another node would format the path, which could be its system disk.
        "nodes" => (
            name == node || (!old.is_null() && keeps_disks(&old["spec"]["disks"], &new["spec"]["disks"])),
            "a node may not register another node, or add or redefine a disk of another node",
        ),
        // The spec determines which URL an agent downloads, and which contents it accepts.
        "backingimages" => (
            sets_only_sector_size(&old["spec"], &new["spec"]),
            "a node may not change the spec of a BackingImage, except to set its sector size",
        ),
        "volumes" if !old.is_null() => {
            (old["spec"]["importFrom"] == new["spec"]["importFrom"], "a node may not change the source of an import")
        }
        // The agent of another node would copy any of its files into a volume that this node can read.
        "volumes" => (
            new["spec"]["importFrom"]["nodeID"].as_str().is_none_or(|source| source == node),
            "a node may not import a file or a socket of another node",
        ),
        // These specs name a binary to run and the backups to delete.
        "engineimages" | "recurringjobs" => (old["spec"] == new["spec"], "a node may not change the spec of this kind"),
        _ => return Ok(()),
    };
    is_allowed.then_some(()).ok_or(rule)
}

/// Whether two specs of a BackingImage are equal, apart from a sector size that only `new` has.
fn sets_only_sector_size(old: &Value, new: &Value) -> bool {
    let mut rest = new.clone();
    if let Some(fields) = rest.as_object_mut() {
        fields.remove("sectorSize");
    }
    old == new || *old == rest
}

/// Whether every disk in `new` is in `old`, at the same location and with no further permission to format it.
fn keeps_disks(old: &Value, new: &Value) -> bool {
    new.as_object().into_iter().flatten().all(|(name, new)| {
        let old = &old[name];
        let erases = new["erase"].as_str().is_some_and(|erase| !erase.is_empty());
        !old.is_null()
            && ["type", "path", "nvme", "size", "device"].into_iter().all(|field| new[field] == old[field])
            && (new["create"] != true || old["create"] == true)
            && (!erases || new["erase"] == old["erase"])
    })
}
