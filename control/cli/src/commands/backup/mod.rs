//! `addax backup`, and the other commands that create and use backups.
//!
//! Commands that name a BackupTarget work only through API objects. Commands that are given the URL of a target read
//! the store directly and need no cluster.

mod claim;
mod image;
mod key;
mod location;
mod object_lock;
mod offline;
pub mod system;
pub mod target;
mod verify;

use std::time::Duration;

use addax_api::backup::{BackupState, CONDITION_READY, patch_to_delete_data};
use addax_api::backup_target::{DEFAULT, LABEL_TARGET};
use addax_api::claim::{ClaimName, Claims};
use addax_api::scoped_name::{Names, Scoped, spec_name};
use addax_api::{Backup, BackupSpec, Condition, Snapshot, Volume, name};
use addax_client::backups::{claims, named};
use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand};
use kube::ResourceExt;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};

use super::wait::{self, Step, WaitArgs, follow, problem};
use super::{Object, api, api_error, existing, ignore_not_found, list, names, prompt, targets};
use crate::claims::{NamespaceFilter, cell};
use crate::context::{Context, GlobalOptions};
use crate::output::{self, Format, time};

#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Back up an attached or detached volume, and wait until the backup is complete.
    ///
    /// Only the blocks that changed since the previous backup are read and uploaded, if that is possible.
    #[command(
        after_help = "Example: addax backup create data --name before-upgrade\n\nExits with 1 if the backup failed \
        or made no progress until the timeout."
    )]
    Create(CreateArgs),
    /// Restore a backup as a new PersistentVolumeClaim, and wait until the claim has its volume.
    ///
    /// The claim gets the name, the size, the StorageClass and the modes of the original, as far as the backup records
    /// them. The original claim and its volume do not have to exist. To restore a volume without a claim, use
    /// `addax volume create --from-backup`.
    #[command(after_help = "Example: addax backup restore shop/data/latest\n         \
        addax backup restore shop/data/before-upgrade --claim staging/data --size 20GiB")]
    Restore(claim::RestoreArgs),
    /// List backups, oldest first for each volume.
    #[command(
        after_help = "Example: addax backup ls --volume data\n         addax backup ls --target s3://backups@us-east-1/"
    )]
    Ls(Filter),
    /// Show one backup.
    #[command(after_help = "Example: addax backup show before-upgrade")]
    Show {
        /// Name of the backup, or VOLUME/NAME or NAMESPACE/CLAIM/NAME if several volumes have a backup of that name.
        name: String,
    },
    /// Delete backups from their target. Blocks that other backups need are kept.
    #[command(after_help = "Example: addax backup rm before-upgrade --yes")]
    Rm {
        /// Names of the backups. Use VOLUME/NAME or NAMESPACE/CLAIM/NAME if several volumes have a backup of that name.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Download the stored blocks of backups and backing images, and check them against their checksums.
    ///
    /// In a cluster, missing and corrupt blocks are repaired if the volume or image still has their data. With the URL of a
    /// target, nothing is repaired.
    #[command(after_help = "Example: addax backup verify --volume data\n         addax backup verify --target \
        vfs:///mnt/backups\n\nExits with 0 if all selected backups can be restored, and with 1 otherwise.")]
    Verify {
        /// Name of a backup. Defaults to all backups that match the options.
        name: Option<String>,
        #[command(flatten)]
        filter: Filter,
        /// Maximum time to wait without progress, in seconds.
        #[arg(long, default_value_t = wait::STALL_SECONDS, value_parser = clap::value_parser!(u64).range(1..=604800))]
        timeout: u64,
    },
    /// Write a backup to a sparse raw image file, without a cluster.
    #[command(
        after_help = "Example: addax backup export --target s3://backups@us-east-1/ --volume data --backup nightly-1 \
        --to data.img\n\nExits with 1 if a block is missing or corrupt, and prints its offset in bytes."
    )]
    Export(offline::ExportArgs),
    /// Serve a backup read-only over NBD until interrupted, without a cluster.
    ///
    /// Only the blocks that a client reads are downloaded, so single files can be recovered without a restore.
    #[command(
        after_help = "Example: addax backup serve --target vfs:///mnt/backups --volume data --backup nightly-1 &\n         \
        nbd-client 127.0.0.1 /dev/nbd0 -N '' && mount -o ro,noload /dev/nbd0 /mnt"
    )]
    Serve(offline::ServeArgs),
    /// Write a new random key for an encrypted backup target to a file, without a cluster.
    #[command(
        after_help = "Example: addax backup generate-key backup.key\n         addax backup-target create default \
        s3://backups@us-east-1/ --credentials-from-env --key-file backup.key"
    )]
    GenerateKey {
        /// Path of the file, which must not exist.
        file: std::path::PathBuf,
    },
    /// Manage the backups of backing images. The first backup of a volume stores its image automatically.
    #[command(subcommand, after_help = "Example: addax backup image ls")]
    Image(image::ImageCommand),
}

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Name of the volume.
    volume: String,
    /// Name of the backup, unique within the volume: 2 to 63 lower-case letters, digits and '-'. Defaults to a generated
    /// name.
    #[arg(long)]
    name: Option<String>,
    /// Name of the backup target.
    #[arg(long, default_value = DEFAULT)]
    target: String,
    /// Existing snapshot of the volume to back up. By default, a new snapshot is taken.
    #[arg(long)]
    snapshot: Option<String>,
    /// Read and upload every block again.
    #[arg(long)]
    full: bool,
    /// Store zeroes for blocks that no replica can read, instead of failing.
    #[arg(long)]
    zero_lost_blocks: bool,
    /// Label to store with the backup. May be repeated.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    labels: Vec<(String, String)>,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Selects backups by volume, claim and target.
#[derive(Debug, Default, Args)]
pub struct Filter {
    /// Select only the backups of this volume, or of this claim as NAMESPACE/NAME. Neither has to exist any more.
    #[arg(long, visible_alias = "claim")]
    volume: Option<String>,
    #[command(flatten)]
    within: NamespaceFilter,
    /// Select only the backups in this target. With a URL, the command needs no cluster, and reads the credentials from
    /// the AWS_* or AZBLOB_* environment variables, and the key of an encrypted target from ADDAX_ENCRYPTION_KEY.
    #[arg(long, value_name = "NAME_OR_URL")]
    target: Option<String>,
    /// Read the S3 bucket at the URL of --target as it was at this time, such as 2026-03-01T12:00:00Z.
    #[arg(long, value_name = "TIME", value_parser = object_lock::parse_time)]
    as_of: Option<jiff::Timestamp>,
}

impl Filter {
    fn has_target(&self, target: &str) -> bool {
        self.target.as_ref().is_none_or(|own| own == target)
    }

    /// Returns the claim in `--volume`, if it has one.
    fn claim(&self) -> Option<ClaimName> {
        ClaimName::parse(self.volume.as_ref()?)
    }

    /// Whether the selection depends on the claims of the backups.
    fn needs_claims(&self) -> bool {
        self.claim().is_some() || self.within.namespace.is_some()
    }

    fn matches(&self, backup: &Backup, claims: &Claims) -> bool {
        self.has_target(&backup.spec.backup_target)
            && self.volume.as_ref().is_none_or(|owner| claims.owns(owner, backup))
            && self.within.matches(claims.of_backup(backup))
    }
}

fn parse_label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').filter(|(key, _)| !key.is_empty()).ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Runs a command. It connects to the cluster only if it needs one.
pub async fn run(options: &GlobalOptions, command: BackupCommand) -> Result<()> {
    match command {
        BackupCommand::Create(args) => {
            let cx = options.connect().await?;
            let backup = create(&cx, args).await?;
            let shown = names::shown::<Backup>(&cx.client, backup.object_name()).await;
            let claims = claims(&cx.client).await?;
            cx.print(&HEADER, &[backup], |backup| row(backup, &shown, &claims))
        }
        BackupCommand::Restore(args) => claim::run(&options.connect().await?, args).await,
        BackupCommand::Image(command) => image::run(&options.connect().await?, command).await,
        BackupCommand::GenerateKey { file } => key::generate(&file, options.output),
        BackupCommand::Export(args) => offline::export(options, args).await,
        BackupCommand::Serve(args) => offline::serve(args, options.output).await,
        BackupCommand::Ls(ref filter @ Filter { target: Some(ref url), .. }) if targets::is_url(url) => {
            offline::list(url, filter, options.output).await
        }
        BackupCommand::Verify { ref name, filter: ref filter @ Filter { target: Some(ref url), .. }, .. }
            if targets::is_url(url) =>
        {
            offline::verify(options, url, filter, name.clone()).await
        }
        BackupCommand::Ls(filter) | BackupCommand::Verify { filter, .. } if filter.as_of.is_some() => {
            bail!(
                "--as-of needs the URL of a target in --target; in a cluster, use `addax backup-target create --as-of`"
            )
        }
        BackupCommand::Ls(filter) => {
            let cx = options.connect().await?;
            if let Some(name) = &filter.target {
                targets::require(&cx.client, name).await?;
            }
            let all = list::<Backup>(&cx.client).await?;
            let names = Names::new(&all);
            let claims = claims(&cx.client).await?;
            let mut backups: Vec<Backup> =
                all.iter().filter(|backup| filter.matches(backup, &claims)).cloned().collect();
            sort(&mut backups);
            cx.print(&HEADER, &backups, |backup| row(backup, names.shown(backup.object_name()), &claims))?;
            if cx.format == Format::Table {
                target::note_kept_backups(&cx, &backups).await;
            }
            Ok(())
        }
        BackupCommand::Show { name } => {
            let client = options.client().await?;
            let all = list::<Backup>(&client).await?;
            let claims = claims(&client).await?;
            let mut backup = named(&all, &claims, &name, None)?.clone();
            let shown = Names::new(&all).shown(backup.object_name()).to_owned();
            if let Some(status) = backup.status.as_mut().filter(|_| options.output == Format::Table) {
                status.snapshot = names::shown::<Snapshot>(&client, &status.snapshot).await;
            }
            show(backup, &shown, &claims, options.output)
        }
        BackupCommand::Rm { names, yes, wait } => {
            let cx = options.connect().await?;
            let all = list::<Backup>(&cx.client).await?;
            let known = Names::new(&all);
            let claims = claims(&cx.client).await?;
            let mut backups = Vec::new();
            for name in &names {
                let backup = named(&all, &claims, name, None)?;
                targets::require_writable(&cx.client, &backup.spec.backup_target).await?;
                if !yes {
                    let line = format!("{} in target {}", known.full_name(backup), backup.spec.backup_target);
                    eprintln!("{}", output::printable(&line));
                }
                backups.push(backup.clone());
            }
            confirm_deletion("backup", &names, yes)?;
            let conditions = |backup: Backup| backup.status.unwrap_or_default().conditions;
            delete_stored(&cx, &backups, wait.limit(), conditions).await
        }
        BackupCommand::Verify { name, filter, timeout } => {
            verify::run(&options.connect().await?, name, filter, Duration::from_secs(timeout)).await
        }
    }
}

/// Sorts backups by volume name, then by the earliest time of each volume that had the name, and then by ancestry.
fn sort(backups: &mut [Backup]) {
    let history = |backup: &Backup| (backup.spec.volume.clone(), backup.volume_uid().to_owned());
    let mut began = std::collections::BTreeMap::new();
    for entry in backups.iter().filter_map(Backup::history_entry).filter(|entry| entry.taken > 0) {
        let first = began.entry(history(entry.backup)).or_insert(entry.taken);
        *first = entry.taken.min(*first);
    }
    backups.sort_by_cached_key(|backup| {
        let began = began.get(&history(backup)).copied().unwrap_or(i64::MAX);
        let sequence = backup.history_entry().map(|entry| entry.identity.sequence);
        (backup.spec.volume.clone(), began, backup.volume_uid().to_owned(), sequence, backup.creation_timestamp())
    });
}

async fn create(cx: &Context, args: CreateArgs) -> Result<Backup> {
    let CreateArgs { volume, name, target, snapshot, full, zero_lost_blocks, labels, wait } = args;
    let name = name.unwrap_or_else(|| generate_name("backup"));
    name::validate_label("backup name", &name, name::MAX_LABEL)?;
    let found = existing::<Volume>(&cx.client, &volume).await?;
    ensure!(!found.is_being_erased(), "volume {volume} is being removed");
    addax_client::volume::require_usable(&found, "back up")?;
    targets::require_writable(&cx.client, &target).await?;
    let snapshot = match snapshot {
        Some(text) => names::object_name::<Snapshot>(&cx.client, &text, Some(&volume)).await.context("--snapshot")?,
        None => String::new(),
    };
    let spec = BackupSpec {
        snapshot,
        full,
        zero_lost_blocks,
        labels: labels.into_iter().collect(),
        ..BackupSpec::new(&volume, &target)
    };
    let build = |object: &str| {
        let mut backup = Backup::new(object, BackupSpec { name: spec_name(object, &name), ..spec.clone() });
        // The CSI driver searches by this label for a backup whose object has another name.
        backup.labels_mut().insert(LABEL_TARGET.to_owned(), target.clone());
        backup
    };
    // What another cluster has stored in another target, or has since deleted, does not take a name from this one.
    let holds_name = |other: &Backup| {
        other.spec.stored_name.is_empty()
            || (other.spec.backup_target == target && other.state() != BackupState::Unavailable)
    };
    let created = names::create(&cx.client, (&volume, &name), holds_name, build).await?;
    let Some(limit) = wait.limit() else { return Ok(created) };
    follow::<Backup, _>(cx, created.object_name(), &format!("{name}: backing up {volume}"), limit, |found| {
        let found = found.with_context(|| format!("backup {name} was deleted before it was complete"))?;
        let status = found.status.clone().unwrap_or_default();
        let note = problem(&status.conditions, CONDITION_READY);
        match status.state {
            BackupState::Completed => Ok(Step::Done(found)),
            BackupState::Failed | BackupState::Unavailable => bail!("backup {name} of volume {volume} failed: {note}"),
            BackupState::Pending | BackupState::InProgress => {
                Ok(Step::Running { percent: status.progress, count: status.uploaded_bytes, note })
            }
        }
    })
    .await
}

/// Asks the user to confirm that the stored data of these objects is deleted.
fn confirm_deletion(kind: &str, names: &[String], yes: bool) -> Result<()> {
    let (question, answer) = match names {
        [name] => (format!("Delete {kind} {name} from its target? Type its name: "), name.clone()),
        _ => {
            let count = names.len();
            (format!("Delete {count} {kind}s from their targets? Type their number: "), count.to_string())
        }
    };
    ensure!(yes || prompt(&question)? == answer, "{}: not deleted", names.join(", "));
    Ok(())
}

/// Deletes these Backup or SystemBackup objects together with their stored data, and never later objects of the same
/// names. It waits unless `limit` is `None`.
async fn delete_stored<K: Object>(
    cx: &Context,
    confirmed: &[K],
    limit: Option<Duration>,
    conditions: fn(K) -> Vec<Condition>,
) -> Result<()> {
    let objects = api::<K>(&cx.client);
    let mut deleted = Vec::new();
    for old in confirmed {
        let name = old.meta().name.as_deref().unwrap_or_default();
        let Some(object) = objects.get_opt(name).await.map_err(api_error)? else { continue };
        ensure!(object.uid() == old.uid(), "{name} was replaced in the meantime, and was not deleted");
        let mut patch = patch_to_delete_data(&object);
        patch["metadata"]["uid"] = old.uid().into();
        let patched = ignore_not_found(objects.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await)?;
        let preconditions = Some(Preconditions { uid: old.uid(), resource_version: None });
        ignore_not_found(objects.delete(name, &DeleteParams { preconditions, ..DeleteParams::default() }).await)?;
        deleted.extend(patched.map(|object| (name, object.uid())));
    }
    let Some(limit) = limit else { return Ok(()) };
    for (name, uid) in deleted {
        follow::<K, _>(cx, name, &format!("{name}: deleting"), limit, |found| match found {
            None => Ok(Step::Done(())),
            Some(found) if found.uid() != uid => bail!("{name} is still in its target; run the command again"),
            Some(found) => Ok(Step::waiting(problem(&conditions(found), CONDITION_READY))),
        })
        .await?;
    }
    Ok(())
}

/// Generates a name with 64 random bits, because several clusters may write to one store.
fn generate_name(prefix: &str) -> String {
    let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
    format!("{prefix}-{:016x}", high ^ low)
}

const HEADER: [&str; 9] = ["name", "volume", "claim", "target", "state", "taken", "volume size", "data", "uploaded"];

fn row(backup: &Backup, name: &str, claims: &Claims) -> Vec<String> {
    let status = backup.status.clone().unwrap_or_default();
    let state = match status.state {
        _ if backup.metadata.deletion_timestamp.is_some() => "deleting".to_owned(),
        _ if backup.is_corrupt() => "corrupt".to_owned(),
        BackupState::InProgress => format!("inProgress ({} %)", status.progress),
        state => state.as_str().to_owned(),
    };
    vec![
        name.to_owned(),
        backup.spec.volume.clone(),
        cell(claims.of_backup(backup)),
        backup.spec.backup_target.clone(),
        state,
        time(status.snapshot_created_at.as_ref()),
        output::bytes(status.volume_size),
        output::bytes(status.size),
        output::bytes(status.uploaded_bytes),
    ]
}

fn show(backup: Backup, name: &str, claims: &Claims, format: Format) -> Result<()> {
    output::print(format, &HEADER, std::slice::from_ref(&backup), |backup| row(backup, name, claims))?;
    if format != Format::Table {
        return Ok(());
    }
    let reference = backup.reference();
    let object = Some(backup.name_any()).filter(|object| object != name).unwrap_or_default();
    let status = backup.status.unwrap_or_default();
    let labels: Vec<String> = status.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let mode = match (status.state, status.incremental) {
        (BackupState::Completed, true) => "incremental",
        (BackupState::Completed, false) => "full",
        _ => "",
    };
    println!();
    for (field, value) in [
        ("object:", object),
        ("url:", status.url),
        ("id:", reference.id),
        ("volume UID:", reference.volume_uid),
        ("snapshot:", status.snapshot),
        ("mode:", mode.to_owned()),
        ("completed:", time(status.completed_at.as_ref())),
        ("locked until:", object_lock::describe(status.object_lock.as_ref())),
        ("backing image:", status.backing_image),
        ("labels:", labels.join(", ")),
        ("deletion policy:", backup.spec.deletion_policy.as_str().to_owned()),
    ] {
        if !value.is_empty() {
            println!("{field:<17}{}", output::printable(&value));
        }
    }
    output::print_conditions(&status.conditions);
    Ok(())
}
