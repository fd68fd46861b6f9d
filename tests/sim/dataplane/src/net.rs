//! The network between simulated machines: byte streams that are delayed, split, stalled by partitions, and reset.
//!
//! *What it is.* [`Network`] is the whole network. [`Network::net`] returns the network interface for one machine's engine.
//! Machine `n` has the address `10.0.0.n`.
//!
//! *Invariants.* A connection delivers data in order and exactly once, or is closed. No data arrives before its delay
//! has elapsed, or while the two machines are partitioned. It arrives when the partition ends, as with TCP
//! retransmission.
//!
//! *Failures.* When a process exits, its connections are reset. A machine without power sends nothing. Its peers
//! receive a reset when it is back, unless they have timed out by then.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use addax_hugepages::Memory;
use engine_reactor::driver::Nanos;
use engine_reactor::net;
use engine_reactor::net::Piece;
use mirror_sim::Rng;

/// Maximum number of bytes in flight per direction, which models the socket buffers.
const WINDOW_BYTES: usize = 512 << 10;
/// Minimum and maximum message latency.
const LATENCY_NS: (Nanos, Nanos) = (20_000, 150_000);

/// Address of a machine.
#[must_use]
pub fn address(machine: usize, port: u16) -> SocketAddr {
    // The number of machines fits in one byte.
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, machine as u8)), port)
}

fn machine_of(address: SocketAddr) -> usize {
    match address.ip() {
        IpAddr::V4(ip) => usize::from(ip.octets()[3]),
        IpAddr::V6(_) => usize::MAX,
    }
}

#[derive(Debug)]
struct End {
    machine: usize,
    other_machine: usize,
    /// The peer's socket, or `None` once it is closed.
    other: Option<RawFd>,
    inbox: VecDeque<(Nanos, Vec<u8>)>,
    /// Bytes already consumed from the first entry of `inbox`.
    taken: usize,
    /// Total unread bytes in `inbox`.
    waiting: usize,
    /// Time at which the handshake completes.
    ready_at: Nanos,
    refused: bool,
    /// Arrival time of the end of the stream.
    ends_at: Option<Nanos>,
    /// Arrival time of a reset.
    reset_at: Option<Nanos>,
    local: SocketAddr,
    remote: SocketAddr,
}

#[derive(Debug)]
struct Listening {
    machine: usize,
    address: SocketAddr,
    queue: VecDeque<(Nanos, RawFd)>,
}

#[derive(Debug)]
struct Inner {
    now: Nanos,
    rng: Rng,
    next_fd: RawFd,
    ends: BTreeMap<RawFd, End>,
    listeners: BTreeMap<RawFd, Listening>,
    /// Pairs of partitioned machines, lower number first.
    cuts: BTreeSet<(usize, usize)>,
    powered_off: BTreeSet<usize>,
}

/// Every reactor polls the clock and all of its sockets in each step, so most of these polls must not need the lock.
#[derive(Debug)]
struct Shared {
    inner: Mutex<Inner>,
    now: AtomicU64,
    /// The [`bit`]s whose sockets had nothing in flight when the clock last advanced. Later data has not arrived yet.
    silent: AtomicU64,
}

/// The simulated network. Clones share their state.
#[derive(Debug, Clone)]
pub struct Network(Arc<Shared>);

fn bit(fd: RawFd) -> u64 {
    1 << (fd & 63)
}

fn pair(a: usize, b: usize) -> (usize, usize) {
    (a.min(b), a.max(b))
}

impl Inner {
    fn latency(&mut self) -> Nanos {
        self.rng.range(LATENCY_NS.0, LATENCY_NS.1)
    }

    fn joined(&self, end: &End) -> bool {
        !self.cuts.contains(&pair(end.machine, end.other_machine))
    }

    fn has_arrived(&self, end: &End, at: Option<Nanos>) -> bool {
        at.is_some_and(|at| at <= self.now) && self.joined(end)
    }

    fn is_reset(&self, end: &End) -> bool {
        end.refused && end.ready_at <= self.now || self.has_arrived(end, end.reset_at)
    }

    fn readable(&self, fd: RawFd) -> bool {
        if let Some(listener) = self.listeners.get(&fd) {
            return listener.queue.front().is_some_and(|(at, _)| *at <= self.now);
        }
        self.ends.get(&fd).is_none_or(|end| {
            let first = end.inbox.front().map(|(at, _)| *at).or(end.ends_at);
            self.is_reset(end) || self.has_arrived(end, first)
        })
    }

    fn free_window(&self, end: &End) -> usize {
        let waiting = end.other.and_then(|other| self.ends.get(&other)).map_or(0, |other| other.waiting);
        WINDOW_BYTES.saturating_sub(waiting)
    }

    fn writable(&self, fd: RawFd) -> bool {
        self.ends.get(&fd).is_none_or(|end| {
            self.is_reset(end)
                || (!end.refused && end.ready_at <= self.now && (end.other.is_none() || self.free_window(end) > 0))
        })
    }

    /// Closes a socket, and notifies its peer unless `silent` is set.
    fn close(&mut self, fd: RawFd, silent: bool, reset: bool) {
        let Some(end) = self.ends.remove(&fd) else { return };
        let at = self.now + self.latency();
        let Some(other) = end.other.and_then(|other| self.ends.get_mut(&other)) else { return };
        other.other = None;
        if !silent {
            let last = other.inbox.back().map_or(at, |(last, _)| at.max(*last));
            *(if reset { &mut other.reset_at } else { &mut other.ends_at }) = Some(last);
        }
    }
}

impl Network {
    /// Creates a network whose delays are generated from `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let inner = Mutex::new(Inner {
            now: 0,
            rng: Rng::salted(seed),
            next_fd: 0,
            ends: BTreeMap::new(),
            listeners: BTreeMap::new(),
            cuts: BTreeSet::new(),
            powered_off: BTreeSet::new(),
        });
        Self(Arc::new(Shared { inner, now: AtomicU64::new(0), silent: AtomicU64::new(0) }))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the network interface for a machine's engine.
    #[must_use]
    pub fn net(&self, machine: usize) -> Net {
        Net { network: self.clone(), machine }
    }

    /// Returns the current simulated time.
    #[must_use]
    pub fn now(&self) -> Nanos {
        self.0.now.load(Ordering::Relaxed)
    }

    /// Advances the clock to the next network event or to `timer`, whichever is earlier. Returns false instead if both
    /// are after `limit`.
    pub(crate) fn advance(&self, timer: Option<Nanos>, limit: Nanos) -> bool {
        let mut inner = self.lock();
        let now = inner.now;
        let mut next = timer.unwrap_or(Nanos::MAX).max(now);
        let earlier = |next: Nanos, at: Nanos| if at > now { next.min(at) } else { next };
        let mut open = 0;
        let mut active = 0;
        for (fd, end) in &inner.ends {
            open |= bit(*fd);
            let arrivals = [end.inbox.front().map(|(at, _)| *at), end.ends_at, end.reset_at];
            if end.refused || end.ready_at > now || arrivals.iter().any(Option::is_some) {
                active |= bit(*fd);
                if inner.joined(end) {
                    next = arrivals.into_iter().flatten().fold(earlier(next, end.ready_at), earlier);
                }
            }
        }
        for (fd, listener) in &inner.listeners {
            open |= bit(*fd);
            if let Some((at, _)) = listener.queue.front() {
                active |= bit(*fd);
                next = earlier(next, *at);
            }
        }
        if next > limit {
            return false;
        }
        inner.now = next;
        self.0.now.store(next, Ordering::Relaxed);
        self.0.silent.store(open & !active, Ordering::Relaxed);
        true
    }

    /// Starts or ends a partition between two machines.
    pub fn cut(&self, a: usize, b: usize, apart: bool) {
        let mut inner = self.lock();
        if apart {
            inner.cuts.insert(pair(a, b));
        } else {
            inner.cuts.remove(&pair(a, b));
        }
    }

    /// Returns whether two machines can reach each other.
    #[must_use]
    pub fn joined(&self, a: usize, b: usize) -> bool {
        let inner = self.lock();
        !inner.cuts.contains(&pair(a, b)) && !inner.powered_off.contains(&a) && !inner.powered_off.contains(&b)
    }

    /// Resets all connections between two machines.
    pub fn reset(&self, a: usize, b: usize) {
        let mut inner = self.lock();
        let at = inner.now;
        self.0.silent.store(0, Ordering::Relaxed);
        for end in inner.ends.values_mut().filter(|end| pair(end.machine, end.other_machine) == pair(a, b)) {
            end.reset_at = Some(at);
        }
    }

    /// Closes a machine's sockets because its engine has exited or, with `power`, because it has lost power.
    pub fn ended(&self, machine: usize, power: bool) {
        let mut inner = self.lock();
        self.0.silent.store(0, Ordering::Relaxed);
        inner.listeners.retain(|_, listener| listener.machine != machine);
        let ends: Vec<RawFd> = inner.ends.iter().filter(|(_, e)| e.machine == machine).map(|(fd, _)| *fd).collect();
        ends.into_iter().for_each(|fd| inner.close(fd, power, true));
        if power {
            inner.powered_off.insert(machine);
        }
    }

    /// Restores power to a machine. Peers with connections from before the power loss receive a reset.
    pub fn power_on(&self, machine: usize) {
        let mut inner = self.lock();
        if !inner.powered_off.remove(&machine) {
            return;
        }
        let at = inner.now + inner.latency();
        for end in inner.ends.values_mut() {
            if end.other.is_none() && end.other_machine == machine && end.ends_at.is_none() {
                end.reset_at.get_or_insert(at);
            }
        }
    }

    fn is_silent(&self, fd: RawFd) -> bool {
        self.0.silent.load(Ordering::Relaxed) & bit(fd) != 0
    }

    pub(crate) fn readable(&self, fd: RawFd) -> bool {
        !self.is_silent(fd) && self.lock().readable(fd)
    }

    pub(crate) fn writable(&self, fd: RawFd) -> bool {
        self.lock().writable(fd)
    }
}

/// The network interface of one machine.
#[derive(Debug, Clone)]
pub struct Net {
    network: Network,
    machine: usize,
}

impl net::Net for Net {
    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn net::Listener>> {
        let mut inner = self.network.lock();
        if inner.listeners.values().any(|l| l.machine == self.machine && l.address == address) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        inner.next_fd += 1;
        let fd = inner.next_fd;
        inner.listeners.insert(fd, Listening { machine: self.machine, address, queue: VecDeque::new() });
        Ok(Box::new(Listener { network: self.network.clone(), fd, address }))
    }

    fn connect(&self, to: SocketAddr, _from: Option<SocketAddr>) -> io::Result<Box<dyn net::Stream>> {
        let mut inner = self.network.lock();
        let there = machine_of(to);
        let fd = inner.next_fd + 1;
        let theirs = inner.next_fd + 2;
        inner.next_fd += 2;
        let arrives = inner.now + inner.latency();
        let answered = arrives + inner.latency();
        let local = address(self.machine, 40_000 + (fd % 20_000) as u16);
        let silent = inner.powered_off.contains(&there) || inner.cuts.contains(&pair(self.machine, there));
        let listener = inner.listeners.values_mut().find(|l| l.machine == there && l.address.port() == to.port());
        let found = listener.filter(|_| !silent).map(|l| l.queue.push_back((arrives, theirs))).is_some();
        let end = |machine, other_machine, other, ready_at, local, remote| End {
            machine,
            other_machine,
            other,
            inbox: VecDeque::new(),
            taken: 0,
            waiting: 0,
            ready_at,
            refused: false,
            ends_at: None,
            reset_at: None,
            local,
            remote,
        };
        if found {
            inner.ends.insert(theirs, end(there, self.machine, Some(fd), arrives, to, local));
        }
        // A connection attempt to an unreachable machine gets no response at all.
        let ready_at = if silent { Nanos::MAX } else { answered };
        let mut ours = end(self.machine, there, found.then_some(theirs), ready_at, local, to);
        ours.refused = !found;
        inner.ends.insert(fd, ours);
        Ok(Box::new(Stream { network: self.network.clone(), fd }))
    }
}

#[derive(Debug)]
struct Listener {
    network: Network,
    fd: RawFd,
    address: SocketAddr,
}

impl net::Listener for Listener {
    fn accept(&mut self) -> io::Result<Box<dyn net::Stream>> {
        let mut inner = self.network.lock();
        let now = inner.now;
        let queue = inner.listeners.get_mut(&self.fd).map(|l| &mut l.queue);
        let caller = queue.and_then(|queue| queue.pop_front_if(|(at, _)| *at <= now));
        let (_, fd) = caller.ok_or(io::ErrorKind::WouldBlock)?;
        Ok(Box::new(Stream { network: self.network.clone(), fd }))
    }
    fn raw(&self) -> RawFd {
        self.fd
    }
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let mut inner = self.network.lock();
        let callers = inner.listeners.remove(&self.fd).map(|l| l.queue).unwrap_or_default();
        callers.into_iter().for_each(|(_, fd)| inner.close(fd, false, true));
    }
}

#[derive(Debug)]
struct Stream {
    network: Network,
    fd: RawFd,
}

impl Stream {
    fn take(&self, mut put: impl FnMut(&[u8]) -> usize) -> io::Result<usize> {
        if self.network.is_silent(self.fd) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let mut inner = self.network.lock();
        let end = inner.ends.get(&self.fd).ok_or(io::ErrorKind::ConnectionReset)?;
        if inner.is_reset(end) {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        let first = end.inbox.front().map(|(at, _)| *at);
        if !inner.has_arrived(end, first.or(end.ends_at)) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let Some(end) = inner.ends.get_mut(&self.fd) else { return Ok(0) };
        let Some((_, bytes)) = end.inbox.front() else { return Ok(0) };
        let length = bytes.len();
        let count = put(&bytes[end.taken..]);
        end.taken += count;
        end.waiting -= count;
        if end.taken == length {
            end.taken = 0;
            end.inbox.pop_front();
        }
        Ok(count)
    }
}

impl net::Stream for Stream {
    fn recv(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.take(|from| {
            let count = from.len().min(into.len());
            into[..count].copy_from_slice(&from[..count]);
            count
        })
    }

    fn recv_split(&mut self, into: &Memory, then: &mut [u8]) -> io::Result<usize> {
        self.take(|from| {
            let direct = from.len().min(into.len());
            into.copy_from(&from[..direct], 0);
            let beyond = (from.len() - direct).min(then.len());
            then[..beyond].copy_from_slice(&from[direct..direct + beyond]);
            direct + beyond
        })
    }

    fn send(&mut self, pieces: &[Piece<'_>]) -> io::Result<usize> {
        let mut inner = self.network.lock();
        let end = inner.ends.get(&self.fd).ok_or(io::ErrorKind::BrokenPipe)?;
        if inner.is_reset(end) || (end.other.is_none() && end.ends_at.is_some()) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        if end.ready_at > inner.now {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let free_window = inner.free_window(end);
        let other = end.other;
        let mut bytes = Vec::with_capacity(pieces.iter().map(Piece::len).sum());
        for piece in pieces {
            match piece {
                Piece::Bytes(part) => bytes.extend_from_slice(part),
                Piece::Memory(memory) => memory.for_each_chunk(|part| bytes.extend_from_slice(part)),
            }
        }
        // Occasionally simulate a short write.
        let most =
            if inner.rng.permille(30) { inner.rng.range(1, bytes.len() as u64 + 1) as usize } else { bytes.len() };
        bytes.truncate(most.min(free_window));
        if bytes.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let count = bytes.len();
        let at = inner.now + inner.latency();
        // If the peer has lost power, the data is sent and lost.
        if let Some(other) = other.and_then(|other| inner.ends.get_mut(&other)) {
            let at = other.inbox.back().map_or(at, |(last, _)| at.max(*last));
            other.waiting += count;
            other.inbox.push_back((at, bytes));
        }
        Ok(count)
    }

    fn connect_result(&mut self) -> io::Result<()> {
        let inner = self.network.lock();
        match inner.ends.get(&self.fd) {
            Some(end) if !end.refused => Ok(()),
            _ => Err(io::ErrorKind::ConnectionRefused.into()),
        }
    }

    fn raw(&self) -> RawFd {
        self.fd
    }
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.network.lock().ends.get(&self.fd).map(|end| end.local).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.network.lock().ends.get(&self.fd).map(|end| end.remote).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.network.lock().close(self.fd, false, false);
    }
}
