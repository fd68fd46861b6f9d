//! Converts a disk's state to gRPC messages.

use addax_proto::engine_v1 as pb;
use engine_rpc::lvol::DamagedLvol;

use super::{Usage, damage};
use crate::state::{DesiredDisk, Place};

/// Maximum number of unmanaged lvols, and of damaged ones, that are listed.
const LISTED_MAX: usize = 64;

/// Converts a disk's spec to the request that declares it.
pub(super) fn desired(desired: &DesiredDisk) -> pb::PutDiskRequest {
    let mut request = pb::PutDiskRequest {
        name: desired.name.clone(),
        create: desired.create,
        erase: desired.erase.clone(),
        uuid: desired.uuid.map(|uuid| uuid.to_string()).unwrap_or_default(),
        device: desired.device.clone(),
        reserved_bytes: desired.reserved,
        over_provisioning_percent: desired.over_provisioning,
        clear_errors: desired.clear_errors.clone(),
        delete_damaged: desired.delete_damaged.clone(),
        ..pb::PutDiskRequest::default()
    };
    match &desired.place {
        Place::File { path, size } => {
            request.set_kind(pb::DiskKind::File);
            request.path = path.display().to_string();
            request.size_bytes = *size;
        }
        Place::Block { path } => {
            request.set_kind(pb::DiskKind::Block);
            request.path = path.display().to_string();
        }
        Place::Pci { address } => {
            request.set_kind(pb::DiskKind::Pci);
            request.path = address.clone();
        }
        Place::Nvme { traddr, trsvcid, subnqn, nsid } => {
            request.set_kind(pb::DiskKind::Nvme);
            let traddr = traddr.clone();
            let nqn = subnqn.clone();
            request.nvme_address = Some(pb::Address { traddr, trsvcid: u32::from(*trsvcid), nqn });
            request.nsid = *nsid;
        }
    }
    request
}

/// Fills in the disk's space usage.
pub(super) fn usage(disk: &mut pb::Disk, usage: &Usage) {
    disk.size_bytes = usage.size;
    disk.available_bytes = usage.available();
    disk.used_bytes = usage.used;
    disk.file_system =
        usage.file_system.map(|space| pb::FileSystem { size_bytes: space.size, available_bytes: space.available });
    let max_bytes = |lvol: &super::Unmanaged| if lvol.is_snapshot { lvol.allocated } else { lvol.size };
    disk.unmanaged_bytes = usage.unmanaged.iter().map(max_bytes).sum();
    disk.snapshot_bytes = usage.snapshots;
    disk.unmanaged_count = u32::try_from(usage.unmanaged.len()).unwrap_or(u32::MAX);
    let lvol = |lvol: &super::Unmanaged| pb::Lvol {
        name: lvol.name.clone(),
        uuid: lvol.uuid.to_string(),
        size_bytes: lvol.size,
        allocated_bytes: lvol.allocated,
    };
    disk.unmanaged = usage.unmanaged.iter().take(LISTED_MAX).map(lvol).collect();
    let damaged = |lvol: &DamagedLvol| pb::DamagedLvol {
        id: damage::id(lvol),
        name: lvol.name.clone().unwrap_or_default(),
        reason: lvol.reason.clone(),
    };
    disk.damaged = usage.damaged.iter().take(LISTED_MAX).map(damaged).collect();
}
