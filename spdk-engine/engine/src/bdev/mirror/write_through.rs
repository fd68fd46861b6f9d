//! Write-through mode: every write is durable on all in-sync replicas before its acknowledgement (rule 1).
//!
//! This channel wraps the mirror's channel. Writes get forced unit access. Unmap and write-zeroes have no such flag, so
//! they are followed by a flush and complete with its status. A host's flush has nothing left to do, and completes at once (ADR 109).
//!
//! *Failures.* A failed write completes immediately. If the flush fails, the write completes with that error.

use std::cell::Cell;
use std::rc::Rc;

use engine_bdev::{Bufs, Channel, Io, IoOp, IoSink, IoStatus};
use engine_reactor::Core;
use nvme_wire::Status;

/// Tags of the two steps.
const CHANGE: u64 = 0;
const FLUSH: u64 = 1;

/// Write-through channel wrapper. See the module documentation.
pub(super) struct WriteThrough<C>(Rc<C>);

impl<C> WriteThrough<C> {
    pub(super) fn over(channel: C) -> Self {
        Self(Rc::new(channel))
    }
}

impl<C: Channel + 'static> Channel for WriteThrough<C> {
    fn submit(&self, core: &Core, mut io: Io) {
        match io.op {
            IoOp::Write { .. } => io.op = IoOp::Write { fua: true },
            IoOp::Unmap | IoOp::WriteZeroes | IoOp::WriteUncorrectable => {
                let op = io.op;
                let lba = io.lba;
                let blocks = io.blocks;
                let sink = Rc::new(ThenFlush { channel: Rc::clone(&self.0), host: Cell::new(Some(io)) });
                io = Io::new(op, lba, blocks, Bufs::new(), sink, CHANGE);
            }
            IoOp::Flush => return core.complete(io, Status::SUCCESS),
            IoOp::Read
            | IoOp::Hash
            | IoOp::ComputeChecksums { .. }
            | IoOp::MapHoles
            | IoOp::WriteTable(_)
            | IoOp::Reset => {}
        }
        self.0.submit(core, io);
    }
}

/// A host's unmap or write-zeroes that waits for its flush.
struct ThenFlush<C> {
    channel: Rc<C>,
    host: Cell<Option<Io>>,
}

impl<C: Channel + 'static> IoSink for ThenFlush<C> {
    fn io_done(self: Rc<Self>, core: &Core, tag: u64, status: IoStatus) {
        if tag == CHANGE && status.is_success() {
            Rc::clone(&self.channel).submit(core, Io::new(IoOp::Flush, 0, 0, Bufs::new(), self, FLUSH));
        } else if let Some(host) = self.host.take() {
            core.complete(host, status);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use engine_app::testing::World;

    use super::*;

    struct Noting {
        seen: RefCell<Vec<IoOp>>,
        fails: Option<IoOp>,
    }

    impl Channel for Noting {
        fn submit(&self, core: &Core, io: Io) {
            self.seen.borrow_mut().push(io.op);
            let status = if self.fails == Some(io.op) { Status::WRITE_FAULT } else { Status::SUCCESS };
            core.complete(io, status);
        }
    }

    struct Answer(Cell<Option<bool>>);

    impl IoSink for Answer {
        fn io_done(self: Rc<Self>, _: &Core, _: u64, status: IoStatus) {
            self.0.set(Some(status.is_success()));
        }
    }

    /// Returns the operations that the mirror had received when the host's I/O completed, and whether that I/O
    /// succeeded.
    fn run(op: IoOp, fails: Option<IoOp>) -> (Vec<IoOp>, bool) {
        let mut world = World::new(1, |_| {});
        let channel = WriteThrough::over(Noting { seen: RefCell::default(), fails });
        let answer = Rc::new(Answer(Cell::new(None)));
        channel.submit(&world.core(1), Io::new(op, 0, 1, Bufs::new(), answer.clone(), 7));
        world.until(|| answer.0.get().is_some());
        (channel.0.seen.take(), answer.0.get().unwrap())
    }

    #[test]
    fn rule_01_no_change_is_acknowledged_before_it_is_durable() {
        assert_eq!(run(IoOp::Write { fua: false }, None), (vec![IoOp::Write { fua: true }], true));
        assert_eq!(run(IoOp::Read, None), (vec![IoOp::Read], true));
        assert_eq!(run(IoOp::Flush, None), (vec![], true));
        for op in [IoOp::Unmap, IoOp::WriteZeroes] {
            assert_eq!(run(op, None), (vec![op, IoOp::Flush], true));
            assert_eq!(run(op, Some(IoOp::Flush)), (vec![op, IoOp::Flush], false));
            assert_eq!(run(op, Some(op)), (vec![op], false));
        }
    }
}
