//! Conversions between the values of API objects and the protobuf messages of agents.
//!
//! API objects have signed sizes, as Kubernetes requires, and messages have unsigned ones. No conversion fails: a size
//! that is out of range is clamped.

use addax_api::integrity::{Corruption, CorruptionOutcome};
use addax_api::node::{DiskSpec, DiskType, RemoteNamespace};
use addax_api::{Address, ReplicaAddress, VolumeConfig};
use addax_proto::engine_v1 as pb;

/// Converts a size or a count from a message.
pub fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// Converts a size for a message. The schemas reject negative sizes.
pub fn unsigned(value: i64) -> u64 {
    u64::try_from(value).unwrap_or(0)
}

/// Converts an address from a message. Returns `None` if its port is invalid.
pub fn address(address: pb::Address) -> Option<Address> {
    let trsvcid = u16::try_from(address.trsvcid).ok().filter(|port| *port != 0)?;
    Some(Address { traddr: address.traddr, trsvcid, nqn: address.nqn })
}

/// Names a replica in a request. The agent treats a replica without an address as unreachable.
pub(crate) fn endpoint(replica: &str, address: Option<&ReplicaAddress>) -> pb::ReplicaEndpoint {
    let replica = replica.to_owned();
    let Some(ReplicaAddress { agent, traddr, trsvcid, nqn }) = address.cloned() else {
        return pb::ReplicaEndpoint { replica, ..Default::default() };
    };
    pb::ReplicaEndpoint { replica, agent, address: Some(pb::Address { traddr, trsvcid: trsvcid.into(), nqn }) }
}

/// Converts a membership record for a request, and adds the lineages that are known to precede its own.
pub(crate) fn membership_record(record: VolumeConfig, former_lineages: Vec<String>) -> pb::MembershipRecord {
    let VolumeConfig { lineage, epoch, config_number, in_sync, rebuilding, .. } = record;
    pb::MembershipRecord { lineage, epoch, config_number, in_sync, rebuilding, former_lineages }
}

/// Converts a corrupted range from a message.
pub fn corruption(place: &pb::Corruption) -> Corruption {
    let outcome = match place.outcome() {
        pb::CorruptionOutcome::Repaired => CorruptionOutcome::Repaired,
        pb::CorruptionOutcome::Undecided => CorruptionOutcome::Undecided,
        pb::CorruptionOutcome::Accepted => CorruptionOutcome::Accepted,
        pb::CorruptionOutcome::Lost | pb::CorruptionOutcome::Unspecified => CorruptionOutcome::Lost,
    };
    Corruption { outcome, replica: place.replica.clone(), offset: signed(place.offset), length: signed(place.length) }
}

/// Returns the part of the request that registers a disk which comes from the disk's spec.
pub(crate) fn disk_request(spec: &DiskSpec) -> pb::PutDiskRequest {
    let kind = match spec.type_ {
        DiskType::File => pb::DiskKind::File,
        DiskType::Block => pb::DiskKind::Block,
        DiskType::Nvme => pb::DiskKind::Nvme,
        DiskType::Pci => pb::DiskKind::Pci,
    };
    // Set only the fields that apply to the type, because the agent does not store the others.
    let is_remote = spec.type_ == DiskType::Nvme;
    let remote = spec.nvme.clone().filter(|_| is_remote);
    pb::PutDiskRequest {
        kind: kind.into(),
        path: if is_remote { String::new() } else { spec.path.clone() },
        nsid: remote.as_ref().map_or(0, |at| at.nsid),
        nvme_address: remote.map(|at| pb::Address { traddr: at.traddr, trsvcid: at.trsvcid.into(), nqn: at.nqn }),
        size_bytes: if spec.type_ == DiskType::File { unsigned(spec.size) } else { 0 },
        create: spec.create,
        erase: spec.erase.clone(),
        device: spec.device.clone(),
        reserved_bytes: unsigned(spec.storage_reserved),
        clear_errors: spec.clear_errors.clone(),
        delete_damaged: spec.delete_damaged.clone(),
        ..Default::default()
    }
}

/// Returns a spec that imports the disk from the path or NVMe address at which it is registered with the agent.
pub(crate) fn import_spec(disk: &pb::Disk) -> DiskSpec {
    let request = disk.spec.clone().unwrap_or_default();
    let type_ = match request.kind() {
        pb::DiskKind::Block => DiskType::Block,
        pb::DiskKind::Nvme => DiskType::Nvme,
        pb::DiskKind::Pci => DiskType::Pci,
        pb::DiskKind::File | pb::DiskKind::Unspecified => DiskType::File,
    };
    let namespace = |Address { traddr, trsvcid, nqn }| RemoteNamespace { traddr, trsvcid, nqn, nsid: request.nsid };
    let nvme = request.nvme_address.and_then(address).map(namespace);
    DiskSpec { path: request.path, nvme, ..DiskSpec::of(type_) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_imported_from_the_place_at_which_it_is_registered() {
        let local = |type_| DiskSpec { path: "/d".to_owned(), ..DiskSpec::of(type_) };
        let at = RemoteNamespace { traddr: "::1".to_owned(), trsvcid: 4420, nqn: "nqn.x".to_owned(), nsid: 3 };
        let remote = DiskSpec { nvme: Some(at), ..DiskSpec::of(DiskType::Nvme) };
        for spec in [local(DiskType::File), local(DiskType::Block), local(DiskType::Pci), remote] {
            assert_eq!(import_spec(&pb::Disk { spec: Some(disk_request(&spec)), ..Default::default() }), spec);
        }
    }
}
