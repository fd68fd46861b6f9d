//! Instant restores and imports, in which hosts use a volume while an agent copies its source in.
//!
//! *Steps.* Find the source and its size, attach the volume without hosts, record `incomplete`, and run the job. Once the
//! job serves, or the facts record the load, the phase is `loading` and hosts are admitted. The job then follows the
//! engine: each new engine gets a new job at once, because hosts wait for it.
//!
//! *Invariants.* The restore ticket exists only while no host requests the volume, so it never delays an attachment, a
//! move or a failover. A loading volume needs no listing, and reads no backup except the one that its status names by
//! ID ("identity, not names", rule 29). An agent continues a load without its job, so a target that is suspended or has
//! no usable credentials causes a job that pauses the load.
//!
//! *Failures.* A load that has begun never fails, because the volume may hold the writes of hosts. It is retried until
//! it completes or an operator abandons the source.

use addax_api::backup::instant_restore_rejection;
use addax_api::backup_target::suspended_message;
use addax_api::history::sequence;
use addax_api::restore::{BackupReference, ByteRange, FAILED_RANGES_MAX, ImportSource, RestorePhase};
use addax_api::volume::{MAX_SIZE_BYTES, Origin, SECTOR_SIZES, VolumeState};
use addax_api::{BackupTarget, Volume};
use addax_plan::model::action::Severity;
use addax_plan::model::predicates::attachment_obstacle;
use addax_proto::backup_v1::job::Task;
use addax_proto::backup_v1::{BackupInfo, ImportVolumeTask, JobUpdate, LocalImage, RestoreTask, SourceState};
use tonic::Code;

use super::abandonment::source_state;
use super::select::select;
use super::{Obstacle, PERMANENT, Pass, Start};
use crate::history;
use crate::injected::Bug;
use crate::job::{Job, JobState};
use crate::observed::{name, uid};
use crate::plan::{after, signed, time_of};

/// Default sector size of an imported disk in bytes. Ceph, Longhorn and LVM use it.
const IMPORT_SECTOR_SIZE: u32 = 512;
/// Longest delay between two attempts, in seconds. It is short, because reads may be waiting.
const RETRY_MAX_SECONDS: i64 = 4;

/// The backup from which the volume loads, or is about to.
pub fn loads_from(volume: &Volume) -> Option<&BackupReference> {
    let status = volume.status.as_ref().and_then(|status| status.restore.as_deref());
    let has_ended = status.is_some_and(|status| status.initialized || status.phase == RestorePhase::Failed);
    let is_active = volume.is_loading() || (volume.spec.instant_restore && !has_ended);
    volume.spec.from_backup.as_ref().filter(|_| is_active && !volume.is_being_erased())
}

impl<'a> Pass<'_, 'a> {
    /// Advances a volume that does not admit hosts yet.
    pub(super) fn begin_load(&mut self) -> Result<(), Obstacle> {
        let spec = &self.old.spec;
        let job = self.plan.job(&self.load_id());
        if let Some(job) = job.filter(|job| job.failed_with(&PERMANENT)) {
            return Err(Obstacle::Failed(job.error.clone()));
        }
        if self.status.incomplete {
            // The job may be running while a restarted controller looks for the source again.
            self.node = self.place();
        }
        match spec.origin() {
            Origin::Backup(source) => {
                let wanted = self.current(source).unwrap_or_else(|| source.clone());
                let (info, began) = self.list(source, "restore")?;
                let backup = select(info, &wanted);
                if backup.is_err() || job.is_some_and(|job| job.failed_with(&[Code::NotFound])) {
                    self.list_again(source, "restore", began);
                }
                let backup = backup?;
                let backing_image = self.prepare(source, backup)?;
                if !self.status.incomplete {
                    // This check follows the attachment, which reveals a load that has already begun and must continue.
                    let object = crate::catalog::object_of(self.plan.observed, source, &backup.name, &backup.id);
                    let is_corrupt = backup.bad_blocks > 0 || object.is_some_and(addax_api::Backup::was_found_corrupt);
                    if is_corrupt && !Bug::LoadCorruptBackups.is_enabled() {
                        return Err(Obstacle::Failed(instant_restore_rejection(&backup.name)));
                    }
                    self.declare(source, backup);
                    self.warn_of_unknown_store(info, source);
                    self.status.restored = Some(history::identity(backup));
                    self.status.restored_at = time_of(backup.snapshot_created_unix_ms);
                }
                self.run_load(&source.backup_target, self.restore_task(source, backing_image))
            }
            Origin::Import(source) => {
                let (bytes, sector_size) = self.probe(source)?;
                let size = self.set_geometry(bytes, sector_size.unwrap_or(IMPORT_SECTOR_SIZE));
                self.attach_with_size(size)?;
                if !std::mem::replace(&mut self.status.incomplete, true) {
                    self.events.push((Severity::Normal, "RestoreStarted", format!("importing {}", source.url)));
                    if let Some(required) = sector_size.filter(|size| *size != spec.sector_size) {
                        let message = format!("the partition table of the source needs sectorSize {required}");
                        self.events.push((Severity::Warning, "SectorSizeMismatch", message));
                    }
                }
                self.run_load("", self.import_task(source, false))
            }
            _ => Err(Obstacle::Failed("instantRestore requires fromBackup".to_owned())),
        }
    }

    /// Advances a volume that admits hosts.
    pub(super) fn load(&mut self) -> Result<(), Obstacle> {
        let old = self.old;
        let observed = self.plan.observed;
        // A host that waits for a node which is down must not stop the load.
        let has_host = self.tickets().filter(|ticket| ticket.type_.is_for_hosts()).any(|ticket| {
            old.source_node().is_none_or(|node| node == ticket.node_id)
                && (ticket.node_id == old.spec.node_id || observed.agent(&ticket.node_id).is_some())
        });
        self.node = self.place().filter(|_| !has_host);
        if old.is_abandonment_confirmed() {
            return self.run_load("", Task::AbandonSource(name(old).to_owned()));
        }
        let remaining_bytes = self.status.remaining_bytes;
        let (result, state) = self.continue_load();
        if old.abandons_source() && self.status.phase == RestorePhase::Loading {
            self.advance_abandonment(state, self.status.remaining_bytes < remaining_bytes);
        } else {
            self.status.abandonment = None;
        }
        result
    }

    /// Runs or pauses the job that reads the source. Also returns what is known about the source.
    fn continue_load(&mut self) -> (Result<(), Obstacle>, Option<SourceState>) {
        let observed = self.plan.observed;
        if let Some(target) = self.source_target().filter(|target| target.spec.suspend) {
            let effect = match self.pause_load().filter(|job| !job.error.is_empty()) {
                Some(job) => format!("the load cannot be paused ({})", job.error),
                None => "I/O to data that is not loaded waits".to_owned(),
            };
            let why = format!("{effect}: {}", suspended_message(name(target)));
            return (Err(Obstacle::Waiting(why)), Some(SourceState::Readable));
        }
        // A node that is down says nothing about its disks, so the source is lost only once the node is removed.
        let down = self.old.source_node().filter(|node| !observed.can_transfer_data(node));
        if let Some(node) = down.filter(|node| self.old.abandons_source() && observed.nodes.get(node).is_some()) {
            self.plan.job(&self.load_id());
            let why = format!(
                "the source is not abandoned while its node {node} is down; start the node, or, if it is permanently \
                 lost, remove it with `addax node rm {node}`"
            );
            return (Err(Obstacle::Waiting(why)), Some(SourceState::Readable));
        }
        let reported = self.status.error.clone();
        let (target, task) = match self.load_task() {
            Ok(found) => found,
            Err(obstacle) if down.is_some() || !self.old.abandons_source() => {
                return (Err(obstacle), Some(SourceState::Unreachable));
            }
            Err(obstacle) => {
                // An event is emitted whenever the reason differs from this error.
                self.status.error = reported;
                let why = match obstacle {
                    Obstacle::Waiting(why) => why,
                    _ => format!("backing image {} is unavailable", self.old.spec.backing_image),
                };
                return (Err(self.delay_abandonment(&why)), Some(SourceState::Readable));
            }
        };
        let result = self.run_load(target, task);
        let job = self.plan.job(&self.load_id());
        let is_rejected = job.is_some_and(|job| job.failed_with(&[Code::FailedPrecondition]));
        if is_rejected && !target.is_empty() && self.start.is_none() {
            self.pause_load();
        }
        if down.is_some() {
            return (result, Some(SourceState::Unreachable));
        }
        let state = job.map_or(Some(SourceState::Readable), source_state);
        let is_withheld = self.old.abandons_source()
            && matches!(state, None | Some(SourceState::Readable))
            && job.is_some_and(|job| job.update.write_error.is_empty() && job.update.failed_ranges.is_empty());
        match result {
            Err(Obstacle::Waiting(why)) if is_withheld => (Err(self.delay_abandonment(&why)), state),
            result => (result, state),
        }
    }

    /// Explains that an obstacle says nothing about the remaining data, and names the way out.
    fn delay_abandonment(&self, why: &str) -> Obstacle {
        Obstacle::Waiting(format!(
            "{why}. The source is not abandoned, because it may be readable; if this error is permanent, lose all \
             remaining data with `addax volume abandon-source {} --force`",
            name(self.old)
        ))
    }

    fn source_target(&self) -> Option<&'a BackupTarget> {
        self.plan.observed.target(&self.old.spec.from_backup.as_ref()?.backup_target)
    }

    /// Makes the agent stop using the credentials of an earlier job.
    fn pause_load(&mut self) -> Option<&'a Job> {
        let node = self.engine_node()?;
        let id = format!("pause/{}", self.load_id());
        let job = self.plan.job(&id);
        if self.is_load_due(job) {
            self.plan.start(&id, "", node, Task::PauseLoad(name(self.old).to_owned()));
        }
        job
    }

    /// Returns the target and the task that continue the load.
    fn load_task(&mut self) -> Result<(&'a str, Task), Obstacle> {
        let old = self.old;
        let observed = self.plan.observed;
        match old.spec.origin() {
            Origin::Backup(source) if !self.status.backup.is_empty() => {
                let target = &source.backup_target;
                let missing = || Obstacle::Waiting(format!("backup target {target} does not exist; create it"));
                observed.target(target).ok_or_else(missing)?;
                let backing_image = match self.backing_image(source, &BackupInfo::default()) {
                    Err(Obstacle::Failed(why)) => Err(Obstacle::Waiting(why)),
                    other => other,
                }?;
                Ok((source.backup_target.as_str(), self.restore_task(source, backing_image)))
            }
            Origin::Import(source) if self.status.backup.is_empty() => {
                if let Some(node) = old.source_node().filter(|node| observed.agent(node).is_none()) {
                    return Err(no_source_node(node));
                }
                Ok(("", self.import_task(source, false)))
            }
            _ => Err(Obstacle::Waiting(
                "the replicas are loading a source that the spec does not name; adopt the volume with its original \
                 fromBackup or importFrom"
                    .to_owned(),
            )),
        }
    }

    fn restore_task(&self, source: &BackupReference, backing_image: Option<LocalImage>) -> Task {
        Task::Restore(RestoreTask {
            volume: name(self.old).to_owned(),
            stored_volume: source.volume.clone(),
            backup: self.status.backup.clone(),
            backup_id: self.status.backup_id.clone(),
            backing_image,
            instant: true,
            ..RestoreTask::default()
        })
    }

    fn import_task(&self, source: &ImportSource, probe: bool) -> Task {
        Task::ImportVolume(ImportVolumeTask {
            volume: name(self.old).to_owned(),
            url: source.url.clone(),
            probe,
            accepted_fingerprint: source.accepted_fingerprint.clone(),
        })
    }

    /// The part of a job's ID that changes with `spec.importFrom`, so that a change reaches the agent immediately.
    fn source_key(&self) -> String {
        let Some(source) = &self.old.spec.import_from else { return String::new() };
        let parts = [source.url.as_str(), source.node_id.as_str(), source.accepted_fingerprint.as_str()];
        format!("/{}", crate::plan::hashed_name("source", &parts))
    }

    /// Returns the size of the source in bytes, and the sector size that its partition table requires.
    fn probe(&mut self, source: &ImportSource) -> Result<(u64, Option<u32>), Obstacle> {
        let id = format!("probe/{}{}", uid(self.old), self.source_key());
        let job = self.plan.job(&id);
        match job {
            Some(job) if job.state == JobState::Finished => {
                let bytes = job.update.total_bytes;
                let sector_size = job.update.imported.as_ref().map(|imported| imported.sector_size);
                let why = || format!("{} has {bytes} bytes, but a volume must have 1 to {MAX_SIZE_BYTES}", source.url);
                return (1..=MAX_SIZE_BYTES)
                    .contains(&signed(bytes))
                    .then_some((bytes, sector_size.filter(|size| SECTOR_SIZES.contains(size))))
                    .ok_or_else(|| Obstacle::Failed(why()));
            }
            Some(job) if job.failed_with(&PERMANENT) => return Err(Obstacle::Failed(job.error.clone())),
            _ => {}
        }
        if self.is_load_due(job) {
            let task = self.import_task(source, true);
            match source.node_id.as_str() {
                "" => {
                    let has_started = self.plan.start_anywhere(&id, "", task);
                    has_started.then_some(()).ok_or_else(|| Obstacle::Waiting("no node is ready".to_owned()))?;
                }
                node if self.plan.observed.agent(node).is_some() => self.plan.start(&id, "", node, task),
                node => return Err(no_source_node(node)),
            }
        }
        Err(job.filter(|job| !job.error.is_empty()).map_or(Obstacle::Busy, |job| Obstacle::Waiting(job.error.clone())))
    }

    /// The node whose engine has the volume open, if its agent is ready.
    fn engine_node(&self) -> Option<&'a str> {
        let status = self.old.status.as_ref().filter(|status| status.state == VolumeState::Attached)?;
        self.plan.observed.agent(&status.current_node_id).map(|_| status.current_node_id.as_str())
    }

    /// The ID of the job for the present engine. It changes with the engine, so that no backoff delays the next job.
    fn load_id(&self) -> String {
        let old = self.old;
        let node = self.engine_node().unwrap_or_default();
        // The record has a new epoch before the engine is open, and the facts have it afterwards.
        let recorded = self.config().map_or(0, |config| config.epoch);
        let opened = old.facts().map_or(0, |facts| facts.epoch);
        let purpose = if old.is_abandonment_confirmed() { "abandon" } else { "load" };
        // A new job passes a changed limit to the running load.
        let limit = self.source_target().map_or(0, |target| target.spec.mib_per_second);
        format!("{purpose}/{}/{node}/{recorded}/{opened}/{limit}{}", uid(old), self.source_key())
    }

    /// Like [`crate::plan::Plan::is_due`], but with a shorter backoff.
    fn is_load_due(&mut self, job: Option<&Job>) -> bool {
        let Some(job) = job else { return true };
        let JobState::Failed(failure) = &job.state else { return false };
        let due = failure.retry_at.min(after(job.ended, RETRY_MAX_SECONDS));
        if due > self.plan.now {
            self.plan.wake_at(due);
        }
        due <= self.plan.now
    }

    /// Runs the job on the engine's node, and copies its progress to the status.
    fn run_load(&mut self, target: &str, task: Task) -> Result<(), Obstacle> {
        let Some(node) = self.engine_node() else {
            // These obstacles are part of every attachment, so they cause no event.
            self.status.error = attachment_obstacle(self.old).unwrap_or_default().to_owned();
            return Err(Obstacle::Busy);
        };
        let id = self.load_id();
        let job = self.plan.job(&id);
        if self.is_load_due(job) {
            self.start = Some(Start { id, target: target.to_owned(), node: node.to_owned(), task });
        }
        let Some(job) = job else { return Err(Obstacle::Busy) };
        if job.state == JobState::Finished {
            self.status.downloaded_bytes = self.status.downloaded_bytes.max(signed(job.update.transferred_bytes));
            // `status.facts` may still show the load.
            self.settle();
            self.finish_load(job.update.abandoned_bytes);
            return Ok(());
        }
        if job.update.serving {
            self.admit_hosts(job.update.total_bytes);
            self.report(job);
        }
        // A job also ends when its engine is closed, and the status shows that only a moment later.
        let may_be_closing = job.failures == 1 && self.old.is_loading();
        Err(match problem(&job.update, self.old) {
            _ if !job.error.is_empty() && may_be_closing => Obstacle::Busy,
            _ if !job.error.is_empty() => Obstacle::Waiting(job.error.clone()),
            Some(why) => Obstacle::Waiting(why),
            None if job.update.serving => Obstacle::Progressing,
            None => Obstacle::Busy,
        })
    }

    /// Keeps the present restore ticket and job through this plan.
    pub(super) fn keep_load(&mut self) {
        self.node = self.ticket_node().cloned();
        self.plan.job(&self.load_id());
    }

    fn report(&mut self, job: &Job) {
        let update = &job.update;
        self.status.progress = job.percent();
        self.status.downloaded_bytes = signed(update.transferred_bytes);
        let remaining_bytes = signed(update.total_bytes.saturating_sub(update.done_bytes));
        // A load omits only its lock. That delays nothing, so it is no error. The event repeats, because events expire.
        if let Some(error) = update.omissions.first().filter(|_| remaining_bytes != self.status.remaining_bytes) {
            let message = format!(
                "cannot lock backup {}, so another cluster can delete it during the load; let the target's credentials \
                 write lock files, or suspend that cluster's recurring jobs: {}",
                self.status.backup,
                addax_api::redact::text(error)
            );
            self.events.push((Severity::Warning, "BackupNotLocked", message));
        }
        self.status.remaining_bytes = remaining_bytes;
        self.has_found_corruption |= self.status.failed_ranges.is_empty() && !update.failed_ranges.is_empty();
        let failed = update.failed_ranges.iter().take(FAILED_RANGES_MAX);
        self.status.failed_ranges =
            failed.map(|range| ByteRange { offset: signed(range.offset), length: signed(range.length) }).collect();
    }

    /// Enters the phase `loading`, unless the status has it.
    pub(super) fn admit_hosts(&mut self, source_bytes: u64) {
        if self.status.phase == RestorePhase::Loading {
            return;
        }
        self.status.phase = RestorePhase::Loading;
        self.status.incomplete = false;
        self.status.remaining_bytes = signed(source_bytes);
        self.status.error.clear();
        let message = "hosts can connect; the volume depends on its source until all data is copied";
        self.events.push((Severity::Normal, "LoadingStarted", message.to_owned()));
    }

    /// Records that the volume no longer depends on its source.
    pub(super) fn finish_load(&mut self, abandoned_bytes: u64) {
        self.node = None;
        self.status.restored_sequence =
            self.config().map_or(0, |config| sequence(config.epoch, config.snapshots.version));
        let status = &mut self.status;
        status.phase = RestorePhase::Restored;
        status.initialized = true;
        status.incomplete = false;
        status.progress = 100;
        status.remaining_bytes = 0;
        status.abandoned_bytes = signed(abandoned_bytes);
        status.abandonment = None;
        status.failed_ranges.clear();
        status.error.clear();
        if abandoned_bytes > 0 {
            let message =
                format!("the source was abandoned; up to {abandoned_bytes} bytes were not copied, and read as zeroes");
            self.events.push((Severity::Warning, "SourceAbandoned", message));
        } else {
            status.restored_backup.clone_from(&status.backup);
            let message = "all data is copied, and the volume no longer depends on its source";
            self.events.push((Severity::Normal, "RestoreCompleted", message.to_owned()));
        }
    }
}

/// What keeps a running job from completing.
fn problem(update: &JobUpdate, volume: &Volume) -> Option<String> {
    let mut parts = Vec::new();
    if !update.write_error.is_empty() {
        let error = &update.write_error;
        parts.push(format!("cannot store the loaded data: {error}; check the nodes and disks with `addax status`"));
    }
    if !update.source_error.is_empty() {
        parts.push(format!("cannot read the source: {}", addax_api::redact::text(&update.source_error)));
    }
    if update.source_state() == SourceState::Exhausted && !volume.abandons_source() {
        parts.push(format!(
            "only missing or corrupt data remains, and reads of it fail; repair the source, or replace that data with \
             zeroes with `addax volume abandon-source {}`",
            name(volume)
        ));
    } else if !update.failed_ranges.is_empty() {
        parts.push("parts of the source are missing or corrupt, and reads of them fail".to_owned());
    }
    (!parts.is_empty()).then(|| parts.join("; "))
}

fn no_source_node(node: &str) -> Obstacle {
    Obstacle::Waiting(format!("node {node}, which has the source, is not ready; `addax node show {node}` says why"))
}
