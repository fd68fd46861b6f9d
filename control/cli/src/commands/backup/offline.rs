//! The commands that read a backup store directly: `export`, `serve`, and `ls` and `verify` with the URL of a target.
//!
//! *Invariants.* They need no cluster, and work with read-only credentials. They record bad blocks in the store if they
//! can, and change no backup. An export replaces its destination only when it has ended with a usable image.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use addax_api::backup_target::ENCRYPTION_KEY;
use addax_api::claim::ClaimName;
use addax_backup_store::target::join_backup_url;
use addax_backup_store::{
    BackingImageFile, BackupState, Error, Image, Options, OtherStore, Overlay, Source, Store, Transfer,
};
use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};
use jiff::Timestamp;
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener};
use tokio::task::JoinSet;

use super::{Filter, key, location, object_lock, verify};
use crate::claims::cell;
use crate::commands::wait;
use crate::context::GlobalOptions;
use crate::output::{self, Format};
use crate::serve::on_signals;

/// Maximum number of NBD clients.
const CONNECTIONS_MAX: usize = 8;
/// Number of volumes that a listing reads concurrently.
const CONCURRENCY: usize = 8;
/// Maximum number of offsets in an error message.
const OFFSETS_SHOWN: usize = 20;

/// Selects one backup in a store.
#[derive(Debug, Args)]
pub struct Stored {
    /// URL of the backup target. The credentials are read from the AWS_* or AZBLOB_* environment variables, and
    /// the key of an encrypted target from ADDAX_ENCRYPTION_KEY.
    #[arg(long, value_name = "URL")]
    target: String,
    /// Name of the volume in the target, or NAMESPACE/NAME of its claim.
    #[arg(long)]
    volume: String,
    /// Name of the backup in the target.
    #[arg(long)]
    backup: String,
    /// ID that the backup must have. With --as-of, it chooses among conflicting versions of the backup.
    #[arg(long)]
    id: Option<String>,
    /// Read the S3 bucket as it was at this time, such as 2026-03-01T12:00:00Z.
    #[arg(long, value_name = "TIME", value_parser = object_lock::parse_time)]
    as_of: Option<Timestamp>,
}

#[derive(Debug, Args)]
pub struct ExportArgs {
    #[command(flatten)]
    stored: Stored,
    /// Path of the image file to write.
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Write zeroes in place of missing and corrupt blocks, and keep the image.
    #[arg(long)]
    keep_going: bool,
    /// Replace the file if it exists.
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
pub struct ServeArgs {
    #[command(flatten)]
    stored: Stored,
    /// IP address and port to listen on, or the path of a Unix socket, which must contain a '/'.
    #[arg(long, value_name = "ADDRESS_OR_SOCKET", default_value = "127.0.0.1:10809")]
    listen: String,
}

/// Whether the URL names a directory whose store belongs to another user, who could not read a file of this one.
fn is_of_another_user(url: &str) -> bool {
    let Some(directory) = url.strip_prefix("vfs://") else { return false };
    let roots = ["backupstore", "addax-encrypted"].map(|root| Path::new(directory).join(root).metadata());
    roots.into_iter().flatten().any(|found| found.uid() != nix::unistd::geteuid().as_raw())
}

async fn open(url: &str, as_of: Option<Timestamp>, read_only: bool) -> Result<Store> {
    location::check(url)?;
    let store = Store::open(url, &location::credentials(url, |key| std::env::var(key).ok())?)?;
    let store = key::from_env()?.map_or_else(|| store.clone(), |key| store.with_key(key));
    let records_bad_blocks = !is_of_another_user(url);
    let read_only = read_only || !records_bad_blocks;
    let mut store = store.with_options(Options { read_only, records_bad_blocks, ..Options::default() });
    if let Some(time) = as_of {
        object_lock::require_s3("--as-of", url)?;
        store = store.as_of(time);
    }
    let (kind, change) = if key::from_env()?.is_some() { ("unencrypted", "unset") } else { ("encrypted", "set") };
    match store.other_store().await? {
        OtherStore::Absent => {}
        OtherStore::Present => {
            eprintln!("warning: the {kind} backups in the target are ignored; to read them, {change} {ENCRYPTION_KEY}");
        }
        OtherStore::Unknown => {
            eprintln!("warning: the target may also hold {kind} backups, which the credentials cannot list")
        }
    }
    Ok(store)
}

impl Stored {
    async fn open(&self) -> Result<(Store, Image, Option<BackingImageFile>)> {
        let Self { target, volume, backup, id, as_of } = self;
        let store = open(target, *as_of, true).await?;
        let filter = Filter { volume: Some(volume.clone()), ..Filter::default() };
        let volume = &match &volumes(&store, &filter, Some(backup)).await?[..] {
            [only] => only.clone(),
            [] => {
                key::require_for(&store).await?;
                bail!(
                    "claim {volume} has no backup {backup:?} in the target; `addax backup ls --target URL` lists them"
                )
            }
            several => bail!("--volume {volume} is ambiguous; use one of {}", output::list(several)),
        };
        let image = match id {
            Some(id) => store.identified_image(volume, backup, id).await,
            None => store.image(volume, backup).await,
        };
        if matches!(image, Err(Error::NotFound(_))) {
            key::require_for(&store).await?;
        }
        let image = image?;
        ensure!(
            id.is_some() || !store.backups_needing_key(volume).await?.contains(backup),
            "backup {backup} is ambiguous, because an unencrypted backup has the name of an encrypted one; set \
             {ENCRYPTION_KEY}, or pass --id {} to read the unencrypted backup, which may be forged",
            image.info().id
        );
        let below = match store.raw_backing_image_of(&image).await {
            Err(error @ (Error::Target(_) | Error::Ambiguous { .. })) => return Err(error.into()),
            Err(error) => {
                eprintln!("warning: the data of the backing image reads as zeroes: {error}");
                None
            }
            Ok(found) => found,
        };
        Ok((store, image, below))
    }
}

/// Shows the progress of a transfer until `operation` ends.
async fn with_progress<T>(quiet: bool, text: String, transfer: &Transfer, operation: impl Future<Output = T>) -> T {
    let bar = wait::bar(quiet, text, 1);
    let mut operation = std::pin::pin!(operation);
    loop {
        if let Ok(result) = tokio::time::timeout(Duration::from_millis(200), &mut operation).await {
            return result;
        }
        bar.set_length(transfer.progress.total().max(1));
        bar.set_position(transfer.progress.done());
    }
}

/// A backup as the store describes it. Sizes are in bytes.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Listed {
    name: String,
    volume: String,
    /// `NAMESPACE/NAME`; empty if the backup records no claim.
    #[serde(skip_serializing_if = "String::is_empty")]
    claim: String,
    url: String,
    state: &'static str,
    snapshot_created_at: Option<Timestamp>,
    volume_size: u64,
    size: u64,
    labels: addax_backup_store::Labels,
    #[serde(skip_serializing_if = "String::is_empty")]
    backing_image: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    error: String,
}

/// Returns the volumes that the filter can match, without reading their backups.
async fn candidates(store: &Store, filter: &Filter) -> Result<Vec<String>> {
    Ok(match filter.volume.clone().filter(|_| filter.claim().is_none()) {
        Some(volume) => vec![volume],
        None => store.list_volumes().await?,
    })
}

/// Returns the volumes that the filter selects. A claim selects those that have backups of it, or the named `backup`.
async fn volumes(store: &Store, filter: &Filter, backup: Option<&String>) -> Result<Vec<String>> {
    if !filter.needs_claims() {
        return candidates(store, filter).await;
    }
    let all = list_backups(store, "", filter).await?.into_iter();
    let selected = all.filter(|listed| backup.is_none_or(|backup| listed.name == *backup));
    Ok(selected.map(|listed| listed.volume).collect::<BTreeSet<_>>().into_iter().collect())
}

/// Returns the backups that the filter selects. `url` is that of the store.
async fn list_backups(store: &Store, url: &str, filter: &Filter) -> Result<Vec<Listed>> {
    let lists = stream::iter(candidates(store, filter).await?).map(|volume| list_volume(store, url, volume));
    let mut all: Vec<Listed> = lists.buffered(CONCURRENCY).try_concat().await?;
    let wanted = filter.claim();
    all.retain(|listed| {
        let claim = ClaimName::parse(&listed.claim);
        (wanted.is_none() || claim == wanted) && filter.within.matches(claim)
    });
    Ok(all)
}

async fn list_volume(store: &Store, url: &str, volume: String) -> Result<Vec<Listed>> {
    let mut all = Vec::new();
    for entry in store.list_backups(&volume).await? {
        let url = join_backup_url(url, &volume, &entry.name);
        let listed = Listed { name: entry.name, volume: volume.clone(), url, ..Listed::default() };
        all.push(match store.backup_info(&volume, &listed.name).await {
            Ok(info) => Listed {
                state: match info.state {
                    BackupState::InProgress => "inProgress",
                    BackupState::Complete if info.bad_blocks > 0 => "corrupt",
                    BackupState::Complete => "completed",
                },
                snapshot_created_at: info.snapshot_created_at,
                volume_size: info.size,
                size: info.stored_size,
                claim: cell(ClaimName::of_stored_labels(&info.labels)),
                labels: info.labels,
                backing_image: info.backing_image.unwrap_or_default(),
                ..listed
            },
            Err(Error::NotFound(_)) => continue,
            Err(error) if error.is_transient() => return Err(error.into()),
            Err(error) => Listed { state: "unreadable", error: error.to_string(), ..listed },
        });
    }
    all.sort_by_key(|listed| (listed.snapshot_created_at.is_none(), listed.snapshot_created_at));
    Ok(all)
}

/// Lists the backups in the target at `url`. A backup that cannot be parsed is listed with its error.
pub async fn list(url: &str, filter: &Filter, format: Format) -> Result<()> {
    let store = open(url, filter.as_of, true).await?;
    let all = list_backups(&store, url, filter).await?;
    if all.is_empty() {
        key::require_for(&store).await?;
    }
    output::print(
        format,
        &["name", "volume", "claim", "state", "taken", "volume size", "data", "message"],
        &all,
        |listed| {
            let taken = listed.snapshot_created_at.map(|time| format!("{time:.0}")).unwrap_or_default();
            let message = match listed.backing_image.as_str() {
                "" => listed.error.clone(),
                image => format!("based on backing image {image}"),
            };
            let name = listed.name.clone();
            let volume = listed.volume.clone();
            let state = listed.state.to_owned();
            vec![
                name,
                volume,
                listed.claim.clone(),
                state,
                taken,
                output::size(listed.volume_size),
                output::size(listed.size),
                message,
            ]
        },
    )
}

/// Verifies backups in the target at `url`, and fails if any of them cannot be restored.
pub async fn verify(options: &GlobalOptions, url: &str, filter: &Filter, name: Option<String>) -> Result<()> {
    let store = open(url, filter.as_of, false).await?;
    let mut reports = Vec::new();
    let transfer = Transfer { cancel: on_signals()?, ..Transfer::default() };
    let is_everything = filter.volume.is_none() && !filter.needs_claims() && name.is_none();
    let mut other_images = if is_everything { store.list_backing_images().await? } else { Vec::new() };
    for volume in volumes(&store, filter, name.as_ref()).await? {
        let backups = store.list_backups(&volume).await?;
        if !backups.iter().any(|entry| name.as_ref().is_none_or(|name| entry.name == *name)) {
            continue;
        }
        if let Ok(info) = store.volume(&volume).await {
            other_images.retain(|image| Some(image) != info.backing_image.as_ref());
        }
        let verification = store.verify(&volume, name.as_ref().map(std::slice::from_ref), None, &transfer);
        let mut report = verify::Report { backup_target: url.to_owned(), ..verify::Report::default() };
        match with_progress(options.quiet, format!("{volume}: verifying backups"), &transfer, verification).await {
            Ok(found) => {
                report.result.checked_blocks = found.checked_blocks.cast_signed();
                report.result.bad_blocks = found.bad_blocks.cast_signed();
                report.result.corrupt_backups = found.damaged.into_keys().chain(found.unreadable.into_keys()).collect();
            }
            Err(error @ Error::Cancelled) => return Err(error.into()),
            Err(error) => report.result.error = error.to_string(),
        }
        report.volume = volume;
        report.result.finished = true;
        report.result.progress = 100;
        reports.push(report);
    }
    for backing_image in other_images {
        let verification = store.verify_backing_image(&backing_image, None, false, &transfer);
        let mut report = verify::Report { backup_target: url.to_owned(), ..verify::Report::default() };
        let text = format!("{backing_image}: verifying the backing image");
        match with_progress(options.quiet, text, &transfer, verification).await {
            Ok(found) => {
                report.result.checked_blocks = found.checked_blocks.cast_signed();
                report.result.bad_blocks = found.bad_blocks.cast_signed();
            }
            Err(Error::NotFound(_) | Error::InProgress { .. }) => continue,
            Err(error @ Error::Cancelled) => return Err(error.into()),
            Err(error) => report.result.error = error.to_string(),
        }
        report.result.finished = true;
        report.result.progress = 100;
        reports.push(verify::Report { backing_image, ..report });
    }
    if reports.is_empty() {
        key::require_for(&store).await?;
    }
    verify::conclude(&reports, options.output)
}

/// The result of an export.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Exported<'a> {
    file: &'a Path,
    size: u64,
    block_size: u64,
    bad_offsets: &'a [u64],
}

/// Writes a backup to a sparse raw image, and fails if a block is missing or corrupt.
pub async fn export(options: &GlobalOptions, args: ExportArgs) -> Result<()> {
    let ExportArgs { stored, to, keep_going, force } = args;
    let file = to.display();
    let backup = &stored.backup;
    if let Ok(found) = std::fs::symlink_metadata(&to) {
        ensure!(found.is_file(), "--to {file}: must be a regular file; to write a device, use `addax backup serve`");
        ensure!(force || found.len() == 0, "--to {file}: the file exists; pass --force to replace it");
    }
    let (store, image, below) = stored.open().await?;
    let directory = to.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let partial = tempfile::Builder::new().prefix(".addax-export-").tempfile_in(directory);
    let partial = partial.with_context(|| format!("--to {file}: cannot create a file in {}", directory.display()))?;
    let transfer = Transfer { cancel: on_signals()?, ..Transfer::default() };
    let below = below.as_ref().map(|file| file as &dyn Source);
    let export = store.export(&image, below, partial.path(), keep_going, &transfer);
    let report =
        with_progress(options.quiet, format!("{backup}: exporting"), &transfer, export).await.map_err(|error| {
            let hint =
                if error.bad_offset().is_some() { ", or pass --keep-going to export the other blocks" } else { "" };
            anyhow!("cannot export backup {backup}: {error}{hint}")
        })?;
    partial.persist(&to).with_context(|| format!("cannot rename the image to {file}"))?;
    std::fs::File::open(directory)?.sync_all().with_context(|| format!("cannot sync {}", directory.display()))?;

    let bad = &report.bad_offsets;
    let block_size = image.info().block_size;
    let exported = Exported { file: &to, size: image.size(), block_size, bad_offsets: bad };
    output::print(options.output, &["file", "size", "bad blocks"], &[exported], |_| {
        vec![file.to_string(), output::size(image.size()), bad.len().to_string()]
    })?;
    let more = if bad.len() > OFFSETS_SHOWN { " and more, which `-o json` lists" } else { "" };
    ensure!(
        bad.is_empty(),
        "{file} has zeroes in place of missing or corrupt blocks of {}, at offset {}{more}",
        output::size(block_size),
        output::list(&bad[..bad.len().min(OFFSETS_SHOWN)])
    );
    Ok(())
}

/// Serves a backup read-only over NBD until the process is interrupted.
pub async fn serve(ServeArgs { stored, listen }: ServeArgs, format: Format) -> Result<()> {
    let (_, image, below) = stored.open().await?;
    let served = Arc::new(Overlay::new(image, below, false));
    let announce = |uri: String| {
        let told = serde_json::json!({ "uri": uri, "size": served.size() });
        output::print(format, &["uri", "size"], &[told], |_| vec![uri.clone(), output::size(served.size())])
    };
    let stop = on_signals()?;
    let unusable = || format!("--listen {listen}: cannot listen");
    if listen.contains('/') {
        let listener = UnixListener::bind(&listen).with_context(unusable)?;
        let socket = tempfile::TempPath::try_from_path(&listen)?;
        announce(format!("nbd+unix:///?socket={}", socket.display()))?;
        stop.run_until_cancelled(accept(&served, async || Ok(listener.accept().await?.0))).await;
        return Ok(());
    }
    let Ok(address) = listen.parse::<SocketAddr>() else {
        bail!(
            "--listen {listen}: must be an IP address with a port, such as 127.0.0.1:10809, or a path such as ./nbd.sock"
        )
    };
    if !address.ip().is_loopback() {
        eprintln!(
            "warning: anyone who can connect to {address} can read the backup, because NBD has no authentication"
        );
    }
    let listener = TcpListener::bind(address).await.with_context(unusable)?;
    announce(format!("nbd://{}", listener.local_addr()?))?;
    let next = async || listener.accept().await.and_then(|(stream, _)| stream.set_nodelay(true).map(|()| stream));
    stop.run_until_cancelled(accept(&served, next)).await;
    Ok(())
}

/// Serves the connections that `next` returns. Clients beyond [`CONNECTIONS_MAX`] are disconnected.
async fn accept<S: AsyncRead + AsyncWrite + Send + 'static>(
    served: &Arc<Overlay>,
    next: impl AsyncFn() -> io::Result<S>,
) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = next().await;
        while connections.try_join_next().is_some() {}
        match accepted {
            Ok(stream) if connections.len() < CONNECTIONS_MAX => {
                let served = served.clone();
                connections.spawn(async move { addax_nbd::serve(stream, &*served).await });
            }
            Ok(_) => eprintln!("warning: a client was refused, because {CONNECTIONS_MAX} clients are connected"),
            Err(error) => {
                eprintln!("warning: cannot accept a connection: {error}");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }
}
