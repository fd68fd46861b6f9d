//! On-disk format of a replica's metadata area.
//!
//! This module encodes and decodes the small device that accompanies each replica's data, in blocks of 4 KiB:
//! ```text
//! block 0   1   2 .....................  then ..............  then ...
//!      [superblock slots][write-intent bitmap][region generations][unused]
//! ```
//! Numbers are little-endian, and all checksums are CRC-32C. The two superblock slots are written alternately, and the
//! valid one with the higher sequence number is current ([`Superblock`]). The bitmap and the generations are stored in
//! 512-byte sectors with individual headers, because a torn write mixes whole sectors:
//!
//! | bytes | field |
//! |---|---|
//! | 0..4 | CRC of bytes 4..512 |
//! | 4..8 | sector number within its area; the top bit is set for generations |
//! | 8..512 | 4032 region bits (lowest bit of the lowest byte first), or 63 generations of 8 bytes |
//!
//! A set bit means that replicas may differ in the region. A generation records when the region was last changed
//! ([`Stamp`]). A corrupt sector counts as all bits set, or as unknown generations.
//!
//! *Invariants.* The layout depends only on the volume size and the region size ([`Geometry`]). The region size is a
//! power of two, and there are at most [`REGIONS_MAX`] regions. Decoding never panics.
//!
//! *Failures.* [`MetaError`] names the field, its value and the constraint. A corrupt superblock is an error. Corrupt
//! bitmap sectors are counted and treated as set.

mod bits;
mod stamps;
mod superblock;

pub use bits::{BITS_PER_BLOCK, RegionBits, decode_bits, encode_bits};
pub use stamps::{STAMPS_PER_BLOCK, Stamp, decode_stamps, encode_stamps};
pub use superblock::{CHECKPOINTS_MAX, INSTANCE_BYTES_MAX, ReplicaState, Superblock, newest_superblock};

/// Name suffix of the lvols that hold metadata areas. Replica names must not end with it.
pub const META_SUFFIX: &str = "-meta";
/// Size of a metadata block in bytes.
pub const META_BLOCK_BYTES: usize = 4096;
/// The content that stands for an unreadable metadata block. It fails every checksum, so the block counts as corrupt.
pub const UNREADABLE_BLOCK: [u8; META_BLOCK_BYTES] = [0xFF; META_BLOCK_BYTES];
/// Number of superblock slots, each one block.
pub const SUPERBLOCK_SLOTS: u64 = 2;
/// Maximum number of regions per volume.
pub const REGIONS_MAX: u64 = 1 << 20;
/// Minimum default region size in bytes.
pub const REGION_BYTES_MIN: u64 = 1 << 20;

const SECTOR_BYTES: usize = 512;
const SECTOR_HEADER: usize = 8;
const SECTOR_PAYLOAD: usize = SECTOR_BYTES - SECTOR_HEADER;
const SECTORS_PER_BLOCK: usize = META_BLOCK_BYTES / SECTOR_BYTES;

/// An invalid layout or superblock.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MetaError {
    /// The region size is invalid.
    #[error("region_blocks is {0}: it must be a power of two that results in 1 to {REGIONS_MAX} regions")]
    RegionBlocks(u64),
    /// The buffer is too short.
    #[error("the superblock has only {0} bytes: {META_BLOCK_BYTES} are required")]
    Short(usize),
    /// The block is not a superblock.
    #[error("magic is {0:#018x}: the block is not a superblock")]
    Magic(u64),
    /// The CRC does not match.
    #[error("the superblock is corrupt: stored crc is {found:#010x}, computed crc is {computed:#010x}")]
    Crc {
        /// Stored CRC.
        found: u32,
        /// Computed CRC.
        computed: u32,
    },
    /// The format version is not supported.
    #[error("version is {0}: only version 1 is supported")]
    Version(u32),
    /// A field out of range.
    #[error("{field} is {value}: {allowed}")]
    Field {
        /// Name of the field.
        field: &'static str,
        /// The rejected value.
        value: u64,
        /// Description of the valid values.
        allowed: &'static str,
    },
    /// A field contains an invalid name.
    #[error("{field} is not a valid name")]
    Name {
        /// Name of the field.
        field: &'static str,
    },
}

/// Layout of a volume's metadata area.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Geometry {
    size_blocks: u64,
    region_shift: u32,
    regions: u32,
}

impl Geometry {
    /// A layout with regions of a given size.
    ///
    /// # Errors
    /// [`MetaError::RegionBlocks`] unless it is a power of two that gives 1 to [`REGIONS_MAX`] regions.
    pub fn new(size_blocks: u64, region_blocks: u64) -> Result<Self, MetaError> {
        let error = Err(MetaError::RegionBlocks(region_blocks));
        if !region_blocks.is_power_of_two() {
            return error;
        }
        let regions = size_blocks.div_ceil(region_blocks);
        match u32::try_from(regions) {
            Ok(count) if (1..=REGIONS_MAX).contains(&regions) => {
                Ok(Self { size_blocks, region_shift: region_blocks.trailing_zeros(), regions: count })
            }
            _ => error,
        }
    }

    /// Returns the default layout of a volume. It uses the smallest region size of at least 1 MiB that results in at
    /// most [`REGIONS_MAX`] regions.
    ///
    /// # Errors
    /// [`MetaError::RegionBlocks`] when the volume is empty.
    pub fn for_volume(size_blocks: u64, block_size: u32) -> Result<Self, MetaError> {
        let least = (REGION_BYTES_MIN / u64::from(block_size.max(1))).max(1);
        let needed = size_blocks.div_ceil(REGIONS_MAX).max(1);
        let region = least.max(needed).checked_next_power_of_two().unwrap_or(1 << 63);
        Self::new(size_blocks, region)
    }

    /// Returns the region size in blocks. The last region may be shorter.
    #[must_use]
    pub fn region_blocks(&self) -> u64 {
        1 << self.region_shift
    }

    /// Number of regions.
    #[must_use]
    pub fn regions(&self) -> u32 {
        self.regions
    }

    /// The region of a block of the volume.
    #[must_use]
    #[inline]
    pub fn region_of(&self, lba: u64) -> u32 {
        u32::try_from(lba >> self.region_shift).unwrap_or(u32::MAX)
    }

    /// Returns the half-open block range of a region.
    #[must_use]
    pub fn range_of(&self, region: u32) -> (u64, u64) {
        let start = u64::from(region) << self.region_shift;
        (start, start.saturating_add(self.region_blocks()).min(self.size_blocks))
    }

    /// First and last region of a range that is not empty.
    #[must_use]
    #[inline]
    pub fn regions_of(&self, lba: u64, blocks: u32) -> (u32, u32) {
        (self.region_of(lba), self.region_of(lba + u64::from(blocks.max(1)) - 1))
    }

    /// Returns the first metadata block of the bitmap.
    #[must_use]
    pub fn bits_start(&self) -> u64 {
        SUPERBLOCK_SLOTS
    }

    /// Returns the size of the bitmap in metadata blocks.
    #[must_use]
    pub fn bits_blocks(&self) -> u32 {
        self.regions.div_ceil(BITS_PER_BLOCK)
    }

    /// Returns the first metadata block of the region generations.
    #[must_use]
    pub fn stamps_start(&self) -> u64 {
        self.bits_start() + u64::from(self.bits_blocks())
    }

    /// Returns the size of the region generations in metadata blocks.
    #[must_use]
    pub fn stamps_blocks(&self) -> u32 {
        self.regions.div_ceil(STAMPS_PER_BLOCK)
    }

    /// Returns the minimum size of the metadata device in blocks.
    #[must_use]
    pub fn blocks(&self) -> u64 {
        self.stamps_start() + u64::from(self.stamps_blocks())
    }
}

/// Writes a sector's number and checksum.
fn seal_sector(sector: &mut [u8], number: u32) {
    put(sector, 4, &number.to_le_bytes());
    let crc = crc_fast::crc32_iscsi(&sector[4..]);
    put(sector, 0, &crc.to_le_bytes());
}

/// Returns the payload of a sector if it is intact and has the expected number.
fn open_sector(sector: &[u8], number: u32) -> Option<&[u8]> {
    let whole = sector.len() == SECTOR_BYTES
        && u32_at(sector, 4) == number
        && u32_at(sector, 0) == crc_fast::crc32_iscsi(&sector[4..]);
    whole.then(|| &sector[SECTOR_HEADER..])
}

/// Reads a field at a fixed offset. A field outside the slice reads as zero.
fn array<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut out = [0; N];
    if let Some(field) = bytes.get(at..at.saturating_add(N)) {
        out.copy_from_slice(field);
    }
    out
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(array(bytes, at))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(array(bytes, at))
}

fn put(bytes: &mut [u8], at: usize, field: &[u8]) {
    if let Some(place) = bytes.get_mut(at..at.saturating_add(field.len())) {
        place.copy_from_slice(field);
    }
}

/// Whether one of these metadata blocks could not be read.
pub(crate) fn has_unreadable_block(blocks: &[u8]) -> bool {
    blocks.chunks(META_BLOCK_BYTES).any(|block| block == UNREADABLE_BLOCK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_are_at_least_a_mebibyte_and_at_most_a_million() {
        let small = Geometry::for_volume(100, 512).unwrap();
        assert_eq!((small.region_blocks(), small.regions(), small.blocks()), (2048, 1, 2 + 1 + 1));
        let tib = Geometry::for_volume(1 << 31, 512).unwrap();
        assert_eq!((tib.region_blocks(), tib.regions()), (2048, 1 << 20));
        assert_eq!((tib.bits_blocks(), tib.stamps_blocks()), (33, 2081));
        let more = Geometry::for_volume((1 << 31) + 1, 512).unwrap();
        assert_eq!((more.region_blocks(), more.regions()), (4096, (1 << 19) + 1));
        assert!(Geometry::for_volume(0, 512).is_err());
        assert!(Geometry::for_volume(u64::MAX, 4096).is_ok());
        assert_eq!(Geometry::new(10, 3), Err(MetaError::RegionBlocks(3)));
        assert!(Geometry::new(1 << 30, 1).is_err());
    }

    #[test]
    fn ranges_of_regions_cover_the_volume_once() {
        let geometry = Geometry::new(21, 4).unwrap();
        let ranges: Vec<_> = (0..geometry.regions()).map(|r| geometry.range_of(r)).collect();
        assert_eq!(ranges, [(0, 4), (4, 8), (8, 12), (12, 16), (16, 20), (20, 21)]);
        assert_eq!(
            (geometry.regions_of(3, 1), geometry.regions_of(3, 2), geometry.regions_of(20, 1)),
            ((0, 0), (0, 1), (5, 5))
        );
    }
}
