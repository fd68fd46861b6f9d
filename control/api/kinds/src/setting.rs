//! Setting: a cluster-wide configuration value. [`SETTINGS`] lists all settings.
//!
//! Each setting has an object. While its value is empty, the default of the running release applies. The API server
//! rejects invalid values (`rules`). If one is stored anyway, the default applies, `status.applied` is false and the
//! status gives the reason. A typo can therefore never stop the controllers.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::ValidationRule;
use kube::{CustomResource, KubeSchema};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::kubernetes::{DrainPolicy, PodDeletionPolicy};
use crate::placement::{AutoBalance, Isolation};

/// Desired value of the setting.
#[derive(CustomResource, Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[kube(
    group = "addax.io",
    version = "v1alpha1",
    kind = "Setting",
    plural = "settings",
    shortname = "axset",
    category = "addax",
    namespaced,
    status = "SettingStatus",
    derive = "PartialEq",
    doc = "A cluster-wide configuration value. The name of the object is the name of the setting.",
    printcolumn(name = "Value", type_ = "string", json_path = ".status.value", description = "effective value"),
    printcolumn(
        name = "Requested",
        type_ = "string",
        json_path = ".spec.value",
        description = "configured value; empty for the default"
    ),
    printcolumn(name = "Applied", type_ = "boolean", json_path = ".status.applied"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.message", priority = 1),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct SettingSpec {
    /// Value of the setting, as a string. If empty, the default applies.
    #[serde(default)]
    #[schemars(length(max = 4096))]
    pub value: String,
}

/// Observed state of the setting.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct SettingStatus {
    /// Node whose manager reconciles this object.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,

    /// Effective value: `spec.value` if it is set and valid, and otherwise the default.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 4096))]
    pub value: String,

    /// Whether the configured value has taken effect on all nodes.
    #[serde(default)]
    pub applied: bool,

    /// Last value read from the ConfigMap `addax-settings`. The ConfigMap's value is applied whenever it changes, so a
    /// manual change lasts until then.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub from_config_map: String,
    /// Reason why the value has not taken effect yet.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}

/// Type of a setting's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingType {
    /// `true` or `false`.
    Bool,
    /// The name of an object.
    Name,
    /// One of the listed values.
    Word(&'static [&'static str]),
    /// An integer from `min` to `max`.
    Integer {
        /// Minimum value.
        min: i64,
        /// Maximum value.
        max: i64,
    },
}

/// Definition of a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SettingInfo {
    /// Name of the setting and of its object.
    pub name: &'static str,
    /// Type and range of the value.
    pub type_: SettingType,
    /// Default value.
    pub default: &'static str,
    /// User-facing description.
    pub doc: &'static str,
}

/// Default number of replicas of a new volume.
pub const DEFAULT_REPLICA_COUNT: &str = "default-replica-count";
/// Whether replicas of a volume may share a node by default.
pub const REPLICA_SOFT_ANTI_AFFINITY: &str = "replica-soft-anti-affinity";
/// Over-provisioning limit of a disk.
pub const STORAGE_OVER_PROVISIONING_PERCENTAGE: &str = "storage-over-provisioning-percentage";
/// Minimum free space of a disk.
pub const STORAGE_MINIMAL_AVAILABLE_PERCENTAGE: &str = "storage-minimal-available-percentage";
/// Share of the default disk that is reserved for other uses.
pub const STORAGE_RESERVED_PERCENTAGE_FOR_DEFAULT_DISK: &str = "storage-reserved-percentage-for-default-disk";
/// Time to wait for a failed replica before replacing it.
pub const REPLICA_REPLENISHMENT_WAIT_INTERVAL: &str = "replica-replenishment-wait-interval";
/// Incremented after the cluster's objects are restored from a backup.
pub const RECOVERY_GENERATION: &str = "recovery-generation";
/// Maximum number of concurrent rebuilds per node.
pub const CONCURRENT_REPLICA_REBUILD_PER_NODE_LIMIT: &str = "concurrent-replica-rebuild-per-node-limit";
/// Maximum number of snapshots per volume.
pub const SNAPSHOT_MAX_COUNT: &str = "snapshot-max-count";
/// Interval between automatic verifications of a volume.
pub const VERIFY_INTERVAL_DAYS: &str = "verify-interval-days";
/// Duration of a node's lease.
pub const NODE_LEASE_DURATION_SECONDS: &str = "node-lease-duration-seconds";
/// Interval between renewals of a node's lease.
pub const NODE_LEASE_RENEW_SECONDS: &str = "node-lease-renew-seconds";
/// Cluster-wide rebuild bandwidth limit, in MiB/s.
pub const REBUILD_BANDWIDTH_CLUSTER_LIMIT: &str = "rebuild-bandwidth-cluster-limit";
/// Per-node rebuild bandwidth limit, in MiB/s.
pub const REBUILD_BANDWIDTH_PER_NODE_LIMIT: &str = "rebuild-bandwidth-per-node-limit";
/// Whether detached volumes are rebuilt.
pub const OFFLINE_REPLICA_REBUILDING: &str = "offline-replica-rebuilding";
/// Default policy for rebalancing replicas.
pub const REPLICA_AUTO_BALANCE: &str = "replica-auto-balance";
/// Disk usage above which a disk counts as nearly full.
pub const REPLICA_AUTO_BALANCE_DISK_PRESSURE_PERCENTAGE: &str = "replica-auto-balance-disk-pressure-percentage";
/// Whether replicas of a volume may share a disk by default.
pub const REPLICA_DISK_SOFT_ANTI_AFFINITY: &str = "replica-disk-soft-anti-affinity";
/// Whether replicas of a volume may share a zone by default.
pub const REPLICA_ZONE_SOFT_ANTI_AFFINITY: &str = "replica-zone-soft-anti-affinity";
/// Whether engines eject replicas that are persistently slower than their peers.
pub const SLOW_REPLICA_EJECTION: &str = "slow-replica-ejection";
/// Whether replica traffic between nodes uses TLS.
pub const REPLICA_TRAFFIC_ENCRYPTION: &str = "replica-traffic-encryption";
/// EngineImage that the nodes run.
pub const DEFAULT_ENGINE_IMAGE: &str = "default-engine-image";
/// Default process isolation of engines.
pub const ENGINE_ISOLATION: &str = "engine-isolation";
/// Whether pods leave a failed node without waiting for Kubernetes.
pub const FAST_POD_FAILOVER: &str = "fast-pod-failover";
/// Longest hold-back of a node or replica that fails repeatedly.
pub const HOLD_BACK_MAX_SECONDS: &str = "hold-back-max-seconds";
/// Whether nodes that are down are tainted.
pub const NODE_DOWN_OUT_OF_SERVICE_TAINT: &str = "node-down-out-of-service-taint";
/// Policy for deleting the pods of nodes that are down.
pub const NODE_DOWN_POD_DELETION_POLICY: &str = "node-down-pod-deletion-policy";
/// Time after which a node that is not ready counts as down.
pub const NODE_DOWN_WAIT_SECONDS: &str = "node-down-wait-seconds";
/// Policy for blocking node drains.
pub const NODE_DRAIN_POLICY: &str = "node-drain-policy";
/// Maximum time for which a drain is blocked.
pub const NODE_DRAIN_TIMEOUT_SECONDS: &str = "node-drain-timeout-seconds";
/// Whether orphans are deleted automatically.
pub const ORPHAN_AUTO_DELETION: &str = "orphan-auto-deletion";
/// Grace period before an orphan is deleted automatically.
pub const ORPHAN_AUTO_DELETION_GRACE_SECONDS: &str = "orphan-auto-deletion-grace-seconds";
/// Time for which a deleted volume stays in the trash.
pub const TRASH_RETENTION_SECONDS: &str = "trash-retention-seconds";
/// Maximum time for which an engine upgrade waits for volumes.
pub const ENGINE_UPGRADE_WAIT_SECONDS: &str = "engine-upgrade-wait-seconds";

/// All settings, sorted by name.
pub const SETTINGS: &[SettingInfo] = &[
    SettingInfo {
        name: CONCURRENT_REPLICA_REBUILD_PER_NODE_LIMIT,
        type_: SettingType::Integer { min: 0, max: 100 },
        default: "5",
        doc: "Maximum number of replicas that are rebuilt concurrently on one node. 0 disables rebuilds.",
    },
    SettingInfo {
        name: DEFAULT_ENGINE_IMAGE,
        type_: SettingType::Name,
        default: "",
        doc: "EngineImage that is rolled out live to all nodes, one at a time. If empty, nodes run the installed \
         executable.",
    },
    SettingInfo {
        name: DEFAULT_REPLICA_COUNT,
        type_: SettingType::Integer { min: 1, max: 20 },
        default: "3",
        doc: "Number of replicas that `addax volume create` uses when `--replicas` is omitted.",
    },
    SettingInfo {
        name: ENGINE_ISOLATION,
        type_: SettingType::Word(Isolation::WORDS),
        default: "node",
        doc: "Whether engines share the node's data-plane process (node) or each run in a dedicated process \
         (volume). Takes effect at a volume's next attachment.",
    },
    SettingInfo {
        name: ENGINE_UPGRADE_WAIT_SECONDS,
        type_: SettingType::Integer { min: 0, max: 604_800 },
        default: "600",
        doc: "Maximum time, in seconds, that a node delays its engine upgrade for volumes that are being opened \
         or rebuilt.",
    },
    SettingInfo {
        name: FAST_POD_FAILOVER,
        type_: SettingType::Bool,
        default: "false",
        doc: "Whether the pods of StatefulSets and Deployments are force-deleted within seconds when their node is down \
         or cut off from the storage network, so that they start on another node.",
    },
    SettingInfo {
        name: HOLD_BACK_MAX_SECONDS,
        type_: SettingType::Integer { min: 0, max: 3600 },
        default: "600",
        doc: "Maximum time, in seconds, for which a node or replica that fails repeatedly is held back. 0 disables \
         the hold-back.",
    },
    SettingInfo {
        name: NODE_DOWN_OUT_OF_SERVICE_TAINT,
        type_: SettingType::Bool,
        default: "false",
        doc: "Whether a node that is down and has attached volumes gets the Kubernetes out-of-service taint, \
         which releases all its pods and volumes.",
    },
    SettingInfo {
        name: NODE_DOWN_POD_DELETION_POLICY,
        type_: SettingType::Word(PodDeletionPolicy::WORDS),
        default: "do-nothing",
        doc: "Kinds of pods with volumes that are force-deleted when their node is down, so that they can start \
         on another node.",
    },
    SettingInfo {
        name: NODE_DOWN_WAIT_SECONDS,
        type_: SettingType::Integer { min: 0, max: 3600 },
        default: "30",
        doc: "Time, in seconds, that a node must be not ready before its pods are deleted or it is tainted. \
         Kubernetes must also report the node as not ready.",
    },
    SettingInfo {
        name: NODE_DRAIN_POLICY,
        type_: SettingType::Word(DrainPolicy::WORDS),
        default: "block-if-last-replica",
        doc: "Policy that determines when the drain of a cordoned node is blocked, and which replicas are moved \
         off the node.",
    },
    SettingInfo {
        name: NODE_DRAIN_TIMEOUT_SECONDS,
        type_: SettingType::Integer { min: 1, max: 604_800 },
        default: "3600",
        doc: "Time, in seconds, after which a blocked drain is allowed to proceed, unless the node has the last in-sync replica of a volume.",
    },
    SettingInfo {
        name: NODE_LEASE_DURATION_SECONDS,
        type_: SettingType::Integer { min: 2, max: 600 },
        default: "12",
        doc: "Time, in seconds, after its last lease renewal at which a node is considered down and other nodes \
         take over its objects.",
    },
    SettingInfo {
        name: NODE_LEASE_RENEW_SECONDS,
        type_: SettingType::Integer { min: 1, max: 300 },
        default: "4",
        doc: "Interval between a node's lease renewals, in seconds. It is capped at one third of \
         `node-lease-duration-seconds`.",
    },
    SettingInfo {
        name: OFFLINE_REPLICA_REBUILDING,
        type_: SettingType::Bool,
        default: "false",
        doc: "Whether a degraded, detached volume is temporarily attached, without hosts, to rebuild its missing \
         replicas.",
    },
    SettingInfo {
        name: ORPHAN_AUTO_DELETION,
        type_: SettingType::Bool,
        default: "false",
        doc: "Whether an orphan's data is deleted automatically when its volume has all its replicas and a newer \
         membership record.",
    },
    SettingInfo {
        name: ORPHAN_AUTO_DELETION_GRACE_SECONDS,
        type_: SettingType::Integer { min: 0, max: 2_592_000 },
        default: "300",
        doc: "Minimum age of an orphan, in seconds, before `orphan-auto-deletion` deletes it.",
    },
    SettingInfo {
        name: REBUILD_BANDWIDTH_CLUSTER_LIMIT,
        type_: SettingType::Integer { min: 0, max: 1_000_000 },
        default: "0",
        doc: "Total rebuild bandwidth of the cluster, in MiB/s, divided among the nodes that are rebuilding. 0 \
         means unlimited.",
    },
    SettingInfo {
        name: REBUILD_BANDWIDTH_PER_NODE_LIMIT,
        type_: SettingType::Integer { min: 0, max: 1_000_000 },
        default: "0",
        doc: "Total rebuild and scrub bandwidth of the engines on one node, in MiB/s. 0 means unlimited.",
    },
    SettingInfo {
        name: RECOVERY_GENERATION,
        type_: SettingType::Integer { min: 0, max: 1_000_000 },
        default: "0",
        doc: "Increment this after restoring the cluster's objects from a backup. Each volume is then put on \
         hold until its membership record has been checked against all its replicas.",
    },
    SettingInfo {
        name: REPLICA_AUTO_BALANCE,
        type_: SettingType::Word(AutoBalance::WORDS),
        default: "disabled",
        doc: "Replica balancing policy. least-effort moves apart replicas that share a node, zone or disk. \
         best-effort also relieves a nearly full disk at once, instead of after a minute.",
    },
    SettingInfo {
        name: REPLICA_AUTO_BALANCE_DISK_PRESSURE_PERCENTAGE,
        type_: SettingType::Integer { min: 1, max: 100 },
        default: "90",
        doc: "Percentage of a disk's limit that is promised, or of its capacity that is used, above which Addax moves replicas \
              to emptier disks. With 100, replicas move only for a refused request.",
    },
    SettingInfo {
        name: REPLICA_DISK_SOFT_ANTI_AFFINITY,
        type_: SettingType::Bool,
        default: "true",
        doc: "Whether replicas of a volume that may share a node may also share a disk if no other disk is eligible.",
    },
    SettingInfo {
        name: REPLICA_REPLENISHMENT_WAIT_INTERVAL,
        type_: SettingType::Integer { min: 0, max: 86400 },
        default: "600",
        doc: "Time, in seconds, that a degraded volume waits for a failed replica to return before a replacement \
         is created.",
    },
    SettingInfo {
        name: REPLICA_SOFT_ANTI_AFFINITY,
        type_: SettingType::Bool,
        default: "false",
        doc: "Whether replicas of any volume may share a node if no other node is eligible.",
    },
    SettingInfo {
        name: REPLICA_TRAFFIC_ENCRYPTION,
        type_: SettingType::Bool,
        default: "false",
        doc: "Whether traffic to replicas on other nodes is encrypted with TLS. Takes effect at a volume's next \
         attachment.",
    },
    SettingInfo {
        name: REPLICA_ZONE_SOFT_ANTI_AFFINITY,
        type_: SettingType::Bool,
        default: "true",
        doc: "Whether replicas of a volume may share a zone if no other zone is eligible.",
    },
    SettingInfo {
        name: SLOW_REPLICA_EJECTION,
        type_: SettingType::Bool,
        default: "true",
        doc: "Whether a replica that is persistently slower than its peers is ejected while a fast majority remains. If \
         false, it is only reported, and reads avoid it.",
    },
    SettingInfo {
        name: SNAPSHOT_MAX_COUNT,
        type_: SettingType::Integer { min: 0, max: 500 },
        default: "250",
        doc: "Maximum number of snapshots of a volume that does not set `spec.snapshotMaxCount`. 0 disallows \
         snapshots.",
    },
    SettingInfo {
        name: STORAGE_MINIMAL_AVAILABLE_PERCENTAGE,
        type_: SettingType::Integer { min: 0, max: 100 },
        default: "10",
        doc: "A disk has the condition LowSpace if less than this percentage of its limit is unreserved, or of its capacity is \
              free. With over-provisioning, this percentage must also stay free when a replica is placed.",
    },
    SettingInfo {
        name: STORAGE_OVER_PROVISIONING_PERCENTAGE,
        type_: SettingType::Integer { min: 0, max: 10000 },
        default: "100",
        doc: "Limit for the reservations of a disk's replicas, which include their guaranteed snapshots, in percent of the disk's \
              capacity without its margin of 2 % or storageReserved. Above 100, writes can fail on a full disk.",
    },
    SettingInfo {
        name: STORAGE_RESERVED_PERCENTAGE_FOR_DEFAULT_DISK,
        type_: SettingType::Integer { min: 0, max: 100 },
        default: "10",
        doc: "Percentage of a new node's default disk that is reserved for other uses. Existing nodes are not \
         affected.",
    },
    SettingInfo {
        name: TRASH_RETENTION_SECONDS,
        type_: SettingType::Integer { min: 0, max: 31_536_000 },
        default: "86400",
        doc: "Time in seconds for which a deleted volume can be restored from the trash, unless its space is needed. 0 \
         erases volumes at once. A change applies to later deletions.",
    },
    SettingInfo {
        name: VERIFY_INTERVAL_DAYS,
        type_: SettingType::Integer { min: 0, max: 3650 },
        default: "30",
        doc: "Interval, in days, at which all replicas and snapshots of a volume are verified against their \
         checksums. 0 disables periodic verification.",
    },
];

/// Reason why a setting is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SettingError {
    /// The setting does not exist.
    #[error("there is no setting '{name}'; valid settings are: {known}")]
    UnknownName {
        /// The unknown name.
        name: String,
        /// Names of all settings.
        known: String,
    },
    /// The value is invalid for the setting.
    #[error("{name}: '{value}' must be {allowed}")]
    NotAllowed {
        /// Name of the setting.
        name: &'static str,
        /// The invalid value.
        value: String,
        /// Description of the allowed values.
        allowed: String,
    },
}

impl SettingType {
    /// Describes the allowed values.
    pub fn allowed(&self) -> String {
        match self {
            Self::Bool => "true or false".to_owned(),
            Self::Name => "a name of at most 63 lower-case letters, digits, '-' and '.'".to_owned(),
            Self::Word(words) => format!("one of {}", words.join(", ")),
            Self::Integer { min, max } => format!("a whole number from {min} to {max}"),
        }
    }

    /// Returns a CEL expression that accepts the allowed values.
    fn rule(&self) -> String {
        match self {
            Self::Bool => "self.spec.value in ['true', 'false']".to_owned(),
            Self::Name => "self.spec.value.matches('^[-.a-z0-9]{1,63}$')".to_owned(),
            Self::Word(words) => format!("self.spec.value in ['{}']", words.join("', '")),
            Self::Integer { min, max } => format!(
                "(self.spec.value.matches('^[0-9]{{1,9}}$') && int(self.spec.value) >= {min} && int(self.spec.value) <= {max})"
            ),
        }
    }
}

/// Returns the CEL rules that reject invalid values. Unknown names are accepted, because the CRD may be older than the
/// objects. The status of such a Setting reports the unknown name.
pub(crate) fn rules() -> Vec<ValidationRule> {
    let rule = |info: &SettingInfo| ValidationRule {
        rule: format!(
            "self.metadata.name != '{}' || !has(self.spec.value) || self.spec.value == '' || {}",
            info.name,
            info.type_.rule()
        ),
        message: Some(format!("{} must be {}, or empty for the default", info.name, info.type_.allowed())),
        ..ValidationRule::default()
    };
    SETTINGS.iter().map(rule).collect()
}

/// Generates the settings reference page.
pub fn reference() -> String {
    let mut page = String::from(
        "# Settings\n\nSettings apply to the whole cluster. All of them have defaults, so none has to be \
         set.\n\n```\naddax setting list\naddax setting set snapshot-max-count 100     # waits until it \
         takes effect, unless you pass --no-wait\naddax setting unset snapshot-max-count       # restores \
         the default\n```\n\nEach setting is a Setting object (`kubectl get axset`). `spec.value` is empty \
         until you set it, and invalid values are rejected.\n`status.value` is the effective value, and \
         `status.applied` reports whether it has taken effect on all nodes. Until then,\n`status.message` \
         gives the reason for the delay.\n\n| Setting | Default | Allowed values | Description \
         |\n|---|---|---|---|\n",
    );
    for info in SETTINGS {
        page += &format!("| `{}` | `{}` | {} | {} |\n", info.name, info.default, info.type_.allowed(), info.doc);
    }
    page += "\nThis page is generated from the source code by `cargo run -p addax-api --example crdgen`.\n";
    page
}

impl SettingInfo {
    /// Returns the effective value: `chosen` if it is set and valid, and otherwise the default.
    pub fn in_force<'a>(&self, chosen: &'a str) -> &'a str {
        if !chosen.is_empty() && self.validate(chosen).is_ok() { chosen } else { self.default }
    }

    /// Validates a value. An empty value selects the default.
    ///
    /// # Errors
    /// The error states the setting, the value and the allowed values.
    pub fn validate(&self, value: &str) -> Result<(), SettingError> {
        let is_allowed = match self.type_ {
            SettingType::Bool => value.parse::<bool>().is_ok(),
            SettingType::Name => {
                value.len() <= 63 && value.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-' | '.'))
            }
            SettingType::Word(words) => words.contains(&value),
            SettingType::Integer { min, max } => value.parse().is_ok_and(|number| (min..=max).contains(&number)),
        };
        if is_allowed || value.is_empty() {
            return Ok(());
        }
        Err(SettingError::NotAllowed { name: self.name, value: value.to_owned(), allowed: self.type_.allowed() })
    }
}

/// Finds a setting by name.
pub fn find(name: &str) -> Option<&'static SettingInfo> {
    SETTINGS.binary_search_by_key(&name, |info| info.name).ok().map(|index| &SETTINGS[index])
}

/// Validates a setting's name and value.
///
/// # Errors
/// The error states the setting, the value and the allowed values.
pub fn validate(name: &str, value: &str) -> Result<(), SettingError> {
    match find(name) {
        Some(info) => info.validate(value),
        None => Err(SettingError::UnknownName {
            name: name.to_owned(),
            known: SETTINGS.iter().map(|info| info.name).collect::<Vec<_>>().join(", "),
        }),
    }
}

/// Typed effective values of all settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// See [`CONCURRENT_REPLICA_REBUILD_PER_NODE_LIMIT`].
    pub concurrent_replica_rebuild_per_node_limit: u32,
    /// See [`DEFAULT_ENGINE_IMAGE`].
    pub default_engine_image: String,
    /// See [`DEFAULT_REPLICA_COUNT`].
    pub default_replica_count: u32,
    /// See [`ENGINE_ISOLATION`].
    pub engine_isolation: Isolation,
    /// See [`ENGINE_UPGRADE_WAIT_SECONDS`].
    pub engine_upgrade_wait_seconds: i64,
    /// See [`FAST_POD_FAILOVER`].
    pub fast_pod_failover: bool,
    /// See [`HOLD_BACK_MAX_SECONDS`].
    pub hold_back_max_seconds: i64,
    /// See [`NODE_DOWN_OUT_OF_SERVICE_TAINT`].
    pub node_down_out_of_service_taint: bool,
    /// See [`NODE_DOWN_POD_DELETION_POLICY`].
    pub node_down_pod_deletion_policy: PodDeletionPolicy,
    /// See [`NODE_DOWN_WAIT_SECONDS`].
    pub node_down_wait_seconds: i64,
    /// See [`NODE_DRAIN_POLICY`].
    pub node_drain_policy: DrainPolicy,
    /// See [`NODE_DRAIN_TIMEOUT_SECONDS`].
    pub node_drain_timeout_seconds: i64,
    /// See [`NODE_LEASE_DURATION_SECONDS`].
    pub node_lease_duration_seconds: i64,
    /// See [`NODE_LEASE_RENEW_SECONDS`].
    pub node_lease_renew_seconds: i64,
    /// See [`OFFLINE_REPLICA_REBUILDING`].
    pub offline_replica_rebuilding: bool,
    /// See [`ORPHAN_AUTO_DELETION`].
    pub orphan_auto_deletion: bool,
    /// See [`ORPHAN_AUTO_DELETION_GRACE_SECONDS`].
    pub orphan_auto_deletion_grace_seconds: i64,
    /// See [`TRASH_RETENTION_SECONDS`].
    pub trash_retention_seconds: i64,
    /// See [`REBUILD_BANDWIDTH_CLUSTER_LIMIT`].
    pub rebuild_bandwidth_cluster_limit: u32,
    /// See [`REBUILD_BANDWIDTH_PER_NODE_LIMIT`].
    pub rebuild_bandwidth_per_node_limit: u32,
    /// See [`RECOVERY_GENERATION`].
    pub recovery_generation: u32,
    /// See [`REPLICA_AUTO_BALANCE`].
    pub replica_auto_balance: AutoBalance,
    /// See [`REPLICA_AUTO_BALANCE_DISK_PRESSURE_PERCENTAGE`].
    pub replica_auto_balance_disk_pressure_percentage: i64,
    /// See [`REPLICA_DISK_SOFT_ANTI_AFFINITY`].
    pub replica_disk_soft_anti_affinity: bool,
    /// See [`REPLICA_REPLENISHMENT_WAIT_INTERVAL`]; in seconds.
    pub replica_replenishment_wait_seconds: i64,
    /// See [`REPLICA_SOFT_ANTI_AFFINITY`].
    pub replica_soft_anti_affinity: bool,
    /// See [`REPLICA_TRAFFIC_ENCRYPTION`].
    pub replica_traffic_encryption: bool,
    /// See [`REPLICA_ZONE_SOFT_ANTI_AFFINITY`].
    pub replica_zone_soft_anti_affinity: bool,
    /// See [`SLOW_REPLICA_EJECTION`].
    pub slow_replica_ejection: bool,
    /// See [`SNAPSHOT_MAX_COUNT`].
    pub snapshot_max_count: u32,
    /// See [`STORAGE_MINIMAL_AVAILABLE_PERCENTAGE`].
    pub storage_minimal_available_percentage: i64,
    /// See [`STORAGE_OVER_PROVISIONING_PERCENTAGE`].
    pub storage_over_provisioning_percentage: i64,
    /// See [`STORAGE_RESERVED_PERCENTAGE_FOR_DEFAULT_DISK`].
    pub storage_reserved_percentage_for_default_disk: i64,
    /// See [`VERIFY_INTERVAL_DAYS`].
    pub verify_interval_days: i64,
}

/// Parses the value of an enumerated setting.
fn word<T: serde::de::DeserializeOwned + Default>(text: &str) -> T {
    serde_json::from_value(text.into()).unwrap_or_default()
}

impl Default for Settings {
    fn default() -> Self {
        Self::from_values([])
    }
}

impl Settings {
    /// Builds the settings from name and value pairs. Missing or invalid values fall back to their defaults.
    pub fn from_values<'a>(values: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let given: Vec<(&str, &str)> =
            values.into_iter().filter(|(name, value)| !value.is_empty() && validate(name, value).is_ok()).collect();
        let text = |name: &str| -> &str {
            let set = given.iter().rev().find(|(known, _)| *known == name).map(|(_, value)| *value);
            set.or_else(|| find(name).map(|info| info.default)).unwrap_or_default()
        };
        // Both the given values and the defaults pass `validate`, so parsing cannot fail.
        let number = |name: &str| -> i64 { text(name).parse().unwrap_or_default() };
        let count = |name: &str| -> u32 { text(name).parse().unwrap_or_default() };
        Self {
            concurrent_replica_rebuild_per_node_limit: count(CONCURRENT_REPLICA_REBUILD_PER_NODE_LIMIT),
            default_engine_image: text(DEFAULT_ENGINE_IMAGE).to_owned(),
            default_replica_count: count(DEFAULT_REPLICA_COUNT),
            engine_isolation: word(text(ENGINE_ISOLATION)),
            engine_upgrade_wait_seconds: number(ENGINE_UPGRADE_WAIT_SECONDS),
            fast_pod_failover: text(FAST_POD_FAILOVER) == "true",
            hold_back_max_seconds: number(HOLD_BACK_MAX_SECONDS),
            node_down_out_of_service_taint: text(NODE_DOWN_OUT_OF_SERVICE_TAINT) == "true",
            node_down_pod_deletion_policy: word(text(NODE_DOWN_POD_DELETION_POLICY)),
            node_down_wait_seconds: number(NODE_DOWN_WAIT_SECONDS),
            node_drain_policy: word(text(NODE_DRAIN_POLICY)),
            node_drain_timeout_seconds: number(NODE_DRAIN_TIMEOUT_SECONDS),
            node_lease_duration_seconds: number(NODE_LEASE_DURATION_SECONDS),
            node_lease_renew_seconds: number(NODE_LEASE_RENEW_SECONDS),
            offline_replica_rebuilding: text(OFFLINE_REPLICA_REBUILDING) == "true",
            orphan_auto_deletion: text(ORPHAN_AUTO_DELETION) == "true",
            orphan_auto_deletion_grace_seconds: number(ORPHAN_AUTO_DELETION_GRACE_SECONDS),
            trash_retention_seconds: number(TRASH_RETENTION_SECONDS),
            rebuild_bandwidth_cluster_limit: count(REBUILD_BANDWIDTH_CLUSTER_LIMIT),
            rebuild_bandwidth_per_node_limit: count(REBUILD_BANDWIDTH_PER_NODE_LIMIT),
            recovery_generation: count(RECOVERY_GENERATION),
            replica_auto_balance: word(text(REPLICA_AUTO_BALANCE)),
            replica_auto_balance_disk_pressure_percentage: number(REPLICA_AUTO_BALANCE_DISK_PRESSURE_PERCENTAGE),
            replica_disk_soft_anti_affinity: text(REPLICA_DISK_SOFT_ANTI_AFFINITY) == "true",
            replica_replenishment_wait_seconds: number(REPLICA_REPLENISHMENT_WAIT_INTERVAL),
            replica_soft_anti_affinity: text(REPLICA_SOFT_ANTI_AFFINITY) == "true",
            replica_traffic_encryption: text(REPLICA_TRAFFIC_ENCRYPTION) == "true",
            replica_zone_soft_anti_affinity: text(REPLICA_ZONE_SOFT_ANTI_AFFINITY) == "true",
            slow_replica_ejection: text(SLOW_REPLICA_EJECTION) == "true",
            snapshot_max_count: count(SNAPSHOT_MAX_COUNT),
            storage_minimal_available_percentage: number(STORAGE_MINIMAL_AVAILABLE_PERCENTAGE),
            storage_over_provisioning_percentage: number(STORAGE_OVER_PROVISIONING_PERCENTAGE),
            storage_reserved_percentage_for_default_disk: number(STORAGE_RESERVED_PERCENTAGE_FOR_DEFAULT_DISK),
            verify_interval_days: number(VERIFY_INTERVAL_DAYS),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_default_is_valid_and_every_name_is_a_label() {
        for info in SETTINGS {
            info.validate(info.default).unwrap();
            crate::name::validate_label("setting", info.name, crate::name::MAX_LABEL).unwrap();
            assert_eq!(find(info.name), Some(info));
        }
        assert!(SETTINGS.is_sorted_by_key(|info| info.name));
    }

    #[test]
    fn a_bad_value_leaves_the_default_in_force() {
        let settings = Settings::from_values([
            (DEFAULT_REPLICA_COUNT, "2"),
            (REPLICA_REPLENISHMENT_WAIT_INTERVAL, "soon"),
            (REPLICA_SOFT_ANTI_AFFINITY, "true"),
            ("no-such-setting", "1"),
            (SNAPSHOT_MAX_COUNT, ""),
        ]);
        assert_eq!(settings.snapshot_max_count, 250);
        assert_eq!(settings.default_replica_count, 2);
        assert_eq!(settings.replica_replenishment_wait_seconds, 600);
        assert!(settings.replica_soft_anti_affinity);
    }

    #[test]
    fn errors_list_the_allowed_values() {
        let error = validate(DEFAULT_REPLICA_COUNT, "21").unwrap_err().to_string();
        assert_eq!(error, "default-replica-count: '21' must be a whole number from 1 to 20");
        let error = validate(REPLICA_SOFT_ANTI_AFFINITY, "yes").unwrap_err().to_string();
        assert!(error.contains("true or false"), "{error}");
        let error = validate("nope", "1").unwrap_err().to_string();
        assert!(error.contains("default-replica-count"), "{error}");
    }
}
