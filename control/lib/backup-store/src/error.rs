//! The errors of a backup store, and whether a retry can resolve them.

use std::collections::BTreeMap;
use std::io;

use crate::KeyError;
use crate::target::TargetError;

/// The result of an operation on a backup store.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why an operation on a backup store failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A request to the target failed after all retries.
    #[error(transparent)]
    Target(#[from] TargetError),
    /// The data key of an encrypted store is not available.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// A volume, backup or system backup does not exist. The text names the object.
    #[error("{0} does not exist in the backup target; check the name and the target URL")]
    NotFound(String),
    /// The backup is still running or was interrupted.
    #[error("backup {backup} is in progress or was interrupted; wait for it to complete or use another backup")]
    InProgress {
        /// The name of the backup.
        backup: String,
    },
    /// A block file does not exist.
    #[error(
        "the block at offset {offset} is missing from the backup target ({key}); to repair it, run \
         `addax backup verify` in the cluster that created the backup"
    )]
    MissingBlock {
        /// The offset of the block in the volume, in bytes.
        offset: u64,
        /// The key of the block file.
        key: String,
    },
    /// A block file cannot be decoded or does not match its checksum.
    #[error(
        "the block at offset {offset} is corrupt: {reason} ({key}); to repair it, run `addax backup verify` in the \
         cluster that created the backup"
    )]
    CorruptBlock {
        /// The offset of the block in the volume, in bytes.
        offset: u64,
        /// The key of the block file.
        key: String,
        /// The defect.
        reason: String,
    },
    /// The configuration file of a backup, or a system backup, is damaged.
    #[error("the backup file {key} is invalid: {reason}; use another backup")]
    BadBackupCfg {
        /// The key of the file.
        key: String,
        /// The defect.
        reason: String,
    },
    /// The file `volume.cfg` is damaged or missing.
    #[error("the volume file {key} is invalid: {reason}; repair or replace the file")]
    BadVolumeCfg {
        /// The key of the file.
        key: String,
        /// The defect.
        reason: String,
    },
    /// Another operation held the volume's lock for longer than [`Options::lock_wait`](crate::Options::lock_wait).
    #[error("cannot lock backup volume {volume}: {reason}; try again later")]
    Locked {
        /// The name of the volume.
        volume: String,
        /// What prevented the lock.
        reason: String,
    },
    /// The operation stopped because its lock may have expired.
    #[error("the lock on backup volume {volume} was not refreshed in time; check the backup target and try again")]
    LockLost {
        /// The name of the volume.
        volume: String,
    },
    /// The answers of the target contradict each other, for example because a listing omits an existing file.
    #[error("the backup target is inconsistent: {0}; check the target and try again")]
    Inconsistent(String),
    /// A store that is read as of a time has versions of a backup, a backing image or a system backup that differ, or
    /// that cannot all be downloaded.
    #[error(
        "{name} has versions that differ or cannot all be read, so one may be forged: {}; use the name of the authentic \
         version instead, or give the ID of a backup with --id or spec.fromBackup.id",
        Vec::from_iter(.choices.iter().map(|(alias, id)| format!("{alias} (ID {id})"))).join(", ")
    )]
    Ambiguous {
        /// The name in the store.
        name: String,
        /// The name under which each complete version can be read, with its ID or checksum.
        choices: BTreeMap<String, String>,
    },
    /// The name is taken by an object with different content.
    #[error("{0}")]
    Conflict(String),
    /// An argument is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The [`Source`](crate::Source) failed.
    #[error("cannot read the source of the backup: {0}")]
    Source(io::Error),
    /// The [`Sink`](crate::Sink) failed.
    #[error("cannot write the restored data: {0}")]
    Sink(io::Error),
    /// The operation was cancelled through [`Transfer::cancel`](crate::Transfer::cancel).
    #[error("the operation was cancelled")]
    Cancelled,
}

impl Error {
    /// Returns whether the same call can succeed later, possibly after an operator has freed space or corrected the
    /// credentials or the key. Other errors are permanent: the arguments or the stored data must change first.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Target(error) => !matches!(error, TargetError::Invalid(_) | TargetError::TooManyEntries(_)),
            Self::InProgress { .. }
            | Self::Key(_)
            | Self::Locked { .. }
            | Self::LockLost { .. }
            | Self::Inconsistent(_)
            | Self::Source(_)
            | Self::Sink(_)
            | Self::Cancelled => true,
            Self::NotFound(_)
            | Self::MissingBlock { .. }
            | Self::CorruptBlock { .. }
            | Self::BadBackupCfg { .. }
            | Self::BadVolumeCfg { .. }
            | Self::Ambiguous { .. }
            | Self::Conflict(_)
            | Self::Invalid(_) => false,
        }
    }

    /// Returns the offset of the block, in bytes, if the error is a missing or corrupt block.
    pub fn bad_offset(&self) -> Option<u64> {
        match self {
            Self::MissingBlock { offset, .. } | Self::CorruptBlock { offset, .. } => Some(*offset),
            _ => None,
        }
    }
}
