//! Measures how quickly many volumes recover when they lose a node at the same time, and the resulting load on the API
//! server.
//!
//! *Method.* A local cluster has three nodes, and every volume has a replica on each. The engines are split evenly
//! between the first two nodes, and all processes of the third are killed. A volume is *safe* when its membership
//! record no longer lists the lost replica, because its writes are then acknowledged again. The node is then restarted,
//! and a volume is *whole* when all replicas are in sync. API writes are counted by revision, and membership updates by
//! a watch.
//!
//! *Failures.* If a volume is not safe or not whole in time, the error names it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use addax_api::volume::{Robustness, VolumeState};
use addax_api::volume_attachment::{Ticket, TicketParameters, TicketType};
use addax_api::{NAMESPACE, ResourceExt, Volume, VolumeAttachment, VolumeAttachmentSpec, VolumeSpec};
use anyhow::{Context, Result, bail, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use kube::api::{ListParams, PostParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client, Config};

use crate::cluster::{HOST, LocalCluster, cpu_ticks, program_name};

const REPLICAS: usize = 3;
const LOST: &str = "node-3";
/// Number of volumes created concurrently.
const CONCURRENCY: usize = 16;
/// Timeout for a wait that makes no progress.
const STALL: Duration = Duration::from_secs(180);
/// Idle time before and after the failure, in which the cluster's background writes are counted.
const IDLE_TIME: Duration = Duration::from_secs(10);

/// Results of the measurement.
#[derive(Debug, Clone, Default)]
pub struct Outcome {
    pub volumes: usize,
    /// Time from creating the first object until all volumes are attached and whole.
    pub attached: Duration,
    /// API writes per second while idle.
    pub idle_writes: f64,
    /// For each volume, the time from the node's crash until its membership record no longer lists the lost replica.
    pub safe: Vec<Duration>,
    /// Membership updates from the crash until the cluster settled, and the maximum within one second.
    pub record_writes: usize,
    pub record_writes_peak: usize,
    /// All writes to the API in that time.
    pub all_writes: u64,
    /// For each volume, the time from the node's restart until all replicas are in sync.
    pub whole: Vec<Duration>,
    /// CPU seconds of each component, from the crash until the end.
    pub processor: BTreeMap<String, f64>,
}

/// A volume as observed by the watch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Seen {
    attached: bool,
    whole: bool,
    in_sync: usize,
    /// Epoch and number of the membership record.
    record: (u64, u64),
}

impl Seen {
    fn of(volume: &Volume) -> Self {
        let Some(status) = &volume.status else { return Self::default() };
        let in_sync = status.config.as_ref().map_or(0, |config| config.in_sync.len());
        Self {
            attached: status.state == VolumeState::Attached,
            whole: status.robustness == Robustness::Healthy && in_sync == REPLICAS,
            in_sync,
            record: status.config.as_ref().map_or((0, 0), |config| (config.epoch, config.config_number)),
        }
    }
}

struct Watch {
    volumes: Api<Volume>,
    seen: BTreeMap<String, Seen>,
    /// Times of the membership updates.
    records: Vec<Instant>,
}

impl Watch {
    /// Watches until all volumes satisfy `holds`, or for `time` if it is set. Returns when each volume first did.
    async fn until(
        &mut self,
        what: &str,
        total: usize,
        time: Option<Duration>,
        holds: impl Fn(&Seen) -> bool,
    ) -> Result<Vec<Instant>> {
        let mut changes = watcher(self.volumes.clone(), watcher::Config::default()).applied_objects().boxed();
        let mut since: BTreeMap<String, Instant> = BTreeMap::new();
        let end = time.map(|time| Instant::now() + time);
        let mut told = Instant::now();
        loop {
            if end.is_none() && since.len() == total {
                return Ok(since.into_values().collect());
            }
            let left = end.map_or(STALL, |end| end.saturating_duration_since(Instant::now()));
            let next = tokio::time::timeout(left, changes.next()).await;
            let volume = match next {
                Err(_) if end.is_some() => return Ok(since.into_values().collect()),
                Err(_) => {
                    let missing: Vec<_> = self.seen.iter().filter(|(_, seen)| !holds(seen)).take(3).collect();
                    bail!("{} of {total} volumes are {what}, then nothing changes; not: {missing:?}", since.len())
                }
                Ok(next) => next.context("the watch has ended")?.context("watch volumes")?,
            };
            let name = volume.name_any();
            let now = Instant::now();
            let seen = Seen::of(&volume);
            let before = self.seen.insert(name.clone(), seen);
            if before.is_some_and(|before| before.record != seen.record) {
                self.records.push(now);
            }
            if !holds(&seen) {
                since.remove(&name);
            } else {
                since.entry(name).or_insert(now);
            }
            if told.elapsed() > Duration::from_secs(5) && end.is_none() {
                told = now;
                eprintln!("{} of {total} volumes are {what}", since.len());
            }
        }
    }

    /// Writes to the API so far.
    async fn revision(&self) -> Result<u64> {
        let list = self.volumes.list_metadata(&ListParams::default().limit(1)).await?;
        list.metadata.resource_version.context("a list without a revision")?.parse().context("a revision is a number")
    }
}

/// Runs the measurement with the given number of volumes.
///
/// # Errors
/// A measurement fails, or a volume does not recover.
pub fn measure(volumes: usize) -> Result<Outcome> {
    let cluster = LocalCluster::up_with(3, &["--disk-size", "64GiB"])?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = runtime.block_on(run(&cluster, volumes));
    outcome.inspect_err(|_| eprintln!("{}", cluster.logs()))
}

async fn run(cluster: &LocalCluster, total: usize) -> Result<Outcome> {
    let kubeconfig = Kubeconfig::read_from(cluster.dir().join("kubeconfig"))?;
    let client = Client::try_from(Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?)?;
    let volumes = Api::<Volume>::namespaced(client.clone(), NAMESPACE);
    let mut watch = Watch { volumes, seen: BTreeMap::new(), records: Vec::new() };
    let mut outcome = Outcome { volumes: total, ..Outcome::default() };

    let start = Instant::now();
    stream::iter(0..total)
        .map(|number| make(client.clone(), number))
        .buffer_unordered(CONCURRENCY)
        .try_collect::<()>()
        .await?;
    watch.until("attached and whole", total, None, |seen| seen.attached && seen.whole).await?;
    outcome.attached = start.elapsed();

    let before = watch.revision().await?;
    watch.until("", total, Some(IDLE_TIME), |_| false).await?;
    let rest = watch.revision().await?;
    outcome.idle_writes = (rest - before) as f64 / IDLE_TIME.as_secs_f64();

    let processors = cpu_time(cluster);
    watch.records.clear();
    cluster.kill_node(LOST)?;
    let death = Instant::now();
    let safe = watch.until("safe", total, None, |seen| seen.attached && seen.in_sync == REPLICAS - 1).await?;
    outcome.safe = spans(death, safe);
    // Writes shortly afterwards also count toward the failure.
    watch.until("", total, Some(IDLE_TIME), |_| false).await?;
    outcome.all_writes = watch.revision().await? - rest;
    outcome.record_writes = watch.records.len();
    outcome.record_writes_peak = peak(&watch.records);

    cluster.up_again()?;
    let back = Instant::now();
    let whole = watch.until("whole", total, None, |seen| seen.attached && seen.whole).await?;
    outcome.whole = spans(back, whole);
    for (program, ticks) in cpu_time(cluster) {
        let spent = ticks.saturating_sub(processors.get(&program).copied().unwrap_or(0));
        outcome.processor.insert(program, spent as f64 / 100.0);
    }
    Ok(outcome)
}

async fn make(client: Client, number: usize) -> Result<()> {
    let name = format!("v{number:04}");
    let volume = Volume::new(&name, VolumeSpec::with_size(16 << 20));
    Api::namespaced(client.clone(), NAMESPACE).create(&PostParams::default(), &volume).await?;
    let parameters = TicketParameters { allowed_hosts: vec![HOST.to_owned()], ..TicketParameters::default() };
    let node_id = format!("node-{}", number % 2 + 1);
    let ticket = Ticket { type_: TicketType::Api, node_id, parameters };
    let spec = VolumeAttachmentSpec {
        volume: name.clone(),
        tickets: BTreeMap::from([("bench".to_owned(), ticket)]),
        ..Default::default()
    };
    let attachment = VolumeAttachment::new(&name, spec);
    Api::namespaced(client, NAMESPACE).create(&PostParams::default(), &attachment).await?;
    Ok(())
}

/// CPU time in clock ticks by component, summed over all nodes.
fn cpu_time(cluster: &LocalCluster) -> BTreeMap<String, u64> {
    let mut all = BTreeMap::new();
    for pid in cluster.processes() {
        let name = program_name(pid);
        let kind = ["addax-engine", "apiserver", "agent", "manager"].into_iter().find(|kind| name.contains(kind));
        *all.entry(kind.unwrap_or("others").to_owned()).or_default() += cpu_ticks(pid);
    }
    all
}

fn spans(since: Instant, at: Vec<Instant>) -> Vec<Duration> {
    let mut spans: Vec<Duration> = at.into_iter().map(|at| at.saturating_duration_since(since)).collect();
    spans.sort();
    spans
}

/// The maximum number of events within one second.
fn peak(at: &[Instant]) -> usize {
    let within = |(first, from): (usize, &Instant)| {
        at[first..].iter().take_while(|other| other.saturating_duration_since(*from) < Duration::from_secs(1)).count()
    };
    at.iter().enumerate().map(within).max().unwrap_or(0)
}

/// Maximum number of membership updates per volume that loses a replica: one for the loss, and one more.
const WRITES_PER_VOLUME: usize = 2;

/// Checks that the node loss did not cause a storm of membership updates.
///
/// # Errors
/// There were too many updates.
pub fn judge(outcome: &Outcome) -> Result<()> {
    let bound = outcome.volumes * WRITES_PER_VOLUME;
    ensure!(outcome.record_writes <= bound, "{} writes to records: more than {bound}", outcome.record_writes);
    Ok(())
}
