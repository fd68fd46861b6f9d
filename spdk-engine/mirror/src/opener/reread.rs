//! Retries failed metadata reads at open by reactivating the replica.
//!
//! *Motivation.* An activation request that timed out may still arrive after a later one has completed. It names the
//! same engine, so the replica accepts it and ends the session on which its metadata area is being read. No data was
//! lost, but an unreadable replica is no source (acknowledgement, rule 1), so it would be rebuilt or the open would
//! fail unnecessarily.
//!
//! *Behavior.* The replica is reactivated, reconnected and read again, up to [`READS_MAX`] times and within
//! `OpenWaits::bits_wait_ns`. The facts from the last activation apply, because the replica may have lost power since
//! the previous one. A replica that does not reconnect in time is *unread*: it may still hold every acknowledged write
//! (see [`super::power`]).
//!
//! If too few replicas were read to open the volume, the opener keeps reactivating the unread ones while it waits for
//! further replicas (a majority keeps serving, rule 33). Whichever responds first starts the next round.
//!
//! *Failures.* The open fails if a replica has a newer epoch. After the last attempt, the area counts as unreadable.

use super::bits::MemberBits;
use super::{OpenAction, OpenError, OpenEvent, Opener, Phase, PromoteError, ReplicaFacts, Shortfall, promote};
use crate::events::{LegId, Nanos};
use crate::membership::record::ReplicaId;

/// Maximum number of attempts to read a metadata area.
const READS_MAX: u32 = 4;

impl Opener {
    /// Schedules a retry of a failed read, or marks the replica as unreadable.
    pub(super) fn read_failed(&mut self, now: Nanos, replica: &ReplicaId, reads: u32) {
        let bits = if reads >= READS_MAX {
            MemberBits::Unreadable
        } else {
            MemberBits::Again { reads, at: Some(now.saturating_add(self.params.waits.retry_ns)) }
        };
        self.bits.insert(replica.clone(), bits);
    }

    /// Requests the reactivations that are due. Their legs count as down until they reconnect.
    pub(super) fn promote_again(&mut self, now: Nanos, out: &mut Vec<OpenAction>) {
        let Some(config) = &self.config else { return };
        for (replica, bits) in &mut self.bits {
            if let MemberBits::Again { at, .. } = bits
                && at.take_if(|at| *at <= now).is_some()
            {
                if let Some(leg) = self.legs.iter_mut().find(|l| l.replica == *replica) {
                    leg.up = false;
                }
                if let Some(candidate) = self.candidates.get_mut(replica) {
                    candidate.is_requested = true;
                }
                out.push(promote(&self.params.options, config, replica));
            }
        }
    }

    /// Schedules the reactivation of the unread replicas that could end a wait for a quorum.
    pub(super) fn await_unread(&mut self, now: Nanos, shortfall: &Shortfall) {
        let unread = self.unread(&shortfall.in_sync);
        for replica in unread.difference(&shortfall.usable) {
            let Some(leg) = self.legs.iter_mut().find(|l| l.replica == *replica) else { continue };
            let Some(candidate) = self.candidates.get_mut(replica) else { continue };
            // A replica whose read hangs would start one round after another, and no other is activated during a round.
            let pause = if leg.up { self.params.waits.promote_wait_ns } else { self.params.waits.retry_ns };
            candidate.retry_at = (!candidate.is_requested).then_some(now.saturating_add(pause));
            leg.up = false;
            self.bits.insert(replica.clone(), MemberBits::Unreadable);
        }
    }

    /// Handles the response to a reactivation between two rounds.
    fn apply_unread_promoted(
        &mut self,
        now: Nanos,
        replica: &ReplicaId,
        result: Result<ReplicaFacts, PromoteError>,
        out: &mut Vec<OpenAction>,
    ) {
        let Some(leg) = self.legs.iter_mut().find(|l| l.replica == *replica && !l.up) else { return };
        let Some(candidate) = self.candidates.get_mut(replica) else { return };
        match result {
            Ok(facts) => {
                leg.instance = facts.instance.clone();
                candidate.facts = facts;
                candidate.reconnects = true;
                self.bits.remove(replica);
                self.promoted_min = 0;
                out.push(OpenAction::Event(OpenEvent::Promoted { replica: replica.clone() }));
            }
            Err(PromoteError::Newer) => self.fail(OpenError::Superseded, out),
            Err(PromoteError::Unreachable) => candidate.retry_at = Some(now.saturating_add(self.params.waits.retry_ns)),
            Err(PromoteError::Unusable) => {}
        }
    }

    /// Returns the number of read attempts so far if the replica is being reactivated for a retry.
    fn attempts_if_retrying(&self, replica: &ReplicaId) -> Option<u32> {
        match self.bits.get(replica) {
            Some(MemberBits::Again { reads, at: None }) if matches!(self.phase, Phase::ReadingBits { .. }) => {
                Some(*reads)
            }
            _ => None,
        }
    }

    /// Handles the response to a reactivation.
    pub(super) fn apply_promoted_again(
        &mut self,
        now: Nanos,
        replica: &ReplicaId,
        result: Result<ReplicaFacts, PromoteError>,
        out: &mut Vec<OpenAction>,
    ) {
        if matches!((&self.phase, self.bits.get(replica)), (Phase::Promoting, Some(MemberBits::Unreadable))) {
            return self.apply_unread_promoted(now, replica, result, out);
        }
        let Some(reads) = self.attempts_if_retrying(replica) else { return };
        let Some(leg) = self.legs.iter_mut().find(|l| l.replica == *replica) else { return };
        match result {
            Ok(facts) => {
                // The new facts replace the old ones before the read, because the replica may have rebooted in between
                // (acknowledgement, rule 1).
                leg.instance = facts.instance.clone();
                out.push(OpenAction::Connect { leg: leg.leg, replica: replica.clone() });
                if let Some(candidate) = self.candidates.get_mut(replica) {
                    candidate.facts = facts;
                }
            }
            Err(PromoteError::Newer) => self.fail(OpenError::Superseded, out),
            Err(PromoteError::Unreachable | PromoteError::Unusable) => self.read_failed(now, replica, reads + 1),
        }
    }

    /// Handles the result of the reconnection that follows a reactivation.
    pub(super) fn apply_connected_again(&mut self, now: Nanos, leg: LegId, up: bool, out: &mut Vec<OpenAction>) {
        let Some(replica) = self.legs.iter().find(|l| l.leg == leg).map(|l| l.replica.clone()) else { return };
        let Some(reads) = self.attempts_if_retrying(&replica) else { return };
        let Some(init) = self.legs.iter_mut().find(|l| l.leg == leg) else { return };
        init.up = up;
        if !up {
            self.read_failed(now, &replica, reads + 1);
        } else {
            self.request_bitmap(leg, &replica, reads + 1, out);
        }
    }

    /// Returns the time of the next retry.
    pub(super) fn next_read(&self) -> Option<Nanos> {
        let due = |bits: &MemberBits| match bits {
            MemberBits::Again { at, .. } => *at,
            _ => None,
        };
        self.bits.values().filter_map(due).min()
    }
}
