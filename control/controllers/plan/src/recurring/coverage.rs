//! Decides which recurring jobs cover a volume, and describes the loss of one (ADR 112).
//!
//! The labels of the Volume, which include those from its StorageClass, are combined with those of its
//! PersistentVolumeClaim. For the same key, the Volume's label wins.
//!
//! *Invariants.*
//! - A claim cannot remove a job that a label of the Volume enables, nor enable a label that the Volume disables.
//! - Selecting jobs never leaves a volume without a backup job while the group `default` has one. Only a label that disables
//!   that group or that job does.

use std::collections::BTreeSet;

use addax_api::recurring_job::{
    CONDITION_SCHEDULED, DEFAULT_GROUP, LABEL_DISABLED, LABEL_ENABLED, LABEL_GROUP_PREFIX, LABEL_JOB_PREFIX,
    RecurringJob, Task, is_job_label,
};
use addax_api::{ConditionStatus, ResourceExt, Volume, condition};
use serde::Serialize;

use crate::backup_health::is_in_system_backups;
use crate::model::patch;
use crate::trash::csi::is_retired;

/// The job and group labels of the volume, followed by those of its claim.
fn labels(volume: &Volume) -> impl Iterator<Item = (&String, &String)> {
    let claim = volume.status.as_ref().and_then(|status| status.last_claim.as_ref());
    let all = volume.labels().iter().chain(claim.into_iter().flat_map(|claim| &claim.job_labels));
    all.filter(|(key, _)| is_job_label(key))
}

/// Whether a job or a group is enabled, or `None` if no label names it. A mistyped value must not end any backups, so it is ignored.
fn label(volume: &Volume, prefix: &str, name: &str) -> Option<bool> {
    let values = labels(volume).filter(|(key, _)| key.strip_prefix(prefix) == Some(name)).map(|(_, value)| value);
    values
        .filter(|value| *value == LABEL_ENABLED || *value == LABEL_DISABLED)
        .map(|value| value == LABEL_ENABLED)
        .next()
}

fn job_label(job: &RecurringJob, volume: &Volume) -> Option<bool> {
    label(volume, LABEL_JOB_PREFIX, job.metadata.name.as_deref()?)
}

fn is_selected(job: &RecurringJob, volume: &Volume) -> bool {
    job_label(job, volume) == Some(true)
        || job.spec.groups.iter().any(|group| label(volume, LABEL_GROUP_PREFIX, group) == Some(true))
}

/// Whether the labels select one of these jobs that has the task `backup`, even a suspended one.
pub(crate) fn selects_backup_job<'a>(mut jobs: impl Iterator<Item = &'a RecurringJob>, volume: &Volume) -> bool {
    jobs.any(|job| job.spec.task == Task::Backup && is_selected(job, volume))
}

fn applies(job: &RecurringJob, volume: &Volume, selects_backup_job: impl Fn() -> bool) -> bool {
    let keeps_default_backup = || {
        job.spec.task == Task::Backup
            && label(volume, LABEL_GROUP_PREFIX, DEFAULT_GROUP).is_none()
            && job_label(job, volume).is_none()
            && !selects_backup_job()
    };
    let is_default = job.spec.groups.iter().any(|group| group == DEFAULT_GROUP);
    // New backups of a deleted volume, which is kept only for its VolumeSnapshots, would expire the earlier ones.
    let is_excluded = job.spec.task == Task::SystemBackup || (job.spec.task == Task::Backup && is_retired(volume));
    !is_excluded
        && (is_selected(job, volume) || (is_default && (labels(volume).next().is_none() || keeps_default_backup())))
}

/// Whether the job runs on the volume. This relies on `status.selectsBackupJob` instead of the other jobs, so a volume whose
/// status is outdated can be backed up by one job too many.
pub fn is_for(job: &RecurringJob, volume: &Volume) -> bool {
    applies(job, volume, || volume.status.as_ref().is_some_and(|status| status.selects_backup_job))
}

fn covers(job: &RecurringJob, jobs: &[&RecurringJob], volume: &Volume) -> bool {
    match job.spec.task {
        Task::SystemBackup => is_in_system_backups(volume),
        _ => !volume.is_being_erased() && applies(job, volume, || selects_backup_job(jobs.iter().copied(), volume)),
    }
}

/// Returns the jobs that cover the volume, among all `jobs` of the cluster.
pub fn jobs_of<'a>(jobs: impl IntoIterator<Item = &'a RecurringJob>, volume: &Volume) -> Vec<&'a RecurringJob> {
    let jobs: Vec<&RecurringJob> = jobs.into_iter().collect();
    jobs.iter().copied().filter(|job| covers(job, &jobs, volume)).collect()
}

/// Returns the volumes that one of the cluster's `jobs` covers.
pub fn covered<'a>(
    job: &RecurringJob,
    jobs: &[&RecurringJob],
    volumes: impl IntoIterator<Item = &'a Volume>,
) -> Vec<&'a Volume> {
    volumes.into_iter().filter(|volume| covers(job, jobs, volume)).collect()
}

/// Whether the job starts runs by itself.
fn is_active(job: &RecurringJob) -> bool {
    let scheduled = job.status.as_ref().and_then(|status| condition::get(&status.conditions, CONDITION_SCHEDULED));
    // The condition of a job that was just resumed is outdated.
    let is_invalid = scheduled
        .is_some_and(|found| found.status == ConditionStatus::False && found.reason == super::REASON_INVALID_SCHEDULE);
    !job.spec.suspend && !is_invalid
}

/// Returns the names of the active jobs that back up the volume.
pub(crate) fn backup_jobs<'a>(jobs: impl IntoIterator<Item = &'a RecurringJob>, volume: &Volume) -> Vec<String> {
    let covering = jobs_of(jobs, volume).into_iter();
    covering.filter(|job| job.spec.task.is_backup() && is_active(job)).map(ResourceExt::name_any).collect()
}

/// Whether the volume has data of its own that a backup job could store.
pub(crate) fn needs_backups(volume: &Volume) -> bool {
    is_in_system_backups(volume) && !volume.is_standby()
}

fn volumes(names: &[String]) -> String {
    let noun = if names.len() == 1 { "volume" } else { "volumes" };
    format!("{noun} {}", patch::some(names.iter().cloned()).unwrap_or_default())
}

/// The jobs and the volumes of a cluster at one time.
#[derive(Clone, Copy, Debug)]
pub struct Cluster<'a> {
    /// All recurring jobs.
    pub jobs: &'a [RecurringJob],
    /// All volumes.
    pub volumes: &'a [Volume],
}

/// The gaps in the coverage of a cluster, which `addax status` reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Gaps {
    /// The volumes that no active job backs up. A report has only their number, so that it stays small.
    #[serde(serialize_with = "count")]
    pub volumes_without_backup_job: Vec<String>,
    /// The active jobs that cover no volume.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub jobs_without_volumes: Vec<String>,
}

fn count<S: serde::Serializer>(names: &[String], serializer: S) -> Result<S::Ok, S::Error> {
    names.len().serialize(serializer)
}

impl Gaps {
    /// Returns one sentence for each kind of gap that exists.
    pub fn sentences(&self) -> impl Iterator<Item = String> {
        let count = self.volumes_without_backup_job.len();
        let subject = if count == 1 { "volume has" } else { "volumes have" };
        let volumes = patch::some(self.volumes_without_backup_job.iter().cloned());
        let jobs = patch::some(self.jobs_without_volumes.iter().cloned());
        let volumes = volumes.map(|names| format!("{count} {subject} no backup job: {names}."));
        volumes.into_iter().chain(jobs.map(|names| format!("These recurring jobs cover no volume: {names}.")))
    }
}

impl Cluster<'_> {
    /// Returns the volumes without a backup job, and the jobs without a volume.
    pub fn gaps(self) -> Gaps {
        let jobs: Vec<&RecurringJob> = self.jobs.iter().collect();
        let lacks_job = |volume: &&Volume| needs_backups(volume) && backup_jobs(self.jobs, volume).is_empty();
        let is_idle = |job: &&RecurringJob| {
            is_active(job) && job.spec.task != Task::SystemBackup && covered(job, &jobs, self.volumes).is_empty()
        };
        Gaps {
            volumes_without_backup_job: self.volumes.iter().filter(lacks_job).map(Volume::display_name).collect(),
            jobs_without_volumes: self.jobs.iter().filter(is_idle).map(ResourceExt::name_any).collect(),
        }
    }

    /// Describes the scheduled runs that end if the cluster changes to `after`, except those of deleted volumes.
    pub fn losses(self, after: Cluster<'_>) -> Vec<String> {
        let is_kept = |volume: &&Volume| volume.metadata.deletion_timestamp.is_none() && !is_retired(*volume);
        let kept: BTreeSet<String> = after.volumes.iter().filter(is_kept).map(ResourceExt::name_any).collect();
        let active = |cluster: Cluster<'_>, name: &str| -> BTreeSet<String> {
            let jobs: Vec<&RecurringJob> = cluster.jobs.iter().collect();
            let job = jobs.iter().filter(|job| job.name_any() == name && is_active(job));
            let volumes = job.flat_map(|job| covered(job, &jobs, cluster.volumes));
            volumes.filter(|volume| kept.contains(&volume.name_any())).map(Volume::display_name).collect()
        };
        let mut messages = Vec::new();
        let mut without_job = Vec::new();
        let gaps = BTreeSet::from_iter(after.gaps().volumes_without_backup_job);
        for job in self.jobs {
            let name = job.name_any();
            let lost: Vec<String> = active(self, &name).difference(&active(after, &name)).cloned().collect();
            let verb = if job.spec.task.is_backup() { "backs up" } else { "runs on" };
            if !lost.is_empty() {
                messages.push(format!("recurring job {name} no longer {verb} {}", volumes(&lost)));
            }
            without_job.extend(lost.into_iter().filter(|volume| job.spec.task.is_backup() && gaps.contains(volume)));
        }
        without_job.sort();
        without_job.dedup();
        if !without_job.is_empty() {
            messages.push(format!("no backup job is left for {}", volumes(&without_job)));
        }
        messages
    }
}
