//! One run: a volume with three replicas, hosts, and faults generated from the seed.
//!
//! *Machines.* Machine 0 hosts the membership store. Machines 1 to 3 have one replica each and may serve the volume.
//! Machines 4 and 5 are the hosts. Each replica shares its disk with a [`Neighbor`]. The seed decides which disks have a volatile
//! cache, and how many reactors the volume may use.
//!
//! *Checks.* The hosts' reads and writes are linearizable under all faults. After the last fault, all replicas are in
//! sync again within [`RECOVERY_TIMEOUT_NS`], the volume closes cleanly, and all replicas are byte-for-byte identical. No replica
//! is reported as rolled back, and hosts are rejected only when every in-sync replica has lost its cache.
//! Every fourth seed begins with the loss of the engine's node, and the open elsewhere must take at most `OPEN_NS`.
//! Every eighth begins with the loss of the membership store and a replica, which may pause hosts for `PAUSE_NS`.
//! Every fourth begins with a scenario of the engine owner, and every seed has faults of agents and their state files.

mod bad_sectors;
mod delays;
mod owner;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::rc::Rc;

use engine_bdev::IoOp;
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use engine_rpc::LegState;
use mirror_core::{Config, ConfigNumber, EngineIncarnation, Epoch, Lineage, ReplicaId};
use mirror_sim::Rng;
use serde_json::json;

use crate::disk::{BLOCK_BYTES, Failure, FaultCounts};
use crate::host::Hosts;
use crate::membership_store::{MEMBERSHIP_STORE, MembershipStore};
use crate::neighbor::{NEIGHBOR, Neighbor};
use crate::node::Task;
use crate::replica::{Replica, name};
use crate::site::{Fleet, Order, Site};
use crate::volume::{Engine, RECOVERY_TIMEOUT_NS, Serving, Volume};

pub(crate) const REPLICAS: RangeInclusive<usize> = 1..=3;
const HOSTS: [usize; 2] = [4, 5];
const MACHINES: usize = 6;
const CLIENTS: u64 = 6;
const MIB: u64 = 8;
/// Duration of the fault phase.
const FAULTS_NS: Nanos = 10 * NANOS_PER_S;
/// The default time after which the control plane considers a node down.
const NODE_LEASE_NS: Nanos = 12 * NANOS_PER_S;
/// Maximum time from the decision to fail over until hosts use another node.
const OPEN_NS: Nanos = 3 * NANOS_PER_S;
/// Maximum time for which hosts may pause when a replica's machine fails together with the membership store (rule 33).
const PAUSE_NS: Nanos = 3 * NANOS_PER_S;

/// Time for which a fault waits for a write that it can stall.
const WRITE_WAIT_NS: Nanos = 50 * NANOS_PER_MS;

/// The parameters of a run.
#[derive(Debug, Clone)]
pub struct Setup {
    pub seed: u64,
    /// Whether every event is printed.
    pub trace: bool,
    pub broken: Option<Broken>,
    /// Number of data reactors that a process may have.
    pub reactors: RangeInclusive<usize>,
}

impl Setup {
    /// Returns the default parameters for a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self { seed, trace: false, broken: None, reactors: 1..=4 }
    }
}

/// Statistics of a run.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Outcome {
    pub commands: u64,
    pub errors: u64,
    pub openings: u64,
    /// Mirrors that were reopened from the engine log.
    pub reopens: u64,
    /// Mirrors that a restarted agent has adopted.
    pub adoptions: u64,
    pub faults: u64,
    /// Snapshots that a full disk has dropped.
    pub drops: u64,
    /// Kills and power losses that followed the start of a drop.
    pub interrupted_drops: u64,
    /// Requests that a full disk has refused.
    pub refusals: u64,
    pub drives: FaultCounts,
    /// Messages that had to wait for a preempted reactor.
    pub delayed_messages: u64,
    /// Simulated duration of the run.
    pub took_ns: Nanos,
}

impl std::ops::AddAssign for Outcome {
    fn add_assign(&mut self, other: Self) {
        self.commands += other.commands;
        self.errors += other.errors;
        self.openings += other.openings;
        self.reopens += other.reopens;
        self.adoptions += other.adoptions;
        self.faults += other.faults;
        self.drops += other.drops;
        self.interrupted_drops += other.interrupted_drops;
        self.refusals += other.refusals;
        self.drives += other.drives;
        self.delayed_messages += other.delayed_messages;
        self.took_ns += other.took_ns;
    }
}

/// A part of a run that can also run alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Part {
    /// Drive faults and crashes under one busy lvstore.
    LoneDisk,
    /// Snapshots, copies, reverts, expansions and restores on two replica owners, without a mirror.
    Replicas,
    /// Writes, droppable snapshots and reverts of several replicas on one nearly full disk.
    FullDisk,
    /// The volume with unreadable sectors, but without the random faults before them.
    BadSectors,
    /// One scenario of the engine owner, without the random faults after it.
    Owner,
    /// The volume on several lanes, which stall one after another.
    StalledLanes,
    /// The volume on slow disks, one of which has a busy neighbor.
    BusyDisk,
    /// The volume with all of its faults.
    Volume,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// An engine is killed and restarted.
    Kill(usize),
    /// An engine is killed and restarted at once, while one of its writes stays in the drive for a while.
    KillDuringWrite(usize),
    /// A machine loses power for a while.
    PowerOff(usize),
    /// Two machines are partitioned.
    Cut(usize, usize),
    /// All connections between two machines are reset.
    Reset(usize, usize),
    /// A disk does not respond.
    Hang(usize),
    /// A data reactor is blocked.
    Stall(usize),
    /// The volume is requested on the given machine, whether or not its engine is still running.
    Move(usize),
    /// A disk fails one request.
    Fail(usize, Failure),
    /// A disk fails a flush of the replica's neighbor.
    FailNeighbor(usize),
}

impl Fault {
    /// Returns the only machine whose replica the fault can take out of the in-sync set, if that is known.
    fn victim(self) -> Option<usize> {
        match self {
            Self::Kill(one)
            | Self::KillDuringWrite(one)
            | Self::PowerOff(one)
            | Self::Hang(one)
            | Self::Move(one)
            | Self::Fail(one, _)
            | Self::FailNeighbor(one) => Some(one),
            Self::Cut(..) | Self::Reset(..) | Self::Stall(_) => None,
        }
    }
}

fn draw(rng: &mut Rng) -> Fault {
    let one = 1 + rng.index(3);
    let other = rng.index(5);
    match rng.range(0, 140) {
        0..10 => Fault::Kill(one),
        10..20 => Fault::KillDuringWrite(one),
        20..35 => Fault::PowerOff(one),
        35..55 => Fault::Cut(one, other),
        55..75 => Fault::Reset(one, other),
        75..85 => Fault::Hang(one),
        85..100 => Fault::Move(one),
        100..108 => Fault::Fail(one, Failure::Write),
        108..116 => Fault::Fail(one, Failure::Flush),
        116..122 => Fault::Fail(one, Failure::NoSpace),
        122..130 => Fault::FailNeighbor(one),
        _ => Fault::Stall(one),
    }
}

struct Run {
    core: Core,
    site: Rc<Site>,
    volume: Rc<Volume>,
    hosts: Rc<Hosts>,
    serving: RefCell<Option<Serving>>,
    /// The machine that should serve the volume.
    wanted: Cell<usize>,
    /// Whether the manager moves the volume when its data plane is down, instead of waiting for the restart.
    fails_over: Cell<bool>,
    manager: RefCell<Option<Task>>,
    outcome: Cell<Outcome>,
    end: RefCell<Option<Result<(), String>>>,
}

pub(crate) fn record(trouble: impl Fn(mirror_core::ConfigError) -> String) -> Result<Config, String> {
    let in_sync = REPLICAS.map(|machine| ReplicaId::new(&name(machine))).collect::<Result<_, _>>();
    Ok(Config {
        lineage: Lineage::new("l").map_err(&trouble)?,
        epoch: Epoch(0),
        engine_incarnation: EngineIncarnation::new("none").map_err(&trouble)?,
        config_number: ConfigNumber(1),
        in_sync: in_sync.map_err(&trouble)?,
        rebuilding: Default::default(),
        min_in_sync: 1,
        size_blocks: (MIB << 20) / BLOCK_BYTES as u64,
        clean: true,
        tree: Default::default(),
        checkpoints: Default::default(),
    })
}

/// A guarantee that the environment violates on purpose, to show that the checks detect it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Broken {
    /// Disks acknowledge flushes without performing them.
    Flush,
    /// Replicas do not report that their machine lost power (acknowledgement, rule 1).
    Power,
    /// Fenced replicas overstate their idle time (read lease, rule 16).
    Idle,
    /// Disks grant their lock while a write of a killed process is in flight (late writes, rule 40).
    Lock,
    /// Disks with a volatile cache report that they have none (flushes, rule 28).
    Cache,
}

/// Runs one seed, or only a part of it.
///
/// # Errors
/// Returns a description of the violation.
pub fn run(setup: &Setup, only: Option<Part>) -> Result<Outcome, String> {
    let mut outcome = Outcome::default();
    for part in only.map_or(vec![Part::LoneDisk, Part::Replicas, Part::FullDisk, Part::Volume], |part| vec![part]) {
        outcome += match part {
            Part::LoneDisk => crate::lone_disk::run(setup)?,
            Part::Replicas => crate::scripted_engine::run(setup)?,
            Part::FullDisk => crate::full_disk::run(setup)?,
            Part::BadSectors | Part::Owner | Part::StalledLanes | Part::BusyDisk | Part::Volume => {
                run_volume(setup, part)?
            }
        };
    }
    Ok(outcome)
}

fn run_volume(setup: &Setup, part: Part) -> Result<Outcome, String> {
    let Setup { seed, broken, .. } = *setup;
    let mut fleet = Fleet::new(MACHINES, setup);
    let core = fleet.agents().clone();
    let site = Rc::clone(fleet.site());
    // Checksums would hide some wrong data from the hosts.
    let has_checksums = !seed.is_multiple_of(3);
    let replica = |machine| (machine, Replica::new(machine, MIB, seed, broken).with_checksums(has_checksums));
    let replicas: BTreeMap<usize, Replica> = REPLICAS.map(replica).collect();
    if matches!(broken, Some(Broken::Flush | Broken::Cache)) {
        REPLICAS.for_each(|machine| site.disk_image(machine).ignore_flushes());
    }
    let mut rng = Rng::salted(seed.rotate_left(13));
    let uncached_percent = match broken {
        None => [0, 50, 50, 100][rng.index(4)],
        Some(broken) => 100 * u64::from(broken == Broken::Cache),
    };
    REPLICAS.filter(|_| rng.percent(uncached_percent)).for_each(|machine| site.disk_image(machine).remove_cache());
    let stalls_lanes = part == Part::StalledLanes || seed % 8 == 4;
    let reactors = if stalls_lanes { *setup.reactors.end() } else { [1, 2, 4, 4][rng.index(4)] };
    let membership_store = MembershipStore::new(record(|error| error.to_string())?, seed);
    let mut volume = Volume::new(core.clone(), Rc::clone(&site), membership_store, replicas);
    volume.options = json!({ "reactors": reactors });
    let run = Rc::new(Run {
        core: core.clone(),
        site: Rc::clone(&site),
        volume: Rc::new(volume),
        hosts: Rc::new(Hosts::new(HOSTS, (MIB << 20) / BLOCK_BYTES as u64)),
        serving: RefCell::default(),
        wanted: Cell::new(1),
        fails_over: Cell::new(!seed.is_multiple_of(5)),
        manager: RefCell::default(),
        outcome: Cell::default(),
        end: RefCell::default(),
    });
    for machine in 1..MACHINES {
        site.order(machine, Order::Start);
    }
    for machine in REPLICAS {
        core.spawn(Rc::clone(&run.volume).supervise_replica(machine));
        // The hosts have to detect a broken environment without the neighbors.
        if broken.is_none() && part != Part::StalledLanes {
            core.spawn(Rc::clone(&run).run_neighbor(machine, seed));
        }
    }
    core.spawn(crate::agent::supervise(Rc::clone(&run.volume)));
    run.manager.replace(Some(Task::spawn(&core, Rc::clone(&run).manage())));
    core.spawn(Rc::clone(&run).play(seed, part));
    let checks = &run.volume.checks;
    let has_ended = || run.end.borrow().is_some() || checks.violation.borrow().is_some();
    fleet.run(delays::DURATION_NS + NODE_LEASE_NS + OPEN_NS + FAULTS_NS + 2 * RECOVERY_TIMEOUT_NS, has_ended)?;
    let end = checks.violation.take().map(Err).or(run.end.take()).unwrap_or(Ok(()));
    let took_ns = site.network.now();
    run.count(|outcome| *outcome += fleet.close());
    end.map(|()| Outcome {
        took_ns,
        commands: run.hosts.commands.get(),
        errors: run.hosts.errors.get(),
        reopens: checks.reopens.get(),
        adoptions: checks.adoptions.get(),
        ..run.outcome.get()
    })
}

impl Run {
    fn count(&self, what: impl FnOnce(&mut Outcome)) {
        let mut outcome = self.outcome.get();
        what(&mut outcome);
        self.outcome.set(outcome);
    }

    async fn run_neighbor(self: Rc<Self>, machine: usize, seed: u64) {
        let mut rng = Rng::salted(seed.rotate_left(29) ^ machine as u64);
        let mut neighbor =
            Neighbor::new(&self.core, &self.site, &self.volume.replicas[&machine], Rng::salted(rng.draw()));
        loop {
            self.core.sleep(rng.below(200 * NANOS_PER_MS)).await;
            let result = if rng.percent(5) { neighbor.verify().await } else { neighbor.step().await };
            if let Err(violation) = result {
                self.end.borrow_mut().get_or_insert(Err(violation));
            }
        }
    }

    /// Requests the volume on the wanted machine, and connects the hosts to its exports. Other agents are not notified.
    async fn manage(self: Rc<Self>) {
        let volume = &self.volume;
        while !volume.replicas.values().all(Replica::is_created) {
            self.core.sleep(10 * NANOS_PER_MS).await;
        }
        let mut restarted: BTreeSet<String> = BTreeSet::new();
        loop {
            volume.tick(20 * NANOS_PER_MS).await;
            if self.fails_over.get() && self.site.process(self.wanted.get()).is_none() {
                self.wanted.set(self.wanted.get() % 3 + 1);
            }
            let node = &volume.nodes[&self.wanted.get()];
            let Some(serving) = self.current_export() else {
                let needs_request = node.is_idle.get() || node.exported.borrow().is_some();
                if needs_request && volume.reaches_agent(MEMBERSHIP_STORE, self.wanted.get()) {
                    node.must_open.set(true);
                }
                continue;
            };
            if serving.denied.iter().any(|host| !restarted.contains(host)) {
                self.serving.take();
                self.hosts.restart(&self.core, &self.site).await;
                restarted.extend(serving.denied);
                volume.host.set(volume.host.get() + 1);
            } else if serving.host == volume.host.get() && self.serving.borrow().as_ref() != Some(&serving) {
                self.serving.take();
                self.count(|outcome| outcome.openings += 1);
                match self.hosts.attach(&self.core, &self.site, &serving).await {
                    Ok(()) => *self.serving.borrow_mut() = Some(serving),
                    Err(error) => {
                        self.site.log_event(|| format!("hosts cannot attach {:?}: {error:?}", serving.engine));
                        self.core.sleep(100 * NANOS_PER_MS).await;
                    }
                }
            }
        }
    }

    /// Returns the export on the wanted machine, unless the membership record has superseded it.
    fn current_export(&self) -> Option<Serving> {
        let exported = self.volume.nodes[&self.wanted.get()].exported.borrow().clone();
        exported.filter(|serving| serving.engine.epoch == self.volume.membership_store.record().epoch.0)
    }

    /// Returns the engine that the hosts use.
    fn serving_engine(&self) -> Result<Engine, String> {
        Ok(self.serving.borrow().clone().ok_or("no engine serves the volume")?.engine)
    }

    async fn play(self: Rc<Self>, seed: u64, part: Part) {
        let end = self.run_scenario(seed, part).await;
        self.end.borrow_mut().get_or_insert(end);
    }

    async fn run_scenario(self: &Rc<Self>, seed: u64, part: Part) -> Result<(), String> {
        let mut rng = Rng::salted(seed);
        while self.serving.borrow().is_none() {
            self.core.sleep(10 * NANOS_PER_MS).await;
        }
        let clients = if matches!(part, Part::Owner | Part::StalledLanes) { 1 } else { CLIENTS };
        for machine in HOSTS {
            let process = self.site.process(machine).ok_or("a host's engine does not run")?;
            for client in 0..clients {
                let there = self.site.any_data_core(&process);
                let rng = Rng::salted(seed.rotate_left(17) ^ client ^ ((machine as u64) << 8));
                there.spawn(Rc::clone(&self.hosts).client(machine, there.clone(), rng));
            }
        }
        if !matches!(part, Part::BadSectors | Part::Volume) {
            match part {
                Part::StalledLanes => self.stall_lanes().await?,
                Part::BusyDisk => self.load_one_disk(&mut rng).await?,
                _ => self.run_owner_scenario(seed).await?,
            }
            self.wait_until_in_sync().await?;
            self.stop_hosts().await;
            return self.verify_hosts().await;
        }
        if part == Part::Volume {
            self.inject_random_faults(seed, &mut rng).await?;
        }
        self.core.sleep(NANOS_PER_S / 2).await;
        self.wait_until_in_sync().await?;
        self.survive_flipped_bits(&mut rng).await?;
        self.survive_bad_sectors(&mut rng).await?;
        self.verify_hosts().await?;
        self.repair_on_read(&mut rng).await?;
        self.lose_block(&mut rng).await?;
        self.equal().await
    }

    async fn inject_random_faults(self: &Rc<Self>, seed: u64, rng: &mut Rng) -> Result<(), String> {
        match seed % 8 {
            0 => self.lose_membership_store().await?,
            1 | 5 => self.power_cycle_engine().await,
            2 => self.fail_over(NODE_LEASE_NS).await?,
            3 | 7 => self.run_owner_scenario(seed / 12).await?,
            4 => self.stall_lanes().await?,
            _ => self.fail_over(NANOS_PER_S / 2).await?,
        }
        let until = self.core.now() + FAULTS_NS;
        self.core.spawn(Rc::clone(self).inject_agent_faults(rng.fork(), until));
        let mut last_end = until;
        while self.core.now() < until {
            self.volume.replicas.values().try_for_each(Replica::check_store)?;
            self.core.sleep(rng.range(50 * NANOS_PER_MS, 3 * NANOS_PER_S / 2)).await;
            // About half of the faults end before any timeout expires.
            let most = if rng.permille(500) { 3 * NANOS_PER_S } else { NANOS_PER_S / 2 };
            let fault = draw(rng);
            let lasts = rng.range(10 * NANOS_PER_MS, most);
            self.core.spawn(Rc::clone(self).inject(fault, lasts));
            last_end = last_end.max(self.core.now() + lasts);
        }
        self.core.sleep(last_end - self.core.now()).await;
        Ok(())
    }

    async fn stop_hosts(&self) {
        self.hosts.stop();
        while !self.hosts.are_done() {
            self.core.sleep(NANOS_PER_MS).await;
        }
    }

    /// Cuts the power of the engine's machine so briefly that the volume reopens there, next to the replica that has
    /// lost writes and would otherwise be the preferred source (rule 1). Random faults rarely do that.
    async fn power_cycle_engine(self: &Rc<Self>) {
        for _ in 0..3 {
            self.core.sleep(NANOS_PER_S).await;
            Rc::clone(self).inject(Fault::PowerOff(self.wanted.get()), NANOS_PER_MS).await;
        }
    }

    /// Disconnects the membership store and a remote replica together, as if one machine with both had failed. Hosts
    /// must continue on the other two replicas. The random faults begin while the record is still behind.
    async fn lose_membership_store(&self) -> Result<(), String> {
        self.core.sleep(NANOS_PER_S).await;
        let engine = self.wanted.get();
        let partition = |apart| {
            self.site.network.cut(engine, MEMBERSHIP_STORE, apart);
            self.site.network.cut(engine, engine % 3 + 1, apart);
        };
        self.site.log_event(|| format!("machine {engine} loses the membership store and a replica"));
        partition(true);
        self.core.sleep(PAUSE_NS).await;
        let commands = self.hosts.commands.get();
        self.core.sleep(NANOS_PER_S / 2).await;
        // Each client would have been blocked by a write after a few commands.
        if self.hosts.commands.get() < commands + 10 * CLIENTS {
            return Err(format!("hosts wait for the membership store for more than {} s", PAUSE_NS / NANOS_PER_S));
        }
        partition(false);
        Ok(())
    }

    /// Partitions the engine's machine from everything except the hosts, and moves the volume after `delay`. The old
    /// engine can read from its local replica until its read lease expires. The random faults are too short for that.
    async fn fail_over(&self, delay: Nanos) -> Result<(), String> {
        self.core.sleep(NANOS_PER_S).await;
        let old = self.wanted.get();
        let partition = |apart| {
            for other in REPLICAS.chain([MEMBERSHIP_STORE]).filter(|other| *other != old) {
                self.site.network.cut(old, other, apart);
            }
        };
        self.site.log_event(|| format!("machine {old} is partitioned"));
        partition(true);
        // The engine cannot make up for a membership store that holds up its updates.
        let clock = || self.core.now() - self.volume.membership_store.held_ns.get();
        let deadline = clock() + delay + OPEN_NS;
        self.core.sleep(delay).await;
        self.wanted.set(old % 3 + 1);
        while self.serving.borrow().as_ref().is_none_or(|serving| serving.engine.machine == old) {
            if clock() > deadline {
                return Err(format!("the failover from machine {old} took more than {} s", OPEN_NS / NANOS_PER_S));
            }
            self.core.sleep(10 * NANOS_PER_MS).await;
        }
        self.core.sleep(NANOS_PER_S).await;
        partition(false);
        Ok(())
    }

    async fn inject(self: Rc<Self>, fault: Fault, lasts: Nanos) {
        self.count(|outcome| outcome.faults += 1);
        self.site.log_event(|| format!("fault {fault:?} for {} ms", lasts / NANOS_PER_MS));
        match fault {
            Fault::Kill(machine) | Fault::PowerOff(machine) => {
                let order = if matches!(fault, Fault::Kill(_)) { Order::Kill } else { Order::PowerOff };
                if order == Order::PowerOff {
                    self.volume.nodes[&machine].lose_power(self.core.now() + NANOS_PER_MS);
                }
                self.site.order(machine, order);
                self.core.sleep(lasts).await;
                self.site.order(machine, Order::Start);
            }
            Fault::KillDuringWrite(machine) => {
                self.site.disk_image(machine).stall_next_write(&self.core, lasts, WRITE_WAIT_NS).await;
                self.site.order(machine, Order::Kill);
                self.core.sleep(NANOS_PER_MS).await;
                self.site.order(machine, Order::Start);
                self.core.sleep(lasts).await;
            }
            // A machine cannot be partitioned from itself.
            Fault::Cut(one, other) if one != other => {
                self.site.network.cut(one, other, true);
                self.core.sleep(lasts).await;
                self.site.network.cut(one, other, false);
            }
            Fault::Reset(one, other) if other != MEMBERSHIP_STORE => self.site.network.reset(one, other),
            Fault::Hang(machine) => self.site.disk_image(machine).hang_until(self.core.now() + lasts),
            Fault::Stall(machine) => {
                if let Some(process) = self.site.process(machine) {
                    self.site.order(machine, Order::Stall(self.site.any_data_core(&process).id(), lasts));
                }
            }
            Fault::Move(machine) => self.wanted.set(machine),
            Fault::Fail(machine, failure) => self.site.disk_image(machine).fail_next(failure),
            Fault::FailNeighbor(machine) => {
                self.site.disk_image(machine).fail_next(Failure::Flush);
                // Another flush may be in flight and fail instead.
                let _ = self.site.io((machine, NEIGHBOR), IoOp::Flush, 0..0, &[]).await;
            }
            Fault::Cut(..) | Fault::Reset(..) => {}
        }
    }

    /// Waits until all replicas are in sync.
    async fn wait_until_in_sync(&self) -> Result<(), String> {
        let limit = self.core.now() + RECOVERY_TIMEOUT_NS;
        loop {
            self.volume.replicas.values().try_for_each(Replica::check_store)?;
            let record = self.volume.membership_store.record();
            let serving = self.current_export().filter(|export| self.serving.borrow().as_ref() == Some(export));
            let mirror = match &serving {
                Some(serving) => self.volume.state(&serving.engine).await,
                None => None,
            };
            let equal = mirror.as_ref().is_some_and(|mirror| mirror.inherited_regions == 0 && mirror.caught_up);
            let mut is_stable = mirror.as_ref().is_some_and(|mirror| {
                mirror.pending_update.is_none() && mirror.legs.iter().all(|leg| leg.state != LegState::Lost)
            });
            for (machine, replica) in &self.volume.replicas {
                let node = &self.volume.nodes[machine];
                is_stable &= (node.is_idle.get() || *machine == self.wanted.get())
                    && !node.must_open.get()
                    && replica.incarnation().is_some()
                    && !replica.has_lost_cache(&self.core, &self.site).await;
            }
            if equal && is_stable && record.in_sync.len() == 3 && record.rebuilding.is_empty() {
                return Ok(());
            }
            if self.core.now() > limit {
                return Err(format!("not healed: {record:?}, {mirror:?}"));
            }
            self.core.sleep(100 * NANOS_PER_MS).await;
        }
    }

    async fn verify_hosts(&self) -> Result<(), String> {
        let process = self.site.process(self.hosts.machine_in_use()).ok_or("a host's engine does not run")?;
        let there = self.site.any_data_core(&process);
        let hosts = Rc::clone(&self.hosts);
        let on = there.clone();
        process.perform(&there, async move { hosts.verify(&on).await }).await.ok_or("the hosts' engine has ended")?
    }

    /// Closes the volume and compares the replicas.
    async fn equal(&self) -> Result<(), String> {
        self.manager.take();
        self.volume.close(self.serving_engine()?.machine).await;
        let mut first: Option<Vec<u8>> = None;
        for (machine, replica) in &self.volume.replicas {
            let bytes = replica.contents(&self.site).await.map_err(|error| format!("{error:?}"))?;
            let first = first.get_or_insert_with(|| bytes.clone());
            if let Some(at) = first.chunks(BLOCK_BYTES).zip(bytes.chunks(BLOCK_BYTES)).position(|(a, b)| a != b) {
                return Err(format!("r{machine} differs from r1 in block {at}"));
            }
        }
        Ok(())
    }
}
