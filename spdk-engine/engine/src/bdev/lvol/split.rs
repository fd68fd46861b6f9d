//! Split I/O: a request that is not contiguous on one disk is split into child I/Os, and completes when they all have.
//!
//! *Invariants.* Children that are adjacent on disk are merged. The parent completes with the first error, after all
//! children have completed. If a split forced-unit-access write depends on volatile metadata, a flush after the
//! children makes it durable.

use std::rc::Rc;

use engine_bdev::{Bufs, Io, IoOp, IoSink, IoStatus};
use engine_reactor::Core;
use lvol_core::Place;
use nvme_wire::Status;
use smallvec::SmallVec;

use super::channel::{ChannelState, Running};
use super::checked::Check;
use super::disk::Request;
use super::durability::Mark;

/// A parent I/O whose children are in flight.
pub struct Split {
    io: Io,
    check: Check,
    left: usize,
    status: IoStatus,
    /// `Some` if a final flush is required. Once the flush is submitted, this holds the mark of the metadata that it
    /// makes durable.
    flush: Option<Option<Mark>>,
}

/// Destination of a child I/O.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    /// The base device, at this block.
    Base(u64),
    Zeroes,
}

/// Blocks `start..start + blocks` of an I/O.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ChildIo {
    target: Target,
    start: u64,
    blocks: u64,
}

type ChildIos = SmallVec<[ChildIo; 4]>;

/// Appends a child, or merges it with the previous one if they are contiguous.
fn push(pieces: &mut ChildIos, piece: ChildIo) {
    if let Some(last) = pieces.last_mut() {
        let goes_on = match (last.target, piece.target) {
            (Target::Base(at), Target::Base(next)) => at + last.blocks == next,
            (Target::Zeroes, Target::Zeroes) => true,
            _ => false,
        };
        if goes_on {
            last.blocks += piece.blocks;
            return;
        }
    }
    pieces.push(piece);
}

/// Returns `len` bytes of `bufs`, starting at `start`.
fn slice(bufs: &Bufs, mut start: usize, mut len: usize) -> Bufs {
    let mut out = Bufs::new();
    for buf in bufs {
        if start >= buf.len() {
            start -= buf.len();
            continue;
        }
        let now = len.min(buf.len() - start);
        if now == 0 {
            break;
        }
        out.push(buf.slice(start..start + now));
        start = 0;
        len -= now;
    }
    out
}

impl ChannelState {
    /// Reads a range that has several sources.
    pub(super) fn read_split(self: &Rc<Self>, core: &Core, io: Io) {
        let mut pieces = ChildIos::new();
        let mut start = 0;
        while start < io.blocks {
            let (cluster, within) = self.clusters.locate(io.lba + start);
            let (place, blocks) = self.clusters.source(&mut self.view.borrow_mut(), cluster, within);
            let target = match place {
                Place::Own(at) | Place::Ancestor(at) => Target::Base(self.block_of(at) + within),
                Place::External => return core.complete(io, Status::INTERNAL_ERROR),
                Place::Zeroes => Target::Zeroes,
            };
            let blocks = blocks.min(io.blocks - start);
            push(&mut pieces, ChildIo { target, start, blocks });
            start += blocks;
        }
        self.run(core, io, &pieces);
    }

    /// Writes to clusters that the volume owns. Returns the I/O unchanged if a part of it needs the owner core.
    pub(super) fn write_split(self: &Rc<Self>, core: &Core, io: Io) -> Result<(), Io> {
        let mut pieces = ChildIos::new();
        let mut start = 0;
        while start < io.blocks {
            let (cluster, within) = self.clusters.locate(io.lba + start);
            let blocks = (self.clusters.blocks - within).min(io.blocks - start);
            let writable = self.view.borrow_mut().writable(cluster, self.clusters.touched(within, blocks));
            let Some(at) = writable else { return Err(io) };
            push(&mut pieces, ChildIo { target: Target::Base(self.block_of(at) + within), start, blocks });
            start += blocks;
        }
        self.run(core, io, &pieces);
        Ok(())
    }

    fn run(self: &Rc<Self>, core: &Core, mut io: Io, pieces: &ChildIos) {
        if let [ChildIo { target: Target::Base(lba), .. }] = pieces[..]
            && !self.is_checked()
        {
            return self.pass(core, io, lba);
        }
        let on_base = pieces.iter().filter_map(|piece| match piece.target {
            Target::Base(at) => Some([piece.start, at, piece.blocks]),
            Target::Zeroes => None,
        });
        let Some(check) = self.begin_check(core, &mut io, on_base) else {
            return if io.op == IoOp::Read { self.delegate(core, io) } else { self.request_write(core, io) };
        };
        let fetches = check.fetches.clone();
        let is_fua = io.op == IoOp::Write { fua: true };
        let flush = (is_fua && self.volume.store.has_volatile_metadata()).then_some(None);
        let op = if flush.is_some() { IoOp::Write { fua: false } } else { io.op };
        let bufs = io.bufs.clone();
        // Start with one extra count so that the parent cannot complete before all children are submitted.
        let split = Split { io, check, left: 1, status: Status::SUCCESS, flush };
        let key = self.splits.borrow_mut().insert(split);
        for piece in pieces {
            self.submit_child(core, key, op, &bufs, *piece);
        }
        for (fetch, buf) in fetches {
            let [at, blocks] =
                [fetch.offset, buf.len() as u64].map(|bytes| bytes / u64::from(self.volume.store.block_size));
            self.send(core, key, IoOp::Read, at, blocks, smallvec::smallvec![buf]);
        }
        self.child_done(core, key, Status::SUCCESS);
    }

    fn submit_child(self: &Rc<Self>, core: &Core, split: usize, op: IoOp, bufs: &Bufs, piece: ChildIo) {
        let block_size = u64::from(self.volume.store.block_size);
        let part = slice(bufs, (piece.start * block_size) as usize, (piece.blocks * block_size) as usize);
        match piece.target {
            Target::Base(at) => self.send(core, split, op, at, piece.blocks, part),
            Target::Zeroes => part.iter().for_each(|b| b.fill(0)),
        }
    }

    fn send(self: &Rc<Self>, core: &Core, split: usize, op: IoOp, lba: u64, blocks: u64, bufs: Bufs) {
        if let Some(split) = self.splits.borrow_mut().get_mut(split) {
            split.left += 1;
        }
        let period = self.store.flights.begin();
        let request = Request { op, lba, blocks };
        let tag = self.running.borrow_mut().insert(Running::ChildIo { split, request, period }) as u64;
        self.disk.submit(
            core,
            &self.store.base,
            Io::new(op, lba, blocks, bufs, Rc::clone(self) as Rc<dyn IoSink>, tag),
        );
    }

    /// Handles the completion of a child. The last one completes the parent.
    pub(super) fn child_done(self: &Rc<Self>, core: &Core, key: usize, status: IoStatus) {
        let mut splits = self.splits.borrow_mut();
        let Some(split) = splits.get_mut(key) else { return };
        if split.status.is_success() {
            split.status = status;
        }
        split.left -= 1;
        if split.left > 0 {
            return;
        }
        if let (Some(None), true) = (split.flush, split.status.is_success()) {
            split.flush = Some(Some(self.volume.store.durability.mark()));
            drop(splits);
            let blocks = self.store.base.bdev().num_blocks();
            return self.send(core, key, IoOp::Flush, 0, blocks, Bufs::new());
        }
        let split = splits.remove(key);
        drop(splits);
        if let (Some(Some(mark)), true) = (split.flush, split.status.is_success()) {
            self.volume.store.durability.flushed(mark);
        }
        if !self.end_check(core, &split.io, &split.check, split.status) {
            return self.delegate(core, split.io);
        }
        self.note_status(split.io.lba, split.io.blocks, split.status);
        core.complete(split.io, self.disk.unless_failed(split.status));
    }
}

#[cfg(test)]
mod tests {
    use addax_hugepages::Buf;

    use super::*;

    #[test]
    fn adjacent_children_are_merged() {
        let mut pieces = ChildIos::new();
        for (target, start) in [
            (Target::Base(100), 0),
            (Target::Base(108), 8),
            (Target::Zeroes, 16),
            (Target::Zeroes, 24),
            (Target::Base(50), 32),
        ] {
            push(&mut pieces, ChildIo { target, start, blocks: 8 });
        }
        let got: Vec<_> = pieces.iter().map(|p| (p.target, p.start, p.blocks)).collect();
        let expected = [(Target::Base(100), 0, 16), (Target::Zeroes, 16, 16), (Target::Base(50), 32, 8)];
        assert_eq!(got, expected);
    }

    #[test]
    fn slices_cross_buffers() {
        let bufs: Bufs = [1u8, 2, 3].iter().map(|n| Buf::copy_of(&[*n; 4]).into_slice()).collect();
        let bytes = |start, len| slice(&bufs, start, len).iter().flat_map(|b| b.to_vec()).collect::<Vec<u8>>();
        assert_eq!(bytes(2, 8), [1, 1, 2, 2, 2, 2, 3, 3]);
        assert_eq!(bytes(4, 4), [2, 2, 2, 2]);
        assert_eq!(bytes(0, 0), [0u8; 0]);
        assert_eq!(bytes(11, 9), [3]);
    }
}
