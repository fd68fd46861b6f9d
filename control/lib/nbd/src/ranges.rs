//! Arithmetic on sets of byte ranges. A normalized set is ascending, and its ranges are neither empty nor adjacent.

use std::ops::Range;

/// Sorts ranges and merges those that overlap or touch.
#[must_use]
pub fn normalize(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.retain(|range| range.start < range.end);
    ranges.sort_unstable_by_key(|range| range.start);
    ranges.dedup_by(|next, previous| {
        let joined = next.start <= previous.end;
        if joined {
            previous.end = previous.end.max(next.end);
        }
        joined
    });
    ranges
}

/// Returns the parts of `ranges` outside `removed`. Both sets must be normalized.
pub fn subtract(ranges: &[Range<u64>], removed: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut rest = Vec::new();
    for range in ranges {
        let mut start = range.start;
        let first = removed.partition_point(|hole| hole.end <= range.start);
        for hole in removed[first..].iter().take_while(|hole| hole.start < range.end) {
            if start < hole.start {
                rest.push(start..hole.start);
            }
            start = hole.end;
        }
        if start < range.end {
            rest.push(start..range.end);
        }
    }
    rest
}

/// Returns whether a normalized set overlaps `range`.
pub fn overlaps(ranges: &[Range<u64>], range: &Range<u64>) -> bool {
    ranges.get(ranges.partition_point(|other| other.end <= range.start)).is_some_and(|other| other.start < range.end)
}

/// Returns the ascending offsets of the blocks that the ranges touch within `size`.
pub fn blocks(ranges: Vec<Range<u64>>, block_size: u64, size: u64) -> Vec<u64> {
    let clipped = ranges.into_iter().map(|range| range.start..range.end.min(size)).filter(|range| !range.is_empty());
    let aligned = clipped.map(|range| range.start / block_size * block_size..range.end.next_multiple_of(block_size));
    normalize(aligned.collect()).into_iter().flat_map(|range| range.step_by(block_size as usize)).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn set() -> impl Strategy<Value = Vec<Range<u64>>> {
        prop::collection::vec((0..40u64, 0..12u64).prop_map(|(start, length)| start..start + length), 0..6)
    }

    proptest! {
        #[test]
        fn operations_match_sets_of_bytes(a in set(), b in set(), size in 1..50u64) {
            let has = |ranges: &[Range<u64>], byte: u64| ranges.iter().any(|range| range.contains(&byte));
            let rest = subtract(&normalize(a.clone()), &normalize(b.clone()));
            for byte in 0..60 {
                prop_assert_eq!(has(&rest, byte), has(&a, byte) && !has(&b, byte));
                prop_assert_eq!(overlaps(&rest, &(byte..byte + 2)), has(&rest, byte) || has(&rest, byte + 1));
            }
            let touched = (0..size).step_by(4).filter(|start| (*start..size.min(start + 4)).any(|byte| has(&a, byte)));
            prop_assert_eq!(touched.collect::<Vec<_>>(), blocks(a.clone(), 4, size));
        }
    }
}
