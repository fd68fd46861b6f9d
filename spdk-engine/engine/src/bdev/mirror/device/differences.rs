//! Copying data to a leg whose disk is full (out of space, rule 27).
//!
//! A resync writes whole windows, although most blocks are already equal. Those blocks may lie in a snapshot or in a hole of a
//! sparse file, where writing them needs space. After writing a window has failed for lack of space, the window is
//! therefore read from the leg, and only the blocks that differ are written, each by itself. The leg then computes the
//! checksums of the other blocks, which the failed write or a power loss may have left unknown.
//!
//! *Invariants.* Nothing is written once the mirror state machine has stopped tracking the I/O, which happens when the
//! leg's session is lost.

use std::rc::Rc;

use addax_hugepages::{Buf, BufSlice};
use engine_bdev::{Bufs, IoOp, IoStatus, awaited};
use engine_reactor::Core;
use futures::future::join_all;
use mirror_core::LegIo;
use nvme_wire::Status;
use nvme_wire::checksums::Mode;

use super::{Device, LegRun, Part};

impl Device {
    /// Repeats the copy of `data` to `lba`, and completes `run` with the outcome.
    pub(super) fn copy_differences(self: &Rc<Self>, core: &Core, run: LegRun, data: BufSlice, lba: u64) {
        let device = Rc::clone(self);
        let reactor = core.clone();
        core.spawn(async move {
            let written = device.write_differences(&reactor, run.target(), &data, lba).await;
            device.run_done(&reactor, LegRun { part: Part::Data, ..run }, written.err().unwrap_or(Status::SUCCESS));
        });
    }

    async fn write_differences(
        &self,
        core: &Core,
        LegIo { leg, io }: LegIo,
        data: &BufSlice,
        lba: u64,
    ) -> Result<(), IoStatus> {
        let channel = || {
            let is_wanted = !self.dead.get() && self.machine.borrow().sent_at(leg, io).is_some();
            self.data_chan(leg).filter(|_| is_wanted).ok_or(Status::HOST_PATHING_ERROR)
        };
        let size = self.block_size as usize;
        let present = Buf::alloc_unpooled(data.len()).into_slice();
        let range = (lba, (data.len() / size) as u64);
        awaited::try_run(core, &channel()?, IoOp::Read, range, smallvec::smallvec![present.clone()]).await?;

        let wanted = data.to_vec();
        let present = present.to_vec();
        let target = channel()?;
        let blocks = wanted.chunks(size).zip(present.chunks(size)).enumerate();
        let writes = blocks.filter(|(_, (wanted, present))| wanted != present).map(|(index, _)| {
            let block = smallvec::smallvec![data.slice(index * size..(index + 1) * size)];
            awaited::try_run(core, &target, IoOp::Write { fua: false }, (lba + index as u64, 1), block)
        });
        // If the writes failed for different reasons, report an error other than Capacity Exceeded.
        let failures = join_all(writes).await.into_iter().filter_map(Result::err);
        failures.min_by_key(|status| status.is(Status::CAPACITY_EXCEEDED)).map_or(Ok(()), Err)?;
        // A replica without checksums rejects this command, and has the data in any case.
        let compute = IoOp::ComputeChecksums { mode: Mode::Compute };
        let _ = awaited::run(core, &channel()?, compute, range, Bufs::new()).await;
        Ok(())
    }
}
