//! The relays, which authenticate on behalf of a kernel whose NVMe host cannot (ADR 104).
//!
//! ```text
//! /dev/nvmeXnY ─▶ kernel ─▶ 127.X.Y.Z:4 ─▶ relay ─▶ NVMe/TCP with DH-HMAC-CHAP ─▶ engine
//! ```
//!
//! A relay admits the kernel's connections (`peer`), authenticates each of them (`handshake`), and then copies their bytes.
//! Its only state is its [`Route`] file, so a new supervisor continues where a killed one has stopped.
//!
//! *Invariant.* All earlier connections of a relay are reset before the engine receives the Connect command of a new
//! association, so no buffered write can overtake its retry (host reconnection, rule 17).
//!
//! *Failures.* Any error closes both connections of a queue, and the kernel reconnects. The kernel's keep-alive timeout is the
//! deadline of an established queue.

mod handshake;
mod peer;

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use engine_rpc::initiator::Route;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::socket::{Backlog, listen, setsockopt, sockopt};

use self::peer::{Controller, Gate};
use crate::session::host_keys;

/// Time after which a relay that no controller uses is removed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of each step of the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time within which the kernel must establish all its queues. Each of its steps may take a minute.
const OWNER_TIMEOUT: Duration = Duration::from_secs(300);
const OWNER_POLL_INTERVAL: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MS: u16 = 500;
/// Number of connections that are checked together. They must leave descriptors for the established queues.
const BATCH_MAX: usize = 1024;
const QUEUES_MAX: usize = 32;
const BUFFER_BYTES: usize = 64 << 10;

/// The two connections of one NVMe queue.
struct Queue {
    kernel: TcpStream,
    engine: TcpStream,
    /// Address of the engine.
    address: SocketAddr,
    is_shut_down: AtomicBool,
}

impl Queue {
    /// Ends the threads of the queue, which then close its sockets.
    fn shut_down(&self) {
        self.is_shut_down.store(true, Ordering::Relaxed);
        let _ = self.engine.shutdown(Shutdown::Both);
        let _ = self.kernel.shutdown(Shutdown::Both);
    }

    fn set_timeouts(&self, timeout: Option<Duration>) -> io::Result<()> {
        [&self.kernel, &self.engine].into_iter().try_for_each(|stream| {
            stream.set_nodelay(true)?;
            stream.set_read_timeout(timeout)?;
            stream.set_write_timeout(timeout)
        })
    }

    /// Copies one direction until either connection ends.
    fn copy(&self, mut from: &TcpStream, mut to: &TcpStream) {
        // Writing to the pages allocates and locks them.
        let mut buffer = vec![1; BUFFER_BYTES];
        loop {
            match from.read(&mut buffer) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Ok(count) if count > 0 && to.write_all(&buffer[..count]).is_ok() => {}
                _ => return self.shut_down(),
            }
        }
    }
}

/// The relay of one kernel controller.
struct Relay {
    listener: TcpListener,
    address: SocketAddr,
    /// Oldest first.
    queues: Mutex<Vec<Weak<Queue>>>,
    /// The failure that was last logged. The kernel retries every second.
    failure: Mutex<Option<String>>,
}

impl Relay {
    fn start(address: SocketAddr) -> io::Result<Arc<Self>> {
        let listener = TcpListener::bind(address)?;
        // With `route_localnet`, a neighbor can send packets to loopback addresses.
        setsockopt(&listener, sockopt::BindToDevice, &"lo".into())?;
        listen(&listener, Backlog::MAXALLOWABLE)?;
        listener.set_nonblocking(true)?;
        let relay = Arc::new(Self { listener, address, queues: Mutex::default(), failure: Mutex::default() });
        let weak = Arc::downgrade(&relay);
        let gate = Gate::new(address);
        let accept = move || std::iter::from_fn(|| weak.upgrade()).for_each(|relay| relay.accept(&gate));
        thread::Builder::new().name("relay".to_owned()).spawn(accept)?;
        Ok(relay)
    }

    fn queues(&self) -> MutexGuard<'_, Vec<Weak<Queue>>> {
        let mut queues = self.queues.lock().unwrap_or_else(PoisonError::into_inner);
        queues.retain(|queue| queue.strong_count() > 0);
        queues
    }

    /// Waits briefly for connections, and starts a thread for each one that is admitted.
    fn accept(self: Arc<Self>, gate: &Gate) {
        if poll(&mut [PollFd::new(self.listener.as_fd(), PollFlags::POLLIN)], POLL_INTERVAL_MS) == Ok(0) {
            return;
        }
        let accepted: Vec<_> = self.listener.incoming().take(BATCH_MAX).map_while(Result::ok).collect();
        if accepted.is_empty() {
            // The listener stays readable while the process has no free descriptor.
            return thread::sleep(Duration::from_millis(POLL_INTERVAL_MS.into()));
        }
        let Some(controller) = Controller::all().remove(&self.address) else { return };
        for kernel in gate.admit(&controller, accepted).into_iter().take(QUEUES_MAX) {
            let controller = controller.clone();
            let relay = Arc::clone(&self);
            let _ = thread::Builder::new().name("relay".to_owned()).spawn(move || relay.serve(kernel, &controller));
        }
    }

    /// Relays one queue until it ends.
    fn serve(&self, kernel: TcpStream, controller: &Controller) {
        let Ok(route) = Route::load(self.address) else { return };
        let established = self.establish(kernel, controller, &route);
        let failure = established.as_ref().err().map(ToString::to_string);
        let mut logged = self.failure.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(why) = failure.as_ref().filter(|_| failure != *logged) {
            tracing::warn!(nqn = route.identity.nqn, "the relay cannot connect to {}: {why}", route.address);
        }
        *logged = failure;
        drop(logged);
        let Ok(queue) = established else { return };
        thread::scope(|scope| {
            if thread::Builder::new().spawn_scoped(scope, || queue.copy(&queue.engine, &queue.kernel)).is_ok() {
                queue.copy(&queue.kernel, &queue.engine);
            }
        });
    }

    fn establish(&self, kernel: TcpStream, controller: &Controller, route: &Route) -> io::Result<Arc<Queue>> {
        let terms = host_keys(&route.identity, &route.keys).map_err(io::Error::other)?.terms();
        let engine = TcpStream::connect_timeout(&route.address, CONNECT_TIMEOUT)?;
        // Closing the socket then discards the commands that it has not sent.
        setsockopt(&engine, sockopt::Linger, &libc::linger { l_onoff: 1, l_linger: 0 })?;
        let queue = Arc::new(Queue { kernel, engine, address: route.address, is_shut_down: false.into() });
        let mut queues = self.queues();
        if queues.len() >= QUEUES_MAX {
            // They belong to associations that the kernel has given up, and wait for an engine that does not answer.
            queues.iter().filter_map(Weak::upgrade).for_each(|queue| queue.shut_down());
            return Err(io::Error::other(format!("it has {QUEUES_MAX} connections")));
        }
        let older = queues.clone();
        queues.push(Arc::downgrade(&queue));
        drop(queues);
        queue.set_timeouts(Some(HANDSHAKE_TIMEOUT))?;
        let id = handshake::establish(&queue.kernel, &queue.engine, route.identity.host_id, terms, || close(&older))?;
        let began = Instant::now();
        while !controller.owns(id) {
            if queue.is_shut_down.load(Ordering::Relaxed) || began.elapsed() > OWNER_TIMEOUT {
                return Err(io::Error::other("the kernel has not completed its connection"));
            }
            thread::sleep(OWNER_POLL_INTERVAL);
        }
        queue.set_timeouts(None)?;
        Ok(queue)
    }
}

/// Shuts the queues down, and waits until their sockets are closed.
fn close(queues: &[Weak<Queue>]) -> io::Result<()> {
    queues.iter().filter_map(Weak::upgrade).for_each(|queue| queue.shut_down());
    let began = Instant::now();
    while queues.iter().any(|queue| queue.strong_count() > 0) {
        if began.elapsed() > HANDSHAKE_TIMEOUT {
            return Err(io::Error::other("its earlier connections do not end"));
        }
        thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// The relays of a supervisor, each with the time at which it last had a controller.
#[derive(Default)]
pub struct Relays(Mutex<BTreeMap<SocketAddr, (Option<Arc<Relay>>, Instant)>>);

impl Relays {
    /// Applies all route files, and removes those that are no longer used. Returns whether any are left.
    pub fn update_all(&self) -> bool {
        for address in Route::list() {
            // A relay that cannot start is tried again, and the host that has created its route gets the error.
            let _ = self.update(address);
        }
        let mut relays = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let controllers = if relays.is_empty() { BTreeMap::new() } else { Controller::all() };
        relays.retain(|address, (_, used_at)| {
            if controllers.contains_key(address) {
                *used_at = Instant::now();
            }
            let is_idle = used_at.elapsed() > IDLE_TIMEOUT;
            if is_idle {
                let _ = Route::file(*address).and_then(fs::remove_file);
            }
            !is_idle
        });
        !relays.is_empty()
    }

    /// Starts the relay at this address, or closes its connections to an engine that its route no longer names.
    pub fn update(&self, address: SocketAddr) -> io::Result<()> {
        let mut relays = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (relay, _) = relays.entry(address).or_insert_with(|| (None, Instant::now()));
        let route = Route::load(address)?;
        let relay = match relay {
            Some(relay) => relay,
            None => {
                let about = |error| io::Error::other(format!("the relay cannot listen at {address}: {error}"));
                relay.insert(Relay::start(address).map_err(about)?)
            }
        };
        let queues: Vec<_> = relay.queues().iter().filter_map(Weak::upgrade).collect();
        for queue in queues.iter().filter(|queue| queue.address != route.address) {
            // The kernel's socket stays open, so that a handshake can report its failure.
            let _ = queue.engine.shutdown(Shutdown::Both);
        }
        Ok(())
    }
}
