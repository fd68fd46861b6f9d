//! Reads a backup together with its backing image, which provides the blocks that the backup does not list.
//!
//! *Invariant.* A listed block hides the image even if it holds only zeroes. The error of a failed download wraps an
//! [`Error`](crate::Error).

use std::io;
use std::ops::Range;

use addax_nbd::ranges;

use crate::{BackingImageFile, Image, Source};

/// A backup on top of its backing image, as a [`Source`].
pub struct Overlay {
    image: Image,
    listed: Vec<Range<u64>>,
    below: Option<BackingImageFile>,
    is_shared: bool,
}

impl Overlay {
    /// Combines a backup with the image `below`. `is_shared` means that the destination has that image already. The
    /// extents then omit it, and without `below`, a read of an unlisted block fails instead of returning zeroes.
    pub fn new(image: Image, below: Option<BackingImageFile>, is_shared: bool) -> Self {
        Self { listed: image.extents(), image, below, is_shared }
    }

    async fn fill(&self, offset: u64, mut data: Vec<u8>, is_cached: bool) -> io::Result<(Vec<u8>, u64)> {
        let stored = offset..self.size().min(offset + data.len() as u64);
        if stored.is_empty() {
            return Ok((data, 0));
        }
        let part_of = |part: &Range<u64>| (part.start - offset) as usize..(part.end - offset) as usize;
        let read = self.image.read(offset, &mut data[part_of(&stored)], is_cached).await;
        let mut transferred = read.map_err(io::Error::other)?;
        for part in ranges::subtract(&[stored], &self.listed) {
            if let Some(file) = &self.below {
                let (found, length) = file.fetch(part.clone()).await?;
                data[part_of(&part)].copy_from_slice(&found);
                transferred += length;
            } else if self.is_shared {
                return Err(io::Error::other("the backing image has changed"));
            }
        }
        Ok((data, transferred))
    }
}

#[async_trait::async_trait]
impl Source for Overlay {
    fn size(&self) -> u64 {
        self.image.size()
    }

    async fn read(&self, offset: u64, buffer: Vec<u8>) -> io::Result<Vec<u8>> {
        Ok(self.fill(offset, buffer, true).await?.0)
    }

    async fn extents(&self, base: Option<&str>) -> io::Result<Option<Vec<Range<u64>>>> {
        let mut extents = self.listed.clone();
        if let (Some(file), false) = (&self.below, self.is_shared) {
            extents.extend(file.extents(None).await?.unwrap_or_else(|| std::iter::once(0..file.size()).collect()));
        }
        Ok(base.is_none().then(|| ranges::normalize(extents)))
    }

    async fn fetch(&self, range: Range<u64>) -> io::Result<(Vec<u8>, u64)> {
        self.fill(range.start, vec![0; (range.end - range.start) as usize], false).await
    }
}
