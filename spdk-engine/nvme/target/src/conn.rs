//! A connection: one socket and its [`Session`], polled by the reactor that owns it.
//!
//! *Flow.* One receive → each received command goes to the [`Owner`] → completions → one vectored send for all
//! completions of the poll iteration. Each iteration is a batch: the host processes one batch of responses while the
//! target receives the next.
//!
//! *Invariants.* A poll iteration does bounded work per connection (`PUMP_COMMANDS`, `PUMP_BYTES`, one receive), so
//! other connections are not starved. Nothing is received from a host while it is not reading its responses.
//! [`Owner::lost`] is called at most once, from the reactor loop. The owner is not called after [`Conn::close`] or
//! [`Conn::detach`].
//!
//! *Failures.* Any socket error ends the connection. A terminated session (see [`Fault`]) waits [`TERMINATED_NS`] for
//! the peer to close. A host that does not send requested data, or does not read its responses, is disconnected after
//! [`STALL_S`], or after [`STALL_UNDER_PRESSURE_S`] if other connections may need its buffers.

use std::cell::{Cell, RefCell, RefMut};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::rc::Rc;

use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use engine_reactor::log_limit::LogLimit;
use engine_reactor::net::Stream;
use engine_reactor::{Core, OnReady, Polled, WatchId};

use super::session::{Completion, Fault, Reason, Session, Target};

/// Maximum number of commands per poll iteration.
const PUMP_COMMANDS: u32 = 128;
/// Maximum bytes transferred by the commands of one poll iteration, so that data read from a device is sent while it is
/// still in the CPU caches.
const PUMP_BYTES: u32 = 1 << 20;
/// How long the peer may take to close after a termination request.
pub const TERMINATED_NS: Nanos = 30_000 * NANOS_PER_MS;
/// Seconds for which a stalled host may hold buffers.
pub const STALL_S: u8 = 60;
pub const STALL_UNDER_PRESSURE_S: u8 = 5;
/// Delay before commands retry a failed buffer allocation.
const BUFFER_RETRY_NS: Nanos = NANOS_PER_MS / 10;
/// That delay doubles up to this limit while no command gets a buffer. Otherwise, the retries of a few stalled queues
/// would take a large part of the reactor's time from other volumes.
const BUFFER_RETRY_MAX_NS: Nanos = 5 * NANOS_PER_MS;

/// The executor of a connection's commands.
pub trait Owner {
    /// Executes a command of the session. The owner completes it with [`Conn::complete`], immediately or later.
    fn execute(self: Rc<Self>, core: &Core, conn: &Rc<Conn>, slot: u16);
    /// The connection has ended; the owner closes it.
    fn lost(self: Rc<Self>, core: &Core, conn: &Rc<Conn>);
    /// Whether commands may wait indefinitely because a volume is loading.
    fn may_hold_commands(&self) -> bool {
        false
    }
}

/// A connection; see the module.
pub struct Conn {
    stream: RefCell<Option<Box<dyn Stream>>>,
    session: RefCell<Session>,
    owner: RefCell<Option<Rc<dyn Owner>>>,
    watch: Cell<Option<WatchId>>,
    writing: Cell<bool>,
    flush_queued: Cell<bool>,
    terminating: Cell<bool>,
    retry_armed: Cell<bool>,
    retry_delay: Cell<Nanos>,
    stall_armed: Cell<bool>,
    /// Seconds for which the socket has been full.
    full_s: Cell<u8>,
    /// Local and peer socket addresses.
    pub local: Option<SocketAddr>,
    pub peer: Option<SocketAddr>,
}

impl std::fmt::Debug for Conn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Conn").field("peer", &self.peer).finish()
    }
}

/// The connection has ended.
struct Lost;

enum Step {
    Execute(u16),
    /// Nothing is left to parse.
    Dry,
    Lost(Reason),
}

impl Conn {
    /// Takes ownership of a socket and its session. Processing begins with [`Self::start`].
    pub fn new(stream: Box<dyn Stream>, session: Session) -> Rc<Self> {
        let local = stream.local_addr().ok();
        let peer = stream.peer_addr().ok();
        Rc::new(Self {
            stream: RefCell::new(Some(stream)),
            session: RefCell::new(session),
            owner: RefCell::new(None),
            watch: Cell::new(None),
            writing: Cell::new(false),
            flush_queued: Cell::new(false),
            terminating: Cell::new(false),
            retry_armed: Cell::new(false),
            retry_delay: Cell::new(BUFFER_RETRY_NS),
            stall_armed: Cell::new(false),
            full_s: Cell::new(0),
            local,
            peer,
        })
    }

    /// Starts watching the socket for `owner`, and processes any data that has already arrived.
    pub fn start(self: &Rc<Self>, core: &Core, owner: Rc<dyn Owner>) {
        self.set_owner(owner);
        let raw = self.stream.borrow().as_ref().map(|s| s.raw());
        if let Some(raw) = raw {
            self.watch.set(Some(core.watch_hot(raw, Rc::clone(self) as Rc<dyn OnReady>)));
        }
    }

    /// Passes the session its first byte, which was received before this connection was created.
    pub fn put_first_byte(&self, byte: u8) {
        let mut session = self.session.borrow_mut();
        let Target::Scratch([place, ..]) = session.target() else { unreachable!("a new session has room") };
        *place = byte;
        session.received(1);
    }

    /// Stops receiving for `delay`.
    pub fn pause(self: &Rc<Self>, core: &Core, delay: Nanos) {
        if self.watch.get().is_none() {
            return;
        }
        self.unwatch(core);
        let conn = Rc::downgrade(self);
        let resume = move |core: &Core| {
            if let Some((conn, owner)) = conn.upgrade().and_then(|conn| conn.owner().map(|owner| (conn, owner))) {
                conn.start(core, owner);
                conn.writable(core);
            }
        };
        core.after(delay, Rc::new(resume));
    }

    /// Hands the connection to another owner.
    pub fn set_owner(&self, owner: Rc<dyn Owner>) {
        *self.owner.borrow_mut() = Some(owner);
    }

    /// Borrows the session. Do not hold the borrow across calls into the connection.
    pub fn session(&self) -> RefMut<'_, Session> {
        self.session.borrow_mut()
    }

    /// Whether the socket is still open.
    pub fn is_open(&self) -> bool {
        self.stream.borrow().is_some()
    }

    /// Closes the socket. In-flight commands still finish, but their completions are dropped.
    pub fn close(&self, core: &Core) {
        self.unwatch(core);
        drop(self.stream.borrow_mut().take());
        self.session.borrow_mut().stop();
        drop(self.owner.borrow_mut().take());
    }

    /// Stops reading. Responses to in-flight commands are still sent, as long as the socket does not block.
    pub fn drain(&self, core: &Core) {
        self.unwatch(core);
        self.session.borrow_mut().drain();
        drop(self.owner.borrow_mut().take());
    }

    /// Sends as much as the socket accepts without blocking, then closes it.
    pub fn flush_and_close(&self, core: &Core) {
        let _ = self.send();
        self.close(core);
    }

    /// Removes the socket and the session so that they can move to another core. Returns `None` if the connection is
    /// already closed.
    pub fn detach(&self, core: &Core) -> Option<(Box<dyn Stream>, Session)> {
        self.unwatch(core);
        drop(self.owner.borrow_mut().take());
        let stream = self.stream.borrow_mut().take()?;
        let session = self.session.borrow_mut().take();
        Some((stream, session))
    }

    fn unwatch(&self, core: &Core) {
        if let Some(watch) = self.watch.take() {
            core.unwatch(watch);
        }
    }

    /// Completes a command. The response is batched with others and sent later in the poll iteration.
    pub fn complete(self: &Rc<Self>, core: &Core, slot: u16, completion: impl Into<Completion>) {
        self.session.borrow_mut().complete(slot, completion.into());
        self.queue_flush(core);
    }

    /// Schedules pending output to be sent at the end of this poll iteration.
    pub fn queue_flush(self: &Rc<Self>, core: &Core) {
        if !self.writing.get() && !self.flush_queued.replace(true) {
            core.queue_flush(Rc::clone(self) as Rc<dyn OnReady>);
        }
    }

    /// Processes all received data immediately, ignoring the per-iteration limits. Stops if the connection is lost or
    /// closed.
    pub fn pump_all(self: &Rc<Self>, core: &Core) {
        while self.owner.borrow().is_some() && self.pump(core) == Polled::Worked {}
    }

    fn owner(&self) -> Option<Rc<dyn Owner>> {
        self.owner.borrow().clone()
    }

    /// Ends the connection as if the peer had closed it. Call only from the reactor loop.
    pub fn lost(self: &Rc<Self>, core: &Core) {
        let owner = self.owner.borrow_mut().take();
        if let Some(owner) = owner {
            owner.lost(core, self);
        }
    }

    /// Processes buffered input. If there is none, receives once and processes that.
    fn pump(self: &Rc<Self>, core: &Core) -> Polled {
        let mut commands = 0;
        let mut bytes = 0;
        let mut received = false;
        loop {
            match self.step() {
                Step::Execute(slot) => {
                    commands += 1;
                    bytes += self.session.borrow().transfer_len(slot);
                    let Some(owner) = self.owner() else { return Polled::Worked };
                    owner.execute(core, self, slot);
                    if commands == PUMP_COMMANDS || bytes >= PUMP_BYTES {
                        break;
                    }
                }
                Step::Dry if received || commands > 0 => break,
                Step::Dry => match self.receive() {
                    Ok(Polled::Worked) => {
                        received = true;
                        self.refresh_loading();
                    }
                    Ok(other) => {
                        // Parsing can leave a command waiting for a buffer, or queue a response, without yielding a
                        // command to execute.
                        self.after_pump(core);
                        return other;
                    }
                    Err(Lost) => {
                        self.lost(core);
                        return Polled::Worked;
                    }
                },
                Step::Lost(reason) => {
                    if reason != Reason::Stopped {
                        self.log_warning(core, &reason, "connection closed");
                    }
                    self.lost(core);
                    return Polled::Worked;
                }
            }
        }
        self.after_pump(core);
        Polled::Worked
    }

    fn refresh_loading(&self) {
        let is_loading = self.owner.borrow().as_ref().is_some_and(|owner| owner.may_hold_commands());
        self.session.borrow_mut().set_loading(is_loading);
    }

    fn after_pump(self: &Rc<Self>, core: &Core) {
        let (fault, starved, owed, output) = {
            let mut session = self.session.borrow_mut();
            (session.fault(), session.is_starved(), session.is_waiting_for_host(), !session.output().is_empty())
        };
        if output {
            self.queue_flush(core);
        }
        if owed {
            self.arm_stall_check(core);
        }
        if let Some(Fault::Terminated(error)) = fault
            && !self.terminating.replace(true)
        {
            self.log_warning(core, &error, "connection terminated");
            let conn = Rc::downgrade(self);
            core.after(
                TERMINATED_NS,
                Rc::new(move |core| {
                    if let Some(conn) = conn.upgrade() {
                        conn.lost(core);
                    }
                }),
            );
        }
        if starved && !self.retry_armed.replace(true) {
            let conn = Rc::downgrade(self);
            core.after(
                self.retry_delay.get(),
                Rc::new(move |core| conn.upgrade().into_iter().for_each(|c| c.retry_buffers(core))),
            );
        }
    }

    #[cold]
    fn log_warning(&self, core: &Core, why: &dyn std::fmt::Display, what: &str) {
        if let Some(left_out) = core.local(LogLimit::default).allow(core.now()) {
            tracing::warn!(peer = ?self.peer, %why, left_out, "{what}");
        }
    }

    /// Arms a timer that checks for a stall once per second while the connection waits for the host.
    #[inline(never)]
    fn arm_stall_check(self: &Rc<Self>, core: &Core) {
        if !self.stall_armed.replace(true) {
            let conn = Rc::downgrade(self);
            core.after(NANOS_PER_S, Rc::new(move |core| conn.upgrade().into_iter().for_each(|c| c.check_stall(core))));
        }
    }

    fn check_stall(self: &Rc<Self>, core: &Core) {
        self.stall_armed.set(false);
        self.full_s.set(self.full_s.get().saturating_add(self.writing.get().into()));
        let waited_s = self.session().age().max(self.full_s.get());
        let most = if self.session().is_under_buffer_pressure() { STALL_UNDER_PRESSURE_S } else { STALL_S };
        if waited_s == 0 || self.owner().is_none() {
            return;
        }
        if waited_s <= most {
            return self.arm_stall_check(core);
        }
        self.log_warning(core, &"the host keeps buffers waiting", "connection closed");
        self.lost(core);
    }

    fn retry_buffers(self: &Rc<Self>, core: &Core) {
        self.retry_armed.set(false);
        self.refresh_loading();
        let is_stalled = self.session.borrow_mut().retry_buffers_after_delay();
        self.retry_delay.update(|delay| if is_stalled { BUFFER_RETRY_MAX_NS.min(2 * delay) } else { BUFFER_RETRY_NS });
        // Work per iteration is bounded and the socket may not become readable again, so the remainder needs an
        // explicit poll.
        if self.pump(core) == Polled::Worked
            && let Some(watch) = self.watch.get()
        {
            core.poll_again(watch);
        }
    }

    fn step(&self) -> Step {
        let mut session = self.session.borrow_mut();
        if let Some(slot) = session.next_command() {
            return Step::Execute(slot);
        }
        match session.fault() {
            Some(Fault::Broken(reason)) => Step::Lost(reason),
            _ => Step::Dry,
        }
    }

    /// Receives once.
    fn receive(&self) -> Result<Polled, Lost> {
        let mut stream = self.stream.borrow_mut();
        let Some(stream) = stream.as_mut() else { return Ok(Polled::Nothing) };
        let mut session = self.session.borrow_mut();
        let result = match session.target() {
            Target::Paused => return Ok(Polled::Paused),
            Target::Scratch(space) => stream.recv(space),
            Target::Payload(part, space) => stream.recv_split(&part, space),
        };
        match result {
            Ok(0) => Err(Lost),
            Ok(count) => {
                session.received(count);
                Ok(Polled::Worked)
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(Polled::Nothing),
            Err(_) => Err(Lost),
        }
    }

    /// Sends until the output is empty or the socket is full. Returns false if the connection is lost.
    fn send(&self) -> bool {
        let mut stream = self.stream.borrow_mut();
        let Some(stream) = stream.as_mut() else { return true };
        let mut session = self.session.borrow_mut();
        while !session.output().is_empty() {
            let result = stream.send(&session.output().pieces());
            match result {
                Ok(count) => session.output().sent(count),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.writing.set(true);
                    return true;
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => return false,
            }
        }
        true
    }
}

impl OnReady for Conn {
    fn readable(self: Rc<Self>, core: &Core) {
        self.pump(core);
    }

    fn writable(self: Rc<Self>, core: &Core) {
        self.writing.set(false);
        self.full_s.set(0);
        self.end_of_iteration(core);
    }

    fn poll(self: Rc<Self>, core: &Core) -> Polled {
        self.pump(core)
    }

    fn end_of_iteration(self: Rc<Self>, core: &Core) {
        self.flush_queued.set(false);
        if self.writing.get() {
            return;
        }
        let was_clogged = self.session.borrow().is_clogged();
        if !self.send() {
            return self.lost(core);
        }
        let Some(watch) = self.watch.get() else { return };
        if self.writing.get() {
            core.want_write(watch);
            self.arm_stall_check(core);
        }
        if was_clogged && !self.session.borrow().is_clogged() {
            core.poll_again(watch);
        }
    }
}
