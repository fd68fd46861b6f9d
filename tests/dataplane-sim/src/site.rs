//! The simulated machines. Each has a disk, may be powered on, and may run an engine.
//!
//! *What it is.* A [`Site`] is the agents' interface to the machines: it shows which engines run, calls their RPC
//! methods, and queues orders to start or kill them. The [`Fleet`] polls all engines, executes the orders between poll
//! iterations, and advances the clock when all engines are idle.
//!
//! *Invariants.* There is one thread, and it never sleeps. The clock jumps from one event to the next.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use addax_engine::app::{App, Options, Phase};
use addax_engine::bdev::{self, examine};
use addax_engine::bdev::{mirror, nvme};
use addax_engine::nvmf;
use addax_engine::reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use addax_engine::reactor::idle::Policy;
use addax_engine::reactor::{CONTROL, Core, Reactor};
use addax_engine::rpc::{self, Methods};
use addax_hugepages::{BufPool, ClassConfig, MapPolicy, PoolConfig};
use futures::channel::oneshot;
use serde_json::Value;

use crate::disk::DiskImage;
use crate::driver::Driver;
use crate::net::Network;

/// Timeout of an RPC call.
const CALL_NS: Nanos = 20 * NANOS_PER_S;
/// Number of poll iterations without the clock advancing after which an engine is considered stuck.
const POLLS_MAX: u32 = 1_000_000;

/// Error of an RPC call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallError {
    /// The engine is not running, or did not respond in time.
    Away,
    /// The engine returned this error.
    Refused(String),
}

/// A running data-plane process.
#[derive(Clone)]
pub struct Process {
    pub app: App,
    methods: Rc<Methods>,
    /// Incarnation ID, which distinguishes the process from earlier ones on the machine.
    pub run: u64,
}

/// An action that is applied to a machine between two poll iterations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    Start,
    /// Kills the machine's engine.
    Kill,
    /// Cuts the machine's power.
    PowerOff,
}

struct Machine {
    disk_image: DiskImage,
    /// Number of times that the machine has booted.
    boot: Cell<u64>,
    process: RefCell<Option<Process>>,
}

/// The agents' interface to the simulated machines.
pub struct Site {
    pub network: Network,
    machines: Vec<Machine>,
    orders: RefCell<Vec<(usize, Order)>>,
    runs: Cell<u64>,
    pub trace: bool,
}

impl Site {
    /// Returns the machine's data-plane process, if it is running.
    #[must_use]
    pub fn process(&self, machine: usize) -> Option<Process> {
        self.machines[machine].process.borrow().clone()
    }

    /// Returns the contents of a machine's disk.
    #[must_use]
    pub fn disk_image(&self, machine: usize) -> &DiskImage {
        &self.machines[machine].disk_image
    }

    /// Returns the number of times that a machine has booted.
    #[must_use]
    pub fn boot(&self, machine: usize) -> u64 {
        self.machines[machine].boot.get()
    }

    pub fn order(&self, machine: usize, order: Order) {
        self.orders.borrow_mut().push((machine, order));
    }

    /// Prints an event if tracing is enabled.
    pub fn log_event(&self, text: impl FnOnce() -> String) {
        if self.trace {
            let now = self.network.now();
            println!("{:>6}.{:03} {}", now / NANOS_PER_MS, now / 1000 % 1000, text());
        }
    }

    /// Calls an RPC method of a machine's engine.
    ///
    /// # Errors
    /// Fails if the engine does not respond or returns an error.
    pub async fn call(&self, from: &Core, machine: usize, method: &str, params: Value) -> Result<Value, CallError> {
        let process = self.process(machine).ok_or(CallError::Away)?;
        let found = process.methods.table.get(method).ok_or_else(|| CallError::Refused(format!("no {method}")))?;
        let handler = Rc::clone(&found.handler);
        let app = process.app.clone();
        let (answer, answered) = oneshot::channel();
        process.app.core().spawn(async move {
            let _ = answer.send(handler(app, Some(params).filter(|p| !p.is_null())).await);
        });
        match from.timeout(CALL_NS, answered).await {
            Some(Ok(result)) => result.map_err(|e| CallError::Refused(format!("{method}: {}", e.message))),
            _ => Err(CallError::Away),
        }
    }
}

/// The reactors of all machines, and the reactor that runs the agents and operators.
pub struct Fleet {
    site: Rc<Site>,
    reactors: Vec<Option<Reactor>>,
    agents: Reactor,
}

fn reactor(network: &Network, buffers: u32) -> Reactor {
    let policy = MapPolicy::plain();
    let class = |bytes, count| ClassConfig { bytes, count };
    let config = PoolConfig { small: class(8 << 10, 4 * buffers), large: class(132 << 10, buffers), policy };
    let pool = BufPool::new(config).expect("memory for the buffers of a simulated machine");
    let (reactor, peer) = Reactor::new(CONTROL, Box::new(Driver::new(network)), pool, Policy::SLEEP);
    reactor.set_peers(Arc::new(vec![peer]));
    reactor
}

fn methods() -> Methods {
    let mut methods = Methods::default();
    rpc::bdev::register(&mut methods);
    examine::register(&mut methods);
    bdev::rpc::register(&mut methods);
    nvme::register(&mut methods);
    bdev::lvol::register(&mut methods);
    mirror::register(&mut methods);
    nvmf::register(&mut methods);
    methods
}

impl Fleet {
    /// Creates `machines` machines, all powered off.
    #[must_use]
    pub fn new(machines: usize, seed: u64, trace: bool) -> Self {
        let network = Network::new(seed);
        let machine = |number: usize| Machine {
            disk_image: DiskImage::new(seed.rotate_left(7) ^ number as u64),
            boot: Cell::new(0),
            process: RefCell::default(),
        };
        let agents = reactor(&network, 1);
        let orders = RefCell::default();
        let runs = Cell::new(0);
        let site = Rc::new(Site { network, machines: (0..machines).map(machine).collect(), orders, runs, trace });
        Self { site, reactors: (0..machines).map(|_| None).collect(), agents }
    }

    #[must_use]
    pub fn site(&self) -> &Rc<Site> {
        &self.site
    }

    /// Returns the reactor that runs the agents, operators and checks.
    #[must_use]
    pub fn agents(&self) -> &Core {
        self.agents.core()
    }

    fn execute(&mut self, number: usize, order: Order) {
        let site = Rc::clone(&self.site);
        let machine = &site.machines[number];
        site.log_event(|| format!("machine {number}: {order:?}"));
        match order {
            Order::Start if self.reactors[number].is_some() => {}
            Order::Start => {
                site.network.power_on(number);
                if machine.boot.get() == 0 {
                    machine.boot.set(1);
                }
                site.runs.set(site.runs.get() + 1);
                let reactor = reactor(&site.network, 64);
                let options = Options {
                    rpc_socket: "/nonexistent".into(),
                    cpus: vec![0],
                    interrupt_mode: false,
                    rebuild_limit: Arc::default(),
                    check_invariants: true,
                };
                let app = App::new(reactor.core().clone(), Rc::new(site.network.net(number)), options);
                app.set_phase(Phase::Runtime);
                let methods = Rc::new(methods());
                examine::start(&app, methods.examiners.clone());
                *machine.process.borrow_mut() = Some(Process { app, methods, run: site.runs.get() });
                self.reactors[number] = Some(reactor);
            }
            Order::Kill | Order::PowerOff => {
                let power = order == Order::PowerOff;
                site.network.ended(number, power);
                machine.process.borrow_mut().take();
                if let Some(reactor) = self.reactors[number].take() {
                    reactor.dismantle();
                }
                if power {
                    machine.disk_image.lose_power();
                    machine.boot.set(machine.boot.get() + 1);
                }
            }
        }
    }

    /// Executes the pending orders and shuts down the agents' reactor.
    pub fn close(mut self) {
        for (machine, order) in self.site.orders.take() {
            self.execute(machine, order);
        }
        self.agents.dismantle();
    }

    /// Runs until `done` returns true.
    ///
    /// # Errors
    /// Fails if that has not happened by `limit`, or if an engine never becomes idle.
    pub fn run(&mut self, limit: Nanos, done: impl Fn() -> bool) -> Result<(), String> {
        loop {
            let mut due: Option<Nanos> = None;
            for turn in 0.. {
                let mut worked = false;
                due = None;
                for reactor in self.reactors.iter_mut().flatten().chain([&mut self.agents]) {
                    let (any, next) = reactor.settle(POLLS_MAX).ok_or("an engine does not come to rest")?;
                    worked |= any;
                    due = [due, next].into_iter().flatten().min();
                }
                for (machine, order) in self.site.orders.take() {
                    worked = true;
                    self.execute(machine, order);
                }
                if !worked {
                    break;
                }
                if turn > POLLS_MAX {
                    return Err("the engines do not come to rest".to_owned());
                }
            }
            if done() {
                return Ok(());
            }
            let next = [due, self.site.network.next_arrival()].into_iter().flatten().min();
            match next {
                Some(next) if next <= limit => self.site.network.set_now(next.max(self.site.network.now())),
                _ => return Err(format!("not done after {} s", limit / NANOS_PER_S)),
            }
        }
    }
}
