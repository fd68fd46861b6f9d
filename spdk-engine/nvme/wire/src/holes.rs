//! Map Holes: a vendor-specific I/O command that reports which parts of a range are unallocated.
//!
//! The command transfers [`MAP_BYTES`] from controller to host: one bit for each [`HOLE_UNIT`] bytes of the range,
//! starting with the lowest bit of the first byte. The last unit may be shorter. A set bit means that the whole unit is
//! unallocated and reads as zeroes. A clear bit promises nothing. The controller reads no data.
//!
//! | Dword | Contents |
//! |---|---|
//! | 10, 11 | first logical block |
//! | 12 | number of logical blocks, for at most [`MAP_UNITS`] units |
//!
//! Send it only to a namespace that advertises [Hash Blocks](crate::hash).

use crate::{Sgl, Sqe};

/// The opcode. It is in the vendor-specific range and transfers data from controller to host.
pub const OPCODE: u8 = 0xA6;
/// Bytes that one bit covers, which is the cluster size of a disk.
pub const HOLE_UNIT: u32 = 128 << 10;
/// Number of bits in a map.
pub const MAP_UNITS: u32 = 16_384;
/// Size of a map in bytes.
pub const MAP_BYTES: usize = MAP_UNITS as usize / 8;

/// A Map Holes command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MapHoles {
    /// First logical block.
    pub slba: u64,
    /// Number of logical blocks.
    pub blocks: u32,
}

impl MapHoles {
    /// Returns the typed view of a submission with [`OPCODE`].
    #[must_use]
    pub fn of(sqe: &Sqe) -> Self {
        Self { slba: sqe.cdw10_11(), blocks: sqe.cdw12.get() }
    }

    /// Returns the submission entry of this command.
    #[must_use]
    pub fn to_sqe(&self, cid: u16, nsid: u32, sgl: Sgl) -> Sqe {
        let mut sqe = Sqe::new(OPCODE, cid, nsid, sgl);
        sqe.set_cdw10_11(self.slba);
        sqe.cdw12 = self.blocks.into();
        sqe
    }
}
