//! An initiator connection: one socket and its [`Qpair`], on the core that uses them.
//!
//! *Flow.* [`Conn::open`] waits until the socket is connected and initialized. [`Conn::submit`] then sends I/O, whose
//! completions go to the [`Owner`], and [`Conn::call`] sends commands that are awaited. Everything submitted in one
//! poll iteration goes out in one vectored send.
//!
//! *Invariants.* The work per connection and poll iteration is bounded to one receive and the processing of its data.
//! [`Owner::lost`] is called at most once, never from within a call into the connection, and only after the socket has
//! been closed, so the host sends nothing further for that session.
//!
//! *Failures.* Any socket error, protocol error or command timeout ends the whole connection, because an unresponsive
//! controller cannot be distinguished from a dead one.

use std::cell::{Cell, RefCell};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::rc::Rc;

use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_reactor::net::Stream;
use engine_reactor::{Core, OnReady, Polled, WatchId};
use futures::channel::oneshot;
use nvme_wire::Cqe;
use slab::Slab;

use super::qpair::{Command, Completion, Params, Qpair, Target};
use super::{HostError, Loss};

/// Maximum number of completions handled per poll iteration.
const PUMP_COMPLETIONS: u32 = 128;
/// Interval between deadline checks while any command has a deadline.
const DEADLINE_TICK_NS: Nanos = 100 * NANOS_PER_MS;
/// Marks tags of awaited commands.
const CALL: u64 = 1 << 63;

/// Receiver of a connection's events.
pub trait Owner {
    /// Called when a command passed to [`Conn::submit`] has completed.
    fn completed(self: Rc<Self>, core: &Core, tag: u64, cqe: &Cqe);
    /// Called when the connection is lost, which ends all its commands.
    fn lost(self: Rc<Self>, core: &Core, loss: &Loss);
}

/// An initiator connection. See the module documentation.
pub struct Conn {
    stream: RefCell<Option<Box<dyn Stream>>>,
    qpair: RefCell<Qpair>,
    owner: RefCell<Option<Rc<dyn Owner>>>,
    calls: RefCell<Slab<oneshot::Sender<Cqe>>>,
    opening: RefCell<Option<oneshot::Sender<()>>>,
    loss: RefCell<Option<Loss>>,
    watch: Cell<Option<WatchId>>,
    connected: Cell<bool>,
    writing: Cell<bool>,
    flush_queued: Cell<bool>,
    ticking: Cell<bool>,
}

impl std::fmt::Debug for Conn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Conn").field("loss", &self.loss.borrow()).finish_non_exhaustive()
    }
}

enum Step {
    Ended(Completion),
    /// Nothing is left to parse.
    Drained,
    Lost(Loss),
}

/// Guard that closes the connection if opening it fails or is canceled.
struct Opening<'a> {
    core: &'a Core,
    conn: Option<Rc<Conn>>,
}

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        if let Some(conn) = self.conn.take() {
            conn.close(self.core);
        }
    }
}

impl Conn {
    /// Waits until `stream` is connected and initialised.
    ///
    /// # Errors
    /// [`HostError::Lost`] when the connect or the initialisation fails, [`HostError::Deadline`] after `limit_ns`. The
    /// socket is closed then.
    pub async fn open(
        core: &Core,
        stream: Box<dyn Stream>,
        params: Params,
        limit_ns: Nanos,
    ) -> Result<Rc<Self>, HostError> {
        let (sender, opened) = oneshot::channel();
        let raw = stream.raw();
        let conn = Rc::new(Self {
            stream: RefCell::new(Some(stream)),
            qpair: RefCell::new(Qpair::new(params)),
            owner: RefCell::new(None),
            calls: RefCell::default(),
            opening: RefCell::new(Some(sender)),
            loss: RefCell::new(None),
            watch: Cell::new(None),
            connected: Cell::new(false),
            writing: Cell::new(true),
            flush_queued: Cell::new(false),
            ticking: Cell::new(false),
        });
        let watch = core.watch_hot(raw, Rc::clone(&conn) as Rc<dyn OnReady>);
        conn.watch.set(Some(watch));
        core.want_write(watch);
        let mut opening = Opening { core, conn: Some(Rc::clone(&conn)) };
        let what = "initialise the connection";
        match core.timeout(limit_ns, opened).await {
            Some(Ok(())) => {
                opening.conn = None;
                Ok(conn)
            }
            Some(Err(_)) => Err(HostError::Lost { what, loss: conn.loss() }),
            None => Err(HostError::Deadline { what }),
        }
    }

    /// Sets the receiver of completions and of the connection loss.
    pub fn set_owner(&self, owner: Rc<dyn Owner>) {
        *self.owner.borrow_mut() = Some(owner);
    }

    /// Returns the local and the peer address of an open connection.
    #[must_use]
    pub fn addresses(&self) -> Option<(SocketAddr, SocketAddr)> {
        self.stream.borrow().as_ref().and_then(|stream| stream.local_addr().ok().zip(stream.peer_addr().ok()))
    }

    /// Whether commands can be submitted.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.stream.borrow().is_some() && self.qpair.borrow().is_ready()
    }

    /// Returns the number of commands that can be submitted now.
    #[must_use]
    pub fn room(&self) -> usize {
        if self.is_open() { self.qpair.borrow().slots().free() } else { 0 }
    }

    fn loss(&self) -> Loss {
        self.loss.borrow().clone().unwrap_or(Loss::Closed)
    }

    /// Closes the socket. The owner is not notified about commands in flight, but awaited commands fail.
    pub fn close(&self, core: &Core) {
        drop(self.owner.borrow_mut().take());
        self.shut(core, Loss::Closed);
    }

    fn shut(&self, core: &Core, loss: Loss) {
        if let Some(watch) = self.watch.take() {
            core.unwatch(watch);
        }
        if self.stream.borrow_mut().take().is_some() {
            *self.loss.borrow_mut() = Some(loss);
        }
        drop(self.opening.borrow_mut().take());
        drop(std::mem::take(&mut *self.calls.borrow_mut()));
    }

    fn lost(&self, core: &Core, loss: Loss) {
        self.shut(core, loss.clone());
        let owner = self.owner.borrow_mut().take();
        if let Some(owner) = owner {
            owner.lost(core, &loss);
        }
    }

    /// Queues a command that must complete within `limit_ns`. It is sent with others at the end of this poll iteration.
    /// The owner receives its completion under `tag`, which must be below 2^63. Returns the command if no slot is free
    /// (see [`Self::room`]).
    pub fn submit(self: &Rc<Self>, core: &Core, command: Command, tag: u64, limit_ns: Nanos) -> Result<(), Command> {
        if self.stream.borrow().is_none() {
            return Err(command);
        }
        let deadline = core.now().saturating_add(limit_ns);
        self.qpair.borrow_mut().submit(command, tag, deadline)?;
        if limit_ns != Nanos::MAX {
            self.tick(core);
        }
        self.queue_flush(core);
        Ok(())
    }

    /// Sends a command and waits for its completion, whatever its status. Without `limit_ns` there is no timeout.
    ///
    /// # Errors
    /// Fails if no slot is free or the connection ends.
    pub async fn call(
        self: &Rc<Self>,
        core: &Core,
        what: &'static str,
        command: Command,
        limit_ns: Option<Nanos>,
    ) -> Result<Cqe, HostError> {
        let (sender, receiver) = oneshot::channel();
        let key = self.calls.borrow_mut().insert(sender);
        if self.submit(core, command, CALL | key as u64, limit_ns.unwrap_or(Nanos::MAX)).is_err() {
            self.calls.borrow_mut().try_remove(key);
            let open = self.is_open();
            return Err(if open { HostError::QueueFull { what } } else { HostError::Lost { what, loss: self.loss() } });
        }
        receiver.await.map_err(|_| HostError::Lost { what, loss: self.loss() })
    }

    fn tick(self: &Rc<Self>, core: &Core) {
        if self.ticking.replace(true) {
            return;
        }
        let weak = Rc::downgrade(self);
        core.after(
            DEADLINE_TICK_NS,
            Rc::new(move |core| {
                if let Some(conn) = weak.upgrade() {
                    conn.ticked(core);
                }
            }),
        );
    }

    fn ticked(self: &Rc<Self>, core: &Core) {
        self.ticking.set(false);
        if self.stream.borrow().is_none() {
            return;
        }
        let (expired, more) = {
            let qpair = self.qpair.borrow();
            (qpair.slots().expired(core.now()), qpair.slots().has_deadlines())
        };
        if expired {
            self.lost(core, Loss::Deadline);
        } else if more {
            self.tick(core);
        }
    }

    fn queue_flush(self: &Rc<Self>, core: &Core) {
        if !self.writing.get() && !self.flush_queued.replace(true) {
            core.queue_flush(Rc::clone(self) as Rc<dyn OnReady>);
        }
    }

    /// Processes buffered input or, if there is none, receives once and processes that.
    fn pump(self: &Rc<Self>, core: &Core) -> Polled {
        let mut completions = 0;
        let mut received = false;
        while completions < PUMP_COMPLETIONS {
            match self.step() {
                Step::Ended(completion) => {
                    completions += 1;
                    self.ended(core, &completion);
                }
                Step::Drained if received || completions > 0 => break,
                Step::Drained => match self.receive() {
                    Ok(true) => received = true,
                    Ok(false) => return Polled::Nothing,
                    Err(loss) => return self.broken(core, loss),
                },
                Step::Lost(loss) => return self.broken(core, loss),
            }
        }
        self.after_pump(core);
        Polled::Worked
    }

    fn broken(&self, core: &Core, loss: Loss) -> Polled {
        // Best effort: send the termination request if the socket still accepts it.
        let _ = self.send();
        self.lost(core, loss);
        Polled::Worked
    }

    fn ended(&self, core: &Core, completion: &Completion) {
        if completion.tag & CALL != 0 {
            let sender = self.calls.borrow_mut().try_remove((completion.tag & !CALL) as usize);
            if let Some(sender) = sender {
                let _ = sender.send(completion.cqe);
            }
            return;
        }
        let owner = self.owner.borrow().clone();
        if let Some(owner) = owner {
            owner.completed(core, completion.tag, &completion.cqe);
        }
    }

    fn after_pump(self: &Rc<Self>, core: &Core) {
        let (ready, output) = {
            let mut qpair = self.qpair.borrow_mut();
            (qpair.is_ready(), !qpair.output().is_empty())
        };
        if ready && let Some(opening) = self.opening.borrow_mut().take() {
            let _ = opening.send(());
        }
        if output {
            self.queue_flush(core);
        }
    }

    fn step(&self) -> Step {
        let mut qpair = self.qpair.borrow_mut();
        match qpair.next() {
            Some(completion) => Step::Ended(completion),
            None => qpair.fault().map_or(Step::Drained, |fault| Step::Lost(Loss::Protocol(fault))),
        }
    }

    /// Receives once. Returns false if no data is available.
    fn receive(&self) -> Result<bool, Loss> {
        let mut stream = self.stream.borrow_mut();
        let Some(stream) = stream.as_mut() else { return Ok(false) };
        let mut qpair = self.qpair.borrow_mut();
        let result = match qpair.target() {
            Target::Scratch(space) => stream.recv(space),
            Target::Payload(part, space) => stream.recv_split(&part, space),
        };
        match result {
            Ok(0) => Err(Loss::PeerClosed),
            Ok(count) => {
                qpair.received(count);
                Ok(true)
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(false),
            Err(error) => Err(Loss::Socket(error.to_string())),
        }
    }

    /// Sends until all is sent or the socket is full.
    fn send(&self) -> Result<(), Loss> {
        let mut stream = self.stream.borrow_mut();
        let Some(stream) = stream.as_mut() else { return Ok(()) };
        let mut qpair = self.qpair.borrow_mut();
        while !qpair.output().is_empty() {
            let result = stream.send(&qpair.output().pieces());
            match result {
                Ok(count) => qpair.output().sent(count),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.writing.set(true);
                    return Ok(());
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(Loss::Socket(error.to_string())),
            }
        }
        Ok(())
    }
}

impl OnReady for Conn {
    fn readable(self: Rc<Self>, core: &Core) {
        self.poll(core);
    }

    fn writable(self: Rc<Self>, core: &Core) {
        self.writing.set(false);
        if !self.connected.replace(true) {
            let result = match self.stream.borrow_mut().as_mut() {
                Some(stream) => stream.connect_result(),
                None => return,
            };
            if let Err(error) = result {
                return self.lost(core, Loss::Socket(error.to_string()));
            }
            if let Some(watch) = self.watch.get() {
                core.poll_again(watch);
            }
        }
        self.end_of_iteration(core);
    }

    fn poll(self: Rc<Self>, core: &Core) -> Polled {
        if self.connected.get() { self.pump(core) } else { Polled::Paused }
    }

    fn end_of_iteration(self: Rc<Self>, core: &Core) {
        self.flush_queued.set(false);
        if self.writing.get() {
            return;
        }
        if let Err(loss) = self.send() {
            return self.lost(core, loss);
        }
        if self.writing.get()
            && let Some(watch) = self.watch.get()
        {
            core.want_write(watch);
        }
    }
}
