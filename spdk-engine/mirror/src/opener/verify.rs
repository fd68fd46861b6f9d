//! The opener's rollback detection (rule 24; see [`crate::rollback`]).
//!
//! The superblock of each activated in-sync replica is compared with the highest checkpoint that the membership record
//! or any of these superblocks lists as confirmed on that replica.
//!
//! | Superblock | Result |
//! |---|---|
//! | not behind, or no checkpoint is confirmed | the replica may be a source |
//! | behind | rolled back |
//! | behind, ignores flushes and has rebooted (real flushes, rule 28) | it lost its cache (acknowledgement, rule 1) |
//! | unreadable | unverified: excluded like a rolled-back replica, but not reported |
//!
//! Excluded replicas become rebuild targets. If the in-sync set may not shrink that far, they stay in it and are not
//! read until every region has been copied to them.
//!
//! *Failures.* If no replica may be a source, the open fails and changes nothing but the epoch.

use std::collections::BTreeSet;

use super::bits::MemberBits;
use super::{OpenAction, OpenError, OpenEvent, Opener};
use crate::format::Superblock;
use crate::io::flushes::{ignores_flushes, may_have_lost_flushed};
use crate::membership::record::{Config, ReplicaId};
use crate::rollback::{Checkpoint, Rollback, merge_checkpoints};

impl Opener {
    /// Returns every superblock whose checkpoints are evidence, including those that arrived late.
    pub(super) fn all_superblocks(&self) -> impl Iterator<Item = &Superblock> {
        self.superblocks.values().chain(self.late_superblocks.values())
    }

    /// Returns the replicas among `promoted` that may be sources, and adds the confirmed checkpoints from their
    /// superblocks to `next`.
    pub(super) fn verify(
        &mut self,
        next: &mut Config,
        promoted: &BTreeSet<ReplicaId>,
        out: &mut Vec<OpenAction>,
    ) -> Result<BTreeSet<ReplicaId>, OpenError> {
        if self.was_clean && injected!(self.params.options, Rule24CleanOpenUnchecked) {
            next.checkpoints.clear();
            return Ok(promoted.clone());
        }
        let peers = self.all_superblocks().filter(|_| !injected!(self.params.options, Rule24PeersIgnored));
        // All evidence is merged before any replica is checked, because its latest confirmed checkpoint may be known
        // only to a peer.
        for superblock in peers.filter(|s| s.record.lineage == next.lineage) {
            merge_checkpoints(&mut next.checkpoints, &superblock.record.checkpoints, |r| next.in_sync.contains(r));
        }
        let mut sources = promoted.clone();
        let mut unverified = BTreeSet::new();
        let mut rollbacks = Vec::new();
        for replica in promoted {
            let Some(facts) = self.candidates.get(replica).map(|c| &c.facts) else {
                continue;
            };
            if !matches!(self.bits.get(replica), Some(MemberBits::Known(_))) {
                if next.checkpoints.contains_key(replica) {
                    sources.remove(replica);
                    unverified.insert(replica.clone());
                }
                continue;
            }
            let superblock = self.superblocks.get(replica);
            let lost_flushed = superblock
                .map_or(ignores_flushes(&facts.instance), |s| may_have_lost_flushed(&s.instance, &facts.instance));
            self.was_clean &= !(lost_flushed && superblock.is_some());
            let Some(rollback) = Rollback::detect(replica, Checkpoint::of(superblock), &next.checkpoints) else {
                continue;
            };
            // Checked before the rollback is reported, because a reboot explains the lag on a replica that ignores
            // flushes (real flushes, rule 28).
            if lost_flushed {
                next.checkpoints.remove(replica);
                self.recorded.insert(replica.clone(), super::Recorded::default());
                self.was_clean = false;
                continue;
            }
            sources.remove(replica);
            self.legs.iter_mut().filter(|leg| leg.replica == *replica).for_each(|leg| leg.rolled_back = true);
            out.push(OpenAction::Event(OpenEvent::RolledBack(rollback.clone())));
            rollbacks.push(rollback);
        }
        match (sources.is_empty(), unverified.is_empty()) {
            (false, _) => Ok(sources),
            (true, true) => Err(OpenError::RolledBack(rollbacks)),
            (true, false) => Err(OpenError::Unread(unverified)),
        }
    }
}
