//! Monitors an open volume and repairs its connections and export.
//!
//! These are the owner's steps in the open phase. It reads the mirror after changes, fences and reconnects lost legs
//! and rebuild targets without a leg, retries the export, and detects a takeover by another engine.
//!
//! *Invariants.*
//! - Before the owner fences the replica of a lost leg again, it passes the replica's boot ID to the mirror. That ID
//!   shows whether unflushed writes may have been lost (acknowledgement, rule 1).
//! - A leg that the mirror has dropped is detached, so that it cannot reconnect.
//! - A stopped mirror is deleted before the volume is reopened.
//!
//! *Failures.* Failed repairs are retried with a backoff from [`REPAIR_BACKOFF_MIN`] to [`REPAIR_BACKOFF_MAX`]. If a
//! replica reports a newer epoch, the owner checks the membership record, which is authoritative.

use std::collections::BTreeSet;

use addax_api::volume::Rollback;
use addax_proto::engine_v1 as pb;
use engine_rpc::method;
use engine_rpc::request::{AddLeg, Name, SetBootId};
use mirror_core::PromoteError;
use tokio::time::Instant;

use super::{EngineOwner, Phase, REMOVE_DEADLINE, REPAIR_BACKOFF_MAX, REPAIR_BACKOFF_MIN};
use crate::engine::build;
use crate::engine::open::{boot_id_of, follows_replicas, moved_member};
use crate::error::AgentError;
use crate::membership_store::checkpoint_to_api;
use crate::membership_store::mirror_to_config;
use crate::replica::Promotion;
use crate::rpc::{FailureCause, LegState, MirrorConfig, MirrorState, MirrorStatus};
use crate::state::DesiredMember;

pub(super) const REPLICA_MOVED: &str = "an in-sync replica has a new storage address";

impl EngineOwner {
    /// Applies pending events, and reads the mirror if anything other than progress changed or `force` is set.
    pub(super) async fn refresh(&mut self, force: bool) {
        let (stale, progress) = self.signals.take();
        let Phase::Open(open) = &mut self.phase else { return };
        for (replica, (copied, total)) in progress {
            if let Some(leg) = open.legs.iter_mut().find(|leg| leg.replica == replica) {
                leg.copied_blocks = copied;
                leg.total_blocks = total;
            }
        }
        if !stale && !force {
            return;
        }
        match open.device.get().await {
            Ok(Some(mirror)) => self.apply_status(mirror).await,
            Ok(None) => self.end("the mirror no longer exists in the data plane").await,
            Err(error) => {
                tracing::warn!(volume = %self.desired.volume, %error, "cannot read the mirror");
                self.schedule_repair();
            }
        }
    }

    /// Notes the rollbacks that a mirror has found, and stores the evidence if one of them is new (rollback detection,
    /// rule 24).
    pub(super) async fn keep_rollbacks(&mut self, mirror: &MirrorStatus) {
        let mut evidence: Option<MirrorConfig> = None;
        for (replica, found) in &mirror.rollbacks {
            let rollback =
                Rollback { found: checkpoint_to_api(found.found), confirmed: checkpoint_to_api(found.confirmed) };
            if self.rollbacks.get(replica).is_none_or(|known| known.confirmed < rollback.confirmed) {
                self.rollbacks.insert(replica.clone(), rollback);
                // The mirror's record has no checkpoint for a replica that it has ejected.
                let record = evidence.get_or_insert_with(|| mirror.config.clone());
                record.checkpoints.entry(replica.clone()).or_insert(found.confirmed);
            }
        }
        if let Some(evidence) = evidence.and_then(|record| mirror_to_config(&record).ok()) {
            self.context.evidence.keep(&self.desired.volume, &evidence, &self.log).await;
        }
    }

    async fn apply_status(&mut self, mirror: MirrorStatus) {
        self.keep_rollbacks(&mirror).await;
        let Phase::Open(open) = &mut self.phase else { return };
        open.config = mirror.config;
        open.legs = mirror.legs;
        open.frozen = mirror.frozen;
        open.resyncing = mirror.resyncing;
        open.integrity = mirror.integrity;
        open.verdicts.observe(mirror.verdict_wait);
        open.departures = mirror.departures;
        let targets = open.targets_without_leg();
        let out: BTreeSet<&String> = self.desired.members.keys().filter(|replica| !open.has_leg(replica)).collect();
        open.unconnected.observe(&targets, |replica| out.contains(replica));
        match mirror.state {
            MirrorState::Stopped => {
                return self.end("the mirror stopped: the membership store or a replica rejected this engine").await;
            }
            MirrorState::Closed => return self.end("the mirror was closed, but the engine was not stopped").await,
            MirrorState::Closing => {
                open.closing = true;
                open.unexported.get_or_insert_with(|| "the volume is being closed".to_owned());
            }
            _ if open.closing => {
                // The mirror is open again, so restore the export that the close removed.
                open.closing = false;
                open.unexported.get_or_insert_with(|| "the volume could not be closed".to_owned());
            }
            _ => {}
        }
        let epoch = open.identity.epoch;
        let legs: BTreeSet<&str> =
            open.legs.iter().filter(|leg| leg.state != LegState::Out).map(|leg| leg.replica.as_str()).collect();
        let wanted = |replica: &str, of: u64| of == epoch && legs.contains(replica);
        if let Err(error) = build::detach_others(&open.plane.client, &open.identity.volume, wanted).await {
            tracing::warn!(volume = %self.desired.volume, %error, "cannot detach the legs that the mirror has dropped");
        }
        if self.needs_repair() {
            self.repair_backoff = REPAIR_BACKOFF_MIN;
            self.schedule_repair();
        } else {
            self.repair_at = None;
        }
    }

    pub(super) fn schedule_repair(&mut self) {
        self.repair_at.get_or_insert(Instant::now() + self.repair_backoff);
    }

    fn needs_repair(&self) -> bool {
        let Phase::Open(open) = &self.phase else { return false };
        open.unexported.is_some()
            || (self.has_awaited_facts() && !open.closing)
            || open.settings != Some(self.desired.settings)
            || !self.lost_legs().is_empty()
            || !open.targets_without_leg().is_empty()
    }

    /// Sends the settings to the mirror, unless it is known to have them.
    pub(super) async fn settle_settings(&mut self) {
        let settings = self.desired.settings;
        let Phase::Open(open) = &mut self.phase else { return };
        if open.settings == Some(settings) {
            return;
        }
        let result = open.device.configure(settings).await;
        open.settings = result.is_ok().then_some(settings);
        if let Err(error) = result {
            tracing::warn!(volume = %self.desired.volume, %error, "cannot pass the settings to the mirror yet");
            self.schedule_repair();
        }
    }

    fn lost_legs(&self) -> Vec<DesiredMember> {
        let Phase::Open(open) = &self.phase else { return Vec::new() };
        let lost = open.legs.iter().filter(|leg| leg.state == LegState::Lost);
        lost.filter_map(|leg| self.desired.members.get(&leg.replica).cloned()).collect()
    }

    /// Returns the rebuild targets that have no leg and should get one.
    fn unconnected_targets(&self) -> Vec<DesiredMember> {
        let Phase::Open(open) = &self.phase else { return Vec::new() };
        // The record lists a slow target until the mirror has removed it. Connecting it again would bypass its backoff.
        let is_slow = |replica: &String| {
            open.departures.iter().any(|left| left.replica == *replica && left.cause == FailureCause::Slow)
        };
        let mut targets = open.targets_without_leg();
        targets.retain(|replica| !is_slow(replica) && !open.unconnected.is_overdue(replica));
        targets.iter().filter_map(|replica| self.desired.members.get(replica).cloned()).collect()
    }

    /// Has the mirror remove the overdue rebuild targets from the record, so that the planner retries or replaces them.
    async fn abandon_overdue_targets(&self) {
        let Phase::Open(open) = &self.phase else { return };
        let volume = &self.desired.volume;
        for replica in open.targets_without_leg().iter().filter(|replica| open.unconnected.is_overdue(replica)) {
            match open.device.client.addax_mirror_remove_leg(&open.device.name, replica, REMOVE_DEADLINE).await {
                Ok(()) => tracing::warn!(volume, replica, "abandoning a rebuild whose target cannot be connected"),
                Err(error) => tracing::warn!(volume, replica, %error, "cannot abandon the rebuild yet"),
            }
        }
    }

    pub(super) async fn repair(&mut self) {
        self.repair_at = None;
        if matches!(&self.phase, Phase::Open(open) if open.unexported.is_some() || self.has_awaited_facts()) {
            self.export().await;
        }
        self.settle_settings().await;
        self.abandon_overdue_targets().await;
        let disconnected = [self.lost_legs(), self.unconnected_targets()].concat();
        if let Phase::Open(open) = &mut self.phase {
            disconnected.into_iter().for_each(|member| open.lookups.start(&self.context.peers, member));
        }
        if self.needs_repair() {
            self.repair_backoff = (self.repair_backoff * 2).min(REPAIR_BACKOFF_MAX);
            self.schedule_repair();
        }
    }

    /// Connects a replica whose agent has responded, if the mirror still waits for it.
    pub(super) async fn reconnect(&mut self, found: pb::Replica) {
        let named = |members: Vec<DesiredMember>| members.into_iter().find(|member| member.replica == found.name);
        if let Some(member) = named(self.lost_legs()) {
            let moved = moved_member(&self.desired, &found).filter(|_| found.state() == pb::State::Running);
            match moved {
                Some(moved) if self.must_reopen_for(&moved) => self.end(REPLICA_MOVED).await,
                _ => self.reconnect_leg(&member, found).await,
            }
        } else if let Some(member) = named(self.unconnected_targets())
            && let Err(error) = self.connect_leg(&member).await
        {
            tracing::warn!(volume = %self.desired.volume, replica = %member.replica, %error, "cannot rebuild yet");
        }
    }

    /// Whether `member` is in sync and has a new storage address. A leg cannot change its address, so the mirror is then
    /// reopened, while the frontend holds the I/O of its host.
    pub(super) fn must_reopen_for(&self, member: &DesiredMember) -> bool {
        let Phase::Open(open) = &self.phase else { return false };
        let known = self.desired.members.get(&member.replica);
        let has_moved = known.is_some_and(|known| known.traddr != member.traddr || known.trsvcid != member.trsvcid);
        has_moved && follows_replicas(&self.desired) && open.config.in_sync.contains(&member.replica)
    }

    /// Reconnects a lost leg.
    ///
    /// A reopened disk has an empty allow-list until the replica is fenced again. If the export is unchanged, the
    /// controller reconnects automatically, and fencing would only disconnect it again. The replica's machine may have
    /// lost power (acknowledgement, rule 1), so the mirror learns the boot ID before the leg can connect.
    async fn reconnect_leg(&mut self, member: &DesiredMember, found: pb::Replica) {
        let Phase::Open(open) = &mut self.phase else { return };
        if found.activated_epoch > open.identity.epoch {
            return self.check_superseded().await;
        }
        let running = found.state() == pb::State::Running;
        let same = open.planes.get(&member.replica) == Some(&found.data_plane_incarnation);
        if !running || same {
            return;
        }
        let boot_id = boot_id_of(&found);
        let boot = SetBootId { name: open.device.name.clone(), replica: member.replica.clone(), boot_id };
        if let Err(error) = open.device.client.request(method::addax_mirror_set_boot_id, &boot).await {
            tracing::warn!(volume = %self.desired.volume, replica = %member.replica, %error, "cannot pass the replica's boot ID to the mirror");
            return;
        }
        let head = Some(open.head_desired(&member.replica));
        let promotion = Promotion { expected: Some(found.boot_id), head, ..open.identity.promotion() };
        match self.context.peers.promote(member, promotion).await {
            Ok(promoted) => {
                open.planes.insert(member.replica.clone(), promoted.data_plane_incarnation);
            }
            Err(error) => {
                tracing::warn!(volume = %self.desired.volume, replica = %member.replica, %error, "cannot fence the replica again");
                return;
            }
        }
        let name = build::controller_name(&open.identity, &member.replica);
        // Reset the controller. The replica has rejected its connections until now, so the controller would otherwise
        // wait for its full retry delay, which exceeds the mirror's grace period.
        if let Err(error) = open.plane.client.request(method::bdev_nvme_reset_controller, &Name { name }).await {
            tracing::warn!(volume = %self.desired.volume, replica = %member.replica, %error, "cannot reconnect to the replica yet");
        }
    }

    /// Checks the membership record after a replica reported a newer epoch. The mirror may never notice the takeover,
    /// because it waits indefinitely when all legs are rejected (failure detection, rule 12).
    async fn check_superseded(&mut self) {
        if self.is_superseded().await {
            self.end("a replica and the membership record have a newer epoch").await;
        }
    }

    /// Returns whether the membership record has a newer epoch than the local mirror. Returns false if the record
    /// cannot be read.
    pub(super) async fn is_superseded(&self) -> bool {
        let Phase::Open(open) = &self.phase else { return false };
        match self.context.membership_store.read(&self.desired.volume).await {
            Ok(record) => record.epoch.0 > open.identity.epoch,
            Err(error) => {
                tracing::warn!(volume = %self.desired.volume, %error, "cannot read the epoch from the membership record");
                false
            }
        }
    }

    /// Fences and connects a replica, and adds it to the mirror as a rebuild target. Ends the mirror if that shows
    /// that its epoch is over.
    pub(super) async fn connect_leg(&mut self, member: &DesiredMember) -> Result<(), AgentError> {
        let result = self.add_rebuild_target(member).await;
        // A mirror that sends no membership update does not notice an open that raised the epoch and fenced no replica.
        // That open can be this agent's own, if the volume was then reopened from the log.
        if matches!(result, Err(AgentError::Superseded(_))) {
            self.check_superseded().await;
        }
        result
    }

    async fn add_rebuild_target(&mut self, member: &DesiredMember) -> Result<(), AgentError> {
        let Phase::Open(open) = &mut self.phase else {
            return Err(AgentError::Unavailable(format!("volume '{}' is not open now", self.desired.volume)));
        };
        let promotion = Promotion { head: Some(open.head_desired(&member.replica)), ..open.identity.promotion() };
        let promoted = self.context.peers.promote(member, promotion).await;
        let promoted = promoted.map_err(|error| {
            let text =
                format!("replica '{}' cannot be fenced through its agent at {}: {error}", member.replica, member.agent);
            if error == PromoteError::Newer { AgentError::Superseded(text) } else { AgentError::Unavailable(text) }
        })?;
        // The replica must have the facts before it can join the in-sync set (irreversible facts, rule 30).
        self.context.peers.record_facts(member, &open.identity.instance, &self.desired.facts).await?;
        let client = &open.plane.client;
        let replica_boot_id = boot_id_of(&promoted);
        let instance = promoted.data_plane_incarnation;
        build::attach(&open.plane, &open.identity, member, &self.context.peers, self.desired.options.checksums).await?;
        let leg = AddLeg {
            replica: member.replica.clone(),
            bdev_name: build::leg_bdev(&open.identity, &member.replica),
            meta_bdev_name: build::meta_bdev(&open.identity, &member.replica),
            local: self.context.peers.is_local(&member.replica),
            boot_id: replica_boot_id,
            cloned: !promoted.source_snapshot.is_empty(),
            name: open.device.name.clone(),
        };
        if let Err(error) = client.request(method::addax_mirror_add_leg, &leg).await {
            build::detach(client, &open.identity, &member.replica).await?;
            return Err(error.into());
        }
        open.planes.insert(member.replica.clone(), instance);
        Ok(())
    }
}
