//! A set of bytes, stored as ranges.
//!
//! *Invariant.* The ranges are not empty, and neither overlap nor adjoin.

use std::collections::BTreeMap;
use std::ops::Range;

/// A set of bytes.
#[derive(Debug, Default)]
pub(super) struct RangeSet {
    /// The end of each range, by its start.
    ends: BTreeMap<u64, u64>,
    bytes: u64,
}

impl RangeSet {
    /// Returns the number of bytes in the set.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the number of separate ranges.
    pub(super) fn count(&self) -> usize {
        self.ends.len()
    }

    /// Returns the parts of `range` that are in the set, last first.
    pub(super) fn within(&self, range: &Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let Range { start, end } = *range;
        let parts = self.ends.range(..end).rev().map(move |(from, to)| start.max(*from)..end.min(*to));
        parts.take_while(|part| !part.is_empty())
    }

    pub(super) fn overlaps(&self, range: &Range<u64>) -> bool {
        self.within(range).next().is_some()
    }

    pub(super) fn contains(&self, range: &Range<u64>) -> bool {
        range.is_empty() || self.within(range).next().as_ref() == Some(range)
    }

    /// Returns the last range that overlaps or adjoins `range`.
    pub(super) fn touching(&self, range: &Range<u64>) -> Option<Range<u64>> {
        self.ends.range(..=range.end).next_back().map(|(from, to)| *from..*to).filter(|found| found.end >= range.start)
    }

    pub(super) fn insert(&mut self, range: &Range<u64>) {
        if range.is_empty() {
            return;
        }
        let mut joined = range.clone();
        while let Some(found) = self.touching(&joined) {
            self.ends.remove(&found.start);
            self.bytes -= found.end - found.start;
            joined = joined.start.min(found.start)..joined.end.max(found.end);
        }
        self.ends.insert(joined.start, joined.end);
        self.bytes += joined.end - joined.start;
    }

    pub(super) fn remove(&mut self, range: &Range<u64>) {
        if !self.overlaps(range) {
            return;
        }
        // Afterwards, a single range contains all that is to be removed.
        self.insert(range);
        let Some(whole) = self.touching(range) else { return };
        self.ends.remove(&whole.start);
        self.bytes -= whole.end - whole.start;
        self.insert(&(whole.start..range.start));
        self.insert(&(range.end..whole.end));
    }
}
