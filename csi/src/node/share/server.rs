//! The thread that serves one share on this node: it attaches and stages the volume, runs the NFS server, checks both,
//! and cleans up.
//!
//! *Invariants.*
//! - The node writes its ticket only after it has removed any earlier mount of the volume. Pages that it cached before
//!   another node served the share can therefore never reach the volume.
//! - The NFS server is killed before the volume is unmounted, so clients retry instead of receiving errors.
//! - Clients can reach every inode of the volume, so neither this thread nor the NFS server keeps a file there. See
//!   [`super::recovery`].
//!
//! *Failures.* A failed or unresponsive NFS server is restarted in place. Any other failure ends the thread, and another
//! node takes over. I/O can block indefinitely, so each phase has a deadline that [`Server::phase`] enforces from outside
//! the thread.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::{JoinHandle, ScopedJoinHandle};
use std::time::{Duration, Instant};

use addax_api::access::Frontend;
use addax_api::contents::ContentsVersion;
use addax_api::share_manager::{SERVICE_PORTS, ShareClient};
use addax_api::{ResourceExt, ShareManager, ShareManagerSpec, Volume, VolumeAttachment};
use addax_host::capability::{FileSystem, VolumeAccess};
use addax_host::format_marker::{self, Event};
use addax_host::freeze::Freezer;
use addax_host::record;
use addax_host::steps::{Passphrases, Stage};
use nix::libc::{O_EXCL, O_TMPFILE};
use serde_json::json;
use tokio::runtime::Handle;
use tonic::{Code, Status};
use zeroize::Zeroizing;

use super::ganesha::{Export, Ganesha, Probe};
use super::plan::{self, Phase, Report};
use super::recovery::{self, Records, Served};
use super::{Context, acl};
use crate::controller::tickets::{self, PublishMode};
use crate::error::to_status;
use crate::objects::Backoff;
use crate::{Map, Result};

/// No other ticket has this mode, because nodes cannot share a writable file system directly.
const MODE: PublishMode = PublishMode { block: false, read_only: false, shared: true, follows: false, tls: false };
/// Time limit of a start and of an expansion. A running file system check extends that of a start.
const START_TIMEOUT: Duration = Duration::from_secs(1800);
/// Time limit of a health check. It outlasts a freeze for a snapshot and a restart of the data plane.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);
/// Interval at which a stalled server disconnects its clients. It is well below the grace period.
const STALL_INTERVAL: Duration = Duration::from_secs(9);
/// Delay of the health check after which the NFS server is probed, and the time limit of that probe. A server whose threads
/// all wait for the volume reads no lease renewals, but still expires leases. Linux renews a lease after two thirds of its
/// 20 seconds, so the server must be killed within the remaining third.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which changed recovery records are copied to the volume.
const SAVE_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which the volume's size is checked.
const EXPAND_INTERVAL: Duration = Duration::from_secs(8);
/// The share moves to another node if its NFS server fails twice within this time.
const RESTART_WINDOW: Duration = Duration::from_secs(30);

struct ServerState {
    phase: Phase,
    deadline: Instant,
    clients: BTreeMap<String, ShareClient>,
    process: Weak<Ganesha>,
}

impl ServerState {
    fn is_active(&self) -> bool {
        matches!(self.phase, Phase::Starting | Phase::Running(_))
    }

    fn stop(&mut self) {
        self.process.upgrade().inspect(|process| process.kill());
        if self.is_active() {
            self.phase = Phase::Stopping;
            self.deadline = Instant::now() + STOP_TIMEOUT;
        }
    }
}

fn lock(state: &Mutex<ServerState>) -> MutexGuard<'_, ServerState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Handle of the thread. Its methods never wait for I/O.
pub struct Server {
    state: Arc<Mutex<ServerState>>,
    thread: JoinHandle<()>,
}

impl Server {
    /// Starts the thread. Without a `share`, it only cleans up.
    pub(super) fn start(context: Arc<Context>, volume: &str, share: Option<ShareManager>) -> io::Result<Self> {
        let clients = share.as_ref().map(|share| share.spec.clients.clone()).unwrap_or_default();
        let deadline = Instant::now() + START_TIMEOUT;
        let state =
            Arc::new(Mutex::new(ServerState { phase: Phase::Starting, deadline, clients, process: Weak::new() }));
        let directory = context.steps.state.join(volume);
        let worker =
            Worker { context, volume: volume.to_owned(), directory, state: state.clone(), runtime: Handle::current() };
        Ok(Self { state, thread: std::thread::Builder::new().name("share".into()).spawn(move || worker.run(share))? })
    }

    /// Returns the current phase. A server that has missed its deadline is stopped and reported as failed.
    pub fn phase(&self) -> Phase {
        let mut state = lock(&self.state);
        if matches!(state.phase, Phase::Starting) && addax_host::linux::is_long_command_running() {
            state.deadline = state.deadline.max(Instant::now() + STALL_TIMEOUT);
        }
        if state.deadline < Instant::now() && !matches!(state.phase, Phase::Stopped | Phase::Failed(_)) {
            state.stop();
            state.phase =
                Phase::Failed("I/O to the volume did not complete in time; check the volume's conditions".into());
        }
        state.phase.clone()
    }

    pub fn set_clients(&self, clients: &BTreeMap<String, ShareClient>) {
        let mut state = lock(&self.state);
        if state.clients != *clients {
            state.clients.clone_from(clients);
            self.thread.thread().unpark();
        }
    }

    pub fn stop(&self) {
        lock(&self.state).stop();
        self.thread.thread().unpark();
    }

    pub fn has_exited(&self) -> bool {
        self.thread.is_finished()
    }
}

struct Worker {
    context: Arc<Context>,
    volume: String,
    directory: PathBuf,
    state: Arc<Mutex<ServerState>>,
    runtime: Handle,
}

impl Worker {
    fn root(&self) -> PathBuf {
        self.directory.join("root")
    }

    fn recovery(&self) -> PathBuf {
        self.directory.join("recovery")
    }

    fn run(&self, share: Option<ShareManager>) {
        let served = share.filter(plan::is_wanted).map_or(Ok(()), |share| self.serve(&share));
        // A requested stop interrupts the server with an error, which is not a failure.
        let served = if lock(&self.state).is_active() { served } else { Ok(()) };
        lock(&self.state).stop();
        let cleaned = self.clean_up();
        let withdrawn = self.runtime.block_on(self.detach());
        let message = served.and(cleaned).and(withdrawn).err().map(|error| {
            tracing::warn!(volume = self.volume, "the share server failed: {}", error.message());
            format!("the share server on node {} failed: {}", self.context.node, error.message())
        });
        let mut state = lock(&self.state);
        if state.phase == Phase::Stopping {
            state.phase = message.map_or(Phase::Stopped, Phase::Failed);
        }
    }

    /// Reports progress and sets the next deadline. Fails if the server must stop.
    fn advance(&self, phase: Phase, limit: Duration) -> Result<()> {
        let mut state = lock(&self.state);
        if !state.is_active() {
            return Err(Status::cancelled("the share server was stopped"));
        }
        state.phase = phase;
        state.deadline = Instant::now() + limit;
        Ok(())
    }

    fn serve(&self, share: &ShareManager) -> Result<()> {
        if let Some(why) = share.removed_floating_address() {
            return Err(Status::failed_precondition(why));
        }
        let spec = &share.spec;
        let invalid = |_| Status::invalid_argument(format!("spec.address {:?} is not an IP address", spec.address));
        let address = spec.address.parse::<IpAddr>().map_err(invalid)?;
        let stage = self.stage_request(spec)?;
        self.clean_up()?;
        self.runtime.block_on(self.attach())?;
        let volume = self.runtime.block_on(self.context.objects.get::<Volume>(&self.volume))?;
        let generation = ContentsVersion::of(&volume).generation;
        // Staging tolerates a failed expansion, so only `expand` may report a size.
        let mut size = 0;
        self.context.steps.stage(&self.volume, &stage).map_err(to_status)?;
        let mounted = self.context.steps.host.mounted(&self.root())?;
        if mounted.is_some_and(|root| root.file_system == Some(FileSystem::Btrfs)) {
            return Err(Status::failed_precondition(format!(
                "volume {} holds btrfs, which cannot be shared; copy its files to a volume with ext4 or xfs",
                self.volume
            )));
        }
        let scan_id = format!("{}/{generation}", share.uid().unwrap_or_default());
        acl::require_none(&self.root(), &scan_id, || self.advance(Phase::Starting, START_TIMEOUT))?;
        let served = Served::identify(&self.root(), volume.uuid(), generation).map_err(recovery_error)?;
        let id = served.export_id;
        let mut records = Records::load(&self.root(), self.recovery(), &served).map_err(recovery_error)?;
        let mut failed_at = None::<Instant>;
        loop {
            self.advance(Phase::Starting, STALL_TIMEOUT)?;
            let listen = free_port(address, spec.port)?;
            let error = self.export(id, listen, &mut size, &mut records)?;
            self.advance(Phase::Starting, STALL_TIMEOUT)?;
            if failed_at.replace(Instant::now()).is_some_and(|at| at.elapsed() < RESTART_WINDOW) {
                return Err(error.into());
            }
            tracing::warn!(volume = self.volume, %error, "restarting the NFS server");
        }
    }

    /// Runs one NFS server process until it fails, and returns that failure. An `Err` is one that a restart cannot fix.
    fn export(&self, id: u16, listen: SocketAddr, size: &mut i64, records: &mut Records) -> Result<io::Error> {
        let clients = lock(&self.state).clients.clone();
        let own = (self.context.node.as_str(), masquerade_addresses()?);
        let mut export =
            Export { volume: &self.volume, id, root: self.root(), recovery: self.recovery(), listen, clients, own };
        recovery::prepare_start(&self.recovery()).map_err(recovery_error)?;
        let process = Arc::new(Ganesha::spawn(&self.directory, &export)?);
        lock(&self.state).process = Arc::downgrade(&process);
        process.wait_until_ready()?;
        process.restrict(&export)?;
        tracing::info!(volume = self.volume, %listen, "serving the share");
        // The checks can wait for seconds, so the records have their own thread.
        std::thread::scope(|scope| {
            let (stop, stopped) = sync_channel::<()>(0);
            let save = move || {
                while stopped.recv_timeout(SAVE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    records.save()?;
                }
                records.save()
            };
            let saver = std::thread::Builder::new().name("share-records".into()).spawn_scoped(scope, save)?;
            let (progress, progressed) = sync_channel::<()>(1);
            let watched = &*process;
            let watch = move || self.watch_stalls(watched, listen, &progressed);
            std::thread::Builder::new().name("share-stall".into()).spawn_scoped(scope, watch)?;
            let failure = self.supervise(&process, &mut export, size, &saver, progress);
            process.kill();
            drop(stop);
            let saved = saver.join().unwrap_or_else(|_| Err(io::Error::other("the thread panicked")));
            failure.and_then(|failure| saved.map(|()| failure).map_err(recovery_error))
        })
    }

    /// Protects the clients while the health check reports no progress. Returns when the health checks have ended.
    fn watch_stalls(&self, process: &Ganesha, listen: SocketAddr, progressed: &Receiver<()>) {
        let mut handled_at = Instant::now();
        let mut is_killed = false;
        loop {
            match progressed.recv_timeout(PROBE_INTERVAL) {
                Err(RecvTimeoutError::Disconnected) => return,
                Ok(()) => handled_at = Instant::now(),
                Err(RecvTimeoutError::Timeout) if !is_killed && !Probe::is_responsive(listen, PROBE_INTERVAL) => {
                    tracing::warn!(volume = self.volume, "killing the NFS server, because it does not respond");
                    process.kill();
                    is_killed = true;
                }
                Err(RecvTimeoutError::Timeout) => {}
            }
            if handled_at.elapsed() >= STALL_INTERVAL {
                handled_at = Instant::now();
                // A node without the API server cannot tell whether it is fenced, so it must not keep the
                // clients of a successor.
                process.disconnect_clients();
            }
        }
    }

    /// Checks the volume and the process until one of them fails. The result is that of [`Self::export`].
    fn supervise(
        &self,
        process: &Ganesha,
        export: &mut Export<'_>,
        size: &mut i64,
        saver: &ScopedJoinHandle<'_, io::Result<()>>,
        progress: SyncSender<()>,
    ) -> Result<io::Error> {
        let listen = export.listen;
        let mut size_checked_at = Instant::now();
        let mut message = String::new();
        let mut probe = Probe::new(listen);
        loop {
            check_volume(&self.root())?;
            let _ = progress.try_send(());
            let is_size_check_due = size_checked_at.elapsed() >= EXPAND_INTERVAL;
            if is_size_check_due {
                size_checked_at = Instant::now();
            }
            if saver.is_finished() {
                return Ok(io::Error::other("the recovery records are no longer saved"));
            }
            let clients = lock(&self.state).clients.clone();
            let is_changed = clients != export.clients;
            export.clients = clients;
            if let Err(error) =
                process.check(&mut probe).and_then(|()| if is_changed { process.reload(export) } else { Ok(()) })
            {
                return Ok(error);
            }
            let clients = export.clients.keys().cloned().collect();
            let phase = Phase::Running(Report { port: listen.port(), clients, size: *size, message: message.clone() });
            if is_size_check_due {
                self.advance(phase.clone(), START_TIMEOUT)?;
                let failure = self.expand(size).err();
                message =
                    failure.map(|error| format!("the share was not expanded: {}", error.message())).unwrap_or_default();
            }
            self.advance(phase, STALL_TIMEOUT)?;
            std::thread::park_timeout(CHECK_INTERVAL);
        }
    }

    fn expand(&self, size: &mut i64) -> Result<()> {
        // An unavailable API server must not delay the health checks.
        let request =
            async { tokio::time::timeout(CHECK_INTERVAL, self.context.objects.get::<Volume>(&self.volume)).await };
        let config = self.runtime.block_on(request).ok().and_then(|found| found.ok()?.status?.config);
        if let Some(config) = config.filter(|config| config.size > *size) {
            self.context.steps.expand(&self.volume, &self.root(), 0).map_err(to_status)?;
            *size = config.size;
        }
        Ok(())
    }

    fn stage_request(&self, spec: &ShareManagerSpec) -> Result<Stage> {
        // NFS-Ganesha does not sync the directory and attribute changes that it acknowledges. On XFS, staging extends
        // dirsync to the latter. On ext4, the preloaded library syncs them.
        let flags = ["dirsync", "nodev", "nosuid"].map(str::to_owned).to_vec();
        let file_system = FileSystem::named(&spec.fs_type);
        let how = VolumeAccess { file_system, flags, shared: true, ..VolumeAccess::default() };
        let options = Some(spec.mkfs_options.join(" ")).filter(|options| !options.is_empty());
        let context =
            options.map(|options| (crate::parameters::MKFS_OPTIONS.to_owned(), options)).into_iter().collect();
        let mut stage = crate::node::parse_stage(self.root(), how, &context, &Map::new())?;
        if spec.encrypted {
            let file = self.context.passphrase_file(&self.volume).path;
            let secrets =
                fs::read(&file).ok().and_then(|text| serde_json::from_slice::<Map>(&Zeroizing::new(text)).ok());
            let invalid =
                || Status::failed_precondition(format!("{} is missing or is not a JSON object", file.display()));
            stage.passphrases = Some(Passphrases::of(&secrets.ok_or_else(invalid)?).map_err(to_status)?);
        }
        Ok(stage)
    }

    /// Moves the volume to this node, which raises its epoch and fences the previous server.
    async fn attach(&self) -> Result<()> {
        let Context { objects, node, steps, .. } = &*self.context;
        let name = self.volume.as_str();
        let volume = objects.get::<Volume>(name).await?;
        if volume.is_being_erased() || volume.is_deletion_confirmed() {
            return Err(Status::failed_precondition(format!("volume {name} is being deleted")));
        }
        let keeps_rdma = volume.spec.frontend == Frontend::Rdma && steps.can.frontend == Frontend::Nvmf;
        let attachment = objects.find::<VolumeAttachment>(name).await?;
        // The ticket of another user makes the attachment fail below, and that user still needs its frontend.
        let is_foreign = attachment.as_ref().and_then(tickets::foreign).is_some();
        if volume.spec.frontend != steps.can.frontend && !keeps_rdma && !is_foreign {
            objects.patch::<Volume>(name, json!({"spec": {"frontend": steps.can.frontend}})).await?;
        }
        let is_held = attachment.as_ref().is_some_and(tickets::is_held_by_driver);
        format_marker::record(&objects.0, name, if is_held { Event::Held } else { Event::Attach })
            .await
            .map_err(to_status)?;
        self.update_tickets(Some(&volume)).await?;
        let timeout = Backoff::new();
        loop {
            self.advance(Phase::Starting, START_TIMEOUT)?;
            let mut status = objects.get::<VolumeAttachment>(name).await?.status.unwrap_or_default();
            let ticket = status.tickets.remove(&tickets::ticket_name(node)).unwrap_or_default();
            if ticket.satisfied {
                return Ok(());
            }
            timeout.pause(format!("volume {name} is not attached yet: {}", ticket.message)).await?;
        }
    }

    /// Removes this node's ticket. It retries, because no successor does so for a share without clients.
    async fn detach(&self) -> Result<()> {
        let objects = &self.context.objects;
        if let Ok(attachment) = objects.get::<VolumeAttachment>(&self.volume).await
            && tickets::is_held_by_driver(&attachment)
        {
            format_marker::before_detach(&objects.0, &self.volume).await;
        }
        let timeout = Backoff::of(START_TIMEOUT);
        while let Err(error) = self.update_tickets(None).await {
            timeout.pause(error.message()).await?;
        }
        Ok(())
    }

    /// Adds this node's ticket for the volume, or removes it if `wanted` is `None`. The elected node also removes its predecessor's.
    async fn update_tickets(&self, wanted: Option<&Volume>) -> Result<()> {
        let Context { objects, node, .. } = &*self.context;
        let name = self.volume.as_str();
        let timeout = Backoff::new();
        loop {
            // The attachment is read first. If another node is elected after the check below, either its ticket makes
            // the patch fail, or it replaces this node's ticket afterwards.
            let Some(attachment) = objects.find::<VolumeAttachment>(name).await? else { return Ok(()) };
            let status = objects.find::<ShareManager>(name).await?.and_then(|share| share.status);
            let is_elected = status.is_some_and(|status| status.node_id == *node);
            let obsolete = tickets::nodes(&attachment)
                .into_iter()
                .find(|(holder, mode)| *mode == MODE && if holder == node { wanted.is_none() } else { is_elected });
            let patch = match (obsolete, wanted) {
                (Some((holder, _)), _) => tickets::unpublish(&attachment, &holder, &BTreeSet::new()),
                (None, Some(volume)) if is_elected => {
                    tickets::publish(&attachment, volume.uuid(), node, MODE, self.context.steps.can, &BTreeSet::new())?
                }
                (None, Some(_)) => return Err(Status::cancelled("another node has taken over the share")),
                (None, None) => None,
            };
            let Some(patch) = patch else { return Ok(()) };
            match objects.patch::<VolumeAttachment>(name, patch).await {
                Err(error) if error.code() != Code::Aborted => return Err(error),
                _ => timeout.pause(format!("the tickets of volume {name} keep changing")).await?,
            }
        }
    }

    fn clean_up(&self) -> Result<()> {
        let steps = &self.context.steps;
        if record::file(&steps.state, &self.volume).exists() {
            // The lock lets a freeze finish. A client on this node may hold it while it waits for a server, so the
            // cleanup continues after a timeout.
            let _guard = self.runtime.block_on(self.context.locks.take(&[&self.volume]));
            steps.thaw(&self.volume).map_err(to_status)?;
            steps.unstage(&self.volume, &self.root()).map_err(to_status)?;
        }
        if steps.host.mounted(&self.recovery())?.is_none() {
            match fs::remove_dir_all(self.recovery()) {
                // Records that remained from an earlier start would let expired clients reclaim locks.
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(recovery_error(error)),
                _ => {}
            }
        }
        // This removal is not recursive, so it cannot delete data from a volume that is still mounted.
        for entry in fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            let _ = fs::remove_file(entry.path()).or_else(|_| fs::remove_dir(entry.path()));
        }
        let _ = fs::remove_dir(&self.directory);
        Ok(())
    }
}

fn recovery_error(error: io::Error) -> Status {
    Status::internal(format!("cannot update the recovery records of the NFS server: {error}"))
}

/// Returns the first IPv4 address of each interface. When kube-proxy masquerades a connection of this node to itself, Linux
/// uses one of these as its source, which need not be the node's address in Kubernetes. No other machine can use them.
fn masquerade_addresses() -> io::Result<Vec<String>> {
    let mut first = BTreeMap::new();
    for entry in nix::ifaddrs::getifaddrs()? {
        if let Some(address) = entry.address.and_then(|address| Some(address.as_sockaddr_in()?.ip()))
            && !address.is_loopback()
        {
            first.entry(entry.interface_name).or_insert(address.to_string());
        }
    }
    Ok(first.into_values().collect())
}

/// Commits the file system's journal to the replicas, by syncing an empty file that can never get a name. A full file
/// system is healthy, because clients need the server to free space.
fn check_volume(root: &Path) -> Result<()> {
    let synced = match File::options().write(true).mode(0o000).custom_flags(O_TMPFILE | O_EXCL).open(root) {
        Err(error) if error.kind() == io::ErrorKind::StorageFull => File::open(root).and_then(|root| root.sync_all()),
        file => file.and_then(|file| file.sync_all()),
    };
    match synced {
        Err(error) if error.kind() != io::ErrorKind::StorageFull => {
            Err(Status::internal(format!("the health check cannot write to the volume: {error}")))
        }
        _ => Ok(()),
    }
}

/// Returns the wildcard address of the Service's family, with the first free port.
fn free_port(service: IpAddr, preferred: u16) -> Result<SocketAddr> {
    let any: IpAddr = if service.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let ports = [preferred].into_iter().chain(preferred..SERVICE_PORTS.end).chain(SERVICE_PORTS);
    let free = ports.map(|port| SocketAddr::new(any, port)).find(|address| TcpListener::bind(address).is_ok());
    free.ok_or_else(|| Status::resource_exhausted(format!("no TCP port in the range {SERVICE_PORTS:?} is free")))
}
