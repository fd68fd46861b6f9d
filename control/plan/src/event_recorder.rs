//! How often people are told of something: what happens again is counted, not told again, and no object can flood the
//! rest.
//!
//! *Rules.* 1. The same words about the same object, within [`SERIES_SECONDS`] of the last time, are one series: its
//! count is written, at most every [`COUNT_SECONDS`]. 2. An object may tell of [`BURST`] different things at once, and
//! of one more every [`REFILL_SECONDS`]; what is beyond is dropped, and the next thing that is told says how much that
//! was. 3. No more than [`SERIES_MAX`] series are remembered: the one that was silent for the longest goes first.
//!
//! *When things fail.* What is remembered is lost with the manager: then a series begins anew. Nothing rests on it.

use std::collections::BTreeMap;

use jiff::Timestamp;

use crate::model::action::Severity;

/// Silence after which the same words begin a new series, in seconds.
pub const SERIES_SECONDS: i64 = 360;
/// Least time between two counts that are written, in seconds.
pub const COUNT_SECONDS: i64 = 10;
/// Different things that an object may tell of at once.
pub const BURST: u32 = 20;
/// Time after which it may tell of one more, in seconds.
pub const REFILL_SECONDS: i64 = 30;
/// Series that are remembered.
pub const SERIES_MAX: usize = 2048;

/// Something to be told.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Words {
    /// `metadata.uid` of the object.
    pub uid: String,
    /// Whether somebody should worry.
    pub warning: bool,
    /// The cause, in one word.
    pub reason: String,
    /// The sentence.
    pub message: String,
}

impl Words {
    /// What an event about an object says.
    pub fn new(uid: &str, severity: Severity, reason: &str, message: &str) -> Self {
        let warning = severity == Severity::Warning;
        Self { uid: uid.to_owned(), warning, reason: reason.to_owned(), message: message.to_owned() }
    }
}

/// What to do about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Telling {
    /// Tell of it under the name that was offered. So many other things about the object were dropped before.
    New {
        /// How many.
        dropped: u32,
    },
    /// It was told under that name: write how often it has happened.
    Again {
        /// The name.
        name: String,
        /// How often, the first time included.
        count: u32,
    },
    /// Nothing.
    Silent,
}

/// What was told of lately.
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
    /// Decides about something that has happened now; `name` is what it would be told under.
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

    /// What was told is gone, or could not be: the same words are told anew.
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

/// From one time to another, in seconds; a clock that has gone back makes it long, so that nobody is silenced by it.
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
        /// Whatever happens, an object writes no more than it may, others are not silenced by it, and what is
        /// remembered is bounded.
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
