//! Verbs on objects: `addax volume …`, `addax disk …`, `addax node …`, `addax snapshot …`,
//! `addax recurring-job …`, `addax setting …`, `addax host-secret …`, `addax hugepages …`.

mod adopt;
mod capacity;
mod clone;
pub mod connect;
pub mod disk;
pub mod engine_image;
pub mod events;
mod expand;
pub mod host_secret;
pub mod hugepages;
pub mod node;
pub mod orphan;
mod recovery;
pub mod recurring_job;
mod removal;
pub mod setting;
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

use anyhow::{Result, bail, ensure};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, Patch, PatchParams};
use kube::{Api, Client};
use serde_json::{Map, Value, json};

/// An error of the API in one sentence, without the client's wrapping.
pub fn api_error(error: kube::Error) -> anyhow::Error {
    match error {
        kube::Error::Api(status) => anyhow::anyhow!("{}", status.message),
        other => other.into(),
    }
}

/// Looks at an object every moment until `done` gives something; the deadline names what was waited for.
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
fn because(error: anyhow::Error, why: Option<&str>) -> anyhow::Error {
    match why.filter(|why| !why.is_empty()) {
        Some(why) => anyhow::anyhow!("{error:#}: {why}"),
        None => error,
    }
}

/// Asks on standard error, because a program may be reading standard output, and returns the line that the user types.
fn prompt(question: &str) -> Result<String> {
    eprint!("{question}");
    std::io::stderr().flush()?;
    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;
    Ok(line.trim().to_owned())
}

/// A line on the terminal that shows what is waited for; nothing where there is no terminal.
pub fn progress(quiet: bool, text: String) -> indicatif::ProgressBar {
    let bar = if quiet { indicatif::ProgressBar::hidden() } else { indicatif::ProgressBar::new_spinner() };
    if let Ok(style) = indicatif::ProgressStyle::with_template("{spinner} {elapsed} {msg}") {
        bar.set_style(style);
    }
    bar.set_message(text);
    bar.enable_steady_tick(Duration::from_millis(100));
    bar
}

/// The typed API of Addax's namespace.
pub fn api<K>(client: &Client) -> Api<K>
where
    K: kube::Resource<Scope = k8s_openapi::NamespaceResourceScope, DynamicType = ()>,
{
    Api::namespaced(client.clone(), addax_api::NAMESPACE)
}

/// The objects of a kind in Addax's namespace, untyped.
pub fn untyped(client: &Client, (group, version): (&str, &str), kind: &str, plural: &str) -> Api<DynamicObject> {
    let resource = ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(group, version, kind), plural);
    Api::namespaced_with(client.clone(), addax_api::NAMESPACE, &resource)
}

/// Each of Addax's kinds by its plural, untyped.
pub fn all_kinds(client: &Client) -> impl Iterator<Item = (&'static str, Api<DynamicObject>)> {
    addax_api::KINDS
        .iter()
        .map(|info| (info.plural, untyped(client, (addax_api::GROUP, addax_api::VERSION), info.kind, info.plural)))
}

/// `None` for what is not there, be it the object or its whole kind.
pub fn if_there<T>(answer: kube::Result<T>) -> Result<Option<T>> {
    match answer {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        answer => answer.map(Some).map_err(api_error),
    }
}

/// Reason and message of a condition; empty when it is not there.
fn explained(conditions: &[addax_api::Condition], type_: &str) -> (String, String) {
    addax_api::condition::get(conditions, type_)
        .map(|found| (found.reason.clone(), found.message.clone()))
        .unwrap_or_default()
}

/// The fields of a struct that have a value.
fn given(flags: &impl serde::Serialize) -> Result<Map<String, Value>> {
    let mut fields: Map<String, Value> = serde_json::from_value(serde_json::to_value(flags)?)?;
    fields.retain(|_, value| !value.is_null());
    Ok(fields)
}

/// Tags with commas between, as a list.
fn tags(text: &str) -> Result<Value, std::convert::Infallible> {
    Ok(text.split(',').map(str::trim).filter(|tag| !tag.is_empty()).collect())
}

/// Changes these fields of an object's spec.
async fn patch_spec<K>(client: &Client, name: &str, fields: Map<String, Value>) -> Result<K>
where
    K: kube::Resource<Scope = k8s_openapi::NamespaceResourceScope, DynamicType = ()>,
    K: Clone + std::fmt::Debug + serde::de::DeserializeOwned,
{
    ensure!(!fields.is_empty(), "{name}: nothing to change was given; --help lists what can be");
    let patch = Patch::Merge(json!({ "spec": fields }));
    api::<K>(client).patch(name, &PatchParams::default(), &patch).await.map_err(api_error)
}
