//! Several replica owners that share a small, nearly full disk (one account for each disk, rule 41).
//!
//! The replicas reserve most of the disk's limit, and guaranteed snapshots take the rest. A script draws [`Step`]s and keeps a
//! model of every head and snapshot. Its writes go straight to the lvols, also while no owner runs. The agent crashes between
//! its calls, and the data plane is killed or loses power, mostly in the middle of a drop.
//!
//! *Checks.* While the data plane runs, no write fails. [`checks`] lists what must hold after every step.
//!
//! *Not simulated.* There are no linked clones, snapshot copies, rebuilds or checksums.

mod checks;
mod machine;
mod writes;

use std::cell::Cell;
use std::rc::Rc;

use addax_owner::error::AgentError;
use addax_owner::replica::record::{MIB, head_lvol_name, snapshot_lvol_name};
use addax_owner::replica::{Activation, Chore, DesiredHead, Disk, HeadRequest, Owner, SnapshotRequest};
use addax_space::DropRank;
use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use futures::channel::oneshot;
use futures::future::join;
use mirror_sim::Rng;
use uuid::Uuid;

use self::checks::{Extent, Sighting};
use self::machine::{Fault, Machine};
use self::writes::Shape;
use crate::disk::BLOCK_BYTES;
use crate::node::Node;
use crate::replica::{Replica, SimDriver, name};
use crate::run::{Outcome, Setup};
use crate::site::{Fleet, Order};

const STEPS: u64 = 48;
const CLUSTER_BLOCKS: u64 = 32;
/// Number of snapshots that a replica may have, not counting those that were dropped.
const SNAPSHOTS_MAX: usize = 4;
/// The ranks that a snapshot can get. `None` guarantees it.
const RANKS: [Option<DropRank>; 5] =
    [None, None, Some(DropRank::BackupBase), Some(DropRank::OptedIn), Some(DropRank::BeingRead)];
/// The instance of every engine. Engines differ in their epochs.
const INSTANCE: &str = "e";
/// Time within which the owners must complete what a step has requested.
const RECOVERY_NS: Nanos = 5 * NANOS_PER_S;
const RETRY_NS: Nanos = 5 * NANOS_PER_MS;
/// Maximum number of crash points that an agent passes before it crashes.
const CRASH_POINTS_MAX: u64 = 30;

/// For each block, the values that its sectors may have. An interrupted write leaves several.
type Data = Vec<Vec<u64>>;

#[derive(Clone, Copy, Debug)]
enum Step {
    Write(Shape),
    /// Every head is written in full.
    FillAll,
    Snapshot(Option<DropRank>),
    Rank(Option<DropRank>),
    Delete,
    Revert,
    /// The agent stops for some steps.
    Outage,
}

struct Snapshot {
    id: Uuid,
    lvol: String,
    data: Data,
    /// False only while the snapshot is certainly guaranteed.
    may_drop: bool,
    sighting: Sighting,
}

/// The model of one replica.
struct Volume {
    name: String,
    /// The state files of its owner.
    files: Rc<Node>,
    epoch: u64,
    /// Whether the engine of `epoch` has been admitted.
    is_open: bool,
    head: DesiredHead,
    /// Name of the head's lvol.
    lvol: String,
    data: Data,
    snapshots: Vec<Snapshot>,
    /// The snapshots that have yet to be deleted, including those whose attempt has failed.
    unwanted: Vec<Uuid>,
}

struct Script {
    machine: Machine,
    volumes: Vec<Volume>,
    /// The owner of each volume. Empty while the agent is down.
    owners: Vec<Owner<SimDriver>>,
    /// Number of steps for which the agent stays down.
    outage: u64,
    rng: Rng,
    /// Source of unique values and UUIDs.
    counter: u64,
    /// The free clusters at the last check, minus those that writes may have allocated since.
    least_free: u64,
    outcome: Outcome,
}

pub(crate) fn run(setup: &Setup) -> Result<Outcome, String> {
    let mut fleet = Fleet::new(1, setup);
    let mut script = Script {
        machine: Machine::new(fleet.agents(), fleet.site()),
        volumes: Vec::new(),
        owners: Vec::new(),
        outage: 0,
        rng: Rng::salted(setup.seed.rotate_left(29)),
        counter: 0,
        least_free: 0,
        outcome: Outcome::default(),
    };
    let counted = Rc::new(Cell::new(Outcome::default()));
    let reported = Rc::clone(&counted);
    let task = async move {
        script.run().await?;
        reported.set(script.outcome);
        Ok(())
    };
    let result = fleet.drive_for(STEPS * RECOVERY_NS, task, || false);
    let mut outcome = fleet.close();
    outcome += counted.get();
    result.map(|()| outcome)
}

impl Volume {
    fn new(name: String, files: Rc<Node>, size: u64) -> Self {
        Self {
            lvol: name.clone(),
            name,
            files,
            epoch: 0,
            is_open: false,
            head: DesiredHead { head: String::new(), of: String::new(), member: true },
            data: vec![vec![0]; size as usize / BLOCK_BYTES],
            snapshots: Vec::new(),
            unwanted: Vec::new(),
        }
    }

    fn clusters(&self) -> u64 {
        self.data.len() as u64 / CLUSTER_BLOCKS
    }

    /// Admits an engine to the model's head, deletes the unwanted snapshots, and performs the owner's chores.
    async fn reconcile(&mut self, owner: &mut Owner<SimDriver>) -> Result<(), AgentError> {
        if !self.is_open {
            self.epoch += 1;
            let activation = Activation { head: Some(self.head.clone()), ..Replica::activation(self.epoch, INSTANCE) };
            let fenced = owner.fence(activation).await?;
            owner.admit(fenced, &()).await?;
            self.is_open = true;
        }
        while let Some(snapshot) = self.unwanted.last().copied() {
            let (reply, result) = oneshot::channel();
            owner.delete_snapshot(snapshot, reply).await;
            while owner.delay(Chore::Merge).is_some() {
                owner.perform(Chore::Merge).await;
            }
            result.await.map_err(|error| AgentError::Internal(error.to_string()))??;
            self.unwanted.pop();
        }
        for chore in Chore::ALL {
            if owner.delay(chore).is_some() {
                owner.perform(chore).await;
            }
        }
        owner.publish();
        assert_eq!(owner.check_invariants(), Ok(()));
        Ok(())
    }
}

impl Script {
    async fn run(&mut self) -> Result<(), String> {
        self.machine.load().await?;
        self.create_replicas().await?;
        self.recover().await?;
        for volume in 0..self.volumes.len() {
            self.write(volume..volume + 1, Shape::Scattered).await?;
        }
        self.check(Extent::Sample).await?;
        for number in 0..STEPS {
            let step = self.draw();
            // Most steps use the first two volumes, so that their trees become deep.
            let choices = if self.rng.percent(60) { self.volumes.len().min(2) } else { self.volumes.len() };
            let volume = self.rng.index(choices);
            self.machine.site.log_event(|| format!("step {number}: {step:?} on r{volume}"));
            self.step(step, volume).await.map_err(|error| format!("step {number}, {step:?} on r{volume}: {error}"))?;
        }
        self.write(0..self.volumes.len(), Shape::Full).await.map_err(|error| format!("at the end: {error}"))?;
        self.check(Extent::All).await.map_err(|error| format!("at the end: {error}"))
    }

    /// Creates replicas until they reserve at least 60 % of the limit, or until the disk refuses one.
    async fn create_replicas(&mut self) -> Result<(), String> {
        let disk = self.machine.disk()?;
        let target = addax_space::percent(disk.limit, self.rng.range(60, 95) as i64);
        let mut promised = 0;
        while promised < target {
            let replica = name(self.volumes.len());
            let files = Rc::new(Node::default());
            let size = self.rng.range(1, 4) * MIB;
            let mut owner = self.machine.start_owner(&replica, &files).await;
            match owner.start(Replica::desired(size), true).await {
                Ok(()) => {}
                Err(AgentError::NoSpace(_)) if !self.volumes.is_empty() => break,
                Err(error) => return Err(format!("cannot create {replica}: {error}")),
            }
            promised += addax_space::reserved_bytes(size as i64, disk.info.cluster_bytes as i64);
            self.volumes.push(Volume::new(replica, files, size));
            self.owners.push(owner);
        }
        Ok(())
    }

    fn next(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn draw(&mut self) -> Step {
        let rank = RANKS[self.rng.index(RANKS.len())];
        // Only writes need no agent.
        let choices = if self.outage > 0 { 48 } else { 100 };
        match self.rng.below(choices) {
            0..20 => Step::Write(Shape::Scattered),
            20..32 => Step::Write(Shape::Clusters),
            32..39 => Step::Write(Shape::Trims),
            39..45 => Step::Write(Shape::Full),
            45..48 => Step::FillAll,
            48..76 => Step::Snapshot(rank),
            76..84 => Step::Rank(rank),
            84..89 => Step::Delete,
            89..96 => Step::Revert,
            _ => Step::Outage,
        }
    }

    fn draw_fault(&mut self, step: Step) -> Option<Fault> {
        let order = if self.rng.percent(50) { Order::Kill } else { Order::PowerOff };
        let delay = self.rng.below(3 * NANOS_PER_MS);
        let is_write = matches!(step, Step::Write(_) | Step::FillAll);
        match self.rng.below(100) {
            0..6 => Some(Fault { order, delay, after_drop_of: None }),
            6..50 if is_write => {
                let snapshots = self.volumes.iter().flat_map(|volume| &volume.snapshots);
                let lvols = snapshots.map(|snapshot| snapshot.lvol.clone()).filter(|lvol| self.machine.has_bdev(lvol));
                Some(Fault { order, delay, after_drop_of: Some(lvols.collect()) })
            }
            6..18 => {
                self.machine.agent.crash_after.set(Some(self.rng.below(CRASH_POINTS_MAX)));
                None
            }
            _ => None,
        }
    }

    /// Performs a step under a random fault, recovers, and checks the result.
    async fn step(&mut self, step: Step, volume: usize) -> Result<(), String> {
        self.outage = self.outage.saturating_sub(1);
        let fault = self.draw_fault(step);
        let machine = self.machine.clone();
        let is_over = Cell::new(false);
        let work = async {
            let result = machine.agent.until_crash(self.perform(step, volume)).await;
            is_over.set(true);
            result
        };
        let strike = async {
            let fault = fault?;
            machine.strike(&fault, &is_over).await.then_some(fault)
        };
        let (result, struck) = join(work, strike).await;
        machine.agent.crash_after.take();
        if result.transpose()?.is_none() {
            self.outcome.faults += 1;
            self.owners.clear();
        }
        if let Some(fault) = struck {
            self.outcome.faults += 1;
            self.outcome.interrupted_drops += u64::from(fault.after_drop_of.is_some());
            if fault.order == Order::PowerOff {
                self.owners.clear();
                self.volumes.iter().for_each(|volume| volume.files.lose_power(0));
            }
            machine.load().await?;
        }
        self.recover().await?;
        self.check(Extent::Sample).await
    }

    async fn perform(&mut self, step: Step, volume: usize) -> Result<(), String> {
        let requested = match step {
            Step::Write(shape) => return self.write(volume..volume + 1, shape).await,
            Step::FillAll => return self.write(0..self.volumes.len(), Shape::Full).await,
            Step::Snapshot(rank) => self.snapshot(volume, rank).await,
            Step::Rank(rank) => self.rank(volume, rank).await,
            Step::Delete => self.delete(volume).await,
            Step::Revert => self.revert(volume).await,
            Step::Outage => {
                self.outage = self.rng.range(2, 8);
                self.owners.clear();
                Ok(())
            }
        };
        // The model allows for both results of a failed request.
        if let Err(error) = requested {
            self.outcome.refusals += u64::from(matches!(error, AgentError::NoSpace(_)));
            self.machine.site.log_event(|| format!("the request has failed: {error}"));
        }
        Ok(())
    }

    /// Reconciles all volumes, unless the agent stays down.
    async fn recover(&mut self) -> Result<(), String> {
        if self.outage > 0 {
            return Ok(());
        }
        if self.owners.is_empty() {
            self.machine.restart_agent()?;
            for volume in &self.volumes {
                self.owners.push(self.machine.start_owner(&volume.name, &volume.files).await);
            }
        }
        let deadline = self.machine.core.now() + RECOVERY_NS;
        for (volume, owner) in self.volumes.iter_mut().zip(&mut self.owners) {
            owner.catch_up().await;
            while let Err(error) = volume.reconcile(owner).await {
                if self.machine.core.now() > deadline {
                    return Err(format!("{} does not recover: {error}", volume.name));
                }
                self.machine.core.sleep(RETRY_NS).await;
            }
        }
        Ok(())
    }

    /// Returns the index of a random snapshot, which may have been dropped.
    fn any_snapshot(&mut self, volume: usize) -> Option<usize> {
        let count = self.volumes[volume].snapshots.len();
        (count > 0).then(|| self.rng.index(count))
    }

    async fn snapshot(&mut self, index: usize, drop_rank: Option<DropRank>) -> Result<(), AgentError> {
        let kept = self.volumes[index].snapshots.iter().filter(|snapshot| !snapshot.sighting.is_dropped).count();
        if kept >= SNAPSHOTS_MAX {
            return self.delete(index).await;
        }
        let id = Uuid::from_u128(self.next().into());
        let volume = &mut self.volumes[index];
        let owner = &mut self.owners[index];
        let request = SnapshotRequest { snapshot: id, drop_rank, epoch: volume.epoch, instance: INSTANCE.to_owned() };
        volume.unwanted.push(id);
        owner.take_snapshot(&request).await?;
        volume.unwanted.pop();
        volume.snapshots.push(Snapshot {
            id,
            lvol: snapshot_lvol_name(&volume.name, &id),
            data: volume.data.clone(),
            may_drop: drop_rank.is_some(),
            sighting: Sighting::default(),
        });
        owner.refresh_snapshots().await;
        Ok(())
    }

    async fn rank(&mut self, index: usize, rank: Option<DropRank>) -> Result<(), AgentError> {
        let Some(chosen) = self.any_snapshot(index) else { return Ok(()) };
        let snapshot = &mut self.volumes[index].snapshots[chosen];
        let owner = &mut self.owners[index];
        snapshot.may_drop |= rank.is_some();
        owner.rank_snapshot(&snapshot.id, rank).await?;
        snapshot.may_drop = rank.is_some();
        owner.refresh_snapshots().await;
        Ok(())
    }

    async fn delete(&mut self, index: usize) -> Result<(), AgentError> {
        let Some(chosen) = self.any_snapshot(index) else { return Ok(()) };
        let volume = &mut self.volumes[index];
        let snapshot = volume.snapshots.remove(chosen);
        volume.unwanted.push(snapshot.id);
        volume.reconcile(&mut self.owners[index]).await
    }

    /// Reverts a volume. No superblock confirms the new head, so the former one stays until it is dropped.
    async fn revert(&mut self, index: usize) -> Result<(), AgentError> {
        let Some(chosen) = self.any_snapshot(index) else { return Ok(()) };
        let head = Uuid::from_u128(self.next().into());
        let volume = &mut self.volumes[index];
        let owner = &mut self.owners[index];
        let snapshot = &mut volume.snapshots[chosen];
        let request = HeadRequest { head, snapshot: snapshot.id, epoch: volume.epoch, instance: INSTANCE.to_owned() };
        // If the revert fails, the next epoch makes the prepared head obsolete.
        volume.is_open = false;
        owner.prepare_head(&request).await?;
        // The revert guarantees the snapshot only if the disk can reserve it.
        let lvols = self.machine.disk().map_err(AgentError::Unavailable)?.lvols().await?;
        snapshot.may_drop = lvols.iter().any(|lvol| lvol.name == snapshot.lvol && lvol.drop_rank.is_some());
        volume.head = DesiredHead { head: head.to_string(), of: snapshot.id.to_string(), member: true };
        volume.lvol = head_lvol_name(&volume.name, &head);
        volume.data.clone_from(&snapshot.data);
        volume.reconcile(owner).await
    }
}
