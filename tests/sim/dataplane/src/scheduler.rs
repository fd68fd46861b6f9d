//! Runs all reactors in the simulator's thread, in an order that the seed determines.
//!
//! *What it is.* A reactor sleeps until a message, a socket or a timer wakes it. The scheduler picks one of the reactors
//! that are awake, and runs one poll iteration. Before any iteration, a reactor may be *preempted* for a while, as on
//! a busy CPU. Its messages then wait, and other reactors, disks and the network overtake them.
//!
//! *Invariants.* Every interleaving is possible with real threads. Those also interleave within a poll iteration, which
//! is not simulated.

use std::num::NonZeroUsize;

use addax_hugepages::{BufPool, ClassConfig, MapPolicy, PoolConfig};
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_reactor::stepped::SteppedReactor;
use engine_reactor::{Core, CoreId, driver};
use mirror_sim::Rng;

use crate::driver::Driver;
use crate::net::Network;

/// Number of poll iterations without the clock advancing after which the engines are considered stuck.
const ITERATIONS_MAX: u32 = 1_000_000;
/// The preemptions per 1000 poll iterations that a reactor may have.
const PREEMPTIONS_PERMILLE: [u64; 4] = [0, 10, 50, 300];
/// Maximum duration of most preemptions, which is similar to the latency of a disk.
const SHORT_PREEMPTION_NS: Nanos = 100_000;
/// Maximum duration of the remaining 2 %.
const LONG_PREEMPTION_NS: Nanos = 3 * NANOS_PER_MS;

#[derive(Debug, Clone, Copy)]
enum State {
    Awake,
    /// The reactor waits for a message, a socket, or its next timer.
    Asleep {
        until: Nanos,
    },
    Preempted {
        until: Nanos,
    },
}

/// The simulated thread of a reactor.
struct Thread {
    /// `None` for the agents' reactor.
    machine: Option<usize>,
    reactor: SteppedReactor,
    driver: Driver,
    state: State,
    preemptions_permille: u64,
    /// Time for which the reactor is blocked when its next message arrives.
    stall: Option<Nanos>,
}

/// The reactors of all processes.
pub(crate) struct Scheduler {
    network: Network,
    threads: Vec<Thread>,
    rng: Rng,
    /// Number of times that a message to a reactor had to wait for the end of a preemption.
    pub(crate) delayed_messages: u64,
    /// Whether the reactors that start from now on can be preempted.
    pub(crate) preempts: bool,
}

impl Scheduler {
    /// Creates the scheduler, and returns it with the agents' reactor, which is never preempted.
    pub(crate) fn new(network: &Network, rng: Rng) -> (Self, Core) {
        let mut scheduler =
            Self { network: network.clone(), threads: Vec::new(), rng, delayed_messages: 0, preempts: true };
        let agents = scheduler.start(None, 0).remove(0);
        (scheduler, agents)
    }

    /// Starts the control reactor and the data reactors of a process, and returns them in that order.
    pub(crate) fn start(&mut self, machine: Option<usize>, data_reactors: usize) -> Vec<Core> {
        let class = |bytes, count| ClassConfig { bytes, count };
        let config = PoolConfig { small: class(8 << 10, 256), large: class(132 << 10, 64), policy: MapPolicy::plain() };
        let partitions = NonZeroUsize::new(data_reactors).unwrap_or(NonZeroUsize::MIN);
        let pool = BufPool::partitioned(config, partitions).expect("memory for the buffers of a simulated machine");
        let drivers: Vec<Driver> = (0..=data_reactors).map(|_| Driver::new(&self.network)).collect();
        let boxed = drivers.iter().map(|driver| Box::new(driver.clone()) as Box<dyn driver::Driver>);
        let reactors = SteppedReactor::for_process(boxed, &pool);
        let cores = reactors.iter().map(|reactor| reactor.core().clone()).collect();
        for (reactor, driver) in reactors.into_iter().zip(drivers) {
            let preemptions_permille = machine
                .filter(|_| self.preempts)
                .map_or(0, |_| PREEMPTIONS_PERMILLE[self.rng.index(PREEMPTIONS_PERMILLE.len())]);
            self.threads.push(Thread {
                machine,
                reactor,
                driver,
                state: State::Awake,
                preemptions_permille,
                stall: None,
            });
        }
        cores
    }

    /// Blocks a reactor of a process for a while, as soon as a message wakes it.
    pub(crate) fn stall(&mut self, machine: usize, reactor: CoreId, lasts: Nanos) {
        let is_chosen = |thread: &&mut Thread| thread.machine == Some(machine) && thread.reactor.core().id() == reactor;
        self.threads.iter_mut().filter(is_chosen).for_each(|thread| thread.stall = Some(lasts));
    }

    /// Ends the reactors of a process.
    pub(crate) fn kill(&mut self, machine: Option<usize>) {
        let threads = self.threads.extract_if(.., |thread| thread.machine == machine);
        threads.for_each(|thread| thread.reactor.dismantle());
    }

    /// Runs the reactors until none has anything to do at the current time. Returns when the next one has.
    pub(crate) fn settle(&mut self) -> Result<Option<Nanos>, String> {
        let now = self.network.now();
        let mut awake = Vec::new();
        for _ in 0..ITERATIONS_MAX {
            // Sockets are expensive to check, and data that was sent at this time arrives later.
            let checks_sockets = awake.is_empty();
            let mut due = Nanos::MAX;
            awake.clear();
            for (index, thread) in self.threads.iter().enumerate() {
                match thread.waits_until(now, checks_sockets) {
                    Some(until) => due = due.min(until),
                    None => awake.push(index),
                }
            }
            if !awake.is_empty() {
                let index = awake[self.rng.index(awake.len())];
                self.run(index, now);
            } else if checks_sockets {
                return Ok(Some(due).filter(|due| *due != Nanos::MAX));
            }
        }
        Err("the engines do not become idle".to_owned())
    }

    /// Preempts a reactor that is ready to run, or runs one poll iteration.
    fn run(&mut self, index: usize, now: Nanos) {
        let thread = &mut self.threads[index];
        let was_preempted = matches!(thread.state, State::Preempted { .. });
        if let Some(lasts) = thread.stall.take_if(|_| !was_preempted && thread.driver.is_woken()) {
            thread.state = State::Preempted { until: now + lasts };
            return;
        }
        if !was_preempted && self.rng.permille(thread.preemptions_permille) {
            let most = if self.rng.percent(2) { LONG_PREEMPTION_NS } else { SHORT_PREEMPTION_NS };
            thread.state = State::Preempted { until: now + self.rng.range(1, most) };
            self.delayed_messages += u64::from(thread.driver.is_woken());
            return;
        }
        if !matches!(thread.state, State::Awake) {
            thread.driver.clear_wake_up();
            thread.reactor.end_sleep();
        }
        thread.state = if thread.reactor.step() {
            State::Awake
        } else {
            State::Asleep { until: thread.reactor.prepare_sleep().unwrap_or(Nanos::MAX) }
        };
    }
}

impl Thread {
    /// Returns the time at which the reactor runs at the latest, or `None` if it can run now.
    fn waits_until(&self, now: Nanos, checks_sockets: bool) -> Option<Nanos> {
        let until = match self.state {
            State::Awake => return None,
            State::Asleep { .. } if self.driver.is_woken() || checks_sockets && self.driver.has_events() => {
                return None;
            }
            State::Asleep { until } | State::Preempted { until } => until,
        };
        (until > now).then_some(until)
    }
}
