//! `addax-spdk`: Addax's data plane inside SPDK (ADR 41).
//!
//! ```text
//! hosts ─▶ SPDK's target ─▶ export ─▶ mirror ─▶ Addax's initiator and target ─▶ lvol ─▶ import ─▶ SPDK's PCIe driver
//! ```
//!
//! The process is the `addax-engine` library on a [`Platform`] whose data [`cores`] run on SPDK's reactors. The control
//! core stays a sleeping thread. Addax and SPDK each have an RPC socket, because many of their methods share a name.
//!
//! *Failures.* If SPDK does not stop in time, the process exits regardless. The lvstores are unloaded before that.

mod cores;
mod export;
mod import;
mod spdk;

use std::cell::{Cell, OnceCell};
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, io};

use addax_engine::frontend::refusal;
use addax_engine::process;
use addax_hugepages::{Hugepages, MapPolicy, Region};
use clap::Parser;
use engine_app::App;
use engine_app::rpc::{Methods, RpcResult, When, params};
use engine_app::start::{Platform, StartConfig};
use engine_reactor::{CoreId, Peer};
use engine_rpc::bdev::{Export, Import};
use engine_rpc::request::Name;
use engine_rpc::{Capability, DataPlane, method};
use futures::future::LocalBoxFuture;
use serde_json::{Value, json};
use spdk::thread::Thread;
use spdk::{app, dma};

/// The deadline of each step of startup.
const START_DEADLINE: Duration = Duration::from_secs(120);
/// The deadline of each step of shutdown.
const STOP_DEADLINE: Duration = Duration::from_secs(20);

/// The Addax data plane inside SPDK. Serves replicated volumes over NVMe/TCP and NVMe/RDMA, and stores replicas on PCIe
/// NVMe drives, block devices and files.
///
/// SPDK's own RPC socket has the path of --rpc-socket with the suffix ".spdk".
#[derive(Parser)]
#[command(version, after_help = "Example: addax-spdk -m 0x3 -r /run/addax/engine.sock")]
struct Command {
    #[command(flatten)]
    args: process::Args,
    /// Memory for SPDK's buffers and queues, in MiB.
    #[arg(long, default_value_t = 512, value_name = "MIB", value_parser = clap::value_parser!(i32).range(320..=1 << 20))]
    spdk_mem_size: i32,
}

fn main() -> ExitCode {
    let Command { args, spdk_mem_size } = Command::parse();
    let hugepages = !args.no_huge;
    let pci = Cell::new(!args.no_pci);
    process::main(args, Spdk { memory_mib: spdk_mem_size, hugepages, pci, progress: OnceCell::new() })
}

struct Spdk {
    memory_mib: i32,
    hugepages: bool,
    pci: Cell<bool>,
    /// Receives a message when SPDK has started, and closes when it has stopped.
    progress: OnceCell<mpsc::Receiver<()>>,
}

/// Returns the options that SPDK accepts only before it is initialized.
fn startup_config(reactors: usize) -> Value {
    let call = |method: &str, params: Value| json!({"method": method, "params": params});
    let bdev = [
        // Examination would open lvstores and arrays that a guest has written to its volume.
        call("bdev_set_options", json!({"bdev_auto_examine": false, "bdev_io_pool_size": 16383 + 1024 * reactors})),
        // By default, SPDK drops flushes (real flushes, rule 28) and waits for a hung drive for ever. With retries, I/O
        // to a hot-removed drive never completes, because SPDK does not count the attempts that its driver rejects.
        call(
            "bdev_nvme_set_options",
            json!({"enable_flush": true, "bdev_retry_count": 0, "timeout_us": 30_000_000, "action_on_timeout": "reset"}),
        ),
    ];
    let nvmf = [
        // SPDK chooses the largest DH group, and computes the exchange on a reactor.
        call("nvmf_set_config", json!({"dhchap_dhgroups": ["null", "ffdhe2048"]})),
        call("nvmf_set_max_subsystems", json!({"max_subsystems": 4096})),
    ];
    // SPDK reuses the buffers of a closed connection while the kernel may still send from them.
    let sock = [call("sock_impl_set_options", json!({"impl_name": "posix", "enable_zerocopy_send_server": false}))];
    json!({"subsystems": [
        {"subsystem": "sock", "config": sock},
        {"subsystem": "bdev", "config": bdev},
        {"subsystem": "nvmf", "config": nvmf},
    ]})
}

/// Checks that DPDK can get `mib` MiB of hugepages. A trial mapping also respects the limit of a container.
fn check_hugepages(mib: i32) -> io::Result<()> {
    let policy = MapPolicy { hugepages: Hugepages::Require, ..MapPolicy::default() };
    Region::map((mib as usize) << 20, policy).map_err(io::Error::other)?;
    let is_mounted = fs::read_to_string("/proc/mounts")?.contains(" hugetlbfs ");
    if is_mounted { Ok(()) } else { Err(io::Error::other("hugetlbfs is not mounted")) }
}

/// Loads VFIO if the machine has an IOMMU, and returns whether VFIO is usable. SPDK sets up DMA only at startup, so it
/// could not use modules that are loaded together with the first drive.
fn load_vfio() -> bool {
    let has_iommu = fs::read_dir("/sys/kernel/iommu_groups").is_ok_and(|mut groups| groups.next().is_some());
    let is_loaded = |module| std::path::Path::new("/sys/module").join(module).exists();
    let load = |module| std::process::Command::new("modprobe").arg(module).status().is_ok() && is_loaded(module);
    has_iommu && ["vfio_iommu_type1", "vfio_pci"].into_iter().all(|module| is_loaded(module) || load(module))
}

impl Platform for Spdk {
    fn name(&self) -> &'static str {
        "addax-spdk"
    }

    fn start(&self, config: &StartConfig) -> io::Result<Vec<Peer>> {
        let warn = |error: &io::Error| tracing::warn!(%error, "SPDK uses plain pages, so PCIe disks are unavailable");
        let hugepages = self.hugepages && check_hugepages(self.memory_mib).inspect_err(warn).is_ok();
        // VFIO limits the number of mappings, and DPDK needs one for each page.
        self.pci.set(self.pci.get() && hugepages && load_vfio());
        let options = app::Options {
            cpus: config.cpus.clone(),
            memory_mib: self.memory_mib,
            hugepages,
            pci: self.pci.get(),
            interrupt_mode: config.options.interrupt_mode,
            config: startup_config(config.cpus.len()).to_string(),
        };
        let (started, progress) = mpsc::channel();
        std::thread::Builder::new().name("spdk".into()).stack_size(8 << 20).spawn(move || {
            if let Err(error) = app::run(&options, &started) {
                tracing::error!(%error, "SPDK has stopped");
            }
        })?;
        let failed = |_| io::Error::other("SPDK did not start; its log above gives the reason");
        self.progress.get_or_init(|| progress).recv_timeout(START_DEADLINE).map_err(failed)?;

        let pool = config.pool.clone();
        futures::executor::block_on(app::call(move |spdk| dma::init(spdk, pool)))?;
        spdk::rpc::serve(&engine_rpc::spdk_socket(&config.options.rpc_socket))?;
        let start_core = |(id, &cpu)| {
            let (sender, peer) = mpsc::channel();
            let config = config.clone();
            let start = move |thread| drop(sender.send(cores::start(thread, CoreId(id), cpu, config)));
            futures::executor::block_on(app::call(move |spdk| Thread::spawn(spdk, cpu, start)))?;
            peer.recv_timeout(START_DEADLINE).map_err(failed)?
        };
        (1..).zip(&config.cpus).map(start_core).collect()
    }

    fn register(&self, app: &App, methods: &mut Methods) {
        use Capability::*;
        let mut capabilities = Vec::new();
        capabilities.extend(self.pci.get().then_some(Pci));
        capabilities.extend(spdk_sys::HAS_RDMA.then_some(Rdma));
        app.module(|| DataPlane { name: self.name().to_owned(), capabilities, embeds_spdk: true });

        methods.add(method::addax_spdk_import_bdev.name, When::Runtime, |app, params| async move {
            let Import { name, spdk_name } = params::decode(params, params::invalid_parameters)?;
            respond("import", &spdk_name, import::import(&app, &name, spdk_name.clone()).await)
        });
        methods.add(method::addax_spdk_release_bdev.name, When::Runtime, |app, params| async move {
            let Name { name } = params::decode(params, params::invalid_parameters)?;
            respond("release", &name, import::release(&app, &name).await)
        });
        methods.add(method::addax_spdk_export_bdev.name, When::Runtime, |app, params| async move {
            let Export { name, source } = params::decode(params, params::invalid_parameters)?;
            respond("export", &name, export::export(&app, &name, source.as_ref().unwrap_or(&name)).await)
        });
        methods.add(method::addax_spdk_unexport_bdev.name, When::Runtime, |app, params| async move {
            let Name { name } = params::decode(params, params::invalid_parameters)?;
            respond("unexport", &name, export::unexport(&app, &name).await)
        });
    }

    fn pause_frontends(&self, app: &App) -> LocalBoxFuture<'static, ()> {
        Box::pin(export::detach_all(app.clone()))
    }

    fn stop(&self, data_cores: &[Peer]) {
        let (sender, stopped) = mpsc::channel::<()>();
        for (peer, sender) in data_cores.iter().zip(std::iter::repeat(sender)) {
            peer.mail.post(move |core| {
                let own = core.clone();
                core.spawn(async move {
                    import::close_all(&own).await;
                    cores::stop();
                    drop(sender);
                });
            });
        }
        let closes = |channel: &mpsc::Receiver<()>| {
            channel.recv_timeout(STOP_DEADLINE) == Err(mpsc::RecvTimeoutError::Disconnected)
        };
        let have_cores_stopped = closes(&stopped);
        app::post(spdk::rpc::close);
        app::stop();
        if !(have_cores_stopped && self.progress.get().is_some_and(closes)) {
            tracing::error!("SPDK did not stop in time because I/O is still outstanding; the process exits regardless");
            // A normal exit would run DPDK's destructors while its reactors are running.
            let _ = nix::sys::signal::raise(nix::sys::signal::SIGKILL);
        }
    }
}

fn respond(action: &str, name: &str, result: io::Result<()>) -> RpcResult {
    result.map(|()| json!(true)).map_err(|error| {
        refusal(error.raw_os_error().unwrap_or(libc::EINVAL), format!("cannot {action} bdev {name}: {error}"))
    })
}
