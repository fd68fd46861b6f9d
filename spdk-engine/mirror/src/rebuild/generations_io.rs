//! Writes region generations to the legs, and determines which regions a returning replica lacks (delta rebuild,
//! rule 9; safe join, rule 10; lineage, rule 11).
//!
//! For each leg, this module tracks which generations are durable and which are in flight.
//! ```text
//! Unread ─▶ Reading, in chunks ─▶ Read ──all reachable in-sync replicas are read──▶ settled: differences are written,
//!   ▲            └ connection lost: restart                                          then later changes
//!   └─ error: the leg is ejected, or its whole metadata area is retried later (`bitmap::persist`)
//! ```
//! The current generations come from in-sync replicas whose superblock was written by the last engine that served I/O
//! (see [`crate::rebuild::generations`]).
//!
//! *A rebuild target* holds the generations from the time when it left. It *lacks* a region if its generation for the
//! region differs from that of the in-sync replicas, if the region's bit is set in the target's bitmap, or if the
//! region is active or dirty in this engine. It lacks all regions if its superblock belongs to another volume, lineage
//! or layout, or if its generations are not trusted (see [`crate::rollback::reconnect`]). Only the regions that it
//! lacks are copied. While the target lacks a region, its stored generation for that region matches no in-sync replica.
//! This non-matching generation is made durable *before* the target's bitmap is overwritten, because until then the
//! bitmap may be the only record that the region is lacking. The target takes over the generations of copied regions
//! after they are flushed. An interrupted rebuild therefore resumes by comparing again, even after an engine crash.
//!
//! *Invariants.* At most one write is in flight per block and leg. A superblock with this engine's epoch is written
//! only after all generations. A rebuild target joins only when all its generations are durable.
//!
//! *Failures.* As with the bitmap, a leg that cannot store its generations is ejected. The last in-sync replica cannot
//! be ejected, so writes to regions whose generations are not durable wait. Otherwise a replica outside `S` could be
//! mistaken for up to date. The write is retried, and the volume recovers when another replica has joined.

use std::sync::Arc;

use crate::bitmap::persist::{BlockCopy, LegMeta};
use crate::events::{Action, LegError, LegId, MetaOp};
use crate::format::{Geometry, RegionBits, STAMPS_PER_BLOCK, Stamp, Superblock, decode_stamps, encode_stamps};
use crate::mirror::Mirror;
use crate::mirror::legs::{MetaPart, Role};

/// Maximum number of blocks per read or write (256 KiB).
const RUN_MAX: u32 = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Area {
    Unread,
    /// Blocks before `next` have been read. `asked` is set while the next read is in flight.
    Reading {
        next: u32,
        asked: bool,
    },
    Read,
}

/// Marks an in-flight write whose content is already outdated.
const STALE: u64 = u64::MAX;

/// Origin of a metadata area, as determined when it was read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// Foreign or unknown origin. Its generations are meaningless.
    Foreign,
    /// It matches this volume, replica, lineage and layout.
    Own,
    /// Like `Own`, and written by the last engine that served I/O.
    Current,
}

/// Known state of a leg's region generations.
#[derive(Debug)]
pub(crate) struct LegStamps {
    area: Area,
    origin: Origin,
    /// The generations as read from the leg. They are freed once the leg is *settled*, that is, once they have been
    /// compared with those in memory.
    held: Vec<Stamp>,
    /// The bitmap as read from the leg.
    bits: RegionBits,
    settled: bool,
    /// Every block has been durable at least once under this engine.
    complete: bool,
    blocks: Vec<BlockCopy>,
    /// Blocks that must be sent.
    todo: RegionBits,
    /// Regions that a rebuild target has not yet received and flushed. Empty for in-sync replicas.
    lacking: RegionBits,
    /// Minimum version of the generations that a rebuild target must have once it lacks no region.
    floor: u64,
    /// Injected bug (rule 9): treats pending writes as durable.
    pretends: bool,
}

impl LegStamps {
    pub(crate) fn new(geometry: &Geometry) -> Self {
        let blocks = geometry.stamps_blocks();
        Self {
            area: Area::Unread,
            origin: Origin::Foreign,
            held: Vec::new(),
            bits: RegionBits::default(),
            settled: false,
            complete: false,
            blocks: vec![BlockCopy::default(); blocks as usize],
            todo: RegionBits::empty(blocks),
            lacking: RegionBits::default(),
            floor: 0,
            pretends: false,
        }
    }

    /// Forgets what the leg is known to hold.
    pub(crate) fn forget(&mut self) {
        self.area = Area::Unread;
        self.settled = false;
        self.complete = false;
        self.held = Vec::new();
        self.blocks.fill(BlockCopy::default());
        while let Some(block) = self.todo.next(0) {
            self.todo.remove(block);
        }
    }

    pub(crate) fn is_quiet(&self) -> bool {
        !matches!(self.area, Area::Reading { asked: true, .. }) && self.blocks.iter().all(|b| b.sent == 0)
    }

    /// Whether every block has been durable at least once.
    pub(crate) fn is_complete(&self) -> bool {
        self.complete
    }

    /// Returns the durable version of a block.
    pub(crate) fn durable(&self, block: u32) -> u64 {
        self.blocks.get(block as usize).map_or(0, |b| b.durable)
    }

    fn is_read(&self) -> bool {
        self.area == Area::Read
    }
}

impl Mirror {
    /// Assigns a new generation to all regions in which replicas may differ, and blocks acknowledgements until it is
    /// durable (delta rebuild, rule 9). Called when the record or the set of written legs changes.
    pub(crate) fn advance_stamps(&mut self) {
        let number = self.gate.config.config_number.0;
        self.bitmap.advance_stamps(number);
        self.meta.hold_acknowledgements();
        self.meta.request_pump();
    }

    /// Whether a leg has every generation that acknowledgements wait for.
    pub(crate) fn carries_stamps(&self, meta: &LegMeta) -> bool {
        let bitmap = &self.bitmap;
        (0..bitmap.stamps.blocks()).all(|block| meta.stamps.durable(block) >= bitmap.stamps.floor_of(block))
    }

    /// Whether a leg's generations match those in memory.
    pub(crate) fn has_all_stamps(&self, meta: &LegMeta) -> bool {
        let bitmap = &self.bitmap;
        (0..bitmap.stamps.blocks()).all(|block| meta.stamps.durable(block) >= bitmap.stamps.version(block))
    }

    /// Whether a rebuild target lacks no region and its durable generations reflect that (delta rebuild, rule 9).
    pub(crate) fn has_taken_over(&self, meta: &LegMeta) -> bool {
        let bitmap = &self.bitmap;
        let stamps = &bitmap.stamps;
        let floor = meta.stamps.floor;
        let has = |block: u32| meta.stamps.durable(block) >= stamps.version(block).min(floor).max(1);
        meta.stamps.complete && meta.stamps.lacking.is_empty() && (0..stamps.blocks()).all(has)
    }

    /// Queues changed blocks for all legs, and settles legs that have been read completely.
    pub(crate) fn pump_stamps(&mut self, out: &mut Vec<Action>) {
        if !self.bitmap.stamps.is_known() {
            self.find_stamps();
        }
        let bitmap = &mut self.bitmap;
        while let Some(block) = bitmap.stamps.next_changed() {
            for leg in self.legs.iter_mut() {
                leg.meta.stamps.todo.insert(block);
            }
        }
        if self.bitmap.stamps.is_known() {
            // A leg can be compared only after the generations of the in-sync replicas have been merged.
            let ready = |m: &LegMeta| m.stamps.is_read() && !m.stamps.settled;
            for leg in self.legs.mask(|l| !l.is_failed() && ready(&l.meta)).iter() {
                self.settle_stamps(leg, out);
            }
        }
    }

    /// Marks the generations as known once every connected in-sync replica has been read. At least one must have been
    /// read, unless all metadata areas have failed.
    fn find_stamps(&mut self) {
        let members = || self.legs.iter().filter(|l| l.role == Role::Member && !l.is_failed());
        let areas = || members().map(|l| (l.is_up(), &*l.meta));
        let readable = |m: &LegMeta| m.broken_until().is_none();
        let waits = areas().any(|(up, m)| up && readable(m) && !m.stamps.is_read());
        let none_read = areas().all(|(_, m)| !m.stamps.is_read()) && areas().any(|(_, m)| readable(m));
        if waits || none_read {
            return;
        }
        // A reopened mirror can have read a replica while its join was still pending.
        for (_, meta) in areas().filter(|(_, m)| m.stamps.is_read() && m.stamps.origin == Origin::Current) {
            self.bitmap.stamps.merge(&meta.stamps.held);
        }
        self.bitmap.stamps.become_known();
    }

    /// Determines the origin of a leg's generations from its superblock.
    pub(crate) fn classify_generations(&mut self, id: LegId, found: Option<&Superblock>, bits: RegionBits) {
        let bitmap = &self.bitmap;
        let own = |s: &&Superblock| {
            s.record.lineage == self.gate.config.lineage
                && s.record.size_blocks == self.num_blocks
                && s.block_size == self.block_size
                && s.region_blocks == bitmap.geometry().region_blocks()
        };
        let origin = match found.filter(own) {
            Some(s) if Some(s.record.epoch) == self.served => Origin::Current,
            Some(_) => Origin::Own,
            None => Origin::Foreign,
        };
        if let Some(meta) = self.meta_of(id) {
            meta.stamps.origin = origin;
            meta.stamps.bits = bits;
        }
    }

    /// Sends the next read or write of generations. Returns `false` while the bitmap of a rebuild target must not be
    /// written yet.
    pub(crate) fn pump_leg_stamps(&mut self, id: LegId, out: &mut Vec<Action>) -> bool {
        let bitmap = &self.bitmap;
        let start = bitmap.geometry().stamps_start();
        let blocks = bitmap.stamps.blocks();
        let member = self.legs.get(id).is_some_and(|l| l.role == Role::Member);
        let Some(meta) = self.meta_of(id) else { return true };
        if meta.stamps.area == Area::Unread {
            meta.stamps.area = Area::Reading { next: 0, asked: false };
            meta.stamps.held.clear();
        }
        if let Area::Reading { next, asked: asked @ false } = &mut meta.stamps.area {
            *asked = true;
            let first = *next;
            let count = (blocks - *next).min(RUN_MAX);
            let op = MetaOp::Read { block: start + u64::from(first), blocks: count };
            self.send_meta(id, MetaPart::ReadStamps { first, count }, op, out);
        } else if meta.stamps.settled {
            while let Some((first, count)) = self.next_stamps(id) {
                let data = self.image(id, first, count);
                let block = start + u64::from(first);
                self.send_meta(id, MetaPart::Stamps { first, count }, MetaOp::Write { block, data }, out);
            }
        }
        // A rebuild target's bitmap records regions that it lacks, so it may be overwritten only after its generations
        // record them too.
        member || self.meta_of(id).is_some_and(|m| m.stamps.complete)
    }

    /// Returns the next run of blocks that a leg lacks, and marks it as sent.
    fn next_stamps(&mut self, id: LegId) -> Option<(u32, u32)> {
        let stamps = &self.bitmap.stamps;
        let mine = &mut self.legs.get_mut(id)?.meta.stamps;
        if mine.pretends {
            while let Some(block) = mine.todo.next(0) {
                mine.todo.remove(block);
                mine.blocks[block as usize].durable = stamps.version(block);
            }
            return None;
        }
        let mut first = mine.todo.next(0)?;
        while mine.blocks[first as usize].sent != 0 {
            first = mine.todo.next(first + 1)?;
        }
        let mut count = 0;
        for block in first..stamps.blocks().min(first + RUN_MAX) {
            let copy = &mut mine.blocks[block as usize];
            if copy.sent != 0 || !mine.todo.contains(block) {
                break;
            }
            copy.sent = stamps.version(block);
            mine.todo.remove(block);
            count += 1;
        }
        Some((first, count))
    }

    /// Encodes the desired content of a run of blocks for a leg.
    fn image(&self, id: LegId, first: u32, count: u32) -> Arc<[u8]> {
        let mut bytes = Vec::new();
        let lacking = self.legs.get(id).map(|l| &l.meta.stamps.lacking);
        let value = |r: u32| match lacking.is_some_and(|l| l.contains(r)) {
            true => Stamp::UNKNOWN,
            false => self.bitmap.stamps.get(r),
        };
        for block in first..first + count {
            let from = block * STAMPS_PER_BLOCK;
            let to = from.saturating_add(STAMPS_PER_BLOCK).min(self.bitmap.geometry().regions());
            encode_stamps((from..to).map(value), block, &mut bytes);
        }
        bytes.into()
    }

    /// Handles the completion of a read of generations.
    pub(crate) fn stamps_read(&mut self, id: LegId, (first, count): (u32, u32), read: Result<Arc<[u8]>, LegError>) {
        let blocks = self.bitmap.stamps.blocks();
        let regions = self.bitmap.geometry().regions();
        let Some(meta) = self.meta_of(id) else { return };
        let Ok(data) = read else {
            meta.stamps.area = Area::Unread;
            return;
        };
        for (block, bytes) in (first..first + count).zip(data.chunks(crate::format::META_BLOCK_BYTES)) {
            let decoded = decode_stamps(block, bytes);
            meta.stamps.held.extend(decoded.into_iter().map(|s| s.unwrap_or(Stamp::UNKNOWN)));
        }
        let next = first + count;
        if next < blocks {
            meta.stamps.area = Area::Reading { next, asked: false };
            return;
        }
        meta.stamps.held.resize(regions as usize, Stamp::UNKNOWN);
        meta.stamps.area = Area::Read;
        let held = std::mem::take(&mut meta.stamps.held);
        let counts = meta.stamps.origin == Origin::Current;
        if counts && self.legs.get(id).is_some_and(|l| l.role == Role::Member) {
            // Merged only after the whole area is read, and only from in-sync replicas whose superblock the last engine
            // wrote.
            self.bitmap.stamps.merge(&held);
        }
        if let Some(meta) = self.meta_of(id) {
            meta.stamps.held = held;
        }
    }

    /// Handles the completion of a write of generations.
    pub(crate) fn stamps_written(&mut self, id: LegId, (first, count): (u32, u32), done: bool) {
        let Some(meta) = self.meta_of(id) else { return };
        let mine = &mut meta.stamps;
        for block in first..first + count {
            let Some(copy) = mine.blocks.get_mut(block as usize) else { return };
            let sent = std::mem::take(&mut copy.sent);
            if done && sent != STALE {
                copy.durable = copy.durable.max(sent);
            } else if !done {
                mine.todo.insert(block);
            }
        }
        mine.complete = mine.complete || (mine.settled && mine.blocks.iter().all(|b| b.durable > 0));
    }

    /// Determines which blocks a leg must be sent and, for a rebuild target, which regions it lacks.
    fn settle_stamps(&mut self, id: LegId, out: &mut Vec<Action>) {
        let joins = self.legs.get(id).is_some_and(|l| !matches!(l.role, Role::Member | Role::Admitted));
        let trusted = !joins || self.trusts_generations(id, out);
        let lacking = if joins { self.regions_to_copy(id, trusted) } else { RegionBits::default() };
        let pretends = joins && self.injects_join_without_generations();
        let Some(leg) = self.legs.get_mut(id) else { return };
        let bitmap = &self.bitmap;
        let meta = &mut *leg.meta;
        let mine = &mut meta.stamps;
        let stamps = &bitmap.stamps;
        for block in 0..stamps.blocks() {
            let from = block * STAMPS_PER_BLOCK;
            let to = from.saturating_add(STAMPS_PER_BLOCK).min(bitmap.geometry().regions());
            let is_right = |r: u32| {
                let held = mine.held.get(r as usize).copied().unwrap_or(Stamp::UNKNOWN);
                if !lacking.contains(r) {
                    return held == stamps.get(r);
                }
                // If the target lacks a region, its stored generation must never match that of the in-sync replicas. An
                // outdated generation from this lineage need not be overwritten: generations only increase, so it
                // cannot match later.
                held == Stamp::UNKNOWN || (mine.origin != Origin::Foreign && held != stamps.get(r))
            };
            let right = (from..to).all(is_right);
            let copy = &mut mine.blocks[block as usize];
            copy.durable = if right { stamps.version(block) } else { 0 };
            if right { mine.todo.remove(block) } else { mine.todo.insert(block) }
        }
        mine.held = Vec::new();
        mine.settled = true;
        mine.pretends = pretends;
        mine.complete = pretends || mine.blocks.iter().all(|b| b.durable > 0);
        mine.lacking = lacking.clone();
        mine.floor = stamps.clock();
        let known = mine.origin != Origin::Foreign || leg.cloned;
        if joins {
            self.copies.plan(id, lacking, known, trusted && mine.origin != Origin::Foreign);
        }
    }

    /// Returns the regions that must be copied to a rebuild target.
    fn regions_to_copy(&self, id: LegId, trusted: bool) -> RegionBits {
        let bitmap = &self.bitmap;
        let Some(meta) = self.legs.get(id).map(|l| &*l.meta) else {
            return RegionBits::default();
        };
        let regions = bitmap.geometry().regions();
        let mine = &meta.stamps;
        if !trusted || mine.origin == Origin::Foreign {
            return RegionBits::full(regions);
        }
        let mut lacking = bitmap.bits().clone();
        lacking.union_with(&mine.bits);
        let differs = |r: u32| {
            let held = mine.held.get(r as usize).copied().unwrap_or(Stamp::UNKNOWN);
            held == Stamp::UNKNOWN || held != bitmap.stamps.get(r)
        };
        (0..regions).filter(|r| differs(*r)).for_each(|r| lacking.insert(r));
        lacking
    }

    /// Gives a rebuild target the current generations of regions that were copied and flushed.
    pub(crate) fn take_over_stamps(&mut self, id: LegId, regions: &[u32]) {
        let Some(leg) = self.legs.get_mut(id) else { return };
        let bitmap = &self.bitmap;
        let meta = &mut *leg.meta;
        let mine = &mut meta.stamps;
        for region in regions {
            let block = region / STAMPS_PER_BLOCK;
            mine.lacking.remove(*region);
            mine.todo.insert(block);
            if let Some(copy) = mine.blocks.get_mut(block as usize) {
                copy.durable = 0;
                // A write in flight still marks these regions as lacking, so its completion must not count.
                copy.sent = if copy.sent == 0 { 0 } else { STALE };
            }
        }
        mine.floor = bitmap.stamps.clock();
        self.meta.request_pump();
    }

    /// Injected bug (rule 9): assumes that a rebuild target already has the generations.
    fn injects_join_without_generations(&self) -> bool {
        #[cfg(feature = "injected-bugs")]
        {
            self.options.bug == Some(crate::InjectedBug::Rule09JoinWithoutStamps)
        }
        #[cfg(not(feature = "injected-bugs"))]
        {
            false
        }
    }
}
