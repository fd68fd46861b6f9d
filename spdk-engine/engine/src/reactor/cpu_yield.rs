//! Decides when a busy reactor yields its CPU to other threads.
//!
//! *Why.* A reactor under load never sleeps. On a machine with few CPUs, the control core may share a CPU with it, and
//! an RPC would wait for the end of a kernel time slice. So a busy reactor yields every [`TURN_NS`]. If no other thread
//! is runnable, that costs a microsecond.
//!
//! *Invariant.* The thread that gets the CPU may be CPU-bound, and keep it for longer than the yield interval. The
//! reactor then runs for as long as it was descheduled, up to [`TURN_MAX_NS`], before it yields again. So yielding
//! alone never costs it more than half of the CPU.

use super::driver::Nanos;

/// Interval between yields while no other thread takes the CPU.
const TURN_NS: Nanos = 500_000;
/// Maximum interval between yields, which bounds the wait of an RPC on the control core.
const TURN_MAX_NS: Nanos = 5_000_000;

/// Tracks when the next yield is due.
#[derive(Debug)]
pub struct Courtesy {
    due: Nanos,
}

impl Courtesy {
    /// Creates the timer for a reactor that starts at `now`.
    #[must_use]
    pub fn new(now: Nanos) -> Self {
        Self { due: now + TURN_NS }
    }

    /// Whether a busy reactor should yield now.
    #[must_use]
    pub fn is_due(&self, now: Nanos) -> bool {
        now >= self.due
    }

    /// Records a yield that began at `before` and returned at `after`.
    pub fn offered(&mut self, before: Nanos, after: Nanos) {
        self.due = after + after.saturating_sub(before).clamp(TURN_NS, TURN_MAX_NS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fraction of 100 ms that the reactor runs, if each yield takes `away`.
    fn share(away: Nanos) -> f64 {
        let mut courtesy = Courtesy::new(0);
        let (mut now, mut worked) = (0, 0);
        while now < 100_000_000 {
            now += 1_000;
            worked += 1_000;
            if courtesy.is_due(now) {
                courtesy.offered(now, now + away);
                now += away;
            }
        }
        worked as f64 / now as f64
    }

    #[test]
    fn offers_that_nobody_takes_cost_next_to_nothing() {
        assert!(share(1_000) > 0.99);
    }

    #[test]
    fn a_job_that_takes_every_offer_gets_half() {
        for away in [500_000, 1_000_000, 3_000_000, 5_000_000] {
            let share = share(away);
            assert!((0.49..0.6).contains(&share), "{away} ns away: {share}");
        }
    }

    #[test]
    fn an_offer_comes_in_time_for_an_rpc_however_long_the_core_was_away() {
        let mut courtesy = Courtesy::new(0);
        courtesy.offered(10, 90_000_000_000);
        assert!(courtesy.is_due(90_000_000_000 + TURN_MAX_NS));
    }
}
