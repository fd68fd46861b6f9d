//! Restores a backup to a new volume, to an existing volume in place, or repeatedly to a standby volume.
//!
//! *Steps.* List the store, expand the volume, attach it without hosts, record `incomplete`, run the job, and clear
//! `incomplete`. A restore in place takes a restore point first. A standby volume takes one after each backup.
//! An instant restore and an import admit hosts while their job runs (see [`loading`]).
//!
//! *Invariants.* No job begins to write unless `incomplete` is stored, and hosts are denied while it is (see `addax_api::restore`).
//! Only the attempt that stores `incomplete` may assume what the volume holds; every later one compares the contents.
//! The facts on the replicas take precedence over the status (see [`facts`]).
//! A job names its backup and its base by ID, and the agent checks both ("identity, not names", rule 29).
//!
//! *Failures.* Transient failures are retried. If a restore in place fails permanently or is cancelled, the volume is
//! reverted to its restore point. A standby volume never goes back to an older backup.

mod abandonment;
mod facts;
mod loading;
mod select;

use addax_api::backing_image::ImageState;
use addax_api::contents::ContentsVersion;
use addax_api::facts::Binding;
use addax_api::history::sequence;
use addax_api::restore::{
    BackupReference, LABEL_RESTORE_POINT, RestorePhase, RestoreRequest, RestoreStatus, Standby, TICKET,
};
use addax_api::revert::{RevertPhase, RevertRequest};
use addax_api::volume::{CONDITION_EXPANDED, DEFAULT_SECTOR_SIZE, VolumeConfig, VolumeState, valid_sector_size};
use addax_api::volume_attachment::{Ticket, TicketParameters, TicketType};
use addax_api::{BackingImage, MIB, ResourceExt, Snapshot, Volume, VolumeAttachment, backup_target, condition};
use addax_plan::backup_health::standby_max_age;
use addax_plan::model::action::Severity;
use addax_plan::model::predicates::{attachment_obstacle, held};
use addax_proto::backup_v1::job::Task;
use addax_proto::backup_v1::restore_task::Contents;
use addax_proto::backup_v1::{BackupInfo, ListTask, LocalImage, RestoreTask, VolumeInfo};
use jiff::Timestamp;
use tonic::Code;

pub use self::loading::loads_from;
use self::select::{Followed, follow, hidden_backups, select, skipped_backups, unreadable_backups};
use crate::backups::{new_snapshot, snapshot_obstacle, taken};
use crate::history;
use crate::image_backups::{local_image, restored_spec};
use crate::job::{Job, JobState};
use crate::observed::{Observed, is_deleted, name, uid};
use crate::plan::{Plan, after, hashed_name, signed, time_of};

/// Value of [`LABEL_RESTORE_POINT`] on a standby volume. The controller deletes these snapshots.
const POINT_STANDBY: &str = "standby";
/// Value of [`LABEL_RESTORE_POINT`] before a restore in place. The snapshot is left to the user.
const POINT_IN_PLACE: &str = "in-place";
/// Seconds after which a listing without the wanted backup, or a failed revert, is repeated.
const RETRY_SECONDS: i64 = 10;
/// Errors of a job that another attempt would repeat.
const PERMANENT: [Code; 2] = [Code::DataLoss, Code::InvalidArgument];

/// Why a restore makes no progress in this plan.
#[derive(Debug, PartialEq)]
enum Obstacle {
    /// A step is under way. `status.restore.error` keeps its value.
    Busy,
    /// A step is under way, and no earlier error applies. `status.restore.error` is cleared.
    Progressing,
    /// The restore is delayed for this reason.
    Waiting(String),
    /// The backup cannot be restored.
    Failed(String),
}

/// Whether a restore of the volume reads the stored backup, or is about to.
pub fn reads(volume: &Volume, backup: &BackupReference) -> bool {
    let status = volume.status.as_ref().and_then(|status| status.restore.as_deref());
    let source = match status {
        Some(status) if !matches!(status.phase, RestorePhase::Restoring | RestorePhase::Loading) => None,
        Some(status) if !status.id.is_empty() => volume.spec.restore.as_ref().map(|request| &request.from),
        _ => volume.spec.from_backup.as_ref(),
    };
    source.filter(|_| !crate::trash::is_discarded(volume)).is_some_and(|source| {
        let current = status.map(|status| &status.backup).filter(|current| !current.is_empty());
        (&source.backup_target, &source.volume, current.unwrap_or(&source.backup))
            == (&backup.backup_target, &backup.volume, &backup.backup)
    })
}

/// Plans the restore of a volume.
pub fn plan(plan: &mut Plan, volume: &str) {
    // The restore ticket of a staging volume belongs to its import.
    let Some(old) = plan.observed.volumes.get(volume).filter(|found| crate::import::image_of(found).is_none()) else {
        return;
    };
    let before = old.status.as_ref().and_then(|status| status.restore.as_deref());
    let attachment = plan.observed.attachments.get(volume);
    let status = before.cloned().unwrap_or_default();
    let mut pass = Pass {
        plan,
        old,
        attachment,
        new: old.clone(),
        status,
        node: None,
        has_found_corruption: false,
        start: None,
        events: Vec::new(),
    };
    // The volume's owner writes the first status.
    let is_active = old.status.is_some() && !old.is_being_erased() && pass.step();
    let Pass { plan, mut new, status, node, has_found_corruption, start, events, .. } = pass;
    if let Some(before) = before.filter(|before| has_found_corruption && **before != status) {
        report_corruption(plan, old, before);
    }
    // The status is written before the job starts, and a failed write ends the plan. Therefore no job writes to a
    // volume whose `incomplete` flag is not stored.
    if is_active {
        new.status.get_or_insert_default().restore = Some(status.clone().into());
        plan.update(old, &new);
    }
    for (severity, reason, message) in events {
        plan.event(old, severity, reason, message);
    }
    if let Some(old) = attachment.filter(|attachment| !is_deleted(*attachment)) {
        let mut new = old.clone();
        let ticket =
            node.map(|node_id| Ticket { type_: TicketType::Restore, node_id, parameters: TicketParameters::default() });
        new.spec.tickets.retain(|_, ticket| ticket.type_ != TicketType::Restore);
        new.spec.tickets.extend(ticket.map(|ticket| (TICKET.to_owned(), ticket)));
        plan.update(old, &new);
    }
    if let Some(Start { id, target, node, task }) = start {
        plan.start(&id, &target, &node, task);
    }
    // Delete earlier restore points last, when the stored status names the one to which a rollback would revert.
    if old.spec.standby.is_some() && !status.incomplete {
        superseded_points(plan.observed, volume, &status).into_iter().for_each(|point| plan.delete(point));
    }
}

/// Marks the backup that a restore reads as corrupt. The job cannot record that in a store that is read-only.
fn report_corruption(plan: &mut Plan, volume: &Volume, status: &RestoreStatus) {
    let in_place = volume.spec.restore.as_ref().filter(|request| request.id == status.id).map(|request| &request.from);
    let Some(source) = in_place.or(volume.spec.from_backup.as_ref()) else { return };
    crate::catalog::report_corrupt(plan, source, &status.backup, &status.backup_id);
}

/// The restore points that a standby volume with complete contents no longer needs.
fn superseded_points<'a>(observed: &'a Observed, volume: &str, status: &RestoreStatus) -> Vec<&'a Snapshot> {
    let version = |snapshot: &Snapshot| taken(snapshot).map(|status| status.tree_version);
    let current = observed.snapshots.get(&status.snapshot).and_then(version);
    let is_own =
        |snapshot: &&Snapshot| snapshot.labels().get(LABEL_RESTORE_POINT).is_some_and(|label| label == POINT_STANDBY);
    let is_older = |snapshot: &Snapshot| version(snapshot).is_some_and(|version| Some(version) < current);
    observed.snapshots.of(volume).filter(is_own).filter(|point| status.initialized || is_older(point)).collect()
}

/// A job to start once the status is stored.
struct Start {
    id: String,
    target: String,
    node: String,
    task: Task,
}

/// One plan of a volume's restore.
struct Pass<'p, 'a> {
    plan: &'p mut Plan<'a>,
    old: &'a Volume,
    attachment: Option<&'a VolumeAttachment>,
    new: Volume,
    status: RestoreStatus,
    /// The node of the restore ticket, if one is needed.
    node: Option<String>,
    /// Whether a job has newly found that `status.backup` is corrupt.
    has_found_corruption: bool,
    start: Option<Start>,
    events: Vec<(Severity, &'static str, String)>,
}

impl<'a> Pass<'_, 'a> {
    /// Advances the restore. Returns false if there is none.
    fn step(&mut self) -> bool {
        if self.follow_forced_open() || self.follow_recovery() || self.follow_facts() {
            return true;
        }
        let spec = &self.old.spec;
        let result = match (spec.from_backup.as_ref().filter(|_| !self.status.initialized), spec.standby) {
            _ if self.status.phase == RestorePhase::Loading => self.load(),
            _ if self.old.loads_source() && !self.status.initialized => match self.status.phase {
                RestorePhase::Failed => return false,
                _ => self.begin_load(),
            },
            (Some(source), Some(mode)) => self.standby(source, mode),
            (Some(_), None) if self.status.phase == RestorePhase::Failed => return false,
            (Some(source), None) => self.restore(source),
            (None, _) if self.old.is_restoring() => self.in_place(),
            (None, _) => {
                return spec
                    .restore
                    .as_ref()
                    .is_some_and(|request| request.id != self.status.id && self.admit(request));
            }
        };
        match result {
            Ok(()) | Err(Obstacle::Progressing) => self.status.error.clear(),
            Err(Obstacle::Busy) => {}
            Err(Obstacle::Failed(why)) if spec.standby.is_none() || self.status.initialized => self.fail(why),
            Err(Obstacle::Waiting(why) | Obstacle::Failed(why)) => {
                if why != self.status.error {
                    self.events.push((Severity::Warning, "RestoreDelayed", why.clone()));
                }
                self.status.error = why;
            }
        }
        true
    }

    fn fail(&mut self, why: String) {
        self.events.push((Severity::Warning, "RestoreFailed", why.clone()));
        self.status.phase = RestorePhase::Failed;
        self.status.error = why;
        self.node = None;
    }

    fn state(&self) -> VolumeState {
        self.old.status.as_ref().map_or(VolumeState::Creating, |status| status.state)
    }

    fn config(&self) -> Option<&'a VolumeConfig> {
        self.old.status.as_ref()?.config.as_ref()
    }

    /// Binds a request to restore in place to the membership record, or returns why the request is void.
    fn bind(&self, request: &RestoreRequest) -> Result<Binding, String> {
        // A request that is older than the record may be older than any write.
        let config = self.config().filter(|_| held(self.old).is_none()).ok_or_else(|| {
            format!("volume {} is being created or recovered; submit a new request afterwards", name(self.old))
        })?;
        let binding = config.bind_restore(&request.id);
        self.old.check_binding(&binding).map_err(|refusal| refusal.to_string())?;
        Ok(binding)
    }

    fn tickets(&self) -> impl Iterator<Item = &'a Ticket> + use<'a> {
        self.attachment.into_iter().flat_map(|attachment| attachment.spec.tickets.values())
    }

    fn is_reverting(&self) -> bool {
        self.old.status.as_ref().is_some_and(|status| status.reverting().is_some())
    }

    fn damage_obstacle(&self) -> Option<String> {
        let why = addax_plan::health::damage_obstacle(self.old, |replica| self.plan.observed.replicas.get(replica))?;
        Some(format!("{why}; restore the backup to a new volume instead"))
    }

    /// Starts or rejects a request to restore in place. Returns false if it must wait for the engine to close.
    fn admit(&mut self, request: &RestoreRequest) -> bool {
        let volume = name(self.old);
        let node = &self.old.spec.node_id;
        let binding = self.bind(request);
        let rejection = if self.plan.now > request.not_after.0 {
            Some(format!("the request expired at {}; submit a new one", request.not_after.0))
        } else if self.tickets().any(|ticket| ticket.type_.is_for_hosts()) {
            Some(format!("volume {volume} is attached; detach it, and submit a new request"))
        } else if self.is_reverting() {
            Some(format!("volume {volume} is being reverted to a snapshot"))
        } else {
            binding.clone().err().or_else(|| self.damage_obstacle())
        };
        if rejection.is_none() && (self.state() != VolumeState::Detached || !node.is_empty()) {
            self.plan.wake_at(after(request.not_after.0, 1));
            return false;
        }
        self.status = RestoreStatus {
            id: request.id.clone(),
            accepted: binding.ok(),
            settled_epoch: self.status.settled_epoch,
            initialized: self.status.initialized,
            restored: self.status.restored.take(),
            restored_sequence: self.status.restored_sequence,
            restored_head: self.status.restored_head.take(),
            ..RestoreStatus::default()
        };
        rejection.into_iter().for_each(|why| self.fail(why));
        true
    }

    /// Advances a restore in place, or its rollback.
    fn in_place(&mut self) -> Result<(), Obstacle> {
        let request = self.old.spec.restore.as_ref();
        let result = match request {
            _ if self.rollback_request().is_some() => Err(Obstacle::Failed(self.status.error.clone())),
            Some(request) if request.id == self.status.id => self.restore(&request.from),
            // Without its restore point, only another restore can make the volume usable again.
            Some(request)
                if self.status.incomplete
                    && self.point().is_none()
                    && self.plan.now <= request.not_after.0
                    && self.bind(request).is_ok() =>
            {
                self.status.accepted = self.bind(request).ok();
                self.status.id = request.id.clone();
                self.status.backup = String::new();
                Err(Obstacle::Progressing)
            }
            _ => Err(Obstacle::Failed("the restore was cancelled".to_owned())),
        };
        let Err(Obstacle::Failed(why)) = result else { return result };
        if self.status.incomplete {
            self.status.error = why.clone();
            self.roll_back()?;
        } else if let Some(unused) = self.plan.observed.snapshots.get(&self.point_in_place()) {
            self.plan.delete(unused);
            self.status.snapshot.clear();
        }
        Err(Obstacle::Failed(why))
    }

    fn point_in_place(&self) -> String {
        hashed_name(&format!("{}-before-restore", name(self.old)), &[uid(self.old), &self.status.id])
    }

    /// The restore point, if the volume can be reverted to it.
    fn point(&self) -> Option<&'a Snapshot> {
        let is_usable =
            |point: &&Snapshot| !is_deleted(*point) && snapshot_obstacle(point).is_none_or(|(is_lost, _)| !is_lost);
        self.plan
            .observed
            .snapshots
            .get(&self.status.snapshot)
            .filter(is_usable)
            .filter(|point| !self.is_discarded(point))
    }

    /// Whether a recovery has left the restore point without an in-sync replica that holds it.
    fn is_discarded(&self, point: &Snapshot) -> bool {
        let Some((status, config)) = taken(point).zip(self.config()) else { return false };
        status.epoch < ContentsVersion::of(self.old).recovery_epoch
            && !config.in_sync.iter().any(|replica| status.replicas.contains_key(replica))
    }

    fn rollback_prefix(&self) -> String {
        hashed_name("rollback", &[&self.status.snapshot])
    }

    /// The revert that this module requested for the current restore point.
    fn rollback_request(&self) -> Option<&'a RevertRequest> {
        self.old.spec.revert.as_ref().filter(|revert| revert.id.starts_with(&self.rollback_prefix()))
    }

    /// Reverts the volume to its restore point. Succeeds once that is done.
    fn roll_back(&mut self) -> Result<(), Obstacle> {
        self.node = None;
        let request = self.rollback_request();
        let last = self.old.status.as_ref().and_then(|status| status.revert.as_ref());
        match request.map(|request| last.filter(|last| last.id == request.id)) {
            Some(Some(last)) if last.phase == RevertPhase::Reverted => {
                self.new.spec.revert = None;
                self.settle();
                return Ok(());
            }
            Some(Some(last)) if !last.is_under_way() => {
                let ended =
                    last.ended_at.as_ref().or(last.started_at.as_ref()).map_or(Timestamp::UNIX_EPOCH, |time| time.0);
                if self.plan.now < after(ended, RETRY_SECONDS) {
                    self.plan.wake_at(after(ended, RETRY_SECONDS));
                    return Err(Obstacle::Busy);
                }
                self.events.push((
                    Severity::Warning,
                    "RestoreDelayed",
                    format!("cannot undo the restore: {}", last.message),
                ));
            }
            Some(_) => return Err(Obstacle::Busy),
            None => {}
        }
        if self.point().is_none() {
            self.new.spec.revert = None;
            let snapshot = &self.status.snapshot;
            return Err(Obstacle::Waiting(format!(
                "the volume is partly restored, and its restore point {snapshot} is gone; restore a backup completely"
            )));
        }
        // The engine through which the job wrote must close first, so that no write follows the revert.
        let is_closed = self.state() == VolumeState::Detached
            || self.tickets().any(|ticket| ticket.type_ == TicketType::Maintenance);
        if is_closed {
            let id = format!("{}-{}", self.rollback_prefix(), self.old.resource_version().unwrap_or_default());
            self.new.spec.revert = Some(RevertRequest { id, snapshot: self.status.snapshot.clone(), not_after: None });
        }
        Err(Obstacle::Busy)
    }

    /// Restores one backup to a new volume or in place.
    fn restore(&mut self, source: &BackupReference) -> Result<(), Obstacle> {
        let job = self.job(source);
        if let Some(job) = job.filter(|job| job.failed_with(&PERMANENT)) {
            return Err(Obstacle::Failed(job.error.clone()));
        }
        let is_in_place = !self.status.id.is_empty();
        if let Some(why) = self.damage_obstacle().filter(|_| is_in_place && !self.status.incomplete) {
            return Err(Obstacle::Failed(why));
        }
        let wanted = self.current(source).unwrap_or_else(|| source.clone());
        let (info, began) = self.list(source, "restore")?;
        let backup = select(info, &wanted);
        if backup.is_err() || job.is_some_and(|job| job.failed_with(&[Code::NotFound])) {
            self.list_again(source, "restore", began);
        }
        let backup = match backup {
            // The volume is usable as it is, so it does not wait for a backup that may never appear.
            Err(Obstacle::Waiting(why)) if is_in_place && !self.status.incomplete => Err(Obstacle::Failed(why)),
            other => other,
        }?;
        if is_in_place && self.status.snapshot.is_empty() && !self.status.incomplete {
            self.attach()?;
            let description = format!("contents before the restore of backup {}", backup.name);
            self.take_point(self.point_in_place(), description, POINT_IN_PLACE)?;
            // The name must be stored before the first write.
            return Ok(());
        }
        self.apply(source, backup, (!is_in_place).then_some(Contents::Empty(true)))?;
        self.record(backup);
        self.warn_of_unknown_store(info, source);
        self.finish();
        Ok(())
    }

    /// Warns if the request is for the newest backup, which may be in a directory that the credentials hide. The request
    /// does not wait, because credentials that are limited to one directory must keep working.
    fn warn_of_unknown_store(&mut self, info: Option<&VolumeInfo>, source: &BackupReference) {
        let wants_newest = source.backup.is_empty() || self.old.is_standby();
        if wants_newest && info.is_some_and(|info| info.is_other_store_unknown) {
            let message = format!(
                "volume {0} may have newer backups that the credentials of backup target {1} cannot list; \
                 `addax backup-target show {1}` names the missing permission",
                source.volume, source.backup_target
            );
            self.events.push((Severity::Warning, "BackupsUnchecked", message));
        }
    }

    /// The backup that is being applied.
    fn current(&self, source: &BackupReference) -> Option<BackupReference> {
        (!self.status.backup.is_empty()).then(|| BackupReference {
            backup: self.status.backup.clone(),
            id: self.status.backup_id.clone(),
            volume_uid: String::new(),
            ..source.clone()
        })
    }

    /// The newest backup of the volume that a standby volume follows. Records that volume and its rivals.
    fn next(&mut self, info: Option<&'a VolumeInfo>, source: &BackupReference) -> Result<&'a BackupInfo, Obstacle> {
        let Followed { source: followed, rivals, newest } =
            follow(info, source, self.old.spec.standby_source.as_deref(), &self.status, name(self.old));
        self.status.rival_volume_uids = rivals;
        let is_first = self.old.spec.standby_source.is_none();
        if let Some(followed) = followed.as_ref().filter(|found| is_first && !found.ignored_volume_uids.is_empty()) {
            let message = format!(
                "following the backups of volume UID {}, and ignoring those of {}, which had the same name",
                followed.volume_uid,
                followed.ignored_volume_uids.join(", ")
            );
            self.events.push((Severity::Warning, "BackupsIgnored", message));
        }
        if is_first {
            self.new.spec.standby_source = followed.map(Box::new);
        }
        newest
    }

    /// Advances a standby volume.
    fn standby(&mut self, source: &BackupReference, mode: Standby) -> Result<(), Obstacle> {
        let has_data = !self.status.restored_backup.is_empty();
        let is_forced = mode == Standby::ForceActivate;
        if self.rollback_request().is_some() || (is_forced && has_data && self.status.incomplete) {
            self.roll_back()?;
        }
        if is_forced && has_data {
            self.finish();
            return Ok(());
        }
        if has_data && !self.status.incomplete {
            self.status.phase = RestorePhase::Standby;
        }
        let job = self.job(source);
        let (info, began) = self.standby_listing(source, mode, has_data)?;
        if let Some((info, target)) = info.zip(self.plan.observed.target(&source.backup_target)) {
            let complete = info.backups.iter().filter(|backup| backup.complete);
            let times = complete.map(|backup| backup.snapshot_created_unix_ms / 1000).collect();
            self.status.max_age_seconds = Some(standby_max_age(times, target.spec.poll_interval_seconds));
        }
        // A newer backup does not interrupt the one that is being applied, or a slow restore would never end.
        let is_healthy = job.is_some_and(|job| !matches!(job.state, JobState::Failed(_)));
        let current = self.current(source).filter(|_| is_healthy).and_then(|current| select(info, &current).ok());
        let backup = current.map_or_else(|| self.next(info, source), Ok);
        let broken = job.filter(|job| job.failed_with(&PERMANENT) && job.began > began);
        let backup = broken.map_or(backup, |job| Err(Obstacle::Waiting(job.error.clone())));
        // The job finds a replaced backup before the next listing does.
        let is_outdated = job.is_some_and(|job| job.failed_with(&[Code::NotFound]));
        if is_outdated || (backup.is_err() && (mode != Standby::Follow || !has_data)) {
            self.list_again(source, mode.as_str(), began);
        }
        let backup = backup?;
        let applied = self.status.restored.as_ref();
        let is_applied =
            backup.name == self.status.restored_backup && applied.is_some_and(|found| found.id == backup.id);
        if is_applied {
            // A status that was recovered from the replicas may have only the name and the ID.
            self.status.restored = Some(history::identity(backup));
            self.status.restored_at = time_of(backup.snapshot_created_unix_ms);
        }
        if self.status.incomplete || !is_applied {
            if has_data && !self.status.incomplete {
                self.protect_contents()?;
            }
            self.status.phase = RestorePhase::Restoring;
            let base = Some(Contents::Base(self.status.restored_backup.clone()));
            let job = self.apply(source, backup, if has_data { base } else { Some(Contents::Empty(true)) })?;
            // The name is unique to the job, so the snapshot cannot date from an earlier attempt.
            let point = hashed_name(&format!("{}-standby", name(self.old)), &[uid(self.old), &job.began.to_string()]);
            self.attach()?;
            // `record` clears `incomplete`, so the new restore point must exist first. Otherwise a failure of the next
            // backup would revert the volume to contents older than those that the status names.
            self.take_point(point, format!("contents of backup {}", backup.name), POINT_STANDBY)?;
            self.record(backup);
            self.status.phase = RestorePhase::Standby;
            if mode == Standby::Follow {
                self.events.push((Severity::Normal, "RestoreCompleted", format!("applied backup {}", backup.name)));
            }
        } else if let Some(why) = hidden_backups(info, source) {
            if mode != Standby::Follow {
                self.list_again(source, mode.as_str(), began);
            }
            return Err(Obstacle::Waiting(why));
        } else if mode != Standby::Follow {
            if let Some(why) = unreadable_backups(info, backup, name(self.old)) {
                self.list_again(source, mode.as_str(), began);
                return Err(Obstacle::Waiting(why));
            }
            if let Some(message) = skipped_backups(info, backup) {
                self.events.push((Severity::Warning, "BackupSkipped", message));
            }
            self.warn_of_unknown_store(info, source);
            self.finish();
        }
        Ok(())
    }

    /// Succeeds once a standby volume has exactly one restore point of its complete contents. Its reservation has
    /// space for that and for the next backup, but for no earlier restore point.
    fn protect_contents(&mut self) -> Result<(), Obstacle> {
        let volume = name(self.old);
        if self.point().is_none() {
            // The restore point was deleted, or the status that named it was lost.
            let epoch = self.status.settled_epoch.to_string();
            let point =
                hashed_name(&format!("{volume}-standby"), &[uid(self.old), &self.status.restored_backup, &epoch]);
            self.attach()?;
            self.take_point(point, format!("contents of backup {}", self.status.restored_backup), POINT_STANDBY)?;
        }
        // A discarded restore point uses no space on the in-sync replicas, and its holders may never return.
        let points = superseded_points(self.plan.observed, volume, &self.status);
        let Some(earlier) = points.into_iter().rfind(|point| !self.is_discarded(point)) else { return Ok(()) };
        self.status.error = format!("waiting for the earlier restore point {} to be deleted", name(earlier));
        Err(Obstacle::Busy)
    }

    /// The latest listing that a standby volume may use. Except while it follows, that is one made for the purpose.
    fn standby_listing(
        &mut self,
        source: &BackupReference,
        mode: Standby,
        has_data: bool,
    ) -> Result<(Option<&'a VolumeInfo>, Timestamp), Obstacle> {
        let observed = self.plan.observed;
        let periodic =
            observed.listings.get(&source.backup_target).map(|found| (found.volumes.get(&source.volume), found.began));
        let own = if mode == Standby::Follow && has_data {
            let target = observed.target(&source.backup_target).ok_or_else(|| no_target(source))?;
            let conditions = target.status.as_ref().map_or(&[][..], |status| &status.conditions);
            let available = condition::get(conditions, backup_target::CONDITION_AVAILABLE);
            if let Some(failed) = available.filter(|available| !available.message.is_empty() && !self.status.incomplete)
            {
                return Err(Obstacle::Waiting(failed.message.clone()));
            }
            let job = self.plan.job(&self.list_id(source, mode.as_str())).filter(|job| job.state == JobState::Finished);
            job.map(|job| (job.volumes.get(&source.volume), job.began))
        } else {
            Some(self.list(source, mode.as_str())?)
        };
        own.into_iter().chain(periodic).max_by_key(|(_, began)| *began).ok_or(Obstacle::Busy)
    }

    fn list_id(&self, source: &BackupReference, purpose: &str) -> String {
        format!("list/{}/{}/{}/{}/{purpose}", uid(self.old), self.status.id, source.backup_target, source.volume)
    }

    /// Lists the stored volume once for the purpose. Returns the result and the time at which the listing began.
    fn list(
        &mut self,
        source: &BackupReference,
        purpose: &str,
    ) -> Result<(Option<&'a VolumeInfo>, Timestamp), Obstacle> {
        self.plan.observed.target(&source.backup_target).ok_or_else(|| no_target(source))?;
        let id = self.list_id(source, purpose);
        let task = Task::List(ListTask { volume: source.volume.clone(), initialize: false });
        if self.plan.is_due(&id) && !self.plan.start_anywhere(&id, &source.backup_target, task) {
            return Err(Obstacle::Waiting("no node is ready".to_owned()));
        }
        match self.plan.job(&id) {
            Some(job) if job.state == JobState::Finished => Ok((job.volumes.get(&source.volume), job.began)),
            Some(job) if !job.error.is_empty() => Err(Obstacle::Waiting(job.error.clone())),
            _ => Err(Obstacle::Busy),
        }
    }

    fn list_again(&mut self, source: &BackupReference, purpose: &str, began: Timestamp) {
        let id = self.list_id(source, purpose);
        let due = after(began, RETRY_SECONDS);
        if self.plan.job(&id).is_some_and(|job| job.state != JobState::Finished) && !self.plan.is_due(&id) {
            return;
        }
        if due <= self.plan.now {
            self.plan.start_anywhere(
                &id,
                &source.backup_target,
                Task::List(ListTask { volume: source.volume.clone(), initialize: false }),
            );
        } else {
            self.plan.wake_at(due);
        }
    }

    fn job_id(&self, source: &BackupReference) -> String {
        let volume = uid(self.old);
        let status = &self.status;
        let backup = format!("{}/{}/{}/{}", source.backup_target, source.volume, status.backup, status.backup_id);
        format!("restore/{volume}/{}/{backup}", status.id)
    }

    /// The job that applies `status.backup`. While it runs, the volume keeps its ticket.
    fn job(&mut self, source: &BackupReference) -> Option<&'a Job> {
        // A revert discards what the job wrote.
        if !self.status.incomplete || self.is_reverting() {
            return None;
        }
        let job = self.plan.job(&self.job_id(source))?;
        // Each failure is reported once, because a verification may have repaired the backup since.
        self.has_found_corruption |= job.failed_with(&[Code::DataLoss]) && job.error != self.status.error;
        if job.state == JobState::Running {
            self.node = Some(job.node.clone()).filter(|node| self.plan.observed.can_transfer_data(node));
        }
        Some(job)
    }

    /// The node of the present restore ticket.
    fn ticket_node(&self) -> Option<&'a String> {
        self.tickets().find(|ticket| ticket.type_ == TicketType::Restore).map(|ticket| &ticket.node_id)
    }

    /// Chooses the node of the restore ticket.
    fn place(&self) -> Option<String> {
        let observed = self.plan.observed;
        let replicas = observed.usable_replicas(self.old);
        // Replica names are random, so the first one spreads concurrent restores over the nodes.
        let best =
            replicas.iter().map(|replica| &replica.spec.node_id).min_by_key(|node| **node != self.old.spec.node_id);
        let chosen = self.ticket_node().filter(|node| observed.can_transfer_data(node)).or(best);
        self.old.source_node().or(chosen.map(String::as_str)).map(str::to_owned)
    }

    /// Requests an attachment without hosts. Succeeds once the engine runs.
    fn attach(&mut self) -> Result<(), Obstacle> {
        let current = self.ticket_node();
        self.node = self.place();
        let status =
            self.old.status.as_ref().filter(|status| status.state == VolumeState::Attached && status.maintenance);
        let is_open =
            status.is_some_and(|status| Some(&status.current_node_id) == current && current == self.node.as_ref());
        if is_open && !self.is_reverting() {
            return Ok(());
        }
        let is_stuck = self.node.is_none() && self.state() != VolumeState::Creating;
        let why = is_stuck.then_some("no in-sync replica is on a ready node whose data plane is up");
        let why = why.or(attachment_obstacle(self.old)).unwrap_or_default();
        // These obstacles are part of every attachment, so they cause no event.
        self.status.error = why.to_owned();
        Err(Obstacle::Busy)
    }

    /// Takes a restore point. Succeeds once it exists, and records it in the status.
    fn take_point(&mut self, point: String, description: String, kind: &str) -> Result<(), Obstacle> {
        let Some(snapshot) = self.plan.observed.snapshots.get(&point) else {
            let mut new = new_snapshot(&point, name(self.old), description, (LABEL_RESTORE_POINT, kind));
            new.spec.droppable =
                kind == POINT_IN_PLACE && self.old.spec.restore.as_ref().is_some_and(|own| own.droppable);
            self.plan.create(new);
            return Err(Obstacle::Progressing);
        };
        match snapshot_obstacle(snapshot) {
            Some((true, why)) => Err(Obstacle::Failed(format!("cannot take restore point {point}: {why}"))),
            _ if taken(snapshot).is_none() || is_deleted(snapshot) => Err(Obstacle::Progressing),
            _ => {
                self.status.snapshot = point;
                Ok(())
            }
        }
    }

    /// Writes the backup to the volume, which holds `contents` unless it is incomplete. Succeeds with the finished job.
    fn apply(
        &mut self,
        source: &BackupReference,
        backup: &BackupInfo,
        contents: Option<Contents>,
    ) -> Result<&'a Job, Obstacle> {
        let is_current = self.status.backup == backup.name && self.status.backup_id == backup.id;
        let job = self.job(source).filter(|_| is_current);
        if let Some(job) = job {
            if job.update.total_bytes > 0 {
                self.status.progress = job.percent();
                self.status.downloaded_bytes = signed(job.update.transferred_bytes);
            }
            if job.state == JobState::Finished {
                return Ok(job);
            }
        }
        let backing_image = self.prepare(source, backup)?;
        let is_first = !self.status.incomplete;
        // Adopted replicas hold whatever was written to them before their Volume was lost.
        let contents = contents.filter(|_| self.old.spec.adoption.is_none());
        if is_first || !is_current {
            self.declare(source, backup);
        }
        let id = self.job_id(source);
        let has_moved = job.is_some_and(|job| Some(&job.node) != self.node.as_ref());
        if is_first || has_moved || self.plan.is_due(&id) {
            let task = RestoreTask {
                volume: name(self.old).to_owned(),
                stored_volume: source.volume.clone(),
                backup: backup.name.clone(),
                backup_id: backup.id.clone(),
                // An earlier attempt may have written any block, so a later one must compare the contents.
                contents: contents.filter(|_| is_first),
                base_id: self.status.restored.as_ref().map(|base| base.id.clone()).unwrap_or_default(),
                backing_image,
                instant: false,
            };
            let target = source.backup_target.clone();
            self.start = self.node.clone().map(|node| Start { id, target, node, task: Task::Restore(task) });
        }
        let delayed = job.filter(|job| !job.error.is_empty());
        Err(delayed.map_or(Obstacle::Progressing, |job| Obstacle::Waiting(job.error.clone())))
    }

    /// Succeeds once the volume is open and can hold the backup. Returns its backing image.
    fn prepare(&mut self, source: &BackupReference, backup: &BackupInfo) -> Result<Option<LocalImage>, Obstacle> {
        let sector_size = valid_sector_size(backup.sector_size).unwrap_or(DEFAULT_SECTOR_SIZE);
        let size = self.set_geometry(backup.volume_size_bytes, sector_size);
        let backing_image = self.backing_image(source, backup)?;
        self.attach_with_size(size)?;
        Ok(backing_image)
    }

    /// Gives a volume that is not created yet the geometry of its source. Returns the size that the source needs.
    fn set_geometry(&mut self, source_bytes: u64, sector_size: u32) -> i64 {
        let size = signed(source_bytes.div_ceil(MIB.unsigned_abs())).saturating_mul(MIB);
        // An existing volume is expanded only once it is open, because its facts may forbid the restore.
        if self.config().is_none() && held(self.old).is_none() && !self.old.is_adopting() {
            self.new.spec.size = self.old.spec.size.max(size);
        }
        // A volume that omits its sector size is not created until this sets it. Adopted replicas record their own.
        if self.old.spec.sector_size == 0 && self.config().is_none() && !self.old.is_adopting() {
            self.new.spec.sector_size = sector_size;
        }
        size
    }

    /// Succeeds once the volume is open without hosts, and has at least this size.
    fn attach_with_size(&mut self, size: i64) -> Result<(), Obstacle> {
        self.attach()?;
        self.new.spec.size = self.old.spec.size.max(size);
        let status = self.old.status.as_ref().ok_or(Obstacle::Busy)?;
        if !self.old.is_expanded_to(size) {
            let expanded = condition::get(&status.conditions, CONDITION_EXPANDED);
            self.status.error = expanded.map(|expanded| expanded.message.clone()).unwrap_or_default();
            return Err(Obstacle::Busy);
        }
        Ok(())
    }

    /// Records that the backup is about to be written.
    fn declare(&mut self, source: &BackupReference, backup: &BackupInfo) {
        let message = format!(
            "restoring backup {} of volume {} from target {}",
            backup.name, source.volume, source.backup_target
        );
        self.events.push((Severity::Normal, "RestoreStarted", message));
        if ![0, self.old.spec.sector_size].contains(&backup.sector_size) {
            let message = format!(
                "backup {} has {}-byte sectors, but sectorSize is {}; if hosts cannot use the data, restore it to a \
                 volume with the backup's sector size",
                backup.name, backup.sector_size, self.old.spec.sector_size
            );
            self.events.push((Severity::Warning, "SectorSizeMismatch", message));
        }
        self.status.incomplete = true;
        self.status.backup = backup.name.clone();
        self.status.backup_id.clone_from(&backup.id);
        self.status.progress = 0;
        self.status.downloaded_bytes = 0;
    }

    /// Waits for the volume's backing image, if it has one. A missing image is restored from the backup's target.
    fn backing_image(&mut self, source: &BackupReference, backup: &BackupInfo) -> Result<Option<LocalImage>, Obstacle> {
        let wanted = &self.old.spec.backing_image;
        if wanted.is_empty() {
            return Ok(None);
        }
        let Some(image) = self.plan.observed.backing_images.get(wanted) else {
            if backup.backing_image.is_empty() {
                return Err(Obstacle::Waiting(format!("backing image {wanted} does not exist; create it")));
            }
            let spec = restored_spec(&source.backup_target, &backup.backing_image, &backup.backing_image_checksum);
            self.plan.create(BackingImage::new(wanted, spec));
            return Err(Obstacle::Busy);
        };
        if let Some(failed) = image.status.as_ref().filter(|status| status.state == ImageState::Failed) {
            return Err(Obstacle::Failed(format!("backing image {wanted} has failed: {}", failed.message)));
        }
        local_image(image).map(Some).ok_or_else(|| {
            let import = image.status.as_ref().and_then(|status| status.import.as_ref());
            let error = import.map(|import| &import.error).filter(|error| !error.is_empty());
            self.status.progress = import.map_or(0, |import| import.progress.min(99));
            self.status.error = error.map(|error| format!("backing image {wanted}: {error}")).unwrap_or_default();
            Obstacle::Busy
        })
    }

    /// Records that the volume holds exactly the backup.
    fn record(&mut self, backup: &BackupInfo) {
        self.settle();
        self.status.progress = 100;
        self.node = None;
        self.status.restored_backup = backup.name.clone();
        self.status.restored_at = time_of(backup.snapshot_created_unix_ms);
        self.status.restored = Some(history::identity(backup));
        self.status.restored_sequence =
            self.config().map_or(0, |config| sequence(config.epoch, config.snapshots.version));
        let in_place = self.config().filter(|_| !self.status.id.is_empty());
        self.status.restored_head = in_place.map(|config| config.snapshots.head.clone());
    }

    /// Admits hosts.
    fn finish(&mut self) {
        self.status.phase = RestorePhase::Restored;
        self.status.backup = self.status.restored_backup.clone();
        self.status.backup_id = self.status.restored.as_ref().map(|found| found.id.clone()).unwrap_or_default();
        self.status.rival_volume_uids.clear();
        if self.status.id.is_empty() {
            self.status.initialized = true;
            self.status.snapshot.clear();
        }
        let message =
            format!("the volume has the contents of backup {}, and hosts can connect", self.status.restored_backup);
        self.events.push((Severity::Normal, "RestoreCompleted", message));
    }
}

fn no_target(source: &BackupReference) -> Obstacle {
    Obstacle::Waiting(format!("backup target {} does not exist", source.backup_target))
}
