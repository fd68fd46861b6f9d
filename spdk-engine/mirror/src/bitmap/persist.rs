//! Writes the write-intent bitmap and superblocks to the legs (record before acknowledgement, rule 6; delta rebuild,
//! rule 9; write intent, rule 18).
//!
//! For each leg, this module tracks what is durable and what is in flight. The desired content is
//! versioned: each bitmap block has a version ([`crate::bitmap`]), and so does the superblock, whose version increases
//! when the record changes. [`Mirror::pump_meta`] sends whatever a leg lacks:
//! ```text
//! Unread ─▶ Reading (superblock, bitmap) ─▶ Ready: bitmap and generations, then superblock, then later changes
//!      ▲                                              └─ error: the leg is ejected, unless it is the last (Broken)
//!      └─────────────────── after a pause ──────────────────────────────────────────────────────────────────┘
//! ```
//! Each leg has at most one write in flight per bitmap block, and one for the superblock. Later changes are batched
//! into the next write. A superblock with this engine's epoch is written only after the whole bitmap. The next engine
//! can therefore trust a replica's bitmap exactly when its superblock has the epoch of the last engine.
//!
//! *Acknowledgements* wait until every remaining in-sync replica has stored the record (`carried`). This step lies
//! between the membership store's response and the host's completion (record before acknowledgement, rule 6). A rebuild
//! target must have the bitmap and a superblock before the update that adds it (delta rebuild, rule 9). During the
//! rebuild, a write waits until its bits are durable on the target, as it does for an in-sync replica.
//!
//! *Failures.* A leg whose metadata area fails is ejected, as for a failed write. The last in-sync replica cannot be
//! ejected. Writes to inactive regions then wait, and a rebuild target
//! receives the bitmap from memory. If the replica has not stored the current record, a stale record could go
//! undetected and undo acknowledged writes (missing record, rule 21). The volume is therefore frozen until the
//! superblock is written. The write is retried after each grace window and as soon as another replica is in sync. If
//! the write still fails once another replica is in sync, the failing replica is ejected. [`crate::io::space`] handles
//! replicas that are merely out of space.
//!
//! # Example
//! A membership update removes C from {A, B, C}. The superblock version rises from 4 to 5, and `carried` becomes false.
//! A completes the write of version 5, but acknowledgements still wait. When B has completed it too, and both have the
//! new region generations, `carried` becomes true and the waiting commands are acknowledged.

use std::sync::Arc;

use crate::LEGS_MAX;
use crate::events::{Action, DropReason, Event, IoId, LegError, LegId, MetaOp, Nanos};
use crate::format::{
    BITS_PER_BLOCK, Geometry, META_BLOCK_BYTES, MetaError, RegionBits, ReplicaState, SUPERBLOCK_SLOTS, Superblock,
    decode_bits, encode_bits, newest_superblock,
};
use crate::invariants::{Violation, ensure};
use crate::io::host::HostOp;
use crate::membership::record::Config;
use crate::mirror::Mirror;
use crate::mirror::legs::{IoEntry, Leg, LegMask, MetaPart, Owner, Role};
use crate::mirror::params::MetaInit;
use crate::rebuild::generations_io::LegStamps;
use crate::rollback::Checkpoint;
use crate::rollback::reconnect::Found;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Unread,
    Reading,
    Ready,
    /// The metadata area has failed on an in-sync replica that cannot be ejected. Contains the time of the next
    /// attempt.
    Broken(Nanos),
}

/// Versions of one metadata block on a leg. 0 means unknown.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct BlockCopy {
    pub(crate) durable: u64,
    /// Version in flight, or 0 if there is none.
    pub(crate) sent: u64,
}

impl BlockCopy {
    /// Whether the durable version is known to be older than `version`.
    fn is_older_than(self, version: u64) -> bool {
        (1..version).contains(&self.durable)
    }
}

/// Known state of a leg's metadata area.
#[derive(Debug)]
pub(crate) struct LegMeta {
    stage: Stage,
    /// Sequence number of the newest durable superblock.
    sequence: u64,
    blocks: Vec<BlockCopy>,
    superblock: BlockCopy,
    pub(crate) stamps: LegStamps,
    /// Time of the next retry. Set when a write fails for lack of space, and cleared when all writes have succeeded.
    full: Option<Nanos>,
    pub(crate) found: Found,
    /// The checkpoint in the superblock that is in flight.
    checkpoint: Checkpoint,
}

impl LegMeta {
    pub(crate) fn new(geometry: &Geometry) -> Self {
        Self {
            stage: Stage::Unread,
            sequence: 0,
            blocks: vec![BlockCopy::default(); geometry.bits_blocks() as usize],
            superblock: BlockCopy::default(),
            stamps: LegStamps::new(geometry),
            full: None,
            found: Found::default(),
            checkpoint: Checkpoint::default(),
        }
    }

    /// Whether the area holds a bitmap and a superblock written by this engine.
    fn is_synced(&self) -> bool {
        self.stage == Stage::Ready && self.superblock.durable > 0 && self.has_bits()
    }

    /// Whether at least this version of the superblock is durable.
    pub(crate) fn has_superblock(&self, version: u64) -> bool {
        self.superblock.durable >= version
    }

    fn has_bits(&self) -> bool {
        self.blocks.iter().all(|b| b.durable > 0)
    }

    pub(crate) fn broken_until(&self) -> Option<Nanos> {
        if let Stage::Broken(until) = self.stage { Some(until) } else { None }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.full.is_some()
    }

    /// Whether the latest write to the area failed for lack of space, and the next attempt is not due yet.
    pub(crate) fn is_paused(&self, now: Nanos) -> bool {
        self.full.is_some_and(|at| at > now)
    }

    /// Whether every write that was sent to the area has succeeded.
    pub(crate) fn is_current(&self) -> bool {
        self.is_synced() && self.is_quiet()
    }

    /// Whether no write is in flight. Only then may the state be reset, because the completion of an old write would
    /// otherwise be mistaken for that of a new one.
    fn is_quiet(&self) -> bool {
        self.superblock.sent == 0 && self.blocks.iter().all(|b| b.sent == 0) && self.stamps.is_quiet()
    }

    /// Forgets what the area is known to hold.
    pub(crate) fn forget(&mut self) {
        self.stage = Stage::Unread;
        self.superblock = BlockCopy::default();
        self.blocks.fill(BlockCopy::default());
        self.stamps.forget();
    }
}

/// Metadata state shared by all legs.
#[derive(Debug)]
pub(crate) struct MetaState {
    /// Version of the desired superblock content.
    version: u64,
    /// The first superblock version that contains the latest record. Later versions differ only in their checkpoints.
    required: u64,
    /// Every remaining in-sync replica has stored the required version, so acknowledgements may proceed.
    pub(super) carried: bool,
    /// A metadata write may be needed or may have completed.
    pub(super) pump: bool,
    /// The engine is closing, and all in-sync replicas are identical.
    closing: bool,
    /// At open, the superblock of an in-sync replica did not yet reflect the latest revert.
    reverted: bool,
    /// At open, the superblock of an in-sync replica still listed a removed replica.
    outdated: bool,
    /// This engine has removed a replica that the superblock of an in-sync replica may still list.
    shrunk: bool,
    /// An in-sync replica that cannot be ejected has no space for its metadata.
    blocked: bool,
    /// Time at which a close asked for full metadata areas to be retried, or 0.
    retried_at: Nanos,
    /// Number of metadata writes sent.
    writes: u64,
    /// Data of the read whose completion is being processed.
    read: Option<Arc<[u8]>>,
}

impl MetaState {
    /// `has_absent` tells whether a required replica has no leg. Such a replica is about to be ejected.
    pub(crate) fn new(init: &MetaInit, has_absent: bool) -> Self {
        Self {
            version: 1,
            required: 1,
            carried: false,
            pump: true,
            closing: false,
            reverted: init.reverted,
            outdated: init.outdated || has_absent,
            shrunk: has_absent,
            blocked: false,
            retried_at: 0,
            writes: 0,
            read: None,
        }
    }

    #[inline]
    pub(crate) fn is_carried(&self) -> bool {
        self.carried
    }

    pub(crate) fn is_reverted(&self) -> bool {
        self.reverted
    }

    pub(crate) fn is_outdated(&self) -> bool {
        self.outdated
    }

    pub(crate) fn is_shrunk(&self) -> bool {
        self.shrunk
    }

    #[inline]
    pub(crate) fn is_blocked(&self) -> bool {
        self.blocked
    }

    pub(crate) fn wants_pump(&self) -> bool {
        self.pump
    }

    pub(crate) fn writes(&self) -> u64 {
        self.writes
    }

    /// Makes the next pass look for metadata that a leg lacks.
    pub(crate) fn request_pump(&mut self) {
        self.pump = true;
    }

    /// Blocks acknowledgements until [`Mirror::pump_meta`] finds the record stored on every in-sync replica (rule 6).
    pub(crate) fn hold_acknowledgements(&mut self) {
        self.carried = false;
    }

    /// Records that this engine has removed a replica from the in-sync set.
    pub(crate) fn note_removal(&mut self) {
        self.shrunk = true;
    }

    pub(crate) fn set_closing(&mut self, closing: bool) {
        self.closing = closing;
    }

    pub(crate) fn set_blocked(&mut self, blocked: bool) {
        self.blocked = blocked;
    }

    /// Takes the data of the read whose completion is being processed.
    pub(crate) fn take_read(&mut self) -> Option<Arc<[u8]>> {
        self.read.take()
    }

    /// Schedules new superblocks and blocks acknowledgements until they are durable.
    pub(crate) fn outdate(&mut self) {
        self.required = self.refresh();
        self.carried = false;
    }

    /// Schedules new superblocks without blocking acknowledgements, and returns their version.
    pub(crate) fn refresh(&mut self) -> u64 {
        self.version += 1;
        self.pump = true;
        self.version
    }
}

/// Returns the leg's metadata area unless it has failed.
fn usable(leg: &Leg) -> Option<&LegMeta> {
    Some(&*leg.meta).filter(|m| m.broken_until().is_none())
}

/// Whether a leg is in sync and has not failed.
fn is_staying(leg: &&Leg) -> bool {
    leg.role == Role::Member && !leg.is_failed()
}

impl Mirror {
    /// Sends outstanding metadata writes and processes what has become durable.
    pub(crate) fn pump_meta(&mut self, out: &mut Vec<Action>) {
        // The expansion is checked first, so that the `pump` flag stays set while metadata writes are blocked.
        if self.expansion_blocks_meta() || !std::mem::take(&mut self.meta.pump) {
            return;
        }
        // Changed region generations are queued first, so that the loop below sends them in this call.
        self.pump_stamps(out);
        let wants = |l: &Leg| usable(l).is_some() && (l.role == Role::Member || l.is_mirrored_rebuild_target());
        let mut encoded = None;
        for leg in self.legs.mask(|l| l.is_sendable() && wants(l)).iter() {
            self.pump_leg_meta(leg, &mut encoded, out);
        }
        self.settle_bits();
        if !self.meta.carried && self.absent.is_empty() && self.is_record_stored() {
            self.meta.carried = true;
            self.meta.reverted = false;
            self.meta.outdated = false;
            self.meta.shrunk = false;
            self.rescan = true;
        }
    }

    /// Whether every remaining in-sync replica has stored the record. This includes a replica whose metadata area has
    /// failed, because a stale record could otherwise undo acknowledged writes (rules 6 and 21).
    fn is_record_stored(&self) -> bool {
        let version = self.meta.required;
        let areas = self.legs.iter().filter(is_staying).map(|l| &*l.meta);
        areas
            .filter(|m| !self.injects_skip_of_failed_meta(m))
            .all(|m| m.superblock.durable >= version && self.carries_stamps(m))
    }

    pub(crate) fn check_stored_record(&self) -> Result<(), Violation> {
        let mut areas = self.legs.iter().filter(is_staying).map(|leg| &*leg.meta);
        let is_stored = !self.meta.carried || areas.all(|meta| !meta.superblock.is_older_than(self.meta.required));
        ensure(is_stored, "acknowledgements wait until the in-sync replicas have stored the record (rule 6)")
    }

    /// Checks the write-intent bits of a command whose data may have been sent.
    pub(crate) fn check_write_intent(&self, op: &HostOp) -> Result<(), Violation> {
        if !op.op.changes_blocks() {
            return Ok(());
        }
        let bitmap = &self.bitmap;
        let (first, last) = bitmap.geometry.regions_of(op.lba, op.blocks);
        ensure(op.marked && bitmap.is_ready((first, last)), "a running write keeps its regions ready (rule 18)")?;
        let needs = bitmap.place(first).map_or(0, |place| bitmap.live[place].needs);
        let mut areas = self.legs.iter().filter(is_staying).filter_map(usable);
        let is_durable = areas.all(|meta| !meta.blocks[(first / BITS_PER_BLOCK) as usize].is_older_than(needs));
        ensure(is_durable, "data is sent only after its bit is durable on the in-sync replicas (rule 18)")
    }

    /// Injected bug (rule 21): ignores a replica that cannot store the record.
    fn injects_skip_of_failed_meta(&self, meta: &LegMeta) -> bool {
        #[cfg(feature = "injected-bugs")]
        if self.options.bug == Some(crate::InjectedBug::Rule06BrokenNeedNotCarry) {
            return meta.broken_until().is_some();
        }
        let _ = meta;
        false
    }

    /// Whether acknowledgements are waiting for a failed metadata area.
    pub(crate) fn is_stuck_on_meta(&self) -> bool {
        !self.meta.carried && self.broken().next().is_some()
    }

    /// Returns the retry times of failed or full metadata areas.
    pub(crate) fn broken(&self) -> impl Iterator<Item = Nanos> {
        let areas = self.legs.iter().filter(is_staying).map(|l| &*l.meta);
        areas.filter_map(|m| m.broken_until().or(m.full))
    }

    /// Retries full metadata areas immediately, because space freed since the last attempt allows a clean close.
    pub(crate) fn retry_full_meta(&mut self) {
        self.meta.retried_at = self.now;
        for meta in self.legs.iter_mut().map(|l| &mut *l.meta) {
            self.meta.pump |= meta.full.take().is_some();
        }
    }

    /// Retries failed metadata areas whose pause has elapsed, or whose replica can now be ejected.
    pub(crate) fn retry_meta(&mut self) {
        if self.broken().next().is_none() {
            return; // The usual case.
        }
        let others = self.legs.iter().filter(is_staying).any(|l| usable(l).is_some());
        let now = self.now;
        for leg in self.legs.iter_mut() {
            // Wait for in-flight writes before the reset, or their completions would be credited to the retry.
            let due = |m: &LegMeta| m.broken_until().is_some_and(|at| at <= now || others) && m.is_quiet();
            if due(&leg.meta) {
                leg.meta.forget();
                self.meta.pump = true;
            }
            self.meta.pump |= leg.meta.is_full() && !leg.meta.is_paused(now);
        }
    }

    /// Whether the metadata of every expected leg matches the state in memory.
    pub(crate) fn meta_is_settled(&self) -> bool {
        let bitmap = &self.bitmap;
        let version = self.meta.version;
        self.expected.iter().filter_map(|id| self.legs.get(id)).filter_map(usable).all(|m| {
            let blocks = (0u32..).zip(&m.blocks);
            m.superblock.durable >= version
                && blocks.into_iter().all(|(b, copy)| copy.durable >= bitmap.version(b))
                && self.has_all_stamps(m)
        })
    }

    /// Whether all of `legs` hold at least this version of the superblock. Legs without a working metadata area are
    /// ignored.
    pub(crate) fn have_superblock(&self, legs: LegMask, version: u64) -> bool {
        legs.iter().filter_map(|id| self.legs.get(id)).filter_map(usable).all(|m| m.superblock.durable >= version)
    }

    /// Whether every expected leg has received the whole bitmap at least once. A full replica without peers is exempt,
    /// so that it stays readable.
    pub(crate) fn all_legs_have_bitmap(&self) -> bool {
        let alone = self.expected.len() == 1;
        let areas = self.expected.iter().filter_map(|id| self.legs.get(id)).filter_map(usable);
        areas.filter(|m| !(alone && m.is_full())).all(LegMeta::has_bits)
    }

    /// Whether every in-sync replica has received the whole bitmap, including a full one.
    pub(crate) fn members_have_bitmap(&self) -> bool {
        self.legs.iter().filter(|l| l.role == Role::Member).filter_map(usable).all(LegMeta::has_bits)
    }

    /// Whether a rebuild target has the bitmap, region generations and superblock (rule 9). Having them once is enough,
    /// because the target is an expected leg, and writes wait until later metadata changes are durable on it.
    pub(crate) fn may_join(&self, leg: &Leg) -> bool {
        leg.meta.is_synced() && self.has_taken_over(&leg.meta) && self.have_required_checkpoint(LegMask::of(leg.id))
    }

    /// Returns the active and dirty regions, in which replicas may differ. These
    /// regions get a new generation when the record changes (delta rebuild, rule 9).
    #[must_use]
    pub fn dirty_regions(&self) -> &RegionBits {
        &self.bitmap.bits
    }

    /// Marks a region as ready once its bit is durable on all expected legs.
    fn settle_bits(&mut self) {
        let bitmap = &mut self.bitmap;
        if !bitmap.has_pending() {
            return;
        }
        let legs = &self.legs;
        let expected = self.expected;
        // The bit must be durable even on a last replica whose metadata area has failed, because it shows where a power
        // loss may leave checksums outdated.
        let durable = |block: u32| {
            let held = expected.iter().filter_map(|id| legs.get(id)).map(|l| &*l.meta);
            held.map(|m| m.blocks.get(block as usize).map_or(0, |b| b.durable)).min().unwrap_or(u64::MAX)
        };
        // The generation must always be durable on all expected legs, even on a last replica whose metadata area has
        // failed. Otherwise, a replica that missed the write could later have a matching generation and appear up to
        // date.
        let stamped = |block: u32| {
            let held = expected.iter().filter_map(|id| legs.get(id)).map(|l| &*l.meta);
            held.map(|m| m.stamps.durable(block)).min().unwrap_or(u64::MAX)
        };
        if bitmap.settle(durable, stamped) {
            self.resume_marked();
        }
    }

    fn pump_leg_meta(&mut self, id: LegId, encoded: &mut Option<(u32, u32, Arc<[u8]>)>, out: &mut Vec<Action>) {
        let now = self.now;
        let Some(meta) = self.meta_of(id).filter(|m| !m.is_paused(now)) else { return };
        match meta.stage {
            Stage::Unread => {
                meta.stage = Stage::Reading;
                let blocks = SUPERBLOCK_SLOTS as u32 + u32::try_from(meta.blocks.len()).unwrap_or(u32::MAX);
                let op = MetaOp::Read { block: 0, blocks };
                self.send_meta(id, MetaPart::Read, op, out);
            }
            Stage::Ready => {
                let may_have_bits = self.pump_leg_stamps(id, out);
                while may_have_bits && let Some((first, count)) = self.next_bits(id) {
                    self.send_bits(id, first, count, encoded, out);
                }
                // The superblock comes last, because its epoch tells the next engine to trust the bitmap and the
                // generations.
                self.send_superblock(id, out);
                if let Some(meta) = self.meta_of(id).filter(|m| m.is_full() && m.is_quiet()) {
                    meta.full = None;
                }
            }
            Stage::Reading | Stage::Broken(_) => {}
        }
    }

    /// Returns the next run of bitmap blocks that a leg lacks, and marks it as sent.
    fn next_bits(&mut self, id: LegId) -> Option<(u32, u32)> {
        let bitmap = &self.bitmap;
        let meta = &mut self.legs.get_mut(id)?.meta;
        let lacks = |(b, copy): (u32, &BlockCopy)| copy.sent == 0 && copy.durable < bitmap.version(b);
        let first = (0u32..).zip(&meta.blocks).find(|(b, copy)| lacks((*b, copy)))?.0;
        let mut count = 0;
        for (block, copy) in (first..).zip(&mut meta.blocks[first as usize..]) {
            if !lacks((block, copy)) {
                break;
            }
            copy.sent = bitmap.version(block);
            count += 1;
        }
        Some((first, count))
    }

    fn send_bits(
        &mut self,
        id: LegId,
        first: u32,
        count: u32,
        encoded: &mut Option<(u32, u32, Arc<[u8]>)>,
        out: &mut Vec<Action>,
    ) {
        let bitmap = &self.bitmap;
        let data = match encoded {
            Some((f, c, data)) if (*f, *c) == (first, count) => Arc::clone(data),
            _ => {
                let mut bytes = Vec::new();
                (first..first + count).for_each(|block| encode_bits(&bitmap.bits, block, &mut bytes));
                let data: Arc<[u8]> = bytes.into();
                *encoded = Some((first, count, Arc::clone(&data)));
                data
            }
        };
        let block = bitmap.geometry.bits_start() + u64::from(first);
        self.send_meta(id, MetaPart::Bits { first, count }, MetaOp::Write { block, data }, out);
    }

    fn send_superblock(&mut self, id: LegId, out: &mut Vec<Action>) {
        let version = self.meta.version;
        let Some(meta) = self.meta_of(id) else { return };
        if !meta.has_bits()
            || !meta.stamps.is_complete()
            || meta.superblock.sent != 0
            || meta.superblock.durable >= version
        {
            return;
        }
        let sequence = meta.sequence + 1;
        let Some(superblock) = self.superblock(id, sequence) else { return };
        let block = match superblock.encode() {
            Ok(block) => block,
            // If the superblock cannot be encoded, the area is marked as failed and retried. The leg is not ejected.
            Err(error) => return self.meta_failed(id, LegError::Other, Some(error), out),
        };
        if let Some(meta) = self.meta_of(id) {
            meta.superblock.sent = version;
            meta.checkpoint = superblock.checkpoint;
        }
        if injected!(self.options, Rule24ConfirmedWhenSent) {
            self.confirm_checkpoint(id, superblock.checkpoint);
        }
        // The slots alternate, so that a torn write leaves the previous superblock intact.
        let op = MetaOp::Write { block: sequence % SUPERBLOCK_SLOTS, data: block.into() };
        self.send_meta(id, MetaPart::Superblock, op, out);
    }

    /// Builds the current superblock of a leg.
    fn superblock(&self, id: LegId, sequence: u64) -> Option<Superblock> {
        let leg = self.legs.get(id)?;
        let config = self.gate.for_superblock(&leg.replica);
        let bitmap = &self.bitmap;
        let found = &leg.meta.found;
        // A rolled-back replica that stays in `S` keeps its checkpoint until it is rebuilt, so that the next opener
        // also detects the rollback.
        let behind = leg.rolled_back && leg.changed;
        let state = match config.in_sync.contains(&leg.replica) && !behind {
            true if self.meta.closing => ReplicaState::ClosedClean,
            true => ReplicaState::Member,
            false => ReplicaState::Rebuilding,
        };
        let checkpoints = self.checkpoints.confirmed.clone();
        let unrecorded = config.config_number.0.saturating_sub(self.gate.recorded.config_number.0);
        // The size identifies the layout of the area, which may change later than the record (see `ops::expand`).
        let size_blocks = self.num_blocks;
        let mut record = Config { clean: state == ReplicaState::ClosedClean, checkpoints, size_blocks, ..config };
        // The superblock has limited space. Excess rebuild targets are omitted, because they matter least.
        while record.in_sync.len() + record.rebuilding.len() > LEGS_MAX && record.rebuilding.pop_last().is_some() {}
        Some(Superblock {
            volume: self.volume.clone(),
            replica: leg.replica.clone(),
            record,
            block_size: self.block_size,
            region_blocks: bitmap.geometry.region_blocks(),
            state,
            // The boot ID is updated only if the replica is certain to hold every acknowledged write (acknowledgement,
            // rule 1). Otherwise the old boot ID is kept, so that this replica still shows a possible cache loss. This
            // matters because a replica that was unreachable at open may have kept its cache, and would then be the
            // better source.
            instance: if self.hosts_must_detach || leg.changed { &found.instance } else { &leg.instance }.clone(),
            checkpoint: if behind { found.checkpoint } else { self.checkpoints.current },
            unrecorded: u32::try_from(unrecorded).unwrap_or(u32::MAX),
            sequence,
        })
    }

    pub(crate) fn meta_of(&mut self, id: LegId) -> Option<&mut LegMeta> {
        Some(&mut self.legs.get_mut(id)?.meta)
    }

    pub(crate) fn send_meta(&mut self, id: LegId, part: MetaPart, op: MetaOp, out: &mut Vec<Action>) {
        let Some(leg) = self.legs.get_mut(id) else { return };
        leg.inflight += 1;
        self.meta.writes += u64::from(matches!(op, MetaOp::Write { .. }));
        let legs = LegMask::of(id);
        let owner = Owner::Meta(part);
        let ids = self.io.insert(IoEntry { legs, owner, reads: false, changes: false, covers: None, sent: self.now });
        out.push(Action::MetaIo { leg: id, io: ids.on(id), op });
    }

    /// Handles a successful read of a metadata area.
    pub(crate) fn apply_meta_read(&mut self, leg: LegId, io: IoId, data: Arc<[u8]>, out: &mut Vec<Action>) {
        let Some(entry) = self.io.take(io, leg) else { return };
        self.meta.read = Some(data);
        self.finish_io(leg, entry, Ok(()), out);
        self.meta.read = None;
    }

    pub(crate) fn meta_io_done(
        &mut self,
        id: LegId,
        part: MetaPart,
        sent_at: Nanos,
        result: Result<(), LegError>,
        out: &mut Vec<Action>,
    ) {
        self.meta.pump = true;
        let read = self.meta.read.take();
        let joins = self.legs.get(id).is_some_and(|l| l.role != Role::Member);
        let versions = self.injected_bitmap_versions(joins);
        if let (MetaPart::Read, Some(data), Ok(())) = (part, &read, result)
            && !self.evaluate_meta(id, data, out)
        {
            return;
        }
        let Some(meta) = self.meta_of(id) else { return };
        let result = match (part, result) {
            (MetaPart::Read | MetaPart::ReadStamps { .. }, Ok(())) => read.ok_or(LegError::Other),
            (_, result) => result.map(|()| Arc::from([])),
        };
        match (part, &result) {
            (MetaPart::Read, Ok(_)) => {
                meta.stage = Stage::Ready;
                for (copy, version) in meta.blocks.iter_mut().zip(versions) {
                    copy.durable = version;
                }
            }
            (MetaPart::Read, Err(_)) => meta.stage = Stage::Unread,
            (MetaPart::Verify, _) => {}
            (MetaPart::Superblock, _) => {
                let sent = std::mem::take(&mut meta.superblock.sent);
                if result.is_ok() {
                    let first = meta.superblock.durable == 0;
                    let checkpoint = meta.checkpoint;
                    meta.superblock.durable = sent;
                    // Advances only on success, so that a retry overwrites the same slot and not the last good
                    // superblock.
                    meta.sequence += 1;
                    // A checkpoint is confirmed only once its write has completed. Otherwise a crash could look like a
                    // rollback (rollback detection, rule 24).
                    self.confirm_checkpoint(id, checkpoint);
                    if first {
                        self.request_report();
                    }
                }
            }
            (MetaPart::ReadStamps { first, count }, _) => self.stamps_read(id, (first, count), result.clone()),
            (MetaPart::Stamps { first, count }, _) => self.stamps_written(id, (first, count), result.is_ok()),
            (MetaPart::Bits { first, count }, _) => {
                let from = first as usize;
                let to = (first + count) as usize;
                for copy in meta.blocks.get_mut(from..to).into_iter().flatten() {
                    let sent = std::mem::take(&mut copy.sent);
                    if result.is_ok() {
                        copy.durable = sent;
                    }
                }
            }
        }
        // A write that was in flight when the close began is not the close's retry, because space may have been freed
        // since it was rejected. `pump_meta` sends it again.
        let is_retried = !joins && sent_at < self.meta.retried_at;
        if let Err(error) = result
            && error != LegError::Gone
            && !(error == LegError::NoSpace && is_retried)
        {
            self.meta_failed(id, error, None, out);
        }
    }

    /// Evaluates the superblock and bitmap read from a leg. Returns `false` for an in-sync replica that was rolled
    /// back.
    fn evaluate_meta(&mut self, id: LegId, data: &[u8], out: &mut Vec<Action>) -> bool {
        let geometry = self.bitmap.geometry;
        let own = self.own_superblock(id, data);
        let found = Found::of(own.as_ref());
        // The rollback check comes first, because nothing else in the metadata of a rolled-back replica can be trusted.
        if !self.verify_member(id, &found, out) {
            return false;
        }
        if let Some(own) = own.as_ref().filter(|_| self.legs.get(id).is_some_and(|l| l.role == Role::Member)) {
            self.inherit_checkpoints(own);
        }
        let slots = SUPERBLOCK_SLOTS as usize * META_BLOCK_BYTES;
        let bits = decode_bits(&geometry, data.get(slots..).unwrap_or_default()).0;
        self.classify_generations(id, own.as_ref(), bits);
        if let Some(meta) = self.meta_of(id) {
            meta.sequence = newest_superblock(data).map_or(0, |s| s.sequence);
            meta.found = found;
        }
        true
    }

    /// Injected bug (rule 9): assumes that a rebuild target already has the bitmap.
    fn injected_bitmap_versions(&self, joins: bool) -> Vec<u64> {
        #[cfg(feature = "injected-bugs")]
        if joins && self.options.bug == Some(crate::InjectedBug::Rule09JoinWithoutBits) {
            return (0..self.bitmap.geometry.bits_blocks()).map(|b| self.bitmap.version(b)).collect();
        }
        let _ = joins;
        Vec::new()
    }

    pub(crate) fn meta_failed(&mut self, id: LegId, error: LegError, why: Option<MetaError>, out: &mut Vec<Action>) {
        let retry_at = self.now.saturating_add(self.options.grace_ns);
        let member = self.legs.get_mut(id).filter(|l| l.role == Role::Member && error == LegError::NoSpace);
        if let Some(meta) = member.map(|l| &mut *l.meta) {
            if meta.full.replace(retry_at).is_none() {
                out.push(Action::Event(Event::MetaFull { leg: id }));
            }
        } else if why.is_some() || !self.eject_or_drop(id, DropReason::MetaFailed(error)) {
            if let Some(meta) = self.meta_of(id) {
                meta.stage = Stage::Broken(retry_at);
            }
            out.push(Action::Event(Event::MetaFailed { leg: id, error, why }));
        }
        self.rescan = true;
    }
}
