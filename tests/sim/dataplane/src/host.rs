//! Simulated hosts that read and write through the product's own initiator, and verify every read.
//!
//! *What it is.* Two machines whose engines attach the volume alternately, with clients on their data reactors. Every write fills its
//! blocks with a unique value ([`crate::pattern`]). Two writes to one block are never in flight together,
//! because an initiator may resend a write whose response was lost, and no other write may come between the two
//! attempts.
//!
//! *Failures.* A failed write may or may not have taken effect. When the volume moves to another engine, a few readers
//! briefly keep reading from the old one. That path is then detached, and its in-flight commands are abandoned.
//! A block may be torn only by a write that was not acknowledged, or when all in-sync replicas have lost their caches.
//! No read may fail with a media error.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use addax_hugepages::Buf;
use engine_bdev::registry::Entry;
use engine_bdev::{Bufs, Chan, IoOp, awaited};
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use mirror_sim::Rng;
use mirror_sim::history::{FIRST_STAMP, History};
use nvme_wire::Status;
use serde_json::{Value, json};

use crate::disk::BLOCK_BYTES;
use crate::net::address;
use crate::pattern::Owner;
use crate::site::{CallError, Site};
use crate::volume::{NQN, PORT, Serving, host_nqn};

/// Time for which a host keeps reading from a superseded engine.
const LINGERS_NS: Nanos = 400 * NANOS_PER_MS;
/// Maximum number of blocks per command.
const BLOCKS_MAX: u64 = 4;

/// The simulated hosts of a run.
pub struct Hosts {
    /// The host machines. They alternate, because an initiator has only one path to a volume at a time.
    machines: [usize; 2],
    /// Size of the volume in blocks. Commands use only a few blocks of every 64.
    blocks: u64,
    history: RefCell<History>,
    stamp: Cell<u64>,
    /// Number of the current path, which also selects the host machine, and the volume's bdev on that path.
    path: RefCell<Option<(u64, Arc<Entry>)>>,
    paths: Cell<u64>,
    active: Cell<usize>,
    writing: RefCell<BTreeSet<u64>>,
    /// Values of the writes that have failed or are in flight.
    unacknowledged: RefCell<BTreeSet<u64>>,
    /// The last time at which all in-sync replicas had lost their caches.
    caches_lost: Cell<u64>,
    stopped: Cell<bool>,
    pub commands: Cell<u64>,
    pub errors: Cell<u64>,
    pub wrong: RefCell<Option<String>>,
}

fn buffer(bytes: &[u8]) -> Bufs {
    Bufs::from_iter([Buf::copy_of(bytes).into_slice()])
}

impl Hosts {
    #[must_use]
    pub fn new(machines: [usize; 2], blocks: u64) -> Self {
        Self {
            machines,
            blocks,
            history: RefCell::default(),
            stamp: Cell::new(FIRST_STAMP),
            path: RefCell::default(),
            paths: Cell::new(0),
            active: Cell::new(0),
            writing: RefCell::default(),
            unacknowledged: RefCell::default(),
            caches_lost: Cell::new(0),
            stopped: Cell::new(false),
            commands: Cell::new(0),
            errors: Cell::new(0),
            wrong: RefCell::default(),
        }
    }

    fn now(&self) -> u64 {
        self.stamp.set(self.stamp.get() + 1);
        self.stamp.get()
    }

    fn fail(&self, what: String) {
        self.wrong.borrow_mut().get_or_insert(what);
    }

    fn machine(&self, path: u64) -> usize {
        self.machines[usize::from(path % 2 == 1)]
    }

    /// Returns the machine whose clients currently use the volume.
    #[must_use]
    pub fn machine_in_use(&self) -> usize {
        self.machine(self.paths.get())
    }

    /// Detaches a path and abandons its in-flight commands.
    async fn leave(&self, core: &Core, site: &Site, path: u64) {
        let name = json!({ "name": format!("v{path}") });
        // The path may already be detached.
        let _ = site.call(core, self.machine(path), "bdev_nvme_detach_controller", name).await;
    }

    /// Detaches all paths after an engine has denied the hosts. From then on, only durable writes must have survived.
    pub async fn restart(&self, core: &Core, site: &Site) {
        self.path.take();
        for path in self.paths.get().saturating_sub(1)..=self.paths.get() {
            self.leave(core, site, path).await;
        }
        while self.active.get() > 0 {
            core.sleep(NANOS_PER_MS).await;
        }
        site.log_event(|| "hosts restart, because all replicas may have lost acknowledged writes".to_owned());
        if let Err(contradiction) = self.history.borrow().check() {
            self.fail(contradiction.to_string());
        }
        self.history.borrow_mut().restart_after_power_loss(self.blocks);
        self.caches_lost.set(self.now());
    }

    /// Attaches a path to this engine. The previous path is detached shortly afterwards.
    ///
    /// # Errors
    /// Fails if the initiator cannot attach the volume.
    pub async fn attach(self: &Rc<Self>, core: &Core, site: &Rc<Site>, serving: &Serving) -> Result<(), CallError> {
        let left = self.paths.get();
        let path = left + 1;
        self.paths.set(path);
        let old = self.path.borrow_mut().take();
        // Detach this machine's previous path. It is usually gone already, unless failovers happen in quick succession.
        self.leave(core, site, path.saturating_sub(2)).await;
        let name = format!("v{path}");
        let machine = self.machine(path);
        let params = json!({ "name": name, "trtype": "TCP", "adrfam": "ipv4",
            "traddr": address(serving.engine.machine, PORT).ip().to_string(), "trsvcid": PORT.to_string(), "subnqn": NQN,
            "hostnqn": host_nqn(serving.host), "ctrlr_loss_timeout_sec": -1, "reconnect_delay_sec": 1 });
        let devices: Value = site.call(core, machine, "bdev_nvme_attach_controller", params).await?;
        let entry = site.process(machine).and_then(|p| p.app.registry().find(devices[0].as_str()?));
        let entry = entry.ok_or_else(|| CallError::Refused("the volume has no namespace".to_owned()))?;
        *self.path.borrow_mut() = Some((path, entry));
        site.log_event(|| format!("hosts use {}", serving.engine.instance));
        if let (Some((_, old)), Some(process)) = (old, site.process(self.machine(left))) {
            for place in (0..self.blocks).step_by(64) {
                let there = site.any_data_core(&process);
                there.spawn(Rc::clone(self).linger(there.clone(), Arc::clone(&old), place));
            }
        }
        let hosts = Rc::clone(self);
        let core = core.clone();
        let site = Rc::clone(site);
        core.clone().spawn(async move {
            core.sleep(LINGERS_NS).await;
            hosts.leave(&core, &site, left).await;
        });
        Ok(())
    }

    /// Reads from a superseded engine until its path is gone. Every successful read must return current data.
    async fn linger(self: Rc<Self>, core: Core, old: Arc<Entry>, place: u64) {
        let Ok(chan) = old.open(&core) else { return };
        self.active.set(self.active.get() + 1);
        let until = core.now() + LINGERS_NS;
        while core.now() < until && !self.stopped.get() && self.read(&core, &chan, place..place + BLOCKS_MAX).await {
            core.sleep(NANOS_PER_MS).await;
        }
        chan.close(&core);
        self.active.set(self.active.get() - 1);
    }

    /// Stops all clients.
    pub fn stop(&self) {
        self.stopped.set(true);
    }

    #[must_use]
    pub fn are_done(&self) -> bool {
        self.active.get() == 0
    }

    fn is_current(&self, path: u64) -> bool {
        !self.stopped.get() && self.path.borrow().as_ref().is_some_and(|(now, _)| *now == path)
    }

    /// Runs one client on `machine`.
    pub async fn client(self: Rc<Self>, machine: usize, core: Core, mut rng: Rng) {
        while !self.stopped.get() {
            let path = self.path.borrow().clone().filter(|(path, _)| self.machine(*path) == machine);
            let Some((path, chan)) = path.and_then(|(path, entry)| Some((path, entry.open(&core).ok()?))) else {
                core.sleep(NANOS_PER_MS).await;
                continue;
            };
            self.active.set(self.active.get() + 1);
            while self.is_current(path) {
                self.command(&core, &chan, &mut rng).await;
                core.sleep(rng.range(0, 15 * NANOS_PER_MS)).await;
            }
            chan.close(&core);
            self.active.set(self.active.get() - 1);
        }
    }

    async fn command(&self, core: &Core, chan: &Chan, rng: &mut Rng) {
        // Use only a few blocks of each region, so that commands often overlap.
        let place = rng.range(0, self.blocks / 64) * 64 + rng.range(0, 8);
        let count = rng.range(1, BLOCKS_MAX + 1);
        let range = place..place + count;
        self.commands.set(self.commands.get() + 1);
        match rng.range(0, 100) {
            0..45 => {
                self.read(core, chan, range).await;
            }
            45..90 if !range.clone().any(|block| self.writing.borrow().contains(&block)) => {
                self.write(core, chan, range).await;
            }
            _ => {
                let start = self.now();
                if awaited::run(core, chan, IoOp::Flush, (0, 0), Bufs::new()).await.is_success() {
                    self.history.borrow_mut().flushed(start);
                } else {
                    self.errors.set(self.errors.get() + 1);
                }
            }
        }
    }

    async fn write(&self, core: &Core, chan: &Chan, range: std::ops::Range<u64>) {
        let value = self.now();
        self.writing.borrow_mut().extend(range.clone());
        range.clone().for_each(|block| self.history.borrow_mut().write_begins(block, value, value));
        let count = range.end - range.start;
        let bytes = Owner::Volume.fill(range.clone(), value);
        self.unacknowledged.borrow_mut().insert(value);
        let status = awaited::run(core, chan, IoOp::Write { fua: false }, (range.start, count), buffer(&bytes)).await;
        if status.is_success() {
            let end = self.now();
            self.unacknowledged.borrow_mut().remove(&value);
            range.clone().for_each(|block| self.history.borrow_mut().write_ends(block, value, end));
        } else {
            self.errors.set(self.errors.get() + 1);
        }
        self.writing.borrow_mut().retain(|block| !range.contains(block));
    }

    /// Reads and verifies a range. Returns whether the read succeeded.
    async fn read(&self, core: &Core, chan: &Chan, range: std::ops::Range<u64>) -> bool {
        let start = self.now();
        let count = range.end - range.start;
        let bufs = buffer(&vec![0xEE; count as usize * BLOCK_BYTES]);
        let status = awaited::run(core, chan, IoOp::Read, (range.start, count), bufs.clone()).await;
        if status.is(Status::UNRECOVERED_READ_ERROR) {
            self.fail(format!("blocks {range:?} are unreadable at {} ms", core.now() / NANOS_PER_MS));
        }
        if !status.is_success() {
            self.errors.set(self.errors.get() + 1);
            return false;
        }
        let end = self.now();
        let bytes = bufs[0].to_vec();
        for (block, bytes) in range.zip(bytes.chunks(BLOCK_BYTES)) {
            let Some(values) = Owner::Volume.values(block, bytes) else {
                self.fail(format!("block {block} holds foreign data"));
                continue;
            };
            // The history follows one sector of each block.
            let value = values[block as usize % values.len()];
            let may_tear =
                |write: &u64| *write < self.caches_lost.get() || self.unacknowledged.borrow().contains(write);
            if values.iter().any(|other| *other != value) && !values.iter().max().is_some_and(may_tear) {
                self.fail(format!("block {block} is torn: {values:?}"));
            }
            if let Err(contradiction) = self.history.borrow_mut().read(block, value, start, end) {
                self.fail(contradiction.to_string());
            }
        }
        true
    }

    /// Reads every block once more, and checks the whole history.
    ///
    /// # Errors
    /// Returns the first violation.
    pub async fn verify(&self, core: &Core) -> Result<(), String> {
        let entry = self.path.borrow().as_ref().map(|(_, entry)| Arc::clone(entry)).ok_or("hosts have no path")?;
        let chan = entry.open(core).map_err(|e| e.to_string())?;
        for block in (0..self.blocks).step_by(BLOCKS_MAX as usize) {
            if !self.read(core, &chan, block..block + BLOCKS_MAX).await {
                self.fail(format!("block {block} cannot be read after the last fault"));
            }
        }
        chan.close(core);
        match self.wrong.borrow().clone() {
            Some(wrong) => Err(wrong),
            None => self.history.borrow().check().map_err(|contradiction| contradiction.to_string()),
        }
    }
}
