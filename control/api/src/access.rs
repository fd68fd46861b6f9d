//! How hosts reach a volume, and on what terms: its frontend, the Secrets of its hosts, its limits, its reservations.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::types::is_default;

/// Entry of a host's Secret: `DHHC-1:…`, by which the host proves itself.
pub const ENTRY_DHCHAP: &str = "dhchapKey";
/// Entry of a host's Secret: `DHHC-1:…`, by which the volume proves itself.
pub const ENTRY_DHCHAP_CTRLR: &str = "dhchapCtrlrKey";
/// Entry of a host's Secret: `NVMeTLSkey-1:…`; the host has to connect by TLS.
pub const ENTRY_PSK: &str = "psk";

/// What the name of a Secret may be.
pub(crate) const SECRET_NAME: &str = "^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$";

/// How hosts reach a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Frontend {
    /// By NVMe/TCP.
    #[default]
    Nvmf,
    /// By NBD, at a Unix socket of the node where it is attached.
    Nbd,
    /// As a block device of that node, by ublk.
    Ublk,
    /// By vhost-user-blk, for a virtual machine on that node.
    Vhost,
    /// Not at all: the engine runs without a frontend.
    None,
}

impl Frontend {
    /// The words that the API uses.
    pub const WORDS: &[&str] = &["nvmf", "nbd", "ublk", "vhost", "none"];

    /// Whether it is for the node itself, which then is the volume's only host: [`crate::nqn::LOCAL_HOST`].
    pub fn is_local(self) -> bool {
        matches!(self, Self::Nbd | Self::Ublk | Self::Vhost)
    }
}

/// Limits on what all hosts of a volume ask of it together; 0 or absent for none. Rebuilds do not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Qos {
    /// Reads and writes in a second.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 100_000_000))]
    pub iops: u32,
    /// Reads in a second.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 100_000_000))]
    pub read_iops: u32,
    /// Writes in a second.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 100_000_000))]
    pub write_iops: u32,
    /// MiB that are read and written in a second.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 1_000_000))]
    pub mib_per_second: u32,
    /// MiB that are read in a second.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 1_000_000))]
    pub read_mib_per_second: u32,
    /// MiB that are written in a second.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 1_000_000))]
    pub write_mib_per_second: u32,
    /// For how many seconds what is not used of these rates is saved up, to be used at any speed.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 3600))]
    pub burst_seconds: u32,
}

/// On what terms the hosts of an engine are served. They can change while it serves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AccessPolicy {
    /// By the NQN of a host, the name of the Secret whose keys it has to show.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 128))]
    pub host_secrets: BTreeMap<String, String>,
    /// The limits.
    #[serde(default, skip_serializing_if = "is_default")]
    pub qos: Qos,
}

/// The NVMe reservations of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Reservations {
    /// Raised by registrations and preemptions.
    #[serde(default)]
    #[schemars(range(min = 0, max = 4294967295_u32), with = "i64")]
    pub generation: u32,
    /// Whether hosts have asked that they persist through a loss of power. They do anyway.
    #[serde(default)]
    pub persists: bool,
    /// The type of the reservation, 1 to 6 as in NVMe; 0 while nobody holds the volume.
    #[serde(default, rename = "type")]
    #[schemars(range(min = 0, max = 6))]
    pub type_: u32,
    /// The identifier of the host that holds it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    /// The hosts that are registered.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    pub registrants: Vec<Registrant>,
}

/// A host that is registered with a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Registrant {
    /// Its identifier.
    pub host: String,
    /// Its reservation key, as 16 hexadecimal digits.
    pub key: String,
}
