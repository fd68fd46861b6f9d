//! Compute Checksums: a vendor-specific I/O command with which a mirror restores the checksums of a replica.
//!
//! The command transfers no data. It is sent only to a namespace that advertises [`crate::hash`]. A target of version
//! 0.1.0 fails it with Invalid Opcode.
//!
//! | Dword | Contents |
//! |---|---|
//! | 10, 11 | first logical block |
//! | 12 | logical blocks in bits 15:0, 0's based; the rest is zero |
//! | 13 | bit 0 also replaces checksums that do not match the data; the rest is zero |

use crate::{Sgl, Sqe, Status};

/// The opcode. It is in the vendor-specific range and transfers no data.
pub const OPCODE: u8 = 0xA0;

/// A Compute Checksums command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ComputeChecksums {
    /// First logical block.
    pub slba: u64,
    /// Logical blocks, 1 to 65536.
    pub blocks: u32,
    /// Whether checksums that do not match the data are replaced. Otherwise, only unknown ones are computed.
    pub replace: bool,
}

impl ComputeChecksums {
    /// Decodes a submission entry.
    ///
    /// # Errors
    /// Returns [`Status::INVALID_OPCODE`] for another opcode, and [`Status::INVALID_FIELD`] if a reserved bit is set.
    pub fn parse(sqe: &Sqe) -> Result<Self, Status> {
        if sqe.opcode != OPCODE {
            return Err(Status::INVALID_OPCODE);
        }
        if sqe.cdw12.get() > 0xFFFF || sqe.cdw13.get() > 1 {
            return Err(Status::INVALID_FIELD);
        }
        Ok(Self { slba: sqe.cdw10_11(), blocks: sqe.cdw12.get() + 1, replace: sqe.cdw13.get() == 1 })
    }

    /// Returns the submission entry of this command.
    #[must_use]
    pub fn to_sqe(&self, cid: u16, nsid: u32) -> Sqe {
        let mut sqe = Sqe::new(OPCODE, cid, nsid, Sgl::NONE);
        sqe.set_cdw10_11(self.slba);
        sqe.cdw12 = (self.blocks.wrapping_sub(1) & 0xFFFF).into();
        sqe.cdw13 = u32::from(self.replace).into();
        sqe
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_round_trip_and_reserved_bits_are_rejected() {
        for (blocks, replace) in [(1, true), (65536, false)] {
            let command = ComputeChecksums { slba: 1 << 40, blocks, replace };
            let mut sqe = command.to_sqe(3, 1);
            assert_eq!(ComputeChecksums::parse(&sqe), Ok(command));
            sqe.cdw13 = 2.into();
            assert_eq!(ComputeChecksums::parse(&sqe), Err(Status::INVALID_FIELD));
        }
    }
}
