//! Superblock I/O on members.
//!
//! Reads, writes and clears the superblock at the start of a member. The control core performs no I/O, so [`load`] and
//! [`store`] run on a data core.
//!
//! *Invariants.* Every superblock write is followed by a flush, so it is durable when the call returns.
//!
//! *Failures.* An unreadable device is distinguished from one without a superblock.

use std::sync::Arc;

use addax_hugepages::Buf;
use blobstore_format::raid::{HEADER, RaidError, RaidSuperblock};

use crate::bdev::awaited::run;
use crate::bdev::registry::Entry;
use crate::bdev::{Bufs, Chan, IoOp, IoStatus};
use crate::reactor::driver::{NANOS_PER_S, Nanos};
use crate::reactor::{Core, CoreId};

/// Timeout for reading or writing a superblock.
const DEADLINE_NS: Nanos = 60 * NANOS_PER_S;

/// The core on which control operations perform their I/O.
#[must_use]
pub fn worker(core: &Core) -> CoreId {
    core.data_cores().first().copied().unwrap_or(core.id())
}

/// Reads the superblock of a device, if it has a valid one.
///
/// # Errors
/// EIO if the device cannot be read.
pub async fn load(core: &Core, entry: &Arc<Entry>) -> Result<Option<RaidSuperblock>, i32> {
    let entry_there = Arc::clone(entry);
    let worker = worker(core);
    let read = core.call_async(worker, move |core| load_here(core.clone(), entry_there));
    core.timeout(DEADLINE_NS, read).await.flatten().unwrap_or(Err(libc::EIO))
}

async fn load_here(core: Core, entry: Arc<Entry>) -> Result<Option<RaidSuperblock>, i32> {
    let chan = entry.open(&core).map_err(|e| e.errno())?;
    let loaded = load_from(&core, &chan).await;
    chan.close(&core);
    if let Err(error) = &loaded {
        tracing::warn!(bdev = entry.bdev.info().name, %error, "cannot look for a raid superblock");
    }
    loaded.map_err(|_| libc::EIO)
}

async fn load_from(core: &Core, chan: &Chan) -> Result<Option<RaidSuperblock>, IoStatus> {
    let info = chan.bdev().info();
    let block_size = info.block_size as usize;
    let mut wanted = HEADER;
    loop {
        let blocks = wanted.div_ceil(block_size) as u64;
        if blocks > info.num_blocks {
            return Ok(None);
        }
        let buf = Buf::alloc_unpooled(blocks as usize * block_size).into_slice();
        let status = run(core, chan, IoOp::Read, (0, blocks), smallvec::smallvec![buf.clone()]).await;
        if !status.is_success() {
            return Err(status);
        }
        match RaidSuperblock::parse(&buf.to_vec()) {
            Ok(superblock) => return Ok(Some(superblock)),
            Err(RaidError::Short { need, .. }) if need > wanted => wanted = need,
            Err(RaidError::Signature(_)) => return Ok(None),
            Err(error) => {
                tracing::warn!(bdev = info.name, %error, "ignoring an invalid raid superblock");
                return Ok(None);
            }
        }
    }
}

/// Durably writes `bytes` at the start of a device.
///
/// # Errors
/// EIO if the write or flush fails.
pub async fn store(core: &Core, entry: Arc<Entry>, bytes: Vec<u8>) -> Result<(), i32> {
    let name = entry.bdev.info().name;
    let written = core.call_async(worker(core), move |core| store_here(core.clone(), entry, bytes));
    let outcome = core.timeout(DEADLINE_NS, written).await.flatten().unwrap_or(Err(libc::EIO));
    if outcome.is_err() {
        tracing::error!(bdev = name, "the raid superblock cannot be written");
    }
    outcome
}

async fn store_here(core: Core, entry: Arc<Entry>, mut bytes: Vec<u8>) -> Result<(), i32> {
    let block_size = entry.bdev.info().block_size as usize;
    bytes.resize(bytes.len().next_multiple_of(block_size), 0);
    let blocks = (bytes.len() / block_size) as u64;
    let chan = entry.open(&core).map_err(|e| e.errno())?;
    let bufs = smallvec::smallvec![Buf::copy_of(&bytes).into_slice()];
    let mut status = run(&core, &chan, IoOp::Write { fua: false }, (0, blocks), bufs).await;
    if status.is_success() {
        status = run(&core, &chan, IoOp::Flush, (0, 0), Bufs::new()).await;
    }
    chan.close(&core);
    if status.is_success() { Ok(()) } else { Err(libc::EIO) }
}
