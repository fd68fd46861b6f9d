//! The opener's decisions: how long to wait for an older engine's lease, and which sets to go on with (rules 15, 16).

use std::collections::BTreeSet;

use super::{OpenAction, OpenError, OpenEvent, Opener, Phase, members_needed};
use crate::events::Nanos;
use crate::format::RegionBits;
use crate::membership::record::{Config, ReplicaId};

impl Opener {
    /// When an older engine's reads end (rule 16); `None` when none can be answered any more.
    pub(super) fn lease_end(&self, promoted: usize) -> Option<Nanos> {
        let members = self.config.as_ref().map_or(0, |c| c.in_sync.len());
        if promoted == members || self.was_clean || self.follows_dead || self.skips_lease() {
            return None;
        }
        let wait = self.params.options.lease_ns.saturating_add(self.params.waits.lease_margin_ns);
        self.first_promoted_at.map(|at| at.saturating_add(wait))
    }

    /// Rule 16 broken on purpose: the old engine's lease is not waited for.
    fn skips_lease(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        {
            self.params.options.bug == Some(crate::PlantedBug::Rule16NoWait)
        }
        #[cfg(not(feature = "planted-bugs"))]
        {
            false
        }
    }

    /// Chooses the sets from what was promoted and swaps them in (rule 15).
    pub(super) fn decide(&mut self, out: &mut Vec<OpenAction>) {
        let Some(base) = self.config.clone() else { return };
        let (promoted, dropped) = self.promoted_of(&base);
        let mut next = base.clone();
        let mut sources = match self.verify(&mut next, &promoted, out) {
            Ok(sources) => sources,
            Err(error) => return self.fail(error, out),
        };
        if !self.was_clean {
            sources = self.choose_sources(&base, sources, out);
            let unread = self.unread(&promoted);
            if self.hosts_must_detach && !unread.is_empty() {
                return self.fail(OpenError::Unread(unread), out);
            }
        }
        if sources.len() < members_needed(&base) {
            self.keep_unread(&sources, &promoted);
            sources.clone_from(&promoted);
        }
        next.rebuilding.extend(promoted.difference(&sources).cloned());
        next.checkpoints.retain(|replica, _| sources.contains(replica));
        next.in_sync = sources;
        if self.skips_drop() {
            next = base.clone();
        }
        // The evidence against a rolled-back replica that stays must outlive the peer that supplied it.
        let accuses = self.legs.iter().any(|leg| leg.rolled_back);
        if next.in_sync == base.in_sync && next.rebuilding == base.rebuilding && !accuses {
            self.config = Some(next.clone());
            out.push(OpenAction::Event(OpenEvent::Decided { config: next, dropped }));
            self.ready(out);
            return;
        }
        next.config_number = base.config_number.next();
        out.push(OpenAction::Event(OpenEvent::Decided { config: next.clone(), dropped }));
        let cas = self.send_cas(base, next, out);
        self.phase = Phase::Deciding(cas);
    }

    /// The in-sync set may not shrink to `sources`: the other `members` stay, and are not read before they have every region.
    pub(super) fn keep_unread(&mut self, sources: &BTreeSet<ReplicaId>, members: &BTreeSet<ReplicaId>) {
        for leg in self.legs.iter_mut().filter(|l| members.contains(&l.replica) && !sources.contains(&l.replica)) {
            leg.changed = true;
        }
        self.inherited = self.geometry().map(|g| RegionBits::full(g.regions()));
    }

    /// Rule 15 broken on purpose: members that were not promoted stay in `S`.
    fn skips_drop(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        {
            self.params.options.bug == Some(crate::PlantedBug::Rule15OpenKeepsUnpromoted)
        }
        #[cfg(not(feature = "planted-bugs"))]
        {
            false
        }
    }

    /// Members of `S` that were promoted, and those that were not.
    pub(super) fn promoted_of(&self, config: &Config) -> (BTreeSet<ReplicaId>, BTreeSet<ReplicaId>) {
        let is_promoted = |r: &ReplicaId| self.candidates.get(r).is_some_and(|c| c.promoted);
        config.in_sync.iter().cloned().partition(is_promoted)
    }
}
