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
use mirror_core::{IoId, LegError, LegId, MetaOp};

use super::{Device, Part};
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
    pub(super) fn meta_io(self: &Rc<Self>, core: &Core, (leg, io): (LegId, IoId), op: MetaOp) {
        let chans = self.legs.borrow().get(&leg).map(|l| l.chans.clone());
        let Some(chans) = chans else { return self.refuse(core, (leg, io), LegError::Gone) };
        let Some(chan) = chans.meta else { return self.refuse(core, (leg, io), LegError::Other) };
        let per_block = META_BLOCK_BYTES as u64 / u64::from(chan.bdev().info().block_size);
        match op {
            MetaOp::Read { block, blocks } => {
                let into = Buf::alloc_unpooled(blocks as usize * META_BLOCK_BYTES).into_slice();
                let range = (block * per_block, u64::from(blocks) * per_block);
                let bufs = smallvec::smallvec![into.clone()];
                self.send(core, &chan, (leg, io, Part::MetaRead(into)), IoOp::Read, range, bufs);
            }
            MetaOp::Write { block, data } => {
                let range = (block * per_block, data.len() as u64 / META_BLOCK_BYTES as u64 * per_block);
                let bufs = smallvec::smallvec![Buf::copy_of(&data).into_slice()];
                self.send(core, &chan, (leg, io, Part::MetaWrite), IoOp::Write { fua: true }, range, bufs);
            }
        }
    }

    /// Flushes a completed metadata write. Returns false if no flush is needed.
    pub(super) fn flush_meta(self: &Rc<Self>, core: &Core, leg: LegId, io: IoId) -> bool {
        let chan = self.legs.borrow().get(&leg).and_then(|l| l.chans.meta.clone());
        let Some(chan) = chan.filter(|chan| chan.bdev().info().write_cache) else { return false };
        self.send(core, &chan, (leg, io, Part::MetaFlush), IoOp::Flush, (0, 0), Bufs::new());
        true
    }
}
