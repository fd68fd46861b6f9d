//! Per-core I/O channel of a `crypto` bdev.
//!
//! *Flow.* A write is encrypted into pool buffers, which are submitted to the base, so the submitter's data is not
//! modified. A read fills the submitter's buffers and is decrypted in place before it completes. Other I/O passes
//! through.
//!
//! *Invariants.* I/O allocates nothing but pool buffers, unless the base is loading. Writes are encrypted in arrival order.
//!
//! *Failures.* If the pool is exhausted, writes wait in FIFO order and are retried when an I/O completes or after a
//! short delay.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use addax_hugepages::Buf;
use nvme_wire::Status;
use slab::Slab;

use super::keys::Key;
use crate::bdev::{Bufs, Chan, Channel, CommandId, Io, IoOp, IoSink, IoStatus, Withdrawal, can_spare};
use crate::reactor::Core;
use crate::reactor::driver::Nanos;

/// Retry delay for writes that wait for buffers when no completion triggers a retry.
const RETRY_NS: Nanos = 100_000;

/// I/O channel of a crypto bdev.
pub struct CryptoChannel(Rc<Inner>);

struct Inner {
    base: Chan,
    key: Arc<Key>,
    block_size: usize,
    running: RefCell<Slab<Io>>,
    /// Writes that wait for buffers.
    waiting: RefCell<VecDeque<Io>>,
    retrying: Cell<bool>,
    closing: Cell<bool>,
    /// Private scratch space for decrypting one disk block.
    scratch: RefCell<Vec<u8>>,
}

impl CryptoChannel {
    /// Creates a channel on top of the open channel `base`.
    #[must_use]
    pub fn new(base: Chan, key: Arc<Key>, block_size: usize) -> Self {
        Self(Rc::new(Inner {
            base,
            key,
            block_size,
            running: RefCell::default(),
            waiting: RefCell::default(),
            retrying: Cell::new(false),
            closing: Cell::new(false),
            scratch: RefCell::new(vec![0; block_size]),
        }))
    }
}

impl Channel for CryptoChannel {
    fn submit(&self, core: &Core, io: Io) {
        match io.op {
            IoOp::Write { .. } => self.0.write(core, io),
            IoOp::WriteZeroes | IoOp::WriteUncorrectable | IoOp::ComputeChecksums { .. } => {
                core.complete(io, Status::INVALID_OPCODE.with_dnr())
            }
            _ => {
                let bufs = io.bufs.clone();
                self.0.submit_to_base(core, io, bufs);
            }
        }
    }

    fn close(&self, core: &Core) {
        self.0.closing.set(true);
        self.0.close_if_drained(core);
    }

    fn withdraw(&self, core: &Core, which: Withdrawal) -> bool {
        self.0.base.withdraw(core, which)
    }
}

impl Inner {
    fn write(self: &Rc<Self>, core: &Core, io: Io) {
        if !self.waiting.borrow().is_empty() {
            return self.waiting.borrow_mut().push_back(io);
        }
        match self.encrypted(core, &io) {
            Some(bufs) => self.submit_to_base(core, io, bufs),
            None => {
                self.waiting.borrow_mut().push_back(io);
                self.retry_later(core);
            }
        }
    }

    fn submit_to_base(self: &Rc<Self>, core: &Core, io: Io, bufs: Bufs) {
        let op = io.op;
        let lba = io.lba;
        let blocks = io.blocks;
        let tag = self.running.borrow_mut().insert(io) as u64;
        self.base.submit(core, Io::new(op, lba, blocks, bufs, Rc::clone(self) as Rc<dyn IoSink>, tag));
    }

    /// Returns the encrypted data of a write, or `None` if the pool is exhausted.
    fn encrypted(&self, core: &Core, io: &Io) -> Option<Bufs> {
        let most = core.pool().max_len() / self.block_size * self.block_size;
        let mut left = io.bytes();
        let mut lba = io.lba;
        let mut sources = io.bufs.iter();
        let mut source = sources.next();
        let mut at = 0;
        let mut out = Bufs::new();
        while left > 0 {
            let len = left.min(most);
            let is_unpooled = !can_spare(core.pool(), len) && self.base.bdev().is_loading();
            let mut buf = if is_unpooled { Buf::alloc_unpooled(len) } else { core.pool().take(len)? };
            let mut filled = 0;
            while filled < buf.len() {
                let from = source?;
                let now = (from.len() - at).min(buf.len() - filled);
                buf.copy_from_memory(&from.slice(at..at + now), filled);
                filled += now;
                at += now;
                if at == from.len() {
                    source = sources.next();
                    at = 0;
                }
            }
            left -= buf.len();
            for block in buf.get_mut()?.chunks_mut(self.block_size) {
                self.key.xts.encrypt(lba, block);
                lba += 1;
            }
            out.push(buf.into_slice());
        }
        Some(out)
    }

    fn decrypt(&self, io: &Io) {
        let mut scratch = self.scratch.borrow_mut();
        let mut lba = io.lba;
        let mut filled = 0;
        // Buffer index and offset of the block in the scratch space. A block may span several buffers.
        let mut begin = (0, 0);
        for (index, buf) in io.bufs.iter().enumerate() {
            let mut at = 0;
            while at < buf.len() {
                if filled == 0 {
                    begin = (index, at);
                }
                let now = (buf.len() - at).min(self.block_size - filled);
                buf.copy_to(at, &mut scratch[filled..filled + now]);
                at += now;
                filled += now;
                if filled == self.block_size {
                    self.key.xts.decrypt(lba, &mut scratch);
                    scatter(&io.bufs, begin, &scratch);
                    lba += 1;
                    filled = 0;
                }
            }
        }
    }

    fn retry_later(self: &Rc<Self>, core: &Core) {
        if self.retrying.replace(true) {
            return;
        }
        let inner = Rc::clone(self);
        core.after(
            RETRY_NS,
            Rc::new(move |core| {
                inner.retrying.set(false);
                inner.retry(core);
            }),
        );
    }

    fn retry(self: &Rc<Self>, core: &Core) {
        loop {
            let next = self.waiting.borrow_mut().pop_front();
            let Some(io) = next else { return self.close_if_drained(core) };
            let Some(bufs) = self.encrypted(core, &io) else {
                self.waiting.borrow_mut().push_front(io);
                return self.retry_later(core);
            };
            self.submit_to_base(core, io, bufs);
        }
    }

    fn close_if_drained(&self, core: &Core) {
        if self.closing.get() && self.waiting.borrow().is_empty() {
            self.closing.set(false);
            self.base.close(core);
        }
    }
}

/// Copies a block back into `bufs`, starting at the given buffer index and offset.
fn scatter(bufs: &Bufs, (index, at): (usize, usize), block: &[u8]) {
    let mut at = at;
    let mut done = 0;
    for buf in &bufs[index..] {
        let now = (buf.len() - at).min(block.len() - done);
        buf.copy_from(&block[done..done + now], at);
        at = 0;
        done += now;
        if done == block.len() {
            return;
        }
    }
}

impl IoSink for Inner {
    fn command(&self, tag: u64) -> Option<CommandId> {
        self.running.borrow().get(tag as usize)?.command()
    }

    fn io_done(self: Rc<Self>, core: &Core, tag: u64, status: IoStatus) {
        let io = self.running.borrow_mut().try_remove(tag as usize);
        let Some(io) = io else { return };
        if io.op == IoOp::Read && status.is_success() {
            self.decrypt(&io);
        }
        core.complete(io, status);
        if !self.waiting.borrow().is_empty() {
            self.retry(core);
        }
    }
}
