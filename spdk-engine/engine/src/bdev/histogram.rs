//! A latency histogram with SPDK's bucket layout, so that SPDK's tools can decode it.
//!
//! Latencies are grouped into *ranges* of 2^`granularity` equal buckets. Range 0 starts at zero and has buckets of one
//! nanosecond. Each further range covers the next power of two.
//!
//! *Invariants.* A latency outside the configured ranges is counted in the first or the last bucket.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::{BdevError, IoOp};
use crate::reactor::driver::Nanos;

/// The I/O types to which a histogram can be restricted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IoType {
    Read,
    Write,
    Unmap,
    Flush,
    Reset,
    WriteZeroes,
}

impl IoType {
    fn of(op: IoOp) -> Option<Self> {
        Some(match op {
            IoOp::Read => Self::Read,
            IoOp::Write { .. } => Self::Write,
            IoOp::Unmap => Self::Unmap,
            IoOp::Flush => Self::Flush,
            IoOp::Reset => Self::Reset,
            IoOp::WriteZeroes => Self::WriteZeroes,
            IoOp::Hash
            | IoOp::ComputeChecksums { .. }
            | IoOp::MapHoles
            | IoOp::WriteTable(_)
            | IoOp::WriteUncorrectable => return None,
        })
    }
}

/// The options of `bdev_enable_histogram`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct HistogramOptions {
    /// The only I/O type that is counted, or `None` for all types.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub opc: Option<IoType>,
    pub granularity: u32,
    pub min_nsec: Nanos,
    pub max_nsec: Nanos,
}

impl HistogramOptions {
    fn range_of(&self, ns: Nanos) -> u32 {
        Nanos::BITS - (ns >> self.granularity).leading_zeros()
    }
}

/// Counts of I/Os by latency.
#[derive(Debug, Clone)]
pub struct Histogram {
    options: HistogramOptions,
    ranges: RangeInclusive<u32>,
    buckets: Vec<u64>,
}

impl Histogram {
    /// Creates an empty histogram of less than 2 MiB.
    ///
    /// # Errors
    /// Returns [`BdevError::Invalid`] if the granularity is too fine or the interval of latencies is empty.
    pub fn new(options: HistogramOptions) -> Result<Self, BdevError> {
        let HistogramOptions { granularity, min_nsec, max_nsec, .. } = options;
        let invalid = |field, value: u64, allowed| Err(BdevError::Invalid { field, value: value.to_string(), allowed });
        if granularity > 12 {
            return invalid("granularity", granularity.into(), "0 to 12 is allowed");
        }
        if min_nsec >= max_nsec {
            return invalid("min_nsec", min_nsec, "it must be less than max_nsec");
        }
        let ranges = options.range_of(min_nsec)..=options.range_of(max_nsec - 1);
        Ok(Self { options, buckets: vec![0; ranges.clone().count() << granularity], ranges })
    }

    #[must_use]
    pub fn options(&self) -> HistogramOptions {
        self.options
    }

    /// The ranges that have buckets.
    #[must_use]
    pub fn ranges(&self) -> &RangeInclusive<u32> {
        &self.ranges
    }

    /// The counts, by ascending latency.
    #[must_use]
    pub fn buckets(&self) -> &[u64] {
        &self.buckets
    }

    fn index_of(&self, ns: Nanos) -> usize {
        let range = self.options.range_of(ns);
        let per_range = 1 << self.options.granularity;
        let Some(row) = range.checked_sub(*self.ranges.start()) else { return 0 };
        let column = (ns >> range.saturating_sub(1)) as usize % per_range;
        (row as usize * per_range + column).min(self.buckets.len() - 1)
    }

    /// Counts an I/O, unless the histogram is restricted to another type.
    pub fn record(&mut self, op: IoOp, ns: Nanos) {
        if self.options.opc.is_none() || self.options.opc == IoType::of(op) {
            let index = self.index_of(ns);
            self.buckets[index] += 1;
        }
    }

    /// Adds the counts of a histogram with the same options.
    pub fn merge(&mut self, other: &Self) {
        self.buckets.iter_mut().zip(&other.buckets).for_each(|(sum, count)| *sum += count);
    }

    /// The number of I/Os in all buckets up to and including the one that contains `ns`.
    #[must_use]
    pub fn count_up_to(&self, ns: Nanos) -> u64 {
        self.buckets[..=self.index_of(ns)].iter().sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn histogram(granularity: u32, min_nsec: Nanos, max_nsec: Nanos) -> Histogram {
        Histogram::new(HistogramOptions { opc: None, granularity, min_nsec, max_nsec }).unwrap()
    }

    #[test]
    fn buckets_double_in_width_with_each_range() {
        let all = histogram(2, 0, Nanos::MAX);
        let indexes = [0, 3, 4, 7, 8, 9, 10, 15, 16, 19, 20, Nanos::MAX].map(|ns| all.index_of(ns));
        assert_eq!(indexes, [0, 3, 4, 7, 8, 8, 9, 11, 12, 12, 13, 251]);
        assert_eq!(histogram(0, 0, Nanos::MAX).index_of(Nanos::MAX), 64);
    }

    #[test]
    fn latencies_outside_the_ranges_are_counted_in_the_outer_buckets() {
        let narrow = histogram(2, 8, 32);
        assert_eq!([0, 7, 8, 10, 27, 31, 32, Nanos::MAX].map(|ns| narrow.index_of(ns)), [0, 0, 0, 1, 6, 7, 7, 7]);
    }
}
