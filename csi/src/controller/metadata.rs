//! The snapshot metadata service (changed block tracking), which reports allocated and changed blocks for incremental
//! backups.
//!
//! *Invariants.* Every byte that differs is reported, in ascending, non-overlapping ranges. The ranges can be a
//! superset: they cover whole clusters, and all allocated data of two snapshots that share no clusters on the replica.
//! Offsets are those that a pod sees, which excludes the header of an encrypted volume.
//!
//! *Failures.* Each response of a replica is self-contained, so if one replica fails, the next one continues at the
//! same offset.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use addax_api::{InstanceManager, Replica, ResourceExt, Snapshot, Volume};
use addax_credentials::control_plane::Channel;
use addax_credentials::tls::{self, TlsFiles};
use addax_proto::engine_v1::replicas_client::ReplicasClient;
use addax_proto::engine_v1::{CompareSnapshotsRequest, CompareSnapshotsResponse};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use tonic::{Request, Response, Status};

use super::{Controller, snapshots, volumes};
use crate::objects::Objects;
use crate::{Result, RpcResult, pb, required};

/// Timeout for connecting to an agent, and for each call.
const DEADLINE: Duration = Duration::from_secs(15);
const KIND: i32 = pb::BlockMetadataType::VariableLength as i32;

pub struct Metadata {
    pub controller: Controller,
    pub tls: TlsFiles,
}

/// Iterates over the block ranges of a snapshot in batches.
struct Walk {
    objects: Objects,
    tls: TlsFiles,
    /// Replicas that have not failed yet. `agent` is connected to the agent of the first one.
    holders: VecDeque<String>,
    agent: Option<ReplicasClient<Channel>>,
    /// Request for the next batch.
    request: CompareSnapshotsRequest,
    /// Byte range of the volume that a pod sees.
    seen: Range<u64>,
}

impl Walk {
    async fn ask(&mut self, replica: &str) -> Result<CompareSnapshotsResponse> {
        let agent = match self.agent.take() {
            Some(agent) => agent,
            None => {
                let node = self.objects.get::<Replica>(replica).await?.spec.node_id;
                let address = self.objects.get::<InstanceManager>(&node).await?.status.unwrap_or_default().address;
                let channel = tls::channel(&address, Some(&self.tls), DEADLINE);
                ReplicasClient::new(channel.map_err(|error| Status::unavailable(error.to_string()))?)
            }
        };
        let request = CompareSnapshotsRequest { name: replica.to_owned(), ..self.request.clone() };
        let told = tokio::time::timeout(DEADLINE, agent.clone().compare_snapshots(request)).await;
        let told = told.map_err(|_| Status::unavailable("the agent did not respond in time"))??.into_inner();
        if told.size_bytes < self.seen.end || told.next_byte <= self.request.first_byte {
            return Err(Status::internal(format!("the response ends unexpectedly at byte {}", told.next_byte)));
        }
        self.agent = Some(agent);
        Ok(told)
    }

    /// Returns the ranges of the next batch, which may be empty, or `None` at the end.
    async fn next(&mut self) -> Result<Option<Vec<pb::BlockMetadata>>> {
        let first = self.request.first_byte;
        if first >= self.seen.end {
            return Ok(None);
        }
        let mut failures = Vec::new();
        while let Some(replica) = self.holders.pop_front() {
            match self.ask(&replica).await {
                Ok(told) => {
                    self.holders.push_front(replica);
                    self.request.first_byte = told.next_byte;
                    return Ok(Some(ranges(&told, first..self.seen.end, self.seen.start)));
                }
                Err(why) => failures.push(format!("{replica}: {}", why.message())),
            }
        }
        Err(Status::unavailable(format!(
            "no replica could report the blocks starting at byte {}: {}",
            first - self.seen.start,
            failures.join("; ")
        )))
    }
}

/// Merges adjacent clusters into byte ranges, clips them to `within`, and makes them relative to `origin`, which must
/// not exceed `within.start`.
fn ranges(told: &CompareSnapshotsResponse, within: Range<u64>, origin: u64) -> Vec<pb::BlockMetadata> {
    let range = |run: &[u64]| {
        let start = run.first()?.saturating_mul(told.cluster_bytes).max(within.start);
        let end = run.last()?.saturating_add(1).saturating_mul(told.cluster_bytes).min(within.end);
        (start < end).then(|| pb::BlockMetadata {
            byte_offset: (start - origin).cast_signed(),
            size_bytes: (end - start).cast_signed(),
        })
    };
    told.clusters.chunk_by(|one, next| one.checked_add(1) == Some(*next)).filter_map(range).collect()
}

impl Metadata {
    /// Returns the capacity and the ranges of each message. There is always at least one message, so that the client
    /// receives the capacity.
    async fn compare(
        &self,
        (target, base): (Snapshot, Option<Snapshot>),
        offset: i64,
        most: i32,
    ) -> Result<(i64, BoxStream<'static, Result<Vec<pb::BlockMetadata>>>)> {
        let most = match usize::try_from(most) {
            Ok(0) => usize::MAX,
            Ok(most) => most,
            Err(_) => return Err(Status::invalid_argument(format!("max_results is {most}: must not be negative"))),
        };
        let objects = self.controller.objects.clone();
        let header = volumes::overhead_of(&objects.get::<Volume>(&target.spec.volume).await?);
        let capacity = snapshots::size(&target) - header;
        if !(0..=capacity).contains(&offset) {
            return Err(Status::out_of_range(format!("starting_offset is {offset}: must be between 0 and {capacity}")));
        }
        let target = target.status.unwrap_or_default();
        let base = base.and_then(|base| base.status);
        let has_base = |replica: &String| base.as_ref().is_none_or(|base| base.replicas.contains_key(replica));
        let holders: VecDeque<String> = target.replicas.into_keys().filter(has_base).collect();
        if holders.is_empty() {
            return Err(Status::failed_precondition(
                "no replica holds all of the requested snapshots; see `addax snapshot list`",
            ));
        }
        let request = CompareSnapshotsRequest {
            name: String::new(),
            snapshot: target.uuid,
            base: base.map(|base| base.uuid).unwrap_or_default(),
            first_byte: (header + offset).cast_unsigned(),
            heads_at_epoch: 0,
        };
        let seen = header.cast_unsigned()..target.size.cast_unsigned();
        let mut walk = Walk { objects, tls: self.tls.clone(), holders, agent: None, request, seen };
        let mut first = Vec::new();
        while first.is_empty()
            && let Some(part) = walk.next().await?
        {
            first = part;
        }
        if first.is_empty() {
            return Ok((capacity, stream::iter([Ok(first)]).boxed()));
        }
        let rest = stream::try_unfold(walk, |mut walk| async move { Ok(walk.next().await?.map(|part| (part, walk))) });
        let messages = move |part: Vec<_>| {
            stream::iter(part.chunks(most).map(|some| Ok(some.to_vec())).collect::<Vec<Result<_>>>())
        };
        Ok((capacity, stream::iter([Result::Ok(first)]).chain(rest).map_ok(messages).try_flatten().boxed()))
    }
}

#[tonic::async_trait]
impl pb::snapshot_metadata_server::SnapshotMetadata for Metadata {
    type GetMetadataAllocatedStream = BoxStream<'static, Result<pb::GetMetadataAllocatedResponse>>;
    type GetMetadataDeltaStream = BoxStream<'static, Result<pb::GetMetadataDeltaResponse>>;

    async fn get_metadata_allocated(
        &self,
        request: Request<pb::GetMetadataAllocatedRequest>,
    ) -> RpcResult<Self::GetMetadataAllocatedStream> {
        let request = request.into_inner();
        let snapshot = self.controller.snapshot(&request.snapshot_id).await?;
        let (volume_capacity_bytes, all) =
            self.compare((snapshot, None), request.starting_offset, request.max_results).await?;
        let message = move |block_metadata| pb::GetMetadataAllocatedResponse {
            block_metadata_type: KIND,
            volume_capacity_bytes,
            block_metadata,
        };
        Ok(Response::new(all.map_ok(message).boxed()))
    }

    async fn get_metadata_delta(
        &self,
        request: Request<pb::GetMetadataDeltaRequest>,
    ) -> RpcResult<Self::GetMetadataDeltaStream> {
        let request = request.into_inner();
        let base = required("base_snapshot_id", &request.base_snapshot_id)?;
        let target = required("target_snapshot_id", &request.target_snapshot_id)?;
        let base = self.controller.snapshot(base).await?;
        let target = self.controller.snapshot(target).await?;
        if base.spec.volume != target.spec.volume {
            let base = base.name_any();
            let target = target.name_any();
            return Err(Status::invalid_argument(format!("{base} and {target} are snapshots of different volumes")));
        }
        let (volume_capacity_bytes, all) =
            self.compare((target, Some(base)), request.starting_offset, request.max_results).await?;
        let message = move |block_metadata| pb::GetMetadataDeltaResponse {
            block_metadata_type: KIND,
            volume_capacity_bytes,
            block_metadata,
        };
        Ok(Response::new(all.map_ok(message).boxed()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_clusters_are_merged_and_clipped_to_the_visible_range() {
        let told =
            CompareSnapshotsResponse { cluster_bytes: 10, clusters: vec![0, 2, 3, 5, 7, 8, 11], ..Default::default() };
        let found: Vec<_> = ranges(&told, 25..85, 20).iter().map(|one| (one.byte_offset, one.size_bytes)).collect();
        assert_eq!(found, [(5, 15), (30, 10), (50, 15)]);
    }
}
