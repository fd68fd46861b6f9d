//! Moves an NVMe drive between the kernel's `nvme` driver and `vfio-pci`, through sysfs. All calls block.
//!
//! *Invariants.*
//! - A device that is not an NVMe controller, or that has any other driver, is never modified.
//! - A drive is taken from the kernel only under an exclusive claim of its block device, so that it cannot be mounted.
//! - A drive is taken from `vfio-pci` only if no process has its IOMMU group open.
//!
//! *Failures.* An interrupted change can leave the drive without a driver. [`Slot::bind_kernel`] repairs that state.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use addax_api::reason::DiskReason;

use crate::disk::NotReady;

const KERNEL_DRIVER: &str = "nvme";
const VFIO_DRIVER: &str = "vfio-pci";
/// Drivers that do no DMA, and therefore may share an IOMMU group with a user-space driver.
const PASSIVE_DRIVERS: [&str; 2] = ["pcieport", "pci-stub"];
/// PCI class code of an NVMe I/O controller.
const NVME_CLASS: &str = "0x010802";
/// Time within which a data plane that has exited, or has detached the drive, closes the IOMMU group.
const RELEASE_DEADLINE: Duration = Duration::from_secs(3);
/// Time within which the kernel creates the block device of a live controller.
const SCAN_DEADLINE: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(50);

/// A PCI address, and the device that is currently at it.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    /// The directory that contains `sys` and `dev`.
    root: PathBuf,
    address: String,
}

impl Slot {
    pub(super) fn new(address: &str) -> Self {
        Self { root: "/".into(), address: address.to_owned() }
    }

    /// Returns a number that changes when a drive is inserted. The kernel then creates a new sysfs directory, and it
    /// does not reuse inode numbers within a boot.
    pub(super) fn insertion(&self) -> Option<u64> {
        fs::metadata(self.path("")).ok().map(|meta| meta.ino())
    }

    /// Checks that the device is an NVMe drive that the IOMMU can isolate.
    pub(super) fn require_suitable(&self) -> Result<(), NotReady> {
        let class = read(&self.path("class"));
        if class != NVME_CLASS {
            let problem = format!("has class {class} and is not an NVMe drive; `lspci -D -d ::0108` lists the drives");
            return Err(self.error(DiskReason::WrongKind, problem));
        }
        let members = names(&self.path("iommu_group/devices"));
        if members.is_empty() {
            let problem =
                "is not behind an IOMMU; enable the IOMMU (see `addax doctor`), or add the drive with --block";
            return Err(self.error(DiskReason::DriverUnavailable, problem));
        }
        for address in members.into_iter().filter(|member| *member != self.address) {
            let other = Self { address, root: self.root.clone() };
            if let Some(driver) = other.driver().filter(|driver| !PASSIVE_DRIVERS.contains(&driver.as_str())) {
                let problem = format!(
                    "shares its IOMMU group with {} (driver {driver}); use another slot, or add the drive with --block",
                    other.address
                );
                return Err(self.error(DiskReason::DriverUnavailable, problem));
            }
        }
        Ok(())
    }

    /// Binds the drive to the kernel's driver.
    pub(super) fn bind_kernel(&self) -> Result<(), NotReady> {
        match self.driver().as_deref() {
            // An interrupted change may have left the override behind.
            Some(KERNEL_DRIVER) if self.has_override() => self.write(&self.path("driver_override"), "\n"),
            Some(KERNEL_DRIVER) => Ok(()),
            Some(VFIO_DRIVER) | None => {
                self.require_closed_group()?;
                self.bind(KERNEL_DRIVER)?;
                self.write(&self.path("driver_override"), "\n")
            }
            Some(other) => Err(self.error(
                DiskReason::DeviceInUse,
                format!("is bound to the driver {other}; stop the application that uses it, and unbind it"),
            )),
        }
    }

    /// Reverses [`Self::bind_vfio`]. Does nothing if the drive is absent or was not bound in that way.
    pub(super) fn release(&self) -> Result<(), NotReady> {
        if self.has_override() && self.require_suitable().is_ok() { self.bind_kernel() } else { Ok(()) }
    }

    /// Binds the drive to `vfio-pci`. `_claim` is its block device, opened exclusively.
    pub(super) fn bind_vfio(&self, _claim: File) -> Result<(), NotReady> {
        self.bind(VFIO_DRIVER)?;
        // `vfio-pci` suspends a device that no process has open. After a crash of the data plane, that could cut the
        // power of a drive with unflushed writes (acknowledgement, rule 1). A kernel without the file never suspends.
        let control = self.path("power/control");
        if control.exists() { self.write(&control, "on") } else { Ok(()) }
    }

    /// Waits for the block device of the drive's only namespace.
    pub(super) fn block_device(&self) -> Result<PathBuf, NotReady> {
        let deadline = Instant::now() + SCAN_DEADLINE;
        let mut was_starting = false;
        loop {
            let controller = self.path("nvme").join(names(&self.path("nvme")).concat());
            was_starting |= ["new", "connecting", "resetting"].contains(&read(&controller.join("state")).as_str());
            let devices = names(&controller).into_iter().filter_map(|name| block_name(&name));
            match &devices.map(|name| self.root.join("dev").join(name)).collect::<Vec<_>>()[..] {
                // The device file appears shortly before the kernel allows opening it.
                [device] if File::open(device).is_ok() => return Ok(device.clone()),
                all @ [_, _, ..] => {
                    let problem = format!("has {} namespaces instead of one; add each with --block", all.len());
                    return Err(self.error(DiskReason::WrongKind, problem));
                }
                _ if Instant::now() < deadline => std::thread::sleep(POLL),
                _ if was_starting => {
                    return Err(NotReady::transient(DiskReason::Starting, "the kernel is initializing the drive"));
                }
                _ => {
                    let problem = "has no usable block device in /dev; check the kernel log and `nvme list-ns`";
                    return Err(self.error(DiskReason::DeviceFailed, problem));
                }
            }
        }
    }

    fn require_closed_group(&self) -> Result<(), NotReady> {
        let group = self.root.join("dev/vfio").join(link_name(&self.path("iommu_group")).unwrap_or_default());
        let deadline = Instant::now() + RELEASE_DEADLINE;
        // Only one process at a time can open a group.
        while let (Some(_), Err(error)) = (self.driver(), File::open(&group)) {
            if error.kind() != io::ErrorKind::ResourceBusy {
                let problem = format!("is bound to {VFIO_DRIVER}, but {} cannot be opened: {error}", group.display());
                return Err(self.error(DiskReason::DriverUnavailable, problem));
            }
            if Instant::now() >= deadline {
                let problem = format!("is in use: a virtual machine or a data plane has {} open", group.display());
                return Err(self.error(DiskReason::DeviceInUse, problem));
            }
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    fn bind(&self, driver: &str) -> Result<(), NotReady> {
        let directory = self.root.join("sys/bus/pci/drivers").join(driver);
        let load = || Command::new("modprobe").arg(driver).output().is_ok() && directory.exists();
        if !directory.exists() && !load() {
            let problem =
                format!("needs the driver {driver}, which is not loaded; run `modprobe {driver}` on the node");
            return Err(self.error(DiskReason::DriverUnavailable, problem));
        }
        self.write(&self.path("driver_override"), driver)?;
        if self.driver().is_some() {
            self.write(&self.path("driver/unbind"), &self.address)?;
        }
        self.write(&directory.join("bind"), &self.address)
    }

    fn write(&self, path: &Path, text: &str) -> Result<(), NotReady> {
        fs::write(path, text).map_err(|error| {
            let problem = format!(
                "cannot change its driver: {}: {error}; check the kernel log, and that the agent runs as root with a \
                 writable /sys",
                path.display()
            );
            self.error(DiskReason::DriverUnavailable, problem)
        })
    }

    /// Describes a problem of the device. Any step fails if the drive is removed, so its absence takes precedence.
    pub(super) fn error(&self, reason: DiskReason, problem: impl std::fmt::Display) -> NotReady {
        match self.insertion() {
            Some(_) => NotReady::lasting(reason, format!("PCI device {} {problem}", self.address)),
            None => NotReady::lasting(DiskReason::DeviceMissing, format!("PCI device {} does not exist", self.address)),
        }
    }

    fn has_override(&self) -> bool {
        read(&self.path("driver_override")) == VFIO_DRIVER
    }

    fn driver(&self) -> Option<String> {
        link_name(&self.path("driver"))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.join("sys/bus/pci/devices").join(&self.address).join(name)
    }
}

/// Returns the block device for an entry of a controller's directory. With native multipath, the entry `nvme0c3n1` is
/// a hidden path of `nvme0n1`.
fn block_name(entry: &str) -> Option<String> {
    let (owner, namespace) = entry.strip_prefix("nvme")?.split_once('n')?;
    Some(format!("nvme{}n{namespace}", owner.split('c').next()?))
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

fn link_name(path: &Path) -> Option<String> {
    Some(fs::read_link(path).ok()?.file_name()?.to_str()?.to_owned())
}

fn names(directory: &Path) -> Vec<String> {
    fs::read_dir(directory)
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn device(root: &Path, address: &str, class: &str, driver: &str) -> Slot {
        let slot = Slot { root: root.to_owned(), address: address.to_owned() };
        fs::create_dir_all(slot.path("")).unwrap();
        fs::write(slot.path("class"), class).unwrap();
        std::os::unix::fs::symlink(driver, slot.path("driver")).unwrap();
        slot
    }

    #[test]
    fn only_an_isolated_nvme_drive_is_suitable() {
        let root = tempfile::tempdir().unwrap();
        let drive = device(root.path(), "drive", NVME_CLASS, KERNEL_DRIVER);
        let join = |member: &Slot| fs::create_dir_all(drive.path("iommu_group/devices").join(&member.address)).unwrap();
        let problem = |slot: &Slot| slot.require_suitable().unwrap_err().message;
        assert!(problem(&Slot { address: "absent".to_owned(), ..drive.clone() }).contains("does not exist"));
        assert!(problem(&drive).contains("not behind an IOMMU"));
        join(&drive);
        join(&device(root.path(), "port", "0x060400", "pcieport"));
        drive.require_suitable().unwrap();
        let card = device(root.path(), "card", "0x020000", "ixgbe");
        join(&card);
        assert!(problem(&card).contains("not an NVMe drive"));
        assert!(problem(&drive).contains("with card (driver ixgbe)"));
    }

    #[test]
    fn devices_of_other_applications_keep_their_drivers() {
        let root = tempfile::tempdir().unwrap();
        let drive = device(root.path(), "drive", NVME_CLASS, "uio_pci_generic");
        assert_eq!(drive.bind_kernel().unwrap_err().reason, DiskReason::DeviceInUse);
        let card = device(root.path(), "card", "0x020000", VFIO_DRIVER);
        fs::write(card.path("driver_override"), VFIO_DRIVER).unwrap();
        card.release().unwrap();
        assert!(card.has_override());
    }

    #[test]
    fn a_drive_must_have_exactly_one_namespace() {
        let root = tempfile::tempdir().unwrap();
        let drive = device(root.path(), "drive", NVME_CLASS, KERNEL_DRIVER);
        let add = |name: &str| fs::create_dir_all(drive.path("nvme/nvme3").join(name)).unwrap();
        ["nvme0c3n1", "ng0n1", "numa_node"].into_iter().for_each(add);
        fs::create_dir_all(root.path().join("dev/nvme0n1")).unwrap();
        assert_eq!(drive.block_device().unwrap(), root.path().join("dev/nvme0n1"));
        add("nvme3n2");
        assert!(drive.block_device().unwrap_err().message.contains("2 namespaces"));
    }
}
