//! Failed disks, removed nodes and agents that cannot write, with the invariants of truthful health (rule 26) and the check that
//! no operation waits silently.

use addax_api::reason::DiskReason;
use addax_api::volume::{CONDITION_EXPANDED, CONDITION_REBUILDING, CONDITION_REDUNDANT};
use addax_api::{Replica, Snapshot, condition};
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};

use super::placement::plain;
use super::snapshots::ready;
use super::*;
use crate::injected::{Bug, ENABLED};
use crate::loss;
use crate::model::action::ObjectRef;
use crate::model::predicates::removal_obstacle;
use crate::volume::evict::is_evicting;

pub(super) const MISSING: &str = "DeviceMissing";
const ENOSPC: &str = "No space left on device (os error 28)";

/// Injected failures other than those of disks.
#[derive(Clone, Debug, Default)]
pub(super) struct Mishaps {
    /// Nodes whose agents cannot write their state, so that deletions, copies and expansions fail.
    pub(super) obstructed: BTreeSet<String>,
    /// Whether engines fail to open volumes.
    cannot_open: bool,
}

impl World {
    fn disk_reason(&self, node: &str) -> &str {
        self.truth.agents[node].disks.get("d").map_or("", |disk| &disk.reason)
    }

    pub(super) fn has_lost_disk(&self, node: &str) -> bool {
        self.disk_reason(node) == MISSING
    }

    /// Sets the disk's failure reason. An empty reason repairs the disk.
    pub(super) fn set_disk(&mut self, node: &str, reason: &str) {
        let getting: Vec<String> = self.data[node].keys().filter(|name| self.clones.gets(name)).cloned().collect();
        let agent = self.agent(node);
        reason.clone_into(&mut agent.disks.get_mut("d").unwrap().reason);
        for (_, replica) in agent.replicas.iter_mut().filter(|(name, _)| !getting.contains(name)) {
            replica.state = if reason == MISSING { InstanceState::Starting } else { InstanceState::Running };
        }
    }

    /// An unlinked file does not survive its process.
    pub(super) fn close_disk(&mut self, node: &str) {
        if self.disk_reason(node) == DiskReason::DeviceUnlinked.as_str() {
            self.set_disk(node, MISSING);
        }
    }

    /// Fails the calls that the node's agent cannot carry out now.
    pub(super) fn obstruct(&self, node: &str, call: &AgentCall) -> Result<(), &'static str> {
        let is_obstructed = self.mishaps.obstructed.contains(node);
        match call {
            AgentCall::StartEngine { .. } if self.mishaps.cannot_open => Err("the superblocks are corrupt"),
            AgentCall::DeleteReplicaSnapshot(_) | AgentCall::CopySnapshot(_) if self.has_lost_disk(node) => {
                Err(MISSING)
            }
            AgentCall::StartReplica(pb::StartReplicaRequest { name, .. })
                if self.has_lost_disk(node) && !self.data[node].contains_key(name) =>
            {
                Err(MISSING)
            }
            AgentCall::StartReplica(pb::StartReplicaRequest { name, size_bytes, .. }) if is_obstructed => {
                if self.sizes.get(name).is_some_and(|has| *has >= signed(*size_bytes)) { Ok(()) } else { Err(ENOSPC) }
            }
            AgentCall::DeleteReplica(_)
            | AgentCall::DeleteReplicaSnapshot(_)
            | AgentCall::CopySnapshot(_)
            | AgentCall::ExpandVolume(_)
                if is_obstructed =>
            {
                Err(ENOSPC)
            }
            _ => Ok(()),
        }
    }

    /// Models `addax node rm`. Returns the losses that it lists.
    fn remove_node(&mut self, node: &str) -> Vec<loss::Loss> {
        let losses = loss::of_removal(&self.truth, node, None, self.now());
        for loss in &losses {
            let config = self.config(&loss.volume).unwrap_or_default();
            for name in loss.replicas.iter().filter(|name| !(loss.remaining.is_empty() && config.is_in_sync(name))) {
                self.delete(Kind::Replica, name);
                let mut replica = self.truth.replicas.get(name).unwrap().clone();
                replica.spec.confirm_loss = true;
                self.truth.replicas.put(Arc::new(replica));
            }
        }
        self.delete(Kind::Node, node);
        losses
    }

    pub(super) fn replica_on(&self, node: &str) -> String {
        self.truth.replicas.on_node(node).next().unwrap().name_any()
    }

    /// Rule 26: the data of `replica` is about to be deleted, which must not lose a snapshot.
    pub(super) fn check_snapshots_survive(&self, replica: &str) {
        if self.truth.replicas.get(replica).is_some_and(|found| found.spec.confirm_loss) {
            return;
        }
        for snapshot in self.truth.snapshots.iter().filter(|snapshot| !snapshot.is_deleting()) {
            let status = snapshot.status.clone().unwrap_or_default();
            let volume = &snapshot.spec.volume;
            let is_kept = self.truth.volumes.get(volume).is_some_and(|volume| !volume.is_being_erased());
            let mut others = self.data.values().flat_map(BTreeMap::keys).filter(|other| *other != replica);
            let is_last = self.snapshots.has(replica, &status.uuid)
                && !others.any(|other| self.snapshots.has(other, &status.uuid));
            // Rule 41: a droppable snapshot is given up if the remaining replicas have no room for it.
            let is_kept = is_kept && (!snapshot.spec.droppable || status.dropped_by.is_empty());
            assert!(!(is_kept && is_last), "rule 26: {replica} took the last copy of {} with it", snapshot.name_any());
        }
    }

    /// Rule 26, in steady state: robustness matches the state of the disks.
    fn assert_health_is_truthful(&self) {
        for volume in self.truth.volumes.iter().filter(|volume| !volume.is_being_erased()) {
            let status = volume.status.clone().unwrap_or_default();
            let is_sound = |name: &&String| {
                let node = self.truth.replicas.get(name).map(|replica| replica.spec.node_id.as_str());
                self.is_reachable(name) && node.is_some_and(|node| self.disk_reason(node).is_empty())
            };
            let sound = status.config.iter().flat_map(|config| &config.in_sync).filter(is_sound);
            // These volumes must not share nodes, so replicas on one node count once.
            let nodes = sound.filter_map(|name| self.truth.replicas.get(name)).map(|replica| &replica.spec.node_id);
            let sound = nodes.collect::<BTreeSet<_>>().len();
            let is_complete = sound >= volume.spec.number_of_replicas as usize;
            match status.robustness {
                Robustness::Healthy => assert!(is_complete, "rule 26: healthy with {sound} sound replicas: {status:?}"),
                Robustness::Unknown => {}
                _ => assert!(!is_complete, "rule 26: not healthy with {sound} sound replicas: {status:?}"),
            }
        }
    }

    /// In steady state, every operation that is still pending names a command that resolves it.
    pub(super) fn assert_nothing_waits_silently(&self) {
        let explains = |what: String, message: &str| {
            let has_command = message.contains("`addax ") || message.contains("`kubectl ");
            assert!(has_command, "{what} waits without naming a command: {message:?}");
        };
        let deleting = self.truth.volumes.iter().filter(|volume| volume.is_deleting()).map(Tabled::reference);
        let deleting =
            deleting.chain(self.truth.replicas.iter().filter(|one| one.is_deleting()).map(Replica::reference));
        let deleting =
            deleting.chain(self.truth.snapshots.iter().filter(|one| one.is_deleting()).map(Snapshot::reference));
        for object in deleting {
            explains(format!("the deletion of {object:?}"), &self.says(object.kind, &object.name, "DeletionBlocked"));
        }
        for snapshot in self.truth.snapshots.iter().filter(|snapshot| !snapshot.is_deleting()) {
            let name = snapshot.name_any();
            let status = snapshot.status.clone().unwrap_or_default();
            let says = self.says(Kind::Snapshot, &name, "Ready");
            // A queued snapshot names the one ahead of it, which is checked separately.
            if !status.is_taken() && !says.ends_with("comes first") && !says.starts_with("NoVolume") {
                explains(format!("snapshot {name}"), &says);
            }
        }
        for (name, volume) in self.truth.volumes.entries().filter(|(_, volume)| !volume.is_being_erased()) {
            let tickets =
                self.truth.attachments.get(name).and_then(|found| found.status.clone()).unwrap_or_default().tickets;
            for (id, ticket) in tickets.iter().filter(|(_, ticket)| !ticket.satisfied) {
                explains(format!("ticket {id} of {name}"), &ticket.message);
            }
            let Some(config) = self.config(name) else { continue };
            if volume.spec.size > config.size {
                explains(format!("the expansion of {name}"), &self.says(Kind::Volume, name, CONDITION_EXPANDED));
            }
            if matches!(self.status(name).robustness, Robustness::Degraded | Robustness::Faulted) {
                explains(format!("the rebuild of {name}"), &self.says(Kind::Volume, name, CONDITION_REBUILDING));
            }
            if self
                .truth
                .replicas
                .of_volume(name)
                .any(|replica| !replica.is_deleting() && is_evicting(&self.truth, replica))
            {
                explains(format!("the eviction of {name}"), removal_obstacle(volume).unwrap_or_default());
            }
        }
    }

    /// Returns the identity and the version of every object.
    pub(super) fn versions(&self) -> Vec<Option<ObjectRef>> {
        let all = Kind::ALL.into_iter().flat_map(|kind| related::all_of(&self.truth, kind));
        all.map(|key| crate::with_kind!(key.kind, K => K::table(&self.truth).get(&key.name).map(Tabled::reference)))
            .collect()
    }

    /// Runs until no object has changed for a while. Calls that fail are retried for ever, so they do not count.
    pub(super) fn settle_despite_failures(&mut self) {
        let mut quiet = 0;
        for _ in 0..600 {
            let before = self.versions();
            self.tick();
            quiet = if self.versions() == before { quiet + 1 } else { 0 };
            match quiet {
                8 => return,
                0..3 => {}
                _ => self.second += 60,
            }
        }
        panic!("the objects keep changing: {:#?}", self.truth.volumes.iter().collect::<Vec<_>>());
    }
}

#[derive(Clone, Debug)]
enum Mishap {
    Usual(Operation),
    Disk(usize, &'static str),
    Obstruct(usize, bool),
    RemoveNode(usize),
    DeleteVolume,
}

fn mishap() -> impl Strategy<Value = Mishap> {
    // The volume is initially placed on the first nodes.
    let node = || prop_oneof![0..2_usize, 0..NODES.len()];
    prop_oneof![
        20 => happening().prop_map(Mishap::Usual),
        4 => (0..4_usize).prop_map(|index| Mishap::Usual(Operation::DeleteReplica(index))),
        6 => (node(), prop_oneof![3 => Just(DiskReason::DeviceUnlinked.as_str()), 2 => Just(MISSING), 1 => Just("")]).prop_map(|(node, why)| Mishap::Disk(node, why)),
        3 => (node(), any::<bool>()).prop_map(|(node, is)| Mishap::Obstruct(node, is)),
        2 => node().prop_map(Mishap::RemoveNode),
        1 => Just(Mishap::DeleteVolume),
    ]
}

/// Runs the failures against a volume with a snapshot, repairs nothing, and checks that the objects report the actual
/// state. The volume starts with `replicas` replicas or, for 0, with two of which one lacks the snapshot.
fn live_through((replicas, mishaps): (u32, Vec<Mishap>)) {
    let mut world = match replicas {
        0 => with_last_copy_on_n1(),
        count => with_snapshot_on(&NODES[..count as usize]),
    };
    for mishap in &mishaps {
        match mishap {
            Mishap::Usual(Operation::Evict(node, _) | Operation::Zone(node, _))
                if world.truth.nodes.get(NODES[*node]).is_none() => {}
            Mishap::Usual(Operation::Locality(_)) if world.truth.volumes.is_empty() => {}
            Mishap::Usual(happening) => happen(&mut world, happening),
            Mishap::Disk(node, why) => world.set_disk(NODES[*node], why),
            Mishap::Obstruct(node, true) => _ = world.mishaps.obstructed.insert(NODES[*node].to_owned()),
            Mishap::Obstruct(node, false) => _ = world.mishaps.obstructed.remove(NODES[*node]),
            Mishap::RemoveNode(node) => {
                world.power_off(NODES[*node]);
                world.ticks(LEASE_SECONDS as u32 + 2);
                world.remove_node(NODES[*node]);
            }
            Mishap::DeleteVolume => world.delete(Kind::Volume, "v"),
        }
    }
    if world.up.is_empty() {
        world.power_on("n1");
    }
    world.settle_despite_failures();
    world.assert_health_is_truthful();
    world.assert_nothing_waits_silently();
}

fn history() -> impl Strategy<Value = (u32, Vec<Mishap>)> {
    (0..4_u32, proptest::collection::vec(mishap(), 1..16))
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 200, ..ProptestConfig::with_cases(24) })]

    #[test]
    fn rule_26_health_is_truthful_no_snapshot_is_lost_and_nothing_waits_silently(history in history()) {
        live_through(history);
    }
}

#[test]
fn a_snapshot_that_has_run_out_of_attempts_names_the_replica_to_repair() {
    live_through((0, vec![Mishap::Disk(1, MISSING), Mishap::Usual(Operation::Snapshot), Mishap::RemoveNode(0)]));
}

/// Asserts that random histories expose the defect by an assertion that names `rule`.
pub(super) fn assert_found<S: Strategy>(bug: Bug, rule: &str, histories: &S, run: fn(S::Value)) {
    ENABLED.set(Some(bug));
    let config =
        ProptestConfig { cases: 400, max_shrink_iters: 0, failure_persistence: None, ..ProptestConfig::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let outcome = runner.run(histories, |history| {
        run(history);
        Ok(())
    });
    ENABLED.set(None);
    let found = outcome.expect_err("the defect was not found").to_string();
    assert!(found.contains(rule), "{found}");
}

#[test]
fn the_property_test_finds_that_failed_disks_are_ignored() {
    assert_found(Bug::IgnoreFailedDisks, "rule 26: healthy", &history(), live_through);
}

#[test]
fn the_property_test_finds_that_the_last_copy_of_a_snapshot_is_deleted() {
    assert_found(Bug::IgnoreLastSnapshotCopy, "rule 26: v-r-", &history(), live_through);
}

/// A detached volume with a snapshot on these nodes.
fn with_snapshot_on(nodes: &[&str]) -> World {
    let mut world = plain();
    world.declare_on("v", nodes, |_| {});
    world.want_snapshot();
    world.settle();
    world
}

#[test]
fn a_detached_volume_reports_what_became_of_its_replicas_and_recovers_with_them() {
    let faults: [(fn(&mut World, &str), &str); 3] = [
        (|world, node| world.set_disk(node, MISSING), "is on a disk that is not ready (DeviceMissing"),
        (|world, node| world.power_off(node), "is on a node that does not respond"),
        (
            |world, node| {
                world.agent(node).replicas.values_mut().for_each(|replica| {
                    replica.state = InstanceState::Error;
                    replica.message = "no lvol".to_owned();
                    replica.changed_at = at(9999);
                })
            },
            "has failed (no lvol)",
        ),
    ];
    for (fail, cause) in faults {
        let mut world = with_snapshot_on(&["n1", "n2"]);
        fail(&mut world, "n1");
        world.ticks(15);
        assert_eq!(world.status("v").robustness, Robustness::Degraded);
        let says = world.says(Kind::Volume, "v", CONDITION_REDUNDANT);
        assert!(says.contains(&format!("{} on n1/d {cause}", world.replica_on("n1"))), "{says}");
        assert!(world.says(Kind::Volume, "v", CONDITION_REBUILDING).contains("--offline-rebuild true"));
        fail(&mut world, "n2");
        world.ticks(15);
        assert_eq!(world.status("v").robustness, Robustness::Faulted);
        for node in ["n1", "n2"] {
            world.power_on(node);
            world.set_disk(node, "");
        }
        world.ticks(3);
        assert_eq!((world.status("v").robustness, world.holders("v").len()), (Robustness::Healthy, 2));
    }
}

#[test]
fn offline_rebuilding_replaces_a_replica_on_a_missing_disk_after_the_interval() {
    let mut world = with_snapshot_on(&["n1", "n2"]);
    world.edit_volume("v", |spec| spec.offline_replica_rebuilding = Some(true));
    world.set_disk("n1", MISSING);
    assert_eq!(world.watch(|world| world.truth.engines.len()), [0].into());
    assert!(world.says(Kind::Volume, "v", CONDITION_REBUILDING).contains("unless it returns, it is replaced at"));
    world.settle();
    assert!(world.data["n1"].is_empty() && world.holders("v").len() == 2 && ready(&world, "s1"));
    assert_eq!((world.status("v").state, world.status("v").robustness), (VolumeState::Detached, Robustness::Healthy));
}

#[test]
fn data_and_snapshots_leave_an_unlinked_disk_immediately() {
    for attached in [false, true] {
        let mut world = with_snapshot_on(&["n1"]);
        world.choose("replica-replenishment-wait-interval", "86400");
        world.want("v", attached.then_some("n1"));
        world.settle();
        world.set_disk("n1", DiskReason::DeviceUnlinked.as_str());
        assert!(world.watch(|world| world.status("v").robustness == Robustness::Degraded).contains(&true));
        assert!(world.data["n1"].is_empty() && ready(&world, "s1"), "attached: {attached}");
        assert_eq!(world.status("v").robustness, Robustness::Healthy);
    }
}

#[test]
fn a_strictly_local_replica_leaves_an_unlinked_disk_for_another_node() {
    let mut world = with_snapshot_on(&["n1"]);
    world.edit_volume("v", |spec| spec.data_locality = addax_api::placement::DataLocality::StrictLocal);
    world.attach("v", "n1");
    world.set_disk("n1", DiskReason::DeviceUnlinked.as_str());
    world.settle();
    assert!(world.data["n1"].is_empty() && ready(&world, "s1"));
    assert_eq!((world.status("v").state, world.status("v").robustness), (VolumeState::Attached, Robustness::Healthy));
}

#[test]
fn the_unhealthy_replica_is_removed_when_the_count_is_lowered() {
    for (bad, good) in [("n1", "n2"), ("n2", "n1")] {
        for attached in [false, true] {
            let mut world = with_snapshot_on(&["n1", "n2"]);
            ["n3", "n4"].iter().for_each(|node| world.edit_node(node, |spec| spec.allow_scheduling = false));
            world.want("v", attached.then_some("n1"));
            world.set_disk(bad, DiskReason::DeviceUnlinked.as_str());
            world.settle();
            world.resize_set("v", 1);
            world.settle();
            assert_eq!(world.holders("v"), [good], "attached: {attached}");
        }
    }
}

#[test]
fn a_deleted_replica_does_not_leave_the_data_to_one_on_an_unlinked_disk() {
    let mut world = with_snapshot_on(&["n1", "n2"]);
    world.choose("concurrent-replica-rebuild-per-node-limit", "0");
    world.set_disk("n1", DiskReason::DeviceUnlinked.as_str());
    world.attach("v", "n1");
    let good = world.replica_on("n2");
    world.delete(Kind::Replica, &good);
    world.settle();
    assert_eq!(world.holders("v"), ["n1", "n2"]);
    assert!(world.says(Kind::Replica, &good, "DeletionBlocked").contains("rebuilds are disabled"));
}

/// The only copy of the snapshot is on n1; the replica on n2 is in sync and cannot copy it.
pub(super) fn with_last_copy_on_n1() -> World {
    let mut world = with_snapshot_on(&["n1"]);
    ["n3", "n4"].iter().for_each(|node| world.edit_node(node, |spec| spec.allow_scheduling = false));
    world.resize_set("v", 2);
    world.want("v", Some("n2"));
    while world.config("v").unwrap().rebuilding.is_empty() {
        world.tick();
    }
    world.mishaps.obstructed.insert("n2".to_owned());
    world.settle_despite_failures();
    assert_eq!(world.holders("v"), ["n1", "n2"]);
    world
}

#[test]
fn a_lower_replica_count_removes_the_replica_that_lacks_a_snapshot() {
    let mut world = with_last_copy_on_n1();
    world.resize_set("v", 1);
    world.settle_despite_failures();
    world.mishaps.obstructed.clear();
    world.settle();
    assert_eq!(world.holders("v"), ["n1"]);
    assert!(ready(&world, "s1"));
}

#[test]
fn the_last_copy_of_a_snapshot_stays_on_every_path_until_it_has_been_copied() {
    let paths: [fn(&mut World); 3] = [
        |world| world.delete(Kind::Replica, &world.replica_on("n1")),
        |world| world.evict("n1", true),
        |world| world.set_disk("n1", DiskReason::DeviceUnlinked.as_str()),
    ];
    for remove in paths {
        let mut world = with_last_copy_on_n1();
        let name = world.replica_on("n1");
        world.resize_set("v", 1);
        remove(&mut world);
        world.settle_despite_failures();
        let of_volume = removal_obstacle(world.truth.volumes.get("v").unwrap()).unwrap_or_default();
        let says = world.says(Kind::Replica, &name, "DeletionBlocked") + of_volume;
        let parts = [name.as_str(), "last healthy copy of snapshot s1", ENOSPC, "`addax snapshot delete s1`"];
        assert!(parts.iter().all(|part| says.contains(part)), "{says}");
        world.mishaps.obstructed.clear();
        world.settle();
        assert!(world.data["n1"].is_empty() && ready(&world, "s1"));
    }
}

#[test]
fn an_unreadable_last_copy_is_replaced_and_stays_until_its_snapshot_is_deleted() {
    let mut world = with_last_copy_on_n1();
    world.set_disk("n1", MISSING);
    world.mishaps.obstructed.clear();
    world.edit_node("n3", |spec| spec.allow_scheduling = true);
    world.settle();
    assert_eq!((world.holders("v"), world.data["n1"].len()), (vec!["n2".to_owned(), "n3".to_owned()], 1));
    world.delete(Kind::Snapshot, "s1");
    world.settle();
    assert!(world.data["n1"].is_empty() && world.truth.snapshots.is_empty());
}

#[test]
fn an_orphan_with_the_last_copy_of_a_snapshot_is_not_deleted() {
    let mut world = with_last_copy_on_n1();
    let name = world.replica_on("n1");
    // A replacement on the same node would receive the snapshot.
    world.edit_node("n1", |spec| spec.allow_scheduling = false);
    world.delete(Kind::Replica, &name);
    world.ticks(13);
    world.truth.replicas.remove(&name);
    world.ticks(3);
    let mut orphan = world.truth.orphans.get(&name).unwrap().clone();
    orphan.spec.delete_data = true;
    world.truth.orphans.put(Arc::new(orphan));
    world.ticks(3);
    assert!(world.says(Kind::Orphan, &name, "Retained").starts_with("LastSnapshotReplica"));
}

#[test]
fn only_the_confirmed_removal_of_a_node_loses_its_snapshots() {
    let mut world = with_last_copy_on_n1();
    let name = world.replica_on("n1");
    world.power_off("n1");
    world.mishaps.obstructed.clear();
    world.ticks(15);
    world.delete(Kind::Node, "n1");
    world.delete(Kind::Replica, &name);
    world.settle();
    assert!(world.says(Kind::Replica, &name, "DeletionBlocked").contains("`addax node rm n1`"));
    let losses = world.remove_node("n1");
    assert_eq!((losses.len(), losses[0].healthy, &losses[0].snapshots[..]), (1, 1, &["s1".to_owned()][..]));
    world.settle();
    assert!(world.truth.replicas.get(&name).is_none() && !ready(&world, "s1"));
}

#[test]
fn the_replicas_of_a_removed_node_are_rebuilt_while_the_volume_is_detached() {
    let mut world = with_snapshot_on(&["n1", "n2"]);
    world.choose("replica-replenishment-wait-interval", "86400");
    world.power_off("n1");
    world.ticks(15);
    assert!(world.remove_node("n1")[0].snapshots.is_empty());
    world.settle();
    assert_eq!((world.status("v").state, world.status("v").robustness), (VolumeState::Detached, Robustness::Healthy));
    assert_eq!(world.truth.replicas.len(), 2);
}

#[test]
fn a_volume_that_its_engine_cannot_open_is_not_healthy_until_one_can() {
    let mut world = world_with_volume();
    world.mishaps.cannot_open = true;
    for node in [Some("n1"), None] {
        world.want("v", node);
        world.settle_despite_failures();
        assert_eq!(world.status("v").robustness, Robustness::Unknown);
        assert!(world.says(Kind::Volume, "v", "EngineReady").contains("the superblocks are corrupt"));
        world.assert_nothing_waits_silently();
    }
    world.mishaps.cannot_open = false;
    world.attach("v", "n1");
    assert_eq!(world.status("v").robustness, Robustness::Healthy);
}

#[test]
fn an_error_of_an_agent_reaches_the_object_that_waits() {
    let operations: [(fn(&mut World), Kind, &str, &str); 3] = [
        (|world| world.delete(Kind::Snapshot, "s1"), Kind::Snapshot, "s1", "DeletionBlocked"),
        (|world| world.delete(Kind::Volume, "v"), Kind::Volume, "v", "DeletionBlocked"),
        (|world| world.want_size(GIB), Kind::Volume, "v", CONDITION_EXPANDED),
    ];
    for (request, kind, name, type_) in operations {
        let mut world = with_snapshot_on(&["n1", "n2"]);
        let replica = world.replica_on("n2");
        world.mishaps.obstructed.insert("n2".to_owned());
        request(&mut world);
        world.settle_despite_failures();
        let says = world.says(kind, name, type_);
        assert!([&replica, ENOSPC, "`addax node show n2`"].iter().all(|part| says.contains(part)), "{says}");
        world.mishaps.obstructed.clear();
        world.settle();
        let conditions = world.truth.volumes.get("v").map(|_| world.status("v").conditions).unwrap_or_default();
        assert!(world.says(kind, name, type_).is_empty() && condition::get(&conditions, type_).is_none());
    }
}

#[test]
fn rule_26_a_deleted_replica_stays_if_the_only_other_disk_has_just_failed() {
    let mut world = plain();
    world.declare_on("v", &["n1", "n2"], |_| {});
    world.attach("v", "n1");
    let good = world.data["n1"].keys().next().unwrap().clone();
    world.delete(Kind::Replica, &good);
    // The next health check finds the failure.
    world.ticks(5);
    world.set_disk("n2", MISSING);
    assert!(world.config("v").unwrap().is_in_sync(&good));
}

#[test]
fn rule_42_an_attached_volume_is_faulted_while_its_last_disk_is_dead() {
    let mut world = with_snapshot_on(&["n1"]);
    world.attach("v", "n1");
    world.set_disk("n1", MISSING);
    world.ticks(5);
    assert_eq!(world.status("v").robustness, Robustness::Faulted);
    assert!(world.says(Kind::Volume, "v", "Usable").contains("`addax volume detach v`"));
    assert_eq!(world.truth.replicas.len(), 1, "no rebuild begins without a source");
    world.set_disk("n1", "");
    world.settle();
    assert_eq!((world.status("v").state, world.status("v").robustness), (VolumeState::Attached, Robustness::Healthy));
    assert_eq!(world.says(Kind::Volume, "v", "Usable"), "");
}

#[test]
fn rule_42_a_degraded_volume_that_cannot_serve_hosts_is_not_usable() {
    let mut world = plain();
    world.declare_on("v", &["n1", "n2"], |spec| spec.min_in_sync = 2);
    world.settle();
    world.set_disk("n2", MISSING);
    world.ticks(5);
    assert_eq!(world.status("v").robustness, Robustness::Degraded);
    let says = world.says(Kind::Volume, "v", "Usable");
    assert!(says.starts_with("TooFewReplicas") && says.contains("--min-in-sync 1"), "{says}");

    world.set_disk("n2", "");
    world.ticks(5);
    assert_eq!(world.says(Kind::Volume, "v", "Usable"), "");
    for node in ["n1", "n2"] {
        world.set_disk(node, DiskReason::DeviceFailed.as_str());
    }
    world.ticks(2);
    assert!(world.says(Kind::Volume, "v", "Usable").starts_with("DisksFailed"));
}
