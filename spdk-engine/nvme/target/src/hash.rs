//! Hash Blocks, the vendor-specific command that a mirror's engine uses to compare replicas (see `nvme_wire::hash`).
//! Compute Checksums (`nvme_wire::checksums`) has the same access rules and limits.
//! Map Holes (see `nvme_wire::holes`) is available on the same namespaces.
//!
//! *Access.* Any host of a namespace may send it, unless the namespace is itself a mirror, where a guest's request
//! would load all replicas. Hashing costs the same as reading, so it gives a host no new way to cause load.
//!
//! *Invariants.* The range is at most [`HASH_BYTES_MAX`], so no command occupies its queue slot for long. A core hashes
//! in small chunks, interleaved with its other work (`engine_bdev::hash`).
//!
//! *Failures.* An invalid range or field is rejected with the corresponding NVMe status.

use std::rc::Rc;

use addax_hugepages::Buf;
use engine_bdev::{Bdev, Bufs, Io, IoOp, IoSink};
use engine_reactor::Core;
use nvme_wire::checksums::ComputeChecksums;
use nvme_wire::hash::{HASH_SIZE, HashBlocks, hashes};
use nvme_wire::holes::{MAP_BYTES, MapHoles};
use nvme_wire::{Sqe, Status};

use super::poll_group::{IoQueue, OpenNamespace};

/// Maximum size of one command's range, in bytes.
pub const HASH_BYTES_MAX: u32 = 1 << 20;

/// Whether a namespace backed by this device supports the command.
pub fn supports_hash_blocks(bdev: &dyn Bdev) -> bool {
    // An lvol, which has a write table, also reports other paths while its disk has lost its cache. A host that attaches
    // during that time keeps the result after the lvstore is reloaded.
    bdev.has_write_table() || !bdev.has_other_paths()
}

/// Starts the command in `slot`.
pub fn execute(
    queue: &Rc<IoQueue>,
    core: &Core,
    slot: u16,
    sqe: &Sqe,
    namespace: &Rc<OpenNamespace>,
) -> Result<(), Status> {
    let bdev = namespace.chan.bdev();
    if !supports_hash_blocks(bdev.as_ref()) {
        return Err(Status::INVALID_OPCODE.with_dnr());
    }
    let command = HashBlocks::parse(sqe).map_err(Status::with_dnr)?;
    let bytes = command.check(namespace.chan.num_blocks(), 1 << namespace.block_shift, HASH_BYTES_MAX);
    let needed = hashes(bytes.map_err(Status::with_dnr)?) as usize * HASH_SIZE;
    let out = {
        let session = queue.conn.session();
        let data = session.data(slot).filter(|d| d.len() >= needed).ok_or(Status::DATA_SGL_LENGTH_INVALID)?;
        if needed < data.len() {
            data.slice(needed..).fill(0);
        }
        data.slice(..needed)
    };
    queue.begin(slot, namespace);
    let bufs = smallvec::smallvec![out, Buf::copy_of(&command.key).into_slice()];
    let sink = Rc::clone(queue) as Rc<dyn IoSink>;
    let blocks = u64::from(command.blocks);
    namespace.chan.submit(core, Io::new(IoOp::Hash, command.slba, blocks, bufs, sink, u64::from(slot)));
    Ok(())
}

/// Starts the Map Holes command in `slot`. The bdev layer checks its range.
pub fn map_holes(
    queue: &Rc<IoQueue>,
    core: &Core,
    slot: u16,
    sqe: &Sqe,
    namespace: &Rc<OpenNamespace>,
) -> Result<(), Status> {
    if !supports_hash_blocks(namespace.chan.bdev().as_ref()) {
        return Err(Status::INVALID_OPCODE.with_dnr());
    }
    let MapHoles { slba, blocks } = MapHoles::of(sqe);
    let out =
        queue.conn.session().data(slot).filter(|data| data.len() == MAP_BYTES).map(|data| data.slice(..MAP_BYTES));
    let out = out.ok_or(Status::DATA_SGL_LENGTH_INVALID)?;
    // A device may complete an empty range without writing to the buffer.
    out.fill(0);
    queue.begin(slot, namespace);
    let sink = Rc::clone(queue) as Rc<dyn IoSink>;
    let io = Io::new(IoOp::MapHoles, slba, blocks.into(), smallvec::smallvec![out], sink, u64::from(slot));
    namespace.chan.submit(core, io);
    Ok(())
}

/// Starts the Compute Checksums command in `slot`.
pub fn compute_checksums(
    queue: &Rc<IoQueue>,
    core: &Core,
    slot: u16,
    sqe: &Sqe,
    namespace: &Rc<OpenNamespace>,
) -> Result<(), Status> {
    if !supports_hash_blocks(namespace.chan.bdev().as_ref()) {
        return Err(Status::INVALID_OPCODE.with_dnr());
    }
    let ComputeChecksums { slba, blocks, mode } = ComputeChecksums::parse(sqe).map_err(Status::with_dnr)?;
    if blocks > HASH_BYTES_MAX >> namespace.block_shift {
        return Err(Status::INVALID_FIELD.with_dnr());
    }
    queue.begin(slot, namespace);
    let sink = Rc::clone(queue) as Rc<dyn IoSink>;
    let op = IoOp::ComputeChecksums { mode };
    namespace.chan.submit(core, Io::new(op, slba, blocks.into(), Bufs::new(), sink, u64::from(slot)));
    Ok(())
}
