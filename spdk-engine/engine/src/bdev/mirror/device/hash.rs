//! Block hashes of a mirror's legs, which rebuilds, resyncs and scrubs use to find the blocks that differ.
//!
//! Hash requests use the leg's data channel. A remote replica computes the hashes itself (`nvme_wire::hash`). A local
//! one is read and hashed here (`engine_bdev::hash`).
//!
//! *Invariants.* All legs use the same key, which is regenerated when a rebuild starts. Requests in flight at that
//! point use the old key, so their hashes mismatch and the blocks are copied. This wastes work but is never incorrect.
//!
//! *Failures.* A replica that does not support hashing returns the error "other", and whole regions are copied to it.

use std::rc::Rc;

use addax_hugepages::{Buf, BufSlice};
use engine_bdev::IoOp;
use engine_reactor::Core;
use mirror_core::{BlockRange, HASH_BYTES, LegError, LegIo};
use nvme_wire::hash::{HASH_SIZE, HASH_UNIT, KEY_SIZE, hashes};
use nvme_wire::holes::{MAP_BYTES, MAP_UNITS};
use uuid::Uuid;

use super::{Device, LegRun, Part, Then};

const _: () = assert!(HASH_BYTES == HASH_SIZE, "replicas and the mirror state machine must use the same hash size");
const _: () = assert!(mirror_core::HOLE_MAP_UNITS == MAP_UNITS, "one command must return a whole map of holes");

/// Returns the number of blocks covered by one hash.
pub(in crate::bdev::mirror) fn hash_blocks(block_size: u32) -> u32 {
    (HASH_UNIT / block_size).max(1)
}

/// Generates an unpredictable key with 122 random bits.
pub(super) fn fresh_key() -> BufSlice {
    let key: [u8; KEY_SIZE] = Uuid::new_v4().into_bytes();
    Buf::copy_of(&key).into_slice()
}

impl Device {
    /// Requests the holes of a range, which need no hashing.
    pub(super) fn hole_io(self: &Rc<Self>, core: &Core, target: LegIo, range: BlockRange) {
        let Some(chan) = self.data_chan(target.leg) else { return self.refuse(core, target, LegError::Gone) };
        let out = Buf::copy_of(&[0; MAP_BYTES]).into_slice();
        let bufs = smallvec::smallvec![out.clone()];
        self.send(core, &chan, LegRun::new(core, target, Part::Holes(out)), IoOp::MapHoles, range, bufs);
    }

    pub(super) fn hash_io(self: &Rc<Self>, core: &Core, target: LegIo, range: BlockRange) {
        if self.machine.borrow().is_scrubbing() {
            self.update_share(core);
            self.report_scrub_progress(core, range.lba);
        }
        if self.machine.borrow().restores_checksums(target.leg, target.io) {
            return self.compute_checksums(core, target, range, Then::Hash);
        }
        self.send_hash(core, target, range);
    }

    pub(super) fn send_hash(self: &Rc<Self>, core: &Core, target: LegIo, range: BlockRange) {
        let Some(chan) = self.data_chan(target.leg) else { return self.refuse(core, target, LegError::Gone) };
        let bytes = u64::from(range.blocks) * u64::from(self.block_size);
        let out = Buf::alloc_unpooled(hashes(bytes) as usize * HASH_SIZE).into_slice();
        let bufs = smallvec::smallvec![out.clone(), self.hash_key.borrow().clone()];
        self.send(core, &chan, LegRun::new(core, target, Part::Hashes(out)), IoOp::Hash, range, bufs);
    }
}
