//! The JSON-RPC socket: framing, dispatch and responses.
//!
//! This is a Unix stream socket guarded by `<path>.lock`. A request is accepted as soon as one complete JSON value has
//! arrived; no delimiter is needed. Handlers run as tasks on the control core, so slow ones do not delay others.
//! Responses are sent when they are ready, and matched by `id`.
//!
//! *Invariants.* A request is at most [`REQUEST_BYTES_MAX`] long and nested at most [`DEPTH_MAX`] deep. At most
//! [`CONNECTIONS_MAX`] connections are open. At most [`IN_FLIGHT_MAX`] requests run per connection; further requests
//! wait in a bounded input buffer. A connection counts against [`CONNECTIONS_MAX`] once it has sent a complete request.
//! Until then it is in a pool of [`PENDING_MAX`] with a deadline ([`engine_reactor::listener`]). Responses have the fields
//! `jsonrpc`, `id`, then `result` or `error`, and end in a newline.
//!
//! *Failures.* Malformed JSON gets a parse error, and the connection is then closed. A client that has closed its
//! writing side still gets its responses.
//!
//! Source: the observed socket behavior of SPDK v26.09.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use engine_reactor::listener::{HANDSHAKE_NS, Pool, Ticket, accept_failed, bind_private};
use engine_reactor::log_limit::LogLimit;
use engine_reactor::net::{Listener, Piece, Stream};
use engine_reactor::{Core, OnReady, WatchId};
use engine_rpc::code;
use nix::fcntl::{Flock, FlockArg};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use serde_json::{Value, json};

use super::{Methods, RpcError, RpcResult};
use crate::app::App;

/// Maximum request size in bytes.
pub const REQUEST_BYTES_MAX: usize = 1 << 20;
/// Maximum nesting depth of a request.
pub const DEPTH_MAX: usize = 64;
/// Maximum number of connections that have sent a request.
pub const CONNECTIONS_MAX: usize = 64;
/// Maximum number of connections that have not sent a complete request yet.
pub const PENDING_MAX: usize = 256;
/// Connections accepted before other work of the core runs.
const ACCEPTS_MAX: usize = 16;
/// Name of this listener in the log.
const KIND: &str = "JSON-RPC";
/// Requests of one connection that may run at the same time.
pub const IN_FLIGHT_MAX: usize = 64;
/// Maximum bytes of responses queued for a slow reader before its connection is closed.
pub const OUTPUT_BYTES_MAX: usize = 32 << 20;

/// A running RPC server; dropping it closes the socket and removes the file.
pub struct Server {
    inner: Rc<Inner>,
    watch: WatchId,
    path: PathBuf,
    _epoll: Epoll,
    _lock: Flock<File>,
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server").field("path", &self.path).finish()
    }
}

struct Inner {
    app: App,
    methods: Rc<Methods>,
    listener: RefCell<Box<dyn Listener>>,
    /// Whether accepting is paused until a timer resumes it.
    is_paused: Cell<bool>,
    pending: Rc<Pool>,
    open: Rc<Cell<usize>>,
}

impl Server {
    /// Listens at `path`.
    ///
    /// # Errors
    /// If another process holds the lock, or the socket cannot be created.
    pub fn start(app: App, methods: Rc<Methods>, path: &Path) -> io::Result<Self> {
        let lock = acquire_lock_file(path)?;
        match std::fs::symlink_metadata(path) {
            Ok(meta) if meta.file_type().is_socket() => std::fs::remove_file(path)?,
            Ok(_) => return Err(io::Error::new(io::ErrorKind::AlreadyExists, "the path exists and is not a socket")),
            Err(_) => {}
        }
        let listener = bind_private(path)?;
        // An io_uring poll keeps its file open until the kernel has torn down the ring, some time after the process was
        // killed. Clients would connect to the dead socket and be reset. An epoll instance holds no such reference.
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        epoll.add(&listener, EpollEvent::new(EpollFlags::EPOLLIN, 0))?;
        let fd = epoll.0.as_raw_fd();
        let core = app.core().clone();
        let inner = Rc::new(Inner {
            app,
            methods,
            listener: RefCell::new(Box::new(listener)),
            is_paused: Cell::new(false),
            pending: Pool::new(KIND, PENDING_MAX),
            open: Rc::default(),
        });
        let watch = core.watch(fd, Rc::clone(&inner) as Rc<dyn OnReady>);
        Ok(Self { inner, watch, path: path.to_owned(), _epoll: epoll, _lock: lock })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.inner.app.core().unwatch(self.watch);
        let _ = std::fs::remove_file(&self.path);
    }
}

fn acquire_lock_file(path: &Path) -> io::Result<Flock<File>> {
    let mut name = path.as_os_str().to_owned();
    name.push(".lock");
    // Do not follow symbolic links, because the default path is in a world-writable directory.
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        .custom_flags(libc::O_NOFOLLOW)
        .open(&name)?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, error)| {
        let text = format!("{} is in use by another process ({error})", path.display());
        io::Error::new(io::ErrorKind::AddrInUse, text)
    })
}

impl OnReady for Inner {
    fn readable(self: Rc<Self>, core: &Core) {
        if self.is_paused.get() {
            return;
        }
        let mut delay = 0;
        for _ in 0..ACCEPTS_MAX {
            let accepted = self.listener.borrow_mut().accept();
            match accepted {
                Ok(stream) => Connection::start(core, &self, stream),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(error) => {
                    delay = accept_failed(core, KIND, &error);
                    break;
                }
            }
        }
        self.is_paused.set(true);
        let server = Rc::downgrade(&self);
        let resume = move |core: &Core| {
            if let Some(server) = server.upgrade() {
                server.is_paused.set(false);
                server.readable(core);
            }
        };
        // A timer without a delay would run again in this poll iteration, before the new connections are read.
        core.after(delay.max(1), Rc::new(resume));
    }

    fn writable(self: Rc<Self>, _core: &Core) {}
}

struct Connection {
    app: App,
    methods: Rc<Methods>,
    stream: RefCell<Box<dyn Stream>>,
    watch: Cell<Option<WatchId>>,
    input: RefCell<Vec<u8>>,
    output: RefCell<VecDeque<u8>>,
    in_flight: Cell<usize>,
    /// The peer has closed its side or sent malformed input. Respond to the running requests, then close.
    finishing: Cell<bool>,
    /// Held until the first complete request; from then on the connection is counted in `open`.
    ticket: RefCell<Option<Ticket>>,
    open: Rc<Cell<usize>>,
}

impl Connection {
    fn start(core: &Core, server: &Inner, stream: Box<dyn Stream>) {
        let fd = stream.raw();
        let source = stream.source();
        let connection = Rc::new(Self {
            app: server.app.clone(),
            methods: Rc::clone(&server.methods),
            stream: RefCell::new(stream),
            watch: Cell::new(None),
            input: RefCell::default(),
            output: RefCell::default(),
            in_flight: Cell::new(0),
            finishing: Cell::new(false),
            ticket: RefCell::default(),
            open: Rc::clone(&server.open),
        });
        let watch = core.watch(fd, Rc::clone(&connection) as Rc<dyn OnReady>);
        connection.watch.set(Some(watch));
        let weak = Rc::downgrade(&connection);
        let close = Rc::new(move |_: &Core| weak.upgrade().into_iter().for_each(|connection| connection.close()));
        connection.ticket.replace(Some(server.pending.admit(core, source, Some(HANDSHAKE_NS), close)));
    }

    fn close(&self) {
        if let Some(watch) = self.watch.take() {
            self.app.core().unwatch(watch);
            if self.ticket.take().is_none() {
                self.open.set(self.open.get() - 1);
            }
        }
    }

    /// Counts the connection as open at its first request; false if there are too many.
    fn establish(&self) -> bool {
        if self.ticket.borrow().is_none() {
            return true;
        }
        let core = self.app.core();
        let limit = CONNECTIONS_MAX;
        if self.open.get() >= limit {
            if let Some(left_out) = core.local(LogLimit::default).allow(core.now()) {
                tracing::warn!(limit, left_out, "RPC connection closed: too many are open");
            }
            return false;
        }
        self.ticket.take();
        self.open.set(self.open.get() + 1);
        true
    }

    fn fill(&self) -> bool {
        let mut chunk = [0u8; 16 << 10];
        while self.input.borrow().len() <= REQUEST_BYTES_MAX {
            let got = self.stream.borrow_mut().recv(&mut chunk);
            match got {
                Ok(0) => {
                    self.finishing.set(true);
                    return true;
                }
                Ok(n) => self.input.borrow_mut().extend_from_slice(&chunk[..n]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return true,
                Err(_) => return false,
            }
        }
        true
    }

    fn take_requests(self: &Rc<Self>) {
        while self.in_flight.get() < IN_FLIGHT_MAX {
            let taken = next_value(&self.input.borrow());
            match taken {
                Ok(Some(_)) if !self.establish() => return self.close(),
                Ok(Some((value, used))) => {
                    self.input.borrow_mut().drain(..used);
                    self.dispatch(value);
                }
                Ok(None) if self.input.borrow().len() <= REQUEST_BYTES_MAX => return,
                Ok(None) | Err(()) => {
                    self.input.borrow_mut().clear();
                    self.finishing.set(true);
                    return self.answer(&error_response(&Value::Null, &RpcError::new(code::PARSE, "Parse error")));
                }
            }
        }
    }

    fn dispatch(self: &Rc<Self>, request: Value) {
        self.in_flight.set(self.in_flight.get() + 1);
        let connection = Rc::clone(self);
        self.app.core().spawn(async move {
            let answer = handle(&connection.app, &connection.methods, request).await;
            connection.in_flight.set(connection.in_flight.get() - 1);
            if let Some(answer) = answer {
                connection.answer(&answer);
            }
            connection.advance();
        });
    }

    fn answer(&self, answer: &Value) {
        if self.watch.get().is_none() {
            return;
        }
        let mut output = self.output.borrow_mut();
        output.extend(answer.to_string().as_bytes());
        output.push_back(b'\n');
        drop(output);
        self.flush();
    }

    fn flush(&self) {
        loop {
            let mut output = self.output.borrow_mut();
            if output.is_empty() {
                return;
            }
            let sent = self.stream.borrow_mut().send(&[Piece::Bytes(output.make_contiguous())]);
            match sent {
                Ok(n) => drop(output.drain(..n)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && output.len() <= OUTPUT_BYTES_MAX => {
                    if let Some(watch) = self.watch.get() {
                        self.app.core().want_write(watch);
                    }
                    return;
                }
                Err(_) => {
                    output.clear();
                    drop(output);
                    return self.close();
                }
            }
        }
    }

    /// Makes progress after any change: accepts further requests, or closes the connection once all responses are sent.
    fn advance(self: &Rc<Self>) {
        if self.watch.get().is_none() {
            return;
        }
        self.take_requests();
        if self.finishing.get() && self.in_flight.get() == 0 && self.output.borrow().is_empty() {
            self.close();
        }
    }
}

impl OnReady for Connection {
    fn readable(self: Rc<Self>, _core: &Core) {
        if self.finishing.get() || self.fill() {
            self.advance();
        } else {
            self.close();
        }
    }

    fn writable(self: Rc<Self>, _core: &Core) {
        self.flush();
        self.advance();
    }
}

/// The first complete JSON value of `bytes` and how many bytes it took; `None` when more are needed.
fn next_value(bytes: &[u8]) -> Result<Option<(Value, usize)>, ()> {
    let skipped = bytes.iter().take_while(|b| b.is_ascii_whitespace()).count();
    let rest = &bytes[skipped..];
    if rest.is_empty() {
        return Ok(None);
    }
    // Requests are objects or arrays. Other values are rejected, because a complete one cannot always be distinguished
    // from a prefix.
    if !matches!(rest[0], b'{' | b'[') {
        return Err(());
    }
    let mut stream = serde_json::Deserializer::from_slice(rest).into_iter::<Strict>();
    match stream.next() {
        Some(Ok(Strict(value))) if depth(&value) <= DEPTH_MAX => Ok(Some((value, skipped + stream.byte_offset()))),
        Some(Err(error)) if error.is_eof() => Ok(None),
        None => Ok(None),
        Some(_) => Err(()),
    }
}

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(members) => 1 + members.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// A JSON value in which duplicate object keys are preserved under another name, so that strict decoding fails.
struct Strict(Value);

impl<'de> serde::Deserialize<'de> for Strict {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(StrictVisitor).map(Strict)
    }
}

struct StrictVisitor;

impl<'de> serde::de::Visitor<'de> for StrictVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a JSON value")
    }
    fn visit_bool<E>(self, v: bool) -> Result<Value, E> {
        Ok(Value::Bool(v))
    }
    fn visit_i64<E>(self, v: i64) -> Result<Value, E> {
        Ok(Value::from(v))
    }
    fn visit_u64<E>(self, v: u64) -> Result<Value, E> {
        Ok(Value::from(v))
    }
    fn visit_f64<E>(self, v: f64) -> Result<Value, E> {
        Ok(Value::from(v))
    }
    fn visit_str<E>(self, v: &str) -> Result<Value, E> {
        Ok(Value::from(v))
    }
    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }
    fn visit_seq<A: serde::de::SeqAccess<'de>>(self, mut seq: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(Strict(item)) = seq.next_element()? {
            items.push(item);
        }
        Ok(Value::Array(items))
    }
    fn visit_map<A: serde::de::MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut members = serde_json::Map::new();
        while let Some((name, Strict(value))) = map.next_entry::<String, Strict>()? {
            if let Some(earlier) = members.insert(name.clone(), value) {
                // Keep the duplicate, so that parameter decoding fails rather than the connection.
                members.insert(format!("{name} (again)"), earlier);
            }
        }
        Ok(Value::Object(members))
    }
}

fn error_response(id: &Value, error: &RpcError) -> Value {
    json!({ "jsonrpc": "2.0", "id": id, "error": { "code": error.code, "message": error.message } })
}

/// Handles one request or batch. Returns `None` if there is no response to send.
async fn handle(app: &App, methods: &Rc<Methods>, request: Value) -> Option<Value> {
    let Value::Array(batch) = request else { return handle_one(app, methods, request).await };
    if batch.is_empty() {
        return Some(error_response(&Value::Null, &RpcError::new(code::INVALID_REQUEST, "Invalid request")));
    }
    let mut running: futures::stream::FuturesUnordered<_> =
        batch.into_iter().map(|one| handle_one(app, methods, one)).collect();
    let mut answers = Vec::new();
    while let Some(answer) = futures::StreamExt::next(&mut running).await {
        answers.extend(answer);
    }
    (!answers.is_empty()).then_some(Value::Array(answers))
}

async fn handle_one(app: &App, methods: &Rc<Methods>, request: Value) -> Option<Value> {
    let invalid = || RpcError::new(code::INVALID_REQUEST, "Invalid request");
    let Value::Object(mut request) = request else { return Some(error_response(&Value::Null, &invalid())) };
    let id = request.remove("id").unwrap_or(Value::Null);
    let method = request.remove("method");
    let params = request.remove("params").filter(|p| !p.is_null());
    let version = request.remove("jsonrpc");
    let well_formed = matches!(id, Value::String(_) | Value::Number(_) | Value::Null)
        && version.is_none_or(|v| v == "2.0")
        && params.as_ref().is_none_or(|p| p.is_object() || p.is_array())
        && request.is_empty();
    let (true, Some(Value::String(method))) = (well_formed, method) else {
        return Some(error_response(&id, &invalid()));
    };
    match call(app, methods, &method, params).await {
        Ok(_) if id.is_null() => None,
        Ok(result) => Some(json!({ "jsonrpc": "2.0", "id": id, "result": result })),
        Err(error) => Some(error_response(&id, &error)),
    }
}

/// Calls a method by name, checking the phase.
pub async fn call(app: &App, methods: &Rc<Methods>, name: &str, params: Option<Value>) -> RpcResult {
    let Some(method) = methods.table.get(name) else {
        return Err(RpcError::new(code::METHOD_NOT_FOUND, "Method not found"));
    };
    if !method.when.allows(app.phase()) {
        let text = match method.when {
            super::When::Startup => {
                "Method may only be called before framework is initialized. Use --wait-for-rpc command line \
                 parameter and then issue this RPC before the framework_start_init RPC."
            }
            _ => "Method may only be called after framework is initialized using framework_start_init RPC.",
        };
        return Err(RpcError::new(code::WRONG_PHASE, text));
    }
    (method.handler)(app.clone(), params).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_taken_as_soon_as_they_are_complete() {
        let text = br#" {"a":1}{"b":[2]} [3"#;
        let (first, used) = next_value(text).unwrap().unwrap();
        assert_eq!(first, json!({"a":1}));
        let (second, more) = next_value(&text[used..]).unwrap().unwrap();
        assert_eq!(second, json!({"b":[2]}));
        assert_eq!(next_value(&text[used + more..]), Ok(None));
    }

    #[test]
    fn malformed_text_is_distinguished_from_incomplete_text() {
        assert_eq!(next_value(b"{\"a\":"), Ok(None));
        assert_eq!(next_value(b"{]"), Err(()));
        assert_eq!(next_value(b"x"), Err(()));
        let deep = [vec![b'['; 100], vec![b']'; 100]].concat();
        assert_eq!(next_value(&deep), Err(()));
    }

    #[test]
    fn a_member_named_twice_makes_decoding_fail() {
        let (value, _) = next_value(br#"{"name":"a","name":"b"}"#).unwrap().unwrap();
        assert_eq!(value.as_object().map(serde_json::Map::len), Some(2));
    }
}
