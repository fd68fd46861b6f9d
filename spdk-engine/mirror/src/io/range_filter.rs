//! A range filter (counting Bloom filter) that quickly rules out overlap with in-flight ranges.
//!
//! The volume is divided into small granules, which are hashed into buckets. A range increments the bucket of each of
//! its granules. A very long range is only counted as *wide*. If no range is wide and all buckets of a new range are
//! zero, the new range overlaps nothing. Otherwise it may overlap, and the caller must compare the ranges.
//!
//! *Invariants.* Every range that was added and not removed is counted, so an overlapping range is never reported as
//! free.
//!
//! *Cost.* For ranges of a few granules, the cost is independent of the number of in-flight ranges.

/// Number of buckets. With 100 small ranges in flight, the false-positive rate is about 5%.
const BUCKETS: usize = 1 << BUCKET_BITS;
const BUCKET_BITS: u32 = 11;
/// A range with more granules than this is wide.
const WIDE: u64 = 64;

/// An inclusive range of granules.
#[derive(Clone, Copy)]
struct GranuleRange {
    first: u64,
    last: u64,
}

/// The range filter. See the module documentation.
#[derive(Debug)]
pub(crate) struct RangeFilter {
    buckets: Box<[u32; BUCKETS]>,
    wide: u32,
    live: u32,
    /// Base-2 logarithm of the granule size in blocks.
    shift: u32,
}

impl RangeFilter {
    /// An empty filter with granules of `1 << shift` blocks.
    pub(crate) fn new(shift: u32) -> Self {
        Self { buckets: Box::new([0; BUCKETS]), wide: 0, live: 0, shift }
    }

    /// First and last granule.
    #[inline]
    fn granules(&self, start: u64, end: u64) -> GranuleRange {
        GranuleRange { first: start >> self.shift, last: end.saturating_sub(1).max(start) >> self.shift }
    }

    #[inline(always)]
    pub(crate) fn add(&mut self, start: u64, end: u64) {
        self.live += 1;
        let GranuleRange { first, last } = self.granules(start, end);
        if first == last {
            self.buckets[bucket(first)] += 1;
        } else if last - first >= WIDE {
            self.wide += 1;
        } else {
            (first..last + 1).for_each(|granule| self.buckets[bucket(granule)] += 1);
        }
    }

    /// Removes a range that was added earlier.
    #[inline(always)]
    pub(crate) fn remove(&mut self, start: u64, end: u64) {
        self.live -= 1;
        let GranuleRange { first, last } = self.granules(start, end);
        if first == last {
            self.buckets[bucket(first)] -= 1;
        } else if last - first >= WIDE {
            self.wide -= 1;
        } else {
            (first..last + 1).for_each(|granule| self.buckets[bucket(granule)] -= 1);
        }
    }

    /// Returns `true` if no range in the filter overlaps the given one, which must not have been added. `false` is
    /// inconclusive.
    #[inline(always)]
    pub(crate) fn is_free(&self, start: u64, end: u64) -> bool {
        let GranuleRange { first, last } = self.granules(start, end);
        if self.wide > 0 || last - first >= WIDE {
            return self.live == 0;
        }
        let is_empty = |granule| self.buckets[bucket(granule)] == 0;
        is_empty(first) && (first + 1..last + 1).all(is_empty)
    }
}

/// Hashes a granule so that adjacent granules, and most that are a power of two apart, use different buckets.
fn bucket(granule: u64) -> usize {
    (granule.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - BUCKET_BITS)) as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn range_reported_as_free_has_no_overlap(
            ranges in proptest::collection::vec((0u64..2000, 1u64..900), 1..40),
            asked in (0u64..2000, 1u64..900),
            gone in any::<proptest::sample::Index>(),
        ) {
            let mut crowd = RangeFilter::new(3);
            let mut live: Vec<(u64, u64)> = ranges.iter().map(|(start, len)| (*start, start + len)).collect();
            live.iter().for_each(|(start, end)| crowd.add(*start, *end));
            let (start, end) = live.swap_remove(gone.index(ranges.len()));
            let overlaps = |(s, e): &&(u64, u64)| *s < asked.0 + asked.1 && asked.0 < *e;
            crowd.remove(start, end);
            if crowd.is_free(asked.0, asked.0 + asked.1) {
                prop_assert_eq!(live.iter().find(overlaps), None);
            }
            live.iter().for_each(|(start, end)| crowd.remove(*start, *end));
            prop_assert!(crowd.is_free(0, u64::MAX) && crowd.is_free(5, 6));
        }
    }

    #[test]
    fn small_ranges_apart_are_free() {
        let mut crowd = RangeFilter::new(3);
        for at in 0..32 {
            assert!(crowd.is_free(at * 8, at * 8 + 8), "{at}");
            crowd.add(at * 8, at * 8 + 8);
        }
        assert!(!crowd.is_free(9, 10) && crowd.is_free(256, 264));
        crowd.add(1 << 20, 1 << 40);
        assert!(!crowd.is_free(256, 264), "beside a wide one nothing is");
    }
}
