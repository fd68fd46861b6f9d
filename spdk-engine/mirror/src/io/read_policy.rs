//! Decides whether reads go to the local replica or to the remote ones.
//!
//! An idle replica answers a probe faster than a busy one, so probes cannot show which is better. The policy instead
//! moves *all* reads to the other side for a short trial, and compares mean latencies under the same load:
//! ```text
//! pause ─▶ measure the preferred side ─▶ trial: measure the other side ─▶ decide ─▶ pause
//!                └ the local replica is fast, or there is no other side: no trial
//! ```
//! Reads leave the local replica after it was at least 1.5 times slower in two consecutive trials. They return as soon
//! as a trial shows that it is no longer slower. A pause ends early if the latency of the local replica rises steeply.
//!
//! *Invariants.* The policy only ranks valid sources, and never affects membership. It has no timer and sends no I/O.
//!
//! *Cost.* During a pause, a read costs one comparison. A pause is [`PAUSE_FACTOR`] times as long as the last trial.

use crate::events::Nanos;

/// Reads that are ignored after the other side has drained, while the queues of the measured side fill.
const WARM_UP_READS: u64 = 64;
const MEASURED_READS: u64 = 192;
/// Mean local latency below which a remote replica cannot gain enough to justify a trial.
const FAST_NS: Nanos = 250_000;
/// Number of consecutive trials that the local replica must lose.
const LOSSES_TO_LEAVE: u8 = 2;
/// Factor by which the mean local latency must rise to end a pause.
const RISE_FACTOR: u64 = 4;
const PAUSE_FACTOR: u64 = 200;
const PAUSE_MIN_NS: Nanos = 1_000_000_000;
const PAUSE_MAX_NS: Nanos = 300_000_000_000;

#[derive(Debug, Clone, Copy)]
struct Trial {
    began: Nanos,
    /// Mean latency of the preferred side just before the trial.
    baseline: Nanos,
}

/// See the module documentation.
#[derive(Debug, Default)]
pub(crate) struct ReadPolicy {
    /// Reads currently go to remote replicas, by preference or for a trial.
    pub(crate) avoids_local: bool,
    /// Reads that complete before this time need not be recorded.
    pub(crate) paused_until: Nanos,
    trial: Option<Trial>,
    losses: u8,
    reads: u64,
    total_ns: Nanos,
    /// Mean local latency when the pause began.
    paused_at_mean: Option<Nanos>,
}

impl ReadPolicy {
    /// Prefers the local replica and pauses, because there is nothing to compare.
    pub(crate) fn reset(&mut self, now: Nanos) {
        *self = Self { paused_until: now.saturating_add(PAUSE_MIN_NS), ..Self::default() };
    }

    /// Takes the local replica's recent mean latency, if it has served enough reads.
    pub(crate) fn note_local_mean(&mut self, mean: Option<Nanos>) {
        if let (Some(mean), Some(before)) = (mean, self.paused_at_mean)
            && !self.avoids_local
            && mean / RISE_FACTOR > before
        {
            self.paused_until = 0;
        }
    }

    /// Records a successful host read.
    pub(crate) fn record(&mut self, now: Nanos, local: bool, latency: Nanos) {
        if local == self.avoids_local {
            // The other side still carries part of the load, which makes the measured side look faster than it is.
            self.reads = 0;
            self.total_ns = 0;
            return;
        }
        self.reads += 1;
        if self.reads > WARM_UP_READS {
            self.total_ns = self.total_ns.saturating_add(latency);
        }
        if self.reads < WARM_UP_READS + MEASURED_READS {
            return;
        }
        let mean = self.total_ns / MEASURED_READS;
        self.reads = 0;
        self.total_ns = 0;
        match self.trial.take() {
            None if local && mean < FAST_NS => self.reset(now),
            None => {
                self.trial = Some(Trial { began: now, baseline: mean });
                self.avoids_local = local;
            }
            Some(trial) => self.decide(now, trial, mean),
        }
    }

    fn decide(&mut self, now: Nanos, Trial { began, baseline }: Trial, mean: Nanos) {
        let local_lost = if self.avoids_local { baseline >= mean + mean / 2 } else { mean > baseline };
        self.paused_at_mean = Some(if self.avoids_local { baseline } else { mean });
        self.losses = if local_lost { self.losses.saturating_add(1) } else { 0 };
        self.avoids_local = self.losses >= LOSSES_TO_LEAVE;
        let is_undecided = local_lost && !self.avoids_local;
        let pause = if is_undecided { 0 } else { now.saturating_sub(began).saturating_mul(PAUSE_FACTOR) };
        self.paused_until = now.saturating_add(pause.clamp(PAUSE_MIN_NS, PAUSE_MAX_NS));
    }
}
