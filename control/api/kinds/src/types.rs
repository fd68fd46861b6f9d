//! Value types that several kinds share.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Address of an NVMe/TCP subsystem.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Address {
    /// IP address of the listener.
    pub traddr: String,
    /// TCP port of the listener.
    #[schemars(range(min = 1, max = 65535))]
    pub trsvcid: u16,
    /// NVMe qualified name of the subsystem.
    pub nqn: String,
}

/// Addresses through which an engine reaches a replica: its NVMe/TCP subsystem, and the agent that activates it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaAddress {
    /// `ip:port` of the agent of the replica's node.
    pub agent: String,
    /// IP address of the replica's listener.
    pub traddr: String,
    /// TCP port of the replica's listener.
    #[schemars(range(min = 1, max = 65535))]
    pub trsvcid: u16,
    /// NVMe qualified name of the replica's subsystem.
    pub nqn: String,
}

impl ReplicaAddress {
    /// Combines the address of a replica's agent with its data address.
    pub fn new(agent: &str, data: &Address) -> Self {
        Self { agent: agent.to_owned(), traddr: data.traddr.clone(), trsvcid: data.trsvcid, nqn: data.nqn.clone() }
    }

    /// Returns the NVMe/TCP address.
    pub fn data(&self) -> Address {
        Address { traddr: self.traddr.clone(), trsvcid: self.trsvcid, nqn: self.nqn.clone() }
    }
}

/// Whether an instance should run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum DesiredState {
    /// The instance runs on its node.
    Running,
    /// The instance is shut down cleanly. Its data is kept.
    #[default]
    Stopped,
}

/// State of an engine, a replica or an agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum InstanceState {
    /// The instance is not running.
    #[default]
    Stopped,
    /// The instance is starting.
    Starting,
    /// The instance is running.
    Running,
    /// The instance is shutting down.
    Stopping,
    /// The instance has failed. The message gives the reason.
    Error,
    /// The instance's node is not responding.
    Unknown,
}

impl InstanceState {
    /// Returns the value as spelled in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Stopped => "stopped",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Stopping => "stopping",
            Self::Error => "error",
            Self::Unknown => "unknown",
        }
    }
}

/// Whether a value equals its type's default. Such values are omitted from JSON.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
