//! Parameters and results of SPDK's methods, with only the members that the agent uses.
//!
//! SPDK's target and Addax's are controlled in the same way. SPDK rejects `null` for an optional parameter, so an absent
//! one is omitted. The parameters of the `bdev_lvol_*` methods are in [`crate::lvol`] and [`crate::lvstore`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::lvol::{DamagedLvol, DiskFaults};

/// Parameters of `rpc_get_methods`.
#[derive(Debug, Serialize)]
pub struct GetMethods {
    /// Whether to list only the methods that can be called in the current phase.
    pub current: bool,
}

/// The result of `spdk_get_version`.
#[derive(Debug, Deserialize)]
pub struct Version {
    pub version: String,
}

/// Parameters of `keyring_file_add_key`.
#[derive(Debug, Serialize)]
pub struct AddKey {
    pub name: String,
    pub path: String,
}

/// An entry in the result of `keyring_get_keys`.
#[derive(Debug, Deserialize)]
pub struct KeyringEntry {
    pub name: String,
    /// Reference count, including the keyring's own reference.
    pub refcnt: u32,
}

/// Parameters of `bdev_uring_create`.
#[derive(Debug, Serialize)]
pub struct CreateUring {
    pub name: String,
    pub filename: String,
    pub block_size: u32,
}

/// Parameters of `bdev_get_iostat` for one bdev.
#[derive(Debug, Serialize)]
pub struct GetIostat {
    pub names: [String; 1],
}

/// The result of `bdev_get_iostat` for one bdev.
#[derive(Debug, Deserialize)]
pub struct Iostat {
    pub bdevs: [IoCounters; 1],
}

/// The numbers of completed commands in [`Iostat`].
#[derive(Debug, Deserialize)]
pub struct IoCounters {
    pub num_write_ops: u64,
    pub num_unmap_ops: u64,
    pub io_error: BTreeMap<String, u64>,
}

/// Parameters of `bdev_lvol_grow_lvstore`.
#[derive(Debug, Serialize)]
pub struct LvstoreUuid {
    pub uuid: Uuid,
}

/// An lvstore.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Lvstore {
    /// Its UUID: the identity of the disk.
    pub uuid: Uuid,
    /// Its name.
    pub name: String,
    /// Name of the base bdev.
    pub base_bdev: String,
    /// Number of clusters available for data.
    pub total_data_clusters: u64,
    /// Number of unallocated clusters.
    pub free_clusters: u64,
    /// Cluster size in bytes.
    pub cluster_size: u64,
    /// Whether it has the redundant format. Only a data plane of version 0.2 opens other formats.
    #[serde(default, rename = "addax_redundant")]
    pub is_redundant: bool,
    /// Whether it has a checksum table.
    #[serde(default, rename = "addax_checksums")]
    pub has_checksums: bool,
    /// Number of reads that have not matched their checksums since it was loaded.
    #[serde(default, rename = "addax_checksum_mismatches")]
    pub checksum_mismatches: u64,
    /// The lvols that could not be loaded.
    #[serde(default, rename = "addax_damaged")]
    pub damaged: Vec<DamagedLvol>,
    /// The failures of its base bdev.
    #[serde(default, rename = "addax_disk")]
    pub faults: Box<DiskFaults>,
}

impl Lvstore {
    /// Returns the number of reads that have failed, either on the device or because of their checksums.
    pub fn failed_reads(&self) -> u64 {
        self.faults.read_errors.saturating_add(self.checksum_mismatches)
    }
}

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
    pub fn tcp(address: SocketAddr) -> Self {
        Self::new("tcp", address)
    }

    /// A listener of any transport.
    pub fn new(transport: &str, address: SocketAddr) -> Self {
        Self {
            trtype: transport.to_ascii_uppercase(),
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
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub addax_no_replay: bool,
    /// Whether NVMe/TCP data digests protect the payload.
    pub ddgst: bool,
}

/// Parameters of `bdev_nvme_attach_controller` for a local drive.
#[derive(Debug, Serialize)]
pub struct AttachPci {
    pub name: String,
    pub trtype: &'static str,
    pub traddr: String,
}

/// Parameters of `bdev_nvme_set_options`.
#[derive(Debug, Serialize)]
pub struct InitiatorOptions {
    pub dhchap_dhgroups: &'static [&'static str],
}

/// An entry in the result of `bdev_nvme_get_controllers`.
#[derive(Debug, Deserialize)]
pub struct AttachedController {
    pub name: String,
    #[serde(default)]
    pub ctrlrs: Vec<ControllerPath>,
}

/// A path of an [`AttachedController`].
#[derive(Debug, Deserialize)]
pub struct ControllerPath {
    pub state: Option<String>,
}

/// Parameters of `bdev_nvme_send_cmd`.
#[derive(Debug, Serialize)]
pub struct SendCommand {
    pub name: String,
    pub cmd_type: &'static str,
    pub data_direction: &'static str,
    pub data_len: usize,
    /// The submission queue entry, in URL-safe base64.
    pub cmdbuf: String,
}

/// Parameters of `nvmf_create_transport`.
#[derive(Debug, Default, Serialize)]
pub struct Transport {
    pub trtype: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub iobuf_small_cache_size: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub iobuf_large_cache_size: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_srq_depth: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_capsule_data_size: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_io_qpairs_per_ctrlr: Option<u32>,
}

/// An entry in the result of `nvmf_get_transports`.
#[derive(Debug, Deserialize)]
pub struct TransportType {
    pub trtype: String,
}

/// Parameters of the methods that take only a subsystem.
#[derive(Debug, Serialize)]
pub struct Nqn {
    pub nqn: String,
}

/// Parameters of `nvmf_create_subsystem`.
#[derive(Debug, Serialize)]
pub struct CreateSubsystem {
    pub nqn: String,
    pub serial_number: String,
    pub model_number: String,
    pub allow_any_host: bool,
    pub max_namespaces: u32,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ana_reporting: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_cntlid: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_cntlid: Option<u16>,
}

/// Parameters of `nvmf_subsystem_add_ns`.
#[derive(Debug, Serialize)]
pub struct AddNamespace {
    pub nqn: String,
    pub namespace: NewNamespace,
}

/// The namespace in [`AddNamespace`].
#[derive(Debug, Serialize)]
pub struct NewNamespace {
    pub nsid: u32,
    pub bdev_name: String,
    pub uuid: Uuid,
    pub nguid: String,
}

/// Parameters of the methods that add a listener and set its ANA state.
#[derive(Debug, Serialize)]
pub struct SetListener {
    pub nqn: String,
    pub listen_address: Listener,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ana_state: Option<AnaState>,
}

/// Parameters of the methods that add a host and set its keys. The caller adds the keys' names in the keyring.
#[derive(Debug, Serialize)]
pub struct Host {
    pub nqn: String,
    pub host: String,
}

/// Parameters of `nvmf_subsystem_remove_host`.
#[derive(Debug, Serialize)]
pub struct RemoveHost {
    pub nqn: String,
    pub host: String,
    pub timeout_ms: u64,
}

/// Parameters of `nvmf_discovery_add_referral`.
#[derive(Debug, Serialize)]
pub struct AddReferral {
    pub address: Listener,
}

/// Parameters of `ublk_get_disks`.
#[derive(Debug, Serialize)]
pub struct AllDisks {}
