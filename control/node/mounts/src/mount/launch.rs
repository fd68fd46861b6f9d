//! Starts the processes that a mount needs on a machine without the Debian package: `sudo`, and a temporary follower.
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

use anyhow::{Context, Result};

use crate::commands::connect::{self, State};
use crate::context::GlobalOptions;

const PERMANENT: &str = "follower.permanent";
const TEMPORARY: &str = "follower.temporary";

/// Replaces this process with the same command under sudo, unless it runs as root.
pub(super) fn become_root(global: &GlobalOptions) -> Result<()> {
    if nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    let mut sudo = Command::new("sudo");
    sudo.arg(env::current_exe()?);
    // sudo resets the environment variables that select the cluster.
    let layout = global.layout().ok().filter(|layout| global.dir.is_some() || layout.kubeconfig().exists());
    let directory = layout.map(|layout| layout.dir().to_owned());
    for (option, path) in [("--dir", &directory), ("--kubeconfig", &global.kubeconfig)] {
        let is_given = env::args_os().any(|argument| argument.to_string_lossy().split('=').next() == Some(option));
        if !is_given && let Some(path) = path {
            sudo.arg(option).arg(path);
        }
    }
    if !global.quiet {
        eprintln!("This command needs root, so it runs with sudo.");
    }
    Err(sudo.args(env::args_os().skip(1)).exec()).context("cannot run sudo; run this command as root")
}

fn is_running(state: &State, kind: &str) -> bool {
    File::open(state.state_dir.join(kind)).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
}

/// Shows this process as a follower until the file is closed. Fails for a second temporary follower.
pub(in crate::commands) fn register(state: &State, is_temporary: bool) -> Result<File> {
    fs::create_dir_all(&state.state_dir)?;
    let file = connect::open_lock(&state.state_dir.join(if is_temporary { TEMPORARY } else { PERMANENT }))?;
    if is_temporary {
        file.try_lock()?;
    } else {
        file.lock_shared()?;
    }
    Ok(file)
}

/// Whether a temporary follower has work that no permanent one does.
pub(in crate::commands) fn is_needed(state: &State) -> bool {
    let is_idle = state.volumes().is_empty() && super::recorded(state).is_empty();
    !is_idle && !is_running(state, PERMANENT)
}

/// Starts the service addax-connect, or else a temporary follower.
pub(super) fn start_follower(state: &State) -> Result<()> {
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
        let state = State { state_dir: directory.path().to_owned(), timeout: 1 };
        let _temporary = register(&state, true).unwrap();
        assert!(register(&state, true).is_err() && !is_needed(&state));
        fs::write(state.record_file("v"), "").unwrap();
        assert!(is_needed(&state));
        let _permanent = register(&state, false).unwrap();
        assert!(!is_needed(&state));
    }
}
