//! Relates wall-clock timestamps, which objects and plans use, to the monotonic clock.

use jiff::{SignedDuration, Timestamp};
use tokio::time::Instant;

/// Maximum duration of one sleep, because the system clock may be changed meanwhile.
const LONGEST_SLEEP_MS: u64 = 60_000;

/// Smallest difference between the two clocks that counts as a step. They cannot be read at the same moment.
const SMALLEST_STEP: SignedDuration = SignedDuration::from_millis(100);

/// Detects steps of the wall clock, such as a correction by NTP.
#[derive(Debug, Default)]
pub(crate) struct Steps {
    /// The readings of both clocks at the latest step, or the first ones.
    reference: Option<(Timestamp, std::time::Instant)>,
    /// Number of steps so far.
    pub(crate) count: u64,
}

impl Steps {
    /// Takes a reading of both clocks. Returns the size of the step since the last one, if there was a step.
    pub(crate) fn observe(&mut self, wall: Timestamp, monotonic: std::time::Instant) -> Option<SignedDuration> {
        let (then, since) = *self.reference.get_or_insert((wall, monotonic));
        let elapsed = SignedDuration::try_from(monotonic.duration_since(since)).ok()?;
        let step = wall.duration_since(then).saturating_sub(elapsed);
        if step.abs() < SMALLEST_STEP {
            return None;
        }
        self.reference = Some((wall, monotonic));
        self.count += 1;
        Some(step)
    }
}

/// Converts a timestamp to an instant. A past time maps to now, and a distant one is capped so that it is checked
/// again.
pub(crate) fn instant(at: Timestamp) -> Instant {
    let left = u64::try_from(at.duration_since(Timestamp::now()).as_millis()).unwrap_or(0);
    // Add a millisecond, because a timer that fires slightly early would find nothing due.
    let wait = if left == 0 { 0 } else { (left + 1).min(LONGEST_SLEEP_MS) };
    Instant::now() + std::time::Duration::from_millis(wait)
}

/// Sleeps until `at`, or forever if it is `None`.
pub(crate) async fn sleep_until(at: Option<Timestamp>) {
    match at {
        Some(at) => tokio::time::sleep_until(instant(at)).await,
        None => std::future::pending().await,
    }
}
