//! Loads and saves checksum pages, and verifies reads.
//!
//! *Reading.* The checksums of the data that was read are compared with those in memory ([`super::checksums`]). If the
//! page is not in memory, the read waits until it has been loaded from an in-sync replica. If that replica's page is
//! invalid, the next replica is tried. A mismatch counts as an error of the leg, so the read is retried on another
//! replica.
//!
//! *Writing.* After the flush and before a region's bit is cleared, its page is made durable on every leg that must
//! receive writes. The region is *cooling* during these steps:
//! ```text
//! cooling ─▶ flushed on all ─▶ checksums of unwritten blocks loaded ─▶ page written to all ─▶ bit cleared
//! ```
//! A page that has the region's generation is therefore valid if the region's bit is clear, and is treated as invalid
//! if the bit is set. A crash thus needs no special handling. A page with another generation is also invalid: an engine
//! without checksums wrote to the region, the volume was reverted, or the region was rebuilt. Finally, a page must
//! carry the series number from the replica's superblock, which increases when the replica's metadata is not trusted
//! (see [`crate::rollback::reconnect`]). A replica may lack the pages of inactive regions after a join, or after a
//! scrub has computed previously unknown checksums. Such pages are written one at a time.
//!
//! *Invariants.* At most one page per region is in flight to a leg. A region that is written while its page is in
//! flight stays active, and its page is written again.
//!
//! *Failures.* A leg whose metadata area is too small for pages is skipped. An unreadable page is invalid. A leg that
//! fails to write a page is ejected, unless it is out of space. In that case it may keep an outdated page that it shares
//! with a snapshot, so the region gets a new generation before its bit is cleared. If the last in-sync replica fails, no
//! bit is cleared and no region becomes active until its metadata area recovers.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use crate::events::{Action, IoId, LegError, LegId, MetaOp, Op, Payload, ReadToVerify};
use crate::format::{PageId, Stamp, decode_page, has_unreadable_block, page_in_series, page_series};
use crate::integrity::checksums::{Check, Sums};
use crate::mirror::legs::{IoEntry, Leg, LegMask, Owner, Role};
use crate::mirror::{Lifecycle, Mirror};

/// Maximum numbers of concurrent page reads and page writes.
const LOADS_MAX: usize = 64;
const SAVES_MAX: usize = 32;

/// Whether a leg's metadata area has space for checksum pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum PageSpace {
    #[default]
    Unasked,
    Asked,
    Yes,
    No,
}

#[derive(Debug)]
struct Load {
    region: u32,
    /// The leg that is being read.
    leg: Option<LegId>,
    /// Legs whose page is invalid.
    tried: LegMask,
}

#[derive(Debug)]
struct Save {
    region: u32,
    /// The encoded page and its generation, or `None` if it is not encoded yet.
    page: Option<(Stamp, Arc<[u8]>)>,
    sent: LegMask,
    done: LegMask,
    /// The save belongs to a round that will clear the region's bit.
    of_round: bool,
}

/// A completed read whose checksum page is not loaded yet. It no longer counts as in flight on its leg.
#[derive(Debug)]
struct Unchecked {
    leg: LegId,
    entry: IoEntry,
    sums: Arc<[u32]>,
    /// The leg has been dropped in the meantime.
    gone: bool,
}

/// Page loads and saves in progress.
#[derive(Debug, Default)]
pub(crate) struct Pages {
    loads: Vec<Load>,
    saves: Vec<Save>,
    /// Regions of the clearing round whose save has not started, or `None` before the round reaches this step.
    round: Option<VecDeque<u32>>,
    /// Regions whose page is missing on an in-sync replica. Nearly every input looks for one, so this is not a bitmap.
    missing: BTreeSet<u32>,
    unchecked: Vec<Unchecked>,
}

impl Pages {
    /// Resets the state for a new region size, keeping only the reads that await verification.
    pub(crate) fn restart(&mut self) {
        let unchecked = std::mem::take(&mut self.unchecked);
        *self = Self { unchecked, ..Self::default() };
    }

    /// Records that a replica lacks the page of a region.
    pub(crate) fn lacks(&mut self, region: u32) {
        self.missing.insert(region);
    }

    /// Whether no replica is known to lack a page.
    pub(crate) fn is_complete(&self) -> bool {
        self.missing.is_empty() && self.saves.is_empty()
    }

    /// Invalidates the pages written for the current round, because the region generations have changed.
    pub(crate) fn outdate(&mut self) {
        self.round = None;
    }
}

/// Returns the series number of a leg's checksum pages, or `None` if its pages cannot be read or written now.
fn series_of(leg: &Leg) -> Option<u32> {
    leg.meta.as_deref().filter(|m| leg.is_sendable() && m.room == PageSpace::Yes)?.page_series()
}

impl Mirror {
    pub(crate) fn sums(&self) -> Option<&Sums> {
        self.bitmap.as_ref()?.sums.as_ref()
    }

    pub(crate) fn sums_mut(&mut self) -> Option<&mut Sums> {
        self.bitmap.as_mut()?.sums.as_mut()
    }

    /// Whether the driver must report checksums of written and read data.
    #[must_use]
    pub fn keeps_sums(&self) -> bool {
        self.sums().is_some()
    }

    /// Records the checksums of a host write: one for each checksum block that lies entirely within the range, in
    /// order. Call it when the write is sent, before any other input.
    #[inline]
    pub fn note_sums(&mut self, lba: u64, blocks: u32, sums: &[u32]) {
        if let Some(table) = self.sums_mut() {
            table.note(lba, blocks, sums);
        }
    }

    /// Whether the data of a host read matches all known checksums. Also returns `false` if a page must be loaded
    /// first.
    #[inline]
    #[must_use]
    pub fn is_right(&self, lba: u64, blocks: u32, sums: &[u32]) -> bool {
        self.sums().is_none_or(|table| table.check(lba, blocks, sums) == Check::Fine)
    }

    /// Whether the checksums of a range are in memory and that of its first block is known.
    #[must_use]
    pub fn claims(&self, lba: u64, blocks: u32) -> bool {
        let known = |table: &Sums| {
            table.list(lba, blocks).first().is_some_and(|sum| *sum != crate::integrity::checksums::UNKNOWN)
        };
        self.sums().is_some_and(known)
    }

    /// Updates the checksums of a range that was zeroed or whose content is unknown.
    pub(crate) fn fill_sums(&mut self, lba: u64, blocks: u32, is_zero: bool) {
        if let Some(table) = self.sums_mut() {
            table.fill(lba, blocks, is_zero);
        }
    }

    /// Returns the range and buffer of an I/O whose data must be verified on completion.
    #[must_use]
    pub fn to_check(&self, leg: LegId, io: IoId) -> Option<ReadToVerify> {
        self.sums()?;
        let (_, entry) = self.io.get(io, leg)?;
        self.range_to_check(entry)
    }

    #[inline]
    fn range_to_check(&self, entry: &IoEntry) -> Option<ReadToVerify> {
        if !entry.reads {
            return None;
        }
        match entry.owner {
            Owner::Host { slot, generation } => {
                let op = self.host.get(slot).filter(|o| o.generation == generation)?;
                Some(ReadToVerify { range: self.range_to_read(op), payload: Payload::Host(op.id) })
            }
            Owner::Copy { slot } => {
                let range = self.checked_part(slot)?;
                Some(ReadToVerify { range, payload: Payload::Copy(slot) })
            }
            Owner::Scrub => {
                let range = self.scrub.read_part()?;
                Some(ReadToVerify { range, payload: Payload::Copy(self.scrub_slot()) })
            }
            _ => None,
        }
    }

    /// Handles a completed read and its checksums.
    pub(crate) fn apply_read_done(&mut self, leg: LegId, io: IoId, sums: Arc<[u32]>, out: &mut Vec<Action>) {
        if let Some(entry) = self.io.take(io, leg) {
            // The completion is recorded before the read is verified. Verification may wait for a page, and the leg
            // would otherwise appear hung during that wait.
            self.legs.record_completed(self.now, leg, &entry, Ok(()));
            self.check_read(Unchecked { leg, entry, sums, gone: false }, out);
        }
    }

    /// Verifies a read and passes the result to its owner, or queues the read until its page is loaded.
    fn check_read(&mut self, read: Unchecked, out: &mut Vec<Action>) {
        let Unchecked { leg, entry, ref sums, gone } = read;
        let found = match self.range_to_check(&entry) {
            Some(ReadToVerify { range, .. }) if !gone => self.check_range(range.lba, range.blocks, sums),
            _ => Check::Fine,
        };
        match found {
            _ if gone => self.notify_owner(leg, entry, Err(LegError::Gone), out),
            Check::Fine => self.notify_owner(leg, entry, Ok(()), out),
            Check::Wrong => self.notify_owner(leg, entry, Err(LegError::Corrupt), out),
            Check::Unread => self.pages.unchecked.push(read),
        }
    }

    fn check_range(&mut self, lba: u64, blocks: u32, sums: &[u32]) -> Check {
        let found = self.sums().map_or(Check::Fine, |table| table.check(lba, blocks, sums));
        if self.injects_skipped_verification() {
            return Check::Fine;
        }
        if found == Check::Unread {
            self.want_pages(lba, blocks);
        }
        found
    }

    /// Injected bug: skips checksum verification.
    fn injects_skipped_verification(&self) -> bool {
        #[cfg(feature = "injected-bugs")]
        {
            self.options.bug == Some(crate::InjectedBug::SumsNotCompared)
        }
        #[cfg(not(feature = "injected-bugs"))]
        {
            false
        }
    }

    /// Requests the pages of a range that are not in memory. Returns `true` if all are loaded.
    pub(crate) fn want_pages(&mut self, lba: u64, blocks: u32) -> bool {
        let Some(bitmap) = self.bitmap.as_mut() else { return true };
        let Some(sums) = bitmap.sums.as_mut() else { return true };
        let (first, last) = bitmap.geometry.regions_of(lba, blocks);
        let mut all = true;
        for region in first..=last {
            if !sums.is_read(region) {
                all = false;
                sums.want(region, bitmap.stamps.get(region));
            }
        }
        all
    }

    /// Advances page loads and saves, and rechecks reads that wait for a page.
    pub(crate) fn pump_pages(&mut self, out: &mut Vec<Action>) {
        if !self.keeps_sums() || (self.expansion_blocks_meta() && self.marks.is_idle()) {
            return;
        }
        self.probe_page_space(out);
        for read in std::mem::take(&mut self.pages.unchecked) {
            self.check_read(read, out);
        }
        if !self.pages.missing.is_empty() {
            // A completed save must end first, because an idle volume has no further input that would start the next.
            self.pump_saves(out);
        }
        self.save_missing();
        self.pump_saves(out);
        // Loads come last, because the checks and saves above may request pages.
        self.pump_loads(out);
    }

    /// Tests which legs have space for pages.
    fn probe_page_space(&mut self, out: &mut Vec<Action>) {
        let Some(end) = self.sums().map(|table| table.area.end()) else { return };
        let counts = |l: &Leg| l.is_sendable() && (l.role == Role::Member || l.is_mirrored_rebuild_target());
        let unasked = |l: &Leg| l.meta.as_deref().is_some_and(|m| m.room == PageSpace::Unasked);
        for leg in self.legs.mask(|l| counts(l) && unasked(l)).iter() {
            self.set_room(leg, PageSpace::Asked);
            self.send_page(leg, Owner::PageRoom, MetaOp::Read { block: end - 1, blocks: 1 }, out);
        }
    }

    fn set_room(&mut self, leg: LegId, room: PageSpace) {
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

    /// Handles the result of the test for page space.
    pub(crate) fn page_space_probed(&mut self, leg: LegId, result: Result<(), LegError>) {
        self.meta.take_read();
        let room = match result {
            Ok(()) => PageSpace::Yes,
            Err(LegError::Gone) => PageSpace::Unasked,
            Err(_) => PageSpace::No,
        };
        self.set_room(leg, room);
    }

    fn pump_loads(&mut self, out: &mut Vec<Action>) {
        if self.bitmap.as_ref().is_none_or(|w| !w.stamps.is_known()) {
            return; // Pages cannot be validated until the region generations are known.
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
        let inherited = self.bitmap.as_ref().is_some_and(|w| w.inherited.contains(load.region));
        if load.leg.is_some() {
            return self.pages.loads.push(load);
        }
        let may_have_page = |l: &Leg| {
            let meta = l.meta.as_deref().filter(|m| m.broken_until().is_none() && m.room != PageSpace::No);
            l.role == Role::Member && l.eject.is_none() && meta.is_some()
        };
        let waited_for = self.legs.mask(may_have_page).without(load.tried);
        let ready = waited_for.and(self.legs.mask(|l| series_of(l).is_some()));
        let local = self.legs.mask(|l| l.local).and(ready);
        if inherited || waited_for.is_empty() {
            if let Some(table) = self.sums_mut() {
                table.merge(load.region, None);
            }
            self.rescan = true; // Reads or a clearing round may be waiting for this page.
            return;
        }
        let leg = local.iter().next().or_else(|| ready.iter().next());
        if let (Some(leg), Some(area)) = (leg, self.sums().map(|table| table.area)) {
            let op = MetaOp::Read { block: area.page(load.region), blocks: area.page_blocks };
            self.send_page(leg, Owner::PageRead { region: load.region }, op, out);
        }
        self.pages.loads.push(Load { leg, ..load });
    }

    /// Handles the completion of a page read.
    pub(crate) fn page_read(&mut self, leg: LegId, region: u32, result: Result<(), LegError>) {
        let series = self.legs.get(leg).and_then(series_of);
        let data = self.meta.take_read();
        if data.as_deref().is_some_and(has_unreadable_block) {
            self.pages.lacks(region);
        }
        let data = data.filter(|data| Some(page_series(data)) == series);
        let Some(at) = self.pages.loads.iter().position(|l| l.region == region && l.leg == Some(leg)) else { return };
        let load = &mut self.pages.loads[at];
        load.leg = None;
        if result == Err(LegError::Gone) {
            return;
        }
        load.tried.insert(leg);
        let Some(table) = self.bitmap.as_mut().and_then(|w| w.sums.as_mut()) else { return };
        let Some(id) = table.base(region) else {
            table.merge(region, None); // The whole region was overwritten in the meantime.
            self.pages.loads.swap_remove(at);
            return;
        };
        let area = table.area;
        if let Some(found) = data.and_then(|data| decode_page(&area, self.inject_stale_page_id(id, &data), &data)) {
            if let Some(table) = self.sums_mut() {
                table.merge(region, Some(found));
            }
            self.pages.loads.swap_remove(at);
        }
    }

    /// Injected bug: accepts a page with any generation.
    fn inject_stale_page_id(&self, id: PageId, data: &[u8]) -> PageId {
        #[cfg(feature = "injected-bugs")]
        if self.options.bug == Some(crate::InjectedBug::SumsVoidPageBelieved) {
            return PageId { stamp: crate::format::page_stamp(data), ..id };
        }
        let _ = data;
        id
    }

    /// Starts saving the next page that a replica lacks, if no other save or round is in progress.
    fn save_missing(&mut self) {
        let idle = self.pages.saves.is_empty() && self.marks.is_idle() && self.life == Lifecycle::Running;
        let Some(bitmap) = self.bitmap.as_ref().filter(|w| idle && w.stamps.is_known()) else { return };
        while let Some(region) = self.pages.missing.pop_first() {
            if !bitmap.bits.contains(region) {
                let sent = LegMask::EMPTY;
                let done = LegMask::EMPTY;
                return self.pages.saves.push(Save { region, page: None, sent, done, of_round: false });
            }
        }
    }

    /// Saves the pages of the cooling regions, and returns whether they are durable on all legs. Call it only after the
    /// flush.
    pub(crate) fn round_is_saved(&mut self, out: &mut Vec<Action>) -> bool {
        let Some(bitmap) = self.bitmap.as_ref().filter(|w| w.sums.is_some()) else { return true };
        if self.injects_clear_before_save() {
            return true;
        }
        if self.pages.round.is_none() {
            self.pages.round = Some(bitmap.cooling_regions().collect());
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

    /// Injected bug: clears bits before the pages are durable.
    fn injects_clear_before_save(&self) -> bool {
        #[cfg(feature = "injected-bugs")]
        {
            self.options.bug == Some(crate::InjectedBug::SumsClearedBeforeSaved)
        }
        #[cfg(not(feature = "injected-bugs"))]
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
                busy.push(region); // An older page of this region is still in flight.
                continue;
            }
            let sent = LegMask::EMPTY;
            let done = LegMask::EMPTY;
            self.step_save(Save { region, page: None, sent, done, of_round: true }, out);
        }
        if let Some(round) = &mut self.pages.round {
            round.extend(busy);
        }
    }

    /// Advances one save, and drops it when it is complete.
    fn step_save(&mut self, mut save: Save, out: &mut Vec<Action>) {
        let region = save.region;
        let Some(bitmap) = self.bitmap.as_mut() else { return };
        let stamp = bitmap.stamps.get(region);
        let wanted = !save.of_round || bitmap.is_cooling(region);
        let Some(sums) = bitmap.sums.as_mut() else { return };
        let current = save.page.as_ref().is_some_and(|(of, _)| *of == stamp);
        let still_valid = wanted && current;
        if !still_valid && !save.sent.is_empty() {
            // In-flight writes must complete first, or they could overwrite a newer page.
            return self.pages.saves.push(save);
        }
        if !wanted {
            return; // The region is being written again.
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
            // Marked before the write: a save that is abandoned for a new host write may have reached some disks, and a
            // later save must replace it.
            sums.paged(region);
            save.page = Some((stamp, page.into()));
            save.done = LegMask::EMPTY;
        }
        let Some(block) = self.sums().map(|table| table.area.page(region)) else { return };
        let keeps = |l: &Leg| l.meta.as_deref().is_some_and(|m| m.room != PageSpace::No);
        // This includes legs marked for ejection. The ejection may be canceled, and the leg must not return with an
        // older page.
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

    /// Handles the completion of a page write.
    pub(crate) fn page_written(
        &mut self,
        leg: LegId,
        region: u32,
        result: Result<(), LegError>,
        out: &mut Vec<Action>,
    ) {
        if let Some(save) = self.pages.saves.iter_mut().find(|s| s.region == region) {
            save.sent.remove(leg);
            if matches!(result, Ok(()) | Err(LegError::NoSpace)) {
                save.done.insert(leg);
            }
            if save.of_round && result == Err(LegError::NoSpace) {
                self.renew_round();
            }
        }
        if let Err(error) = result
            && !matches!(error, LegError::Gone | LegError::NoSpace)
        {
            self.meta_failed(leg, error, None, out);
        }
    }

    /// Forgets a dropped leg, whose ID may be reused.
    pub(crate) fn forget_pages_of(&mut self, leg: LegId) {
        self.pages.unchecked.iter_mut().filter(|read| read.leg == leg).for_each(|read| read.gone = true);
        self.pages.loads.iter_mut().for_each(|load| load.tried.remove(leg));
        self.pages.saves.iter_mut().for_each(|save| save.done.remove(leg));
    }

    /// Whether a close may proceed without waiting for checksum pages to be saved. Pages of active regions exist only
    /// in memory, so a close waits for them unless a metadata area has failed.
    pub(crate) fn pages_are_saved(&self) -> bool {
        !self.has_unsaved_pages() || self.broken().next().is_some()
    }

    /// Whether clearing the bitmap now would make outdated pages valid.
    pub(crate) fn has_unsaved_pages(&self) -> bool {
        self.keeps_sums() && self.bitmap.as_ref().is_some_and(|w| w.live_len() > 0)
    }

    /// Updates the checksums when an unmap or write-zeroes command is sent.
    #[inline]
    pub(crate) fn note_zeroes(&mut self, op: Op, lba: u64, blocks: u32) {
        if matches!(op, Op::Unmap | Op::WriteZeroes) {
            self.fill_sums(lba, blocks, true);
        }
    }
}
