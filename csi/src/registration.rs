//! How a node's plugin makes itself known: by the Secret `addax-csi-<node>`.
//!
//! It holds the keys with which the node and its volumes prove themselves to each other, like that of any host, and in an annotation
//! what the node can do. It belongs to the Node, and goes with it.
//!
//! *Invariant.* Keys that are there are never replaced here.

use addax_agent::keys::Key;
use addax_api::access::{ENTRY_DHCHAP, ENTRY_DHCHAP_CTRLR, Frontend};
use addax_api::{Node, ObjectMeta, Resource, ResourceExt};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tonic::Status;

use crate::Result;
use crate::objects::Objects;

const ABILITIES: &str = "addax.io/csi-abilities";

/// What a node can do with volumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Abilities {
    /// How it reaches them; [`Frontend::None`] when it cannot.
    pub frontend: Frontend,
    /// Whether its device outlasts the move of an engine.
    pub multipath: bool,
    /// Whether it proves itself by keys.
    pub keys: bool,
    /// How many it takes at once; 0 for any number.
    pub max_volumes: u32,
}

pub fn secret_name(node: &str) -> String {
    format!("addax-csi-{node}")
}

/// Makes the Secret, or brings it up to date.
pub async fn register(objects: &Objects, node: &str, abilities: Abilities) -> Result<()> {
    let (name, told) = (secret_name(node), json!(abilities).to_string());
    let owner = objects.find::<Node>(node).await?.and_then(|found| found.owner_ref(&()));
    let metadata = ObjectMeta {
        name: Some(name.clone()),
        annotations: Some([(ABILITIES.to_owned(), told.clone())].into()),
        owner_references: owner.clone().map(|owner| vec![owner]),
        ..ObjectMeta::default()
    };
    let Some(found) = objects.find::<Secret>(&name).await? else {
        let new = |entry: &str| {
            let key = Key::new_dhchap().map_err(|error| Status::internal(error.to_string()))?;
            Ok::<_, Status>((entry.to_owned(), ByteString(key.text().into())))
        };
        let data = Some([new(ENTRY_DHCHAP)?, new(ENTRY_DHCHAP_CTRLR)?].into());
        return objects.create(&Secret { metadata, data, ..Secret::default() }).await.map(drop);
    };
    let is_owned = owner.is_none_or(|owner| found.owner_references().contains(&owner));
    if !is_owned || found.annotations().get(ABILITIES) != Some(&told) {
        objects.patch::<Secret>(&name, json!({ "metadata": metadata })).await?;
    }
    Ok(())
}

/// What a node has said of itself; `NOT_FOUND` when it has not.
pub async fn abilities(objects: &Objects, node: &str) -> Result<Abilities> {
    let secret = objects.find::<Secret>(&secret_name(node)).await?;
    let told = secret.and_then(|secret| serde_json::from_str(secret.annotations().get(ABILITIES)?).ok());
    told.ok_or_else(|| {
        Status::not_found(format!("no plugin of node {node:?} is known: `addax csi node` must run there"))
    })
}
