//! The gRPC services. Each call is logged, may fail by injection, and is dispatched to the model's method of the same
//! name.

use std::collections::BTreeMap;

use addax_manager::AgentTls;
use addax_proto::engine_v1 as pb;
use pb::event::Object;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::TcpIncoming;
use tonic::{Code, Request, Response, Status};

use super::{Agent, Machine, RpcResult};

pub(super) fn serve(agent: Agent, listener: TcpListener, tls: &AgentTls) -> anyhow::Result<()> {
    let server = tonic::transport::Server::builder()
        .tls_config(crate::pki::server(tls))?
        .add_service(pb::disks_server::DisksServer::new(agent.clone()))
        .add_service(pb::replicas_server::ReplicasServer::new(agent.clone()))
        .add_service(pb::engines_server::EnginesServer::new(agent.clone()))
        .add_service(pb::data_planes_server::DataPlanesServer::new(agent.clone()))
        .add_service(pb::events_server::EventsServer::new(agent));
    tokio::spawn(server.serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true))));
    Ok(())
}

impl Agent {
    /// As in a real agent, an operation that has started runs to completion even if the caller disconnects.
    async fn call<T: Send + 'static>(
        &self,
        method: &'static str,
        work: impl Future<Output = RpcResult<T>> + Send + 'static,
    ) -> RpcResult<Response<T>> {
        let refused = self.change(|machine| {
            machine.calls.push(method);
            machine.refused.get(method).copied().or(machine.silent.then_some(Code::Unavailable))
        });
        if let Some(code) = refused {
            return Err(Status::new(code, format!("{method} is refused")));
        }
        let turn = self.turn.clone().acquire_owned().await;
        let done = tokio::spawn(async move { (work.await, turn) }).await;
        done.map_err(|error| Status::internal(error.to_string()))?.0.map(Response::new)
    }
}

macro_rules! service {
    ($service:path { $($method:ident($request:ident) -> $answer:ident;)* }
        not modelled { $($other:ident($other_request:ident) -> $other_answer:ident;)* }) => {
        #[tonic::async_trait]
        impl $service for Agent {
            $(async fn $method(&self, request: Request<pb::$request>) -> RpcResult<Response<pb::$answer>> {
                self.call(stringify!($method), self.clone().$method(request.into_inner())).await
            })*
            $(async fn $other(&self, _: Request<pb::$other_request>) -> RpcResult<Response<pb::$other_answer>> {
                Err(Status::unimplemented("no controller asks for it"))
            })*
        }
    };
}

service! {
    pb::disks_server::Disks {
        put_disk(PutDiskRequest) -> Disk;
        remove_disk(RemoveDiskRequest) -> RemoveDiskResponse;
    } not modelled {
        list_disks(ListDisksRequest) -> ListDisksResponse;
        list_devices(ListDevicesRequest) -> ListDevicesResponse;
    }
}

service! {
    pb::replicas_server::Replicas {
        start_replica(StartReplicaRequest) -> Replica;
        set_replica_description(SetReplicaDescriptionRequest) -> Replica;
        stop_replica(StopReplicaRequest) -> StopReplicaResponse;
        delete_replica(DeleteReplicaRequest) -> DeleteReplicaResponse;
        delete_replica_snapshot(DeleteReplicaSnapshotRequest) -> DeleteReplicaSnapshotResponse;
        copy_snapshot(CopySnapshotRequest) -> CopySnapshotResponse;
    } not modelled {
        set_snapshot_rank(SetSnapshotRankRequest) -> SetSnapshotRankResponse;
        flatten_replica(FlattenReplicaRequest) -> Replica;
        list_replicas(ListReplicasRequest) -> ListReplicasResponse;
        activate_replica(ActivateReplicaRequest) -> Replica;
        record_facts(RecordFactsRequest) -> RecordFactsResponse;
        prepare_snapshot(PrepareSnapshotRequest) -> PrepareSnapshotResponse;
        snapshot_replica(SnapshotReplicaRequest) -> ReplicaSnapshot;
        prepare_head(PrepareHeadRequest) -> PrepareHeadResponse;
        discard_head(DiscardHeadRequest) -> DiscardHeadResponse;
        prepare_fallback(PrepareFallbackRequest) -> PrepareFallbackResponse;
        list_replica_snapshots(ListReplicaSnapshotsRequest) -> ListReplicaSnapshotsResponse;
        compare_snapshots(CompareSnapshotsRequest) -> CompareSnapshotsResponse;
        hash_snapshot(HashSnapshotRequest) -> HashSnapshotResponse;
        read_snapshot_block(ReadSnapshotBlockRequest) -> ReadSnapshotBlockResponse;
        verify_replica(VerifyReplicaRequest) -> Replica;
        send_snapshot(SendSnapshotRequest) -> SendSnapshotResponse;
    }
}

service! {
    pb::engines_server::Engines {
        start_engine(StartEngineRequest) -> Engine;
        stop_engine(StopEngineRequest) -> Engine;
        add_replica(AddReplicaRequest) -> Engine;
        remove_replica(RemoveReplicaRequest) -> Engine;
        create_snapshot(CreateSnapshotRequest) -> Snapshot;
        revert_snapshot(RevertSnapshotRequest) -> RevertedVolume;
        expand_volume(ExpandVolumeRequest) -> ExpandedVolume;
        verify_volume(VerifyVolumeRequest) -> Engine;
        recover_volume(RecoverVolumeRequest) -> RecoverVolumeResponse;
        set_rebuild_limit(SetRebuildLimitRequest) -> SetRebuildLimitResponse;
        trim_volume(TrimVolumeRequest) -> Engine;
        set_path(SetPathRequest) -> Path;
        remove_path(RemovePathRequest) -> RemovePathResponse;
        configure_engine(ConfigureEngineRequest) -> Engine;
        set_verdict(SetVerdictRequest) -> Engine;
    } not modelled {
        get_engine(GetEngineRequest) -> Engine;
        delete_snapshot(DeleteSnapshotRequest) -> DeleteSnapshotResponse;
    }
}

service! {
    pb::data_planes_server::DataPlanes {
        put_image(PutImageRequest) -> ImageResponse;
        remove_image(ImageRequest) -> ImageResponse;
        use_image(ImageRequest) -> ImageResponse;
        diagnose(DiagnoseRequest) -> DiagnoseResponse;
        set_probes(Probes) -> SetProbesResponse;
    } not modelled {
        get_io_stats(GetIoStatsRequest) -> GetIoStatsResponse;
    }
}

/// Returns the events that describe the differences between two tables, and updates `told` to match `now`.
fn diff_events<T: Clone + PartialEq>(
    told: &mut BTreeMap<String, T>,
    now: &BTreeMap<String, T>,
    is: fn(T) -> Object,
    gone: fn(String) -> Object,
) -> Vec<Object> {
    let mut diff_events: Vec<Object> =
        told.extract_if(.., |name, _| !now.contains_key(name)).map(|(name, _)| gone(name)).collect();
    for (name, object) in now {
        if told.get(name) != Some(object) {
            told.insert(name.clone(), object.clone());
            diff_events.push(is(object.clone()));
        }
    }
    diff_events
}

async fn feed(agent: Agent, watcher: mpsc::Sender<RpcResult<pb::Event>>) -> Option<()> {
    let mut changed = agent.fleet.changed.subscribe();
    let mut told = Machine::default();
    let mut synced = Some(Object::Synced(true));
    let mut told_reach = None;
    loop {
        let reach = agent.fleet.probe(&agent.node);
        let is_new = std::mem::replace(&mut told_reach, reach.clone()) != reach;
        // A report without an address withdraws the previous one.
        let reach = is_new.then(|| Object::Reach(reach.unwrap_or_default()));
        let objects = agent.fleet.look(&agent.node, |now| {
            let info = (std::mem::replace(&mut told.info, now.info.clone()) != now.info)
                .then(|| Object::Info(now.info.clone()));
            let disks = diff_events(&mut told.disks, &now.disks, Object::Disk, Object::DiskRemoved);
            let replicas = diff_events(&mut told.replicas, &now.replicas, Object::Replica, Object::ReplicaRemoved);
            let engines = diff_events(&mut told.engines, &now.engines, Object::Engine, Object::EngineRemoved);
            let paths = diff_events(&mut told.paths, &now.paths, Object::Path, Object::PathRemoved);
            (!now.silent).then(|| info.into_iter().chain(disks).chain(replicas).chain(engines).chain(paths))
        })?;
        for object in objects.chain(reach).chain(synced.take()) {
            watcher.send(Ok(pb::Event { object: Some(object) })).await.ok()?;
        }
        changed.changed().await.ok()?;
    }
}

#[tonic::async_trait]
impl pb::events_server::Events for Agent {
    type WatchStream = ReceiverStream<RpcResult<pb::Event>>;

    async fn watch(&self, _: Request<pb::WatchRequest>) -> RpcResult<Response<Self::WatchStream>> {
        let (watcher, events) = mpsc::channel(64);
        tokio::spawn(feed(self.clone(), watcher));
        Ok(Response::new(ReceiverStream::new(events)))
    }

    async fn get_info(&self, _: Request<pb::GetInfoRequest>) -> RpcResult<Response<pb::Info>> {
        Ok(Response::new(self.fleet.look(&self.node, |machine| machine.info.clone())))
    }
}
