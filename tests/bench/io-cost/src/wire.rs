//! The environment of stepped engines: in-memory sockets and disks, a frozen clock, and no sleep.
//!
//! A send delivers all its bytes immediately, and a disk operation completes at the next poll. Each connection has a
//! unique pair of addresses, on which its two ends agree. Nothing allocates in the steady state.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::RawFd;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use addax_hugepages::Memory;
use engine_reactor::disk::{DiskOp, DiskOpKind};
use engine_reactor::driver::{Event, Nanos, Waker};
use engine_reactor::net::Piece;
use engine_reactor::{driver, net};

/// Size of each node's disk.
pub const DISK_BYTES: usize = 64 << 20;
/// The address of the host, which no node has.
const HOST_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 100));
const FIRST_EPHEMERAL_PORT: u16 = 32768;
/// Initial capacity of a socket's receive buffer, which holds the largest batch of the tests.
const SOCKET_BUFFER_BYTES: usize = 2 << 20;

/// What the engines would have requested from the kernel, summed over all nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Calls {
    /// Receives that returned data.
    pub receives: u64,
    /// Receives that returned no data.
    pub empty_receives: u64,
    pub sends: u64,
    /// The receives and sends on connections from a node to itself. The counts above include them.
    pub same_node: u64,
    /// Sockets armed in the driver.
    pub arms: u64,
    /// Submitted disk operations.
    pub disk_ops: u64,
    /// The disk operations of reactors other than the one that has the I/O queues. The count above includes them.
    pub cross_reactor_disk_ops: u64,
    /// Polls that follow new disk operations or armed sockets. The real driver calls `io_uring_enter` in each of them.
    pub ring_submits: u64,
}

/// A listener, or one end of a connection.
#[derive(Debug, Default)]
struct Socket {
    listens_on: Option<SocketAddr>,
    backlog: VecDeque<End>,
    inbox: Vec<u8>,
    /// Bytes of `inbox` that have been received.
    taken: usize,
}

/// The descriptors and addresses of a connection, as one of its ends sees them.
#[derive(Debug, Clone, Copy)]
struct End {
    fd: usize,
    peer_fd: usize,
    local: SocketAddr,
    peer: SocketAddr,
}

impl End {
    fn is_same_node(&self) -> bool {
        self.local.ip() == self.peer.ip()
    }
}

#[derive(Debug, Default)]
struct Inner {
    /// Sockets by descriptor.
    sockets: Vec<Socket>,
    calls: Calls,
    /// See [`World::set_round`].
    round: Option<u32>,
}

/// All simulated sockets, and the call counts.
#[derive(Debug, Clone, Default)]
pub struct World(Arc<Mutex<Inner>>);

fn lock(world: &World) -> MutexGuard<'_, Inner> {
    world.0.lock().unwrap_or_else(PoisonError::into_inner)
}

impl World {
    /// The network implementation for the node at `address`.
    #[must_use]
    pub fn net(&self, address: IpAddr) -> Net {
        Net { world: self.clone(), address }
    }

    /// Returns the counts and resets them.
    pub fn take_calls(&self) -> Calls {
        std::mem::take(&mut lock(self).calls)
    }

    /// While a round is set, the disk operations that begin in it stay in flight until it changes.
    pub fn set_round(&self, round: Option<u32>) {
        lock(self).round = round;
    }

    /// Connects the host to a listener. Returns `None` if there is none.
    #[must_use]
    pub fn dial(&self, to: SocketAddr) -> Option<Dialled> {
        Some(Dialled { world: self.clone(), end: self.connect(HOST_ADDRESS, to)? })
    }

    fn connect(&self, from: IpAddr, to: SocketAddr) -> Option<End> {
        let sockets = &mut lock(self).sockets;
        let fd = sockets.len();
        let from = SocketAddr::new(from, FIRST_EPHEMERAL_PORT + fd as u16);
        let listener = sockets.iter_mut().find(|socket| socket.listens_on == Some(to))?;
        listener.backlog.push_back(End { fd: fd + 1, peer_fd: fd, local: to, peer: from });
        sockets.resize_with(fd + 2, || Socket { inbox: Vec::with_capacity(SOCKET_BUFFER_BYTES), ..Socket::default() });
        Some(End { fd, peer_fd: fd + 1, local: from, peer: to })
    }
}

/// The host's end of a connection.
#[derive(Debug)]
pub struct Dialled {
    world: World,
    end: End,
}

impl Dialled {
    /// Sends everything at once.
    pub fn send(&self, bytes: &[u8]) {
        lock(&self.world).sockets[self.end.peer_fd].inbox.extend_from_slice(bytes);
    }

    /// Appends what the target has sent.
    pub fn receive(&self, into: &mut Vec<u8>) {
        into.append(&mut lock(&self.world).sockets[self.end.fd].inbox);
    }
}

/// One node's access to the in-memory network.
#[derive(Debug)]
pub struct Net {
    world: World,
    address: IpAddr,
}

impl net::Net for Net {
    fn listen(&self, addr: SocketAddr) -> io::Result<Box<dyn net::Listener>> {
        let sockets = &mut lock(&self.world).sockets;
        sockets.push(Socket { listens_on: Some(addr), ..Socket::default() });
        Ok(Box::new(Listener { world: self.world.clone(), fd: sockets.len() - 1, addr }))
    }
    fn connect(&self, to: SocketAddr, _from: Option<SocketAddr>) -> io::Result<Box<dyn net::Stream>> {
        let end = self.world.connect(self.address, to).ok_or(io::ErrorKind::ConnectionRefused)?;
        Ok(Box::new(Stream { world: self.world.clone(), end }))
    }
}

#[derive(Debug)]
struct Listener {
    world: World,
    fd: usize,
    addr: SocketAddr,
}

impl net::Listener for Listener {
    fn accept(&mut self) -> io::Result<Box<dyn net::Stream>> {
        let end = lock(&self.world).sockets[self.fd].backlog.pop_front().ok_or(io::ErrorKind::WouldBlock)?;
        Ok(Box::new(Stream { world: self.world.clone(), end }))
    }
    fn raw(&self) -> RawFd {
        self.fd as RawFd
    }
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }
}

#[derive(Debug)]
struct Stream {
    world: World,
    end: End,
}

impl Stream {
    fn take(&self, mut put: impl FnMut(&[u8]) -> usize) -> io::Result<usize> {
        let mut inner = lock(&self.world);
        let Inner { sockets, calls, .. } = &mut *inner;
        let socket = &mut sockets[self.end.fd];
        calls.same_node += u64::from(self.end.is_same_node());
        if socket.inbox.is_empty() {
            calls.empty_receives += 1;
            return Err(io::ErrorKind::WouldBlock.into());
        }
        calls.receives += 1;
        let count = put(&socket.inbox[socket.taken..]);
        socket.taken += count;
        if socket.taken == socket.inbox.len() {
            socket.inbox.clear();
            socket.taken = 0;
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
        let mut inner = lock(&self.world);
        inner.calls.sends += 1;
        inner.calls.same_node += u64::from(self.end.is_same_node());
        let inbox = &mut inner.sockets[self.end.peer_fd].inbox;
        let before = inbox.len();
        for piece in pieces {
            match piece {
                Piece::Bytes(bytes) => inbox.extend_from_slice(bytes),
                Piece::Memory(memory) => memory.for_each_chunk(|chunk| inbox.extend_from_slice(chunk)),
            }
        }
        Ok(inbox.len() - before)
    }
    fn connect_result(&mut self) -> io::Result<()> {
        Ok(())
    }
    fn raw(&self) -> RawFd {
        self.end.fd as RawFd
    }
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.end.local)
    }
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.end.peer)
    }
}

/// The contents of a node's only disk.
#[derive(Debug)]
struct Disk {
    bytes: Vec<u8>,
    /// The end of the highest write. Zeroing stops there, because filling the whole disk is slow under valgrind.
    written_end: usize,
}

impl Disk {
    /// Executes an operation and returns the number of bytes transferred.
    fn execute(&mut self, op: &DiskOp) -> usize {
        let start = op.offset as usize;
        if matches!(op.verb, DiskOpKind::PunchHole | DiskOpKind::ZeroRange) {
            self.bytes[start..self.written_end.clamp(start, start + op.len as usize)].fill(0);
        }
        let mut end = start;
        for buf in op.bufs() {
            let bytes = &mut self.bytes[end..end + buf.len()];
            end += buf.len();
            if op.verb == DiskOpKind::Read {
                buf.copy_from(bytes, 0);
            } else {
                buf.copy_to(0, bytes);
                self.written_end = self.written_end.max(end);
            }
        }
        end - start
    }
}

/// The in-memory driver of one reactor.
#[derive(Debug)]
pub struct Driver {
    world: World,
    disk: Rc<RefCell<Disk>>,
    /// Whether this is the first data reactor, which gets the I/O queues.
    has_io_queues: bool,
    watched: Vec<(RawFd, u64)>,
    once: Vec<(RawFd, u64)>,
    /// Events for the next poll.
    completed: Vec<Event>,
    /// The completions of disk operations that wait for the end of `round`.
    delayed: Vec<Event>,
    round: Option<u32>,
    /// Disk operations and armed sockets since the last poll.
    disk_ops: u64,
    arms: u64,
}

impl Driver {
    /// Returns the drivers of a node's control reactor and data reactors, which share an empty disk.
    pub fn for_node(world: &World, data_reactors: u32) -> impl Iterator<Item = Self> {
        let disk = Rc::new(RefCell::new(Disk { bytes: vec![0; DISK_BYTES], written_end: 0 }));
        (0..=data_reactors).map(move |reactor| Self {
            world: world.clone(),
            disk: Rc::clone(&disk),
            has_io_queues: reactor == 1,
            watched: Vec::new(),
            once: Vec::new(),
            completed: Vec::new(),
            delayed: Vec::new(),
            round: None,
            disk_ops: 0,
            arms: 0,
        })
    }
}

struct Awake;

impl Waker for Awake {
    fn wake(&self) {}
}

impl driver::Driver for Driver {
    fn now(&self) -> Nanos {
        driver::NANOS_PER_S
    }
    fn submit_disk(&mut self, op: &mut DiskOp, token: u64) {
        self.disk_ops += 1;
        self.completed.push(Event::Disk { token, result: self.disk.borrow_mut().execute(op) as i32 });
    }
    fn watch(&mut self, fd: RawFd, token: u64) {
        self.arms += 1;
        self.watched.push((fd, token));
    }
    fn watch_once(&mut self, fd: RawFd, token: u64) {
        self.arms += 1;
        self.once.push((fd, token));
    }
    fn want_write(&mut self, _fd: RawFd, token: u64) {
        self.arms += 1;
        self.completed.push(Event::Writable { token });
    }
    fn unwatch(&mut self, _fd: RawFd, token: u64) {
        self.watched.retain(|(_, t)| *t != token);
        self.once.retain(|(_, t)| *t != token);
    }
    fn poll(&mut self, events: &mut Vec<Event>) {
        let Self { world, watched, once, completed, delayed, round, disk_ops, arms, has_io_queues, .. } = self;
        let mut inner = lock(world);
        inner.calls.ring_submits += u64::from(*disk_ops + *arms > 0);
        inner.calls.cross_reactor_disk_ops += if *has_io_queues { 0 } else { *disk_ops };
        inner.calls.disk_ops += std::mem::take(disk_ops);
        inner.calls.arms += std::mem::take(arms);
        if std::mem::replace(round, inner.round) != inner.round {
            events.append(delayed);
        }
        if round.is_some() {
            delayed.extend(completed.extract_if(.., |event| matches!(event, Event::Disk { .. })));
        }
        events.append(completed);
        let readable = |fd: RawFd| {
            let socket = &inner.sockets[fd as usize];
            !socket.inbox.is_empty() || !socket.backlog.is_empty()
        };
        events.extend(watched.iter().filter(|w| readable(w.0)).map(|w| Event::Readable { token: w.1 }));
        once.retain(|(fd, token)| {
            let ready = readable(*fd);
            if ready {
                events.push(Event::Readable { token: *token });
            }
            !ready
        });
    }
    fn park(&mut self, _until: Option<Nanos>, events: &mut Vec<Event>) {
        self.poll(events);
    }
    fn waker(&self) -> Arc<dyn Waker> {
        Arc::new(Awake)
    }
}
