//! The steward: it keeps what an installation in pods needs and a chart cannot keep, with rights that managers then do not need.
//!
//! *The certificate* that managers and agents show each other is in a Secret, which kubelets bring to their pods. It is rotated
//! like that of the webhooks, so nodes that have not yet seen a rotation and those that have trust each other.
//!
//! *Guards.* A drain leaves the pods of DaemonSets alone, so a budget on the agent's own pod would hold nothing back. Each budget
//! therefore gets a pod that does nothing, from a PodTemplate, and that goes with it.
//!
//! *When things fail.* Nothing that runs depends on it for a period of rotation. Rounds are repeated with growing delays, and
//! two stewards do no harm.

use std::fmt::Debug;
use std::pin::pin;

use addax_api::kubernetes::{GUARD, LABEL_AGENT_OF, NODE_TLS};
use addax_api::{LABEL_NODE, NAMESPACE};
use futures::{Stream, StreamExt, stream};
use k8s_openapi::api::core::v1::{Node, Pod, PodTemplate, PodTemplateSpec, Secret};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::runtime::WatchStreamExt;
use kube::runtime::watcher::{Config, watcher};
use kube::{Api, Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::datastore::kubernetes::named;
use crate::queue::delay;
use crate::webhook::certificate::{DEADLINE, Failure, LOOK, renew};

/// Changes that one round may stand for.
const CHANGES_MAX: usize = 4096;

/// Runs until it is dropped.
pub async fn run(client: &Client) {
    let (all, names) = (Config::default, [NODE_TLS.to_owned()]);
    let secret = changes::<Secret>(client, all().fields(&named(NODE_TLS)));
    let budgets = changes::<PodDisruptionBudget>(client, all().labels(LABEL_NODE));
    let pods = changes::<Pod>(client, all().labels(LABEL_AGENT_OF));
    let template = changes::<PodTemplate>(client, all().fields(&named(GUARD)));
    tokio::join!(
        rounds("the nodes' certificate", secret, async || renew(client, NODE_TLS, &names).await.map(drop)),
        rounds("the guards", stream::select(stream::select(budgets, pods), template), async || guard(client).await),
    );
}

fn changes<K>(client: &Client, config: Config) -> impl Stream<Item = ()> + use<K>
where
    K: Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>
        + Clone
        + Debug
        + DeserializeOwned
        + Send
        + 'static,
{
    watcher(Api::<K>::namespaced(client.clone(), NAMESPACE), config).default_backoff().map(|event| {
        if let Err(error) = event {
            tracing::warn!(kind = %K::kind(&()), %error, "a watch was interrupted");
        }
    })
}

async fn rounds(what: &str, changes: impl Stream<Item = ()>, round: impl AsyncFn() -> Result<(), Failure>) {
    let (mut changes, mut failures) = (pin!(changes.ready_chunks(CHANGES_MAX)), 0_u32);
    loop {
        failures = match timeout(DEADLINE, round()).await.unwrap_or_else(|late| Err(late.into())) {
            Ok(()) => 0,
            Err(error) => {
                tracing::warn!(%error, what, "not up to date; tried again");
                failures.saturating_add(1)
            }
        };
        let _ = timeout(if failures == 0 { LOOK } else { delay(failures) }, changes.next()).await;
    }
}

async fn guard(client: &Client) -> Result<(), Failure> {
    let template = Api::<PodTemplate>::namespaced(client.clone(), NAMESPACE).get_opt(GUARD).await?;
    let Some(template) = template.and_then(|found| found.template) else { return Ok(()) };
    let (pods, all) = (Api::<Pod>::namespaced(client.clone(), NAMESPACE), ListParams::default);
    let budgets = Api::namespaced(client.clone(), NAMESPACE).list(&all().labels(LABEL_NODE)).await?;
    let guards = pods.list(&all().labels(LABEL_AGENT_OF)).await?;
    for ended in guards.iter().filter(|pod| has_ended(pod)) {
        pods.delete(&ended.name_any(), &DeleteParams::default()).await?;
    }
    for (node, pod) in missing(&budgets.items, &guards.items, &template) {
        // A host outside Kubernetes has a budget too, and nobody drains it.
        if Api::<Node>::all(client.clone()).get_metadata_opt(&node).await?.is_some() {
            pods.create(&PostParams::default(), &pod).await?;
        }
    }
    Ok(())
}

/// Whether no kubelet will run it again, as after an eviction for want of memory.
fn has_ended(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed")) && pod.metadata.deletion_timestamp.is_none()
}

/// The guards to make, with their nodes. One that is on its way out is waited for: its end is a change.
fn missing(budgets: &[PodDisruptionBudget], guards: &[Pod], template: &PodTemplateSpec) -> Vec<(String, Pod)> {
    let wanted = |budget: &PodDisruptionBudget| {
        let node = budget.labels().get(LABEL_NODE).filter(|_| budget.metadata.deletion_timestamp.is_none())?;
        if guards.iter().any(|pod| pod.labels().get(LABEL_AGENT_OF) == Some(node)) {
            return None;
        }
        let PodTemplateSpec { metadata, spec } = template.clone();
        let mut pod = Pod { metadata: metadata.unwrap_or_default(), spec, status: None };
        pod.metadata.name = Some(format!("{GUARD}-{node}"));
        pod.labels_mut().insert(LABEL_AGENT_OF.to_owned(), node.clone());
        // As its controller, or a drain would refuse to begin.
        pod.owner_references_mut().push(budget.controller_owner_ref(&())?);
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
        let template = from_value(json!({"spec": {"containers": []}})).unwrap();
        let (nodes, guards): (Vec<_>, Vec<_>) = missing(&budgets, &[], &template).into_iter().unzip();
        assert_eq!(nodes, ["a", "b"]);
        assert_eq!(guards[1].spec.as_ref().unwrap().node_name.as_deref(), Some("b"));
        assert_eq!(guards[1].owner_references()[0].uid, "b");
        assert_eq!(missing(&budgets, &guards[..1], &template), [("b".to_owned(), guards[1].clone())]);
    }
}
