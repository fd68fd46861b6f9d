//! The state machine that turns the findings about one leg into a conclusion.
//!
//! ```text
//!            score reaches TRIAL_SCORE             slow in two windows
//! Watched ───────────────────────────▶ OnTrial ───────────────────────▶ Conclusion::Slow
//!    ▲                                  │    ▲
//!    └──────── not slow: pause ─────────┘    └── Probed (a replica that left as slow; if it still is: Conclusion::Slow)
//! ```
//! The score rises by one for each window in which the leg's writes were slow, and falls by one for each in which they
//! were normal, so a burst is forgotten as fast as it was counted. A trial costs hosts throughput if the leg passes it,
//! so each such trial is followed by a longer pause, unless the leg's latency doubles.
//!
//! *Invariants.* Only a trial or the probing of a returning replica concludes that a leg is slow. Both end after a
//! bounded number of windows. Time is counted in windows.
//!
//! # Example
//! A leg's writes are slow in five windows and normal in the next five, so its score returns to zero. Later, they are
//! slow in [`TRIAL_SCORE`] consecutive windows, and a trial begins. The leg is slow in two windows of the trial too, so
//! the conclusion is `Slow`.

use crate::events::Nanos;
use crate::slow::compare::{Finding, Reference, SLOW_FACTOR, STILL_SLOW_FACTOR};

/// Score from which reads avoid the leg.
const SUSPECT_SCORE: u8 = 2;
const TRIAL_SCORE: u8 = 12;
const TRIAL_WINDOWS: u8 = 2;
const TRIAL_SPARE_WINDOWS: u8 = 3;
const PROBED_WINDOWS: u8 = 2;
/// The pause after a trial that the leg has passed. It quadruples with each further one.
const PAUSE_FIRST_WINDOWS: u64 = 2;
const PAUSE_MAX_WINDOWS: u64 = 512;
/// Windows without a slow finding after which the score is void.
const FORGET_WINDOWS: u64 = 60;
/// Consecutive windows of slow reads after which reads avoid a leg, and for how long. They then measure it again.
const SLOW_READ_WINDOWS: u8 = 2;
const AVOID_READS_WINDOWS: u64 = 30;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Watched,
    /// The leg receives only probes.
    Probed { windows_left: u8 },
    /// The peers repeat writes, and rebuilds pause.
    OnTrial { windows_left: u8 },
}

/// Why a replica left, which decides how fast it must be to return.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Departure {
    /// It must be clearly faster than the limit that it exceeded.
    Slow,
    /// It may return at any speed at which it would have stayed, because that may be its normal speed.
    Hung,
}

/// A change in what is known about a leg.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Conclusion {
    Slow { mean: Nanos, reference: Reference },
    Recovered,
}

/// See the module documentation.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct History {
    phase: Phase,
    /// Number of inconclusive windows that the current trial may still skip.
    spare_windows: u8,
    score: u8,
    is_slow: bool,
    /// The replica left as slow, and has not shown yet that it is fast again.
    is_returning: bool,
    /// The latest window with slow writes, and their mean latency.
    slow_at: u64,
    slow_mean: Nanos,
    /// Length and end of the latest pause.
    pause: u64,
    paused_until: u64,
    slow_read_windows: u8,
    reads_avoid_until: u64,
}

impl History {
    /// The history of a rebuild target whose replica left as slow or hung.
    pub(crate) fn returning(departure: Departure) -> Self {
        let is_returning = departure == Departure::Slow;
        Self { phase: Phase::Probed { windows_left: PROBED_WINDOWS }, is_returning, ..Self::default() }
    }

    pub(crate) fn is_probed(&self) -> bool {
        matches!(self.phase, Phase::Probed { .. })
    }

    pub(crate) fn is_on_trial(&self) -> bool {
        matches!(self.phase, Phase::OnTrial { .. })
    }

    /// Whether the leg must not count as fast.
    pub(crate) fn is_suspect(&self) -> bool {
        self.score >= SUSPECT_SCORE || self.is_slow || self.phase != Phase::Watched
    }

    pub(crate) fn repels_reads(&self, window: u64) -> bool {
        self.is_suspect() || window < self.reads_avoid_until
    }

    /// Returns the factor from which the leg counts as slow.
    pub(crate) fn factor(&self) -> u64 {
        if self.is_returning { STILL_SLOW_FACTOR } else { SLOW_FACTOR }
    }

    /// Takes the finding about the leg's reads in a window.
    pub(crate) fn note_reads(&mut self, window: u64, finding: Finding) -> Option<Conclusion> {
        match (self.phase, finding) {
            (Phase::Probed { .. }, Finding::Slow { mean, reference }) => return self.conclude(window, mean, reference),
            // Probes do not show a disk that is slow only for writes.
            (Phase::Probed { windows_left: 1 }, _) => self.phase = Phase::OnTrial { windows_left: 1 },
            (Phase::Probed { windows_left }, _) => self.phase = Phase::Probed { windows_left: windows_left - 1 },
            (_, Finding::Slow { .. }) => {
                self.slow_read_windows = self.slow_read_windows.saturating_add(1);
                if self.slow_read_windows >= SLOW_READ_WINDOWS {
                    self.reads_avoid_until = window.saturating_add(AVOID_READS_WINDOWS);
                }
            }
            (_, Finding::Normal { .. }) => self.slow_read_windows = 0,
            (_, Finding::Unknown) => {}
        }
        None
    }

    /// Takes the finding about the leg's writes in a window. `may_leave` says whether enough fast replicas remain otherwise.
    pub(crate) fn note_writes(&mut self, window: u64, finding: Finding, may_leave: bool) -> Option<Conclusion> {
        match (self.phase, finding) {
            (Phase::Watched, _) => return self.watch(window, finding, may_leave),
            (Phase::Probed { .. }, _) => {}
            (Phase::OnTrial { windows_left: 1 }, Finding::Slow { mean, reference }) => {
                return self.conclude(window, mean, reference);
            }
            (Phase::OnTrial { windows_left }, Finding::Slow { .. }) => {
                self.phase = Phase::OnTrial { windows_left: windows_left - 1 };
            }
            // The peers carry the load, and only the leg is faster than before. A lossy link has such windows.
            (Phase::OnTrial { .. }, Finding::Normal { reference })
                if self.spare_windows > 0 && reference.mean <= self.slow_mean / SLOW_FACTOR =>
            {
                self.spare_windows -= 1;
            }
            // A pause in the hosts' writes says nothing about the leg.
            (Phase::OnTrial { .. }, Finding::Unknown) if self.spare_windows > 0 => self.spare_windows -= 1,
            (Phase::OnTrial { .. }, Finding::Normal { .. } | Finding::Unknown) => {
                self.phase = Phase::Watched;
                self.is_returning = false;
                self.pause = (self.pause * 4).clamp(PAUSE_FIRST_WINDOWS, PAUSE_MAX_WINDOWS);
                self.paused_until = window.saturating_add(self.pause);
            }
        }
        None
    }

    fn watch(&mut self, window: u64, finding: Finding, may_leave: bool) -> Option<Conclusion> {
        if window > self.slow_at.saturating_add(FORGET_WINDOWS) {
            self.score = 0;
        }
        if window > self.slow_at.saturating_add(2 * PAUSE_MAX_WINDOWS) {
            self.pause = 0;
        }
        match finding {
            Finding::Slow { mean, reference } if window >= self.paused_until || mean / 2 >= self.slow_mean => {
                self.paused_until = 0;
                self.slow_at = window;
                self.slow_mean = mean;
                self.score = (self.score + 1).min(TRIAL_SCORE);
                // A leg that is known to be slow and must stay needs no further trial.
                if self.score == TRIAL_SCORE && (!self.is_slow || (may_leave && !reference.is_local_only)) {
                    self.phase = Phase::OnTrial { windows_left: TRIAL_WINDOWS };
                    self.spare_windows = TRIAL_SPARE_WINDOWS;
                }
            }
            Finding::Slow { .. } | Finding::Normal { .. } => self.score = self.score.saturating_sub(1),
            Finding::Unknown => {}
        }
        (self.score == 0 && std::mem::take(&mut self.is_slow)).then_some(Conclusion::Recovered)
    }

    fn conclude(&mut self, window: u64, mean: Nanos, reference: Reference) -> Option<Conclusion> {
        *self = Self { score: TRIAL_SCORE, is_slow: true, slow_at: window, slow_mean: mean, ..Self::default() };
        Some(Conclusion::Slow { mean, reference })
    }
}
