//! Finds the stored objects that use a feature which version 0.3 has removed (ADR 99).
//!
//! The checks run while version 0.2 still serves the cluster. They read the objects as JSON, because the types of this
//! release lack the removed fields and values.
//!
//! *Invariants.* Each removal has one function in `REMOVALS`. The function returns one line for every affected object,
//! and the line states how to change that object with version 0.2. No list is shortened.
//!
//! *Failures.* A missing field, or one of another type, counts as unset.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::Check;

/// The objects of a cluster as the API server stores them.
#[derive(Debug, Default)]
pub struct StoredObjects {
    /// The objects by kind and name.
    kinds: BTreeMap<String, BTreeMap<String, Value>>,
}

impl StoredObjects {
    /// Adds an object of a kind such as `Volume`.
    pub fn insert(&mut self, kind: &str, name: &str, object: Value) {
        self.kinds.entry(kind.to_owned()).or_default().insert(name.to_owned(), object);
    }

    /// Returns the names and the objects of a kind, in name order.
    fn of_kind(&self, kind: &str) -> impl Iterator<Item = (&str, &Value)> {
        self.kinds.get(kind).into_iter().flatten().map(|(name, object)| (name.as_str(), object))
    }
}

/// A removed feature.
struct Removal {
    /// The requirement, as `addax pre-upgrade` prints it.
    requirement: &'static str,
    /// Returns one line for each object that violates the requirement, with the remedy.
    find: fn(&StoredObjects) -> Vec<String>,
}

const REMOVALS: &[Removal] = &[
    Removal { requirement: "no data plane has version 0.1", find: data_planes_of_version_0_1 },
    Removal { requirement: "the checksums of version 0.1 are imported", find: pending_checksum_imports },
    Removal { requirement: "no volume uses vhost-user", find: vhost_user_volumes },
    Removal { requirement: "no volume has a socket owner", find: socket_owners },
    Removal { requirement: "no volume uses NVMe reservations", find: volumes_with_reservations },
    Removal { requirement: "only the CSI driver shares volumes", find: shares_outside_kubernetes },
    Removal { requirement: "all disks have the redundant format", find: disks_in_other_formats },
];

/// Runs one check for each removed feature. A failed check has one line for each affected object.
pub fn checks(stored: &StoredObjects) -> Vec<Check> {
    let check = |removal: &Removal| {
        let findings = (removal.find)(stored);
        Check { check: removal.requirement, failed: (!findings.is_empty()).then(|| findings.join("\n")) }
    };
    REMOVALS.iter().map(check).collect()
}

/// Whether a version such as `addax-engine 0.1.0` belongs to a minor version such as `0.1`.
fn has_minor_version(version: &Value, minor: &str) -> bool {
    let prefix = format!("{minor}.");
    version.as_str().is_some_and(|text| text.split(' ').any(|word| word.starts_with(&prefix)))
}

/// Finds the data planes and the engine images of version 0.1, which an agent of version 0.2 can still run.
fn data_planes_of_version_0_1(stored: &StoredObjects) -> Vec<String> {
    let mut findings = Vec::new();
    for (node, agent) in stored.of_kind("InstanceManager") {
        if has_minor_version(&agent["status"]["dataPlane"], "0.1") {
            findings.push(format!(
                "the data plane of node {node} has version 0.1; switch to an engine image of version 0.2 with `addax \
                 engine-image use IMAGE`, or run `addax upgrade` of version 0.2 on plain hosts"
            ));
        }
    }
    for (name, image) in stored.of_kind("EngineImage") {
        if has_minor_version(&image["status"]["version"], "0.1") {
            findings.push(format!(
                "EngineImage {name} has version 0.1; move its nodes and volumes to an image of version 0.2, and run `addax \
                 engine-image remove {name}`"
            ));
        }
    }
    findings
}

/// Finds the replicas that may still have checksums in the format of version 0.1. Version 0.2 imports them before it
/// reports the state `active`. The objects do not show which version created a replica, so every replica of a node that
/// still runs version 0.2 must have reached that state.
fn pending_checksum_imports(stored: &StoredObjects) -> Vec<String> {
    let importing_nodes: Vec<&str> = stored
        .of_kind("InstanceManager")
        .filter(|(_, agent)| has_minor_version(&agent["status"]["version"], "0.2"))
        .map(|(node, _)| node)
        .collect();
    let mut findings = Vec::new();
    for (name, replica) in stored.of_kind("Replica") {
        if !importing_nodes.iter().any(|node| replica["spec"]["nodeID"] == *node) {
            continue;
        }
        let volume = replica["spec"]["volumeName"].as_str().unwrap_or_default();
        let integrity = &replica["status"]["integrity"];
        let remedy = match integrity["checksums"].as_str() {
            Some("computing") => "wait until `addax volume show` no longer reports ChecksumsMissing",
            Some("unavailable") => integrity["message"].as_str().unwrap_or("see `addax volume show`"),
            _ => continue,
        };
        findings.push(format!(
            "Replica {name} of volume {volume} does not have all its checksums: {remedy}. To discard the volume's \
             checksums instead, run `addax volume set {volume} --checksums=false`"
        ));
    }
    findings
}

/// Returns the volumes in which `is_set` holds for the spec, or for the settings of the current attachment. A change of the
/// spec takes effect only at the next attachment.
fn volumes_with_setting(stored: &StoredObjects, is_set: fn(&Value) -> bool) -> BTreeSet<&str> {
    let mut names = BTreeSet::new();
    for (name, volume) in stored.of_kind("Volume") {
        if is_set(&volume["spec"]) || is_set(&volume["status"]["attachedWith"]) {
            names.insert(name);
        }
    }
    for (_, engine) in stored.of_kind("Engine") {
        if is_set(&engine["spec"]) || is_set(&engine["spec"]["accessPolicy"]) {
            names.extend(engine["spec"]["volumeName"].as_str());
        }
    }
    names
}

/// Finds the volumes with the frontend `vhost`.
fn vhost_user_volumes(stored: &StoredObjects) -> Vec<String> {
    let finding = |name: &str| {
        format!(
            "volume {name} has the frontend vhost; shut down its virtual machine, run `addax volume detach {name}` and `addax \
             volume set {name} --frontend nvmf`, and give the machine the device of `addax connect {name}`"
        )
    };
    volumes_with_setting(stored, |settings| settings["frontend"] == "vhost").into_iter().map(finding).collect()
}

/// Finds the volumes with a socket owner.
fn socket_owners(stored: &StoredObjects) -> Vec<String> {
    let has_owner = |settings: &Value| settings["socketOwner"].as_str().is_some_and(|owner| !owner.is_empty());
    let finding = |name: &str| {
        format!(
            "volume {name} has a socket owner; stop its client, run `addax volume detach {name}` and `addax volume set {name} \
             --socket-owner ''`, and add `--frontend nvmf` if a virtual machine uses the volume"
        )
    };
    volumes_with_setting(stored, has_owner).into_iter().map(finding).collect()
}

/// Finds the volumes with NVMe reservations.
fn volumes_with_reservations(stored: &StoredObjects) -> Vec<String> {
    let finding = |name: &str| {
        format!(
            "volume {name} uses NVMe reservations; stop the hosts that must stay fenced, run `addax volume set {name} \
             --reservations=false`, and then detach the volume and attach it again"
        )
    };
    volumes_with_setting(stored, |settings| settings["reservations"] == true).into_iter().map(finding).collect()
}

/// Finds the shares that `addax volume share` has created, or to which it has added clients.
fn shares_outside_kubernetes(stored: &StoredObjects) -> Vec<String> {
    const CLIENT_PREFIX: &str = "cli:";
    let mut findings = Vec::new();
    for (name, share) in stored.of_kind("ShareManager") {
        let mut clients = share["spec"]["clients"].as_object().into_iter().flatten();
        let problem = if share["spec"]["floating"] == true {
            "at a floating address"
        } else if clients.any(|(client, _)| client.starts_with(CLIENT_PREFIX)) {
            "with hosts outside Kubernetes"
        } else {
            continue;
        };
        findings.push(format!(
            "volume {name} is shared {problem}; stop its pods, unmount it on all other clients, and run `addax volume unshare \
             {name}` of version 0.2, which keeps its files"
        ));
    }
    findings
}

/// Finds the disks that version 0.3 does not open (ADR 100), and those with an lvstore whose format is unknown.
fn disks_in_other_formats(stored: &StoredObjects) -> Vec<String> {
    let mut findings = Vec::new();
    for (node, object) in stored.of_kind("Node") {
        for (disk, status) in object["status"]["diskStatus"].as_object().into_iter().flatten() {
            let problem = match status["format"].as_str() {
                Some(addax_api::node::FORMAT_REDUNDANT) => continue,
                Some("journaled") => {
                    format!("has the journaled format; run `addax disk upgrade {node} {disk}` with version 0.2")
                }
                Some(format) => format!(
                    "has the format {format}, which cannot be changed in place; run `addax disk evict {node} {disk}`, and \
                     remove the disk. To use its device again, create a new disk on it, of less than 128 TiB"
                ),
                None if status["lvstore"].is_null() => continue,
                None => format!(
                    "has not reported its format; make it ready or remove it, after you have checked `addax disk show \
                     {node} {disk}`"
                ),
            };
            findings.push(format!("disk {node}/{disk} {problem}"));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the lines of all failed checks for objects that are given as kind, name and content.
    fn findings(objects: &[(&str, &str, Value)]) -> Vec<String> {
        let mut stored = StoredObjects::default();
        for (kind, name, object) in objects {
            stored.insert(kind, name, object.clone());
        }
        let failures: Vec<String> = checks(&stored).into_iter().filter_map(|check| check.failed).collect();
        failures.iter().flat_map(|failure| failure.lines()).map(str::to_owned).collect()
    }

    #[test]
    fn objects_without_fields_use_no_removed_feature() {
        let objects: Vec<_> = addax_api::KINDS.iter().map(|info| (info.kind, "empty", json!({}))).collect();
        assert_eq!(findings(&objects), Vec::<String>::new());
    }

    #[test]
    fn data_planes_and_engine_images_of_version_0_1_are_named() {
        let found = findings(&[
            ("InstanceManager", "n1", json!({"status": {"dataPlane": "addax-engine 0.1.0"}})),
            ("InstanceManager", "n2", json!({"status": {"dataPlane": "addax-spdk 0.2.0"}})),
            ("EngineImage", "old", json!({"status": {"version": "addax-engine 0.1.3"}})),
            ("EngineImage", "new", json!({"status": {"version": "addax-engine 0.10.1"}})),
        ]);
        assert_eq!(found.len(), 2, "{found:#?}");
        assert!(found[0].contains("node n1") && found[0].contains("addax engine-image use"), "{found:#?}");
        assert!(found[1].contains("`addax engine-image remove old`"), "{found:#?}");
    }

    #[test]
    fn disks_that_are_not_in_the_redundant_format_are_named() {
        let disks = json!({
            "a": {"lvstore": "s", "format": "journaled"},
            "b": {"lvstore": "s", "format": "spdk"},
            "c": {"lvstore": "s"},
            "current": {"lvstore": "s", "format": "redundant"},
            "unformatted": {},
        });
        let found = findings(&[("Node", "n1", json!({"status": {"diskStatus": disks}}))]);
        assert_eq!(found.len(), 3, "{found:#?}");
        assert!(found[0].contains("disk n1/a") && found[0].contains("`addax disk upgrade n1 a`"), "{found:#?}");
        assert!(found[1].contains("disk n1/b") && found[1].contains("`addax disk evict n1 b`"), "{found:#?}");
        assert!(found[2].contains("disk n1/c has not reported"), "{found:#?}");
    }

    #[test]
    fn replicas_whose_checksums_may_not_be_imported_are_named() {
        let replica = |node: &str, integrity: Value| json!({"spec": {"volumeName": "v", "nodeID": node}, "status": {"integrity": integrity}});
        let found = findings(&[
            ("InstanceManager", "n1", json!({"status": {"version": "0.2.0"}})),
            ("InstanceManager", "n2", json!({"status": {"version": "0.3.0"}})),
            ("Replica", "r1", replica("n1", json!({"checksums": "computing"}))),
            ("Replica", "r2", replica("n1", json!({"checksums": "unavailable", "message": "attach the volume"}))),
            ("Replica", "r3", replica("n1", json!({"checksums": "active"}))),
            ("Replica", "r4", replica("n1", json!({"checksums": "disabled"}))),
            ("Replica", "r5", replica("n2", json!({"checksums": "computing"}))),
        ]);
        assert_eq!(found.len(), 2, "{found:#?}");
        assert!(found[0].contains("Replica r1 of volume v") && found[0].contains("wait until"), "{found:#?}");
        assert!(found[1].contains("Replica r2") && found[1].contains("attach the volume"), "{found:#?}");
    }

    #[test]
    fn volumes_that_use_vhost_user_now_or_at_their_next_attachment_are_named() {
        let attached = json!({"spec": {"frontend": "nvmf"}, "status": {"attachedWith": {"frontend": "vhost"}}});
        let found = findings(&[
            ("Volume", "a", json!({"spec": {"frontend": "vhost"}})),
            ("Engine", "a-e", json!({"spec": {"volumeName": "a", "frontend": "vhost"}})),
            ("Volume", "b", attached),
            ("Engine", "c-e", json!({"spec": {"volumeName": "c", "frontend": "vhost"}})),
            ("Volume", "d", json!({"spec": {"frontend": "nbd"}})),
        ]);
        assert_eq!(found.len(), 3, "{found:#?}");
        for (line, name) in found.iter().zip(["a", "b", "c"]) {
            assert!(line.contains(&format!("`addax volume set {name} --frontend nvmf`")), "{line}");
        }
    }

    #[test]
    fn volumes_with_a_socket_owner_are_named() {
        let found = findings(&[
            ("Volume", "a", json!({"spec": {"frontend": "nbd", "socketOwner": "qemu"}})),
            ("Engine", "b-e", json!({"spec": {"volumeName": "b", "accessPolicy": {"socketOwner": "qemu"}}})),
            ("Volume", "c", json!({"spec": {"frontend": "nbd", "socketOwner": ""}})),
        ]);
        assert_eq!(found.len(), 2, "{found:#?}");
        for (line, name) in found.iter().zip(["a", "b"]) {
            assert!(line.contains(&format!("`addax volume set {name} --socket-owner ''`")), "{line}");
        }
    }

    #[test]
    fn volumes_that_use_reservations_now_or_at_their_next_attachment_are_named() {
        let found = findings(&[
            ("Volume", "a", json!({"spec": {"reservations": true}})),
            ("Volume", "b", json!({"spec": {}, "status": {"attachedWith": {"reservations": true}}})),
            ("Engine", "c-e", json!({"spec": {"volumeName": "c", "reservations": true}})),
            ("Volume", "d", json!({"spec": {"reservations": false}})),
        ]);
        assert_eq!(found.len(), 3, "{found:#?}");
        for (line, name) in found.iter().zip(["a", "b", "c"]) {
            assert!(line.contains(&format!("`addax volume set {name} --reservations=false`")), "{line}");
        }
    }

    #[test]
    fn shares_that_the_command_line_created_or_extended_are_named() {
        let found = findings(&[
            ("ShareManager", "a", json!({"spec": {"floating": true}})),
            ("ShareManager", "b", json!({"spec": {"clients": {"n1": {}, "cli:rw:192.0.2.1": {}}}})),
            ("ShareManager", "c", json!({"spec": {"clients": {"n1": {}}}})),
        ]);
        assert_eq!(found.len(), 2, "{found:#?}");
        assert!(found[0].contains("floating address") && found[0].contains("`addax volume unshare a`"), "{found:#?}");
        assert!(found[1].contains("outside Kubernetes") && found[1].contains("`addax volume unshare b`"), "{found:#?}");
    }
}
