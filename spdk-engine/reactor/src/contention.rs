//! Detects that other tasks want a reactor's CPU, in which case the reactor sleeps instead of spinning.
//!
//! The signal is the time for which the thread was runnable but had to wait, from the kernel's scheduler statistics.
//! Unlike the duration of a yield, it also covers tasks in other control groups. Without these statistics, the CPU
//! never counts as contended.
//!
//! A sleeping reactor cannot judge contention: it preempts CPU-bound tasks, and its own wake-ups count as waits. It
//! therefore spins again for one window after a pause, which doubles as long as the contention lasts.

use std::fs::File;
use std::os::unix::fs::FileExt;

use super::driver::{NANOS_PER_MS, Nanos};

/// Minimum duration of a measurement.
const WINDOW_NS: Nanos = 4 * NANOS_PER_MS;
/// A window is contended if the thread waited for more than its duration divided by this.
const WAIT_DIVISOR: u64 = 5;
/// Limits a pause to 64 windows.
const DOUBLINGS_MAX: u32 = 6;

/// The scheduler statistics of the thread that opened them.
pub(super) struct WaitTime(Option<File>);

impl WaitTime {
    pub(super) fn open() -> Self {
        Self(File::open("/proc/thread-self/schedstat").ok())
    }

    /// Returns the total time that the thread has spent waiting for a CPU.
    pub(super) fn read(&self) -> Option<Nanos> {
        let mut text = [0; 64];
        let len = self.0.as_ref()?.read_at(&mut text, 0).ok()?;
        str::from_utf8(&text[..len]).ok()?.split(' ').nth(1)?.parse().ok()
    }
}

/// Decides from samples of the wait time whether the CPU is contended.
#[derive(Debug, Default)]
pub(super) struct Contention {
    /// The time and the wait time at the start of the current window, or `None` during a pause.
    window: Option<(Nanos, Nanos)>,
    /// The end of the window or of the pause.
    until: Nanos,
    doublings: u32,
}

impl Contention {
    /// Returns whether spinning is paused, and calls `wait_time` if a sample is due.
    pub(super) fn check(&mut self, now: Nanos, wait_time: impl FnOnce() -> Option<Nanos>) -> bool {
        if now >= self.until {
            let waited = wait_time().unwrap_or(0);
            self.until = now + WINDOW_NS;
            match self.window.replace((now, waited)) {
                Some((start, before)) if waited.saturating_sub(before) > (now - start) / WAIT_DIVISOR => {
                    self.window = None;
                    self.until = now + (WINDOW_NS << self.doublings);
                    self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
                }
                Some(_) => self.doublings = self.doublings.saturating_sub(1),
                None => {}
            }
        }
        self.window.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the milliseconds out of 10 s in which spinning is paused. `waits` gives the percentage spent waiting
    /// from the time in milliseconds and from whether spinning is paused.
    fn paused_ms(waits: impl Fn(u64, bool) -> u64) -> usize {
        let mut contention = Contention::default();
        let mut waited = 0;
        let is_paused = |ms: &u64| {
            let is_paused = contention.check(ms * NANOS_PER_MS, || Some(waited));
            waited += waits(*ms, is_paused) * NANOS_PER_MS / 100;
            is_paused
        };
        (0..10_000).filter(is_paused).count()
    }

    #[test]
    fn short_waits_and_rare_bursts_cost_little() {
        assert_eq!(paused_ms(|_, _| 5), 0);
        assert!(paused_ms(|ms, _| if ms % 1000 < 3 { 100 } else { 0 }) < 100);
    }

    #[test]
    fn a_cpu_bound_task_stops_almost_all_spinning() {
        assert!(paused_ms(|_, is_paused| if is_paused { 0 } else { 50 }) > 9_800);
    }

    #[test]
    fn slow_wake_ups_do_not_prolong_a_pause() {
        assert!(paused_ms(|ms, is_paused| if ms < 1000 || is_paused { 50 } else { 0 }) < 1_300);
    }
}
