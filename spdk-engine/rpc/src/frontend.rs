//! Parameters and results of the methods of the node-local frontends: NBD and ublk.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Parameters of `addax_nbd_add_export`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NbdExport {
    pub address: String,
    /// Export name. Empty for the default export.
    #[serde(default)]
    pub name: String,
    pub bdev_name: String,
    #[serde(default)]
    pub read_only: bool,
    /// Whether the export accepts only one connection, and is removed when that connection ends.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub temporary: bool,
    /// Whether the export reaches a mirror below its [gate](crate::gate). It must be temporary, and the bdev must be a
    /// mirror whose gate is closed. A write that overlaps a writable range fails with `EPERM`; reads are never held.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fill: bool,
}

/// An entry in the result of `addax_nbd_get_exports`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NbdExportStatus {
    #[serde(flatten)]
    pub export: NbdExport,
    pub connections: usize,
}

/// Parameters of `addax_nbd_remove_export`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NbdExportName {
    pub address: String,
    #[serde(default)]
    pub name: String,
}

/// Parameters of `addax_ublk_attach_disk`, and of SPDK's methods that start and recover a ublk device.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UblkAttach {
    pub bdev_name: String,
    pub ublk_id: Option<u32>,
    pub num_queues: Option<u16>,
    pub queue_depth: Option<u16>,
    #[serde(default)]
    pub read_only: bool,
}

/// The result of `addax_ublk_attach_disk`, and an entry in the result of `ublk_get_disks`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct UblkDisk {
    /// The path of the block device.
    pub ublk_device: String,
    pub id: u32,
    pub queue_depth: u16,
    pub num_queues: u16,
    /// Null while the device waits for its bdev to return.
    pub bdev_name: Option<String>,
    pub uuid: Uuid,
    pub size_bytes: u64,
    pub read_only: bool,
}

/// Parameters of `addax_ublk_detach_disk`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UblkDetach {
    /// The UUID of the bdev.
    pub uuid: Uuid,
}
