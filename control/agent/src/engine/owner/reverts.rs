//! Reverting the volume to a snapshot (rules 9 and 19), and deleting snapshots of it.
//!
//! *What it is.* The agent's part of a revert: the mirror keeps joiners and hosts out, the agent of each member that holds the
//! snapshot has its replica prepare the new head, and the mirror has the record name it. The mirror is stopped then, and this
//! owner opens the volume anew as it does after any stop; replicas change over when they are promoted.
//!
//! *Invariants.*
//! - No host is allowed while the volume is reverted: what it remembers would be wrong afterwards.
//! - An attempt has a name of its own. The record says whether the volume is reverted; asked again, the record is read.
//! - A member that holds the snapshot and answers, but cannot prepare the head now, ends the attempt: it is not thrown out
//!   for that. One that does not hold it, or whose connection is lost, is left behind.
//! - What was prepared is deleted only when the revert has failed for certain.
//!
//! *When things fail.* [`AgentError::Forbidden`]: the volume is as it was, and why; [`AgentError::Unavailable`] where only the
//! record knows.

use std::collections::BTreeSet;
use std::time::Duration;

use addax_proto::engine_v1 as pb;
use futures::future::join_all;
use mirror_core::Config;
use uuid::Uuid;

use super::snapshots::{Answer, judge, none};
use super::{Owner, Phase};
use crate::engine::RevertRequest;
use crate::error::AgentError;
use crate::replica::HeadRequest;
use crate::state::MemberWish;

/// Longest time until the record is to be changed.
const WITHIN: Duration = Duration::from_secs(15);
/// How long replicas may take.
const PREPARE_DEADLINE: Duration = Duration::from_secs(8);
/// How long the record may take. A swap of unknown outcome is settled within several of its own deadlines.
const COMMIT_DEADLINE: Duration = Duration::from_secs(40);

impl Owner {
    pub(super) async fn revert(&mut self, request: &RevertRequest) -> Result<pb::RevertedVolume, AgentError> {
        let volume = self.wish.volume.clone();
        let record = self.context.arbiter.read(&volume).await;
        let record = record.map_err(|error| AgentError::Unavailable(format!("the arbiter: {error}")))?;
        if let Some(found) = reverted(&volume, &record, request) {
            return Ok(found);
        }
        let Phase::Open(open) = &self.phase else {
            return Err(AgentError::Unavailable(format!("volume '{volume}' is not open now")));
        };
        if !self.wish.allowed_hosts.is_empty() {
            let hosts = self.wish.allowed_hosts.join(", ");
            let text = format!("hosts are allowed: {hosts}; a volume is reverted while it is attached nowhere");
            return Err(AgentError::Forbidden(text));
        }
        let Some((client, mirror)) = open.device.mirror() else {
            let text = "a stock data plane serves the volume as best effort: there are no snapshots of it";
            return Err(AgentError::Forbidden(text.to_owned()));
        };
        let (client, mirror, id) = (client.clone(), mirror.to_owned(), request.head.to_string());
        let of = request.snapshot.to_string();
        let members = client.addax_mirror_revert_begin(&mirror, &id, &of, WITHIN).await.map_err(none)?;
        let holders: Vec<String> = members.into_iter().filter(|member| request.holders.contains(member)).collect();
        let answers = self.prepare_on(&holders, request).await;
        let lost =
            if answers.iter().all(|(_, answer)| answer.is_ok()) { BTreeSet::new() } else { self.lost_now().await };
        let prepared = match judge(answers, &lost) {
            Ok(prepared) => prepared,
            Err(reason) => {
                if let Err(error) = client.addax_mirror_revert_abort(&mirror, &id).await {
                    tracing::warn!(volume, %error, "no command is taken until the time of the revert is over");
                }
                self.discard_on(&holders, request.head).await;
                return Err(AgentError::Forbidden(reason));
            }
        };
        match client.addax_mirror_revert_commit(&mirror, &id, &prepared, COMMIT_DEADLINE).await {
            Ok(version) => tracing::info!(volume, snapshot = of, head = id, version, "reverted"),
            Err(error) => {
                let error = none(error);
                if matches!(error, AgentError::Forbidden(_)) {
                    self.discard_on(&holders, request.head).await;
                }
                return Err(error);
            }
        }
        // It has stopped: the volume is opened anew.
        self.look(true).await;
        let record = self.context.arbiter.read(&volume).await;
        let found = record.ok().and_then(|record| reverted(&volume, &record, request));
        found.ok_or_else(|| AgentError::Unavailable("it is recorded; the record cannot be read now".to_owned()))
    }

    /// Has all holders prepare the head at the same time.
    async fn prepare_on(&self, holders: &[String], request: &RevertRequest) -> Vec<Answer> {
        let Phase::Open(open) = &self.phase else { return Vec::new() };
        let (epoch, instance) = (open.identity.epoch, &open.identity.instance);
        let ask = |name: &String| {
            let (name, member) = (name.clone(), self.wish.members.get(name).cloned());
            let (head, snapshot, instance) = (request.head, request.snapshot, instance.clone());
            let request = HeadRequest { head, snapshot, epoch, instance };
            async move {
                let Some(member) = member else {
                    return (name, Err(AgentError::Internal("its agent is not known".to_owned())));
                };
                let late = || Err(AgentError::Unavailable(format!("no answer within {PREPARE_DEADLINE:?}")));
                let asked = tokio::time::timeout(PREPARE_DEADLINE, self.context.peers.prepare_head(&member, request));
                (name, asked.await.unwrap_or_else(|_| late()))
            }
        };
        join_all(holders.iter().map(ask)).await
    }

    /// Deletes it again. What cannot be reached deletes it by itself at the next epoch.
    async fn discard_on(&self, members: &[String], head: Uuid) {
        let members: Vec<MemberWish> = members.iter().filter_map(|name| self.wish.members.get(name).cloned()).collect();
        let discards = members.iter().map(|member| self.context.peers.discard_head(member, head));
        for (member, discarded) in members.iter().zip(join_all(discards).await) {
            if let Err(error) = discarded {
                tracing::warn!(replica = %member.replica, %head, %error, "what was prepared stays for now");
            }
        }
    }

    /// Deletes a snapshot on every replica that is known; those that may have it still, and why.
    pub(super) async fn delete_snapshot(&self, snapshot: Uuid) -> Vec<(String, AgentError)> {
        let members: Vec<&MemberWish> = self.wish.members.values().collect();
        let deletions = members.iter().map(|member| self.context.peers.delete_snapshot(member, snapshot));
        let named = |(member, deleted): (&&MemberWish, Result<(), AgentError>)| match deleted {
            Ok(()) => None,
            Err(error) => Some((member.replica.clone(), error)),
        };
        members.iter().zip(join_all(deletions).await).filter_map(named).collect()
    }
}

/// The revert, when the record names its head.
fn reverted(volume: &str, record: &Config, request: &RevertRequest) -> Option<pb::RevertedVolume> {
    let head = record.tree.head.as_ref().filter(|head| head.id.as_str() == request.head.to_string())?;
    Some(pb::RevertedVolume {
        volume: volume.to_owned(),
        snapshot: head.of.to_string(),
        head: head.id.to_string(),
        version: record.tree.version.0,
    })
}
