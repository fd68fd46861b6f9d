//! I/O on the metadata areas and the write tables of a mirror's legs.
//!
//! A leg has a second channel, to its metadata namespace. It shares the queue and the session of the data channel,
//! so both are fenced and lost together and only the data channel is watched.
//!
//! *Invariants.* A metadata write completes only when it is durable, because it is sent with Force Unit Access.

use std::rc::Rc;

use addax_hugepages::Buf;
use engine_bdev::{Chan, IoOp, TableCommand};
use engine_reactor::Core;
use mirror_core::format::META_BLOCK_BYTES;
use mirror_core::write_table::TableOp;
use mirror_core::{BlockRange, LegError, LegIo, MetaOp};

use super::{Device, LegRun, Part};

/// The channels to a replica.
#[derive(Clone)]
pub struct LegChans {
    /// Channel to the data.
    pub data: Chan,
    /// Channel to the metadata area.
    pub meta: Chan,
}

impl LegChans {
    pub(super) fn close(&self, core: &Core) {
        self.data.close(core);
        self.meta.close(core);
    }
}

impl Device {
    pub(super) fn table_io(self: &Rc<Self>, core: &Core, target: LegIo, op: TableOp) {
        let Some(chan) = self.data_chan(target.leg) else { return self.refuse(core, target, LegError::Gone) };
        let (command, data, part) = match op {
            TableOp::Take => {
                let into = Buf::alloc_unpooled(TableCommand::Take.bytes()).into_slice();
                (TableCommand::Take, into.clone(), Part::Table(into))
            }
            TableOp::Seal(seal) => (TableCommand::Seal, Buf::copy_of(&seal).into_slice(), Part::MetaWrite),
        };
        let run = LegRun::new(core, target, part);
        self.send(core, &chan, run, IoOp::WriteTable(command), BlockRange::PROBE, smallvec::smallvec![data]);
    }

    pub(super) fn meta_io(self: &Rc<Self>, core: &Core, target: LegIo, op: MetaOp) {
        let chan = self.legs.borrow().get(&target.leg).map(|l| l.chans.meta.clone());
        let Some(chan) = chan else { return self.refuse(core, target, LegError::Gone) };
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
}
