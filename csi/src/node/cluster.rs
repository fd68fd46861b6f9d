//! The node plugin's interface to the cluster. All calls block.

use addax_api::contents::ContentsVersion;
use addax_api::nqn::csi_host_nqn;
use addax_api::volume::{CONDITION_ACCESSIBLE, Endpoint, REASON_HOST_DENIED};
use addax_api::{Volume, VolumeAttachment, condition};
use serde_json::json;
use tokio::runtime::Handle;

use super::host::HostKeys;
use super::keys::NodeKeys;
use crate::Result;
use crate::controller::tickets;
use crate::format_marker::{self, Event, FormatMarker};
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
    pub formatting: Option<FormatMarker>,
    /// See [`Volume::is_encrypted`].
    pub is_encrypted: Option<bool>,
}

pub trait Cluster: Send + Sync {
    /// Returns the state of a volume, or `None` if it does not exist.
    fn access(&self, volume: &str) -> Result<Option<Access>>;
    /// Returns the host keys of this node.
    fn keys(&self) -> Result<HostKeys>;
    /// Replaces the formatting marker of a volume, or clears it. The marker is stored on the
    /// Volume rather than on the node, because another node may finish formatting, and this node must not overwrite the
    /// data written after that.
    fn mark(&self, volume: &str, from: Option<&FormatMarker>, to: Option<&FormatMarker>) -> Result<()>;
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
            let formatting = format_marker::of(&found);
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

    fn mark(&self, volume: &str, from: Option<&FormatMarker>, to: Option<&FormatMarker>) -> Result<()> {
        self.runtime.block_on(format_marker::record(&self.objects.0, volume, Event::Replace { from, to }))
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
