//! The ways in which a volume can be used, and the features that a host supports. Records and registrations store these types.

use addax_api::MIB;
use addax_api::access::Frontend;
use serde::{Deserialize, Serialize};

/// A supported file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FileSystem {
    /// ext4.
    #[default]
    Ext4,
    /// XFS.
    Xfs,
    /// Btrfs.
    Btrfs,
}

impl FileSystem {
    /// Minimum size of a volume with this file system, in bytes.
    pub fn min_size(self) -> i64 {
        MIB * match self {
            Self::Ext4 => 16,
            Self::Xfs => 300,
            // The kernel cannot resize a smaller Btrfs, and staging always requests a resize.
            Self::Btrfs => 256,
        }
    }

    /// Parses the kernel's name of a file system.
    pub fn named(name: &str) -> Option<Self> {
        [Self::Ext4, Self::Xfs, Self::Btrfs].into_iter().find(|known| known.name() == name)
    }

    /// Returns the kernel's name of the file system.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
            Self::Btrfs => "btrfs",
        }
    }
}

/// A validated volume capability.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeAccess {
    /// Whether the volume is used as a raw block device.
    pub block: bool,
    /// `None` accepts the existing file system, and formats a blank volume with the default one.
    pub file_system: Option<FileSystem>,
    pub flags: Vec<String>,
    /// Group that must own all files (the pod's `fsGroup`).
    #[serde(skip)]
    pub group: Option<u32>,
    pub read_only: bool,
    /// Whether multiple nodes can use the volume.
    pub shared: bool,
    /// Whether only one workload can use the volume (`ReadWriteOncePod`).
    pub exclusive: bool,
    /// Whether nodes mount the volume's NFS share instead of its device.
    #[serde(default)]
    pub nfs: bool,
}

impl VolumeAccess {
    /// Minimum volume size for this capability, in bytes.
    pub fn min_size(&self) -> i64 {
        if self.block { MIB } else { self.file_system.unwrap_or_default().min_size() }
    }
}

/// The features that a node supports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Abilities {
    /// The frontend through which the node uses volumes, or [`Frontend::None`] if its kernel supports none.
    pub frontend: Frontend,
    /// Whether a device survives the move of its engine.
    pub multipath: bool,
    /// Whether the node authenticates with DH-HMAC-CHAP.
    pub keys: bool,
    /// Whether the node can connect with TLS, provided that `tlshd` runs.
    #[serde(default)]
    pub tls: bool,
    /// Maximum number of attached volumes; 0 means unlimited.
    pub max_volumes: u32,
}
