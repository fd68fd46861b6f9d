//! A host's interface to the cluster. The methods of [`Cluster`] block.

use std::time::Duration;

use addax_api::contents::ContentsVersion;
use addax_api::volume::{CONDITION_ACCESSIBLE, Endpoint, REASON_HOST_DENIED};
use addax_api::{Volume, VolumeAttachmentSpec, condition, readmission};

use crate::format_marker::FormatMarker;
use crate::host::HostKeys;
use crate::{Error, ErrorKind, Result};

/// Timeout of one API request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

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
    /// Version of the volume's contents.
    pub contents: ContentsVersion,
    /// The version that this host has declared with [`Cluster::declare_device`].
    pub declared: Option<ContentsVersion>,
    /// The handover that has outdated this host's device, or 0.
    pub outdated_by: u64,
    /// Whether a device that this host has connected without declaring a handover is outdated (ADR 92).
    pub has_outdated_undeclared: bool,
    /// Whether the replicas have yet to record this host's device. Until then, they would not keep it out after a takeover.
    pub is_untracked: bool,
    /// Whether the engine denies this node, whose device can then never work again (acknowledgement, rule 1).
    pub is_denied: bool,
    /// Whether this node has begun its readmission, and must call [`Cluster::readmit`] again.
    pub is_withdrawn: bool,
    /// See [`Cluster::mark`].
    pub formatting: Option<FormatMarker>,
    /// See [`addax_api::Volume::is_encrypted`].
    pub is_encrypted: Option<bool>,
}

impl Access {
    /// Returns the state of a deleted volume whose object may no longer exist.
    pub(crate) fn deleted() -> Self {
        Self { is_published: true, is_deleted: true, ..Self::default() }
    }

    /// Whether the engine serves NBD, as version 0.2 may have requested. That lasts until the volume is detached.
    pub(crate) fn is_nbd(&self) -> bool {
        self.endpoint.as_ref().is_some_and(|endpoint| endpoint.path.starts_with("nbd+unix:"))
    }

    /// Returns the state of a volume for the host with the NQN `host`, to which it counts as published.
    pub fn of(volume: &Volume, attachment: &VolumeAttachmentSpec, host: &str) -> Self {
        let status = volume.status.as_ref();
        let outdated_by = volume.facts().and_then(|facts| facts.caches.devices.get(host).copied());
        Self {
            is_published: true,
            is_deleted: volume.is_deletion_confirmed(),
            endpoint: status.and_then(|status| status.endpoint.clone()),
            size: status.and_then(|status| status.config.as_ref()).map_or(0, |config| config.size.unsigned_abs()),
            contents: ContentsVersion::with_handover(volume),
            declared: attachment.devices.get(host).cloned(),
            outdated_by: outdated_by.unwrap_or(0),
            has_outdated_undeclared: volume
                .facts()
                .is_some_and(|facts| facts.undeclared_devices.outdated.iter().any(|nqn| nqn == host)),
            is_untracked: outdated_by.is_none(),
            is_denied: is_denied(volume, host),
            is_withdrawn: attachment.tickets.values().any(|ticket| readmission::is_withdrawn(&ticket.parameters, host)),
            formatting: crate::format_marker::of(volume),
            is_encrypted: volume.is_encrypted(),
        }
    }
}

/// Whether the running engine denies a host. The facts name the host but may be outdated, so the condition must confirm them.
fn is_denied(volume: &Volume, host: &str) -> bool {
    let accessible = volume.status.as_ref().and_then(|status| condition::get(&status.conditions, CONDITION_ACCESSIBLE));
    accessible.is_some_and(|condition| condition.reason == REASON_HOST_DENIED)
        && volume.facts().is_some_and(|facts| facts.denied_hosts.iter().any(|denied| denied == host))
}

pub trait Cluster: Send + Sync {
    /// Returns the state of a volume, or `None` if it does not exist.
    fn access(&self, volume: &str) -> Result<Option<Access>>;
    /// Returns the keys with which this node connects to a volume.
    fn keys(&self, volume: &str) -> Result<HostKeys>;
    /// Replaces the formatting marker of a volume, or clears it. The marker is stored on the
    /// Volume rather than on the node, because another node may finish formatting, and this node must not overwrite the
    /// data written after that.
    fn mark(&self, volume: &str, from: Option<&FormatMarker>, to: Option<&FormatMarker>) -> Result<()>;
    /// Records in the VolumeAttachment that this node has no device of a version older than `contents`.
    fn declare_device(&self, volume: &str, contents: &ContentsVersion) -> Result<()>;
    /// Takes one step of this node's [`addax_api::readmission`]. If the node is denied, its old device must be gone.
    fn readmit(&self, volume: &str, is_denied: bool) -> Result<()>;
    /// Removes this node's ticket if it is for a node-local frontend. Kubernetes then publishes the volume again, with the
    /// frontend that the node has registered. The node must have no device of the volume.
    fn release_local(&self, volume: &str) -> Result<()>;
}

/// Runs an API request with a timeout. A conflict has the kind [`ErrorKind::Aborted`].
pub async fn ask<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T> {
    match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(kube::Error::Api(status))) => {
            let kind = match status.code {
                400 | 422 => ErrorKind::InvalidArgument,
                404 => ErrorKind::NotFound,
                409 => ErrorKind::Aborted,
                _ => ErrorKind::Unavailable,
            };
            Err(Error::new(kind, status.message.clone()))
        }
        Ok(Err(error)) => Err(Error::unavailable(format!("the API server cannot be reached: {error}"))),
        Err(_) => {
            Err(Error::unavailable(format!("the API server did not respond within {} s", REQUEST_TIMEOUT.as_secs())))
        }
    }
}
