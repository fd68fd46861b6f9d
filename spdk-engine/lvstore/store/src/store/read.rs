//! Reads metadata from a drive on which any sector can be unreadable.
//!
//! An unreadable page is replaced with [`UNREADABLE`] bytes, so that callers treat it like a corrupt one. A page counts as
//! unreadable only if it fails repeatedly while the super block can be read. Otherwise the whole device has failed, perhaps
//! only for a moment, and the error is returned.

use crate::{
    device::{Device, DeviceError},
    error::Error,
    injected::{self, Bug},
};
use blobstore_format::{
    Geometry, PAGE_SIZE, SuperBlock,
    copies::{Condition, UNREADABLE, is_unreadable},
    directory::Directory,
    superblock::{BsType, HEAD, REDUNDANT_VERSION, SuperError},
};
use futures::StreamExt;

/// Reads in flight while metadata is loaded.
const READS: usize = 4;
/// Maximum bytes per read.
const READ_PIECE: u64 = 1 << 20;
/// Pages at most this many bytes apart are read in one request.
const READ_GAP: u64 = 64 << 10;
/// Number of reads of a single page after a larger read has failed.
const ATTEMPTS: usize = 2;
/// Number of successive reads that show that a device works. They hit its cache, whereas a bad sector can take seconds.
const CONTROL_READS: usize = 32;

fn page_len(device: &dyn Device) -> usize {
    PAGE_SIZE.next_multiple_of(device.block_size().max(1) as usize)
}

/// Fails unless the device reads one of its first two pages reliably.
pub(crate) async fn require_responsive(device: &dyn Device) -> Result<(), DeviceError> {
    let page = page_len(device);
    let second = page.max(device.physical_block_size() as usize) as u64;
    let offset = if device.read(0, page).await.is_ok() { 0 } else { second };
    for _ in 0..CONTROL_READS {
        device.read(offset, page).await?;
    }
    Ok(())
}

/// Reads a range, or returns `None` if it is unreadable although the device works.
pub(crate) async fn read_if_readable(device: &dyn Device, offset: u64, len: usize) -> Result<Option<Vec<u8>>, Error> {
    for _ in 0..ATTEMPTS {
        match device.read(offset, len).await {
            Ok(bytes) => return Ok(Some(bytes)),
            Err(DeviceError::Gone) => return Err(DeviceError::Gone.into()),
            Err(_) => {}
        }
        require_responsive(device).await?;
    }
    Ok(None)
}

/// Reads whole pages, and substitutes those that are unreadable.
pub(crate) async fn read_tolerantly(device: &dyn Device, offset: u64, len: u64) -> Result<Vec<u8>, Error> {
    let page = page_len(device);
    let mut bytes = Vec::with_capacity(len as usize);
    for start in (offset..offset + len).step_by(READ_PIECE as usize) {
        let end = (start + READ_PIECE).min(offset + len);
        if let Ok(piece) = device.read(start, (end - start) as usize).await {
            bytes.extend(piece);
            continue;
        }
        for at in (start..end).step_by(page) {
            bytes.extend(read_if_readable(device, at, page).await?.unwrap_or_else(|| vec![UNREADABLE; page]));
        }
    }
    Ok(bytes)
}

/// Reads and checks the super block of an lvstore.
pub(crate) async fn read_label(device: &dyn Device) -> Result<SuperBlock, Error> {
    let page = page_len(device) as u64;
    if device.size_bytes() < page {
        return Err(Error::NotAStore(format!("it has only {} bytes", device.size_bytes())));
    }
    let mut head = read_tolerantly(device, 0, page).await?;
    let wanted = match SuperBlock::parse(&head) {
        Ok(first) if first.version == REDUNDANT_VERSION => HEAD.min(first.md_page_size as usize + PAGE_SIZE),
        Ok(_) => 0,
        Err(_) => HEAD,
    };
    if wanted > head.len() {
        let end = (wanted as u64).next_multiple_of(page).min(device.size_bytes() / page * page);
        head.extend(read_tolerantly(device, page, end - page).await?);
    }
    let super_block = SuperBlock::find(&head).map_err(|error| match error {
        _ if is_unreadable(&head[..PAGE_SIZE]) => DeviceError::Io.into(),
        SuperError::Signature(_) | SuperError::Short(_) => Error::NotAStore(error.to_string()),
        _ => Error::Damaged(error.to_string()),
    })?;
    if super_block.bstype != BsType::LVOLSTORE {
        return Err(Error::NotAStore(format!("it is a blobstore of the type {:?}", super_block.bstype)));
    }
    super_block.require_redundant()?;
    Ok(super_block)
}

/// Reads pages in few requests, and returns the index and bytes of those that exist. The second copy of a page is read
/// only if the first is not intact.
pub(crate) async fn read_pages(
    device: &dyn Device,
    super_block: &SuperBlock,
    geometry: &Geometry,
    directory: &Directory,
    pages: &[u32],
) -> Result<Vec<(u32, Vec<u8>)>, Error> {
    let size = u64::from(geometry.md_page_size);
    let mut places: Vec<Place> =
        pages.iter().filter_map(|page| Some((directory.offsets(*page, geometry)?, *page))).collect();
    places.sort_unstable();
    let read = async |group: &[Place]| {
        let start = group[0].0[0];
        let bytes = read_tolerantly(device, start, group[group.len() - 1].0[0] + size - start).await?;
        let mut found = Vec::new();
        for ([first, second], page) in group {
            let mut copy = bytes[(first - start) as usize..][..PAGE_SIZE].to_vec();
            super_block.hide_retired(*first, &mut copy);
            if Condition::of(&copy) != Condition::Intact && !injected::is(Bug::NoSecondCopy) {
                copy = read_tolerantly(device, *second, size).await?;
                super_block.hide_retired(*second, &mut copy);
            }
            found.push((*page, copy));
        }
        Ok::<_, Error>(found)
    };
    // All reads end before an error is returned.
    let groups: Vec<_> = futures::stream::iter(neighbors(&places).map(&read)).buffered(READS).collect().await;
    Ok(groups.into_iter().collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect())
}

/// The byte offsets of a page's copies, and its index.
type Place = ([u64; 2], u32);

/// Splits an ascending list into groups that one request can read.
fn neighbors(mut rest: &[Place]) -> impl Iterator<Item = &[Place]> {
    std::iter::from_fn(move || {
        let first = rest.first()?.0[0];
        let near = |pair: &[Place]| pair[1].0[0] - pair[0].0[0] <= READ_GAP && pair[1].0[0] - first < READ_PIECE;
        let (group, later) = rest.split_at(1 + rest.windows(2).take_while(|pair| near(pair)).count());
        rest = later;
        Some(group)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearby_pages_are_read_together_up_to_a_limit() {
        let places: Vec<Place> =
            [0, 1, 17, 34].into_iter().chain(100..400).map(|n| ([u64::from(n) * 4096; 2], n)).collect();
        assert_eq!(neighbors(&places).map(<[_]>::len).collect::<Vec<_>>(), [3, 1, 256, 44]);
    }
}
