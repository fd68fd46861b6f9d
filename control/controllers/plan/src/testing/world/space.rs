//! Space on the disks: writes, the agents' admission of replicas and snapshots, and file systems that others fill (rule 27).
//!
//! A write rewrites a whole volume, so a head is empty or full, and a snapshot shares nothing with the next one.

use addax_api::condition;
use addax_api::node::{CONDITION_LOW_SPACE, reservation_limit};
use addax_api::volume::CONDITION_REBUILDING;

use super::mishaps::assert_found;
use super::placement::plain;
use super::snapshots::ready;
use super::*;
use crate::injected::Bug;

/// The error with which agents reject a reservation.
pub(super) const NO_SPACE: &str = "the disk has too little unreserved space";
const CAPACITY: i64 = 100 * GIB;

/// What occupies the disks, in bytes.
#[derive(Debug, Default)]
pub(super) struct Space {
    /// By replica.
    heads: BTreeMap<String, i64>,
    /// By replica and snapshot.
    snapshots: BTreeMap<(String, String), i64>,
    /// Space that other files use in each node's file system.
    filler: BTreeMap<String, i64>,
    /// Nodes that do not report their filler, as under a quota.
    hidden: BTreeSet<String>,
    /// The volumes that were written.
    written: BTreeSet<String>,
    /// Replicas that left the in-sync set for lack of space.
    ejected: BTreeSet<String>,
    /// How many rebuilds ran out of space.
    failed_rebuilds: u32,
}

impl Space {
    pub(super) fn forget(&mut self, replica: &str) {
        self.heads.remove(replica);
        self.snapshots.retain(|(of, _), _| of != replica);
    }

    pub(super) fn forget_snapshot(&mut self, replica: &str, uuid: &str) {
        self.snapshots.remove(&(replica.to_owned(), uuid.to_owned()));
    }

    pub(super) fn of_snapshot(&self, replica: &str, uuid: &str) -> i64 {
        self.snapshots.get(&(replica.to_owned(), uuid.to_owned())).copied().unwrap_or(0)
    }

    fn head(&self, replica: &str) -> i64 {
        self.heads.get(replica).copied().unwrap_or(0)
    }
}

impl World {
    fn home_of(&self, replica: &str) -> String {
        self.data.iter().find(|(_, data)| data.contains_key(replica)).unwrap().0.clone()
    }

    fn snapshot_bytes(&self, node: &str) -> i64 {
        let here = self.space.snapshots.iter().filter(|((replica, _), _)| self.data[node].contains_key(replica));
        here.map(|(_, bytes)| bytes).sum()
    }

    fn filler(&self, node: &str) -> i64 {
        self.space.filler.get(node).copied().unwrap_or(0)
    }

    fn free(&self, node: &str) -> i64 {
        let heads: i64 = self.data[node].keys().map(|replica| self.space.head(replica)).sum();
        CAPACITY - heads - self.snapshot_bytes(node) - self.filler(node)
    }

    /// The agents report the space of their disks and replicas.
    pub(super) fn report_space(&mut self) {
        if self.space.written.is_empty() && self.space.filler.is_empty() {
            return;
        }
        for node in NODES {
            let unreported = if self.space.hidden.contains(node) { self.filler(node) } else { 0 };
            let free = self.free(node) + unreported;
            let snapshots = self.snapshot_bytes(node);
            let agent = self.truth.agents.get_mut(node).unwrap();
            let disk = agent.disks.get_mut("d").unwrap();
            disk.available_bytes = unsigned(free);
            disk.snapshot_bytes = unsigned(snapshots);
            agent.replicas.iter_mut().for_each(|(name, replica)| replica.allocated_bytes = self.space.head(name));
        }
    }

    /// The agent's check of the limit that it was given.
    pub(super) fn admit(&self, node: &str, need: i64) -> Result<(), &'static str> {
        let desired = self.truth.agents[node].disks.get("d").and_then(|disk| disk.spec.as_ref());
        let limit = desired.and_then(|desired| {
            Some(reservation_limit(CAPACITY, signed(desired.reserved_bytes), desired.over_provisioning_percent?.into()))
        });
        let charge = |one: &String| if self.is_marked(one) { self.space.head(one) } else { self.sizes[one] };
        let reserved = self.data[node].keys().map(charge).sum::<i64>() + self.snapshot_bytes(node);
        if need > 0 && limit.is_some_and(|limit| reserved + need > limit) { Err(NO_SPACE) } else { Ok(()) }
    }

    /// The snapshot takes over the data of each head.
    pub(super) fn reserve_snapshot(&mut self, replicas: &[String], uuid: &str) -> Result<(), &'static str> {
        replicas.iter().try_for_each(|replica| self.admit(&self.home_of(replica), self.space.head(replica)))?;
        for replica in replicas {
            let bytes = self.space.heads.remove(replica).unwrap_or(0);
            self.space.snapshots.insert((replica.clone(), uuid.to_owned()), bytes);
        }
        Ok(())
    }

    pub(super) fn reserve_copy(&mut self, node: &str, replica: &str, uuid: &str) -> Result<(), &'static str> {
        let sizes = self.space.snapshots.iter().filter(|((_, of), _)| of == uuid).map(|(_, bytes)| *bytes);
        let bytes = sizes.max().unwrap_or(0);
        self.admit(node, bytes)?;
        if bytes > self.free(node) {
            return Err(NO_SPACE);
        }
        self.space.snapshots.insert((replica.to_owned(), uuid.to_owned()), bytes);
        Ok(())
    }

    /// Fills the replica's head as far as its disk allows. Returns whether all of it was written.
    fn allocate(&mut self, volume: &str, replica: &str) -> bool {
        let node = self.home_of(replica);
        let size = self.config(volume).unwrap().size;
        let has = size.min(self.space.head(replica) + self.free(&node));
        assert!(has == size || self.filler(&node) > 0, "rule 27: a write to {replica} fails without over-provisioning");
        self.space.heads.insert(replica.to_owned(), has);
        has == size
    }

    /// The end of a rebuild. Returns whether the disk had the space.
    pub(super) fn fill_head(&mut self, volume: &str, replica: &str) -> bool {
        let fits = !self.space.written.contains(volume) || self.allocate(volume, replica);
        self.space.failed_rebuilds += u32::from(!fits);
        fits
    }

    /// A host rewrites the volume. Replicas without space leave the in-sync set if half of the requested count succeeded.
    pub(super) fn write(&mut self, volume: &str) {
        let status = self.status(volume);
        let node = status.current_node_id;
        if status.maintenance || !self.up.contains(&node) || !self.is_current(&node, volume) {
            return;
        }
        self.space.written.insert(volume.to_owned());
        let mut in_sync = self.config(volume).unwrap().in_sync;
        in_sync.retain(|replica| self.is_reachable(replica));
        let (written, full): (Vec<String>, Vec<String>) =
            in_sync.into_iter().partition(|one| self.allocate(volume, one));
        if written.len() * 2 < self.truth.volumes.get(volume).unwrap().spec.number_of_replicas as usize {
            return;
        }
        for replica in full {
            self.swap(volume, |config| eject(config, &replica));
            let member = self.agent(&node).engines.get_mut(volume).unwrap().replicas.get_mut(&replica).unwrap();
            member.mode = MemberMode::Out;
            member.cause = Some(FailureCause::OutOfSpace);
            self.space.ejected.insert(replica);
        }
    }

    /// Fills the node's file system with other files until only `bytes` are free.
    fn leave_free(&mut self, node: &str, bytes: i64) {
        let filler = (self.filler(node) + self.free(node) - bytes).max(0);
        self.space.filler.insert(node.to_owned(), filler);
    }

    /// Rule 27: the data of `replica` is about to be deleted. One that ran out of space keeps it until it has been replaced.
    pub(super) fn check_full_replica_stays(&self, replica: &str) {
        let Some(object) = self.truth.replicas.get(replica).filter(|_| self.space.ejected.contains(replica)) else {
            return;
        };
        let volume = &object.spec.volume_name;
        let wanted = self.truth.volumes.get(volume).unwrap().spec.number_of_replicas as usize;
        let others =
            self.truth.replicas.of_volume(volume).filter(|other| other.spec.last_healthy_at.is_some()).count() - 1;
        assert!(others >= wanted, "rule 27: {replica} ran out of space and was deleted before it was replaced");
    }

    /// Rule 27, in steady state: no rebuild has left data behind, and disks that are nearly full say so.
    fn assert_space_settled(&self) {
        for replica in self.truth.replicas.iter().filter(|replica| replica.spec.last_healthy_at.is_none()) {
            assert_eq!(self.space.head(&replica.name_any()), 0, "rule 27: a partial replica stays: {replica:?}");
        }
        for (name, node) in self.truth.nodes.entries().filter(|(name, _)| self.free(name) < CAPACITY / 10) {
            let conditions = &node.status.as_ref().unwrap().disk_status["d"].conditions;
            assert!(condition::is_true(conditions, CONDITION_LOW_SPACE), "rule 27: no warning on {name}");
        }
    }
}

/// Two attached volumes of 25 GiB: `v` on n1 and n2, `w` on n1, n2 and n3.
fn neighbours() -> World {
    let mut world = plain();
    for (name, nodes) in [("v", &NODES[..2]), ("w", &NODES[..3])] {
        world.declare_on(name, nodes, |spec| spec.size = 25 * GIB);
        world.attach(name, "n1");
    }
    world
}

#[derive(Clone, Debug)]
enum Use {
    Usual(Operation),
    Write(&'static str),
    WriteAndSnapshot,
    Clone,
    Fill(usize, i64),
}

fn history() -> impl Strategy<Value = Vec<Use>> {
    let usual = prop_oneof![
        4 => (1..10_u32).prop_map(Operation::Ticks),
        1 => (0..4_usize).prop_map(Operation::DeleteSnapshot),
        1 => (25..70_i64).prop_map(Operation::Size),
        1 => (0..NODES.len(), any::<bool>()).prop_map(|(node, evict)| Operation::Evict(node, evict)),
    ];
    let one = prop_oneof![
        6 => usual.prop_map(Use::Usual),
        3 => prop_oneof![Just("v"), Just("w")].prop_map(Use::Write),
        4 => Just(Use::WriteAndSnapshot),
        1 => Just(Use::Clone),
        1 => (0..NODES.len(), 0..60_i64).prop_map(|(node, gib)| Use::Fill(node, gib)),
    ];
    proptest::collection::vec(one, 1..16)
}

fn live_through(history: Vec<Use>) {
    let mut world = neighbours();
    for one in &history {
        match one {
            Use::Usual(happening) => happen(&mut world, happening),
            Use::Write(volume) => world.write(volume),
            Use::WriteAndSnapshot => {
                world.write("v");
                world.want_snapshot();
                world.ticks(2);
            }
            Use::Clone if world.truth.snapshots.get("s1").is_some() && world.truth.volumes.get("c").is_none() => {
                world.want_clone("c", "s1");
                world.edit_volume("c", |spec| {
                    spec.size = 25 * GIB;
                    spec.number_of_replicas = 1;
                });
            }
            Use::Clone => {}
            Use::Fill(node, gib) => world.leave_free(NODES[*node], gib * GIB),
        }
    }
    world.settle_despite_failures();
    world.want("c", Some("n1"));
    world.settle_despite_failures();
    world.truth.volumes.clone().names().for_each(|volume| world.write(volume));
    world.settle_despite_failures();
    world.assert_space_settled();
    world.assert_nothing_waits_silently();
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 200, ..ProptestConfig::with_cases(16) })]

    #[test]
    fn rule_27_snapshots_never_fail_a_write_and_full_replicas_keep_their_data(history in history()) {
        live_through(history);
    }
}

#[test]
fn the_property_test_finds_that_agents_are_given_no_limit() {
    assert_found(Bug::NoReservationLimit, "rule 27: a write", &history(), live_through);
}

#[test]
fn the_property_test_finds_that_a_full_replica_is_deleted() {
    assert_found(Bug::DeleteFullReplica, "ran out of space and was deleted", &history(), live_through);
}

#[test]
fn a_snapshot_that_does_not_fit_says_why_pauses_no_host_again_and_is_taken_when_it_fits() {
    let mut world = neighbours();
    for _ in 0..2 {
        world.write("v");
        world.want_snapshot();
        world.settle();
    }
    let says = world.says(Kind::Snapshot, "s2", "Ready");
    assert!(says.starts_with("NoSpace") && says.contains(NO_SPACE) && says.contains("`addax snapshot list`"), "{says}");
    assert_eq!(world.truth.snapshots.get("s2").unwrap().status.as_ref().unwrap().attempts, 1);
    assert_eq!(world.status("v").used_bytes, 50 * GIB);
    assert_eq!(world.status("v").display.unwrap().used, "50Gi");
    // The space of the first snapshot is not given to an expansion either.
    world.want_size(50 * GIB);
    world.settle();
    assert!(world.says(Kind::Volume, "v", "Expanded").starts_with("InsufficientSpace"));
    world.want_size(25 * GIB);
    world.delete(Kind::Snapshot, "s1");
    world.settle();
    assert!(ready(&world, "s2"));
}

#[test]
fn a_replica_that_ran_out_of_space_is_rebuilt_elsewhere_or_in_place_when_there_is_space() {
    for elsewhere in [true, false] {
        let mut world = neighbours();
        world.choose("replica-replenishment-wait-interval", "86400");
        world.edit_node("n4", |spec| spec.allow_scheduling = elsewhere);
        let full = world.replica_on("n3");
        world.leave_free("n3", 5 * GIB);
        world.write("w");
        world.settle();
        if !elsewhere {
            let says = world.says(Kind::Volume, "w", CONDITION_REBUILDING);
            assert!(
                says.contains("is rebuilt when 21 GiB more are free") && says.contains("ran out of space at"),
                "{says}"
            );
            world.leave_free("n3", 22 * GIB);
            world.settle();
        }
        assert_eq!((world.status("w").robustness, world.space.failed_rebuilds), (Robustness::Healthy, 0));
        assert_eq!(world.config("w").unwrap().is_in_sync(&full), !elsewhere);
    }
}

#[test]
fn a_rebuild_that_runs_out_of_space_is_freed_and_repeated_ever_more_rarely() {
    let mut world = neighbours();
    world.write("w");
    world.leave_free("n4", 5 * GIB);
    world.space.hidden.insert("n4".to_owned());
    world.resize_set("w", 4);
    world.settle();
    assert!(world.data["n4"].is_empty());
    assert!((2..8).contains(&world.space.failed_rebuilds), "{} rebuilds", world.space.failed_rebuilds);
    let says = world.says(Kind::Volume, "w", CONDITION_REBUILDING);
    assert!(says.contains("the next attempt is at") && says.contains("on n4/d ran out of space"), "{says}");
    world.leave_free("n4", CAPACITY);
    world.second += 3600;
    world.settle();
    assert_eq!((world.holders("w").len(), world.status("w").rebuild_failures.len()), (4, 0));
}
