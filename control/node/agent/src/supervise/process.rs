//! Identity, PID file, start and termination of one data-plane process.
//!
//! A process is identified by PID *and* start time, so that a reused PID is never mistaken for it. The PID file lets a
//! restarted agent find a data plane that hangs or has not opened its socket yet.
//!
//! *Invariants.* The process gets its own process group, no terminal, and a log file, so it outlives the agent and the
//! agent's parent. A signal is sent only after the start time has been verified.
//!
//! *Failures.* A missing or corrupted PID file means that no process is known. The process can still be found through
//! its socket.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};

use crate::state::{memory, reserve, system_disk};

/// Name of the PID file in the runtime directory.
pub const PID_FILE: &str = "data-plane.pid";
/// Name of the data plane's log in the runtime directory.
pub const LOG_FILE: &str = "data-plane.log";

const POLL: Duration = Duration::from_millis(10);

/// Identity of a current or former data-plane process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessId {
    /// Process ID.
    pub pid: i32,
    /// Start time in clock ticks since boot.
    pub start_time: u64,
}

/// Whether each remaining thread of a killed data plane holds only a disk, as its disk threads do without io_uring (ADR 102).
/// The lock of that disk then protects it, and a new data plane can serve the others.
fn has_only_disk_threads(pid: i32) -> bool {
    /// The disk, the reactor's wake-up and standard error.
    const DESCRIPTORS_MAX: usize = 3;
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return false };
    let mut others = threads.flatten().filter(|thread| thread.file_name() != pid.to_string().as_str());
    // A thread without descriptors is exiting, and may still be closing the process's files.
    others.all(|thread| {
        fs::read_dir(thread.path().join("fd")).is_ok_and(|all| (1..=DESCRIPTORS_MAX).contains(&all.count()))
    })
}

impl ProcessId {
    /// Returns the process that currently has this PID, or `None` if there is none or it has exited.
    pub fn of(pid: i32) -> Option<Self> {
        Self::parse(pid, &fs::read_to_string(format!("/proc/{pid}/stat")).ok()?, || has_only_disk_threads(pid))
    }

    fn parse(pid: i32, stat: &str, has_only_disk_threads: impl FnOnce() -> bool) -> Option<Self> {
        // The command name may contain parentheses and spaces, so parse the fields after the last ')'.
        let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace();
        let state = fields.next()?;
        let threads: u32 = fields.nth(16)?.parse().ok()?;
        // The main thread can be a zombie while other threads still hold the process's files and ports.
        if matches!(state, "Z" | "X") && (threads <= 1 || has_only_disk_threads()) {
            return None;
        }
        let start_time = fields.nth(1)?.parse().ok()?;
        Some(Self { pid, start_time })
    }

    /// Whether it still runs.
    pub fn is_alive(&self) -> bool {
        Self::of(self.pid) == Some(*self)
    }

    /// Sends a signal. Does nothing if the process has exited.
    pub fn signal(&self, signal: Signal) {
        if self.is_alive()
            && let Err(error) = kill(Pid::from_raw(self.pid), signal)
        {
            tracing::warn!(pid = self.pid, %signal, %error, "cannot signal the data plane");
        }
    }

    /// Waits until the process has exited. Returns false if `deadline` passes first.
    pub async fn wait_gone(&self, deadline: Duration) -> bool {
        let end = Instant::now() + deadline;
        while self.is_alive() {
            if Instant::now() >= end {
                return false;
            }
            sleep(POLL).await;
        }
        true
    }
}

/// Returns the path of the PID file's copy in the agent's memory directory.
fn pid_file_in_memory(runtime_dir: &Path) -> Option<PathBuf> {
    Some(memory::of(runtime_dir)?.join(runtime_dir.file_name()?).with_added_extension("pid"))
}

/// The process in the pid file, if it runs.
pub fn read_pid_file(runtime_dir: &Path) -> Option<ProcessId> {
    let read = |path: PathBuf| serde_json::from_slice(&fs::read(path).ok()?).ok().filter(ProcessId::is_alive);
    pid_file_in_memory(runtime_dir).and_then(read).or_else(|| read(runtime_dir.join(PID_FILE)))
}

/// Writes the PID file to the disk and to memory. Blocks for up to 5 seconds.
///
/// # Errors
/// Fails if neither file can be written.
pub fn write_pid_file(runtime_dir: &Path, process: &ProcessId) -> io::Result<()> {
    let bytes = serde_json::to_vec(process)?;
    let is_in_memory = pid_file_in_memory(runtime_dir)
        .is_some_and(|path| memory::create(&path.with_file_name("")).and_then(|()| fs::write(&path, &bytes)).is_ok());
    let directory = runtime_dir.to_owned();
    // The file is not flushed, because a reboot ends the process.
    let write = move || {
        let new = directory.join(format!("{PID_FILE}.new"));
        reserve::with_space(&directory, || fs::write(&new, &bytes))?;
        fs::rename(new, directory.join(PID_FILE))
    };
    let written = system_disk::write(&runtime_dir.join(PID_FILE), write);
    if is_in_memory { Ok(()) } else { written }
}

pub(super) fn open_log(runtime_dir: &Path) -> io::Result<fs::File> {
    fs::OpenOptions::new().create(true).append(true).open(runtime_dir.join(LOG_FILE))
}

/// Starts the binary and writes the PID file. The output is discarded unless `has_log` is set.
///
/// # Errors
/// Fails if the binary cannot be executed, or if the log or the PID file cannot be written.
pub fn spawn(runtime_dir: &Path, program: &Path, args: &[String], has_log: bool) -> io::Result<(Child, ProcessId)> {
    let log = if has_log { open_log(runtime_dir)? } else { fs::OpenOptions::new().write(true).open("/dev/null")? };
    let mut child = Command::new(program)
        .args(args)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .process_group(0)
        .kill_on_drop(false)
        .spawn()?;
    let pid = child.id().and_then(|pid| i32::try_from(pid).ok()).and_then(ProcessId::of);
    let Some(process) = pid else {
        return Err(io::Error::other(match child.try_wait() {
            Ok(Some(status)) => format!("the process exited immediately: {status}"),
            _ => "the process exited immediately".to_owned(),
        }));
    };
    write_pid_file(runtime_dir, &process)?;
    Ok((child, process))
}

/// Stops a process with SIGTERM, and with SIGKILL after `grace`. Returns false if it is still alive.
pub async fn end(process: &ProcessId, grace: Duration) -> bool {
    process.signal(Signal::SIGTERM);
    // A stopped process takes no notice of SIGTERM until it is continued.
    process.signal(Signal::SIGCONT);
    if process.wait_gone(grace).await {
        return true;
    }
    process.signal(Signal::SIGKILL);
    process.wait_gone(Duration::from_secs(5)).await
}

/// The last lines of the data plane's log, for messages.
pub fn log_tail(runtime_dir: &Path) -> String {
    let text = crate::logs::tail(&runtime_dir.join(LOG_FILE), 512).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    text.lines().rev().take(2).collect::<Vec<_>>().into_iter().rev().collect::<Vec<_>>().join(" | ")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn a_process_is_known_by_pid_and_start_time() {
        let dir = tempfile::tempdir().unwrap();
        let (mut child, process) = spawn(dir.path(), Path::new("/bin/sleep"), &["1000".to_owned()], true).unwrap();
        assert!(process.is_alive());
        assert_eq!(read_pid_file(dir.path()), Some(process));
        let other = ProcessId { start_time: process.start_time + 1, ..process };
        assert!(!other.is_alive());
        other.signal(Signal::SIGKILL);
        assert!(process.is_alive(), "a signal for another process of that number was delivered");
        assert!(end(&process, Duration::from_secs(10)).await);
        assert_eq!(read_pid_file(dir.path()), None);
        child.wait().await.unwrap();
    }

    #[test]
    fn a_process_has_exited_only_when_all_its_threads_have() {
        let parse = |state: &str, threads: u32| {
            ProcessId::parse(
                7,
                &format!("7 (a) b) {state} 1 7 7 0 -1 0 0 0 0 0 0 0 0 0 20 0 {threads} 0 4711 0 5 0\n"),
                || false,
            )
        };
        let alive = Some(ProcessId { pid: 7, start_time: 4711 });
        assert_eq!([parse("S", 1), parse("Z", 3), parse("Z", 1)], [alive, alive, None]);
    }

    #[test]
    fn a_broken_pid_file_is_no_process() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read_pid_file(dir.path()), None);
        fs::write(dir.path().join(PID_FILE), "{\"pid\": 1").unwrap();
        assert_eq!(read_pid_file(dir.path()), None);
    }

    #[tokio::test]
    async fn a_missing_program_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        assert!(spawn(dir.path(), Path::new("/no/such/program"), &[], true).is_err());
    }
}
