//! Host keys in Secrets, read directly or through the cluster controller.
//!
//! *Invariant.* Only the three entries that hold host keys are ever read from a Secret, so a node that names another
//! Secret, such as that of the CA, learns only its version.

use std::time::Duration;

use addax_api::access::{ENTRY_DHCHAP, ENTRY_DHCHAP_CTRLR, ENTRY_PSK};
use addax_api::kubernetes::csi_secret_name;
use addax_api::{Engine, NAMESPACE, Node, ObjectMeta, Resource, ResourceExt, Volume, VolumeAttachment};
use addax_proto::credentials_v1::GetHostSecretRequest;
use addax_proto::engine_v1::{HostSecret, Keys};
use futures::TryStreamExt;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Patch, PatchParams, PostParams};
use kube::runtime::watcher::watch_object;
use kube::{Api, Client};
use nvme_auth::Key;
use serde_json::json;
use tokio::time::timeout;

use crate::Error;
use crate::client::ControllerClient;

/// Time after which a long poll returns an unchanged Secret.
const POLL_PERIOD: Duration = Duration::from_secs(300);
/// Deadline of a request that does not wait for a change.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The source from which a component gets host keys.
#[derive(Clone)]
pub enum KeySource {
    /// The Secrets themselves: for a local cluster, and for the cluster controller.
    Secrets(Client),
    /// The cluster controller.
    Controller(ControllerClient),
}

impl KeySource {
    /// The keys in Secret `name`, which `volume` uses. If the Secret still has the `known` version, the call waits for a change,
    /// for up to five minutes. The version of a Secret that does not exist is empty.
    ///
    /// # Errors
    /// When the source is unreachable or denies the request.
    pub async fn get(&self, name: &str, volume: &str, known: Option<&str>) -> Result<HostSecret, Error> {
        let request = async {
            match self {
                Self::Secrets(client) => poll(client, name, known).await,
                Self::Controller(controller) => {
                    let name = name.to_owned();
                    let volume = volume.to_owned();
                    let known_version = known.map(str::to_owned);
                    controller.host_secret(GetHostSecretRequest { name, volume, known_version }).await
                }
            }
        };
        timeout(REQUEST_TIMEOUT + known.map_or(Duration::ZERO, |_| POLL_PERIOD), request).await?
    }

    /// Like [`Self::get`], for the keys with which the CSI node plugin of `node` connects with or without `tls`. They are
    /// created if they do not exist.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub async fn get_for_csi_node(&self, node: &str, tls: bool, known: Option<&str>) -> Result<HostSecret, Error> {
        if let Self::Secrets(client) = self {
            timeout(REQUEST_TIMEOUT, ensure_csi_secret(client, node, tls)).await??;
        }
        self.get(&csi_secret_name(node, tls), "", known).await
    }
}

async fn poll(client: &Client, name: &str, known: Option<&str>) -> Result<HostSecret, Error> {
    let mut changes = std::pin::pin!(watch_object(Api::<Secret>::namespaced(client.clone(), NAMESPACE), name));
    let mut next = async || Ok::<_, Error>(host_secret(name, changes.try_next().await?.ok_or("the watch ended")?));
    let mut secret = next().await?;
    let deadline = tokio::time::Instant::now() + POLL_PERIOD;
    while Some(secret.version.as_str()) == known
        && let Ok(changed) = tokio::time::timeout_at(deadline, next()).await
    {
        secret = changed?;
    }
    Ok(secret)
}

fn host_secret(name: &str, secret: Option<Secret>) -> HostSecret {
    let Secret { metadata, data, .. } = secret.unwrap_or_default();
    let entry = |entry: &str| {
        let bytes = data.as_ref().and_then(|data| data.get(entry));
        bytes.map(|bytes| String::from_utf8_lossy(&bytes.0).into_owned()).unwrap_or_default()
    };
    let keys = Keys { dhchap: entry(ENTRY_DHCHAP), dhchap_ctrlr: entry(ENTRY_DHCHAP_CTRLR), psk: entry(ENTRY_PSK) };
    // The UID is included because an API server that was restored from a backup repeats resource versions.
    let version = metadata.uid.zip(metadata.resource_version).map(|(uid, version)| format!("{uid}/{version}"));
    HostSecret { host: String::new(), name: name.to_owned(), version: version.unwrap_or_default(), keys: Some(keys) }
}

/// Creates the Secret, or makes the Node its owner so that they are deleted together. Existing keys are never replaced.
async fn ensure_csi_secret(client: &Client, node: &str, tls: bool) -> Result<(), Error> {
    let secrets = Api::<Secret>::namespaced(client.clone(), NAMESPACE);
    let name = csi_secret_name(node, tls);
    let owner = Api::<Node>::namespaced(client.clone(), NAMESPACE).get_opt(node).await?;
    let owners = owner.and_then(|node| node.owner_ref(&())).map(|owner| vec![owner]);
    match secrets.get_opt(&name).await? {
        Some(found) if owners.as_ref().is_none_or(|owners| found.owner_references() == owners) => {}
        Some(_) => {
            let patch = Patch::Merge(json!({"metadata": {"ownerReferences": owners}}));
            secrets.patch(&name, &PatchParams::default(), &patch).await?;
        }
        None => {
            let mut keys = vec![(ENTRY_DHCHAP, Key::new_dhchap()?), (ENTRY_DHCHAP_CTRLR, Key::new_dhchap()?)];
            if tls {
                keys.push((ENTRY_PSK, Key::new_psk()?));
            }
            let data =
                Some(keys.into_iter().map(|(entry, key)| (entry.to_owned(), ByteString(key.text().into()))).collect());
            let metadata = ObjectMeta { name: Some(name), owner_references: owners, ..ObjectMeta::default() };
            match secrets.create(&PostParams::default(), &Secret { metadata, data, ..Secret::default() }).await {
                // A concurrent request has created it.
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                result => drop(result?),
            }
        }
    }
    Ok(())
}

/// The Secrets that `node` needs for one volume, given that volume's objects.
///
/// A node with an attachment ticket needs them before it has the engine, so that a failover works while the cluster controller is down.
/// A node with a standby path needs them to authenticate the hosts.
pub fn needed_on_node<'a>(
    node: &'a str,
    engine: Option<&'a Engine>,
    volume: Option<&'a Volume>,
    attachment: Option<&'a VolumeAttachment>,
) -> impl Iterator<Item = &'a String> {
    let has_path = volume.is_some_and(|volume| volume.path_on(node).is_some());
    let of_engine = engine
        .filter(|engine| has_path || engine.spec.node_id == node)
        .map(|engine| engine.spec.access_policy.host_secrets.values());
    let tickets = attachment.into_iter().flat_map(|attachment| attachment.spec.tickets.values());
    let of_tickets = tickets
        .filter(move |ticket| ticket.node_id == node || (has_path && ticket.parameters.failover))
        .flat_map(move |ticket| {
            let of_volume = volume.into_iter().flat_map(|volume| volume.spec.host_secrets.values());
            of_volume.chain(ticket.parameters.secrets().map(|(_, secret)| secret))
        });
    of_engine.into_iter().flatten().chain(of_tickets)
}
