//! Copies a snapshot from other replicas into an lvol on this node.
//!
//! This module has the copy task and the source agent's side of a copy. The task exports the lvol only to the source's
//! data plane, requests one part after another from the source's agent, and reports progress. [`Destination`] orders these
//! steps, and sizes the lvol.
//!
//! *Invariants.*
//! - A part is complete once it is durable on this node. The copy can then continue from any source, because all
//!   sources have the same data.
//! - One copy runs per node at a time. Host I/O has priority: the task pauses after each part for as long as the part
//!   took, and sources obey their node's rebuild rate limit.
//! - A source verifies each part before it copies it (see `allocations`), and repairs what it cannot read (see `repair`).
//! - A source needs no state between parts. It connects and disconnects for each one.
//! - The disk's [`Ledger`] grants the space of a guaranteed snapshot as a whole, before anything is copied.
//!
//! *Failures.* The task tries the next source. If all fail, it reports the failure after [`PAUSE`].

use std::net::SocketAddr;
use std::time::Duration;

use addax_api::nqn::{copy_host_nqn, copy_nqn};
use addax_owner::replica::{CopyStatus, Copying, Destination, Source};
use addax_proto::engine_v1 as pb;
use addax_space::Request;
use engine_rpc::lvol::CopyDifference;
use engine_rpc::method;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use super::commands::Located;
use super::export::serial;
use super::peers::Peers;
use super::requests::{CopyRequest, PartRequest};
use crate::declarations::Holder;
use crate::disk::{Grant, Ledger, ReadyDisk};
use crate::error::AgentError;
use crate::extents::collect_extents;
use crate::keys::Keys;
use crate::rpc::{AttachParams, Listener, NewSubsystem};
use addax_nbd::ranges::subtract;

/// Delay before a failure is reported, and therefore before the next attempt.
pub(super) const PAUSE: Duration = Duration::from_secs(5);
/// Deadline for the source to copy one part. The destination waits `PART_SLACK` longer for the response.
const PART_DEADLINE: Duration = Duration::from_secs(30);
const PART_SLACK: Duration = Duration::from_secs(10);
/// Minimum and maximum size of a part in bytes, and the target duration of copying one part.
const PART_MIN: u64 = 1 << 20;
pub(super) const PART_MAX: u64 = 64 << 20;
const PART_TIME: Duration = Duration::from_millis(100);
/// A transfer's reported progress is rounded down to a multiple of `1 / STEPS` of its total size.
const STEPS: u64 = 20;
const ATTACH_DEADLINE: Duration = Duration::from_secs(5);

/// Progress of a copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    /// Byte offset up to which the copy is complete.
    pub(super) done: u64,
    /// Total size in bytes, or 0 until a source has reported it.
    pub(super) total: u64,
    /// Why the last attempt has failed. It is empty while the copy waits for its turn, because the manager reports any message as a fault.
    pub(super) message: String,
    /// The result, or `None` while the copy runs.
    pub(super) ended: Option<CopyStatus>,
}

/// A copy in progress. Dropping it aborts the copy.
#[derive(Debug)]
pub(super) struct Transfer {
    progress: watch::Receiver<Progress>,
    _task: AbortOnDropHandle<()>,
}

/// Waits for the next progress report of a copy, or forever if there is no copy.
pub(super) async fn next_progress(copying: &mut Option<Copying<Transfer>>) -> CopyStatus {
    let Some(copying) = copying else { return std::future::pending().await };
    let progress = &mut copying.transfer.progress;
    let has_exited = progress.changed().await.is_err();
    let Progress { done, ended, .. } = *progress.borrow();
    match ended {
        Some(status) => status,
        None if has_exited => CopyStatus::Failed { done },
        None => CopyStatus::Running { done },
    }
}

/// Returns the progress of a copy.
pub(super) fn describe(copying: &Copying<Transfer>) -> pb::SnapshotCopy {
    let now = copying.transfer.progress.borrow();
    let snapshot = copying.snapshot.to_string();
    let message = now.message.clone();
    // Round the progress, because the manager writes every change to the API.
    let step = (now.total / STEPS).max(1);
    pb::SnapshotCopy { snapshot, done_bytes: now.done / step * step, total_bytes: now.total, message }
}

/// State of the copy task.
pub(super) struct Copy {
    pub(super) destination: Destination<ReadyDisk>,
    /// `None` if the copy needs no grant.
    pub(super) ledger: Option<Ledger>,
    pub(super) address: SocketAddr,
    pub(super) request: CopyRequest,
    /// The agents of the sources.
    pub(super) peers: Peers,
}

/// An attempt to copy from one source.
struct Attempt<'a> {
    copy: &'a Copy,
    holder: &'a Holder,
    /// The host NQN and the keys with which the source connects.
    host: String,
    keys: Keys,
    progress: &'a watch::Sender<Progress>,
}

impl Copy {
    pub(super) fn start(self) -> Transfer {
        let (progress, receiver) = watch::channel(Progress { done: self.destination.done, ..Progress::default() });
        Transfer { progress: receiver, _task: AbortOnDropHandle::new(tokio::spawn(self.run(progress))) }
    }

    async fn run(self, progress: watch::Sender<Progress>) {
        let wait = |message: &str| progress.send_modify(|now| now.message = message.to_owned());
        let Ok(turn) = self.peers.local.copy_permit.acquire().await else { return };
        let mut failures = Vec::new();
        let mut refusal = None;
        for holder in &self.request.holders {
            match self.copy_from(holder, &progress).await {
                Ok(()) => return progress.send_modify(|now| now.ended = Some(CopyStatus::Complete)),
                Err(AgentError::NoSpace(why)) if self.ledger.is_some() => {
                    refusal = Some(why);
                    break;
                }
                Err(error) => {
                    tracing::warn!(replica = %self.destination.replica, snapshot = %self.request.snapshot, from = holder.replica, %error,
                        "copying a snapshot has failed");
                    failures.push(format!("{}: {error}", holder.replica));
                }
            }
        }
        drop(turn);
        wait(
            &refusal
                .clone()
                .unwrap_or_else(|| format!("no replica could provide the snapshot: {}", failures.join("; "))),
        );
        sleep(PAUSE).await;
        let failed = |done| if refusal.is_some() { CopyStatus::Refused } else { CopyStatus::Failed { done } };
        progress.send_modify(|now| now.ended = Some(failed(now.done)));
    }

    /// Requests the space of the clusters that remain to be copied from the byte offset `done` on.
    async fn reserve(&self, holder: &Holder, done: u64) -> Result<Option<Grant>, AgentError> {
        let Some(ledger) = &self.ledger else { return Ok(None) };
        let Destination { replica, disk, base, .. } = &self.destination;
        let extents = |base| {
            collect_extents(None, move |first| {
                self.peers.compare_snapshots(holder, (self.request.snapshot, base), first)
            })
        };
        let mut needed = extents(*base).await?;
        if base.is_some() {
            // A cluster that was trimmed since the base differs, but takes no space.
            needed = subtract(&needed, &subtract(&needed, &extents(None).await?));
        }
        let cluster = disk.cluster_bytes.max(1);
        let mut next = done / cluster;
        let mut clusters = 0;
        for extent in needed {
            let end = extent.end.div_ceil(cluster).max(next);
            clusters += end - next.max(extent.start / cluster);
            next = end;
        }
        ledger.admit(disk, Request::Copy(replica, clusters * cluster)).await.map(Some)
    }

    async fn copy_from(&self, holder: &Holder, progress: &watch::Sender<Progress>) -> Result<(), AgentError> {
        let done = progress.borrow().done;
        let _grant = self.reserve(holder, done).await?;
        let host = copy_host_nqn(&Uuid::new_v4().to_string());
        let keys = Keys::generate(self.request.encrypted)?.towards(self.peers.is_local(&holder.replica));
        self.destination.receive(&mut Attempt { copy: self, holder, host, keys, progress }).await
    }
}

impl Source for Attempt<'_> {
    async fn size(&mut self) -> Result<u64, AgentError> {
        let Copy { peers, request, .. } = self.copy;
        // Only the size in the response is needed, so the comparison starts at the end of the snapshot.
        Ok(peers.compare_snapshots(self.holder, (request.snapshot, None), request.size).await?.size_bytes)
    }

    async fn export(&mut self) -> Result<(), AgentError> {
        let Destination { replica, disk, lvol, .. } = &self.copy.destination;
        let client = &disk.plane.client;
        let nqn = copy_nqn(replica);
        let serial = serial(lvol);
        let model = "Addax Copy";
        let new = NewSubsystem { nqn: &nqn, serial: &serial, model, max_namespaces: 1, path: None };
        client.nvmf_create_subsystem(&new).await?;
        let uuid = Uuid::new_v5(lvol, b"copy");
        client.nvmf_subsystem_add_ns(&nqn, 1, &lvol.to_string(), uuid).await?;
        client.nvmf_subsystem_add_listener(&nqn, &Listener::tcp(self.copy.address)).await?;
        disk.plane.add_host(&nqn, &self.host, &self.keys).await
    }

    async fn send(&mut self) -> Result<(), AgentError> {
        let Self { copy, holder, host, keys, progress } = &*self;
        let Destination { replica, base, .. } = &copy.destination;
        let mut done = progress.borrow().done;
        let mut most = PART_MIN;
        loop {
            let request = PartRequest {
                snapshot: copy.request.snapshot,
                base: *base,
                target: copy.address,
                nqn: copy_nqn(replica),
                host: host.clone(),
                keys: keys.clone(),
                first: done,
                most,
            };
            let began = Instant::now();
            let asked = timeout(PART_DEADLINE + PART_SLACK, copy.peers.send_snapshot(holder, request));
            let late = || AgentError::Unavailable("the source did not respond in time".to_owned());
            let sent = asked.await.map_err(|_| late())??;
            let took = began.elapsed();
            if sent.next_byte <= done && sent.next_byte < sent.size_bytes {
                return Err(AgentError::Internal(format!("no progress at byte {done}")));
            }
            done = sent.next_byte;
            progress.send_modify(|now| {
                now.done = sent.next_byte;
                now.total = sent.size_bytes;
            });
            if sent.next_byte >= sent.size_bytes {
                return Ok(());
            }
            most = next_part(most, took);
            if sent.copied_bytes > 0 {
                sleep(took).await;
            }
        }
    }
}

/// Returns the size of the next part. Parts grow while they complete quickly, which amortizes the cost of connecting.
fn next_part(bytes: u64, took: Duration) -> u64 {
    if took < PART_TIME {
        (bytes * 2).min(PART_MAX)
    } else if took > PART_TIME * 4 {
        (bytes / 2).max(PART_MIN)
    } else {
        bytes
    }
}

/// Copies a part of a snapshot on this node onto another data plane's namespace. Returns `None` if the part has an
/// unreadable block that was not marked there.
pub(super) async fn send(
    Located { disk, lvol, base }: &Located,
    request: PartRequest,
    mark_unreadable: bool,
) -> Result<Option<pb::SendSnapshotResponse>, AgentError> {
    let client = &disk.plane.client;
    // Use one controller name per target, so that a connection left by a cancelled call is closed first.
    let target = Uuid::new_v5(&Uuid::NAMESPACE_OID, request.nqn.as_bytes());
    let name = format!("c.{}", target.simple());
    client.bdev_nvme_detach_controller(&name).await?;
    let params = AttachParams {
        name: name.clone(),
        trtype: "tcp".to_owned(),
        adrfam: if request.target.is_ipv6() { "ipv6" } else { "ipv4" }.to_owned(),
        traddr: request.target.ip().to_string(),
        trsvcid: request.target.port().to_string(),
        subnqn: request.nqn,
        hostnqn: request.host,
        ctrlr_loss_timeout_sec: 0,
        reconnect_delay_sec: 0,
        fast_io_fail_timeout_sec: 0,
        addax_no_replay: true,
        ddgst: true,
    };
    let cluster = disk.cluster_bytes.max(1);
    let part = CopyDifference {
        lvol_name: lvol.clone(),
        base_name: base.clone(),
        bdev_name: format!("{name}n1"),
        first_cluster: request.first / cluster,
        max_clusters: request.most.div_ceil(cluster).max(1),
        mark_unreadable,
    };
    let sent = match disk.plane.attach(&params, &request.keys, ATTACH_DEADLINE).await {
        Ok(_) => match client.request_within(method::addax_lvol_copy_difference, &part, PART_DEADLINE).await {
            Err(error) if error.is_unreadable() => Ok(None),
            copied => copied.map(Some).map_err(AgentError::from),
        },
        Err(error) => Err(error),
    };
    // Detaching also ends a copy call that hangs.
    client.bdev_nvme_detach_controller(&name).await?;
    Ok(sent?.map(|sent| pb::SendSnapshotResponse {
        next_byte: sent.next_cluster.saturating_mul(cluster),
        size_bytes: sent.clusters.saturating_mul(cluster),
        copied_bytes: sent.copied_clusters.saturating_mul(cluster),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_grow_while_they_are_quick_and_shrink_when_they_are_slow() {
        let ms = Duration::from_millis;
        assert_eq!(next_part(PART_MIN, ms(10)), 2 * PART_MIN);
        assert_eq!(next_part(PART_MAX, ms(10)), PART_MAX);
        assert_eq!(next_part(8 << 20, ms(200)), 8 << 20);
        assert_eq!(next_part(8 << 20, ms(1000)), 4 << 20);
        assert_eq!(next_part(PART_MIN, ms(9000)), PART_MIN);
    }
}
