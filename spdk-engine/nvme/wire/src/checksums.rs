//! Compute Checksums: a vendor-specific I/O command with which a mirror restores the checksums of a replica.
//!
//! The command transfers no data. It is sent only to a namespace that advertises [`crate::hash`].
//!
//! | Dword | Contents |
//! |---|---|
//! | 10, 11 | first logical block |
//! | 12 | logical blocks in bits 15:0, 0's based; the rest is zero |
//! | 13 | the [`Mode`] |

use crate::{Sgl, Sqe, Status};

/// The opcode. It is in the vendor-specific range and transfers no data.
pub const OPCODE: u8 = 0xA0;

/// The vendor-specific status with which [`Mode::Check`] reports an unknown checksum.
pub const UNKNOWN_CHECKSUM: Status = Status::new(7, 0x01);

/// What the command does with the checksums of its range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Computes those that are unknown.
    Compute = 0,
    /// Also replaces those that do not match the data, if a power loss may have left them outdated.
    Replace = 1,
    /// Changes nothing. Fails with [`UNKNOWN_CHECKSUM`] if an allocated block has none, and with Invalid Opcode if the
    /// namespace's checksums are off.
    Check = 2,
}

/// A Compute Checksums command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ComputeChecksums {
    /// First logical block.
    pub slba: u64,
    /// Logical blocks, 1 to 65536.
    pub blocks: u32,
    /// The operation.
    pub mode: Mode,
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
        let mode = [Mode::Compute, Mode::Replace, Mode::Check].into_iter().find(|mode| *mode as u32 == sqe.cdw13.get());
        let mode = mode.filter(|_| sqe.cdw12.get() <= 0xFFFF).ok_or(Status::INVALID_FIELD)?;
        Ok(Self { slba: sqe.cdw10_11(), blocks: sqe.cdw12.get() + 1, mode })
    }

    /// Returns the submission entry of this command.
    #[must_use]
    pub fn to_sqe(&self, cid: u16, nsid: u32) -> Sqe {
        let mut sqe = Sqe::new(OPCODE, cid, nsid, Sgl::NONE);
        sqe.set_cdw10_11(self.slba);
        sqe.cdw12 = (self.blocks.wrapping_sub(1) & 0xFFFF).into();
        sqe.cdw13 = (self.mode as u32).into();
        sqe
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_round_trip_and_reserved_bits_are_rejected() {
        for (blocks, mode) in [(1, Mode::Replace), (2, Mode::Check), (65536, Mode::Compute)] {
            let command = ComputeChecksums { slba: 1 << 40, blocks, mode };
            let mut sqe = command.to_sqe(3, 1);
            assert_eq!(ComputeChecksums::parse(&sqe), Ok(command));
            sqe.cdw13 = 3.into();
            assert_eq!(ComputeChecksums::parse(&sqe), Err(Status::INVALID_FIELD));
        }
    }
}
