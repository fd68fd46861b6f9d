//! Rebuilds, which copy data to a replica while hosts write (safe join, rule 10).
//!
//! Each target leg has a *job* with the set of regions that it lacks (see [`crate::rebuild::generations_io`]).
//! A *run* copies one region to all jobs that lack it, using a fixed pool of copy
//! windows:
//! ```text
//! Free ─▶ Locking ─▶ Read ─▶ Reading ─▶ Writing (to each target) ─▶ Free
//!             (range lock: Copy)   │ read failed: try another source
//!                                  └ leg lost: wait until it reconnects
//! ```
//! If a target holds an earlier state of a region, hashes are compared first. Only the *parts* that differ are then
//! read and written, sequentially and under the same lock (see [`crate::rebuild::block_hashes`]).
//!
//! One read therefore serves all targets. Sources rotate among the in-sync replicas, preferring those with fewer reads
//! in flight.
//!
//! A target receives every host write from the start of its job. A window holds a *Copy* lock, so no host write can
//! come between its read and its write, and old data cannot overwrite new data. The driver may use a write-zeroes
//! command for blocks that contain only zeroes. The leg is flushed periodically and at the end of the job. It
//! then takes over the generations of the copied regions, so that an interrupted rebuild can resume.
//! After the last flush, a rebuild target may join `S`.
//!
//! A run skips holes and the blocks that its targets have not missed (see [`skipping`]).
//! [`crate::rebuild::throttle`] controls the rate at which windows start.
//!
//! *Invariants.* A slot's buffer serves one window at a time and is not reused until its I/O has completed. Windows are
//! read only from replicas in `S`. A job outlives neither its leg nor the mirror.
//!
//! *Failures.* The windows of a lost target wait until it reconnects or is dropped. If a target
//! reconnects, its rebuild restarts (see [`crate::rollback::reconnect`]). A failed read is retried on the next source.
//! Unreadable blocks do not stop the rebuild (see [`crate::integrity::unreadable`]). If all sources fail otherwise, or if
//! a write fails, the rebuild ends and the target is dropped. The volume stays available.
//!
//! # Example
//! `S` is {A, B}, and the target C lacks region 7. A window locks the region's first blocks and reads them from A. A
//! host write to these blocks arrives and waits for the lock. The window writes to C and releases the lock, and the
//! host write then goes to A, B and C. After the last window, C is flushed and takes over the generation of region 7.

mod block_hashes;
mod block_set;
pub(crate) mod generations;
pub(crate) mod generations_io;
mod holes;
mod missed;
mod skipping;
pub(crate) mod throttle;

use std::sync::Arc;

use crate::events::{Action, BlockRange, CopySlot, CorruptionOutcome, DropReason, Event, LegError, LegId, Op, Payload};
use crate::format::RegionBits;
use crate::integrity::unreadable::mark_failure;
use crate::invariants::{Violation, ensure};
use crate::io::range_lock::{LockKey, LockKind};
use crate::mirror::legs::{Leg, LegMask, Owner, Role};
use crate::mirror::params::Options;
use crate::mirror::status::Healed;
use crate::mirror::{Lifecycle, LockOwner, Mirror};
use crate::rebuild::block_hashes::HashComparison;
use crate::rebuild::holes::Holes;
use crate::rebuild::missed::{Record, Scope};

/// Progress is reported in steps of 1/64.
const PROGRESS_STEPS: u64 = 64;
/// Number of copied regions after which a target is flushed and takes over their generations. It bounds the work that
/// is repeated after an interruption.
const TAKE_OVER_REGIONS: u64 = 128;
/// Number of copied or skipped regions at which a job waits for a flush. It bounds the time for which skipping occupies
/// the reactor.
const UNFLUSHED_REGIONS_MAX: usize = 8192;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    Free,
    Locking,
    /// Hashes are being requested and compared.
    Hashing,
    Read,
    Reading,
    Writing,
    /// No target is left, but I/O is still in flight.
    Draining,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Window {
    stage: Stage,
    run: usize,
    /// Legs that the window is copied to.
    targets: LegMask,
    /// Targets that do not have the part yet.
    need: LegMask,
    /// Legs with a write or a hash request in flight.
    sent: LegMask,
    lba: u64,
    blocks: u32,
    /// The part being copied, as block offset and length.
    part: (u32, u32),
    lock: Option<LockKey>,
    tried: LegMask,
    /// The subset of `tried` that has an unreadable block.
    unreadable: LegMask,
    /// The unit was unreadable on every source, and is read again (see [`crate::integrity::outdated`]).
    accepts: bool,
    /// The current unit, if the part is narrowed.
    narrowed: Option<Unit>,
}

/// One unit of a narrowed part.
#[derive(Debug, Clone, Copy)]
struct Unit {
    /// Block offset in the part.
    offset: u32,
    /// Targets that need the part.
    targets: LegMask,
    is_lost: bool,
}

impl Window {
    /// Starts reading a unit, or a whole part, for `need`. Earlier failures do not apply to it.
    fn read_next(&mut self, narrowed: Option<Unit>, need: LegMask) {
        let Self { run, targets, sent, lba, blocks, part, lock, .. } = *self;
        *self = Self { stage: Stage::Read, run, targets, need, sent, lba, blocks, part, lock, narrowed, ..FREE };
    }

    fn is_lost(&self) -> bool {
        self.narrowed.is_some_and(|unit| unit.is_lost)
    }
}

const FREE: Window = Window {
    stage: Stage::Free,
    run: 0,
    targets: LegMask::EMPTY,
    need: LegMask::EMPTY,
    sent: LegMask::EMPTY,
    lba: 0,
    blocks: 0,
    part: (0, 0),
    lock: None,
    tried: LegMask::EMPTY,
    accepts: false,
    unreadable: LegMask::EMPTY,
    narrowed: None,
};

/// The copy of one region to its targets.
#[derive(Debug, Clone, Copy, Default)]
struct Run {
    unit: u32,
    next: u64,
    end: u64,
    targets: LegMask,
    /// Number of windows in progress.
    windows: u32,
    /// Number of blocks that needed no window.
    skipped: u64,
}

impl Run {
    fn is_free(&self) -> bool {
        self.next == self.end && self.windows == 0
    }
}

#[derive(Debug)]
struct Job {
    leg: LegId,
    /// Regions whose run has not started, or `None` while they are being determined.
    todo: Option<RegionBits>,
    /// Number of regions in `todo`, which is too large to search after every input.
    left: u32,
    scope: Scope,
    /// Number of blocks in `unflushed` that were copied or compared.
    examined: u64,
    /// The leg holds an earlier state, so only blocks that differ are copied.
    by_hash: bool,
    /// Number of blocks whose hashes matched.
    equal: u64,
    cursor: u32,
    /// Number of runs in progress.
    active: u32,
    copied: u64,
    total: u64,
    /// Copied regions for which no flush has been sent. `flushing` holds those of the flush in flight.
    unflushed: Vec<u32>,
    flushing: Vec<u32>,
    flush_sent: bool,
    /// The flush in flight is the final one.
    last: bool,
}

/// Progress of a rebuild.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct CopyProgress {
    pub(crate) copied: u64,
    pub(crate) total: u64,
    pub(crate) planned: bool,
    pub(crate) equal: u64,
}

/// The jobs and their windows.
#[derive(Debug)]
pub(crate) struct Copies {
    jobs: Vec<Job>,
    runs: Vec<Run>,
    holes: Holes,
    /// The blocks that absent replicas have missed, oldest record first.
    missed: Vec<Record>,
    windows: Vec<Window>,
    /// Hash comparison of each window.
    comparisons: Vec<HashComparison>,
    hash_blocks: u32,
    healed: Healed,
    /// Hashes delivered by the current input.
    arrived: Option<Arc<[u8]>>,
    window_blocks: u32,
    num_blocks: u64,
    /// Size of a region in blocks, the unit of a run.
    unit: u64,
    /// Next job in round-robin order.
    turn: usize,
}

impl Copies {
    pub(crate) fn new(options: &Options, num_blocks: u64, unit: u64) -> Self {
        let Options { copy_window_blocks: window_blocks, hash_blocks, .. } = *options;
        let depth = options.copy_queue_depth + options.small_copies_max;
        Self {
            jobs: Vec::new(),
            runs: Vec::new(),
            holes: Holes::default(),
            missed: Vec::new(),
            windows: vec![FREE; depth as usize],
            comparisons: vec![HashComparison::default(); depth as usize],
            hash_blocks,
            healed: Healed::default(),
            arrived: None,
            window_blocks,
            num_blocks,
            unit,
            turn: 0,
        }
    }

    /// Updates the volume size. No job may exist.
    pub(crate) fn resize(&mut self, num_blocks: u64, unit: u64) {
        debug_assert!(self.has_no_jobs(), "no rebuild runs while the size changes");
        self.num_blocks = num_blocks;
        self.unit = unit;
    }

    pub(crate) fn depth(&self) -> u32 {
        u32::try_from(self.windows.len()).unwrap_or(u32::MAX)
    }

    pub(crate) fn window(&self) -> u32 {
        self.window_blocks
    }

    pub(crate) fn hash_blocks(&self) -> u32 {
        self.hash_blocks
    }

    pub(crate) fn healed(&self) -> Healed {
        self.healed
    }

    /// Counts blocks that a resync has found equal.
    pub(crate) fn count_equal(&mut self, blocks: u64) {
        self.healed.equal += blocks;
    }

    /// Takes the hashes that the current input has delivered.
    pub(crate) fn take_hashes(&mut self) -> Option<Arc<[u8]>> {
        self.arrived.take()
    }

    /// Drops the hole maps that involve a leg.
    pub(crate) fn forget_holes(&mut self, leg: LegId) {
        self.holes.forget_leg(leg);
    }

    /// Drops the records of the blocks that absent replicas have missed.
    pub(crate) fn forget_missed(&mut self) {
        self.missed.clear();
    }

    fn range_of(&self, unit: u32) -> (u64, u64) {
        let start = u64::from(unit) * self.unit;
        (start, (start + self.unit).min(self.num_blocks))
    }

    fn blocks_of(&self, units: impl Iterator<Item = u32>) -> u64 {
        units.map(|unit| self.range_of(unit)).map(|(start, end)| end - start).sum()
    }

    /// Starts or restarts a job, which waits for [`Self::plan`] to name the regions.
    pub(crate) fn begin(&mut self, leg: LegId) {
        self.jobs.retain(|j| j.leg != leg);
        let todo = None;
        let unflushed = Vec::new();
        let flushing = Vec::new();
        let total = 0;
        let cursor = 0;
        let active = 0;
        let copied = 0;
        let equal = 0;
        let by_hash = false;
        let flush_sent = false;
        let last = false;
        self.jobs.push(Job {
            leg,
            todo,
            left: 0,
            scope: Scope::Undecided,
            examined: 0,
            by_hash,
            equal,
            cursor,
            active,
            copied,
            total,
            unflushed,
            flushing,
            flush_sent,
            last,
        });
    }

    /// Sets the regions that a job must copy. `known` is true if the leg holds an earlier state of them, and
    /// `trusted` if its generations describe that state.
    pub(crate) fn plan(&mut self, leg: LegId, regions: RegionBits, known: bool, trusted: bool) {
        let total = self.blocks_of(regions.iter());
        let skipped = self.num_blocks - total;
        let by_hash = known && self.hash_blocks > 0;
        if let Some(job) = self.job_mut(leg).filter(|j| j.todo.is_none()) {
            job.total = total;
            job.by_hash = by_hash;
            job.scope = if trusted { Scope::Undecided } else { Scope::All };
            job.left = regions.count();
            job.todo = Some(regions);
            self.healed.skipped += skipped;
        }
    }

    /// Returns the subset of `legs` that holds an earlier state and is compared by hash.
    pub(crate) fn by_hash(&self, legs: LegMask) -> LegMask {
        let mut found = LegMask::EMPTY;
        self.jobs.iter().filter(|j| j.by_hash && legs.contains(j.leg)).for_each(|j| found.insert(j.leg));
        found
    }

    /// Counts blocks that a leg already holds.
    pub(crate) fn note_equal(&mut self, leg: LegId, blocks: u64) {
        self.healed.equal += blocks;
        if let Some(job) = self.job_mut(leg) {
            job.equal += blocks;
        }
    }

    pub(crate) fn progress(&self, leg: LegId) -> CopyProgress {
        let of = |j: &Job| CopyProgress { copied: j.copied, total: j.total, planned: j.todo.is_some(), equal: j.equal };
        self.jobs.iter().find(|j| j.leg == leg).map(of).unwrap_or_default()
    }

    /// Forgets the read failures of a dropped leg.
    pub(crate) fn forget_leg(&mut self, leg: LegId) {
        self.windows.iter_mut().for_each(|w| {
            w.tried.remove(leg);
            w.unreadable.remove(leg);
        });
    }

    /// Whether no copy is in progress or pending.
    pub(crate) fn has_no_jobs(&self) -> bool {
        self.jobs.is_empty() && self.is_idle()
    }

    /// Whether no window is in use.
    pub(crate) fn is_idle(&self) -> bool {
        self.windows.iter().all(|w| w.stage == Stage::Free)
    }

    fn job_mut(&mut self, leg: LegId) -> Option<&mut Job> {
        self.jobs.iter_mut().find(|j| j.leg == leg)
    }

    /// Completes a run after its last window.
    fn end_run(&mut self, run: usize) {
        let Run { unit, targets, skipped, .. } = std::mem::take(&mut self.runs[run]);
        let blocks = self.blocks_of(std::iter::once(unit));
        for job in self.jobs.iter_mut().filter(|j| targets.contains(j.leg)) {
            job.active -= 1;
            job.copied += blocks;
            job.examined += blocks - skipped;
            job.unflushed.push(unit);
        }
    }
}

impl Mirror {
    pub(crate) fn check_copies(&self) -> Result<(), Violation> {
        let Copies { jobs, runs, windows, .. } = &self.copies;
        let in_use = || windows.iter().filter(|window| !matches!(window.stage, Stage::Free | Stage::Draining));
        for window in in_use() {
            let is_locked = window.lock.is_some_and(|key| window.stage == Stage::Locking || self.locks.is_granted(key));
            ensure(is_locked, "a rebuild holds its range lock from its read until its write (rule 10)")?;
        }
        for (at, run) in runs.iter().enumerate() {
            let count = in_use().filter(|window| window.run == at).count();
            ensure(run.windows as usize == count, "a run counts its windows")?;
        }
        for job in jobs {
            let is_target = |leg: &Leg| matches!(leg.role, Role::Copying | Role::Flushing);
            ensure(self.legs.get(job.leg).is_some_and(is_target), "a job copies only to a replica that lacks data")?;
            let count = runs.iter().filter(|run| run.targets.contains(job.leg)).count();
            ensure(job.active as usize == count, "a job counts its runs")?;
        }
        Ok(())
    }

    /// Ends a leg's job and removes the leg from all windows.
    pub(crate) fn end_copy(&mut self, leg: LegId) {
        self.copies.jobs.retain(|j| j.leg != leg);
        self.copies.runs.iter_mut().for_each(|r| r.targets.remove(leg));
        for slot in 0..self.copies.windows.len() {
            let window = &mut self.copies.windows[slot];
            if !window.targets.contains(leg) {
                continue;
            }
            window.targets.remove(leg);
            window.need.remove(leg);
            if window.targets.is_empty() {
                self.release_window(slot);
            } else {
                self.rescan = true; // The window may now be complete for its remaining targets.
            }
        }
        // Cancel the rest of each run that has no target left.
        for run in self.copies.runs.iter_mut().filter(|r| r.targets.is_empty()) {
            run.next = run.end;
        }
    }

    /// Releases a window that is complete or has no target left.
    fn release_window(&mut self, slot: usize) {
        let window = &mut self.copies.windows[slot];
        let in_flight = window.stage == Stage::Reading || !window.sent.is_empty();
        let lock = window.lock.take();
        let run = window.run;
        window.targets = LegMask::EMPTY;
        // The buffer must not be reused while I/O on it is in flight.
        window.stage = if in_flight { Stage::Draining } else { Stage::Free };
        let live = &mut self.copies.runs[run];
        live.windows -= 1;
        if live.is_free() {
            self.copies.end_run(run);
        }
        if let Some(key) = lock {
            self.release_lock(key);
        }
    }

    /// Starts windows and flushes copied data.
    pub(crate) fn pump_copies(&mut self, out: &mut Vec<Action>) {
        let copying = !self.copies.has_no_jobs();
        self.pace.set_copying(self.now, copying || self.scrub.has_pass());
        self.pump_missed();
        if self.copies.jobs.is_empty() && self.inherited_left() == 0 && !self.scrub.has_pass() {
            self.copies.holes.clear();
        }
        for slot in 0..self.copies.windows.len() {
            if self.copies.windows[slot].stage == Stage::Free && !self.start_window(slot, out) {
                break;
            }
        }
        for index in 0..self.copies.jobs.len() {
            self.flush_copied(index, out);
        }
    }

    /// Returns the legs to copy to now.
    fn copied_to(&self) -> LegMask {
        let running = self.life == Lifecycle::Running;
        // A rebuild would distort the trial of a slow leg.
        let rebuilds = running && self.slowness.on_trial.is_empty();
        self.legs.mask(|l| l.is_sendable() && rebuilds)
    }

    /// Returns a run with remaining work for these legs, or starts a new one.
    fn choose_run(&mut self, wanted: LegMask) -> Option<usize> {
        let copies = &mut self.copies;
        if let Some(run) = copies.runs.iter().position(|r| r.next < r.end && !r.targets.and(wanted).is_empty()) {
            return Some(run);
        }
        let jobs = copies.jobs.len();
        let is_ready = |job: &Job| {
            let has_room = job.unflushed.len() < UNFLUSHED_REGIONS_MAX;
            wanted.contains(job.leg) && job.left > 0 && has_room && !matches!(job.scope, Scope::Undecided)
        };
        let next = |job: &Job| {
            let todo = job.todo.as_ref().filter(|_| is_ready(job))?;
            todo.next(job.cursor).or_else(|| todo.next(0))
        };
        let at = |step: usize| (copies.turn + step) % jobs;
        let (index, unit) = (0..jobs).map(at).find_map(|i| Some((i, next(&copies.jobs[i])?)))?;
        copies.turn = (index + 1) % jobs;
        copies.jobs[index].cursor = unit + 1;
        let mut targets = LegMask::EMPTY;
        for job in copies.jobs.iter_mut().filter(|job| is_ready(job)) {
            if let Some(todo) = job.todo.as_mut().filter(|t| t.contains(unit)) {
                todo.remove(unit);
                job.left -= 1;
                job.active += 1;
                targets.insert(job.leg);
            }
        }
        let (next, end) = copies.range_of(unit);
        let fresh = Run { unit, next, end, targets, windows: 0, skipped: 0 };
        let free = copies.runs.iter().position(Run::is_free);
        let run = free.unwrap_or(copies.runs.len());
        match copies.runs.get_mut(run) {
            Some(place) => *place = fresh,
            None => copies.runs.push(fresh),
        }
        Some(run)
    }

    /// Starts the next window in a free slot. Returns `false` if there is no work or the throttle delays it.
    fn start_window(&mut self, slot: usize, out: &mut Vec<Action>) -> bool {
        if self.copies.jobs.is_empty() {
            return false;
        }
        let Some(run) = self.next_run_to_copy(out) else { return false };
        if let Err(at) = self.pace.may_begin(self.now) {
            self.pace.wait_until(at);
            return false;
        }
        let Run { next: lba, end, targets, .. } = self.copies.runs[run];
        let end = self.copies.end_of_lacking(targets, lba..end.min(lba + self.window_blocks()));
        // A window that included a hole would allocate it on the targets.
        let blocks = self.copies.holes.end_of_data(self.legs.mask(Leg::is_source).or(targets), lba..end) - lba;
        let bytes = blocks * u64::from(self.block_size);
        if slot >= self.options.copy_queue_depth as usize && bytes > throttle::BUSY_WINDOW_BYTES {
            return false;
        }
        let live = &mut self.copies.runs[run];
        self.pace.began(self.now, bytes);
        live.next += blocks;
        live.windows += 1;
        let owner = LockOwner::Copy(u32::try_from(slot).unwrap_or(u32::MAX));
        // The lock is held from before the read until after the write, so that the copy cannot overwrite a newer host
        // write.
        let (key, granted) = self.locks.acquire(lba, lba + blocks, LockKind::Copy, owner);
        let blocks = u32::try_from(blocks).unwrap_or(u32::MAX);
        let need = targets;
        let part = (0, blocks);
        let lock = Some(key);
        self.copies.comparisons[slot].begin();
        self.copies.windows[slot] =
            Window { stage: Stage::Locking, run, targets, need, lba, blocks, part, lock, ..FREE };
        if granted {
            self.ready.push_back(owner);
        }
        true
    }

    /// Returns the size in blocks of a window that starts now, aligned to hash boundaries.
    fn window_blocks(&self) -> u64 {
        let most = u64::from(self.copies.window_blocks);
        let unit = u64::from(self.copies.hash_blocks.max(1));
        let wanted = self.pace.window_bytes(self.now) / u64::from(self.block_size);
        if wanted < most { (wanted / unit * unit).max(unit) } else { most }
    }

    /// Starts a window whose range lock has been granted.
    pub(crate) fn start_copy(&mut self, slot: u32, out: &mut Vec<Action>) {
        let Some(window) = self.copies.windows.get(slot as usize).copied() else { return };
        // The job may have ended since the grant, and the slot may already wait for another range.
        if window.stage == Stage::Locking && window.lock.is_some_and(|key| self.locks.is_granted(key)) {
            // A single missed block almost certainly differs, so hashes would only add two reads.
            let differs = window.blocks <= self.copies.hash_blocks && self.copies.copies_only_missed(window.targets);
            let by_hash = !differs && !self.copies.by_hash(window.targets).is_empty();
            self.copies.windows[slot as usize].stage = if by_hash { Stage::Hashing } else { Stage::Read };
            self.step_copy(slot, out);
        }
    }

    /// Returns the part or unit that a window is copying.
    fn range_to_copy(&self, window: &Window) -> BlockRange {
        let part = BlockRange { lba: window.lba + u64::from(window.part.0), blocks: window.part.1 };
        window.narrowed.map_or(part, |unit| self.unit_at(part, unit.offset))
    }

    /// Sends the window's next I/O, to legs that can take it.
    pub(crate) fn step_copy(&mut self, slot: u32, out: &mut Vec<Action>) {
        let Some(window) = self.copies.windows.get(slot as usize).copied() else { return };
        let range = self.range_to_copy(&window);
        let payload = Payload::Copy(CopySlot(slot));
        let owner = Owner::Copy { slot: CopySlot(slot) };
        match window.stage {
            Stage::Read | Stage::Writing if window.need.is_empty() => self.next_part(slot, out),
            Stage::Hashing => self.step_hashes(slot, window, out),
            Stage::Read => {
                // Copying does not wait for the range lock of a settled write (see `io::range_lock`), so it must avoid
                // sources that do not have that write yet.
                let behind = self.behind_settled(window.lba, window.blocks);
                // Rotate among all sources. A local replica alone would limit the rebuild to its own speed.
                let not = window.tried.or(behind);
                let source = self.legs.choose_source(false, not).or_else(|| {
                    let connected = self.unit_sources().and(self.legs.mask(Leg::is_sendable));
                    window.narrowed.and(connected.without(not).iter().next())
                });
                let Some(source) = source else {
                    return if self.narrow_or_mark(slot, out) {
                        self.step_copy(slot, out)
                    } else {
                        self.no_source(window)
                    };
                };
                self.copies.windows[slot as usize].stage = Stage::Reading;
                self.send(source, owner, self.unit_read(range, window.accepts), range, payload, out);
            }
            Stage::Writing => {
                let (op, payload) = self.copy_write(payload, window.is_lost());
                for leg in window.need.without(window.sent).iter() {
                    if self.legs.get(leg).is_some_and(Leg::is_sendable) {
                        self.copies.windows[slot as usize].sent.insert(leg);
                        self.send(leg, owner, op, range, payload, out);
                    }
                }
            }
            _ => {}
        }
    }

    /// Returns the legs that may supply a unit, whether or not they are connected.
    fn unit_sources(&self) -> LegMask {
        if injected!(self.options, Rule35RepairFromAnyReplica) {
            return self.expected;
        }
        self.legs.mask(|l| l.role == Role::Member && l.eject.is_none() && !l.unequal)
    }

    /// Narrows a part that has unreadable blocks, or starts marking a lost unit. Returns `false` if neither applies.
    fn narrow_or_mark(&mut self, slot: u32, out: &mut Vec<Action>) -> bool {
        let sources = self.unit_sources();
        let range = self.range_to_copy(&self.copies.windows[slot as usize]);
        let may_be_outdated = self.may_be_outdated(range);
        let window = &mut self.copies.windows[slot as usize];
        if window.unreadable.and(sources).is_empty() {
            return false;
        }
        let Some(unit) = &mut window.narrowed else {
            window.read_next(Some(Unit { offset: 0, targets: window.need, is_lost: false }), window.need);
            return true;
        };
        if !sources.without(window.unreadable).is_empty() || injected!(self.options, Rule35LostStopsRebuild) {
            return false;
        }
        if may_be_outdated && !window.accepts {
            window.read_next(window.narrowed, window.need);
            window.accepts = true;
            return true;
        }
        unit.is_lost = true;
        window.stage = Stage::Writing;
        window.need = window.need.without(sources);
        self.report_blocks(sources, range, CorruptionOutcome::Lost, out);
        true
    }

    /// Handles a window that no connected source can read. It waits for lost sources, and otherwise ends the jobs.
    fn no_source(&mut self, window: Window) {
        if window.narrowed.is_some() && !self.unit_sources().without(window.tried).is_empty() {
            return;
        }
        let sources = self.legs.mask(|l| l.role == Role::Member && l.eject.is_none() && !l.unequal);
        if sources.without(window.tried).is_empty() {
            for target in window.need.iter() {
                self.eject_or_drop(target, DropReason::NoSource);
            }
        }
    }

    pub(crate) fn copy_io_done(
        &mut self,
        slot: CopySlot,
        leg: LegId,
        result: Result<(), LegError>,
        out: &mut Vec<Action>,
    ) {
        let Some(range) = self.copies.windows.get(slot.0 as usize).map(|w| self.range_to_copy(w)) else { return };
        if let Window { stage: Stage::Reading, accepts: true, .. } = self.copies.windows[slot.0 as usize] {
            self.report_acceptance(leg, range, result, out);
        }
        let window = &mut self.copies.windows[slot.0 as usize];
        let written = window.sent.contains(leg);
        window.sent.remove(leg);
        let BlockRange { lba, blocks } = range;
        match (window.stage, result) {
            (Stage::Draining, _) if window.sent.is_empty() => window.stage = Stage::Free,
            (Stage::Reading, Ok(())) => window.stage = Stage::Writing,
            (Stage::Reading, Err(LegError::Gone)) => window.stage = Stage::Read,
            (Stage::Reading, Err(error)) => {
                window.stage = Stage::Read;
                window.tried.insert(leg);
                if error == LegError::Unreadable {
                    window.unreadable.insert(leg);
                }
                if window.narrowed.is_none() {
                    if error == LegError::Unreadable {
                        self.scrub.want(lba, blocks);
                    }
                    out.push(Action::Event(Event::ReadFailed { leg, lba, blocks, error }));
                }
            }
            (Stage::Writing, Ok(())) if written => {
                window.need.remove(leg);
                self.copies.healed.copied += u64::from(blocks);
            }
            (Stage::Writing, Err(error)) if written && error != LegError::Gone => {
                let reason = if window.is_lost() { mark_failure(range, error) } else { DropReason::CopyFailed(error) };
                self.eject_or_drop(leg, reason);
            }
            _ => {}
        }
        self.step_copy(slot.0, out);
    }

    /// Advances to the next unit, or to the next part that differs, or completes the window.
    pub(crate) fn next_part(&mut self, slot: u32, out: &mut Vec<Action>) {
        let copied = self.range_to_copy(&self.copies.windows[slot as usize]).blocks;
        let copies = &mut self.copies;
        let window = &mut copies.windows[slot as usize];
        let unit = window
            .narrowed
            .map(|unit| Unit {
                offset: unit.offset + copied,
                targets: unit.targets.and(window.targets),
                is_lost: false,
            })
            .filter(|unit| unit.offset < window.part.1 && !unit.targets.is_empty());
        let next = match unit {
            Some(unit) => Some((window.part, unit.targets)),
            None => copies.comparisons[slot as usize].part(window.part.0 + window.part.1, window, copies.hash_blocks),
        };
        let Some((part, need)) = next else { return self.window_copied(CopySlot(slot), out) };
        if !window.sent.is_empty() {
            return; // A write to a dropped leg is still using the buffer.
        }
        window.part = part;
        window.read_next(unit, need);
        self.step_copy(slot, out);
    }

    fn window_copied(&mut self, slot: CopySlot, out: &mut Vec<Action>) {
        let run = self.copies.windows[slot.0 as usize].run;
        let Run { next, end, windows, .. } = self.copies.runs[run];
        if next == end && windows == 1 {
            self.report_run(run, out);
        }
        // Released after the progress report, because releasing the last window resets the run.
        self.release_window(slot.0 as usize);
    }

    /// Reports the progress of the targets of a run that is about to end.
    fn report_run(&self, run: usize, out: &mut Vec<Action>) {
        let Run { unit, targets, .. } = self.copies.runs[run];
        let (start, end) = self.copies.range_of(unit);
        for leg in targets.iter() {
            let CopyProgress { copied: before, total, .. } = self.copies.progress(leg);
            let step = |blocks: u64| u128::from(blocks) * u128::from(PROGRESS_STEPS) / u128::from(total.max(1));
            let copied = before + (end - start);
            if step(copied) != step(before) {
                out.push(Action::Progress { leg, copied, total });
            }
        }
    }

    /// Ends the jobs of failed legs and re-evaluates all waiting windows. A failed leg that cannot leave yet must not
    /// keep windows occupied.
    pub(crate) fn rescan_copies(&mut self, out: &mut Vec<Action>) {
        for leg in self.legs.mask(Leg::is_failed).iter() {
            if self.copies.job_mut(leg).is_some() {
                self.end_copy(leg);
            }
        }
        for slot in 0..self.copies.depth() {
            self.step_copy(slot, out);
        }
    }

    /// Flushes a job's leg when the job is complete or has copied enough regions to record its progress.
    fn flush_copied(&mut self, index: usize, out: &mut Vec<Action>) {
        let Some(job) = self.copies.jobs.get_mut(index).filter(|j| !j.flush_sent) else { return };
        let last = job.active == 0 && job.todo.is_some() && job.left == 0;
        let Some(leg) = self.legs.get_mut(job.leg).filter(|l| l.is_sendable()) else { return };
        if !last && job.examined < TAKE_OVER_REGIONS * self.copies.unit && job.unflushed.len() < UNFLUSHED_REGIONS_MAX {
            return;
        }
        if last && leg.role == Role::Copying {
            leg.role = Role::Flushing;
        }
        job.flush_sent = true;
        job.last = last;
        job.examined = 0;
        // The flush covers only the regions copied so far. Later ones wait for the next flush.
        std::mem::swap(&mut job.unflushed, &mut job.flushing);
        let target = job.leg;
        self.send(target, Owner::JoinFlush, Op::Flush, BlockRange::EMPTY, Payload::None, out);
    }

    pub(crate) fn join_flush_done(&mut self, id: LegId, result: Result<(), LegError>, _out: &mut Vec<Action>) {
        let Some(job) = self.copies.job_mut(id).filter(|j| j.flush_sent) else { return };
        job.flush_sent = false;
        match result {
            Ok(()) => {
                let last = job.last;
                let mut flushed = std::mem::take(&mut job.flushing);
                // Generations are taken over only after the flush, or a power loss could leave current generations on
                // stale data.
                self.take_over_stamps(id, &flushed);
                flushed.clear();
                self.rescan = true;
                if !last {
                    if let Some(job) = self.copies.job_mut(id) {
                        job.flushing = flushed; // Reuses the allocation.
                    }
                    return;
                }
                self.copies.jobs.retain(|j| j.leg != id);
                if let Some(leg) = self.legs.get_mut(id)
                    && leg.role == Role::Flushing
                {
                    leg.role = Role::Admitted;
                    // The join must record a new checkpoint, so that a rollback to a disk image from before the end
                    // of the rebuild is detected (rollback detection, rule 24).
                    if !injected!(self.options, Rule24JoinWithoutCheckpoint) {
                        self.require_checkpoint();
                    }
                }
            }
            Err(LegError::Gone) => {
                let mut again = std::mem::take(&mut job.flushing);
                job.unflushed.append(&mut again);
            }
            Err(error) => {
                self.eject_or_drop(id, DropReason::CopyFailed(error));
            }
        }
    }
}
