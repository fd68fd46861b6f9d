//! Decides how long an idle reactor spins before it sleeps.
//!
//! *Policy.* Sleeping and waking costs a few microseconds of latency and CPU time, whereas spinning costs only CPU
//! time. A reactor spins for a few times the recent average gap between work items, as long as that gap is short
//! ([`Policy::spin_max_ns`]). Under load, the next item then arrives before the reactor sleeps. If gaps are long,
//! spinning would not help, so the reactor spins for only [`Policy::spin_min_ns`]. An idle reactor uses no CPU, and a
//! lightly loaded one uses little more than its requests need.
//!
//! `docs/design/performance.md` reports the resulting latency and idle load.

use super::driver::Nanos;

/// When to spin and when to sleep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// Spin time when no work is expected soon, in nanoseconds.
    pub spin_min_ns: Nanos,
    /// Maximum spin time in nanoseconds. If the average gap is longer, no work is expected soon.
    pub spin_max_ns: Nanos,
    /// Time after a write to a disk for which the reactor does not spin at all, in nanoseconds.
    pub pause_after_write_ns: Nanos,
}

impl Policy {
    /// The policy of a data core.
    pub const POLL: Self = Self { spin_min_ns: 10_000, spin_max_ns: 200_000, pause_after_write_ns: 0 };
    /// The policy of a data core whose machine has more nodes than CPUs. A read needs only one of these nodes, but a write needs a CPU
    /// on each of them, and for the kernel's workers.
    pub const SHARED: Self = Self { pause_after_write_ns: 2_000_000, ..Self::POLL };
    /// Sleeps immediately. Used by the control core, which shares a CPU with other threads, and by all cores in
    /// interrupt mode.
    pub const SLEEP: Self = Self { spin_min_ns: 0, spin_max_ns: 0, pause_after_write_ns: 0 };
}

/// Approximate number of gaps in the moving average.
const AVERAGE_OVER: u64 = 8;
/// Spin time as a multiple of the average gap.
const GAPS: u64 = 4;
/// A gap is capped at this multiple of [`Policy::spin_max_ns`], so that the average recovers quickly when load resumes
/// after a pause.
const GAP_MAX: u64 = 8;

/// Spin time for a disk operation, as a multiple of [`Policy::spin_max_ns`].
const DISK_SPIN: u64 = 2;

/// Idle gap statistics of one reactor.
#[derive(Debug)]
pub struct Idle {
    policy: Policy,
    /// Average gap between two pieces of work.
    gap_ns: Nanos,
    last_work: Nanos,
    idle: bool,
}

impl Idle {
    /// Creates the state for a reactor that starts at `now`.
    #[must_use]
    pub fn new(policy: Policy, now: Nanos) -> Self {
        Self { policy, gap_ns: 0, last_work: now, idle: false }
    }

    /// Records that the iteration that ended at `now` did work, or that the reactor woke up then.
    pub fn worked(&mut self, now: Nanos) {
        if std::mem::take(&mut self.idle) {
            self.learn(now);
        }
        self.last_work = now;
    }

    fn learn(&mut self, now: Nanos) {
        let gap = now.saturating_sub(self.last_work).min(self.policy.spin_max_ns * GAP_MAX);
        self.gap_ns = (self.gap_ns * (AVERAGE_OVER - 1) + gap) / AVERAGE_OVER;
    }

    /// Records that the iteration that ended at `now` found no work. Returns whether to sleep.
    pub fn should_sleep(&mut self, now: Nanos) -> bool {
        self.idle = true;
        now.saturating_sub(self.last_work) >= self.limit()
    }

    /// Like [`Self::should_sleep`] while a disk operation is in flight. The reactor spins for longer, because waking a
    /// halted CPU can take as long as the operation. This gap says nothing about hosts, and is not averaged.
    pub fn should_sleep_for_disk(&mut self, now: Nanos) -> bool {
        self.idle = false;
        now.saturating_sub(self.last_work) >= self.policy.spin_max_ns * DISK_SPIN
    }

    /// Returns whether to sleep because of the last write to a disk.
    #[must_use]
    pub fn should_sleep_after_write(&self, now: Nanos, written_at: Nanos) -> bool {
        now.saturating_sub(written_at) < self.policy.pause_after_write_ns
    }

    fn limit(&self) -> Nanos {
        if self.gap_ns > self.policy.spin_max_ns {
            return self.policy.spin_min_ns;
        }
        (self.gap_ns * GAPS).clamp(self.policy.spin_min_ns, self.policy.spin_max_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const US: Nanos = 1_000;

    /// The spin limit after many work items that are `gap` apart.
    fn settled(gap: Nanos, times: u32) -> Nanos {
        let mut idle = Idle::new(Policy::POLL, 0);
        let mut now = 0;
        for _ in 0..times {
            idle.should_sleep(now);
            now += gap;
            idle.worked(now);
        }
        idle.limit()
    }

    #[test]
    fn a_busy_core_does_not_sleep_between_requests() {
        for gap in [US, 20 * US, 60 * US, 150 * US] {
            assert!(settled(gap, 100) > gap, "{gap}");
        }
    }

    #[test]
    fn a_core_with_rare_requests_sleeps_soon() {
        for gap in [300 * US, 5_000 * US, 1_000_000 * US] {
            assert_eq!(settled(gap, 100), Policy::POLL.spin_min_ns, "{gap}");
        }
    }

    #[test]
    fn one_long_pause_is_forgotten_soon() {
        let mut idle = Idle::new(Policy::POLL, 0);
        let mut now = 0;
        let mut work = |gap: Nanos| {
            idle.should_sleep(now);
            now += gap;
            idle.worked(now);
            idle.limit()
        };
        for _ in 0..100 {
            work(30 * US);
        }
        work(1_000_000 * US);
        let needed = (0..).find(|_| work(30 * US) > 30 * US).unwrap_or(u32::MAX);
        assert!(needed <= 16, "{needed} requests until the core spins again");
    }

    #[test]
    fn a_slow_disk_does_not_stop_the_spin_for_a_fast_host() {
        let mut idle = Idle::new(Policy::POLL, 0);
        let mut now = 0;
        for _ in 0..100 {
            assert!(!idle.should_sleep_for_disk(now + 300 * US) && idle.should_sleep_for_disk(now + 900 * US));
            idle.worked(now + 970 * US);
            now += 1000 * US;
            idle.should_sleep(now);
            idle.worked(now);
        }
        assert!(idle.limit() > 30 * US);
    }

    #[test]
    fn only_a_core_that_shares_its_cpu_stops_spinning_for_writes() {
        let sleeps = |policy| [US, 5000 * US].map(|now| Idle::new(policy, 0).should_sleep_after_write(now, 0));
        assert_eq!([sleeps(Policy::POLL), sleeps(Policy::SHARED)], [[false, false], [true, false]]);
    }

    #[test]
    fn a_core_that_must_not_spin_sleeps_at_once() {
        let mut idle = Idle::new(Policy::SLEEP, 7);
        assert!(idle.should_sleep(7));
    }
}
