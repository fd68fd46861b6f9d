//! Decides when a backup may read its next block. Nothing in this module performs I/O.
//!
//! Blocks start a [`Gap`] apart, as the windows of a rebuild do, so the threshold and the minimum speed are the same. A
//! rebuild times each command in the mirror. A backup may run on another node, so it uses histograms instead:
//! - A *baseline interval* is a sample interval in which no block started, nor shortly before. It shows the latency of
//!   each device without the backup, separately for reads and writes. While hosts are active, the backup pauses
//!   periodically to obtain one.
//! - In any other interval, commands above the threshold widen the gap, and the rest narrow it.
//! - While hosts are idle, there is no gap and no pause.
//!
//! *Example.* A backup starts while a host is reading. [`Schedule::admit`] returns [`Admission::RetryAt`], because time
//! begins with a pause. The second sample, at 200 ms, completes a baseline interval and ends the pause. Blocks now start
//! without a gap. If later samples show reads above the threshold that the baseline's 99th percentile sets, the gap
//! widens until they no longer do. At 5.2 s, the backup pauses again and renews the baseline.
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
/// Number of commands in a baseline above which the next baseline interval mostly replaces them.
const BASELINE_ENOUGH: f64 = 1000.0;
/// Maximum number of commands of one interval that adjust the gap.
const COMMANDS_MAX: u64 = 4096;
/// Weight that the old commands of a large enough baseline keep when an interval is added.
const BASELINE_DECAY: f64 = 0.25;

/// The reads or the writes of one device. Both vectors have one element per latency bucket.
#[derive(Debug, Default)]
struct Series {
    /// The counters at the last sample.
    counters: Vec<u64>,
    /// The weighted numbers of commands in baseline intervals.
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
        let weight = if total(&self.baseline) > BASELINE_ENOUGH { BASELINE_DECAY } else { 1.0 };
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

/// Whether a block may be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// The block may be read now, and its start has been recorded.
    Started,
    /// The block must wait until this time, unless a sample ends the wait earlier.
    RetryAt(Nanos),
}

/// Whether hosts issued commands in the latest sample interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum HostActivity {
    /// No interval has ended yet. The backup is throttled as if hosts were active.
    #[default]
    Unknown,
    Idle,
    Active,
}

/// A block that was admitted.
#[derive(Clone, Copy, Debug)]
struct Block {
    started_at: Nanos,
    bytes: u64,
}

/// The host commands of one sample interval, over all devices.
#[derive(Debug, Default)]
struct Interval {
    has_commands: bool,
    /// Number of commands that were compared with a baseline.
    compared: f64,
    /// Number of those commands that the backup has slowed.
    slowed: f64,
}

/// The state of one backup's throttle. Its time begins at 0, with a pause.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    gap: Gap,
    /// The reads and the writes of each device, by name.
    devices: HashMap<String, [Series; 2]>,
    sampled_at: Option<Nanos>,
    hosts: HostActivity,
    latest_block: Option<Block>,
    /// The start of the current or next pause.
    pause_at: Nanos,
}

impl Schedule {
    /// Records the cumulative histograms of the devices that serve hosts.
    pub(super) fn observe(&mut self, now: Nanos, latencies: Latencies) {
        let interval_start = self.sampled_at.replace(now);
        let is_baseline = self.latest_block.is_none_or(|block| {
            let settled_at = block.started_at.saturating_add(SETTLE_TIME);
            interval_start.is_some_and(|start| settled_at <= start)
        });
        let interval = self.update_devices(latencies, is_baseline);

        let has_new_baseline = is_baseline && interval.has_commands;
        // A pause also ends if hosts fall idle, so that rare commands do not cause one pause each.
        let fell_idle_in_pause = self.hosts == HostActivity::Active && !interval.has_commands && now >= self.pause_at;
        if has_new_baseline || fell_idle_in_pause {
            self.pause_at = now.saturating_add(PAUSE_INTERVAL);
        }
        self.hosts = match interval_start {
            None => HostActivity::Unknown,
            Some(_) if interval.has_commands => HostActivity::Active,
            Some(_) => HostActivity::Idle,
        };
        self.adjust_gap(&interval);
    }

    /// Adds the new commands of each device to its baseline, or compares them with it. Forgets the devices that are gone.
    fn update_devices(&mut self, Latencies { bounds_ns, bdevs }: Latencies, is_baseline: bool) -> Interval {
        let mut known = std::mem::take(&mut self.devices);
        let mut interval = Interval::default();
        for bdev in bdevs {
            let mut device = known.remove(&bdev.name).unwrap_or_default();
            for (series, histogram) in device.iter_mut().zip([bdev.read, bdev.write]) {
                let counts = series.advance(histogram.buckets);
                if total(&counts) < 1.0 {
                    continue;
                }
                interval.has_commands = true;
                if is_baseline {
                    series.add_to_baseline(&counts);
                } else if let Some(slowed) = series.slowed(&bounds_ns, &counts) {
                    interval.compared += total(&counts);
                    interval.slowed += slowed;
                }
            }
            self.devices.insert(bdev.name, device);
        }
        interval
    }

    /// Reports each compared command to the gap. The slowed commands are spread evenly among the others, because their
    /// order is unknown.
    fn adjust_gap(&mut self, interval: &Interval) {
        let slowed_among_first = |count: u64| (count as f64 * interval.slowed / interval.compared).round();
        for index in 0..(interval.compared as u64).min(COMMANDS_MAX) {
            let is_slowed = slowed_among_first(index + 1) > slowed_among_first(index);
            self.gap.note(is_slowed);
        }
    }

    /// Decides whether a block of `bytes` may be read now, and records its start if so.
    pub(super) fn admit(&mut self, now: Nanos, bytes: u64) -> Admission {
        if self.hosts == HostActivity::Idle {
            // A pause that is due begins when hosts return.
            self.pause_at = self.pause_at.max(now);
        } else {
            let pause_end = self.pause_at.saturating_add(PAUSE_MAX);
            if (self.pause_at..pause_end).contains(&now) {
                return Admission::RetryAt(pause_end);
            }
            if now >= pause_end {
                self.pause_at = now.saturating_add(PAUSE_INTERVAL);
            }
            if let Some(block) = self.latest_block {
                let gap_end = block.started_at.saturating_add(self.gap.after(block.bytes));
                if now < gap_end {
                    return Admission::RetryAt(gap_end);
                }
            }
        }
        self.latest_block = Some(Block { started_at: now, bytes });
        Admission::Started
    }
}
