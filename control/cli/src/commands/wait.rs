//! Waiting for operations whose duration depends on the amount of data.
//!
//! *Failures.* A wait ends with an error only if the operation fails or makes no progress for the given time. Errors of
//! the API server are retried within that time, because the operation does not depend on this process.

use std::time::Duration;

use addax_api::{Condition, condition};
use anyhow::{Result, anyhow};
use clap::Args;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use tokio::time::{Instant, sleep, timeout};

use crate::commands::{Object, api, api_error, reason_and_message, with_reason};
use crate::context::Context;
use crate::output;

/// Default time for which an operation may make no progress, in seconds.
pub const STALL_SECONDS: u64 = 600;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Options of a command that waits for a long operation.
#[derive(Debug, Args)]
pub struct WaitArgs {
    /// Request the operation and do not wait for it.
    #[arg(long)]
    pub no_wait: bool,
    /// Maximum time to wait without progress, in seconds. The operation continues after a timeout.
    #[arg(long, default_value_t = STALL_SECONDS, value_parser = clap::value_parser!(u64).range(1..=604800))]
    pub timeout: u64,
}

impl WaitArgs {
    /// Returns the time for which the operation may make no progress, or `None` if the command does not wait.
    pub fn limit(&self) -> Option<Duration> {
        (!self.no_wait).then(|| Duration::from_secs(self.timeout))
    }
}

/// One observation of an operation.
pub enum Step<T> {
    /// The operation has ended with this result.
    Done(T),
    /// The operation continues.
    Running {
        /// Progress in percent.
        percent: u32,
        /// A finer measure of progress, such as a number of bytes.
        count: i64,
        /// The reason for a delay, or an empty string.
        note: String,
    },
}

impl<T> Step<T> {
    /// Returns the observation of an operation that reports no progress.
    pub fn waiting(note: impl Into<String>) -> Self {
        Self::Running { percent: 0, count: 0, note: note.into() }
    }
}

/// Returns a progress bar from 0 to `length`, which is cleared when it is dropped. It is hidden if there is no terminal.
pub fn bar(quiet: bool, text: String, length: u64) -> ProgressBar {
    let bar = if quiet { ProgressBar::hidden() } else { ProgressBar::new(length) };
    if let Ok(style) = ProgressStyle::with_template("{prefix} [{bar:24}] {percent:>3}% {elapsed} {msg}") {
        bar.set_style(style.progress_chars("=> "));
    }
    bar.enable_steady_tick(Duration::from_millis(200));
    bar.with_prefix(output::printable(&text)).with_finish(ProgressFinish::AndClear)
}

/// Polls an object until `observe` returns a result or an error, and shows the progress under the heading `what`.
///
/// # Errors
/// Returns the error of `observe`, or the reason for the delay if there was no progress for `limit`.
pub async fn follow<K: Object, T>(
    cx: &Context,
    name: &str,
    what: &str,
    limit: Duration,
    mut observe: impl FnMut(Option<K>) -> Result<Step<T>>,
) -> Result<T> {
    let objects = api::<K>(&cx.client);
    let mut tracker = Tracker::new(what, limit, cx.quiet);
    loop {
        let step = match timeout(REQUEST_TIMEOUT, objects.get_opt(name)).await {
            Ok(Ok(object)) => observe(object)?,
            Ok(Err(error)) => Step::waiting(format!("cannot read the status: {:#}", api_error(error))),
            Err(_) => Step::waiting("the API server does not respond"),
        };
        match step {
            Step::Done(result) => return Ok(result),
            Step::Running { percent, count, note } => tracker.record(percent, count, &note)?,
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Shows the progress of an operation, and detects a stall.
struct Tracker<'a> {
    what: &'a str,
    limit: Duration,
    quiet: bool,
    bar: ProgressBar,
    best: (u32, i64),
    advanced_at: Instant,
    shown: String,
}

impl<'a> Tracker<'a> {
    fn new(what: &'a str, limit: Duration, quiet: bool) -> Self {
        let bar = bar(quiet, what.to_owned(), 100);
        Self { what, limit, quiet, bar, best: (0, 0), advanced_at: Instant::now(), shown: String::new() }
    }

    /// Fails if the operation has not advanced within the limit.
    fn record(&mut self, percent: u32, count: i64, note: &str) -> Result<()> {
        let Self { what, limit, quiet, bar, best, advanced_at, shown } = self;
        let note = output::printable(note);
        // Only a new maximum counts, so that an attempt that keeps failing at the same place does time out.
        if percent > best.0 || count > best.1 {
            *best = (percent.max(best.0), count.max(best.1));
            *advanced_at = Instant::now();
        }
        bar.set_position(percent.into());
        bar.set_message(note.clone());
        // Without a terminal, a delay that lasts is still reported once.
        if bar.is_hidden() && !*quiet && !note.is_empty() && note != *shown && advanced_at.elapsed().as_secs() >= 5 {
            eprintln!("{what}: {note}");
            shown.clone_from(&note);
        }
        if advanced_at.elapsed() > *limit {
            let error = anyhow!("{what}: no progress for {} s, but the request remains in effect", limit.as_secs());
            return Err(with_reason(error, Some(&note)));
        }
        Ok(())
    }
}

/// Returns the message of a condition unless the condition is true.
pub fn problem(conditions: &[Condition], type_: &str) -> String {
    if condition::is_true(conditions, type_) {
        String::new()
    } else {
        output::printable(&reason_and_message(conditions, type_).1)
    }
}
