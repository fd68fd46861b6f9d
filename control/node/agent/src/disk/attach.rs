//! Opens the lvstore of a declared disk, after deciding whether the device may be used or formatted.
//!
//! [`Attach`] inspects the device and the data plane, and [`decide_use`] decides whether to open, format or reject the
//! device. The agent reads local devices itself, including the lvstore name, and the data plane opens only accepted
//! devices, because opening an lvstore writes to it. A remote namespace can only be inspected by having the data plane
//! open it. A PCIe drive is inspected as a local block device, before it is taken from the kernel (see `pci`).
//!
//! *Invariants.*
//! - [`Step::Form`] is returned only for a disk that has no recorded identity and may be formatted. Its device must be
//!   empty, match the fingerprint in the erase permission, or hold the unnamed lvstore left by this agent's interrupted
//!   format.
//! - An lvstore in another format than the redundant one is neither used nor written to (ADR 100).
//! - A local device is probed again immediately before it is written.
//! - An lvstore that was created elsewhere on a local device is opened only if the spec names its UUID, which confirms
//!   that no other node uses it.
//! - If the path no longer leads to the device, the device is reopened through the agent's file handle, because that
//!   handle may be all that keeps a deleted disk file alive.
//!
//! *Failures.* On a [`Refusal`], the device is closed, and the operation can be retried.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use addax_api::reason::DiskReason;
use blobstore_format::{PAGE_SIZE, SuperBlock};
use engine_rpc::lvol::GetActivity;
use engine_rpc::lvstore::{DISK_BYTES_LIMIT, LvstoreFormat};
use engine_rpc::method;
use engine_rpc::request::Name;
use uuid::Uuid;

use super::cache::CacheFile;
use super::claim::DeviceClaim;
use super::pci::Drive;
use super::probe::{self, Content, ProbeError, Store};
use super::{NotReady, drain, health};
use crate::error::{AgentError, blocking};
use crate::keys::Keys;
use crate::rpc::{AttachParams, Lvstore, RpcError};
use crate::state::{BLOCK_SIZE, DiskRecord, Place};
use crate::supervise::Plane;

/// Deadline of connecting to a remote namespace.
const CONNECT_DEADLINE: Duration = Duration::from_secs(10);

/// Why a disk is not used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    pub(super) away: NotReady,
    /// Fingerprint of the device's contents, if the contents are the reason.
    pub(super) fingerprint: String,
    /// The lvstore that is on the device.
    pub(super) found: Option<Uuid>,
    /// Whether the disk waits for the writes of an earlier data plane.
    pub(super) is_draining: bool,
}

impl Refusal {
    fn draining() -> Self {
        Self { is_draining: true, ..drain::state(Duration::ZERO).into() }
    }
}

impl From<NotReady> for Refusal {
    fn from(away: NotReady) -> Self {
        Self { away, fingerprint: String::new(), found: None, is_draining: false }
    }
}

impl From<RpcError> for Refusal {
    fn from(error: RpcError) -> Self {
        NotReady::transient(DiskReason::DataPlaneFailed, error).into()
    }
}

impl From<AgentError> for Refusal {
    fn from(error: AgentError) -> Self {
        NotReady::transient(DiskReason::AgentFailed, error).into()
    }
}

impl From<ProbeError> for Refusal {
    fn from(error: ProbeError) -> Self {
        let reason = match &error {
            ProbeError::Missing(_) => DiskReason::DeviceMissing,
            ProbeError::WrongKind { .. } => DiskReason::WrongKind,
            ProbeError::InUse(_) => DiskReason::DeviceInUse,
            ProbeError::Io { .. } => DiskReason::DeviceFailed,
        };
        NotReady::lasting(reason, error).into()
    }
}

/// What to do with a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Use the existing lvstore.
    Use(Lvstore),
    /// Format the disk. If `wipe` is set, zero both ends first.
    Form { wipe: bool },
}

/// Observed contents of a device without a recorded identity.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Seen {
    /// Contents of a local device, which is not open.
    Local(Content),
    /// A remote device, which is open, and its lvstore if it has one.
    Remote { store: Option<Lvstore>, fingerprint: String },
}

/// The decision about a device.
#[derive(Clone, Debug, PartialEq, Eq)]
enum UseDecision {
    Form {
        wipe: bool,
    },
    /// The device holds this lvstore, which may be opened.
    Open {
        uuid: Uuid,
        name: String,
    },
    Refuse(Refusal),
}

/// Returns the name of a disk's base bdev.
fn base_bdev(record: &DiskRecord) -> String {
    base_bdev_at(&record.desired.name, &record.desired.place)
}

pub(super) fn base_bdev_at(disk: &str, place: &Place) -> String {
    match place {
        Place::Nvme { nsid, .. } => format!("dn.{disk}n{nsid}"),
        _ => format!("d.{disk}"),
    }
}

fn controller(record: &DiskRecord) -> String {
    format!("dn.{}", record.desired.name)
}

/// Decides how to handle a disk without a recorded identity. `device` is the identity of its device.
fn decide_use(record: &DiskRecord, device: &str, seen: Seen) -> UseDecision {
    let desired = &record.desired;
    let may_erase = |print: &str| desired.create && !print.is_empty() && desired.erase == print;
    let refuse = |reason, message: String, fingerprint: String| {
        UseDecision::Refuse(Refusal { fingerprint, ..NotReady::lasting(reason, message).into() })
    };
    let has_pending_format = pending_format(record, device).is_some();
    match seen {
        Seen::Local(Content::Empty) if desired.create => UseDecision::Form { wipe: false },
        Seen::Local(Content::Empty) => refuse(
            DiskReason::NoLvstore,
            "the device is empty: there is no lvstore to import".to_owned(),
            String::new(),
        ),
        Seen::Local(Content::Blobstore { fingerprint, .. } | Content::Other { fingerprint, .. })
            if may_erase(&fingerprint) =>
        {
            UseDecision::Form { wipe: true }
        }
        Seen::Local(Content::Other { what, fingerprint }) => refuse(
            DiskReason::NotEmpty,
            format!("the device holds {what}; only an empty device is formatted"),
            fingerprint,
        ),
        Seen::Local(Content::Blobstore { store: Store::Unsupported(format), fingerprint }) => {
            refuse(DiskReason::UnsupportedFormat, format.to_string(), fingerprint)
        }
        Seen::Local(Content::Blobstore { store: Store::Named(names), fingerprint }) => {
            match decide_lvstore_use(record, device, names.uuid, &names.name, fingerprint) {
                UseDecision::Open { uuid, name } if pending_format(record, device) != Some(name.as_str()) => {
                    let text = format!(
                        "the device holds the lvstore '{name}' ({uuid}), which is used once it is requested by UUID"
                    );
                    UseDecision::Refuse(Refusal {
                        found: Some(uuid),
                        ..NotReady::lasting(DiskReason::LvstoreFound, text).into()
                    })
                }
                decision => decision,
            }
        }
        // This agent's format was interrupted. Wiping loses no data, because this lvstore has no name yet and therefore
        // was never used.
        Seen::Local(Content::Blobstore { store: Store::Unfinished, .. }) if has_pending_format && desired.create => {
            UseDecision::Form { wipe: true }
        }
        Seen::Local(Content::Blobstore { fingerprint, .. }) => refuse(
            DiskReason::Corrupted,
            "the device holds a blobstore that cannot be opened as an lvstore".to_owned(),
            fingerprint,
        ),
        // An lvstore that the data plane has open cannot be erased, so offer no fingerprint.
        Seen::Remote { store: Some(store), .. } => {
            decide_lvstore_use(record, device, store.uuid, &store.name, String::new())
        }
        Seen::Remote { store: None, fingerprint } if may_erase(&fingerprint) => UseDecision::Form { wipe: false },
        Seen::Remote { store: None, fingerprint } => {
            let text = "no lvstore was recognized on the device, but it may hold other or damaged data".to_owned();
            refuse(DiskReason::ContentUnknown, text, fingerprint)
        }
    }
}

/// Like [`decide_use`], for a device that holds an lvstore.
fn decide_lvstore_use(record: &DiskRecord, device: &str, uuid: Uuid, name: &str, fingerprint: String) -> UseDecision {
    if pending_format(record, device) == Some(name) || !record.desired.create {
        return UseDecision::Open { uuid, name: name.to_owned() };
    }
    let text = format!("the device holds the lvstore '{name}' ({uuid}): import it, or erase it");
    UseDecision::Refuse(Refusal {
        fingerprint,
        found: Some(uuid),
        ..NotReady::lasting(DiskReason::NotEmpty, text).into()
    })
}

/// Rejects an lvstore in another format that a data plane of version 0.2 has opened.
fn require_redundant(step: Step) -> Result<Step, Refusal> {
    match &step {
        Step::Use(store) if !store.is_redundant => {
            let text = format!(
                "the lvstore '{}' does not have the redundant format; return this node to version 0.2, and follow the \
                 advice of `addax pre-upgrade`",
                store.name
            );
            Err(NotReady::lasting(DiskReason::UnsupportedFormat, text).into())
        }
        _ => Ok(step),
    }
}

/// Rejects a device that is too large to be formatted.
fn require_size(bytes: u64) -> Result<(), Refusal> {
    if bytes < DISK_BYTES_LIMIT {
        return Ok(());
    }
    let text = format!(
        "the device has {} TiB, but a disk must be smaller than {} TiB, so it was not formatted; divide it into \
         partitions or logical volumes, and add each as a disk",
        bytes >> 40,
        DISK_BYTES_LIMIT >> 40
    );
    Err(NotReady::lasting(DiskReason::UnsupportedFormat, text).into())
}

/// Returns the name of the lvstore whose creation was started on this device, if any.
fn pending_format<'a>(record: &'a DiskRecord, device: &str) -> Option<&'a str> {
    record.forming.as_ref().filter(|forming| forming.device == device).map(|forming| forming.lvstore.as_str())
}

/// Operations on one disk through one data plane.
pub(super) struct Attach<'a> {
    pub(super) plane: &'a Plane,
    pub(super) record: &'a DiskRecord,
    pub(super) node: &'a str,
    pub(super) claim: &'a DeviceClaim,
    /// An alternative path through which to open a local device. If `None`, the disk's configured path is used.
    /// A PCIe drive counts as a local device only while this is its block device.
    pub(super) via: Option<PathBuf>,
}

/// Number of retries while a device is locked, for example by a previous agent that is still exiting.
const LOCK_RETRIES: u32 = 20;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Opens and locks a local device.
async fn hold(path: &Path) -> Result<Arc<File>, Refusal> {
    let mut tries = 0;
    loop {
        let wanted = path.to_owned();
        match blocking(move || probe::hold(&wanted)).await? {
            Ok(file) => return Ok(Arc::new(file)),
            Err(ProbeError::InUse(_)) if tries < LOCK_RETRIES => tries += 1,
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(LOCK_RETRY_INTERVAL).await;
    }
}

impl Attach<'_> {
    /// Returns the identity of the device, if it could be read, and the next step.
    pub(super) async fn look(&self, held: &mut Option<Arc<File>>) -> (String, Result<Step, Refusal>) {
        let (device, step) = self.next_step(held).await;
        (device, step.and_then(require_redundant))
    }

    async fn next_step(&self, held: &mut Option<Arc<File>>) -> (String, Result<Step, Refusal>) {
        if let Some(open) = self.open_already().await {
            let recorded = self.record.identity.as_ref().map(|identity| identity.device.clone());
            let device = match recorded {
                Some(device) => device,
                None => self.device().await.unwrap_or_default(),
            };
            if let (None, Ok(store)) = (&held, &open) {
                *held = self.hold_open(store.uuid).await;
            }
            return (device, open.map(Step::Use));
        }
        if let (Some(file), Some(identity)) = (&held, &self.record.identity)
            && let Some(step) = self.reopen_detached(file, identity.lvstore).await
        {
            return (identity.device.clone(), step);
        }
        let Some(drive) = self.drive() else { return self.inspect(held).await };
        match drive.inspect().await {
            // The lock is not kept, because the block device disappears when the drive is opened.
            Ok(device) => Attach { via: Some(device), ..*self }.inspect(&mut None).await,
            Err(refusal) => (String::new(), Err(refusal)),
        }
    }

    /// Returns the disk's PCIe drive, or `None` for another type of disk.
    pub(super) fn drive(&self) -> Option<Drive<'_>> {
        let Place::Pci { address } = &self.record.desired.place else { return None };
        Some(Drive { plane: self.plane, address, controller: controller(self.record), bdev: base_bdev(self.record) })
    }

    /// Like [`Self::look`], for the device that is now at the disk's location.
    async fn inspect(&self, held: &mut Option<Arc<File>>) -> (String, Result<Step, Refusal>) {
        let device = match self.device().await {
            Ok(device) => device,
            Err(refusal) => return (String::new(), Err(refusal)),
        };
        let step = match self.hold(held).await {
            Ok(()) => self.decide(&device).await,
            // Return without closing the device, because the disk or agent that holds the lock may be using it.
            Err(refusal) => return (device, Err(refusal)),
        };
        // Close the device only after a persistent error. After a transient one, replicas may still be using it.
        if step.as_ref().is_err_and(|refusal| refusal.away.lasting)
            && let Err(error) = self.close().await
        {
            tracing::warn!(disk = %self.record.desired.name, %error, "cannot close a device that is not used");
        }
        (device, step)
    }

    /// Returns the expected lvstore if the data plane already has it open, for example from before an agent restart.
    /// The lvstore was checked when it was opened, and replicas may be using it. Returns `None` if no lvstore is
    /// expected or open.
    async fn open_already(&self) -> Option<Result<Lvstore, Refusal>> {
        let expected = self.expected_store().ok()??;
        match self.store().await {
            Ok(found) => {
                let store = found.filter(|store| store.uuid == expected)?;
                // Keep the lvstore open while disconnected. Its I/O resumes when the target returns.
                Some(self.require_connection().await.map(|()| store))
            }
            Err(error) => Some(Err(error.into())),
        }
    }

    /// Returns a handle to the local device on which the data plane has the lvstore open.
    pub(super) async fn hold_open(&self, lvstore: Uuid) -> Option<Arc<File>> {
        let (path, _) = self.local()?;
        let pid = self.plane.process.pid;
        let found = blocking(move || health::find_open(pid, &path, lvstore)).await.ok()??;
        match hold(&found).await {
            Ok(file) => Some(file),
            Err(refusal) => {
                tracing::warn!(disk = %self.record.desired.name, reason = %refusal.away.reason, "cannot lock the open disk");
                blocking(move || File::open(found)).await.ok()?.ok().map(Arc::new)
            }
        }
    }

    /// Opens the lvstore through `held` if the disk's path no longer refers to the held device. Returns `None` if the
    /// path is still valid or the held device is no longer usable; the caller may then close `held`.
    async fn reopen_detached(&self, held: &Arc<File>, lvstore: Uuid) -> Option<Result<Step, Refusal>> {
        let (path, _) = self.local()?;
        let file = held.clone();
        let via = health::handle_path(held);
        let is_needed = move || {
            health::detachment(&file, &path).is_some()
                && health::holds(&health::handle_path(&file), lvstore).unwrap_or_else(|_| health::is_last_link(&file))
                && health::refuse_condemned(&health::handle_path(&file), lvstore).is_ok()
        };
        match blocking(is_needed).await {
            Ok(true) => Some(Attach { via: Some(via), ..*self }.known(lvstore).await),
            Ok(false) => None,
            Err(error) => Some(Err(error.into())),
        }
    }

    /// Locks the device that is now at the path, which may differ from the previous one.
    async fn hold(&self, held: &mut Option<Arc<File>>) -> Result<(), Refusal> {
        let Some((path, _)) = self.local() else {
            *held = None;
            return Ok(());
        };
        // Only a health check that is still running shares the handle, and its write may be stuck in the device.
        if let Some(shared) = held.as_ref().filter(|file| Arc::strong_count(file) > 1).cloned() {
            let path = path.clone();
            if blocking(move || health::detachment(&shared, &path).is_none()).await? {
                return Err(Refusal::draining());
            }
        }
        *held = None;
        *held = Some(hold(&path).await?);
        Ok(())
    }

    async fn decide(&self, device: &str) -> Result<Step, Refusal> {
        if let Err(refusal) = self.check_device(device) {
            // The device may be another disk of the cluster, which the manager recognizes by its lvstore.
            let found = match self.content().await {
                Ok(Content::Blobstore { store: Store::Named(names), .. }) => Some(names.uuid),
                _ => None,
            };
            return Err(Refusal { found, ..refusal });
        }
        match self.expected_store()? {
            Some(expected) => self.known(expected).await,
            None => self.inspect_new_disk(device).await,
        }
    }

    /// Returns the identity of the device. This connects to a remote device.
    async fn device(&self) -> Result<String, Refusal> {
        let desired = &self.record.desired;
        match &desired.place {
            Place::File { path, size } => {
                let path = path.clone();
                let size = *size;
                let never_made =
                    self.record.identity.is_none() && desired.uuid.is_none() && self.record.forming.is_none();
                let may_make = desired.create && size > 0 && never_made;
                Ok(blocking(move || file_identity(&path, may_make.then_some(size))).await??)
            }
            Place::Block { path } => {
                let path = path.clone();
                Ok(blocking(move || probe::identity(&path, true)).await??)
            }
            Place::Pci { .. } => match (self.via.clone(), self.drive()) {
                (None, Some(drive)) => Ok(drive.info().await?.serial),
                (path, _) => Ok(blocking(move || probe::identity(&path.unwrap_or_default(), true)).await??),
            },
            Place::Nvme { .. } => self.connect().await,
        }
    }

    fn check_device(&self, device: &str) -> Result<(), Refusal> {
        let desired_id = self.record.desired.device.as_str();
        let recorded = self.record.identity.as_ref().map_or("", |identity| identity.device.as_str());
        let expected = if desired_id.is_empty() { recorded } else { desired_id };
        if expected.is_empty() || expected == device {
            return Ok(());
        }
        let shown = if device.is_empty() { "a device without an identity" } else { device };
        Err(NotReady::lasting(
            DiskReason::DeviceChanged,
            format!("the device has changed: found {shown} instead of {expected}"),
        )
        .into())
    }

    fn expected_store(&self) -> Result<Option<Uuid>, Refusal> {
        let desired_id = self.record.desired.uuid;
        let recorded = self.record.identity.as_ref().map(|identity| identity.lvstore);
        match (recorded, desired_id) {
            (Some(recorded), Some(desired_id)) if recorded != desired_id => {
                let text = format!("the node has recorded the lvstore {recorded} for this disk, not {desired_id}");
                Err(NotReady::lasting(DiskReason::DiskChanged, text).into())
            }
            _ => Ok(recorded.or(desired_id)),
        }
    }

    /// Opens a known disk, which must hold the expected lvstore.
    async fn known(&self, expected: Uuid) -> Result<Step, Refusal> {
        let changed = |what: String, found: Option<Uuid>| {
            let text = format!("expected lvstore {expected}, but the device holds {what}");
            Err(Refusal { found, ..NotReady::lasting(DiskReason::DiskChanged, text).into() })
        };
        let mut name = String::new();
        if let Some((path, _)) = self.local() {
            let content = self.content().await?;
            blocking(move || health::refuse_condemned(&path, expected)).await??;
            match content {
                Content::Blobstore { store: Store::Named(names), .. } if names.uuid == expected => name = names.name,
                Content::Blobstore { store: Store::Named(names), .. } => {
                    return changed(format!("the lvstore '{}' ({})", names.name, names.uuid), Some(names.uuid));
                }
                Content::Blobstore { store: Store::Unsupported(format), .. } => {
                    return Err(NotReady::lasting(DiskReason::UnsupportedFormat, format).into());
                }
                Content::Blobstore { store: Store::Unknown, .. } => {
                    let text =
                        format!("cannot identify the lvstore {expected}: its super block or its name is damaged");
                    return Err(NotReady::lasting(DiskReason::Corrupted, text).into());
                }
                Content::Blobstore { .. } => return changed("no readable lvstore".to_owned(), None),
                Content::Other { what, .. } => return changed(what, None),
                Content::Empty => return changed("no lvstore".to_owned(), None),
            }
        }
        self.open(expected, &name).await
    }

    /// Opens the device and checks that it holds the lvstore `expected`.
    async fn open(&self, expected: Uuid, name: &str) -> Result<Step, Refusal> {
        let base = base_bdev(self.record);
        let all = self.plane.client.bdev_lvol_get_lvstores().await?;
        let is_twin = |store: &&Lvstore| store.uuid == expected || store.name == name;
        if let Some(twin) = all.iter().filter(|store| store.base_bdev != base).find(is_twin) {
            let text = format!("the lvstore '{}' ({}) is already open on {}", twin.name, twin.uuid, twin.base_bdev);
            return Err(NotReady::lasting(DiskReason::DuplicateDisk, text).into());
        }
        match self.open_store().await? {
            Some(store) if store.uuid == expected => Ok(Step::Use(store)),
            Some(store) => {
                let text =
                    format!("the device holds the lvstore '{}' ({}) instead of {expected}", store.name, store.uuid);
                Err(NotReady::lasting(DiskReason::DiskChanged, text).into())
            }
            None => {
                let text = format!("cannot load the lvstore {expected}");
                let absent =
                    NotReady::lasting(DiskReason::DiskChanged, format!("{text}: the device holds no Addax data"));
                Err(self.explain_failed_load(&text, absent).await?.into())
            }
        }
    }

    /// Returns why the data plane has not loaded an lvstore from the open device, in a message that begins with
    /// `text`. Returns `absent` if a remote device shows no trace of an lvstore.
    async fn explain_failed_load(&self, text: &str, absent: NotReady) -> Result<NotReady, RpcError> {
        let client = &self.plane.client;
        let super_block = SuperBlock::find(&self.read_super_blocks().await.unwrap_or_default()).ok();
        let has_blobstore = super_block.is_some();
        if let Some(Err(format)) = super_block.as_ref().map(SuperBlock::require_redundant) {
            return Ok(NotReady::lasting(DiskReason::UnsupportedFormat, format));
        }
        let disk = GetActivity { name: Some(base_bdev(self.record)) };
        let activity = client.request(method::addax_lvol_get_activity, &disk).await.unwrap_or_default();
        Ok(match activity.load_error {
            _ if activity.operation.is_some() => NotReady::transient(DiskReason::Starting, "the disk is being opened"),
            Some(error) if activity.device_failed => {
                let node = self.node;
                let disk = &self.record.desired.name;
                let text = format!(
                    "{text}: {error}. The load is retried. Check the kernel log and the cables. If the device keeps \
                     failing and you need its replicas, run `addax disk release {node} {disk}`, copy the device with \
                     a tool such as ddrescue, and import the duplicate"
                );
                NotReady::lasting(DiskReason::DeviceFailed, text)
            }
            Some(error) => NotReady::lasting(DiskReason::Corrupted, format!("{text}: {error}")),
            None if has_blobstore || self.local().is_some() => {
                NotReady::lasting(DiskReason::Corrupted, format!("{text}; the data plane's log says why"))
            }
            None => absent,
        })
    }

    async fn inspect_new_disk(&self, device: &str) -> Result<Step, Refusal> {
        if self.local().is_none() {
            let store = self.open_store().await?;
            let seen = Seen::Remote { store: store.clone(), fingerprint: remote_fingerprint(device) };
            return match (decide_use(self.record, device, seen), store) {
                (UseDecision::Open { .. }, Some(store)) => Ok(Step::Use(store)),
                (UseDecision::Open { uuid, name }, None) => self.open(uuid, &name).await,
                (UseDecision::Form { wipe }, _) => Ok(Step::Form { wipe }),
                (UseDecision::Refuse(refusal), None) => {
                    let text = "cannot load the lvstore on the device";
                    let away = self.explain_failed_load(text, refusal.away.clone()).await?;
                    Err(Refusal { away, ..refusal })
                }
                (UseDecision::Refuse(refusal), Some(_)) => Err(refusal),
            };
        }
        if self.is_open().await? {
            // A format may have completed after an agent restart or a timeout.
            if let Some(store) =
                self.open_store().await?.filter(|s| pending_format(self.record, device) == Some(s.name.as_str()))
            {
                return Ok(Step::Use(store));
            }
            self.close().await?;
        }
        match decide_use(self.record, device, Seen::Local(self.content().await?)) {
            UseDecision::Form { wipe } => Ok(Step::Form { wipe }),
            UseDecision::Open { uuid, name } => self.open(uuid, &name).await,
            UseDecision::Refuse(refusal) => Err(refusal),
        }
    }

    async fn content(&self) -> Result<Content, Refusal> {
        let (path, block) =
            self.local().ok_or_else(|| NotReady::lasting(DiskReason::WrongKind, "the disk is not a local device"))?;
        self.require_drained(&path).await?;
        self.claim_device(&path).await?;
        // A PCIe drive is claimed only briefly, because its block device disappears when the drive is opened.
        let is_drive = self.drive().is_some();
        let read = move || {
            let _claim = is_drive.then(|| probe::open(&path, true)).transpose()?;
            probe::probe(&path, block)
        };
        Ok(blocking(read).await??.content)
    }

    /// Fails while earlier writes can reach a local device that the data plane does not have open.
    async fn require_drained(&self, path: &Path) -> Result<(), Refusal> {
        let claim = matches!(self.record.desired.place, Place::Block { .. }).then_some(self.claim);
        if self.is_open().await? || drain::wait(path, claim).await? {
            return Ok(());
        }
        if !self.record.was_opened() {
            return Err(ProbeError::InUse(path.to_owned()).into());
        }
        Err(Refusal::draining())
    }

    /// Claims the disk's block device at `path`, together with the data plane if that has the device open.
    pub(super) async fn claim_device(&self, path: &Path) -> Result<(), Refusal> {
        if !matches!(self.record.desired.place, Place::Block { .. }) {
            return Ok(());
        }
        let acquire = || {
            let claim = self.claim.clone();
            let path = path.to_owned();
            blocking(move || claim.acquire(&path))
        };
        // The first attempt fails if the data plane has kept the claim of an earlier agent.
        let _ = acquire().await?;
        self.share_claim().await;
        Ok(acquire().await??)
    }

    /// See [`DeviceClaim::share`].
    pub(super) async fn share_claim(&self) {
        self.claim.share(self.plane, &base_bdev(self.record)).await;
    }

    /// Has the data plane record the failed flushes of the disk, which holds `lvstore`.
    pub(super) async fn watch_cache(&self, lvstore: Uuid) -> Result<(), RpcError> {
        CacheFile::new(&self.plane.runtime_dir, lvstore).watch(self.plane, &base_bdev(self.record)).await
    }

    /// Returns the device path and whether it is a block device, or `None` if the agent cannot read the device.
    pub(super) fn local(&self) -> Option<(PathBuf, bool)> {
        match &self.record.desired.place {
            Place::File { path, .. } => Some((self.via.as_ref().unwrap_or(path).clone(), false)),
            Place::Block { path } => Some((self.via.as_ref().unwrap_or(path).clone(), true)),
            Place::Pci { .. } => Some((self.via.clone()?, true)),
            Place::Nvme { .. } => None,
        }
    }

    // --- on the data plane ---

    async fn is_open(&self) -> Result<bool, RpcError> {
        Ok(self.plane.client.find_bdev(&base_bdev(self.record)).await?.is_some())
    }

    async fn open_base(&self) -> Result<(), Refusal> {
        let Some((path, _)) = self.local() else { return Ok(()) };
        if self.is_open().await? {
            return Ok(());
        }
        if let Some(drive) = self.drive() {
            return drive.open(path).await;
        }
        let path = path
            .to_str()
            .ok_or_else(|| NotReady::lasting(DiskReason::WrongKind, "the device path is not valid UTF-8"))?;
        let name = base_bdev(self.record);
        let place = PathBuf::from(path);
        let block_size = blocking(move || probe::block_size(&place)).await??;
        // The data plane takes the claim with the open file of its I/O, and shares it afterwards.
        self.claim.release();
        let opened = self.plane.client.create_base_bdev(&name, path, block_size).await;
        opened.map_err(|error| {
            NotReady::transient(DiskReason::DeviceFailed, format!("cannot open the device: {error}"))
        })?;
        self.claim_device(Path::new(path)).await
    }

    async fn open_store(&self) -> Result<Option<Lvstore>, Refusal> {
        self.open_base().await?;
        let client = &self.plane.client;
        client.bdev_examine(&base_bdev(self.record)).await?;
        client.bdev_wait_for_examine().await?;
        Ok(client.lvstore_on(&base_bdev(self.record)).await?)
    }

    /// Fails if a remote device's target is disconnected. Always succeeds for a local device.
    pub(super) async fn require_connection(&self) -> Result<(), Refusal> {
        let Place::Nvme { traddr, trsvcid, .. } = &self.record.desired.place else { return Ok(()) };
        match self.plane.client.nvme_controller_is_lost(&controller(self.record)).await? {
            true => {
                Err(NotReady::transient(DiskReason::Unreachable, format!("{traddr}:{trsvcid} is not connected")).into())
            }
            false => Ok(()),
        }
    }

    async fn connect(&self) -> Result<String, Refusal> {
        let Place::Nvme { traddr, trsvcid, subnqn, .. } = &self.record.desired.place else {
            return Err(NotReady::lasting(DiskReason::WrongKind, "the disk is not a remote namespace").into());
        };
        let client = &self.plane.client;
        let name = controller(self.record);
        let bdev = base_bdev(self.record);
        if let Some(found) = client.find_bdev(&bdev).await? {
            return Ok(found.uuid);
        }
        client.bdev_nvme_detach_controller(&name).await?;
        let params = AttachParams {
            name,
            trtype: "tcp".to_owned(),
            adrfam: if traddr.contains(':') { "ipv6" } else { "ipv4" }.to_owned(),
            traddr: traddr.clone(),
            trsvcid: trsvcid.to_string(),
            subnqn: subnqn.clone(),
            hostnqn: addax_api::nqn::disk_host_nqn(self.node, &self.record.desired.name),
            // Keep the bdev for as long as the target is unreachable, but fail its I/O after a timeout. Otherwise, a
            // replica on this disk would block writes to its volume until the replica is ejected.
            ctrlr_loss_timeout_sec: -1,
            reconnect_delay_sec: 2,
            fast_io_fail_timeout_sec: 10,
            addax_no_replay: false,
            ddgst: false,
        };
        let attached = self.plane.attach(&params, &Keys::default(), CONNECT_DEADLINE).await;
        // The call also waits for the lvstore to load, which may take longer than its deadline.
        if attached.is_err()
            && let Some(found) = client.find_bdev(&bdev).await?
        {
            return Ok(found.uuid);
        }
        attached.map_err(|error| NotReady::lasting(DiskReason::Unreachable, format!("{traddr}:{trsvcid}: {error}")))?;
        match client.find_bdev(&bdev).await? {
            Some(found) => Ok(found.uuid),
            None => {
                client.bdev_nvme_detach_controller(&params.name).await?;
                Err(NotReady::lasting(DiskReason::DeviceMissing, format!("{subnqn} has no such namespace")).into())
            }
        }
    }

    /// Checks again that a local device may be formatted, because it may have been replaced.
    async fn require_permission(&self, wipe: bool) -> Result<(), Refusal> {
        let device = self.device().await?;
        self.check_device(&device)?;
        match decide_use(self.record, &device, Seen::Local(self.content().await?)) {
            decision if pending_format(self.record, &device).is_some() && decision == (UseDecision::Form { wipe }) => {
                Ok(())
            }
            UseDecision::Refuse(refusal) => Err(refusal),
            _ => Err(NotReady::transient(DiskReason::DeviceFailed, "the device changed just before formatting").into()),
        }
    }

    /// Creates the lvstore named in the disk record.
    pub(super) async fn form(&self, wipe: bool) -> Result<Lvstore, Refusal> {
        let Some(drive) = self.drive() else { return self.format(wipe).await };
        let device = drive.inspect().await?;
        let _lock = hold(&device).await?;
        Attach { via: Some(device), ..*self }.format(wipe).await
    }

    async fn format(&self, wipe: bool) -> Result<Lvstore, Refusal> {
        if let Some((path, block)) = self.local() {
            self.close().await?;
            let measured = path.clone();
            require_size(blocking(move || probe::probe(&measured, block)).await??.size)?;
            self.require_permission(wipe).await?;
            if wipe {
                blocking(move || probe::wipe(&path)).await??;
            }
        }
        self.open_base().await?;
        let client = &self.plane.client;
        client.bdev_wait_for_examine().await?;
        let base = base_bdev(self.record);
        let name = self.record.forming.as_ref().map(|forming| forming.lvstore.as_str()).unwrap_or_default();
        let block_size = self.block_size().await?;
        if !BLOCK_SIZE.is_multiple_of(block_size) {
            let text = format!(
                "the device has {block_size}-byte blocks, but replicas need at most {BLOCK_SIZE}, so it was not formatted"
            );
            return Err(NotReady::lasting(DiskReason::UnsupportedBlockSize, text).into());
        }
        let bytes = self.size().await?;
        require_size(bytes)?;
        let format = LvstoreFormat::for_new_disk(bytes);
        let made = client.bdev_lvol_create_lvstore(&base, name, &format).await;
        made.map_err(|error| {
            NotReady::transient(DiskReason::FormatFailed, format!("cannot format the device: {error}"))
        })?;
        let store = client.lvstore_on(&base).await?;
        store.ok_or_else(|| {
            NotReady::transient(DiskReason::FormatFailed, "the new lvstore was not found after formatting").into()
        })
    }

    /// Grows the lvstore to the present size of its device. Returns false if the lvstore's metadata cannot describe
    /// that size; in that case, the lvstore grows as far as possible.
    pub(super) async fn grow(&self, lvstore: &Uuid) -> Result<bool, RpcError> {
        let client = &self.plane.client;
        if self.local().is_some() {
            client.request(method::bdev_uring_rescan, &Name::new(base_bdev(self.record))).await?;
        }
        match client.bdev_lvol_grow_lvstore(lvstore).await {
            Err(error) if error.is_out_of_space() => {
                client.addax_lvol_grow_lvstore_to_limit(lvstore).await.map(|()| false)
            }
            grown => grown.map(|()| true),
        }
    }

    /// Reads the start of the device through the data plane, as far as [`SuperBlock::find`] needs it.
    pub(super) async fn read_super_blocks(&self) -> Result<Vec<u8>, RpcError> {
        let base = base_bdev(self.record);
        let mut head = Vec::new();
        let mut outcome = Ok(());
        for page in probe::SUPER_BLOCK_PAGES {
            head.resize(page * PAGE_SIZE, probe::UNREADABLE);
            let read = self.plane.client.addax_mirror_read_metadata(&base, page as u64, 1).await;
            outcome = outcome.and(read.map(|bytes| head.extend(bytes)));
            if SuperBlock::find(&head).is_ok() {
                return Ok(head);
            }
            if matches!(outcome, Err(RpcError::Timeout { .. })) {
                break;
            }
        }
        outcome.map(|()| head)
    }

    /// Closes the device, and with it the lvstore.
    pub(super) async fn close(&self) -> Result<(), RpcError> {
        let client = &self.plane.client;
        match &self.record.desired.place {
            Place::Nvme { .. } => client.detach_base_bdev(&controller(self.record), &base_bdev(self.record)).await,
            _ if let Some(drive) = self.drive() => drive.close().await,
            _ => client.delete_base_bdev(&base_bdev(self.record)).await,
        }
    }

    /// Returns the block size of the open device and its lvols, in bytes.
    pub(super) async fn block_size(&self) -> Result<u32, RpcError> {
        let found = self.plane.client.find_bdev(&base_bdev(self.record)).await?;
        Ok(found.map_or(BLOCK_SIZE, |bdev| bdev.block_size))
    }

    /// Returns the size of the open device, in bytes.
    pub(super) async fn size(&self) -> Result<u64, RpcError> {
        let found = self.plane.client.find_bdev(&base_bdev(self.record)).await?;
        Ok(found.map_or(0, |bdev| bdev.size()))
    }

    /// Returns the lvstore if it is still open.
    pub(super) async fn store(&self) -> Result<Option<Lvstore>, RpcError> {
        self.plane.client.lvstore_on(&base_bdev(self.record)).await
    }
}

/// Returns the identity of a file. If the file is missing and `make` gives a size, creates it.
fn file_identity(path: &Path, make: Option<u64>) -> Result<String, ProbeError> {
    match (probe::identity(path, false), make) {
        (Err(ProbeError::Missing(_)), Some(size)) => probe::make_file(path, size).map(|()| String::new()),
        (found, _) => found,
    }
}

/// Returns the erase fingerprint of a device that cannot be read. It covers only the device's identity.
fn remote_fingerprint(device: &str) -> String {
    let known: String = device.chars().filter(char::is_ascii_alphanumeric).take(12).collect();
    if known.is_empty() { "unknown".to_owned() } else { known }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::state::{DesiredDisk, PendingFormat};
    use blobstore_format::lvs::StoreNames;
    use blobstore_format::superblock::UnsupportedFormat;

    /// `forming` is the device on which a format was started.
    fn record(create: bool, erase: &str, forming: Option<&str>) -> DiskRecord {
        let desired = DesiredDisk {
            name: "d".to_owned(),
            place: Place::Block { path: "/dev/x".into() },
            create,
            erase: erase.to_owned(),
            uuid: None,
            device: String::new(),
            reserved: 0,
            over_provisioning: None,
            clear_errors: String::new(),
            delete_damaged: Vec::new(),
        };
        let forming = forming.map(|device| PendingFormat { lvstore: "mine".to_owned(), device: device.to_owned() });
        DiskRecord { desired, identity: None, forming, errors: Default::default() }
    }

    fn names(name: &str) -> StoreNames {
        StoreNames { name: name.to_owned(), uuid: Uuid::nil() }
    }

    fn remote(name: &str) -> Option<Lvstore> {
        Some(Lvstore {
            has_checksums: false,
            checksum_mismatches: 0,
            uuid: Uuid::nil(),
            name: name.to_owned(),
            base_bdev: "d.d".to_owned(),
            total_data_clusters: 1,
            free_clusters: 1,
            cluster_size: 1 << 20,
            is_redundant: true,
            damaged: Vec::new(),
            faults: Default::default(),
        })
    }

    /// Returns `form`, `wipe`, `open` or the rejection reason for the device `serial`.
    fn verdict(record: &DiskRecord, seen: Seen) -> String {
        match decide_use(record, "serial", seen) {
            UseDecision::Form { wipe: false } => "form".to_owned(),
            UseDecision::Form { wipe: true } => "wipe".to_owned(),
            UseDecision::Open { .. } => "open".to_owned(),
            UseDecision::Refuse(refusal) => refusal.away.reason.to_string(),
        }
    }

    #[test]
    fn a_device_of_128_tib_and_an_open_lvstore_in_another_format_are_rejected() {
        assert_eq!(require_size((128 << 40) - 1), Ok(()));
        assert_eq!(require_size(128 << 40).unwrap_err().away.reason, DiskReason::UnsupportedFormat);
        let store = remote("mine").unwrap();
        assert!(require_redundant(Step::Use(store.clone())).is_ok());
        assert!(require_redundant(Step::Use(Lvstore { is_redundant: false, ..store })).is_err());
    }

    #[test]
    fn only_what_is_empty_or_permitted_is_formatted() {
        let print = || "abc".to_owned();
        let empty = || Seen::Local(Content::Empty);
        let other = || Seen::Local(Content::Other { what: "x".to_owned(), fingerprint: print() });
        let blobstore = |store| Seen::Local(Content::Blobstore { fingerprint: print(), store });
        let named = |name| blobstore(Store::Named(names(name)));
        let far = |store| Seen::Remote { store, fingerprint: print() };
        let make = record(true, "", None);
        let import = record(false, "", None);
        let erase = record(true, "abc", None);
        let wrong = record(true, "abd", None);
        let import_erase = record(false, "abc", None);
        let forming = record(true, "", Some("serial"));
        let elsewhere = record(true, "", Some("another"));
        let no_more = record(false, "", Some("serial"));
        for (record, seen, expected) in [
            (&make, empty(), "form"),
            (&import, empty(), "NoLvstore"),
            (&no_more, empty(), "NoLvstore"),
            (&elsewhere, empty(), "form"),
            (&make, other(), "NotEmpty"),
            (&wrong, other(), "NotEmpty"),
            (&erase, other(), "wipe"),
            (&import_erase, other(), "NotEmpty"),
            (&forming, other(), "NotEmpty"),
            (&erase, named("theirs"), "wipe"),
            (&make, named("theirs"), "NotEmpty"),
            (&forming, named("theirs"), "NotEmpty"),
            (&import, named("theirs"), "LvstoreFound"),
            (&forming, named("mine"), "open"),
            (&no_more, named("mine"), "open"),
            (&elsewhere, named("mine"), "NotEmpty"),
            (&make, blobstore(Store::Unsupported(UnsupportedFormat::Spdk)), "UnsupportedFormat"),
            (&import, blobstore(Store::Unsupported(UnsupportedFormat::Journaled)), "UnsupportedFormat"),
            (&forming, blobstore(Store::Unsupported(UnsupportedFormat::Journaled)), "UnsupportedFormat"),
            (&erase, blobstore(Store::Unsupported(UnsupportedFormat::Spdk)), "wipe"),
            // An unreadable blobstore is never assumed to be this agent's.
            (&make, blobstore(Store::Unknown), "Corrupted"),
            (&forming, blobstore(Store::Unknown), "Corrupted"),
            (&erase, blobstore(Store::Unknown), "wipe"),
            (&make, blobstore(Store::Unfinished), "Corrupted"),
            (&forming, blobstore(Store::Unfinished), "wipe"),
            (&elsewhere, blobstore(Store::Unfinished), "Corrupted"),
            (&no_more, blobstore(Store::Unfinished), "Corrupted"),
            (&make, far(remote("theirs")), "NotEmpty"),
            (&erase, far(remote("theirs")), "NotEmpty"),
            (&import, far(remote("theirs")), "open"),
            (&forming, far(remote("mine")), "open"),
            (&elsewhere, far(remote("mine")), "NotEmpty"),
            (&make, far(None), "ContentUnknown"),
            (&import, far(None), "ContentUnknown"),
            (&forming, far(None), "ContentUnknown"),
            (&erase, far(None), "form"),
            (&wrong, far(None), "ContentUnknown"),
            (&import_erase, far(None), "ContentUnknown"),
        ] {
            let asked = format!("{:?} {:?} {seen:?}", record.desired, record.forming);
            assert_eq!(verdict(record, seen), expected, "{asked}");
        }
    }
}
