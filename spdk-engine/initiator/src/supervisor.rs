//! The process that answers the requests of hosts, each on a thread of its own.
//!
//! *Invariants.* A network namespace has one supervisor, and a subsystem has one open volume. The supervisor exits only
//! while it has no volume, even after a request to stop. A relay does not delay that, because the next supervisor continues it.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, BufReader, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use engine_rpc::initiator::{self, DIRECTORY, ENGINE_TIMEOUT, Identity, Request, Response, receive, send};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;

use crate::relay::Relays;
use crate::session::host_keys;
use crate::sys::Loop;
use crate::volume::Volume;

/// Time without volumes after which a temporary supervisor exits.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Default)]
struct Supervisor {
    volumes: Mutex<Vec<Arc<Volume>>>,
    relays: Relays,
    is_stopping: AtomicBool,
}

impl Supervisor {
    fn lock(&self) -> MutexGuard<'_, Vec<Arc<Volume>>> {
        let mut volumes = self.volumes.lock().unwrap_or_else(PoisonError::into_inner);
        volumes.retain(|volume| !volume.has_ended());
        volumes
    }

    fn find(&self, is_wanted: impl Fn(initiator::Volume) -> bool) -> Option<Arc<Volume>> {
        self.lock().iter().find(|volume| volume.describe().is_some_and(&is_wanted)).cloned()
    }

    fn with_path(&self, name: &str) -> Option<Arc<Volume>> {
        self.find(|volume| volume.paths.iter().any(|path| path.name == name))
    }

    fn open(&self, identity: Identity) -> io::Result<Arc<Volume>> {
        let mut volumes = self.lock();
        match volumes.iter().find(|volume| volume.identity.nqn == identity.nqn) {
            Some(volume) if volume.describe().is_none() => Err(io::Error::other("its earlier device is being removed")),
            Some(volume) if volume.identity.host == identity.host => Ok(Arc::clone(volume)),
            Some(volume) => Err(io::Error::other(format!("it is already connected as host {}", volume.identity.host))),
            None => Volume::start(identity).inspect(|volume| volumes.push(Arc::clone(volume))),
        }
    }

    fn execute(&self, request: Request) -> io::Result<Response> {
        match request {
            Request::List => {
                return Ok(Response::Volumes(self.lock().iter().filter_map(|volume| volume.describe()).collect()));
            }
            Request::HealthLog { device } => {
                let volume = self.find(|volume| volume.device.is_some_and(|own| own.name == device));
                let volume = volume.ok_or_else(|| io::Error::other(format!("{device} is not a connected volume")))?;
                return volume.refresh().map(Response::HealthLog);
            }
            Request::Connect { identity, address, keys } => {
                host_keys(&identity, &keys).map_err(io::Error::other)?;
                self.open(identity)?.connect(address, keys)?;
            }
            Request::Rekey { path, keys } => {
                if let Some(volume) = self.with_path(&path) {
                    host_keys(&volume.identity, &keys).map_err(io::Error::other)?;
                    volume.rekey(&path, keys);
                }
            }
            Request::Relay { address } => self.relays.update(address)?,
            Request::Rescan { path } => self.with_path(&path).iter().try_for_each(|volume| volume.rescan())?,
            Request::Disconnect { path } => self.with_path(&path).iter().for_each(|volume| volume.disconnect(&path)),
        }
        Ok(Response::Done)
    }

    fn answer(&self, client: &UnixStream) -> io::Result<()> {
        client.set_read_timeout(Some(ENGINE_TIMEOUT))?;
        client.set_write_timeout(Some(ENGINE_TIMEOUT))?;
        let response = match receive(&mut BufReader::new(client)).and_then(|request| self.execute(request)) {
            Ok(response) => response,
            Err(error) if matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::InvalidData) => {
                Response::Unsupported(format!("the userspace initiator cannot perform the request: {error}"))
            }
            Err(error) => Response::Failed(error.to_string()),
        };
        send(client, &response)
    }

    fn follow_signals(&self) {
        while let Ok(signal) = crate::stop_signals().wait() {
            self.is_stopping.store(true, Ordering::Relaxed);
            if signal == Signal::SIGUSR1 {
                let volumes = self.lock().clone();
                for volume in volumes {
                    volume
                        .describe()
                        .into_iter()
                        .flat_map(|own| own.paths)
                        .for_each(|path| volume.disconnect(&path.name));
                }
            }
        }
    }

    /// Accepts clients. Only root can connect, so their number needs no limit.
    fn accept(self: Arc<Self>, listener: &UnixListener) {
        loop {
            let supervisor = Arc::clone(&self);
            let answer = |(client, _)| thread::Builder::new().spawn(move || supervisor.answer(&client));
            if let Err(error) = listener.accept().and_then(answer) {
                tracing::warn!(%error, "cannot accept a request");
                thread::sleep(POLL_INTERVAL);
            }
        }
    }
}

/// Serves requests until a signal arrives or, if the supervisor `is_temporary`, until it is idle.
pub fn run(is_temporary: bool) -> io::Result<()> {
    if is_temporary {
        // Signals to the command that has started this process must not reach it. A service already leads its session.
        let _ = nix::unistd::setsid();
    }
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most)?;
    let about =
        |error: io::Error| io::Error::new(error.kind(), format!("cannot use {DIRECTORY}: {error}; run as root"));
    DirBuilder::new().recursive(true).mode(0o700).create(DIRECTORY).map_err(about)?;
    // A container runtime creates the directory for all users.
    fs::set_permissions(DIRECTORY, Permissions::from_mode(0o700)).map_err(about)?;
    let socket = initiator::socket()?;
    let lock = File::create(socket.with_extension("lock")).map_err(about)?;
    lock.try_lock().map_err(|_| io::Error::other("another initiator runs in this network namespace"))?;
    let _ = fs::remove_file(&socket);
    let listener = UnixListener::bind(&socket).map_err(about)?;

    let supervisor = Arc::new(Supervisor::default());
    let accepting = Arc::clone(&supervisor);
    let signaled = Arc::clone(&supervisor);
    thread::Builder::new().spawn(Loop::remove_abandoned)?;
    thread::Builder::new().spawn(move || accepting.accept(&listener))?;
    thread::Builder::new().spawn(move || signaled.follow_signals())?;
    let mut used_at = Instant::now();
    loop {
        if supervisor.relays.update_all() {
            used_at = Instant::now();
        }
        let volumes = supervisor.lock();
        if !volumes.is_empty() {
            used_at = Instant::now();
        } else if supervisor.is_stopping.load(Ordering::Relaxed) || (is_temporary && used_at.elapsed() > IDLE_TIMEOUT) {
            // The list stays locked, so that no volume is created before the process exits.
            std::mem::forget(volumes);
            return fs::remove_file(socket);
        }
        drop(volumes);
        thread::sleep(POLL_INTERVAL);
    }
}
