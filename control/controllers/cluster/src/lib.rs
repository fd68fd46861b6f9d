//! The cluster controller: the one component that has the permissions which nodes must not have.
//!
//! - It is the CA of managers and agents, and delivers certificates and host keys to nodes (see `credentials`).
//! - It issues itself the certificate with which the backup controller, which runs in the same process, calls agents.
//! - It serves the webhooks, and rotates their certificate.
//! - It creates a guard pod for each PodDisruptionBudget of a node. A drain ignores the pods of DaemonSets, so a budget on the agent's
//!   own pod would not block it.
//! - It replaces outdated agent pods, one node at a time (see `rollout`).
//!
//! *Failures.* Attached volumes do not depend on it. Failed reconciles are retried with backoff, and two instances can run concurrently.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod certificate;
mod credentials;
mod rollout;
mod webhook;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use addax_api::conversion::DEFINITION;
use addax_api::kubernetes::{GUARD, LABEL_AGENT_OF, WEBHOOK};
use addax_api::{LABEL_NODE, NAMESPACE};
use addax_credentials::Error;
use addax_credentials::tls::AgentTls;
use addax_reconcile::queue::delay;
use addax_reconcile::{Untyped, named};
use futures::future::LocalBoxFuture;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use k8s_openapi::api::admissionregistration::v1::{MutatingWebhookConfiguration, ValidatingWebhookConfiguration};
use k8s_openapi::api::core::v1::{Node, Pod, PodTemplate, PodTemplateSpec, Secret};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::runtime::watcher::Config;
use kube::{Api, Client, Resource, ResourceExt};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::timeout;

pub use credentials::admin_tls;
pub use rollout::{Rollout, is_unhealthy};

/// Maximum number of changes that one reconcile consumes.
const CHANGES_MAX: usize = 4096;
/// Interval of reconciles without a change. It bounds how long a certificate stays invalid after a clock was corrected.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// Deadline of one reconcile.
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(30);

/// The addresses of the cluster controller.
#[derive(Clone, Debug)]
pub struct Addresses {
    /// The address of the credentials service. It is published to the nodes.
    pub credentials: SocketAddr,
    /// The address of the webhooks.
    pub webhook: SocketAddr,
    /// DNS names and IP addresses for the webhooks' certificate, in addition to the name of their Service.
    pub webhook_names: Vec<String>,
}

/// Runs until the future is dropped. Keeps a valid certificate for calls to agents in `client_tls`.
///
/// # Errors
/// When it cannot listen on one of the addresses.
pub fn run<'a>(
    client: &'a Client,
    addresses: &'a Addresses,
    client_tls: &'a watch::Sender<Option<AgentTls>>,
) -> LocalBoxFuture<'a, Result<(), Error>> {
    // A boxed future is compiled in this crate, and not in every crate that awaits it.
    Box::pin(async move {
        let bind = async |address| {
            TcpListener::bind(address).await.map_err(|error| format!("cannot listen on {address}: {error}"))
        };
        let credentials_listener = bind(addresses.credentials).await?;
        let webhook_listener = bind(addresses.webhook).await?;
        let by_name = |kind: Untyped, name| changes(kind, Config::default().fields(&named(name)));
        let by_label = |kind: Untyped, label| changes(kind, Config::default().labels(label));
        let secrets = Untyped::of::<Secret>(client, Some(NAMESPACE));

        let credentials = credentials::Service::new(client.clone());
        let ca = reconcile_loop("CA", by_name(secrets.clone(), credentials::CA_SECRET), async || {
            credentials.reconcile(addresses.credentials, client_tls).await
        });

        let webhook_tls = watch::Sender::new(None);
        let names = [&addresses.webhook_names[..], &[format!("{WEBHOOK}.{NAMESPACE}.svc")]].concat();
        let callers = [
            (Untyped::of::<MutatingWebhookConfiguration>(client, None), WEBHOOK),
            (Untyped::of::<ValidatingWebhookConfiguration>(client, None), WEBHOOK),
            (Untyped::of::<CustomResourceDefinition>(client, None), DEFINITION),
        ];
        let watched = callers.iter().cloned().chain([(secrets, WEBHOOK)]).map(|(kind, name)| by_name(kind, name));
        let webhooks = reconcile_loop("webhook certificate", stream::select_all(watched), async || {
            certificate::reconcile_webhooks(client, &names, &callers, &webhook_tls).await
        });

        let watched = [
            by_label(Untyped::of::<PodDisruptionBudget>(client, Some(NAMESPACE)), LABEL_NODE),
            by_label(Untyped::of::<Pod>(client, Some(NAMESPACE)), LABEL_AGENT_OF),
            by_name(Untyped::of::<PodTemplate>(client, Some(NAMESPACE)), GUARD),
        ];
        let guards = reconcile_loop("guard pods", stream::select_all(watched), async || guard(client).await);

        let webhook_server = webhook::serve(webhook_listener, client.clone(), &webhook_tls);
        tokio::join!(
            ca,
            webhooks,
            guards,
            rollout::run(client),
            credentials.serve(credentials_listener),
            webhook_server
        );
        Ok(())
    })
}

fn changes(kind: Untyped, config: Config) -> BoxStream<'static, ()> {
    let events = addax_reconcile::watch(&kind, config, Arc::default());
    let kind = kind.kind;
    events.map(move |event| event.map_or_else(|error| tracing::warn!(kind, %error, "watch interrupted"), drop)).boxed()
}

async fn reconcile_loop(name: &str, changes: impl Stream<Item = ()>, reconcile: impl AsyncFn() -> Result<(), Error>) {
    let mut changes = pin!(changes.ready_chunks(CHANGES_MAX));
    let mut failures = 0_u32;
    loop {
        failures = match timeout(RECONCILE_TIMEOUT, reconcile()).await.unwrap_or_else(|late| Err(late.into())) {
            Ok(()) => 0,
            Err(error) => {
                tracing::warn!(%error, "cannot reconcile the {name}; retrying");
                failures.saturating_add(1)
            }
        };
        let _ = timeout(if failures == 0 { RESYNC_INTERVAL } else { delay(failures) }, changes.next()).await;
    }
}

async fn guard(client: &Client) -> Result<(), Error> {
    let template = Api::<PodTemplate>::namespaced(client.clone(), NAMESPACE).get_opt(GUARD).await?;
    let Some(template) = template else { return Ok(()) };
    let pods = Api::<Pod>::namespaced(client.clone(), NAMESPACE);
    let all = ListParams::default;
    let budgets =
        Api::<PodDisruptionBudget>::namespaced(client.clone(), NAMESPACE).list(&all().labels(LABEL_NODE)).await?;
    let guards = pods.list(&all().labels(LABEL_AGENT_OF)).await?;
    for ended in guards.iter().filter(|pod| has_ended(pod) || is_unneeded(pod, &budgets.items)) {
        pods.delete(&ended.name_any(), &DeleteParams::default()).await?;
    }
    for (node, pod) in missing(&budgets.items, &guards.items, &template) {
        // A host outside Kubernetes also has a PodDisruptionBudget, but is never drained.
        if Api::<Node>::all(client.clone()).get_metadata_opt(&node).await?.is_some() {
            pods.create(&PostParams::default(), &pod).await?;
        }
    }
    Ok(())
}

/// Whether the pod is a guard whose budget has been deleted.
fn is_unneeded(pod: &Pod, budgets: &[PodDisruptionBudget]) -> bool {
    let node = pod.labels().get(LABEL_AGENT_OF);
    pod.name_any().starts_with(GUARD)
        && pod.metadata.deletion_timestamp.is_none()
        && budgets.iter().all(|budget| budget.labels().get(LABEL_NODE) != node)
}

/// Whether the pod has terminated permanently, as after an eviction under memory pressure.
fn has_ended(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed")) && pod.metadata.deletion_timestamp.is_none()
}

/// The guard pods to create, with their nodes. A terminating pod is awaited, and its removal triggers a reconcile.
fn missing(budgets: &[PodDisruptionBudget], guards: &[Pod], template: &PodTemplate) -> Vec<(String, Pod)> {
    let wanted = |budget: &PodDisruptionBudget| {
        let node = budget.labels().get(LABEL_NODE).filter(|_| budget.metadata.deletion_timestamp.is_none())?;
        if guards.iter().any(|pod| pod.labels().get(LABEL_AGENT_OF) == Some(node)) {
            return None;
        }
        let PodTemplateSpec { metadata, spec } = template.template.clone()?;
        let mut pod = Pod { metadata: metadata.unwrap_or_default(), spec, status: None };
        pod.metadata.name = Some(format!("{GUARD}-{node}"));
        pod.labels_mut().insert(LABEL_AGENT_OF.to_owned(), node.clone());
        // The pod needs a controller, or `kubectl drain` would not start. Unlike the budget, the template is deleted
        // with the chart, after which no manager remains to unblock a drain.
        let mut owner = template.controller_owner_ref(&())?;
        owner.block_owner_deletion = None;
        pod.owner_references_mut().push(owner);
        pod.spec.as_mut()?.node_name = Some(node.clone());
        Some((node.clone(), pod))
    };
    budgets.iter().filter_map(wanted).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn each_budget_that_stays_gets_one_guard_on_its_node() {
        let budget = |node: &str, deleted: Option<&str>| {
            let metadata =
                json!({"name": node, "uid": node, "labels": {LABEL_NODE: node}, "deletionTimestamp": deleted});
            from_value(json!({ "metadata": metadata })).unwrap()
        };
        let budgets = [budget("a", None), budget("b", None), budget("c", Some("2026-01-01T00:00:00Z"))];
        let metadata = json!({"name": GUARD, "uid": "template"});
        let template = from_value(json!({"metadata": metadata, "template": {"spec": {"containers": []}}})).unwrap();
        let (nodes, guards): (Vec<_>, Vec<_>) = missing(&budgets, &[], &template).into_iter().unzip();
        assert_eq!(nodes, ["a", "b"]);
        assert_eq!(guards[1].spec.as_ref().unwrap().node_name.as_deref(), Some("b"));
        assert_eq!(guards[1].owner_references()[0].uid, "template");
        assert!(!is_unneeded(&guards[1], &budgets));
        assert!(is_unneeded(&guards[1], &budgets[..1]));
        assert_eq!(missing(&budgets, &guards[..1], &template), [("b".to_owned(), guards[1].clone())]);
    }
}
