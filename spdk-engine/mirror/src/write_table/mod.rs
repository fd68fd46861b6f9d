//! Write tables, in which replicas remember the writes in flight so that a resync needs only those (hosts wait for what
//! they touch, rule 36; ADR 79).
//!
//! Every host write carries a [`Note`] with its range and the slot of its command. A replica stores the note in memory
//! before it executes the write. The mirror reuses a slot only when the in-sync replicas are equal in its range.
//!
//! While no region is dirty, the mirror *takes* the tables of the in-sync replicas and then *seals* them with a new ID.
//! The next take, or any write without a note, invalidates a seal. The mirror also takes tables to compare them:
//!
//! | When | The table is compared with | Result |
//! |---|---|---|
//! | at the open | those of all other in-sync replicas | only the noted regions stay dirty |
//! | a replica reconnects | the mirror's notes | only the noted regions become dirty |
//! | a replica returns for a rebuild | the notes at its departure or at the open | its `Continuity` |
//!
//! *Invariants.* Two replicas differ only in the ranges of their notes if they have the same valid seal, and if their
//! sequence numbers differ by at most one in every slot. A session's writes carry notes only after a take, so they never
//! replace the notes under an older seal. A replica discards its table whenever its disk may have lost a write.
//!
//! *Failures.* A table that is missing or does not match proves nothing, and the write-intent bitmap applies. No host
//! command waits for a seal.

mod table;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

pub use self::table::{Note, SEAL_WORDS, SLOTS, TABLE_WORDS, WriteTable};
use self::table::{Position, SealId, Taken, hash};
use crate::LEGS_MAX;
use crate::events::{Action, Event, IoId, LegError, LegId, Nanos, Op};
use crate::format::RegionBits;
use crate::membership::record::{Config, ReplicaId};
use crate::mirror::legs::{IoEntry, Leg, LegMask, Owner, Role};
use crate::mirror::params::Options;
use crate::mirror::{Lifecycle, Mirror};

/// Number of regions above which a note is removed by a new seal. The notes of a large deallocation could otherwise stay
/// in rarely used slots, and keep the whole volume dirty after every crash.
const WIDE_REGIONS: u64 = 8;

/// An operation on a replica's write table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TableOp {
    /// See [`WriteTable::take`].
    Take,
    /// See [`WriteTable::seal`].
    Seal(Arc<[u8]>),
}

/// The reason for an operation on a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Open,
    Reconnect,
    Return,
    /// The take that precedes a seal.
    Prepare,
    Seal,
}

/// The moment from which a rebuild target has missed writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Since {
    /// This mirror removed it from the in-sync set.
    Departure,
    /// This mirror opened the volume.
    Open,
}

/// What its table proves about a rebuild target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Continuity {
    /// The table has not arrived yet.
    Pending,
    Unknown,
    /// The target holds the data that the volume had at that moment, except in these blocks.
    Kept {
        since: Since,
        except: Vec<Range<u64>>,
    },
}

/// Progress of the comparison at the open.
#[derive(Debug)]
enum Opening {
    Due,
    Collecting { awaited: LegMask, found: Vec<Position> },
    Matched(Vec<Position>),
    Failed,
}

/// The mirror's knowledge of the write tables.
#[derive(Debug)]
pub(crate) struct Tables {
    /// The latest seal and the mirror's notes. There are no notes if tables are disabled.
    own: Position,
    opening: Opening,
    /// Legs with an operation in flight.
    busy: LegMask,
    /// Legs whose session has failed an operation.
    unsupported: LegMask,
    /// Legs whose writes carry notes.
    noting: LegMask,
    /// When the latest leg was added to `noting`.
    noting_since: Nanos,
    /// Legs on which the latest seal should still be valid.
    sealed: LegMask,
    /// Legs that are about to be sealed.
    preparing: LegMask,
    revisions: [u64; LEGS_MAX],
    /// When the oldest note of more than [`WIDE_REGIONS`] regions was created.
    wide_since: Option<Nanos>,
    /// A seal waits for writes without a note, so their completions need a full pass.
    pub(crate) awaits_writes: bool,
    /// The blocks that each reconnecting leg may lack.
    reconnecting: BTreeMap<LegId, Vec<Range<u64>>>,
    targets: BTreeMap<LegId, Continuity>,
    /// The mirror's position at each of the last [`LEGS_MAX`] departures.
    departed: VecDeque<(ReplicaId, Position)>,
}

impl Tables {
    pub(crate) fn new(options: &Options, config: &Config, reopens: u8) -> Self {
        let is_enabled = options.write_tables && options.max_inflight as usize <= SLOTS;
        let number = u64::from(reopens) << (u64::BITS - u8::BITS);
        let seal = SealId { lineage: hash(config.lineage.as_str()), epoch: config.epoch.0, number };
        Self {
            own: Position { seal, notes: vec![Note::NONE; if is_enabled { SLOTS } else { 0 }] },
            opening: if is_enabled { Opening::Due } else { Opening::Failed },
            busy: LegMask::EMPTY,
            unsupported: LegMask::EMPTY,
            noting: LegMask::EMPTY,
            noting_since: 0,
            sealed: LegMask::EMPTY,
            preparing: LegMask::EMPTY,
            revisions: [0; LEGS_MAX],
            wide_since: None,
            awaits_writes: false,
            reconnecting: BTreeMap::new(),
            targets: BTreeMap::new(),
            departed: VecDeque::new(),
        }
    }

    /// Records that these legs are sent a write without a note.
    pub(crate) fn unseal(&mut self, legs: LegMask) {
        self.sealed = self.sealed.without(legs);
        if !self.preparing.and(legs).is_empty() {
            self.preparing = LegMask::EMPTY;
        }
    }

    /// Forgets what was learned over the session of a leg, which has ended.
    pub(crate) fn end_session(&mut self, leg: &Leg) {
        self.unsupported.remove(leg.id);
        self.noting.remove(leg.id);
        self.preparing = LegMask::EMPTY;
        self.reconnecting.remove(&leg.id);
        if leg.role != Role::Dropped {
            self.targets.insert(leg.id, Continuity::Unknown);
        }
        // A reconnection makes regions dirty for reasons that the collected tables do not show.
        if matches!(leg.role, Role::Member | Role::Admitted) && !matches!(self.opening, Opening::Matched(_)) {
            self.opening = Opening::Failed;
        }
    }

    /// Remembers the position of a leg that is about to be dropped.
    pub(crate) fn drop_leg(&mut self, leg: &Leg) {
        self.end_session(leg);
        self.targets.remove(&leg.id);
        self.departed.retain(|(replica, _)| *replica != leg.replica);
        if self.sealed.contains(leg.id) {
            self.departed.truncate(LEGS_MAX - 1);
            self.departed.push_front((leg.replica.clone(), self.own.clone()));
        }
        self.sealed.remove(leg.id);
    }

    /// Returns the positions with which the table of a returning replica can be compared.
    fn reference(&self, replica: &ReplicaId) -> Option<(Since, &[Position])> {
        match (self.departed.iter().find(|(departed, _)| departed == replica), &self.opening) {
            (Some((_, position)), _) => Some((Since::Departure, std::slice::from_ref(position))),
            (None, Opening::Matched(found)) => Some((Since::Open, found)),
            _ => None,
        }
    }
}

impl Mirror {
    /// Returns the note that the driver must send with an I/O. Call it before the next input.
    #[inline]
    #[must_use]
    pub fn note_of(&self, leg: LegId, io: IoId) -> Note {
        match self.io.get(io, leg) {
            Some((_, IoEntry { owner: Owner::Host { slot, .. }, changes: true, .. }))
                if self.tables.noting.contains(leg) =>
            {
                self.tables.own.notes.get(*slot as usize).copied().unwrap_or(Note::NONE)
            }
            _ => Note::NONE,
        }
    }

    /// Whether a block is dirty or is being written. Simulators check that the in-sync replicas are equal elsewhere.
    #[must_use]
    pub fn may_differ_at(&self, lba: u64) -> bool {
        self.bitmap.inherited().contains(self.bitmap.geometry().region_of(lba))
            || self.host.iter().any(|op| op.op.changes_blocks() && (op.lba..op.range().end()).contains(&lba))
    }

    /// Creates the note of a host command that is about to be sent for the first time.
    #[inline]
    pub(crate) fn assign_note(&mut self, slot: u32, op: Op, lba: u64, blocks: u32) {
        let Some(note) = self.tables.own.notes.get_mut(slot as usize).filter(|_| op.changes_blocks()) else { return };
        *note = note.next(slot, lba, if injected!(self.options, Rule36NoteTooShort) { 1 } else { blocks });
        // A new seal before the sequence number wraps keeps the table of a long-absent replica from matching again.
        let is_half_way = note.without_range().0 << 1 == 0;
        if is_half_way || self.is_wide(blocks) {
            self.tables.wide_since.get_or_insert(self.now);
        }
    }

    #[inline]
    fn is_wide(&self, blocks: u32) -> bool {
        u64::from(blocks) / WIDE_REGIONS > self.bitmap.geometry().region_blocks()
    }

    /// Returns what its table proves about a rebuild target.
    pub(crate) fn continuity(&self, leg: LegId) -> &Continuity {
        let unasked = if self.tables.own.notes.is_empty() { &Continuity::Unknown } else { &Continuity::Pending };
        self.tables.targets.get(&leg).unwrap_or(unasked)
    }

    /// Whether a rebuild target can still turn out to be continuous since the open.
    pub(crate) fn knows_open_state(&self) -> bool {
        !matches!(self.tables.opening, Opening::Failed)
    }

    /// Sends the operations that are due.
    pub(crate) fn pump_tables(&mut self, out: &mut Vec<Action>) {
        match self.tables.opening {
            _ if self.tables.own.notes.is_empty() => return,
            Opening::Collecting { .. } => return,
            Opening::Due => {
                let usable = self.legs.mask(|leg| leg.is_sendable() && !leg.changed && !leg.rolled_back);
                if self.expected.without(usable).is_empty() && !self.meta.is_reverted() {
                    self.tables.opening = Opening::Collecting { awaited: self.expected, found: Vec::new() };
                    return self.expected.iter().for_each(|leg| self.take_table(leg, Purpose::Open, out));
                }
                self.tables.opening = Opening::Failed;
            }
            Opening::Matched(_) | Opening::Failed => {}
        }
        let is_target = |leg: &Leg| matches!(leg.role, Role::Announced | Role::Copying);
        for id in self.legs.mask(|leg| is_target(leg) && !self.tables.targets.contains_key(&leg.id)).iter() {
            let asks =
                self.legs.get(id).is_some_and(|leg| leg.is_sendable() && self.tables.reference(&leg.replica).is_some());
            self.tables.targets.insert(id, if asks { Continuity::Pending } else { Continuity::Unknown });
            self.rescan = true;
            if asks {
                self.take_table(id, Purpose::Return, out);
            }
        }
        self.pump_seal(out);
    }

    /// Whether the in-sync replicas are connected, and equal except for the host writes in flight.
    fn may_seal(&self) -> bool {
        self.life == Lifecycle::Running
            && (self.inherited_left() == 0 || injected!(self.options, Rule36SealedWhileDirty))
            && self.repairs.is_idle()
            && self.absent.is_empty()
            && self.expansion.is_none()
            && !self.frozen
            && self.legs.iter().all(|leg| leg.role != Role::Member || leg.is_source())
    }

    fn pump_seal(&mut self, out: &mut Vec<Action>) {
        self.tables.awaits_writes = false;
        let members = self.legs.mask(|leg| leg.role == Role::Member).without(self.tables.unsupported);
        let interval = self.options.checkpoint_interval_ns;
        let is_wide = self.tables.wide_since.is_some_and(|since| self.now.saturating_sub(since) >= interval);
        let is_due = !members.is_empty() && (is_wide || members != self.tables.sealed);
        if !is_due || !self.tables.busy.and(members).is_empty() || !self.may_seal() {
            return;
        }
        if std::mem::take(&mut self.tables.preparing) == members {
            return self.seal_tables(members, out);
        }
        // A write without a note could arrive after the take, and the seal would then be invalid from the start.
        let has_note = |io: &IoEntry| matches!(io.owner, Owner::Host { .. }) && io.sent > self.tables.noting_since;
        let awaits = self.io.in_flight().any(|io| io.changes && !io.legs.and(members).is_empty() && !has_note(io));
        self.tables.awaits_writes = awaits;
        if !awaits {
            self.tables.preparing = members;
            members.iter().for_each(|leg| self.take_table(leg, Purpose::Prepare, out));
        }
    }

    fn seal_tables(&mut self, members: LegMask, out: &mut Vec<Action>) {
        let has_wide = self.host.iter().any(|op| op.op.changes_blocks() && self.is_wide(op.blocks));
        self.tables.wide_since = has_wide.then_some(self.now);
        for (slot, note) in (0..self.host.slots()).zip(&mut self.tables.own.notes) {
            if !self.host.get(slot).is_some_and(|op| op.op.changes_blocks()) {
                *note = note.without_range();
            }
        }
        self.tables.own.seal.number += 1;
        self.tables.sealed = members;
        for id in members.iter() {
            let Some(leg) = self.legs.get(id) else { continue };
            let seal = self.tables.own.encode(&leg.instance, self.tables.revisions[id.0 as usize]);
            self.send_table_op(id, Purpose::Seal, TableOp::Seal(seal.into()), out);
        }
    }

    /// Takes the table of a leg that has reconnected, and continues its verification afterwards. Returns `false` if the
    /// table cannot prove anything.
    pub(crate) fn begin_table_check(&mut self, leg: LegId, out: &mut Vec<Action>) -> bool {
        // A replica that is too late to stay keeps its seal, which its rebuild will need.
        let takes = self.tables.sealed.contains(leg) && !self.removal_is_pending(leg);
        if takes {
            self.take_table(leg, Purpose::Reconnect, out);
        }
        takes
    }

    /// Returns the only regions in which a leg that has reconnected may lack writes, if its table proves that.
    pub(crate) fn end_table_check(&mut self, leg: LegId) -> Option<RegionBits> {
        self.tables.reconnecting.remove(&leg).map(|ranges| self.regions_in(&ranges))
    }

    fn take_table(&mut self, leg: LegId, purpose: Purpose, out: &mut Vec<Action>) {
        self.tables.sealed.remove(leg);
        self.send_table_op(leg, purpose, TableOp::Take, out);
    }

    fn send_table_op(&mut self, id: LegId, purpose: Purpose, op: TableOp, out: &mut Vec<Action>) {
        let Some(leg) = self.legs.get_mut(id) else { return };
        leg.inflight += 1;
        self.tables.busy.insert(id);
        let legs = LegMask::of(id);
        let owner = Owner::Table(purpose);
        let ids = self.io.insert(IoEntry { legs, owner, reads: false, changes: false, covers: None, sent: self.now });
        out.push(Action::TableIo { leg: id, io: ids.on(id), op });
    }

    pub(crate) fn table_op_done(
        &mut self,
        id: LegId,
        purpose: Purpose,
        result: Result<(), LegError>,
        out: &mut Vec<Action>,
    ) {
        self.tables.busy.remove(id);
        self.rescan = true;
        self.meta.request_pump();
        let data = self.meta.take_read();
        // A completion can arrive after another I/O has ended the session.
        let is_current = |leg: &&Leg| result != Err(LegError::Gone) && (leg.is_up() || purpose == Purpose::Reconnect);
        let Some(leg) = self.legs.get(id).filter(is_current) else { return };
        let taken = data.and_then(|data| Taken::decode(&data, &leg.instance));
        if let Some(taken) = &taken {
            self.tables.revisions[id.0 as usize] = taken.revision;
            if !self.tables.noting.contains(id) {
                self.tables.noting.insert(id);
                self.tables.noting_since = self.now;
                self.tables.unseal(LegMask::of(id));
            }
        } else if purpose != Purpose::Seal || result.is_err() {
            self.tables.unsupported.insert(id);
            self.tables.unseal(LegMask::of(id));
        }
        let position = taken.and_then(|taken| taken.position).filter(|_| !leg.cache_lost);
        match purpose {
            Purpose::Open => self.collect_table(id, position, out),
            Purpose::Reconnect => {
                let ranges = self.differences(position.as_ref(), std::slice::from_ref(&self.tables.own));
                self.tables.reconnecting.extend(ranges.map(|ranges| (id, ranges)));
                self.begin_verification(id, out);
            }
            Purpose::Return => {
                let kept = self.tables.reference(&leg.replica).and_then(|(since, others)| {
                    Some(Continuity::Kept { since, except: self.differences(position.as_ref(), others)? })
                });
                self.tables.targets.insert(id, kept.unwrap_or(Continuity::Unknown));
            }
            Purpose::Prepare | Purpose::Seal => {}
        }
    }

    /// Adds a table to those found at the open, and narrows the resync if it is the last one.
    fn collect_table(&mut self, leg: LegId, position: Option<Position>, out: &mut Vec<Action>) {
        if position.is_none() && !self.tables.unsupported.contains(leg) && self.inherited_left() > 0 {
            // The replica may also have lost its recent checksums, so the others are better sources.
            self.regions.note_reconnected(leg);
        }
        let opening = std::mem::replace(&mut self.tables.opening, Opening::Failed);
        let Opening::Collecting { mut awaited, mut found } = opening else { return };
        let served = self.served.map(|epoch| (self.tables.own.seal.lineage, epoch.0));
        let position = position.filter(|position| Some((position.seal.lineage, position.seal.epoch)) == served);
        let Some(ranges) = self.differences(position.as_ref(), &found) else { return };
        found.extend(position);
        awaited.remove(leg);
        if !awaited.is_empty() {
            self.tables.opening = Opening::Collecting { awaited, found };
            return;
        }
        self.tables.opening = Opening::Matched(found);
        let from = self.inherited_left();
        if from > 0 {
            self.narrow_resync(&self.regions_in(&ranges), out);
            out.push(Action::Event(Event::ResyncNarrowed { from, to: self.inherited_left() }));
        }
    }

    /// Returns the blocks in which a replica may differ from the other positions, or `None` if that is unknown.
    fn differences(&self, position: Option<&Position>, others: &[Position]) -> Option<Vec<Range<u64>>> {
        let position = position?;
        let matches =
            others.iter().all(|other| position.adjoins(other)) || injected!(self.options, Rule36TablesNotCompared);
        let ranges = others.iter().chain([position]).flat_map(Position::ranges);
        let inside = ranges.map(|range| range.start..range.end.min(self.num_blocks)).filter(|range| !range.is_empty());
        let mut ranges: Vec<_> = matches.then(|| inside.collect())?;
        // Overlapping ranges are merged, so that a pass over the result visits each block only once.
        ranges.sort_unstable_by_key(|range| range.start);
        ranges.dedup_by(|next, last| {
            let overlaps = next.start <= last.end;
            if overlaps {
                last.end = last.end.max(next.end);
            }
            overlaps
        });
        Some(ranges)
    }

    fn regions_in(&self, ranges: &[Range<u64>]) -> RegionBits {
        let geometry = self.bitmap.geometry();
        let mut regions = RegionBits::empty(geometry.regions());
        for range in ranges {
            (geometry.region_of(range.start)..=geometry.region_of(range.end - 1))
                .for_each(|region| regions.insert(region));
        }
        regions
    }
}
