//! The simulated machines. Each has a disk, may be powered on, and may run an engine.
//!
//! *What it is.* A [`Site`] is the agents' interface to the machines: it shows which engines run, calls their RPC
//! methods, and queues orders to start or kill them. The [`Fleet`] polls all engines, executes the orders between poll
//! iterations, and advances the clock when all engines are idle.
//!
//! *Invariants.* There is one thread, and it never sleeps. The clock jumps from one event to the next.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use addax_engine::app::{App, Options, Phase};
use addax_engine::bdev::lvol::retained::{self, Source, Words};
use addax_engine::bdev::{self, Bufs, IoOp, awaited, examine};
use addax_engine::bdev::{mirror, nvme};
use addax_engine::nvmf;
use addax_engine::reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use addax_engine::reactor::idle::Policy;
use addax_engine::reactor::{CONTROL, Core, Reactor};
use addax_engine::rpc::{self, Methods, When};
use addax_hugepages::{Buf, BufPool, ClassConfig, MapPolicy, PoolConfig};
use futures::channel::oneshot;
use futures::future::{AbortHandle, Abortable, Either, FutureExt, Shared, select};
use nvme_wire::Status;
use serde_json::Value;
use tempfile::TempDir;

use crate::disk::DiskImage;
use crate::driver::Driver;
use crate::net::Network;
use crate::volume::RECOVERY_TIMEOUT_NS;

/// The RPC method that removes the bdev of a simulated disk.
pub const DELETE_DISK: &str = "bdev_sim_delete";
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
    pub(crate) ended: Shared<oneshot::Receiver<()>>,
}

impl Process {
    /// Runs a task in the process. Returns `None` if the process ends first.
    async fn perform<T: 'static>(self, task: impl Future<Output = T> + 'static) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        self.app.core().spawn(async move { drop(sender.send(task.await)) });
        match select(receiver, self.ended).await {
            Either::Left((result, _)) => result.ok(),
            Either::Right(_) => None,
        }
    }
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
    /// The directory of the process's cache file.
    directory: RefCell<Option<TempDir>>,
    cache_losses: Cell<u64>,
    /// The memory that survives a kill.
    retained: RefCell<Option<Words>>,
    /// Dropped when the process ends.
    alive: Cell<Option<oneshot::Sender<()>>>,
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

    /// Returns the file in which the machine's process records a failed flush.
    #[must_use]
    pub fn cache_file(&self, machine: usize) -> Option<PathBuf> {
        self.machines[machine].directory.borrow().as_ref().map(|directory| directory.path().join("cache"))
    }

    /// Returns how often the machine's processes have written that file. Its content is random, so it is not used.
    pub fn count_cache_losses(&self, machine: usize) -> u64 {
        let is_written = self.cache_file(machine).is_some_and(|file| std::fs::remove_file(file).is_ok());
        let losses = &self.machines[machine].cache_losses;
        losses.set(losses.get() + u64::from(is_written));
        losses.get()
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
        let answered = process.perform(async move { handler(app, Some(params).filter(|p| !p.is_null())).await });
        match from.timeout(CALL_NS, answered).await {
            Some(Some(result)) => result.map_err(|e| CallError::Refused(format!("{method}: {}", e.message))),
            _ => Err(CallError::Away),
        }
    }

    /// Performs one I/O on a bdev of a machine, and returns the contents of its buffer. Only a write has `data`.
    ///
    /// # Errors
    /// Returns the status of the I/O, or a path error if the process or the bdev is gone.
    pub async fn io(
        &self,
        (machine, bdev): (usize, &str),
        op: IoOp,
        blocks: Range<u64>,
        data: &[u8],
    ) -> Result<Vec<u8>, Status> {
        const GONE: Status = Status::INTERNAL_PATH_ERROR;
        let process = self.process(machine).ok_or(GONE)?;
        let core = process.app.core().clone();
        let entry = process.app.registry().find(bdev).ok_or(GONE)?;
        let chan = entry.open(&core).map_err(|_| GONE)?;
        let count = blocks.end - blocks.start;
        let buf = match op {
            IoOp::Read => Some(Buf::copy_of(&vec![0xEE; count as usize * entry.bdev.info().block_size as usize])),
            _ => (!data.is_empty()).then(|| Buf::copy_of(data)),
        };
        let buf = buf.map(Buf::into_slice);
        let bufs = Bufs::from_iter(buf.clone());
        let done = process.perform(async move {
            let result = awaited::try_run(&core, &chan, op, (blocks.start, count), bufs).await;
            chan.close(&core);
            result
        });
        done.await.unwrap_or(Err(GONE)).map(|()| buf.map(|buf| buf.to_vec()).unwrap_or_default())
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

fn copy_of(words: &Words) -> Words {
    Arc::new((**words).as_ref().iter().map(|word| AtomicU64::new(word.load(Ordering::Relaxed))).collect::<Vec<_>>())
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
    methods.add(DELETE_DISK, When::Runtime, |app, _| async move {
        app.registry().unregister(app.core(), "disk").await?;
        Ok(Value::Null)
    });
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
            directory: RefCell::default(),
            cache_losses: Cell::new(0),
            retained: RefCell::default(),
            alive: Cell::default(),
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
                Source::Simulated(Arc::clone(machine.retained.borrow_mut().get_or_insert_with(retained::empty)))
                    .install(&app);
                let methods = Rc::new(methods());
                examine::start(&app, methods.examiners.clone());
                let (alive, ended) = oneshot::channel();
                machine.directory.replace(Some(TempDir::new().expect("a directory for a simulated machine")));
                machine.alive.set(Some(alive));
                *machine.process.borrow_mut() =
                    Some(Process { app, methods, run: site.runs.get(), ended: ended.shared() });
                self.reactors[number] = Some(reactor);
            }
            Order::Kill | Order::PowerOff => {
                let power = order == Order::PowerOff;
                site.network.ended(number, power);
                machine.process.borrow_mut().take();
                machine.alive.take();
                // Tasks of the process still run when their requests are cancelled, but must have no effect.
                site.count_cache_losses(number);
                machine.directory.take();
                // The memory is sometimes lost without the power, as when a container gets a new tmpfs.
                let kept = machine.retained.take().filter(|_| !power && !site.runs.get().is_multiple_of(5));
                machine.retained.replace(kept.as_ref().map(copy_of));
                machine.disk_image.disconnect();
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
        // The cancelled tasks are in a queue of the thread, which must be empty when the thread ends.
        reactor(&self.site.network, 1).settle(POLLS_MAX);
    }

    /// Runs a task until it ends or `interrupt` returns true.
    pub(crate) fn drive(
        &mut self,
        task: impl Future<Output = Result<(), String>> + 'static,
        interrupt: impl Fn() -> bool,
    ) -> Result<(), String> {
        let result = Rc::new(RefCell::new(None));
        let (handle, registration) = AbortHandle::new_pair();
        let output = Rc::clone(&result);
        self.agents().spawn(async move { drop(output.replace(Abortable::new(task, registration).await.ok())) });
        self.run(self.site().network.now() + RECOVERY_TIMEOUT_NS, || result.borrow().is_some() || interrupt())?;
        handle.abort();
        result.take().unwrap_or(Ok(()))
    }

    /// Polls the reactors in turn and executes orders until nothing happens. Returns the time of the next timer.
    fn settle(&mut self) -> Result<Option<Nanos>, String> {
        let count = self.reactors.len() + 1;
        let mut idle = 0;
        let mut due = None;
        for index in (0..count).cycle().take(POLLS_MAX as usize) {
            if let Some(reactor) = self.reactors.get_mut(index).map_or(Some(&mut self.agents), Option::as_mut) {
                let (worked, next) = reactor.settle(POLLS_MAX).ok_or("an engine does not come to rest")?;
                if worked {
                    idle = 0;
                    due = None;
                }
                due = next.map(|next| next.min(due.unwrap_or(next))).or(due);
            }
            idle += 1;
            if idle == count {
                let orders = self.site.orders.take();
                if orders.is_empty() {
                    return Ok(due);
                }
                orders.into_iter().for_each(|(machine, order)| self.execute(machine, order));
                idle = 0;
                due = None;
            }
        }
        Err("the engines do not come to rest".to_owned())
    }

    /// Runs until `done` returns true.
    ///
    /// # Errors
    /// Fails if that has not happened by `limit`, or if an engine never becomes idle.
    pub fn run(&mut self, limit: Nanos, done: impl Fn() -> bool) -> Result<(), String> {
        loop {
            let due = self.settle()?;
            if done() {
                return Ok(());
            }
            if !self.site.network.advance(due, limit) {
                return Err(format!("not done after {} s", limit / NANOS_PER_S));
            }
        }
    }
}
