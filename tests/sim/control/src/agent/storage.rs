//! Simulated storage of a node: disks, replicas with their snapshots, and images.

use addax_api::nqn;
use addax_api::volume::VolumeState;
use addax_proto::engine_v1 as pb;
use tonic::Status;

use super::{Agent, RpcResult, address};

impl Agent {
    pub(super) async fn put_disk(self, desired: pb::PutDiskRequest) -> RpcResult<pb::Disk> {
        let new = pb::Disk {
            name: desired.name.clone(),
            uuid: format!("{}-{}", self.node, desired.name),
            size_bytes: desired.size_bytes,
            available_bytes: desired.size_bytes,
            cluster_bytes: 1 << 20,
            block_bytes: 4096,
            ..pb::Disk::default()
        };
        self.change(|machine| {
            let disk = machine.disks.entry(desired.name.clone()).or_insert(new);
            disk.spec = Some(desired);
            Ok(disk.clone())
        })
    }

    pub(super) async fn remove_disk(self, request: pb::RemoveDiskRequest) -> RpcResult<pb::RemoveDiskResponse> {
        self.change(|machine| {
            if request.release {
                machine.replicas.retain(|_, replica| replica.disk != request.name);
            } else if machine.replicas.values().any(|replica| replica.disk == request.name) {
                return Err(Status::failed_precondition("replicas are on it"));
            }
            machine.disks.remove(&request.name);
            Ok(pb::RemoveDiskResponse {})
        })
    }

    pub(super) async fn start_replica(self, request: pb::StartReplicaRequest) -> RpcResult<pb::Replica> {
        let pb::StartReplicaRequest { name, volume, disk, size_bytes, create, source, .. } = request;
        self.change(|machine| {
            if machine.disks.get(&disk).is_none_or(|disk| !disk.reason.is_empty()) {
                return Err(Status::unavailable("its disk cannot be used"));
            }
            if !create && !machine.replicas.contains_key(&name) {
                return Err(Status::not_found("the replica has no data here"));
            }
            let replica = machine.replicas.entry(name.clone()).or_insert(pb::Replica {
                address: address(nqn::replica_nqn(&name)),
                name,
                volume,
                disk,
                fresh: true,
                source_snapshot: source.unwrap_or_default().snapshot,
                snapshots: Some(pb::ListReplicaSnapshotsResponse::default()),
                description: Some(String::new()),
                ..pb::Replica::default()
            });
            replica.set_state(pb::State::Running);
            replica.size_bytes = replica.size_bytes.max(size_bytes);
            Ok(replica.clone())
        })
    }

    pub(super) async fn set_replica_description(
        self,
        request: pb::SetReplicaDescriptionRequest,
    ) -> RpcResult<pb::Replica> {
        self.change(|machine| {
            let replica =
                machine.replicas.get_mut(&request.name).ok_or_else(|| Status::not_found("no such replica"))?;
            replica.description = Some(request.description);
            Ok(replica.clone())
        })
    }

    pub(super) async fn stop_replica(self, request: pb::StopReplicaRequest) -> RpcResult<pb::StopReplicaResponse> {
        self.fleet.change_replica(&request.name, |replica| replica.set_state(pb::State::Stopped));
        Ok(pb::StopReplicaResponse {})
    }

    pub(super) async fn delete_replica(
        self,
        request: pb::DeleteReplicaRequest,
    ) -> RpcResult<pb::DeleteReplicaResponse> {
        if let Some(gone) = self.change(|machine| machine.replicas.remove(&request.name)) {
            let status =
                self.fleet.volumes.get(&gone.volume).await.ok().and_then(|volume| volume.status).unwrap_or_default();
            if status.state != VolumeState::Deleting && status.config.is_some_and(|config| config.names(&gone.name)) {
                self.change(|machine| {
                    machine.violations.push(format!("{} was deleted, which the record names", gone.name))
                });
            }
        }
        Ok(pb::DeleteReplicaResponse {})
    }

    pub(super) fn add_snapshot(&self, replica: &str, snapshot: &str, copied: bool) {
        self.fleet.change_replica(replica, |replica| {
            let all = &mut replica.snapshots.get_or_insert_default().snapshots;
            all.retain(|found| found.snapshot != snapshot);
            let snapshot = snapshot.to_owned();
            all.push(pb::ReplicaSnapshot { snapshot, allocated_bytes: 4096, copied, ..Default::default() });
        });
    }

    pub(super) async fn copy_snapshot(self, request: pb::CopySnapshotRequest) -> RpcResult<pb::CopySnapshotResponse> {
        self.add_snapshot(&request.name, &request.snapshot, true);
        Ok(pb::CopySnapshotResponse {})
    }

    pub(super) async fn delete_replica_snapshot(
        self,
        request: pb::DeleteReplicaSnapshotRequest,
    ) -> RpcResult<pb::DeleteReplicaSnapshotResponse> {
        self.fleet.change_replica(&request.name, |replica| {
            replica.snapshots.get_or_insert_default().snapshots.retain(|found| found.snapshot != request.snapshot);
        });
        Ok(pb::DeleteReplicaSnapshotResponse {})
    }

    pub(super) async fn put_image(self, request: pb::PutImageRequest) -> RpcResult<pb::ImageResponse> {
        self.change(|machine| {
            machine.info.images.retain(|image| image.name != request.name);
            machine.info.images.push(pb::Image {
                name: request.name,
                sha256: request.sha256,
                version: "2.0.0".to_owned(),
            });
        });
        Ok(pb::ImageResponse {})
    }

    pub(super) async fn remove_image(self, request: pb::ImageRequest) -> RpcResult<pb::ImageResponse> {
        self.change(|machine| machine.info.images.retain(|image| image.name != request.name));
        Ok(pb::ImageResponse {})
    }

    pub(super) async fn use_image(self, request: pb::ImageRequest) -> RpcResult<pb::ImageResponse> {
        self.change(|machine| {
            machine.info.image_state = Some(machine.replace(machine.info.image_state.clone(), request.name))
        });
        Ok(pb::ImageResponse {})
    }

    pub(super) async fn diagnose(self, _: pb::DiagnoseRequest) -> RpcResult<pb::DiagnoseResponse> {
        Ok(pb::DiagnoseResponse { archive: self.node.into_bytes() })
    }
}
