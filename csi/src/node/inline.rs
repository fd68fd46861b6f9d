//! Inline ephemeral volumes, which NodePublishVolume creates and NodeUnpublishVolume deletes. Kubernetes does not call
//! the controller plugin for them, so the node plugin performs its steps too.
//!
//! *Invariants.* Any user who can create a pod chooses the attributes, so only a few are allowed, and the administrator
//! limits the size. An inline volume is recognized only by its ID, which the kubelet generates and which is longer than
//! any volume name.
//!
//! *Failures.* Unpublishing does not need the cluster. A file in the state directory records each pending deletion.

use std::path::PathBuf;
use std::time::Duration;

use addax_api::name::MAX_VOLUME_NAME;
use addax_api::{MIB, quantity};
use addax_host::capability::VolumeAccess;
use addax_host::host::FileChange;
use addax_host::steps::Stage;
use tonic::Status;

use super::Plugin;
use crate::controller::Controller;
use crate::parameters::{self, KUBERNETES, REPLICAS, TLS};
use crate::{Map, Result, names, pb};

/// Suffix of the file that records a pending deletion.
const PENDING: &str = ".delete";
/// Time limit of one attempt to delete a volume. It is shorter than the wait for the volume's lock.
const DELETE_TIMEOUT: Duration = Duration::from_secs(10);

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
        if let Some(other) = parameters.keys().find(|name| ![REPLICAS, TLS].contains(&name.as_str())) {
            return Err(Status::invalid_argument(format!(
                "there is no attribute {other:?}; valid attributes are size, {REPLICAS} and {TLS}"
            )));
        }
        let _turn = self.locks.take(&[&name]).await?;
        self.set_pending(&name, false).await?;
        let controller = Controller::new(self.objects.clone());
        let create = pb::CreateVolumeRequest {
            name: name.clone(),
            capacity_range: Some(pb::CapacityRange { required_bytes, limit_bytes: most }),
            volume_capabilities: request.volume_capability.iter().cloned().collect(),
            parameters: parameters.clone(),
            ..Default::default()
        };
        let publish = pb::ControllerPublishVolumeRequest {
            volume_id: name.clone(),
            node_id: self.options.node.clone(),
            volume_capability: request.volume_capability,
            volume_context: parameters,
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
        if let Err(status) = self.delete_inline(name).await {
            let next = match self.set_pending(name, true).await {
                Ok(()) => "the plugin will retry".to_owned(),
                Err(_) => format!("run `addax volume detach {name} --force` and `addax volume rm {name}`"),
            };
            tracing::warn!("cannot delete the inline volume {name}: {}; {next}", status.message());
        }
        Ok(())
    }

    async fn delete_inline(&self, name: &str) -> Result<()> {
        let controller = Controller::new(self.objects.clone());
        let deleted = async {
            controller.unpublish(name, &self.options.node).await?;
            let no_trash = serde_json::json!({"spec": {parameters::TRASH_RETENTION: 0}});
            self.objects.patch_if_present::<addax_api::Volume>(name, no_trash).await?;
            controller.delete(name).await.map(drop)
        };
        let expired = |_| Status::deadline_exceeded("the cluster did not complete the deletion in time");
        tokio::time::timeout(DELETE_TIMEOUT, deleted).await.map_err(expired)?
    }

    fn pending_file(&self, name: &str) -> PathBuf {
        self.options.state.join(format!("{name}{PENDING}"))
    }

    async fn set_pending(&self, name: &str, is_pending: bool) -> Result<()> {
        let file = self.pending_file(name);
        self.blocking(move |_| {
            let change = if is_pending { FileChange::Empty(&file) } else { FileChange::Remove(&file) };
            Ok(change.apply()?)
        })
        .await
    }

    /// Returns the inline volumes whose deletion is pending.
    pub(super) async fn pending_deletions(&self) -> Result<Vec<String>> {
        self.blocking(|steps| {
            let files = std::fs::read_dir(&steps.state)?.flatten().map(|entry| entry.file_name());
            Ok(files.filter_map(|file| Some(file.to_str()?.strip_suffix(PENDING)?.to_owned())).collect())
        })
        .await
    }

    /// Retries a pending deletion, unless the volume has been published again.
    pub(super) async fn finish_deletion(&self, name: &str) -> Result<()> {
        let _turn = self.locks.take(&[name]).await?;
        let file = self.pending_file(name);
        if self.blocking(move |_| Ok(file.exists())).await? {
            self.delete_inline(name).await?;
        }
        self.set_pending(name, false).await
    }
}

fn is_transient(status: &Status) -> bool {
    use tonic::Code::{Aborted, DeadlineExceeded, ResourceExhausted, Unavailable};
    matches!(status.code(), Aborted | DeadlineExceeded | ResourceExhausted | Unavailable)
}
