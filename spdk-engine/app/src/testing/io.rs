//! Awaitable I/O for tests.

use addax_hugepages::Buf;
use engine_bdev::awaited::Once;
use engine_bdev::{Bufs, Chan, Io, IoOp, IoStatus};
use engine_reactor::Core;
use futures::channel::oneshot;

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
