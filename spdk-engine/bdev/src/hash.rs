//! Block hashing (see `nvme_wire::hash`), which the mirror uses to compare replicas.
//!
//! This module emulates [`IoOp::Hash`](super::IoOp) for bdevs without native support by reading and hashing the range
//! in chunks. The I/O has two buffers: the output for the hashes, and the key.
//!
//! *Bounds.* A core hashes at most `PIECE_BYTES` per poll iteration, across all requests. It reads at most
//! `RUNS_MAX` chunks concurrently, each into a buffer of that size. Further requests wait; the queue depths of the
//! upper layers bound their number. Buffers that a bdev lends without reading (holes) are not copied, and the hash of
//! zeroes is computed only once.
//!
//! *Invariants.* An I/O completes exactly once. The hashed data is not retained.
//!
//! *Failures.* The I/O completes with the first read error, and any hashes already written are then invalid.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use addax_hugepages::{Buf, BufSlice};
use engine_reactor::Core;
use nvme_wire::Status;
use nvme_wire::hash::{HASH_SIZE, HASH_UNIT, KEY_CONTEXT, KEY_SIZE, hashes};

use super::{Channel, Io, IoOp, IoSink, IoStatus};

/// Bytes read and hashed in one step, which takes about 50 µs of CPU time.
const PIECE_BYTES: usize = 64 << 10;
/// Maximum number of concurrent hash requests per core.
const RUNS_MAX: usize = 8;
const UNIT: usize = HASH_UNIT as usize;

/// A keyed hash function.
struct Hasher {
    key: [u8; 32],
    /// Cached hash of a full unit of zeroes.
    zeroes: Cell<Option<[u8; HASH_SIZE]>>,
}

impl Hasher {
    fn new(key: &[u8; KEY_SIZE]) -> Self {
        Self { key: blake3::derive_key(KEY_CONTEXT, key), zeroes: Cell::new(None) }
    }

    fn hash(&self, unit: &[u8]) -> [u8; HASH_SIZE] {
        let is_hole = unit == [0; UNIT];
        if let (true, Some(known)) = (is_hole, self.zeroes.get()) {
            return known;
        }
        let mut short = [0; HASH_SIZE];
        short.copy_from_slice(&blake3::keyed_hash(&self.key, unit).as_bytes()[..HASH_SIZE]);
        if is_hole {
            self.zeroes.set(Some(short));
        }
        short
    }

    /// Returns the concatenated hashes of the units in `data`.
    fn hash_all(&self, data: &BufSlice) -> Vec<u8> {
        let mut out = Vec::with_capacity(data.len().div_ceil(UNIT) * HASH_SIZE);
        let mut unit = [0; UNIT];
        for at in (0..data.len()).step_by(UNIT) {
            let len = UNIT.min(data.len() - at);
            data.copy_to(at, &mut unit[..len]);
            out.extend_from_slice(&self.hash(&unit[..len]));
        }
        out
    }
}

/// Hash requests of one core.
#[derive(Default)]
struct Runs {
    active: Cell<usize>,
    waiting: RefCell<VecDeque<Rc<Run>>>,
    /// Requests whose current chunk has been read.
    read: RefCell<VecDeque<Rc<Run>>>,
    /// Whether a hashing step is scheduled for the next poll iteration.
    step_scheduled: Cell<bool>,
}

/// A hash request in progress.
struct Run {
    channel: Rc<dyn Channel>,
    block_size: u64,
    hasher: Hasher,
    io: RefCell<Option<Io>>,
    out: BufSlice,
    /// Number of blocks hashed so far.
    done: Cell<u64>,
    /// Number of blocks in the current chunk.
    piece: Cell<u64>,
    buffer: RefCell<Option<BufSlice>>,
    lent: RefCell<Option<BufSlice>>,
}

/// Starts a hash I/O on a bdev with `block_size`-byte blocks. The range must be within the bdev.
pub(super) fn start(core: &Core, channel: Rc<dyn Channel>, block_size: u32, io: Io) {
    let bytes = io.blocks * u64::from(block_size);
    let aligned = (u128::from(io.lba) * u128::from(block_size)).is_multiple_of(u128::from(HASH_UNIT));
    let [out, key] = io.bufs.as_slice() else { return core.complete(io, Status::INVALID_FIELD.with_dnr()) };
    let fits = out.len() as u64 == hashes(bytes) * HASH_SIZE as u64 && key.len() == KEY_SIZE;
    if !aligned || !fits {
        return core.complete(io, Status::INVALID_FIELD.with_dnr());
    }
    let mut short = [0; KEY_SIZE];
    key.copy_to(0, &mut short);
    let run = Rc::new(Run {
        channel,
        block_size: u64::from(block_size),
        hasher: Hasher::new(&short),
        out: out.clone(),
        io: RefCell::new(Some(io)),
        done: Cell::new(0),
        piece: Cell::new(0),
        buffer: RefCell::new(None),
        lent: RefCell::new(None),
    });
    let runs = core.local(Runs::default);
    if runs.active.get() >= RUNS_MAX {
        return runs.waiting.borrow_mut().push_back(run);
    }
    runs.active.set(runs.active.get() + 1);
    run.read(core);
}

impl Runs {
    /// Schedules a hashing step. One chunk is hashed per poll iteration, across all requests.
    fn schedule_step(self: &Rc<Self>, core: &Core) {
        if !self.step_scheduled.replace(true) {
            let runs = Rc::clone(self);
            core.defer(move |core| runs.turn(core));
        }
    }

    fn turn(self: Rc<Self>, core: &Core) {
        self.step_scheduled.set(false);
        let next = self.read.borrow_mut().pop_front();
        let Some(run) = next else { return };
        if !self.read.borrow().is_empty() {
            self.schedule_step(core);
        }
        run.hash(core);
    }

    fn ended(&self, core: &Core) {
        let next = self.waiting.borrow_mut().pop_front();
        match next {
            Some(run) => run.read(core),
            None => self.active.set(self.active.get() - 1),
        }
    }
}

impl Run {
    /// Reads the next chunk, or completes the I/O if none is left.
    fn read(self: &Rc<Self>, core: &Core) {
        let Some((lba, blocks)) = self.io.borrow().as_ref().map(|io| (io.lba, io.blocks)) else { return };
        let left = blocks - self.done.get();
        if left == 0 {
            return self.end(core, Status::SUCCESS);
        }
        let piece = left.min((PIECE_BYTES as u64 / self.block_size).max(1));
        let bytes = (piece * self.block_size) as usize;
        let mut buffer = self.buffer.borrow_mut();
        let whole = buffer.get_or_insert_with(|| Buf::alloc_unpooled(bytes).into_slice());
        let into = whole.slice(..bytes);
        drop(buffer);
        self.piece.set(piece);
        let sink = Rc::clone(self) as Rc<dyn IoSink>;
        let bufs = smallvec::smallvec![into];
        self.channel.submit(core, Io::new(IoOp::Read, lba + self.done.get(), piece, bufs, sink, 0));
    }

    fn hash(self: &Rc<Self>, core: &Core) {
        let bytes = (self.piece.get() * self.block_size) as usize;
        let lent = self.lent.borrow_mut().take();
        let data = lent.or_else(|| self.buffer.borrow().as_ref().map(|b| b.slice(..bytes)));
        if let Some(data) = data {
            let at = hashes(self.done.get() * self.block_size) as usize * HASH_SIZE;
            self.out.copy_from(&self.hasher.hash_all(&data), at);
        }
        self.done.set(self.done.get() + self.piece.get());
        self.read(core);
    }

    fn end(&self, core: &Core, status: IoStatus) {
        self.buffer.borrow_mut().take();
        let io = self.io.borrow_mut().take();
        if let Some(io) = io {
            core.complete(io, status);
            core.local(Runs::default).ended(core);
        }
    }
}

impl IoSink for Run {
    fn io_done(self: Rc<Self>, core: &Core, _tag: u64, status: IoStatus) {
        if !status.is_success() {
            return self.end(core, status);
        }
        let runs = core.local(Runs::default);
        runs.read.borrow_mut().push_back(self);
        runs.schedule_step(core);
    }

    fn lend(&self, _tag: u64, data: &BufSlice) -> bool {
        let whole = data.len() as u64 == self.piece.get() * self.block_size;
        if whole {
            *self.lent.borrow_mut() = Some(data.clone());
        }
        whole
    }
}
