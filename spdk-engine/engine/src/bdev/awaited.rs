//! I/O that a task awaits, at the cost of two allocations: for sequences, not for the fast path. The I/O goes on when its future is
//! dropped; deadlines are those of the device.

use std::cell::RefCell;
use std::rc::Rc;

use futures::channel::oneshot;
use nvme_wire::Status;

use super::{Bufs, Chan, Io, IoOp, IoSink, IoStatus};
use crate::reactor::Core;

/// Bytes that any device moves in one I/O.
pub const PIECE_BYTES: u64 = 128 << 10;

/// Resolves a future with the status of one I/O.
pub struct Once(RefCell<Option<oneshot::Sender<IoStatus>>>);

impl Once {
    /// A sink, and what resolves when it is told.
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

/// One I/O on a channel.
pub async fn run(core: &Core, chan: &Chan, op: IoOp, (lba, blocks): (u64, u64), bufs: Bufs) -> IoStatus {
    let (sink, done) = Once::new();
    chan.submit(core, Io::new(op, lba, blocks, bufs, sink, 0));
    done.await.unwrap_or(Status::INTERNAL_ERROR)
}

/// As [`run`], for sequences that end at the first error.
pub async fn try_run(core: &Core, chan: &Chan, op: IoOp, range: (u64, u64), bufs: Bufs) -> Result<(), IoStatus> {
    let status = run(core, chan, op, range, bufs).await;
    if status.is_success() { Ok(()) } else { Err(status) }
}

/// `(start, length)` cut into such of at most `most`.
pub fn pieces((start, length): (u64, u64), most: u64) -> impl Iterator<Item = (u64, u64)> {
    (0..length).step_by(most as usize).map(move |at| (start + at, most.min(length - at)))
}
