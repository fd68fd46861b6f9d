//! The calls of the replica owner to a simulated data plane.
//!
//! *Failures.* The agent can crash before and after every call. As on a real socket, a call never reaches a later process.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;

use addax_owner::error::AgentError;
use addax_owner::replica::{Bdev, CallError, Disk, DiskInfo, Lvol, LvolRelatives, Reason, Subsystem};
use addax_space::DropRank;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use engine_app::rpc::RpcError;
use engine_reactor::Core;
use engine_reactor::driver::NANOS_PER_MS;
use engine_rpc::code;
use engine_rpc::lvol::{CreateClone, CreateSnapshot, SetDropRank, Space};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::disk::BLOCK_BYTES;
use crate::node::Node;
use crate::site::{self, Site};

/// Name of the lvstore of every machine.
pub(crate) const STORE: &str = "store";
/// Timeout for draining old sessions.
const DRAIN_MS: u64 = 10_000;

/// Returns the NQN of a replica's subsystem.
pub(crate) fn replica_nqn(replica: &str) -> String {
    format!("nqn.2026-11.io.addax:replica:{replica}")
}

/// Returns the name of the export through which a replica receives a snapshot.
pub(crate) fn copy_export(replica: &str) -> String {
    format!("{replica}-copy")
}

/// Classifies an error. Like SPDK, the `bdev_lvol_*` and `nvmf_*` methods give some reasons only in the message.
fn reason(error: &RpcError) -> Reason {
    match (error.code, error.message.as_str()) {
        (code::NO_DEVICE | code::NO_ENTRY, _) | (_, "No such device" | "No such file or directory") => Reason::NotFound,
        (_, message) if message.starts_with("Subsystem with NQN") && message.ends_with("not found") => Reason::NotFound,
        (code::EXISTS, _) | (_, "File exists") => Reason::Exists,
        (code::BUSY, _) | (_, "Device or resource busy") => Reason::Busy,
        (code::NO_SPACE, _) | (_, "No space left on device") => Reason::NoSpace,
        (code::NO_DATA, _) => Reason::Unreadable,
        _ => Reason::Rejected,
    }
}

fn elements(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn size_of_bdev(bdev: &Value) -> u64 {
    bdev["block_size"].as_u64().unwrap_or(0) * bdev["num_blocks"].as_u64().unwrap_or(0)
}

/// One opening of a machine's lvstore.
#[derive(Clone)]
pub(crate) struct Lvstore {
    pub(crate) core: Core,
    pub(crate) site: Rc<Site>,
    pub(crate) node: Rc<Node>,
    pub(crate) machine: usize,
    /// The [`crate::site::Process::run`] of the process that has loaded the lvstore.
    pub(crate) run: u64,
    pub(crate) boot_id: String,
    pub(crate) info: DiskInfo,
    /// The space that the disk may promise, in bytes.
    pub(crate) limit: i64,
}

impl Lvstore {
    /// Describes the lvstore that the process `run` has loaded. The caller sets the boot ID and the checksum state.
    pub(crate) async fn describe(
        core: &Core,
        site: &Rc<Site>,
        node: &Rc<Node>,
        machine: usize,
        run: u64,
    ) -> Result<Self, site::CallError> {
        let stores = site.call(core, machine, "bdev_lvol_get_lvstores", json!({ "lvs_name": STORE })).await?;
        let cluster_bytes = stores[0]["cluster_size"].as_u64().unwrap_or(0);
        let capacity = stores[0]["total_data_clusters"].as_u64().unwrap_or(0) * cluster_bytes;
        let info = DiskInfo {
            store: serde_json::from_value(stores[0]["uuid"].clone()).unwrap_or_default(),
            opening: Uuid::nil(),
            cluster_bytes,
            block_bytes: BLOCK_BYTES as u32,
            had_checksums: false,
            can_drop: true,
        };
        Ok(Self {
            core: core.clone(),
            site: Rc::clone(site),
            node: Rc::clone(node),
            machine,
            run,
            boot_id: String::new(),
            info,
            limit: addax_space::limit(capacity as i64, 0, 0, 100),
        })
    }

    /// Lists the lvols for the ledger.
    pub(crate) async fn space(&self) -> Result<Vec<addax_space::Lvol>, CallError> {
        let spaces: Vec<Space> = self.call("addax_lvol_get_space", json!({ "uuid": self.info.store })).await?;
        let lvol = |space: Space| addax_space::Lvol {
            name: space.name,
            parent: space.parent,
            allocated: space.allocated as i64,
            held: space.held as i64,
            exclusive: space.exclusive as i64,
            metadata: space.metadata as i64,
            is_droppable: space.is_droppable,
        };
        Ok(spaces.into_iter().map(lvol).collect())
    }

    /// Whether the process that has loaded the lvstore is still running.
    pub(crate) fn is_running(&self) -> bool {
        self.site.process(self.machine).is_some_and(|process| process.run == self.run)
    }

    pub(crate) async fn call<T: DeserializeOwned>(&self, method: &str, params: Value) -> Result<T, CallError> {
        self.node.crash_point().await;
        let response =
            if self.is_running() { self.site.request(&self.core, self.machine, method, params).await } else { None };
        self.node.crash_point().await;
        match response {
            Some(Ok(value)) => Ok(serde_json::from_value(value).unwrap_or_else(|error| panic!("{method}: {error}"))),
            Some(Err(error)) => Err(CallError {
                reason: reason(&error),
                error: AgentError::Internal(format!("{method}: {}", error.message)),
            }),
            None => Err(CallError {
                reason: Reason::Unknown,
                error: AgentError::Unavailable(format!("{method}: no response from the data plane")),
            }),
        }
    }

    /// Calls a method whose result does not matter.
    pub(crate) async fn perform(&self, method: &str, params: Value) -> Result<(), CallError> {
        self.call::<Value>(method, params).await.map(drop)
    }

    /// Calls a method for an object that may not exist.
    async fn find(&self, method: &str, params: Value) -> Result<Option<Value>, CallError> {
        match self.call(method, params).await {
            Err(error) if error.reason == Reason::NotFound => Ok(None),
            result => result.map(Some),
        }
    }
}

impl Disk for Lvstore {
    type Keys = ();

    fn info(&self) -> DiskInfo {
        self.info
    }

    fn lvol_alias(&self, name: &str) -> String {
        format!("{STORE}/{name}")
    }

    async fn lvols(&self) -> Result<Vec<Lvol>, CallError> {
        let mut lvols: Vec<Lvol> = self.call("bdev_lvol_get_lvols", Value::Null).await?;
        lvols.retain(|lvol| lvol.lvs.uuid == self.info.store);
        Ok(lvols)
    }

    async fn find_bdev(&self, lvol: &str) -> Result<Option<Bdev>, CallError> {
        let found = self.find("bdev_get_bdevs", json!({ "name": lvol })).await?;
        Ok(found.map(|bdevs| Bdev { uuid: text(&bdevs[0]["uuid"]), size: size_of_bdev(&bdevs[0]) }))
    }

    async fn relatives_of(&self, lvol: &str) -> Result<LvolRelatives, CallError> {
        let bdevs: Value = self.call("bdev_get_bdevs", json!({ "name": lvol })).await?;
        let relatives = serde_json::from_value(bdevs[0]["driver_specific"]["lvol"].clone()).unwrap_or_default();
        Ok(LvolRelatives { size: size_of_bdev(&bdevs[0]), ..relatives })
    }

    async fn create_lvol(&self, name: &str, size_mib: u64) -> Result<Uuid, CallError> {
        let lvol = json!({ "lvs_name": STORE, "lvol_name": name, "size_in_mib": size_mib, "thin_provision": true });
        self.call("bdev_lvol_create", lvol).await
    }

    async fn snapshot_lvol(&self, lvol: &str, name: &str, rank: Option<DropRank>) -> Result<Uuid, CallError> {
        let snapshot = CreateSnapshot {
            lvol_name: lvol.to_owned(),
            snapshot_name: name.to_owned(),
            addax_drop_rank: rank.map(|rank| rank as u8),
        };
        self.call("bdev_lvol_snapshot", json!(snapshot)).await
    }

    async fn clone_lvol(&self, snapshot: &str, name: &str, rank: Option<DropRank>) -> Result<Uuid, CallError> {
        let clone = CreateClone {
            snapshot_name: snapshot.to_owned(),
            clone_name: name.to_owned(),
            addax_drop_rank: rank.map(|rank| rank as u8),
        };
        self.call("bdev_lvol_clone", json!(clone)).await
    }

    async fn set_drop_rank(&self, lvol: &str, rank: Option<DropRank>) -> Result<(), CallError> {
        let change = SetDropRank { lvol_name: lvol.to_owned(), rank: rank.map(|rank| rank as u8) };
        self.perform("addax_lvol_set_drop_rank", json!(change)).await
    }

    async fn resize_lvol(&self, lvol: &str, size_mib: u64) -> Result<(), CallError> {
        self.perform("bdev_lvol_resize", json!({ "name": lvol, "size_in_mib": size_mib })).await
    }

    async fn delete_lvol(&self, lvol: &str) -> Result<(), CallError> {
        self.find("bdev_lvol_delete", json!({ "name": lvol })).await.map(drop)
    }

    async fn prepare_delete(&self, lvol: &str, first: u64, max: u64) -> Result<Option<u64>, CallError> {
        let batch = json!({ "lvol_name": lvol, "first_cluster": first, "max_clusters": max });
        Ok(self.call::<Value>("addax_lvol_prepare_delete", batch).await?["next_cluster"].as_u64())
    }

    async fn abandon(&self, lvol: &str) -> Result<(), CallError> {
        self.perform("addax_lvol_abandon", json!({ "lvol_name": lvol })).await
    }

    async fn disable_checksums(&self, lvol: &Uuid) -> Result<(), CallError> {
        self.find("addax_lvol_set_checksums", json!({ "name": lvol, "enabled": false })).await.map(drop)
    }

    async fn preallocate(&self, lvol: &Uuid, bytes: u64) -> Result<(), CallError> {
        self.perform("addax_lvol_preallocate", json!({ "name": lvol, "bytes": bytes })).await
    }

    async fn label(&self, lvol: &Uuid) -> Result<String, CallError> {
        self.call("addax_lvol_get_label", json!({ "lvol_name": lvol })).await
    }

    async fn set_label(&self, lvol: &Uuid, label: &str) -> Result<(), CallError> {
        self.perform("addax_lvol_set_label", json!({ "lvol_name": lvol, "label": label })).await?;
        self.node.written_label.replace(Some(label.to_owned()));
        Ok(())
    }

    async fn read_metadata(&self, lvol: &Uuid, blocks: u32) -> Result<Vec<u8>, CallError> {
        let read = json!({ "bdev_name": lvol, "block": 0, "blocks": blocks });
        let read: Value = self.call("addax_mirror_read_metadata", read).await?;
        Ok(BASE64.decode(text(&read["data"])).unwrap_or_default())
    }

    async fn write_count(&self, lvol: &Uuid) -> Result<u64, CallError> {
        let statistics: Value = self.call("bdev_get_iostat", json!({ "names": [lvol] })).await?;
        Ok(["num_write_ops", "num_unmap_ops"].iter().filter_map(|name| statistics["bdevs"][0][name].as_u64()).sum())
    }

    async fn find_export(&self, replica: &str, _: SocketAddr) -> Result<Option<Subsystem>, CallError> {
        let found = self.find("nvmf_get_subsystems", json!({ "nqn": replica_nqn(replica) })).await?;
        let namespace = |one: &Value| (one["nsid"].as_u64().unwrap_or(0) as u32, text(&one["bdev_name"]));
        Ok(found.map(|list| Subsystem {
            hosts: elements(&list[0]["hosts"]).map(|host| text(&host["nqn"])).collect(),
            namespaces: elements(&list[0]["namespaces"]).map(namespace).collect(),
            is_listening: elements(&list[0]["listen_addresses"]).next().is_some(),
        }))
    }

    async fn create_export(&self, replica: &str, _: &Uuid, max_namespaces: u32) -> Result<(), CallError> {
        let new = json!({ "nqn": replica_nqn(replica), "serial_number": replica, "max_namespaces": max_namespaces });
        self.perform("nvmf_create_subsystem", new).await
    }

    async fn add_namespace(&self, replica: &str, nsid: u32, lvol: &Uuid, uuid: Uuid) -> Result<(), CallError> {
        let nguid = uuid.simple().to_string().to_uppercase();
        let namespace = json!({ "nsid": nsid, "bdev_name": lvol, "uuid": uuid, "nguid": nguid });
        self.perform("nvmf_subsystem_add_ns", json!({ "nqn": replica_nqn(replica), "namespace": namespace })).await
    }

    async fn add_listener(&self, replica: &str, address: SocketAddr) -> Result<(), CallError> {
        let listen = json!({ "trtype": "TCP", "adrfam": "IPv4",
            "traddr": address.ip().to_string(), "trsvcid": address.port().to_string() });
        let listener = json!({ "nqn": replica_nqn(replica), "listen_address": listen });
        self.perform("nvmf_subsystem_add_listener", listener).await
    }

    async fn add_host(&self, replica: &str, host: &str, (): &()) -> Result<(), AgentError> {
        Ok(self.perform("nvmf_subsystem_add_host", json!({ "nqn": replica_nqn(replica), "host": host })).await?)
    }

    async fn drain(&self, replica: &str, hosts: BTreeSet<String>, keep: Option<&str>) -> Result<(), AgentError> {
        let nqn = replica_nqn(replica);
        for host in hosts.iter().filter(|host| Some(host.as_str()) != keep) {
            let host = json!({ "nqn": nqn, "host": host, "timeout_ms": DRAIN_MS });
            self.perform("nvmf_subsystem_remove_host", host).await?;
        }
        // An agent that has crashed may have left a removal unfinished.
        loop {
            let mut is_drained = true;
            for method in ["nvmf_subsystem_get_controllers", "nvmf_subsystem_get_qpairs"] {
                let sessions: Value = self.call(method, json!({ "nqn": nqn })).await?;
                is_drained &= elements(&sessions).all(|session| keep.is_some_and(|host| session["hostnqn"] == host));
            }
            if is_drained {
                return Ok(());
            }
            self.core.sleep(20 * NANOS_PER_MS).await;
        }
    }

    async fn idle_ns(&self, replica: &str) -> Result<u64, CallError> {
        self.call("addax_nvmf_get_idle_ns", json!({ "nqn": replica_nqn(replica) })).await
    }

    async fn delete_export(&self, replica: &str) -> Result<(), CallError> {
        self.find("nvmf_delete_subsystem", json!({ "nqn": replica_nqn(replica) })).await.map(drop)
    }

    async fn delete_copy_export(&self, replica: &str) -> Result<(), CallError> {
        self.delete_export(&copy_export(replica)).await
    }
}
