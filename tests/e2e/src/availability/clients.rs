//! Concurrent hosts that read and write a few blocks of the volume, and record a [history](super::history).
//!
//! Every host uses all three machines at once, with one thread for each. A thread therefore uses a new engine as soon as it
//! serves, and never leaves an old one. Each block has a host that only reads it, so that an old engine still receives
//! reads while its writes are stuck. The other hosts read and write random blocks. A write fills its block with a unique value.
//!
//! *Failures.* A lost connection or a retryable status leaves the outcome of a write unknown, and the thread tries again. Any
//! other status is an I/O error, which [`Clients::finish`] reports.

use std::fs::File;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use nix::sched::{CloneFlags, setns};
use nvme_test_host::{Host, Names, Queue, WireError};
use nvme_wire::Status;

use super::history::Operation;
use super::{NODES, Testbed, VOLUME_NQN, storage_address, wait};
use crate::cluster::Random;
use crate::netns::HOST_PLACE;

/// The number of hosts: one reader for each block, and two writers.
pub const HOSTS: u64 = BLOCKS + 2;
/// A time between two commands of a host that leaves the machine mostly idle.
pub const LIGHT_LOAD: Duration = Duration::from_millis(25);

const BLOCKS: u64 = 3;
/// The size of a sector, in bytes.
const SECTOR_BYTES: u32 = 4096;
/// The sectors of a block. A block needs a jumbo frame.
const SECTORS: u32 = 2;
/// The recorded value of a block that does not consist of one value. No write has it.
const TORN: u64 = u64::MAX;
/// The time after which a thread abandons a command and its connection.
const IO_TIMEOUT: Duration = Duration::from_secs(8);
/// The time between two attempts to use a path.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The number of acknowledged writes that show that a machine serves the volume.
const WRITES_TO_SERVE: usize = 20;

/// The NQN of a host.
pub fn host_nqn(host: u64) -> String {
    format!("nqn.2026-11.io.addax:host:client-{host}")
}

#[derive(Debug)]
struct Shared {
    start: Instant,
    /// The time between two commands of a writer.
    interval: Duration,
    is_paused: AtomicBool,
    is_stopped: AtomicBool,
    next_value: AtomicU64,
    history: Mutex<Vec<Operation>>,
}

impl Shared {
    fn now(&self) -> u64 {
        self.start.elapsed().as_nanos() as u64
    }

    fn history(&self) -> MutexGuard<'_, Vec<Operation>> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The running hosts. They stop when this value is dropped.
#[derive(Debug)]
pub struct Clients {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<Result<()>>>,
}

impl Clients {
    /// Starts the hosts, and waits for their first writes. Each writer pauses for `interval` between two commands.
    ///
    /// # Errors
    /// The volume does not acknowledge writes.
    pub fn start(testbed: &Testbed, interval: Duration) -> Result<Self> {
        let shared = Arc::new(Shared {
            start: Instant::now(),
            interval,
            is_paused: AtomicBool::new(false),
            is_stopped: AtomicBool::new(false),
            next_value: AtomicU64::new(1),
            history: Mutex::default(),
        });
        let mut clients = Self { shared, threads: Vec::new() };
        for node in NODES {
            for host in 0..HOSTS {
                let namespace = File::open(testbed.hosts.net.file(HOST_PLACE))?;
                let path = Path { shared: clients.shared.clone(), node, host, random: Random::new(host << 32) };
                clients.threads.push(thread::spawn(move || {
                    setns(namespace, CloneFlags::CLONE_NEWNET)?;
                    path.run()
                }));
            }
        }
        clients.wait_served(&NODES)?;
        Ok(clients)
    }

    /// Waits until one of `nodes` has acknowledged writes that started after this call, and returns it.
    ///
    /// # Errors
    /// The wait times out.
    pub fn wait_served(&self, nodes: &[u32]) -> Result<u32> {
        let since = self.shared.now();
        let serving = || {
            let history = self.shared.history();
            let recent = history.iter().filter(|write| write.start > since && write.acknowledged().is_some());
            nodes
                .iter()
                .copied()
                .find(|node| recent.clone().filter(|write| write.node == *node).count() >= WRITES_TO_SERVE)
        };
        let node = wait(&format!("writes on one of the nodes {nodes:?}"), serving, Option::is_some)?;
        Ok(node.unwrap_or_default())
    }

    /// Counts the acknowledged writes for `period`, and returns their number per second.
    pub fn write_rate(&self, period: Duration) -> f64 {
        let first = self.shared.history().len();
        let start = Instant::now();
        thread::sleep(period);
        let writes = self.shared.history()[first..].iter().filter_map(Operation::acknowledged).count();
        writes as f64 / start.elapsed().as_secs_f64()
    }

    /// Suspends or resumes the commands of all hosts.
    pub fn set_paused(&self, is_paused: bool) {
        self.shared.is_paused.store(is_paused, Ordering::Relaxed);
    }

    /// Returns the operations that have ended so far. It lacks the writes in flight, so it is not fit for the checker.
    pub fn history(&self) -> Vec<Operation> {
        self.shared.history().clone()
    }

    /// Stops the hosts, and returns the complete history.
    ///
    /// # Errors
    /// A host has seen an I/O error.
    pub fn finish(mut self) -> Result<Vec<Operation>> {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            thread.join().map_err(|_| anyhow!("the thread of a host panicked"))??;
        }
        Ok(self.history())
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
    }
}

/// The path from one host to one machine.
struct Path {
    shared: Arc<Shared>,
    node: u32,
    host: u64,
    random: Random,
}

impl Path {
    fn run(mut self) -> Result<()> {
        while !self.shared.is_stopped.load(Ordering::Relaxed) {
            if let Ok((_controller, mut queue)) = self.connect() {
                self.use_queue(&mut queue)?;
            }
            thread::sleep(RETRY_INTERVAL);
        }
        Ok(())
    }

    fn connect(&self) -> Result<(Host, Queue), WireError> {
        let controller = Host::connect(storage_address(self.node), Names::new(VOLUME_NQN, &host_nqn(self.host)), 0)?;
        let queue = controller.io_queue(1, 32)?;
        queue.stream.set_read_timeout(Some(IO_TIMEOUT))?;
        Ok((controller, queue))
    }

    /// Sends commands until the connection is lost or the hosts stop.
    fn use_queue(&mut self, queue: &mut Queue) -> Result<()> {
        let is_writer = self.host >= BLOCKS;
        // A path is probed with reads, because every failed write adds an unknown outcome to the history.
        let mut is_serving = false;
        while !self.shared.is_stopped.load(Ordering::Relaxed) {
            if self.shared.is_paused.load(Ordering::Relaxed) {
                thread::sleep(RETRY_INTERVAL);
                continue;
            }
            let block = if is_writer { self.random.below(BLOCKS) } else { self.host };
            let write = is_writer && is_serving && self.random.below(4) > 0;
            let Ok(status) = self.execute(queue, block, write) else { break };
            is_serving = status.is_success();
            let is_retryable = status.is_path_error() || (status.sct() == 0 && !status.dnr());
            ensure!(is_serving || is_retryable, "node-{} failed a command of host {}: {status}", self.node, self.host);
            let interval = if is_writer { self.shared.interval } else { LIGHT_LOAD };
            thread::sleep(if is_serving { interval } else { RETRY_INTERVAL });
        }
        Ok(())
    }

    /// Executes one command and records it.
    fn execute(&self, queue: &mut Queue, block: u64, write: bool) -> Result<Status, WireError> {
        // The blocks are in different regions of the write-intent bitmap.
        let sector = block * (64 << 20) / u64::from(SECTOR_BYTES);
        let filled = |value: u64| value.to_le_bytes().repeat((SECTORS * SECTOR_BYTES / 8) as usize);
        let mut operation = Operation { node: self.node, block, write, value: 0, start: self.shared.now(), end: None };
        let result = if write {
            operation.value = self.shared.next_value.fetch_add(1, Ordering::Relaxed);
            queue.execute(Queue::write_command(sector, SECTORS, SECTOR_BYTES), &filled(operation.value))
        } else {
            queue.execute(Queue::read_command(sector, SECTORS, SECTOR_BYTES), &[])
        };
        if let Some((_, data)) = result.as_ref().ok().filter(|(completion, _)| completion.status().is_success()) {
            operation.end = Some(self.shared.now());
            if !write {
                let value = data.first_chunk().copied().map_or(TORN, u64::from_le_bytes);
                operation.value = if *data == filled(value) { value } else { TORN };
            }
        }
        if write || operation.end.is_some() {
            self.shared.history().push(operation);
        }
        result.map(|(completion, _)| completion.status())
    }
}
