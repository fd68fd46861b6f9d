//! RecurringJob: what is done to volumes again and again, by a schedule.
//!
//! *Who does it.* The object's owner decides when a run begins and numbers it (`status.run`); the owner of each volume
//! carries the run out there, and keeps in the Volume's status (`recurringJobs`) how far it is. So a run is begun once,
//! and done once on each volume, whoever dies meanwhile.
//!
//! *Which volumes.* Those with the label `recurring-job.addax.io/<job>: enabled`, or
//! `recurring-job-group.addax.io/<group>: enabled` for a group of the job. A volume without any label of these two
//! belongs to the group `default`.

use std::collections::BTreeMap;

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Time;
use crate::condition::Condition;
use crate::types::is_default;

/// Labels of a volume that name a job: `recurring-job.addax.io/<job>`.
pub const LABEL_JOB_PREFIX: &str = "recurring-job.addax.io/";
/// Labels of a volume that name a group of jobs: `recurring-job-group.addax.io/<group>`.
pub const LABEL_GROUP_PREFIX: &str = "recurring-job-group.addax.io/";
/// The value with which these labels count.
pub const LABEL_ENABLED: &str = "enabled";
/// The group of volumes that have no label of these.
pub const DEFAULT_GROUP: &str = "default";
/// The label of a snapshot that names the job which took it. Without it the snapshot is nobody's but its users'.
pub const LABEL_TAKEN_BY: &str = "addax.io/recurring-job";

/// Condition: whether the schedule is followed.
pub const CONDITION_SCHEDULED: &str = "Scheduled";

/// What is to be done, and when.
#[derive(CustomResource, Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[kube(
    group = "addax.io",
    version = "v1alpha1",
    kind = "RecurringJob",
    plural = "recurringjobs",
    shortname = "axrj",
    category = "addax",
    namespaced,
    status = "RecurringJobStatus",
    derive = "PartialEq",
    doc = "What is done to volumes again and again, by a schedule.",
    validation = Rule::new("self.metadata.name.size() <= 63 && self.metadata.name.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')").message("metadata.name must be at most 63 lower-case letters, digits and '-', beginning and ending with a letter or digit"),
    printcolumn(name = "Task", type_ = "string", json_path = ".spec.task"),
    printcolumn(name = "Schedule", type_ = "string", json_path = ".spec.schedule"),
    printcolumn(name = "Time Zone", type_ = "string", json_path = ".spec.timeZone"),
    printcolumn(name = "Groups", type_ = "string", json_path = ".spec.groups"),
    printcolumn(name = "Scheduled", type_ = "string", json_path = ".status.conditions[?(@.type==\"Scheduled\")].status"),
    printcolumn(name = "Last Run", type_ = "date", json_path = ".status.lastScheduleTime"),
    printcolumn(name = "Next Run", type_ = "string", json_path = ".status.nextScheduleTime"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[x_kube(
    validation = Rule::new("self.task in ['snapshot-cleanup', 'filesystem-trim'] || (has(self.retain) && self.retain > 0) || (has(self.retainSeconds) && self.retainSeconds > 0)").message("retain or retainSeconds must be given with this task: it says which snapshots stay"),
    validation = Rule::new("self.task != 'snapshot-cleanup' || ((!has(self.retain) || self.retain == 0) && (!has(self.retainSeconds) || self.retainSeconds == 0))").message("retain and retainSeconds mean nothing to snapshot-cleanup, which deletes only what nobody keeps any more"),
    validation = Rule::new("self.task != 'filesystem-trim' || ((!has(self.retain) || self.retain == 0) && (!has(self.retainSeconds) || self.retainSeconds == 0))").message("retain and retainSeconds mean nothing to filesystem-trim, which deletes no snapshots")
)]
#[serde(rename_all = "camelCase")]
pub struct RecurringJobSpec {
    /// What is done.
    pub task: Task,

    /// When: five fields (minute, hour, day of the month, month, day of the week), or six with the second first, as
    /// cron has them; or `@hourly`, `@daily`, `@weekly`, `@monthly`, `@yearly`. The condition `Scheduled` says whether
    /// it can be read.
    #[schemars(length(min = 1, max = 128))]
    #[x_kube(validation = Rule::new("self.matches('^(@(yearly|annually|monthly|weekly|daily|hourly)|[^ ]+( [^ ]+){4,5})$')").message("schedule must have five fields, or six with the second first, with one space between them, such as '0 3 * * *', or be one of @hourly, @daily, @weekly, @monthly, @yearly"))]
    pub schedule: String,

    /// The time zone of the schedule, as `Europe/Vienna`.
    #[serde(default = "utc")]
    #[schemars(length(min = 1, max = 64))]
    pub time_zone: String,

    /// Whether runs are left out for now. Those that were due meanwhile are not made up for.
    #[serde(default)]
    pub suspend: bool,

    /// How late a run may begin on a volume, in seconds. Of the runs that were missed only the latest is made up for,
    /// and only within this time.
    #[serde(default = "default_deadline")]
    #[schemars(range(min = 1, max = 604800))]
    pub starting_deadline_seconds: i64,

    /// Groups of volumes that the job is for, beside the volumes that name it. `default` is the group of those without
    /// any label for jobs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = 16),
        inner(length(min = 1, max = 63), regex(pattern = r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$"))
    )]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub groups: Vec<String>,

    /// On how many volumes at once.
    #[serde(default = "default_concurrency")]
    #[schemars(range(min = 1, max = 1000))]
    pub concurrency: u32,

    /// How many snapshots of a volume stay, the newest; 0 for no limit by count. The newest one always stays.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 500))]
    pub retain: u32,

    /// How old a snapshot may become, in seconds; 0 for no limit by age. The newest one always stays.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 3155760000_i64))]
    pub retain_seconds: i64,

    /// Asks for a run beside the schedule: any text that was not here before. `status.ranNow` has it once the run has
    /// begun.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 64))]
    pub run_now: String,
}

fn utc() -> String {
    "UTC".to_owned()
}

fn default_deadline() -> i64 {
    600
}

fn default_concurrency() -> u32 {
    5
}

impl RecurringJobSpec {
    /// A job with the defaults for everything else.
    pub fn new(task: Task, schedule: &str) -> Self {
        Self {
            task,
            schedule: schedule.to_owned(),
            time_zone: utc(),
            starting_deadline_seconds: default_deadline(),
            concurrency: default_concurrency(),
            ..Self::default()
        }
    }
}

/// What a recurring job does to a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Task {
    /// Take a snapshot of the volume unless it is unchanged since the job's last one, then apply the job's retention.
    #[default]
    Snapshot,
    /// Delete snapshots that no copy has any more, and those of recurring jobs that are gone.
    SnapshotCleanup,
    /// Delete all snapshots of the volume that are not to stay, whoever took them.
    SnapshotDelete,
    /// Have the file systems of the volume give back what they do not use, if they are mounted where it is attached.
    FilesystemTrim,
}

impl Task {
    /// The word that the API uses.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Snapshot => "snapshot",
            Self::SnapshotCleanup => "snapshot-cleanup",
            Self::SnapshotDelete => "snapshot-delete",
            Self::FilesystemTrim => "filesystem-trim",
        }
    }
}

/// How far the job is.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[x_kube(
    validation = Rule::new("!has(oldSelf.run) || (has(self.run) && self.run >= oldSelf.run)").message("run never falls")
)]
#[serde(rename_all = "camelCase")]
pub struct RecurringJobStatus {
    /// The node whose manager acts on this object.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,

    /// The schedule that is followed, with its time zone; absent when none is.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub active_schedule: String,

    /// What was due until then has been begun, or left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub processed_until: Option<Time>,

    /// When the next run is due.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_schedule_time: Option<Time>,

    /// Number of the latest run; 0 before the first.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 2000000000))]
    pub run: u32,

    /// When the latest run was due.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_schedule_time: Option<Time>,

    /// When the latest run began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_start_time: Option<Time>,

    /// The latest `spec.runNow` for which a run has begun.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 64))]
    pub last_run_now: String,

    /// Facts about the job.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}

/// How far a recurring job is on one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct JobRun {
    /// `metadata.uid` of the job: another one of the same name begins anew.
    #[schemars(length(max = 64))]
    pub job: String,
    /// Number of the latest run of the job that the volume has taken up.
    #[schemars(range(min = 0, max = 2000000000))]
    pub run: u32,
    /// What became of it.
    pub phase: JobPhase,
    /// When it came to that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Time>,
    /// The snapshot that it takes, or took.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub snapshot: String,
    /// Why it was left out or has failed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}

/// The runs of a volume, by the names of the jobs.
pub type JobRuns = BTreeMap<String, JobRun>;

/// What became of a run on a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum JobPhase {
    /// It is under way.
    #[default]
    Running,
    /// All was done.
    Done,
    /// There was nothing to do: the volume is unchanged, or has no mounted file system to trim.
    Skipped,
    /// It could not be done. The next run tries again.
    Failed,
}

impl JobPhase {
    /// The word that the API uses.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Done => "done",
            Self::Skipped => "skipped",
            Self::Failed => "failed",
        }
    }
}
