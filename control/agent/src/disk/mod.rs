//! The disks of this node: one lvstore each, on a file, a block device or a remote namespace.
//!
//! *What it is.* [`Disks`] keeps one owner task (see `owner`) per declared disk. Replicas follow their disk's
//! [`DiskState`] and put their lvols into the lvstore that it names.
//!
//! ```text
//! PutDisk ─▶ owner ─▶ device there? the one we know? ─▶ base bdev ─▶ lvstore ─▶ Ready ─▶ replicas
//!                        │ never seen: empty and to be made: format                ▲
//!                        └ anything else: Away, with the reason ── looks again ────┘
//! ```
//! *Invariants.*
//! - A disk is known by the UUID of its lvstore and by the identity of its device. Under a name that has these recorded
//!   nothing is formatted, and another disk is never taken for it.
//! - A device that was never seen is formatted only when that was asked for and it is empty, or when the fingerprint of
//!   just what it holds was given as permission. What a local device holds is read before the data plane opens it, and an
//!   lvstore that was not made here is opened only by its UUID (`Found` until then): another node may have it.
//! - Lvols that are not replicas of this node are counted and listed, and never touched.
//! - A disk with replicas cannot be removed, only released; see [`Disks::register`]. Its owner decides that, so that a caller
//!   who has given up changes nothing.
//! - The place of a disk can change, but never to another device while the disk is open: that would be a duplicate, which lacks the
//!   latest writes.
//!
//! *When things fail.* The state says why in one word for programs and one sentence for people. Nothing is given up: a
//! device that comes back is used again. A disk that is open but at risk (see `health`) is reported as unusable, so that managers
//! move its data, while it stays [`DiskState::Ready`] for its replicas, which are the sources of those rebuilds.

mod attach;
mod health;
mod ledger;
mod owner;
mod probe;
mod space;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use addax_api::name;
use addax_api::reason::DiskReason;
use addax_proto::engine_v1 as pb;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::error::{AgentError, blocking};
use crate::hub::Hub;
use crate::machine::Machine;
use crate::state::slots::SlotsError;
use crate::state::{DiskRecord, DiskStore, DiskWish, Place};
use crate::supervise::{Plane, PlaneStatus};
pub use ledger::{Claim, Grant, Ledger};
use owner::{Command, Owner};
pub use space::{FileSystem, Unmanaged, Usage};

/// Calls that may wait for one disk.
const QUEUE_MAX: usize = 16;
/// Deadline of a call. What takes longer, as formatting does, goes on and is told by the disk's state.
const CALL_DEADLINE: Duration = Duration::from_secs(10);
/// Deadline of closing a disk.
const REMOVE_DEADLINE: Duration = Duration::from_secs(50);
/// Most disks of a node.
const DISKS_MAX: usize = 128;
/// Bytes of a cluster of the lvstores made here: sizes of volumes are multiples of it.
pub const CLUSTER_BYTES: u64 = 1 << 20;

/// An lvstore that is open.
#[derive(Clone, Debug)]
pub struct ReadyDisk {
    /// The data plane that has it.
    pub plane: Arc<Plane>,
    /// The lvstore.
    pub store: Uuid,
    /// Its name.
    pub store_name: String,
    /// Bytes of its clusters.
    pub cluster_bytes: u64,
    /// Bytes of a block of its lvols.
    pub block_bytes: u32,
    /// Another one at every opening: what was made of the lvstore before is gone.
    pub opening: Uuid,
    /// What is not flushed may be lost with power (consistency rule 1).
    pub volatile: bool,
    /// It is at another machine, whose power this one does not know of.
    pub remote: bool,
}

impl ReadyDisk {
    /// The name by which the data plane knows an lvol of the disk.
    pub fn lvol_alias(&self, lvol: &str) -> String {
        format!("{}/{lvol}", self.store_name)
    }

    /// Another text when what was not flushed may be gone since; empty when nothing can be said, or nothing can be lost.
    ///
    /// All that is needed of a local disk is the boot of its machine: a data plane that died had handed everything to the
    /// kernel. The power of a remote one shows as the end of a connection only, so that every opening counts as a loss.
    pub fn instance(&self, machine: &Machine) -> String {
        match machine.boot() {
            "" => String::new(),
            _ if !self.volatile => String::new(),
            boot if self.remote => format!("{boot}/{}", self.opening.simple()),
            boot => boot.to_owned(),
        }
    }
}

/// Where a disk is.
#[derive(Clone, Debug)]
pub enum DiskState {
    /// It can be used.
    Ready(Arc<ReadyDisk>),
    /// It cannot.
    Away(Away),
}

/// Why a disk cannot be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Away {
    /// One word for programs.
    pub reason: DiskReason,
    /// One sentence for people.
    pub message: String,
    /// The disk itself is gone, another one, or not declared: it does not come by waiting for the data plane.
    pub lasting: bool,
}

impl Away {
    /// Something that passes by itself.
    pub(crate) fn passing(reason: DiskReason, message: impl ToString) -> Self {
        Self { reason, message: message.to_string(), lasting: false }
    }

    /// Whether it is about what the device holds.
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

    /// Something that somebody has to do something about.
    pub(crate) fn lasting(reason: DiskReason, message: impl ToString) -> Self {
        Self { reason, message: message.to_string(), lasting: true }
    }
}

/// What the owners of disks share.
#[derive(Clone, Debug)]
pub struct DiskContext {
    /// Name of the node.
    pub node: String,
    /// The data plane.
    pub plane: watch::Receiver<PlaneStatus>,
    /// Where changes are told.
    pub hub: Hub,
    /// Ends the owners.
    pub shutdown: CancellationToken,
}

/// The durable records. Writes block, so they run away from the reactor threads.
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
    /// `None`: replicas name it, but it is not declared.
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
        Self {
            commands: None,
            place: None,
            state: watch::Sender::new(undeclared()),
            look: Arc::default(),
            usage: watch::Sender::default(),
            replicas: BTreeSet::new(),
            ledger: Ledger::default(),
            removing: false,
        }
    }
}

impl Entry {
    /// The way to its owner, unless that has ended.
    fn owner(&self) -> Option<&mpsc::Sender<Command>> {
        self.commands.as_ref().filter(|commands| !commands.is_closed())
    }

    fn require_empty(&self, name: &str) -> Result<(), AgentError> {
        let Some(replica) = self.replicas.first() else { return Ok(()) };
        let count = self.replicas.len();
        let text = format!("disk '{name}' holds {count} replicas, '{replica}' among them: evict them first");
        Err(AgentError::Forbidden(text))
    }
}

fn undeclared() -> DiskState {
    DiskState::Away(Away::lasting(DiskReason::NotConfigured, "the disk is not one of this node's disks"))
}

/// The table of disks, shared by everybody who has to do with them.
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

    /// From now on nobody can register a replica.
    fn begin_removal(&self, disk: &str, release: bool) -> Result<(), AgentError> {
        let mut table = self.lock();
        let entry = table.entry(disk.to_owned()).or_default();
        if !release {
            entry.require_empty(disk)?;
        }
        entry.removing = true;
        Ok(())
    }

    /// Ends what [`Self::begin_removal`] began.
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
    /// Puts back the disks that the store tells of.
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

    /// Where a disk is, now and later.
    pub fn state(&self, disk: &str) -> watch::Receiver<DiskState> {
        self.table.lock().entry(disk.to_owned()).or_default().state.subscribe()
    }

    /// The disks that are ready, by name.
    pub fn ready(&self) -> Vec<(String, Arc<ReadyDisk>)> {
        let ready = |(name, entry): (&String, &Entry)| match &*entry.state.borrow() {
            DiskState::Ready(disk) => Some((name.clone(), disk.clone())),
            DiskState::Away(_) => None,
        };
        self.table.lock().iter().filter_map(ready).collect()
    }

    /// A channel that wakes whenever a disk becomes ready.
    pub fn openings(&self) -> watch::Receiver<()> {
        self.table.openings.subscribe()
    }

    /// The space of a disk, now and whenever it has changed.
    pub fn usage(&self, disk: &str) -> watch::Receiver<Arc<Usage>> {
        self.table.lock().entry(disk.to_owned()).or_default().usage.subscribe()
    }

    /// The reservations of a disk.
    pub fn ledger(&self, disk: &str) -> Ledger {
        self.table.ledger(disk)
    }

    /// Counts a replica as one of the disk's: from now on the disk cannot be removed, and the lvol is not unmanaged.
    ///
    /// # Errors
    /// [`AgentError::NotFound`] when the disk is not declared; [`AgentError::Unavailable`] while it is being removed.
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

    /// Ends what [`Self::register`] began.
    pub fn unregister(&self, disk: &str, replica: &str) {
        if let Some(entry) = self.table.lock().get_mut(disk) {
            entry.replicas.remove(replica);
            entry.ledger.forget(replica);
        }
    }

    /// Looks at a disk's clusters soon: something was made or removed.
    pub fn look(&self, disk: &str) {
        if let Some(entry) = self.table.lock().get(disk) {
            entry.look.notify_one();
        }
    }

    /// Declares a disk, or changes what is wanted of one.
    ///
    /// # Errors
    /// See [`AgentError`].
    pub async fn put(&self, request: pb::PutDiskRequest) -> Result<pb::Disk, AgentError> {
        let wish = parse(request)?;
        let name = wish.name.clone();
        let commands = self.admit(&wish)?;
        let commands = match commands {
            Some(commands) => commands,
            None => {
                let record = DiskRecord { wish: wish.clone(), identity: None, forming: None };
                self.records.put(&record).await?;
                self.spawn(record)
            }
        };
        ask(&commands, CALL_DEADLINE, |reply| Command::Put { wish, reply }).await?;
        self.context.hub.disk(&name).ok_or_else(|| AgentError::Internal(format!("disk '{name}' is not told")))
    }

    /// The owner of a disk that is known; refuses what cannot be a disk of this node.
    fn admit(&self, wish: &DiskWish) -> Result<Option<mpsc::Sender<Command>>, AgentError> {
        let table = self.table.lock();
        // A known disk may take the place of another one: two disks that swap their paths change one after the other.
        if let Some(owner) = table.get(&wish.name).and_then(Entry::owner) {
            return Ok(Some(owner.clone()));
        }
        let declared = table.iter().filter(|(_, entry)| entry.owner().is_some());
        let is_there = |entry: &Entry| entry.place.as_ref().is_some_and(|place| is_same_place(place, &wish.place));
        if let Some((other, _)) = declared.clone().find(|(_, entry)| is_there(entry)) {
            return Err(AgentError::Exists(format!("disk '{}' is the same device as disk '{other}'", wish.name)));
        }
        if declared.count() >= DISKS_MAX {
            return Err(invalid("name", &wish.name, format!("a node can have at most {DISKS_MAX} disks")));
        }
        Ok(None)
    }

    /// Forgets a disk; what it holds stays. Absent is fine.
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

    /// Closes and forgets a disk together with its replicas, whose data stays on it. Absent is fine.
    ///
    /// # Errors
    /// [`AgentError::Unavailable`] while a data plane that cannot be reached may have it open.
    pub async fn release(&self, name: &str) -> Result<(), AgentError> {
        self.close(name, true).await
    }

    async fn close(&self, name: &str, release: bool) -> Result<(), AgentError> {
        let commands = self.table.lock().get(name).and_then(|entry| entry.commands.clone());
        let Some(commands) = commands else { return Ok(()) };
        match ask(&commands, REMOVE_DEADLINE, |reply| Command::Remove { release, reply }).await {
            // Somebody else asked for the same.
            Err(_) if !self.table.is_declared(name) => Ok(()),
            result => result,
        }
    }

    fn spawn(&self, record: DiskRecord) -> mpsc::Sender<Command> {
        let mut table = self.table.lock();
        let entry = table.entry(record.wish.name.clone()).or_default();
        if let Some(commands) = entry.owner() {
            return commands.clone();
        }
        let (commands, queue) = mpsc::channel(QUEUE_MAX);
        entry.commands = Some(commands.clone());
        entry.place = Some(record.wish.place.clone());
        entry.state.send_replace(DiskState::Away(Away::passing(DiskReason::Starting, "the disk is being opened")));
        let owner =
            Owner::new(record, self.context.clone(), self.records.clone(), self.table.clone(), entry.look.clone());
        tokio::spawn(owner.run(queue));
        commands
    }
}

async fn ask<T>(
    commands: &mpsc::Sender<Command>,
    deadline: Duration,
    command: impl FnOnce(oneshot::Sender<Result<T, AgentError>>) -> Command,
) -> Result<T, AgentError> {
    let (reply, answer) = oneshot::channel();
    let exchange = async {
        let ended = || AgentError::Unavailable("the disk has just been removed, or the agent ends".to_owned());
        commands.send(command(reply)).await.map_err(|_| ended())?;
        answer.await.map_err(|_| ended())?
    };
    let late = || AgentError::Unavailable(format!("not done within {deadline:?}; it may still be under way"));
    tokio::time::timeout(deadline, exchange).await.map_err(|_| late())?
}

/// Whether two places are one device. The size of a file counts only when it is made.
fn is_same_place(a: &Place, b: &Place) -> bool {
    match (a, b) {
        (Place::File { path: a, .. }, Place::File { path: b, .. }) => a == b,
        _ => a == b,
    }
}

fn invalid(field: &'static str, value: impl ToString, allowed: impl ToString) -> AgentError {
    AgentError::Invalid { field, value: value.to_string(), allowed: allowed.to_string() }
}

fn parse(request: pb::PutDiskRequest) -> Result<DiskWish, AgentError> {
    name::validate_label("name", &request.name, name::MAX_LABEL)
        .map_err(|error| invalid("name", &request.name, error))?;
    let uuid = match request.uuid.as_str() {
        "" => None,
        text => Some(text.parse().map_err(|_| invalid("uuid", text, "a UUID is allowed"))?),
    };
    Ok(DiskWish {
        place: parse_place(&request)?,
        name: request.name,
        create: request.create,
        erase: request.erase,
        uuid,
        device: request.device,
        reserved: request.reserved_bytes,
        over_provisioning: request.over_provisioning_percent,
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
        pb::DiskKind::Nvme => {
            let address = request.nvme_address.clone().unwrap_or_default();
            let ip = address.traddr.parse::<std::net::IpAddr>();
            ip.map_err(|_| invalid("nvme_address.traddr", &address.traddr, "an IP address is allowed"))?;
            let port = u16::try_from(address.trsvcid).ok().filter(|port| *port > 0);
            let trsvcid = port.ok_or_else(|| invalid("nvme_address.trsvcid", address.trsvcid, "1 to 65535"))?;
            if !address.nqn.starts_with("nqn.") {
                return Err(invalid("nvme_address.nqn", &address.nqn, "the NQN of a subsystem is required"));
            }
            Ok(Place::Nvme { traddr: address.traddr, trsvcid, subnqn: address.nqn, nsid: request.nsid.max(1) })
        }
        pb::DiskKind::Unspecified => Err(invalid("kind", "unspecified", "file, block or nvme is allowed")),
    }
}

#[cfg(test)]
mod tests;
