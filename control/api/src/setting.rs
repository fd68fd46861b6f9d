//! Setting: one value that holds for the whole cluster. [`SETTINGS`] lists those that exist.
//!
//! Each has an object, whose value is empty as long as nobody has chosen one: then the default holds, also another one
//! of a later version. The API refuses values that are not allowed (`rules`); one that is there all the same is not
//! applied (`status.applied` is false and says why), and the default holds. So a typing error can never stop the
//! controllers.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::ValidationRule;
use kube::{CustomResource, KubeSchema};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::kubernetes::{DrainPolicy, PodDeletionPolicy};
use crate::placement::{AutoBalance, Isolation};

/// A value that holds for the whole cluster.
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
    doc = "A value that holds for the whole cluster. The object's name is the setting's name.",
    printcolumn(name = "Value", type_ = "string", json_path = ".status.value", description = "the one that holds"),
    printcolumn(
        name = "Requested",
        type_ = "string",
        json_path = ".spec.value",
        description = "empty for the default"
    ),
    printcolumn(name = "Applied", type_ = "boolean", json_path = ".status.applied"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.message", priority = 1),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct SettingSpec {
    /// The value, as text; empty for the default.
    #[serde(default)]
    #[schemars(length(max = 4096))]
    pub value: String,
}

/// What became of the value.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct SettingStatus {
    /// The node whose manager acts on this object.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,

    /// The value that holds: the chosen one if it is allowed, else the default.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 4096))]
    pub value: String,

    /// Whether the chosen value is in effect everywhere.
    #[serde(default)]
    pub applied: bool,

    /// What the ConfigMap `addax-settings` said last. It is chosen when it changes; a later choice by hand holds until then.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub from_config_map: String,
    /// Why it is not, or what it waits for.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}

/// What a setting's value may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingType {
    /// `true` or `false`.
    Bool,
    /// The name of an object.
    Name,
    /// One of these words.
    Word(&'static [&'static str]),
    /// A whole number from `min` to `max`.
    Integer {
        /// The least value.
        min: i64,
        /// The greatest value.
        max: i64,
    },
}

/// A setting that exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SettingInfo {
    /// Its name, which is also the object's.
    pub name: &'static str,
    /// What its value may be.
    pub type_: SettingType,
    /// The value when nobody has set it.
    pub default: &'static str,
    /// What it does.
    pub doc: &'static str,
}

/// How many copies a volume gets when it does not say.
pub const DEFAULT_REPLICA_COUNT: &str = "default-replica-count";
/// Whether copies of a volume may share a node by default.
pub const REPLICA_SOFT_ANTI_AFFINITY: &str = "replica-soft-anti-affinity";
/// How much may be promised of a disk.
pub const STORAGE_OVER_PROVISIONING_PERCENTAGE: &str = "storage-over-provisioning-percentage";
/// How much of a disk must stay free.
pub const STORAGE_MINIMAL_AVAILABLE_PERCENTAGE: &str = "storage-minimal-available-percentage";
/// How much of the default disk is left to others.
pub const STORAGE_RESERVED_PERCENTAGE_FOR_DEFAULT_DISK: &str = "storage-reserved-percentage-for-default-disk";
/// How long a lost copy is waited for.
pub const REPLICA_REPLENISHMENT_WAIT_INTERVAL: &str = "replica-replenishment-wait-interval";
/// Raised after the cluster's objects were restored from a backup.
pub const RECOVERY_GENERATION: &str = "recovery-generation";
/// How many rebuilds a node takes at once.
pub const CONCURRENT_REPLICA_REBUILD_PER_NODE_LIMIT: &str = "concurrent-replica-rebuild-per-node-limit";
/// How many snapshots a volume may have.
pub const SNAPSHOT_MAX_COUNT: &str = "snapshot-max-count";
/// How often volumes are verified.
pub const VERIFY_INTERVAL_DAYS: &str = "verify-interval-days";
/// How long a node counts as alive after its last sign of life.
pub const NODE_LEASE_DURATION_SECONDS: &str = "node-lease-duration-seconds";
/// How often a node gives a sign of life.
pub const NODE_LEASE_RENEW_SECONDS: &str = "node-lease-renew-seconds";
/// How many MiB per second all rebuilds may copy.
pub const REBUILD_BANDWIDTH_CLUSTER_LIMIT: &str = "rebuild-bandwidth-cluster-limit";
/// How many MiB per second one node's rebuilds may copy.
pub const REBUILD_BANDWIDTH_PER_NODE_LIMIT: &str = "rebuild-bandwidth-per-node-limit";
/// Whether detached volumes are rebuilt.
pub const OFFLINE_REPLICA_REBUILDING: &str = "offline-replica-rebuilding";
/// Whether copies move to better places.
pub const REPLICA_AUTO_BALANCE: &str = "replica-auto-balance";
/// When a disk counts as nearly full.
pub const REPLICA_AUTO_BALANCE_DISK_PRESSURE_PERCENTAGE: &str = "replica-auto-balance-disk-pressure-percentage";
/// Whether copies of a volume may share a disk by default.
pub const REPLICA_DISK_SOFT_ANTI_AFFINITY: &str = "replica-disk-soft-anti-affinity";
/// Whether copies of a volume may share a zone by default.
pub const REPLICA_ZONE_SOFT_ANTI_AFFINITY: &str = "replica-zone-soft-anti-affinity";
/// Whether data crosses the wire between nodes by TLS.
pub const REPLICA_TRAFFIC_ENCRYPTION: &str = "replica-traffic-encryption";
/// Which EngineImage the nodes run.
pub const DEFAULT_ENGINE_IMAGE: &str = "default-engine-image";
/// Which process engines run in.
pub const ENGINE_ISOLATION: &str = "engine-isolation";
/// Whether lost nodes are tainted.
pub const NODE_DOWN_OUT_OF_SERVICE_TAINT: &str = "node-down-out-of-service-taint";
/// Which pods of lost nodes are deleted.
pub const NODE_DOWN_POD_DELETION_POLICY: &str = "node-down-pod-deletion-policy";
/// When a node counts as lost.
pub const NODE_DOWN_WAIT_SECONDS: &str = "node-down-wait-seconds";
/// What a drain waits for.
pub const NODE_DRAIN_POLICY: &str = "node-drain-policy";
/// How long a drain waits.
pub const NODE_DRAIN_TIMEOUT_SECONDS: &str = "node-drain-timeout-seconds";
/// Whether orphans go by themselves.
pub const ORPHAN_AUTO_DELETION: &str = "orphan-auto-deletion";
/// How long orphans stay.
pub const ORPHAN_AUTO_DELETION_GRACE_SECONDS: &str = "orphan-auto-deletion-grace-seconds";
/// How long a node waits for volumes.
pub const ENGINE_UPGRADE_WAIT_SECONDS: &str = "engine-upgrade-wait-seconds";

/// Every setting that exists, by name.
pub const SETTINGS: &[SettingInfo] = &[
    SettingInfo {
        name: CONCURRENT_REPLICA_REBUILD_PER_NODE_LIMIT,
        type_: SettingType::Integer { min: 0, max: 100 },
        default: "5",
        doc: "How many rebuilds one node receives at once; 0 stops all rebuilds.",
    },
    SettingInfo {
        name: DEFAULT_ENGINE_IMAGE,
        type_: SettingType::Name,
        default: "",
        doc: "The EngineImage that nodes change over to, one after the other, under I/O; empty for the installed program.",
    },
    SettingInfo {
        name: DEFAULT_REPLICA_COUNT,
        type_: SettingType::Integer { min: 1, max: 20 },
        default: "3",
        doc: "How many copies `addax volume create` makes without `--replicas`.",
    },
    SettingInfo {
        name: ENGINE_ISOLATION,
        type_: SettingType::Word(Isolation::WORDS),
        default: "node",
        doc: "Whether engines share their node's process or have one each, from a volume's next attachment on.",
    },
    SettingInfo {
        name: ENGINE_UPGRADE_WAIT_SECONDS,
        type_: SettingType::Integer { min: 0, max: 604_800 },
        default: "600",
        doc: "Seconds that a node whose turn it is to change its engine image waits for volumes that are being opened or mended.",
    },
    SettingInfo {
        name: NODE_DOWN_OUT_OF_SERVICE_TAINT,
        type_: SettingType::Bool,
        default: "false",
        doc: "Whether a lost node with attached volumes gets Kubernetes' out-of-service taint, which frees all its pods and volumes.",
    },
    SettingInfo {
        name: NODE_DOWN_POD_DELETION_POLICY,
        type_: SettingType::Word(PodDeletionPolicy::WORDS),
        default: "do-nothing",
        doc: "Which pods with volumes are deleted by force when their node is lost, so that they start elsewhere.",
    },
    SettingInfo {
        name: NODE_DOWN_WAIT_SECONDS,
        type_: SettingType::Integer { min: 0, max: 3600 },
        default: "30",
        doc: "Seconds that a node is not ready before its pods are deleted or it is tainted; Kubernetes must miss it too.",
    },
    SettingInfo {
        name: NODE_DRAIN_POLICY,
        type_: SettingType::Word(DrainPolicy::WORDS),
        default: "block-if-last-replica",
        doc: "What the drain of a cordoned node waits for, and which copies are moved off it.",
    },
    SettingInfo {
        name: NODE_DRAIN_TIMEOUT_SECONDS,
        type_: SettingType::Integer { min: 1, max: 604_800 },
        default: "3600",
        doc: "Seconds after which a drain is let go on, whatever it has waited for.",
    },
    SettingInfo {
        name: NODE_LEASE_DURATION_SECONDS,
        type_: SettingType::Integer { min: 2, max: 600 },
        default: "12",
        doc: "Seconds after its last sign of life when a node counts as dead and its objects get another owner.",
    },
    SettingInfo {
        name: NODE_LEASE_RENEW_SECONDS,
        type_: SettingType::Integer { min: 1, max: 300 },
        default: "4",
        doc: "Seconds between two signs of life of a node; at most a third of `node-lease-duration-seconds` holds.",
    },
    SettingInfo {
        name: OFFLINE_REPLICA_REBUILDING,
        type_: SettingType::Bool,
        default: "false",
        doc: "Whether a detached volume that lacks copies is attached, without hosts, until it has them again.",
    },
    SettingInfo {
        name: ORPHAN_AUTO_DELETION,
        type_: SettingType::Bool,
        default: "false",
        doc: "Whether the data of an orphan is removed when its volume is complete without it and has a newer record.",
    },
    SettingInfo {
        name: ORPHAN_AUTO_DELETION_GRACE_SECONDS,
        type_: SettingType::Integer { min: 0, max: 2_592_000 },
        default: "300",
        doc: "Seconds that an orphan is there before `orphan-auto-deletion` removes it.",
    },
    SettingInfo {
        name: REBUILD_BANDWIDTH_CLUSTER_LIMIT,
        type_: SettingType::Integer { min: 0, max: 1_000_000 },
        default: "0",
        doc: "MiB per second that the rebuilds of the cluster copy together, shared by the nodes that rebuild; 0 for any.",
    },
    SettingInfo {
        name: REBUILD_BANDWIDTH_PER_NODE_LIMIT,
        type_: SettingType::Integer { min: 0, max: 1_000_000 },
        default: "0",
        doc: "MiB per second that the engines of one node copy together for rebuilds and scrubs; 0 for any.",
    },
    SettingInfo {
        name: RECOVERY_GENERATION,
        type_: SettingType::Integer { min: 0, max: 1_000_000 },
        default: "0",
        doc: "Raise it by one after the objects of the cluster were restored from a backup: every volume is held until its \
              record was compared with all its copies.",
    },
    SettingInfo {
        name: REPLICA_AUTO_BALANCE,
        type_: SettingType::Word(AutoBalance::WORDS),
        default: "disabled",
        doc: "Whether copies that share a node, zone or disk move apart (least-effort), and off full disks (best-effort).",
    },
    SettingInfo {
        name: REPLICA_AUTO_BALANCE_DISK_PRESSURE_PERCENTAGE,
        type_: SettingType::Integer { min: 1, max: 100 },
        default: "90",
        doc: "Percentage of a disk in use above which `replica-auto-balance: best-effort` moves copies off it.",
    },
    SettingInfo {
        name: REPLICA_DISK_SOFT_ANTI_AFFINITY,
        type_: SettingType::Bool,
        default: "true",
        doc: "Whether copies of a volume that may share a node may also share a disk when there is no other place.",
    },
    SettingInfo {
        name: REPLICA_REPLENISHMENT_WAIT_INTERVAL,
        type_: SettingType::Integer { min: 0, max: 86400 },
        default: "600",
        doc: "Seconds that a degraded volume waits for a lost copy to come back before it makes a new one.",
    },
    SettingInfo {
        name: REPLICA_SOFT_ANTI_AFFINITY,
        type_: SettingType::Bool,
        default: "false",
        doc: "Whether copies of any volume may share a node when there is no other place.",
    },
    SettingInfo {
        name: REPLICA_TRAFFIC_ENCRYPTION,
        type_: SettingType::Bool,
        default: "false",
        doc: "Whether data goes to the replicas of other nodes by TLS, from a volume's next attachment on. Stock data planes \
              cannot hold such replicas.",
    },
    SettingInfo {
        name: REPLICA_ZONE_SOFT_ANTI_AFFINITY,
        type_: SettingType::Bool,
        default: "true",
        doc: "Whether copies of a volume may share a zone when there is no other place.",
    },
    SettingInfo {
        name: SNAPSHOT_MAX_COUNT,
        type_: SettingType::Integer { min: 0, max: 500 },
        default: "250",
        doc: "How many snapshots a volume may have when it does not say (spec.snapshotMaxCount); 0 allows none.",
    },
    SettingInfo {
        name: STORAGE_MINIMAL_AVAILABLE_PERCENTAGE,
        type_: SettingType::Integer { min: 0, max: 100 },
        default: "10",
        doc: "Percentage of a disk that must stay free when a replica is placed on it. A disk with less free space has the \
              condition LowSpace.",
    },
    SettingInfo {
        name: STORAGE_OVER_PROVISIONING_PERCENTAGE,
        type_: SettingType::Integer { min: 0, max: 10000 },
        default: "100",
        doc: "Limit for the sizes of a disk's replicas plus the space that their snapshots occupy, in percent of the disk's \
              capacity excluding storageReserved. Above 100, writes can fail on a full disk.",
    },
    SettingInfo {
        name: STORAGE_RESERVED_PERCENTAGE_FOR_DEFAULT_DISK,
        type_: SettingType::Integer { min: 0, max: 100 },
        default: "10",
        doc: "Percentage of the disk made with a new node that is left to others; nodes that are there stay as they are.",
    },
    SettingInfo {
        name: VERIFY_INTERVAL_DAYS,
        type_: SettingType::Integer { min: 0, max: 3650 },
        default: "30",
        doc: "Days after which all copies of an attached volume are compared with their checksums again; 0 for never.",
    },
];

/// Why a setting is refused.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SettingError {
    /// No such setting.
    #[error("there is no setting '{name}'; known are: {known}")]
    UnknownName {
        /// The name given.
        name: String,
        /// The names that exist.
        known: String,
    },
    /// A value that the setting cannot have.
    #[error("{name}: '{value}' must be {allowed}")]
    NotAllowed {
        /// The setting.
        name: &'static str,
        /// The value given.
        value: String,
        /// What is allowed, in words.
        allowed: String,
    },
}

impl SettingType {
    /// What is allowed, in words.
    pub fn allowed(&self) -> String {
        match self {
            Self::Bool => "true or false".to_owned(),
            Self::Name => "a name of at most 63 lower-case letters, digits, '-' and '.'".to_owned(),
            Self::Word(words) => format!("one of {}", words.join(", ")),
            Self::Integer { min, max } => format!("a whole number from {min} to {max}"),
        }
    }

    /// What is allowed, in CEL.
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

/// The rules by which an API server refuses values that are not allowed. A name that does not exist is let in, since an
/// API server may be older than its objects; its status says so.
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

/// The page of the documentation that lists all settings.
pub fn reference() -> String {
    let mut page = String::from(
        "# Settings\n\n\
         A setting holds for the whole cluster. None needs to be touched.\n\n\
         ```\n\
         addax setting list\n\
         addax setting set snapshot-max-count 100     # `--no-wait` does not wait until it is in effect\n\
         addax setting unset snapshot-max-count       # the default again\n\
         ```\n\n\
         Each is an object of the kind Setting (`kubectl get axset`). `spec.value` is empty as long as nobody has chosen \
         one;\n`status.value` is what holds, and `status.applied` says whether the choice is in effect everywhere. Until it \
         is,\n`status.message` says what it waits for. A value that is not allowed is refused.\n\n\
         | Setting | Default | Allowed | |\n|---|---|---|---|\n",
    );
    for info in SETTINGS {
        page += &format!("| `{}` | `{}` | {} | {} |\n", info.name, info.default, info.type_.allowed(), info.doc);
    }
    page += "\nThis page is made from the program's own table: `cargo run -p addax-api --example crdgen`.\n";
    page
}

impl SettingInfo {
    /// The value that holds when `chosen` was chosen.
    pub fn in_force<'a>(&self, chosen: &'a str) -> &'a str {
        if !chosen.is_empty() && self.validate(chosen).is_ok() { chosen } else { self.default }
    }

    /// Checks a value; an empty one stands for the default.
    ///
    /// # Errors
    /// Says the setting, the value and what is allowed.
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

/// Checks a setting's name and value.
///
/// # Errors
/// Says the setting, the value and what is allowed.
pub fn validate(name: &str, value: &str) -> Result<(), SettingError> {
    match find(name) {
        Some(info) => info.validate(value),
        None => Err(SettingError::UnknownName {
            name: name.to_owned(),
            known: SETTINGS.iter().map(|info| info.name).collect::<Vec<_>>().join(", "),
        }),
    }
}

/// The values in force, typed.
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

/// What one of a setting's words means.
fn word<T: serde::de::DeserializeOwned + Default>(text: &str) -> T {
    serde_json::from_value(text.into()).unwrap_or_default()
}

impl Default for Settings {
    fn default() -> Self {
        Self::from_values([])
    }
}

impl Settings {
    /// Takes the valid values among those given; the defaults stand for the rest.
    pub fn from_values<'a>(values: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let given: Vec<(&str, &str)> =
            values.into_iter().filter(|(name, value)| !value.is_empty() && validate(name, value).is_ok()).collect();
        let text = |name: &str| -> &str {
            let set = given.iter().rev().find(|(known, _)| *known == name).map(|(_, value)| *value);
            set.or_else(|| find(name).map(|info| info.default)).unwrap_or_default()
        };
        // Both the given values and the table's defaults passed `validate`, so these fall-backs are never taken.
        let number = |name: &str| -> i64 { text(name).parse().unwrap_or_default() };
        let count = |name: &str| -> u32 { text(name).parse().unwrap_or_default() };
        Self {
            concurrent_replica_rebuild_per_node_limit: count(CONCURRENT_REPLICA_REBUILD_PER_NODE_LIMIT),
            default_engine_image: text(DEFAULT_ENGINE_IMAGE).to_owned(),
            default_replica_count: count(DEFAULT_REPLICA_COUNT),
            engine_isolation: word(text(ENGINE_ISOLATION)),
            engine_upgrade_wait_seconds: number(ENGINE_UPGRADE_WAIT_SECONDS),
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
    fn refusals_say_what_is_allowed() {
        let error = validate(DEFAULT_REPLICA_COUNT, "21").unwrap_err().to_string();
        assert_eq!(error, "default-replica-count: '21' must be a whole number from 1 to 20");
        let error = validate(REPLICA_SOFT_ANTI_AFFINITY, "yes").unwrap_err().to_string();
        assert!(error.contains("true or false"), "{error}");
        let error = validate("nope", "1").unwrap_err().to_string();
        assert!(error.contains("default-replica-count"), "{error}");
    }
}
