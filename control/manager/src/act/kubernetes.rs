//! Writes to built-in Kubernetes objects. Their results are not put into the cache, so a write may be repeated until
//! its watch reports it.

use addax_api::kubernetes::{CSI_DRIVER, LABEL_AGENT_OF, budget_name};
use addax_api::support_bundle::{PART_KEY, part_name};
use addax_api::{GROUP, LABEL_NODE, VERSION};
use addax_plan::model::action::{Kind, ObjectRef};
use addax_plan::model::kubernetes::Write;
use addax_reconcile::Untyped;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{ActError, Actor, Call, FIELD_MANAGER, code};
use crate::datastore::kubernetes::OUT_OF_SERVICE;

/// Metadata for a per-node object that is garbage-collected with its owner.
fn metadata(name: &str, node: &str, (kind, owner, uid): (Kind, &str, &str)) -> Value {
    let owner = json!({"apiVersion": format!("{GROUP}/{VERSION}"), "kind": kind.as_str(), "name": owner, "uid": uid});
    json!({"name": name, "labels": {LABEL_NODE: node}, "ownerReferences": [owner]})
}

impl Actor {
    pub(super) async fn write_kubernetes(&self, write: &Write) -> Result<(), ActError> {
        self.check_alive()?;
        let call = |doing, name| Call { doing, kind: Kind::Node, name };
        match write {
            Write::Budget { node, uid, holds } => {
                let (call, name) = (call("write the disruption budget of", node), budget_name(node));
                let budgets = Untyped::of::<PodDisruptionBudget>(&self.client, Some(&self.namespace));
                let budget = json!({
                    "apiVersion": "policy/v1", "kind": budgets.kind, "metadata": metadata(&name, node, (Kind::Node, node, uid)),
                    "spec": {
                        "minAvailable": 1, "selector": {"matchLabels": {LABEL_AGENT_OF: node}},
                        "unhealthyPodEvictionPolicy": "AlwaysAllow",
                    },
                });
                match holds {
                    true => self.apply(call, &budgets, &name, budget).await?,
                    false => self.remove(call, &budgets, &name, &DeleteParams::default()).await?,
                }
            }
            Write::Taint { node, holds } => self.taint(call("write the taints of", node), *holds).await?,
            Write::DeletePod { node, uid, pod, volumes } => {
                let only = Preconditions { uid: Some(uid.clone()), resource_version: None };
                let params = DeleteParams::default().grace_period(0).preconditions(only);
                let pods = Untyped::of::<Pod>(&self.client, Some(&pod.namespace));
                // Detach before the deletion, because no plan retries once the pod is gone. Detach again afterwards,
                // because Kubernetes recreates attachments while the pod exists.
                self.detach(node, volumes).await?;
                self.remove(call("delete a pod of", node), &pods, &pod.name, &params).await?;
                self.detach(node, volumes).await?;
            }
        }
        tracing::info!(?write, "done");
        Ok(())
    }

    /// Deletes the Kubernetes VolumeAttachments of volumes on a node. Kubernetes would otherwise wait six minutes for
    /// the kubelet to unmount them.
    async fn detach(&self, node: &str, volumes: &[String]) -> Result<(), ActError> {
        let call = Call { doing: "delete an attachment of", kind: Kind::Node, name: node };
        let attachments = Untyped::of::<VolumeAttachment>(&self.client, None);
        for volume in volumes {
            // This is how Kubernetes names VolumeAttachments.
            let digest = Sha256::digest(format!("{volume}{CSI_DRIVER}{node}"));
            let digest: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
            self.remove(call, &attachments, &format!("csi-{digest}"), &DeleteParams::default()).await?;
        }
        Ok(())
    }

    async fn taint(&self, call: Call<'_>, holds: bool) -> Result<(), ActError> {
        let (nodes, (key, ours)) = (Untyped::of::<Node>(&self.client, None).api, OUT_OF_SERVICE);
        let node = self.ask(call, nodes.get(call.name)).await?;
        let mut taints = node.data["spec"]["taints"].as_array().cloned().unwrap_or_default();
        taints.retain(|taint| holds || taint["key"] != key || taint["value"] != ours);
        if holds && taints.iter().all(|taint| taint["key"] != key) {
            taints.push(json!({"key": key, "value": ours, "effect": "NoExecute"}));
        }
        let patch =
            json!({"metadata": {"resourceVersion": node.metadata.resource_version}, "spec": {"taints": taints}});
        self.ask(call, nodes.patch(call.name, &PatchParams::apply(FIELD_MANAGER), &Patch::Merge(patch))).await.map(drop)
    }

    pub(super) async fn collect(&self, bundle: &ObjectRef, node: &str) -> Result<(), ActError> {
        let call = Call { doing: "write a part of", kind: bundle.kind, name: &bundle.name };
        let (parts, name) =
            (Untyped::of::<ConfigMap>(&self.client, Some(&self.namespace)), part_name(&bundle.name, node));
        // All nodes record their parts in the same status, and a node that loses that race repeats this action.
        let found = self.ask(call, parts.api.get_metadata_opt(&name)).await?;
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
        self.apply(call, &parts, &name, part).await
    }

    async fn apply(&self, call: Call<'_>, kind: &Untyped, name: &str, object: Value) -> Result<(), ActError> {
        self.ask(call, kind.api.patch(name, &PatchParams::apply(FIELD_MANAGER).force(), &Patch::Apply(object)))
            .await
            .map(drop)
    }

    async fn remove(&self, call: Call<'_>, kind: &Untyped, name: &str, params: &DeleteParams) -> Result<(), ActError> {
        self.ask(call, kind.api.delete(name, params))
            .await
            .map(drop)
            .or_else(|error| if code(&error) == Some(404) { Ok(()) } else { Err(error) })
    }
}
