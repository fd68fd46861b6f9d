//! Awaitable I/O for multi-step operations. Each I/O costs two allocations, so this is not for the fast path. Dropping
//! the future does not cancel the I/O, and only the device's own timeouts apply.

use std::cell::RefCell;
use std::rc::Rc;

use engine_reactor::Core;
use futures::channel::oneshot;
use nvme_wire::Status;

use super::{Bufs, Chan, Io, IoOp, IoSink, IoStatus};

/// Transfer size in bytes that every device supports in a single I/O.
pub const PIECE_BYTES: u64 = 128 << 10;

/// Resolves a future with the status of one I/O.
pub struct Once(RefCell<Option<oneshot::Sender<IoStatus>>>);

impl Once {
    /// Returns a sink and a receiver that resolves when the I/O completes.
    pub fn new() -> (Rc<Self>, oneshot::Receiver<IoStatus>) {
        let (sender, receiver) = oneshot::channel();
        (Rc::new(Self(RefCell::new(Some(sender)))), receiver)
    }
}

impl IoSink for Once {
    fn io_done(self: Rc<Self>, _core: &Core, _tag: u64, status: IoStatus) {
        if let Some(sender) = self.0.borrow_mut().take() {
            let _ = sender.send(status);
        }
    }
}

/// Submits one I/O on a channel and waits for its status.
pub async fn run(core: &Core, chan: &Chan, op: IoOp, (lba, blocks): (u64, u64), bufs: Bufs) -> IoStatus {
    let (sink, done) = Once::new();
    chan.submit(core, Io::new(op, lba, blocks, bufs, sink, 0));
    done.await.unwrap_or(Status::INTERNAL_ERROR)
}

/// Like [`run`], but returns a `Result` so that a sequence can stop at the first error.
pub async fn try_run(core: &Core, chan: &Chan, op: IoOp, range: (u64, u64), bufs: Bufs) -> Result<(), IoStatus> {
    let status = run(core, chan, op, range, bufs).await;
    if status.is_success() { Ok(()) } else { Err(status) }
}

/// Splits `(start, length)` into ranges no longer than `most`.
pub fn pieces((start, length): (u64, u64), most: u64) -> impl Iterator<Item = (u64, u64)> {
    (0..length).step_by(most as usize).map(move |at| (start + at, most.min(length - at)))
}
