//! The simulated agent of a replica's machine: it manages the lvstore, the lvols, the NVMe-oF export and host admission
//! (rules 13 and 14).
//!
//! *Invariants.* The epoch is durable before any engine is admitted. Older sessions end before a new one may begin.
//! After the data-plane process restarts, no engine is admitted until the replica is fenced again.

use std::cell::{Cell, RefCell};

use addax_engine::reactor::Core;
use addax_engine::reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use engine_rpc::lvstore::LvstoreFormat;
use futures::lock::Mutex;
use mirror_core::{PromoteError, ReplicaFacts};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::disk::{BLOCK_BYTES, SimDisk};
use crate::net::address;
use crate::run::Broken;
use crate::site::{CallError, Site};

/// Size of a replica's disk in bytes.
const DISK_BYTES: u64 = 64 << 20;
/// Size of the metadata area in MiB.
const META_MIB: u64 = 1;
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
    machine: usize,
    mib: u64,
    /// Incarnation ID of the process that currently exports the replica.
    exported: Cell<u64>,
    /// Durable state: the epoch and engine instance that last fenced the replica.
    promoted: RefCell<(u64, String)>,
    formatted: Cell<bool>,
    /// The last process that examined the formatted disk could not open its lvstore.
    is_store_lost: Cell<bool>,
    one_at_a_time: Mutex<()>,
    broken: Option<Broken>,
}

impl Replica {
    /// Creates the agent for a replica of `mib` MiB.
    #[must_use]
    pub fn new(machine: usize, mib: u64, broken: Option<Broken>) -> Self {
        let promoted = RefCell::new((0, String::new()));
        let one_at_a_time = Mutex::new(());
        Self {
            machine,
            mib,
            exported: Cell::new(0),
            promoted,
            formatted: Cell::new(false),
            is_store_lost: Cell::new(false),
            one_at_a_time,
            broken,
        }
    }

    /// Returns whether the disk has been formatted.
    #[must_use]
    pub fn is_formatted(&self) -> bool {
        self.formatted.get()
    }

    /// Fails if the lvstore did not open after a crash, which no later step can repair.
    ///
    /// # Errors
    /// Returns a description of the violation.
    pub fn check_store(&self) -> Result<(), String> {
        if self.is_store_lost.get() {
            Err(format!("the lvstore of {} does not open", name(self.machine)))
        } else {
            Ok(())
        }
    }

    async fn call(&self, core: &Core, site: &Site, method: &str, params: Value) -> Result<Value, CallError> {
        site.call(core, self.machine, method, params).await
    }

    /// Supervises the data-plane process: after each start, registers the disk and exports the replica.
    pub async fn supervise(&self, core: &Core, site: &Site) {
        loop {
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

    async fn bring_up(&self, core: &Core, site: &Site) -> Result<(), CallError> {
        let process = site.process(self.machine).ok_or(CallError::Away)?;
        if process.app.registry().find("disk").is_none() {
            let uuid = Uuid::from_u128(0xD15C_0000 + self.machine as u128);
            let disk =
                SimDisk::new("disk", uuid, DISK_BYTES / BLOCK_BYTES as u64, site.disk_image(self.machine).clone());
            let registered = process.app.registry().register(std::sync::Arc::new(disk), Vec::new(), "sim");
            registered.map_err(|error| CallError::Refused(error.to_string()))?;
        }
        self.call(core, site, "bdev_wait_for_examine", Value::Null).await?;
        if !self.formatted.get() {
            self.format(core, site).await?;
            self.formatted.set(true);
        }
        let is_running = site.process(self.machine).is_some_and(|now| now.run == process.run);
        self.is_store_lost.set(is_running && process.app.registry().find("store/data").is_none());
        let subsystem = json!({ "nqn": nqn(self.machine), "serial_number": name(self.machine), "max_namespaces": 2 });
        let namespace = |nsid: u32, lvol: &str| {
            let uuid = Uuid::from_u128((u128::from(nsid) << 64) + self.machine as u128);
            json!({ "nqn": nqn(self.machine), "namespace": { "nsid": nsid, "bdev_name": lvol, "uuid": uuid,
                "nguid": uuid.simple().to_string().to_uppercase() } })
        };
        let listen = json!({ "trtype": "TCP", "adrfam": "IPv4",
            "traddr": address(self.machine, PORT).ip().to_string(), "trsvcid": PORT.to_string() });
        // Remove the leftovers of a partially failed attempt first.
        let _ = self.call(core, site, "nvmf_delete_subsystem", json!({ "nqn": nqn(self.machine) })).await;
        let _ = self.call(core, site, "nvmf_create_transport", json!({ "trtype": "TCP" })).await;
        self.call(core, site, "nvmf_create_subsystem", subsystem).await?;
        self.call(core, site, "nvmf_subsystem_add_ns", namespace(2, "store/meta")).await?;
        self.call(core, site, "nvmf_subsystem_add_ns", namespace(1, "store/data")).await?;
        let listener = json!({ "nqn": nqn(self.machine), "listen_address": listen });
        self.call(core, site, "nvmf_subsystem_add_listener", listener).await?;
        Ok(())
    }

    async fn format(&self, core: &Core, site: &Site) -> Result<(), CallError> {
        let store = LvstoreFormat::for_new_disk(DISK_BYTES).create_params("disk", "store");
        self.call(core, site, "bdev_lvol_create_lvstore", store).await?;
        for (lvol, mib) in [("data", self.mib), ("meta", META_MIB)] {
            let lvol = json!({ "lvol_name": lvol, "size_in_mib": mib, "thin_provision": true, "lvs_name": "store" });
            self.call(core, site, "bdev_lvol_create", lvol).await?;
        }
        Ok(())
    }

    /// Returns the boot ID, which changes whenever unflushed data may have been lost.
    #[must_use]
    pub fn instance(&self, site: &Site) -> String {
        format!("boot{}", if self.broken == Some(Broken::Power) { 1 } else { site.boot(self.machine) })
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
        if site.process(self.machine).is_none_or(|p| p.run != self.exported.get()) {
            return Err(PromoteError::Unreachable);
        }
        *self.promoted.borrow_mut() = (epoch, instance.to_owned());
        let idle_ns = self.admit(core, site, &host_nqn(epoch, instance)).await.map_err(|error| {
            site.log_event(|| format!("{} is not promoted: {error:?}", name(self.machine)));
            PromoteError::Unreachable
        })?;
        site.log_event(|| format!("{} admits {instance} of epoch {epoch}", name(self.machine)));
        Ok(ReplicaFacts { meta: true, volatile: true, instance: self.instance(site), idle_ns })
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
            "reconnect_delay_sec": 1, "fast_io_fail_timeout_sec": 0, "addax_no_replay": true })
    }

    /// Reads all of the replica's data through its local data-plane process.
    ///
    /// # Errors
    /// Fails if the data cannot be read.
    pub async fn contents(&self, core: &Core, site: &Site) -> Result<Vec<u8>, CallError> {
        let process = site.process(self.machine).ok_or(CallError::Away)?;
        let refused = |what: &str| CallError::Refused(format!("{}: {what}", name(self.machine)));
        let entry = process.app.registry().find("store/data").ok_or_else(|| refused("no data"))?;
        let (answer, answered) = futures::channel::oneshot::channel();
        let there = process.app.core().clone();
        let bytes = self.mib << 20;
        process.app.core().spawn(async move {
            let _ = answer.send(crate::host::read_whole(&there, &entry, bytes).await);
        });
        match core.timeout(60 * NANOS_PER_S, answered).await {
            Some(Ok(Some(bytes))) => Ok(bytes),
            _ => Err(refused("cannot be read")),
        }
    }
}

/// Returns the name of an engine's NVMe controller for a replica.
#[must_use]
pub fn controller(machine: usize, epoch: u64) -> String {
    format!("m.{}.{epoch}", name(machine))
}
