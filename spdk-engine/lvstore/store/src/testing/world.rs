//! A store on a [`PowerDisk`] with its [`Ledger`]. Runs operation sequences and compares the store with the model.
//!
//! Half of the I/O uses the store's data path, and half uses the cluster maps directly, as the engine's reactors do.
//! The tree, allocation and space are compared after every operation. [`World::check_contents`] compares the data.

use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use futures::future::join_all;
use uuid::Uuid;

use super::gates::Gates;
use super::ledger::Ledger;
use super::model::{Call, CloneUnmap, Model, Parent, Prediction, Rules, VolId, attribute};
use super::pattern::{self, Found, Tag};
use super::power::PowerDisk;
use super::program::{Kind, Numbers, Op, Shape};
use crate::device::{Device, LocalFuture};
use crate::entry::{SUBCLUSTERS, mask_of, runs_of};
use crate::map::Place;
use crate::{ClearMethod, CopyPart, CreateOptions, Error, FormatOptions, LoadOptions, LoadReport, Lvol, Store};

/// Parameters of the store and of its operation sequences.
#[derive(Debug, Clone)]
pub struct Layout {
    /// Bytes of a cluster.
    pub cluster_size: u32,
    /// Minimum metadata page size in bytes; 0 for the default.
    pub md_page_size: u32,
    /// Metadata pages for each 100 clusters.
    pub md_pages_per_cluster_ratio: u32,
    /// Whether the store is maintained after each I/O, as in the engine. Otherwise its journal fills up.
    pub is_maintained: bool,
    /// The programs.
    pub shape: Shape,
}

/// See the module.
pub struct World {
    layout: Layout,
    disk: PowerDisk,
    ledger: Rc<RefCell<Ledger>>,
    gates: Rc<Gates>,
    numbers: RefCell<Numbers>,
    store: RefCell<Option<Store>>,
    turn: Cell<u64>,
}

impl std::fmt::Debug for World {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("World").field("layout", &self.layout).finish_non_exhaustive()
    }
}

/// The UUID of an lvol.
pub fn uuid_of(vol: VolId) -> Uuid {
    Uuid::from_u128(0xADDA_0000_0000_4000_8000_0000_0000_0000 | u128::from(vol))
}

/// The lvol of a UUID.
pub fn vol_of(uuid: Uuid) -> VolId {
    u32::try_from(uuid.as_u128() & 0xFFFF_FFFF).unwrap_or(0)
}

async fn delete_in_steps(lvol: &Lvol) -> Result<(), Error> {
    let mut next = Some(0);
    while let Some(first) = next {
        next = lvol.prepare_delete(CopyPart { first, most: 1 }).await?;
    }
    lvol.delete().await
}

impl World {
    /// On a disk without a store.
    pub fn new(layout: Layout, disk: PowerDisk) -> Rc<Self> {
        let blocks = u64::from(layout.cluster_size / disk.options().block_size);
        let mut model = Model::new(blocks, Rules { clone_unmap: CloneUnmap::Zeroes });
        model.use_subclusters();
        Self::with_model(layout, disk, model, Numbers::default())
    }

    /// On a disk whose store contains what the model says.
    pub fn with_model(layout: Layout, disk: PowerDisk, model: Model, numbers: Numbers) -> Rc<Self> {
        let ledger = Rc::new(RefCell::new(Ledger::new(model)));
        Rc::new_cyclic(|weak: &std::rc::Weak<Self>| {
            let weak = weak.clone();
            let gates = Gates::new(move |blob| {
                let Some(world) = weak.upgrade() else { return };
                let lvol = world.store.borrow().as_ref().and_then(|store| store.lvol(blob));
                if let Some(uuid) = lvol.and_then(|lvol| lvol.info().uuid) {
                    world.ledger.borrow_mut().frozen(vol_of(uuid));
                }
            });
            Self {
                layout,
                disk,
                ledger,
                gates,
                numbers: RefCell::new(numbers),
                store: RefCell::new(None),
                turn: Cell::new(0),
            }
        })
    }

    /// The ledger.
    pub fn ledger(&self) -> Rc<RefCell<Ledger>> {
        Rc::clone(&self.ledger)
    }

    /// A copy of the ID generator.
    pub fn numbers(&self) -> Numbers {
        self.numbers.borrow().clone()
    }

    /// The store, if it is loaded.
    ///
    /// # Errors
    /// When it is not.
    pub fn store(&self) -> Result<Store, String> {
        self.store.borrow().clone().ok_or_else(|| "the store is not loaded".to_owned())
    }

    fn block_size(&self) -> usize {
        usize::try_from(self.disk.options().block_size).unwrap_or(usize::MAX)
    }

    /// Formats the store.
    ///
    /// # Errors
    /// Any error of the store.
    pub async fn format(&self) -> Result<(), String> {
        let mut options = FormatOptions::new("store", Uuid::from_u128(0x5702E));
        options.cluster_size = self.layout.cluster_size;
        options.md_page_size = self.layout.md_page_size;
        options.md_pages_per_cluster_ratio = self.layout.md_pages_per_cluster_ratio;
        options.journal_pages = JOURNAL_PAGES;
        let store = Store::format(Rc::new(self.disk.clone()), self.gates.clone(), options).await;
        *self.store.borrow_mut() = Some(store.map_err(|error| format!("the store is not made: {error}"))?);
        Ok(())
    }

    /// Opens the store, and completes the deletion of an abandoned snapshot.
    ///
    /// # Errors
    /// Any error of the store.
    pub async fn load(&self) -> Result<LoadReport, Error> {
        let device = Rc::new(self.disk.clone());
        let (store, report) = Store::load(device, self.gates.clone(), LoadOptions::default(), &|_| {}).await?;
        for lvol in store.lvols() {
            if lvol.parts()?.1.is_abandoned() {
                delete_in_steps(&lvol).await?;
            }
        }
        *self.store.borrow_mut() = Some(store);
        Ok(report)
    }

    /// Unloads the store cleanly.
    ///
    /// # Errors
    /// Any error of the store, or a gate that was left closed.
    pub async fn unload(&self) -> Result<(), String> {
        let store = self.store()?;
        store.unload().await.map_err(|error| format!("unload: {error}"))?;
        self.drop_store();
        let closed = self.gates.closed();
        if closed.is_empty() { Ok(()) } else { Err(format!("{closed:?} stay paused")) }
    }

    /// Drops the store, as a process crash would.
    pub fn drop_store(&self) {
        *self.store.borrow_mut() = None;
    }

    /// Runs an operation sequence on a loaded store.
    ///
    /// # Errors
    /// The first difference between store and model, with the operation.
    pub async fn run(self: &Rc<Self>, program: &[Op]) -> Result<(), String> {
        for (index, op) in program.iter().enumerate() {
            self.step(op).await.map_err(|error| format!("operation {index}, {:?}: {error}", op.kind))?;
        }
        Ok(())
    }

    async fn step(self: &Rc<Self>, op: &Op) -> Result<(), String> {
        match op.kind {
            Kind::ReopenClean => {
                self.unload().await?;
                self.load_again(false).await?;
            }
            Kind::ReopenDirty => {
                self.drop_store();
                self.load_again(true).await?;
            }
            _ => {
                let call = self.resolve(op);
                let beside = self.beside(op, call.as_ref());
                let is_alone = beside.is_empty();
                let main = async {
                    match &call {
                        Some(call) if call.is_io() && is_alone => self.io_with_exact_space(call).await,
                        Some(call) if call.is_io() => self.io(call.clone()).await,
                        Some(call) => self.call(call).await,
                        None if op.kind == Kind::Maintain => self.maintain(op).await,
                        None if op.kind == Kind::PrepareDelete => self.prepare_delete(op).await,
                        None if op.kind == Kind::Deduplicate => self.deduplicate(op).await,
                        None => Ok(()),
                    }
                };
                let (main, beside) = futures::join!(main, join_all(beside));
                main.map_err(|error| format!("{call:?}: {error}"))?;
                beside.into_iter().collect::<Result<Vec<()>, String>>()?;
            }
        }
        self.check_tree()
    }

    /// Makes a checkpoint or settles the records, although neither may be due.
    async fn maintain(&self, op: &Op) -> Result<(), String> {
        let inner = self.store()?.inner;
        let result = match op.len % 3 {
            0 => inner.settle(inner.journal.head()).await,
            1 => inner.checkpoint_in_batches(1).await,
            _ => inner.checkpoint().await,
        };
        result.map_err(|error| format!("maintenance fails: {error}"))
    }

    /// Runs one step of the preparation for a deletion, which must not change any content.
    async fn prepare_delete(&self, op: &Op) -> Result<(), String> {
        let model = || Ref::map(self.ledger.borrow(), Ledger::model);
        let Some(any) = op.picked(&model()) else { return Ok(()) };
        let vol = op.snapshot_mostly(&model(), any);
        let clones = model().clones(vol).len();
        match self.lvol(vol)?.prepare_delete(CopyPart { first: 0, most: 1 + op.len % 4 }).await {
            Ok(_) if clones < 2 => Ok(()),
            Err(Error::NotPermitted(_)) if clones >= 2 => Ok(()),
            other => Err(format!("preparing to delete lvol {vol} with {clones} clones ends with {other:?}")),
        }
    }

    /// Frees the clusters of an lvol that equal those of its parent, which must not change any content.
    async fn deduplicate(&self, op: &Op) -> Result<(), String> {
        let Some(vol) = op.picked(self.ledger.borrow().model()) else { return Ok(()) };
        let result = self.lvol(vol)?.deduplicate(CopyPart { first: 0, most: 8 }).await;
        result.map(drop).map_err(|error| format!("the deduplication of lvol {vol} fails: {error}"))
    }

    async fn load_again(&self, dirty: bool) -> Result<(), String> {
        let report = self.load().await.map_err(|error| format!("load: {error}"))?;
        // A store that was loaded and not changed is still clean.
        let as_expected = (dirty || !report.recovered) && report.damaged.is_empty() && report.repaired.is_empty();
        if as_expected { Ok(()) } else { Err(format!("after a stop (dirty: {dirty}) the load found {report:?}")) }
    }

    fn resolve(&self, op: &Op) -> Option<Call> {
        op.resolve(self.ledger.borrow().model(), &mut self.numbers.borrow_mut(), self.layout.shape)
    }

    /// The I/O to run concurrently with a call, excluding I/O that conflicts with the call or overlaps other I/O.
    fn beside<'a>(self: &'a Rc<Self>, op: &'a Op, call: Option<&Call>) -> Vec<LocalFuture<'a, Result<(), String>>> {
        let mut taken: Vec<(VolId, u64, u64)> =
            call.and_then(Call::blocks).map(|(v, f, c, _)| (v, f, c)).into_iter().collect();
        let mut running: Vec<LocalFuture<'a, Result<(), String>>> = Vec::new();
        for io in &op.beside {
            if io.kind == Kind::Maintain {
                running.push(Box::pin(self.maintain(io)));
                continue;
            }
            let picked = io.picked(self.ledger.borrow().model());
            if picked.is_none_or(|vol| conflicts_with_io(self.ledger.borrow().model(), call, vol)) {
                continue;
            }
            if io.kind == Kind::Read {
                let Some((vol, first, count)) = picked.and_then(|vol| self.read_range(io, vol)) else { continue };
                running.push(Box::pin(self.read(vol, first, count)));
                continue;
            }
            let Some(io) = self.resolve(io) else { continue };
            if let Some((vol, first, count, _)) = io.blocks() {
                let overlaps = |(v, f, c): &(VolId, u64, u64)| *v == vol && *f < first + count && first < f + c;
                let refused = self.ledger.borrow().model().predict(&io) != Prediction::Succeeds;
                if refused || taken.iter().any(overlaps) {
                    continue;
                }
                taken.push((vol, first, count));
            }
            running.push(Box::pin(self.io(io)));
        }
        running
    }

    fn read_range(&self, op: &Op, vol: VolId) -> Option<(VolId, u64, u64)> {
        let ledger = self.ledger.borrow();
        let (first, count) = op.range(ledger.model(), ledger.model().volumes.get(&vol)?.clusters);
        (count > 0).then_some((vol, first, count))
    }

    fn lvol(&self, vol: VolId) -> Result<Lvol, String> {
        let store = self.store()?;
        store.lvol_by_uuid(uuid_of(vol)).ok_or_else(|| format!("lvol {vol} is missing"))
    }

    async fn call(&self, call: &Call) -> Result<(), String> {
        let (prediction, needed) = {
            let mut ledger = self.ledger.borrow_mut();
            let prediction = ledger.model().predict(call);
            let needed = ledger.model().clusters_needed(call);
            ledger.begin(call);
            (prediction, needed)
        };
        let (free, pages) = self.free()?;
        let result = self.make(call).await;
        let pages = pages.min(self.free()?.1);
        self.ledger.borrow_mut().end(result.is_ok())?;
        match (prediction, result) {
            (Prediction::Succeeds | Prediction::Open, Ok(())) | (Prediction::Refused(_), Err(_)) => Ok(()),
            (Prediction::Refused(why), Ok(())) => Err(format!("not refused, although {why:?}")),
            // Concurrent I/O also allocates clusters.
            (_, Err(Error::NoSpace(_))) if needed + self.slack() >= free || pages < FEW_PAGES => Ok(()),
            (Prediction::Open, Err(Error::Invalid(_) | Error::NotPermitted(_))) => Ok(()),
            (_, Err(error)) => Err(format!("refused: {error} ({needed} clusters needed, {free} free)")),
        }
    }

    /// Free clusters, and free metadata pages that no checkpoint can need.
    fn free(&self) -> Result<(u64, u32), String> {
        let info = self.store()?.info();
        let volumes = self.ledger.borrow().model().volumes.len() as u32;
        let set_aside = volumes * PAGES_SET_ASIDE;
        // The store turns any two free clusters into a segment.
        let segments = info.free_clusters as u32 / 2;
        let pages = info.free_md_pages + segments * (info.cluster_size / info.md_page_size);
        Ok((info.free_clusters, pages.saturating_sub(set_aside)))
    }

    fn slack(&self) -> u64 {
        self.layout.shape.beside as u64 * 4
    }

    async fn make(&self, call: &Call) -> Result<(), Error> {
        let store = self.store().map_err(Error::Invalid)?;
        let lvol = |vol: &VolId| self.lvol(*vol).map_err(Error::NotFound);
        let cluster = u64::from(self.layout.cluster_size);
        match call {
            Call::Create { id, name, clusters, thin } => {
                let options = CreateOptions {
                    name: name.clone(),
                    uuid: uuid_of(*id),
                    size_bytes: clusters * cluster,
                    thin: *thin,
                    clear_method: ClearMethod::Default,
                };
                store.create(options).await.map(drop)
            }
            Call::Snapshot { vol, id, name } => lvol(vol)?.snapshot(name, uuid_of(*id)).await.map(drop),
            Call::Clone { vol, id, name } => lvol(vol)?.clone_to(name, uuid_of(*id)).await.map(drop),
            Call::Delete { vol } => {
                let lvol = lvol(vol)?;
                let has_one_clone = self.ledger.borrow().model().clones(*vol).len() == 1;
                if has_one_clone && vol % 2 == 0 {
                    lvol.abandon().await?;
                    delete_in_steps(&lvol).await
                } else {
                    lvol.delete().await
                }
            }
            Call::Resize { vol, clusters } => lvol(vol)?.resize(clusters * cluster).await,
            Call::Flatten { vol } => {
                let mut next = Some(0);
                while let Some(first) = next {
                    next = lvol(vol)?.flatten(CopyPart { first, most: 1 + self.layout.shape.clusters / 4 }).await?;
                }
                Ok(())
            }
            Call::Rename { vol, name } => lvol(vol)?.rename(name).await,
            Call::ReadOnly { vol } => lvol(vol)?.set_read_only().await,
            Call::Rebase { vol, parent } => lvol(vol)?.rebase(&lvol(parent)?, u64::MAX).await.map(drop),
            Call::Attribute { vol, name, number } => lvol(vol)?.set_xattr(name, &attribute(*number)).await,
            Call::Write { .. } | Call::Zero { .. } | Call::Unmap { .. } | Call::Flush { .. } => Ok(()),
        }
    }

    /// Runs an I/O without concurrent ones, and checks which clusters it allocates and frees.
    async fn io_with_exact_space(&self, call: &Call) -> Result<(), String> {
        let Some((vol, first, count, tag)) = call.blocks() else { return self.io(call.clone()).await };
        let lvol = self.lvol(vol)?;
        let (per_cluster, per_unit) = {
            let ledger = self.ledger.borrow();
            (ledger.model().blocks_per_cluster, ledger.model().blocks_per_unit())
        };
        let mut view = lvol.map().view();
        let before: Vec<u32> = (0..view.clusters()).map(|cluster| view.entry(cluster).cluster()).collect();
        let (free, pages) = self.free()?;
        self.io(call.clone()).await?;
        let info = lvol.info();
        if info.read_only || pages < FEW_PAGES {
            return Ok(());
        }
        let end = first + count;
        let is_aligned = first.is_multiple_of(per_unit) && count.is_multiple_of(per_unit);
        for (cluster, old) in (0..).zip(before) {
            let new = view.entry(cluster).cluster();
            let blocks = cluster * per_cluster..(cluster + 1) * per_cluster;
            let is_untouched = blocks.end <= first || end <= blocks.start;
            let is_right = if is_untouched || !info.thin || (tag != 0 && old != 0) {
                new == old
            } else if tag != 0 {
                new != 0 || free < count.div_ceil(per_cluster) + 1
            } else if first <= blocks.start && blocks.end <= end {
                new == 0
            } else {
                new == 0 || new == old || (old == 0 && !is_aligned)
            };
            if !is_right {
                return Err(format!("cluster {cluster} of the lvol has moved from {old} to {new}"));
            }
        }
        Ok(())
    }

    /// Runs an I/O, and then the maintenance that it has made due.
    async fn io(&self, call: Call) -> Result<(), String> {
        self.recorded_io(call).await?;
        if self.layout.is_maintained {
            self.store()?.maintain().await.map_err(|error| format!("maintenance fails: {error}"))?;
        }
        Ok(())
    }

    /// Writes, zeroes, unmaps or flushes and enters it in the ledger.
    async fn recorded_io(&self, call: Call) -> Result<(), String> {
        let prediction = self.ledger.borrow().model().predict(&call);
        let needed = self.ledger.borrow().model().clusters_needed(&call);
        let vol = match call {
            Call::Write { vol, .. } | Call::Zero { vol, .. } | Call::Unmap { vol, .. } | Call::Flush { vol } => vol,
            _ => return Ok(()),
        };
        let lvol = self.lvol(vol)?;
        let inside = self.gates.enter(lvol.id()).await;
        let io = self.ledger.borrow_mut().begin_io(call.clone());
        let result = self.transfer(&lvol, &call).await;
        // A part of an I/O that ran out of space may have succeeded, so it stays in flight until it is settled.
        if !matches!(result, Err(Error::NoSpace(_))) {
            self.ledger.borrow_mut().end_io(io, result.is_ok());
        }
        let failed = match (prediction, result) {
            (Prediction::Refused(_), Err(Error::NotPermitted(_))) => return Ok(()),
            (Prediction::Refused(why), other) => {
                return Err(format!("{call:?} ended with {other:?}, although {why:?}"));
            }
            (_, Ok(())) => return Ok(()),
            (_, Err(Error::NoSpace(_))) => None,
            (_, Err(error)) => Some(error),
        };
        if let Some(error) = failed {
            return Err(format!("{call:?} fails: {error}"));
        }
        let (free, pages) = self.free()?;
        if free > self.slack() + needed && pages >= FEW_PAGES {
            return Err(format!("{call:?} finds no space while {free} clusters are free"));
        }
        self.settle(&lvol, vol, &call).await?;
        self.ledger.borrow_mut().end_io(io, false);
        drop(inside);
        Ok(())
    }

    /// Updates the model with the actual content after a partially failed write.
    async fn settle(&self, lvol: &Lvol, vol: VolId, call: &Call) -> Result<(), String> {
        let Some((_, first, count, tag)) = call.blocks() else { return Ok(()) };
        let before: Vec<Tag> =
            (first..first + count).map(|block| self.ledger.borrow().model().cell(vol, block).latest()).collect();
        let size = self.block_size();
        let bytes = lvol.read(first * size as u64, usize::try_from(count).unwrap_or(0) * size).await;
        let bytes = bytes.map_err(|error| format!("read after {call:?}: {error}"))?;
        let mut found = Vec::new();
        for ((block, bytes), before) in (first..).zip(bytes.chunks(size)).zip(before) {
            match pattern::read(bytes, block) {
                Found::Tag(seen) if seen == tag || seen == before => found.push(seen),
                other => return Err(format!("after a failed {call:?} block {block} holds {other:?}")),
            }
        }
        self.ledger.borrow_mut().settle(vol, first, &found);
        Ok(())
    }

    async fn transfer(&self, lvol: &Lvol, call: &Call) -> Result<(), Error> {
        let size = self.block_size() as u64;
        match call {
            Call::Write { first, count, tag, .. } => {
                let bytes = pattern::blocks(self.block_size(), *first, *count, *tag);
                self.turn.set(self.turn.get() + 1);
                if !self.turn.get().is_multiple_of(2) || lvol.info().read_only {
                    lvol.write(first * size, &bytes).await
                } else {
                    self.fast_write(lvol, first * size, &bytes).await
                }
            }
            Call::Zero { first, count, .. } => lvol.write_zeroes(first * size, count * size).await,
            Call::Unmap { first, count, .. } => lvol.unmap(first * size, count * size).await,
            _ => lvol.flush().await,
        }
    }

    /// Writes through the map, as a reactor does: directly if all of the range allows that.
    async fn fast_write(&self, lvol: &Lvol, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        let cluster_size = u64::from(self.layout.cluster_size);
        let size = cluster_size / u64::from(SUBCLUSTERS);
        let mut view = lvol.map().view();
        let guard = self.gates.look_up();
        let mut pieces = Vec::new();
        let mut done = 0;
        while done < bytes.len() {
            let at = offset + done as u64;
            let within = at % cluster_size;
            let len = (cluster_size - within).min((bytes.len() - done) as u64);
            let touched = mask_of((within / size) as u32..(within + len).div_ceil(size) as u32);
            let Some(own) = view.writable(at / cluster_size, touched) else {
                drop(guard);
                return lvol.write(offset, bytes).await;
            };
            pieces.push(self.disk.write(u64::from(own) * cluster_size + within, &bytes[done..][..len as usize]));
            done += len as usize;
        }
        Ok(join_all(pieces).await.into_iter().collect::<Result<(), _>>()?)
    }

    /// Reads and compares.
    async fn read(&self, vol: VolId, first: u64, count: u64) -> Result<(), String> {
        let lvol = self.lvol(vol)?;
        let _inside = self.gates.enter(lvol.id()).await;
        let ticket = self.ledger.borrow().begin_read(vol, first, count);
        let size = self.block_size();
        self.turn.set(self.turn.get() + 1);
        let bytes = if self.turn.get().is_multiple_of(2) {
            self.fast_read(&lvol, first * size as u64, count * size as u64).await
        } else {
            lvol.read(first * size as u64, usize::try_from(count).unwrap_or(0) * size).await
        };
        let bytes = bytes.map_err(|error| format!("read of {vol} at {first}+{count}: {error}"))?;
        let ledger = self.ledger.borrow();
        for (index, bytes) in bytes.chunks(size).enumerate() {
            let block = first + index as u64;
            match self.found(vol, block, bytes) {
                Found::Tag(tag) if ledger.may_have_read(&ticket, index, tag) => {}
                other => return Err(format!("lvol {vol} block {block} reads as {other:?}")),
            }
        }
        Ok(())
    }

    /// Reads through the map, as a reactor does.
    async fn fast_read(&self, lvol: &Lvol, offset: u64, len: u64) -> Result<Vec<u8>, Error> {
        let cluster_size = u64::from(self.layout.cluster_size);
        let mut bytes = Vec::new();
        let mut view = lvol.map().view();
        let mut at = offset;
        let end = offset + len;
        while at < end {
            let cluster = at / cluster_size;
            let within = at % cluster_size;
            let _guard = self.gates.look_up();
            let size = cluster_size / u64::from(SUBCLUSTERS);
            let (place, count) = view.locate(cluster, (within / size) as u32);
            let piece = ((within / size + u64::from(count)) * size - within).min(end - at);
            let take = usize::try_from(piece).unwrap_or(usize::MAX);
            match place {
                Place::Own(own) | Place::Ancestor(own) => {
                    bytes.extend(self.disk.read(u64::from(own) * cluster_size + within, take).await?);
                }
                Place::Zeroes => bytes.resize(bytes.len() + take, 0),
                Place::External => return Err(Error::ExternalSnapshot),
            }
            at += piece;
        }
        Ok(bytes)
    }

    fn found(&self, _vol: VolId, block: u64, bytes: &[u8]) -> Found {
        pattern::read(bytes, block)
    }

    /// Compares tree, allocation and space with the model.
    ///
    /// # Errors
    /// The first difference.
    pub fn check_tree(&self) -> Result<(), String> {
        let store = self.store()?;
        let mut ledger = self.ledger.borrow_mut();
        check_tree(&store, ledger.model())?;
        take_allocation(&store, ledger.model_mut())
    }

    /// Compares what every block of every lvol holds.
    ///
    /// # Errors
    /// The first difference.
    pub async fn check_contents(&self) -> Result<(), String> {
        let volumes: Vec<(VolId, u64)> =
            self.ledger.borrow().model().volumes.iter().map(|(id, v)| (*id, v.clusters)).collect();
        for (vol, clusters) in volumes {
            let contents = self.contents(vol, clusters).await?;
            let ledger = self.ledger.borrow();
            for (block, found) in contents.into_iter().enumerate() {
                let expected = ledger.model().cell(vol, block as u64).latest();
                if found != Found::Tag(expected) {
                    return Err(format!("lvol {vol} block {block} holds {found:?} in place of {expected}"));
                }
            }
        }
        Ok(())
    }

    /// Reads every block of an lvol.
    ///
    /// # Errors
    /// Any error of the store.
    pub async fn contents(&self, vol: VolId, clusters: u64) -> Result<Vec<Found>, String> {
        let lvol = self.lvol(vol)?;
        let cluster_size = u64::from(self.layout.cluster_size);
        let per_cluster = cluster_size / self.block_size() as u64;
        let mut contents = Vec::new();
        let mut view = lvol.map().view();
        for cluster in 0..clusters {
            if clusters > WIDE && view.locate(cluster, 0) == (Place::Zeroes, SUBCLUSTERS) {
                contents.resize(contents.len() + usize::try_from(per_cluster).unwrap_or(0), Found::Tag(0));
                continue;
            }
            let len = usize::try_from(cluster_size).unwrap_or(usize::MAX);
            let bytes = lvol.read(cluster * cluster_size, len).await;
            let bytes = bytes.map_err(|error| format!("read of lvol {vol}, cluster {cluster}: {error}"))?;
            for (index, bytes) in bytes.chunks(self.block_size()).enumerate() {
                contents.push(self.found(vol, cluster * per_cluster + index as u64, bytes));
            }
        }
        Ok(contents)
    }
}

/// Length of the smallest journal, in pages.
const JOURNAL_PAGES: u32 = 8;

/// Below this many free metadata pages, any call may run out of space.
const FEW_PAGES: u32 = 8;

/// The number of metadata pages that a checkpoint is expected to need for each lvol at most.
const PAGES_SET_ASIDE: u32 = 4;

/// For lvols with more clusters than this, holes are not read.
const WIDE: u64 = 100;

/// Whether I/O to an lvol during this call would be a caller error.
fn conflicts_with_io(model: &Model, call: Option<&Call>, vol: VolId) -> bool {
    match call {
        Some(call) if model.changes_inherited(call, vol) => true,
        // An expansion has to pause its I/O.
        Some(Call::Resize { vol: of, clusters }) => {
            *of == vol && model.volumes.get(of).is_some_and(|volume| *clusters < volume.clusters)
        }
        Some(Call::Delete { vol: of } | Call::ReadOnly { vol: of }) => *of == vol,
        _ => false,
    }
}

/// Compares names, sizes, parents and flags.
///
/// # Errors
/// The first difference.
pub fn check_tree(store: &Store, model: &Model) -> Result<(), String> {
    let found: Vec<(VolId, Lvol)> =
        store.lvols().into_iter().map(|lvol| (lvol.info().uuid.map_or(0, vol_of), lvol)).collect();
    let seen: BTreeSet<VolId> = found.iter().map(|(vol, _)| *vol).collect();
    let expected: BTreeSet<VolId> = model.volumes.keys().copied().collect();
    if seen != expected || found.len() != expected.len() {
        return Err(format!("the lvols are {seen:?} in place of {expected:?}"));
    }
    let id_of = |blob| found.iter().find(|(_, lvol)| lvol.id() == blob).map(|(vol, _)| *vol);
    for (vol, lvol) in &found {
        let (info, Some(volume)) = (lvol.info(), model.volumes.get(vol)) else { continue };
        let parent = info.parent.and_then(id_of).map_or(Parent::None, Parent::Vol);
        let seen = (&info.name, info.num_clusters, info.thin, info.read_only, parent);
        let expected = (&volume.name, volume.clusters, volume.thin, volume.read_only, volume.parent);
        if seen != expected {
            return Err(format!("lvol {vol} is {seen:?} in place of {expected:?}"));
        }
        let clones: BTreeSet<VolId> = info.clones.iter().filter_map(|blob| id_of(*blob)).collect();
        let expected: BTreeSet<VolId> = model.clones(*vol).into_iter().collect();
        if clones != expected || info.is_snapshot != volume.read_only || info.is_degraded {
            return Err(format!("lvol {vol} has clones {clones:?} in place of {expected:?}: {info:?}"));
        }
        for (name, number) in &volume.attributes {
            if lvol.xattr(name) != Some(attribute(*number)) {
                return Err(format!("attribute {name} of lvol {vol} is {:?}", lvol.xattr(name).map(|v| v.len())));
            }
        }
    }
    Ok(())
}

/// Returns the units of the model that an lvol does not inherit.
pub fn defined_units(lvol: &Lvol, model: &Model) -> BTreeSet<u64> {
    let count = model.units_per_cluster;
    let of_cluster = |(cluster, entry): (u64, crate::Entry)| {
        let defined = !entry.inherited() & mask_of(0..count as u32);
        runs_of(defined).flatten().map(move |unit| cluster * count + u64::from(unit))
    };
    lvol.map().table().entries(0).flat_map(of_cluster).collect()
}

/// Copies each lvol's allocation into the model and checks that no cluster is owned twice, leaked, or both owned
/// and free.
///
/// # Errors
/// The first difference.
pub fn take_allocation(store: &Store, model: &mut Model) -> Result<(), String> {
    let mut owned = BTreeSet::new();
    for lvol in store.lvols() {
        let vol = lvol.info().uuid.map_or(0, vol_of);
        let mut view = lvol.map().view();
        let own: Vec<u32> = (0..view.clusters()).map(|n| view.entry(n).cluster()).filter(|at| *at != 0).collect();
        if let Some(at) = own.iter().find(|at| !owned.insert(**at)) {
            return Err(format!("cluster {at} of the disk is in lvol {vol} and in another"));
        }
        if lvol.info().allocated_clusters != own.len() as u64 {
            return Err(format!("lvol {vol} says {} clusters and has {own:?}", lvol.info().allocated_clusters));
        }
        model.take_allocation(vol, &defined_units(&lvol, model))?;
    }
    let state = store.inner.state.borrow();
    let mut metadata = state.segments.directory.clusters().chain(state.segments.spare.iter().copied());
    if let Some(at) = metadata.find(|at| !owned.insert(*at)) {
        return Err(format!("cluster {at} of the disk holds metadata and has another owner"));
    }
    state.clusters.check_invariants(owned.iter().copied())?;
    let used = u64::from(state.geometry.data_clusters() - state.clusters.free());
    if used == owned.len() as u64 {
        Ok(())
    } else {
        Err(format!("{used} clusters are counted as used, {} are in lvols", owned.len()))
    }
}
