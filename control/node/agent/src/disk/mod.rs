//! The disks of this node. Each holds one lvstore on a file, a block device, a PCIe drive or a remote namespace.
//!
//! [`Disks`] runs one owner task (see `owner`) per declared disk. Replicas watch their disk's [`DiskState`] and create
//! their lvols in its lvstore.
//!
//! ```text
//! PutDisk ─▶ owner ─▶ device present and expected? ─▶ base bdev ─▶ lvstore ─▶ Ready ─▶ replicas
//!                        │ new, empty and `create` is set: format               ▲
//!                        └ otherwise: unusable, with a reason ── retry ─────────┘
//! ```
//! *Invariants.*
//! - A disk is identified by its lvstore UUID and its device identity. Once these are recorded, the disk is never
//!   formatted, and no other disk is mistaken for it.
//! - A new device is formatted only on request, and only if it is empty or the fingerprint of its current contents was
//!   given as permission. A local device is read before the data plane opens it. An lvstore created elsewhere is opened
//!   only by UUID (the disk reports [`DiskReason::LvstoreFound`] until then), because another node may be using it.
//! - A local device is not read, written or given up while writes of an earlier data plane can reach it (see `drain`).
//! - Lvols that are not replicas of this node are counted and listed, but never modified.
//! - A disk with replicas cannot be removed, but it can be released; see [`Disks::release`]. The owner task decides
//!   whether to remove the disk, and skips a request whose caller has already timed out.
//! - A disk's location can change, but while the disk is open, the new location must refer to the same device. A
//!   different device could at best hold a duplicate of the disk, which would lack the latest writes.
//!
//! *Failures.* The state carries a machine-readable reason and a human-readable message. The agent keeps retrying, so a
//! device that returns is used again. A disk that is open but at risk (see `health`) is reported as unusable, so that
//! managers move its data. It stays [`DiskState::Ready`] for its replicas, which are the sources of those rebuilds.

mod attach;
mod cache;
mod checksums;
mod claim;
pub mod clean_stop;
mod damage;
mod discovery;
mod drain;
mod health;
mod ledger;
mod owner;
mod pci;
mod probe;
mod progress;
mod space;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use addax_api::name;
use addax_api::node::{PCI_ADDRESS_FORM, is_pci_address};
use addax_api::reason::DiskReason;
use addax_proto::engine_v1 as pb;
use engine_rpc::lvol::CacheId;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::error::{AgentError, blocking};
use crate::hub::Hub;
use crate::machine::Machine;
use crate::state::slots::SlotsError;
use crate::state::{DesiredDisk, DiskRecord, DiskStore, ErrorLog, Place};
use crate::supervise::{Plane, PlaneStatus};
pub use checksums::ChecksumTable;
pub use ledger::{Grant, Ledger};
use owner::{Command, DiskOwner};
pub use space::{FileSystem, Unmanaged, Usage};

/// Maximum number of queued calls per disk.
const QUEUE_MAX: usize = 16;
/// Deadline of a call. A longer operation, such as formatting, continues and is reported in the disk's state.
const CALL_DEADLINE: Duration = Duration::from_secs(10);
/// Deadline of closing a disk.
const REMOVE_DEADLINE: Duration = Duration::from_secs(50);
/// Maximum number of disks per node.
const DISKS_MAX: usize = 128;
pub use addax_owner::replica::record::MIB;

/// An open lvstore.
#[derive(Clone, Debug)]
pub struct ReadyDisk {
    /// The data plane that has the lvstore open.
    pub plane: Arc<Plane>,
    /// UUID of the lvstore.
    pub store: Uuid,
    /// Name of the lvstore.
    pub store_name: String,
    /// Cluster size in bytes.
    pub cluster_bytes: u64,
    /// Block size of the lvols, in bytes.
    pub block_bytes: u32,
    /// Changes each time the lvstore is opened, which invalidates earlier bdevs and exports.
    pub opening: Uuid,
    /// Whether a power failure may lose unflushed writes (acknowledgement, rule 1).
    pub volatile: bool,
    /// Whether the lvstore had damaged lvols when it was opened.
    pub had_damage: bool,
    /// Whether the lvstore had a checksum table when it was opened.
    pub had_checksums: bool,
    /// For a disk that can lose power while this machine runs, an ID that changes whenever that may have happened.
    pub power_cycle: Option<String>,
    /// Changes with every failed flush (drives fail in parts, rule 35).
    pub cache: CacheId,
}

impl ReadyDisk {
    /// The name by which the data plane knows an lvol of the disk.
    pub fn lvol_alias(&self, lvol: &str) -> String {
        format!("{}/{lvol}", self.store_name)
    }

    /// Returns an ID that changes whenever unflushed writes may have been lost. It is empty if the boot ID is unknown
    /// or the disk has no volatile cache.
    ///
    /// For a local disk, the machine's boot ID is enough, because a crashed data plane has already passed its writes to
    /// the kernel. A power failure of a remote disk shows only as a lost connection, so every reopening counts as a
    /// loss. A PCIe drive keeps its cache through the reset that follows a crash, but not when it is reinserted.
    /// A reboot after a [clean stop](clean_stop) does not change the ID of a local disk. A failed flush always does.
    pub fn instance(&self, machine: &Machine) -> String {
        match machine.boot() {
            "" => String::new(),
            _ if !self.volatile => String::new(),
            boot if let Some(cycle) = &self.power_cycle => self.cache.qualify(&format!("{boot}/{cycle}")),
            _ => self.cache.qualify(machine.boot_of_local_disks()),
        }
    }
}

/// State of a disk.
#[derive(Clone, Debug)]
pub enum DiskState {
    /// The disk is usable.
    Ready(Arc<ReadyDisk>),
    /// The disk is not usable.
    NotReady(NotReady),
}

/// Why a disk cannot be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotReady {
    /// Machine-readable reason.
    pub reason: DiskReason,
    /// Human-readable message.
    pub message: String,
    /// Whether the problem is persistent, such as a missing, replaced or undeclared disk. It is false for a transient
    /// problem, such as a data plane that is restarting.
    pub lasting: bool,
}

impl NotReady {
    /// Creates a transient reason, which clears without intervention.
    pub(crate) fn transient(reason: DiskReason, message: impl ToString) -> Self {
        Self { reason, message: message.to_string(), lasting: false }
    }

    /// Returns whether the reason concerns the device's contents.
    fn is_about_content(&self) -> bool {
        [
            DiskReason::NotEmpty,
            DiskReason::ContentUnknown,
            DiskReason::DiskChanged,
            DiskReason::Corrupted,
            DiskReason::UnsupportedBlockSize,
        ]
        .contains(&self.reason)
    }

    /// Creates a persistent reason, which needs operator action.
    pub(crate) fn lasting(reason: DiskReason, message: impl ToString) -> Self {
        Self { reason, message: message.to_string(), lasting: true }
    }
}

/// State shared by the owner tasks of all disks.
#[derive(Clone, Debug)]
pub struct DiskContext {
    /// Name of the node.
    pub node: String,
    /// The data plane.
    pub plane: watch::Receiver<PlaneStatus>,
    /// The hub to which changes are published.
    pub hub: Hub,
    /// Stops the owner tasks.
    pub shutdown: CancellationToken,
}

/// The durable disk records. Writes block, so they run outside the async worker threads.
#[derive(Clone, Debug)]
pub(crate) struct Records(Arc<Mutex<DiskStore>>);

impl Records {
    async fn change<F>(&self, work: F) -> Result<(), AgentError>
    where
        F: FnOnce(&mut DiskStore) -> Result<(), SlotsError> + Send + 'static,
    {
        let store = self.0.clone();
        blocking(move || work(&mut store.lock().unwrap_or_else(PoisonError::into_inner))).await??;
        Ok(())
    }

    async fn put(&self, record: &DiskRecord) -> Result<(), AgentError> {
        let record = record.clone();
        self.change(move |store| store.put(&record)).await
    }

    async fn remove(&self, name: &str) -> Result<(), AgentError> {
        let name = name.to_owned();
        self.change(move |store| store.remove(&name)).await
    }
}

#[derive(Debug)]
struct Entry {
    /// `None` if replicas refer to the disk but it is not declared.
    commands: Option<mpsc::Sender<Command>>,
    place: Option<Place>,
    state: watch::Sender<DiskState>,
    look: Arc<Notify>,
    usage: watch::Sender<Arc<Usage>>,
    replicas: BTreeSet<String>,
    ledger: Ledger,
    removing: bool,
}

impl Default for Entry {
    fn default() -> Self {
        let look = Arc::<Notify>::default();
        Self {
            commands: None,
            place: None,
            state: watch::Sender::new(undeclared()),
            look: look.clone(),
            usage: watch::Sender::default(),
            replicas: BTreeSet::new(),
            ledger: Ledger::new(look),
            removing: false,
        }
    }
}

impl Entry {
    /// Returns the channel to the owner task, unless the task has ended.
    fn owner(&self) -> Option<&mpsc::Sender<Command>> {
        self.commands.as_ref().filter(|commands| !commands.is_closed())
    }

    fn require_empty(&self, name: &str) -> Result<(), AgentError> {
        let Some(replica) = self.replicas.first() else { return Ok(()) };
        let count = self.replicas.len();
        let text = format!("disk '{name}' holds {count} replicas, including '{replica}': evict them first");
        Err(AgentError::Forbidden(text))
    }
}

fn undeclared() -> DiskState {
    DiskState::NotReady(NotReady::lasting(DiskReason::NotConfigured, "the disk is not declared on this node"))
}

/// The shared table of disks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Table {
    entries: Arc<Mutex<BTreeMap<String, Entry>>>,
    /// Signaled whenever a disk becomes ready.
    openings: watch::Sender<()>,
}

impl Table {
    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, Entry>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set_state(&self, disk: &str, state: DiskState) {
        let is_ready = matches!(state, DiskState::Ready(_));
        if let Some(entry) = self.lock().get(disk) {
            entry.state.send_replace(state);
        }
        self.openings.send_if_modified(|()| is_ready);
    }

    fn set_place(&self, disk: &str, place: Place) {
        if let Some(entry) = self.lock().get_mut(disk) {
            entry.place = Some(place);
        }
    }

    fn set_usage(&self, disk: &str, usage: Arc<Usage>) {
        if let Some(entry) = self.lock().get(disk) {
            entry.usage.send_replace(usage);
        }
    }

    /// Marks the disk as being removed, which blocks the registration of replicas.
    fn begin_removal(&self, disk: &str, release: bool) -> Result<(), AgentError> {
        let mut table = self.lock();
        let entry = table.entry(disk.to_owned()).or_default();
        if !release {
            entry.require_empty(disk)?;
        }
        entry.removing = true;
        Ok(())
    }

    /// Finishes the removal started by [`Self::begin_removal`].
    fn end_removal(&self, disk: &str, gone: bool) {
        let mut table = self.lock();
        let entry = table.entry(disk.to_owned()).or_default();
        entry.removing = false;
        if gone {
            entry.commands = None;
            entry.place = None;
            entry.usage.send_replace(Arc::default());
            entry.state.send_replace(undeclared());
        }
    }

    fn ledger(&self, disk: &str) -> Ledger {
        self.lock().entry(disk.to_owned()).or_default().ledger.clone()
    }

    fn is_declared(&self, disk: &str) -> bool {
        self.lock().get(disk).is_some_and(|entry| entry.commands.is_some())
    }

    fn replicas(&self, disk: &str) -> BTreeSet<String> {
        self.lock().get(disk).map(|entry| entry.replicas.clone()).unwrap_or_default()
    }
}

/// The disks of this node; cheap to clone.
#[derive(Clone, Debug)]
pub struct Disks {
    context: DiskContext,
    records: Records,
    table: Table,
}

impl Disks {
    /// Restores the disks recorded in the store.
    pub fn open(store: DiskStore, context: DiskContext) -> Self {
        let records: Vec<DiskRecord> = store.all().cloned().collect();
        let disks = Self { context, records: Records(Arc::new(Mutex::new(store))), table: Table::default() };
        for record in records {
            disks.spawn(record);
        }
        disks
    }

    /// All disks.
    pub fn list(&self) -> Vec<pb::Disk> {
        let names: Vec<String> = self.table.lock().keys().cloned().collect();
        names.iter().filter_map(|name| self.context.hub.disk(name)).collect()
    }

    /// Lists the block devices that match the request's patterns.
    ///
    /// # Errors
    /// [`AgentError::Unavailable`] while an earlier scan is still running.
    pub async fn devices(&self, request: pb::ListDevicesRequest) -> Result<Vec<pb::Device>, AgentError> {
        let path = |entry: &Entry| match (&entry.place, &*entry.state.borrow()) {
            // The device at this path is not that of the disk.
            (_, DiskState::NotReady(NotReady { reason: DiskReason::DiskChanged | DiskReason::DeviceChanged, .. })) => {
                None
            }
            (Some(Place::Block { path }), _) => Some(path.clone()),
            _ => None,
        };
        let used = self.table.lock().values().filter_map(path).collect();
        discovery::list(request, used).await
    }

    /// Subscribes to the state of a disk.
    pub fn state(&self, disk: &str) -> watch::Receiver<DiskState> {
        self.table.lock().entry(disk.to_owned()).or_default().state.subscribe()
    }

    /// Returns whether a disk is reported as failed or read-only, or has recorded write errors. The errors count because
    /// a health check writes at most one page.
    pub fn may_fail_writes(&self, disk: &str) -> bool {
        self.context.hub.disk(disk).is_some_and(|disk| {
            matches!(DiskReason::parse(&disk.reason), Some(DiskReason::DeviceFailed | DiskReason::DeviceReadOnly))
                || disk.errors.is_some_and(|errors| errors.writes > 0)
        })
    }

    /// The disks that are ready, by name.
    pub fn ready(&self) -> Vec<(String, Arc<ReadyDisk>)> {
        let ready = |(name, entry): (&String, &Entry)| match &*entry.state.borrow() {
            DiskState::Ready(disk) => Some((name.clone(), disk.clone())),
            DiskState::NotReady(_) => None,
        };
        self.table.lock().iter().filter_map(ready).collect()
    }

    /// Returns a receiver that is notified whenever a disk becomes ready.
    pub fn openings(&self) -> watch::Receiver<()> {
        self.table.openings.subscribe()
    }

    /// Subscribes to the space usage of a disk.
    pub fn usage(&self, disk: &str) -> watch::Receiver<Arc<Usage>> {
        self.table.lock().entry(disk.to_owned()).or_default().usage.subscribe()
    }

    /// The reservations of a disk.
    pub fn ledger(&self, disk: &str) -> Ledger {
        self.table.ledger(disk)
    }

    /// Registers a replica on a disk. The disk can then no longer be removed, and the lvol no longer counts as
    /// unmanaged.
    ///
    /// # Errors
    /// [`AgentError::NotFound`] if the disk is not declared; [`AgentError::Unavailable`] while it is being removed.
    pub fn register(&self, disk: &str, replica: &str) -> Result<(), AgentError> {
        let mut table = self.table.lock();
        let entry = table.get_mut(disk).filter(|entry| entry.commands.is_some());
        let entry = entry.ok_or_else(|| AgentError::NotFound { kind: "disk", name: disk.to_owned() })?;
        if entry.removing {
            return Err(AgentError::Unavailable(format!("disk '{disk}' is being removed")));
        }
        entry.replicas.insert(replica.to_owned());
        Ok(())
    }

    /// Reverses [`Self::register`].
    pub fn unregister(&self, disk: &str, replica: &str) {
        if let Some(entry) = self.table.lock().get_mut(disk) {
            entry.replicas.remove(replica);
            entry.ledger.forget(replica);
        }
    }

    /// Schedules a new measurement of a disk's usage, after an lvol was created or deleted.
    pub fn look(&self, disk: &str) {
        if let Some(entry) = self.table.lock().get(disk) {
            entry.look.notify_one();
        }
    }

    /// Declares a disk or updates its spec.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn put(&self, request: pb::PutDiskRequest) -> Result<pb::Disk, AgentError> {
        let desired = parse(request)?;
        let name = desired.name.clone();
        let commands = self.admit(&desired)?;
        let commands = match commands {
            Some(commands) => commands,
            None => {
                let record =
                    DiskRecord { desired: desired.clone(), identity: None, forming: None, errors: ErrorLog::default() };
                self.records.put(&record).await?;
                self.spawn(record)
            }
        };
        call_owner(&commands, CALL_DEADLINE, |reply| Command::Put { desired: Box::new(desired), reply }).await?;
        self.context
            .hub
            .disk(&name)
            .ok_or_else(|| AgentError::Internal(format!("the state of disk '{name}' has not been published")))
    }

    /// Returns the owner of a known disk, or `None` for a new one. Rejects a new disk that duplicates a device or
    /// exceeds the limit.
    fn admit(&self, desired: &DesiredDisk) -> Result<Option<mpsc::Sender<Command>>, AgentError> {
        let table = self.table.lock();
        // A known disk may move to another disk's path, because two disks that exchange paths are updated one at a
        // time.
        if let Some(owner) = table.get(&desired.name).and_then(Entry::owner) {
            return Ok(Some(owner.clone()));
        }
        let declared = table.iter().filter(|(_, entry)| entry.owner().is_some());
        let is_there = |entry: &Entry| entry.place.as_ref().is_some_and(|place| is_same_place(place, &desired.place));
        if let Some((other, _)) = declared.clone().find(|(_, entry)| is_there(entry)) {
            return Err(AgentError::Exists(format!("disk '{}' is the same device as disk '{other}'", desired.name)));
        }
        if declared.count() >= DISKS_MAX {
            return Err(invalid("name", &desired.name, format!("a node can have at most {DISKS_MAX} disks")));
        }
        Ok(None)
    }

    /// Removes a disk from the node and leaves its contents intact. Succeeds if the disk is unknown.
    ///
    /// # Errors
    /// [`AgentError::Forbidden`] while replicas are on it.
    pub async fn remove(&self, name: &str) -> Result<(), AgentError> {
        self.table
            .lock()
            .get(name)
            .filter(|entry| entry.commands.is_some())
            .map_or(Ok(()), |entry| entry.require_empty(name))?;
        self.close(name, false).await
    }

    /// Closes a disk and removes it and its replicas from the node. The data stays on the disk. Succeeds if the disk is
    /// unknown.
    ///
    /// # Errors
    /// [`AgentError::Unavailable`] while an unreachable data plane may have it open.
    pub async fn release(&self, name: &str) -> Result<(), AgentError> {
        self.close(name, true).await
    }

    async fn close(&self, name: &str, release: bool) -> Result<(), AgentError> {
        let commands = self.table.lock().get(name).and_then(|entry| entry.commands.clone());
        let Some(commands) = commands else { return Ok(()) };
        match call_owner(&commands, REMOVE_DEADLINE, |reply| Command::Remove { release, reply }).await {
            // A concurrent request already removed the disk.
            Err(_) if !self.table.is_declared(name) => Ok(()),
            result => result,
        }
    }

    fn spawn(&self, record: DiskRecord) -> mpsc::Sender<Command> {
        let mut table = self.table.lock();
        let entry = table.entry(record.desired.name.clone()).or_default();
        if let Some(commands) = entry.owner() {
            return commands.clone();
        }
        let (commands, queue) = mpsc::channel(QUEUE_MAX);
        entry.commands = Some(commands.clone());
        entry.place = Some(record.desired.place.clone());
        entry
            .state
            .send_replace(DiskState::NotReady(NotReady::transient(DiskReason::Starting, "the disk is being opened")));
        let progress = progress::publish(self.context.clone(), self.table.clone(), record.desired.name.clone());
        let owner =
            DiskOwner::new(record, self.context.clone(), self.records.clone(), self.table.clone(), entry.look.clone());
        tokio::spawn(async move {
            tokio::select! {
                () = owner.run(queue) => {}
                () = progress => {}
            }
        });
        commands
    }
}

async fn call_owner<T>(
    commands: &mpsc::Sender<Command>,
    deadline: Duration,
    command: impl FnOnce(oneshot::Sender<Result<T, AgentError>>) -> Command,
) -> Result<T, AgentError> {
    let (reply, answer) = oneshot::channel();
    let exchange = async {
        let ended =
            || AgentError::Unavailable("the disk has just been removed, or the agent is shutting down".to_owned());
        commands.send(command(reply)).await.map_err(|_| ended())?;
        answer.await.map_err(|_| ended())?
    };
    let late =
        || AgentError::Unavailable(format!("timed out after {deadline:?}; the operation may still be in progress"));
    tokio::time::timeout(deadline, exchange).await.map_err(|_| late())?
}

/// Returns whether two locations are the same device. A file's size is ignored, because it matters only at creation.
fn is_same_place(a: &Place, b: &Place) -> bool {
    match (a, b) {
        (Place::File { path: a, .. }, Place::File { path: b, .. }) => a == b,
        _ => a == b,
    }
}

fn invalid(field: &'static str, value: impl ToString, allowed: impl ToString) -> AgentError {
    AgentError::Invalid { field, value: value.to_string(), allowed: allowed.to_string() }
}

fn parse(request: pb::PutDiskRequest) -> Result<DesiredDisk, AgentError> {
    name::validate_label("name", &request.name, name::MAX_LABEL)
        .map_err(|error| invalid("name", &request.name, error))?;
    let uuid = match request.uuid.as_str() {
        "" => None,
        text => Some(text.parse().map_err(|_| invalid("uuid", text, "must be a UUID"))?),
    };
    Ok(DesiredDisk {
        place: parse_place(&request)?,
        name: request.name,
        create: request.create,
        erase: request.erase,
        uuid,
        device: request.device,
        reserved: request.reserved_bytes,
        over_provisioning: request.over_provisioning_percent,
        clear_errors: request.clear_errors,
        delete_damaged: request.delete_damaged,
    })
}

fn parse_place(request: &pb::PutDiskRequest) -> Result<Place, AgentError> {
    let path = || match Path::new(&request.path) {
        path if path.is_absolute() => Ok(path.to_owned()),
        _ => Err(invalid("path", &request.path, "an absolute path is required")),
    };
    match request.kind() {
        pb::DiskKind::File => Ok(Place::File { path: path()?, size: request.size_bytes }),
        pb::DiskKind::Block => Ok(Place::Block { path: path()? }),
        pb::DiskKind::Pci if is_pci_address(&request.path) => Ok(Place::Pci { address: request.path.clone() }),
        pb::DiskKind::Pci => Err(invalid("path", &request.path, format!("must be {PCI_ADDRESS_FORM}"))),
        pb::DiskKind::Nvme => {
            let address = request.nvme_address.clone().unwrap_or_default();
            let ip = address.traddr.parse::<std::net::IpAddr>();
            ip.map_err(|_| invalid("nvme_address.traddr", &address.traddr, "must be an IP address"))?;
            let port = u16::try_from(address.trsvcid).ok().filter(|port| *port > 0);
            let trsvcid = port.ok_or_else(|| invalid("nvme_address.trsvcid", address.trsvcid, "1 to 65535"))?;
            if !address.nqn.starts_with("nqn.") {
                return Err(invalid("nvme_address.nqn", &address.nqn, "the NQN of a subsystem is required"));
            }
            Ok(Place::Nvme { traddr: address.traddr, trsvcid, subnqn: address.nqn, nsid: request.nsid.max(1) })
        }
        pb::DiskKind::Unspecified => Err(invalid("kind", "unspecified", "must be file, block, pci or nvme")),
    }
}

#[cfg(test)]
mod tests;
