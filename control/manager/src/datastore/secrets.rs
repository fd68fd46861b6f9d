//! The Secrets of the hosts of this node's engines, each watched by its name: no other one is ever read.
//!
//! *Invariant.* Plans see their versions alone. Keys are kept beside the snapshot, and leave this process only for the node's agent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use addax_api::NAMESPACE;
use addax_api::access::{ENTRY_DHCHAP, ENTRY_DHCHAP_CTRLR, ENTRY_PSK};
use addax_plan::related;
use addax_proto::engine_v1 as pb;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::DynamicObject;
use kube::{Client, ResourceExt};
use tokio_util::task::AbortOnDropHandle;

use super::Datastore;
use super::kubernetes::{Foreign, named};

impl Datastore {
    /// A host's Secret as it is known now, for its agent.
    pub(crate) fn host_secret(&self, host: String, name: String) -> pb::HostSecret {
        let state = self.lock();
        let version = state.observed.kubernetes.secrets.get(&name).cloned().unwrap_or_default();
        pb::HostSecret { keys: state.keys.get(&name).cloned(), host, name, version }
    }

    fn secret_seen(&self, name: &str, (version, keys): (String, pb::Keys)) {
        let engines = {
            let mut state = self.lock();
            state.keys.insert(name.to_owned(), keys);
            state.observed.kubernetes.secrets.insert(name.to_owned(), version);
            related::of_secret(&state.observed, name)
        };
        self.wake(engines);
    }
}

/// Runs until it is dropped.
pub(super) async fn follow_needed(store: &Arc<Datastore>, client: &Client) {
    let mut followed = BTreeMap::new();
    loop {
        let needed: BTreeSet<String> = store.read(|observed| {
            let engines = observed.engines.on_node(&observed.this_node.name);
            engines.flat_map(|engine| engine.spec.terms.host_secrets.values()).cloned().collect()
        });
        followed.retain(|name, _| needed.contains(name));
        {
            let mut state = store.lock();
            state.keys.retain(|name, _| needed.contains(name));
            state.observed.kubernetes.secrets.retain(|name, _| needed.contains(name));
        }
        for name in needed {
            followed
                .entry(name.clone())
                .or_insert_with(|| AbortOnDropHandle::new(tokio::spawn(follow(store.clone(), client.clone(), name))));
        }
        store.engines_changed.notified().await;
    }
}

async fn follow(store: Arc<Datastore>, client: Client, name: String) {
    let tell = |all: &BTreeMap<String, (String, pb::Keys)>| {
        store.secret_seen(&name, all.values().next().cloned().unwrap_or_default())
    };
    Foreign::of::<Secret>(&client, Some(NAMESPACE)).follow(&store, named(&name), keys, tell).await;
}

fn keys(secret: &DynamicObject) -> Option<(String, pb::Keys)> {
    let entry = |name: &str| {
        let bytes = serde_json::from_value::<ByteString>(secret.data["data"][name].clone()).unwrap_or_default();
        String::from_utf8_lossy(&bytes.0).into_owned()
    };
    let keys = pb::Keys { dhchap: entry(ENTRY_DHCHAP), dhchap_ctrlr: entry(ENTRY_DHCHAP_CTRLR), psk: entry(ENTRY_PSK) };
    // With the uid: the versions of an API server that was restored come again.
    Some((format!("{}/{}", secret.uid()?, secret.resource_version()?), keys))
}
