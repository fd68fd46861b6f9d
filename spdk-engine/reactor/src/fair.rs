//! Fair scheduling of the computation that unauthenticated peers can cause: key exchanges and steps of TLS handshakes.
//!
//! *Invariants.* Jobs are grouped by [`Class`]. Classes get equal CPU time (self-clocked fair queueing), so a job waits
//! for its own class's backlog but not for that of another. A class that has used up `BUDGET` without a successful
//! handshake moves to a low-priority thread. A job whose caller was dropped leaves the queue immediately, so the queue
//! is bounded by the pools of pending connections.
//!
//! *Overload within a class.* Jobs that continue a handshake run before those that begin one. The oldest and the newest
//! job take turns: the oldest bounds the wait, and the newest lets handshakes finish while old connections are being
//! evicted.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use futures::channel::oneshot;

use super::Core;
use super::driver::{NANOS_PER_S, Nanos};
use super::net::Source;
use super::worker::{self, Job, Worker};

/// Total job cost that a class may use at normal priority, equal to about 28 exponentiations of 3072 bits. A successful
/// handshake resets it.
const BUDGET: u32 = 512;
/// Idle time after which a class has its budget again.
const FORGET_NS: Nanos = 10 * NANOS_PER_S;
/// Number of classes above which idle ones are forgotten early.
const CLASSES_MAX: usize = 4096;
/// The threads for classes within and beyond their budget.
static LANES: [&Worker; 2] = [&worker::PENDING, &worker::SUSPECT];

/// Jobs that share one queue and one budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Class {
    pub source: Source,
    /// CPU time of one job. One unit is the time of one TLS handshake step.
    pub cost: u32,
    /// The peer has presented the host ID of a host that authenticated earlier.
    pub is_known: bool,
}

/// Whether a job continues a handshake, and its number in order of arrival.
type Place = (bool, u64);

struct Queue<J> {
    jobs: BTreeMap<Place, J>,
    /// Virtual time of its lane at which its next job is due.
    due: Option<u64>,
    /// Cost since the last successful handshake, and the time of the last job.
    spent: u32,
    last_run: Nanos,
    newest_is_next: bool,
}

impl<J> Queue<J> {
    fn pop(&mut self) -> Option<J> {
        let (&newest, _) = self.jobs.last_key_value()?;
        let (&oldest, _) = self.jobs.range((newest.0, 0)..).next()?;
        let place = if self.newest_is_next { newest } else { oldest };
        // Only a new handshake switches between oldest and newest. If continuations switched too and the two kinds
        // alternated, new handshakes would always be taken from the same end of the queue.
        self.newest_is_next ^= !place.0;
        self.jobs.remove(&place)
    }
}

/// The order of jobs. No I/O.
struct Schedule<J> {
    queues: BTreeMap<Class, Queue<J>>,
    clocks: [u64; 2],
    arrivals: u64,
}

impl<J> Default for Schedule<J> {
    fn default() -> Self {
        Self { queues: BTreeMap::new(), clocks: [0; 2], arrivals: 0 }
    }
}

impl<J> Schedule<J> {
    fn push(&mut self, class: Class, is_continuation: bool, job: J) -> Place {
        self.arrivals += 1;
        let new = || Queue { jobs: BTreeMap::new(), due: None, spent: 0, last_run: 0, newest_is_next: false };
        self.queues.entry(class).or_insert_with(new).jobs.insert((is_continuation, self.arrivals), job);
        (is_continuation, self.arrivals)
    }

    fn cancel(&mut self, class: Class, place: Place) {
        let Some(queue) = self.queues.get_mut(&class) else { return };
        queue.jobs.remove(&place);
        if queue.jobs.is_empty() {
            queue.due = None;
            if queue.spent == 0 {
                self.queues.remove(&class);
            }
        }
    }

    fn succeeded(&mut self, class: Class) {
        if let Some(queue) = self.queues.get_mut(&class) {
            queue.spent = 0;
            queue.due = None;
        }
    }

    /// The next job for a lane.
    fn pop(&mut self, lane: usize, now: Nanos) -> Option<J> {
        let has_space = self.queues.len() <= CLASSES_MAX;
        self.queues.retain(|_, queue| !queue.jobs.is_empty() || has_space && now < queue.last_run + FORGET_NS);
        let clock = self.clocks[lane];
        let (due, cost, queue) = (self.queues.iter_mut())
            .filter(|(_, queue)| !queue.jobs.is_empty() && usize::from(queue.spent >= BUDGET) == lane)
            .map(|(class, queue)| (*queue.due.get_or_insert(clock + u64::from(class.cost)), class.cost, queue))
            .min_by_key(|(due, ..)| *due)?;
        self.clocks[lane] = due;
        queue.due = None;
        queue.spent = queue.spent.saturating_add(cost);
        queue.last_run = now;
        queue.pop()
    }
}

#[derive(Default)]
struct Scheduler {
    schedule: RefCell<Schedule<Job>>,
    is_busy: [Cell<bool>; 2],
}

impl Scheduler {
    /// Gives each idle lane its next job.
    fn dispatch(self: &Rc<Self>, core: &Core) {
        for (lane, worker) in LANES.iter().enumerate().filter(|(lane, _)| !self.is_busy[*lane].get()) {
            let Some(job) = self.schedule.borrow_mut().pop(lane, core.now()) else { continue };
            self.is_busy[lane].set(true);
            let scheduler = Rc::clone(self);
            let task_core = core.clone();
            core.spawn(async move {
                worker.run(job).await;
                scheduler.is_busy[lane].set(false);
                scheduler.dispatch(&task_core);
            });
        }
    }
}

/// Removes a job from the queue when its caller is dropped.
struct Queued(Rc<Scheduler>, Class, Place);

impl Drop for Queued {
    fn drop(&mut self) {
        self.0.schedule.borrow_mut().cancel(self.1, self.2);
    }
}

/// Queues `job` and runs it on a worker thread. Returns `None` if the thread cannot be started. The caller enforces the
/// timeout.
pub async fn run<T: Send + 'static>(
    core: &Core,
    class: Class,
    is_continuation: bool,
    job: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let scheduler = core.local(Scheduler::default);
    let (sender, result) = oneshot::channel();
    let place =
        scheduler.schedule.borrow_mut().push(class, is_continuation, Box::new(move || drop(sender.send(job()))));
    scheduler.dispatch(core);
    let _queued = Queued(scheduler, class, place);
    result.await.ok()
}

/// Restores the budget of a class after one of its peers has authenticated.
pub fn succeeded(core: &Core, class: Class) {
    let scheduler = core.local(Scheduler::default);
    scheduler.schedule.borrow_mut().succeeded(class);
    scheduler.dispatch(core);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn class(source: i32, cost: u32) -> Class {
        Class { source: Source::Process(source), cost, is_known: false }
    }

    fn drain(schedule: &mut Schedule<u32>, lane: usize, now: Nanos) -> Vec<u32> {
        std::iter::from_fn(|| schedule.pop(lane, now)).collect()
    }

    #[test]
    fn a_backlog_of_key_exchanges_does_not_delay_another_class() {
        for host in [class(2, 128), class(1, 18), Class { is_known: true, ..class(1, 128) }] {
            let mut schedule = Schedule::default();
            (0..1000).for_each(|_| _ = schedule.push(class(1, 128), false, 0));
            schedule.push(host, false, 1);
            assert!([schedule.pop(0, 0), schedule.pop(0, 0)].contains(&Some(1)), "{host:?}");
        }
    }

    #[test]
    fn a_class_beyond_its_budget_has_low_priority_until_it_succeeds_or_is_idle() {
        let mut schedule = Schedule::default();
        let attacker = class(1, BUDGET / 4);
        let mut offer = |now, has_succeeded| {
            (0..10).for_each(|job| _ = schedule.push(attacker, false, job));
            if has_succeeded {
                schedule.succeeded(attacker);
            }
            let counts = [0, 1].map(|lane| drain(&mut schedule, lane, now).len());
            schedule.pop(0, now * 2);
            counts
        };
        assert_eq!([offer(0, false), offer(1, false), offer(FORGET_NS, true)], [[4, 6], [0, 10], [4, 6]]);
        assert_eq!(offer(2 * FORGET_NS, false), [4, 6]);
    }

    #[test]
    fn continuations_run_first_then_oldest_and_newest_alternate_and_cancelled_jobs_never_run() {
        let mut schedule = Schedule::default();
        let places: Vec<_> = (0..7).map(|job| schedule.push(class(1, 1), job == 3, job)).collect();
        schedule.cancel(class(1, 1), places[1]);
        assert_eq!(drain(&mut schedule, 0, 0), [3, 0, 6, 2, 5, 4]);
    }
}
