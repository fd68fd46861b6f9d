//! Lists the allocated extents of an NBD export through the `base:allocation` context, without reading data.

use std::io;
use std::ops::Range;
use std::path::Path;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::client::{DEADLINE, greet, select_export};
use super::{
    ALLOCATION, CHUNK_BLOCK_STATUS, CHUNK_DONE, OPTION_MAGIC, OPTION_REPLY_MAGIC, REQUEST_MAGIC,
    STRUCTURED_REPLY_MAGIC, command, fields, option, reply, violation,
};

/// The length of the range that one request covers, in bytes.
const REQUEST_BYTES: u64 = 2 << 30;
/// The maximum number of extents, which bounds the memory that an untrusted server can consume.
const EXTENTS_MAX: usize = 1 << 24;

/// Connects to the export `name` on a Unix socket, and returns the byte ranges that may differ from zeroes, in
/// ascending order.
///
/// # Errors
/// Fails if the export does not exist or reports no allocation, or if the server does not reply in time.
pub async fn allocated_extents(socket: &Path, name: &str) -> io::Result<Vec<Range<u64>>> {
    list(timeout(DEADLINE, UnixStream::connect(socket)).await??, name).await
}

pub(super) async fn list(stream: impl AsyncRead + AsyncWrite + Unpin, name: &str) -> io::Result<Vec<Range<u64>>> {
    allocated_blocks(stream, name, 1).await
}

/// Like [`allocated_extents`], but over an open stream. The ranges are widened to multiples of `block_bytes`, so the last
/// one can end beyond the export.
///
/// # Errors
/// As for [`allocated_extents`], or the export has too many ranges.
pub async fn allocated_blocks(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    name: &str,
    block_bytes: u64,
) -> io::Result<Vec<Range<u64>>> {
    let mut stream = BufReader::new(stream);
    let handshake = async {
        greet(&mut stream).await?;
        negotiate(&mut stream, option::STRUCTURED_REPLY, &[]).await?;
        let query = [&fields!(name.len() as u32), name.as_bytes(), &fields!(1u32, ALLOCATION.len() as u32), ALLOCATION];
        negotiate(&mut stream, option::SET_META_CONTEXT, &query.concat()).await?;
        select_export(&mut stream, name).await
    };
    let size = timeout(DEADLINE, handshake).await??;
    let mut extents = Vec::new();
    let mut offset = 0;
    while offset < size {
        offset = timeout(DEADLINE, block_status(&mut stream, offset..size, block_bytes, &mut extents)).await??;
    }
    Ok(extents)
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
async fn block_status(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    range: Range<u64>,
    block_bytes: u64,
    extents: &mut Vec<Range<u64>>,
) -> io::Result<u64> {
    const ZERO: u32 = 2;
    let mut offset = range.start;
    let length = (range.end - range.start).min(REQUEST_BYTES) as u32;
    stream.write_all(&fields!(REQUEST_MAGIC, 0u16, command::BLOCK_STATUS, 0u64, offset, length)).await?;
    let head = (stream.read_u32().await?, stream.read_u16().await?, stream.read_u16().await?);
    let failed = || violation(format!("the NBD server reported no block status at offset {}", range.start));
    if head != (STRUCTURED_REPLY_MAGIC, CHUNK_DONE, CHUNK_BLOCK_STATUS) {
        return Err(failed());
    }
    let _cookie = stream.read_u64().await?;
    let payload = stream.read_u32().await?;
    let _context = stream.read_u32().await?;
    for _ in 0..payload / 8 {
        let end = range.end.min(offset + u64::from(stream.read_u32().await?));
        if stream.read_u32().await? & ZERO == 0 {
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
