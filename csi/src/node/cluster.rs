//! The node plugin's interface to the cluster. All calls block.

use addax_api::contents::ContentsVersion;
use addax_api::nqn::csi_host_nqn;
use addax_api::volume::{CONDITION_ACCESSIBLE, REASON_HOST_DENIED};
use addax_api::{Volume, VolumeAttachment, condition};
use addax_host::Result;
use addax_host::cluster::{Access, Cluster};
use addax_host::format_marker::{self, Event, FormatMarker};
use addax_host::host::HostKeys;
use serde_json::json;
use tokio::runtime::Handle;

use super::keys::NodeKeys;
use crate::controller::tickets;
use crate::error::from_status;
use crate::objects::Objects;

/// Implementation backed by the API server.
pub struct Api {
    pub objects: Objects,
    pub node: String,
    pub keys: NodeKeys,
    pub runtime: Handle,
}

impl Cluster for Api {
    fn access(&self, volume: &str) -> Result<Option<Access>> {
        let (found, attachment) = self
            .runtime
            .block_on(async {
                tokio::try_join!(self.objects.find::<Volume>(volume), self.objects.find::<VolumeAttachment>(volume))
            })
            .map_err(from_status)?;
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
        let attachment = self.runtime.block_on(self.objects.get::<VolumeAttachment>(volume)).map_err(from_status)?;
        let Some(patch) = tickets::readmit(&attachment, &self.node, is_denied) else { return Ok(()) };
        match self.runtime.block_on(self.objects.patch::<VolumeAttachment>(volume, patch)) {
            // The caller reads the objects again, and repeats the step.
            Err(status) if status.code() == tonic::Code::Aborted => Ok(()),
            result => result.map(drop).map_err(from_status),
        }
    }

    fn keys(&self) -> Result<HostKeys> {
        self.runtime.block_on(self.keys.current()).map_err(from_status)
    }

    fn mark(&self, volume: &str, from: Option<&FormatMarker>, to: Option<&FormatMarker>) -> Result<()> {
        self.runtime.block_on(format_marker::record(&self.objects.0, volume, Event::Replace { from, to }))
    }

    fn declare_device(&self, volume: &str, contents: &ContentsVersion) -> Result<()> {
        let patch = json!({"spec": {"devices": {csi_host_nqn(&self.node): contents.to_patch()}}});
        self.runtime.block_on(self.objects.patch::<VolumeAttachment>(volume, patch)).map(drop).map_err(from_status)
    }
}

/// Whether the running engine denies a host. The facts name the host but may be outdated, so the condition must confirm them.
fn is_denied(volume: &Volume, host: &str) -> bool {
    let accessible = volume.status.as_ref().and_then(|status| condition::get(&status.conditions, CONDITION_ACCESSIBLE));
    accessible.is_some_and(|condition| condition.reason == REASON_HOST_DENIED)
        && volume.facts().is_some_and(|facts| facts.denied_hosts.iter().any(|denied| denied == host))
}
