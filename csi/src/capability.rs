//! Validation of CSI volume capabilities. A single node can use a volume in any mode. Multiple nodes can share it
//! read-only, read-write as a block device, or read-write as a file system over NFS.

use addax_host::capability::{FileSystem, VolumeAccess};
use tonic::Status;

use crate::pb::volume_capability::AccessType;
use crate::pb::volume_capability::access_mode::Mode;
use crate::{Result, pb};

/// Validates a capability. Fails with `INVALID_ARGUMENT` if it is missing, incomplete or unsupported.
pub fn parse(capability: Option<&pb::VolumeCapability>) -> Result<VolumeAccess> {
    let refused = |why: &str| Status::invalid_argument(format!("volume_capability{why}"));
    let capability = capability.ok_or_else(|| refused(" is required"))?;
    let mode = capability.access_mode.map_or(Mode::Unknown, |mode| mode.mode());
    if mode == Mode::Unknown {
        return Err(refused(".access_mode is required"));
    }
    let how = VolumeAccess {
        read_only: matches!(mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly),
        shared: matches!(mode, Mode::MultiNodeReaderOnly | Mode::MultiNodeMultiWriter),
        exclusive: mode == Mode::SingleNodeSingleWriter,
        ..VolumeAccess::default()
    };
    if mode == Mode::MultiNodeSingleWriter {
        return Err(refused(".access_mode: MULTI_NODE_SINGLE_WRITER is not supported; use any other access mode"));
    }
    let mount = match capability.access_type.as_ref().ok_or_else(|| refused(".access_type is required"))? {
        AccessType::Block(_) => return Ok(VolumeAccess { block: true, ..how }),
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
    Ok(VolumeAccess { file_system, flags: mount.mount_flags.clone(), group, read_only, nfs, ..how })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb::volume_capability::{AccessMode, BlockVolume, MountVolume};

    fn of(mode: Mode, access: AccessType) -> Result<VolumeAccess> {
        let access_mode = Some(AccessMode { mode: mode.into() });
        parse(Some(&pb::VolumeCapability { access_mode, access_type: Some(access) }))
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
