//! `addax volume move-replica`: sets `spec.moveTo` of a Replica, and waits until the volume has replaced that replica.
//!
//! *Failures.* Invalid arguments change nothing. After a timeout, the request stays in force until it is canceled.

use std::time::Duration;

use addax_api::volume::CONDITION_SCHEDULED;
use addax_api::{ConditionStatus, Engine, Node, Replica, Volume, condition, name};
use anyhow::{Result, ensure};
use clap::Args;
use kube::Client;
use serde_json::json;

use super::limit::Work;
use super::wait::STALL_SECONDS;
use super::{api, disk, existing, merge_spec, wait_until, with_reason};
use crate::context::Context;
use crate::output;

/// Time between two updates of the progress message.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The arguments of `addax volume move-replica`.
#[derive(Debug, Args)]
pub struct MoveReplicaArgs {
    /// Name of the volume.
    pub volume: String,
    /// Replica to move, as listed by `addax volume show`.
    replica: String,
    /// Destination node, or one of its disks. By default, the scheduler chooses a disk.
    #[arg(long, value_name = "NODE[/DISK]", value_parser = parse_destination)]
    to: Option<Destination>,
    /// Withdraw the request to move the replica.
    #[arg(long, conflicts_with_all = ["to", "no_wait", "timeout"])]
    cancel: bool,
    /// Do not wait until the replica has moved.
    #[arg(long)]
    no_wait: bool,
    /// Maximum time to wait, in seconds.
    /// By default, the command fails only after 600 seconds without progress.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=2_592_000))]
    timeout: Option<u64>,
}

#[derive(Clone, Debug)]
struct Destination {
    node: String,
    disk: Option<String>,
}

fn parse_destination(text: &str) -> Result<Destination, String> {
    match text.split('/').collect::<Vec<_>>()[..] {
        [node] if !node.is_empty() => Ok(Destination { node: node.to_owned(), disk: None }),
        [node, disk] if !node.is_empty() && !disk.is_empty() => {
            Ok(Destination { node: node.to_owned(), disk: Some(disk.to_owned()) })
        }
        _ => Err(format!("{text:?} is not NODE or NODE/DISK")),
    }
}

/// Requests the move and waits for it, or cancels it.
pub async fn run(cx: &Context, args: &MoveReplicaArgs) -> Result<()> {
    let client = &cx.client;
    let MoveReplicaArgs { volume, replica, .. } = args;
    existing::<Volume>(client, volume).await?;
    let found = existing::<Replica>(client, replica).await?;
    ensure!(
        found.spec.volume_name == *volume,
        "replica {replica} does not belong to volume {volume}; `addax volume show {volume}` lists its replicas"
    );
    ensure!(
        found.metadata.deletion_timestamp.is_none(),
        "replica {replica} is already being removed; `addax volume show {volume}` shows the progress"
    );
    if args.cancel {
        return merge_spec::<Replica>(client, replica, json!({ "moveTo": null })).await.map(drop);
    }
    if let Some(destination) = &args.to {
        require_other_disk(client, &found, destination).await?;
    }
    let node = args.to.as_ref().map(|to| &to.node);
    let disk = args.to.as_ref().and_then(|to| to.disk.as_ref());
    // The nulls remove the fields of an earlier request, so that Addax does not withdraw this one as its own.
    let request = json!({ "moveTo": { "nodeID": node, "diskID": disk, "automaticSince": null } });
    merge_spec::<Replica>(client, replica, request).await?;
    if args.no_wait {
        return Ok(());
    }
    wait_replaced(cx, args).await
}

/// Fails unless the destination includes a disk other than the replica's own.
async fn require_other_disk(client: &Client, replica: &Replica, destination: &Destination) -> Result<()> {
    let node = &destination.node;
    let disks = existing::<Node>(client, node).await?.spec.disks;
    let is_own = |disk: &String| replica.spec.node_id == *node && replica.spec.disk_id == *disk;
    let hint = "`addax disk ls` lists the disks";
    match &destination.disk {
        Some(disk) => {
            ensure!(disks.contains_key(disk), "node {node} has no disk {disk:?}; {hint}");
            ensure!(!is_own(disk), "the replica is already on disk {node}/{disk}; {hint}");
        }
        None => ensure!(!disks.keys().all(is_own), "node {node} has no disk to which the replica could move; {hint}"),
    }
    Ok(())
}

async fn wait_replaced(cx: &Context, args: &MoveReplicaArgs) -> Result<()> {
    let client = &cx.client;
    let MoveReplicaArgs { volume, replica, .. } = args;
    let replicas = api::<Replica>(client);
    let limit = Work::Volume(volume).limit(args.timeout, STALL_SECONDS);
    let bar = cx.progress(format!("{replica}: being moved"));
    let mut replaced = Box::pin(wait_until(&replicas, replica, limit, "moved", |found| match found {
        None => Some(true),
        Some(found) => (found.spec.move_to.is_none() && found.metadata.deletion_timestamp.is_none()).then_some(false),
    }));
    let waited = loop {
        if let Ok(waited) = tokio::time::timeout(PROGRESS_INTERVAL, &mut replaced).await {
            break waited;
        }
        bar.set_message(format!("{replica}: {}", state(client, volume, replica).await));
    };
    bar.finish_and_clear();
    match waited {
        Ok(is_gone) => {
            ensure!(is_gone, "replica {replica} was not moved, because the request was canceled");
            Ok(())
        }
        Err(error) => {
            let why = state(client, volume, replica).await;
            let next = format!("to cancel the move, run `addax volume move-replica {volume} {replica} --cancel`");
            Err(with_reason(error, Some(&format!("{why}; {next}"))))
        }
    }
}

/// Describes the progress of a move, or what prevents it.
async fn state(client: &Client, volume: &str, replica: &str) -> String {
    let engine = api::<Engine>(client).get(&name::engine_name(volume)).await.ok();
    let modes = engine.and_then(|engine| engine.status).map(|status| status.replica_modes).unwrap_or_default();
    if let Some(percent) = modes.values().filter_map(|mode| mode.progress_percent).min() {
        return format!("{percent} % of its replacement is rebuilt");
    }
    let status = api::<Volume>(client).get(volume).await.ok().and_then(|found| found.status).unwrap_or_default();
    let why = match condition::get(&status.conditions, CONDITION_SCHEDULED) {
        Some(scheduled) if scheduled.status == ConditionStatus::False => scheduled.message.clone(),
        _ => disk::why_not_moved(client, replica).await,
    };
    output::printable(&why)
}
