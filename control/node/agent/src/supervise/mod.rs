//! Starts, monitors, restarts and adopts the data-plane process of this node.
//!
//! One task owns the process. Other tasks see a [`PlaneStatus`] through a watch channel, and call the data plane
//! through its [`Client`].
//!
//! *Flow.*
//! ```text
//!        ┌──────────▶ check: does the socket respond, or the PID file name a live process?
//!        │                 │ yes: adopt           │ no: start the binary
//!        │                 ▼                      ▼
//!        │       initialize: methods, instance, transport ──▶ Up ──▶ pings
//!        └── backoff (retries forever) ◀───────── Down ◀──── exit, closed socket, missed pings (then SIGKILL)
//! ```
//! *Invariants.*
//! - The data plane outlives the agent. It is not stopped when the agent exits, except on request, and a running one is
//!   adopted rather than replaced.
//! - `instance` changes exactly when the process does. It is the incarnation ID that the process reports.
//! - An externally managed data plane is never started or signaled. If it hangs, it only counts as down.
//! - The supervisor initializes a data plane that is still waiting because of `--wait-for-rpc`, which the agent always
//!   passes.
//! - A process without the `addax_*` methods, such as `spdk_tgt`, is never initialized or published, so it gets no disk
//!   (ADR 59). It is not stopped either, because it may still serve hosts.
//!
//! *Failures.* A process in which any reactor hangs (see `ping`) is killed with SIGKILL and restarted. A binary that
//! cannot start is retried indefinitely with a backoff of up to [`Supervision::pause_max`], and the status gives the
//! reason.
//!
//! *Images.* When another [image](images) is selected, the process is killed and restarted from that image. An image
//! that fails to start or stay up is rolled back (see `choice`).

mod choice;
mod config;
pub mod images;
pub mod isolated;
mod keyring;
mod ping;
pub mod process;
pub mod socket;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use addax_api::access::Transport;
use addax_proto::engine_v1 as pb;
use engine_rpc::spdk::GetMethods;
use engine_rpc::{Capability, method};
use nix::sys::signal::Signal;
use tokio::net::UnixStream;
use tokio::process::Child;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::error::{AgentError, blocking};
use crate::rpc::{Client, RpcError};
use choice::ImageChoice;
pub use config::DataPlaneConfig;
pub(crate) use config::limit_rebuilds;
use keyring::KeysInUse;
use process::ProcessId;

const POLL: Duration = Duration::from_millis(20);
/// How long the supervisor waits for a killed process to exit.
const EXIT_DEADLINE: Duration = Duration::from_secs(5);
/// How long an image has to stay up until it counts as proven.
const TRIAL: Duration = Duration::from_secs(10);

/// Configuration of the supervisor.
#[derive(Clone, Debug)]
pub struct Supervision {
    /// The binary: `addax-engine` or `addax-spdk`. If `None`, the process is managed externally and only
    /// used through its socket.
    pub program: Option<PathBuf>,
    /// Directory of the engine images.
    pub images: PathBuf,
    /// The image to run instead of the installed binary. Empty for none.
    pub image: watch::Receiver<String>,
    /// Command-line arguments of the process.
    pub args: Vec<String>,
    /// Its JSON-RPC socket.
    pub socket: PathBuf,
    /// Directory for the PID file and the log.
    pub runtime_dir: PathBuf,
    /// Time within which a started process must respond.
    pub start_deadline: Duration,
    /// Time between two pings.
    pub ping_interval: Duration,
    /// Time without a response that counts as one missed ping.
    pub ping_deadline: Duration,
    /// Pings missed in a row after which the process counts as hung.
    pub ping_misses: u32,
    /// Whether two missed pings suffice if the kernel shows that the thread in question is stopped or blocked.
    pub restarts_when_blocked: bool,
    /// Initial backoff before a restart. It doubles up to [`Self::pause_max`], and resets once a process has run longer
    /// than that.
    pub pause_min: Duration,
    /// Maximum backoff before a restart.
    pub pause_max: Duration,
}

impl Supervision {
    /// Creates a configuration with the default timeouts.
    pub fn new(program: Option<PathBuf>, args: Vec<String>, socket: PathBuf, runtime_dir: PathBuf) -> Self {
        Self {
            program,
            images: runtime_dir.join("images"),
            image: watch::channel(String::new()).1,
            args,
            socket,
            runtime_dir,
            start_deadline: Duration::from_secs(30),
            // Each ping wakes both the agent and the data plane. The probes of other nodes notice a frozen process
            // sooner, so the interval only delays its restart.
            ping_interval: Duration::from_secs(4),
            ping_deadline: Duration::from_secs(1),
            ping_misses: 19,
            restarts_when_blocked: false,
            pause_min: Duration::from_millis(50),
            pause_max: Duration::from_secs(10),
        }
    }

    /// Adapts the pings to a dedicated process. No other node probes it, and its restart only pauses one volume.
    fn for_one_volume(self) -> Self {
        Self { ping_interval: Duration::from_secs(2), restarts_when_blocked: true, ..self }
    }
}

/// A running data plane.
#[derive(Clone, Debug)]
pub struct Plane {
    /// The connection for calls.
    pub client: Client,
    /// The RPC socket, for opening dedicated connections.
    pub socket: PathBuf,
    /// Incarnation ID of the process.
    pub instance: String,
    /// Its name and version.
    pub version: String,
    /// The process.
    pub process: ProcessId,
    /// The features that the process has reported.
    pub capabilities: Vec<Capability>,
    /// In `addax-spdk`, the embedded SPDK, which is controlled through a socket of its own.
    pub spdk: Option<Arc<Plane>>,
    /// The directory of its pid file, in or below the agent's state directory.
    pub(crate) runtime_dir: PathBuf,
    /// Whether this is the [`Self::spdk`] of another data plane.
    pub(crate) is_embedded_spdk: bool,
    pub(crate) lent: KeysInUse,
}

impl Plane {
    /// Whether the data plane has version 0.1, which this agent does not support.
    fn is_version_0_1(&self) -> bool {
        self.version.split([' ', '.']).skip(1).take(2).eq(["0", "1"])
    }

    /// Whether the data plane has reported a capability.
    pub fn can(&self, capability: Capability) -> bool {
        self.capabilities.contains(&capability)
    }

    /// Returns the RPC parameter for a volume with `reactors` reactors. A data plane without lanes would reject it.
    pub(crate) fn reactors_option(&self, reactors: u32) -> Option<u32> {
        (reactors > 1 && self.can(Capability::Lanes)).then_some(reactors)
    }

    /// Checks that the data plane has a capability.
    ///
    /// # Errors
    /// [`AgentError::Forbidden`], with the missing feature and the data planes that have it.
    pub fn require(&self, capability: Capability) -> Result<(), AgentError> {
        if self.can(capability) {
            return Ok(());
        }
        let (feature, alternative) = match capability {
            Capability::Rdma => ("NVMe/RDMA", "addax-spdk, built from an SPDK with RDMA support"),
            Capability::Pci => {
                ("PCIe disks", "addax-spdk, started with hugepages, an IOMMU and vfio-pci (see `addax doctor`)")
            }
            _ => ("this operation", "addax-engine"),
        };
        Err(AgentError::Forbidden(format!(
            "the data plane ({}) does not support {feature} (capability '{capability}'); use a node that runs {alternative}",
            self.version
        )))
    }

    /// Returns the part of the process whose NVMe-oF target serves hosts.
    pub fn host_target(&self) -> &Self {
        self.spdk.as_deref().unwrap_or(self)
    }
}

/// Status of the data plane.
#[derive(Clone, Debug, Default)]
pub struct PlaneStatus {
    /// The data plane; `None` while it is down.
    pub plane: Option<Arc<Plane>>,
    /// Why it is down.
    pub reason: String,
    /// Whether its starts have failed for longer than [`Supervision::pause_max`].
    pub cannot_start: bool,
    /// Whether the process is known to have exited, so that none of its devices or exports remain. False while an
    /// unreachable process may still exist.
    pub ended: bool,
    /// Number of restarts.
    pub restarts: u32,
    /// Engine image status. `None` for `addax-spdk` or an externally managed process.
    pub program: Option<pb::ImageState>,
    /// Whether the current or most recent process is `addax-spdk`.
    pub embeds_spdk: bool,
}

impl PlaneStatus {
    /// Returns the address of the replicas on a node whose hosts connect to `data_address`. In `addax-spdk`, SPDK's
    /// target has that port, and Addax's target the one below it.
    pub fn replica_address(&self, data_address: SocketAddr) -> SocketAddr {
        SocketAddr::new(data_address.ip(), data_address.port().saturating_sub(self.embeds_spdk.into()))
    }
}

/// The configured executable is SPDK's own target, on which a node cannot run (ADR 59).
#[derive(Debug, thiserror::Error)]
#[error(
    "{} is not supported as a data plane; select `--data-plane builtin` or `--data-plane spdk` (addax-spdk) for the \
     node, either of which opens its disks unchanged",
    .0.display()
)]
pub struct UnsupportedProgram(PathBuf);

/// Rejects an executable named `spdk_tgt`. Under another name, it is rejected once it responds on its socket.
///
/// # Errors
/// [`UnsupportedProgram`].
pub fn check_program(program: &Path) -> Result<(), UnsupportedProgram> {
    if program.ends_with("spdk_tgt") { Err(UnsupportedProgram(program.to_owned())) } else { Ok(()) }
}

/// Why a data plane did not come up.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SuperviseError {
    /// The binary could not be executed.
    #[error("cannot start {program}: {source}")]
    Spawn {
        /// Path of the binary.
        program: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The externally managed data plane is not running.
    #[error("the externally managed data plane does not respond at {socket}")]
    NotRunning {
        /// The socket.
        socket: PathBuf,
    },
    /// The process exited before it responded.
    #[error("the data plane (pid {pid}) exited while starting; its log ends with: {log}")]
    Ended {
        /// Its pid.
        pid: i32,
        /// The last lines of its log.
        log: String,
    },
    /// The process did not respond in time.
    #[error("the data plane did not respond on {socket} within {after:?}")]
    Silent {
        /// The socket.
        socket: PathBuf,
        /// The deadline.
        after: Duration,
    },
    /// A killed process has not exited.
    #[error(
        "the data plane (pid {pid}) was killed but has not exited, so no new one can start; it is probably \
         blocked on a hung disk; restore that disk, or reset the machine"
    )]
    StillAlive {
        /// Its pid.
        pid: i32,
    },
    /// The process lacks the `addax_*` methods.
    #[error(
        "the process at {socket} (pid {pid}) is neither addax-engine nor addax-spdk, and spdk_tgt is not supported as a \
         data plane; stop the process and select `--data-plane builtin` or `--data-plane spdk` for the node, either of \
         which opens its disks unchanged"
    )]
    Unsupported {
        /// The socket.
        socket: PathBuf,
        /// Its pid.
        pid: i32,
    },
    /// The process has version 0.1.
    #[error(
        "the data plane (pid {pid}) has version 0.1, which this agent does not support; stop it, or select a newer engine image"
    )]
    VersionTooOld {
        /// Its pid.
        pid: i32,
    },
    /// An RPC failed during initialization.
    #[error(transparent)]
    Rpc(#[from] RpcError),
}

/// Starts the supervisor. It runs until `shutdown`, and then leaves the process running.
pub fn start(mut config: Supervision, shutdown: CancellationToken) -> watch::Receiver<PlaneStatus> {
    let embeds_spdk = config.program.as_ref().is_some_and(|program| program.ends_with("addax-spdk"));
    if embeds_spdk {
        // An image contains `addax-engine`, so starting one would change the node's data plane.
        config.image = watch::channel(String::new()).1;
    }
    let (status, receiver) =
        watch::channel(PlaneStatus { reason: "starting".to_owned(), embeds_spdk, ..PlaneStatus::default() });
    let choice = ImageChoice::read(&config.runtime_dir);
    let supervisor = Supervisor { config, status, child: None, last: None, starts: 0, choice };
    tokio::spawn(supervisor.run(shutdown));
    receiver
}

/// Stops the data planes of a runtime directory, gracefully if they exit within `grace`. Returns true if none is left.
pub async fn stop_data_plane(runtime_dir: &std::path::Path, grace: Duration) -> bool {
    let mut ended = true;
    for directory in
        isolated::directories(runtime_dir).into_iter().map(|(_, directory)| directory).chain([runtime_dir.to_owned()])
    {
        if let Some(found) = process::read_pid_file(&directory) {
            ended &= process::end(&found, grace).await;
        }
    }
    ended
}

struct Supervisor {
    config: Supervision,
    status: watch::Sender<PlaneStatus>,
    /// Set when this agent started the process; kept so that it is reaped.
    child: Option<Child>,
    /// The process that was used last.
    last: Option<ProcessId>,
    starts: u32,
    choice: ImageChoice,
}

impl Supervisor {
    async fn run(mut self, shutdown: CancellationToken) {
        let mut pause = self.config.pause_min;
        let mut down_since = Instant::now();
        loop {
            let began = Instant::now();
            let reason = tokio::select! {
                () = shutdown.cancelled() => return,
                reason = self.run_process() => reason,
            };
            if self.status.borrow().plane.is_some() {
                down_since = Instant::now();
            }
            let cannot_start = down_since.elapsed() > self.config.pause_max;
            tracing::warn!(%reason, "the data plane is down");
            self.publish(None, reason, cannot_start);
            if began.elapsed() > self.config.pause_max {
                pause = self.config.pause_min;
            }
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = sleep(pause) => {}
            }
            pause = (pause * 2).min(self.config.pause_max);
        }
    }

    fn socket(&self) -> PathBuf {
        if self.config.program.is_some() { socket::current(&self.config.socket) } else { self.config.socket.clone() }
    }

    fn publish(&self, plane: Option<Arc<Plane>>, reason: String, cannot_start: bool) {
        let restarts = self.starts.saturating_sub(1);
        let ended = plane.is_none() && self.has_ended();
        let program = self.choice.to_message().filter(|_| self.config.program.is_some());
        let embeds_spdk = plane.as_ref().map_or(self.status.borrow().embeds_spdk, |plane| plane.spdk.is_some());
        self.status.send_replace(PlaneStatus { plane, reason, cannot_start, ended, restarts, program, embeds_spdk });
    }

    /// Returns whether no data-plane process is left. An externally managed process counts as exited only if this
    /// supervisor has connected to it before.
    fn has_ended(&self) -> bool {
        let last_ended = self.last.map(|process| !process.is_alive());
        match self.config.program {
            Some(_) => last_ended.unwrap_or(true) && process::read_pid_file(&self.config.runtime_dir).is_none(),
            None => last_ended.unwrap_or(false),
        }
    }

    /// Runs one process from start to exit, and returns the reason for the exit.
    async fn run_process(&mut self) -> String {
        self.choice.want(&self.config.image.borrow_and_update());
        let plane = match self.bring_up().await {
            Ok(plane) => Arc::new(plane),
            // The process runs no image, so it does not count against one.
            Err(error @ SuperviseError::Unsupported { .. }) => return error.to_string(),
            Err(error) => {
                let reason = self.count_exit(error.to_string()).await;
                // Kill the process if it runs the wrong image. Otherwise, a process that fails to initialize would be
                // adopted again on every retry and never replaced.
                if let Some(process) =
                    self.last.filter(|last| images::image_of(&self.config.images, last) != self.choice.next())
                {
                    self.kill(&process).await;
                }
                return reason;
            }
        };
        self.choice.running = images::image_of(&self.config.images, &plane.process);
        self.choice.ignores_images = !plane.can(Capability::EngineImages);
        tracing::info!(instance = %plane.instance, version = %plane.version, pid = plane.process.pid, "the data plane is up");
        let mut wanted = self.config.image.clone();
        while self.config.program.is_none() || self.choice.next() == self.choice.running {
            self.publish(Some(plane.clone()), String::new(), false);
            let is_on_trial = self.choice.is_on_trial();
            let trial = async {
                sleep(TRIAL).await;
                plane.client.request_within(method::spdk_get_version, &(), 6 * TRIAL).await
            };
            tokio::select! {
                reason = self.watch(&plane) => return self.count_exit(reason).await,
                Ok(_) = trial, if is_on_trial => {
                    self.choice.prove();
                    self.choice.keep(&self.config.runtime_dir).await;
                }
                Ok(()) = wanted.changed() => self.choice.want(&wanted.borrow_and_update()),
            }
        }
        // A graceful shutdown would close disks under in-flight commands, and hosts would see errors. A kill only
        // pauses I/O (ADR 23).
        self.kill(&plane.process).await;
        format!("pid {} was stopped to switch to another image", plane.process.pid)
    }

    /// Counts the exit of a process against its image.
    async fn count_exit(&mut self, reason: String) -> String {
        if self.choice.ended(&reason) {
            self.choice.keep(&self.config.runtime_dir).await;
        }
        reason
    }

    async fn bring_up(&mut self) -> Result<Plane, SuperviseError> {
        let (client, process) = match self.find().await {
            Some(found) => found,
            None => {
                self.check_previous_exited()?;
                self.start_process().await?
            }
        };
        self.last = Some(process);
        // Count an adopted process as the first start, so that the next start is reported as a restart.
        self.starts = self.starts.max(1);
        let plane = self.initialize(client, process).await?;
        if plane.is_version_0_1() {
            return Err(SuperviseError::VersionTooOld { pid: process.pid });
        }
        Ok(plane)
    }

    /// Finds a running data plane. One that runs but does not respond is killed.
    async fn find(&self) -> Option<(Client, ProcessId)> {
        if let Some(found) = connect(&self.socket()).await {
            if self.config.program.is_none() {
                return Some(found);
            }
            if let Err(error) = process::write_pid_file(&self.config.runtime_dir, &found.1) {
                tracing::warn!(%error, "cannot write the pid file");
            }
            return Some(found);
        }
        let process = process::read_pid_file(&self.config.runtime_dir).filter(|_| self.config.program.is_some())?;
        if let Ok(found) = self.wait_for_socket(&process).await {
            return Some(found);
        }
        self.kill(&process).await;
        None
    }

    /// Fails if a previous process is still alive. One that is stuck in disk I/O does not exit immediately, and its
    /// writes may still land.
    fn check_previous_exited(&self) -> Result<(), SuperviseError> {
        let known = self.last.into_iter().chain(process::read_pid_file(&self.config.runtime_dir));
        match known.into_iter().find(ProcessId::is_alive) {
            Some(process) if self.config.program.is_some() => Err(SuperviseError::StillAlive { pid: process.pid }),
            _ => Ok(()),
        }
    }

    async fn start_process(&mut self) -> Result<(Client, ProcessId), SuperviseError> {
        let Supervision { program, args, runtime_dir, socket, .. } = &self.config;
        let not_running = || SuperviseError::NotRunning { socket: socket.clone() };
        let program = program.as_ref().ok_or_else(not_running)?;
        let program = &match self.choice.next() {
            "" => program.clone(),
            image => images::program(&self.config.images, image),
        };
        let configured = socket.clone();
        let directory = runtime_dir.clone();
        if let Ok(Err(error)) = blocking(move || socket::choose(&configured, &directory)).await {
            tracing::warn!(%error, "cannot prepare the socket of the data plane");
        }
        let chosen = self.socket();
        let replace = |arg: &String| if Path::new(arg) == socket { chosen.display().to_string() } else { arg.clone() };
        let args: Vec<_> = args.iter().map(replace).collect();
        let (child, process) = process::spawn(runtime_dir, program, &args, chosen == *socket)
            .map_err(|source| SuperviseError::Spawn { program: program.clone(), source })?;
        self.child = Some(child);
        self.starts += 1;
        let found = self.wait_for_socket(&process).await;
        if found.is_err() {
            self.kill(&process).await;
        }
        found
    }

    async fn wait_for_socket(&self, process: &ProcessId) -> Result<(Client, ProcessId), SuperviseError> {
        let end = Instant::now() + self.config.start_deadline;
        loop {
            if let Some((client, peer)) = connect(&self.socket()).await
                && peer == *process
            {
                return Ok((client, peer));
            }
            if !process.is_alive() {
                let log = process::log_tail(&self.config.runtime_dir);
                return Err(SuperviseError::Ended { pid: process.pid, log });
            }
            if Instant::now() >= end {
                let after = self.config.start_deadline;
                return Err(SuperviseError::Silent { socket: self.socket(), after });
            }
            sleep(POLL).await;
        }
    }

    /// Initializes the data plane, queries its capabilities, and creates its transport.
    async fn initialize(&self, client: Client, process: ProcessId) -> Result<Plane, SuperviseError> {
        let setup = async {
            if !client.request(method::rpc_get_methods, &None).await?.contains(method::addax_get_info.name) {
                return Ok(None);
            }
            let current = client.request(method::rpc_get_methods, &Some(GetMethods { current: true })).await?;
            if current.contains(method::framework_start_init.name) {
                client.set_own_options().await?;
                client.framework_start_init().await?;
            }
            client.request(method::framework_wait_init, &()).await?;
            client.ensure_tcp_transport().await?;
            let info = client.request(method::addax_get_info, &()).await?;
            let mut plane = Plane {
                client,
                socket: self.socket(),
                instance: info.engine_incarnation,
                version: format!("{} {}", info.data_plane.name, info.version),
                process,
                capabilities: info.data_plane.capabilities,
                spdk: None,
                runtime_dir: self.config.runtime_dir.clone(),
                is_embedded_spdk: false,
                lent: KeysInUse::default(),
            };
            if info.data_plane.embeds_spdk {
                plane.spdk = Some(Arc::new(connect_embedded_spdk(&plane).await?));
            }
            plane.sweep_keys().await;
            Ok(Some(plane))
        };
        match timeout(self.config.start_deadline, setup).await {
            Ok(Ok(Some(plane))) => Ok(plane),
            Ok(Ok(None)) => Err(SuperviseError::Unsupported { socket: self.socket(), pid: process.pid }),
            Ok(Err(RpcError::Disconnected { .. })) if process.wait_gone(Duration::from_secs(1)).await => {
                let log = process::log_tail(&self.config.runtime_dir);
                Err(SuperviseError::Ended { pid: process.pid, log })
            }
            Ok(Err(error)) => {
                self.kill_if_hung(&process, &error).await;
                Err(SuperviseError::Rpc(error))
            }
            Err(_) => {
                self.kill(&process).await;
                let after = self.config.start_deadline;
                Err(SuperviseError::Silent { socket: self.socket(), after })
            }
        }
    }

    async fn kill_if_hung(&self, process: &ProcessId, error: &RpcError) {
        if matches!(error, RpcError::Timeout { .. }) {
            self.kill(process).await;
        }
    }

    async fn kill(&self, process: &ProcessId) {
        if self.config.program.is_none() {
            return;
        }
        process.signal(Signal::SIGKILL);
        if !process.wait_gone(EXIT_DEADLINE).await {
            tracing::error!(pid = process.pid, "the data plane has not exited after SIGKILL; check for a hung disk");
        }
    }

    /// Returns when the data plane exits, or is killed because it hangs.
    async fn watch(&mut self, plane: &Plane) -> String {
        let config = Supervision { socket: plane.socket.clone(), ..self.config.clone() };
        let hang = tokio::select! {
            () = plane.client.closed() => None,
            () = plane.host_target().client.closed() => None,
            hang = ping::until_hung(&config, plane.process.pid) => Some(hang),
        };
        let Some(hang) = hang else { return self.ended(plane).await };
        self.kill(&plane.process).await;
        format!("pid {} {hang}", plane.process.pid)
    }

    async fn ended(&mut self, plane: &Plane) -> String {
        // The socket closes a moment before the process is gone.
        plane.process.wait_gone(Duration::from_secs(1)).await;
        let pid = plane.process.pid;
        match self.child.as_mut().and_then(|child| child.try_wait().ok().flatten()) {
            Some(status) => format!("pid {pid} ended: {status}"),
            None if plane.process.is_alive() => format!("pid {pid} closed its socket"),
            None => format!("pid {pid} ended"),
        }
    }
}

/// Connects to the SPDK inside `addax-spdk`, and creates its TCP transport.
async fn connect_embedded_spdk(plane: &Plane) -> Result<Plane, RpcError> {
    let socket = engine_rpc::spdk_socket(&plane.socket);
    let client = Client::connect(&socket).await?;
    client.ensure_host_transport(Transport::Tcp).await?;
    let spdk = Plane { client, socket, is_embedded_spdk: true, capabilities: Vec::new(), ..plane.clone() };
    spdk.sweep_keys().await;
    Ok(spdk)
}

/// Connects to the socket and identifies the process that listens on it.
async fn connect(socket: &std::path::Path) -> Option<(Client, ProcessId)> {
    let stream = timeout(crate::rpc::CONNECT_DEADLINE, UnixStream::connect(socket)).await.ok()?.ok()?;
    let pid = stream.peer_cred().ok()?.pid()?;
    Some((Client::over(stream), ProcessId::of(pid)?))
}

#[cfg(test)]
pub(crate) mod tests;
