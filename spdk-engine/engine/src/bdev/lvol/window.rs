//! Limits the I/O that each user of a shared disk has in flight, so that a busy volume cannot starve another (ADR 106).
//!
//! *Flow.* Each channel of an lvol has a [`Window`], and so do the copies of merges. While only one user is active, I/O passes
//! unchanged. Otherwise each window admits the same number of bytes, and the rest waits here instead of in the drive. Windows in
//! which I/O waits steer that number so that the disk's latency stays near that of a single request ([`Pace`]).
//!
//! *Invariants.* A window with nothing in flight always admits one I/O, so no user waits for another's completions. Flushes, trims and
//! metadata areas never wait. The queue depths of the upper layers bound the waiting I/O. The submitter learns for how long an I/O has
//! waited, so that a mirror does not hold that time against the replica.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use engine_bdev::{Io, IoOp, IoSink, IoStatus, Origin};
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use lvol_core::BlobId;
use slab::Slab;

use super::shared::lock;

/// Time after its last I/O for which a user counts as active.
const ACTIVE_NS: Nanos = NANOS_PER_S;
/// Minimum interval between two announcements of one window.
const ANNOUNCE_NS: Nanos = 10 * NANOS_PER_MS;
/// Interval at which all windows measure the latency of single requests. They share a clock, so they do that at the same time.
const EPOCH_NS: Nanos = NANOS_PER_S;
/// The queueing delay that is accepted on any disk. A fast drive needs many concurrent requests to reach its rate.
const DELAY_MIN_NS: Nanos = 200_000;
/// The queueing delay that is accepted on a slow disk, as a percentage of the latency of a single request. It is below 100, so that a
/// drive that serves one request at a time rarely gets a second one.
const DELAY_PERCENT: u64 = 60;
/// Minimum cost of a request in bytes.
const COST_MIN: u64 = 8 << 10;
/// The limit in bytes before a disk has been measured.
const LIMIT_INITIAL: u64 = 128 << 10;
/// Number of completions from which a mean latency is computed.
const ROUND_SAMPLES: u64 = 8;

/// A source of I/O on a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum User {
    Lvol(BlobId),
    /// The lvstore's own copies, such as those of merges.
    Copies,
}

/// The state that the windows of one disk share across cores.
#[derive(Debug)]
pub struct Sharing {
    /// The latest announcement.
    latest: Mutex<Option<(User, Nanos)>>,
    /// Time until which several users are active.
    shared_until: AtomicU64,
    /// Bytes that each window may have in flight.
    limit: AtomicU64,
    /// Number of probes in flight. Meanwhile every window admits one request at a time, because a probe that measured the queues of
    /// the others would make all of them grow.
    probes: AtomicU64,
}

impl Default for Sharing {
    fn default() -> Self {
        Self {
            latest: Mutex::default(),
            shared_until: AtomicU64::new(0),
            limit: AtomicU64::new(LIMIT_INITIAL),
            probes: AtomicU64::new(0),
        }
    }
}

impl Sharing {
    /// Records that a user is active.
    fn announce(&self, user: User, now: Nanos) {
        let Some((previous, at)) = lock(&self.latest).replace((user, now)) else { return };
        if previous != user {
            self.shared_until.fetch_max(at + ACTIVE_NS, Relaxed);
        }
        let epochs = (now / EPOCH_NS).saturating_sub(at / EPOCH_NS).min(32);
        if epochs > 0 {
            // Only waiting I/O is measured, so a limit that no user reaches would otherwise never shrink.
            self.limit.update(Relaxed, Relaxed, |limit| limit.min((limit >> epochs).max(LIMIT_INITIAL)));
        }
    }

    #[inline]
    fn is_shared(&self, now: Nanos) -> bool {
        now < self.shared_until.load(Relaxed)
    }
}

/// An I/O that has waited, as it was admitted.
#[derive(Debug, Clone, Copy)]
struct Sample {
    admitted_at: Nanos,
    /// Bytes that its window had in flight, including its own.
    in_flight: u64,
    step: Step,
}

/// The step of a window's measurement. Each epoch repeats them in this order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Step {
    /// The window admits one request at a time, to measure its latency.
    Probe,
    /// The window admits one request beyond its limit. Scaling alone would never lead from one request to two, and a whole round
    /// with two would double a neighbor's latency on a serial disk.
    Trial,
    /// The window scales the limit after every round.
    #[default]
    Steer,
}

/// Derives the limit from the latencies in one window. It performs no I/O and reads no clock.
#[derive(Debug, Default)]
struct Pace {
    /// The epoch of the latest probe, and the mean latency that it has found.
    base: Option<(u64, Nanos)>,
    step: Step,
    samples: u64,
    latency_sum: Nanos,
    in_flight_sum: u64,
}

impl Pace {
    /// Returns the step to which a request belongs that is admitted now, or `None` if it must wait.
    fn admit(&mut self, is_alone: bool, fits: bool) -> Option<Step> {
        match self.step {
            Step::Probe => is_alone.then_some(Step::Probe),
            _ if is_alone || fits => Some(Step::Steer),
            Step::Trial => Some(std::mem::take(&mut self.step)),
            Step::Steer => None,
        }
    }

    fn accepted_latency(&self) -> Option<Nanos> {
        self.base.map(|(_, base)| base + DELAY_MIN_NS.max(base * DELAY_PERCENT / 100))
    }

    /// Records a completion under `limit` bytes. Returns the new limit at the end of a round or of a successful trial.
    fn completed(&mut self, sample: Sample, limit: u64, now: Nanos) -> Option<u64> {
        let latency = now.saturating_sub(sample.admitted_at);
        if sample.step == Step::Trial {
            return (latency < self.accepted_latency()?).then(|| limit.max(sample.in_flight));
        }
        let is_probe = sample.step == Step::Probe;
        if is_probe != (self.step == Step::Probe) {
            return None;
        }
        self.samples += 1;
        self.latency_sum += latency;
        self.in_flight_sum += sample.in_flight;
        if self.samples < ROUND_SAMPLES {
            return None;
        }
        let latency = (self.latency_sum / ROUND_SAMPLES).max(1);
        let in_flight = self.in_flight_sum / ROUND_SAMPLES;
        let epoch = now / EPOCH_NS;
        if is_probe {
            *self = Self { base: Some((epoch, latency)), step: Step::Trial, ..Self::default() };
            return None;
        }
        // The round still uses the base of an earlier epoch, because no round on a slow disk may end within one.
        let is_current = self.base.is_some_and(|(of, _)| of == epoch);
        *self = Self { base: self.base, step: if is_current { Step::Steer } else { Step::Probe }, ..Self::default() };
        // By Little's law, the latency of a saturated disk is proportional to the bytes in flight.
        let accepted = self.accepted_latency()?;
        let proportional = (in_flight.saturating_mul(accepted) / latency).min(2 * in_flight + COST_MIN);
        Some(limit.midpoint(if latency < accepted { proportional.max(limit) } else { proportional }))
    }
}

/// An admitted I/O.
struct Admitted {
    origin: Origin,
    cost: u64,
    waited: Nanos,
    sample: Option<Sample>,
}

/// The admission of one user's I/O on one core.
pub struct Window {
    sharing: Arc<Sharing>,
    user: User,
    block_size: u64,
    /// Submits an admitted I/O.
    start: Box<dyn Fn(&Core, Io)>,
    announce_at: Cell<Nanos>,
    /// The waiting I/O, each with the time of its arrival.
    waiting: RefCell<VecDeque<(Io, Nanos)>>,
    admitted: RefCell<Slab<Admitted>>,
    /// The sum of the costs of the admitted I/O.
    in_flight: Cell<u64>,
    pace: RefCell<Pace>,
}

impl Window {
    /// Creates a window in front of `start`, for I/O with blocks of `block_size` bytes.
    pub fn new(sharing: &Arc<Sharing>, user: User, block_size: u32, start: impl Fn(&Core, Io) + 'static) -> Rc<Self> {
        Rc::new(Self {
            sharing: Arc::clone(sharing),
            user,
            block_size: block_size.into(),
            start: Box::new(start),
            announce_at: Cell::new(0),
            waiting: RefCell::default(),
            admitted: RefCell::default(),
            in_flight: Cell::new(0),
            pace: RefCell::default(),
        })
    }

    /// Returns whether the I/O must go through [`Self::submit`]. An I/O that transfers data also marks its user as active.
    #[inline]
    pub fn applies_to(&self, core: &Core, io: &Io) -> bool {
        if !matches!(io.op, IoOp::Read | IoOp::Write { .. } | IoOp::ComputeChecksums { .. }) {
            return false;
        }
        let now = core.now();
        if now >= self.announce_at.get() {
            self.announce_at.set(now + ANNOUNCE_NS);
            self.sharing.announce(self.user, now);
        }
        self.sharing.is_shared(now)
    }

    /// Starts the I/O as soon as the window has room for it.
    #[inline(never)]
    pub fn submit(self: &Rc<Self>, core: &Core, io: Io) {
        if self.waiting.borrow().is_empty()
            && let Some(step) = self.find_room(core, &io)
        {
            return self.admit(core, io, 0, Some(step).filter(|step| *step == Step::Trial));
        }
        self.waiting.borrow_mut().push_back((io, core.now()));
    }

    /// Starts all waiting I/O, because its channel is closing.
    pub fn release(&self, core: &Core) {
        self.waiting.take().into_iter().for_each(|(io, _)| (self.start)(core, io));
    }

    fn cost(&self, io: &Io) -> u64 {
        (io.blocks * self.block_size).max(COST_MIN)
    }

    /// Returns the step of an I/O that may start now. The caller must admit it.
    fn find_room(&self, core: &Core, io: &Io) -> Option<Step> {
        let in_flight = self.in_flight.get();
        let fits =
            in_flight + self.cost(io) <= self.sharing.limit.load(Relaxed) && self.sharing.probes.load(Relaxed) == 0;
        let is_lone_user = !self.sharing.is_shared(core.now());
        self.pace.borrow_mut().admit(in_flight == 0, fits).or(is_lone_user.then_some(Step::Steer))
    }

    /// Starts an I/O. One that has waited or is a trial has a `step`, and is measured.
    fn admit(self: &Rc<Self>, core: &Core, mut io: Io, waited: Nanos, step: Option<Step>) {
        let cost = self.cost(&io);
        let in_flight = self.in_flight.get() + cost;
        self.in_flight.set(in_flight);
        let step = step.filter(|_| self.sharing.is_shared(core.now()));
        if step == Some(Step::Probe) {
            self.sharing.probes.fetch_add(1, Relaxed);
        }
        let sample = step.map(|step| Sample { admitted_at: core.now(), in_flight, step });
        {
            let mut admitted = self.admitted.borrow_mut();
            let entry = admitted.vacant_entry();
            let origin = io.divert(Rc::clone(self) as Rc<dyn IoSink>, entry.key() as u64);
            entry.insert(Admitted { origin, cost, waited, sample });
        }
        (self.start)(core, io);
    }

    fn next_admissible(&self, core: &Core) -> Option<((Io, Nanos), Step)> {
        let mut waiting = self.waiting.borrow_mut();
        let step = self.find_room(core, &waiting.front()?.0)?;
        waiting.pop_front().map(|first| (first, step))
    }
}

impl IoSink for Window {
    fn io_done(self: Rc<Self>, core: &Core, tag: u64, status: IoStatus) {
        let Admitted { origin, cost, waited, sample } = self.admitted.borrow_mut().remove(tag as usize);
        self.in_flight.set(self.in_flight.get() - cost);
        if sample.is_some_and(|sample| sample.step == Step::Probe) {
            self.sharing.probes.fetch_sub(1, Relaxed);
        }
        let limit = self.sharing.limit.load(Relaxed);
        if let Some(limit) = sample.and_then(|sample| self.pace.borrow_mut().completed(sample, limit, core.now())) {
            self.sharing.limit.store(limit, Relaxed);
        }
        while let Some(((io, arrived), step)) = self.next_admissible(core) {
            self.admit(core, io, core.now().saturating_sub(arrived), Some(step));
        }
        if waited > 0 && status.is_success() && matches!(origin.op, IoOp::Read | IoOp::Write { .. }) {
            origin.report_queued(u32::try_from(waited / 1000).unwrap_or(u32::MAX));
        }
        origin.finish(core, status);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the mean number of requests of `cost` bytes in a full window between two times, given the latency at each depth.
    fn mean_depth(cost: u64, times: std::ops::Range<Nanos>, latency: impl Fn(u64) -> Nanos) -> f64 {
        let mut pace = Pace::default();
        let mut limit = LIMIT_INITIAL;
        let mut now = 0;
        let mut depths = Vec::new();
        while now < times.end {
            let admit = |depth: u64| pace.admit(depth == 1, depth * cost <= limit);
            let steps: Vec<Step> = (1..=256).map_while(admit).collect();
            let depth = steps.len() as u64;
            let admitted_at = now;
            now += latency(depth);
            for step in steps {
                let sample = Sample { admitted_at, in_flight: depth * cost, step };
                limit = pace.completed(sample, limit, now).unwrap_or(limit);
            }
            depths.extend(times.contains(&now).then_some(depth));
        }
        depths.iter().sum::<u64>() as f64 / depths.len() as f64
    }

    #[test]
    fn a_slow_serial_disk_rarely_gets_a_second_large_request() {
        let depth = mean_depth(128 << 10, 0..10 * NANOS_PER_S, |depth| depth * 1_300_000);
        assert!(depth < 1.01, "{depth} requests");
    }

    #[test]
    fn the_limit_shrinks_although_a_round_takes_longer_than_an_epoch() {
        let depth = mean_depth(16 << 10, 60 * NANOS_PER_S..120 * NANOS_PER_S, |depth| depth * 200 * NANOS_PER_MS);
        assert!(depth < 1.1, "{depth} requests");
    }

    #[test]
    fn a_disk_with_a_high_latency_regains_its_parallelism_within_a_second() {
        for latency in [NANOS_PER_MS, 12 * NANOS_PER_MS] {
            for cost in [COST_MIN, 128 << 10, 1 << 20] {
                let depth = mean_depth(cost, NANOS_PER_S..3 * NANOS_PER_S, |depth| latency.max(depth * latency / 64));
                assert!((64.0..128.0).contains(&depth), "{depth} requests of {cost} bytes, which take {latency} ns");
            }
        }
    }

    #[test]
    fn a_disk_is_shared_only_while_two_users_are_active() {
        let sharing = Sharing::default();
        [1, 2].into_iter().for_each(|now| sharing.announce(User::Copies, now));
        assert!(!sharing.is_shared(2));
        sharing.announce(User::Lvol(BlobId(1)), 3);
        sharing.announce(User::Copies, ACTIVE_NS);
        assert!(sharing.is_shared(ACTIVE_NS + 2) && !sharing.is_shared(ACTIVE_NS + 3));
    }
}
