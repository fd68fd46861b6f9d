//! Restoring a backup to a volume, and importing a disk: `spec.fromBackup`, `spec.importFrom`, `spec.restore` and
//! `status.restore` of a Volume.
//!
//! *Invariant.* No host is admitted while [`Volume::is_restoring`] is true, so a partly restored volume is never served.
//! While [`Volume::is_loading`] is true, hosts are admitted, and the engine holds I/O to the ranges that are missing.
//! The backup controller sets `status.restore.incomplete` before it writes, and clears it only after the data is durable
//! or the volume has been reverted to `status.restore.snapshot`.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::backup_target::default_name;
use crate::facts::Binding;
use crate::history::BackupIdentity;
use crate::types::is_default;
use crate::volume::Origin;
use crate::{Time, Volume};

/// Name of the attachment ticket of a restore.
pub const TICKET: &str = "restore";
/// Label of a snapshot to which an unfinished restore can be rolled back.
pub const LABEL_RESTORE_POINT: &str = "addax.io/restore-point";

/// The location of a backup, and optionally its identity.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BackupReference {
    /// Name of the BackupTarget. Defaults to `default`.
    #[serde(default = "default_name")]
    #[schemars(length(min = 1, max = 63))]
    pub backup_target: String,

    /// Name of the volume in the store.
    #[schemars(length(min = 1, max = 253))]
    pub volume: String,

    /// Name of the backup in the store. If empty, the newest backup is used.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 253))]
    pub backup: String,

    /// ID of the backup, as in its `status.identity.id`. If set, another backup of the same name is not restored.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 64))]
    pub id: String,

    /// UUID of the volume that was backed up, as in `status.identity.volumeUID` of its backups. If set, the backups of
    /// other volumes of the same name are not restored.
    #[serde(default, rename = "volumeUID", skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 64))]
    pub volume_uid: String,
}

/// A disk outside Addax that is copied into a new volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[x_kube(
    validation = Rule::new("self.url.matches('^(nbd://[^/]|nbd[+]unix:///|file:///.|lvol:///.)')").message("url must be nbd://HOST[:PORT][/EXPORT], nbd+unix:///[EXPORT]?socket=PATH, file:///PATH or lvol:///PATH?name=LVOL"),
    validation = Rule::new("self.url.matches('^nbd://') != has(self.nodeID)").message("nodeID must be set for a file or a Unix socket, and only for those")
)]
#[serde(rename_all = "camelCase")]
pub struct ImportSource {
    /// Location of the raw data: `nbd://HOST[:PORT][/EXPORT]`, `nbd+unix:///[EXPORT]?socket=PATH`, `file:///PATH` for a file
    /// or a block device, or `lvol:///PATH?name=LVOL` for an lvol on a disk of SPDK, Longhorn v2 or Mayastor. The directory
    /// `import-sources` in the state directory of the node's agent must contain a symbolic link to the file, device or
    /// socket, or to a directory above it. For a loopback address, it must contain the file `allow-local-addresses`.
    #[schemars(length(min = 1, max = 1024))]
    pub url: String,

    /// Node that has the file or the socket. The volume's engine runs on this node while the volume is loading.
    #[serde(default, rename = "nodeID", skip_serializing_if = "String::is_empty")]
    #[schemars(length(min = 1, max = 253))]
    pub node_id: String,

    /// Fingerprint of a source from which the load continues although it differs from the original one.
    /// `status.restore.error` shows the value. If the source is another disk, the volume receives a mixture of both.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(min = 1, max = 64))]
    pub accepted_fingerprint: String,
}

/// Maximum length of `status.restore.failedRanges`.
pub const FAILED_RANGES_MAX: usize = 16;

/// A range of a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ByteRange {
    /// Offset of the first byte.
    pub offset: i64,
    /// Length in bytes.
    pub length: i64,
}

spelled! {
    /// Mode of a standby volume.
    enum Standby {
        /// Apply each new backup. Hosts cannot connect.
        #[default]
        Follow = "follow",
        /// Read the store, apply the newest backup, and then admit hosts.
        Activate = "activate",
        /// Admit hosts at the last backup that was applied completely, without reading the store.
        ForceActivate = "forceActivate",
    }
}

/// A one-time request to replace the contents of a detached volume with a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RestoreRequest {
    /// Unique ID of the request. Use a new ID for each request.
    #[schemars(length(min = 1, max = 64))]
    pub id: String,

    /// Backup to restore.
    pub from: BackupReference,

    /// Time after which the restore is no longer started. It is required, so that applying an old manifest cannot
    /// overwrite the volume.
    pub not_after: Time,

    /// Whether the restore point is droppable. It then reserves no space, but the earlier contents are lost if a disk needs their
    /// space for a write.
    #[serde(default, skip_serializing_if = "is_default")]
    pub droppable: bool,
}

spelled! {
    /// Phase of a restore.
    enum RestorePhase {
        /// The restore is waiting or in progress. Failures are retried. Hosts cannot connect.
        #[default]
        Restoring = "restoring",
        /// Hosts can connect while the source is copied in. The volume depends on its source, and snapshots wait.
        Loading = "loading",
        /// The standby volume waits for the next backup. Hosts cannot connect.
        Standby = "standby",
        /// The volume has the contents of `restoredBackup` or of the imported disk, and hosts can connect.
        Restored = "restored",
        /// The restore failed, was rejected or was cancelled. A volume that was to be restored in place has its
        /// earlier contents. A new volume stays unusable, unless a forced open has undone its completed restore.
        Failed = "failed",
    }
}

/// Progress of the request in `spec.abandonSource`. The load first copies all data that it can still read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Abandonment {
    /// Time at which the backup controller received the request.
    pub requested_at: Time,

    /// Time at which the load last copied data after the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copied_at: Option<Time>,

    /// Time since which the load has been unable to read any of the remaining data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stalled_since: Option<Time>,

    /// Whether the source is no longer read, and the remaining data is being replaced with zeroes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub confirmed: bool,
}

/// Status of the current or most recent restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RestoreStatus {
    /// ID of the request in `spec.restore`. Empty for the restore that `spec.fromBackup` requests.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub id: String,

    /// Point in the volume's history at which the request in `spec.restore` was accepted. The request is void once a
    /// host has been admitted later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepted: Option<Binding>,

    /// Epoch in which a restore was last completed or undone.
    #[serde(default, skip_serializing_if = "is_default")]
    pub settled_epoch: u64,

    /// Phase of the restore.
    #[serde(default)]
    pub phase: RestorePhase,

    /// Whether the restore or import with which the volume was created has ended successfully, or may no longer write.
    #[serde(default, skip_serializing_if = "is_default")]
    pub initialized: bool,

    /// Whether the volume may hold a mixture of old and new data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub incomplete: bool,

    /// Name in the store of the backup that is being applied.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub backup: String,

    /// ID of that backup.
    #[serde(default, rename = "backupID", skip_serializing_if = "String::is_empty")]
    pub backup_id: String,

    /// Progress of that backup in percent.
    #[serde(default)]
    pub progress: u32,

    /// Compressed bytes that were downloaded for that backup.
    #[serde(default, skip_serializing_if = "is_default")]
    pub downloaded_bytes: i64,

    /// Bytes of the source that a loading volume has not copied yet.
    #[serde(default, skip_serializing_if = "is_default")]
    pub remaining_bytes: i64,

    /// Up to 16 ranges that are missing or corrupt in the source of a loading volume. Reads of them fail.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    pub failed_ranges: Vec<ByteRange>,

    /// Progress of the request in `spec.abandonSource`, while the volume is loading.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub abandonment: Option<Abandonment>,

    /// Upper bound of the bytes that read as zeroes, because `spec.abandonSource` gave up the source before they were
    /// copied.
    #[serde(default, skip_serializing_if = "is_default")]
    pub abandoned_bytes: i64,

    /// Name in the store of the last backup that was applied completely.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub restored_backup: String,

    /// Time of the data in that backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_at: Option<Time>,

    /// Age of that data at which a standby volume counts as behind, in seconds. It is derived from the intervals
    /// between the source's backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age_seconds: Option<i64>,

    /// Identity of the last backup that was applied completely. The volume's own backups record it as their ancestor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<BackupIdentity>,

    /// Sequence number that the volume's own history had reached at that time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restored_sequence: i64,

    /// UUID of the head into which that backup was restored in place, or an empty string for the volume's first head.
    /// Unset if the volume was created from the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_head: Option<String>,

    /// UUIDs of other volumes of the same name whose backups have stopped a standby volume. It continues once
    /// `spec.standbySource` follows or ignores each of them.
    #[serde(default, rename = "rivalVolumeUIDs", skip_serializing_if = "Vec::is_empty")]
    pub rival_volume_uids: Vec<String>,

    /// Name of the snapshot that holds the volume's last complete contents.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub snapshot: String,

    /// Reason why the restore is delayed or failed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub error: String,
}

impl RestoreStatus {
    /// Returns the binding under which the restore writes to the volume, or is undone.
    pub fn binding(&self) -> Binding {
        match &self.accepted {
            _ if self.id.is_empty() => Binding::default(),
            Some(accepted) => accepted.clone(),
            None => Binding { request: format!("{}{}", Binding::RESTORE, self.id), ..Binding::default() },
        }
    }
}

impl Volume {
    /// Whether an unfinished restore can be undone only with the snapshot of this name.
    pub fn needs_restore_point(&self, snapshot: &str) -> bool {
        let status = self.status.as_ref().and_then(|status| status.restore.as_ref());
        status.is_some_and(|status| status.incomplete && status.snapshot == snapshot)
    }

    /// Whether the volume is a standby volume whose activation has not completed.
    pub fn is_standby(&self) -> bool {
        let status = self.status.as_ref().and_then(|status| status.restore.as_ref());
        self.spec.standby.is_some() && !status.is_some_and(|status| status.initialized)
    }

    /// Whether the volume's first contents come from a backup or an import.
    pub fn has_restore_source(&self) -> bool {
        matches!(self.spec.origin(), Origin::Backup(_) | Origin::Import(_))
    }

    /// Whether the spec asks to admit hosts while the source is copied in.
    pub fn loads_source(&self) -> bool {
        self.spec.instant_restore || matches!(self.spec.origin(), Origin::Import(_))
    }

    /// Whether the spec asks for a load, and the status does not show that it has ended successfully.
    pub fn has_unfinished_load(&self) -> bool {
        let status = self.status.as_ref().and_then(|status| status.restore.as_ref());
        self.loads_source() && !status.is_some_and(|status| status.initialized)
    }

    /// Whether hosts can use the volume while it still depends on its source.
    pub fn is_loading(&self) -> bool {
        let status = self.status.as_ref().and_then(|status| status.restore.as_ref());
        status.is_some_and(|status| status.phase == RestorePhase::Loading)
    }

    /// Whether an operator has given up the source of this volume.
    pub fn abandons_source(&self) -> bool {
        !self.spec.abandon_source.is_empty() && self.spec.abandon_source == self.uuid()
    }

    /// Whether a loading volume no longer reads a source that an operator has given up.
    pub fn is_abandonment_confirmed(&self) -> bool {
        let abandonment = self.status.as_ref().and_then(|status| status.restore.as_ref()?.abandonment.as_ref());
        let is_due = self.spec.force_abandon || abandonment.is_some_and(|abandonment| abandonment.confirmed);
        self.is_loading() && self.abandons_source() && is_due
    }

    /// The node on which the engine must run, because the volume is still importing a file or a socket of that node.
    pub fn source_node(&self) -> Option<&str> {
        let source = self.spec.import_from.as_ref().filter(|source| !source.node_id.is_empty())?;
        let status = self.status.as_ref().and_then(|status| status.restore.as_ref());
        let has_ended = status.is_some_and(|status| status.initialized) || self.is_abandonment_confirmed();
        (!has_ended).then_some(source.node_id.as_str())
    }

    /// Whether hosts must be denied, because the volume is a standby volume or a restore has not completed.
    pub fn is_restoring(&self) -> bool {
        let status = self.status.as_ref().and_then(|status| status.restore.as_ref());
        let awaits_data =
            self.has_restore_source() && !self.is_loading() && !status.is_some_and(|status| status.initialized);
        let is_partial = self.facts_after_restore().is_some_and(|facts| facts.partial.is_some());
        awaits_data
            || is_partial
            || status.is_some_and(|status| status.incomplete || status.phase == RestorePhase::Restoring)
    }
}
