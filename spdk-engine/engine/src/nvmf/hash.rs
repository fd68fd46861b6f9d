//! Hash Blocks, the vendor-specific command that a mirror's engine uses to compare replicas (see `nvme_wire::hash`).
//!
//! *Access.* Any host of a namespace may send it, unless the namespace is itself a mirror, where a guest's request
//! would load all replicas. Hashing costs the same as reading, so it gives a host no new way to cause load.
//!
//! *Invariants.* The range is at most [`HASH_BYTES_MAX`], so no command occupies its queue slot for long. A core hashes
//! in small chunks, interleaved with its other work (`crate::bdev::hash`).
//!
//! *Failures.* An invalid range or field is rejected with the corresponding NVMe status.

use std::rc::Rc;

use addax_hugepages::Buf;
use nvme_wire::hash::{HASH_SIZE, HashBlocks, hashes};
use nvme_wire::{Sqe, Status};

use super::poll_group::{IoQueue, OpenNamespace};
use crate::bdev::{Bdev, Io, IoOp, IoSink};
use crate::reactor::Core;

/// Maximum size of one command's range, in bytes.
pub const HASH_BYTES_MAX: u32 = 1 << 20;

/// Whether a namespace backed by this device supports the command.
pub fn supports_hash_blocks(bdev: &dyn Bdev) -> bool {
    !bdev.has_other_paths()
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
