//! `mirror` bdev: the replicated volume, and its RPC methods (`addax_mirror_*`).
//!
//! This is the control-core side, which tracks the mirrors and their base bdevs. Each mirror runs on one data core, its
//! home ([`device::Device`]). Hosts on other cores reach it through messages. If those cores are its lanes, they also perform
//! the I/O of its legs ([`engine_bdev::lanes`]).
//!
//! *Invariants.* A leg's base bdev is claimed as long as the leg exists. Mirror names are unique, as are replica names
//! within a mirror. The agent performs membership updates: an event requests one, and `addax_mirror_complete_update`
//! reports the result. The agent also determines the dirty regions when a volume is opened, using
//! `addax_mirror_read_metadata` before the mirror exists.
//!
//! *Failures.* A failed create leaves no state behind. A base bdev that is removed from under a mirror counts as a lost
//! leg, which the state machine then handles.

mod calls;
pub mod convert;
pub mod device;
mod expand;
pub(crate) mod gate;
mod legs;
mod revert;
mod scrub;
mod sectors;
mod snapshot;
mod write_through;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use device::{Device, Table};
use engine_app::App;
use engine_app::rpc::params::invalid_parameters;
use engine_app::rpc::{Methods, RpcError, RpcResult, When};
use engine_bdev::registry::Entry;
use engine_bdev::{Bdev, BdevError, BdevInfo, Channel, Io, IoTypes};
use engine_reactor::driver::{NANOS_PER_MS, Nanos};
use engine_reactor::{Core, CoreId};
use engine_rpc::request::{
    AddLeg, CompleteUpdate, Configure, CreateMirror, Get, LegParams, Name, RemoveLeg, SetBootId, SetRebuildLimit,
    SetVerdict, UpdateLogged, UpdateOutcome,
};
use engine_rpc::{MirrorStatus, RebuildLimit, method};
use gate::Opener;
pub use gate::rpc::fill_entry;
use gate::rpc::{FillBdev, gate_size};
use legs::{Claims, claim};
use mirror_core::format::{Geometry, RegionBits};
use mirror_core::{Epoch, LegId, LegInit, MetaInit, OpenParams, ReplicaId, VolumeId};
use serde_json::{Value, json};
use write_through::WriteThrough;

/// Default grace period for a lost connection (failure detection, rule 12). I/O may stall for at most one second, which
/// must also cover the membership update that ejects the replica.
const GRACE_NS: Nanos = 800 * NANOS_PER_MS;

/// Registers this module's RPC methods.
pub fn register(m: &mut Methods) {
    m.serve(method::addax_mirror_create, invalid_parameters, create);
    m.serve(method::addax_mirror_get, invalid_parameters, get);
    m.serve(method::addax_mirror_add_leg, invalid_parameters, add_leg);
    m.serve(method::addax_mirror_remove_leg, invalid_parameters, remove_leg);
    m.serve(method::addax_mirror_set_boot_id, invalid_parameters, set_instance);
    m.serve(method::addax_mirror_hosts_detached, invalid_parameters, hosts_detached);
    m.serve(method::addax_mirror_complete_update, invalid_parameters, update_answer);
    m.serve(method::addax_mirror_configure, invalid_parameters, configure);
    m.serve(method::addax_mirror_update_logged, invalid_parameters, update_logged);
    m.serve(method::addax_mirror_set_verdict, invalid_parameters, set_verdict);
    m.serve(method::addax_mirror_read_metadata, invalid_parameters, legs::read_meta);
    m.serve(method::addax_mirror_snapshot_begin, invalid_parameters, snapshot::begin);
    m.serve(method::addax_mirror_snapshot_commit, invalid_parameters, snapshot::commit);
    m.serve(method::addax_mirror_revert_begin, invalid_parameters, revert::begin);
    m.serve(method::addax_mirror_revert_commit, invalid_parameters, revert::commit);
    m.serve(method::addax_mirror_revert_abort, invalid_parameters, revert::abort);
    m.serve(method::addax_mirror_snapshot_abort, invalid_parameters, snapshot::abort);
    m.serve(method::addax_mirror_expand, invalid_parameters, expand::expand);
    m.serve(method::addax_mirror_scrub_begin, invalid_parameters, scrub::begin);
    m.serve(method::addax_set_rebuild_limit, invalid_parameters, set_rebuild_limit);
    m.add("addax_get_rebuild_limit", When::Runtime, |app, _| async move { Ok(json!(rebuild_limit(&app))) });
    m.serve(method::addax_mirror_close, invalid_parameters, close);
    m.serve(method::addax_mirror_delete, invalid_parameters, delete);
    gate::rpc::register(m);
}

/// The bdev of a mirror.
#[derive(Debug)]
pub struct MirrorBdev {
    info: BdevInfo,
    num_blocks: AtomicU64,
    home: CoreId,
    lanes: Vec<CoreId>,
    /// Whether a leg has ever sent digests. The legs then share the CRCs of each write.
    sends_digests: AtomicBool,
    volume: String,
    write_through: bool,
    /// Whether hosts see sectors that are smaller than the blocks. `info` and `num_blocks` count sectors.
    emulates_sectors: bool,
    /// Whether the gate is closed. The home core updates it.
    is_loading: AtomicBool,
    reopens: u8,
}

impl Bdev for MirrorBdev {
    fn info(&self) -> BdevInfo {
        BdevInfo { num_blocks: self.num_blocks(), ..self.info.clone() }
    }
    fn num_blocks(&self) -> u64 {
        self.num_blocks.load(Ordering::Relaxed)
    }
    fn open(&self, core: &Core) -> Result<Rc<dyn Channel>, BdevError> {
        self.open_as(core, Opener::Host)
    }
    fn is_loading(&self) -> bool {
        self.is_loading.load(Ordering::Relaxed)
    }
    fn reopens(&self) -> u8 {
        self.reopens
    }
    fn home(&self) -> Option<CoreId> {
        Some(self.home)
    }
    fn lanes(&self) -> &[CoreId] {
        &self.lanes
    }
    fn sends_digests(&self) -> bool {
        self.sends_digests.load(Ordering::Relaxed)
    }
    fn driver_specific(&self) -> Value {
        let lanes: Vec<_> = self.lanes.iter().map(|lane| lane.0).collect();
        json!({ "mirror": { "volume": self.volume, "home": self.home.0, "lanes": lanes } })
    }
    fn holds_guest_data(&self) -> bool {
        true
    }
    fn has_other_paths(&self) -> bool {
        true
    }
    fn config(&self) -> Option<(&'static str, Value)> {
        // A mirror is opened by its agent with a new epoch, never from a saved file.
        None
    }
}

impl MirrorBdev {
    fn open_as(&self, core: &Core, opener: Opener) -> Result<Rc<dyn Channel>, BdevError> {
        let device = Table::find(core, &self.info.name).ok_or_else(|| BdevError::NotFound(self.info.name.clone()))?;
        let channel = MirrorChannel(Rc::clone(&device));
        let sector_size = self.info.block_size;
        let emulated = |below| gate::open(&device.gate, opener, sector_size, sectors::open(&device.sectors, below));
        Ok(match (self.emulates_sectors, self.write_through) {
            (true, true) => emulated(Rc::new(WriteThrough::over(channel)) as Rc<dyn Channel>),
            (true, false) => emulated(Rc::new(channel) as Rc<dyn Channel>),
            (false, true) => gate::open(&device.gate, opener, sector_size, WriteThrough::over(channel)),
            (false, false) => gate::open(&device.gate, opener, sector_size, channel),
        })
    }

    fn note_leg(&self, claims: &Claims) {
        self.sends_digests.fetch_or(claims.data.entry().bdev.sends_digests(), Ordering::Relaxed);
    }

    /// Publishes the larger size after the state machine has completed an expansion.
    fn resize(&self, size_bytes: u64) {
        self.num_blocks.store(size_bytes / u64::from(self.info.block_size), Ordering::Relaxed);
    }

    fn size_bytes(&self) -> u64 {
        self.num_blocks() * u64::from(self.info.block_size)
    }
}

struct MirrorChannel(Rc<Device>);

impl Channel for MirrorChannel {
    fn submit(&self, core: &Core, io: Io) {
        self.0.submit(core, io);
    }
}

struct Mirror {
    bdev: Arc<MirrorBdev>,
    /// The device of its fill exports.
    fill: Arc<Entry>,
    home: CoreId,
    volume: String,
    block_size: u32,
    next_leg: Cell<u32>,
    /// Claims by replica.
    claims: RefCell<BTreeMap<String, Claims>>,
}

#[derive(Default)]
struct Mirrors {
    by_name: RefCell<BTreeMap<String, Rc<Mirror>>>,
    /// The home core of each mirror, including those that are still being created.
    homes: RefCell<Vec<(CoreId, Weak<Mirror>)>>,
}

impl Mirrors {
    fn find(app: &App, name: &str) -> Result<Rc<Mirror>, RpcError> {
        let found = app.module(Self::default).by_name.borrow().get(name).cloned();
        found.ok_or_else(|| RpcError::new(-i64::from(libc::ENODEV), format!("mirror {name:?} does not exist")))
    }
}

/// Releases the claims of a leg that the mirror has dropped. Called on the control core.
fn leg_dropped(core: &Core, name: &str, replica: &str) {
    let mirror = core.local(Mirrors::default).by_name.borrow().get(name).cloned();
    if let Some(mirror) = mirror {
        mirror.claims.borrow_mut().remove(replica);
    }
}

fn refuse(text: impl Into<String>) -> RpcError {
    RpcError::invalid_params(text)
}

async fn create(app: &App, request: CreateMirror) -> RpcResult<String> {
    let mirrors = app.module(Mirrors::default);
    if mirrors.by_name.borrow().contains_key(&request.name) || app.registry().find(&request.name).is_some() {
        return Err(RpcError::errno(libc::EEXIST));
    }
    let params = open_params(&request)?;
    let sector_size = request.options.sector_size.unwrap_or(request.block_size);
    let emulates_sectors = sector_size != request.block_size;
    if emulates_sectors && (sector_size, request.block_size) != (sectors::SECTOR_BYTES, sectors::BLOCK_BYTES) {
        return Err(refuse(format!(
            "sector_size is {sector_size}; it must equal block_size, or be 512 if that is 4096"
        )));
    }
    let size_of_gate = |bytes| gate_size("gated_bytes", bytes, request.size_bytes, request.block_size);
    let gated_bytes = request.options.gated_bytes.map(size_of_gate).transpose()?;
    let count = |core: CoreId| mirrors.homes.borrow().iter().filter(|(home, _)| *home == core).count();
    mirrors.homes.borrow_mut().retain(|(_, mirror)| mirror.strong_count() > 0);
    let home = engine_app::placeholder::home_of(app, &request.volume).unwrap_or_else(|| app.core().least_loaded(count));
    let lanes = engine_bdev::lanes::choose(app.core(), home, request.options.reactors.unwrap_or(1));
    let info = BdevInfo {
        name: request.name.clone(),
        product_name: "Addax Mirror",
        uuid: request.uuid,
        block_size: sector_size,
        num_blocks: request.size_bytes / u64::from(sector_size),
        physical_block_size: 4096,
        optimal_io_boundary: 0,
        io_types: IoTypes { unmap: true, flush: true, reset: true, write_zeroes: true, ..IoTypes::READ_WRITE },
        write_cache: true,
    };
    let num_blocks = AtomicU64::new(info.num_blocks);
    let write_through = request.options.write_through;
    let bdev = Arc::new(MirrorBdev {
        info,
        num_blocks,
        home,
        lanes: lanes.clone(),
        sends_digests: AtomicBool::new(false),
        volume: request.volume.clone(),
        write_through,
        emulates_sectors,
        is_loading: AtomicBool::new(gated_bytes.is_some()),
        reopens: params.reopens(),
    });
    let mirror = Rc::new(Mirror {
        bdev: Arc::clone(&bdev),
        fill: Entry::unregistered(Arc::new(FillBdev(Arc::clone(&bdev))), "mirror"),
        home,
        volume: request.volume,
        block_size: request.block_size,
        next_leg: Cell::new(request.legs.len() as u32),
        claims: RefCell::default(),
    });
    mirrors.homes.borrow_mut().push((home, Rc::downgrade(&mirror)));
    let mut entries = Vec::new();
    for (index, leg) in request.legs.iter().enumerate() {
        let claims = claim(app, leg, &request.name, request.block_size, request.size_bytes)?;
        bdev.note_leg(&claims);
        entries.push((LegId(index as u32), leg.replica.clone(), claims.entries()));
        mirror.claims.borrow_mut().insert(leg.replica.clone(), claims);
    }
    let name = request.name.clone();
    let limit = Arc::clone(&app.options().rebuild_limit);
    let checks_invariants = app.options().check_invariants;
    let opened = app.core().call(home, move |core| -> Result<(), String> {
        let mut chans = Vec::new();
        for (leg, replica, entries) in entries {
            chans.push((leg, replica, entries.open(core, &lanes).map_err(|e| e.to_string())?));
        }
        let device =
            Device::open(core, name, params, chans, lanes, limit, checks_invariants).map_err(|e| e.to_string())?;
        if let Some(size) = gated_bytes {
            device.gate.close(size);
        }
        Table::insert(core, &device);
        Ok(())
    });
    opened.await.ok_or_else(|| RpcError::internal("the core has stopped"))?.map_err(refuse)?;
    mirrors.by_name.borrow_mut().insert(request.name.clone(), mirror);
    if let Err(error) = app.registry().register(bdev, Vec::new(), "mirror") {
        destroy(app, &request.name).await;
        return Err(error.into());
    }
    Ok(request.name)
}

fn open_params(request: &CreateMirror) -> Result<OpenParams, RpcError> {
    engine_bdev::malloc::check_geometry(request.block_size, request.size_bytes / u64::from(request.block_size.max(1)))?;
    if !request.size_bytes.is_multiple_of(u64::from(request.block_size)) || request.size_bytes != request.config.0.size
    {
        return Err(refuse(format!(
            "size_bytes {}: the record's size {} and a multiple of block_size {} is allowed",
            request.size_bytes, request.config.0.size, request.block_size
        )));
    }
    let hash_blocks = device::hash::hash_blocks(request.block_size);
    let mut options =
        mirror_core::Options { grace_ns: GRACE_NS, hash_blocks, paced: true, ..mirror_core::Options::default() };
    options.hole_blocks = nvme_wire::holes::HOLE_UNIT / request.block_size;
    options.write_tables = true;
    options.checksums = true;
    options.small_copies_max = 12;
    if let Some(hung_ms) = request.options.hung_ms {
        options.hung_ns = hung_ms.saturating_mul(NANOS_PER_MS);
    }
    if let Some(grace_ms) = request.options.grace_ms {
        options.grace_ns = grace_ms.saturating_mul(NANOS_PER_MS);
    }
    let mut legs = Vec::new();
    for (index, leg) in request.legs.iter().enumerate() {
        let replica = ReplicaId::new(&leg.replica).map_err(|e| refuse(e.to_string()))?;
        let LegParams { local, boot_id: ref instance, changed, rolled_back, .. } = *leg;
        let instance = instance.clone();
        legs.push(LegInit { leg: LegId(index as u32), replica, local, up: true, instance, changed, rolled_back });
    }
    let log = request.log.as_ref().map(|log| log.parse(request.block_size));
    Ok(OpenParams {
        log: log.transpose().map_err(|e| refuse(e.to_string()))?,
        volume: VolumeId::new(&request.volume).map_err(|e| refuse(e.to_string()))?,
        block_size: request.block_size,
        num_blocks: request.size_bytes / u64::from(request.block_size),
        config: request.config.0.parse(request.block_size).map_err(|e| refuse(e.to_string()))?,
        legs,
        meta: meta_init(request)?,
        flushed: request.flushed,
        hosts_must_detach: request.hosts_must_detach,
        options,
    })
}

/// Decodes the region bitmaps according to the geometry for the volume's size.
fn meta_init(request: &CreateMirror) -> Result<MetaInit, RpcError> {
    let geometry = Geometry::for_volume(request.size_bytes / u64::from(request.block_size), request.block_size);
    let regions = geometry.map_err(|e| refuse(e.to_string()))?.regions();
    let parse = |name: &str, text: &str| -> Result<RegionBits, RpcError> {
        let bytes = BASE64.decode(text).map_err(|error| refuse(format!("{name} is not valid base64: {error}")))?;
        let allowed = || refuse(format!("{name} has {} bytes: one bit for each of {regions} regions", bytes.len()));
        RegionBits::from_bytes(regions, &bytes).ok_or_else(allowed)
    };
    let inherited = match &request.dirty_regions {
        Some(text) => parse("dirty_regions", text)?,
        None => RegionBits::empty(regions),
    };
    let reverted_regions =
        request.reverted_regions.as_deref().map(|text| parse("reverted_regions", text)).transpose()?;
    let served = request.served_epoch.map(Epoch);
    let reverted = request.reverted;
    let outdated = request.outdated;
    Ok(MetaInit { inherited, served, reverted, reverted_regions, outdated })
}

async fn get(app: &App, request: Get) -> RpcResult<Vec<MirrorStatus>> {
    if let Some(name) = &request.name {
        Mirrors::find(app, name)?;
    }
    let list: Vec<(String, Rc<Mirror>)> = {
        let mirrors = app.module(Mirrors::default);
        let by_name = mirrors.by_name.borrow();
        let wanted = |(n, _): &(&String, &Rc<Mirror>)| request.name.as_ref().is_none_or(|name| name == *n);
        by_name.iter().filter(wanted).map(|(n, m)| (n.clone(), Rc::clone(m))).collect()
    };
    let mut answer = Vec::new();
    for (name, mirror) in list {
        let described =
            app.core().call(mirror.home, move |core| Table::find(core, &name).map(|d| d.describe(core))).await;
        if let Some(Some(status)) = described {
            answer.push(MirrorStatus { volume: mirror.volume.clone(), ..status });
        }
    }
    Ok(answer)
}

async fn add_leg(app: &App, request: AddLeg) -> RpcResult<()> {
    let mirror = Mirrors::find(app, &request.name)?;
    let replica = ReplicaId::new(&request.replica).map_err(|e| refuse(e.to_string()))?;
    if mirror.claims.borrow().contains_key(&request.replica) {
        return Err(RpcError::errno(libc::EEXIST));
    }
    app.registry().find(&request.name).ok_or_else(|| RpcError::errno(libc::ENODEV))?;
    let size_bytes = mirror.bdev.size_bytes();
    let leg = LegParams {
        replica: request.replica.clone(),
        bdev_name: request.bdev_name,
        meta_bdev_name: request.meta_bdev_name,
        local: request.local,
        boot_id: request.boot_id,
        changed: false,
        rolled_back: false,
    };
    let claims = claim(app, &leg, &request.name, mirror.block_size, size_bytes)?;
    let entries = claims.entries();
    mirror.bdev.note_leg(&claims);
    let lanes = mirror.bdev.lanes.clone();
    mirror.claims.borrow_mut().insert(request.replica.clone(), claims);
    let first = mirror.next_leg.get();
    mirror.next_leg.set((first + 1) % mirror_core::LEGS_MAX as u32);
    let name = request.name.clone();
    let added = app.core().call(mirror.home, move |core| -> Result<(), String> {
        let device = Table::find(core, &name).ok_or("the mirror is gone")?;
        let chans = entries.open(core, &lanes).map_err(|e| e.to_string())?;
        let added = device.add_leg(core, first, replica, (leg.local, request.cloned, leg.boot_id), chans);
        added.then_some(()).ok_or_else(|| format!("the mirror has {} legs already", mirror_core::LEGS_MAX))
    });
    match added.await {
        Some(Ok(())) => Ok(()),
        other => {
            mirror.claims.borrow_mut().remove(&request.replica);
            Err(RpcError::internal(other.and_then(Result::err).unwrap_or_else(|| "the core has stopped".into())))
        }
    }
}

async fn remove_leg(app: &App, request: RemoveLeg) -> RpcResult<()> {
    drop_leg(app, &request.name, &request.replica).await?;
    Ok(())
}

async fn drop_leg(app: &App, name: &str, replica: &str) -> Result<(), RpcError> {
    let mirror = Mirrors::find(app, name)?;
    let name = name.to_owned();
    let replica = replica.to_owned();
    let removed = app.core().call(mirror.home, move |core| {
        Table::find(core, &name).is_some_and(|device| device.remove_leg(core, &replica))
    });
    if removed.await == Some(true) { Ok(()) } else { Err(RpcError::errno(libc::ENOENT)) }
}

/// `addax_mirror_set_boot_id`: sets the boot ID that a replica will have when its lost leg reconnects. The agent calls
/// it before it admits the new session, so that the mirror cannot miss that the replica has lost unflushed writes.
async fn set_instance(app: &App, request: SetBootId) -> RpcResult<()> {
    let mirror = Mirrors::find(app, &request.name)?;
    let SetBootId { name, replica, boot_id: instance } = request;
    let told = app.core().call(mirror.home, move |core| {
        Table::find(core, &name).is_some_and(|device| device.set_instance(core, &replica, &instance))
    });
    if told.await == Some(true) { Ok(()) } else { Err(RpcError::errno(libc::ENOENT)) }
}

/// `addax_mirror_hosts_detached`: reports that all hosts that were attached before the mirror was created have
/// detached.
async fn hosts_detached(app: &App, request: Name) -> RpcResult<()> {
    let mirror = Mirrors::find(app, &request.name)?;
    let name = request.name;
    let told = app.core().call(mirror.home, move |core| Table::find(core, &name).map(|d| d.hosts_detached(core)));
    told.await.flatten().ok_or_else(|| RpcError::errno(libc::ENODEV))
}

/// `addax_mirror_configure`: replaces the mirror's settings.
async fn configure(app: &App, Configure { name, settings }: Configure) -> RpcResult<()> {
    let home = Mirrors::find(app, &name)?.home;
    let set = move |core: &Core| Table::find(core, &name).map(|device| device.configure(core, settings));
    app.core().call(home, set).await.flatten().ok_or_else(|| RpcError::errno(libc::ENODEV))
}

/// `addax_mirror_set_verdict`: when the mirror may eject the replicas that it has lost (the faulty side leaves,
/// rule 34).
async fn set_verdict(app: &App, SetVerdict { name, round, verdict }: SetVerdict) -> RpcResult<()> {
    let home = Mirrors::find(app, &name)?.home;
    let set = move |core: &Core| Table::find(core, &name).map(|device| device.set_verdict(core, round, verdict));
    app.core().call(home, set).await.flatten().ok_or_else(|| RpcError::errno(libc::ENODEV))
}

/// `addax_mirror_update_logged`: the pending membership update may be committed on the replicas (a majority keeps
/// serving, rule 33).
async fn update_logged(app: &App, UpdateLogged { name, update }: UpdateLogged) -> RpcResult<()> {
    let home = Mirrors::find(app, &name)?.home;
    let tell = move |core: &Core| Table::find(core, &name).is_some_and(|device| device.update_logged(core, update));
    if app.core().call(home, tell).await == Some(true) { Ok(()) } else { Err(not_pending(update)) }
}

fn not_pending(update: u64) -> RpcError {
    RpcError::new(-i64::from(libc::ENOENT), format!("update {update} is not waiting for an answer"))
}

async fn update_answer(app: &App, request: CompleteUpdate) -> RpcResult<()> {
    let mirror = Mirrors::find(app, &request.name)?;
    let outcome = match (request.outcome, request.config) {
        (UpdateOutcome::Committed, _) => mirror_core::UpdateOutcome::Committed,
        (UpdateOutcome::Unknown, _) => mirror_core::UpdateOutcome::Unknown,
        (UpdateOutcome::Refused, Some(config)) => {
            let current = config.0.parse(mirror.block_size).map_err(|e| refuse(e.to_string()))?;
            mirror_core::UpdateOutcome::Refused { current }
        }
        (UpdateOutcome::Refused, None) => {
            return Err(refuse("config is missing: the outcome refused requires the current membership record"));
        }
    };
    let name = request.name;
    let taken = app.core().call(mirror.home, move |core| {
        Table::find(core, &name).is_some_and(|device| device.update_answer(core, request.update, outcome))
    });
    if taken.await == Some(true) { Ok(()) } else { Err(not_pending(request.update)) }
}

/// `addax_set_rebuild_limit`: sets the combined bandwidth limit of all rebuilds and scrubs in this process. 0 means
/// unlimited.
async fn set_rebuild_limit(app: &App, request: SetRebuildLimit) -> RpcResult<RebuildLimit> {
    app.options().rebuild_limit.set(request.bytes_per_second);
    Ok(rebuild_limit(app))
}

/// `addax_get_rebuild_limit`: returns the effective limit.
fn rebuild_limit(app: &App) -> RebuildLimit {
    RebuildLimit { bytes_per_second: app.options().rebuild_limit.bytes_per_s().unwrap_or(0) }
}

async fn close(app: &App, request: Name) -> RpcResult<()> {
    let mirror = Mirrors::find(app, &request.name)?;
    let name = request.name;
    let closing = app.core().call_async(mirror.home, move |core| {
        let waiting = Table::find(core, &name).map(|device| device.close(core));
        async move {
            match waiting {
                Some(receiver) => receiver.await.is_ok(),
                None => false,
            }
        }
    });
    match closing.await {
        Some(true) => Ok(()),
        _ => Err(RpcError::errno(libc::ENODEV)),
    }
}

async fn delete(app: &App, request: Name) -> RpcResult<()> {
    let mirror = Mirrors::find(app, &request.name)?;
    // Fail host I/O first, because the target cannot release the namespace while I/O is outstanding.
    let name = request.name.clone();
    app.core()
        .call(mirror.home, move |core| {
            if let Some(device) = Table::find(core, &name) {
                device.destroy(core);
            }
        })
        .await;
    app.registry().unregister(app.core(), &request.name).await?;
    destroy(app, &request.name).await;
    Ok(())
}

async fn destroy(app: &App, name: &str) {
    let mirror = app.module(Mirrors::default).by_name.borrow_mut().remove(name);
    let Some(mirror) = mirror else { return };
    let name = name.to_owned();
    app.core()
        .call(mirror.home, move |core| {
            if let Some(device) = Table::remove(core, &name) {
                device.destroy(core);
            }
        })
        .await;
    mirror.claims.borrow_mut().clear();
}
