//! The location of a data plane's RPC socket, which is in `/dev/shm` if the system disk was unwritable at its start (ADR 86).
//!
//! *Invariants.* The path in memory depends only on the configured socket, so an agent that has lost its state directory still
//! finds the process. A symbolic link next to the socket names the configured one, which identifies the node.

use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use nix::fcntl::OFlag;
use nix::unistd::{AccessFlags, access};

use crate::state::{memory, reserve, system_disk};

const LINK_EXTENSION: &str = "configured";

/// Returns the path that replaces a configured socket.
fn in_memory(configured: &Path) -> io::Result<PathBuf> {
    let directory = fs::metadata(configured.with_file_name("."))?;
    // Inode numbers are reused, and the path of a socket is limited to 107 bytes.
    let created = directory.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    let name = format!("{:x}-{:x}-{:x}", directory.dev(), directory.ino(), created.subsec_nanos());
    Ok(memory::parent().join(name).join(configured.file_name().unwrap_or_default()))
}

/// Returns the socket that was chosen for the latest process.
pub(crate) fn current(configured: &Path) -> PathBuf {
    let is_chosen = |path: &PathBuf| {
        // The second check rejects a directory that another user has prepared.
        path.with_added_extension(LINK_EXTENSION).is_symlink() && memory::create(&memory::parent()).is_ok()
    };
    in_memory(configured).ok().filter(is_chosen).unwrap_or_else(|| configured.to_owned())
}

/// Returns the configured socket that `socket` replaces, or else `socket` itself.
pub fn configured(socket: &Path) -> PathBuf {
    let link = socket.starts_with(memory::MOUNT_POINT).then(|| socket.with_added_extension(LINK_EXTENSION));
    link.and_then(|link| fs::read_link(link).ok()).unwrap_or_else(|| socket.to_owned())
}

/// Chooses the socket of a new process, after the previous one has exited. Blocks for up to 5 seconds.
pub(super) fn choose(configured: &Path, runtime_dir: &Path) -> io::Result<()> {
    let lock = configured.with_added_extension("lock");
    let runtime_dir = runtime_dir.to_owned();
    let probe = move || {
        let mut options = OpenOptions::new();
        options.create(true).append(true).mode(0o600).custom_flags(OFlag::O_NOFOLLOW.bits());
        // An existing file can be opened even on a frozen file system.
        reserve::with_space(&runtime_dir, || options.open(&lock)?.set_len(0))?;
        access(&lock.with_file_name("."), AccessFlags::W_OK)?;
        reserve::with_space(&runtime_dir, || super::process::open_log(&runtime_dir)?.set_modified(SystemTime::now()))
    };
    let error = system_disk::write(configured, probe).err().filter(|error| error.kind() != ErrorKind::NotFound);
    let spare = in_memory(configured)?;
    let link = spare.with_added_extension(LINK_EXTENSION);
    match (error, current(configured) == spare) {
        (None, true) => fs::remove_file(link),
        (Some(error), false) => {
            tracing::warn!(%error, "cannot write to the system disk; the data plane gets a socket in /dev/shm, and no log");
            memory::create(&spare.with_file_name(""))?;
            symlink(std::path::absolute(configured)?, link)
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_socket_is_in_memory_only_while_its_files_cannot_be_created() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("node.sock");
        let obstacle = socket.with_added_extension("lock");
        fs::create_dir(&obstacle).unwrap();
        choose(&socket, directory.path()).unwrap();
        let spare = current(&socket);
        assert!(spare.starts_with(memory::parent()));
        assert_eq!(configured(&spare), socket);

        fs::remove_dir(obstacle).unwrap();
        assert_eq!(current(&socket), spare);
        choose(&socket, directory.path()).unwrap();
        assert_eq!(current(&socket), socket);
        fs::remove_dir(spare.with_file_name("")).unwrap();
    }
}
