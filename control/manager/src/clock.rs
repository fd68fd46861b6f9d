//! Converts wall-clock timestamps, which objects and plans use, to runtime timers.

use jiff::Timestamp;
use tokio::time::Instant;

/// Maximum duration of one sleep, because the system clock may be changed meanwhile.
const LONGEST_SLEEP_MS: u64 = 60_000;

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
