//! Client for the data plane's JSON-RPC socket, the agent's only means of controlling a data plane.
//!
//! One connection carries many concurrent calls. Responses are matched by `id`, because asynchronous methods complete
//! out of order. [`Client`] is a cheap handle, and two tasks own the two halves of the socket.
//!
//! [`Client::request`] calls a method that [`engine_rpc::method`] declares. The submodules wrap the methods that need
//! more than that, such as a special deadline or the handling of a missing object. No call is retried.
//!
//! *Invariants.* Every call has a deadline, which restarts while a long operation makes progress. At most [`CALLS_MAX`]
//! calls on a connection are within their first deadline. A client never
//! reconnects: once its connection is closed, every call fails with [`RpcError::Disconnected`], and the supervisor
//! identifies the new process. A response therefore always comes from the process that the caller expects.
//!
//! *Failures.* After [`RpcError::Timeout`] or [`RpcError::Disconnected`], the outcome is unknown, and callers read the
//! state before they retry. [`RpcError::Method`] is an error returned by the data plane.

mod addax;
mod coalesce;
mod framing;
mod frontends;
mod gate;
mod lvol;
mod spdk;

pub use addax::MirrorOptions;
pub use engine_rpc::code;
pub use engine_rpc::request::{CreateMirror, LegParams, UpdateOutcome};
pub use engine_rpc::spdk::{AnaState, AttachParams, Bdev, Listener, Lvstore, Subsystem};
pub use engine_rpc::{
    CorruptedRange, CorruptionOutcome, Departure, Event, FailureCause, LegState, LegStatus, MirrorConfig,
    MirrorIntegrity, MirrorState, MirrorStatus, PendingUpdate, UpdateReason,
};
pub use framing::{Framer, FramingError, VALUE_BYTES_MAX};
pub use lvol::{Lvol, LvolRelatives};
pub use spdk::NewSubsystem;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use engine_rpc::lvol::GetActivity;
use engine_rpc::method::{self, Method};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use self::coalesce::CoalescedLists;

/// Maximum number of calls in flight on one connection. The socket buffers 256 KiB of requests, and requests are below
/// 4 KiB except for large labels.
pub const CALLS_MAX: usize = 32;
/// Deadline of calls that only read or create objects.
pub const CALL_DEADLINE: Duration = Duration::from_secs(10);
/// How long a call may wait until fewer than [`CALLS_MAX`] others are in flight. Each of them has a deadline.
pub const QUEUE_DEADLINE: Duration = Duration::from_secs(60);
/// Deadline of connecting to the socket.
pub const CONNECT_DEADLINE: Duration = Duration::from_secs(5);

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RpcError {
    /// The socket does not accept connections.
    #[error("cannot connect to the data plane's socket {path}: {source}")]
    Connect {
        /// The socket.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The connection closed before the response arrived.
    #[error("{method}: the data plane closed its socket")]
    Disconnected {
        /// The method called.
        method: String,
    },
    /// The call timed out.
    #[error("{method}: no response from the data plane within {after:?}")]
    Timeout {
        /// The method called.
        method: String,
        /// The deadline that passed.
        after: Duration,
    },
    /// The data plane returned an error.
    #[error("{method}: {message} (code {code})")]
    Method {
        /// The method called.
        method: String,
        /// JSON-RPC code, or a negated errno.
        code: i64,
        /// The data plane's error message.
        message: String,
    },
    /// The response does not have the expected format.
    #[error("{method}: unexpected response: {reason}")]
    Answer {
        /// The method called.
        method: String,
        /// What is wrong with it.
        reason: String,
    },
}

/// The messages in which the `bdev_lvol_*` methods report an errno, as SPDK does, and the code that each stands for.
const LVOL_MESSAGES: [(&str, i64); 5] = [
    ("No such file or directory", code::NO_ENTRY),
    ("Device or resource busy", code::BUSY),
    ("File exists", code::EXISTS),
    ("No such device", code::NO_DEVICE),
    ("No space left on device", code::NO_SPACE),
];

impl RpcError {
    /// Returns the error code from the data plane, if any.
    pub fn code(&self) -> Option<i64> {
        match self {
            Self::Method { code, .. } => Some(*code),
            _ => None,
        }
    }

    /// Returns the code that identifies the reason. Once an operation has started, the `bdev_lvol_*` methods report all
    /// failures with a generic code, so the reason is in the message.
    fn reason(&self) -> Option<i64> {
        match self {
            Self::Method { method, code: code::INVALID_PARAMS | code::INTERNAL, message }
                if method.starts_with("bdev_lvol_") =>
            {
                LVOL_MESSAGES.iter().find(|(text, _)| *text == message.as_str()).map(|(_, reason)| *reason)
            }
            _ => self.code(),
        }
    }

    /// Returns whether the object to create already exists.
    pub fn is_already_exists(&self) -> bool {
        self.reason() == Some(code::EXISTS)
    }

    /// Returns whether the disk or its metadata area is full.
    pub fn is_out_of_space(&self) -> bool {
        self.reason() == Some(code::NO_SPACE)
    }

    /// Returns whether a copy has met an unreadable block that it could not mark as lost.
    pub fn is_unreadable(&self) -> bool {
        self.reason() == Some(code::NO_DATA)
    }

    /// Returns whether the object is busy with another operation.
    pub fn is_busy(&self) -> bool {
        self.reason() == Some(code::BUSY)
    }

    /// Returns whether the object does not exist. This is false if the method does not exist, because the object may.
    pub fn is_not_found(&self) -> bool {
        matches!(self.reason(), Some(code::NO_DEVICE | code::NO_ENTRY | code::NO_ADDRESS))
    }

    /// Returns whether one of SPDK's `nvmf_*` methods did not find the subsystem. They have no code for this.
    fn is_missing_subsystem(&self, nqn: &str) -> bool {
        let expected = format!("Subsystem with NQN '{nqn}' not found");
        matches!(self, Self::Method { code: code::INVALID_PARAMS, message, .. } if *message == expected)
    }
}

type Answer = Result<Value, (i64, String)>;
type Waiters = Arc<std::sync::Mutex<HashMap<u64, oneshot::Sender<Answer>>>>;

/// A handle on one connection to a data plane.
#[derive(Clone, Debug)]
pub struct Client {
    requests: mpsc::Sender<Vec<u8>>,
    waiters: Waiters,
    ids: Arc<AtomicU64>,
    permits: Arc<Semaphore>,
    closed: CancellationToken,
    looks: Arc<CoalescedLists>,
}

impl Client {
    /// Connects to the socket of a data plane.
    ///
    /// # Errors
    /// [`RpcError::Connect`].
    pub async fn connect(path: &Path) -> Result<Self, RpcError> {
        let error = |source| RpcError::Connect { path: path.to_owned(), source };
        let stream = tokio::time::timeout(CONNECT_DEADLINE, UnixStream::connect(path))
            .await
            .map_err(|_| error(std::io::ErrorKind::TimedOut.into()))?
            .map_err(error)?;
        Ok(Self::over(stream))
    }

    /// Creates a client on an existing connection.
    pub fn over(stream: UnixStream) -> Self {
        let (read, write) = stream.into_split();
        let (requests, queue) = mpsc::channel(CALLS_MAX);
        let client = Self {
            requests,
            waiters: Waiters::default(),
            ids: Arc::new(AtomicU64::new(1)),
            permits: Arc::new(Semaphore::new(CALLS_MAX)),
            closed: CancellationToken::new(),
            looks: Arc::default(),
        };
        tokio::spawn(read_responses(read, client.waiters.clone(), client.closed.clone()));
        tokio::spawn(write_requests(write, queue, client.closed.clone()));
        client
    }

    /// Waits until the connection is closed.
    pub async fn closed(&self) {
        self.closed.cancelled().await;
    }

    /// Whether the connection is gone.
    pub fn is_closed(&self) -> bool {
        self.closed.is_cancelled()
    }

    /// Calls a declared method with [`CALL_DEADLINE`].
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn request<P: Serialize, R: DeserializeOwned>(
        &self,
        method: Method<P, R>,
        params: &P,
    ) -> Result<R, RpcError> {
        self.request_within(method, params, CALL_DEADLINE).await
    }

    /// Calls a declared method with a deadline, as [`Self::call`] does.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn request_within<P: Serialize, R: DeserializeOwned>(
        &self,
        method: Method<P, R>,
        params: &P,
        deadline: Duration,
    ) -> Result<R, RpcError> {
        parse(method, self.call(method.name, json!(params), deadline).await?)
    }

    /// Calls a method and waits at most `deadline` for its result. The deadline starts when the call is sent, after
    /// queuing for up to [`QUEUE_DEADLINE`]. `params` is omitted if it is `Null`.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn call(&self, method: &str, params: Value, deadline: Duration) -> Result<Value, RpcError> {
        let _permit = self.permit(method).await?;
        let late = |_| RpcError::Timeout { method: method.to_owned(), after: deadline };
        tokio::time::timeout(deadline, self.exchange(method, params)).await.map_err(late)?
    }

    async fn permit(&self, method: &str) -> Result<SemaphorePermit<'_>, RpcError> {
        let turn = tokio::time::timeout(QUEUE_DEADLINE, self.permits.acquire()).await;
        turn.map_err(|_| RpcError::Timeout { method: method.to_owned(), after: QUEUE_DEADLINE })?
            .map_err(|_| RpcError::Disconnected { method: method.to_owned() })
    }

    /// Calls a method whose duration grows with the data. The call times out only after a period of `deadline` in which
    /// the disk has completed no request. `disk` is as in [`GetActivity::name`].
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn request_long<P: Serialize, R: DeserializeOwned>(
        &self,
        method: Method<P, R>,
        params: &P,
        disk: Option<&str>,
        deadline: Duration,
    ) -> Result<R, RpcError> {
        parse(method, self.call_long(method.name, json!(params), disk, deadline).await?)
    }

    async fn call_long(
        &self,
        method: &str,
        params: Value,
        disk: Option<&str>,
        deadline: Duration,
    ) -> Result<Value, RpcError> {
        let permit = self.permit(method).await?;
        let stalled = async {
            // Most calls end before the first sample.
            tokio::time::sleep(deadline / 2).await;
            // Long calls must not keep all others waiting, which include the samples.
            drop(permit);
            let disk = GetActivity { name: disk.map(str::to_owned) };
            let sample = async || Some(self.request(method::addax_lvol_get_activity, &disk).await.ok()?.requests);
            let mut before = sample().await;
            loop {
                tokio::time::sleep(deadline).await;
                match sample().await {
                    now @ Some(_) if now != before => before = now,
                    _ => break,
                }
            }
        };
        tokio::select! {
            biased;
            answer = self.exchange(method, params) => answer,
            () = Box::pin(stalled) => Err(RpcError::Timeout { method: method.to_owned(), after: deadline }),
        }
    }

    async fn exchange(&self, method: &str, params: Value) -> Result<Value, RpcError> {
        crate::steps::before(method);
        let gone = || RpcError::Disconnected { method: method.to_owned() };
        let id = self.ids.fetch_add(1, Ordering::Relaxed);
        let (answer, wait) = oneshot::channel();
        let _forget = WaiterGuard { waiters: &self.waiters, id };
        // Register the waiter before checking for a closed connection. The reader marks the connection as closed and
        // then drops all waiters, so this call sees one or the other.
        lock(&self.waiters).insert(id, answer);
        if self.is_closed() {
            return Err(gone());
        }
        self.requests.send(request(id, method, params)).await.map_err(|_| gone())?;
        match wait.await {
            Ok(Ok(value)) => Ok(value),
            Ok(Err((code, message))) => Err(RpcError::Method { method: method.to_owned(), code, message }),
            Err(_) => Err(gone()),
        }
    }
}

/// Decodes the result of a method.
pub(crate) fn parse<P, R: DeserializeOwned>(method: Method<P, R>, result: Value) -> Result<R, RpcError> {
    method
        .decode_result(result)
        .map_err(|error| RpcError::Answer { method: method.name.to_owned(), reason: error.to_string() })
}

/// Converts a duration for a parameter in milliseconds.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Treats the removal of an object that does not exist as a success.
pub(crate) fn ignore_not_found(result: Result<(), RpcError>) -> Result<(), RpcError> {
    result.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
}

/// Removes a call's waiter on drop, so that cancelled calls leave nothing behind.
struct WaiterGuard<'a> {
    waiters: &'a Waiters,
    id: u64,
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        lock(self.waiters).remove(&self.id);
    }
}

fn lock(waiters: &Waiters) -> std::sync::MutexGuard<'_, HashMap<u64, oneshot::Sender<Answer>>> {
    // Ignore poisoning. Every change to the map is a single operation, so a panic cannot leave the map inconsistent.
    waiters.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

fn request(id: u64, method: &str, params: Value) -> Vec<u8> {
    let mut request = json!({"jsonrpc": "2.0", "id": id, "method": method});
    if !params.is_null() {
        request["params"] = params;
    }
    let mut bytes = request.to_string().into_bytes();
    bytes.push(b'\n');
    bytes
}

async fn write_requests(mut write: OwnedWriteHalf, mut queue: mpsc::Receiver<Vec<u8>>, closed: CancellationToken) {
    loop {
        let bytes = tokio::select! {
            () = closed.cancelled() => break,
            next = queue.recv() => match next {
                Some(bytes) => bytes,
                None => break,
            },
        };
        tokio::select! {
            () = closed.cancelled() => break,
            result = write.write_all(&bytes) => if result.is_err() { break },
        }
    }
    closed.cancel();
}

async fn read_responses(mut read: OwnedReadHalf, waiters: Waiters, closed: CancellationToken) {
    let mut framer = Framer::new();
    let mut chunk = vec![0_u8; 16 * 1024];
    loop {
        let count = tokio::select! {
            () = closed.cancelled() => break,
            result = read.read(&mut chunk) => result.unwrap_or(0),
        };
        if count == 0 {
            break;
        }
        framer.push(&chunk[..count]);
        if let Err(error) = deliver_all(&mut framer, &waiters) {
            tracing::warn!(%error, "invalid data on the data plane's socket; closing it");
            break;
        }
    }
    closed.cancel();
    lock(&waiters).clear();
}

fn deliver_all(framer: &mut Framer, waiters: &Waiters) -> Result<(), FramingError> {
    while let Some(mut value) = framer.next_value()? {
        let Some(id) = value.get("id").and_then(Value::as_u64) else {
            tracing::warn!(answer = %value, "the data plane sent a response without an id");
            continue;
        };
        let answer = match value.get("error") {
            Some(error) => Err((
                error.get("code").and_then(Value::as_i64).unwrap_or_default(),
                error.get("message").and_then(Value::as_str).unwrap_or("no message").to_owned(),
            )),
            None => Ok(value.get_mut("result").map(Value::take).unwrap_or_default()),
        };
        // There is no waiter if the call has timed out.
        if let Some(waiter) = lock(waiters).remove(&id) {
            let _ = waiter.send(answer);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
