//! Where a volume wants its copies: the words of its spec and of the settings that stand in for it.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Whether a copy is kept on the node that serves the volume, so that reads do not cross the network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DataLocality {
    /// Copies stay where they are.
    #[default]
    Disabled,
    /// A copy moves there when there is room; hosts are served meanwhile.
    BestEffort,
    /// The only copy moves there before any host is served.
    StrictLocal,
}

/// Whether copies of a whole, attached volume move to better places.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum AutoBalance {
    /// They stay where they are.
    #[default]
    Disabled,
    /// Those that share a node, a zone or a disk move apart.
    LeastEffort,
    /// Those on disks that are nearly full move, too.
    BestEffort,
}

impl DataLocality {
    /// The words that the API uses.
    pub const WORDS: &[&str] = &["disabled", "best-effort", "strict-local"];
}

impl AutoBalance {
    /// The words that the API uses.
    pub const WORDS: &[&str] = &["disabled", "least-effort", "best-effort"];
}

/// Which process the engine of a volume runs in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Isolation {
    /// The one of its node, with the node's disks and other volumes.
    #[default]
    Node,
    /// One of its own, at a port of its own.
    Volume,
}

impl Isolation {
    /// The words that the API uses.
    pub const WORDS: &[&str] = &["node", "volume"];
}
