//! Four nodes with real managers and modelled agents on one API server, and the helpers that scenarios use.
//!
//! Nodes are named by digits: "123" is n1, n2 and n3. No webhook or admission hook is installed, because controllers
//! must not depend on one.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::time::Duration;

use addax_api::node::DiskSpec;
use addax_apiserver::{Server, ServerConfig};
use addax_manager::{AgentTls, ManagerConfig};
pub use addax_proto::engine_v1 as pb;
use control_sim::agent::{Fleet, Machine};
use control_sim::link::{FaultMode, Link};
use control_sim::manager::RunningManager;
use e2e::kube::{RealApi, install_definitions};
pub use e2e::objects::wait;
use e2e::objects::{FOREIGN, Objects, matches};
use e2e::replicated_api::ReplicatedApi;
pub use serde_json::{Value, json};
pub use tonic::Code;

pub const NODES: [&str; 4] = ["n1", "n2", "n3", "n4"];
pub const GIB: u64 = 1 << 30;
pub const HOST: &str = "nqn.2014-08.org.example:host";
/// The volume that most scenarios are about, its engine and its attachment.
pub const V: &str = "volumes/v";
pub const E: &str = "engines/v-e";
pub const A: &str = "volumeattachments/v";
pub const GONE: Value = Value::Null;

/// The API server of a cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Backend {
    Embedded,
    /// Three embedded servers on etcd, which take turns to serve the requests.
    Etcd,
    Real,
}

pub struct Cluster {
    pub managers: BTreeMap<&'static str, RunningManager>,
    pub fleet: Fleet,
    pub link: Link,
    pub agents: BTreeMap<&'static str, String>,
    tls: AgentTls,
    objects: Objects,
    real: Option<RealApi>,
    _replicated: Option<ReplicatedApi>,
}

impl Deref for Cluster {
    type Target = Objects;

    fn deref(&self) -> &Objects {
        &self.objects
    }
}

/// The embedded API server, with schemaless CRDs in place of the Kubernetes kinds that a local cluster does not need.
fn server_config() -> ServerConfig {
    let stand_in = |[_, version, kind, plural, namespace]: &[&str; 5]| {
        let group = version.trim_end_matches("v1").trim_end_matches('/');
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        let version = json!({"name": "v1", "served": true, "storage": true, "schema": schema,
            "subresources": {"status": {}}, "selectableFields": [{"jsonPath": ".spec.nodeName"}]});
        let scope = if namespace.is_empty() { "Cluster" } else { "Namespaced" };
        let spec =
            json!({"group": group, "names": {"kind": kind, "plural": plural}, "scope": scope, "versions": [version]});
        serde_json::from_value(json!({"metadata": {"name": format!("{plural}.{group}")}, "spec": spec})).unwrap()
    };
    let crds = addax_api::crds().into_iter().chain(FOREIGN[..5].iter().map(stand_in)).collect();
    ServerConfig { crds, ..ServerConfig::default() }
}

fn embedded() -> Objects {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let server = runtime.block_on(Server::start(server_config())).unwrap();
    Objects::new(runtime, kube::Config::new(format!("http://{}", server.address()).parse().unwrap())).unwrap()
}

fn replicated() -> (Objects, ReplicatedApi) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let api = runtime.block_on(ReplicatedApi::start(server_config())).unwrap();
    (Objects::new(runtime, kube::Config::new(api.front.cluster_url.clone())).unwrap(), api)
}

fn real() -> (Objects, RealApi) {
    let mut api = tokio::runtime::Runtime::new().unwrap().block_on(RealApi::start()).unwrap();
    let objects = Objects::of(&api.kubeconfig()).unwrap();
    objects.runtime.block_on(install_definitions(&objects.client)).unwrap();
    api.start_controllers().unwrap();
    (objects, api)
}

pub fn name(object: &Value) -> String {
    object["metadata"]["name"].as_str().unwrap().to_owned()
}

impl Cluster {
    pub fn start(backend: Backend) -> Self {
        let (objects, real, _replicated) = match backend {
            Backend::Embedded => (embedded(), None, None),
            Backend::Etcd => {
                let (objects, api) = replicated();
                (objects, None, Some(api))
            }
            Backend::Real => {
                let (objects, api) = real();
                (objects, Some(api), None)
            }
        };
        let fleet = Fleet::new(objects.client.clone());
        let tls = control_sim::pki::certificates().unwrap();
        let agents =
            NODES.map(|node| (node, objects.runtime.block_on(fleet.add(node, &tls)).unwrap().to_string())).into();
        let mut cluster =
            Self { managers: BTreeMap::new(), fleet, link: Link::default(), agents, tls, objects, real, _replicated };
        cluster.tidy();
        cluster
    }

    /// Whether Kubernetes' own controllers and the eviction API are available.
    pub fn is_real(&self) -> bool {
        self.real.is_some()
    }

    /// Starts more of Kubernetes' own controllers.
    pub fn start_controllers(&mut self, names: &str) {
        self.real.as_mut().unwrap().start_these_controllers(names).unwrap();
    }

    /// Makes the agents probe each other, and waits for their reports.
    pub fn enable_probes(&self) {
        NODES.iter().for_each(|node| self.fleet.change(node, |machine| machine.probes = Some(pb::Probes::default())));
        for node in NODES {
            let peers = || self.get(&format!("nodes/{node}"))["status"]["storageNetwork"]["peers"].clone();
            wait(peers, |peers| peers.as_object().is_some_and(|peers| peers.len() == NODES.len() - 1));
        }
    }

    pub fn manager(&self, node: &str) -> RunningManager {
        let config = |client| ManagerConfig {
            node: node.to_owned(),
            agent_address: self.agents[node].clone(),
            is_witness: false,
            probe_kernel: Default::default,
            default_disk: Some(("d".to_owned(), DiskSpec::file("/d", 100 << 30))),
            client,
            tls: Some(self.tls.clone()),
            namespace: addax_api::NAMESPACE.to_owned(),
            metrics: None,
            controller: None,
        };
        RunningManager::start(self.config.clone(), &self.link, config).unwrap()
    }

    /// The node loses power. Its lease is deleted, which avoids waiting for it to expire.
    pub fn lose(&mut self, node: &'static str) {
        self.power_off(node);
        self.forget(node);
    }

    pub fn power_off(&mut self, node: &str) {
        self.managers.remove(node);
        self.fleet.change(node, |machine| {
            machine.silent = true;
            machine.cut_off = true;
            machine.engines.clear();
        });
    }

    /// Kills only the manager.
    pub fn forget(&mut self, node: &str) {
        self.managers.remove(node);
        self.delete(&format!("leases/{node}"));
        if !self.managers.is_empty() {
            self.says(&format!("nodes/{node}"), "Ready", "ManagerDown", "");
        }
    }

    pub fn bring(&mut self, node: &'static str) {
        self.fleet.change(node, |machine| {
            machine.silent = false;
            machine.cut_off = false;
        });
        if !self.managers.contains_key(node) {
            self.managers.insert(node, self.manager(node));
        }
    }

    /// Waits until the managers have written nothing for a while, which means that they have processed all changes.
    pub fn rest(&self) {
        let writes = || {
            self.link.take_writes();
            std::thread::sleep(Duration::from_millis(300));
            self.link.take_writes()
        };
        wait(writes, Vec::is_empty);
    }

    /// Checks that the object matches and keeps matching.
    #[track_caller]
    pub fn stays(&self, path: &str, pattern: Value) {
        self.until(path, pattern.clone());
        self.rest();
        assert!(matches(&self.get(path), &pattern), "{}", self.get(path));
    }

    #[track_caller]
    pub fn set(&self, setting: &str, value: &str) {
        self.edit(&format!("settings/{setting}"), json!({ "value": value }));
        self.stays(&format!("settings/{setting}"), json!({"status": {"value": value}}));
    }

    /// Changes a node's spec and waits for all managers to see it.
    pub fn node(&self, node: &str, spec: Value) {
        self.edit(&format!("nodes/{node}"), spec);
        self.rest();
    }

    pub fn zones(&self, zones: &str) {
        NODES
            .iter()
            .zip(zones.chars())
            .for_each(|(node, zone)| self.edit(&format!("nodes/{node}"), json!({ "zone": zone })));
        self.rest();
    }

    /// Creates a volume. Its deletion bypasses the trash unless `spec` has a retention.
    pub fn declare(&self, volume: &str, mut spec: Value) {
        spec.as_object_mut().unwrap().entry("trashRetentionSeconds").or_insert(0.into());
        spec.as_object_mut().unwrap().entry("size").or_insert(GIB.into());
        self.create(&format!("volumes/{volume}"), json!({ "spec": spec }));
    }

    /// Creates a detached volume with a replica on each of these nodes.
    #[track_caller]
    pub fn make(&self, volume: &str, nodes: &str, mut spec: Value) {
        spec["numberOfReplicas"] = nodes.len().into();
        spec["nodeSelector"] = json!([nodes]);
        self.declare(volume, spec);
        self.status(&format!("volumes/{volume}"), json!({"state": "detached"}));
        self.edit(&format!("volumes/{volume}"), json!({"nodeSelector": null}));
    }

    pub fn ticket(&self, volume: &str, id: &str, type_: &str, node: &str) {
        let path = format!("volumeattachments/{volume}");
        let ticket = json!({"type": type_, "nodeID": node, "parameters": {"allowedHosts": [HOST]}});
        self.until(&path, json!({}));
        self.edit(&path, json!({"tickets": {id: ticket}}));
    }

    #[track_caller]
    pub fn attach(&self, volume: &str, node: &str) -> Value {
        self.ticket(volume, "t", "api", node);
        self.status(&format!("volumes/{volume}"), json!({"state": "attached", "currentNodeID": node}))
    }

    #[track_caller]
    pub fn ticket_says(&self, words: &str) {
        wait(|| self.get(A)["status"]["tickets"]["t"]["message"].to_string(), |message| message.contains(words));
    }

    #[track_caller]
    pub fn detach(&self) -> Value {
        self.edit(A, json!({"tickets": null}));
        self.status(V, json!({"state": "detached"}))
    }

    /// Creates the volume `v` with replicas on these nodes and attaches it to n1.
    #[track_caller]
    pub fn serve(&self, nodes: &str) {
        self.make("v", nodes, json!({}));
        self.attach("v", "n1");
    }

    /// The name of the replica of `v` on a node.
    pub fn copy(&self, node: &str) -> String {
        name(&self.list("replicas", &json!({"spec": {"volumeName": "v", "nodeID": node}}))[0])
    }

    /// The nodes with matching replicas, listed once per replica.
    fn holding(&self, wanted: impl Fn(&pb::Replica) -> bool) -> String {
        NODES
            .map(|node| {
                node[1..].repeat(
                    self.fleet.look(node, |machine| machine.replicas.values().filter(|found| wanted(found)).count()),
                )
            })
            .concat()
    }

    pub fn members(&self) -> String {
        let names = self.get(V)["status"]["config"]["inSync"].as_array().cloned().unwrap_or_default();
        self.holding(|replica| names.contains(&json!(replica.name)))
    }

    /// Waits until the in-sync replicas of `v` are on exactly these nodes.
    #[track_caller]
    pub fn in_sync(&self, nodes: &str) {
        wait(|| self.members(), |found| found == nodes);
    }

    /// Waits until exactly these nodes have replica data.
    #[track_caller]
    pub fn data(&self, nodes: &str) {
        wait(|| self.holding(|_| true), |found| found == nodes);
    }

    /// Waits until exactly these nodes have snapshot data.
    #[track_caller]
    pub fn snapshots_on(&self, nodes: &str) {
        wait(
            || self.holding(|replica| replica.snapshots.iter().any(|all| !all.snapshots.is_empty())),
            |found| found == nodes,
        );
    }

    #[track_caller]
    pub fn snapshot(&self, snapshot: &str) -> Value {
        self.create(&format!("snapshots/{snapshot}"), json!({"spec": {"volume": "v"}}));
        self.status(&format!("snapshots/{snapshot}"), json!({"ready": true, "allocatedBytes": 4096}))
    }

    pub fn calls(&self, method: &str) -> usize {
        NODES
            .iter()
            .map(|node| self.fleet.look(node, |machine| machine.calls.iter().filter(|call| **call == method).count()))
            .sum()
    }

    pub fn refuse(&self, method: &'static str, code: Code) {
        NODES.iter().for_each(|node| self.fleet.change(node, |machine| machine.refused.extend([(method, code)])));
    }

    pub fn refuse_nothing(&self) {
        NODES.iter().for_each(|node| self.fleet.change(node, |machine| machine.refused.clear()));
    }

    /// Waits for an event about the current instance of the object.
    #[track_caller]
    pub fn told(&self, path: &str, reason: &str) {
        let uid = self.get(path)["metadata"]["uid"].take();
        let events = format!("events?fieldSelector=reason={reason},involvedObject.uid={}", uid.as_str().unwrap());
        wait(|| self.list(&events, &json!({})).len(), |count| *count > 0);
    }

    /// Returns the cluster to its initial state through the controllers. Every scenario thereby also checks that its
    /// objects can be deleted, that no data remains, and that no agent received a forbidden request.
    pub fn tidy(&mut self) {
        self.link.set(FaultMode::Fine);
        for node in NODES {
            self.fleet.change(node, |machine| {
                let Machine { info, mut disks, replicas, engines, violations, .. } = std::mem::take(machine);
                disks.values_mut().for_each(|disk| {
                    disk.reason = String::new();
                    disk.available_bytes = disk.size_bytes;
                    disk.used_bytes = 0;
                    disk.account = None;
                });
                *machine = Machine { info, disks, replicas, engines, violations, ..Machine::default() };
            });
            self.bring(node);
        }
        let kinds = [
            "pods",
            "pvs",
            "kubeattachments",
            "kubenodes",
            "configmaps",
            "recurringjobs",
            "supportbundles",
            "volumes",
            "snapshots",
            "engineimages",
        ];
        kinds.iter().for_each(|kind| self.delete(kind));
        for volume in self.list("volumes", &json!({})) {
            let path = format!("volumes/{}", name(&volume));
            let volume: addax_api::Volume = serde_json::from_value(volume).unwrap();
            if let Some(confirmation) = volume.confirm_deletion_patch() {
                let _ = self.send("PATCH", &path, confirmation);
            }
        }
        for attachment in self.list("volumeattachments", &json!({})) {
            let _ = self.send(
                "PATCH",
                &format!("volumeattachments/{}", name(&attachment)),
                json!({"spec": {"tickets": null}}),
            );
        }
        let settings = wait(
            || self.list("settings", &json!({"status": {"fromConfigMap": null}})),
            |all| all.len() == addax_api::setting::SETTINGS.len(),
        );
        for setting in settings.iter().filter(|setting| setting["spec"]["value"] != "") {
            self.edit(&format!("settings/{}", name(setting)), json!({"value": ""}));
            self.status(&format!("settings/{}", name(setting)), json!({"value": addax_api::setting::find(&name(setting)).map(|info| info.default).filter(|text| !text.is_empty())}));
        }
        ["volumes", "volumeattachments", "engines", "replicas", "snapshots", "engineimages", "pvs"]
            .iter()
            .for_each(|kind| self.count(kind, json!({}), 0));
        let orphans = || {
            for orphan in self.list("orphans", &json!({})) {
                let _ =
                    self.send("PATCH", &format!("orphans/{}", name(&orphan)), json!({"spec": {"deleteData": true}}));
            }
            self.holding(|_| true)
        };
        wait(orphans, String::is_empty);
        self.count("orphans", json!({}), 0);
        NODES.iter().for_each(|node| self.tidy_node(node));
    }

    fn tidy_node(&self, node: &str) {
        let path = format!("nodes/{node}");
        let disk = json!({"storageScheduled": 0, "storageAvailable": 100 * GIB});
        let found = self.until(&path, json!({"status": {"ownerID": node, "diskStatus": {"d": disk}}}));
        wait(|| self.get(&path)["status"]["storageNetwork"]["address"].clone(), Value::is_null);
        if found["status"]["kubernetes"].is_object() {
            self.status(&path, json!({"kubernetes": {"deleted": true}}));
            self.patch(&format!("{path}/status"), json!({"status": {"kubernetes": null}}));
        }
        if found["spec"]["disks"]["e"].is_object() {
            self.edit(&path, json!({"disks": {"e": {"allowScheduling": false}}}));
            self.status(&path, json!({"diskStatus": {"e": {"storageScheduled": 0}}}));
        }
        // Add a tag for every set of nodes that includes this node.
        let sets = (1..16)
            .map(|set| (0..4).filter(|bit| set >> bit & 1 == 1).map(|bit| (bit + 1).to_string()).collect::<String>());
        let tags: Vec<String> = sets.filter(|set| set.contains(&node[1..])).collect();
        let disk = json!({"allowScheduling": true, "evictionRequested": null, "tags": null, "storageReserved": null});
        let spec = json!({"allowScheduling": true, "evictionRequested": null, "zone": null, "tags": tags, "disks": {"d": disk, "e": null}});
        if !matches(&found["spec"], &spec) {
            self.node(node, spec);
        }
        self.says(&path, "Schedulable", "Schedulable", "");
        wait(|| self.fleet.look(node, |machine| machine.engines.len() + machine.info.images.len()), |left| *left == 0);
        self.fleet.change(node, |machine| {
            assert_eq!(machine.violations, [""; 0]);
            machine.calls.clear();
        });
    }
}
