//! The file systems of a host without Kubernetes, for `addax mount`. They are formatted, checked and expanded by the steps of
//! the node plugin. All functions block, need root, and must be called on a blocking thread of a runtime.
//!
//! *Invariant.* A mount is identified by its device number, so the mount of a removed device is never mistaken for one of
//! its successor.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use addax_api::contents::ContentsVersion;
use addax_api::nqn::volume_nqn;
use addax_api::{ResourceExt, Volume};
use nix::sys::stat::{major, minor};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::programs::Program;
use super::{Linux, device, find_namespace, mounts};
use crate::capability::VolumeAccess;
use crate::cluster::{Access, Cluster};
use crate::format_marker::{self, Event, FormatMarker};
use crate::host::{Change, Device, FileSystem, Host, HostKeys};
use crate::steps::{Stage, Steps};
use crate::{Abilities, Error, Result};

/// The mount option that makes systemd unmount a file system before it stops the network.
pub(super) const NETWORK_DEVICE: &str = "_netdev";

/// Where and how a volume is mounted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MountSpec {
    /// The mount point, as an absolute path.
    pub directory: PathBuf,
    /// `None` accepts the existing file system, and formats a blank volume with the default one.
    pub file_system: Option<FileSystem>,
    /// Mount options, one in each element.
    pub options: Vec<String>,
}

/// What is mounted at a volume's mount point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MountState {
    /// Nothing.
    Absent,
    /// The volume's current device.
    Live,
    /// An NVMe device that was removed. All I/O to it fails.
    Dead,
    /// Another file system.
    Foreign,
}

/// The part of the cluster that formatting needs.
struct Marker(kube::Client);

impl Cluster for Marker {
    fn mark(&self, volume: &str, from: Option<&FormatMarker>, to: Option<&FormatMarker>) -> Result<()> {
        Handle::current().block_on(format_marker::record(&self.0, volume, Event::Replace { from, to }))
    }

    fn access(&self, _: &str) -> Result<Option<Access>> {
        Err(Error::unsupported("a plain host has no publications"))
    }

    fn readmit(&self, _: &str, _: bool) -> Result<()> {
        Err(Error::unsupported("a plain host readmits itself"))
    }

    fn keys(&self, _: &str) -> Result<HostKeys> {
        Err(Error::unsupported("a plain host has no node keys"))
    }

    fn declare_device(&self, _: &str, _: &ContentsVersion) -> Result<()> {
        Err(Error::unsupported("a plain host declares its own devices"))
    }
}

/// Returns the machine. It makes no connections, so it needs neither a name nor a state directory.
fn machine() -> Linux {
    Linux::new("", Path::new(""), Vec::new())
}

/// Returns the UUID and a mount point of the volume with this name, if it is mounted. This does not need root.
pub fn find_mount(volume: &str) -> Option<(String, PathBuf)> {
    let (device, uuid) = find_namespace(&volume_nqn(volume)).ok()??;
    Some((uuid, mounts::point_of(&device.path)?))
}

impl MountSpec {
    fn is_read_only(&self) -> bool {
        self.options.iter().any(|option| option == "ro")
    }

    /// Returns the type of the file system that is mounted at the directory.
    pub fn mounted_file_system(&self) -> Option<FileSystem> {
        FileSystem::named(&mounts::top(&self.directory).ok()??.kind)
    }

    /// Returns what is mounted at the directory, without accessing it.
    ///
    /// # Errors
    /// The mount table or sysfs cannot be read.
    pub fn state(&self, volume: &str) -> io::Result<MountState> {
        let Some(found) = mounts::top(&self.directory)? else { return Ok(MountState::Absent) };
        let exists =
            |number: &u64| Path::new(&format!("/sys/dev/block/{}:{}", major(*number), minor(*number))).exists();
        let number = match FileSystem::named(&found.kind) {
            None => return Ok(MountState::Foreign),
            // The mount table shows an anonymous device for Btrfs.
            Some(FileSystem::Btrfs) => device(&found.source).map(|device| device.number),
            Some(_) => Some(found.number).filter(exists),
        };
        let own = find_namespace(&volume_nqn(volume))?.map(|(device, _)| device.number);
        Ok(match number {
            None if found.source.to_string_lossy().starts_with("/dev/nvme") => MountState::Dead,
            Some(_) if number == own => MountState::Live,
            _ => MountState::Foreign,
        })
    }

    /// Formats the device if it is unused (ADR 90), and then checks and mounts it.
    ///
    /// # Errors
    /// The device holds other data, the marker cannot be written, or a command fails.
    pub fn mount(&self, client: kube::Client, volume: &Volume, device: Device) -> io::Result<()> {
        // A volume of an encrypted StorageClass has no LUKS header until it is first staged.
        if volume.is_encrypted() == Some(true) {
            let name = volume.name_any();
            return Err(io::Error::other(format!("volume {name} is encrypted, which only the CSI driver supports")));
        }
        let cluster = Arc::new(Marker(client));
        let steps = Steps { host: Arc::new(machine()), cluster, can: Abilities::default(), state: PathBuf::new() };
        let flags = self.options.iter().cloned().chain([NETWORK_DEVICE.to_owned()]).collect();
        let how = VolumeAccess {
            file_system: self.file_system,
            flags,
            read_only: self.is_read_only(),
            ..VolumeAccess::default()
        };
        let desired = Stage { path: self.directory.clone(), how, mkfs_options: Vec::new(), passphrases: None };
        let mounted = steps.mount_plain(&volume.name_any(), &desired, device, format_marker::of(volume));
        mounted.map_err(|status| io::Error::other(status.message()))
    }

    /// Expands the mounted file system to the size of its device, unless it is read-only.
    ///
    /// # Errors
    /// The command fails.
    pub fn grow(&self, device: &Device) -> io::Result<()> {
        let writable = mounts::top(&self.directory)?.filter(|found| !found.read_only);
        let Some(file_system) = writable.and_then(|found| FileSystem::named(&found.kind)) else { return Ok(()) };
        machine().apply(Change::Grow { device: &device.path, path: &self.directory, file_system })
    }

    /// Removes the topmost mount at the directory even if it is in use. This is for the mount of a removed device.
    ///
    /// # Errors
    /// The command fails, or does not end within `limit`.
    pub fn unmount_lazily(&self, limit: Duration) -> io::Result<()> {
        Program::new(&Handle::current(), "umount").timeout(limit).arg("-l").arg(&self.directory).run()
    }

    /// Thaws and removes the topmost mount at the directory. A frozen file system would keep its device after the unmount.
    ///
    /// # Errors
    /// The file system is in use, or its data is not written within `limit`.
    pub fn unmount(&self, limit: Duration) -> io::Result<()> {
        // The command fails if the file system is not frozen.
        let thawed =
            Program::new(&Handle::current(), "fsfreeze").timeout(limit).arg("--unfreeze").arg(&self.directory).run();
        if thawed.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut) {
            return thawed;
        }
        Program::new(&Handle::current(), "umount").timeout(limit).arg(&self.directory).run()
    }

    /// Sets or clears the immutable attribute of the directory, at which nothing may be mounted. While it is set, not even
    /// root can create files there.
    ///
    /// # Errors
    /// `chattr` is missing, or the directory's file system lacks the attribute.
    pub fn set_immutable(&self, is_immutable: bool) -> io::Result<()> {
        let change = if is_immutable { "+i" } else { "-i" };
        Program::new(&Handle::current(), "chattr").arg(change).arg(&self.directory).run()
    }
}
