//! The machine with the small disk: its data plane, the agent's part around the owners, and its faults.
//!
//! *Invariants.* Only [`Machine::load`] starts a process, so no request of a step reaches a later one.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use addax_owner::replica::Owner;
use engine_bdev::IoOp;
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_rpc::lvstore::LvstoreFormat;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::disk::SimDisk;
use crate::node::Node;
use crate::replica::{Lvstore, STORE, Shared, SimDriver};
use crate::site::{Order, Site};

const MACHINE: usize = 0;
/// Size of the disk. Its margin of 2 % has room for both copies of one more segment of metadata.
const DISK_BYTES: u64 = 16 << 20;
/// Interval at which a fault checks whether a drop has begun.
const POLL_NS: Nanos = NANOS_PER_MS / 5;

/// The end of the data-plane process.
pub(super) struct Fault {
    pub(super) order: Order,
    pub(super) delay: Nanos,
    /// If set, the delay begins when one of these lvols loses its bdev.
    pub(super) after_drop_of: Option<Vec<String>>,
}

#[derive(Clone)]
pub(super) struct Machine {
    pub(super) core: Core,
    pub(super) site: Rc<Site>,
    /// The agent's process, whose crash ends all owners.
    pub(super) agent: Rc<Node>,
    pub(super) shared: Rc<Shared>,
}

impl Machine {
    pub(super) fn new(core: &Core, site: &Rc<Site>) -> Self {
        Self { core: core.clone(), site: Rc::clone(site), agent: Rc::default(), shared: Rc::default() }
    }

    async fn call(&self, method: &str, params: Value) -> Result<Value, String> {
        self.site.call(&self.core, MACHINE, method, params).await.map_err(|error| format!("{method}: {error:?}"))
    }

    /// Starts the data plane and loads the lvstore. The first call formats the disk.
    pub(super) async fn load(&self) -> Result<(), String> {
        self.site.order(MACHINE, Order::Start);
        self.core.sleep(NANOS_PER_MS).await;
        let process = self.site.process(MACHINE).ok_or("the data plane does not start")?;
        let watch = json!({ "bdev_name": "disk", "cache_file": self.site.cache_file(MACHINE) });
        self.call("addax_lvol_watch_disk", watch).await?;
        let image = self.site.disk_image(MACHINE).clone();
        let bdev = SimDisk::new("disk", Uuid::from_u128(0xD15C_0000), image).truncated(DISK_BYTES);
        process.app.registry().register(Arc::new(bdev), Vec::new(), "sim").map_err(|error| error.to_string())?;
        self.call("bdev_wait_for_examine", Value::Null).await?;
        let is_new = self.shared.loaded.borrow().is_none();
        if is_new {
            let format = LvstoreFormat::for_new_disk(DISK_BYTES).create_params("disk", STORE);
            self.call("bdev_lvol_create_lvstore", json!(format)).await?;
        }
        self.call("nvmf_create_transport", json!({ "trtype": "TCP" })).await?;
        let described = Lvstore::describe(&self.core, &self.site, &self.agent, MACHINE, process.run).await;
        let mut disk = described.map_err(|error| format!("the lvstore does not load: {error:?}"))?;
        disk.boot_id = format!("boot{}", self.site.boot(MACHINE));
        self.shared.open(disk);
        Ok(())
    }

    pub(super) fn disk(&self) -> Result<Arc<Lvstore>, String> {
        self.shared.disk().ok_or_else(|| "the lvstore is not loaded".to_owned())
    }

    pub(super) fn is_running(&self) -> bool {
        self.site.process(MACHINE).is_some()
    }

    /// Starts a new agent, which has an empty ledger and opens the lvstore that its data plane has kept.
    pub(super) fn restart_agent(&self) -> Result<(), String> {
        let disk = self.disk()?;
        self.shared.ledger.take();
        self.shared.open(Lvstore::clone(&disk));
        Ok(())
    }

    /// Starts the owner of a replica from its state files and the disk.
    pub(super) async fn start_owner(&self, replica: &str, files: &Rc<Node>) -> Owner<SimDriver> {
        let driver = SimDriver {
            core: self.core.clone(),
            site: Rc::clone(&self.site),
            node: Rc::clone(files),
            machine: MACHINE,
            replica: replica.to_owned(),
            shared: Rc::clone(&self.shared),
            membership_store: None,
        };
        let mut owner = Owner::new(replica, "disk", "node", driver);
        owner.load().await;
        owner.catch_up().await;
        owner
    }

    pub(super) fn has_bdev(&self, lvol: &str) -> bool {
        let alias = format!("{STORE}/{lvol}");
        self.site.process(MACHINE).is_some_and(|process| process.app.registry().find(&alias).is_some())
    }

    pub(super) async fn free_clusters(&self) -> Result<u64, String> {
        let stores = self.call("bdev_lvol_get_lvstores", json!({ "lvs_name": STORE })).await?;
        stores[0]["free_clusters"].as_u64().ok_or_else(|| "the lvstore reports no free space".to_owned())
    }

    /// Performs an I/O on an lvol, and returns its buffer, or `None` if the process has ended.
    pub(super) async fn io(
        &self,
        lvol: &str,
        op: IoOp,
        blocks: Range<u64>,
        data: &[u8],
    ) -> Result<Option<Vec<u8>>, String> {
        let alias = format!("{STORE}/{lvol}");
        let result = self.site.io((MACHINE, &alias), op, blocks.clone(), data).await;
        if !self.is_running() {
            return Ok(None);
        }
        result.map(Some).map_err(|status| format!("{op:?} of blocks {blocks:?} of {lvol} fails with {status:?}"))
    }

    /// Injects a fault. Returns false if the step is over before the drop that the fault waits for.
    pub(super) async fn strike(&self, fault: &Fault, is_over: &Cell<bool>) -> bool {
        while fault.after_drop_of.as_ref().is_some_and(|lvols| lvols.iter().all(|lvol| self.has_bdev(lvol))) {
            if is_over.get() {
                return false;
            }
            self.core.sleep(POLL_NS).await;
        }
        self.core.sleep(fault.delay).await;
        self.site.order(MACHINE, fault.order);
        // The writes that a killed process leaves in the drive end within this time.
        self.core.sleep(NANOS_PER_MS).await;
        true
    }
}
