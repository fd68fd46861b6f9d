//! InstanceManager: created by the manager of its node. Its status mirrors what the agent runs.
//!
//! An engine that runs without an Engine object on this node is stale: the volume was detached or moved while the node
//! was unavailable. Its epoch has ended, so it cannot acknowledge writes, and this plan stops it. Replicas without an
//! object hold data, so they are reported as orphans instead (safe deletion, rule 22).

use std::collections::BTreeMap;

use addax_api::instance_manager::{Instance, InstanceKind};
use addax_api::{InstanceManager, InstanceManagerSpec, InstanceState, LABEL_NODE, NAMESPACE, name};
use addax_proto::engine_v1 as pb;
use jiff::Timestamp;

use crate::model::action::{Action, AgentCall, Object};
use crate::model::observed::{AgentView, Observed, Tabled};
use crate::model::patch;
use crate::{engine_image, orphan, rebuilds, support_bundle, upgrade};

/// Plans the actions for an InstanceManager.
pub fn plan(observed: &Observed, name: &str, now: Timestamp) -> Vec<Action> {
    let Some(old) = observed.instance_managers.get(name) else {
        return create(observed, name);
    };
    let node = old.spec.node_id.as_str();
    if observed.nodes.get(node).is_none() && !observed.is_alive(node, now) {
        return vec![Action::Delete { object: old.reference() }];
    }
    let mut more = Vec::new();
    let mut new = old.clone();
    let status = new.status.get_or_insert_default();
    match observed.agent(node) {
        Some(agent) => {
            status.current_state = InstanceState::Running;
            status.address = agent.address.clone();
            status.data_plane = agent.data_plane.clone();
            status.engine_incarnation = agent.data_plane_incarnation.clone();
            status.api_version = agent.api_version;
            status.instances = instances(agent);
            status.host_listener.clone_from(&agent.host_listener);
            status.paths = crate::paths::reports(observed, node, agent);
            status.version.clone_from(&agent.software.version);
            status.images = engine_image::on_node(observed, agent);
            if node == observed.this_node.name {
                more.extend(engine_image::deploy(observed, node, agent, now));
                more.extend(upgrade::step(observed, node, agent, status, now));
                more.extend(orphan::find(observed, node, agent));
                more.extend(crate::node::moves::follow(observed, node, agent));
                more.extend(support_bundle::contribute(observed, node));
            }
        }
        None => status.current_state = InstanceState::Unknown,
    }
    if node == observed.this_node.name {
        // The address is known locally, and it must be in the status before the event stream can be opened.
        status.address = observed.own_agent_address();
    }
    let mut actions = patch::patches(old, &new);
    actions.extend(stop_old_engines(observed, node, now));
    actions.extend(crate::paths::calls(observed, node, now));
    actions.extend(rebuilds::limit(observed, node, now));
    actions.extend(more);
    actions
}

fn create(observed: &Observed, name: &str) -> Vec<Action> {
    if name != observed.this_node.name {
        return Vec::new();
    }
    let spec = InstanceManagerSpec { node_id: name.to_owned() };
    let mut object = InstanceManager::new(name, spec);
    object.metadata.namespace = Some(NAMESPACE.to_owned());
    object.metadata.labels = Some([(LABEL_NODE.to_owned(), name.to_owned())].into());
    vec![Action::Create(Box::new(Object::InstanceManager(object)))]
}

fn instances(agent: &AgentView) -> BTreeMap<String, Instance> {
    let replicas = agent.replicas.iter().map(|(name, replica)| {
        let instance = Instance {
            kind: InstanceKind::Replica,
            state: replica.state,
            message: replica.message.clone(),
            id: replica.data_plane_incarnation.clone(),
        };
        (name.clone(), instance)
    });
    let engines = agent.engines.iter().map(|(volume, engine)| {
        let instance = Instance {
            kind: InstanceKind::Engine,
            state: engine.state,
            message: engine.message.clone(),
            id: engine.engine_incarnation.clone(),
        };
        (name::engine_name(volume), instance)
    });
    replicas.chain(engines).collect()
}

fn stop_old_engines(observed: &Observed, node: &str, now: Timestamp) -> Vec<Action> {
    let Some(agent) = observed.agent(node) else {
        return Vec::new();
    };
    let old = agent.engines.iter().filter(|(volume, engine)| {
        let stopped = matches!(engine.state, InstanceState::Stopped | InstanceState::Stopping);
        let wanted = observed.engine_of(volume).is_some_and(|object| object.spec.node_id == node);
        !stopped && !wanted
    });
    old.map(|(volume, _)| agent.ask(node, AgentCall::StopEngine(pb::StopEngineRequest { volume: volume.clone() }), now))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::builders::{agent, at, engine, instance_manager, node, observed};

    #[test]
    fn an_engine_whose_object_names_another_node_is_stopped() {
        let seen = observed()
            .with(node("n1"))
            .with(instance_manager("n1"))
            .with(agent("n1").running_engine("v", 1, &[]).running_engine("w", 1, &[]))
            .with(engine("v").on("n1"))
            .with(engine("w").on("n2"));
        let calls: Vec<Action> =
            plan(&seen, "n1", at(0)).into_iter().filter(|action| matches!(action, Action::Agent { .. })).collect();
        let call = AgentCall::StopEngine(pb::StopEngineRequest { volume: "w".to_owned() });
        assert_eq!(calls, [Action::Agent { node: "n1".to_owned(), call }]);
    }

    #[test]
    fn a_manager_creates_its_own_object_and_an_unresponsive_agent_is_unknown() {
        let seen = observed().me("n1");
        assert!(matches!(&plan(&seen, "n1", at(0))[..], [Action::Create(_)]));
        assert_eq!(plan(&seen, "n2", at(0)), []);
        let seen = seen.with(instance_manager("n1"));
        assert!(matches!(&plan(&seen, "n1", at(0))[..], [Action::Delete { .. }]), "it goes with its node");
        let seen = seen.with(crate::testing::builders::node("n1"));
        let actions = plan(&seen, "n1", at(0));
        let [Action::PatchStatus { patch, .. }] = &actions[..] else { panic!("{actions:?}") };
        assert_eq!(patch["status"]["currentState"], "unknown");
        let seen = seen.with(agent("n1"));
        let seen = seen.apply(&plan(&seen, "n1", at(0)));
        assert_eq!(plan(&seen, "n1", at(0)), []);
    }
}
