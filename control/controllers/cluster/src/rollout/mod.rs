//! Replaces outdated agent pods, one node at a time (ADR 50). `decision` has the rules; this module reads their inputs
//! and performs the steps.
//!
//! *Invariants.* All inputs are read from the API server, never from a cache. A step that relies on the health of
//! volumes runs only after every reconcile during [`SETTLE_PERIOD`] has chosen it, because a status can lag behind a
//! failure. Without a pending rollout, a reconcile reads only the DaemonSets and the pull pods.
//!
//! *Failures.* A failed reconcile is retried, and restarts the settle period, as does a restart of the process. Two
//! instances choose the same pod and delete it by UID. Events on the DaemonSet `addax-agent` report the progress.

mod decision;

use std::collections::BTreeMap;
use std::time::Duration;

use addax_api::access::Frontend;
use addax_api::kubernetes::GUARD;
use addax_api::volume::{Robustness, VolumeState};
use addax_api::volume_attachment::TicketType;
use addax_api::{InstanceManager, LABEL_NODE, NAMESPACE, Node, Replica, Volume, VolumeAttachment};
use addax_credentials::Error;
use addax_plan::model::action::Severity;
use addax_plan::model::observed::Tabled;
use addax_reconcile::events::EventWriter;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet};
use k8s_openapi::api::core::v1::{ObjectReference, Pod, PodTemplate};
use kube::api::{DeleteParams, ListParams, PostParams, Preconditions};
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::RECONCILE_TIMEOUT;
use decision::{Agent, NbdMount, Observed, Pull, Step, decide};

const POLL_INTERVAL: Duration = Duration::from_secs(5);
const SETTLE_PERIOD: Duration = Duration::from_secs(15);
/// Interval at which an unchanged step is reported again, because events expire and are rate-limited.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// Number of volumes that are held in memory.
const PAGE_SIZE: u32 = 500;

const AGENT: &str = "addax-agent";
const MANAGER: &str = "addax-manager";
/// Application name of the pull pods, and the prefix of their names.
const PULL: &str = "addax-pull";
const LABEL_NAME: &str = "app.kubernetes.io/name";
/// Label that Kubernetes sets on the pods and ControllerRevisions of a DaemonSet.
const LABEL_REVISION: &str = "controller-revision-hash";
/// Annotation of the DaemonSets whose pods this module replaces. Its value is `automatic`.
const ANNOTATION_ROLLOUT: &str = "addax.io/rollout";
/// Annotations of a pull pod: the revision that it pulls, and the agent pod and the data plane that are replaced.
const ANNOTATION_REVISION: &str = "addax.io/revision";
const ANNOTATION_REPLACES: &str = "addax.io/replaces";
const ANNOTATION_INCARNATION: &str = "addax.io/incarnation";

/// Runs until the future is dropped.
pub(super) async fn run(client: &Client) {
    let events = EventWriter::new(client.clone(), "addax.io/cluster-controller", "agent-rollout".to_owned());
    let mut rollout = Rollout::new(client.clone());
    let mut chosen = (Step::Done, Instant::now());
    let mut reported = (describe(&Step::Done), Instant::now());
    loop {
        let reconcile = async {
            let step = rollout.next_step().await?;
            if step != chosen.0 {
                chosen = (step.clone(), Instant::now());
            }
            if !needs_settling(&step) || chosen.1.elapsed() >= SETTLE_PERIOD {
                rollout.perform(&step).await?;
            }
            Ok::<_, Error>(describe(&step))
        };
        let result = timeout(RECONCILE_TIMEOUT, reconcile).await.unwrap_or_else(|late| Err(late.into()));
        let report = result.unwrap_or_else(|error| {
            chosen.0 = Step::Done;
            (Severity::Warning, "RolloutError", format!("cannot reconcile the agent pods: {error}; retrying"))
        });
        let is_due = report != describe(&Step::Done) && reported.1.elapsed() >= REPORT_INTERVAL;
        if report != reported.0 || is_due {
            reported = (report.clone(), Instant::now());
            let (severity, reason, message) = report;
            tracing::info!(reason, "agent rollout: {message}");
            if let Some(regarding) = &rollout.regarding {
                events.record(regarding.clone(), severity, reason, message).await;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn needs_settling(step: &Step) -> bool {
    matches!(step, Step::Replace(_) | Step::Finish(_))
}

/// The severity, reason and message of a step's event.
fn describe(step: &Step) -> (Severity, &'static str, String) {
    let normal = |reason, message| (Severity::Normal, reason, message);
    match step {
        Step::Done => normal("RolloutIdle", "no agent pod is waiting for an automatic replacement".to_owned()),
        Step::Wait(message) => normal("RolloutWaiting", message.clone()),
        Step::Blocked(message) => (Severity::Warning, "RolloutBlocked", message.clone()),
        Step::Pull(agent) => normal("RolloutPulling", format!("pulling the new image on node {}", agent.node)),
        Step::Replace(Agent { name, node, .. }) => {
            normal("RolloutReplacing", format!("replacing pod {name} on node {node}"))
        }
        Step::Finish(pull) => normal("RolloutVerifying", format!("verifying the new agent on node {}", pull.node)),
        Step::Cancel(pull) => normal("RolloutCanceled", format!("deleting the obsolete pod {}", pull.name)),
    }
}

/// Observes the rollout of agent pods.
pub struct Rollout {
    client: Client,
    /// The object on which events are reported.
    regarding: Option<ObjectReference>,
    /// The latest revision of each DaemonSet with automatic rollout, by revision hash.
    desired: BTreeMap<String, ControllerRevision>,
    /// The volume that last blocked the rollout. It is checked first, so that a long wait does not list all volumes.
    unhealthy_volume: Option<String>,
}

impl Rollout {
    /// Creates an observer. It sends no request yet.
    pub fn new(client: Client) -> Self {
        Self { client, regarding: None, desired: BTreeMap::new(), unhealthy_volume: None }
    }

    /// Describes the current step, or returns `None` if no rollout is pending. A rollout that the operator or
    /// Kubernetes performs also counts. This method changes no object.
    ///
    /// # Errors
    /// When a request to the API server fails.
    pub async fn pending(&mut self) -> kube::Result<Option<String>> {
        let step = self.next_step().await?;
        if step != Step::Done {
            return Ok(Some(describe(&step).2));
        }
        let sets = self.api::<DaemonSet>().list(&ListParams::default()).await?;
        Ok(sets.items.iter().find_map(other_rollout))
    }

    fn api<K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>>(&self) -> Api<K> {
        Api::namespaced(self.client.clone(), NAMESPACE)
    }

    async fn next_step(&mut self) -> kube::Result<Step> {
        let mut observed = self.observe().await?;
        // Volumes are numerous, so they are read only if the step can depend on them.
        if matches!(decide(&observed), Step::Pull(agent) | Step::Replace(agent) if agent.problem.is_none()) {
            observed.nbd_mounts = self.find_nbd_mounts().await?;
        }
        let step = decide(&observed);
        if needs_settling(&step) {
            let failed_node = match &step {
                Step::Replace(agent) if agent.problem.is_some() => Some(agent.node.as_str()),
                _ => None,
            };
            self.unhealthy_volume = self.find_unhealthy_volume(failed_node).await?;
            observed.unhealthy_volume.clone_from(&self.unhealthy_volume);
        }
        Ok(decide(&observed))
    }

    /// Reads all inputs except the volumes.
    async fn observe(&mut self) -> kube::Result<Observed> {
        let named = |name: &str| ListParams::default().labels(&format!("{LABEL_NAME}={name}"));
        let sets = self.api::<DaemonSet>().list(&ListParams::default()).await?.items;
        let pulls = self.api::<Pod>().list(&named(PULL)).await?.items;
        self.regarding = sets.iter().find(|set| set.name_any() == AGENT).map(|set| set.object_ref(&()));
        self.desired.clear();
        let is_available = |set: &DaemonSet| {
            is_updated(set) && set.status.as_ref().is_some_and(|own| own.number_ready >= own.desired_number_scheduled)
        };
        let managers_are_unavailable = sets.iter().any(|set| set.name_any() == MANAGER && !is_available(set));
        let mut observed = Observed { managers_are_unavailable, ..Observed::default() };
        let automatic = || sets.iter().filter(|set| annotation(*set, ANNOTATION_ROLLOUT) == "automatic");
        if pulls.is_empty() && automatic().all(is_updated) {
            return Ok(observed);
        }

        let nodes = self.api::<Node>().list(&ListParams::default()).await?;
        let ready: Vec<String> = nodes.iter().filter(|node| node.is_operational()).map(ResourceExt::name_any).collect();
        for set in automatic() {
            let name = set.name_any();
            // The template generation in a pod's labels would make unchanged pods outdated after a rollback.
            let revisions = self.api::<ControllerRevision>().list(&named(&name)).await?;
            let latest = revisions.into_iter().filter(|found| is_owned(found, set)).max_by_key(|found| found.revision);
            let mut pods = self.api::<Pod>().list(&named(&name)).await?.items;
            pods.retain(|pod| is_owned(pod, set));
            let is_complete = set.status.as_ref().is_some_and(|status| {
                status.observed_generation == set.metadata.generation
                    && usize::try_from(status.desired_number_scheduled).is_ok_and(|desired| pods.len() >= desired)
            });
            let Some(latest) = latest.filter(|_| is_complete) else {
                observed.incomplete_daemon_set = Some(name);
                continue;
            };
            observed.agents.extend(pods.iter().map(|pod| agent(pod, revision_of(&latest), &ready)));
            self.desired.insert(revision_of(&latest), latest);
        }
        observed.agents.sort_by(|a, b| a.node.cmp(&b.node));
        for pod in &pulls {
            let node = node_of(pod);
            let old = annotation(pod, ANNOTATION_INCARNATION);
            observed.pulls.push(Pull {
                name: pod.name_any(),
                revision: annotation(pod, ANNOTATION_REVISION).to_owned(),
                replaces: annotation(pod, ANNOTATION_REPLACES).to_owned(),
                has_succeeded: pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Succeeded")),
                failure: failure(pod),
                reports_old_data_plane: !old.is_empty() && self.incarnation(&node).await? == old,
                node,
            });
        }
        Ok(observed)
    }

    /// The incarnation ID of the data plane that the node last reported, or an empty string.
    async fn incarnation(&self, node: &str) -> kube::Result<String> {
        let found = self.api::<InstanceManager>().get_opt(node).await?;
        Ok(found.and_then(|found| found.status).map(|status| status.engine_incarnation).unwrap_or_default())
    }

    async fn find_nbd_mounts(&self) -> kube::Result<Vec<NbdMount>> {
        let mut on_nbd: BTreeMap<String, NbdMount> = BTreeMap::new();
        let mut params = ListParams::default().limit(PAGE_SIZE);
        loop {
            let page = self.api::<Volume>().list(&params).await?;
            on_nbd.extend(page.iter().filter_map(nbd_mount).map(|mount| (mount.volume.clone(), mount)));
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                break;
            }
        }
        let mut mounts = Vec::new();
        while !on_nbd.is_empty() {
            let page = self.api::<VolumeAttachment>().list(&params).await?;
            let of_pods = page.iter().filter(|attachment| is_for_pods(attachment));
            mounts.extend(of_pods.filter_map(|attachment| on_nbd.remove(&attachment.spec.volume)));
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                break;
            }
        }
        Ok(mounts)
    }

    /// With `failed_node`, only the volumes that depend on that node count. The others may be unable to recover until its
    /// agent is replaced.
    async fn find_unhealthy_volume(&self, failed_node: Option<&str>) -> kube::Result<Option<String>> {
        let mut replicas: Vec<String> = Vec::new();
        if let Some(node) = failed_node {
            let on_node = ListParams::default().labels(&format!("{LABEL_NODE}={node}"));
            let listed = self.api::<Replica>().list(&on_node).await?;
            replicas.extend(listed.iter().map(ResourceExt::name_any));
        }
        let blocks = |volume: &Volume| {
            is_unhealthy(volume) && failed_node.is_none_or(|node| depends_on(volume, node, &replicas))
        };
        let volumes = self.api::<Volume>();
        if let Some(name) = &self.unhealthy_volume
            && volumes.get_opt(name).await?.as_ref().is_some_and(blocks)
        {
            return Ok(Some(name.clone()));
        }
        let mut params = ListParams::default().limit(PAGE_SIZE);
        loop {
            let page = volumes.list(&params).await?;
            let found = page.iter().find(|volume| blocks(volume)).map(ResourceExt::name_any);
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if found.is_some() || params.continue_token.is_none() {
                return Ok(found);
            }
        }
    }

    async fn perform(&self, step: &Step) -> Result<(), Error> {
        let pods = self.api::<Pod>();
        match step {
            Step::Done | Step::Wait(_) | Step::Blocked(_) => {}
            Step::Pull(agent) => {
                let revision = self.desired.get(&agent.desired_revision).ok_or("the revision is unknown")?;
                let guard = self.api::<PodTemplate>().get(GUARD).await?;
                let pod = pull_pod(agent, revision, &guard, &self.incarnation(&agent.node).await?)?;
                pods.create(&PostParams::default(), &pod).await?;
            }
            Step::Replace(agent) => {
                let preconditions = Some(Preconditions { uid: Some(agent.uid.clone()), resource_version: None });
                pods.delete(&agent.name, &DeleteParams { preconditions, ..DeleteParams::default() }).await?;
            }
            Step::Finish(pull) | Step::Cancel(pull) => _ = pods.delete(&pull.name, &DeleteParams::default()).await?,
        }
        Ok(())
    }
}

fn annotation<'a>(object: &'a impl ResourceExt, key: &str) -> &'a str {
    object.annotations().get(key).map_or("", String::as_str)
}

fn revision_of(object: &impl ResourceExt) -> String {
    object.labels().get(LABEL_REVISION).cloned().unwrap_or_default()
}

fn is_owned(object: &impl ResourceExt, set: &DaemonSet) -> bool {
    object.owner_references().iter().any(|owner| Some(&owner.uid) == set.metadata.uid.as_ref())
}

/// Whether every node of the DaemonSet has a pod of the latest revision.
fn is_updated(set: &DaemonSet) -> bool {
    set.status.as_ref().is_some_and(|status| {
        status.observed_generation == set.metadata.generation
            && status.updated_number_scheduled.unwrap_or(0) >= status.desired_number_scheduled
    })
}

/// Describes the pending rollout of an agent DaemonSet whose pods this module does not replace.
fn other_rollout(set: &DaemonSet) -> Option<String> {
    let name = set.name_any();
    if !name.starts_with(AGENT) || annotation(set, ANNOTATION_ROLLOUT) == "automatic" || is_updated(set) {
        return None;
    }
    let remedy = match set.spec.as_ref().and_then(|spec| spec.update_strategy.as_ref()?.type_.as_deref()) {
        Some("OnDelete") => "its update strategy is OnDelete, so delete them one node at a time",
        _ => "wait until Kubernetes has replaced them",
    };
    Some(format!("DaemonSet {name} has outdated pods; {remedy} (see docs/limits/upgrades.md)"))
}

/// Whether the volume is in use or about to be, and is not both attached and healthy.
pub fn is_unhealthy(volume: &Volume) -> bool {
    volume.status.as_ref().is_some_and(|status| match status.state {
        VolumeState::Attached => status.robustness != Robustness::Healthy,
        VolumeState::Attaching => true,
        // A volume whose engine has failed passes through these states before it is opened again.
        VolumeState::Detaching | VolumeState::Detached => volume.node().is_some(),
        VolumeState::Creating | VolumeState::Deleting => false,
    })
}

/// Whether the volume has its engine on the node, or one of the node's `replicas` in its in-sync set. A data plane can
/// serve both while its agent does not work.
fn depends_on(volume: &Volume, node: &str, replicas: &[String]) -> bool {
    volume.status.as_ref().is_some_and(|status| {
        let mut in_sync = status.config.iter().flat_map(|config| &config.in_sync);
        status.current_node_id == node || in_sync.any(|name| replicas.contains(name))
    })
}

/// Describes a volume that is attached through NBD. It is a mount only if its attachment [`is_for_pods`].
fn nbd_mount(volume: &Volume) -> Option<NbdMount> {
    let status = volume.status.as_ref()?;
    if volume.frontend() != Frontend::Nbd || status.current_node_id.is_empty() {
        return None;
    }
    let workload = status.kubernetes.clone().unwrap_or_default();
    let (namespace, _) = workload.persistent_volume_claim.split_once('/').unwrap_or_default();
    let pods = workload.pods.iter().map(|pod| format!("{namespace}/{pod}")).collect();
    Some(NbdMount { volume: volume.name_any(), node: status.current_node_id.clone(), pods })
}

/// Whether the CSI driver has requested the volume. Tools and jobs have other tickets.
fn is_for_pods(attachment: &VolumeAttachment) -> bool {
    attachment.spec.tickets.values().any(|ticket| ticket.type_ == TicketType::CsiAttacher)
}

/// The node of a pod. Until the pod of a DaemonSet is scheduled, only its node affinity names the node.
fn node_of(pod: &Pod) -> String {
    let find = || {
        let spec = pod.spec.as_ref()?;
        spec.node_name.clone().or_else(|| {
            let affinity = spec.affinity.as_ref()?.node_affinity.as_ref()?;
            let terms = &affinity.required_during_scheduling_ignored_during_execution.as_ref()?.node_selector_terms;
            terms.first()?.match_fields.as_ref()?.first()?.values.as_ref()?.first().cloned()
        })
    };
    find().unwrap_or_default()
}

/// The reason why a pod cannot be scheduled or cannot run, if Kubernetes reports one.
fn failure(pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref()?;
    let waiting = status.container_statuses.iter().flatten().filter_map(|own| own.state.as_ref()?.waiting.as_ref());
    let unscheduled = status.conditions.iter().flatten().filter(|own| own.type_ == "PodScheduled");
    let reasons = waiting.map(|own| &own.reason).chain(unscheduled.map(|own| &own.reason)).chain([&status.reason]);
    reasons.flatten().find(|reason| *reason != "ContainerCreating").cloned()
}

fn agent(pod: &Pod, desired_revision: String, ready_nodes: &[String]) -> Agent {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let node = node_of(pod);
    let problem = if conditions.any(|own| own.type_ == "Ready" && own.status == "True") {
        (!ready_nodes.contains(&node)).then(|| "the Addax Node is not ready, or its data plane cannot start".to_owned())
    } else {
        Some(format!("the pod is not ready{}", failure(pod).map(|why| format!(" ({why})")).unwrap_or_default()))
    };
    Agent {
        name: pod.name_any(),
        uid: pod.uid().unwrap_or_default(),
        node,
        revision: revision_of(pod),
        desired_revision,
        is_terminating: pod.metadata.deletion_timestamp.is_some(),
        problem,
    }
}

/// An unprivileged pod that prints the version of the revision's image. The chart's admission policy allows no other.
///
/// It has the labels, annotations and security contexts of the `guard` pods, which follow the cluster's policies.
fn pull_pod(
    agent: &Agent,
    revision: &ControllerRevision,
    guard: &PodTemplate,
    incarnation: &str,
) -> Result<Pod, Error> {
    let data = serde_json::to_value(&revision.data)?;
    let template = &data["spec"]["template"]["spec"];
    let container = &template["containers"][0];
    let guard = serde_json::to_value(&guard.template)?;
    let mut labels = guard["metadata"]["labels"].clone();
    labels[LABEL_NAME] = json!(PULL);
    let mut annotations = guard["metadata"]["annotations"].clone();
    annotations[ANNOTATION_REVISION] = json!(agent.desired_revision);
    annotations[ANNOTATION_REPLACES] = json!(agent.uid);
    annotations[ANNOTATION_INCARNATION] = json!(incarnation);
    Ok(serde_json::from_value(json!({
        "metadata": {
            "name": format!("{PULL}-{}", agent.uid),
            "labels": labels,
            "annotations": annotations,
            // A drain needs the pod to have a controller. The DaemonSet would release a pod that it does not select.
            "ownerReferences": [{
                "apiVersion": "apps/v1", "kind": "ControllerRevision", "controller": true,
                "name": revision.name_any(), "uid": revision.uid(),
            }],
        },
        "spec": {
            "nodeName": agent.node,
            "restartPolicy": "OnFailure",
            "automountServiceAccountToken": false,
            "terminationGracePeriodSeconds": 0,
            "tolerations": [{"operator": "Exists"}],
            "priorityClassName": template["priorityClassName"],
            "imagePullSecrets": template["imagePullSecrets"],
            "securityContext": guard["spec"]["securityContext"],
            "containers": [{
                "name": "pull",
                "image": container["image"],
                "imagePullPolicy": container["imagePullPolicy"],
                "args": ["--version"],
                "resources": guard["spec"]["containers"][0]["resources"],
                "securityContext": guard["spec"]["containers"][0]["securityContext"],
            }],
        },
    }))?)
}

#[cfg(test)]
mod tests {
    use addax_api::kubernetes::Workload;
    use addax_api::{Volume, VolumeConfig, VolumeSpec, VolumeStatus};
    use serde_json::json;

    use super::{DaemonSet, Frontend, VolumeAttachment, depends_on, is_for_pods, nbd_mount, other_rollout};

    #[test]
    fn an_nbd_mount_is_an_attached_nbd_volume_with_a_ticket_of_the_csi_driver() {
        let pods_of = |frontend, node: &str| {
            let pods = vec!["db-0".to_owned()];
            let kubernetes =
                Some(Workload { persistent_volume_claim: "shop/data".to_owned(), pods, ..Workload::default() });
            let status = VolumeStatus { current_node_id: node.to_owned(), kubernetes, ..VolumeStatus::default() };
            let spec = VolumeSpec { frontend, ..VolumeSpec::with_size(1 << 20) };
            nbd_mount(&Volume { status: Some(status), ..Volume::new("v", spec) }).map(|mount| mount.pods)
        };
        assert_eq!(pods_of(Frontend::Nbd, "a"), Some(vec!["shop/db-0".to_owned()]));
        assert_eq!(pods_of(Frontend::Nbd, ""), None);
        assert_eq!(pods_of(Frontend::Nvmf, "a"), None);
        for (type_, expected) in [("csi-attacher", true), ("api", false), ("restore", false)] {
            let spec = json!({"volume": "v", "tickets": {"t": {"type": type_, "nodeID": "a"}}});
            assert_eq!(is_for_pods(&VolumeAttachment::new("v", serde_json::from_value(spec).unwrap())), expected);
        }
    }

    #[test]
    fn a_volume_depends_on_the_nodes_of_its_engine_and_its_in_sync_replicas() {
        let config = Some(VolumeConfig { in_sync: vec!["v-b".to_owned()], ..VolumeConfig::default() });
        let status = VolumeStatus { current_node_id: "a".to_owned(), config, ..VolumeStatus::default() };
        let volume = Volume { status: Some(status), ..Volume::new("v", VolumeSpec::with_size(1 << 20)) };
        assert_eq!(["a", "b", "c"].map(|node| depends_on(&volume, node, &[format!("v-{node}")])), [true, true, false]);
    }

    #[test]
    fn outdated_agent_pods_are_pending_without_an_automatic_rollout() {
        for (name, observed, updated, is_pending) in [
            ("addax-agent", 2, 3, false),
            ("addax-agent", 2, 2, true),
            ("addax-agent-spdk", 1, 3, true),
            ("other", 2, 0, false),
        ] {
            let mut set = DaemonSet::default();
            set.spec.get_or_insert_default().update_strategy.get_or_insert_default().type_ = Some("OnDelete".into());
            set.metadata.name = Some(name.to_owned());
            set.metadata.generation = Some(2);
            let status = set.status.get_or_insert_default();
            status.observed_generation = Some(observed);
            status.desired_number_scheduled = 3;
            status.updated_number_scheduled = Some(updated);
            assert_eq!(other_rollout(&set).is_some_and(|message| message.contains("delete them")), is_pending);
        }
    }
}
