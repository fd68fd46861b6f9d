//! Imports the checksums that version 0.1 stored in a metadata area and in its snapshots, and deletes those snapshots.
//!
//! *Invariant.* A page is imported only if an engine of that version would trust it: the region's write-intent bit is
//! clear, and the page has the region's generation and the superblock's series. A host may write the region afterwards,
//! because its write stores a checksum, and an import replaces only unknown ones.
//!
//! *Failures.* An unreadable or corrupt page is skipped, and the checksums of its region are computed instead.

use std::ops::Range;
use std::sync::Arc;

use mirror_core::format::{
    BITS_PER_BLOCK, Geometry, META_BLOCK_BYTES, PageId, ReplicaState, STAMPS_PER_BLOCK, SUPERBLOCK_SLOTS, SumsArea,
    decode_bit, decode_page, decode_stamps, newest_superblock, page_series, page_tag,
};

use crate::disk::ReadyDisk;
use crate::error::AgentError;
use crate::extents::collect_extents;
use crate::replica::chains::Located;
use crate::replica::merge::delete_now;
use crate::rpc::Lvol;
use crate::state::{BLOCK_SIZE, ReplicaRecord, meta_lvol_name, meta_snapshot_lvol_name, snapshot_of_lvol};

/// Imports the checksums of the head and the snapshots among `lvols`.
pub(super) async fn run(disk: &Arc<ReadyDisk>, record: &ReplicaRecord, lvols: &[Lvol]) -> Result<(), AgentError> {
    for lvol in lvols {
        if Some(lvol.uuid) == record.lvol {
            let head = record.head.as_deref().unwrap_or_default();
            import(disk, lvol, &disk.lvol_alias(&meta_lvol_name(&record.replica)), Some(head)).await?;
        } else if let Some(snapshot) = snapshot_of_lvol(&record.replica, &lvol.name) {
            let area = disk.lvol_alias(&meta_snapshot_lvol_name(&record.replica, &snapshot));
            import(disk, lvol, &area, None).await?;
        }
    }
    Ok(())
}

/// Deletes the metadata snapshots. Call this only once the imported checksums are durable.
pub(super) async fn clean_up(disk: &ReadyDisk, replica: &str) -> Result<(), AgentError> {
    for lvol in disk.plane.client.lvols_of(&disk.store).await? {
        if crate::state::meta_snapshot_of_lvol(replica, &lvol.name).is_some() {
            delete_now(disk, &lvol.uuid.to_string()).await?;
        }
    }
    Ok(())
}

/// Converts a stored checksum. The values 0 and 1 were markers, so those two CRCs were stored as 2 and 3.
fn plain_crc(stored: u32) -> Option<u32> {
    (stored > 3).then_some(stored)
}

/// Imports the valid pages of `area` into `lvol`. For a head, the superblock must name it.
async fn import(disk: &Arc<ReadyDisk>, lvol: &Lvol, area: &str, head: Option<&str>) -> Result<(), AgentError> {
    let client = &disk.plane.client;
    let Some(bdev) = client.find_bdev(area).await? else { return Ok(()) };
    let read = |block: u64, blocks: u32| async move {
        match client.addax_mirror_read_metadata(area, block, blocks).await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.code().is_some() && !error.is_busy() => Ok(None),
            Err(error) => Err(error),
        }
    };
    let slots = read(0, SUPERBLOCK_SLOTS as u32).await?;
    let Some(superblock) = slots.and_then(|slots| newest_superblock(&slots)) else { return Ok(()) };
    let stored = &superblock.record;
    let Ok(geometry) = Geometry::new(stored.size_blocks, superblock.region_blocks) else { return Ok(()) };
    let pages = SumsArea::new(&geometry, 1);
    if superblock.block_size != BLOCK_SIZE
        || superblock.state == ReplicaState::Rebuilding
        || pages.end() * META_BLOCK_BYTES as u64 > bdev.size()
        || head.is_some_and(|head| stored.tree.head.as_ref().map_or("", |head| head.id.as_str()) != head)
    {
        return Ok(());
    }
    let tag = page_tag(&superblock.volume, &stored.lineage, &geometry, 1);
    let block_bytes = u64::from(BLOCK_SIZE);
    // The pages of the head also cover the snapshots that have no metadata snapshot.
    let parent = client.relatives_of(&lvol.uuid.to_string()).await?.base_snapshot;
    let base = parent.filter(|_| head.is_none()).map(|parent| disk.lvol_alias(&parent));
    let compare =
        |first| Located { disk: disk.clone(), lvol: lvol.uuid.to_string(), base: base.clone() }.compare(first);
    let regions_of = |extent: Range<u64>| {
        geometry.region_of(extent.start / block_bytes)..=geometry.region_of((extent.end - 1) / block_bytes)
    };
    let extents = collect_extents(None, compare).await?;
    let mut regions: Vec<u32> =
        extents.into_iter().flat_map(regions_of).filter(|region| *region < geometry.regions()).collect();
    regions.dedup();
    for region in regions {
        let Some(page) = read(pages.page(region), pages.page_blocks).await? else { continue };
        if page_series(&page) != superblock.page_series || page.iter().all(|byte| *byte == 0) {
            continue;
        }
        // A new generation is durable before the bit is cleared, so the bit is read first.
        let bits = read(geometry.bits_start() + u64::from(region / BITS_PER_BLOCK), 1).await?;
        let index = region / STAMPS_PER_BLOCK;
        let stamps = read(geometry.stamps_start() + u64::from(index), 1).await?;
        let valid = bits.zip(stamps).filter(|(bits, _)| !decode_bit(region, bits)).and_then(|(_, stamps)| {
            let stamp = decode_stamps(index, &stamps).get((region % STAMPS_PER_BLOCK) as usize).copied()??;
            decode_page(&pages, PageId { region, stamp, tag }, &page)
        });
        let Some(checksums) = valid else { continue };
        let first = geometry.range_of(region).0;
        let checksums = checksums.into_iter().take((stored.size_blocks - first) as usize).map(plain_crc).collect();
        client.addax_lvol_import_checksums(&lvol.uuid, first * block_bytes, checksums).await?;
    }
    Ok(())
}
