//! Node: a machine that stores replicas and serves volumes.

use std::collections::BTreeMap;

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::access::Frontend;
use crate::condition::{self, Condition, ConditionStatus};
use crate::disk_selector::SelectorStatus;
use crate::kubernetes::KubernetesNode;
use crate::quantity;
use crate::reach::StorageNetwork;
use crate::reason::DiskReason;
use crate::types::is_default;

/// Condition: whether the node's manager and agent are alive.
pub const CONDITION_READY: &str = "Ready";
/// Condition of a node, present only while it is true: the file system of the agent's state directory is full or unwritable.
pub const CONDITION_SYSTEM_DISK_FAULT: &str = "SystemDiskFault";
/// Reason of [`CONDITION_SYSTEM_DISK_FAULT`]: writes fail or hang.
pub const REASON_UNWRITABLE: &str = "Unwritable";
/// Condition of a node, present only while it is true: the data plane cannot start.
pub const CONDITION_DATA_PLANE_FAULT: &str = "DataPlaneFault";
/// Condition of a cordoned node: whether its drain can proceed, and if not, what it is waiting for.
pub const CONDITION_DRAINABLE: &str = "Drainable";
/// Block size of replicas, in bytes. A disk's block size must divide it.
pub const BLOCK_SIZE: u32 = 4096;
/// Condition of a node or a disk: whether new replicas can be scheduled on it.
pub const CONDITION_SCHEDULABLE: &str = "Schedulable";
/// Condition of a disk, present only while it is true: the device is larger than the lvstore, and the lvstore cannot grow.
pub const CONDITION_EXPANSION_BLOCKED: &str = "ExpansionBlocked";
/// Reasons of a disk that is not ready which clear without an operator's action.
const TRANSIENT_DISK_REASONS: [DiskReason; 7] = [
    DiskReason::NoDiskInfo,
    DiskReason::Starting,
    DiskReason::Formatting,
    DiskReason::DataPlaneDown,
    DiskReason::DataPlaneFailed,
    DiskReason::LvstoreFound,
    DiskReason::Removing,
];
/// Condition of a disk: whether a request waits for its space, or the disk or the file system under it is nearly full.
pub const CONDITION_LOW_SPACE: &str = "LowSpace";
/// Condition of a disk, present only while it is true: the agent rejected the last change of the spec and keeps the previous one.
pub const CONDITION_CHANGE_REJECTED: &str = "ChangeRejected";
/// Condition of a disk, present only while it is true: `released` is set, but an attached volume has its last in-sync replica there.
pub const CONDITION_RELEASE_BLOCKED: &str = "ReleaseBlocked";
/// Condition of a disk, present only while it is true: the disk has had I/O errors since they were last cleared.
pub const CONDITION_IO_ERRORS: &str = "IOErrors";
/// Condition of a disk, present only while it is true: some lvols could not be loaded, or a replica has lost one.
pub const CONDITION_METADATA_DAMAGED: &str = "MetadataDamaged";
/// The disk format, which has two copies of all metadata.
pub const FORMAT_REDUNDANT: &str = "redundant";

/// Whether a disk with this `Ready` condition is not ready, and is expected to become ready without an operator's action.
pub fn is_transient(ready: &Condition) -> bool {
    ready.status != ConditionStatus::True && TRANSIENT_DISK_REASONS.iter().any(|reason| ready.reason == *reason)
}

/// Desired state of the node.
#[derive(CustomResource, Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
#[kube(
    group = "addax.io",
    version = "v1alpha1",
    kind = "Node",
    plural = "nodes",
    shortname = "axn",
    category = "addax",
    namespaced,
    status = "NodeStatus",
    derive = "PartialEq",
    doc = "A machine that stores replicas and serves volumes.",
    validation = Rule::new("!has(oldSelf.spec.disks) || oldSelf.spec.disks.all(d, (has(self.spec.disks) && d in self.spec.disks) || (!oldSelf.spec.disks[d].allowScheduling && (!has(oldSelf.status) || !has(oldSelf.status.diskStatus) || !(d in oldSelf.status.diskStatus) || !has(oldSelf.status.diskStatus[d].scheduledReplicas) || size(oldSelf.status.diskStatus[d].scheduledReplicas) == 0)))").message("a disk can be removed only when its scheduling is disabled and it holds no replicas: evict it first"),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].status"),
    printcolumn(
        name = "Schedulable",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Schedulable')].status"
    ),
    printcolumn(name = "Zone", type_ = "string", json_path = ".spec.zone", priority = 1),
    printcolumn(name = "Agent", type_ = "string", json_path = ".status.agentAddress"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[x_kube(
    validation = Rule::new("!has(self.evictionRequested) || !self.evictionRequested || !self.allowScheduling").message("evictionRequested needs allowScheduling: false")
)]
#[serde(rename_all = "camelCase")]
pub struct NodeSpec {
    /// Disks of the node, by a name of your choice.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 128))]
    pub disks: BTreeMap<String, DiskSpec>,

    /// Whether new replicas can be scheduled on this node. Defaults to true.
    #[serde(default = "default_true")]
    pub allow_scheduling: bool,

    /// Whether to move all replicas on this node to other nodes. Requires `allowScheduling: false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub eviction_requested: bool,

    /// Failure domain of the node, such as a rack or an availability zone. Defaults to the node's Kubernetes zone
    /// label. All nodes without a zone count as one zone.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub zone: String,

    /// Tags that a volume's `nodeSelector` can match.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 63)))]
    pub tags: Vec<String>,
}

impl Node {
    /// State of the corresponding Kubernetes Node, if there is one.
    pub fn kubernetes(&self) -> Option<&KubernetesNode> {
        self.status.as_ref()?.kubernetes.as_ref()
    }

    /// Whether the node is cordoned in Kubernetes.
    pub fn is_cordoned(&self) -> bool {
        self.kubernetes().is_some_and(|node| node.cordoned)
    }

    /// Whether the node is a witness, which runs no engines and no backup jobs.
    pub fn is_witness(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.witness)
    }

    /// Whether the node's manager and agent are alive.
    pub fn is_ready(&self) -> bool {
        self.status.as_ref().is_some_and(|status| condition::is_true(&status.conditions, CONDITION_READY))
    }

    /// Whether the node is ready and its data plane can start.
    pub fn is_operational(&self) -> bool {
        self.is_ready() && !self.has_data_plane_fault()
    }

    /// Whether the node's data plane cannot start. Such a node gets no new replicas or engines.
    pub fn has_data_plane_fault(&self) -> bool {
        self.status.as_ref().is_some_and(|status| condition::is_true(&status.conditions, CONDITION_DATA_PLANE_FAULT))
    }

    /// Returns the zone from the spec, or else from the Kubernetes label. It is empty if neither is set.
    pub fn zone(&self) -> &str {
        self.kubernetes().filter(|_| self.spec.zone.is_empty()).map_or(&self.spec.zone, |node| &node.zone)
    }

    /// Explains why the node cannot serve a volume with this frontend: it is a witness, or its data plane cannot
    /// start or is known to lack the frontend.
    pub fn frontend_obstacle(&self, frontend: Frontend) -> Option<String> {
        let name = self.metadata.name.as_deref().unwrap_or_default();
        if self.is_witness() {
            return Some(format!("node {name} is a witness, which serves no volumes; use a storage node"));
        }
        if self.has_data_plane_fault() {
            return Some(format!(
                "the data plane of node {name} cannot start; run `addax node show {name}` for the cause, or use another node"
            ));
        }
        let status = self.status.as_ref().filter(|status| !status.data_plane.is_empty())?;
        (frontend == Frontend::Rdma && !status.capabilities.iter().any(|name| name == "rdma")).then(|| {
            format!(
                "the data plane of node {name} ({}) does not support frontend rdma; use a node that runs addax-spdk and \
                 has an RDMA device, or set the volume's frontend to nvmf",
                status.data_plane
            )
        })
    }
}

impl Default for NodeSpec {
    fn default() -> Self {
        Self {
            disks: BTreeMap::new(),
            allow_scheduling: true,
            eviction_requested: false,
            zone: String::new(),
            tags: Vec::new(),
        }
    }
}

/// Type of storage that backs a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum DiskType {
    /// A file.
    #[default]
    File,
    /// A block device of the node.
    Block,
    /// A namespace reached by NVMe/TCP.
    Nvme,
    /// An NVMe drive of the node that `addax-spdk` drives from user space.
    Pci,
}

impl DiskType {
    /// Returns the value as spelled in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::File => "file",
            Self::Block => "block",
            Self::Nvme => "nvme",
            Self::Pci => "pci",
        }
    }
}

/// Describes the form of a PCI address, for error messages.
pub const PCI_ADDRESS_FORM: &str = "a PCI address as `lspci -D` prints it, such as 0000:5e:00.0";

/// Whether `text` is a PCI address in the form that Linux uses: `DOMAIN:BUS:DEVICE.FUNCTION` in lowercase hexadecimal.
pub fn is_pci_address(text: &str) -> bool {
    let numbers: Vec<_> = text.split([':', '.']).map(|part| u32::from_str_radix(part, 16)).collect();
    matches!(numbers[..], [Ok(domain), Ok(bus @ ..=0xff), Ok(device @ ..=0x1f), Ok(function @ ..=7)]
        if text == format!("{domain:04x}:{bus:02x}:{device:02x}.{function}"))
}

/// A disk of a node: an lvstore on a file, a block device, a PCIe drive or a remote namespace. The lvstore identifies
/// the disk, so `type`, `path` and `nvme` can be changed when its location changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[x_kube(
    validation = Rule::new("self.type == 'nvme' ? has(self.nvme) : has(self.path)").message("path is needed, or nvme for a disk of type nvme"),
    validation = Rule::new("self.type == 'nvme' ? !has(self.path) : !has(self.nvme)").message("a disk of type nvme must not set path, and a disk of another type must not set nvme"),
    validation = Rule::new("self.type == 'file' || !has(self.size) || self.size == 0").message("size can only be set for a disk of type file"),
    validation = Rule::new("!has(self.evictionRequested) || !self.evictionRequested || !self.allowScheduling").message("evictionRequested needs allowScheduling: false")
)]
#[serde(rename_all = "camelCase")]
pub struct DiskSpec {
    /// Type of storage that backs the disk. Defaults to `file`.
    #[serde(default, rename = "type")]
    pub type_: DiskType,

    /// Absolute path of the file or block device. For a block device, use a stable path such as one under
    /// /dev/disk/by-id. For type `pci`, the PCI address of the drive, such as `0000:5e:00.0`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(min = 1, max = 4096))]
    pub path: String,

    /// Address of the remote namespace. Required for type `nvme`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nvme: Option<RemoteNamespace>,

    /// Size of the file to create, in bytes or as a quantity such as `100Gi`.
    #[serde(default, skip_serializing_if = "is_default", deserialize_with = "quantity::deserialize")]
    #[schemars(schema_with = "quantity::schema")]
    pub size: i64,

    /// Whether to format the device if it is empty. If false, the existing lvstore is imported. This never formats a
    /// device that contains data, or one that replaces a previously known disk.
    #[serde(default, skip_serializing_if = "is_default")]
    pub create: bool,

    /// Authorizes erasing the data on the device. Set it to the `fingerprint` in the disk's status. It has no effect if
    /// the contents no longer match that fingerprint.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 64))]
    pub erase: String,

    /// Expected identity of the device. Set it if the identity has changed since the disk was added.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 256))]
    pub device: String,

    /// Whether new replicas can be scheduled on this disk. Defaults to true.
    #[serde(default = "default_true")]
    pub allow_scheduling: bool,

    /// Whether to move all replicas on this disk to other disks. Requires `allowScheduling: false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub eviction_requested: bool,

    /// Whether the node closes the disk and releases its lvstore, so that it can be imported on another node or under
    /// another name. The replicas stay on the disk, and their objects follow it when it is imported.
    #[serde(default, skip_serializing_if = "is_default")]
    pub released: bool,

    /// Set it to a new value to reset the `errors` in the disk's status, which makes a failing disk schedulable again.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 64))]
    pub clear_errors: String,

    /// IDs of the lvols to delete, from `damaged` in the disk's status. The manager removes each ID when its lvol is gone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 32)))]
    pub delete_damaged: Vec<String>,

    /// Space that is not available to replicas, in bytes or as a quantity such as `10Gi`.
    #[serde(default, skip_serializing_if = "is_default", deserialize_with = "quantity::deserialize")]
    #[schemars(schema_with = "quantity::schema")]
    pub storage_reserved: i64,

    /// Tags that a volume's `diskSelector` can match.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 63)))]
    pub tags: Vec<String>,
}

impl DiskSpec {
    /// Returns the spec of a schedulable file disk of `size` bytes. The file is created if it does not exist.
    pub fn file(path: &str, size: i64) -> Self {
        Self { path: path.to_owned(), size, create: true, ..Self::of(DiskType::File) }
    }

    /// Returns the default spec of a schedulable disk of the given type.
    pub fn of(type_: DiskType) -> Self {
        Self {
            type_,
            path: String::new(),
            nvme: None,
            size: 0,
            create: false,
            erase: String::new(),
            device: String::new(),
            allow_scheduling: true,
            eviction_requested: false,
            storage_reserved: 0,
            released: false,
            clear_errors: String::new(),
            delete_damaged: Vec::new(),
            tags: Vec::new(),
        }
    }

    /// Returns the `addax disk` option for the disk's location, such as `--block /dev/sdb`.
    pub fn place_option(&self) -> String {
        format!("--{} {}", self.type_.as_str(), crate::shell::quote(self.place()))
    }

    /// Returns the disk's location: its path, or the address of its remote namespace.
    pub fn place(&self) -> String {
        match &self.nvme {
            Some(at) => format!("{}:{}/{}/{}", at.traddr, at.trsvcid, at.nqn, at.nsid),
            None => self.path.clone(),
        }
    }
}

/// Address of a remote NVMe/TCP namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RemoteNamespace {
    /// IP address of the target.
    #[schemars(length(min = 1, max = 64))]
    pub traddr: String,
    /// TCP port of the target.
    #[schemars(range(min = 1, max = 65535))]
    pub trsvcid: u16,
    /// NVMe qualified name of the subsystem.
    #[schemars(length(min = 4, max = 223))]
    pub nqn: String,
    /// Namespace ID. Defaults to 1.
    #[serde(default = "default_nsid")]
    // Declared as int64, because the API server rejects a bound that does not fit the format.
    #[schemars(with = "i64", range(min = 1, max = 4294967294_i64))]
    pub nsid: u32,
}

fn default_nsid() -> u32 {
    1
}

fn default_true() -> bool {
    true
}

/// Observed state of the node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeStatus {
    /// Node whose manager reconciles this object.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,

    /// `ip:port` of the node's agent.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub agent_address: String,

    /// Address of the manager's metrics: `IP:PORT`, or `https://IP:PORT` if they are served with TLS.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub metrics_address: String,
    /// Version of the manager.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// Name and version of the data plane that runs on the node, or that ran last.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub data_plane: String,
    /// Capabilities of that data plane, such as `mirror`, `hostTls`, `rdma` and `pci`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub capabilities: Vec<String>,
    /// Optional features of the NVMe host in the node's kernel. A feature is unset if it is unknown, for example because
    /// the NVMe driver is not loaded.
    #[serde(default, skip_serializing_if = "is_default")]
    pub kernel: KernelFeatures,
    /// Whether the node has joined with `--witness` and has no disk. A witness runs no engines and no backup jobs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub witness: bool,
    /// State of the Kubernetes Node with the same name. Unset if there has never been one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kubernetes: Option<KubernetesNode>,
    /// Other nodes that this node reaches on the storage network. Unset while the node's agent is down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_network: Option<StorageNetwork>,
    /// Conditions of the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,

    /// Status of each disk, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 128))]
    pub disk_status: BTreeMap<String, DiskStatus>,

    /// Status of each disk selector that has ever applied to the node, by name. The chart's value `disks` defines them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub disk_selectors: BTreeMap<String, SelectorStatus>,

    /// Up to 32 bound PersistentVolumeClaims of the cluster whose Volume does not exist, each with the name of that Volume. Only the
    /// first Node in alphabetical order lists them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub claims_without_volume: BTreeMap<String, String>,

    /// Other nodes that this node has recently lost on the storage network, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub flapping_peers: BTreeMap<String, FlappingPeer>,
}

/// Optional features of a kernel's NVMe host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KernelFeatures {
    /// Whether the kernel supports NVMe authentication (DH-HMAC-CHAP).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authentication: Option<bool>,
    /// Whether native NVMe multipath is active.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub multipath: Option<bool>,
    /// The initiator that these features allow for volumes without TLS. Unset if there is none, or if it is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initiator: Option<crate::access::Initiator>,
}

/// Recent losses of another node on the storage network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FlappingPeer {
    /// Number of recent losses.
    pub count: u32,
    /// Time at which the node was reached again. Unset while it is lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reached_at: Option<crate::Time>,
    /// Whether the node should be avoided for failovers, placement and rebuilds. This takes effect if two nodes set it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub held_back: bool,
}

/// Observed state of a disk. All sizes are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct DiskStatus {
    /// UUID of the disk's lvstore, which identifies the disk.
    #[serde(default, rename = "diskUUID", skip_serializing_if = "String::is_empty")]
    pub disk_uuid: String,

    /// Path or remote namespace at which the node's agent looks for the disk. It differs from the spec until a change is accepted.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub location: String,

    /// UUID of the lvstore that was found at the disk's location. Set only while the disk is not ready.
    #[serde(default, rename = "foundUUID", skip_serializing_if = "String::is_empty")]
    pub found_uuid: String,

    /// Name of the disk's lvstore.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub lvstore: String,

    /// On-disk format of the lvstore: `redundant`. Version 0.2 also reports `journaled` and `spdk`, which later versions reject.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub format: String,

    /// Errors of the disk since it was added, or since they were cleared. Absent if there have never been any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub errors: Option<DiskErrors>,

    /// Up to 64 lvols whose metadata is damaged, by ID. They cannot be read, and occupy space until they are deleted.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub damaged: BTreeMap<String, DamagedLvol>,

    /// The long operation that is running on the disk, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<DiskProgress>,

    /// Identity of the underlying device. Empty if the device has none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub device: String,

    /// Fingerprint of the existing data that prevents the device from being formatted. Copy it to the disk's `erase`
    /// field to erase the data.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub fingerprint: String,

    /// Cluster size of the lvstore, in bytes. Replicas allocate space in whole clusters.
    #[serde(default, skip_serializing_if = "is_default")]
    pub cluster_size: i64,

    /// Block size of the disk's lvols, in bytes. Replicas require at most 4096.
    #[serde(default, skip_serializing_if = "is_default")]
    pub block_size: u32,

    /// Total capacity of the disk.
    #[serde(default)]
    pub storage_maximum: i64,

    /// Free space of the lvstore, or of the file system under a disk file if that is less. Under load it is updated every 10 seconds.
    #[serde(default)]
    pub storage_available: i64,

    /// Space that replicas and other lvols have allocated.
    #[serde(default, skip_serializing_if = "is_default")]
    pub storage_used: i64,

    /// Space of the file system under a disk file; absent for other types of disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_system: Option<FileSystemSpace>,

    /// SMART health of an open PCIe drive; absent for other types of disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub smart: Option<SmartHealth>,

    /// Space that unmanaged lvols can occupy. These are lvols that do not belong to Addax.
    #[serde(default, skip_serializing_if = "is_default")]
    pub storage_unmanaged: i64,

    /// Number of unmanaged lvols.
    #[serde(default, skip_serializing_if = "is_default")]
    pub unmanaged_count: u32,

    /// Up to 64 unmanaged lvols, by name. Addax accounts for their space but never modifies them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub unmanaged: BTreeMap<String, UnmanagedLvol>,

    /// The account of the disk's space, which decides whether a request is granted. Absent until an agent of version 0.3 or later has
    /// reported it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub space: Option<DiskSpace>,

    /// Total size of the replicas scheduled on this disk.
    #[serde(default)]
    pub storage_scheduled: i64,

    /// Space that guaranteed snapshots reserve, except the restore points of standby volumes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub storage_snapshots: i64,

    /// Space that orphaned replicas reserve.
    #[serde(default, skip_serializing_if = "is_default")]
    pub storage_orphaned: i64,

    /// Part of `storageOrphaned` and `storageSnapshots` that belongs to the trash, and is reclaimed when it is needed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub storage_trash: i64,

    /// Part of `storageUsed` that belongs to the trash, and is reclaimed when it is needed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub storage_trash_used: i64,

    /// Deletion time of the oldest replica in the trash whose space can be reclaimed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest_trash: Option<crate::trash::MicroTime>,

    /// Size of each replica scheduled on this disk, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub scheduled_replicas: BTreeMap<String, i64>,

    /// Conditions of the disk.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}

/// The account of a disk's space. Sizes are in bytes. The free space is `storageAvailable`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct DiskSpace {
    /// Space that the disk may promise: its capacity without the margin or `storageReserved`, and without unmanaged lvols, times the
    /// over-provisioning percentage.
    pub limit: i64,
    /// Sum of all reservations. It includes `storageTrash`, which is erased when its space is needed.
    pub promised: i64,
    /// Space that the disk can free by dropping droppable snapshots.
    pub droppable: i64,
    /// Space that refused requests need. Addax moves a replica to provide it.
    pub demand: i64,
    /// The part of the Replica objects' requests that `promised` includes. The scheduler adds the remainder.
    pub granted: i64,
    /// The share of each replica and orphan, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub replicas: BTreeMap<String, ReplicaSpace>,
}

/// A replica's share of the account of its disk. Sizes are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ReplicaSpace {
    /// The replica's reservation: its size, its metadata and its guaranteed snapshots. Erasing the replica releases it.
    pub reserved: i64,
    /// The part of the reservation that stored snapshots take.
    #[serde(skip_serializing_if = "is_default")]
    pub snapshots: i64,
    /// Space that the replica occupies. Erasing the replica frees it, except for the data that linked clones share.
    #[serde(skip_serializing_if = "is_default")]
    pub stored: i64,
    /// The part of `stored` that dropping its droppable snapshots would free.
    #[serde(skip_serializing_if = "is_default")]
    pub droppable: i64,
    /// Space that its next guaranteed snapshot would reserve.
    #[serde(skip_serializing_if = "is_default")]
    pub next_snapshot: i64,
}

impl DiskStatus {
    /// Returns the space that the disk can still promise, counting that of the trash. It is negative above the limit.
    pub fn unreserved(&self) -> Option<i64> {
        self.space.as_ref().map(|space| space.limit - space.promised + self.storage_trash)
    }

    /// The `Ready` condition, if the disk is not ready for a reason that needs an operator.
    pub fn failure(&self) -> Option<&Condition> {
        let ready = condition::get(&self.conditions, CONDITION_READY)?;
        (ready.status != ConditionStatus::True && !is_transient(ready)).then_some(ready)
    }
}

/// Error counts of a disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DiskErrors {
    /// Number of failed reads.
    pub reads: i64,
    /// Number of failed writes.
    pub writes: i64,
    /// Number of failed flushes.
    pub flushes: i64,
    /// Number of metadata pages that were rewritten from their second copy.
    pub repaired_pages: i64,
    /// Whether the errors have so many independent causes that the disk gets no new replicas.
    pub failing: bool,
    /// The last value of the disk's `clearErrors` that took effect.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cleared: String,
}

impl DiskErrors {
    /// Returns the counts, each with the name of its kind.
    pub fn by_kind(&self) -> [(&'static str, i64); 4] {
        [("read", self.reads), ("write", self.writes), ("flush", self.flushes), ("metadata", self.repaired_pages)]
    }

    /// Returns the sum of the counts.
    pub fn total(&self) -> i64 {
        self.by_kind().into_iter().map(|(_, count)| count).fold(0, i64::saturating_add)
    }
}

/// An lvol whose metadata is damaged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DamagedLvol {
    /// Name of the lvol. Absent if the name is unreadable.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Description of the damage.
    pub reason: String,
}

/// Progress of a long operation on a disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DiskProgress {
    /// The operation: `formatting`, `loading`, `upgrading`, `growing`, `deleting` or `unloading`.
    pub operation: String,
    /// Progress of the operation's current stage, in percent. Absent if the length of the stage is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub percent: Option<u32>,
    /// Number of completed device requests. It increases while the operation advances.
    pub requests: i64,
}

impl std::fmt::Display for DiskProgress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.percent {
            Some(percent) => write!(f, "{} ({percent}%)", self.operation),
            None => write!(f, "{} ({} device requests)", self.operation, self.requests),
        }
    }
}

/// Space of the file system under a disk file. Changes of less than one percent that other files cause are not reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FileSystemSpace {
    /// Capacity, in bytes.
    pub size: i64,
    /// Free space, in bytes.
    pub available: i64,
}

/// Selected values of an NVMe drive's SMART / Health Information log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SmartHealth {
    /// Model number of the drive.
    pub model: String,
    /// Firmware revision of the drive.
    pub firmware: String,
    /// Critical warnings that the drive reports: `SpareLow`, `Temperature`, `ReliabilityDegraded`, `ReadOnly` or
    /// `VolatileBackupFailed`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    pub critical_warnings: Vec<String>,
    /// Composite temperature, in degrees Celsius. It is updated when it has changed by 10 degrees, or together with
    /// another value.
    pub temperature_celsius: i32,
    /// Remaining spare capacity, in percent.
    pub available_spare: i64,
    /// Consumed part of the drive's rated endurance, in percent. It can exceed 100.
    pub percentage_used: i64,
    /// Number of unrecovered data integrity errors.
    pub media_errors: i64,
    /// Number of times that the drive lost power without a shutdown notification.
    pub unsafe_shutdowns: i64,
}

/// An lvol that does not belong to Addax.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UnmanagedLvol {
    /// UUID of the lvol.
    #[schemars(length(max = 36))]
    pub uuid: String,
    /// Size of the lvol, in bytes.
    pub size: i64,
}
