//! Reads the kernel's and the engine's counts of the writes to a block device (ADR 90).
//!
//! *Invariant.* A count includes the writes that were in the page cache when it was requested.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use nix::sys::stat::{major, minor};

use super::{attribute, entries, userspace};
use crate::host::Writes;

const DISKS: &str = "/sys/block";
/// Index of the number of written sectors in a disk's `stat` attribute.
const WRITTEN_SECTORS: usize = 6;

/// Returns the ID of the running kernel instance.
pub(crate) fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim_end().to_owned())
}

/// Returns the directory in sysfs of the device that programs open by this name. The paths of a multipath device have no
/// device files.
fn directory(disk: &str) -> PathBuf {
    match fs::metadata(Path::new("/dev").join(disk)) {
        Ok(file) if file.file_type().is_block_device() => {
            format!("/sys/dev/block/{}:{}", major(file.rdev()), minor(file.rdev())).into()
        }
        _ => Path::new(DISKS).join(disk),
    }
}

fn of_disk(disk: &str, name: &str) -> Option<String> {
    attribute(directory(disk).join(name))
}

fn is_counting(disk: &str) -> bool {
    of_disk(disk, "queue/iostats").as_deref() == Some("1")
}

fn sectors(disk: &str) -> io::Result<u64> {
    // A udev rule may have disabled the statistics.
    if !is_counting(disk) {
        let file = directory(disk).join("queue/iostats");
        fs::write(&file, "1").map_err(super::about(&file))?;
    }
    let count = of_disk(disk, "stat").and_then(|line| line.split_whitespace().nth(WRITTEN_SECTORS)?.parse().ok());
    count.ok_or_else(|| io::Error::other(format!("cannot read {DISKS}/{disk}/stat")))
}

/// Combines the counters of a SMART log into [`Writes::served`].
fn served_of(log: &[u64; 64]) -> u64 {
    const DATA_UNITS_WRITTEN: usize = 6;
    const WRITE_COMMANDS: usize = 10;
    const UNSAFE_SHUTDOWNS: usize = 18;
    let counter = |index: usize| u64::from_le(log[index]);
    counter(UNSAFE_SHUTDOWNS).rotate_left(56) ^ counter(DATA_UNITS_WRITTEN).rotate_left(32) ^ counter(WRITE_COMMANDS)
}

/// Reads [`Writes::served`] from the SMART log of an NVMe device.
#[expect(unsafe_code, reason = "the kernel offers NVMe log pages only through passthrough commands")]
fn served(device: &Path) -> io::Result<u64> {
    const NVME_IOCTL_ADMIN_CMD: u32 = 0xC048_4E41;
    const GET_LOG_PAGE: u8 = 0x02;
    const SMART_LOG: u32 = 0x02 | (127 << 16);
    const STATUS_MASK: i32 = 0x7FF;
    const INVALID_FIELD: i32 = 0x002;
    const INVALID_LOG_PAGE: i32 = 0x109;
    let file = File::open(device)?;
    let mut log = [0_u64; 64];
    // struct nvme_passthru_cmd: opcode, namespace (all), buffer address, buffer length and CDW10. The admin timeout applies.
    let mut command = [0_u8; 72];
    command[0] = GET_LOG_PAGE;
    command[4..8].copy_from_slice(&u32::MAX.to_ne_bytes());
    command[24..32].copy_from_slice(&(log.as_mut_ptr() as u64).to_ne_bytes());
    command[36..40].copy_from_slice(&512_u32.to_ne_bytes());
    command[40..44].copy_from_slice(&SMART_LOG.to_ne_bytes());
    // SAFETY: both buffers have the declared sizes, outlive the synchronous call, and are valid with any bytes.
    let status = unsafe { nix::libc::ioctl(file.as_raw_fd(), NVME_IOCTL_ADMIN_CMD as _, command.as_mut_ptr()) };
    if status < 0 {
        return Err(io::Error::last_os_error());
    }
    match status & STATUS_MASK {
        0 => Ok(served_of(&log)),
        INVALID_FIELD | INVALID_LOG_PAGE => Ok(0),
        _ => Err(io::Error::other(format!("cannot read the SMART log: NVMe status {status:#x}"))),
    }
}

/// Returns the writes to a device.
pub(super) fn count(device: &Path) -> io::Result<Writes> {
    let name = device.file_name().unwrap_or_default().to_string_lossy().into_owned();
    for cached in entries(directory(&name).join("holders"), "")?.iter().chain([&name]) {
        // The kernel also counts the writes that fail.
        let _ = File::open(Path::new("/dev").join(cached)).and_then(|file| file.sync_all());
    }
    let mut disks = vec![name.clone()];
    // Older kernels count only on the paths of a multipath device.
    if !is_counting(&name)
        && let Some(nqn) = of_disk(&name, "device/subsysnqn")
    {
        let mut paths = entries(DISKS, "nvme")?;
        paths.retain(|path| *path != name && of_disk(path, "device/subsysnqn").as_ref() == Some(&nqn));
        paths.sort();
        if !paths.is_empty() {
            disks = paths;
        }
    }
    let total = disks.iter().map(|disk| sectors(disk)).sum::<io::Result<u64>>()?;
    let sequence: Vec<_> = disks.iter().filter_map(|disk| of_disk(disk, "diskseq")).collect();
    let served = if name.starts_with("nvme") {
        served(device).map_err(super::about(device))?
    } else if userspace::has_created(&directory(&name)) {
        let log = userspace::health_log(&name).map_err(super::about(device))?;
        let (words, _) = log.as_chunks();
        served_of(&std::array::from_fn(|index| words.get(index).copied().map_or(0, u64::from_ne_bytes)))
    } else {
        0
    };
    // The markers of version 0.2 have a third field, and must still match.
    Ok(Writes { counter: format!("{name} {} 0", sequence.join(" ")), sectors: total, served })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format_marker::{FormatMarker, Watch};

    #[test]
    fn rule_38_a_restart_within_the_epoch_is_detected_before_the_volume_shows_it() {
        let mut log = [0; 64];
        let before = Writes { counter: String::new(), sectors: 0, served: served_of(&log) };
        log[144 / 8] = 1_u64.to_le();
        let after = Writes { served: served_of(&log), ..before.clone() };
        for watch in [Watch::connecting("boot"), Watch::counted("boot", &before)] {
            let marker = FormatMarker { watch, ..FormatMarker::default() };
            assert!(marker.explains("boot", &before));
            assert!(!marker.explains("boot", &after));
        }
    }
}
