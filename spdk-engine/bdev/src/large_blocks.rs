//! A view of a channel with larger blocks, through which a mirror uses a replica on a disk with 512-byte blocks.
//!
//! Only addresses are converted. Nothing is copied or queued, and a partial block at the end of the device is hidden.

use std::rc::Rc;
use std::sync::Arc;

use engine_reactor::Core;
use serde_json::Value;

use super::{Bdev, BdevError, BdevInfo, Chan, Channel, Io, PathWatcher, Withdrawal};

/// A device or a channel whose blocks are combined in groups of `factor`.
#[derive(Debug)]
struct LargeBlocks<T> {
    base: T,
    base_block_size: u32,
    factor: u32,
}

impl Chan {
    /// Returns this channel with blocks of `block_size` bytes, which must be a multiple of the device's block size.
    pub fn with_block_size(self, block_size: u32) -> Self {
        if block_size == self.block_size {
            return self;
        }
        let base_block_size = self.block_size;
        let factor = block_size / self.block_size;
        Self {
            channel: Rc::new(LargeBlocks { base: self.channel, base_block_size, factor }),
            bdev: Arc::new(LargeBlocks { base: self.bdev, base_block_size, factor }),
            block_size,
            ..self
        }
    }
}

impl Bdev for LargeBlocks<Arc<dyn Bdev>> {
    fn info(&self) -> BdevInfo {
        let block_size = self.base_block_size * self.factor;
        BdevInfo { block_size, num_blocks: self.num_blocks(), optimal_io_boundary: 0, ..self.base.info() }
    }
    fn num_blocks(&self) -> u64 {
        self.base.num_blocks() / u64::from(self.factor)
    }
    fn open(&self, core: &Core) -> Result<Rc<dyn Channel>, BdevError> {
        let Self { base_block_size, factor, .. } = *self;
        Ok(Rc::new(LargeBlocks { base: self.base.open(core)?, base_block_size, factor }))
    }
    fn has_write_table(&self) -> bool {
        self.base.has_write_table()
    }
    fn config(&self) -> Option<(&'static str, Value)> {
        None
    }
}

impl Channel for LargeBlocks<Rc<dyn Channel>> {
    fn submit(&self, core: &Core, mut io: Io) {
        let factor = u64::from(self.factor);
        io.readdress(io.lba.saturating_mul(factor), io.blocks.saturating_mul(factor), self.base_block_size);
        self.base.submit(core, io);
    }
    fn extent(&self, lba: u64, most: u64) -> (u64, bool) {
        let factor = u64::from(self.factor);
        let (blocks, is_hole) = self.base.extent(lba * factor, most * factor);
        if blocks < factor { (most.min(1), false) } else { (blocks / factor, is_hole) }
    }
    fn close(&self, core: &Core) {
        self.base.close(core);
    }
    fn withdraw(&self, core: &Core, which: Withdrawal) -> bool {
        self.base.withdraw(core, which)
    }
    fn watch_path(&self, core: &Core, watcher: PathWatcher) {
        self.base.watch_path(core, watcher);
    }
    fn session(&self) -> Option<u64> {
        self.base.session()
    }
    fn allow_direct_io(&self) {
        self.base.allow_direct_io();
    }
}
