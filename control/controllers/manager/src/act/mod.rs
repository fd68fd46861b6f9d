//! Executes actions. This is the only module that writes to the API server.
//!
//! *Contract.* See `addax_plan::action`. Actions run in order, and the first failure ends the reconcile.
//! [`addax_reconcile::Writer`] makes every patch conditional, and stores the responses in the datastore.
//!
//! *Invariant.* No replica or snapshot is erased while the namespace or its CRD is being deleted. Kubernetes then deletes all
//! objects in an arbitrary order, which plans cannot tell from the requests of a user (confirmed deletion, rule 32).

mod kubernetes;

use std::sync::Arc;

use addax_api::kubernetes::FIELD_MANAGER;
use addax_plan::model::action::{Action, AgentCall, Key, Kind, Object, ObjectRef};
use addax_reconcile::events::EventWriter;
use addax_reconcile::{Cache, Error, Writer, Writes};
use jiff::Timestamp;
use kube::Client;
use serde_json::json;

use crate::agents::{Agents, CallError};
use crate::datastore::{Datastore, resource};

/// Why a reconcile ended early.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ActError {
    /// A request to the API server failed, or the cache was stale.
    #[error(transparent)]
    Request(#[from] Error),
    /// A call to an agent failed.
    #[error(transparent)]
    Agent(#[from] CallError),
    /// This manager's lease has expired, so it must not act.
    #[error("the lease of this node has expired")]
    NotAlive,
}

impl ActError {
    /// Whether the cache was stale.
    pub(crate) fn is_conflict(&self) -> bool {
        matches!(self, Self::Request(Error::Conflict { .. }))
    }
}

/// Executes the actions of plans.
pub(crate) struct Actor {
    store: Arc<Datastore>,
    agents: Arc<Agents>,
    client: Client,
    namespace: String,
    writer: Writer,
}

impl Actor {
    pub(crate) fn new(
        store: Arc<Datastore>,
        caches: &[Arc<Cache>],
        agents: Arc<Agents>,
        client: Client,
        namespace: String,
    ) -> Self {
        let node = store.read(|observed| observed.this_node.name.clone());
        let events = EventWriter::new(client.clone(), "addax.io/manager", node);
        let writer = Writer::new(caches, &client, &namespace, Some(FIELD_MANAGER), events);
        Self { store, agents, client, namespace, writer }
    }

    /// Calls `plan` once the cache shows the earlier writes for this key, and executes the actions. Returns the requested
    /// requeue time, if any.
    pub(crate) async fn execute(
        &self,
        key: &Key,
        plan: impl FnOnce() -> Vec<Action>,
    ) -> Result<Option<Timestamp>, ActError> {
        let mut writes = self.writer.begin(key.kind.as_str(), &key.name).await?;
        let result = self.execute_all(&mut writes, plan()).await;
        if writes.has_changed() {
            self.store.queue(key.kind).progressed(key);
        }
        result
    }

    async fn execute_all(&self, writes: &mut Writes<'_>, actions: Vec<Action>) -> Result<Option<Timestamp>, ActError> {
        if !actions.is_empty() {
            tracing::debug!(?actions, "planned");
        }
        let mut requeue_at: Option<Timestamp> = None;
        for action in actions {
            match action {
                Action::Create(object) => {
                    // Data in the trash is erased later, when the deletion of the CRDs can no longer be detected.
                    if matches!(&*object, Object::Orphan(orphan) if orphan.trash().is_some()) {
                        self.require_installed(Kind::Volume).await?;
                        self.require_installed(Kind::Replica).await?;
                    }
                    let Key { kind, name } = object.key();
                    writes.create(kind.as_str(), &name, &json!(object)).await?;
                }
                Action::PatchSpec { object, patch } => writes.patch(&untyped(object), false, patch).await?,
                Action::PatchStatus { object, patch } => writes.patch(&untyped(object), true, patch).await?,
                Action::Delete { object } => _ = writes.delete(&untyped(object)).await?,
                Action::Confirm { object } => writes.confirm(&untyped(object)).await?,
                Action::Agent { node, call } => self.call_agent(&node, &call).await?,
                Action::Kubernetes(write) => self.write_kubernetes(&write).await?,
                Action::Collect { bundle, node } => self.collect(&bundle, &node).await?,
                Action::Event { object, severity, reason, message } => {
                    writes.event(untyped(object), severity, &reason, message).await;
                }
                Action::RequeueAt(at) => requeue_at = Some(requeue_at.map_or(at, |earlier| earlier.min(at))),
            }
        }
        Ok(requeue_at)
    }

    /// Checks the lease just before an action that, unlike writes to our own objects, is not fenced by a resource
    /// version.
    fn check_alive(&self) -> Result<(), ActError> {
        if self.store.is_alive() { Ok(()) } else { Err(ActError::NotAlive) }
    }

    async fn call_agent(&self, node: &str, call: &AgentCall) -> Result<(), ActError> {
        match call {
            AgentCall::DeleteReplica(_) => {
                self.require_installed(Kind::Volume).await?;
                self.require_installed(Kind::Replica).await?;
            }
            AgentCall::DeleteReplicaSnapshot(_) => self.require_installed(Kind::Snapshot).await?,
            _ => {}
        }
        self.check_alive()?;
        self.agents.call(node, call).await?;
        tracing::info!(node, ?call, "done");
        Ok(())
    }

    async fn require_installed(&self, kind: Kind) -> Result<(), Error> {
        addax_reconcile::require_installed(&self.client, &self.namespace, &resource(kind)).await
    }
}

fn untyped(ObjectRef { kind, name, uid, resource_version }: ObjectRef) -> addax_reconcile::ObjectRef {
    addax_reconcile::ObjectRef { kind: kind.as_str().to_owned(), name, uid, version: resource_version }
}

#[cfg(test)]
mod tests;
