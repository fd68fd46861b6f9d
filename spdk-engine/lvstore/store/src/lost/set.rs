//! Sets of blocks on the disk, and their encoding. This module performs no I/O.
//!
//! A disk cluster has the same offset in every volume that reads it. A [`Span`] therefore names its blocks by the disk
//! cluster and their offset in the volume, and finding the affected volumes takes one map lookup for each of them.

use crate::map::MapView;
use blobstore_format::entry::SUBCLUSTERS;
use std::ops::Range;

/// Size of an encoded span.
const SPAN_BYTES: usize = 16;

/// The bytes `start..end` of a volume, as the disk cluster `at` stores them. They are within one cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Span {
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) at: u32,
}

impl Span {
    pub(crate) fn new(at: u32, start: u64, len: u64) -> Self {
        Self { start, end: start + len, at }
    }

    pub(crate) fn range(self) -> Range<u64> {
        self.start..self.end
    }

    pub(super) fn len(self) -> usize {
        (self.end - self.start) as usize
    }

    /// Returns the position of the span in a buffer that starts at the volume's byte `offset`.
    pub(super) fn in_buffer(self, offset: u64) -> Range<usize> {
        (self.start - offset) as usize..(self.end - offset) as usize
    }

    fn clipped(self, range: &Range<u64>) -> Option<Self> {
        let start = self.start.max(range.start);
        let end = self.end.min(range.end);
        (start < end).then_some(Self { start, end, at: self.at })
    }
}

/// Returns the spans from which a volume reads a byte range. Each is looked up when the iterator reaches it.
pub(crate) fn spans(view: &mut MapView, mut range: Range<u64>, cluster_size: u64) -> impl Iterator<Item = Span> {
    let size = cluster_size / u64::from(SUBCLUSTERS);
    std::iter::from_fn(move || {
        while !range.is_empty() {
            let start = range.start;
            let (place, count) = view.locate(start / cluster_size, (start % cluster_size / size) as u32);
            range.start = range.end.min((start / size + u64::from(count)) * size);
            if let Some(at) = place.cluster() {
                return Some(Span { start, end: range.start, at });
            }
        }
        None
    })
}

/// Sorts byte ranges, and merges those that overlap or are adjacent.
pub(crate) fn merged(ranges: impl IntoIterator<Item = Range<u64>>) -> Vec<Range<u64>> {
    let mut ranges: Vec<_> = ranges.into_iter().collect();
    ranges.sort_unstable_by_key(|range| range.start);
    ranges.dedup_by(|next, last| {
        let joins = next.start <= last.end;
        if joins {
            last.end = last.end.max(next.end);
        }
        joins
    });
    ranges
}

/// Spans in ascending order. Those of one cluster neither overlap nor are adjacent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SpanSet {
    cluster_size: u64,
    spans: Vec<Span>,
}

impl SpanSet {
    /// Decodes a set. An entry that is not within one cluster is ignored.
    pub(super) fn parse(bytes: &[u8], cluster_size: u64) -> Self {
        let decode = |bytes: &[u8; SPAN_BYTES]| {
            let bits = u128::from_le_bytes(*bytes);
            let start = bits as u64;
            let len = u64::from((bits >> 64) as u32);
            let span = Span { start, end: start.checked_add(len)?, at: (bits >> 96) as u32 };
            (len > 0 && start % cluster_size + len <= cluster_size).then_some(span)
        };
        let mut spans: Vec<Span> = bytes.as_chunks().0.iter().filter_map(decode).collect();
        spans.sort_unstable();
        Self { cluster_size, spans }
    }

    pub(super) fn emit(&self) -> Vec<u8> {
        let encode = |span: &Span| u128::from(span.start) | (span.len() as u128) << 64 | u128::from(span.at) << 96;
        self.spans.iter().map(encode).flat_map(u128::to_le_bytes).collect()
    }

    pub(super) fn all(&self) -> &[Span] {
        &self.spans
    }

    /// Returns the parts of all spans that are within a byte range.
    pub(super) fn within(&self, range: Range<u64>) -> impl Iterator<Item = Span> {
        let first = self.spans.partition_point(|span| span.start < range.start - range.start % self.cluster_size);
        let end = range.end;
        self.spans[first..].iter().take_while(move |span| span.start < end).filter_map(move |span| span.clipped(&range))
    }

    pub(super) fn overlaps(&self, span: Span) -> bool {
        self.within(span.range()).any(|found| found.at == span.at)
    }

    /// Returns the parts of a byte range that a volume reads from this set.
    pub(super) fn read_by(&self, view: &mut MapView, range: Range<u64>) -> Vec<Range<u64>> {
        let mut found = Vec::new();
        for span in self.within(range) {
            let read = spans(view, span.range(), self.cluster_size);
            found.extend(read.filter(|read| read.at == span.at).map(Span::range));
        }
        found
    }

    pub(super) fn insert(&mut self, mut new: Span) {
        let size = self.cluster_size;
        self.spans.retain(|old| {
            let is_near = old.at == new.at && old.start / size == new.start / size;
            let joins = is_near && old.start <= new.end && new.start <= old.end;
            if joins {
                new.start = new.start.min(old.start);
                new.end = new.end.max(old.end);
            }
            !joins
        });
        self.spans.insert(self.spans.partition_point(|old| *old < new), new);
    }

    pub(super) fn remove(&mut self, gone: Span) {
        if !self.overlaps(gone) {
            return;
        }
        let rest = |old: &Span| match old.at == gone.at {
            true => [old.clipped(&(0..gone.start)), old.clipped(&(gone.end..u64::MAX))],
            false => [Some(*old), None],
        };
        self.spans = self.spans.iter().flat_map(rest).flatten().collect();
        self.spans.sort_unstable();
    }

    pub(super) fn retain_clusters(&mut self, keeps: impl Fn(u32) -> bool) {
        self.spans.retain(|span| keeps(span.at));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn a_set_matches_a_model_and_survives_encoding() {
        let mut set = SpanSet::parse(&[], 8);
        let mut model = BTreeSet::new();
        for step in 0..500_u64 {
            let random = step.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 20;
            let start = random % 24;
            let span = Span::new((random >> 8) as u32 % 2, start, 1 + (random >> 12) % (8 - start % 8));
            if (random >> 20).is_multiple_of(2) {
                set.insert(span);
                model.extend(span.range().map(|byte| (span.at, byte)));
            } else {
                set.remove(span);
                model.retain(|(at, byte)| *at != span.at || !span.range().contains(byte));
            }
            for (at, byte) in (0..24).flat_map(|byte| [(0, byte), (1, byte)]) {
                assert_eq!(set.overlaps(Span::new(at, byte, 1)), model.contains(&(at, byte)));
            }
            assert_eq!(set.all().iter().map(|span| span.len()).sum::<usize>(), model.len());
            assert_eq!(SpanSet::parse(&set.emit(), 8), set);
        }
    }
}
