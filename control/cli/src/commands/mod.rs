//! Client subcommands, such as `addax volume`, `addax disk`, `addax node` and `addax snapshot`, and their shared
//! helpers.

mod adopt;
mod agent;
pub mod backing_image;
#[cfg(feature = "full")]
pub mod backup;
mod capacity;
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
mod format;
pub mod handover;
mod host_identity;
pub mod host_secret;
mod hosts;
pub mod hugepages;
pub mod instructions;
mod libvirt;
pub mod limit;
mod loading;
mod lost_nodes;
pub mod members;
mod min_in_sync;
pub mod mount;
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
pub mod status;
mod targets;
pub mod tickets;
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

use std::fmt::Debug;
use std::io::Write;
use std::time::Duration;

pub use addax_standalone::{api, api_error, progress};
use anyhow::{Context as _, Result, bail, ensure};
use k8s_openapi::NamespaceResourceScope;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams};
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

/// A kind of API object in the Addax namespace.
pub trait Object:
    Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned
{
}

impl<K: Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned> Object for K {}

/// Returns an object, or an error that names it if it does not exist.
async fn existing<K: Object>(client: &Client, name: &str) -> Result<K> {
    let found = api::<K>(client).get_opt(name).await.map_err(api_error)?;
    found.with_context(|| format!("{} {name:?} does not exist", K::kind(&()).to_lowercase()))
}

/// Returns all objects of a kind.
pub async fn list<K: Object>(client: &Client) -> Result<Vec<K>> {
    Ok(api::<K>(client).list(&ListParams::default()).await.map_err(api_error)?.items)
}

/// Returns a new ID for a request in an object's spec.
fn request_id() -> String {
    format!("cli-{}", uuid::Uuid::new_v4().simple())
}

/// Polls an object until `done` returns a value. `what` names the awaited state in the timeout error.
pub async fn wait_until<'a, K: Object, T>(
    api: &Api<K>,
    name: &str,
    limit: impl Into<limit::Limit<'a>>,
    what: &str,
    mut done: impl FnMut(Option<&K>) -> Option<T>,
) -> Result<T> {
    let limit = limit.into();
    let mut deadline = limit::Deadline::start(limit);
    let client = api.clone().into_client();
    loop {
        let object = api.get_opt(name).await.map_err(api_error)?;
        if let Some(value) = done(object.as_ref()) {
            return Ok(value);
        }
        if deadline.has_passed(&client).await {
            let since = if limit.work.is_some() { " of the last progress" } else { "" };
            bail!("{name}: not {what} within {} s{since}", limit.time.as_secs());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Adds the reason for a wait, if one is known, to the error of its timeout.
fn with_reason(error: anyhow::Error, why: Option<&str>) -> anyhow::Error {
    match why.filter(|why| !why.is_empty()) {
        Some(why) => anyhow::anyhow!("{error:#}: {why}"),
        None => error,
    }
}

/// Prompts on standard error, because a script may be reading standard output, and returns the line that the user
/// types.
pub(crate) fn prompt(question: &str) -> Result<String> {
    eprint!("{question}");
    std::io::stderr().flush()?;
    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;
    Ok(line.trim().to_owned())
}

/// Returns the untyped API of a kind in the Addax namespace.
pub fn untyped(client: &Client, (group, version): (&str, &str), kind: &str, plural: &str) -> Api<DynamicObject> {
    let resource = ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(group, version, kind), plural);
    Api::namespaced_with(client.clone(), addax_api::NAMESPACE, &resource)
}

/// Returns the plural name and untyped API of each Addax kind.
pub fn all_kinds(client: &Client) -> impl Iterator<Item = (&'static str, Api<DynamicObject>)> {
    addax_api::KINDS
        .iter()
        .map(|info| (info.plural, untyped(client, (addax_api::GROUP, addax_api::VERSION), info.kind, info.plural)))
}

/// Maps a 404 response to `None`, whether the object or its kind is missing.
pub fn ignore_not_found<T>(answer: kube::Result<T>) -> Result<Option<T>> {
    match answer {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        answer => answer.map(Some).map_err(api_error),
    }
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
