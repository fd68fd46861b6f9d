//! The node plugin's interface to the cluster. All calls block.

use addax_api::contents::ContentsVersion;
use addax_api::nqn::csi_host_nqn;
use addax_api::volume::{ANNOTATION_FORMATTING, CONDITION_ACCESSIBLE, Endpoint, REASON_HOST_DENIED};
use addax_api::{ResourceExt, Volume, VolumeAttachment, condition};
use serde_json::json;
use tokio::runtime::Handle;

use super::host::HostKeys;
use super::keys::NodeKeys;
use crate::Result;
use crate::controller::tickets;
use crate::objects::Objects;

/// State of a volume that is relevant to this node.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// Whether the volume is published to this node.
    pub is_published: bool,
    /// Whether the deletion of the volume has been confirmed.
    pub is_deleted: bool,
    /// Current endpoint of the volume.
    pub endpoint: Option<Endpoint>,
    /// Size that the engine exposes, in bytes.
    pub size: u64,
    /// Logical sector size, in bytes.
    pub sector_size: u32,
    /// Version of the volume's contents.
    pub contents: ContentsVersion,
    /// Whether engines do not admit this node until it has called [`Cluster::declare_device`].
    pub has_stale_device: bool,
    /// Whether the engine denies this node, whose device can then never work again (rule 1).
    pub is_denied: bool,
    /// Whether this node has begun its readmission, and must call [`Cluster::readmit`] again.
    pub is_withdrawn: bool,
    /// See [`Cluster::mark`].
    pub formatting: Option<String>,
    /// See [`Volume::is_encrypted`].
    pub is_encrypted: Option<bool>,
}

pub trait Cluster: Send + Sync {
    /// Returns the state of a volume, or `None` if it does not exist.
    fn access(&self, volume: &str) -> Result<Option<Access>>;
    /// Returns the host keys of this node.
    fn keys(&self) -> Result<HostKeys>;
    /// Records the UUID of the format that is being created on a volume, or clears it. The marker is stored on the
    /// Volume rather than on the node, because another node may finish formatting, and this node must not overwrite the
    /// data written after that.
    fn mark(&self, volume: &str, uuid: Option<&str>) -> Result<()>;
    /// Records in the VolumeAttachment that this node has no device of a version older than `contents`.
    fn declare_device(&self, volume: &str, contents: &ContentsVersion) -> Result<()>;
    /// Takes one step of this node's [`addax_api::readmission`]. If the node is denied, its old device must be gone.
    fn readmit(&self, _volume: &str, _is_denied: bool) -> Result<()> {
        Err(tonic::Status::unimplemented("this host has no ticket of the CSI driver"))
    }
}

/// Implementation backed by the API server.
pub struct Api {
    pub objects: Objects,
    pub node: String,
    pub keys: NodeKeys,
    pub runtime: Handle,
}

impl Cluster for Api {
    fn access(&self, volume: &str) -> Result<Option<Access>> {
        let (found, attachment) = self.runtime.block_on(async {
            tokio::try_join!(self.objects.find::<Volume>(volume), self.objects.find::<VolumeAttachment>(volume))
        })?;
        Ok(found.map(|found| {
            let formatting = formatting_of(&found);
            let is_encrypted = found.is_encrypted();
            let contents = ContentsVersion::of(&found);
            let host =
                attachment.as_ref().map_or_else(|| csi_host_nqn(&self.node), |found| tickets::host(found, &self.node));
            let is_withdrawn = attachment.as_ref().is_some_and(|found| tickets::is_withdrawn(found, &self.node));
            let has_stale_device =
                attachment.as_ref().is_some_and(|found| found.spec.has_stale_device(&host, &contents));
            let is_denied = is_denied(&found, &host);
            let is_deleted = found.is_deletion_confirmed();
            let status = found.status.unwrap_or_default();
            Access {
                is_published: attachment.is_some_and(|found| tickets::nodes(&found).contains_key(&self.node)),
                is_deleted,
                endpoint: status.endpoint,
                size: status.config.map_or(0, |config| config.size.unsigned_abs()),
                sector_size: found.spec.sector_size,
                contents,
                has_stale_device,
                is_denied,
                is_withdrawn,
                formatting,
                is_encrypted,
            }
        }))
    }

    fn readmit(&self, volume: &str, is_denied: bool) -> Result<()> {
        let attachment = self.runtime.block_on(self.objects.get::<VolumeAttachment>(volume))?;
        let Some(patch) = tickets::readmit(&attachment, &self.node, is_denied) else { return Ok(()) };
        match self.runtime.block_on(self.objects.patch::<VolumeAttachment>(volume, patch)) {
            // The caller reads the objects again, and repeats the step.
            Err(status) if status.code() == tonic::Code::Aborted => Ok(()),
            result => result.map(drop),
        }
    }

    fn keys(&self) -> Result<HostKeys> {
        self.runtime.block_on(self.keys.current())
    }

    fn mark(&self, volume: &str, uuid: Option<&str>) -> Result<()> {
        self.runtime.block_on(mark(&self.objects, volume, uuid))
    }

    fn declare_device(&self, volume: &str, contents: &ContentsVersion) -> Result<()> {
        let patch = json!({"spec": {"devices": {csi_host_nqn(&self.node): contents.to_patch()}}});
        self.runtime.block_on(self.objects.patch::<VolumeAttachment>(volume, patch)).map(drop)
    }
}

/// Whether the running engine denies a host. The facts name the host but may be outdated, so the condition must confirm them.
fn is_denied(volume: &Volume, host: &str) -> bool {
    let accessible = volume.status.as_ref().and_then(|status| condition::get(&status.conditions, CONDITION_ACCESSIBLE));
    accessible.is_some_and(|condition| condition.reason == REASON_HOST_DENIED)
        && volume.facts().is_some_and(|facts| facts.denied_hosts.iter().any(|denied| denied == host))
}

/// Implements [`Cluster::mark`].
pub(super) async fn mark(objects: &Objects, volume: &str, uuid: Option<&str>) -> Result<()> {
    let found = if uuid.is_some() { objects.find::<Volume>(volume).await? } else { None };
    let marker = uuid.zip(found).map(|(uuid, found)| format!("{uuid} {}", history_of(&found)));
    objects
        .patch::<Volume>(volume, json!({"metadata": {"annotations": {ANNOTATION_FORMATTING: marker}}}))
        .await
        .map(drop)
}

/// Returns a value that changes when the Volume is recreated, or is recovered after a rollback.
fn history_of(volume: &Volume) -> String {
    let recovery = volume.status.as_ref().and_then(|status| status.recoveries.last());
    format!("{}/{}", volume.uid().unwrap_or_default(), recovery.map_or("", |entry| entry.id.as_str()))
}

/// Returns the UUID in the volume's formatting marker. A marker that came back with a backup of the object is ignored,
/// because the volume may have been used since (irreversible facts, rule 30).
pub(super) fn formatting_of(volume: &Volume) -> Option<String> {
    let marker = volume.annotations().get(ANNOTATION_FORMATTING)?;
    let (uuid, history) = marker.split_once(' ')?;
    (history == history_of(volume)).then(|| uuid.to_owned())
}

#[cfg(test)]
mod tests {
    use addax_api::VolumeSpec;

    use super::*;

    #[test]
    fn rule_30_a_formatting_marker_is_void_on_a_recreated_volume() {
        let mut volume = Volume::new("v", VolumeSpec::with_size(addax_api::MIB));
        volume.metadata.uid = Some("first".to_owned());
        let marker = format!("uuid {}", history_of(&volume));
        volume.annotations_mut().insert(ANNOTATION_FORMATTING.to_owned(), marker);
        assert_eq!(formatting_of(&volume).as_deref(), Some("uuid"));
        volume.metadata.uid = Some("second".to_owned());
        assert_eq!(formatting_of(&volume), None);
    }
}
