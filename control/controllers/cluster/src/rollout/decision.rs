//! Decides the next step of the rollout of agent pods. This module performs no I/O.
//!
//! *Flow.* For one node at a time, a pull pod fetches the new image, the outdated agent pod is deleted, and the pull
//! pod is deleted when the new agent works and all attached volumes are healthy. Until then, the pull pod marks the
//! node's replacement as *unverified*, so the rollout needs no other persistent state.
//!
//! *Invariants.* An agent pod is deleted only after its new image has run on its node, and never while another agent
//! pod is missing or terminating. The rollout moves to another node only if every up-to-date agent works and all
//! attached volumes are healthy. Only a node with an unverified replacement is exempt from these two conditions,
//! because its pod may be the cause of the failure that a rollback is meant to fix. The replacement of an agent that
//! does not work waits only for the volumes that have their engine or an in-sync replica on its node.
//!
//! A working agent is never replaced while its node has an [`NbdMount`], whose I/O would fail. Other nodes go first.
//!
//! # Example: a rollback of a defective image
//!
//! 1. The DaemonSet gets revision 2. The steps for node `a` are [`Step::Pull`], and then [`Step::Replace`].
//! 2. The new agent crashes. The step is [`Step::Blocked`], so node `b` keeps its agent.
//! 3. The operator rolls back to revision 1. The pull pod still marks `a` as unverified, so its agent is pulled and
//!    replaced again, even if a volume is degraded.
//! 4. The agent works and the volumes are healthy. [`Step::Finish`] deletes each pull pod, and the rollout is done.

/// Number of volumes that a message names, because the length of an event is limited.
const NAMED_VOLUMES_MAX: usize = 5;

/// An agent pod and the state of its node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Agent {
    pub name: String,
    pub uid: String,
    pub node: String,
    /// The revision of the pod, and the latest revision of its DaemonSet.
    pub revision: String,
    pub desired_revision: String,
    pub is_terminating: bool,
    /// Why the pod or its Addax Node is not ready.
    pub problem: Option<String>,
}

impl Agent {
    fn is_outdated(&self) -> bool {
        self.revision != self.desired_revision
    }
}

/// A pod that runs the image of a revision on a node and exits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pull {
    pub name: String,
    pub node: String,
    pub revision: String,
    /// The UID of the agent pod that is to be replaced.
    pub replaces: String,
    pub has_succeeded: bool,
    pub failure: Option<String>,
    /// Whether the node still reports the data plane that ran when this pod was created.
    pub reports_old_data_plane: bool,
}

/// A volume that the CSI driver of version 0.2 has attached through NBD.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NbdMount {
    pub volume: String,
    pub node: String,
    /// The pods that are known to use the volume, as `namespace/name`.
    pub pods: Vec<String>,
}

/// The inputs of a decision.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// Sorted by node name.
    pub agents: Vec<Agent>,
    pub pulls: Vec<Pull>,
    /// A DaemonSet that lacks a pod, or whose latest change Kubernetes has not processed.
    pub incomplete_daemon_set: Option<String>,
    /// Whether a manager is outdated or not ready. The status of its volumes may then be stale.
    pub managers_are_unavailable: bool,
    /// A volume that is attached and not healthy, or is being opened. If the next step replaces an agent that does not
    /// work, only the volumes that depend on its node count.
    pub unhealthy_volume: Option<String>,
    pub nbd_mounts: Vec<NbdMount>,
}

/// The next step of the rollout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Done,
    /// Wait for a condition that is normal during a rollout.
    Wait(String),
    /// Wait for a condition that may need an operator.
    Blocked(String),
    /// Create a pull pod for this agent.
    Pull(Agent),
    /// Delete this agent pod.
    Replace(Agent),
    /// Delete this pull pod, because the replacement on its node is verified.
    Finish(Pull),
    /// Delete this pull pod, because its revision is no longer desired.
    Cancel(Pull),
}

pub fn decide(observed: &Observed) -> Step {
    let Observed { agents, pulls, .. } = observed;
    if let Some(name) = &observed.incomplete_daemon_set {
        return Step::Wait(format!("waiting for Kubernetes to update DaemonSet {name} and create its pods"));
    }
    if pulls.is_empty() && !agents.iter().any(Agent::is_outdated) {
        return Step::Done;
    }
    if let Some(Agent { name, node, .. }) = agents.iter().find(|agent| agent.is_terminating) {
        return Step::Wait(format!("waiting for pod {name} on node {node} to terminate"));
    }
    let target = |pull: &Pull| agents.iter().find(|agent| agent.uid == pull.replaces);
    let is_obsolete = |pull: &&Pull| target(pull).is_some_and(|agent| agent.desired_revision != pull.revision);
    if let Some(pull) = pulls.iter().find(is_obsolete) {
        return Step::Cancel(pull.clone());
    }
    let unverified = || pulls.iter().filter(|pull| target(pull).is_none());
    let outdated = || agents.iter().filter(|agent| agent.is_outdated());
    if let Some(agent) = outdated().find(|agent| unverified().any(|pull| pull.node == agent.node)) {
        return preparation(agent, observed).unwrap_or_else(|| Step::Replace(agent.clone()));
    }

    let problem = |agent: &Agent| {
        let Agent { name, node, problem, .. } = agent;
        Some(format!("waiting for pod {name} on node {node}: {}", problem.as_ref()?))
    };
    if let Some(message) = agents.iter().filter(|agent| !agent.is_outdated()).find_map(problem) {
        return Step::Blocked(format!("{message}; if this persists, check the pod, or run `helm rollback`"));
    }
    if observed.managers_are_unavailable {
        return Step::Wait("waiting for all pods of DaemonSet addax-manager to be up to date and ready".to_owned());
    }
    let when_healthy = |step| match &observed.unhealthy_volume {
        Some(name) => Step::Blocked(format!(
            "waiting for volume {name} to be attached and healthy; if this persists, check its conditions or detach it"
        )),
        None => step,
    };
    if let Some(pull) = unverified().next() {
        if pull.reports_old_data_plane && agents.iter().any(|agent| agent.node == pull.node) {
            return Step::Wait(format!("waiting for node {} to report its new data plane", pull.node));
        }
        return when_healthy(Step::Finish(pull.clone()));
    }
    // An agent that does not work comes first, so that a working one is never stopped in addition to it.
    match outdated().min_by_key(|agent| (agent.problem.is_none(), nbd_step(agent, &observed.nbd_mounts).is_some())) {
        Some(agent) => preparation(agent, observed).unwrap_or_else(|| when_healthy(Step::Replace(agent.clone()))),
        None => Step::Done,
    }
}

/// The step that must precede the replacement of an agent, if there is one.
fn preparation(agent: &Agent, observed: &Observed) -> Option<Step> {
    nbd_step(agent, &observed.nbd_mounts).or_else(|| pull_step(agent, &observed.pulls))
}

/// The step that waits for the NBD mounts of a working agent's node, or `None` if there are none.
fn nbd_step(agent: &Agent, mounts: &[NbdMount]) -> Option<Step> {
    let node = &agent.node;
    let describe = |NbdMount { volume, pods, .. }: &NbdMount| match pods.as_slice() {
        [] => volume.clone(),
        [pod] => format!("{volume} (pod {pod})"),
        _ => format!("{volume} (pods {})", pods.join(", ")),
    };
    let mut names: Vec<String> = mounts.iter().filter(|mount| mount.node == *node).map(describe).collect();
    if names.is_empty() || agent.problem.is_some() {
        return None;
    }
    if names.len() > NAMED_VOLUMES_MAX {
        let others = names.split_off(NAMED_VOLUMES_MAX);
        names.push(format!("and {} more", others.len()));
    }
    Some(Step::Blocked(format!(
        "waiting for the pods on node {node} that use volumes through NBD, because a new agent would fail their I/O; \
         restart the pods, for example by draining the node, so that these volumes are detached and attached again: {}",
        names.join(", ")
    )))
}

/// The step that brings the agent's new image to its node, or `None` if the image has run there.
fn pull_step(agent: &Agent, pulls: &[Pull]) -> Option<Step> {
    let Some(Pull { name, node, has_succeeded, failure, .. }) = pulls.iter().find(|pull| pull.replaces == agent.uid)
    else {
        return Some(Step::Pull(agent.clone()));
    };
    match failure {
        _ if *has_succeeded => None,
        Some(failure) => Some(Step::Blocked(format!(
            "pod {name} cannot run the new image on node {node} ({failure}); correct the image, or delete that pod to \
             retry"
        ))),
        None => Some(Step::Wait(format!("waiting for pod {name} to pull the new image on node {node}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agent(node: &str, revision: &str, desired_revision: &str) -> Agent {
        let (node, uid) = (node.to_owned(), format!("{node}-{revision}"));
        let revision = revision.to_owned();
        let desired_revision = desired_revision.to_owned();
        Agent { name: uid.clone(), uid, node, revision, desired_revision, ..Agent::default() }
    }

    fn pulled(agent: &Agent) -> Pull {
        let Agent { node, uid, desired_revision, .. } = agent.clone();
        Pull { node, replaces: uid, revision: desired_revision, has_succeeded: true, ..Pull::default() }
    }

    /// Nodes a, b and c before a rollout from revision 1 to revision 2.
    fn upgraded() -> Observed {
        Observed { agents: ["a", "b", "c"].map(|node| agent(node, "1", "2")).into(), ..Observed::default() }
    }

    /// The same nodes after the pod of b was replaced.
    fn replaced() -> Observed {
        let mut observed = upgraded();
        observed.pulls.push(pulled(&observed.agents[1]));
        observed.agents[1] = agent("b", "2", "2");
        observed
    }

    fn desire(observed: &mut Observed, revision: &str) {
        for agent in &mut observed.agents {
            agent.desired_revision = revision.to_owned();
        }
    }

    /// Applies steps, each of which succeeds, until the rollout ends or waits. Returns them as text.
    fn run(observed: &mut Observed) -> String {
        let mut steps = Vec::new();
        for _ in 0..20 {
            match decide(observed) {
                Step::Done => return steps.join(", "),
                Step::Wait(message) | Step::Blocked(message) => return [steps, vec![message]].concat().join(", "),
                Step::Pull(agent) => {
                    steps.push(format!("pull {}", agent.node));
                    observed.pulls.push(pulled(&agent));
                }
                Step::Replace(old) => {
                    steps.push(format!("replace {}", old.node));
                    let new = agent(&old.node, &old.desired_revision, &old.desired_revision);
                    let uid = format!("{}-new", new.uid);
                    *observed.agents.iter_mut().find(|agent| **agent == old).unwrap() = Agent { uid, ..new };
                }
                Step::Finish(pull) | Step::Cancel(pull) => {
                    steps.push(format!("clean {}", pull.node));
                    observed.pulls.retain(|other| *other != pull);
                }
            }
        }
        panic!("the rollout does not end: {steps:?}");
    }

    #[track_caller]
    fn assert_begins(observed: &mut Observed, expected: &str) {
        let steps = run(observed);
        assert!(steps.starts_with(expected), "{steps}");
    }

    #[test]
    fn nodes_are_pulled_replaced_and_verified_one_at_a_time() {
        let expected = ["a", "b", "c"].map(|node| format!("pull {node}, replace {node}, clean {node}"));
        assert_eq!(run(&mut upgraded()), expected.join(", "));
    }

    #[test]
    fn an_unhealthy_volume_allows_only_the_pull() {
        let mut observed = Observed { unhealthy_volume: Some("v".to_owned()), ..upgraded() };
        assert_begins(&mut observed, "pull a, waiting for volume v");
    }

    #[test]
    fn a_failed_pull_stops_the_rollout_until_the_revision_changes() {
        let mut observed = upgraded();
        observed.pulls.push(Pull { has_succeeded: false, ..pulled(&observed.agents[0]) });
        assert!(matches!(decide(&observed), Step::Wait(_)));
        observed.pulls[0].failure = Some("ErrImagePull".to_owned());
        assert!(matches!(decide(&observed), Step::Blocked(_)));
        let mut fixed = observed.clone();
        desire(&mut fixed, "3");
        assert_begins(&mut fixed, "clean a, pull a, replace a");
        desire(&mut observed, "1");
        assert_eq!(run(&mut observed), "clean a");
    }

    #[test]
    fn the_next_node_waits_until_a_replacement_is_verified() {
        let cases: [(fn(&mut Observed), &str); 6] = [
            (|observed| observed.incomplete_daemon_set = Some("d".to_owned()), "waiting for Kubernetes"),
            (|observed| observed.agents[2].is_terminating = true, "waiting for pod c-1"),
            (|observed| observed.agents[1].problem = Some("crashed".to_owned()), "waiting for pod b-2"),
            (|observed| observed.managers_are_unavailable = true, "waiting for all pods"),
            (|observed| observed.pulls[0].reports_old_data_plane = true, "waiting for node b"),
            (|observed| observed.unhealthy_volume = Some("v".to_owned()), "waiting for volume v"),
        ];
        for (change, expected) in cases {
            let mut observed = replaced();
            change(&mut observed);
            assert_begins(&mut observed, expected);
        }
        assert_begins(&mut replaced(), "clean b, pull a");
    }

    #[test]
    fn a_rollback_or_a_fix_replaces_only_the_unverified_pod_while_a_volume_is_unhealthy() {
        for (revision, problem) in [("1", None), ("1", Some("crashed")), ("3", Some("crashed"))] {
            let mut observed = Observed { unhealthy_volume: Some("v".to_owned()), ..replaced() };
            observed.agents[1].problem = problem.map(str::to_owned);
            desire(&mut observed, revision);
            assert_begins(&mut observed, "pull b, replace b, waiting for volume v");
        }
    }

    #[test]
    fn an_outdated_agent_that_does_not_work_comes_first() {
        let mut observed = upgraded();
        observed.agents[2].problem = Some("the node is down".to_owned());
        assert_begins(&mut observed, "pull c, replace c, clean c, pull a");
    }

    fn nbd_mount(node: &str, volume: &str, pods: &[&str]) -> NbdMount {
        let pods = pods.iter().copied().map(str::to_owned).collect();
        NbdMount { volume: volume.to_owned(), node: node.to_owned(), pods }
    }

    #[test]
    fn a_node_with_nbd_mounts_comes_last_and_waits_until_they_are_gone() {
        let nbd_mounts = vec![nbd_mount("a", "v", &["shop/db-0"]), nbd_mount("a", "w", &[])];
        let mut observed = Observed { nbd_mounts, ..upgraded() };
        let steps = run(&mut observed);
        let others = "pull b, replace b, clean b, pull c, replace c, clean c, waiting for the pods on node a";
        assert!(steps.starts_with(others) && steps.ends_with(": v (pod shop/db-0), w"), "{steps}");
        observed.nbd_mounts.clear();
        assert_eq!(run(&mut observed), "pull a, replace a, clean a");
    }

    #[test]
    fn nbd_mounts_also_stop_a_pulled_or_unverified_agent_unless_it_does_not_work() {
        let mut after_pull = upgraded();
        after_pull.pulls.push(pulled(&after_pull.agents[1]));
        let mut rollback = replaced();
        desire(&mut rollback, "1");
        for mut observed in [after_pull, rollback] {
            observed.nbd_mounts = (0..7).map(|number| nbd_mount("b", &format!("v{number}"), &[])).collect();
            let steps = run(&mut observed);
            assert!(!steps.contains("replace b") && steps.ends_with("v4, and 2 more"), "{steps}");
            observed.agents[1].problem = Some("crashed".to_owned());
            assert!(run(&mut observed).contains("replace b"));
        }
    }

    #[test]
    fn the_removal_of_an_unverified_node_does_not_block_the_rollout() {
        let mut observed = replaced();
        observed.pulls[0].reports_old_data_plane = true;
        observed.agents.remove(1);
        assert_begins(&mut observed, "clean b, pull a");
    }
}
