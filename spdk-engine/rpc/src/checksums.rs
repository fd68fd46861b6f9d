//! Parameters and results of the methods that manage the checksums of an lvstore (ADR 80).
//!
//! Offsets and lengths are in bytes. A method that fails has the negated errno as its error code.

use serde::{Deserialize, Serialize};

/// Maximum of [`Verify::length`].
pub const VERIFY_BYTES_MAX: u64 = 1 << 30;

/// Parameters of `addax_lvol_enable_checksums`, which adds checksums to a redundant lvstore or extends them after a growth.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EnableChecksums {
    /// The name or the UUID of the lvstore.
    pub lvs_name: String,
}

/// Parameters of `addax_lvol_set_checksums`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetChecksums {
    pub name: String,
    pub enabled: bool,
}

/// Parameters of `addax_lvol_verify`, which reads the data that an lvol itself stores.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Verify {
    pub name: String,
    pub offset: u64,
    /// The amount of data after which the call returns. Holes do not count.
    pub length: u64,
    pub pass: Pass,
}

/// What `addax_lvol_verify` does with the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Pass {
    /// Reads all of it.
    Verify,
    /// Reads all of it, and computes the unknown checksums.
    VerifyAndCompute,
    /// Reads only the parts with unknown checksums, and computes those.
    Compute,
}

/// Result of `addax_lvol_verify`. Blocks have 4 KiB.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verified {
    /// The offset at which to continue, or `None` at the end.
    pub next_offset: Option<u64>,
    pub read_bytes: u64,
    pub failed_blocks: u64,
    pub unknown_blocks: u64,
}
