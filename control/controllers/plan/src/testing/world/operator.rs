//! Permanent losses, and an operator who does only what the planner recommends (rule 37).
//!
//! *Property.* Every recommended step is accepted and completes. The volume ends up serving the most recent contents that
//! survive on any replica, and is deleted only if there are none.

use addax_api::node::FORMAT_REDUNDANT;
use addax_api::recovery::{RecoveryAction, RecoveryOutcome};
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use super::*;
use crate::injected::{Bug, ENABLED};
use crate::volume::Pass;
use crate::volume::remedy::{self, Remedy};

pub(super) const DAMAGED: &str = "an lvol of the replica is damaged";

/// A permanent fault of a node's storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Damage {
    /// The disk is lost.
    Disk,
    /// The heads of its replicas are damaged.
    Head,
    /// Lvols that the heads do not depend on are damaged.
    OtherLvol,
}

/// The data on the replicas.
#[derive(Clone, Default)]
pub(super) struct Contents {
    /// The last second in which each replica was in sync, unless a rebuild from a source has overwritten its data.
    in_sync_at: BTreeMap<String, i64>,
    /// The replicas that a forced open rejects by default.
    pub(super) inconsistent: BTreeSet<String>,
    /// The replicas that cannot start.
    pub(super) damaged: BTreeMap<String, Damage>,
    /// Whether the disks have no space for fallback snapshots.
    lacks_space: bool,
    /// Whether an open after an unclean shutdown needs half of the in-sync set, as it does if links are modeled.
    pub(super) needs_quorum: bool,
}

impl World {
    pub(super) fn has_source(&self, node: &str, volume: &str) -> bool {
        self.config(volume).is_some_and(|config| config.in_sync.iter().any(|name| self.reaches(node, name)))
    }

    pub(super) fn close_hangs(&self, node: &str, volume: &str) -> bool {
        Bug::CloseWaitsForReplicas.is_enabled() && !self.has_source(node, volume)
    }

    pub(super) fn begin_rebuild(&mut self, node: &str, volume: &str, replica: &str) -> Result<(), &'static str> {
        let has_source = self.has_source(node, volume);
        if !has_source && !Bug::RebuildWithoutSource.is_enabled() {
            return Err("the rebuild has no source");
        }
        if self.contents.lacks_space || !self.contents.in_sync_at.contains_key(replica) {
            self.contents.inconsistent.insert(replica.to_owned());
            self.contents.in_sync_at.retain(|name, _| name != replica || !has_source);
        }
        Ok(())
    }

    pub(super) fn report_contents(&mut self) {
        let configs = self.truth.volumes.iter().filter_map(|volume| volume.status.as_ref()?.config.as_ref());
        for name in configs.flat_map(|config| &config.in_sync) {
            self.contents.in_sync_at.insert(name.clone(), self.second);
            self.contents.inconsistent.remove(name);
        }
        for (name, replica) in self.truth.agents.values_mut().flat_map(|agent| &mut agent.replicas) {
            replica.inconsistent = self.contents.inconsistent.contains(name);
        }
    }

    fn damage_storage(&mut self, node: &str, damage: Damage) {
        if damage == Damage::Disk {
            return self.set_disk(node, mishaps::MISSING);
        }
        for replica in self.data[node].clone().into_keys() {
            let name = if damage == Damage::Head { replica.clone() } else { format!("{replica}-other") };
            let lvol = pb::DamagedLvol { id: name.clone(), name, reason: DAMAGED.to_owned() };
            let disk = self.agent(node).disks.get_mut("d").unwrap();
            // The planner reads the damaged lvols only from a disk that reports its format.
            FORMAT_REDUNDANT.clone_into(&mut disk.format);
            if !disk.damaged.contains(&lvol) {
                disk.damaged.push(lvol);
            }
            self.agent(node).replicas.remove(&replica);
            if self.contents.damaged.get(&replica) != Some(&Damage::Head) {
                self.contents.damaged.insert(replica, damage);
            }
        }
    }

    /// Returns the replicas on the remaining disks.
    fn surviving_replicas(&self) -> Vec<String> {
        let nodes = self.up.iter().filter(|node| !self.has_lost_disk(node));
        nodes.flat_map(|node| self.data[node].keys().cloned()).collect()
    }

    fn remedies(&self) -> Vec<Remedy> {
        let object = self.truth.volumes.get("v").unwrap();
        remedy::steps(&Pass::new(&self.truth, "v", object, self.now()), &self.config("v").unwrap())
    }

    /// Executes one step, and checks its result.
    fn follow_remedy(&mut self, remedy: &Remedy) -> Result<(), &'static str> {
        let age = |name: &String| self.contents.in_sync_at.get(name).copied();
        let has_head = |name: &&String| self.contents.damaged.get(*name) != Some(&Damage::Head);
        let best = self.surviving_replicas().iter().filter(has_head).filter_map(age).max();
        let check = |holds: bool, violation| if holds { Ok(()) } else { Err(violation) };
        match remedy {
            Remedy::Detach => {
                self.want("v", None);
                self.ticks(15);
                check(self.truth.engine_of("v").is_none_or(|engine| engine.spec.maintenance), DETACH_HANGS)
            }
            Remedy::ForceOpen(names) => {
                // If the planner cannot rank the replicas, the operator consults the logs.
                let chosen = names.iter().max_by_key(|name| age(name)).unwrap();
                check(age(chosen) == best, LOSES_DATA)?;
                let id = self.ask(RecoveryAction::ForceOpen, chosen, &[]);
                self.ticks(15);
                check(self.account(&id).outcome == RecoveryOutcome::Done, "the forced open is rejected")
            }
            Remedy::ForceOpenInconsistent(name) => {
                check(best.is_none(), LOSES_DATA)?;
                let id = self.ask(RecoveryAction::ForceOpen, name, &[]);
                self.change("v", |object| object.spec.recovery.as_mut().unwrap().allow_inconsistent = true);
                self.ticks(15);
                check(self.account(&id).outcome == RecoveryOutcome::Done, "the forced open is rejected")
            }
            Remedy::Delete => {
                check(best.is_none(), LOSES_DATA)?;
                self.delete(Kind::Volume, "v");
                self.ticks(15);
                let is_erased = self.surviving_replicas().is_empty();
                let is_deleted =
                    self.truth.volumes.get("v").is_none() || self.status("v").state == VolumeState::Deleting;
                check(is_erased && is_deleted, "the volume is not deleted")
            }
            Remedy::DeleteDamaged { node, disk, .. } => {
                let deleted = std::mem::take(&mut self.agent(node).disks.get_mut(disk).unwrap().damaged);
                self.contents
                    .damaged
                    .retain(|name, damage| *damage == Damage::Head || !self.data[node].contains_key(name));
                self.ticks(40);
                check(!deleted.is_empty(), "the disk has no damaged lvols")
            }
            Remedy::ExportSnapshots => Ok(()),
            Remedy::LowerMinInSync(_) | Remedy::AdoptHead { .. } => Err("no modeled fault calls for this remedy"),
        }
    }
}

const DETACH_HANGS: &str = "the detach does not end";
const LOSES_DATA: &str = "the remedy abandons the best surviving replica";

/// Each step sets which nodes are up, and lasts some seconds. Nodes that are down after the last step are lost.
#[derive(Clone, Debug)]
struct Outages {
    steps: Vec<([bool; 4], u32)>,
    lacks_space: bool,
    /// The storage faults, each with the indexes of its step and its node.
    damages: Vec<(usize, usize, Damage)>,
}

fn outages() -> impl Strategy<Value = Outages> {
    let up = (proptest::bool::weighted(0.8), any::<[bool; 3]>()).prop_map(|(engine, [a, b, c])| [engine, a, b, c]);
    let steps = proptest::collection::vec((up, 1..16_u32), 1..6);
    (steps, any::<bool>()).prop_map(|(steps, lacks_space)| Outages { steps, lacks_space, damages: Vec::new() })
}

fn outages_with_damage() -> impl Strategy<Value = Outages> {
    let damage = prop_oneof![Just(Damage::Disk), Just(Damage::Head), Just(Damage::OtherLvol)];
    let damages = proptest::collection::vec((0..5_usize, 1..NODES.len(), damage), 0..5);
    (outages(), damages).prop_map(|(outages, damages)| Outages { damages, ..outages })
}

fn recover_from(outages: &Outages) -> Result<(), &'static str> {
    let mut world = World::new();
    world.contents.lacks_space = outages.lacks_space;
    world.contents.needs_quorum = true;
    world.settle();
    // The engine's node has no replica, so that the engine can outlive all of them.
    world.evict("n1", true);
    world.truth = world.truth.clone().with(volume("v"));
    world.settle();
    world.want("v", Some("n1"));
    world.settle();
    for (index, (up, seconds)) in outages.steps.iter().enumerate() {
        for (node, is_up) in NODES.into_iter().zip(*up) {
            if is_up { world.power_on(node) } else { world.power_off(node) }
        }
        for (_, node, damage) in outages.damages.iter().filter(|(step, ..)| step % outages.steps.len() == index) {
            world.damage_storage(NODES[*node], *damage);
        }
        world.ticks(*seconds);
    }
    world.power_on("n1");
    world.ticks(40);

    let mut steps = world.remedies();
    while let [repair @ Remedy::DeleteDamaged { .. }] = steps.as_slice() {
        world.follow_remedy(repair)?;
        steps = world.remedies();
    }
    steps.iter().try_for_each(|step| world.follow_remedy(step))?;
    if steps.contains(&Remedy::Delete) {
        return Ok(());
    }
    world.want("v", Some("n1"));
    world.ticks(20);
    let is_served = world.status("v").state == VolumeState::Attached && world.has_source("n1", "v");
    if is_served { Ok(()) } else { Err("the volume is not served") }
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 200, ..ProptestConfig::with_cases(24) })]

    #[test]
    fn rule_37_the_remedies_lead_to_the_best_surviving_replica(outages in outages_with_damage()) {
        prop_assert_eq!(recover_from(&outages), Ok(()));
    }
}

#[test]
fn rule_37_an_intact_head_is_not_abandoned() {
    use Damage::{Disk, Head, OtherLvol};
    // The replicas fail one after another, so the last one stays in sync.
    for order in [[Disk, Head, OtherLvol], [OtherLvol, OtherLvol, Head], [Head, Disk, Head]] {
        let damages = order.into_iter().enumerate().map(|(step, damage)| (step, step + 1, damage)).collect();
        let outages = Outages { steps: vec![([true; 4], 2); 3], lacks_space: false, damages };
        assert_eq!(recover_from(&outages), Ok(()), "{order:?}");
    }
}

#[test]
fn rule_37_a_head_without_a_label_is_adopted_instead_of_deleted() {
    let mut world = World::new();
    world.settle();
    world.truth = world.truth.clone().with(volume("v").replicas(1));
    world.settle();
    world.want("v", Some("n1"));
    world.settle();
    world.want("v", None);
    world.settle();
    let name = world.config("v").unwrap().in_sync[0].clone();
    let home = world.truth.replicas.get(&name).unwrap().spec.node_id.clone();
    world.truth.edit::<addax_api::Replica>(&name, |object| {
        object.status.as_mut().unwrap().current_state = addax_api::InstanceState::Error;
    });
    assert!(world.remedies().contains(&Remedy::Delete));
    // With a second head, only the operator can tell which one is current.
    for (added, lvol) in [(name.clone(), Some(name.clone())), (format!("{name}-head-1"), None)] {
        world.truth.edit::<addax_api::Node>(&home, |object| {
            let status = object.status.as_mut().unwrap().disk_status.get_mut("d").unwrap();
            status.unmanaged.insert(added, addax_api::node::UnmanagedLvol::default());
        });
        let expected = Remedy::AdoptHead { replica: name.clone(), node: home.clone(), disk: "d".to_owned(), lvol };
        assert_eq!(world.remedies(), [expected]);
    }
}

#[test]
fn rule_37_a_partly_rebuilt_replica_is_the_last_resort() {
    let mut world = World::new();
    world.settle();
    world.truth = world.truth.clone().with(volume("v"));
    world.settle();
    world.want("v", Some("n1"));
    world.settle();
    world.want("v", None);
    world.settle();
    let names = world.config("v").unwrap().in_sync;
    world.change("v", |object| object.status.as_mut().unwrap().config.as_mut().unwrap().in_sync.truncate(1));
    world.truth.replicas.remove(&names[0]);
    world.truth.edit::<addax_api::Replica>(&names[1], |object| object.status.as_mut().unwrap().inconsistent = true);
    assert_eq!(world.remedies(), [Remedy::ForceOpen(vec![names[2].clone()])]);
    world.truth.replicas.remove(&names[2]);
    assert_eq!(world.remedies(), [Remedy::ForceOpenInconsistent(names[1].clone())]);
}

#[test]
fn rule_37_the_operator_finds_injected_dead_ends() {
    for (bug, violation) in [(Bug::CloseWaitsForReplicas, DETACH_HANGS), (Bug::RebuildWithoutSource, LOSES_DATA)] {
        let mut runner = TestRunner::deterministic();
        let mut cases = (0..200).map(|_| outages().new_tree(&mut runner).unwrap().current());
        ENABLED.set(Some(bug));
        let found = cases.find(|case| recover_from(case) == Err(violation));
        ENABLED.set(None);
        assert_eq!(found.as_ref().map(recover_from), Some(Ok(())), "{bug:?}: {found:?}");
    }
}
