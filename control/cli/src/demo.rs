//! `addax demo`: an end-to-end demonstration on one machine that kills engines under load and cleans up afterwards.
//!
//! *Flow.* Start three nodes ─▶ create and attach a volume with three replicas ─▶ write and verify over NVMe/TCP ─▶
//! kill the engine of a replica's node ─▶ kill the engine of the attached node ─▶ wait for the rebuild ─▶ read
//! everything back ─▶ detach ─▶ compare the replicas byte by byte and verify each one separately ─▶ stop the cluster
//! and check that nothing is left.
//!
//! *Failures.* A mismatch, an I/O error or a timeout ends the demo with a non-zero exit code. Processes and files are
//! still removed (`--keep` keeps the files).

use std::fs::{File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use addax_api::access::{ENTRY_DHCHAP, ENTRY_DHCHAP_CTRLR};
use addax_api::volume::Robustness;
use addax_api::{Replica, Volume, VolumeSpec};
use addax_client::tickets::HostArgs;
use addax_client::volume::{request_attachment, wait_created};
use addax_standalone::UpOptions;
use addax_standalone::data_plane::ClusterOptions;
use addax_standalone::layout::{Cluster, Layout};
use anyhow::{Context, Result, bail, ensure};
use blobstore_format::image::{Image, Mode};
use blobstore_format::read::ReadFn;
use blobstore_format::{BlobId, ReadAt};
use clap::Args;
use kube::api::ListParams;
use kube::{Client, ResourceExt};
use nix::sys::signal::{Signal, kill};
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use crate::commands::{api, api_error, volume, wait_until};
use crate::output::bytes;
use crate::workload::{self, PausedAgent, Target, WAIT_TIMEOUT, sibling};

const VOLUME: &str = "demo";
const HOST: &str = "nqn.2026-11.io.addax:host:demo";
/// Arguments that verify the whole volume with large reads, including blocks that were never written.
const CHECK: &str = "--phase check --bs 64k";
/// Timeout of each workload phase, with a margin for slow machines.
const LOAD_DEADLINE: Duration = Duration::from_secs(600);
/// Maximum number of I/O pauses reported per phase.
const PAUSES_SHOWN: usize = 4;

#[derive(Debug, Args)]
pub struct DemoArgs {
    /// Size of the volume.
    #[arg(long, default_value = "1GiB", value_parser = crate::output::parse_size)]
    size: i64,
    /// Amount of data to write.
    #[arg(long, default_value = "512MiB", value_parser = crate::output::parse_size)]
    write: i64,
    #[command(flatten)]
    data_planes: ClusterOptions,
    /// Keep the cluster directory after the demo.
    #[arg(long)]
    keep: bool,
}

/// Prints progress messages with the elapsed time.
struct Timeline {
    start: Instant,
}

impl Timeline {
    fn print(&self, text: impl AsRef<str>) {
        println!("{:7.2} s  {}", self.start.elapsed().as_secs_f64(), text.as_ref());
    }
}

pub async fn run(args: DemoArgs) -> Result<()> {
    // The directory is new and has a random name, so everything in it belongs to this run.
    let dir = tempfile::Builder::new().prefix("addax-demo-").permissions(Permissions::from_mode(0o700)).tempdir();
    let dir = dir.context("cannot create a directory")?.keep();
    let layout = Layout::new(Some(dir.clone()))?;
    let timeline = Timeline { start: Instant::now() };
    let result = workload::until_signal(Box::pin(run_scenario(&layout, &args, &timeline))).await;
    if result.is_err() {
        show_logs(&layout);
    }
    let cleaned = addax_standalone::down(&layout, false, true).await.and_then(|_| match args.keep {
        true => {
            timeline.print(format!("the cluster's files are kept in {}", dir.display()));
            Ok(())
        }
        false => std::fs::remove_dir_all(&dir).with_context(|| format!("cannot delete {}", dir.display())),
    });
    let left = addax_standalone::processes_using_directory(&dir.to_string_lossy());
    result?;
    cleaned?;
    ensure!(left.is_empty(), "processes are still running: {}", crate::output::list(&left));
    timeline.print("all processes stopped and temporary files cleaned up; the demo has passed");
    Ok(())
}

async fn run_scenario(layout: &Layout, args: &DemoArgs, timeline: &Timeline) -> Result<()> {
    let data_planes = args.data_planes.clone();
    let options = UpOptions {
        nodes: Some(3),
        address: None,
        storage_address: None,
        server: None,
        data_port: 4420,
        disk_size: None,
        is_witness: false,
        data_planes,
        quiet: true,
    };
    let cluster = addax_standalone::up(layout, &options).await?;
    let client = addax_standalone::client(layout).await?;
    timeline.print("3 nodes are ready, each with its own address, manager, agent, engine and disk");
    for node in cluster.nodes.iter().filter(|node| node.data_plane.is_spdk()) {
        timeline.print(format!("{} runs addax-spdk as its data plane", node.name));
    }
    volume::create(&client, VOLUME, VolumeSpec::with_size(args.size)).await?;
    wait_created(&client, VOLUME, WAIT_TIMEOUT.into()).await?;
    timeline.print(format!("created volume {VOLUME:?} of {} with 3 replicas", bytes(args.size)));
    let node = cluster.nodes[0].name.clone();
    let hosts = HostArgs { host_nqn: vec![HOST.to_owned()], ..HostArgs::default() };
    request_attachment(&client, VOLUME, &node, &hosts).await?;
    let target = Target::wait(&client, VOLUME, &node, HOST, layout.dir().to_owned()).await?;
    timeline.print(format!("attached to {node}, served at {} with DH-HMAC-CHAP authentication", target.address));

    let write = format!("--phase write --rw randrw --mix 30 --bs 16k --size {}", args.write);
    let mut load = target.start_writing(&write).await?;
    under_load(&client, &cluster, layout, &mut load, timeline).await?;
    let report = finish(load, "writes under load").await?;
    print_report(timeline, "written, with reads verified in between", &report);
    ensure!(
        report["write"]["write"]["bytes"].as_i64() >= Some(args.write),
        "the workload wrote less data than requested"
    );

    workload::wait_healthy(&client, VOLUME, WAIT_TIMEOUT).await?;
    timeline.print("rebuilt and healthy: all 3 replicas are in sync");
    let again = target.start(CHECK)?;
    print_report(timeline, "read back", &finish(again, "read-back").await?);
    volume::detach(&client, VOLUME, WAIT_TIMEOUT).await?;
    timeline.print("detached: drained, flushed, recorded as clean");

    let copies = copies(&client, layout).await?;
    addax_standalone::down(layout, false, true).await?;
    check_replicas(layout, &copies, &target, timeline).await
}

/// Kills a replica's engine, then the attached node's, while the load runs.
async fn under_load(
    client: &Client,
    cluster: &Cluster,
    layout: &Layout,
    load: &mut Child,
    timeline: &Timeline,
) -> Result<()> {
    // The agent would restart the engine within the one second that the mirror waits for a lost replica. Pause the
    // agent so that the volume becomes degraded.
    let agent = PausedAgent::of(layout, &cluster.nodes[1].name)?;
    kill_engine(layout, &cluster.nodes[1].name)?;
    timeline.print(
        "kill -9: the engine of node-2, which holds a replica (its agent is paused until the volume is degraded)",
    );
    wait_robustness(client, Robustness::Degraded).await?;
    drop(agent);
    timeline.print("degraded: writes continue on the remaining replicas");
    ensure_running(load)?;
    let before = workload::epoch(client, VOLUME).await?;
    kill_engine(layout, &cluster.nodes[0].name)?;
    timeline.print("kill -9: the engine of node-1, which serves the volume");
    workload::wait_reopened(client, VOLUME, before).await?;
    timeline.print("reopened with a new epoch; the other replicas are being rebuilt");
    Ok(())
}

fn ensure_running(load: &mut Child) -> Result<()> {
    match load.try_wait()? {
        None => Ok(()),
        Some(status) => bail!("the workload exited with {status} before the engine could be killed under load"),
    }
}

fn kill_engine(layout: &Layout, node: &str) -> Result<()> {
    kill(workload::data_plane(layout, node)?, Signal::SIGKILL)
        .with_context(|| format!("cannot kill the engine of {node}"))
}

async fn wait_robustness(client: &Client, wanted: Robustness) -> Result<()> {
    let what = wanted.as_str();
    wait_until(&api::<Volume>(client), VOLUME, WAIT_TIMEOUT, what, |found| {
        (found?.status.as_ref()?.robustness == wanted).then_some(())
    })
    .await
}

async fn finish(child: Child, what: &str) -> Result<Value> {
    workload::finish(child, LOAD_DEADLINE).await.with_context(|| what.to_owned())
}

fn print_report(timeline: &Timeline, what: &str, report: &Value) {
    timeline.print(format!("{what}:"));
    for line in report_lines(report) {
        println!("           {line}");
    }
}

/// A replica of the volume: an lvol in a disk file.
struct Copy {
    name: String,
    disk: PathBuf,
}

async fn copies(client: &Client, layout: &Layout) -> Result<Vec<Copy>> {
    let of_volume = ListParams::default().labels(&format!("{}={VOLUME}", addax_api::LABEL_VOLUME));
    let replicas = api::<Replica>(client).list(&of_volume).await.map_err(api_error)?;
    let copies: Vec<Copy> =
        replicas.iter().map(|r| Copy { name: r.name_any(), disk: layout.disk_file(&r.spec.node_id) }).collect();
    ensure!(copies.len() == 3, "expected 3 replicas, found {}", copies.len());
    Ok(copies)
}

/// Compares the replicas byte by byte, then serves and verifies each one separately.
async fn check_replicas(layout: &Layout, copies: &[Copy], target: &Target, timeline: &Timeline) -> Result<()> {
    let images = copies.iter().map(open_image).collect::<Result<Vec<_>>>()?;
    for (copy, image) in copies.iter().zip(&images).skip(1) {
        ensure!(equal(&copies[0].name, &images[0], &copy.name, image)?, "{} and {} differ", copies[0].name, copy.name);
    }
    timeline.print("all 3 replicas are identical, byte for byte");
    let port = {
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        listener.local_addr()?.port()
    };
    let config = layout.dir().join("replicas.json");
    let stores: Vec<String> = images.iter().map(|image| image.names.name.clone()).collect();
    std::fs::write(&config, serve_config(copies, &stores, target, port).to_string())?;
    let mut engine = Command::new(sibling("addax-engine")?)
        .arg("-r")
        .arg(layout.run().join("replicas.sock"))
        .args(["--no-huge", "-s", "64", "-c"])
        .arg(&config)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .context("cannot start addax-engine")?;
    let checked = check_each(copies, target, port, timeline).await;
    let _ = engine.kill().await;
    checked
}

async fn check_each(copies: &[Copy], target: &Target, port: u16, timeline: &Timeline) -> Result<()> {
    let until = Instant::now() + Duration::from_secs(10);
    while std::net::TcpStream::connect(("127.0.0.1", port)).is_err() {
        ensure!(Instant::now() < until, "timed out waiting for addax-engine to serve the replicas");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for Copy { name, .. } in copies {
        let nqn = addax_api::nqn::replica_nqn(name);
        let replica = Target { address: format!("127.0.0.1:{port}"), nqn, ..target.clone() };
        let report = finish(replica.start(CHECK)?, name).await?;
        print_report(timeline, &format!("{name}, read separately"), &report);
    }
    Ok(())
}

/// Returns an engine configuration that exports each replica's lvol through its own subsystem.
fn serve_config(copies: &[Copy], stores: &[String], target: &Target, port: u16) -> Value {
    let add_key = |(name, path)| json!({ "method": "keyring_file_add_key", "params": { "name": name, "path": path } });
    let keyring: Vec<Value> = target.keys.iter().map(add_key).collect();
    let mut bdevs = Vec::new();
    let mut nvmf = vec![json!({ "method": "nvmf_create_transport", "params": { "trtype": "TCP" } })];
    for (Copy { name, disk }, store) in copies.iter().zip(stores) {
        let nqn = addax_api::nqn::replica_nqn(name);
        let file = json!({ "name": format!("d.{name}"), "filename": disk, "block_size": 4096 });
        bdevs.push(json!({ "method": "bdev_uring_create", "params": file }));
        let subsystem = json!({ "nqn": nqn, "serial_number": "REPLICA" });
        nvmf.push(json!({ "method": "nvmf_create_subsystem", "params": subsystem }));
        let host =
            json!({ "nqn": nqn, "host": HOST, "dhchap_key": ENTRY_DHCHAP, "dhchap_ctrlr_key": ENTRY_DHCHAP_CTRLR });
        nvmf.push(json!({ "method": "nvmf_subsystem_add_host", "params": host }));
        let namespace = json!({ "nqn": nqn, "namespace": { "bdev_name": format!("{store}/{name}") } });
        nvmf.push(json!({ "method": "nvmf_subsystem_add_ns", "params": namespace }));
        let address = json!({ "trtype": "TCP", "adrfam": "IPv4", "traddr": "127.0.0.1", "trsvcid": port.to_string() });
        let listener = json!({ "nqn": nqn, "listen_address": address });
        nvmf.push(json!({ "method": "nvmf_subsystem_add_listener", "params": listener }));
    }
    bdevs.push(json!({ "method": "bdev_wait_for_examine" }));
    let subsystems = [("keyring", keyring), ("bdev", bdevs), ("nvmf", nvmf)];
    json!({ "subsystems": subsystems.map(|(name, config)| json!({ "subsystem": name, "config": config })) })
}

/// Opens the lvstore of a disk directly, without an engine.
fn open_image(copy: &Copy) -> Result<Image<impl ReadAt>> {
    let file = File::open(&copy.disk).with_context(|| format!("cannot open {}", copy.disk.display()))?;
    let size = file.metadata()?.len();
    let source = ReadFn { size, read: move |offset, buf: &mut [u8]| file.read_exact_at(buf, offset) };
    Image::open(source, Mode::AsMarked).with_context(|| format!("{} does not contain an lvstore", copy.disk.display()))
}

/// Returns the ID of an lvol and its size in bytes.
fn find_lvol(image: &Image<impl ReadAt>, name: &str) -> Result<(BlobId, u64)> {
    let lvol = image.find(name).with_context(|| format!("lvol {name} not found"))?;
    Ok((lvol.id, image.size(lvol)))
}

fn equal(a: &str, image_a: &Image<impl ReadAt>, b: &str, image_b: &Image<impl ReadAt>) -> Result<bool> {
    let lvol_a = find_lvol(image_a, a)?;
    let lvol_b = find_lvol(image_b, b)?;
    if lvol_a.1 != lvol_b.1 {
        return Ok(false);
    }
    let mut left = vec![0u8; 1 << 20];
    let mut right = vec![0u8; 1 << 20];
    let mut at = 0;
    while at < lvol_a.1 {
        let count = usize::try_from(lvol_a.1 - at).unwrap_or(usize::MAX).min(left.len());
        image_a.read(lvol_a.0, at, &mut left[..count], &())?;
        image_b.read(lvol_b.0, at, &mut right[..count], &())?;
        if left[..count] != right[..count] {
            return Ok(false);
        }
        at += count as u64;
    }
    Ok(true)
}

fn show_logs(layout: &Layout) {
    let Ok(entries) = std::fs::read_dir(layout.log()) else { return };
    for entry in entries.flatten() {
        let text = std::fs::read_to_string(entry.path()).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        eprintln!("--- {}", entry.file_name().to_string_lossy());
        for line in &lines[lines.len().saturating_sub(15)..] {
            eprintln!("{line}");
        }
    }
}

/// Summarizes a report of `addax-perf verify` in a few lines.
fn report_lines(report: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    for (phase, sides) in [("write", &["write", "read"][..]), ("check", &["read"][..])] {
        let load = &report[phase];
        if !load.is_object() {
            continue;
        }
        for side in sides {
            lines.push(format!("{phase} phase, {side}s: {}", rate(&load[side])));
        }
        lines.push(format!(
            "{phase} phase: {} I/O errors, {} reconnects, {} I/Os retried",
            load["errors"], load["reconnects"], load["retries"]
        ));
        lines.extend(pause_line(load).map(|line| format!("{phase} phase: {line}")));
    }
    lines.push(format!("mismatches: {}", report["mismatches_total"]));
    lines
}

/// Formats the longest I/O pauses, in descending order.
fn pause_line(load: &Value) -> Option<String> {
    let number = |value: &Value| value.as_f64().unwrap_or(0.0);
    let all = load["pauses"].as_array()?;
    let mut pauses: Vec<(f64, f64)> = all.iter().map(|p| (number(&p["length_s"]), number(&p["start_s"]))).collect();
    pauses.sort_by(|a, b| b.0.total_cmp(&a.0));
    let longest: Vec<String> =
        pauses.iter().take(PAUSES_SHOWN).map(|(length, start)| format!("{length:.2} s (at {start:.2} s)")).collect();
    (!longest.is_empty()).then(|| format!("{} pauses over 0.1 s, the longest {}", pauses.len(), longest.join(", ")))
}

fn rate(side: &Value) -> String {
    let number = |value: &Value| value.as_f64().unwrap_or(0.0);
    let mib = f64::from(1 << 20);
    let latency = |name: &str| number(&side["latency_us"][name]);
    format!(
        "{:.0} MiB, {:.0} MiB/s, {:.0} IOPS; latency p50 {:.0} µs, p99 {:.0} µs, p99.9 {:.0} µs",
        number(&side["bytes"]) / mib,
        number(&side["bytes_per_s"]) / mib,
        number(&side["iops"]),
        latency("p50"),
        latency("p99"),
        latency("p99.9")
    )
}
