//! Clones in the simulated cluster: models which snapshots back which replicas, and checks that no uninitialized
//! replica is ever read.

use std::collections::{BTreeMap, BTreeSet};

use addax_api::volume::{CONDITION_DELETION_BLOCKED, CONDITION_SCHEDULED};
use addax_api::{ConditionStatus, condition};

use super::*;

/// The clone state on the disks.
#[derive(Clone, Debug, Default)]
pub(super) struct Clones {
    /// The snapshot that backs each replica, as its holder and its UUID.
    on: BTreeMap<String, (String, String)>,
    /// Replicas that hold their volume's initial data, because they were cloned or rebuilt.
    pub(super) filled: BTreeSet<String>,
    /// The source snapshot of each replica.
    began: BTreeMap<String, String>,
    /// Replicas whose data is to be copied.
    getting: BTreeSet<String>,
}

impl Clones {
    pub(super) fn gets(&self, replica: &str) -> bool {
        self.getting.contains(replica)
    }

    /// All of a snapshot was copied.
    pub(super) fn got(&mut self, replica: &str, snapshot: &str) {
        self.getting.remove(replica);
        self.began.insert(replica.to_owned(), snapshot.to_owned());
        self.filled.insert(replica.to_owned());
    }
}

impl World {
    pub(super) fn want_copy(&mut self, name: &str, snapshot: &str) {
        if self.truth.volumes.get(name).is_none() {
            self.truth = self.truth.clone().with(volume(name).source(snapshot).full());
        }
    }

    pub(super) fn want_clone(&mut self, name: &str, snapshot: &str) {
        if self.truth.volumes.get(name).is_none() {
            self.truth = self.truth.clone().with(volume(name).source(snapshot));
        }
    }

    /// Creates a clone on the disk.
    pub(super) fn grow(&mut self, node: &str, replica: &str, source: &pb::ReplicaSource) -> Result<(), &'static str> {
        let pb::ReplicaSource { replica: holder, snapshot } = source;
        if holder.is_empty() {
            self.clones.getting.insert(replica.to_owned());
            return Ok(());
        }
        if !self.data[node].contains_key(holder) || !self.snapshots.has(holder, snapshot) {
            return Err("no such snapshot");
        }
        self.clones.on.insert(replica.to_owned(), (holder.clone(), snapshot.clone()));
        self.clones.began.insert(replica.to_owned(), snapshot.clone());
        self.clones.filled.insert(replica.to_owned());
        Ok(())
    }

    pub(super) fn report_source(&mut self, node: &str, replica: &str) {
        let began = self.clones.began.get(replica).cloned().unwrap_or_default();
        self.agent(node).replicas.get_mut(replica).unwrap().source = began;
    }

    /// Merges the snapshots of a deleted replica into its clone.
    pub(super) fn let_go(&mut self, replica: &str) {
        let base = self.clones.on.remove(replica);
        let resting: Vec<String> =
            self.clones.on.iter().filter(|(_, (holder, _))| holder == replica).map(|(name, _)| name.clone()).collect();
        assert!(resting.len() <= 1, "{replica} goes although {resting:?} rest on its snapshots");
        for name in resting {
            match &base {
                Some(base) => self.clones.on.insert(name, base.clone()),
                None => self.clones.on.remove(&name),
            };
        }
    }

    /// Checks that no clone is backed by a snapshot that is being deleted.
    pub(super) fn check_deletion(&self, replica: &str, uuid: &str) {
        let resting = self.clones.on.iter().find(|(_, (holder, snapshot))| holder == replica && snapshot == uuid);
        assert!(resting.is_none(), "{uuid} of {replica} is deleted under {resting:?}");
    }

    /// Checks that no in-sync replica of a clone would read as zeroes.
    pub(super) fn check_clones(&self) {
        for volume in self.truth.volumes.iter().filter(|volume| volume.spec.source.is_some()) {
            let Some(config) = self.config(&volume.name_any()) else { continue };
            let empty = config.in_sync.iter().find(|name| !self.clones.filled.contains(*name));
            assert!(empty.is_none(), "{empty:?} is in sync, and does not hold what the volume began as");
        }
    }

    pub(super) fn in_sync(&self, volume: &str) -> usize {
        self.config(volume).map_or(0, |config| config.in_sync.len())
    }
}

/// `v` is attached, and has the snapshot `s1`.
fn world_with_snapshot() -> World {
    let mut world = world_with_volume();
    world.want("v", Some("n1"));
    world.want_snapshot();
    world.settle();
    world
}

#[test]
fn a_linked_clone_uses_the_disks_of_its_snapshot_and_keeps_it() {
    let mut world = world_with_snapshot();
    world.want_clone("c", "s1");
    world.settle();
    let nodes = |world: &World, volume: &str| -> BTreeSet<String> {
        world.truth.replicas.of_volume(volume).map(|replica| replica.spec.node_id.clone()).collect()
    };
    assert_eq!((world.in_sync("c"), nodes(&world, "c")), (3, nodes(&world, "v")));
    assert_eq!(world.clones.on.len(), 3, "nothing was copied");

    world.delete(Kind::Snapshot, "s1");
    world.settle();
    assert!(world.truth.snapshots.get("s1").is_some());
    world.want("c", Some("n2"));
    world.settle();
    assert_eq!(world.status("c").robustness, Robustness::Healthy);
    world.want("c", None);
    world.settle();
    world.delete(Kind::Volume, "c");
    world.settle();
    assert!(world.truth.volumes.get("c").is_none() && world.truth.snapshots.get("s1").is_none());
}

#[test]
fn what_cannot_be_cloned_is_rebuilt_and_the_source_may_go_when_one_clone_is_left() {
    let mut world = world_with_snapshot();
    let away = world.truth.replicas.iter().map(|copy| copy.spec.node_id.clone()).find(|node| node != "n1").unwrap();
    world.power_off(&away);
    (0..20).for_each(|_| _ = world.tick());
    world.want_clone("c", "s1");
    (0..20).for_each(|_| _ = world.tick());
    assert_eq!(world.in_sync("c"), 2);
    world.want("c", Some("n1"));
    world.settle();
    assert_eq!((world.in_sync("c"), world.status("c").robustness), (3, Robustness::Healthy));
    world.power_on(&away);
    world.want_clone("d", "s1");
    world.settle();

    ["v", "c", "d"].iter().for_each(|name| world.want(name, None));
    world.settle();
    world.delete(Kind::Volume, "v");
    world.settle();
    let status = world.status("v");
    let blocked = condition::get(&status.conditions, CONDITION_DELETION_BLOCKED).unwrap();
    assert!(blocked.message.contains("`addax volume flatten c`"), "{blocked:?}");
    world.delete(Kind::Volume, "c");
    world.settle();
    assert!(world.truth.volumes.get("v").is_none(), "{:?}", world.status("v"));
    assert_eq!(world.truth.volumes.names().collect::<Vec<_>>(), ["d"]);
    world.want("d", Some("n3"));
    world.settle();
    assert_eq!(world.status("d").robustness, Robustness::Healthy);
}

#[test]
fn a_full_clone_is_independent_of_its_source() {
    let mut world = world_with_snapshot();
    world.want_copy("c", "s1");
    world.settle();
    assert_eq!((world.in_sync("c"), world.clones.on.len()), (3, 0));
    world.delete(Kind::Snapshot, "s1");
    world.settle();
    assert!(world.truth.snapshots.get("s1").is_none());
    world.want("v", None);
    world.settle();
    world.delete(Kind::Volume, "v");
    world.settle();
    assert!(world.truth.volumes.get("v").is_none());
    world.want("c", Some("n3"));
    world.settle();
    assert_eq!(world.status("c").robustness, Robustness::Healthy);
}

#[derive(Clone, Debug)]
enum Step {
    Usual(Operation),
    Clone(usize, usize),
    Copy(usize, usize),
    Want(usize, Option<usize>),
    Delete(usize),
    DeleteReplica(usize),
}

const CLONES: [&str; 3] = ["c1", "c2", "c3"];

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => happening().prop_map(Step::Usual),
        3 => (0..CLONES.len(), 1..4_usize).prop_map(|(name, snapshot)| Step::Clone(name, snapshot)),
        2 => (0..CLONES.len(), 1..4_usize).prop_map(|(name, snapshot)| Step::Copy(name, snapshot)),
        2 => (0..CLONES.len(), proptest::option::of(0..NODES.len())).prop_map(|(name, node)| Step::Want(name, node)),
        1 => (0..CLONES.len()).prop_map(Step::Delete),
        1 => (0..16_usize).prop_map(Step::DeleteReplica),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 200, ..ProptestConfig::with_cases(24) })]

    /// No replica that lacks the source snapshot's data is read, and no disk is asked to do the impossible (both
    /// checked at every step). In the end each clone is healthy or reports why it is not.
    #[test]
    fn clones_hold_the_data_of_their_source(steps in proptest::collection::vec(any_step(), 1..25)) {
        let mut world = world_with_snapshot();
        for step in &steps {
            match step {
                Step::Usual(happening) => happen(&mut world, happening),
                Step::Clone(name, snapshot) => world.want_clone(CLONES[*name], &format!("s{snapshot}")),
                Step::Copy(name, snapshot) => world.want_copy(CLONES[*name], &format!("s{snapshot}")),
                Step::Want(name, node) => world.want(CLONES[*name], node.map(|node| NODES[node])),
                Step::Delete(name) => world.delete(Kind::Volume, CLONES[*name]),
                Step::DeleteReplica(index) => {
                    let name = world.truth.replicas.names().nth(*index).map(str::to_owned);
                    name.iter().for_each(|name| world.delete(Kind::Replica, name));
                }
            }
        }
        for node in NODES {
            world.power_on(node);
            world.evict(node, false);
        }
        world.settle();
        for name in CLONES {
            world.want(name, Some("n2"));
        }
        world.settle();
        for volume in world.truth.volumes.iter().filter(|volume| volume.spec.source.is_some()) {
            let status = volume.status.clone().unwrap_or_default();
            if volume.is_being_erased() {
                continue;
            }
            match status.config {
                Some(_) => prop_assert_eq!(status.robustness, Robustness::Healthy, "{:?}", status),
                None => {
                    let why = condition::get(&status.conditions, CONDITION_SCHEDULED).unwrap();
                    prop_assert_eq!(why.status, ConditionStatus::False, "{:?}", status);
                }
            }
        }
    }
}
