//! How a volume is to be used, and which uses there are: any on one node; on several, reading, or anything as a block device.

use addax_api::MIB;
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::pb::volume_capability::AccessType;
use crate::pb::volume_capability::access_mode::Mode;
use crate::{Result, pb};

/// A file system that volumes can have.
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
    /// The one that the kernel calls so.
    pub fn named(name: &str) -> Option<Self> {
        [Self::Ext4, Self::Xfs, Self::Btrfs].into_iter().find(|known| known.name() == name)
    }

    /// What the kernel calls it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
            Self::Btrfs => "btrfs",
        }
    }
}

/// A use that is possible.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Use {
    /// As a device, not mounted.
    pub block: bool,
    /// `None` for the one that it has, or the default.
    pub file_system: Option<FileSystem>,
    pub flags: Vec<String>,
    /// The group that is to have all files.
    #[serde(skip)]
    pub group: Option<u32>,
    pub read_only: bool,
    /// On several nodes.
    pub shared: bool,
    /// By one workload alone.
    pub exclusive: bool,
}

impl Use {
    /// `INVALID_ARGUMENT` for a capability that is absent, incomplete or not possible.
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
            return Err(refused(".access_mode: MULTI_NODE_SINGLE_WRITER is not offered; every other one is"));
        }
        let mount = match capability.access_type.as_ref().ok_or_else(|| refused(".access_type is required"))? {
            AccessType::Block(_) => return Ok(Self { block: true, ..how }),
            AccessType::Mount(mount) => mount,
        };
        if how.shared && !how.read_only {
            return Err(refused(
                ": a file system that several nodes write is destroyed; ReadWriteMany needs volumeMode: Block",
            ));
        }
        let file_system = FileSystem::named(&mount.fs_type);
        if file_system.is_none() && !mount.fs_type.is_empty() {
            return Err(refused(&format!(".fs_type is {:?}: ext4, xfs or btrfs is allowed", mount.fs_type)));
        }
        let group = mount.volume_mount_group.parse().ok();
        if group.is_none() && !mount.volume_mount_group.is_empty() {
            let given = &mount.volume_mount_group;
            return Err(refused(&format!(".volume_mount_group is {given:?}: a group's number is allowed")));
        }
        let read_only = how.read_only || mount.mount_flags.iter().any(|flags| flags.split(',').any(|one| one == "ro"));
        Ok(Self { file_system, flags: mount.mount_flags.clone(), group, read_only, ..how })
    }

    /// The fewest bytes with which it works.
    pub fn least_size(&self) -> i64 {
        MIB * match self.file_system.unwrap_or_default() {
            _ if self.block => 1,
            FileSystem::Ext4 => 16,
            FileSystem::Xfs => 300,
            // The kernel resizes none that is smaller, and every stage asks it to.
            FileSystem::Btrfs => 256,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb::volume_capability::{AccessMode, BlockVolume, MountVolume};

    fn of(mode: Mode, access: AccessType) -> Result<Use> {
        let access_mode = Some(AccessMode { mode: mode.into() });
        Use::of(Some(&pb::VolumeCapability { access_mode, access_type: Some(access) }))
    }

    #[test]
    fn several_nodes_never_write_one_file_system() {
        let mount = |name: &str| AccessType::Mount(MountVolume { fs_type: name.into(), ..MountVolume::default() });
        assert!(of(Mode::MultiNodeMultiWriter, mount("")).unwrap_err().message().contains("volumeMode: Block"));
        assert!(of(Mode::MultiNodeSingleWriter, mount("")).is_err());
        assert!(of(Mode::MultiNodeMultiWriter, AccessType::Block(BlockVolume {})).unwrap().shared);
        let readers = of(Mode::MultiNodeReaderOnly, mount("xfs")).unwrap();
        assert!(readers.shared && readers.read_only);
        assert!(of(Mode::SingleNodeWriter, mount("vfat")).unwrap_err().message().contains("\"vfat\": ext4, xfs"));
    }
}
