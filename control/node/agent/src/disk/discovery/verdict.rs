//! Decides whether a block device may become a disk, from facts that are known without opening it.
//!
//! *Invariant.* Only a device that is known to be a local drive passes. An unknown driver or a missing fact excludes it.

use addax_api::nqn::NQN_PREFIX;
use engine_rpc::initiator::FILE_PREFIX;

/// Size of the smallest device that becomes a disk, in bytes.
const BYTES_MIN: u64 = 64 << 20;
/// The only directory in which a pattern selects partitions. Elsewhere it would also match blank boot partitions.
const PARTITION_LABELS: &str = "/dev/disk/by-partlabel/";
/// Parts of the sysfs path of a SCSI device that is reached through iSCSI, Fibre Channel, SRP or a software target.
const REMOTE_SCSI: [&str; 3] = ["/session", "/rport-", "/tcm_loop"];

/// What the system reports about a block device.
#[derive(Clone, Debug, Default)]
pub(super) struct Facts {
    /// The path that the pattern has matched.
    pub(super) path: String,
    /// Canonical sysfs directory of the drive, which for a partition is that of its parent.
    pub(super) drive: String,
    pub(super) is_partition: bool,
    pub(super) size_bytes: u64,
    pub(super) is_read_only: bool,
    pub(super) is_removable: bool,
    /// The NQN of an NVMe drive's subsystem.
    pub(super) nqn: String,
    /// The transports of an NVMe drive's controllers.
    pub(super) transports: Vec<String>,
    /// The file under a loop device.
    pub(super) backing_file: String,
    /// Whether the agent sees that file, and it is a regular one.
    pub(super) has_regular_file: bool,
    pub(super) has_partitions: bool,
    /// Whether a mapped, RAID or loop device is built on the device.
    pub(super) is_stacked_upon: bool,
    /// Whether the device file is bind-mounted, which is how a kubelet maps a block volume.
    pub(super) is_mapped: bool,
    /// Whether a local PersistentVolume refers to the device or to its parent.
    pub(super) is_persistent_volume: bool,
}

/// Why a device does not become a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Exclusion {
    #[error("it is a volume of Addax, or uses a frontend that those have")]
    Volume,
    #[error("it has no medium")]
    NoMedium,
    #[error("it is attached over a network")]
    Remote,
    #[error("it is not a local drive")]
    Virtual,
    #[error("a PersistentVolume refers to it")]
    PersistentVolume,
    #[error("it is mapped into a container")]
    Mapped,
    #[error("another block device is built on it")]
    StackedUpon,
    #[error("it has partitions")]
    Partitioned,
    #[error("it is a partition, which only a pattern under {PARTITION_LABELS} selects")]
    Partition,
    #[error("it is read-only or removable")]
    NotFixed,
    #[error("it is smaller than {} MiB", BYTES_MIN >> 20)]
    TooSmall,
}

/// Returns why the device is excluded, or `None` if its contents and its users decide.
pub(super) fn exclusion(facts: &Facts) -> Option<Exclusion> {
    let name = facts.drive.rsplit('/').next().unwrap_or_default();
    let is = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
    let is_of_initiator = facts.backing_file.trim_start_matches('/').starts_with(FILE_PREFIX);
    let is_pcie = !facts.transports.is_empty() && facts.transports.iter().all(|transport| transport == "pcie");
    let is_drive = is(&["sd", "vd", "xvd", "nvme"]) || (is(&["loop"]) && facts.has_regular_file);
    [
        (is(&["ublk", "nbd"]) || facts.nqn.starts_with(NQN_PREFIX) || is_of_initiator, Exclusion::Volume),
        (facts.size_bytes == 0, Exclusion::NoMedium),
        (is(&["nvme"]) && !is_pcie, Exclusion::Remote),
        (REMOTE_SCSI.iter().any(|part| facts.drive.contains(part)), Exclusion::Remote),
        (!is_drive, Exclusion::Virtual),
        (facts.is_persistent_volume, Exclusion::PersistentVolume),
        (facts.is_mapped, Exclusion::Mapped),
        (facts.is_stacked_upon, Exclusion::StackedUpon),
        (facts.has_partitions, Exclusion::Partitioned),
        (facts.is_partition && !facts.path.starts_with(PARTITION_LABELS), Exclusion::Partition),
        (facts.is_read_only || facts.is_removable, Exclusion::NotFixed),
        (facts.size_bytes < BYTES_MIN, Exclusion::TooSmall),
    ]
    .into_iter()
    .find_map(|(applies, exclusion)| applies.then_some(exclusion))
}

#[cfg(test)]
mod tests {
    use super::Exclusion::*;
    use super::*;

    fn drive(sysfs: &str) -> Facts {
        let drive = format!("/sys/devices/{sysfs}");
        Facts { path: "/dev/disk/by-id/x".to_owned(), drive, size_bytes: 1 << 30, ..Facts::default() }
    }

    fn nvme(nqn: &str, transports: &[&str]) -> Facts {
        let transports = transports.iter().map(|transport| (*transport).to_owned()).collect();
        Facts { nqn: nqn.to_owned(), transports, ..drive("virtual/nvme-subsystem/nvme-subsys1/nvme1n1") }
    }

    fn loop_on(file: &str, has_regular_file: bool) -> Facts {
        Facts { backing_file: file.to_owned(), has_regular_file, ..drive("virtual/block/loop3") }
    }

    fn labeled_partition(of: Facts) -> Facts {
        Facts { is_partition: true, path: format!("{PARTITION_LABELS}data"), ..of }
    }

    fn local_drives() -> [Facts; 8] {
        [
            drive("pci0000:00/0000:00:17.0/ata2/host1/target1:0:0/1:0:0:0/block/sdb"),
            drive("pci0000:00/0000:03:00.0/host0/port-0:1/end_device-0:1/target0:0:1/0:0:1:0/block/sdaa"),
            drive("pci0000:00/0000:00:05.0/virtio2/block/vdb"),
            drive("vbd-51728/block/xvdb"),
            nvme("nqn.1994-11.com.example:drive", &["pcie"]),
            nvme("nqn.1994-11.com.example:dual-port", &["pcie", "pcie"]),
            loop_on("/srv/disk.img", true),
            labeled_partition(drive("pci0000:00/0000:00:05.0/virtio2/block/vda")),
        ]
    }

    #[test]
    fn rule_38_only_local_drives_are_candidates() {
        for facts in local_drives() {
            assert_eq!(exclusion(&facts), None, "{facts:?}");
        }
        let own = addax_api::nqn::volume_nqn("pvc-1");
        let kubelet = "/var/lib/kubelet/plugins/kubernetes.io/csi/volumeDevices/pvc-1/dev/0c1d";
        for (facts, expected) in [
            (nvme(&own, &["tcp"]), Volume),
            (nvme(&own, &["rdma", "tcp"]), Volume),
            (nvme(&own, &["pcie"]), Volume),
            (drive("virtual/ublk-char/ublkc0/ublkb0"), Volume),
            (drive("virtual/block/nbd0"), Volume),
            (loop_on("/addax:1f:2e:pvc-1", false), Volume),
            (loop_on("/addax:1f:2e:pvc-1 (deleted)", true), Volume),
            (nvme("nqn.2019-05.io.example:pvc-1", &["tcp"]), Remote),
            (nvme("nqn.2019-05.io.example:pvc-1", &["fc"]), Remote),
            (nvme("nqn.2019-05.io.example:pvc-1", &["loop"]), Remote),
            (nvme("nqn.2019-05.io.example:pvc-1", &["pcie", "rdma"]), Remote),
            // A multipath device outlives its controllers.
            (nvme("", &[]), Remote),
            (drive("platform/host3/session1/target3:0:0/3:0:0:1/block/sdc"), Remote),
            (drive("pci0000:00/0000:04:00.0/host5/rport-5:0-2/target5:0:0/5:0:0:1/block/sdd"), Remote),
            (drive("tcm_loop_0/tcm_loop_adapter_0/host6/target6:0:1/6:0:1:0/block/sde"), Remote),
            (drive("rbd/0/block/rbd0"), Virtual),
            (drive("virtual/block/dm-2"), Virtual),
            (drive("virtual/block/md127"), Virtual),
            (drive("virtual/block/drbd1000"), Virtual),
            (drive("virtual/block/zd16"), Virtual),
            (drive("virtual/block/zram0"), Virtual),
            (drive("virtual/block/unknown0"), Virtual),
            (loop_on(kubelet, false), Virtual),
            (loop_on("/file/of/another/container", false), Virtual),
            (Facts { size_bytes: 0, ..loop_on("", false) }, NoMedium),
        ] {
            assert_eq!(exclusion(&facts), Some(expected), "{facts:?}");
            assert_eq!(exclusion(&labeled_partition(facts.clone())), Some(expected), "a partition of {facts:?}");
        }
        assert!(exclusion(&Facts::default()).is_some());
    }

    #[test]
    fn rule_38_a_local_drive_with_another_purpose_is_excluded() {
        let changes: [(fn(&mut Facts), Exclusion); 7] = [
            (|facts| facts.is_persistent_volume = true, PersistentVolume),
            (|facts| facts.is_mapped = true, Mapped),
            (|facts| facts.is_stacked_upon = true, StackedUpon),
            (|facts| facts.has_partitions = true, Partitioned),
            (|facts| facts.is_read_only = true, NotFixed),
            (|facts| facts.is_removable = true, NotFixed),
            (|facts| facts.size_bytes = BYTES_MIN - 1, TooSmall),
        ];
        for drive in local_drives() {
            for (change, expected) in changes {
                let mut facts = drive.clone();
                change(&mut facts);
                assert_eq!(exclusion(&facts), Some(expected), "{facts:?}");
            }
            let partition = Facts { is_partition: true, path: "/dev/disk/by-id/x-part1".to_owned(), ..drive };
            assert_eq!(exclusion(&partition), Some(Partition));
        }
    }
}
