//! Checksums of the volume's blocks in memory: what they must hold, as far as that is known.
//!
//! *What it is.* A table without I/O: for some regions a *page* with one checksum for each few blocks. The page of a
//! *live* region (see [`crate::bitmap`]) is in memory only, and the disks get it before the region's bit clears. Those of
//! other regions are read when somebody reads the region, and a bounded number of them is kept.
//! ```text
//! nothing ──read──▶ unread ──page found, or none──▶ read, cold ──forgotten when others need the room──▶ nothing
//!    │                │                                  │
//!    └──first write───┴──────────▶ live ◀────────────────┘   what was not written since is *untouched*: as the disks say
//! ```
//! So a write reads no page. What is untouched is filled in when somebody reads it, or when the region cools.
//!
//! *Invariants.* A checksum is that of what every member holds, or it is unknown. Of a range under a write nobody asks
//! (rule 3). What is covered partly by a write is unknown; unknown blocks are checked against nothing.
//!
//! *Cost.* A write or a read looks up one number for each region, and one for each checksum.
//!
//! *When things fail.* A range whose write failed is unknown. A page that cannot be read says that all is unknown.

use std::collections::VecDeque;

use crate::format::{Geometry, PageId, RegionBits, Stamp, SumsArea, encode_page};

/// Nothing is claimed.
pub(crate) const UNKNOWN: u32 = 0;
/// As the page on the disks says.
const UNTOUCHED: u32 = 1;

/// How checksums are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SumOptions {
    /// They lie beside the data, and reads are compared. Else only a scrub computes them, to tell where members differ.
    pub kept: bool,
    /// Blocks that one covers: a power of two, at most a region.
    pub blocks: u32,
    /// The checksum of so many blocks of zeroes.
    pub zero: u32,
    /// Regions whose checksums are kept in memory beside those of live ones.
    pub cached_regions: u32,
}

/// The checksum of some bytes: CRC-32C, but never one of the numbers that mean something else.
#[must_use]
pub fn checksum(bytes: &[u8]) -> u32 {
    match crc_fast::crc32_iscsi(bytes) {
        crc @ (UNKNOWN | UNTOUCHED) => crc + 2,
        crc => crc,
    }
}

/// What a comparison came to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Check {
    /// Nothing speaks against it.
    Fine,
    Wrong,
    /// A page has to be read first.
    Unread,
}

#[derive(Debug, Clone)]
enum Values {
    Same(u32),
    Each(Box<[u32]>),
}

#[derive(Debug)]
struct Page {
    region: u32,
    values: Values,
    /// The stamp that a page on the disks must have to say what is untouched; `None` when nothing is.
    base: Option<Stamp>,
    live: bool,
    /// It is wanted, or being read.
    queued: bool,
    /// Somebody looked at it since it was last passed over.
    used: bool,
}

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Sums {
    pub(crate) options: SumOptions,
    pub(crate) area: SumsArea,
    tag: u32,
    /// Blocks of a checksum, and checksums of a region, as powers of two.
    unit_shift: u32,
    region_shift: u32,
    /// Place of a region in `pages` plus one.
    index: Vec<u32>,
    pages: Vec<Option<Page>>,
    free: Vec<u32>,
    /// Pages that are not live, and where to look for one to forget.
    cold: u32,
    hand: usize,
    wanted: VecDeque<u32>,
    /// Regions for which a disk may have a page with the present stamp. This is complete for live regions: their stamps are this
    /// engine's, so only this table can have produced such a page.
    paged: RegionBits,
}

impl Sums {
    /// `None` when a region is no multiple of what a checksum covers.
    pub(crate) fn new(geometry: &Geometry, options: SumOptions, tag: u32) -> Option<Self> {
        let area = SumsArea::new(geometry, options.blocks);
        let fits = options.blocks.is_power_of_two() && geometry.region_blocks() >= u64::from(options.blocks);
        fits.then(|| Self {
            options,
            area,
            tag,
            unit_shift: options.blocks.trailing_zeros(),
            region_shift: area.per_region.trailing_zeros(),
            index: vec![0; geometry.regions() as usize],
            pages: Vec::new(),
            free: Vec::new(),
            cold: 0,
            hand: 0,
            wanted: VecDeque::new(),
            paged: RegionBits::empty(geometry.regions()),
        })
    }

    #[inline]
    fn place(&self, region: u32) -> Option<usize> {
        self.index.get(region as usize).and_then(|i| i.checked_sub(1)).map(|i| i as usize)
    }

    #[inline]
    fn page(&self, region: u32) -> Option<&Page> {
        self.pages.get(self.place(region)?)?.as_ref()
    }

    #[inline]
    fn page_mut(&mut self, region: u32) -> Option<&mut Page> {
        let place = self.place(region)?;
        self.pages.get_mut(place)?.as_mut()
    }

    fn insert(&mut self, page: Page) {
        let region = page.region;
        self.cold += u32::from(!page.live);
        let place = self.free.pop().unwrap_or_else(|| {
            self.pages.push(None);
            u32::try_from(self.pages.len() - 1).unwrap_or(u32::MAX)
        });
        self.pages[place as usize] = Some(page);
        self.index[region as usize] = place + 1;
        self.forget_cold();
    }

    /// Forgets pages that nobody looked at for longest, until there are no more than allowed.
    fn forget_cold(&mut self) {
        let mut steps = self.pages.len() * 2;
        while self.cold > self.options.cached_regions && steps > 0 {
            steps -= 1;
            self.hand = (self.hand + 1) % self.pages.len();
            let Some(page) = self.pages[self.hand].as_mut().filter(|p| !p.live && !p.queued) else { continue };
            if std::mem::take(&mut page.used) {
                continue;
            }
            self.index[page.region as usize] = 0;
            self.pages[self.hand] = None;
            self.free.push(u32::try_from(self.hand).unwrap_or(u32::MAX));
            self.cold -= 1;
        }
    }

    /// A region becomes live by a write; it had one stamp and has another now, or the same.
    pub(crate) fn heat(&mut self, region: u32, before: Stamp, now: Stamp) {
        // No stamp is given twice: under a new one no disk has a page.
        if before != now {
            self.paged.remove(region);
        }
        if let Some(page) = self.page_mut(region) {
            let was = std::mem::replace(&mut page.live, true);
            self.cold -= u32::from(!was);
            return;
        }
        let (values, base) = (Values::Same(UNTOUCHED), Some(before));
        self.insert(Page { region, values, base, live: true, queued: false, used: true });
    }

    /// A region becomes live of whose blocks nothing is known.
    pub(crate) fn heat_unknown(&mut self, region: u32) {
        self.heat(region, Stamp::UNKNOWN, Stamp::UNKNOWN);
        if let Some(page) = self.page_mut(region) {
            (page.values, page.base) = (Values::Same(UNKNOWN), None);
        }
    }

    /// A region is not live any more.
    pub(crate) fn cool(&mut self, region: u32) {
        if let Some(page) = self.page_mut(region).filter(|p| p.live) {
            page.live = false;
            self.cold += 1;
            self.forget_cold();
        }
    }

    /// Somebody needs the checksums of a region that has this stamp.
    pub(crate) fn want(&mut self, region: u32, stamp: Stamp) {
        if self.page(region).is_none() {
            let (values, base) = (Values::Same(UNTOUCHED), Some(stamp));
            self.insert(Page { region, values, base, live: false, queued: true, used: true });
            self.wanted.push_back(region);
        } else if let Some(page) = self.page_mut(region) {
            page.used = true;
            if page.base.is_some() && !std::mem::replace(&mut page.queued, true) {
                self.wanted.push_back(region);
            }
        }
    }

    /// The next page that is to be read.
    pub(crate) fn next_wanted(&mut self) -> Option<u32> {
        self.wanted.pop_front()
    }

    /// What a page on the disks has to be to say what is untouched in a region; `None` when nothing is.
    pub(crate) fn base(&self, region: u32) -> Option<PageId> {
        let stamp = self.page(region)?.base?;
        Some(PageId { region, stamp, tag: self.tag })
    }

    /// All checksums of a region are in memory.
    pub(crate) fn is_read(&self, region: u32) -> bool {
        self.page(region).is_some_and(|p| p.base.is_none())
    }

    /// All checksums of some regions are in memory.
    #[inline]
    pub(crate) fn are_read(&mut self, (first, last): (u32, u32)) -> bool {
        (first..=last).all(|region| match self.page_mut(region) {
            Some(page) => {
                page.used = true;
                page.base.is_none()
            }
            None => false,
        })
    }

    /// The page on the disks was read; `None` when no disk has one that counts.
    pub(crate) fn merge(&mut self, region: u32, found: Option<Vec<u32>>) {
        let Some(page) = self.page_mut(region) else { return };
        page.queued = false;
        if page.base.take().is_none() {
            return;
        }
        match (&mut page.values, found) {
            (Values::Same(UNTOUCHED), Some(found)) => page.values = Values::Each(found.into()),
            (Values::Same(same @ UNTOUCHED), None) => *same = UNKNOWN,
            (Values::Same(_), _) => {}
            (Values::Each(values), found) => {
                let found = found.unwrap_or_default();
                for (i, value) in values.iter_mut().enumerate().filter(|(_, value)| **value == UNTOUCHED) {
                    *value = found.get(i).copied().unwrap_or(UNKNOWN);
                }
            }
        }
    }

    /// Checksums that lie wholly in a range: the first, and the one behind the last.
    fn whole(&self, lba: u64, blocks: u32) -> (u64, u64) {
        let unit = 1u64 << self.unit_shift;
        ((lba + unit - 1) >> self.unit_shift, (lba + u64::from(blocks)) >> self.unit_shift)
    }

    fn locate(&self, at: u64) -> (u32, usize) {
        let region = u32::try_from(at >> self.region_shift).unwrap_or(u32::MAX);
        (region, (at & ((1 << self.region_shift) - 1)) as usize)
    }

    fn put(&mut self, at: u64, value: u32) {
        let (region, i) = self.locate(at);
        let per_region = self.area.per_region as usize;
        let Some(page) = self.page_mut(region) else { return };
        if let Values::Same(same) = page.values {
            if same == value {
                return;
            }
            page.values = Values::Each(vec![same; per_region].into());
        }
        if let Values::Each(values) = &mut page.values {
            values[i] = value;
        }
    }

    /// What a write that has its range puts there: the checksums that lie wholly in it. Its regions are live.
    #[inline]
    pub(crate) fn note(&mut self, lba: u64, blocks: u32, sums: &[u32]) {
        let (first, end) = self.whole(lba, blocks);
        self.forget_ends(lba, blocks);
        for (at, sum) in (first..end).zip(sums) {
            self.put(at, *sum);
        }
    }

    /// Checksums that a range covers partly.
    fn forget_ends(&mut self, lba: u64, blocks: u32) {
        let mask = (1u64 << self.unit_shift) - 1;
        let end = lba + u64::from(blocks);
        for edge in [lba, end].into_iter().filter(|edge| edge & mask != 0) {
            self.put(edge >> self.unit_shift, UNKNOWN);
        }
    }

    /// All blocks of a range are zero, or nobody knows what they are.
    pub(crate) fn fill(&mut self, lba: u64, blocks: u32, is_zero: bool) {
        let value = if is_zero { self.options.zero } else { UNKNOWN };
        self.forget_ends(lba, blocks);
        let (mut at, end) = self.whole(lba, blocks);
        while at < end {
            let (region, i) = self.locate(at);
            let left = u64::from(self.area.per_region);
            if i == 0 && end - at >= left {
                if let Some(page) = self.page_mut(region) {
                    (page.values, page.base) = (Values::Same(value), None);
                }
                at += left;
            } else {
                self.put(at, value);
                at += 1;
            }
        }
    }

    /// The checksum at a place; `None` when the page has to be read first.
    fn get(&self, at: u64) -> Option<u32> {
        let (region, i) = self.locate(at);
        let value = match &self.page(region)?.values {
            Values::Same(same) => *same,
            Values::Each(values) => *values.get(i)?,
        };
        (value != UNTOUCHED).then_some(value)
    }

    /// Compares what was read of a range: the checksums that lie wholly in it.
    #[inline]
    pub(crate) fn check(&self, lba: u64, blocks: u32, sums: &[u32]) -> Check {
        let (first, end) = self.whole(lba, blocks);
        let mut found = Check::Fine;
        for (at, sum) in (first..end).zip(sums) {
            match self.get(at) {
                Some(UNKNOWN) => {}
                Some(right) if right == *sum => {}
                Some(_) => return Check::Wrong,
                None => found = Check::Unread,
            }
        }
        found
    }

    /// The checksums that lie wholly in a range, whose pages were read.
    pub(crate) fn list(&self, lba: u64, blocks: u32) -> Vec<u32> {
        let (first, end) = self.whole(lba, blocks);
        (first..end).map(|at| self.get(at).unwrap_or(UNKNOWN)).collect()
    }

    /// All members hold the same there, and nobody knew.
    pub(crate) fn learn(&mut self, lba: u64, place: usize, sum: u32) {
        self.put(self.whole(lba, 0).0 + place as u64, sum);
    }

    /// No checksum of a region is known.
    pub(crate) fn knows_nothing(&self, region: u32) -> bool {
        self.page(region).is_none_or(|p| match &p.values {
            Values::Same(same) => *same == UNKNOWN,
            Values::Each(values) => values.iter().all(|value| *value == UNKNOWN),
        })
    }

    /// The page of a region whose checksums are all in memory, as disks are to have it; `None` when they need none.
    pub(crate) fn encode(&self, region: u32, stamp: Stamp) -> Option<Vec<u8>> {
        let page = self.page(region)?;
        let id = PageId { region, stamp, tag: self.tag };
        match &page.values {
            // Nearly always a range that was deallocated as a whole: not worth a write.
            Values::Same(_) if !self.paged.contains(region) => None,
            Values::Same(same) => {
                let same = if *same == UNTOUCHED { UNKNOWN } else { *same };
                Some(encode_page(&self.area, id, std::iter::repeat(same)))
            }
            Values::Each(values) => Some(encode_page(&self.area, id, values.iter().copied())),
        }
    }

    /// Disks may have a page with the region's present stamp from now on.
    pub(crate) fn paged(&mut self, region: u32) {
        self.paged.insert(region);
    }
}

#[cfg(test)]
mod tests;
