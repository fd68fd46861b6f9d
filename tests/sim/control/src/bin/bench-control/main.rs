//! Control-plane benchmark: three real managers handle their share of a large cluster whose other nodes are simulated.
//!
//! The managers are separate `addax` processes, so their CPU time and memory are measured in isolation. The embedded
//! API server runs in this process, in memory. It shares the machine with the managers, as do the agents and the
//! simulated nodes, so the measured times are upper bounds.

mod model;
mod report;

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use addax_api::{NAMESPACE, VolumeSpec};
use addax_apiserver::{Server, ServerConfig};
use addax_plan::model::observed::Observed;
use addax_plan::scheduler::{Request, Scheduler};
use anyhow::{Context, Result, anyhow, ensure};
use clap::Parser;
use control_sim::agent::Fleet;
use serde::Serialize;
use serde_json::json;
use tokio::process::{Child, Command};

use model::{Model, REAL, node_name, volume_name};

/// Timeout of each phase.
const PHASE_TIMEOUT: Duration = Duration::from_secs(900);

#[derive(Parser)]
#[command(about, after_help = "Example: bench-control --addax target/release/addax --volumes 1000 --doublings 0")]
struct Args {
    /// Path of the `addax` binary whose managers are measured.
    #[arg(long)]
    addax: PathBuf,
    /// Number of nodes in the cluster.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(3..=999))]
    nodes: u16,
    /// Number of volumes in the largest cluster. Each volume has three replicas.
    #[arg(long, default_value_t = 10_000)]
    volumes: usize,
    /// Number of smaller clusters to measure first, each half the size of the next.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(0..=10))]
    doublings: u8,
    /// Duration of the idle measurement, in seconds.
    #[arg(long, default_value_t = 12)]
    idle: u64,
    /// Output directory for the report.
    #[arg(long, default_value = "target/bench")]
    out: PathBuf,
}

/// Results for one cluster size. Per-manager values are those of the worst manager.
#[derive(Debug, Default, Serialize)]
struct Results {
    volumes: usize,
    attach_seconds: f64,
    attach_cpu_seconds: f64,
    idle_cpu_percent: f64,
    idle_writes: f64,
    memory_mib: f64,
    cold_start_seconds: f64,
    placements_per_second: f64,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let sizes = (0..=args.doublings).rev().map(|halved| args.volumes >> halved);
    let all = sizes
        .map(|volumes| tokio::runtime::Runtime::new()?.block_on(measure(&args, volumes)))
        .collect::<Result<Vec<_>>>()?;
    report::write(&args.out, args.nodes, &all)?;
    ensure!(all.iter().all(|figures| figures.idle_writes == 0.0), "managers write at rest");
    Ok(())
}

async fn measure(args: &Args, volumes: usize) -> Result<Results> {
    let say = |what: &str| eprintln!("{volumes} volumes: {what}");
    let server = Server::start(ServerConfig { crds: addax_api::crds(), ..ServerConfig::default() }).await?;
    let directory = tempfile::tempdir()?;
    let tls = control_sim::pki::certificates()?;
    let kubeconfig = json!({
        "current-context": "c", "clusters": [{"name": "c", "cluster": {"server": format!("http://{}", server.address())}}],
        "contexts": [{"name": "c", "context": {"cluster": "c"}}],
    });
    for (name, text) in [
        ("kubeconfig", &kubeconfig.to_string()),
        ("ca.crt", &tls.ca_pem),
        ("tls.crt", &tls.cert_pem),
        ("tls.key", &tls.key_pem),
    ] {
        std::fs::write(directory.path().join(name), text)?;
    }
    let fleet = Fleet::new(kube::Client::new(server.service(), NAMESPACE));
    let mut agents = Vec::new();
    for node in 0..REAL {
        agents.push(fleet.add(&node_name(node), &tls).await?.to_string());
    }
    let model = Model { store: server.api().store.clone(), nodes: args.nodes.into(), volumes };
    say("the cluster is made");
    model.populate(&fleet).await?;
    let mut figures = Results { volumes, placements_per_second: placements(&model.observed()?)?, ..Results::default() };
    tokio::spawn(model.clone().renew_leases());
    let start = || {
        agents
            .iter()
            .enumerate()
            .map(|(node, agent)| manager(&args.addax, directory.path(), node, agent))
            .collect::<Result<Vec<_>>>()
    };
    let mut managers = start()?;
    until("the managers are ready", || {
        (0..REAL).all(|node| model.get("instancemanagers", &node_name(node))["status"]["dataPlane"] == "model")
    })
    .await?;
    rest(&model, &managers).await?;

    say("all are attached");
    let began = Instant::now();
    let before = cpu(&managers)?;
    model.attach_all().await?;
    until("all are attached", || model.serves(1)).await?;
    figures.attach_seconds = (rest(&model, &managers).await? - began).as_secs_f64();
    figures.attach_cpu_seconds = max_cpu_since(&before, &managers)?;

    say("at rest");
    let began = Instant::now();
    let before = cpu(&managers)?;
    let revision = model.store.revision();
    tokio::time::sleep(Duration::from_secs(args.idle)).await;
    figures.idle_cpu_percent = 100.0 * max_cpu_since(&before, &managers)? / began.elapsed().as_secs_f64();
    figures.idle_writes = model.writes_since(revision)? as f64;
    let memory = managers.iter().filter_map(|manager| rss_bytes(manager.id()?)).max();
    figures.memory_mib = memory.context("the managers have ended")? as f64 / f64::from(1 << 20);

    say("cold start");
    for (node, manager) in managers.iter_mut().enumerate() {
        manager.kill().await?;
        model.expire(node).await?;
        fleet.change(&node_name(node), |machine| {
            machine.engines.clear();
            machine.replicas.values_mut().for_each(|replica| replica.set_state(addax_proto::engine_v1::State::Stopped));
        });
    }
    let began = Instant::now();
    let _managers = start()?;
    until("all are served again", || model.serves(2)).await?;
    figures.cold_start_seconds = began.elapsed().as_secs_f64();
    Ok(figures)
}

fn manager(program: &Path, directory: &Path, node: usize, agent: &str) -> Result<Child> {
    let mut command = Command::new(program);
    command.args(["manager", "--metrics", "off", "--node", &node_name(node), "--address", agent]);
    command.arg("--tls-dir").arg(directory).arg("--kubeconfig").arg(directory.join("kubeconfig"));
    command
        .env("ADDAX_LOG", "error")
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("start {}", program.display()))
}

fn rss_bytes(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kib: u64 = status.split_once("VmRSS:")?.1.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}

fn cpu_time(pid: u32) -> Option<Duration> {
    let clock = nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(pid.cast_signed())).ok()?;
    clock.now().ok().map(Duration::from)
}

fn cpu(managers: &[Child]) -> Result<Vec<Duration>> {
    managers.iter().map(|manager| manager.id().and_then(cpu_time).context("a manager has ended")).collect()
}

fn max_cpu_since(before: &[Duration], managers: &[Child]) -> Result<f64> {
    Ok(cpu(managers)?
        .into_iter()
        .zip(before)
        .map(|(now, before)| now - *before)
        .max()
        .unwrap_or_default()
        .as_secs_f64())
}

async fn until(what: &str, holds: impl Fn() -> bool) -> Result<()> {
    let began = Instant::now();
    while !holds() {
        ensure!(began.elapsed() < PHASE_TIMEOUT, "never: {what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Waits for a two-second window with no writes and little manager CPU usage, and returns the start of that window.
async fn rest(model: &Model, managers: &[Child]) -> Result<Instant> {
    let began = Instant::now();
    loop {
        let at = Instant::now();
        let before = cpu(managers)?;
        let revision = model.store.revision();
        tokio::time::sleep(Duration::from_secs(2)).await;
        if model.writes_since(revision)? == 0 && max_cpu_since(&before, managers)? < 0.4 {
            return Ok(at);
        }
        ensure!(began.elapsed() < PHASE_TIMEOUT, "the managers never come to rest");
    }
}

/// Measures how many replicas of new volumes one thread schedules per second.
fn placements(observed: &Observed) -> Result<f64> {
    const VOLUMES: usize = 2000;
    let settings = observed.settings_in_force();
    let spec = VolumeSpec::with_size(model::SIZE);
    let began = Instant::now();
    for name in (0..VOLUMES).map(volume_name) {
        let mut scheduler = Scheduler::new(observed, &settings, jiff::Timestamp::UNIX_EPOCH);
        scheduler.place_all(Request::new(&name, &spec, &settings), 3).map_err(|no_place| anyhow!("{no_place}"))?;
    }
    Ok((3 * VOLUMES) as f64 / began.elapsed().as_secs_f64())
}
