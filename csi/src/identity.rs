//! The identity service of both plugins.

use addax_api::kubernetes::CSI_DRIVER;
use tonic::{Request, Response};

use crate::pb::plugin_capability::{Service, Type, VolumeExpansion, service, volume_expansion};
use crate::{Map, RpcResult, pb};

pub struct Identity {
    /// Whether the snapshot metadata service is available.
    pub has_metadata: bool,
}

#[tonic::async_trait]
impl pb::identity_server::Identity for Identity {
    async fn get_plugin_info(&self, _: Request<pb::GetPluginInfoRequest>) -> RpcResult<pb::GetPluginInfoResponse> {
        let name = CSI_DRIVER.to_owned();
        let vendor_version = env!("CARGO_PKG_VERSION").to_owned();
        Ok(Response::new(pb::GetPluginInfoResponse { name, vendor_version, manifest: Map::new() }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<pb::GetPluginCapabilitiesRequest>,
    ) -> RpcResult<pb::GetPluginCapabilitiesResponse> {
        use service::Type::{
            ControllerService, GroupControllerService, SnapshotMetadataService, VolumeAccessibilityConstraints,
        };
        let services = [ControllerService, GroupControllerService, VolumeAccessibilityConstraints]
            .into_iter()
            .chain(self.has_metadata.then_some(SnapshotMetadataService))
            .map(|service| Type::Service(Service { r#type: service.into() }));
        let online = Type::VolumeExpansion(VolumeExpansion { r#type: volume_expansion::Type::Online.into() });
        let all = services.chain([online]).map(|one| pb::PluginCapability { r#type: Some(one) });
        Ok(Response::new(pb::GetPluginCapabilitiesResponse { capabilities: all.collect() }))
    }

    /// Does not check the API server. A failed probe restarts the plugin, which would not make the API server available
    /// again.
    async fn probe(&self, _: Request<pb::ProbeRequest>) -> RpcResult<pb::ProbeResponse> {
        Ok(Response::new(pb::ProbeResponse { ready: Some(true) }))
    }
}
