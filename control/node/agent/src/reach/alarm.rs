//! A timer that wakes its thread only at the deadline.
//!
//! Tokio's timer wheel also wakes the thread shortly before a distant deadline, to move the timer to a finer level. That would
//! double the timer wakeups of an idle prober.
//!
//! *Failures.* If the kernel's timer fails, a Tokio timer takes its place.

use std::io;
use std::os::fd::AsFd;

use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::time::Instant;

/// A timer on the monotonic clock.
pub(super) struct Alarm {
    timer: TimerFd,
    /// The same timer. A pipe receiver reads any non-blocking descriptor, and needs no unsafe code, unlike `AsyncFd`.
    expirations: pipe::Receiver,
}

impl Alarm {
    /// Creates a timer in the current runtime.
    pub(super) fn new() -> io::Result<Self> {
        let timer = TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC)?;
        let expirations = pipe::Receiver::from_owned_fd_unchecked(timer.as_fd().try_clone_to_owned()?)?;
        Ok(Self { timer, expirations })
    }

    /// Waits until `deadline`. It is cancel safe, because setting the timer discards an earlier expiration.
    pub(super) async fn sleep_until(&mut self, deadline: Instant) {
        let delay = deadline.saturating_duration_since(Instant::now());
        // A delay of zero would disarm the timer.
        let has_expired = !delay.is_zero()
            && self.timer.set(Expiration::OneShot(delay.into()), TimerSetTimeFlags::empty()).is_ok()
            && self.expirations.read_exact(&mut [0; 8]).await.is_ok();
        if !has_expired {
            tokio::time::sleep_until(deadline).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_wait_ends_and_is_not_shortened_by_a_canceled_one() -> io::Result<()> {
        let mut alarm = Alarm::new()?;
        for millis in [0, 5, 5] {
            let _ = alarm.sleep_until(Instant::now() + Duration::from_millis(1)).now_or_never();
            tokio::time::sleep(Duration::from_millis(3)).await;
            let deadline = Instant::now() + Duration::from_millis(millis);
            alarm.sleep_until(deadline).await;
            assert!(Instant::now() >= deadline);
        }
        Ok(())
    }
}
