//! Space on the disks: writes, the agents' admission of replicas and snapshots, copies in parts, drops, and file systems that others
//! fill (rule 27). [`lvstore`] models each disk.
//!
//! An agent publishes its account once in each tick, so the managers act on one that is up to a second old.

use std::ops::Range;
use std::time::Duration;

use addax_api::condition;
use addax_api::node::CONDITION_LOW_SPACE;
use addax_api::replica::SnapshotProgress;
use addax_api::space::{DropRank, GrantId, Request, limit};
use addax_api::volume::CONDITION_REBUILDING;

use super::lvstore::{Clusters, Disk, Lvol, Role, TRIMMED, bytes, difference, lvol_name};
use super::mishaps::assert_found;
use super::placement::plain;
use super::snapshots::ready;
use super::*;
use crate::injected::Bug;
use crate::model::observed::SnapshotSpace;

/// The error with which agents reject a reservation.
pub(super) const NO_SPACE: &str = "the disk has too little unreserved space";
/// The capacity of a disk in most tests.
pub(super) const CAPACITY: i64 = 100 * GIB;
/// The most seconds by which an agent's clock advances in one tick. Tests skip minutes, in which a manager would have repeated
/// its refused requests and so kept their demands alive.
const TICK_SECONDS_MAX: i64 = 20;
/// Number of parts in which a snapshot is copied.
const PARTS: usize = 3;

/// A running copy of a snapshot.
#[derive(Clone, Debug)]
struct Copy {
    request: pb::CopySnapshotRequest,
    grant: Option<GrantId>,
    /// The parts that remain.
    parts: Vec<Clusters>,
}

/// What occupies the disks.
#[derive(Clone, Debug, Default)]
pub(super) struct Space {
    /// By node.
    pub(super) disks: BTreeMap<String, Disk>,
    /// By replica.
    copies: BTreeMap<String, Copy>,
    /// Replicas whose copy has failed because other files have filled the file system.
    starved: BTreeSet<String>,
    /// The replicas and UUIDs of the snapshots that have been dropped at some time.
    dropped: BTreeSet<(String, String)>,
    /// The parent of each snapshot by UUID, and of each volume's head by the volume's name.
    parents: BTreeMap<String, String>,
    /// The version of the last write.
    version: u32,
    /// The second of the last tick.
    second: i64,
    /// Nodes that do not report their filler, as under a quota.
    hidden: BTreeSet<String>,
    /// Replicas that left the in-sync set for lack of space.
    ejected: BTreeSet<String>,
    /// How many rebuilds ran out of space.
    failed_rebuilds: u32,
}

impl Space {
    /// Whether the replica's disk has ever dropped the snapshot.
    pub(super) fn has_dropped(&self, replica: &str, uuid: &str) -> bool {
        self.dropped.contains(&(replica.to_owned(), uuid.to_owned()))
    }

    pub(super) fn is_copying(&self) -> bool {
        !self.copies.is_empty()
    }

    fn home_of(&self, replica: &str) -> String {
        self.disks.iter().find(|(_, disk)| disk.records.contains_key(replica)).unwrap().0.clone()
    }

    /// Returns the disk of an existing replica.
    pub(super) fn disk_of(&mut self, replica: &str) -> &mut Disk {
        self.disks.values_mut().find(|disk| disk.records.contains_key(replica)).unwrap()
    }

    /// Returns the contents of an lvol, on whichever disk it is.
    pub(super) fn contents(&self, lvol: &str) -> Option<Clusters> {
        let disk = self.disks.values().find(|disk| disk.store.lvols.contains_key(lvol))?;
        Some(disk.store.contents(lvol))
    }

    /// Notes that the volume's head is now a child of the snapshot.
    pub(super) fn set_head(&mut self, volume: &str, uuid: &str, is_new: bool) {
        let previous = self.parents.insert(volume.to_owned(), uuid.to_owned());
        self.parents.extend(previous.filter(|_| is_new).map(|parent| (uuid.to_owned(), parent)));
    }
}

impl World {
    pub(super) fn disk(&mut self, node: &str) -> &mut Disk {
        self.space.disks.get_mut(node).unwrap()
    }

    /// Whether the node's agent runs and can use its disk.
    pub(super) fn is_working(&self, node: &str) -> bool {
        self.up.contains(node) && self.truth.agents[node].connected && !self.has_lost_disk(node)
    }

    /// Derives the limit from the configuration that the agent was given.
    pub(super) fn configure_disk(&mut self, node: &str, desired: &pb::PutDiskRequest) {
        let disk = self.disk(node);
        let of = |percent: u32| limit(disk.store.capacity, signed(desired.reserved_bytes), 0, percent.into());
        disk.ledger.limit = desired.over_provisioning_percent.map(of);
    }

    /// The agents continue their copies, delete former heads and rebase lvols. Returns whether a copy was running.
    pub(super) fn work_on_disks(&mut self) -> bool {
        let elapsed = (self.second - self.space.second).clamp(1, TICK_SECONDS_MAX);
        self.space.second = self.second;
        let copying: Vec<String> = self.space.copies.keys().cloned().collect();
        copying.iter().for_each(|replica| self.continue_copy(replica));
        for node in NODES {
            self.disk(node).now += Duration::from_secs(unsigned(elapsed));
            if self.is_working(node) {
                self.disk(node).store.delete(|_, lvol| lvol.role == Role::Former);
                self.disk(node).untidy.clone().iter().for_each(|replica| self.tidy(replica));
            }
        }
        !copying.is_empty()
    }

    /// Makes each lvol of the replica a child of the nearest ancestor that the replica holds.
    fn tidy(&mut self, replica: &str) {
        let volume = replica.split("-r-").next().unwrap();
        let node = self.space.home_of(replica);
        let Space { disks, parents, .. } = &mut self.space;
        let disk = disks.get_mut(&node).unwrap();
        let mut is_done = true;
        for (name, lvol) in disk.store.lvols.clone().iter().rev().filter(|(_, lvol)| lvol.replica == replica) {
            let own = match &lvol.role {
                Role::Head => volume,
                Role::Snapshot(uuid) => uuid,
                _ => continue,
            };
            let lvols = &disk.store.lvols;
            let is_live = |name: &str| lvols.get(name).is_some_and(|lvol| lvol.role != Role::Deleted);
            let ancestors = std::iter::successors(parents.get(own), |child| parents.get(*child));
            let wanted = ancestors.map(|uuid| lvol_name(replica, uuid)).find(|name| is_live(name));
            let actual = disk.store.chain(name).skip(1).find(|name| is_live(name));
            if let Some(wanted) = wanted.filter(|wanted| actual != Some(wanted)) {
                is_done &= disk.rebase(name, &wanted);
            }
        }
        if is_done {
            disk.untidy.remove(replica);
        }
    }

    /// Removes the snapshots that the disks have dropped from their replicas.
    fn note_drops(&mut self) {
        for (replica, uuid) in self.space.disks.values_mut().flat_map(|disk| disk.store.dropped.drain(..)) {
            self.snapshots.remove(&replica, &uuid);
            self.space.dropped.insert((replica, uuid));
        }
    }

    /// The agents report the space of their disks and replicas.
    pub(super) fn report_space(&mut self) {
        self.note_drops();
        for node in NODES {
            if !self.up.contains(node) || !self.truth.agents[node].connected {
                continue;
            }
            let disk = &self.space.disks[node];
            let account = disk.account();
            let describe = |(name, share): (&String, &addax_api::space::ReplicaAccount)| {
                let share = pb::ReplicaAccount {
                    reserved: share.reserved,
                    size: share.size,
                    snapshots: share.snapshots,
                    to_copy: share.to_copy,
                    stored: share.stored,
                    droppable: share.droppable,
                    next_snapshot: share.next_snapshot,
                    demand: share.demand,
                    is_snapshot_refused: share.is_snapshot_refused,
                    trashed: share.trashed,
                };
                (name.clone(), share)
            };
            let unreported = if self.space.hidden.contains(node) { disk.store.filler } else { 0 };
            let Some(seen) = self.truth.agents.get_mut(node).unwrap().disks.get_mut("d") else { continue };
            seen.available_bytes = unsigned(disk.store.free() + unreported);
            seen.used_bytes = unsigned(disk.store.used());
            seen.snapshot_bytes = unsigned(account.replicas.values().map(|share| share.snapshots).sum());
            seen.account = disk.ledger.limit.map(|limit| pb::Account {
                limit,
                promised: account.promised,
                droppable: account.droppable,
                replicas: account.replicas.iter().map(describe).collect(),
                can_drop: true,
            });
            self.report_snapshots(node);
        }
    }

    /// The agent reports the lvols of its replicas.
    pub(super) fn report_snapshots(&mut self, node: &str) {
        self.note_drops();
        let Disk { store, ledger, .. } = &self.space.disks[node];
        let has_snapshots = store.lvols.values().any(|lvol| matches!(lvol.role, Role::Snapshot(_)));
        let freed = if has_snapshots { ledger.freed(&store.list()) } else { BTreeMap::new() };
        for (replica, view) in &mut self.truth.agents.get_mut(node).unwrap().replicas {
            let mut snapshots = BTreeMap::new();
            view.snapshot_space.clear();
            view.retained_bytes = 0;
            for (name, lvol) in store.lvols.iter().filter(|(_, lvol)| lvol.replica == *replica) {
                match &lvol.role {
                    Role::Head => view.allocated_bytes = lvol.allocated(),
                    Role::Deleted => view.retained_bytes += lvol.allocated(),
                    Role::Snapshot(uuid) => {
                        let freed = freed[name];
                        let space = SnapshotSpace { drop_rank: lvol.rank, frees: freed.free, releases: freed.promised };
                        view.snapshot_space.insert(uuid.clone(), space);
                        snapshots.insert(uuid.clone(), lvol.allocated().max(1));
                    }
                    Role::Meta | Role::Part | Role::Former => {}
                }
            }
            view.snapshots = Some(snapshots);
            view.copied = self.snapshots.copied_by(replica);
            view.copying = self.space.copies.get(replica).map(|copy| SnapshotProgress {
                snapshot: copy.request.snapshot.clone(),
                percent: (100 - 100 * copy.parts.len() / PARTS) as u32,
                ..SnapshotProgress::default()
            });
        }
    }

    /// Starts a replica, if the disk grants its creation or expansion.
    pub(super) fn admit_replica(&mut self, node: &str, request: &pb::StartReplicaRequest) -> Result<(), &'static str> {
        let &pb::StartReplicaRequest { ref name, create, size_bytes: size, standby, snapshot_bytes: to_copy, .. } =
            request;
        let is_new = !self.data[node].contains_key(name);
        let disk = self.disk(node);
        let mut outcome = Ok(());
        if create || !is_new {
            outcome = disk.admit_briefly(Request::Replica { name, size, standby, to_copy });
        }
        if let Some(source) = request.source.as_ref().filter(|source| is_new && !source.replica.is_empty()) {
            let snapshot = lvol_name(&source.replica, &source.snapshot);
            outcome = outcome.and_then(|()| disk.admit_briefly(Request::Keep(&source.replica, &snapshot)));
        }
        let outcome =
            outcome.and_then(|()| self.start_replica(node, name, (create, signed(size)), request.source.as_ref()));
        match outcome {
            Err(_) if is_new => self.disk(node).ledger.forget(name),
            Ok(()) if is_new || to_copy == 0 => self.disk(node).edit(name, |record| record.to_copy = signed(to_copy)),
            _ => {}
        }
        outcome
    }

    pub(super) fn erase_replica(&mut self, node: &str, replica: &str) {
        self.end_copy(replica);
        self.disk(node).erase(replica);
    }

    /// Takes a snapshot on all of the replicas, or on none if a disk refuses it.
    pub(super) fn snapshot_heads(&mut self, replicas: &[String], uuid: &str, rank: u32) -> Result<(), &'static str> {
        let admit = |replica: &String| self.space.disk_of(replica).admit(Request::Snapshot(replica));
        let grants: Vec<_> = replicas.iter().filter(|_| rank == 0).map(admit).collect();
        let is_granted = grants.iter().all(Result::is_ok);
        for replica in replicas.iter().filter(|_| is_granted) {
            self.space.disk_of(replica).store.snapshot(replica, uuid, rank);
            self.snapshots.insert(replica, uuid, false);
        }
        for (replica, grant) in replicas.iter().zip(grants) {
            grant.into_iter().for_each(|grant| self.space.disk_of(replica).release(grant));
        }
        replicas.iter().for_each(|replica| self.report_snapshots(&self.space.home_of(replica)));
        if is_granted { Ok(()) } else { Err(NO_SPACE) }
    }

    pub(super) fn rank_snapshot(&mut self, replica: &str, uuid: &str, rank: u32) -> Result<(), &'static str> {
        let name = lvol_name(replica, uuid);
        if !self.snapshots.has(replica, uuid) {
            return Err(snapshots::NO_SNAPSHOT);
        }
        let disk = self.space.disk_of(replica);
        if rank == 0 {
            disk.admit_briefly(Request::Keep(replica, &name))?;
        }
        disk.store.lvols.get_mut(&name).unwrap().rank = rank;
        self.report_snapshots(&self.space.home_of(replica));
        Ok(())
    }

    /// Starts to copy a snapshot with these contents. One that differs little from its base is copied at once.
    pub(super) fn begin_copy(
        &mut self,
        request: &pb::CopySnapshotRequest,
        contents: &Clusters,
    ) -> Result<(), &'static str> {
        let replica = &request.name;
        if self.space.copies.contains_key(replica) {
            return Ok(());
        }
        if self.snapshots.has(replica, &request.snapshot) {
            // The manager did not count the replica as a holder. The copy would have the same contents.
            self.snapshots.insert(replica, &request.snapshot, true);
            self.report_snapshots(&self.space.home_of(replica));
            return Ok(());
        }
        let is_guaranteed = request.drop_rank == 0;
        let has_starved = self.space.starved.contains(replica);
        let disk = self.space.disk_of(replica);
        if !disk.store.make_room(disk.store.page) && !is_guaranteed {
            return Err(NO_SPACE);
        }
        let is_usable = |name: &String| disk.store.lvols.get(name).is_some_and(|base| base.rank == 0 || !is_guaranteed);
        let base = Some(lvol_name(replica, &request.base)).filter(is_usable);
        let clusters = difference(&base.as_ref().map(|base| disk.store.contents(base)).unwrap_or_default(), contents);
        // A repeated copy that other files still leave no room for fails within one tick, so that the objects come to rest.
        if has_starved && disk.store.free() < bytes(&clusters) + disk.store.page {
            return Err(NO_SPACE);
        }
        let need = Request::Copy(replica, unsigned(bytes(&clusters) + disk.store.page));
        let grant = is_guaranteed.then(|| disk.admit(need)).transpose()?;
        let part = lvol_name(replica, "part");
        let rank = if is_guaranteed { 0 } else { DropRank::Copy as u32 };
        disk.store.lvols.insert(part.clone(), Lvol::new(replica, Role::Part, base, rank));
        disk.edit(replica, |record| record.part = Some(part));
        let clusters: Vec<(i64, u32)> = clusters.into_iter().collect();
        let parts = clusters.chunks(clusters.len().div_ceil(PARTS).max(1)).map(|part| part.iter().copied().collect());
        self.space.copies.insert(replica.clone(), Copy { request: request.clone(), grant, parts: parts.collect() });
        self.continue_copy(replica);
        self.report_snapshots(&self.space.home_of(replica));
        Ok(())
    }

    /// Copies the next part of a snapshot.
    fn continue_copy(&mut self, replica: &str) {
        let copy = self.space.copies.get_mut(replica).unwrap();
        let clusters = copy.parts.pop().unwrap_or_default();
        let is_last = copy.parts.is_empty();
        let pb::CopySnapshotRequest { snapshot, holders, drop_rank: rank, .. } = copy.request.clone();
        let can_give = |holder: &pb::SnapshotHolder| {
            self.is_reachable(&holder.replica) && self.snapshots.has(&holder.replica, &snapshot)
        };
        let can_run = self.is_working(&self.space.home_of(replica)) && holders.iter().any(can_give);
        let part = lvol_name(replica, "part");
        let disk = self.space.disk_of(replica);
        if !can_run || !disk.store.lvols.contains_key(&part) || !disk.store.write(&part, &clusters) {
            if can_run && disk.store.filler > 0 {
                self.space.starved.insert(replica.to_owned());
            }
            self.end_copy(replica);
        } else if is_last {
            let lvol = disk.store.lvols.remove(&part).unwrap();
            let stored = if rank == 0 { lvol.allocated() + disk.store.page } else { 0 };
            disk.edit(replica, |record| record.to_copy = (record.to_copy - stored).max(0));
            disk.store
                .lvols
                .insert(lvol_name(replica, &snapshot), Lvol { role: Role::Snapshot(snapshot.clone()), rank, ..lvol });
            disk.untidy.insert(replica.to_owned());
            self.note_drops();
            self.snapshots.insert(replica, &snapshot, true);
            self.end_copy(replica);
            self.tidy(replica);
        }
    }

    /// Ends the replica's copy, and discards it if it is unfinished.
    fn end_copy(&mut self, replica: &str) {
        let Some(copy) = self.space.copies.remove(replica) else { return };
        let disk = self.space.disk_of(replica);
        disk.store.delete(|_, lvol| lvol.replica == replica && lvol.role == Role::Part);
        disk.edit(replica, |record| record.part = None);
        copy.grant.into_iter().for_each(|grant| disk.release(grant));
    }

    /// Writes to the replica's head as far as its disk allows. Returns whether all of it was written.
    fn allocate(&mut self, replica: &str, clusters: &Clusters) -> bool {
        let store = &mut self.space.disk_of(replica).store;
        let fits = store.write(replica, clusters);
        assert!(fits || store.filler > 0, "rule 27: a write to {replica} fails without over-provisioning: {store:?}");
        self.note_drops();
        fits
    }

    /// Gives the replica's head these contents. Returns whether the disk had the space.
    pub(super) fn overwrite(&mut self, replica: &str, contents: &Clusters) -> bool {
        let clusters = difference(&self.space.contents(replica).unwrap(), contents);
        self.allocate(replica, &clusters)
    }

    /// The end of a rebuild. Returns whether the disk had the space.
    pub(super) fn fill_head(&mut self, volume: &str, replica: &str) -> bool {
        let contents = self.config(volume).unwrap().in_sync.iter().find_map(|source| self.space.contents(source));
        let fits = self.overwrite(replica, &contents.unwrap_or_default());
        self.space.disk_of(replica).untidy.insert(replica.to_owned());
        self.space.failed_rebuilds += u32::from(!fits);
        fits
    }

    /// A host rewrites the whole volume.
    pub(super) fn write(&mut self, volume: &str) {
        self.submit(volume, 0..i64::MAX, false);
    }

    /// A host writes or trims clusters. Replicas without space leave the in-sync set if half of the requested count succeeded.
    pub(super) fn submit(&mut self, volume: &str, range: Range<i64>, is_trim: bool) {
        let status = self.status(volume);
        let node = status.current_node_id;
        if status.maintenance || !self.up.contains(&node) || !self.is_current(&node, volume) {
            return;
        }
        self.space.version += 1;
        let version = if is_trim { TRIMMED } else { self.space.version };
        let VolumeConfig { mut in_sync, size, .. } = self.config(volume).unwrap();
        let clusters = (range.start..range.end.min(size / GIB)).map(|index| (index, version)).collect();
        in_sync.retain(|replica| self.is_reachable(replica));
        let (written, full): (Vec<String>, Vec<String>) =
            in_sync.into_iter().partition(|one| self.allocate(one, &clusters));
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
        let store = &mut self.disk(node).store;
        store.filler = (store.filler + store.free() - bytes).max(0);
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
            let head = self.space.disks[&replica.spec.node_id].store.lvols.get(&replica.name_any());
            assert_eq!(head.map_or(0, Lvol::allocated), 0, "rule 27: a partial replica stays: {replica:?}");
        }
        for (name, node) in
            self.truth.nodes.entries().filter(|(name, _)| self.space.disks[*name].store.free() < CAPACITY / 10)
        {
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
    // No replica can move away.
    world.edit_node("n4", |spec| spec.allow_scheduling = false);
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
