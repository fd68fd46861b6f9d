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
use super::{Linux, device, entries, find_namespace, mounts, userspace};
use crate::host::{FileSystem, Host, MountSource};
use crate::plain_mount::{MountSpec, MountState, PlainMount};
use crate::steps::mapping_name;
use crate::{Error, Result};

/// The directory of the volume plugin's mount points.
pub const PLUGIN_MOUNT_POINTS: &str = "/run/addax-volumes";

/// A mount of a volume in the namespace of a process.
struct Seen {
    process: String,
    point: PathBuf,
    /// Whether this is the host's own mount or an incidental copy of it.
    is_copy: bool,
}

impl Seen {
    /// Whether the process is in another namespace, and has a file or its working directory in this mount.
    fn is_open_elsewhere(&self) -> bool {
        let process = Path::new("/proc").join(&self.process);
        let files = fs::read_dir(process.join("fd")).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut targets = files.chain([process.join("cwd")]).filter_map(|link| fs::read_link(link).ok());
        fs::read_link(process.join("ns/mnt")).ok() != fs::read_link("/proc/self/ns/mnt").ok()
            && targets.any(|target| target.starts_with(&self.point))
    }
}

/// Returns the machine. It makes no connections, so it needs neither a name nor a state directory.
fn machine() -> Linux {
    Linux::new("", Path::new(""))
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
    Some((uuid, mount_point(&machine(), volume).ok()??))
}

/// Whether the file system at a mount point is ext4, and not even root can expand it while it is mounted here.
pub fn grows_only_unmounted(point: &Path) -> bool {
    let is_ext4 = mounts::top(point).is_ok_and(|top| top.is_some_and(|top| top.kind == FileSystem::Ext4.name()));
    is_ext4 && !super::has_resource_capability("CapBnd:")
}

pub(super) fn mount_point(host: &dyn Host, volume: &str) -> io::Result<Option<PathBuf>> {
    let sources = sources(host, volume)?;
    let table = mounts::table_of(Path::new("/proc/self"));
    let mut own = table.iter().filter(|mount| sources.contains(&mount.source));
    let topmost = own.find(|mount| table.iter().rfind(|other| other.point == mount.point) == Some(*mount));
    Ok(topmost.map(|mount| mount.point.clone()))
}

/// Returns the ID of a process that has this file open. Unlike an exclusive open, this also finds programs such as QEMU.
pub fn find_opener(path: &Path) -> Option<u32> {
    let has_it = |process: &u32| {
        let mut files = fs::read_dir(format!("/proc/{process}/fd")).into_iter().flatten().flatten();
        files.any(|file| fs::read_link(file.path()).is_ok_and(|target| target == path))
    };
    entries("/proc", "").ok()?.into_iter().filter_map(|name| name.parse::<u32>().ok()).find(has_it)
}

pub(super) fn mount_source(path: &Path) -> io::Result<Option<MountSource>> {
    let Some(found) = mounts::top(path)? else { return Ok(None) };
    let exists = |number: &u64| Path::new(&format!("/sys/dev/block/{}:{}", major(*number), minor(*number))).exists();
    let number = match FileSystem::named(&found.kind) {
        None => return Ok(Some(MountSource::Other)),
        // The mount table shows an anonymous device for Btrfs.
        Some(FileSystem::Btrfs) => device(&found.source).map(|device| device.number),
        Some(_) => Some(found.number).filter(|number| exists(number) && !userspace::is_removed(*number)),
    };
    Ok(Some(match number {
        Some(number) => MountSource::Device(number),
        None if ["/dev/nvme", "/dev/loop"].iter().any(|name| found.source.to_string_lossy().starts_with(name)) => {
            MountSource::Removed
        }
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
    /// Returns the mounts of the volume's device, its mapping and its dead file system in the namespace of every process.
    fn mounts(&self) -> Result<Vec<Seen>> {
        let directory = &self.spec.directory;
        let sources = sources(&*self.host, &self.volume)?;
        let is_dead = self.state()? == MountState::Dead;
        let dead = mounts::top(directory)?.filter(|_| is_dead).map(|mount| mount.number);
        let own = mounts::table_of(Path::new("/proc/self"));
        // A container that binds /run receives the plugin's mounts without using them.
        let suffix = directory.strip_prefix("/run").ok().filter(|_| directory.starts_with(PLUGIN_MOUNT_POINTS));
        let mut seen = Vec::new();
        for process in entries("/proc", "")?.into_iter().filter(|name| name.parse::<u32>().is_ok()) {
            let table = mounts::table_of(&Path::new("/proc").join(&process));
            for mount in table.iter().filter(|mount| sources.contains(&mount.source) || Some(mount.number) == dead) {
                let is_copy = suffix.is_some_and(|suffix| mount.point.ends_with(suffix))
                    || mounts::is_copy(&table, &mount.point, &own, directory);
                seen.push(Seen { process: process.clone(), point: mount.point.clone(), is_copy });
            }
        }
        Ok(seen)
    }

    /// Returns the mount points of the volume in the mount namespace of every process.
    pub fn mount_points(&self) -> Result<Vec<PathBuf>> {
        Ok(self.mounts()?.into_iter().map(|mount| mount.point).collect())
    }

    /// Whether the volume has another mount, as in a container. The copies that a new namespace or a recursive bind mount of
    /// the root directory receives do not count.
    pub fn is_bound(&self) -> Result<bool> {
        Ok(self.mounts()?.iter().any(|mount| !mount.is_copy))
    }

    /// As [`Self::unmount`], but also fails if the volume [is bound](Self::is_bound). The kernel would allow that unmount, and the
    /// container would write to the system disk after its next start.
    pub fn unmount_unless_bound(&self, limit: Duration) -> Result<()> {
        match self.mounts()?.into_iter().find(|mount| !mount.is_copy || mount.is_open_elsewhere()) {
            None => self.unmount(limit),
            Some(Seen { process, point, .. }) => Err(Error::failed_precondition(format!(
                "it is still mounted elsewhere, such as in a container: process {process} has it at {}",
                point.display()
            ))),
        }
    }

    /// Removes the copies of the former mount from other namespaces, which Linux does when the mount point is deleted. The
    /// directory stays deleted, so that their processes cannot write to the system disk instead.
    /// A failure is only logged, because the next step reports a device that is still in use.
    pub fn remove_copies(&self) -> Result<()> {
        let seen = self.mounts()?;
        if seen.is_empty() || seen.iter().any(|mount| !mount.is_copy) || self.state()? != MountState::Absent {
            return Ok(());
        }
        let directory = &self.spec.directory;
        let _ = self.set_immutable(false);
        if let Err(error) = fs::remove_dir(directory) {
            let _ = self.set_immutable(true);
            tracing::warn!("cannot remove the leaked mounts of {}: {error}", directory.display());
        }
        Ok(())
    }

    /// Makes the former mount point writable, unless a container has bound the host's root directory and would then write to
    /// the system disk. Such a container does not prevent the unmount, because most of them never use the volume.
    pub fn release_mount_point(&self) -> Result<()> {
        let directory = &self.spec.directory;
        let own = mounts::table_of(Path::new("/proc/self"));
        let can_write = |process: &String| {
            process.parse::<u32>().is_ok()
                && mounts::exposes(&mounts::table_of(&Path::new("/proc").join(process)), &own, directory)
        };
        let is_empty = fs::read_dir(directory)?.next().is_none();
        let Some(process) = entries("/proc", "")?.into_iter().find(can_write).filter(|_| is_empty) else {
            return self.set_immutable(false);
        };
        if self.set_immutable(true).is_err() {
            return Ok(fs::remove_dir(directory)?);
        }
        let path = addax_api::shell::quote(directory);
        tracing::warn!(
            "{path} stays immutable, because the container of process {process} could write to the system disk there; to \
             remove the directory or write to it, run `chattr -i {path}`"
        );
        Ok(())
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
