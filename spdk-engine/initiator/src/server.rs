//! The process that serves one volume. One reactor reads the FUSE requests, and passes their I/O to the session.
//!
//! *Invariants.* Each request occupies one of [`SLOTS`] buffers, which are allocated in advance, until it is answered.
//! The kernel keeps further requests. A request is answered only with the engine's result.
//!
//! *Failures.* The process exits when the supervisor or the FUSE connection is gone.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufReader, ErrorKind};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::net::UnixStream;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use addax_hugepages::{Buf, BufPool, BufSlice, ClassConfig, Hugepages, MapPolicy, PoolConfig};
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_reactor::idle::Policy;
use engine_reactor::socket::Socket;
use engine_reactor::system::SystemDriver;
use engine_reactor::{CONTROL, Core, OnReady, Polled, Reactor, WatchId};
use engine_rpc::initiator::{receive, send};
use nvme_wire::Status;

use crate::fuse::{self, REPLY_BYTES, REQUEST_BYTES, TRANSFER_BYTES, Task};
use crate::message::Desired;
use crate::request::{Next, Operation, Request};
use crate::session::{Client, Session};
use crate::sys;

/// Number of requests in progress. Some are left for the requests that need no engine, even during an outage.
const SLOTS: usize = fuse::BACKGROUND_REQUESTS as usize + 8;
/// Position of the data in a buffer. The header of a request or a reply precedes it.
const DATA: usize = 4096;
const RETRY_PAUSE_NS: Nanos = 100 * NANOS_PER_MS;

struct Slot {
    buffer: BufSlice,
    request: RefCell<Option<Request>>,
    is_in_flight: Cell<bool>,
}

struct Server {
    core: Core,
    connection: File,
    watch: Cell<Option<WatchId>>,
    session: Rc<Session>,
    slots: Vec<Slot>,
    free: RefCell<Vec<usize>>,
    /// The slots whose next command has not been sent.
    waiting: RefCell<VecDeque<usize>>,
    /// Whether a path error is about to end the association.
    is_reconnecting: Cell<bool>,
}

impl Server {
    /// Sends a reply whose body is in the slot's buffer, and frees the slot.
    fn reply(&self, index: usize, unique: u64, result: Result<usize, i32>) {
        let buffer = &self.slots[index].buffer;
        buffer.copy_from(&fuse::reply_head(unique, result), DATA - REPLY_BYTES);
        // The write fails only if the kernel has abandoned the request.
        let _ = sys::write(&self.connection, &buffer.slice(DATA - REPLY_BYTES..DATA + result.unwrap_or(0)));
        let was_exhausted = self.free.borrow().is_empty();
        self.free.borrow_mut().push(index);
        if was_exhausted && let Some(watch) = self.watch.get() {
            self.core.poll_again(watch);
        }
    }

    /// Handles the request that was read into a slot.
    fn begin(&self, index: usize) {
        let slot = &self.slots[index];
        let mut head = [0; REQUEST_BYTES];
        slot.buffer.copy_to(DATA - REQUEST_BYTES, &mut head);
        // The supervisor uses the file only after the first connection.
        let Some(namespace) = self.session.status.borrow().namespace else { return self.core.stop() };
        match fuse::parse(head, namespace) {
            (unique, Task::Io { operation, offset, length }) => {
                slot.request.replace(Some(Request::new(unique, operation, offset, length)));
                self.waiting.borrow_mut().push_back(index);
            }
            (unique, Task::Reply(body)) => {
                slot.buffer.copy_from(&body, DATA);
                self.reply(index, unique, Ok(body.len()));
            }
            (unique, Task::Fail(errno)) => self.reply(index, unique, Err(errno)),
            (_, Task::Ignore) => self.free.borrow_mut().push(index),
        }
    }

    fn send_waiting(&self) {
        let mut waiting = self.waiting.borrow_mut();
        while let Some(&index) = waiting.front().filter(|_| !self.is_reconnecting.get()) {
            let slot = &self.slots[index];
            if let Some(request) = slot.request.borrow_mut().as_mut() {
                let data = slot.buffer.slice(DATA..);
                if !self.session.submit(index as u64, |namespace| request.command(namespace, &data)) {
                    return;
                }
                slot.is_in_flight.set(true);
            }
            waiting.pop_front();
        }
    }

    fn finish(&self, index: usize, result: Result<(), i32>) {
        let Some(request) = self.slots[index].request.take() else { return };
        let body = match request.operation {
            Operation::Read => request.length as usize,
            Operation::Write => {
                // `fuse_write_out`: the length, and padding.
                let written = [(request.length as u32).to_ne_bytes(), [0; 4]];
                self.slots[index].buffer.copy_from(written.as_flattened(), DATA);
                size_of_val(&written)
            }
            Operation::Flush | Operation::Deallocate | Operation::WriteZeroes => 0,
        };
        self.reply(index, request.unique, result.map(|()| body));
    }
}

impl Client for Server {
    fn completed(self: Rc<Self>, tag: u64, status: Status) {
        let index = tag as usize;
        let slot = &self.slots[index];
        slot.is_in_flight.set(false);
        let Some(next) = slot.request.borrow_mut().as_mut().map(|request| request.completed(status)) else { return };
        match next {
            Next::Done(result) => {
                if result.is_err() {
                    tracing::warn!(%status, request = ?slot.request.borrow(), "a request has failed");
                }
                self.finish(index, result);
            }
            Next::Send => self.waiting.borrow_mut().push_front(index),
            Next::Retry => {
                let server = Rc::clone(&self);
                let retry = move |_: &Core| {
                    server.waiting.borrow_mut().push_front(index);
                    server.send_waiting();
                };
                self.core.after(RETRY_PAUSE_NS, Rc::new(retry));
            }
            Next::Reconnect => {
                self.waiting.borrow_mut().push_front(index);
                // A connection cannot be closed while it delivers a completion.
                if !self.is_reconnecting.replace(true) {
                    let server = Rc::clone(&self);
                    self.core.defer(move |_| {
                        server.session.end_association(&status);
                        server.is_reconnecting.set(false);
                    });
                }
            }
        }
        self.send_waiting();
    }

    fn interrupted(self: Rc<Self>) {
        for index in (0..SLOTS).filter(|index| self.slots[*index].is_in_flight.take()) {
            self.waiting.borrow_mut().push_front(index);
        }
    }

    fn connected(self: Rc<Self>) {
        self.send_waiting();
    }
}

impl OnReady for Server {
    fn readable(self: Rc<Self>, core: &Core) {
        self.poll(core);
    }

    fn writable(self: Rc<Self>, _: &Core) {}

    fn poll(self: Rc<Self>, core: &Core) -> Polled {
        let mut polled = Polled::Nothing;
        for _ in 0..SLOTS {
            let Some(index) = self.free.borrow_mut().pop() else {
                polled = Polled::Paused;
                break;
            };
            if let Err(error) = sys::read(&self.connection, &self.slots[index].buffer.slice(DATA - REQUEST_BYTES..)) {
                self.free.borrow_mut().push(index);
                // The kernel reports a request that was abandoned meanwhile as not found.
                if !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted | ErrorKind::NotFound) {
                    tracing::info!(%error, "the FUSE connection has ended");
                    core.stop();
                }
                break;
            }
            self.begin(index);
            polled = Polled::Worked;
        }
        self.send_waiting();
        polled
    }
}

/// Applies the supervisor's messages until it is gone. `buffered` is what was received after the first one.
async fn follow(supervisor: &Socket, session: &Session, mut buffered: Vec<u8>) -> io::Result<()> {
    let mut chunk = [0; 4096];
    loop {
        while let Some(end) = buffered.iter().position(|byte| *byte == b'\n') {
            session.update(receive(&mut &buffered[..=end])?);
            buffered.drain(..=end);
        }
        let count = supervisor.receive_some(&mut chunk).await?;
        buffered.extend(&chunk[..count]);
    }
}

/// Sends each new status to the supervisor.
async fn report(supervisor: &Socket, session: &Session) -> io::Result<()> {
    loop {
        let status = session.status.borrow().clone();
        let mut line = Vec::new();
        send(&mut line, &status)?;
        supervisor.send(&line, None).await?;
        session.changed.until(|| *session.status.borrow() != status).await;
    }
}

/// Serves the FUSE connection on standard input, as the supervisor on standard output directs.
pub fn run() -> io::Result<()> {
    let connection = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut reader = BufReader::new(UnixStream::from(io::stdout().as_fd().try_clone_to_owned()?));
    let desired: Desired = receive(&mut reader)?;
    let buffered = reader.buffer().to_vec();
    let supervisor = reader.into_inner();
    supervisor.set_nonblocking(true)?;

    // The slots have their own buffers, so the reactor's pool is as small as possible.
    let small = ClassConfig { bytes: 4096, count: 1 };
    let policy = MapPolicy { hugepages: Hugepages::Never, ..MapPolicy::default() };
    let pool = BufPool::new(PoolConfig { small, large: ClassConfig { bytes: 8192, ..small }, policy });
    let driver = SystemDriver::open(None)?.driver;
    let (mut reactor, peer) = Reactor::new(CONTROL, driver, pool.map_err(io::Error::other)?, Policy::SLEEP);
    reactor.set_peers(Arc::new(vec![peer]));
    let core = reactor.core().clone();
    let slot = |_| {
        let buffer = Buf::alloc_unpooled(DATA + TRANSFER_BYTES).into_slice();
        // Writing to the pages allocates and locks them.
        buffer.fill(1);
        Slot { buffer, request: RefCell::new(None), is_in_flight: Cell::new(false) }
    };
    let server = Rc::new_cyclic(|server: &Weak<Server>| Server {
        core: core.clone(),
        connection,
        watch: Cell::new(None),
        session: Rc::new(Session::new(&core, server.clone(), desired)),
        slots: (0..SLOTS).map(slot).collect(),
        free: RefCell::new((0..SLOTS).collect()),
        waiting: VecDeque::with_capacity(SLOTS).into(),
        is_reconnecting: Cell::new(false),
    });
    server.watch.set(Some(core.watch_hot(server.connection.as_raw_fd(), server.clone())));
    let session = Rc::clone(&server.session);
    core.spawn(Rc::clone(&session).maintain());
    core.spawn(Rc::clone(&session).refresh());
    let supervisor = Socket::new(&core, Box::new(supervisor));
    core.spawn(async move {
        let _ = futures::future::try_join(follow(&supervisor, &session, buffered), report(&supervisor, &session)).await;
        supervisor.core().stop();
    });
    reactor.run();
    Ok(())
}
