//! The rebuild throttle, which adapts the copy rate to host latency and enforces a rate limit.
//!
//! Copy windows start at least a *gap* apart. The gap is derived from the latency of host commands:
//! - The baseline is the 99th-percentile latency of commands that did not coincide with a copy. Reads, writes and flushes are
//!   tracked separately.
//! - A command that coincided with a copy and took more than [`WORSE_PERCENT`] of the baseline widens the gap by a
//!   quarter. All other commands narrow it slightly, so that the gap is stable when one command in 200 is slow.
//! - The rate of a host with a fixed queue depth follows the mean latency. The gap therefore also widens while the mean of all
//!   commands exceeds [`MEAN_PERCENT`] of the mean without copies.
//!
//! The gap settles where the 99th-percentile latency is at most doubled, and hosts keep about three quarters of their rate. While hosts are idle, there is no
//! gap. While they are active, windows are small, and copying pauses periodically to measure the baseline. [`GAP_MAX`]
//! bounds the gap so that a rebuild always finishes, because prolonged loss of redundancy is worse than higher latency.
//! The node's rate limit in bytes per second applies in addition, even while hosts are idle. Backups are
//! throttled by the agent with the same [`Gap`].
//!
//! *Invariants.* The throttle decides only when a window may start, not what is copied or in which order. Time that
//! goes backwards has no effect.
//!
//! *Failures.* Commands that failed or waited for a membership update are sampled like any other. A slower rebuild does
//! not prolong their wait.

use crate::events::{Nanos, Op};

const MS: Nanos = 1_000_000;
/// Latency, in percent of the baseline, above which a command slows the rebuild. The goal is to keep latency within
/// 200% of normal. The threshold is lower, because the baseline is measured between copies and may be up to 20% too
/// high.
const WORSE_PERCENT: Nanos = 150;
/// Mean latency, in percent of the mean without copies, above which the rebuild slows down.
const MEAN_PERCENT: Nanos = 130;
/// Number of commands over which a mean is taken. One widening of the gap outweighs the narrowing by that many commands.
const MEAN_SAMPLES: u32 = 64;
/// Gap after the first slow command. A gap that shrinks below half of this value becomes zero.
const GAP_MIN: Nanos = MS / 10;
/// Maximum gap. With [`BUSY_WINDOW_BYTES`], it corresponds to 16 MiB/s.
const GAP_MAX: Nanos = 4 * MS;
/// Window size in bytes while hosts are active. The throttle cannot measure how long a command waits in its socket
/// while a window is processed, so only the window size bounds that delay.
pub(super) const BUSY_WINDOW_BYTES: u64 = 64 << 10;
/// Size that the gap assumes for a smaller window, whose cost is in its round trips and disk requests. The maximum gap thus
/// allows 2,000 windows per second.
const CHARGED_BYTES_MIN: u64 = 8 << 10;
/// Time without commands after which hosts count as idle.
const IDLE_AFTER: Nanos = 100 * MS;
/// Maximum interval between baseline measurements, and maximum duration of one.
const BASELINE_INTERVAL: Nanos = 500 * MS;
const BASELINE_DURATION: Nanos = 20 * MS;
/// Maximum duration of a measurement while there is no baseline yet. A host on slow disks needs that long for enough samples.
const FIRST_BASELINE_DURATION: Nanos = 250 * MS;
/// Number of samples without a copy that completes a baseline measurement.
const BASELINE_SAMPLES: u32 = 32;

/// The time that background copies leave between their starts, which adapts to the latency of host commands.
#[derive(Debug, Clone, Copy, Default)]
pub struct Gap(Nanos);

impl Gap {
    /// Number of commands that a baseline needs before others are compared with it.
    pub const BASELINE_SAMPLES: u32 = BASELINE_SAMPLES;

    /// Returns the latency above which a command is slow, given the 99th-percentile latency without copies.
    #[must_use]
    pub fn threshold(baseline: Nanos) -> Nanos {
        baseline.saturating_mul(WORSE_PERCENT) / 100
    }

    /// Widens the gap for a slow host command, and narrows it for any other.
    #[inline]
    pub fn note(&mut self, is_slow: bool) {
        if is_slow {
            self.0 = (self.0 + self.0 / 4).clamp(GAP_MIN, GAP_MAX);
        } else {
            self.0 -= (self.0 / 800).max(1).min(self.0);
            if self.0 < GAP_MIN / 2 {
                self.0 = 0;
            }
        }
    }

    /// Returns the gap after a copy of `bytes`. Its maximum corresponds to about 16 MiB/s.
    #[must_use]
    pub fn after(self, bytes: u64) -> Nanos {
        self.0.saturating_mul(bytes) / BUSY_WINDOW_BYTES
    }
}

/// Estimates of the latency without copies.
#[derive(Debug, Clone, Copy, Default)]
struct Baseline {
    /// The 99th percentile.
    ns: Nanos,
    mean: Nanos,
    seen: u32,
    /// The number and the total latency of the latest commands, with or without copies.
    round: (u32, Nanos),
}

impl Baseline {
    /// Adds a sample. A higher sample raises the estimate by 1/8, and any other lowers it by 1/99 of that.
    fn note(&mut self, took: Nanos) {
        self.seen = self.seen.saturating_add(1);
        let weight = Nanos::from(self.seen.min(MEAN_SAMPLES));
        self.mean = self.mean - self.mean / weight + took / weight;
        if took > self.ns {
            // Use the maximum until there are enough samples.
            self.ns = if self.seen <= BASELINE_SAMPLES { took } else { self.ns + self.ns / 8 };
        } else {
            self.ns -= self.ns / (8 * 99);
        }
    }

    /// Counts any command. Returns true if it ends a round whose mean latency was too high.
    fn ends_slow_round(&mut self, took: Nanos) -> bool {
        self.round = (self.round.0 + 1, self.round.1.saturating_add(took));
        self.round.0 == MEAN_SAMPLES
            && std::mem::take(&mut self.round).1 / Nanos::from(MEAN_SAMPLES)
                > self.mean.saturating_mul(MEAN_PERCENT) / 100
    }

    /// Returns the 99th percentile, or `None` until there are enough samples.
    fn known(&self) -> Option<Nanos> {
        (self.seen >= BASELINE_SAMPLES).then_some(self.ns)
    }
}

/// An in-flight host command.
#[derive(Debug, Clone, Copy, Default)]
struct TrackedCommand {
    at: Nanos,
    /// Number of windows started before the command arrived.
    windows: u64,
    overlapped: bool,
    live: bool,
}

/// The rebuild throttle. See the module documentation.
#[derive(Debug, Default)]
pub(crate) struct Throttle {
    is_on: bool,
    /// Rate limit in bytes per second, or 0 for no limit.
    limit: u64,
    began: Vec<TrackedCommand>,
    live: u32,
    reads: Baseline,
    changes: Baseline,
    flushes: Baseline,
    gap: Gap,
    /// Start time of the last window.
    last: Nanos,
    /// Size of the last window. A small window is followed by a proportionally shorter gap.
    last_bytes: u64,
    limit_gap: Nanos,
    windows: u64,
    /// Whether there is data to copy.
    copying: bool,
    /// Earliest start of a delayed window.
    waits: Option<Nanos>,
    /// Time of the last host submission or completion.
    last_host_io: Nanos,
    /// End of the last baseline measurement. `measuring_since` is the start of the one in progress.
    measured_at: Nanos,
    measuring_since: Option<Nanos>,
    samples: u32,
}

impl Throttle {
    pub(crate) fn new(is_on: bool) -> Self {
        Self { is_on, ..Self::default() }
    }

    /// Sets the rate limit in bytes per second. 0 disables it.
    pub(crate) fn set_limit(&mut self, bytes: u64) {
        self.limit = bytes;
        self.limit_gap = 0;
    }

    pub(crate) fn deadline(&self) -> Option<Nanos> {
        self.waits
    }

    /// Requests a wake-up for a window that may not begin yet.
    pub(crate) fn wait_until(&mut self, at: Nanos) {
        self.waits = Some(at);
    }

    /// Sets whether there is data to copy. Tracked commands are forgotten when copying resumes, because they may have
    /// completed unobserved.
    pub(crate) fn set_copying(&mut self, now: Nanos, copying: bool) {
        self.waits = None;
        if copying && !self.copying {
            self.began.clear();
            self.live = 0;
            self.measuring_since = None;
            self.measured_at = now;
            self.last_host_io = now;
        }
        self.copying = copying;
    }

    /// Records the arrival of a host command. `overlapped` is true if a window is in flight.
    pub(crate) fn host_began(&mut self, now: Nanos, slot: u32, overlapped: bool) {
        if !self.is_on || !self.copying {
            return;
        }
        let slot = slot as usize;
        if self.began.len() <= slot {
            self.began.resize(slot + 1, TrackedCommand::default());
        }
        self.live += u32::from(!self.began[slot].live);
        self.began[slot] = TrackedCommand { at: now, windows: self.windows, overlapped, live: true };
        self.last_host_io = now;
    }

    /// Records the completion of a host command.
    pub(crate) fn host_done(&mut self, now: Nanos, slot: u32, op: Op) {
        let Some(began) = self.began.get_mut(slot as usize).filter(|b| b.live).map(std::mem::take) else { return };
        self.live -= 1;
        self.last_host_io = now;
        let took = now.saturating_sub(began.at);
        let usual = match op {
            Op::Read => &mut self.reads,
            Op::Flush => &mut self.flushes,
            _ => &mut self.changes,
        };
        let overlapped = began.overlapped || began.windows != self.windows;
        if !overlapped {
            usual.note(took);
            self.samples += 1;
            if self.samples >= BASELINE_SAMPLES {
                self.samples = 0;
                self.measured_at = now;
                self.measuring_since = None;
            }
        }
        let Some(p99) = usual.known() else { return };
        let is_round_slow = usual.ends_slow_round(took);
        // The latency of a single flush depends on the earlier writes.
        self.gap.note(is_round_slow || (op != Op::Flush && overlapped && took > Gap::threshold(p99)));
    }

    fn hosts_are_idle(&self, now: Nanos) -> bool {
        self.live == 0 && now >= self.last_host_io.saturating_add(IDLE_AFTER)
    }

    /// Returns the maximum size in bytes of a window that starts now.
    pub(crate) fn window_bytes(&self, now: Nanos) -> u64 {
        if !self.is_on || self.hosts_are_idle(now) { u64::MAX } else { BUSY_WINDOW_BYTES }
    }

    /// Checks whether a window may start now. If not, returns the time to retry.
    pub(crate) fn may_begin(&mut self, now: Nanos) -> Result<(), Nanos> {
        // The rate limit is checked first, because it also applies while hosts are idle.
        let by_limit = self.last.saturating_add(self.limit_gap);
        if self.limit > 0 && now < by_limit {
            return Err(by_limit);
        }
        if !self.is_on || self.hosts_are_idle(now) {
            self.measuring_since = None;
            return Ok(());
        }
        let by_gap =
            self.last.saturating_add(self.gap.after(self.last_bytes.clamp(CHARGED_BYTES_MIN, BUSY_WINDOW_BYTES)));
        if now < by_gap {
            return Err(by_gap);
        }
        if now >= self.measured_at.saturating_add(BASELINE_INTERVAL) {
            let since = *self.measuring_since.get_or_insert(now);
            let has_baseline = [&self.reads, &self.changes].into_iter().any(|baseline| baseline.known().is_some());
            let until = since.saturating_add(if has_baseline { BASELINE_DURATION } else { FIRST_BASELINE_DURATION });
            if now < until {
                return Err(until);
            }
            // Too few samples arrived. Try again in the next interval.
            self.measuring_since = None;
            self.measured_at = now;
            self.samples = 0;
        }
        Ok(())
    }

    /// Records the start of a window of `bytes`.
    pub(crate) fn began(&mut self, now: Nanos, bytes: u64) {
        // Windows that start together are charged as if they ran one after another, so that a burst cannot exceed the
        // rate limit.
        let ahead = self.last.saturating_add(self.limit_gap);
        self.last = if self.limit > 0 && self.limit_gap > 0 { now.max(ahead) } else { now };
        let gap = u128::from(bytes) * 1_000_000_000 / u128::from(self.limit.max(1));
        self.limit_gap = if self.limit == 0 { 0 } else { Nanos::try_from(gap).unwrap_or(Nanos::MAX) };
        self.last_bytes = bytes;
        self.windows += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const US: Nanos = 1000;
    const WINDOW: u64 = 1 << 20;

    /// Simulates a host that issues sequential reads. Each takes `quick`, plus `load` for every window started within
    /// the last 2 ms. Copies start whenever allowed. Returns the number of windows and the latencies during copying.
    fn run(pace: &mut Throttle, from: Nanos, span: Nanos, quick: Nanos, load: Nanos) -> (u64, Vec<Nanos>) {
        pace.set_copying(from, true);
        let mut now = from;
        let mut windows = Vec::<Nanos>::new();
        let mut took = Vec::new();
        let mut ends = 0;
        let mut done = 0;
        while now < from + span {
            let busy = windows.iter().filter(|at| now < **at + 2 * MS).count() as Nanos;
            if ends <= now {
                if ends > 0 {
                    pace.host_done(now, 0, Op::Read);
                }
                let latency = quick + load * busy + (now / 7919) % (quick / 10);
                pace.host_began(now, 0, !windows.is_empty());
                took.push(latency);
                ends = now + latency;
            }
            let ended = windows.iter().take_while(|at| **at + 2 * MS <= now).count();
            windows.drain(..ended);
            if windows.len() < 4 && pace.may_begin(now).is_ok() {
                pace.began(now, WINDOW);
                windows.push(now);
                done += 1;
            }
            now += 20 * US;
        }
        (done, took)
    }

    fn p99_latency(mut took: Vec<Nanos>) -> Nanos {
        took.sort_unstable();
        took[took.len() * 99 / 100]
    }

    #[test]
    fn baseline_tracks_the_99th_percentile() {
        let mut usual = Baseline::default();
        assert_eq!(usual.known(), None);
        let spread = |i: u64| 100 * US + i * 7919 % 1000 * US;
        (0..20_000).for_each(|i| usual.note(spread(i)));
        let known = usual.known().unwrap();
        assert!((1000 * US..1300 * US).contains(&known), "{known}: 99 in 100 take up to 1090 us");
        (0..50_000).for_each(|i| usual.note(spread(i) / 10));
        let known = usual.known().unwrap();
        assert!((95 * US..135 * US).contains(&known), "{known}");
    }

    #[test]
    fn copies_that_hosts_do_not_notice_go_at_full_speed() {
        let mut pace = Throttle::new(true);
        let (windows, _) = run(&mut pace, MS, 5000 * MS, 400 * US, 0);
        // 4 concurrent windows of 2 ms each, minus baseline pauses of 20 ms in every 520 ms.
        assert!(windows > 9000, "{windows}");
    }

    #[test]
    fn copies_that_hosts_notice_are_slowed_down_until_they_do_not() {
        let mut pace = Throttle::new(true);
        // One window at a time does not affect latency, but two do.
        run(&mut pace, MS, 5000 * MS, 400 * US, 150 * US);
        let (windows, took) = run(&mut pace, 5000 * MS, 20_000 * MS, 400 * US, 150 * US);
        let p99 = p99_latency(took);
        assert!(p99 <= 2 * 440 * US, "{p99} with {windows} windows");
        assert!(windows > 8000, "one at a time is 10 000 windows: {windows}");
        assert_eq!(pace.window_bytes(25_000 * MS), BUSY_WINDOW_BYTES);
        // The host becomes idle, so the rebuild runs at full speed.
        pace.host_done(25_000 * MS, 0, Op::Read);
        assert_eq!(pace.window_bytes(25_000 * MS + IDLE_AFTER), u64::MAX);
        for i in 0..100 {
            assert_eq!(pace.may_begin(25_000 * MS + IDLE_AFTER + i), Ok(()));
            pace.began(25_000 * MS + IDLE_AFTER + i, WINDOW);
        }
    }

    #[test]
    fn a_host_keeps_most_of_its_rate_although_no_single_command_is_slow() {
        let mut pace = Throttle::new(true);
        // Four windows at once raise the latency by 45 %.
        run(&mut pace, MS, 5000 * MS, 400 * US, 47 * US);
        let (_, took) = run(&mut pace, 5000 * MS, 10_000 * MS, 400 * US, 47 * US);
        let mean = took.iter().sum::<Nanos>() / took.len() as Nanos;
        assert!(mean <= 420 * US * 135 / 100, "{mean}");
    }

    #[test]
    fn copies_that_hosts_always_notice_go_on_at_the_least_speed() {
        let mut pace = Throttle::new(true);
        run(&mut pace, MS, 5000 * MS, 400 * US, 5000 * US);
        let (windows, _) = run(&mut pace, 5000 * MS, 10_000 * MS, 400 * US, 5000 * US);
        let least = 10_000 * MS / GAP_MAX;
        assert!((least * 9 / 10..least * 13 / 10).contains(&windows), "{windows}: the least is {least}");
    }

    #[test]
    fn delayed_window_gets_a_retry_time() {
        let mut pace = Throttle::new(true);
        pace.gap = Gap(GAP_MAX);
        pace.set_copying(MS, true);
        pace.host_began(MS, 0, false);
        pace.began(MS, WINDOW);
        let mut now = 2 * MS;
        let mut refused = 0;
        while let Err(at) = pace.may_begin(now) {
            assert!(at > now);
            now = at;
            refused += 1;
        }
        assert_eq!((now, refused), (MS + GAP_MAX, 1));
        // A baseline measurement delays the window further, but the delay still ends.
        let mut now = BASELINE_INTERVAL * 3;
        while let Err(at) = pace.may_begin(now) {
            assert!(at > now);
            now = at;
        }
        assert_eq!(now, BASELINE_INTERVAL * 3 + FIRST_BASELINE_DURATION);
    }

    #[test]
    fn a_limit_holds_without_hosts_and_however_many_windows_begin_at_once() {
        let mut pace = Throttle::new(false);
        pace.set_limit(100 << 20);
        let mut now = MS;
        let mut bytes = 0;
        while now < 2001 * MS {
            match pace.may_begin(now) {
                Ok(()) => {
                    pace.began(now, WINDOW);
                    bytes += WINDOW;
                }
                Err(at) => now = at,
            }
        }
        assert!((199 << 20..=201 << 20).contains(&bytes), "{bytes}");
        pace.set_limit(0);
        assert_eq!(pace.may_begin(now), Ok(()));
    }

    #[test]
    fn a_small_window_is_followed_by_a_short_gap() {
        let mut pace = Throttle::new(true);
        pace.gap = Gap(GAP_MAX);
        pace.set_copying(MS, true);
        pace.began(MS, BUSY_WINDOW_BYTES / 16);
        assert_eq!(pace.may_begin(MS), Err(MS + GAP_MAX / 8));
    }

    #[test]
    fn disabled_throttle_never_delays() {
        let mut pace = Throttle::new(false);
        pace.set_copying(1, true);
        pace.host_began(1, 0, true);
        pace.began(1, WINDOW);
        pace.host_done(1000 * MS, 0, Op::Read);
        assert_eq!(pace.may_begin(1000 * MS), Ok(()));
    }
}
