//! Methods about the process: `rpc_get_methods`, `spdk_get_version`, `framework_*`, `thread_get_stats`, logging,
//! signals, and Addax's own `addax_get_info`, `addax_get_liveness` and `addax_wait_events`.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::atomic::Ordering;

use engine_reactor::{CONTROL, Peer};
use engine_rpc::request::WaitEvents;
use engine_rpc::{EngineInfo, method};
use futures::channel::oneshot;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Methods, RpcError, RpcResult, When, params};
use crate::app::App;

/// Ticks per second in every response that has a `tick_rate`. A tick is one nanosecond.
pub const TICK_RATE: u64 = 1_000_000_000;

/// The SPDK release whose interfaces this engine implements.
const SPDK_COMPATIBLE: (u64, u64, u64) = (26, 9, 0);

/// Coordinates the transition to the runtime phase between the startup task and the RPC calls that wait for it.
#[derive(Default)]
pub struct InitGate {
    start: RefCell<Option<oneshot::Sender<()>>>,
    waiting: RefCell<Vec<oneshot::Sender<()>>>,
    started: Cell<bool>,
}

impl InitGate {
    /// Resolves when `framework_start_init` is called.
    pub fn wait_for_start(&self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        *self.start.borrow_mut() = Some(sender);
        receiver
    }

    /// Marks startup as complete and wakes all waiters.
    pub fn finished(&self) {
        self.started.set(true);
        for waiter in self.waiting.borrow_mut().drain(..) {
            let _ = waiter.send(());
        }
    }

    async fn reached(&self) -> bool {
        if self.started.get() {
            return true;
        }
        let (sender, receiver) = oneshot::channel();
        self.waiting.borrow_mut().push(sender);
        receiver.await.is_ok()
    }
}

/// Adds this module's methods; `methods` is filled in after all modules have registered.
pub fn register(m: &mut Methods, methods: Rc<OnceCell<Rc<Methods>>>) {
    m.add(method::rpc_get_methods.name, When::Always, move |app, params| {
        let methods = methods.get().cloned();
        async move { get_methods(&app, methods.as_deref(), params) }
    });
    m.add(method::spdk_get_version.name, When::Always, |_, params| async move {
        params::none(params.as_ref(), "spdk_get_version method")?;
        Ok(version())
    });
    m.add(method::framework_start_init.name, When::Startup, |app, params| async move {
        params::none(params.as_ref(), "framework_start_init")?;
        let gate = app.module(InitGate::default);
        let Some(start) = gate.start.borrow_mut().take() else {
            return Err(RpcError::internal("framework_initialization failed"));
        };
        let _ = start.send(());
        if gate.reached().await { Ok(json!(true)) } else { Err(RpcError::internal("framework_initialization failed")) }
    });
    m.add(method::framework_wait_init.name, When::Always, |app, params| async move {
        params::none(params.as_ref(), "framework_wait_init")?;
        let gate = app.module(InitGate::default);
        gate.reached().await;
        Ok(json!(true))
    });
    m.add("framework_get_reactors", When::Runtime, |app, params| async move {
        params::none(params.as_ref(), "`framework_get_reactors`")?;
        Ok(reactors(&app))
    });
    m.add("framework_get_scheduler", When::Always, |_, params| async move {
        params::none(params.as_ref(), "framework_get_scheduler")?;
        Ok(json!({ "scheduler_name": "static", "scheduler_period": 0 }))
    });
    m.add("thread_get_stats", When::Runtime, |app, params| async move {
        if params.is_some() {
            return Err(RpcError::invalid_params("'thread_get_stats' requires no arguments"));
        }
        let threads: Vec<_> = app.core().peers().iter().map(thread).collect();
        Ok(json!({ "tick_rate": TICK_RATE, "threads": threads }))
    });
    m.add("thread_get_pollers", When::Runtime, |app, params| async move {
        params::none(params.as_ref(), "'thread_get_pollers'")?;
        // The reactors are driven by events and have no pollers.
        let thread = |peer: &Peer| {
            json!({ "name": thread_name(peer), "id": peer.id.0 + 1,
                "active_pollers": [], "timed_pollers": [], "paused_pollers": [] })
        };
        Ok(json!({ "tick_rate": TICK_RATE, "threads": app.core().peers().iter().map(thread).collect::<Vec<_>>() }))
    });
    m.add("spdk_kill_instance", When::Runtime, |_, params| async move { kill(params) });
    register_logging(m);
    m.add(method::addax_get_info.name, When::Always, |app, params| async move {
        params::none(params.as_ref(), "addax_get_info")?;
        let mut data_plane = engine_rpc::DataPlane::clone(&app.module(engine_rpc::DataPlane::default));
        data_plane.capabilities.extend([engine_rpc::Capability::DroppableLvols, engine_rpc::Capability::Lanes]);
        data_plane
            .capabilities
            .extend(engine_reactor::system::has_io_uring().then_some(engine_rpc::Capability::IoUring));
        Ok(json!(EngineInfo {
            engine_incarnation: app.instance().to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            pid: std::process::id(),
            data_plane,
        }))
    });
    m.add(method::addax_get_liveness.name, When::Always, |app, params| async move {
        params::none(params.as_ref(), "addax_get_liveness")?;
        Ok(json!(crate::liveness::check(app.core()).await))
    });
    m.add(method::addax_wait_events.name, When::Runtime, |app, params| async move {
        let request: WaitEvents = params::decode(params, params::invalid_parameters)?;
        Ok(app.events().wait(request.after, request.timeout_ms).await)
    });
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GetMethods {
    #[serde(default)]
    current: bool,
    /// No method has an alias.
    #[serde(default, rename = "include_aliases")]
    _include_aliases: bool,
}

fn get_methods(app: &App, methods: Option<&Methods>, params: Option<Value>) -> RpcResult {
    let request: GetMethods = params::decode(params, params::invalid_parameters)?;
    let names: Vec<_> = methods
        .iter()
        .flat_map(|m| m.order.iter().rev().filter_map(|name| m.table.get(name).map(|method| (name, method))))
        .filter(|(_, method)| !request.current || method.when.allows(app.phase()))
        .map(|(name, _)| *name)
        .collect();
    Ok(json!(names))
}

/// Clients read the fields to determine which interfaces they can use. The version text identifies Addax.
fn version() -> Value {
    let (major, minor, patch) = SPDK_COMPATIBLE;
    json!({ "version": format!("Addax v{} (SPDK v{major}.{minor:02} interfaces)", env!("CARGO_PKG_VERSION")),
        "fields": { "major": major, "minor": minor, "patch": patch, "suffix": "-addax" } })
}

fn thread_name(peer: &Peer) -> String {
    if peer.id == CONTROL { "app_thread".to_owned() } else { format!("nvmf_tgt_poll_group_{:03}", peer.id.0 - 1) }
}

fn cpu_mask(peer: &Peer) -> String {
    peer.cpu.map_or_else(|| "1".to_owned(), |cpu| format!("{:x}", 1u128 << (cpu % 128)))
}

fn thread(peer: &Peer) -> Value {
    let busy = peer.stats.busy_ns.load(Ordering::Relaxed);
    let idle = peer.stats.spin_ns.load(Ordering::Relaxed) + peer.stats.parked_ns.load(Ordering::Relaxed);
    json!({ "name": thread_name(peer), "id": peer.id.0 + 1, "cpumask": cpu_mask(peer), "busy": busy, "idle": idle,
        "active_pollers_count": 0, "timed_pollers_count": 0, "paused_pollers_count": 0 })
}

/// `spdk_top` identifies a reactor by its CPU and rejects unknown fields in it. The control core, which has no CPU of
/// its own, is therefore listed as a thread of the first reactor, and further details are in `addax_threads`.
fn reactors(app: &App) -> Value {
    let peers = app.core().peers();
    let tid = |peer: &Peer| peer.stats.tid.load(Ordering::Relaxed);
    let times = |Peer { stats, .. }: &Peer| {
        [&stats.busy_ns, &stats.spin_ns, &stats.parked_ns].map(|time| time.load(Ordering::Relaxed))
    };
    let thread = |peer: &Peer| {
        let elapsed: u64 = times(peer).iter().sum();
        json!({ "name": thread_name(peer), "id": peer.id.0 + 1, "cpumask": cpu_mask(peer), "elapsed": elapsed })
    };
    let reactor = |(index, peer): (u32, &Peer)| {
        let [busy, spin, parked] = times(peer);
        let threads = peers.iter().filter(|other| other.id == peer.id || index == 0 && other.id == CONTROL);
        json!({ "lcore": peer.cpu.unwrap_or(index), "numa_id": 0, "tid": tid(peer), "busy": busy, "idle": spin + parked,
            "in_interrupt": spin == 0, "irq": 0, "sys": 0, "usr": 0,
            "lw_threads": threads.map(thread).collect::<Vec<_>>() })
    };
    let details = |peer: &Peer| {
        let [busy, spinning, blocked] = times(peer);
        json!({ "name": thread_name(peer), "tid": tid(peer), "busy": busy, "spinning": spinning, "blocked": blocked })
    };
    let reactors: Vec<_> = (0..).zip(peers.iter().filter(|peer| peer.id != CONTROL)).map(reactor).collect();
    json!({ "tick_rate": TICK_RATE, "pid": std::process::id(), "reactors": reactors,
        "addax_threads": peers.iter().map(details).collect::<Vec<_>>() })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Kill {
    sig_name: String,
}

fn kill(params: Option<Value>) -> RpcResult {
    use nix::sys::signal::{Signal, kill};
    let request: Kill = params::decode(params, params::invalid_parameters)?;
    let signal = match request.sig_name.as_str() {
        "SIGINT" => Signal::SIGINT,
        "SIGTERM" => Signal::SIGTERM,
        "SIGQUIT" => Signal::SIGQUIT,
        "SIGHUP" => Signal::SIGHUP,
        "SIGKILL" => Signal::SIGKILL,
        "SIGUSR1" => Signal::SIGUSR1,
        _ => return Err(params::invalid_parameters()),
    };
    // Send the signal to the process, so that the dedicated signal thread handles it.
    kill(nix::unistd::Pid::this(), signal).map_err(|errno| RpcError::errno(errno as i32))?;
    Ok(json!(true))
}

/// SPDK's log level names.
pub const LOG_LEVELS: [&str; 5] = ["ERROR", "WARNING", "NOTICE", "INFO", "DEBUG"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LogLevel {
    level: String,
}

/// Log flags, with SPDK's names where it has them, and the module whose debug messages each one enables.
pub const LOG_FLAGS: &[(&str, &str)] = &[
    ("aio", "engine_bdev::uring"),
    ("bdev", "engine_bdev"),
    ("bdev_nvme", "addax_engine::bdev::nvme"),
    ("keyring", "engine_app::keyring"),
    ("lvol", "addax_engine::bdev::lvol"),
    ("mirror", "addax_engine::bdev::mirror"),
    ("nbd", "addax_engine::frontend::nbd"),
    ("nvme", "nvme_initiator"),
    ("nvmf", "nvme_target"),
    ("nvmf_tcp", "nvme_target::conn"),
    ("reactor", "engine_reactor"),
    ("rpc", "engine_app::rpc"),
    ("ublk", "addax_engine::frontend::ublk"),
    ("uring", "engine_bdev::uring"),
];

/// Returns the log flags that a pattern selects: `all`, a name, or a prefix followed by `*`. Case is ignored.
#[must_use]
pub fn matching_log_flags(pattern: &str) -> Vec<String> {
    let pattern = pattern.to_lowercase();
    let prefix = if pattern == "all" { Some("") } else { pattern.strip_suffix('*') };
    let matches = |name: &&str| prefix.map_or(*name == pattern, |prefix| name.starts_with(prefix));
    LOG_FLAGS.iter().map(|(name, _)| *name).filter(matches).map(str::to_owned).collect()
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LogFlag {
    flag: String,
}

/// Changes the log level and the log flags of the process; set by `main`, which owns the subscriber.
pub type SetFilter = Rc<dyn Fn(&str, &BTreeSet<String>)>;

/// The current log levels and flags.
pub struct Logging {
    pub level: RefCell<String>,
    pub flags: RefCell<BTreeSet<String>>,
    pub apply: RefCell<Option<SetFilter>>,
}

impl Logging {
    fn update_filter(&self) {
        if let Some(apply) = self.apply.borrow().as_ref() {
            apply(&self.level.borrow(), &self.flags.borrow());
        }
    }
}

impl Default for Logging {
    fn default() -> Self {
        Self { level: RefCell::new("NOTICE".into()), flags: RefCell::default(), apply: RefCell::default() }
    }
}

fn register_logging(m: &mut Methods) {
    fn checked(params: Option<Value>) -> Result<String, RpcError> {
        let request: LogLevel = params::decode(params, params::decode_failed)?;
        LOG_LEVELS.contains(&request.level.as_str()).then_some(request.level).ok_or_else(params::decode_failed)
    }
    m.add("log_set_level", When::Always, |app, params| async move {
        let level = checked(params)?;
        let logging = app.module(Logging::default);
        *logging.level.borrow_mut() = level;
        logging.update_filter();
        Ok(json!(true))
    });
    for (method, enable) in [("log_set_flag", true), ("log_clear_flag", false)] {
        m.add(method, When::Always, move |app, params| async move {
            let LogFlag { flag } = params::decode(params, params::decode_failed)?;
            let selected = matching_log_flags(&flag);
            if selected.is_empty() {
                return Err(RpcError::invalid_params(format!(
                    "invalid log flag {flag:?}; log_get_flags lists the flags"
                )));
            }
            let logging = app.module(Logging::default);
            if enable {
                logging.flags.borrow_mut().extend(selected);
            } else {
                logging.flags.borrow_mut().retain(|flag| !selected.contains(flag));
            }
            logging.update_filter();
            Ok(json!(true))
        });
    }
    m.add("log_get_flags", When::Always, |app, params| async move {
        params::none(params.as_ref(), "log_get_flags")?;
        let logging = app.module(Logging::default);
        Ok(LOG_FLAGS.iter().map(|(name, _)| (*name, logging.flags.borrow().contains(*name))).collect())
    });
    m.add("log_get_level", When::Always, |app, params| async move {
        params::none(params.as_ref(), "log_get_level")?;
        Ok(json!(*app.module(Logging::default).level.borrow()))
    });
}
