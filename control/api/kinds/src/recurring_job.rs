//! RecurringJob: a task that runs on volumes on a schedule.
//!
//! *Execution.* The job's owner decides when a run starts and assigns its number (`status.run`). The owner of each
//! volume executes the run there and records its progress in the Volume's `status.recurringJobs`. A run therefore
//! starts once and executes once per volume, even if a manager crashes.
//!
//! *Volume selection.* A job applies to volumes with the label `recurring-job.addax.io/<job>: enabled`, or with
//! `recurring-job-group.addax.io/<group>: enabled` for one of its groups. A volume with neither kind of label belongs
//! to the group `default`. The labels of its PersistentVolumeClaim count too, and the backup jobs of the group `default`
//! also apply to a volume whose labels select no backup job (ADR 112).

use std::collections::BTreeMap;

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Time;
use crate::condition::Condition;
use crate::snapshot::Quiesce;
use crate::types::is_default;

/// Prefix of the Volume labels that select a job: `recurring-job.addax.io/<job>`.
pub const LABEL_JOB_PREFIX: &str = "recurring-job.addax.io/";
/// Prefix of the Volume labels that select a group: `recurring-job-group.addax.io/<group>`.
pub const LABEL_GROUP_PREFIX: &str = "recurring-job-group.addax.io/";
/// Value that activates a job or group label.
pub const LABEL_ENABLED: &str = "enabled";
/// Value of a job or group label that excludes the volume.
pub const LABEL_DISABLED: &str = "disabled";
/// Group of the volumes that have no job or group label.
pub const DEFAULT_GROUP: &str = "default";
/// Label that names the job that took a snapshot. A snapshot without it was created by a user.
pub const LABEL_TAKEN_BY: &str = "addax.io/recurring-job";

/// Condition: whether the schedule is active.
pub const CONDITION_SCHEDULED: &str = "Scheduled";

/// Whether the key of a label names a job or a group.
pub fn is_job_label(key: &str) -> bool {
    key.starts_with(LABEL_JOB_PREFIX) || key.starts_with(LABEL_GROUP_PREFIX)
}

/// Task and schedule of the job.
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
    doc = "A task that runs on volumes on a schedule, such as taking snapshots.",
    validation = Rule::new("self.metadata.name.size() <= 63 && self.metadata.name.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')").message("metadata.name must be at most 63 lower-case letters, digits and '-', beginning and ending with a letter or digit"),
    printcolumn(name = "Task", type_ = "string", json_path = ".spec.task"),
    printcolumn(name = "Schedule", type_ = "string", json_path = ".spec.schedule"),
    printcolumn(name = "Time Zone", type_ = "string", json_path = ".spec.timeZone"),
    printcolumn(name = "Groups", type_ = "string", json_path = ".spec.groups"),
    printcolumn(name = "Volumes", type_ = "integer", json_path = ".status.volumes"),
    printcolumn(name = "Scheduled", type_ = "string", json_path = ".status.conditions[?(@.type==\"Scheduled\")].status"),
    printcolumn(name = "Last Run", type_ = "date", json_path = ".status.lastScheduleTime"),
    printcolumn(name = "Next Run", type_ = "string", json_path = ".status.nextScheduleTime"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[x_kube(
    validation = Rule::new("self.task in ['snapshot-cleanup', 'filesystem-trim'] || (has(self.retain) && self.retain > 0) || (has(self.retainSeconds) && self.retainSeconds > 0)").message("retain or retainSeconds must be given with this task, to specify which snapshots or backups are kept"),
    validation = Rule::new("self.task in ['backup', 'system-backup'] || !has(self.backupTarget)").message("backupTarget applies only to the tasks backup and system-backup"),
    validation = Rule::new("self.task == 'backup' || !has(self.fullBackupInterval)").message("fullBackupInterval applies only to the task backup"),
    validation = Rule::new("self.task == 'snapshot' || !has(self.droppable) || !self.droppable").message("droppable applies only to the task snapshot"),
    validation = Rule::new("self.task in ['snapshot', 'backup', 'system-backup'] || !has(self.freeze) || !self.freeze").message("freeze applies only to the tasks snapshot, backup and system-backup"),
    validation = Rule::new("self.task != 'snapshot-cleanup' || ((!has(self.retain) || self.retain == 0) && (!has(self.retainSeconds) || self.retainSeconds == 0))").message("retain and retainSeconds do not apply to snapshot-cleanup, which deletes only lost snapshots and those \
     of deleted jobs"),
    validation = Rule::new("self.task != 'filesystem-trim' || ((!has(self.retain) || self.retain == 0) && (!has(self.retainSeconds) || self.retainSeconds == 0))").message("retain and retainSeconds do not apply to filesystem-trim, which deletes no snapshots")
)]
#[serde(rename_all = "camelCase")]
pub struct RecurringJobSpec {
    /// Task to run on each volume.
    pub task: Task,

    /// Schedule in cron format (minute, hour, day of month, month, day of week), optionally with a leading field for
    /// seconds. Also accepts `@hourly`, `@daily`, `@weekly`, `@monthly` and `@yearly`. The `Scheduled` condition
    /// reports whether the schedule is valid.
    #[schemars(length(min = 1, max = 128))]
    #[x_kube(validation = Rule::new("self.matches('^(@(yearly|annually|monthly|weekly|daily|hourly)|[^ ]+( [^ ]+){4,5})$')").message("schedule must have five fields separated by single spaces, such as '0 3 * * *', or six with seconds \
     first, or be one of @hourly, @daily, @weekly, @monthly, @yearly"))]
    pub schedule: String,

    /// IANA time zone of the schedule, such as `Europe/Vienna`. Defaults to `UTC`.
    #[serde(default = "utc")]
    #[schemars(length(min = 1, max = 64))]
    pub time_zone: String,

    /// Whether scheduled runs are skipped. Skipped runs are not made up when the job is resumed.
    #[serde(default)]
    pub suspend: bool,

    /// Maximum delay with which a run may start on a volume, in seconds. Only the latest missed run is made up, and
    /// only within this deadline. Defaults to 600.
    #[serde(default = "default_deadline")]
    #[schemars(range(min = 1, max = 604800))]
    pub starting_deadline_seconds: i64,

    /// Groups of volumes to which the job applies, in addition to the volumes that are labeled with the job itself. The
    /// group `default` contains all volumes without a job or group label. For the task `backup`, it also contains those whose
    /// labels select no backup job, unless they disable that group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = 16),
        inner(length(min = 1, max = 63), regex(pattern = r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$"))
    )]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub groups: Vec<String>,

    /// Maximum number of volumes processed concurrently. Defaults to 5.
    #[serde(default = "default_concurrency")]
    #[schemars(range(min = 1, max = 1000))]
    pub concurrency: u32,

    /// Number of most recent snapshots or backups to keep per volume. 0 means no limit by count. The newest is always
    /// kept.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 500))]
    pub retain: u32,

    /// Maximum age of a snapshot or backup, in seconds. 0 means no limit by age. The newest is always kept.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 3155760000_i64))]
    pub retain_seconds: i64,

    /// For the task `snapshot`, whether new snapshots are droppable. They then reserve no space, and a disk deletes them if a write
    /// would otherwise fail.
    #[serde(default, skip_serializing_if = "is_default")]
    pub droppable: bool,

    /// For the tasks `snapshot`, `backup` and `system-backup`, whether a mounted file system is frozen while its snapshot is taken,
    /// for at most 30 seconds. Otherwise, it is only flushed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub freeze: bool,

    /// BackupTarget of the tasks `backup` and `system-backup`. If empty, the target `default` is used.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub backup_target: String,

    /// For the task `backup`, makes every Nth run a full backup. With 0, backups are incremental whenever possible.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 1000000))]
    pub full_backup_interval: u32,

    /// Set this to a new value to trigger a run outside the schedule. The value is copied to `status.lastRunNow` when the
    /// run starts.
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
    /// Returns a spec with default values for all other fields.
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

    /// Returns `spec.quiesce` of the job's snapshots.
    pub fn quiesce(&self) -> Quiesce {
        if self.freeze { Quiesce::Freeze } else { Quiesce::Sync }
    }
}

/// Task that a recurring job runs on a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Task {
    /// Take a snapshot of the volume unless it is unchanged since the job's last one, then apply the job's retention.
    #[default]
    Snapshot,
    /// Delete snapshots that no replica holds any longer, and snapshots of deleted recurring jobs.
    SnapshotCleanup,
    /// Delete all snapshots of the volume that exceed the retention limits, including those that the job did not take.
    SnapshotDelete,
    /// Trim the volume's file systems to release unused space, if they are mounted on the attached node.
    FilesystemTrim,
    /// Back up the volume, then apply the job's retention to its backups.
    Backup,
    /// Make one system backup, then apply the job's retention to its system backups. The job selects no volumes.
    SystemBackup,
}

impl Task {
    /// Returns the value as spelled in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Snapshot => "snapshot",
            Self::SnapshotCleanup => "snapshot-cleanup",
            Self::SnapshotDelete => "snapshot-delete",
            Self::FilesystemTrim => "filesystem-trim",
            Self::Backup => "backup",
            Self::SystemBackup => "system-backup",
        }
    }

    /// Whether the backup controller executes the task, instead of the owner of each volume.
    pub fn is_backup(self) -> bool {
        matches!(self, Self::Backup | Self::SystemBackup)
    }
}

/// Observed state of the job.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[x_kube(
    validation = Rule::new("!has(oldSelf.run) || (has(self.run) && self.run >= oldSelf.run)").message("run must not decrease")
)]
#[serde(rename_all = "camelCase")]
pub struct RecurringJobStatus {
    /// Node whose manager reconciles this object.
    #[serde(default, rename = "ownerID", skip_serializing_if = "String::is_empty")]
    pub owner_id: String,

    /// Number of volumes that the job covers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 2000000000))]
    pub volumes: Option<u32>,

    /// Active schedule and its time zone. Unset if no schedule is active.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub active_schedule: String,

    /// Time up to which all due runs have been started or skipped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub processed_until: Option<Time>,

    /// Time at which the next run is due.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_schedule_time: Option<Time>,

    /// Number of the latest run, or 0 before the first one.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 2000000000))]
    pub run: u32,

    /// Time at which the latest run was due.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_schedule_time: Option<Time>,

    /// Time at which the latest run started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_start_time: Option<Time>,

    /// Latest value of `spec.runNow` for which a run has started.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 64))]
    pub last_run_now: String,

    /// Conditions of the job.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".to_string()]))]
    pub conditions: Vec<Condition>,
}

/// Progress of a recurring job on one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct JobRun {
    /// `metadata.uid` of the job. A recreated job with the same name starts again from its first run.
    #[schemars(length(max = 64))]
    pub job: String,
    /// Number of the latest run that started on this volume.
    #[schemars(range(min = 0, max = 2000000000))]
    pub run: u32,
    /// Phase of the run.
    pub phase: JobPhase,
    /// Time at which the run entered this phase.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Time>,
    /// Name of the snapshot that the run creates.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub snapshot: String,
    /// Name of the snapshot that the run deletes ahead of the retention policy, to make space for its own.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 253))]
    pub displaced_snapshot: String,
    /// Name of the backup that the run creates.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 63))]
    pub backup: String,
    /// Reason why the run is not progressing. Other volumes do not wait for such a run.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub obstacle: String,
    /// Reason why the run was skipped or failed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}

/// Latest runs on a volume, by job name.
pub type JobRuns = BTreeMap<String, JobRun>;

/// Phase of a run on a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum JobPhase {
    /// The run is in progress.
    #[default]
    Running,
    /// The run completed.
    Done,
    /// There was nothing to do: the volume is unchanged, or has no mounted file system to trim.
    Skipped,
    /// The run failed. The next run tries again.
    Failed,
}

impl JobPhase {
    /// Returns the value as spelled in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Done => "done",
            Self::Skipped => "skipped",
            Self::Failed => "failed",
        }
    }
}
