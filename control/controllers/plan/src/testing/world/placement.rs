//! Replica placement and moves: zones, data locality, auto-balance, node eviction, offline rebuilds and rebuild limits.

use addax_api::placement::DataLocality;
use addax_api::volume::{CONDITION_LOCAL, CONDITION_SCHEDULED};
use addax_api::{NodeSpec, VolumeSpec, condition};

use super::*;

const HOST: &str = "nqn.2026-11.io.addax:host:h";

impl World {
    pub(super) fn edit_node(&mut self, node: &str, change: impl FnOnce(&mut NodeSpec)) {
        let mut object = self.truth.nodes.get(node).unwrap().clone();
        change(&mut object.spec);
        self.truth.nodes.put(Arc::new(object));
    }

    pub(super) fn edit_volume(&mut self, name: &str, change: impl FnOnce(&mut VolumeSpec)) {
        let mut object = self.truth.volumes.get(name).unwrap().clone();
        change(&mut object.spec);
        self.truth.volumes.put(Arc::new(object));
    }

    pub(super) fn choose(&mut self, name: &str, value: &str) {
        self.truth = self.truth.clone().with(setting(name, value));
    }

    fn zoned(zones: [&str; 4]) -> Self {
        let mut world = Self::new();
        for (node, zone) in NODES.into_iter().zip(zones) {
            world.edit_node(node, |spec| spec.zone = zone.to_owned());
        }
        world.settle();
        world
    }

    fn declare(&mut self, name: &str, change: impl FnOnce(&mut VolumeSpec)) {
        self.truth = self.truth.clone().with(volume(name));
        self.edit_volume(name, change);
        self.settle();
    }

    /// Creates a volume with replicas on exactly these nodes.
    pub(super) fn declare_on(&mut self, name: &str, nodes: &[&str], change: impl FnOnce(&mut VolumeSpec)) {
        NODES.iter().for_each(|node| self.edit_node(node, |spec| spec.allow_scheduling = nodes.contains(node)));
        self.declare(name, |spec| {
            spec.number_of_replicas = nodes.len() as u32;
            change(spec);
        });
        NODES.iter().for_each(|node| self.edit_node(node, |spec| spec.allow_scheduling = true));
        assert_eq!(self.holders(name), nodes);
    }

    /// The nodes of the in-sync replicas, sorted.
    pub(super) fn holders(&self, volume: &str) -> Vec<String> {
        let node = |name: &String| self.truth.replicas.get(name).unwrap().spec.node_id.clone();
        let mut nodes: Vec<String> = self.config(volume).unwrap().in_sync.iter().map(node).collect();
        nodes.sort();
        nodes
    }

    pub(super) fn attach(&mut self, volume: &str, node: &str) {
        self.want(volume, Some(node));
        self.settle();
    }

    fn condition(&self, type_: &str) -> String {
        let status = self.status("v");
        let found = condition::get(&status.conditions, type_);
        found.map(|found| format!("{}: {}", found.reason, found.message)).unwrap_or_default()
    }

    fn rebuilding(&self) -> usize {
        self.truth.volumes.names().map(|name| self.config(name).unwrap().rebuilding.len()).sum()
    }

    /// The distinct values observed after each of the next ticks.
    pub(super) fn watch<T: Ord>(&mut self, look: impl Fn(&Self) -> T) -> BTreeSet<T> {
        let mut seen = BTreeSet::new();
        for _ in 0..50 {
            self.tick();
            seen.insert(look(self));
        }
        seen
    }
}

pub(super) fn plain() -> World {
    World::zoned([""; 4])
}

#[test]
fn replicas_prefer_different_zones() {
    let mut world = World::zoned(["a", "a", "a", "b"]);
    for name in ["v", "w", "x"] {
        world.declare(name, |spec| spec.number_of_replicas = 2);
        assert_eq!(world.holders(name)[1], "n4");
    }
}

#[test]
fn a_volume_that_shares_no_zone_waits_for_one_more() {
    let mut world = World::zoned(["a", "a", "b", "b"]);
    world.declare("v", |spec| spec.replica_zone_soft_anti_affinity = Some(false));
    assert!(world.condition(CONDITION_SCHEDULED).contains("in zone a, which holds a replica"));
    assert!(world.truth.replicas.is_empty());
    world.edit_node("n4", |spec| spec.zone = "c".to_owned());
    world.settle();
    assert_eq!(world.holders("v")[1..], ["n3", "n4"]);
}

#[test]
fn a_local_replica_replaces_the_one_in_its_zone_without_reducing_redundancy() {
    let mut world = World::zoned(["a", "b", "c", "b"]);
    world.choose("replica-zone-soft-anti-affinity", "false");
    world.declare_on("v", &["n1", "n2", "n3"], |spec| spec.data_locality = DataLocality::BestEffort);
    world.want("v", Some("n4"));
    assert_eq!(world.watch(|world| world.holders("v").len()), [3, 4].into());
    world.settle();
    assert_eq!(world.holders("v"), ["n1", "n3", "n4"]);
    assert_eq!(world.condition(CONDITION_LOCAL), "Local: ");
    world.want("v", None);
    world.settle();
    assert_eq!(world.condition(CONDITION_LOCAL), "");
}

#[test]
fn without_space_for_a_local_replica_the_volume_is_served_and_reports_why() {
    let mut world = plain();
    world.declare_on("v", &["n1", "n2"], |spec| spec.data_locality = DataLocality::BestEffort);
    world.edit_node("n4", |spec| spec.allow_scheduling = false);
    world.attach("v", "n4");
    assert_eq!((world.status("v").state, world.truth.replicas.len()), (VolumeState::Attached, 2));
    assert!(world.condition(CONDITION_LOCAL).contains("n4: scheduling is disabled"));
}

#[test]
fn hosts_of_a_strictly_local_volume_wait_for_the_local_replica() {
    let mut world = plain();
    world.declare_on("v", &["n1"], |spec| {
        spec.data_locality = DataLocality::StrictLocal;
        spec.allowed_hosts = vec![HOST.to_owned()];
    });
    world.want("v", Some("n2"));
    let seen = world.watch(|world| {
        let admits = world.truth.agents["n2"].engines.get("v").is_some_and(|engine| !engine.allowed_hosts.is_empty());
        (world.holders("v").contains(&"n2".to_owned()), admits, world.status("v").state == VolumeState::Attached)
    });
    assert!(seen.iter().all(|(local, admits, attached)| local >= admits && admits >= attached), "{seen:?}");
    assert!(seen.contains(&(true, true, true)));
    assert_eq!(world.holders("v"), ["n2"]);
}

#[test]
fn replicas_move_apart_only_with_auto_balance() {
    let mut world = World::zoned(["a", "a", "a", "b"]);
    world.declare_on("v", &["n1", "n1", "n1"], |spec| spec.replica_soft_anti_affinity = true);
    world.attach("v", "n1");
    assert_eq!(world.holders("v"), ["n1", "n1", "n1"]);
    world.choose("replica-auto-balance", "least-effort");
    world.settle();
    let holders = world.holders("v");
    assert!(holders[0] == "n1" && holders[1] != "n1" && holders[2] == "n4", "{holders:?}");
    assert_eq!(world.truth.replicas.len(), 3);
}

#[test]
fn replicas_leave_a_full_disk_one_at_a_time_and_only_for_one_with_space() {
    let mut world = plain();
    let moving = ["u", "v", "w"];
    for name in moving {
        world.declare_on(name, &["n1"], |spec| spec.size = 20 * GIB);
        world.attach(name, "n1");
    }
    world.declare_on("x", &NODES[1..], |spec| spec.size = 20 * GIB);
    world.choose("replica-auto-balance-disk-pressure-percentage", "30");
    let count = |world: &World| moving.iter().flat_map(|name| world.truth.replicas.of_volume(name)).count();
    assert_eq!(world.watch(count), [3].into());
    world.delete(Kind::Volume, "x");
    assert_eq!(world.watch(count), [3, 4].into());
    let holders: BTreeSet<String> = moving.iter().flat_map(|name| world.holders(name)).collect();
    assert!(holders.len() == 3 && holders.contains("n1"), "{holders:?}");
}

#[test]
fn evicting_the_only_replica_keeps_its_snapshots() {
    let mut world = plain();
    world.declare_on("v", &["n1"], |_| {});
    (0..3).for_each(|_| world.want_snapshot());
    world.attach("v", "n1");
    world.edit_node("n1", |spec| {
        spec.allow_scheduling = false;
        spec.eviction_requested = true;
    });
    world.settle();
    assert!(world.data["n1"].is_empty());
    assert!(world.truth.snapshots.iter().all(|snapshot| snapshot.status.as_ref().unwrap().ready));
    world.assert_snapshots_settled();
}

#[test]
fn offline_rebuilding_replaces_a_lost_replica_when_a_disk_is_eligible() {
    let mut world = plain();
    world.declare_on("v", &["n1", "n2", "n3"], |spec| spec.offline_replica_rebuilding = Some(true));
    world.declare_on("w", &["n1", "n2", "n3"], |_| {});
    world.power_off("n3");
    assert_eq!(world.watch(|world| world.truth.engines.len()), [0].into(), "the node is waited for");
    world.edit_node("n4", |spec| spec.allow_scheduling = false);
    world.settle();
    assert_eq!(world.config("v").unwrap().epoch, 0, "there is no place");
    world.edit_node("n4", |spec| spec.allow_scheduling = true);
    world.settle();
    assert_eq!(world.holders("v"), ["n1", "n2", "n4"]);
    assert_eq!(world.holders("w"), ["n1", "n2", "n3"]);
    assert_eq!(world.status("v").state, VolumeState::Detached);
}

#[test]
fn all_missing_replicas_are_rebuilt_together() {
    let mut world = plain();
    world.declare_on("v", &["n1", "n2", "n3"], |_| {});
    world.attach("v", "n1");
    ["n2", "n3"].iter().for_each(|node| world.power_off(node));
    world.watch(|_| ());
    ["n2", "n3"].iter().for_each(|node| world.power_on(node));
    assert_eq!(world.watch(World::rebuilding).last(), Some(&2));
    assert_eq!(world.holders("v"), ["n1", "n2", "n3"]);
}

/// Two volumes, served by two nodes, whose replicas on a third node are about to be rebuilt.
fn two_about_to_rebuild(setting: &str, value: &str) -> World {
    let mut world = plain();
    world.choose(setting, value);
    for (name, node) in [("v", "n1"), ("w", "n2")] {
        world.declare_on(name, &[node, "n3"], |_| {});
        world.attach(name, node);
    }
    world.power_off("n3");
    world.watch(|_| ());
    world.power_on("n3");
    world
}

#[test]
fn a_node_receives_no_more_rebuilds_at_once_than_it_may() {
    for limit in 0..3 {
        let mut world = two_about_to_rebuild("concurrent-replica-rebuild-per-node-limit", &limit.to_string());
        assert_eq!(world.watch(World::rebuilding).last(), Some(&limit));
        assert_eq!(world.holders("v").len() + world.holders("w").len(), if limit > 0 { 4 } else { 2 });
    }
}

#[test]
fn nodes_that_rebuild_share_the_clusters_bandwidth_within_their_own() {
    let mut world = two_about_to_rebuild("rebuild-bandwidth-cluster-limit", "100");
    world.choose("rebuild-bandwidth-per-node-limit", "80");
    let limits = |world: &World| ["n1", "n2"].map(|node| world.truth.agents[node].rebuild_limit >> 20);
    assert!(world.watch(|world| (world.rebuilding(), limits(world))).contains(&(2, [50, 50])));
    assert_eq!(limits(&world), [80, 80]);
}

#[test]
fn a_replica_that_fails_during_its_move_is_kept_for_its_snapshots() {
    let mut world = plain();
    world.declare_on("v", &["n1"], |_| {});
    (0..3).for_each(|_| world.want_snapshot());
    world.attach("v", "n2");
    world.edit_volume("v", |spec| spec.data_locality = DataLocality::BestEffort);
    while world.holders("v").len() < 2 {
        world.tick();
    }
    world.power_off("n1");
    world.settle();
    world.power_on("n1");
    world.settle();
    assert!(world.data["n1"].is_empty());
    assert!(world.truth.snapshots.iter().all(|snapshot| snapshot.status.as_ref().unwrap().ready));
}

#[test]
fn a_move_whose_rebuilds_have_all_failed_is_not_begun_again_for_an_hour() {
    let mut world = plain();
    world.choose("concurrent-replica-rebuild-per-node-limit", "0");
    world.declare_on("v", &["n1"], |spec| spec.data_locality = DataLocality::BestEffort);
    world.attach("v", "n2");
    let mut new = world.truth.replicas.on_node("n2").next().unwrap().clone();
    let failed = Some(addax_api::Time(world.now()));
    new.spec.rebuild_retry_count = 5;
    new.spec.failed_at = failed.clone();
    new.spec.last_failed_at = failed;
    world.truth.replicas.put(Arc::new(new));
    world.choose("concurrent-replica-rebuild-per-node-limit", "");
    world.settle();
    assert_eq!(world.holders("v"), ["n1"]);
    world.second += 3600;
    world.settle();
    assert_eq!(world.holders("v"), ["n2"]);
}

#[test]
fn replicas_move_apart_when_their_anti_affinity_becomes_required() {
    type Change = fn(&mut VolumeSpec);
    let changes: [(&[&str], Change); 2] = [
        (&["n1", "n1"], |spec| spec.replica_soft_anti_affinity = false),
        (&["n1", "n2"], |spec| spec.replica_zone_soft_anti_affinity = Some(false)),
    ];
    for (nodes, change) in changes {
        let mut world = World::zoned(["a", "a", "a", "b"]);
        world.declare_on("v", nodes, |spec| spec.replica_soft_anti_affinity = true);
        world.edit_volume("v", change);
        world.settle();
        assert_eq!(world.status("v").robustness, Robustness::Degraded);
        world.attach("v", "n1");
        assert_eq!(world.holders("v"), ["n1", "n4"]);
        assert_eq!(world.status("v").robustness, Robustness::Healthy);
    }
}
