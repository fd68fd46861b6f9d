//! Backup: the contents of a snapshot, stored in a backup target.
//!
//! An object either requests a new backup, or describes one that the backup controller found in the store
//! (`spec.storedName`). Deleting the object deletes the stored data only if `spec.deletionPolicy` is `Delete`, so that
//! deleting the namespace or uninstalling Addax never deletes backups.

use std::collections::BTreeMap;

use kube::{CustomResource, KubeSchema, ResourceExt};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Time;
use crate::backup_target::default_name;
use crate::condition::Condition;
use crate::history::{BackupIdentity, Entry, UNKNOWN_VOLUME};
use crate::object_lock::ObjectLockStatus;
use crate::restore::BackupReference;
use crate::types::is_default;

/// Finalizer of the backup controller. On a Snapshot, it delays the deletion while a backup reads the snapshot.
pub const FINALIZER: &str = "addax.io/backup";

/// Returns a merge patch after which deleting a Backup or a SystemBackup also deletes its stored data.
///
/// The patch adds the finalizer together with the policy. The backup controller would add it too, but the object could
/// be gone by then.
pub fn patch_to_delete_data(object: &impl ResourceExt) -> serde_json::Value {
    let mut patch = serde_json::json!({"spec": {"deletionPolicy": DeletionPolicy::Delete}});
    // The API server accepts no new finalizer on an object that is being deleted.
    if object.meta().deletion_timestamp.is_none() {
        let others = object.finalizers().iter().map(String::as_str).filter(|other| *other != FINALIZER);
        patch["metadata"]["finalizers"] = others.chain([FINALIZER]).collect();
    }
    patch
}
/// Label of a snapshot that the backup controller took for a backup. The value is the name of the target.
pub const LABEL_SNAPSHOT_FOR: &str = "addax.io/snapshot-for-backup";
/// Label of a backup in which missing or corrupt blocks were found. Unlike the reason of the `Ready` condition, it remains
/// while the backup is unavailable. A successful verification removes it.
pub const LABEL_CORRUPT: &str = "addax.io/corrupt";
/// Condition: whether the backup can be restored. If it cannot, the message explains why.
pub const CONDITION_READY: &str = "Ready";
/// Condition: whether an unencrypted backup that was found in the store has the name and the URL of an encrypted one. It
/// is absent otherwise.
pub const CONDITION_AMBIGUOUS: &str = "Ambiguous";

/// Returns the reason why an instant restore of a corrupt backup is rejected.
pub fn instant_restore_rejection(backup: &str) -> String {
    format!(
        "backup {backup} has missing or corrupt blocks, so an instant restore could never finish; repair the backup with \
         `addax backup verify`, restore another one, or recover the intact blocks with `addax backup export --keep-going`"
    )
}

/// Source and destination of the backup.
#[derive(CustomResource, Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[kube(
    group = "addax.io",
    version = "v1alpha1",
    kind = "Backup",
    plural = "backups",
    shortname = "axb",
    category = "addax",
    namespaced,
    status = "BackupStatus",
    derive = "PartialEq",
    doc = "The contents of a volume at one point in time, stored in a backup target.",
    validation = Rule::new("self.metadata.name.size() <= 63 && self.metadata.name.matches('^[a-z0-9][-a-z0-9]*[a-z0-9]$')").message("metadata.name must be 2 to 63 lower-case letters, digits and '-', beginning and ending with a letter or digit"),
    printcolumn(name = "Volume", type_ = "string", json_path = ".spec.volume"),
    printcolumn(name = "Target", type_ = "string", json_path = ".spec.backupTarget"),
    printcolumn(name = "State", type_ = "string", json_path = ".status.state"),
    printcolumn(name = "Progress", type_ = "integer", json_path = ".status.progress"),
    printcolumn(name = "Taken", type_ = "date", json_path = ".status.snapshotCreatedAt"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[x_kube(
    validation = Rule::new("has(self.name) == has(oldSelf.name) && (!has(self.name) || self.name == oldSelf.name)").message("name cannot change"),
    validation = Rule::new("has(self.snapshot) == has(oldSelf.snapshot) && (!has(self.snapshot) || self.snapshot == oldSelf.snapshot)").message("snapshot cannot change"),
    validation = Rule::new("has(self.storedName) == has(oldSelf.storedName) && (!has(self.storedName) || self.storedName == oldSelf.storedName)").message("storedName cannot change")
)]
#[serde(rename_all = "camelCase")]
pub struct BackupSpec {
    /// Name of the volume. Immutable.
    #[schemars(length(min = 1, max = 253))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("volume cannot change"))]
    pub volume: String,

    /// Name of the backup within its volume and in the store, which the command line and the web UI show. Defaults to the
    /// name of the object. Immutable.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63), regex(pattern = r"^[a-z0-9][-a-z0-9]*[a-z0-9]$"))]
    pub name: String,

    /// Name of the BackupTarget. Defaults to `default`. Immutable.
    #[serde(default = "default_name")]
    #[schemars(length(min = 1, max = 63))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("backupTarget cannot change"))]
    pub backup_target: String,

    /// Name of the snapshot to back up. If empty, a new snapshot is taken. Immutable.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub snapshot: String,

    /// Whether to read and upload every block again, instead of only the blocks that changed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub full: bool,

    /// Whether to store zeroes for blocks that no replica can read. By default, such a block fails the backup. A backup with
    /// this option includes the data of its backing image, and is never the base of an incremental backup.
    #[serde(default, skip_serializing_if = "is_default")]
    pub zero_lost_blocks: bool,

    /// Labels to store with the backup.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 32))]
    pub labels: BTreeMap<String, String>,

    /// What happens to the stored data when this object is deleted. Defaults to `Retain`.
    #[serde(default)]
    pub deletion_policy: DeletionPolicy,

    /// Set by the backup controller: the name of a backup that it found in the store. No new backup is made for this
    /// object. Immutable.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 253))]
    pub stored_name: String,

    /// Set by the backup controller: the ID of the backup that it found in the store. The object never stands for
    /// another backup of the same name.
    #[serde(default, rename = "storedID", skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 64))]
    pub stored_id: String,
}

impl BackupSpec {
    /// Returns a request for an incremental backup of a new snapshot.
    pub fn new(volume: &str, backup_target: &str) -> Self {
        Self { volume: volume.to_owned(), backup_target: backup_target.to_owned(), ..Self::default() }
    }
}

/// Maximum number of entries in `status.droppedSnapshots`. The next drop fails the backup.
pub const DROPPED_SNAPSHOTS_MAX: usize = 16;

/// Reason of the `Ready` condition of a completed backup that is known to have missing or corrupt blocks.
pub const REASON_CORRUPT: &str = "Corrupt";
/// Reason of the `Ready` condition of a backup, and of the `Available` condition of a BackupVolume, whose files cannot be
/// read.
pub const REASON_UNREADABLE: &str = "Unreadable";
/// Reason of the same conditions if the store no longer has the backup or the volume.
pub const REASON_MISSING: &str = "Missing";
/// Label of a backup that an operator has handed over to the retention of this cluster's recurring jobs.
pub const LABEL_HANDED_OVER: &str = "addax.io/handed-over";

impl Backup {
    /// Returns whether the description of the backup in the store cannot be read.
    pub fn is_unreadable(&self) -> bool {
        self.has_reason(REASON_UNREADABLE)
    }

    /// Returns whether the backup has disappeared from the store.
    pub fn is_missing(&self) -> bool {
        self.has_reason(REASON_MISSING)
    }

    fn has_reason(&self, reason: &str) -> bool {
        let ready = self.status.as_ref().and_then(|status| crate::condition::get(&status.conditions, CONDITION_READY));
        ready.is_some_and(|ready| ready.reason == reason)
    }

    /// Returns whether the backup or its backing image is known to have missing or corrupt blocks.
    pub fn is_corrupt(&self) -> bool {
        let ready = self.status.as_ref().and_then(|status| crate::condition::get(&status.conditions, CONDITION_READY));
        ready.is_some_and(|ready| ready.reason == REASON_CORRUPT)
    }

    /// Like [`is_corrupt`](Self::is_corrupt), but also holds while the backup is unavailable or has no status.
    pub fn was_found_corrupt(&self) -> bool {
        self.is_corrupt() || self.labels().contains_key(LABEL_CORRUPT)
    }

    /// Returns the message of the condition [`CONDITION_AMBIGUOUS`], if the backup has it.
    pub fn ambiguity(&self) -> Option<&str> {
        let found = crate::condition::get(&self.status.as_ref()?.conditions, CONDITION_AMBIGUOUS)?;
        Some(found.message.as_str())
    }

    /// The default sector size of a volume that is restored from this backup, in bytes.
    pub fn sector_size(&self) -> u32 {
        let recorded = self.status.as_ref().map(|status| status.sector_size);
        recorded.filter(|size| *size != 0).unwrap_or(crate::volume::DEFAULT_SECTOR_SIZE)
    }

    /// Returns the name of the backup in its store, which keeps the backups of each volume apart.
    pub fn name_in_store(&self) -> &str {
        let named = [&self.spec.stored_name, &self.spec.name].into_iter().find(|name| !name.is_empty());
        named.or(self.metadata.name.as_ref()).map_or("", String::as_str)
    }

    /// Returns the location of the backup in its store.
    pub fn location(&self) -> BackupReference {
        BackupReference {
            backup_target: self.spec.backup_target.clone(),
            volume: self.spec.volume.clone(),
            backup: self.name_in_store().to_owned(),
            ..BackupReference::default()
        }
    }

    /// Returns the location and the identity, which together select exactly this backup for a restore.
    pub fn reference(&self) -> BackupReference {
        BackupReference { id: self.id().to_owned(), volume_uid: self.volume_uid().to_owned(), ..self.location() }
    }

    fn identity(&self) -> Option<&BackupIdentity> {
        self.status.as_ref()?.identity.as_ref()
    }

    /// Returns the ID of the stored backup, which is empty until the backup has been seen complete.
    pub fn id(&self) -> &str {
        match self.identity() {
            Some(identity) if self.spec.stored_id.is_empty() => &identity.id,
            _ => &self.spec.stored_id,
        }
    }

    /// Returns the UUID of the volume that is backed up, which is empty until the backup has begun.
    pub fn volume_uid(&self) -> &str {
        self.identity().map_or("", |identity| &identity.volume_uid)
    }

    /// Returns the backup as an entry of a [`History`](crate::history::History), if it has a status.
    pub fn history_entry(&self) -> Option<Entry<&Self>> {
        let status = self.status.as_ref()?;
        let seconds = |time: &Option<Time>| time.as_ref().map_or(0, |time| time.0.as_second());
        let taken = seconds(&status.snapshot_created_at);
        let unknown =
            || BackupIdentity { volume_uid: UNKNOWN_VOLUME.to_owned(), sequence: taken, ..BackupIdentity::default() };
        let identity = status.identity.clone().unwrap_or_else(unknown);
        Some(Entry { backup: self, identity, taken, completed: seconds(&status.completed_at), is_last: false })
    }

    /// Returns `status.droppedSnapshots`.
    pub fn dropped_snapshots(&self) -> &[String] {
        self.status.as_ref().map_or(&[], |status| &status.dropped_snapshots)
    }

    /// Returns the state, which is `Pending` until the backup controller has written a status.
    pub fn state(&self) -> BackupState {
        self.status.as_ref().map_or(BackupState::Pending, |status| status.state)
    }
}

spelled! {
    /// What happens to stored data when its object is deleted.
    enum DeletionPolicy {
        /// The data stays in the store, and the next listing of the target creates an object for it again.
        #[default]
        Retain = "Retain",
        /// The data is deleted from the store.
        Delete = "Delete",
    }
}

spelled! {
    /// Lifecycle state of a backup or system backup.
    enum BackupState {
        /// The backup waits for its snapshot, its target or its turn.
        #[default]
        Pending = "pending",
        /// Data is being uploaded. Failures are retried.
        InProgress = "inProgress",
        /// The backup is complete.
        Completed = "completed",
        /// The backup failed and is not retried.
        Failed = "failed",
        /// The backup was found in the store unfinished or unreadable, is no longer in the store, or was replaced.
        Unavailable = "unavailable",
    }
}

/// Observed state of the backup.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct BackupStatus {
    /// Node whose agent uploads or uploaded the backup.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,

    /// Lifecycle state of the backup.
    #[serde(default)]
    pub state: BackupState,

    /// Progress in percent.
    #[serde(default)]
    #[schemars(range(min = 0, max = 100))]
    pub progress: u32,

    /// URL of the backup, in the form that Longhorn uses.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub url: String,

    /// Name of the Snapshot that is backed up.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub snapshot: String,

    /// UUID of that snapshot.
    #[serde(default, rename = "snapshotUUID", skip_serializing_if = "String::is_empty")]
    pub snapshot_uuid: String,

    /// UUIDs of the earlier snapshots of this backup, which the disks dropped. After each drop, the backup was repeated with a
    /// new snapshot.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(max = 36)))]
    pub dropped_snapshots: Vec<String>,

    /// Identity of the stored backup and of its volume, and the position of the backup in that volume's history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<BackupIdentity>,

    /// Time of the data in the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_created_at: Option<Time>,

    /// Time at which the backup was completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub completed_at: Option<Time>,

    /// Size of the volume that the backup restores, in bytes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub volume_size: i64,

    /// Logical sector size of the volume that was backed up, in bytes. Longhorn records none, so its backups have 512.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sector_size: u32,

    /// Uncompressed size of the blocks that the backup refers to, in bytes. Other backups may share these blocks.
    #[serde(default, skip_serializing_if = "is_default")]
    pub size: i64,

    /// Compressed bytes that this backup uploaded.
    #[serde(default, skip_serializing_if = "is_default")]
    pub uploaded_bytes: i64,

    /// Whether only the changes since an earlier backup were read.
    #[serde(default, skip_serializing_if = "is_default")]
    pub incremental: bool,

    /// Name of the backing image in the store that the backup depends on. The backup holds only the changes to it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub backing_image: String,

    /// Labels that are stored with the backup.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,

    /// Lock that this cluster has given to every object that a restore needs, if the target has `objectLock`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object_lock: Option<ObjectLockStatus>,

    /// Conditions of the backup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}

/// The results of a volume's most recent backups, in any target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LastBackup {
    /// Name of the newest completed Backup.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Time of the data in that backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<Time>,
    /// Time of the data in the newest completed backup in each BackupTarget.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub targets: BTreeMap<String, Time>,
    /// Error of a later backup that failed or is being retried. The next completed backup clears it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub error: String,
}
