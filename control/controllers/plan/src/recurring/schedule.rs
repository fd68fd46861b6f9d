//! Cron schedules: when a recurring job is due in its time zone.
//!
//! *Daylight saving time.* A job at a fixed time of day runs once per day, even if that time occurs twice or is
//! skipped. A job with an interval runs by elapsed time.

use std::str::FromStr;

use croner::Cron;
use croner::errors::CronError;
use croner::parser::{CronParser, Seconds, Year};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, Zoned};

/// Maximum tolerated clock skew between managers. A timestamp further in the future came from a wrong clock and is
/// ignored.
const CLOCK_SKEW_MAX: SignedDuration = SignedDuration::from_mins(10);

/// Why a schedule is rejected. The message names the field, the value and what is allowed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    /// The time zone is unknown.
    #[error("timeZone: unknown time zone {0:?}; use a name such as UTC or Europe/Vienna")]
    TimeZone(String),
    /// The cron expression is malformed or never occurs.
    #[error(
        "schedule: {schedule:?} is invalid ({why}); use five fields (minute, hour, day of the \
         month, month, day of the week), such as \"0 3 * * *\", or six with the second first"
    )]
    Expression {
        /// The rejected expression.
        schedule: String,
        /// The parser's explanation.
        why: String,
    },
}

/// A valid schedule.
#[derive(Clone, Debug)]
pub struct Schedule {
    cron: Cron,
    zone: TimeZone,
}

impl Schedule {
    /// Parses the schedule and time zone of a RecurringJob.
    ///
    /// # Errors
    /// Fails if the schedule or the time zone is invalid.
    pub fn parse(schedule: &str, time_zone: &str) -> Result<Self, ScheduleError> {
        let zone = TimeZone::get(time_zone).map_err(|_| ScheduleError::TimeZone(time_zone.to_owned()))?;
        let refuse = |why: CronError| ScheduleError::Expression {
            schedule: schedule.to_owned(),
            why: why.to_string().trim_end_matches('.').to_owned(),
        };
        let parser = CronParser::builder().seconds(Seconds::Optional).year(Year::Disallowed).build();
        let parsed = Self { cron: parser.parse(schedule).map_err(refuse)?, zone };
        // Reject schedules that never occur, such as February 30.
        parsed.cron.find_next_occurrence(&parsed.zoned(Timestamp::UNIX_EPOCH), false).map_err(refuse)?;
        Ok(parsed)
    }

    fn zoned(&self, time: Timestamp) -> Zoned {
        time.to_zoned(self.zone.clone())
    }

    /// The first occurrence after `time`.
    pub fn next_after(&self, time: Timestamp) -> Option<Timestamp> {
        let next = self.cron.find_next_occurrence(&self.zoned(time), false).ok()?;
        Some(next.timestamp()).filter(|next| *next > time)
    }

    /// The last occurrence at or before `time`.
    pub fn last_until(&self, time: Timestamp) -> Option<Timestamp> {
        let last = self.cron.find_previous_occurrence(&self.zoned(time), true).ok()?;
        Some(last.timestamp()).filter(|last| *last <= time)
    }
}

/// Validates a schedule and a time zone.
///
/// # Errors
/// Fails if the schedule or the time zone is invalid.
pub fn validate(schedule: &str, time_zone: &str) -> Result<(), ScheduleError> {
    Schedule::parse(schedule, time_zone).map(drop)
}

/// What is due according to a schedule at a given time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    /// Nothing.
    Nothing,
    /// A run that was due at this time. Earlier missed runs are not caught up.
    Run(Timestamp),
    /// The latest run has missed its deadline and is skipped.
    Missed(Timestamp),
}

/// Returns `processed_until`, or `now` if it is implausibly far in the future, so that a clock that was far ahead cannot
/// stall a job.
pub fn clamp_to_clock(processed_until: Timestamp, now: Timestamp) -> Timestamp {
    let latest = now.checked_add(CLOCK_SKEW_MAX).unwrap_or(Timestamp::MAX);
    if processed_until > latest { now } else { processed_until }
}

/// Returns what is due now, given that all occurrences up to `processed_until` were handled. The caller advances
/// `processed_until` to the returned time.
pub fn due(schedule: &Schedule, processed_until: Timestamp, deadline: SignedDuration, now: Timestamp) -> Due {
    match schedule.last_until(now).filter(|last| *last > clamp_to_clock(processed_until, now)) {
        None => Due::Nothing,
        Some(last) if now.duration_since(last) <= deadline => Due::Run(last),
        Some(last) => Due::Missed(last),
    }
}

impl FromStr for Schedule {
    type Err = ScheduleError;

    /// Parses a schedule in UTC.
    fn from_str(text: &str) -> Result<Self, ScheduleError> {
        Self::parse(text, "UTC")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use proptest::prelude::*;

    const SCHEDULES: [&str; 6] =
        ["* * * * *", "*/7 * * * *", "*/30 * * * * *", "0 * * * *", "30 2 * * *", "15 1 1 * *"];

    fn time(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    #[test]
    fn an_invalid_schedule_is_rejected_with_field_value_and_rule() {
        for (schedule, zone, said) in [
            ("60 * * * *", "UTC", "schedule: \"60 * * * *\""),
            ("0 0 30 2 *", "UTC", "is invalid"),
            ("0 0 1 1 * * 2030", "UTC", "five fields"),
            ("soon", "UTC", "five fields"),
            ("0 3 * * *", "Europe/Atlantis", "timeZone: unknown time zone \"Europe/Atlantis\""),
        ] {
            let error = validate(schedule, zone).unwrap_err().to_string();
            assert!(error.contains(said), "{error}");
        }
        for good in ["0 3 * * *", "*/10 * * * * *", "@daily", "@hourly", "0 0 29 2 *", "0 22 * * MON-FRI"] {
            validate(good, "Europe/Vienna").unwrap_or_else(|error| panic!("{error}"));
        }
    }

    #[test]
    fn a_daily_job_runs_once_on_days_whose_clock_is_changed() {
        let job = Schedule::parse("30 2 * * *", "Europe/Vienna").unwrap();
        // 02:30 does not exist on 2026-03-29, and exists twice on 2026-10-25.
        for (from, to) in
            [("2026-03-28T12:00:00Z", "2026-03-30T12:00:00Z"), ("2026-10-24T12:00:00Z", "2026-10-26T12:00:00Z")]
        {
            let mut at = time(from);
            let mut runs = 0;
            while let Some(next) = job.next_after(at).filter(|next| *next <= time(to)) {
                at = next;
                runs += 1;
            }
            assert_eq!(runs, 2, "{from}");
        }
    }

    #[test]
    fn of_missed_runs_the_latest_is_made_up_for_within_the_deadline() {
        let hourly: Schedule = "0 * * * *".parse().unwrap();
        let handled = time("2026-01-01T00:00:00Z");
        let deadline = SignedDuration::from_mins(10);
        let now = |text: &str| due(&hourly, handled, deadline, time(text));
        assert_eq!(now("2026-01-01T00:59:59Z"), Due::Nothing);
        assert_eq!(now("2026-01-01T01:00:00Z"), Due::Run(time("2026-01-01T01:00:00Z")));
        assert_eq!(now("2026-01-01T09:10:00Z"), Due::Run(time("2026-01-01T09:00:00Z")));
        assert_eq!(now("2026-01-01T09:10:01Z"), Due::Missed(time("2026-01-01T09:00:00Z")));
    }

    /// An event in the simulation of a schedule.
    #[derive(Clone, Copy, Debug)]
    enum Event {
        /// Time passes, and a manager reconciles.
        Pass(i64),
        /// Time passes without a reconcile.
        Away(i64),
        /// Another manager takes over, whose clock differs by this amount.
        Skew(i64),
    }

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![
            8 => (1..200_i64).prop_map(Event::Pass),
            1 => (1..20_000_i64).prop_map(Event::Away),
            2 => (-290..290_i64).prop_map(Event::Skew),
        ]
    }

    proptest! {
        /// Managers with up to ten minutes of clock skew and occasional outages start each run at most once, in order
        /// and within its deadline, and skip none while a manager is running.
        #[test]
        fn each_run_begins_once(
            events in prop::collection::vec(event(), 1..120),
            schedule in prop::sample::select(SCHEDULES.to_vec()),
            zone in prop::sample::select(vec!["UTC", "Europe/Vienna", "Australia/Lord_Howe"]),
            start in 0..700_i64,
        ) {
            let schedule = Schedule::parse(schedule, zone).unwrap();
            let deadline = SignedDuration::from_secs(400);
            let mut true_time = Timestamp::from_second(1_770_000_000 + start * 86_400 / 2).unwrap();
            let mut handled = true_time;
            let mut skew = 0_i64;
            let mut begun = BTreeSet::new();
            for event in events {
                let steps = match event {
                    Event::Pass(seconds) => seconds,
                    Event::Away(seconds) => {
                        true_time += SignedDuration::from_secs(seconds);
                        continue;
                    }
                    Event::Skew(seconds) => { skew = seconds; 1 }
                };
                for _ in 0..steps {
                    true_time += SignedDuration::from_secs(1);
                    let now = true_time + SignedDuration::from_secs(skew);
                    let found = due(&schedule, handled, deadline, now);
                    let before = handled;
                    match found {
                        Due::Nothing => {
                            let next = schedule.next_after(handled.max(now)).unwrap();
                            prop_assert!(next > now);
                        }
                        Due::Run(at) => {
                            prop_assert!(at <= now && now.duration_since(at) <= deadline);
                            prop_assert!(begun.insert(at), "{} began twice", at);
                            handled = at;
                        }
                        Due::Missed(at) => {
                            prop_assert!(now.duration_since(at) > deadline);
                            handled = at;
                        }
                    }
                    prop_assert!(handled >= before);
                }
            }
        }

        /// Forward and backward searches find the same occurrences across daylight saving transitions.
        #[test]
        fn forward_and_backward_searches_agree(
            schedule in prop::sample::select(SCHEDULES.to_vec()),
            zone in prop::sample::select(vec!["UTC", "Europe/Vienna", "Australia/Lord_Howe", "America/New_York"]),
            second in 1_735_700_000..1_800_000_000_i64,
        ) {
            let schedule = Schedule::parse(schedule, zone).unwrap();
            let now = Timestamp::from_second(second).unwrap();
            let next = schedule.next_after(now).unwrap();
            prop_assert_eq!(schedule.last_until(next), Some(next));
            let before = schedule.last_until(next - SignedDuration::from_secs(1)).unwrap();
            prop_assert!(before <= now, "{} lies between {} and {}", before, now, next);
        }

        /// A job resumes soon after a clock is corrected, however far ahead it was.
        #[test]
        fn a_clock_that_was_wrong_stops_no_job(ahead in 0..100_000_000_i64) {
            let every_minute: Schedule = "* * * * *".parse().unwrap();
            let now = time("2026-01-01T00:00:30Z");
            let handled = now + SignedDuration::from_secs(ahead);
            let later = now + CLOCK_SKEW_MAX + SignedDuration::from_mins(1);
            let mut at = now;
            let mut mark = handled;
            let mut runs = 0;
            while at <= later {
                mark = clamp_to_clock(mark, at);
                if let Due::Run(run) = due(&every_minute, mark, SignedDuration::from_mins(5), at) {
                    mark = run;
                    runs += 1;
                }
                at += SignedDuration::from_secs(1);
            }
            prop_assert!(runs >= 1);
        }
    }
}
