//! The raw pages of an image's metadata region, and its journal.
//!
//! All-zero pages are not kept, so memory is bounded by the written metadata. An unreadable page counts as corrupt.

use std::collections::BTreeMap;
use std::ops::Range;

use super::replay::{Replay, read_journal};
use super::{ImageError, PageProblem};
use crate::bytes::{u32_at, u64_at};
use crate::copies::{Condition, UNREADABLE, choose};
use crate::directory::{self, Directory};
use crate::journal::JournalError;
use crate::page::{PAGE_SIZE, PageError};
use crate::superblock::{BsType, HEAD, SIZE};
use crate::{Bits, BlobId, Geometry, MaskKind, MdPage, ReadAt, SuperBlock, mask};

/// Bytes per read.
const CHUNK: u64 = 1 << 20;
/// How often the metadata of a store is read while a data plane keeps making checkpoints.
const ATTEMPTS: usize = 8;
static ZEROES: [u8; PAGE_SIZE] = [0; PAGE_SIZE];

/// A corrupt, non-zero page, with its unverified header fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damaged {
    /// What is wrong with it.
    pub error: PageError,
    /// The blob it seems to belong to.
    pub id: BlobId,
    /// The unverified sequence number.
    pub sequence: u32,
}

/// The super block, the geometry that follows from it, and all metadata pages.
pub struct Scan {
    /// The super block.
    pub super_block: SuperBlock,
    /// The on-disk layout.
    pub geometry: Geometry,
    /// The journal.
    pub journal: Replay,
    /// The directory of a redundant store.
    pub directory: Directory,
    /// Byte offsets of the corrupt copies whose other copy is usable, apart from those of the journal.
    pub corrupt_copies: Vec<u64>,
    pages: BTreeMap<u32, Result<MdPage, Damaged>>,
}

impl Scan {
    /// Reads the super block, the metadata region and the journal. The store has to be of type `bstype`, when one is given.
    pub fn read(src: &(impl ReadAt + ?Sized), bstype: Option<BsType>) -> Result<Self, ImageError> {
        if src.size() < SIZE as u64 {
            return Err(crate::superblock::SuperError::Short(src.size() as usize).into());
        }
        let super_block = read_super(src)?;
        if let Some(expected) = bstype
            && expected != super_block.bstype
        {
            return Err(ImageError::Type { found: super_block.bstype, expected });
        }
        let geometry = Geometry::of(&super_block, src.size())?;
        let mut scan = Self {
            super_block,
            geometry,
            journal: Replay::default(),
            directory: Directory::default(),
            corrupt_copies: Vec::new(),
            pages: BTreeMap::new(),
        };
        // A checkpoint moves changes from the journal to pages that may have been read already. A journal page also looks
        // corrupt while it is being written.
        let mut contents = read_journal(src, &geometry)?;
        for _ in 0..ATTEMPTS {
            scan.read_pages(src)?;
            let before = std::mem::replace(&mut contents, read_journal(src, &geometry)?);
            if before.tail == contents.tail && before.damage == contents.damage {
                break;
            }
        }
        scan.journal = Replay::new(src, &geometry, contents, scan.super_block.clean != 0)?;
        Ok(scan)
    }

    fn read_pages(&mut self, src: &(impl ReadAt + ?Sized)) -> Result<(), ImageError> {
        self.pages.clear();
        let g = self.geometry;
        if g.is_redundant() {
            return self.read_segments(src);
        }
        let page_size = u64::from(g.md_page_size);
        let at_once = (CHUNK / page_size) as u32;
        let mut index = 0;
        while index < g.md_len {
            let offset = g.page_offset(index);
            let Some(data) = src.next_data(offset).map_err(|error| ImageError::Io { offset, error })? else { break };
            let skip = data.saturating_sub(offset) / page_size;
            index = match u32::try_from(u64::from(index) + skip) {
                Ok(index) if index < g.md_len => index,
                _ => break,
            };
            let count = at_once.min(g.md_len - index);
            let bytes = read_tolerantly(src, g.page_offset(index), (u64::from(count) * page_size) as usize)?;
            for (i, page) in bytes.chunks_exact(page_size as usize).enumerate() {
                self.insert(index + i as u32, page);
            }
            index += count;
        }
        Ok(())
    }

    fn insert(&mut self, index: u32, page: &[u8]) {
        if page[..PAGE_SIZE] != ZEROES {
            let seems = |error| Damaged { error, id: BlobId(u64_at(page, 0)), sequence: u32_at(page, 8) };
            self.pages.insert(index, MdPage::parse(page).map_err(seems));
        }
    }

    fn read_segments(&mut self, src: &(impl ReadAt + ?Sized)) -> Result<(), ImageError> {
        let g = self.geometry;
        self.corrupt_copies.clear();
        // A running data plane may have added segments since the previous attempt.
        let mut found = Directory::new(read_super(src)?.directory, &g)?;
        self.read_copies(src, found.own_offsets(0, &g))?;
        while let Some(offsets) = found.unread(&g) {
            found.read(&self.read_copies(src, offsets)?, &g)?;
        }
        for segment in found.segments() {
            for index in directory::pages_of(segment, &g) {
                let page = self.read_copies(src, directory::offsets_in(found.get(segment), index, &g))?;
                self.insert(index, &page);
            }
        }
        self.directory = found;
        Ok(())
    }

    /// Returns the copy of a page that counts.
    fn read_copies(&mut self, src: &(impl ReadAt + ?Sized), offsets: [u64; 2]) -> Result<Vec<u8>, ImageError> {
        let mut copies = [read_tolerantly(src, offsets[0], PAGE_SIZE)?, read_tolerantly(src, offsets[1], PAGE_SIZE)?];
        offsets.into_iter().zip(&mut copies).for_each(|(at, copy)| self.super_block.hide_retired(at, copy));
        let chosen = choose([&copies[0], &copies[1]]);
        let is_corrupt = |copy: usize| Condition::of(&copies[copy]) == Condition::Corrupt;
        if is_corrupt(1 - chosen) && !is_corrupt(chosen) {
            self.corrupt_copies.push(offsets[1 - chosen]);
        }
        Ok(std::mem::take(&mut copies[chosen]))
    }

    /// The byte ranges of both copies of each page that the load of a redundant store reads. Other stores have none.
    pub fn metadata_ranges(&self) -> Vec<[Range<u64>; 2]> {
        let g = &self.geometry;
        if !g.is_redundant() {
            return Vec::new();
        }
        let size = u64::from(g.md_page_size);
        let own = (0..self.directory.pages().len()).map(|page| self.directory.own_offsets(page, g));
        let journal =
            (0..g.journal.len / 2).map(|slot| [0, 1].map(|n| u64::from(g.journal.start + 2 * slot + n) * size));
        let pages = self.directory.segments().flat_map(|segment| directory::pages_of(segment, g));
        let pages = pages.filter_map(|page| self.directory.offsets(page, g));
        own.chain(journal).chain(pages).map(|offsets| offsets.map(|at| at..at + size)).collect()
    }

    /// Why the journal cannot be applied, if the store needs it.
    pub fn journal_damage(&self) -> Option<&JournalError> {
        self.journal.contents.damage.as_ref().filter(|_| self.super_block.clean == 0)
    }

    /// A metadata page.
    pub fn page(&self, index: u32) -> Result<&MdPage, PageProblem> {
        if index >= self.geometry.md_len && !self.geometry.is_redundant() {
            return Err(PageProblem::Outside { md_len: self.geometry.md_len });
        }
        match self.pages.get(&index) {
            None => Err(PageProblem::Empty),
            Some(Err(damaged)) => Err(PageProblem::Damaged(damaged.error.clone())),
            Some(Ok(page)) => Ok(page),
        }
    }

    /// All pages that are not all zero.
    pub fn pages(&self) -> impl Iterator<Item = (u32, Result<&MdPage, &Damaged>)> {
        self.pages.iter().map(|(index, page)| (*index, page.as_ref()))
    }

    /// The blobs whose root pages are undamaged.
    pub fn roots(&self) -> impl Iterator<Item = BlobId> + '_ {
        let good = self.pages.iter().filter_map(|(index, page)| Some((*index, page.as_ref().ok()?)));
        good.filter(|(index, page)| page.is_root_at(*index)).map(|(index, _)| BlobId::from_page(index))
    }

    /// A mask, as it is on disk.
    pub fn mask(&self, src: &(impl ReadAt + ?Sized), kind: MaskKind) -> Result<Bits, ImageError> {
        let bits = self.geometry.mask_bits(kind);
        let (offset, room) = self.geometry.region_bytes(self.geometry.mask(kind));
        let len = room.min(mask::bytes_for(bits));
        Ok(mask::parse(kind, &read(src, offset, len as usize)?, bits)?)
    }
}

pub(super) fn read(src: &(impl ReadAt + ?Sized), offset: u64, len: usize) -> Result<Vec<u8>, ImageError> {
    let mut bytes = vec![0; len];
    src.read_at(offset, &mut bytes).map_err(|error| ImageError::Io { offset, error })?;
    Ok(bytes)
}

/// Reads the copy of the super block that counts.
pub fn read_super(src: &(impl ReadAt + ?Sized)) -> Result<SuperBlock, ImageError> {
    let head = read_tolerantly(src, 0, src.size().min(HEAD as u64) as usize)?;
    // An unreadable super block is an I/O error, not a missing one.
    SuperBlock::find(&head).or_else(|error| read(src, 0, SIZE).and(Err(error.into())))
}

/// Like [`read`], but substitutes [`UNREADABLE`] for pages that fail while the start of the device can be read.
pub(super) fn read_tolerantly(src: &(impl ReadAt + ?Sized), offset: u64, len: usize) -> Result<Vec<u8>, ImageError> {
    read(src, offset, len).or_else(|error| {
        read(src, 0, SIZE).or_else(|_| read(src, SIZE as u64, SIZE)).map_err(|_| error)?;
        let mut bytes = vec![0; len];
        for (at, page) in (offset..).step_by(PAGE_SIZE).zip(bytes.chunks_mut(PAGE_SIZE)) {
            if src.read_at(at, page).is_err() {
                page.fill(UNREADABLE);
            }
        }
        Ok(bytes)
    })
}
