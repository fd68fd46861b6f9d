//! The NVMe/TCP paths of a volume with failover (ADR 64).

use std::net::SocketAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::types::is_default;

/// Number of controller ID ranges for standby paths.
pub const CONTROLLER_ID_RANGES: u32 = 63;

spelled! {
    /// State of a path.
    enum PathState {
        /// The node does not respond, or does not offer the path.
        #[default]
        Unavailable = "unavailable",
        /// Hosts can connect, and the ANA state is inaccessible.
        Standby = "standby",
        /// The node runs the engine, and the ANA state is optimized.
        Active = "active",
    }
}

/// The addresses at which a node accepts NVMe/TCP connections of hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct HostListener {
    /// IP address.
    pub traddr: String,
    /// Port of the volume's subsystem.
    #[schemars(range(min = 1, max = 65535))]
    pub trsvcid: u16,
    /// Port of the discovery service.
    #[schemars(range(min = 1, max = 65535))]
    pub discovery_port: u16,
}

impl HostListener {
    /// Returns the address of the volume's subsystem, if it is valid.
    pub fn address(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.traddr.parse().ok()?, self.trsvcid))
    }
}

/// A node through which hosts reach a volume, now or after a move or failover.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct VolumePath {
    /// Name of the node.
    pub node: String,
    /// State of the path.
    #[serde(default)]
    pub state: PathState,
    /// Addresses of the path. Discovery lists the path only while they are set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listener: Option<HostListener>,
    /// Index of the range from which the standby path assigns controller IDs.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 62))]
    pub controller_id_range: u32,
    /// Why the path is unavailable.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}

/// A path as the agent of its node reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PathReport {
    /// Whether the data plane has applied the path.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ready: bool,
    /// Why it has not.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// The withdrawal that the node confirms. It has neither a standby path nor an engine of another epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub withdrawal: Option<PathWithdrawal>,
}

/// Identifies a request to withdraw the standby paths of a volume, so that none has the old size after an expansion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PathWithdrawal {
    /// Generation of the Volume that requests the expansion.
    pub generation: i64,
    /// Epoch of the engine that performs the expansion.
    #[schemars(range(min = 0, max = 9007199254740991_i64))]
    pub epoch: u64,
}

impl crate::Volume {
    /// Returns the paths in the status.
    pub fn paths(&self) -> &[VolumePath] {
        self.status.as_ref().map(|status| status.paths.as_slice()).unwrap_or_default()
    }

    /// Returns the request to withdraw the standby paths, if there is one.
    pub fn path_withdrawal(&self) -> Option<PathWithdrawal> {
        self.status.as_ref()?.path_withdrawal
    }

    /// Returns the path on a node.
    pub fn path_on(&self, node: &str) -> Option<&VolumePath> {
        self.paths().iter().find(|path| path.node == node)
    }
}
