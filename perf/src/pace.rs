//! Rate limiter for a worker.
//!
//! *What it is.* Issue times at a fixed interval. A worker that falls behind may catch up by at most `MAX_CATCH_UP_NS`, so
//! that a target stall is not followed by a large burst.

use engine_reactor::driver::{NANOS_PER_MS, Nanos};

/// Maximum backlog that a worker may catch up on.
const MAX_CATCH_UP_NS: Nanos = 50 * NANOS_PER_MS;

/// The rate limiter of one worker; see the module documentation.
#[derive(Debug, Clone, Copy)]
pub struct RateLimiter {
    /// Interval between two I/Os; 0 means no limit.
    interval_ns: Nanos,
    next: Nanos,
}

impl RateLimiter {
    /// Creates the limiter for one of `workers` workers that together issue at most `rate` I/Os per second. `None`
    /// means no limit.
    #[must_use]
    pub fn new(rate: Option<u32>, workers: usize) -> Self {
        let interval_ns = rate.map_or(0, |rate| 1_000_000_000 * workers as u64 / u64::from(rate.max(1)));
        Self { interval_ns, next: 0 }
    }

    /// Takes the permit for one I/O, if one is due at `elapsed`.
    ///
    /// # Errors
    /// Returns the time until the next permit is due.
    pub fn take(&mut self, elapsed: Nanos) -> Result<(), Nanos> {
        if self.interval_ns == 0 {
            return Ok(());
        }
        if elapsed < self.next {
            return Err(self.next - elapsed);
        }
        self.next = self.next.max(elapsed.saturating_sub(MAX_CATCH_UP_NS)) + self.interval_ns;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Nanos = 1_000_000_000;

    fn taken(pace: &mut RateLimiter, from: Nanos, to: Nanos) -> u64 {
        let mut count = 0;
        for at in (from..to).step_by(100_000) {
            while pace.take(at).is_ok() {
                count += 1;
            }
        }
        count
    }

    #[test]
    fn the_rate_is_kept_by_all_workers_together() {
        assert_eq!(taken(&mut RateLimiter::new(Some(1000), 1), 0, SECOND), 1000);
        assert_eq!(taken(&mut RateLimiter::new(Some(1000), 4), 0, SECOND), 250);
        let mut free = RateLimiter::new(None, 1);
        assert!((0..100_000).all(|_| free.take(0).is_ok()));
    }

    #[test]
    fn a_pause_is_not_followed_by_a_burst() {
        let mut pace = RateLimiter::new(Some(1000), 1);
        assert_eq!(taken(&mut pace, 0, SECOND), 1000);
        // After ten idle seconds, the burst is limited to fifty missed I/Os plus the one that is due.
        let burst = (0..).take_while(|_| pace.take(11 * SECOND).is_ok()).count();
        assert_eq!(burst, 51);
        assert_eq!(pace.take(11 * SECOND), Err(1_000_000));
    }
}
