//! `make bench SUITE=backups`: measures backups and restores of a real volume through the command line, and their
//! effect on a host. The results are saved in `target/bench/backups.md`.
//!
//! *Method.* The volume has 1 GiB of half-compressible data and two replicas, and the target is a directory. The host
//! reads and writes beyond that data. Runs of the host with and without a full backup alternate. The report shows
//! medians.

use std::fs::{self, File};
use std::io::Write;
use std::time::Instant;

use addax_backup_store::{BackupRequest, Credentials, FileSource, Store, Transfer};
use anyhow::{Context, Result, ensure};
use e2e::cluster::LocalCluster;
use e2e::load::Load;
use e2e::objects::Objects;
use e2e::programs::built;
use serde_json::{Value, json};

const RUNS: usize = 3;
const HOST: &str = "nqn.2026-11.io.addax:host:bench";
const WORKLOAD: &str = "--offset 1G --range 32M --rw randrw --mix 70 --bs 4k --qd 4";

struct Bench {
    cluster: LocalCluster,
    objects: Objects,
    endpoint: Value,
}

fn median(mut samples: Vec<f64>) -> f64 {
    samples.sort_by(f64::total_cmp);
    samples[samples.len() / 2]
}

impl Bench {
    /// Runs a command, and returns its duration in seconds.
    fn cli(&self, line: &str) -> Result<f64> {
        let start = Instant::now();
        self.cluster.cli(&line.split(' ').collect::<Vec<_>>())?;
        eprintln!("{line}: {:.2?}", start.elapsed());
        Ok(start.elapsed().as_secs_f64())
    }

    /// Runs the host for three seconds, and returns its p99 latency in microseconds.
    fn p99(&self) -> Result<f64> {
        let text = |field: &str| self.endpoint[field].as_str().unwrap_or_default();
        let address = format!("{}:{}", text("traddr"), self.endpoint["trsvcid"]).parse()?;
        let args: Vec<_> = WORKLOAD.split(' ').chain(["--host-nqn", HOST, "--time", "3s"]).collect();
        let done = Load::start(address, text("nqn"), &args)?.finish()?;
        ensure!(done.errors == 0, "the host met errors");
        eprintln!("{}", done.report["total"]["latency_us"]);
        done.report["total"]["latency_us"]["p99"].as_f64().context("the report has no p99")
    }

    /// Returns the host's p99 latency without and with a backup that is limited to `limit` MiB/s.
    fn disturbance(&self, limit: u32) -> Result<String> {
        self.cli(&format!("backup-target set default --limit {limit}"))?;
        let mut alone = Vec::new();
        let mut during = Vec::new();
        for run in 0..RUNS {
            alone.push(self.p99()?);
            let name = format!("limit-{limit}-{run}");
            self.cli(&format!("backup create data --full --name {name} --no-wait"))?;
            self.objects.status(&format!("backups/{name}"), json!({"state": "inProgress"}));
            during.push(self.p99()?);
            let state = self.objects.get(&format!("backups/{name}"))["status"]["state"].take();
            ensure!(state == "inProgress", "the backup ended before the host did");
            self.objects.status(&format!("backups/{name}"), json!({"state": "completed"}));
        }
        let alone = median(alone);
        let during = median(during);
        Ok(format!("{during:.0} µs instead of {alone:.0} µs ({:.1} times)", during / alone))
    }

    /// Returns the largest peak resident memory of an agent, in MiB.
    fn agent_memory(&self) -> Option<u64> {
        let agents = ["node-1", "node-2"].into_iter().flat_map(|node| self.cluster.processes_of_role(node, "agent"));
        let peak = |status: String| status.split("VmHWM:").nth(1)?.split_whitespace().next()?.parse::<u64>().ok();
        agents
            .filter_map(|pid| peak(fs::read_to_string(format!("/proc/{pid}/status")).ok()?))
            .max()
            .map(|kib| kib >> 10)
    }
}

fn main() -> Result<()> {
    fs::create_dir_all(built("bench", ""))?;
    let directory = tempfile::tempdir_in(built("bench", ""))?;
    let url = format!("vfs://{}", directory.path().display());
    let image = directory.path().join("image");
    let mut file = File::create(&image)?;
    let mut chunk = vec![b'x'; 1 << 20];
    for _ in 0..1024 {
        chunk.chunks_mut(4096).for_each(|page| fastrand::fill(&mut page[..2048]));
        file.write_all(&chunk)?;
    }
    let store = Store::open(&url, &Credentials::new())?;
    let request = BackupRequest::new("seed", "seed", "seed");
    tokio::runtime::Runtime::new()?.block_on(store.backup(
        &request,
        &FileSource::open(&image)?,
        &Transfer::default(),
    ))?;
    fs::remove_file(image)?;

    let cluster = LocalCluster::up_with(2, &["--disk-size", "256GiB"])?;
    let objects = Objects::of(&cluster.dir().join("kubeconfig"))?;
    let mut bench = Bench { cluster, objects, endpoint: Value::Null };
    let mut text = "| Measurement | Result |\n|---|---|\n".to_owned();
    let mut report = |what: &str, result: String| text += &format!("| {what} | {result} |\n");
    let seconds = |run: &dyn Fn(usize) -> Result<f64>| {
        anyhow::Ok(format!("{:.1} s", median((0..RUNS).map(run).collect::<Result<_>>()?)))
    };
    bench.cli(&format!("backup-target create default {url}"))?;
    let restore = |run| {
        if run > 0 {
            bench.cli("volume rm data --yes")?;
        }
        bench.cli("volume create data --from-backup seed --size 2GiB --replicas 2")
    };
    report("Restore to two replicas", seconds(&restore)?);
    let attach = ["volume", "attach", "data", "--node", "node-1", "--no-auth", "--host-nqn", HOST];
    bench.endpoint = bench.cluster.json(&attach)?[0].take();
    report("Full backup", seconds(&|_| bench.cli("backup create data --full"))?);
    let increment = |_| bench.p99().and_then(|_| bench.cli("backup create data"));
    report("Increment of 32 MiB, volume of 2 GiB", seconds(&increment)?);
    report("Host p99 during an unlimited backup", bench.disturbance(0)?);
    report("Host p99 during a backup at 25 MiB/s", bench.disturbance(25)?);
    bench.cli("backup-target set default --limit 0")?;
    bench.cli("volume expand data 32GiB")?;
    report("Increment of 32 MiB, volume of 32 GiB", seconds(&increment)?);
    report("Peak memory of an agent", format!("{} MiB", bench.agent_memory().context("no agent runs")?));
    println!("{text}");
    Ok(fs::write(built("bench", "backups.md"), text)?)
}
