//! `addax volume export`: writes a snapshot of a volume to a raw or qcow2 file.
//!
//! *Invariant.* The file appears under its name only when it is complete and durable.
//!
//! *Failures.* If a replica cannot be read, the next one is tried, and finally the orphans. The temporary files and the temporary snapshot are
//! deleted after a failure or an interrupt.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use addax_api::description::VolumeDescription;
use addax_api::{Orphan, Replica, Snapshot};
use addax_proto::backup_v1::{LostRange, ReadSnapshotRequest};
use anyhow::{Context as _, Result, anyhow, ensure};
use indicatif::ProgressBar;
use kube::ResourceExt;
use tempfile::NamedTempFile;
use tokio::process::Command;
use tokio::time::timeout;

use super::wait::bar;
use super::{agent, api, api_error, list, names, snapshot};
use crate::context::Context;

#[derive(Debug, clap::Args)]
pub struct ExportArgs {
    /// Name of the volume.
    name: String,
    /// Path of the file to write.
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Format of the file. Defaults to qcow2 if its name ends with .qcow2, and to raw otherwise. qcow2 requires qemu-img.
    #[arg(long, value_parser = ["raw", "qcow2"])]
    format: Option<String>,
    /// Export this snapshot of the volume instead of its current contents.
    #[arg(long)]
    snapshot: Option<String>,
    /// Replace the file if it exists.
    #[arg(long)]
    force: bool,
    /// Write zeroes for blocks that no replica can read, instead of failing.
    #[arg(long)]
    zero_lost_blocks: bool,
    /// Maximum time to wait for the snapshot, and then for each part of the data, in seconds.
    #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..=86400))]
    timeout: u64,
}

pub async fn run(cx: &Context, args: &ExportArgs) -> Result<()> {
    let to = std::path::absolute(&args.to)?;
    if let Ok(existing) = to.symlink_metadata() {
        ensure!(existing.is_file(), "--to {}: must be a regular file", to.display());
        ensure!(args.force, "--to {}: the file exists; pass --force to replace it", to.display());
    }
    let is_qcow2 = args.format.as_deref().or(to.extension().and_then(|text| text.to_str())) == Some("qcow2");
    if is_qcow2 {
        qemu_img(Command::new("qemu-img").arg("--version")).await?;
    }
    let directory = to.parent().unwrap_or(&to);
    let temporary = || NamedTempFile::new_in(directory).with_context(|| format!("cannot create {}", to.display()));
    let raw = temporary()?;
    let taken = match &args.snapshot {
        Some(text) => names::object_name::<Snapshot>(&cx.client, text, Some(&args.name)).await?,
        None => {
            let description = "temporary snapshot for an export".to_owned();
            let name = snapshot::generate_name(&args.name);
            snapshot::create(&cx.client, &args.name, &name, description, snapshot::Kind::Temporary).await?
        }
    };
    let export = async {
        read(cx, args, &taken, raw.as_file()).await?;
        let file = if is_qcow2 {
            let converted = temporary()?;
            let mut command = Command::new("qemu-img");
            qemu_img(command.args(["convert", "-f", "raw", "-O", "qcow2"]).args([raw.path(), converted.path()]))
                .await?;
            converted
        } else {
            raw
        };
        file.as_file().sync_all()?;
        let persisted = if args.force { file.persist(&to) } else { file.persist_noclobber(&to) };
        persisted.map_err(|failed| failed.error)?;
        anyhow::Ok(File::open(directory)?.sync_all()?)
    };
    let result = tokio::select! {
        result = export => result,
        _ = tokio::signal::ctrl_c() => Err(anyhow!("the command was interrupted")),
    };
    if args.snapshot.is_none()
        && let Err(error) = snapshot::delete(&cx.client, &taken, None).await
    {
        eprintln!("warning: cannot delete the temporary snapshot {taken}: {error:#}");
    }
    result.with_context(|| format!("cannot export volume {} to {}", args.name, to.display()))
}

async fn qemu_img(command: &mut Command) -> Result<()> {
    let output = command.kill_on_drop(true).output().await;
    let output = output.context("cannot run qemu-img; install it (package qemu-utils), or use --format raw")?;
    ensure!(output.status.success(), "qemu-img failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// Writes the snapshot to a sparse file, from the first of its replicas that can be read. Those with checksums come first.
async fn read(cx: &Context, args: &ExportArgs, name: &str, file: &File) -> Result<()> {
    let snapshots = api::<Snapshot>(&cx.client);
    let limit = Duration::from_secs(args.timeout);
    let found = snapshots.get(name).await.map_err(api_error)?;
    let owner = found.spec.volume;
    ensure!(owner == args.name, "snapshot {name} belongs to volume {owner}");
    let uuid = found.status.unwrap_or_default().uuid;
    // An ordinary export must not depend on the permission to list orphans.
    let mut orphans = list::<Orphan>(&cx.client).await.unwrap_or_default();
    orphans
        .retain(|orphan| orphan.trash().is_none() && orphan.spec.volume_name == owner && holds_snapshot(orphan, &uuid));
    if orphans.is_empty() {
        snapshot::wait_taken(&cx.client, name, limit, "").await?;
    }
    let status = snapshots.get(name).await.map_err(api_error)?.status.unwrap_or_default();
    let size_bytes = u64::try_from(status.size)?;
    let bar = bar(cx.quiet, format!("{owner}: exporting"), size_bytes);
    let mut failures = Vec::new();
    let mut replicas = Vec::new();
    for name in status.replicas.keys() {
        replicas.extend(api::<Replica>(&cx.client).get_opt(name).await.map_err(api_error)?);
    }
    replicas.sort_by_key(|replica| !replica.has_checksums());
    let holders = replicas.into_iter().map(|replica| (replica.name_any(), replica.spec.node_id));
    let mut holders: Vec<(String, String)> = holders.collect();
    holders.extend(orphans.into_iter().map(|orphan| (orphan.name_any(), orphan.spec.node_id)));
    for (replica, node) in holders {
        // Data from a replica that has dropped the snapshot must not remain where the next replica sends nothing.
        file.set_len(0)?;
        file.set_len(size_bytes)?;
        let request = ReadSnapshotRequest {
            replica,
            snapshot: status.uuid.clone(),
            size_bytes,
            zero_lost_blocks: args.zero_lost_blocks,
        };
        match read_replica(cx, &node, request, file, limit, &bar).await {
            Ok(()) => return Ok(()),
            Err(error) => failures.push(format!("{error:#}")),
        }
    }
    ensure!(!failures.is_empty(), "no replica holds snapshot {name}");
    failures.dedup();
    // The status reports a drop only some seconds after the reads have failed.
    if status.droppable {
        let advice = "the snapshot is droppable, so a full disk may have dropped it; to prevent that, create a guaranteed \
                      snapshot with `addax snapshot create`, and export it with --snapshot";
        failures.push(advice.to_owned());
    }
    Err(anyhow!(failures.join("; ")))
}

/// Whether a manager has recorded the snapshot in the orphan's label. An entry without a creation time was derived from an
/// lvol, which the replica may have created too late.
fn holds_snapshot(orphan: &Orphan, uuid: &str) -> bool {
    let Some(label) = orphan.status.as_ref().and_then(|status| status.label.as_ref()) else { return false };
    VolumeDescription::parse(&label.description).snapshots.get(uuid).is_some_and(|entry| entry.created_at.is_some())
}

async fn read_replica(
    cx: &Context,
    node: &str,
    request: ReadSnapshotRequest,
    file: &File,
    limit: Duration,
    bar: &ProgressBar,
) -> Result<()> {
    let mut connection = agent::connect(cx, node).await?;
    let size = request.size_bytes;
    let stopped = || format!("the agent of node {node} stopped sending data");
    let response = timeout(limit, connection.read_snapshot(request)).await.with_context(stopped)?;
    let mut chunks = response.map_err(agent::error)?.into_inner();
    loop {
        let chunk = timeout(limit, chunks.message()).await.with_context(stopped)?;
        let chunk = chunk.map_err(agent::error)?.with_context(stopped)?;
        if chunk.offset >= size {
            return Ok(());
        }
        for LostRange { start, end } in chunk.lost {
            let length = end.saturating_sub(start);
            bar.suspend(|| eprintln!("warning: {length} bytes at offset {start} are lost, and are exported as zeroes"));
        }
        file.write_all_at(&chunk.data, chunk.offset)?;
        bar.set_position(chunk.offset);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use addax_api::{OrphanSpec, Time};

    #[test]
    fn an_orphan_is_read_only_for_the_snapshots_that_a_manager_has_recorded() {
        let mut description = VolumeDescription::default();
        for (uuid, created_at) in [("recorded", Some(Time(jiff::Timestamp::UNIX_EPOCH))), ("derived", None)] {
            description.snapshots.entry(uuid.to_owned()).or_default().created_at = created_at;
        }
        let mut orphan = Orphan::new("v-r-1", OrphanSpec::default());
        let label = orphan.status.get_or_insert_default().label.get_or_insert_default();
        label.description = description.to_json();
        assert_eq!(["recorded", "derived", "other"].map(|uuid| holds_snapshot(&orphan, uuid)), [true, false, false]);
    }
}
