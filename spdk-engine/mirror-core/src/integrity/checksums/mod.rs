//! In-memory table of the expected checksums of the volume's blocks.
//!
//! The table performs no I/O. It holds a *page* of checksums for some regions. The page of an active region (see
//! [`crate::bitmap`]) exists only in memory, and is saved before the region's bit is cleared. Pages of other regions
//! are loaded when the region is read, and a bounded number of them are cached.
//! ```text
//! absent ──read──▶ unread ──page found, or none──▶ loaded, cold ──evicted──▶ absent
//!    │               │                                  │
//!    └──first write──┴─────────▶ active ◀───────────────┘   unwritten entries are *untouched*: the disk has them
//! ```
//! A write therefore never loads a page. Untouched entries are loaded from disk when a read needs them, or before the
//! page is saved.
//!
//! *Invariants.* A checksum either matches the data of every in-sync replica or is unknown. A range with an in-flight
//! write is never queried (rule 3). A partially written checksum block is unknown, and unknown blocks are not verified.
//!
//! *Cost.* A read or write performs one lookup per region and one per checksum.
//!
//! *Failures.* The range of a failed write is unknown. So is every entry of an unreadable page.

use std::collections::VecDeque;

use crate::format::{Geometry, PageId, RegionBits, Stamp, SumsArea, encode_page};

/// Marks a checksum as unknown.
pub(crate) const UNKNOWN: u32 = 0;
/// Marks an entry whose value is in the on-disk page.
const UNTOUCHED: u32 = 1;

/// Checksum options.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SumOptions {
    /// Whether checksums are stored alongside the data and reads are verified. Otherwise, only a scrub computes them,
    /// to find differences between replicas.
    pub kept: bool,
    /// Number of blocks per checksum: a power of two, at most the region size.
    pub blocks: u32,
    /// Checksum of `blocks` zero blocks.
    pub zero: u32,
    /// Number of cached pages, in addition to those of active regions.
    pub cached_regions: u32,
}

/// Returns the CRC-32C of `bytes`, remapped to avoid the reserved values 0 and 1.
#[must_use]
pub fn checksum(bytes: &[u8]) -> u32 {
    match crc_fast::crc32_iscsi(bytes) {
        crc @ (UNKNOWN | UNTOUCHED) => crc + 2,
        crc => crc,
    }
}

/// Result of a verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Check {
    /// No mismatch was found.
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
    /// The untouched entries may be loaded only from an on-disk page with this generation. `None` if no entry is
    /// untouched.
    base: Option<Stamp>,
    live: bool,
    /// A load is queued or in flight.
    queued: bool,
    /// Reference bit for clock eviction.
    used: bool,
}

/// The checksum table. See the module documentation.
#[derive(Debug)]
pub(crate) struct Sums {
    pub(crate) options: SumOptions,
    pub(crate) area: SumsArea,
    tag: u32,
    /// Base-2 logarithms of the number of blocks per checksum (`unit_shift`) and of the number of checksums per region
    /// (`region_shift`).
    unit_shift: u32,
    region_shift: u32,
    /// For each region, its index in `pages` plus one, or 0 if it has no page.
    index: Vec<u32>,
    pages: Vec<Option<Page>>,
    free: Vec<u32>,
    /// Number of pages of inactive regions. `hand` is the position of the eviction clock.
    cold: u32,
    hand: usize,
    wanted: VecDeque<u32>,
    /// Regions for which a disk may have a page with the current generation. The set is complete for active regions:
    /// this engine assigned their generations, so no other engine can have written such a page.
    paged: RegionBits,
    /// The pages of the regions before this one are not evicted.
    pub(crate) pinned: u32,
}

impl Sums {
    /// Creates the table. Returns `None` if the region size is not a multiple of the checksum size.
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
            pinned: 0,
        })
    }

    /// Adopts a larger layout with the same region size. Returns the regions whose checksums must be saved again: the
    /// active ones, and those whose page moves. The latter must have been loaded, or their checksums are lost.
    pub(crate) fn expand(&mut self, geometry: &Geometry) -> Vec<u32> {
        self.area = SumsArea::new(geometry, self.options.blocks);
        self.index.resize(geometry.regions() as usize, 0);
        let paged = std::mem::replace(&mut self.paged, RegionBits::empty(geometry.regions()));
        paged.iter().for_each(|region| self.paged.insert(region));
        let moves = |page: &Page| page.region < self.area.displaced() && !self.knows_nothing(page.region);
        self.pages.iter().flatten().filter(|page| page.live || moves(page)).map(|page| page.region).collect()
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

    /// Evicts pages that were not used recently until the cache is within its limit.
    fn forget_cold(&mut self) {
        let mut steps = self.pages.len() * 2;
        while self.cold > self.options.cached_regions && steps > 0 {
            steps -= 1;
            self.hand = (self.hand + 1) % self.pages.len();
            let is_evictable = |page: &&mut Page| !page.live && !page.queued && page.region >= self.pinned;
            let Some(page) = self.pages[self.hand].as_mut().filter(is_evictable) else { continue };
            if std::mem::take(&mut page.used) {
                continue;
            }
            self.index[page.region as usize] = 0;
            self.pages[self.hand] = None;
            self.free.push(u32::try_from(self.hand).unwrap_or(u32::MAX));
            self.cold -= 1;
        }
    }

    /// Marks a region as active because of a write. `before` and `now` are its old and new generations, which may be
    /// equal.
    pub(crate) fn heat(&mut self, region: u32, before: Stamp, now: Stamp) {
        // Generations are never reused, so no disk has a page with a new one.
        if before != now {
            self.paged.remove(region);
        }
        if let Some(page) = self.page_mut(region) {
            let was = std::mem::replace(&mut page.live, true);
            self.cold -= u32::from(!was);
            return;
        }
        let values = Values::Same(UNTOUCHED);
        let base = Some(before);
        self.insert(Page { region, values, base, live: true, queued: false, used: true });
    }

    /// Marks a region as active and all its checksums as unknown.
    pub(crate) fn heat_unknown(&mut self, region: u32) {
        self.heat(region, Stamp::UNKNOWN, Stamp::UNKNOWN);
        if let Some(page) = self.page_mut(region) {
            page.values = Values::Same(UNKNOWN);
            page.base = None;
        }
    }

    /// Marks a region as inactive.
    pub(crate) fn cool(&mut self, region: u32) {
        if let Some(page) = self.page_mut(region).filter(|p| p.live) {
            page.live = false;
            self.cold += 1;
            self.forget_cold();
        }
    }

    /// Requests the checksums of a region with the given generation.
    pub(crate) fn want(&mut self, region: u32, stamp: Stamp) {
        if self.page(region).is_none() {
            let values = Values::Same(UNTOUCHED);
            let base = Some(stamp);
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

    /// Returns the identity that an on-disk page must have to supply a region's untouched entries, or `None` if there
    /// are none.
    pub(crate) fn base(&self, region: u32) -> Option<PageId> {
        let stamp = self.page(region)?.base?;
        Some(PageId { region, stamp, tag: self.tag })
    }

    /// All checksums of a region are in memory.
    pub(crate) fn is_read(&self, region: u32) -> bool {
        self.page(region).is_some_and(|p| p.base.is_none())
    }

    /// Whether all checksums of a range of regions are in memory.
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

    /// Merges a page that was loaded from disk. `found` is `None` if no disk has a valid page.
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
                // Only untouched entries are filled, because the others were written after the on-disk page.
                for (i, value) in values.iter_mut().enumerate().filter(|(_, value)| **value == UNTOUCHED) {
                    *value = found.get(i).copied().unwrap_or(UNKNOWN);
                }
            }
        }
    }

    /// Returns the half-open range of checksum indices that lie entirely within a block range.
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

    /// Records the checksums that lie entirely within a write. The write must hold its range lock, and its regions must
    /// be active.
    #[inline]
    pub(crate) fn note(&mut self, lba: u64, blocks: u32, sums: &[u32]) {
        let (first, end) = self.whole(lba, blocks);
        self.forget_ends(lba, blocks);
        for (at, sum) in (first..end).zip(sums) {
            self.put(at, *sum);
        }
    }

    /// Marks the checksums that a range covers only partially as unknown.
    fn forget_ends(&mut self, lba: u64, blocks: u32) {
        let mask = (1u64 << self.unit_shift) - 1;
        let end = lba + u64::from(blocks);
        for edge in [lba, end].into_iter().filter(|edge| edge & mask != 0) {
            self.put(edge >> self.unit_shift, UNKNOWN);
        }
    }

    /// Marks all blocks of a range as zero or as unknown.
    pub(crate) fn fill(&mut self, lba: u64, blocks: u32, is_zero: bool) {
        let value = if is_zero { self.options.zero } else { UNKNOWN };
        self.forget_ends(lba, blocks);
        let (mut at, end) = self.whole(lba, blocks);
        while at < end {
            let (region, i) = self.locate(at);
            let left = u64::from(self.area.per_region);
            if i == 0 && end - at >= left {
                if let Some(page) = self.page_mut(region) {
                    page.values = Values::Same(value);
                    page.base = None;
                }
                at += left;
            } else {
                self.put(at, value);
                at += 1;
            }
        }
    }

    /// Returns the checksum at an index, or `None` if the page must be loaded first.
    fn get(&self, at: u64) -> Option<u32> {
        let (region, i) = self.locate(at);
        let value = match &self.page(region)?.values {
            Values::Same(same) => *same,
            Values::Each(values) => *values.get(i)?,
        };
        (value != UNTOUCHED).then_some(value)
    }

    /// Verifies the checksums that lie entirely within a range that was read.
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

    /// Returns the checksums that lie entirely within a range. Their pages must be loaded.
    pub(crate) fn list(&self, lba: u64, blocks: u32) -> Vec<u32> {
        let (first, end) = self.whole(lba, blocks);
        (first..end).map(|at| self.get(at).unwrap_or(UNKNOWN)).collect()
    }

    /// Stores a previously unknown checksum on which all in-sync replicas agree.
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

    /// Encodes the page of a region whose checksums are all in memory. Returns `None` if no page needs to be written.
    pub(crate) fn encode(&self, region: u32, stamp: Stamp) -> Option<Vec<u8>> {
        let page = self.page(region)?;
        let id = PageId { region, stamp, tag: self.tag };
        match &page.values {
            // A region with one value throughout is almost always fully deallocated. Its page is written only if it
            // must replace an earlier page of the same generation.
            Values::Same(_) if !self.paged.contains(region) => None,
            Values::Same(same) => {
                let same = if *same == UNTOUCHED { UNKNOWN } else { *same };
                Some(encode_page(&self.area, id, std::iter::repeat(same)))
            }
            Values::Each(values) => Some(encode_page(&self.area, id, values.iter().copied())),
        }
    }

    /// Records that disks may now have a page with the region's current generation.
    pub(crate) fn paged(&mut self, region: u32) {
        self.paged.insert(region);
    }
}

#[cfg(test)]
mod tests;
