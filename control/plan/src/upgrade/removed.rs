//! Finds the stored objects that use a feature which version 0.3 has removed (ADR 99).
//!
//! The checks run while version 0.2 still serves the cluster. They read the objects as JSON, because the types of this
//! release lack the removed fields and values.
//!
//! *Invariants.* Each removal has one function in [`REMOVALS`]. The function returns one line for every affected object,
//! and the line states how to change that object with version 0.2. No list is shortened.
//!
//! *Failures.* A missing field, or one of another type, counts as unset.

use std::collections::BTreeMap;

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
}
