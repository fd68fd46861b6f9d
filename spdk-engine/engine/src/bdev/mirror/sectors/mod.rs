//! Emulation of 512-byte sectors on a mirror with 4096-byte blocks (ADR 46).
//!
//! I/O that covers whole blocks is passed on without a copy. A partial read uses a bounce buffer. A partial write reads
//! its first and last block, and writes whole blocks. "Write" includes unmap and write-zeroes in this module.
//!
//! *Invariants.*
//! - All channels of a mirror share one [`Sectors`] on the mirror's home reactor.
//! - Writes that share a block reach the mirror in the order of their arrival (write ordering, rule 2; host
//!   reconnection, rule 17). No other write to its blocks is in flight while a partial write runs.
//! - The other sectors of a block are rewritten with their current contents, so a torn write cannot change them.
//! - Nothing is cached, so reads and flushes need no lock.
//!
//! *Bounds.* At most [`LOCKS_MAX`] writes hold or wait for a range lock. Further writes are queued in order; the queue
//! depths of the frontends bound their number. A write waits only for I/O of the mirror, which has its own deadlines.
//!
//! *Failures.* A partial write fails if its block cannot be read, because corrupted data must not get a new checksum.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::{Rc, Weak};

use addax_hugepages::{Buf, BufSlice};
use engine_bdev::awaited::Once;
use engine_bdev::{Bufs, Channel, Io, IoOp, IoSink, IoStatus, Origin, gather};
use engine_reactor::Core;
use futures::future::try_join;
use nvme_wire::Status;
use slab::Slab;
use smallvec::smallvec;

pub(super) const SECTOR_BYTES: u32 = 512;
pub(super) const BLOCK_BYTES: u32 = 4096;
const PER_BLOCK: u64 = (BLOCK_BYTES / SECTOR_BYTES) as u64;
/// Maximum number of range locks. It bounds the bounce buffers of writes and the search that each write performs.
const LOCKS_MAX: usize = 128;

/// The sector emulation of one mirror.
pub(super) struct Sectors {
    mirror: Rc<dyn Channel>,
    /// Aligned writes that were passed on without a lock, with their blocks.
    direct: RefCell<Slab<(Range<u64>, Origin)>>,
    /// The locks of partial writes, and of aligned writes that overlapped a lock on arrival.
    locks: RefCell<Vec<Lock>>,
    /// Writes that arrived while `locks` was full.
    backlog: RefCell<VecDeque<Io>>,
}

struct Lock {
    blocks: Range<u64>,
    /// Number of earlier writes to these blocks that have not completed.
    earlier: usize,
    /// The write, until it starts.
    waiting: Option<Io>,
}

/// Opens a channel that is addressed in sectors. `shared` must be the same for all channels of a mirror.
pub(super) fn open(shared: &RefCell<Weak<Sectors>>, mirror: Rc<dyn Channel>) -> SectorChannel {
    let sectors = shared.borrow().upgrade().unwrap_or_else(|| {
        let direct = Default::default();
        let locks = Default::default();
        let backlog = Default::default();
        Rc::new(Sectors { mirror, direct, locks, backlog })
    });
    shared.replace(Rc::downgrade(&sectors));
    SectorChannel(sectors)
}

/// A channel that is addressed in sectors.
pub(super) struct SectorChannel(Rc<Sectors>);

impl Channel for SectorChannel {
    fn submit(&self, core: &Core, io: Io) {
        let sectors = &self.0;
        match io.op {
            IoOp::Flush
            | IoOp::Reset
            | IoOp::Hash
            | IoOp::ComputeChecksums { .. }
            | IoOp::MapHoles
            | IoOp::WriteTable(_)
            | IoOp::WriteUncorrectable => sectors.pass_on(core, io),
            _ if io.blocks == 0 => sectors.pass_on(core, io),
            IoOp::Read if is_aligned(&io) => sectors.pass_on(core, io),
            IoOp::Read => sectors.start_read(core, io),
            _ if sectors.is_full() => sectors.backlog.borrow_mut().push_back(io),
            _ => sectors.admit(core, io),
        }
    }
}

fn is_aligned(io: &Io) -> bool {
    (io.lba | io.blocks).is_multiple_of(PER_BLOCK)
}

/// Returns the blocks that contain the sectors of an I/O.
fn blocks_of(io: &Io) -> Range<u64> {
    io.lba / PER_BLOCK..(io.lba + io.blocks).div_ceil(PER_BLOCK)
}

fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start < b.end && b.start < a.end
}

fn bytes(sectors: u64) -> usize {
    sectors as usize * SECTOR_BYTES as usize
}

impl Sectors {
    fn pass_on(&self, core: &Core, mut io: Io) {
        io.readdress(io.lba / PER_BLOCK, io.blocks / PER_BLOCK, BLOCK_BYTES);
        self.mirror.submit(core, io);
    }

    /// The backlog is empty unless this is true, so a new write cannot overtake it.
    fn is_full(&self) -> bool {
        self.locks.borrow().len() >= LOCKS_MAX
    }

    fn admit(self: &Rc<Self>, core: &Core, mut io: Io) {
        let blocks = blocks_of(&io);
        let locked = self.locks.borrow().iter().filter(|lock| overlap(&lock.blocks, &blocks)).count();
        if locked == 0 && is_aligned(&io) {
            let mut direct = self.direct.borrow_mut();
            let origin = io.divert(Rc::clone(self) as Rc<dyn IoSink>, direct.vacant_key() as u64);
            direct.insert((blocks, origin));
            drop(direct);
            return self.pass_on(core, io);
        }
        let earlier = locked + self.direct.borrow().iter().filter(|(_, (other, _))| overlap(other, &blocks)).count();
        let mut lock = Lock { blocks, earlier, waiting: Some(io) };
        self.start_if_granted(core, &mut lock);
        self.locks.borrow_mut().push(lock);
    }

    /// Accounts for a completed write. Every lock that overlaps it arrived later and has counted it.
    fn release(self: &Rc<Self>, core: &Core, blocks: &Range<u64>) {
        for lock in self.locks.borrow_mut().iter_mut().filter(|lock| overlap(&lock.blocks, blocks)) {
            lock.earlier -= 1;
            self.start_if_granted(core, lock);
        }
    }

    fn start_if_granted(self: &Rc<Self>, core: &Core, lock: &mut Lock) {
        let Some(io) = lock.waiting.take_if(|_| lock.earlier == 0) else { return };
        let this = Rc::clone(self);
        let home = core.clone();
        let blocks = lock.blocks.clone();
        core.spawn(async move {
            let result = match io.op {
                IoOp::Write { .. } => this.write(&home, &io).await,
                _ => this.zero(&home, &io).await,
            };
            home.complete(io, result.err().unwrap_or(Status::SUCCESS));
            // Granted locks do not overlap, so the range identifies this one.
            this.locks.borrow_mut().retain(|lock| lock.waiting.is_some() || lock.blocks != blocks);
            this.release(&home, &blocks);
            while !this.is_full() {
                let Some(next) = this.backlog.borrow_mut().pop_front() else { break };
                this.admit(&home, next);
            }
        });
    }

    fn start_read(self: &Rc<Self>, core: &Core, io: Io) {
        let this = Rc::clone(self);
        let home = core.clone();
        core.spawn(async move {
            let result = this.read(&home, io.lba..io.lba + io.blocks).await.map(|mut data| {
                for buf in &io.bufs {
                    buf.copy_from_memory(&data.split_to(buf.len().min(data.len())), 0);
                }
            });
            home.complete(io, result.err().unwrap_or(Status::SUCCESS));
        });
    }

    async fn run(&self, core: &Core, op: IoOp, blocks: Range<u64>, bufs: Bufs) -> Result<(), IoStatus> {
        let (sink, done) = Once::new();
        self.mirror.submit(core, Io::new(op, blocks.start, blocks.end - blocks.start, bufs, sink, 0));
        let status = done.await.unwrap_or(Status::INTERNAL_PATH_ERROR);
        if status.is_success() { Ok(()) } else { Err(status) }
    }

    /// Reads the blocks that contain `sectors`, and returns the data of those sectors.
    async fn read(&self, core: &Core, sectors: Range<u64>) -> Result<BufSlice, IoStatus> {
        let blocks = sectors.start / PER_BLOCK..sectors.end.div_ceil(PER_BLOCK);
        let first = blocks.start * PER_BLOCK;
        let length = bytes(blocks.end * PER_BLOCK - first);
        let data = core.pool().take(length).unwrap_or_else(|| Buf::alloc_unpooled(length)).into_slice();
        self.run(core, IoOp::Read, blocks, smallvec![data.clone()]).await?;
        Ok(data.slice(bytes(sectors.start - first)..bytes(sectors.end - first)))
    }

    async fn read_unless_empty(&self, core: &Core, sectors: Range<u64>) -> Result<Option<BufSlice>, IoStatus> {
        if sectors.is_empty() { Ok(None) } else { self.read(core, sectors).await.map(Some) }
    }

    /// Pads the payload with the sectors before and after it, and writes the result as one command.
    async fn write(&self, core: &Core, io: &Io) -> Result<(), IoStatus> {
        let blocks = blocks_of(io);
        let before = blocks.start * PER_BLOCK..io.lba;
        let after = io.lba + io.blocks..blocks.end * PER_BLOCK;
        let (head, tail) = if blocks.end - blocks.start <= 2 && !before.is_empty() && !after.is_empty() {
            let old = self.read(core, before.start..after.end).await?;
            (Some(old.slice(..bytes(before.end - before.start))), Some(old.slice(bytes(after.start - before.start)..)))
        } else {
            try_join(self.read_unless_empty(core, before), self.read_unless_empty(core, after)).await?
        };
        // Direct I/O needs buffers that consist of whole blocks.
        let data = gather(core, &head.into_iter().chain(io.bufs.iter().cloned()).chain(tail).collect());
        self.run(core, io.op, blocks, smallvec![data]).await
    }

    /// Performs an unmap or a write-zeroes. The whole blocks come first, because they may free space.
    async fn zero(&self, core: &Core, io: &Io) -> Result<(), IoStatus> {
        let start = io.lba;
        let end = io.lba + io.blocks;
        let head_end = start.next_multiple_of(PER_BLOCK).min(end);
        let tail_start = (end - end % PER_BLOCK).max(head_end);
        if head_end < tail_start {
            self.run(core, io.op, head_end / PER_BLOCK..tail_start / PER_BLOCK, Bufs::new()).await?;
        }
        for edge in [start..head_end, tail_start..end].into_iter().filter(|edge| !edge.is_empty()) {
            let block = edge.start / PER_BLOCK;
            let first = block * PER_BLOCK;
            let mut data = self.read(core, first..first + PER_BLOCK).await?.to_vec();
            let part = &mut data[bytes(edge.start - first)..bytes(edge.end - first)];
            // Writing to a hole would allocate it.
            if part.iter().any(|byte| *byte != 0) {
                part.fill(0);
                let bufs = smallvec![Buf::copy_of(&data).into_slice()];
                self.run(core, IoOp::Write { fua: false }, block..block + 1, bufs).await?;
            }
        }
        Ok(())
    }
}

impl IoSink for Sectors {
    fn io_done(self: Rc<Self>, core: &Core, tag: u64, status: IoStatus) {
        let Some((blocks, origin)) = self.direct.borrow_mut().try_remove(tag as usize) else { return };
        self.release(core, &blocks);
        origin.finish(core, status);
    }
}

#[cfg(test)]
mod tests;
