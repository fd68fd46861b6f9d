//! Admission: defaulting and validation beyond the schemas and their CEL rules.
//!
//! The managers' webhooks and the embedded API server share this logic. A request may depend on one other object
//! ([`Request::needs`]). The caller reads that object directly from the API server, so a stale cache never causes a
//! rejection.
//!
//! *Invariants.* Neither data safety nor the controllers depend on admission. Admission only reports errors earlier:
//! without it, the same errors would appear in the object's status. Creates and updates by managers, status writes,
//! updates that leave an existing violation unchanged, and finalizer removals are always admitted, so admission never
//! blocks a repair.

use addax_api::engine_image::CONDITION_IN_USE;
use addax_api::kubernetes::FIELD_MANAGER;
use addax_api::node::{CONDITION_READY, DiskType, PCI_ADDRESS_FORM, is_pci_address};
use addax_api::{EngineImage, LABEL_NODE, LABEL_VOLUME, NAMESPACE, Node, Volume, condition, quantity, setting};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::model::patch::some;
use crate::model::predicates::FINALIZER_FOREGROUND;
use crate::recurring::schedule::Schedule;

/// A creation, change or deletion of an object of `addax.io/v1alpha1`.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// The existing object; null for a creation.
    pub old: &'a Value,
    /// The new object; null for a deletion. It may not have been validated against the schema yet.
    pub new: &'a Value,
    /// Field manager of the request.
    pub field_manager: &'a str,
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

impl Request<'_> {
    /// Returns the plural resource name and the name of the other object that the decision depends on.
    pub fn needs(&self) -> Option<(&'static str, &str)> {
        match (text(&self.old["kind"]), text(&self.new["kind"])) {
            ("", "Volume") => Some(("snapshots", self.new["spec"]["source"]["snapshot"].as_str()?)),
            ("Replica" | "Engine", "") => Some(("volumes", self.old["spec"]["volumeName"].as_str()?)),
            ("VolumeAttachment" | "ShareManager", "") => Some(("volumes", self.old["metadata"]["name"].as_str()?)),
            _ => None,
        }
    }

    /// Returns the defaults for a new object as a JSON merge patch. `other` is the object that it [needs](Self::needs),
    /// or null.
    pub fn mutate(&self, other: &Value) -> Option<Value> {
        let label = |label: &str, value: &Value| {
            addax_api::name::validate_node_name(text(value))
                .is_ok()
                .then(|| json!({"metadata": {"labels": {label: value}}}))
        };
        let new = Some(self.new).filter(|_| self.old.is_null())?;
        match text(&new["kind"]) {
            "Volume" if new["spec"]["size"].is_null() => {
                Some(json!({"spec": {"size": other["status"]["size"].as_i64()?}}))
            }
            "Snapshot" | "VolumeAttachment" => label(LABEL_VOLUME, &new["spec"]["volume"]),
            "Node" => label(LABEL_NODE, &new["metadata"]["name"]),
            _ => None,
        }
    }

    /// Returns the reason for rejecting the request, if any.
    pub fn refusal(&self, other: &Value) -> Option<String> {
        if self.new.is_null() {
            return loss(self.old, other);
        }
        let is_moved = |field: &str| {
            !text(&self.old["spec"][field]).is_empty() && self.old["spec"][field] != self.new["spec"][field]
        };
        if self.new["kind"] == "Replica"
            && self.field_manager != FIELD_MANAGER
            && (is_moved("nodeID") || is_moved("diskID"))
        {
            let why = "spec.nodeID and spec.diskID cannot be edited; a replica follows its disk when that is imported elsewhere";
            return Some(why.to_owned());
        }
        let known = if self.old.is_null() { Vec::new() } else { faults(self.old, other) };
        faults(self.new, other).into_iter().find(|fault| self.field_manager != FIELD_MANAGER && !known.contains(fault))
    }
}

fn faults(object: &Value, other: &Value) -> Vec<String> {
    let spec = &object["spec"];
    let namespace = text(&object["metadata"]["namespace"]);
    let mut faults = Vec::new();
    if namespace != NAMESPACE {
        faults
            .push(format!("metadata.namespace: '{namespace}' must be '{NAMESPACE}': other namespaces are not watched"));
    }
    match text(&object["kind"]) {
        "Volume" => {
            faults.extend(bad_hosts("spec", spec));
            let sizes =
                quantity::bytes(&spec["size"]).zip(other["status"]["size"].as_i64()).filter(|(own, least)| own < least);
            faults.extend(sizes.map(|(own, least)| {
                format!("spec.size: {own} must be at least {least}, the size of the source snapshot")
            }));
        }
        "VolumeAttachment" => {
            for (id, ticket) in spec["tickets"].as_object().into_iter().flatten() {
                faults.extend(bad_hosts(&format!("spec.tickets[{id}].parameters"), &ticket["parameters"]));
            }
        }
        "Node" => faults.extend(Node::deserialize(object).iter().flat_map(bad_disks)),
        "RecurringJob" => faults.extend(
            Schedule::parse(text(&spec["schedule"]), text(&spec["timeZone"])).err().map(|error| error.to_string()),
        ),
        "Setting" => {
            let unknown = Some(text(&object["metadata"]["name"])).filter(|name| setting::find(name).is_none());
            faults.extend(unknown.map(|name| {
                format!("metadata.name: there is no setting '{name}'; run `addax setting list` to see all settings")
            }));
        }
        _ => {}
    }
    faults
}

fn bad_hosts(path: &str, parent: &Value) -> Vec<String> {
    let hosts = parent["allowedHosts"].as_array().into_iter().flatten().map(text);
    let bad = hosts.filter(|host| !host.starts_with("nqn.") || host.len() < 11);
    bad.map(|host| format!("{path}.allowedHosts: '{host}' must be an NQN such as nqn.2014-08.org.example:host"))
        .collect()
}

fn bad_disks(node: &Node) -> Vec<String> {
    let mut faults = Vec::new();
    for (name, disk) in &node.spec.disks {
        let place = disk.place();
        let reserved = disk.storage_reserved;
        if disk.type_ == DiskType::Pci {
            if !is_pci_address(&place) {
                faults.push(format!("spec.disks[{name}].path: '{place}' must be {PCI_ADDRESS_FORM}"));
            }
        } else if disk.nvme.is_none() && !place.starts_with('/') {
            faults.push(format!("spec.disks[{name}].path: '{place}' must be absolute"));
        }
        let mut in_use = node.spec.disks.iter().filter(|(_, twin)| !twin.released && !disk.released);
        if let Some((twin, _)) = in_use.find(|(other, twin)| *other < name && twin.place() == place) {
            faults.push(format!("spec.disks[{name}]: '{place}' is also disk {twin}; a device can back only one disk"));
        }
        let found = node.status.as_ref().and_then(|status| status.disk_status.get(name));
        let size = found.map_or(0, |found| found.storage_maximum).max(disk.size);
        if size > 0 && reserved > size {
            faults.push(format!(
                "spec.disks[{name}].storageReserved: {reserved} must be at most {size}, the size of the disk"
            ));
        }
    }
    faults
}

/// Whether the garbage collector is deleting the dependents of a volume that must keep operating (confirmed deletion,
/// rule 32).
fn is_collected_in_use(volume: &Value) -> bool {
    Volume::deserialize(volume).is_ok_and(|volume| {
        volume.is_deletion_pending()
            && volume.metadata.finalizers.iter().flatten().any(|name| name == FINALIZER_FOREGROUND)
    })
}

/// Returns the reason for rejecting the deletion of an object that is still needed.
fn loss(object: &Value, other: &Value) -> Option<String> {
    let name = text(&object["metadata"]["name"]);
    match text(&object["kind"]) {
        _ if object["metadata"].get("deletionTimestamp").is_some() => None,
        "Replica" | "Engine" | "VolumeAttachment" | "ShareManager" if is_collected_in_use(other) => {
            let of = text(&other["metadata"]["name"]);
            Some(format!(
                "volume {of} still needs {name}, because its deletion is pending; see `addax volume show {of}`"
            ))
        }
        "Replica" => {
            let volume = Volume::deserialize(other).ok().filter(|volume| !volume.is_being_erased())?;
            let of = text(&other["metadata"]["name"]);
            (volume.status?.config?.in_sync == [name])
                .then(|| format!("{name} is the last in-sync replica of volume {of}; evict its disk to move it"))
        }
        "Node" => {
            let status = Node::deserialize(object)
                .ok()?
                .status
                .filter(|status| condition::is_true(&status.conditions, CONDITION_READY))?;
            let copies = some(status.disk_status.into_values().flat_map(|disk| disk.scheduled_replicas.into_keys()))?;
            Some(format!(
                "node {name} is ready and holds {copies}; run `addax node evict {name}` to move the replicas first"
            ))
        }
        "EngineImage" => {
            let conditions = EngineImage::deserialize(object).ok()?.status?.conditions;
            let users = condition::get(&conditions, CONDITION_IN_USE).filter(|used| used.status == true.into())?;
            Some(format!("engine image {name} is used by {}", users.message))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(kind: &str, spec: Value) -> Value {
        json!({"apiVersion": "addax.io/v1alpha1", "kind": kind, "metadata": {"name": "x", "namespace": NAMESPACE}, "spec": spec})
    }

    #[test]
    fn only_new_violations_are_rejected_so_repairs_are_never_blocked() {
        for (kind, spec, words) in [
            ("Volume", json!({"allowedHosts": ["h"]}), "must be an NQN"),
            ("Volume", json!({"size": 1}), "at least 2"),
            ("VolumeAttachment", json!({"tickets": {"t": {"parameters": {"allowedHosts": ["nqn."]}}}}), "tickets[t]"),
            ("Node", json!({"disks": {"a": {"path": "a"}}}), "absolute"),
            ("Node", json!({"disks": {"a": {"type": "pci", "path": "/a"}}}), "a PCI address"),
            ("Node", json!({"disks": {"a": {"path": "/a"}, "b": {"path": "/a"}}}), "also disk a"),
            ("Node", json!({"disks": {"a": {"path": "/a", "size": 1, "storageReserved": 2}}}), "at most 1"),
            ("RecurringJob", json!({"schedule": "@daily", "timeZone": "Moon"}), "Moon"),
            ("Setting", json!({}), "no setting 'x'"),
        ] {
            let bad = object(kind, spec);
            let source = json!({"status": {"size": 2}});
            let refusal = |old, new, field_manager| Request { old, new, field_manager }.refusal(&source);
            assert!(refusal(&Value::Null, &bad, "").unwrap().contains(words), "{bad}");
            assert_eq!(
                refusal(&bad, &bad, "").or(refusal(&bad, &Value::Null, "")).or(refusal(
                    &Value::Null,
                    &bad,
                    FIELD_MANAGER
                )),
                None
            );
        }
    }

    #[test]
    fn the_last_in_sync_replica_is_deleted_only_with_its_volume() {
        let request =
            Request { old: &object("Replica", json!({"volumeName": "v"})), new: &Value::Null, field_manager: "" };
        assert_eq!(request.needs(), Some(("volumes", "v")));
        let is_refused = |volume| {
            request.refusal(&json!(crate::testing::builders::observed().with(volume).volumes.get("v"))).is_some()
        };
        let volume = |name, copies| crate::testing::builders::volume(name).in_sync(copies);
        let cases =
            [volume("v", &["x"]), volume("v", &["x", "y"]), volume("v", &["x"]).deleting(), volume("w", &["x"])];
        assert_eq!(cases.map(is_refused), [true, false, false, false]);
    }

    #[test]
    fn the_garbage_collector_may_not_delete_what_a_pending_volume_needs() {
        for kind in ["Engine", "Replica", "ShareManager", "VolumeAttachment"] {
            let request =
                Request { old: &object(kind, json!({"volumeName": "x"})), new: &Value::Null, field_manager: "" };
            assert_eq!(request.needs(), Some(("volumes", "x")));
            let is_refused = |(finalizer, in_use): (&str, bool)| {
                let mut volume = object("Volume", json!({"size": 1 << 20}));
                volume["metadata"]["deletionTimestamp"] = json!("2030-01-01T00:00:00Z");
                volume["metadata"]["finalizers"] = json!([finalizer]);
                volume["status"] = json!({"inUse": in_use});
                request.refusal(&volume).is_some()
            };
            let cases = [(FINALIZER_FOREGROUND, true), (FINALIZER_FOREGROUND, false), (addax_api::FINALIZER, true)];
            assert_eq!(cases.map(is_refused), [true, false, false], "{kind}");
        }
    }

    #[test]
    fn only_a_manager_moves_a_replica() {
        let [old, new] = ["n1", "n2"].map(|node| object("Replica", json!({"nodeID": node, "diskID": "d"})));
        let refusal = |field_manager| Request { old: &old, new: &new, field_manager }.refusal(&Value::Null);
        assert!(refusal("kubectl").unwrap().contains("follows its disk"));
        assert_eq!(refusal(FIELD_MANAGER), None);
    }

    #[test]
    fn users_and_managers_may_request_a_move_and_reserve_space_for_snapshots() {
        let old = object("Replica", json!({"nodeID": "n1", "diskID": "d"}));
        let new =
            object("Replica", json!({"nodeID": "n1", "diskID": "d", "moveTo": {"nodeID": "n2"}, "snapshotBytes": 1}));
        for field_manager in ["kubectl", FIELD_MANAGER] {
            assert_eq!(Request { old: &old, new: &new, field_manager }.refusal(&Value::Null), None);
        }
    }

    #[test]
    fn a_clone_gets_the_size_of_its_snapshot_unless_it_has_one() {
        let patch = |spec| {
            Request { old: &Value::Null, new: &object("Volume", spec), field_manager: "" }
                .mutate(&json!({"status": {"size": 2}}))
        };
        assert_eq!((patch(json!({})), patch(json!({"size": 3}))), (Some(json!({"spec": {"size": 2}})), None));
    }
}
