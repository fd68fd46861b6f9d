//! RPC methods that only Addax's data planes have: statistics and mirrors.
//!
//! *Invariants.* Unknown fields and event types are ignored, so that an older agent can control a newer data plane.
//!
//! *Failures.* An event reader that falls behind the data plane's ring buffer gets [`engine_rpc::EventBatch::lost`], and rereads
//! the full state with [`Client::addax_mirror_get`].

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use engine_rpc::bdev::Latencies;
use engine_rpc::request::{self, Name};
use engine_rpc::{MirrorStatus, method};
use mirror_core::format::META_BLOCK_BYTES;
use serde::{Deserialize, Serialize};

use super::{Client, RpcError, ignore_not_found};

/// Deadline of a call for statistics, whose result is optional.
const STATISTICS_DEADLINE: Duration = Duration::from_secs(3);

/// Per-volume mirror options.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MirrorOptions {
    /// Whether the volume has checksums.
    pub checksums: bool,
    /// Make every write durable on all in-sync replicas before acknowledging it.
    pub write_through: bool,
    /// Logical sector size in bytes, if it is smaller than a block.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sector_size: Option<u32>,
    /// Number of reactors that the volume may use. 0 means 1.
    pub reactors: u32,
}

impl Client {
    /// Returns the cumulative latency histograms of all bdevs.
    pub async fn addax_get_latencies(&self) -> Result<Latencies, RpcError> {
        self.request_within(method::addax_get_latencies, &(), STATISTICS_DEADLINE).await
    }

    /// Returns the state of a mirror, if it exists.
    pub async fn addax_mirror_get(&self, name: &str) -> Result<Option<MirrorStatus>, RpcError> {
        match self.request(method::addax_mirror_get, &request::Get { name: Some(name.to_owned()) }).await {
            Ok(list) => Ok(list.into_iter().next()),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads blocks of a metadata area that no mirror uses yet.
    pub async fn addax_mirror_read_metadata(&self, bdev: &str, block: u64, blocks: u32) -> Result<Vec<u8>, RpcError> {
        let method = method::addax_mirror_read_metadata;
        let params = request::ReadMetadata { bdev_name: bdev.to_owned(), block, blocks };
        let read = self.request(method, &params).await?;
        let malformed = |reason: String| RpcError::Answer { method: method.name.to_owned(), reason };
        let data = BASE64.decode(&read.data).map_err(|error| malformed(error.to_string()))?;
        match data.len() == blocks as usize * META_BLOCK_BYTES {
            true => Ok(data),
            false => Err(malformed(format!("{} bytes instead of {blocks} blocks", data.len()))),
        }
    }

    /// Removes a leg.
    pub async fn addax_mirror_remove_leg(&self, name: &str, replica: &str, deadline: Duration) -> Result<(), RpcError> {
        let params = request::RemoveLeg { name: name.to_owned(), replica: replica.to_owned() };
        self.request_within(method::addax_mirror_remove_leg, &params, deadline).await
    }

    /// Deletes a mirror, if it exists.
    pub async fn addax_mirror_delete(&self, name: &str) -> Result<(), RpcError> {
        ignore_not_found(self.request(method::addax_mirror_delete, &Name::new(name)).await)
    }
}
