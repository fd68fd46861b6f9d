//! Starts and stops the reactors. The calling thread becomes the control core, and a [`Platform`] provides the data
//! cores.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};

use addax_hugepages::BufPool;
use engine_reactor::idle::Policy;
use engine_reactor::net::KernelNet;
use engine_reactor::system::SystemDriver;
use engine_reactor::{CONTROL, Core, CoreId, Peer, Reactor};
use futures::future::LocalBoxFuture;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::app::{App, Options};
use crate::rpc::Methods;

/// Startup configuration.
#[derive(Debug, Clone)]
pub struct StartConfig {
    /// CPUs to run on. Each one gets a data core that is pinned to it.
    pub cpus: Vec<u32>,
    pub pool: BufPool,
    pub options: Options,
    /// Whether threads are pinned. They are not if the machine has too few CPUs for its nodes.
    pub pin: bool,
}

impl StartConfig {
    /// Returns the policy of a data core that spins.
    #[must_use]
    pub fn spin_policy(&self) -> Policy {
        if self.pin { Policy::POLL } else { Policy::SHARED }
    }
}

/// The environment that runs the data cores: plain [`Threads`], or SPDK's reactors.
pub trait Platform {
    /// Returns the name of the binary.
    fn name(&self) -> &'static str;
    /// Starts data core 1, 2 and so on, one on each CPU of `config`, and returns them in that order.
    ///
    /// # Errors
    /// Fails if a core cannot be started.
    fn start(&self, config: &StartConfig) -> io::Result<Vec<Peer>>;
    /// Adds the platform's RPC methods.
    fn register(&self, _app: &App, _methods: &mut Methods) {}
    /// Stops the I/O of the platform's frontends for a graceful shutdown.
    fn pause_frontends(&self, _app: &App) -> LocalBoxFuture<'static, ()> {
        Box::pin(async {})
    }
    /// Stops the data cores and waits for them. The control core has already stopped.
    fn stop(&self, cores: &[Peer]);
}

/// Runs each data core on a thread of its own.
#[derive(Debug, Default)]
pub struct Threads(RefCell<Vec<JoinHandle<()>>>);

impl Platform for Threads {
    fn name(&self) -> &'static str {
        "addax-engine"
    }

    fn start(&self, config: &StartConfig) -> io::Result<Vec<Peer>> {
        let StartConfig { cpus, pool, options, .. } = config;
        let pin = config.pin;
        let policy = if options.interrupt_mode { Policy::SLEEP } else { config.spin_policy() };
        let start = |(id, cpu): (u32, &u32)| {
            let (sender, created) = mpsc::channel();
            let pool = pool.clone();
            let cpu = *cpu;
            self.0.borrow_mut().push(thread::Builder::new().name(format!("reactor_{cpu}")).spawn(move || {
                if pin {
                    pin_to(cpu);
                }
                match SystemDriver::open(Some(&pool)) {
                    Ok(driver) => {
                        let (mut reactor, peer) = data_core(CoreId(id), pin.then_some(cpu), driver, pool, policy);
                        let _ = sender.send(Ok(peer));
                        reactor.run();
                    }
                    Err(error) => drop(sender.send(Err(error))),
                }
            })?);
            created.recv().map_err(|_| io::Error::other("a reactor thread exited during startup"))?
        };
        (1..).zip(cpus).map(start).collect()
    }

    fn stop(&self, cores: &[Peer]) {
        cores.iter().for_each(|peer| peer.mail.post(Core::stop));
        for thread in self.0.take() {
            let _ = thread.join();
        }
    }
}

/// Runs the engine until [`Core::stop`] is called on the control core. The calling thread becomes the control core.
///
/// `init` is called on the control core once all cores are running.
///
/// # Errors
/// Fails if a core cannot be started.
pub fn run(config: StartConfig, init: impl FnOnce(App) + 'static) -> io::Result<()> {
    run_on(&Threads::default(), config, init)
}

/// Like [`run`], with the data cores of `platform`.
pub fn run_on(platform: &dyn Platform, config: StartConfig, init: impl FnOnce(App) + 'static) -> io::Result<()> {
    // The usual soft limit of 1024 is too low for many volumes, and would shrink the pools of pending connections.
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    if let Err(error) = setrlimit(Resource::RLIMIT_NOFILE, most, most) {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
    let driver = SystemDriver::open(None)?.driver;
    let (mut control, control_peer) = Reactor::new(CONTROL, driver, config.pool.clone(), Policy::SLEEP);
    control_peer.stats.tid.store(thread_id(), Ordering::Relaxed);
    let peers = Arc::new([vec![control_peer], platform.start(&config)?].concat());
    for peer in &peers[1..] {
        // This is the first message of each data core, so none has needed its peers yet.
        let peers = Arc::clone(&peers);
        peer.mail.post(move |core| core.set_peers(peers));
    }
    control.set_peers(Arc::clone(&peers));
    let app = App::new(control.core().clone(), Rc::new(KernelNet), config.options);
    control.core().defer(move |_| init(app));
    control.run();
    platform.stop(&peers[1..]);
    Ok(())
}

/// Creates a data core on the calling thread, which may be pinned to `cpu`.
/// The core takes its buffers from one partition of the pool.
#[must_use]
pub fn data_core(id: CoreId, cpu: Option<u32>, system: SystemDriver, pool: BufPool, policy: Policy) -> (Reactor, Peer) {
    let pool = pool.partition(id.0 as usize);
    let (reactor, peer) = Reactor::new(id, system.driver, pool, policy);
    peer.stats.tid.store(thread_id(), Ordering::Relaxed);
    (reactor, Peer { cpu, ..peer })
}

fn thread_id() -> u64 {
    nix::unistd::gettid().as_raw() as u64
}

fn pin_to(cpu: u32) {
    let mut set = nix::sched::CpuSet::new();
    let pinned =
        set.set(cpu as usize).and_then(|()| nix::sched::sched_setaffinity(nix::unistd::Pid::from_raw(0), &set));
    if let Err(error) = pinned {
        tracing::warn!(cpu, %error, "cannot pin the reactor to its CPU; running unpinned");
    }
}
