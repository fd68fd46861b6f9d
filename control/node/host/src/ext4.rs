//! Reads an ext4 superblock, and decides whether the file system can be expanded while it is not mounted.
//!
//! The kernel expands a mounted ext4 through its journal, but only for a process with `CAP_SYS_RESOURCE`. Without it, `resize2fs`
//! must do the work before the mount. It has no journal, and `e2fsck -p` rejects what an interruption leaves behind.
//!
//! *Invariants.*
//! - An unmounted file system is expanded only if no block has to move, so an interruption cannot damage a file.
//! - [`EXPANDING`] is recorded after a full check and before the expansion. While it is there and no mount has followed, every
//!   inconsistency comes from the expansion, and may be repaired without confirmation. The record is in the superblock, so it
//!   also applies on another node and to a snapshot.

/// The value of the informational field "last mounted on" during an expansion. The kernel replaces it after the next mount.
pub(crate) const EXPANDING: &str = "addax: expanding";
/// Number of bytes at the start of a device that contain the superblock.
pub(crate) const HEAD: usize = 4096;

// Offsets of the superblock's fields from the start of the device.
pub(crate) const BLOCKS: usize = 0x404;
const FIRST_BLOCK: usize = 0x414;
pub(crate) const LOG_BLOCK_SIZE: usize = 0x418;
pub(crate) const BLOCKS_PER_GROUP: usize = 0x420;
const INODES_PER_GROUP: usize = 0x428;
pub(crate) const MOUNT_COUNT: usize = 0x434;
const INODE_SIZE: usize = 0x458;
const INCOMPATIBLE_FEATURES: usize = 0x460;
pub(crate) const LAST_MOUNTED: usize = 0x488;
const RESERVED_DESCRIPTOR_BLOCKS: usize = 0x4ce;
const DESCRIPTOR_SIZE: usize = 0x4fe;
const BLOCKS_HIGH: usize = 0x550;

const FEATURE_64_BIT: u64 = 0x80;
/// `resize2fs` adds a block group only if it has this many blocks in addition to its tables.
const GROUP_MIN_BLOCKS: u64 = 53;

/// The first [`HEAD`] bytes of an ext4 file system, which may be damaged.
pub(crate) struct Superblock(pub Vec<u8>);

impl Superblock {
    fn field(&self, offset: usize, length: usize) -> u64 {
        self.0.iter().skip(offset).take(length).rev().fold(0, |value, byte| (value << 8) | u64::from(*byte))
    }

    /// Whether an expansion has begun since the last mount. A full check resets the mount count.
    pub(crate) fn is_expanding(&self) -> bool {
        self.field(MOUNT_COUNT, 2) == 0
            && self.0.get(LAST_MOUNTED..).is_some_and(|text| text.starts_with(EXPANDING.as_bytes()))
    }

    /// Whether the file system can use more of a device of `size` bytes, without moving blocks for its group descriptors.
    pub(crate) fn can_expand_in_place(&self, size: u64) -> bool {
        self.expands_in_place(size).unwrap_or(false)
    }

    /// Returns `None` for an invalid geometry.
    fn expands_in_place(&self, size: u64) -> Option<bool> {
        let block_size = 1024 << Some(self.field(LOG_BLOCK_SIZE, 4)).filter(|shift| *shift <= 6)?;
        let per_group = Some(self.field(BLOCKS_PER_GROUP, 4)).filter(|count| *count > 0)?;
        let is_wide = self.field(INCOMPATIBLE_FEATURES, 4) & FEATURE_64_BIT != 0;
        let descriptor_size = if is_wide { self.field(DESCRIPTOR_SIZE, 2) } else { 32 };
        let per_block = u64::checked_div(block_size, descriptor_size).filter(|count| *count > 0)?;
        let high = if is_wide { self.field(BLOCKS_HIGH, 4) << 32 } else { 0 };
        let first = self.field(FIRST_BLOCK, 4);
        let blocks = (high | self.field(BLOCKS, 4)).checked_sub(first)?;
        let available = (size / block_size).checked_sub(first)?;

        let descriptor_blocks = |blocks: u64| blocks.div_ceil(per_group).div_ceil(per_block);
        let descriptor_limit = descriptor_blocks(blocks).checked_add(self.field(RESERVED_DESCRIPTOR_BLOCKS, 2))?;
        let inode_blocks = (self.field(INODES_PER_GROUP, 4) * self.field(INODE_SIZE, 2)).div_ceil(block_size);
        // A remainder that is too small for a group stays unused, and must not cause a full check before every mount.
        let least =
            if blocks % per_group == 0 { descriptor_limit.checked_add(inode_blocks + GROUP_MIN_BLOCKS)? } else { 1 };
        Some(available.checked_sub(blocks)? >= least && descriptor_blocks(available) <= descriptor_limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// The geometry that `mkfs.ext4 -b 4096` selects for a few hundred MiB.
    fn superblock(size: u64) -> Superblock {
        let mut head = vec![0; HEAD];
        for (offset, value) in [
            (BLOCKS, size / 4096),
            (LOG_BLOCK_SIZE, 2),
            (BLOCKS_PER_GROUP, 32768),
            (INODES_PER_GROUP, 27312),
            (INODE_SIZE, 256),
            (INCOMPATIBLE_FEATURES, FEATURE_64_BIT),
            (RESERVED_DESCRIPTOR_BLOCKS, 39),
            (DESCRIPTOR_SIZE, 64),
        ] {
            head[offset..offset + 4].copy_from_slice(&value.to_le_bytes()[..4]);
        }
        Superblock(head)
    }

    #[test]
    fn an_expansion_must_add_blocks_and_fit_the_reserved_descriptors() {
        for (has, device, expected) in [
            (320, 320, false),
            (320, 318, false),
            (320, 322, true),
            (320, 320 << 10, true),
            (320, (320 << 10) + 2, false),
            (384, 388, false),
            (384, 392, true),
        ] {
            assert_eq!(superblock(has * MIB).can_expand_in_place(device * MIB), expected, "{has} to {device} MiB");
        }
    }

    #[test]
    fn a_damaged_superblock_is_not_expanded() {
        for head in [vec![], vec![0; HEAD], vec![0xff; HEAD]] {
            let superblock = Superblock(head);
            assert!(!superblock.can_expand_in_place(u64::MAX) && !superblock.is_expanding());
        }
    }
}
