//! A snapshot of the volume, on all its replicas in sync (rule 19).
//!
//! *What it is.* The agent's part: the mirror holds hosts back, each member's agent has its replica take the lvol snapshot,
//! and the mirror has the record name it.
//!
//! *Invariants.*
//! - An attempt has a name of its own. The record says whether it counts and who has it; asked again, the record is read.
//! - Members that did not take it are left behind only when their connection is lost: one that serves hosts is not thrown
//!   out for what its agent cannot do now. Then there is no snapshot.
//! - A snapshot that will not be is deleted again wherever it may have been taken, as far as replicas can be reached.
//!
//! *When things fail.* [`AgentError::Forbidden`] and [`AgentError::NoSpace`]: there is no such snapshot, and why;
//! [`AgentError::Unavailable`] where only
//! the record knows. Hosts go on after [`HOLD`] whatever becomes of this agent.

use std::collections::BTreeSet;
use std::time::Duration;

use addax_proto::engine_v1 as pb;
use futures::future::join_all;
use mirror_core::Config;
use uuid::Uuid;

use super::{Owner, Phase};
use crate::error::AgentError;
use crate::replica::SnapshotRequest;
use crate::rpc::RpcError;
use crate::state::MemberWish;

/// Longest time for which hosts are held back. A good deal shorter than hosts wait for a command.
const HOLD: Duration = Duration::from_secs(8);
/// How long replicas may take; the rest of the hold is for the record.
const TAKE_DEADLINE: Duration = Duration::from_secs(4);
/// How long the record may take. A swap of unknown outcome is settled within several of its own deadlines.
const COMMIT_DEADLINE: Duration = Duration::from_secs(40);

/// A replica that was asked, and what it said.
pub(super) type Answer = (String, Result<(), AgentError>);

impl Owner {
    pub(super) async fn snapshot(&mut self, snapshot: Uuid) -> Result<pb::Snapshot, AgentError> {
        let Phase::Open(open) = &self.phase else {
            return Err(AgentError::Unavailable(format!("volume '{}' is not open now", self.wish.volume)));
        };
        let record = self.context.arbiter.read(&self.wish.volume).await;
        let record = record.map_err(|error| AgentError::Unavailable(format!("the arbiter: {error}")))?;
        if let Some(found) = recorded(&self.wish.volume, &record, snapshot) {
            return Ok(found);
        }
        let Some((client, mirror)) = open.device.mirror() else {
            let text = "a stock data plane serves the volume as best effort: there are no snapshots of it";
            return Err(AgentError::Forbidden(text.to_owned()));
        };
        let (client, mirror, id) = (client.clone(), mirror.to_owned(), snapshot.to_string());
        let members = client.addax_mirror_snapshot_begin(&mirror, &id, HOLD).await.map_err(none)?;
        let answers = self.take_on(&members, snapshot).await;
        // What was there before is of an earlier attempt, which may even have been recorded.
        let mine = |(_, answer): &&Answer| !matches!(answer, Err(AgentError::Exists(_)));
        let mine: Vec<String> = answers.iter().filter(mine).map(|(name, _)| name.clone()).collect();
        let lost =
            if answers.iter().all(|(_, answer)| answer.is_ok()) { BTreeSet::new() } else { self.lost_now().await };
        let no_space = answers
            .iter()
            .find_map(|(_, answer)| answer.clone().err().filter(|why| matches!(why, AgentError::NoSpace(_))));
        let taken = match judge(answers, &lost) {
            Ok(taken) => taken,
            Err(reason) => {
                if let Err(error) = client.addax_mirror_snapshot_abort(&mirror, &id).await {
                    tracing::warn!(volume = %self.wish.volume, %error, "hosts are held until the hold ends");
                }
                self.delete_on(&mine, snapshot).await;
                return Err(no_space.unwrap_or(AgentError::Forbidden(reason)));
            }
        };
        match client.addax_mirror_snapshot_commit(&mirror, &id, &taken, COMMIT_DEADLINE).await {
            Ok(version) => tracing::info!(volume = %self.wish.volume, %snapshot, version, "recorded"),
            Err(error) => {
                let error = none(error);
                if matches!(error, AgentError::Forbidden(_)) {
                    self.delete_on(&mine, snapshot).await;
                }
                return Err(error);
            }
        }
        self.look(true).await;
        let record = self.context.arbiter.read(&self.wish.volume).await;
        let found = record.ok().and_then(|record| recorded(&self.wish.volume, &record, snapshot));
        found.ok_or_else(|| AgentError::Unavailable("it is recorded; the record cannot be read now".to_owned()))
    }

    /// Has all members take it at the same time.
    async fn take_on(&self, members: &[String], snapshot: Uuid) -> Vec<Answer> {
        let Phase::Open(open) = &self.phase else { return Vec::new() };
        let (epoch, instance) = (open.identity.epoch, &open.identity.instance);
        let ask = |name: &String| {
            let (name, member) = (name.clone(), self.wish.members.get(name).cloned());
            let request = SnapshotRequest { snapshot, epoch, instance: instance.clone() };
            async move {
                let Some(member) = member else {
                    return (name, Err(AgentError::Internal("its agent is not known".to_owned())));
                };
                let late = || Err(AgentError::Unavailable(format!("no answer within {TAKE_DEADLINE:?}")));
                let asked = tokio::time::timeout(TAKE_DEADLINE, self.context.peers.snapshot(&member, request));
                (name, asked.await.unwrap_or_else(|_| late()))
            }
        };
        join_all(members.iter().map(ask)).await
    }

    /// Members whose connection is lost by now.
    pub(super) async fn lost_now(&mut self) -> BTreeSet<String> {
        self.look(true).await;
        let Phase::Open(open) = &self.phase else { return BTreeSet::new() };
        open.legs.iter().filter(|leg| leg.state != "in_sync").map(|leg| leg.replica.clone()).collect()
    }

    /// Deletes it again. What cannot be reached keeps it, and is told of by its agent's list.
    async fn delete_on(&self, members: &[String], snapshot: Uuid) {
        let members: Vec<MemberWish> = members.iter().filter_map(|name| self.wish.members.get(name).cloned()).collect();
        let deletions = members.iter().map(|member| self.context.peers.delete_snapshot(member, snapshot));
        for (member, deleted) in members.iter().zip(join_all(deletions).await) {
            if let Err(error) = deleted {
                tracing::warn!(replica = %member.replica, %snapshot, %error, "a snapshot that failed may be left there");
            }
        }
    }
}

/// There is no snapshot, or nobody knows.
pub(super) fn none(error: RpcError) -> AgentError {
    match error {
        RpcError::Method { ref message, .. } if !error.is_not_found() => AgentError::Forbidden(message.clone()),
        _ => AgentError::Unavailable(error.to_string()),
    }
}

/// The snapshot, when the record names it.
fn recorded(volume: &str, record: &Config, snapshot: Uuid) -> Option<pb::Snapshot> {
    let last = record.tree.last.as_ref().filter(|last| last.id.as_str() == snapshot.to_string())?;
    Some(pb::Snapshot {
        volume: volume.to_owned(),
        snapshot: snapshot.to_string(),
        version: record.tree.version.0,
        replicas: last.replicas.iter().map(ToString::to_string).collect(),
    })
}

/// Who has it, or why there is to be none. Those whose connection is lost may be left behind.
pub(super) fn judge(answers: Vec<Answer>, lost: &BTreeSet<String>) -> Result<Vec<String>, String> {
    let mut taken = Vec::new();
    for (replica, answer) in answers {
        match answer {
            Ok(()) => taken.push(replica),
            Err(error) if lost.contains(&replica) => {
                tracing::warn!(%replica, %error, "it is lost, and has not taken the snapshot");
            }
            Err(error) => return Err(format!("replica '{replica}' has not taken it: {error}")),
        }
    }
    if taken.is_empty() { Err("no replica has taken it".to_owned()) } else { Ok(taken) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn answer(replica: &str, taken: bool) -> Answer {
        (replica.to_owned(), if taken { Ok(()) } else { Err(AgentError::Unavailable("away".to_owned())) })
    }

    #[test]
    fn a_member_that_serves_is_not_left_behind_and_one_that_is_lost_is() {
        let lost = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>();
        let all = || vec![answer("a", true), answer("b", false)];
        assert_eq!(judge(vec![answer("a", true), answer("b", true)], &lost(&[])).unwrap(), ["a", "b"]);
        assert_eq!(judge(all(), &lost(&["b"])).unwrap(), ["a"]);
        let refused = judge(all(), &lost(&["a"])).unwrap_err();
        assert!(refused.contains("'b'") && refused.contains("away"), "{refused}");
        assert!(judge(vec![answer("b", false)], &lost(&["b"])).is_err());
    }
}
