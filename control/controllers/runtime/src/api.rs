//! Untyped access to the API server, and the deadline and the errors of requests.

use std::borrow::Cow;
use std::time::Duration;

use kube::api::{ApiResource, DynamicObject, ObjectMeta, PostParams};
use kube::core::DynamicResourceScope;
use kube::{Api, Client, Resource};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// Deadline of one request to the API server.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The cache was stale, and has been refreshed.
    #[error("{kind} {name} was modified concurrently")]
    Conflict {
        /// The kind.
        kind: String,
        /// The object.
        name: String,
    },
    /// The API server rejected the request or was unreachable.
    #[error("{request}: {source}")]
    Api {
        /// The operation and its object.
        request: String,
        /// The underlying error.
        source: Box<kube::Error>,
    },
    /// The API server did not respond in time to the described request.
    #[error("{0}: no response within {seconds} s", seconds = REQUEST_TIMEOUT.as_secs())]
    Deadline(String),
    /// The namespace or a CRD is being deleted, which must not erase data.
    #[error("no data is erased while the namespace or the CRDs of Addax are being deleted: {0}")]
    Uninstalling(Box<Self>),
    /// A plan wrote a kind for which its controller has no cache.
    #[error("cannot write a {0}, because the controller does not watch that kind; please report this bug")]
    Unwatched(String),
}

impl Error {
    /// Whether the reconcile should be retried immediately.
    pub fn is_conflict(&self) -> bool {
        matches!(self, Self::Conflict { .. })
    }

    /// The HTTP status code of a rejected request.
    pub fn code(&self) -> Option<u16> {
        let Self::Api { source, .. } = self else { return None };
        if let kube::Error::Api(status) = source.as_ref() { Some(status.code) } else { None }
    }

    /// Whether a write may have been applied despite the error. Only a client error rules that out.
    pub(crate) fn has_unknown_outcome(&self) -> bool {
        matches!(self, Self::Api { .. } | Self::Deadline(_)) && self.code().is_none_or(|code| code >= 500)
    }
}

/// The description of a request, for errors and logs.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// The operation, such as "patch the status of".
    pub operation: &'static str,
    /// The kind.
    pub kind: &'a str,
    /// The object.
    pub name: &'a str,
}

impl std::fmt::Display for Request<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {} {}", self.operation, self.kind, self.name)
    }
}

impl Request<'_> {
    /// Waits for the response for at most [`REQUEST_TIMEOUT`].
    pub async fn send<T>(self, response: impl Future<Output = kube::Result<T>>) -> Result<T, Error> {
        match tokio::time::timeout(REQUEST_TIMEOUT, response).await {
            Ok(response) => response.map_err(|source| self.failed(source)),
            Err(_) => Err(Error::Deadline(self.to_string())),
        }
    }

    pub(crate) fn failed(self, source: kube::Error) -> Error {
        Error::Api { request: self.to_string(), source: Box::new(source) }
    }
}

/// The API of a kind whose objects are not decoded. Few of their fields matter, and a newer API server may add any.
#[derive(Clone)]
pub struct Untyped {
    /// Name of the kind.
    pub kind: String,
    /// The API.
    pub api: Api<DynamicObject>,
    pub(crate) raw: Api<RawObject>,
}

impl Untyped {
    /// The API of kind `K` in one namespace, or in all.
    pub fn of<K: Resource<DynamicType = ()>>(client: &Client, namespace: Option<&str>) -> Self {
        Self::new(client, namespace, &ApiResource::erase::<K>(&()))
    }

    /// The API of a resource in one namespace, or in all.
    pub fn new(client: &Client, namespace: Option<&str>, resource: &ApiResource) -> Self {
        let kind = resource.kind.clone();
        match namespace {
            Some(namespace) => Self {
                kind,
                api: Api::namespaced_with(client.clone(), namespace, resource),
                raw: Api::namespaced_with(client.clone(), namespace, resource),
            },
            None => Self {
                kind,
                api: Api::all_with(client.clone(), resource),
                raw: Api::all_with(client.clone(), resource),
            },
        }
    }
}

/// Checks that neither the namespace nor the resource's CRD is being deleted. Kubernetes then deletes objects that no user
/// has chosen, so their data must not be erased (confirmed deletion, rule 32).
///
/// The API server rejects every creation in that state, before it validates the object. A dry run with an invalid object
/// therefore needs no further permission and involves no cache.
///
/// # Errors
/// [`Error::Uninstalling`], or the error of a request that does not show the state.
pub async fn require_installed(client: &Client, namespace: &str, resource: &ApiResource) -> Result<(), Error> {
    let name = "installation-check";
    let params = PostParams { dry_run: true, field_manager: None };
    let api = Untyped::new(client, Some(namespace), resource).api;
    let request = Request { operation: "create (dry run)", kind: &resource.kind, name };
    let Err(error) = request.send(api.create(&params, &DynamicObject::new(name, resource))).await else {
        return Ok(());
    };
    match error.code() {
        Some(400 | 409 | 422) => Ok(()),
        Some(403..=405) => Err(Error::Uninstalling(Box::new(error))),
        _ => Err(error),
    }
}

/// The field selector of one object.
pub fn named(name: &str) -> String {
    format!("metadata.name={name}")
}

/// An object of any kind, without its managed fields.
///
/// It is held as text, because a page of a list would take several times as much memory as [`DynamicObject`]s.
#[derive(Clone, Debug)]
pub struct RawObject {
    metadata: ObjectMeta,
    json: String,
}

impl RawObject {
    /// The name.
    pub fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    /// Decodes the object. This fails if, for example, a newer release has written it.
    pub fn decode<K: DeserializeOwned>(&self) -> serde_json::Result<K> {
        serde_json::from_str(&self.json)
    }
}

impl<'de> Deserialize<'de> for RawObject {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut object = Value::deserialize(deserializer)?;
        if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
            metadata.remove("managedFields");
        }
        let metadata = ObjectMeta::deserialize(&object["metadata"]).map_err(D::Error::custom)?;
        Ok(Self { metadata, json: serde_json::to_string(&object).map_err(D::Error::custom)? })
    }
}

impl Resource for RawObject {
    type DynamicType = ApiResource;
    type Scope = DynamicResourceScope;

    fn kind(resource: &ApiResource) -> Cow<'_, str> {
        DynamicObject::kind(resource)
    }

    fn group(resource: &ApiResource) -> Cow<'_, str> {
        DynamicObject::group(resource)
    }

    fn version(resource: &ApiResource) -> Cow<'_, str> {
        DynamicObject::version(resource)
    }

    fn plural(resource: &ApiResource) -> Cow<'_, str> {
        DynamicObject::plural(resource)
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}
