//! Two replica owners whose engine and manager are a script with an exact model of the data.
//!
//! The script draws [`Step`]s, and repeats each request until it succeeds. Most steps meet a fault: a crash of an agent
//! between two of its calls, a killed data plane, a power loss, or a failed write or flush. The engine writes over NVMe/TCP.
//!
//! *Checks.* Every request succeeds within [`REQUEST_NS`]. After every step, each replica serves the data of the model and
//! lists exactly its snapshots, each with the right data. A superseded engine can neither write, take a snapshot nor return.
//! A copy has the size of its snapshot or its base. The deletion of a replica leaves no lvol.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::rc::Rc;

use addax_owner::error::AgentError;
use addax_owner::replica::record::{MIB, snapshot_lvol_name};
use addax_owner::replica::{Activation, DesiredHead, Disk, HeadRequest, MissedSnapshot, SnapshotRequest};
use engine_bdev::IoOp;
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use futures::channel::oneshot;
use futures::future::join;
use mirror_core::format::{ReplicaState, Superblock};
use mirror_core::{
    Checkpoint, Config, ConfigError, EngineIncarnation, Epoch, Head, HeadId, ReplicaId, SnapshotId, VolumeId,
};
use mirror_sim::Rng;
use serde_json::json;
use uuid::Uuid;

use crate::disk::{BLOCK_BYTES, Failure};
use crate::membership_store::MembershipStore;
use crate::pattern::Owner;
use crate::replica::{Replica, STORE, VOLUME, controller, name};
use crate::run::{Outcome, Setup, record};
use crate::site::{Fleet, Order, Site};

const REPLICAS: [usize; 2] = [1, 2];
const ENGINE: usize = 3;
const STEPS: u64 = 24;
const SIZE_MIN: u64 = 2 * MIB;
const SIZE_MAX: u64 = 5 * MIB;
/// Distance between the blocks that the engine writes.
const STRIDE_BLOCKS: u64 = 128;
const SNAPSHOTS_MAX: usize = 3;
/// Time within which a repeated request must succeed.
const REQUEST_NS: Nanos = 30 * NANOS_PER_S;
const RETRY_NS: Nanos = 20 * NANOS_PER_MS;
/// Timeout of an I/O of the engine.
const IO_NS: Nanos = 200 * NANOS_PER_MS;
/// Maximum delay between the start of a step and its fault.
const FAULT_DELAY_NS: Nanos = 12 * NANOS_PER_MS;
/// Maximum number of crash points that an agent passes before it crashes.
const CRASH_POINTS_MAX: u64 = 60;

#[derive(Clone, Copy, Debug)]
enum Step {
    /// A new engine fences the replicas.
    Open,
    /// A replica is stopped and started, and the engine reconnects.
    Close,
    /// Both replicas take a snapshot, or one misses it.
    Snapshot,
    /// A replica copies a snapshot that it has missed.
    Copy,
    DeleteSnapshot,
    Revert,
    /// One replica is expanded. The volume follows when both are larger, so an expansion is usually pending.
    Expand,
    /// A replica is admitted as a rebuild target, and is then in sync again.
    Rebuild,
    /// An agent restarts without its cached record, and sometimes without the label too.
    Restore,
}

/// The value of each block that has been written.
type Data = BTreeMap<u64, u64>;

#[derive(Clone)]
struct Snapshot {
    id: Uuid,
    /// Size of the volume when the snapshot was taken.
    size: u64,
    data: Data,
    holders: BTreeSet<usize>,
}

struct Script {
    core: Core,
    site: Rc<Site>,
    store: Rc<MembershipStore>,
    replicas: BTreeMap<usize, Rc<Replica>>,
    rng: Rng,
    /// Source of unique values and UUIDs.
    counter: u64,
    size: u64,
    replica_sizes: BTreeMap<usize, u64>,
    data: Data,
    snapshots: Vec<Snapshot>,
    /// The snapshots that were deleted, or whose attempt has failed.
    deleted: BTreeSet<Uuid>,
}

pub(crate) fn run(setup: &Setup) -> Result<Outcome, String> {
    let mut fleet = Fleet::new(ENGINE + 1, setup);
    let core = fleet.agents().clone();
    let site = Rc::clone(fleet.site());
    let store = Rc::new(MembershipStore::new(record(|error| error.to_string())?, setup.seed));
    let mut replicas = BTreeMap::new();
    for machine in REPLICAS {
        let replica = Rc::new(Replica::new(machine, SIZE_MIN / MIB, setup.seed, None));
        replicas.insert(machine, Rc::clone(&replica));
        let agents = core.clone();
        let site = Rc::clone(&site);
        let store = Rc::clone(&store);
        core.spawn(async move { replica.supervise(&agents, &site, Some(&store)).await });
    }
    let script = Script {
        core,
        site,
        store,
        replicas,
        rng: Rng::salted(setup.seed.rotate_left(11)),
        counter: 0,
        size: SIZE_MIN,
        replica_sizes: REPLICAS.map(|machine| (machine, SIZE_MIN)).into(),
        data: Data::new(),
        snapshots: Vec::new(),
        deleted: BTreeSet::new(),
    };
    let result = fleet.drive_for(STEPS * REQUEST_NS, script.run(), || false);
    let outcome = fleet.close();
    result.map(|()| outcome)
}

fn unavailable(reason: impl Display) -> AgentError {
    AgentError::Unavailable(reason.to_string())
}

fn instance_of(epoch: u64) -> String {
    format!("e{epoch}")
}

/// Injects a random fault into a replica's machine, or none.
async fn inject(core: Core, site: Rc<Site>, replica: Rc<Replica>, mut rng: Rng) {
    let machine = replica.machine;
    let kind = rng.below(10);
    if kind < 4 {
        return replica.node.crash_after.set(Some(rng.below(CRASH_POINTS_MAX)));
    }
    core.sleep(rng.below(FAULT_DELAY_NS)).await;
    match kind {
        4 => site.order(machine, Order::Kill),
        5 => {
            replica.node.lose_power(0);
            site.order(machine, Order::PowerOff);
        }
        6 => site.disk_image(machine).fail_next([Failure::Write, Failure::Flush][rng.index(2)]),
        _ => {}
    }
    site.order(machine, Order::Start);
}

impl Script {
    async fn run(mut self) -> Result<(), String> {
        REPLICAS.into_iter().chain([ENGINE]).for_each(|machine| self.site.order(machine, Order::Start));
        self.open(None).await?;
        for _ in 0..STEPS {
            let step = self.draw();
            let machine = REPLICAS[self.rng.index(REPLICAS.len())];
            self.site.log_event(|| format!("step {step:?} on r{machine}"));
            let victim = &self.replicas[&if self.rng.percent(70) { machine } else { other(machine) }];
            let fault = inject(self.core.clone(), Rc::clone(&self.site), Rc::clone(victim), self.rng.fork());
            let (result, ()) = join(self.perform(step, machine), fault).await;
            result.map_err(|error| format!("{step:?}: {error}"))?;
            self.write().await?;
            for machine in REPLICAS {
                self.verify(machine).await.map_err(|error| format!("after {step:?}: {error}"))?;
            }
        }
        for machine in REPLICAS {
            self.delete_replica(machine).await?;
        }
        Ok(())
    }

    fn draw(&mut self) -> Step {
        match self.rng.below(20) {
            0 => Step::Open,
            1 => Step::Close,
            2..7 if self.snapshots.len() < SNAPSHOTS_MAX => Step::Snapshot,
            2..8 => Step::DeleteSnapshot,
            8..12 => Step::Copy,
            12..15 => Step::Revert,
            15..17 => Step::Expand,
            17 => Step::Rebuild,
            _ => Step::Restore,
        }
    }

    async fn perform(&mut self, step: Step, machine: usize) -> Result<(), String> {
        match step {
            Step::Open => self.open(None).await,
            Step::Close => self.close(machine).await,
            Step::Snapshot => self.snapshot(machine).await,
            Step::Copy => self.copy().await,
            Step::DeleteSnapshot => self.delete_snapshot().await,
            Step::Revert => self.revert().await,
            Step::Expand => self.expand(machine).await,
            Step::Rebuild => self.rebuild(machine).await,
            Step::Restore => self.restore(machine).await,
        }
    }

    fn next(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn epoch(&self) -> u64 {
        self.store.record().epoch.0
    }

    /// Repeats a request to a replica until it succeeds.
    async fn repeat<T>(
        &self,
        machine: usize,
        what: &str,
        mut request: impl AsyncFnMut(&Replica) -> Result<T, AgentError>,
    ) -> Result<T, String> {
        let replica = &self.replicas[&machine];
        let limit = self.core.now() + REQUEST_NS;
        let mut pause = RETRY_NS;
        loop {
            replica.check_store()?;
            match request(replica).await {
                Ok(result) => return Ok(result),
                Err(error) if self.core.now() > limit => return Err(format!("r{machine} never {what}: {error}")),
                Err(error) => self.site.log_event(|| format!("r{machine} has not {what} yet: {error}")),
            }
            self.core.sleep(pause).await;
            pause = NANOS_PER_S.min(pause * 2);
        }
    }

    fn activation(&self, epoch: u64, is_in_sync: bool) -> Activation {
        let head = self.store.record().tree.head;
        let head = DesiredHead {
            head: head.as_ref().map(|head| head.id.to_string()).unwrap_or_default(),
            of: head.as_ref().map(|head| head.of.to_string()).unwrap_or_default(),
            member: is_in_sync,
        };
        Activation { head: Some(head), ..Replica::activation(epoch, &instance_of(epoch)) }
    }

    async fn detach(&self, machine: usize, epoch: u64) {
        let name = json!({ "name": controller(machine, epoch) });
        // The controller may not exist.
        let _ = self.site.call(&self.core, ENGINE, "bdev_nvme_detach_controller", name).await;
    }

    /// Fences a replica for the current engine, and connects it.
    async fn connect(&self, replica: &Replica) -> Result<(), AgentError> {
        let epoch = self.epoch();
        replica.activate(self.activation(epoch, true)).await?;
        self.detach(replica.machine, epoch).await;
        let params = replica.attach_params(epoch, &instance_of(epoch));
        let attached = self.site.call(&self.core, ENGINE, "bdev_nvme_attach_controller", params).await;
        attached.map(drop).map_err(|error| unavailable(format!("{error:?}")))
    }

    async fn io(&self, device: (usize, &str), op: IoOp, block: u64, data: &[u8]) -> Result<Vec<u8>, AgentError> {
        let result = self.core.timeout(IO_NS, self.site.io(device, op, block..block + 1, data)).await;
        result.ok_or_else(|| unavailable("the I/O has timed out"))?.map_err(|status| unavailable(format!("{status:?}")))
    }

    /// Performs an I/O of the current engine on a namespace of a replica, and reconnects after each failure.
    async fn engine_io(&self, machine: usize, nsid: u32, op: IoOp, block: u64, data: &[u8]) -> Result<Vec<u8>, String> {
        let device = format!("{}n{nsid}", controller(machine, self.epoch()));
        self.repeat(machine, "completed an I/O", async |replica| {
            if let Ok(data) = self.io((ENGINE, &device), op, block, data).await {
                return Ok(data);
            }
            self.connect(replica).await?;
            self.io((ENGINE, &device), op, block, data).await
        })
        .await
    }

    async fn write(&mut self) -> Result<(), String> {
        let block = self.rng.below(self.size / BLOCK_BYTES as u64 / STRIDE_BLOCKS) * STRIDE_BLOCKS;
        let value = self.next();
        for machine in REPLICAS {
            let data = Owner::Volume.fill(block..block + 1, value);
            self.engine_io(machine, 1, IoOp::Write { fua: true }, block, &data).await?;
        }
        self.data.insert(block, value);
        Ok(())
    }

    /// Writes a new checkpoint, which confirms the replica's head and shows that the replica is in sync.
    async fn write_superblock(&mut self, machine: usize) -> Result<(), String> {
        let sequence = self.next();
        let record = self.store.record();
        let superblock = Superblock {
            volume: VolumeId::new(VOLUME).map_err(|error| error.to_string())?,
            replica: ReplicaId::new(&name(machine)).map_err(|error| error.to_string())?,
            checkpoint: Checkpoint { epoch: record.epoch, sequence },
            record,
            block_size: BLOCK_BYTES as u32,
            region_blocks: STRIDE_BLOCKS,
            state: ReplicaState::Member,
            instance: String::new(),
            unrecorded: 0,
            sequence,
        };
        let block = superblock.encode().map_err(|error| error.to_string())?;
        self.engine_io(machine, 2, IoOp::Write { fua: true }, 0, &block).await.map(drop)
    }

    /// Opens the volume in the next epoch, with a new head if one is given.
    async fn open(&mut self, head: Option<Head>) -> Result<(), String> {
        let old = self.store.record();
        let epoch = old.epoch.0 + 1;
        let engine_incarnation = EngineIncarnation::new(&instance_of(epoch)).map_err(|error| error.to_string())?;
        let mut next = Config { epoch: Epoch(epoch), engine_incarnation, clean: false, ..old.clone() };
        next.tree.head = head.or(old.tree.head);
        self.store.replace(next);
        for machine in REPLICAS {
            self.repeat(machine, "admitted the engine", async |replica| self.connect(replica).await).await?;
            self.verify_fence(machine).await?;
            self.detach(machine, old.epoch.0).await;
            // The former head of a revert stays until a superblock confirms the new one.
            if self.rng.percent(70) {
                self.write_superblock(machine).await?;
            }
        }
        Ok(())
    }

    /// Checks that the previous engine has no effect on a replica (one session per replica, rule 13).
    async fn verify_fence(&mut self, machine: usize) -> Result<(), String> {
        let epoch = self.epoch() - 1;
        let snapshot = Uuid::from_u128(self.next().into());
        let replica = &self.replicas[&machine];
        let device = format!("{}n1", controller(machine, epoch));
        let write = self.io((ENGINE, &device), IoOp::Write { fua: true }, 0, &[0xFF; BLOCK_BYTES]).await;
        let activation = replica.activate(self.activation(epoch, true)).await;
        let request = SnapshotRequest { snapshot, drop_rank: None, epoch, instance: instance_of(epoch) };
        let snapshot = replica.request(async |owner| owner.take_snapshot(&request).await).await;
        match [write.is_ok(), activation.is_ok(), snapshot.is_ok()] {
            [false, false, false] => Ok(()),
            accepted => {
                Err(format!("r{machine} accepts a write, fence or snapshot of the old epoch {epoch}: {accepted:?}"))
            }
        }
    }

    async fn close(&self, machine: usize) -> Result<(), String> {
        self.repeat(machine, "stopped", async |replica| replica.request(async |owner| owner.stop().await).await)
            .await?;
        let replica = &self.replicas[&machine];
        replica.node.crash(0);
        self.repeat(machine, "restarted", async |replica| replica.request(async |owner| owner.require_disk()).await)
            .await?;
        let device = format!("{}n1", controller(machine, self.epoch()));
        if self.io((ENGINE, &device), IoOp::Read, 0, &[]).await.is_ok() || self.connect(replica).await.is_ok() {
            return Err(format!("r{machine} serves an engine although it is stopped"));
        }
        self.start(machine).await
    }

    /// Starts a replica with its current size in the model.
    async fn start(&self, machine: usize) -> Result<(), String> {
        let size = self.replica_sizes[&machine];
        self.repeat(machine, "started", async |replica| {
            let started = replica.request(async |owner| {
                owner.start(Replica::desired(size), false).await?;
                Ok(owner.known_record()?.size)
            });
            if started.await? >= size { Ok(()) } else { Err(unavailable("the replica is too small")) }
        })
        .await
    }

    async fn expand(&mut self, machine: usize) -> Result<(), String> {
        self.replica_sizes.entry(machine).and_modify(|size| *size = SIZE_MAX.min(*size + MIB));
        self.start(machine).await?;
        self.size = self.replica_sizes.values().copied().min().unwrap_or(self.size);
        // The engine sees the new size at the latest on a new connection.
        for machine in REPLICAS {
            self.repeat(machine, "admitted the engine", async |replica| self.connect(replica).await).await?;
        }
        Ok(())
    }

    async fn snapshot(&mut self, first: usize) -> Result<(), String> {
        let id = Uuid::from_u128(self.next().into());
        let epoch = self.epoch();
        let request = SnapshotRequest { snapshot: id, drop_rank: None, epoch, instance: instance_of(epoch) };
        let mut holders = BTreeSet::new();
        for machine in [first, other(first)].into_iter().take(1 + self.rng.index(2)) {
            let taken = self.replicas[&machine].request(async |owner| {
                let taken = owner.take_snapshot(&request).await;
                owner.refresh_snapshots().await;
                taken
            });
            if taken.await.is_err() {
                self.deleted.insert(id);
                return Ok(());
            }
            holders.insert(machine);
        }
        self.snapshots.push(Snapshot { id, size: self.size, data: self.data.clone(), holders });
        Ok(())
    }

    async fn delete_snapshot(&mut self) -> Result<(), String> {
        if self.snapshots.is_empty() {
            return Ok(());
        }
        let snapshot = self.snapshots.remove(self.rng.index(self.snapshots.len()));
        self.deleted.insert(snapshot.id);
        for machine in REPLICAS {
            self.repeat(machine, "deleted a snapshot", async |replica| delete(replica, snapshot.id).await).await?;
        }
        Ok(())
    }

    async fn lvol_size(&self, machine: usize, snapshot: Uuid) -> Result<u64, String> {
        let lvol = format!("{STORE}/{}", snapshot_lvol_name(&name(machine), &snapshot));
        self.repeat(machine, "found a snapshot", async |replica| {
            replica.request(async |owner| Ok(owner.require_disk()?.relatives_of(&lvol).await?.size)).await
        })
        .await
    }

    /// Copies the oldest snapshot that a replica lacks. Like the planner, the script chooses an older snapshot as the base.
    async fn copy(&mut self) -> Result<(), String> {
        let Some(index) = self.snapshots.iter().position(|snapshot| snapshot.holders.len() == 1) else { return Ok(()) };
        let Snapshot { id, size, holders, .. } = self.snapshots[index].clone();
        let target = if holders.contains(&REPLICAS[0]) { REPLICAS[1] } else { REPLICAS[0] };
        let base = index.checked_sub(1).filter(|_| self.rng.percent(70)).map(|index| self.snapshots[index].id);
        let missed = MissedSnapshot { snapshot: id, base, size, drop_rank: None };
        self.repeat(target, "copied a snapshot", async |replica| {
            replica.copy_from(&self.replicas[&other(target)], &missed).await?;
            let listed = replica.request(async |owner| owner.list_snapshots().await).await?;
            let is_copied = listed.iter().any(|listed| listed.snapshot == id && listed.copied);
            if is_copied { Ok(()) } else { Err(unavailable(format!("the copy of snapshot {id} is incomplete"))) }
        })
        .await?;
        self.snapshots[index].holders.insert(target);
        let expected = match base {
            Some(base) => size.max(self.lvol_size(target, base).await?),
            None => size,
        };
        match self.lvol_size(target, id).await? {
            found if found == expected => Ok(()),
            found => Err(format!("the copy on r{target} has {found} bytes instead of {expected}")),
        }
    }

    async fn revert(&mut self) -> Result<(), String> {
        let common: Vec<&Snapshot> = self.snapshots.iter().filter(|snapshot| snapshot.holders.len() > 1).collect();
        if common.is_empty() {
            return Ok(());
        }
        let snapshot = common[self.rng.index(common.len())].clone();
        let epoch = self.epoch();
        let head = Uuid::from_u128(self.next().into());
        let request = HeadRequest { head, snapshot: snapshot.id, epoch, instance: instance_of(epoch) };
        for machine in REPLICAS {
            self.repeat(machine, "prepared a head", async |replica| {
                let prepare = async || replica.request(async |owner| owner.prepare_head(&request).await).await;
                if prepare().await.is_ok() {
                    return Ok(());
                }
                // A replica whose record was derived from its lvols knows the engine only after the next fence.
                self.connect(replica).await?;
                prepare().await
            })
            .await?;
        }
        if self.rng.percent(20) {
            // The revert fails. The heads stay until the next epoch.
            return Ok(());
        }
        self.data = snapshot.data;
        let invalid = |error: ConfigError| error.to_string();
        let id = HeadId::new(&head.to_string()).map_err(invalid)?;
        let of = SnapshotId::new(&snapshot.id.to_string()).map_err(invalid)?;
        self.open(Some(Head { id, of })).await
    }

    async fn rebuild(&mut self, machine: usize) -> Result<(), String> {
        let activation = self.activation(self.epoch(), false);
        self.repeat(machine, "became a rebuild target", async |replica| replica.activate(activation.clone()).await)
            .await?;
        let fallback = self.replicas[&machine].record().and_then(|record| record.fallback_snapshot());
        let before = self.data.clone();
        self.write().await?;
        // The rebuild runs without a fallback snapshot if a failed write has prevented it.
        if let Some(fallback) = fallback {
            self.verify_snapshot(machine, fallback, self.size, &before).await?;
        }
        self.write_superblock(machine).await?;
        self.repeat(machine, "released its fallback snapshot", async |replica| {
            let record = replica.request(async |owner| owner.known_record().cloned()).await?;
            let is_released = record.fallback.is_none() && record.retained.is_subset(&self.deleted);
            if is_released { Ok(()) } else { Err(unavailable(format!("it retains {:?}", record.retained))) }
        })
        .await
    }

    /// Restores a record from the label, or derives it from the lvols (disks describe themselves, rule 25).
    async fn restore(&mut self, machine: usize) -> Result<(), String> {
        let loses_label = self.rng.percent(40);
        self.repeat(machine, "lost its state", async |replica| {
            replica
                .request(async |owner| {
                    let record = owner.known_record()?;
                    // A record that only the cache has is lost with it.
                    let meta = record.meta_lvol().filter(|_| record.labeled).ok_or_else(|| unavailable("no label"))?;
                    if loses_label {
                        owner.require_disk()?.set_label(&meta, "").await?;
                    }
                    replica.node.label_cache.take();
                    replica.node.lose_power(0);
                    Ok(())
                })
                .await
        })
        .await?;
        self.start(machine).await?;
        self.verify_fence(machine).await?;
        self.repeat(machine, "admitted the engine", async |replica| self.connect(replica).await).await
    }

    async fn verify(&self, machine: usize) -> Result<(), String> {
        for block in written_blocks(self.size) {
            let found = self.engine_io(machine, 1, IoOp::Read, block, &[]).await?;
            compare(&self.data, block, &found).map_err(|error| format!("the head of r{machine} {error}"))?;
        }
        // Like a manager, the script deletes what a failed attempt or a derived record has left.
        let listed = self.repeat(machine, "listed its snapshots", async |replica| {
            let listed = replica.request(async |owner| owner.list_snapshots().await).await?;
            let listed: BTreeSet<Uuid> = listed.iter().map(|listed| listed.snapshot).collect();
            let Some(deleted) = listed.intersection(&self.deleted).next() else { return Ok(listed) };
            delete(replica, *deleted).await?;
            Err(unavailable(format!("the deleted snapshot {deleted} is listed")))
        });
        let listed = listed.await?;
        let held = || self.snapshots.iter().filter(|snapshot| snapshot.holders.contains(&machine));
        let expected: BTreeSet<Uuid> = held().map(|snapshot| snapshot.id).collect();
        if listed != expected {
            return Err(format!("r{machine} lists the snapshots {listed:?} instead of {expected:?}"));
        }
        for snapshot in held() {
            self.verify_snapshot(machine, snapshot.id, snapshot.size, &snapshot.data).await?;
        }
        Ok(())
    }

    async fn verify_snapshot(&self, machine: usize, id: Uuid, size: u64, data: &Data) -> Result<(), String> {
        let lvol = format!("{STORE}/{}", snapshot_lvol_name(&name(machine), &id));
        for block in written_blocks(size) {
            let read = async |_: &Replica| self.io((machine, &lvol), IoOp::Read, block, &[]).await;
            let found = self.repeat(machine, "read a snapshot", read).await?;
            compare(data, block, &found).map_err(|error| format!("snapshot {id} of r{machine} {error}"))?;
        }
        Ok(())
    }

    async fn delete_replica(&mut self, machine: usize) -> Result<(), String> {
        self.replicas[&machine].node.crash_after.set(Some(self.rng.below(CRASH_POINTS_MAX)));
        self.replicas[&machine].expect_deletion();
        let lvols = self.repeat(machine, "was deleted", async |replica| {
            replica
                .request(async |owner| {
                    owner.delete(None).await?;
                    Ok(owner.require_disk()?.lvols().await?)
                })
                .await
        });
        match lvols.await?.iter().find(|lvol| lvol.name.starts_with(&name(machine))) {
            Some(lvol) => Err(format!("the deletion of r{machine} leaves the lvol {}", lvol.name)),
            None => Ok(()),
        }
    }
}

fn other(machine: usize) -> usize {
    if machine == REPLICAS[0] { REPLICAS[1] } else { REPLICAS[0] }
}

fn written_blocks(size: u64) -> impl Iterator<Item = u64> {
    (0..size / BLOCK_BYTES as u64).step_by(STRIDE_BLOCKS as usize)
}

fn compare(data: &Data, block: u64, found: &[u8]) -> Result<(), String> {
    let expected = data.get(&block).copied().unwrap_or(0);
    match Owner::Volume.values(block, found) {
        Some(values) if values.iter().all(|value| *value == expected) => Ok(()),
        values => Err(format!("holds {values:?} in block {block}, but must hold {expected}")),
    }
}

async fn delete(replica: &Replica, snapshot: Uuid) -> Result<(), AgentError> {
    let (reply, result) = oneshot::channel();
    let started = replica.request(async |owner| {
        owner.delete_snapshot(snapshot, reply).await;
        Ok(())
    });
    started.await?;
    result.await.map_err(unavailable)?
}
