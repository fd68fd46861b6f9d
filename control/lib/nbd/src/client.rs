//! An NBD client for one connection, with concurrent requests.
//!
//! *Invariants.* The client never reconnects, so all its requests reach the device that was exported when it connected.
//! A cancelled request leaves the connection usable. Dropping the client closes the connection.
//!
//! *Failures.* A request that exceeds [`DEADLINE`] closes the connection. Once the connection is closed, every request
//! fails. A write that failed or was cancelled may have taken effect.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use super::{
    CHUNK_BLOCK_STATUS, CHUNK_DATA, CHUNK_DONE, CHUNK_ERROR, CHUNK_HOLE, CHUNK_NONE, FIXED_NEWSTYLE, NO_ZEROES,
    OPTION_MAGIC, REQUEST_BYTES_MAX, REQUEST_MAGIC, SERVER_MAGIC, SIMPLE_REPLY_MAGIC, STRUCTURED_REPLY_MAGIC,
    allocation, command, fields, option, violation,
};

/// The deadline of the handshake and of each request. It exceeds the time that a mirror needs to eject a replica.
pub(super) const DEADLINE: Duration = Duration::from_secs(90);
/// The maximum number of requests that await a reply.
const IN_FLIGHT_MAX: usize = 32;
/// The size of one read request. The engine serves hosts between requests, so large ones would delay them.
const READ_BYTES: usize = 128 << 10;
/// The transmission flag of a server that accepts [`DO_NOT_FRAGMENT`].
const CAN_SEND_UNFRAGMENTED: u16 = 1 << 7;
/// The flag of a read whose data must arrive in one chunk. Without it, `qemu-nbd` closes the connection when its disk
/// fails a read, so a bad sector would look like a network fault.
const DO_NOT_FRAGMENT: u16 = 1 << 2;
/// The largest read with that flag that every server must accept.
const UNFRAGMENTED_READ_BYTES: usize = 64 << 10;

struct Request {
    command: u16,
    offset: u64,
    length: u32,
    data: Bytes,
    /// The destination of a read, which the reply returns, and the part of it to fill.
    buffer: (Vec<u8>, Range<usize>),
    /// The parts of the buffer that the reply has filled so far.
    filled: Vec<Range<usize>>,
    /// The error number that the reply has reported, or 0.
    error: u32,
    reply: oneshot::Sender<io::Result<Vec<u8>>>,
    _permit: OwnedSemaphorePermit,
}

/// A connection to an NBD export. Offsets and lengths are in bytes, and must be multiples of the export's block size.
#[derive(Debug)]
pub struct Client {
    size: u64,
    /// The granularity of the list of allocated ranges, if the connection can provide one.
    block_bytes: Option<u64>,
    /// The maximum size of a read request.
    read_bytes: usize,
    requests: mpsc::Sender<Request>,
    permits: std::sync::Arc<Semaphore>,
    task: AbortHandle,
}

impl Client {
    /// Connects to the export `name` on a Unix socket.
    ///
    /// # Errors
    /// Fails if the socket or the export does not exist, or if the handshake times out.
    pub async fn connect(socket: &Path, name: &str) -> io::Result<Self> {
        Self::start(timeout(DEADLINE, UnixStream::connect(socket)).await??, name).await
    }

    /// Connects to the export `name` over an open stream.
    ///
    /// # Errors
    /// Fails if the export does not exist, or if the handshake times out.
    pub async fn start(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, name: &str) -> io::Result<Self> {
        Self::handshake(stream, name, None).await
    }

    /// Like [`Self::start`], but [`crate::Source::extents`] lists the allocated ranges over the same connection. They are
    /// widened to multiples of `block_bytes`, so the last one can end beyond the export.
    ///
    /// # Errors
    /// Also fails if the server does not report allocation.
    pub async fn start_with_allocation(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        name: &str,
        block_bytes: u64,
    ) -> io::Result<Self> {
        Self::handshake(stream, name, Some(block_bytes)).await
    }

    async fn handshake(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        name: &str,
        block_bytes: Option<u64>,
    ) -> io::Result<Self> {
        let mut stream = BufReader::new(stream);
        timeout(DEADLINE, greet(&mut stream)).await??;
        if block_bytes.is_some() {
            timeout(DEADLINE, allocation::select(&mut stream, name)).await??;
        }
        let (size, flags) = timeout(DEADLINE, select_export(&mut stream, name)).await??;
        let is_unfragmented = flags & CAN_SEND_UNFRAGMENTED != 0;
        let (reader, writer) = tokio::io::split(stream);
        let (requests, queue) = mpsc::channel(IN_FLIGHT_MAX);
        let task = tokio::spawn(async move {
            let pending = Mutex::default();
            let outcome = tokio::select! {
                outcome = send(writer, queue, &pending, is_unfragmented) => outcome,
                outcome = receive(reader, &pending) => outcome,
            };
            tracing::debug!(?outcome, "NBD connection closed");
        });
        Ok(Self {
            size,
            block_bytes,
            read_bytes: if is_unfragmented { UNFRAGMENTED_READ_BYTES } else { READ_BYTES },
            requests,
            permits: Semaphore::new(IN_FLIGHT_MAX).into(),
            task: task.abort_handle(),
        })
    }

    /// Returns the size of the export in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Fills and returns `buffer`.
    ///
    /// # Errors
    /// This and the following methods fail with the server's error, on a timeout, or if the connection is closed.
    pub async fn read(&self, offset: u64, mut buffer: Vec<u8>) -> io::Result<Vec<u8>> {
        for start in (0..buffer.len()).step_by(self.read_bytes) {
            let part = start..buffer.len().min(start + self.read_bytes);
            let offset = offset + start as u64;
            let length = part.len() as u64;
            buffer = self.request(command::READ, offset, length, Bytes::new(), (buffer, part)).await?;
        }
        Ok(buffer)
    }

    /// Writes at most [`REQUEST_BYTES_MAX`] bytes.
    pub async fn write(&self, offset: u64, data: Bytes) -> io::Result<()> {
        self.request(command::WRITE, offset, data.len() as u64, data, Default::default()).await.map(drop)
    }

    /// Makes a range of any length read as zeroes. The server may deallocate it.
    pub async fn write_zeroes(&self, offset: u64, length: u64) -> io::Result<()> {
        self.clear(command::WRITE_ZEROES, offset, length).await
    }

    /// Deallocates a range of any length. Its contents are then defined by the device.
    pub async fn trim(&self, offset: u64, length: u64) -> io::Result<()> {
        self.clear(command::TRIM, offset, length).await
    }

    /// Makes all completed writes durable.
    pub async fn flush(&self) -> io::Result<()> {
        self.request(command::FLUSH, 0, 0, Bytes::new(), Default::default()).await.map(drop)
    }

    /// Returns the descriptors of the extents at the start of a range.
    pub(super) async fn block_status(&self, offset: u64, length: u64) -> io::Result<Vec<u8>> {
        self.request(command::BLOCK_STATUS, offset, length, Bytes::new(), Default::default()).await
    }

    async fn clear(&self, command: u16, offset: u64, length: u64) -> io::Result<()> {
        for done in (0..length).step_by(REQUEST_BYTES_MAX as usize) {
            self.request(
                command,
                offset + done,
                (length - done).min(REQUEST_BYTES_MAX.into()),
                Bytes::new(),
                Default::default(),
            )
            .await?;
        }
        Ok(())
    }

    async fn request(
        &self,
        command: u16,
        offset: u64,
        length: u64,
        data: Bytes,
        buffer: (Vec<u8>, Range<usize>),
    ) -> io::Result<Vec<u8>> {
        let too_long = || format!("NBD request of {length} bytes: at most {REQUEST_BYTES_MAX} bytes are allowed");
        let length = u32::try_from(length)
            .ok()
            .filter(|length| *length <= REQUEST_BYTES_MAX || command == command::BLOCK_STATUS);
        let length = length.ok_or_else(|| io::Error::new(ErrorKind::InvalidInput, too_long()))?;
        let closed = || io::Error::new(ErrorKind::ConnectionAborted, "the NBD connection was closed");
        let exchange = async {
            let (reply, answer) = oneshot::channel();
            let _permit = self.permits.clone().acquire_owned().await.map_err(|_| closed())?;
            self.requests
                .send(Request { command, offset, length, data, buffer, filled: Vec::new(), error: 0, reply, _permit })
                .await
                .map_err(|_| closed())?;
            answer.await.map_err(|_| closed())?
        };
        timeout(DEADLINE, exchange).await.unwrap_or_else(|_| {
            self.task.abort();
            Err(io::Error::new(ErrorKind::TimedOut, format!("the NBD server did not reply within {DEADLINE:?}")))
        })
    }
}

#[async_trait::async_trait]
impl crate::Source for Client {
    fn size(&self) -> u64 {
        self.size
    }

    async fn read(&self, offset: u64, buffer: Vec<u8>) -> io::Result<Vec<u8>> {
        Client::read(self, offset, buffer).await
    }

    async fn extents(&self, base: Option<&str>) -> io::Result<Option<Vec<Range<u64>>>> {
        let Some(block_bytes) = self.block_bytes.filter(|_| base.is_none()) else { return Ok(None) };
        allocation::list(self, block_bytes).await.map(Some)
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Exchanges the greetings, after which the client may send options.
async fn greet(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> io::Result<()> {
    let flags = FIXED_NEWSTYLE | NO_ZEROES;
    let greeting = (stream.read_u64().await?, stream.read_u64().await?, stream.read_u16().await? & flags);
    if greeting != (SERVER_MAGIC, OPTION_MAGIC, flags) {
        return Err(violation("the NBD server does not support the fixed newstyle handshake"));
    }
    stream.write_u32(flags.into()).await
}

/// Selects an export and returns its size and its transmission flags.
async fn select_export(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), name: &str) -> io::Result<(u64, u16)> {
    let head = fields!(OPTION_MAGIC, option::EXPORT_NAME, name.len() as u32);
    stream.write_all(&[&head, name.as_bytes()].concat()).await?;
    // The server refuses an export by closing the connection.
    let refused = |error| io::Error::new(ErrorKind::NotFound, format!("the NBD server refused {name:?}: {error}"));
    let size = stream.read_u64().await.map_err(refused)?;
    Ok((size, stream.read_u16().await?))
}

/// The requests that await a reply, by cookie.
type Pending = Mutex<HashMap<u64, Request>>;

async fn send(
    mut writer: impl AsyncWrite + Unpin,
    mut queue: mpsc::Receiver<Request>,
    pending: &Pending,
    is_unfragmented: bool,
) -> io::Result<()> {
    for cookie in 0u64.. {
        let Some(mut request) = queue.recv().await else { break };
        let flags = if is_unfragmented && request.command == command::READ { DO_NOT_FRAGMENT } else { 0 };
        let head = fields!(REQUEST_MAGIC, flags, request.command, cookie, request.offset, request.length);
        let data = std::mem::take(&mut request.data);
        pending.lock().unwrap_or_else(PoisonError::into_inner).insert(cookie, request);
        writer.write_all(&head).await?;
        writer.write_all(&data).await?;
    }
    Ok(())
}

async fn receive(mut reader: impl AsyncRead + Unpin, pending: &Pending) -> io::Result<()> {
    loop {
        let magic = reader.read_u32().await?;
        // This field has the error of a simple reply, or the flags and the type of a chunk.
        let head = reader.read_u32().await?;
        let cookie = reader.read_u64().await?;
        let request = pending.lock().unwrap_or_else(PoisonError::into_inner).remove(&cookie);
        let mut request = request.ok_or_else(|| violation("unexpected NBD reply"))?;
        match magic {
            SIMPLE_REPLY_MAGIC if head != 0 => request.error = head,
            SIMPLE_REPLY_MAGIC => {
                let (buffer, part) = &mut request.buffer;
                reader.read_exact(&mut buffer[part.clone()]).await?;
            }
            STRUCTURED_REPLY_MAGIC => {
                request.receive_chunk(&mut reader, head as u16).await?;
                if (head >> 16) & u32::from(CHUNK_DONE) == 0 {
                    pending.lock().unwrap_or_else(PoisonError::into_inner).insert(cookie, request);
                    continue;
                }
                if request.error == 0 && !request.is_filled() {
                    return Err(violation("the chunks of an NBD reply do not cover the request"));
                }
            }
            _ => return Err(violation("unexpected NBD reply")),
        }
        let outcome = match request.error {
            0 => Ok(request.buffer.0),
            // The protocol uses the error numbers of Linux.
            error => Err(io::Error::from_raw_os_error(error.cast_signed())),
        };
        // The caller may have cancelled the request.
        let _ = request.reply.send(outcome);
    }
}

impl Request {
    /// Reads the length and the payload of one chunk of a structured reply.
    async fn receive_chunk(&mut self, reader: &mut (impl AsyncRead + Unpin), kind: u16) -> io::Result<()> {
        let invalid = || violation("invalid chunk in an NBD reply");
        let length = reader.read_u32().await?;
        let (buffer, part) = &mut self.buffer;
        match (kind, length) {
            (CHUNK_NONE, 0) => {}
            (CHUNK_DATA, 8..) | (CHUNK_HOLE, 12) if self.filled.len() < part.end - part.start => {
                let skipped = reader.read_u64().await?.checked_sub(self.offset).ok_or_else(invalid)?;
                let count = if kind == CHUNK_HOLE { reader.read_u32().await? } else { length - 8 };
                if skipped.saturating_add(u64::from(count)) > u64::from(self.length) {
                    return Err(invalid());
                }
                let start = part.start + skipped as usize;
                let end = start + count as usize;
                if kind == CHUNK_HOLE {
                    buffer[start..end].fill(0);
                } else {
                    reader.read_exact(&mut buffer[start..end]).await?;
                }
                self.filled.push(start..end);
            }
            (CHUNK_BLOCK_STATUS, 4..=REQUEST_BYTES_MAX) if self.command == command::BLOCK_STATUS => {
                let _context = reader.read_u32().await?;
                buffer.resize(length as usize - 4, 0);
                reader.read_exact(buffer.as_mut_slice()).await?;
            }
            (CHUNK_ERROR.., 4..=0xffff) => {
                self.error = reader.read_u32().await?.max(1);
                let mut message = vec![0_u8; length as usize - 4];
                reader.read_exact(&mut message).await?;
            }
            _ => return Err(invalid()),
        }
        Ok(())
    }

    /// Whether the chunks have filled each requested byte exactly once.
    fn is_filled(&mut self) -> bool {
        let part = &self.buffer.1;
        self.filled.sort_unstable_by_key(|chunk| chunk.start);
        self.filled.iter().try_fold(part.start, |end, chunk| (chunk.start == end).then_some(chunk.end))
            == Some(part.end)
    }
}
