//! Carrying pages of checksums between memory and the disks, and checking what was read.
//!
//! *Reading.* The data of a read has come, and with it its checksums: they are compared with what is in memory
//! ([`crate::integrity::checksums`]). When that is not there the answer is kept back until the page has come from a member; one whose
//! page does not count is no news, the next one is asked. What is wrong counts as an error of that leg, so another
//! member is read.
//!
//! *Writing.* Before the bit of a region clears, after the flush, its page becomes durable on every leg that counts:
//! ```text
//! cooling ─▶ flushed on all ─▶ what is untouched is read ─▶ page written to all ─▶ the bit clears
//! ```
//! So a page with the region's stamp is right wherever the bit is clear, and void where it is set: a crash needs no
//! care. A page whose stamp is not the region's is void too: somebody wrote there who keeps no checksums, the volume
//! was reverted, or a copy was taken over. The only other mark of validity is the replica's series (see [`crate::rollback::reconnect`]).
//! Regions that are not live
//! and whose page some member lacks, as it joined or as a scrub learned them, are written one by one.
//!
//! *Invariants.* At most one page of a region is in flight to a leg. A region that is written to while its page is on
//! its way stays live, and its page is written again.
//!
//! *When things fail.* A leg whose meta area ends before the pages does without. A page that cannot be read is void. A
//! leg that cannot write one leaves, but for lack of space: then it has no older page there, either. On the last
//! member, which cannot leave, no bit clears and no region becomes live until its meta area works again.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::events::{Action, IoId, LegError, LegId, MetaOp, Op, Payload};
use crate::format::{PageId, RegionBits, Stamp, decode_page, page_in_series, page_series};
use crate::integrity::checksums::{Check, Sums};
use crate::mirror::legs::{IoEntry, Leg, LegMask, Owner, Role};
use crate::mirror::{Life, Mirror};

/// Pages that are read, and written, at a time.
const LOADS_MAX: usize = 64;
const SAVES_MAX: usize = 32;

/// Whether a leg's meta area has room for pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Room {
    #[default]
    Unasked,
    Asked,
    Yes,
    No,
}

#[derive(Debug)]
struct Load {
    region: u32,
    /// Who was asked.
    leg: Option<LegId>,
    /// Whose page does not count.
    tried: LegMask,
}

#[derive(Debug)]
struct Save {
    region: u32,
    /// The page under this stamp; `None` when it has to be made.
    page: Option<(Stamp, Arc<[u8]>)>,
    sent: LegMask,
    done: LegMask,
    /// The region's bit is to clear.
    of_round: bool,
}

/// A read that its leg has answered and whose page is not there. It is in flight no more: the leg owes nothing.
#[derive(Debug)]
struct Unchecked {
    leg: LegId,
    entry: IoEntry,
    sums: Arc<[u32]>,
    /// The leg has left meanwhile.
    gone: bool,
}

/// Pages on their way.
#[derive(Debug, Default)]
pub(crate) struct Pages {
    loads: Vec<Load>,
    saves: Vec<Save>,
    /// Regions of the clearing round whose pages were not begun; `None` before it has come so far.
    round: Option<VecDeque<u32>>,
    /// Regions whose page some member lacks.
    missing: RegionBits,
    unchecked: Vec<Unchecked>,
}

impl Pages {
    pub(crate) fn new(regions: u32) -> Self {
        Self { missing: RegionBits::empty(regions), ..Self::default() }
    }

    /// The layout changes: only reads that wait are still of use.
    pub(crate) fn restart(&mut self, regions: u32) {
        let unchecked = std::mem::take(&mut self.unchecked);
        *self = Self { unchecked, ..Self::new(regions) };
    }

    /// Some member lacks the page of a region.
    pub(crate) fn lacks(&mut self, region: u32) {
        self.missing.insert(region);
    }

    /// No member is known to lack a page.
    pub(crate) fn is_complete(&self) -> bool {
        self.missing.is_empty() && self.saves.is_empty()
    }

    /// Stamps have changed: pages that were written for the round are void.
    pub(crate) fn outdate(&mut self) {
        self.round = None;
    }
}

/// The series of a leg on which pages can be read and written now.
fn series_of(leg: &Leg) -> Option<u32> {
    leg.meta.as_deref().filter(|m| leg.is_sendable() && m.room == Room::Yes)?.page_series()
}

impl Mirror {
    pub(crate) fn sums(&self) -> Option<&Sums> {
        self.wib.as_ref()?.sums.as_ref()
    }

    pub(crate) fn sums_mut(&mut self) -> Option<&mut Sums> {
        self.wib.as_mut()?.sums.as_mut()
    }

    /// Whether the runner has to tell checksums of what is written and read.
    #[must_use]
    pub fn keeps_sums(&self) -> bool {
        self.sums().is_some()
    }

    /// What a write of a host puts on the legs: a checksum for each piece that lies wholly in the range, in order. To
    /// be told when the write is sent, before anything else.
    #[inline]
    pub fn note_sums(&mut self, lba: u64, blocks: u32, sums: &[u32]) {
        if let Some(table) = self.sums_mut() {
            table.note(lba, blocks, sums);
        }
    }

    /// Whether what a host's read brought is right, as far as anybody knows. False also when that has to be found out
    /// first.
    #[inline]
    #[must_use]
    pub fn is_right(&self, lba: u64, blocks: u32, sums: &[u32]) -> bool {
        self.sums().is_none_or(|table| table.check(lba, blocks, sums) == Check::Fine)
    }

    /// Whether the checksums of a range are in memory and say something of its first piece.
    #[must_use]
    pub fn claims(&self, lba: u64, blocks: u32) -> bool {
        let known = |table: &Sums| {
            table.list(lba, blocks).first().is_some_and(|sum| *sum != crate::integrity::checksums::UNKNOWN)
        };
        self.sums().is_some_and(known)
    }

    /// A change that leaves zeroes, or whose outcome is unknown.
    pub(crate) fn fill_sums(&mut self, lba: u64, blocks: u32, is_zero: bool) {
        if let Some(table) = self.sums_mut() {
            table.fill(lba, blocks, is_zero);
        }
    }

    /// The range of an I/O whose data is to be checked when it has come, and where the data lies.
    #[must_use]
    pub fn to_check(&self, leg: LegId, io: IoId) -> Option<(u64, u32, Payload)> {
        self.sums()?;
        let (_, entry) = self.io.get(io, leg)?;
        self.range_to_check(entry)
    }

    #[inline]
    fn range_to_check(&self, entry: &IoEntry) -> Option<(u64, u32, Payload)> {
        if !entry.reads {
            return None;
        }
        match entry.owner {
            Owner::Host { slot, generation } => {
                let op = self.host.get(slot).filter(|o| o.generation == generation)?;
                Some((op.lba, op.blocks, Payload::Host(op.id)))
            }
            Owner::Copy { slot } => {
                let (lba, blocks) = self.copies.checked_part(slot)?;
                Some((lba, blocks, Payload::Copy(slot)))
            }
            Owner::Scrub => {
                let (lba, blocks) = self.scrub.read_part()?;
                Some((lba, blocks, Payload::Copy(self.scrub_slot())))
            }
            _ => None,
        }
    }

    /// The data of a read has come, with its checksums.
    pub(crate) fn apply_read_done(&mut self, leg: LegId, io: IoId, sums: Arc<[u32]>, out: &mut Vec<Action>) {
        if let Some(entry) = self.io.take(io, leg) {
            self.legs.book_answered(leg, &entry, Ok(()));
            self.check_read(Unchecked { leg, entry, sums, gone: false }, out);
        }
    }

    /// Hands a read over to its owner when it is known what it is worth.
    fn check_read(&mut self, read: Unchecked, out: &mut Vec<Action>) {
        let Unchecked { leg, entry, ref sums, gone } = read;
        let found = match self.range_to_check(&entry) {
            Some((lba, blocks, _)) if !gone => self.check_range(lba, blocks, sums),
            _ => Check::Fine,
        };
        match found {
            _ if gone => self.hand_over(leg, entry, Err(LegError::Gone), out),
            Check::Fine => self.hand_over(leg, entry, Ok(()), out),
            Check::Wrong => self.hand_over(leg, entry, Err(LegError::Corrupt), out),
            Check::Unread => self.pages.unchecked.push(read),
        }
    }

    fn check_range(&mut self, lba: u64, blocks: u32, sums: &[u32]) -> Check {
        let found = self.sums().map_or(Check::Fine, |table| table.check(lba, blocks, sums));
        if self.bends_check() {
            return Check::Fine;
        }
        if found == Check::Unread {
            self.want_pages(lba, blocks);
        }
        found
    }

    /// Broken on purpose: what was read is not compared.
    fn bends_check(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        {
            self.options.bug == Some(crate::PlantedBug::SumsNotCompared)
        }
        #[cfg(not(feature = "planted-bugs"))]
        {
            false
        }
    }

    /// Asks for the pages of a range that are not in memory. True when all are.
    pub(crate) fn want_pages(&mut self, lba: u64, blocks: u32) -> bool {
        let Some(wib) = self.wib.as_mut() else { return true };
        let Some(sums) = wib.sums.as_mut() else { return true };
        let (first, last) = wib.geometry.regions_of(lba, blocks);
        let mut all = true;
        for region in first..=last {
            if !sums.is_read(region) {
                all = false;
                sums.want(region, wib.stamps.get(region));
            }
        }
        all
    }

    /// Moves pages that are on their way, and looks again at reads that wait for one.
    pub(crate) fn pump_pages(&mut self, out: &mut Vec<Action>) {
        if !self.keeps_sums() || (self.expansion_stills_meta() && self.marks.is_idle()) {
            return;
        }
        self.ask_for_room(out);
        for read in std::mem::take(&mut self.pages.unchecked) {
            self.check_read(read, out);
        }
        self.save_missing();
        self.pump_saves(out);
        self.pump_loads(out);
    }

    /// Finds out which legs have room for pages.
    fn ask_for_room(&mut self, out: &mut Vec<Action>) {
        let Some(end) = self.sums().map(|table| table.area.end()) else { return };
        let counts = |l: &Leg| l.is_sendable() && (l.role == Role::Member || l.is_mirrored_joiner());
        let unasked = |l: &Leg| l.meta.as_deref().is_some_and(|m| m.room == Room::Unasked);
        for leg in self.legs.mask(|l| counts(l) && unasked(l)).iter() {
            self.set_room(leg, Room::Asked);
            self.send_page(leg, Owner::PageRoom, MetaOp::Read { block: end - 1, blocks: 1 }, out);
        }
    }

    fn set_room(&mut self, leg: LegId, room: Room) {
        if let Some(meta) = self.meta_of(leg) {
            meta.room = room;
        }
    }

    fn send_page(&mut self, leg: LegId, owner: Owner, op: MetaOp, out: &mut Vec<Action>) {
        let Some(live) = self.legs.get_mut(leg) else { return };
        live.inflight += 1;
        self.meta.writes += u64::from(matches!(op, MetaOp::Write { .. }));
        let legs = LegMask::of(leg);
        let ids = self.io.insert(IoEntry { legs, owner, reads: false, changes: false, covers: None, sent: self.now });
        out.push(Action::MetaIo { leg, io: ids.on(leg), op });
    }

    /// A leg has answered whether it has room.
    pub(crate) fn room_told(&mut self, leg: LegId, result: Result<(), LegError>) {
        self.meta.take_read();
        let room = match result {
            Ok(()) => Room::Yes,
            Err(LegError::Gone) => Room::Unasked,
            Err(_) => Room::No,
        };
        self.set_room(leg, room);
    }

    fn pump_loads(&mut self, out: &mut Vec<Action>) {
        if self.wib.as_ref().is_none_or(|w| !w.stamps.is_known()) {
            return; // Nobody can tell which page counts.
        }
        for load in std::mem::take(&mut self.pages.loads) {
            self.step_load(load, out);
        }
        while self.pages.loads.len() < LOADS_MAX
            && let Some(region) = self.sums_mut().and_then(Sums::next_wanted)
        {
            self.step_load(Load { region, leg: None, tried: LegMask::EMPTY }, out);
        }
    }

    fn step_load(&mut self, load: Load, out: &mut Vec<Action>) {
        let inherited = self.wib.as_ref().is_some_and(|w| w.inherited.contains(load.region));
        if load.leg.is_some() {
            return self.pages.loads.push(load);
        }
        let may_tell = |l: &Leg| {
            let meta = l.meta.as_deref().filter(|m| m.broken_until().is_none() && m.room != Room::No);
            l.role == Role::Member && l.eject.is_none() && meta.is_some()
        };
        let waited_for = self.legs.mask(may_tell).without(load.tried);
        let ready = waited_for.and(self.legs.mask(|l| series_of(l).is_some()));
        let local = self.legs.mask(|l| l.local).and(ready);
        if inherited || waited_for.is_empty() {
            if let Some(table) = self.sums_mut() {
                table.merge(load.region, None);
            }
            self.rescan = true; // Reads, or a clearing round, may wait for it.
            return;
        }
        let leg = local.iter().next().or_else(|| ready.iter().next());
        if let (Some(leg), Some(area)) = (leg, self.sums().map(|table| table.area)) {
            let op = MetaOp::Read { block: area.page(load.region), blocks: area.page_blocks };
            self.send_page(leg, Owner::PageRead { region: load.region }, op, out);
        }
        self.pages.loads.push(Load { leg, ..load });
    }

    /// A leg has answered with the page of a region.
    pub(crate) fn page_read(&mut self, leg: LegId, region: u32, result: Result<(), LegError>) {
        let series = self.legs.get(leg).and_then(series_of);
        let data = self.meta.take_read().filter(|data| Some(page_series(data)) == series);
        let Some(at) = self.pages.loads.iter().position(|l| l.region == region && l.leg == Some(leg)) else { return };
        let load = &mut self.pages.loads[at];
        load.leg = None;
        if result == Err(LegError::Gone) {
            return;
        }
        load.tried.insert(leg);
        let Some(table) = self.wib.as_mut().and_then(|w| w.sums.as_mut()) else { return };
        let Some(id) = table.base(region) else {
            table.merge(region, None); // All of it was written meanwhile.
            self.pages.loads.swap_remove(at);
            return;
        };
        let area = table.area;
        if let Some(found) = data.and_then(|data| decode_page(&area, self.bend_page(id, &data), &data)) {
            if let Some(table) = self.sums_mut() {
                table.merge(region, Some(found));
            }
            self.pages.loads.swap_remove(at);
        }
    }

    /// Broken on purpose: a page counts whatever stamp it has.
    fn bend_page(&self, id: PageId, data: &[u8]) -> PageId {
        #[cfg(feature = "planted-bugs")]
        if self.options.bug == Some(crate::PlantedBug::SumsVoidPageBelieved) {
            return PageId { stamp: crate::format::page_stamp(data), ..id };
        }
        let _ = data;
        id
    }

    /// The next region whose page some member lacks, while nothing else is written.
    fn save_missing(&mut self) {
        let idle = self.pages.saves.is_empty() && self.marks.is_idle() && self.life == Life::Running;
        let Some(wib) = self.wib.as_ref().filter(|w| idle && w.stamps.is_known()) else { return };
        while let Some(region) = self.pages.missing.next(0) {
            self.pages.missing.remove(region);
            if !wib.bits.contains(region) {
                let (sent, done) = (LegMask::EMPTY, LegMask::EMPTY);
                return self.pages.saves.push(Save { region, page: None, sent, done, of_round: false });
            }
        }
    }

    /// The pages of the regions that cool are on all disks. Begins with it when they were flushed.
    pub(crate) fn round_is_saved(&mut self, out: &mut Vec<Action>) -> bool {
        let Some(wib) = self.wib.as_ref().filter(|w| w.sums.is_some()) else { return true };
        if self.bends_saves() {
            return true;
        }
        if self.pages.round.is_none() {
            self.pages.round = Some(wib.cooling_regions().collect());
        }
        self.pump_saves(out);
        self.pump_loads(out);
        let saved = self.pages.round.as_ref().is_some_and(VecDeque::is_empty);
        if saved && !self.pages.saves.iter().any(|s| s.of_round) {
            self.pages.round = None;
            return true;
        }
        false
    }

    /// Broken on purpose: bits clear before the pages are durable.
    fn bends_saves(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        {
            self.options.bug == Some(crate::PlantedBug::SumsClearedBeforeSaved)
        }
        #[cfg(not(feature = "planted-bugs"))]
        {
            false
        }
    }

    fn pump_saves(&mut self, out: &mut Vec<Action>) {
        for save in std::mem::take(&mut self.pages.saves) {
            self.step_save(save, out);
        }
        let mut busy = Vec::new();
        while self.pages.saves.len() < SAVES_MAX
            && let Some(region) = self.pages.round.as_mut().and_then(VecDeque::pop_front)
        {
            if self.pages.saves.iter().any(|s| s.region == region) {
                busy.push(region); // An older page of it is still on its way.
                continue;
            }
            let (sent, done) = (LegMask::EMPTY, LegMask::EMPTY);
            self.step_save(Save { region, page: None, sent, done, of_round: true }, out);
        }
        if let Some(round) = &mut self.pages.round {
            round.extend(busy);
        }
    }

    /// Moves one page on; forgets it when it is done.
    fn step_save(&mut self, mut save: Save, out: &mut Vec<Action>) {
        let region = save.region;
        let Some(wib) = self.wib.as_mut() else { return };
        let stamp = wib.stamps.get(region);
        let wanted = !save.of_round || wib.is_cooling(region);
        let Some(sums) = wib.sums.as_mut() else { return };
        let current = save.page.as_ref().is_some_and(|(of, _)| *of == stamp);
        let goes_on = wanted && current;
        if !goes_on && !save.sent.is_empty() {
            return self.pages.saves.push(save); // What is in flight has to land first.
        }
        if !wanted {
            return; // Somebody writes there again.
        }
        if !current {
            if !sums.is_read(region) {
                sums.want(region, stamp);
                return self.pages.saves.push(save);
            }
            if !save.of_round && sums.knows_nothing(region) {
                return;
            }
            let Some(page) = sums.encode(region, stamp) else { return };
            // Already now: a save that is given up for a new write has reached some disks, and a later one must replace it.
            sums.paged(region);
            (save.page, save.done) = (Some((stamp, page.into())), LegMask::EMPTY);
        }
        let Some(block) = self.sums().map(|table| table.area.page(region)) else { return };
        let keeps = |l: &Leg| l.meta.as_deref().is_some_and(|m| m.room != Room::No);
        // Also who is on its way out: it may be welcome again, and must not come back with an older page.
        let need = self.expected.and(self.legs.mask(keeps));
        for leg in need.without(save.done.or(save.sent)).iter() {
            let (Some((_, data)), Some(series)) = (&save.page, self.legs.get(leg).and_then(series_of)) else {
                continue;
            };
            save.sent.insert(leg);
            let op = MetaOp::Write { block, data: page_in_series(data, series).into() };
            self.send_page(leg, Owner::PageWrite { region }, op, out);
        }
        if save.sent.is_empty() && need.without(save.done).is_empty() {
            return;
        }
        self.pages.saves.push(save);
    }

    /// A leg has answered the write of a page.
    pub(crate) fn page_written(
        &mut self,
        leg: LegId,
        region: u32,
        result: Result<(), LegError>,
        out: &mut Vec<Action>,
    ) {
        if let Some(save) = self.pages.saves.iter_mut().find(|s| s.region == region) {
            save.sent.remove(leg);
            // Without space for it there is no older page, either.
            if matches!(result, Ok(()) | Err(LegError::NoSpace)) {
                save.done.insert(leg);
            }
        }
        if let Err(error) = result
            && !matches!(error, LegError::Gone | LegError::NoSpace)
        {
            self.meta_failed(leg, error, None, out);
        }
    }

    /// A leg's number may be used again.
    pub(crate) fn forget_pages_of(&mut self, leg: LegId) {
        self.pages.unchecked.iter_mut().filter(|read| read.leg == leg).for_each(|read| read.gone = true);
        self.pages.loads.iter_mut().for_each(|load| load.tried.remove(leg));
        self.pages.saves.iter_mut().for_each(|save| save.done.remove(leg));
    }

    /// A close waits until no region is live, as pages are in memory until then. A meta area that fails is not waited
    /// for.
    pub(crate) fn pages_are_saved(&self) -> bool {
        !self.has_unsaved_pages() || self.broken().next().is_some()
    }

    /// Bits that clear now would make pages count that are old.
    pub(crate) fn has_unsaved_pages(&self) -> bool {
        self.keeps_sums() && self.wib.as_ref().is_some_and(|w| w.live_len() > 0)
    }

    /// A change of a host that leaves zeroes is sent.
    #[inline]
    pub(crate) fn note_zeroes(&mut self, op: Op, lba: u64, blocks: u32) {
        if matches!(op, Op::Unmap | Op::WriteZeroes) {
            self.fill_sums(lba, blocks, true);
        }
    }
}
