//! The owner task of one replica. It passes commands, disk changes and timers to [`addax_owner::replica`], one at a time.
//!
//! *Invariants.*
//! - The replica is registered on its disk before its record is created. An owner without a record exits and frees the
//!   name, even if the caller has gone.
//! - The owner's invariants are checked only in debug builds, because one process serves many replicas.
//!
//! *Failures.* Failed steps are retried every [`RETRY`].

use std::time::Duration;

use addax_owner::replica::{Activation, Chore, Destination, Driver, FallbackState, MissedSnapshot, RETRY, Reply};
use addax_proto::engine_v1 as pb;
use futures::future::select_all;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use super::channels::Channels;
use super::checksums::Checksums;
use super::commands::Command;
use super::copies::{Copy, next_progress};
use super::driver::{AgentDriver, ReplicaOwner};
use super::findings::describe_snapshot;
use super::flatten::{self, Flattening};
use super::peers::Peers;
use super::registry::Replicas;
use super::repair::monitor;
use super::requests::{CopyRequest, Promotion};
use super::rollback;
use super::tree::Reshaping;
use crate::disk::{DiskState, ReadyDisk};
use crate::error::AgentError;
use crate::hub::Key;
use crate::state::{Described, ReplicaRecord, Unrepaired};

pub(super) struct OwnerTask {
    owner: ReplicaOwner,
    checksums: Checksums,
    /// The rebases and deduplications that follow a snapshot copy.
    reshaping: Reshaping,
    /// The running or completed request to flatten the replica.
    flattening: Option<Flattening>,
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

impl OwnerTask {
    pub(super) fn new(name: &str, disk: &str, replicas: Replicas) -> Self {
        let node = replicas.context.node.clone();
        let owner = ReplicaOwner::new(name, disk, &node, AgentDriver::new(name, disk, replicas));
        Self { owner, checksums: Checksums::default(), reshaping: Reshaping::default(), flattening: None }
    }

    pub(super) async fn run(mut self, mut commands: mpsc::Receiver<Command>) {
        self.owner.load().await;
        // Set once the replica exists or a command has arrived. From then on, an owner without a record exits.
        let mut exit_without_record = self.owner.state.record().is_some();
        // Mark the state as seen before `settle` reads it, so that a change during `settle` still wakes the loop.
        self.owner.driver.disk_state.mark_unchanged();
        self.owner.settle().await;
        let mut chore_timers = [const { Timer(None) }; Chore::ALL.len()];
        let mut tree_timer = Timer(None);
        let mut flatten_timer = Timer(None);
        let AgentDriver { name, replicas, disk_usage, context, .. } = &self.owner.driver;
        let shutdown = context.shutdown.clone();
        let mut revoked = replicas.revoked.subscribe();
        let monitor = monitor::run(replicas.clone(), name.clone(), disk_usage.clone());
        let _monitor = AbortOnDropHandle::new(tokio::spawn(monitor));
        loop {
            self.owner.finish_event().await;
            debug_assert_eq!(self.owner.check_invariants(), Ok(()));
            if exit_without_record && self.owner.state.record().is_none() {
                return self.end(&mut commands);
            }
            self.checksums.reconcile(&mut self.owner).await;
            let mut chores = Vec::new();
            for (chore, timer) in Chore::ALL.into_iter().zip(&mut chore_timers) {
                let retries_checksums = chore == Chore::Settle && self.checksums.error.is_some();
                let delay = self.owner.delay(chore).or(retries_checksums.then_some(RETRY));
                chores.push(Box::pin(timer.fire(delay.is_some(), delay.unwrap_or_default())));
            }
            let owner = &mut self.owner;
            let is_ready = matches!(&*owner.driver.disk_state.borrow(), DiskState::Ready(_));
            let tree_pause = self.reshaping.pause(owner).filter(|_| is_ready && owner.state.opening().is_some());
            let pause = self.flattening.as_ref().and_then(Flattening::pause);
            tokio::select! {
                () = shutdown.cancelled() => return,
                command = commands.recv() => {
                    let Some(command) = command else { return };
                    exit_without_record = true;
                    self.apply(command, &mut commands).await;
                }
                changed = owner.driver.disk_state.changed() => match changed {
                    Ok(()) => owner.settle().await,
                    Err(_) => return,
                },
                Ok(()) = owner.driver.disk_usage.changed() => self.follow_usage().await,
                Ok(()) = revoked.changed() => {}
                checked = rollback::result(&mut owner.driver.check) => {
                    owner.driver.checked = checked;
                    owner.publish();
                }
                true = self.checksums.computed() => self.checksums.finish_computing(owner).await,
                ((), index, _) = select_all(chores) => owner.perform(Chore::ALL[index]).await,
                status = next_progress(&mut owner.state.copying) => owner.handle_copy_progress(status).await,
                () = tree_timer.fire(tree_pause.is_some(), tree_pause.unwrap_or_default()) => self.reshaping.step(owner).await,
                () = flatten_timer.fire(pause.is_some(), pause.unwrap_or_default()) => {
                    flatten::step(owner, &mut self.flattening).await;
                }
            }
        }
    }

    /// Frees the name of a replica that has no record.
    fn end(&self, commands: &mut mpsc::Receiver<Command>) {
        // Clean up only once. After the queue is closed, a new owner task may have registered a replica with the same
        // name.
        if !commands.is_closed() {
            self.owner.driver.unregister();
            self.owner.driver.context.hub.remove(Key::Replica(self.owner.name().to_owned()));
            commands.close();
        }
    }

    async fn apply(&mut self, command: Command, commands: &mut mpsc::Receiver<Command>) {
        // The disk may have been reopened without the loop having noticed yet.
        self.owner.catch_up().await;
        let owner = &mut self.owner;
        match command {
            Command::Start { desired, create, reply } => {
                let result = owner.start(desired, create).await;
                if result.is_ok() {
                    self.checksums.reconcile(owner).await;
                }
                self.reply_last(commands, reply, result.map(|()| self.describe()));
            }
            Command::Delete { permit, reply } => {
                let result = owner.delete(permit).await;
                self.reply_last(commands, reply, result);
            }
            Command::Find { reply } => self.reply_last(commands, reply, self.owner.require_disk().map(drop)),
            Command::Describe { description, reply } => send(reply, self.set_description(&description).await),
            Command::Stop { reply } => send(reply, owner.stop().await),
            Command::Promote { promotion, caller, reply } => send(reply, self.promote(promotion, caller).await),
            Command::RecordFacts { instance, facts, reply } => send(reply, owner.record_facts(&instance, &facts).await),
            Command::Snapshot { request, reply } => {
                let taken = pb::ReplicaSnapshot { snapshot: request.snapshot.to_string(), ..Default::default() };
                // Reply before listing the snapshots, because host I/O is paused until the response arrives.
                send(reply, owner.take_snapshot(&request).await.map(|()| taken));
                owner.refresh_snapshots().await;
            }
            Command::PrepareHead { request, reply } => {
                send(reply, owner.prepare_head(&request).await);
                owner.refresh_snapshots().await;
            }
            Command::PrepareFallback { request, reply } => send(reply, self.prepare_fallback(&request).await),
            Command::DiscardHead { head, reply } => send(reply, owner.discard_head(&head).await),
            Command::DeleteSnapshot { snapshot, reply } => owner.delete_snapshot(snapshot, reply).await,
            Command::RankSnapshot { snapshot, rank, reply } => {
                let result = owner.rank_snapshot(&snapshot, rank).await;
                owner.refresh_snapshots().await;
                send(reply, result);
            }
            Command::Snapshots { reply } => send(reply, self.list_snapshots().await),
            Command::Copy { request, channels, reply } => send(reply, self.copy(request, channels).await),
            Command::Flatten { cancel, reply } => {
                let result = flatten::request(owner, &mut self.flattening, cancel).await;
                send(reply, result.map(|()| self.describe()));
            }
            Command::ReportUnreadable { outcome, ranges, reply } => {
                owner.driver.findings.record(&owner.driver.name, outcome, &ranges);
                owner.publish();
                send(reply, Ok(()));
            }
            Command::Unrepaired { reply } => {
                send(reply, Ok(owner.driver.findings.unrepaired(owner.state.record()).cloned().unwrap_or_default()));
            }
            Command::ReportUnrepaired { unrepaired, reply } => send(reply, self.record_unrepaired(unrepaired).await),
            Command::Verify { id, bytes_per_second, reply } => {
                self.checksums.verify_snapshots(owner, id, bytes_per_second);
                send(reply, Ok(self.describe()));
            }
            Command::ReportVerification { progress, reply } => {
                self.checksums.record(owner, progress);
                send(reply, Ok(()));
            }
            Command::LocateHead { reply } => send(reply, owner.locate_head()),
            Command::LocateHeads { epoch, reply } => send(reply, owner.locate_heads(epoch).await),
            Command::Locate { snapshot, base, reply } => send(reply, owner.locate(&snapshot, base.as_ref())),
        }
    }

    /// Replies to a command after which the replica may not exist. In that case, the name is freed before the response
    /// is sent.
    fn reply_last<T>(&self, commands: &mut mpsc::Receiver<Command>, reply: Reply<T>, result: Result<T, AgentError>) {
        if self.owner.state.record().is_none() {
            self.end(commands);
        }
        send(reply, result);
    }

    fn describe(&self) -> pb::Replica {
        self.owner.driver.describe(&self.owner.state)
    }

    async fn set_description(&mut self, description: &str) -> Result<pb::Replica, AgentError> {
        let has_changed = self.owner.set_description(description).await?;
        // The manager needs the final allocation to decide how much of the trash to reclaim.
        if has_changed && self.owner.known_record()?.volume_description().trashed {
            self.owner.driver.measure_disk();
        }
        Ok(self.describe())
    }

    async fn promote(&mut self, promotion: Promotion, caller: Option<String>) -> Result<pb::Replica, AgentError> {
        let Promotion { volume, epoch, instance, lineage, expected, head, keys } = promotion;
        let activation = Activation { volume, epoch, instance, lineage, expected, head, caller };
        // A request that cannot succeed must not end the session of the admitted engine.
        self.owner.check_activation(&activation)?;
        self.owner.require_disk()?.plane.check_can_enforce(&keys)?;
        let fenced = self.owner.fence(activation).await?;
        // The replica may have switched to another head, which needs its checksum setting before the first write.
        self.checksums.reconcile(&mut self.owner).await;
        let idle_ns = self.owner.admit(fenced, &keys).await?;
        Ok(pb::Replica { idle_ns, ..self.describe() })
    }

    /// See `PrepareFallback` in `engine.proto`.
    async fn prepare_fallback(
        &mut self,
        request: &pb::PrepareFallbackRequest,
    ) -> Result<pb::PrepareFallbackResponse, AgentError> {
        let state =
            match self.owner.prepare_fallback(request.epoch, &request.engine_incarnation, request.restore).await? {
                FallbackState::Unneeded => pb::FallbackState::Unneeded,
                FallbackState::Kept => pb::FallbackState::Kept,
                FallbackState::Unknown => pb::FallbackState::Unspecified,
                FallbackState::Lost => pb::FallbackState::Lost,
            };
        let fallback = self.owner.state.fallback();
        Ok(pb::PrepareFallbackResponse {
            state: state.into(),
            head: fallback.and_then(|fallback| fallback.head.clone()).unwrap_or_default(),
            head_parent: fallback.and_then(|fallback| fallback.head_parent.clone()).unwrap_or_default(),
            facts: fallback.and_then(|fallback| fallback.facts.as_deref()).map(ToString::to_string).unwrap_or_default(),
            tree_version: fallback.and_then(|fallback| fallback.tree_version),
        })
    }

    async fn list_snapshots(&self) -> Result<Vec<pb::ReplicaSnapshot>, AgentError> {
        let listed = self.owner.list_snapshots().await?;
        Ok(listed.iter().map(|listed| describe_snapshot(self.owner.name(), listed, None)).collect())
    }

    async fn copy(&mut self, request: CopyRequest, channels: Channels) -> Result<(), AgentError> {
        let missed = MissedSnapshot {
            snapshot: request.snapshot,
            base: request.base,
            size: request.size,
            drop_rank: request.drop_rank,
        };
        let start = |driver: &AgentDriver, _: &ReplicaRecord, destination: Destination<ReadyDisk>| {
            let ledger = destination.needs_grant.then(|| driver.ledger());
            let peers = Peers { local: driver.replicas.clone(), channels };
            Copy { destination, ledger, address: driver.data_address(), request, peers }.start()
        };
        self.owner.copy(&missed, start).await
    }

    /// Reports and stores the ranges that await a repair.
    async fn record_unrepaired(&mut self, found: Unrepaired) -> Result<(), AgentError> {
        let owner = &mut self.owner;
        let unrepaired = owner.driver.findings.set_unrepaired(found, owner.state.listing().snapshots.as_deref());
        owner.publish();
        let record = owner.known_record()?.clone();
        if record.unrepaired == unrepaired { Ok(()) } else { owner.save(ReplicaRecord { unrepaired, ..record }).await }
    }

    /// Reports a new measurement of the disk, and starts a replica whose damaged lvols have been deleted. No manager
    /// would do that for an orphan.
    async fn follow_usage(&mut self) {
        let owner = &mut self.owner;
        let may_be_repaired = owner.state.is_damaged()
            && owner.require_disk().is_ok_and(|disk| disk.had_damage)
            && !owner.driver.disk_usage.borrow().damaged.iter().any(owner.driver.owns());
        if may_be_repaired {
            owner.retry_damaged().await;
        } else if lacks_droppable_snapshot(owner) {
            owner.refresh_snapshots().await;
        } else {
            owner.publish();
        }
    }
}

/// Whether the last measurement lacks a snapshot that the replica lists, so that the disk may have dropped it.
fn lacks_droppable_snapshot(owner: &ReplicaOwner) -> bool {
    let usage = owner.driver.disk_usage.borrow();
    let mut droppable = owner.state.listing().snapshots.iter().flatten().filter(|listed| listed.drop_rank != 0);
    droppable
        .any(|listed| !usage.allocated.contains_key(&crate::state::snapshot_lvol_name(owner.name(), &listed.snapshot)))
}

/// Replies to a caller, which may have timed out.
fn send<T>(reply: Reply<T>, result: Result<T, AgentError>) {
    let _ = reply.send(result);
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
