//! Protection shared by all listeners: a limit and a deadline for connections that have not completed their handshake,
//! recovery from failed accepts, and private Unix sockets.
//!
//! *Invariants.* A [`Pool`] always admits a new connection, and evicts an older one if it is full. A pool holds at most
//! a sixteenth of the process's open file limit, so that pending connections cannot take the descriptors of disks and
//! established connections.
//!
//! *Failures.* A listener whose accept fails (EMFILE, ENFILE, ENOMEM) stays open and retries after [`accept_failed`].

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::rc::Rc;

use futures::future::abortable;
use nix::sys::resource::{Resource, getrlimit};
use nix::sys::socket::{AddressFamily, Backlog, SockFlag, SockType, UnixAddr, bind, listen, socket};
use nix::sys::stat::{Mode, fchmod};

use crate::Core;
use crate::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use crate::log_limit::LogLimit;
use crate::net::Source;
use crate::socket::Watched;
use crate::timer::{TimerFn, TimerId};

/// Time in which a connection has to complete its handshake.
pub const HANDSHAKE_NS: Nanos = 10 * NANOS_PER_S;
/// Delay before the next accept after a failed one.
const ACCEPT_RETRY_NS: Nanos = 100 * NANOS_PER_MS;
/// Each pool holds at most `RLIMIT_NOFILE / DESCRIPTOR_DIVISOR` connections.
const DESCRIPTOR_DIVISOR: u64 = 16;
/// A source's share of a pool is `capacity / SHARE_DIVISOR` entries. Eviction prefers a source that exceeds it.
const SHARE_DIVISOR: usize = 8;

/// The entries of a pool, numbered in order of arrival, and the eviction policy. No I/O.
#[derive(Debug)]
struct Entries<T> {
    next: u64,
    by_age: BTreeMap<u64, (Source, T)>,
    by_source: BTreeMap<Source, BTreeSet<u64>>,
}

impl<T> Entries<T> {
    fn new() -> Self {
        Self { next: 0, by_age: BTreeMap::new(), by_source: BTreeMap::new() }
    }

    fn insert(&mut self, source: Source, value: T) -> u64 {
        self.next += 1;
        self.by_age.insert(self.next, (source, value));
        self.by_source.entry(source).or_default().insert(self.next);
        self.next
    }

    fn remove(&mut self, id: u64) -> Option<(Source, T)> {
        let (source, value) = self.by_age.remove(&id)?;
        if self.by_source.get_mut(&source).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
            self.by_source.remove(&source);
        }
        Some((source, value))
    }

    /// If the pool is full, removes the oldest entry of the source that has the most entries.
    ///
    /// If no source exceeds its share, the oldest entry of all is removed. Without this exception, a flood with one
    /// connection per address would always evict a legitimate host that opens all its queues concurrently.
    fn evict(&mut self, capacity: usize) -> Option<(Source, T)> {
        if self.by_age.len() < capacity {
            return None;
        }
        let largest = self.by_source.values().max_by_key(|ids| ids.len());
        let of_largest = largest.filter(|ids| ids.len() > capacity / SHARE_DIVISOR).and_then(BTreeSet::first);
        self.remove(*of_largest.or(self.by_age.keys().next())?)
    }
}

/// Applies the eviction policy to connections that are not in a [`Pool`], given their sources in order of arrival.
/// Returns the position of the connection that must close before another one is admitted.
pub fn choose_eviction(sources: impl Iterator<Item = Source>, capacity: usize) -> Option<usize> {
    let mut entries = Entries::new();
    for (position, source) in sources.enumerate() {
        entries.insert(source, position);
    }
    entries.evict(capacity).map(|(_, position)| position)
}

/// Pending connections of one kind, on one core.
pub struct Pool {
    /// The kind of connection, for the log.
    name: &'static str,
    capacity: usize,
    entries: RefCell<Entries<TimerFn>>,
    log: LogLimit,
}

/// A connection's entry in a [`Pool`]. Dropping it removes the entry and cancels the deadline.
pub struct Ticket {
    core: Core,
    pool: Rc<Pool>,
    id: u64,
    deadline: Option<TimerId>,
}

impl Pool {
    /// An empty pool for at most `capacity` connections.
    #[must_use]
    pub fn new(name: &'static str, capacity: usize) -> Rc<Self> {
        Rc::new(Self { name, capacity, entries: RefCell::new(Entries::new()), log: LogLimit::default() })
    }

    /// The number of connections in the pool.
    #[must_use]
    pub fn count(&self) -> usize {
        self.entries.borrow().by_age.len()
    }

    /// Adds a connection. `close` is called at most once: when the connection is evicted, or when `deadline` has
    /// passed. It must not hold a strong reference to the owner of the ticket.
    pub fn admit(self: &Rc<Self>, core: &Core, source: Source, deadline: Option<Nanos>, close: TimerFn) -> Ticket {
        // The limit is read each time because an operator can change it with prlimit(1).
        let descriptors = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft / DESCRIPTOR_DIVISOR);
        let capacity = descriptors.clamp(1, self.capacity as u64) as usize;
        for (source, close) in std::iter::from_fn(|| self.entries.borrow_mut().evict(capacity)) {
            if let Some(left_out) = self.log.allow(core.now()) {
                tracing::warn!(
                    kind = self.name,
                    ?source,
                    capacity,
                    left_out,
                    "too many pending connections; evicted one"
                );
            }
            close(core);
        }
        let id = self.entries.borrow_mut().insert(source, close);
        let pool = Rc::clone(self);
        let expire = move |core: &Core| {
            let Some((source, close)) = pool.entries.borrow_mut().remove(id) else { return };
            if let Some(left_out) = pool.log.allow(core.now()) {
                tracing::info!(kind = pool.name, ?source, left_out, "connection closed: the handshake timed out");
            }
            close(core);
        };
        let deadline = deadline.map(|deadline| core.after(deadline, Rc::new(expire)));
        Ticket { core: core.clone(), pool: Rc::clone(self), id, deadline }
    }

    /// Adds a connection for the duration of `handshake`, which owns its socket. The result is `None` if the connection
    /// was evicted or [`HANDSHAKE_NS`] has passed.
    pub fn guard<F: Future>(
        self: &Rc<Self>,
        core: &Core,
        source: Source,
        handshake: F,
    ) -> impl Future<Output = Option<F::Output>> + use<F> {
        let (handshake, handle) = abortable(handshake);
        let ticket = self.admit(core, source, Some(HANDSHAKE_NS), Rc::new(move |_| handle.abort()));
        async move {
            let _ticket = ticket;
            handshake.await.ok()
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.pool.entries.borrow_mut().remove(self.id);
        if let Some(timer) = self.deadline {
            self.core.cancel(timer);
        }
    }
}

#[derive(Default)]
struct AcceptLog(LogLimit);

/// Logs a failed accept of the listener `kind`, and returns the delay before the next attempt.
///
/// The listener has to retry by timer: the connection stays in the kernel's backlog, so no new readiness event
/// announces it, and an immediate retry would spin.
pub fn accept_failed(core: &Core, kind: &str, error: &io::Error) -> Nanos {
    if matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::ConnectionAborted) {
        return 0;
    }
    if let Some(left_out) = core.local(AcceptLog::default).0.allow(core.now()) {
        tracing::warn!(kind, %error, left_out, "cannot accept a connection; retrying");
    }
    ACCEPT_RETRY_NS
}

/// Waits for the next connection of the listener `kind`, retrying after errors. Other work of the core runs between two
/// connections.
pub async fn accept<T>(core: &Core, kind: &str, watched: &Watched, mut attempt: impl FnMut() -> io::Result<T>) -> T {
    let mut delay = 0;
    loop {
        core.sleep(delay).await;
        match watched.read(&mut attempt).await {
            Ok(accepted) => return accepted,
            Err(error) => delay = accept_failed(core, kind, &error),
        }
    }
}

/// Listens on a new non-blocking Unix socket that only its owner can connect to.
///
/// # Errors
/// Those of `bind`; `AddrInUse` if the path exists.
pub fn bind_private(path: &Path) -> io::Result<UnixListener> {
    let fd = socket(AddressFamily::Unix, SockType::Stream, SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC, None)?;
    // Linux creates the file with the mode of the unbound socket, so it never exists with a wider one.
    fchmod(&fd, Mode::S_IRUSR | Mode::S_IWUSR)?;
    bind(fd.as_raw_fd(), &UnixAddr::new(path)?)?;
    listen(&fd, Backlog::MAXCONN)?;
    Ok(fd.into())
}

/// Like [`bind_private`], but replaces a socket that a terminated process has left behind.
///
/// # Errors
/// Those of `bind`; `AddrInUse` if the path is anything else.
pub fn listen_at_path(path: &Path) -> io::Result<UnixListener> {
    let is_socket = std::fs::symlink_metadata(path).is_ok_and(|meta| meta.file_type().is_socket());
    if is_socket && UnixStream::connect(path).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused) {
        std::fs::remove_file(path)?;
    }
    bind_private(path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    const CAPACITY: usize = 64;

    /// Admits one connection per element; returns the sources that were evicted, with the positions at which they
    /// arrived.
    fn evicted(arrivals: impl Iterator<Item = i32>) -> Vec<(Source, usize)> {
        let mut entries = Entries::new();
        let mut evicted = Vec::new();
        for (position, source) in arrivals.enumerate() {
            evicted.extend(entries.evict(CAPACITY));
            entries.insert(Source::Process(source), position);
            assert!(entries.by_age.len() <= CAPACITY && entries.by_source.len() <= CAPACITY);
        }
        evicted
    }

    #[test]
    fn a_flood_from_one_source_evicts_only_its_own_connections_oldest_first() {
        let expected: Vec<_> = (20..2020 - 44).map(|position| (Source::Process(2), position)).collect();
        assert_eq!(evicted([1; 20].into_iter().chain([2; 2000])), expected);
    }

    #[test]
    fn a_flood_from_many_sources_does_not_single_out_a_host_with_several_queues() {
        let evicted = evicted((100..200).chain([1; 8]).chain(200..250));
        assert!(evicted.iter().map(|(_, position)| *position).eq(0..158 - CAPACITY));
    }

    #[test]
    fn a_socket_is_created_private_and_replaces_only_a_stale_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let listener = listen_at_path(&path).unwrap();
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
        assert_eq!(listen_at_path(&path).unwrap_err().kind(), ErrorKind::AddrInUse);
        drop(listener);
        listen_at_path(&path).unwrap();
    }
}
