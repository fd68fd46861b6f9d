//! The opener's decisions: how long to wait for an older engine's read lease, and which replicas stay in sync (read
//! lease, rule 16; open sequence, rule 15).

use std::collections::BTreeSet;

use super::bits::MemberBits;
use super::{OpenAction, OpenError, OpenEvent, Opener, Phase, members_needed};
use crate::events::Nanos;
use crate::format::RegionBits;
use crate::membership::record::{Config, ReplicaId};

impl Opener {
    /// Returns when an older engine's read lease expires (rule 16), or `None` if no wait is needed.
    pub(super) fn lease_end(&self) -> Option<Nanos> {
        let is_recorded = injected!(self.params.options, Rule33LeaseFromRecordedSet);
        let sets = if is_recorded { self.config.as_ref() } else { self.sets() }?;
        let is_fenced = self.count_members(sets).promoted == sets.in_sync.len();
        if is_fenced || self.was_clean || self.follows_dead || self.skips_lease() {
            return None;
        }
        self.old_lease_end(sets)
    }

    /// Returns the time by which the fences on the in-sync replicas of `sets` have ended every older read lease. The
    /// lease does not depend on rebuild targets or on ejected replicas, so their fences prove nothing.
    pub(super) fn old_lease_end(&self, sets: &Config) -> Option<Nanos> {
        let wait = self.params.options.lease_ns.saturating_add(self.params.waits.lease_margin_ns);
        // The lease needs every in-sync replica, so it cannot have been renewed since the first one was fenced.
        let at_latest = self.fences(sets).map(|c| c.fenced_at.saturating_add(wait)).min()?;
        // One correct report would be enough. The least favorable one counts, because a machine that was reverted
        // together with its memory has forgotten its last commands, and is detected only later (rollback detection,
        // rule 24).
        let reported = self.fences(sets).map(|c| c.fenced_at.saturating_add(wait.saturating_sub(c.idle_ns))).max()?;
        Some(reported.min(at_latest))
    }

    /// Injected bug (rule 16): does not wait for the old engine's lease.
    fn skips_lease(&self) -> bool {
        #[cfg(feature = "injected-bugs")]
        {
            self.params.options.bug == Some(crate::InjectedBug::Rule16NoWait)
        }
        #[cfg(not(feature = "injected-bugs"))]
        {
            false
        }
    }

    /// Chooses the new sets from the activated replicas and commits them (open sequence, rule 15).
    pub(super) fn decide(&mut self, out: &mut Vec<OpenAction>) {
        let Some(record) = self.config.clone() else { return };
        let base = self.newest.clone().unwrap_or_else(|| record.clone());
        let promoted: BTreeSet<ReplicaId> = base.in_sync.iter().filter(|r| self.is_promoted(r)).cloned().collect();
        let dropped = record.in_sync.difference(&promoted).cloned().collect();
        let mut next = base.clone();
        // The rollback check runs first, because it removes rolled-back replicas from the sources and may reset
        // `was_clean`, which is read below.
        let mut sources = match self.verify(&mut next, &promoted, out) {
            Ok(sources) => sources,
            Err(error) => return self.fail(error, out),
        };
        if !self.was_clean {
            sources = self.choose_sources(&base, sources, out);
            // A replica that did not respond, or failed its reads, may still have every write. The open is retried,
            // because a replica that has lost its cache would overwrite those writes (acknowledgement, rule 1).
            let has_failed = |r: &&ReplicaId| matches!(self.bits.get(*r), Some(MemberBits::Unreadable));
            let mut unread = self.unread(&promoted);
            unread.extend(promoted.iter().filter(has_failed).cloned());
            if self.hosts_must_detach && !unread.is_empty() {
                return self.fail(OpenError::Unread(unread), out);
            }
        }
        if sources.len() < members_needed(&base) {
            self.keep_unread(&sources, &promoted);
            sources.clone_from(&promoted);
        }
        next.rebuilding.extend(promoted.difference(&sources).cloned());
        // Pruned after the rollback check, which needs the entries of the excluded replicas.
        next.checkpoints.retain(|replica, _| sources.contains(replica));
        next.in_sync = sources;
        if self.skips_drop() {
            next = base.clone();
        }
        if self.params.log.is_some() {
            return self.continue_log(&next, out);
        }
        // If a rolled-back replica stays in `S`, the record must be updated. The checkpoint that reveals the rollback
        // may exist only in a peer's superblock, and would be lost if that peer failed.
        let has_rollback = self.legs.iter().any(|leg| leg.rolled_back);
        // The new number exceeds those in the superblocks, so that no later opener follows one of them (a majority
        // keeps serving, rule 33).
        let stored = self.superblocks.values().filter(|s| s.record.lineage == record.lineage);
        let highest = stored.map(|s| s.record.config_number).fold(record.config_number, Ord::max);
        let is_same = next.in_sync == record.in_sync && next.rebuilding == record.rebuilding;
        let keeps_number = is_same && !has_rollback && highest == record.config_number;
        // The flag is cleared before any write is possible, so that a later crash cannot look like a clean close.
        next.clean = false;
        if keeps_number && !record.clean {
            self.config = Some(next.clone());
            out.push(OpenAction::Event(OpenEvent::Decided { config: next, dropped }));
            self.ready(out);
            return;
        }
        next.config_number = if keeps_number { highest } else { highest.next() };
        out.push(OpenAction::Event(OpenEvent::Decided { config: next.clone(), dropped }));
        // The sets are committed before `Ready`, so that no I/O completes while an excluded replica is recorded as in
        // sync (open sequence, rule 15).
        let cas = self.send_cas(record, next, out);
        self.phase = Phase::Deciding(cas);
    }

    /// Keeps all `members` in sync because the set may not shrink to `sources`. Replicas outside `sources` are not read
    /// until they are fully resynchronized.
    pub(super) fn keep_unread(&mut self, sources: &BTreeSet<ReplicaId>, members: &BTreeSet<ReplicaId>) {
        for leg in self.legs.iter_mut().filter(|l| members.contains(&l.replica) && !sources.contains(&l.replica)) {
            leg.changed = true;
        }
        self.inherited = self.geometry().map(|g| RegionBits::full(g.regions()));
    }

    /// Injected bug (rule 15): keeps replicas in `S` that were not activated.
    fn skips_drop(&self) -> bool {
        #[cfg(feature = "injected-bugs")]
        {
            self.params.options.bug == Some(crate::InjectedBug::Rule15OpenKeepsUnpromoted)
        }
        #[cfg(not(feature = "injected-bugs"))]
        {
            false
        }
    }
}
