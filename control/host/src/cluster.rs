//! A host's interface to the cluster. The methods of [`Cluster`] block.

use std::time::Duration;

use addax_api::contents::ContentsVersion;
use addax_api::volume::Endpoint;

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
    /// See [`addax_api::Volume::is_encrypted`].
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
    fn readmit(&self, volume: &str, is_denied: bool) -> Result<()>;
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
