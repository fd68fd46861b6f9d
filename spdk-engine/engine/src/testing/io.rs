//! Awaitable I/O for tests.

use addax_hugepages::Buf;
use futures::channel::oneshot;

use crate::bdev::awaited::Once;
use crate::bdev::{Bufs, Chan, Io, IoOp, IoStatus};
use crate::reactor::Core;

/// Submits an I/O and returns a receiver for its status.
pub fn start(core: &Core, chan: &Chan, op: IoOp, lba: u64, blocks: u64, bufs: Bufs) -> oneshot::Receiver<IoStatus> {
    let (sink, receiver) = Once::new();
    chan.submit(core, Io::new(op, lba, blocks, bufs, sink, 0));
    receiver
}

/// The bytes, in buffers of at most 100 KiB.
pub fn bufs(bytes: &[u8]) -> Bufs {
    bytes.chunks(100 << 10).map(|part| Buf::copy_of(part).into_slice()).collect()
}
