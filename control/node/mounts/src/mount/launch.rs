//! Starts the follower that a mount needs: the service, or a temporary one on a machine without the Debian package.
//!
//! ```text
//! <state>/follower.permanent    locked by each `addax connect --follow` that a user or systemd has started
//! <state>/follower.temporary    locked by the temporary follower
//! <state>/follower.log          the log of the temporary follower
//! ```
//!
//! *Invariant.* At most one temporary follower runs. It exits when no volume is left, or when a permanent one starts.

use std::env;
use std::fs::{self, File, TryLockError};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use anyhow::Result;

use crate::connect;
use crate::state::{HostState, open_lock};

const PERMANENT: &str = "follower.permanent";
const TEMPORARY: &str = "follower.temporary";

fn is_running(state: &HostState, kind: &str) -> bool {
    File::open(state.state_dir.join(kind)).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
}

/// Shows this process as a follower until the file is closed. Fails for a second temporary follower.
pub(crate) fn register(state: &HostState, is_temporary: bool) -> Result<File> {
    fs::create_dir_all(&state.state_dir)?;
    let file = open_lock(&state.state_dir.join(if is_temporary { TEMPORARY } else { PERMANENT }))?;
    if is_temporary {
        file.try_lock()?;
    } else {
        file.lock_shared()?;
    }
    Ok(file)
}

/// Whether a temporary follower has work that no permanent one does.
pub(crate) fn is_needed(state: &HostState) -> bool {
    let is_idle = state.volumes().is_empty() && super::recorded(state).is_empty();
    !is_idle && !is_running(state, PERMANENT)
}

/// Starts the service addax-connect, or else a temporary follower.
pub fn start_follower(state: &HostState) -> Result<()> {
    if connect::enable_service(state) || !is_needed(state) {
        return Ok(());
    }
    let directory = std::path::absolute(&state.state_dir)?;
    let log = File::options().create(true).append(true).open(directory.join("follower.log"))?;
    let mut command = Command::new(env::current_exe()?);
    command.args(["connect", "--follow", "--temporary", "--state-dir"]).arg(directory);
    command.current_dir("/").process_group(0).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?;
    eprintln!("A background process maintains the mount. Without the service addax-connect, a reboot ends the mount.");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_temporary_follower_runs_while_there_are_volumes_and_no_permanent_follower() {
        let directory = tempfile::tempdir().unwrap();
        let state = HostState { state_dir: directory.path().to_owned(), timeout: 1 };
        let _temporary = register(&state, true).unwrap();
        assert!(register(&state, true).is_err() && !is_needed(&state));
        fs::write(state.record_file("v"), "").unwrap();
        assert!(is_needed(&state));
        let _permanent = register(&state, false).unwrap();
        assert!(!is_needed(&state));
    }
}
