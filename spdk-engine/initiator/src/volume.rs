//! One volume in the supervisor: its FUSE connection, loop device, paths and server process.
//!
//! *States.* A volume is created with its first path, gets its device after the first connection, and is closed with its
//! last path. A closed volume is never used again.
//!
//! *Invariants.* Only one server reads the FUSE connection at a time. The thread that replaces the server never waits for
//! the file or the device, and no thread holds the state's lock while it does, because only a server can end that wait.
//!
//! # Example: the server is killed
//!
//! 1. The server's socket closes, and [`Volume::supervise`] waits for the process. Its connections to the engine end.
//! 2. The supervisor still has the FUSE connection, so the kernel keeps the unanswered requests. It now queues them again.
//! 3. A new server receives the paths and the namespace, reconnects with the same host ID, and performs those requests.

use std::fs::File;
use std::io::{self, BufReader};
use std::net::{Shutdown, SocketAddr};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use engine_rpc::initiator::{self, Device, ENGINE_TIMEOUT, FILE_PREFIX, Identity, Keys, Path, receive, send};
use uuid::Uuid;

use crate::fuse::{self, Mount};
use crate::message::{Desired, Namespace, Status};
use crate::sys::Loop;

/// Pause before a server is replaced.
const RESTART_PAUSE: Duration = Duration::from_millis(100);
/// Time after which a server that accepts no message is killed, and within which a killed one must exit.
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);
const PATHS_MAX: usize = 16;

struct VolumeState {
    desired: Desired,
    status: Status,
    /// `None` once the volume is closed.
    connection: Option<File>,
    server: Option<UnixStream>,
    device: Option<(Loop, Namespace)>,
    /// Whether the last server has exited, and the device has been released.
    has_ended: bool,
}

pub struct Volume {
    pub identity: Identity,
    mount: Mount,
    state: Mutex<VolumeState>,
    changed: Condvar,
    /// Held while the device is created or resized.
    device_turn: Mutex<()>,
}

impl VolumeState {
    fn send_desired(&self) {
        if let Some(server) = &self.server
            && send(server, &self.desired).is_err()
        {
            // The replacement receives the current state.
            let _ = server.shutdown(Shutdown::Both);
        }
    }

    fn close(&mut self) {
        self.connection = None;
        self.desired.paths.clear();
        if let Some(server) = &self.server {
            let _ = server.shutdown(Shutdown::Both);
        }
    }
}

fn closed() -> io::Error {
    io::Error::other("the volume was disconnected")
}

impl Volume {
    /// Creates a volume without paths, and starts its server.
    pub fn start(identity: Identity) -> io::Result<Arc<Self>> {
        let (mount, connection) = Mount::new()?;
        let state = VolumeState {
            desired: Desired { identity: identity.clone(), paths: Vec::new(), namespace: None, refresh: 0 },
            status: Status::default(),
            connection: Some(connection),
            server: None,
            device: None,
            has_ended: false,
        };
        let volume = Arc::new(Self {
            identity,
            mount,
            state: state.into(),
            changed: Condvar::new(),
            device_turn: Mutex::new(()),
        });
        let supervised = Arc::clone(&volume);
        thread::Builder::new().name("volume".to_owned()).spawn(move || supervised.supervise())?;
        Ok(volume)
    }

    fn lock(&self) -> MutexGuard<'_, VolumeState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for a condition, and fails if the volume is closed or the engine does not respond first.
    fn wait(&self, is_met: impl Fn(&VolumeState) -> bool) -> io::Result<MutexGuard<'_, VolumeState>> {
        let is_pending = |state: &mut VolumeState| state.connection.is_some() && !is_met(state);
        let waited = self.changed.wait_timeout_while(self.lock(), ENGINE_TIMEOUT, is_pending);
        match waited.unwrap_or_else(PoisonError::into_inner) {
            (state, _) if state.connection.is_none() => Err(closed()),
            (_, timeout) if timeout.timed_out() => Err(io::Error::other("the volume's engine does not respond")),
            (state, _) => Ok(state),
        }
    }

    /// Runs one server after another until the volume is closed, and then removes the device.
    fn supervise(self: Arc<Self>) {
        let nqn = &self.identity.nqn;
        loop {
            let ended = self.run_server();
            let mut state = self.lock();
            state.server = None;
            state.status.serving = None;
            let Some(connection) = &state.connection else { break };
            if !self.mount.can_resend || fuse::resend(connection).is_err() {
                tracing::error!(nqn, %ended, "the server has ended, and the kernel cannot resend its requests; I/O fails");
                state.close();
                break;
            }
            drop(state);
            tracing::warn!(nqn, %ended, "replacing the server");
            thread::sleep(RESTART_PAUSE);
        }
        self.changed.notify_all();
        // The connection has ended, so a thread that creates or resizes the device no longer waits for it.
        let _turn = self.device_turn.lock();
        let device = self.lock().device.take();
        device.iter().for_each(|(device, _)| device.remove());
        self.lock().has_ended = true;
        self.changed.notify_all();
    }

    fn spawn_server(&self) -> io::Result<(Child, UnixStream)> {
        let (own, other) = UnixStream::pair()?;
        own.set_write_timeout(Some(SERVER_TIMEOUT))?;
        let mut state = self.lock();
        let connection = state.connection.as_ref().ok_or_else(closed)?.try_clone()?;
        state.server = Some(own.try_clone()?);
        state.send_desired();
        drop(state);
        // This path remains the running program even after an upgrade has replaced its file.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("addax-engine").args(["initiator", "--serve", &self.identity.nqn]);
        Ok((command.stdin(connection).stdout(OwnedFd::from(other)).spawn()?, own))
    }

    /// Runs a server until it has exited, and returns why.
    fn run_server(self: &Arc<Self>) -> io::Error {
        let (mut child, socket) = match self.spawn_server() {
            Ok(started) => started,
            Err(error) => return error,
        };
        let mut reader = BufReader::new(socket);
        while let Ok(status) = receive::<Status>(&mut reader) {
            let mut state = self.lock();
            let has_grown = state.device.is_some() && status.namespace != state.desired.namespace;
            state.desired.namespace = status.namespace;
            state.status = status;
            drop(state);
            self.changed.notify_all();
            if has_grown {
                let volume = Arc::clone(self);
                let grow = move || {
                    volume.update_device().inspect_err(|error| tracing::warn!(%error, "cannot expand a device"))
                };
                // After a failure, the host's next rescan repeats the expansion.
                let _ = thread::Builder::new().name("expand".to_owned()).spawn(grow);
            }
        }
        let _ = child.kill();
        child.wait().map_or_else(|error| error, |status| io::Error::other(status.to_string()))
    }

    /// Creates the device, or gives it the size of the namespace.
    fn update_device(&self) -> io::Result<()> {
        let _turn = self.device_turn.lock();
        loop {
            let state = self.wait(|state| state.desired.namespace.is_some())?;
            let namespace = state.desired.namespace.ok_or_else(closed)?;
            let known = state.device.clone();
            drop(state);
            let device = match known {
                Some((_, current)) if current == namespace => return Ok(()),
                Some((device, _)) => {
                    // The kernel would ignore a new size in the attributes if a write completed meanwhile.
                    nix::unistd::truncate(&self.mount.path(&device.file), namespace.size.cast_signed())?;
                    device.resize()?;
                    device
                }
                None => {
                    let volume = self.identity.nqn.rsplit([':', '/']).next().unwrap_or_default();
                    let name = format!("{FILE_PREFIX}{}:{}:{volume}", namespace.uuid, Uuid::new_v4().simple());
                    Loop::attach(&self.mount.path(&name), namespace.block_size)?
                }
            };
            self.lock().device = Some((device, namespace));
        }
    }

    /// Returns the state for clients, or `None` if the volume is closed.
    pub fn describe(&self) -> Option<initiator::Volume> {
        let mut state = self.lock();
        if state.connection.is_some() && state.device.as_ref().is_some_and(|(device, _)| device.is_detached()) {
            tracing::warn!(nqn = self.identity.nqn, "another program has detached the loop device");
            state.close();
        }
        state.connection.as_ref()?;
        Some(initiator::Volume {
            identity: self.identity.clone(),
            device: state
                .device
                .as_ref()
                .map(|(device, namespace)| Device { name: device.name(), uuid: namespace.uuid }),
            paths: state.desired.paths.clone(),
            serving: state.status.serving.clone(),
        })
    }

    /// Whether the volume is closed, and its server and device are gone.
    pub fn has_ended(&self) -> bool {
        self.lock().has_ended
    }

    /// Adds a path and waits until it carries the I/O, unless the volume already has that path.
    pub fn connect(&self, address: SocketAddr, keys: Keys) -> io::Result<()> {
        let name = format!("user-{}", Uuid::new_v4().simple());
        let mut state = self.lock();
        if state.desired.paths.iter().any(|path| path.address == address && path.keys == keys) {
            return Ok(());
        }
        if state.desired.paths.len() == PATHS_MAX {
            return Err(io::Error::other(format!("the volume has {PATHS_MAX} paths; disconnect it")));
        }
        state.desired.paths.push(Path { name: name.clone(), address, keys });
        state.send_desired();
        drop(state);
        let is_decided = |state: &VolumeState| {
            state.status.serving.as_ref() == Some(&name) || state.status.failures.contains_key(&name)
        };
        let result = match self.wait(is_decided).map(|state| state.status.failures.get(&name).cloned()) {
            Ok(None) if self.lock().device.is_some() => Ok(()),
            Ok(None) => self.update_device(),
            Ok(Some(failure)) => Err(io::Error::other(failure)),
            Err(error) => Err(error),
        };
        result.inspect_err(|_| self.disconnect(&name))
    }

    pub fn rekey(&self, name: &str, keys: Keys) {
        let mut state = self.lock();
        if let Some(path) = state.desired.paths.iter_mut().find(|path| path.name == name) {
            path.keys = keys;
            state.send_desired();
        }
    }

    /// Removes a path. After the last one, waits briefly until the server and the device are gone.
    pub fn disconnect(&self, name: &str) {
        let mut state = self.lock();
        state.desired.paths.retain(|path| path.name != name);
        if !state.desired.paths.is_empty() {
            return state.send_desired();
        }
        state.close();
        drop(self.changed.wait_timeout_while(state, SERVER_TIMEOUT, |state| !state.has_ended));
    }

    /// Reads the namespace and the health log from the engine, and returns the log.
    pub fn refresh(&self) -> io::Result<Vec<u8>> {
        let mut state = self.lock();
        state.desired.refresh += 1;
        let request = state.desired.refresh;
        state.send_desired();
        drop(state);
        Ok(self.wait(|state| state.status.refreshed >= request)?.status.health_log.clone())
    }

    /// Gives the device the current size of its namespace.
    pub fn rescan(&self) -> io::Result<()> {
        self.refresh().and_then(|_| self.update_device())
    }
}
