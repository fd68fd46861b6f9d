//! Makes a linked clone independent of its source (ADR 47).
//!
//! The *root* is the lvol of the replica whose parent belongs to another replica: the oldest snapshot, or the head if
//! there is none. The owner copies the shared clusters into the root, one batch at a time between its other commands.
//!
//! *Invariants.*
//! - No step changes the content of an lvol, so the engine is not involved and the replica need not be in sync.
//! - The lvols are the only durable state. A result applies to one opening of the disk, because a reopened disk may
//!   have been rolled back (rollback detection, rule 24).
//! - Clusters that are copied into any lvol but the served head are granted as a whole (one account for each disk, rule 41).
//! - Each batch is followed by a pause of the same length. The node's copy permit is held during both.
//!
//! *Failures.* The progress reports the error of a step, which is retried after [`PAUSE`].

use std::time::{Duration, Instant};

use addax_owner::replica::belongs_to;
use addax_proto::engine_v1 as pb;
use addax_space::Request;
use engine_rpc::lvol::LvolName;
use engine_rpc::method;
use tokio::sync::OwnedSemaphorePermit;
use uuid::Uuid;

use super::copies::PAUSE;
use super::driver::ReplicaOwner;
use crate::disk::{Grant, ReadyDisk};
use crate::error::AgentError;

/// Size of a batch. It is small because a snapshot request waits for the batch while host I/O is paused.
const BATCH_BYTES: u64 = 8 << 20;
/// Interval between attempts to acquire the node's copy permit.
const PERMIT_RETRY: Duration = Duration::from_millis(500);
/// Minimum interval between reports of the remaining size, each of which the manager writes to the API.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// A request to flatten a replica.
pub(super) struct Flattening {
    /// The value of [`ReadyDisk::opening`] when the request arrived.
    opening: Uuid,
    /// `None` once the replica is independent.
    root: Option<Root>,
    held: Option<OwnedSemaphorePermit>,
    /// The space for the rest of the named root.
    grant: Option<(String, Grant)>,
    pause: Duration,
    reported: pb::FlattenProgress,
    reported_at: Instant,
}

impl Flattening {
    /// Returns the delay before the next step, or `None` if no step remains.
    pub(super) fn pause(&self) -> Option<Duration> {
        self.root.as_ref().map(|_| self.pause)
    }
}

#[derive(Clone)]
struct Root {
    lvol: String,
    /// The cluster at which to continue, or `None` before the first batch.
    next: Option<u64>,
    remaining_bytes: u64,
}

fn progress(root: Option<&Root>, message: String) -> pb::FlattenProgress {
    let remaining_bytes = root.map_or(0, |root| root.remaining_bytes);
    pb::FlattenProgress { complete: root.is_none(), remaining_bytes, message }
}

/// Reports the progress, and the space that the snapshots now occupy.
async fn report(owner: &mut ReplicaOwner, flattening: Option<&Flattening>) {
    owner.driver.flatten = flattening.map(|flattening| (flattening.opening, flattening.reported.clone()));
    owner.refresh_snapshots().await;
}

/// Starts or cancels flattening.
pub(super) async fn request(
    owner: &mut ReplicaOwner,
    flattening: &mut Option<Flattening>,
    cancel: bool,
) -> Result<(), AgentError> {
    if cancel {
        flattening.take_if(|flattening| flattening.root.is_some());
    } else if flattening.as_ref().is_none_or(|known| Some(known.opening) != owner.state.opening()) {
        let disk = owner.require_disk()?;
        if owner.state.opening() != Some(disk.opening) {
            return Err(AgentError::Unavailable(format!("replica '{}' is not running", owner.name())));
        }
        let root = find_root(owner, &disk).await?;
        *flattening = Some(Flattening {
            opening: disk.opening,
            reported: progress(root.as_ref(), String::new()),
            reported_at: Instant::now(),
            root,
            held: None,
            grant: None,
            pause: Duration::ZERO,
        });
    }
    report(owner, flattening.as_ref()).await;
    Ok(())
}

/// Copies one batch and schedules the next step.
pub(super) async fn step(owner: &mut ReplicaOwner, flattening: &mut Option<Flattening>) {
    let current = flattening.take().filter(|flattening| Some(flattening.opening) == owner.state.opening());
    let Some(mut state) = current else { return };
    // Releasing the permit passes it to a waiting snapshot copy, which has priority because it restores redundancy.
    drop(state.held.take());
    let began = Instant::now();
    let (pause, message) = match (owner.driver.replicas.copy_permit.clone().try_acquire_owned(), state.root.clone()) {
        (Ok(permit), Some(root)) => match flatten_batch(owner, root, &mut state.grant).await {
            Ok(root) => {
                state.held = root.is_some().then_some(permit);
                state.grant.take_if(|_| root.is_none());
                state.root = root;
                (began.elapsed(), String::new())
            }
            Err(error) => (PAUSE, error.to_string()),
        },
        _ => (PERMIT_RETRY, String::new()),
    };
    let now = progress(state.root.as_ref(), message);
    let is_urgent = now.complete || now.message != state.reported.message;
    let is_due = is_urgent || (now != state.reported && state.reported_at.elapsed() >= REPORT_INTERVAL);
    if is_due {
        state.reported = now;
        state.reported_at = Instant::now();
    }
    *flattening = Some(Flattening { pause, ..state });
    if is_due {
        report(owner, flattening.as_ref()).await;
    }
}

/// Returns the root with which to continue.
async fn flatten_batch(
    owner: &ReplicaOwner,
    root: Root,
    grant: &mut Option<(String, Grant)>,
) -> Result<Option<Root>, AgentError> {
    let disk = owner.require_disk()?;
    // Taking or deleting a snapshot may have made another lvol the root.
    if !is_root(owner, &disk, &root.lvol).await? {
        return find_root(owner, &disk).await;
    }
    let cluster = disk.cluster_bytes.max(1);
    let bytes = root.remaining_bytes.min(BATCH_BYTES.next_multiple_of(cluster));
    grant.take_if(|(lvol, _)| *lvol != root.lvol);
    if grant.is_none() && owner.state.has_guaranteed_snapshot() && root.lvol != owner.known_record()?.data_name() {
        let granted = owner.driver.ledger().admit(&disk, Request::Growth(owner.name(), root.remaining_bytes)).await?;
        *grant = Some((root.lvol.clone(), granted));
    }
    let lvol = disk.lvol_alias(&root.lvol);
    let first = root.next.unwrap_or(0);
    let next = disk.plane.client.addax_lvol_flatten(&lvol, first, bytes / cluster).await?;
    let remaining_bytes = root.remaining_bytes.saturating_sub(bytes);
    if next.is_some() && remaining_bytes > 0 {
        return Ok(Some(Root { next, remaining_bytes, ..root }));
    }
    find_root(owner, &disk).await
}

async fn is_root(owner: &ReplicaOwner, disk: &ReadyDisk, lvol: &str) -> Result<bool, AgentError> {
    match disk.plane.client.relatives_of(&disk.lvol_alias(lvol)).await {
        Ok(relatives) => Ok(relatives.base_snapshot.is_some_and(|parent| !belongs_to(owner.name())(&parent))),
        Err(error) if error.is_not_found() => Ok(false),
        Err(error) => Err(error.into()),
    }
}

async fn find_root(owner: &ReplicaOwner, disk: &ReadyDisk) -> Result<Option<Root>, AgentError> {
    let client = &disk.plane.client;
    let mut lvols = client.lvols_of(&disk.store).await?;
    let is_own = belongs_to(owner.name());
    lvols.retain(|lvol| is_own(&lvol.name));
    if let Some(dropped) = lvols.iter().find(|lvol| lvol.is_dropped) {
        return Err(AgentError::Unavailable(format!("lvol {} is being dropped", dropped.name)));
    }
    for lvol in lvols {
        if !is_root(owner, disk, &lvol.name).await? {
            continue;
        }
        let name = LvolName { lvol_name: disk.lvol_alias(&lvol.name) };
        let shared = client.request(method::addax_lvol_get_shared_clusters, &name).await?;
        let remaining_bytes = shared.saturating_mul(disk.cluster_bytes);
        return Ok(Some(Root { lvol: lvol.name, next: None, remaining_bytes }));
    }
    // A disk that has just been closed shows no root either, so confirm that the head still exists.
    client.relatives_of(&disk.lvol_alias(owner.known_record()?.data_name())).await?;
    Ok(None)
}
