//! Decides when a backup may read its next block. Nothing in this module performs I/O.
//!
//! Blocks start a [`Gap`] apart, as the windows of a rebuild do, so the threshold and the minimum speed are the same. A
//! rebuild times each command in the mirror. A backup may run on another node, so it uses histograms instead:
//! - A sample interval is *quiet* if no block started during it or shortly before. Quiet intervals provide the baseline
//!   of each device, separately for reads and writes. While hosts are active, the backup pauses for one periodically.
//! - In any other interval, commands above the threshold widen the gap, and the rest narrow it.
//! - While hosts are idle, there is no gap and no pause.
//!
//! *Invariant.* Without samples, a pause still ends, and the gap is bounded.

use std::collections::HashMap;

use engine_rpc::bdev::Latencies;
use mirror_core::{Gap, Nanos};

const MS: Nanos = 1_000_000;
/// Time between samples.
pub(super) const SAMPLE_INTERVAL: Nanos = 200 * MS;
/// Time after its start for which a block is assumed to load the node.
const SETTLE_TIME: Nanos = 150 * MS;
/// Time between pauses, and the maximum duration of one.
const PAUSE_INTERVAL: Nanos = 5000 * MS;
pub(super) const PAUSE_MAX: Nanos = SETTLE_TIME + 3 * SAMPLE_INTERVAL;
/// Number of commands in a baseline above which the next quiet interval mostly replaces them.
const BASELINE_ENOUGH: f64 = 1000.0;
/// Maximum number of commands of one interval that adjust the gap.
const COMMANDS_MAX: u64 = 4096;

/// The reads or the writes of one device. Both vectors have one element per latency bucket.
#[derive(Debug, Default)]
struct Series {
    /// The counters at the last sample.
    counters: Vec<u64>,
    /// The weighted numbers of commands in quiet intervals.
    baseline: Vec<f64>,
}

impl Series {
    /// Stores new counters, and returns the commands since the previous ones. The first call returns none.
    fn advance(&mut self, counters: Vec<u64>) -> Vec<f64> {
        let counts = counters.iter().zip(&self.counters).map(|(new, old)| new.saturating_sub(*old) as f64).collect();
        self.counters = counters;
        counts
    }

    fn add_to_baseline(&mut self, counts: &[f64]) {
        let weight = if total(&self.baseline) > BASELINE_ENOUGH { 0.25 } else { 1.0 };
        self.baseline.resize(counts.len(), 0.0);
        self.baseline.iter_mut().zip(counts).for_each(|(sum, count)| *sum = *sum * weight + count);
    }

    /// Returns how many of the commands count as slowed by the backup, or `None` if the baseline is too small.
    fn slowed(&self, bounds: &[Nanos], counts: &[f64]) -> Option<f64> {
        let samples = total(&self.baseline);
        if samples < f64::from(Gap::BASELINE_SAMPLES) {
            return None;
        }
        let threshold = Gap::threshold(p99(bounds, &self.baseline) as Nanos) as f64;
        // Up to 1% of the commands exceed the threshold without a backup, which is enough to keep the gap at its
        // maximum. With half of them discounted, they cannot, and the total that is tolerated stays at about 1%.
        let usual = count_above(bounds, &self.baseline, threshold) / samples * total(counts);
        Some((count_above(bounds, counts, threshold) - usual / 2.0).max(0.0))
    }
}

fn total(counts: &[f64]) -> f64 {
    counts.iter().sum()
}

/// Returns the lower bound, the upper bound and the count of each bucket. The last bucket is assumed to end at twice its
/// lower bound. Latencies are assumed to be spread evenly within a bucket.
fn buckets(bounds: &[Nanos], counts: &[f64]) -> impl Iterator<Item = (f64, f64, f64)> {
    let lower = std::iter::once(0).chain(bounds.iter().copied());
    let upper = bounds.iter().copied().chain(bounds.last().map(|last| last.saturating_mul(2)));
    lower.zip(upper).zip(counts).map(|((lower, upper), count)| (lower as f64, upper as f64, *count))
}

fn p99(bounds: &[Nanos], counts: &[f64]) -> f64 {
    let mut left = total(counts) * 0.99;
    for (lower, upper, count) in buckets(bounds, counts) {
        if left < count {
            return lower + (upper - lower) * left / count;
        }
        left -= count;
    }
    f64::INFINITY
}

fn count_above(bounds: &[Nanos], counts: &[f64], latency: f64) -> f64 {
    let part = |(lower, upper, count): (f64, f64, f64)| count * ((upper - latency) / (upper - lower)).clamp(0.0, 1.0);
    buckets(bounds, counts).map(part).sum()
}

/// The state of one backup's throttle. Its time begins at 0, with a pause.
#[derive(Debug, Default)]
pub(super) struct Pace {
    gap: Gap,
    devices: HashMap<String, [Series; 2]>,
    sampled_at: Option<Nanos>,
    /// Whether the latest interval had no command, or `None` before the first interval.
    hosts_are_idle: Option<bool>,
    /// The start time and the size in bytes of the latest block.
    latest: Option<(Nanos, u64)>,
    /// The start of the current or next pause.
    pause_at: Nanos,
}

impl Pace {
    /// Records the cumulative histograms of the devices that serve hosts.
    pub(super) fn observe(&mut self, now: Nanos, Latencies { bounds_ns, bdevs }: Latencies) {
        let previous = self.sampled_at.replace(now);
        let is_quiet = self.latest.is_none_or(|(at, _)| Some(at.saturating_add(SETTLE_TIME)) <= previous);
        let mut known = std::mem::take(&mut self.devices);
        let mut is_idle = true;
        let mut judged = 0.0;
        let mut slowed = 0.0;
        for bdev in bdevs {
            let mut device = known.remove(&bdev.name).unwrap_or_default();
            for (series, histogram) in device.iter_mut().zip([bdev.read, bdev.write]) {
                let counts = series.advance(histogram.buckets);
                if total(&counts) < 1.0 {
                    continue;
                }
                is_idle = false;
                if is_quiet {
                    series.add_to_baseline(&counts);
                } else if let Some(count) = series.slowed(&bounds_ns, &counts) {
                    judged += total(&counts);
                    slowed += count;
                }
            }
            self.devices.insert(bdev.name, device);
        }
        // A pause also ends if hosts fall idle, so that rare commands do not cause one pause each.
        let was_interrupted = is_idle && self.hosts_are_idle == Some(false) && now >= self.pause_at;
        self.hosts_are_idle = previous.map(|_| is_idle);
        if was_interrupted || (is_quiet && !is_idle) {
            self.pause_at = now.saturating_add(PAUSE_INTERVAL);
        }
        // The slow commands are spread evenly among the others, because their order is unknown.
        let commands = (judged as u64).min(COMMANDS_MAX);
        let slow_among = |first: u64| (first as f64 * slowed / judged).round();
        (0..commands).for_each(|index| self.gap.note(slow_among(index + 1) > slow_among(index)));
    }

    /// Records the start of a block of `bytes` if it may start now. Otherwise, returns the time to retry.
    pub(super) fn begin(&mut self, now: Nanos, bytes: u64) -> Result<(), Nanos> {
        if self.hosts_are_idle == Some(true) {
            // A pause that is due begins when hosts return.
            self.pause_at = self.pause_at.max(now);
        } else {
            let pause_end = self.pause_at.saturating_add(PAUSE_MAX);
            if (self.pause_at..pause_end).contains(&now) {
                return Err(pause_end);
            }
            if now >= pause_end {
                self.pause_at = now.saturating_add(PAUSE_INTERVAL);
            }
            let by_gap = self.latest.map_or(0, |(at, bytes)| at.saturating_add(self.gap.after(bytes)));
            if now < by_gap {
                return Err(by_gap);
            }
        }
        self.latest = Some((now, bytes));
        Ok(())
    }
}
