//! A modeled volume: its attachment, and its host, which checks every response against the model.
//!
//! *Locks.* The host's thread holds the [`Host`] while a batch is in flight or its outcome is unknown, and an operation
//! pauses the host by holding it. Changes of the attachment have a lock of their own, whose holder does no I/O.
//!
//! *Failures.* The host reconnects after any error, and then reads the sectors whose contents are uncertain. An NBD server
//! fails its requests when it stops. An NVMe host must see no error, except for lack of space and for lost blocks.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::thread::sleep;
use std::time::{Duration, Instant};

use addax_api::volume::REASON_HOST_DENIED;
use e2e::cluster::{HOST, Random};
use serde_json::Value;

use crate::connection::{Command, Connection, Interruption, Reply, Request, TRANSFER_MAX, Watchdog};
use crate::model::{BLOCK, Content, Found, Image, MIB, Model, Outcome};
use crate::nbd::Nbd;
use crate::nvme::Nvme;
use crate::random::Draw;
use crate::run::{Failure, NODES, Phase, Result, Run, has_reason, items, locked, messages, text};

/// The number of batches of bursts that a host remembers.
const SUSPECTS_MAX: usize = 32;

/// The serial number of the next write of any host.
static NEXT_SERIAL: AtomicU32 = AtomicU32::new(1);

/// The options that a volume shares with its clones.
#[derive(Debug, Clone, Copy)]
pub struct Profile {
    pub family: u16,
    /// Whether the host uses NVMe/TCP with failover instead of NBD.
    pub is_nvme: bool,
    pub min_in_sync: usize,
    pub is_write_through: bool,
    pub has_checksums: bool,
}

impl Profile {
    /// Returns the profile of a family. The profiles repeat after six families.
    pub fn of(family: u16) -> Self {
        let kind = family % 6;
        Self {
            family,
            is_nvme: matches!(kind, 1 | 2 | 4),
            min_in_sync: if matches!(kind, 2 | 5) { 2 } else { 1 },
            is_write_through: kind == 3,
            has_checksums: kind != 4,
        }
    }

    /// Returns the options of `addax volume create`.
    pub fn options(self) -> String {
        let frontend = if self.is_nvme { "nvmf" } else { "nbd" };
        let write_through = if self.is_write_through { "--write-through" } else { "" };
        let Self { min_in_sync, has_checksums, .. } = self;
        format!("--frontend {frontend} --min-in-sync {min_in_sync} --checksums={has_checksums} {write_through}")
    }

    /// Returns the unreadable blocks of a read that began at sector `first`, and fails unless a bit was flipped in each.
    pub fn unreadable(self, run: &Run, what: &str, first: usize, found: &[Found]) -> Result<Vec<usize>> {
        let sectors = (first..).zip(found).filter(|(_, found)| **found == Found::Unreadable);
        let mut blocks = Vec::from_iter(sectors.map(|(sector, _)| sector / BLOCK));
        blocks.dedup();
        match blocks.iter().find(|block| !self.is_flipped(run, **block)) {
            Some(block) => {
                Err(Failure::Wrong(format!("{what}: sector {} is unreadable without a cause", block * BLOCK)))
            }
            None => Ok(blocks),
        }
    }

    fn is_flipped(self, run: &Run, block: usize) -> bool {
        locked(&run.flipped).contains(&(self.family, block))
    }
}

pub struct Volume<'a> {
    run: &'a Run<'a>,
    pub name: String,
    /// The path of the object in the API.
    pub path: String,
    pub profile: Profile,
    /// The sectors of a logical block.
    pub unit: usize,
    host: Mutex<State>,
    wants_pause: AtomicBool,
    /// Ends the host's thread.
    pub is_retired: AtomicBool,
    /// Serializes the changes of the attachment, and draws their nodes.
    attachment: Mutex<Random>,
    /// The latest status that had an endpoint, so that the host reconnects while the API server is down.
    last_status: Mutex<Value>,
}

struct State {
    model: Model,
    connection: Option<Box<dyn Connection>>,
    /// The address of the latest NVMe path.
    address: Option<SocketAddr>,
    /// The time at which the latest acknowledged flush was sent.
    flushed_at: Instant,
    /// The latest batches of bursts, which a fault may have caught in flight. The host overwrites each of them once, so
    /// that a write that lands late destroys newer data.
    suspects: VecDeque<Vec<Range<usize>>>,
    random: Random,
}

fn address(listener: &Value) -> Option<SocketAddr> {
    format!("{}:{}", text(&listener["traddr"]), listener["trsvcid"]).parse().ok()
}

impl<'a> Volume<'a> {
    pub fn new(
        run: &'a Run<'a>,
        name: String,
        profile: Profile,
        unit: usize,
        image: Image,
        random: &mut Random,
    ) -> Self {
        let model = Model::new(image);
        let state = State {
            model,
            connection: None,
            address: None,
            flushed_at: Instant::now(),
            suspects: VecDeque::new(),
            random: random.fork(),
        };
        Self {
            run,
            path: format!("volumes/{name}"),
            name,
            profile,
            unit,
            host: Mutex::new(state),
            wants_pause: AtomicBool::new(false),
            is_retired: AtomicBool::new(false),
            attachment: Mutex::new(random.fork()),
            last_status: Mutex::default(),
        }
    }

    pub fn status(&self) -> Result<Value> {
        self.run.status(&self.path)
    }

    /// Waits until the outcome of all requests is known, and keeps the host's thread from sending more.
    pub fn pause(&self) -> Result<Host<'_, 'a>> {
        self.wants_pause.store(true, Ordering::Relaxed);
        let state = locked(&self.host);
        self.wants_pause.store(false, Ordering::Relaxed);
        // The model is unreliable after a failure of the host's thread.
        self.run.result()?;
        Ok(Host { volume: self, state })
    }

    pub fn attach(&self) -> Result<()> {
        self.attach_locked(&mut locked(&self.attachment))
    }

    fn attach_locked(&self, random: &mut Random) -> Result<()> {
        let hosts =
            if self.profile.is_nvme { format!("--host-nqn {HOST} --no-auth --failover") } else { String::new() };
        let line = format!("volume attach {} --node {} --yes --timeout 15 {hosts}", self.name, random.pick(&NODES));
        self.run.repeat(&line, || {
            let status = self.status()?;
            if has_reason(&status, REASON_HOST_DENIED) {
                return self.detach_locked().map(|()| false);
            }
            // The volume may have failed over to another node.
            Ok(status["state"] == "attached" && status["inUse"] == true && status["maintenance"] != true)
        })
    }

    pub fn detach(&self) -> Result<()> {
        let _attachment = locked(&self.attachment);
        self.detach_locked()
    }

    fn detach_locked(&self) -> Result<()> {
        self.run.must(&format!("volume detach {} --yes --timeout 20", self.name))
    }

    /// Detaches the volume under the I/O of its host, and attaches it to any node.
    pub fn reattach(&self, pause: Duration) -> Result<()> {
        let mut random = locked(&self.attachment);
        self.detach_locked()?;
        sleep(pause);
        self.attach_locked(&mut random)
    }

    /// Requests a move to another node.
    pub fn request_move(&self) -> Result<()> {
        let mut random = locked(&self.attachment);
        let status = self.status()?;
        let node = random.pick(&Vec::from_iter(NODES.into_iter().filter(|node| status["currentNodeID"] != *node)));
        self.run.cli(&format!("volume move {} --node {node} --yes --timeout 15", self.name)).map(drop)
    }

    /// Decides whether a host that has waited since `began`, on the NVMe path `path`, keeps its connection.
    fn watch(&self, began: Instant, path: Option<SocketAddr>) -> Result<(), Interruption> {
        *locked(&self.run.outage) = Instant::now();
        let status = self.run.request("GET", &self.path).map(|found| found["status"].clone()).unwrap_or_default();
        let state = format!("{}/{} {}", text(&status["state"]), text(&status["robustness"]), messages(&status));
        self.run.check_deadline(began, format_args!("volume {} does not serve I/O, and is {state}", self.name))?;
        if has_reason(&status, REASON_HOST_DENIED)
            && let Ok(mut random) = self.attachment.try_lock()
        {
            // This is the documented way to admit a host after all replicas have lost their caches (rule 1).
            self.run.count("denials of a host", 1);
            self.detach_locked()?;
            self.attach_locked(&mut random)?;
            return Err(Interruption::Lost("the host was denied".to_owned()));
        }
        let active = address(&status["endpoint"]);
        if !status["endpoint"].is_null() {
            *locked(&self.last_status) = status;
        }
        if path.is_some() && active.is_some() && path != active {
            return Err(Interruption::Lost("the path is silent, and another one is active".to_owned()));
        }
        Ok(())
    }

    /// Runs the host, which sends a few batches per second and is sometimes idle for long enough to clear its bitmap.
    pub fn run_host(&self) -> Result<()> {
        let mut due = Instant::now();
        while !self.is_retired.load(Ordering::Relaxed) {
            self.run.result()?;
            let now = Instant::now();
            let is_burst = now < *locked(&self.run.burst_until) && due < now + Duration::from_secs(2);
            let is_active = || self.run.phase() != Phase::Calm && !self.is_retired.load(Ordering::Relaxed);
            if self.wants_pause.load(Ordering::Relaxed) || !is_active() || (now < due && !is_burst) {
                sleep(Duration::from_millis(25));
                continue;
            }
            let mut host = Host { volume: self, state: locked(&self.host) };
            if is_active() {
                // The failure is recorded before an operation can see the model.
                self.run.guard(|| host.send_random_batch(is_burst));
            }
            let random = &mut host.state.random;
            let is_idle = random.index(250) == 0;
            due = Instant::now()
                + if is_idle { random.millis(7000, 12_000) } else { random.millis(0, 4000 / self.run.args.rate) };
        }
        Ok(())
    }
}

/// Exclusive use of a volume's host and model.
pub struct Host<'v, 'a> {
    volume: &'v Volume<'a>,
    state: MutexGuard<'v, State>,
}

impl Host<'_, '_> {
    pub fn model(&mut self) -> &mut Model {
        &mut self.state.model
    }

    pub fn disconnect(&mut self) {
        self.state.connection = None;
    }

    /// Opens a connection. An NVMe host tries any path, including those that are not active.
    fn connect(&mut self, began: Instant) -> Result<Box<dyn Connection>, Interruption> {
        let volume = self.volume;
        volume.watch(began, None)?;
        let status = locked(&volume.last_status).clone();
        let endpoint = &status["endpoint"];
        let missing = || Interruption::Lost("the volume has no endpoint".to_owned());
        if !volume.profile.is_nvme {
            let (_, socket) = text(&endpoint["path"]).split_once("socket=").ok_or_else(missing)?;
            return Ok(Box::new(Nbd::connect(socket.as_ref(), "", &|| volume.watch(began, None))?));
        }
        let mut listeners = Vec::from_iter(items(&status["paths"]).iter().map(|path| &path["listener"]));
        listeners.extend([endpoint; 2]);
        let path = address(self.state.random.pick(&listeners)).ok_or_else(missing)?;
        let nvme = Nvme::connect(path, text(&endpoint["nqn"]), &|| volume.watch(began, Some(path)))?;
        if self.state.address.replace(path).is_some_and(|previous| previous != path) {
            volume.run.count("changes of an NVMe path", 1);
        }
        Ok(Box::new(nvme))
    }

    /// Calls `work` with a connection whose uncertain sectors are settled, and repeats it until the connection survives.
    fn connected(
        &mut self,
        mut work: impl FnMut(&mut dyn Connection, &mut Model, Watchdog) -> Result<(), Interruption>,
    ) -> Result<()> {
        let volume = self.volume;
        let began = Instant::now();
        loop {
            let mut attempt = || {
                let mut connection = match self.state.connection.take() {
                    Some(connection) => connection,
                    None => self.reconnect(began)?,
                };
                let path = self.state.address;
                work(&mut *connection, &mut self.state.model, &|| volume.watch(began, path))?;
                self.state.connection = Some(connection);
                Ok(())
            };
            match attempt() {
                Ok(()) => return Ok(()),
                Err(Interruption::Fatal(failure)) => return Err(failure),
                Err(Interruption::Lost(reason)) => {
                    volume.run.log(format_args!("{}: no connection: {reason}", volume.name))
                }
            }
            sleep(Duration::from_millis(400));
        }
    }

    fn reconnect(&mut self, began: Instant) -> Result<Box<dyn Connection>, Interruption> {
        let volume = self.volume;
        let mut connection = self.connect(began)?;
        let State { model, flushed_at, address, .. } = &mut *self.state;
        let sectors = connection.sectors();
        if sectors < model.image().sectors() {
            return Err(Failure::Wrong(format!("volume {} has shrunk to {sectors} sectors", volume.name)).into());
        }
        model.grow(sectors);
        let is_cache_lost = locked(&volume.run.cache_loss).is_some_and(|loss| loss >= *flushed_at);
        let watchdog = || volume.watch(began, *address);
        for range in model.uncertain(is_cache_lost) {
            let found = connection.read(range.clone(), &watchdog)?;
            model.settle(range.start, &found, is_cache_lost);
            verify(volume, "a read after a reconnection", range.start, &found, &mut *connection, model, &watchdog)?;
        }
        let server = address.map_or_else(|| "its NBD socket".to_owned(), |address| address.to_string());
        volume.run.log(format_args!("{}: connected to {server}, with {sectors} sectors", volume.name));
        volume.run.count("connections", 1);
        Ok(connection)
    }

    /// Reads the whole volume, and compares it with the model.
    pub fn check(&mut self) -> Result<()> {
        let volume = self.volume;
        self.connected(|connection, model, watchdog| {
            let found = connection.read(0..model.image().sectors(), watchdog)?;
            verify(volume, "a read", 0, &found, connection, model, watchdog)
        })
    }

    /// Sends requests that share no sector, and returns when the outcome of each is known.
    fn submit(&mut self, requests: &[Request]) -> Result<()> {
        let volume = self.volume;
        let mut sent_at = Instant::now();
        let mut replies = vec![Reply::Missing; requests.len()];
        let mut is_sent = false;
        self.connected(|connection, model, watchdog| {
            if std::mem::replace(&mut is_sent, true) {
                return Ok(());
            }
            sent_at = Instant::now();
            let result = connection.exchange(requests, &mut replies, watchdog);
            apply(volume, model, requests, &replies)?;
            result?;
            match replies.iter().find(|reply| !matches!(reply, Reply::Done(_))) {
                Some(reply) => Err(Interruption::Lost(format!("a request has the reply {reply:?}"))),
                None => Ok(()),
            }
        })?;
        if requests[0].command == Command::Flush && matches!(replies[0], Reply::Done(_)) {
            self.state.flushed_at = sent_at;
        }
        Ok(())
    }

    /// Makes all writes durable. The host then also knows which of them a cache loss has undone.
    pub fn flush(&mut self) -> Result<()> {
        let began = Instant::now();
        loop {
            self.submit(&[Request::FLUSH])?;
            if self.state.flushed_at >= began {
                return Ok(());
            }
            self.volume.run.check_deadline(began, format_args!("the flushes of volume {} fail", self.volume.name))?;
        }
    }

    fn next_write(&self, is_fua: bool) -> Command {
        let serial = NEXT_SERIAL.fetch_add(1, Ordering::Relaxed);
        Command::Write { content: Content::Write { family: self.volume.profile.family, serial }, is_fua }
    }

    /// Writes about half of the volume, and leaves the rest unallocated.
    pub fn fill(&mut self) -> Result<()> {
        self.connected(|_, _, _| Ok(()))?;
        for first in (0..self.state.model.image().sectors()).step_by(MIB / 2) {
            if self.state.random.percent(50) {
                let command = self.next_write(false);
                let starts = (first..first + MIB / 2).step_by(TRANSFER_MAX);
                self.submit(&Vec::from_iter(
                    starts.map(|start| Request { command, sectors: start..start + TRANSFER_MAX }),
                ))?;
            }
        }
        self.flush()
    }

    fn send_random_batch(&mut self, is_burst: bool) -> Result<()> {
        let State { model, suspects, random, .. } = &mut *self.state;
        if model.unflushed() > 4 * MIB || (model.unflushed() > 0 && random.percent(if is_burst { 5 } else { 15 })) {
            return self.submit(&[Request::FLUSH]);
        }
        let longest = if is_burst {
            0
        } else if self.volume.profile.is_nvme {
            TRANSFER_MAX
        } else {
            3 * MIB / 2
        };
        let suspect = suspects.pop_front_if(|_| !is_burst && random.percent(70));
        let ranges =
            suspect.unwrap_or_else(|| random_ranges(random, model.image().sectors(), self.volume.unit, longest));
        if is_burst {
            suspects.push_front(ranges.clone());
            suspects.truncate(SUSPECTS_MAX);
        }
        let mut requests = Vec::new();
        for sectors in ranges {
            let command = match self.state.random.index(100) {
                0..10 => Command::Trim,
                10..20 => Command::WriteZeroes,
                20..35 if sectors.len() <= TRANSFER_MAX => Command::Read,
                35..37 => Command::Write { content: Content::Zeroes, is_fua: false },
                number => self.next_write(number >= 96),
            };
            requests.push(Request { command, sectors });
        }
        self.submit(&requests)
    }
}

/// Returns disjoint ranges, of which many share a block or a cluster. A few are up to `longest` sectors long.
fn random_ranges(random: &mut Random, size: usize, unit: usize, longest: usize) -> Vec<Range<usize>> {
    let spots = [0, size, random.index(size / MIB) * MIB, random.index(size), random.index(size)];
    let spot = random.pick(&spots);
    let mut ranges: Vec<Range<usize>> = Vec::new();
    for _ in 0..random.pick(&[1, 2, 4, 12]) {
        let short = random.pick(&[unit, unit, BLOCK, 3 * unit, 7 * unit, 9 * unit]);
        let length = short.max(if random.percent(5) { random.index(longest + 1) / unit * unit } else { 0 });
        let starts =
            [(spot + random.index(256)).saturating_sub(128), random.index(size), random.index(size) / 256 * 256];
        let start = (random.pick(&starts) / unit * unit).min(size - length);
        if ranges.iter().all(|other| start + length <= other.start || other.end <= start) {
            ranges.push(start..start + length);
        }
    }
    ranges
}

/// Applies the replies to a batch to the model, and logs them.
fn apply(volume: &Volume, model: &mut Model, requests: &[Request], replies: &[Reply]) -> Result<()> {
    let Volume { run, name, profile, .. } = volume;
    let mut entries = Vec::new();
    let mut result = Ok(());
    model.begin_batch();
    for (Request { command, sectors }, reply) in requests.iter().zip(replies) {
        let outcome = |is_durable| match reply {
            Reply::Done(_) if is_durable => Outcome::Durable,
            Reply::Done(_) => Outcome::Cached,
            _ => Outcome::Unknown,
        };
        match (*command, reply) {
            (Command::Write { content, is_fua }, _) => {
                model.change(sectors.clone(), content, outcome(is_fua || profile.is_write_through));
            }
            (Command::Trim | Command::WriteZeroes, _) => model.change(sectors.clone(), Content::Zeroes, outcome(false)),
            (Command::Flush, Reply::Done(_)) => model.flush(),
            (Command::Read, Reply::Done(data)) => {
                let compared = model.image().compare(sectors.start, &Found::decode(sectors.start, data));
                result = result.and(compared.map_err(|mismatch| format!("a read of {name}: {mismatch}")));
            }
            (Command::Flush | Command::Read, _) => {}
        }
        let request = match command {
            Command::Write { content, is_fua } => {
                format!("{content}{} to {sectors:?}", if *is_fua { " (FUA)" } else { "" })
            }
            other => format!("{other:?} {sectors:?}"),
        };
        let may_be_lost = || sectors.clone().any(|sector| profile.is_flipped(run, sector / BLOCK));
        match reply {
            Reply::Failed(status) if profile.is_nvme && !may_be_lost() => {
                result =
                    result.and(Err(format!("the host of {name} has received an I/O error for {request}: {status}")));
            }
            Reply::NoSpace => run.count("requests that failed for lack of space", 1),
            Reply::Failed(_) | Reply::Missing => run.count("requests without an acknowledgement", 1),
            Reply::Done(_) => {}
        }
        entries.push(if matches!(reply, Reply::Done(_)) { request } else { format!("{request} {reply:?}") });
    }
    run.log(format_args!("{name}: {}", entries.join(", ")));
    run.count("requests", requests.len());
    result.map_err(Failure::Wrong)
}

/// Compares a read with the model. Overwrites the blocks that are lost because of a flipped bit, as a user would.
fn verify(
    volume: &Volume,
    what: &str,
    first: usize,
    found: &[Found],
    connection: &mut dyn Connection,
    model: &mut Model,
    watchdog: Watchdog,
) -> Result<(), Interruption> {
    let what = format!("{what} of {}", volume.name);
    model.image().compare(first, found).map_err(|mismatch| Failure::Wrong(format!("{what}: {mismatch}")))?;
    // An engine that is stopping fails all commands.
    if found.contains(&Found::Unreadable) && !matches!(connection.execute(Request::FLUSH, watchdog)?, Reply::Done(_)) {
        return Err(Interruption::Lost("reads and flushes fail".to_owned()));
    }
    for block in volume.profile.unreadable(volume.run, &what, first, found)? {
        volume.run.count("lost blocks with a flipped bit", 1);
        let command = Command::Write { content: Content::Zeroes, is_fua: true };
        let requests = [Request { command, sectors: block * BLOCK..(block + 1) * BLOCK }];
        let mut replies = [Reply::Missing];
        let result = connection.exchange(&requests, &mut replies, watchdog);
        apply(volume, model, &requests, &replies)?;
        if result.map(|()| !matches!(replies, [Reply::Done(_)]))? {
            return Err(Interruption::Lost("a lost block cannot be overwritten".to_owned()));
        }
    }
    Ok(())
}
