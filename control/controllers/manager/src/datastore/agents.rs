//! The agents' reported state in the cache.
//!
//! Call responses and the event stream report the same objects. The stream reports every change and is therefore
//! authoritative: a response is stored only if the stream has not reported that object since the call started.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use addax_plan::model::action::{CallTarget, Key, Kind};
use addax_plan::model::observed::{AgentEngine, AgentReplica, AgentView, CallFailure, Observed, Software, SystemDisk};
use addax_plan::model::reach::AgentReach;
use addax_plan::related;
use addax_proto::engine_v1 as pb;
use jiff::{SignedDuration, Timestamp};

use super::{CachedState, Datastore};

/// Delay after the first failure of a call.
const FIRST_RETRY: Duration = Duration::from_millis(500);
/// Maximum backoff of a call.
const LONGEST_RETRY: Duration = Duration::from_secs(60);

/// An object on an agent that a call or an event refers to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum AgentInstance {
    /// The agent itself.
    Agent,
    /// The probes of other nodes.
    Reach,
    /// A disk, by name.
    Disk(String),
    /// A replica, by name.
    Replica(String),
    /// An engine, by its volume.
    Engine(String),
    /// A standby path, by its volume.
    Path(String),
    /// A volume's membership record, which is not part of an agent's view.
    Record(String),
    /// A snapshot, by the name of its object. It is not part of an agent's view either.
    Snapshot(String),
}

impl AgentInstance {
    /// The object that a call changes.
    pub(crate) fn of(target: &CallTarget) -> Self {
        match target {
            CallTarget::RebuildLimit | CallTarget::Image(_) | CallTarget::Program => Self::Agent,
            CallTarget::Probes => Self::Reach,
            CallTarget::Path(volume) => Self::Path(volume.clone()),
            CallTarget::Disk(name) => Self::Disk(name.clone()),
            CallTarget::Replica(name)
            | CallTarget::Description(name)
            | CallTarget::Flatten(name)
            | CallTarget::VerifyReplica(name)
            | CallTarget::ReplicaSnapshot(name, _)
            | CallTarget::SnapshotRank(name, _)
            | CallTarget::SnapshotCopy(name, _) => Self::Replica(name.clone()),
            CallTarget::Engine(volume) | CallTarget::Member(volume, _) => Self::Engine(volume.clone()),
            CallTarget::Recovery(volume, _) | CallTarget::Revert(volume, _) | CallTarget::Expansion(volume, _) => {
                Self::Record(volume.clone())
            }
            CallTarget::Verify(volume, _)
            | CallTarget::Trim(volume)
            | CallTarget::Verdict(volume)
            | CallTarget::Settings(volume) => Self::Engine(volume.clone()),
            CallTarget::Snapshot(name, _) => Self::Snapshot(name.clone()),
        }
    }

    fn keys(&self, node: &str) -> BTreeSet<Key> {
        match self {
            Self::Agent | Self::Path(_) => related::of_agent_instance(node, None, None),
            Self::Reach | Self::Disk(_) => BTreeSet::from([Key::new(Kind::Node, node)]),
            Self::Replica(name) => related::of_agent_instance(node, Some(name), None),
            Self::Engine(volume) => related::of_agent_instance(node, None, Some(volume)),
            Self::Record(volume) => BTreeSet::from([Key::new(Kind::Volume, volume)]),
            Self::Snapshot(name) => BTreeSet::from([Key::new(Kind::Snapshot, name)]),
        }
    }
}

/// A position in an agent's event stream for one object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AgentMark {
    stream: u64,
    told: u64,
}

#[derive(Debug, Default)]
pub(super) struct Marks {
    stream: u64,
    told: HashMap<AgentInstance, u64>,
}

impl Marks {
    fn mark(&self, instance: &AgentInstance) -> AgentMark {
        AgentMark { stream: self.stream, told: self.told.get(instance).copied().unwrap_or(0) }
    }

    fn tell(&mut self, instance: &AgentInstance) {
        *self.told.entry(instance.clone()).or_default() += 1;
    }
}

/// The error of a failed agent call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Refusal<'a> {
    /// The agent's message.
    pub(crate) message: &'a str,
    /// The failure is permanent: the same request can never succeed.
    pub(crate) over: bool,
    /// A disk has too little space for it.
    pub(crate) no_space: bool,
    /// The data that it needs is corrupt.
    pub(crate) corrupt: bool,
}

/// A change to an agent's state.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum AgentChange {
    /// The current state of a replica; `None` if it was deleted.
    Replica(String, Option<Box<AgentReplica>>),
    /// The current state of an engine, by volume name; `None` if it was deleted.
    Engine(String, Option<Box<AgentEngine>>),
    /// The current state of a disk; `None` if it was removed.
    Disk(String, Option<Box<pb::Disk>>),
    /// The probes of other nodes.
    Reach(AgentReach),
    /// The current state of a standby path, by volume name; `None` if it was removed.
    Path(String, Option<addax_plan::paths::AgentPath>),
    /// The agent itself.
    Info {
        /// Addresses at which hosts reach the data plane.
        host_listener: Option<addax_api::paths::HostListener>,
        /// Name and version of the data plane.
        data_plane: String,
        /// The data-plane process; empty while it is down.
        data_plane_incarnation: String,
        /// Version of the agent's interface.
        api_version: u32,
        /// Rebuild rate limit in bytes per second; 0 for no limit.
        rebuild_limit: u64,
        /// The agent's version and engine images.
        software: Software,
        /// Health of the disk that holds the agent's state.
        system_disk: SystemDisk,
    },
}

impl AgentChange {
    fn instance(&self) -> Option<AgentInstance> {
        match self {
            Self::Replica(name, _) => Some(AgentInstance::Replica(name.clone())),
            Self::Engine(volume, _) => Some(AgentInstance::Engine(volume.clone())),
            Self::Disk(name, _) => Some(AgentInstance::Disk(name.clone())),
            Self::Reach(_) => Some(AgentInstance::Reach),
            Self::Path(volume, _) => Some(AgentInstance::Path(volume.clone())),
            Self::Info { .. } => None,
        }
    }

    /// Applies the change to a view, and returns whether the view changed.
    pub(crate) fn apply(self, view: &mut AgentView) -> bool {
        match self {
            Self::Replica(name, replica) => {
                put(&mut view.replicas, name, replica.map(|replica| *replica), keep_replica_time)
            }
            Self::Engine(volume, engine) => {
                put(&mut view.engines, volume, engine.map(|engine| *engine), keep_engine_time)
            }
            Self::Disk(name, disk) => put(&mut view.disks, name, disk.map(|disk| *disk), |_, _| {}),
            Self::Reach(reach) => view.reach.replace(reach) != view.reach,
            Self::Path(volume, path) => put(&mut view.paths, volume, path, |_, _| {}),
            Self::Info {
                host_listener,
                data_plane,
                data_plane_incarnation,
                api_version,
                rebuild_limit,
                software,
                system_disk,
            } => {
                let old = (
                    view.data_plane.clone(),
                    view.data_plane_incarnation.clone(),
                    view.api_version,
                    view.rebuild_limit,
                );
                let new = (data_plane, data_plane_incarnation, api_version, rebuild_limit);
                let differs = old != new
                    || view.software != software
                    || view.system_disk != system_disk
                    || view.host_listener != host_listener;
                view.software = software;
                view.system_disk = system_disk;
                view.host_listener = host_listener;
                (view.data_plane, view.data_plane_incarnation, view.api_version, view.rebuild_limit) = new;
                differs
            }
        }
    }
}

fn put<T: PartialEq>(
    all: &mut BTreeMap<String, T>,
    name: String,
    new: Option<T>,
    keep_time: impl FnOnce(&T, &mut T),
) -> bool {
    let Some(mut new) = new else {
        return all.remove(&name).is_some();
    };
    let old = all.get(&name);
    if let Some(old) = old {
        keep_time(old, &mut new);
    }
    let differs = old != Some(&new);
    all.insert(name, new);
    differs
}

fn keep_replica_time(old: &AgentReplica, new: &mut AgentReplica) {
    let now = std::mem::replace(&mut new.changed_at, old.changed_at);
    if old != new {
        new.changed_at = now;
    }
}

fn keep_engine_time(old: &AgentEngine, new: &mut AgentEngine) {
    if old.state == new.state && old.engine_incarnation == new.engine_incarnation {
        new.changed_at = old.changed_at;
    }
    if let (Some(old), Some(new)) = (&old.verdict_wait, &mut new.verdict_wait)
        && old.round == new.round
    {
        new.since = old.since;
    }
    for (name, member) in &mut new.replicas {
        if let Some(old) = old.replicas.get(name).filter(|old| old.mode == member.mode) {
            member.changed_at = old.changed_at;
        }
    }
}

impl Datastore {
    /// Stores the initial state from a stream and marks the view connected.
    pub(crate) fn agent_synced(&self, node: &str, mut view: AgentView) {
        let mut state = self.lock();
        let marks = state.marks.entry(node.to_owned()).or_default();
        marks.stream += 1;
        marks.told.clear();
        if let Some(old) = state.observed.agents.remove(node) {
            keep_times(&old, &mut view);
            view.failures = old.failures;
        }
        view.connected = true;
        let mut keys = agent_keys(&state.observed, node, &view);
        state.observed.agents.insert(node.to_owned(), view);
        keys.extend(state.request_round(node));
        drop(state);
        self.wake(keys);
    }

    /// Applies a change from a stream.
    pub(crate) fn apply_agent_event(&self, node: &str, change: AgentChange) {
        let instance = change.instance();
        let mut state = self.lock();
        if let Some(instance) = &instance {
            state.marks.entry(node.to_owned()).or_default().tell(instance);
        }
        let CachedState { observed, failures, .. } = &mut *state;
        let Some(view) = observed.agents.get_mut(node) else {
            return;
        };
        if !change.apply(view) {
            return;
        }
        if let Some(AgentInstance::Replica(name)) = &instance {
            forget_deleted_snapshots(node, name, view, failures);
        }
        let mut keys = match &instance {
            Some(instance) => instance.keys(node),
            None => related::of_agent(&state.observed, node),
        };
        if matches!(instance, Some(AgentInstance::Engine(_) | AgentInstance::Reach)) {
            keys.extend(state.request_round(node));
        }
        drop(state);
        self.wake(keys);
    }

    /// Marks the view disconnected because its stream has closed. Recorded call failures are kept.
    pub(crate) fn agent_lost(&self, node: &str) {
        let mut state = self.lock();
        let Some(view) = state.observed.agents.get_mut(node).filter(|view| view.connected) else {
            return;
        };
        view.connected = false;
        let keys = related::of_agent(&state.observed, node);
        drop(state);
        self.wake(keys);
    }

    /// Removes the view of an agent that this manager no longer owns.
    pub(crate) fn agent_left(&self, node: &str) {
        let mut state = self.lock();
        state.marks.remove(node);
        state.failures.retain(|(of, _), _| of != node);
        let left = state.observed.agents.remove(node);
        let keys = related::of_agent(&state.observed, node);
        drop(state);
        if left.is_some() {
            self.wake(keys);
        }
    }

    /// The current stream position for an object. Take it before a call.
    pub(crate) fn agent_mark(&self, node: &str, instance: &AgentInstance) -> AgentMark {
        let empty = AgentMark { stream: 0, told: 0 };
        self.lock().marks.get(node).map_or(empty, |marks| marks.mark(instance))
    }

    /// Records a successful call. `change` is the state in its response.
    pub(crate) fn agent_call_succeeded(
        &self,
        node: &str,
        target: &CallTarget,
        mark: AgentMark,
        change: Option<AgentChange>,
    ) {
        let instance = AgentInstance::of(target);
        let mut state = self.lock();
        let current = state.marks.get(node).map(|marks| marks.mark(&instance)) == Some(mark);
        state.failures.remove(&(node.to_owned(), target.clone()));
        let Some(view) = state.observed.agents.get_mut(node) else {
            return;
        };
        let was_failing = view.failures.remove(target).is_some();
        let differs = current && change.is_some_and(|change| change.apply(view));
        let requester = differs.then(|| state.request_round(node)).flatten();
        drop(state);
        if was_failing || differs {
            self.wake(instance.keys(node).into_iter().chain(requester));
        }
    }

    /// Records a failed call for the plan: the error, the retry time, and whether the failure is permanent.
    pub(crate) fn agent_call_failed(&self, node: &str, target: &CallTarget, refusal: Refusal<'_>, now: Timestamp) {
        let mut state = self.lock();
        let CachedState { observed, failures, .. } = &mut *state;
        let Some(view) = observed.agents.get_mut(node) else {
            return;
        };
        let count = failures.entry((node.to_owned(), target.clone())).or_default();
        let delay = SignedDuration::try_from(retry_delay(*count)).unwrap_or(SignedDuration::MAX);
        *count = count.saturating_add(1);
        let retry_at = now.checked_add(delay).unwrap_or(Timestamp::MAX);
        // Each request or attempt has its own target, so keep only the latest failure.
        let is_older = |other: &CallTarget| match (target, other) {
            (CallTarget::Recovery(volume, id), CallTarget::Recovery(of, other)) => volume == of && id != other,
            (CallTarget::Revert(volume, id), CallTarget::Revert(of, other)) => volume == of && id != other,
            (CallTarget::Snapshot(name, id), CallTarget::Snapshot(of, other)) => name == of && id != other,
            (CallTarget::Verify(volume, id), CallTarget::Verify(of, other)) => volume == of && id != other,
            (CallTarget::Expansion(volume, size), CallTarget::Expansion(of, other)) => volume == of && size != other,
            _ => false,
        };
        view.failures.retain(|other, _| !is_older(other));
        failures.retain(|(_, other), _| !is_older(other));
        let Refusal { message, over, no_space, corrupt } = refusal;
        view.failures
            .insert(target.clone(), CallFailure { message: message.to_owned(), retry_at, over, no_space, corrupt });
        drop(state);
        self.wake(AgentInstance::of(target).keys(node));
    }
}

/// Clears the deletion failures of snapshots that the replica no longer has.
fn forget_deleted_snapshots(
    node: &str,
    replica: &str,
    view: &mut AgentView,
    failures: &mut HashMap<(String, CallTarget), u32>,
) {
    let has = view.replicas.get(replica).and_then(|replica| replica.snapshots.clone()).unwrap_or_default();
    let is_gone = |target: &CallTarget| match target {
        CallTarget::ReplicaSnapshot(of, uuid) => of == replica && !has.contains_key(uuid),
        _ => false,
    };
    view.failures.retain(|target, _| !is_gone(target));
    failures.retain(|(of, target), _| of != node || !is_gone(target));
}

fn retry_delay(failures: u32) -> Duration {
    FIRST_RETRY.saturating_mul(1_u32.checked_shl(failures).unwrap_or(u32::MAX)).min(LONGEST_RETRY)
}

/// The objects that the agent reports, even if they are not in the cache, and the objects assigned to its node.
fn agent_keys(observed: &Observed, node: &str, view: &AgentView) -> BTreeSet<Key> {
    let mut keys = related::of_agent(observed, node);
    for name in view.replicas.keys() {
        keys.extend(related::of_agent_instance(node, Some(name), None));
    }
    for volume in view.engines.keys() {
        keys.extend(related::of_agent_instance(node, None, Some(volume)));
    }
    keys
}

/// Preserves change times across a reconnect, because a reopened stream reports unchanged objects again.
fn keep_times(old: &AgentView, view: &mut AgentView) {
    for (name, replica) in &mut view.replicas {
        if let Some(old) = old.replicas.get(name) {
            keep_replica_time(old, replica);
        }
    }
    for (volume, engine) in &mut view.engines {
        if let Some(old) = old.engines.get(volume) {
            keep_engine_time(old, engine);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use addax_api::InstanceState;
    use addax_plan::model::observed::ThisNode;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1000 + second).unwrap()
    }

    fn store() -> Datastore {
        let store = Datastore::new(ThisNode { name: "n1".to_owned(), ..ThisNode::default() });
        store.agent_synced("n1", AgentView::default());
        store
    }

    fn replica(state: InstanceState, second: i64) -> AgentReplica {
        AgentReplica {
            corrupt_source: false,
            inconsistent: false,
            integrity: None,
            unreadable: Vec::new(),
            unrepaired: Default::default(),
            facts: None,
            checked: None,
            volume: String::new(),
            disk: String::new(),
            size_bytes: 1 << 20,
            allocated_bytes: 0,
            retained_bytes: 0,
            snapshot_space: Default::default(),
            state,
            message: String::new(),
            address: None,
            fresh: true,
            source: String::new(),
            copied: Default::default(),
            copying: None,
            flatten: None,
            label: None,
            snapshots: None,
            data_plane_incarnation: String::new(),
            changed_at: at(second),
        }
    }

    fn change(state: InstanceState, second: i64) -> AgentChange {
        AgentChange::Replica("a".to_owned(), Some(Box::new(replica(state, second))))
    }

    fn seen(store: &Datastore) -> Option<AgentReplica> {
        store.read(|observed| observed.agents.get("n1").and_then(|agent| agent.replicas.get("a")).cloned())
    }

    fn target() -> CallTarget {
        CallTarget::Replica("a".to_owned())
    }

    #[test]
    fn a_response_counts_only_if_the_stream_has_not_superseded_it() {
        let store = store();
        let mark = store.agent_mark("n1", &AgentInstance::of(&target()));
        store.agent_call_succeeded("n1", &target(), mark, Some(change(InstanceState::Starting, 0)));
        assert_eq!(seen(&store).unwrap().state, InstanceState::Starting);
        let mark = store.agent_mark("n1", &AgentInstance::of(&target()));
        store.apply_agent_event("n1", change(InstanceState::Running, 1));
        store.agent_call_succeeded("n1", &target(), mark, Some(change(InstanceState::Starting, 2)));
        assert_eq!(seen(&store).unwrap().state, InstanceState::Running);
    }

    #[test]
    fn an_answer_from_before_the_stream_was_opened_again_does_not_count() {
        let store = store();
        let mark = store.agent_mark("n1", &AgentInstance::of(&target()));
        store.agent_lost("n1");
        store.agent_synced("n1", AgentView::default());
        store.agent_call_succeeded("n1", &target(), mark, Some(change(InstanceState::Running, 0)));
        assert_eq!(seen(&store), None);
    }

    #[test]
    fn the_time_of_a_change_stays_while_nothing_changes() {
        let store = store();
        store.apply_agent_event("n1", change(InstanceState::Running, 1));
        store.apply_agent_event("n1", change(InstanceState::Running, 5));
        assert_eq!(seen(&store).unwrap().changed_at, at(1));
        store.agent_lost("n1");
        let mut view = AgentView::default();
        change(InstanceState::Running, 9).apply(&mut view);
        store.agent_synced("n1", view);
        assert_eq!(seen(&store).unwrap().changed_at, at(1));
        store.apply_agent_event("n1", change(InstanceState::Error, 12));
        assert_eq!(seen(&store).unwrap().changed_at, at(12));
    }

    #[test]
    fn the_delay_of_failures_grows_until_a_call_succeeds() {
        let store = store();
        let retry_at = |store: &Datastore| store.read(|observed| observed.agents["n1"].failures[&target()].retry_at);
        let mut delays = Vec::new();
        for _ in 0..10 {
            store.agent_call_failed(
                "n1",
                &target(),
                Refusal { message: "no", over: false, no_space: false, corrupt: false },
                at(0),
            );
            delays.push(retry_at(&store).duration_since(at(0)).as_millis());
        }
        assert_eq!(delays[..3], [500, 1000, 2000]);
        assert_eq!(delays[9], 60_000);
        let mark = store.agent_mark("n1", &AgentInstance::of(&target()));
        store.agent_call_succeeded("n1", &target(), mark, None);
        assert!(store.read(|observed| observed.agents["n1"].failures.is_empty()));
        store.agent_call_failed(
            "n1",
            &target(),
            Refusal { message: "no", over: false, no_space: false, corrupt: false },
            at(0),
        );
        assert_eq!(retry_at(&store).duration_since(at(0)).as_millis(), 500);
    }

    #[test]
    fn a_lost_stream_is_not_connected_and_one_that_left_is_not_there() {
        let store = store();
        store.agent_lost("n1");
        assert!(store.read(|observed| observed.agent("n1").is_none() && observed.agents.contains_key("n1")));
        store.agent_left("n1");
        assert!(store.read(|observed| observed.agents.is_empty()));
    }
}
