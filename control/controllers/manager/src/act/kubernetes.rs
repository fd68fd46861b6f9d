//! Writes to built-in Kubernetes objects. Their results are not put into the cache, so a write may be repeated until
//! its watch reports it.

use std::collections::BTreeSet;

use addax_api::kubernetes::{CSI_DRIVER, LABEL_AGENT_OF, TAINT_UNREACHABLE, budget_name};
use addax_api::support_bundle::{PART_KEY, part_name};
use addax_api::{GROUP, LABEL_NODE, VERSION};
use addax_plan::model::action::{Kind, ObjectRef};
use addax_plan::model::kubernetes::Write;
use addax_reconcile::{Request, Untyped};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, Preconditions};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{ActError, Actor, FIELD_MANAGER};
use crate::datastore::kubernetes::OUT_OF_SERVICE;

/// Metadata for a per-node object that is garbage-collected with its owner.
fn metadata(name: &str, node: &str, (kind, owner, uid): (Kind, &str, &str)) -> Value {
    let owner = json!({"apiVersion": format!("{GROUP}/{VERSION}"), "kind": kind.as_str(), "name": owner, "uid": uid});
    json!({"name": name, "labels": {LABEL_NODE: node}, "ownerReferences": [owner]})
}

impl Actor {
    pub(super) async fn write_kubernetes(&self, write: &Write) -> Result<(), ActError> {
        self.check_alive()?;
        let request = |operation, name| Request { operation, kind: Kind::Node.as_str(), name };
        match write {
            Write::Budget { node, uid, holds, if_cordoned } => {
                let request = request("write the disruption budget of", node);
                if let Some(expected) = if_cordoned
                    && self.cordoned_nodes(request).await? != *expected
                {
                    // The planner polls a cordoned node, and so decides again when its cache has caught up.
                    return Ok(());
                }
                let name = budget_name(node);
                let budgets = Untyped::of::<PodDisruptionBudget>(&self.client, Some(&self.namespace));
                // The default eviction policy also protects a guard pod that is not ready, as during a kubelet outage.
                let budget = json!({
                    "apiVersion": "policy/v1", "kind": budgets.kind, "metadata": metadata(&name, node, (Kind::Node, node, uid)),
                    "spec": {"minAvailable": 1, "selector": {"matchLabels": {LABEL_AGENT_OF: node}}},
                });
                match holds {
                    true => apply(request, &budgets, &name, budget).await?,
                    false => remove(request, &budgets, &name, &DeleteParams::default()).await?,
                }
            }
            Write::Taint { node, holds } => {
                let (key, ours) = OUT_OF_SERVICE;
                let taint = json!({"key": key, "value": ours, "effect": "NoExecute"});
                self.taint(request("write the taints of", node), taint, *holds).await?;
            }
            Write::TaintUnreachable { node, holds } => {
                let taint = json!({"key": TAINT_UNREACHABLE, "effect": "NoSchedule"});
                self.taint(request("write the taints of", node), taint, *holds).await?;
            }
            Write::ReleaseVolumes { node, volumes } => {
                self.release(request("release the volumes of", node), volumes).await?
            }
            Write::Detach { node, volumes } => self.detach(node, volumes).await?,
            Write::DeletePod { node, uid, pod, volumes } => {
                let only = Preconditions { uid: Some(uid.clone()), resource_version: None };
                let params = DeleteParams::default().grace_period(0).preconditions(only);
                let pods = Untyped::of::<Pod>(&self.client, Some(&pod.namespace));
                // Detach before the deletion, because no plan retries once the pod is gone. Detach again afterwards,
                // because Kubernetes recreates attachments while the pod exists.
                self.detach(node, volumes).await?;
                remove(request("delete a pod of", node), &pods, &pod.name, &params).await?;
                self.detach(node, volumes).await?;
            }
        }
        tracing::info!(?write, "done");
        Ok(())
    }

    /// Returns the names of the cordoned Addax Nodes, without using a cache.
    async fn cordoned_nodes(&self, request: Request<'_>) -> Result<BTreeSet<String>, ActError> {
        let nodes = Untyped::of::<addax_api::Node>(&self.client, Some(&self.namespace)).api;
        let all = request.send(nodes.list(&ListParams::default())).await?;
        let cordoned = all.into_iter().filter(|node| node.data["status"]["kubernetes"]["cordoned"] == true);
        Ok(cordoned.filter_map(|node| node.metadata.name).collect())
    }

    /// Deletes the Kubernetes VolumeAttachments of volumes on a node. Kubernetes would otherwise wait six minutes for
    /// the kubelet to unmount them.
    async fn detach(&self, node: &str, volumes: &[String]) -> Result<(), ActError> {
        let request = Request { operation: "delete an attachment of", kind: Kind::Node.as_str(), name: node };
        let attachments = Untyped::of::<VolumeAttachment>(&self.client, None);
        for volume in volumes {
            // This is how Kubernetes names VolumeAttachments.
            let digest = Sha256::digest(format!("{volume}{CSI_DRIVER}{node}"));
            let digest: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
            remove(request, &attachments, &format!("csi-{digest}"), &DeleteParams::default()).await?;
        }
        Ok(())
    }

    async fn release(&self, request: Request<'_>, volumes: &[String]) -> Result<(), ActError> {
        let nodes = Untyped::of::<Node>(&self.client, None).api;
        let Some(node) = request.send(nodes.get_opt(request.name)).await? else { return Ok(()) };
        // This is how Kubernetes names CSI volumes.
        let names: Vec<Value> =
            volumes.iter().map(|volume| json!(format!("kubernetes.io/csi/{CSI_DRIVER}^{volume}"))).collect();
        let in_use = node.data["status"]["volumesInUse"].as_array().cloned().unwrap_or_default();
        let (released, kept): (Vec<Value>, Vec<Value>) = in_use.into_iter().partition(|name| names.contains(name));
        if !released.is_empty() {
            let patch = json!({"metadata": {"resourceVersion": node.metadata.resource_version}, "status": {"volumesInUse": kept}});
            request
                .send(nodes.patch_status(request.name, &PatchParams::apply(FIELD_MANAGER), &Patch::Merge(patch)))
                .await?;
        }
        Ok(())
    }

    /// Adds a taint unless the node has one with its key, or removes the one with its key and value.
    async fn taint(&self, request: Request<'_>, ours: Value, holds: bool) -> Result<(), ActError> {
        let nodes = Untyped::of::<Node>(&self.client, None).api;
        let node = request.send(nodes.get(request.name)).await?;
        let mut taints = node.data["spec"]["taints"].as_array().cloned().unwrap_or_default();
        taints.retain(|taint| holds || taint["key"] != ours["key"] || taint["value"] != ours["value"]);
        if holds && taints.iter().all(|taint| taint["key"] != ours["key"]) {
            taints.push(ours);
        }
        let patch =
            json!({"metadata": {"resourceVersion": node.metadata.resource_version}, "spec": {"taints": taints}});
        request.send(nodes.patch(request.name, &PatchParams::apply(FIELD_MANAGER), &Patch::Merge(patch))).await?;
        Ok(())
    }

    pub(super) async fn collect(&self, bundle: &ObjectRef, node: &str) -> Result<(), ActError> {
        let request = Request { operation: "write a part of", kind: bundle.kind.as_str(), name: &bundle.name };
        let parts = Untyped::of::<ConfigMap>(&self.client, Some(&self.namespace));
        let name = part_name(&bundle.name, node);
        // All nodes record their parts in the same status, and a node that loses that race repeats this action.
        let found = request.send(parts.api.get_metadata_opt(&name)).await?;
        if found
            .into_iter()
            .flat_map(|part| part.metadata.owner_references)
            .flatten()
            .any(|owner| owner.uid == bundle.uid)
        {
            return Ok(());
        }
        let archive = ByteString(self.agents.diagnose(node).await?.archive);
        let metadata = metadata(&name, node, (bundle.kind, &bundle.name, &bundle.uid));
        let part =
            json!({"apiVersion": "v1", "kind": parts.kind, "metadata": metadata, "binaryData": {PART_KEY: archive}});
        apply(request, &parts, &name, part).await
    }
}

async fn apply(request: Request<'_>, kind: &Untyped, name: &str, object: Value) -> Result<(), ActError> {
    request.send(kind.api.patch(name, &PatchParams::apply(FIELD_MANAGER).force(), &Patch::Apply(object))).await?;
    Ok(())
}

async fn remove(request: Request<'_>, kind: &Untyped, name: &str, params: &DeleteParams) -> Result<(), ActError> {
    match request.send(kind.api.delete(name, params)).await {
        Err(error) if error.code() != Some(404) => Err(error.into()),
        _ => Ok(()),
    }
}
