//! Volumes of one name that are created, deleted and restored, with agents that store labels (ADR 95).
//!
//! *Invariants.* A replica in the trash is erased only when it has expired, or when it is the oldest on a disk that lacks
//! space. No other orphan is erased, nor one that was used after its deletion. A restored volume has only replicas in
//! sync that were in sync at its deletion, and a new volume has none of an earlier one.

use addax_api::Orphan;
use addax_api::description::VolumeDescription;
use addax_api::orphan::ReplicaLabel;
use addax_api::recovery::RecoveryAction;

use super::mishaps::assert_found;
use super::placement::plain;
use super::*;
use crate::injected::Bug;
use crate::trash::entries;

const DAY: i64 = 86_400;
/// The reservation limit of a disk.
const LIMIT: i64 = 90 * GIB;

#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    is_enabled: bool,
    /// Whether the running manager has stale caches, and may therefore misjudge how much space is needed.
    is_stale: bool,
    labels: BTreeMap<String, ReplicaLabel>,
    /// The last membership record of each deleted volume, by UUID.
    deleted: BTreeMap<String, VolumeConfig>,
    volumes: u32,
}

impl World {
    /// The agents list all their replicas with their labels.
    pub(super) fn report_labels(&mut self) {
        if !self.trash.is_enabled {
            return;
        }
        for node in self.up.clone() {
            for name in self.data[&node].clone().into_keys() {
                if !self.agent(&node).replicas.contains_key(&name) {
                    self.start_replica(&node, &name, (false, self.sizes[&name]), None).unwrap();
                }
                let config = self.config(&self.truth.agents[&node].replicas[&name].volume);
                let label = self.trash.labels.entry(name.clone()).or_default();
                label.epoch = config.filter(|config| config.names(&name)).map_or(label.epoch, |config| config.epoch);
                self.truth.agents.get_mut(&node).unwrap().replicas.get_mut(&name).unwrap().label = Some(label.clone());
            }
        }
    }

    /// Lets the agents store labels, without checking why the trash is erased.
    pub(super) fn enable_trash(&mut self) {
        self.trash.is_enabled = true;
        self.trash.is_stale = true;
    }

    /// Whether the agent charges the replica only what it has allocated.
    fn is_marked(&self, replica: &str) -> bool {
        self.trash.labels.get(replica).is_some_and(|label| VolumeDescription::parse(&label.description).trashed)
    }

    pub(super) fn store_description(&mut self, replica: &str, description: &str) {
        self.trash.labels.entry(replica.to_owned()).or_default().description = description.to_owned();
        let trashed = self.is_marked(replica);
        self.space.disks.values_mut().for_each(|disk| disk.edit(replica, |record| record.trashed = trashed));
        self.report_labels();
    }

    /// Checks the invariants before an action is executed.
    pub(super) fn check_trash(&mut self, action: &Action) {
        match action {
            _ if !self.trash.is_enabled => {}
            Action::PatchSpec { object, patch } if patch["spec"]["deleteData"] == true => {
                self.check_reason(&object.name)
            }
            Action::PatchStatus { object, patch } if object.kind == Kind::Volume => {
                let Some(volume) = self.truth.volumes.get(&object.name) else { return };
                if let Some(config) = self.config(&object.name).filter(|_| patch["status"]["state"] == "deleting") {
                    self.trash.deleted.insert(volume.uuid().to_owned(), config);
                }
                for name in patch["status"]["config"]["inSync"].as_array().into_iter().flatten() {
                    let name = name.as_str().unwrap();
                    match self.trash.deleted.get(volume.uuid()) {
                        Some(last) => assert!(last.is_in_sync(name), "stale replica {name} was restored"),
                        None => assert!(self.trash.deleted.values().all(|old| !old.names(name)), "{name} was reused"),
                    }
                }
            }
            Action::Agent { call: AgentCall::DeleteReplica(pb::DeleteReplicaRequest { name, .. }), .. } => {
                if let Some(replica) = self.truth.replicas.get(name) {
                    let is_named = self.config(&replica.spec.volume_name).is_some_and(|config| config.names(name));
                    let volume = self.truth.volumes.get(&replica.spec.volume_name).unwrap();
                    assert!(!is_named || volume.spec.trash_retention_seconds == Some(0), "{name} skipped the trash");
                } else {
                    let orphan = self.truth.orphans.get(name).unwrap();
                    assert!(orphan.trash().is_some() && orphan.spec.delete_data, "rule 32: {name} is not in the trash");
                    let saved = crate::trash::newest(&[orphan]).unwrap().1.status.unwrap().config.unwrap();
                    let is_unused = self.trash.labels.get(name).is_none_or(|label| label.epoch <= saved.epoch);
                    assert!(is_unused, "rule 32: {name} was used after its deletion");
                }
            }
            _ => {}
        }
    }

    fn check_reason(&self, name: &str) {
        let orphan = self.truth.orphans.get(name).unwrap();
        let period = &orphan.trash().expect("a restored replica expires").period;
        if period.expires_at.0 <= self.now() || self.trash.is_stale {
            return;
        }
        let node = orphan.spec.node_id.as_str();
        let mut sizes: BTreeMap<String, i64> =
            self.data[node].keys().map(|one| (one.clone(), self.sizes[one])).collect();
        sizes.extend(self.truth.replicas.on_node(node).map(|one| (one.name_any(), one.spec.size)));
        let heads: i64 = self.truth.agents[node].replicas.values().map(|one| one.allocated_bytes).sum();
        let snapshots = signed(self.truth.agents[node].disks["d"].snapshot_bytes);
        assert!(sizes.values().sum::<i64>() + heads + snapshots > LIMIT, "{name} is erased without need");
        let restoring = self.truth.volumes.get("v").map(|volume| volume.uuid());
        let mut kept = self.truth.orphans.on_node(node).filter(|one| !one.spec.delete_data).filter_map(Orphan::trash);
        let has_older =
            kept.any(|one| one.period.deleted_at.0 < period.deleted_at.0 && restoring != Some(one.uuid.as_str()));
        assert!(!has_older, "{name} is not the oldest");
    }

    pub(super) fn put_volume(&mut self, mut volume: addax_api::Volume) {
        if self.truth.volumes.get(&volume.name_any()).is_none() {
            self.trash.volumes += 1;
            volume.metadata.uid = Some(format!("uid-{}", self.trash.volumes));
            volume.metadata.resource_version = Some("1".to_owned());
            crate::model::patch::hold(&mut volume.metadata);
            self.truth.volumes.put(Arc::new(volume));
        }
    }

    fn create_volume(&mut self, gib: i64) {
        self.put_volume(addax_api::Volume::new("v", addax_api::VolumeSpec::with_size(gib * GIB)));
        self.ticks(8);
    }

    fn trash_volume(&mut self) {
        self.want("v", None);
        self.ticks(8);
        self.delete(Kind::Volume, "v");
    }

    pub(super) fn restore_volume(&mut self, index: usize) {
        let volume = entries(self.truth.orphans.iter()).get(index).map(|entry| entry.volume.clone());
        if let Some(volume) = volume {
            self.put_volume(volume);
        }
    }

    fn trashed(&self) -> Vec<&str> {
        entries(self.truth.orphans.iter()).iter().map(|entry| entry.uuid).collect()
    }

    fn pass_a_day(&mut self) {
        self.second += DAY;
        self.settle_despite_failures();
    }
}

/// A cluster with three schedulable nodes, whose trash holds a used volume of 40 GiB with the snapshot `s1`.
fn with_trash() -> World {
    with_trash_after(|_| ())
}

/// Like [`with_trash`], and calls `work` while the volume is attached.
fn with_trash_after(work: fn(&mut World)) -> World {
    let mut world = plain();
    world.trash.is_enabled = true;
    world.edit_node("n4", |spec| spec.allow_scheduling = false);
    world.create_volume(40);
    world.want_snapshot();
    world.attach("v", "n1");
    work(&mut world);
    world.trash_volume();
    world.settle();
    assert!(world.truth.volumes.is_empty() && world.truth.replicas.is_empty() && world.truth.snapshots.is_empty());
    assert_eq!(world.trashed(), ["uid-1"]);
    world
}

#[derive(Clone, Debug)]
enum Step {
    Usual(Operation),
    Create,
    Delete,
    Restore(usize),
    LoseOrphans,
    /// Every reconcile ends after this many actions.
    Crash(usize),
    Stale([usize; Kind::ALL.len()]),
}

fn step() -> impl Strategy<Value = Step> {
    let usual = prop_oneof![
        1 => (0..3_usize).prop_map(Operation::PowerOff),
        1 => (0..3_usize).prop_map(Operation::PowerOn),
        1 => Just(Operation::Want(Some(3))),
        1 => Just(Operation::Wait(DAY / 2)),
        4 => (1..16_u32).prop_map(Operation::Ticks),
    ];
    let ages = [const { 0..4_usize }; Kind::ALL.len()];
    prop_oneof![
        12 => usual.prop_map(Step::Usual),
        4 => Just(Step::Create),
        4 => Just(Step::Delete),
        4 => (0..2_usize).prop_map(Step::Restore),
        1 => Just(Step::LoseOrphans),
        2 => (1..4_usize).prop_map(Step::Crash),
        2 => ages.prop_map(Step::Stale),
    ]
}

fn live_through(steps: Vec<Step>) {
    let mut world = with_trash();
    let mut past = Vec::new();
    for step in steps {
        world.report_labels();
        past.push(world.truth.clone());
        match step {
            Step::Usual(operation) => happen(&mut world, &operation),
            Step::Create => world.create_volume(40),
            Step::Delete => world.trash_volume(),
            Step::Restore(index) => world.restore_volume(index),
            Step::LoseOrphans if world.truth.volumes.is_empty() => world.truth.orphans = Default::default(),
            Step::LoseOrphans => {}
            Step::Crash(count) => {
                for node in world.up.clone() {
                    for key in related::everything(&world.seen_by(&node)) {
                        let actions = crate::plan(&world.seen_by(&node), &key, world.now());
                        _ = actions.iter().take(count).all(|action| world.execute(action));
                    }
                }
            }
            Step::Stale(ages) => {
                world.trash.is_stale = true;
                world.up.clone().iter().for_each(|node| world.manage_by(node, &past, &ages));
                world.trash.is_stale = false;
            }
        }
    }
    NODES.iter().for_each(|node| world.power_on(node));
    world.settle_despite_failures();
    world.pass_a_day();
    assert!(world.truth.orphans.iter().all(|orphan| orphan.trash().is_none()), "the trash does not expire");
    assert!(world.truth.volumes.iter().all(|volume| !volume.is_being_erased()), "a deletion does not end");
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 200, ..ProptestConfig::with_cases(16) })]

    #[test]
    fn rule_32_the_trash_erases_only_what_has_expired_or_must_make_room(steps in proptest::collection::vec(step(), 1..24)) {
        live_through(steps);
    }
}

#[test]
fn one_in_sync_replica_restores_a_volume_with_its_snapshots_permanently() {
    let mut world = with_trash();
    let erased = world.truth.orphans.on_node("n2").next().unwrap().name_any();
    world.truth.edit::<Orphan>(&erased, |orphan| orphan.spec.delete_data = true);
    world.power_off("n3");
    world.restore_volume(0);
    world.settle();
    assert_eq!(world.holders("v"), ["n1", "n3"]);
    assert!(snapshots::ready(&world, "s1"));
    world.pass_a_day();
    world.power_on("n3");
    world.attach("v", "n1");
    assert_eq!(world.status("v").robustness, Robustness::Healthy);
    assert!(world.truth.orphans.is_empty());
}

#[test]
fn a_node_that_is_down_does_not_delay_a_deletion_and_its_stale_replica_is_not_restored() {
    let mut world = with_trash();
    world.restore_volume(0);
    world.settle();
    world.choose("replica-replenishment-wait-interval", "86400");
    world.attach("v", "n1");
    world.power_off("n3");
    world.settle();
    world.trash_volume();
    world.settle();
    assert!(world.truth.volumes.is_empty());
    world.power_on("n3");
    for name in world.trash.deleted["uid-1"].in_sync.clone() {
        world.truth.edit::<Orphan>(&name, |orphan| orphan.spec.delete_data = true);
    }
    assert!(!entries(world.truth.orphans.iter())[0].is_complete);
    world.restore_volume(0);
    world.settle();
    assert!(world.says(Kind::Volume, "v", "RecoveryHold").starts_with("AdoptionBlocked"));
}

#[test]
fn a_snapshot_that_is_deleted_right_after_its_volume_enters_the_trash() {
    let mut world = with_trash();
    world.restore_volume(0);
    world.settle();
    world.trash_volume();
    world.delete(Kind::Snapshot, "s1");
    // The replicas are reconciled before the volume has recorded its deletion.
    for (name, replica) in world.truth.replicas.entries() {
        for action in crate::replica::plan(&world.seen_by(&replica.spec.node_id), name, world.now()) {
            assert!(!matches!(action, Action::Agent { call: AgentCall::DeleteReplicaSnapshot(_), .. }));
        }
    }
    world.settle();
    world.restore_volume(0);
    world.settle();
    assert!(snapshots::ready(&world, "s1"));
}

#[test]
fn a_stale_replica_that_lacks_one_peer_is_recovered_instead_of_forced_open() {
    let mut world = with_trash();
    world.restore_volume(0);
    world.settle();
    world.choose("replica-replenishment-wait-interval", "86400");
    world.attach("v", "n1");
    for node in ["n3", "n2"] {
        world.power_off(node);
        world.settle();
    }
    world.trash_volume();
    world.settle();
    NODES.iter().for_each(|node| world.power_on(node));
    let erased = world.truth.orphans.on_node("n1").next().unwrap().name_any();
    world.truth.edit::<Orphan>(&erased, |orphan| orphan.spec.delete_data = true);
    world.restore_volume(0);
    world.settle();
    let hold = world.says(Kind::Volume, "v", "RecoveryHold");
    assert!(hold.contains(&format!("`addax volume recover v --lost {erased}`")), "{hold}");
}

/// A cluster in which the volume `w` has reserved the unwritten space of the trash on these nodes.
fn with_space_taken(nodes: &[&str]) -> World {
    let mut world = with_trash();
    world.declare_on("w", nodes, |spec| spec.size = 70 * GIB);
    world
}

#[test]
fn rule_27_a_restore_quarantines_a_replica_without_space_even_if_its_node_is_down() {
    for is_down in [false, true] {
        let mut world = with_space_taken(&["n3"]);
        if is_down {
            world.power_off("n3");
        }
        world.restore_volume(0);
        world.settle();
        assert_eq!(world.config("v").unwrap().in_sync.len(), 2);
        world.power_on("n3");
        world.settle();
        assert_eq!(world.config("v").unwrap().in_sync.len(), 2);
        assert_eq!(world.status("v").quarantined.len(), 1);
        assert!(snapshots::ready(&world, "s1"));
    }
}

#[test]
fn rule_27_no_recovery_takes_reserved_space_even_if_the_trash_has_become_ordinary_orphans() {
    for is_ordinary in [false, true] {
        let mut world = with_space_taken(&NODES[..3]);
        let volume = entries(world.truth.orphans.iter())[0].volume.clone();
        let names = world.trash.deleted["uid-1"].in_sync.clone();
        if is_ordinary {
            world.truth.orphans = Default::default();
            world.settle();
        }
        world.put_volume(volume);
        world.settle();
        for (action, replica, lost) in [
            (RecoveryAction::Recover, "", &names[..0]),
            (RecoveryAction::Recover, "", &names[..1]),
            (RecoveryAction::ForceOpen, names[0].as_str(), &names[..0]),
        ] {
            world.ask(action, replica, lost);
            world.settle();
            assert!(world.config("v").is_none());
            assert!(world.status("v").recoveries.last().unwrap().message.contains("unreserved space"));
        }
    }
}

#[test]
fn volumes_expansions_and_snapshots_reclaim_the_oldest_trash_if_that_helps() {
    // The trash occupies only what was written.
    let mut world = with_trash_after(|world| world.write("v"));
    for (gib, fits) in [(20, true), (20, true), (95, false)] {
        world.create_volume(gib);
        if fits {
            world.attach("v", "n1");
            world.write("v");
        }
        world.trash_volume();
        world.settle();
    }
    assert_eq!(world.trashed(), ["uid-1", "uid-2", "uid-3"]);
    world.create_volume(30);
    world.attach("v", "n1");
    assert_eq!(world.trashed(), ["uid-2", "uid-3"]);
    world.write("v");
    world.want_snapshot();
    world.settle();
    assert!(snapshots::ready(&world, "s2"));
    assert_eq!(world.trashed(), ["uid-3"]);
    world.want_size(50 * GIB);
    world.settle();
    assert_eq!(world.config("v").unwrap().size, 50 * GIB);
    assert!(world.trashed().is_empty());
}

#[test]
fn unwritten_space_is_given_away_and_a_restore_waits_until_it_is_reserved_again() {
    let mut world = with_trash();
    world.declare_on("w", &NODES[..3], |spec| spec.size = 70 * GIB);
    assert_eq!(world.trashed(), ["uid-1"]);
    world.restore_volume(0);
    world.settle();
    assert!(world.says(Kind::Volume, "v", "RecoveryHold").contains("unreserved space"));
    world.delete(Kind::Volume, "v");
    world.settle();
    assert_eq!(world.trashed(), ["uid-1"]);
    world.restore_volume(0);
    world.delete(Kind::Volume, "w");
    world.settle();
    assert_eq!(world.holders("v"), ["n1", "n2", "n3"]);
    assert!(world.trash.labels.keys().all(|replica| !world.is_marked(replica)));
}

#[test]
fn a_step_of_the_clock_does_not_empty_the_trash() {
    let mut world = with_trash();
    world.second += 100 * DAY;
    world.truth.clock_advanced_at = Some(world.now());
    world.settle();
    assert_eq!(world.trashed(), ["uid-1"]);
    world.pass_a_day();
    assert!(world.data.values().all(BTreeMap::is_empty));
}

/// Restores and uses a volume, and then returns the API objects to the time when it was in the trash.
fn roll_back(node: &'static str) {
    let mut world = with_trash();
    let before = world.truth.clone();
    world.restore_volume(0);
    world.settle();
    world.attach("v", node);
    world.want("v", None);
    world.settle();
    world.truth = Observed { agents: world.truth.agents.clone(), ..before };
    world.pass_a_day();
    assert_eq!(world.truth.orphans.len(), 3);
}

#[test]
fn rule_32_rolled_back_objects_do_not_let_a_restored_volume_expire() {
    roll_back("n1");
    assert_found(Bug::TrashIgnoresEpoch, "was used after its deletion", &Just("n1"), roll_back);
}
