//! Volume: a block device that is kept as several copies. Its status holds the arbiter record of the mirror.
//!
//! *Invariants of the record* (`status.config`), as CEL transition rules, so that no writer, however old its view, can
//! break them: the epoch and the configuration number never fall; a change of either set raises the number; the
//! in-sync set is never empty; only a replica that was in sync or was being rebuilt can be in sync next, unless the
//! lineage is new; the engine instance changes only with a rising epoch; the size never falls; a record, once there,
//! stays.

use std::collections::BTreeMap;

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Time;
use crate::access::{Frontend, Qos, Reservations, SECRET_NAME};
use crate::condition::Condition;
use crate::integrity::{IntegrityStatus, VerifyRequest};
use crate::kubernetes::Workload;
use crate::placement::{AutoBalance, DataLocality, Isolation};
use crate::recovery::{QuarantinedReplica, RecoveryHistoryEntry, RecoveryRequest};
use crate::recurring_job::JobRuns;
use crate::replica::ReplicaFailure;
use crate::revert::{RevertRequest, RevertStatus};
use crate::types::{Address, is_default};

/// The largest volume, in bytes (64 TiB).
pub const MAX_SIZE_BYTES: i64 = 64 * 1024 * 1024 * 1024 * 1024;

/// Condition: whether every wanted replica has a place.
pub const CONDITION_SCHEDULED: &str = "Scheduled";
/// Condition: whether the replicas that an engine needs are running.
pub const CONDITION_REPLICAS_READY: &str = "ReplicasReady";
/// Condition: why the engine is not running; absent while it runs. It stays after a detachment if the engine could not open
/// the volume although its replicas were healthy.
pub const CONDITION_ENGINE_READY: &str = "EngineReady";
/// Condition: whether the volume has the requested number of healthy replicas, and what is wrong with the others. Its
/// transition time starts the wait for a new replica.
pub const CONDITION_REDUNDANT: &str = "Redundant";
/// Condition: whether missing replicas are being rebuilt; if not, why, when the next rebuild begins and why the last one failed.
/// Absent while no replica is missing.
pub const CONDITION_REBUILDING: &str = "Rebuilding";
/// Condition: why a replica that is evicted, deleted or surplus is still part of the volume; absent if there is none.
pub const CONDITION_REMOVAL_PENDING: &str = "ReplicaRemovalPending";
/// Condition: whether the arbiter record is there.
pub const CONDITION_INITIALIZED: &str = "Initialized";
/// Condition: why the volume does not have the size that is wanted; absent when it has.
pub const CONDITION_EXPANDED: &str = "Expanded";
/// Condition: whether every copy holds what was written, as far as was looked. Absent until something was found or
/// verified.
pub const CONDITION_INTACT: &str = "Intact";
/// Condition: whether a copy in sync is on the node that serves the volume; absent unless that is wanted.
pub const CONDITION_LOCAL: &str = "Local";
/// Condition: what a change of `isolation` or `engineImage` waits for; absent when the engine is as wanted.
pub const CONDITION_ENGINE_CURRENT: &str = "EngineCurrent";
/// Condition: why a host is not let in, or not on the terms that are wanted; absent when all are.
pub const CONDITION_ACCESSIBLE: &str = "Accessible";
/// Condition: why a deletion waits.
pub const CONDITION_DELETION_BLOCKED: &str = "DeletionBlocked";
/// Condition: the record is in doubt, so nothing is opened; it says what to do. Absent otherwise.
pub const CONDITION_RECOVERY_HOLD: &str = "RecoveryHold";

/// What the volume should be.
#[derive(CustomResource, Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
#[kube(
    group = "addax.io",
    version = "v1alpha1",
    kind = "Volume",
    plural = "volumes",
    shortname = "axv",
    category = "addax",
    namespaced,
    status = "VolumeStatus",
    derive = "PartialEq",
    doc = "A block device that is kept as several copies on several nodes.",
    validation = Rule::new("self.metadata.name.size() <= 52 && self.metadata.name.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')").message("metadata.name must be at most 52 lower-case letters, digits and '-', beginning and ending with a letter or digit"),
    validation = Rule::new("!has(oldSelf.status) || !has(oldSelf.status.config) || (has(self.status) && has(self.status.config))").message("status.config, once there, cannot be taken away"),
    validation = Rule::new("self.spec.size >= oldSelf.spec.size || (has(self.status) && has(self.status.config) && self.spec.size >= self.status.config.size)").message("size cannot shrink; one that the volume does not have yet (status.config.size) can be taken back"),
    validation = Rule::new("!has(self.status) || !has(self.status.config) || self.spec.minInSync == oldSelf.spec.minInSync || self.spec.minInSync == self.status.config.minInSync").message("minInSync cannot change once the volume has its record (status.config.minInSync)"),
    validation = Rule::new("!has(self.spec.recovery) || self.spec.recovery.confirm == self.metadata.name").message("spec.recovery.confirm must be the volume's name"),
    printcolumn(name = "State", type_ = "string", json_path = ".status.state"),
    printcolumn(name = "Robustness", type_ = "string", json_path = ".status.robustness"),
    printcolumn(name = "Size", type_ = "integer", json_path = ".status.config.size", description = "in bytes, as hosts see it"),
    printcolumn(name = "Used", type_ = "integer", json_path = ".status.usedBytes", description = "bytes that one replica occupies, including snapshots"),
    printcolumn(name = "Replicas", type_ = "integer", json_path = ".spec.numberOfReplicas"),
    printcolumn(name = "Node", type_ = "string", json_path = ".status.currentNodeID", description = "where the engine runs"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[x_kube(
    validation = Rule::new("self.minInSync <= self.numberOfReplicas").message("minInSync must not be above numberOfReplicas"),
    validation = Rule::new("!has(self.engineImage) || self.engineImage == '' || !has(self.isolation) || self.isolation == 'volume'").message("engineImage needs a process for the volume alone: isolation cannot be node"),
    validation = Rule::new("self.frontend in ['nvmf', 'none'] || !has(self.hostSecrets)").message("hostSecrets needs frontend: nvmf; who may use another one is up to the permissions of its file"),
    validation = Rule::new("self.dataLocality != 'strict-local' || self.numberOfReplicas == 1").message("dataLocality strict-local needs numberOfReplicas: 1"),
    validation = Rule::new("has(self.source) == has(oldSelf.source) && (!has(self.source) || self.source.snapshot == oldSelf.source.snapshot && has(self.source.full) == has(oldSelf.source.full))").message("source cannot change: it is what the volume began as"),
    validation = Rule::new("has(self.adoption) == has(oldSelf.adoption) && (!has(self.adoption) || self.adoption == oldSelf.adoption)").message("adoption cannot be added, changed or removed")
)]
#[serde(rename_all = "camelCase")]
pub struct VolumeSpec {
    /// Size in bytes: a multiple of 1 MiB (1048576), from 1 MiB to 64 TiB. It can grow, never shrink; the condition `Expanded`
    /// says what a larger one waits for, and `status.config.size` is the present one.
    #[schemars(range(min = 1048576, max = 70368744177664_i64))]
    #[x_kube(validation = Rule::new("self % 1048576 == 0").message("size must be a multiple of 1048576 bytes (1 MiB)"))]
    pub size: i64,

    /// What the volume begins as; absent when it begins empty. It cannot change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<VolumeSource>,

    /// If set, the volume is made from data that is already on disks, and never begins empty. It cannot change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adoption: Option<Adoption>,

    /// How many copies to keep, 1 to 20.
    #[serde(default = "default_number_of_replicas")]
    #[schemars(range(min = 1, max = 20))]
    pub number_of_replicas: u32,

    /// How hosts reach the volume, from its next attachment on.
    #[serde(default)]
    pub frontend: Frontend,

    /// The node that the volume is to be attached to. The attachment controller writes it from the tickets of the
    /// VolumeAttachment of the same name; empty means detached.
    #[serde(default, rename = "nodeID", skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 253))]
    pub node_id: String,

    /// NQNs of the hosts that may connect, beside those that the winning attachment ticket names. Nobody else may.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 223)))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub allowed_hosts: Vec<String>,

    /// By the NQN of a host that may connect, the name of a Secret with the keys that it has to show: `dhchapKey`, and by choice
    /// `dhchapCtrlrKey`, for DH-HMAC-CHAP; `psk` for TLS. Keys that change hold for new connections; those that are there stay.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64, "additionalProperties" = {"type": "string", "maxLength": 253, "pattern": SECRET_NAME}))]
    pub host_secrets: BTreeMap<String, String>,

    /// Limits on what hosts ask of it. A change holds at once.
    #[serde(default, skip_serializing_if = "is_default")]
    pub qos: Qos,

    /// Whether hosts can fence each other by NVMe reservations, from its next attachment on. These go with the volume from engine to
    /// engine, so a change of them needs the API server.
    #[serde(default, skip_serializing_if = "is_default")]
    pub reservations: bool,

    /// The fewest copies that must have a write before it is acknowledged. With fewer left the volume waits. It cannot
    /// change once the volume is made.
    #[serde(default = "default_min_in_sync")]
    #[schemars(range(min = 1, max = 20))]
    pub min_in_sync: u32,

    /// Whether a checksum of every 4 KiB is kept beside the data, so that what a disk has changed is never read and is repaired.
    /// A change holds from the next attachment on; `status.integrity.checksums` says what holds now.
    #[serde(default)]
    pub checksums: bool,

    /// Whether every write is durable on all copies before it is acknowledged, also on disks with volatile caches. Hosts then go
    /// on after all copies have lost power. It cannot change.
    #[serde(default)]
    #[x_kube(validation = Rule::new("self == oldSelf").message("writeThrough cannot change: hosts rely on it for what they have written"))]
    pub write_through: bool,

    /// Whether two copies may share a node when there is no other place.
    #[serde(default)]
    pub replica_soft_anti_affinity: bool,

    /// Whether two copies may share a zone when there is no other place; absent for what the setting of that name says.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica_zone_soft_anti_affinity: Option<bool>,

    /// Whether two copies may share a disk when there is no other place; absent for what the setting of that name says.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica_disk_soft_anti_affinity: Option<bool>,

    /// Whether a copy is kept on the node that serves the volume.
    #[serde(default)]
    pub data_locality: DataLocality,

    /// Whether copies move to better places; absent for what the setting of that name says.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica_auto_balance: Option<AutoBalance>,

    /// Whether copies that it lacks are rebuilt while nobody has it attached; absent for what the setting of that name says.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offline_replica_rebuilding: Option<bool>,

    /// Which process its engine runs in, from the next attachment on; absent for what the setting `engine-isolation` says.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub isolation: Option<Isolation>,
    /// The EngineImage of its engine, which then has a process of its own; empty for the node's. An engine that has such
    /// a process changes over while it serves.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub engine_image: String,
    /// Tags that a node must all have to hold a copy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 63)))]
    pub node_selector: Vec<String>,

    /// Tags that a disk must all have to hold a copy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 63)))]
    pub disk_selector: Vec<String>,

    /// How many snapshots it may have; 0 for what the setting `snapshot-max-count` says.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 500))]
    pub snapshot_max_count: u32,

    /// When its snapshots hold so many bytes, no more are taken; 0 for no limit.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub snapshot_max_size: i64,

    /// What an operator asks to be done to the record, once. The answer is in `status.recoveries` under its id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<RecoveryRequest>,

    /// A snapshot whose contents the volume is to have again, once. The answer is in `status.revert` under its id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revert: Option<RevertRequest>,

    /// Compare all copies with their checksums, once. `status.integrity.verify` answers under the same id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify: Option<VerifyRequest>,
    /// Have its mounted file systems give back what they do not use, once: any text that was not here before. `status.trim`
    /// answers under it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 64))]
    pub trim: String,
}

impl VolumeSpec {
    /// A volume of so many bytes with the defaults for everything else.
    pub fn with_size(size: i64) -> Self {
        Self {
            size,
            source: None,
            adoption: None,
            number_of_replicas: default_number_of_replicas(),
            frontend: Frontend::default(),
            node_id: String::new(),
            allowed_hosts: Vec::new(),
            host_secrets: BTreeMap::new(),
            qos: Qos::default(),
            reservations: false,
            min_in_sync: default_min_in_sync(),
            checksums: false,
            write_through: false,
            replica_soft_anti_affinity: false,
            replica_zone_soft_anti_affinity: None,
            replica_disk_soft_anti_affinity: None,
            data_locality: DataLocality::default(),
            replica_auto_balance: None,
            offline_replica_rebuilding: None,
            node_selector: Vec::new(),
            disk_selector: Vec::new(),
            snapshot_max_count: 0,
            snapshot_max_size: 0,
            recovery: None,
            revert: None,
            verify: None,
            isolation: None,
            engine_image: String::new(),
            trim: String::new(),
        }
    }
}

fn default_number_of_replicas() -> u32 {
    3
}

fn default_min_in_sync() -> u32 {
    1
}

/// The existing data from which a volume is made: by default, the orphaned replicas of a volume with the same name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Adoption {
    /// UUID of the volume as hosts see it. Orphans that record another UUID are left alone. Defaults to the object's UID.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 36), pattern(r"^([0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12})?$"))]
    pub uuid: String,

    /// An unmanaged lvol that becomes the first replica instead. `size` is raised to the size of the lvol.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lvol: Option<LvolReference>,
}

/// An lvol on a disk of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LvolReference {
    /// Name of the node.
    #[schemars(length(min = 1, max = 63))]
    pub node: String,
    /// Name of the disk on that node.
    #[schemars(length(min = 1, max = 63))]
    pub disk: String,
    /// Name of the lvol.
    #[schemars(length(min = 1, max = 63))]
    pub name: String,
}

impl Volume {
    /// UUID of the volume's namespace, as hosts see it.
    pub fn uuid(&self) -> &str {
        let adopted = self.spec.adoption.as_ref().map(|adoption| adoption.uuid.as_str());
        adopted.filter(|uuid| !uuid.is_empty()).or(self.metadata.uid.as_deref()).unwrap_or_default()
    }

    /// Whether the volume is being adopted and has no membership record yet. Until then none of its data is deleted.
    pub fn is_adopting(&self) -> bool {
        self.spec.adoption.is_some() && self.status.as_ref().is_none_or(|status| status.config.is_none())
    }
}

/// What a new volume begins as.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct VolumeSource {
    /// A snapshot of another volume, by name. The size must be at least that of the snapshot; what is beyond reads as
    /// zeroes.
    #[schemars(length(min = 1, max = 63))]
    pub snapshot: String,

    /// Whether all of it is copied, to any disks, so that the volume does not rest on the snapshot. Absent: its first copies are
    /// clones on the disks that have the snapshot, which is deleted only after them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub full: bool,
}

/// What the volume is.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[x_kube(
    validation = Rule::new("!has(oldSelf.config) || has(self.config)").message("config, once there, cannot be taken away"),
    validation = Rule::new("oldSelf.state != 'deleting' || self.state == 'deleting'").message("a volume that is being deleted stays so")
)]
#[serde(rename_all = "camelCase")]
pub struct VolumeStatus {
    /// The node whose manager acts on this object.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,

    /// Where the volume is in its life.
    #[serde(default)]
    pub state: VolumeState,

    /// Whether the volume is attached only for maintenance: a snapshot, an expansion, a revert, a rebuild or an eviction. No host
    /// can connect, and a request to attach the volume takes precedence.
    #[serde(default, skip_serializing_if = "is_default")]
    pub maintenance: bool,

    /// Health of the volume's replicas.
    #[serde(default)]
    pub robustness: Robustness,

    /// Bytes that one replica occupies on its disk, including snapshots: the maximum over the in-sync replicas.
    #[serde(default)]
    #[schemars(range(min = 0))]
    pub used_bytes: i64,

    /// An epoch after which no engine has admitted hosts; absent if the volume was last attached for hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub idle_after_epoch: Option<u64>,

    /// Whether the volume had all its replicas in sync before maintenance began. Replicas that maintenance left behind are then
    /// rebuilt even if offline rebuilding is disabled.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restore_redundancy: bool,

    /// The latest failed rebuild on each disk, the newest last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    pub rebuild_failures: Vec<RebuildFailure>,

    /// The node where the engine runs, or ran last while the volume is not yet detached.
    #[serde(default, rename = "currentNodeID", skip_serializing_if = "String::is_empty")]
    pub current_node_id: String,

    /// What holds for acknowledged writes; absent while no engine runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consistency: Option<Consistency>,

    /// Why the consistency is `bestEffort`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consistency_reason: Option<ConsistencyReason>,

    /// Where hosts connect, while attached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<Endpoint>,

    /// The arbiter record: which copies have every acknowledged write. Only the agent of the engine's node changes it, and
    /// while there is no engine the agent that carries out `spec.recovery`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config: Option<VolumeConfig>,

    /// Who is registered with it, and who holds it. Only the agent of the engine that the record names changes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reservations: Option<Box<Reservations>>,

    /// What operators did to the record, the newest last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub recoveries: Vec<RecoveryHistoryEntry>,

    /// The latest revert to a snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revert: Option<RevertStatus>,

    /// The IDs of up to 100 earlier revert requests. A request that reuses one is refused, so that applying an old manifest does
    /// not repeat a revert.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 100))]
    pub previous_reverts: Vec<String>,

    /// Whether copies hold what was written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub integrity: Option<IntegrityStatus>,

    /// The latest trim that is over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trim: Option<TrimStatus>,
    /// Who uses it in Kubernetes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kubernetes: Option<Workload>,
    /// Copies that were set aside: they are neither used nor removed until an operator purges them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 40))]
    pub quarantined: Vec<QuarantinedReplica>,

    /// The value of the setting `recovery-generation` for which the record was last compared with all copies.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 1000000))]
    pub recovery_generation: u32,

    /// An engine has found that a copy knows more than the record: that is an old one. A recovery ends the doubt.
    #[serde(default, skip_serializing_if = "is_default")]
    pub stale_record: bool,

    /// The latest run of each recurring job, by the jobs' names.
    #[serde(default, skip_serializing_if = "JobRuns::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub recurring_jobs: JobRuns,

    /// Facts about the volume.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}

impl VolumeStatus {
    /// Whether the engine is the raid1 of upstream SPDK, which has no snapshots, checksums or online expansion.
    #[must_use]
    pub fn is_served_by_raid1(&self) -> bool {
        self.consistency_reason == Some(ConsistencyReason::Raid1Engine)
    }

    /// Whether the copy was set aside.
    pub fn is_discarded(&self, replica: &str) -> bool {
        self.quarantined.iter().any(|quarantined| quarantined.replica == replica)
    }

    /// The revert that is under way.
    pub fn reverting(&self) -> Option<&RevertStatus> {
        self.revert.as_ref().filter(|revert| revert.is_under_way())
    }
}

/// Maximum number of entries in `status.rebuildFailures`.
pub const REBUILD_FAILURES_MAX: usize = 8;

/// A failed rebuild, or a replica that ran out of space. The entry outlives the replica and delays the next rebuild on the disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RebuildFailure {
    /// Name of the replica.
    #[schemars(length(max = 63))]
    pub replica: String,
    /// Node of the replica.
    #[serde(rename = "nodeID")]
    #[schemars(length(max = 253))]
    pub node_id: String,
    /// Disk of the replica.
    #[serde(rename = "diskID")]
    #[schemars(length(max = 253))]
    pub disk_id: String,
    /// Time of the failure.
    pub at: Time,
    /// Cause of the failure.
    pub cause: ReplicaFailure,
    /// Number of consecutive failures on the disk.
    pub count: u32,
}

/// What came of a trim of a volume's file systems.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TrimStatus {
    /// The `spec.trim` that it answers.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// Bytes that the file systems have given back; what snapshots hold of them stays on the disks.
    #[serde(default, skip_serializing_if = "is_default")]
    pub bytes: i64,
    /// Why there was nothing to trim.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub skipped: String,
    /// Why it has failed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub error: String,
}

/// What an engine promises about acknowledged writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Consistency {
    /// An acknowledged write is never lost and never read back stale: the record is changed before an acknowledgement
    /// that rests on the change.
    Guaranteed,
    /// Some failures can lose acknowledged writes; `consistencyReason` says which.
    BestEffort,
}

/// Why a volume has best-effort consistency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ConsistencyReason {
    /// The engine is the raid1 of upstream SPDK, which acknowledges writes before the loss of a replica is recorded. If the
    /// engine and the remaining replicas fail at that moment, a replica without these writes may count as in sync.
    Raid1Engine,
    /// An in-sync replica is on upstream SPDK and on a disk with a volatile cache, which flushes do not reach. Flushed writes can
    /// be lost if only such replicas are left and all of them lose power.
    FlushesIgnored,
}

impl ConsistencyReason {
    /// Explains the reason in a clause.
    #[must_use]
    pub fn explanation(self) -> &'static str {
        match self {
            Self::Raid1Engine => "the raid1 of upstream SPDK does not wait for the membership record",
            Self::FlushesIgnored => "upstream SPDK does not pass flushes to the disk of a replica",
        }
    }
}

/// Where a volume is in its life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum VolumeState {
    /// Its copies are being made.
    #[default]
    Creating,
    /// No engine runs.
    Detached,
    /// The engine is on its way up.
    Attaching,
    /// Hosts can connect.
    Attached,
    /// The engine is on its way down.
    Detaching,
    /// The volume and its data are being removed. There is no way back.
    Deleting,
}

impl VolumeState {
    /// The word that the API uses for the state.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Creating => "creating",
            Self::Detached => "detached",
            Self::Attaching => "attaching",
            Self::Attached => "attached",
            Self::Detaching => "detaching",
            Self::Deleting => "deleting",
        }
    }
}

/// Health of a volume's replicas, whether or not the volume is attached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Robustness {
    /// The requested number of replicas are in sync, reachable and on working disks.
    Healthy,
    /// Fewer than wanted, but enough to go on.
    Degraded,
    /// No copy can be reached that has every acknowledged write.
    Faulted,
    /// It cannot be told now.
    #[default]
    Unknown,
}

impl Robustness {
    /// The word that the API uses.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Faulted => "faulted",
            Self::Unknown => "unknown",
        }
    }
}

/// Where hosts connect to a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Endpoint {
    /// NVMe qualified name of the volume's subsystem.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub nqn: String,
    /// IP address of the listener.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub traddr: String,
    /// TCP port of the listener.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 1, max = 65535))]
    pub trsvcid: u16,
    /// In place of these three, where it is on its node: the URI for `nbd`, the device for `ublk`, the socket for `vhost`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub path: String,
    /// UUID of the volume's namespace; it is the same after every attachment.
    pub uuid: String,
}

impl Endpoint {
    /// The address part with the volume's UUID.
    pub fn new(address: &Address, uuid: &str) -> Self {
        let Address { nqn, traddr, trsvcid } = address.clone();
        Self { nqn, traddr, trsvcid, path: String::new(), uuid: uuid.to_owned() }
    }

    /// Of a frontend that is for the node itself.
    pub fn local(path: &str, uuid: &str) -> Self {
        Self { path: path.to_owned(), uuid: uuid.to_owned(), ..Self::default() }
    }
}

/// The arbiter record of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[x_kube(
    validation = Rule::new("self.epoch >= oldSelf.epoch").message("epoch never falls"),
    validation = Rule::new("self.configNumber >= oldSelf.configNumber").message("configNumber never falls"),
    validation = Rule::new("self.size >= oldSelf.size").message("the recorded size never falls"),
    validation = Rule::new("self.engineIncarnation == oldSelf.engineIncarnation || self.epoch > oldSelf.epoch").message("engineInstance changes only with a higher epoch"),
    validation = Rule::new("(self.inSync == oldSelf.inSync && self.rebuilding == oldSelf.rebuilding) || self.configNumber > oldSelf.configNumber").message("a change of inSync or rebuilding must raise configNumber"),
    validation = Rule::new("self.lineage != oldSelf.lineage || self.inSync.all(r, r in oldSelf.inSync || r in oldSelf.rebuilding)").message("only a replica that was in sync or was being rebuilt can be in sync next, unless lineage changes"),
    validation = Rule::new("self.inSync.all(r, !(r in self.rebuilding))").message("a replica is either in sync or being rebuilt")
)]
#[serde(rename_all = "camelCase")]
pub struct VolumeConfig {
    /// The lineage: new when an operator forces the volume open or the record is rebuilt.
    #[schemars(length(min = 1, max = 64))]
    pub lineage: String,

    /// The epoch, raised by every engine that opens the volume; 0 before the first.
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub epoch: u64,

    /// The engine instance that raised the epoch; empty before the first.
    #[serde(default)]
    #[schemars(length(max = 64))]
    pub engine_incarnation: String,

    /// Number of this configuration; every change of the sets raises it.
    #[schemars(range(min = 1, max = 9007199254740991_i64))]
    pub config_number: u64,

    /// The replicas that have every acknowledged write; never empty.
    #[schemars(length(min = 1, max = 20), inner(length(min = 1, max = 63)))]
    pub in_sync: Vec<String>,

    /// The replicas that are being rebuilt.
    #[serde(default)]
    #[schemars(length(max = 20), inner(length(min = 1, max = 63)))]
    pub rebuilding: Vec<String>,

    /// The fewest replicas in sync with which writes are acknowledged.
    #[schemars(range(min = 1, max = 20))]
    pub min_in_sync: u32,

    /// The size that every replica in sync has, in bytes.
    #[schemars(range(min = 1048576))]
    pub size: i64,

    /// Whether the last engine closed the volume in order, so that all replicas in sync are equal.
    #[serde(default, skip_serializing_if = "is_default")]
    pub clean: bool,

    /// What was recorded of the volume's snapshots.
    #[serde(default, skip_serializing_if = "is_default")]
    pub snapshots: SnapshotTree,

    /// The latest checkpoint that is confirmed durable on each in-sync replica, by replica name. A replica that is found behind
    /// its entry was rolled back. Refreshed every 5 seconds while the volume is being written.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 20))]
    pub checkpoints: BTreeMap<String, Checkpoint>,
}

/// A position in the history of a volume, which every replica stores in its superblock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Checkpoint {
    /// Epoch of the engine that wrote the checkpoint.
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub epoch: u64,
    /// Number of the checkpoint within the epoch.
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub sequence: u64,
}

impl std::fmt::Display for Checkpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.epoch, self.sequence)
    }
}

/// Evidence that a replica was restored to an earlier image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Rollback {
    /// The checkpoint in the replica's superblock; 0.0 if the superblock is missing.
    pub found: Checkpoint,
    /// The later checkpoint that had been confirmed on the replica.
    pub confirmed: Checkpoint,
}

/// What the record says of a volume's snapshots. The snapshots themselves are objects of kind Snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotTree {
    /// How many snapshots were taken so far, and how often the volume was reverted.
    #[serde(default)]
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub version: u64,

    /// UUID of the latest one.
    #[serde(default)]
    #[schemars(length(max = 63))]
    pub last: String,

    /// The replicas that have the latest one.
    #[serde(default)]
    #[schemars(length(max = 20), inner(length(min = 1, max = 63)))]
    pub replicas: Vec<String>,

    /// UUID of what the replicas hold since the volume was reverted last; empty when it never was. A replica whose data is
    /// of another head is not this volume.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub head: String,

    /// UUID of the snapshot that the volume was reverted to last.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub head_parent: String,
}

impl VolumeConfig {
    /// Whether the record names the replica, in sync or being rebuilt.
    pub fn names(&self, replica: &str) -> bool {
        self.is_in_sync(replica) || self.rebuilding.iter().any(|name| name == replica)
    }

    /// Whether the replica has every acknowledged write.
    pub fn is_in_sync(&self, replica: &str) -> bool {
        self.in_sync.iter().any(|name| name == replica)
    }
}
