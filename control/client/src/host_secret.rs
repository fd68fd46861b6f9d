//! Finds and generates the Secrets with which hosts authenticate.

use addax_api::access::{ENTRY_DHCHAP, ENTRY_DHCHAP_CTRLR, ENTRY_PSK};
use addax_api::{ObjectMeta, Volume};
use addax_standalone::access::grants::new_keys;
use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::Secret;
use kube::api::PostParams;
use kube::{Client, Resource, ResourceExt};

use crate::{api, api_error};

/// Secret entries that hold host keys.
pub const ENTRIES: [&str; 3] = [ENTRY_DHCHAP, ENTRY_DHCHAP_CTRLR, ENTRY_PSK];

/// Returns the named Secret, and fails if it holds no host keys.
pub async fn find(client: &Client, name: &str) -> Result<Secret> {
    let found = api::<Secret>(client).get_opt(name).await.map_err(api_error)?;
    let found = found
        .with_context(|| format!("Secret {name:?} does not exist; create it with `addax host-secret create {name}`"))?;
    ensure!(!entries(&found).is_empty(), "Secret {name} has none of the entries {}", ENTRIES.join(", "));
    Ok(found)
}

/// Returns the entries of the Secret that hold host keys.
pub fn entries(secret: &Secret) -> Vec<&'static str> {
    ENTRIES.into_iter().filter(|entry| secret.data.as_ref().is_some_and(|data| data.contains_key(*entry))).collect()
}

/// Creates a Secret with keys for bidirectional DH-HMAC-CHAP, and for TLS if `tls` is set. It is deleted with `volume`. An
/// existing one is kept as it is.
pub async fn generate(client: &Client, name: &str, volume: &Volume, tls: bool) -> Result<()> {
    // The second owner keeps the garbage collector from deleting the Secret while the volume's deletion is pending.
    let attachment = api::<addax_api::VolumeAttachment>(client).get_opt(&volume.name_any()).await.map_err(api_error)?;
    let owners = volume.owner_ref(&()).into_iter().chain(attachment.and_then(|found| found.owner_ref(&())));
    let owner_references = Some(owners.collect());
    let secret = Secret {
        metadata: ObjectMeta { name: Some(name.to_owned()), owner_references, ..ObjectMeta::default() },
        data: Some(new_keys([ENTRY_DHCHAP, ENTRY_DHCHAP_CTRLR].into_iter().chain(tls.then_some(ENTRY_PSK)))?),
        ..Secret::default()
    };
    create_if_absent(client, &secret).await
}

/// Creates a Secret. An existing one is kept as it is.
pub async fn create_if_absent(client: &Client, secret: &Secret) -> Result<()> {
    let name = secret.name_any();
    match api::<Secret>(client).create(&PostParams::default(), secret).await {
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        result => result.map(drop).map_err(api_error).with_context(|| format!("cannot create Secret {name}")),
    }
}
