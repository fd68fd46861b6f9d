//! The gRPC services of `addax.engine.v1`, as described in the proto file.
//!
//! This thin layer forwards requests to [`Replicas`] and [`Engines`], and returns their responses or state from the
//! [`Hub`].
//!
//! *Invariants.* Only `status` maps errors to gRPC codes. A watcher receives the full state, then `synced`, then
//! changes. It has a buffer of `WATCH_BUFFER` messages, and a slow watcher delays only itself.
//!
//! *Failures.* A watcher that falls too far behind gets `OUT_OF_RANGE` and must restart its watch.

pub(crate) mod authorize;
mod status;

use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;

use addax_api::facts::Binding;
use addax_proto::engine_v1 as pb;
use addax_space::DropRank;
use futures::Stream;
use pb::event::Object;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use uuid::Uuid;

use crate::declarations::Declarations;
use crate::diagnose::{self, DataPlaneLocation};
use crate::disk::Disks;
use crate::engine::{Engines, RevertRequest};
use crate::error::{AgentError, blocking};
use crate::hub::Hub;
use crate::keys::Keys;
use crate::replica::{
    CopyRequest, DesiredHead, HeadRequest, Holder, PartRequest, Permit, Promotion, Replicas, SnapshotRequest,
};
use crate::supervise::images::Images;
use status::to_status;

/// Maximum number of queued messages per watcher.
const WATCH_BUFFER: usize = 64;

type Answer<T> = Result<Response<T>, Status>;

/// State shared by the gRPC services.
#[derive(Clone, Debug)]
pub struct Services {
    /// The disks.
    pub disks: Disks,
    /// The replicas.
    pub replicas: Replicas,
    /// The engines.
    pub engines: Engines,
    /// The current state of all objects.
    pub hub: Hub,
    /// Rebuild rate limit of the data plane, in bytes per second. 0 means no limit.
    pub rebuild_limit: watch::Sender<u64>,
    /// The nodes to probe on the storage network.
    pub probes: watch::Sender<pb::Probes>,
    /// The engine images on this node.
    pub images: Images,
    /// Location of the data planes, for diagnostics.
    pub data_plane_location: DataPlaneLocation,
    /// The disks and engine images that the API declares for this node. With `None`, which is for tests, requests are
    /// not verified against it.
    pub declarations: Option<Declarations>,
    /// Ends the watch streams.
    pub shutdown: CancellationToken,
}

fn parse_uuid(field: &'static str, value: &str) -> Result<Uuid, AgentError> {
    let allowed = || "must be a UUID".to_owned();
    value.parse().map_err(|_| AgentError::Invalid { field, value: value.to_owned(), allowed: allowed() })
}

fn parse_snapshot(value: &str) -> Result<Uuid, AgentError> {
    parse_uuid("snapshot", value)
}

fn parse_head(request: pb::PrepareHeadRequest) -> Result<(String, HeadRequest), AgentError> {
    let pb::PrepareHeadRequest { name, head, snapshot, epoch, engine_incarnation: instance } = request;
    let head = parse_uuid("head", &head)?;
    let snapshot = parse_snapshot(&snapshot)?;
    Ok((name, HeadRequest { head, snapshot, epoch, instance }))
}

fn parse_base(value: &str) -> Result<Option<Uuid>, AgentError> {
    if value.is_empty() { Ok(None) } else { parse_uuid("base", value).map(Some) }
}

fn parse_rank(number: u32) -> Result<Option<DropRank>, AgentError> {
    match DropRank::from_number(number) {
        None if number != 0 => {
            let allowed = "0 and the ranks of this release are allowed".to_owned();
            Err(AgentError::Invalid { field: "drop_rank", value: number.to_string(), allowed })
        }
        rank => Ok(rank),
    }
}

/// Parses the UUID and the drop rank of a snapshot.
fn parse_ranked(snapshot: &str, drop_rank: u32) -> Result<(Uuid, Option<DropRank>), AgentError> {
    Ok((parse_snapshot(snapshot)?, parse_rank(drop_rank)?))
}

fn parse_copy(request: pb::CopySnapshotRequest) -> Result<(String, CopyRequest), AgentError> {
    let pb::CopySnapshotRequest { name, snapshot, base, size_bytes: size, holders, encrypted, drop_rank } = request;
    let drop_rank = parse_rank(drop_rank)?;
    let holders = holders.into_iter().map(|pb::SnapshotHolder { replica, agent }| Holder { replica, agent }).collect();
    Ok((
        name,
        CopyRequest {
            snapshot: parse_snapshot(&snapshot)?,
            base: parse_base(&base)?,
            size,
            holders,
            encrypted,
            drop_rank,
        },
    ))
}

fn parse_part(request: pb::SendSnapshotRequest) -> Result<(String, PartRequest), AgentError> {
    let pb::Address { traddr, trsvcid, nqn } = request.target.unwrap_or_default();
    let invalid = |field, value, allowed: &str| AgentError::Invalid { field, value, allowed: allowed.to_owned() };
    let ip = traddr.parse::<IpAddr>().map_err(|_| invalid("target.traddr", traddr, "must be an IP address"))?;
    let port = u16::try_from(trsvcid).ok().filter(|port| *port > 0);
    let port = port.ok_or_else(|| invalid("target.trsvcid", trsvcid.to_string(), "1 to 65535 is allowed"))?;
    let part = PartRequest {
        snapshot: parse_snapshot(&request.snapshot)?,
        base: parse_base(&request.base)?,
        target: SocketAddr::new(ip, port),
        nqn,
        host: request.host_nqn,
        keys: Keys::parse(request.keys.unwrap_or_default())?,
        first: request.first_byte,
        most: request.max_bytes,
    };
    Ok((request.name, part))
}

fn parse_revert(request: pb::RevertSnapshotRequest) -> Result<(String, RevertRequest), AgentError> {
    let pb::RevertSnapshotRequest { volume, snapshot, head, holders, accepted } = request;
    let accepted = accepted.map(|pb::Binding { request, lineage, epoch }| Binding { request, lineage, epoch });
    let snapshot = parse_snapshot(&snapshot)?;
    let head = parse_uuid("head", &head)?;
    Ok((volume, RevertRequest { snapshot, head, holders: holders.into_iter().collect(), accepted }))
}

fn answer<T>(result: Result<T, AgentError>) -> Answer<T> {
    result.map(Response::new).map_err(|error| to_status(&error))
}

#[tonic::async_trait]
impl pb::disks_server::Disks for Services {
    async fn list_disks(&self, _request: Request<pb::ListDisksRequest>) -> Answer<pb::ListDisksResponse> {
        answer(Ok(pb::ListDisksResponse { disks: self.disks.list() }))
    }

    async fn list_devices(&self, request: Request<pb::ListDevicesRequest>) -> Answer<pb::ListDevicesResponse> {
        answer(self.disks.devices(request.into_inner()).await.map(|devices| pb::ListDevicesResponse { devices }))
    }

    async fn put_disk(&self, request: Request<pb::PutDiskRequest>) -> Answer<pb::Disk> {
        if let Some(declarations) = &self.declarations {
            answer(declarations.require_disk(request.get_ref()).await)?;
        }
        answer(self.disks.put(request.into_inner()).await)
    }

    async fn remove_disk(&self, request: Request<pb::RemoveDiskRequest>) -> Answer<pb::RemoveDiskResponse> {
        let pb::RemoveDiskRequest { name, release } = request.into_inner();
        let removed = if release { self.disks.release(&name).await } else { self.disks.remove(&name).await };
        answer(removed.map(|()| pb::RemoveDiskResponse {}))
    }
}

#[tonic::async_trait]
impl pb::replicas_server::Replicas for Services {
    async fn start_replica(&self, request: Request<pb::StartReplicaRequest>) -> Answer<pb::Replica> {
        answer(self.replicas.start(request.into_inner()).await)
    }

    async fn set_replica_description(&self, request: Request<pb::SetReplicaDescriptionRequest>) -> Answer<pb::Replica> {
        let pb::SetReplicaDescriptionRequest { name, description } = request.into_inner();
        answer(self.replicas.set_description(&name, description).await)
    }

    async fn flatten_replica(&self, request: Request<pb::FlattenReplicaRequest>) -> Answer<pb::Replica> {
        let pb::FlattenReplicaRequest { name, cancel } = request.into_inner();
        answer(self.replicas.flatten(&name, cancel).await)
    }

    async fn stop_replica(&self, request: Request<pb::StopReplicaRequest>) -> Answer<pb::StopReplicaResponse> {
        let stopped = self.replicas.stop(&request.into_inner().name).await;
        answer(stopped.map(|()| pb::StopReplicaResponse {}))
    }

    async fn delete_replica(&self, request: Request<pb::DeleteReplicaRequest>) -> Answer<pb::DeleteReplicaResponse> {
        let request = request.into_inner();
        let permit = match request.record.map(Permit::parse).transpose() {
            Ok(permit) => permit,
            Err(error) => return answer(Err(error)),
        };
        let deleted = self.replicas.delete_by(&request.name, &request.disk, permit).await;
        answer(deleted.map(|()| pb::DeleteReplicaResponse {}))
    }

    async fn list_replicas(&self, _request: Request<pb::ListReplicasRequest>) -> Answer<pb::ListReplicasResponse> {
        answer(Ok(pb::ListReplicasResponse { replicas: self.replicas.list() }))
    }

    async fn activate_replica(&self, request: Request<pb::ActivateReplicaRequest>) -> Answer<pb::Replica> {
        let caller = request.extensions().get::<authorize::CallerKey>().and_then(|key| key.0.clone());
        let request = request.into_inner();
        if !request.restores_checksums {
            return answer(Err(AgentError::Forbidden(format!(
                "replica '{}' cannot admit the engine of volume '{}', because that engine has version 0.1; attach the volume \
                 with a current engine image",
                request.name, request.volume
            ))));
        }
        let keys = match Keys::parse(request.keys.unwrap_or_default()) {
            Ok(keys) => keys,
            Err(error) => return answer(Err(error)),
        };
        let promotion = Promotion {
            keys,
            volume: request.volume,
            epoch: request.epoch,
            instance: request.engine_incarnation,
            lineage: request.lineage,
            expected: request.expected_boot_id,
            head: request.head.map(|head| DesiredHead { head, of: request.head_parent, member: request.in_sync }),
        };
        answer(self.replicas.promote_by(&request.name, promotion, caller).await)
    }

    async fn record_facts(&self, request: Request<pb::RecordFactsRequest>) -> Answer<pb::RecordFactsResponse> {
        let pb::RecordFactsRequest { name, engine_incarnation, facts } = request.into_inner();
        answer(self.replicas.record_facts(&name, engine_incarnation, &facts).await.map(|()| pb::RecordFactsResponse {}))
    }

    async fn prepare_snapshot(
        &self,
        request: Request<pb::PrepareSnapshotRequest>,
    ) -> Answer<pb::PrepareSnapshotResponse> {
        answer(
            self.replicas.prepare_snapshot(&request.into_inner().name).await.map(|()| pb::PrepareSnapshotResponse {}),
        )
    }

    async fn snapshot_replica(&self, request: Request<pb::SnapshotReplicaRequest>) -> Answer<pb::ReplicaSnapshot> {
        let pb::SnapshotReplicaRequest { name, snapshot, epoch, engine_incarnation, drop_rank } = request.into_inner();
        let (snapshot, drop_rank) = match parse_ranked(&snapshot, drop_rank) {
            Ok(parsed) => parsed,
            Err(error) => return answer(Err(error)),
        };
        let request = SnapshotRequest { snapshot, drop_rank, epoch, instance: engine_incarnation };
        answer(self.replicas.snapshot(&name, request).await)
    }

    async fn set_snapshot_rank(
        &self,
        request: Request<pb::SetSnapshotRankRequest>,
    ) -> Answer<pb::SetSnapshotRankResponse> {
        let request = request.into_inner();
        let ranked = match parse_ranked(&request.snapshot, request.drop_rank) {
            Ok((snapshot, rank)) => self.replicas.rank_snapshot(&request.name, snapshot, rank).await,
            Err(error) => Err(error),
        };
        answer(ranked.map(|()| pb::SetSnapshotRankResponse {}))
    }

    async fn prepare_head(&self, request: Request<pb::PrepareHeadRequest>) -> Answer<pb::PrepareHeadResponse> {
        let prepared = match parse_head(request.into_inner()) {
            Ok((name, request)) => self.replicas.prepare_head(&name, request).await,
            Err(error) => Err(error),
        };
        answer(prepared.map(|()| pb::PrepareHeadResponse {}))
    }

    async fn prepare_fallback(
        &self,
        request: Request<pb::PrepareFallbackRequest>,
    ) -> Answer<pb::PrepareFallbackResponse> {
        answer(self.replicas.prepare_fallback(request.into_inner()).await)
    }

    async fn discard_head(&self, request: Request<pb::DiscardHeadRequest>) -> Answer<pb::DiscardHeadResponse> {
        let pb::DiscardHeadRequest { name, head } = request.into_inner();
        let discarded = match parse_uuid("head", &head) {
            Ok(head) => self.replicas.discard_head(&name, head).await,
            Err(error) => Err(error),
        };
        answer(discarded.map(|()| pb::DiscardHeadResponse {}))
    }

    async fn delete_replica_snapshot(
        &self,
        request: Request<pb::DeleteReplicaSnapshotRequest>,
    ) -> Answer<pb::DeleteReplicaSnapshotResponse> {
        let request = request.into_inner();
        let deleted = match parse_snapshot(&request.snapshot) {
            Ok(snapshot) => self.replicas.delete_snapshot(&request.name, snapshot).await,
            Err(error) => Err(error),
        };
        answer(deleted.map(|()| pb::DeleteReplicaSnapshotResponse {}))
    }

    async fn copy_snapshot(&self, request: Request<pb::CopySnapshotRequest>) -> Answer<pb::CopySnapshotResponse> {
        let begun = match parse_copy(request.into_inner()) {
            Ok((name, request)) => self.replicas.copy_snapshot(&name, request, self.engines.peers()).await,
            Err(error) => Err(error),
        };
        answer(begun.map(|()| pb::CopySnapshotResponse {}))
    }

    async fn send_snapshot(&self, request: Request<pb::SendSnapshotRequest>) -> Answer<pb::SendSnapshotResponse> {
        match parse_part(request.into_inner()) {
            Ok((name, request)) => answer(self.replicas.send_snapshot(&name, request).await),
            Err(error) => answer(Err(error)),
        }
    }

    async fn hash_snapshot(&self, request: Request<pb::HashSnapshotRequest>) -> Answer<pb::HashSnapshotResponse> {
        let pb::HashSnapshotRequest { name, snapshot, offset, length } = request.into_inner();
        let hashed =
            async { self.replicas.hash_snapshot(&name, parse_snapshot(&snapshot)?, offset, length as usize).await };
        answer(hashed.await)
    }

    async fn read_snapshot_block(
        &self,
        request: Request<pb::ReadSnapshotBlockRequest>,
    ) -> Answer<pb::ReadSnapshotBlockResponse> {
        let pb::ReadSnapshotBlockRequest { name, snapshot, offset } = request.into_inner();
        let read = async { self.replicas.repairer(&name, parse_snapshot(&snapshot)?).provide(offset).await };
        answer(read.await.map(|data| pb::ReadSnapshotBlockResponse { data }))
    }

    async fn verify_replica(&self, request: Request<pb::VerifyReplicaRequest>) -> Answer<pb::Replica> {
        answer(self.replicas.verify(request.into_inner()).await)
    }

    async fn compare_snapshots(
        &self,
        request: Request<pb::CompareSnapshotsRequest>,
    ) -> Answer<pb::CompareSnapshotsResponse> {
        let pb::CompareSnapshotsRequest { name, snapshot, base, first_byte, heads_at_epoch } = request.into_inner();
        if heads_at_epoch != 0 {
            return answer(self.replicas.compare_heads(&name, heads_at_epoch, first_byte).await);
        }
        let compared = async {
            self.replicas.compare_snapshots(&name, (parse_snapshot(&snapshot)?, parse_base(&base)?), first_byte).await
        };
        answer(compared.await)
    }

    async fn list_replica_snapshots(
        &self,
        request: Request<pb::ListReplicaSnapshotsRequest>,
    ) -> Answer<pb::ListReplicaSnapshotsResponse> {
        let listed = self.replicas.snapshots(&request.into_inner().name).await;
        answer(listed.map(|snapshots| pb::ListReplicaSnapshotsResponse { snapshots }))
    }
}

#[tonic::async_trait]
impl pb::engines_server::Engines for Services {
    async fn start_engine(&self, request: Request<pb::StartEngineRequest>) -> Answer<pb::Engine> {
        answer(self.engines.start(request.into_inner()).await)
    }

    async fn stop_engine(&self, request: Request<pb::StopEngineRequest>) -> Answer<pb::Engine> {
        answer(self.engines.stop(&request.into_inner().volume).await)
    }

    async fn get_engine(&self, request: Request<pb::GetEngineRequest>) -> Answer<pb::Engine> {
        answer(self.engines.get(&request.into_inner().volume))
    }

    async fn add_replica(&self, request: Request<pb::AddReplicaRequest>) -> Answer<pb::Engine> {
        let request = request.into_inner();
        answer(self.engines.add_replica(&request.volume, request.replica).await)
    }

    async fn remove_replica(&self, request: Request<pb::RemoveReplicaRequest>) -> Answer<pb::Engine> {
        let request = request.into_inner();
        answer(self.engines.remove_replica(&request.volume, &request.replica).await)
    }

    async fn configure_engine(&self, request: Request<pb::ConfigureEngineRequest>) -> Answer<pb::Engine> {
        answer(self.engines.configure(request.into_inner()).await)
    }

    async fn set_verdict(&self, request: Request<pb::SetVerdictRequest>) -> Answer<pb::Engine> {
        answer(self.engines.set_verdict(request.into_inner()).await)
    }

    async fn create_snapshot(&self, request: Request<pb::CreateSnapshotRequest>) -> Answer<pb::Snapshot> {
        let request = request.into_inner();
        match parse_ranked(&request.snapshot, request.drop_rank) {
            Ok((snapshot, rank)) => answer(self.engines.snapshot(&request.volume, snapshot, rank).await),
            Err(error) => answer(Err(error)),
        }
    }

    async fn revert_snapshot(&self, request: Request<pb::RevertSnapshotRequest>) -> Answer<pb::RevertedVolume> {
        match parse_revert(request.into_inner()) {
            Ok((volume, request)) => answer(self.engines.revert(&volume, request).await),
            Err(error) => answer(Err(error)),
        }
    }

    async fn delete_snapshot(&self, request: Request<pb::DeleteSnapshotRequest>) -> Answer<pb::DeleteSnapshotResponse> {
        let pb::DeleteSnapshotRequest { volume, snapshot } = request.into_inner();
        let left = match parse_snapshot(&snapshot) {
            Ok(snapshot) => self.engines.delete_snapshot(&volume, snapshot).await,
            Err(error) => Err(error),
        };
        let convert = |(replica, error): (String, AgentError)| pb::SnapshotLeft { replica, reason: error.to_string() };
        answer(left.map(|left| pb::DeleteSnapshotResponse { left: left.into_iter().map(convert).collect() }))
    }

    async fn expand_volume(&self, request: Request<pb::ExpandVolumeRequest>) -> Answer<pb::ExpandedVolume> {
        let pb::ExpandVolumeRequest { volume, size_bytes } = request.into_inner();
        let expanded = self.engines.expand(&volume, size_bytes).await;
        answer(expanded.map(|size_bytes| pb::ExpandedVolume { volume, size_bytes }))
    }

    async fn verify_volume(&self, request: Request<pb::VerifyVolumeRequest>) -> Answer<pb::Engine> {
        answer(self.engines.verify(request.into_inner()).await)
    }

    async fn trim_volume(&self, request: Request<pb::TrimVolumeRequest>) -> Answer<pb::Engine> {
        answer(self.engines.trim(request.into_inner()))
    }

    async fn set_rebuild_limit(
        &self,
        request: Request<pb::SetRebuildLimitRequest>,
    ) -> Answer<pb::SetRebuildLimitResponse> {
        self.rebuild_limit.send_replace(request.into_inner().bytes_per_second);
        answer(Ok(pb::SetRebuildLimitResponse {}))
    }

    async fn set_path(&self, request: Request<pb::SetPathRequest>) -> Answer<pb::Path> {
        answer(self.engines.set_path(request.into_inner()))
    }

    async fn remove_path(&self, request: Request<pb::RemovePathRequest>) -> Answer<pb::RemovePathResponse> {
        answer(self.engines.remove_path(&request.into_inner().volume).await.map(|()| pb::RemovePathResponse {}))
    }

    async fn recover_volume(&self, request: Request<pb::RecoverVolumeRequest>) -> Answer<pb::RecoverVolumeResponse> {
        answer(self.engines.recover(request.into_inner()).await)
    }
}

impl Services {
    fn program(&self) -> Option<pb::ImageState> {
        self.hub.info()?.image_state
    }

    fn uses(&self, image: &str) -> bool {
        let own = self.engines.list().into_iter().filter_map(|engine| engine.image_state);
        own.chain(self.program())
            .any(|program| [program.desired, program.running, program.last_known_good].iter().any(|name| name == image))
    }
}

#[tonic::async_trait]
impl pb::data_planes_server::DataPlanes for Services {
    async fn put_image(&self, request: Request<pb::PutImageRequest>) -> Answer<pb::ImageResponse> {
        if let Some(declarations) = &self.declarations {
            answer(declarations.require_image(request.get_ref()).await)?;
        }
        let is_used = self.uses(&request.get_ref().name);
        answer(self.images.put(request.into_inner(), is_used).await.map(|()| pb::ImageResponse {}))
    }

    async fn remove_image(&self, request: Request<pb::ImageRequest>) -> Answer<pb::ImageResponse> {
        let name = request.into_inner().name;
        answer(self.images.remove(&name, self.uses(&name)).await.map(|()| pb::ImageResponse {}))
    }

    async fn set_probes(&self, request: Request<pb::Probes>) -> Answer<pb::SetProbesResponse> {
        self.probes.send_replace(request.into_inner());
        answer(Ok(pb::SetProbesResponse {}))
    }

    async fn use_image(&self, request: Request<pb::ImageRequest>) -> Answer<pb::ImageResponse> {
        if self.program().is_none() {
            return answer(Err(AgentError::Forbidden(
                "the data plane is not an addax-engine process managed by this agent".to_owned(),
            )));
        }
        answer(self.images.want(request.into_inner().name).await.map(|()| pb::ImageResponse {}))
    }

    async fn get_io_stats(&self, _request: Request<pb::GetIoStatsRequest>) -> Answer<pb::GetIoStatsResponse> {
        answer(Ok(self.engines.io_stats(&self.disks, &self.hub).await))
    }

    async fn diagnose(&self, _request: Request<pb::DiagnoseRequest>) -> Answer<pb::DiagnoseResponse> {
        let files = self.data_plane_location.gather().await;
        let packed =
            blocking(move || diagnose::pack(&files).map_err(|error| AgentError::Internal(error.to_string()))).await;
        answer(packed.flatten().map(|archive| pb::DiagnoseResponse { archive }))
    }
}

type EventStream = Pin<Box<dyn Stream<Item = Result<pb::Event, Status>> + Send>>;

#[tonic::async_trait]
impl pb::events_server::Events for Services {
    type WatchStream = EventStream;

    async fn watch(&self, _request: Request<pb::WatchRequest>) -> Answer<EventStream> {
        let (sender, receiver) = mpsc::channel(WATCH_BUFFER);
        let hub = self.hub.clone();
        let shutdown = self.shutdown.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = shutdown.cancelled() => {}
                () = sender.closed() => {}
                () = feed(hub, &sender) => {}
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn get_info(&self, _request: Request<pb::GetInfoRequest>) -> Answer<pb::Info> {
        answer(self.hub.info().ok_or_else(|| AgentError::Unavailable("the agent is starting".to_owned())))
    }
}

/// Streams the state and all changes to one watcher until it disconnects.
async fn feed(hub: Hub, watcher: &mpsc::Sender<Result<pb::Event, Status>>) {
    let mut version = hub.subscribe();
    let (mut objects, mut seen) = hub.all();
    objects.push(Object::Synced(true));
    loop {
        for object in objects {
            if watcher.send(Ok(pb::Event { object: Some(object) })).await.is_err() {
                return;
            }
        }
        if version.wait_for(|version| *version > seen).await.is_err() {
            return;
        }
        (objects, seen) = match hub.after(seen) {
            Ok(changes) => changes,
            Err(behind) => {
                // Ignore the error if the watcher has already disconnected.
                let _ = watcher.send(Err(Status::out_of_range(behind.to_string()))).await;
                return;
            }
        };
    }
}
