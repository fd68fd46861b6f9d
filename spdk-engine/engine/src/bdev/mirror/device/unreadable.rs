//! Reads from a leg that fail with Unrecovered Read Error (drives fail in parts, rule 35; ADR 77).
//!
//! A drive that has failed as a whole returns the same error as a bad sector. Its blocks must not count as lost, because a
//! rebuild would then mark the entire volume. The error therefore becomes [`LegError::Unreadable`] only if a superblock
//! slot of the same replica can be read afterwards. A leg without a metadata area cannot be tested.
//!
//! A failed read of a metadata area is repeated block by block. Unreadable blocks become [`UNREADABLE_BLOCK`], so that
//! the state machine treats them as corrupt and rewrites them.
//!
//! *Failures.* If neither slot can be read, or a read fails in another way, the original I/O fails with that status.

use std::rc::Rc;

use addax_hugepages::{Buf, BufSlice};
use engine_bdev::{Chan, IoOp, IoStatus, awaited};
use engine_reactor::Core;
use mirror_core::format::{META_BLOCK_BYTES, SUPERBLOCK_SLOTS, UNREADABLE_BLOCK};
use mirror_core::{Input, LegError};
use nvme_wire::Status;

use super::{Device, LegRun, Part};

/// Returns the channel to a metadata area, unless it has been closed in the meantime.
type Area<'a> = &'a dyn Fn() -> Option<Chan>;

/// Reads one metadata block, and returns whether it is readable.
async fn read_block(core: &Core, area: Area<'_>, block: u64, into: BufSlice) -> Result<bool, IoStatus> {
    let chan = area().ok_or(Status::HOST_PATHING_ERROR)?;
    let per_block = META_BLOCK_BYTES as u64 / u64::from(chan.bdev().info().block_size);
    match awaited::try_run(core, &chan, IoOp::Read, (block * per_block, per_block), smallvec::smallvec![into]).await {
        Err(status) if status.is(Status::UNRECOVERED_READ_ERROR) => Ok(false),
        result => result.map(|()| true),
    }
}

/// Succeeds if the disk of a metadata area can still read one of the superblock slots.
async fn check_disk(core: &Core, area: Area<'_>) -> Result<(), IoStatus> {
    for slot in 0..SUPERBLOCK_SLOTS {
        if read_block(core, area, slot, Buf::alloc_unpooled(META_BLOCK_BYTES).into_slice()).await? {
            return Ok(());
        }
    }
    Err(Status::UNRECOVERED_READ_ERROR)
}

/// Repeats a failed read of the metadata blocks from `first` on, and replaces those that are unreadable.
pub(in crate::bdev::mirror) async fn reread_meta(
    core: &Core,
    area: Area<'_>,
    first: u64,
    into: &BufSlice,
) -> Result<(), IoStatus> {
    check_disk(core, area).await?;
    for (block, at) in (first..).zip((0..into.len()).step_by(META_BLOCK_BYTES)) {
        if !read_block(core, area, block, into.slice(at..at + META_BLOCK_BYTES)).await? {
            let bdev = area().map(|chan| chan.bdev().info().name);
            tracing::warn!(bdev, block, "a block of a metadata area is unreadable");
            into.copy_from(&UNREADABLE_BLOCK, at);
        }
    }
    Ok(())
}

impl Device {
    /// Handles a leg I/O that has failed with Unrecovered Read Error.
    pub(super) fn read_failed(self: &Rc<Self>, core: &Core, run: LegRun) {
        if run.asked > 0 {
            // The I/O itself has succeeded. The replica executed the probe that followed it, so the session is valid.
            return self.finish_run(core, run, Status::SUCCESS);
        }
        let device = Rc::clone(self);
        let reactor = core.clone();
        core.spawn(async move { device.examine_read(&reactor, run).await });
    }

    async fn examine_read(self: &Rc<Self>, core: &Core, run: LegRun) {
        let LegRun { leg, io, .. } = run;
        let area = || {
            self.machine.borrow().sent_at(leg, io)?;
            Some(self.legs.borrow().get(&leg)?.chans.meta.clone())
        };
        if let Part::MetaRead(into, first) = &run.part {
            let status = reread_meta(core, &area, *first, into).await.err().unwrap_or(Status::SUCCESS);
            return self.finish_run(core, run, status);
        }
        if !self.machine.borrow().reads_data(leg, io) {
            return self.finish_run(core, run, Status::UNRECOVERED_READ_ERROR);
        }
        if area().is_some()
            && let Err(status) = check_disk(core, &area).await
        {
            return self.finish_run(core, run, status);
        }
        self.input_at(core, core.completion_clock(), Input::LegDone { leg, io, result: Err(LegError::Unreadable) });
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use engine_app::testing::disk::Medium;
    use engine_app::testing::{World, uuid};
    use serde_json::json;

    use super::*;

    #[test]
    fn unreadable_metadata_blocks_are_replaced_unless_the_whole_disk_fails() {
        let mut world = World::new(1, crate::bdev::mirror::register);
        let medium = Medium::new(uuid(1), 512, 32);
        medium.put(0, &[7; 4 * META_BLOCK_BYTES]);
        world.add_disk("area", &medium);
        medium.fail_reads(1..2);
        medium.fail_reads(20..21);
        let request = json!({ "bdev_name": "area", "block": 0, "blocks": 4 });
        let read = world.ok("addax_mirror_read_metadata", request.clone());
        let expected = [UNREADABLE_BLOCK, [7; META_BLOCK_BYTES]].concat().repeat(2);
        assert!(read["data"] == base64::engine::general_purpose::STANDARD.encode(expected));
        medium.fail_reads(0..32);
        assert!(world.call("addax_mirror_read_metadata", request).is_err());
    }
}
