//! Placement policies, shared by the Volume spec and the settings that provide its defaults.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Policy for keeping a replica on the node that serves the volume, so that reads do not cross the network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DataLocality {
    /// Replicas are not moved for locality.
    #[default]
    Disabled,
    /// A replica is moved to the node if it has enough space. Hosts are served during the move.
    BestEffort,
    /// The volume's only replica is moved to the node before any host is served.
    StrictLocal,
}

/// Policy for rebalancing the replicas of a healthy, attached volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum AutoBalance {
    /// Replicas are not rebalanced.
    #[default]
    Disabled,
    /// Replicas that share a node, a zone or a disk are moved apart.
    LeastEffort,
    /// Like `least-effort`, and replicas are also moved off nearly full disks.
    BestEffort,
}

impl DataLocality {
    /// All values, as spelled in the API.
    pub const WORDS: &[&str] = &["disabled", "best-effort", "strict-local"];
}

impl AutoBalance {
    /// All values, as spelled in the API.
    pub const WORDS: &[&str] = &["disabled", "least-effort", "best-effort"];
}

/// Process in which a volume's engine runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Isolation {
    /// The node's shared data-plane process, which also serves its disks and other volumes.
    #[default]
    Node,
    /// A dedicated process with its own port.
    Volume,
}

impl Isolation {
    /// All values, as spelled in the API.
    pub const WORDS: &[&str] = &["node", "volume"];
}
