//! Keys, actions, and the builder with which the plans collect actions.
//!
//! *Writes.* The executor performs the actions of a plan in order, and stops at the first failure. A patch succeeds only
//! if the object has not changed since it was observed. The next plan of the key sees the writes.
//!
//! *Jobs.* A job belongs to the key whose plan started it. It is kept for as long as every plan of that key asks for it
//! with [`Plan::job`], and is cancelled or forgotten otherwise. It is also cancelled when its target is deleted,
//! suspended or resumed, or gets another URL or Secret.

use std::collections::BTreeSet;

use addax_api::backup::FINALIZER;
use addax_api::{BackupTarget, NAMESPACE, ObjectMeta, Resource, Time};
use addax_plan::model::action::Severity;
pub use addax_plan::model::patch::after;
use addax_plan::model::patch::merge_patch;
use addax_proto::backup_v1::job::Task;
use addax_reconcile::ObjectRef;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};

use crate::job::{Job, JobState};
use crate::observed::{Observed, uid};
use crate::{backups, catalog, image_backups, import, recurring, restore, system, target};

/// The unit of reconciliation. The named object does not have to exist.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Key {
    /// The listings and the status of a BackupTarget.
    Target(String),
    /// The stored backups of the volume with this name, in all targets: their import, verification and deletion.
    Catalog(String),
    /// The new backups of a volume, and their snapshots.
    Backups(String),
    /// The restore of a Volume.
    Restore(String),
    /// The import of a BackingImage's source file.
    Import(String),
    /// The backups of backing images in a BackupTarget.
    ImageBackups(String),
    /// A RecurringJob.
    RecurringJob(String),
    /// The runs of recurring jobs on a Volume.
    RecurringRuns(String),
    /// The import of the system backups in a BackupTarget.
    SystemCatalog(String),
    /// A SystemBackup.
    SystemBackup(String),
    /// A SystemRestore.
    SystemRestore(String),
}

impl Key {
    /// The variant and the name, for metrics and traces.
    pub fn parts(&self) -> (&'static str, &str) {
        match self {
            Self::Target(name) => ("Target", name),
            Self::Catalog(name) => ("Catalog", name),
            Self::Backups(name) => ("Backups", name),
            Self::Restore(name) => ("Restore", name),
            Self::Import(name) => ("Import", name),
            Self::ImageBackups(name) => ("ImageBackups", name),
            Self::RecurringJob(name) => ("RecurringJob", name),
            Self::RecurringRuns(name) => ("RecurringRuns", name),
            Self::SystemCatalog(name) => ("SystemCatalog", name),
            Self::SystemBackup(name) => ("SystemBackup", name),
            Self::SystemRestore(name) => ("SystemRestore", name),
        }
    }
}

/// An effect that a plan requests.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Creates an object in the namespace of Addax.
    Create { object: ObjectRef, body: Value },
    /// Applies a merge patch to the object or to its status, if the object is unchanged.
    Patch { object: ObjectRef, status: bool, patch: Value },
    /// Deletes the object, if it is unchanged.
    Delete { object: ObjectRef },
    /// Emits an event.
    Event { object: ObjectRef, severity: Severity, reason: &'static str, message: String },
    /// Starts a job on the node's agent. It replaces a job with the same ID, and inherits its count of failures.
    StartJob { id: String, target: String, node: String, task: Box<Task> },
    /// Cancels a job, or forgets its result.
    CancelJob { id: String },
}

/// The actions for one key.
pub struct Plan<'a> {
    /// The observed state.
    pub observed: &'a Observed,
    /// The current time.
    pub now: Timestamp,
    /// The actions, in order.
    pub actions: Vec<Action>,
    /// Time at which the key must be planned again, even if nothing changes.
    pub wake: Option<Timestamp>,
    key: Key,
    wanted: BTreeSet<String>,
}

/// Plans one key.
pub fn plan<'a>(observed: &'a Observed, key: &Key, now: Timestamp) -> Plan<'a> {
    let mut plan = Plan { observed, now, actions: Vec::new(), wake: None, key: key.clone(), wanted: BTreeSet::new() };
    match key {
        Key::Target(name) => target::plan(&mut plan, name),
        Key::Catalog(volume) => catalog::plan(&mut plan, volume),
        Key::Backups(volume) => backups::plan(&mut plan, volume),
        Key::Restore(volume) => restore::plan(&mut plan, volume),
        Key::Import(image) => import::plan(&mut plan, image),
        Key::ImageBackups(target) => image_backups::plan(&mut plan, target),
        Key::RecurringJob(name) => recurring::plan_job(&mut plan, name),
        Key::RecurringRuns(volume) => recurring::plan_runs(&mut plan, volume),
        Key::SystemCatalog(target) => system::plan_catalog(&mut plan, target),
        Key::SystemBackup(name) => system::plan_backup(&mut plan, name),
        Key::SystemRestore(name) => system::plan_restore(&mut plan, name),
    }
    for (id, job) in observed.jobs.get(key).into_iter().flatten().filter(|(id, _)| !plan.wanted.contains(*id)) {
        // A running job stops before anything else happens. A result is kept until the writes have succeeded.
        let position = if job.state == JobState::Running { 0 } else { plan.actions.len() };
        plan.actions.insert(position, Action::CancelJob { id: id.clone() });
    }
    plan
}

impl<'a> Plan<'a> {
    /// Creates an object. Its status is ignored.
    pub fn create<K: Resource<DynamicType = ()> + Serialize>(&mut self, mut object: K) {
        object.meta_mut().namespace = Some(NAMESPACE.to_owned());
        self.actions.push(Action::Create { object: ObjectRef::of(&object), body: json!(object) });
    }

    /// Writes the differences between an observed object and an edited copy: first those of the spec, labels and
    /// finalizers, and then those of the status. Returns whether there are any.
    pub fn update<K: Resource<DynamicType = ()> + Serialize + PartialEq>(&mut self, old: &K, new: &K) -> bool {
        old != new && self.patch(ObjectRef::of(old), json!(old), json!(new))
    }

    fn patch(&mut self, object: ObjectRef, old: Value, new: Value) -> bool {
        let split = |value: Value| {
            let mut main = if let Value::Object(fields) = value { fields } else { Map::new() };
            let status = main.remove("status").filter(|status| !status.is_null()).unwrap_or_else(|| json!({}));
            [main, Map::from_iter([("status".to_owned(), status)])]
        };
        let before = self.actions.len();
        for ((old, new), status) in split(old).iter().zip(&split(new)).zip([false, true]) {
            let patch = merge_patch(old, new);
            if !patch.is_empty() {
                self.actions.push(Action::Patch { object: object.clone(), status, patch: Value::Object(patch) });
            }
        }
        self.actions.len() > before
    }

    /// Deletes an object, unless that has already been requested.
    pub fn delete<K: Resource<DynamicType = ()>>(&mut self, object: &K) {
        if object.meta().deletion_timestamp.is_none() {
            self.actions.push(Action::Delete { object: ObjectRef::of(object) });
        }
    }

    /// Adds or removes the finalizer of the backup controller. Returns whether that takes a write.
    pub fn hold<K: Resource<DynamicType = ()>>(&mut self, object: &K, hold: bool) -> bool {
        let meta = object.meta();
        // The API server accepts no new finalizer on an object that is being deleted.
        if is_held(meta) == hold || (hold && meta.deletion_timestamp.is_some()) {
            return false;
        }
        let others = meta.finalizers.iter().flatten().map(String::as_str).filter(|other| *other != FINALIZER);
        let finalizers: Vec<&str> = others.chain(hold.then_some(FINALIZER)).collect();
        let patch = json!({"metadata": {"finalizers": finalizers}});
        self.actions.push(Action::Patch { object: ObjectRef::of(object), status: false, patch });
        true
    }

    /// Emits an event. Call this after the write that the event reports.
    pub fn event<K: Resource<DynamicType = ()>>(
        &mut self,
        object: &K,
        severity: Severity,
        reason: &'static str,
        message: String,
    ) {
        self.actions.push(Action::Event { object: ObjectRef::of(object), severity, reason, message });
    }

    /// Plans the key again at `time`, or earlier.
    pub fn wake_at(&mut self, time: Timestamp) {
        self.wake = Some(self.wake.map_or(time, |earlier| earlier.min(time)));
    }

    /// Returns this key's job with the ID, and keeps it. The ID should contain the UID of the object that it serves.
    pub fn job(&mut self, id: &str) -> Option<&'a Job> {
        let job = self.observed.jobs.get(&self.key)?.get(id)?;
        if !job.target.is_empty() {
            self.observed.target(&job.target).filter(|target| access(target) == job.access)?;
        }
        self.wanted.insert(id.to_owned());
        Some(job)
    }

    /// Whether the job should be started now, because it does not exist, or has failed and its backoff has passed.
    pub fn is_due(&mut self, id: &str) -> bool {
        match self.job(id).map(|job| &job.state) {
            None => true,
            Some(JobState::Failed(failure)) if failure.retry_at <= self.now => true,
            Some(JobState::Failed(failure)) => {
                self.wake_at(failure.retry_at);
                false
            }
            Some(JobState::Running | JobState::Finished) => false,
        }
    }

    /// Starts a job on the node's agent. `target` is empty if the job accesses no backup target.
    pub fn start(&mut self, id: &str, target: &str, node: &str, task: Task) {
        self.wanted.insert(id.to_owned());
        let id = id.to_owned();
        let target = target.to_owned();
        let node = node.to_owned();
        self.actions.push(Action::StartJob { id, target, node, task: Box::new(task) });
    }

    /// Starts a job on any ready agent, and on another one after each failure. Returns false if no agent is ready.
    pub fn start_anywhere(&mut self, id: &str, target: &str, task: Task) -> bool {
        let nodes = self.observed.ready_nodes();
        let failures = self.job(id).map_or(0, |job| job.failures as usize);
        // Begin with the agent that is known to reach the target.
        let known =
            self.observed.listings.get(target).and_then(|last| nodes.iter().position(|node| *node == last.node));
        let node = (known.unwrap_or(0) + failures).checked_rem(nodes.len()).map(|index| nodes[index]);
        node.inspect(|node| self.start(id, target, node, task)).is_some()
    }
}

/// What a job depends on in its target: the UID, the URL with the time as of which it is read, the names of the
/// Secrets, and whether it is suspended and in which mode it locks.
pub fn access(target: &BackupTarget) -> [String; 4] {
    let spec = &target.spec;
    [
        uid(target).to_owned(),
        format!("{} {:?}", spec.url, spec.as_of),
        format!("{} {}", spec.credential_secret, spec.encryption_secret),
        format!("{} {:?}", spec.suspend, spec.object_lock.map(|lock| lock.mode)),
    ]
}

/// Whether the object has the finalizer of the backup controller.
pub fn is_held(meta: &ObjectMeta) -> bool {
    meta.finalizers.iter().flatten().any(|finalizer| finalizer == FINALIZER)
}

/// Converts Unix milliseconds to a time of the API, which has whole seconds. 0 means none.
pub fn time_of(unix_ms: i64) -> Option<Time> {
    Timestamp::from_second(unix_ms / 1000).ok().filter(|_| unix_ms > 0).map(Time)
}

/// Converts an unsigned count to the integer type of the API, saturating on overflow.
pub fn signed(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// Returns a legal object name that begins like `text`, and ends with a hash of `identity`.
pub fn hashed_name(text: &str, identity: &[&str]) -> String {
    let legal = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
    let prefix: String = text.chars().map(legal).take(50).collect();
    let hash: String = Sha256::digest(identity.join("\0"))[..6].iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{}-{hash}", prefix.trim_end_matches('-')).trim_start_matches('-').to_owned()
}

/// Whether the text is legal as the name of a Backup or SystemBackup.
pub fn is_legal_name(text: &str) -> bool {
    text.len() >= 2 && addax_api::name::validate_label("name", text, addax_api::name::MAX_LABEL).is_ok()
}

/// Whether the text is legal as the value of a label.
pub fn is_label_value(text: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_alphanumeric();
    text.len() <= addax_api::name::MAX_LABEL
        && text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text.chars().all(|c| is_alphanumeric(c) || "-_.".contains(c))
}
