//! The queue through which calls reach the owner task of a replica.
//!
//! *Invariants.* Every call has a deadline. An operation continues after its caller has timed out.

use std::ops::Range;
use std::time::Duration;

use addax_api::facts::VolumeFacts;
use addax_owner::replica::{DesiredReplica, HeadRequest, Reply, SnapshotRequest};
use addax_proto::engine_v1 as pb;
use futures::channel::oneshot;
use tokio::sync::mpsc;
use uuid::Uuid;

use super::channels::Channels;
use super::permit::Permit;
use super::requests::{CopyRequest, Promotion};
use crate::disk::ReadyDisk;
use crate::error::AgentError;
use crate::state::Unrepaired;

/// Deadline of a call. Fencing may have to drain sessions first.
const CALL_DEADLINE: Duration = Duration::from_secs(40);

/// The lvol of a snapshot or a head, and that of its base.
pub(super) type Located = addax_owner::replica::Located<ReadyDisk>;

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
    RankSnapshot { snapshot: Uuid, rank: Option<addax_space::DropRank>, reply: Reply<()> },
    Snapshots { reply: Reply<Vec<pb::ReplicaSnapshot>> },
    PrepareHead { request: HeadRequest, reply: Reply<()> },
    DiscardHead { head: Uuid, reply: Reply<()> },
    PrepareFallback { request: pb::PrepareFallbackRequest, reply: Reply<pb::PrepareFallbackResponse> },
    Copy { request: CopyRequest, channels: Channels, reply: Reply<()> },
    Flatten { cancel: bool, reply: Reply<pb::Replica> },
    ReportUnreadable { outcome: pb::CorruptionOutcome, ranges: Vec<Range<u64>>, reply: Reply<()> },
    Unrepaired { reply: Reply<Unrepaired> },
    ReportUnrepaired { unrepaired: Unrepaired, reply: Reply<()> },
    Verify { id: String, bytes_per_second: u64, reply: Reply<pb::Replica> },
    ReportVerification { progress: pb::SnapshotVerification, reply: Reply<()> },
    LocateHead { reply: Reply<Located> },
    LocateHeads { epoch: u64, reply: Reply<Located> },
    Locate { snapshot: Uuid, base: Option<Uuid>, reply: Reply<Located> },
}

/// The queue of an owner task.
#[derive(Clone, Debug)]
pub(super) struct Handle {
    pub(super) disk: String,
    pub(super) commands: mpsc::Sender<Command>,
}

pub(super) async fn call_owner<T>(handle: &Handle, command: impl FnOnce(Reply<T>) -> Command) -> Result<T, AgentError> {
    let (reply, answer) = oneshot::channel();
    let exchange = async {
        let ended =
            || AgentError::Unavailable("the replica is being deleted, or the agent is shutting down".to_owned());
        handle.commands.send(command(reply)).await.map_err(|_| ended())?;
        answer.await.map_err(|_| ended())?
    };
    let late = || {
        AgentError::Unavailable(format!("timed out after {CALL_DEADLINE:?}; the operation may still be in progress"))
    };
    tokio::time::timeout(CALL_DEADLINE, exchange).await.map_err(|_| late())?
}
