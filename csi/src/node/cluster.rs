//! The node plugin's interface to the cluster. All calls block.

use std::collections::BTreeSet;

use addax_api::contents::ContentsVersion;
use addax_api::nqn::{LOCAL_HOST, csi_host_nqn};
use addax_api::{Volume, VolumeAttachment};
use addax_host::cluster::{Access, Cluster};
use addax_host::format_marker::{self, Event, FormatMarker};
use addax_host::host::HostKeys;
use addax_host::{Error, Result};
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
        let attachment = attachment.unwrap_or_else(|| VolumeAttachment::new(volume, Default::default()));
        let is_published = tickets::nodes(&attachment).contains_key(&self.node);
        let host = tickets::host(&attachment, &self.node);
        Ok(found.map(|found| Access { is_published, ..Access::of(&found, &attachment.spec, &host) }))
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

    fn release_local(&self, volume: &str) -> Result<()> {
        let attachment = self.runtime.block_on(self.objects.get::<VolumeAttachment>(volume)).map_err(from_status)?;
        // The Volume can still show the old endpoint after the node has received its new ticket.
        let is_local = tickets::host(&attachment, &self.node) == LOCAL_HOST;
        let Some(patch) = tickets::unpublish(&attachment, &self.node, &BTreeSet::new()).filter(|_| is_local) else {
            return Ok(());
        };
        if tickets::is_held_by_driver(&attachment) {
            self.runtime.block_on(format_marker::before_detach(&self.objects.0, volume));
        }
        self.runtime.block_on(self.objects.patch::<VolumeAttachment>(volume, patch)).map(drop).map_err(from_status)
    }

    fn keys(&self, volume: &str) -> Result<HostKeys> {
        let attachment = self.runtime.block_on(self.objects.get::<VolumeAttachment>(volume)).map_err(from_status)?;
        // Without a ticket, it is unknown whether the volume requires TLS.
        let Some(mode) = tickets::nodes(&attachment).remove(&self.node) else {
            return Err(Error::failed_precondition(format!("volume {volume} is not published to this node")));
        };
        self.runtime.block_on(self.keys.current(mode.tls)).map_err(from_status)
    }

    fn mark(&self, volume: &str, from: Option<&FormatMarker>, to: Option<&FormatMarker>) -> Result<()> {
        self.runtime.block_on(format_marker::record(&self.objects.0, volume, Event::Replace { from, to }))
    }

    fn declare_device(&self, volume: &str, contents: &ContentsVersion) -> Result<()> {
        let patch = json!({"spec": {"devices": {csi_host_nqn(&self.node): contents.to_patch()}}});
        self.runtime.block_on(self.objects.patch::<VolumeAttachment>(volume, patch)).map(drop).map_err(from_status)
    }
}
