//! Membership: connection state, grace windows, ejection, joining and membership updates (record before
//! acknowledgement, rule 6; unknown outcomes, rule 7; monotonic configuration, rule 8; safe join, rule 10; failure
//! detection, rule 12; a majority keeps serving, rule 33; the faulty side leaves, rule 34).
//!
//! Inputs about legs and from the membership store set flags on the legs. `Mirror::pump_update` compares the flags
//! with the record and requests the most urgent update: leave, snapshot, revert, expand, change `minInSync`, abandon a
//! rebuild, start a rebuild, join, close. All but the first wait until the store has confirmed the earlier ones. An
//! update takes effect only when it is committed, by the store or on the superblocks (`majority`).
//!
//! *Handling of an in-sync replica whose connection is lost.*
//!
//! | other in-sync replicas | after | result |
//! |---|---|---|
//! | all lost too | – | wait indefinitely (the engine assumes that it is partitioned) |
//! | half or more are unreachable | see `verdict` | ejected only if rule 34 allows it |
//! | most appear unhealthy (see `partition`) | `grace_long_ns` | ejected, if `S` may shrink |
//! | healthy | `grace_ns` (`grace_long_ns` if announced) | ejected, if `S` may shrink |
//! | healthy, `S` is at `minInSync` | – | frozen; the replica may reconnect at any time |
//!
//! A lost rebuild target is dropped after `grace_ns` if a host command or another operation is waiting for it.
//! Otherwise, `grace_long_ns` applies.
//!
//!
//! *Invariants.* The last remaining in-sync replica is never marked for ejection. `k` increases with every update of a
//! set.
//!
//! *Failures.* The mirror stops if an update reveals another owner. A rebuild target is dropped immediately if it fails
//! before the update that adds it to `S` is sent. If it fails after that update is sent, it counts as in sync and is
//! removed by a separate update.
//!
//! # Example
//! `S` is {A, B, C}, and C loses its connection. Writes complete on A and B, and wait for C. If C reconnects within
//! `grace_ns`, they are replayed. Otherwise, C is marked for ejection, and `pump_update` requests `S` = {A, B}. When
//! the update is committed, the leg is dropped. The writes are acknowledged once A and B have stored the new record.

pub mod log;
pub(crate) mod majority;
mod minimum;
pub(crate) mod partition;
pub mod record;
pub(crate) mod straggler;
pub(crate) mod verdict;

use crate::bitmap::persist::LegMeta;
use crate::events::{Action, DropReason, Event, LegId, Nanos, Op, StopReason, UpdateId, UpdateOutcome, UpdateReason};
use crate::io::ack_gate::UpdateResult;
use crate::io::flushes::ignores_flushes;
use crate::io::host::{HostOp, Stage};
use crate::membership::record::{Config, ReplicaId};
use crate::mirror::legs::{Leg, Link, Role};
use crate::mirror::new::known_instance;
use crate::mirror::{Lifecycle, Mirror};

impl Mirror {
    /// Starts the grace window of legs that were down at open. The time is not known before the first input.
    pub(crate) fn start_grace(&mut self, now: Nanos) {
        for leg in self.legs.iter_mut() {
            if let Link::Lost { since: since @ Nanos::MAX, .. } = &mut leg.link {
                *since = now;
            }
        }
    }

    pub(crate) fn apply_leg_lost(&mut self, now: Nanos, leg: LegId, announced: bool, out: &mut Vec<Action>) {
        // Mark the leg as lost first, so that the owners of its I/O do not retry on the same connection.
        self.mark_lost(now, leg, announced, out);
        self.fail_inflight(leg, out);
        self.legs.reap(leg);
    }

    pub(crate) fn mark_lost(&mut self, now: Nanos, id: LegId, announced: bool, out: &mut Vec<Action>) {
        let Some(leg) = self.legs.get_mut(id) else { return };
        leg.verify_at = None;
        self.tables.end_session(leg);
        self.stragglers.unresponsive.remove(id);
        self.copies.forget_holes(id);
        if leg.is_up() {
            leg.link = Link::Lost { since: now, announced };
            self.rescan = true;
            if leg.role != Role::Dropped {
                out.push(Action::Event(Event::LegLost { leg: id }));
            }
        }
    }

    /// Completes all in-flight I/O of a leg, and reports the outcome of each as unknown.
    fn fail_inflight(&mut self, leg: LegId, out: &mut Vec<Action>) {
        let mut found = std::mem::take(&mut self.found);
        self.io.list(leg, &mut found);
        for io in found.drain(..) {
            if let Some(entry) = self.io.take(io, leg) {
                self.finish_io(leg, entry, Err(crate::LegError::Gone), out);
            }
        }
        self.found = found;
    }

    pub(crate) fn apply_leg_back(&mut self, now: Nanos, id: LegId, cache_lost: bool, out: &mut Vec<Action>) {
        // The driver may send `LegBack` without a preceding `LegLost`. The old session's I/O is lost regardless.
        self.mark_lost(now, id, false, out);
        self.fail_inflight(id, out);
        if let Some(leg) = self.legs.get_mut(id) {
            leg.cache_lost |= cache_lost;
        }
        // A replica that needs a rollback check resumes only after its superblock has been read (rollback detection,
        // rule 24).
        if !self.begin_verification(id, out) && self.resume_leg(id, out) {
            // Restart before the replay, so that nothing is sent to a rebuild target based on its old state.
            self.restart_rebuild(id);
            self.announce_back(id, out);
        }
    }

    /// Starts using the leg's new session. Returns whether the leg is back in use.
    pub(crate) fn resume_leg(&mut self, id: LegId, out: &mut Vec<Action>) -> bool {
        let removal_sent = self.removal_is_pending(id);
        self.meta.request_pump();
        let Some(leg) = self.legs.get_mut(id) else { return false };
        let cache_lost = std::mem::take(&mut leg.cache_lost);
        leg.link = Link::Up;
        leg.hashless = false; // A different data plane may serve the replica now.
        self.copies.forget_hashes(id);
        self.regions.forget_hashes(id);
        let Some(leg) = self.legs.get_mut(id) else { return false };
        if leg.eject == Some(DropReason::Lost) && !removal_sent {
            // The grace window expired, but no membership update was sent, so the ejection can be canceled.
            leg.eject = None;
            // Acknowledgements must again wait until this replica has stored the record (rule 6).
            self.meta.hold_acknowledgements();
            self.update_expected();
        } else if leg.eject == Some(DropReason::Removed) && removal_sent {
            // The update that removes it may have committed, and its data may have been deleted since. The leg is
            // therefore treated as lost, because writing metadata to it would make the replica appear to be in sync
            // (delta rebuild, rule 9; safe deletion, rule 22).
            leg.eject = Some(DropReason::Lost);
            self.update_expected();
            return false;
        } else if leg.is_failed() {
            return false; // Already dropped, or will be when the membership update commits.
        }
        let Some(leg) = self.legs.get(id) else { return false };
        // Cache loss is checked before the replay. The replay resends only in-flight writes, so it cannot restore
        // acknowledged writes that the cache lost (acknowledgement, rule 1).
        let lost =
            cache_lost && (leg.has_unflushed() || ignores_flushes(&leg.instance)) && !self.injects_ignored_cache_loss();
        // A replica that may not leave would freeze writes forever. The next open rebuilds it in place instead.
        let may_leave = removal_sent || self.can_be_ejected(leg);
        if lost && !(may_leave && self.eject_or_drop(id, DropReason::CacheLost)) {
            self.stop(StopReason::CacheLost { leg: id }, out);
            return false;
        }
        true
    }

    /// Restarts the rebuild of a target that has reconnected, based on its metadata area (see
    /// [`crate::rollback::reconnect`]).
    fn restart_rebuild(&mut self, id: LegId) {
        let geometry = *self.bitmap.geometry();
        let restarts = |l: &&mut Leg| l.is_mirrored_rebuild_target() && l.eject.is_none();
        let Some(leg) = self.legs.get_mut(id).filter(restarts) else { return };
        leg.role = Role::Announced;
        *leg.meta = LegMeta::new(&geometry);
        self.end_copy(id);
        // The target misses writes until its rebuild restarts, so those writes need a new generation (rule 9).
        self.advance_stamps();
        self.forget_leg(id);
    }

    /// Replays missed I/O to a leg that has reconnected.
    pub(crate) fn announce_back(&mut self, id: LegId, out: &mut Vec<Action>) {
        self.rescan = true;
        self.refresh_grace(self.now);
        if self.suspect {
            self.begin_reprieve(self.now);
        }
        let replayed = self.replay(id, out);
        out.push(Action::Event(Event::LegBack { leg: id, replayed }));
    }

    /// Records a replica's new boot ID. `LegBack` reports any resulting cache loss.
    pub(crate) fn apply_leg_instance(&mut self, id: LegId, instance: &str) {
        let instance = known_instance(instance);
        let Some(leg) = self.legs.get_mut(id).filter(|l| l.instance != instance) else { return };
        leg.instance = instance;
        // The superblock of a rebuild target is rewritten when it joins.
        if leg.role == Role::Member {
            self.meta.outdate();
        }
    }

    /// Accepts the current data of the in-sync replicas as authoritative (acknowledgement, rule 1).
    pub(crate) fn apply_hosts_detached(&mut self) {
        if std::mem::take(&mut self.hosts_must_detach) {
            self.meta.outdate();
        }
    }

    /// Injected bug (rule 1): ignores a lost cache.
    fn injects_ignored_cache_loss(&self) -> bool {
        #[cfg(feature = "injected-bugs")]
        {
            self.options.bug == Some(crate::InjectedBug::Rule01CacheLossIgnored)
        }
        #[cfg(not(feature = "injected-bugs"))]
        {
            false
        }
    }

    /// Whether a pending update removes this leg's replica, or the leg is not in sync.
    pub(crate) fn removal_is_pending(&self, id: LegId) -> bool {
        let Some(leg) = self.legs.get(id).filter(|l| l.role == Role::Member) else { return true };
        !self.gate.latest().in_sync.contains(&leg.replica)
    }

    /// Restarts the grace window of all lost legs when the first one returns after a total loss (rule 12).
    fn refresh_grace(&mut self, now: Nanos) {
        if std::mem::take(&mut self.all_lost) {
            for leg in self.legs.iter_mut() {
                if let Link::Lost { since, .. } = &mut leg.link {
                    *since = now;
                }
            }
        }
    }

    /// Marks a leg for ejection. Returns `false` for the last remaining in-sync replica, which is never ejected.
    pub(crate) fn eject_or_drop(&mut self, id: LegId, reason: DropReason) -> bool {
        let others_stay = self.legs.iter().any(|l| l.id != id && l.role == Role::Member && l.eject.is_none());
        let Some(leg) = self.legs.get_mut(id) else { return true };
        if leg.is_failed() {
            return true;
        }
        if leg.role == Role::Member && !others_stay && leg.eject.is_none() {
            return false;
        }
        leg.eject = Some(reason);
        self.record_missed_by(id, reason);
        self.update_expected();
        true
    }

    pub(crate) fn apply_add_leg(&mut self, leg: LegId, replica: ReplicaId, local: bool, out: &mut Vec<Action>) {
        let fresh = Leg::new(leg, replica, local, Role::Announced, Link::Up, LegMeta::new(self.bitmap.geometry()));
        let member = self.gate.requires(&fresh.replica);
        self.gone.back(&fresh.replica);
        // A replica that was prepared for the old size must not join an expanded volume (safe join, rule 10).
        let refused = self.life != Lifecycle::Running || member || self.expansion.is_some();
        if refused || !self.legs.insert(fresh) {
            out.push(Action::LegDrop { leg, reason: DropReason::Refused });
            // The expansion waits for the ejection, the ejection for this join, and the join for the expansion.
            if !member && self.is_new_size_recorded() && self.leaving() > self.may_leave() {
                self.stop(StopReason::ExpansionBlocked, out);
            }
        } else {
            self.probe_if_returning(leg);
        }
    }

    pub(crate) fn apply_remove_leg(&mut self, id: LegId, out: &mut Vec<Action>) {
        let Some(leg) = self.legs.get(id) else { return };
        let is_member = leg.role == Role::Member;
        let may = !is_member || (self.may_shrink() && self.legs.iter().any(|l| l.id != id && l.is_source()));
        if !may || !self.eject_or_drop(id, DropReason::Removed) {
            out.push(Action::Event(Event::RemoveRefused { leg: id }));
        }
    }

    /// Schedules the removal from `R` of a replica that has no leg, without waiting for it to reconnect.
    pub(crate) fn apply_abandon(&mut self, replica: ReplicaId) {
        let has_leg = self.legs.iter().any(|l| l.replica == replica && l.role != Role::Dropped);
        let recorded = self.gate.config.rebuilding.contains(&replica);
        if recorded && !has_leg && !self.abandoned.contains(&replica) {
            self.abandoned.push(replica);
        }
    }

    /// Returns the number of in-sync replicas that are marked for ejection.
    fn leaving(&self) -> usize {
        self.legs.iter().filter(|l| l.role == Role::Member && l.eject.is_some()).count()
    }

    /// Returns how many replicas the record allows to leave `S`.
    fn may_leave(&self) -> usize {
        self.gate.config.in_sync.difference(&self.absent).count().saturating_sub(self.members_min())
    }

    fn members_min(&self) -> usize {
        if self.injects_shrink_below_minimum() { 1 } else { self.gate.members_min() }
    }

    /// Injected bug (rule 12): ejects replicas although all of them were lost.
    pub(crate) fn injects_eject_while_suspect(&self) -> bool {
        #[cfg(feature = "injected-bugs")]
        {
            self.options.bug == Some(crate::InjectedBug::Rule12EjectAlthoughSuspect)
        }
        #[cfg(not(feature = "injected-bugs"))]
        {
            false
        }
    }

    /// Injected bug (rule 6): lets strict mode shrink below its minimum.
    fn injects_shrink_below_minimum(&self) -> bool {
        #[cfg(feature = "injected-bugs")]
        {
            self.options.bug == Some(crate::InjectedBug::Rule06StrictShrinks)
        }
        #[cfg(not(feature = "injected-bugs"))]
        {
            false
        }
    }

    /// Returns how many more in-sync replicas may be marked for ejection.
    pub(crate) fn may_still_leave(&self) -> usize {
        self.may_leave().saturating_sub(self.leaving())
    }

    /// Whether `S` may lose this replica in addition to those already marked for ejection.
    pub(crate) fn can_be_ejected(&self, leg: &Leg) -> bool {
        self.leaving() + usize::from(leg.eject.is_none()) <= self.may_leave()
    }

    /// Whether one more in-sync replica may be marked for ejection.
    fn may_shrink(&self) -> bool {
        self.leaving() < self.may_leave()
    }

    /// Ejects legs whose grace window has expired, and updates the suspect and frozen states.
    pub(crate) fn expire(&mut self, now: Nanos, out: &mut Vec<Action>) {
        let members = self.legs.mask(|l| l.role == Role::Member && l.eject.is_none());
        let lost = self.legs.mask(|l| l.role == Role::Member && l.eject.is_none() && !l.is_up());
        self.all_lost = !lost.is_empty() && lost == members;
        // Suspicion is updated before the loop, because it selects the length of the grace windows.
        let suspect = self.is_suspect(now, out);
        Self::emit_on_change(&mut self.suspect, suspect, Event::Suspect, None, out);
        self.update_verdict_wait(now, out);
        let mut stuck = self.leaving() > self.may_leave() || self.is_stuck_on_meta();
        for id in self.legs.mask(|l| !l.is_up() && !l.is_failed()).iter() {
            let expired = self.grace_end(id).is_some_and(|end| end <= now);
            let member = members.contains(id);
            if !expired || (member && self.all_lost && !self.injects_eject_while_suspect()) {
                continue;
            }
            if member && !self.may_shrink() {
                stuck = true;
            } else if !self.is_kept_for_verdict(id) {
                self.eject_or_drop(id, DropReason::Lost);
            }
        }
        if stuck && !self.frozen {
            self.rescan = true;
        }
        Self::emit_on_change(&mut self.frozen, stuck, Event::Frozen, Some(Event::Thawed), out);
    }

    /// Whether an unreachable leg must stay until rule 34 allows its ejection.
    fn is_kept_for_verdict(&self, id: LegId) -> bool {
        self.legs.get(id).is_some_and(|leg| self.gate.requires(&leg.replica))
            && (self.awaits_verdict() || self.has_reprieve())
    }

    /// Returns the end of a lost leg's grace window.
    fn grace_end(&self, id: LegId) -> Option<Nanos> {
        let leg = self.legs.get(id)?;
        let Link::Lost { since, announced } = leg.link else { return None };
        let member = leg.role == Role::Member || (leg.role == Role::Admitted && self.gate.requires(&leg.replica));
        let suspect = self.suspect && !self.has_verdict_to_eject();
        let long = if member { announced || suspect } else { self.delays_only_its_rebuild(id) };
        let window = if long { self.options.grace_long_ns } else { self.options.grace_ns };
        Some(since.saturating_add(window))
    }

    /// Whether a leg is a rebuild target whose unavailability delays nothing but its own rebuild. The short timeouts
    /// exist to bound host latency. If no host is waiting, they have no benefit, and would abort the rebuild whenever a
    /// busy node stalls.
    pub(crate) fn delays_only_its_rebuild(&self, id: LegId) -> bool {
        let is_started_read = |op: &HostOp| op.op == Op::Read && matches!(op.stage, Stage::Running | Stage::Confirming);
        self.legs.get(id).is_some_and(|l| matches!(l.role, Role::Announced | Role::Copying | Role::Flushing))
            && self.life == Lifecycle::Running
            && self.snapshot.is_none()
            && self.revert.is_none()
            && self.marks.is_idle()
            && self.host.iter().all(is_started_read)
    }

    pub(crate) fn next_deadline(&self, now: Nanos) -> Option<Nanos> {
        let update = self.gate.retry_at();
        let lost = self.legs.iter().filter(|l| !l.is_failed()).filter_map(|l| self.grace_end(l.id));
        let later = self.lease_deadline().into_iter().chain(self.marks.deadline()).chain(self.stragglers.check_at);
        let held = self.snapshot_deadline().into_iter().chain(self.revert_deadline()).chain(self.expansion_deadline());
        lost.chain(update)
            .chain(later)
            .chain(self.pace.deadline())
            .chain(self.regions.deadlines())
            .chain(self.slowness_deadline())
            .chain(held)
            .chain(self.broken())
            .chain(self.checkpoints.due)
            .chain(self.verification_deadline())
            .chain(self.verdict_deadlines())
            .chain(self.blocked_close_ends_at())
            // An expired deadline can remain, such as that of a lost replica that may not leave. Waking up for it would
            // spin.
            .filter(|at| *at > now)
            .min()
    }

    /// Requests the next membership update, or retries the pending one.
    pub(crate) fn pump_update(&mut self, now: Nanos, out: &mut Vec<Action>) {
        self.pump_majority(out);
        // Failed rebuild targets are dropped first, so that the update planned below can remove them from `R`.
        self.drop_failed_rebuild_targets(out);
        self.begin_announced(out);
        if let Some((next, reason)) = self.plan_update() {
            let next = self.with_checkpoints(next);
            self.assert_may_propose(&next, reason);
            self.gate.propose(next, reason);
            // The new replica is required as soon as the update is sent, because it may commit without a response
            // (rules 7 and 10).
            if reason == UpdateReason::Join {
                self.update_expected();
            }
        }
        self.gate.want_confirmation(self.awaits_store());
        out.extend(self.gate.request(now));
    }

    fn plan_update(&mut self) -> Option<(Config, UpdateReason)> {
        // A target can be dropped before the update that adds it to `R` commits. It must then be removed after that update.
        let recorded = &self.gate.config.rebuilding;
        let latest = &self.gate.latest().rebuilding;
        self.abandoned.retain(|r| recorded.contains(r) || latest.contains(r));
        if !self.gate.is_caught_up() {
            // Nothing follows a close or a revert, which end the mirror and delay no host.
            let is_ending = self.gate.is_pending(UpdateReason::Close) || self.gate.is_pending(UpdateReason::Revert);
            return if is_ending { None } else { self.plan_leave() };
        }
        // Removals come first, because acknowledgements are waiting for them (record before acknowledgement, rule 6).
        self.plan_leave()
            .or_else(|| self.plan_snapshot())
            .or_else(|| self.plan_revert())
            .or_else(|| self.plan_expand())
            .or_else(|| self.plan_minimum())
            .or_else(|| self.plan_abandon())
            .or_else(|| self.plan_start())
            .or_else(|| self.plan_join())
            .or_else(|| self.plan_close())
    }

    pub(crate) fn next_config(&self) -> Config {
        let mut next = self.gate.latest().clone();
        #[cfg(feature = "injected-bugs")]
        if self.options.bug == Some(crate::InjectedBug::Rule08SameNumber) {
            return next;
        }
        next.config_number = next.config_number.next();
        next
    }

    /// Plans the removal of ejected replicas, without shrinking `S` below its minimum (rule 6).
    fn plan_leave(&self) -> Option<(Config, UpdateReason)> {
        if self.absent.is_empty() && self.legs.iter().all(|l| l.eject.is_none()) {
            return None; // The usual case.
        }
        let latest = &self.gate.latest().in_sync;
        let is_marked = |l: &&Leg| l.eject.is_some() && latest.contains(&l.replica);
        let marked = |role| self.legs.iter().filter(is_marked).filter(move |l| l.role == role).map(|l| &l.replica);
        let sent = self.legs.mask(|l| l.role == Role::Member && !latest.contains(&l.replica)).len();
        // A failed write can mark more replicas than strict mode lets leave. The others stay required, so the volume
        // freezes instead of acknowledging on too few replicas. A replica whose join is unsettled leaves like the
        // others, but does not replace one, because it is not a source yet.
        let members = marked(Role::Member).take(self.may_leave().saturating_sub(sent));
        let leaving = self.absent.intersection(latest).chain(members).chain(marked(Role::Admitted));
        let mut leaving = leaving.take(latest.len().saturating_sub(self.members_min())).peekable();
        leaving.peek()?;
        let mut next = self.next_config();
        for replica in leaving {
            next.in_sync.remove(replica);
        }
        Some((next, UpdateReason::Leave))
    }

    fn plan_abandon(&self) -> Option<(Config, UpdateReason)> {
        if self.abandoned.is_empty() {
            return None;
        }
        let mut next = self.next_config();
        for replica in &self.abandoned {
            next.rebuilding.remove(replica);
        }
        Some((next, UpdateReason::AbandonRebuild))
    }

    /// Whether a rebuild may start. Without a source, it would only invalidate the target's contents (a way out,
    /// rule 37).
    fn may_start_rebuild(&self) -> bool {
        self.life == Lifecycle::Running && self.expansion.is_none() && self.legs.iter().any(Leg::is_healthy_member)
    }

    fn plan_start(&self) -> Option<(Config, UpdateReason)> {
        let announced = |l: &&Leg| l.role == Role::Announced && l.eject.is_none();
        if !self.legs.iter().any(|l| announced(&l)) || !self.may_start_rebuild() {
            return None;
        }
        let mut next = self.next_config();
        next.rebuilding.extend(self.legs.iter().filter(announced).map(|l| l.replica.clone()));
        (next.rebuilding != self.gate.config.rebuilding).then_some((next, UpdateReason::StartRebuild))
    }

    /// Plans the join of rebuild targets that are copied, flushed and already required for acknowledgements (rule 10).
    fn plan_join(&self) -> Option<(Config, UpdateReason)> {
        let ready = |l: &&Leg| l.role == Role::Admitted && l.eject.is_none() && l.is_up() && self.may_join(l);
        let is_blocked = self.blocks_joins() || !self.slowness.on_trial.is_empty();
        if self.life != Lifecycle::Running || is_blocked || !self.legs.iter().any(|l| ready(&l)) {
            return None;
        }
        let mut next = self.next_config();
        for leg in self.legs.iter().filter(ready) {
            next.rebuilding.remove(&leg.replica);
            next.in_sync.insert(leg.replica.clone());
        }
        Some((next, UpdateReason::Join))
    }

    /// Drops failed rebuild targets that are not in any unsettled set.
    fn drop_failed_rebuild_targets(&mut self, out: &mut Vec<Action>) {
        let gate = &self.gate;
        let failed = |l: &Leg| l.eject.is_some() && l.role != Role::Member && !gate.requires(&l.replica);
        let failed = self.legs.mask(|l| l.role != Role::Dropped && failed(l));
        for id in failed.iter() {
            self.drop_leg(id, out);
        }
    }

    /// Starts mirroring and copying to announced legs whose replica is recorded in `R`.
    fn begin_announced(&mut self, out: &mut Vec<Action>) {
        if !self.may_start_rebuild() {
            return;
        }
        let recorded = &self.gate.config.rebuilding;
        let abandoned = &self.abandoned;
        let latest = &self.gate.latest().rebuilding;
        let may = |r: &ReplicaId| recorded.contains(r) && latest.contains(r) && !abandoned.contains(r);
        let begin = self.legs.mask(|l| l.role == Role::Announced && l.eject.is_none() && may(&l.replica));
        for id in begin.without(self.slowness.probed).iter() {
            let Some(leg) = self.legs.get_mut(id) else { continue };
            leg.role = Role::Copying;
            out.push(Action::Event(Event::RebuildStarted { leg: id, replica: leg.replica.clone() }));
            self.copies.begin(id);
            // The target must receive new writes before any region is copied, or it could miss a write to a copied
            // region (safe join, rule 10).
            self.update_expected();
        }
    }

    /// Drops a leg whose replica is not in any unsettled set.
    fn drop_leg(&mut self, id: LegId, out: &mut Vec<Action>) {
        // The copy ends before the leg ID is freed, so that a new leg cannot inherit its windows.
        self.end_copy(id);
        let Some(leg) = self.legs.get_mut(id) else { return };
        self.tables.drop_leg(leg);
        let was_member = leg.role == Role::Member;
        leg.role = Role::Dropped;
        let reason = leg.eject.unwrap_or(DropReason::Removed);
        if !was_member {
            // The target misses writes from now on, regardless of when its membership update commits.
            self.advance_stamps();
        }
        let Some(leg) = self.legs.get_mut(id) else { return };
        if !was_member && !self.abandoned.contains(&leg.replica) {
            self.abandoned.push(leg.replica.clone());
        }
        out.push(Action::LegDrop { leg: id, reason });
        // Its ID may be reused for another leg.
        self.forget_leg(id);
    }

    /// Forgets everything that a leg has completed.
    fn forget_leg(&mut self, id: LegId) {
        self.host.forget_leg(id);
        self.copies.forget_leg(id);
        self.copies.forget_holes(id);
        self.repairs.forget_leg(id);
        self.regions.forget_leg(id);
        self.forget_flushed(id);
        self.forget_snapshot_flush(id);
        self.forget_expand_flush(id);
        self.legs.reap(id);
        self.update_expected();
    }

    pub(crate) fn apply_update_answer(
        &mut self,
        now: Nanos,
        update: UpdateId,
        outcome: UpdateOutcome,
        out: &mut Vec<Action>,
    ) {
        // No host waits for a catch-up, so it is retried less often during an outage of the store.
        let pause = if self.gate.is_settled() { self.options.grace_ns } else { self.options.update_retry_ns };
        let before = self.gate.config.clone();
        let was_ahead = self.gate.is_ahead_of_record();
        let mut result = self.gate.answer(update, outcome, now.saturating_add(pause));
        if matches!(result, UpdateResult::Unsettled { unknown: true }) {
            out.push(Action::Event(Event::UpdateUnknown { update }));
            if injected!(self.options, Rule07AssumeCommitted) {
                result = self.gate.record(self.gate.sent().len());
            }
        }
        match result {
            UpdateResult::Confirmed => self.store_responded(now),
            UpdateResult::Recorded(reason) => {
                self.store_responded(now);
                if was_ahead && !self.gate.is_ahead_of_record() {
                    out.push(Action::Event(Event::RecordCaughtUp));
                }
                self.recorded(reason, &before, out);
            }
            UpdateResult::Superseded(current) => {
                self.stop(StopReason::Superseded { current: current.version() }, out);
            }
            UpdateResult::Unsettled { .. } | UpdateResult::Ignored => {}
        }
    }

    /// Acts on an update that the store has applied. `before` is the configuration that was committed until now.
    fn recorded(&mut self, reason: UpdateReason, before: &Config, out: &mut Vec<Action>) {
        if reason == UpdateReason::Expand {
            self.expansion_recorded();
        }
        if self.gate.config == *before {
            // The superblocks have committed the update already. They now learn that the record must have it (missing
            // record, rule 21).
            self.meta.refresh();
        } else {
            self.committed(out);
        }
        // Checkpoints that were reported while a join was pending did not include the new replica.
        if reason == UpdateReason::Join && self.record() != self.gate.config {
            out.push(Action::Event(Event::Checkpointed));
        }
        // The operation ends after `ConfigChanged`, so that the driver sees the new record before the result.
        match reason {
            UpdateReason::Snapshot => self.snapshot_recorded(out),
            UpdateReason::Revert => self.revert_recorded(out),
            UpdateReason::Close => self.closed(out),
            _ => {}
        }
    }

    /// Adapts the legs to a new committed configuration.
    fn committed(&mut self, out: &mut Vec<Action>) {
        let config = self.gate.config.clone();
        let joined = self.legs.mask(|l| l.role == Role::Admitted && config.in_sync.contains(&l.replica));
        if !joined.is_empty() {
            self.refresh_grace(self.now); // Legs that were lost together get a full grace window from now.
        }
        self.absent.retain(|replica| self.gate.requires(replica));
        let gone = self.legs.mask(|l| !self.gate.requires(&l.replica)).and(self.lease.required);
        if !gone.is_empty() {
            self.meta.note_removal();
        }
        for id in gone.iter() {
            // Recorded before the drop, which may free the leg.
            self.note_gone(id);
            self.drop_leg(id, out);
        }
        for leg in self.legs.iter_mut().filter(|l| joined.contains(l.id)) {
            leg.role = Role::Member;
            out.push(Action::Event(Event::Joined { leg: leg.id, replica: leg.replica.clone() }));
        }
        // Regions that may differ need a generation under the new record before acknowledgements resume (rule 9).
        self.advance_stamps();
        // Acknowledgements stop waiting for removed legs here, but stay blocked until the survivors have stored the
        // record (record before acknowledgement, rule 6).
        self.update_expected();
        self.meta.outdate();
        out.push(Action::Event(Event::ConfigChanged { config: Box::new(config) }));
    }
}
