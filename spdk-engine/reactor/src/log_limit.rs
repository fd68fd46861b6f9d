//! Rate limit for log lines that a host can trigger.
//!
//! *Invariants.* At most [`LINES`] lines are written per [`WINDOW_NS`]. The next line that is written reports how many
//! were suppressed.

use std::cell::Cell;

use crate::driver::{NANOS_PER_MS, Nanos};

/// Lines per window.
pub const LINES: u32 = 20;
/// Length of a window.
pub const WINDOW_NS: Nanos = 10_000 * NANOS_PER_MS;

/// The log rate limiter; see the module documentation.
#[derive(Debug, Default)]
pub struct LogLimit {
    window_end: Cell<Nanos>,
    lines: Cell<u32>,
    left_out: Cell<u64>,
}

impl LogLimit {
    /// If a line may be written now, returns the number of lines suppressed before it.
    pub fn allow(&self, now: Nanos) -> Option<u64> {
        if now >= self.window_end.get() {
            self.window_end.set(now + WINDOW_NS);
            self.lines.set(0);
        }
        if self.lines.get() >= LINES {
            self.left_out.set(self.left_out.get() + 1);
            return None;
        }
        self.lines.set(self.lines.get() + 1);
        Some(self.left_out.take())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounded_per_window() {
        let limit = LogLimit::default();
        let allowed = (0..100).filter(|_| limit.allow(5).is_some()).count();
        assert_eq!(allowed, LINES as usize);
        assert_eq!(limit.allow(5 + WINDOW_NS), Some(100 - u64::from(LINES)));
        assert_eq!(limit.allow(5 + WINDOW_NS), Some(0));
    }
}
