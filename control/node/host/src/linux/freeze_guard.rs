//! Ends a freeze whose daemon was killed or hangs. The kernel has no time limit for a freeze.
//!
//! A daemon creates the file `<state>/<hash>.freeze` with the mount point before it freezes a file system, and removes it after the
//! thaw. The guard is another process, which thaws a file system whose file has existed for [`LIMIT`].
//!
//! *Invariant.* The command that freezes holds a lock on the file. The guard waits for it, so no freeze takes effect after the thaw.
//!
//! *Failures.* If the guard has died too, its successor or the restarted daemon thaws the file system.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use addax_api::freeze::LIMIT;
use tokio::task::{JoinHandle, spawn_blocking};

use super::{Linux, THAW_TIMEOUT, mounts};
use crate::freeze::thaw_at;

const EXTENSION: &str = "freeze";
const POLL_INTERVAL: Duration = Duration::from_secs(1);

fn file_of(state: &Path, point: &Path) -> PathBuf {
    state.join(format!("{}.{EXTENSION}", blake3::hash(point.as_os_str().as_bytes()).to_hex()))
}

/// Records a freeze, and returns the locked file.
fn record(state: &Path, point: &Path) -> io::Result<File> {
    let mut file = File::create(file_of(state, point))?;
    file.try_lock()?;
    file.write_all(point.as_os_str().as_bytes())?;
    Ok(file)
}

/// Removes the record of a freeze. A file that stays behind only causes one more thaw.
fn forget(state: &Path, point: &Path) {
    let _ = fs::remove_file(file_of(state, point));
}

impl Linux {
    pub(super) fn freeze(&self, path: &Path) -> io::Result<()> {
        let was_recorded = file_of(&self.state, path).exists();
        let lock = record(&self.state, path)?;
        let was_frozen = |_, said: &str| said.contains("resource busy");
        if self.program("fsfreeze").arg("--freeze").arg(path).holding(lock).ends(was_frozen)? == 0 {
            return Ok(());
        }
        // The guard must not end another program's freeze.
        if !was_recorded {
            forget(&self.state, path);
        }
        Err(io::ErrorKind::ResourceBusy.into())
    }

    pub(super) fn thaw(&self, path: &Path, may_wait: bool) -> io::Result<()> {
        let was_not_frozen = |_, said: &str| said.contains("Invalid argument");
        let thaw = self.program("fsfreeze").arg("--unfreeze").arg(path);
        let thaw = if may_wait { thaw } else { thaw.timeout(THAW_TIMEOUT) };
        let code = thaw.ends(was_not_frozen)?;
        forget(&self.state, path);
        if code == 0 { Ok(()) } else { Err(io::ErrorKind::InvalidInput.into()) }
    }
}

/// When each freeze was first seen. The time of its file only distinguishes it from the next freeze, because that clock can step.
#[derive(Default)]
struct Freezes(BTreeMap<(PathBuf, SystemTime), Instant>);

impl Freezes {
    /// Reads the directory, and returns the mount points that must be thawed. Each is returned again after another [`LIMIT`].
    fn overdue(&mut self, state: &Path, now: Instant) -> Vec<PathBuf> {
        let known = std::mem::take(&mut self.0);
        let files = fs::read_dir(state).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut points = Vec::new();
        for file in files.filter(|file| file.extension().is_some_and(|found| found == EXTENSION)) {
            let Ok(written) = file.metadata().and_then(|found| found.modified()) else { continue };
            let key = (file.clone(), written);
            let mut since = known.get(&key).copied().unwrap_or(now);
            if now.duration_since(since) >= LIMIT
                && !is_locked(&file)
                && let Ok(point) = fs::read(&file)
            {
                // The daemon has died before it could write the file, and so before the freeze.
                if point.is_empty() {
                    let _ = fs::remove_file(&file);
                    continue;
                }
                points.push(PathBuf::from(OsString::from_vec(point)));
                since = now;
            }
            self.0.insert(key, since);
        }
        points
    }
}

fn is_locked(file: &Path) -> bool {
    File::open(file).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
}

fn end_freeze(state: &Path, point: &Path) -> io::Result<()> {
    // Without a mount, the request would reach the file system that contains the directory.
    if mounts::top(point)?.is_none() {
        forget(state, point);
    } else if thaw_at(&Linux::new("", state), point, true)? {
        tracing::warn!(path = %point.display(), "thawed a file system, because its daemon did not end the freeze in time");
    }
    Ok(())
}

/// Guards the freezes of the daemon with this state directory. Returns when it `should_stop` and no freeze is left.
pub async fn run(state: &Path, should_stop: impl Fn() -> bool) {
    let mut freezes = Freezes::default();
    // Each thaw has its own thread, because it waits for an unreachable device.
    let mut thaws = BTreeMap::<PathBuf, JoinHandle<()>>::new();
    loop {
        // This precedes the listing, which then includes the daemon's last freeze.
        let is_stopping = should_stop();
        thaws.retain(|_, task| !task.is_finished());
        for point in freezes.overdue(state, Instant::now()) {
            let state = state.to_owned();
            thaws.entry(point.clone()).or_insert_with(|| {
                spawn_blocking(move || {
                    if let Err(error) = end_freeze(&state, &point) {
                        tracing::warn!(path = %point.display(), %error, "cannot thaw a file system");
                    }
                })
            });
        }
        if is_stopping && freezes.0.is_empty() {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_freeze_is_overdue_after_the_limit_once_its_command_has_ended() {
        let directory = tempfile::tempdir().unwrap();
        let state = directory.path();
        let point = Path::new("/mnt/data");
        let began = Instant::now();
        let mut freezes = Freezes::default();
        let mut overdue = |limits: u32| freezes.overdue(state, began + LIMIT * limits);
        let lock = record(state, point).unwrap();
        assert!(overdue(0).is_empty() && overdue(1).is_empty());
        lock.unlock().unwrap();
        assert_eq!(overdue(1), [point]);
        assert!(overdue(1).is_empty());
        assert_eq!(overdue(2), [point], "a failed thaw is repeated");
        // The next freeze has its own limit.
        lock.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert!(overdue(3).is_empty());
        forget(state, point);
        assert!(overdue(4).is_empty());
        assert!(freezes.0.is_empty());
    }
}
