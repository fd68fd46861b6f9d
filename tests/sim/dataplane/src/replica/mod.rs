//! The agent of a replica's machine. It loads the lvstore, and drives the product's replica owner ([`addax_owner::replica`]).
//!
//! *Invariants.* Requests reach the owner one at a time, and its invariants are checked after each. A crash of the agent
//! aborts the owner at any `await`. The next owner starts immediately, from the state files and the disk.
//!
//! *Failures.* After a failed flush, the agent loads the lvstore again and reports another boot ID (rule 35). Like the real
//! agent, it learns of the failure only from the data plane. The [`atlas`] damages the lvstore before each load.
//! While a write of an earlier process keeps the disk locked, the replica is unreachable, and the agent retries (rule 40).

mod copies;
mod driver;
mod lvstore;

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use addax_facts::VolumeFacts;
use addax_owner::error::AgentError;
use addax_owner::recorder::Outcome;
use addax_owner::replica::record::{MIB, ReplicaRecord, meta_lvol_name};
use addax_owner::replica::{Activation, Chore, CopyStatus, DesiredReplica, Driver, MissedSnapshot, Owner};
use engine_bdev::IoOp;
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use engine_rpc::lvstore::LvstoreFormat;
use futures::future::join;
use futures::lock::Mutex;
use mirror_core::{PromoteError, ReplicaFacts};
use mirror_sim::Rng;
use serde_json::{Value, json};
use uuid::Uuid;

use self::driver::PORT;
pub(crate) use self::driver::{Shared, SimDriver, VOLUME};
pub use self::driver::{machine_of, name};
use self::lvstore::replica_nqn;
pub(crate) use self::lvstore::{Lvstore, STORE};
use crate::atlas;
use crate::disk::{BLOCK_BYTES, DISK_BYTES, SimDisk};
use crate::membership_store::MembershipStore;
use crate::neighbor::NEIGHBOR;
use crate::net::address;
use crate::node::Node;
use crate::run::Broken;
use crate::site::{CallError, Process, Site};

/// Number of failed loads in a row after which an lvstore counts as lost. A single load may meet a fault.
const LOADS_MAX: u32 = 5;
/// Size of the idle disks and volumes.
const IDLE_BYTES: u64 = 16 << 20;
/// Timeout of a request to an unreachable machine.
const UNREACHED_NS: Nanos = 500 * NANOS_PER_MS;
/// Interval at which the agent examines its data plane and its timers.
const POLL_NS: Nanos = 20 * NANOS_PER_MS;

/// Returns the name of the bdev with the data of a replica that was never reverted.
#[must_use]
pub fn data(machine: usize) -> String {
    format!("{STORE}/{}", name(machine))
}

/// The progress of a replica's existence, as the manager sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Unformatted,
    Formatted,
    Created,
    Deleted,
}

/// One replica's agent.
pub struct Replica {
    pub machine: usize,
    mib: u64,
    /// Whether the lvstore has checksums for the replica's data.
    pub has_checksums: bool,
    pub(crate) node: Rc<Node>,
    shared: Rc<Shared>,
    /// The owner, and the value of [`Node::crashes`] when it started.
    owner: Mutex<Option<(u64, Owner<SimDriver>)>>,
    /// Incarnation ID of the last process for which the agent has chosen reactors.
    placed: Cell<u64>,
    stage: Cell<Stage>,
    failed_loads: Cell<u32>,
    /// Number of cache losses that the data plane had recorded at the last load.
    cache_losses: Cell<u64>,
    /// Number of writes and flushes that the disk had failed before the last load.
    failed_requests: Cell<u64>,
    violation: RefCell<Option<String>>,
    rng: RefCell<Rng>,
    broken: Option<Broken>,
}

impl Replica {
    /// Creates the agent for a replica of `mib` MiB.
    #[must_use]
    pub fn new(machine: usize, mib: u64, seed: u64, broken: Option<Broken>) -> Self {
        Self {
            machine,
            mib,
            has_checksums: false,
            node: Rc::default(),
            shared: Rc::default(),
            owner: Mutex::new(None),
            placed: Cell::new(0),
            stage: Cell::new(Stage::Unformatted),
            failed_loads: Cell::new(0),
            failed_requests: Cell::new(0),
            cache_losses: Cell::new(0),
            violation: RefCell::default(),
            rng: RefCell::new(Rng::salted(seed.rotate_left(23) ^ machine as u64)),
            broken,
        }
    }

    /// Sets whether the replica is created with checksums.
    #[must_use]
    pub fn with_checksums(self, has_checksums: bool) -> Self {
        Self { has_checksums, ..self }
    }

    /// Returns whether the replica has been created.
    #[must_use]
    pub fn is_created(&self) -> bool {
        self.stage.get() == Stage::Created
    }

    /// Stops checking that the replica's lvols exist.
    pub(crate) fn expect_deletion(&self) {
        self.stage.set(Stage::Deleted);
    }

    /// Fails if the lvstore has lost an lvol, or the data plane has reported a cache loss that did not happen or has used
    /// the disk without its lock.
    ///
    /// # Errors
    /// Returns a description of the violation.
    pub fn check_store(&self) -> Result<(), String> {
        self.violation.borrow().clone().map_or(Ok(()), Err)
    }

    /// Returns whether the lvstore is loaded.
    #[must_use]
    pub fn is_loaded(&self) -> bool {
        self.shared.disk().is_some()
    }

    /// Returns the ID of the current export of the replica, if there is one.
    #[must_use]
    pub fn incarnation(&self) -> Option<Uuid> {
        let disk = self.shared.disk()?;
        self.shared.exported.get().filter(|opening| *opening == disk.info.opening)
    }

    /// Returns the record that the owner has reported last.
    pub(crate) fn record(&self) -> Option<ReplicaRecord> {
        self.shared.record.borrow().clone()
    }

    async fn call(&self, core: &Core, site: &Site, method: &str, params: Value) -> Result<Value, CallError> {
        site.call(core, self.machine, method, params).await
    }

    /// Runs the agent, and restarts the owner after each crash.
    pub async fn supervise(&self, core: &Core, site: &Rc<Site>, membership_store: Option<&Rc<MembershipStore>>) {
        let driver = SimDriver {
            core: core.clone(),
            site: Rc::clone(site),
            node: Rc::clone(&self.node),
            machine: self.machine,
            replica: name(self.machine),
            shared: Rc::clone(&self.shared),
            membership_store: membership_store.cloned(),
        };
        let owners = async {
            loop {
                self.node.until_crash(self.run_owner(driver.clone())).await;
                site.log_event(|| format!("the owner of {} has crashed", name(self.machine)));
                self.shared.exported.take();
                core.sleep(NANOS_PER_MS).await;
                self.shared.ledger.take();
                // A new agent opens the lvstore that its data plane has kept.
                if let Some(disk) = self.shared.disk() {
                    self.shared.open(Lvstore::clone(&disk));
                }
            }
        };
        join(self.supervise_disk(core, site), owners).await;
    }

    /// Starts an owner, and performs its chores when they are due.
    async fn run_owner(&self, driver: SimDriver) {
        let core = driver.core.clone();
        let mut owner = Owner::new(&name(self.machine), "disk", &format!("node{}", self.machine), driver);
        owner.load().await;
        *self.owner.lock().await = Some((self.node.crashes.get(), owner));
        let mut deadlines = [None; Chore::ALL.len()];
        loop {
            let polled = self.request(async |owner| {
                for (chore, deadline) in Chore::ALL.into_iter().zip(&mut deadlines) {
                    *deadline = owner.delay(chore).map(|delay| deadline.unwrap_or(owner.driver.now() + delay));
                    if deadline.take_if(|deadline| *deadline <= owner.driver.now()).is_some() {
                        owner.perform(chore).await;
                    }
                }
                self.poll(owner).await
            });
            // The next poll repeats a creation that has failed.
            let _ = polled.await;
            core.sleep(POLL_NS - core.now() % POLL_NS).await;
        }
    }

    /// Creates the replica once, and reports the end of a snapshot copy to the owner.
    async fn poll(&self, owner: &mut Owner<SimDriver>) -> Result<(), AgentError> {
        if self.stage.get() == Stage::Formatted {
            owner.start(Self::desired(self.mib * MIB), true).await?;
            if owner.state.opening().is_some() {
                self.stage.set(Stage::Created);
            }
        }
        let status = owner.state.copying.as_ref().map(|copying| copying.transfer.status.get());
        if let Some(status @ (CopyStatus::Complete | CopyStatus::Refused | CopyStatus::Failed { .. })) = status {
            owner.handle_copy_progress(status).await;
        }
        Ok(())
    }

    /// Runs a request on the owner. Fails if the agent crashes first. Only a crash may abort the request.
    pub(crate) async fn request<T>(
        &self,
        request: impl AsyncFnOnce(&mut Owner<SimDriver>) -> Result<T, AgentError>,
    ) -> Result<T, AgentError> {
        let crashed = || AgentError::Unavailable("the agent has crashed".to_owned());
        let performed = self.node.until_crash(async {
            let mut current = self.owner.lock().await;
            let current = current.as_mut().filter(|(crashes, _)| *crashes == self.node.crashes.get());
            let (_, owner) = current.ok_or_else(crashed)?;
            owner.catch_up().await;
            let result = request(owner).await;
            assert_eq!(owner.check_invariants(), Ok(()));
            result
        });
        performed.await.unwrap_or_else(|| Err(crashed()))
    }

    /// Loads the lvstore after each start of the data plane and after each cache loss.
    async fn supervise_disk(&self, core: &Core, site: &Rc<Site>) {
        let mut next_poll = 0;
        loop {
            if core.now() >= next_poll {
                // The agent notices some cache losses within the mirror's grace window, and others after it.
                next_poll = core.now() + self.rng.borrow_mut().below(2 * NANOS_PER_S);
                if self.has_lost_cache(core, site).await {
                    self.shared.loaded.take();
                }
            }
            if let Some(process) = site.process(self.machine).filter(|_| !self.is_loaded())
                && let Err(error) = self.bring_up(core, site, process.run).await
            {
                site.log_event(|| format!("{}: {error:?}", name(self.machine)));
            }
            core.sleep(POLL_NS).await;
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
        if self.stage.get() != Stage::Unformatted {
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
        if self.stage.get() == Stage::Unformatted {
            self.format(core, site).await?;
            self.stage.set(Stage::Formatted);
        }
        let missing = self.expected_lvols().into_iter().find(|lvol| process.app.registry().find(lvol).is_none());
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

    /// Returns the lvols that every load must find.
    fn expected_lvols(&self) -> Vec<String> {
        let mut lvols = vec![NEIGHBOR.to_owned()];
        if let Some(record) = self.record().filter(|_| self.is_created()) {
            lvols.push(format!("{STORE}/{}", record.data_name()));
            lvols.push(format!("{STORE}/{}", meta_lvol_name(&record.replica)));
        }
        lvols
    }

    async fn bring_up(&self, core: &Core, site: &Rc<Site>, run: u64) -> Result<(), CallError> {
        self.load(core, site).await?;
        site.log_event(|| format!("{} is loaded with {}", name(self.machine), self.instance(site)));
        // The transport exists if the process has loaded the lvstore before.
        let _ = self.call(core, site, "nvmf_create_transport", json!({ "trtype": "TCP" })).await;
        let mut disk = Lvstore::describe(core, site, &self.node, self.machine, run).await?;
        disk.boot_id = self.instance(site);
        disk.info.had_checksums = self.has_checksums;
        self.shared.open(disk);
        Ok(())
    }

    async fn format(&self, core: &Core, site: &Site) -> Result<(), CallError> {
        let store = json!(LvstoreFormat::for_new_disk(DISK_BYTES).create_params("disk", "store"));
        self.call(core, site, "bdev_lvol_create_lvstore", store).await?;
        let lvol = json!({ "lvol_name": "neighbor", "size_in_mib": 1, "thin_provision": true, "lvs_name": STORE });
        self.call(core, site, "bdev_lvol_create", lvol).await?;
        if self.has_checksums {
            // No mirror restores the checksums of this lvol after a power loss.
            self.call(core, site, "addax_lvol_set_checksums", json!({ "name": NEIGHBOR, "enabled": false })).await?;
            self.call(core, site, "addax_lvol_enable_checksums", json!({ "lvs_name": STORE })).await?;
        }
        Ok(())
    }

    /// Returns the boot ID, which changes whenever unflushed data may have been lost. A disk without a volatile cache has none.
    #[must_use]
    pub fn instance(&self, site: &Site) -> String {
        if !site.disk_image(self.machine).has_cache() {
            return String::new();
        }
        let boot = if self.broken == Some(Broken::Power) { 1 } else { site.boot(self.machine) };
        format!("boot{boot}+{}", self.cache_losses.get())
    }

    /// Returns the manager's request for a replica of `size` bytes.
    pub(crate) fn desired(size: u64) -> DesiredReplica {
        DesiredReplica {
            volume: VOLUME.to_owned(),
            size,
            source: None,
            adopt_lvol: String::new(),
            standby: false,
            snapshot_bytes: 0,
        }
    }

    /// Returns an engine's request to be admitted to the current head.
    pub(crate) fn activation(epoch: u64, instance: &str) -> Activation {
        let volume = VOLUME.to_owned();
        Activation { volume, epoch, instance: instance.to_owned(), lineage: "l".to_owned(), ..Activation::default() }
    }

    /// Fences all other engines and admits this one.
    pub(crate) async fn activate(&self, activation: Activation) -> Result<ReplicaFacts, AgentError> {
        self.request(async |owner| {
            let fenced = owner.fence(activation).await?;
            let idle_ns = owner.admit(fenced, &()).await?;
            let disk = owner.exported_disk().ok_or_else(|| AgentError::Unavailable("the disk is closed".to_owned()))?;
            let excess = if self.broken == Some(Broken::Idle) { 8 * NANOS_PER_S } else { 0 };
            Ok(ReplicaFacts {
                volatile: !disk.boot_id.is_empty(),
                instance: disk.boot_id.clone(),
                idle_ns: idle_ns + excess,
            })
        })
        .await
    }

    /// Like [`Self::activate`], for a request from machine `from`.
    pub(crate) async fn promote(
        &self,
        core: &Core,
        site: &Site,
        from: usize,
        activation: Activation,
    ) -> Result<ReplicaFacts, PromoteError> {
        if !site.network.joined(from, self.machine) {
            core.sleep(UNREACHED_NS).await;
            return Err(PromoteError::Unreachable);
        }
        let engine = format!("{} of epoch {}", activation.instance, activation.epoch);
        let result = self.activate(activation).await;
        site.log_event(|| format!("{} is fenced by {engine}: {result:?}", name(self.machine)));
        result.map_err(|error| match error {
            AgentError::Superseded(_) => PromoteError::Newer,
            _ => PromoteError::Unreachable,
        })
    }

    /// Starts or continues copying a snapshot from another replica.
    pub(crate) async fn copy_from(&self, holder: &Self, missed: &MissedSnapshot) -> Result<(), AgentError> {
        let snapshot = holder.request(async |owner| owner.locate(&missed.snapshot, missed.base.as_ref())).await?;
        let start = |driver: &SimDriver, _: &ReplicaRecord, destination| copies::start(driver, snapshot, destination);
        self.request(async |owner| owner.copy(missed, start).await).await
    }

    /// Returns the epoch of the admitted engine.
    pub(crate) fn epoch(&self) -> u64 {
        self.shared.record.borrow().as_ref().map_or(0, |record| record.activated_epoch)
    }

    /// Returns the facts as JSON, or an empty string if no engine has recorded any.
    pub(crate) fn reported_facts(&self) -> String {
        self.record().and_then(|record| record.facts).map(|facts| facts.to_string()).unwrap_or_default()
    }

    /// Returns whether the replica has these facts, or those of a later engine. The label counts too, because a restarted
    /// owner reports its cached record, which may be older, until its disk is loaded.
    pub(crate) fn knows(&self, facts: &VolumeFacts) -> bool {
        let label = self.node.written_label.borrow().clone();
        let label = label.and_then(|label| ReplicaRecord::parse(&name(self.machine), label.as_bytes()));
        let texts = [self.record(), label].into_iter().filter_map(|record| Some(record?.facts?.to_string()));
        let mut stored = texts.filter_map(|text| VolumeFacts::read(&text).ok().flatten());
        stored.any(|stored| stored == *facts || stored.epoch > facts.epoch)
    }

    /// Stores the facts of the admitted engine (rule 30).
    pub(crate) async fn record_facts(&self, instance: &str, facts: &VolumeFacts) -> Outcome {
        match self.request(async |owner| owner.record_facts(instance, facts).await).await {
            Ok(()) => Outcome::Confirmed,
            Err(AgentError::Superseded(_)) => Outcome::Superseded,
            Err(_) => Outcome::Failed,
        }
    }

    /// Returns the parameters with which an engine attaches the replica.
    #[must_use]
    pub fn attach_params(&self, epoch: u64, instance: &str) -> Value {
        json!({ "name": controller(self.machine, epoch), "trtype": "TCP", "adrfam": "ipv4",
            "traddr": address(self.machine, PORT).ip().to_string(), "trsvcid": PORT.to_string(),
            "subnqn": replica_nqn(&name(self.machine)), "hostnqn": SimDriver::host_nqn(VOLUME, epoch, instance),
            "ctrlr_loss_timeout_sec": -1,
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
            let part = site.io((self.machine, &data(self.machine)), IoOp::Read, lba..lba + PART, &[]).await;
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
