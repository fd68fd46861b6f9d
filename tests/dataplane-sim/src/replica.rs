//! The simulated agent of a replica's machine: it manages the lvstore, the lvols, the NVMe-oF export and host admission
//! (rules 13 and 14).
//!
//! *Invariants.* The epoch is durable before any engine is admitted. Older sessions end before a new one may begin.
//! After the data-plane process restarts, no engine is admitted until the replica is fenced again.
//!
//! *Failures.* After a failed flush, the agent loads the lvstore again and reports another boot ID (rule 35). Like the real
//! agent, it learns of the failure only from the data plane. The [`atlas`] damages the lvstore before each load.
//! While a write of an earlier process keeps the disk locked, the replica is unreachable, and the agent retries (rule 40).

use std::cell::{Cell, RefCell};

use addax_engine::bdev::IoOp;
use addax_engine::reactor::Core;
use addax_engine::reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use addax_facts::VolumeFacts;
use addax_owner::recorder::Outcome;
use addax_owner::stores;
use engine_rpc::lvstore::LvstoreFormat;
use futures::lock::Mutex;
use mirror_core::{PromoteError, ReplicaFacts};
use mirror_sim::Rng;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::atlas;
use crate::disk::{BLOCK_BYTES, DISK_BYTES, SimDisk};
use crate::neighbor::NEIGHBOR;
use crate::net::address;
use crate::run::Broken;
use crate::site::{CallError, Process, Site};

/// Name of the bdev with the replica's data.
pub const DATA: &str = "store/data";
/// Number of failed loads in a row after which an lvstore counts as lost. A single load may meet a fault.
const LOADS_MAX: u32 = 5;
/// Size of the metadata area in MiB.
const META_MIB: u64 = 1;
/// Size of the idle disks and volumes.
const IDLE_BYTES: u64 = 16 << 20;
const PORT: u16 = 4420;
/// Timeout for draining old sessions.
const DRAIN_MS: u64 = 10_000;
/// Timeout of a request to an unreachable machine.
const UNREACHED_NS: Nanos = 500 * NANOS_PER_MS;

/// Returns the name of the replica on a machine.
#[must_use]
pub fn name(machine: usize) -> String {
    format!("r{machine}")
}

/// Returns the machine that hosts a replica.
#[must_use]
pub fn machine_of(replica: &str) -> Option<usize> {
    replica.strip_prefix('r')?.parse().ok()
}

fn nqn(machine: usize) -> String {
    format!("nqn.2026-11.io.addax:replica:{}", name(machine))
}

/// Returns the host NQN of an engine.
fn host_nqn(epoch: u64, instance: &str) -> String {
    format!("nqn.2026-11.io.addax:engine:v:{epoch}:{instance}")
}

/// One replica's agent.
pub struct Replica {
    pub machine: usize,
    mib: u64,
    /// Whether the lvstore has checksums for the replica's data.
    pub has_checksums: bool,
    /// Incarnation ID of the process that currently exports the replica.
    exported: Cell<u64>,
    /// Incarnation ID of the last process for which the agent has chosen reactors.
    placed: Cell<u64>,
    /// Durable state: the epoch and engine instance that last fenced the replica.
    promoted: RefCell<(u64, String)>,
    /// Durable state: the facts in the label.
    facts: RefCell<Option<VolumeFacts>>,
    formatted: Cell<bool>,
    /// Number of times that the replica has been exported.
    exports: Cell<u64>,
    failed_loads: Cell<u32>,
    /// Number of cache losses that the data plane had recorded at the last load.
    cache_losses: Cell<u64>,
    /// Number of writes and flushes that the disk had failed before the last load.
    failed_requests: Cell<u64>,
    violation: RefCell<Option<String>>,
    rng: RefCell<Rng>,
    one_at_a_time: Mutex<()>,
    broken: Option<Broken>,
}

impl Replica {
    /// Creates the agent for a replica of `mib` MiB.
    #[must_use]
    pub fn new(machine: usize, mib: u64, seed: u64, broken: Option<Broken>) -> Self {
        let promoted = RefCell::new((0, String::new()));
        let one_at_a_time = Mutex::new(());
        Self {
            machine,
            mib,
            has_checksums: false,
            exported: Cell::new(0),
            placed: Cell::new(0),
            promoted,
            facts: RefCell::default(),
            formatted: Cell::new(false),
            exports: Cell::new(0),
            failed_loads: Cell::new(0),
            failed_requests: Cell::new(0),
            cache_losses: Cell::new(0),
            violation: RefCell::default(),
            rng: RefCell::new(Rng::salted(seed.rotate_left(23) ^ machine as u64)),
            one_at_a_time,
            broken,
        }
    }

    /// Sets whether the replica is created with checksums.
    #[must_use]
    pub fn with_checksums(self, has_checksums: bool) -> Self {
        Self { has_checksums, ..self }
    }

    /// Returns whether the disk has been formatted.
    #[must_use]
    pub fn is_formatted(&self) -> bool {
        self.formatted.get()
    }

    /// Fails if the lvstore has lost an lvol, or the data plane has reported a cache loss that did not happen or has used
    /// the disk without its lock.
    ///
    /// # Errors
    /// Returns a description of the violation.
    pub fn check_store(&self) -> Result<(), String> {
        self.violation.borrow().clone().map_or(Ok(()), Err)
    }

    /// Returns a number that identifies the current export of the replica, if there is one.
    #[must_use]
    pub fn incarnation(&self, site: &Site) -> Option<u64> {
        site.process(self.machine).filter(|process| process.run == self.exported.get()).map(|_| self.exports.get())
    }

    async fn call(&self, core: &Core, site: &Site, method: &str, params: Value) -> Result<Value, CallError> {
        site.call(core, self.machine, method, params).await
    }

    /// Supervises the data-plane process: after each start or cache loss, registers the disk and exports the replica.
    pub async fn supervise(&self, core: &Core, site: &Site) {
        let mut next_poll = 0;
        loop {
            if core.now() >= next_poll {
                // The agent notices some cache losses within the mirror's grace window, and others after it.
                next_poll = core.now() + self.rng.borrow_mut().below(2 * NANOS_PER_S);
                if self.has_lost_cache(core, site).await {
                    self.exported.set(0);
                }
            }
            if let Some(process) = site.process(self.machine).filter(|p| p.run != self.exported.get()) {
                let _turn = self.one_at_a_time.lock().await;
                match self.bring_up(core, site).await {
                    Ok(()) => self.exported.set(process.run),
                    Err(error) => site.log_event(|| format!("{}: {error:?}", name(self.machine))),
                }
            }
            core.sleep(20 * NANOS_PER_MS).await;
        }
    }

    /// Returns whether the data plane has stopped using the lvstore because of a failed flush.
    pub async fn has_lost_cache(&self, core: &Core, site: &Site) -> bool {
        let stores = self.call(core, site, "bdev_lvol_get_lvstores", json!({ "lvs_name": "store" })).await;
        stores.is_ok_and(|stores| stores[0]["addax_disk"]["cache_lost"] == true)
    }

    /// Makes a new process choose random reactors for the lvstore and the mirror, as on a node with several disks and
    /// volumes. The engine would choose the first data reactor for both, so idle ones are created before them.
    async fn occupy_reactors(&self, core: &Core, site: &Site, process: &Process) -> Result<(), CallError> {
        let [lvstores, volumes] = [(); 2].map(|()| self.rng.borrow_mut().index(process.data_cores.len()));
        for name in (0..lvstores).map(|number| format!("idle-disk-{number}")) {
            let disk =
                json!({ "name": name, "block_size": BLOCK_BYTES, "num_blocks": IDLE_BYTES / BLOCK_BYTES as u64 });
            self.call(core, site, "bdev_null_create", disk).await?;
            let store = json!({ "bdev_name": name, "lvs_name": name, "cluster_sz": 128 << 10, "clear_method": "none" });
            self.call(core, site, "bdev_lvol_create_lvstore", store).await?;
        }
        // A mirror runs on the reactor of its volume's placeholder.
        for (number, volume) in std::iter::repeat_n("idle", volumes).chain(["v"]).enumerate() {
            let placeholder = json!({ "name": format!("placeholder-{number}"), "volume": volume,
                "uuid": Uuid::from_u128(0xC000 + number as u128), "sector_size": BLOCK_BYTES, "size_bytes": IDLE_BYTES });
            self.call(core, site, "addax_placeholder_set", placeholder).await?;
        }
        Ok(())
    }

    /// Loads the lvstore, after abandoning the one that the process may have.
    async fn load(&self, core: &Core, site: &Site) -> Result<(), CallError> {
        let process = site.process(self.machine).ok_or(CallError::Away)?;
        let image = site.disk_image(self.machine);
        if self.placed.replace(process.run) != process.run {
            self.occupy_reactors(core, site, &process).await?;
        }
        if process.app.registry().find("disk").is_some() {
            self.call(core, site, crate::site::DELETE_DISK, Value::Null).await?;
        }
        self.note_cache_losses(site);
        let watch = json!({ "bdev_name": "disk", "cache_file": site.cache_file(self.machine) });
        self.call(core, site, "addax_lvol_watch_disk", watch).await?;
        if self.formatted.get() {
            atlas::damage_lvstore(site, self.machine, &mut self.rng.borrow_mut());
        }
        if site.process(self.machine).is_none_or(|current| current.run != process.run) {
            return Err(CallError::Away);
        }
        let refused_locks = image.counts().refused_locks;
        let disk = SimDisk::new("disk", Uuid::from_u128(0xD15C_0000 + self.machine as u128), image.clone());
        let registered = process.app.registry().register(std::sync::Arc::new(disk), Vec::new(), "sim");
        registered.map_err(|error| CallError::Refused(error.to_string()))?;
        self.call(core, site, "bdev_wait_for_examine", Value::Null).await?;
        if image.was_written_early() {
            let violation =
                format!("disk {} is written while a write of an earlier process can reach it", self.machine);
            self.violation.replace(Some(violation));
        }
        if image.counts().refused_locks > refused_locks {
            return Err(CallError::Refused("the disk is locked".to_owned()));
        }
        if !self.formatted.get() {
            self.format(core, site).await?;
            self.formatted.set(true);
        }
        let missing =
            [DATA, "store/meta", NEIGHBOR].into_iter().find(|lvol| process.app.registry().find(lvol).is_none());
        self.failed_loads.set(if missing.is_some() { self.failed_loads.get() + 1 } else { 0 });
        let Some(lvol) = missing else { return Ok(()) };
        let problem = format!("{lvol} on disk {} does not open", self.machine);
        if self.failed_loads.get() == LOADS_MAX {
            self.violation.replace(Some(problem.clone()));
        }
        Err(CallError::Refused(problem))
    }

    fn note_cache_losses(&self, site: &Site) {
        let losses = site.count_cache_losses(self.machine);
        let counts = site.disk_image(self.machine).counts();
        // An lvstore also stops when a failed write leaves the state of its metadata unknown.
        let failed = counts.failed_flushes + counts.failed_writes;
        if losses - self.cache_losses.replace(losses) > failed - self.failed_requests.replace(failed) {
            self.violation.replace(Some(format!("disk {} reports a cache loss, but has kept its cache", self.machine)));
        }
    }

    async fn bring_up(&self, core: &Core, site: &Site) -> Result<(), CallError> {
        // An earlier export or a partially failed attempt may have left the subsystem.
        let _ = self.call(core, site, "nvmf_delete_subsystem", json!({ "nqn": nqn(self.machine) })).await;
        self.load(core, site).await?;
        self.exports.set(self.exports.get() + 1);
        site.log_event(|| format!("{} is loaded with {}", name(self.machine), self.instance(site)));
        let subsystem = json!({ "nqn": nqn(self.machine), "serial_number": name(self.machine), "max_namespaces": 2 });
        let namespace = |nsid: u32, lvol: &str| {
            let uuid = Uuid::from_u128((u128::from(nsid) << 64) + self.machine as u128);
            json!({ "nqn": nqn(self.machine), "namespace": { "nsid": nsid, "bdev_name": lvol, "uuid": uuid,
                "nguid": uuid.simple().to_string().to_uppercase() } })
        };
        let listen = json!({ "trtype": "TCP", "adrfam": "IPv4",
            "traddr": address(self.machine, PORT).ip().to_string(), "trsvcid": PORT.to_string() });
        let _ = self.call(core, site, "nvmf_create_transport", json!({ "trtype": "TCP" })).await;
        self.call(core, site, "nvmf_create_subsystem", subsystem).await?;
        self.call(core, site, "nvmf_subsystem_add_ns", namespace(2, "store/meta")).await?;
        self.call(core, site, "nvmf_subsystem_add_ns", namespace(1, DATA)).await?;
        let listener = json!({ "nqn": nqn(self.machine), "listen_address": listen });
        self.call(core, site, "nvmf_subsystem_add_listener", listener).await?;
        Ok(())
    }

    async fn format(&self, core: &Core, site: &Site) -> Result<(), CallError> {
        let store = LvstoreFormat::for_new_disk(DISK_BYTES).create_params("disk", "store");
        self.call(core, site, "bdev_lvol_create_lvstore", store).await?;
        for (lvol, mib) in [("data", self.mib), ("meta", META_MIB), ("neighbor", 1)] {
            let lvol = json!({ "lvol_name": lvol, "size_in_mib": mib, "thin_provision": true, "lvs_name": "store" });
            self.call(core, site, "bdev_lvol_create", lvol).await?;
        }
        if self.has_checksums {
            // No mirror restores the checksums of these lvols after a power loss.
            for lvol in ["store/meta", NEIGHBOR] {
                self.call(core, site, "addax_lvol_set_checksums", json!({ "name": lvol, "enabled": false })).await?;
            }
            self.call(core, site, "addax_lvol_enable_checksums", json!({ "lvs_name": "store" })).await?;
        }
        Ok(())
    }

    /// Returns the boot ID, which changes whenever unflushed data may have been lost.
    #[must_use]
    pub fn instance(&self, site: &Site) -> String {
        let boot = if self.broken == Some(Broken::Power) { 1 } else { site.boot(self.machine) };
        format!("boot{boot}+{}", self.cache_losses.get())
    }

    /// Fences all other engines and admits this one.
    ///
    /// # Errors
    /// Fails if a newer engine was admitted, or the replica is unreachable.
    pub async fn promote(
        &self,
        core: &Core,
        site: &Site,
        (from, epoch, instance): (usize, u64, &str),
    ) -> Result<ReplicaFacts, PromoteError> {
        if !site.network.joined(from, self.machine) {
            core.sleep(UNREACHED_NS).await;
            return Err(PromoteError::Unreachable);
        }
        let _turn = self.one_at_a_time.lock().await;
        let (known, owner) = self.promoted.borrow().clone();
        if (known, owner.as_str()) != (epoch, instance) && known >= epoch {
            return Err(PromoteError::Newer);
        }
        if self.incarnation(site).is_none() {
            return Err(PromoteError::Unreachable);
        }
        *self.promoted.borrow_mut() = (epoch, instance.to_owned());
        let idle_ns = self.admit(core, site, &host_nqn(epoch, instance)).await.map_err(|error| {
            site.log_event(|| format!("{} is not promoted: {error:?}", name(self.machine)));
            PromoteError::Unreachable
        })?;
        site.log_event(|| format!("{} admits {instance} of epoch {epoch}", name(self.machine)));
        Ok(ReplicaFacts { volatile: true, instance: self.instance(site), idle_ns })
    }

    /// Returns the epoch of the admitted engine.
    pub(crate) fn epoch(&self) -> u64 {
        self.promoted.borrow().0
    }

    /// Returns the facts as JSON, or an empty string if no engine has recorded any.
    pub(crate) fn reported_facts(&self) -> String {
        self.facts.borrow().as_ref().map(VolumeFacts::to_json).unwrap_or_default()
    }

    /// Returns whether the replica has these facts, or those of a later engine.
    pub(crate) fn knows(&self, facts: &VolumeFacts) -> bool {
        self.facts.borrow().as_ref().is_some_and(|stored| stored == facts || stored.epoch > facts.epoch)
    }

    /// Stores the facts of the admitted engine (rule 30).
    pub(crate) fn record_facts(&self, site: &Site, facts: &VolumeFacts) -> Outcome {
        if self.incarnation(site).is_none() {
            return Outcome::Failed;
        }
        if self.epoch() != facts.epoch {
            return Outcome::Superseded;
        }
        let mut stored = self.facts.borrow_mut();
        if stores::replaces_facts(stored.as_ref().map(VolumeFacts::version), facts) {
            *stored = Some(facts.clone());
        }
        Outcome::Confirmed
    }

    /// Replaces the allowed host, and returns the replica's idle time.
    async fn admit(&self, core: &Core, site: &Site, host: &str) -> Result<Nanos, CallError> {
        let list = self.call(core, site, "nvmf_get_subsystems", json!({ "nqn": nqn(self.machine) })).await?;
        for old in list[0]["hosts"].as_array().into_iter().flatten() {
            let old = json!({ "nqn": nqn(self.machine), "host": old["nqn"], "timeout_ms": DRAIN_MS });
            self.call(core, site, "nvmf_subsystem_remove_host", old).await?;
        }
        let idle = self.call(core, site, "addax_nvmf_get_idle_ns", json!({ "nqn": nqn(self.machine) })).await?;
        self.call(core, site, "nvmf_subsystem_add_host", json!({ "nqn": nqn(self.machine), "host": host })).await?;
        let excess = if self.broken == Some(Broken::Idle) { 8 * NANOS_PER_S } else { 0 };
        Ok(idle.as_u64().unwrap_or(0) + excess)
    }

    /// Returns the parameters with which an engine attaches the replica.
    #[must_use]
    pub fn attach_params(&self, epoch: u64, instance: &str) -> Value {
        json!({ "name": controller(self.machine, epoch), "trtype": "TCP", "adrfam": "ipv4",
            "traddr": address(self.machine, PORT).ip().to_string(), "trsvcid": PORT.to_string(),
            "subnqn": nqn(self.machine), "hostnqn": host_nqn(epoch, instance), "ctrlr_loss_timeout_sec": -1,
            "reconnect_delay_sec": 1, "fast_io_fail_timeout_sec": 0, "addax_no_replay": true,
            "ddgst": self.has_checksums })
    }

    /// Reads all of the replica's data through its local data-plane process.
    ///
    /// # Errors
    /// Fails if the data cannot be read.
    pub async fn contents(&self, site: &Site) -> Result<Vec<u8>, CallError> {
        const PART: u64 = 32;
        let mut whole = Vec::new();
        for lba in (0..(self.mib << 20) / BLOCK_BYTES as u64).step_by(PART as usize) {
            let part = site.io((self.machine, DATA), IoOp::Read, lba..lba + PART, &[]).await;
            let unreadable = |status| format!("{} is unreadable near block {lba}: {status:?}", name(self.machine));
            whole.append(&mut part.map_err(|status| CallError::Refused(unreadable(status)))?);
        }
        Ok(whole)
    }
}

/// Returns the name of an engine's NVMe controller for a replica.
#[must_use]
pub fn controller(machine: usize, epoch: u64) -> String {
    format!("m.{}.{epoch}", name(machine))
}
