//! Reserves a controller for its client across a restart of the engine, during which the client is disconnected.
//!
//! The file `SOCKET.client` names the process that is connected. It is removed when the connection ends, so it outlives
//! only a connection that ended with the engine's process.
//!
//! *Invariant.* While the process that such a file names is running, the controller refuses all other processes.
//!
//! *Failures.* The controller serves without a reservation if the file cannot be written or read in time, or if the
//! client is outside this PID namespace.

use std::cell::RefCell;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::frontend::peer_start::started_at;
use crate::nvmf::log_limit::LogLimit;
use crate::reactor::Core;
use crate::reactor::driver::{NANOS_PER_S, Nanos};
use crate::reactor::net::Source;
use crate::reactor::worker::FILES;

/// The time for which a hung system disk can delay a client.
const FILE_NS: Nanos = NANOS_PER_S;

/// A process. Its ID alone could be reused.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct Process {
    boot: String,
    pid: i32,
    start_ticks: u64,
}

impl Process {
    fn running(pid: i32) -> Option<Self> {
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        Some(Self { boot, pid, start_ticks: started_at(pid)? })
    }
}

/// The reservation of one controller.
pub(super) struct Holder {
    core: Core,
    file: PathBuf,
    /// The client of the previous engine, until a client has connected.
    awaited: RefCell<Option<Process>>,
}

impl Holder {
    /// Reads the reservation that the previous engine has left for `socket`.
    pub async fn load(core: &Core, socket: &Path) -> Self {
        let holder = Self { core: core.clone(), file: socket.with_added_extension("client"), awaited: None.into() };
        let bytes = holder.access(std::fs::read).await;
        holder.awaited.replace(bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()));
        holder
    }

    /// Returns the ID of the previous engine's client, if that process is running and has not resumed its session.
    pub fn awaited_pid(&self) -> Option<i32> {
        let awaited = self.awaited.borrow();
        let holder = awaited.as_ref()?;
        (Process::running(holder.pid).as_ref() == Some(holder)).then_some(holder.pid)
    }

    /// Whether the controller is reserved for a process other than `peer`. Logs a refusal.
    pub fn refuses(&self, peer: Source) -> bool {
        let Some(holder) = self.awaited_pid().filter(|pid| peer != Source::Process(*pid)) else { return false };
        if let Some(left_out) = self.core.local(LogLimit::default).allow(self.core.now()) {
            tracing::warn!(
                file = %self.file.display(), ?peer, holder, left_out,
                "refused a client: another process was using the disk when the engine restarted; stop that process, or \
                 detach and attach the volume"
            );
        }
        true
    }

    /// Records that `peer` has become the client.
    pub async fn hold(&self, peer: Source) {
        self.awaited.take();
        let process = if let Source::Process(pid) = peer { Process::running(pid) } else { None };
        self.access(move |file| std::fs::write(file, serde_json::to_vec(&process)?)).await;
    }

    /// Removes the reservation.
    pub async fn release(&self) {
        self.access(std::fs::remove_file).await;
    }

    async fn access<T: Send + 'static>(
        &self,
        job: impl FnOnce(PathBuf) -> io::Result<T> + Send + 'static,
    ) -> Option<T> {
        let file = self.file.clone();
        let outcome = self.core.timeout(FILE_NS, FILES.run(move || job(file))).await.flatten();
        match outcome.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into())) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(file = %self.file.display(), %error, "cannot access the record of a vhost-user client");
                None
            }
            outcome => outcome.ok(),
        }
    }
}
