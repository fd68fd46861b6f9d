//! Parameters and results of the methods that apply to any bdev: QoS limits, latencies, and the exchange with SPDK.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Parameters of `addax_set_qos`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetQos {
    pub name: String,
    pub limits: Limits,
}

/// Rate limits, where 0 means unlimited. As in SPDK, a megabyte is one MiB.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    pub rw_ios_per_sec: u64,
    pub r_ios_per_sec: u64,
    pub w_ios_per_sec: u64,
    pub rw_mbytes_per_sec: u64,
    pub r_mbytes_per_sec: u64,
    pub w_mbytes_per_sec: u64,
    /// Duration for which unused rate accumulates, in milliseconds.
    pub burst_ms: u64,
}

/// The result of `addax_get_latencies`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Latencies {
    /// The upper bound of each latency bucket except the last.
    pub bounds_ns: Vec<u64>,
    pub bdevs: Vec<BdevLatencies>,
}

/// The counters of one bdev in [`Latencies`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BdevLatencies {
    pub name: String,
    /// A data plane of version 0.2 reports none.
    #[serde(default)]
    pub aliases: Vec<String>,
    pub read: Histogram,
    pub write: Histogram,
    pub errors: u64,
}

/// The counters of the reads or the writes of a bdev.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Histogram {
    pub bytes: u64,
    /// The total latency of all operations.
    pub latency_ns: u64,
    /// The number of operations in each latency bucket.
    pub buckets: Vec<u64>,
}

/// Parameters of `addax_spdk_import_bdev`, which makes SPDK's bdev `spdk_name` available as `name`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Import {
    pub name: String,
    pub spdk_name: String,
}

/// Parameters of `addax_spdk_export_bdev`, which makes a bdev available to SPDK as `name`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Export {
    pub name: String,
    /// The bdev that serves the I/O. Defaults to `name`. A placeholder can be replaced by repeating the call.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
}

/// Parameters of `addax_placeholder_set`, which creates or expands the bdev of a standby path.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetPlaceholder {
    pub name: String,
    /// The volume whose mirror may replace the placeholder.
    pub volume: String,
    pub uuid: Uuid,
    pub sector_size: u32,
    pub size_bytes: u64,
    /// As in [`crate::request::CreateOptions`]. An expansion ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reactors: Option<u32>,
}

/// Parameters of `addax_share_claim`, which shares the exclusive claim on the block device of a file bdev.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ShareClaim {
    pub name: String,
    /// The abstract Unix socket on which the caller listens. Each side sends one byte, with its claim if it has one.
    pub socket: String,
}
