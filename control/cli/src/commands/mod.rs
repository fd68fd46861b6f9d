//! Client subcommands, such as `addax volume`, `addax disk`, `addax node` and `addax snapshot`, and their shared
//! helpers.

mod adopt;
mod agent;
pub mod backing_image;
pub mod backup;
mod capacity;
mod clone;
pub mod connect;
mod deletion;
pub mod disk;
pub mod engine_image;
pub mod events;
mod expand;
mod export;
mod flatten;
pub mod host_secret;
mod hosts;
pub mod hugepages;
pub mod instructions;
pub mod inventory;
pub mod node;
pub mod orphan;
mod recovery;
pub mod recurring_job;
mod removal;
pub mod setting;
mod share;
pub mod snapshot;
pub mod tickets;
pub mod top;
mod trim;
pub mod uninstall;
pub mod upgrade;
mod verify;
pub mod volume;
mod volume_options;

use std::io::Write;
use std::time::Duration;

pub use addax_standalone::{api, api_error};
use anyhow::{Result, bail, ensure};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, Patch, PatchParams};
use kube::{Api, Client};
use serde_json::{Map, Value, json};

/// Polls an object until `done` returns a value. `what` names the awaited state in the timeout error.
pub async fn wait_until<K, T>(
    api: &Api<K>,
    name: &str,
    limit: Duration,
    what: &str,
    mut done: impl FnMut(Option<&K>) -> Option<T>,
) -> Result<T>
where
    K: kube::Resource<DynamicType = ()> + Clone + std::fmt::Debug + serde::de::DeserializeOwned,
{
    let until = tokio::time::Instant::now() + limit;
    loop {
        let object = api.get_opt(name).await.map_err(api_error)?;
        if let Some(value) = done(object.as_ref()) {
            return Ok(value);
        }
        if tokio::time::Instant::now() > until {
            bail!("{name}: not {what} within {} s", limit.as_secs());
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

/// Returns a spinner that shows the current operation. It is hidden if there is no terminal.
pub fn progress(quiet: bool, text: String) -> indicatif::ProgressBar {
    let bar = if quiet { indicatif::ProgressBar::hidden() } else { indicatif::ProgressBar::new_spinner() };
    if let Ok(style) = indicatif::ProgressStyle::with_template("{spinner} {elapsed} {msg}") {
        bar.set_style(style);
    }
    bar.set_message(text);
    bar.enable_steady_tick(Duration::from_millis(100));
    bar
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

/// Applies `fields` to an object's spec as a merge patch.
async fn patch_spec<K>(client: &Client, name: &str, fields: Map<String, Value>) -> Result<K>
where
    K: kube::Resource<Scope = k8s_openapi::NamespaceResourceScope, DynamicType = ()>,
    K: Clone + std::fmt::Debug + serde::de::DeserializeOwned,
{
    ensure!(!fields.is_empty(), "{name}: nothing to change; see --help for the available options");
    let patch = Patch::Merge(json!({ "spec": fields }));
    api::<K>(client).patch(name, &PatchParams::default(), &patch).await.map_err(api_error)
}
