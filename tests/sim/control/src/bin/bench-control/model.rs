//! The simulated rest of the cluster. Its objects, and the writes that its managers would make, go directly into the
//! API server's store.
//!
//! Volume `i` is attached on node `i % nodes`, and has its replicas on that node and the next two.

use std::sync::Arc;
use std::time::Duration;

use addax_api::{FINALIZER, GROUP, KINDS, LABEL_NODE, LABEL_VOLUME, NAMESPACE, VERSION, VolumeSpec, nqn};
use addax_apiserver::store::{Expect, Key, Scope, Store, StoreError};
use addax_plan::model::hash::uuid;
use addax_plan::model::observed::{NodeLease, Observed};
use addax_proto::engine_v1 as pb;
use anyhow::Result;
use control_sim::agent::{Fleet, address};
use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use serde_json::{Map, Value, json};

/// Number of nodes with real managers. These are the first nodes.
pub const REAL: usize = 3;
/// Size of a volume in bytes.
pub const SIZE: i64 = 1 << 30;
const DISK: i64 = 1 << 46;
const LEASES: &str = "leases.coordination.k8s.io";
const HOST: &str = "nqn.2014-08.org.example:host";
/// Interval between two volume attachments. Each takes ten writes, and an API server backed by etcd handles a few
/// thousand per second.
const ATTACH_INTERVAL: Duration = Duration::from_millis(5);

pub fn node_name(node: usize) -> String {
    format!("node-{node:03}")
}

/// Returns a volume name of the same length as those that Kubernetes generates.
pub fn volume_name(volume: usize) -> String {
    format!("pvc-{}", uuid(&[&volume.to_string()]))
}

fn now() -> String {
    format!("{:.0}", Timestamp::now())
}

fn holding(conditions: &[(&str, &str)]) -> Value {
    conditions
        .iter()
        .map(|(type_, reason)| json!({"type": type_, "status": "True", "reason": reason, "lastTransitionTime": now()}))
        .collect()
}

fn place(nqn: String) -> Value {
    json!({"traddr": "127.0.0.1", "trsvcid": 4420, "nqn": nqn})
}

fn of_volume(volume: &str) -> Value {
    let owner = json!({"apiVersion": format!("{GROUP}/{VERSION}"), "kind": "Volume", "name": volume, "uid": uuid(&["volumes", volume])});
    json!({"labels": {LABEL_VOLUME: volume}, "finalizers": [FINALIZER], "ownerReferences": [owner]})
}

#[derive(Clone)]
pub struct Model {
    pub store: Arc<Store>,
    pub nodes: usize,
    pub volumes: usize,
}

impl Model {
    pub fn get(&self, plural: &str, name: &str) -> Arc<Value> {
        self.store
            .get(&Key::new(format!("{plural}.{GROUP}"), NAMESPACE, name))
            .map(|entry| entry.value)
            .unwrap_or_default()
    }

    /// Creates or patches an object.
    async fn put(&self, plural: &str, name: &str, patch: Value) -> Result<()> {
        let (resource, version, kind) = match KINDS.iter().find(|info| info.plural == plural) {
            Some(info) => (format!("{plural}.{GROUP}"), format!("{GROUP}/{VERSION}"), info.kind),
            None => (LEASES.to_owned(), "coordination.k8s.io/v1".to_owned(), "Lease"),
        };
        let key = Key::new(resource, NAMESPACE, name);
        loop {
            let (expect, mut object) = match self.store.get(&key) {
                Some(entry) => (Expect::Revision(entry.revision), entry.value.as_ref().clone()),
                None => {
                    let metadata = json!({"name": name, "namespace": NAMESPACE, "uid": uuid(&[plural, name]), "creationTimestamp": now()});
                    (Expect::Absent, json!({"apiVersion": version, "kind": kind, "metadata": metadata}))
                }
            };
            json_patch::merge(&mut object, &patch);
            match self.store.commit(key.clone(), expect, Some(object)).await {
                Err(StoreError::Conflict { .. }) => {}
                done => return Ok(done.map(drop)?),
            }
        }
    }

    /// Returns the names and nodes of a volume's replicas.
    fn copies(&self, volume: usize) -> [(String, usize); 3] {
        [0, 1, 2].map(|copy| (format!("{}-r-{copy:08}", volume_name(volume)), (volume + copy) % self.nodes))
    }

    /// Creates all nodes and all volumes. The volumes are detached.
    pub async fn populate(&self, fleet: &Fleet) -> Result<()> {
        let mut held = vec![Vec::new(); self.nodes];
        for index in 0..self.volumes {
            let volume = volume_name(index);
            let owner = node_name(index % self.nodes);
            let copies = self.copies(index);
            let in_sync = copies.clone().map(|(name, _)| name);
            let status = json!({
                "ownerID": owner, "state": "detached", "robustness": "healthy",
                "config": {"lineage": uuid(&[&volume]), "epoch": 0, "engineIncarnation": "", "configNumber": 1, "inSync": in_sync,
                    "rebuilding": [], "minInSync": 1, "size": SIZE, "clean": true},
                "conditions": holding(&[("Scheduled", "Scheduled"), ("Initialized", "Recorded"), ("Redundant", "Complete")]),
            });
            let spec = VolumeSpec::with_size(SIZE);
            self.put(
                "volumes",
                &volume,
                json!({"metadata": {"finalizers": [FINALIZER]}, "spec": spec, "status": status}),
            )
            .await?;
            let attachment =
                json!({"metadata": of_volume(&volume), "spec": {"volume": volume}, "status": {"ownerID": owner}});
            self.put("volumeattachments", &volume, attachment).await?;
            for (name, node) in copies {
                self.replica(fleet, &volume, &name, node).await?;
                held[node].push(name);
            }
        }
        for (node, replicas) in held.iter().enumerate() {
            self.node(&node_name(node), node % 3, replicas).await?;
        }
        Ok(())
    }

    async fn replica(&self, fleet: &Fleet, volume: &str, name: &str, node: usize) -> Result<()> {
        let on = node_name(node);
        let nqn = nqn::replica_nqn(name);
        if node < REAL {
            let replica = pb::Replica {
                name: name.to_owned(),
                volume: volume.to_owned(),
                disk: "d".to_owned(),
                size_bytes: SIZE.unsigned_abs(),
                state: pb::State::Running.into(),
                address: address(nqn.clone()),
                ..pb::Replica::default()
            };
            fleet.change(&on, |machine| machine.replicas.insert(name.to_owned(), replica));
        }
        let object = json!({
            "metadata": of_volume(volume),
            "spec": {"volumeName": volume, "nodeID": on, "diskID": "d", "size": SIZE, "desireState": "running", "lastHealthyAt": now()},
            "status": {"ownerID": on, "instanceManagerName": on, "currentState": "running", "address": place(nqn), "size": SIZE,
                "fresh": false, "snapshots": {}, "conditions": holding(&[("InstanceReady", "Running")])},
        });
        self.put("replicas", name, object).await
    }

    async fn node(&self, name: &str, zone: usize, replicas: &[String]) -> Result<()> {
        let each =
            |value: Value| replicas.iter().map(|replica| (replica.clone(), value.clone())).collect::<Map<_, _>>();
        let conditions = holding(&[("Ready", "Ready"), ("Schedulable", "Schedulable")]);
        let node = json!({
            "spec": {"allowScheduling": true, "zone": zone.to_string(), "disks": {"d": addax_api::node::DiskSpec::file("/d", DISK)}},
            "status": {"ownerID": name, "agentAddress": "127.0.0.1:1", "conditions": conditions, "diskStatus": {"d": {
                "clusterSize": 1 << 20, "blockSize": 4096, "storageMaximum": DISK, "storageAvailable": DISK,
                "scheduledReplicas": each(SIZE.into()), "conditions": conditions}}},
        });
        self.put("nodes", name, node).await?;
        let instances = each(json!({"kind": "replica", "state": "running", "id": uuid(&[name])}));
        let status = json!({"ownerID": name, "currentState": "running", "instances": instances});
        self.put("instancemanagers", name, json!({"spec": {"nodeID": name}, "status": status})).await?;
        self.renew(name).await
    }

    /// A lease without a holder counts as a heartbeat and can be acquired immediately.
    async fn renew(&self, node: &str) -> Result<()> {
        let spec =
            json!({"holderIdentity": "", "leaseDurationSeconds": 12, "renewTime": format!("{:.6}", Timestamp::now())});
        self.put("leases", node, json!({"metadata": {"labels": {LABEL_NODE: node}}, "spec": spec})).await
    }

    /// Releases the lease of a killed manager. Waiting for it to expire would measure a setting rather than work.
    pub async fn expire(&self, node: usize) -> Result<()> {
        self.renew(&node_name(node)).await
    }

    /// Renews the lease of each simulated node every four seconds.
    pub async fn renew_leases(self) -> Result<()> {
        let mut turn = tokio::time::interval(Duration::from_secs(4).div_f64((self.nodes - REAL).max(1) as f64));
        for node in (REAL..self.nodes).cycle() {
            turn.tick().await;
            self.renew(&node_name(node)).await?;
        }
        Ok(())
    }

    /// Adds an attachment ticket to every volume. For simulated nodes, also makes the writes that their managers would
    /// make.
    pub async fn attach_all(&self) -> Result<()> {
        let mut turn = tokio::time::interval(ATTACH_INTERVAL);
        for index in 0..self.volumes {
            turn.tick().await;
            let volume = volume_name(index);
            let node = node_name(index % self.nodes);
            let ticket = json!({"type": "api", "nodeID": node, "parameters": {"allowedHosts": [HOST]}});
            self.put("volumeattachments", &volume, json!({"spec": {"tickets": {"t": ticket}}})).await?;
            if index % self.nodes >= REAL {
                self.attach(index, &volume, &node).await?;
            }
        }
        Ok(())
    }

    async fn attach(&self, index: usize, volume: &str, node: &str) -> Result<()> {
        let each = |value: &dyn Fn(&str) -> Value| {
            Map::from_iter(self.copies(index).map(|(name, _)| (name.clone(), value(&name))))
        };
        let reached = each(
            &|name| json!({"agent": "127.0.0.1:1", "traddr": "127.0.0.1", "trsvcid": 4420, "nqn": nqn::replica_nqn(name)}),
        );
        let engine = addax_api::name::engine_name(volume);
        let id = uuid(&[volume]);
        let mut endpoint = place(nqn::volume_nqn(volume));
        let spec = json!({"volumeName": volume, "nodeID": node, "size": SIZE, "desireState": "running",
            "replicaAddresses": reached, "allowedHosts": [HOST], "uuid": id});
        let runs = json!({"currentState": "running", "endpoint": endpoint, "epoch": 1, "allowedHosts": [HOST],
            "replicaModes": each(&|_| json!({"mode": "RW"})), "conditions": holding(&[("InstanceReady", "Running")])});
        endpoint["uuid"] = json!(id);
        for (plural, name, patch) in [
            ("volumes", volume, json!({"spec": {"nodeID": node}})),
            ("volumes", volume, json!({"status": {"state": "attaching"}})),
            ("engines", &engine, json!({"metadata": of_volume(volume), "spec": spec})),
            ("engines", &engine, json!({"status": {"ownerID": node}})),
            ("volumes", volume, json!({"status": {"config": {"epoch": 1, "engineIncarnation": id, "clean": null}}})),
            ("engines", &engine, json!({ "status": runs })),
            ("volumes", volume, json!({"status": {"state": "attached", "currentNodeID": node, "endpoint": endpoint}})),
            ("volumeattachments", volume, json!({"status": {"tickets": {"t": {"satisfied": true}}}})),
            (
                "instancemanagers",
                node,
                json!({"status": {"instances": {&engine: {"kind": "engine", "state": "running", "id": id}}}}),
            ),
        ] {
            self.put(plural, name, patch).await?;
        }
        Ok(())
    }

    /// Returns whether all volumes of the real managers are attached by engines at `epoch` or later.
    pub fn serves(&self, epoch: u64) -> bool {
        (0..self.volumes).filter(|index| index % self.nodes < REAL).map(volume_name).all(|volume| {
            let engine = self.get("engines", &addax_api::name::engine_name(&volume));
            engine["status"]["epoch"].as_u64() >= Some(epoch)
                && self.get("volumes", &volume)["status"]["state"] == "attached"
        })
    }

    fn all(&self, plural: &str) -> Result<impl Iterator<Item = addax_apiserver::store::Entry>> {
        let listed = self.store.list(&Scope::resource(format!("{plural}.{GROUP}"), None), None, None)?;
        Ok(listed.entries.into_iter().map(|(_, entry)| entry))
    }

    /// Counts the Addax objects that were written after `revision`.
    pub fn writes_since(&self, revision: u64) -> Result<usize> {
        KINDS.iter().map(|info| Ok(self.all(info.plural)?.filter(|entry| entry.revision > revision).count())).sum()
    }

    /// Returns the observed state that the scheduler reads.
    pub fn observed(&self) -> Result<Observed> {
        let mut observed = Observed::default();
        for entry in self.all("nodes")? {
            observed.nodes.put(Arc::new(Deserialize::deserialize(&*entry.value)?));
        }
        for entry in self.all("replicas")? {
            observed.replicas.put(Arc::new(Deserialize::deserialize(&*entry.value)?));
        }
        let lease = NodeLease { renewed_at: Timestamp::now(), duration: SignedDuration::ZERO };
        observed.leases = (0..self.nodes).map(|node| (node_name(node), lease.clone())).collect();
        Ok(observed)
    }
}
