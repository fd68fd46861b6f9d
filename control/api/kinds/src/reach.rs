//! A node's report of the other nodes that it reaches on the storage network (the faulty side leaves, rule 34; ADR 62).

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::types::is_default;

/// Condition of a node: whether most of the nodes that probe its data plane reach it on the storage network.
pub const CONDITION_STORAGE_REACHABLE: &str = "StorageReachable";

/// Result of one node's probes of another node's data plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Link {
    /// The data plane answers with full-size packets.
    Reached,
    /// The machine answers, but its data plane does not listen.
    Refused,
    /// Full-size packets are lost in at least one direction, or the machine or its data plane is dead or frozen.
    Unreachable,
}

impl Link {
    /// Whether an engine cannot use the link.
    pub fn is_lost(self) -> bool {
        self != Self::Reached
    }
}

/// Results of a node's probes on the storage network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct StorageNetwork {
    /// `ip:port` at which the node's data plane answers probes. Unset while the data plane restarts.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// Result for each other node, by name. A node whose result is unknown is absent.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub peers: BTreeMap<String, Link>,
    /// Latest round of probes that this node has requested from all nodes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub requested_round: u64,
    /// Latest round of probes that this node has completed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub completed_round: u64,
}
