//! Two simulated clusters that share one backup store, for the property test of the backup controller.
//!
//! Each cluster runs the real plans, and its agents run the real [`addax_backup_store`] on a target in memory. The API
//! server ([`api`]), the volume manager ([`manager`]), the agents' jobs ([`agent`]) and the operator ([`steps`]) are
//! models. A volume has one replica and [`BLOCKS`] blocks, and [`oracle`] knows what each volume and backup must hold.
//!
//! Time advances in ticks, in each of which one component acts. A step can therefore interrupt an operation between any
//! two components, and a restart can interrupt a plan between any two actions. A history uses no other source of time
//! or randomness that could change its outcome.

mod agent;
mod api;
mod delays;
mod drops;
mod loading;
mod manager;
mod oracle;
mod steps;
mod tests;

use std::collections::BTreeMap;

use addax_api::{BackupTarget, InstanceManager, Node, RecurringJob};
use addax_proto::backup_v1::job::Task;
use jiff::{SignedDuration, Timestamp};
use serde_json::json;
use tonic::Status;

use self::agent::SharedStore;
use self::api::{Api, Saved};
use self::manager::Disk;
use self::oracle::Oracle;
use crate::executor::SLEEP_MAX;
use crate::job::{JobState, Outcome};
use crate::plan::{Action, Key, plan};
use crate::store::everything;
use crate::target::record_listing;

/// Number of blocks of a volume.
const BLOCKS: usize = 4;
/// Size of a block in bytes, both of a volume and in the store.
const BLOCK_BYTES: usize = 4096;
/// The contents of a volume: the byte that fills each block.
type Blocks = [u8; BLOCKS];

/// The only node of each cluster.
const NODE: &str = "node";
/// The name that the shared store has in each cluster.
const TARGET: &str = "default";
/// The recurring job that backs up volumes, and the number of backups that it keeps.
const BACKUP_JOB: &str = "nightly";
const RETAIN: usize = 2;
/// The recurring job that makes system backups. It keeps one.
const SYSTEM_JOB: &str = "system";
const TICK: SignedDuration = SignedDuration::from_millis(50);
/// Number of ticks in which each component acts once.
const ROUND: u64 = 4;
/// Number of rounds after which clusters that are still busy count as livelocked.
const ROUNDS_MAX: u32 = 150;

/// A job that was started.
struct Attempt {
    key: Key,
    id: String,
    task: Task,
    /// The outcome, once the agent has run the job.
    outcome: Option<Result<Outcome, Status>>,
    /// Whether the job is hindered, or is a load that waits for its source.
    is_waiting: bool,
}

#[derive(Default)]
struct Cluster {
    api: Api,
    /// The data of the volumes, by name.
    disks: BTreeMap<String, Disk>,
    /// The contents of the backing images, by UUID.
    images: BTreeMap<String, Blocks>,
    attempts: Vec<Attempt>,
    /// When each key is planned again, as time since the start of the world.
    timers: BTreeMap<Key, SignedDuration>,
    /// The number of requests to the store after which the next job that is not a listing fails.
    interruption: Option<usize>,
    /// The number of reads after which the disk of the next backup drops its droppable snapshots.
    reads_until_drop: Option<usize>,
    /// Selects the jobs that do not finish, and says what they do instead.
    hindrance: Option<(fn(&Task) -> bool, delays::Hindrance)>,
    /// Whether loads begin, but copy nothing.
    is_source_stalled: bool,
    /// Whether the jobs of instant restores find no credentials.
    lacks_credentials: bool,
    /// Whether the disk that volumes import has left its first address.
    has_source_moved: bool,
    /// Whether agents do not recognize that disk.
    is_source_in_doubt: bool,
    /// The block that loads find corrupt.
    corrupt_block: Option<usize>,
    /// Whether loads cannot write.
    is_disk_full: bool,
    /// The bandwidth limit that the agent has received for each load that is not paused. It outlives the job.
    load_limits: BTreeMap<String, u32>,
    /// Whether listings are empty.
    is_store_unmounted: bool,
    /// Whether the credentials hide the directory of the encrypted backups.
    has_limited_credentials: bool,
    /// Whether an event has warned that newer backups may exist.
    has_warned_of_backups: bool,
    /// The latest backup of the API objects.
    saved: Option<Saved>,
}

struct World {
    clusters: [Cluster; 2],
    store: SharedStore,
    oracle: Oracle,
    elapsed: SignedDuration,
    ticks: u64,
    /// Whether every action is printed.
    is_traced: bool,
}

impl Cluster {
    fn new(index: u64) -> Self {
        let mut cluster = Self::default();
        let api = &mut cluster.api;
        api.now = Timestamp::from_second(1_700_000_000).unwrap();
        api.version = index << 28;
        let ready = json!([{"type": "Ready", "status": "True", "lastTransitionTime": api.time()}]);
        api.create_json::<Node>(NODE, json!({"spec": {}, "status": {"agentAddress": "agent:1", "conditions": ready}}));
        let status = json!({"currentState": "running", "engineIncarnation": "1"});
        api.create_json::<InstanceManager>(NODE, json!({"spec": {"nodeID": NODE}, "status": status}));
        api.create_json::<BackupTarget>(TARGET, json!({"spec": {"url": "vfs:///store"}}));
        let spec = json!({"task": "backup", "schedule": "@daily", "groups": ["default"], "retain": RETAIN});
        api.create_json::<RecurringJob>(BACKUP_JOB, json!({ "spec": spec }));
        let spec = json!({"task": "system-backup", "schedule": "@daily", "retain": 1});
        api.create_json::<RecurringJob>(SYSTEM_JOB, json!({ "spec": spec }));
        cluster
    }

    /// Restarts the controller, which ends its jobs and forgets its listings.
    fn restart(&mut self) {
        self.api.observed.jobs.clear();
        self.api.observed.listings.clear();
        self.api.observed.changed.clear();
        self.api.queue = everything(&self.api.observed).into_iter().collect();
        self.attempts.clear();
        self.timers.clear();
    }

    /// Performs one action as the executor does. Returns false after a conflict.
    fn perform(&mut self, key: &Key, action: Action) -> bool {
        self.has_warned_of_backups |= matches!(&action, Action::Event { reason: "BackupsUnchecked", .. });
        let observed = &mut self.api.observed;
        if let Action::StartJob { id, .. } | Action::CancelJob { id } = &action {
            self.attempts.retain(|attempt| attempt.key != *key || attempt.id != *id);
        }
        match action {
            Action::StartJob { id, target, node, task } => {
                let target = observed.target(&target).cloned();
                let job = observed.jobs.entry(key.clone()).or_default().entry(id.clone()).or_default();
                job.begin(target.as_ref(), &node, &task, self.api.now);
                if let (Task::Restore(restore), Some(target)) = (&*task, &target) {
                    self.load_limits.insert(restore.volume.clone(), target.spec.mib_per_second);
                }
                self.attempts.push(Attempt { key: key.clone(), id, task: *task, outcome: None, is_waiting: false });
                self.api.queue.insert(key.clone());
            }
            Action::CancelJob { id } => _ = observed.jobs.get_mut(key).map(|jobs| jobs.remove(&id)),
            write => return self.api.perform(write),
        }
        true
    }

    /// Hands the outcomes of the jobs that have run to the controller.
    fn deliver(&mut self) {
        for attempt in self.attempts.extract_if(.., |attempt| attempt.outcome.is_some()) {
            let Attempt { key, id, outcome, .. } = attempt;
            let job = self.api.observed.jobs.get_mut(&key).unwrap().get_mut(&id).unwrap();
            job.end(outcome.unwrap(), self.api.now);
            if let (Key::Target(target), JobState::Finished) = (&key, &job.state) {
                self.api.queue.extend(record_listing(&mut self.api.observed, target, &id));
            }
            self.api.queue.insert(key);
        }
    }

    fn is_idle(&self) -> bool {
        self.api.queue.is_empty()
            && self.attempts.iter().all(|attempt| attempt.is_waiting)
            && self.disks.values().all(Disk::is_idle)
    }
}

impl World {
    fn new(is_traced: bool) -> Self {
        Self {
            clusters: [Cluster::new(0), Cluster::new(1)],
            store: SharedStore::new(),
            oracle: Oracle::default(),
            elapsed: SignedDuration::ZERO,
            ticks: 0,
            is_traced,
        }
    }

    fn trace(&self, site: usize, text: impl FnOnce() -> String) {
        if self.is_traced {
            println!("{:8.2} [{site}] {:.400}", self.elapsed.as_secs_f64(), text());
        }
    }

    fn advance(&mut self, duration: SignedDuration) {
        self.elapsed += duration;
        for cluster in &mut self.clusters {
            cluster.api.now += duration;
            cluster.api.observed.set_time(cluster.api.now);
            let due = cluster.timers.extract_if(.., |_, time| *time <= self.elapsed);
            cluster.api.queue.extend(due.map(|(key, _)| key));
        }
    }

    /// Plans each queued key of a cluster once, and stops early after `limit` actions.
    fn reconcile(&mut self, site: usize, mut limit: usize) {
        for key in std::mem::take(&mut self.clusters[site].api.queue) {
            let cluster = &mut self.clusters[site];
            let now = cluster.api.now;
            let planned = plan(&cluster.api.observed, &key, now);
            let actions = planned.actions;
            match planned.wake {
                Some(wake) => {
                    let delay = wake.duration_since(now).min(SLEEP_MAX.try_into().unwrap());
                    cluster.timers.insert(key.clone(), self.elapsed + delay)
                }
                None => cluster.timers.remove(&key),
            };
            for action in actions {
                let Some(rest) = limit.checked_sub(1) else { return };
                limit = rest;
                self.trace(site, || format!("{key:?}: {}", summarize(&action)));
                let cluster = &mut self.clusters[site];
                if let Action::StartJob { task, .. } = &action
                    && let Task::PutSystemBackup(info) = &**task
                {
                    self.oracle.check_document(cluster, info);
                }
                if !cluster.perform(&key, action) {
                    cluster.api.queue.insert(key);
                    break;
                }
            }
        }
    }

    /// Lets the next component of each cluster act.
    fn tick(&mut self) {
        self.advance(TICK);
        for site in 0..self.clusters.len() {
            match self.ticks % ROUND {
                0 => self.reconcile(site, usize::MAX),
                1 => self.clusters[site].manage(&mut self.oracle),
                2 => self.run_jobs(site),
                _ => self.clusters[site].deliver(),
            }
            self.oracle.check_cluster(&mut self.clusters[site], &self.store);
        }
        self.ticks += 1;
    }

    /// Runs the clusters for some seconds, and then until they only wait for timers.
    fn run_for(&mut self, seconds: i64) {
        let end = self.elapsed + SignedDuration::from_secs(seconds);
        let mut busy_rounds = 0;
        loop {
            let versions = self.clusters.each_ref().map(|cluster| cluster.api.version);
            (0..ROUND).for_each(|_| self.tick());
            let is_idle = self.clusters.iter().all(Cluster::is_idle);
            if !is_idle || versions != self.clusters.each_ref().map(|cluster| cluster.api.version) {
                busy_rounds += 1;
                assert!(busy_rounds < ROUNDS_MAX, "the plans do not converge");
            } else if self.elapsed < end {
                busy_rounds = 0;
                let timers = self.clusters.iter().flat_map(|cluster| cluster.timers.values().copied());
                self.advance((timers.fold(end, Ord::min) - self.elapsed).max(SignedDuration::ZERO));
            } else {
                return;
            }
        }
    }
}

/// Describes an action in one line.
fn summarize(action: &Action) -> String {
    match action {
        Action::Create { object, body } => format!("create {} {} {}", object.kind, object.name, body["spec"]),
        Action::Patch { object, patch, .. } => format!("patch {} {} {patch}", object.kind, object.name),
        Action::Delete { object } => format!("delete {} {}", object.kind, object.name),
        Action::Event { object, reason, message, .. } => format!("event {reason} of {}: {message}", object.name),
        Action::StartJob { task, .. } => format!("start {task:?}"),
        Action::CancelJob { id } => format!("forget {id}"),
    }
}
