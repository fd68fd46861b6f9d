//! Lists the allocated extents of an NBD export through the `base:allocation` context, without reading data.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::{Instant, timeout};

use super::client::{Client, DEADLINE};
use super::{ALLOCATION, OPTION_MAGIC, OPTION_REPLY_MAGIC, fields, option, reply, violation};

/// The limits of the range that one request covers, in bytes.
const RANGE_BYTES_MIN: u64 = 64 << 20;
const RANGE_BYTES_MAX: u64 = 2 << 30;
/// The duration to which requests are adjusted, because a server may delay reads until it has replied.
const REQUEST_DURATION: Duration = Duration::from_secs(1);
/// The deadline of one request. It is shorter than [`DEADLINE`], which would close the connection.
const REQUEST_DEADLINE: Duration = Duration::from_secs(80);
/// The maximum number of extents, which bounds the memory that an untrusted server can consume.
const EXTENTS_MAX: usize = 1 << 24;

/// Connects to the export `name` on a Unix socket, and returns the byte ranges that may differ from zeroes, in
/// ascending order.
///
/// # Errors
/// Fails if the export does not exist or reports no allocation, or if the server does not reply in time.
pub async fn allocated_extents(socket: &Path, name: &str) -> io::Result<Vec<Range<u64>>> {
    let stream = timeout(DEADLINE, UnixStream::connect(socket)).await??;
    list(&Client::start_with_allocation(stream, name, 1).await?, 1).await
}

/// Returns the allocated ranges, widened to multiples of `block_bytes`.
pub(super) async fn list(client: &Client, block_bytes: u64) -> io::Result<Vec<Range<u64>>> {
    let size = client.size();
    let mut extents = Vec::new();
    let mut offset = 0;
    let mut length = RANGE_BYTES_MIN;
    while offset < size {
        let started = Instant::now();
        let status = timeout(REQUEST_DEADLINE, client.block_status(offset, length.min(size - offset))).await??;
        offset = append(&status, offset..size, block_bytes, &mut extents)?;
        let adjusted = if started.elapsed() < REQUEST_DURATION { length * 2 } else { length / 2 };
        length = adjusted.clamp(RANGE_BYTES_MIN, RANGE_BYTES_MAX);
    }
    Ok(extents)
}

/// Selects structured replies and the allocation context of an export.
pub(super) async fn select(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), name: &str) -> io::Result<()> {
    negotiate(stream, option::STRUCTURED_REPLY, &[]).await?;
    let query = [&fields!(name.len() as u32), name.as_bytes(), &fields!(1u32, ALLOCATION.len() as u32), ALLOCATION];
    negotiate(stream, option::SET_META_CONTEXT, &query.concat()).await
}

/// Sends an option, and fails unless the server acknowledges it.
async fn negotiate(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), option: u32, data: &[u8]) -> io::Result<()> {
    stream.write_all(&[&fields!(OPTION_MAGIC, option, data.len() as u32), data].concat()).await?;
    loop {
        let head = (stream.read_u64().await?, stream.read_u32().await?, stream.read_u32().await?);
        let length = stream.read_u32().await?;
        tokio::io::copy(&mut (&mut *stream).take(length.into()), &mut tokio::io::sink()).await?;
        match head {
            (OPTION_REPLY_MAGIC, _, reply::ACK) => return Ok(()),
            (OPTION_REPLY_MAGIC, _, reply::META_CONTEXT) => {}
            (.., kind) => return Err(violation(format!("the NBD server refused option {option} with {kind:#x}"))),
        }
    }
}

/// Appends the allocated extents at the start of `range`, and returns the offset at which the reply ends.
fn append(mut status: &[u8], range: Range<u64>, block_bytes: u64, extents: &mut Vec<Range<u64>>) -> io::Result<u64> {
    const ZERO: u64 = 2;
    let mut offset = range.start;
    let failed = || violation(format!("the NBD server reported no block status at offset {}", range.start));
    while let Some((descriptor, rest)) = status.split_first_chunk::<8>() {
        status = rest;
        // A descriptor has a length and flags of 32 bits each.
        let descriptor = u64::from_be_bytes(*descriptor);
        let end = range.end.min(offset.saturating_add(descriptor >> 32));
        if descriptor & ZERO == 0 {
            let blocks = offset - offset % block_bytes..end.div_ceil(block_bytes).saturating_mul(block_bytes);
            match extents.last_mut() {
                Some(last) if last.end >= blocks.start => last.end = blocks.end,
                _ => extents.push(blocks),
            }
            if extents.len() > EXTENTS_MAX {
                return Err(violation(format!("the NBD export has more than {EXTENTS_MAX} extents")));
            }
        }
        offset = end;
    }
    if offset > range.start { Ok(offset) } else { Err(failed()) }
}
