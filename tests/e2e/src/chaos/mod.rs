//! A soak test: a cluster runs volumes under a verifying load while a seeded script injects process, network and disk
//! faults.
//!
//! *Flow.* Each round starts with an operator mishap ([`mishaps`]). A script derived from the seed and the round number
//! (`script`) then injects faults ([`faults`]). Afterwards all faults are reverted, the volumes must become healthy,
//! and memory use is recorded. At the end, the hosts must have seen no errors or mismatches, all written data is read
//! back, and the replicas of each volume must be identical on disk.
//!
//! *Disks are filled* only after every block of the volumes has been written once, so that a full disk does not fail
//! host writes.
//!
//! *Failures.* The error includes the seed, the round and the cause. Each action is logged to standard output with its
//! time.

pub mod faults;
pub mod mishaps;
pub mod script;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use self::faults::{Faults, node};
use self::mishaps::{DISK, Mishap, mount_small_file_system};
use self::script::{Fault, script};
use crate::cluster::{Load, LocalCluster, Random, Target, WAIT_TIMEOUT, program_name};
use crate::disks::Tmpfs;
use crate::{disk_image, procfs};

const NODES: u32 = 3;
const REPLICAS: usize = 3;
/// The name of the large volume, and the name and tag of its disks. It has disks of its own, because the mishaps copy the
/// other disks and keep them in memory.
const LARGE: &str = "large";
/// The tag of the other disks.
const SMALL: &str = "small";
/// Block size for comparing replicas.
const BLOCK: usize = 4096;
/// How long the volumes may take to become healthy after a round.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(240);
/// The setting `hold-back-max-seconds`. The rounds make replicas fail repeatedly, so with the default, a replica is
/// eventually held back for longer than [`RECOVERY_TIMEOUT`] (rule 34).
const HOLD_BACK_MAX_SECONDS: &str = "20";
/// Total memory growth that is allowed in addition to 25% of the use after the first round.
const MEMORY_SLACK: u64 = 64 << 20;

/// Parameters of a soak test.
#[derive(Debug, Clone)]
pub struct Config {
    /// Seed of the scripts.
    pub seed: u64,
    /// Number of volumes, each with three replicas, spread over the nodes.
    pub volumes: u32,
    /// Size of each volume in MiB.
    pub mib: u32,
    /// Size in GiB of one more volume, or 0 for none.
    pub large_gib: u32,
    /// Whether every third round begins with a failing drive. This needs `nbdfuse`.
    pub drive_faults: bool,
    /// IOPS per volume.
    pub rate: u32,
    /// Duration of a round's script.
    pub round: Duration,
    /// Time during which new rounds start. At least two rounds always run.
    pub time: Duration,
}

/// Results of a soak test.
#[derive(Debug, Clone, Default)]
pub struct Outcome {
    /// Number of completed rounds.
    pub rounds: u32,
    /// Faults by name.
    pub faults: BTreeMap<&'static str, u32>,
    /// Successful I/Os of all hosts.
    pub ios: u64,
    /// Number of successful host reconnects.
    pub reconnects: u64,
    /// The longest time, in seconds, in which a host had outstanding I/O and no completion.
    pub longest_pause_s: f64,
    /// The longest time from the end of a script until all volumes were healthy.
    pub longest_recovery: Duration,
    /// Memory of all processes after each round, in bytes.
    pub memory: Vec<u64>,
}

impl Outcome {
    /// Formats the results as text.
    #[must_use]
    pub fn report(&self) -> String {
        let mib = |bytes: Option<&u64>| bytes.copied().unwrap_or(0) >> 20;
        let mut out = format!(
            "{} rounds, {} I/Os, {} reconnects, longest pause {:.1} s, longest healing {:.1} s, memory {} MiB after the \
             first and {} MiB after the last round\n",
            self.rounds,
            self.ios,
            self.reconnects,
            self.longest_pause_s,
            self.longest_recovery.as_secs_f64(),
            mib(self.memory.first()),
            mib(self.memory.last()),
        );
        for (name, count) in &self.faults {
            // Writing to a string does not fail.
            let _ = writeln!(out, "{count:5}  {name}");
        }
        out
    }
}

/// Runs a soak test. Needs root.
///
/// # Errors
/// A check fails. The error includes the seed.
pub fn run(config: &Config) -> Result<Outcome> {
    println!("seed {}: {} volumes of {} MiB, rounds of {:?}", config.seed, config.volumes, config.mib, config.round);
    let cluster = LocalCluster::apart(NODES)?;
    let mut soak = Soak::begin(config, &cluster)?;
    let done = soak.rounds().and_then(|()| soak.finish());
    if done.is_err() {
        eprintln!("{}", cluster.logs());
    }
    done.with_context(|| format!("seed {}, round {}", config.seed, soak.outcome.rounds))?;
    Ok(soak.outcome)
}

fn large_disk(cluster: &LocalCluster, number: u32) -> PathBuf {
    cluster.dir().with_file_name(format!("{LARGE}-{number}"))
}

/// A volume with its host.
struct Volume {
    /// The node that serves it.
    node: String,
    target: Target,
    log: PathBuf,
    load: Option<Load>,
}

struct Soak<'a> {
    config: &'a Config,
    cluster: &'a LocalCluster,
    faults: Faults<'a>,
    volumes: Vec<Volume>,
    outcome: Outcome,
    began: Instant,
    /// The file system that [`Mishap::FullFileSystem`] fills.
    small: Tmpfs,
    _logs: tempfile::TempDir,
}

impl<'a> Soak<'a> {
    /// Creates the volumes, writes each in full, and starts a load on each.
    fn begin(config: &'a Config, cluster: &'a LocalCluster) -> Result<Self> {
        let began = Instant::now();
        let logs = tempfile::tempdir()?;
        let small = mount_small_file_system(cluster)?;
        cluster.cli(&["setting", "set", "hold-back-max-seconds", HOLD_BACK_MAX_SECONDS])?;
        let mut volumes = Vec::new();
        for number in 1..=NODES {
            // The commands set tags only when they add a disk.
            let file = cluster.disk_file(&node(number)).display().to_string();
            cluster.cli(&["disk", "remove", &node(number), DISK])?;
            cluster.cli(&["disk", "import", &node(number), DISK, "--file", &file, "--tag", SMALL])?;
            if config.large_gib > 0 {
                let file = large_disk(cluster, number).display().to_string();
                // A rebuild needs room for its fallback snapshot.
                let size = format!("{}MiB", config.large_gib * 1280 + 1024);
                cluster.cli(&[
                    "disk",
                    "create",
                    &node(number),
                    LARGE,
                    "--file",
                    &file,
                    "--size",
                    &size,
                    "--tag",
                    LARGE,
                ])?;
            }
        }
        for number in 0..config.volumes + u32::from(config.large_gib > 0) {
            let choices = [&[][..], &[], &["--write-through"], &["--checksums=false"]];
            let (name, mib, tag, options) = if number < config.volumes {
                (format!("chaos-{number}"), config.mib, SMALL, choices[volumes.len() % choices.len()])
            } else {
                (LARGE.to_owned(), config.large_gib << 10, LARGE, choices[0])
            };
            let size = format!("{mib}MiB");
            let create = [&["volume", "create", &name, "--size", &size, "--disk-selector", tag], options].concat();
            // Newly started nodes take a moment to report that they and their disks are ready.
            while let Err(error) = cluster.cli(&create) {
                ensure!(
                    error.to_string().contains("cannot be scheduled") && began.elapsed() < WAIT_TIMEOUT,
                    "{error:#}"
                );
                std::thread::sleep(Duration::from_millis(100));
            }
            let node = node(1 + number % NODES);
            let target = cluster.attach(&name, &node, 60)?;
            let log = logs.path().join(&name);
            let size = format!("{mib}M");
            let fill = ["--phase", "write", "--rw", "write", "--bs", "64k", "--size", &size];
            let done = target.verify(&log, &fill)?.finish()?;
            ensure!(done.code == Some(0), "{name} is not written: {done:#?}");
            volumes.push(Volume { node, target, log, load: None });
        }
        let faults = Faults::new(cluster);
        let outcome = Outcome::default();
        let mut soak = Self { config, cluster, faults, volumes, outcome, began, small, _logs: logs };
        soak.healthy()?;
        let rate = config.rate.to_string();
        let time = config.time.as_secs() + 7200;
        let time = format!("{time}s");
        let load = ["--phase", "write", "--rw", "randrw", "--mix", "50", "--bs", "16k", "--qd", "4", "--time", &time];
        let more = ["--rate", &rate, "--ctrl-loss-timeout", &time];
        for volume in &mut soak.volumes {
            volume.load = Some(volume.target.verify(&volume.log, &[&load[..], &more].concat())?);
        }
        // A host retries a lost connection, but not its first one. Only the load reads.
        soak.wait("every host to have connected", |soak| {
            let reads = |volume: &Volume| {
                let device = json!({"names": [format!("v.{}", volume.target.volume)]});
                Ok(cluster.rpc(&volume.node, "bdev_get_iostat", device)?["bdevs"][0]["num_read_ops"].as_u64() > Some(0))
            };
            soak.volumes.iter().try_fold(true, |all, volume| reads(volume).map(|has_read| all && has_read))
        })?;
        soak.log_step("all volumes are written once and healthy");
        Ok(soak)
    }

    /// Adds time for a resync of the whole large volume to [`RECOVERY_TIMEOUT`].
    fn recovery_timeout(&self) -> Duration {
        RECOVERY_TIMEOUT + Duration::from_secs(60) * self.config.large_gib
    }

    fn log_step(&self, what: &str) {
        println!("{:8.1} s  {what}", self.began.elapsed().as_secs_f64());
    }

    fn rounds(&mut self) -> Result<()> {
        let began = Instant::now();
        // Memory is compared between the first round and the last, so there are two however slow the machine is.
        while self.outcome.rounds < 2 || began.elapsed() < self.config.time {
            let round = self.outcome.rounds;
            let mut random = Random::new(self.config.seed.wrapping_add(u64::from(round) << 32));
            self.log_step(&format!("round {round}"));
            if self.config.drive_faults && round.is_multiple_of(3) {
                self.apply_mishap(Mishap::FailingDrive, &mut random).context(Mishap::FailingDrive.name())?;
            }
            let turn = self.config.seed.wrapping_add(u64::from(round)) % Mishap::OF_OPERATOR.len() as u64;
            let mishap = Mishap::OF_OPERATOR[usize::try_from(turn)?];
            self.apply_mishap(mishap, &mut random).context(mishap.name())?;
            self.act(&script(&mut random, NODES, self.config.round))?;
            self.outcome.rounds += 1;
        }
        Ok(())
    }

    fn act(&mut self, script: &[Fault]) -> Result<()> {
        let began = Instant::now();
        // At equal times, end faults before starting new ones, which may affect the same node.
        let mut steps: Vec<(Duration, bool, Fault)> = Vec::new();
        for fault in script {
            steps.extend([(fault.begin, true, *fault), (fault.end, false, *fault)]);
        }
        steps.sort_by_key(|(at, begins, _)| (*at, *begins));
        for (at, begins, fault) in steps {
            while began.elapsed() < at {
                std::thread::sleep((at - began.elapsed()).min(Duration::from_millis(100)));
            }
            self.log_step(&format!("{}: {}", if begins { "begin" } else { "end" }, fault.kind));
            if begins {
                *self.outcome.faults.entry(fault.kind.name()).or_default() += 1;
                self.faults.begin(fault.kind).with_context(|| fault.kind.to_string())?;
            } else {
                self.faults.end(fault.kind).with_context(|| format!("end of: {}", fault.kind))?;
            }
            self.ensure_hosts_running()?;
        }
        self.faults.end_all()?;
        let ended = Instant::now();
        self.healthy()?;
        self.outcome.longest_recovery = self.outcome.longest_recovery.max(ended.elapsed());
        self.record_memory();
        Ok(())
    }

    /// Fails if a host has exited, which happens only on an error.
    fn ensure_hosts_running(&mut self) -> Result<()> {
        for volume in &mut self.volumes {
            let Some(load) = &mut volume.load else { continue };
            if !load.is_running() {
                let done = volume.load.take().map(Load::finish).transpose()?;
                bail!("the host of {} has ended: {done:#?}", volume.target.volume);
            }
        }
        Ok(())
    }

    fn volume_objects(&self) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.cluster.json(&["volume", "ls"])?)?)
    }

    fn healthy(&mut self) -> Result<()> {
        let until = Instant::now() + self.recovery_timeout();
        let is_healthy = |volume: &Value| {
            let status = &volume["status"];
            let in_sync = status["config"]["inSync"].as_array().map_or(0, Vec::len);
            status["state"] == "attached" && status["robustness"] == "healthy" && in_sync == REPLICAS
        };
        loop {
            self.ensure_hosts_running()?;
            let all = self.volume_objects()?;
            let sick: Vec<&Value> = all.iter().filter(|volume| !is_healthy(volume)).collect();
            if sick.is_empty() {
                self.log_step("all volumes are healthy");
                return Ok(());
            }
            ensure!(Instant::now() < until, "{} volumes do not become healthy: {:#}", sick.len(), sick[0]);
            std::thread::sleep(Duration::from_millis(250));
        }
    }

    /// Waits until no dirty region needs a resync.
    fn equal(&self, volume: &Volume) -> Result<()> {
        let until = Instant::now() + self.recovery_timeout();
        let name = json!({"name": format!("v.{}", volume.target.volume)});
        loop {
            let mirror = self.cluster.rpc(&volume.node, "addax_mirror_get", name.clone())?[0].take();
            if mirror["inherited_regions"] == 0 {
                return Ok(());
            }
            ensure!(Instant::now() < until, "members are not made equal: {mirror:#}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn record_memory(&mut self) {
        let of = |pid: nix::unistd::Pid| u32::try_from(pid.as_raw()).ok().and_then(procfs::rss_bytes).unwrap_or(0);
        let mut all: Vec<(u64, String)> =
            self.cluster.processes().into_iter().map(|pid| (of(pid), program_name(pid))).collect();
        all.sort();
        let total: u64 = all.iter().map(|(bytes, _)| bytes).sum();
        let largest = all.iter().rev().take(4).map(|(bytes, name)| format!("{name} {} MiB", bytes >> 20));
        let largest = largest.collect::<Vec<_>>().join(", ");
        self.log_step(&format!("memory: {} MiB in {} processes; {largest}", total >> 20, all.len()));
        self.outcome.memory.push(total);
    }

    /// Checks the hosts' results, the volumes' data and the replicas on disk.
    fn finish(&mut self) -> Result<()> {
        for volume in &mut self.volumes {
            let name = &volume.target.volume;
            let mut load = volume.load.take().with_context(|| format!("{name} has no load"))?;
            load.signal(Signal::SIGTERM)?;
            let done = load.finish()?;
            let write = &done.report["write"];
            let mismatches = &done.report["mismatches_total"];
            ensure!(done.code == Some(0) && write["errors"] == 0 && *mismatches == 0, "host of {name}: {done:#?}");
            self.outcome.ios += write["total"]["ios"].as_u64().unwrap_or(0);
            self.outcome.reconnects += write["reconnects"].as_u64().unwrap_or(0);
            for pause in write["pauses"].as_array().into_iter().flatten() {
                let length = pause["length_s"].as_f64().unwrap_or(0.0);
                self.outcome.longest_pause_s = self.outcome.longest_pause_s.max(length);
            }
        }
        self.log_step("the hosts have ended, without an error");
        for volume in &self.volumes {
            let Volume { target, log, .. } = volume;
            target.check(log, &[])?;
            self.equal(volume)?;
            self.cluster.cli(&["volume", "detach", &target.volume, "--yes"])?;
        }
        self.log_step("all is read back");
        // The merge that follows a rebuild moves data and frees its clusters, even while the volume is detached (ADR 89).
        let has_large = self.config.large_gib > 0;
        for number in (1..=NODES).filter(|_| has_large) {
            let disk = large_disk(self.cluster, number);
            self.wait("the merge of a fallback snapshot", |_| Ok(!disk_image::has_snapshot(&disk)?))?;
        }
        for Volume { target, .. } in &self.volumes {
            if target.volume == LARGE {
                let disks = Vec::from_iter((1..=NODES).map(|number| large_disk(self.cluster, number)));
                disk_image::compare_replicas(&disks, LARGE)?;
                continue;
            }
            let images = self.cluster.images(&target.volume, &[])?;
            ensure!(images.len() == REPLICAS, "{}: {} copies", target.volume, images.len());
            let first = &images[0].1;
            for (name, image) in &images[1..] {
                let differ = |(number, pair): (usize, (&[u8], &[u8]))| (pair.0 != pair.1).then_some(number);
                let blocks: Vec<usize> =
                    first.chunks(BLOCK).zip(image.chunks(BLOCK)).enumerate().filter_map(differ).collect();
                let some = &blocks[..blocks.len().min(20)];
                ensure!(blocks.is_empty(), "{} blocks of {name} and {} differ: {some:?} …", blocks.len(), images[0].0);
            }
        }
        self.log_step("the copies are equal");
        let first = self.outcome.memory.first();
        let last = self.outcome.memory.last();
        let first = first.copied().unwrap_or(0);
        let last = last.copied().unwrap_or(0);
        ensure!(last <= first + first / 4 + MEMORY_SLACK, "memory grows: {:?} bytes", self.outcome.memory);
        Ok(())
    }
}
