//! Owner-core side of an lvstore: loading, serving channel requests, reporting and unloading.
//!
//! Each lvol-core store lives on one data core, and [`Owned`] wraps it with the engine's state. The control core runs
//! operations here with `call_async`. Channels send requests through [`serve`].
//!
//! *Failures.* Requests for an lvstore that no longer exists fail with an internal error.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;

use engine_bdev::IoStatus;
use engine_bdev::registry::Entry;
use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use engine_reactor::{CONTROL, Core};
use engine_rpc::lvol::Operation;
use lvol_core::checksums::Retained;
use lvol_core::device::Device;
use lvol_core::{
    BlobId, Error, FormatOptions, Hooks, LoadOptions, LoadProgress, LoadReport, LoadStage, Lvol, Map, Shortage, Store,
    StoreInfo,
};
use nvme_wire::Status;
use nvme_wire::checksums::{Mode, UNKNOWN_CHECKSUM};

use super::device::BaseDevice;
use super::disk::Disk;
use super::drops::{self, Drops};
use super::hooks::{EngineHooks, Serving};
use super::requests::{OwnerOp, OwnerRequest, answer, status_of};
use super::shared::{LvolKey, Report, StoreId, StoreShared, Volume};
use super::stores;

/// Interval between progress reports within one load stage.
const PROGRESS_INTERVAL_NS: Nanos = NANOS_PER_S;

/// Time after which first writes are settled, unless their number has caused that earlier.
const SETTLE_DELAY_NS: Nanos = 5 * NANOS_PER_S;

/// Time after which the journal records a flush of first writes, unless the next first write has done that.
const RECORD_FLUSH_DELAY_NS: Nanos = 20 * NANOS_PER_MS;

/// Interval between scrubs of an lvstore's metadata. A load checks the same pages.
const SCRUB_INTERVAL_NS: Nanos = 24 * 3600 * NANOS_PER_S;

/// A store on its owner core.
pub struct Owned {
    pub shared: Arc<StoreShared>,
    pub store: Store,
    device: Rc<BaseDevice>,
    hooks: Rc<EngineHooks>,
    serving: Rc<Serving>,
    pub(super) drops: Drops,
    will_settle: Cell<bool>,
    will_record_flush: Cell<bool>,
}

/// The lvstores owned by this core, and the devices of those that are still loading.
#[derive(Default)]
struct OwnedStores {
    stores: RefCell<HashMap<StoreId, Rc<Owned>>>,
    loading: RefCell<HashMap<StoreId, Rc<BaseDevice>>>,
}

/// Description of a newly opened lvstore, for the control core.
#[derive(Debug)]
pub struct Opened {
    pub shared: Arc<StoreShared>,
    pub info: StoreInfo,
    pub volumes: Vec<NewVolume>,
    pub report: LoadReport,
}

/// Description of a volume, for the control core.
#[derive(Debug)]
pub struct NewVolume {
    pub map: Arc<Map>,
    pub report: Report,
}

/// Whether to format a new lvstore or load an existing one.
#[derive(Debug, Clone)]
pub enum Open {
    Format(FormatOptions),
    Load,
}

/// The store, if it is on this core.
#[must_use]
pub fn find(core: &Core, id: StoreId) -> Option<Rc<Owned>> {
    core.local(OwnedStores::default).stores.borrow().get(&id).cloned()
}

/// Whether the device contains an lvstore.
///
/// # Errors
/// Returns [`Error::Damaged`] if the lvstore is unusable.
pub async fn probe(core: Core, entry: Arc<Entry>) -> Result<bool, Error> {
    let device = open_device(&core, &entry)?;
    let device = device as Rc<dyn Device>;
    Ok(Store::probe(&device).await?.is_some())
}

/// Opens a device whose failures concern only the caller.
fn open_device(core: &Core, entry: &Arc<Entry>) -> Result<Rc<BaseDevice>, Error> {
    open_disk(core, entry, Disk::new(entry.bdev.info(), Arc::default(), None))
}

fn open_disk(core: &Core, entry: &Arc<Entry>, disk: Arc<Disk>) -> Result<Rc<BaseDevice>, Error> {
    BaseDevice::open(core, entry, disk).map_err(|error| {
        tracing::error!(%error, "cannot open a device for a store");
        Error::Device(lvol_core::DeviceError::Gone)
    })
}

/// Formats or loads the lvstore on a device. This core becomes its owner.
///
/// # Errors
/// Returns the errors of lvol-core's `format` and `load`.
pub async fn open(core: Core, id: StoreId, base: Arc<Entry>, disk: Arc<Disk>, how: Open) -> Result<Opened, Error> {
    let device = open_disk(&core, &base, disk)?;
    let all = core.local(OwnedStores::default);
    all.loading.borrow_mut().insert(id, Rc::clone(&device));
    if let Some(memory) = &device.disk.retained {
        memory.validate(&core, matches!(how, Open::Load).then_some(&base)).await;
    }
    let opened = open_on(&core, id, base, how, device).await;
    all.loading.borrow_mut().remove(&id);
    let (owned, report) = opened?;
    let opened = Opened {
        shared: Arc::clone(&owned.shared),
        info: owned.store.info(),
        volumes: owned.store.lvols().iter().map(|lvol| owned.describe(lvol)).collect(),
        report,
    };
    all.stores.borrow_mut().insert(id, Rc::new(owned));
    schedule_scrub(&core, id);
    Ok(opened)
}

async fn open_on(
    core: &Core,
    id: StoreId,
    base: Arc<Entry>,
    how: Open,
    device: Rc<BaseDevice>,
) -> Result<(Owned, LoadReport), Error> {
    let serving = Rc::new(Serving::default());
    let hooks = Rc::new(EngineHooks { core: core.clone(), store: id, serving: Rc::clone(&serving) });
    let as_device = Rc::clone(&device) as Rc<dyn Device>;
    let as_hooks = Rc::clone(&hooks) as Rc<dyn Hooks>;
    let retained = Retained::new(device.disk.retained_checksums());
    let (store, report) = match how {
        Open::Format(options) => {
            let store = Store::format(as_device, as_hooks, options).await?;
            retained.into_iter().for_each(|retained| store.retain(retained));
            (store, LoadReport::default())
        }
        Open::Load => {
            let name = base.bdev.info().name;
            let told = Cell::new(None);
            let progress = |p: LoadProgress| {
                base.activity.set_stage(Operation::Loading, p.done, p.total);
                report_progress(core, &name, &told, p);
            };
            let options = LoadOptions { retained, ..LoadOptions::default() };
            let (store, report) = Store::load(as_device, as_hooks, options, &progress).await?;
            if store.has_rejected_retained() {
                device.disk.retained.iter().for_each(|memory| memory.discard_tables());
            }
            (store, report)
        }
    };
    let shared = Arc::new(StoreShared::new(id, core.id(), base, Arc::clone(&device.disk), &store));
    let disk = Arc::clone(&device.disk);
    store.defer_losses(move || disk.is_watched());
    let will_settle = Cell::new(false);
    let will_record_flush = Cell::new(false);
    Ok((
        Owned { shared, store, device, hooks, serving, drops: Drops::default(), will_settle, will_record_flush },
        report,
    ))
}

/// Reports load progress to the control core, at each new stage and periodically within a stage.
fn report_progress(core: &Core, base: &str, told: &Cell<Option<(LoadStage, Nanos)>>, progress: LoadProgress) {
    let now = core.clock();
    let is_due = told.get().is_none_or(|(stage, at)| stage != progress.stage || now >= at + PROGRESS_INTERVAL_NS);
    if is_due {
        told.set(Some((progress.stage, now)));
        let base = base.to_owned();
        core.post(CONTROL, move |core| stores::load_progress(core, &base, progress));
    }
}

/// Marks the lvstore's device as removed so that all I/O fails immediately, even during loading.
pub fn set_gone(core: &Core, id: StoreId) {
    let all = core.local(OwnedStores::default);
    if let Some(device) = all.loading.borrow().get(&id) {
        device.set_gone();
    }
    if let Some(owned) = all.stores.borrow().get(&id) {
        owned.device.set_gone();
    }
}

/// How to close an lvstore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// Unload it gracefully, leaving it clean on disk.
    Unload,
    /// Drop it without writing anything.
    Abandon,
}

/// Closes and removes an lvstore whose volumes have no more I/O.
///
/// # Errors
/// Returns the error from unloading the lvstore, which is removed regardless.
pub async fn end(core: Core, id: StoreId, how: End) -> Result<(), Error> {
    let all = core.local(OwnedStores::default);
    let Some(owned) = all.stores.borrow_mut().remove(&id) else { return Err(Error::Unloaded) };
    owned.serving.drained(None).await;
    let ended = match how {
        _ if owned.shared.disk.has_lost_cache() => Err(Error::Device(lvol_core::DeviceError::Io)),
        End::Unload => owned.store.unload().await,
        End::Abandon => {
            owned.store.abandon();
            Ok(())
        }
    };
    if ended.is_err() {
        owned.store.abandon();
    }
    owned.shared.disk.retained.iter().for_each(|memory| memory.remove());
    ended
}

/// Permanently stops all I/O of the lvstore and unloads it, for process shutdown.
///
/// # Errors
/// Returns the errors of the store's `unload`.
pub async fn stop_and_unload(core: Core, id: StoreId) -> Result<(), Error> {
    let owned = find(&core, id).ok_or(Error::Unloaded)?;
    owned.hooks.end().await;
    owned.store.unload().await?;
    // A mirror that still uses a replica sees this stop as a crash, and will ask for its write table.
    owned.shared.disk.retained.iter().filter(|memory| !memory.has_open_tables()).for_each(|memory| memory.remove());
    Ok(())
}

impl Owned {
    /// Looks up a volume by blob ID.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if it does not exist.
    pub fn lvol(&self, blob: BlobId) -> Result<Lvol, Error> {
        self.store.lvol(blob).ok_or_else(|| Error::NotFound(format!("blob {blob:?}")))
    }

    /// Has the lvstore reloaded as after a failed flush, if an operation has left its state on disk unknown.
    pub fn propagate_failure(&self) {
        if self.store.has_failed() {
            self.shared.disk.lose_cache(None);
        }
    }

    /// Flushes the base bdev.
    ///
    /// # Errors
    /// Returns the error of the device.
    pub async fn flush_disk(&self) -> Result<(), Error> {
        Ok(self.device.flush().await?)
    }

    /// Opens the target of a copy. Unless `may_mark` is set, the target rejects Write Uncorrectable.
    ///
    /// # Errors
    /// Fails if the device cannot be opened.
    pub fn open_target(&self, core: &Core, entry: &Arc<Entry>, may_mark: bool) -> Result<Rc<dyn Device>, Error> {
        let device = open_device(core, entry)?;
        device.may_mark.set(may_mark);
        Ok(device)
    }

    /// Describes a volume for the control core.
    #[must_use]
    pub fn describe(&self, lvol: &Lvol) -> NewVolume {
        NewVolume { map: lvol.map(), report: self.report(lvol) }
    }

    /// Returns the report for a volume.
    #[must_use]
    pub fn report(&self, lvol: &Lvol) -> Report {
        let info = lvol.info();
        let clones = info.clones.iter().filter_map(|id| self.store.lvol(*id)).map(|l| l.info().name).collect();
        Report { info, clones }
    }

    /// Returns the reports for all volumes.
    #[must_use]
    pub fn reports(&self) -> Vec<Report> {
        self.store.lvols().iter().map(|lvol| self.report(lvol)).collect()
    }

    /// Performs a request. If the lvstore is full, it is repeated for as long as dropping volumes may help.
    async fn run_with_space(self: &Rc<Self>, core: &Core, lvol: &Lvol, want: &OwnerOp, read: &mut Vec<u8>) -> IoStatus {
        let mut deadline = None;
        loop {
            let steps = self.drops.steps();
            let status = self.run(lvol, want, read).await;
            if !status.is(Status::CAPACITY_EXCEEDED) || !want.changes_map() {
                return status;
            }
            let deadline = *deadline.get_or_insert(core.now() + drops::WRITE_DEADLINE_NS);
            self.serving.end(lvol.id());
            let may_fit = Box::pin(drops::wait(core, self, lvol, steps, deadline)).await;
            self.serving.begin(lvol.id());
            if !may_fit {
                return status;
            }
        }
    }

    /// Starts to drop volumes if an operation has lacked space, or has left little.
    pub fn free_space_after<T>(self: &Rc<Self>, core: &Core, result: &Result<T, Error>) {
        match result {
            Err(Error::NoSpace(_)) => drops::start(core, self, Shortage::Operation),
            _ => drops::check(core, self),
        }
    }

    /// Resumes the drops that were running when the lvstore was last loaded.
    pub fn resume_drops(self: &Rc<Self>, core: &Core) {
        drops::start(core, self, Shortage::Expected);
    }

    /// Performs a request once. A read stores its result in `read`.
    async fn run(&self, lvol: &Lvol, want: &OwnerOp, read: &mut Vec<u8>) -> IoStatus {
        let writes = want.changes_map().then(|| self.shared.durability.change());
        let path_errors = self.device.path_errors.get();
        // The slow operations are boxed, because every first write would otherwise allocate room for them.
        let mut done = match want {
            OwnerOp::Write { offset, data, .. } => {
                lvol.write(*offset, self.device.payloads.register(data).bytes()).await
            }
            OwnerOp::Read { offset, len } => Box::pin(lvol.read(*offset, *len as usize)).await.map(|data| *read = data),
            OwnerOp::Flush => Ok(()),
            OwnerOp::Checksums { offset, len, mode: Mode::Check } => {
                match Box::pin(lvol.knows_checksums(*offset..offset + len)).await {
                    Ok(false) => return UNKNOWN_CHECKSUM.with_dnr(),
                    checked => checked.map(drop),
                }
            }
            OwnerOp::Checksums { offset, len, mode } => {
                Box::pin(lvol.compute_checksums(*offset..offset + len, *mode == Mode::Replace)).await
            }
            OwnerOp::Zeroes { offset, len } => Box::pin(lvol.write_zeroes(*offset, *len)).await,
            OwnerOp::Uncorrectable { offset, len } => Box::pin(lvol.write_uncorrectable(*offset, *len)).await,
            OwnerOp::Unmapped { offset, len } => Box::pin(lvol.unmap(*offset, *len)).await,
        };
        drop(writes);
        if done.is_ok() && want.flushes() {
            let mark = self.shared.durability.mark();
            done = lvol.flush().await.inspect(|()| self.shared.durability.flushed(mark));
        }
        match done {
            Ok(()) => Status::SUCCESS,
            // The lvstore cannot record lost blocks, or no more of them.
            Err(Error::NotPermitted(_) | Error::Unreadable(_)) if matches!(want, OwnerOp::Uncorrectable { .. }) => {
                Status::INVALID_OPCODE.with_dnr()
            }
            Err(Error::Unreadable(_) | Error::Device(lvol_core::DeviceError::Io))
                if matches!(want, OwnerOp::Read { .. }) && !self.store.has_failed() =>
            {
                let has_lost_path = self.device.path_errors.get() != path_errors;
                if has_lost_path { Status::INTERNAL_PATH_ERROR } else { Status::UNRECOVERED_READ_ERROR }
            }
            Err(error) => {
                self.propagate_failure();
                tracing::debug!(store = self.shared.id.0, blob = ?lvol.id(), %error, "volume request failed");
                status_of(&error)
            }
        }
    }

    async fn maintain(&self) {
        if let Err(error) = self.store.maintain().await {
            tracing::debug!(store = self.shared.id.0, %error, "cannot empty the journal; the next write tries again");
        }
    }
}

/// Has the owner core write and sweep the log of checksums, if that is due. Any core may call this.
#[inline]
pub fn maintain_checksums(core: &Core, store: &StoreShared) {
    if !store.checksums.take_due() {
        return;
    }
    let id = store.id;
    core.post(store.owner, move |core| {
        let Some(owned) = find(core, id) else { return };
        core.spawn(async move {
            if let Err(error) = owned.store.maintain_checksums().await {
                owned.propagate_failure();
                tracing::debug!(store = id.0, %error, "cannot write checksums; the next flush tries again");
            }
        });
    });
}

/// Forgets the first writes that recovery has discarded, once a resync has checked them. Any core may call this.
pub fn clear_discarded(core: &Core, volume: &Volume) {
    if volume.map.first_discarded(0..u64::MAX).is_none() {
        return;
    }
    volume.map.set_discarded([]);
    let id = volume.store.id;
    core.post(volume.store.owner, move |core| {
        let Some(owned) = find(core, id) else { return };
        core.spawn(async move {
            if let Err(error) = owned.store.save_discarded().await {
                owned.propagate_failure();
                tracing::debug!(store = id.0, %error, "cannot clear the discarded writes; they return at the next load");
            }
        });
    });
}

/// Sets the timer for the next scrub of an lvstore's metadata. A sleeping task would keep a stopped core alive.
fn schedule_scrub(core: &Core, id: StoreId) {
    core.after(SCRUB_INTERVAL_NS, Rc::new(move |core: &Core| core.spawn(scrub(core.clone(), id))));
}

async fn scrub(core: Core, id: StoreId) {
    let Some(owned) = find(&core, id) else { return };
    let store = owned.shared.uuid;
    match owned.store.scrub_metadata().await {
        Ok(report) => {
            owned.shared.disk.add_scrubbed(report);
            if report.damaged_pages > 0 {
                tracing::error!(%store, pages = report.damaged_pages, "cannot repair damaged metadata pages; evict the disk before its next restart");
            }
        }
        Err(error) => {
            owned.propagate_failure();
            tracing::warn!(%store, %error, "cannot scrub the metadata; the next attempt is in 24 hours");
        }
    }
    schedule_scrub(&core, id);
}

/// Settles an lvstore after a delay, during which it may be unloaded.
async fn settle_later(core: Core, id: StoreId) {
    core.sleep(SETTLE_DELAY_NS).await;
    let Some(owned) = find(&core, id) else { return };
    owned.will_settle.set(false);
    if let Err(error) = owned.store.settle().await {
        tracing::debug!(store = id.0, %error, "cannot settle the journal; the next write tries again");
    }
}

async fn record_flush_later(core: Core, id: StoreId) {
    core.sleep(RECORD_FLUSH_DELAY_NS).await;
    let Some(owned) = find(&core, id) else { return };
    owned.will_record_flush.set(false);
    if let Err(error) = owned.store.record_flush().await {
        tracing::debug!(store = id.0, %error, "cannot write the journal; the next write tries again");
    }
}

/// Serves requests from a volume's channel. Each request gets its own response.
pub fn serve(core: &Core, key: LvolKey, asks: Vec<OwnerRequest>) {
    let owned = find(core, key.store);
    let lvol = owned.as_ref().and_then(|owned| owned.store.lvol(key.blob));
    let (Some(owned), Some(lvol)) = (owned, lvol) else {
        // Respond from the core's loop, as for any other request.
        return core
            .defer(move |core| asks.iter().for_each(|ask| answer(core, ask.from, Status::INTERNAL_ERROR, Vec::new())));
    };
    for OwnerRequest { from, want } in asks {
        owned.serving.begin(key.blob);
        let owned = Rc::clone(&owned);
        let lvol = lvol.clone();
        let core_in_task = core.clone();
        core.spawn(async move {
            let changes_map = want.changes_map();
            let flushes = want.flushes();
            let mut read = Vec::new();
            let status = owned.run_with_space(&core_in_task, &lvol, &want, &mut read).await;
            owned.serving.end(key.blob);
            answer(&core_in_task, from, status, read);
            maintain_checksums(&core_in_task, &owned.shared);
            drops::check(&core_in_task, &owned);
            if changes_map && !owned.will_settle.replace(true) {
                core_in_task.spawn(settle_later(core_in_task.clone(), key.store));
            }
            if flushes && owned.will_settle.get() && !owned.will_record_flush.replace(true) {
                core_in_task.spawn(record_flush_later(core_in_task.clone(), key.store));
            }
            if owned.store.needs_maintenance() {
                Box::pin(owned.maintain()).await;
            }
        });
    }
}
