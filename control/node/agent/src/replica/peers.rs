//! Client through which an engine or a replica reaches the agents of a volume's replicas.
//!
//! It fences replicas and queries their state, directly on this node and through gRPC on other nodes.
//!
//! *Invariants.* Connections and calls have short deadlines, such as [`CALL_DEADLINE`]. This module never retries.
//!
//! *Failures.* [`PromoteError::Unreachable`] for transient errors, `Newer` if the replica has seen a newer epoch, and
//! `Unusable` if it cannot hold this volume's data without intervention.

use std::time::Duration;

use addax_api::facts::VolumeFacts;
use addax_credentials::tls::TlsFiles;
use addax_owner::replica::{HeadRequest, SnapshotRequest};
use addax_proto::engine_v1 as pb;
use mirror_core::PromoteError;
use tonic::Code;
use uuid::Uuid;

use super::channels::Channels;
use super::registry::Replicas;
use super::requests::{PartRequest, Promotion};
use crate::declarations::Holder;
use crate::error::AgentError;
use crate::state::DesiredMember;

/// Deadline of a call to another agent. A longer drain continues on that agent, and the next fence request finds it
/// complete.
pub const CALL_DEADLINE: Duration = Duration::from_secs(5);
/// Deadline of reading a block of a snapshot. The other agent may meet a bad sector itself.
const BLOCK_DEADLINE: Duration = Duration::from_secs(15);

/// The agents of the replicas; cheap to clone.
#[derive(Clone, Debug)]
pub struct Peers {
    pub(super) local: Replicas,
    pub(super) channels: Channels,
}

/// Awaits a read-only call to another agent. Every failure other than corruption is temporary.
async fn query<T>(call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>) -> Result<T, AgentError> {
    query_within(CALL_DEADLINE, call).await
}

async fn query_within<T>(
    deadline: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, AgentError> {
    match tokio::time::timeout(deadline, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) if status.code() == Code::DataLoss => Err(AgentError::Damaged(status.message().to_owned())),
        Ok(Err(status)) => Err(AgentError::Unavailable(status.message().to_owned())),
        Err(_) => Err(AgentError::Unavailable(format!("no response within {deadline:?}"))),
    }
}

impl Peers {
    /// Creates a client from this node's replicas and the certificates for other agents.
    pub fn new(local: Replicas, tls: Option<TlsFiles>) -> Self {
        Self { local, channels: Channels::new(tls) }
    }

    /// Whether a replica is on this node.
    pub fn is_local(&self, replica: &str) -> bool {
        self.local.has(replica)
    }

    /// Fences a replica and admits the new engine.
    ///
    /// # Errors
    /// See [`PromoteError`].
    pub async fn promote(&self, member: &DesiredMember, promotion: Promotion) -> Result<pb::Replica, PromoteError> {
        let is_local = self.is_local(&member.replica);
        let promotion = Promotion { keys: promotion.keys.for_replica(&member.replica).towards(is_local), ..promotion };
        if is_local {
            return self.local.promote(&member.replica, promotion).await.map_err(|error| local_error(&error));
        }
        let request = pb::ActivateReplicaRequest {
            name: member.replica.clone(),
            volume: promotion.volume,
            epoch: promotion.epoch,
            engine_incarnation: promotion.instance,
            lineage: promotion.lineage,
            restores_checksums: true,
            expected_boot_id: promotion.expected,
            head: promotion.head.as_ref().map(|desired| desired.head.clone()),
            head_parent: promotion.head.as_ref().map(|desired| desired.of.clone()).unwrap_or_default(),
            in_sync: promotion.head.as_ref().is_some_and(|desired| desired.member),
            keys: Some(promotion.keys.to_message()),
        };
        let mut client = self.channels.client(&member.agent)?;
        let call = tokio::time::timeout(CALL_DEADLINE, client.activate_replica(request));
        match call.await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) => Err(remote_error(member, &status)),
            Err(_) => Err(PromoteError::Unreachable),
        }
    }

    /// The state of a replica at its agent; `None` when the agent does not have it.
    ///
    /// # Errors
    /// [`PromoteError::Unreachable`].
    pub async fn replica(&self, member: &DesiredMember) -> Result<Option<pb::Replica>, PromoteError> {
        if self.is_local(&member.replica) {
            return Ok(self.local.list().into_iter().find(|replica| replica.name == member.replica));
        }
        let mut client = self.channels.client(&member.agent)?;
        let call = tokio::time::timeout(CALL_DEADLINE, client.list_replicas(pb::ListReplicasRequest {}));
        match call.await {
            Ok(Ok(reply)) => Ok(reply.into_inner().replicas.into_iter().find(|found| found.name == member.replica)),
            Ok(Err(status)) => Err(remote_error(member, &status)),
            Err(_) => Err(PromoteError::Unreachable),
        }
    }

    /// Stores the volume's facts on a replica that has admitted the engine with this incarnation ID.
    ///
    /// # Errors
    /// Fails if the replica did not confirm the facts.
    pub async fn record_facts(
        &self,
        member: &DesiredMember,
        instance: &str,
        facts: &VolumeFacts,
    ) -> Result<(), AgentError> {
        let facts = facts.to_json();
        let engine_incarnation = instance.to_owned();
        if self.is_local(&member.replica) {
            return self.local.record_facts(&member.replica, engine_incarnation, &facts).await;
        }
        let request = pb::RecordFactsRequest { name: member.replica.clone(), engine_incarnation, facts };
        let mut client =
            self.channels.client(&member.agent).map_err(|error| AgentError::Unavailable(error.to_string()))?;
        call_result(tokio::time::timeout(CALL_DEADLINE, client.record_facts(request)).await)
    }

    /// Takes a snapshot on a replica.
    ///
    /// # Errors
    /// Fails if the replica did not confirm the snapshot.
    pub async fn snapshot(&self, member: &DesiredMember, request: SnapshotRequest) -> Result<(), AgentError> {
        if self.is_local(&member.replica) {
            return self.local.snapshot(&member.replica, request).await.map(drop);
        }
        let request = pb::SnapshotReplicaRequest {
            name: member.replica.clone(),
            snapshot: request.snapshot.to_string(),
            epoch: request.epoch,
            engine_incarnation: request.instance,
            drop_rank: addax_space::DropRank::number(request.drop_rank),
        };
        let mut client =
            self.channels.client(&member.agent).map_err(|error| AgentError::Unavailable(error.to_string()))?;
        call_result(tokio::time::timeout(CALL_DEADLINE, client.snapshot_replica(request)).await)
    }

    /// Has a replica write what would prolong the pause of its next snapshot.
    ///
    /// # Errors
    /// Fails if the replica does not respond. A preparation that has failed otherwise only prolongs the pause.
    pub async fn prepare_snapshot(&self, member: &DesiredMember) -> Result<(), AgentError> {
        if self.is_local(&member.replica) {
            return match self.local.prepare_snapshot(&member.replica).await {
                Err(error @ AgentError::Unavailable(_)) => Err(error),
                _ => Ok(()),
            };
        }
        let request = pb::PrepareSnapshotRequest { name: member.replica.clone() };
        let mut client =
            self.channels.client(&member.agent).map_err(|error| AgentError::Unavailable(error.to_string()))?;
        match tokio::time::timeout(CALL_DEADLINE, client.prepare_snapshot(request)).await {
            // A node of version 0.2 does not know the call, and takes the snapshot without a preparation.
            Ok(Err(status))
                if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied | Code::Internal) =>
            {
                Ok(())
            }
            call => call_result(call),
        }
    }

    /// Creates a new head from a snapshot on a replica.
    ///
    /// # Errors
    /// Fails if the replica did not confirm the head.
    pub async fn prepare_head(&self, member: &DesiredMember, request: HeadRequest) -> Result<(), AgentError> {
        if self.is_local(&member.replica) {
            return self.local.prepare_head(&member.replica, request).await;
        }
        let request = pb::PrepareHeadRequest {
            name: member.replica.clone(),
            head: request.head.to_string(),
            snapshot: request.snapshot.to_string(),
            epoch: request.epoch,
            engine_incarnation: request.instance,
        };
        let mut client =
            self.channels.client(&member.agent).map_err(|error| AgentError::Unavailable(error.to_string()))?;
        call_result(tokio::time::timeout(CALL_DEADLINE, client.prepare_head(request)).await)
    }

    /// Calls `PrepareFallback` for the admitted engine.
    pub(crate) async fn prepare_fallback(
        &self,
        member: &DesiredMember,
        admitted: &mirror_core::Config,
        restore: bool,
    ) -> Result<pb::PrepareFallbackResponse, AgentError> {
        let request = pb::PrepareFallbackRequest {
            name: member.replica.clone(),
            epoch: admitted.epoch.0,
            engine_incarnation: admitted.engine_incarnation.to_string(),
            restore,
        };
        if self.is_local(&member.replica) {
            let late = |_| AgentError::Unavailable(format!("no response within {CALL_DEADLINE:?}"));
            return tokio::time::timeout(CALL_DEADLINE, self.local.prepare_fallback(request)).await.map_err(late)?;
        }
        let mut client =
            self.channels.client(&member.agent).map_err(|error| AgentError::Unavailable(error.to_string()))?;
        query(client.prepare_fallback(request)).await
    }

    /// Deletes a prepared head on a replica.
    ///
    /// # Errors
    /// Fails if the replica may still have the head.
    pub async fn discard_head(&self, member: &DesiredMember, head: Uuid) -> Result<(), AgentError> {
        if self.is_local(&member.replica) {
            return self.local.discard_head(&member.replica, head).await;
        }
        let request = pb::DiscardHeadRequest { name: member.replica.clone(), head: head.to_string() };
        let mut client =
            self.channels.client(&member.agent).map_err(|error| AgentError::Unavailable(error.to_string()))?;
        call_result(tokio::time::timeout(CALL_DEADLINE, client.discard_head(request)).await)
    }

    /// Deletes a snapshot on a replica.
    ///
    /// # Errors
    /// Fails if the replica may still have the snapshot.
    pub async fn delete_snapshot(&self, member: &DesiredMember, snapshot: Uuid) -> Result<(), AgentError> {
        if self.is_local(&member.replica) {
            return self.local.delete_snapshot(&member.replica, snapshot).await;
        }
        let name = member.replica.clone();
        let snapshot = snapshot.to_string();
        let request = pb::DeleteReplicaSnapshotRequest { name, snapshot };
        let mut client =
            self.channels.client(&member.agent).map_err(|error| AgentError::Unavailable(error.to_string()))?;
        call_result(tokio::time::timeout(CALL_DEADLINE, client.delete_replica_snapshot(request)).await)
    }

    /// Copies a range of a replica's snapshot to a namespace on this node.
    ///
    /// # Errors
    /// Fails if the source did not confirm the copy.
    pub async fn send_snapshot(
        &self,
        holder: &Holder,
        request: PartRequest,
    ) -> Result<pb::SendSnapshotResponse, AgentError> {
        if self.is_local(&holder.replica) {
            return self.local.send_snapshot(&holder.replica, request).await;
        }
        let traddr = request.target.ip().to_string();
        let trsvcid = request.target.port().into();
        let request = pb::SendSnapshotRequest {
            name: holder.replica.clone(),
            snapshot: request.snapshot.to_string(),
            base: request.base.map(|base| base.to_string()).unwrap_or_default(),
            target: Some(pb::Address { traddr, trsvcid, nqn: request.nqn }),
            host_nqn: request.host,
            first_byte: request.first,
            max_bytes: request.most,
            keys: Some(request.keys.to_message()),
        };
        let mut client =
            self.channels.client(&holder.agent).map_err(|error| AgentError::Unavailable(error.to_string()))?;
        // The caller enforces the deadline.
        let sent = client.send_snapshot(request).await;
        sent.map(tonic::Response::into_inner).map_err(|status| AgentError::Unavailable(status.message().to_owned()))
    }

    /// Returns the checksums of a byte range of a replica's snapshot.
    pub(crate) async fn hash_snapshot(
        &self,
        holder: &Holder,
        snapshot: Uuid,
        offset: u64,
        length: usize,
    ) -> Result<pb::HashSnapshotResponse, AgentError> {
        if self.is_local(&holder.replica) {
            return self.local.hash_snapshot(&holder.replica, snapshot, offset, length).await;
        }
        let name = holder.replica.clone();
        let request = pb::HashSnapshotRequest { name, snapshot: snapshot.to_string(), offset, length: length as u32 };
        let mut client =
            self.channels.client(&holder.agent).map_err(|error| AgentError::Unavailable(error.to_string()))?;
        query(client.hash_snapshot(request)).await
    }

    /// Reads one block of a replica's snapshot. Returns [`AgentError::Damaged`] if it is unreadable or corrupt there.
    pub(crate) async fn read_snapshot_block(
        &self,
        holder: &Holder,
        snapshot: Uuid,
        offset: u64,
    ) -> Result<Vec<u8>, AgentError> {
        if self.is_local(&holder.replica) {
            return self.local.repairer(&holder.replica, snapshot).provide(offset).await;
        }
        let request =
            pb::ReadSnapshotBlockRequest { name: holder.replica.clone(), snapshot: snapshot.to_string(), offset };
        let mut client =
            self.channels.client(&holder.agent).map_err(|error| AgentError::Unavailable(error.to_string()))?;
        Ok(query_within(BLOCK_DEADLINE, client.read_snapshot_block(request)).await?.data)
    }

    /// Lists the clusters in which a replica's snapshot may differ from a base or from zeroes. Returns the batch that
    /// starts at `first_byte`.
    pub(crate) async fn compare_snapshots(
        &self,
        holder: &Holder,
        (snapshot, base): (Uuid, Option<Uuid>),
        first_byte: u64,
    ) -> Result<pb::CompareSnapshotsResponse, AgentError> {
        if self.is_local(&holder.replica) {
            return self.local.compare_snapshots(&holder.replica, (snapshot, base), first_byte).await;
        }
        let name = holder.replica.clone();
        let base = base.map(|base| base.to_string()).unwrap_or_default();
        let request =
            pb::CompareSnapshotsRequest { name, snapshot: snapshot.to_string(), base, first_byte, heads_at_epoch: 0 };
        let mut client =
            self.channels.client(&holder.agent).map_err(|error| AgentError::Unavailable(error.to_string()))?;
        query(client.compare_snapshots(request)).await
    }

    /// Lists the clusters in which a revert may have changed a replica that was activated in `epoch`. Returns the batch
    /// that starts at `first_byte`.
    pub(crate) async fn compare_heads(
        &self,
        member: &DesiredMember,
        epoch: u64,
        first_byte: u64,
    ) -> Result<pb::CompareSnapshotsResponse, AgentError> {
        if self.is_local(&member.replica) {
            return self.local.compare_heads(&member.replica, epoch, first_byte).await;
        }
        let name = member.replica.clone();
        let request = pb::CompareSnapshotsRequest { name, first_byte, heads_at_epoch: epoch, ..Default::default() };
        let mut client =
            self.channels.client(&member.agent).map_err(|error| AgentError::Unavailable(error.to_string()))?;
        query(client.compare_snapshots(request)).await
    }
}

/// Converts the result of a call to another agent.
fn call_result<T>(
    call: Result<Result<tonic::Response<T>, tonic::Status>, tokio::time::error::Elapsed>,
) -> Result<(), AgentError> {
    match call {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(status)) => {
            let text = status.message().to_owned();
            Err(match status.code() {
                Code::AlreadyExists => AgentError::Exists(text),
                Code::Aborted => AgentError::Superseded(text),
                Code::ResourceExhausted => AgentError::NoSpace(text),
                _ => AgentError::Unavailable(text),
            })
        }
        Err(_) => Err(AgentError::Unavailable(format!("no response within {CALL_DEADLINE:?}"))),
    }
}

fn local_error(error: &AgentError) -> PromoteError {
    match error {
        AgentError::Superseded(_) => PromoteError::Newer,
        AgentError::Unavailable(_) | AgentError::Internal(_) => PromoteError::Unreachable,
        _ => PromoteError::Unusable,
    }
}

fn remote_error(member: &DesiredMember, status: &tonic::Status) -> PromoteError {
    tracing::warn!(replica = %member.replica, agent = %member.agent, code = ?status.code(), message = status.message(),
        "the call to the replica's agent failed");
    match status.code() {
        Code::Aborted => PromoteError::Newer,
        Code::NotFound | Code::FailedPrecondition | Code::DataLoss | Code::InvalidArgument => PromoteError::Unusable,
        _ => PromoteError::Unreachable,
    }
}
