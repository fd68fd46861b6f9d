//! Finds the file systems that this machine has mounted from a volume, and runs `fstrim` to discard their unused
//! blocks.
//!
//! The agent identifies the volume's block device by the volume's UUID. File systems may be on that device, on its
//! partitions, or on stacked devices (dm-crypt, LVM). Each file system is trimmed once, even if it has several mount
//! points. The machine's mounts must be visible in the agent's mount namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use addax_proto::engine_v1 as pb;
use uuid::Uuid;

use super::{Engines, check_id, not_found};
use crate::error::AgentError;

/// Timeout for trimming one file system, for each [`DEADLINE_BYTES`] of its size. `fstrim` reports no progress.
const DEADLINE: Duration = Duration::from_secs(1800);
const DEADLINE_BYTES: u64 = 256 << 30;

impl Engines {
    /// Starts a trim, unless one with this ID is already known; see the proto file.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub fn trim(&self, pb::TrimVolumeRequest { volume, id }: pb::TrimVolumeRequest) -> Result<pb::Engine, AgentError> {
        check_id(&id)?;
        let handle = self.handle(&volume).ok_or_else(|| not_found(&volume))?;
        let engine = self.get(&volume)?;
        let signals = handle.signals.clone();
        let uuid = handle.uuid;
        let mut state = handle.signals.lock();
        match &state.trim {
            Some(known) if known.id == id => {}
            Some(other) if !other.finished => {
                return Err(AgentError::Unavailable(format!("trim '{}' is in progress", other.id)));
            }
            _ => {
                let mut done = state.trim.insert(pb::Trim { id, ..pb::Trim::default() }).clone();
                tokio::spawn(async move {
                    done.error = trim(uuid, &mut done).await.err().map(|error| error.to_string()).unwrap_or_default();
                    signals.lock().trim = Some(pb::Trim { finished: true, ..done });
                    signals.changes.notify_one();
                });
            }
        }
        Ok(pb::Engine { trim: state.trim.clone(), ..engine })
    }
}

async fn trim(uuid: Uuid, done: &mut pb::Trim) -> io::Result<()> {
    for mount in tokio::task::spawn_blocking(move || mounts(Path::new("/"), uuid)).await?? {
        done.file_systems += 1;
        let path = mount.clone();
        let space = tokio::task::spawn_blocking(move || nix::sys::statvfs::statvfs(&path)).await?;
        let size = space.map_or(0, |space| space.blocks().saturating_mul(space.fragment_size()));
        let deadline = DEADLINE * u32::try_from(size / DEADLINE_BYTES + 1).unwrap_or(u32::MAX);
        let run =
            tokio::process::Command::new("fstrim").arg("-v").arg(&mount).env("LC_ALL", "C").kill_on_drop(true).output();
        let failed = |why: &dyn std::fmt::Display| io::Error::other(format!("fstrim {}: {why}", mount.display()));
        let output =
            tokio::time::timeout(deadline, run).await.map_err(|late| failed(&late))?.map_err(|error| failed(&error))?;
        if !output.status.success() {
            return Err(failed(&String::from_utf8_lossy(&output.stderr).trim()));
        }
        done.bytes += trimmed(&String::from_utf8_lossy(&output.stdout)).unwrap_or(0);
    }
    Ok(())
}

/// Parses the byte count from `fstrim` output such as "/mnt: 1 GiB (1073741824 bytes) trimmed".
fn trimmed(output: &str) -> Option<u64> {
    output.rsplit_once(" bytes")?.0.rsplit(['(', ' ']).next()?.parse().ok()
}

/// Returns one writable mount point for each file system on the volume.
fn mounts(root: &Path, uuid: Uuid) -> io::Result<Vec<PathBuf>> {
    let read = |device: &Path, name: &str| Some(fs::read_to_string(device.join(name)).ok()?.trim().to_owned());
    let inside = |directory: PathBuf| fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut devices: Vec<PathBuf> =
        inside(root.join("sys/block")).filter(|device| read(device, "uuid") == Some(uuid.to_string())).collect();
    // Match by device number and by path, because btrfs reports its own device number.
    let mut known = BTreeSet::new();
    while let Some(device) = devices.pop() {
        if known.insert(format!("/dev/{}", device.file_name().unwrap_or_default().display())) {
            known.extend(read(&device, "dev"));
            known.extend(read(&device, "dm/name").map(|name| format!("/dev/mapper/{name}")));
            devices.extend(inside(device.join("holders")));
            devices.extend(inside(device).filter(|part| part.join("partition").exists()));
        }
    }
    let mut found = BTreeMap::new();
    for line in String::from_utf8_lossy(&fs::read(root.join("proc/self/mountinfo"))?).lines() {
        // The line format is described in proc_pid_mountinfo(5).
        if let [_, _, number, _, point, options, .., source, _] = line.split(' ').collect::<Vec<_>>()[..]
            && (known.contains(number) || known.contains(source))
            && options.starts_with("rw")
        {
            let escapes = [(r"\040", " "), (r"\011", "\t"), (r"\012", "\n"), (r"\134", r"\")];
            let point = escapes.iter().fold(point.to_owned(), |point, (code, plain)| point.replace(code, plain));
            found.entry(number.to_owned()).or_insert(PathBuf::from(point));
        }
    }
    Ok(found.into_values().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_systems_on_partitions_and_holders_are_found_once_and_no_others() {
        let root = tempfile::tempdir().unwrap();
        let uuid = Uuid::from_u128(7);
        let table = "1 0 259:1 / /ro ro - ext4 /dev/x rw\n2 0 259:1 / /a\\040b rw,noatime shared:1 - ext4 /dev/x rw\n\
            3 0 259:1 /sub /bind rw - ext4 /dev/x rw\n4 0 0:40 / /secret rw - btrfs /dev/mapper/c rw\n5 0 259:9 / /other rw - xfs /dev/nvme1n1 rw";
        for (path, text) in [
            ("sys/block/nvme0n1/uuid", format!("{uuid}\n").as_str()),
            ("sys/block/nvme0n1/nvme0n1p1/partition", "1"),
            ("sys/block/nvme0n1/nvme0n1p1/dev", "259:1\n"),
            ("sys/block/nvme0n1/nvme0n1p2/partition", "2"),
            ("sys/block/nvme0n1/nvme0n1p2/holders/dm-0/dm/name", "c\n"),
            ("sys/block/nvme1n1/dev", "259:9\n"),
            ("proc/self/mountinfo", table),
        ] {
            fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
            fs::write(root.path().join(path), text).unwrap();
        }
        assert_eq!(mounts(root.path(), uuid).unwrap(), [Path::new("/secret"), Path::new("/a b")]);
        assert!(mounts(root.path(), Uuid::nil()).unwrap().is_empty());
    }

    #[test]
    fn util_linux_and_busybox_are_understood() {
        assert_eq!(trimmed("/a (2 bytes): 1 KiB (1024 bytes) trimmed\n"), Some(1024));
        assert_eq!(trimmed("/a: 4096 bytes trimmed\n"), Some(4096));
    }
}
