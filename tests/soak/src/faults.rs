//! The storm of a round, which injects faults at random times, at the start of operations, and at steps of the agents.
//!
//! *Invariants.* A fault that lasts leaves an [`Effect`] with an end time. Faults overlap freely, so they also hit recoveries,
//! and an effect that is caused again ends at the later time. A storm ends with no effect left and all processes running.
//!
//! *Limits.* After a cache loss, Addax accepts a block of a dirty region that no replica can verify. A round therefore has
//! either flipped bits or cache losses. A failed flush overlaps with no new fault, because only a data plane that survives
//! it can report it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use e2e::cluster::{DISK_BYTES, Random, arguments};
use e2e::netns::command_in;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::connection::SILENCE;
use crate::model::{BLOCK, Content, SECTOR};
use crate::random::Draw;
use crate::run::{Attempt, NODES, Phase, Result, Run, Trigger, items, locked, text};
use crate::volume::Profile;
use crate::weights::{Choice, Fault};

/// Duty cycle of a slow data plane: time stopped, and time running.
const SLOW: (Duration, Duration) = (Duration::from_millis(40), Duration::from_millis(10));
/// Bandwidth of a slow network, in Mbit/s.
const NARROW_MBIT: u32 = 40;
/// The longest time for which a fault waits until all hosts are served again.
const RECOVERY_WAIT_MAX: Duration = Duration::from_secs(20);
/// Name of the lvol that fills a disk.
const FILLER: &str = "filler";
/// The faults after which a data plane cannot know whether its unflushed data is intact.
const CACHE_LOSSES: [Fault; 4] = [Fault::Reboot, Fault::Blackout, Fault::FailedFlush, Fault::LostMemory];

type Node = &'static str;

/// A process of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    Agent,
    Manager,
    DataPlane,
}

const ROLES: [Role; 3] = [Role::Agent, Role::Manager, Role::DataPlane];

impl Role {
    /// Returns the subcommand of `addax`. The agent starts the data plane.
    const fn subcommand(self) -> Option<&'static str> {
        match self {
            Self::Agent => Some("agent"),
            Self::Manager => Some("manager"),
            Self::DataPlane => None,
        }
    }

    pub fn processes(self, run: &Run, node: &str) -> Vec<Pid> {
        match self.subcommand() {
            Some(subcommand) => run.cluster.processes_of_role(node, subcommand),
            None => run.cluster.engine(node).into_iter().collect(),
        }
    }

    /// Kills the process, and waits until it is gone.
    pub fn kill(self, run: &Run, node: &str) -> Result<()> {
        let pids = self.processes(run, node);
        send(&pids, Signal::SIGKILL);
        while pids.iter().any(|pid| !arguments(*pid).is_empty()) {
            run.result()?;
            sleep(Duration::from_millis(5));
        }
        Ok(())
    }
}

pub fn send(pids: &[Pid], signal: Signal) {
    for pid in pids {
        // The process may have exited.
        let _ = kill(*pid, signal);
    }
}

/// The lasting part of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    Down(Node, Role),
    ApiDown,
    Stopped(Node, Role),
    Slow(Node),
    ApiHeld(Node),
    /// The packets from the first node to the second are dropped.
    Cut(Node, Node),
    Narrow(Node),
    Full(Node),
    Stalled(Node),
}

/// See the module.
pub struct Storm<'a> {
    run: &'a Run<'a>,
    random: &'a mut Random,
    /// The node in whose drive this round flips bits.
    corrupting: Option<Node>,
    effects: BTreeMap<Effect, Instant>,
    /// The thread that slows a data plane ends when its sender is dropped.
    slowed: BTreeMap<Node, Sender<()>>,
    agent_logs: Vec<(Node, File)>,
}

/// Returns the nodes that have an emulated drive.
fn nodes_with_drives(run: &Run) -> Vec<Node> {
    NODES.into_iter().filter(|node| run.drive(node).is_some()).collect()
}

/// Decides whether a round flips bits, and returns the one node in whose drive it does.
pub fn draw_corrupting_node(run: &Run, random: &mut Random) -> Option<Node> {
    let nodes = nodes_with_drives(run);
    let kind = run.weights.draw(random, |fault| fault == Fault::BitFlip || CACHE_LOSSES.contains(&fault));
    (kind == Some(Fault::BitFlip) && !nodes.is_empty()).then(|| random.pick(&nodes))
}

/// Flips a bit in the blocks of a drive whose first sector has a selected write and position. Returns their number.
pub fn flip_bits(
    run: &Run,
    node: &str,
    random: &mut Random,
    mut is_selected: impl FnMut(&mut Random, (Content, usize)) -> bool,
) -> usize {
    let Some(drive) = run.drive(node) else { return 0 };
    let mut count = 0;
    drive.corrupt(|bytes| {
        if let Some(stamp @ (content @ Content::Write { family, .. }, sector)) = Content::of_stamp(bytes)
            && Profile::of(family).has_checksums
            && is_selected(random, stamp)
        {
            locked(&run.flipped).insert((family, sector / BLOCK));
            bytes[random.index(SECTOR)] ^= 1 << random.index(8);
            run.log(format_args!("flipped a bit of {content} for sector {sector} on {node}"));
            count += 1;
        }
    });
    run.count("flipped bits", count);
    count
}

impl<'a> Storm<'a> {
    pub fn new(run: &'a Run<'a>, random: &'a mut Random, corrupting: Option<Node>) -> Result<Self> {
        let mut agent_logs = Vec::new();
        for node in NODES {
            let mut log = File::open(run.cluster.dir().join(format!("log/{node}-agent.log")))?;
            log.seek(SeekFrom::End(0))?;
            agent_logs.push((node, log));
        }
        Ok(Self { run, random, corrupting, effects: BTreeMap::new(), slowed: BTreeMap::new(), agent_logs })
    }

    /// Injects faults for the time of a storm, and then ends their effects. A failure leaves the cluster as it is.
    pub fn rage(&mut self) -> Result<()> {
        let run = self.run;
        let end = Instant::now() + Duration::from_secs(run.args.storm);
        let mut earliest = Instant::now();
        let mut awaits_recovery = false;
        while Instant::now() < end {
            run.result()?;
            self.end_effects(Some(Instant::now()))?;
            let trigger = self.trigger().filter(|_| self.random.percent(50));
            let latest = earliest + Duration::from_secs(run.args.interval);
            let is_recovering = locked(&run.outage).elapsed() < 2 * SILENCE && earliest.elapsed() < RECOVERY_WAIT_MAX;
            let due = if trigger.is_some() { earliest } else { latest };
            if Instant::now() < due || (awaits_recovery && is_recovering) {
                sleep(Duration::from_millis(20));
                continue;
            }
            self.strike(trigger)?;
            // Otherwise the volumes of a slow machine would be unavailable throughout the storm.
            awaits_recovery = self.random.percent(50);
            earliest = Instant::now() + self.random.millis(0, 3000 * run.args.interval as usize);
        }
        self.end_effects(None)?;
        run.enter(Phase::Calm);
        run.wait_for("the end of all faults", || self.end_effects(None).map(|()| self.effects.is_empty()))?;
        // A process exits if it starts before its predecessor has released its port.
        sleep(Duration::from_secs(1));
        self.start_processes()
    }

    /// Returns an operation, or a step on a replica or a volume that an agent has just logged.
    fn trigger(&mut self) -> Option<Trigger> {
        let mut trigger = locked(&self.run.trigger).take();
        for (node, log) in &mut self.agent_logs {
            let mut bytes = Vec::new();
            // A step that is missed only changes the time of a fault.
            let _ = log.read_to_end(&mut bytes);
            let lines = String::from_utf8_lossy(&bytes);
            let is_step =
                |line: &&str| line.contains("INFO") && (line.contains("replica=") || line.contains("volume="));
            if let Some(line) = lines.lines().rfind(is_step) {
                trigger = trigger.or_else(|| Some(Trigger { text: format!("`{line}`"), node: Some(node) }));
            }
        }
        trigger
    }

    fn is_possible(run: &Run, corrupting: Option<Node>, fault: Fault) -> bool {
        match fault {
            Fault::BitFlip => corrupting.is_some(),
            _ if corrupting.is_some() && CACHE_LOSSES.contains(&fault) => false,
            Fault::FailedFlush | Fault::StalledWrite => run.args.drives > 0,
            // The host of the large volume has no model of unflushed writes, and does not recover from a denial.
            Fault::Reboot | Fault::Blackout => run.args.large_gib == 0,
            _ => true,
        }
    }

    fn strike(&mut self, trigger: Option<Trigger>) -> Result<()> {
        let run = self.run;
        let corrupting = self.corrupting;
        let Some(fault) = run.weights.draw(self.random, |fault| Self::is_possible(run, corrupting, fault)) else {
            return Ok(());
        };
        let nodes = match fault {
            Fault::BitFlip => Vec::from_iter(corrupting),
            Fault::FailedFlush | Fault::StalledWrite => nodes_with_drives(run),
            _ => NODES.to_vec(),
        };
        let aimed = trigger.as_ref().and_then(|trigger| trigger.node).filter(|node| nodes.contains(node));
        let node = aimed.filter(|_| self.random.percent(60)).unwrap_or_else(|| self.random.pick(&nodes));
        let delay = self.random.millis(0, 600);
        if self.random.percent(70) {
            self.burst(delay + Duration::from_millis(150));
        }
        sleep(delay);
        let cause = trigger.map_or_else(|| "a random time".to_owned(), |trigger| trigger.text);
        run.log(format_args!("FAULT {} on {node}, {} ms after {cause}", fault.name(), delay.as_millis()));
        run.count(&format!("fault {}", fault.name()), 1);
        self.inject(fault, node)
    }

    fn burst(&self, time: Duration) {
        *locked(&self.run.burst_until) = Instant::now() + time;
    }

    fn inject(&mut self, fault: Fault, node: Node) -> Result<()> {
        let run = self.run;
        let others = Vec::from_iter(NODES.into_iter().filter(|other| *other != node));
        let other = self.random.pick(&others);
        // Most faults end within seconds, and some outlast every timeout.
        let long = self.random.millis(100, 20_000);
        let short = self.random.millis(0, 6000);
        match fault {
            Fault::KillDataPlane => self.kill(&[node], &[Role::DataPlane], short),
            Fault::KillDataPlanes => {
                let nodes = self.random.pick(&[&[node, other][..], &NODES]).to_vec();
                self.kill(&nodes, &[Role::DataPlane], short)
            }
            Fault::KillAgent => self.kill(&[node], &[Role::Agent], long),
            Fault::KillManager => {
                let nodes = self.random.pick(&[&[node][..], &NODES]).to_vec();
                self.kill(&nodes, &[Role::Manager], short)
            }
            Fault::KillApi => self.begin(&[Effect::ApiDown], long),
            Fault::KillNode => self.kill(&[node], &ROLES, long),
            Fault::KillAll => self.kill(&NODES, &ROLES, short).and_then(|()| self.begin(&[Effect::ApiDown], short)),
            Fault::Reboot => self.cut_power(&[node], long),
            Fault::Blackout => self.cut_power(&NODES, short),
            Fault::Stop => {
                let roles = self.random.pick(&[
                    &[Role::DataPlane][..],
                    &[Role::DataPlane],
                    &[Role::Agent],
                    &[Role::Manager],
                    &ROLES,
                ]);
                self.begin(&Vec::from_iter(roles.iter().map(|role| Effect::Stopped(node, *role))), long)
            }
            Fault::SlowDataPlane => self.begin(&[Effect::Slow(node)], long),
            Fault::HoldApi => self.begin(&[Effect::ApiHeld(node)], long),
            Fault::Partition => {
                let cuts = [Effect::Cut(node, other), Effect::Cut(other, node)];
                let directions = self.random.pick(&[0..2, 0..2, 0..1, 1..2]);
                self.begin(&cuts[directions], long)
            }
            Fault::Isolate => {
                let cuts = others.iter().flat_map(|other| [Effect::Cut(node, other), Effect::Cut(other, node)]);
                self.begin(&Vec::from_iter(cuts.chain([Effect::ApiHeld(node)])), long + short)
            }
            Fault::SlowNetwork => self.begin(&[Effect::Narrow(node)], long),
            Fault::Disconnect => {
                let mut command = command_in(Some(&run.cluster.net()?.file(node)), Path::new("ss"));
                Ok(command.args(["--kill", "--tcp", "state", "established"]).output().map(drop)?)
            }
            Fault::FullDisk => self.begin(&[Effect::Full(node)], long + short),
            Fault::LostMemory => {
                delete_retained_memory(&run.cluster.dir().join("nodes").join(node));
                self.kill(&[node], &[Role::DataPlane], short)
            }
            Fault::LostRecords => {
                let roles = self.random.pick(&[&[Role::Agent][..], &[Role::Agent, Role::DataPlane]]);
                self.kill(&[node], roles, short)?;
                // The directory is missing if the agent has not run since the last such fault.
                let _ = fs::remove_dir_all(run.cluster.dir().join(format!("nodes/{node}/agent/replicas")));
                Ok(())
            }
            Fault::BitFlip => {
                let mut blocks = 0;
                flip_bits(run, node, self.random, |_, _| {
                    blocks += 1;
                    false
                });
                flip_bits(run, node, self.random, |random, _| random.index(blocks) < 3);
                Ok(())
            }
            Fault::FailedFlush => {
                self.fail_flush(node);
                Ok(())
            }
            Fault::StalledWrite => self.stall_writes(node),
        }
    }

    /// Kills processes. An agent or a manager stays down for `time`, and a data plane until its agent restarts it.
    fn kill(&mut self, nodes: &[Node], roles: &[Role], time: Duration) -> Result<()> {
        for node in nodes {
            // The agent comes first, so that it starts no other data plane.
            for role in roles {
                role.kill(self.run, node)?;
                if role.subcommand().is_some() {
                    self.begin(&[Effect::Down(node, *role)], time)?;
                }
            }
        }
        Ok(())
    }

    fn cut_power(&mut self, nodes: &[Node], time: Duration) -> Result<()> {
        let run = self.run;
        let earlier = locked(&run.cache_loss).replace(Instant::now() + Duration::from_secs(3600));
        // All nodes stop at the same moment, so that none reacts to the loss of another.
        send(&Vec::from_iter(nodes.iter().flat_map(|node| run.cluster.node_processes(node))), Signal::SIGKILL);
        self.kill(nodes, &ROLES, time)?;
        nodes.iter().try_for_each(|node| run.cluster.kill_node(node))?;
        // The kernel still passes the requests of a killed process to the drive.
        nodes.iter().filter_map(|node| run.drive(node)).for_each(|drive| drive.complete_stalled_writes());
        sleep(Duration::from_millis(500));
        for node in nodes {
            run.cluster.change_boot_id(node)?;
            run.count("sectors lost in a power cut", run.drive(node).map_or(0, |drive| drive.cut_power(self.random)));
        }
        *locked(&run.cache_loss) = earlier.max(Some(Instant::now()));
        Ok(())
    }

    fn fail_flush(&mut self, node: Node) {
        let run = self.run;
        let Some(drive) = run.drive(node) else { return };
        let is_hindered =
            [Effect::Stopped(node, Role::DataPlane), Effect::Stalled(node), Effect::Down(node, Role::Agent)];
        let responds = || run.rpc(node, "bdev_lvol_get_lvstores", Value::Null).is_ok_and(|all| !items(&all).is_empty());
        if is_hindered.iter().any(|effect| self.effects.contains_key(effect)) || !responds() {
            return;
        }
        let earlier = locked(&run.cache_loss).replace(Instant::now() + Duration::from_secs(3600));
        drive.fail_next_flush();
        self.burst(Duration::from_millis(500));
        sleep(Duration::from_secs(1));
        if drive.cancel_flush_failure() {
            *locked(&run.cache_loss) = earlier;
            return;
        }
        run.log(format_args!("the drive of {node} has failed a flush"));
        run.count("failed flushes", 1);
        sleep(Duration::from_secs(3));
        // Engines learn of the loss a little later.
        *locked(&run.cache_loss) = Some(Instant::now() + Duration::from_secs(10));
    }

    fn stall_writes(&mut self, node: Node) -> Result<()> {
        let Some(drive) = self.run.drive(node) else { return Ok(()) };
        let time = self.random.millis(8000, 40_000);
        self.begin(&[Effect::Stalled(node)], time)?;
        self.burst(Duration::from_millis(1200));
        // The first writes of a burst only update the write-intent bitmap.
        sleep(self.random.millis(0, 600));
        drive.stall_writes(true);
        let began = Instant::now();
        while drive.stalled_writes() == 0 && began.elapsed() < Duration::from_secs(1) {
            sleep(Duration::from_millis(10));
        }
        Role::DataPlane.kill(self.run, node)?;
        drive.stall_writes(false);
        self.run.log(format_args!("{} writes are stalled on {node}", drive.stalled_writes()));
        self.run.count("writes that outlived their data plane", drive.stalled_writes());
        Ok(())
    }

    fn begin(&mut self, effects: &[Effect], time: Duration) -> Result<()> {
        let run = self.run;
        let cluster = run.cluster;
        for effect in effects {
            run.log(format_args!("begin {effect:?} for {} ms", time.as_millis()));
            let earlier = self.effects.get(effect).copied();
            let end = Instant::now() + time;
            self.effects.insert(*effect, earlier.map_or(end, |earlier| earlier.max(end)));
            match *effect {
                _ if earlier.is_some() => {}
                Effect::Down(..) | Effect::Stalled(_) => {}
                Effect::ApiDown => send(&api_server(run), Signal::SIGKILL),
                Effect::Stopped(node, role) => send(&role.processes(run, node), Signal::SIGSTOP),
                Effect::Slow(node) => drop(self.slowed.insert(node, slow_down(Role::DataPlane.processes(run, node)))),
                Effect::ApiHeld(node) => cluster.door(node)?.shut(),
                Effect::Cut(from, to) => cluster.net()?.cut(from, to)?,
                Effect::Narrow(node) => cluster.net()?.narrow(node, NARROW_MBIT)?,
                Effect::Full(node) if self.is_frozen(node) => {}
                Effect::Full(node) => {
                    locked(&run.full_until).insert(node, Instant::now() + Duration::from_secs(3600));
                    // A data plane that is starting has no lvstore to fill.
                    run.log(format_args!("filled the disk of {node}: {:?} MiB", fill(run, node)));
                }
            }
        }
        Ok(())
    }

    /// Whether a call to the node's data plane would block the storm.
    fn is_frozen(&self, node: Node) -> bool {
        [Effect::Stopped(node, Role::DataPlane), Effect::Stalled(node)]
            .iter()
            .any(|effect| self.effects.contains_key(effect))
    }

    /// Ends the effects that are due at `now`, or else all of them. A disk stays full while its data plane is down.
    fn end_effects(&mut self, now: Option<Instant>) -> Result<()> {
        let run = self.run;
        let cluster = run.cluster;
        let due = self.effects.extract_if(.., |_, end| now.is_none_or(|now| *end <= now));
        let mut is_process_missing = now.is_none();
        for effect in Vec::from_iter(due.map(|(effect, _)| effect)) {
            match effect {
                Effect::Down(..) | Effect::ApiDown => is_process_missing = true,
                Effect::Stopped(node, role) => send(&role.processes(run, node), Signal::SIGCONT),
                Effect::Slow(node) => drop(self.slowed.remove(node)),
                Effect::ApiHeld(node) => cluster.door(node)?.unlock(),
                Effect::Cut(from, to) => cluster.net()?.lift(from, to)?,
                Effect::Narrow(node) => cluster.net()?.widen(node)?,
                Effect::Full(node) if self.is_frozen(node) || empty(run, node).is_err() => {
                    self.effects.insert(effect, Instant::now() + Duration::from_secs(1));
                    continue;
                }
                Effect::Full(node) => drop(locked(&run.full_until).insert(node, Instant::now())),
                Effect::Stalled(node) => run.drive(node).into_iter().for_each(|drive| drive.complete_stalled_writes()),
            }
            run.log(format_args!("end {effect:?}"));
        }
        if is_process_missing { self.start_processes() } else { Ok(()) }
    }

    /// Starts the processes that are missing, unless a fault keeps them down.
    fn start_processes(&self) -> Result<()> {
        let run = self.run;
        if !self.effects.contains_key(&Effect::ApiDown) && api_server(run).is_empty() {
            run.cluster.start("apiserver", None)?;
        }
        for (node, role) in NODES.into_iter().flat_map(|node| ROLES.map(|role| (node, role))) {
            if let Some(subcommand) = role.subcommand()
                && !self.effects.contains_key(&Effect::Down(node, role))
                && role.processes(run, node).is_empty()
            {
                run.cluster.start(subcommand, Some(node))?;
            }
        }
        Ok(())
    }
}

impl Drop for Storm<'_> {
    /// After a failure, releases the threads that wait for a stopped process or a stalled drive.
    fn drop(&mut self) {
        self.effects.retain(|effect, _| matches!(effect, Effect::Stopped(..) | Effect::Stalled(_)));
        // These effects always end.
        let _ = self.end_effects(self.effects.values().max().copied().or(Some(Instant::now())));
    }
}

fn api_server(run: &Run) -> Vec<Pid> {
    let is_api = |pid: &Pid| arguments(*pid).iter().any(|arg| arg == "apiserver");
    run.cluster.processes().into_iter().filter(is_api).collect()
}

/// Stops and resumes processes repeatedly, until the sender is dropped.
fn slow_down(pids: Vec<Pid>) -> Sender<()> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        while receiver.recv_timeout(SLOW.1) == Err(RecvTimeoutError::Timeout) {
            send(&pids, Signal::SIGSTOP);
            sleep(SLOW.0);
            send(&pids, Signal::SIGCONT);
        }
    });
    sender
}

/// Deletes the retained memory of the data planes whose state is under a directory.
pub fn delete_retained_memory(directory: &Path) {
    let memory = format!("/dev/shm/addax-{}", nix::unistd::geteuid());
    for link in fs::read_dir(memory).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if fs::read_link(&link).is_ok_and(|owner| owner.starts_with(directory)) {
            // The data plane may delete the files concurrently.
            let _ = fs::remove_file(link.with_extension(""));
            let _ = fs::remove_file(link);
        }
    }
}

/// Returns the lvstore of the modeled volumes on a node, with its cluster size in bytes.
fn lvstore(run: &Run, node: &str) -> Attempt<(Value, u64)> {
    let all = run.rpc(node, "bdev_lvol_get_lvstores", Value::Null)?;
    let small = items(&all).iter().find_map(|lvstore| {
        let cluster_bytes = lvstore["cluster_size"].as_u64()?;
        (lvstore["total_data_clusters"].as_u64()? * cluster_bytes <= DISK_BYTES)
            .then(|| (lvstore.clone(), cluster_bytes))
    });
    small.ok_or_else(|| format!("{node} has not loaded its disk"))
}

/// Allocates all free space of a disk, and returns the amount in MiB.
fn fill(run: &Run, node: &str) -> Attempt<u64> {
    let (lvstore, cluster_bytes) = lvstore(run, node)?;
    let mib = (lvstore["free_clusters"].as_u64().unwrap_or(0) * cluster_bytes) >> 20;
    let lvol = json!({"lvs_name": lvstore["name"], "lvol_name": FILLER, "size_in_mib": mib, "thin_provision": false});
    run.rpc(node, "bdev_lvol_create", lvol).map(|_| mib)
}

/// Frees the space that [`fill`] has allocated, if any.
fn empty(run: &Run, node: &str) -> Attempt<()> {
    let name = format!("{}/{FILLER}", text(&lvstore(run, node)?.0["name"]));
    if items(&run.rpc(node, "bdev_lvol_get_lvols", Value::Null)?).iter().any(|lvol| lvol["name"] == FILLER) {
        run.rpc(node, "bdev_lvol_delete", json!({"name": name}))?;
    }
    Ok(())
}
