//! Hash Blocks: a vendor-specific I/O command with which a mirror compares replicas without transferring their data.
//!
//! The command transfers data from controller to host: one hash for each [`HASH_UNIT`] bytes of the range, in order.
//! Each hash is the first [`HASH_SIZE`] bytes of keyed BLAKE3. The last unit of a namespace may be shorter. The 32-byte
//! key is derived from the 16 bytes in the command (`derive_key` with [`KEY_CONTEXT`]). The initiator generates these
//! at random and never reveals them to writers of the data, who therefore cannot construct collisions.
//!
//! | Dword | Contents |
//! |---|---|
//! | 2, 3 | key, bytes 0 to 7 |
//! | 10, 11 | first logical block; a multiple of [`HASH_UNIT`] bytes |
//! | 12 | logical blocks in bits 15:0, 0's based; the rest is zero |
//! | 13 | zero |
//! | 14, 15 | key, bytes 8 to 15 |
//!
//! A namespace advertises support in the vendor-specific bytes of Identify Namespace: [`ANNOUNCED`] at byte 384, and
//! the maximum range per command in bytes (32 bits) at byte 392. Other targets leave these zero.
//!
//! *Holes.* Such a namespace also accepts a hint in Write Zeroes, whose 16-bit length would otherwise cost a command
//! for every few MiB of an empty range. Command Dword 2, which is unused without protection information, holds a number
//! of blocks that follow the command's range. Dword 0 of a successful completion reports how many of them, from the
//! first on, are unallocated and read as zeroes. Zero is always a valid result, and it is what a target that ignores
//! the hint returns.

use crate::{Sgl, Sqe, Status};

/// The opcode. It is in the vendor-specific range and transfers data from controller to host.
pub const OPCODE: u8 = 0xA2;
/// Bytes that one hash covers.
pub const HASH_UNIT: u32 = 4096;
/// Bytes of a hash.
pub const HASH_SIZE: usize = 16;
/// Bytes of a key in a command.
pub const KEY_SIZE: usize = 16;
/// Context string for the key derivation.
pub const KEY_CONTEXT: &str = "Addax 2026-12 Hash Blocks command, keyed block hashes";
/// Signature with which a namespace advertises version 1 of the command.
pub const ANNOUNCED: [u8; 8] = *b"ADXHASH1";

/// A Hash Blocks command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HashBlocks {
    /// First logical block.
    pub slba: u64,
    /// Logical blocks, 1 to 65536.
    pub blocks: u32,
    /// Random key material chosen by the initiator.
    pub key: [u8; KEY_SIZE],
}

/// Number of hashes for a range of `bytes` bytes.
#[must_use]
pub const fn hashes(bytes: u64) -> u64 {
    bytes.div_ceil(HASH_UNIT as u64)
}

/// Maximum range per command in bytes, as advertised by the namespace; 0 if the command is unsupported.
#[must_use]
pub fn limit(data: &crate::namespace::NamespaceData) -> u32 {
    if data.vendor_hash == ANNOUNCED { data.vendor_hash_bytes } else { 0 }
}

impl HashBlocks {
    /// The typed view of a submission.
    ///
    /// # Errors
    /// [`Status::INVALID_OPCODE`] for another opcode; [`Status::INVALID_FIELD`] where a reserved bit is set.
    pub fn parse(sqe: &Sqe) -> Result<Self, Status> {
        if sqe.opcode != OPCODE {
            return Err(Status::INVALID_OPCODE);
        }
        let cdw12 = sqe.cdw12.get();
        if cdw12 > 0xFFFF || sqe.cdw13.get() != 0 {
            return Err(Status::INVALID_FIELD);
        }
        let mut key = [0; KEY_SIZE];
        let dwords = [sqe.cdw2, sqe.cdw3, sqe.cdw14, sqe.cdw15];
        for (place, dword) in key.chunks_exact_mut(4).zip(dwords) {
            place.copy_from_slice(&dword.get().to_le_bytes());
        }
        Ok(Self { slba: sqe.cdw10_11(), blocks: cdw12 + 1, key })
    }

    /// The submission entry of this command.
    #[must_use]
    pub fn to_sqe(&self, cid: u16, nsid: u32, sgl: Sgl) -> Sqe {
        let mut sqe = Sqe::new(OPCODE, cid, nsid, sgl);
        sqe.set_cdw10_11(self.slba);
        sqe.cdw12 = (self.blocks.wrapping_sub(1) & 0xFFFF).into();
        let dword = |i: usize| {
            let mut bytes = [0; 4];
            bytes.copy_from_slice(&self.key[i * 4..i * 4 + 4]);
            u32::from_le_bytes(bytes)
        };
        sqe.cdw2 = dword(0).into();
        sqe.cdw3 = dword(1).into();
        sqe.cdw14 = dword(2).into();
        sqe.cdw15 = dword(3).into();
        sqe
    }

    /// Checks the range against a namespace and returns its length in bytes.
    ///
    /// # Errors
    /// [`Status::LBA_OUT_OF_RANGE`] if it exceeds the namespace. [`Status::INVALID_FIELD`] if it is longer than
    /// `bytes_max` or is not aligned to hash units (except at the end of the namespace).
    pub fn check(&self, num_blocks: u64, block_size: u32, bytes_max: u32) -> Result<u64, Status> {
        let end = self.slba.checked_add(u64::from(self.blocks)).filter(|end| *end <= num_blocks);
        let end = end.ok_or(Status::LBA_OUT_OF_RANGE)?;
        let bytes = u64::from(self.blocks) * u64::from(block_size);
        let aligned = |block: u64| u128::from(block) * u128::from(block_size) % u128::from(HASH_UNIT) == 0;
        let whole = aligned(self.slba) && (aligned(end) || end == num_blocks);
        if whole && bytes <= u64::from(bytes_max) { Ok(bytes) } else { Err(Status::INVALID_FIELD) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::command::Direction;
    use crate::namespace::NamespaceData;

    #[test]
    fn the_opcode_is_vendor_specific_and_encodes_the_direction() {
        const { assert!(OPCODE >= 0x80) };
        assert_eq!(Direction::of(OPCODE), Direction::ControllerToHost);
    }

    #[test]
    fn field_offsets_match_the_table() {
        let key = std::array::from_fn(|i| i as u8 + 1);
        let sqe = HashBlocks { slba: 0x1122_3344_5566_7788, blocks: 65536, key }.to_sqe(7, 1, Sgl::NONE);
        assert_eq!((sqe.cdw2.get(), sqe.cdw15.get()), (0x0403_0201, 0x100F_0E0D));
        assert_eq!((sqe.cdw10.get(), sqe.cdw11.get()), (0x5566_7788, 0x1122_3344));
        assert_eq!((sqe.cdw12.get(), sqe.cdw13.get(), sqe.opcode), (0xFFFF, 0, 0xA2));
    }

    #[test]
    fn ranges_that_do_not_fit_are_refused() {
        let of = |slba, blocks| HashBlocks { slba, blocks, key: [0; 16] };
        assert_eq!(of(0, 8).check(64, 512, 1 << 20), Ok(4096));
        assert_eq!(of(1, 8).check(64, 512, 1 << 20), Err(Status::INVALID_FIELD), "begins within a hash");
        assert_eq!(of(0, 7).check(64, 512, 1 << 20), Err(Status::INVALID_FIELD), "ends within a hash");
        assert_eq!(of(56, 7).check(63, 512, 1 << 20), Ok(3584), "the namespace ends there");
        assert_eq!(of(56, 9).check(64, 512, 1 << 20), Err(Status::LBA_OUT_OF_RANGE));
        assert_eq!(of(u64::MAX, 1).check(u64::MAX, 512, 1 << 20), Err(Status::LBA_OUT_OF_RANGE));
        assert_eq!(of(0, 2048).check(4096, 512, 1 << 19), Err(Status::INVALID_FIELD), "too long");
        assert_eq!(of(3, 1).check(64, 65536, 1 << 20), Ok(65536), "a block of several hashes");
    }

    #[test]
    fn only_what_is_announced_is_asked_for() {
        let none = NamespaceData::default();
        assert_eq!(limit(&none), 0);
        let other = NamespaceData { vendor_hash: *b"ADXHASH9", vendor_hash_bytes: 1 << 20, ..none };
        assert_eq!(limit(&other), 0);
        let ours = NamespaceData { vendor_hash: ANNOUNCED, ..other };
        let encoded = ours.encode();
        assert_eq!((&encoded[384..392], &encoded[392..396]), (&b"ADXHASH1"[..], &(1u32 << 20).to_le_bytes()[..]));
        assert_eq!(limit(&ours), 1 << 20);
    }

    proptest! {
        #[test]
        fn commands_round_trip(slba in any::<u64>(), blocks in 1u32..=65536, key in any::<[u8; 16]>()) {
            let command = HashBlocks { slba, blocks, key };
            prop_assert_eq!(HashBlocks::parse(&command.to_sqe(3, 1, Sgl::NONE)), Ok(command));
        }

        #[test]
        fn arbitrary_bytes_are_parsed_or_rejected(bytes in any::<[u8; 32]>(), more in any::<[u8; 32]>()) {
            let mut all = [0; 64];
            all[..32].copy_from_slice(&bytes);
            all[32..].copy_from_slice(&more);
            let Some(mut sqe) = Sqe::parse(&all) else { return Err(TestCaseError::fail("64 bytes")) };
            prop_assert!(sqe.opcode == OPCODE || HashBlocks::parse(&sqe) == Err(Status::INVALID_OPCODE));
            sqe.opcode = OPCODE;
            let reserved = sqe.cdw12.get() > 0xFFFF || sqe.cdw13.get() != 0;
            match HashBlocks::parse(&sqe) {
                Ok(command) => {
                    prop_assert!(!reserved && (1..=65536).contains(&command.blocks));
                    let _ = command.check(1 << 30, 4096, 1 << 20);
                }
                Err(status) => prop_assert!(reserved && status == Status::INVALID_FIELD),
            }
        }
    }
}
