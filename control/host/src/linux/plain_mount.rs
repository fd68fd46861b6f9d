//! The operations of [`crate::plain_mount`] that are specific to Linux. They must be called inside a runtime, and those that run
//! a command on one of its blocking threads.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use addax_api::nqn::volume_nqn;
use nix::sys::stat::{major, minor};
use tokio::runtime::Handle;

use super::programs::Program;
use super::{Linux, device, find_namespace, mounts};
use crate::Result;
use crate::host::{FileSystem, Host, MountSource};
use crate::plain_mount::{MountSpec, MountState, PlainMount};
use crate::steps::mapping_name;

/// Returns the machine. It makes no connections, so it needs neither a name nor a state directory.
fn machine() -> Linux {
    Linux::new("", Path::new(""), Vec::new())
}

/// Returns the paths under which a mount table can list the volume's device or its mapping.
fn sources(host: &dyn Host, volume: &str) -> io::Result<Vec<PathBuf>> {
    let name = mapping_name(volume);
    let raw = host.namespace(&volume_nqn(volume))?.map(|(device, _)| device.path);
    let mapping = host.mapping(&name)?.map(|(device, _)| device.path);
    Ok([raw, mapping, Some(Path::new("/dev/mapper").join(name))].into_iter().flatten().collect())
}

/// Returns the UUID and a mount point of the volume with this name, if it is mounted. This does not need root.
pub fn find_mount(volume: &str) -> Option<(String, PathBuf)> {
    let (_, uuid) = find_namespace(&volume_nqn(volume)).ok()??;
    let points = mounts::points_of(Path::new("/proc/self"), &sources(&machine(), volume).ok()?);
    Some((uuid, points.into_iter().next()?))
}

pub(super) fn mount_source(path: &Path) -> io::Result<Option<MountSource>> {
    let Some(found) = mounts::top(path)? else { return Ok(None) };
    let exists = |number: &u64| Path::new(&format!("/sys/dev/block/{}:{}", major(*number), minor(*number))).exists();
    let number = match FileSystem::named(&found.kind) {
        None => return Ok(Some(MountSource::Other)),
        // The mount table shows an anonymous device for Btrfs.
        Some(FileSystem::Btrfs) => device(&found.source).map(|device| device.number),
        Some(_) => Some(found.number).filter(exists),
    };
    Ok(Some(match number {
        Some(number) => MountSource::Device(number),
        None if found.source.to_string_lossy().starts_with("/dev/nvme") => MountSource::Removed,
        None => MountSource::Other,
    }))
}

impl Linux {
    pub(super) fn unmount_within(&self, path: &Path, limit: Duration) -> io::Result<()> {
        // A frozen file system would keep its device after the unmount. The command fails if it is not frozen.
        let thawed = self.program("fsfreeze").timeout(limit).arg("--unfreeze").arg(path).run();
        if thawed.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut) {
            return thawed;
        }
        self.program("umount").timeout(limit).arg(path).run()
    }

    /// Prefers dmsetup if it is installed, because cryptsetup first reads the LUKS header, which blocks during an outage.
    pub(super) fn close_within(&self, name: &str, is_deferred: bool, limit: Duration) -> io::Result<()> {
        let run =
            |program: Program<'_>| program.timeout(limit).args(is_deferred.then_some("--deferred")).arg(name).run();
        run(self.program("dmsetup").arg("remove")).or_else(|_| run(self.cryptsetup("close")))
    }
}

impl MountSpec {
    /// Returns the volume's mount on this machine.
    pub fn local(&self, volume: &str) -> PlainMount {
        PlainMount { host: Arc::new(machine()), volume: volume.to_owned(), spec: self.clone() }
    }

    /// Returns [`PlainMount::state`] on this machine.
    pub fn state(&self, volume: &str) -> Result<MountState> {
        self.local(volume).state()
    }

    /// Returns the type of the file system that is mounted at the directory.
    pub fn mounted_file_system(&self) -> Option<FileSystem> {
        FileSystem::named(&mounts::top(&self.directory).ok()??.kind)
    }
}

impl PlainMount {
    /// Returns the mount points of the volume's device or mapping in the mount namespace of every process.
    pub fn mount_points(&self) -> Result<Vec<PathBuf>> {
        let sources = sources(&*self.host, &self.volume)?;
        Ok(fs::read_dir("/proc")?.flatten().flat_map(|process| mounts::points_of(&process.path(), &sources)).collect())
    }

    /// Whether the volume has a mount at another directory, as in a container. The copies that a new namespace or a recursive
    /// bind mount of the root directory receives do not count.
    pub fn is_bound(&self) -> Result<bool> {
        let own = self.spec.directory.strip_prefix("/").unwrap_or(&self.spec.directory);
        Ok(self.mount_points()?.iter().any(|point| !point.ends_with(own)))
    }

    /// Removes the topmost mount at the directory even if it is in use. This is for the mount of a removed device.
    pub fn unmount_lazily(&self, limit: Duration) -> Result<()> {
        Ok(Program::new(&Handle::current(), "umount").timeout(limit).arg("-l").arg(&self.spec.directory).run()?)
    }

    /// Sets or clears the immutable attribute of the directory, at which nothing may be mounted. While it is set, not even
    /// root can create files there. Fails if `chattr` is missing, or the directory's file system lacks the attribute.
    pub fn set_immutable(&self, is_immutable: bool) -> Result<()> {
        let change = if is_immutable { "+i" } else { "-i" };
        Ok(Program::new(&Handle::current(), "chattr").arg(change).arg(&self.spec.directory).run()?)
    }
}
