//! Rollback detection (rule 24) for a replica that reconnects or returns for a rebuild.
//!
//! *An in-sync replica* counts as lost until its superblock has been read over the new session.
//!
//! | Its checkpoint | It may leave the in-sync set | Result |
//! |---|---|---|
//! | behind the confirmed one | yes | it is ejected and rebuilt like any other replica |
//! | behind the confirmed one | no | the mirror stops, and the opener decides using this mirror's evidence |
//! | not behind | | it is used again; regions with uncovered writes are resynchronized first |
//!
//! The resync in the last row is needed because a rollback to a disk image taken after the confirmed checkpoint cannot
//! be detected. The resync prefers a source that stayed connected, and the bitmap and the region generations of the
//! replica are compared again.
//! A valid write table narrows the resync to the writes in flight ([`crate::write_table`]). Even the only replica needs it, because a power loss may have left checksums outdated.
//!
//! *A rebuild target* that reconnects restarts its rebuild from the progress recorded in its metadata area, because no
//! checkpoint would reveal the loss of copied data.
//!
//! *Region generations* of a rebuild target are checked against the confirmed checkpoint that the in-sync replicas list
//! for it. The generations are not trusted if the target is behind that checkpoint, or if the target's superblock lists
//! a later confirmed checkpoint for the target than the in-sync replicas do. The second case means that the in-sync
//! replicas may have been rolled back unnoticed. In both cases, and also if the in-sync replicas list no checkpoint for
//! the target, every region is compared and the target's checksum pages are invalid.
//!
//! *Failures.* A failed superblock read is retried. The replica is ejected when its grace window ends.

use crate::events::{Action, DropReason, Event, LegError, LegId, MetaOp, Nanos, StopReason};
use crate::format::{SUPERBLOCK_SLOTS, Superblock, newest_superblock};
use crate::io::flushes::may_have_lost_flushed;
use crate::mirror::Mirror;
use crate::mirror::legs::{Leg, MetaPart, Role};
use crate::rollback::{Checkpoint, Checkpoints, Rollback};

/// Values read from a replica's superblock.
#[derive(Debug, Default)]
pub(crate) struct Found {
    pub(crate) checkpoint: Checkpoint,
    /// The checkpoint that the superblock lists as confirmed on this replica itself.
    own: Option<Checkpoint>,
    /// The boot ID in the superblock (acknowledgement, rule 1).
    pub(crate) instance: String,
}

impl Found {
    pub(crate) fn of(superblock: Option<&Superblock>) -> Self {
        let Some(superblock) = superblock else { return Self::default() };
        let own = superblock.record.checkpoints.get(&superblock.replica).copied();
        Self { checkpoint: superblock.checkpoint, own, instance: superblock.instance.clone() }
    }
}

/// Returns an `Event::RolledBack` if the checkpoint found on a leg is behind the leg's entry in `confirmed`.
fn detect(leg: &Leg, found: &Found, confirmed: &Checkpoints) -> Option<Action> {
    let rollback = Rollback::detect(&leg.replica, found.checkpoint, confirmed)?;
    Some(Action::Event(Event::RolledBack { rollback, rebooted: found.instance != leg.instance }))
}

impl Mirror {
    /// The newest superblock in `slots`, if it belongs to the leg's replica.
    pub(crate) fn own_superblock(&self, id: LegId, slots: &[u8]) -> Option<Superblock> {
        let replica = &self.legs.get(id)?.replica;
        newest_superblock(slots).filter(|s| s.volume == self.volume && s.replica == *replica)
    }

    /// A leg has a new session. Returns true when it must not be used before its superblock has been read.
    pub(crate) fn begin_verification(&mut self, id: LegId, out: &mut Vec<Action>) -> bool {
        let may_stay = |l: &Leg| matches!(l.eject, None | Some(DropReason::Lost | DropReason::Removed));
        let counts = |l: &&Leg| l.role != Role::Dropped && self.gate.requires(&l.replica) && may_stay(l);
        let verifies = self.legs.get(id).filter(counts).is_some();
        if verifies && !self.begin_table_check(id, out) {
            self.send_meta(id, MetaPart::Verify, MetaOp::Read { block: 0, blocks: SUPERBLOCK_SLOTS as u32 }, out);
        }
        verifies
    }

    /// Repeats the reads that have failed.
    pub(crate) fn retry_verifications(&mut self, out: &mut Vec<Action>) {
        let now = self.now;
        for id in self.legs.mask(|l| l.verify_at.is_some_and(|at| at <= now)).iter() {
            if let Some(leg) = self.legs.get_mut(id) {
                leg.verify_at = None;
            }
            self.begin_verification(id, out);
        }
    }

    /// Returns the time of the next retry.
    pub(crate) fn verification_deadline(&self) -> Option<Nanos> {
        self.legs.iter().filter_map(|l| l.verify_at).min()
    }

    /// The read of [`Self::begin_verification`] has ended.
    pub(crate) fn verification_done(&mut self, id: LegId, result: Result<(), LegError>, out: &mut Vec<Action>) {
        let slots = self.meta.take_read();
        let retry_at = self.now.saturating_add(self.options.update_retry_ns.max(1));
        let found = match (result, slots, self.legs.get_mut(id)) {
            (Err(LegError::Gone), ..) | (.., None) => return,
            (Ok(()), Some(slots), _) => Found::of(self.own_superblock(id, &slots).as_ref()),
            (.., Some(leg)) => return leg.verify_at = Some(retry_at),
        };
        let Some(leg) = self.legs.get(id) else { return };
        if leg.rolled_back && leg.changed {
            // The checkpoint of a rolled-back replica does not advance during its resync, so the mirror cannot check
            // whether the replica still has the data that was copied to it.
            return self.stop(StopReason::RolledBack { leg: id }, out);
        }
        match detect(leg, &found, &self.checkpoints.confirmed) {
            Some(event) if !injected!(self.options, Rule24ReconnectUnchecked) => self.reject(id, event, out),
            _ => {
                if self.resume_leg(id, out) {
                    self.copies.forget_missed();
                    // Regions are marked dirty before the replay, so that no read returns stale data from this replica.
                    self.resync_uncovered(id, out);
                    self.announce_back(id, out);
                    self.interrupt_expansion(found.checkpoint, out);
                }
            }
        }
    }

    /// Checks an in-sync replica against the record again, because it may have reconnected since the opener read its
    /// superblock. Returns `false` if it was rolled back.
    pub(crate) fn verify_member(&mut self, id: LegId, found: &Found, out: &mut Vec<Action>) -> bool {
        let leg = self.legs.get(id).filter(|l| l.role == Role::Member && !l.rolled_back && !l.is_failed());
        let Some(event) = leg.and_then(|leg| detect(leg, found, &self.gate.config.checkpoints)) else { return true };
        self.reject(id, event, out);
        false
    }

    /// Ejects an in-sync replica that was rolled back, or stops the mirror if it cannot leave.
    fn reject(&mut self, id: LegId, event: Action, out: &mut Vec<Action>) {
        out.push(event);
        let others = |l: &Leg| l.id != id && l.role == Role::Member && l.eject.is_none() && !l.unequal;
        let Some(leg) = self.legs.get(id) else { return };
        let may_leave = self.removal_is_pending(id) || (self.legs.iter().any(others) && self.can_be_ejected(leg));
        if !may_leave {
            return self.stop(StopReason::RolledBack { leg: id }, out);
        }
        if let Some(leg) = self.legs.get_mut(id) {
            leg.eject = Some(DropReason::RolledBack);
        }
        self.update_expected();
    }

    /// Whether the region generations of a rebuild target describe its data. Reports a rollback if it finds one.
    pub(crate) fn trusts_generations(&self, id: LegId, out: &mut Vec<Action>) -> bool {
        let Some((leg, meta)) = self.legs.get(id).map(|l| (l, &*l.meta)) else { return false };
        let found = &meta.found;
        let confirmed = &self.checkpoints.confirmed;
        if injected!(self.options, Rule24GenerationsTrusted) {
            return true;
        }
        if leg.rolled_back {
            return false; // The opener has reported it.
        }
        if may_have_lost_flushed(&found.instance, &leg.instance) {
            return false;
        }
        if let Some(event) = detect(leg, found, confirmed) {
            out.push(event);
            return false;
        }
        confirmed.get(&leg.replica).is_some_and(|known| found.own <= Some(*known))
    }
}
