//! Slow replicas: moves reads away from them, and then takes them out of the write path (the faulty side leaves,
//! rule 34).
//!
//! Every leg adds up the latencies of its host I/O. Once per window, the mirror compares each leg with its peers
//! ([`compare`]), and keeps a score ([`history`]). All legs receive the same writes, so only writes can justify an
//! ejection. A replica that does not answer at all is the concern of [`crate::membership::straggler`].
//!
//! *The trial.* When hosts saturate a volume, the whole queue forms at the slowest replica, even if that is only
//! slightly slower than the others. Its latency is then many times theirs, but ejecting it would gain nothing. The
//! mirror therefore tests the peers first. While a write waits for the suspect, they repeat it, until they carry
//! [`SLOW_FACTOR`] times the suspect's load. The suspect is slow only if they are still that much faster. Rebuilds pause
//! meanwhile, because they load their sources and targets unevenly.
//!
//! *Returning.* A replica that left as slow or hung and is added again first receives only probes, which delay no host. It then
//! stands a short trial before anything is copied to it. If it fails either test, it is dropped. A replica that the
//! volume needs for its majority skips both.
//!
//! *Invariants.* A slow leg leaves only if the other in-sync replicas that are connected and not suspect are a majority
//! of the requested count and satisfy `minInSync`. A repeated write counts as not completed on that leg, as after a
//! reconnection, so it ends before the host's command does. Only a trial or probing sets a timer. Other windows end at
//! the next full pass, which the check for hung legs causes while I/O is in flight.
//!
//! *Failures.* The record of which replicas left as slow ends with the engine. The next engine finds them again.

mod compare;
mod history;

use crate::LEGS_MAX;
use crate::events::{Action, BlockRange, DropReason, Event, IoId, LegId, Nanos, Op, Payload};
use crate::io::host::HostOp;
use crate::membership::record::ReplicaId;
use crate::mirror::legs::{Leg, LegMask, Owner, Role};
use crate::mirror::{Lifecycle, Mirror};
use crate::slow::compare::{Finding, Peer, Reference, SAMPLES_MIN, SLOW_FACTOR, Tally, compare};
pub(crate) use crate::slow::history::Departure;
use crate::slow::history::{Conclusion, History};

/// Number of windows for which a few writes are collected before they are discarded.
const WRITE_WINDOWS_MAX: u64 = 8;
/// Maximum number of probes per leg and window. It is enough to meet a loss on a link that drops one packet in 100.
const PROBES_MAX: u32 = 128;
/// Indexes into [`Gauge::tallies`]. Flushes count as writes.
const WRITES: usize = 0;
const READS: usize = 1;

/// The measurements of one leg.
#[derive(Default)]
pub(crate) struct Gauge {
    tallies: [Tally; 2],
    /// Probes sent in this window.
    probes: u32,
    /// Added to the leg's rank as a source of reads, where the lowest rank wins.
    pub(crate) read_penalty: u64,
    history: History,
}

impl Gauge {
    /// Records a successful host I/O or probe.
    #[inline(always)]
    pub(crate) fn record(&mut self, reads: bool, latency: Nanos) {
        self.tallies[usize::from(reads)].add(latency);
    }
}

/// Omits the tallies, because the model checker distinguishes states by this output.
impl std::fmt::Debug for Gauge {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gauge").field("history", &self.history).finish_non_exhaustive()
    }
}

/// The state of the comparison that is common to all legs.
#[derive(Debug, Default)]
pub(crate) struct Slowness {
    /// Start of the current window, and of the collection of writes, which may span several windows.
    window_began: Nanos,
    writes_began: Nanos,
    /// Legs that receive only probes.
    pub(crate) probed: LegMask,
    /// Legs that are on trial.
    pub(crate) on_trial: LegMask,
    /// Replicas that left as slow or hung and have not rejoined, oldest first.
    left: Vec<(ReplicaId, Departure)>,
    /// A block that a host has written. A probe of a block that is not allocated would not reach the disk.
    written_lba: u64,
}

impl Slowness {
    /// Whether a leg is probed or on trial.
    pub(crate) fn is_testing(&self) -> bool {
        !self.probed.or(self.on_trial).is_empty()
    }

    fn departure_of(&self, replica: &ReplicaId) -> Option<Departure> {
        self.left.iter().find(|(known, _)| known == replica).map(|(_, departure)| *departure)
    }
}

/// Whether a leg receives host writes and is not leaving.
fn is_compared(leg: &Leg) -> bool {
    leg.is_up() && leg.eject.is_none() && (leg.role == Role::Member || leg.is_mirrored_rebuild_target())
}

impl Mirror {
    /// Records that a replica has made an I/O wait `queued` nanoseconds for its share of a disk (ADR 106). The driver calls this before
    /// it reports the I/O's success. The time makes the replica neither slow nor hung, but reads still prefer other replicas.
    pub fn note_queued(&mut self, id: LegId, io: IoId, queued: Nanos) {
        let Some((_, entry)) = self.io.get(io, id) else { return };
        let is_host_write = !entry.reads && matches!(entry.owner, Owner::Host { .. });
        self.excuse_queue(id, entry.sent, queued);
        if let Some(leg) = self.legs.get_mut(id).filter(|_| is_host_write) {
            leg.gauge.tallies[WRITES].exclude(queued);
        }
    }

    /// Ends the window if it is over, and sends the probes that are due.
    pub(crate) fn pump_slowness(&mut self, out: &mut Vec<Action>) {
        let length = self.options.slow_window_ns;
        if length == 0 {
            return;
        }
        if self.now.saturating_sub(self.slowness.window_began) >= length {
            self.end_comparison_window(self.now / length, out);
        } else if self.slowness.is_testing() {
            self.list_tested_legs(); // One of them may have left.
        }
        if !self.slowness.probed.is_empty() {
            self.send_comparison_probes(out);
        }
    }

    /// Returns the end of the window, if a test waits for it.
    pub(crate) fn slowness_deadline(&self) -> Option<Nanos> {
        self.slowness.is_testing().then(|| self.slowness.window_began.saturating_add(self.options.slow_window_ns))
    }

    /// Starts probing a leg that was just added, if its replica left as slow and the volume does not need it.
    pub(crate) fn probe_if_returning(&mut self, id: LegId) {
        let Some(departure) = self.legs.get(id).and_then(|leg| self.slowness.departure_of(&leg.replica)) else {
            return;
        };
        let is_enabled = self.options.slow_window_ns > 0;
        if !is_enabled || !self.can_spare(id) || injected!(self.options, Rule34SlowRejoins) {
            return;
        }
        for leg in self.legs.iter_mut() {
            leg.gauge.tallies[READS] = Tally::default();
            leg.gauge.probes = 0;
            if leg.id == id {
                leg.gauge.history = History::returning(departure);
            }
        }
        self.slowness.window_began = self.now;
        self.list_tested_legs();
    }

    /// Whether a peer that has just completed a host command must repeat it for a trial.
    pub(crate) fn repeats_for_trial(&self, op: &HostOp, id: LegId) -> bool {
        let awaited = op.sent.and(self.slowness.on_trial);
        if awaited.is_empty() || !op.op.changes_blocks() || op.settled {
            return false;
        }
        let writes = |leg: &Leg| leg.gauge.tallies[WRITES].count;
        let load = awaited.iter().filter_map(|suspect| self.legs.get(suspect)).map(writes).max().unwrap_or(0);
        self.legs.get(id).is_some_and(|peer| {
            peer.is_source() && !peer.gauge.history.is_suspect() && writes(peer) < load.saturating_mul(SLOW_FACTOR)
        })
    }

    fn end_comparison_window(&mut self, window: u64, out: &mut Vec<Action>) {
        if let Some(write) = self.host.iter().find(|op| matches!(op.op, Op::Write { .. })) {
            self.slowness.written_lba = write.lba;
        }
        let has_rejoined = |replica: &ReplicaId| self.legs.iter().any(|leg| leg.replica == *replica && leg.is_source());
        self.slowness.left.retain(|(replica, _)| !has_rejoined(replica));
        // Writes come first, so that a trial that follows the probes does not end in the window in which it begins.
        if self.are_writes_collected() {
            self.compare_writes(window, out);
        }
        self.compare_reads(window, out);
        for leg in self.legs.iter_mut() {
            leg.gauge.read_penalty = u64::from(leg.gauge.history.repels_reads(window)) << 41;
        }
        self.slowness.window_began = self.now;
        self.list_tested_legs();
    }

    /// Whether the writes so far can be compared, or it is pointless to wait for more.
    fn are_writes_collected(&self) -> bool {
        let compared = || self.legs.iter().filter(|leg| is_compared(leg));
        let elapsed = self.now.saturating_sub(self.slowness.writes_began);
        compared().all(|leg| leg.gauge.tallies[WRITES].count >= SAMPLES_MIN)
            || compared().all(|leg| leg.gauge.tallies[WRITES].count == 0 && leg.changing == 0)
            || elapsed >= self.options.slow_window_ns.saturating_mul(WRITE_WINDOWS_MAX)
    }

    fn compare_writes(&mut self, window: u64, out: &mut Vec<Action>) {
        let elapsed = self.now.saturating_sub(self.slowness.writes_began);
        self.tally_outstanding_writes();
        // A peer without a mean may be the slowest of all.
        let are_all_measured =
            self.legs.iter().all(|leg| !leg.is_source() || leg.gauge.tallies[WRITES].mean().is_some());
        for id in self.legs.mask(|leg| !leg.is_failed()).iter() {
            let is_known = are_all_measured && self.legs.get(id).is_some_and(is_compared);
            let finding = if is_known { self.compare_leg(id, WRITES, elapsed, |_| true) } else { Finding::Unknown };
            let may_leave = self.can_spare(id);
            let conclusion =
                self.legs.get_mut(id).and_then(|leg| leg.gauge.history.note_writes(window, finding, may_leave));
            self.act_on_conclusion(id, conclusion, out);
        }
        self.restart_writes();
    }

    /// Counts a stall in the window in which it begins. That window would otherwise look normal, and would cancel the one
    /// in which the stall ends.
    fn tally_outstanding_writes(&mut self) {
        for entry in self.io.in_flight().filter(|entry| !entry.reads && matches!(entry.owner, Owner::Host { .. })) {
            for id in entry.legs.iter() {
                let Some(leg) = self.legs.get_mut(id) else { continue };
                leg.gauge.tallies[WRITES].add_wait(self.now.saturating_sub(entry.sent));
            }
        }
    }

    fn restart_writes(&mut self) {
        self.legs.iter_mut().for_each(|leg| leg.gauge.tallies[WRITES] = Tally::default());
        self.slowness.writes_began = self.now;
    }

    fn compare_reads(&mut self, window: u64, out: &mut Vec<Action>) {
        let elapsed = self.now.saturating_sub(self.slowness.window_began);
        let is_probing = !self.slowness.probed.is_empty();
        for leg in self.legs.iter_mut().filter(|leg| is_probing && leg.probing) {
            // Probes are sent one at a time, so a replica that has answered only a few was busy with them throughout. This
            // includes the peers, because the reference would otherwise omit the slowest of them.
            let tally = &mut leg.gauge.tallies[READS];
            while tally.count < SAMPLES_MIN {
                tally.add(elapsed / SAMPLES_MIN);
            }
        }
        for id in self.legs.mask(|leg| !leg.is_failed()).iter() {
            let Some(leg) = self.legs.get(id) else { continue };
            let was_probed = leg.gauge.history.is_probed();
            let finding = if was_probed {
                self.compare_leg(id, READS, elapsed, |_| true)
            } else if leg.local {
                // The local replica serves either all reads or none, so the read policy compares it with the others.
                self.legs.policy.note_local_mean(leg.gauge.tallies[READS].mean());
                Finding::Unknown
            } else {
                self.compare_leg(id, READS, elapsed, |peer| !peer.local)
            };
            let Some(leg) = self.legs.get_mut(id) else { continue };
            let conclusion = leg.gauge.history.note_reads(window, finding);
            if was_probed && leg.gauge.history.is_on_trial() {
                self.restart_writes();
            }
            self.act_on_conclusion(id, conclusion, out);
        }
        for leg in self.legs.iter_mut() {
            leg.gauge.tallies[READS] = Tally::default();
            leg.gauge.probes = 0;
        }
    }

    /// Compares one kind of I/O of a leg with that of the in-sync replicas that `counts` selects.
    fn compare_leg(&self, id: LegId, kind: usize, elapsed: Nanos, counts: fn(&Leg) -> bool) -> Finding {
        let Some(own) = self.legs.get(id) else { return Finding::Unknown };
        let mut peers = [Peer { mean: 0, local: false }; LEGS_MAX];
        let mut found = 0;
        for leg in self.legs.iter().filter(|leg| leg.id != id && leg.is_source() && counts(leg)) {
            let Some(mean) = leg.gauge.tallies[kind].mean() else { continue };
            peers[found] = Peer { mean, local: leg.local };
            found += 1;
        }
        let reference = if injected!(self.options, Rule34SlowAgainstFastest) {
            peers[..found].iter().min().map(|peer| Reference { mean: peer.mean, is_local_only: false })
        } else {
            Reference::of(&mut peers[..found], self.gate.config.in_sync.len() / 2 + 1)
        };
        compare(own.gauge.tallies[kind], reference, own.gauge.history.factor(), elapsed)
    }

    /// Whether enough fast in-sync replicas remain without this leg. That is unknown until the driver has reported the
    /// requested count. If slow replicas are to be kept, every leg counts as needed.
    fn can_spare(&self, id: LegId) -> bool {
        let Some(requested) = self.settings.requested().filter(|_| !self.settings.keep_slow) else { return false };
        let fast = self.legs.mask(|leg| leg.id != id && leg.is_source() && !leg.gauge.history.is_suspect());
        let majority = if injected!(self.options, Rule34SlowBelowMajority) { 1 } else { requested as usize / 2 + 1 };
        fast.len() >= majority.max(self.gate.members_min())
    }

    fn act_on_conclusion(&mut self, id: LegId, conclusion: Option<Conclusion>, out: &mut Vec<Action>) {
        match conclusion {
            None => {}
            Some(Conclusion::Recovered) => out.push(Action::Event(Event::LegFast { leg: id })),
            Some(Conclusion::Slow { mean, reference }) => {
                out.push(Action::Event(Event::LegSlow { leg: id, latency_ns: mean, peers_ns: reference.mean }));
                if !reference.is_local_only && self.may_eject_as_slow(id) {
                    self.remember_departure(id, Departure::Slow);
                    self.eject_or_drop(id, DropReason::Slow);
                }
            }
        }
    }

    /// Whether a slow leg may leave now. An in-sync replica stays during any other change of the record, because its
    /// ejection is optional and must never be the one that stops the volume.
    fn may_eject_as_slow(&self, id: LegId) -> bool {
        let is_required = self.legs.get(id).is_some_and(|leg| self.gate.requires(&leg.replica));
        let is_calm = self.gate.is_settled()
            && self.snapshot.is_none()
            && self.revert.is_none()
            && self.expansion.is_none()
            && self.legs.iter().all(|leg| leg.role != Role::Member || leg.is_source());
        self.life == Lifecycle::Running
            && (is_calm || !is_required)
            && self.can_spare(id)
            && !injected!(self.options, Rule34SlowStays)
    }

    /// Has the leg's replica tested when it is added again. A failed attempt to return does not change why it left.
    pub(crate) fn remember_departure(&mut self, id: LegId, departure: Departure) {
        let Some(leg) = self.legs.get(id) else { return };
        let replica = leg.replica.clone();
        let earlier = self.slowness.departure_of(&replica).filter(|_| leg.role != Role::Member);
        let left = &mut self.slowness.left;
        left.retain(|(known, _)| *known != replica);
        if left.len() == LEGS_MAX {
            left.remove(0);
        }
        left.push((replica, earlier.unwrap_or(departure)));
    }

    fn list_tested_legs(&mut self) {
        self.slowness.probed = self.legs.mask(|leg| !leg.is_failed() && leg.gauge.history.is_probed());
        self.slowness.on_trial = self.legs.mask(|leg| !leg.is_failed() && leg.gauge.history.is_on_trial());
    }

    /// Moves the probes away from a bad sector. A failed probe is no sample, and a replica passes its test if a peer has none.
    pub(crate) fn probe_next_block(&mut self) {
        let unit = self.unit_at(BlockRange { lba: self.slowness.written_lba, blocks: u32::MAX }, 0);
        self.slowness.written_lba = Some(unit.end()).filter(|next| *next < self.num_blocks).unwrap_or(0);
    }

    /// Keeps one probe in flight on each probed leg and on each in-sync replica.
    fn send_comparison_probes(&mut self, out: &mut Vec<Action>) {
        let is_due = |leg: &Leg| {
            leg.is_sendable() && !leg.probing && leg.probe_after <= self.now && leg.gauge.probes < PROBES_MAX
        };
        let due = self.legs.mask(|leg| (leg.is_source() || leg.gauge.history.is_probed()) && is_due(leg));
        let range = BlockRange { lba: self.slowness.written_lba, ..BlockRange::PROBE };
        for id in due.iter() {
            let Some(leg) = self.legs.get_mut(id) else { continue };
            leg.probing = true;
            leg.gauge.probes += 1;
            self.send(id, Owner::Probe, Op::Read, range, Payload::Probe, out);
        }
    }
}
