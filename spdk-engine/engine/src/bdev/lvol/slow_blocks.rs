//! Remembers the bad blocks that a drive takes seconds to fail, so that later reads of them fail at once (drives fail
//! in parts, rule 35).
//!
//! Work that misses its deadline on such blocks therefore gets further in each attempt.
//!
//! *Invariants.*
//! - A range is bad only after [`FAILURES`] slow failures of reads that began after its last successful I/O.
//! - Everything is forgotten [`MEMORY_NS`] after the last slow failure, because a weak sector may become readable again.

use std::collections::BTreeMap;
use std::ops::Range;

const FAILURES: u8 = 2;
const MEMORY_NS: u64 = 600_000_000_000;
const RANGES_MAX: usize = 1 << 16;
/// Maximum length of a range, which is 4 KiB in the smallest blocks.
const BLOCKS_MAX: u64 = 8;

#[derive(Debug)]
struct Record {
    ticket: u64,
    failures: u8,
}

/// The small block ranges that are being read or have failed, by start and end.
#[derive(Debug, Default)]
pub(super) struct SlowBlocks {
    ranges: BTreeMap<(u64, u64), Record>,
    tickets: u64,
    expires: Option<u64>,
}

impl SlowBlocks {
    /// Whether `blocks` contains a whole bad range.
    pub(super) fn has_bad(&mut self, blocks: Range<u64>, now: u64) -> bool {
        if self.expires.take_if(|expires| now > *expires).is_some() {
            self.ranges.clear();
        }
        let mut within = self.ranges.range((blocks.start, 0)..(blocks.end, 0));
        within.any(|((_, end), record)| *end <= blocks.end && record.failures >= FAILURES)
    }

    /// Notes the start of a read, and returns the ticket for [`Self::failed_slowly`].
    pub(super) fn begin(&mut self, blocks: Range<u64>) -> u64 {
        if self.ranges.len() >= RANGES_MAX {
            self.ranges.clear();
        }
        self.tickets += 1;
        self.ranges.entry((blocks.start, blocks.end)).or_insert(Record { ticket: self.tickets, failures: 0 }).ticket
    }

    pub(super) fn failed_slowly(&mut self, blocks: Range<u64>, ticket: u64, now: u64) {
        if let Some(record) = self.ranges.get_mut(&(blocks.start, blocks.end)).filter(|record| record.ticket == ticket)
        {
            record.failures = record.failures.saturating_add(1);
            self.expires = Some(now + MEMORY_NS);
        }
    }

    /// Forgets the ranges that overlap a successful I/O.
    pub(super) fn forget(&mut self, blocks: Range<u64>) {
        let near = (blocks.start.saturating_sub(BLOCKS_MAX), 0)..(blocks.end, 0);
        while let Some((&key, _)) = self.ranges.range(near.clone()).find(|((_, end), _)| *end > blocks.start) {
            self.ranges.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_35_a_range_is_bad_from_its_second_failure_until_it_is_written_or_expires() {
        let mut slow = SlowBlocks::default();
        let fail_twice = |slow: &mut SlowBlocks, ticket| {
            [(); 2].map(|()| {
                slow.failed_slowly(8..16, ticket, 0);
                slow.has_bad(0..32, 0)
            })
        };
        let before_write = slow.begin(8..16);
        assert_eq!(fail_twice(&mut slow, before_write), [false, true]);
        assert!(!slow.has_bad(8..15, 0) && !slow.has_bad(9..32, 0));
        slow.forget(15..16);
        let after_write = slow.begin(8..16);
        assert_eq!(fail_twice(&mut slow, before_write), [false, false]);
        assert_eq!(fail_twice(&mut slow, after_write), [false, true]);
        assert!(!slow.has_bad(0..32, MEMORY_NS + 1));
    }
}
