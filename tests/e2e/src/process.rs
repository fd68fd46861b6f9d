//! A data-plane process: start it, wait until it responds, and stop it.
//!
//! *Invariants.* Dropping the handle kills the process.
//!
//! *Failures.* A process that does not respond in time is killed, and the error includes the end of its log.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use engine_rpc::client::{self as rpc, RpcError};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

/// Timeout for the first response after a start, and for a graceful shutdown.
pub const TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Bytes of the log included in an error.
const LOG_TAIL: usize = 4096;

/// An error in controlling a data-plane process.
#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    /// The process cannot be started, or its files cannot be created.
    #[error("cannot start {program}: {source}")]
    Start {
        /// The executable.
        program: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The process exited or does not respond.
    #[error("{program} does not respond at {socket}:\n{log}")]
    Silent {
        /// The executable.
        program: PathBuf,
        /// Its socket.
        socket: PathBuf,
        /// The end of its output.
        log: String,
    },
    /// The process is still running after SIGTERM.
    #[error("{program} did not exit after SIGTERM:\n{log}")]
    Endless {
        /// The executable.
        program: PathBuf,
        /// The end of its output.
        log: String,
    },
    /// Signalling or waiting for the process failed.
    #[error("process {pid}: {source}")]
    Process {
        /// The process.
        pid: u32,
        /// The cause.
        source: io::Error,
    },
}

/// Launch parameters.
#[derive(Debug, Clone)]
pub struct Launch {
    /// The executable.
    pub program: PathBuf,
    /// Its arguments, without the socket.
    pub args: Vec<String>,
    /// RPC socket, passed with `-r`.
    pub socket: PathBuf,
    /// Log file for its output. It is truncated at the start.
    pub log: PathBuf,
}

/// A running data plane; see the module.
#[derive(Debug)]
pub struct DataPlane {
    launch: Launch,
    child: Child,
}

impl DataPlane {
    /// Starts the process and waits until it has initialized.
    ///
    /// # Errors
    /// See [`ProcessError`].
    pub fn start(launch: Launch) -> Result<Self, ProcessError> {
        let failed = |source| ProcessError::Start { program: launch.program.clone(), source };
        let log = File::create(&launch.log).map_err(failed)?;
        let mut command = Command::new(&launch.program);
        command.arg("-r").arg(&launch.socket).args(&launch.args).stdin(Stdio::null());
        command.stdout(log.try_clone().map_err(failed)?).stderr(log);
        let child = command.spawn().map_err(failed)?;
        let mut plane = Self { launch, child };
        plane.wait_until_ready()?;
        Ok(plane)
    }

    fn wait_until_ready(&mut self) -> Result<(), ProcessError> {
        let deadline = Instant::now() + TIMEOUT;
        while self.call("framework_wait_init", &Value::Null).is_err() {
            if !self.is_running() || Instant::now() > deadline {
                let Launch { program, socket, .. } = &self.launch;
                return Err(ProcessError::Silent {
                    program: program.clone(),
                    socket: socket.clone(),
                    log: self.tail(),
                });
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Calls a method over a connection of its own.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub fn call(&self, method: &str, params: &Value) -> Result<Value, RpcError> {
        rpc::call(&self.launch.socket, method, params)
    }

    /// Its RPC socket.
    #[must_use]
    pub fn socket(&self) -> &Path {
        &self.launch.socket
    }

    /// Its process ID.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Its complete output.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read_to_string(&self.launch.log).unwrap_or_default()
    }

    fn tail(&self) -> String {
        let log = self.log();
        let start = log.len().saturating_sub(LOG_TAIL);
        let start = (start..log.len()).find(|at| log.is_char_boundary(*at)).unwrap_or(log.len());
        log[start..].to_owned()
    }

    /// Whether the process is running.
    #[must_use]
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    fn signal(&self, signal: Signal) -> Result<(), ProcessError> {
        let pid = self.pid();
        let sent = i32::try_from(pid).map_err(io::Error::other).and_then(|raw| Ok(kill(Pid::from_raw(raw), signal)?));
        sent.map_err(|source| ProcessError::Process { pid, source })
    }

    /// Kills the process with SIGKILL.
    ///
    /// # Errors
    /// Killing or waiting for the process failed.
    pub fn kill(mut self) -> Result<(), ProcessError> {
        let pid = self.pid();
        let ended = self.child.kill().and_then(|()| self.child.wait());
        ended.map(drop).map_err(|source| ProcessError::Process { pid, source })
    }

    /// Stops the process with SIGTERM and returns whether it exited successfully.
    ///
    /// # Errors
    /// It did not exit in time, in which case it is killed.
    pub fn terminate(mut self) -> Result<bool, ProcessError> {
        self.signal(Signal::SIGTERM)?;
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let ended = self.child.try_wait();
            if let Some(status) = ended.map_err(|source| ProcessError::Process { pid: self.pid(), source })? {
                return Ok(status.success());
            }
            if Instant::now() > deadline {
                return Err(ProcessError::Endless { program: self.launch.program.clone(), log: self.tail() });
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for DataPlane {
    fn drop(&mut self) {
        // Fails only for a process that has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
