//! Parameters and results of the methods of the NVMe-oF target (`addax_nvmf_*`).

use serde::{Deserialize, Serialize};

/// Parameters of `addax_nvmf_set_paths`, and an element of the result of `addax_nvmf_get_paths`: the paths of a
/// subsystem, on any target, that the discovery log page lists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetPaths {
    pub nqn: String,
    pub paths: Vec<ListedPath>,
    /// The hosts to which the paths are listed, even without authentication.
    pub hosts: Vec<ListedHost>,
}

/// A path in [`SetPaths`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListedPath {
    pub address: std::net::SocketAddr,
    /// Whether the path is known to accept connections. A change notifies the hosts, so that they try to connect again.
    pub is_ready: bool,
}

/// A host in [`SetPaths`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListedHost {
    pub nqn: String,
    pub needs_tls: bool,
}

/// Parameters of `addax_nvmf_replace_placeholder`, which puts another bdev behind the namespace of a standby path.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplacePlaceholder {
    pub nqn: String,
    pub nsid: u32,
    pub bdev_name: String,
    /// An agent of version 0.2 sends `null` here. Any other value is rejected.
    #[serde(default, skip_serializing)]
    pub reservations: (),
}

/// Parameters of `addax_nvmf_set_outdated_hosts`, whose result maps each of the hosts to an [`OutdatedDevice`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetOutdatedHosts {
    pub nqn: String,
    /// The hosts that may create a new device, but may not reconnect an old one.
    pub hosts: Vec<String>,
}

/// What the target has seen of a host in [`SetOutdatedHosts`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutdatedDevice {
    /// The host has tried to reconnect its old device.
    Refused,
    /// The host has created a new device, which waits for the caller to remove the host from the list.
    Replaced,
    /// The host has done neither.
    #[serde(other)]
    Absent,
}

/// Parameters of `addax_nvmf_set_psk`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetHostPsk {
    pub nqn: String,
    pub host: String,
    /// The keyring name of the key. Absent to remove the host's key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub psk: Option<String>,
}

/// Parameters of `addax_nvmf_get_idle_ns`, which returns a number, of `addax_nvmf_remove_paths`, and of SPDK's methods
/// that report on a subsystem.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SubsystemName {
    pub nqn: String,
    pub tgt_name: Option<String>,
}

/// Parameters of `addax_nvmf_set_limits`, and the result of `addax_nvmf_get_limits`. 0 means unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ConnectionLimits {
    /// Maximum number of admin and I/O queues of one host in one subsystem.
    pub connections_per_host: u32,
    /// Maximum number of queues on one listen address, across all hosts and subsystems.
    pub connections_per_listener: u32,
    /// Commands per second of the unauthenticated discovery controllers of one source address. 0 also disables batched
    /// accepts.
    pub unauthenticated_per_sec: u32,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        Self { connections_per_host: 1024, connections_per_listener: 65_536, unauthenticated_per_sec: 1000 }
    }
}

/// Parameters of SPDK's method that removes a namespace.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NamespaceName {
    pub nqn: String,
    pub tgt_name: Option<String>,
    pub nsid: u32,
}

/// The `in_capsule_data_size` of a node's NVMe/TCP transports, and the maximum of Addax's target. A write of up to this many
/// bytes, such as a database page, takes one round trip.
pub const IN_CAPSULE_BYTES: u32 = 16 << 10;
