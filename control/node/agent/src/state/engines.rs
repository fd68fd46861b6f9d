//! The engines of this node, persisted so that they are restored after an agent restart.
//!
//! The `engines` file (two slots, see [`super::slots`]) in the runtime directory holds each engine's desired state as a
//! manager sent it, and the engine instances that this agent last used for the volume.
//!
//! *Invariants.* An engine's incarnation ID is written to this file before it is written to the membership record.
//! After a crash, the agent can therefore tell whether that record names one of its own engines. Only in that case does
//! it reopen the volume without a request from a manager.
//!
//! *Failures.* An unreadable file counts as empty, and managers request the engines that they still need again
//! (self-describing disks, rule 25).

use std::collections::BTreeMap;

use addax_api::access::Frontend;
use addax_api::facts::VolumeFacts;
use addax_proto::engine_v1 as pb;
use serde::{Deserialize, Serialize};

use super::AccessPolicy;
use super::table::{Row, Table};
use crate::keys::Keys;
use crate::rpc::MirrorOptions;

/// A replica that an engine may use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DesiredMember {
    /// Its name.
    pub replica: String,
    /// `host:port` of the agent that holds it.
    pub agent: String,
    /// IP address of its listener.
    pub traddr: String,
    /// Port of its listener.
    pub trsvcid: u16,
    /// Its subsystem.
    pub nqn: String,
}

/// Desired state of an engine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DesiredEngine {
    /// The volume.
    pub volume: String,
    /// Its size in bytes.
    pub size: u64,
    /// UUID of its namespace.
    pub uuid: uuid::Uuid,
    /// Its replicas by name.
    pub members: BTreeMap<String, DesiredMember>,
    /// Hosts that may connect.
    pub allowed_hosts: Vec<String>,
    /// Access policy for the hosts.
    pub access_policy: AccessPolicy,
    /// The frontend through which hosts reach the volume.
    #[serde(default)]
    pub frontend: Frontend,
    /// Whether the volume still requests the NVMe reservations of version 0.2. It then admits no NVMe host.
    #[serde(default)]
    pub reservations: bool,
    /// Per-volume mirror options.
    #[serde(default)]
    pub options: MirrorOptions,
    /// The settings that a manager has sent last.
    #[serde(flatten)]
    pub settings: pb::EngineSettings,
    /// Replicas for which the requested open does not wait.
    #[serde(skip)]
    pub unreachable: Vec<String>,
    /// Keys from which all engines of this attachment derive those of each replica.
    #[serde(default)]
    pub leg_keys: Keys,
    /// Port of the engine's dedicated process. `None` if it runs in the node's process.
    #[serde(default)]
    pub own_port: Option<u16>,
    /// The image of that process.
    #[serde(default)]
    pub image: String,
    /// Incarnation IDs of the engines that this agent started for the volume, newest last.
    #[serde(default)]
    pub instances: Vec<String>,
    /// The last of these instances that served the volume.
    #[serde(default)]
    pub served: Option<Served>,
    /// The facts about the volume, as of the engine that last opened it here (irreversible facts, rule 30).
    #[serde(default)]
    pub facts: VolumeFacts,
    /// Whether the replicas have confirmed these facts.
    #[serde(default)]
    pub facts_recorded: bool,
    /// Whether the facts deny a local client that ran on this machine, and not one of another node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub denies_own_client: bool,
}

/// An engine that served on this node, and the boot in which it ran; see [`crate::machine::Machine`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Served {
    /// Its instance.
    pub instance: String,
    /// Machine ID.
    pub machine: String,
    /// Boot ID.
    pub boot: String,
}

impl DesiredEngine {
    /// Returns the admitted hosts, each with the keys with which it must authenticate.
    pub fn admitted_hosts(&self) -> BTreeMap<&str, Keys> {
        let admitted = self.allowed_hosts.iter().filter(|host| self.facts.admits(host));
        admitted.filter_map(|host| Some((host.as_str(), self.access_policy.keys_of(host)?))).collect()
    }

    /// Returns the allowed hosts that are denied until they have detached (acknowledgement, rule 1).
    pub fn denied_hosts(&self) -> Vec<String> {
        self.allowed_hosts.iter().filter(|host| self.facts.denied_hosts.contains(host)).cloned().collect()
    }

    /// Ends the denial of the hosts that the allow-list `before` had and the current one lacks. A manager removes a
    /// denied host only when it has detached. A host that is on neither list stays denied.
    pub fn forget_detached(&mut self, before: &[String]) {
        let count = self.facts.denied_hosts.len();
        self.facts.denied_hosts.retain(|host| self.allowed_hosts.contains(host) || !before.contains(host));
        if self.facts.denied_hosts.len() < count {
            self.facts.sequence += 1;
            self.facts_recorded = false;
        }
    }
}

/// The engines that this node holds, by volume.
pub type EngineStore = Table<DesiredEngine>;

impl Row for DesiredEngine {
    const FILE: &str = "engines";
    // A node whose system disk has failed must still rebuild and close its volumes. An open reads the membership record and
    // the facts again, and managers repeat the rest.
    const MAY_SPILL: bool = true;

    fn key(&self) -> &str {
        &self.volume
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn rule_01_a_host_that_must_detach_is_admitted_after_leaving_the_allow_list() {
        let mut desired = DesiredEngine::default();
        desired.facts.denied_hosts = vec!["h1".to_owned(), "h2".to_owned()];
        let mut allow = |hosts: &[&str]| -> Vec<String> {
            let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
            let before = std::mem::replace(&mut desired.allowed_hosts, hosts);
            desired.forget_detached(&before);
            desired.admitted_hosts().into_keys().map(str::to_owned).collect()
        };
        assert_eq!(allow(&["h1", "h3"]), ["h3"]);
        assert_eq!(allow(&["h3"]), ["h3"]);
        assert_eq!(allow(&["h1", "h2"]), ["h1"], "h2 was never removed from the list");
    }

    #[test]
    fn the_settings_of_version_0_1_are_read() {
        let mut row = serde_json::json!(DesiredEngine::default());
        row.as_object_mut().unwrap().remove("keepSlow").unwrap();
        row.as_object_mut().unwrap().remove("minInSync").unwrap();
        row["replicaCount"] = 3.into();
        row["movable"] = true.into();
        let read: DesiredEngine = serde_json::from_value(row).unwrap();
        assert_eq!(read.settings, pb::EngineSettings { replica_count: 3, movable: true, ..Default::default() });
    }

    #[test]
    fn engines_are_persisted_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let desired = DesiredEngine {
            volume: "v".to_owned(),
            size: 1,
            uuid: uuid::Uuid::new_v4(),
            allowed_hosts: vec!["h".to_owned()],
            instances: vec!["e".to_owned()],
            ..DesiredEngine::default()
        };
        let mut store = EngineStore::open(dir.path());
        store.put(&desired).unwrap();
        assert_eq!(EngineStore::open(dir.path()).all().collect::<Vec<_>>(), [&desired]);
        store.remove("v").unwrap();
        store.remove("v").unwrap();
        assert_eq!(EngineStore::open(dir.path()).all().count(), 0);
    }
}
