//! The certificates that the agent of a node accepts: those of its own machine, and those of the current nodes.
//!
//! *Invariants.* The list is stored on the node, because volumes resume after a reboot without the API server (a
//! majority keeps serving, rule 33). A node that cannot reach any API server therefore learns of a revocation only when
//! it can again. A key counts as revoked only if this node has seen it leave the list, so a list that is missing, or
//! that of a new cluster, disconnects no engine.

use std::collections::BTreeMap;
use std::fs;

use addax_agent::state::system_disk;
use addax_agent::{CallerKeys, Callers};
use addax_credentials::Identity;
use addax_credentials::client::replace;
use anyhow::Result;
use futures::StreamExt;
use kube::Client;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::layout::{Cluster, Layout};
use crate::member::{self, decode_key};
use crate::pki;

/// The key of each node and that of its administrator, by the name of the node.
type Keys = BTreeMap<String, [String; 2]>;

/// The file in the directory `pki` that stores what is [`Known`].
pub(crate) const FILE: &str = "nodes.json";
/// Maximum number of revoked keys that are remembered. A key is needed only until the replicas have ended its sessions.
const REVOKED_MAX: usize = 256;

/// What a node knows about the keys of all nodes.
#[derive(Default, Serialize, Deserialize)]
struct Known {
    nodes: Keys,
    /// The keys that have left `nodes`, newest first.
    revoked: Vec<String>,
}

impl Known {
    /// Returns what is known once the API server has listed `nodes`.
    fn with(self, nodes: Keys) -> Self {
        let is_revoked = |key: &String| !key.is_empty() && !nodes.values().flatten().any(|current| current == key);
        let revoked =
            self.nodes.into_values().flatten().chain(self.revoked).filter(is_revoked).take(REVOKED_MAX).collect();
        Self { nodes, revoked }
    }

    /// Returns the callers of an agent whose machine has the keys `own`.
    fn callers(&self, own: &Keys) -> CallerKeys {
        let all = self.nodes.iter().chain(own);
        let all = all.flat_map(|(node, [key, admin])| [(key, Identity::Host(node.clone())), (admin, Identity::Admin)]);
        let accepted: BTreeMap<_, _> = all.filter_map(|(key, identity)| Some((decode_key(key)?, identity))).collect();
        let revoked = self.revoked.iter().filter_map(|key| decode_key(key));
        let control_nodes = self.nodes.iter().filter(|(_, [_, admin])| !admin.is_empty());
        let control_nodes = control_nodes.map(|(node, _)| node.clone()).collect();
        CallerKeys { revoked: revoked.filter(|key| !accepted.contains_key(key)).collect(), accepted, control_nodes }
    }
}

/// Returns the accepted callers, and keeps them current in the background.
pub fn follow(layout: &Layout, cluster: &Cluster, client: &Client) -> Result<Callers> {
    let directory = layout.pki();
    let admin = if cluster.is_joined { String::new() } else { pki::key_of(&directory, pki::ADMIN)? };
    let own =
        cluster.nodes.iter().map(|node| Ok((node.name.clone(), [pki::key_of(&directory, &node.name)?, admin.clone()])));
    let own: Keys = own.collect::<Result<_>>()?;
    let file = directory.join(FILE);
    let mut known: Known =
        fs::read(&file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
    let (sender, receiver) = watch::channel(known.callers(&own));
    let mut lists = member::watch_nodes(client);
    tokio::spawn(async move {
        while let Some(nodes) = lists.next().await {
            let current = nodes.into_iter().filter(|node| node.metadata.deletion_timestamp.is_none());
            let keys: Keys = current
                .map(|node| (node.short_name().to_owned(), [node.spec.public_key, node.spec.admin_key]))
                .collect();
            if keys == known.nodes {
                continue;
            }
            known = known.with(keys);
            sender.send_replace(known.callers(&own));
            let text = serde_json::json!(known).to_string();
            let directory = directory.clone();
            let file = file.clone();
            let path = file.clone();
            let store = move || replace(&directory, &file, &text).map_err(std::io::Error::other);
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || system_disk::write(&path, store)).await {
                tracing::warn!(%error, "cannot store the keys of the other nodes");
            }
        }
    });
    Ok(receiver)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_key_that_has_left_the_list_is_revoked() {
        let list = |nodes: &[(&str, &str)]| -> Keys {
            nodes.iter().map(|(node, key)| ((*node).to_owned(), [(*key).to_owned(), String::new()])).collect()
        };
        let first = Known::default().with(list(&[("a", "a1"), ("b", "b1")]));
        assert!(first.revoked.is_empty());
        let removed = first.with(list(&[("a", "a1")]));
        assert_eq!(removed.revoked, ["b1"]);
        let stored: Known = serde_json::from_value(serde_json::json!(removed)).unwrap();
        let rejoined = stored.with(list(&[("a", "a2"), ("b", "b2")]));
        assert_eq!(rejoined.revoked, ["a1", "b1"]);
        let restored = rejoined.with(list(&[("a", "a1"), ("b", "b2")]));
        assert_eq!(restored.revoked, ["a2", "b1"]);
    }
}
