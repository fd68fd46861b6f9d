//! Reads the checksums of one region from a metadata snapshot, or from a metadata area that an engine may be writing.
//!
//! *Invariant.* A page is [`Validity::Current`] only under the conditions under which an engine would trust it: the
//! region's write-intent bit is clear, and the page has the region's generation and the superblock's series.

use addax_proto::engine_v1 as pb;
use mirror_core::format::{
    BITS_PER_BLOCK, Geometry, META_BLOCK_BYTES, PageId, ReplicaState, STAMPS_PER_BLOCK, SUM_UNIT, SUPERBLOCK_SLOTS,
    SumsArea, decode_bit, decode_page, decode_stamps, newest_superblock, page_series, page_stamp, page_tag, sum_blocks,
};

use crate::error::AgentError;

/// Whether a page describes the data in the replica's head. For a metadata snapshot, that is the data of its snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Validity {
    /// The page describes the head.
    Current,
    /// An engine is opening the volume or has recently written the region, so the page may soon become current.
    Unsettled,
    /// The page is missing, or describes earlier data.
    #[default]
    Outdated,
}

/// The stored checksums from one block to the end of its region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Page {
    pub(super) validity: Validity,
    /// One checksum per block, or 0 if it is unknown. Empty if the region has no page.
    pub(super) checksums: Vec<u32>,
}

impl Page {
    /// Returns the page if it is current, and otherwise an empty one.
    pub(super) fn if_current(self) -> Self {
        if self.validity == Validity::Current { self } else { Self::default() }
    }

    /// Returns the checksum of a block, if it is known.
    pub(super) fn get(&self, block: usize) -> Option<u32> {
        self.checksums.get(block).copied().filter(|checksum| *checksum != 0)
    }
}

/// Returns the page at a byte offset of the volume. `read` returns a number of blocks of the metadata area, which has
/// `area_bytes` bytes. `replica` is `None` for a metadata snapshot.
pub(super) async fn read<F: Future<Output = Result<Vec<u8>, AgentError>>>(
    replica: Option<&pb::Replica>,
    offset: u64,
    area_bytes: u64,
    read: impl Fn(u64, u32) -> F,
) -> Result<Page, AgentError> {
    let slots = read(0, SUPERBLOCK_SLOTS as u32).await?;
    let Some(superblock) = newest_superblock(&slots) else { return Ok(Page::default()) };
    let record = &superblock.record;
    let Ok(geometry) = Geometry::new(record.size_blocks, superblock.region_blocks) else { return Ok(Page::default()) };
    let unit = sum_blocks(superblock.block_size);
    let area = SumsArea::new(&geometry, unit);
    let lba = offset / u64::from(superblock.block_size.max(1));
    if superblock.block_size > SUM_UNIT
        || lba >= record.size_blocks
        || area.end() * META_BLOCK_BYTES as u64 > area_bytes
    {
        return Ok(Page::default());
    }
    let region = geometry.region_of(lba);

    // An engine saves a page before it clears the bit, so the bit is read first.
    let is_active = decode_bit(region, &read(geometry.bits_start() + u64::from(region / BITS_PER_BLOCK), 1).await?);
    let stamps_block = region / STAMPS_PER_BLOCK;
    let stamps = decode_stamps(stamps_block, &read(geometry.stamps_start() + u64::from(stamps_block), 1).await?);
    let generation = stamps.get((region % STAMPS_PER_BLOCK) as usize).copied().flatten();
    let bytes = read(area.page(region), area.page_blocks).await?;

    let tag = page_tag(&superblock.volume, &record.lineage, &geometry, unit);
    let id = PageId { region, stamp: page_stamp(&bytes), tag };
    let first = ((lba - geometry.range_of(region).0) / u64::from(unit)) as usize;
    let checksums: Vec<u32> = decode_page(&area, id, &bytes).into_iter().flatten().skip(first).collect();
    // A later engine may have written the data without maintaining this area, or may have switched to another head.
    let is_maintained = replica.is_none_or(|replica| {
        record.epoch.0 >= replica.activated_epoch
            && record.tree.head.as_ref().map_or("", |head| head.id.as_str()) == replica.head
    });
    let is_valid = superblock.state != ReplicaState::Rebuilding
        && !checksums.is_empty()
        && generation == Some(id.stamp)
        && page_series(&bytes) == superblock.page_series;
    let validity = match (is_active || !is_maintained, is_valid) {
        (true, _) => Validity::Unsettled,
        (false, true) => Validity::Current,
        (false, false) => Validity::Outdated,
    };
    Ok(Page { validity, checksums })
}
