//! Inline ephemeral volumes, which NodePublishVolume creates and NodeUnpublishVolume deletes. Kubernetes does not call
//! the controller plugin for them, so the node plugin performs its steps too.
//!
//! *Invariants.* Any user who can create a pod chooses the attributes, so only a few are allowed, and the administrator
//! limits the size. An inline volume is recognized only by its ID, which the kubelet generates and which is longer than
//! any volume name.

use addax_api::name::MAX_VOLUME_NAME;
use addax_api::{MIB, quantity};
use addax_host::capability::VolumeAccess;
use addax_host::steps::Stage;
use tonic::Status;

use super::Plugin;
use crate::controller::Controller;
use crate::parameters::{self, KUBERNETES, REPLICAS};
use crate::{Map, Result, names, pb};

/// Returns the volume name for an ID, if it is the ID of an inline volume.
pub fn name(id: &str) -> Option<String> {
    (id.len() > MAX_VOLUME_NAME).then(|| names::derived("inline", id))
}

pub fn is_requested(context: &Map) -> bool {
    context.get(&format!("{KUBERNETES}ephemeral")).is_some_and(|text| text == "true")
}

impl Plugin {
    pub(super) async fn publish_inline(&self, request: pb::NodePublishVolumeRequest, how: VolumeAccess) -> Result<()> {
        let off = || {
            Status::failed_precondition("inline ephemeral volumes are disabled; enable them with --ephemeral-max-size")
        };
        let most = self.options.ephemeral_max_size.ok_or_else(off)?;
        let short = || {
            Status::invalid_argument(format!(
                "volume_id of an inline volume must be longer than {MAX_VOLUME_NAME} bytes"
            ))
        };
        let name = name(&request.volume_id).ok_or_else(short)?;
        let mut parameters = parameters::own(&request.volume_context);
        let size = parameters.remove("size").unwrap_or_default();
        let required_bytes = quantity::parse(&size).filter(|size| (1..=most).contains(size)).ok_or_else(|| {
            Status::invalid_argument(format!(
                "attribute size is {size:?}: must be an integer followed by Mi, Gi or Ti, and at most {}Mi",
                most / MIB
            ))
        })?;
        if let Some(other) = parameters.keys().find(|name| *name != REPLICAS) {
            return Err(Status::invalid_argument(format!(
                "there is no attribute {other:?}; valid attributes are size and {REPLICAS}"
            )));
        }
        let _turn = self.locks.take(&[&name]).await?;
        let controller = Controller::new(self.objects.clone());
        let create = pb::CreateVolumeRequest {
            name: name.clone(),
            capacity_range: Some(pb::CapacityRange { required_bytes, limit_bytes: most }),
            volume_capabilities: request.volume_capability.iter().cloned().collect(),
            parameters,
            ..Default::default()
        };
        let publish = pb::ControllerPublishVolumeRequest {
            volume_id: name.clone(),
            node_id: self.options.node.clone(),
            volume_capability: request.volume_capability,
            ..Default::default()
        };
        let read_only = how.read_only;
        let volume = name.clone();
        let how = VolumeAccess { read_only: false, ..how };
        let desired =
            Stage { path: request.target_path.clone().into(), how, mkfs_options: Vec::new(), passphrases: None };
        let is_new = self.objects.find::<addax_api::Volume>(&name).await?.is_none();
        let published = async {
            controller.create(create).await?;
            controller.publish(publish).await?;
            self.blocking(move |steps| steps.stage_inline(&volume, &desired, read_only)).await
        };
        let published = published.await;
        // The kubelet does not unpublish after an error that it considers final, so clean up here. A volume that
        // already existed may be in use and is kept.
        if is_new && published.as_ref().is_err_and(|status| !is_transient(status)) {
            self.remove_inline(&name, request.target_path).await?;
        }
        published
    }

    /// Unmounts and deletes an inline volume. The caller must hold its lock.
    pub(super) async fn remove_inline(&self, name: &str, target: String) -> Result<()> {
        let volume = name.to_owned();
        self.blocking(move |steps| {
            steps.unstage(&volume, target.as_ref()).and_then(|()| steps.unpublish(&volume, target.as_ref()))
        })
        .await?;
        let controller = Controller::new(self.objects.clone());
        controller.unpublish(name, &self.options.node).await?;
        controller.delete(name).await.map(drop)
    }
}

fn is_transient(status: &Status) -> bool {
    use tonic::Code::{Aborted, DeadlineExceeded, ResourceExhausted, Unavailable};
    matches!(status.code(), Aborted | DeadlineExceeded | ResourceExhausted | Unavailable)
}
