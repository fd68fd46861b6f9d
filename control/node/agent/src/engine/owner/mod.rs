//! The owner task of one engine. It opens the volume, keeps it open, and closes it.
//!
//! This file holds the task, its state and its wake-up sources. The steps of each phase are in `opening` and `running`.
//! Calls are handled in `commands`, `snapshots`, `reverts`, `restores`, `loads` and `expansion`, and status is
//! reported in `status`.
//! `facts` records on the replicas what must never be forgotten, and `cutoff` disconnects the hosts of an
//! engine that is cut off.
//!
//! *States.*
//! ```text
//!            ┌────────── backoff ◀── attempt failed ──┐
//!            ▼                                        │
//! Waiting (data plane down) ──▶ Opening ──────────────┴──▶ Lost (another engine has the volume): needs a new request
//!            ▲                     │ mirror runs
//!            └── data plane gone, mirror stopped ── Open
//!                                  │ StopEngine
//!                                  ▼ closed, removed
//! ```
//! *Invariants.*
//! - The phase follows the [`Lifecycle`], which decides whether and how the volume is opened. Only `opening` changes it.
//! - In `Open`, a separate task serves membership updates, so that no call to the owner delays an acknowledgement.
//! - A closing mirror is not exported again, even if the close call has failed. If the close completes after the stop
//!   request has failed, the owner reopens the volume with a new mirror, unless a manager repeats the stop request.
//! - If all replicas may have lost acknowledged writes, the hosts that may have seen those writes are denied. Each host
//!   stays denied until a manager removes it from the allow-list, which shows that it has detached. It may then be
//!   added again (acknowledgement, rule 1). The replicas store the denial, so every later engine applies it
//!   (irreversible facts, rule 30).
//!
//! *Failures.* A lost leg whose data plane has restarted is fenced again in the same epoch, so that it can return
//! within the mirror's grace period. A rebuild target without a leg is reconnected. Both are retried with a backoff
//! from [`REPAIR_BACKOFF_MIN`] to [`REPAIR_BACKOFF_MAX`]. The rebuild of a target that stays [`unconnected`] is abandoned.
//!
//! # Example: a close cannot drain
//!
//! 1. A manager calls `StopEngine` during `Open`. The owner makes the hosts queue their commands, and requests the
//!    close of the mirror.
//! 2. The close has begun, but does not complete within `CLOSE_DEADLINE`, because the in-sync replicas are unreachable.
//! 3. The owner records the checkpoints and deletes the mirror, which fails the commands that it holds. The shutdown is
//!    unclean.
//! 4. The owner deletes the engine log and removes the frontend. It deletes the desired state last, so that an agent
//!    that crashes earlier still knows the volume.

mod commands;
mod cutoff;
mod expansion;
mod facts;
mod loads;
mod lookups;
mod opening;
mod restores;
mod reverts;
mod running;
mod snapshots;
mod status;
mod unconnected;
mod verdicts;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use addax_api::facts::{Binding, PartialRestore, VolumeFacts};
use addax_api::volume::Rollback;
use addax_owner::attempt::FailedAttempts;
use addax_owner::lifecycle::Lifecycle;
use addax_owner::recorder::Recorder;
use addax_proto::engine_v1 as pb;
use engine_rpc::request::Verdict;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::build::Identity;
use super::device::Device;
use super::log::EngineLog;
use super::open::{OpenFailure, Opened, Progress};
use super::{
    BegunRestore, DesiredStore, EngineContext, FailedDeletions, Fill, LoadChange, RevertRequest, SettledReplicas,
    Signals,
};
use crate::error::AgentError;
use crate::job_export::JobExport;
use crate::replica::DesiredHead;
use crate::rpc::{Departure, LegStatus, MirrorConfig, MirrorIntegrity};
use crate::state::{AccessPolicy, DesiredEngine, DesiredMember};
use crate::supervise::process::ProcessId;
use crate::supervise::{Plane, PlaneStatus};

/// Deadline of closing a mirror: drain, flush, and the final membership update. After it, the close is unclean.
const CLOSE_DEADLINE: Duration = Duration::from_secs(45);
/// Deadline of removing a leg, which needs a membership update.
const REMOVE_DEADLINE: Duration = Duration::from_secs(20);
/// Backoff for reconnecting lost legs and rebuild targets without a leg.
const REPAIR_BACKOFF_MIN: Duration = Duration::from_millis(250);
const REPAIR_BACKOFF_MAX: Duration = Duration::from_secs(5);

type Reply<T> = oneshot::Sender<Result<T, AgentError>>;

/// A request to the owner task.
#[derive(Debug)]
pub(super) enum Command {
    Start { desired: Box<DesiredEngine>, reply: Reply<pb::Engine> },
    Stop { reply: Reply<u64> },
    AddReplica { member: DesiredMember, reply: Reply<pb::Engine> },
    RemoveReplica { replica: String, reply: Reply<pb::Engine> },
    SetHosts { hosts: Vec<String>, access_policy: AccessPolicy, reply: Reply<pb::Engine> },
    Configure { settings: pb::EngineSettings, reply: Reply<pb::Engine> },
    SetVerdict { round: u64, verdict: Verdict, reply: Reply<pb::Engine> },
    Snapshot { snapshot: Uuid, rank: Option<addax_space::DropRank>, reply: Reply<pb::Snapshot> },
    Revert { request: RevertRequest, reply: Reply<pb::RevertedVolume> },
    DeleteSnapshot { snapshot: Uuid, reply: Reply<FailedDeletions> },
    ExportForRestore { reply: Reply<JobExport> },
    BeginRestore { binding: Binding, partial: PartialRestore, reply: Reply<(JobExport, BegunRestore)> },
    FinishRestore { generation: u64, reply: Reply<()> },
    ChangeLoad { change: LoadChange, reply: Reply<VolumeFacts> },
    Fill { source_id: String, reply: Reply<Option<Fill>> },
    SettledReplicas { reply: Reply<SettledReplicas> },
    Expand { size: u64, reply: Reply<u64> },
    Verify { request: pb::VerifyVolumeRequest, reply: Reply<pb::Engine> },
}

enum Phase {
    /// Not open. The owner retries after a backoff or when the data plane comes up.
    Waiting {
        reason: String,
    },
    Opening(Opening),
    Open(Box<Open>),
    /// Not open, and not retried until a manager requests it.
    Lost(String),
}

struct Opening {
    plane: Arc<Plane>,
    task: JoinHandle<Result<Opened, OpenFailure>>,
    progress: watch::Receiver<Progress>,
    /// Whether the volume is reopened from the log.
    is_reopen: bool,
}

struct Open {
    plane: Arc<Plane>,
    device: Device,
    identity: Identity,
    config: MirrorConfig,
    legs: Vec<LegStatus>,
    /// Incarnation ID of each replica's data plane when the replica was last fenced.
    planes: BTreeMap<String, String>,
    frozen: bool,
    resyncing: bool,
    /// The mirror keeps the evidence of a power loss, because the replicas have not recorded the denied hosts yet.
    hosts_must_detach: bool,
    /// Data corruption that the mirror has detected.
    integrity: Option<MirrorIntegrity>,
    /// The settings that the mirror is known to have.
    settings: Option<pb::EngineSettings>,
    /// The mirror's wait for a verdict (the faulty side leaves, rule 34).
    verdicts: verdicts::Verdicts,
    cutoff: cutoff::Cutoff,
    /// Why replicas that no longer have a leg were removed.
    departures: Vec<Departure>,
    /// Queries to the agents of replicas that are not connected.
    lookups: lookups::Lookups,
    unconnected: unconnected::Unconnected,
    recorder: Recorder,
    /// Why the volume is not exported yet.
    unexported: Option<String>,
    /// Path of a node-local frontend.
    path: String,
    /// Whether the close has started, after which no host may write.
    closing: bool,
    stop_updates: CancellationToken,
}

impl Open {
    fn has_leg(&self, replica: &str) -> bool {
        self.legs.iter().any(|leg| leg.replica == replica)
    }

    /// Returns the rebuild targets that the record names and that have no leg.
    fn targets_without_leg(&self) -> Vec<String> {
        self.config.rebuilding.iter().filter(|replica| !self.has_leg(replica)).cloned().collect()
    }

    /// Returns the head that a replica must serve, according to the mirror's record. That head is always current,
    /// because a revert stops the mirror.
    fn head_desired(&self, replica: &str) -> DesiredHead {
        let head = self.config.snapshots.head.clone();
        let of = self.config.snapshots.head_parent.clone();
        DesiredHead { head, of, member: self.config.in_sync.iter().any(|name| name == replica) }
    }

    /// Stops the background tasks. The device itself keeps running.
    fn release(&self) {
        self.stop_updates.cancel();
    }
}

pub(super) struct EngineOwner {
    desired: DesiredEngine,
    /// The desired state, as seen by an open in progress.
    published: watch::Sender<DesiredEngine>,
    lifecycle: Lifecycle<ProcessId>,
    /// The origin of the state machines' clock.
    started: Instant,
    phase: Phase,
    unserved: Arc<Mutex<FailedAttempts>>,
    /// The latest rollback that an open attempt or a mirror has found on each replica (rollback detection, rule 24).
    rollbacks: BTreeMap<String, Rollback>,
    log: EngineLog,
    /// The record of a mirror that was serving the volume's ublk device after the agent had lost its state. It is kept
    /// here, because even a failed attempt to open the volume removes that mirror.
    ublk_server: Option<mirror_core::Config>,
    repair_at: Option<Instant>,
    repair_backoff: Duration,
    stopping: bool,
    /// Whether the export of a restore may still exist.
    restore_exported: bool,
    /// Has a receiver for each handle on the gate that a loader holds.
    gates: watch::Sender<()>,
    context: EngineContext,
    requests: DesiredStore,
    signals: Arc<Signals>,
    /// The desired engine image, watched by the supervisor of a dedicated process.
    image: watch::Sender<String>,
}

/// What woke the owner.
enum Wake {
    Command(Option<Command>),
    Plane(bool),
    Changes,
    Opened(Box<Result<Opened, OpenFailure>>),
    /// An open has made progress that must be published.
    Progress,
    /// The agent of a replica that is not connected has reported its state.
    Found(Box<pb::Replica>),
    Timer,
    Shutdown,
}

impl EngineOwner {
    pub(super) fn new(
        desired: DesiredEngine,
        asked: bool,
        context: EngineContext,
        requests: DesiredStore,
        signals: Arc<Signals>,
        image: watch::Sender<String>,
    ) -> Self {
        let published = watch::Sender::new(desired.clone());
        let phase = Phase::Waiting { reason: "starting".to_owned() };
        let served = desired.served.as_ref().map(|served| served.instance.clone());
        let log = EngineLog::new(&context.boot_files, &desired.volume);
        Self {
            log,
            lifecycle: Lifecycle::new(desired.instances.clone(), served, asked),
            started: Instant::now(),
            desired,
            published,
            phase,
            unserved: Arc::default(),
            rollbacks: BTreeMap::new(),
            ublk_server: None,
            repair_at: None,
            repair_backoff: REPAIR_BACKOFF_MIN,
            stopping: false,
            restore_exported: false,
            gates: watch::Sender::new(()),
            context,
            requests,
            signals,
            image,
        }
    }

    /// Runs the task. Returns true if the volume was closed, and false if the agent is shutting down.
    pub(super) async fn run(mut self, mut commands: mpsc::Receiver<Command>) -> bool {
        let mut plane = self.context.plane.clone();
        plane.mark_changed();
        self.load_log().await;
        loop {
            self.tell();
            match self.wait(&mut commands, &mut plane).await {
                Wake::Command(Some(Command::Stop { reply })) => {
                    let result = self.stop().await;
                    let stopped = result.is_ok();
                    if stopped {
                        // The caller cannot do this, because it may have timed out or been killed meanwhile.
                        self.context.hub.remove(crate::hub::Key::Engine(self.desired.volume.clone()));
                        commands.close();
                    }
                    let _ = reply.send(result);
                    if stopped {
                        return true;
                    }
                }
                Wake::Command(Some(command)) => self.apply(command).await,
                Wake::Command(None) | Wake::Shutdown | Wake::Plane(false) => {
                    self.stop_tasks();
                    return false;
                }
                Wake::Plane(true) => self.plane_changed(),
                Wake::Changes => {
                    self.refresh(false).await;
                    if let Err(error) = self.settle_outdated_devices().await {
                        tracing::warn!(volume = %self.desired.volume, %error, "cannot record the hosts' devices yet");
                        // The task that watches the connections wakes the owner again after a pause.
                        self.signals.connections.notify_one();
                    }
                }
                Wake::Opened(result) => self.opened(*result).await,
                Wake::Found(replica) => self.reconnect(*replica).await,
                Wake::Progress | Wake::Timer => {}
            }
            self.advance().await;
        }
    }

    async fn wait(&mut self, commands: &mut mpsc::Receiver<Command>, plane: &mut watch::Receiver<PlaneStatus>) -> Wake {
        let shutdown = self.context.shutdown.clone();
        let timer = match &self.phase {
            Phase::Waiting { .. } if self.context.plane.borrow().plane.is_some() => self.retry_at(),
            Phase::Open(open) => self.repair_at.into_iter().chain(open.cutoff.check_at).min(),
            _ => None,
        };
        let background = async {
            let Opening { task, progress, .. } = match &mut self.phase {
                Phase::Opening(opening) => opening,
                Phase::Open(open) => return Wake::Found(Box::new(open.lookups.next().await)),
                Phase::Waiting { .. } | Phase::Lost(_) => return std::future::pending().await,
            };
            tokio::select! {
                biased;
                ended = task => Wake::Opened(Box::new(ended.unwrap_or_else(|error| {
                    Err(AgentError::Internal(format!("the task that opens the volume failed: {error}")).into())
                }))),
                Ok(()) = progress.changed() => Wake::Progress,
            }
        };
        let sleep = async {
            match timer {
                Some(at) => tokio::time::sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = shutdown.cancelled() => Wake::Shutdown,
            command = commands.recv() => Wake::Command(command),
            changed = plane.changed() => Wake::Plane(changed.is_ok()),
            () = self.signals.changes.notified() => Wake::Changes,
            wake = background => wake,
            () = sleep => Wake::Timer,
        }
    }

    /// Performs the work that is due: starts an open, reconnects legs, or exports the volume.
    async fn advance(&mut self) {
        match &self.phase {
            Phase::Waiting { .. } if self.retry_at().is_some_and(|at| at <= Instant::now()) => self.begin().await,
            Phase::Open(_) if self.repair_at.is_some_and(|at| at <= Instant::now()) => {
                let pause = self.repair_backoff;
                self.refresh(true).await;
                // Restore the backoff, because `refresh` resets it even if the problem is not new.
                self.repair_backoff = pause;
                self.repair().await;
            }
            _ => {}
        }
        self.settle_cutoff().await;
    }
}
