//! Writes to the API server, and stores its responses in the caches.
//!
//! *Contract.* Every patch and deletion is conditional on the version that the plan saw, or that an earlier write of the
//! same reconcile returned. The response is in the cache before the write returns. A write is rejected as a whole if
//! an outdated CRD lacks one of its fields, because the rest can have another meaning: `deleting` without `trash` erases data.
//!
//! *Failures.* A conflict means that the cache is stale. The object is read again, so the retry does not depend on the
//! watch's latency. If the outcome of a write is unknown (a timeout or a server error), the object is read before the
//! next reconcile of the same key, so no plan runs on a cache that is older than its own writes.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use addax_api::event::Severity;
use addax_api::{GROUP, VERSION};
use k8s_openapi::api::core::v1::ObjectReference;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions, ValidationDirective};
use kube::{Client, Resource, ResourceExt};
use serde_json::{Value, json};

use crate::api::{Error, RawObject, Request, Untyped};
use crate::cache::Cache;
use crate::events::EventWriter;

/// The kind and the name of an object or of a queue's key.
type Id = (String, String);

fn id(kind: &str, name: &str) -> Id {
    (kind.to_owned(), name.to_owned())
}

/// An object as a plan observed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectRef {
    /// The kind.
    pub kind: String,
    /// The name.
    pub name: String,
    /// `metadata.uid`.
    pub uid: String,
    /// `metadata.resourceVersion`.
    pub version: String,
}

impl ObjectRef {
    /// Refers to the current state of an object.
    pub fn of<K: Resource<DynamicType = ()>>(object: &K) -> Self {
        Self {
            kind: K::kind(&()).into_owned(),
            name: object.name_any(),
            uid: object.uid().unwrap_or_default(),
            version: object.resource_version().unwrap_or_default(),
        }
    }
}

/// The writer of one controller.
pub struct Writer {
    client: Client,
    namespace: String,
    field_manager: Option<String>,
    kinds: Vec<(Arc<Cache>, Untyped)>,
    events: EventWriter,
    /// Objects whose writes have an unknown outcome, by the key whose reconcile wrote them.
    unknown: Mutex<HashMap<Id, BTreeSet<Id>>>,
}

impl Writer {
    /// Creates a writer for the kinds of `caches`. Admission exempts the manager's `field_manager` from its checks.
    pub fn new(
        caches: &[Arc<Cache>],
        client: &Client,
        namespace: &str,
        field_manager: Option<&str>,
        events: EventWriter,
    ) -> Self {
        let with_api = |cache: &Arc<Cache>| (cache.clone(), Untyped::new(client, Some(namespace), &cache.resource));
        Self {
            client: client.clone(),
            namespace: namespace.to_owned(),
            field_manager: field_manager.map(str::to_owned),
            kinds: caches.iter().map(with_api).collect(),
            events,
            unknown: Mutex::default(),
        }
    }

    /// Begins a reconcile of the key with this kind and name. Call it before planning, because it reads the objects that
    /// earlier reconciles of the key wrote with an unknown outcome.
    pub async fn begin(&self, kind: &str, name: &str) -> Result<Writes<'_>, Error> {
        let key = id(kind, name);
        let unknown = self.unknown().get(&key).cloned().unwrap_or_default();
        for (kind, name) in unknown {
            let (cache, api) = self.kind(&kind)?;
            cache.refresh(api, &name).await?;
        }
        // A key has at most one concurrent reconcile, so no entry was added meanwhile.
        self.unknown().remove(&key);
        Ok(Writes { writer: self, key, versions: HashMap::new(), has_changed: false })
    }

    fn kind(&self, kind: &str) -> Result<&(Arc<Cache>, Untyped), Error> {
        self.kinds.iter().find(|(_, api)| api.kind == kind).ok_or_else(|| Error::Unwatched(kind.to_owned()))
    }

    fn unknown(&self) -> MutexGuard<'_, HashMap<Id, BTreeSet<Id>>> {
        self.unknown.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The writes of one reconcile. The caller must end the reconcile at the first error.
pub struct Writes<'a> {
    writer: &'a Writer,
    key: Id,
    /// The versions that earlier writes returned.
    versions: HashMap<Id, String>,
    has_changed: bool,
}

impl Writes<'_> {
    /// Whether an object was created, or changed by a patch.
    pub fn has_changed(&self) -> bool {
        self.has_changed
    }

    /// Creates an object. It is a conflict if the object exists.
    pub async fn create(&mut self, kind: &str, name: &str, object: &Value) -> Result<(), Error> {
        let writer = self.writer;
        let (_, api) = writer.kind(kind)?;
        let request = Request { operation: "create", kind, name };
        let params = PostParams { field_manager: writer.field_manager.clone(), dry_run: false };
        let post = kube::core::Request::new(api.raw.resource_url()).create(&params, object.to_string().into_bytes());
        let mut post = post.map_err(|error| request.failed(kube::Error::BuildRequest(error)))?;
        // `PostParams` lacks this option. The URI always has a query, which may be empty.
        let strict = format!("{}&fieldValidation=Strict", post.uri());
        match strict.parse() {
            Ok(uri) => *post.uri_mut() = uri,
            Err(error) => return Err(request.failed(kube::Error::HttpError(From::from(error)))),
        }
        match request.send(writer.client.request::<RawObject>(post)).await {
            // The namespace or the CRD is missing, which a refresh cannot change.
            Err(error) if error.code() == Some(404) => return Err(error),
            response => self.finish(request, response).await?,
        }
        tracing::info!(object = %request, "done");
        self.has_changed = true;
        Ok(())
    }

    /// Applies a JSON merge patch to the object or to its status, if the object is unchanged.
    pub async fn patch(&mut self, object: &ObjectRef, status: bool, mut patch: Value) -> Result<(), Error> {
        let ObjectRef { kind, name, .. } = object;
        let writer = self.writer;
        let (_, api) = writer.kind(kind)?;
        let request = Request { operation: if status { "patch the status of" } else { "patch" }, kind, name };
        let version = self.version(object);
        patch["metadata"]["resourceVersion"] = json!(version);
        let params = PatchParams {
            field_manager: writer.field_manager.clone(),
            field_validation: Some(ValidationDirective::Strict),
            ..PatchParams::default()
        };
        let merge = Patch::Merge(&patch);
        let response = match status {
            true => request.send(api.raw.patch_status(name, &params, &merge)).await,
            false => request.send(api.raw.patch(name, &params, &merge)).await,
        };
        self.finish(request, response).await?;
        tracing::debug!(object = %request, %patch, "done");
        self.has_changed |= self.version(object) != version;
        Ok(())
    }

    /// Deletes the object, if it is unchanged. Returns false if it no longer existed.
    pub async fn delete(&mut self, object: &ObjectRef) -> Result<bool, Error> {
        let ObjectRef { kind, name, uid, .. } = object;
        let writer = self.writer;
        let (cache, api) = writer.kind(kind)?;
        let request = Request { operation: "delete", kind, name };
        let preconditions = Preconditions { uid: Some(uid.clone()), resource_version: Some(self.version(object)) };
        let params = DeleteParams::background().preconditions(preconditions);
        match request.send(api.raw.delete(name, &params)).await.map(|response| response.left()).transpose() {
            None => cache.apply_deletion_response(name, uid),
            Some(Err(error)) if error.code() == Some(404) => {
                cache.apply_deletion_response(name, uid);
                return Ok(false);
            }
            // The API server returns an object that remains until its finalizers are removed.
            Some(response) => self.finish(request, response).await?,
        }
        tracing::info!(object = %request, "done");
        Ok(true)
    }

    /// Reads the object from the API server. It is a conflict if the object has changed.
    pub async fn confirm(&self, object: &ObjectRef) -> Result<(), Error> {
        let ObjectRef { kind, name, uid, .. } = object;
        let (cache, api) = self.writer.kind(kind)?;
        let current = cache.refresh(api, name).await?.map(|current| (current.uid(), current.resource_version()));
        match current == Some((Some(uid.clone()), Some(self.version(object)))) {
            true => Ok(()),
            false => Err(Error::Conflict { kind: kind.clone(), name: name.clone() }),
        }
    }

    /// Emits an event. An event that cannot be written is dropped.
    pub async fn event(&self, object: ObjectRef, severity: Severity, reason: &str, message: String) {
        let regarding = ObjectReference {
            api_version: Some(format!("{GROUP}/{VERSION}")),
            kind: Some(object.kind),
            name: Some(object.name),
            namespace: Some(self.writer.namespace.clone()),
            uid: Some(object.uid),
            resource_version: Some(object.version),
            field_path: None,
        };
        self.writer.events.record(regarding, severity, reason, message).await;
    }

    fn version(&self, object: &ObjectRef) -> String {
        self.versions.get(&id(&object.kind, &object.name)).unwrap_or(&object.version).clone()
    }

    /// Stores the response to a write, refreshes the object after a conflict, or records that the outcome is unknown.
    async fn finish(&mut self, request: Request<'_>, response: Result<RawObject, Error>) -> Result<(), Error> {
        let Request { kind, name, .. } = request;
        let writer = self.writer;
        let (cache, api) = writer.kind(kind)?;
        let result = match response {
            Ok(object) => {
                self.versions.insert(id(kind, name), object.resource_version().unwrap_or_default());
                cache.apply_response(request, &object)
            }
            Err(error) if matches!(error.code(), Some(404 | 409)) => cache
                .refresh(api, name)
                .await
                .and(Err(Error::Conflict { kind: kind.to_owned(), name: name.to_owned() })),
            Err(error) => Err(error),
        };
        if result.as_ref().is_err_and(Error::has_unknown_outcome) {
            writer.unknown().entry(self.key.clone()).or_default().insert(id(kind, name));
        }
        result
    }
}
