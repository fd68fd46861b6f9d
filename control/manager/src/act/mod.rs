//! Executes actions. This is the only module that writes to the API server.
//!
//! *Contract.* See `addax_plan::action`. Actions run in order, and the first failure ends the reconcile. Every patch is
//! conditional on the version that the plan saw, or that an earlier write of the same reconcile returned. The API
//! server's responses are in the datastore before the reconcile ends.
//!
//! *Invariant.* No replica or snapshot is erased while the namespace or its CRD is being deleted. Kubernetes then deletes all
//! objects in an arbitrary order, which plans cannot tell from the requests of a user (deletion, rule 32).
//!
//! *Failures.* A conflict means that the cache is stale. The object is read again, so the retry does not depend on the
//! watch's latency. If the outcome of a write is unknown (a timeout or a server error), the object is read before the
//! next reconcile of the same key, so no plan runs on a cache that is older than its own writes.

mod kubernetes;

use std::collections::{BTreeSet, HashMap};
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use addax_api::kubernetes::FIELD_MANAGER;
use addax_api::{GROUP, Replica, Snapshot, VERSION, Volume};
use addax_plan::model::action::{Action, AgentCall, Key, Kind, Object, ObjectRef};
use addax_reconcile::events::EventWriter;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use kube::api::{ApiResource, DeleteParams, DynamicObject, Patch, PatchParams, PostParams, Preconditions};
use kube::{Api, Client};
use serde::Serialize;
use serde_json::{Value, json};

use crate::agents::{Agents, CallError};
use crate::datastore::{Datastore, Stored, with_kind};

/// Deadline of a call to the API server.
const API_DEADLINE: Duration = Duration::from_secs(15);

/// Why a reconcile ended early.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ActError {
    /// The cache was stale.
    #[error("{kind} {name} was modified concurrently")]
    Conflict {
        /// The kind.
        kind: &'static str,
        /// The object.
        name: String,
    },
    /// The API server rejected the request or was unreachable.
    #[error("{doing} {kind} {name}: {source}")]
    Api {
        /// The operation.
        doing: &'static str,
        /// The kind.
        kind: &'static str,
        /// The object.
        name: String,
        /// The underlying error.
        source: Box<kube::Error>,
    },
    /// The API server did not respond in time.
    #[error("{doing} {kind} {name}: no response within {} s", API_DEADLINE.as_secs())]
    Deadline {
        /// The operation.
        doing: &'static str,
        /// The kind.
        kind: &'static str,
        /// The object.
        name: String,
    },
    /// The namespace or a CRD is being deleted, which must not erase data.
    #[error("no data is erased while the namespace or the CRDs of Addax are being deleted: {0}")]
    Uninstalling(Box<ActError>),
    /// A call to an agent failed.
    #[error(transparent)]
    Agent(#[from] CallError),
    /// This manager's lease has expired, so it must not act.
    #[error("the lease of this node has expired")]
    NotAlive,
}

/// Executes the actions of plans.
pub(crate) struct Actor {
    store: Arc<Datastore>,
    agents: Arc<Agents>,
    client: Client,
    namespace: String,
    /// Objects whose writes have an unknown outcome, by the key whose reconcile wrote them.
    unsure: Mutex<HashMap<Key, BTreeSet<Key>>>,
    events: EventWriter,
}

impl std::fmt::Debug for Actor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Actor").field("namespace", &self.namespace).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for Call<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {} {}", self.doing, self.kind.as_str(), self.name)
    }
}

/// The state of one reconcile, including the versions that its later writes use.
#[derive(Debug, Default)]
struct Pass {
    versions: HashMap<Key, String>,
    requeue_at: Option<Timestamp>,
    /// Whether the last action created a new version of an object.
    has_changed: bool,
}

impl Pass {
    fn version<'a>(&'a self, object: &'a ObjectRef) -> &'a str {
        self.versions.get(&Key::new(object.kind, &object.name)).unwrap_or(&object.resource_version)
    }
}

/// Describes an API call, for error messages.
#[derive(Clone, Copy)]
struct Call<'a> {
    doing: &'static str,
    kind: Kind,
    name: &'a str,
}

impl Actor {
    pub(crate) fn new(store: Arc<Datastore>, agents: Arc<Agents>, client: Client, namespace: String) -> Self {
        let node = store.read(|observed| observed.this_node.name.clone());
        let events = EventWriter::new(client.clone(), "addax.io/manager", node);
        Self { store, agents, client, namespace, unsure: Mutex::default(), events }
    }

    /// Re-reads the objects that earlier reconciles of this key wrote with an unknown outcome. Call it before planning.
    pub(crate) async fn settle(&self, key: &Key) -> Result<(), ActError> {
        let unsure = self.lock().get(key).cloned().unwrap_or_default();
        for object in unsure {
            with_kind!(object.kind, K => self.refresh::<K>(&object.name).await?);
            let mut unsure = self.lock();
            if let Some(objects) = unsure.get_mut(key) {
                objects.remove(&object);
                if objects.is_empty() {
                    unsure.remove(key);
                }
            }
        }
        Ok(())
    }

    /// Executes the actions of one plan. Returns the requested requeue time, if any.
    pub(crate) async fn execute(&self, key: &Key, actions: Vec<Action>) -> Result<Option<Timestamp>, ActError> {
        let mut pass = Pass::default();
        for action in actions {
            let written = written_key(&action);
            let result = self.execute_one(&mut pass, action).await;
            if let (Err(error), Some(written)) = (&result, written)
                && is_unsure(error)
            {
                self.lock().entry(key.clone()).or_default().insert(written);
            }
            result?;
            if std::mem::take(&mut pass.has_changed) {
                self.store.queue(key.kind).progressed(key);
            }
        }
        Ok(pass.requeue_at)
    }

    async fn execute_one(&self, pass: &mut Pass, action: Action) -> Result<(), ActError> {
        match action {
            Action::Create(object) => self.create_any(pass, *object).await,
            Action::PatchSpec { object, patch } => {
                with_kind!(object.kind, K => self.patch::<K>(pass, &object, patch, false).await)
            }
            Action::PatchStatus { object, patch } => {
                with_kind!(object.kind, K => self.patch::<K>(pass, &object, patch, true).await)
            }
            Action::Delete { object } => with_kind!(object.kind, K => self.delete::<K>(pass, &object).await),
            Action::Confirm { object } => with_kind!(object.kind, K => self.confirm::<K>(pass, &object).await),
            Action::Agent { node, call } => self.call_agent(&node, &call).await,
            Action::Kubernetes(write) => self.write_kubernetes(&write).await,
            Action::Collect { bundle, node } => self.collect(&bundle, &node).await,
            Action::Event { object, severity, reason, message } => {
                let regarding = ObjectReference {
                    api_version: Some(format!("{GROUP}/{VERSION}")),
                    kind: Some(object.kind.as_str().to_owned()),
                    name: Some(object.name),
                    namespace: Some(self.namespace.clone()),
                    uid: Some(object.uid),
                    resource_version: Some(object.resource_version),
                    field_path: None,
                };
                self.events.record(regarding, severity, &reason, message).await;
                Ok(())
            }
            Action::RequeueAt(at) => {
                pass.requeue_at = Some(pass.requeue_at.map_or(at, |earlier| earlier.min(at)));
                Ok(())
            }
        }
    }

    async fn create_any(&self, pass: &mut Pass, object: Object) -> Result<(), ActError> {
        match object {
            Object::Volume(object) => self.create(pass, &*object).await,
            Object::VolumeAttachment(object) => self.create(pass, &object).await,
            Object::Engine(object) => self.create(pass, &object).await,
            Object::Replica(object) => self.create(pass, &object).await,
            Object::Node(object) => self.create(pass, &object).await,
            Object::InstanceManager(object) => self.create(pass, &object).await,
            Object::Setting(object) => self.create(pass, &object).await,
            Object::Orphan(object) => self.create(pass, &object).await,
            Object::Snapshot(object) => self.create(pass, &object).await,
        }
    }

    async fn create<K: Stored + Serialize>(&self, pass: &mut Pass, object: &K) -> Result<(), ActError> {
        let name = object.name_any();
        let call = Call { doing: "create", kind: K::KIND, name: &name };
        let params = PostParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PostParams::default() };
        match self.ask(call, self.api::<K>().create(&params, object)).await {
            Ok(new) => {
                tracing::info!(object = ?call, "done");
                pass.has_changed = true;
                self.take(pass, new);
                Ok(())
            }
            Err(error) => self.handle_write_error::<K>(call, error).await,
        }
    }

    async fn patch<K: Stored>(
        &self,
        pass: &mut Pass,
        object: &ObjectRef,
        mut patch: Value,
        status: bool,
    ) -> Result<(), ActError> {
        let doing = if status { "patch the status of" } else { "patch" };
        let call = Call { doing, kind: K::KIND, name: &object.name };
        patch["metadata"]["resourceVersion"] = json!(pass.version(object));
        let (api, params, merge) = (self.api::<K>(), PatchParams::apply(FIELD_MANAGER), Patch::Merge(&patch));
        let answer = match status {
            true => self.ask(call, api.patch_status(&object.name, &params, &merge)).await,
            false => self.ask(call, api.patch(&object.name, &params, &merge)).await,
        };
        match answer {
            Ok(new) => {
                tracing::debug!(object = ?call, %patch, "done");
                pass.has_changed = new.resource_version().as_deref() != Some(pass.version(object));
                self.take(pass, new);
                Ok(())
            }
            Err(error) => self.handle_write_error::<K>(call, error).await,
        }
    }

    async fn delete<K: Stored>(&self, pass: &mut Pass, object: &ObjectRef) -> Result<(), ActError> {
        let call = Call { doing: "delete", kind: K::KIND, name: &object.name };
        let preconditions =
            Preconditions { uid: Some(object.uid.clone()), resource_version: Some(pass.version(object).to_owned()) };
        let params = DeleteParams::background().preconditions(preconditions);
        match self.ask(call, self.api::<K>().delete(&object.name, &params)).await {
            Ok(answer) => {
                tracing::info!(object = ?call, "done");
                match answer.left() {
                    // The object remains until its finalizers are removed.
                    Some(waiting) => self.take(pass, waiting),
                    None => self.store.apply_deleted_response::<K>(&object.name, &object.uid),
                }
                Ok(())
            }
            Err(error) if code(&error) == Some(404) => {
                self.store.apply_deleted_response::<K>(&object.name, &object.uid);
                Ok(())
            }
            Err(error) => self.handle_write_error::<K>(call, error).await,
        }
    }

    async fn confirm<K: Stored>(&self, pass: &Pass, object: &ObjectRef) -> Result<(), ActError> {
        let call = Call { doing: "read", kind: K::KIND, name: &object.name };
        let now = self.ask(call, self.api::<K>().get_opt(&object.name)).await?;
        let same = now.as_ref().is_some_and(|now| {
            now.uid().as_deref() == Some(object.uid.as_str())
                && now.resource_version().as_deref() == Some(pass.version(object))
        });
        if same {
            return Ok(());
        }
        match now {
            Some(now) => self.store.apply_response(now),
            None => self.store.apply_deleted_response::<K>(&object.name, &object.uid),
        }
        Err(conflict(call))
    }

    /// Checks the lease just before an action that, unlike writes to our own objects, is not fenced by a resource
    /// version.
    fn check_alive(&self) -> Result<(), ActError> {
        if self.store.is_alive(Timestamp::now()) { Ok(()) } else { Err(ActError::NotAlive) }
    }

    async fn call_agent(&self, node: &str, call: &AgentCall) -> Result<(), ActError> {
        match call {
            AgentCall::DeleteReplica { .. } => {
                self.require_installed::<Volume>().await?;
                self.require_installed::<Replica>().await?;
            }
            AgentCall::DeleteReplicaSnapshot { .. } => self.require_installed::<Snapshot>().await?,
            _ => {}
        }
        self.check_alive()?;
        self.agents.call(node, call).await?;
        tracing::info!(node, ?call, "done");
        Ok(())
    }

    /// Fails while the namespace or the kind's CRD is being deleted. The API server rejects every creation then, before it
    /// validates the object. A dry run with an invalid object therefore needs no further permission and involves no cache.
    async fn require_installed<K: Stored>(&self) -> Result<(), ActError> {
        let name = "installation-check";
        let params = PostParams { dry_run: true, field_manager: Some(FIELD_MANAGER.to_owned()) };
        let resource = ApiResource::erase::<K>(&());
        let api = Api::<DynamicObject>::namespaced_with(self.client.clone(), &self.namespace, &resource);
        let call = Call { doing: "create (dry run)", kind: K::KIND, name };
        let Err(error) = self.ask(call, api.create(&params, &DynamicObject::new(name, &resource))).await else {
            return Ok(());
        };
        match code(&error) {
            Some(400 | 409 | 422) => Ok(()),
            Some(403..=405) => Err(ActError::Uninstalling(Box::new(error))),
            _ => Err(error),
        }
    }

    /// Reads an object into the cache.
    async fn refresh<K: Stored>(&self, name: &str) -> Result<(), ActError> {
        let call = Call { doing: "read", kind: K::KIND, name };
        let uid = self.store.uid::<K>(name).unwrap_or_default();
        match self.ask(call, self.api::<K>().get_opt(name)).await? {
            Some(object) => self.store.apply_response(object),
            None => self.store.apply_deleted_response::<K>(name, &uid),
        }
        Ok(())
    }

    /// Handles a rejected write. After a conflict, refreshes the object in the cache.
    async fn handle_write_error<K: Stored>(&self, call: Call<'_>, error: ActError) -> Result<(), ActError> {
        if !matches!(code(&error), Some(404 | 409)) {
            return Err(error);
        }
        self.refresh::<K>(call.name).await?;
        if code(&error) == Some(404) && self.store.uid::<K>(call.name).is_none() && call.doing == "create" {
            // The namespace is missing, not the object.
            return Err(error);
        }
        Err(conflict(call))
    }

    fn take<K: Stored>(&self, pass: &mut Pass, object: K) {
        let key = Key::new(K::KIND, &object.name_any());
        pass.versions.insert(key, object.resource_version().unwrap_or_default());
        self.store.apply_response(object);
    }

    async fn ask<T>(
        &self,
        call: Call<'_>,
        answer: impl Future<Output = Result<T, kube::Error>>,
    ) -> Result<T, ActError> {
        let (doing, kind, name) = (call.doing, call.kind.as_str(), call.name.to_owned());
        match tokio::time::timeout(API_DEADLINE, answer).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(source)) => Err(ActError::Api { doing, kind, name, source: Box::new(source) }),
            Err(_) => Err(ActError::Deadline { doing, kind, name }),
        }
    }

    fn api<K: Stored>(&self) -> Api<K> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Key, BTreeSet<Key>>> {
        self.unsure.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn conflict(call: Call<'_>) -> ActError {
    ActError::Conflict { kind: call.kind.as_str(), name: call.name.to_owned() }
}

/// The HTTP status code of a rejected request.
fn code(error: &ActError) -> Option<u16> {
    match error {
        ActError::Api { source, .. } => match source.as_ref() {
            kube::Error::Api(status) => Some(status.code),
            _ => None,
        },
        _ => None,
    }
}

/// Whether the write may have been applied despite the error. Only a client error rules that out.
fn is_unsure(error: &ActError) -> bool {
    match error {
        ActError::Api { .. } => code(error).is_none_or(|code| code >= 500),
        ActError::Deadline { .. } => true,
        _ => false,
    }
}

/// The object that an action writes.
fn written_key(action: &Action) -> Option<Key> {
    match action {
        Action::Create(object) => Some(object.key()),
        Action::PatchSpec { object, .. } | Action::PatchStatus { object, .. } | Action::Delete { object } => {
            Some(Key::new(object.kind, &object.name))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
