//! Making the volume larger, all or nothing (rule 20).
//!
//! *What it is.* The core's part. The runner first makes the devices of all members larger, data and meta area, durably, and
//! says who has it ([`Input::Expand`](crate::Input::Expand)). Then:
//! ```text
//! Draining ─▶ Flushing ─▶ Settling ─▶ Recording ─────────▶ Publishing ─▶ done: the runner shows hosts the new size
//! changes     every       meta areas  the swap with the    every member has bits, stamps and a superblock
//! in flight   member      are still   new size             of the new layout
//! ```
//! The layout of the meta areas follows from the size. It changes when the swap is committed: from then on they count as
//! unread, and are read and written anew as when a volume is opened; nothing is acknowledged before all members carry the
//! record in the new layout. As everything was flushed and is covered by a checkpoint (rule 24), no bit is needed for what was before.
//!
//! *Invariants.*
//! - The record gets the size only when every member of its `S` has room for it.
//! - The size is told ([`Action::ExpandDone`](crate::Action::ExpandDone)) only when every member of `S` carries it.
//! - From `Settling` to the swap's outcome nothing is written to a meta area, so that no write of the old layout can land on
//!   the new one.
//! - It begins only while no region is inherited, nobody is being rebuilt and no snapshot or revert is under way; nobody
//!   joins meanwhile.
//!
//! *When things fail.* [`ExpandError`]; the volume keeps its size, and the room that members have is used by the next
//! attempt. Until the swap is asked for there is a deadline. An engine that dies after the swap leaves superblocks of the old
//! size: the next one trusts their bits as little as those of a replica without any.

use std::collections::{BTreeSet, VecDeque};

use crate::bitmap::Wib;
use crate::bitmap::persist::LegMeta;
use crate::bitmap::resync::Regions;
use crate::events::{Action, ExpandError, LegError, LegId, Nanos, Op, Payload, SwapReason};
use crate::format::{Geometry, RegionBits};
use crate::io::host::Stage as HostStage;
use crate::membership::record::{Config, ReplicaId};
use crate::mirror::legs::{Leg, LegMask, Owner, Role};
use crate::mirror::new::{geometry, open_sums};
use crate::mirror::{Life, Mirror};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// Changes in flight are finished.
    Draining,
    /// Flushes: sent, done.
    Flushing { sent: LegMask, done: LegMask },
    /// Meta I/O in flight is finished.
    Settling,
    /// The record is to say so.
    Recording,
    /// Members are to carry it.
    Publishing,
}

/// The expansion under way.
#[derive(Debug)]
pub(crate) struct Expansion {
    num_blocks: u64,
    geometry: Option<Geometry>,
    stage: Stage,
    /// When it is given up.
    until: Nanos,
    /// Commands that are held back, in their order.
    waiting: VecDeque<u32>,
}

impl Mirror {
    /// Changes are held back for an expansion.
    pub(crate) fn expansion_holds(&self) -> bool {
        self.expansion.as_ref().is_some_and(|e| e.stage != Stage::Publishing)
    }

    /// Keeps a command back until the record has the size.
    pub(crate) fn hold_for_expansion(&mut self, slot: u32) {
        self.host.set_stage(slot, HostStage::Held);
        if let Some(expansion) = &mut self.expansion {
            expansion.waiting.push_back(slot);
        }
    }

    /// Nothing may be written to a meta area.
    pub(crate) fn expansion_stills_meta(&self) -> bool {
        self.expansion.as_ref().is_some_and(|e| matches!(e.stage, Stage::Settling | Stage::Recording))
    }

    pub(crate) fn expansion_deadline(&self) -> Option<Nanos> {
        self.expansion.as_ref().filter(|e| e.is_early()).map(|e| e.until)
    }

    pub(crate) fn apply_expand(
        &mut self,
        num_blocks: u64,
        grown: BTreeSet<ReplicaId>,
        hold_ns: Nanos,
        out: &mut Vec<Action>,
    ) {
        match self.check_expand(num_blocks, &grown) {
            Ok(geometry) => {
                let until = self.now.saturating_add(hold_ns.min(self.options.snapshot_hold_max_ns));
                let (stage, waiting) = (Stage::Draining, VecDeque::new());
                self.expansion = Some(Expansion { num_blocks, geometry, stage, until, waiting });
                // An image from before the devices were expanded must be behind the checkpoint that the record gets.
                self.checkpoints.wanted = true;
                if self.bends_published() {
                    out.push(Action::ExpandDone { num_blocks, result: Ok(()) });
                }
            }
            Err(error) => out.push(Action::ExpandDone { num_blocks, result: Err(error) }),
        }
    }

    /// The layout of the new size, when there may be one.
    fn check_expand(&self, num_blocks: u64, grown: &BTreeSet<ReplicaId>) -> Result<Option<Geometry>, ExpandError> {
        if self.life != Life::Running {
            return Err(ExpandError::Closing);
        }
        if self.expansion.is_some() || self.snapshot.is_some() || self.revert.is_some() {
            return Err(ExpandError::Busy);
        }
        if num_blocks <= self.num_blocks {
            return Err(ExpandError::NotLarger { size_blocks: self.num_blocks });
        }
        if self.inherited_left() > 0 || self.barrier.is_some() || self.legs.iter().any(|l| l.unequal) {
            return Err(ExpandError::Unequal { regions: self.inherited_left() });
        }
        if self.has_joiners() {
            return Err(ExpandError::Rebuilding);
        }
        self.check_grown(grown)?;
        match &self.wib {
            Some(_) => geometry(num_blocks, self.block_size, self.options.region_blocks)
                .map(Some)
                .map_err(|_| ExpandError::Layout { num_blocks }),
            None => Ok(None),
        }
    }

    fn has_joiners(&self) -> bool {
        self.legs.iter().any(|l| !matches!(l.role, Role::Member | Role::Dropped))
    }

    fn check_grown(&self, grown: &BTreeSet<ReplicaId>) -> Result<(), ExpandError> {
        let missing: BTreeSet<ReplicaId> = self.gate.config.in_sync.difference(grown).cloned().collect();
        if missing.is_empty() || self.bends_grown() { Ok(()) } else { Err(ExpandError::NotGrown { missing }) }
    }

    /// Moves the expansion under way.
    pub(crate) fn pump_expand(&mut self, out: &mut Vec<Action>) {
        let Some(expansion) = &self.expansion else { return };
        if expansion.is_early() && expansion.until <= self.now {
            return self.end_expansion(Err(ExpandError::TooSlow), out);
        }
        self.drain_for_expansion();
        self.flush_for_expansion(out);
        let Some(expansion) = &self.expansion else { return };
        if expansion.stage == Stage::Settling && self.is_still() {
            self.set_expansion(Stage::Recording);
        } else if expansion.stage == Stage::Publishing && (self.meta.carried || self.bends_publishing()) {
            self.end_expansion(Ok(()), out);
        }
    }

    fn set_expansion(&mut self, stage: Stage) {
        if let Some(expansion) = &mut self.expansion {
            expansion.stage = stage;
        }
    }

    fn drain_for_expansion(&mut self) {
        if self.expansion.as_ref().is_none_or(|e| e.stage != Stage::Draining) {
            return;
        }
        let changes = |slot: u32| self.host.get(slot).is_some_and(|o| o.op != Op::Read && o.stage != HostStage::Held);
        let drained = !(0..self.host.slots()).any(changes);
        let idle = self.repairs.is_idle() && self.regions.is_idle() && self.inherited_left() == 0;
        if drained && idle && self.gate.pending.is_none() && self.cover_writes() {
            self.set_expansion(Stage::Flushing { sent: LegMask::EMPTY, done: LegMask::EMPTY });
        }
    }

    /// The new layout begins without a bit.
    fn flush_for_expansion(&mut self, out: &mut Vec<Action>) {
        let Some(Stage::Flushing { mut sent, done }) = self.expansion.as_ref().map(|e| e.stage) else { return };
        let need = self.legs.mask(|l| l.role == Role::Member && l.eject.is_none());
        for leg in need.without(sent.or(done)).iter() {
            if self.legs.get(leg).is_some_and(Leg::is_sendable) {
                sent.insert(leg);
                self.send(leg, Owner::ExpandFlush, Op::Flush, (0, 0), Payload::None, out);
            }
        }
        let over = need.without(done).is_empty() && self.leaving_nobody();
        self.set_expansion(if over { Stage::Settling } else { Stage::Flushing { sent, done } });
    }

    /// No member waits for a swap that takes it out: it could carry nothing any more.
    fn leaving_nobody(&self) -> bool {
        !self.legs.iter().any(|l| l.role == Role::Member && l.eject.is_some())
    }

    /// No I/O on a meta area is in flight, no flush before bits clear, and no I/O of a rebuild that has just failed.
    fn is_still(&self) -> bool {
        self.marks.is_quiet()
            && self.scrub.is_still()
            && self.copies.is_idle()
            && !self.io.in_flight().any(|entry| entry.owner.is_meta())
    }

    pub(crate) fn expand_flush_done(&mut self, leg: LegId, result: Result<(), LegError>, out: &mut Vec<Action>) {
        let Some(Stage::Flushing { sent, done }) = self.expansion.as_mut().map(|e| &mut e.stage) else { return };
        sent.remove(leg);
        match result {
            Ok(()) => done.insert(leg),
            Err(LegError::Gone) => {}
            Err(error) => self.end_expansion(Err(ExpandError::Flush(error)), out),
        }
    }

    /// A leg left; its number may be used again.
    pub(crate) fn forget_expand_flush(&mut self, leg: LegId) {
        if let Some(Stage::Flushing { sent, done }) = self.expansion.as_mut().map(|e| &mut e.stage) {
            sent.remove(leg);
            done.remove(leg);
        }
    }

    /// The record with the new size.
    pub(crate) fn plan_expand(&self) -> Option<(Config, SwapReason)> {
        let expansion = self.expansion.as_ref().filter(|e| e.stage == Stage::Recording)?;
        let mut next = self.next_config();
        next.size_blocks = expansion.num_blocks;
        Some((next, SwapReason::Expand))
    }

    /// The record has the size: the layout changes.
    pub(crate) fn expansion_recorded(&mut self) {
        let Some(expansion) = &mut self.expansion else { return };
        expansion.stage = Stage::Publishing;
        self.num_blocks = expansion.num_blocks;
        if let (Some(wib), Some(geometry)) = (&mut self.wib, expansion.geometry) {
            let mut fresh = Wib::new(
                geometry,
                RegionBits::empty(geometry.regions()),
                self.options.live_regions_max,
                self.gate.config.epoch,
            );
            fresh.take_bends(wib);
            fresh.sums = open_sums(&self.options, &self.volume, &self.gate.config.lineage, &geometry);
            *wib = fresh;
            for leg in self.legs.iter_mut().filter(|l| l.meta.is_some()) {
                leg.meta = Some(Box::new(LegMeta::new(&geometry)));
            }
            self.regions = Regions::new(self.options.copy_queue_depth, geometry.regions());
            self.copies.resize(self.num_blocks, geometry.region_blocks());
            self.pages.restart(geometry.regions());
            self.meta.pump = true;
        } else {
            self.copies.resize(self.num_blocks, u64::from(self.options.copy_window_blocks));
        }
        self.release_for_expansion();
    }

    /// Ends the expansion, told to the runner, and the hold.
    pub(crate) fn end_expansion(&mut self, result: Result<(), ExpandError>, out: &mut Vec<Action>) {
        self.release_for_expansion();
        if let Some(expansion) = self.expansion.take() {
            self.rescan = true;
            self.meta.pump = true;
            if !(self.bends_published() && result.is_ok()) {
                out.push(Action::ExpandDone { num_blocks: expansion.num_blocks, result });
            }
        }
    }

    /// The volume is being closed. A size that may be recorded already is seen to its end.
    pub(crate) fn close_expansion(&mut self, out: &mut Vec<Action>) {
        if self.expansion.as_ref().is_some_and(Expansion::is_early) {
            self.end_expansion(Err(ExpandError::Closing), out);
        }
    }

    /// Held commands go on, in their order.
    fn release_for_expansion(&mut self) {
        let Some(expansion) = &mut self.expansion else { return };
        for slot in std::mem::take(&mut expansion.waiting) {
            self.host.set_stage(slot, HostStage::Waiting);
            self.admit(slot);
        }
    }

    /// Rule 20 broken on purpose: hosts see the size before the record has it.
    fn bends_published(&self) -> bool {
        self.bends_expansion(BentBy::Early)
    }

    /// Rule 20 broken on purpose: a member without room for it stays.
    fn bends_grown(&self) -> bool {
        self.bends_expansion(BentBy::Grown)
    }

    /// Rule 20 broken on purpose: hosts see the size before members carry it.
    fn bends_publishing(&self) -> bool {
        self.bends_expansion(BentBy::Carried)
    }

    fn bends_expansion(&self, how: BentBy) -> bool {
        #[cfg(feature = "planted-bugs")]
        {
            let bug = match how {
                BentBy::Early => crate::PlantedBug::Rule20PublishedBeforeSwap,
                BentBy::Grown => crate::PlantedBug::Rule20MemberTooSmall,
                BentBy::Carried => crate::PlantedBug::Rule20PublishedBeforeCarried,
            };
            self.options.bug == Some(bug)
        }
        #[cfg(not(feature = "planted-bugs"))]
        {
            let _ = how;
            false
        }
    }
}

impl Expansion {
    /// The swap was not asked for.
    fn is_early(&self) -> bool {
        !matches!(self.stage, Stage::Recording | Stage::Publishing)
    }

    /// What the runner hears of it when the core stops; held commands are failed with all others.
    pub(crate) fn stopped(self) -> Action {
        Action::ExpandDone { num_blocks: self.num_blocks, result: Err(ExpandError::Stopped) }
    }
}

/// Ways to break rule 20.
#[derive(Debug, Clone, Copy)]
enum BentBy {
    Early,
    Grown,
    Carried,
}
