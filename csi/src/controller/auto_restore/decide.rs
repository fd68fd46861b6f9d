//! Decides, without I/O, from which backup a new claim starts.
//!
//! *Invariants.*
//! - Only a backup that records the namespace and the name of the claim is chosen, unless an operator has permitted another.
//! - The newest backup follows ancestry across volume names ("identity, not names", rule 29).
//! - A claim starts empty only if an initialized store was listed completely, and has no backup of it (rule 42).
//! - The backups of all [`sources`] count, because the labels of a claim can select jobs with another target.
//! - An older backup is never a fallback, and neither is any backup while the cluster may hold newer data.

use std::collections::{BTreeMap, BTreeSet};

use addax_api::auto_restore::{ANNOTATION_START_EMPTY, ANNOTATION_START_FROM, LABEL_CLAIM_HASH};
use addax_api::backup::{BackupState, CONDITION_READY, REASON_UNREADABLE};
use addax_api::backup_target::{CONDITION_AVAILABLE, CONDITION_HIDDEN_BACKUPS, CONDITION_LIMITED};
use addax_api::claim::{ClaimName, restore_label, without_abandoned};
use addax_api::description::VolumeDescription;
use addax_api::disk_selector::DeviceState;
use addax_api::history::{ANCESTORS_MAX, Ancestor, BackupIdentity, Entry, History, sequence};
use addax_api::reason::DiskReason;
use addax_api::{
    Backup, BackupTarget, BackupTargetSpec, BackupVolume, Condition, ConditionStatus, Node, Orphan, RecurringJob,
    ResourceExt, Volume, backup_volume, condition, node,
};
use addax_plan::description::claim_hash;
use addax_plan::recurring::{coverage, target_of};
use jiff::Timestamp;

use crate::Map;
use crate::objects::is_deleting;
use crate::trash::Binding;

/// Seconds within which a node is expected to read the description of a new orphan.
const READING_SECONDS: i64 = 60;
/// Maximum number of backups that a message names.
const NAMES_MAX: usize = 3;

/// The objects on which the decision depends.
#[derive(Default)]
pub struct View {
    pub target: Option<BackupTarget>,
    /// The backups in the target, and in the other [`sources`].
    pub backups: Vec<Backup>,
    /// The volumes in the same targets.
    pub stored: Vec<BackupVolume>,
    pub nodes: Vec<Node>,
    /// The names of the Replica objects.
    pub replicas: BTreeSet<String>,
    pub volumes: Vec<Volume>,
    pub orphans: Vec<Orphan>,
    pub now: Timestamp,
}

/// Why a claim waits. "The target" is the one that its StorageClass names.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Wait {
    #[error("the target does not exist")]
    NoTarget,
    #[error("the target is suspended")]
    Suspended,
    #[error("the target is unavailable: {0}")]
    Unavailable(String),
    #[error("the target has not been listed yet")]
    Listing,
    #[error("the listing is incomplete: {0}")]
    Limited(String),
    #[error("{0}")]
    Hidden(String),
    #[error("the stored backups of volume {0} cannot all be read, and may belong to the claim")]
    Unreadable(String),
    #[error("the store has no backup of the claim and is not initialized, so its URL may be wrong")]
    Uninitialized,
    #[error("the backups of the claim form several histories, which end with {0}")]
    Ambiguous(String),
    #[error("backup {0} has disappeared from its store, and may have been the newest one")]
    Missing(String),
    #[error("backup {0} is corrupt")]
    Corrupt(String),
    #[error("backup {0} is unencrypted, but has the name of an encrypted one, so it may be forged")]
    Forged(String),
    #[error("the annotation {ANNOTATION_START_FROM} is {0:?}, which does not name exactly one backup of the claim")]
    NoSuchBackup(String),
    #[error("volume {0} of an earlier claim of this name still exists, and may have newer data")]
    Volume(String),
    #[error("volume {0} in the trash may have newer data")]
    Trash(String),
    #[error("volume {0} on an imported disk may have newer data")]
    Orphan(String),
    #[error("disk {0} is still being read, and may have newer data")]
    Disk(String),
}

impl Wait {
    /// Returns what an operator can do.
    pub fn remedy(&self, target: &str) -> String {
        let choose = format!("annotate the claim with {ANNOTATION_START_FROM}=BACKUP");
        let ignore = format!("to ignore that data, {choose} or {ANNOTATION_START_EMPTY}=true");
        match self {
            Self::NoTarget => {
                format!("add the target to the chart's values, or run `addax backup-target create {target} URL`")
            }
            Self::Suspended => format!("check the target, and run `addax backup-target resume {target}`"),
            Self::Unavailable(_) | Self::Listing | Self::Hidden(_) | Self::Forged(_) => {
                format!("check the store, and the URL and the Secrets that `addax backup-target show {target}` prints")
            }
            Self::Limited(_) => format!("run `addax backup-target set {target} --import-limit COUNT`, or {choose}"),
            Self::Unreadable(volume) => {
                format!("repair or delete the unreadable backups in `addax backup ls --volume {volume}`, or {choose}")
            }
            Self::Uninitialized => {
                format!("correct the URL; only if it is right, run `addax backup-target set {target} --initialize`")
            }
            Self::Ambiguous(_) | Self::NoSuchBackup(_) => {
                format!("choose a backup from `addax backup ls`, and {choose}")
            }
            Self::Missing(backup) => format!("bring its files back, run `addax backup rm {backup}`, or {choose}"),
            Self::Corrupt(_) => format!("repair it with `addax backup verify`, or {choose}"),
            Self::Volume(volume) => {
                format!("bind the claim to a PersistentVolume of {volume}, or delete that volume; {ignore}")
            }
            Self::Trash(volume) => format!("run `addax trash restore {volume}` or `addax trash rm {volume}`; {ignore}"),
            Self::Orphan(volume) => format!("run `addax volume adopt {volume}` or `addax orphan delete`; {ignore}"),
            Self::Disk(_) => "wait until `addax disk ls` shows that the disk is ready".to_owned(),
        }
    }
}

/// The next step toward a listing that began after a claim asked for one.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// The objects reflect such a listing, or the target cannot be listed.
    Decide,
    /// A listing is in progress. Another request would cancel it.
    Pause,
    /// A listing must be requested.
    Request,
    /// The target was changed, so the lookup begins again.
    Restart,
}

/// Returns the next step of a lookup that began when the target was `first`.
pub fn next_step(first: &BackupTarget, target: &BackupTarget) -> Step {
    let settings =
        |target: &BackupTarget| (target.uid(), BackupTargetSpec { sync: String::new(), ..target.spec.clone() });
    let imported = target.status.as_ref().map_or(0, |status| status.imported_generation);
    let began = first.metadata.generation.unwrap_or_default();
    if settings(first) != settings(target) {
        Step::Restart
    } else if imported > began || usable(Some(target)).is_err() {
        Step::Decide
    } else if Some(imported) == target.metadata.generation {
        Step::Request
    } else {
        Step::Pause
    }
}

fn conditions(target: &BackupTarget) -> &[Condition] {
    target.status.as_ref().map_or(&[], |status| &status.conditions)
}

/// Returns the target, unless it is known that it cannot be listed.
pub fn usable(target: Option<&BackupTarget>) -> Result<&BackupTarget, Wait> {
    let target = target.filter(|target| !is_deleting(*target)).ok_or(Wait::NoTarget)?;
    match condition::get(conditions(target), CONDITION_AVAILABLE) {
        _ if target.spec.suspend => Err(Wait::Suspended),
        Some(found) if found.status != ConditionStatus::True => Err(Wait::Unavailable(found.message.clone())),
        _ => Ok(target),
    }
}

/// The complete backups of the claim, under all the names that its volumes have had.
fn backups_of<'a>(backups: &'a [Backup], claim: &ClaimName) -> Vec<&'a Backup> {
    let complete = backups.iter().filter(|backup| backup.state() == BackupState::Completed && !is_deleting(*backup));
    without_abandoned(complete.filter(|backup| backup.claim().as_ref() == Some(claim)))
}

fn history<'a>(backups: &[&'a Backup]) -> History<&'a Backup> {
    backups.iter().copied().filter_map(Backup::history_entry).collect()
}

/// Returns the ends of the claim's histories. A volume whose contents the claim has chosen supersedes them, so that the
/// claim does not have to choose again when it next returns.
pub fn history_ends(backups: &[Backup], claim: &ClaimName) -> Vec<Ancestor> {
    let history = history(&backups_of(backups, claim));
    let ends = history.tips().into_iter().filter_map(|tip| tip.identity.as_ancestors().into_iter().next());
    ends.take(ANCESTORS_MAX).collect()
}

/// Returns the backup from which the claim starts, or `None` if it starts empty. `volume` is the name of the new volume,
/// and `named` is the backup that the claim asks for.
pub fn decide<'a>(
    view: &'a View,
    claim: &ClaimName,
    volume: &str,
    named: Option<&str>,
) -> Result<Option<&'a Backup>, Wait> {
    let target = usable(view.target.as_ref())?;
    let status = target.status.as_ref().filter(|status| status.imported_generation > 0).ok_or(Wait::Listing)?;
    let own = backups_of(&view.backups, claim);
    if let Some(named) = named {
        return find_named(&own, named).and_then(intact).map(Some);
    }
    require_complete(target, own.is_empty())?;
    require_readable(view, claim)?;
    let history = history(&own);
    let newest = match history.tips()[..] {
        [] if own.is_empty() && status.initialized => None,
        [] if own.is_empty() => return Err(Wait::Uninitialized),
        [only] => Some(only),
        ref several => {
            let names: Vec<String> = several.iter().take(NAMES_MAX).map(|tip| tip.backup.name_any()).collect();
            return Err(Wait::Ambiguous(names.join(" and ")));
        }
    };
    let may_be_newest = |backup: &&Backup| {
        let is_covered = |(lost, newest): (Entry<&Backup>, &Entry<&Backup>)| {
            let point = |identity: &BackupIdentity| (identity.volume_uid.clone(), identity.sequence);
            newest.identity.descends_from(&lost.identity) || point(&newest.identity) == point(&lost.identity)
        };
        backup.claim().as_ref() == Some(claim) && !backup.history_entry().zip(newest).is_some_and(is_covered)
    };
    if let Some(lost) = view.backups.iter().filter(|one| one.is_missing() && !is_deleting(*one)).find(may_be_newest) {
        return Err(Wait::Missing(lost.name_any()));
    }
    Local { claim, own: &own, newest }.require_nothing_newer(view, volume)?;
    require_disks_read(view)?;
    newest.map(|newest| intact(newest.backup)).transpose()
}

/// Fails if the listing of a target may hide a newer backup. `is_new` says whether the claim has no visible backup.
pub fn require_complete(target: &BackupTarget, is_new: bool) -> Result<(), Wait> {
    if let Some(limited) = condition::get(conditions(target), CONDITION_LIMITED) {
        return Err(Wait::Limited(limited.message.clone()));
    }
    // Encrypted backups are newer than unencrypted ones at the same URL, so only they can hide a newer backup.
    let hidden = condition::get(conditions(target), CONDITION_HIDDEN_BACKUPS);
    match hidden.filter(|hidden| is_new || (hidden.status == ConditionStatus::True && !target.spec.is_encrypted())) {
        Some(hidden) => Err(Wait::Hidden(hidden.message.clone())),
        None => Ok(()),
    }
}

/// Returns the other targets whose backups count, besides the `named` one of the StorageClass. A target maps to true if a job of
/// the new `volume` writes to it, so that it must be listed first. Any other read-only target belongs to another cluster.
pub fn sources(
    named: &str,
    targets: &[BackupTarget],
    jobs: &[RecurringJob],
    volume: &Volume,
) -> BTreeMap<String, bool> {
    let jobs = coverage::jobs_of(jobs, volume);
    let others =
        targets.iter().filter(|target| target.name_any() != named && !target.spec.suspend && !is_deleting(*target));
    let source = |target: &BackupTarget| {
        let is_written = jobs.iter().any(|job| job.spec.task.is_backup() && target_of(job) == target.name_any());
        (is_written || !target.spec.read_only).then(|| (target.name_any(), is_written))
    };
    others.filter_map(source).collect()
}

/// Returns the intact backup with this ID, if `addax backup restore` has permitted the claim's namespace to restore it.
pub fn permitted<'a>(backups: &'a [Backup], claim: &ClaimName, id: &str) -> Option<&'a Backup> {
    let label = restore_label(&claim.namespace);
    backups.iter().find(|backup| {
        backup.id() == id
            && backup.labels().contains_key(&label)
            && backup.state() == BackupState::Completed
            && !is_deleting(*backup)
            && intact(backup).is_ok()
    })
}

fn find_named<'a>(own: &[&'a Backup], named: &str) -> Result<&'a Backup, Wait> {
    let by_stored_name: Vec<&Backup> = own.iter().copied().filter(|backup| backup.name_in_store() == named).collect();
    match (own.iter().copied().find(|backup| backup.name_any() == named), &by_stored_name[..]) {
        (Some(found), _) | (None, &[found]) => Ok(found),
        _ => Err(Wait::NoSuchBackup(named.to_owned())),
    }
}

fn intact(backup: &Backup) -> Result<&Backup, Wait> {
    if backup.was_found_corrupt() {
        Err(Wait::Corrupt(backup.name_any()))
    } else if backup.ambiguity().is_some() {
        Err(Wait::Forged(backup.name_any()))
    } else {
        Ok(backup)
    }
}

/// Fails if something in the store is unreadable, unless the other backups of its volume show that it is not the claim's.
fn require_readable(view: &View, claim: &ClaimName) -> Result<(), Wait> {
    let is_unreadable = |conditions: &[Condition], type_| {
        condition::get(conditions, type_).is_some_and(|found| found.reason == REASON_UNREADABLE)
    };
    let backups = view.backups.iter().filter_map(|backup| {
        is_unreadable(&backup.status.as_ref()?.conditions, CONDITION_READY).then_some(&backup.spec.volume)
    });
    let volumes = view.stored.iter().filter_map(|stored| {
        let conditions = &stored.status.as_ref()?.conditions;
        is_unreadable(conditions, backup_volume::CONDITION_AVAILABLE).then_some(&stored.spec.volume)
    });
    let may_be_own = |volume: &&String| {
        let known = || view.backups.iter().filter(|backup| backup.spec.volume == **volume);
        known().all(|backup| backup.state() != BackupState::Completed)
            || known().any(|backup| backup.claim().as_ref() == Some(claim))
    };
    backups.chain(volumes).find(may_be_own).map_or(Ok(()), |volume| Err(Wait::Unreadable(volume.clone())))
}

/// Fails while a disk may hold replicas that no object describes yet.
fn require_disks_read(view: &View) -> Result<(), Wait> {
    let is_read = |orphan: &&Orphan| {
        let age = orphan.creation_timestamp().map(|created| view.now.as_second() - created.0.as_second());
        orphan.status.as_ref().is_some_and(|status| status.label.is_some()) || age > Some(READING_SECONDS)
    };
    let read: BTreeSet<String> = view.orphans.iter().filter(is_read).map(ResourceExt::name_any).collect();
    for one in &view.nodes {
        let ready = one.status.iter().filter(|status| condition::is_true(&status.conditions, node::CONDITION_READY));
        let selected = ready.clone().flat_map(|status| status.disk_selectors.values()).flat_map(|found| &found.devices);
        let importing = selected.filter(|found| found.state == DeviceState::Accepted && !found.found_uuid.is_empty());
        let unopened =
            one.spec.disks.keys().filter(|disk| ready.clone().any(|status| !status.disk_status.contains_key(*disk)));
        if let Some(name) = importing.map(|found| &found.disk).chain(unopened).next() {
            return Err(Wait::Disk(format!("{}/{name}", one.name_any())));
        }
        for (name, disk) in ready.flat_map(|status| &status.disk_status) {
            let mut replicas = disk.space.iter().flat_map(|space| space.replicas.keys());
            let state = condition::get(&disk.conditions, node::CONDITION_READY);
            let is_unread = match state.and_then(|state| DiskReason::parse(&state.reason)) {
                Some(DiskReason::Starting | DiskReason::LvstoreFound) => true,
                Some(DiskReason::Ready) => replicas.any(|name| !view.replicas.contains(name) && !read.contains(name)),
                _ => false,
            };
            if is_unread {
                return Err(Wait::Disk(format!("{}/{name}", one.name_any())));
            }
        }
    }
    Ok(())
}

/// Compares the data in the cluster with the backups of a claim.
struct Local<'a> {
    claim: &'a ClaimName,
    own: &'a [&'a Backup],
    newest: Option<&'a Entry<&'a Backup>>,
}

impl Local<'_> {
    fn require_nothing_newer(&self, view: &View, new_volume: &str) -> Result<(), Wait> {
        if let Some(volume) = view.volumes.iter().find(|volume| self.owns(volume)) {
            return Err(Wait::Volume(volume.name_any()));
        }
        for orphan in view.orphans.iter().filter(|orphan| !orphan.spec.delete_data) {
            let name = &orphan.spec.volume_name;
            match orphan.trash() {
                // An earlier attempt for this same claim has failed, and no host has used its volume.
                Some(_) if name == new_volume => {}
                Some(trash) => {
                    let Ok(saved) = serde_json::from_str::<Volume>(&trash.volume) else { continue };
                    let config = saved.status.as_ref().and_then(|status| status.config.as_ref());
                    let is_superseded = self.newest.is_some_and(|newest| {
                        newest.identity.volume_uid != trash.uuid && newest.taken > trash.period.deleted_at.0.as_second()
                    });
                    if self.owns(&saved) && config.is_some_and(|config| config.epoch > 0) && !is_superseded {
                        return Err(Wait::Trash(name.clone()));
                    }
                }
                None if self.is_newer(view, orphan) => return Err(Wait::Orphan(name.clone())),
                None => {}
            }
        }
        Ok(())
    }

    fn owns(&self, volume: &Volume) -> bool {
        let recorded =
            || Binding::of(volume).and_then(|old| ClaimName::new(&old.claim_ref.namespace, &old.claim_ref.name));
        match volume.claim().or_else(recorded) {
            Some(claim) => claim == *self.claim,
            None => self.owns_data(volume.labels(), volume.uuid()),
        }
    }

    fn owns_data(&self, labels: &Map, uuid: &str) -> bool {
        match labels.get(LABEL_CLAIM_HASH) {
            Some(hash) => *hash == claim_hash(self.claim),
            None => self.own.iter().any(|backup| backup.volume_uid() == uuid),
        }
    }

    /// Whether a replica without a volume belongs to the claim, and may have writes that the newest backup lacks.
    fn is_newer(&self, view: &View, orphan: &Orphan) -> bool {
        let label = orphan.status.as_ref().and_then(|status| status.label.as_ref());
        let Some(label) = label.filter(|label| !label.volume_uuid.is_empty()) else {
            return self.own.iter().any(|backup| backup.spec.volume == orphan.spec.volume_name);
        };
        // A snapshot from a later epoch has every write that this replica received.
        let end = sequence(label.epoch.saturating_add(1), 0);
        let mut points = self.newest.into_iter().flat_map(|newest| newest.identity.as_ancestors());
        label.epoch > 0
            && view.volumes.iter().all(|volume| volume.uuid() != label.volume_uuid)
            && self.owns_data(&VolumeDescription::parse(&label.description).labels, &label.volume_uuid)
            && !points.any(|point| point.volume_uid == label.volume_uuid && point.sequence >= end)
    }
}
