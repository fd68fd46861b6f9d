//! The properties of one account for each disk (rule 41), checked on random histories of small and nearly full clusters.
//!
//! A cluster starts with two nodes whose disks have 32 clusters. The third node is the disk that a history can add, and the fourth
//! is the equal, empty disk to which one is finally evicted. `PROPTEST_CASES` sets the number of histories.

use std::cell::RefCell;

use addax_api::backup::{FINALIZER, LABEL_SNAPSHOT_FOR};
use addax_api::node::{CONDITION_LOW_SPACE, DiskStatus};
use addax_api::replica::ReplicaMove;
use addax_api::revert::RevertRequest;
use addax_api::space::{percent, reserved_bytes};
use addax_api::volume::{CONDITION_INITIALIZED, CONDITION_SCHEDULED, VolumeSource};
use addax_api::{Replica, Snapshot, Time, Volume, VolumeSpec, condition};

use super::lvstore::{Disk, Role, Store, lvol_name};
use super::mishaps::{MISSING, assert_found};
use super::snapshots::ready;
use super::*;
use crate::injected::{Bug, ENABLED};
use crate::testing::builders::snapshot;
use crate::volume::evict::is_evicting;

const CAPACITY: i64 = 32 * GIB;
/// The default percentage above which a disk is no destination for an automatic move.
const PRESSURE_PERCENT: i64 = 90;
/// The first volumes of a cluster, each with its number of clusters and of replicas. They take 60 to 100 % of the fuller disk's limit.
const STARTS: [&[(i64, u32)]; 7] = [
    &[(9, 2), (8, 2)],
    &[(12, 1), (6, 1), (10, 2)],
    &[(8, 2), (15, 1)],
    &[(14, 2), (4, 2), (5, 1)],
    &[(6, 2), (20, 2)],
    &[(4, 2), (25, 1)],
    &[(29, 1), (9, 1)],
];

/// A property. A test of an injected bug checks only one, so that no other finds the bug first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Property {
    /// In any state, writing every head in full succeeds.
    Writes,
    /// The published numbers equal a recount, and a snapshot states what its deletion frees.
    Numbers,
    /// At rest, no unfinished volume or copy holds a reservation.
    WholeReservations,
    /// Any disk can be evicted to an equal, empty one.
    Eviction,
    /// At rest, no demand remains that one erasure or one move could satisfy, and moves end.
    Demands,
    /// Every refusal coincides with a warning, and an idle volume can always be backed up.
    WarningsAndBackups,
}

/// A step of a history. An index selects one of the existing volumes, snapshots or replicas.
#[derive(Clone, Debug)]
enum Step {
    /// The volume, the first cluster and the number of clusters.
    Write(usize, i64, i64),
    Trim(usize, i64, i64),
    /// The volume, whether the snapshots are droppable, and their number.
    Snapshot(usize, bool, u32),
    Backup(usize),
    Guarantee(usize),
    DeleteSnapshot(usize),
    Revert(usize),
    /// The snapshot, and whether the clone is a full one.
    Clone(usize, bool),
    Expand(usize, i64),
    Trash(usize),
    Restore,
    /// The number of clusters and of replicas of each volume. The managers do not see each other's placements.
    Create(Vec<(i64, u32)>),
    Evict(usize),
    Move(usize),
    LoseDisk(usize),
    AddDisk,
    /// Stops the agent of a node, or starts it again. Its data plane keeps running.
    ToggleAgent(usize),
    /// The managers reconcile from caches of these ages.
    Stale([usize; Kind::ALL.len()]),
}

/// What is tried after a history has come to rest.
#[derive(Clone, Copy, Debug)]
enum Finale {
    Evict(usize),
    Backup(usize),
}

#[derive(Clone, Debug)]
struct History {
    start: usize,
    /// Each step, and the ticks after it.
    steps: Vec<(Step, u32)>,
    finale: Finale,
}

fn history() -> impl Strategy<Value = History> {
    let index = || 0..6_usize;
    let step = prop_oneof![
        4 => (index(), prop_oneof![Just(0), 0..8_i64], 1..24_i64).prop_map(|(volume, first, count)| Step::Write(volume, first, count)),
        1 => (index(), 0..8_i64, 1..8_i64).prop_map(|(volume, first, count)| Step::Trim(volume, first, count)),
        5 => (index(), prop::bool::weighted(0.3), prop_oneof![4 => Just(1), 1 => Just(3)])
            .prop_map(|(volume, is_droppable, count)| Step::Snapshot(volume, is_droppable, count)),
        2 => index().prop_map(Step::Backup),
        1 => index().prop_map(Step::Guarantee),
        1 => index().prop_map(Step::DeleteSnapshot),
        2 => index().prop_map(Step::Revert),
        1 => (index(), any::<bool>()).prop_map(|(snapshot, is_full)| Step::Clone(snapshot, is_full)),
        1 => (index(), 1..8_i64).prop_map(|(volume, clusters)| Step::Expand(volume, clusters)),
        1 => index().prop_map(Step::Trash),
        1 => Just(Step::Restore),
        1 => proptest::collection::vec((1..10_i64, 1..3_u32), 1..4).prop_map(Step::Create),
        1 => (0..2_usize).prop_map(Step::Evict),
        1 => index().prop_map(Step::Move),
        1 => (0..2_usize).prop_map(Step::LoseDisk),
        2 => Just(Step::AddDisk),
        1 => (0..2_usize).prop_map(Step::ToggleAgent),
        1 => [const { 0..4_usize }; Kind::ALL.len()].prop_map(Step::Stale),
    ];
    let finale = prop_oneof![(0..2_usize).prop_map(Finale::Evict), index().prop_map(Finale::Backup)];
    (0..STARTS.len(), proptest::collection::vec((step, 0..5_u32), 1..9), finale)
        .prop_map(|(start, steps, finale)| History { start, steps, finale })
}

fn pick<'a>(names: impl Iterator<Item = &'a str>, index: usize) -> Option<String> {
    let names: Vec<&str> = names.collect();
    names.get(index % names.len().max(1)).map(|name| (*name).to_owned())
}

/// Whether the snapshot is guaranteed, and has yet to be taken.
fn is_waiting(snapshot: &Snapshot) -> bool {
    snapshot.spec.adopted_uuid.is_empty()
        && !snapshot.spec.droppable
        && !snapshot.is_deleting()
        && snapshot.status.as_ref().is_none_or(|status| !status.is_taken())
}

/// Whether a disk has yet to reserve the space of a snapshot that was droppable.
fn awaits_guarantee(snapshot: &Snapshot) -> bool {
    !snapshot.spec.droppable && snapshot.status.as_ref().is_some_and(|status| status.droppable)
}

/// A cluster that lives through a history.
#[derive(Clone)]
struct Run {
    world: World,
    only: Option<Property>,
    /// The objects before each of the last steps.
    past: Vec<Observed>,
    /// Volumes that stay detached until their revert has ended.
    reverting: BTreeSet<String>,
    /// How many names have been given.
    names: i64,
}

impl Run {
    /// Returns a cluster with attached volumes, of which two thirds are written.
    fn start(volumes: &[(i64, u32)]) -> Self {
        let mut world = World::stopped(CAPACITY);
        world.enable_trash();
        world.choose("storage-reserved-percentage-for-default-disk", "0");
        for node in NODES {
            world.agent(node).disks.get_mut("d").unwrap().cluster_bytes = unsigned(GIB);
            world.disk(node).ledger.cluster = GIB;
            world.disk(node).store.page = GIB / 2;
        }
        NODES[..2].iter().for_each(|node| world.power_on(node));
        let mut run = Self { world, only: None, past: Vec::new(), reverting: BTreeSet::new(), names: 0 };
        run.settle();
        for (clusters, replicas) in volumes {
            let name = run.create(*clusters, *replicas, None);
            run.settle();
            assert_eq!(run.world.status(&name).robustness, Robustness::Healthy);
            run.world.submit(&name, 0..clusters * 2 / 3, false);
        }
        run.settle();
        run
    }

    fn checks(&self, property: Property) -> bool {
        self.only.is_none_or(|only| only == property)
    }

    fn name(&mut self, prefix: &str) -> String {
        self.names += 1;
        format!("{prefix}{:02}", self.names)
    }

    fn create(&mut self, clusters: i64, number_of_replicas: u32, source: Option<VolumeSource>) -> String {
        let name = self.name("v");
        let mut volume =
            Volume::new(&name, VolumeSpec { number_of_replicas, source, ..VolumeSpec::with_size(clusters * GIB) });
        volume.metadata.creation_timestamp = Some(Time(self.world.now()));
        self.world.put_volume(volume);
        name
    }

    fn snapshot(&mut self, volume: &str, is_droppable: bool) -> String {
        let name = self.name("s");
        self.world.truth = std::mem::take(&mut self.world.truth).with(snapshot(&name, volume).made(self.names));
        self.world.truth.edit::<Snapshot>(&name, |snapshot| snapshot.spec.droppable = is_droppable);
        name
    }

    /// Requests the snapshot of a backup. The previous backup of the volume has ended, so its snapshot is an idle base.
    fn back_up(&mut self, volume: &str) -> String {
        for name in self.world.truth.snapshots.of_volume(volume).map(ResourceExt::name_any).collect::<Vec<_>>() {
            self.world.truth.edit::<Snapshot>(&name, |base| base.finalizers_mut().retain(|one| one != FINALIZER));
        }
        let name = self.snapshot(volume, true);
        self.world.truth.edit::<Snapshot>(&name, |snapshot| {
            snapshot.labels_mut().insert(LABEL_SNAPSHOT_FOR.to_owned(), "default".to_owned());
            snapshot.finalizers_mut().push(FINALIZER.to_owned());
        });
        name
    }

    fn delete_snapshot(&mut self, name: &str) {
        self.world.truth.edit::<Snapshot>(name, |base| base.finalizers_mut().retain(|one| one != FINALIZER));
        self.world.delete(Kind::Snapshot, name);
    }

    /// Returns the volumes that have been created and are not being deleted.
    fn volumes(&self) -> impl Iterator<Item = (&str, &Volume)> {
        self.world
            .truth
            .volumes
            .entries()
            .filter(|(name, volume)| !volume.is_deleting() && self.world.truth.config_of(name).is_some())
    }

    fn volume(&self, index: usize) -> Option<String> {
        pick(self.volumes().map(|(name, _)| name), index)
    }

    /// Returns a snapshot that is ready, and its volume.
    fn ready_snapshot(&self, index: usize) -> Option<(String, String)> {
        let snapshots = &self.world.truth.snapshots;
        let name = pick(snapshots.names().filter(|name| ready(&self.world, name)), index)?;
        let volume = snapshots.get(&name)?.spec.volume.clone();
        self.volumes().any(|(other, _)| other == volume).then_some((name, volume))
    }

    /// Returns `None` if the cluster has no object for the step.
    fn step(&mut self, step: &Step) -> Option<()> {
        match *step {
            Step::Write(volume, first, count) => self.world.submit(&self.volume(volume)?, first..first + count, false),
            Step::Trim(volume, first, count) => self.world.submit(&self.volume(volume)?, first..first + count, true),
            Step::Snapshot(volume, is_droppable, count) => {
                let volume = self.volume(volume)?;
                (0..count).for_each(|_| _ = self.snapshot(&volume, is_droppable));
            }
            Step::Backup(volume) => _ = self.back_up(&self.volume(volume)?),
            Step::Guarantee(index) => {
                let (name, _) = self.ready_snapshot(index)?;
                self.world.truth.edit::<Snapshot>(&name, |snapshot| snapshot.spec.droppable = false);
            }
            Step::DeleteSnapshot(index) => self.delete_snapshot(&pick(self.world.truth.snapshots.names(), index)?),
            Step::Revert(index) => {
                let (snapshot, volume) = self.ready_snapshot(index)?;
                let request = RevertRequest { id: self.name("r"), snapshot, not_after: None };
                self.detach(&volume);
                self.world.edit_volume(&volume, |spec| spec.revert = Some(request));
                self.ticks(1);
            }
            Step::Clone(index, full) => {
                let (snapshot, volume) = self.ready_snapshot(index)?;
                self.create(self.world.config(&volume)?.size / GIB, 1, Some(VolumeSource { snapshot, full }));
            }
            Step::Expand(volume, clusters) => {
                self.world.edit_volume(&self.volume(volume)?, |spec| spec.size += clusters * GIB)
            }
            Step::Trash(volume) => {
                let volume = self.volume(volume)?;
                self.detach(&volume);
                let snapshots: Vec<_> =
                    self.world.truth.snapshots.of_volume(&volume).map(ResourceExt::name_any).collect();
                for name in snapshots {
                    self.world
                        .truth
                        .edit::<Snapshot>(&name, |base| base.finalizers_mut().retain(|one| one != FINALIZER));
                }
                if self.world.status(&volume).state == VolumeState::Detached {
                    self.world.delete(Kind::Volume, &volume);
                }
            }
            Step::Restore => self.world.restore_volume(0),
            Step::Create(ref volumes) => {
                volumes.iter().for_each(|(clusters, replicas)| _ = self.create(*clusters, *replicas, None));
                let before = self.world.truth.clone();
                let ages = Kind::ALL.map(|kind| usize::from(kind == Kind::Replica));
                // The first round claims the volumes, and the second places them.
                for node in self.world.up.clone().iter().cycle().take(2 * self.world.up.len()) {
                    self.world.manage_by(node, &[before.clone(), self.world.truth.clone()], &ages);
                }
            }
            Step::Evict(node) => self.world.evict(NODES[node], true),
            Step::Move(index) => {
                let name = pick(self.world.truth.replicas.names(), index)?;
                self.world
                    .truth
                    .edit::<Replica>(&name, |replica| replica.spec.move_to = Some(Box::new(ReplicaMove::default())));
            }
            Step::LoseDisk(node) if !self.world.has_lost_disk(NODES[1 - node]) => {
                self.world.set_disk(NODES[node], MISSING)
            }
            Step::LoseDisk(_) => {}
            Step::AddDisk => self.world.power_on("n3"),
            Step::ToggleAgent(node) => self.world.agent(NODES[node]).connected ^= true,
            Step::Stale(ref ages) => {
                self.world.up.clone().iter().for_each(|node| self.world.manage_by(node, &self.past, ages))
            }
        }
        Some(())
    }

    fn detach(&mut self, volume: &str) {
        self.world.want(volume, None);
        for _ in 0..8 {
            self.reverting.insert(volume.to_owned());
            if self.world.status(volume).state != VolumeState::Detached {
                self.ticks(1);
            }
        }
    }

    /// Advances the cluster, in which each volume has a user who wants it attached.
    fn ticks(&mut self, count: u32) {
        for _ in 0..count {
            let truth = &self.world.truth;
            let is_unused =
                |name: &str| truth.attachments.get(name).is_some_and(|one| !one.spec.tickets.contains_key("cli"));
            let is_reverting =
                |name: &str| self.reverting.contains(name) || self.world.status(name).reverting().is_some();
            let unused = self.volumes().map(|(name, _)| name).filter(|name| is_unused(name) && !is_reverting(name));
            for name in unused.map(str::to_owned).collect::<Vec<_>>() {
                self.world.want(&name, Some("n1"));
            }
            self.reverting.clear();
            self.world.tick();
            self.check_writes();
        }
    }

    /// Runs until no object has changed for a while. Refused calls are repeated for ever, so they do not count.
    fn settle(&mut self) {
        let mut quiet = 0;
        for _ in 0..300 {
            let before = self.state();
            self.ticks(1);
            quiet = if self.state() == before && !self.is_copying() { quiet + 1 } else { 0 };
            match quiet {
                3 => return,
                0 => {}
                1 => self.world.second += 60,
                // A revert that a disk refuses times out after three minutes.
                _ => self.world.second += 180,
            }
        }
        if self.checks(Property::Demands) {
            panic!("rule 41: the cluster does not come to rest: {}{}", self.describe(), self.changes());
        }
    }

    /// Advances the cluster, and lists the lines of its objects that each tick changes.
    fn changes(&mut self) -> String {
        let lines = |run: &Self| {
            let Observed { nodes, volumes, replicas, snapshots, engines, .. } = &run.world.truth;
            format!("{nodes:#?}{volumes:#?}{replicas:#?}{snapshots:#?}{engines:#?}")
        };
        let mut changes = String::new();
        for tick in 0..6 {
            let before = lines(self);
            let before: BTreeSet<&str> = before.lines().collect();
            self.ticks(1);
            self.world.second += 60;
            changes.extend(
                lines(self)
                    .lines()
                    .filter(|line| !before.contains(line))
                    .map(|line| format!("\n{tick}: {}", line.trim())),
            );
        }
        changes
    }

    /// Returns what must stop changing. A disk reports the size of a replica's last refused request, so its demand alternates while
    /// two requests are repeated.
    fn state(&self) -> impl PartialEq + use<> {
        let mut versions = self.world.versions();
        versions.retain(|version| version.as_ref().is_none_or(|version| version.kind != Kind::Node));
        let mut nodes: Vec<_> =
            self.world.truth.nodes.iter().map(|node| (node.spec.clone(), node.status.clone())).collect();
        let disks = nodes.iter_mut().flat_map(|(_, status)| status).flat_map(|status| status.disk_status.values_mut());
        disks.flat_map(|disk| &mut disk.space).for_each(|space| space.demand = space.demand.signum());
        (versions, nodes)
    }

    /// Whether a copy or a rebuild makes progress, which need not change any object. A rebuild waits for a lost source.
    fn is_copying(&self) -> bool {
        let is_rebuilding = |(node, agent): (&String, &AgentView)| {
            let engines = agent.engines.iter().filter(|(volume, _)| self.world.has_source(node, volume));
            engines.flat_map(|(_, engine)| engine.replicas.values()).any(|member| member.mode == MemberMode::Rebuilding)
        };
        self.world.space.is_copying() || self.world.truth.agents.iter().any(is_rebuilding)
    }

    /// Summarizes the cluster for the message of a failure.
    fn describe(&self) -> String {
        let truth = &self.world.truth;
        let conditions = |all: &[addax_api::Condition]| {
            let said = all.iter().filter(|one| !one.message.is_empty());
            said.map(|one| format!("\n    {} {}: {}", one.type_, one.reason, one.message)).collect::<String>()
        };
        let mut lines = Vec::new();
        for (node, disk) in &self.world.space.disks {
            let space = self.status_of(node).and_then(|status| status.space.as_ref());
            let numbers = space.map(|space| [space.limit, space.promised, space.demand].map(|bytes| bytes >> 20));
            lines.push(format!("{node}: limit, promised and demand in MiB {numbers:?}"));
            for (name, lvol) in disk.store.lvols.iter().filter(|(_, lvol)| lvol.role != Role::Meta) {
                lines.push(format!(
                    "    {name} on {:?}, rank {}, {} GiB, {:?}",
                    lvol.parent,
                    lvol.rank,
                    lvol.allocated() / GIB,
                    lvol.role
                ));
            }
        }
        for (name, Replica { spec, .. }) in truth.replicas.entries() {
            lines.push(format!(
                "{name} on {}: {} + {} MiB, {:?}",
                spec.node_id,
                spec.size >> 20,
                spec.snapshot_bytes >> 20,
                spec.move_to
            ));
        }
        for name in truth.volumes.names() {
            let status = self.world.status(name);
            lines.push(format!(
                "{name}: {:?} {:?}{}",
                status.state,
                status.config.map(|config| config.in_sync),
                conditions(&status.conditions)
            ));
        }
        for (name, snapshot) in truth.snapshots.entries() {
            let status = snapshot.status.clone().unwrap_or_default();
            lines.push(format!(
                "{name} of {}: {}{}",
                snapshot.spec.volume,
                status.uuid,
                conditions(&status.conditions)
            ));
        }
        format!("\n{}", lines.join("\n"))
    }

    fn working_disks(&self) -> impl Iterator<Item = (&str, &Disk)> {
        let disks = self.world.space.disks.iter().map(|(node, disk)| (node.as_str(), disk));
        disks.filter(|(node, _)| self.world.is_working(node))
    }

    fn status_of(&self, node: &str) -> Option<&DiskStatus> {
        self.world.truth.nodes.get(node)?.status.as_ref()?.disk_status.get("d")
    }

    fn in_sync(&self, volume: &str) -> Vec<&Replica> {
        let names = self.world.truth.config_of(volume).into_iter().flat_map(|config| &config.in_sync);
        names.filter_map(|name| self.world.truth.replicas.get(name)).collect()
    }

    /// Whether the volume is attached, and all its in-sync replicas work.
    fn is_served(&self, volume: &str) -> bool {
        self.world.status(volume).state == VolumeState::Attached
            && self.in_sync(volume).iter().all(|replica| self.world.is_working(&replica.spec.node_id))
    }

    /// Whether the replica shares lvols with another one.
    fn is_linked(&self, replica: &Replica) -> bool {
        let name = replica.name_any();
        let lvols = &self.world.space.disks[&replica.spec.node_id].store.lvols;
        let mut edges = lvols.values().filter_map(|lvol| Some([&lvol.replica, &lvols[lvol.parent.as_ref()?].replica]));
        edges.any(|ends| ends[0] != ends[1] && ends.contains(&&name))
    }

    fn check_writes(&self) {
        for (node, disk) in self.world.space.disks.iter().filter(|_| self.checks(Property::Writes)) {
            let mut store = disk.store.clone();
            // No engine opens a replica that is in the trash, that waits for its restore, or that its restore has quarantined for
            // lack of space.
            let is_writable = |name: &str, is_trashed: bool| {
                let truth = &self.world.truth;
                match truth.replicas.get(name).and_then(|replica| truth.volumes.get(&replica.spec.volume_name)) {
                    Some(volume) if volume.is_adopting() => false,
                    Some(volume) if volume.status.as_ref().is_some_and(|status| status.is_discarded(name)) => false,
                    _ => !is_trashed,
                }
            };
            for (replica, record) in disk.records.iter().filter(|(name, record)| is_writable(name, record.trashed)) {
                let whole = (0..record.size / GIB).map(|index| (index, u32::MAX)).collect();
                assert!(
                    store.write(replica, &whole),
                    "rule 41: a write of all of {replica} on {node} fails: {}",
                    self.describe()
                );
            }
        }
    }

    fn check_numbers(&self) {
        for (node, disk) in self.working_disks() {
            let status = self.status_of(node).unwrap();
            let space = status.space.as_ref().unwrap();
            let [promised, droppable] = recount(disk, &disk.store);
            let published = [space.promised, space.droppable, status.storage_available];
            assert_eq!(
                published,
                [promised, droppable, disk.store.free()],
                "rule 41: the numbers of {node}: {}",
                self.describe()
            );
            for replica in self.world.truth.replicas.on_node(node) {
                for (uuid, copy) in replica.status.iter().flat_map(|status| status.snapshots.iter().flatten()) {
                    let mut after = disk.store.clone();
                    after.merge(&lvol_name(&replica.name_any(), uuid));
                    let freed = disk.store.allocated() - after.allocated();
                    assert_eq!(copy.frees_bytes, freed, "rule 41: the space that {uuid} frees: {}", self.describe());
                    let released = promised - recount(disk, &after)[0];
                    assert!(
                        copy.releases_bytes <= released,
                        "rule 41: {uuid} releases only {released}: {}",
                        self.describe()
                    );
                }
            }
        }
    }

    /// Whether the volume is a clone of a snapshot that is only on lost disks.
    fn has_lost_source(&self, volume: &Volume) -> bool {
        let source = volume.spec.source.as_ref().and_then(|source| self.world.truth.snapshots.get(&source.snapshot));
        let status = source.and_then(|snapshot| snapshot.status.as_ref());
        status.is_some_and(|status| !status.replicas.keys().any(|holder| self.world.is_reachable(holder)))
    }

    fn check_whole_reservations(&self) {
        let truth = &self.world.truth;
        for (node, disk) in self.working_disks() {
            for (replica, record) in &disk.records {
                let Some(name) = truth.replicas.get(replica).map(|object| &object.spec.volume_name) else { continue };
                let volume = truth.volumes.get(name).unwrap();
                let is_unfinished = if truth.config_of(name).is_none() {
                    // A full clone waits for a lost disk, which may return. It must say so.
                    let says = self.world.says(Kind::Volume, name, CONDITION_INITIALIZED);
                    let awaits_disk = self.has_lost_source(volume) && says.contains("`addax disk ");
                    !volume.is_adopting() && !awaits_disk
                } else {
                    // Copies wait for a lost disk, which may return.
                    let is_readable =
                        truth.replicas.of_volume(name).all(|one| self.world.is_working(&one.spec.node_id));
                    let members = self.in_sync(name);
                    let wanted = volume.spec.number_of_replicas as usize;
                    let whole = members.iter().filter(|one| crate::chain::has_guaranteed_snapshots(truth, one)).count();
                    let staying = members.iter().filter(|one| !is_evicting(truth, one)).count();
                    // A complete replacement also waits while another evicted replica has none.
                    let is_stuck =
                        members.len() > wanted && (staying >= wanted || (wanted..members.len()).contains(&whole));
                    // The last holder of a user's droppable snapshot waits for the user if its replacement lacks free space.
                    let awaits_user = crate::loss::wanted(truth, name).any(|(one, status)| {
                        status.ready && !status.dropped_by.is_empty() && !crate::snapshot::is_internal(one)
                    });
                    is_readable && (record.to_copy > 0 || (is_stuck && !awaits_user))
                };
                assert!(
                    !is_unfinished,
                    "rule 41: unfinished {name} holds a reservation on {node}: {}",
                    self.describe()
                );
            }
        }
    }

    /// Returns, for each request that waits, its volume and what it needs on the disk of each replica.
    fn refused(&self) -> Vec<(&str, Vec<(&Replica, i64)>)> {
        let mut all = Vec::new();
        for (name, volume) in self.volumes().filter(|(name, _)| self.is_served(name)) {
            let shares = self.in_sync(name).into_iter().map(|replica| {
                (replica, self.world.space.disks[&replica.spec.node_id].account().replicas[&replica.name_any()].clone())
            });
            if self.world.truth.snapshots.of_volume(name).any(is_waiting) {
                all.push((name, shares.clone().map(|(replica, share)| (replica, share.next_snapshot)).collect()));
            }
            if volume.spec.size > self.world.config(name).unwrap().size {
                all.push((name, shares.map(|(replica, share)| (replica, volume.spec.size - share.size)).collect()));
            }
        }
        all
    }

    /// Returns the space that a disk can promise after erasing the trash that shares no lvols.
    fn room(&self, node: &str) -> i64 {
        let disk = &self.world.space.disks[node];
        let account = disk.account();
        let lvols = &disk.store.lvols;
        let is_shared =
            lvols.values().any(|lvol| lvol.parent.as_ref().is_some_and(|parent| lvols[parent].replica != lvol.replica));
        let is_erasable = |name: &String| {
            let orphan = self.world.truth.orphans.get(name).filter(|orphan| orphan.trash().is_some());
            !is_shared && orphan.is_some_and(|orphan| self.world.truth.volumes.get(&orphan.spec.volume_name).is_none())
        };
        let trash = account.replicas.iter().filter(|(name, _)| is_erasable(name)).map(|(_, share)| share.reserved);
        disk.ledger.limit.unwrap() - account.promised + trash.sum::<i64>()
    }

    /// Returns the space that snapshots and expansions which have been requested need on a disk.
    fn awaited(&self, node: &str) -> i64 {
        let truth = &self.world.truth;
        let shares = self.world.space.disks[node].account().replicas;
        let need = |replica: &Replica| {
            let share = shares.get(&replica.name_any())?;
            let volume = &replica.spec.volume_name;
            let snapshot = if truth.snapshots.of_volume(volume).any(is_waiting) { share.next_snapshot } else { 0 };
            Some(snapshot.max(truth.volumes.get(volume)?.spec.size - share.size))
        };
        truth.replicas.on_node(node).filter_map(need).sum()
    }

    /// Whether another disk could take the replica and `more` bytes, keep room for the requests that wait, and stay below the
    /// pressure threshold.
    fn can_move(&self, replica: &Replica, more: i64) -> bool {
        let truth = &self.world.truth;
        let volume = &replica.spec.volume_name;
        let Some(wanted) = truth.volumes.get(volume).map(|found| found.spec.number_of_replicas as usize) else {
            return false;
        };
        let peers: Vec<_> = truth.replicas.of_volume(volume).collect();
        let share =
            |one: &&Replica| self.world.space.disks[&one.spec.node_id].account().replicas[&one.name_any()].clone();
        let is_settled = self.is_served(volume) && peers.len() == wanted && self.in_sync(volume).len() == wanted;
        if !is_settled || peers.iter().any(|one| self.is_linked(one) || is_evicting(truth, one)) {
            return false;
        }
        // The copy of a snapshot that could not be guaranteed yet may need the volume's size, and its metadata.
        let pending = truth.snapshots.of_volume(volume).filter(|one| awaits_guarantee(one)).count() as i64
            * (replica.spec.size + GIB);
        let reserved = peers.iter().map(|one| share(one).reserved).max().unwrap() + more + pending;
        let stored = peers.iter().map(|one| share(one).stored).max().unwrap();
        self.working_disks().any(|(node, disk)| {
            let limit = disk.ledger.limit.unwrap();
            peers.iter().all(|one| one.spec.node_id != node)
                && truth.nodes.get(node).unwrap().spec.disks["d"].allow_scheduling
                && self.status_of(node).and_then(|status| status.space.as_ref()).is_some_and(|space| space.demand == 0)
                && limit - self.room(node) + reserved <= percent(limit, PRESSURE_PERCENT)
                && self.room(node) >= reserved + self.awaited(node)
                && disk.store.used() + stored <= percent(CAPACITY, PRESSURE_PERCENT)
        })
    }

    fn check_demands(&self) {
        let truth = &self.world.truth;
        for (name, replica) in truth.replicas.entries().filter(|(_, replica)| self.is_served(&replica.spec.volume_name))
        {
            let is_moving = replica.spec.move_to.as_ref().is_some_and(|to| to.automatic_since.is_some());
            assert!(!is_moving, "rule 41: the move of {name} does not end: {}", self.describe());
        }
        for (volume, mut needs) in self.refused() {
            needs.retain(|(replica, need)| *need > self.room(&replica.spec.node_id).max(0));
            assert!(!needs.is_empty(), "rule 41: a demand of {volume} remains although it fits: {}", self.describe());
            let [(requester, need)] = needs[..] else { continue };
            let node = &requester.spec.node_id;
            let shares = self.world.space.disks[node].account().replicas;
            let helps = |one: &Replica| match shares.get(&one.name_any()) {
                _ if one == requester => self.can_move(one, need),
                share => share.is_some_and(|share| share.reserved >= need - self.room(node)) && self.can_move(one, 0),
            };
            let helpful = truth.replicas.on_node(node).find(|one| helps(one)).map(ResourceExt::name_any);
            assert!(
                helpful.is_none(),
                "rule 41: a demand of {volume} remains although {helpful:?} can move: {}",
                self.describe()
            );
        }
    }

    fn check_warnings(&self) {
        for (volume, needs) in self.refused() {
            let mut disks = needs.iter().filter_map(|(replica, _)| self.status_of(&replica.spec.node_id));
            let is_warned = disks.any(|disk| condition::is_true(&disk.conditions, CONDITION_LOW_SPACE));
            assert!(is_warned, "rule 41: a request of {volume} is refused without a warning: {}", self.describe());
        }
        for (name, volume) in self.world.truth.volumes.entries().filter(|(name, _)| self.world.config(name).is_none()) {
            let scheduled = condition::get(&volume.status.as_ref().unwrap().conditions, CONDITION_SCHEDULED);
            let is_refused = !volume.is_adopting() && !self.has_lost_source(volume);
            let is_warned = scheduled.is_some_and(|scheduled| !scheduled.message.is_empty());
            assert!(!is_refused || is_warned, "rule 41: {name} is refused without a warning: {}", self.describe());
        }
    }

    fn check_backup(&mut self, index: usize) {
        let Some(volume) = self.volume(index).filter(|volume| self.is_served(volume)) else { return };
        let name = self.back_up(&volume);
        for _ in 0..10 {
            self.ticks(1);
            if ready(&self.world, &name) {
                return;
            }
        }
        panic!("rule 41: idle {volume} cannot be backed up: {}", self.describe());
    }

    fn check_eviction(&mut self, node: &str) {
        // A linked clone needs more space on a disk without its source, and so does a replica that has reserved only its size.
        // Such a replica on another disk asks for the new disk too.
        let is_whole = |replica: &Replica| {
            let volume = &replica.spec.volume_name;
            let has_snapshots = |one: &Replica| crate::chain::has_guaranteed_snapshots(&self.world.truth, one);
            let are_peers_whole = self.in_sync(volume).iter().all(|one| has_snapshots(one) && !self.is_linked(one));
            self.is_served(volume) && has_snapshots(replica) && are_peers_whole
        };
        if !self.world.truth.replicas.on_node(node).all(is_whole)
            || self.world.truth.snapshots.iter().any(awaits_guarantee)
        {
            return;
        }
        // Nothing else may ask for the new disk.
        let objects = self.world.truth.clone();
        self.world.choose("replica-auto-balance-disk-pressure-percentage", "100");
        for (name, _) in
            objects.snapshots.entries().filter(|(_, one)| one.status.as_ref().is_none_or(|status| !status.is_taken()))
        {
            self.delete_snapshot(name);
        }
        for name in objects.volumes.names() {
            let Some(config) = self.world.config(name) else {
                self.world.delete(Kind::Volume, name);
                continue;
            };
            let is_here = objects.replicas.of_volume(name).any(|one| one.spec.node_id == node);
            self.world.edit_volume(name, |spec| {
                spec.size = config.size;
                spec.number_of_replicas = spec.number_of_replicas.min(config.in_sync.len() as u32);
                spec.node_selector.extend((!is_here).then(|| "none".to_owned()));
            });
        }
        objects
            .replicas
            .names()
            .for_each(|name| self.world.truth.edit::<Replica>(name, |replica| replica.spec.move_to = None));
        for other in objects.nodes.names() {
            self.world.evict(other, other == node);
            self.world.edit_node(other, |spec| spec.allow_scheduling = false);
        }
        self.world.power_on("n4");
        self.settle();
        // The last holder of a user's droppable snapshot stays if the new disk has no free space for it. The user decides.
        for (name, snapshot) in self.world.truth.clone().snapshots.entries() {
            if snapshot.spec.droppable && snapshot.status.as_ref().is_some_and(|status| !status.dropped_by.is_empty()) {
                self.delete_snapshot(name);
                self.settle();
            }
        }
        let left = self.world.truth.replicas.on_node(node).next().map(ResourceExt::name_any);
        assert!(left.is_none(), "rule 41: {left:?} cannot be evicted to an equal disk: {}", self.describe());
    }
}

/// Counts the promised and the droppable space of a disk with the lvols of `store`, by dropping all that can be dropped.
fn recount(disk: &Disk, store: &Store) -> [i64; 2] {
    let mut kept = store.clone();
    while kept.drop_one() {}
    let is_trashed = |replica: &str| disk.records.get(replica).is_some_and(|record| record.trashed);
    let stored =
        kept.lvols.values().filter(|lvol| is_trashed(&lvol.replica) || !matches!(lvol.role, Role::Head | Role::Meta));
    let stored: i64 = stored.map(|lvol| lvol.allocated() + kept.pages(lvol)).sum();
    let live = disk.records.values().filter(|record| !record.trashed);
    let reserved: i64 = live.map(|record| reserved_bytes(record.size, GIB) + record.to_copy).sum();
    [stored + reserved, store.allocated() - kept.allocated()]
}

thread_local! {
    /// The clusters of [`STARTS`] that this thread has built, which takes longer than a history.
    static STARTED: RefCell<BTreeMap<usize, Run>> = const { RefCell::new(BTreeMap::new()) };
}

fn live_through((history, only): (History, Option<Property>)) {
    let bug = ENABLED.take();
    let build = || Run::start(STARTS[history.start]);
    let mut run = STARTED.with_borrow_mut(|started| started.entry(history.start).or_insert_with(build).clone());
    ENABLED.set(bug);
    run.only = only;
    for (step, ticks) in &history.steps {
        run.past.push(run.world.truth.clone());
        run.step(step);
        run.check_writes();
        run.ticks(*ticks);
    }
    NODES.iter().for_each(|node| run.world.agent(node).connected = true);
    run.settle();
    let checks: [(Property, fn(&Run)); 4] = [
        (Property::Numbers, Run::check_numbers),
        (Property::WholeReservations, Run::check_whole_reservations),
        (Property::Demands, Run::check_demands),
        (Property::WarningsAndBackups, Run::check_warnings),
    ];
    checks.iter().filter(|(property, _)| run.checks(*property)).for_each(|(_, check)| check(&run));
    match history.finale {
        Finale::Evict(node) if run.checks(Property::Eviction) => run.check_eviction(NODES[node]),
        Finale::Backup(volume) if run.checks(Property::WarningsAndBackups) => run.check_backup(volume),
        _ => {}
    }
}

/// Returns the number of histories, which `PROPTEST_CASES` overrides.
fn cases() -> u32 {
    std::env::var("PROPTEST_CASES").map_or(32, |cases| cases.parse().unwrap())
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 200, ..ProptestConfig::with_cases(cases()) })]

    #[test]
    fn rule_41_each_disk_keeps_the_promises_of_its_account(history in history()) {
        live_through((history, None));
    }
}

#[test]
fn rule_41_a_replica_moves_to_make_room_for_a_new_volume() {
    let mut run = Run::start(&[(12, 1), (12, 1)]);
    let too_large = run.create(40, 1, None);
    let fitting = run.create(24, 1, None);
    let truth = &run.world.truth;
    let can_make_room = |name: &str| {
        crate::capacity::can_make_room(truth, name, &truth.volumes.get(name).unwrap().spec, run.world.now())
    };
    assert!(can_make_room(&fitting) && !can_make_room(&too_large), "{}", run.describe());
    run.settle();
    assert_eq!(run.world.status(&fitting).robustness, Robustness::Healthy, "{}", run.describe());
    assert!(run.world.config(&too_large).is_none());
}

#[test]
fn rule_41_no_replica_moves_if_a_new_volume_would_still_not_fit() {
    let mut run = Run::start(&[(12, 1), (12, 1)]);
    let replicas = |run: &Run| run.world.truth.replicas.names().map(str::to_owned).collect::<Vec<_>>();
    let before = replicas(&run);
    run.create(24, 2, None);
    run.settle();
    assert_eq!(replicas(&run), before, "{}", run.describe());
}

#[test]
fn rule_41_an_expansion_follows_a_rebuild_that_an_eviction_has_started() {
    let steps = vec![
        (Step::AddDisk, 0),
        (Step::Backup(0), 2),
        (Step::Expand(2, 1), 0),
        (Step::ToggleAgent(0), 1),
        (Step::Revert(0), 0),
        (Step::Evict(1), 0),
    ];
    live_through((History { start: 2, steps, finale: Finale::Evict(0) }, None));
}

#[test]
fn rule_41_an_expansion_that_loses_its_space_to_a_snapshot_comes_to_rest() {
    let steps = vec![
        (Step::Trash(2), 0),
        (Step::Backup(0), 3),
        (Step::Guarantee(0), 1),
        (Step::Snapshot(0, false, 1), 0),
        (Step::Expand(0, 5), 0),
    ];
    live_through((History { start: 2, steps, finale: Finale::Evict(0) }, None));
}

#[test]
fn rule_41_a_requested_move_without_a_source_does_not_block_the_relief_of_its_disk() {
    let mut ages = [0; Kind::ALL.len()];
    ages[2] = 1;
    let steps = vec![
        (Step::LoseDisk(1), 2),
        (Step::Stale(ages), 0),
        (Step::Expand(3, 3), 4),
        (Step::Move(1), 2),
        (Step::AddDisk, 4),
    ];
    live_through((History { start: 1, steps, finale: Finale::Evict(0) }, None));
}

#[test]
fn rule_26_a_cached_replica_that_is_older_than_a_snapshot_stays_its_holder() {
    let ages = Kind::ALL.map(|kind| usize::from(kind == Kind::Replica));
    let steps = vec![(Step::Snapshot(1, false, 1), 0), (Step::Revert(0), 3), (Step::Stale(ages), 0)];
    live_through((History { start: 1, steps, finale: Finale::Evict(1) }, None));
}

#[test]
fn rule_32_a_cached_replica_of_a_deleted_volume_does_not_disturb_its_restore() {
    let ages = Kind::ALL.map(|kind| usize::from(kind == Kind::Volume) + 2 * usize::from(kind == Kind::Replica));
    let steps = vec![(Step::Trash(0), 3), (Step::Restore, 2), (Step::Stale(ages), 0)];
    live_through((History { start: 0, steps, finale: Finale::Evict(0) }, None));
}

#[test]
fn rule_41_a_replica_with_a_large_droppable_snapshot_does_not_move_back_and_forth() {
    let steps = vec![
        (Step::AddDisk, 0),
        (Step::Expand(1, 3), 2),
        (Step::Backup(1), 1),
        (Step::Write(1, 0, 11), 1),
        (Step::Write(1, 0, 10), 0),
    ];
    live_through((History { start: 0, steps, finale: Finale::Evict(0) }, None));
}

#[test]
fn a_full_clone_names_the_lost_disk_of_its_source() {
    let steps = vec![(Step::Snapshot(1, true, 1), 3), (Step::Clone(0, true), 0), (Step::LoseDisk(1), 0)];
    live_through((History { start: 2, steps, finale: Finale::Evict(0) }, None));
}

#[test]
fn a_cached_snapshot_without_its_status_is_not_recreated_under_another_name() {
    let ages = Kind::ALL.map(|kind| usize::from(kind == Kind::Snapshot));
    let steps = vec![(Step::Backup(1), 0), (Step::Trash(0), 0), (Step::Stale(ages), 0)];
    live_through((History { start: 0, steps, finale: Finale::Backup(0) }, None));
}

#[test]
fn rule_41_a_snapshot_does_not_take_the_space_of_a_volume_that_leaves_the_trash() {
    for ticks in 0..8 {
        let steps =
            vec![(Step::Trash(1), 0), (Step::Evict(0), 3), (Step::Restore, ticks), (Step::Snapshot(0, false, 1), 0)];
        live_through((History { start: 4, steps, finale: Finale::Evict(0) }, None));
    }
}

#[test]
fn rule_41_a_second_replacement_on_one_node_is_removed_while_evictions_wait() {
    let steps = vec![(Step::AddDisk, 3), (Step::Evict(0), 0), (Step::Create(vec![(1, 1)]), 0), (Step::Evict(1), 0)];
    live_through((History { start: 0, steps, finale: Finale::Evict(0) }, None));
}

#[test]
fn rule_41_an_outgrown_replacement_is_removed_although_it_is_to_move() {
    let steps = vec![(Step::Snapshot(1, true, 1), 2), (Step::Evict(1), 3), (Step::Guarantee(0), 2), (Step::Move(2), 0)];
    live_through((History { start: 2, steps, finale: Finale::Evict(0) }, None));
}

#[test]
fn a_full_clone_copies_a_snapshot_whose_deletion_waits_for_it() {
    let steps = vec![(Step::Snapshot(0, true, 1), 3), (Step::Clone(0, true), 2), (Step::DeleteSnapshot(0), 0)];
    live_through((History { start: 0, steps, finale: Finale::Evict(0) }, None));
}

#[test]
fn rule_41_a_full_clone_of_a_deleted_volume_gives_up_its_reservation() {
    let steps = vec![(Step::Snapshot(1, false, 1), 3), (Step::Clone(0, true), 0), (Step::Trash(1), 0)];
    live_through((History { start: 0, steps, finale: Finale::Evict(0) }, None));
}

#[test]
fn rule_41_a_replacement_that_has_no_room_for_an_older_snapshot_is_replaced() {
    let steps = vec![
        (Step::AddDisk, 0),
        (Step::Snapshot(2, false, 1), 2),
        (Step::Snapshot(3, false, 3), 3),
        (Step::Trash(2), 0),
        (Step::Expand(2, 1), 0),
    ];
    live_through((History { start: 1, steps, finale: Finale::Evict(0) }, None));
}

#[test]
fn rule_41_a_move_helps_an_expansion_although_none_helps_a_larger_snapshot() {
    let steps =
        vec![(Step::Expand(0, 2), 1), (Step::Expand(0, 4), 0), (Step::AddDisk, 1), (Step::Snapshot(0, false, 1), 0)];
    live_through((History { start: 3, steps, finale: Finale::Evict(0) }, None));
}

fn assert_property_finds(property: Property, bug: Bug, message: &str) {
    assert_found(bug, message, &(history(), Just(Some(property))), live_through);
}

#[test]
fn the_property_test_finds_that_metadata_pages_are_not_charged() {
    assert_property_finds(Property::Writes, Bug::PagesAreFree, ": a write ");
}

#[test]
fn the_property_test_finds_that_a_former_head_is_not_droppable() {
    assert_property_finds(Property::Writes, Bug::FormerHeadIsKept, ": a write ");
}

#[test]
fn the_property_test_finds_that_a_snapshot_overstates_what_it_frees() {
    assert_property_finds(Property::Numbers, Bug::FreesAllocated, " frees: ");
}

#[test]
fn the_property_test_finds_admission_by_parts() {
    assert_property_finds(Property::WholeReservations, Bug::AdmissionByParts, "holds a reservation");
}

#[test]
fn the_property_test_finds_a_physical_gate() {
    assert_property_finds(Property::Eviction, Bug::PhysicalGate, "cannot be evicted");
}

#[test]
fn the_property_test_finds_that_only_free_space_causes_moves() {
    assert_property_finds(Property::Demands, Bug::PressureByFreeSpace, "can move");
}

#[test]
fn the_property_test_finds_that_the_base_of_a_backup_is_charged() {
    assert_property_finds(Property::WarningsAndBackups, Bug::BaseIsCharged, "cannot be backed up");
}
