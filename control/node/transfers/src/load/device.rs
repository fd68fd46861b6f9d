//! Describes a block device of the node from its directory in sysfs.
//!
//! *Invariants.* An identity never depends on a name or a number that another disk can take over ("identity, not
//! names", rule 29). A device without a persistent identity gets one that ends when the device is detached or the node
//! reboots.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::sys::stat::{major, minor};

/// Returns the directory of the device with this number.
pub(super) fn directory(number: u64) -> PathBuf {
    format!("/sys/dev/block/{}:{}", major(number), minor(number)).into()
}

/// Returns the value of an attribute, or an empty string.
pub(super) fn attribute(device: &Path, name: &str) -> String {
    fs::read_to_string(device.join(name)).unwrap_or_default().trim_end_matches('\n').to_owned()
}

/// Returns the canonical directory of a device or, for a partition, of its disk.
pub(super) fn whole_disk(device: &Path) -> PathBuf {
    let disk = if device.join("partition").exists() { device.join("..") } else { device.to_owned() };
    disk.canonicalize().unwrap_or(disk)
}

/// Returns the identity of the data that a device presents.
pub(super) fn identity(device: &Path) -> String {
    let disk = whole_disk(device);
    let read = |name: &str| attribute(&disk, name);
    let start = attribute(device, "start");
    // The namespaces of an NVMe controller share its serial number, so the WWID comes first.
    let ids = ["dm/uuid", "wwid", "device/wwid", "serial", "device/serial"].map(read);
    // The iSCSI target tgt, which Longhorn uses, derives its IDs from a counter.
    if read("device/vendor").trim() != "IET"
        && let Some(id) = ids.iter().find(|id| !id.trim().is_empty())
    {
        return format!("{id} {start}");
    }
    if let Ok(backing) = fs::symlink_metadata(read("loop/backing_file")) {
        let backing = super::permit::identity(&backing);
        return format!("loop {backing} {} {} {start}", read("loop/offset"), read("loop/sizelimit"));
    }
    // On older kernels, only the inode or the process of an NBD client shows that a device was attached again.
    let inode = fs::metadata(&disk).map_or(0, |found| found.ino());
    let boot = attribute(Path::new("/proc/sys/kernel/random"), "boot_id");
    format!("{} {boot} {inode} {} {} {start}", disk.display(), read("diskseq"), read("pid"))
}

/// Returns the loop devices on which a device is built, through any partitions and mapped devices.
pub(super) fn loop_devices(device: &Path) -> Vec<PathBuf> {
    let disk = whole_disk(device);
    if disk.join("loop").exists() {
        return vec![disk];
    }
    let Ok(lower) = fs::read_dir(disk.join("slaves")) else { return Vec::new() };
    lower.flatten().flat_map(|entry| loop_devices(&entry.path())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_29_a_reused_device_has_another_identity() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        ["loop", "part"].into_iter().for_each(|name| fs::create_dir(at(name)).unwrap());
        ["part/partition", "disk", "clone"].into_iter().for_each(|name| fs::write(at(name), "1").unwrap());
        let changes = |name: &str, value: &str| {
            let before = identity(&at("part"));
            fs::write(at(name), value).unwrap();
            identity(&at("part")) != before
        };
        assert!(changes("diskseq", "1") && changes("part/start", "2048"));
        assert!(changes("loop/backing_file", at("disk").to_str().unwrap()) && changes("loop/offset", "512"));
        assert!(!changes("diskseq", "2"));
        let before = identity(root.path());
        fs::rename(at("clone"), at("disk")).unwrap();
        assert_ne!(identity(root.path()), before);
        assert!(changes("wwid", "eui.01") && !changes("diskseq", "3"));
    }
}
