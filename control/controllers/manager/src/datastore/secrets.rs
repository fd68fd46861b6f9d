//! The host keys that this node needs: those of its engines, and those of volumes that can fail over to it.
//!
//! *Invariant.* Plans see only the versions of Secrets. The keys are stored alongside the cache, and leave this process only for
//! the node's agent.
//!
//! *Failures.* While the source is unavailable, the last keys remain in use.

use std::collections::BTreeMap;
use std::sync::Arc;

use addax_api::VolumeAttachment;
use addax_api::kubernetes::csi_secret_name;
use addax_credentials::host_keys::{KeySource, needed_on_node};
use addax_plan::model::observed::Observed;
use addax_plan::related;
use addax_proto::engine_v1 as pb;
use addax_reconcile::queue::delay;
use tokio_util::task::AbortOnDropHandle;

use super::Datastore;

/// Number of failures at which the backoff stops growing, so that attachments continue soon after the source is back.
const BACKOFF_STEPS: u32 = 10;

impl Datastore {
    /// The last known contents of a host's Secret, for the agent.
    pub(crate) fn host_secret(&self, host: String, name: String) -> pb::HostSecret {
        let state = self.lock();
        let version = state.observed.kubernetes.secrets.get(&name).cloned().unwrap_or_default();
        pb::HostSecret { keys: state.keys.get(&name).cloned(), host, name, version }
    }

    fn secret_seen(&self, pb::HostSecret { name, version, keys, .. }: pb::HostSecret) {
        let engines = {
            let mut state = self.lock();
            state.keys.insert(name.clone(), keys.unwrap_or_default());
            state.observed.kubernetes.secrets.insert(name.clone(), version);
            related::of_secret(&state.observed, &name)
        };
        self.wake(engines);
    }
}

/// The names of the needed Secrets, each with one volume that uses it.
fn needed(observed: &Observed, source: &KeySource) -> BTreeMap<String, String> {
    let node = observed.this_node.name.as_str();
    let mut needed = BTreeMap::new();
    for engine in observed.engines.on_node(node) {
        let names = needed_on_node(node, Some(engine), None, None);
        needed.extend(names.map(|name| (name.clone(), engine.spec.volume_name.clone())));
    }
    for (name, volume) in addax_plan::paths::volumes_on(observed, node) {
        let secrets = needed_on_node(node, observed.engine_of(name), Some(volume), observed.attachments.get(name));
        needed.extend(secrets.map(|secret| (secret.clone(), name.to_owned())));
    }
    // A manager that reads Secrets directly can always do so when it is able to start an engine.
    if let KeySource::Controller(_) = source {
        let has_ticket =
            |attachment: &VolumeAttachment| attachment.spec.tickets.values().any(|ticket| ticket.node_id == node);
        for (volume, attachment) in observed.attachments.entries().filter(|(_, attachment)| has_ticket(attachment)) {
            let names = needed_on_node(node, None, observed.volumes.get(volume), Some(attachment));
            needed.extend(names.map(|name| (name.clone(), volume.to_owned())));
        }
        needed.extend([false, true].map(|tls| (csi_secret_name(node, tls), String::new())));
    }
    needed
}

/// Runs until the future is dropped.
pub(crate) async fn follow_needed(store: Arc<Datastore>, source: KeySource) {
    let mut followed = BTreeMap::new();
    loop {
        let needed = store.read(|observed| needed(observed, &source));
        followed.retain(|(name, volume), _| needed.get(name) == Some(volume));
        {
            let mut state = store.lock();
            state.keys.retain(|name, _| needed.contains_key(name));
            state.observed.kubernetes.secrets.retain(|name, _| needed.contains_key(name));
        }
        for key in needed {
            followed.entry(key).or_insert_with_key(|key| {
                AbortOnDropHandle::new(tokio::spawn(follow(store.clone(), source.clone(), key.clone())))
            });
        }
        store.attachments_changed.notified().await;
    }
}

async fn follow(store: Arc<Datastore>, source: KeySource, (name, volume): (String, String)) {
    let mut known = None;
    let mut failures = 0;
    loop {
        let result = tokio::select! {
            result = source.get(&name, &volume, known.as_deref()) => result,
            () = store.watches_stale.notified() => continue,
        };
        match result {
            Ok(secret) => {
                failures = 0;
                if known.replace(secret.version.clone()).as_ref() != Some(&secret.version) {
                    store.secret_seen(secret);
                }
            }
            Err(error) => {
                if failures == 0 {
                    tracing::warn!(secret = name, volume, %error, "cannot get host keys; retrying");
                }
                failures = BACKOFF_STEPS.min(failures + 1);
                tokio::time::sleep(delay(failures)).await;
            }
        }
    }
}
