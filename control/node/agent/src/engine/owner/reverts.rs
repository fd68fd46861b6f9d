//! Reverts a volume to a snapshot (delta rebuild, rule 9; consistent snapshots, rule 19), and deletes snapshots.
//!
//! During a revert, the mirror lets no rebuild target join the in-sync set and serves no host commands. Each in-sync
//! replica that has the snapshot prepares the new head, and the mirror commits that head to the membership record. The
//! mirror then stops, and the owner reopens the volume as after any stop. Replicas switch to the new head when they are
//! fenced.
//!
//! *Invariants.*
//! - No host is allowed during a revert, because its cache would be stale afterwards.
//! - The replicas record the request before it is attempted, and a void request is refused (irreversible facts,
//!   rule 30).
//! - Each attempt has a unique ID. The record is authoritative for the outcome, and a repeated request reads it.
//! - If a connected in-sync replica has the snapshot but cannot prepare the head, the attempt fails and the replica is
//!   not ejected. A replica that lacks the snapshot or is disconnected is excluded from the revert.
//! - A prepared head is deleted only if the revert has definitely failed.
//!
//! *Failures.* [`AgentError::Forbidden`] gives the reason why the volume is unchanged. After
//! [`AgentError::Unavailable`], only the record shows the outcome.

use std::collections::BTreeSet;
use std::time::Duration;

use addax_proto::engine_v1 as pb;
use engine_rpc::request::{RevertAbort, RevertBegin, RevertCommit};
use engine_rpc::{Committed, method};
use futures::future::join_all;
use mirror_core::Config;
use uuid::Uuid;

use super::snapshots::{Answer, check_responses, none};
use super::{EngineOwner, Phase};
use crate::engine::RevertRequest;
use crate::engine::device::Device;
use crate::error::AgentError;
use crate::replica::HeadRequest;
use crate::rpc::{CALL_DEADLINE, millis};
use crate::state::DesiredMember;

/// Maximum time from the start of a revert to the start of its membership update.
const WITHIN: Duration = Duration::from_secs(15);
/// Deadline for replicas to prepare the head.
const PREPARE_DEADLINE: Duration = Duration::from_secs(8);
/// Deadline for updating the record. It allows several attempts to settle an unknown outcome.
const COMMIT_DEADLINE: Duration = Duration::from_secs(40);

impl EngineOwner {
    pub(super) async fn revert(&mut self, request: &RevertRequest) -> Result<pb::RevertedVolume, AgentError> {
        let volume = self.desired.volume.clone();
        let record = self.context.membership_store.read(&volume).await;
        let record =
            record.map_err(|error| AgentError::Unavailable(format!("cannot read the membership record: {error}")))?;
        if let Some(found) = reverted(&volume, &record, request) {
            return Ok(found);
        }
        let Phase::Open(open) = &self.phase else {
            return Err(AgentError::Unavailable(format!("volume '{volume}' is not open now")));
        };
        if !self.desired.allowed_hosts.is_empty() {
            let hosts = self.desired.allowed_hosts.join(", ");
            let text = format!("hosts are allowed: {hosts}; detach the volume before reverting it");
            return Err(AgentError::Forbidden(text));
        }
        self.desired.facts.check_loaded()?;
        let Device { client, name: mirror } = open.device.clone();
        let id = request.head.to_string();
        if let Some(binding) = &request.accepted {
            self.record_facts(|facts| facts.begin_revert(binding)).await?;
        }
        let of = request.snapshot.to_string();
        let begin =
            RevertBegin { name: mirror.clone(), head: id.clone(), snapshot: of.clone(), within_ms: millis(WITHIN) };
        let begun = client.request_within(method::addax_mirror_revert_begin, &begin, WITHIN + CALL_DEADLINE).await;
        let members = begun.map_err(none)?.in_sync;
        let holders: Vec<String> = members.into_iter().filter(|member| request.holders.contains(member)).collect();
        let answers = self.prepare_on(&holders, request).await;
        let lost =
            if answers.iter().all(|(_, answer)| answer.is_ok()) { BTreeSet::new() } else { self.lost_replicas().await };
        let prepared = match check_responses(answers, &lost) {
            Ok(prepared) => prepared,
            Err(reason) => {
                let abort = RevertAbort { name: mirror, head: id };
                if let Err(error) = client.request(method::addax_mirror_revert_abort, &abort).await {
                    tracing::warn!(volume, %error, "cannot abort the revert; commands are blocked until it times out");
                }
                self.discard_on(&holders, request.head).await;
                return Err(AgentError::Forbidden(reason));
            }
        };
        let commit = RevertCommit { name: mirror, head: id.clone(), replicas: prepared };
        match client.request_within(method::addax_mirror_revert_commit, &commit, COMMIT_DEADLINE).await {
            Ok(Committed { version }) => tracing::info!(volume, snapshot = of, head = id, version, "reverted"),
            Err(error) => {
                let error = none(error);
                if matches!(error, AgentError::Forbidden(_)) {
                    self.discard_on(&holders, request.head).await;
                }
                return Err(error);
            }
        }
        // The mirror has stopped. Refreshing its state reopens the volume.
        self.refresh(true).await;
        let record = self.context.membership_store.read(&volume).await;
        let found = record.ok().and_then(|record| reverted(&volume, &record, request));
        found.ok_or_else(|| {
            AgentError::Unavailable("the revert was committed, but the membership record cannot be read now".to_owned())
        })
    }

    /// Prepares the head concurrently on all replicas that have the snapshot.
    async fn prepare_on(&self, holders: &[String], request: &RevertRequest) -> Vec<Answer> {
        let Phase::Open(open) = &self.phase else { return Vec::new() };
        let epoch = open.identity.epoch;
        let instance = &open.identity.instance;
        let ask = |name: &String| {
            let (name, member) = (name.clone(), self.desired.members.get(name).cloned());
            let head = request.head;
            let snapshot = request.snapshot;
            let instance = instance.clone();
            let request = HeadRequest { head, snapshot, epoch, instance };
            async move {
                let Some(member) = member else {
                    return (name, Err(AgentError::Internal("the replica's agent is unknown".to_owned())));
                };
                let late = || Err(AgentError::Unavailable(format!("no response within {PREPARE_DEADLINE:?}")));
                let asked = tokio::time::timeout(PREPARE_DEADLINE, self.context.peers.prepare_head(&member, request));
                (name, asked.await.unwrap_or_else(|_| late()))
            }
        };
        join_all(holders.iter().map(ask)).await
    }

    /// Deletes a prepared head. If a replica is unreachable, its own agent deletes the head in the next epoch.
    async fn discard_on(&self, members: &[String], head: Uuid) {
        let members: Vec<DesiredMember> =
            members.iter().filter_map(|name| self.desired.members.get(name).cloned()).collect();
        let discards = members.iter().map(|member| self.context.peers.discard_head(member, head));
        for (member, discarded) in members.iter().zip(join_all(discards).await) {
            if let Err(error) = discarded {
                tracing::warn!(replica = %member.replica, %head, %error, "cannot delete the prepared head yet");
            }
        }
    }

    /// Deletes a snapshot on every known replica. Returns the replicas that may still have it, with their errors.
    pub(super) async fn delete_snapshot(&self, snapshot: Uuid) -> Vec<(String, AgentError)> {
        let members: Vec<&DesiredMember> = self.desired.members.values().collect();
        let deletions = members.iter().map(|member| self.context.peers.delete_snapshot(member, snapshot));
        let named = |(member, deleted): (&&DesiredMember, Result<(), AgentError>)| match deleted {
            Ok(()) => None,
            Err(error) => Some((member.replica.clone(), error)),
        };
        members.iter().zip(join_all(deletions).await).filter_map(named).collect()
    }
}

/// Returns the result of the revert if the record names its head.
fn reverted(volume: &str, record: &Config, request: &RevertRequest) -> Option<pb::RevertedVolume> {
    let head = record.tree.head.as_ref().filter(|head| head.id.as_str() == request.head.to_string())?;
    Some(pb::RevertedVolume {
        volume: volume.to_owned(),
        snapshot: head.of.to_string(),
        head: head.id.to_string(),
        version: record.tree.version.0,
    })
}
