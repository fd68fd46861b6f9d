//! The speed and the memory use of large, sparse volumes.
//!
//! *Method.* Hosts access only a scattered subset of a volume, so a read never hits a hole and an overwrite never
//! allocates. The disks are as large as the volume. The subset is contiguous on a disk, however, so structures that are
//! indexed by disk address have the working set of `--subset`, and not that of `--span`.

use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use e2e::cluster::LocalCluster;
use e2e::process::{DataPlane, Launch};
use e2e::procfs;
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::host::Host;
use crate::report::{Goal, Metric};
use crate::runner::{Runner, Side};
use crate::testbed::{NODES, REFERENCE_BYTES, Testbed, Volume};
use crate::{Error, GIB, MIB, Result, Suite, format_size};

const TIB: u64 = 1 << 40;

/// Compares each span with the reference volume in the selected suites.
pub fn run(runner: &Runner) -> Result<()> {
    let args = &runner.args;
    let steady = |volume: &Volume, workload: &str| volume.while_healthy(|host| host.measure(runner, workload)?.iops());
    // The run ends before it would write a block for the second time.
    let once = |volume: &Volume, workload: &str| {
        let workload = format!("{workload} --no-repeat --size {}", volume.host.bytes);
        volume.while_healthy(|host| host.run(runner, &workload, args.time)?.iops())
    };
    for &span in &args.span {
        let testbed = Testbed::start(runner, span.max(2 * args.subset))?;
        let reference = testbed.reference()?;
        let compare = |suite: Suite, name: &str, goal: f64, subject: &dyn Fn(&str) -> Result<f64>| {
            let pattern = if suite == Suite::Reads { "randread" } else { "randwrite" };
            args.depth.iter().filter(|_| runner.selects(&[suite])).try_for_each(|depth| {
                let workload = format!("--rw {pattern} --qd {depth}");
                let name = format!("{name}, {}, depth {depth}", format_size(span));
                runner.compare(&Metric::new(name, "IOPS", Goal::AtLeast(goal)), |side| match side {
                    Side::Subject => subject(&workload),
                    Side::Reference => steady(&reference, &workload),
                })
            })
        };
        compare(Suite::FirstWrites, "First writes", 0.6, &|workload| {
            let volume = testbed.volume(span, args.subset)?;
            let iops = once(&volume, workload)?;
            volume.remove().map(|()| iops)
        })?;
        if !runner.selects(&[Suite::Overwrites, Suite::Reads, Suite::SnapshotWrites]) {
            continue;
        }
        let volume = testbed.volume(span, args.subset)?.filled()?;
        compare(Suite::Reads, "Random reads", if span < TIB { 0.8 } else { 0.5 }, &|workload| {
            steady(&volume, workload)
        })?;
        compare(Suite::Overwrites, "Random overwrites", 0.8, &|workload| steady(&volume, workload))?;
        compare(Suite::SnapshotWrites, "First writes after a snapshot", 0.7, &|workload| {
            volume.snapshot()?;
            let iops = once(&volume, workload)?;
            volume.delete_snapshots().map(|()| iops)
        })?;
    }
    Ok(())
}

/// Measures how much more memory the engine's node needs with a large disk and volume than with the reference volume on a
/// small disk. The result includes the cluster map. Memory use hardly varies, so there is one run.
pub fn memory(runner: &Runner) -> Result<()> {
    let span = runner.args.span.iter().copied().max().unwrap_or(TIB);
    let peak_mib = |volume: &Volume| {
        volume.host.measure(runner, "--rw randrw --mix 50 --qd 32")?;
        let bytes = procfs::status_bytes(volume.testbed.data_plane(NODES[0])?.as_raw().cast_unsigned(), "VmHWM");
        bytes.map(|bytes| bytes as f64 / MIB as f64).ok_or(Error::Missing("the data plane's memory use"))
    };
    let base = peak_mib(&Testbed::start(runner, REFERENCE_BYTES)?.reference()?)?;
    runner.record(&Metric::new("Peak memory with the reference volume", "MiB", Goal::None), base)?;
    let testbed = Testbed::start(runner, span)?;
    let volume = testbed.volume(span, runner.args.subset)?.filled()?;
    let record = |state: &str| {
        let name = format!("Additional peak memory, {}, {state}", format_size(span));
        let per_tib = (peak_mib(&volume)? - base) * TIB as f64 / span as f64;
        runner.record(&Metric::new(name, "MiB per TiB", Goal::AtMost(256.0)), per_tib)
    };
    record("healthy")?;
    testbed.cluster.kill_node(NODES[2])?;
    record("degraded")
}

/// Compares a volume with one replica with an lvol that upstream SPDK exports.
pub fn spdk(runner: &Runner) -> Result<()> {
    let args = &runner.args;
    let tree = PathBuf::from(std::env::var_os("SPDK_DIR").ok_or(Error::Missing("a built SPDK tree in SPDK_DIR"))?);
    let span = args.span.iter().copied().min().unwrap_or(TIB);
    let directory = tempfile::tempdir()?;
    let (process, upstream) = start_upstream(&tree, directory.path(), span, args.subset)?;
    upstream.fill(runner)?;
    // A stack that polls would take a CPU from the other one, so only one of them runs at a time.
    let spdk = [Pid::from_raw(process.pid().cast_signed())];
    LocalCluster::signal(&spdk, Signal::SIGSTOP)?;
    let testbed = Testbed::start_build(runner, 1, span, None)?;
    let volume =
        testbed.create("data", span, args.subset, &format!("--replicas 1 {}", args.volume_options))?.filled()?;
    let addax = testbed.cluster.processes();
    let switch = |from: &[Pid], to: &[Pid]| {
        LocalCluster::signal(from, Signal::SIGSTOP).and_then(|()| LocalCluster::signal(to, Signal::SIGCONT))
    };
    for pattern in ["read", "write"] {
        for (kib, depth) in args.depth.iter().map(|depth| (4, *depth)).chain([(128, 16)]) {
            let workload = format!("--rw rand{pattern} --bs {kib}k --qd {depth}");
            let iops = |host: &Host| host.measure(runner, &workload)?.iops();
            let name = format!("Random {kib} KiB {pattern}s relative to SPDK, {}, depth {depth}", format_size(span));
            runner.compare(&Metric::new(name, "IOPS", Goal::AtLeast(0.95)), |side| {
                if side == Side::Subject {
                    return volume.while_healthy(iops);
                }
                switch(&addax, &spdk)?;
                let result = iops(&upstream);
                switch(&spdk, &addax)?;
                result
            })?;
        }
    }
    Ok(())
}

/// Starts SPDK's target with one thin lvol in a file.
fn start_upstream(tree: &Path, directory: &Path, span: u64, subset: u64) -> anyhow::Result<(DataPlane, Host)> {
    const NQN: &str = "nqn.2026-11.io.addax:upstream";
    let process = DataPlane::start(Launch {
        program: tree.join("build/bin/nvmf_tgt"),
        args: ["-m", "0x1", "--no-huge", "-s", "1024", "--disable-cpumask-locks"].map(str::to_owned).to_vec(),
        socket: directory.join("rpc.sock"),
        log: directory.join("log"),
    })?;
    let call = |method: &str, params: Value| process.call(method, &params);
    let file = directory.join("disk");
    File::create(&file)?.set_len(2 * span + GIB)?;
    call("bdev_aio_create", json!({"name": "disk", "filename": file, "block_size": 4096}))?;
    let lvstore = json!({"bdev_name": "disk", "lvs_name": "store", "cluster_sz": MIB / 8, "clear_method": "none",
        "num_md_pages_per_cluster_ratio": 13});
    call("bdev_lvol_create_lvstore", lvstore)?;
    let lvol = json!({"lvs_name": "store", "lvol_name": "data", "size_in_mib": span / MIB, "thin_provision": true});
    call("bdev_lvol_create", lvol)?;
    let port = e2e::spdk::free_port()?;
    let listener = json!({"trtype": "TCP", "adrfam": "IPv4", "traddr": "127.0.0.1", "trsvcid": port.to_string()});
    call("nvmf_create_transport", json!({"trtype": "TCP"}))?;
    call("nvmf_create_subsystem", json!({"nqn": NQN, "allow_any_host": true}))?;
    call("nvmf_subsystem_add_ns", json!({"nqn": NQN, "namespace": {"bdev_name": "store/data"}}))?;
    call("nvmf_subsystem_add_listener", json!({"nqn": NQN, "listen_address": listener}))?;
    Ok((process, Host::new(SocketAddr::from(([127, 0, 0, 1], port)), NQN, span, subset)))
}
