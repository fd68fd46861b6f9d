//! Typed wrappers for the SPDK RPC methods that the agent uses.
//!
//! Each function is named after its method. Parameters and results follow SPDK's formats, so SPDK's target and
//! Addax's are controlled in the same way.
//!
//! *Invariants.* The `find_*` functions return `None` for a missing object, hiding SPDK's error messages, which differ
//! between method families.
//!
//! *Failures.* [`RpcError`]. This module never retries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use addax_api::access::Transport;
use engine_rpc::request::Name;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::lvol::ignore_not_found;
use super::{CALL_DEADLINE, Client, RpcError, code};

/// Margin added to a timeout that the data plane enforces, so that its own response arrives first.
const SLACK: Duration = Duration::from_secs(2);

/// DH groups for connections to replicas. Only the null group is allowed, because a DH exchange protects weak keys
/// against guessing, and replica keys are random. An exchange would cost 0.1 s per queue while host I/O waits.
const LEG_GROUPS: [&str; 1] = ["null"];

/// Deadline of initializing a data plane's subsystems.
const START_DEADLINE: Duration = Duration::from_secs(30);

/// A block device.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Bdev {
    /// Its name.
    pub name: String,
    /// Its kind.
    pub product_name: String,
    /// Block size in bytes.
    pub block_size: u32,
    /// Blocks.
    pub num_blocks: u64,
    /// Its UUID.
    #[serde(default)]
    pub uuid: String,
}

impl Bdev {
    /// Its size in bytes.
    pub fn size(&self) -> u64 {
        self.num_blocks.saturating_mul(u64::from(self.block_size))
    }
}

/// An address where a subsystem listens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listener {
    /// Transport: `TCP` or `RDMA`.
    pub trtype: String,
    /// Address family: `IPv4` or `IPv6`.
    pub adrfam: String,
    /// IP address.
    pub traddr: String,
    /// Port.
    pub trsvcid: String,
}

impl Listener {
    /// An NVMe/TCP listener.
    pub fn tcp(address: std::net::SocketAddr) -> Self {
        Self::new(Transport::Tcp, address)
    }

    /// A listener of any transport.
    pub fn new(transport: Transport, address: std::net::SocketAddr) -> Self {
        Self {
            trtype: transport.as_str().to_ascii_uppercase(),
            adrfam: if address.is_ipv4() { "IPv4" } else { "IPv6" }.to_owned(),
            traddr: address.ip().to_string(),
            trsvcid: address.port().to_string(),
        }
    }

    fn is_same(&self, other: &Self) -> bool {
        self.trtype.eq_ignore_ascii_case(&other.trtype) && self.traddr == other.traddr && self.trsvcid == other.trsvcid
    }
}

/// A namespace of a subsystem.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Namespace {
    /// Its number.
    pub nsid: u32,
    /// The device behind it.
    pub bdev_name: String,
    /// Its UUID.
    #[serde(default)]
    pub uuid: String,
}

/// ANA state of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum AnaState {
    /// Hosts should use the path.
    Optimized,
    /// Hosts use other paths, or queue their commands until this one is accessible again.
    Inaccessible,
}

/// Parameters of a new subsystem.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewSubsystem<'a> {
    /// Its NQN.
    pub nqn: &'a str,
    /// Serial number, the same on every path.
    pub serial: &'a str,
    /// Model, the same on every path.
    pub model: &'a str,
    /// Highest namespace ID.
    pub max_namespaces: u32,
    /// Controller ID range of a multipath subsystem, which reports ANA states. `None` for a single-path subsystem.
    pub path: Option<std::ops::RangeInclusive<u16>>,
}

/// A host's entry in an allow-list.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
struct HostEntry {
    nqn: String,
    dhchap_key: Option<String>,
}

/// A subsystem.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Subsystem {
    /// Its NQN.
    pub nqn: String,
    /// Whether the allow-list is ignored.
    #[serde(default)]
    pub allow_any_host: bool,
    #[serde(default)]
    hosts: Vec<HostEntry>,
    /// Where it listens.
    #[serde(default)]
    pub listen_addresses: Vec<Listener>,
    /// Its namespaces.
    #[serde(default)]
    pub namespaces: Vec<Namespace>,
}

impl Subsystem {
    /// The NQNs of the hosts that may connect.
    pub fn hosts(&self) -> BTreeSet<String> {
        self.hosts.iter().map(|host| host.nqn.clone()).collect()
    }

    /// The NQNs of the hosts that may connect without DH-HMAC-CHAP.
    pub fn hosts_without_key(&self) -> Vec<String> {
        self.hosts.iter().filter(|host| host.dhchap_key.is_none()).map(|host| host.nqn.clone()).collect()
    }

    /// Whether it listens there.
    pub fn listens(&self, listener: &Listener) -> bool {
        self.listen_addresses.iter().any(|known| known.is_same(listener))
    }
}

/// A session of a host with a subsystem.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Controller {
    /// Its number.
    #[serde(default)]
    pub cntlid: u32,
    /// The host.
    #[serde(default)]
    pub hostnqn: String,
}

/// How to attach a remote namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct AttachParams {
    /// Name of the controller; its devices are `<name>n<nsid>`.
    pub name: String,
    /// Transport: `tcp`.
    pub trtype: String,
    /// Address family: `ipv4` or `ipv6`.
    pub adrfam: String,
    /// IP address.
    pub traddr: String,
    /// Port.
    pub trsvcid: String,
    /// Subsystem.
    pub subnqn: String,
    /// Host NQN to connect as.
    pub hostnqn: String,
    /// Seconds until a lost controller is deleted. -1 means never, and 0 means immediately.
    pub ctrlr_loss_timeout_sec: i32,
    /// Seconds between attempts to reconnect.
    pub reconnect_delay_sec: u32,
    /// Seconds until I/O fails while the connection is lost. With 0, I/O waits until the controller is deleted.
    pub fast_io_fail_timeout_sec: u32,
    /// Fail the I/O of a lost connection immediately and never replay it.
    #[serde(skip_serializing_if = "is_false")]
    pub addax_no_replay: bool,
    /// Whether NVMe/TCP data digests protect the payload.
    pub ddgst: bool,
}

fn is_false(value: &bool) -> bool {
    !value
}

#[derive(Deserialize)]
struct Version {
    version: String,
}

impl Client {
    /// The names of all methods.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn rpc_get_methods(&self) -> Result<BTreeSet<String>, RpcError> {
        self.call_as("rpc_get_methods", Value::Null, CALL_DEADLINE).await
    }

    /// Returns the methods that can be called in the current phase.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn rpc_get_current_methods(&self) -> Result<BTreeSet<String>, RpcError> {
        self.call_as("rpc_get_methods", json!({"current": true}), CALL_DEADLINE).await
    }

    /// Sets the options that the bundled data plane needs before it starts.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn set_own_options(&self) -> Result<(), RpcError> {
        self.call("bdev_nvme_set_options", json!({"dhchap_dhgroups": LEG_GROUPS}), CALL_DEADLINE).await.map(drop)
    }

    /// Resets a controller, which replaces its session with a new one.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_nvme_reset_controller(&self, name: &str) -> Result<(), RpcError> {
        self.call("bdev_nvme_reset_controller", json!({"name": name}), CALL_DEADLINE).await.map(drop)
    }

    /// Ends the startup phase, in which options are set, and waits for the runtime phase.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn framework_start_init(&self) -> Result<(), RpcError> {
        self.call("framework_start_init", Value::Null, START_DEADLINE).await.map(drop)
    }

    /// Returns the version string. The supervisor uses this call as a liveness probe.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn spdk_get_version(&self, deadline: Duration) -> Result<String, RpcError> {
        let version: Version = self.call_as("spdk_get_version", Value::Null, deadline).await?;
        Ok(version.version)
    }

    /// Waits until the data plane has reached its runtime phase.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn framework_wait_init(&self) -> Result<(), RpcError> {
        self.call("framework_wait_init", Value::Null, CALL_DEADLINE).await.map(drop)
    }

    /// Shuts the data plane down gracefully.
    ///
    /// # Errors
    /// See [`RpcError`]. A connection that closes without a response is not an error.
    pub async fn spdk_kill_instance(&self, signal: &str) -> Result<(), RpcError> {
        match self.call("spdk_kill_instance", json!({"sig_name": signal}), CALL_DEADLINE).await {
            Ok(_) | Err(RpcError::Disconnected { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Makes sure that there is a TCP transport.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn ensure_tcp_transport(&self) -> Result<(), RpcError> {
        self.ensure_transport("TCP", json!({"in_capsule_data_size": engine_rpc::nvme::IN_CAPSULE_BYTES})).await
    }

    /// Makes sure that the SPDK inside `addax-spdk` has a transport.
    pub(crate) async fn ensure_host_transport(&self, transport: Transport) -> Result<(), RpcError> {
        // By default, the first transport caches so many buffers that a second one cannot start.
        let mut options = json!({"iobuf_small_cache_size": 32, "iobuf_large_cache_size": 8});
        if transport == Transport::Rdma {
            options["max_srq_depth"] = 1024.into();
        } else {
            options["in_capsule_data_size"] = engine_rpc::nvme::IN_CAPSULE_BYTES.into();
            // SPDK preallocates that much for every entry of every queue, from a heap of fixed size.
            options["max_io_qpairs_per_ctrlr"] = 2.into();
        }
        self.ensure_transport(transport.as_str(), options).await
    }

    async fn ensure_transport(&self, name: &str, mut options: Value) -> Result<(), RpcError> {
        let transports: Vec<Value> = self.call_as("nvmf_get_transports", Value::Null, CALL_DEADLINE).await?;
        if transports.iter().filter_map(|found| found["trtype"].as_str()).any(|found| found.eq_ignore_ascii_case(name))
        {
            return Ok(());
        }
        options["trtype"] = name.into();
        self.call("nvmf_create_transport", options, CALL_DEADLINE).await.map(drop)
    }

    /// Registers a bdev of `addax-spdk` with its SPDK as `name`. `source` defaults to the bdev of that name.
    pub(crate) async fn addax_spdk_export_bdev(&self, name: &str, source: Option<&str>) -> Result<(), RpcError> {
        let params = engine_rpc::bdev::Export { name: name.to_owned(), source: source.map(str::to_owned) };
        self.call("addax_spdk_export_bdev", json!(params), CALL_DEADLINE).await.map(drop)
    }

    /// Undoes [`Self::addax_spdk_export_bdev`], if the bdev is exported. Its subsystem must have been deleted.
    pub(crate) async fn addax_spdk_unexport_bdev(&self, name: &str) -> Result<(), RpcError> {
        let params = json!(Name { name: name.to_owned() });
        ignore_not_found(self.call("addax_spdk_unexport_bdev", params, CALL_DEADLINE).await)
    }

    /// Returns the named bdev, if it exists.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn find_bdev(&self, name: &str) -> Result<Option<Bdev>, RpcError> {
        let found: Result<Vec<Bdev>, _> = self.call_as("bdev_get_bdevs", json!({"name": name}), CALL_DEADLINE).await;
        match found {
            Ok(list) => Ok(list.into_iter().next()),
            Err(error) if error.code() == Some(code::NO_DEVICE) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the number of completed commands that may have changed the data of a bdev, including all failed ones.
    /// Addax's data plane counts Write Zeroes as an unmap.
    pub(crate) async fn bdev_write_count(&self, name: &str) -> Result<u64, RpcError> {
        #[derive(Deserialize)]
        struct Counters {
            num_write_ops: u64,
            num_unmap_ops: u64,
            io_error: BTreeMap<String, u64>,
        }
        #[derive(Deserialize)]
        struct Statistics {
            bdevs: [Counters; 1],
        }
        let statistics: Statistics = self.call_as("bdev_get_iostat", json!({"names": [name]}), CALL_DEADLINE).await?;
        let [counters] = statistics.bdevs;
        Ok(counters.num_write_ops + counters.num_unmap_ops + counters.io_error.values().sum::<u64>())
    }

    /// Returns the size of every bdev in bytes, by name.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_sizes(&self) -> Result<BTreeMap<String, u64>, RpcError> {
        let all: Vec<Bdev> = self.call_as("bdev_get_bdevs", Value::Null, CALL_DEADLINE).await?;
        Ok(all.into_iter().map(|bdev| (bdev.name.clone(), bdev.size())).collect())
    }

    /// Returns the subsystem with that NQN, if it exists.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn find_subsystem(&self, nqn: &str) -> Result<Option<Subsystem>, RpcError> {
        let found: Result<Vec<Subsystem>, _> =
            self.call_as("nvmf_get_subsystems", json!({"nqn": nqn}), CALL_DEADLINE).await;
        match found {
            Ok(list) => Ok(list.into_iter().next()),
            Err(error) if error.is_missing_subsystem(nqn) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// All subsystems.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn nvmf_get_subsystems(&self) -> Result<Vec<Subsystem>, RpcError> {
        self.call_as("nvmf_get_subsystems", Value::Null, CALL_DEADLINE).await
    }

    /// Creates a subsystem with an empty allow-list.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn nvmf_create_subsystem(&self, new: &NewSubsystem<'_>) -> Result<(), RpcError> {
        let mut params = json!({"nqn": new.nqn, "serial_number": new.serial, "model_number": new.model,
            "allow_any_host": false, "max_namespaces": new.max_namespaces});
        if let Some(numbers) = &new.path {
            params["ana_reporting"] = json!(true);
            params["min_cntlid"] = json!(numbers.start());
            params["max_cntlid"] = json!(numbers.end());
        }
        self.call("nvmf_create_subsystem", params, CALL_DEADLINE).await.map(drop)
    }

    /// Deletes a subsystem and its sessions, if it exists.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn nvmf_delete_subsystem(&self, nqn: &str) -> Result<(), RpcError> {
        match self.call("nvmf_delete_subsystem", json!({"nqn": nqn}), CALL_DEADLINE).await {
            Err(error) if !error.is_missing_subsystem(nqn) => Err(error),
            _ => Ok(()),
        }
    }

    /// Adds a bdev as a namespace. `uuid` must differ from the bdev's UUID; otherwise, the exporting process could not
    /// attach the namespace itself.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn nvmf_subsystem_add_ns(
        &self,
        nqn: &str,
        nsid: u32,
        bdev: &str,
        uuid: uuid::Uuid,
    ) -> Result<(), RpcError> {
        let nguid = uuid.simple().to_string().to_ascii_uppercase();
        let params = json!({"nqn": nqn, "namespace": {"nsid": nsid, "bdev_name": bdev,
            "uuid": uuid.to_string(), "nguid": nguid}});
        self.call("nvmf_subsystem_add_ns", params, CALL_DEADLINE).await.map(drop)
    }

    /// Opens a listener for a subsystem.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn nvmf_subsystem_add_listener(&self, nqn: &str, listener: &Listener) -> Result<(), RpcError> {
        let params = json!({"nqn": nqn, "listen_address": listener});
        self.call("nvmf_subsystem_add_listener", params, CALL_DEADLINE).await.map(drop)
    }

    /// Sets the ANA state of a subsystem's listener.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn nvmf_subsystem_listener_set_ana_state(
        &self,
        nqn: &str,
        listener: &Listener,
        state: AnaState,
    ) -> Result<(), RpcError> {
        let params = json!({"nqn": nqn, "listen_address": listener, "ana_state": state});
        self.call("nvmf_subsystem_listener_set_ana_state", params, CALL_DEADLINE).await.map(drop)
    }

    /// Removes a host from the allow-list and waits up to `drain` for its sessions to drain.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn nvmf_subsystem_remove_host(&self, nqn: &str, host: &str, drain: Duration) -> Result<(), RpcError> {
        let timeout_ms = u64::try_from(drain.as_millis()).unwrap_or(u64::MAX);
        let params = json!({"nqn": nqn, "host": host, "timeout_ms": timeout_ms});
        self.call("nvmf_subsystem_remove_host", params, drain + SLACK).await.map(drop)
    }

    /// The sessions of a subsystem.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn nvmf_subsystem_get_controllers(&self, nqn: &str) -> Result<Vec<Controller>, RpcError> {
        self.call_as("nvmf_subsystem_get_controllers", json!({"nqn": nqn}), CALL_DEADLINE).await
    }

    /// The hosts of all queue pairs of a subsystem, admin queues included.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn nvmf_subsystem_qpair_hosts(&self, nqn: &str) -> Result<Vec<String>, RpcError> {
        let qpairs: Vec<Controller> =
            self.call_as("nvmf_subsystem_get_qpairs", json!({"nqn": nqn}), CALL_DEADLINE).await?;
        Ok(qpairs.into_iter().map(|qpair| qpair.hostnqn).collect())
    }

    /// Closes a connection to a remote subsystem, if it exists.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn bdev_nvme_detach_controller(&self, name: &str) -> Result<(), RpcError> {
        ignore_not_found(self.call("bdev_nvme_detach_controller", json!({"name": name}), CALL_DEADLINE).await)
    }

    /// Returns whether a controller has lost all paths to its target. Returns false if it is not attached.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn nvme_controller_is_lost(&self, name: &str) -> Result<bool, RpcError> {
        let all: Vec<Value> = self.call_as("bdev_nvme_get_controllers", Value::Null, CALL_DEADLINE).await?;
        let found = all.iter().find(|entry| entry["name"] == *name).and_then(|entry| entry["ctrlrs"].as_array());
        let is_lost = |path: &Value| path["state"].as_str().is_some_and(|state| state != "enabled");
        Ok(found.is_some_and(|paths| !paths.is_empty() && paths.iter().all(is_lost)))
    }

    /// The names of all attached controllers.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn nvme_controller_names(&self) -> Result<Arc<BTreeSet<String>>, RpcError> {
        let look = async || {
            let all: Vec<Value> = self.call_as("bdev_nvme_get_controllers", Value::Null, CALL_DEADLINE).await?;
            Ok(all.iter().filter_map(|entry| entry["name"].as_str().map(str::to_owned)).collect())
        };
        self.looks.controllers.get(look).await
    }
}
