//! Checks of the invariants that the module comments and the consistency rules state.
//!
//! There are two kinds of checks:
//! - [`Mirror::check_invariants`] and [`crate::Opener::check_invariants`] examine the state between two inputs. Tests
//!   and simulators call them after every input, and the product does not call them. A module with private state
//!   checks that state itself.
//! - Assertions run in every build, immediately before the two steps that cannot be undone: an acknowledgement and a
//!   membership update.
//!
//! *Failures.* A failed assertion aborts a process that serves many volumes. An assertion may therefore state only what
//! follows from the mirror's own code, whatever hosts, replicas and the membership store send.

use crate::LEGS_MAX;
use crate::events::{Op, UpdateReason};
use crate::io::host::Stage;
use crate::membership::record::{Config, ReplicaId};
use crate::mirror::legs::{Leg, LegMask, Owner, Role};
use crate::mirror::{Lifecycle, LockOwner, Mirror};

/// A violated invariant, which is a bug in this crate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invariant violated: {0}")]
pub struct Violation(&'static str);

/// Returns a violation unless `holds` is true. `invariant` states what must be true.
#[inline]
pub(crate) fn ensure(holds: bool, invariant: &'static str) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation(invariant)) }
}

impl Mirror {
    /// Asserts that a command may succeed. `lacking` are its destinations that have not completed it.
    #[inline(always)]
    pub(crate) fn assert_may_acknowledge(&mut self, op: Op, lacking: LegMask) {
        if op == Op::Read {
            self.assert(self.now < self.lease.valid_until, "a read succeeds only under the read lease (rule 16)");
        } else {
            // The decision was based on `expected`, so the assertion uses the other set of required legs.
            let is_complete = lacking.and(self.lease.required).is_empty();
            self.assert(is_complete, "an acknowledged write is on every required replica (rules 1 and 6)");
            self.assert(self.meta.is_carried(), "the replicas store the record before an acknowledgement (rule 6)");
        }
    }

    /// Asserts that the membership update to `next` may be sent. It does not compare numbers, because a stored record
    /// may hold a number that cannot increase.
    pub(crate) fn assert_may_propose(&mut self, next: &Config, reason: UpdateReason) {
        let config = self.gate.latest();
        let is_large_enough = next.in_sync.len() >= self.gate.members_min().min(config.in_sync.len());
        let is_minimum_met = next.min_in_sync <= config.min_in_sync || next.in_sync.len() >= next.members_min();
        let is_rebuilt =
            |replica: &ReplicaId| self.legs.iter().any(|leg| leg.replica == *replica && leg.role == Role::Admitted);
        let adds_only_rebuilt = next.in_sync.difference(&config.in_sync).all(is_rebuilt);
        let may_follow = self.gate.is_caught_up() || reason == UpdateReason::Leave;
        self.assert(may_follow, "only an ejection is sent before the record has caught up (rules 7 and 33)");
        self.assert(next.check().is_ok(), "a proposed record is valid");
        self.assert(is_large_enough, "the in-sync set does not shrink below its minimum (rule 6)");
        self.assert(is_minimum_met, "the minimum does not rise above the size of the in-sync set (rule 6)");
        self.assert(adds_only_rebuilt, "only a rebuilt and flushed replica joins (rule 10)");
    }

    #[inline(always)]
    fn assert(&mut self, holds: bool, invariant: &'static str) {
        if !holds {
            self.assertion_failed(Violation(invariant));
        }
    }

    #[cold]
    fn assertion_failed(&mut self, violation: Violation) {
        // A run with an injected bug continues, so that it can also test the simulator's own checks.
        #[cfg(feature = "injected-bugs")]
        if self.options.bug.is_some() {
            self.failed_assertion.get_or_insert(violation);
            return;
        }
        panic!("mirror of volume {}: {violation}", self.volume);
    }

    /// Checks the state between two inputs. The cost depends on the I/O in flight, and is bounded for any volume size.
    ///
    /// # Errors
    /// Returns the first violated invariant.
    pub fn check_invariants(&self) -> Result<(), Violation> {
        #[cfg(feature = "injected-bugs")]
        self.failed_assertion.map_or(Ok(()), Err)?;
        if matches!(self.life, Lifecycle::Stopped | Lifecycle::Closed) {
            // A finished mirror abandons its locks and counters.
            ensure(self.host.is_empty(), "a finished mirror has completed every command")?;
            return ensure(self.legs.iter().all(|leg| leg.role == Role::Dropped), "a finished mirror has no legs");
        }
        self.check_membership()?;
        self.check_leg_io()?;
        self.check_commands()?;
        self.check_operations()?;
        self.check_lease()?;
        self.check_stored_record()?;
        self.check_copies()?;
        self.check_resync()?;
        self.locks.check_invariants()
    }

    fn check_membership(&self) -> Result<(), Violation> {
        let config = &self.gate.config;
        ensure(config.check().is_ok(), "the committed record is valid")?;
        let has_size = self.num_blocks == config.size_blocks || self.expansion_is_deferred();
        ensure(has_size, "the volume has the recorded size (rule 20)")?;
        let mut before = &self.gate.recorded;
        for update in self.gate.sent() {
            ensure(before.check_successor(&update.next).is_ok(), "an update is a valid successor (rules 6 and 8)")?;
            before = &update.next;
        }
        let is_held = self.absent.is_empty() || (self.meta.is_outdated() && !self.meta.is_carried());
        ensure(is_held, "no command succeeds while a required replica has no leg (rule 33)")?;
        let members = self.legs.mask(|leg| leg.role == Role::Member);
        let targets = self.legs.mask(Leg::is_mirrored_rebuild_target);
        let mut required = members;
        for leg in self.legs.iter().filter(|leg| leg.role != Role::Dropped) {
            if leg.role == Role::Member {
                ensure(config.in_sync.contains(&leg.replica), "the replica of an in-sync leg is recorded as in sync")?;
                let is_marked = leg.eject.is_some() || !self.removal_is_pending(leg.id);
                ensure(is_marked, "a source is in every unsettled set (rule 33)")?;
            } else if self.gate.requires(&leg.replica) {
                ensure(leg.role == Role::Admitted, "a joining replica is rebuilt and flushed (rule 10)")?;
                required.insert(leg.id);
            }
            let is_recorded = !targets.contains(leg.id) || config.rebuilding.contains(&leg.replica);
            ensure(is_recorded, "a rebuild target is recorded before it receives writes (rule 8)")?;
        }
        let in_sync = config.in_sync.difference(&self.absent).count();
        ensure(members.len() == in_sync, "every in-sync replica has one leg (rule 15)")?;
        let stays = |leg: &Leg| leg.role == Role::Member && leg.eject.is_none();
        ensure(self.legs.iter().any(stays), "the last in-sync replica is not ejected (rule 6)")?;
        ensure(self.lease.required == required, "the read lease depends on every required replica (rule 16)")?;
        ensure(self.expected == required.or(targets), "writes wait for required replicas and targets (rules 6, 10)")?;
        if self.now < self.steady_until {
            let is_agreed = self.gate.unsettled().all(|set| *set == config.in_sync);
            let is_quiet = is_agreed && self.meta.is_carried() && self.inherited_left() == 0;
            let is_steady = |leg: &Leg| leg.is_source() || (leg.role == Role::Copying && leg.is_sendable());
            ensure(is_quiet && self.legs.iter().all(is_steady), "the fast path is open only in the steady state")?;
        }
        Ok(())
    }

    fn check_leg_io(&self) -> Result<(), Violation> {
        // For each leg: all I/Os, reads and changes in flight.
        let mut counts = [[0u32; 3]; LEGS_MAX];
        let mut sources = LegMask::EMPTY;
        let mut busy = LegMask::EMPTY;
        for entry in self.io.in_flight() {
            busy = busy.or(entry.legs);
            if entry.reads && matches!(entry.owner, Owner::Host { .. } | Owner::Copy { .. } | Owner::Repair) {
                sources = sources.or(entry.legs);
            }
            for leg in entry.legs.iter() {
                let [all, reads, changes] = &mut counts[leg.0 as usize];
                *all += 1;
                *reads += u32::from(entry.reads);
                *changes += u32::from(entry.changes);
            }
        }
        for leg in self.legs.iter() {
            busy.remove(leg.id);
            let counters = [leg.inflight, leg.reading, leg.changing];
            ensure(counters == counts[leg.id.0 as usize], "the counters of a leg equal its I/O in flight")?;
            ensure(leg.changes_flushed <= leg.changes, "a flush covers only writes that were sent (rule 1)")?;
            let may_be_source = matches!(leg.role, Role::Member | Role::Dropped);
            ensure(may_be_source || !sources.contains(leg.id), "a rebuild target is never a source (rule 10)")?;
        }
        ensure(busy.is_empty(), "a leg keeps its ID until its I/O has completed")
    }

    fn check_commands(&self) -> Result<(), Violation> {
        let mut commands = 0;
        let mut locks = 0;
        let mut confirming = 0;
        let mut region_writes = 0;
        for op in self.host.iter() {
            commands += 1;
            locks += usize::from(op.lock.is_some());
            confirming += usize::from(op.stage == Stage::Confirming);
            if op.marked {
                let (first, last) = self.bitmap.geometry().regions_of(op.lba, op.blocks);
                region_writes += last - first + 1;
            }
            if op.op != Op::Flush && matches!(op.stage, Stage::Running | Stage::Repairing | Stage::Confirming) {
                let is_locked = op.lock.is_some_and(|key| self.locks.is_granted(key));
                ensure(is_locked, "a command holds its range lock until it completes (rules 2 and 3)")?;
                self.check_write_intent(op)?;
            }
            let is_paused = self.holds_changes() || self.expansion_holds();
            ensure(op.stage != Stage::Held || is_paused, "a command is paused only for a snapshot or an expansion")?;
        }
        ensure(commands == self.host.len(), "every command slot is in use or free")?;
        ensure(commands <= self.options.max_inflight as usize, "at most `max_inflight` commands are in flight")?;
        ensure(confirming == self.lease.held, "the read lease counts the reads that wait for it")?;
        let host_locks = self.locks.owners().filter(|owner| matches!(owner, LockOwner::Host(_))).count();
        ensure(locks == host_locks, "a completed command has released its range lock")?;
        ensure(self.ready.is_empty() && self.granted.is_empty(), "the owner of every granted lock has started")?;
        self.bitmap.check_invariants(region_writes)
    }

    fn check_operations(&self) -> Result<(), Violation> {
        let running = [self.snapshot.is_some(), self.revert.is_some(), self.expansion.is_some()];
        ensure(running.iter().filter(|is| **is).count() <= 1, "snapshots, reverts and expansions exclude each other")?;
        let joins = self.gate.uncommitted().iter().any(|update| update.reason == UpdateReason::Join);
        ensure(!(joins && self.blocks_joins()), "no replica joins during an operation (rules 19 and 20)")?;
        let is_drained = matches!(self.life, Lifecycle::Running | Lifecycle::Draining) || self.host.is_empty();
        ensure(is_drained, "a close flushes only after every command has completed")?;
        let may_be_clean = self.life != Lifecycle::ClosingUpdate || self.inherited_left() == 0;
        ensure(may_be_clean, "a volume with dirty regions is not recorded as clean (rule 18)")?;
        self.check_snapshot()?;
        self.check_revert()?;
        self.check_expansion()
    }
}
