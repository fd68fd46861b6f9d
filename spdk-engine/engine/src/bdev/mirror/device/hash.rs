//! Hashes of the blocks of a mirror's legs, by which a rebuild finds what differs.
//!
//! *What it is.* The question goes out on the channel that carries the leg's data: a remote replica answers it by itself
//! (`nvme_wire::hash`), a local one is read and hashed here (`crate::bdev::hash`).
//!
//! *Invariants.* All legs are asked under one key. It is drawn anew when a rebuild begins; questions that are under way then
//! are answered under the old one, so that what is compared differs and is copied: a waste, never a lie.
//!
//! *When things fail.* A replica that does not know the question answers "other", and gets whole regions.

use std::rc::Rc;

use addax_hugepages::{Buf, BufSlice};
use mirror_core::{HASH_BYTES, IoId, LegError, LegId};
use nvme_wire::hash::{HASH_SIZE, HASH_UNIT, KEY_SIZE, hashes};
use uuid::Uuid;

use super::{Device, Part};
use crate::bdev::IoOp;
use crate::reactor::Core;

const _: () = assert!(HASH_BYTES == HASH_SIZE, "what a replica tells is what the core compares");

/// Blocks of one hash.
pub(in crate::bdev::mirror) fn hash_blocks(block_size: u32) -> u32 {
    (HASH_UNIT / block_size).max(1)
}

/// A key that nobody can guess: 122 random bits.
pub(super) fn fresh_key() -> BufSlice {
    let key: [u8; KEY_SIZE] = Uuid::new_v4().into_bytes();
    Buf::copy_of(&key).into_slice()
}

impl Device {
    pub(super) fn hash_io(self: &Rc<Self>, core: &Core, (leg, io): (LegId, IoId), (lba, blocks): (u64, u32)) {
        let Some(chan) = self.data_chan(leg) else { return self.refuse(core, (leg, io), LegError::Gone) };
        let bytes = u64::from(blocks) * u64::from(self.block_size);
        let out = Buf::alloc_unpooled(hashes(bytes) as usize * HASH_SIZE).into_slice();
        let bufs = smallvec::smallvec![out.clone(), self.hash_key.borrow().clone()];
        self.send(core, &chan, (leg, io, Part::Hashes(out)), IoOp::Hash, (lba, u64::from(blocks)), bufs);
    }
}
