//! The life of a data-plane process: options, logging, the method table, signals and graceful shutdown.
//!
//! `addax-engine` and `addax-spdk` both run [`main`]. They differ only in their [`Platform`].

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::rc::Rc;
use std::sync::Arc;

use addax_hugepages::{BufPool, ClassConfig, Hugepages, MapPolicy, PoolConfig};
use engine_app::rebuild_limit::RebuildLimit;
use engine_app::rpc::Methods;
use engine_app::rpc::config::Config;
use engine_app::rpc::framework::{InitGate, LOG_FLAGS, LOG_LEVELS, Logging, matching_log_flags};
use engine_app::rpc::server::Server;
use engine_app::start::{Platform, StartConfig, run_on};
use engine_app::{App, Options, Phase, keyring, rpc};
use engine_rpc::cpus::{Cpus, REACTOR_MEMORY_MIB, parse_cpus};
use engine_rpc::log_writer::LogWriter;
use nix::sys::stat::{Mode, umask};
use tracing_subscriber::reload;

use crate::bdev::{mirror, nvme};
use crate::frontend;
use crate::frontend::{nbd, ublk};
use crate::log_escape::Escaped;

/// Command-line options of a data plane.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// CPUs for the data cores, as a hexadecimal mask (0x3) or a list in brackets ([0,2-3]).
    #[arg(short = 'm', long = "cpumask", default_value = "0x1", value_parser = parse_cpus)]
    cpumask: Cpus,
    /// Memory for I/O buffers, in MiB. All of it stays resident because the kernel pins it for disk I/O.
    #[arg(short = 's', long = "mem-size", default_value_t = 48, value_parser = clap::value_parser!(u32).range(8..=65536))]
    mem_size: u32,
    /// Path of the RPC socket.
    #[arg(short = 'r', long = "rpc-socket", default_value = "/var/tmp/spdk.sock")]
    rpc_socket: PathBuf,
    /// JSON configuration file to load at startup.
    #[arg(short = 'c', long = "config", visible_alias = "json")]
    config: Option<PathBuf>,
    /// Log and skip the entries of the configuration file that fail, instead of exiting.
    #[arg(long)]
    json_ignore_init_errors: bool,
    /// Stay in the startup phase until framework_start_init is called.
    #[arg(long)]
    wait_for_rpc: bool,
    /// Do not use hugepages.
    #[arg(long)]
    pub no_huge: bool,
    /// Do not access PCI devices. Only addax-spdk accesses them.
    #[arg(short = 'u', long)]
    pub no_pci: bool,
    /// Sleep when idle instead of polling.
    #[arg(long)]
    interrupt_mode: bool,
    /// Combined bandwidth limit for all volume rebuilds in this process, in MiB/s; 0 means unlimited. Below this limit,
    /// rebuilds are throttled according to their impact on host I/O.
    #[arg(long, default_value_t = 0, value_name = "MIB", value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    rebuild_mib_per_s: u32,
    /// Memory for cached checksums, in MiB for each TiB of a disk. 1024 caches all of them. Every disk may use at least 64 MiB.
    #[arg(long, default_value_t = lvol_core::checksums::DEFAULT_CACHE_MIB_PER_TIB, value_name = "MIB", value_parser = clap::value_parser!(u32).range(1..=1024))]
    checksum_cache_mib_per_tib: u32,
    /// Enable debug logging for a log flag or an engine module, such as nvmf or all. Can be repeated.
    #[arg(short = 'L', long = "logflag")]
    logflag: Vec<String>,
    /// Log level: ERROR, WARNING, NOTICE, INFO or DEBUG.
    #[arg(long, default_value = "NOTICE", value_parser = parse_level)]
    log_level: String,
    /// Log as JSON lines.
    #[arg(long)]
    log_json: bool,
    /// Shared memory ID. Accepted for SPDK compatibility and ignored.
    #[arg(short = 'i', long = "shm-id", hide = true, allow_negative_numbers = true)]
    _shm_id: Option<i64>,
    /// Tracepoint group mask. Accepted for SPDK compatibility and ignored.
    #[arg(short = 'e', long = "tpoint-group", hide = true)]
    _tpoint_group: Option<String>,
}

fn parse_level(text: &str) -> Result<String, String> {
    let upper = text.to_uppercase();
    if LOG_LEVELS.contains(&upper.as_str()) {
        return Ok(upper);
    }
    Err(format!("invalid log level {text:?}; expected one of: {}", LOG_LEVELS.join(", ")))
}

/// Expands the patterns of `-L`. A value that selects no log flag is kept as the path of a module.
fn log_flags(args: &Args) -> BTreeSet<String> {
    let expand = |value: &String| {
        let flags = matching_log_flags(value);
        if flags.is_empty() { vec![value.clone()] } else { flags }
    };
    args.logflag.iter().flat_map(expand).collect()
}

fn filter(level: &str, flags: &BTreeSet<String>) -> String {
    let level = match level {
        "ERROR" => "error",
        "WARNING" | "NOTICE" => "warn",
        "INFO" => "info",
        _ => "debug",
    };
    let mut text = level.to_owned();
    for flag in flags {
        let module = LOG_FLAGS.iter().find(|(name, _)| name == flag).map_or(flag.as_str(), |(_, module)| module);
        text.push_str(&format!(",{module}=debug"));
    }
    text
}

type Reload = reload::Handle<tracing_subscriber::EnvFilter, tracing_subscriber::Registry>;

fn start_logging(args: &Args) -> Result<Reload, String> {
    use tracing_subscriber::layer::SubscriberExt;
    use tracing_subscriber::util::SubscriberInitExt;
    let first = tracing_subscriber::EnvFilter::new(filter(&args.log_level, &log_flags(args)));
    let (layer, handle) = reload::Layer::new(first);
    let writer = LogWriter::start(std::io::stderr()).map_err(|e| format!("cannot start the log thread: {e}"))?;
    let output = move || Escaped(writer.clone());
    let text = (!args.log_json).then(|| tracing_subscriber::fmt::layer().with_ansi(false).with_writer(output.clone()));
    let json = args.log_json.then(|| tracing_subscriber::fmt::layer().json().with_writer(output));
    tracing_subscriber::registry().with(layer).with(text).with(json).init();
    Ok(handle)
}

fn pool(args: &Args) -> Result<BufPool, String> {
    let partitions = args.cpumask.0.len().min((args.mem_size / REACTOR_MEMORY_MIB) as usize);
    let partitions = NonZeroUsize::new(partitions).unwrap_or(NonZeroUsize::MIN);
    let bytes = (u64::from(args.mem_size) << 20) / partitions.get() as u64;
    // Reserve a quarter for small transfers: 4 KiB I/O is the most frequent, but 128 KiB I/O needs the most memory.
    let small = ClassConfig { bytes: 8 << 10, count: (bytes / 4 / (8 << 10)) as u32 };
    let large_bytes = 132 << 10;
    let large = ClassConfig { bytes: large_bytes, count: (bytes * 3 / 4 / large_bytes as u64) as u32 };
    let hugepages = if args.no_huge { Hugepages::Never } else { Hugepages::Auto };
    let policy = MapPolicy { hugepages, ..MapPolicy::default() };
    BufPool::partitioned(PoolConfig { small, large, policy }, partitions)
        .map_err(|e| format!("cannot allocate I/O buffers: {e}"))
}

/// Registers the methods of every data plane. `cell` receives the complete table, for the methods that read it.
fn common_methods(cell: &Rc<OnceCell<Rc<Methods>>>) -> Methods {
    let mut methods = Methods::default();
    rpc::framework::register(&mut methods, Rc::clone(cell));
    rpc::config::register(&mut methods, Rc::clone(cell));
    rpc::bdev::register(&mut methods);
    engine_app::examine::register(&mut methods);
    engine_app::rpc::devices::register(&mut methods);
    keyring::register(&mut methods);
    nvme::register(&mut methods);
    crate::bdev::lvol::register(&mut methods);
    mirror::register(&mut methods);
    engine_app::placeholder::register(&mut methods);
    rpc::bdev::register_examine_entry(&mut methods);
    engine_app::rpc::qos::register(&mut methods);
    nvme_target::register(&mut methods);
    nbd::register(&mut methods);
    ublk::register(&mut methods);
    methods
}

fn all_methods(app: &App, platform: &dyn Platform) -> Rc<Methods> {
    let cell: Rc<OnceCell<Rc<Methods>>> = Rc::default();
    let mut methods = common_methods(&cell);
    platform.register(app, &mut methods);
    let methods = Rc::new(methods);
    let _ = cell.set(Rc::clone(&methods));
    methods
}

/// Runs a data plane until a signal stops it. Call it before the process has other threads, which must not receive
/// the signals.
pub fn main(args: Args, platform: impl Platform + 'static) -> ExitCode {
    let name = platform.name();
    // Replace the inherited umask, which could remove the owner's permissions from new files and sockets.
    umask(Mode::S_IRWXG | Mode::S_IRWXO);
    match start(args, Rc::new(platform)) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("{name}: {error}");
            ExitCode::FAILURE
        }
    }
}

/// State that outlives the reactors.
struct Process {
    platform: Rc<dyn Platform>,
    /// The RPC socket.
    server: RefCell<Option<Server>>,
    /// Whether startup failed.
    failed: Cell<bool>,
}

fn start(args: Args, platform: Rc<dyn Platform>) -> Result<ExitCode, String> {
    // Every thread inherits the signal mask, including the log thread.
    block_signals()?;
    let reload = start_logging(&args)?;
    let config = args.config.as_deref().map(Config::read).transpose().map_err(|error| error.to_string())?;
    let pool = pool(&args)?;
    let options = Options {
        rpc_socket: args.rpc_socket.clone(),
        cpus: args.cpumask.0.clone(),
        interrupt_mode: args.interrupt_mode,
        rebuild_limit: Arc::new(RebuildLimit::new(args.rebuild_mib_per_s)),
        check_invariants: false,
    };
    let process = Rc::new(Process { platform, server: RefCell::default(), failed: Cell::new(false) });
    let inside = Rc::clone(&process);
    let pin = std::env::var_os(engine_rpc::cpus::NO_PINNING_VARIABLE).is_none_or(|value| value != "1");
    let start = StartConfig { cpus: args.cpumask.0.clone(), pool, options, pin };
    run_on(&*process.platform, start, move |app| init(&app, args, config, reload, inside))
        .map_err(|e| format!("cannot start the reactors: {e}"))?;
    // Remove the RPC socket so that clients do not find a stale one.
    drop(process.server.take());
    Ok(if process.failed.get() { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Blocks SIGTERM and SIGINT. A dedicated thread waits for them and forwards them to the control core.
fn block_signals() -> Result<(), String> {
    let mut set = nix::sys::signal::SigSet::empty();
    set.add(nix::sys::signal::Signal::SIGTERM);
    set.add(nix::sys::signal::Signal::SIGINT);
    set.thread_block().map_err(|e| format!("cannot block signals: {e}"))
}

fn init(app: &App, args: Args, config: Option<Config>, reload: Reload, process: Rc<Process>) {
    crate::bdev::lvol::retained::Source::Directory("/dev/shm".into()).install(app);
    app.module(crate::bdev::lvol::ChecksumCache::default).mib_per_tib.set(Some(args.checksum_cache_mib_per_tib));
    let control = app.core().peers()[0].mail.clone();
    *app.module(OnSignal::default).0.borrow_mut() = Some((app.clone(), Rc::clone(&process.platform)));
    let waiter = std::thread::Builder::new().name("signals".into()).spawn(move || {
        let mut set = nix::sys::signal::SigSet::empty();
        set.add(nix::sys::signal::Signal::SIGTERM);
        set.add(nix::sys::signal::Signal::SIGINT);
        while set.wait().is_ok() {
            control.post(stop_by_signal);
        }
    });
    if let Err(error) = waiter {
        tracing::error!(%error, "cannot start the signal handling thread");
    }
    let logging = app.module(Logging::default);
    *logging.level.borrow_mut() = args.log_level.clone();
    *logging.flags.borrow_mut() = log_flags(&args);
    *logging.apply.borrow_mut() = Some(Rc::new(move |level, flags| {
        let _ = reload.reload(tracing_subscriber::EnvFilter::new(filter(level, flags)));
    }));
    let app_in_task = app.clone();
    app.core().spawn(async move {
        if let Err(error) = bring_up(&app_in_task, &args, config, &process).await {
            eprintln!("{}: {error}", process.platform.name());
            process.failed.set(true);
            app_in_task.core().stop();
        }
    });
}

/// Holds the application until the first signal takes it for a graceful shutdown.
#[derive(Default)]
struct OnSignal(RefCell<Option<(App, Rc<dyn Platform>)>>);

/// The first signal starts a graceful shutdown, which leaves the disks clean. A second signal stops the process
/// immediately.
fn stop_by_signal(core: &engine_reactor::Core) {
    let Some((app, platform)) = core.local(OnSignal::default).0.borrow_mut().take() else { return core.stop() };
    core.spawn(async move {
        // Pause the frontends first, so that they submit no I/O to lvstores that are being unloaded.
        frontend::pause_all(&app).await;
        platform.pause_frontends(&app).await;
        crate::bdev::lvol::stop_all(&app).await;
        app.core().stop();
    });
}

async fn bring_up(app: &App, args: &Args, config: Option<Config>, process: &Process) -> Result<(), String> {
    let methods = all_methods(app, &*process.platform);
    engine_app::examine::start(app, methods.examiners.clone());
    let server = Server::start(app.clone(), Rc::clone(&methods), &args.rpc_socket)
        .map_err(|e| format!("RPC socket {}: {e}", args.rpc_socket.display()))?;
    *process.server.borrow_mut() = Some(server);
    let gate = app.module(InitGate::default);
    if let Some(config) = &config {
        config.replay(app, &methods, args.json_ignore_init_errors).await.map_err(|error| error.to_string())?;
    }
    if args.wait_for_rpc {
        let _ = gate.wait_for_start().await;
    }
    app.set_phase(Phase::Runtime);
    if let Some(config) = &config {
        config.replay(app, &methods, args.json_ignore_init_errors).await.map_err(|error| error.to_string())?;
    }
    gate.finished();
    tracing::info!(instance = %app.instance(), "ready");
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_addax_method_is_named_on_a_type_in_engine_rpc() {
        let sources = [
            include_str!("../../rpc/src/bdev.rs"),
            include_str!("../../rpc/src/checksums.rs"),
            include_str!("../../rpc/src/frontend.rs"),
            include_str!("../../rpc/src/gate.rs"),
            include_str!("../../rpc/src/lvol.rs"),
            include_str!("../../rpc/src/nvme.rs"),
            include_str!("../../rpc/src/probe.rs"),
            include_str!("../../rpc/src/request.rs"),
            include_str!("../../rpc/src/response.rs"),
        ];
        let declarations = include_str!("../../rpc/src/method.rs");
        let declared: Vec<&str> = declarations.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').collect();
        let methods = super::common_methods(&std::rc::Rc::default());
        for name in methods.table.keys().filter(|name| name.starts_with("addax_")) {
            let quoted = format!("`{name}`");
            let is_documented = sources.iter().any(|source| source.contains(&quoted));
            assert!(is_documented || declared.contains(name), "{name} has no type in engine-rpc");
        }
    }
}
