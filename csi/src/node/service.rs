//! The gRPC node service, which validates requests and runs their steps under the volume's lock.

use std::path::PathBuf;

use addax_api::access::Frontend;
use addax_host::capability::VolumeAccess;
use addax_host::host::{Unit, VolumeUsage};
use addax_host::steps::{Problem, Severity};
use tonic::{Request, Response, Status};

use super::{Plugin, inline};
use crate::controller::publish::{NFS, READ_ONLY};
use crate::locks::run_to_completion;
use crate::{Map, Result, RpcResult, names, pb, required};

/// Returns the volume name for an ID. The name is used in file paths, so an invalid ID maps to a safe name that no
/// volume has.
fn volume(id: &str) -> Result<String> {
    Ok(inline::name(required("volume_id", id)?).unwrap_or_else(|| names::object(id)))
}

fn absolute(field: &str, path: &str) -> Result<PathBuf> {
    let relative = || Status::invalid_argument(format!("{field} is {path:?}: must be an absolute path"));
    Some(PathBuf::from(required(field, path)?)).filter(|path| path.is_absolute()).ok_or_else(relative)
}

fn how(capability: Option<&pb::VolumeCapability>, publish_context: &Map, read_only: bool) -> Result<VolumeAccess> {
    let how = crate::capability::parse(capability)?;
    let nfs = how.nfs || publish_context.contains_key(NFS);
    Ok(VolumeAccess { nfs, read_only: how.read_only || read_only || publish_context.contains_key(READ_ONLY), ..how })
}

fn usage_entry(VolumeUsage { unit, total, used, available }: VolumeUsage) -> pb::VolumeUsage {
    let unit = match unit {
        Unit::Bytes => pb::volume_usage::Unit::Bytes,
        Unit::Inodes => pb::volume_usage::Unit::Inodes,
    };
    pb::VolumeUsage { available, total, used, unit: unit.into() }
}

fn health_entry(Problem { severity, reason, message }: Problem) -> pb::volume_health::VolumeHealthEntry {
    let status = match severity {
        Severity::Degraded => pb::VolumeHealthErrorType::Degraded,
        Severity::Inaccessible => pb::VolumeHealthErrorType::Inaccessible,
    };
    pb::volume_health::VolumeHealthEntry { status: status.into(), reason: reason.into(), message: message.into() }
}

#[tonic::async_trait]
impl pb::node_server::Node for Plugin {
    async fn node_get_capabilities(
        &self,
        _: Request<pb::NodeGetCapabilitiesRequest>,
    ) -> RpcResult<pb::NodeGetCapabilitiesResponse> {
        use pb::node_service_capability::{Rpc, Type, rpc};
        let all = [
            rpc::Type::StageUnstageVolume,
            rpc::Type::GetVolumeStats,
            rpc::Type::ExpandVolume,
            rpc::Type::SingleNodeMultiWriter,
            rpc::Type::VolumeMountGroup,
            rpc::Type::GetVolumeHealth,
            rpc::Type::GetStorageHealth,
        ];
        let all = all.map(|one| pb::NodeServiceCapability { r#type: Some(Type::Rpc(Rpc { r#type: one.into() })) });
        Ok(Response::new(pb::NodeGetCapabilitiesResponse { capabilities: all.into() }))
    }

    /// Registers the node first, because the orchestrator may publish volumes to it as soon as it knows the node ID.
    async fn node_get_info(&self, _: Request<pb::NodeGetInfoRequest>) -> RpcResult<pb::NodeGetInfoResponse> {
        self.register().await?;
        let node = &self.options.node;
        Ok(Response::new(pb::NodeGetInfoResponse {
            node_id: node.clone(),
            max_volumes_per_node: self.options.can.max_volumes.into(),
            accessible_topology: Some(pb::Topology {
                segments: [(names::TOPOLOGY_NODE.to_owned(), node.clone())].into(),
            }),
        }))
    }

    async fn node_stage_volume(
        &self,
        request: Request<pb::NodeStageVolumeRequest>,
    ) -> RpcResult<pb::NodeStageVolumeResponse> {
        let this = self.clone();
        let request = request.into_inner();
        run_to_completion("NodeStageVolume", request.volume_id.clone(), async move {
            let volume = volume(&request.volume_id)?;
            let path = absolute("staging_target_path", &request.staging_target_path)?;
            let how = how(request.volume_capability.as_ref(), &request.publish_context, false)?;
            let desired = super::parse_stage(path, how, &request.volume_context, &request.secrets)?;
            if crate::parameters::requires_tls(&request.volume_context, &desired.how)? {
                this.check_tls(&volume).await?;
            }
            if desired.how.nfs {
                this.stage_nfs(volume, desired, &request.secrets).await?;
            } else {
                this.with_lock(volume, move |steps, volume| steps.stage(volume, &desired)).await?;
            }
            Ok(pb::NodeStageVolumeResponse {})
        })
        .await
    }

    async fn node_unstage_volume(
        &self,
        request: Request<pb::NodeUnstageVolumeRequest>,
    ) -> RpcResult<pb::NodeUnstageVolumeResponse> {
        let this = self.clone();
        let request = request.into_inner();
        run_to_completion("NodeUnstageVolume", request.volume_id.clone(), async move {
            let volume = volume(&request.volume_id)?;
            let path = absolute("staging_target_path", &request.staging_target_path)?;
            let _turn = this.lock_for_teardown(&volume).await?;
            if this.uses_nfs(&volume, &path).await? {
                this.unstage_nfs(volume, path).await?;
            } else {
                this.blocking(move |steps| steps.unstage(&volume, &path)).await?;
            }
            Ok(pb::NodeUnstageVolumeResponse {})
        })
        .await
    }

    async fn node_publish_volume(
        &self,
        request: Request<pb::NodePublishVolumeRequest>,
    ) -> RpcResult<pb::NodePublishVolumeResponse> {
        let this = self.clone();
        let request = request.into_inner();
        run_to_completion("NodePublishVolume", request.volume_id.clone(), async move {
            let volume = volume(&request.volume_id)?;
            let target = absolute("target_path", &request.target_path)?;
            let how = how(request.volume_capability.as_ref(), &request.publish_context, request.readonly)?;
            if inline::is_requested(&request.volume_context) {
                this.publish_inline(request, how).await?;
            } else if request.staging_target_path.is_empty() {
                return Err(Status::failed_precondition(
                    "staging_target_path is required: the volume must be staged first",
                ));
            } else {
                let staging = PathBuf::from(request.staging_target_path);
                let how = this.prepare_nfs_publish(&volume, how).await?;
                this.with_lock(volume, move |steps, volume| steps.publish(volume, &staging, &target, &how)).await?;
            }
            Ok(pb::NodePublishVolumeResponse {})
        })
        .await
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<pb::NodeUnpublishVolumeRequest>,
    ) -> RpcResult<pb::NodeUnpublishVolumeResponse> {
        let this = self.clone();
        let request = request.into_inner();
        run_to_completion("NodeUnpublishVolume", request.volume_id.clone(), async move {
            let volume = volume(&request.volume_id)?;
            let target = absolute("target_path", &request.target_path)?;
            let _turn = this.lock_for_teardown(&volume).await?;
            if inline::name(&request.volume_id).is_some() {
                this.remove_inline(&volume, request.target_path).await?;
            } else {
                this.blocking(move |steps| steps.unpublish(&volume, &target)).await?;
            }
            Ok(pb::NodeUnpublishVolumeResponse {})
        })
        .await
    }

    async fn node_expand_volume(
        &self,
        request: Request<pb::NodeExpandVolumeRequest>,
    ) -> RpcResult<pb::NodeExpandVolumeResponse> {
        let this = self.clone();
        let request = request.into_inner();
        run_to_completion("NodeExpandVolume", request.volume_id.clone(), async move {
            let volume = volume(&request.volume_id)?;
            let path = PathBuf::from(required("volume_path", &request.volume_path)?);
            let least = request.capacity_range.unwrap_or_default().required_bytes.max(0).unsigned_abs();
            let size = if this.nfs_record(&volume).await?.is_some() {
                this.expand_nfs(&volume, path, least).await?
            } else {
                this.with_lock(volume, move |steps, volume| steps.expand(volume, &path, least)).await?
            };
            Ok(pb::NodeExpandVolumeResponse { capacity_bytes: size.cast_signed() })
        })
        .await
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<pb::NodeGetVolumeStatsRequest>,
    ) -> RpcResult<pb::NodeGetVolumeStatsResponse> {
        let request = request.into_inner();
        let volume = volume(&request.volume_id)?;
        let path = PathBuf::from(required("volume_path", &request.volume_path)?);
        let usage = if self.nfs_record(&volume).await?.is_some() {
            self.nfs_usage(&volume, path).await?
        } else {
            self.blocking(move |steps| steps.usage(&volume, &path)).await?
        };
        Ok(Response::new(pb::NodeGetVolumeStatsResponse { usage: usage.into_iter().map(usage_entry).collect() }))
    }

    async fn node_get_volume_health(
        &self,
        request: Request<pb::NodeGetVolumeHealthRequest>,
    ) -> RpcResult<pb::NodeGetVolumeHealthResponse> {
        let volume_id = request.into_inner().volume_id;
        let volume = volume(&volume_id)?;
        let health_statuses = match self.nfs_record(&volume).await? {
            Some(record) => self.nfs_health(&volume, record).await,
            None => self.blocking(move |steps| steps.health(&volume)).await?.into_iter().map(health_entry).collect(),
        };
        Ok(Response::new(pb::NodeGetVolumeHealthResponse {
            volume_health: Some(pb::VolumeHealth { volume_id, health_statuses }),
        }))
    }

    async fn node_get_storage_health(
        &self,
        _: Request<pb::NodeGetStorageHealthRequest>,
    ) -> RpcResult<pb::NodeGetStorageHealthResponse> {
        use pb::StorageHealthErrorType::{StorageDegraded, StorageUnreachable};
        let found = match self.options.can.frontend {
            Frontend::Nvmf => None,
            Frontend::None => Some((
                StorageUnreachable,
                "NoFrontend",
                "the kernel supports none of NVMe/TCP, FUSE with loop devices, and ublk",
            )),
            _ => Some((
                StorageDegraded,
                "NoNvmeTcp",
                "NVMe/TCP is unavailable, so volumes cannot be shared between nodes or expanded while in use",
            )),
        };
        let entry = found.map(|(kind, reason, message)| pb::node_get_storage_health_response::StorageBackendHealth {
            status: kind.into(),
            reason: reason.to_owned(),
            message: message.to_owned(),
            volume_capability: None,
        });
        Ok(Response::new(pb::NodeGetStorageHealthResponse { backend_health: entry.into_iter().collect() }))
    }
}
