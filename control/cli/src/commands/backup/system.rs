//! `addax system-backup create|ls|rm|restore`: updates SystemBackup and SystemRestore objects and waits for the result.

use std::collections::BTreeMap;
use std::time::Duration;

use addax_api::backup::BackupState;
use addax_api::backup_target::DEFAULT;
use addax_api::system_backup::{CONDITION_READY, REASON_VOLUMES_NOT_BACKED_UP};
use addax_api::system_restore::{self, SystemRestoreState};
use addax_api::{
    Backup, BackupBackingImage, Replica, SystemBackup, SystemBackupSpec, SystemRestore, SystemRestoreSpec, Volume, name,
};
use anyhow::{Context as _, Result, bail, ensure};
use clap::Subcommand;
use clap::builder::PossibleValuesParser;
use kube::api::PostParams;
use kube::{Client, ResourceExt};

use super::{confirm_deletion, delete_stored, generate_name};
use crate::commands::targets;
use crate::commands::wait::{Step, WaitArgs, follow, problem};
use crate::commands::{api, api_error, list, reason_and_message};
use crate::context::Context;
use crate::output::{self, Format, time};

#[derive(Debug, Subcommand)]
pub enum SystemBackupCommand {
    /// Back up all volumes, and then the settings, recurring jobs, PersistentVolumes and PersistentVolumeClaims.
    ///
    /// Secrets are not included.
    #[command(
        after_help = "Example: addax system-backup create before-upgrade\n\nExits with 1 if a volume could not be \
        backed up."
    )]
    Create {
        /// Name of the system backup: 2 to 63 lower-case letters, digits and '-'. Defaults to a generated name.
        name: Option<String>,
        /// Name of the backup target.
        #[arg(long, default_value = DEFAULT)]
        target: String,
        /// Volumes to back up first: all of them, those that have no backup in the target, or none.
        #[arg(long, value_name = "POLICY", default_value = "always")]
        #[arg(value_parser = PossibleValuesParser::new(["always", "if-not-present", "disabled"]))]
        volume_backups: String,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// List system backups, oldest first.
    #[command(after_help = "Example: addax system-backup ls")]
    Ls,
    /// Delete system backups from their target. The backups of their volumes are kept.
    #[command(after_help = "Example: addax system-backup rm before-upgrade --yes")]
    Rm {
        /// Names of the system backups.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Create the objects of a system backup and restore its volumes.
    ///
    /// Existing volumes, PersistentVolumes and PersistentVolumeClaims are never replaced. Backup targets and recurring
    /// jobs are created suspended, until you resume them with `addax backup-target resume` and `addax recurring-job
    /// resume`.
    #[command(
        after_help = "Example: addax system-backup restore before-upgrade\n\nExits with 1 if an object or a volume \
        could not be restored."
    )]
    Restore {
        /// Name of the system backup.
        name: String,
        /// Return as soon as the volumes can be attached, and copy their backups in while hosts use them.
        #[arg(long)]
        instant: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
}

pub async fn run(cx: &Context, command: SystemBackupCommand) -> Result<()> {
    let client = &cx.client;
    match command {
        SystemBackupCommand::Create { name, target, volume_backups, wait } => {
            let name = name.unwrap_or_else(|| generate_name("system"));
            name::validate_label("system backup name", &name, name::MAX_LABEL)?;
            targets::require_writable(client, &target).await?;
            let volume_backups = serde_json::from_value(volume_backups.into())?;
            let spec = SystemBackupSpec { backup_target: target, volume_backups, ..SystemBackupSpec::default() };
            let object = SystemBackup::new(&name, spec);
            let mut made = api(client).create(&PostParams::default(), &object).await.map_err(api_error)?;
            if let Some(limit) = wait.limit() {
                made = wait_created(cx, &name, limit).await?;
            }
            cx.print(&HEADER, std::slice::from_ref(&made), row)?;
            let (reason, gaps) = reason_and_message(&made.status.unwrap_or_default().conditions, CONDITION_READY);
            ensure!(
                reason != REASON_VOLUMES_NOT_BACKED_UP,
                "system backup {name} is incomplete: {}",
                output::printable(&gaps)
            );
            Ok(())
        }
        SystemBackupCommand::Ls => {
            let mut backups = list::<SystemBackup>(client).await?;
            backups.sort_by_cached_key(|backup| {
                let created = backup.status.as_ref().and_then(|status| status.created_at.clone());
                (created.is_none(), created)
            });
            cx.print(&HEADER, &backups, row)
        }
        SystemBackupCommand::Rm { names, yes, wait } => {
            let mut backups = Vec::new();
            for name in &names {
                let backup = require(client, name).await?;
                targets::require_writable(client, &backup.spec.backup_target).await?;
                backups.push(backup);
            }
            confirm_deletion("system backup", &names, yes)?;
            let conditions = |backup: SystemBackup| backup.status.unwrap_or_default().conditions;
            delete_stored(cx, &backups, wait.limit(), conditions).await
        }
        SystemBackupCommand::Restore { name, instant, wait } => restore(cx, &name, instant, wait.limit()).await,
    }
}

async fn require(client: &Client, name: &str) -> Result<SystemBackup> {
    let found = api::<SystemBackup>(client).get_opt(name).await.map_err(api_error)?;
    found.with_context(|| format!("system backup {name:?} does not exist; `addax system-backup ls` lists them"))
}

/// Counters of progress, by object and phase. Their sum can fall while the operation advances.
type Counters = BTreeMap<String, i64>;

/// Raises the counters in `best` to those in `latest`. Returns whether any has risen.
fn raise(best: &mut Counters, mut latest: Counters) -> bool {
    latest.retain(|key, count| *count > best.get(key).copied().unwrap_or(0));
    let has_risen = !latest.is_empty();
    best.extend(latest);
    has_risen
}

async fn backup_counters(client: &Client) -> Result<Counters> {
    let backups = list::<Backup>(client).await?.into_iter().filter_map(|backup| {
        let status = backup.status.as_ref()?;
        Some((format!("backup/{}", backup.name_any()), status.uploaded_bytes.saturating_add(status.progress.into())))
    });
    let mut counters: Counters = backups.collect();
    for image in list::<BackupBackingImage>(client).await? {
        let progress = image.status.as_ref().map_or(0, |status| status.progress);
        counters.insert(format!("image/{}", image.name_any()), progress.into());
    }
    Ok(counters)
}

async fn restore_counters(client: &Client) -> Result<Counters> {
    let mut counters: Counters = list::<Volume>(client).await?.iter().filter_map(restore_counter).collect();
    for copy in list::<Replica>(client).await?.iter().filter(|replica| replica.spec.image_copy.is_some()) {
        let copying = copy.status.as_ref().and_then(|status| status.copying.as_ref());
        let percent = if copy.holds_image() { 100 } else { copying.map_or(0, |copying| copying.percent) };
        counters.insert(format!("copy/{}", copy.name_any()), percent.into());
    }
    Ok(counters)
}

/// A volume reports the import of its backing image first, and starts again from zero when it names its backup.
fn restore_counter(volume: &Volume) -> Option<(String, i64)> {
    let status = volume.status.as_ref()?.restore.as_ref()?;
    let has_begun = !status.backup.is_empty();
    let count = status.downloaded_bytes.saturating_add(i64::from(status.progress) + i64::from(has_begun));
    Some((format!("volume/{}/{has_begun}", volume.name_any()), count))
}

/// Repeats a wait that timed out, for as long as a counter rises. The status of a system backup or system restore
/// does not change while one large volume or image is transferred.
async fn while_transferring<T>(
    transferred: impl AsyncFn() -> Result<Counters>,
    wait: impl AsyncFn() -> Result<T>,
) -> Result<T> {
    let mut best = transferred().await?;
    loop {
        let error = match wait().await {
            Ok(result) => return Ok(result),
            Err(error) => error,
        };
        if !transferred().await.is_ok_and(|latest| raise(&mut best, latest)) {
            return Err(error);
        }
    }
}

async fn wait_created(cx: &Context, name: &str, limit: Duration) -> Result<SystemBackup> {
    let transferred = async || backup_counters(&cx.client).await;
    let wait = async || {
        follow::<SystemBackup, _>(cx, name, &format!("{name}: backing up"), limit, |found| {
            let found = found.with_context(|| format!("system backup {name} was deleted before it was complete"))?;
            let status = found.status.clone().unwrap_or_default();
            let note = problem(&status.conditions, CONDITION_READY);
            match status.state {
                BackupState::Completed => Ok(Step::Done(found)),
                BackupState::Failed | BackupState::Unavailable => bail!("system backup {name} failed: {note}"),
                BackupState::Pending | BackupState::InProgress => Ok(Step::waiting(note)),
            }
        })
        .await
    };
    while_transferring(transferred, wait).await
}

async fn restore(cx: &Context, backup: &str, instant_restore: bool, limit: Option<Duration>) -> Result<()> {
    let found = require(&cx.client, backup).await?;
    targets::warn_of_hidden_backups(&targets::require(&cx.client, &found.spec.backup_target).await?);
    let stored = found.status.unwrap_or_default();
    ensure!(
        stored.state == BackupState::Completed,
        "system backup {backup} cannot be restored, because its state is {}: {}",
        stored.state.as_str(),
        problem(&stored.conditions, CONDITION_READY)
    );
    let restores = api::<SystemRestore>(&cx.client);
    let name = generate_name("restore");
    let object = SystemRestore::new(&name, SystemRestoreSpec { system_backup: backup.to_owned(), instant_restore });
    let mut restore = restores.create(&PostParams::default(), &object).await.map_err(api_error)?;
    if let Some(limit) = limit {
        let transferred = async || restore_counters(&cx.client).await;
        let wait = async || {
            follow::<SystemRestore, _>(cx, &name, &format!("{backup}: restoring"), limit, |found| {
                let found = found.with_context(|| format!("system restore {name} was deleted"))?;
                let status = found.status.clone().unwrap_or_default();
                if matches!(status.state, SystemRestoreState::Completed | SystemRestoreState::Failed)
                    || is_blocked(&status)
                {
                    return Ok(Step::Done(found));
                }
                Ok(Step::Running {
                    percent: status.restored_volumes.saturating_mul(100) / status.volumes.max(1),
                    count: status.restored_volumes.into(),
                    note: problem(&status.conditions, system_restore::CONDITION_READY),
                })
            })
            .await
        };
        restore = while_transferring(transferred, wait).await?;
    }
    let status = restore.status.clone().unwrap_or_default();
    cx.print(&["name", "system backup", "state", "restored volumes"], &[restore], |_| {
        let volumes = format!("{}/{}", status.restored_volumes, status.volumes);
        vec![name.clone(), backup.to_owned(), status.state.as_str().to_owned(), volumes]
    })?;
    for skipped in status.skipped.iter().filter(|_| cx.format == Format::Table) {
        println!("skipped: {}", output::printable(skipped));
    }
    for item in &status.review {
        match cx.format {
            Format::Table => println!("review: {}", output::printable(item)),
            _ => eprintln!("review: {}", output::printable(item)),
        }
    }
    let why = problem(&status.conditions, system_restore::CONDITION_READY);
    ensure!(!is_blocked(&status), "system backup {backup} is not restored yet, and is {why}");
    ensure!(status.state != SystemRestoreState::Failed, "system backup {backup} was not restored completely: {why}");
    Ok(())
}

/// Whether the restore continues only after an administrator has resumed a backup target.
fn is_blocked(status: &system_restore::SystemRestoreStatus) -> bool {
    reason_and_message(&status.conditions, system_restore::CONDITION_READY).0 == system_restore::REASON_TARGET_SUSPENDED
}

const HEADER: [&str; 7] = ["name", "target", "state", "created", "volumes", "version", "message"];

fn row(backup: &SystemBackup) -> Vec<String> {
    let status = backup.status.clone().unwrap_or_default();
    vec![
        backup.name_any(),
        backup.spec.backup_target.clone(),
        status.state.as_str().to_owned(),
        time(status.created_at.as_ref()),
        status.volumes.to_string(),
        status.version,
        problem(&status.conditions, CONDITION_READY),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_advances_from_its_image_to_its_backup_but_not_by_repeating_an_attempt() {
        let mut volume = Volume::new("data", addax_api::VolumeSpec::with_size(1 << 20));
        let mut best = Counters::new();
        let risen = [("", 0), ("", 99), ("b", 0), ("b", 5), ("b", 0), ("b", 5)].map(|(backup, progress)| {
            let status = volume.status.get_or_insert_default().restore.get_or_insert_default();
            status.backup = backup.to_owned();
            status.progress = progress;
            raise(&mut best, restore_counter(&volume).into_iter().collect())
        });
        assert_eq!(risen, [false, true, true, true, false, false]);
    }
}
