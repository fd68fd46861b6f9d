//! Resync of dirty regions: the range of a host read on demand, and whole regions in the background (write intent,
//! rule 18; hosts wait for what they touch, rule 36).
//!
//! A *slot* makes one range within a dirty region equal, window by window. [`schedule`] assigns the ranges.
//! ```text
//! Free ─▶ Paused ─▶ Locking ─▶ Hashing ─▶ Checking ─▶ Queued ─▶ Reading ─▶ Writing ─▶ next window … ─▶ Finished
//!                   (range lock: Resync)      │     (for a buffer)  └ a leg is lost or ejected: Free, retried later
//!                                             └ the hashes are equal: Computing ─▶ next window
//! ```
//! One in-sync replica is read, and all other expected legs are written. Any in-sync replica is a valid source, because
//! they differ only in unacknowledged writes. The bit stays set until the region is flushed and cleared like any active
//! region.
//!
//! Most regions of an extent are dirty without having been written. If extents are enabled, every expected leg
//! therefore hashes the window first. The window is copied only if a hash differs or is
//! unavailable, so identical data neither crosses the network nor is copied out of a snapshot.
//!
//! A replica that may lack acknowledged writes (acknowledgement, rule 1) is not read until all regions are
//! resynchronized. In that case every region is dirty, and the boot ID in its superblock is not updated until the
//! resync ends.
//!
//! A replica without peers is read too, because a power loss may have left its checksums outdated.
//!
//! It may also have left them unknown, and such a block could be corrupt. Where replicas differ, a source that verifies its
//! data is therefore preferred. Unknown checksums are computed where all replicas agree. Data that neither a checksum nor a
//! peer confirms is reported as accepted.
//!
//! *Invariants.* A resync starts only when all expected legs are connected and the dirty bits are durable on them. A
//! window excludes host commands from its first hash or read until its last write. A region stays dirty while a slot
//! works in it. A slot neither holds nor awaits a lock while the mirror waits for a leg, so it cannot block a rebuild.
//!
//! *Failures.* A window with an unreadable block is split into units (see [`crate::integrity::unreadable`]).
//! If the source fails otherwise, another is tried. If none can be read, all but one are ejected. The
//! remaining replica is read again after a pause. A replica that is out of space becomes the source, because
//! its own data needs no new space. A replica that cannot be written is ejected. If all remaining replicas may lack
//! acknowledged writes, there is no source. The mirror then stops before it sends the membership update that would
//! remove the last valid source.
//!
//! # Example
//! After a crash, region 7 is dirty, and a host reads eight of its blocks. The read is parked while a slot copies only
//! these blocks from A to B, and then proceeds. The region stays dirty. A background slot later makes all its windows
//! equal, and the region becomes active, so that a round can clear its bit.

mod schedule;

use std::sync::Arc;

use crate::HASH_BYTES;
use crate::events::{
    Action, BlockRange, CopySlot, CorruptionOutcome, DropReason, Event, LegError, LegId, Nanos, Op, Payload, StopReason,
};
use crate::integrity::unreadable::mark_failure;
use crate::io::host::HostKey;
use crate::io::range_lock::{LockKey, LockKind};
use crate::mirror::legs::{Leg, LegMask, Owner, Role};
use crate::mirror::{Lifecycle, LockOwner, Mirror};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Free,
    /// The next window has not requested its lock yet.
    Paused,
    Locking,
    Hashing,
    /// The legs report whether they know the checksums of the window.
    Checking,
    /// The window is equal, and the legs compute its unknown checksums.
    Computing,
    /// The window waits for a copy buffer.
    Queued,
    Reading,
    Writing,
    /// The whole region is equal, and waits until no other slot works in it.
    Finished,
}

#[derive(Debug, Clone, Copy)]
struct Slot {
    stage: Stage,
    region: u32,
    /// The read that waits for the range, or `None` if the range is a whole region.
    reader: Option<HostKey>,
    /// The end of the range.
    end: u64,
    /// A replica has reconnected, and may have lost the earlier windows (rollback detection, rule 24).
    is_stale: bool,
    /// Time at which the window requested its lock.
    began: Nanos,
    /// The copy buffer that the window uses.
    buffer: Option<u32>,
    lba: u64,
    blocks: u32,
    lock: Option<LockKey>,
    source: LegId,
    /// A replica that is out of space and becomes the next source.
    next_source: Option<LegId>,
    /// Replicas that have been the source because they were out of space.
    full: LegMask,
    /// Replicas that could not be read.
    tried: LegMask,
    /// Legs that have an unreadable block in the window.
    unreadable: LegMask,
    /// The hashes of all legs were equal.
    is_equal: bool,
    /// Legs that know all checksums of the window, or `None` until they are asked.
    verified: Option<LegMask>,
    /// Legs that have checksums, but do not know all of them in the window.
    unverified: LegMask,
    /// Windows before this block have the size of one unit.
    narrowed_until: u64,
    /// The unit was unreadable on every source, and is read again (see [`crate::integrity::outdated`]).
    accepts: bool,
    /// No source can read the window, so it is marked instead of written.
    is_lost: bool,
    need: LegMask,
    sent: LegMask,
    done: LegMask,
}

impl Slot {
    /// Returns the slot without the state of its window.
    fn paused(self) -> Self {
        let Self { region, reader, end, is_stale, began, lba, narrowed_until, .. } = self;
        Self { stage: Stage::Paused, region, reader, end, is_stale, began, lba, narrowed_until, ..FREE }
    }

    fn range(&self) -> BlockRange {
        BlockRange { lba: self.lba, blocks: self.blocks }
    }
}

const FREE: Slot = Slot {
    stage: Stage::Free,
    region: 0,
    reader: None,
    end: 0,
    is_stale: false,
    began: 0,
    buffer: None,
    lba: 0,
    blocks: 0,
    lock: None,
    source: LegId(0),
    next_source: None,
    full: LegMask::EMPTY,
    tried: LegMask::EMPTY,
    unreadable: LegMask::EMPTY,
    is_equal: false,
    verified: None,
    unverified: LegMask::EMPTY,
    narrowed_until: 0,
    accepts: false,
    is_lost: false,
    need: LegMask::EMPTY,
    sent: LegMask::EMPTY,
    done: LegMask::EMPTY,
};

/// The resync slots. There is at most one for each host read, and one for each buffer in the background.
#[derive(Debug)]
pub(crate) struct Regions {
    slots: Vec<Slot>,
    /// For each slot, the first hashes that a leg returned for the window.
    hashes: Vec<Option<Arc<[u8]>>>,
    /// Number of copy buffers.
    depth: u32,
    /// Next region of the background resync.
    cursor: u32,
    /// Time before which the background resync starts no window while hosts are active.
    resume_at: Nanos,
    /// Time before which the background resync starts no region, because the only replica has failed a read.
    retry_at: Nanos,
    /// Time until which hosts count as active.
    hosts_active_until: Nanos,
    /// A window has been written since the latest round began. It needs a checkpoint like a host's write (rule 24).
    has_written: bool,
    /// Legs that may lack recent writes, because they have reconnected (rollback detection, rule 24). They are used as
    /// sources only as a last resort.
    reconnected: LegMask,
    /// All dirty regions were caused by reconnections. There are few of them, so a close waits for their resync and can
    /// then mark the record as clean.
    delays_close: bool,
}

impl Regions {
    pub(crate) fn new(depth: u32) -> Self {
        Self {
            slots: Vec::new(),
            hashes: Vec::new(),
            depth,
            cursor: 0,
            resume_at: 0,
            retry_at: 0,
            hosts_active_until: 0,
            has_written: false,
            reconnected: LegMask::EMPTY,
            delays_close: false,
        }
    }

    pub(crate) fn depth(&self) -> u32 {
        self.depth
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.slots.iter().all(|s| s.stage == Stage::Free)
    }

    pub(crate) fn has_written(&self) -> bool {
        self.has_written
    }

    pub(crate) fn delays_close(&self) -> bool {
        self.delays_close
    }

    pub(crate) fn reconnected(&self) -> LegMask {
        self.reconnected
    }

    /// Returns the times at which the background resync may continue.
    pub(crate) fn deadlines(&self) -> [Nanos; 2] {
        [self.resume_at, self.retry_at]
    }

    /// Returns whether a window has been written since the previous call.
    pub(crate) fn take_written(&mut self) -> bool {
        std::mem::take(&mut self.has_written)
    }

    /// Makes a leg a source of last resort.
    pub(crate) fn note_reconnected(&mut self, leg: LegId) {
        self.reconnected.insert(leg);
    }

    /// Whether no host waits for this slot.
    fn is_background(&self, slot: u32) -> bool {
        self.slots.get(slot as usize).is_some_and(|slot| slot.reader.is_none())
    }

    /// Forgets the hashes of a leg that has reconnected, because its data may have changed.
    pub(crate) fn forget_hashes(&mut self, leg: LegId) {
        self.slots.iter_mut().filter(|slot| slot.stage == Stage::Hashing).for_each(|slot| slot.done.remove(leg));
    }

    /// Forgets the results of a dropped leg. Its in-flight I/O stays tracked until it completes.
    pub(crate) fn forget_leg(&mut self, leg: LegId) {
        self.reconnected.remove(leg);
        for slot in &mut self.slots {
            slot.tried.remove(leg);
            slot.unreadable.remove(leg);
            slot.verified.iter_mut().for_each(|verified| verified.remove(leg));
            slot.unverified.remove(leg);
            slot.full.remove(leg);
            slot.need.remove(leg);
            slot.done.remove(leg);
            slot.next_source = slot.next_source.filter(|l| *l != leg);
        }
    }
}

impl Mirror {
    /// Stops the mirror if no remaining replica is certain to hold every acknowledged write (acknowledgement, rule 1).
    fn check_sources(&mut self, out: &mut Vec<Action>) {
        let staying = |l: &&Leg| l.role == Role::Member && l.eject.is_none();
        let changed = self.legs.iter().filter(staying).find(|l| l.changed).map(|l| l.id);
        if let Some(leg) = changed
            && self.legs.iter().filter(staying).all(|l| l.changed)
        {
            self.stop(StopReason::CacheLost { leg }, out);
        }
    }

    /// Whether all expected legs are connected and have stored the dirty bits.
    fn may_resync(&self) -> bool {
        let up = self.expected.iter().all(|id| self.legs.get(id).is_some_and(Leg::is_sendable));
        up && self.all_legs_have_bitmap()
    }

    fn lock_window(&mut self, slot: usize) {
        let paused = self.regions.slots[slot];
        let left = u32::try_from(paused.end - paused.lba).unwrap_or(u32::MAX);
        let whole = BlockRange { lba: paused.lba, blocks: self.copies.window().min(left) };
        let range = if paused.lba < paused.narrowed_until { self.unit_at(whole, 0) } else { whole };
        let owner = LockOwner::Region(u32::try_from(slot).unwrap_or(u32::MAX));
        let (key, granted) = self.locks.acquire(range.lba, range.end(), LockKind::Resync, owner);
        self.regions.slots[slot] =
            Slot { stage: Stage::Locking, blocks: range.blocks, lock: Some(key), began: self.now, ..paused };
        if granted {
            self.ready.push_back(owner);
        }
    }

    /// Starts a window whose range lock has been granted.
    pub(crate) fn start_region(&mut self, slot: u32, out: &mut Vec<Action>) {
        let Some(window) = self.regions.slots.get(slot as usize) else { return };
        if window.stage == Stage::Locking && window.lock.is_some_and(|key| self.locks.is_granted(key)) {
            self.hash_region(slot, out);
        }
    }

    /// Requests the hashes of a window from all expected legs, or copies the window if they cannot be compared.
    fn hash_region(&mut self, slot: u32, out: &mut Vec<Action>) {
        let legs = self.expected;
        if legs.len() == 1 && injected!(self.options, SingleReplicaNotScanned) {
            return self.window_resynced(slot);
        }
        let enabled = self.options.extent_regions > 1 && self.copies.hash_blocks() > 0;
        let supported = self.legs.mask(|l| l.hashless).and(legs).is_empty();
        if !enabled || !supported || !self.may_resync() {
            return self.read_region(slot, None, out);
        }
        let window = &mut self.regions.slots[slot as usize];
        window.stage = Stage::Hashing;
        window.sent = legs;
        let Slot { lba, blocks, .. } = *window;
        let ids = self.record_sent(legs, Owner::Region { slot }, Op::Read, None);
        out.extend(legs.iter().map(|leg| Action::HashIo { leg, io: ids.on(leg), lba, blocks }));
    }

    fn region_hashed(&mut self, slot: u32, id: LegId, result: Result<(), LegError>, out: &mut Vec<Action>) {
        let window = &mut self.regions.slots[slot as usize];
        let first = &mut self.regions.hashes[slot as usize];
        let bytes = window.blocks.div_ceil(self.copies.hash_blocks().max(1)) as usize * HASH_BYTES;
        match (result, self.copies.take_hashes().filter(|data| data.len() == bytes), self.legs.get_mut(id)) {
            (Ok(()), Some(data), Some(leg)) => {
                // Matching blocks that this engine has not written may exist only in the replica's volatile cache.
                leg.changes += u64::from(!leg.is_source());
                if *first.get_or_insert_with(|| Arc::clone(&data)) == data {
                    window.done.insert(id);
                }
            }
            (Err(LegError::Gone | LegError::Media | LegError::Unreadable | LegError::NoSpace), ..) | (.., None) => {}
            (.., Some(leg)) => leg.hashless = true,
        }
        if !window.sent.is_empty() {
            return;
        }
        *first = None;
        let matching = std::mem::take(&mut window.done);
        let blocks = if window.reader.is_none() { u64::from(window.blocks) } else { 0 };
        let has_source = !self.legs.mask(Leg::is_source).is_empty();
        if self.expected.without(matching).is_empty() && has_source && self.may_resync() {
            self.copies.count_equal(blocks);
            self.regions.slots[slot as usize].is_equal = true;
            if self.options.checksums && self.regions.is_background(slot) {
                return self.check_region(slot, out);
            }
            self.window_resynced(slot);
        } else {
            self.read_region(slot, None, out);
        }
    }

    /// Sends an operation without data for a window to `legs`, which must be connected.
    fn send_for_window(&mut self, slot: u32, stage: Stage, legs: LegMask, op: Op, out: &mut Vec<Action>) {
        let window = &mut self.regions.slots[slot as usize];
        window.stage = stage;
        window.sent = legs;
        let range = window.range();
        legs.iter().for_each(|leg| self.send(leg, Owner::Region { slot }, op, range, Payload::None, out));
    }

    fn check_region(&mut self, slot: u32, out: &mut Vec<Action>) {
        self.regions.slots[slot as usize].verified = Some(LegMask::EMPTY);
        self.send_for_window(slot, Stage::Checking, self.expected, Op::CheckChecksums, out);
    }

    fn region_checked(&mut self, slot: u32, leg: LegId, result: Result<(), LegError>, out: &mut Vec<Action>) {
        let window = &mut self.regions.slots[slot as usize];
        match result {
            Ok(()) => window.verified.get_or_insert(LegMask::EMPTY).insert(leg),
            Err(LegError::Unverified) => window.unverified.insert(leg),
            Err(_) => {}
        }
        let window = *window;
        if !window.sent.is_empty() {
            return;
        }
        if !window.is_equal {
            return self.read_region(slot, None, out);
        }
        if !self.may_resync() {
            return self.free_slot(slot);
        }
        let unverified = window.unverified.and(self.expected);
        if unverified.is_empty() {
            return self.window_resynced(slot);
        }
        if self.expected.len() == 1 {
            self.report_blocks(unverified, window.range(), CorruptionOutcome::Accepted, out);
        }
        self.send_for_window(slot, Stage::Computing, unverified, Op::ComputeChecksums, out);
    }

    /// Starts a window again, one unit at a time.
    fn narrow_window(&mut self, slot: u32, out: &mut Vec<Action>) {
        let window = self.regions.slots[slot as usize];
        let blocks = self.unit_at(window.range(), 0).blocks;
        let narrowed_until = window.range().end();
        self.regions.slots[slot as usize] =
            Slot { stage: Stage::Locking, blocks, lock: window.lock, narrowed_until, ..window.paused() };
        self.hash_region(slot, out);
    }

    /// Chooses among the sources that have not failed. One that cannot lack recent writes comes first (rollback
    /// detection, rule 24), and then one that verifies its data.
    fn region_source(&mut self, window: &Slot) -> Option<LegId> {
        let unchecked = window.verified.map_or(LegMask::EMPTY, |verified| self.expected.without(verified));
        let reconnected = self.regions.reconnected;
        let mut avoided = [reconnected.or(unchecked), reconnected, unchecked, LegMask::EMPTY].into_iter();
        avoided.find_map(|not| self.legs.choose_source(self.options.prefer_local, window.tried.or(not)))
    }

    fn region_buffer(&self, slot: u32) -> Payload {
        let buffer = self.regions.slots[slot as usize].buffer;
        buffer.map_or(Payload::None, |buffer| Payload::Copy(CopySlot(self.copies.depth() + 1 + buffer)))
    }

    fn read_region(&mut self, slot: u32, source: Option<LegId>, out: &mut Vec<Action>) {
        let window = self.regions.slots[slot as usize];
        if !self.may_resync() {
            return self.free_slot(slot);
        }
        if !window.unreadable.is_empty() && window.lba >= window.narrowed_until {
            return self.narrow_window(slot, out);
        }
        if self.options.checksums && window.verified.is_none() {
            return self.check_region(slot, out);
        }
        if window.buffer.is_none() {
            self.regions.slots[slot as usize].stage = Stage::Queued;
            return;
        }
        let Some(source) = source.or_else(|| self.region_source(&window)) else {
            let failing = window.tried.without(window.unreadable);
            if failing.is_empty() && !window.tried.is_empty() {
                if !window.accepts && self.may_be_outdated(window.range()) {
                    let none = LegMask::EMPTY;
                    self.regions.slots[slot as usize] = Slot { accepts: true, tried: none, unreadable: none, ..window };
                    return self.read_region(slot, None, out);
                }
                self.regions.slots[slot as usize].is_lost = true;
                self.report_blocks(window.tried, window.range(), CorruptionOutcome::Lost, out);
                return self.write_region(slot, out);
            }
            if self.expected.len() <= 1 {
                return self.retry_without_peers(slot);
            }
            self.no_region_source(failing);
            return self.free_slot(slot);
        };
        let is_unverified = window.unverified.contains(source);
        if is_unverified && window.lba >= window.narrowed_until {
            return self.narrow_window(slot, out);
        }
        let live = &mut self.regions.slots[slot as usize];
        live.stage = Stage::Reading;
        live.source = source;
        live.next_source = None;
        live.sent = LegMask::of(source);
        let payload = self.region_buffer(slot);
        let op = self.unit_read(window.range(), window.accepts || is_unverified);
        self.send(source, Owner::Region { slot }, op, window.range(), payload, out);
        if injected!(self.options, Rule36RepairUnlocked)
            && let Some(key) = self.regions.slots[slot as usize].lock.take()
        {
            self.release_lock(key);
        }
    }

    /// Handles a window that the only replica could not read. A host's read proceeds, because the replica has no peer to
    /// differ from. The region stays dirty, because its checksums may be outdated.
    fn retry_without_peers(&mut self, slot: u32) {
        if !self.regions.is_background(slot) {
            return self.window_resynced(slot);
        }
        self.regions.retry_at = self.now.saturating_add(self.options.update_retry_ns.max(1));
        // A close does not wait for a failing disk.
        self.regions.delays_close &= self.life == Lifecycle::Running;
        self.free_slot(slot);
    }

    /// Ejects the replicas that could not read a region. If one cannot be ejected, the rebuild targets are dropped,
    /// because they have no source.
    fn no_region_source(&mut self, tried: LegMask) {
        let stuck = tried.iter().filter(|leg| !self.eject_or_drop(*leg, DropReason::NoSource)).count() > 0;
        if stuck {
            for rebuild_target in self.legs.mask(Leg::is_mirrored_rebuild_target).iter() {
                self.eject_or_drop(rebuild_target, DropReason::NoSource);
            }
        }
    }

    fn write_region(&mut self, slot: u32, out: &mut Vec<Action>) {
        // Checked again, because a leg may have been lost or added during the read.
        if !self.may_resync() {
            return self.free_slot(slot);
        }
        let window = &mut self.regions.slots[slot as usize];
        window.stage = Stage::Writing;
        window.need = self.expected.without(if window.is_lost { window.tried } else { LegMask::of(window.source) });
        window.sent = window.need;
        window.done = LegMask::EMPTY;
        let Slot { need, lba, blocks, is_lost, .. } = *window;
        let (op, payload) = self.copy_write(self.region_buffer(slot), is_lost);
        for leg in need.iter() {
            self.send(leg, Owner::Region { slot }, op, BlockRange { lba, blocks }, payload, out);
        }
        if need.is_empty() {
            self.window_resynced(slot);
        }
    }

    pub(crate) fn region_io_done(
        &mut self,
        slot: u32,
        leg: LegId,
        result: Result<(), LegError>,
        out: &mut Vec<Action>,
    ) {
        if let Some(window @ Slot { stage: Stage::Reading, .. }) = self.regions.slots.get(slot as usize)
            && (window.accepts || window.unverified.contains(leg))
        {
            self.report_acceptance(leg, window.range(), result, out);
        }
        let Some(window) = self.regions.slots.get_mut(slot as usize).filter(|w| w.sent.contains(leg)) else { return };
        window.sent.remove(leg);
        if result == Err(LegError::Unreadable) {
            window.unreadable.insert(leg);
        }
        match (window.stage, result) {
            (Stage::Hashing, result) => self.region_hashed(slot, leg, result, out),
            (Stage::Checking, result) => self.region_checked(slot, leg, result, out),
            (Stage::Computing, _) if window.sent.is_empty() => self.window_resynced(slot),
            (Stage::Reading, Ok(())) => self.write_region(slot, out),
            (Stage::Reading, Err(LegError::Gone)) => self.free_slot(slot),
            (Stage::Reading, Err(error)) => {
                window.tried.insert(leg);
                let lba = window.lba;
                let blocks = window.blocks;
                out.push(Action::Event(Event::ReadFailed { leg, lba, blocks, error }));
                self.read_region(slot, None, out);
            }
            (Stage::Writing, result) => self.region_written(slot, leg, result, out),
            (Stage::Free | Stage::Paused | Stage::Locking | Stage::Computing | Stage::Queued | Stage::Finished, _) => {}
        }
    }

    fn region_written(&mut self, slot: u32, leg: LegId, result: Result<(), LegError>, out: &mut Vec<Action>) {
        self.regions.has_written = true;
        let member = self.legs.get(leg).is_some_and(Leg::is_source);
        let window = &mut self.regions.slots[slot as usize];
        let range = window.range();
        match result {
            // A repair is not reported, because the unit may only have had an outdated checksum.
            Ok(()) => window.done.insert(leg),
            Err(LegError::Gone) => {}
            Err(error) if window.is_lost => {
                self.eject_or_drop(leg, mark_failure(range, error));
            }
            Err(LegError::NoSpace) if member && !window.full.contains(leg) => window.next_source = Some(leg),
            Err(error) => {
                self.eject_or_drop(leg, DropReason::WriteFailed(error));
            }
        }
        // Wait for all in-flight writes, which would otherwise race with the next step.
        let window = &mut self.regions.slots[slot as usize];
        if !window.sent.is_empty() {
            return;
        }
        if window.need.and(self.expected).without(window.done).is_empty() {
            self.window_resynced(slot);
        } else if let Some(source) = window.next_source.filter(|l| self.expected.contains(*l)) {
            window.full.insert(source);
            self.read_region(slot, Some(source), out);
        } else {
            self.free_slot(slot);
        }
    }

    /// Releases a slot and its lock. A range that is not finished is assigned again later.
    fn free_slot(&mut self, slot: u32) {
        let Slot { reader, lock, .. } = std::mem::replace(&mut self.regions.slots[slot as usize], FREE);
        if let Some(key) = lock {
            self.release_lock(key);
        }
        if let Some(op) = reader.and_then(|key| self.host.find_mut(key)) {
            op.has_resync_slot = false;
        }
    }

    fn window_resynced(&mut self, slot: u32) {
        let window = self.regions.slots[slot as usize];
        if let Some(key) = window.lock {
            self.release_lock(key);
        }
        if window.reader.is_none() && self.options.paced {
            self.regions.pause_after(window.began, self.now);
        }
        self.regions.slots[slot as usize] = Slot { lba: window.range().end(), ..window.paused() };
    }

    /// Allows replicas that may have lacked acknowledged writes to be sources again, because the resync is complete.
    fn trust_changed(&mut self) {
        self.regions.reconnected = LegMask::EMPTY;
        self.regions.delays_close = false;
        self.writes_wait = false;
        self.flushes_wait = false;
        for leg in self.legs.iter_mut().filter(|l| l.changed) {
            leg.changed = false;
            leg.unequal = false;
            leg.rolled_back = false;
            self.checkpoints.wanted = true;
            self.meta.outdate();
        }
    }
}
