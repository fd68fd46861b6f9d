//! A backup store in Longhorn's format, independent of Kubernetes and of the engine.
//!
//! A [`Store`] keeps the backups of each volume as compressed, content-addressed blocks and one block map per backup.
//! No backup depends on another. Longhorn and Addax can share a store, and each restores the other's backups.
//!
//! | Task | Methods of [`Store`] |
//! |---|---|
//! | List | [`list_volumes`](Store::list_volumes), [`volume`](Store::volume), [`list_backups`](Store::list_backups), [`backup_info`](Store::backup_info) |
//! | Initialize | [`initialize`](Store::initialize), [`is_initialized`](Store::is_initialized) |
//! | Back up | [`backup`](Store::backup) |
//! | Read | [`image`](Store::image), [`restore`](Store::restore), [`export`](Store::export) |
//! | Maintain | [`verify`](Store::verify), [`delete_backups`](Store::delete_backups), [`delete_identified`](Store::delete_identified) |
//! | Backing images | [`backup_backing_image`](Store::backup_backing_image), [`restore_backing_image`](Store::restore_backing_image), [`delete_backing_image`](Store::delete_backing_image) |
//! | Immutability | [`with_object_lock`](Store::with_object_lock), [`lock_backup`](Store::lock_backup), [`as_of`](Store::as_of) |
//! | System backups | [`put_system_backup`](Store::put_system_backup), [`get_system_backup`](Store::get_system_backup) |
//! | Encryption | [`with_key`](Store::with_key), [`add_key`](Store::add_key), [`remove_other_keys`](Store::remove_other_keys) |
//!
//! # Guarantees
//! - A backup is marked complete only after all its blocks are stored, and a block is deleted only if no backup refers
//!   to it.
//! - Every block is verified before it is returned or restored.
//! - Every operation can be cancelled by dropping its future, and can be repeated after a failure or a crash.
//! - Every request has a deadline and a bounded number of retries. [`Error::is_transient`] classifies what remains.
//! - Listing, reading and restoring work with read-only credentials.

mod backing_image;
mod backup;
mod block;
mod candidates;
mod catalog;
mod cpu;
mod delete;
mod device;
mod encryption;
mod error;
mod format;
mod image;
mod layout;
mod lock;
mod marker;
mod object_lock;
mod overlay;
mod restore;
mod store;
mod system;
pub mod target;
#[cfg(feature = "testing")]
pub mod testing;
mod transfer;
mod verify;

pub use addax_nbd::Source;
pub use backing_image::{BackingImageFile, BackingImageInfo, BackingImageReference};
pub use backup::{BackupRequest, LABEL_ZERO_LOST_BLOCKS};
pub use block::{Compression, is_zero};
pub use catalog::{BackupEntry, BackupInfo, BackupState, VolumeInfo};
pub use cpu::yield_cpu_often;
pub use delete::DeleteReport;
pub use device::{FileSink, FileSource, Sink};
pub use encryption::{EncryptionKey, KeyError, KeyId, OtherStore};
pub use error::{Error, Result};
pub use format::{Ancestor, DEFAULT_BLOCK_SIZE, Labels, SECTOR_SIZE};
pub use image::Image;
pub use layout::check_name;
pub use lock::LoadLock;
pub use object_lock::KnownBackup;
pub use overlay::Overlay;
pub use restore::{Mode, RestoreReport, copy, write_block};
pub use store::{Options, Store};
pub use system::SystemBackupInfo;
pub use target::{Credentials, LockMode, ObjectLock, Target, TargetError};
pub use transfer::{Progress, Transfer};
pub use verify::VerifyReport;
