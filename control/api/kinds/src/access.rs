//! Host access to a volume: frontend, host Secrets and QoS limits.

use std::collections::BTreeMap;

pub use addax_facts::frontend::{Frontend, Transport};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::types::is_default;

/// Entry of a host's Secret with the `DHHC-1:…` key that authenticates the host.
pub const ENTRY_DHCHAP: &str = "dhchapKey";
/// Entry of a host's Secret with the `DHHC-1:…` key that authenticates the volume's controller.
pub const ENTRY_DHCHAP_CTRLR: &str = "dhchapCtrlrKey";
/// Entry of a host's Secret with the `NVMeTLSkey-1:…` pre-shared key. If it is present, the host must connect with TLS.
pub const ENTRY_PSK: &str = "psk";

/// Pattern of a valid Secret name.
pub(crate) const SECRET_NAME: &str = "^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$";

/// The software that connects a host to the engine of a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Initiator {
    /// The kernel's NVMe host.
    #[default]
    Kernel,
    /// The kernel's NVMe host, through a local process that authenticates on its behalf.
    Relay,
    /// The userspace initiator, under FUSE and a loop device.
    Userspace,
}

impl Initiator {
    /// Describes the initiator, its cost, and what would enable a faster one.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Kernel => "the kernel's NVMe host",
            Self::Relay => {
                "the kernel's NVMe host through an authenticating relay, which copies all I/O once more; a kernel with \
                 CONFIG_NVME_HOST_AUTH needs no relay"
            }
            Self::Userspace => {
                "the userspace initiator, which needs 9 MiB for each volume and more CPU time; a kernel with nvme-tcp and \
                 CONFIG_NVME_HOST_AUTH (and CONFIG_NVME_TCP_TLS for TLS) is faster"
            }
        }
    }
}

/// Limits on the combined I/O of all hosts of a volume. 0 or unset means unlimited. Rebuild traffic is not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Qos {
    /// Maximum combined read and write operations per second.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 100_000_000))]
    pub iops: u32,
    /// Maximum read operations per second.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 100_000_000))]
    pub read_iops: u32,
    /// Maximum write operations per second.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 100_000_000))]
    pub write_iops: u32,
    /// Maximum combined read and write throughput, in MiB/s.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 1_000_000))]
    pub mib_per_second: u32,
    /// Maximum read throughput, in MiB/s.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 1_000_000))]
    pub read_mib_per_second: u32,
    /// Maximum write throughput, in MiB/s.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 1_000_000))]
    pub write_mib_per_second: u32,
    /// Seconds of unused I/O allowance that can accumulate and be spent in a burst above the limits.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 3600))]
    pub burst_seconds: u32,
}

/// Access policy of an engine: host Secrets and QoS limits. It can change while the engine is running.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AccessPolicy {
    /// Maps a host NQN to the name of the Secret with which the host must authenticate.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 128))]
    pub host_secrets: BTreeMap<String, String>,
    /// QoS limits on host I/O.
    #[serde(default, skip_serializing_if = "is_default")]
    pub qos: Qos,
    /// Maps a host NQN to the handover that the host has declared in the VolumeAttachment's `devices`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 128))]
    pub handovers: BTreeMap<String, u64>,
}

/// The settings with which a volume was attached for its current hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AttachedWith {
    /// Interface through which the hosts access the volume.
    #[serde(default)]
    pub frontend: Frontend,
    /// Whether the volume was attached with the NVMe reservations of version 0.2.
    #[serde(default, skip_serializing_if = "is_default")]
    pub reservations: bool,
    /// Names of the tickets that were served with these settings. The settings apply until all of them are removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tickets: Vec<String>,
}

/// Explains why a volume that still requests NVMe reservations admits no host, and what to do about it.
pub fn reservations_removed(volume: &str) -> String {
    format!(
        "volume {volume} admits no NVMe host, because it uses NVMe reservations, which version 0.3 removed; stop or \
         disallow every host that must stay fenced, run `addax volume set {volume} --reservations=false`, then detach \
         the volume and attach it again"
    )
}
