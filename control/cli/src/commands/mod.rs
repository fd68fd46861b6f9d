//! Client subcommands, such as `addax volume`, `addax disk`, `addax node` and `addax snapshot`, and their shared
//! helpers.

mod adopt;
mod agent;
pub mod backing_image;
#[cfg(feature = "full")]
pub mod backup;
pub mod check;
mod clone;
pub mod cluster_deletion;
pub mod connect;
pub mod control_plane;
mod deletion;
pub mod disk;
pub mod engine_image;
pub mod events;
mod expand;
mod export;
mod flatten;
pub mod handover;
pub mod host_secret;
pub mod hugepages;
pub mod instructions;
mod libvirt;
mod loading;
mod lost_nodes;
pub mod members;
mod min_in_sync;
pub mod mount;
mod move_replica;
mod names;
pub mod node;
pub mod orphan;
mod recovery;
pub mod recurring_job;
mod removal;
mod restore;
#[cfg(feature = "full")]
pub mod rolling_upgrade;
pub mod setting;
mod share;
pub mod snapshot;
mod space;
pub mod status;
mod targets;
pub mod top;
pub mod trash;
mod trim;
pub mod uninstall;
#[cfg(feature = "full")]
pub mod upgrade;
mod verify;
pub mod volume;
mod volume_options;
mod wait;

use anyhow::{Result, ensure};
use kube::Client;
use kube::api::{Patch, PatchParams};
use serde_json::{Map, Value, json};

pub use addax_client::prompt::prompt;
pub use addax_client::{
    Object, all_kinds, api, api_error, capacity, existing, format, hosts, ignore_not_found, limit, list, tickets,
    untyped, wait_until, with_reason,
};
pub use addax_standalone::progress;

/// Returns a new ID for a request in an object's spec.
fn request_id() -> String {
    format!("cli-{}", uuid::Uuid::new_v4().simple())
}

/// Returns the reason and message of a condition, or empty strings if it is absent.
fn reason_and_message(conditions: &[addax_api::Condition], type_: &str) -> (String, String) {
    addax_api::condition::get(conditions, type_)
        .map(|found| (found.reason.clone(), found.message.clone()))
        .unwrap_or_default()
}

/// Serializes a struct and drops its null fields.
fn given(flags: &impl serde::Serialize) -> Result<Map<String, Value>> {
    let mut fields: Map<String, Value> = serde_json::from_value(serde_json::to_value(flags)?)?;
    fields.retain(|_, value| !value.is_null());
    Ok(fields)
}

/// Parses comma-separated tags into a JSON array.
fn tags(text: &str) -> Result<Value, std::convert::Infallible> {
    Ok(text.split(',').map(str::trim).filter(|tag| !tag.is_empty()).collect())
}

/// Applies the `fields` that the user has given to an object's spec, and fails if there are none.
async fn patch_spec<K: Object>(client: &Client, name: &str, fields: Map<String, Value>) -> Result<K> {
    ensure!(!fields.is_empty(), "{name}: nothing to change; see --help for the available options");
    merge_spec(client, name, fields.into()).await
}

/// Applies a merge patch to an object's spec. A null removes its field.
async fn merge_spec<K: Object>(client: &Client, name: &str, spec: Value) -> Result<K> {
    let patch = Patch::Merge(json!({ "spec": spec }));
    api::<K>(client).patch(name, &PatchParams::default(), &patch).await.map_err(api_error)
}

/// Warns that a command changes an object that the chart's values declare.
fn warn_if_declared(object: &impl kube::ResourceExt) {
    if object.annotations().contains_key("meta.helm.sh/release-name") {
        eprintln!(
            "warning: the chart's values declare {}; make the same change there, or else `helm upgrade` needs --force-conflicts \
             and reverts it",
            object.name_any()
        );
    }
}
