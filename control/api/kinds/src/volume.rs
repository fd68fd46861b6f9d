//! Volume: a replicated block device. Its status holds the mirror's membership record.
//!
//! *Invariants.* CEL transition rules protect the membership record (`status.config`), so that a writer with a stale
//! view cannot break these rules:
//!
//! - The epoch, the configuration number and the size never decrease.
//! - A change of the in-sync or rebuilding set increments the configuration number.
//! - The in-sync set is never empty.
//! - A replica can join the in-sync set only from the rebuilding set, unless the lineage changes.
//! - The engine instance changes only with a higher epoch.
//! - The record is never removed.

use std::collections::BTreeMap;

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Time;
use crate::access::{AttachedWith, Frontend, Qos, SECRET_NAME, Transport};
use crate::backup::LastBackup;
use crate::condition::Condition;
use crate::history::StandbySource;
use crate::integrity::{IntegrityStatus, VerifyRequest};
use crate::kubernetes::Workload;
use crate::placement::{AutoBalance, DataLocality, Isolation};
use crate::quantity;
use crate::recovery::{QuarantinedReplica, RecoveryHistoryEntry, RecoveryRequest};
use crate::recurring_job::JobRuns;
use crate::replica::ReplicaFailure;
use crate::restore::{BackupReference, ImportSource, RestoreRequest, RestoreStatus, Standby};
use crate::revert::{RevertRequest, RevertStatus};
use crate::types::{Address, is_default};

/// Maximum volume size, in bytes (64 TiB).
pub const MAX_SIZE_BYTES: i64 = 64 * 1024 * 1024 * 1024 * 1024;

/// Default logical sector size of a volume, in bytes.
pub const DEFAULT_SECTOR_SIZE: u32 = 4096;
/// The logical sector sizes that a volume can have, in bytes.
pub const SECTOR_SIZES: [u32; 2] = [512, DEFAULT_SECTOR_SIZE];
/// Maximum number of reactors of one volume. Beyond it, the mirror's own reactor limits the rate.
pub const REACTORS_MAX: u32 = 8;

/// Returns `size` if a volume can have this sector size.
pub fn valid_sector_size(size: u32) -> Option<u32> {
    SECTOR_SIZES.contains(&size).then_some(size)
}

/// Condition: whether all requested replicas are scheduled.
pub const CONDITION_SCHEDULED: &str = "Scheduled";
/// Condition: whether the replicas that an engine needs are running.
pub const CONDITION_REPLICAS_READY: &str = "ReplicasReady";
/// Condition: why the engine is not running; absent while it runs. It stays after a detachment if the engine could not open
/// the volume although its replicas were healthy.
pub const CONDITION_ENGINE_READY: &str = "EngineReady";
/// Reason of [`CONDITION_ENGINE_READY`]: the node's data plane lacks a capability that the volume needs.
pub const REASON_UNSUPPORTED: &str = "Unsupported";
/// Condition: whether the volume has the requested number of healthy replicas, and what is wrong with the others. Its
/// transition time starts the wait for a new replica.
pub const CONDITION_REDUNDANT: &str = "Redundant";
/// Condition: why the replicas cannot serve hosts or a mount has failed, and how to continue. Absent otherwise.
pub const CONDITION_USABLE: &str = "Usable";
/// Condition: whether missing replicas are being rebuilt; if not, why, when the next rebuild begins and why the last one failed.
/// Absent while no replica is missing.
pub const CONDITION_REBUILDING: &str = "Rebuilding";
/// Condition: why a replica that is evicted, deleted or surplus is still part of the volume; absent if there is none.
pub const CONDITION_REMOVAL_PENDING: &str = "ReplicaRemovalPending";
/// Condition: which in-sync replicas lack snapshots, and why copying them is blocked; absent if none does.
pub const CONDITION_SNAPSHOTS_MISSING: &str = "SnapshotsMissing";
/// Condition: which replicas are persistently slower than their peers; absent if there is none.
pub const CONDITION_SLOW_REPLICA: &str = "SlowReplica";
/// Reason of [`CONDITION_SLOW_REPLICA`]: every slow replica is out of sync, so none delays hosts.
pub const REASON_SLOW_EJECTED: &str = "Ejected";
/// Reason of [`CONDITION_SLOW_REPLICA`]: a slow replica stays in sync, because the volume needs it.
pub const REASON_SLOW_NEEDED: &str = "Needed";
/// Condition: why a change of `spec.minInSync` is not complete yet; absent once it is.
pub const CONDITION_MIN_IN_SYNC_PENDING: &str = "MinInSyncPending";
/// Condition: whether the membership record has been created.
pub const CONDITION_INITIALIZED: &str = "Initialized";
/// Condition: why the volume does not have the requested size yet. Absent once it does.
pub const CONDITION_EXPANDED: &str = "Expanded";
/// Reason of [`CONDITION_EXPANDED`]: the disk of a replica lacks the space for the requested size.
pub const REASON_INSUFFICIENT_SPACE: &str = "InsufficientSpace";
/// Condition: whether all replicas are independent of the source snapshot, and the progress of those that are not.
/// Absent unless `spec.flatten` is set.
pub const CONDITION_FLATTENED: &str = "Flattened";
/// Condition: whether the replicas are free of known data corruption. Absent until corruption is detected or a
/// verification has run.
pub const CONDITION_INTACT: &str = "Intact";
/// Condition: which in-sync replicas lack the checksums that the spec requests, and what to do; absent if none does.
pub const CONDITION_CHECKSUMS_MISSING: &str = "ChecksumsMissing";
/// Condition: whether an in-sync replica is on the node that serves the volume. Absent unless data locality is enabled.
pub const CONDITION_LOCAL: &str = "Local";
/// Condition: why a change of `isolation` or `engineImage` has not taken effect. Absent once the engine matches the
/// spec.
pub const CONDITION_ENGINE_CURRENT: &str = "EngineCurrent";
/// Condition: why a host is not admitted, or why the access policy is not in effect. Absent if there is no problem.
pub const CONDITION_ACCESSIBLE: &str = "Accessible";
/// Condition: which nodes with a replica the volume's node does not reach on the storage network. Absent if it reaches all.
pub const CONDITION_REPLICAS_REACHABLE: &str = "ReplicasReachable";
/// Condition: why the deletion is blocked.
pub const CONDITION_DELETION_BLOCKED: &str = "DeletionBlocked";
/// Reason of [`CONDITION_DELETION_BLOCKED`]: the volume was deleted while it was in use, and keeps operating until the deletion
/// is confirmed.
pub const REASON_DELETION_PENDING: &str = "DeletionPending";
/// Annotation that confirms a pending deletion. Its value must be `UID/DELETION_TIMESTAMP` of the Volume, so that it cannot be
/// written before the deletion and does not apply to any other.
pub const ANNOTATION_CONFIRM_DELETION: &str = "addax.io/confirm-deletion";
/// Annotation of a Volume: the formatting marker, which permits a mount to format the volume (ADR 90).
pub const ANNOTATION_FORMATTING: &str = "addax.io/csi-formatting";
/// Reason of [`CONDITION_ACCESSIBLE`]: a host may have cached writes that all replicas have lost.
pub const REASON_HOST_DENIED: &str = "HostDenied";
/// Annotation of a Volume: the parameters and source of its CreateVolume request, as JSON.
pub const ANNOTATION_CSI_ORIGIN: &str = "addax.io/csi-origin";
/// Label of a Volume: `true` or `false`, for whether Addax encrypts it. Unlike the annotations, it survives an adoption.
pub const LABEL_ENCRYPTED: &str = "addax.io/encrypted";
/// Condition: the membership record may be stale, so the volume is not opened. The message explains what to do. Absent
/// otherwise.
pub const CONDITION_RECOVERY_HOLD: &str = "RecoveryHold";

/// Desired state of the volume.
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
    doc = "A block device that is replicated across nodes.",
    validation = Rule::new("self.metadata.name.size() <= 52 && self.metadata.name.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')").message("metadata.name must be at most 52 lower-case letters, digits and '-', beginning and ending with a letter or digit"),
    validation = Rule::new("!has(oldSelf.status) || !has(oldSelf.status.config) || (has(self.status) && has(self.status.config))").message("status.config cannot be removed once it is set"),
    validation = Rule::new("!self.metadata.name.matches('^addax-image-')").message("metadata.name must not begin with addax-image-, which is reserved for the copies of backing images"),
    validation = Rule::new(no_shrink_rule()).message("size cannot shrink below the current size (status.config.size)"),
    validation = Rule::new("!has(self.status) || !has(self.status.config) || self.spec.minInSync <= oldSelf.spec.minInSync || self.spec.minInSync <= self.status.config.minInSync || self.spec.minInSync <= self.status.config.inSync.size()").message("minInSync cannot be raised above the number of in-sync replicas (status.config.inSync); wait until enough replicas are rebuilt"),
    validation = Rule::new("!has(self.spec.recovery) || self.spec.recovery.confirm == self.metadata.name").message("spec.recovery.confirm must be the volume's name"),
    printcolumn(name = "State", type_ = "string", json_path = ".status.state"),
    printcolumn(name = "Robustness", type_ = "string", json_path = ".status.robustness"),
    printcolumn(name = "Size", type_ = "string", json_path = ".status.display.size", description = "Current size of the volume"),
    printcolumn(name = "Used", type_ = "string", json_path = ".status.display.used", description = "Space that one replica occupies, including snapshots"),
    printcolumn(name = "Replicas", type_ = "integer", json_path = ".spec.numberOfReplicas"),
    printcolumn(name = "Node", type_ = "string", json_path = ".status.currentNodeID", description = "node on which the engine runs"),
    printcolumn(name = "Deletion", type_ = "string", json_path = ".status.conditions[?(@.type=='DeletionBlocked')].reason", description = "Reason why a requested deletion has not finished"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[x_kube(
    validation = Rule::new("self.minInSync <= self.numberOfReplicas").message("minInSync must not be above numberOfReplicas"),
    validation = Rule::new("!has(self.engineImage) || self.engineImage == '' || !has(self.isolation) || self.isolation == 'volume'").message("engineImage requires a dedicated process: isolation cannot be node"),
    validation = Rule::new("self.frontend in ['nvmf', 'rdma', 'none'] || !has(self.hostSecrets)").message("hostSecrets needs frontend: nvmf or rdma; access to a node-local frontend is controlled by file permissions"),
    validation = Rule::new("self.dataLocality != 'strict-local' || self.numberOfReplicas == 1").message("dataLocality strict-local needs numberOfReplicas: 1"),
    validation = Rule::new("has(self.source) == has(oldSelf.source) && (!has(self.source) || self.source.snapshot == oldSelf.source.snapshot && has(self.source.full) == has(oldSelf.source.full))").message("source cannot change after the volume is created"),
    validation = Rule::new("has(self.fromBackup) == has(oldSelf.fromBackup) && (!has(self.fromBackup) || self.fromBackup == oldSelf.fromBackup)").message("fromBackup cannot be added, changed or removed; use restore to restore an existing volume"),
    validation = Rule::new("!has(self.fromBackup) || !has(self.source) || has(self.adoption)").message("fromBackup and source cannot both be set"),
    validation = Rule::new("has(self.backingImage) == has(oldSelf.backingImage) && (!has(self.backingImage) || self.backingImage == oldSelf.backingImage)").message("backingImage cannot be added, changed or removed"),
    validation = Rule::new("!has(self.backingImage) || !has(self.source)").message("backingImage and source cannot both be set; a clone already has the contents of its source's image"),
    validation = Rule::new("!has(self.flatten) || !self.flatten || !has(self.backingImage) || self.backingImage == ''").message("a volume with a backing image cannot be flattened, because its rebuilds and backups rely on the image; create an independent volume with `addax volume clone --full`"),
    validation = Rule::new("!has(oldSelf.sectorSize) || has(self.sectorSize)").message("sectorSize cannot be removed once it is set"),
    validation = Rule::new("(has(self.instantRestore) && self.instantRestore) == (has(oldSelf.instantRestore) && oldSelf.instantRestore)").message("instantRestore cannot change after the volume is created"),
    validation = Rule::new("!has(self.instantRestore) || !self.instantRestore || has(self.fromBackup)").message("instantRestore requires fromBackup"),
    validation = Rule::new("!has(self.instantRestore) || !self.instantRestore || !has(self.standby)").message("instantRestore and standby cannot both be set; a standby volume admits no hosts"),
    validation = Rule::new("has(self.importFrom) == has(oldSelf.importFrom)").message("importFrom cannot be added or removed"),
    validation = Rule::new("!has(self.importFrom) || !(has(self.fromBackup) || has(self.source) || has(self.backingImage))").message("importFrom cannot be combined with fromBackup, source or backingImage"),
    validation = Rule::new("!has(self.standby) || has(self.fromBackup)").message("standby requires fromBackup"),
    validation = Rule::new("has(self.standby) == has(oldSelf.standby)").message("standby cannot be added or removed; set it to activate to use the volume"),
    validation = Rule::new("has(self.adoption) == has(oldSelf.adoption) && (!has(self.adoption) || self.adoption == oldSelf.adoption)").message("adoption cannot be added, changed or removed")
)]
#[serde(rename_all = "camelCase")]
pub struct VolumeSpec {
    /// Size of the volume: a whole number of `Mi`, `Gi` or `Ti`, such as `10Gi`, or a number of bytes. It must be a multiple of 1 MiB,
    /// from 1 MiB to 64 TiB, and can only be increased. `status.config.size` is the current size, and the `Expanded` condition
    /// explains a pending expansion.
    #[serde(deserialize_with = "quantity::deserialize")]
    #[schemars(schema_with = "quantity::volume_size_schema")]
    pub size: i64,

    /// Snapshot from which the volume is cloned. If unset, the volume starts empty. Immutable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<VolumeSource>,

    /// Whether a linked clone copies the data that it shares with its source snapshot, which can then be deleted. The
    /// volume can stay in use, and the `Flattened` condition shows the progress. Clearing the field stops the copying.
    #[serde(default, skip_serializing_if = "is_default")]
    pub flatten: bool,

    /// BackingImage whose contents the volume starts with. The replicas share one copy of the image per disk. Immutable.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(min = 1, max = 40))]
    pub backing_image: String,

    /// If set, the volume is created from data that already exists on disks, and never starts empty. Immutable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adoption: Option<Adoption>,

    /// Backup from which the volume is restored. Unless `instantRestore` is set, hosts cannot connect until the restore
    /// is complete. Immutable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_backup: Option<BackupReference>,

    /// Whether hosts can use the volume while `fromBackup` is copied in. The volume depends on the backup while
    /// `status.restore.phase` is `loading`. Immutable.
    #[serde(default, skip_serializing_if = "is_default")]
    pub instant_restore: bool,

    /// NBD export or raw file that is copied in while hosts use the volume. `size` is raised to the size of the source.
    /// Nothing may write to the source until `status.restore.phase` is `restored`. Change the field if the source has
    /// moved. It cannot be added or removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub import_from: Option<Box<ImportSource>>,

    /// Set this to the volume's UUID (`adoption.uuid`, `status.uuid` or else `metadata.uid`) to give up the source of a loading
    /// volume. The load first copies all data that it can still read. The rest is lost and reads as zeroes. Any other value is
    /// ignored, so that a copied manifest cannot affect another volume.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 64))]
    pub abandon_source: String,

    /// Whether `abandonSource` takes effect immediately. All data that is not copied yet is lost, even if it is readable.
    #[serde(default, skip_serializing_if = "is_default")]
    pub force_abandon: bool,

    /// If set, the volume is a standby volume, which applies each new backup of `fromBackup.volume` until it is
    /// activated. Changes have no effect after the activation has completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<Standby>,

    /// The volume whose backups a standby volume applies, among the volumes that have had the name `fromBackup.volume`.
    /// The backup controller sets it before the first backup is applied. Change it to follow another volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby_source: Option<Box<StandbySource>>,

    /// Number of replicas, 1 to 20. Defaults to 3.
    #[serde(default = "default_number_of_replicas")]
    #[schemars(range(min = 1, max = 20))]
    pub number_of_replicas: u32,

    /// Interface through which hosts access the volume. Defaults to `nvmf`. A change takes effect at the next
    /// attachment.
    #[serde(default)]
    pub frontend: Frontend,

    /// Node to which the volume should be attached, or empty if it should be detached. The attachment controller sets
    /// this field from the tickets of the VolumeAttachment with the same name.
    #[serde(default, rename = "nodeID", skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 253))]
    pub node_id: String,

    /// NQNs of the hosts that are allowed to connect, in addition to those in the active attachment ticket. All other
    /// hosts are denied.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 223)))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub allowed_hosts: Vec<String>,

    /// Maps the NQN of an allowed host to the name of the Secret with which it must authenticate. The Secret holds
    /// `dhchapKey` and optionally `dhchapCtrlrKey` for DH-HMAC-CHAP, and `psk` for TLS. Changed keys apply to new
    /// connections; existing connections are not affected.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64, "additionalProperties" = {"type": "string", "maxLength": 253, "pattern": SECRET_NAME}))]
    pub host_secrets: BTreeMap<String, String>,

    /// Removed in version 0.3. The field is accepted so that stored objects stay readable, but no host can attach a volume
    /// that sets it together with the frontend `nbd`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 65))]
    pub socket_owner: String,

    /// QoS limits on host I/O. A change takes effect immediately.
    #[serde(default, skip_serializing_if = "is_default")]
    pub qos: Qos,

    /// Removed in version 0.3. A volume that still has this field set admits no NVMe host, because a host that a
    /// reservation has fenced could write again. Set it to false, then detach the volume and attach it again.
    #[serde(default, skip_serializing_if = "is_default")]
    pub reservations: bool,

    /// Minimum number of replicas that must have a write before it is acknowledged. If fewer are in sync, writes wait.
    /// Defaults to 1. It can be lowered at any time, and raised up to the number of in-sync replicas.
    /// `status.config.minInSync` is the value in effect.
    #[serde(default = "default_min_in_sync")]
    #[schemars(range(min = 1, max = 20))]
    pub min_in_sync: u32,

    /// Whether to store a checksum for every 4 KiB block, so that corrupted data is detected and repaired instead of
    /// being returned. Defaults to true. `status.integrity.checksums` shows whether all replicas have them.
    // The field is always serialized, so the objects and labels of version 0.1 keep their earlier default.
    #[serde(default = "default_checksums")]
    pub checksums: bool,

    /// Whether every write is durable on all replicas before it is acknowledged, even on disks with volatile caches.
    /// Hosts can then resume I/O after all replicas have lost power. Immutable.
    #[serde(default)]
    #[x_kube(validation = Rule::new("self == oldSelf").message("writeThrough cannot change: hosts rely on it for the durability of earlier writes"))]
    pub write_through: bool,

    /// Logical sector size that hosts see, in bytes: 512 or 4096. The physical sector size is always 4096. If it is omitted,
    /// Addax sets it to the sector size of the source snapshot, backup, backing image or adopted data, to 512 for an
    /// import, or else to 4096.
    /// Immutable once it is set.
    // 0 means that it is not set yet.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("enum" = [512, 4096]))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("sectorSize cannot change: partition tables and file systems depend on it"))]
    pub sector_size: u32,

    /// Whether replicas may share a node if no other node is eligible.
    #[serde(default)]
    pub replica_soft_anti_affinity: bool,

    /// Whether replicas may share a zone if no other zone is eligible. Defaults to the setting
    /// `replica-zone-soft-anti-affinity`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica_zone_soft_anti_affinity: Option<bool>,

    /// Whether replicas may share a disk if no other disk is eligible. Defaults to the setting
    /// `replica-disk-soft-anti-affinity`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica_disk_soft_anti_affinity: Option<bool>,

    /// Policy for keeping a replica on the node that serves the volume. Defaults to `disabled`.
    #[serde(default)]
    pub data_locality: DataLocality,

    /// Policy for rebalancing replicas. Defaults to the setting `replica-auto-balance`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica_auto_balance: Option<AutoBalance>,

    /// Whether missing replicas are rebuilt while the volume is detached. Defaults to the setting
    /// `offline-replica-rebuilding`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offline_replica_rebuilding: Option<bool>,

    /// Number of the data plane's reactors over which the volume's I/O is spread. More reactors raise the rate of hosts with
    /// several queues, and add latency. A node with fewer reactors uses all that it has. Defaults to 1. A change takes effect at the
    /// next attachment.
    // 0 means 1.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 1, max = REACTORS_MAX))]
    pub reactors: u32,

    /// Whether the engine runs in the node's shared process (`node`) or in a dedicated one (`volume`). Defaults to the
    /// setting `engine-isolation`. A change takes effect at the next attachment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub isolation: Option<Isolation>,
    /// EngineImage for the volume's engine, which then runs in a dedicated process. If empty, the node's image is used.
    /// An engine that already has a dedicated process is upgraded live.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub engine_image: String,
    /// Tags that a node must have to hold a replica. All of them must match.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 63)))]
    pub node_selector: Vec<String>,

    /// Tags that a disk must have to hold a replica. All of them must match.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(min = 1, max = 63)))]
    pub disk_selector: Vec<String>,

    /// Zone that a node must be in to receive a replica. If empty, all zones are eligible. A change moves no replica.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub zone: String,

    /// Node on which the replica of a `strict-local` volume is created. The CSI driver sets it to the node of the pod.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 253))]
    pub initial_node: String,

    /// Position of a single-replica volume in a replicated workload, as `GROUP/MEMBER`. The replica avoids the nodes of the group's
    /// other members, and prefers those of its own. The CSI driver sets it for the claims of a StatefulSet.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 320), regex(pattern = r"^(.+/[^/]+)?$"))]
    pub spread_key: String,

    /// Maximum number of snapshots. If 0, the setting `snapshot-max-count` applies.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 500))]
    pub snapshot_max_count: u32,

    /// Limit on the total size of the snapshots, in bytes or as a quantity such as `10Gi`. No snapshot is created once the limit is
    /// reached. 0 means no limit.
    #[serde(default, skip_serializing_if = "is_default", deserialize_with = "quantity::deserialize")]
    #[schemars(schema_with = "quantity::schema")]
    pub snapshot_max_size: i64,

    /// Time in seconds for which the volume stays in the trash after its deletion. If 0, a deletion erases it at once.
    /// Defaults to the setting `trash-retention-seconds`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 31536000))]
    pub trash_retention_seconds: Option<u32>,

    /// One-time request for a recovery operation on the membership record. The result appears in `status.recoveries`
    /// with the same ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<RecoveryRequest>,

    /// One-time request to revert the volume to a snapshot. The result appears in `status.revert` with the same ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revert: Option<RevertRequest>,

    /// One-time request to replace the contents of the detached volume with a backup. The result appears in
    /// `status.restore` with the same ID. Removing the request cancels the restore and brings back the earlier contents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<RestoreRequest>,

    /// One-time request to verify all replicas against their checksums. The result appears in `status.integrity.verify`
    /// with the same ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify: Option<VerifyRequest>,
    /// Set this to a new value to trim the volume's mounted file systems once. The result appears in `status.trim` with
    /// this value as its ID.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 64))]
    pub trim: String,
}

fn default_checksums() -> bool {
    true
}

/// Where the first contents of a volume come from.
///
/// A spec can set several of the fields that name an origin, and the first variant that applies is the origin. For example,
/// a backup is restored on top of its backing image, and an adopted volume keeps the fields from its description.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Origin<'a> {
    /// A backup (`fromBackup`).
    Backup(&'a BackupReference),
    /// A disk outside of Addax (`importFrom`).
    Import(&'a ImportSource),
    /// A snapshot of another volume (`source`).
    Snapshot,
    /// A backing image (`backingImage`).
    BackingImage,
    /// Data that is already on disks (`adoption`), and whose earlier origin the spec does not name.
    Adoption,
    /// Nothing: the volume starts empty.
    Empty,
}

impl VolumeSpec {
    /// Returns where the first contents of the volume come from.
    pub fn origin(&self) -> Origin<'_> {
        match self {
            Self { from_backup: Some(backup), .. } => Origin::Backup(backup),
            Self { import_from: Some(source), .. } => Origin::Import(source),
            Self { source: Some(_), .. } => Origin::Snapshot,
            Self { backing_image, .. } if !backing_image.is_empty() => Origin::BackingImage,
            Self { adoption: Some(_), .. } => Origin::Adoption,
            _ => Origin::Empty,
        }
    }

    /// Returns the group and the member in `spreadKey`, if the volume has a single replica.
    pub fn spread(&self) -> Option<(&str, &str)> {
        self.spread_key.rsplit_once('/').filter(|_| self.number_of_replicas == 1)
    }

    /// Returns the node on which the volume's first replica must be created.
    pub fn initial_node(&self) -> Option<&str> {
        Some(self.initial_node.as_str())
            .filter(|node| !node.is_empty() && self.data_locality == DataLocality::StrictLocal)
    }

    /// Returns a spec for a volume of `size` bytes, with default values for all other fields.
    pub fn with_size(size: i64) -> Self {
        Self {
            size,
            source: None,
            flatten: false,
            backing_image: String::new(),
            adoption: None,
            from_backup: None,
            instant_restore: false,
            import_from: None,
            abandon_source: String::new(),
            force_abandon: false,
            standby: None,
            standby_source: None,
            restore: None,
            number_of_replicas: default_number_of_replicas(),
            frontend: Frontend::default(),
            node_id: String::new(),
            allowed_hosts: Vec::new(),
            host_secrets: BTreeMap::new(),
            socket_owner: String::new(),
            qos: Qos::default(),
            reservations: false,
            min_in_sync: default_min_in_sync(),
            checksums: default_checksums(),
            write_through: false,
            sector_size: DEFAULT_SECTOR_SIZE,
            replica_soft_anti_affinity: false,
            replica_zone_soft_anti_affinity: None,
            replica_disk_soft_anti_affinity: None,
            data_locality: DataLocality::default(),
            replica_auto_balance: None,
            offline_replica_rebuilding: None,
            node_selector: Vec::new(),
            disk_selector: Vec::new(),
            zone: String::new(),
            initial_node: String::new(),
            spread_key: String::new(),
            snapshot_max_count: 0,
            snapshot_max_size: 0,
            trash_retention_seconds: None,
            recovery: None,
            revert: None,
            verify: None,
            reactors: 0,
            isolation: None,
            engine_image: String::new(),
            trim: String::new(),
        }
    }
}

fn no_shrink_rule() -> String {
    let new = quantity::cel_bytes("self.spec.size");
    let old = quantity::cel_bytes("oldSelf.spec.size");
    format!("{new} >= {old} || (has(self.status) && has(self.status.config) && {new} >= self.status.config.size)")
}

fn default_number_of_replicas() -> u32 {
    3
}

fn default_min_in_sync() -> u32 {
    1
}

/// Existing data from which a volume is created. Defaults to the orphaned replicas of a volume with the same name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Adoption {
    /// UUID of the volume as hosts see it. Orphans that record another UUID are left alone. Defaults to the UUID that the
    /// replicas record, or else to the object's UID.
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

/// Returns the schema of an object whose fields the API server stores without validating them.
fn opaque_object(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    schemars::json_schema!({"type": "object", "nullable": true, "x-kubernetes-preserve-unknown-fields": true})
}

impl Volume {
    fn attached_with(&self) -> Option<&AttachedWith> {
        self.status.as_ref()?.attached_with.as_deref()
    }

    /// Returns the frontend of the current attachment, or of the next one if there is none.
    pub fn frontend(&self) -> Frontend {
        self.attached_with().map_or(self.spec.frontend, |current| current.frontend)
    }

    /// Whether the current attachment, or the next one if there is none, requests the reservations of version 0.2.
    pub fn has_reservations(&self) -> bool {
        self.attached_with().map_or(self.spec.reservations, |current| current.reservations)
    }

    /// Explains why no host can attach the volume, if it uses a frontend option that version 0.3 has removed (ADR 99).
    pub fn removed_frontend(&self) -> Option<String> {
        let name = self.metadata.name.as_deref().unwrap_or_default();
        match self.frontend() {
            Frontend::Vhost => Some(format!(
                "volume {name} has the frontend vhost, which version 0.3 has removed; detach the volume, run `addax volume \
                 set {name} --frontend nvmf`, and connect it with `addax connect`"
            )),
            Frontend::Nbd if !self.spec.socket_owner.is_empty() => Some(format!(
                "volume {name} has a socket owner, which version 0.3 has removed; run `addax volume set {name} \
                 --socket-owner ''`, and add `--frontend nvmf` if a virtual machine uses the volume"
            )),
            _ => None,
        }
    }

    /// Whether Addax encrypts the volume on its hosts. Returns `None` if that is not recorded, as after a manual restore.
    pub fn is_encrypted(&self) -> Option<bool> {
        let label = self.metadata.labels.as_ref().and_then(|labels| labels.get(LABEL_ENCRYPTED)?.parse().ok());
        label.or_else(|| {
            let origin = self.metadata.annotations.as_ref()?.get(ANNOTATION_CSI_ORIGIN)?;
            Some(serde_json::from_str::<serde_json::Value>(origin).ok()?["parameters"]["encrypted"] == "true")
        })
    }

    /// UUID by which hosts and backups identify the volume. It is the UID of the object that first created the data.
    pub fn uuid(&self) -> &str {
        let adopted = self.spec.adoption.as_ref().map(|adoption| adoption.uuid.as_str());
        let recorded = self.status.as_ref().map(|status| status.uuid.as_str());
        let known = [adopted, recorded, self.metadata.uid.as_deref()];
        known.into_iter().flatten().find(|uuid| !uuid.is_empty()).unwrap_or_default()
    }

    /// Whether the volume's deletion proceeds. Use this, and not the deletion timestamp, to stop work on a volume: a volume whose
    /// [deletion is pending](Self::is_deletion_pending) operates normally (confirmed deletion, rule 32).
    pub fn is_being_erased(&self) -> bool {
        self.metadata.deletion_timestamp.is_some() && !self.is_deletion_pending()
    }

    /// Whether the volume was deleted while it was in use, and waits for a confirmation or for its hosts to detach.
    pub fn is_deletion_pending(&self) -> bool {
        self.metadata.deletion_timestamp.is_some() && self.status.as_ref().is_some_and(|status| status.in_use)
    }

    /// The value of [`ANNOTATION_CONFIRM_DELETION`] that confirms the volume's deletion; `None` if none was requested.
    pub fn deletion_confirmation(&self) -> Option<String> {
        Some(format!("{}/{:.0}", self.metadata.uid.as_ref()?, self.metadata.deletion_timestamp.as_ref()?.0))
    }

    /// Whether the deletion of the volume has been confirmed.
    pub fn is_deletion_confirmed(&self) -> bool {
        let given = self.metadata.annotations.as_ref().and_then(|all| all.get(ANNOTATION_CONFIRM_DELETION));
        given.is_some() && given == self.deletion_confirmation().as_ref()
    }

    /// The merge patch that confirms the volume's deletion; `None` if none was requested. It fails on another volume of this name.
    pub fn confirm_deletion_patch(&self) -> Option<serde_json::Value> {
        let annotations = serde_json::json!({ANNOTATION_CONFIRM_DELETION: self.deletion_confirmation()?});
        Some(serde_json::json!({"metadata": {"uid": self.metadata.uid, "annotations": annotations}}))
    }

    /// Whether hosts that connect now see at least `size` bytes. The membership record has a new size shortly before the
    /// engine publishes it (atomic expansion, rule 20), and the manager removes the `Expanded` condition only
    /// afterwards.
    pub fn is_expanded_to(&self, size: i64) -> bool {
        let Some(status) = &self.status else { return false };
        let Some(config) = &status.config else { return false };
        let is_pending = crate::condition::get(&status.conditions, CONDITION_EXPANDED).is_some();
        let is_publishing = is_pending && config.size == self.spec.size;
        config.size >= size && !is_publishing
    }

    /// Whether the volume is being adopted and has no membership record yet. Until then none of its data is deleted.
    pub fn is_adopting(&self) -> bool {
        self.spec.adoption.is_some() && self.status.as_ref().is_none_or(|status| status.config.is_none())
    }
}

/// Source of a cloned volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct VolumeSource {
    /// Name of a snapshot of another volume. The volume must be at least as large as the snapshot; the additional space
    /// reads as zeroes.
    #[schemars(length(min = 1, max = 63))]
    pub snapshot: String,

    /// Whether to create a full clone, which can be placed on any disks and does not depend on the snapshot. If false,
    /// the first replicas are linked clones on the disks that hold the snapshot, and the snapshot cannot be deleted
    /// until they are deleted or flattened.
    #[serde(default, skip_serializing_if = "is_default")]
    pub full: bool,
}

/// Observed state of the volume.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[x_kube(
    validation = Rule::new("!has(oldSelf.config) || has(self.config)").message("config cannot be removed once it is set"),
    validation = Rule::new("oldSelf.state != 'deleting' || self.state == 'deleting'").message("state cannot change once the volume is being deleted")
)]
#[serde(rename_all = "camelCase")]
pub struct VolumeStatus {
    /// Node whose manager reconciles this object.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,

    /// UUID by which hosts and backups identify the volume, unless `spec.adoption.uuid` is set. It differs from the object's
    /// UID if the object was recreated for existing replicas.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 64))]
    pub uuid: String,

    /// Lifecycle state of the volume.
    #[serde(default)]
    pub state: VolumeState,

    /// Whether the volume is attached only for maintenance: a snapshot, an expansion, a revert, a rebuild or an eviction. No host
    /// can connect, and a request to attach the volume takes precedence.
    #[serde(default, skip_serializing_if = "is_default")]
    pub maintenance: bool,

    /// Whether a host's attachment is requested or open. Once the volume has been deleted, the field stays set after a detachment,
    /// and no data is erased until the deletion is confirmed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub in_use: bool,

    /// Set in the state `deleting` if the replicas move to the trash instead of being erased.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trash: Option<Box<crate::trash::TrashPeriod>>,

    /// Health of the volume's replicas.
    #[serde(default)]
    pub robustness: Robustness,

    /// Number of healthy in-sync replicas, from which `robustness` is derived. Replicas that share a node, zone or disk against
    /// the volume's anti-affinity count as one. Absent while the volume is being created or is in recovery hold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub healthy_replicas: Option<u32>,

    /// Bytes that one replica occupies on its disk, including snapshots: the maximum over the in-sync replicas.
    #[serde(default)]
    #[schemars(range(min = 0))]
    pub used_bytes: i64,

    /// Bytes of `usedBytes` that belong to deleted snapshots with several children, as after a revert. A replica frees
    /// such a snapshot when only one of its children remains.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub retained_bytes: i64,

    /// Deleted snapshots, by UUID, that an unavailable replica still holds or that the volume was once reverted to.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 512))]
    pub deleted_snapshots: BTreeMap<String, crate::snapshot::DeletedSnapshot>,

    /// Rounded sizes for the columns of `kubectl get`. Programs should read `config.size` and `usedBytes` instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub display: Option<Box<DisplaySizes>>,

    /// An epoch after which no engine has admitted hosts; absent if the volume was last attached for hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub idle_after_epoch: Option<u64>,

    /// Whether the volume had all its replicas in sync before maintenance began. Replicas that maintenance left behind are then
    /// rebuilt even if offline rebuilding is disabled.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restore_redundancy: bool,

    /// Latest failed rebuild on each disk, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    pub rebuild_failures: Vec<RebuildFailure>,

    /// Node on which the engine runs, or last ran if the volume is not yet detached.
    #[serde(default, rename = "currentNodeID", skip_serializing_if = "String::is_empty")]
    pub current_node_id: String,

    /// Endpoint to which hosts connect. Set only while the volume is attached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<Endpoint>,

    /// The active path and the standby paths of a volume that is attached with failover, ordered by node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<crate::paths::VolumePath>,

    /// Set during the last step of an expansion, in which no node offers a standby path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_withdrawal: Option<crate::paths::PathWithdrawal>,

    /// Index of the controller ID range that the next new path gets.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 62))]
    pub next_controller_id_range: u32,

    /// NQNs of the hosts that are connected. The client of a node-local frontend appears as
    /// `nqn.2026-11.io.addax:host:local`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub connected_hosts: Vec<String>,

    /// Membership record, which lists the replicas that have every acknowledged write. Only the agent on the engine's
    /// node changes it or, while there is no engine, the agent that executes `spec.recovery`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config: Option<VolumeConfig>,

    /// Copy of the facts that the replicas store, such as whether a host was ever admitted. Absent until the volume is
    /// first opened.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub facts: Option<Box<crate::facts::VolumeFacts>>,

    /// NVMe reservation state of version 0.2. Agents of that version need it to keep hosts fenced until they are upgraded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "opaque_object")]
    pub reservations: Option<Box<serde_json::Value>>,

    /// Settings of the current attachment. A move or a failover keeps them, even if the spec has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attached_with: Option<Box<AttachedWith>>,

    /// History of recovery operations, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub recoveries: Vec<RecoveryHistoryEntry>,

    /// Status of the current or most recent revert.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revert: Option<RevertStatus>,

    /// IDs of up to 100 earlier revert requests. A request that reuses one is rejected, so that applying an old
    /// manifest does not repeat a revert.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 100))]
    pub previous_reverts: Vec<String>,

    /// Status of the current or most recent restore from a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<Box<RestoreStatus>>,

    /// Results of the most recent backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backup: Option<Box<LastBackup>>,

    /// Data integrity status of the replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub integrity: Option<IntegrityStatus>,

    /// Result of the most recent completed trim.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trim: Option<TrimStatus>,
    /// Kubernetes objects that use the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kubernetes: Option<Workload>,
    /// The PersistentVolumeClaim that is bound to the volume, or that was bound last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_claim: Option<Box<crate::claim::LastClaim>>,
    /// Quarantined replicas. They are neither used nor deleted until an operator purges them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 40))]
    pub quarantined: Vec<QuarantinedReplica>,

    /// Value of the setting `recovery-generation` when the membership record was last checked against all replicas.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 1000000))]
    pub recovery_generation: u32,

    /// Whether an engine found that the membership record is older than the metadata on a replica. A recovery clears
    /// this flag.
    #[serde(default, skip_serializing_if = "is_default")]
    pub stale_record: bool,

    /// Latest run of each recurring job, by job name.
    #[serde(default, skip_serializing_if = "JobRuns::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub recurring_jobs: JobRuns,

    /// Recurring jobs that back up the volume on a schedule. Suspended jobs are not listed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64), inner(length(max = 63)))]
    pub backup_jobs: Vec<String>,

    /// Whether the labels of the volume or its PersistentVolumeClaim select a backup job. Otherwise, the backup jobs of the group
    /// `default` apply.
    #[serde(default, skip_serializing_if = "is_default")]
    pub selects_backup_job: bool,

    /// Conditions of the volume.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}

/// The sizes of a volume in human-readable form.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DisplaySizes {
    /// Current size of the volume, such as `10Gi`.
    pub size: String,
    /// Space that one replica occupies, such as `1.5Gi`.
    pub used: String,
}

impl VolumeStatus {
    /// Whether the replica is quarantined.
    pub fn is_discarded(&self, replica: &str) -> bool {
        self.quarantined.iter().any(|quarantined| quarantined.replica == replica)
    }

    /// Returns the revert that is in progress, if any.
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

/// Result of trimming a volume's file systems.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TrimStatus {
    /// Value of `spec.trim` that requested the trim.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// Number of bytes that the file systems released. Blocks that snapshots still reference stay allocated.
    #[serde(default, skip_serializing_if = "is_default")]
    pub bytes: i64,
    /// Reason why the trim was skipped.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub skipped: String,
    /// Reason why the trim failed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub error: String,
}

/// Lifecycle state of a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum VolumeState {
    /// The replicas are being created.
    #[default]
    Creating,
    /// No engine is running.
    Detached,
    /// The engine is starting.
    Attaching,
    /// Hosts can connect.
    Attached,
    /// The engine is shutting down.
    Detaching,
    /// The volume and its data are being deleted. This state is final.
    Deleting,
}

impl VolumeState {
    /// Returns the value as spelled in the API.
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
    /// Fewer replicas than requested are healthy, but the volume is usable.
    Degraded,
    /// No in-sync replica is reachable.
    Faulted,
    /// The health cannot currently be determined.
    #[default]
    Unknown,
}

impl Robustness {
    /// Returns the value as spelled in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Faulted => "faulted",
            Self::Unknown => "unknown",
        }
    }
}

/// Endpoint to which the hosts of a volume connect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Endpoint {
    /// NVMe qualified name of the volume's subsystem.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub nqn: String,
    /// Transport of the listener. Defaults to `tcp`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub transport: Transport,
    /// IP address of the listener.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub traddr: String,
    /// Port of the listener.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 1, max = 65535))]
    pub trsvcid: u16,
    /// Location of a node-local frontend: the URI for `nbd`, or the device for `ublk`. If it is set,
    /// `nqn`, `traddr` and `trsvcid` are unset.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub path: String,
    /// UUID of the volume's namespace. It is stable across attachments.
    pub uuid: String,
}

impl Endpoint {
    /// Returns the endpoint of an NVMe over Fabrics frontend.
    pub fn new(transport: Transport, address: &Address, uuid: &str) -> Self {
        let Address { nqn, traddr, trsvcid } = address.clone();
        Self { nqn, transport, traddr, trsvcid, path: String::new(), uuid: uuid.to_owned() }
    }

    /// Returns the endpoint of a node-local frontend.
    pub fn local(path: &str, uuid: &str) -> Self {
        Self { path: path.to_owned(), uuid: uuid.to_owned(), ..Self::default() }
    }
}

/// Membership record of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[x_kube(
    validation = Rule::new("self.epoch >= oldSelf.epoch").message("epoch must not decrease"),
    validation = Rule::new("self.configNumber >= oldSelf.configNumber").message("configNumber must not decrease"),
    validation = Rule::new("self.size >= oldSelf.size").message("the recorded size must not decrease"),
    validation = Rule::new("self.engineIncarnation == oldSelf.engineIncarnation || self.epoch > oldSelf.epoch").message("engineIncarnation changes only with a higher epoch"),
    validation = Rule::new("(self.inSync == oldSelf.inSync && self.rebuilding == oldSelf.rebuilding) || self.configNumber > oldSelf.configNumber").message("a change of inSync or rebuilding must raise configNumber"),
    validation = Rule::new("self.lineage != oldSelf.lineage || self.inSync.all(r, r in oldSelf.inSync || r in oldSelf.rebuilding)").message("only a replica that was in sync or was being rebuilt can be in sync next, unless lineage changes"),
    validation = Rule::new("self.inSync.all(r, !(r in self.rebuilding))").message("a replica is either in sync or being rebuilt")
)]
#[serde(rename_all = "camelCase")]
pub struct VolumeConfig {
    /// Identifier of the volume's history. A forced open or a recovery starts a new lineage.
    #[schemars(length(min = 1, max = 64))]
    pub lineage: String,

    /// Epoch, which increases each time an engine opens the volume. 0 until the volume is first opened.
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub epoch: u64,

    /// Incarnation ID of the engine that started this epoch. Empty until the volume is first opened.
    #[serde(default)]
    #[schemars(length(max = 64))]
    pub engine_incarnation: String,

    /// Configuration number, which increases with every change of `inSync` or `rebuilding`.
    #[schemars(range(min = 1, max = 9007199254740991_i64))]
    pub config_number: u64,

    /// Replicas that have every acknowledged write. Never empty.
    #[schemars(length(min = 1, max = 20), inner(length(min = 1, max = 63)))]
    pub in_sync: Vec<String>,

    /// The replicas that are being rebuilt.
    #[serde(default)]
    #[schemars(length(max = 20), inner(length(min = 1, max = 63)))]
    pub rebuilding: Vec<String>,

    /// Minimum number of in-sync replicas required to acknowledge a write.
    #[schemars(range(min = 1, max = 20))]
    pub min_in_sync: u32,

    /// Size of the volume on every in-sync replica, in bytes.
    #[schemars(range(min = 1048576))]
    pub size: i64,

    /// Whether the last engine closed the volume cleanly, so that all in-sync replicas are identical.
    #[serde(default, skip_serializing_if = "is_default")]
    pub clean: bool,

    /// Recorded state of the volume's snapshot tree.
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

/// Snapshot state in the membership record. The individual snapshots are Snapshot objects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotTree {
    /// Version of the snapshot tree, which increases with every snapshot and every revert.
    #[serde(default)]
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub version: u64,

    /// UUID of the latest snapshot.
    #[serde(default)]
    #[schemars(length(max = 63))]
    pub last: String,

    /// Replicas that hold the latest snapshot.
    #[serde(default)]
    #[schemars(length(max = 20), inner(length(min = 1, max = 63)))]
    pub replicas: Vec<String>,

    /// UUID of the head that the last revert created. Empty if the volume was never reverted. A replica with a
    /// different head does not hold the volume's current data.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub head: String,

    /// UUID of the snapshot to which the volume was last reverted.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub head_parent: String,
}

impl VolumeConfig {
    /// Whether the record lists the replica as in sync or being rebuilt.
    pub fn names(&self, replica: &str) -> bool {
        self.is_in_sync(replica) || self.rebuilding.iter().any(|name| name == replica)
    }

    /// Whether the replica has every acknowledged write.
    pub fn is_in_sync(&self, replica: &str) -> bool {
        self.in_sync.iter().any(|name| name == replica)
    }
}
