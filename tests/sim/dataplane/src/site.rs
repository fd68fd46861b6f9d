//! The simulated machines. Each has a disk, may be powered on, and may run an engine.
//!
//! *What it is.* A [`Site`] is the agents' interface to the machines: it shows which engines run, calls their RPC
//! methods, and queues orders to start or kill them. The [`Fleet`] runs all engines, executes the orders between poll
//! iterations, and advances the clock when no reactor can run. Like a real process, an engine has a control reactor and
//! one or more data reactors. The seed chooses their number at each start.
//!
//! *Invariants.* There is one thread, and it never sleeps. The clock jumps from one event to the next.

use std::cell::{Cell, RefCell};
use std::ops::{Range, RangeInclusive};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use addax_engine::bdev::lvol::retained::{self, Source, Words};
use addax_engine::bdev::{mirror, nvme};
use addax_hugepages::Buf;
use engine_app::rpc::{Methods, When};
use engine_app::{App, Options, Phase, examine, rpc};
use engine_bdev::registry::Access;
use engine_bdev::{Bufs, IoOp, awaited};
use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use engine_reactor::{Core, CoreId};
use futures::channel::oneshot;
use futures::future::{AbortHandle, Abortable, Either, FutureExt, Shared, join_all, select};
use mirror_sim::Rng;
use nvme_wire::Status;
use serde_json::Value;
use tempfile::TempDir;

use crate::disk::{BLOCK_BYTES, DiskImage};
use crate::net::Network;
use crate::run::{Broken, Outcome, Setup};
use crate::scheduler::Scheduler;
use crate::volume::RECOVERY_TIMEOUT_NS;

/// The RPC method that removes the bdev of a simulated disk.
pub const DELETE_DISK: &str = "bdev_sim_delete";
/// Timeout of an RPC call.
const CALL_NS: Nanos = 20 * NANOS_PER_S;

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
    /// The data reactors.
    pub(crate) data_cores: Rc<[Core]>,
    methods: Rc<Methods>,
    /// Incarnation ID, which distinguishes the process from earlier ones on the machine.
    pub run: u64,
    pub(crate) ended: Shared<oneshot::Receiver<()>>,
}

impl Process {
    /// Runs a task on a reactor of the process. Returns `None` if the process ends first.
    pub(crate) async fn perform<T: 'static>(&self, core: &Core, task: impl Future<Output = T> + 'static) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        core.spawn(async move { drop(sender.send(task.await)) });
        match select(receiver, self.ended.clone()).await {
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
    /// Blocks a reactor for the given time, as soon as a message wakes it.
    Stall(CoreId, Nanos),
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
    rng: RefCell<Rng>,
    pub trace: bool,
}

impl Site {
    /// Returns the machine's data-plane process, if it is running.
    #[must_use]
    pub fn process(&self, machine: usize) -> Option<Process> {
        self.machines[machine].process.borrow().clone()
    }

    /// Returns the simulated time.
    pub(crate) fn now(&self) -> Duration {
        Duration::from_nanos(self.network.now())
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

    /// Returns a random data reactor of a process.
    pub(crate) fn any_data_core(&self, process: &Process) -> Core {
        process.data_cores[self.rng.borrow_mut().index(process.data_cores.len())].clone()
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
        let response = self.request(from, machine, method, params).await.ok_or(CallError::Away)?;
        response.map_err(|error| CallError::Refused(format!("{method}: {}", error.message)))
    }

    /// Like [`Self::call`], but returns the engine's own response, or `None` if there is none.
    pub(crate) async fn request(
        &self,
        from: &Core,
        machine: usize,
        method: &str,
        params: Value,
    ) -> Option<Result<Value, rpc::RpcError>> {
        let process = self.process(machine)?;
        let found = process.methods.table.get(method).unwrap_or_else(|| panic!("the engine has no method {method}"));
        let handler = Rc::clone(&found.handler);
        let app = process.app.clone();
        let call = async move { handler(app, Some(params).filter(|p| !p.is_null())).await };
        from.timeout(CALL_NS, process.perform(process.app.core(), call)).await?
    }

    /// Performs one I/O on a bdev from any data reactor of a machine, and returns the contents of its buffer. Only a
    /// write has `data`.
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
        let core = self.any_data_core(&process);
        // The descriptor keeps the bdev from being removed before the reactor has opened its channel.
        let descriptor = process.app.registry().open(bdev, Access::ReadOnly, |_| {}).map_err(|_| GONE)?;
        let entry = Arc::clone(descriptor.entry());
        let count = blocks.end - blocks.start;
        let buf = match op {
            IoOp::Read => Some(Buf::copy_of(&vec![0xEE; count as usize * entry.bdev.info().block_size as usize])),
            _ => (!data.is_empty()).then(|| Buf::copy_of(data)),
        };
        let buf = buf.map(Buf::into_slice);
        let bufs = Bufs::from_iter(buf.clone());
        let there = core.clone();
        let done = process.perform(&there, async move {
            let chan = entry.open(&core).map_err(|_| GONE)?;
            let result = awaited::try_run(&core, &chan, op, (blocks.start, count), bufs).await;
            chan.close(&core);
            result
        });
        done.await.unwrap_or(Err(GONE)).map(|()| buf.map(|buf| buf.to_vec()).unwrap_or_default())
    }

    /// Keeps `depth` sequential requests of `blocks` blocks in flight while `goes_on` holds for their number, and returns their
    /// latencies.
    pub(crate) async fn stream(
        &self,
        (machine, bdev): (usize, &str),
        op: IoOp,
        (blocks, depth): (u64, usize),
        goes_on: impl Fn(u64) -> bool + 'static,
    ) -> Result<Vec<Nanos>, String> {
        let gone = || format!("{bdev} on machine {machine} is gone");
        let process = self.process(machine).ok_or_else(gone)?;
        let entry = process.app.registry().find(bdev).ok_or_else(gone)?;
        let there = self.any_data_core(&process);
        let core = there.clone();
        let work = async move {
            let chan = entry.open(&core).map_err(|error| error.to_string())?;
            let next = Cell::new(0);
            let worker = async || {
                let buf = Buf::copy_of(&vec![1; blocks as usize * BLOCK_BYTES]).into_slice();
                let mut latencies = Vec::new();
                while goes_on(next.get()) {
                    let lba = next.replace(next.get() + 1) * blocks % entry.bdev.num_blocks();
                    let start = core.now();
                    awaited::try_run(&core, &chan, op, (lba, blocks), Bufs::from_iter([buf.clone()])).await?;
                    latencies.push(core.now() - start);
                }
                Ok(latencies)
            };
            let latencies: Result<Vec<_>, Status> = join_all((0..depth).map(|_| worker())).await.into_iter().collect();
            chan.close(&core);
            Ok(latencies.map_err(|status| format!("{op:?} has failed: {status:?}"))?.concat())
        };
        process.perform(&there, work).await.ok_or_else(gone)?
    }
}

/// The reactors of all machines, and the reactor that runs the agents and operators.
pub struct Fleet {
    site: Rc<Site>,
    scheduler: Scheduler,
    agents: Core,
    /// Number of data reactors that a process may have.
    reactors: RangeInclusive<usize>,
}

fn copy_of(words: &Words) -> Words {
    Arc::new((**words).as_ref().iter().map(|word| AtomicU64::new(word.load(Ordering::Relaxed))).collect::<Vec<_>>())
}

fn methods() -> Methods {
    let mut methods = Methods::default();
    rpc::bdev::register(&mut methods);
    examine::register(&mut methods);
    engine_app::rpc::devices::register(&mut methods);
    nvme::register(&mut methods);
    addax_engine::bdev::lvol::register(&mut methods);
    mirror::register(&mut methods);
    engine_app::placeholder::register(&mut methods);
    nvme_target::register(&mut methods);
    methods.add(DELETE_DISK, When::Runtime, |app, _| async move {
        app.registry().unregister(app.core(), "disk").await?;
        Ok(Value::Null)
    });
    methods
}

impl Fleet {
    /// Creates `machines` machines, all powered off.
    #[must_use]
    pub fn new(machines: usize, setup: &Setup) -> Self {
        let Setup { seed, trace, broken, .. } = *setup;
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
        let machines: Vec<Machine> = (0..machines).map(machine).collect();
        if broken == Some(Broken::Lock) {
            machines.iter().for_each(|machine| machine.disk_image.grant_every_lock());
        }
        let mut rng = Rng::salted(seed.rotate_left(41) ^ u64::MAX);
        let (scheduler, agents) = Scheduler::new(&network, rng.fork());
        let orders = RefCell::default();
        let runs = Cell::new(0);
        let site = Rc::new(Site { network, machines, orders, runs, rng: RefCell::new(rng), trace });
        Self { site, scheduler, agents, reactors: setup.reactors.clone() }
    }

    #[must_use]
    pub fn site(&self) -> &Rc<Site> {
        &self.site
    }

    /// Returns the reactor that runs the agents, operators and checks.
    #[must_use]
    pub fn agents(&self) -> &Core {
        &self.agents
    }

    /// Gives the reactors of all later processes dedicated CPUs, so that latencies depend only on the disks and the network.
    pub fn disable_preemptions(&mut self) {
        self.scheduler.preempts = false;
    }

    fn execute(&mut self, number: usize, order: Order) {
        let site = Rc::clone(&self.site);
        let machine = &site.machines[number];
        site.log_event(|| format!("machine {number}: {order:?}"));
        match order {
            Order::Start if machine.process.borrow().is_some() => {}
            Order::Start => {
                site.network.power_on(number);
                if machine.boot.get() == 0 {
                    machine.boot.set(1);
                }
                site.runs.set(site.runs.get() + 1);
                let choices = self.reactors.clone().count();
                let data_reactors = self.reactors.start() + site.rng.borrow_mut().index(choices);
                site.log_event(|| format!("machine {number} has {data_reactors} data reactors"));
                let cores = self.scheduler.start(Some(number), data_reactors);
                let options = Options {
                    rpc_socket: "/nonexistent".into(),
                    cpus: (0..data_reactors as u32).collect(),
                    interrupt_mode: false,
                    rebuild_limit: Arc::default(),
                    check_invariants: true,
                };
                let app = App::new(cores[0].clone(), Rc::new(site.network.net(number)), options);
                app.set_phase(Phase::Runtime);
                Source::Simulated(Arc::clone(machine.retained.borrow_mut().get_or_insert_with(retained::empty)))
                    .install(&app);
                let methods = Rc::new(methods());
                examine::start(&app, methods.examiners.clone());
                let (alive, ended) = oneshot::channel();
                machine.directory.replace(Some(TempDir::new().expect("a directory for a simulated machine")));
                machine.alive.set(Some(alive));
                *machine.process.borrow_mut() = Some(Process {
                    app,
                    data_cores: cores[1..].into(),
                    methods,
                    run: site.runs.get(),
                    ended: ended.shared(),
                });
            }
            Order::Stall(reactor, lasts) => self.scheduler.stall(number, reactor, lasts),
            Order::Kill | Order::PowerOff => {
                let power = order == Order::PowerOff;
                site.network.ended(number, power);
                machine.process.borrow_mut().take();
                machine.alive.take();
                // The destructors of the process still run, but must have no effect.
                site.count_cache_losses(number);
                machine.directory.take();
                // The memory is sometimes lost without the power, as when a container gets a new tmpfs.
                let kept = machine.retained.take().filter(|_| !power && !site.runs.get().is_multiple_of(5));
                machine.retained.replace(kept.as_ref().map(copy_of));
                machine.disk_image.disconnect();
                self.scheduler.kill(Some(number));
                if power {
                    machine.disk_image.lose_power();
                    machine.boot.set(machine.boot.get() + 1);
                } else {
                    self.agents.spawn(machine.disk_image.clone().complete_late_writes(self.agents.clone()));
                }
            }
        }
    }

    /// Ends all processes, and returns the statistics of the disks and the reactors.
    pub fn close(mut self) -> Outcome {
        let mut outcome = Outcome { delayed_messages: self.scheduler.delayed_messages, ..Outcome::default() };
        for machine in 0..self.site.machines.len() {
            outcome.drives += self.site.disk_image(machine).counts();
            // A kill would leave a task behind that completes the late writes.
            self.execute(machine, Order::PowerOff);
        }
        self.scheduler.kill(None);
        outcome
    }

    /// Runs a task until it ends or `interrupt` returns true.
    pub(crate) fn drive(
        &mut self,
        task: impl Future<Output = Result<(), String>> + 'static,
        interrupt: impl Fn() -> bool,
    ) -> Result<(), String> {
        self.drive_for(RECOVERY_TIMEOUT_NS, task, interrupt)
    }

    /// Like [`Self::drive`], with another timeout.
    pub(crate) fn drive_for(
        &mut self,
        timeout: Nanos,
        task: impl Future<Output = Result<(), String>> + 'static,
        interrupt: impl Fn() -> bool,
    ) -> Result<(), String> {
        let result = Rc::new(RefCell::new(None));
        let (handle, registration) = AbortHandle::new_pair();
        let output = Rc::clone(&result);
        self.agents().spawn(async move { drop(output.replace(Abortable::new(task, registration).await.ok())) });
        self.run(self.site().network.now() + timeout, || result.borrow().is_some() || interrupt())?;
        handle.abort();
        result.take().unwrap_or(Ok(()))
    }

    /// Runs the reactors and executes orders until nothing happens. Returns the time at which a reactor runs next.
    fn settle(&mut self) -> Result<Option<Nanos>, String> {
        loop {
            let due = self.scheduler.settle()?;
            let orders = self.site.orders.take();
            if orders.is_empty() {
                return Ok(due);
            }
            orders.into_iter().for_each(|(machine, order)| self.execute(machine, order));
        }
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
