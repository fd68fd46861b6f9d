//! A test-controlled proxy between a node and the API server. It can block all traffic, or intercept a single write or
//! its response and release it after the client has timed out.
//!
//! *What it is.* [`ApiProxy`] listens on the API server's address in a node's network namespace and forwards each
//! connection on its own threads. The traffic is encrypted, so a write is recognized by its length: only writes carry a
//! whole object. The small patches that record checkpoints are therefore never intercepted. Likewise, only the response
//! to a write that was applied carries the object, so the response to a conflict is forwarded.
//!
//! *Invariants.* No data is lost. Held data is forwarded on release even if the client has disconnected, and the server
//! then gets some time to process it.
//!
//! *Failures.* If one side of a connection fails, the other side is closed. Dropping the proxy closes all connections.

use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sched::{CloneFlags, setns};

/// Maximum size of a request or response without an object.
const SMALL_MESSAGE: u64 = 1024;
/// Interval at which a waiting thread checks whether it should exit.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time that the server gets to process a request whose client has disconnected.
const LINGER: Duration = Duration::from_secs(2);

/// The part of a write to intercept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Catch {
    /// The request: the server has not seen the write yet.
    Request,
    /// The response: the server has applied the write, but the client does not know.
    Answer,
}

#[derive(Debug, Default)]
struct State {
    shut: bool,
    armed: Option<Catch>,
    caught: u64,
    releases: u64,
    ended: bool,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits while `holds` is true, or until the proxy is dropped.
    fn wait_while<'a>(&self, state: MutexGuard<'a, State>, holds: impl Fn(&State) -> bool) -> MutexGuard<'a, State> {
        let waited = self.changed.wait_while(state, |state| !state.ended && holds(state));
        waited.unwrap_or_else(PoisonError::into_inner)
    }
}

/// The proxy; see the module documentation.
#[derive(Debug)]
pub struct ApiProxy {
    shared: Arc<Shared>,
}

impl ApiProxy {
    /// Listens on `address` in the namespace `inside` and forwards to the same address in `outside`.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub fn open(address: SocketAddr, inside: &Path, outside: &Path) -> Result<Self> {
        let listener = within(inside, || TcpListener::bind(address))?.with_context(|| address.to_string())?;
        listener.set_nonblocking(true)?;
        let shared = Arc::new(Shared::default());
        let ours = shared.clone();
        let outside = outside.to_owned();
        thread::spawn(move || accept(&listener, address, &outside, &ours));
        Ok(Self { shared })
    }

    /// Blocks all traffic until [`Self::unlock`].
    pub fn shut(&self) {
        self.shared.lock().shut = true;
    }

    /// Unblocks the traffic.
    pub fn unlock(&self) {
        self.shared.lock().shut = false;
        self.shared.changed.notify_all();
    }

    /// Intercepts the next write. Later writes are forwarded.
    pub fn catch(&self, what: Catch) {
        let mut state = self.shared.lock();
        state.armed = Some(what);
        state.caught = 0;
    }

    /// Waits until a write is intercepted.
    ///
    /// # Errors
    /// The wait times out.
    pub fn wait_caught(&self, timeout: Duration) -> Result<()> {
        let until = Instant::now() + timeout;
        while self.shared.lock().caught == 0 {
            ensure!(Instant::now() < until, "no write has come through the door in {timeout:?}");
            thread::sleep(Duration::from_millis(2));
        }
        Ok(())
    }

    /// Forwards the intercepted data and stops intercepting.
    pub fn release(&self) {
        let mut state = self.shared.lock();
        state.armed = None;
        state.releases += 1;
        self.shared.changed.notify_all();
    }
}

impl Drop for ApiProxy {
    fn drop(&mut self) {
        self.shared.lock().ended = true;
        self.shared.changed.notify_all();
    }
}

/// Runs a closure on a thread in a network namespace. Sockets that it creates stay in that namespace.
///
/// # Errors
/// The namespace cannot be entered.
pub fn within<T: Send>(namespace: &Path, run: impl FnOnce() -> T + Send) -> Result<T> {
    let entered = || {
        let file = File::open(namespace).with_context(|| namespace.display().to_string())?;
        setns(file, CloneFlags::CLONE_NEWNET).context("enter a network namespace")?;
        Ok(run())
    };
    thread::scope(|scope| scope.spawn(entered).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn accept(listener: &TcpListener, address: SocketAddr, outside: &Path, shared: &Arc<Shared>) {
    while !shared.lock().ended {
        let Ok((client, _)) = listener.accept() else {
            thread::sleep(Duration::from_millis(5));
            continue;
        };
        // If the server is unavailable, the client sees its connection close.
        if let Ok(Ok(server)) = within(outside, || TcpStream::connect(address)) {
            // On failure, both connections are dropped.
            let _ = join(&client, &server, shared);
        }
    }
}

fn join(client: &TcpStream, server: &TcpStream, shared: &Arc<Shared>) -> std::io::Result<()> {
    for stream in [client, server] {
        stream.set_nonblocking(false)?;
        stream.set_read_timeout(Some(POLL_INTERVAL))?;
        stream.set_nodelay(true)?;
    }
    let pair = Arc::new(Pair::default());
    let from = client.try_clone()?;
    let to = server.try_clone()?;
    let one = pair.clone();
    let ours = shared.clone();
    thread::spawn(move || pump_requests(&one, from, &to, &ours));
    let from = server.try_clone()?;
    let to = client.try_clone()?;
    let ours = shared.clone();
    thread::spawn(move || pump_responses(&pair, from, &to, &ours));
    Ok(())
}

/// State shared by the two directions of a connection.
#[derive(Debug, Default)]
struct Pair {
    /// Bytes that the server has sent.
    answered: AtomicU64,
    /// If the current request is a write whose response is to be intercepted, the value of `answered` at its start.
    intercept_from: Mutex<Option<u64>>,
    server_ended: AtomicBool,
}

impl Pair {
    fn intercept_from(&self) -> MutexGuard<'_, Option<u64>> {
        self.intercept_from.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Waits for data and returns its length, or `None` when the connection or the proxy ends.
fn read(from: &mut TcpStream, buffer: &mut [u8], shared: &Shared) -> Option<usize> {
    loop {
        match from.read(buffer) {
            Ok(0) => return None,
            Ok(count) => return Some(count),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            Err(_) => return None,
        }
        if shared.lock().ended {
            return None;
        }
    }
}

fn pump_requests(pair: &Pair, mut client: TcpStream, mut server: &TcpStream, shared: &Shared) {
    let mut buffer = vec![0; 64 << 10];
    let mut since_answer = 0;
    let mut answered = 0;
    let mut exchange = 0;
    while let Some(count) = read(&mut client, &mut buffer, shared) {
        let now = pair.answered.load(Ordering::Acquire);
        if now != answered {
            since_answer = 0;
            answered = now;
            exchange += 1;
        }
        since_answer += count as u64;
        // The first two exchanges are the handshake, which carries certificates.
        let is_write = exchange >= 2 && since_answer > SMALL_MESSAGE;
        let mut state = shared.wait_while(shared.lock(), |state| state.shut);
        if is_write && state.armed == Some(Catch::Request) {
            state.armed = None;
            state.caught += 1;
            let releases = state.releases;
            state = shared.wait_while(state, |state| state.releases == releases);
        }
        *pair.intercept_from() = (is_write && state.armed == Some(Catch::Answer)).then_some(answered);
        drop(state);
        if server.write_all(&buffer[..count]).is_err() {
            break;
        }
    }
    let until = Instant::now() + LINGER;
    while !pair.server_ended.load(Ordering::Acquire) && Instant::now() < until && !shared.lock().ended {
        thread::sleep(Duration::from_millis(10));
    }
    let _ = server.shutdown(Shutdown::Both);
}

fn pump_responses(pair: &Pair, mut server: TcpStream, mut client: &TcpStream, shared: &Shared) {
    let mut buffer = vec![0; 64 << 10];
    while let Some(count) = read(&mut server, &mut buffer, shared) {
        let mut state = shared.wait_while(shared.lock(), |state| state.shut);
        let end = pair.answered.load(Ordering::Acquire) + count as u64;
        let is_applied = pair.intercept_from().is_some_and(|start| end - start > SMALL_MESSAGE);
        if is_applied && state.armed == Some(Catch::Answer) {
            state.armed = None;
            state.caught += 1;
            let releases = state.releases;
            state = shared.wait_while(state, |state| state.releases == releases);
        }
        drop(state);
        pair.answered.fetch_add(count as u64, Ordering::AcqRel);
        // Ignore a disconnected client, so that the server can finish the request.
        let _ = client.write_all(&buffer[..count]);
    }
    pair.server_ended.store(true, Ordering::Release);
    let _ = client.shutdown(Shutdown::Both);
}
