//! On-disk format of the region generations, which record when each region was last changed.

use super::{
    META_BLOCK_BYTES, SECTOR_BYTES, SECTOR_HEADER, SECTOR_PAYLOAD, SECTORS_PER_BLOCK, open_sector, put, seal_sector,
    u64_at,
};
use crate::membership::record::Epoch;

const STAMP_BYTES: usize = 8;
const STAMPS_PER_SECTOR: usize = SECTOR_PAYLOAD / STAMP_BYTES;
/// A region generation: the epoch of an engine, and a count of how often the set of replicas that receive writes has
/// changed during that epoch.
///
/// Each epoch belongs to one engine, so generations are unique within a lineage and increase over time. The
/// `rebuild::generations` module explains why the configuration number is not sufficient.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Stamp(u64);

impl Stamp {
    /// Matches no generation of an in-sync replica. The region's content is unknown or incomplete.
    pub const UNKNOWN: Self = Self(u64::MAX);

    /// Creates the generation for the `change`th change within `epoch`.
    #[must_use]
    pub fn new(epoch: Epoch, change: u32) -> Self {
        Self(epoch.0 << 32 | u64::from(change))
    }
}

/// Number of generations in one metadata block.
pub const STAMPS_PER_BLOCK: u32 = (STAMPS_PER_SECTOR * SECTORS_PER_BLOCK) as u32;
/// Distinguishes generation sectors from bitmap sectors.
const STAMPS_AREA: u32 = 1 << 31;

/// Appends one encoded block of generations to `out`. `block` is relative to the start of their area, and `stamps`
/// starts at region `block * STAMPS_PER_BLOCK`. Missing values are written as 0.
pub fn encode_stamps(stamps: impl Iterator<Item = Stamp>, block: u32, out: &mut Vec<u8>) {
    let mut stamps = stamps;
    let base = out.len();
    out.resize(base + META_BLOCK_BYTES, 0);
    for sector in 0..SECTORS_PER_BLOCK {
        let at = base + sector * SECTOR_BYTES;
        let bytes = &mut out[at..at + SECTOR_BYTES];
        for (i, stamp) in stamps.by_ref().take(STAMPS_PER_SECTOR).enumerate() {
            put(bytes, SECTOR_HEADER + i * STAMP_BYTES, &stamp.0.to_le_bytes());
        }
        seal_sector(bytes, STAMPS_AREA | (block * SECTORS_PER_BLOCK as u32 + sector as u32));
    }
}

/// Decodes one block of generations. Entries of a corrupt or missing sector are `None`.
#[must_use]
pub fn decode_stamps(block: u32, bytes: &[u8]) -> Vec<Option<Stamp>> {
    let mut stamps = Vec::with_capacity(STAMPS_PER_BLOCK as usize);
    for sector in 0..SECTORS_PER_BLOCK {
        let number = STAMPS_AREA | block.wrapping_mul(SECTORS_PER_BLOCK as u32).wrapping_add(sector as u32);
        let at = sector * SECTOR_BYTES;
        let payload = bytes.get(at..at + SECTOR_BYTES).and_then(|sector| open_sector(sector, number));
        stamps.extend((0..STAMPS_PER_SECTOR).map(|i| payload.map(|p| Stamp(u64_at(p, i * STAMP_BYTES)))));
    }
    stamps
}
