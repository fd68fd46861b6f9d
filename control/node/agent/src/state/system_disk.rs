//! Deadlines and health checks for the system disk, which holds the agent's state directory (ADR 86).
//!
//! *Invariants.* A write that has timed out can still take effect. Until it has ended, all writes in and below its
//! directory fail immediately. It therefore cannot overwrite a later one, and blocked threads do not accumulate.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::mpsc::sync_channel;
use std::sync::{Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use super::reserve;

const WRITE_DEADLINE: Duration = Duration::from_secs(5);
/// Free space below which a file system counts as full.
const FREE_BYTES_MIN: u64 = 16 << 20;
/// Number of free inodes below which a file system counts as full.
const FREE_INODES_MIN: u64 = 256;

/// The writes that have timed out, with their directories.
static OVERDUE: Mutex<Vec<(PathBuf, JoinHandle<()>)>> = Mutex::new(Vec::new());

/// Runs `work`, which changes files in `directory`, and blocks the calling thread for at most 5 seconds.
///
/// # Errors
/// The error of `work`, or [`ErrorKind::TimedOut`].
pub fn write(directory: &Path, work: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    write_within(WRITE_DEADLINE, directory, Box::new(work))
}

fn write_within(
    deadline: Duration,
    directory: &Path,
    work: Box<dyn FnOnce() -> io::Result<()> + Send>,
) -> io::Result<()> {
    let hung = || Err(io::Error::new(ErrorKind::TimedOut, "the file system does not respond"));
    let overdue = || OVERDUE.lock().unwrap_or_else(PoisonError::into_inner);
    overdue().retain(|(_, thread)| !thread.is_finished());
    if overdue().iter().any(|(blocked, _)| directory.starts_with(blocked)) {
        return hung();
    }
    let (sender, result) = sync_channel(1);
    let thread = std::thread::Builder::new().name("state-write".to_owned()).spawn(move || drop(sender.send(work())))?;
    result.recv_timeout(deadline).unwrap_or_else(|_| {
        overdue().push((directory.to_owned(), thread));
        hung()
    })
}

/// Returns whether the file system of `directory` has almost no free blocks or inodes.
pub fn is_full(directory: &Path) -> bool {
    // A file system without a limit reports a total of zero.
    nix::sys::statvfs::statvfs(directory).is_ok_and(|stat| {
        (stat.blocks() > 0 && stat.blocks_available().saturating_mul(stat.fragment_size()) < FREE_BYTES_MIN)
            || (stat.files() > 0 && stat.files_available() < FREE_INODES_MIN)
    })
}

/// The result of the latest check of the system disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Health {
    /// The reason why the state directory cannot be written.
    pub(crate) error: Option<String>,
    pub(crate) is_full: bool,
    has_timed_out: bool,
}

impl Health {
    /// Performs the next check.
    pub(crate) fn check(self, state_directory: &Path) -> Self {
        let directory = state_directory.to_owned();
        let error = write(state_directory, move || reserve::probe(&directory)).err();
        let has_timed_out = error.as_ref().is_some_and(|error| error.kind() == ErrorKind::TimedOut);
        let is_full = if has_timed_out { self.is_full } else { is_full(state_directory) };
        // Neither a deleted directory nor a single slow write is a fault of the disk.
        let error = error.filter(|error| error.kind() != ErrorKind::NotFound && (!has_timed_out || self.has_timed_out));
        Self { error: error.map(|error| error.to_string()), is_full, has_timed_out }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_39_no_write_overtakes_a_hung_one_and_the_second_check_reports_it() {
        let state = tempfile::tempdir().unwrap();
        let (thaw, frozen) = sync_channel::<()>(0);
        write_within(Duration::ZERO, state.path(), Box::new(move || frozen.recv().map_err(io::Error::other)))
            .unwrap_err();
        assert_eq!(write(&state.path().join("replicas"), || Ok(())).unwrap_err().kind(), ErrorKind::TimedOut);
        let mut health = Health::default().check(state.path());
        assert_eq!(health.error, None);
        health = health.check(state.path());
        assert!(health.error.is_some());
        drop(thaw);
        while health.has_timed_out {
            health = health.check(state.path());
        }
        assert_eq!(health.error, None);
    }
}
