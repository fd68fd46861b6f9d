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

use jiff::Timestamp;

use crate::model::action::Severity;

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
pub struct Words {
    /// `metadata.uid` of the object.
    pub uid: String,
    /// Whether the event is a warning.
    pub warning: bool,
    /// The cause, in one word.
    pub reason: String,
    /// The message.
    pub message: String,
}

impl Words {
    /// Creates the key of an event about an object.
    pub fn new(uid: &str, severity: Severity, reason: &str, message: &str) -> Self {
        let warning = severity == Severity::Warning;
        Self { uid: uid.to_owned(), warning, reason: reason.to_owned(), message: message.to_owned() }
    }
}

/// What to do with an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Telling {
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
pub struct Teller {
    series: BTreeMap<Words, Series>,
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

impl Teller {
    /// Decides how to record an event that occurs now. `name` is the name that a new Event would get.
    pub fn tell(&mut self, words: &Words, name: &str, now: Timestamp) -> Telling {
        self.forget(now);
        if let Some(series) = self.series.get_mut(words) {
            series.count = series.count.saturating_add(1);
            series.last = now;
            if seconds(series.written, now) < COUNT_SECONDS {
                return Telling::Silent;
            }
            series.written = now;
            return Telling::Again { name: series.name.clone(), count: series.count };
        }
        let budget = self.budgets.entry(words.uid.clone()).or_insert(Budget { left: BURST, since: now, dropped: 0 });
        budget.refill(now);
        if budget.left == 0 {
            budget.dropped = budget.dropped.saturating_add(1);
            return Telling::Silent;
        }
        budget.left -= 1;
        let dropped = std::mem::take(&mut budget.dropped);
        self.series.insert(words.clone(), Series { name: name.to_owned(), count: 1, last: now, written: now });
        Telling::New { dropped }
    }

    /// Forgets a series whose Event was deleted or could not be written, so the next occurrence creates a new Event.
    pub fn lost(&mut self, words: &Words) {
        self.series.remove(words);
    }

    fn forget(&mut self, now: Timestamp) {
        self.series.retain(|_, series| seconds(series.last, now) <= SERIES_SECONDS);
        if self.series.len() >= SERIES_MAX
            && let Some(oldest) =
                self.series.iter().min_by_key(|(_, series)| series.last).map(|(words, _)| words.clone())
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
    use crate::testing::builders::at;
    use proptest::prelude::*;

    fn words(uid: &str, message: &str) -> Words {
        Words::new(uid, Severity::Warning, "Degraded", message)
    }

    #[test]
    fn what_happens_again_is_counted_and_told_anew_after_a_silence() {
        let mut teller = Teller::default();
        let again = words("v", "2 of 3");
        assert_eq!(teller.tell(&again, "a", at(0)), Telling::New { dropped: 0 });
        assert_eq!(teller.tell(&again, "b", at(1)), Telling::Silent);
        assert_eq!(teller.tell(&again, "c", at(11)), Telling::Again { name: "a".to_owned(), count: 3 });
        assert_eq!(teller.tell(&again, "d", at(12 + SERIES_SECONDS)), Telling::New { dropped: 0 });
        teller.lost(&again);
        assert_eq!(teller.tell(&again, "e", at(13 + SERIES_SECONDS)), Telling::New { dropped: 0 });
    }

    proptest! {
        /// An object never exceeds its rate limit or suppresses the events of others, and memory use is bounded.
        #[test]
        fn nobody_floods_the_rest(steps in prop::collection::vec((0..3_i64, 0..400_u32), 1..600)) {
            let mut teller = Teller::default();
            let (mut second, mut written) = (0, 0);
            for (pause, message) in steps {
                second += pause;
                let telling = teller.tell(&words("noisy", &message.to_string()), "n", at(second));
                written += i64::from(matches!(telling, Telling::New { .. }));
                prop_assert!(written <= i64::from(BURST) + second / REFILL_SECONDS + 1, "{} in {} s", written, second);
                prop_assert!(teller.series.len() <= SERIES_MAX);
            }
            prop_assert_eq!(teller.tell(&words("quiet", "x"), "n", at(second)), Telling::New { dropped: 0 });
        }
    }
}
