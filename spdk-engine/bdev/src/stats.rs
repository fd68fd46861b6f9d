//! I/O statistics of a bdev. Each core has its own counters, so an update costs only a few plain additions.
//!
//! *Invariants.* Only the thread of its own core writes a [`CoreIoStats`]. A reset never writes the counters: it saves
//! their values as a baseline and signals the core to reset its minimum and maximum.
//!
//! The queue depth is sampled by a timer on the control core.

use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use engine_reactor::driver::Nanos;
use engine_reactor::timer::TimerId;
use engine_reactor::{Core, CoreId};

use super::{IoOp, IoStatus};

/// Number of latency histogram buckets. The first ends at about 16 µs, each bound is twice the previous one, and the
/// last bucket is unbounded.
pub const BUCKETS: usize = 21;
const FIRST_BUCKET_BITS: u32 = 14;
/// Bounds of the interval between queue-depth samples, in microseconds. The minimum limits the control core's load.
const SAMPLING_US_MIN: u64 = 100;
const SAMPLING_US_MAX: u64 = 3_600_000_000;

/// Returns the upper bounds of all buckets except the last.
pub fn bucket_bounds() -> impl Iterator<Item = Nanos> {
    (0..BUCKETS - 1).map(|bucket| 1 << FIRST_BUCKET_BITS << bucket)
}

/// Counters of one device on one core.
#[derive(Debug, Default)]
pub struct CoreIoStats {
    read: OpStats,
    write: OpStats,
    unmap: OpStats,
    errors: AtomicU64,
    in_flight: AtomicU64,
}

/// Counters of one kind of I/O.
#[derive(Debug)]
struct OpStats {
    bytes: AtomicU64,
    /// Latency histogram.
    buckets: [AtomicU64; BUCKETS],
    latency_ns: AtomicU64,
    max_ns: AtomicU64,
    min_ns: AtomicU64,
    /// Set when the owning core must reset the minimum and maximum.
    reset_min_max: AtomicBool,
}

impl Default for OpStats {
    fn default() -> Self {
        Self {
            bytes: AtomicU64::new(0),
            buckets: Default::default(),
            latency_ns: AtomicU64::new(0),
            max_ns: AtomicU64::new(0),
            min_ns: AtomicU64::new(u64::MAX),
            reset_min_max: AtomicBool::new(false),
        }
    }
}

fn add(counter: &AtomicU64, value: u64) {
    counter.store(counter.load(Ordering::Relaxed).wrapping_add(value), Ordering::Relaxed);
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl OpStats {
    fn record_io(&self, bytes: u64, ns: Nanos) {
        if self.reset_min_max.load(Ordering::Relaxed) {
            self.max_ns.store(0, Ordering::Relaxed);
            self.min_ns.store(u64::MAX, Ordering::Relaxed);
            self.reset_min_max.store(false, Ordering::Release);
        }
        add(&self.bytes, bytes);
        add(&self.buckets[((ns >> (FIRST_BUCKET_BITS - 1) | 1).ilog2() as usize).min(BUCKETS - 1)], 1);
        add(&self.latency_ns, ns);
        if ns > self.max_ns.load(Ordering::Relaxed) {
            self.max_ns.store(ns, Ordering::Relaxed);
        }
        if ns < self.min_ns.load(Ordering::Relaxed) {
            self.min_ns.store(ns, Ordering::Relaxed);
        }
    }

    fn counts(&self) -> OpCounts {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let reset_min_max = self.reset_min_max.load(Ordering::Acquire);
        OpCounts {
            bytes: get(&self.bytes),
            ops: self.buckets.iter().map(get).sum(),
            latency_ns: get(&self.latency_ns),
            max_ns: if reset_min_max { 0 } else { get(&self.max_ns) },
            min_ns: if reset_min_max { u64::MAX } else { get(&self.min_ns) },
        }
    }
}

impl CoreIoStats {
    /// Counts an I/O as in flight until [`Self::end_io`].
    #[inline]
    pub(super) fn begin_io(&self) {
        add(&self.in_flight, 1);
    }

    #[inline]
    pub(super) fn end_io(&self) {
        add(&self.in_flight, 1u64.wrapping_neg());
    }

    /// Records an I/O that took `ns`. Must be called on the owning core's thread.
    pub fn record_io(&self, op: IoOp, bytes: u64, ns: Nanos, status: IoStatus) {
        match op {
            _ if !status.is_success() => add(&self.errors, 1),
            IoOp::Read => self.read.record_io(bytes, ns),
            IoOp::Write { .. } => self.write.record_io(bytes, ns),
            IoOp::Unmap | IoOp::WriteZeroes => self.unmap.record_io(bytes, ns),
            IoOp::Flush
            | IoOp::Hash
            | IoOp::ComputeChecksums { .. }
            | IoOp::MapHoles
            | IoOp::WriteTable(_)
            | IoOp::Reset
            | IoOp::WriteUncorrectable => {}
        }
    }

    fn counts(&self) -> Counts {
        Counts {
            read: self.read.counts(),
            write: self.write.counts(),
            unmap: self.unmap.counts(),
            errors: self.errors.load(Ordering::Relaxed),
        }
    }
}

/// Counter values for one I/O type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpCounts {
    pub bytes: u64,
    pub ops: u64,
    /// Total latency in nanoseconds.
    pub latency_ns: u64,
    pub max_ns: u64,
    /// Minimum latency, or `u64::MAX` if there was no I/O.
    pub min_ns: u64,
}

impl Default for OpCounts {
    fn default() -> Self {
        Self { bytes: 0, ops: 0, latency_ns: 0, max_ns: 0, min_ns: u64::MAX }
    }
}

impl OpCounts {
    fn plus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes + other.bytes,
            ops: self.ops + other.ops,
            latency_ns: self.latency_ns + other.latency_ns,
            max_ns: self.max_ns.max(other.max_ns),
            min_ns: self.min_ns.min(other.min_ns),
        }
    }

    fn since(self, base: Self) -> Self {
        Self {
            bytes: self.bytes - base.bytes,
            ops: self.ops - base.ops,
            latency_ns: self.latency_ns - base.latency_ns,
            ..self
        }
    }
}

/// Counter values of a bdev, in total or for one core.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    pub read: OpCounts,
    pub write: OpCounts,
    pub unmap: OpCounts,
    /// Number of failed I/Os.
    pub errors: u64,
}

impl Counts {
    fn plus(self, other: Self) -> Self {
        Self {
            read: self.read.plus(other.read),
            write: self.write.plus(other.write),
            unmap: self.unmap.plus(other.unmap),
            errors: self.errors + other.errors,
        }
    }

    fn since(self, base: Self) -> Self {
        Self {
            read: self.read.since(base.read),
            write: self.write.since(base.write),
            unmap: self.unmap.since(base.unmap),
            errors: self.errors - base.errors,
        }
    }
}

/// Counters that [`IoStats::reset`] clears.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reset {
    /// All counters.
    All,
    /// The minimum and maximum latencies.
    Extremes,
    /// The number of errors.
    Errors,
}

#[derive(Debug)]
struct Shard {
    core: CoreId,
    counters: Arc<CoreIoStats>,
    /// Counter values at the last reset.
    base: Counts,
}

/// Results of queue-depth sampling.
#[derive(Debug, Clone, Copy, Default)]
pub struct QueueDepth {
    pub period_us: u64,
    /// Number of I/Os in flight at the last sample.
    pub depth: u64,
    /// Total length of the intervals that ended with I/O in flight.
    pub busy_us: u64,
    /// The same, with each interval multiplied by its queue depth.
    pub weighted_us: u64,
}

/// Counters of a device, over all cores.
#[derive(Debug, Default)]
pub struct IoStats {
    shards: Mutex<Vec<Shard>>,
    /// The results so far and the timer of the next sample.
    sampling: Mutex<Option<(QueueDepth, TimerId)>>,
}

impl IoStats {
    fn shards(&self) -> MutexGuard<'_, Vec<Shard>> {
        lock(&self.shards)
    }

    /// Samples the queue depth every `period_us`, or stops sampling if that is 0. Must be called on the control core.
    pub fn set_sampling_period(self: &Arc<Self>, core: &Core, period_us: u64) {
        let (results, timer) = lock(&self.sampling).take().unzip();
        timer.into_iter().for_each(|timer| core.cancel(timer));
        if period_us > 0 {
            self.schedule_sample(core, QueueDepth { period_us, ..results.unwrap_or_default() });
        }
    }

    fn schedule_sample(self: &Arc<Self>, core: &Core, results: QueueDepth) {
        let stats = Arc::downgrade(self);
        let since = core.now();
        let sample = move |core: &Core| {
            let Some(stats) = stats.upgrade() else { return };
            let depth: u64 = stats.shards().iter().map(|shard| shard.counters.in_flight.load(Ordering::Relaxed)).sum();
            // A timer can fire late, so adding the nominal period would understate the utilization.
            let elapsed_us = if depth == 0 { 0 } else { core.now() / 1000 - since / 1000 };
            let busy_us = results.busy_us + elapsed_us;
            let weighted_us = results.weighted_us + elapsed_us * depth;
            stats.schedule_sample(core, QueueDepth { depth, busy_us, weighted_us, ..results });
        };
        let timer = core.after(results.period_us.clamp(SAMPLING_US_MIN, SAMPLING_US_MAX) * 1000, Rc::new(sample));
        *lock(&self.sampling) = Some((results, timer));
    }

    /// Returns the results of queue-depth sampling, if it is enabled.
    #[must_use]
    pub fn queue_depth(&self) -> Option<QueueDepth> {
        lock(&self.sampling).map(|(results, _)| results)
    }

    /// The counters of `core`, for its channels.
    #[must_use]
    pub fn of_core(&self, core: CoreId) -> Arc<CoreIoStats> {
        let mut shards = self.shards();
        if let Some(shard) = shards.iter().find(|s| s.core == core) {
            return Arc::clone(&shard.counters);
        }
        let counters = Arc::<CoreIoStats>::default();
        shards.push(Shard { core, counters: Arc::clone(&counters), base: Counts::default() });
        counters
    }

    /// Returns the totals over all cores since the last reset.
    #[must_use]
    pub fn total(&self) -> Counts {
        self.by_core().into_iter().fold(Counts::default(), |sum, (_, counts)| sum.plus(counts))
    }

    /// Returns the counts since the last reset for each core that has used the bdev.
    #[must_use]
    pub fn by_core(&self) -> Vec<(CoreId, Counts)> {
        self.shards().iter().map(|s| (s.core, s.counters.counts().since(s.base))).collect()
    }

    /// Returns the counts and latency histograms for reads and writes since the bdev was created, ignoring resets.
    #[must_use]
    pub fn latencies(&self) -> [(OpCounts, [u64; BUCKETS]); 2] {
        let mut sums = [(OpCounts::default(), [0; BUCKETS]); 2];
        for shard in self.shards().iter() {
            for ((counts, buckets), op) in sums.iter_mut().zip([&shard.counters.read, &shard.counters.write]) {
                *counts = counts.plus(op.counts());
                buckets.iter_mut().zip(&op.buckets).for_each(|(sum, count)| *sum += count.load(Ordering::Relaxed));
            }
        }
        sums
    }

    /// Resets the selected counters.
    pub fn reset(&self, what: Reset) {
        for shard in self.shards().iter_mut() {
            let now = shard.counters.counts();
            match what {
                Reset::All => shard.base = now,
                Reset::Errors => shard.base.errors = now.errors,
                Reset::Extremes => {}
            }
            if what != Reset::Errors {
                let counters = &shard.counters;
                for op in [&counters.read, &counters.write, &counters.unmap] {
                    op.reset_min_max.store(true, Ordering::Release);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use nvme_wire::Status;

    use super::*;

    #[test]
    fn latency_is_counted_in_the_first_bucket_with_a_higher_bound() {
        let stats = IoStats::default();
        for ns in bucket_bounds().flat_map(|bound| [bound - 1, bound]).chain([0, 1 << 50]) {
            stats.of_core(CoreId(0)).record_io(IoOp::Read, 512, ns, IoStatus::SUCCESS);
        }
        assert_eq!(stats.latencies().map(|(_, buckets)| buckets), [[2; BUCKETS], [0; BUCKETS]]);
    }

    #[test]
    fn counters_are_summed_over_cores_and_can_be_reset() {
        let stats = IoStats::default();
        let one = stats.of_core(CoreId(1));
        let two = stats.of_core(CoreId(2));
        one.record_io(IoOp::Read, 4096, 10, Status::SUCCESS);
        two.record_io(IoOp::Read, 512, 30, Status::SUCCESS);
        two.record_io(IoOp::Write { fua: false }, 512, 5, Status::WRITE_FAULT);
        let read = OpCounts { bytes: 4608, ops: 2, latency_ns: 40, max_ns: 30, min_ns: 10 };
        assert_eq!(stats.total(), Counts { read, errors: 1, ..Counts::default() });
        assert_eq!(stats.by_core().len(), 2);
        stats.reset(Reset::Extremes);
        assert_eq!(stats.total().read, OpCounts { max_ns: 0, min_ns: u64::MAX, ..read });
        stats.reset(Reset::All);
        assert_eq!(stats.total(), Counts::default());
        one.record_io(IoOp::Read, 1, 7, Status::SUCCESS);
        assert_eq!(stats.total().read, OpCounts { bytes: 1, ops: 1, latency_ns: 7, max_ns: 7, min_ns: 7 });
        assert!(Arc::ptr_eq(&one, &stats.of_core(CoreId(1))));
    }
}
