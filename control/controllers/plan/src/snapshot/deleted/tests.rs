//! Compares the plans with a model of the snapshot tree while an operator takes, reverts to and deletes snapshots.

use addax_api::orphan::ReplicaLabel;
use addax_api::{ResourceExt, Volume};
use addax_proto::engine_v1 as pb;
use proptest::prelude::*;

use super::*;
use crate::model::action::{Action, AgentCall};
use crate::model::observed::{AgentReplica, AgentView};
use crate::testing::builders::{agent, at, calls, node, observed, replica, snapshot, volume};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const REPLICAS: [&str; 3] = ["v-r-1", "v-r-2", "v-r-3"];
const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

#[derive(Clone, Copy, Debug)]
enum Step {
    Take(&'static str),
    Revert(&'static str),
    Delete(&'static str),
    /// The third node fails or returns.
    ToggleNode,
    /// The Snapshot objects are lost, and have to be restored from the replicas.
    LoseObjects,
}

fn step() -> impl Strategy<Value = Step> {
    let name = || proptest::sample::select(NAMES.to_vec());
    prop_oneof![
        6 => name().prop_map(Step::Take),
        4 => name().prop_map(Step::Revert),
        4 => name().prop_map(Step::Delete),
        2 => Just(Step::ToggleNode),
        1 => Just(Step::LoseObjects),
    ]
}

struct Model {
    seen: Observed,
    /// The agent of the third node while that node is down.
    away: Option<AgentView>,
    version: u64,
    /// The UUID of each snapshot that has not been deleted, by name.
    live: BTreeMap<&'static str, String>,
    /// The original parent of every snapshot that was ever taken.
    parents: BTreeMap<String, String>,
    /// The snapshot that the head was last based on.
    under_head: String,
}

impl Model {
    fn new() -> Self {
        let mut seen = observed().with(volume("v").in_sync(&REPLICAS));
        for (n, name) in NODES.into_iter().zip(REPLICAS) {
            seen = seen.with(node(n)).with(agent(n).running_replica(name, false));
            seen = seen.with(replica(name, "v").on(n, "d").running());
            seen.agents.get_mut(n).unwrap().replicas.get_mut(name).unwrap().label = Some(ReplicaLabel::default());
        }
        let live = BTreeMap::new();
        let parents = BTreeMap::new();
        Self { seen, away: None, version: 0, live, parents, under_head: String::new() }
    }

    fn on_disk(&mut self, replica: &str) -> Option<&mut AgentReplica> {
        self.seen.agents.values_mut().find_map(|agent| agent.replicas.get_mut(replica))
    }

    fn lvols(&mut self, replica: &str) -> Option<&mut BTreeMap<String, i64>> {
        self.on_disk(replica)?.snapshots.as_mut()
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Take(name) if !self.live.contains_key(name) => self.take(name),
            Step::Revert(name) if self.live.contains_key(name) => {
                self.version += 1;
                self.under_head = self.live[name].clone();
                self.seen.edit::<Volume>("v", |volume| {
                    let tree = &mut volume.status.as_mut().unwrap().config.as_mut().unwrap().snapshots;
                    tree.head = format!("head-{}", self.version);
                    tree.head_parent.clone_from(&self.under_head);
                });
            }
            Step::Delete(name) if self.live.contains_key(name) => {
                self.live.remove(name);
                let object = self.seen.snapshots.get(name).unwrap().reference();
                self.seen = self.seen.apply(&[Action::Delete { object }]);
            }
            Step::ToggleNode => match self.away.take() {
                Some(view) => _ = self.seen.agents.insert("n3".to_owned(), view),
                None => self.away = self.seen.agents.remove("n3"),
            },
            Step::LoseObjects => self.seen.snapshots = Default::default(),
            _ => {}
        }
        assert!((0..30).any(|_| !self.reconcile()), "the objects keep changing");
        self.check();
    }

    fn take(&mut self, name: &'static str) {
        self.version += 1;
        let uuid = format!("uuid-{}", self.version);
        let holders = &REPLICAS[..if self.away.is_some() { 2 } else { 3 }];
        for holder in holders {
            self.lvols(holder).unwrap().insert(uuid.clone(), 1);
        }
        let tree = self.seen.config_of("v").unwrap().snapshots.clone();
        let object = snapshot(name, "v").taken(self.version, holders).status(|status| {
            status.head.clone_from(&tree.head);
            status.head_parent.clone_from(&tree.head_parent);
        });
        self.seen = self.seen.clone().with(object);
        self.parents.insert(uuid.clone(), std::mem::replace(&mut self.under_head, uuid.clone()));
        self.live.insert(name, uuid);
    }

    /// Reconciles every object once. Returns whether anything changed.
    fn reconcile(&mut self) -> bool {
        let mut has_changed = false;
        for name in REPLICAS {
            has_changed |= self.execute(&crate::replica::plan(&self.seen, name, at(0)));
        }
        let names: Vec<String> = self.seen.snapshots.iter().map(|object| object.name_any()).collect();
        for name in names {
            // The time is after the timeout for reports.
            has_changed |= self.execute(&crate::snapshot::plan(&self.seen, &name, at(100)));
        }
        let entries = entries(&self.seen, "v").unwrap();
        has_changed |= Some(&entries) != stored(&self.seen, "v");
        self.seen.edit::<Volume>("v", |volume| volume.status.as_mut().unwrap().deleted_snapshots = entries);
        has_changed
    }

    fn execute(&mut self, actions: &[Action]) -> bool {
        self.seen = self.seen.apply(actions);
        for call in calls(actions) {
            match call {
                AgentCall::DeleteReplicaSnapshot(pb::DeleteReplicaSnapshotRequest {
                    name: replica,
                    snapshot: uuid,
                }) => {
                    assert!(self.live.values().all(|live| *live != uuid), "{uuid} is deleted, but is still needed");
                    self.lvols(&replica).unwrap().remove(&uuid);
                }
                AgentCall::CopySnapshot(copy) => {
                    assert!(self.live.values().any(|live| *live == copy.snapshot), "a deleted snapshot is copied");
                    self.lvols(&copy.name).unwrap().insert(copy.snapshot.clone(), 1);
                    self.on_disk(&copy.name).unwrap().copied.insert(copy.snapshot.clone());
                }
                AgentCall::SetReplicaDescription(pb::SetReplicaDescriptionRequest { name, description }) => {
                    self.on_disk(&name).unwrap().label.as_mut().unwrap().description = description;
                }
                other => panic!("{other:?}"),
            }
        }
        actions.iter().any(|action| !matches!(action, Action::RequeueAt(_)))
    }

    /// The name of a snapshot or, if it was deleted, of its nearest remaining ancestor.
    fn nearest(&self, uuid: &str) -> &'static str {
        let name = |uuid: &str| self.live.iter().find(|(_, live)| *live == uuid).map(|(name, _)| *name);
        std::iter::successors(Some(uuid), |uuid| self.parents.get(*uuid).map(String::as_str))
            .find_map(name)
            .unwrap_or_default()
    }

    fn check(&mut self) {
        assert_eq!(self.seen.snapshots.len(), self.live.len());
        for (name, uuid) in &self.live {
            let found = status(self.seen.snapshots.get(name).unwrap()).unwrap();
            assert_eq!((&found.uuid, found.parent.as_str()), (uuid, self.nearest(&self.parents[uuid])), "{name}");
        }
        let tree = self.seen.config_of("v").unwrap().snapshots.clone();
        let head = SnapshotStatus {
            head: tree.head,
            head_parent: tree.head_parent,
            tree_version: u64::MAX,
            ..SnapshotStatus::default()
        };
        let found = parent(&self.seen, "v", &head).map(|(object, _)| object.name_any()).unwrap_or_default();
        assert_eq!(found, self.nearest(&self.under_head), "the parent of the head");
        let live: BTreeSet<String> = self.live.values().cloned().collect();
        for name in REPLICAS {
            assert!(self.lvols(name).is_none_or(|lvols| lvols.keys().eq(&live)), "{name} has other snapshots");
        }
        if self.away.is_none() {
            assert!(pending(&self.seen, "v").is_empty());
            assert!(stored(&self.seen, "v").unwrap().len() <= live.len() + 1);
        }
    }

    fn after(steps: &[Step]) -> Self {
        let mut model = Self::new();
        steps.iter().for_each(|step| model.apply(*step));
        model
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn the_tree_and_the_replicas_match_the_model(steps in proptest::collection::vec(step(), 1..25)) {
        let mut model = Model::after(&steps);
        if model.away.is_some() {
            model.apply(Step::ToggleNode);
        }
    }
}

#[test]
fn a_replica_that_returns_deletes_the_snapshot_and_not_the_one_that_reuses_its_name() {
    use Step::*;
    let mut model = Model::after(&[Take("a"), Take("b"), Take("c"), Revert("b"), ToggleNode, Delete("b"), Take("b")]);
    assert_eq!(pending(&model.seen, "v"), ["uuid-2".to_owned()].into());

    // An object that was restored from a backup protects its data.
    let restored = model.seen.clone().with(snapshot("old", "v").taken(2, &REPLICAS));
    assert!(unwanted(&restored, "v").is_empty() && entries(&restored, "v").unwrap().is_empty());

    [LoseObjects, ToggleNode, Delete("a")].into_iter().for_each(|step| model.apply(step));
}

#[test]
fn rule_32_an_entry_does_not_start_a_deletion() {
    let mut seen = Model::after(&[Step::Take("a"), Step::ToggleNode]).seen;
    seen = seen.apply(&[Action::Delete { object: seen.snapshots.get("a").unwrap().reference() }]);
    assert!(entries(&seen, "v").unwrap().is_empty());
}

#[test]
fn a_copy_is_based_on_the_sibling_that_shares_the_data_of_a_deleted_snapshot() {
    use Step::*;
    let base = |model: &Model, name: &str| {
        let own = status(model.seen.snapshots.get(name).unwrap()).unwrap();
        sibling(&model.seen, "v", own).map(|found| found.uuid.clone())
    };
    let mut model = Model::after(&[Take("a"), Take("b"), Take("c"), Revert("b"), Take("d"), Revert("a"), Take("e")]);
    assert_eq!(base(&model, "d"), None);
    model.apply(Delete("b"));
    assert_eq!([base(&model, "c"), base(&model, "d"), base(&model, "e")], [None, Some(model.live["c"].clone()), None]);
}
