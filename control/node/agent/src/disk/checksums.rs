//! Adds the checksum table to a disk (ADR 80).
//!
//! *Invariant.* No metadata area has checksums. A mirror overwrites it without a flush, and must read it after a power
//! loss. Existing areas are excluded before the table is added, and new ones when they are created.
//!
//! *Failures.* A disk without a table stays usable, and its replicas report why they have no checksums.

use addax_api::quantity::format_rounded;

use super::ReadyDisk;
use super::space::FileSystem;
use crate::rpc::{Lvstore, RpcError};
use crate::state::is_meta_lvol;

/// Bytes of a large disk for each byte of its table and its log.
const BYTES_PER_TABLE_BYTE: u64 = 800;

/// Whether a disk has a checksum table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ChecksumTable {
    /// The disk has not been measured yet.
    #[default]
    Unknown,
    /// The table exists.
    Present,
    /// The table does not exist. The text gives the reason and the remedy.
    Missing(String),
}

impl ChecksumTable {
    /// Describes an lvstore. `error` is the reason why [`add`] has last failed.
    pub(super) fn of(store: &Lvstore, node: &str, disk: &str, error: Option<&str>) -> Self {
        let why = match error {
            None if store.has_checksums => return Self::Present,
            None => "has no checksum table yet".to_owned(),
            Some(error) => {
                format!(
                    "cannot allocate its checksum table ({error}); delete snapshots if it is full, or else evict it"
                )
            }
        };
        Self::Missing(format!("disk {node}/{disk} {why}"))
    }
}

/// Explains why the table of a disk file of `bytes` does not fit into its file system. An attempt would fill the file system,
/// and fail the writes of all volumes on it.
pub(super) fn shortage(bytes: u64, file_system: Option<FileSystem>) -> Option<String> {
    let needed = bytes / BYTES_PER_TABLE_BYTE;
    file_system.filter(|space| space.available < needed)?;
    Some(format!("the file system of the disk file needs {} of free space", format_rounded(needed.cast_signed())))
}

/// Adds the table to an lvstore, or extends it after an expansion.
pub(super) async fn add(disk: &ReadyDisk, store: &Lvstore) -> Result<(), RpcError> {
    let client = &disk.plane.client;
    if !store.has_checksums {
        for lvol in client.lvols_of(&disk.store).await?.iter().filter(|lvol| is_meta_lvol(&lvol.name)) {
            client.addax_lvol_set_checksums(&lvol.uuid, false).await?;
        }
    }
    client.addax_lvol_enable_checksums(&disk.store).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_must_fit_into_the_file_system() {
        let space = |gib: u64| Some(FileSystem { size: 1 << 40, available: gib << 30 });
        assert_eq!([space(4), space(6), None].map(|space| shortage(4 << 40, space).is_some()), [true, false, false]);
    }
}
