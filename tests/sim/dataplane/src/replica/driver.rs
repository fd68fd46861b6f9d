//! The environment of a replica owner on a simulated machine.
//!
//! *Not simulated.* Disks have no damaged lvols and no over-provisioning. There are no linked clones, adopted lvols,
//! volume descriptions, deletion permits or revoked nodes.
#![allow(
    clippy::arc_with_non_send_sync,
    reason = "the owner shares its disk through an `Arc`, for the agent's threads"
)]

use std::cell::{Cell, RefCell, RefMut};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use addax_owner::error::AgentError;
use addax_owner::replica::record::{ForeignLvol, ReplicaRecord, ReplicaSource};
use addax_owner::replica::{CopyStatus, Disk, DiskState, Driver, Lvol, Membership, Outage, OwnerState};
use addax_space::{GrantId, Ledger, Request};
use engine_reactor::Core;
use engine_reactor::driver::Nanos;
use mirror_core::RecordError;
use mirror_core::format::Superblock;
use uuid::Uuid;

use super::lvstore::Lvstore;
use crate::membership_store::MembershipStore;
use crate::net::address;
use crate::node::{Node, Task};
use crate::site::Site;

/// Name of the volume.
pub(crate) const VOLUME: &str = "v";
/// Port on which replicas are exported.
pub(crate) const PORT: u16 = 4420;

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

/// The state of a machine that outlives an owner.
#[derive(Default)]
pub(crate) struct Shared {
    /// The lvstore that was loaded last, unless it has lost its cache.
    pub(crate) loaded: RefCell<Option<Arc<Lvstore>>>,
    /// The record that an owner has reported last.
    pub(crate) record: RefCell<Option<ReplicaRecord>>,
    /// The opening under which the current owner reports the replica as exported.
    pub(crate) exported: Cell<Option<Uuid>>,
    /// Number of UUIDs that have been generated.
    pub(crate) uuids: Cell<u64>,
    /// The reservations of the disk, which a new agent rebuilds from its records.
    pub(crate) ledger: RefCell<Ledger>,
}

impl Shared {
    /// Returns the lvstore if it is open.
    pub(crate) fn disk(&self) -> Option<Arc<Lvstore>> {
        self.loaded.borrow().clone().filter(|disk| disk.is_running())
    }

    /// Returns the ledger, with the limit of `disk`.
    pub(crate) fn ledger_of(&self, disk: &Lvstore) -> RefMut<'_, Ledger> {
        let mut ledger = self.ledger.borrow_mut();
        ledger.cluster = disk.info.cluster_bytes as i64;
        ledger.limit = Some(disk.limit);
        ledger
    }

    /// Gives the owners a new opening of the lvstore.
    pub(crate) fn open(&self, mut disk: Lvstore) {
        disk.info.opening = self.new_uuid(disk.machine);
        self.loaded.replace(Some(Arc::new(disk)));
    }

    pub(crate) fn new_uuid(&self, machine: usize) -> Uuid {
        self.uuids.set(self.uuids.get() + 1);
        Uuid::from_u64_pair(machine as u64, self.uuids.get())
    }
}

/// Space that an operation may allocate until the grant is dropped.
pub(crate) struct Grant {
    driver: SimDriver,
    id: GrantId,
}

impl Drop for Grant {
    fn drop(&mut self) {
        self.driver.shared.ledger.borrow_mut().release(self.id, self.driver.site.now());
    }
}

/// A running snapshot copy.
pub(crate) struct Transfer {
    pub(crate) status: Rc<Cell<CopyStatus>>,
    pub(crate) _task: Task,
}

/// The driver of one owner.
#[derive(Clone)]
pub(crate) struct SimDriver {
    pub(crate) core: Core,
    pub(crate) site: Rc<Site>,
    pub(crate) node: Rc<Node>,
    pub(crate) machine: usize,
    /// Name of the replica.
    pub(crate) replica: String,
    pub(crate) shared: Rc<Shared>,
    /// `None` if no engine uses the replica.
    pub(crate) membership_store: Option<Rc<MembershipStore>>,
}

impl Driver for SimDriver {
    type Disk = Lvstore;
    type Grant = Grant;
    type Transfer = Transfer;
    type Permit = ();

    fn volume_of(replica: &str) -> Option<&str> {
        machine_of(replica).map(|_| VOLUME)
    }

    fn is_image(_: &str) -> bool {
        false
    }

    fn host_nqn(volume: &str, epoch: u64, instance: &str) -> String {
        format!("nqn.2026-11.io.addax:engine:{volume}:{epoch}:{instance}")
    }

    fn check_permit((): &(), _: &ReplicaRecord, _: Option<&Superblock>) -> Result<(), AgentError> {
        Ok(())
    }

    fn now(&self) -> Duration {
        Duration::from_nanos(self.core.now())
    }

    fn new_uuid(&self) -> Uuid {
        self.shared.new_uuid(self.machine)
    }

    fn blank_record(&self, _: Option<&ReplicaSource>) -> ReplicaRecord {
        ReplicaRecord::default()
    }

    fn data_address(&self) -> SocketAddr {
        address(self.machine, PORT)
    }

    fn is_revoked(&self, _: &str) -> bool {
        false
    }

    fn publish(&self, state: &OwnerState<Transfer>) {
        self.shared.exported.set(state.opening());
        if let Some(record) = state.record() {
            self.shared.ledger.borrow_mut().record(&self.replica, record.reservation(false, false));
            self.shared.record.replace(Some(record.clone()));
        }
    }

    fn disk_state(&self) -> DiskState<Lvstore> {
        let closed = || DiskState::NotReady(Outage::Transient, "the lvstore is not loaded".to_owned());
        self.shared.disk().map_or_else(closed, DiskState::Ready)
    }

    fn boot_id(&self, disk: &Lvstore) -> String {
        disk.boot_id.clone()
    }

    fn may_fail_writes(&self) -> bool {
        false
    }

    fn measure_disk(&self) {}

    fn unregister(&self) {}

    async fn admit(&self, disk: &Lvstore, request: Request<'_>) -> Result<Grant, AgentError> {
        let listed_at = self.site.now();
        let lvols = disk.space().await?;
        let admitted = self.shared.ledger_of(disk).admit(&lvols, listed_at, self.site.now(), request);
        let id = admitted.map_err(|refused| AgentError::NoSpace(refused.to_string()))?;
        Ok(Grant { driver: self.clone(), id })
    }

    async fn require_undamaged(&self, _: &Lvstore, _: Option<Uuid>) -> Result<(), AgentError> {
        Ok(())
    }

    async fn delete_damaged(&self, _: &Lvstore) -> Result<(), AgentError> {
        Ok(())
    }

    async fn unexport(&self) -> Result<(), AgentError> {
        match self.shared.disk() {
            Some(disk) => Ok(disk.delete_export(&self.replica).await?),
            None if self.site.process(self.machine).is_none() => Ok(()),
            None => Err(AgentError::Unavailable("the data plane is starting".to_owned())),
        }
    }

    async fn clone_source(&mut self, _: &Lvstore, _: &ReplicaSource) -> Result<Uuid, AgentError> {
        Err(AgentError::Forbidden("the simulator has no linked clones".to_owned()))
    }

    fn is_verifying_source(&self) -> bool {
        false
    }

    async fn plan_adoption(_: &Lvstore, record: ReplicaRecord, _: &str) -> Result<ReplicaRecord, AgentError> {
        Ok(record)
    }

    async fn adopt(_: &Lvstore, _: &ReplicaRecord, _: &ForeignLvol) -> Result<(), AgentError> {
        Ok(())
    }

    fn describe_derived(_: &mut ReplicaRecord) {}

    async fn describe_snapshots(_: &Lvstore, _: &mut ReplicaRecord, _: &[Lvol]) -> Result<(), AgentError> {
        Ok(())
    }

    fn check_rollback(&mut self, _: Option<(Arc<Lvstore>, ReplicaRecord)>) {}

    async fn cached_record(&self) -> Option<ReplicaRecord> {
        let cached = self.node.label_cache.borrow().clone()?;
        ReplicaRecord::parse(&self.replica, cached.as_bytes())
    }

    async fn cache_record(&self, record: ReplicaRecord) -> Result<(), AgentError> {
        self.node.put(&self.core, &self.node.label_cache, Some(record.to_json())).await.map_err(AgentError::Internal)
    }

    async fn remove_cached_record(&self) -> Result<(), AgentError> {
        self.node.put(&self.core, &self.node.label_cache, None).await.map_err(AgentError::Internal)
    }

    async fn admission(&self) -> Option<String> {
        self.node.read_admission()
    }

    async fn set_admission(&self, admission: Option<String>) -> Result<(), AgentError> {
        self.node.put(&self.core, &self.node.admission, admission).await.map_err(AgentError::Internal)
    }

    async fn read_membership(&self, _: &str, deadline: Option<Duration>) -> Membership {
        let Some(store) = &self.membership_store else {
            return (Err(RecordError::NotFound), Err(RecordError::NotFound));
        };
        let read = store.read(&self.core, &self.site, self.machine);
        let record = match deadline {
            Some(deadline) => self.core.timeout(deadline.as_nanos() as Nanos, read).await,
            None => Some(read.await),
        };
        (record.unwrap_or(Err(RecordError::Unavailable)), Err(RecordError::NotFound))
    }
}
