//! In-sync replicas that run out of space (rule 27).
//!
//! A full replica leaves the in-sync set, and the host sees no error, only if enough other replicas took the write (see
//! [`Mirror::may_go_on_with`]). Otherwise it stays, and the write fails with [`HostError::NoSpace`].
//! The details depend on the kind of write:
//!
//! - *Host data* ([`crate::io::host`]): if the replica may leave, the write is acknowledged after the membership
//!   update. Otherwise the range is resynchronized ([`crate::io::write_repair`]), and then the write fails.
//! - *The metadata area* (this module): if the replica may leave, it is ejected once enough other replicas have
//!   completed their metadata writes. Otherwise changes that need new metadata fail before any data is sent, and the
//!   metadata write is retried after each grace window.
//! - *A resync* ([`crate::io::write_repair`], [`crate::bitmap::resync`]): whether or not it may leave, the full replica
//!   becomes the source, because keeping its own data needs no new space.
//! - *A rebuild* ([`crate::rebuild`]): a full rebuild target is always dropped, because it is not in sync.
//!
//! *Invariants.* Nothing here delays a read. A full metadata area is never treated as up to date, so no data is sent,
//! and no change is acknowledged, without the write-intent bits and the superblock (write intent, rule 18; record
//! before acknowledgement, rule 6).

use crate::events::{Action, DropReason, HostError, LegError};
use crate::io::host::Stage;
use crate::mirror::Mirror;
use crate::mirror::legs::{Leg, LegMask, Role};

impl Mirror {
    /// Whether full replicas may leave the in-sync set. `holders` are the remaining in-sync replicas that have the
    /// write. Their number must be at least `minInSync` and at least half of the requested replica count.
    pub(crate) fn may_go_on_with(&self, holders: LegMask) -> bool {
        #[cfg(feature = "injected-bugs")]
        match self.options.bug {
            Some(crate::InjectedBug::Rule27LeavesTooFew) => return !holders.is_empty(),
            Some(crate::InjectedBug::Rule27NeverLeaves) => return false,
            _ => {}
        }
        let config = &self.gate.config;
        let requested = self.settings.requested().map_or(config.in_sync.len(), |count| count as usize);
        holders.len() >= self.gate.members_min() && holders.len() * 2 >= requested
    }

    /// Acts on in-sync replicas whose metadata area is full.
    pub(crate) fn pump_space(&mut self, out: &mut Vec<Action>) {
        let stays = |leg: &Leg| leg.role == Role::Member && leg.eject.is_none();
        let full = self.legs.mask(|leg| stays(leg) && leg.meta.is_full());
        self.meta.set_blocked(false);
        if full.is_empty() {
            return;
        }
        let others = self.legs.mask(stays).without(full);
        // A replica with a write in flight may be about to report a full disk too.
        let current = self.legs.mask(|leg| leg.is_up() && leg.meta.is_current());
        if self.may_go_on_with(others.and(current)) {
            // A retry that is in flight may still succeed.
            let failed = self.legs.mask(|leg| leg.meta.is_paused(self.now));
            for leg in full.and(failed).iter() {
                self.eject_or_drop(leg, DropReason::MetaFailed(LegError::NoSpace));
            }
        } else if !self.may_go_on_with(others) {
            self.meta.set_blocked(true);
            self.fail_unsent_changes(out);
        }
    }

    /// Fails the changes that wait for a metadata write. None of their data was sent.
    fn fail_unsent_changes(&mut self, out: &mut Vec<Action>) {
        // Cleared first, because the queues hold slot numbers that are freed below.
        self.marks.forget_waiting();
        for slot in 0..self.host.slots() {
            let Some(op) = self.host.get(slot) else { continue };
            if matches!(op.stage, Stage::Marking | Stage::Parked) && op.op.changes_blocks() {
                self.answer(slot, Err(HostError::NoSpace), out);
            }
        }
    }

    /// Whether acknowledgements are blocked because a full replica can neither store the membership record nor leave
    /// the in-sync set.
    #[inline]
    pub(crate) fn is_blocked_by_space(&self) -> bool {
        self.meta.is_blocked() && !self.meta.is_carried()
    }
}
