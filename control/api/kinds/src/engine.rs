//! Engine: the single writer of an attached volume, which runs its mirror and frontend on one node.

use std::collections::BTreeMap;

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::access::{AccessPolicy, Frontend};
use crate::condition::Condition;
use crate::types::{Address, DesiredState, InstanceState, ReplicaAddress, is_default};

/// Condition: whether the engine could be started.
pub const CONDITION_INSTANCE_READY: &str = "InstanceReady";

/// Desired state of the engine.
#[derive(CustomResource, Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[kube(
    group = "addax.io",
    version = "v1alpha1",
    kind = "Engine",
    plural = "engines",
    shortname = "axe",
    category = "addax",
    namespaced,
    status = "EngineStatus",
    derive = "PartialEq",
    doc = "The single writer of an attached volume. It runs the volume's mirror and frontend on one node.",
    printcolumn(name = "Volume", type_ = "string", json_path = ".spec.volumeName"),
    printcolumn(name = "State", type_ = "string", json_path = ".status.currentState"),
    printcolumn(name = "Node", type_ = "string", json_path = ".spec.nodeID"),
    printcolumn(name = "Epoch", type_ = "integer", json_path = ".status.epoch"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct EngineSpec {
    /// Name of the volume that the engine serves. Immutable.
    #[schemars(length(min = 1, max = 52))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("volumeName cannot change"))]
    pub volume_name: String,

    /// Node on which the engine runs. Immutable: to move a volume, it is detached and a new engine is created.
    #[serde(rename = "nodeID")]
    #[schemars(length(min = 1, max = 253))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("nodeID cannot change: detach the volume first"))]
    pub node_id: String,

    /// Size of the volume, in bytes.
    #[schemars(range(min = 1048576))]
    #[x_kube(validation = Rule::new("self >= oldSelf").message("size cannot shrink"))]
    pub size: i64,

    /// Whether the engine should be running or stopped.
    #[serde(default)]
    pub desire_state: DesiredState,

    /// Addresses of the replicas to use, by replica name. A replica that is removed here is first removed from the
    /// membership record.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 20))]
    pub replica_addresses: BTreeMap<String, ReplicaAddress>,

    /// NQNs of the hosts that are allowed to connect. All other hosts are denied.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 128), inner(length(min = 1, max = 223)))]
    pub allowed_hosts: Vec<String>,

    /// Whether the engine runs only for maintenance. It never admits a host.
    #[serde(default, skip_serializing_if = "is_default")]
    pub maintenance: bool,

    /// Access policy for the allowed hosts.
    #[serde(default, skip_serializing_if = "is_default")]
    pub access_policy: AccessPolicy,

    /// Frontend of the volume, copied from the Volume when it was attached.
    #[serde(default, skip_serializing_if = "is_default")]
    pub frontend: Frontend,

    /// Copied from the Volume when it was attached. If it is true, the engine admits no NVMe host.
    #[serde(default, skip_serializing_if = "is_default")]
    pub reservations: bool,

    /// UUID of the volume's namespace.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uuid: String,

    /// Whether checksums are enabled, copied from the Volume when it was attached.
    #[serde(default, skip_serializing_if = "is_default")]
    pub checksums: bool,

    /// Whether every write is durable before it is acknowledged.
    #[serde(default, skip_serializing_if = "is_default")]
    pub write_through: bool,

    /// Logical sector size that hosts see, in bytes. Defaults to 4096.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sector_size: u32,

    /// Number of reactors that the engine may use, copied from the Volume when it was attached. Defaults to 1.
    #[serde(default, skip_serializing_if = "is_default")]
    pub reactors: u32,

    /// Whether connections to replicas on other nodes use TLS, copied from the setting `replica-traffic-encryption`
    /// when the volume was attached.
    #[serde(default, skip_serializing_if = "is_default")]
    pub encrypt_replica_traffic: bool,

    /// Whether the engine runs in a dedicated process.
    #[serde(default, skip_serializing_if = "is_default")]
    pub isolated: bool,
    /// EngineImage of the dedicated process. If empty, the node's image is used.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub image: String,
}

/// Observed state of the engine.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct EngineStatus {
    /// Node whose manager reconciles this object.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,

    /// Name of the InstanceManager that runs the engine.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub instance_manager_name: String,

    /// Current state of the engine.
    #[serde(default)]
    pub current_state: InstanceState,

    /// NVMe/TCP address to which hosts connect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<Address>,

    /// EngineImage of the engine's process. Empty for the executable that was installed with the agent.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub image: String,
    /// Reason why the requested image is not running.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub image_error: String,
    /// Epoch with which the engine opened the volume.
    #[serde(default, skip_serializing_if = "is_default")]
    pub epoch: u64,

    /// State of each replica as seen by the engine, by replica name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 40))]
    pub replica_modes: BTreeMap<String, ReplicaMode>,

    /// NQNs of the hosts that are currently allowed to connect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_hosts: Vec<String>,

    /// NQNs of the hosts that are connected. While the engine's node does not respond, this is the last known list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub connected_hosts: Vec<String>,

    /// NQNs of the allowed hosts that are denied until they have detached, because all replicas lost power while these
    /// hosts had unflushed writes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub denied_hosts: Vec<String>,

    /// Reason why a host is not admitted, or why the access policy is not in effect.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub access_error: String,

    /// Location of a node-local frontend: an NBD URI, a device path or a socket path.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub path: String,

    /// Whether the engine failed to open the volume because the membership record is older than the metadata on a
    /// replica.
    #[serde(default, skip_serializing_if = "is_default")]
    pub stale_record: bool,
    /// Whether the volume cannot open because the node's data plane lacks a capability, which `message` names.
    #[serde(default, skip_serializing_if = "is_default")]
    pub unsupported: bool,

    /// Facts about the volume that the engine records on the replicas. Absent while the volume is not open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub facts: Option<Box<crate::facts::VolumeFacts>>,

    /// Replicas that this engine found rolled back, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub rollbacks: BTreeMap<String, crate::volume::Rollback>,

    /// Human-readable description of the engine's current activity or failure.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,

    /// Conditions of the engine.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}

/// State of one replica as seen by the engine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaMode {
    /// I/O mode of the replica.
    pub mode: Mode,
    /// Rebuild progress, in percent. Set only during a rebuild.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 100))]
    pub progress_percent: Option<u32>,
    /// Human-readable explanation of the mode.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// Reason why the replica left the in-sync set, or why its rebuild ended. `Slow` also marks a replica that stays in
    /// use because the volume needs it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<FailureCause>,
}

/// Reason why a replica left the in-sync set, or why its rebuild ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum FailureCause {
    /// The replica's disk ran out of space.
    OutOfSpace,
    /// The connection to the replica was not restored in time.
    ConnectionLost,
    /// The replica did not complete I/O in time, while the others did.
    Unresponsive,
    /// The replica failed a read or a write.
    IoError,
    /// The replica lost writes that it had acknowledged.
    DataLost,
    /// No in-sync replica could read the data to be copied.
    NoSource,
    /// The replica did not take part in a snapshot or a revert.
    OperationMissed,
    /// The replica is persistently slower than its peers.
    Slow,
}

/// I/O mode of a replica in an engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Mode {
    /// In sync. The replica serves reads and writes.
    RW,
    /// Being rebuilt. The replica receives writes but serves no reads.
    WO,
    /// In sync according to the membership record, but disconnected. Writes are not acknowledged until the replica
    /// reconnects or is removed from the record.
    LOST,
    /// Failed. The replica receives no I/O.
    ERR,
}
