//! I/O on the metadata areas of a mirror's legs.
//!
//! A leg may have a second channel, to its metadata namespace. It shares the queue and the session of the data channel,
//! so both are fenced and lost together and only the data channel is watched.
//!
//! *Invariants.* A metadata write completes only when it is durable. It is sent with forced unit access. If the device
//! has a volatile cache, a flush follows, because not every target honors that flag.
//!
//! *Failures.* A leg without a metadata area returns the error "other", after which it is either dropped or continues
//! without metadata.

use std::rc::Rc;

use addax_hugepages::Buf;
use mirror_core::format::META_BLOCK_BYTES;
use mirror_core::{BlockRange, LegError, LegIo, MetaOp};

use super::{Device, LegRun, Part};
use crate::bdev::{Bufs, Chan, IoOp};
use crate::reactor::Core;

/// The channels to a replica.
#[derive(Clone)]
pub struct LegChans {
    /// Channel to the data.
    pub data: Chan,
    /// Channel to the metadata area, if there is one.
    pub meta: Option<Chan>,
}

impl LegChans {
    pub(super) fn close(&self, core: &Core) {
        self.data.close(core);
        if let Some(meta) = &self.meta {
            meta.close(core);
        }
    }
}

impl Device {
    pub(super) fn meta_io(self: &Rc<Self>, core: &Core, target: LegIo, op: MetaOp) {
        let chans = self.legs.borrow().get(&target.leg).map(|l| l.chans.clone());
        let Some(chans) = chans else { return self.refuse(core, target, LegError::Gone) };
        let Some(chan) = chans.meta else { return self.refuse(core, target, LegError::Other) };
        let per_block = META_BLOCK_BYTES as u32 / chan.bdev().info().block_size;
        match op {
            MetaOp::Read { block, blocks } => {
                let into = Buf::alloc_unpooled(blocks as usize * META_BLOCK_BYTES).into_slice();
                let range = BlockRange { lba: block * u64::from(per_block), blocks: blocks * per_block };
                let bufs = smallvec::smallvec![into.clone()];
                self.send(core, &chan, LegRun::new(core, target, Part::MetaRead(into, block)), IoOp::Read, range, bufs);
            }
            MetaOp::Write { block, data } => {
                let blocks = (data.len() / META_BLOCK_BYTES) as u32;
                let range = BlockRange { lba: block * u64::from(per_block), blocks: blocks * per_block };
                let bufs = smallvec::smallvec![Buf::copy_of(&data).into_slice()];
                self.send(
                    core,
                    &chan,
                    LegRun::new(core, target, Part::MetaWrite),
                    IoOp::Write { fua: true },
                    range,
                    bufs,
                );
            }
        }
    }

    /// Flushes a completed metadata write. Returns false if no flush is needed.
    pub(super) fn flush_meta(self: &Rc<Self>, core: &Core, target: LegIo) -> bool {
        let chan = self.legs.borrow().get(&target.leg).and_then(|l| l.chans.meta.clone());
        let Some(chan) = chan.filter(|chan| chan.bdev().info().write_cache) else { return false };
        self.send(core, &chan, LegRun::new(core, target, Part::MetaFlush), IoOp::Flush, BlockRange::EMPTY, Bufs::new());
        true
    }
}
