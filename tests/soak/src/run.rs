//! The state that all threads of a run share: the cluster, the phase, the operations log and the first failure.
//!
//! *Deadlines.* Every wait calls [`Run::check_deadline`]. Time counts only outside a storm, because faults may delay anything.
//! After a failure of any thread, all waits fail, so that the run ends.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs::File;
use std::io::{Read, Seek, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{self, Scope, ScopedJoinHandle};
use std::time::{Duration, Instant, UNIX_EPOCH};

use e2e::cluster::LocalCluster;
use e2e::faulty_drive::FaultyDrive;
use e2e::objects::Objects;
use serde_json::Value;

use crate::Args;
use crate::weights::Weights;

pub const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
/// The name of each node's disk for the modeled volumes.
pub const DISK: &str = "disk-1";
/// The tag of those disks.
pub const DISK_TAG: &str = "small";

const POLL_INTERVAL: Duration = Duration::from_millis(400);

/// Set by SIGINT and SIGTERM.
pub static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// The reason why a run ends early.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Failure {
    /// Data is wrong or lost, or Addax has reported something untrue.
    #[error("WRONG: {0}")]
    Wrong(String),
    /// The test itself cannot continue.
    #[error("SET-UP FAILED: {0}")]
    Setup(String),
    /// Something that must succeed has not succeeded in time.
    #[error("STUCK: {0}")]
    Stuck(String),
    /// The processes use more and more memory.
    #[error("LEAK: {0}")]
    Leak(String),
    #[error("INTERRUPTED")]
    Interrupted,
}

impl Failure {
    pub const fn exit_code(&self) -> u8 {
        match self {
            Self::Wrong(_) => 1,
            Self::Setup(_) => 2,
            Self::Stuck(_) => 3,
            Self::Leak(_) => 4,
            Self::Interrupted => 130,
        }
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self::Setup(format!("{error:#}"))
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self::Setup(error.to_string())
    }
}

pub type Result<T, E = Failure> = std::result::Result<T, E>;

/// The phase of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Hosts run, and one mishap is applied and repaired.
    Mishap,
    /// Hosts, operations and faults run.
    Storm,
    /// Operations end, and the volumes are checked.
    Calm,
}

/// The result of one attempt of a wait: the awaited value, or the reason why it is not available yet.
pub type Attempt<T> = std::result::Result<T, String>;

/// The result of an `addax` command.
pub struct Output {
    pub is_success: bool,
    pub stdout: String,
    pub stderr: String,
}

/// An operation or a step that has just begun, at which the next fault can aim.
pub struct Trigger {
    pub text: String,
    pub node: Option<&'static str>,
}

/// See the module.
pub struct Run<'a> {
    pub args: &'a Args,
    pub weights: Weights,
    pub cluster: &'a LocalCluster,
    /// The emulated drives of the first nodes. The other nodes have disk files.
    drives: &'a [FaultyDrive],
    objects: Objects,
    log: File,
    phase: Mutex<(Phase, Instant)>,
    failure: Mutex<Option<Failure>>,
    counts: Mutex<BTreeMap<String, usize>>,
    pub trigger: Mutex<Option<Trigger>>,
    /// Until this time, hosts write as fast as they can, so that a fault finds I/O in flight.
    pub burst_until: Mutex<Instant>,
    /// The latest time at which a host waited for a connection or for a silent server.
    pub outage: Mutex<Instant>,
    /// The latest time at which a drive may have lost its cache. It is in the future while a loss is in progress.
    pub cache_loss: Mutex<Option<Instant>>,
    /// The latest time at which the disk of a node was full. It is in the future while the disk is full.
    pub full_until: Mutex<BTreeMap<&'static str, Instant>>,
    /// The family and the number of each block in which a bit was ever flipped. Only these may be unreadable.
    pub flipped: Mutex<BTreeSet<(u16, usize)>>,
}

/// Locks a mutex. A panic of another thread is reported as that thread's failure.
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the text of a JSON string, or else an empty one.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the items of a JSON list, or else none.
pub fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Whether a status has a condition with this reason.
pub fn has_reason(status: &Value, reason: &str) -> bool {
    items(&status["conditions"]).iter().any(|condition| condition["reason"] == reason)
}

/// Returns the messages of the conditions of a status, which explain a wait.
pub fn messages(status: &Value) -> String {
    let with_message = items(&status["conditions"]).iter().filter(|condition| !text(&condition["message"]).is_empty());
    let describe = |condition: &Value| format!("{}: {}", text(&condition["type"]), text(&condition["message"]));
    format!("[{}]", Vec::from_iter(with_message.map(describe)).join("; "))
}

impl<'a> Run<'a> {
    /// The calling thread must be in the network namespace of the API server.
    pub fn new(args: &'a Args, cluster: &'a LocalCluster, drives: &'a [FaultyDrive], log: File) -> Result<Self> {
        Ok(Self {
            args,
            weights: Weights::new(&args.weight),
            cluster,
            drives,
            objects: Objects::of(&cluster.dir().join("kubeconfig"))?,
            log,
            phase: Mutex::new((Phase::Calm, Instant::now())),
            failure: Mutex::default(),
            counts: Mutex::default(),
            trigger: Mutex::default(),
            burst_until: Mutex::new(Instant::now()),
            outage: Mutex::new(Instant::now()),
            cache_loss: Mutex::default(),
            full_until: Mutex::default(),
            flipped: Mutex::default(),
        })
    }

    /// Returns the emulated drive of a node, unless the node has a disk file.
    pub fn drive(&self, node: &str) -> Option<&'a FaultyDrive> {
        self.drives.get(NODES.iter().position(|other| *other == node)?)
    }

    /// Appends a line to the operations log, with the time of day in UTC that the cluster's logs use too.
    pub fn log(&self, line: impl Display) {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let [hours, minutes, seconds] = [now.as_secs() / 3600 % 24, now.as_secs() / 60 % 60, now.as_secs() % 60];
        let time = format!("{hours:02}:{minutes:02}:{seconds:02}.{:03}", now.subsec_millis());
        let line = format!("{time} {} {line}\n", thread::current().name().unwrap_or_default());
        // The result of the run does not depend on its log.
        let _ = (&self.log).write_all(line.as_bytes());
    }

    /// Logs a line and prints it.
    pub fn announce(&self, line: impl Display) {
        println!("{line}");
        self.log(line);
    }

    /// Adds to a count of the final report.
    pub fn count(&self, name: &str, amount: usize) {
        *locked(&self.counts).entry(name.to_owned()).or_default() += amount;
    }

    pub fn counts(&self) -> BTreeMap<String, usize> {
        locked(&self.counts).clone()
    }

    pub fn phase(&self) -> Phase {
        locked(&self.phase).0
    }

    pub fn enter(&self, phase: Phase) {
        self.log(format_args!("PHASE {phase:?}"));
        *locked(&self.phase) = (phase, Instant::now());
    }

    /// Returns the failure of any thread.
    pub fn result(&self) -> Result<()> {
        let interrupt = IS_INTERRUPTED.load(Ordering::Relaxed).then_some(Failure::Interrupted);
        locked(&self.failure).clone().or(interrupt).map_or(Ok(()), Err)
    }

    /// Calls `work`, and records its failure or panic. Wrong data takes precedence over an earlier failure of another kind.
    pub fn guard(&self, work: impl FnOnce() -> Result<()>) {
        let panicked = |_| Err(Failure::Setup("a thread of the test has panicked".to_owned()));
        let Err(failure) = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(panicked) else { return };
        let is_wrong = |failure: &Failure| matches!(failure, Failure::Wrong(_));
        let mut first = locked(&self.failure);
        if first.as_ref().is_none_or(|first| is_wrong(&failure) && !is_wrong(first)) {
            self.log(&failure);
            *first = Some(failure);
        }
    }

    /// Starts a [guarded](Self::guard) thread, whose name appears in the log.
    pub fn spawn<'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
        name: &str,
        work: impl FnOnce() -> Result<()> + Send + 'scope,
    ) -> Result<ScopedJoinHandle<'scope, ()>> {
        Ok(thread::Builder::new().name(name.to_owned()).spawn_scoped(scope, || self.guard(work))?)
    }

    /// Fails if a wait that began at `began` has taken too long; see the module.
    pub fn check_deadline(&self, began: Instant, reason: impl Display) -> Result<()> {
        self.result()?;
        let (phase, since) = *locked(&self.phase);
        // The resync of the large volume delays the others.
        let timeout = Duration::from_secs(self.args.timeout + 60 * u64::from(self.args.large_gib));
        if phase != Phase::Storm && began.max(since).elapsed() > timeout {
            return Err(Failure::Stuck(format!("after {} s without faults, {reason}", timeout.as_secs())));
        }
        Ok(())
    }

    /// Repeats an attempt until it succeeds.
    pub fn until<T>(&self, mut attempt: impl FnMut() -> Result<Attempt<T>>) -> Result<T> {
        let began = Instant::now();
        loop {
            match attempt()? {
                Ok(value) => return Ok(value),
                Err(reason) => self.check_deadline(began, reason)?,
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until a condition is true.
    pub fn wait_for(&self, what: &str, mut is_true: impl FnMut() -> Result<bool>) -> Result<()> {
        self.until(|| Ok(is_true()?.then_some(()).ok_or_else(|| format!("the test still waits for {what}"))))
    }

    /// Runs an `addax` command, whose arguments are separated by spaces. A fault can make any command fail.
    pub fn cli(&self, line: &str) -> Result<Output> {
        self.log(format_args!("addax {line}"));
        let began = Instant::now();
        let files = [tempfile::tempfile()?, tempfile::tempfile()?];
        let mut command = self.cluster.command(&Vec::from_iter(line.split_whitespace()))?;
        let mut child = command.arg("--quiet").stdout(files[0].try_clone()?).stderr(files[1].try_clone()?).spawn()?;
        let status = loop {
            if let Some(status) = child.try_wait()? {
                break status;
            }
            if let Err(failure) = self.check_deadline(began, format_args!("`addax {line}` has not ended")) {
                child.kill()?;
                child.wait()?;
                return Err(failure);
            }
            thread::sleep(Duration::from_millis(20));
        };
        let [stdout, stderr] = files.map(|mut file| {
            let mut output = String::new();
            file.rewind().and_then(|()| file.read_to_string(&mut output)).map(|_| output)
        });
        let output = Output { is_success: status.success(), stdout: stdout?, stderr: stderr? };
        let outcome = if output.is_success { "succeeded".to_owned() } else { format!("failed: {:?}", output.stderr) };
        self.log(format_args!("addax {line} [{:.1} s] {outcome}", began.elapsed().as_secs_f64()));
        Ok(output)
    }

    /// Repeats a command until it succeeds, or until `is_done` finds that a failed attempt has taken effect.
    pub fn repeat(&self, line: &str, mut is_done: impl FnMut() -> Result<bool>) -> Result<()> {
        self.until(|| {
            let output = self.cli(line)?;
            if output.is_success || is_done()? {
                return Ok(Ok(()));
            }
            thread::sleep(POLL_INTERVAL);
            Ok(Err(format!("`addax {line}` fails: {}", output.stderr.trim())))
        })
    }

    /// Repeats an idempotent command until it succeeds.
    pub fn must(&self, line: &str) -> Result<()> {
        self.repeat(line, || Ok(false))
    }

    /// Sends one request for a path such as `volumes/a`. The response for a missing object is null.
    pub fn request(&self, method: &str, path: &str) -> Attempt<Value> {
        match self.objects.send(method, path, Value::Null) {
            Err((404, _)) => Ok(Value::Null),
            response => response.map_err(|(code, message)| format!("{method} {path} fails with {code}: {message}")),
        }
    }

    /// Returns an object, or null if it does not exist. Waits while the API server is down.
    pub fn get(&self, path: &str) -> Result<Value> {
        self.until(|| Ok(self.request("GET", path)))
    }

    /// Returns the status of an object, or null.
    pub fn status(&self, path: &str) -> Result<Value> {
        Ok(self.get(path)?["status"].clone())
    }

    /// Returns the status of a node's disk, or null.
    pub fn disk(&self, node: &str, disk: &str) -> Result<Value> {
        Ok(self.status(&format!("nodes/{node}"))?["diskStatus"][disk].clone())
    }

    /// Requests the deletion of an object.
    pub fn delete(&self, path: &str) -> Result<()> {
        self.log(format_args!("DELETE {path}"));
        self.until(|| Ok(self.request("DELETE", path))).map(drop)
    }

    /// Calls a method of a node's data plane once.
    pub fn rpc(&self, node: &str, method: &str, params: Value) -> Attempt<Value> {
        self.cluster.rpc(node, method, params).map_err(|error| format!("{method} fails on {node}: {error:#}"))
    }
}
