//! `addax recurring-job create|set|list|show|suspend|resume|run-now|assign|unassign|delete`.

use std::collections::BTreeMap;
use std::time::Duration;

use addax_api::recurring_job::{
    CONDITION_SCHEDULED, JobPhase, JobRun, LABEL_DISABLED, LABEL_ENABLED, LABEL_GROUP_PREFIX, LABEL_JOB_PREFIX, Task,
};
use addax_api::{RecurringJob, RecurringJobSpec, Volume, condition, name};
use addax_plan::recurring::coverage::{Cluster, covered};
use addax_plan::recurring::{is_busy, report_coverage, run_of, schedule};
use anyhow::{Context as _, Result, bail};
use clap::{Args, Subcommand, ValueEnum};
use jiff::Timestamp;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use kube::{Client, ResourceExt};
use serde::Serialize;
use serde_json::json;

use super::{api, api_error, existing, given, list, merge_spec, patch_spec, request_id, tags, targets, wait_until};
use crate::claims::cell;
use crate::context::Context;
use crate::output::{self, Format};

#[derive(Debug, Subcommand)]
pub enum RecurringJobCommand {
    /// Create a job that runs a task on volumes on a schedule.
    #[command(
        after_help = "Example: addax recurring-job create nightly --schedule '0 3 * * *' --time-zone Europe/Vienna \
         --group default --retain 7\n\nThe group `default` contains all volumes that have no job or group \
         labels, and its backup jobs also cover those that select no other backup job. Use `assign` to add a volume to a job or another group."
    )]
    Create(CreateArgs),
    /// Change a job's schedule, groups, retention or limits. The task of a job cannot be changed.
    #[command(after_help = "Example: addax recurring-job set nightly --schedule '0 4 * * *' --retain 14")]
    Set(SetArgs),
    /// List recurring jobs, with the number of volumes that each covers.
    #[command(after_help = "Example: addax recurring-job list -o json")]
    List,
    /// Show a job and its progress on each of its volumes.
    #[command(after_help = "Example: addax recurring-job show nightly")]
    Show {
        /// Name of the job.
        name: String,
    },
    /// Run a job now, outside its schedule, and wait until it has finished on all volumes.
    #[command(
        after_help = "Example: addax recurring-job run-now nightly\n\nExits with 1 if the job failed on a volume or the \
     timeout expired."
    )]
    RunNow {
        /// Name of the job.
        name: String,
        /// Start the run without waiting for it.
        #[arg(long)]
        no_wait: bool,
        /// Maximum time to wait, in seconds.
        #[arg(long, default_value_t = 300)]
        timeout: u64,
    },
    /// Skip a job's scheduled runs until it is resumed.
    #[command(after_help = "Example: addax recurring-job suspend nightly")]
    Suspend {
        /// Name of the job.
        name: String,
    },
    /// Resume a suspended job. Skipped runs are not made up.
    #[command(after_help = "Example: addax recurring-job resume nightly")]
    Resume {
        /// Name of the job.
        name: String,
    },
    /// Assign jobs or groups to a volume. The volume leaves the group `default` unless that group is assigned too, but keeps that
    /// group's backup jobs unless it gets another backup job.
    #[command(after_help = "Example: addax recurring-job assign data --job hourly --group default")]
    Assign(AssignArgs),
    /// Remove jobs or groups from a volume.
    #[command(after_help = "Example: addax recurring-job unassign data --job hourly")]
    Unassign {
        #[command(flatten)]
        args: AssignArgs,
        /// Set the labels to `disabled` instead of removing them. This overrides the same labels of the volume's
        /// PersistentVolumeClaim. With `--group default`, it ends the backups of that group.
        #[arg(long)]
        disable: bool,
    },
    /// Delete a job. Its snapshots and backups are kept.
    #[command(after_help = "Example: addax recurring-job delete nightly")]
    Delete {
        /// Name of the job.
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Name of the job: up to 63 lower-case letters, digits and '-'.
    name: String,
    /// Task to run.
    #[arg(long, value_enum, default_value_t)]
    task: TaskChoice,
    /// Schedule in cron format (minute, hour, day of month, month, day of week), optionally with a leading field for
    /// seconds. Also accepts @hourly, @daily, @weekly, @monthly and @yearly.
    #[arg(long)]
    schedule: String,
    /// Time zone of the schedule.
    #[arg(long, default_value = "UTC")]
    time_zone: String,
    /// Group of volumes to which the job applies. May be repeated.
    #[arg(long = "group")]
    groups: Vec<String>,
    /// Number of snapshots or backups to keep per volume.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=500))]
    retain: u32,
    /// Maximum age of a snapshot or backup, such as 30d, 12h or 90m.
    #[arg(long, value_parser = output::parse_duration)]
    retain_age: Option<i64>,
    /// For the task snapshot, take droppable snapshots. They reserve no space, but a disk deletes them if a write would
    /// otherwise fail.
    #[arg(long)]
    droppable: bool,
    /// Freeze a mounted file system while its snapshot is taken, for at most 30 seconds. By default, it is only flushed.
    #[arg(long, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set, value_name = "BOOL")]
    freeze: bool,
    /// Backup target of the tasks backup and system-backup. Defaults to the target named `default`.
    #[arg(long)]
    target: Option<String>,
    /// For the task backup, make every Nth run a full backup. By default, backups are incremental whenever possible.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    full_backup_interval: Option<u32>,
    /// Maximum number of volumes processed concurrently.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    concurrency: u32,
    /// Maximum delay after the scheduled time with which a run may still start, such as 10m.
    #[arg(long, default_value = "10m", value_parser = output::parse_duration)]
    starting_deadline: i64,
}

/// The options of `set`, which serialize to the fields of the spec.
#[derive(Debug, Args, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SetArgs {
    /// Name of the job.
    #[serde(skip)]
    name: String,
    /// Schedule in cron format, as for `create`.
    #[arg(long)]
    schedule: Option<String>,
    /// Time zone of the schedule.
    #[arg(long)]
    time_zone: Option<String>,
    /// Comma-separated groups of volumes, which replace the current ones. Pass '' to clear them.
    #[arg(long, value_parser = tags)]
    groups: Option<serde_json::Value>,
    /// Number of snapshots or backups to keep per volume. 0 removes the limit.
    #[arg(long, value_parser = clap::value_parser!(u32).range(0..=500))]
    retain: Option<u32>,
    /// Maximum age of a snapshot or backup, such as 30d, 12h or 90m. 0s removes the limit.
    #[arg(long = "retain-age", value_name = "RETAIN_AGE", value_parser = output::parse_duration)]
    retain_seconds: Option<i64>,
    /// For the task snapshot, whether new snapshots are droppable. They then reserve no space, but a disk deletes them if a
    /// write would otherwise fail.
    #[arg(long)]
    droppable: Option<bool>,
    /// Whether a mounted file system is frozen while its snapshot is taken, instead of only being flushed.
    #[arg(long)]
    freeze: Option<bool>,
    /// Backup target of the tasks backup and system-backup.
    #[arg(long = "target", value_name = "TARGET")]
    backup_target: Option<String>,
    /// For the task backup, make every Nth run a full backup. With 0, backups are incremental whenever possible.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    full_backup_interval: Option<u32>,
    /// Maximum number of volumes processed concurrently.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1000))]
    concurrency: Option<u32>,
    /// Maximum delay after the scheduled time with which a run may still start, such as 10m.
    #[arg(long = "starting-deadline", value_name = "STARTING_DEADLINE", value_parser = output::parse_duration)]
    starting_deadline_seconds: Option<i64>,
}

#[derive(Debug, Args)]
pub struct AssignArgs {
    /// Name of the volume.
    volume: String,
    /// Name of a job. May be repeated.
    #[arg(long = "job", required_unless_present = "groups")]
    jobs: Vec<String>,
    /// Name of a group. May be repeated.
    #[arg(long = "group")]
    groups: Vec<String>,
}

/// [`Task`] on the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum TaskChoice {
    /// Take a snapshot, then delete the job's snapshots that exceed the retention limits.
    #[default]
    Snapshot,
    /// Delete snapshots that no replica holds any longer, and snapshots of deleted jobs.
    SnapshotCleanup,
    /// Delete all snapshots that exceed the retention limits, including those that the job did not take.
    SnapshotDelete,
    /// Trim mounted file systems to release unused space.
    FilesystemTrim,
    /// Back up the volume, then delete the job's backups that exceed the retention limits.
    Backup,
    /// Make one system backup, then delete the job's system backups that exceed the retention limits.
    SystemBackup,
}

impl From<TaskChoice> for Task {
    fn from(choice: TaskChoice) -> Self {
        match choice {
            TaskChoice::Snapshot => Task::Snapshot,
            TaskChoice::SnapshotCleanup => Task::SnapshotCleanup,
            TaskChoice::SnapshotDelete => Task::SnapshotDelete,
            TaskChoice::FilesystemTrim => Task::FilesystemTrim,
            TaskChoice::Backup => Task::Backup,
            TaskChoice::SystemBackup => Task::SystemBackup,
        }
    }
}

/// Runs a subcommand, and warns about the scheduled runs that it has ended.
pub async fn run(cx: &Context, command: RecurringJobCommand) -> Result<()> {
    use RecurringJobCommand::{List, RunNow, Show};
    if matches!(command, List | Show { .. } | RunNow { .. }) {
        return execute(cx, command).await;
    }
    let before = Listing::load(&cx.client).await?;
    execute(cx, command).await?;
    let after = Listing::load(&cx.client).await?;
    for loss in before.cluster().losses(after.cluster()) {
        eprintln!("warning: {loss}");
    }
    Ok(())
}

/// All jobs and volumes. Coverage is computed from them, because the statuses follow a change with a delay.
struct Listing {
    jobs: Vec<RecurringJob>,
    volumes: Vec<Volume>,
}

impl Listing {
    async fn load(client: &Client) -> Result<Self> {
        Ok(Self { jobs: list(client).await?, volumes: list(client).await? })
    }

    fn cluster(&self) -> Cluster<'_> {
        Cluster { jobs: &self.jobs, volumes: &self.volumes }
    }

    fn volumes_of(&self, job: &RecurringJob) -> Vec<&Volume> {
        covered(job, &Vec::from_iter(&self.jobs), &self.volumes)
    }

    /// Returns the job with its current number of volumes.
    fn counted(&self, job: &RecurringJob) -> RecurringJob {
        let mut job = job.clone();
        let count = self.volumes_of(&job).len();
        report_coverage(job.spec.task, job.status.get_or_insert_default(), count, Timestamp::now());
        job
    }

    fn runs(&self, job: &RecurringJob) -> Vec<VolumeRun> {
        let volumes = self.volumes_of(job).into_iter().filter(|_| job.spec.task != Task::SystemBackup);
        volumes
            .map(|volume| VolumeRun {
                volume: volume.name_any(),
                claim: cell(volume.claim()),
                run: run_of(job, volume).cloned(),
            })
            .collect()
    }
}

/// Prints a job that was created or changed.
async fn print_changed(cx: &Context, job: &RecurringJob) -> Result<()> {
    let listing = Listing::load(&cx.client).await?;
    let name = job.name_any();
    if job.spec.task != Task::SystemBackup && job.spec.groups.is_empty() && listing.volumes_of(job).is_empty() {
        eprintln!(
            "note: recurring job {name} covers no volume; run `addax recurring-job assign VOLUME --job {name}`, or `addax \
             recurring-job set {name} --groups default`"
        );
    }
    cx.print(&HEADER, &[listing.counted(job)], row)
}

async fn execute(cx: &Context, command: RecurringJobCommand) -> Result<()> {
    let client = &cx.client;
    let jobs = api::<RecurringJob>(client);
    match command {
        RecurringJobCommand::Create(args) => print_changed(cx, &create(client, args).await?).await,
        RecurringJobCommand::Set(args) => print_changed(cx, &set(client, &args).await?).await,
        RecurringJobCommand::List => {
            let listing = Listing::load(client).await?;
            cx.print(&HEADER, &Vec::from_iter(listing.jobs.iter().map(|job| listing.counted(job))), row)
        }
        RecurringJobCommand::Show { name } => {
            let job = require(client, &name).await?;
            let listing = Listing::load(client).await?;
            show(&listing.counted(&job), &listing.runs(&job), cx.format)
        }
        RecurringJobCommand::RunNow { name, no_wait, timeout } => {
            require(client, &name).await?;
            let bar = cx.progress(format!("{name}: running"));
            let job = run_now(client, &name, (!no_wait).then(|| Duration::from_secs(timeout))).await?;
            bar.finish_and_clear();
            let listing = Listing::load(client).await?;
            let runs = listing.runs(&job);
            show(&listing.counted(&job), &runs, cx.format)?;
            let failed: Vec<&str> = runs.iter().filter(|run| run.is_failed()).map(|run| run.volume.as_str()).collect();
            if !no_wait && !failed.is_empty() {
                bail!("{name}: failed on {}", failed.join(", "));
            }
            Ok(())
        }
        RecurringJobCommand::Suspend { name } => change(client, &name, json!({ "suspend": true })).await,
        RecurringJobCommand::Resume { name } => change(client, &name, json!({ "suspend": false })).await,
        RecurringJobCommand::Assign(args) => label(client, args, Some(LABEL_ENABLED)).await,
        RecurringJobCommand::Unassign { args, disable } => label(client, args, disable.then_some(LABEL_DISABLED)).await,
        RecurringJobCommand::Delete { name } => {
            require(client, &name).await?;
            jobs.delete(&name, &DeleteParams::default()).await.map_err(api_error)?;
            Ok(())
        }
    }
}

async fn require(client: &Client, job: &str) -> Result<RecurringJob> {
    let found = api::<RecurringJob>(client).get_opt(job).await.map_err(api_error)?;
    found.with_context(|| format!("recurring job {job:?} does not exist"))
}

async fn create(client: &Client, args: CreateArgs) -> Result<RecurringJob> {
    name::validate_label("recurring job name", &args.name, name::MAX_LABEL)?;
    schedule::validate(&args.schedule, &args.time_zone)?;
    if Task::from(args.task).is_backup() {
        let target = args.target.as_deref().unwrap_or(addax_api::backup_target::DEFAULT);
        targets::require_writable(client, target).await?;
    }
    let spec = RecurringJobSpec {
        backup_target: args.target.unwrap_or_default(),
        full_backup_interval: args.full_backup_interval.unwrap_or(0),
        droppable: args.droppable,
        freeze: args.freeze,
        time_zone: args.time_zone,
        groups: args.groups,
        retain: args.retain,
        retain_seconds: args.retain_age.unwrap_or(0),
        concurrency: args.concurrency,
        starting_deadline_seconds: args.starting_deadline,
        ..RecurringJobSpec::new(args.task.into(), &args.schedule)
    };
    let job = RecurringJob::new(&args.name, spec);
    api::<RecurringJob>(client).create(&PostParams::default(), &job).await.map_err(api_error)
}

async fn set(client: &Client, args: &SetArgs) -> Result<RecurringJob> {
    let old = require(client, &args.name).await?;
    super::warn_if_declared(&old);
    let old = old.spec;
    let time_zone = args.time_zone.as_ref().unwrap_or(&old.time_zone);
    schedule::validate(args.schedule.as_ref().unwrap_or(&old.schedule), time_zone)?;
    if let Some(target) = &args.backup_target {
        targets::require_writable(client, target).await?;
    }
    patch_spec(client, &args.name, given(args)?).await
}

async fn change(client: &Client, job: &str, spec: serde_json::Value) -> Result<()> {
    require(client, job).await?;
    merge_spec::<RecurringJob>(client, job, spec).await.map(drop)
}

async fn run_now(client: &Client, job: &str, limit: Option<Duration>) -> Result<RecurringJob> {
    let request = request_id();
    change(client, job, json!({ "runNow": request })).await?;
    let jobs = api::<RecurringJob>(client);
    let Some(limit) = limit else { return require(client, job).await };
    let until = tokio::time::Instant::now() + limit;
    let begun = wait_until(&jobs, job, limit, "begun", |found| {
        found.filter(|found| found.status.as_ref().is_some_and(|status| status.last_run_now == request)).cloned()
    });
    let begun = begun.await?;
    loop {
        let volumes = list::<Volume>(client).await?;
        let number = begun.status.as_ref().map_or(0, |status| status.run);
        let remaining = volumes.iter().filter(|volume| run_of(&begun, volume).is_none_or(|run| run.run <= number));
        // A volume records a missed starting deadline shortly after that deadline.
        let earlier = Timestamp::now() - Duration::from_secs(5);
        let mut busy = remaining.filter(|volume| is_busy(&begun, volume, earlier));
        let Some(first) = busy.next() else { return Ok(begun) };
        if tokio::time::Instant::now() > until {
            bail!(
                "{job}: did not finish within {} s, and is still running on {} and possibly other volumes",
                limit.as_secs(),
                first.name_any()
            );
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn label(client: &Client, args: AssignArgs, value: Option<&str>) -> Result<()> {
    let volume = existing::<Volume>(client, &args.volume).await?;
    for job in args.jobs.iter().filter(|_| value.is_some()) {
        require(client, job).await?;
    }
    for group in &args.groups {
        name::validate_label("group", group, name::MAX_LABEL)?;
    }
    let jobs = args.jobs.iter().map(|job| format!("{LABEL_JOB_PREFIX}{job}"));
    let groups = args.groups.iter().map(|group| format!("{LABEL_GROUP_PREFIX}{group}"));
    let labels: BTreeMap<String, Option<&str>> = jobs.chain(groups).map(|label| (label, value)).collect();
    let patch = Patch::Merge(json!({ "metadata": { "labels": labels } }));
    api::<Volume>(client).patch(&args.volume, &PatchParams::default(), &patch).await.map_err(api_error)?;
    let claim = volume.status.and_then(|status| status.last_claim).unwrap_or_default();
    for label in labels.keys().filter(|label| value.is_none() && claim.job_labels.contains_key(*label)) {
        let claim = &claim.name;
        eprintln!(
            "warning: PersistentVolumeClaim {claim} still has the label {label}; remove it there, or pass --disable"
        );
    }
    Ok(())
}

const HEADER: [&str; 9] =
    ["name", "task", "schedule", "time zone", "groups", "volumes", "state", "last run", "next run"];

fn row(job: &RecurringJob) -> Vec<String> {
    let status = job.status.clone().unwrap_or_default();
    let scheduled = condition::get(&status.conditions, CONDITION_SCHEDULED);
    let state = scheduled.map_or_else(|| "Pending".to_owned(), |scheduled| scheduled.reason.clone());
    vec![
        job.name_any(),
        job.spec.task.as_str().to_owned(),
        job.spec.schedule.clone(),
        job.spec.time_zone.clone(),
        job.spec.groups.join(","),
        status.volumes.unwrap_or(0).to_string(),
        state,
        output::time(status.last_schedule_time.as_ref()),
        output::time(status.next_schedule_time.as_ref()),
    ]
}

/// Status of a job on one volume.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct VolumeRun {
    volume: String,
    /// `NAMESPACE/NAME`; empty if the volume has no claim.
    #[serde(skip_serializing_if = "String::is_empty")]
    claim: String,
    /// Latest run on the volume, or `None` before the first one.
    #[serde(skip_serializing_if = "Option::is_none")]
    run: Option<JobRun>,
}

impl VolumeRun {
    fn is_failed(&self) -> bool {
        self.run.as_ref().is_some_and(|run| run.phase == JobPhase::Failed)
    }
}

fn show(job: &RecurringJob, runs: &[VolumeRun], format: Format) -> Result<()> {
    if format != Format::Table {
        let both = json!({ "job": job, "volumes": runs });
        return output::print(format, &[], &[both], |_| Vec::new());
    }
    output::print(format, &HEADER, std::slice::from_ref(job), row)?;
    let status = job.status.clone().unwrap_or_default();
    let scheduled = condition::get(&status.conditions, CONDITION_SCHEDULED);
    if let Some(scheduled) = scheduled.filter(|scheduled| !scheduled.message.is_empty()) {
        println!("\n{}", scheduled.message);
    }
    if job.spec.task == Task::SystemBackup {
        println!("\n`addax system-backup ls` lists the system backups of the job");
        return Ok(());
    }
    if runs.is_empty() {
        return Ok(());
    }
    println!();
    let is_backup = job.spec.task.is_backup();
    let result = if is_backup { "backup" } else { "snapshot" };
    output::print(format, &["volume", "claim", "run", "state", "since", result, "message"], runs, |of| {
        let run = of.run.clone().unwrap_or_default();
        let (number, phase) = match &of.run {
            Some(run) => (run.run.to_string(), run.phase.as_str()),
            None => (String::new(), "waiting"),
        };
        let since = output::time(run.since.as_ref());
        vec![
            of.volume.clone(),
            of.claim.clone(),
            number,
            phase.to_owned(),
            since,
            if is_backup { run.backup } else { run.snapshot },
            if run.message.is_empty() { run.obstacle } else { run.message },
        ]
    })
}
