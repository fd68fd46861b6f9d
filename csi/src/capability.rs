//! Validation of CSI volume capabilities. A single node can use a volume in any mode. Multiple nodes can share it
//! read-only, read-write as a block device, or read-write as a file system over NFS.

use addax_api::MIB;
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::pb::volume_capability::AccessType;
use crate::pb::volume_capability::access_mode::Mode;
use crate::{Result, pb};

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
    /// Validates a capability. Fails with `INVALID_ARGUMENT` if it is missing, incomplete or unsupported.
    pub fn of(capability: Option<&pb::VolumeCapability>) -> Result<Self> {
        let refused = |why: &str| Status::invalid_argument(format!("volume_capability{why}"));
        let capability = capability.ok_or_else(|| refused(" is required"))?;
        let mode = capability.access_mode.map_or(Mode::Unknown, |mode| mode.mode());
        if mode == Mode::Unknown {
            return Err(refused(".access_mode is required"));
        }
        let how = Self {
            read_only: matches!(mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly),
            shared: matches!(mode, Mode::MultiNodeReaderOnly | Mode::MultiNodeMultiWriter),
            exclusive: mode == Mode::SingleNodeSingleWriter,
            ..Self::default()
        };
        if mode == Mode::MultiNodeSingleWriter {
            return Err(refused(".access_mode: MULTI_NODE_SINGLE_WRITER is not supported; use any other access mode"));
        }
        let mount = match capability.access_type.as_ref().ok_or_else(|| refused(".access_type is required"))? {
            AccessType::Block(_) => return Ok(Self { block: true, ..how }),
            AccessType::Mount(mount) => mount,
        };
        let file_system = FileSystem::named(&mount.fs_type);
        let nfs = mode == Mode::MultiNodeMultiWriter;
        if nfs && file_system == Some(FileSystem::Btrfs) {
            return Err(refused(".fs_type is \"btrfs\": a ReadWriteMany file system must be ext4 or xfs"));
        }
        if file_system.is_none() && !mount.fs_type.is_empty() {
            return Err(refused(&format!(".fs_type is {:?}: must be ext4, xfs or btrfs", mount.fs_type)));
        }
        let group = mount.volume_mount_group.parse().ok();
        if group.is_none() && !mount.volume_mount_group.is_empty() {
            let given = &mount.volume_mount_group;
            return Err(refused(&format!(".volume_mount_group is {given:?}: must be a numeric group ID")));
        }
        let read_only = how.read_only || mount.mount_flags.iter().any(|flags| flags.split(',').any(|one| one == "ro"));
        Ok(Self { file_system, flags: mount.mount_flags.clone(), group, read_only, nfs, ..how })
    }

    /// Minimum volume size for this capability, in bytes.
    pub fn min_size(&self) -> i64 {
        if self.block { MIB } else { self.file_system.unwrap_or_default().min_size() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb::volume_capability::{AccessMode, BlockVolume, MountVolume};

    fn of(mode: Mode, access: AccessType) -> Result<VolumeAccess> {
        let access_mode = Some(AccessMode { mode: mode.into() });
        VolumeAccess::of(Some(&pb::VolumeCapability { access_mode, access_type: Some(access) }))
    }

    #[test]
    fn several_nodes_write_one_file_system_only_over_nfs() {
        let mount = |name: &str| AccessType::Mount(MountVolume { fs_type: name.into(), ..MountVolume::default() });
        assert!(of(Mode::MultiNodeMultiWriter, mount("")).unwrap().nfs);
        assert!(of(Mode::MultiNodeMultiWriter, mount("btrfs")).is_err());
        assert!(of(Mode::MultiNodeSingleWriter, mount("")).is_err());
        assert!(of(Mode::MultiNodeMultiWriter, AccessType::Block(BlockVolume {})).unwrap().shared);
        let readers = of(Mode::MultiNodeReaderOnly, mount("xfs")).unwrap();
        assert!(readers.shared && readers.read_only && !readers.nfs);
        assert!(
            of(Mode::SingleNodeWriter, mount("vfat")).unwrap_err().message().contains("\"vfat\": must be ext4, xfs")
        );
    }
}
