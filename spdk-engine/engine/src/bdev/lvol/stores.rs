//! Control-core side of the lvstores: the list of lvstores, their registered bdevs and their claims.
//!
//! *States.* opening (base bdev claimed) → ready → closing. The lvstore itself lives on its owner core
//! ([`super::owner`]). This module holds the names, the claims and the registered volumes.
//!
//! *Invariants.* The base bdev is claimed while the lvstore is open. lvstore names are unique within the process. A
//! volume has a bdev unless it is *degraded*, meaning that it depends on an external snapshot of SPDK, or is being
//! dropped. A closing lvstore gets no new bdevs.
//!
//! *Failures.* An lvstore that cannot be opened is left unchanged, and the reason is logged. When the base bdev is
//! removed, the lvstore is unloaded if that is still possible, and abandoned otherwise.
//!
//! # Example: an lvstore is loaded, and its base bdev is removed
//!
//! 1. `Lvols::open` claims the base bdev, and the data core with the least load loads the lvstore.
//! 2. No other lvstore has the same name or UUID, so the lvstore is listed and its volumes get their bdevs.
//! 3. The removal of the base bdev begins. `Lvols::close` unregisters the volumes and waits until no core has a
//!    channel.
//! 4. The owner core unloads the lvstore. The claim is released last, because unloading writes to the base bdev.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::future::Future;
use std::rc::Rc;
use std::sync::{Arc, Mutex};

use engine_app::App;
use engine_bdev::BdevError;
use engine_bdev::activity::{Running, unless_stalled};
use engine_bdev::registry::{Access, BdevEvent, Desc, Entry};
use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use engine_reactor::wait::Waiters;
use engine_reactor::{Core, CoreId};
use engine_rpc::lvol::Operation;
use futures::future::join_all;
use lvol_core::{BlobId, Error, LoadProgress};
use serde_json::json;
use uuid::Uuid;

use super::disk::{Disk, History};
use super::owner::{self, End, NewVolume, Open, Owned};
use super::percore;
use super::retained::Retained;
use super::shared::{LvolBdev, Report, StoreId, StoreShared, lock};

/// The size of the checksum cache of every lvstore that the process opens.
#[derive(Default)]
pub(crate) struct ChecksumCache {
    pub(crate) mib_per_tib: Cell<Option<u32>>,
}

/// The module's name in the registry.
pub const MODULE: &str = "lvol";
/// Maximum time to wait for all cores to release an lvstore after its volumes are unregistered.
const RELEASE_TIMEOUT_NS: Nanos = 30 * NANOS_PER_S;
/// Polling interval during that wait.
const POLL_INTERVAL_NS: Nanos = NANOS_PER_MS;
/// Time for which the unloading of an lvstore at process shutdown may make no progress.
pub const STOP_NS: Nanos = 20 * NANOS_PER_S;

/// All lvol state on the control core.
pub struct Lvols {
    app: App,
    stores: RefCell<Vec<Rc<LvolStore>>>,
    /// The number in the [`StoreId`] of the next lvstore.
    next_store_number: Cell<u64>,
    /// Names of lvstores that are being created.
    reserved_names: RefCell<BTreeSet<String>>,
    /// What is known about each disk across loads, by the name of its base bdev.
    histories: RefCell<HashMap<String, Arc<Mutex<History>>>>,
}

/// An open lvstore.
pub struct LvolStore {
    pub shared: Arc<StoreShared>,
    name: String,
    base: RefCell<Option<Desc>>,
    /// The volumes by a number that ascends in the order of their registration.
    volumes: RefCell<BTreeMap<u64, Rc<Volume>>>,
    volume_numbers: RefCell<HashMap<BlobId, u64>>,
    next_volume_number: Cell<u64>,
    closing: Cell<bool>,
}

/// A logical volume and its bdev.
pub struct Volume {
    /// The volume as its owner core first reported it.
    initial: NewVolume,
    report: RefCell<Report>,
    bdev: RefCell<Option<Arc<LvolBdev>>>,
    /// Whether its bdev has been unregistered and still has users.
    is_closing: Cell<bool>,
    closed: Waiters,
}

/// Error from opening an lvstore.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Device(#[from] BdevError),
    #[error("a store named {0} exists already")]
    Exists(String),
    #[error(transparent)]
    Store(#[from] Error),
}

impl OpenError {
    /// The positive errno.
    #[must_use]
    pub fn errno(&self) -> i32 {
        match self {
            Self::Device(error) => error.errno(),
            Self::Exists(_) => libc::EEXIST,
            Self::Store(error) => error.errno(),
        }
    }
}

#[derive(Default)]
struct LvolsCell(OnceCell<Rc<Lvols>>);

impl LvolStore {
    /// Returns the lvstore's name.
    #[must_use]
    pub fn name(&self) -> String {
        self.name.clone()
    }

    /// Whether the lvstore is being closed.
    #[must_use]
    pub fn is_closing(&self) -> bool {
        self.closing.get()
    }

    /// Reports a long operation until the result is dropped.
    pub fn begin(&self, operation: Operation) -> Running<'_> {
        self.shared.base.activity.begin(operation)
    }

    /// Returns the name of the base bdev.
    #[must_use]
    pub fn base_name(&self) -> String {
        self.shared.base.bdev.info().name
    }

    /// Returns the volumes, oldest first.
    #[must_use]
    pub fn volumes(&self) -> Vec<Rc<Volume>> {
        self.volumes.borrow().values().cloned().collect()
    }

    /// Looks up a volume by blob ID.
    #[must_use]
    pub fn volume(&self, blob: BlobId) -> Option<Rc<Volume>> {
        let number = *self.volume_numbers.borrow().get(&blob)?;
        self.volumes.borrow().get(&number).cloned()
    }

    fn alias(&self, lvol: &str) -> String {
        format!("{}/{lvol}", self.name)
    }

    fn insert(&self, volume: Rc<Volume>) {
        let number = self.next_volume_number.get();
        self.next_volume_number.set(number + 1);
        self.volume_numbers.borrow_mut().insert(volume.blob(), number);
        self.volumes.borrow_mut().insert(number, volume);
    }

    fn forget(&self, blob: BlobId) {
        if let Some(number) = self.volume_numbers.borrow_mut().remove(&blob) {
            self.volumes.borrow_mut().remove(&number);
        }
    }
}

impl Volume {
    /// Returns a view of the volume's cluster map.
    #[must_use]
    pub fn view(&self) -> lvol_core::MapView {
        self.initial.map.view()
    }

    /// Returns the volume's blob ID.
    #[must_use]
    pub fn blob(&self) -> BlobId {
        self.initial.report.info.id
    }

    /// Returns the cached report.
    #[must_use]
    pub fn report(&self) -> Report {
        self.report.borrow().clone()
    }

    /// Returns the volume's bdev, or `None` if the volume is degraded.
    #[must_use]
    pub fn bdev(&self) -> Option<Arc<LvolBdev>> {
        self.bdev.borrow().clone()
    }

    /// Applies a new report. Returns whether the size of the bdev has changed.
    fn update(&self, report: Report) -> bool {
        let bdev = self.bdev.borrow();
        let resized = bdev.as_ref().is_some_and(|bdev| bdev.update(report.clone()));
        *self.report.borrow_mut() = report;
        resized
    }
}

impl Lvols {
    /// Returns the application's instance, creating it on first use.
    #[must_use]
    pub fn of(app: &App) -> Rc<Self> {
        let place = app.module(LvolsCell::default);
        let made = place.0.get_or_init(|| {
            engine_app::rpc::bdev::add_refresher(app, |app, entry| Box::pin(super::refresh(app, entry)));
            Rc::new(Self {
                app: app.clone(),
                stores: RefCell::default(),
                next_store_number: Cell::new(1),
                reserved_names: RefCell::default(),
                histories: RefCell::default(),
            })
        });
        Rc::clone(made)
    }

    fn on(core: &Core) -> Option<Rc<Self>> {
        core.local(LvolsCell::default).0.get().cloned()
    }

    /// All stores, oldest first.
    #[must_use]
    pub fn stores(&self) -> Vec<Rc<LvolStore>> {
        self.stores.borrow().clone()
    }

    /// Looks up an lvstore by ID.
    #[must_use]
    pub fn store(&self, id: StoreId) -> Option<Rc<LvolStore>> {
        self.stores.borrow().iter().find(|s| s.shared.id == id).cloned()
    }

    /// Looks up an lvstore by name.
    #[must_use]
    pub fn store_named(&self, name: &str) -> Option<Rc<LvolStore>> {
        self.stores.borrow().iter().find(|s| s.name == name).cloned()
    }

    /// Looks up an lvstore by UUID.
    #[must_use]
    pub fn store_with_uuid(&self, uuid: Uuid) -> Option<Rc<LvolStore>> {
        self.stores.borrow().iter().find(|s| s.shared.uuid == uuid).cloned()
    }

    /// Looks up a volume by bdev name.
    #[must_use]
    pub fn volume_named(&self, name: &str) -> Option<(Rc<LvolStore>, Rc<Volume>)> {
        let entry = self.app.registry().find(name)?;
        let key = entry.bdev.downcast_ref::<LvolBdev>()?.volume.key();
        let store = self.store(key.store)?;
        let volume = store.volume(key.blob)?;
        Some((store, volume))
    }

    /// Runs an operation on the lvstore's owner core.
    ///
    /// # Errors
    /// Returns the operation's error, or [`Error::Unloaded`] if the lvstore no longer exists.
    pub async fn on_owner<T, F, R>(&self, store: &LvolStore, operation: F) -> Result<T, Error>
    where
        T: Send + 'static,
        R: Future<Output = Result<T, Error>> + 'static,
        F: FnOnce(Core, Rc<Owned>) -> R + Send + 'static,
    {
        let id = store.shared.id;
        let call = self.app.core().call_async(store.shared.owner, move |core| {
            let owned = owner::find(core, id);
            let core = core.clone();
            async move {
                let owned = owned.ok_or(Error::Unloaded)?;
                let result = operation(core.clone(), Rc::clone(&owned)).await;
                owner::maintain_checksums(&core, &owned.shared);
                owned.free_space_after(&core, &result);
                owned.propagate_failure();
                result
            }
        });
        call.await.unwrap_or(Err(Error::Unloaded))
    }

    /// Returns the history of the base bdev with this name.
    pub fn history(&self, base: &str) -> Arc<Mutex<History>> {
        Arc::clone(self.histories.borrow_mut().entry(base.to_owned()).or_default())
    }

    /// The data core with the least load and the fewest stores.
    fn choose_owner(&self) -> CoreId {
        let stores = self.stores.borrow();
        self.app.core().least_loaded(|core| stores.iter().filter(|s| s.shared.owner == core).count())
    }

    /// Reserves a name for an lvstore that is being created.
    ///
    /// # Errors
    /// Returns [`OpenError::Exists`] if the name is in use.
    pub fn reserve(self: &Rc<Self>, name: &str) -> Result<Reserved, OpenError> {
        let taken = self.store_named(name).is_some() || !self.reserved_names.borrow_mut().insert(name.to_owned());
        if taken { Err(OpenError::Exists(name.to_owned())) } else { Ok(Reserved(Rc::clone(self), name.to_owned())) }
    }

    /// Returns the disk of the lvstore that is loaded, or being loaded, on a bdev.
    pub(super) fn disk_on(&self, base: &str) -> Option<Arc<Disk>> {
        self.histories.borrow().get(base).and_then(|history| lock(history).current.upgrade())
    }

    /// Formats or loads the lvstore on a bdev and registers its volumes.
    ///
    /// # Errors
    /// Fails if earlier writes can still reach the bdev, the bdev cannot be claimed or is being removed, the lvstore cannot
    /// be opened, or its name is in use.
    pub async fn open(self: &Rc<Self>, entry: &Arc<Entry>, how: Open) -> Result<Rc<LvolStore>, OpenError> {
        entry.bdev.exclude_earlier_writers()?;
        let base_name = entry.bdev.info().name;
        let id = StoreId(self.next_store_number.get());
        self.next_store_number.set(id.0 + 1);
        let owner = self.choose_owner();
        // The removal of the base bdev closes a listed lvstore. Until then, it only sets this flag and fails the I/O.
        let is_removed = Rc::new(Cell::new(false));
        let desc = self.claim_base(&base_name, id, owner, Rc::clone(&is_removed))?;
        let is_new = matches!(how, Open::Format(_));
        let _running = entry.activity.begin(if is_new { Operation::Formatting } else { Operation::Loading });
        let base = Arc::clone(entry);
        let history = self.history(&base_name);
        let retained = Retained::open(&self.app, lock(&history).cache_file.as_deref());
        let disk = Disk::new(entry.bdev.info(), Arc::clone(&history), Some(retained));
        lock(&history).current = Arc::downgrade(&disk);
        let call = self.app.core().call_async(owner, move |core| owner::open(core.clone(), id, base, disk, how));
        let opened = call.await.unwrap_or(Err(Error::Unloaded))?;
        let name = opened.info.name.clone();
        let clashes = !is_new && (self.store_named(&name).is_some() || self.reserved_names.borrow().contains(&name));
        let is_removed = is_removed.get();
        if is_removed || clashes || self.store_with_uuid(opened.info.uuid).is_some() {
            let give_up = move |core: &Core| owner::end(core.clone(), id, End::Abandon);
            let _ = self.app.core().call_async(owner, give_up).await;
            return Err(if is_removed { BdevError::NotFound(base_name).into() } else { OpenError::Exists(name) });
        }
        if let Some(mib_per_tib) = self.app.module(ChecksumCache::default).mib_per_tib.get() {
            opened.shared.checksums.size_cache(mib_per_tib);
        }
        log_opened(&base_name, &opened);
        lock(&self.history(&base_name)).add_repaired(opened.report.repaired_pages);
        let store = Rc::new(LvolStore {
            shared: opened.shared,
            name: name.clone(),
            base: RefCell::new(Some(desc)),
            volumes: RefCell::default(),
            volume_numbers: RefCell::default(),
            next_volume_number: Cell::new(0),
            closing: Cell::new(false),
        });
        self.stores.borrow_mut().push(Rc::clone(&store));
        if opened.volumes.iter().any(|volume| volume.report.info.is_dropped) {
            self.app
                .core()
                .post(owner, move |core| owner::find(core, id).iter().for_each(|owned| owned.resume_drops(core)));
        }
        for volume in opened.volumes {
            self.apply(&store, volume);
        }
        let fields = json!({ "base_bdev": base_name, "uuid": store.shared.uuid.to_string(), "state": "open",
            "recovered": opened.report.recovered, "damaged": opened.report.damaged.len() });
        self.app.events().push("lvstore", &name, fields);
        Ok(store)
    }

    fn claim_base(
        self: &Rc<Self>,
        name: &str,
        id: StoreId,
        owner: CoreId,
        is_removed: Rc<Cell<bool>>,
    ) -> Result<Desc, BdevError> {
        let lvols = Rc::downgrade(self);
        let base = name.to_owned();
        self.app.registry().open(name, Access::WriteOne(MODULE), move |event| {
            let Some(lvols) = lvols.upgrade() else { return };
            match (event, lvols.store(id)) {
                (BdevEvent::Removing, Some(store)) => {
                    tracing::warn!(base, store = store.name(), "base bdev is being removed; closing its lvstore");
                    let lvols = Rc::clone(&lvols);
                    lvols.app.core().clone().spawn(async move {
                        if let Err(error) = lvols.close(&store, End::Unload).await {
                            tracing::warn!(store = store.name(), %error, "cannot unload the lvstore cleanly");
                        }
                    });
                }
                (BdevEvent::Removing, None) => {
                    is_removed.set(true);
                    lvols.app.core().post(owner, move |core| owner::set_gone(core, id));
                }
                (BdevEvent::Resized, _) => {
                    tracing::info!(base, "base bdev was resized; grow the lvstore to use the new size");
                }
            }
        })
    }

    /// Applies a report to a volume. Any report may be the first one with a new size, also that of a query which
    /// overlaps a resize, and only the first one can notify the users of the bdev.
    fn update(&self, volume: &Volume, report: Report) {
        if volume.update(report)
            && let Some(bdev) = volume.bdev()
        {
            self.app.registry().resized(&bdev.name);
        }
    }

    /// Applies a volume description from the lvstore. A new volume gets a bdev, and a known one gets the updated
    /// report.
    pub fn apply(&self, store: &Rc<LvolStore>, new: NewVolume) -> Rc<Volume> {
        // A new volume can reuse the ID of a dropped one before the end of that drop has been reported.
        let is_same = |volume: &Rc<Volume>| Arc::ptr_eq(&volume.initial.map, &new.map);
        if let Some(volume) = store.volume(new.report.info.id).filter(is_same) {
            self.update(&volume, new.report);
            return volume;
        }
        store.forget(new.report.info.id);
        let report = RefCell::new(new.report.clone());
        let volume = Rc::new(Volume {
            initial: new,
            report,
            bdev: RefCell::default(),
            is_closing: Cell::new(false),
            closed: Waiters::default(),
        });
        store.insert(Rc::clone(&volume));
        self.register(store, &volume);
        volume
    }

    /// Registers a volume's bdev, unless the volume is degraded, is being dropped or already has one, or its lvstore is
    /// closing.
    pub fn register(&self, store: &Rc<LvolStore>, volume: &Rc<Volume>) {
        let report = volume.report();
        // An operation can end after `close` has unregistered the volumes. Nothing would remove its bdev, which would
        // keep the device's write lock, so that the disk could not be opened again.
        if store.is_closing() || volume.bdev.borrow().is_some() || report.info.is_dropped {
            return;
        }
        if report.info.is_degraded {
            tracing::warn!(
                lvol = store.alias(&report.info.name),
                "the lvol gets no bdev, because it depends on an external snapshot; inflate it with SPDK, or delete it"
            );
            return;
        }
        let alias = store.alias(&report.info.name);
        let map = Arc::clone(&volume.initial.map);
        let bdev = Arc::new(LvolBdev::new(Arc::clone(&store.shared), map, report));
        *volume.bdev.borrow_mut() = Some(Arc::clone(&bdev));
        if let Err(error) = self.app.registry().register(bdev, vec![alias.clone()], MODULE) {
            tracing::error!(lvol = alias, %error, "cannot register the volume's bdev");
            *volume.bdev.borrow_mut() = None;
        }
    }

    /// Unregisters a volume's bdev and waits for its users to close it.
    pub async fn unregister(&self, volume: &Volume) {
        volume.closed.until(|| !volume.is_closing.get()).await;
        let Some(bdev) = volume.bdev.borrow_mut().take() else { return };
        volume.is_closing.set(true);
        if let Err(error) = self.app.registry().unregister(self.app.core(), &bdev.name).await {
            tracing::debug!(%error, "the volume's bdev is already unregistered");
        }
        volume.is_closing.set(false);
        volume.closed.wake();
    }

    /// Removes a deleted volume from the list, unless a new volume already has its blob ID.
    pub fn forget(&self, store: &LvolStore, volume: &Rc<Volume>) {
        if store.volume(volume.blob()).is_some_and(|listed| Rc::ptr_eq(&listed, volume)) {
            store.forget(volume.blob());
        }
    }

    /// Closes an lvstore: unregisters its volumes, closes it on its owner core, and releases its claims.
    ///
    /// # Errors
    /// Returns the error from unloading the lvstore, which is closed regardless.
    pub async fn close(self: &Rc<Self>, store: &Rc<LvolStore>, how: End) -> Result<(), Error> {
        if store.closing.replace(true) {
            return Err(Error::Busy("the store is being closed".to_owned()));
        }
        let _running = store.begin(Operation::Unloading);
        join_all(store.volumes().iter().map(|volume| self.unregister(volume))).await;
        self.wait_for_release(store).await;
        let id = store.shared.id;
        let end = move |core: &Core| owner::end(core.clone(), id, how);
        let ended = self.app.core().call_async(store.shared.owner, end).await.unwrap_or(Err(Error::Unloaded));
        self.stores.borrow_mut().retain(|s| !Rc::ptr_eq(s, store));
        // Release the base bdev last, because unloading still writes to it.
        drop(store.base.borrow_mut().take());
        let state = if ended.is_ok() { "closed" } else { "failed" };
        let fields = json!({ "base_bdev": store.base_name(), "uuid": store.shared.uuid.to_string(), "state": state });
        self.app.events().push("lvstore", &store.name(), fields);
        ended
    }

    /// Waits until no core has a channel to the lvstore.
    async fn wait_for_release(&self, store: &LvolStore) {
        let core = self.app.core();
        let id = store.shared.id;
        let deadline = core.now() + RELEASE_TIMEOUT_NS;
        loop {
            let peers = core.peers();
            let gone = join_all(peers.iter().map(|p| core.call(p.id, move |c| percore::is_gone(c, id)))).await;
            if gone.iter().all(|gone| gone.unwrap_or(true)) {
                return;
            }
            if core.now() >= deadline {
                tracing::error!(store = store.name(), "timed out waiting for I/O to drain while closing the lvstore");
                return;
            }
            core.sleep(POLL_INTERVAL_NS).await;
        }
    }

    /// Fetches current reports from the owner core, for one volume or for all volumes of an lvstore.
    ///
    /// # Errors
    /// Fails if the lvstore or the volume no longer exists.
    pub async fn refresh(&self, store: &Rc<LvolStore>, blob: Option<BlobId>) -> Result<(), Error> {
        let ask = move |_, owned: Rc<Owned>| async move {
            Ok(match blob {
                Some(blob) => vec![owned.report(&owned.lvol(blob)?)],
                None => owned.reports(),
            })
        };
        let reports = self.on_owner(store, ask).await?;
        for report in reports {
            if let Some(volume) = store.volume(report.info.id) {
                self.update(&volume, report);
            }
        }
        Ok(())
    }

    /// Stops all I/O and unloads all lvstores, newest first, for process shutdown.
    pub async fn stop_all(&self) {
        for store in self.stores().into_iter().rev() {
            let id = store.shared.id;
            let stop = move |core: &Core| owner::stop_and_unload(core.clone(), id);
            let call = self.app.core().call_async(store.shared.owner, stop);
            match unless_stalled(self.app.core(), STOP_NS, || store.shared.base.activity.requests(), call).await {
                Some(Some(Ok(()))) => tracing::info!(store = store.name(), "unloaded"),
                Some(Some(Err(error))) => {
                    tracing::error!(store = store.name(), %error, "cannot unload the lvstore cleanly")
                }
                Some(None) => {
                    tracing::error!(store = store.name(), "cannot unload the lvstore: its owner core has stopped")
                }
                None => tracing::error!(
                    store = store.name(),
                    "timed out unloading the lvstore; it will be recovered on the next load"
                ),
            }
        }
    }
}

/// Reservation of an lvstore name, released on drop.
pub struct Reserved(Rc<Lvols>, String);

impl Drop for Reserved {
    fn drop(&mut self) {
        self.0.reserved_names.borrow_mut().remove(&self.1);
    }
}

fn log_opened(base: &str, opened: &owner::Opened) {
    for blob in &opened.report.damaged {
        tracing::error!(base, store = opened.info.name, id = ?blob.id, lvol = blob.name, reason = blob.reason, "skipping a corrupt volume");
    }
    for repaired in &opened.report.repaired {
        tracing::warn!(base, store = opened.info.name, repaired, "completed an operation that a crash had interrupted");
    }
    let store = &opened.info.name;
    let volumes = opened.volumes.len();
    tracing::info!(base, store, volumes, recovered = opened.report.recovered, "lvstore opened");
}

/// Removes the bdev of a volume that is being dropped, and waits for its users to close it. Called on the control core.
pub(super) async fn withdraw(core: Core, id: StoreId, dropped: NewVolume) -> Result<(), Error> {
    let lvols = Lvols::on(&core).ok_or(Error::Unloaded)?;
    let store = lvols.store(id).filter(|store| !store.is_closing()).ok_or(Error::Unloaded)?;
    // The response to the volume's creation or deletion may be on its way.
    let unknown = || Error::Busy("the volume is not registered".to_owned());
    let volume = store.volume(dropped.report.info.id).ok_or_else(unknown)?;
    lvols.update(&volume, dropped.report);
    lvols.unregister(&volume).await;
    Ok(())
}

/// Forgets a volume that has been dropped, and updates its former parent and clone. Called on the control core.
pub(super) fn forget_dropped(core: &Core, id: StoreId, blob: BlobId, relatives: Vec<NewVolume>) {
    let Some((store, lvols)) = Lvols::on(core).and_then(|lvols| Some((lvols.store(id)?, lvols))) else { return };
    if store.volume(blob).is_some_and(|volume| volume.bdev().is_none()) {
        store.forget(blob);
    }
    for (volume, report) in
        relatives.into_iter().filter_map(|new| Some((store.volume(new.report.info.id)?, new.report)))
    {
        lvols.update(&volume, report);
    }
}

/// Logs the load progress of an lvstore and emits an event. Called on the control core.
pub fn load_progress(core: &Core, base: &str, progress: LoadProgress) {
    if let Some(lvols) = Lvols::on(core) {
        let stage = format!("{:?}", progress.stage).to_lowercase();
        tracing::info!(base, stage, done = progress.done, total = progress.total, "loading an lvstore");
        let fields = json!({ "stage": stage, "done": progress.done, "total": progress.total });
        lvols.app.events().push("lvstore_loading", base, fields);
    }
}
