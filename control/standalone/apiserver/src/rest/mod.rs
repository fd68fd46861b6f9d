//! The API operations, independent of HTTP: create, read, update, patch and delete objects of a [`Kind`] in a
//! [`Store`].
//!
//! *Flow* of a write: read the stored object → build the new one → normalize → validate → compare → commit against the
//! revision that was read. A conflicting commit is retried, unless the client specified a `resourceVersion`, in which
//! case it receives 409.
//!
//! *Invariants.* A no-op write commits nothing. The status subresource changes only `status`, and the main resource
//! everything else. An object with finalizers is marked for deletion but not removed.

mod delete;
mod list;
pub mod meta;
mod write;

use std::sync::Arc;

pub use delete::{DeleteOptions, Deleted, FOREGROUND, ORPHAN, Propagation};
pub(crate) use list::parse_version;
pub use list::{List, ListOptions, VersionMatch};
use serde_json::{Value, json};
pub use write::{FieldValidation, Subresource, WriteOptions, Written};

use crate::{
    auth::Permit,
    clock::Clock,
    error::ApiError,
    hooks::Hooks,
    registry::{Kind, Registry, builtin},
    store::{Entry, Expect, Store, StoreError},
};

/// Maximum number of attempts of a conflicting write.
const ATTEMPTS_MAX: usize = 64;

/// The API on a store. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct Api {
    /// The kinds.
    pub registry: Arc<Registry>,
    /// The objects.
    pub store: Arc<Store>,
    /// Source of timestamps.
    pub clock: Clock,
    /// Admission.
    pub hooks: Hooks,
    /// The rights of the client on whose behalf this value acts. `None` allows everything.
    pub permit: Option<Arc<dyn Permit>>,
}

impl Api {
    /// Creates the protected namespaces and updates the stored CRDs to match the registry.
    ///
    /// # Errors
    /// If the store cannot be written.
    pub async fn seed(&self) -> Result<(), StoreError> {
        let mut result = Ok(());
        for _ in 0..ATTEMPTS_MAX {
            result = self.seed_once().await;
            // Another server on the same etcd may be doing the same.
            if !matches!(result, Err(StoreError::Conflict { .. })) {
                break;
            }
        }
        result
    }

    async fn seed_once(&self) -> Result<(), StoreError> {
        for name in builtin::PROTECTED_NAMESPACES {
            let key = crate::store::Key::new(builtin::NAMESPACES, "", name);
            if self.store.get(&key).is_none() {
                let mut namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
                self.assign_identity(&mut namespace);
                if let Some(kind) = self.registry.get("", "v1", builtin::NAMESPACES) {
                    builtin::admit(kind, &mut namespace, None);
                }
                self.store.commit(key, Expect::Absent, Some(namespace)).await?;
            }
        }
        self.seed_definitions().await
    }

    async fn seed_definitions(&self) -> Result<(), StoreError> {
        let scope = crate::store::Scope::resource(builtin::CRDS, None);
        let stored = self.store.list(&scope, None, None)?.entries;
        for (key, entry) in &stored {
            if !self.registry.definitions().iter().any(|crd| crd["metadata"]["name"] == key.name.as_str()) {
                self.store.commit(key.clone(), Expect::Revision(entry.revision), None).await?;
            }
        }
        for definition in self.registry.definitions() {
            let key = crate::store::Key::new(builtin::CRDS, "", meta::text(definition, "name"));
            let mut crd = builtin::established(definition, &self.clock.now_text());
            let expect = match self.store.get(&key) {
                Some(entry) if entry.value["spec"] == crd["spec"] => continue,
                Some(entry) => {
                    crd["metadata"]["uid"] = entry.value["metadata"]["uid"].clone();
                    crd["metadata"]["creationTimestamp"] = entry.value["metadata"]["creationTimestamp"].clone();
                    let generation = entry.value["metadata"]["generation"].as_i64().unwrap_or(1);
                    crd["metadata"]["generation"] = json!(generation + 1);
                    Expect::Revision(entry.revision)
                }
                None => {
                    self.assign_identity(&mut crd);
                    crd["metadata"]["generation"] = json!(1);
                    Expect::Absent
                }
            };
            self.store.commit(key, expect, Some(crd)).await?;
        }
        Ok(())
    }

    /// Sets the UID and creation timestamp of a new object.
    fn assign_identity(&self, object: &mut Value) {
        object["metadata"]["uid"] = json!(uuid::Uuid::new_v4().to_string());
        object["metadata"]["creationTimestamp"] = json!(self.clock.now_text());
    }

    /// One object.
    ///
    /// # Errors
    /// 404 when there is none.
    pub fn get(&self, kind: &Kind, namespace: &str, name: &str) -> Result<Arc<Value>, ApiError> {
        self.entry(kind, namespace, name).map(|entry| kind.served(&entry.value))
    }

    fn entry(&self, kind: &Kind, namespace: &str, name: &str) -> Result<Entry, ApiError> {
        self.store.get(&kind.key(namespace, name)).ok_or_else(|| ApiError::not_found(kind.about(name)))
    }

    /// Rejects new objects in a namespace that is missing or terminating.
    fn check_namespace(&self, kind: &Kind, namespace: &str, name: &str) -> Result<(), ApiError> {
        let about = crate::error::About {
            kind: builtin::NAMESPACES.to_owned(),
            name: namespace.to_owned(),
            ..Default::default()
        };
        let key = crate::store::Key::new(builtin::NAMESPACES, "", namespace);
        let Some(entry) = self.store.get(&key) else { return Err(ApiError::not_found(about)) };
        if meta::is_deleting(&entry.value) {
            let why = format!("unable to create new content in namespace {namespace} because it is being terminated");
            return Err(ApiError::forbidden(kind.about(name), &why));
        }
        Ok(())
    }
}
