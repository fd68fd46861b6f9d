//! A read-only NBD server for one connection. It has a single export, which answers to every name, and supports
//! structured replies and the `base:allocation` context, so that clients can skip holes.
//!
//! *Bounds.* Reads run concurrently while their total size is at most [`REQUEST_BYTES_MAX`]. The handshake and each
//! transfer must finish within [`DEADLINE`]. Idle clients stay connected.
//!
//! *Failures.* A failed read is answered with `EIO`, a write with `EPERM`, and any other invalid request with `EINVAL`.
//! The connection stays usable after these errors. A malformed frame closes it.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio::time::timeout;

use super::{
    ALLOCATION, CHUNK_BLOCK_STATUS, CHUNK_DATA, CHUNK_DONE, CHUNK_ERROR, FIXED_NEWSTYLE, NO_ZEROES, OPTION_MAGIC,
    OPTION_REPLY_MAGIC, REQUEST_BYTES_MAX, REQUEST_MAGIC, SERVER_MAGIC, SIMPLE_REPLY_MAGIC, STRUCTURED_REPLY_MAGIC,
    command, fields, option, reply, violation,
};
use crate::{Source, ranges};

const DEADLINE: Duration = Duration::from_secs(60);
const OPTION_BYTES_MAX: u32 = 16 << 10;
const IN_FLIGHT_MAX: usize = 8;
/// The maximum number of extents in one reply.
const EXTENTS_MAX: usize = 2048;
/// The transmission flags HAS_FLAGS, READ_ONLY and CAN_MULTI_CONN.
const EXPORT_FLAGS: u16 = 1 | 1 << 1 | 1 << 8;
const ALLOCATION_ID: u32 = 1;

const EPERM: u32 = 1;
const EIO: u32 = 5;
const EINVAL: u32 = 22;

#[derive(Clone, Copy, Default)]
struct Negotiated {
    structured: bool,
    allocation: bool,
}

struct Request<'a> {
    flags: u16,
    command: u16,
    cookie: u64,
    offset: u64,
    length: u32,
    _memory: SemaphorePermit<'a>,
}

/// Serves `export` to one client until the client disconnects. Its reads need not be aligned.
///
/// # Errors
/// Fails if the connection breaks or stalls, or if the client violates the protocol.
pub async fn serve<E: Source + ?Sized>(stream: impl AsyncRead + AsyncWrite, export: &E) -> io::Result<()> {
    let (reader, mut writer) = tokio::io::split(stream);
    let mut reader = BufReader::new(reader);
    let Some(negotiated) = timeout(DEADLINE, handshake(&mut reader, &mut writer, export.size())).await?? else {
        return Ok(());
    };
    let listed = if negotiated.allocation { export.extents(None).await? } else { None };
    let allocated = ranges::normalize(listed.unwrap_or_else(|| std::iter::once(0..export.size()).collect()));
    let memory = Semaphore::new(REQUEST_BYTES_MAX as usize);
    let (requests, mut queue) = mpsc::channel(1);
    let receiving = async {
        let requests = requests;
        while let Some(request) = receive(&mut reader, &memory).await? {
            requests.send(request).await.map_err(|_| ErrorKind::BrokenPipe)?;
        }
        io::Result::Ok(())
    };
    let replying = async {
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(request) = queue.recv(), if running.len() < IN_FLIGHT_MAX => {
                    running.push(execute(export, &allocated, negotiated, request));
                }
                Some((head, data, _request)) = running.next() => {
                    timeout(DEADLINE, send(&mut writer, &head, &data)).await??;
                }
                else => return Ok(()),
            }
        }
    };
    tokio::try_join!(receiving, replying).map(drop)
}

async fn send(writer: &mut (impl AsyncWrite + Unpin), head: &[u8], data: &[u8]) -> io::Result<()> {
    writer.write_all(head).await?;
    writer.write_all(data).await?;
    writer.flush().await
}

/// Answers options until the client selects the export. Returns `None` if the client gives up.
async fn handshake(
    reader: &mut (impl AsyncRead + Unpin),
    writer: &mut (impl AsyncWrite + Unpin),
    size: u64,
) -> io::Result<Option<Negotiated>> {
    writer.write_all(&fields!(SERVER_MAGIC, OPTION_MAGIC, FIXED_NEWSTYLE | NO_ZEROES)).await?;
    writer.flush().await?;
    let padding = if reader.read_u32().await? & u32::from(NO_ZEROES) == 0 { 124 } else { 0 };
    let mut negotiated = Negotiated::default();
    loop {
        let magic = reader.read_u64().await?;
        let option = reader.read_u32().await?;
        let length = reader.read_u32().await?;
        if magic != OPTION_MAGIC || length > OPTION_BYTES_MAX {
            return Err(violation(format!("malformed NBD option, or option of more than {OPTION_BYTES_MAX} bytes")));
        }
        let mut data = vec![0; length as usize];
        reader.read_exact(&mut data).await?;
        let frame = |(kind, body): (u32, Vec<u8>)| {
            [fields!(OPTION_REPLY_MAGIC, option, kind, body.len() as u32), body].concat()
        };
        let answer = match option {
            option::EXPORT_NAME => [fields!(size, EXPORT_FLAGS), vec![0; padding]].concat(),
            _ => negotiate(option, &data, size, &mut negotiated).into_iter().flat_map(frame).collect(),
        };
        let sent = writer.write_all(&answer).await.and(writer.flush().await);
        match option {
            // The client need not wait for the reply.
            option::ABORT => return Ok(None),
            option::EXPORT_NAME | option::GO => return sent.map(|()| Some(negotiated)),
            _ => sent?,
        }
    }
}

/// Returns the replies to an option, each with its type.
fn negotiate(option: u32, data: &[u8], size: u64, negotiated: &mut Negotiated) -> Vec<(u32, Vec<u8>)> {
    const INFO_EXPORT: u16 = 0;
    const INFO_BLOCK_SIZE: u16 = 3;
    let mut replies = match option {
        option::ABORT => Vec::new(),
        option::LIST => vec![(reply::SERVER, fields!(0u32))],
        option::INFO | option::GO => vec![
            (reply::INFO, fields!(INFO_EXPORT, size, EXPORT_FLAGS)),
            (reply::INFO, fields!(INFO_BLOCK_SIZE, 1u32, 4096u32, REQUEST_BYTES_MAX)),
        ],
        option::STRUCTURED_REPLY => {
            negotiated.structured = true;
            Vec::new()
        }
        option::LIST_META_CONTEXT | option::SET_META_CONTEXT => {
            let sets = option == option::SET_META_CONTEXT;
            let Some(queries) = parse_queries(data).filter(|_| negotiated.structured || !sets) else {
                return vec![(reply::INVALID, Vec::new())];
            };
            let lists_all = !sets && (queries.is_empty() || queries.contains(&&b"base:"[..]));
            let matches = lists_all || queries.contains(&ALLOCATION);
            if sets {
                negotiated.allocation = matches;
            }
            let context = [&fields!(if sets { ALLOCATION_ID } else { 0 }), ALLOCATION].concat();
            matches.then_some((reply::META_CONTEXT, context)).into_iter().collect()
        }
        _ => return vec![(reply::UNSUPPORTED, Vec::new())],
    };
    replies.push((reply::ACK, Vec::new()));
    replies
}

/// Parses the queries of a metadata context option, which follow the export name and their count.
fn parse_queries(mut data: &[u8]) -> Option<Vec<&[u8]>> {
    fn number(data: &mut &[u8]) -> Option<usize> {
        Some(u32::from_be_bytes(data.split_off(..4)?.try_into().ok()?) as usize)
    }
    fn text<'a>(data: &mut &'a [u8]) -> Option<&'a [u8]> {
        let length = number(data)?;
        data.split_off(..length)
    }
    text(&mut data)?;
    (0..number(&mut data)?).map(|_| text(&mut data)).collect()
}

/// Receives a request and reserves the memory for its reply. Returns `None` when the client disconnects.
async fn receive<'a>(reader: &mut (impl AsyncRead + Unpin), memory: &'a Semaphore) -> io::Result<Option<Request<'a>>> {
    match reader.read_u32().await {
        Ok(REQUEST_MAGIC) => {}
        Ok(magic) => return Err(violation(format!("NBD request with the unknown magic number {magic:#x}"))),
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    }
    let rest = async {
        let flags = reader.read_u16().await?;
        let command = reader.read_u16().await?;
        let cookie = reader.read_u64().await?;
        let offset = reader.read_u64().await?;
        let length = reader.read_u32().await?;
        if command == command::WRITE {
            tokio::io::copy(&mut reader.take(length.into()), &mut tokio::io::sink()).await?;
        }
        io::Result::Ok((flags, command, cookie, offset, length))
    };
    let (flags, command, cookie, offset, length) = timeout(DEADLINE, rest).await??;
    let bytes = if command == command::READ { length.min(REQUEST_BYTES_MAX) } else { 0 };
    let _memory = memory.acquire_many(bytes).await.map_err(io::Error::other)?;
    Ok((command != command::DISCONNECT).then_some(Request { flags, command, cookie, offset, length, _memory }))
}

/// Returns the header and the data of the reply, and the request, whose memory stays reserved until the reply is sent.
async fn execute<'a, E: Source + ?Sized>(
    export: &E,
    allocated: &[Range<u64>],
    negotiated: Negotiated,
    request: Request<'a>,
) -> (Vec<u8>, Bytes, Request<'a>) {
    let Request { command, cookie, offset, length, .. } = request;
    let is_inside = length > 0 && offset.checked_add(length.into()).is_some_and(|end| end <= export.size());
    let outcome = match command {
        command::READ if is_inside && length <= REQUEST_BYTES_MAX => match export
            .read(offset, vec![0; length as usize])
            .await
        {
            Ok(data) if data.len() == length as usize => Ok(Bytes::from(data)),
            failed => {
                tracing::warn!(offset, length, error = failed.err().map(tracing::field::display), "NBD read failed");
                Err(EIO)
            }
        },
        command::BLOCK_STATUS if is_inside && negotiated.allocation => Ok(extents(allocated, &request).into()),
        command::FLUSH => Ok(Bytes::new()),
        command::WRITE | command::TRIM | command::WRITE_ZEROES => Err(EPERM),
        _ => Err(EINVAL),
    };
    let chunk = |kind: u16, length: usize| fields!(STRUCTURED_REPLY_MAGIC, CHUNK_DONE, kind, cookie, length as u32);
    let head = match (&outcome, command) {
        (Err(error), _) if negotiated.structured => [chunk(CHUNK_ERROR, 6), fields!(*error, 0u16)].concat(),
        (Err(error), _) => fields!(SIMPLE_REPLY_MAGIC, *error, cookie),
        (Ok(data), command::READ) if negotiated.structured => {
            [chunk(CHUNK_DATA, 8 + data.len()), fields!(offset)].concat()
        }
        (Ok(data), command::BLOCK_STATUS) => chunk(CHUNK_BLOCK_STATUS, data.len()),
        (Ok(_), _) => fields!(SIMPLE_REPLY_MAGIC, 0u32, cookie),
    };
    (head, outcome.unwrap_or_default(), request)
}

/// Encodes the payload of a block status reply.
fn extents(allocated: &[Range<u64>], request: &Request<'_>) -> Vec<u8> {
    const ONE_EXTENT: u16 = 1 << 3;
    const HOLE_AND_ZERO: u32 = 3;
    let mut payload = fields!(ALLOCATION_ID);
    let mut done = 0u32;
    for _ in 0..if request.flags & ONE_EXTENT == 0 { EXTENTS_MAX } else { 1 } {
        let offset = request.offset + u64::from(done);
        let (length, is_hole) = match allocated.get(allocated.partition_point(|extent| extent.end <= offset)) {
            Some(next) if next.start <= offset => (next.end - offset, false),
            next => (next.map_or(u64::MAX, |next| next.start - offset), true),
        };
        let length = length.clamp(1, (request.length - done).into()) as u32;
        payload.extend(fields!(length, if is_hole { HOLE_AND_ZERO } else { 0 }));
        done += length;
        if done == request.length {
            break;
        }
    }
    payload
}
