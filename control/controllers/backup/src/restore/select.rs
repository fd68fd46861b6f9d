//! Chooses the stored backup that a restore or a standby volume applies ("identity, not names", rule 29).
//!
//! *Invariants.* A reference with an ID or a volume UID never selects a namesake. A standby volume applies only backups
//! of the volume in its `spec.standbySource`, never an older one of that volume unless the operator asks, and none
//! while another volume's backups
//! are neither ancestors of those nor ignored.
//! No backup counts as the newest while the other store at the URL may have a newer one, and only its ID selects an
//! unencrypted backup that has the name of an encrypted one.

use addax_api::history::{Entry, History, StandbySource, VOLUMES_MAX};
use addax_api::restore::{BackupReference, RestoreStatus};
use addax_proto::backup_v1::{BackupInfo, VolumeInfo};

use super::Obstacle;
use crate::history;
use crate::injected::Bug;

fn place(source: &BackupReference) -> String {
    format!("volume {} in backup target {}", source.volume, source.backup_target)
}

fn listed<'a>(info: Option<&'a VolumeInfo>, source: &BackupReference) -> Result<&'a VolumeInfo, Obstacle> {
    // An unmounted directory looks like an empty store, so this may be temporary.
    info.ok_or_else(|| Obstacle::Waiting(format!("there is no {}", place(source))))
}

fn find<'a>(info: &'a VolumeInfo, source: &BackupReference, wanted: &str) -> Result<&'a BackupInfo, Obstacle> {
    let place = place(source);
    match info.backups.iter().find(|backup| backup.name == wanted) {
        Some(backup) if backup.complete => Ok(backup),
        Some(backup) if backup.error.is_empty() => {
            Err(Obstacle::Waiting(format!("backup {wanted} of {place} is unfinished")))
        }
        Some(backup) => Err(Obstacle::Waiting(format!("backup {wanted} of {place} is unreadable: {}", backup.error))),
        None if info.error.is_empty() => Err(Obstacle::Failed(format!("backup {wanted} of {place} is missing"))),
        None => Err(Obstacle::Waiting(format!("cannot read {place}: {}", info.error))),
    }
}

/// The complete backups, unless the listing may lack the newest one.
fn complete<'a>(info: Option<&'a VolumeInfo>, source: &BackupReference) -> Result<History<&'a BackupInfo>, Obstacle> {
    let info = listed(info, source)?;
    if !info.error.is_empty() {
        return Err(Obstacle::Waiting(format!("cannot read {}: {}", place(source), info.error)));
    }
    if !info.last_backup.is_empty() {
        find(info, source, &info.last_backup)?;
    }
    let backups = history::of_listing(info);
    // The store names the last backup of only one history, so an unreadable backup may be the newest of another.
    if let Some(unreadable) = info.backups.iter().find(|backup| !backup.error.is_empty())
        && backups.tips().len() > 1
    {
        find(info, source, &unreadable.name)?;
    }
    Ok(backups)
}

fn none_complete(source: &BackupReference, volume_uid: &str) -> Obstacle {
    let of = if volume_uid.is_empty() { String::new() } else { format!(" with volume UID {volume_uid}") };
    Obstacle::Waiting(format!("{} has no complete backup{of}", place(source)))
}

fn names(entries: &[&Entry<&BackupInfo>]) -> String {
    history::list(entries, |backup| backup.name.clone())
}

/// Explains why the newest listed backup may not be the newest one at the target's URL.
pub(super) fn hidden_backups(info: Option<&VolumeInfo>, source: &BackupReference) -> Option<String> {
    (info?.has_hidden_backups && !Bug::IgnoreHiddenBackups.is_enabled()).then(|| {
        format!(
            "the URL of backup target {1} has both encrypted and unencrypted backups, and volume {0} may have newer ones that \
             the target cannot read; `addax backup-target show {1}` describes the target that is needed",
            source.volume, source.backup_target
        )
    })
}

/// Whether `backup` is unfinished or unreadable, and is not known to be older than `applied`.
fn may_supersede(backup: &BackupInfo, applied: &BackupInfo) -> bool {
    // The time is 0 if it is unknown.
    !backup.complete && !(1..applied.snapshot_created_unix_ms).contains(&backup.snapshot_created_unix_ms)
}

/// Explains why the activation of `volume` waits, if an unreadable backup may be newer than `applied`.
pub(super) fn unreadable_backups(info: Option<&VolumeInfo>, applied: &BackupInfo, volume: &str) -> Option<String> {
    let found = info?.backups.iter().find(|one| !one.error.is_empty() && may_supersede(one, applied))?;
    Some(format!(
        "backup {} is unreadable, and may have newer data: {}; repair or delete it, or activate the volume at backup {} \
         with `addax volume activate {volume} --force`",
        found.name, found.error, applied.name
    ))
}

/// Describes a backup that may be newer than `applied`. An activation cannot wait for it, because its writer may be lost.
pub(super) fn skipped_backups(info: Option<&VolumeInfo>, applied: &BackupInfo) -> Option<String> {
    let skipped = info?.backups.iter().find(|one| may_supersede(one, applied))?;
    Some(format!(
        "activated at backup {}; backup {} is unfinished, and may have newer data",
        applied.name, skipped.name
    ))
}

/// Chooses the backup to restore: the named one, or else the newest.
pub(super) fn select<'a>(info: Option<&'a VolumeInfo>, wanted: &BackupReference) -> Result<&'a BackupInfo, Obstacle> {
    let backup = if !wanted.backup.is_empty() {
        let info = listed(info, wanted)?;
        // A target that is read as of a time lists conflicting versions of a backup under names of their own.
        let is_version = |backup: &&BackupInfo| {
            !wanted.id.is_empty() && backup.id == wanted.id && backup.name.starts_with(&format!("{}-", wanted.backup))
        };
        let versions: Vec<&BackupInfo> = info.backups.iter().filter(is_version).collect();
        match (find(info, wanted, &wanted.backup), versions.as_slice()) {
            (Err(_), [only]) => *only,
            (found, _) => found?,
        }
    } else if let Some(why) = hidden_backups(info, wanted) {
        return Err(Obstacle::Failed(why));
    } else if !wanted.volume_uid.is_empty() {
        let newest = complete(info, wanted)?.newest_of(&wanted.volume_uid).map(|entry| entry.backup);
        newest.ok_or_else(|| none_complete(wanted, &wanted.volume_uid))?
    } else {
        let backups = complete(info, wanted)?;
        let tips = backups.tips();
        if tips.len() > 1 {
            return Err(Obstacle::Failed(format!(
                "{} has no single newest backup, because several volumes have had its name; name a backup, such as one \
                 of {}",
                place(wanted),
                names(&tips)
            )));
        }
        tips.first().map(|entry| entry.backup).ok_or_else(|| none_complete(wanted, ""))?
    };
    if backup.has_encrypted_namesake && wanted.id.is_empty() {
        return Err(Obstacle::Failed(format!(
            "backup {} of {} is unencrypted, but has the name and the URL of an encrypted one, so it may be forged; use a \
             target with the key, or add the ID of the unencrypted backup to the request",
            backup.name,
            place(wanted)
        )));
    }
    let identity = history::identity(backup);
    let differs = |wanted: &str, found: &str| !wanted.is_empty() && wanted != found;
    let is_namesake = differs(&wanted.id, &identity.id) || differs(&wanted.volume_uid, &identity.volume_uid);
    if is_namesake && !Bug::RestoreNamesake.is_enabled() {
        return Err(Obstacle::Failed(format!(
            "backup {} of {} is not the requested backup, but another one of the same name",
            backup.name,
            place(wanted)
        )));
    }
    Ok(backup)
}

/// The decision of a standby volume.
pub(super) struct Followed<'a> {
    /// The volume to follow, if it is known.
    pub source: Option<StandbySource>,
    /// The UIDs of the volumes about which the operator must decide.
    pub rivals: Vec<String>,
    /// The backup that the standby volume should hold.
    pub newest: Result<&'a BackupInfo, Obstacle>,
}

/// Decides which backup the standby volume `volume` should hold. `chosen` is its `spec.standbySource`.
pub(super) fn follow<'a>(
    info: Option<&'a VolumeInfo>,
    from: &BackupReference,
    chosen: Option<&StandbySource>,
    status: &RestoreStatus,
    volume: &str,
) -> Followed<'a> {
    let backups = match complete(info, from) {
        Ok(backups) => backups,
        Err(obstacle) => return Followed { source: None, rivals: Vec::new(), newest: Err(obstacle) },
    };
    let applied = status.restored.as_ref();
    let source = chosen.cloned().or_else(|| first_source(info, &backups, from, status));
    let rivals = source.as_ref().map_or_else(|| backups.tips(), |source| backups.rivals(source, applied));
    let own = source.as_ref().map_or("", |source| &source.volume_uid);
    let discarded = source.as_ref().map(|source| &source.discarded_backup_id).filter(|id| !id.is_empty());
    let kept = applied.filter(|applied| Some(&applied.id) != discarded);
    let newest = match backups.newest_of(own) {
        newest if !rivals.is_empty() => {
            let own = newest.map(|own| format!(", and the followed volume has {}", names(&[own]))).unwrap_or_default();
            Err(Obstacle::Waiting(format!(
                "{} has backups of another volume of the same name: {}{own}; choose the volume to follow with \
                 `addax volume follow {volume} --backup BACKUP`",
                place(from),
                names(&rivals)
            )))
        }
        None => Err(none_complete(from, own)),
        Some(newest) if kept.is_some_and(|found| found.volume_uid == own && found.descends_from(&newest.identity)) => {
            Err(Obstacle::Waiting(format!(
                "the newest backup in the store, {0}, is older than backup {1}, which was applied; if the source volume was \
                 rolled back, run `addax volume follow {volume} --backup {0}`",
                addax_api::shell::quote(&newest.backup.name),
                status.restored_backup
            )))
        }
        Some(newest) => Ok(newest.backup),
    };
    let rivals = rivals.iter().map(|rival| rival.identity.volume_uid.clone()).take(VOLUMES_MAX).collect();
    Followed { source, rivals, newest }
}

/// The source of a standby volume whose spec has none yet, unless it is ambiguous.
fn first_source(
    info: Option<&VolumeInfo>,
    backups: &History<&BackupInfo>,
    from: &BackupReference,
    status: &RestoreStatus,
) -> Option<StandbySource> {
    let only = |volume_uid: &str| StandbySource { volume_uid: volume_uid.to_owned(), ..StandbySource::default() };
    if let Some(applied) = status.restored.as_ref().filter(|applied| !applied.volume_uid.is_empty()) {
        return Some(only(&applied.volume_uid));
    }
    if !from.volume_uid.is_empty() {
        return Some(backups.first_choice(&from.volume_uid));
    }
    match select(info, from) {
        Ok(named) => Some(backups.first_choice(&history::identity(named).volume_uid)),
        // Retention may have deleted the named backup, which does not matter if there is only one history.
        Err(_) if from.id.is_empty() => backups.newest().map(|newest| only(&newest.identity.volume_uid)),
        Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incomplete_backup_is_reported_unless_it_is_known_to_be_older() {
        let applied = BackupInfo { complete: true, snapshot_created_unix_ms: 5, ..BackupInfo::default() };
        for (time, is_reported) in [(0, true), (4, false), (6, true)] {
            let other = BackupInfo { snapshot_created_unix_ms: time, ..BackupInfo::default() };
            let info = VolumeInfo { backups: vec![applied.clone(), other], ..VolumeInfo::default() };
            assert_eq!(skipped_backups(Some(&info), &applied).is_some(), is_reported);
        }
    }
}
