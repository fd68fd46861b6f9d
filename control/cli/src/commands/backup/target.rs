//! `addax backup-target create|ls|show|set|rotate-key|sync|suspend|resume|take-over|rm`: updates BackupTarget objects and waits
//! for the next listing.
//!
//! *Failures.* A target whose listing fails is kept, so that `set` can correct it. No command here deletes stored data.

use std::collections::BTreeSet;
use std::time::Duration;

use addax_api::backup::{BackupState, LABEL_HANDED_OVER};
use addax_api::backup_target::{CONDITION_AVAILABLE, CONDITION_LIMITED, InitializeRequest, LABEL_TARGET};
use addax_api::recurring_job::LABEL_TAKEN_BY;
use addax_api::redact;
use addax_api::{
    Backup, BackupTarget, BackupTargetSpec, BackupVolume, ObjectMeta, Resource, Time, Volume, condition, name,
};
use anyhow::{Context as _, Result, bail, ensure};
use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand};
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use kube::{Client, ResourceExt};
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::key::{self, KeyOptions, RotateArgs};
use super::location;
use super::object_lock::{self, LockOptions};
use crate::commands::targets::{
    require, require_available, require_writable, sync_request, wait_listed, warn_of_hidden_backups,
};
use crate::commands::wait::WaitArgs;
use crate::commands::{api, api_error, given, list, patch_spec, prompt, wait_until, warn_if_declared};
use crate::context::Context;
use crate::output::{self, Format, time};

/// Time for which the request of `--initialize` is valid.
const INITIALIZE_WITHIN: Duration = Duration::from_secs(3600);
/// Maximum time to wait for the objects of the listed backups.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Subcommand)]
pub enum TargetCommand {
    /// Register a backup target and list the backups that it already holds.
    #[command(
        after_help = "Example: addax backup-target create default s3://backups@us-east-1/ --credentials-from-env\n         \
        addax backup-target create old nfs://192.0.2.9:/exports/longhorn --read-only\n\nExits with 1 if the target cannot \
        be listed. The target stays registered in that case."
    )]
    Create {
        /// Name of the target. Other commands use the target named `default` unless they are given another one.
        name: String,
        /// URL of the target: s3://BUCKET@REGION/PATH, azblob://CONTAINER@core.windows.net/PATH, nfs://HOST:/EXPORT, or
        /// vfs:///DIRECTORY for an existing directory that all agents share.
        url: String,
        #[command(flatten)]
        options: TargetOptions,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// List backup targets.
    #[command(after_help = "Example: addax backup-target ls")]
    Ls,
    /// Show a target and the volumes that have backups in it.
    #[command(after_help = "Example: addax backup-target show default")]
    Show {
        /// Name of the target.
        name: String,
    },
    /// Change a target, and list it again.
    #[command(after_help = "Example: addax backup-target set default --limit 100 --credentials-from-env")]
    Set {
        /// Name of the target.
        name: String,
        /// New URL of the target. Existing backups are not moved.
        #[arg(long)]
        url: Option<String>,
        #[command(flatten)]
        options: TargetOptions,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Replace the key of an encrypted target. No backup is uploaded again.
    ///
    /// The command rewrites the key file in the store, so this machine must be able to reach the target's URL. Both keys
    /// work until it has finished, and an interrupted rotation can be repeated. The data key stays the same, so a
    /// rotation does not exclude anybody who has already read the store with the old key.
    #[command(after_help = "Example: addax backup-target rotate-key default --key-file new.key")]
    RotateKey(RotateArgs),
    /// List the backups in a target now, instead of at the next poll.
    #[command(after_help = "Example: addax backup-target sync default\n\nExits with 1 if the target cannot be listed.")]
    Sync {
        /// Name of the target.
        name: String,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Stop all access to a target and its Secret. Backups and restores that need the target wait.
    #[command(after_help = "Example: addax backup-target suspend offsite")]
    Suspend {
        /// Name of the target.
        name: String,
    },
    /// Resume a suspended target, such as one that a system restore created, and list it.
    ///
    /// Agents then connect to the target's URL with the credentials in its Secret, so check both first.
    #[command(
        after_help = "Example: addax backup-target resume offsite\n\nExits with 1 if the target cannot be listed."
    )]
    Resume {
        /// Name of the target.
        name: String,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Hand the existing backups of other clusters and of deleted volumes over to this cluster's recurring jobs.
    ///
    /// A job then counts and deletes the backups of a job of the same name, once it has backed up a volume that continues
    /// them. Run this command after a cluster was rebuilt, and never in a rehearsal.
    #[command(after_help = "Example: addax backup-target take-over default")]
    TakeOver {
        /// Name of the target.
        name: String,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
    },
    /// Unregister a target. The backups in it are kept, and a Secret from --credentials-from-env is deleted.
    #[command(after_help = "Example: addax backup-target rm old")]
    Rm {
        /// Name of the target.
        name: String,
        /// Unregister the target even if a standby volume or a restore needs it.
        #[arg(long)]
        force: bool,
    },
}

/// Options that can be set at creation and changed later. They serialize to a merge patch of the spec.
#[derive(Debug, Args, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct TargetOptions {
    /// Existing Secret with the credentials, which has the same keys as in Longhorn.
    #[arg(long = "secret", value_name = "NAME")]
    credential_secret: Option<String>,
    /// Store the credentials from the environment in the Secret NAME-credentials. S3 uses AWS_ACCESS_KEY_ID,
    /// AWS_SECRET_ACCESS_KEY and optionally AWS_ENDPOINTS, AWS_CERT, VIRTUAL_HOSTED_STYLE,
    /// AWS_SERVER_SIDE_ENCRYPTION and AWS_SSE_*. Azure uses
    /// AZBLOB_ACCOUNT_NAME, AZBLOB_ACCOUNT_KEY and optionally AZBLOB_ENDPOINT and AZBLOB_CERT. Unless the URL changes, the target keeps the
    /// optional values whose variables are unset. An empty variable removes its value.
    #[arg(long, conflicts_with = "credential_secret")]
    #[serde(skip)]
    credentials_from_env: bool,
    #[command(flatten)]
    #[serde(skip)]
    key: KeyOptions,
    #[command(flatten)]
    #[serde(skip)]
    lock: LockOptions,
    /// Mark the store as initialized, so that a claim with automatic restore starts empty if it has no backup there. Check
    /// the URL first.
    #[arg(long)]
    #[serde(skip)]
    initialize: bool,
    /// Interval between listings of the target, such as 30s. With 0, it is listed only on request. Defaults to 5m.
    #[arg(long = "poll-interval", value_name = "DURATION", value_parser = parse_interval)]
    poll_interval_seconds: Option<i64>,
    /// Only list and restore backups, and never create, repair or delete them.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    read_only: Option<bool>,
    /// Compression method for volumes that have no backup in the target yet. Defaults to lz4.
    #[arg(long, value_name = "METHOD", value_parser = PossibleValuesParser::new(["lz4", "gzip", "none"]))]
    compression: Option<String>,
    /// Bandwidth limit of each backup, restore and verification, in MiB/s. 0 means unlimited.
    #[arg(long = "limit", value_name = "MIB_PER_S", value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    mib_per_second: Option<u32>,
    /// Maximum number of backups that listings import from the store, apart from this cluster's own. Defaults to 5000.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(20..=100_000))]
    import_limit: Option<u32>,
}

fn parse_interval(text: &str) -> Result<i64, String> {
    let seconds = if text == "0" { 0 } else { output::parse_duration(text).map_err(|error| error.to_string())? };
    if seconds <= 7 * 86400 { Ok(seconds) } else { Err("must be at most 7d".to_owned()) }
}

pub async fn run(cx: &Context, command: TargetCommand) -> Result<()> {
    let client = &cx.client;
    let targets = api::<BackupTarget>(client);
    let initializes = matches!(&command, TargetCommand::Set { options, .. } if options.initialize);
    let (changed, wait) = match command {
        TargetCommand::Create { name, url, options, wait } => {
            name::validate_label("backup target name", &name, name::MAX_LABEL)?;
            location::check(&url)?;
            if let Some(found) = targets.get_opt(&name).await.map_err(api_error)? {
                bail!(
                    "backup target {name:?} already exists, with the URL {}; change it with `addax backup-target set`",
                    redact::url(&found.spec.url)
                );
            }
            ensure!(
                !options.initialize || options.read_only != Some(true),
                "--initialize cannot be combined with --read-only"
            );
            let mut spec = given(&BackupTargetSpec::new(&url))?;
            spec.extend(options.apply(client, &name, &url, "").await?);
            let target = BackupTarget::new(&name, serde_json::from_value(spec.into())?);
            let created = targets.create(&PostParams::default(), &target).await.map_err(api_error)?;
            options.set_secret_owner(client, &created).await?;
            (created, wait)
        }
        TargetCommand::Set { name, url, options, wait } => {
            let found = require(client, &name).await?;
            url.as_deref().map(location::check).transpose()?;
            ensure!(
                !options.initialize || !options.read_only.unwrap_or(found.spec.read_only),
                "--initialize: backup target {name} is read-only; initialize the store in the cluster that writes to it"
            );
            let new_url = url.as_ref().unwrap_or(&found.spec.url);
            let previous = if *new_url == found.spec.url { found.spec.credential_secret.as_str() } else { "" };
            let mut fields = options.apply(client, &name, new_url, previous).await?;
            options.set_secret_owner(client, &found).await?;
            fields.extend(url.map(|url| ("url".to_owned(), url.into())));
            if fields.keys().any(|field| field != "initialize") {
                warn_if_declared(&found);
            }
            // New credentials in the same Secret do not change the spec, so the listing must be requested.
            if !fields.is_empty() {
                fields.extend(sync_request());
            }
            (patch_spec(client, &name, fields).await?, wait)
        }
        TargetCommand::Sync { name, wait } => {
            require(client, &name).await?;
            (patch_spec(client, &name, sync_request()).await?, wait)
        }
        TargetCommand::Suspend { name } => {
            require(client, &name).await?;
            for volume in list::<Volume>(client).await? {
                if volume.is_loading()
                    && volume.spec.from_backup.as_ref().is_some_and(|from| from.backup_target == name)
                {
                    eprintln!(
                        "warning: volume {} is loading from this target; until you resume the target, I/O to data that is \
                         not loaded waits, and other clusters can delete the backup",
                        volume.name_any()
                    );
                }
            }
            let fields = Map::from_iter([("suspend".to_owned(), Value::Bool(true))]);
            return print(cx, &[patch_spec(client, &name, fields).await?]).await;
        }
        TargetCommand::Resume { name, wait } => {
            require(client, &name).await?;
            let mut fields = sync_request();
            fields.insert("suspend".to_owned(), Value::Null);
            (patch_spec(client, &name, fields).await?, wait)
        }
        TargetCommand::RotateKey(args) => return print(cx, &[key::rotate(cx, args).await?]).await,
        TargetCommand::TakeOver { name, yes } => return take_over(cx, &name, yes).await,
        TargetCommand::Ls => return print(cx, &list(client).await?).await,
        TargetCommand::Show { name } => return show(cx, &name).await,
        TargetCommand::Rm { name, force } => return remove(client, &name, force).await,
    };
    let Some(limit) = wait.limit() else { return print(cx, &[changed]).await };
    let listed = wait_listed(cx, &changed, limit).await;
    if initializes {
        // While this command owns the field, Helm could not apply the request in its own values.
        let fields = Map::from_iter([("initialize".to_owned(), Value::Null)]);
        patch_spec::<BackupTarget>(client, &changed.name_any(), fields).await?;
    }
    let listed = listed?;
    if require_available(&listed).is_ok() {
        // The table counts the objects that are created from the listing.
        let generation = changed.metadata.generation.unwrap_or(1);
        let name = changed.name_any();
        let imported = wait_until(&targets, &name, limit.min(IMPORT_TIMEOUT), "imported", |found| {
            (found?.status.as_ref()?.imported_generation >= generation).then_some(())
        });
        if imported.await.is_err() {
            eprintln!("note: the backups are still being counted; `addax backup-target ls` shows the progress");
        }
    }
    print(cx, std::slice::from_ref(&listed)).await?;
    if let Some(limited) =
        listed.status.as_ref().and_then(|status| condition::get(&status.conditions, CONDITION_LIMITED))
    {
        eprintln!("warning: {}", output::printable(&limited.message));
    }
    warn_of_hidden_backups(&listed);
    require_available(&listed)
}

impl TargetOptions {
    /// Stores the credentials if that was requested, and returns the fields of the spec to set. New credentials keep the options
    /// in the Secret `previous`, unless that name is empty.
    async fn apply(&self, client: &Client, target: &str, url: &str, previous: &str) -> Result<Map<String, Value>> {
        let secrets = api::<Secret>(client);
        let mut fields = given(self)?;
        fields.extend(self.lock.fields(url)?);
        if self.initialize {
            let not_after = Time(Timestamp::now() + INITIALIZE_WITHIN);
            fields.insert("initialize".to_owned(), json!(InitializeRequest { url: url.to_owned(), not_after }));
        }
        if let Some(name) = self.credential_secret.as_ref().filter(|name| !name.is_empty()) {
            let found = secrets.get_opt(name).await.map_err(api_error)?;
            ensure!(found.is_some(), "--secret {name}: there is no such Secret in {}", addax_api::NAMESPACE);
        }
        fields.extend(self.key.secret(client).await?.map(|name| ("encryptionSecret".to_owned(), name.into())));
        if !self.credentials_from_env {
            return Ok(fields);
        }
        let previous = if previous.is_empty() { None } else { secrets.get_opt(previous).await.map_err(api_error)? };
        let previous = previous.and_then(|secret| secret.data).into_iter().flatten();
        let previous = previous.filter_map(|(key, value)| Some((key, String::from_utf8(value.0).ok()?))).collect();
        let credentials = location::replaced(url, &previous, |key| std::env::var(key).ok())?;
        ensure!(!credentials.is_empty(), "--credentials-from-env: only s3:// and azblob:// targets use credentials");
        let name = secret_name(target);
        let data = Some(credentials.into_iter().map(|(key, value)| (key, ByteString(value.into_bytes()))).collect());
        let stored = match secrets.get_opt(&name).await.map_err(api_error)? {
            Some(mut old) => {
                ensure!(
                    old.labels().contains_key(LABEL_TARGET),
                    "Secret {name} already exists, and this command did not create it; to use it, pass --secret {name}"
                );
                old.metadata.owner_references = None;
                secrets.replace(&name, &PostParams::default(), &Secret { data, ..old }).await
            }
            None => {
                let labels = Some([(LABEL_TARGET.to_owned(), target.to_owned())].into());
                let metadata = ObjectMeta { name: Some(name.clone()), labels, ..ObjectMeta::default() };
                secrets.create(&PostParams::default(), &Secret { metadata, data, ..Secret::default() }).await
            }
        };
        stored.map_err(api_error).with_context(|| format!("cannot write Secret {name}"))?;
        fields.insert("credentialSecret".to_owned(), name.into());
        Ok(fields)
    }

    /// Makes the target the owner of its generated Secret, so that the API server deletes both together.
    async fn set_secret_owner(&self, client: &Client, target: &BackupTarget) -> Result<()> {
        if self.credentials_from_env {
            let patch = Patch::Merge(json!({ "metadata": { "ownerReferences": [target.owner_ref(&())] } }));
            let name = secret_name(&target.name_any());
            api::<Secret>(client).patch(&name, &PatchParams::default(), &patch).await.map_err(api_error)?;
        }
        Ok(())
    }
}

fn secret_name(target: &str) -> String {
    format!("{target}-credentials")
}

/// Whether a job has created the backup, but no job of this cluster will delete it, given the UUIDs of the cluster's volumes.
fn escapes_retention(backup: &Backup, uuids: &BTreeSet<&str>) -> bool {
    let is_covered = backup.spec.stored_name.is_empty() && uuids.contains(backup.volume_uid());
    backup.state() == BackupState::Completed
        && backup.labels().contains_key(LABEL_TAKEN_BY)
        && !backup.labels().contains_key(LABEL_HANDED_OVER)
        && !is_covered
}

/// Notes the targets with backups that escape the retention although their volume or claim exists again.
pub(super) async fn note_kept_backups(cx: &Context, backups: &[Backup]) {
    // A user who may list only backups still gets the list.
    let volumes = list::<Volume>(&cx.client).await.unwrap_or_default();
    let uuids = volumes.iter().map(Volume::uuid).collect();
    let successors = || volumes.iter().filter(|volume| volume.spec.standby.is_none());
    let names: BTreeSet<String> = successors().map(ResourceExt::name_any).collect();
    let claims: BTreeSet<String> = successors().filter_map(|volume| Some(volume.claim()?.to_string())).collect();
    let has_successor = |backup: &Backup| {
        names.contains(&backup.spec.volume) || backup.claim().is_some_and(|claim| claims.contains(&claim.to_string()))
    };
    let kept = backups.iter().filter(|backup| escapes_retention(backup, &uuids) && has_successor(backup));
    for name in kept.map(|backup| &backup.spec.backup_target).collect::<BTreeSet<_>>() {
        eprintln!(
            "note: no job deletes the backups of earlier volumes or of other clusters; to let them expire, run \
             `addax backup-target take-over {name}`"
        );
    }
}

/// Labels the backups that the retention of this cluster's jobs does not cover.
async fn take_over(cx: &Context, name: &str, yes: bool) -> Result<()> {
    require_writable(&cx.client, name).await?;
    let volumes = list::<Volume>(&cx.client).await?;
    let mut backups = list::<Backup>(&cx.client).await?;
    let uuids = volumes.iter().map(Volume::uuid).collect();
    backups.retain(|backup| backup.spec.backup_target == name && escapes_retention(backup, &uuids));
    let header = ["backup", "volume", "claim", "job"];
    let row = |backup: &Backup| {
        let claim = backup.claim().map(|claim| claim.to_string()).unwrap_or_default();
        let job = backup.labels().get(LABEL_TAKEN_BY).cloned().unwrap_or_default();
        vec![backup.name_any(), backup.spec.volume.clone(), claim, job]
    };
    if !yes && !backups.is_empty() {
        eprintln!("{}", output::table(&header, backups.iter().map(row)));
        let typed =
            prompt(&format!("Let this cluster's jobs delete the backups above when they expire? Type {name:?}: "))?;
        ensure!(typed == name, "nothing was handed over");
    }
    for backup in &mut backups {
        let patch = Patch::Merge(json!({"metadata": {"uid": backup.uid(), "labels": {LABEL_HANDED_OVER: "true"}}}));
        let patched = api::<Backup>(&cx.client).patch(&backup.name_any(), &PatchParams::default(), &patch).await;
        *backup = patched.map_err(api_error)?;
    }
    cx.print(&header, &backups, row)
}

async fn remove(client: &Client, name: &str, force: bool) -> Result<()> {
    require(client, name).await?;
    let needs = |volume: &&Volume| {
        let from = volume.spec.restore.as_ref().map(|request| &request.from).or(volume.spec.from_backup.as_ref());
        volume.is_restoring() && from.is_some_and(|from| from.backup_target == name)
    };
    let volumes = list::<Volume>(client).await?;
    let reads = |volume: &&Volume| volume.spec.from_backup.as_ref().is_some_and(|from| from.backup_target == name);
    if let Some(volume) = volumes.iter().filter(reads).find(|volume| volume.is_loading() && !volume.is_being_erased()) {
        let volume = volume.name_any();
        anyhow::bail!(
            "volume {volume} is still loading a backup from backup target {name}; wait until `addax volume show {volume}` \
             reports that the load has ended"
        );
    }
    let users: Vec<String> = volumes.iter().filter(needs).map(ResourceExt::name_any).collect();
    ensure!(
        users.is_empty() || force,
        "backup target {name} is needed by these standby or restoring volumes: {}; activate or remove them, or pass \
         --force",
        users.join(", ")
    );
    let targets = api::<BackupTarget>(client);
    targets.delete(name, &DeleteParams::default()).await.map_err(api_error)?;
    wait_until(&targets, name, Duration::from_secs(60), "gone", |found| found.is_none().then_some(())).await
}

async fn print(cx: &Context, targets: &[BackupTarget]) -> Result<()> {
    let volumes = list::<BackupVolume>(&cx.client).await?;
    cx.print(&["name", "url", "state", "volumes", "backups", "last sync"], targets, |target| {
        let name = target.name_any();
        let status = target.status.clone().unwrap_or_default();
        let state = match condition::get(&status.conditions, CONDITION_AVAILABLE) {
            _ if target.spec.suspend => "suspended",
            None => "pending",
            Some(_) if !condition::is_true(&status.conditions, CONDITION_AVAILABLE) => "unavailable",
            Some(_) if condition::is_true(&status.conditions, CONDITION_LIMITED) => "limited",
            Some(_) if target.spec.read_only => "read-only",
            Some(_) => "available",
        };
        let own = volumes.iter().filter(|volume| volume.spec.backup_target == name);
        let backups: u64 = own.clone().filter_map(|volume| volume.status.as_ref()).map(|s| u64::from(s.backups)).sum();
        let volumes = own.count().to_string();
        let url = redact::url(&target.spec.url);
        vec![name, url, state.to_owned(), volumes, backups.to_string(), time(status.last_synced_at.as_ref())]
    })
}

async fn show(cx: &Context, name: &str) -> Result<()> {
    let target = require(&cx.client, name).await?;
    print(cx, std::slice::from_ref(&target)).await?;
    if cx.format != Format::Table {
        return Ok(());
    }
    let spec = &target.spec;
    let unless_zero = |value: u32, unit: &str| if value == 0 { "none".to_owned() } else { format!("{value} {unit}") };
    println!(
        "\nsecret:        {}\nencryption:    {}\npoll interval: {}\ncompression:   {}\nlimit:         {}",
        if spec.credential_secret.is_empty() { "none" } else { &spec.credential_secret },
        if spec.is_encrypted() { format!("key in Secret {}", spec.encryption_secret) } else { "none".to_owned() },
        unless_zero(spec.poll_interval_seconds, "s"),
        spec.compression.as_str(),
        unless_zero(spec.mib_per_second, "MiB/s"),
    );
    println!(
        "initialized:   {}",
        if target.status.as_ref().is_some_and(|status| status.initialized) {
            "yes"
        } else {
            "no (only automatic restore needs it)"
        }
    );
    object_lock::print_settings(spec);
    output::print_conditions(&target.status.unwrap_or_default().conditions);
    let mut volumes = list::<BackupVolume>(&cx.client).await?;
    volumes.retain(|volume| volume.spec.backup_target == name);
    volumes.sort_by(|a, b| a.spec.volume.cmp(&b.spec.volume));
    println!();
    cx.print(&["volume", "size", "backups", "last backup", "taken", "message"], &volumes, |volume| {
        let status = volume.status.clone().unwrap_or_default();
        vec![
            volume.spec.volume.clone(),
            output::bytes(status.size),
            status.backups.to_string(),
            status.last_backup,
            time(status.last_backup_at.as_ref()),
            super::problem(&status.conditions, addax_api::backup_volume::CONDITION_AVAILABLE),
        ]
    })
}
