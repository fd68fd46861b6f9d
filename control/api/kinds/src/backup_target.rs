//! BackupTarget: a server or directory that holds a backup store in Longhorn's format.
//!
//! The backup controller lists the store periodically, and creates a BackupVolume, Backup or SystemBackup for
//! everything that it finds, up to `spec.importLimit`. A listing never causes stored data to be deleted, and neither does
//! deleting the target.

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Time;
use crate::access::SECRET_NAME;
use crate::condition::Condition;
use crate::object_lock::ObjectLockSpec;
use crate::types::is_default;

/// Name of the target that is used if no other is named.
pub const DEFAULT: &str = "default";
/// Label that names the target of a BackupVolume, Backup or SystemBackup.
pub const LABEL_TARGET: &str = "addax.io/backup-target";
/// Condition: whether the latest listing of the store succeeded.
pub const CONDITION_AVAILABLE: &str = "Available";
/// Condition: whether the latest listing omitted something because of a limit. It is absent otherwise.
pub const CONDITION_LIMITED: &str = "Limited";
/// Condition: this cluster's latest system backup to the target has failed, cannot be stored, or lacks a backing image.
pub const CONDITION_SYSTEM_BACKUP_FAILING: &str = "SystemBackupFailing";
/// Condition: whether the URL also holds backups that the target does not list, because they are encrypted and the target
/// is not, or the reverse. It is `Unknown` if the credentials do not reveal that, and absent if there are none.
pub const CONDITION_HIDDEN_BACKUPS: &str = "HiddenBackups";
/// Condition: true if the bucket has object lock, but a writable target has no `objectLock`. It is absent otherwise.
pub const CONDITION_OBJECT_LOCK_UNUSED: &str = "ObjectLockUnused";
/// Entry of `spec.encryptionSecret` that holds the key. Commands without a cluster read the variable of the same name.
pub const ENCRYPTION_KEY: &str = "ADDAX_ENCRYPTION_KEY";
/// Default of `spec.importLimit`.
pub const DEFAULT_IMPORT_LIMIT: u32 = 5000;

/// Returns the keys of the credential Secret that a target with this URL needs. Agents receive no other key. All except
/// `AWS_SESSION_TOKEN`, `AWS_REGION` and those for server-side encryption are Longhorn's.
pub fn credential_keys(url: &str) -> &'static [&'static str] {
    match url.split_once("://") {
        Some(("s3", _)) => &[
            "AWS_ACCESS_KEY_ID",
            "AWS_SECRET_ACCESS_KEY",
            "AWS_SESSION_TOKEN",
            "AWS_IAM_ROLE_ARN",
            "AWS_REGION",
            "AWS_ENDPOINTS",
            "AWS_CERT",
            "AWS_SERVER_SIDE_ENCRYPTION",
            "AWS_SSE_KMS_KEY_ID",
            "AWS_SSE_BUCKET_KEY_ENABLED",
            "AWS_SSE_CUSTOMER_KEY_BASE64",
            "VIRTUAL_HOSTED_STYLE",
            "HTTP_PROXY",
            "HTTPS_PROXY",
            "NO_PROXY",
        ],
        Some(("azblob", _)) => &[
            "AZBLOB_ACCOUNT_NAME",
            "AZBLOB_ACCOUNT_KEY",
            "AZBLOB_ENDPOINT",
            "AZBLOB_CERT",
            "HTTP_PROXY",
            "HTTPS_PROXY",
            "NO_PROXY",
        ],
        _ => &[],
    }
}

/// Returns the message of an operation that a suspended target blocks.
pub fn suspended_message(name: &str) -> String {
    format!(
        "backup target {name} is suspended; check its URL and Secret with `addax backup-target show {name}`, and then \
         run `addax backup-target resume {name}`"
    )
}

/// The maximum numbers of entries that listings import from one store. The cluster's own backups do not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImportLimits {
    /// Backups of all volumes.
    pub backups: u32,
    /// Backups of one volume.
    pub backups_per_volume: u32,
    /// Volumes.
    pub volumes: u32,
    /// System backups, and separately backing images. A listing downloads each of them again.
    pub others: u32,
}

impl ImportLimits {
    /// Returns the limits for a value of `spec.importLimit`.
    pub fn new(limit: u32) -> Self {
        Self { backups: limit, backups_per_volume: limit / 5, volumes: limit / 5, others: limit / 20 }
    }
}

/// Location of the backup store, and settings for new backups.
#[derive(CustomResource, Clone, Debug, PartialEq, Serialize, Deserialize, KubeSchema)]
#[kube(
    group = "addax.io",
    version = "v1alpha1",
    kind = "BackupTarget",
    plural = "backuptargets",
    shortname = "axbt",
    category = "addax",
    namespaced,
    status = "BackupTargetStatus",
    derive = "PartialEq",
    doc = "A server or directory that holds backups.",
    validation = Rule::new("self.metadata.name.size() <= 63 && self.metadata.name.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')").message("metadata.name must be at most 63 lower-case letters, digits and '-', beginning and ending with a letter or digit"),
    printcolumn(name = "URL", type_ = "string", json_path = ".spec.url"),
    printcolumn(name = "Available", type_ = "string", json_path = ".status.conditions[?(@.type=='Available')].status"),
    printcolumn(name = "Last Sync", type_ = "date", json_path = ".status.lastSyncedAt"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[x_kube(validation = Rule::new("has(self.encryptionSecret) == has(oldSelf.encryptionSecret)").message("encryptionSecret cannot be added or removed, because encrypted and unencrypted backups are separate stores; create another target"))]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("!has(self.objectLock) || self.url.matches('^s3://')").message("objectLock needs an s3:// URL"))]
#[x_kube(validation = Rule::new("!has(self.asOf) || self.url.matches('^s3://')").message("asOf needs an s3:// URL"))]
#[x_kube(validation = Rule::new("!has(self.asOf) || (has(self.readOnly) && self.readOnly)").message("asOf needs readOnly, because the past cannot be changed"))]
pub struct BackupTargetSpec {
    /// URL of the store: `s3://bucket@region/path`, `azblob://container@core.windows.net/path`, `nfs://host:/export`, or
    /// `vfs:///directory` for a directory that every agent shares.
    #[schemars(length(min = 1, max = 1024))]
    #[x_kube(validation = Rule::new("self.matches('^(s3|azblob|nfs|vfs)://')").message("url must begin with s3://, azblob://, nfs:// or vfs://"))]
    pub url: String,

    /// Name of the Secret with the credentials. The Secret has the same keys as in Longhorn, such as
    /// `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and `AWS_ENDPOINTS`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 253), extend("pattern" = SECRET_NAME))]
    pub credential_secret: String,

    /// Name of the Secret whose entry `ADDAX_ENCRYPTION_KEY` holds a key of 64 hexadecimal digits. If it is set, agents
    /// encrypt everything that they store, and Longhorn cannot read it. The name can change, but the field cannot be
    /// added or removed. Without the key, no backup can be restored.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 253), extend("pattern" = SECRET_NAME))]
    pub encryption_secret: String,

    /// Request to mark the store as initialized. Only in such a store does the absence of a backup let a claim with
    /// automatic restore start empty. The request can stay in a manifest, because it is void after its time, and for any
    /// other URL. A read-only target ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initialize: Option<InitializeRequest>,

    /// Interval between listings of the store, in seconds. With 0, the store is listed only on request. Defaults to 300.
    #[serde(default = "default_poll_interval")]
    #[schemars(range(min = 0, max = 604800))]
    pub poll_interval_seconds: u32,

    /// Whether this cluster only lists and restores backups, and never creates, repairs or deletes them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub read_only: bool,

    /// Makes the backups of this cluster immutable. The URL must name an S3 bucket with object lock. Removing the field
    /// lets existing locks expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object_lock: Option<ObjectLockSpec>,

    /// Shows the store as it was at this time, by the clock of the server. The URL must name an S3 bucket that keeps
    /// versions, and `readOnly` must be set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub as_of: Option<Time>,

    /// Whether the target is suspended. The cluster then neither accesses the store nor reads the Secret, and operations
    /// that need the target wait. A system restore creates targets in this state.
    #[serde(default, skip_serializing_if = "is_default")]
    pub suspend: bool,

    /// Maximum number of backups that listings import from the store. The cluster's own backups do not count. A fifth of
    /// the value limits the volumes and the backups of each volume, and a twentieth limits the system backups and the
    /// backing images. Defaults to 5000.
    #[serde(default = "default_import_limit")]
    #[schemars(range(min = 20, max = 100000))]
    pub import_limit: u32,

    /// Compression of blocks. The first backup of a volume determines the method for all later ones. Defaults to `lz4`.
    #[serde(default)]
    pub compression: Compression,

    /// Bandwidth limit of each backup, restore and verification, in MiB per second. 0 means no limit.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 1000000))]
    pub mib_per_second: u32,

    /// Set this to a new value to list the store now. The value is copied to `status.lastSync` when the listing has
    /// ended.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 64))]
    pub sync: String,
}

/// A request to mark a store as initialized.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct InitializeRequest {
    /// URL of the store. The request applies only if it equals `spec.url`, so that a later typo initializes nothing.
    #[schemars(length(min = 1, max = 1024))]
    pub url: String,

    /// Time after which the store is no longer initialized, so that a rebuilt cluster does not mistake a wrong server or
    /// an unmounted directory for a new store. Choose a time shortly after the first installation.
    pub not_after: Time,
}

fn default_import_limit() -> u32 {
    DEFAULT_IMPORT_LIMIT
}

fn default_poll_interval() -> u32 {
    300
}

/// Returns the name of the default target.
pub(crate) fn default_name() -> String {
    DEFAULT.to_owned()
}

impl BackupTargetSpec {
    /// Returns whether the store is encrypted.
    pub fn is_encrypted(&self) -> bool {
        !self.encryption_secret.is_empty()
    }

    /// Returns whether a listing that begins at `now` initializes the store.
    pub fn initializes(&self, now: jiff::Timestamp) -> bool {
        let request = self.initialize.as_ref().filter(|_| !self.read_only);
        request.is_some_and(|request| request.url == self.url && now <= request.not_after.0)
    }

    /// Returns a spec with default values for all other fields.
    pub fn new(url: &str) -> Self {
        Self {
            url: url.to_owned(),
            credential_secret: String::new(),
            encryption_secret: String::new(),
            initialize: None,
            poll_interval_seconds: default_poll_interval(),
            read_only: false,
            object_lock: None,
            as_of: None,
            suspend: false,
            import_limit: DEFAULT_IMPORT_LIMIT,
            compression: Compression::default(),
            mib_per_second: 0,
            sync: String::new(),
        }
    }
}

spelled! {
    /// Compression method of a volume's blocks.
    enum Compression {
        /// LZ4, which is fast.
        #[default]
        Lz4 = "lz4",
        /// Gzip, which is smaller and much slower.
        Gzip = "gzip",
        /// No compression.
        None = "none",
    }
}

/// Observed state of the target.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct BackupTargetStatus {
    /// Node whose agent last listed the store.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,

    /// Value of `metadata.generation` at the start of the latest listing that has ended.
    #[serde(default, skip_serializing_if = "is_default")]
    pub observed_generation: i64,

    /// Value of `metadata.generation` at the start of the latest successful listing that the Backup and BackupVolume
    /// objects reflect completely.
    #[serde(default, skip_serializing_if = "is_default")]
    pub imported_generation: i64,

    /// Whether the latest successful listing found that the store is initialized.
    #[serde(default, skip_serializing_if = "is_default")]
    pub initialized: bool,

    /// Time at which the latest successful listing began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_synced_at: Option<Time>,

    /// Latest value of `spec.sync` for which a listing has ended.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub last_sync: String,

    /// Earliest expiry time of the object locks that this cluster has to extend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locked_until: Option<Time>,

    /// Error of an object lock that cannot be set or extended.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub lock_error: String,

    /// Conditions of the target.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}
