//! Event deduplication and rate limiting: repeated events are counted, and no object can crowd out the events of
//! others.
//!
//! *Rules.*
//! 1. Identical events about the same object, each within [`SERIES_SECONDS`] of the previous one, form a series. Its
//!    count is written at most every [`COUNT_SECONDS`].
//! 2. An object may emit a burst of [`BURST`] distinct events, and one more every [`REFILL_SECONDS`]. Further events
//!    are dropped, and the next emitted event reports how many.
//! 3. At most [`SERIES_MAX`] series are tracked. The least recently seen one is evicted first.
//!
//! *Failures.* The state is lost when the manager restarts, and series then start over. Correctness does not depend on
//! it.

use std::collections::BTreeMap;

use addax_api::event::Severity;
use jiff::Timestamp;

/// Idle time in seconds after which an identical event starts a new series.
pub const SERIES_SECONDS: i64 = 360;
/// Minimum interval in seconds between two writes of a series' count.
pub const COUNT_SECONDS: i64 = 10;
/// Maximum burst of distinct events per object.
pub const BURST: u32 = 20;
/// Interval in seconds at which an object may emit one more event.
pub const REFILL_SECONDS: i64 = 30;
/// Maximum number of tracked series.
pub const SERIES_MAX: usize = 2048;

/// The contents of an event, by which duplicates are recognized.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EventKey {
    /// `metadata.uid` of the object.
    pub uid: String,
    /// Whether the event is a warning.
    pub warning: bool,
    /// The cause, in one word.
    pub reason: String,
    /// The message.
    pub message: String,
}

impl EventKey {
    /// Creates the key of an event about an object.
    pub fn new(uid: &str, severity: Severity, reason: &str, message: &str) -> Self {
        let warning = severity == Severity::Warning;
        Self { uid: uid.to_owned(), warning, reason: reason.to_owned(), message: message.to_owned() }
    }
}

/// What to do with an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventDecision {
    /// Create an Event with the proposed name.
    New {
        /// Number of earlier events about the object that were dropped.
        dropped: u32,
    },
    /// Update the count of an existing Event.
    Again {
        /// Name of the Event.
        name: String,
        /// Number of occurrences, including the first.
        count: u32,
    },
    /// Write nothing.
    Silent,
}

/// Tracks recent events to deduplicate and rate-limit them.
#[derive(Debug, Default)]
pub struct EventRecorder {
    series: BTreeMap<EventKey, Series>,
    budgets: BTreeMap<String, Budget>,
}

#[derive(Debug)]
struct Series {
    name: String,
    count: u32,
    last: Timestamp,
    written: Timestamp,
}

#[derive(Debug)]
struct Budget {
    left: u32,
    since: Timestamp,
    dropped: u32,
}

impl EventRecorder {
    /// Decides how to record an event that occurs now. `name` is the name that a new Event would get.
    pub fn record(&mut self, event: &EventKey, name: &str, now: Timestamp) -> EventDecision {
        self.forget(now);
        if let Some(series) = self.series.get_mut(event) {
            series.count = series.count.saturating_add(1);
            series.last = now;
            if seconds(series.written, now) < COUNT_SECONDS {
                return EventDecision::Silent;
            }
            series.written = now;
            return EventDecision::Again { name: series.name.clone(), count: series.count };
        }
        let budget = self.budgets.entry(event.uid.clone()).or_insert(Budget { left: BURST, since: now, dropped: 0 });
        budget.refill(now);
        if budget.left == 0 {
            budget.dropped = budget.dropped.saturating_add(1);
            return EventDecision::Silent;
        }
        budget.left -= 1;
        let dropped = std::mem::take(&mut budget.dropped);
        self.series.insert(event.clone(), Series { name: name.to_owned(), count: 1, last: now, written: now });
        EventDecision::New { dropped }
    }

    /// Forgets a series whose Event was deleted or could not be written, so the next occurrence creates a new Event.
    pub fn lost(&mut self, event: &EventKey) {
        self.series.remove(event);
    }

    fn forget(&mut self, now: Timestamp) {
        self.series.retain(|_, series| seconds(series.last, now) <= SERIES_SECONDS);
        if self.series.len() >= SERIES_MAX
            && let Some(oldest) =
                self.series.iter().min_by_key(|(_, series)| series.last).map(|(event, _)| event.clone())
        {
            self.series.remove(&oldest);
        }
        self.budgets.retain(|_, budget| {
            budget.refill(now);
            budget.left < BURST
        });
    }
}

impl Budget {
    fn refill(&mut self, now: Timestamp) {
        let more = seconds(self.since, now) / REFILL_SECONDS;
        if more > 0 {
            self.left = self.left.saturating_add(u32::try_from(more).unwrap_or(u32::MAX)).min(BURST);
            self.since = now;
        }
    }
}

/// Elapsed seconds. If the clock has gone backwards, returns the maximum so that no event is suppressed.
fn seconds(from: Timestamp, to: Timestamp) -> i64 {
    if to < from { i64::MAX } else { to.duration_since(from).as_secs() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(seconds).unwrap()
    }

    fn key(uid: &str, message: &str) -> EventKey {
        EventKey::new(uid, Severity::Warning, "Degraded", message)
    }

    #[test]
    fn repeated_events_are_counted_and_start_a_new_series_when_idle() {
        let mut recorder = EventRecorder::default();
        let again = key("v", "2 of 3");
        assert_eq!(recorder.record(&again, "a", at(0)), EventDecision::New { dropped: 0 });
        assert_eq!(recorder.record(&again, "b", at(1)), EventDecision::Silent);
        assert_eq!(recorder.record(&again, "c", at(11)), EventDecision::Again { name: "a".to_owned(), count: 3 });
        assert_eq!(recorder.record(&again, "d", at(12 + SERIES_SECONDS)), EventDecision::New { dropped: 0 });
        recorder.lost(&again);
        assert_eq!(recorder.record(&again, "e", at(13 + SERIES_SECONDS)), EventDecision::New { dropped: 0 });
    }

    proptest! {
        /// An object never exceeds its rate limit or suppresses the events of others, and memory use is bounded.
        #[test]
        fn no_object_crowds_out_the_others(steps in prop::collection::vec((0..3_i64, 0..400_u32), 1..600)) {
            let mut recorder = EventRecorder::default();
            let mut second = 0;
            let mut written = 0;
            for (pause, message) in steps {
                second += pause;
                let decision = recorder.record(&key("noisy", &message.to_string()), "n", at(second));
                written += i64::from(matches!(decision, EventDecision::New { .. }));
                prop_assert!(written <= i64::from(BURST) + second / REFILL_SECONDS + 1, "{} in {} s", written, second);
                prop_assert!(recorder.series.len() <= SERIES_MAX);
            }
            prop_assert_eq!(recorder.record(&key("quiet", "x"), "n", at(second)), EventDecision::New { dropped: 0 });
        }
    }
}
