//! Takes a snapshot of a volume on all in-sync replicas (consistent snapshots, rule 19).
//!
//! The in-sync replicas flush their disks. The mirror then pauses host I/O, each of them takes an lvol snapshot, and the mirror resumes
//! I/O and commits the snapshot to the membership record.
//!
//! *Invariants.*
//! - Each attempt has a unique ID. The record shows whether the snapshot exists and which replicas have it, and a
//!   repeated request reads it.
//! - A replica that fails to take the snapshot is excluded from the snapshot only if its connection is lost. A replica
//!   that is serving I/O is not ejected because its agent failed; the snapshot fails instead.
//! - Hosts are paused only if every connected replica has just responded.
//! - A failed snapshot is deleted from every reachable replica that may have taken it.
//!
//! *Failures.* [`AgentError::Forbidden`] and [`AgentError::NoSpace`] give the reason why the snapshot does not exist.
//! After [`AgentError::Unavailable`], only the record shows the outcome. Host I/O resumes after [`HOLD`] even if this
//! agent crashes.

use std::collections::BTreeSet;
use std::time::Duration;

use addax_proto::engine_v1 as pb;
use addax_space::DropRank;
use engine_rpc::request::{SnapshotAbort, SnapshotBegin, SnapshotCommit};
use engine_rpc::{Committed, method};
use futures::future::join_all;
use mirror_core::Config;
use uuid::Uuid;

use super::{EngineOwner, Phase};
use crate::engine::device::Device;
use crate::error::AgentError;
use crate::replica::SnapshotRequest;
use crate::rpc::{CALL_DEADLINE, LegState, RpcError, millis};
use crate::state::DesiredMember;

/// Maximum time for which host I/O is paused. It is well below the hosts' command timeout.
const HOLD: Duration = Duration::from_secs(8);
/// Deadline for replicas to prepare the snapshot, and again to take it.
const TAKE_DEADLINE: Duration = Duration::from_secs(4);
/// Deadline for updating the record. It allows several attempts to settle an unknown outcome.
const COMMIT_DEADLINE: Duration = Duration::from_secs(40);

/// A replica's name and its response.
pub(super) type Answer = (String, Result<(), AgentError>);

impl EngineOwner {
    pub(super) async fn snapshot(
        &mut self,
        snapshot: Uuid,
        rank: Option<DropRank>,
    ) -> Result<pb::Snapshot, AgentError> {
        let Phase::Open(open) = &self.phase else {
            return Err(AgentError::Unavailable(format!("volume '{}' is not open now", self.desired.volume)));
        };
        let record = self.context.membership_store.read(&self.desired.volume).await;
        let record =
            record.map_err(|error| AgentError::Unavailable(format!("cannot read the membership record: {error}")))?;
        if let Some(found) = recorded(&self.desired.volume, &record, snapshot) {
            return Ok(found);
        }
        self.desired.facts.check_complete()?;
        self.desired.facts.check_loaded()?;
        let in_sync = open.legs.iter().filter(|leg| leg.state == LegState::InSync);
        let members = in_sync.filter_map(|leg| self.desired.members.get(&leg.replica));
        let Device { client, name: mirror } = open.device.clone();
        let peers = &self.context.peers;
        let prepare = async |member: &DesiredMember| {
            (member.replica.clone(), within_deadline(peers.prepare_snapshot(member)).await)
        };
        let prepared = join_all(members.map(prepare)).await;
        if prepared.iter().any(|(_, answer)| answer.is_err()) {
            // Hosts would only be paused until the same replica fails again (a majority keeps serving, rule 33).
            let unprepared = |reason| AgentError::Forbidden(format!("cannot prepare the snapshot: {reason}"));
            check_responses(prepared, &self.lost_replicas().await).map_err(unprepared)?;
        }
        let id = snapshot.to_string();
        let begin = SnapshotBegin { name: mirror.clone(), snapshot: id.clone(), hold_ms: millis(HOLD) };
        let held = client.request_within(method::addax_mirror_snapshot_begin, &begin, HOLD + CALL_DEADLINE).await;
        let members = held.map_err(none)?.in_sync;
        let answers = self.take_on(&members, snapshot, rank).await;
        // Never delete a snapshot that already existed. It belongs to an earlier attempt, which may have been
        // committed.
        let mine = |(_, answer): &&Answer| !matches!(answer, Err(AgentError::Exists(_)));
        let mine: Vec<String> = answers.iter().filter(mine).map(|(name, _)| name.clone()).collect();
        let lost =
            if answers.iter().all(|(_, answer)| answer.is_ok()) { BTreeSet::new() } else { self.lost_replicas().await };
        let no_space = answers
            .iter()
            .find_map(|(_, answer)| answer.clone().err().filter(|why| matches!(why, AgentError::NoSpace(_))));
        let taken = match check_responses(answers, &lost) {
            Ok(taken) => taken,
            Err(reason) => {
                let abort = SnapshotAbort { name: mirror, snapshot: id };
                if let Err(error) = client.request(method::addax_mirror_snapshot_abort, &abort).await {
                    tracing::warn!(volume = %self.desired.volume, %error, "cannot abort the snapshot; host I/O stays paused until it times out");
                }
                self.delete_on(&mine, snapshot).await;
                return Err(no_space.unwrap_or(AgentError::Forbidden(reason)));
            }
        };
        let commit = SnapshotCommit { name: mirror, snapshot: id, replicas: taken };
        match client.request_within(method::addax_mirror_snapshot_commit, &commit, COMMIT_DEADLINE).await {
            Ok(Committed { version }) => tracing::info!(volume = %self.desired.volume, %snapshot, version, "recorded"),
            Err(error) => {
                let error = none(error);
                if matches!(error, AgentError::Forbidden(_)) {
                    self.delete_on(&mine, snapshot).await;
                }
                return Err(error);
            }
        }
        self.refresh(true).await;
        let record = self.context.membership_store.read(&self.desired.volume).await;
        let found = record.ok().and_then(|record| recorded(&self.desired.volume, &record, snapshot));
        found.ok_or_else(|| {
            AgentError::Unavailable(
                "the snapshot was committed, but the membership record cannot be read now".to_owned(),
            )
        })
    }

    /// Takes the snapshot concurrently on all in-sync replicas.
    async fn take_on(&self, members: &[String], snapshot: Uuid, drop_rank: Option<DropRank>) -> Vec<Answer> {
        let Phase::Open(open) = &self.phase else { return Vec::new() };
        let epoch = open.identity.epoch;
        let instance = &open.identity.instance;
        let ask = |name: &String| {
            let (name, member) = (name.clone(), self.desired.members.get(name).cloned());
            let request = SnapshotRequest { snapshot, drop_rank, epoch, instance: instance.clone() };
            async move {
                let Some(member) = member else {
                    return (name, Err(AgentError::Internal("the replica's agent is unknown".to_owned())));
                };
                (name, within_deadline(self.context.peers.snapshot(&member, request)).await)
            }
        };
        join_all(members.iter().map(ask)).await
    }

    /// Returns the replicas whose legs are not currently in sync.
    pub(super) async fn lost_replicas(&mut self) -> BTreeSet<String> {
        self.refresh(true).await;
        let Phase::Open(open) = &self.phase else { return BTreeSet::new() };
        open.legs.iter().filter(|leg| leg.state != LegState::InSync).map(|leg| leg.replica.clone()).collect()
    }

    /// Deletes a failed snapshot. An unreachable replica keeps it, and its agent reports it in the snapshot list.
    async fn delete_on(&self, members: &[String], snapshot: Uuid) {
        let members: Vec<DesiredMember> =
            members.iter().filter_map(|name| self.desired.members.get(name).cloned()).collect();
        let deletions = members.iter().map(|member| self.context.peers.delete_snapshot(member, snapshot));
        for (member, deleted) in members.iter().zip(join_all(deletions).await) {
            if let Err(error) = deleted {
                tracing::warn!(replica = %member.replica, %snapshot, %error, "a failed snapshot may remain on the replica");
            }
        }
    }
}

async fn within_deadline(call: impl Future<Output = Result<(), AgentError>>) -> Result<(), AgentError> {
    let late = |_| Err(AgentError::Unavailable(format!("no response within {TAKE_DEADLINE:?}")));
    tokio::time::timeout(TAKE_DEADLINE, call).await.unwrap_or_else(late)
}

/// Maps a mirror error to `Forbidden` if the operation definitely failed, and to `Unavailable` if the outcome is
/// unknown.
pub(super) fn none(error: RpcError) -> AgentError {
    match error {
        RpcError::Method { ref message, .. } if !error.is_not_found() => AgentError::Forbidden(message.clone()),
        _ => AgentError::Unavailable(error.to_string()),
    }
}

/// Returns the snapshot if the record names it.
fn recorded(volume: &str, record: &Config, snapshot: Uuid) -> Option<pb::Snapshot> {
    let last = record.tree.last.as_ref().filter(|last| last.id.as_str() == snapshot.to_string())?;
    Some(pb::Snapshot {
        volume: volume.to_owned(),
        snapshot: snapshot.to_string(),
        version: record.tree.version.0,
        replicas: last.replicas.iter().map(ToString::to_string).collect(),
    })
}

/// Returns the replicas that succeeded, or the reason to abort. Replicas whose connection is lost may be excluded.
pub(super) fn check_responses(answers: Vec<Answer>, lost: &BTreeSet<String>) -> Result<Vec<String>, String> {
    let mut taken = Vec::new();
    for (replica, answer) in answers {
        match answer {
            Ok(()) => taken.push(replica),
            Err(error) if lost.contains(&replica) => {
                tracing::warn!(%replica, %error, "the replica is disconnected and missed the snapshot");
            }
            Err(error) => return Err(format!("the operation failed on replica '{replica}': {error}")),
        }
    }
    if taken.is_empty() { Err("the operation succeeded on no replica".to_owned()) } else { Ok(taken) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn answer(replica: &str, taken: bool) -> Answer {
        (replica.to_owned(), if taken { Ok(()) } else { Err(AgentError::Unavailable("away".to_owned())) })
    }

    #[test]
    fn only_disconnected_replicas_are_left_behind() {
        let lost = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>();
        let all = || vec![answer("a", true), answer("b", false)];
        assert_eq!(check_responses(vec![answer("a", true), answer("b", true)], &lost(&[])).unwrap(), ["a", "b"]);
        assert_eq!(check_responses(all(), &lost(&["b"])).unwrap(), ["a"]);
        let refused = check_responses(all(), &lost(&["a"])).unwrap_err();
        assert!(refused.contains("'b'") && refused.contains("away"), "{refused}");
        assert!(check_responses(vec![answer("b", false)], &lost(&["b"])).is_err());
    }
}
