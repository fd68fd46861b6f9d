//! Finds the newest in-sync set, and decides whether enough of it is fenced (a majority keeps serving, rule 33;
//! ADR 60).
//!
//! An engine can commit an ejection on the superblocks of a majority of the in-sync set, so the record may list replicas
//! that lack acknowledged writes. The opener follows such ejections from the record through the superblocks. It has seen
//! every one of them once it has read half of the newest set, because any half overlaps with every majority.
//!
//! A replica *counts* if it is fenced, its superblock was read, and it was not rolled back. If too few count, or if the
//! newest set changes the wait for the read lease, the opener returns to activating replicas. It keeps what it has read,
//! and reactivates the replicas that did not respond (see [`super::reread`]).
//!
//! A replica with an unreadable superblock slot may hide an ejection, so it is no witness unless every replica of the
//! set was read (drives fail in parts, rule 35).
//!
//! *Invariant.* The newest set need not be committed. Its replicas have every acknowledged write in either case.
//!
//! *Failures.* The open fails with [`OpenError::NoQuorum`] once no further replica can be activated, or at its timeout.

use std::collections::{BTreeMap, BTreeSet};

use super::bits::MemberBits;
use super::{OpenAction, OpenError, OpenEvent, Opener, Phase, Shortfall};
use crate::events::Nanos;
use crate::io::flushes::{ignores_flushes, may_have_lost_flushed};
use crate::membership::record::{Config, ReplicaId};
use crate::rollback::{Checkpoint, Checkpoints, Rollback, merge_checkpoints};

/// Returns how many replicas of an in-sync set must be read to see every ejection from it. A set of two cannot shrink
/// without the membership store, so its superblocks cannot add anything.
#[must_use]
pub fn witnesses_needed(in_sync: usize) -> usize {
    if in_sync > 2 { in_sync.div_ceil(2) } else { 0 }
}

/// Returns the newest configuration that can be reached from `record` through the `stored` ones of in-sync replicas.
pub(super) fn follow<'a>(record: &'a Config, stored: &BTreeMap<&ReplicaId, &'a Config>) -> &'a Config {
    let of_lineage = || stored.iter().filter(|(_, config)| config.lineage == record.lineage);
    // An engine writes superblocks only after its opener has settled the ejections of all earlier engines.
    let last_epoch = of_lineage().map(|(_, config)| config.epoch).max();
    let mut newest = record;
    loop {
        let of_members = of_lineage().filter(|(replica, _)| newest.in_sync.contains(**replica));
        let current = of_members.map(|(_, config)| *config).filter(|config| Some(config.epoch) == last_epoch);
        match current.max_by_key(|config| config.config_number) {
            Some(config) if config.config_number > newest.config_number => newest = config,
            _ => return newest,
        }
    }
}

impl Opener {
    /// Returns the record with the newest sets that are known so far.
    pub(super) fn sets(&self) -> Option<&Config> {
        self.newest.as_ref().or(self.config.as_ref())
    }

    /// Decides the new sets if the superblocks allow it. Otherwise, returns to activating replicas.
    pub(super) fn conclude(&mut self, now: Nanos, out: &mut Vec<OpenAction>) {
        let Some(record) = self.config.clone() else { return };
        let counted = self.counted(&record);
        let newest = self.follow_ejections(&record, &counted);
        let shortfall = self.shortfall(&newest, &counted);
        let has_unread = newest.in_sync.iter().any(|r| self.is_promoted(r) && !self.bits.contains_key(r));
        let is_pending = |r: &ReplicaId| self.candidates.get(r).is_some_and(|c| !c.promoted && !c.unusable);
        let may_improve = newest.in_sync.iter().any(is_pending);
        let members = self.count_members(&newest);
        let is_too_small = members.promoted < super::members_needed(&newest);
        // If nothing counts, the rollback check has the more precise error.
        let is_hopeless = counted.is_empty() && !may_improve;
        self.newest = Some(newest);
        match shortfall {
            _ if has_unread => {}
            Some(shortfall) if may_improve => {
                self.promoted_min = self.candidates.values().filter(|c| c.promoted).count() + 1;
                self.await_unread(now, &shortfall);
                out.push(OpenAction::Event(OpenEvent::QuorumWait(shortfall.clone())));
                self.short_of = Some(shortfall);
            }
            Some(_) if is_hopeless && self.has_checked_all(&record) => return self.decide(out),
            Some(shortfall) => return self.fail(OpenError::NoQuorum(shortfall), out),
            None if is_too_small || self.lease_end().is_some_and(|end| end > now) => self.short_of = None,
            None => return self.decide(out),
        }
        self.phase = Phase::Promoting;
        self.advance(now, out);
    }

    /// Whether the rollback check will reject every activated in-sync replica, and thereby the open.
    fn has_checked_all(&self, record: &Config) -> bool {
        record.in_sync.iter().filter(|r| self.is_promoted(r)).all(|r| record.checkpoints.contains_key(r))
    }

    /// Returns the record with the checkpoints that expose the rolled-back replicas, if this attempt has found any.
    ///
    /// If the attempt fails, they belong in [`super::OpenerParams::previous`] of the next one. That attempt may not reach
    /// the peer that listed them, and would then count a replica that has forgotten an ejection (rollback detection,
    /// rule 24; a majority keeps serving, rule 33).
    #[must_use]
    pub fn rollback_evidence(&self) -> Option<Config> {
        let record = self.config.as_ref()?;
        let confirmed = self.confirmed_checkpoints(record);
        let mut checkpoints = confirmed.clone();
        checkpoints.retain(|replica, _| self.is_rolled_back(replica, &confirmed));
        (!checkpoints.is_empty()).then(|| Config { checkpoints, ..record.clone() })
    }

    /// Returns the checkpoints that `record` or any superblock lists as confirmed.
    fn confirmed_checkpoints(&self, record: &Config) -> Checkpoints {
        let mut confirmed = record.checkpoints.clone();
        for superblock in self.all_superblocks().filter(|s| s.record.lineage == record.lineage) {
            merge_checkpoints(&mut confirmed, &superblock.record.checkpoints, |_| true);
        }
        confirmed
    }

    /// Whether a replica's metadata area was read and is behind `confirmed`, and a lost cache does not explain that.
    fn is_rolled_back(&self, replica: &ReplicaId, confirmed: &Checkpoints) -> bool {
        let Some(facts) = self.candidates.get(replica).map(|c| &c.facts) else { return false };
        let is_read = matches!(self.bits.get(replica), Some(MemberBits::Known(_)));
        let superblock = self.superblocks.get(replica);
        // Such a replica gives no guarantee about power loss (real flushes, rule 28). Excluding it would keep the
        // volume closed whenever all nodes reboot.
        let lost_flushed = superblock
            .map_or(ignores_flushes(&facts.instance), |s| may_have_lost_flushed(&s.instance, &facts.instance));
        is_read && !lost_flushed && Rollback::detect(replica, Checkpoint::of(superblock), confirmed).is_some()
    }

    /// Returns the replicas that count, as defined in the module documentation.
    fn counted(&self, record: &Config) -> BTreeSet<ReplicaId> {
        let confirmed = self.confirmed_checkpoints(record);
        let counts = |replica: &ReplicaId, bits: &MemberBits| {
            let is_trusted =
                !self.is_rolled_back(replica, &confirmed) || injected!(self.params.options, Rule33RolledBackCounts);
            matches!(bits, MemberBits::Known(_)) && is_trusted
        };
        self.bits.iter().filter(|(replica, bits)| counts(replica, bits)).map(|(replica, _)| replica.clone()).collect()
    }

    /// Returns `record` with the sets of the newest configuration in the superblocks.
    fn follow_ejections(&self, record: &Config, counted: &BTreeSet<ReplicaId>) -> Config {
        let read = self.superblocks.iter().filter(|(replica, _)| counted.contains(*replica));
        let read = read.filter(|_| !injected!(self.params.options, Rule33SuperblocksIgnored));
        let found = follow(record, &read.map(|(replica, superblock)| (replica, &superblock.record)).collect());
        let in_sync = found.in_sync.clone();
        let rebuilding = record.rebuilding.difference(&in_sync).cloned().collect();
        Config { in_sync, rebuilding, ..record.clone() }
    }

    /// Returns what is missing if too few replicas of the newest set count.
    fn shortfall(&self, newest: &Config, counted: &BTreeSet<ReplicaId>) -> Option<Shortfall> {
        let mut usable: BTreeSet<ReplicaId> = newest.in_sync.intersection(counted).cloned().collect();
        if self.params.log.is_some() {
            return self.lacks_majority(&usable);
        }
        if usable != newest.in_sync {
            usable.retain(|replica| !self.partly_read.contains(replica));
        }
        let needed = witnesses_needed(newest.in_sync.len());
        let is_waived = self.follows_clean_close || injected!(self.params.options, Rule33OneReplicaOpens);
        (usable.len() < needed && !is_waived).then(|| Shortfall { in_sync: newest.in_sync.clone(), usable, needed })
    }
}
