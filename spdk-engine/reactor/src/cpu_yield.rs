//! Decides when a busy reactor yields its CPU to other threads.
//!
//! *Why.* A reactor under load never sleeps. On a machine with few CPUs, the control core may share a CPU with it, and
//! an RPC would wait for the end of a kernel time slice. So a busy reactor yields every [`YIELD_INTERVAL_NS`]. If no
//! other thread is runnable, that costs a microsecond.
//!
//! *Invariant.* The thread that gets the CPU may be CPU-bound, and keep it for longer than the yield interval. The
//! reactor then runs for as long as it was descheduled, up to [`YIELD_INTERVAL_MAX_NS`], before it yields again. So
//! yielding alone never costs it more than half of the CPU.

use super::driver::Nanos;

/// Interval between yields while no other thread takes the CPU.
const YIELD_INTERVAL_NS: Nanos = 500_000;
/// Maximum interval between yields, which bounds the wait of an RPC on the control core.
const YIELD_INTERVAL_MAX_NS: Nanos = 5_000_000;

/// Tracks when the next yield is due.
#[derive(Debug)]
pub struct YieldTimer {
    due: Nanos,
}

impl YieldTimer {
    /// Creates the timer for a reactor that starts at `now`.
    #[must_use]
    pub fn new(now: Nanos) -> Self {
        Self { due: now + YIELD_INTERVAL_NS }
    }

    /// Whether a busy reactor should yield now.
    #[must_use]
    pub fn is_due(&self, now: Nanos) -> bool {
        now >= self.due
    }

    /// Records a sleep from `before` to `after`. A long one has left the CPU to other threads, as a yield does.
    pub fn record_sleep(&mut self, before: Nanos, after: Nanos) {
        if after.saturating_sub(before) >= YIELD_INTERVAL_MAX_NS {
            self.due = after + YIELD_INTERVAL_NS;
        }
    }

    /// Records a yield that began at `before` and returned at `after`.
    pub fn record_yield(&mut self, before: Nanos, after: Nanos) {
        self.due = after + after.saturating_sub(before).clamp(YIELD_INTERVAL_NS, YIELD_INTERVAL_MAX_NS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fraction of 100 ms that the reactor runs, if each yield takes `away`.
    fn share(away: Nanos) -> f64 {
        let mut courtesy = YieldTimer::new(0);
        let mut now = 0;
        let mut worked = 0;
        while now < 100_000_000 {
            now += 1_000;
            worked += 1_000;
            if courtesy.is_due(now) {
                courtesy.record_yield(now, now + away);
                now += away;
            }
        }
        worked as f64 / now as f64
    }

    #[test]
    fn uncontended_yields_cost_almost_nothing() {
        assert!(share(1_000) > 0.99);
    }

    #[test]
    fn a_cpu_bound_thread_gets_half() {
        for away in [500_000, 1_000_000, 3_000_000, 5_000_000] {
            let share = share(away);
            assert!((0.49..0.6).contains(&share), "{away} ns away: {share}");
        }
    }

    #[test]
    fn only_a_long_sleep_replaces_a_yield() {
        let mut courtesy = YieldTimer::new(0);
        courtesy.record_sleep(YIELD_INTERVAL_NS, YIELD_INTERVAL_NS + 1_000);
        assert!(courtesy.is_due(YIELD_INTERVAL_NS + 1_000));
        courtesy.record_sleep(1_000_000, 1_000_000_000);
        assert!(!courtesy.is_due(1_000_100_000) && courtesy.is_due(1_000_000_000 + YIELD_INTERVAL_NS));
    }

    #[test]
    fn the_yield_interval_is_bounded_after_a_long_pause() {
        let mut courtesy = YieldTimer::new(0);
        courtesy.record_yield(10, 90_000_000_000);
        assert!(courtesy.is_due(90_000_000_000 + YIELD_INTERVAL_MAX_NS));
    }
}
