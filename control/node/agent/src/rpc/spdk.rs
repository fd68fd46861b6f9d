//! Typed wrappers for the SPDK RPC methods that the agent uses.
//!
//! *Invariants.* The `find_*` functions return `None` for a missing object, hiding SPDK's error messages, which differ
//! between method families.
//!
//! *Failures.* [`RpcError`]. This module never retries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use addax_api::access::Transport;
use engine_rpc::bdev::Export;
use engine_rpc::method;
use engine_rpc::nvme::IN_CAPSULE_BYTES;
use engine_rpc::request::Name;
use engine_rpc::spdk::{
    self, AddNamespace, AnaState, Bdev, Controller, ControllerPath, CreateSubsystem, GetIostat, InitiatorOptions,
    Listener, NewNamespace, Nqn, RemoveHost, SetListener, Subsystem,
};

use super::{Client, RpcError, code, ignore_not_found, millis};

/// Margin added to a timeout that the data plane enforces, so that its own response arrives first.
const SLACK: Duration = Duration::from_secs(2);

/// DH groups for connections to replicas. Only the null group is allowed, because a DH exchange protects weak keys
/// against guessing, and replica keys are random. An exchange would cost 0.1 s per queue while host I/O waits.
const LEG_GROUPS: [&str; 1] = ["null"];

/// Deadline of initializing a data plane's subsystems.
const START_DEADLINE: Duration = Duration::from_secs(30);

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

impl Client {
    /// Sets the options that the bundled data plane needs before it starts.
    pub async fn set_own_options(&self) -> Result<(), RpcError> {
        self.request(method::bdev_nvme_set_options, &InitiatorOptions { dhchap_dhgroups: &LEG_GROUPS }).await
    }

    /// Ends the startup phase, in which options are set, and waits for the runtime phase.
    pub async fn framework_start_init(&self) -> Result<(), RpcError> {
        self.request_within(method::framework_start_init, &(), START_DEADLINE).await
    }

    /// Makes sure that there is a TCP transport.
    pub async fn ensure_tcp_transport(&self) -> Result<(), RpcError> {
        let options = spdk::Transport { in_capsule_data_size: Some(IN_CAPSULE_BYTES), ..Default::default() };
        self.ensure_transport("TCP", options).await
    }

    /// Makes sure that the SPDK inside `addax-spdk` has a transport.
    pub(crate) async fn ensure_host_transport(&self, transport: Transport) -> Result<(), RpcError> {
        // By default, the first transport caches so many buffers that a second one cannot start.
        let mut options =
            spdk::Transport { iobuf_small_cache_size: Some(32), iobuf_large_cache_size: Some(8), ..Default::default() };
        if transport == Transport::Rdma {
            options.max_srq_depth = Some(1024);
        } else {
            options.in_capsule_data_size = Some(IN_CAPSULE_BYTES);
            // SPDK preallocates that much for every entry of every queue, from a heap of fixed size.
            options.max_io_qpairs_per_ctrlr = Some(2);
        }
        self.ensure_transport(transport.as_str(), options).await
    }

    async fn ensure_transport(&self, name: &str, options: spdk::Transport) -> Result<(), RpcError> {
        let transports = self.request(method::nvmf_get_transports, &()).await?;
        if transports.iter().any(|found| found.trtype.eq_ignore_ascii_case(name)) {
            return Ok(());
        }
        self.request(method::nvmf_create_transport, &spdk::Transport { trtype: name.to_owned(), ..options }).await
    }

    /// Registers a bdev of `addax-spdk` with its SPDK as `name`. `source` defaults to the bdev of that name.
    pub(crate) async fn addax_spdk_export_bdev(&self, name: &str, source: Option<&str>) -> Result<(), RpcError> {
        let params = Export { name: name.to_owned(), source: source.map(str::to_owned) };
        self.request(method::addax_spdk_export_bdev, &params).await
    }

    /// Undoes [`Self::addax_spdk_export_bdev`], if the bdev is exported. Its subsystem must have been deleted.
    pub(crate) async fn addax_spdk_unexport_bdev(&self, name: &str) -> Result<(), RpcError> {
        ignore_not_found(self.request(method::addax_spdk_unexport_bdev, &Name::new(name)).await)
    }

    /// Returns the named bdev, if it exists.
    pub async fn find_bdev(&self, name: &str) -> Result<Option<Bdev>, RpcError> {
        match self.request(method::bdev_get_bdevs, &Some(Name::new(name))).await {
            Ok(list) => Ok(list.into_iter().next()),
            Err(error) if error.code() == Some(code::NO_DEVICE) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the number of completed commands that may have changed the data of a bdev, including all failed ones.
    /// Addax's data plane counts Write Zeroes as an unmap.
    pub(crate) async fn bdev_write_count(&self, name: &str) -> Result<u64, RpcError> {
        let [counters] = self.request(method::bdev_get_iostat, &GetIostat { names: [name.to_owned()] }).await?.bdevs;
        Ok(counters.num_write_ops + counters.num_unmap_ops + counters.io_error.values().sum::<u64>())
    }

    /// Returns the size of every bdev in bytes, by name.
    pub async fn bdev_sizes(&self) -> Result<BTreeMap<String, u64>, RpcError> {
        let all = self.request(method::bdev_get_bdevs, &None).await?;
        Ok(all.into_iter().map(|bdev| (bdev.name.clone(), bdev.size())).collect())
    }

    /// Returns the subsystem with that NQN, if it exists.
    pub async fn find_subsystem(&self, nqn: &str) -> Result<Option<Subsystem>, RpcError> {
        match self.request(method::nvmf_get_subsystems, &Some(Nqn { nqn: nqn.to_owned() })).await {
            Ok(list) => Ok(list.into_iter().next()),
            Err(error) if error.is_missing_subsystem(nqn) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Creates a subsystem with an empty allow-list.
    pub async fn nvmf_create_subsystem(&self, new: &NewSubsystem<'_>) -> Result<(), RpcError> {
        let params = CreateSubsystem {
            nqn: new.nqn.to_owned(),
            serial_number: new.serial.to_owned(),
            model_number: new.model.to_owned(),
            allow_any_host: false,
            max_namespaces: new.max_namespaces,
            ana_reporting: new.path.is_some(),
            min_cntlid: new.path.as_ref().map(|ids| *ids.start()),
            max_cntlid: new.path.as_ref().map(|ids| *ids.end()),
        };
        self.request(method::nvmf_create_subsystem, &params).await
    }

    /// Deletes a subsystem and its sessions, if it exists.
    pub async fn nvmf_delete_subsystem(&self, nqn: &str) -> Result<(), RpcError> {
        match self.request(method::nvmf_delete_subsystem, &Nqn { nqn: nqn.to_owned() }).await {
            Err(error) if !error.is_missing_subsystem(nqn) => Err(error),
            _ => Ok(()),
        }
    }

    /// Adds a bdev as a namespace. `uuid` must differ from the bdev's UUID; otherwise, the exporting process could not
    /// attach the namespace itself.
    pub async fn nvmf_subsystem_add_ns(
        &self,
        nqn: &str,
        nsid: u32,
        bdev: &str,
        uuid: uuid::Uuid,
    ) -> Result<(), RpcError> {
        let nguid = uuid.simple().to_string().to_ascii_uppercase();
        let namespace = NewNamespace { nsid, bdev_name: bdev.to_owned(), uuid, nguid };
        let params = AddNamespace { nqn: nqn.to_owned(), namespace };
        self.request(method::nvmf_subsystem_add_ns.without_result(), &params).await
    }

    /// Opens a listener for a subsystem.
    pub async fn nvmf_subsystem_add_listener(&self, nqn: &str, listener: &Listener) -> Result<(), RpcError> {
        let params = SetListener { nqn: nqn.to_owned(), listen_address: listener.clone(), ana_state: None };
        self.request(method::nvmf_subsystem_add_listener, &params).await
    }

    /// Sets the ANA state of a subsystem's listener.
    pub async fn nvmf_subsystem_listener_set_ana_state(
        &self,
        nqn: &str,
        listener: &Listener,
        state: AnaState,
    ) -> Result<(), RpcError> {
        let params = SetListener { nqn: nqn.to_owned(), listen_address: listener.clone(), ana_state: Some(state) };
        self.request(method::nvmf_subsystem_listener_set_ana_state, &params).await
    }

    /// Removes a host from the allow-list and waits up to `drain` for its sessions to drain.
    pub async fn nvmf_subsystem_remove_host(&self, nqn: &str, host: &str, drain: Duration) -> Result<(), RpcError> {
        let params = RemoveHost { nqn: nqn.to_owned(), host: host.to_owned(), timeout_ms: millis(drain) };
        self.request_within(method::nvmf_subsystem_remove_host, &params, drain + SLACK).await
    }

    /// The sessions of a subsystem.
    pub async fn nvmf_subsystem_get_controllers(&self, nqn: &str) -> Result<Vec<Controller>, RpcError> {
        self.request(method::nvmf_subsystem_get_controllers, &Nqn { nqn: nqn.to_owned() }).await
    }

    /// The hosts of all queue pairs of a subsystem, admin queues included.
    pub async fn nvmf_subsystem_qpair_hosts(&self, nqn: &str) -> Result<Vec<String>, RpcError> {
        let qpairs = self.request(method::nvmf_subsystem_get_qpairs, &Nqn { nqn: nqn.to_owned() }).await?;
        Ok(qpairs.into_iter().map(|qpair| qpair.hostnqn).collect())
    }

    /// Closes a connection to a remote subsystem, if it exists.
    pub async fn bdev_nvme_detach_controller(&self, name: &str) -> Result<(), RpcError> {
        ignore_not_found(self.request(method::bdev_nvme_detach_controller, &Name::new(name)).await)
    }

    /// Returns whether a controller has lost all paths to its target. Returns false if it is not attached.
    pub async fn nvme_controller_is_lost(&self, name: &str) -> Result<bool, RpcError> {
        let all = self.request(method::bdev_nvme_get_controllers, &()).await?;
        let found = all.iter().find(|entry| entry.name == name).map(|entry| &entry.ctrlrs);
        let is_lost = |path: &ControllerPath| path.state.as_deref().is_some_and(|state| state != "enabled");
        Ok(found.is_some_and(|paths| !paths.is_empty() && paths.iter().all(is_lost)))
    }

    /// The names of all attached controllers.
    pub async fn nvme_controller_names(&self) -> Result<Arc<BTreeSet<String>>, RpcError> {
        let look = async || {
            let all = self.request(method::bdev_nvme_get_controllers, &()).await?;
            Ok(all.into_iter().map(|entry| entry.name).collect())
        };
        self.looks.controllers.get(look).await
    }
}
