//! A set of blocks within a fixed range, stored as one bit per *granule* of consecutive blocks.
//!
//! *Invariants.* The set may contain more blocks than were inserted, but never fewer. Its size in memory is fixed.

use std::ops::Range;

const WORD: u64 = u64::BITS as u64;

/// See the module documentation.
#[derive(Debug, Clone)]
pub(crate) struct BlockSet {
    span: Range<u64>,
    granule: u64,
    words: Vec<u64>,
}

impl BlockSet {
    /// Creates an empty set for the blocks of `span`. `granule` must not be 0.
    pub(crate) fn new(span: Range<u64>, granule: u64) -> Self {
        let words = vec![0; (span.end - span.start).div_ceil(granule).div_ceil(WORD) as usize];
        Self { span, granule, words }
    }

    pub(crate) fn span(&self) -> &Range<u64> {
        &self.span
    }

    /// Adds every granule that overlaps `blocks`. Blocks outside the span are ignored.
    pub(crate) fn insert(&mut self, blocks: Range<u64>) {
        let blocks = blocks.start.max(self.span.start)..blocks.end.min(self.span.end);
        if blocks.is_empty() {
            return;
        }
        let mut bit = (blocks.start - self.span.start) / self.granule;
        let end = (blocks.end - self.span.start).div_ceil(self.granule);
        while bit < end {
            let count = (end - bit).min(WORD - bit % WORD);
            self.words[(bit / WORD) as usize] |= u64::MAX >> (WORD - count) << (bit % WORD);
            bit += count;
        }
    }

    /// Adds every granule whose bit in `bits` is clear or missing.
    pub(crate) fn insert_all_except(&mut self, bits: &[u8]) {
        let mut bytes = bits.iter().copied();
        for word in &mut self.words {
            *word |= !u64::from_le_bytes(std::array::from_fn(|_| bytes.next().unwrap_or(0)));
        }
    }

    /// Returns the first block of `blocks` that is in the set, or the end of `blocks`, which must lie within the span.
    pub(crate) fn first_present(&self, blocks: Range<u64>) -> u64 {
        self.find(blocks, 0)
    }

    /// Like [`Self::first_present`], for the first block that is not in the set.
    pub(crate) fn first_absent(&self, blocks: Range<u64>) -> u64 {
        self.find(blocks, u64::MAX)
    }

    fn find(&self, blocks: Range<u64>, inversion: u64) -> u64 {
        let block_of = |bit: u64| self.span.start + bit * self.granule;
        let mut bit = (blocks.start - self.span.start) / self.granule;
        while block_of(bit) < blocks.end {
            let word = (self.words[(bit / WORD) as usize] ^ inversion) >> (bit % WORD);
            if word != 0 {
                return block_of(bit + u64::from(word.trailing_zeros())).clamp(blocks.start, blocks.end);
            }
            bit += WORD - bit % WORD;
        }
        blocks.end
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn searches_agree_with_a_naive_model(
            inserted in prop::collection::vec((0u64..700, 1u64..200), 0..5),
            granule in 1u64..5,
            from in 60u64..601,
        ) {
            let mut set = BlockSet::new(60..601, granule);
            inserted.iter().for_each(|(lba, blocks)| set.insert(*lba..lba + blocks));
            let was_inserted = |block: u64| inserted.iter().any(|(lba, blocks)| (*lba..lba + blocks).contains(&block));
            let has = |block: &u64| (block - block % granule..601).take(granule as usize).any(was_inserted);
            prop_assert_eq!(set.first_present(from..601), (from..601).find(has).unwrap_or(601));
            prop_assert_eq!(set.first_absent(from..601), (from..601).find(|block| !has(block)).unwrap_or(601));
        }
    }
}
