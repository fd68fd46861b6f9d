//! One RAID on the control core: its members, and the operations that change it.
//!
//! [`Raid`] executes the decisions of [`Array`]. It claims members, writes superblocks, registers the device, and
//! publishes the I/O layout to the cores. Every change is a job in the RAID's queue. Jobs run one at a time, so a job
//! can wait for I/O without another one interleaving.
//!
//! *Invariants.* A member is claimed while it belongs to a RAID. A member is removed with all I/O blocked, after the
//! other members' superblocks record the removal. Writes that failed on that member complete only after that. The last
//! in-sync member is never removed because of a failure.
//!
//! *Failures.* A member whose superblock cannot be written is failed. If no member can be written, the error is logged
//! and the writes that depended on it fail. Stuck I/O delays a change for up to [`HOLD_DEADLINE_NS`], after which the
//! change proceeds anyway.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use futures::channel::oneshot;
use futures::future::LocalBoxFuture;
use uuid::Uuid;

use super::array::{Array, JoinOutcome, State};
use super::core_raid::{CoreRaid, RemovalOutcome, apply_everywhere};
use super::device::RaidBdev;
use super::rebuild::Process;
use super::shared::{Held, Hold, Member, MemberId, Shared, next_number};
use super::{examine, io, rebuild};
use crate::app::App;
use crate::bdev::BdevInfo;
use crate::bdev::registry::{Access, BdevEvent, Desc, Entry};
use crate::reactor::driver::{NANOS_PER_S, Nanos};
use crate::reactor::{Core, CoreId};

/// Time that a change waits for in-flight I/O to complete.
pub const HOLD_DEADLINE_NS: Nanos = 30 * NANOS_PER_S;
/// Maximum number of concurrent read repairs per RAID.
const CORRECTIONS_MAX: usize = 16;

/// Rebuild options, shared by all RAIDs.
#[derive(Debug, Clone, Copy, serde::Deserialize, serde::Serialize)]
#[serde(deny_unknown_fields)]
pub struct Options {
    pub process_window_size_kb: u32,
    /// 0 for no limit.
    pub process_max_bandwidth_mb_sec: u32,
}

impl Default for Options {
    fn default() -> Self {
        Self { process_window_size_kb: 1024, process_max_bandwidth_mb_sec: 0 }
    }
}

/// All raids, oldest first.
#[derive(Default)]
pub struct Raids {
    pub list: RefCell<Vec<Rc<Raid>>>,
    pub options: Cell<Options>,
    /// Whether new devices are matched against RAIDs that expect them by name.
    pub watching: Cell<bool>,
}

impl Raids {
    /// The raid of that name.
    pub fn by_name(&self, name: &str) -> Option<Rc<Raid>> {
        self.list.borrow().iter().find(|raid| raid.array.borrow().name == name).cloned()
    }

    /// The raid with that UUID.
    pub fn by_uuid(&self, uuid: Uuid) -> Option<Rc<Raid>> {
        self.list.borrow().iter().find(|raid| raid.array.borrow().uuid == uuid).cloned()
    }

    /// The RAID that has claimed a device, and the device's member ID.
    pub fn of_member(&self, entry: &Arc<Entry>) -> Option<(Rc<Raid>, MemberId)> {
        self.list.borrow().iter().find_map(|raid| {
            let claims = raid.claims.borrow();
            let claim = claims.iter().flatten().find(|claim| Arc::ptr_eq(claim.desc.entry(), entry))?;
            Some((Rc::clone(raid), claim.member))
        })
    }

    fn by_id(&self, id: u64) -> Option<Rc<Raid>> {
        let is_it = |raid: &&Rc<Raid>| raid.shared().is_some_and(|shared| shared.id == id);
        self.list.borrow().iter().find(is_it).cloned()
    }
}

struct Claim {
    desc: Desc,
    member: MemberId,
}

/// The reason that a member is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemovalReason {
    /// It failed an I/O.
    Failed,
    /// Its device is removed.
    Gone,
    /// An RPC call requested it.
    Asked,
}

type Job = Box<dyn FnOnce() -> LocalBoxFuture<'static, ()>>;

/// One raid.
pub struct Raid {
    pub app: App,
    pub array: RefCell<Array>,
    claims: RefCell<Vec<Option<Claim>>>,
    device: RefCell<Option<Arc<RaidBdev>>>,
    pub process: RefCell<Option<Rc<Process>>>,
    /// At most one job per member and event, plus one per waiting RPC call.
    jobs: RefCell<VecDeque<Job>>,
    working: Cell<bool>,
    /// The RAID is being deleted, so no member may join.
    pub deleting: Cell<bool>,
    /// The outcome of the last removal in each slot.
    removal_outcomes: RefCell<Vec<Option<(MemberId, RemovalOutcome)>>>,
    corrections: Cell<usize>,
    /// Member devices that must wait for the current rebuild to end.
    pub later: RefCell<Vec<Arc<Entry>>>,
}

impl Raid {
    /// Creates a RAID without members and adds it to [`Raids`].
    ///
    /// # Errors
    /// EEXIST if a RAID of that name exists.
    pub fn enter(app: &App, array: Array) -> Result<Rc<Self>, i32> {
        let raids = app.module(Raids::default);
        let count = array.slots.len();
        if raids.by_name(&array.name).is_some() {
            return Err(libc::EEXIST);
        }
        let raid = Rc::new(Self {
            app: app.clone(),
            array: RefCell::new(array),
            claims: RefCell::new((0..count).map(|_| None).collect()),
            device: RefCell::new(None),
            process: RefCell::new(None),
            jobs: RefCell::default(),
            working: Cell::new(false),
            deleting: Cell::new(false),
            removal_outcomes: RefCell::new(vec![None; count]),
            corrections: Cell::new(0),
            later: RefCell::default(),
        });
        raids.list.borrow_mut().push(Rc::clone(&raid));
        Ok(raid)
    }

    /// Its name.
    pub fn name(&self) -> String {
        self.array.borrow().name.clone()
    }

    /// The state shared by all cores, once the RAID is online.
    pub fn shared(&self) -> Option<Arc<Shared>> {
        self.device.borrow().as_ref().map(|device| Arc::clone(device.shared()))
    }

    /// The member in a slot.
    pub fn member(&self, slot: usize) -> Option<MemberId> {
        self.claims.borrow().get(slot)?.as_ref().map(|claim| claim.member)
    }

    /// Whether the RAID is still in the application's list.
    pub fn is_entered(self: &Rc<Self>) -> bool {
        self.app.module(Raids::default).list.borrow().iter().any(|raid| Rc::ptr_eq(raid, self))
    }

    /// Queues a job and returns its result.
    pub async fn job<T: 'static, F>(self: &Rc<Self>, work: impl FnOnce(Rc<Self>) -> F + 'static) -> Result<T, i32>
    where
        F: Future<Output = Result<T, i32>> + 'static,
    {
        let (sender, receiver) = oneshot::channel();
        let raid = Rc::clone(self);
        self.queue(async move || {
            let _ = sender.send(work(raid).await);
        });
        receiver.await.unwrap_or(Err(libc::ECANCELED))
    }

    fn queue(self: &Rc<Self>, job: impl AsyncFnOnce() + 'static) {
        self.jobs.borrow_mut().push_back(Box::new(move || Box::pin(async move { job().await })));
        if self.working.replace(true) {
            return;
        }
        let raid = Rc::clone(self);
        self.app.core().spawn(async move {
            loop {
                let next = raid.jobs.borrow_mut().pop_front();
                let Some(job) = next else { break };
                job().await;
            }
            raid.working.set(false);
        });
    }

    /// Claims a device for a slot. The caller continues with [`Self::activate_member`].
    ///
    /// # Errors
    /// SPDK's errno: ENODEV, EPERM if the device is already claimed, or EINVAL if it does not fit.
    pub fn claim(self: &Rc<Self>, slot: usize, name: &str) -> Result<Arc<Entry>, i32> {
        if self.deleting.get() {
            return Err(libc::ENODEV);
        }
        let member = MemberId { slot: slot as u8, generation: next_number() };
        let raid = Rc::downgrade(self);
        let listener = move |event| {
            let Some(raid) = raid.upgrade() else { return };
            let in_job = Rc::clone(&raid);
            raid.queue(async move || match event {
                BdevEvent::Removing => {
                    let _ = in_job.remove(member, RemovalReason::Gone).await;
                }
                BdevEvent::Resized => resized(&in_job).await,
            });
        };
        let desc = self.app.registry().open(name, Access::Exclusive("raid"), listener).map_err(|e| e.errno())?;
        let entry = Arc::clone(desc.entry());
        self.array.borrow_mut().claimed(slot, &entry.bdev.info())?;
        self.claims.borrow_mut()[slot] = Some(Claim { desc, member });
        Ok(entry)
    }

    /// Releases a member that is not configured yet, or that no core uses any more.
    pub fn unclaim(&self, slot: usize) {
        self.array.borrow_mut().free(slot);
        let claim = self.claims.borrow_mut()[slot].take();
        drop(claim);
    }

    /// Activates a claimed member. The last expected member brings the RAID online, and a later one is rebuilt.
    ///
    /// # Errors
    /// If the RAID cannot go online, or the rebuild cannot start.
    pub async fn activate_member(self: &Rc<Self>, slot: usize) -> Result<(), i32> {
        let activate_member = self.array.borrow_mut().configured(slot);
        match activate_member {
            JoinOutcome::Waiting => Ok(()),
            JoinOutcome::Complete => self.go_online().await,
            JoinOutcome::Rebuild => rebuild::start(self, slot).await,
        }
    }

    async fn go_online(self: &Rc<Self>) -> Result<(), i32> {
        self.array.borrow_mut().start()?;
        let failed = self.write_superblock().await;
        if let Some(failed) = failed.first() {
            tracing::error!(raid = self.name(), slot = failed, "the raid cannot start: no superblock on a member");
            return Err(libc::EIO);
        }
        let members: Vec<Option<Member>> = (0..self.claims.borrow().len()).map(|slot| self.as_member(slot)).collect();
        let infos: Vec<BdevInfo> = members.iter().flatten().map(|m| m.entry.bdev.info()).collect();
        let guest = members.iter().flatten().any(|m| m.entry.bdev.holds_guest_data());
        let device = {
            let array = self.array.borrow();
            let shared = Shared::new(array.name.clone(), array.block_size, array.num_blocks, members);
            Arc::new(RaidBdev::new(&array, &infos, guest, shared))
        };
        *self.device.borrow_mut() = Some(Arc::clone(&device));
        self.array.borrow_mut().state = State::Online;
        if let Err(error) = self.app.registry().register(device, Vec::new(), "raid") {
            tracing::error!(raid = self.name(), %error, "the raid cannot be registered");
            self.array.borrow_mut().state = State::Configuring;
            *self.device.borrow_mut() = None;
            return Err(error.errno());
        }
        examine::look_for_lost_members(self);
        Ok(())
    }

    /// The description of a slot's member for the cores.
    pub fn as_member(&self, slot: usize) -> Option<Member> {
        let claims = self.claims.borrow();
        let claim = claims.get(slot)?.as_ref()?;
        let data_offset = self.array.borrow().slots[slot].data_offset;
        Some(Member { id: claim.member, entry: Arc::clone(claim.desc.entry()), data_offset })
    }

    /// Writes the superblock with a new sequence number to all remaining members. Returns the slots where the write
    /// failed.
    pub async fn write_superblock(&self) -> Vec<usize> {
        let bytes = {
            let mut array = self.array.borrow_mut();
            let Some(superblock) = &mut array.superblock else { return Vec::new() };
            superblock.seq_number += 1;
            superblock.emit()
        };
        let staying = self.staying();
        match bytes {
            Ok(bytes) => self.store(&staying, &bytes).await,
            Err(error) => {
                tracing::error!(raid = self.name(), %error, "cannot encode the superblock");
                staying
            }
        }
    }

    fn staying(&self) -> Vec<usize> {
        let array = self.array.borrow();
        let stays = |slot: &usize| array.slots[*slot].configured && !array.slots[*slot].removing;
        (0..array.slots.len()).filter(stays).collect()
    }

    async fn store(&self, slots: &[usize], bytes: &[u8]) -> Vec<usize> {
        let writes = slots.iter().filter_map(|slot| {
            let entry = Arc::clone(self.claims.borrow().get(*slot)?.as_ref()?.desc.entry());
            Some(async move { io::store(self.app.core(), entry, bytes.to_vec()).await.err().map(|_| *slot) })
        });
        futures::future::join_all(writes).await.into_iter().flatten().collect()
    }

    /// Like [`Self::write_superblock`], but fails the members that cannot be written. Returns whether any write
    /// succeeded.
    pub async fn record(self: &Rc<Self>) -> bool {
        let failed = self.write_superblock().await;
        for slot in &failed {
            if let Some(member) = self.member(*slot) {
                self.fail(member);
            }
        }
        self.array.borrow().superblock.is_none() || failed.len() < self.staying().len()
    }

    /// Queues the removal of a member that has failed.
    pub fn fail(self: &Rc<Self>, member: MemberId) {
        let raid = Rc::clone(self);
        self.queue(async move || {
            let _ = raid.remove(member, RemovalReason::Failed).await;
        });
    }

    /// Blocks the I/O described by `what` and waits until none of it is in flight. Returns the hold's ID, and whether
    /// the I/O drained in time.
    pub async fn hold(&self, shared: &Arc<Shared>, what: Held) -> (u64, bool) {
        let id = next_number();
        shared.publish(|layout| layout.holds.push(Hold { id, what: what.clone() }));
        let core = self.app.core();
        let held = core.timeout(HOLD_DEADLINE_NS, apply_everywhere(core, shared, Some(what))).await.is_some();
        if !held {
            tracing::error!(raid = self.name(), "timed out waiting for in-flight I/O");
        }
        (id, held)
    }

    /// Releases a hold and applies `change` in the same layout update.
    pub async fn release(&self, shared: &Arc<Shared>, hold: u64, change: impl FnOnce(&mut super::shared::Layout)) {
        shared.publish(|layout| {
            layout.holds.retain(|h| h.id != hold);
            change(layout);
        });
        if let Err(error) = apply_everywhere(self.app.core(), shared, None).await {
            tracing::error!(raid = self.name(), %error, "a core cannot open a member");
        }
    }

    /// Removes a member. Must run in a job.
    ///
    /// # Errors
    /// ENODEV if the member is not present, or EPERM if it has failed and is the last in-sync member.
    pub async fn remove(self: &Rc<Self>, member: MemberId, why: RemovalReason) -> Result<(), i32> {
        let slot = usize::from(member.slot);
        if self.member(slot) != Some(member) || self.array.borrow().slots[slot].removing {
            return Err(libc::ENODEV);
        }
        if self.array.borrow().state != State::Online {
            self.unclaim(slot);
            return Ok(());
        }
        if why == RemovalReason::Failed && !self.array.borrow().can_lose(slot) {
            tracing::error!(raid = self.name(), slot, "the last in-sync member has failed; it is kept");
            return Err(libc::EPERM);
        }
        self.array.borrow_mut().slots[slot].removing = true;
        self.stop_process_for(slot).await;
        if self.member(slot) != Some(member) {
            // Stopping the rebuild has already removed it.
            return Ok(());
        }
        let Some(shared) = self.shared() else { return Err(libc::ENODEV) };
        let name = self.array.borrow().slots[slot].name.clone().unwrap_or_default();
        tracing::warn!(raid = self.name(), slot, member = name, ?why, "a member leaves the raid");
        // Keep I/O blocked until the superblocks record the removal. Otherwise an acknowledged write could be missing
        // from a member that is still listed as in sync after a crash.
        let (hold, _) = self.hold(&shared, Held::Everything).await;
        let changed = self.array.borrow_mut().record_removal(slot, why == RemovalReason::Failed);
        let recorded = !changed || self.record().await || self.staying().is_empty();
        self.release(&shared, hold, |layout| layout.members[slot] = None).await;
        self.unclaim(slot);
        let verdict = if recorded { RemovalOutcome::Out } else { RemovalOutcome::Unrecorded };
        self.remember(member, verdict);
        let enough = self.array.borrow_mut().lost();
        if !enough {
            self.tear_down(false).await;
        }
        Ok(())
    }

    /// Stores the outcome of a member's removal, for cores that report the failure later.
    pub fn remember(&self, member: MemberId, verdict: RemovalOutcome) {
        self.removal_outcomes.borrow_mut()[usize::from(member.slot)] = Some((member, verdict));
    }

    /// Ends the rebuild when the member in `slot` is its target, or its only source.
    async fn stop_process_for(self: &Rc<Self>, slot: usize) {
        let process = self.process.borrow().clone();
        if let Some(process) = process
            && (process.slot == slot || self.array.borrow().staying() < 2)
        {
            rebuild::stop(self, &process, libc::ENODEV).await;
        }
    }

    /// Tears down the RAID: unregisters the device, releases all members, and removes it from the list. Must run in a
    /// job.
    pub async fn tear_down(self: &Rc<Self>, clear: bool) {
        self.deleting.set(true);
        let process = self.process.borrow().clone();
        if let Some(process) = process {
            rebuild::stop(self, &process, libc::ECANCELED).await;
        }
        let core = self.app.core().clone();
        let was_online = self.array.borrow().state == State::Online;
        self.array.borrow_mut().state = State::Offline;
        if let (true, Some(shared)) = (was_online, self.shared()) {
            if let Err(error) = self.app.registry().unregister(&core, &shared.name).await {
                tracing::warn!(raid = shared.name, %error, "the raid device was not unregistered cleanly");
            }
            // Channels that are still open must not keep the members open.
            self.release(&shared, 0, |layout| *layout = super::shared::Layout::default()).await;
            for peer in core.peers().iter() {
                let id = shared.id;
                core.post(peer.id, move |core| CoreRaid::fail_waiting_io(core, id));
            }
        }
        if clear && let Some(length) = self.superblock_bytes() {
            let failed = self.store(&self.staying(), &vec![0; length]).await;
            if !failed.is_empty() {
                tracing::error!(raid = self.name(), ?failed, "superblocks could not be cleared");
            }
        }
        let count = self.claims.borrow().len();
        (0..count).for_each(|slot| self.unclaim(slot));
        self.app.module(Raids::default).list.borrow_mut().retain(|raid| !Rc::ptr_eq(raid, self));
    }

    fn superblock_bytes(&self) -> Option<usize> {
        self.array.borrow().superblock.as_ref()?.emit().ok().map(|bytes| bytes.len())
    }
}

/// A job that handles the resize of a member's device.
async fn resized(raid: &Rc<Raid>) {
    let blocks: Vec<Option<u64>> =
        raid.claims.borrow().iter().map(|c| c.as_ref().map(|c| c.desc.entry().bdev.num_blocks())).collect();
    if raid.array.borrow().state != State::Online {
        return;
    }
    let (Some(grown), Some(shared)) = (raid.array.borrow_mut().resize(&blocks), raid.shared()) else { return };
    // Record the size first, so that a crash cannot leave data beyond the size in the superblock.
    raid.record().await;
    shared.set_num_blocks(grown);
    tracing::info!(raid = shared.name, blocks = grown, "the raid has grown");
    raid.app.registry().resized(&shared.name);
}

/// Handles a core's report of a failed member. The core always gets a response. Called on the control core.
pub fn member_failed(core: &Core, raid: u64, member: MemberId, from: CoreId) {
    let found = core.local(Raids::default).by_id(raid);
    let core_here = core.clone();
    let answer =
        move |verdict| core_here.post(from, move |core| CoreRaid::on_removal_outcome(core, raid, member, verdict));
    let Some(found) = found else { return answer(RemovalOutcome::Unrecorded) };
    let queue_of = Rc::clone(&found);
    queue_of.queue(async move || {
        let _ = found.remove(member, RemovalReason::Failed).await;
        let known = found.removal_outcomes.borrow()[usize::from(member.slot)];
        answer(known.filter(|(id, _)| *id == member).map_or(RemovalOutcome::Unrecorded, |(_, verdict)| verdict));
    });
}

/// Starts a read repair: rewrites blocks that `member` could not read but another member could. Called on the control
/// core.
pub fn start_read_repair(core: &Core, raid: u64, member: MemberId, lba: u64, blocks: u64) {
    let Some(found) = core.local(Raids::default).by_id(raid) else { return };
    if found.corrections.get() >= CORRECTIONS_MAX {
        tracing::debug!(raid = found.name(), lba, blocks, "too many concurrent read repairs; skipping these blocks");
        return;
    }
    found.corrections.set(found.corrections.get() + 1);
    core.spawn(async move {
        rebuild::correct(&found, member, lba, blocks).await;
        found.corrections.set(found.corrections.get() - 1);
    });
}
