//! API access for the driver. Every request has a timeout, and every failure is mapped to a gRPC status.

use std::fmt::{Debug, Display};
use std::time::Duration;

use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams, Preconditions};
use kube::{Api, Client, Resource, ResourceExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::Result;
use crate::error::to_status;

/// Timeout of one wait for the managers.
const WAIT_TIMEOUT: Duration = Duration::from_secs(100);

/// A kind whose objects live in the Addax namespace.
pub trait Kind:
    Resource<Scope = k8s_openapi::NamespaceResourceScope, DynamicType = ()> + Clone + Debug + Serialize + DeserializeOwned
{
}

impl<K> Kind for K where
    K: Resource<Scope = k8s_openapi::NamespaceResourceScope, DynamicType = ()>
        + Clone
        + Debug
        + Serialize
        + DeserializeOwned
{
}

/// Client for the objects in the Addax namespace.
#[derive(Clone)]
pub struct Objects(pub Client);

impl Objects {
    pub fn api<K: Kind>(&self) -> Api<K> {
        Api::namespaced(self.0.clone(), addax_api::NAMESPACE)
    }

    /// Finds an object by an untrusted name. An invalid name is treated as not found.
    pub async fn find<K: Kind>(&self, name: &str) -> Result<Option<K>> {
        if !name.split('.').all(|part| addax_api::name::validate_label("name", part, 253).is_ok()) {
            return Ok(None);
        }
        ask(self.api::<K>().get_opt(name)).await
    }

    pub async fn get<K: Kind>(&self, name: &str) -> Result<K> {
        self.find(name).await?.ok_or_else(|| absent::<K>(name))
    }

    /// Lists the objects that match a label selector. An empty selector matches all objects.
    pub async fn list<K: Kind>(&self, labels: &str) -> Result<Vec<K>> {
        let chosen = if labels.is_empty() { ListParams::default() } else { ListParams::default().labels(labels) };
        Ok(ask(self.api::<K>().list(&chosen)).await?.items)
    }

    pub async fn create<K: Kind>(&self, object: &K) -> Result<K> {
        ask(self.api::<K>().create(&PostParams::default(), object)).await
    }

    /// Applies a merge patch. Fails with `ABORTED` if the patch has an outdated resource version.
    pub async fn patch<K: Kind>(&self, name: &str, patch: Value) -> Result<K> {
        ask(self.api::<K>().patch(name, &PatchParams::default(), &Patch::Merge(patch))).await
    }

    /// Applies a merge patch, if the object exists.
    pub async fn patch_if_present<K: Kind>(&self, name: &str, patch: Value) -> Result<()> {
        match self.patch::<K>(name, patch).await {
            Err(status) if status.code() != Code::NotFound => Err(status),
            _ => Ok(()),
        }
    }

    /// Applies a merge patch to the status subresource.
    pub async fn patch_status<K: Kind>(&self, name: &str, patch: Value) -> Result<K> {
        ask(self.api::<K>().patch_status(name, &PatchParams::default(), &Patch::Merge(patch))).await
    }

    /// Requests the deletion of an object, if it exists.
    pub async fn delete<K: Kind>(&self, name: &str) -> Result<()> {
        match ask(self.api::<K>().delete(name, &DeleteParams::default())).await {
            Err(status) if status.code() != Code::NotFound => Err(status),
            _ => Ok(()),
        }
    }

    /// Deletes a volume and confirms the deletion, which is otherwise pending if the volume is not fully detached yet.
    pub async fn erase(&self, volume: &addax_api::Volume) -> Result<()> {
        let name = volume.name_any();
        let params = DeleteParams::default().preconditions(Preconditions { resource_version: None, uid: volume.uid() });
        let erased = async {
            let deleted = ask(self.api::<addax_api::Volume>().delete(&name, &params)).await?;
            match deleted.left().and_then(|deleted| deleted.confirm_deletion_patch()) {
                Some(patch) => self.patch::<addax_api::Volume>(&name, patch).await.map(drop),
                None => Ok(()),
            }
        };
        erased.await.or_else(|status| if status.code() == Code::NotFound { Ok(()) } else { Err(status) })
    }

    /// Requests the deletion of an object, unless it has changed since it was read.
    pub async fn delete_if_unchanged<K: Kind>(&self, object: &K) -> Result<()> {
        let seen = Preconditions { resource_version: object.resource_version(), uid: object.uid() };
        match ask(self.api::<K>().delete(&object.name_any(), &DeleteParams::default().preconditions(seen))).await {
            Err(status) if ![Code::NotFound, Code::Aborted].contains(&status.code()) => Err(status),
            _ => Ok(()),
        }
    }
}

pub fn absent<K: Kind>(name: &str) -> Status {
    Status::not_found(format!("there is no {} {name:?} in Addax", K::kind(&())))
}

pub fn is_deleting(object: &impl Resource) -> bool {
    object.meta().deletion_timestamp.is_some()
}

/// Finds an object of a kind that the API server may not serve, or that the plugin may not be permitted to read.
pub async fn find_optional<K: Clone + Debug + DeserializeOwned>(api: Api<K>, name: &str) -> Result<Option<K>> {
    ask(async {
        match api.get(name).await {
            Err(kube::Error::Api(status)) if [403, 404].contains(&status.code) => Ok(None),
            found => found.map(Some),
        }
    })
    .await
}

async fn ask<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T> {
    addax_host::cluster::ask(request).await.map_err(to_status)
}

/// Backoff for polling. The delay grows with the elapsed time, until a timeout expires.
pub struct Backoff {
    began: Instant,
    limit: Duration,
}

impl Backoff {
    pub fn new() -> Self {
        Self::of(WAIT_TIMEOUT)
    }

    pub fn of(limit: Duration) -> Self {
        Self { began: Instant::now(), limit }
    }

    /// Sleeps before the next poll, or fails with `why` if the timeout has expired.
    pub async fn pause(&self, why: impl Display) -> Result<()> {
        let waited = self.began.elapsed();
        if waited > self.limit {
            return Err(Status::deadline_exceeded(format!("timed out after {} s: {why}", self.limit.as_secs())));
        }
        tokio::time::sleep((waited / 8).clamp(Duration::from_millis(20), Duration::from_secs(1))).await;
        Ok(())
    }
}
