//! Restoring backups to volumes: `addax volume create --from-backup`, `addax volume restore` and `addax volume activate`.
//!
//! *Failures.* A backup that cannot be restored is rejected before any object changes. Interrupting a command does not
//! stop the restore.

use std::time::Duration;

use addax_api::backup::{BackupState, CONDITION_READY};
use addax_api::backup_backing_image::restored_name;
use addax_api::history::History;
use addax_api::restore::{BackupReference, RestorePhase, RestoreRequest, RestoreStatus, Standby};
use addax_api::scoped_name::Scoped;
use addax_api::volume::VolumeState;
use addax_api::volume_attachment::TicketType;
use addax_api::{Backup, BackupTarget, MIB, Time, Volume};
use addax_client::backups;
use addax_client::volume::{is_held, require_no_clients, require_usable};
use addax_plan::model::predicates::loading_obstacle;
use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use jiff::Timestamp;
use kube::{Client, ResourceExt};
use serde_json::json;

use super::wait::{STALL_SECONDS, Step, WaitArgs, follow, problem};
use super::{loading, targets};
use crate::commands::{api, existing, list, merge_spec, names, prompt, request_id, wait_until};
use crate::context::Context;
use crate::full;
use crate::output::{self, time};

#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// Name of the volume.
    name: String,
    /// The backup to restore: NAME, VOLUME/NAME, NAMESPACE/CLAIM/NAME or its URL. The NAME latest selects the newest one.
    #[arg(long, value_name = "BACKUP", required_unless_present = "cancel")]
    from_backup: Option<String>,
    /// Cancel the restore that is in progress, and return the volume to its earlier contents.
    #[arg(long, conflicts_with = "from_backup")]
    cancel: bool,
    /// Make the snapshot of the earlier contents droppable. It then reserves no space, but is lost if a disk needs its space.
    #[arg(long, conflicts_with = "cancel")]
    droppable: bool,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// A backup that can be restored.
pub struct Source {
    /// The location of the backup.
    pub from: BackupReference,
    /// The logical sector size of the volume that was backed up, in bytes.
    pub sector_size: u32,
    /// The name of the backing image for a new volume, or an empty string if the backup needs none.
    pub backing_image: String,
    /// Whether the backup is known to have missing or corrupt blocks.
    pub is_corrupt: bool,
    /// The smallest valid size of a volume that holds the backup, in bytes.
    size: i64,
}

/// Finds a backup to restore by its name or by its URL, and warns of its defects. `within` restricts a name to one volume.
pub async fn find_backup(cx: &Context, backup: &str, within: Option<&str>) -> Result<Backup> {
    full::require("restoring a backup")?;
    // A slash alone does not make a URL, because VOLUME/NAME has one.
    let found = match backup.starts_with('/') || backup.contains([':', '?']) {
        true => find_by_url(cx, backup).await?,
        false => backups::to_restore(&cx.client, backup, within, Duration::from_secs(STALL_SECONDS)).await?,
    };
    targets::warn_of_hidden_backups(&targets::require(&cx.client, &found.spec.backup_target).await?);
    let name = found.name_any();
    if let Some(why) = found.ambiguity() {
        ensure!(
            backup.rsplit('/').next() == Some(name.as_str()),
            "backup {backup} is ambiguous: {why}; use a target with the key, or name the unencrypted backup as {name}"
        );
        eprintln!("warning: backup {name}: {why}");
    }
    if found.is_corrupt() {
        eprintln!("warning: backup {name} was found to be corrupt; `addax backup verify` checks it again");
    }
    Ok(found)
}

impl Source {
    /// Finds a backup as [`find_backup`] does.
    ///
    /// # Errors
    /// Fails if the backup is unknown or cannot be restored to a volume.
    pub async fn find(cx: &Context, backup: &str, within: Option<&str>) -> Result<Self> {
        Self::of(&find_backup(cx, backup, within).await?)
    }

    fn of(backup: &Backup) -> Result<Self> {
        let name = backup.given_name();
        let from = backup.reference();
        let status = backup.status.clone().unwrap_or_default();
        ensure!(backup.metadata.deletion_timestamp.is_none(), "backup {name} is being deleted");
        if status.state != BackupState::Completed {
            let why = Some(problem(&status.conditions, CONDITION_READY)).filter(|why| !why.is_empty());
            let why = why.map(|why| format!(": {why}")).unwrap_or_default();
            bail!("backup {name} cannot be restored, because its state is {}{why}", status.state.as_str());
        }
        Ok(Self {
            from,
            sector_size: backup.sector_size(),
            is_corrupt: backup.is_corrupt(),
            backing_image: restored_name(&status.backing_image),
            size: status.volume_size.max(1).saturating_add(MIB - 1) / MIB * MIB,
        })
    }

    /// Returns the size of a new volume in bytes, which defaults to the size of the backup.
    ///
    /// # Errors
    /// Fails if the given size is too small.
    pub fn size(&self, given: Option<i64>) -> Result<i64> {
        let size = given.unwrap_or(self.size);
        let text = output::bytes(size);
        let least = output::bytes(self.size);
        ensure!(size >= self.size, "--size {text}: must be at least {least}, the size of backup {}", self.from.backup);
        Ok(size)
    }
}

/// Returns the backup with this volume and name among those of `targets`, which share one store.
///
/// If the store has both encrypted and unencrypted backups, an imported unencrypted one is rejected even if it is the only
/// match, because a forger can also delete the encrypted original.
fn select_in_store(
    mut backups: Vec<Backup>,
    targets: &[BackupTarget],
    volume: &str,
    backup: &str,
) -> Result<Option<Backup>> {
    let target_of = |found: &Backup| targets.iter().find(|target| target.name_any() == found.spec.backup_target);
    backups
        .retain(|found| target_of(found).is_some() && found.spec.volume == volume && found.name_in_store() == backup);
    // The cluster knows the IDs of its own backups.
    let is_authentic = |found: &Backup| {
        found.spec.stored_name.is_empty() || target_of(found).is_some_and(|target| target.spec.is_encrypted())
    };
    // The object of a replaced backup has the same location.
    let is_completed = |found: &Backup| found.state() == BackupState::Completed;
    backups.sort_by_key(|found| (!is_completed(found), !is_authentic(found), found.spec.backup_target.clone()));
    let Some(best) = backups.first() else { return Ok(None) };
    ensure!(
        backups.iter().all(|found| !is_completed(found) || found.id() == best.id()),
        "the backup URL is ambiguous, because backup targets {} have different backups there; name the backup as \
         `addax backup ls` shows it",
        output::list(&targets.iter().map(ResourceExt::name_any).collect::<Vec<_>>())
    );
    ensure!(
        is_authentic(best)
            || !targets.iter().any(|target| target.spec.is_encrypted() || targets::has_hidden_backups(target)),
        "the backup URL is ambiguous, because it matches an unencrypted backup in a store that also has encrypted ones; \
         name the backup as `addax backup ls` shows it"
    );
    Ok(Some(best.clone()))
}

async fn find_by_url(cx: &Context, url: &str) -> Result<Backup> {
    let (volume, backup) = full::volume_and_backup_of(url)?;
    let store = addax_api::shell::quote(url.split('?').next().unwrap_or_default());
    let find = async || {
        let backups = list::<Backup>(&cx.client).await?;
        let mut targets = list::<BackupTarget>(&cx.client).await?;
        targets.retain(|target| targets::is_same_store(&target.spec.url, url));
        anyhow::Ok((select_in_store(backups, &targets, &volume, &backup)?, targets))
    };
    let targets = match find().await? {
        (Some(found), _) => return Ok(found),
        (None, targets) => targets,
    };
    ensure!(
        !targets.is_empty(),
        "no backup target has the URL {store}; register it with `addax backup-target create NAME {store}`"
    );
    // The backup may be newer than the latest listings, and one target that cannot be listed must not hide the others.
    let mut listed = Ok(());
    for target in &targets {
        listed = listed.and(targets::sync(cx, &target.name_any(), Duration::from_secs(STALL_SECONDS)).await);
    }
    if let (Some(found), _) = find().await? {
        return Ok(found);
    }
    listed?;
    bail!("the store {store} has no backup {backup:?} of volume {volume:?}")
}

pub(super) fn status(volume: &Volume) -> Option<&RestoreStatus> {
    volume.status.as_ref()?.restore.as_deref()
}

pub(super) fn running<T>(status: &RestoreStatus) -> Step<T> {
    Step::Running { percent: status.progress, count: status.downloaded_bytes, note: status.error.clone() }
}

/// Waits until a new volume has the contents of its backup, or is loading its source. It may then be a standby volume.
pub async fn wait_restored(cx: &Context, name: &str, activity: &str, limit: Duration) -> Result<()> {
    follow::<Volume, _>(cx, name, &format!("{name}: {activity}"), limit, |found| {
        let found = found.with_context(|| format!("volume {name} was removed"))?;
        let Some(status) = status(&found) else { return Ok(Step::waiting("")) };
        match status.phase {
            RestorePhase::Failed => bail!(
                "cannot restore volume {name}: {}. The volume is unusable; remove it with `addax volume rm {name}`",
                output::printable(&status.error)
            ),
            RestorePhase::Loading | RestorePhase::Restored if found.loads_source() => Ok(Step::Done(())),
            RestorePhase::Restored | RestorePhase::Standby if !status.restored_backup.is_empty() => Ok(Step::Done(())),
            _ if !status.rival_volume_uids.is_empty() => {
                bail!("standby volume {name} has stopped: {}", output::printable(&status.error))
            }
            _ => Ok(running(status)),
        }
    })
    .await?;
    wait_released(&cx.client, name).await;
    Ok(())
}

/// Waits briefly until the engine of a finished restore has stopped, so that the command prints the final state.
async fn wait_released(client: &Client, name: &str) {
    let volumes = api::<Volume>(client);
    let waited = wait_until(&volumes, name, Duration::from_secs(10), "detached", |found| {
        let status = found?.status.as_ref()?;
        let is_settled = !status.maintenance && matches!(status.state, VolumeState::Detached | VolumeState::Attached);
        (is_settled || found?.is_restoring() || found?.is_loading()).then_some(())
    });
    // The restore has ended in any case, so a timeout is not an error.
    waited.await.unwrap_or_default();
}

/// Replaces the contents of a detached volume with a backup, or cancels such a request.
pub async fn run(cx: &Context, args: RestoreArgs) -> Result<()> {
    let RestoreArgs { name, from_backup, yes, wait, droppable, cancel: _ } = args;
    let found = existing::<Volume>(&cx.client, &name).await?;
    let Some(backup) = from_backup else { return cancel(cx, &found, &wait).await };
    // If a cancelled restore has lost its restore point, only another restore makes the volume usable.
    let is_cancelled = found.spec.restore.is_none() && status(&found).is_some_and(|status| !status.id.is_empty());
    if !is_cancelled {
        require_usable(&found, "restore")?;
    }
    let backup = backups::with_default_owner(&backup, &name);
    let Source { from, sector_size, size, .. } = Source::find(cx, &backup, None).await?;
    if sector_size != found.spec.sector_size {
        eprintln!(
            "warning: backup {backup} has {sector_size}-byte sectors, but volume {name} has {}-byte sectors; hosts may be \
             unable to use its partition table or file system",
            found.spec.sector_size
        );
    }
    ensure!(
        size <= found.spec.size,
        "backup {backup} needs {}, but volume {name} has {}; expand it first with `addax volume expand {name} {}MiB`",
        output::bytes(size),
        output::bytes(found.spec.size),
        size / MIB
    );
    require_no_clients(&cx.client, &name).await?;
    ensure!(
        !is_held(&cx.client, &name, TicketType::is_for_hosts).await?,
        "volume {name} is attached to {}: detach it first with `addax volume detach {name}`",
        found.spec.node_id
    );
    let question = format!(
        "Replace the contents of volume {name} with backup {} of volume {}? Type the name of the volume to continue: ",
        from.backup, from.volume
    );
    ensure!(yes || prompt(&output::printable(&question))? == name, "{name}: not restored");
    let id = request_id();
    let not_after = Time(Timestamp::now().checked_add(Duration::from_secs(wait.timeout))?);
    let mut request = json!(RestoreRequest { id: id.clone(), from, not_after, droppable });
    // A merge patch would keep the value of an earlier request.
    request["droppable"] = json!(droppable.then_some(true));
    merge_spec::<Volume>(&cx.client, &name, json!({ "restore": request })).await?;
    let Some(limit) = wait.limit() else { return print(cx, &name).await };
    follow::<Volume, _>(cx, &name, &format!("{name}: restoring"), limit, |found| {
        let found = found.with_context(|| format!("volume {name} was removed"))?;
        let Some(status) = status(&found).filter(|status| status.id == id) else {
            let is_requested = found.spec.restore.as_ref().is_some_and(|request| request.id == id);
            ensure!(is_requested, "the restore of volume {name} was cancelled or replaced");
            return Ok(Step::waiting(loading_obstacle(&found).unwrap_or_default()));
        };
        match status.phase {
            RestorePhase::Restored => Ok(Step::Done(())),
            RestorePhase::Failed if !status.incomplete => bail!(
                "cannot restore volume {name}: {}. The volume has its earlier contents",
                output::printable(&status.error)
            ),
            _ => Ok(running(status)),
        }
    })
    .await?;
    wait_released(&cx.client, &name).await;
    print(cx, &name).await
}

async fn cancel(cx: &Context, volume: &Volume, wait: &WaitArgs) -> Result<()> {
    let name = volume.name_any();
    ensure!(
        !volume.has_restore_source() || volume.is_loading() || status(volume).is_some_and(|status| status.initialized),
        "volume {name} was created from a backup or an import, and has no earlier contents; remove it with `addax volume rm {name}`"
    );
    let request = volume.spec.restore.as_ref().map(|request| &request.id);
    let is_pending = request.is_some() && request != status(volume).map(|status| &status.id);
    ensure!(is_pending || volume.is_restoring(), "volume {name} is not being restored");
    merge_spec::<Volume>(&cx.client, &name, json!({ "restore": null })).await?;
    let Some(limit) = wait.limit() else { return print(cx, &name).await };
    follow::<Volume, _>(cx, &name, &format!("{name}: cancelling the restore"), limit, |found| {
        let found = found.with_context(|| format!("volume {name} was removed"))?;
        match status(&found) {
            Some(status) if found.is_restoring() => Ok(running(status)),
            Some(status) if status.phase == RestorePhase::Restored && Some(&status.id) == request => {
                bail!("volume {name} was restored before the restore could be cancelled")
            }
            _ => Ok(Step::Done(())),
        }
    })
    .await?;
    wait_released(&cx.client, &name).await;
    print(cx, &name).await
}

/// Turns a standby volume into a regular volume, and prints the backup whose contents it has.
pub async fn activate(cx: &Context, name: &str, force: bool, wait: &WaitArgs) -> Result<()> {
    let found = existing::<Volume>(&cx.client, name).await?;
    ensure!(found.spec.standby.is_some(), "volume {name} is not a standby volume");
    let before = status(&found).cloned().unwrap_or_default();
    if before.initialized {
        return print(cx, name).await;
    }
    ensure!(
        !force || !before.restored_backup.is_empty(),
        "volume {name} cannot be activated with --force, because no backup has been applied completely"
    );
    if let Some(from) = &found.spec.from_backup
        && let Ok(source) = targets::require(&cx.client, &from.backup_target).await
    {
        targets::warn_of_hidden_backups(&source);
    }
    let standby = if force { Standby::ForceActivate } else { Standby::Activate };
    merge_spec::<Volume>(&cx.client, name, json!({ "standby": standby })).await?;
    let Some(limit) = wait.limit() else { return print(cx, name).await };
    follow::<Volume, _>(cx, name, &format!("{name}: activating"), limit, |found| {
        let found = found.with_context(|| format!("volume {name} was removed"))?;
        let mut status = status(&found).cloned().unwrap_or_default();
        if !found.is_restoring() {
            return Ok(Step::Done(()));
        }
        if !force && !status.error.is_empty() && !status.restored_backup.is_empty() {
            let hint = format!(
                "; `addax volume activate {name} --force` activates the volume at backup {} and skips newer ones",
                status.restored_backup
            );
            status.error.push_str(&hint);
        }
        let error = output::printable(&status.error);
        ensure!(status.phase != RestorePhase::Failed, "cannot activate volume {name}: {error}");
        ensure!(force || status.rival_volume_uids.is_empty(), "the activation of volume {name} has stopped: {error}");
        Ok(running(&status))
    })
    .await?;
    wait_released(&cx.client, name).await;
    crate::commands::events::warn_of(&cx.client, &found, "BackupSkipped").await;
    crate::commands::events::warn_of(&cx.client, &found, "BackupsUnchecked").await;
    print(cx, name).await
}

/// Makes a standby volume follow the volume that made `backup`, and ignore the other volumes of the same name.
pub async fn choose_source(cx: &Context, name: &str, backup: &str, wait: &WaitArgs) -> Result<()> {
    let found = existing::<Volume>(&cx.client, name).await?;
    let own = found.spec.from_backup.as_ref().filter(|_| found.is_standby());
    let own = own.with_context(|| format!("volume {name} is not a standby volume"))?;
    targets::sync(cx, &own.backup_target, Duration::from_secs(wait.timeout)).await?;
    let chosen = Source::find(cx, backup, Some(&own.volume)).await?.from;
    ensure!(
        chosen.backup_target == own.backup_target && chosen.volume == own.volume && !chosen.volume_uid.is_empty(),
        "--backup {backup}: must be a backup of volume {0} in target {1}; `addax backup ls --volume {0} --target {1}` \
         lists them",
        addax_api::shell::quote(&own.volume),
        addax_api::shell::quote(&own.backup_target)
    );
    let mut backups = list::<Backup>(&cx.client).await?;
    backups.retain(|other| {
        other.spec.backup_target == own.backup_target
            && other.spec.volume == own.volume
            && other.state() == BackupState::Completed
    });
    let history: History<&Backup> = backups.iter().filter_map(Backup::history_entry).collect();
    let mut source = history.choose(&chosen.volume_uid);
    // The objects can lag behind the listing that stopped the volume.
    let reported = status(&found).into_iter().flat_map(|status| &status.rival_volume_uids);
    for rival in reported.filter(|rival| **rival != chosen.volume_uid) {
        if !source.ignored_volume_uids.contains(rival) {
            source.ignored_volume_uids.push(rival.clone());
        }
    }
    let newest = history.newest_of(&chosen.volume_uid);
    let applied = status(&found).and_then(|status| status.restored.as_ref());
    let discarded = applied.filter(|applied| newest.is_some_and(|newest| applied.descends_from(&newest.identity)));
    let discarded = discarded.map(|applied| &applied.id);
    // A merge patch keeps a field that it omits.
    let value = json!({
        "volumeUID": source.volume_uid,
        "ignoredVolumeUIDs": source.ignored_volume_uids,
        "discardedBackupID": discarded,
    });
    merge_spec::<Volume>(&cx.client, name, json!({ "standbySource": value })).await?;
    let Some(limit) = wait.limit() else { return print(cx, name).await };
    follow::<Volume, _>(cx, name, &format!("{name}: restoring"), limit, |found| {
        let found = found.with_context(|| format!("volume {name} was removed"))?;
        let status = status(&found).cloned().unwrap_or_default();
        let has_source = status
            .restored
            .as_ref()
            .is_some_and(|applied| applied.volume_uid == source.volume_uid && Some(&applied.id) != discarded);
        let is_settled = status.phase != RestorePhase::Restoring && status.rival_volume_uids.is_empty();
        ensure!(has_source || found.is_standby(), "volume {name} was activated at backup {}", status.restored_backup);
        Ok(if has_source && is_settled { Step::Done(()) } else { running(&status) })
    })
    .await?;
    print(cx, name).await
}

async fn print(cx: &Context, name: &str) -> Result<()> {
    let found = existing::<Volume>(&cx.client, name).await?;
    cx.print(&["volume", "restore", "backup", "point in time"], &[found], |volume| {
        let request = volume.spec.restore.as_ref();
        let Some(status) = status(volume).filter(|status| request.is_none_or(|request| request.id == status.id)) else {
            return vec![name.to_owned(), if request.is_some() { "requested" } else { "none" }.to_owned()];
        };
        match status.phase {
            RestorePhase::Failed if request.is_none() && !status.id.is_empty() => {
                vec![name.to_owned(), "cancelled".to_owned()]
            }
            phase => {
                let at = time(status.restored_at.as_ref());
                vec![name.to_owned(), phase.as_str().to_owned(), status.restored_backup.clone(), at]
            }
        }
    })
}

/// Returns the state to show for a volume that hosts cannot use because of a restore.
pub fn state(volume: &Volume) -> Option<String> {
    if !volume.is_restoring() || volume.is_being_erased() {
        return None;
    }
    let status = status(volume).cloned().unwrap_or_default();
    let is_standby = volume.spec.standby == Some(Standby::Follow) && !status.restored_backup.is_empty();
    Some(match status.phase {
        RestorePhase::Failed => "restore failed".to_owned(),
        _ if !status.rival_volume_uids.is_empty() => "standby (stopped)".to_owned(),
        RestorePhase::Standby => "standby".to_owned(),
        _ if is_standby && !status.initialized => format!("standby ({} %)", status.progress),
        _ if volume.spec.import_from.is_some() && volume.spec.restore.is_none() => "importing".to_owned(),
        _ => format!("restoring ({} %)", status.progress),
    })
}

/// Returns the time of the data in the volume's newest backup, and whether a later backup has failed.
pub fn last_backup(volume: &Volume) -> String {
    let Some(last) = volume.status.as_ref().and_then(|status| status.last_backup.as_ref()) else {
        return String::new();
    };
    let failing = if last.error.is_empty() { "" } else { " (failing)" };
    format!("{}{failing}", time(last.at.as_ref())).trim_start().to_owned()
}

/// Returns the lines of `addax volume show` that describe restores and backups.
pub async fn describe(client: &Client, volume: &Volume) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(BackupReference { backup_target, volume: of, .. }) = &volume.spec.from_backup {
        let is_standby = volume.spec.standby.is_some() && !status(volume).is_some_and(|status| status.initialized);
        let relation = if is_standby { "standby volume that follows the backups" } else { "created from a backup" };
        lines.push(format!("{relation} of volume {of} in target {backup_target}"));
    }
    lines.extend(loading::describe(volume));
    if let Some(source) = volume.spec.standby_source.as_ref().filter(|_| volume.is_standby()) {
        lines.push(format!("followed volume UID: {}", source.volume_uid));
        if !source.ignored_volume_uids.is_empty() {
            lines.push(format!("ignored volume UIDs: {}", source.ignored_volume_uids.join(", ")));
        }
    }
    if let Some(status) = status(volume) {
        if !status.restored_backup.is_empty() {
            let at = time(status.restored_at.as_ref());
            lines.push(format!("last restored backup: {}, with the data of {at}", status.restored_backup));
        }
        if status.phase == RestorePhase::Restoring && !status.backup.is_empty() {
            let downloaded = output::bytes(status.downloaded_bytes);
            lines.push(format!("restoring backup {}: {} %, {downloaded} downloaded", status.backup, status.progress));
        }
        if !status.error.is_empty() {
            let outcome = if status.phase == RestorePhase::Failed { "failed" } else { "is delayed" };
            lines.push(format!("the restore {outcome}: {}", status.error));
        }
    }
    if let Some(last) = volume.status.as_ref().and_then(|status| status.last_backup.as_ref()) {
        if !last.name.is_empty() {
            let name = names::shown::<Backup>(client, &last.name).await;
            lines.push(format!("last backup: {name}, with the data of {}", time(last.at.as_ref())));
        }
        if !last.error.is_empty() {
            lines.push(format!("warning: the latest backup attempt failed: {}", last.error));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use addax_api::{BackupSpec, BackupStatus, BackupTargetSpec};

    fn source(state: BackupState, backing_image: &str) -> Result<Source> {
        let mut backup = Backup::new("b1", BackupSpec::new("data", "default"));
        let backing_image = backing_image.to_owned();
        backup.status = Some(BackupStatus { state, backing_image, volume_size: MIB + 512, ..BackupStatus::default() });
        Source::of(&backup)
    }

    #[test]
    fn a_url_of_a_shared_store_selects_a_backup_unless_it_may_be_forged() {
        let target = |name: &str, secret: &str| {
            let spec = BackupTargetSpec { encryption_secret: secret.to_owned(), ..BackupTargetSpec::new("vfs:///s") };
            BackupTarget::new(name, spec)
        };
        let targets = [target("a", ""), target("b", ""), target("sealed", "key")];
        let backup = |&(target, stored_name, id): &(&str, &str, &str)| {
            let spec = BackupSpec::new("data", target);
            let spec = BackupSpec { stored_name: stored_name.to_owned(), stored_id: id.to_owned(), ..spec };
            let status = BackupStatus { state: BackupState::Completed, ..BackupStatus::default() };
            Backup { status: Some(status), ..Backup::new("b1", spec) }
        };
        for (count, backups, expected) in [
            (2, &[("a", "b1", "1"), ("b", "b1", "1")][..], Some("a")),
            (2, &[("a", "b1", "1"), ("b", "b1", "2")], None),
            (3, &[("sealed", "b1", "1")], Some("sealed")),
            (3, &[("a", "b1", "1"), ("b", "", "1")], Some("b")),
            (3, &[("a", "b1", "2"), ("sealed", "", "1")], None),
            (3, &[("a", "b1", "2")], None),
        ] {
            let found = select_in_store(backups.iter().map(backup).collect(), &targets[..count], "data", "b1");
            assert_eq!(found.ok().map(|found| found.unwrap().spec.backup_target).as_deref(), expected, "{backups:?}");
        }
    }

    #[test]
    fn the_size_of_the_backup_is_rounded_up_and_is_the_minimum() {
        let source = source(BackupState::Completed, "").unwrap();
        assert_eq!(source.size(None).unwrap(), 2 * MIB);
        assert_eq!(source.size(Some(8 * MIB)).unwrap(), 8 * MIB);
        assert!(source.size(Some(MIB)).is_err());
    }

    #[test]
    fn incomplete_backups_are_rejected_and_backing_images_get_valid_names() {
        assert!(source(BackupState::InProgress, "").is_err());
        assert!(source(BackupState::Unavailable, "").is_err());
        assert_eq!(source(BackupState::Completed, "ubuntu-24.04").unwrap().backing_image, "ubuntu-24-04");
    }
}
