//! Opens a volume: turns the membership record into the parameters of a mirror that may serve I/O (monotonic
//! configuration, rule 8; lineage, rule 11; open sequence, rule 15; missing record, rule 21; a majority keeps serving,
//! rule 33).
//!
//! *Flow.*
//! ```text
//! Start ─▶ read record ─▶ CAS to the next epoch, g+1 ─▶ activate S (and R) ─▶ connect ─▶ bitmaps ─▶ CAS sets ─▶ Ready
//!              ▲  rejected: record changed  │                  │ retry until enough or timeout
//!              └────────────────────────────┘                  ▼
//!                                                            Failed
//! ```
//! The epoch is raised *before* any replica is activated, so that an older opener that is still running fails at the
//! membership store. A replica is used only after its activation has ended and drained the sessions of older engines,
//! so no late write can reach it. Replicas that were not activated are removed from `S` before `Ready`, and therefore
//! before any I/O completes. A replica outside `S` is never a source.
//!
//! A clean record stays clean until the update of the sets, which is then sent even if no set changes. An open that
//! fails or crashes earlier has written nothing, and leaves the volume clean (a way out, rule 37).
//!
//! After an unclean shutdown, replicas may differ where writes were in flight. Their write-intent bitmaps identify
//! these regions (rule 18), and are read only after the activations (see `bits`, and `reread` for retries). The
//! union of the bitmaps gives the mirror's dirty regions, and a region whose state is unknown counts as dirty. Replicas
//! with an unreadable bitmap move to `R` for a full rebuild, if `S` may shrink that far. Without any bitmap, available
//! mode keeps one activated replica in `S` and moves the others to `R`. Strict mode keeps them all in `S` and treats
//! every region as dirty. All of them have every acknowledged
//! write, so each remains a valid source if the engine crashes meanwhile. After a clean close, the replicas are
//! identical and their bitmaps are ignored.
//!
//! Superblocks are read at every open, and a rolled-back replica is not used as a source (rollback detection, rule 24;
//! see `verify`). They may show ejections that the record lacks. `S` then means the newest set, half of which must be
//! read after an unclean shutdown (a majority keeps serving, rule 33; see `quorum`). The volume's owner can also reopen
//! it without the membership store (see `reopen`).
//!
//! *The old engine's read lease* (rule 16). An old engine may still serve reads from a replica on which it was not
//! fenced, but only while every replica in `S` confirms its lease. An activated replica no longer confirms that lease.
//! No wait is needed if all of `S` is activated, after a clean close, or if all older engines are known to have
//! terminated. Otherwise, the sets are decided only after the lease and a margin have elapsed since the activated
//! in-sync replicas last completed a command ([`ReplicaFacts::idle_ns`]), or since the first of them was activated,
//! whichever is earlier (ADR 44). The wait comes *before* the update of the sets. If a smaller `S` were recorded
//! first and this engine were then replaced, its successor could activate all of the smaller `S` and skip the wait,
//! while the old engine's lease is still valid. The wait ends early if the remaining replicas are activated.
//!
//! *Invariants.* At most one membership update is in flight. An update with an unknown outcome is resent unchanged
//! until the membership store responds (rule 7). `Ready` or `Failed` is emitted once, as the last action.
//!
//! *Failures.* A missing record results in `Failed(NoMembershipRecord)`, because it does not imply a new volume
//! (rule 21). A newer epoch anywhere results in `Failed(Superseded)`. Too few replicas within `give_up_ns` result in
//! `Failed(NoMember)`. The epoch stays raised, which is harmless because the next opener raises it again. The driver
//! retries with a new incarnation ID or reports the error.
//!
//! *Driver requirements.* Every request gets one response within the driver's own timeout. The driver reconnects a leg
//! that has `up: false` in `Ready`, and reports it to the mirror with `LegBack`.
//!
//! # Example
//! An engine of epoch 4 has crashed with `S` = {A, B, C}, and C's node is down. The opener reads the record and raises
//! the epoch to 5. It activates A and B, connects to them, and reads their bitmaps, in which region 7 is set. C was not
//! activated, so the opener waits until the old read lease has expired. It then records `S` = {A, B}, and emits `Ready`
//! with region 7 dirty.

mod bits;
mod decide;
pub mod force;
mod power;
mod quorum;
pub mod recover;
mod reopen;
mod reread;
mod types;
mod verify;

use std::collections::{BTreeMap, BTreeSet};

pub use quorum::witnesses_needed;
pub use types::*;

use self::bits::MemberBits;
use self::power::Recorded;
use crate::LEGS_MAX;
use crate::events::{LegId, Nanos, UpdateId, UpdateOutcome};
use crate::format::{RegionBits, Superblock};
use crate::invariants::{Violation, ensure};
use crate::membership::record::{Config, Epoch, ReplicaId};
use crate::mirror::params::{LegInit, OpenParams, Options};

#[derive(Debug)]
enum Phase {
    New,
    Reading { retry_at: Option<Nanos> },
    Raising(Cas),
    Promoting,
    Connecting { until: Nanos },
    ReadingBits { until: Nanos },
    Deciding(Cas),
    Finished,
}

/// A membership update that is retried until its outcome is known.
#[derive(Debug)]
struct Cas {
    id: UpdateId,
    base: Config,
    next: Config,
    /// Time of the next retry. `None` while a request is in flight.
    retry_at: Option<Nanos>,
}

#[derive(Debug, Default)]
struct Candidate {
    promoted: bool,
    /// Time of the activation, if `promoted` is set.
    fenced_at: Nanos,
    /// The idle time that the replica reported then. A later activation does not change it.
    idle_ns: Nanos,
    facts: ReplicaFacts,
    unusable: bool,
    retry_at: Option<Nanos>,
    /// A repeated activation is in flight.
    is_requested: bool,
    /// The replica was reactivated, and the next round connects its leg again.
    reconnects: bool,
}

/// The state of the activations of an in-sync set.
#[derive(Debug, Clone, Copy, Default)]
struct Members {
    promoted: usize,
    /// Replicas that may still be activated, and that the driver has not reported as unreachable.
    awaited: usize,
}

/// The state machine that opens a volume. See the module documentation.
#[derive(Debug)]
pub struct Opener {
    params: OpenerParams,
    phase: Phase,
    /// The record as last committed by this opener.
    config: Option<Config>,
    /// The record with the newest sets in the superblocks. Set once they were read.
    newest: Option<Config>,
    /// Number of activated replicas below which it is pointless to read superblocks again.
    promoted_min: usize,
    /// Why the opener waits for those replicas.
    short_of: Option<Shortfall>,
    /// The in-sync replicas are identical and flushed.
    was_clean: bool,
    /// The last engine that may have served I/O recorded a clean close, so the record has all of its ejections.
    follows_clean_close: bool,
    /// The epoch of the last checkpoint in the record, if the record is clean.
    closed_in: Option<Epoch>,
    /// The previous owner of the record and all engines before it are known to have terminated.
    follows_dead: bool,
    candidates: BTreeMap<ReplicaId, Candidate>,
    /// The wait for the old engine's lease has been reported.
    lease_wait_reported: bool,
    legs: Vec<LegInit>,
    connected: u32,
    /// Epoch of the last engine that may have served I/O.
    served: Option<Epoch>,
    bits: BTreeMap<ReplicaId, MemberBits>,
    /// Cache state recorded in the superblocks of the in-sync replicas.
    recorded: BTreeMap<ReplicaId, Recorded>,
    hosts_must_detach: bool,
    /// Superblocks of the in-sync replicas.
    superblocks: BTreeMap<ReplicaId, Superblock>,
    /// Superblocks that arrived after their read had timed out. Only their checkpoints are used.
    late_superblocks: BTreeMap<ReplicaId, Superblock>,
    /// Replicas with an unreadable superblock slot, which may have held their newest superblock.
    partly_read: BTreeSet<ReplicaId>,
    inherited: Option<RegionBits>,
    give_up_at: Nanos,
    next_cas: u64,
}

impl Opener {
    /// A new opener; the first input is [`OpenInput::Start`].
    #[must_use]
    pub fn new(params: OpenerParams) -> Self {
        Self {
            params,
            phase: Phase::New,
            config: None,
            newest: None,
            promoted_min: 0,
            short_of: None,
            was_clean: false,
            follows_clean_close: false,
            closed_in: None,
            follows_dead: false,
            candidates: BTreeMap::new(),
            lease_wait_reported: false,
            legs: Vec::new(),
            connected: 0,
            served: None,
            bits: BTreeMap::new(),
            recorded: BTreeMap::new(),
            hosts_must_detach: false,
            superblocks: BTreeMap::new(),
            late_superblocks: BTreeMap::new(),
            partly_read: BTreeSet::new(),
            inherited: None,
            give_up_at: Nanos::MAX,
            next_cas: 0,
        }
    }

    /// Whether `Ready` or `Failed` has been emitted.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        matches!(self.phase, Phase::Finished)
    }

    /// Returns the value for [`OpenerParams::unserved`] of the next attempt, in case this attempt fails.
    #[must_use]
    pub fn unserved_epoch(&self) -> Option<UnservedEpoch> {
        let raised = self.config.as_ref()?.epoch;
        self.served.map(|served| UnservedEpoch { served, raised, clean: self.follows_clean_close })
    }

    /// Whether no earlier engine can still serve I/O. If so and this attempt fails, its engine belongs in
    /// `dead_engines` of the next attempt. Valid once the epoch has been raised.
    #[must_use]
    pub fn follows_dead(&self) -> bool {
        self.follows_dead
    }

    /// Processes one input and appends the resulting actions.
    pub fn apply(&mut self, now: Nanos, input: OpenInput, out: &mut Vec<OpenAction>) {
        if self.is_finished() {
            return;
        }
        match input {
            OpenInput::Start => self.apply_start(now, out),
            OpenInput::RecordRead { result } => self.apply_record(now, result, out),
            OpenInput::CasAnswer { cas, outcome } => self.apply_cas(now, cas, outcome, out),
            OpenInput::Promoted { replica, result } => self.apply_promoted(now, &replica, result, out),
            OpenInput::Connected { leg, up } => self.apply_connected(now, leg, up, out),
            OpenInput::MetaRead { leg, result } => self.apply_meta_read(now, leg, result, out),
            OpenInput::Tick => {}
        }
        self.advance(now, out);
        if !self.is_finished() {
            out.push(OpenAction::WakeAt { at: self.next_deadline().max(now) });
        }
    }

    /// Checks the state between two inputs.
    ///
    /// # Errors
    /// Returns the first violated invariant.
    pub fn check_invariants(&self) -> Result<(), Violation> {
        if let Phase::Raising(cas) | Phase::Deciding(cas) = &self.phase {
            ensure(cas.base.check_successor(&cas.next).is_ok(), "an update is a valid successor (rules 6 and 8)")?;
        }
        let Some(config) = self.config.as_ref().filter(|_| !self.is_finished()) else {
            let is_early = self.is_finished() || self.candidates.is_empty();
            return ensure(is_early, "no replica is activated before the epoch is committed (rule 15)");
        };
        let is_own = config.engine_incarnation == self.params.engine_incarnation;
        ensure(is_own, "the raised record names this engine (rule 15)")?;
        let sets = self.newest.as_ref().unwrap_or(config);
        let are_fenced = self.legs.iter().all(|leg| self.is_promoted(&leg.replica));
        ensure(are_fenced, "only activated replicas are used (rule 13)")?;
        match &self.phase {
            Phase::Connecting { until } => {
                let promoted = self.count_members(sets).promoted;
                ensure(promoted >= members_needed(sets), "enough in-sync replicas are activated (rule 15)")?;
                let is_fenced = promoted == sets.in_sync.len() || self.was_clean || self.follows_dead;
                let earliest =
                    self.old_lease_end(sets).map(|end| end.saturating_add(self.params.waits.connect_wait_ns));
                let has_waited = earliest.is_some_and(|earliest| earliest <= *until);
                ensure(is_fenced || has_waited, "the open waits for the old engine's read lease (rule 16)")
            }
            Phase::Deciding(cas) => {
                ensure(!cas.next.clean, "the record is unclean before any write is possible (rule 15)")?;
                let may_stay = |replica| sets.in_sync.contains(replica) && self.is_promoted(replica);
                ensure(cas.next.in_sync.iter().all(may_stay), "only activated replicas stay in sync (rule 15)")
            }
            _ => Ok(()),
        }
    }

    fn apply_start(&mut self, now: Nanos, out: &mut Vec<OpenAction>) {
        if matches!(self.phase, Phase::New) {
            self.give_up_at = now.saturating_add(self.params.waits.give_up_ns);
            if self.params.log.is_some() {
                return self.start_from_log(out);
            }
            self.phase = Phase::Reading { retry_at: None };
            out.push(OpenAction::ReadRecord);
        }
    }

    fn apply_record(&mut self, now: Nanos, result: Result<Config, RecordError>, out: &mut Vec<OpenAction>) {
        if !matches!(self.phase, Phase::Reading { .. }) {
            return;
        }
        match result {
            Ok(record) => self.raise(record, out),
            Err(RecordError::NotFound) => self.fail(OpenError::NoMembershipRecord, out),
            Err(RecordError::Unavailable) => {
                self.phase = Phase::Reading { retry_at: Some(now.saturating_add(self.params.waits.retry_ns)) };
            }
        }
    }

    /// Requests an update that raises the epoch of `record` by one. This must be the first step of an open (rule 15).
    fn raise(&mut self, record: Config, out: &mut Vec<OpenAction>) {
        if let Err(error) = self.check_record(&record) {
            self.fail(error, out);
            return;
        }
        let mut next = record.clone();
        next.epoch = record.epoch.next();
        next.engine_incarnation = self.params.engine_incarnation.clone();
        // The configuration number must stay, or it would hide an ejection that only the superblocks have (rule 33).
        if (1..record.min_in_sync).contains(&self.params.min_in_sync) {
            next.min_in_sync = self.params.min_in_sync;
        }
        if let Some(previous) = &self.params.previous {
            next.keep_checkpoints(previous);
        }
        let checkpoint_epoch = record.checkpoints.values().map(|checkpoint| checkpoint.epoch).max();
        self.closed_in = record.clean.then_some(checkpoint_epoch.unwrap_or_default());
        self.was_clean = record.clean;
        self.follows_dead = self.params.dead_engines.contains(&record.engine_incarnation);
        let unserved = self.params.unserved.filter(|v| v.raised == record.epoch);
        self.served = Some(unserved.map_or(record.epoch, |v| v.served));
        self.follows_clean_close = record.clean || unserved.is_some_and(|v| v.clean);
        let cas = self.send_cas(record, next, out);
        self.phase = Phase::Raising(cas);
    }

    fn check_record(&self, record: &Config) -> Result<(), OpenError> {
        record.check()?;
        if let Some(expected) = &self.params.lineage
            && *expected != record.lineage
        {
            return Err(OpenError::Lineage { expected: expected.clone(), found: record.lineage.clone() });
        }
        let replicas = record.in_sync.len() + record.rebuilding.len();
        // Checked before the epoch is raised, so that a record that the mirror cannot serve does not fence a running
        // engine.
        if replicas > LEGS_MAX {
            return Err(OpenError::TooManyReplicas(replicas));
        }
        Ok(())
    }

    fn send_cas(&mut self, base: Config, next: Config, out: &mut Vec<OpenAction>) -> Cas {
        let id = UpdateId(self.next_cas);
        self.next_cas += 1;
        out.push(OpenAction::DoCas { cas: id, expect: base.version(), next: next.clone() });
        Cas { id, base, next, retry_at: None }
    }

    fn apply_cas(&mut self, now: Nanos, id: UpdateId, outcome: UpdateOutcome, out: &mut Vec<OpenAction>) {
        let (Phase::Raising(cas) | Phase::Deciding(cas)) = &mut self.phase else { return };
        if cas.id != id || cas.retry_at.is_some() {
            return;
        }
        let next_version = cas.next.version();
        match outcome {
            UpdateOutcome::Committed => self.cas_committed(out),
            // An earlier attempt has committed. This arm must come first, or the next arm would mistake this opener's
            // own update for that of another engine.
            UpdateOutcome::Refused { current } if current.version() == next_version => self.cas_committed(out),
            UpdateOutcome::Refused { current } if current.version() != cas.base.version() => {
                self.cas_lost(current, out);
            }
            // The outcome is unknown, or the update was rejected although the version is unchanged. Retry to settle it
            // (unknown outcomes, rule 7).
            UpdateOutcome::Refused { .. } | UpdateOutcome::Unknown => {
                cas.retry_at = Some(now.saturating_add(self.params.waits.retry_ns));
            }
        }
    }

    /// Handles a concurrent change of the record. Until this opener's epoch is committed, the old engine may still
    /// update the record. In that case, the opener tries again to raise the epoch, starting from the updated record.
    fn cas_lost(&mut self, current: Config, out: &mut Vec<OpenAction>) {
        let Phase::Raising(cas) = &self.phase else {
            self.fail(OpenError::Superseded, out);
            return;
        };
        let same_engine = current.epoch == cas.base.epoch && current.engine_incarnation == cas.base.engine_incarnation;
        // A lower configuration number indicates a stale record (missing record, rule 21).
        if same_engine && current.config_number >= cas.base.config_number {
            self.raise(current, out);
        } else {
            self.fail(OpenError::Superseded, out);
        }
    }

    fn cas_committed(&mut self, out: &mut Vec<OpenAction>) {
        match std::mem::replace(&mut self.phase, Phase::Promoting) {
            Phase::Deciding(cas) => {
                self.config = Some(cas.next);
                self.ready(out);
            }
            Phase::Raising(cas) => {
                let event = OpenEvent::EpochRaised { epoch: cas.next.epoch, was_clean: self.was_clean };
                out.push(OpenAction::Event(event));
                // Replicas are fenced only after the epoch has committed, so that no two engines can activate them with
                // the same epoch.
                self.promote_all(&cas.next, out);
                self.config = Some(cas.next);
            }
            other => self.phase = other,
        }
    }

    fn promote_all(&mut self, config: &Config, out: &mut Vec<OpenAction>) {
        for replica in config.in_sync.iter().chain(&config.rebuilding) {
            self.candidates.insert(replica.clone(), Candidate::default());
            out.push(promote(&self.params.options, config, replica));
        }
    }

    fn apply_promoted(
        &mut self,
        now: Nanos,
        replica: &ReplicaId,
        result: Result<ReplicaFacts, PromoteError>,
        out: &mut Vec<OpenAction>,
    ) {
        let Some(candidate) = self.candidates.get_mut(replica) else { return };
        candidate.is_requested = false;
        if candidate.promoted {
            return self.apply_promoted_again(now, replica, result, out);
        }
        if !matches!(self.phase, Phase::Promoting) {
            // The response is too late for this round. It is requested again if the opener needs another round.
            candidate.retry_at = Some(now);
            return;
        }
        match result {
            Ok(facts) => {
                candidate.promoted = true;
                candidate.fenced_at = now;
                candidate.idle_ns = facts.idle_ns;
                candidate.facts = facts;
                out.push(OpenAction::Event(OpenEvent::Promoted { replica: replica.clone() }));
            }
            Err(PromoteError::Newer) => self.fail(OpenError::Superseded, out),
            Err(error) => {
                candidate.unusable = error == PromoteError::Unusable;
                if error == PromoteError::Unreachable {
                    candidate.retry_at = Some(now.saturating_add(self.params.waits.retry_ns));
                }
                out.push(OpenAction::Event(OpenEvent::NotPromoted { replica: replica.clone(), error }));
            }
        }
    }

    fn apply_connected(&mut self, now: Nanos, leg: LegId, up: bool, out: &mut Vec<OpenAction>) {
        if !matches!(self.phase, Phase::Connecting { .. }) {
            return self.apply_connected_again(now, leg, up, out);
        }
        // The limit keeps an invalid ID from overflowing the shift. Such an ID matches no leg below.
        let bit = 1u32 << leg.0.min(31);
        if let Some(init) = self.legs.iter_mut().find(|l| l.leg == leg)
            && self.connected & bit == 0
        {
            self.connected |= bit;
            init.up = up;
        }
    }

    /// Performs the steps that the current time or the last response has made possible.
    fn advance(&mut self, now: Nanos, out: &mut Vec<OpenAction>) {
        match &mut self.phase {
            Phase::Reading { retry_at } if retry_at.is_some_and(|at| at <= now) => {
                *retry_at = None;
                out.push(OpenAction::ReadRecord);
            }
            Phase::Raising(cas) | Phase::Deciding(cas) if cas.retry_at.is_some_and(|at| at <= now) => {
                cas.retry_at = None;
                cas.id = UpdateId(self.next_cas);
                self.next_cas += 1;
                out.push(OpenAction::DoCas { cas: cas.id, expect: cas.base.version(), next: cas.next.clone() });
            }
            Phase::Promoting => self.advance_promoting(now, out),
            _ => {}
        }
        if let Phase::Connecting { until } = self.phase
            && (until <= now || self.connected.count_ones() as usize == self.legs.len())
        {
            // Bitmaps are read only after fencing, because the old engine could change them until then (rule 15).
            self.read_bits(now, out);
        }
        if let Phase::ReadingBits { until } = self.phase {
            if until <= now || self.all_bits_are_read() {
                return self.conclude(now, out);
            } else {
                self.promote_again(now, out);
            }
        }
        // The timeout is checked last, so that an input that completes the open is not discarded.
        if !self.is_finished() && self.give_up_at <= now {
            let reason = self.timeout_reason();
            self.fail(reason, out);
        }
    }

    fn advance_promoting(&mut self, now: Nanos, out: &mut Vec<OpenAction>) {
        if self.peers_awaited_until().is_some_and(|until| until <= now) {
            // The lease must expire before a smaller `S` is recorded, or the next opener would skip the wait (rule 16).
            match self.lease_end().filter(|end| *end > now) {
                None => return self.connect_all(now, out),
                Some(until) if !std::mem::replace(&mut self.lease_wait_reported, true) => {
                    out.push(OpenAction::Event(OpenEvent::LeaseWait { until }));
                }
                Some(_) => {}
            }
        }
        let Some(config) = &self.config else { return };
        let lacks_replicas = self.peers_awaited_until().is_none();
        for (replica, candidate) in &mut self.candidates {
            // An operator can make a replica usable again, for example by importing its disk (a way out, rule 37).
            if lacks_replicas && candidate.unusable && !candidate.promoted && !candidate.is_requested {
                candidate.retry_at.get_or_insert(now.saturating_add(self.params.waits.promote_wait_ns));
            }
            if candidate.retry_at.is_some_and(|at| at <= now) {
                candidate.retry_at = None;
                candidate.is_requested = true;
                out.push(promote(&self.params.options, config, replica));
            }
        }
    }

    /// Returns when the wait for further activations ends, or `None` while too few replicas are activated.
    fn peers_awaited_until(&self) -> Option<Nanos> {
        let sets = self.sets()?;
        let members = self.count_members(sets);
        let promoted = self.candidates.values().filter(|c| c.promoted).count();
        if members.promoted < members_needed(sets) || promoted < self.promoted_min {
            return None;
        }
        let wait = if members.awaited == 0 { 0 } else { self.params.waits.promote_wait_ns };
        self.fences(sets).map(|c| c.fenced_at.saturating_add(wait)).min()
    }

    fn is_promoted(&self, replica: &ReplicaId) -> bool {
        self.candidates.get(replica).is_some_and(|candidate| candidate.promoted)
    }

    /// Returns the activated replicas of the in-sync set.
    fn fences<'a>(&'a self, config: &'a Config) -> impl Iterator<Item = &'a Candidate> {
        config.in_sync.iter().filter_map(|replica| self.candidates.get(replica)).filter(|c| c.promoted)
    }

    fn count_members(&self, config: &Config) -> Members {
        let is_awaited = |replica: &&ReplicaId| {
            let is_open = self.candidates.get(*replica).is_some_and(|c| !c.promoted && !c.unusable);
            is_open && !self.params.unreachable.contains(*replica)
        };
        Members { promoted: self.fences(config).count(), awaited: config.in_sync.iter().filter(is_awaited).count() }
    }

    /// Connects the activated replicas that have no leg yet, or were reactivated.
    fn connect_all(&mut self, now: Nanos, out: &mut Vec<OpenAction>) {
        let Some(config) = &self.config else { return };
        self.phase = Phase::Connecting { until: now.saturating_add(self.params.waits.connect_wait_ns) };
        for replica in config.in_sync.iter().chain(&config.rebuilding) {
            let Some(candidate) = self.candidates.get_mut(replica).filter(|c| c.promoted) else { continue };
            if let Some(init) = self.legs.iter().find(|init| init.replica == *replica) {
                if std::mem::take(&mut candidate.reconnects) {
                    self.connected &= !(1u32 << init.leg.0.min(31));
                    out.push(OpenAction::Connect { leg: init.leg, replica: replica.clone() });
                }
                continue;
            }
            let leg = LegId(u32::try_from(self.legs.len()).unwrap_or(u32::MAX));
            self.legs.push(LegInit {
                leg,
                replica: replica.clone(),
                local: self.params.local.contains(replica),
                up: false,
                instance: candidate.facts.instance.clone(),
                changed: false,
                rolled_back: false,
            });
            out.push(OpenAction::Connect { leg, replica: replica.clone() });
        }
    }

    fn ready(&mut self, out: &mut Vec<OpenAction>) {
        // Computed first, because it depends on `self.config`, which is taken below.
        let geometry = self.geometry();
        let Some(config) = self.config.take() else { return };
        self.phase = Phase::Finished;
        // A disconnected rebuild target is filtered out below, and the driver adds it later. A disconnected in-sync
        // replica is kept, because every in-sync replica needs a leg.
        let legs = std::mem::take(&mut self.legs);
        let meta = self.meta_init(geometry, &config, &legs);
        let is_used =
            |l: &LegInit| config.in_sync.contains(&l.replica) || (l.up && config.rebuilding.contains(&l.replica));
        let legs = legs.into_iter().filter(is_used).collect();
        out.push(OpenAction::Ready(Box::new(OpenParams {
            volume: self.params.volume.clone(),
            block_size: self.params.block_size,
            num_blocks: config.size_blocks,
            config,
            log: self.params.log.take(),
            legs,
            meta,
            flushed: self.was_clean,
            hosts_must_detach: self.hosts_must_detach,
            options: self.params.options,
        })));
    }

    fn fail(&mut self, reason: OpenError, out: &mut Vec<OpenAction>) {
        self.phase = Phase::Finished;
        out.push(OpenAction::Failed { reason });
    }

    fn timeout_reason(&self) -> OpenError {
        match (&self.phase, self.sets(), &self.short_of) {
            (Phase::Promoting, _, Some(shortfall)) => OpenError::NoQuorum(shortfall.clone()),
            (Phase::Promoting, Some(sets), None) => {
                OpenError::NoMember { promoted: self.count_members(sets).promoted, needed: members_needed(sets) }
            }
            _ => OpenError::MembershipStoreTimeout,
        }
    }

    fn next_deadline(&self) -> Nanos {
        let phase = match &self.phase {
            Phase::Reading { retry_at } => *retry_at,
            Phase::Raising(cas) | Phase::Deciding(cas) => cas.retry_at,
            Phase::Promoting => self.next_promote_deadline(),
            Phase::Connecting { until } => Some(*until),
            Phase::ReadingBits { until } => self.next_read().into_iter().chain([*until]).min(),
            Phase::New | Phase::Finished => None,
        };
        phase.unwrap_or(Nanos::MAX).min(self.give_up_at)
    }

    fn next_promote_deadline(&self) -> Option<Nanos> {
        let retry = self.candidates.values().filter_map(|c| c.retry_at).min();
        // With too few replicas, the end of the wait changes nothing, so only retries matter.
        let wait = self.peers_awaited_until().map(|until| until.max(self.lease_end().unwrap_or(0)));
        retry.into_iter().chain(wait).min()
    }
}

/// Returns the minimum number of replicas needed to open: `minInSync`, capped at the size of `S`.
fn members_needed(config: &Config) -> usize {
    config.members_min().min(config.in_sync.len())
}

fn promote(options: &Options, config: &Config, replica: &ReplicaId) -> OpenAction {
    #[allow(unused_mut)]
    let mut head = config.tree.head.clone();
    #[cfg(feature = "injected-bugs")]
    if options.bug == Some(crate::InjectedBug::Rule19PromotesAnyHead) {
        head = None;
    }
    let _ = options;
    OpenAction::Promote {
        replica: replica.clone(),
        epoch: config.epoch,
        engine_incarnation: config.engine_incarnation.clone(),
        head,
        member: config.in_sync.contains(replica),
        confirmed: config.checkpoints.get(replica).copied(),
    }
}
