//! Operations on the API objects of a cluster, which the command line, the mount follower, the volume plugin and the web UI's
//! server share.
//!
//! *Failures.* An error is a message for the user, which callers only print or log. Warnings and prompts go to standard error.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod backups;
pub mod capacity;
pub mod claim_restore;
pub mod format;
pub mod host_secret;
pub mod hosts;
pub mod limit;
pub mod members;
pub mod prompt;
pub mod text;
pub mod tickets;
pub mod volume;

use std::fmt::Debug;
use std::time::Duration;

use addax_api::Setting;
use addax_api::setting::Settings;
pub use addax_standalone::{api, api_error};
use anyhow::{Context as _, Result, bail};
use k8s_openapi::NamespaceResourceScope;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::{Api, Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

/// A kind of API object in the Addax namespace.
pub trait Object:
    Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned
{
}

impl<K: Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned> Object for K {}

/// Returns an object, or an error that names it if it does not exist.
pub async fn existing<K: Object>(client: &Client, name: &str) -> Result<K> {
    let found = api::<K>(client).get_opt(name).await.map_err(api_error)?;
    found.with_context(|| format!("{} {name:?} does not exist", K::kind(&()).to_lowercase()))
}

/// Returns all objects of a kind.
pub async fn list<K: Object>(client: &Client) -> Result<Vec<K>> {
    Ok(api::<K>(client).list(&ListParams::default()).await.map_err(api_error)?.items)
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
pub fn with_reason(error: anyhow::Error, why: Option<&str>) -> anyhow::Error {
    match why.filter(|why| !why.is_empty()) {
        Some(why) => anyhow::anyhow!("{error:#}: {why}"),
        None => error,
    }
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

/// Limits the time of requests to the API server.
pub async fn within<T>(limit: Duration, requests: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(limit, requests).await.with_context(|| format!("the API server did not respond within {limit:?}"))?
}

/// Returns the effective settings.
pub async fn settings_in_force(client: &Client) -> Result<Settings> {
    let settings = list::<Setting>(client).await?;
    let values: Vec<(String, String)> = settings.into_iter().map(|s| (s.name_any(), s.spec.value)).collect();
    Ok(Settings::from_values(values.iter().map(|(name, value)| (name.as_str(), value.as_str()))))
}
