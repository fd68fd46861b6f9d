//! EngineImage: deploys every image to every agent. The status lists the nodes that lack the image, and the object is
//! not deleted while the image is in use.

use std::collections::BTreeMap;

use addax_api::engine_image::{CONDITION_DEPLOYED, CONDITION_IN_USE};
use addax_api::instance_manager::ImageStatus;
use addax_api::reason::DeploymentReason;
use addax_api::{EngineImage, InstanceState, condition};
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;

use crate::model::action::{Action, AgentCall, CallTarget};
use crate::model::observed::{AgentView, Observed, Tabled};
use crate::model::patch::{self, some};

/// The version of the agent's copy of the image, if its digest matches.
fn version<'a>(agent: &'a AgentView, name: &str, image: &EngineImage) -> Option<&'a String> {
    agent.software.images.get(name).filter(|(digest, _)| *digest == image.spec.sha256).map(|(_, version)| version)
}

/// The status of each image on an agent.
pub(crate) fn on_node(observed: &Observed, agent: &AgentView) -> BTreeMap<String, ImageStatus> {
    let status_of = |(name, image): (&str, &EngineImage)| {
        let failure = agent.failures.get(&CallTarget::Image(name.to_owned()));
        let version = version(agent, name, image).cloned().unwrap_or_default();
        let message = failure.filter(|_| version.is_empty()).map(|failure| failure.message.clone()).unwrap_or_default();
        (name.to_owned(), ImageStatus { version, message })
    };
    observed.engine_images.entries().map(status_of).collect()
}

/// Returns the calls that deploy missing images to an agent and remove deleted ones.
pub(crate) fn deploy(observed: &Observed, node: &str, agent: &AgentView, now: Timestamp) -> Vec<Action> {
    let lacking = observed.engine_images.entries().filter(|(name, image)| version(agent, name, image).is_none());
    let put = lacking.map(|(name, image)| {
        AgentCall::PutImage(pb::PutImageRequest {
            name: name.to_owned(),
            binary: image.spec.binary.clone(),
            sha256: image.spec.sha256.clone(),
        })
    });
    let surplus = agent.software.images.keys().filter(|name| observed.engine_images.get(name).is_none());
    put.chain(surplus.cloned().map(AgentCall::RemoveImage)).map(|call| agent.ask(node, call, now)).collect()
}

/// Why the node cannot run the image; `None` when it can.
pub(crate) fn lacks(observed: &Observed, node: &str, image: &str) -> Option<String> {
    let status = observed.instance_managers.get(node).and_then(|object| object.status.as_ref()?.images.get(image));
    match status {
        _ if image.is_empty() => None,
        _ if observed.engine_images.get(image).is_none() => Some(format!("there is no engine image {image}")),
        Some(status) if !status.version.is_empty() => None,
        Some(status) if !status.message.is_empty() => Some(format!("node {node}: {}", status.message)),
        _ => Some(format!("node {node} does not have engine image {image} yet")),
    }
}

/// Plans the actions for an EngineImage.
pub(crate) fn plan(observed: &Observed, name: &str, now: Timestamp) -> Vec<Action> {
    let Some(old) = observed.engine_images.get(name) else { return Vec::new() };
    let agents = || {
        let all =
            observed.instance_managers.entries().filter_map(|(node, object)| Some((node, object.status.as_ref()?)));
        all.filter(|(_, status)| status.current_state == InstanceState::Running)
    };
    let setting = (observed.settings_in_force().default_engine_image == name)
        .then(|| "the setting default-engine-image".to_owned());
    let nodes = agents().filter(|(_, status)| status.image == name).map(|(node, _)| format!("node {node}"));
    let volumes = observed.volumes.entries().filter(|(volume, object)| {
        let own =
            observed.engine_of(volume).filter(|engine| engine.spec.isolated).and_then(|engine| engine.status.as_ref());
        object.spec.engine_image == name || own.is_some_and(|status| status.image == name)
    });
    let users = some(setting.into_iter().chain(nodes).chain(volumes.map(|(volume, _)| format!("volume {volume}"))));

    let mut new = old.clone();
    if !old.is_deleting() {
        patch::hold(&mut new.metadata);
    } else if users.is_none() {
        patch::release(&mut new.metadata);
        return patch::patches(old, &new);
    }
    let status = new.status.get_or_insert_default();
    if let Some(found) =
        agents().filter_map(|(_, status)| status.images.get(name)).find(|found| !found.version.is_empty())
    {
        status.version.clone_from(&found.version);
    }
    let missing = some(agents().filter_map(|(node, _)| lacks(observed, node, name)));
    let is_refused = agents().filter_map(|(_, status)| status.images.get(name)).any(|found| !found.message.is_empty());
    let is_deployed = missing.is_none() && !status.version.is_empty();
    let reason = if is_deployed {
        DeploymentReason::Deployed.as_str()
    } else if is_refused {
        DeploymentReason::Rejected.as_str()
    } else {
        DeploymentReason::Deploying.as_str()
    };
    condition::set(&mut status.conditions, CONDITION_DEPLOYED, is_deployed, reason, &missing.unwrap_or_default(), now);
    let reason = if users.is_some() { "Used" } else { "Unused" };
    condition::set(&mut status.conditions, CONDITION_IN_USE, users.is_some(), reason, &users.unwrap_or_default(), now);
    patch::patches(old, &new)
}
