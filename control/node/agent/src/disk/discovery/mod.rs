//! Finds the block devices that the patterns of disk selectors match, and reports which of them are free (ADR 115).
//!
//! *Invariants.* A scan writes nothing. It opens only devices that `verdict` lets pass and that no disk of this agent
//! uses, because a read of a volume can hang, and even a brief claim can make another program's mount fail.
//!
//! *Failures.* A device that cannot be examined is excluded. A hung device blocks its scan, and further scans are
//! rejected until that one has ended.

mod verdict;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use addax_proto::engine_v1 as pb;
use tokio::sync::Semaphore;

use super::probe::{self, Content, ProbeError, Store};
use crate::error::{AgentError, blocking};
use verdict::{Exclusion, Facts};

/// Maximum number of paths that one pattern matches.
const MATCHES_MAX: usize = 4096;
/// The directory of the links that stay valid after a reboot.
const STABLE_LINKS: &str = "/dev/disk/by-id";
/// The root directory of the host, if the agent runs in a container.
const HOST_ROOT: &str = "/proc/1/root";

/// The permit of the running scan.
static SCAN: Semaphore = Semaphore::const_new(1);

/// Lists the matching devices. `disks` has the paths of the block devices that this agent uses.
pub(super) async fn list(request: pb::ListDevicesRequest, disks: Vec<PathBuf>) -> Result<Vec<pb::Device>, AgentError> {
    let busy = |_| AgentError::Unavailable("the previous scan of the block devices has not ended".to_owned());
    let permit = SCAN.try_acquire().map_err(busy)?;
    blocking(move || {
        let _permit = permit;
        scan(&request, &disks)
    })
    .await
}

fn scan(request: &pb::ListDevicesRequest, disks: &[PathBuf]) -> Vec<pb::Device> {
    let disks: BTreeSet<u64> = disks.iter().filter_map(number).collect();
    let links = by_number(entries(STABLE_LINKS));
    let volumes: BTreeSet<PathBuf> =
        request.volume_paths.iter().filter_map(|path| sysfs(number_on_host(path)?)).collect();
    let stacked = under_loop_devices();
    let mounts =
        ["/proc/self/mountinfo", "/proc/1/mountinfo"].map(|table| fs::read_to_string(table).unwrap_or_default());
    let is_unmounted = |volume: &&String| !mounts.iter().any(|table| has_kubelet_mount(table, volume));
    let unmounted = request.attached_volumes.iter().find(is_unmounted);
    let open = LazyCell::new(open_devices);
    let mut devices = Vec::new();
    for pattern in &request.patterns {
        for (device, paths) in by_number(expand(pattern)) {
            let (Some(directory), Some(matched)) = (sysfs(device), paths.first()) else { continue };
            let name = directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let known = facts(matched, &directory);
            let facts = Facts {
                is_stacked_upon: known.is_stacked_upon || stacked.contains(&device),
                is_mapped: mounts.iter().any(|table| is_bind_mounted(table, &name)),
                is_persistent_volume: volumes.contains(&directory) || volumes.contains(Path::new(&known.drive)),
                ..known
            };
            let stable = links.get(&device).cloned().unwrap_or_default();
            let path = stable.iter().find(|link| paths.contains(link)).or(stable.first()).unwrap_or(matched).clone();
            let found = match verdict::exclusion(&facts) {
                Some(Exclusion::Volume | Exclusion::NoMedium) => continue,
                _ if disks.contains(&device) => continue,
                Some(exclusion) => pb::device::State::Excluded(exclusion.to_string()),
                None => match (examine(Path::new(&path), || open.contains(&device)), unmounted) {
                    (pb::device::State::Blank(_), Some(volume)) => pb::device::State::Excluded(format!(
                        "it may be PersistentVolume {volume}, which is attached to the node but not mounted"
                    )),
                    (found, _) => found,
                },
            };
            devices.push(pb::Device {
                pattern: pattern.clone(),
                identity: probe::identity(Path::new(&path), true).unwrap_or_default(),
                path,
                aliases: paths.into_iter().chain(stable).chain([format!("/dev/{name}")]).collect(),
                size_bytes: facts.size_bytes,
                state: Some(found),
            });
        }
    }
    devices
}

/// Reads a device that may become a disk.
fn examine(path: &Path, is_open: impl FnOnce() -> bool) -> pb::device::State {
    use pb::device::State;
    // The claim ends at once. It only shows whether the kernel or another program has one.
    let content = probe::open(path, true).map(drop).and_then(|()| probe::probe(path, true)).map(|found| found.content);
    let free = match content {
        Ok(Content::Empty) => State::Blank(true),
        Ok(Content::Blobstore { store: Store::Named(names), .. }) => State::Lvstore(names.uuid.to_string()),
        Ok(Content::Blobstore { .. }) => return State::Excluded("it holds an lvstore that cannot be used".to_owned()),
        Ok(Content::Other { what, .. }) => return State::Excluded(format!("it holds {what}")),
        Err(ProbeError::InUse(_)) => return State::Excluded("it is mounted or claimed by a program".to_owned()),
        Err(error) => return State::Excluded(format!("it cannot be read: {error}")),
    };
    if is_open() { State::Excluded("a process has it open".to_owned()) } else { free }
}

/// Returns the paths that a pattern matches. Like a shell, it takes an invalid pattern to match nothing.
fn expand(pattern: &str) -> impl Iterator<Item = PathBuf> {
    // A recursive wildcard would follow the links under /dev/fd into any directory.
    let paths = glob::glob(pattern).ok().filter(|_| pattern.starts_with('/') && !pattern.contains("**"));
    paths.into_iter().flatten().take(MATCHES_MAX).flatten()
}

/// Groups the paths of block devices by device number, each group in alphabetical order.
fn by_number(paths: impl Iterator<Item = PathBuf>) -> BTreeMap<u64, Vec<String>> {
    let mut groups = BTreeMap::<u64, Vec<String>>::new();
    for path in paths.collect::<BTreeSet<_>>() {
        if let (Some(device), Some(path)) = (number(&path), path.to_str()) {
            groups.entry(device).or_default().push(path.to_owned());
        }
    }
    groups
}

/// Returns the number of the block device at a path.
fn number(path: impl AsRef<Path>) -> Option<u64> {
    fs::metadata(path).ok().filter(|found| found.file_type().is_block_device()).map(|found| found.rdev())
}

/// Like [`number`], for a path that the agent's container may not have.
fn number_on_host(path: &str) -> Option<u64> {
    number(path).or_else(|| number(format!("{HOST_ROOT}{path}")))
}

fn sysfs(device: u64) -> Option<PathBuf> {
    fs::canonicalize(probe::sysfs_directory(Path::new(probe::SYS_BLOCK), device)).ok()
}

fn entries(directory: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn attribute(directory: &Path, name: &str) -> String {
    fs::read_to_string(directory.join(name)).unwrap_or_default().trim().to_owned()
}

/// Reads the facts that the sysfs directory of a device has.
fn facts(path: &str, directory: &Path) -> Facts {
    let is_partition = directory.join("partition").exists();
    let drive = directory.parent().filter(|_| is_partition).unwrap_or(directory);
    // `device` is the controller of an NVMe drive or, with multipath, the subsystem that links to its controllers.
    let device = drive.join("device");
    let transports =
        entries(device.clone()).chain([device.clone()]).map(|controller| attribute(&controller, "transport"));
    let backing_file = attribute(drive, "loop/backing_file");
    Facts {
        path: path.to_owned(),
        drive: drive.to_string_lossy().into_owned(),
        is_partition,
        size_bytes: attribute(directory, "size").parse::<u64>().unwrap_or(0).saturating_mul(512),
        is_read_only: attribute(directory, "ro") == "1",
        is_removable: attribute(drive, "removable") == "1",
        nqn: attribute(&device, "subsysnqn"),
        transports: transports.filter(|transport| !transport.is_empty()).collect(),
        has_regular_file: Path::new(&backing_file).is_file(),
        backing_file,
        has_partitions: entries(directory).any(|entry| !entry.is_symlink() && entry.join("partition").exists()),
        is_stacked_upon: entries(directory.join("holders")).next().is_some(),
        ..Facts::default()
    }
}

/// Whether a path may name a device file. Examining any other file could block on its file system.
fn may_be_device(path: &Path) -> bool {
    path.starts_with("/dev") || path.iter().any(|part| part == "volumeDevices")
}

/// Returns the block devices under loop devices. A kubelet keeps each block volume open in this way.
fn under_loop_devices() -> BTreeSet<u64> {
    let files = entries(probe::SYS_BLOCK).map(|device| attribute(&device, "loop/backing_file"));
    files.filter(|file| may_be_device(Path::new(file))).filter_map(|file| number_on_host(&file)).collect()
}

/// Returns the block devices that any process has open.
fn open_devices() -> BTreeSet<u64> {
    let descriptors = entries("/proc").flat_map(|process| entries(process.join("fd")));
    descriptors.filter(|link| fs::read_link(link).is_ok_and(|file| may_be_device(&file))).filter_map(number).collect()
}

/// Whether a table in the format of `mountinfo` binds the file of the named device to a place outside /dev.
fn is_bind_mounted(table: &str, name: &str) -> bool {
    table.lines().any(|line| {
        let mut fields = line.split(' ').skip(3);
        let source = fields.next().and_then(|root| root.trim_end_matches("//deleted").strip_prefix('/'));
        source == Some(name) && fields.next().is_some_and(|target| !target.starts_with("/dev/"))
    })
}

/// Whether a table in the format of `mountinfo` has a mount of the PersistentVolume for a pod.
fn has_kubelet_mount(table: &str, volume: &str) -> bool {
    ["kubernetes.io~csi", "volumeDevices/publish"].iter().any(|parent| table.contains(&format!("/{parent}/{volume}/")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attached_volume_counts_as_mounted_only_if_a_pod_has_it() {
        let table = "90 29 0:5 /sdb /var/lib/kubelet/plugins/kubernetes.io/csi/volumeDevices/publish/block/u rw - devtmpfs udev rw\n\
            91 29 8:32 / /var/lib/kubelet/pods/u/volumes/kubernetes.io~csi/files/mount rw - ext4 /dev/sdc rw";
        let mounted = ["block", "files", "file", "pods"].map(|name| has_kubelet_mount(table, name));
        assert_eq!(mounted, [true, true, false, false]);
    }

    #[test]
    fn a_block_volume_of_a_kubelet_is_found_in_the_mount_table() {
        let table = "24 29 0:5 / /dev rw - devtmpfs udev rw\n\
            90 29 0:5 /nvme1n1 /var/lib/kubelet/plugins/kubernetes.io/csi/volumeDevices/publish/pv/pod rw - devtmpfs udev rw\n\
            91 29 0:5 /sdc//deleted /var/lib/kubelet/plugins/x rw - devtmpfs udev rw\n\
            92 24 0:5 /sdb /dev/sdb rw - devtmpfs udev rw";
        let mapped = ["nvme1n1", "sdc", "sdb", "nvme1n10", "sd"].map(|name| is_bind_mounted(table, name));
        assert_eq!(mapped, [true, true, false, false, false]);
    }

    #[test]
    fn sysfs_shows_the_transport_the_partitions_and_the_holders_of_a_drive() {
        let sys = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = sys.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let verdict = |name: &str| verdict::exclusion(&facts("/dev/disk/by-partlabel/a", &sys.path().join(name)));
        write("nvme0n1/size", "2097152\n");
        write("nvme0n1/device/transport", "pcie\n");
        assert_eq!(verdict("nvme0n1"), None);
        write("nvme0n1/nvme0n1p1/partition", "1\n");
        write("nvme0n1/nvme0n1p1/size", "1048576\n");
        assert_eq!((verdict("nvme0n1"), verdict("nvme0n1/nvme0n1p1")), (Some(Exclusion::Partitioned), None));
        write("nvme0n1/nvme0n1p1/holders/dm-0", "");
        assert_eq!(verdict("nvme0n1/nvme0n1p1"), Some(Exclusion::StackedUpon));

        write("nvme1n1/size", "2097152\n");
        write("nvme1n1/device/nvme1/transport", "pcie\n");
        assert_eq!(verdict("nvme1n1"), None);
        write("nvme1n1/device/nvme2/transport", "tcp\n");
        assert_eq!(verdict("nvme1n1"), Some(Exclusion::Remote));
        write("nvme1n1/device/subsysnqn", &addax_api::nqn::volume_nqn("v"));
        assert_eq!(verdict("nvme1n1"), Some(Exclusion::Volume));
    }
}
