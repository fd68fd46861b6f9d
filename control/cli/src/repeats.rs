//! Rate limit for repeated log messages.
//!
//! Two messages are the same if their call site, their fields and the fields of their spans are, so the messages about one
//! object never hide those about another. A message is written [`BURST`] times. Further repetitions are counted, and are
//! summarized after 1, 2, 4 and more minutes, but at least hourly. A message that stops for a minute is summarized and forgotten.
//!
//! *Invariants.* Audit records and the levels `debug` and `trace` are never suppressed. At most [`MESSAGES_MAX`] messages are
//! tracked, and all others are written.
//!
//! *Failures.* Counts that have not been summarized are lost when the process exits.

use std::collections::HashMap;
use std::fmt::Write;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

/// Number of times that a message is written before it is suppressed.
const BURST: u64 = 10;
const MESSAGES_MAX: usize = 4096;
/// Number of characters of a message that its summary repeats.
const TEXT_CHARS_MAX: usize = 400;
/// The log target of summaries.
const SUMMARY: &str = "repeated";

/// Returns the layer, and starts the task that writes its summaries.
pub fn start() -> RepeatLimit {
    let limit = RepeatLimit::default();
    let shared = limit.clone();
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(Duration::from_secs(60)).await;
            shared.end_minute();
        }
    });
    limit
}

/// A layer that suppresses repeated messages.
#[derive(Clone, Default)]
pub struct RepeatLimit {
    /// The recent messages, by their hash.
    messages: Arc<Mutex<HashMap<u64, Message>>>,
    hasher: RandomState,
}

#[derive(Default)]
struct Message {
    occurrences: u64,
    /// Whether it has occurred in the current minute.
    is_active: bool,
    /// Number of repetitions that no summary has reported yet.
    suppressed: u64,
    /// Minutes since it was first suppressed.
    minutes: u64,
    /// Its level and text, once it has been suppressed.
    sample: Option<(Level, String)>,
}

/// The fields of a span or an event, as text.
#[derive(Default)]
struct Fields(String);

impl tracing::field::Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        // Writing to a string fails only if the value cannot be formatted.
        let _ = match field.name() {
            "message" => write!(self.0, " {value:?}"),
            name => write!(self.0, " {name}={value:?}"),
        };
    }
}

impl RepeatLimit {
    fn lock(&self) -> MutexGuard<'_, HashMap<u64, Message>> {
        self.messages.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a message, and returns whether it is written.
    fn admit(&self, hash: u64, level: Level, text: &str) -> bool {
        let mut messages = self.lock();
        if messages.len() >= MESSAGES_MAX && !messages.contains_key(&hash) {
            return true;
        }
        let message = messages.entry(hash).or_default();
        message.occurrences += 1;
        message.is_active = true;
        if message.occurrences <= BURST {
            return true;
        }
        message.suppressed += 1;
        // A URL that was cut off might no longer be recognized, so the text is redacted first.
        message
            .sample
            .get_or_insert_with(|| (level, addax_api::redact::text(text).chars().take(TEXT_CHARS_MAX).collect()));
        false
    }

    /// Writes the summaries that are due, and forgets the messages that have stopped.
    fn end_minute(&self) {
        let mut due = Vec::new();
        self.lock().retain(|_, message| {
            let is_active = std::mem::take(&mut message.is_active);
            if let Some(sample) = &message.sample {
                message.minutes += 1;
                let is_due = !is_active || message.minutes.is_power_of_two() || message.minutes.is_multiple_of(60);
                if is_due && message.suppressed > 0 {
                    due.push((sample.clone(), std::mem::take(&mut message.suppressed)));
                }
            }
            is_active
        });
        for ((level, text), count) in due {
            match level {
                Level::ERROR => tracing::error!(target: SUMMARY, "{count} more times: {text}"),
                Level::WARN => tracing::warn!(target: SUMMARY, "{count} more times: {text}"),
                _ => tracing::info!(target: SUMMARY, "{count} more times: {text}"),
            }
        }
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for RepeatLimit {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        let mut fields = Fields::default();
        attributes.record(&mut fields);
        span.extensions_mut().insert(fields);
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        if let Some(fields) = span.extensions_mut().get_mut::<Fields>() {
            values.record(fields);
        }
    }

    fn event_enabled(&self, event: &Event<'_>, context: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        if *metadata.level() > Level::INFO || ["audit", SUMMARY].contains(&metadata.target()) {
            return true;
        }
        let mut fields = Fields(format!("{}:", metadata.target()));
        event.record(&mut fields);
        for span in context.event_scope(event).into_iter().flatten() {
            if let Some(Fields(text)) = span.extensions().get::<Fields>() {
                fields.0.push_str(text);
            }
        }
        self.admit(self.hasher.hash_one((metadata.callsite(), &fields.0)), *metadata.level(), &fields.0)
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::prelude::*;

    use super::*;

    /// Returns the lines that `scenario` logs.
    fn lines(scenario: impl FnOnce(&RepeatLimit)) -> Vec<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let log = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(Arc::new(file.reopen().unwrap()));
        let limit = RepeatLimit::default();
        let subscriber = tracing_subscriber::registry().with(log).with(limit.clone());
        tracing::subscriber::with_default(subscriber, || scenario(&limit));
        std::fs::read_to_string(file.path()).unwrap().lines().map(str::to_owned).collect()
    }

    #[test]
    fn a_day_of_repetitions_takes_few_lines_that_account_for_all_of_them() {
        let fail = || tracing::warn!(volume = "a", "cannot attach");
        let lines = lines(|limit| {
            for _ in 0..24 * 60 + 5 {
                (0..3).for_each(|_| fail());
                limit.end_minute();
            }
            limit.end_minute();
            assert!(limit.lock().is_empty());
            fail();
        });
        let count = |line: &String| match line.split_once(" more times: ") {
            Some((start, _)) => start.rsplit(' ').next().unwrap().parse().unwrap(),
            None => 1,
        };
        assert_eq!(lines.iter().map(count).sum::<u64>(), (24 * 60 + 5) * 3 + 1);
        assert!(lines.len() < 50 && !lines.last().unwrap().contains("more times"), "{lines:#?}");
        assert!(lines.iter().all(|line| line.contains("WARN") && line.contains("cannot attach volume=\"a\"")));
    }

    #[test]
    fn other_objects_and_audit_records_are_not_suppressed() {
        let lines = lines(|_| {
            for name in ["a"; 30].into_iter().chain(["b"]) {
                tracing::warn!(name, "in a field");
                tracing::info_span!("reconcile", name).in_scope(|| tracing::warn!("in a span"));
                tracing::info!(target: "audit", "login");
            }
        });
        let count = |text: &str| lines.iter().filter(|line| line.contains(text)).count() as u64;
        assert_eq!(["in a field", "in a span", "login"].map(count), [BURST + 1, BURST + 1, 31]);
    }

    #[test]
    fn distinct_messages_are_all_written_and_take_bounded_memory() {
        let limit = RepeatLimit::default();
        assert!((0..2 * MESSAGES_MAX as u64).all(|hash| limit.admit(hash, Level::WARN, "text")));
        assert_eq!(limit.lock().len(), MESSAGES_MAX);
    }
}
