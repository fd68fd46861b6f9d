//! `addax backing-image create|set|ls|delete`, and the checks of `addax volume create --backing-image`.

use std::path::PathBuf;
use std::time::Duration;

use addax_api::backing_image::{ImageBackupReference, ImageSource, ImageState, MAX_NAME};
use addax_api::{BackingImage, BackingImageSpec, Volume, name};
use addax_proto::backup_v1::ImageChunk;
use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand};
use kube::api::{DeleteParams, PostParams};
use kube::{Client, ResourceExt};
use serde::Serialize;
use serde_json::{Map, Value};
use tokio::fs::File;
use tokio::io::AsyncReadExt;

use super::wait::{STALL_SECONDS, Step, WaitArgs, bar, follow};
use super::{agent, api, api_error, existing, given, list, patch_spec, prompt, tags, wait_until, with_reason};
use crate::context::Context;
use crate::output;

#[derive(Debug, Subcommand)]
pub enum BackingImageCommand {
    /// Create a backing image, and wait until it is ready.
    ///
    /// A file must be a raw or qcow2 image that refers to no other file. To repeat an interrupted upload, run the same
    /// command again.
    #[command(
        after_help = "Example: addax backing-image create debian --url https://example.com/debian.qcow2\n         \
                            addax backing-image create custom --file disk.raw"
    )]
    Create(Box<CreateArgs>),
    /// Change the number and placement of the copies of a backing image.
    #[command(after_help = "Example: addax backing-image set debian --copies 3")]
    Set {
        /// Name of the backing image.
        name: String,
        #[command(flatten)]
        copies: CopyOptions,
    },
    /// List backing images.
    #[command(after_help = "Example: addax backing-image ls -o yaml")]
    Ls,
    /// Delete a backing image that no volume uses, from all disks.
    #[command(after_help = "Example: addax backing-image delete debian --yes")]
    Delete {
        /// Name of the backing image.
        name: String,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
        /// Maximum time to wait, in seconds.
        #[arg(long, default_value_t = 60)]
        timeout: u32,
    },
}

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Name of the backing image: up to 40 lower-case letters, digits and '-'.
    name: String,
    #[command(flatten)]
    source: SourceArgs,
    /// Expected SHA-256 or SHA-512 checksum of the file, in hexadecimal.
    #[arg(long, value_name = "HEX", conflicts_with_all = ["from_volume", "from_snapshot"])]
    checksum: Option<String>,
    /// Logical sector size that the contents require: 512 or 4096. Defaults to the size that the backup or a GUID partition
    /// table records. If there is none, volumes default to 512.
    #[arg(long, value_name = "BYTES", value_parser = super::volume::parse_sector_size, conflicts_with_all = ["from_volume", "from_snapshot"])]
    sector_size: Option<u32>,
    /// Backup target of --from-backup. Defaults to `default`.
    #[arg(long, requires = "from_backup")]
    target: Option<String>,
    /// Allow the URL and its redirects to lead to loopback, link-local and cloud metadata addresses.
    #[arg(long, requires = "url")]
    allow_local_addresses: bool,
    #[command(flatten)]
    copies: CopyOptions,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct SourceArgs {
    /// HTTP or HTTPS URL from which a node downloads the image.
    #[arg(long)]
    url: Option<String>,
    /// Upload this file. The command must be able to connect to the agents of the nodes.
    #[arg(long)]
    file: Option<PathBuf>,
    /// Copy the current contents of this volume.
    #[arg(long, value_name = "VOLUME")]
    from_volume: Option<String>,
    /// Copy the contents of this snapshot, given as NAME or VOLUME/NAME.
    #[arg(long, value_name = "SNAPSHOT")]
    from_snapshot: Option<String>,
    /// Restore this image from a backup target, as `addax backup image ls` shows it.
    #[arg(long, value_name = "IMAGE")]
    from_backup: Option<String>,
}

/// Options that serialize to a merge patch of the spec.
#[derive(Debug, Args, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CopyOptions {
    /// Minimum number of nodes that keep a copy, 1 to 20. A new image defaults to 2.
    #[arg(long = "copies", value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=20))]
    min_number_of_copies: Option<u32>,
    /// Comma-separated tags that a node must have to keep one of these copies. Pass '' to clear them.
    #[arg(long, value_parser = tags, value_name = "TAGS")]
    node_selector: Option<Value>,
    /// Comma-separated tags that a disk must have to keep one of these copies. Pass '' to clear them.
    #[arg(long, value_parser = tags, value_name = "TAGS")]
    disk_selector: Option<Value>,
}

pub async fn run(cx: &Context, command: BackingImageCommand) -> Result<()> {
    let images = match command {
        BackingImageCommand::Create(args) => vec![create(cx, *args).await?],
        BackingImageCommand::Set { name, copies } => vec![patch_spec(&cx.client, &name, given(&copies)?).await?],
        BackingImageCommand::Ls => list::<BackingImage>(&cx.client).await?,
        BackingImageCommand::Delete { name, yes, timeout } => {
            return delete(&cx.client, &name, yes, Duration::from_secs(timeout.into())).await;
        }
    };
    cx.print(&["name", "state", "size", "used", "copies", "message"], &images, |image| {
        let status = image.status.clone().unwrap_or_default();
        let [size, used] = [status.size, status.allocated_bytes].map(output::bytes);
        vec![image.name_any(), output::word(&status.state), size, used, status.ready_copies.to_string(), status.message]
    })
}

async fn create(cx: &Context, args: CreateArgs) -> Result<BackingImage> {
    let CreateArgs { name, source, checksum, sector_size, target, allow_local_addresses, copies, wait } = args;
    name::validate_label("backing image name", &name, MAX_NAME)?;
    let file = match &source.file {
        Some(path) => {
            ensure!(path.is_file(), "--file {}: must be a regular file", path.display());
            Some(File::open(path).await.with_context(|| format!("cannot open {}", path.display()))?)
        }
        None => None,
    };
    if let Some(volume) = &source.from_volume {
        existing::<Volume>(&cx.client, volume).await?;
    }
    let from_snapshot = super::clone::source(&cx.client, source.from_snapshot).await?;
    if let Some(snapshot) = &from_snapshot {
        super::clone::size(&cx.client, Some(snapshot.as_str()), None).await?;
    }
    let backup_target = target.unwrap_or_else(|| addax_api::backup_target::DEFAULT.to_owned());
    let source = ImageSource {
        backup: source.from_backup.map(|name| ImageBackupReference { backup_target, name }),
        url: source.url.unwrap_or_default(),
        upload: file.is_some(),
        volume: source.from_volume.unwrap_or_default(),
        snapshot: from_snapshot.unwrap_or_default(),
        ..ImageSource::default()
    };
    let checksum = checksum.unwrap_or_default().to_ascii_lowercase();
    let sector_size = sector_size.unwrap_or(0);
    let spec =
        BackingImageSpec { checksum, sector_size, allow_local_addresses, ..BackingImageSpec::with_source(source) };
    let fields: Map<String, Value> = given(&spec)?.into_iter().chain(given(&copies)?).collect();
    let images = api::<BackingImage>(&cx.client);
    let new = BackingImage::new(&name, serde_json::from_value(fields.into())?);
    let image = match images.get_opt(&name).await.map_err(api_error)? {
        None => images.create(&PostParams::default(), &new).await.map_err(api_error)?,
        Some(found) if file.is_some() && is_same_request(&found.spec, &new.spec) && found.is_importing() => found,
        Some(_) => bail!("backing image {name} already exists; delete it first, or choose another name"),
    };
    if let Some(file) = file {
        let uploaded = upload(cx, &image, file, Duration::from_secs(wait.timeout)).await;
        uploaded
            .with_context(|| format!("cannot upload backing image {name} (repeat the command, or delete the image)"))?;
    }
    match wait.limit() {
        Some(limit) => wait_ready(cx, &name, limit).await,
        None => Ok(image),
    }
}

/// Whether an existing image has the requested spec. Its import may have set a sector size that the request omits.
fn is_same_request(found: &BackingImageSpec, requested: &BackingImageSpec) -> bool {
    found == requested || BackingImageSpec { sector_size: 0, ..found.clone() } == *requested
}

async fn upload(cx: &Context, image: &BackingImage, mut file: File, limit: Duration) -> Result<()> {
    let name = image.name_any();
    let size_bytes = file.metadata().await?.len();
    let node = follow::<BackingImage, _>(cx, &name, &format!("{name}: choosing a node"), limit, |found| {
        let import = found.context("the image was deleted")?.import_status().cloned().unwrap_or_default();
        Ok(if import.node_id.is_empty() { Step::waiting(import.error) } else { Step::Done(import.node_id) })
    })
    .await?;
    let mut connection = agent::connect(cx, &node).await?;
    let bar = bar(cx.quiet, format!("{name}: uploading"), size_bytes);
    let (sender, mut receiver) = tokio::sync::mpsc::channel(4);
    let mut chunk = ImageChunk { image: name, uid: image.uid().unwrap_or_default(), size_bytes, data: Vec::new() };
    let send = async move {
        // If the stream is closed, the agent's response has the reason.
        while tokio::time::timeout(limit, sender.send(chunk)).await.context("the upload has stalled")?.is_ok() {
            let mut data = Vec::with_capacity(1 << 20);
            if file.read_buf(&mut data).await.context("cannot read the file")? == 0 {
                break;
            }
            bar.inc(data.len() as u64);
            chunk = ImageChunk { data, ..ImageChunk::default() };
        }
        anyhow::Ok(())
    };
    let chunks = futures::stream::poll_fn(move |context| receiver.poll_recv(context));
    tokio::try_join!(send, async { connection.upload_image(chunks).await.map_err(agent::error) }).map(drop)
}

/// Waits until volumes can be created from the image. Fails if it makes no progress for `limit`.
pub async fn wait_ready(cx: &Context, name: &str, limit: Duration) -> Result<BackingImage> {
    follow::<BackingImage, _>(cx, name, &format!("{name}: importing"), limit, |found| {
        let image = found.filter(|image| image.metadata.deletion_timestamp.is_none());
        let image = image.with_context(|| format!("backing image {name:?} does not exist, or is being deleted"))?;
        let status = image.status.clone().unwrap_or_default();
        let percent = status.import.map_or(0, |import| import.progress);
        match status.state {
            ImageState::Ready => Ok(Step::Done(image)),
            ImageState::Failed => bail!(
                "backing image {name} has failed: {}; delete it with `addax backing-image delete {name}`",
                output::printable(&status.message)
            ),
            _ => Ok(Step::Running { percent, count: 0, note: status.message }),
        }
    })
    .await
}

/// Waits for the image, and returns the size and the sector size of a new volume that is backed by it.
pub async fn geometry(
    cx: &Context,
    name: &str,
    requested: Option<i64>,
    sector_size: Option<u32>,
) -> Result<(i64, u32)> {
    let image = wait_ready(cx, name, Duration::from_secs(STALL_SECONDS)).await?;
    let minimum = image.stored().map_or(0, |status| status.size);
    let size = requested.unwrap_or(minimum);
    ensure!(size >= minimum, "--size must be at least {} MiB, the size of backing image {name}", minimum >> 20);
    Ok((size, image.sector_size_for(sector_size)?))
}

async fn delete(client: &Client, name: &str, yes: bool, limit: Duration) -> Result<()> {
    let images = api::<BackingImage>(client);
    images.get_opt(name).await.map_err(api_error)?.with_context(|| format!("backing image {name:?} does not exist"))?;
    // A deletion cannot be withdrawn, so it is not requested while it would be blocked.
    let volumes = list::<Volume>(client).await?;
    let users = volumes.iter().filter(|volume| volume.spec.backing_image == name);
    let users: Vec<String> = users.map(ResourceExt::name_any).collect();
    ensure!(users.is_empty(), "backing image {name} is in use; remove these volumes first: {}", output::list(&users));
    ensure!(yes || prompt(&format!("Delete backing image {name}? Type its name: "))? == name, "{name}: not deleted");
    images.delete(name, &DeleteParams::default()).await.map_err(api_error)?;
    let mut reason = None;
    let waited = wait_until(&images, name, limit, "deleted", |found| {
        reason = found.and_then(|image| image.status.as_ref()).map(|status| status.message.clone());
        found.is_none().then_some(())
    })
    .await;
    waited.map_err(|error| with_reason(error, reason.as_deref()))
}
