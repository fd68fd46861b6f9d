//! The owner task of one disk. It opens the lvstore, keeps it open, and reports its usage.
//!
//! *States.* `NotReady`, with a reason, is retried every [`RETRY`] while the data plane is up. In `Ready`, health, size
//! and free space are checked every [`CHECK`].
//!
//! *Invariants.* The identity is durable before the disk first becomes `Ready`. The name and device of a new lvstore
//! are durable before it is created. A disk is removed and its device unlocked only when no data plane can have it
//! open or still write to it. Before a removal, this task atomically checks that no replica uses the disk and blocks new replicas.
//!
//! *Failures.* The disk becomes `NotReady` if its lvstore disappears (the device was unplugged), is replaced, or is on
//! a remote namespace whose target is lost. It is used again when the device returns. If the device disappears and
//! returns between two checks, the task detects this from exports that have lost their namespaces, and treats the disk
//! as reopened. A device at risk stays open and is reported with its fault. A lost device is closed (see [`Health`]).
//! After a failed flush, the disk is closed and opened again with a new boot ID (see [`cache`]).
//!
//! # Example: a disk fails a flush
//!
//! 1. A check of the `Ready` disk finds that the lvstore has lost its cache. The disk becomes `NotReady`.
//! 2. The task records the loss in the disk's cache file, and only then closes the lvstore, because the data plane
//!    forgets the loss at the close.
//! 3. The task opens the lvstore again. If that fails, the disk stays `NotReady`, and the open is retried.
//! 4. The disk becomes `Ready` with a new boot ID, so engines treat its replicas as after a power loss.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use addax_api::node::FORMAT_REDUNDANT;
use addax_api::nqn::replica_nqn;
use addax_api::reason::DiskReason;
use addax_proto::engine_v1 as pb;
use blobstore_format::{PAGE_SIZE, SuperBlock};
use engine_rpc::method;
use pb::event::Object;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use uuid::Uuid;

use super::attach::{Attach, Refusal, Step};
use super::cache::{self, CacheFile};
use super::checksums::{self, ChecksumTable};
use super::claim::DeviceClaim;
use super::health::{self, Health, Monitor, Report};
use super::ledger::Listing;
use super::pci::{self, smart};
use super::space::FileSystem;
use super::{
    DiskContext, DiskState, NotReady, ReadyDisk, Records, Table, Unmanaged, Usage, damage, drain, is_same_place, probe,
    status,
};
use crate::error::{AgentError, blocking};
use crate::hub::Key;
use crate::rpc::{Lvol, Lvstore, RpcError};
use crate::state::{
    BLOCK_SIZE, DesiredDisk, DiskIdentity, DiskRecord, ErrorLog, PendingFormat, Place, is_part_lvol, is_snapshot_lvol,
    lvol_prefixes, meta_lvol_name,
};
use crate::supervise::Plane;

/// Interval between attempts to open an unusable disk.
const RETRY: Duration = Duration::from_secs(5);
/// The same interval for a disk that waits for earlier writes, which may complete at any moment.
const DRAIN_RETRY: Duration = Duration::from_millis(100);
/// How often the health of an open disk is checked.
const CHECK: Duration = Duration::from_secs(5);
/// Minimum interval between reports of usage changes that host I/O causes. It bounds the API writes under load.
const REPORT: Duration = Duration::from_secs(10);
/// How often all exports and lvols of an open disk are listed, even if nothing seems to have changed.
const FULL_CHECK: Duration = Duration::from_secs(30);
/// Retry interval for a remote namespace whose contents were rejected. It is long because each probe opens the
/// namespace.
const REMOTE_PROBE_INTERVAL: Duration = Duration::from_secs(300);
/// Retry interval for a PCIe drive that the data plane could not open. Each attempt resets the drive twice.
const REBIND_INTERVAL: Duration = Duration::from_secs(60);
/// Consecutive checks that must find the target lost before the disk is unusable, so that a brief reconnect does not
/// count.
const LOST_CHECKS: u32 = 2;

/// The task spends at most `1 / MEASURE_SHARE` of its time measuring usage, even if replicas change constantly.
const MEASURE_SHARE: u32 = 20;

/// Waits until `earliest`, and then for a change.
async fn wait_for_change(changes: &Notify, earliest: Instant) {
    sleep_until(earliest).await;
    changes.notified().await;
}

/// The names of all lvols that belong to the replicas of a disk.
struct OwnNames {
    whole: BTreeSet<String>,
    /// Prefixes of the names that end in a UUID.
    prefixes: BTreeSet<String>,
}

impl OwnNames {
    fn of(replicas: &BTreeSet<String>) -> Self {
        let whole = replicas.iter().flat_map(|replica| [replica.clone(), meta_lvol_name(replica)]).collect();
        let prefixes = replicas.iter().flat_map(|replica| lvol_prefixes(replica)).collect();
        Self { whole, prefixes }
    }

    fn have(&self, name: &str) -> bool {
        let at = name.len().checked_sub(uuid::fmt::Simple::LENGTH);
        let parts = at.and_then(|at| name.split_at_checked(at));
        self.whole.contains(name)
            || parts.is_some_and(|(prefix, id)| self.prefixes.contains(prefix) && id.parse::<Uuid>().is_ok())
    }
}

/// A request to the owner task.
#[derive(Debug)]
pub(super) enum Command {
    Put { desired: Box<DesiredDisk>, reply: oneshot::Sender<Result<(), AgentError>> },
    Remove { release: bool, reply: oneshot::Sender<Result<(), AgentError>> },
}

pub(super) struct DiskOwner {
    record: DiskRecord,
    context: DiskContext,
    records: Records,
    table: Table,
    look: Arc<Notify>,
    state: DiskState,
    /// Identity of the device that is present.
    device: String,
    fingerprint: String,
    usage: Arc<Usage>,
    /// The lvols of the last measurement, from which the account is computed.
    listing: Option<Listing>,
    /// The lvstore that is on the device while the disk is not used.
    found: Option<Uuid>,
    /// Locks the device against other users on this machine, and keeps an unlinked file alive while the data plane
    /// restarts.
    held: Option<Arc<File>>,
    /// Held from the inspection of a block device until the disk is removed or persistently unusable.
    claim: DeviceClaim,
    /// The path and inode of the disk file, if this task has created it.
    made_file: Option<(PathBuf, (u64, u64))>,
    /// Whether a flush has failed, and the lvstore has not been closed since.
    has_lost_cache: bool,
    /// Since when the disk has been waiting for the writes of an earlier data plane.
    draining_since: Option<Instant>,
    /// Checks `held` while the lvstore is open.
    monitor: Option<Monitor>,
    /// Why the open disk is at risk.
    fault: Option<NotReady>,
    /// The file system under a disk file, as of the last check.
    file_system: Option<FileSystem>,
    /// The reported health of a PCIe drive.
    smart: Option<pb::SmartHealth>,
    /// Size of the device in bytes when the lvstore last grew or reached its limit.
    grown_for: u64,
    /// Why the lvstore does not use all of its device; empty if it does.
    expansion_error: String,
    /// Why the last attempt to add or extend the checksum table failed.
    table_error: Option<String>,
    /// The error counts that are known to be durable.
    saved_errors: ErrorLog,
    /// When the disk was last checked, last checked thoroughly, and last measured.
    checked: Instant,
    looked: Instant,
    measured: Instant,
    /// Number of consecutive checks that found the target lost.
    lost: u32,
    /// Earliest time of the next measurement. Changes are batched until then.
    next_measure: Instant,
}

/// Result of rechecking an open lvstore.
enum LvstoreCheck {
    /// The lvstore is still open.
    Open(Lvstore),
    /// The lvstore was closed and reopened since the last check.
    Reopened,
    /// The remote target does not respond.
    Lost(Refusal),
    Gone(NotReady),
}

impl DiskOwner {
    pub(super) fn new(
        record: DiskRecord,
        context: DiskContext,
        records: Records,
        table: Table,
        look: Arc<Notify>,
    ) -> Self {
        let state = DiskState::NotReady(NotReady::transient(DiskReason::Starting, "the disk is being opened"));
        let device = record.identity.as_ref().map(|identity| identity.device.clone()).unwrap_or_default();
        Self {
            saved_errors: record.errors.clone(),
            record,
            context,
            records,
            table,
            look,
            state,
            device,
            fingerprint: String::new(),
            usage: Arc::default(),
            listing: None,
            found: None,
            held: None,
            claim: DeviceClaim::default(),
            made_file: None,
            has_lost_cache: false,
            draining_since: None,
            monitor: None,
            fault: None,
            file_system: None,
            smart: None,
            grown_for: 0,
            expansion_error: String::new(),
            table_error: None,
            checked: Instant::now(),
            looked: Instant::now(),
            measured: Instant::now(),
            lost: 0,
            next_measure: Instant::now(),
        }
    }

    pub(super) async fn run(mut self, mut commands: mpsc::Receiver<Command>) {
        self.publish();
        let mut plane = self.context.plane.clone();
        plane.mark_unchanged();
        let shutdown = self.context.shutdown.clone();
        // Run the first check immediately.
        let mut first = true;
        loop {
            let pause = match &self.state {
                _ if std::mem::take(&mut first) => Duration::ZERO,
                DiskState::Ready(_) => CHECK,
                DiskState::NotReady(away) if self.draining_since.is_some() && !away.lasting => DRAIN_RETRY,
                DiskState::NotReady(away) if self.probe_requires_attach() && away.is_about_content() => {
                    REMOTE_PROBE_INTERVAL
                }
                DiskState::NotReady(NotReady {
                    reason:
                        DiskReason::DriverUnavailable
                        | DiskReason::Corrupted
                        | DiskReason::DeviceFailed
                        | DiskReason::FormatFailed,
                    ..
                }) if self.is_pci() => REBIND_INTERVAL,
                DiskState::NotReady(_) => RETRY,
            };
            tokio::select! {
                () = shutdown.cancelled() => return,
                command = commands.recv() => match command {
                    Some(Command::Put { desired, reply }) => {
                        let result = self.put(*desired).await;
                        let _ = reply.send(result);
                        self.settle().await;
                    }
                    // Skip a removal whose caller has timed out, because the request may be obsolete.
                    Some(Command::Remove { reply, .. }) if reply.is_closed() => {}
                    Some(Command::Remove { release, reply }) => {
                        let result = self.remove(release).await;
                        let gone = result.is_ok();
                        let _ = reply.send(result);
                        if gone {
                            return;
                        }
                    }
                    None => return,
                },
                changed = plane.changed() => match changed {
                    Ok(()) => self.settle().await,
                    Err(_) => return,
                },
                () = wait_for_change(&self.look, self.next_measure) => self.measure().await,
                () = sleep_until(self.checked + pause) => self.step(self.looked.elapsed() >= FULL_CHECK).await,
            }
        }
    }

    fn name(&self) -> &str {
        &self.record.desired.name
    }

    fn plane(&self) -> Result<Arc<Plane>, NotReady> {
        let status = self.context.plane.borrow();
        let down =
            || NotReady::transient(DiskReason::DataPlaneDown, format!("the data plane is down: {}", status.reason));
        status.plane.clone().ok_or_else(down)
    }

    // --- commands ---

    async fn put(&mut self, desired: DesiredDisk) -> Result<(), AgentError> {
        if desired == self.record.desired {
            return Ok(());
        }
        let mut record = DiskRecord { desired, ..self.record.clone() };
        record.errors.clear(&record.desired.clear_errors);
        let is_moved = !is_same_place(&self.record.desired.place, &record.desired.place);
        if is_moved && !self.is_open_at(&record.desired.place).await {
            self.close_old_location().await?;
            // Clear the recorded device identity, so that the lvstore UUID alone identifies the disk at its new
            // location. The device found there is recorded later.
            record.identity.iter_mut().for_each(|identity| identity.device.clear());
            record.forming = None;
        }
        if !matches!(self.state, DiskState::Ready(_)) {
            // Drop a recorded identity that conflicts with the UUID in the spec, because it may come from an outdated
            // state directory.
            record.identity.take_if(|identity| record.desired.uuid.is_some_and(|uuid| uuid != identity.lvstore));
        }
        // Persist first, so that a failed write leaves this task with the spec that a restart would load.
        self.records.put(&record).await?;
        self.table.set_place(self.name(), record.desired.place.clone());
        self.record = record;
        // If the disk has moved, drop the monitor, which still watches the old path.
        self.monitor.take_if(|_| is_moved);
        self.publish();
        Ok(())
    }

    /// Returns whether the disk is open on the device at this location, for example after a rename or through another
    /// link.
    async fn is_open_at(&self, place: &Place) -> bool {
        let (Place::File { path, .. } | Place::Block { path }) = place.clone() else { return false };
        let Some(held) = self.held.clone().filter(|_| matches!(self.state, DiskState::Ready(_))) else { return false };
        blocking(move || health::detachment(&held, &path).is_none()).await.unwrap_or(false)
    }

    /// Closes the device at the old location. Fails if the disk is in use there.
    async fn close_old_location(&mut self) -> Result<(), AgentError> {
        let is_lost =
            matches!(&self.state, DiskState::NotReady(away) if away.lasting || away.reason == DiskReason::Unreachable);
        if let Some(plane) = self.plane().ok().filter(|_| !is_lost)
            && self.attach(&plane).store().await?.is_some()
        {
            let node = &self.context.node;
            let name = self.name();
            return Err(AgentError::Forbidden(format!(
                "disk '{name}' is open on another device than the one at its new location; to switch to a \
                 duplicate, run `addax disk release {node} {name}`, copy the disk, and import the duplicate"
            )));
        }
        // Keep the lock until the data plane has closed the device, so that no other process opens it meanwhile.
        self.close().await?;
        self.held = None;
        self.found = None;
        self.set_not_ready(NotReady::transient(DiskReason::Starting, "the disk is being opened"));
        Ok(())
    }

    async fn remove(&mut self, release: bool) -> Result<(), AgentError> {
        // Block new replicas before the first await, or one could be created on the disk while it is being closed.
        self.table.begin_removal(self.name(), release)?;
        let result = self.forget().await;
        self.table.end_removal(self.name(), result.is_ok());
        if result.is_ok() {
            self.remove_unused_file().await;
            self.held = None;
            self.monitor = None;
            // A released disk may return with its replicas.
            if let Some(file) = self.plane().ok().filter(|_| !release).and_then(|plane| self.cache_file(&plane)) {
                file.remove().await;
            }
            self.context.hub.remove(Key::Disk(self.name().to_owned()));
            tracing::info!(disk = %self.name(), "forgotten");
        }
        result
    }

    /// Deletes the file that this task has created, if the disk never had an lvstore.
    async fn remove_unused_file(&mut self) {
        let Some((path, made)) = self.made_file.take().filter(|_| self.known_lvstore().is_none()) else { return };
        if let Ok(Err(error)) = blocking(move || probe::remove_unused_file(&path, made)).await {
            tracing::warn!(disk = %self.name(), %error, "cannot delete the unused disk file");
        }
    }

    /// Returns the path and, if the file exists, the inode of a disk file that the agent may create.
    async fn new_file(&self) -> Option<(PathBuf, Option<(u64, u64)>)> {
        let Place::File { path, size: 1.. } = self.record.desired.place.clone() else { return None };
        if self.known_lvstore().is_some() || !self.record.desired.create {
            return None;
        }
        blocking(move || (path.clone(), probe::inode(&path))).await.ok()
    }

    async fn forget(&self) -> Result<(), AgentError> {
        // Close first. Without the record, a restarted agent would not know that the data plane has the device open.
        self.close().await?;
        self.records.remove(self.name()).await
    }

    /// Closes the device, and fails until its next user is safe from earlier writes (rule 40).
    async fn close(&self) -> Result<(), AgentError> {
        self.close_in_data_plane().await?;
        let (Place::File { path, .. } | Place::Block { path }) = &self.record.desired.place else { return Ok(()) };
        let is_other_device = matches!(
            &self.state,
            DiskState::NotReady(NotReady { reason: DiskReason::DiskChanged | DiskReason::DeviceChanged, .. })
        );
        // The claim shares its open file, and with it the write lock, with the earlier writes.
        self.claim.release();
        let path = self.held.as_deref().map_or_else(|| path.clone(), health::handle_path);
        if is_other_device || !self.record.was_opened() || drain::wait(&path, None).await? {
            return Ok(());
        }
        let waited = self.draining_since.map(|since| since.elapsed()).unwrap_or_default();
        Err(AgentError::Unavailable(format!("cannot close disk '{}': {}", self.name(), drain::state(waited).message)))
    }

    async fn close_in_data_plane(&self) -> Result<(), AgentError> {
        match self.plane() {
            Ok(plane) => Ok(self.attach(&plane).close().await?),
            // An exited data plane has nothing open, and its successor will not be given this disk.
            Err(_) if self.context.plane.borrow().ended => {
                if let Place::Pci { address } = &self.record.desired.place {
                    pci::release(address).await;
                }
                Ok(())
            }
            Err(away) => {
                let text = format!("cannot determine whether the disk is still open: {}", away.message);
                Err(AgentError::Unavailable(text))
            }
        }
    }

    // --- the lvstore ---

    fn attach<'a>(&'a self, plane: &'a Plane) -> Attach<'a> {
        Attach { plane, record: &self.record, node: &self.context.node, claim: &self.claim, via: None }
    }

    fn known_lvstore(&self) -> Option<Uuid> {
        self.record.identity.as_ref().map(|identity| identity.lvstore).or(self.record.desired.uuid)
    }

    fn cache_file(&self, plane: &Plane) -> Option<CacheFile> {
        self.known_lvstore().map(|lvstore| CacheFile::new(&plane.runtime_dir, lvstore))
    }

    /// Returns whether the device can only be inspected by opening it.
    fn probe_requires_attach(&self) -> bool {
        matches!(self.record.desired.place, Place::Nvme { .. })
    }

    fn is_pci(&self) -> bool {
        matches!(self.record.desired.place, Place::Pci { .. })
    }

    /// Reconciles the disk with its spec as far as currently possible.
    async fn settle(&mut self) {
        self.step(true).await;
    }

    /// Reconciles the disk. Unless `thorough` is set, skips the calls whose cost grows with the number of replicas.
    async fn step(&mut self, thorough: bool) {
        self.advance(thorough).await;
        self.checked = Instant::now();
        if thorough {
            self.looked = self.checked;
        }
    }

    async fn advance(&mut self, thorough: bool) {
        let draining_since = self.draining_since.take().unwrap_or_else(Instant::now);
        let plane = match self.plane() {
            Ok(plane) => plane,
            Err(away) => return self.set_not_ready(away),
        };
        let ready = match &self.state {
            DiskState::Ready(ready) => Some(ready.clone()),
            DiskState::NotReady(_) => None,
        };
        // A `ReadyDisk` is bound to one connection to one data-plane process. After a restart or a reconnect, the disk
        // is opened again.
        let is_same =
            |ready: &Arc<ReadyDisk>| ready.plane.instance == plane.instance && !ready.plane.client.is_closed();
        if let Some(ready) = ready.filter(is_same) {
            let still = self.recheck(&ready, thorough).await;
            self.lost = if matches!(still, Ok(LvstoreCheck::Lost(_))) { self.lost + 1 } else { 0 };
            match still {
                Ok(LvstoreCheck::Open(store)) if store.faults.cache_lost => self.lose_cache(),
                Ok(LvstoreCheck::Open(store)) => {
                    self.check(&ready, &store, thorough).await;
                    if !self.has_lost_cache {
                        return;
                    }
                }
                Ok(LvstoreCheck::Reopened) => tracing::warn!(disk = %self.name(), "the device was briefly unavailable"),
                Ok(LvstoreCheck::Lost(_)) if self.lost < LOST_CHECKS => return,
                Ok(LvstoreCheck::Lost(refusal)) => return self.set_not_ready(refusal.away),
                // Let the kernel finish removing the drive before its driver is changed.
                Ok(LvstoreCheck::Gone(away)) if self.is_pci() => return self.set_not_ready(away),
                Ok(LvstoreCheck::Gone(away)) => {
                    self.set_not_ready(away);
                    self.record_removal(&plane).await;
                }
                Err(error) => return tracing::warn!(disk = %self.name(), %error, "cannot check the disk"),
            }
        }
        self.lost = 0;
        self.monitor = None;
        match self.open_watched(&plane).await {
            Ok((store, block_bytes)) => self.ready(plane, store, block_bytes).await,
            Err(refusal) if refusal.is_draining => {
                self.draining_since = Some(draining_since);
                self.set_not_ready(drain::state(draining_since.elapsed()));
            }
            Err(refusal) => {
                self.fingerprint = refusal.fingerprint;
                self.found = refusal.found;
                if [DiskReason::DiskChanged, DiskReason::DeviceChanged].contains(&refusal.away.reason) {
                    // Unlock the device. The device may belong to another disk, whose spec is about to be updated to
                    // this path.
                    self.held = None;
                }
                self.set_not_ready(refusal.away);
            }
        }
    }

    /// Checks that the lvstore is still open and unchanged.
    async fn recheck(&self, ready: &ReadyDisk, thorough: bool) -> Result<LvstoreCheck, RpcError> {
        let attach = self.attach(&ready.plane);
        let store = match attach.store().await? {
            Some(store) if store.uuid == ready.store => store,
            Some(store) => {
                let text = format!(
                    "the device holds the lvstore '{}' ({}) instead of {}",
                    store.name, store.uuid, ready.store
                );
                return Ok(LvstoreCheck::Gone(NotReady::lasting(DiskReason::DiskChanged, text)));
            }
            None => {
                return Ok(LvstoreCheck::Gone(NotReady::lasting(
                    DiskReason::DeviceMissing,
                    "the data plane has lost the device",
                )));
            }
        };
        if let Err(refusal) = attach.require_connection().await {
            return Ok(LvstoreCheck::Lost(refusal));
        }
        if !thorough {
            return Ok(LvstoreCheck::Open(store));
        }
        // An export without namespaces shows that the device was briefly gone: the data plane removes a namespace
        // together with its lvol, and does not restore it when the lvol returns.
        let nqns: Vec<String> = self.table.replicas(self.name()).iter().map(|replica| replica_nqn(replica)).collect();
        let subsystems = ready.plane.client.request(method::nvmf_get_subsystems, &None).await?;
        let is_bare = subsystems.iter().any(|found| found.namespaces.is_empty() && nqns.contains(&found.nqn));
        Ok(if is_bare { LvstoreCheck::Reopened } else { LvstoreCheck::Open(store) })
    }

    /// Records that a device which has disappeared may return without the contents of its cache (acknowledgement,
    /// rule 1).
    async fn record_removal(&mut self, plane: &Plane) {
        if let Some(file) = self.cache_file(plane) {
            self.has_lost_cache |= !matches!(blocking(move || file.renew()).await, Ok(Ok(())));
        }
    }

    /// Stops using a disk that has failed a flush.
    fn lose_cache(&mut self) {
        self.has_lost_cache = true;
        self.monitor = None;
        let reloading =
            "the device has failed a flush or reconnected, so the disk is being recovered as after a power loss";
        self.set_not_ready(match self.state {
            DiskState::Ready(_) => NotReady::transient(DiskReason::Starting, reloading),
            DiskState::NotReady(_) => cache::unflushable(),
        });
    }

    /// Like [`Self::open`], but first closes an lvstore that has lost its cache, and has further losses recorded.
    async fn open_watched(&mut self, plane: &Plane) -> Result<(Lvstore, u32), Refusal> {
        let Some(lvstore) = self.known_lvstore() else {
            let (mut store, block_bytes) = self.open(plane).await?;
            self.attach(plane).watch_cache(store.uuid).await?;
            // Until that call, the data plane reported the errors of an earlier disk with this name. The next check reads
            // those of this disk.
            *store.faults = engine_rpc::lvol::DiskFaults::default();
            return Ok((store, block_bytes));
        };
        let file = CacheFile::new(&plane.runtime_dir, lvstore);
        self.attach(plane).watch_cache(lvstore).await?;
        if self.has_lost_cache || self.attach(plane).store().await?.is_some_and(|store| store.faults.cache_lost) {
            if matches!(self.state, DiskState::Ready(_)) {
                self.lose_cache();
            }
            self.has_lost_cache = true;
            // The data plane may have been unable to write the file, and forgets the loss when it closes the lvstore.
            let renewed = file.clone();
            blocking(move || renewed.renew()).await?.map_err(|error| {
                let directory = plane.runtime_dir.display();
                let text =
                    format!("cannot record a failed flush in {directory}: {error}; make that directory writable");
                NotReady::transient(DiskReason::AgentFailed, text)
            })?;
            // A restarted agent takes over the claim before the data plane gives it up.
            self.attach(plane).share_claim().await;
            self.attach(plane).close().await?;
            self.has_lost_cache = false;
        }
        let before = file.clone().read().await;
        let opened = self.open(plane).await;
        // A load that has failed because of a flush does not show that the lvstore is damaged.
        if opened.is_err() && file.read().await != before { Err(cache::unflushable().into()) } else { opened }
    }

    /// Opens the disk and returns its lvstore and block size in bytes.
    async fn open(&mut self, plane: &Plane) -> Result<(Lvstore, u32), Refusal> {
        let was_missing = matches!(self.new_file().await, Some((_, None)));
        let mut held = self.held.take();
        let (device, step) = self.attach(plane).look(&mut held).await;
        self.held = held;
        if was_missing && let Some((path, Some(made))) = self.new_file().await {
            self.made_file = Some((path, made));
        }
        self.device = device;
        let store = match step? {
            Step::Use(store) => store,
            Step::Form { wipe } => self.form(plane, wipe).await?,
        };
        let block_bytes = self.attach(plane).block_size().await?;
        let identity = DiskIdentity { lvstore: store.uuid, device: self.device.clone() };
        if self.record.identity.as_ref() != Some(&identity) || self.record.forming.is_some() {
            // Persist the identity before the disk becomes ready, so that a disk with replicas is never formatted
            // again.
            let record = DiskRecord { identity: Some(identity), forming: None, ..self.record.clone() };
            self.records.put(&record).await?;
            self.record = record;
        }
        Ok((store, block_bytes))
    }

    async fn form(&mut self, plane: &Plane, wipe: bool) -> Result<Lvstore, Refusal> {
        if self.record.forming.as_ref().is_none_or(|forming| forming.device != self.device) {
            // The name must be globally unique, because the disk may later move to another node.
            let lvstore = format!("addax-{}", Uuid::new_v4().simple());
            let forming = Some(PendingFormat { lvstore, device: self.device.clone() });
            let record = DiskRecord { forming, ..self.record.clone() };
            self.records.put(&record).await?;
            self.record = record;
        }
        self.set_not_ready(NotReady::transient(DiskReason::Formatting, "the disk is being formatted"));
        tracing::info!(disk = %self.name(), forming = ?self.record.forming, wipe, "formatting");
        self.attach(plane).form(wipe).await
    }

    async fn ready(&mut self, plane: Arc<Plane>, store: Lvstore, block_bytes: u32) {
        self.fingerprint.clear();
        self.found = None;
        let uuid = store.uuid;
        let name = store.name.clone();
        let cluster_bytes = store.cluster_size;
        let opening = Uuid::new_v4();
        let (volatile, power_cycle) = self.cache(&plane, opening).await;
        let cache = CacheFile::new(&plane.runtime_dir, uuid).read().await;
        let ready = ReadyDisk {
            plane,
            store: uuid,
            store_name: name,
            cluster_bytes,
            block_bytes,
            opening,
            volatile,
            power_cycle,
            had_checksums: store.has_checksums,
            had_damage: !store.damaged.is_empty(),
            cache,
        };
        self.count_errors(&ready, &store).await;
        self.fault = None;
        self.smart = None;
        self.grown_for = 0;
        self.read_smart(&ready.plane).await;
        // Check the device before the state changes, because replicas export their lvols as soon as the disk is ready.
        if !self.check_device(&ready).await {
            return;
        }
        self.add_checksum_table(&ready).await;
        tracing::info!(disk = %self.name(), lvstore = %store.name, uuid = %store.uuid, "the disk is ready");
        self.state = DiskState::Ready(Arc::new(ready));
        self.table.set_state(self.name(), self.state.clone());
        self.measure().await;
    }

    // --- health and growth ---

    /// The periodic check of an open disk.
    async fn check(&mut self, ready: &ReadyDisk, store: &Lvstore, thorough: bool) {
        let grown_for = self.grown_for;
        self.count_errors(ready, store).await;
        if thorough {
            self.read_smart(&ready.plane).await;
        }
        if !self.check_device(ready).await {
            return;
        }
        if thorough || self.grown_for != grown_for {
            self.delete_damaged(ready).await;
            if !store.has_checksums || self.table_error.is_some() || self.grown_for != grown_for {
                self.add_checksum_table(ready).await;
            }
        }
        let has_changed = used_bytes(store) != self.usage.used
            || store.failed_reads() != self.usage.read_errors
            || self.settled_file_system() != self.usage.file_system;
        if thorough || self.grown_for != grown_for || (has_changed && self.measured.elapsed() >= REPORT) {
            self.measure().await;
        }
        self.publish();
    }

    async fn count_errors(&mut self, ready: &ReadyDisk, store: &Lvstore) {
        self.record.errors.observe(&ready.plane.instance, &store.faults);
        if self.record.errors != self.saved_errors {
            match self.records.put(&self.record).await {
                Ok(()) => self.saved_errors.clone_from(&self.record.errors),
                Err(error) => tracing::warn!(disk = %self.name(), %error, "cannot save the error counts yet"),
            }
        }
    }

    /// Deletes the damaged lvols that the spec names.
    async fn delete_damaged(&mut self, ready: &ReadyDisk) {
        let desired = &self.record.desired;
        if let Err(error) = ready.delete_damaged(|lvol| desired.delete_damaged.contains(&damage::id(lvol))).await {
            tracing::warn!(disk = %self.name(), %error, "cannot delete a damaged lvol yet");
        }
    }

    /// Adds or extends the checksum table, if the disk is healthy.
    async fn add_checksum_table(&mut self, ready: &ReadyDisk) {
        let result = match self.attach(&ready.plane).store().await {
            Ok(Some(store)) if self.fault.is_none() => {
                let is_missing = !store.has_checksums || self.table_error.is_some();
                let bytes = store.total_data_clusters * store.cluster_size;
                if let Some(error) = checksums::shortage(bytes, self.file_system).filter(|_| is_missing) {
                    return self.table_error = Some(error);
                }
                checksums::add(ready, &store).await
            }
            result => result.map(drop),
        };
        // A lost connection says nothing about the table, and the next opening of the disk tries again.
        self.table_error = result.err().filter(|_| !ready.plane.client.is_closed()).map(|error| error.to_string());
        if let Some(error) = &self.table_error {
            tracing::warn!(disk = %self.name(), error, "cannot allocate the checksum table yet");
        }
    }

    /// Updates the health of a PCIe drive. The previous values remain if the drive does not respond.
    async fn read_smart(&mut self, plane: &Plane) {
        let attach = self.attach(plane);
        let Some(drive) = attach.drive() else { return };
        match drive.info().await {
            Ok(info) => self.smart = Some(info.health(self.smart.take())),
            Err(error) => tracing::warn!(disk = %self.name(), %error, "cannot read the drive's SMART log"),
        }
    }

    /// Acts on the health and the size of the device. Returns false if the device was lost.
    async fn check_device(&mut self, ready: &ReadyDisk) -> bool {
        let report = match self.attach(&ready.plane).local() {
            Some((path, _)) => self.check_local(ready, &path).await,
            None => self.check_through_plane(ready).await,
        };
        let Some(Report { health, size, file_system, unreadable }) = report else { return true };
        unreadable.into_iter().for_each(|offset| self.record.errors.add_unreadable(offset, PAGE_SIZE as u64));
        let fault = match health {
            Health::Healthy => self.smart.as_ref().and_then(smart::fault),
            Health::AtRisk(away) => Some(away),
            Health::CacheLost => {
                self.lose_cache();
                return false;
            }
            Health::Lost(away) => {
                self.record_removal(&ready.plane).await;
                self.close_lost(&ready.plane, away).await;
                return false;
            }
        };
        match &fault {
            _ if fault == self.fault => {}
            Some(NotReady { reason, message, .. }) => {
                tracing::error!(disk = %self.name(), %reason, message, "the disk is at risk")
            }
            None => tracing::info!(disk = %self.name(), "the disk is healthy again"),
        }
        self.fault = fault;
        self.file_system = file_system.or(self.file_system);
        // An imported lvstore with larger blocks holds no replicas, and is left as it is.
        let may_grow = self.fault.is_none() && BLOCK_SIZE.is_multiple_of(ready.block_bytes);
        if let Some(size) = size.filter(|size| may_grow && *size != self.grown_for) {
            self.grow(ready, size).await;
        }
        true
    }

    async fn check_local(&mut self, ready: &ReadyDisk, path: &Path) -> Option<Report> {
        if self.held.is_none() {
            self.held = self.attach(&ready.plane).hold_open(ready.store).await;
        }
        let Some(held) = self.held.clone() else {
            let reason = if tokio::fs::metadata(path).await.is_ok() {
                DiskReason::DeviceReplaced
            } else {
                DiskReason::DeviceUnlinked
            };
            return Some(Health::AtRisk(health::detached(reason, path, "no longer leads to the disk's device")).into());
        };
        if (self.monitor.is_none() || !self.claim.is_held())
            && let Err(refusal) = self.attach(&ready.plane).claim_device(&health::handle_path(&held)).await
            && self.monitor.is_none()
        {
            tracing::warn!(disk = %self.name(), reason = %refusal.away.reason, "cannot claim the open device yet");
        }
        let flush = cache::flush(ready.clone());
        self.monitor.get_or_insert_with(|| Monitor::new(held, path, ready.store)).poll(flush).await
    }

    async fn check_through_plane(&self, ready: &ReadyDisk) -> Option<Report> {
        let attach = self.attach(&ready.plane);
        let place = Path::new(if self.is_pci() { "the drive" } else { "the remote namespace" });
        let mut health = Health::Healthy;
        // A bad result counts only if the second read confirms it.
        for _ in 0..2 {
            health = match attach.read_super_blocks().await {
                Ok(head) if SuperBlock::find(&head).is_ok() => Health::Healthy,
                Ok(head) if head.starts_with(&[probe::UNREADABLE; PAGE_SIZE]) => {
                    Health::AtRisk(health::failed(place, "the super block is unreadable"))
                }
                Ok(_) => Health::Lost(health::overwritten(place)),
                Err(error) => Health::AtRisk(health::failed(place, error)),
            };
            if health == Health::Healthy {
                break;
            }
        }
        // A lost connection is transient and is reported separately.
        attach.require_connection().await.ok()?;
        Some(Report { size: attach.size().await.ok(), ..health.into() })
    }

    /// Closes a device that no longer returns correct data. If that fails, the next check of the device tries again.
    async fn close_lost(&mut self, plane: &Plane, away: NotReady) {
        let overwritten = self.monitor.take().filter(|_| away.reason == DiskReason::DeviceOverwritten);
        // Publish the state first, so that the replicas stop using the disk even if closing it fails.
        self.set_not_ready(away);
        if let Some(monitor) = &overwritten {
            monitor.condemn().await;
        }
        if let Err(error) = self.attach(plane).close().await {
            return tracing::warn!(disk = %self.name(), %error, "cannot close the lost device");
        }
        // Mark the device again. If a disk image was copied onto it after the first mark, that image is no longer
        // trustworthy either, because closing the lvstore has written to it.
        if let Some(monitor) = &overwritten {
            monitor.condemn().await;
        }
    }

    /// Grows the lvstore to a device of `size` bytes. A failure is reported, and tried again at the next check.
    async fn grow(&mut self, ready: &ReadyDisk, size: u64) {
        let grown = self.attach(&ready.plane).grow(&ready.store).await;
        if grown.is_ok() {
            self.grown_for = size;
        }
        self.expansion_error = match grown {
            Ok(true) => String::new(),
            Ok(false) => format!(
                "the device has {} MiB, which is more than the metadata of its lvstore can describe. To use all of it, evict \
                 the disk, remove it, and create it again",
                size >> 20
            ),
            Err(error) => format!("the lvstore cannot grow to the size of its device (retrying): {error}"),
        };
    }

    /// Returns whether the disk has a volatile cache, and its [`ReadyDisk::power_cycle`].
    async fn cache(&self, plane: &Plane, opening: Uuid) -> (bool, Option<String>) {
        if let Some(drive) = self.attach(plane).drive()
            && let Some((volatile, power_cycle)) = drive.cache().await
        {
            return (volatile, Some(power_cycle));
        }
        match self.record.desired.place.clone() {
            // A file system also caches file metadata in memory.
            Place::File { .. } => (true, None),
            Place::Block { path } => {
                let read = blocking(move || Ok::<_, AgentError>(probe::has_cache(&path))).await;
                // If in doubt, assume a volatile cache. The opposite mistake would hide the loss of unflushed writes.
                (read.and_then(|read| read).unwrap_or(true), None)
            }
            Place::Nvme { .. } | Place::Pci { .. } => (true, Some(opening.simple().to_string())),
        }
    }

    fn set_not_ready(&mut self, away: NotReady) {
        if away.lasting {
            // The operator may have to wipe or repair the device.
            self.claim.release();
        }
        let known = matches!(&self.state, DiskState::NotReady(before) if *before == away);
        if !known {
            if away.reason != DiskReason::DataPlaneDown && away.reason != DiskReason::Formatting {
                tracing::warn!(disk = %self.name(), reason = %away.reason, message = %away.message, "the disk cannot be used");
            }
            self.state = DiskState::NotReady(away);
            self.table.set_state(self.name(), self.state.clone());
        }
        self.publish();
    }

    // --- usage ---

    /// Measures the disk's usage and publishes it.
    async fn measure(&mut self) {
        let started = Instant::now();
        self.update_usage().await;
        self.measured = started;
        self.next_measure = Instant::now() + started.elapsed() * (MEASURE_SHARE - 1);
    }

    async fn update_usage(&mut self) {
        if let DiskState::Ready(ready) = &self.state {
            match self.count(ready).await {
                Ok((usage, listing)) => {
                    self.listing = Some(listing);
                    if usage != *self.usage {
                        self.usage = Arc::new(usage);
                        self.table.set_usage(self.name(), self.usage.clone());
                    }
                }
                Err(error) => tracing::warn!(disk = %self.name(), %error, "cannot list the lvols"),
            }
        }
        self.publish();
    }

    async fn count(&self, ready: &ReadyDisk) -> Result<(Usage, Listing), RpcError> {
        let client = &ready.plane.client;
        let gone = || RpcError::Answer { method: "bdev_lvol_get_lvstores".to_owned(), reason: "no lvstore".to_owned() };
        let store = self.attach(&ready.plane).store().await?.ok_or_else(gone)?;
        let ledger = self.table.ledger(self.name());
        let listing = ledger.list(ready, true).await?;
        let mut lvols = client.lvols_of(&store.uuid).await?;
        lvols.retain(|lvol| !lvol.is_dropped);
        let replicas = self.table.replicas(self.name());
        let bytes = |clusters: u64| clusters.saturating_mul(store.cluster_size);
        let names = OwnNames::of(&replicas);
        let (own, others): (Vec<Lvol>, Vec<Lvol>) = lvols.into_iter().partition(|lvol| names.have(&lvol.name));
        let is_snapshot = |lvol: &&Lvol| lvol.is_snapshot || is_snapshot_lvol(&lvol.name) || is_part_lvol(&lvol.name);
        let snapshots = own.iter().filter(is_snapshot).map(|lvol| bytes(lvol.num_allocated_clusters)).sum();
        let suspected = own.iter().filter(|lvol| !lvol.suspected.is_empty());
        let suspected = suspected.map(|lvol| (lvol.name.clone(), lvol.suspected.clone())).collect();
        let allocated: BTreeMap<String, u64> =
            own.into_iter().map(|lvol| (lvol.name, bytes(lvol.num_allocated_clusters))).collect();
        let sizes = if others.is_empty() { BTreeMap::new() } else { client.bdev_sizes().await? };
        let unmanaged = others.into_iter().map(|lvol| Unmanaged {
            // An lvol that cannot be opened has no bdev, so use its allocated size.
            size: sizes.get(&lvol.uuid.to_string()).copied().unwrap_or(bytes(lvol.num_allocated_clusters)),
            allocated: bytes(lvol.num_allocated_clusters),
            name: lvol.name,
            uuid: lvol.uuid,
            is_snapshot: lvol.is_snapshot,
        });
        let size = bytes(store.total_data_clusters);
        let used = used_bytes(&store);
        let file_system = if used == self.usage.used { self.settled_file_system() } else { self.file_system };
        let usage = Usage {
            freed: ledger.freed(&listing),
            size,
            used,
            file_system,
            allocated,
            snapshots,
            suspected,
            read_errors: store.failed_reads(),
            unmanaged: unmanaged.collect(),
            format: FORMAT_REDUNDANT,
            checksums: ChecksumTable::of(&store, &self.context.node, self.name(), self.table_error.as_deref()),
            damaged: store.damaged,
        };
        Ok((usage, listing))
    }

    fn settled_file_system(&self) -> Option<FileSystem> {
        self.file_system.map(|space| space.settled(self.usage.file_system))
    }

    fn publish(&self) {
        let mut disk = pb::Disk {
            name: self.name().to_owned(),
            spec: Some(status::desired(&self.record.desired)),
            device: self.device.clone(),
            fingerprint: self.fingerprint.clone(),
            errors: Some(self.record.errors.to_message()),
            progress: self.context.hub.disk(self.name()).and_then(|disk| disk.progress),
            ..pb::Disk::default()
        };
        let recorded = self.record.identity.as_ref().map(|identity| identity.lvstore);
        let is_offered = matches!(&self.state, DiskState::NotReady(away) if away.reason == DiskReason::LvstoreFound);
        disk.uuid = recorded.or(self.found.filter(|_| is_offered)).map(|uuid| uuid.to_string()).unwrap_or_default();
        disk.found_uuid = self.found.map(|uuid| uuid.to_string()).unwrap_or_default();
        match &self.state {
            DiskState::Ready(ready) => {
                disk.cluster_bytes = ready.cluster_bytes;
                disk.block_bytes = ready.block_bytes;
                disk.lvstore = ready.store_name.clone();
                disk.expansion_error = self.expansion_error.clone();
                disk.format = self.usage.format.to_owned();
                disk.smart = self.smart.clone();
                if let Some(fault) = &self.fault {
                    disk.reason = fault.reason.to_string();
                    disk.message = fault.message.clone();
                }
            }
            DiskState::NotReady(away) => {
                disk.reason = away.reason.to_string();
                disk.message = away.message.clone();
            }
        }
        status::usage(&mut disk, &self.usage);
        let ledger = self.table.ledger(self.name());
        ledger.configure(&self.context.node, &disk, &self.usage);
        disk.account = self.listing.as_ref().and_then(|listing| ledger.account(listing));
        self.context.hub.set(Key::Disk(self.name().to_owned()), Object::Disk(disk));
    }
}

fn used_bytes(store: &Lvstore) -> u64 {
    store.total_data_clusters.saturating_sub(store.free_clusters).saturating_mul(store.cluster_size)
}
