//! The gRPC services of the controller plugin. Mutating calls run to completion in their own tasks; read-only calls are
//! handled inline.

use std::collections::BTreeMap;

use addax_api::{ResourceExt, ShareManager, Volume, VolumeAttachment};
use tonic::{Request, Response, Status};

use super::{Controller, health, page, shares, tickets, volumes};
use crate::locks::run_to_completion;
use crate::{Result, RpcResult, pb};

impl Controller {
    async fn volumes(&self, token: &str, most: i32) -> Result<(Vec<Volume>, String)> {
        let all = self.objects.list("").await?.into_iter().filter(volumes::is_live).collect();
        page(all, |one: &Volume| one.metadata.name.as_deref().unwrap_or_default(), token, most)
    }
}

fn published(attachment: Option<&VolumeAttachment>, share: Option<&ShareManager>) -> Vec<String> {
    match share.filter(|share| shares::is_active(share)) {
        Some(share) => share.spec.clients.keys().cloned().collect(),
        None => attachment.map(tickets::nodes).unwrap_or_default().into_keys().collect(),
    }
}

#[tonic::async_trait]
impl pb::controller_server::Controller for Controller {
    async fn controller_get_capabilities(
        &self,
        _: Request<pb::ControllerGetCapabilitiesRequest>,
    ) -> RpcResult<pb::ControllerGetCapabilitiesResponse> {
        use pb::controller_service_capability::{Rpc, Type, rpc};
        let all = [
            rpc::Type::CreateDeleteVolume,
            rpc::Type::PublishUnpublishVolume,
            rpc::Type::PublishReadonly,
            rpc::Type::ListVolumes,
            rpc::Type::ListVolumesPublishedNodes,
            rpc::Type::GetVolume,
            rpc::Type::GetCapacity,
            rpc::Type::CreateDeleteSnapshot,
            rpc::Type::ListSnapshots,
            rpc::Type::GetSnapshot,
            rpc::Type::CloneVolume,
            rpc::Type::ExpandVolume,
            rpc::Type::ModifyVolume,
            rpc::Type::SingleNodeMultiWriter,
            rpc::Type::GetVolumeHealth,
            rpc::Type::ListVolumeHealth,
        ];
        let all =
            all.map(|one| pb::ControllerServiceCapability { r#type: Some(Type::Rpc(Rpc { r#type: one.into() })) });
        Ok(Response::new(pb::ControllerGetCapabilitiesResponse { capabilities: all.into() }))
    }

    async fn create_volume(&self, request: Request<pb::CreateVolumeRequest>) -> RpcResult<pb::CreateVolumeResponse> {
        let this = self.clone();
        let request = request.into_inner();
        run_to_completion("CreateVolume", request.name.clone(), async move { this.create(request).await }).await
    }

    async fn delete_volume(&self, request: Request<pb::DeleteVolumeRequest>) -> RpcResult<pb::DeleteVolumeResponse> {
        let this = self.clone();
        let request = request.into_inner();
        run_to_completion(
            "DeleteVolume",
            request.volume_id.clone(),
            async move { this.delete(&request.volume_id).await },
        )
        .await
    }

    async fn controller_publish_volume(
        &self,
        request: Request<pb::ControllerPublishVolumeRequest>,
    ) -> RpcResult<pb::ControllerPublishVolumeResponse> {
        let this = self.clone();
        let request = request.into_inner();
        run_to_completion(
            "ControllerPublishVolume",
            request.volume_id.clone(),
            async move { this.publish(request).await },
        )
        .await
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<pb::ControllerUnpublishVolumeRequest>,
    ) -> RpcResult<pb::ControllerUnpublishVolumeResponse> {
        let this = self.clone();
        let request = request.into_inner();
        run_to_completion("ControllerUnpublishVolume", request.volume_id.clone(), async move {
            this.unpublish(&request.volume_id, &request.node_id).await
        })
        .await
    }

    async fn controller_expand_volume(
        &self,
        request: Request<pb::ControllerExpandVolumeRequest>,
    ) -> RpcResult<pb::ControllerExpandVolumeResponse> {
        let this = self.clone();
        let request = request.into_inner();
        run_to_completion(
            "ControllerExpandVolume",
            request.volume_id.clone(),
            async move { this.expand(request).await },
        )
        .await
    }

    async fn controller_modify_volume(
        &self,
        request: Request<pb::ControllerModifyVolumeRequest>,
    ) -> RpcResult<pb::ControllerModifyVolumeResponse> {
        let this = self.clone();
        let request = request.into_inner();
        run_to_completion(
            "ControllerModifyVolume",
            request.volume_id.clone(),
            async move { this.modify(request).await },
        )
        .await
    }

    async fn create_snapshot(
        &self,
        request: Request<pb::CreateSnapshotRequest>,
    ) -> RpcResult<pb::CreateSnapshotResponse> {
        let this = self.clone();
        let request = request.into_inner();
        run_to_completion("CreateSnapshot", request.name.clone(), async move { this.create_single(request).await })
            .await
    }

    async fn delete_snapshot(
        &self,
        request: Request<pb::DeleteSnapshotRequest>,
    ) -> RpcResult<pb::DeleteSnapshotResponse> {
        let this = self.clone();
        let request = request.into_inner();
        run_to_completion("DeleteSnapshot", request.snapshot_id.clone(), async move {
            this.delete_single(&request.snapshot_id).await
        })
        .await
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<pb::ValidateVolumeCapabilitiesRequest>,
    ) -> RpcResult<pb::ValidateVolumeCapabilitiesResponse> {
        self.validate(request.into_inner()).await.map(Response::new)
    }

    async fn get_capacity(&self, request: Request<pb::GetCapacityRequest>) -> RpcResult<pb::GetCapacityResponse> {
        self.capacity(request.into_inner()).await.map(Response::new)
    }

    async fn list_volumes(&self, request: Request<pb::ListVolumesRequest>) -> RpcResult<pb::ListVolumesResponse> {
        use pb::list_volumes_response::{Entry, VolumeStatus};
        let (some, next_token) = self.volumes(&request.get_ref().starting_token, request.get_ref().max_entries).await?;
        let attachments: Vec<VolumeAttachment> = self.objects.list("").await?;
        let attachments: BTreeMap<_, _> = attachments.iter().map(|one| (one.name_any(), one)).collect();
        let shares: Vec<ShareManager> = self.objects.list("").await?;
        let shares: BTreeMap<_, _> = shares.iter().map(|one| (one.name_any(), one)).collect();
        let nodes = |name: String| published(attachments.get(&name).copied(), shares.get(&name).copied());
        let entry = |volume: &Volume| Entry {
            volume: Some(volumes::describe(volume)),
            status: Some(VolumeStatus { published_node_ids: nodes(volume.name_any()) }),
        };
        Ok(Response::new(pb::ListVolumesResponse { entries: some.iter().map(entry).collect(), next_token }))
    }

    async fn controller_get_volume(
        &self,
        request: Request<pb::ControllerGetVolumeRequest>,
    ) -> RpcResult<pb::ControllerGetVolumeResponse> {
        let id = &request.get_ref().volume_id;
        let volume = Some(volumes::describe(&self.volume(id).await?));
        let published_node_ids =
            published(self.objects.find(id).await?.as_ref(), self.objects.find(id).await?.as_ref());
        let status = Some(pb::controller_get_volume_response::VolumeStatus { published_node_ids });
        Ok(Response::new(pb::ControllerGetVolumeResponse { volume, status }))
    }

    async fn controller_list_volume_health(
        &self,
        request: Request<pb::ControllerListVolumeHealthRequest>,
    ) -> RpcResult<pb::ControllerListVolumeHealthResponse> {
        let (some, next_token) = self.volumes(&request.get_ref().starting_token, request.get_ref().max_entries).await?;
        Ok(Response::new(pb::ControllerListVolumeHealthResponse {
            entries: some.iter().map(health::of).collect(),
            next_token,
        }))
    }

    async fn controller_get_volume_health(
        &self,
        request: Request<pb::ControllerGetVolumeHealthRequest>,
    ) -> RpcResult<pb::ControllerGetVolumeHealthResponse> {
        let volume = self.volume(&request.get_ref().volume_id).await?;
        Ok(Response::new(pb::ControllerGetVolumeHealthResponse { volume_health: Some(health::of(&volume)) }))
    }

    async fn list_snapshots(&self, request: Request<pb::ListSnapshotsRequest>) -> RpcResult<pb::ListSnapshotsResponse> {
        self.list_all(request.into_inner()).await.map(Response::new)
    }

    async fn get_snapshot(&self, request: Request<pb::GetSnapshotRequest>) -> RpcResult<pb::GetSnapshotResponse> {
        self.get_single(&request.get_ref().snapshot_id).await.map(Response::new)
    }

    async fn controller_get_node_info(
        &self,
        _: Request<pb::ControllerGetNodeInfoRequest>,
    ) -> RpcResult<pb::ControllerGetNodeInfoResponse> {
        Err(Status::unimplemented("ControllerGetNodeInfo is not supported; use NodeGetInfo"))
    }
}

#[tonic::async_trait]
impl pb::group_controller_server::GroupController for Controller {
    async fn group_controller_get_capabilities(
        &self,
        _: Request<pb::GroupControllerGetCapabilitiesRequest>,
    ) -> RpcResult<pb::GroupControllerGetCapabilitiesResponse> {
        use pb::group_controller_service_capability::{Rpc, Type, rpc};
        let only = Type::Rpc(Rpc { r#type: rpc::Type::CreateDeleteGetVolumeGroupSnapshot.into() });
        let capabilities = vec![pb::GroupControllerServiceCapability { r#type: Some(only) }];
        Ok(Response::new(pb::GroupControllerGetCapabilitiesResponse { capabilities }))
    }

    async fn create_volume_group_snapshot(
        &self,
        request: Request<pb::CreateVolumeGroupSnapshotRequest>,
    ) -> RpcResult<pb::CreateVolumeGroupSnapshotResponse> {
        let this = self.clone();
        let request = request.into_inner();
        run_to_completion("CreateVolumeGroupSnapshot", request.name.clone(), async move {
            Ok(pb::CreateVolumeGroupSnapshotResponse { group_snapshot: Some(this.create_group(request).await?) })
        })
        .await
    }

    async fn delete_volume_group_snapshot(
        &self,
        request: Request<pb::DeleteVolumeGroupSnapshotRequest>,
    ) -> RpcResult<pb::DeleteVolumeGroupSnapshotResponse> {
        let this = self.clone();
        let request = request.into_inner();
        run_to_completion("DeleteVolumeGroupSnapshot", request.group_snapshot_id.clone(), async move {
            this.delete_group(&request.group_snapshot_id, &request.snapshot_ids).await
        })
        .await
    }

    async fn get_volume_group_snapshot(
        &self,
        request: Request<pb::GetVolumeGroupSnapshotRequest>,
    ) -> RpcResult<pb::GetVolumeGroupSnapshotResponse> {
        let group = self.get_group(&request.get_ref().group_snapshot_id, &request.get_ref().snapshot_ids).await?;
        Ok(Response::new(pb::GetVolumeGroupSnapshotResponse { group_snapshot: Some(group) }))
    }
}
