//! The owner task of one replica, which manages its record, lvols, export and epoch.
//!
//! *States.* `Stopped` (not exported), `Starting` (the disk is unavailable or the export failed; retried), `Running`,
//! and `Error` (damaged; retried on a start request, or once its damaged lvols are deleted). A *deleted* replica is no
//! longer reported, and its lvols are deleted when its disk returns or accepts writes again.
//!
//! *Invariants.*
//! - Fencing proceeds in this order: validate, end and drain all sessions, persist the engine's epoch and incarnation
//!   ID, admit the new host. A crash between any two steps leaves either no host admitted, or the old host with the old
//!   record.
//! - A fence request that expects another boot ID changes nothing, because the engine must first learn what may have
//!   been lost (acknowledgement, rule 1).
//! - A fence request for the same epoch and incarnation ID also drains existing sessions, so every session starts with
//!   no I/O in flight.
//! - The session of an engine whose node was revoked is ended, and the allow-list is emptied. The record does not change.
//! - Whether the replica should run is durable, so the agent and data plane can restart without a manager.
//! - A record is created before its lvol, and only if no lvol has that name. Therefore, if an lvol has the replica's
//!   name but the record does not have its UUID yet, the lvol was created for this replica and is empty. An lvol that
//!   has neither a record nor an accompanying meta lvol is unmanaged: it is never used as a replica and never deleted
//!   (deletion, rule 22).
//! - A disk is not used until the record has been compared with it, which happens each time the disk is opened (see
//!   `label`).
//! - The meta lvol carries the label, so it is created after the data lvol and deleted last. A new meta lvol must read
//!   as zeroes, so an existing one that the record does not name yet is deleted and recreated.
//! - The replica is registered on its disk before its record is created. An owner without a record exits and frees the
//!   name, even if the caller has gone.
//!
//! *Failures.* When a disk is reopened after its device or data plane was unavailable, the replica is exported again
//! with an empty allow-list. Failed steps are retried every [`RETRY`].

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use addax_api::facts::VolumeFacts;
use addax_api::nqn::replica_nqn;
use addax_api::reason::DiskReason;
use addax_api::volume::Rollback;
use addax_proto::engine_v1 as pb;
use engine_rpc::lvol::DamagedLvol;
use pb::event::Object;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use super::chains::Located;
use super::checksums::Checksums;
use super::clones::SourceCheck;
use super::copies::{Copier, CopyRequest, Copying, next_progress};
use super::export::Lvols;
use super::fallback::RebuildWatch;
use super::flatten::Flattening;
use super::heads::{HEAD_CLEANUP_INTERVAL, promoted_to};
use super::merge::Merge;
use super::permit::{Permit, read_superblock};
use super::repair::monitor::{self, Findings};
use super::restore::belongs_to;
use super::retained::RETAINED_CHECK_INTERVAL;
use super::snapshots::Listing;
use super::tree::Reshaping;
use super::{
    DesiredReplica, HeadRequest, Promotion, ReplicaContext, Replicas, SnapshotRequest, export, foreign, host_nqn,
    rollback,
};
use crate::disk::{ChecksumTable, Claim, DiskState, Disks, Ledger, MIB, NotReady, ReadyDisk, Usage};
use crate::error::AgentError;
use crate::hub::Key;
use crate::membership_store::describe_rollback;
use crate::state::{BLOCK_SIZE, MetaArea, ReplicaRecord, Unrepaired, meta_lvol_name, non_empty};

/// Pause before a failed export is tried again.
const RETRY: Duration = Duration::from_secs(1);
/// Pause before a deletion is tried again on a disk that fails writes.
const DELETION_RETRY: Duration = Duration::from_secs(30);

pub(super) type Reply<T> = oneshot::Sender<Result<T, AgentError>>;

/// A request to the owner task.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "commands are rare, and their queue is short")]
pub(super) enum Command {
    Start { desired: DesiredReplica, create: bool, reply: Reply<pb::Replica> },
    Stop { reply: Reply<()> },
    Delete { permit: Option<Permit>, reply: Reply<()> },
    Find { reply: Reply<()> },
    Describe { description: String, reply: Reply<pb::Replica> },
    Promote { promotion: Promotion, caller: Option<String>, reply: Reply<pb::Replica> },
    RecordFacts { instance: String, facts: Box<VolumeFacts>, reply: Reply<()> },
    Snapshot { request: SnapshotRequest, reply: Reply<pb::ReplicaSnapshot> },
    DeleteSnapshot { snapshot: Uuid, reply: Reply<()> },
    Snapshots { reply: Reply<Vec<pb::ReplicaSnapshot>> },
    PrepareHead { request: HeadRequest, reply: Reply<()> },
    DiscardHead { head: Uuid, reply: Reply<()> },
    PrepareFallback { request: pb::PrepareFallbackRequest, reply: Reply<pb::PrepareFallbackResponse> },
    Copy { request: CopyRequest, copier: Copier, reply: Reply<()> },
    Flatten { cancel: bool, copy_permit: Arc<Semaphore>, reply: Reply<pb::Replica> },
    ReportUnreadable { outcome: pb::CorruptionOutcome, ranges: Vec<Range<u64>>, reply: Reply<()> },
    Unrepaired { reply: Reply<Unrepaired> },
    ReportUnrepaired { unrepaired: Unrepaired, reply: Reply<()> },
    Verify { id: String, bytes_per_second: u64, reply: Reply<pb::Replica> },
    ReportVerification { progress: pb::SnapshotVerification, reply: Reply<()> },
    LocateHead { reply: Reply<Located> },
    LocateHeads { epoch: u64, reply: Reply<Located> },
    Locate { snapshot: Uuid, base: Option<Uuid>, reply: Reply<Located> },
}

/// State of the export.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Export {
    Stopped,
    /// The export is requested but does not exist, for this reason.
    Waiting(String),
    /// The replica is exported. `opening` is the value of [`ReadyDisk::opening`] when the export was created.
    Running {
        opening: Uuid,
    },
    /// Damaged.
    Damaged(String),
}

pub(super) struct ReplicaOwner {
    pub(super) name: String,
    pub(super) disk: String,
    disks: Disks,
    disk_state: watch::Receiver<DiskState>,
    pub(super) disk_usage: watch::Receiver<Arc<Usage>>,
    pub(super) context: ReplicaContext,
    /// All replicas of the node. The owner task itself must not wait for their calls.
    pub(super) replicas: Replicas,
    /// The verification of the snapshot from which a linked clone is to be created.
    pub(super) source_check: SourceCheck,
    pub(super) record: Option<ReplicaRecord>,
    /// The value of [`ReadyDisk::opening`] when the record was last compared with the disk.
    pub(super) restored: Option<Uuid>,
    /// The running comparison of the replica's checkpoint with the membership record. `checked` holds the last result.
    pub(super) check: Option<rollback::Check>,
    pub(super) checked: Option<Rollback>,
    /// Whether the activated epoch is known not to have rolled back (rule 25).
    fenced: bool,
    /// Whether the session of the admitted engine was ended because its node was revoked.
    is_shut_out: bool,
    export: Export,
    /// Whether an unwanted export may still exist, because no data plane has confirmed its removal.
    may_linger: bool,
    /// The replica's snapshots, as last listed.
    pub(super) listing: Listing,
    /// The snapshot copy in progress.
    pub(super) copying: Option<Copying>,
    /// Time and reason of the last failure to complete a copy.
    pub(super) copy_failed: Option<(Instant, String)>,
    /// The rebases and deduplications that follow a snapshot copy.
    pub(super) reshaping: Reshaping,
    /// The value of [`ReadyDisk::opening`] when interrupted copies were last finished.
    pub(super) copies_checked: Option<Uuid>,
    /// The running or completed request to flatten the replica.
    pub(super) flattening: Option<Flattening>,
    /// The snapshot deletions that need more steps, oldest first.
    pub(super) merges: VecDeque<Merge>,
    pub(super) rebuild_watch: RebuildWatch,
    pub(super) unreadable: Findings,
    pub(super) checksums: Checksums,
    /// When the deletion of the lvols last failed on a disk that fails writes.
    deletion_deferred: Option<Instant>,
}

/// A timer that keeps its deadline when another branch of a `select!` wins, so that frequent events cannot starve it.
struct Timer(Option<tokio::time::Instant>);

impl Timer {
    /// Completes once `is_armed` has been true for `delay`.
    fn fire(&mut self, is_armed: bool, delay: Duration) -> impl Future<Output = ()> {
        self.0 = is_armed.then(|| self.0.unwrap_or_else(|| tokio::time::Instant::now() + delay));
        async move {
            let Some(deadline) = self.0 else { return std::future::pending().await };
            tokio::time::sleep_until(deadline).await;
            self.0 = None;
        }
    }
}

impl ReplicaOwner {
    pub(super) fn new(name: &str, disk: &str, replicas: Replicas) -> Self {
        let disks = replicas.disks.clone();
        let disk_state = disks.state(disk);
        let disk_usage = disks.usage(disk);
        Self {
            name: name.to_owned(),
            disk: disk.to_owned(),
            disks,
            disk_state,
            disk_usage,
            context: replicas.context.clone(),
            replicas,
            source_check: SourceCheck::NotStarted,
            record: None,
            restored: None,
            check: None,
            checked: None,
            fenced: false,
            is_shut_out: false,
            export: Export::Stopped,
            may_linger: true,
            listing: Listing::default(),
            copying: None,
            copy_failed: None,
            reshaping: Reshaping::default(),
            copies_checked: None,
            flattening: None,
            merges: VecDeque::new(),
            rebuild_watch: RebuildWatch::default(),
            unreadable: Findings::default(),
            checksums: Checksums::default(),
            deletion_deferred: None,
        }
    }

    pub(super) async fn run(mut self, mut commands: mpsc::Receiver<Command>) {
        self.load().await;
        // Set once the replica exists or a command has arrived. From then on, an owner without a record exits.
        let mut exit_without_record = self.record.is_some();
        // Mark the state as seen before `settle` reads it, so that a change during `settle` still wakes the loop.
        self.disk_state.mark_unchanged();
        self.settle().await;
        let shutdown = self.context.shutdown.clone();
        let [mut retry_timer, mut cleanup_timer, mut tree_timer, mut flatten_timer] = [const { Timer(None) }; 4];
        let mut retained_timer = Timer(None);
        let mut merge_timer = Timer(None);
        let mut fallback_timer = Timer(None);
        let mut revoked = self.replicas.revoked.subscribe();
        let monitor = monitor::run(self.replicas.clone(), self.name.clone(), self.disk_usage.clone());
        let _monitor = AbortOnDropHandle::new(tokio::spawn(monitor));
        loop {
            self.shut_out_revoked().await;
            self.end_if_gone().await;
            if exit_without_record && self.record.is_none() {
                return self.end(&mut commands);
            }
            self.reconcile_checksums().await;
            let ready = matches!(&*self.disk_state.borrow(), DiskState::Ready(_));
            let lingers = self.may_linger && self.is_unwanted();
            let has_spares = ready && self.record.as_ref().is_some_and(|record| !record.heads.is_empty());
            let unsettled = matches!(self.export, Export::Waiting(_)) || self.is_deleted() || self.must_list();
            let retry = (ready && (unsettled || lingers || self.lacks_label())) || self.is_released();
            let retry = retry || self.admits_revoked() || self.checksums.error.is_some();
            let tree_pause = self.reshaping.pause().filter(|_| ready && self.opening().is_some());
            let pause = self.flattening.as_ref().and_then(Flattening::pause);
            let has_retained = ready && self.has_retained();
            let has_fallback = ready && self.fallback().is_some();
            let merge_pause = self.merges.front().map(|merge| merge.pause);
            tokio::select! {
                () = shutdown.cancelled() => return,
                command = commands.recv() => {
                    let Some(command) = command else { return };
                    exit_without_record = true;
                    self.apply(command, &mut commands).await;
                }
                changed = self.disk_state.changed() => match changed {
                    Ok(()) => self.settle().await,
                    Err(_) => return,
                },
                Ok(()) = self.disk_usage.changed() => self.follow_usage().await,
                Ok(()) = revoked.changed() => {}
                checked = rollback::result(&mut self.check) => {
                    self.checked = checked;
                    self.tell();
                }
                true = self.checksums.computed() => self.finish_computing().await,
                () = retry_timer.fire(retry, RETRY) => self.settle().await,
                () = cleanup_timer.fire(has_spares, HEAD_CLEANUP_INTERVAL) => {
                    self.delete_obsolete_heads().await;
                    self.free_retained().await;
                }
                () = retained_timer.fire(has_retained, RETAINED_CHECK_INTERVAL) => self.free_retained().await,
                () = fallback_timer.fire(has_fallback, self.rebuild_watch.interval()) => self.check_fallback().await,
                () = next_progress(&mut self.copying) => self.handle_copy_progress().await,
                () = tree_timer.fire(tree_pause.is_some(), tree_pause.unwrap_or_default()) => self.reshape_step().await,
                () = flatten_timer.fire(pause.is_some(), pause.unwrap_or_default()) => self.flatten_step().await,
                () = merge_timer.fire(merge_pause.is_some(), merge_pause.unwrap_or_default()) => self.merge_step().await,
            }
        }
    }

    /// Frees the name of a replica that has no record.
    fn end(&self, commands: &mut mpsc::Receiver<Command>) {
        // Clean up only once. After the queue is closed, a new owner task may have registered a replica with the same
        // name.
        if !commands.is_closed() {
            self.disks.unregister(&self.disk, &self.name);
            self.context.hub.remove(Key::Replica(self.name.clone()));
            commands.close();
        }
    }

    async fn apply(&mut self, command: Command, commands: &mut mpsc::Receiver<Command>) {
        // The disk may have been reopened without the loop having noticed yet. A command must not act on a record that
        // has not been compared with the disk.
        if self.is_unrestored() {
            self.settle().await;
        }
        match command {
            Command::Start { desired, create, reply } => {
                let result = self.start(desired, create).await;
                self.reply_last(commands, reply, result);
            }
            Command::Delete { permit, reply } => {
                let result = self.delete(permit).await;
                self.reply_last(commands, reply, result);
            }
            Command::Find { reply } => self.reply_last(commands, reply, self.require_disk().map(drop)),
            Command::Describe { description, reply } => {
                let _ = reply.send(self.set_description(description).await);
            }
            Command::Stop { reply } => {
                let _ = reply.send(self.stop().await);
            }
            Command::Promote { promotion, caller, reply } => {
                let _ = reply.send(self.promote(promotion, caller).await);
            }
            Command::RecordFacts { instance, facts, reply } => {
                let _ = reply.send(self.record_facts(&instance, facts).await);
            }
            Command::Snapshot { request, reply } => {
                // Reply before listing the snapshots, because host I/O is paused until the response arrives.
                let _ = reply.send(self.take_snapshot(&request).await);
                self.refresh_snapshots().await;
            }
            Command::PrepareHead { request, reply } => {
                let _ = reply.send(self.prepare_head(&request).await);
            }
            Command::PrepareFallback { request, reply } => {
                let _ = reply.send(self.prepare_fallback(&request).await);
            }
            Command::DiscardHead { head, reply } => {
                let _ = reply.send(self.discard_head(&head).await);
            }
            Command::DeleteSnapshot { snapshot, reply } => {
                // An obsolete head may be all that blocks the deletion.
                self.delete_obsolete_heads().await;
                self.start_deletion(snapshot, Some(reply)).await;
                self.free_retained().await;
            }
            Command::Snapshots { reply } => {
                let _ = reply.send(self.list_snapshots().await);
            }
            Command::Copy { request, copier, reply } => {
                let _ = reply.send(self.copy(request, copier).await);
            }
            Command::Flatten { cancel, copy_permit, reply } => {
                let result = self.flatten(cancel, copy_permit).await;
                let _ = reply.send(result.map(|()| self.describe()));
            }
            Command::ReportUnreadable { outcome, ranges, reply } => {
                self.unreadable.record(&self.name, outcome, &ranges);
                self.tell();
                let _ = reply.send(Ok(()));
            }
            Command::Unrepaired { reply } => {
                let _ = reply.send(Ok(self.unrepaired().cloned().unwrap_or_default()));
            }
            Command::ReportUnrepaired { unrepaired, reply } => {
                let _ = reply.send(self.record_unrepaired(unrepaired).await);
            }
            Command::Verify { id, bytes_per_second, reply } => {
                self.verify_snapshots(id, bytes_per_second);
                let _ = reply.send(Ok(self.describe()));
            }
            Command::ReportVerification { progress, reply } => {
                self.checksums.record(progress);
                self.tell();
                let _ = reply.send(Ok(()));
            }
            Command::LocateHead { reply } => {
                let _ = reply.send(self.locate_head());
            }
            Command::LocateHeads { epoch, reply } => {
                let _ = reply.send(self.locate_heads(epoch).await);
            }
            Command::Locate { snapshot, base, reply } => {
                let _ = reply.send(self.locate(&snapshot, base.as_ref()));
            }
        }
    }

    /// Replies to a command after which the replica may not exist. In that case, the name is freed before the response
    /// is sent.
    fn reply_last<T>(&self, commands: &mut mpsc::Receiver<Command>, reply: Reply<T>, result: Result<T, AgentError>) {
        if self.record.is_none() {
            self.end(commands);
        }
        let _ = reply.send(result);
    }

    fn is_damaged(&self) -> bool {
        matches!(self.export, Export::Damaged(_))
    }

    /// Whether the disk was removed from this node with the replica on it.
    fn is_released(&self) -> bool {
        matches!(&*self.disk_state.borrow(), DiskState::NotReady(away) if away.reason == DiskReason::NotConfigured)
    }

    /// Whether the disk is open, but the record has not been compared with it yet.
    fn is_unrestored(&self) -> bool {
        matches!(&*self.disk_state.borrow(), DiskState::Ready(disk) if self.restored != Some(disk.opening))
    }

    /// Whether the replica exists and should be stopped.
    fn is_unwanted(&self) -> bool {
        !self.is_damaged() && self.record.as_ref().is_some_and(|record| !record.running)
    }

    fn is_deleted(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.deleted)
    }

    fn disk_now(&self) -> DiskState {
        match self.disk_state.borrow().clone() {
            DiskState::Ready(disk) if self.restored != Some(disk.opening) => DiskState::NotReady(NotReady::transient(
                DiskReason::Starting,
                "the replica label has not been read yet",
            )),
            state => state,
        }
    }

    pub(super) fn require_disk(&self) -> Result<Arc<ReadyDisk>, AgentError> {
        match self.disk_now() {
            DiskState::Ready(ready) => Ok(ready),
            DiskState::NotReady(away) => {
                Err(AgentError::Unavailable(format!("disk '{}': {}", self.disk, away.message)))
            }
        }
    }

    // --- commands ---

    async fn start(&mut self, desired: DesiredReplica, create: bool) -> Result<pb::Replica, AgentError> {
        if self.is_damaged() {
            // An operator may have repaired the damage.
            self.export = Export::Stopped;
        }
        let size = desired.size;
        let mut record = match &self.record {
            Some(record) if record.deleted => {
                let text =
                    format!("replica '{}' was deleted; its data will be removed when its disk is back", self.name);
                return Err(AgentError::Exists(text));
            }
            Some(record) => self.check_same(record, &desired, create)?.clone(),
            None if create => self.new_record(desired).await?,
            None => {
                let disk = self.require_disk()?;
                self.require_undamaged(&disk).await?;
                return Err(AgentError::NotFound { kind: "replica", name: self.name.clone() });
            }
        };
        if self.record.is_none() || !record.running {
            record.running = true;
            self.save(record).await?;
        }
        self.settle().await;
        self.grow(size).await?;
        self.reconcile_checksums().await;
        match &self.export {
            Export::Damaged(reason) => Err(AgentError::Damaged(reason.clone())),
            // The data plane may be down. The request only sets the desired state.
            _ => Ok(self.describe()),
        }
    }

    fn check_same<'a>(
        &self,
        record: &'a ReplicaRecord,
        desired: &DesiredReplica,
        create: bool,
    ) -> Result<&'a ReplicaRecord, AgentError> {
        let DesiredReplica { volume, source, .. } = desired;
        if record.volume != *volume {
            let text = format!("replica '{}' is of volume '{}', not of '{volume}'", self.name, record.volume);
            return Err(AgentError::Exists(text));
        }
        // Compare the source only on creation, because a record that was derived from the lvols may not have the
        // replica's original source.
        if create && record.source != *source {
            let text = format!("replica '{}' was created from {:?}, not from {source:?}", self.name, record.source);
            return Err(AgentError::Exists(text));
        }
        Ok(record)
    }

    /// Builds the record of a new replica. Fails if an lvol has the replica's name or the source snapshot is missing.
    async fn new_record(&mut self, desired: DesiredReplica) -> Result<ReplicaRecord, AgentError> {
        let disk = self.require_disk()?;
        if !BLOCK_SIZE.is_multiple_of(disk.block_bytes) {
            let text = format!(
                "disk '{}' has blocks of {} bytes; replicas need at most {BLOCK_SIZE}",
                self.disk, disk.block_bytes
            );
            return Err(AgentError::Forbidden(text));
        }
        self.require_undamaged(&disk).await?;
        for lvol in [self.name.clone(), meta_lvol_name(&self.name)] {
            let alias = disk.lvol_alias(&lvol);
            if let Some(found) = disk.plane.client.find_bdev(&alias).await? {
                return Err(AgentError::Damaged(format!(
                    "lvol {alias} ({}) exists without a record, so its contents are unknown and it is not \
                     used; rename or delete it by hand",
                    found.uuid
                )));
            }
        }
        let DesiredReplica { volume, size, source, adopt_lvol, standby } = desired;
        if let Some(source) = &source {
            self.check_source(&disk, source).await?;
        }
        // Skip the space check when adopting an lvol, because it already counts against the disk's limit as an
        // unmanaged lvol.
        if adopt_lvol.is_empty() {
            let claim = if standby { Claim::Standby(&self.name, size) } else { Claim::Size(&self.name, size) };
            let _reserved = self.ledger().admit(&disk, claim).await?;
        }
        let checksums_complete = adopt_lvol.is_empty() && self.starts_with_checksums(source.as_ref());
        let created = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let record = ReplicaRecord {
            replica: self.name.clone(),
            volume,
            size,
            disk: self.disk.clone(),
            lvstore: disk.store,
            source,
            meta: Some(MetaArea::default()),
            uuid: Uuid::new_v4(),
            created,
            created_as_standby: standby,
            checksums_complete,
            ..ReplicaRecord::default()
        };
        // A new replica has never admitted an engine, so it has no epoch that could have rolled back.
        self.fenced = true;
        if adopt_lvol.is_empty() { Ok(record) } else { foreign::plan(&disk, record, &adopt_lvol).await }
    }

    async fn set_description(&mut self, description: String) -> Result<pb::Replica, AgentError> {
        self.require_disk()?;
        let record = self.known_record()?.clone();
        let description = non_empty(&description);
        if record.description != description {
            self.save(ReplicaRecord { description, ..record }).await?;
            // The manager needs the final allocation to decide how much of the trash to reclaim.
            if self.known_record()?.volume_description().trashed {
                self.measure_disk();
            }
            self.tell();
        }
        Ok(self.describe())
    }

    async fn record_facts(&mut self, instance: &str, facts: Box<VolumeFacts>) -> Result<(), AgentError> {
        self.require_disk()?;
        let record = self.known_record()?.clone();
        self.check_owner(&record, facts.epoch, instance)?;
        if addax_owner::stores::replaces_facts(record.facts_version(), &facts) {
            self.save(ReplicaRecord { facts: Some(Box::new(serde_json::json!(facts))), ..record }).await?;
            self.tell();
        }
        Ok(())
    }

    async fn stop(&mut self) -> Result<(), AgentError> {
        // Persist the request first. If the removal of the export fails or the agent restarts, `settle` then completes
        // the stop instead of exporting the replica again.
        if let Some(record) = self.record.clone().filter(|record| record.running) {
            self.save(ReplicaRecord { running: false, ..record }).await?;
        }
        let unexported = self.unexport().await;
        if !self.is_damaged() {
            self.export = match &unexported {
                Ok(()) => Export::Stopped,
                Err(error) => Export::Waiting(format!("not stopped yet: {error}")),
            };
        }
        self.tell();
        unexported
    }

    /// Removes the export. An exited data plane has none. An unreachable one may still have the export and its
    /// sessions, so the removal is retried until it succeeds.
    async fn unexport(&mut self) -> Result<(), AgentError> {
        self.may_linger = true;
        let status = self.context.plane.borrow().clone();
        match status.plane {
            Some(plane) => export::unexport(&plane, &self.name).await?,
            None if status.ended => {}
            None => {
                let text = format!("the data plane cannot be reached, and may export replica '{}'", self.name);
                return Err(AgentError::Unavailable(format!("{text}: {}", status.reason)));
            }
        }
        self.may_linger = false;
        Ok(())
    }

    /// Deletes the lvols and then the record. If the disk is missing or fails writes, the record is kept and marked as
    /// deleted, so that the volume and the disk can still be removed (rule 37).
    async fn delete(&mut self, permit: Option<Permit>) -> Result<(), AgentError> {
        if self.record.is_none() {
            // Report success only if the disk has been searched or is persistently unavailable. A disk that is
            // temporarily unavailable may still hold the replica.
            return match self.disk_now() {
                DiskState::NotReady(away) if !away.lasting => self.require_disk().map(drop),
                DiskState::NotReady(_) => Ok(()),
                // A replica has no record if all its lvols are damaged.
                DiskState::Ready(disk) => self.destroy_or_defer(&disk).await.map(drop),
            };
        }
        if self.is_deleted() {
            return Ok(());
        }
        // Check the permit before the export is removed, so that a rejected deletion does not disconnect the engine.
        if let Some(permit) = permit {
            self.check_permit(&permit).await?;
        }
        self.copying = None;
        self.unexport().await?;
        if !self.is_damaged() {
            self.export = Export::Stopped;
        }
        let is_destroyed = match self.disk_now() {
            DiskState::Ready(disk) => self.destroy_or_defer(&disk).await?,
            DiskState::NotReady(away) if !away.lasting => return self.require_disk().map(drop),
            DiskState::NotReady(_) => false,
        };
        if !is_destroyed && let Some(record) = self.record.clone() {
            return self.save(ReplicaRecord { deleted: true, running: false, ..record }).await;
        }
        // The record is removed last, so that a retry after a failure or a crash still knows which lvols to delete.
        self.forget().await;
        Ok(())
    }

    /// Checks that the membership record allows the deletion (rule 22). If the disk is missing, the superblock cannot
    /// be read, so only the replica record is compared.
    async fn check_permit(&self, permit: &Permit) -> Result<(), AgentError> {
        let Some(record) = &self.record else { return Ok(()) };
        let superblock = match self.disk_now() {
            DiskState::Ready(disk) => read_superblock(&disk, record).await?,
            DiskState::NotReady(away) if !away.lasting => return self.require_disk().map(drop),
            DiskState::NotReady(_) => None,
        };
        permit.check(record, superblock.as_ref())
    }

    /// Deletes the lvols. Returns false if that has to wait because the disk fails writes.
    async fn destroy_or_defer(&mut self, disk: &ReadyDisk) -> Result<bool, AgentError> {
        if self.deletion_deferred.is_some_and(|since| since.elapsed() < DELETION_RETRY) {
            return Ok(false);
        }
        match self.destroy(disk).await {
            Ok(()) => {
                self.measure_disk();
                Ok(true)
            }
            Err(error) if self.disks.may_fail_writes(&self.disk) => {
                tracing::warn!(replica = %self.name, %error, "the replica's lvols remain on a disk that fails writes");
                self.deletion_deferred = Some(Instant::now());
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    async fn destroy(&self, disk: &ReadyDisk) -> Result<(), AgentError> {
        // Damaged lvols go first, because they may be the children of intact snapshots.
        disk.delete_damaged(self.owns()).await?;
        let known =
            |lvol: Option<Uuid>, name: &str| lvol.map_or_else(|| disk.lvol_alias(name), |uuid| uuid.to_string());
        let Some(ReplicaRecord { lvol, meta, .. }) = &self.record else { return Ok(()) };
        let data = known(*lvol, &self.name);
        tracing::info!(replica = %self.name, disk = %self.disk, data, "deleting the data");
        disk.plane.client.bdev_lvol_delete(&data).await?;
        self.destroy_heads(disk).await?;
        self.destroy_snapshots(disk).await?;
        // The meta lvol carries the label, without which the lvols of an interrupted deletion would be unmanaged.
        if let Some(meta) = meta {
            disk.plane.client.bdev_lvol_delete(&known(meta.lvol, &meta_lvol_name(&self.name))).await?;
        }
        Ok(())
    }

    /// Forgets a replica whose disk was released, and completes a deletion that had to wait for its disk.
    async fn end_if_gone(&mut self) {
        let ended = match self.disk_now() {
            _ if self.record.is_none() => return,
            _ if self.is_released() => self.unexport().await.map(|()| true),
            DiskState::Ready(disk) if self.is_deleted() => self.destroy_or_defer(&disk).await,
            _ if self.is_deleted() => Ok(false),
            _ => return,
        };
        match ended {
            Ok(true) => self.forget().await,
            Ok(false) => self.disks.unregister(&self.disk, &self.name),
            Err(error) => tracing::warn!(replica = %self.name, %error, "cannot remove the replica from this node yet"),
        }
    }

    /// Whether the export may still admit an engine of a revoked node. Only the record of an exported replica has been
    /// compared with its disk, and an older one may name an earlier engine.
    fn admits_revoked(&self) -> bool {
        let key = self.record.as_ref().and_then(|record| record.activated_by.as_ref());
        !self.is_shut_out
            && self.opening().is_some()
            && key.is_some_and(|key| self.replicas.revoked.borrow().contains(key))
    }

    /// Ends the session of a revoked node's engine, which leaves the export as a restart of the data plane does (rule 13).
    async fn shut_out_revoked(&mut self) {
        if !self.admits_revoked() {
            return;
        }
        let Ok(disk) = self.require_disk() else { return };
        match export::drain_all(&disk.plane, &self.name).await {
            Ok(()) => {
                self.is_shut_out = true;
                self.tell();
                tracing::info!(replica = %self.name, "the node of the last engine was revoked, so no host is admitted");
            }
            Err(error) => tracing::warn!(replica = %self.name, %error, "cannot end the session of a revoked node yet"),
        }
    }

    async fn promote(&mut self, promotion: Promotion, caller: Option<String>) -> Result<pb::Replica, AgentError> {
        self.check_promotion(&promotion)?;
        let plane = self.require_disk()?.plane.clone();
        plane.check_can_enforce(&promotion.keys)?;
        self.settle().await;
        // Check again, because `settle` may have restored the record from the disk or found the replica damaged.
        let record = self.check_promotion(&promotion)?;
        let (_, instance) = self.cache_and_boot_id();
        if promotion.expected.as_ref().is_some_and(|expected| *expected != instance) {
            let text = format!("replica '{}' has the boot ID '{instance}', not {:?}", self.name, promotion.expected);
            return Err(AgentError::Unavailable(text));
        }
        match &self.export {
            Export::Running { .. } => {}
            Export::Stopped => {
                return Err(AgentError::Forbidden(format!("replica '{}' is stopped; start it first", self.name)));
            }
            Export::Waiting(reason) => return Err(AgentError::Unavailable(reason.clone())),
            Export::Damaged(reason) => return Err(AgentError::Damaged(reason.clone())),
        }
        let is_checked = self.fenced || self.check_fence(&record, &promotion).await?;
        self.settle_fallback(&promotion).await?;
        let record = self.known_record()?.clone();
        let mut next = ReplicaRecord {
            activated_epoch: promotion.epoch,
            activated_incarnation: Some(promotion.instance.clone()),
            activated_by: caller,
            lineage: Some(promotion.lineage.clone()),
            ..record.clone()
        };
        let changes = match &promotion.head {
            Some(desired) => promoted_to(&mut next, desired, promotion.epoch)?,
            None => false,
        };
        // Drain before persisting the epoch, so that no write of an older engine can land once the new epoch is
        // durable.
        export::drain_all(&plane, &self.name).await?;
        // Measure while no host is admitted, so that no older engine can renew its read lease afterwards.
        let idle_ns = export::idle_ns(&plane, &self.name).await;
        if !changes && next.head != record.head && !record.is_fresh() {
            // The replica missed a revert. Its rebuild writes blocks that the head's parent may already have.
            self.reshaping.check(next.data_name().to_owned());
        }
        let is_new = next != record;
        if is_new {
            self.save(next).await?;
        }
        if is_new || is_checked != self.fenced {
            self.note_admission(is_checked).await;
        }
        self.fenced = is_checked;
        if changes {
            self.reexport().await?;
        }
        self.reconcile_checksums().await;
        // Admit the new engine last, when its epoch is durable and the export serves the requested head.
        let host = host_nqn(&promotion.volume, promotion.epoch, &promotion.instance);
        self.is_shut_out = false;
        plane.add_host(&replica_nqn(&self.name), &host, &promotion.keys).await?;
        tracing::info!(replica = %self.name, epoch = promotion.epoch, instance = %promotion.instance, "promoted");
        self.tell();
        Ok(pb::Replica { idle_ns, ..self.describe() })
    }

    /// Recreates the export with the lvol that the record now names.
    pub(super) async fn reexport(&mut self) -> Result<(), AgentError> {
        tracing::info!(replica = %self.name, lvol = self.record.as_ref().map(ReplicaRecord::data_name), "switching to another head");
        self.export = Export::Waiting("the replica is switching to another head".to_owned());
        self.measure_disk();
        self.settle().await;
        match &self.export {
            Export::Running { .. } => Ok(()),
            Export::Damaged(reason) => Err(AgentError::Damaged(reason.clone())),
            Export::Waiting(reason) => Err(AgentError::Unavailable(reason.clone())),
            Export::Stopped => Err(AgentError::Unavailable("the replica was stopped".to_owned())),
        }
    }

    /// Schedules a measurement of the disk after the replica's space usage has changed.
    pub(super) fn measure_disk(&self) {
        self.disks.look(&self.disk);
    }

    pub(super) fn checksum_table(&self) -> ChecksumTable {
        self.disk_usage.borrow().checksums.clone()
    }

    /// The reservations of the replica's disk.
    pub(super) fn ledger(&self) -> Ledger {
        self.disks.ledger(&self.disk)
    }

    /// Returns the NVMe/TCP address at which the data plane serves replicas.
    pub(super) fn data_address(&self) -> std::net::SocketAddr {
        self.context.plane.borrow().replica_address(self.context.data_address)
    }

    fn check_promotion(&self, promotion: &Promotion) -> Result<ReplicaRecord, AgentError> {
        if let Export::Damaged(reason) = &self.export {
            return Err(AgentError::Damaged(reason.clone()));
        }
        let not_found = || AgentError::NotFound { kind: "replica", name: self.name.clone() };
        let record = self.record.clone().filter(|record| !record.deleted).ok_or_else(not_found)?;
        if record.volume != promotion.volume {
            let text =
                format!("replica '{}' is of volume '{}', not of '{}'", self.name, record.volume, promotion.volume);
            return Err(AgentError::Forbidden(text));
        }
        // A record that was derived from the lvols has no incarnation ID, so it accepts any engine of its epoch.
        let same = record.activated_epoch == promotion.epoch && record.activated_incarnation.is_some();
        let other = record.incarnation() != promotion.instance || record.lineage.as_ref() != Some(&promotion.lineage);
        if record.activated_epoch > promotion.epoch || (same && other) {
            return Err(AgentError::Superseded(format!(
                "replica '{}' has admitted epoch {} of engine '{}' (lineage '{}'); epoch {} of '{}' is too old",
                self.name,
                record.activated_epoch,
                record.incarnation(),
                record.lineage.as_deref().unwrap_or_default(),
                promotion.epoch,
                promotion.instance
            )));
        }
        Ok(record)
    }

    // --- the export ---

    /// Reconciles the export with the desired state as far as currently possible.
    pub(super) async fn settle(&mut self) {
        let state = self.disk_state.borrow().clone();
        if let DiskState::Ready(disk) = state
            && let Err(error) = self.restore(&disk).await
        {
            self.export = Export::Waiting(format!("cannot restore the replica record: {error}"));
            self.may_linger = true;
            return self.tell();
        }
        if let Some(record) = self.record.clone().filter(|record| record.running)
            && !self.is_damaged()
        {
            self.may_linger = true;
            self.export = self.export_now(&record).await;
        } else if self.may_linger && self.is_unwanted() {
            match self.unexport().await {
                Ok(()) => self.export = Export::Stopped,
                Err(error) => tracing::debug!(replica = %self.name, %error, "the export may still exist"),
            }
        }
        if self.must_list() {
            self.list().await;
        }
        self.tell();
    }

    pub(super) async fn refresh_snapshots(&mut self) {
        self.listing.of = None;
        self.measure_disk();
        self.list().await;
        self.tell();
    }

    /// Returns the [`ReadyDisk::opening`] under which the replica is exported, or `None` if it is not exported.
    pub(super) fn opening(&self) -> Option<Uuid> {
        match &self.export {
            Export::Running { opening } => Some(*opening),
            _ => None,
        }
    }

    async fn export_now(&mut self, record: &ReplicaRecord) -> Export {
        let disk = match self.require_disk() {
            Ok(disk) => disk,
            Err(error) => return Export::Waiting(error.to_string()),
        };
        if matches!(&self.export, Export::Running { opening } if *opening == disk.opening) {
            return self.export.clone();
        }
        if let Some(source) = record.source.as_ref().filter(|of| record.lvol.is_none() && of.replica.is_none()) {
            return Export::Waiting(format!("the replica's data is being copied from snapshot {}", source.snapshot));
        }
        let host = host_nqn(&record.volume, record.activated_epoch, record.incarnation());
        let keep = (!record.is_fresh()).then_some(host.as_str());
        let made = match self.ensure_lvols(&disk, record).await {
            Ok(lvols) => export::make(&disk.plane, record, lvols, self.data_address(), keep).await,
            Err(error) => Err(error),
        };
        match made {
            Ok(kept) => {
                // If the admitted engine is still on the allow-list, the data plane has been running since that engine
                // was admitted, so the recorded epoch cannot have rolled back.
                self.fenced |= kept;
                Export::Running { opening: disk.opening }
            }
            // The lvols of a disk that was closed meanwhile only seem to be gone.
            Err(error) if self.require_disk().is_err() => Export::Waiting(error.to_string()),
            Err(error @ AgentError::Damaged(_)) => Export::Damaged(error.to_string()),
            Err(error) if matches!(self.source_check, SourceCheck::Running(_)) => Export::Waiting(error.to_string()),
            Err(error) => {
                tracing::warn!(replica = %self.name, %error, "cannot export the replica yet");
                Export::Waiting(error.to_string())
            }
        }
    }

    /// Reports a new measurement of the disk, and starts a replica whose damaged lvols have been deleted. No manager
    /// would do that for an orphan.
    async fn follow_usage(&mut self) {
        let may_be_repaired = self.is_damaged()
            && self.require_disk().is_ok_and(|disk| disk.had_damage)
            && !self.disk_usage.borrow().damaged.iter().any(self.owns());
        if may_be_repaired {
            self.export = Export::Stopped;
            self.settle().await;
        } else {
            self.tell();
        }
    }

    /// Returns a test for whether a damaged lvol belongs to this replica.
    fn owns(&self) -> impl Fn(&DamagedLvol) -> bool {
        let is_own = belongs_to(&self.name);
        move |lvol| lvol.name.as_deref().is_some_and(&is_own)
    }

    /// Fails if an lvol of the replica is damaged, so that nothing takes it for missing and creates it again (rule 35).
    async fn require_undamaged(&self, disk: &ReadyDisk) -> Result<(), AgentError> {
        let damaged = disk.damaged().await?;
        let is_own = self.owns();
        let mut found = damaged.iter().find(|lvol| is_own(lvol));
        if let Some(nameless) = damaged.iter().find(|lvol| lvol.name.is_none())
            && let Some(meta) = self.record.as_ref().and_then(ReplicaRecord::meta_lvol)
            && disk.plane.client.find_bdev(&meta.to_string()).await?.is_none()
        {
            found = found.or(Some(nameless));
        }
        let Some(DamagedLvol { name, reason, .. }) = found else { return Ok(()) };
        let name = name.clone().unwrap_or_else(|| meta_lvol_name(&self.name));
        Err(AgentError::Damaged(format!(
            "the metadata of lvol {name} is damaged: {reason}; see `addax disk show {} {}`",
            self.context.node, self.disk
        )))
    }

    async fn ensure_lvols(&mut self, disk: &ReadyDisk, record: &ReplicaRecord) -> Result<Lvols, AgentError> {
        self.require_undamaged(disk).await?;
        let data = self.ensure_lvol(disk, record).await?;
        let meta = match &record.meta {
            Some(area) => Some(self.ensure_meta(disk, area.lvol, record.size).await?),
            None => None,
        };
        Ok(Lvols { data, meta })
    }

    /// Returns the replica's meta lvol, creating it if necessary. A missing one is replaced by an empty one, so that
    /// the next engine treats every region as dirty.
    async fn ensure_meta(&mut self, disk: &ReadyDisk, known: Option<Uuid>, size: u64) -> Result<Uuid, AgentError> {
        let damaged = |text: String| Err(AgentError::Damaged(text));
        let client = &disk.plane.client;
        let internal = |error: mirror_core::format::MetaError| AgentError::Internal(error.to_string());
        let bytes = MetaArea::bytes_for(size).map_err(internal)?;
        let least = MetaArea::min_bytes_for(size).map_err(internal)?;
        let name = meta_lvol_name(&self.name);
        let alias = disk.lvol_alias(&name);
        let found = client.find_bdev(&alias).await?;
        let has = found.as_ref().map_or(0, |bdev| bdev.size());
        match (known, found.and_then(|bdev| bdev.uuid.parse::<Uuid>().ok())) {
            (Some(lvol), Some(uuid)) if lvol != uuid => {
                return damaged(format!("lvol {alias} is {uuid}, not the replica's {lvol}"));
            }
            (Some(_), Some(_)) if has < least => {
                return damaged(format!("lvol {alias} has {has} bytes; the replica's metadata area needs {least}"));
            }
            (Some(lvol), Some(_)) => {
                // A record that was derived from the lvols may name an area whose creation was interrupted.
                client.addax_lvol_set_checksums(&lvol, false).await?;
                return Ok(lvol);
            }
            (Some(lvol), None) => {
                tracing::error!(replica = %self.name, %lvol, "the metadata area is missing; replacing it with an empty one");
                // Forget the old UUID first. After a crash, the new lvol then counts as a leftover and is recreated,
                // instead of being reported as the wrong lvol.
                self.save_meta(None).await?;
            }
            // Delete the lvol left by an interrupted start.
            (None, Some(uuid)) => client.bdev_lvol_delete(&uuid.to_string()).await?,
            (None, None) => {}
        }
        let lvol = client.create_thin_lvol(&disk.store, &name, bytes.div_ceil(MIB)).await?;
        // The area must stay readable if a power loss interrupts a write to it.
        client.addax_lvol_set_checksums(&lvol, false).await?;
        // Preallocate the metadata area. Opening, closing and deallocating all write metadata, and must succeed on a
        // full disk (space, rule 27).
        client.addax_lvol_preallocate(&lvol, least).await?;
        self.save_meta(Some(lvol)).await?;
        self.disks.look(&self.disk);
        Ok(lvol)
    }

    async fn save_meta(&mut self, lvol: Option<Uuid>) -> Result<(), AgentError> {
        let lost = || AgentError::Internal("the replica's record is not open".to_owned());
        let record = self.record.clone().ok_or_else(lost)?;
        self.save(ReplicaRecord { meta: Some(MetaArea { lvol }), ..record }).await
    }

    /// Returns the replica's data lvol. It is created only if the record does not name one yet.
    async fn ensure_lvol(&mut self, disk: &ReadyDisk, record: &ReplicaRecord) -> Result<Uuid, AgentError> {
        let damaged = |text: String| Err(AgentError::Damaged(text));
        if let (None, Some(foreign)) = (record.lvol, &record.foreign) {
            foreign::take_over(disk, record, foreign).await?;
            self.fit(disk, foreign.uuid, record.size).await?;
            return self.save_lvol(record, foreign.uuid).await;
        }
        if let (None, Some(source)) = (record.lvol, &record.source) {
            self.verify_source(disk, source).await?;
            let lvol = self.clone_lvol(disk, source, record.size).await?;
            return self.save_lvol(record, lvol).await;
        }
        let alias = disk.lvol_alias(record.data_name());
        let found = disk.plane.client.find_bdev(&alias).await?;
        let uuid = found.as_ref().and_then(|bdev| bdev.uuid.parse::<Uuid>().ok());
        match (record.lvol, uuid) {
            (Some(lvol), Some(uuid)) if lvol != uuid => {
                return damaged(format!("lvol {alias} is {uuid}, not the replica's {lvol}"));
            }
            (Some(lvol), None) => return damaged(format!("lvol {alias} ({lvol}) is gone, although it held data")),
            _ => {}
        }
        if let Some(bdev) = found.filter(|bdev| bdev.size() < record.size) {
            return damaged(format!("lvol {alias} has {} bytes; the replica has {}", bdev.size(), record.size));
        }
        let lvol = match uuid {
            Some(uuid) => uuid,
            None => {
                let size_mib = record.size.div_ceil(MIB);
                disk.plane.client.create_thin_lvol(&disk.store, &self.name, size_mib).await?
            }
        };
        if record.lvol.is_none() { self.save_lvol(record, lvol).await } else { Ok(lvol) }
    }

    async fn save_lvol(&mut self, record: &ReplicaRecord, lvol: Uuid) -> Result<Uuid, AgentError> {
        self.save(ReplicaRecord { lvol: Some(lvol), ..record.clone() }).await?;
        self.disks.look(&self.disk);
        Ok(lvol)
    }

    // --- status ---

    pub(super) fn tell(&self) {
        if let Some(record) = self.record.as_ref().filter(|record| !record.deleted) {
            self.ledger().record(record);
        }
        // Do not publish a replica that was requested but never created.
        if self.record.is_some() && !self.is_deleted() {
            self.context.hub.set(Key::Replica(self.name.clone()), Object::Replica(self.describe()));
        }
    }

    /// Returns whether the disk has a volatile cache, and its boot ID. A disk that is no longer open counts as
    /// volatile, with an unknown ID.
    fn cache_and_boot_id(&self) -> (bool, String) {
        match (&self.export, &*self.disk_state.borrow()) {
            (Export::Running { opening }, DiskState::Ready(disk)) if *opening == disk.opening => {
                (disk.volatile, disk.instance(&self.context.machine))
            }
            _ => (true, String::new()),
        }
    }

    fn describe(&self) -> pb::Replica {
        let (volatile, boot_id) = self.cache_and_boot_id();
        let (state, message, instance) = match &self.export {
            Export::Stopped => (pb::State::Stopped, String::new(), String::new()),
            Export::Waiting(reason) => (pb::State::Starting, reason.clone(), String::new()),
            // An engine fences a replica again only if this ID has changed, and its node may have joined with a new key.
            Export::Running { opening } if self.is_shut_out => {
                (pb::State::Running, String::new(), format!("{opening}-revoked"))
            }
            // Each opening of the disk can begin with an empty allow-list, even in the same data plane.
            Export::Running { opening } => (pb::State::Running, String::new(), opening.to_string()),
            Export::Damaged(reason) => (pb::State::Error, reason.clone(), String::new()),
        };
        let address = pb::Address {
            traddr: self.data_address().ip().to_string(),
            trsvcid: u32::from(self.data_address().port()),
            nqn: replica_nqn(&self.name),
        };
        let record = self.record.as_ref();
        let usage = self.disk_usage.borrow().clone();
        pb::Replica {
            name: self.name.clone(),
            volume: record.map(|record| record.volume.clone()).unwrap_or_default(),
            disk: self.disk.clone(),
            size_bytes: record.map_or(0, |record| record.size),
            state: state.into(),
            message,
            address: Some(address),
            fresh: record.is_some_and(ReplicaRecord::is_fresh),
            activated_epoch: record.map_or(0, |record| record.activated_epoch),
            activated_incarnation: record.and_then(|record| record.activated_incarnation.clone()).unwrap_or_default(),
            data_plane_incarnation: instance,
            allocated_bytes: record.and_then(|record| usage.allocated.get(record.data_name())).copied().unwrap_or(0),
            lineage: record.and_then(|record| record.lineage.clone()).unwrap_or_default(),
            volatile,
            boot_id,
            snapshots: self.describe_snapshots(),
            retained_bytes: self.listing.retained_bytes,
            head: record.and_then(|record| record.head.clone()).unwrap_or_default(),
            head_parent: record.and_then(|record| record.head_parent.clone()).unwrap_or_default(),
            source_snapshot: record
                .and_then(ReplicaRecord::source_snapshot_id)
                .map(|uuid| uuid.to_string())
                .unwrap_or_default(),
            copying: self.copying_now(),
            flatten: self.flatten_progress(),
            description: record.map(|record| record.description.clone().unwrap_or_default()),
            checked: self.checked.map(describe_rollback),
            facts: record.and_then(ReplicaRecord::reported_facts).unwrap_or_default(),
            idle_ns: 0,
            integrity: self.checksums.describe(),
            unreadable: self.describe_unreadable(),
            inconsistent: self.is_inconsistent(),
            corrupt_source: matches!(self.source_check, SourceCheck::Corrupt(_)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn frequent_events_do_not_starve_a_timer() {
        let mut timer = Timer(None);
        let mut fired = 0;
        for _ in 0..50 {
            tokio::select! {
                () = timer.fire(true, Duration::from_secs(1)) => fired += 1,
                () = tokio::time::sleep(Duration::from_millis(70)) => {}
            }
        }
        assert_eq!(fired, 3);
    }
}
