//! The content of the blocks that workloads write.
//!
//! A block repeats one word, which holds its owner, its number and the value of the write. A read therefore detects
//! foreign and misplaced data, and [`crate::atlas`] finds a volume's blocks on a disk. Value 0 is a block of zeroes.

use std::ops::Range;

use crate::disk::{BLOCK_BYTES, SECTOR_BYTES};

/// The owner of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    /// The replicated volume.
    Volume = 0xADDA,
    /// A [`crate::neighbor::Neighbor`].
    Neighbor = 0xBE5D,
}

/// Returns the word that a sector repeats.
fn word(sector: &[u8]) -> Option<u64> {
    sector.first_chunk().filter(|_| sector[8..] == sector[..SECTOR_BYTES - 8]).copied().map(u64::from_le_bytes)
}

impl Owner {
    fn prefix(self, block: u64) -> u64 {
        (self as u64) << 48 | block << 32
    }

    /// Returns the data of a write.
    #[must_use]
    pub fn fill(self, blocks: Range<u64>, value: u64) -> Vec<u8> {
        let block = |block| (self.prefix(block) | value).to_le_bytes().repeat(BLOCK_BYTES / 8);
        blocks.map(block).collect::<Vec<_>>().concat()
    }

    /// Returns the value in each sector of a block, or `None` if a sector holds anything else.
    #[must_use]
    pub fn values(self, block: u64, bytes: &[u8]) -> Option<Vec<u64>> {
        let value = |sector| match word(sector)? {
            0 => Some(0),
            word => Some(word ^ self.prefix(block)).filter(|value| value >> 32 == 0),
        };
        bytes.chunks(SECTOR_BYTES).map(value).collect()
    }

    /// Returns the number of the block, if all of its sectors hold the same block of this owner.
    #[must_use]
    pub fn block_in(self, bytes: &[u8]) -> Option<u64> {
        let block = word(&bytes[..SECTOR_BYTES]).filter(|word| word >> 48 == self as u64)? >> 32 & 0xFFFF;
        self.values(block, bytes).map(|_| block)
    }
}
