//! Watches of built-in Kubernetes objects. Only the fields that plans need are kept.
//!
//! The Node, its pods and its PodDisruptionBudget are watched by name for each node that this manager owns, so the
//! cluster's pods are never all listed. If the API server lacks a kind, as the embedded one does, that kind is
//! requested only once. No plan waits for these watches.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use addax_api::NAMESPACE;
use addax_api::claim::ClaimSpec;
use addax_api::disk_selector::{self, DiskSelector};
use addax_api::kubernetes::{CSI_DRIVER, LABEL_ZONE, SETTINGS_CONFIG_MAP, TAINT_UNREACHABLE, budget_name};
use addax_plan::model::action::{Key, Kind};
use addax_plan::model::kubernetes::{ForeignVolume, KubeNode, NodeView, PersistentVolume, Pod, job_labels};
use addax_plan::model::observed::{Observed, Tabled};
use addax_plan::related;
use addax_reconcile::{RawObject, Untyped, named, watch};
use futures::StreamExt;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::api::DynamicObject;
use kube::runtime::watcher::{Config, Error, Event};
use kube::{Client, ResourceExt};
use serde_json::Value;
use tokio_util::task::AbortOnDropHandle;

use super::Datastore;

/// The key of the taint that makes Kubernetes release a node's pods and volumes, and the value that marks it as added
/// by a manager.
pub(crate) const OUT_OF_SERVICE: (&str, &str) = ("node.kubernetes.io/out-of-service", "addax");

/// Keeps the results of `extract` for the selected objects by uid, and passes all of them to `tell` after each list
/// and each change. Returns only if the API server does not have the kind.
async fn follow<T: PartialEq>(
    kind: Untyped,
    store: &Datastore,
    fields: String,
    extract: fn(&DynamicObject) -> Option<T>,
    tell: impl Fn(&BTreeMap<String, T>),
) {
    let mut known = BTreeMap::new();
    let mut events = watch(&kind, Config::default().fields(&fields), store.watches_stale.clone());
    // Stores the new state of an object, and returns whether it differs.
    let update = |known: &mut BTreeMap<String, T>, object: &RawObject, exists: bool| {
        let uid = object.uid().unwrap_or_default();
        let new = object.decode::<DynamicObject>().ok().and_then(|object| extract(&object)).filter(|_| exists);
        let differs = known.remove(&uid) != new;
        known.extend(new.map(|new| (uid, new)));
        differs
    };
    while let Some(event) = events.next().await {
        match event {
            Ok(Event::Init) => known.clear(),
            Ok(Event::InitApply(object)) => _ = update(&mut known, &object, true),
            Ok(Event::InitDone) => tell(&known),
            Ok(ref event @ (Event::Apply(ref object) | Event::Delete(ref object))) => {
                if update(&mut known, object, matches!(event, Event::Apply(_))) {
                    tell(&known);
                }
            }
            Err(Error::InitialListFailed(kube::Error::Api(status))) if status.code == 404 => return,
            Err(error) => store.metrics.interrupted(&kind.kind, &error),
        }
    }
}

impl Datastore {
    fn change_kubernetes(&self, change: impl FnOnce(&mut Observed) -> Vec<Key>) {
        let keys = change(&mut self.lock().observed);
        self.wake(keys);
        self.kubernetes_changed.notify_one();
    }

    fn change_node_view(&self, node: &str, change: impl FnOnce(&mut NodeView)) {
        self.change_kubernetes(|observed| {
            observed.kubernetes.nodes.get_mut(node).map(change);
            related::of_kubernetes_node(observed, node)
        });
    }
}

/// Runs all of these watches until it is dropped.
pub(crate) async fn run(store: Arc<Datastore>, client: Client) {
    let entries =
        |object: &DynamicObject| serde_json::from_value::<BTreeMap<String, String>>(object.data["data"].clone()).ok();
    let settings = follow(
        Untyped::of::<core::ConfigMap>(&client, Some(NAMESPACE)),
        &store,
        named(SETTINGS_CONFIG_MAP),
        entries,
        |all| {
            store.change_kubernetes(|observed| {
                observed.kubernetes.settings = Some(all.values().flat_map(BTreeMap::clone).collect());
                related::all_of(observed, Kind::Setting)
            });
        },
    );
    let selectors = follow(
        Untyped::of::<core::ConfigMap>(&client, Some(NAMESPACE)),
        &store,
        named(disk_selector::CONFIG_MAP),
        entries,
        |all| {
            let valid = all.values().flatten().filter_map(|(name, json)| selector(name, json)).collect();
            store.change_kubernetes(|observed| {
                observed.kubernetes.disk_selectors = Some(valid);
                vec![Key::new(Kind::Node, &observed.this_node.name)]
            });
        },
    );
    let any_volume = |object: &DynamicObject| Some((persistent_volume(object), foreign_volume(object)));
    let volumes =
        follow(Untyped::of::<core::PersistentVolume>(&client, None), &store, String::new(), any_volume, |all| {
            let new: BTreeMap<String, PersistentVolume> = all.values().filter_map(|(own, _)| own.clone()).collect();
            let foreign = all.values().filter_map(|(_, foreign)| foreign.clone()).collect();
            store.change_kubernetes(|observed| {
                let old = observed.kubernetes.volumes.take();
                let changed = observed
                    .volumes
                    .names()
                    .filter(|name| old.as_ref().is_none_or(|old| old.get(*name) != new.get(*name)));
                let keys = changed
                    .map(|name| Key::new(Kind::Volume, name))
                    .chain(related::all_of(observed, Kind::Node))
                    .collect();
                observed.kubernetes.volumes = Some(new);
                observed.kubernetes.foreign_volumes = Some(foreign);
                keys
            });
        });
    let claim = |object: &DynamicObject| {
        let volume = object.data["spec"]["volumeName"].as_str()?.to_owned();
        Some(((volume, format!("{}/{}", object.namespace()?, object.name_any())), job_labels(object.labels())))
    };
    let claims =
        follow(Untyped::of::<core::PersistentVolumeClaim>(&client, None), &store, String::new(), claim, |all| {
            let new: BTreeMap<_, _> = all.values().cloned().collect();
            store.change_kubernetes(|observed| {
                let old = observed.kubernetes.job_labels.take();
                let changed = observed.kubernetes.volumes.iter().flatten().filter(|(_, volume)| {
                    let key = (volume.name.clone(), volume.claim.clone());
                    old.as_ref().is_none_or(|old| old.get(&key) != new.get(&key))
                });
                let keys = changed.map(|(name, _)| Key::new(Kind::Volume, name)).collect();
                observed.kubernetes.job_labels = Some(new);
                keys
            });
        });
    let volumes = async {
        volumes.await;
        // The API server has no PersistentVolumes.
        store.change_kubernetes(|observed| {
            observed.kubernetes.foreign_volumes = Some(Vec::new());
            Vec::new()
        });
    };
    let set_attachments = |all: &BTreeMap<String, (String, String)>| {
        store.change_kubernetes(|observed| {
            let own = all.values().filter(|(node, _)| *node == observed.this_node.name);
            observed.kubernetes.foreign_attachments = Some(own.map(|(_, volume)| volume.clone()).collect());
            Vec::new()
        });
    };
    let attachments = async {
        follow(
            Untyped::of::<VolumeAttachment>(&client, None),
            &store,
            String::new(),
            foreign_attachment,
            &set_attachments,
        )
        .await;
        set_attachments(&BTreeMap::new());
    };
    tokio::join!(settings, selectors, volumes, claims, attachments, follow_owned(&store, &client));
}

fn selector(name: &str, json: &str) -> Option<(String, DiskSelector)> {
    let parsed = DiskSelector::parse(name, json);
    if let Err(error) = &parsed {
        tracing::warn!(config_map = disk_selector::CONFIG_MAP, name, %error, "ignoring an invalid disk selector");
    }
    Some((name.to_owned(), parsed.ok()?))
}

async fn follow_owned(store: &Arc<Datastore>, client: &Client) {
    let mut followed = BTreeMap::new();
    loop {
        let owned: BTreeSet<String> = store.read(|observed| {
            observed
                .nodes
                .iter()
                .filter(|node| node.owner() == observed.this_node.name)
                .map(ResourceExt::name_any)
                .collect()
        });
        followed.retain(|node, _| owned.contains(node));
        store.lock().observed.kubernetes.nodes.retain(|node, _| owned.contains(node));
        for node in owned {
            store.lock().observed.kubernetes.nodes.entry(node.clone()).or_default();
            followed.entry(node.clone()).or_insert_with(|| {
                AbortOnDropHandle::new(tokio::spawn(follow_node(store.clone(), client.clone(), node)))
            });
        }
        store.nodes_changed.notified().await;
    }
}

async fn follow_node(store: Arc<Datastore>, client: Client, name: String) {
    let itself = follow(Untyped::of::<core::Node>(&client, None), &store, named(&name), node, |all| {
        store.change_node_view(&name, |view| view.node = Some(all.values().next().cloned()));
    });
    let pods = follow(Untyped::of::<core::Pod>(&client, None), &store, format!("spec.nodeName={name}"), pod, |all| {
        store.change_node_view(&name, |view| view.pods = Some(all.clone()));
    });
    let budget = follow(
        Untyped::of::<PodDisruptionBudget>(&client, Some(NAMESPACE)),
        &store,
        named(&budget_name(&name)),
        |_| Some(()),
        |all| {
            store.change_node_view(&name, |view| view.has_budget = Some(!all.is_empty()));
        },
    );
    tokio::join!(itself, pods, budget);
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Taints that autoscalers set instead of a cordon before they drain a node.
const DRAIN_TAINTS: [&str; 3] = ["karpenter.sh/disrupted", "karpenter.sh/disruption", "ToBeDeletedByClusterAutoscaler"];

fn is_cordoned(spec: &Value) -> bool {
    let mut keys = items(&spec["taints"]).filter_map(|taint| taint["key"].as_str());
    spec["unschedulable"] == true || keys.any(|key| DRAIN_TAINTS.contains(&key))
}

fn node(object: &DynamicObject) -> Option<KubeNode> {
    let spec = &object.data["spec"];
    let (key, ours) = OUT_OF_SERVICE;
    Some(KubeNode {
        ready: items(&object.data["status"]["conditions"])
            .any(|found| found["type"] == "Ready" && found["status"] == "True"),
        cordoned: is_cordoned(spec),
        zone: object.labels().get(LABEL_ZONE).cloned().unwrap_or_default(),
        labels: object.labels().clone(),
        out_of_service: items(&spec["taints"]).find(|taint| taint["key"] == key).map(|taint| taint["value"] == ours),
        tainted_unreachable: items(&spec["taints"]).any(|taint| taint["key"] == TAINT_UNREACHABLE),
    })
}

fn pod(object: &DynamicObject) -> Option<Pod> {
    let namespace = object.namespace()?;
    let name = object.name_any();
    let claim = |volume: &Value| match volume.get("ephemeral") {
        Some(_) => Some(format!("{namespace}/{name}-{}", volume["name"].as_str()?)),
        None => Some(format!("{namespace}/{}", volume["persistentVolumeClaim"]["claimName"].as_str()?)),
    };
    let claims: Vec<String> = items(&object.data["spec"]["volumes"]).filter_map(claim).collect();
    let controller = object.owner_references().iter().find(|owner| owner.controller == Some(true));
    let controller = controller.map(|owner| owner.kind.clone()).unwrap_or_default();
    // A force-deleted pod may remain because of its finalizers.
    let is_over = matches!(object.data["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
        || object.metadata.deletion_grace_period_seconds == Some(0);
    let running = object.data["status"]["phase"] == "Running";
    (!claims.is_empty() && !is_over).then_some(Pod { namespace, name, controller, claims, running })
}

fn persistent_volume(object: &DynamicObject) -> Option<(String, PersistentVolume)> {
    let spec = Some(&object.data["spec"]).filter(|spec| spec["csi"]["driver"] == CSI_DRIVER)?;
    // A released PersistentVolume does not belong to a later PersistentVolumeClaim of the same name.
    let claim = spec["claimRef"]["namespace"]
        .as_str()
        .zip(spec["claimRef"]["name"].as_str())
        .filter(|_| object.data["status"]["phase"] != "Released");
    let claim = claim.map(|(namespace, name)| format!("{namespace}/{name}")).unwrap_or_default();
    let volume = PersistentVolume { name: object.name_any(), claim, spec: ClaimSpec::of_persistent_volume(spec) };
    Some((spec["csi"]["volumeHandle"].as_str()?.to_owned(), volume))
}

/// Returns the node and the PersistentVolume of another driver's VolumeAttachment.
fn foreign_attachment(object: &DynamicObject) -> Option<(String, String)> {
    let spec = Some(&object.data["spec"]).filter(|spec| spec["attacher"] != CSI_DRIVER)?;
    Some((spec["nodeName"].as_str()?.to_owned(), spec["source"]["persistentVolumeName"].as_str()?.to_owned()))
}

fn foreign_volume(object: &DynamicObject) -> Option<ForeignVolume> {
    let spec = Some(&object.data["spec"]).filter(|spec| spec["csi"]["driver"] != CSI_DRIVER)?;
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let name = object.name_any();
    let handles =
        ["/csi/volumeHandle", "/awsElasticBlockStore/volumeID", "/gcePersistentDisk/pdName", "/cinder/volumeID"];
    if let Some(handle) = handles.into_iter().find_map(|field| text(spec.pointer(field)?)) {
        return Some(ForeignVolume { name, handle, ..ForeignVolume::default() });
    }
    let is_device = |path: &String| spec["hostPath"]["type"] == "BlockDevice" || path.starts_with("/dev/");
    let path = text(&spec["local"]["path"]).or_else(|| text(&spec["hostPath"]["path"]).filter(is_device))?;
    let expression = |found: &Value| Some((text(&found["key"])?, items(&found["values"]).filter_map(text).collect()));
    let term = |term: &Value| {
        items(&term["matchExpressions"]).filter(|found| found["operator"] == "In").filter_map(expression).collect()
    };
    let affinity = items(&spec["nodeAffinity"]["required"]["nodeSelectorTerms"]).map(term).collect();
    Some(ForeignVolume { name, path, affinity, ..ForeignVolume::default() })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{foreign_volume, is_cordoned};

    #[test]
    fn the_volumes_of_other_drivers_keep_their_handle_or_their_path() {
        let of = |spec| {
            let object = serde_json::from_value(json!({"metadata": {"name": "pv"}, "spec": spec})).unwrap();
            foreign_volume(&object).map(|found| format!("{}{} {:?}", found.handle, found.path, found.affinity))
        };
        let expressions = json!([{"key": "a", "operator": "In", "values": ["b"]}, {"key": "c", "operator": "Exists"}]);
        let affinity = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": expressions}]}});
        for (spec, expected) in [
            (json!({"csi": {"driver": "csi.addax.io", "volumeHandle": "v"}}), None),
            (json!({"csi": {"driver": "other", "volumeHandle": "v"}}), Some("v []")),
            (json!({"local": {"path": "/mnt/a"}, "nodeAffinity": affinity}), Some(r#"/mnt/a [[("a", ["b"])]]"#)),
            (json!({"hostPath": {"path": "/dev/sdb"}}), Some("/dev/sdb []")),
            (json!({"hostPath": {"path": "/srv"}}), None),
        ] {
            assert_eq!(of(spec).as_deref(), expected);
        }
    }

    #[test]
    fn the_taint_of_an_autoscaler_counts_as_a_cordon() {
        assert!(is_cordoned(&json!({"unschedulable": true})));
        assert!(is_cordoned(&json!({"taints": [{"key": "karpenter.sh/disrupted"}]})));
        assert!(!is_cordoned(&json!({"taints": [{"key": "DeletionCandidateOfClusterAutoscaler"}]})));
    }
}
