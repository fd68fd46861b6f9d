//! Records in memory which blocks an absent replica misses, so that its rebuild copies only those (hosts wait for what
//! they touch, rule 36; ADR 81).
//!
//! A *record* starts when an unreachable or slow in-sync replica is marked for ejection. It then contains the dirty
//! regions and every change in flight, and receives every later host write. Another record starts at the open, for a
//! replica that the opener could not reach. A rebuild consumes the record, and uses it only if the target is
//! continuous (see [`crate::write_table`]) and its region generations are trusted.
//!
//! *Invariants.* At most [`RECORDS_MAX`] records exist, of at most `missed_bits_max` bits each. In a large volume, one
//! bit therefore covers several blocks, and hashes find those that differ. A record only narrows the regions that the
//! generations select, so it is always safe to drop one.
//!
//! *Failures.* All records are dropped when an in-sync replica reconnects, because a rollback may have changed that
//! replica without a host write (rollback detection, rule 24).

use std::ops::Range;

use crate::events::{DropReason, LegId, Op};
use crate::membership::record::ReplicaId;
use crate::mirror::Mirror;
use crate::mirror::legs::Role;
use crate::rebuild::block_set::BlockSet;
use crate::write_table::{Continuity, Since};

/// A volume rarely survives the absence of more replicas. The oldest record is dropped first.
const RECORDS_MAX: usize = 3;

/// The blocks that may have changed since a replica left.
#[derive(Debug)]
pub(crate) struct Record {
    /// The replica, or `None` for the record that started at the open.
    replica: Option<ReplicaId>,
    blocks: BlockSet,
}

/// The blocks that a job examines within the regions that its target lacks.
#[derive(Debug)]
pub(super) enum Scope {
    /// The job waits for the target's generations or for its evidence of continuity.
    Undecided,
    All,
    Missed(BlockSet),
}

impl Mirror {
    /// Records a host command that is about to be sent, if it changes blocks.
    #[inline(always)]
    pub(crate) fn note_host_write(&mut self, op: Op, lba: u64, blocks: u32) {
        if !(self.copies.missed.is_empty() && self.copies.holes.is_empty()) && op.changes_blocks() {
            let blocks = if injected!(self.options, Rule36MissedFirstBlockOnly) { 1 } else { blocks };
            self.note_changed_blocks(lba..lba + u64::from(blocks));
        }
    }

    #[inline(never)]
    fn note_changed_blocks(&mut self, blocks: Range<u64>) {
        self.copies.holes.note_write(&blocks);
        self.copies.missed.iter_mut().for_each(|record| record.blocks.insert(blocks.clone()));
    }

    /// Returns an empty set for the volume, or `None` if no records are kept.
    fn empty_record(&self) -> Option<BlockSet> {
        let bits = u64::from(self.options.missed_bits_max);
        (bits > 0 && self.options.write_tables).then(|| {
            let unit = u64::from(self.options.hash_blocks.max(1));
            BlockSet::new(0..self.num_blocks, unit * self.num_blocks.div_ceil(bits * unit).next_power_of_two())
        })
    }

    /// Starts the record of a new mirror.
    pub(crate) fn record_missed_since_open(&mut self) {
        self.copies.missed.extend(self.empty_record().map(|blocks| Record { replica: None, blocks }));
    }

    /// Starts the record of a leg that is being marked for ejection.
    pub(crate) fn record_missed_by(&mut self, id: LegId, reason: DropReason) {
        let Some(leg) = self.legs.get(id) else { return };
        let replica = Some(leg.replica.clone());
        self.copies.missed.retain(|record| record.replica != replica);
        let is_complete = leg.role == Role::Member && !leg.unequal && !leg.changed;
        if !is_complete || !matches!(reason, DropReason::Lost | DropReason::Slow) {
            return;
        }
        let Some(mut blocks) = self.empty_record() else { return };
        self.locks.changing().for_each(|range| blocks.insert(range));
        for (start, end) in self.bitmap.inherited().iter().map(|region| self.copies.range_of(region)) {
            blocks.insert(start..end);
        }
        if self.copies.missed.len() >= RECORDS_MAX {
            self.copies.missed.remove(0);
        }
        self.copies.missed.push(Record { replica, blocks });
    }

    /// Decides the scope of planned jobs, and frees the records once the volume has all its replicas.
    pub(super) fn pump_missed(&mut self) {
        for index in 0..self.copies.jobs.len() {
            let job = &self.copies.jobs[index];
            if job.todo.is_some() && matches!(job.scope, Scope::Undecided) {
                self.copies.jobs[index].scope = self.take_scope(job.leg);
            }
        }
        if !self.knows_open_state() {
            self.copies.missed.retain(|record| record.replica.is_some());
        }
        let staying = || self.legs.mask(|leg| leg.role == Role::Member && leg.eject.is_none()).len();
        if !self.copies.missed.is_empty() && self.settings.requested().is_some_and(|count| staying() >= count as usize)
        {
            self.copies.missed.clear();
        }
    }

    /// Consumes the record of a rebuild target. The target already receives all new writes.
    fn take_scope(&mut self, id: LegId) -> Scope {
        let Some(own) = self.legs.get(id).map(|leg| Some(leg.replica.clone())) else { return Scope::All };
        let (replica, except) = match self.continuity(id) {
            _ if self.copies.missed.is_empty() => return Scope::All,
            Continuity::Pending => return Scope::Undecided,
            Continuity::Unknown if injected!(self.options, Rule36MissedWithoutContinuity) => (own, Vec::new()),
            Continuity::Unknown => return Scope::All,
            Continuity::Kept { since: Since::Departure, except } => (own, except.clone()),
            Continuity::Kept { since: Since::Open, except } => (None, except.clone()),
        };
        // A record from before an expansion does not cover the volume.
        let fits = |record: &Record| record.replica == replica && record.blocks.span().end == self.num_blocks;
        let Some(index) = self.copies.missed.iter().position(fits) else { return Scope::All };
        let mut blocks = self.copies.missed.remove(index).blocks;
        except.into_iter().for_each(|range| blocks.insert(range));
        Scope::Missed(blocks)
    }
}
