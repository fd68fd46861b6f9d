//! The planner's part of rule 34: it decides whether an engine that has lost half of its replicas ejects them, or the
//! volume moves.
//!
//! *What it is.* When the active engine waits for a verdict, the other node reports which replicas it can use. The report
//! is made after the loss, but it may be outdated when the planner acts on it. Both steps need the API server and the
//! manager, and they are repeated for as long as the engine waits.
//!
//! *Checks.*
//! - An engine ejects half or more of its in-sync replicas as lost only after a verdict, or for a waiting host if the
//!   volume cannot move.
//! - An engine that cannot reach half or more of them ejects none that the other node has been able to use throughout,
//!   unless the volume cannot move and a host has waited. The other node must be a destination. A verdict to eject covers
//!   all replicas of its round, so ejecting the first of them does not turn that node into one.
//! - In a focused run, an engine does not request such an ejection during an outage of the API server. It could be neither
//!   committed nor withdrawn.
//! - In a focused run, a replica is ejected as lost only if it had a fault other than being slow.

use std::collections::BTreeMap;

use mirror_core::{Config, DropReason, Input, Verdict};

use crate::engine::{GRACE_LONG_NS, Job};
use crate::faults::MS;
use crate::health::Set;
use crate::model_bug::ModelBug;
use crate::world::{ENGINES, EngineRef, Event, ToEngine, World};

/// What the agent knows about an engine's wait for a verdict.
#[derive(Debug, Default)]
pub(crate) struct Verdicts {
    /// The round in which the engine is waiting.
    pub(crate) round: Option<u64>,
    /// The replicas that the engine cannot reach in that round.
    lost: Set,
    /// Start of the latest round.
    asked_at: Option<u64>,
    /// Start of the latest round that has received a verdict.
    answered: Option<u64>,
    /// The latest round has received the verdict to eject.
    pub(crate) may_eject: bool,
    /// The committed configuration for which the planner first chose that verdict in the latest round.
    decided_for: Option<Config>,
    /// Number of host commands that the engine has not completed, and the time at which it last completed one.
    pub(crate) commands: u32,
    pub(crate) completed_at: u64,
    /// The in-sync set of the latest update.
    pub(crate) latest: Set,
    /// The replicas that are being ejected.
    ejections: BTreeMap<usize, Ejection>,
}

/// The circumstances in which an engine requested an ejection.
#[derive(Debug)]
struct Ejection {
    remaining: Set,
    /// The violation, if the replica turns out to be ejected as lost.
    objection: Option<String>,
}

/// The planner's work on one round of one engine.
#[derive(Debug, Default)]
pub(crate) struct Planner {
    round: Option<(EngineRef, u64)>,
    /// Time of the next step.
    due: u64,
    /// The replicas that the other node has reported as usable.
    report: Option<Set>,
}

/// Returns whether a node that can use `usable` is a destination for the volume.
fn is_destination(node: usize, usable: Set, config: &Config) -> bool {
    let in_sync = Set::of(&config.in_sync);
    let count = usable.and(in_sync).len();
    2 * count >= in_sync.len() && count >= config.members_min() && usable.iter().any(|r| r != node)
}

impl World {
    /// Records that an engine has started a round.
    pub(crate) fn verdict_needed(&mut self, me: EngineRef, round: u64, lost: Set) {
        let now = self.now;
        self.outcome.coverage.verdict_waits += 1;
        let Some(process) = self.process(me) else { return };
        process.verdicts.round = Some(round);
        process.verdicts.lost = lost;
        process.verdicts.may_eject = false;
        process.verdicts.decided_for = None;
        process.verdicts.asked_at = Some(now);
    }

    /// Returns whether the other node is a destination for the active engine's volume.
    pub(crate) fn can_move_from(&self, node: usize) -> bool {
        let other = ENGINES - 1 - node;
        self.scenario.is_movable && is_destination(other, self.health.sound_for(other), &self.commits.config)
    }

    pub(crate) fn planner_step(&mut self) {
        let Some(active) = self.manager.active.filter(|active| self.reaches_store(active.node)) else { return };
        let serving = self.process_ref(active).filter(|process| process.is_serving());
        let Some((round, lost)) = serving.and_then(|p| Some((p.verdicts.round?, p.verdicts.lost))) else { return };
        if self.planner.round != Some((active, round)) {
            self.planner.round = Some((active, round));
            self.planner.due = self.now + self.rng.range(0, 80 * MS);
            self.planner.report = self.breaks(ModelBug::Rule34OldReportsCount).then_some(Set::ALL);
        }
        if self.now < self.planner.due {
            return;
        }
        self.planner.due = self.now + self.rng.range(0, 60 * MS);
        let other = ENGINES - 1 - active.node;
        let Some(usable) = self.planner.report.take() else {
            self.planner.report = Some(self.health.sound_for(other));
            return;
        };
        self.outcome.coverage.outdated_reports += u32::from(usable != self.health.sound_for(other));
        let helps = !usable.and(lost).is_empty() && is_destination(other, usable, &self.commits.config);
        let verdict = match helps {
            true if self.scenario.is_movable => {
                self.trace(|| format!("the planner moves the volume away from {active:?}"));
                self.outcome.coverage.moves += 1;
                return self.manager.suspect_engine();
            }
            true => Verdict::EjectWhenAwaited,
            false => Verdict::Eject,
        };
        let config = self.commits.config.clone();
        if let Some(process) = self.process(active).filter(|_| verdict == Verdict::Eject) {
            process.verdicts.decided_for.get_or_insert(config);
        }
        let after = self.rng.range(MS / 5, 10 * MS);
        self.post(after, Event::Engine { to: active, body: ToEngine::Verdict { round, verdict } });
    }

    pub(crate) fn deliver_verdict(&mut self, me: EngineRef, round: u64, verdict: Verdict) {
        self.trace(|| format!("{me:?} receives the verdict {verdict:?} for round {round}"));
        let Some(process) = self.process(me) else { return };
        let verdicts = &mut process.verdicts;
        verdicts.may_eject |= verdicts.round == Some(round) && verdict == Verdict::Eject;
        if verdicts.round == Some(round) && verdicts.answered != verdicts.asked_at {
            verdicts.answered = verdicts.asked_at;
            let coverage = &mut self.outcome.coverage;
            *(if verdict == Verdict::Eject {
                &mut coverage.verdicts_to_eject
            } else {
                &mut coverage.verdicts_for_hosts
            }) += 1;
        }
        self.feed_core(me, Input::Verdict { round, verdict });
    }

    /// Judges the replicas that an update removes. The reason for their removal is known only when it commits.
    pub(crate) fn judge_update(&mut self, me: EngineRef, next: &Config) {
        let Some(process) = self.process(me) else { return };
        let before = std::mem::replace(&mut process.verdicts.latest, Set::of(&next.in_sync));
        // After a restart, the mirror ejects the replicas for which it has no leg.
        let leaving: Set =
            before.minus(process.verdicts.latest).iter().filter(|r| process.leg_of(*r).is_some()).collect();
        let lost: Set = leaving.iter().filter(|r| process.losses.lost_at(*r).is_some()).collect();
        for r in leaving.iter() {
            let objection = self.objection(me, r, lost, before);
            if let Some(process) = self.process(me) {
                process.verdicts.ejections.insert(r, Ejection { remaining: process.verdicts.latest, objection });
            }
        }
    }

    /// Returns why `r` must not be ejected as lost, together with the others in `lost`, from the set `in_sync`.
    fn objection(&self, me: EngineRef, r: usize, lost: Set, in_sync: Set) -> Option<String> {
        let process = self.process_ref(me)?;
        let Job::Serving(core) = &process.job else { return None };
        let healthy_since = self.health.sound[me.node][r].since();
        if self.scenario.focus.is_some() && healthy_since.is_some_and(|since| since + 2 * GRACE_LONG_NS <= self.now) {
            return Some(format!("{me:?} ejects r{r} although it had no fault"));
        }
        let lost_at = process.losses.lost_at(r)?;
        let since = process.verdicts.answered.map_or(lost_at, |asked_at| asked_at.min(lost_at));
        let is_awaited = process.verdicts.commands > 0 || process.verdicts.completed_at >= lost_at;
        let is_half = 2 * lost.len() >= in_sync.len();
        // The recorded health lags behind the end of an outage, which the engine may notice at once.
        let has_ended = self.reaches_store(me.node) && self.links.store_slow_until <= self.now;
        let is_outage =
            !has_ended && self.health.control_plane.has_failed_since(self.now.saturating_sub(GRACE_LONG_NS / 2));
        if is_half && is_outage && self.scenario.focus.is_some() && !process.verdicts.may_eject {
            return Some(format!("{me:?} requests the ejection of half of its replicas while the API server is down"));
        }
        if is_awaited && !self.scenario.is_movable {
            return None;
        }
        if is_half && process.verdicts.answered.is_none() {
            return Some(format!("{me:?} ejects half of its replicas without a verdict"));
        }
        let other = ENGINES - 1 - me.node;
        let unreachable: Set =
            in_sync.iter().filter(|r| self.health.reachable[me.node][*r].has_failed_since(since)).collect();
        let usable: Set = Set::ALL.iter().filter(|r| self.health.sound[other][*r].has_held_since(since)).collect();
        let is_covered = process.verdicts.may_eject && process.verdicts.lost.has(r);
        let decided_for = process.verdicts.decided_for.as_ref().filter(|_| is_covered);
        let is_faulty_side = 2 * unreachable.len() >= in_sync.len()
            && unreachable.and(usable).has(r)
            && self.commits.is_current(core.config())
            && is_destination(other, usable, &self.commits.config)
            && decided_for.is_none_or(|config| is_destination(other, usable, config));
        is_faulty_side.then(|| {
            format!("{me:?} ejects r{r} although its own link has failed and another node can use the replica")
        })
    }

    /// Checks the reason for which a replica has left the in-sync set.
    pub(crate) fn check_ejection(&mut self, me: EngineRef, r: usize, reason: DropReason) {
        let Some(ejection) = self.process(me).and_then(|process| process.verdicts.ejections.remove(&r)) else { return };
        match (reason, ejection.objection) {
            (DropReason::Lost, Some(objection)) => self.fail(objection),
            (DropReason::Slow, _) if self.is_requested_majority(ejection.remaining) => self.left_as_slow(me, r),
            (DropReason::Slow, _) => self.fail(format!("{me:?} ejects r{r} as slow although no majority remains")),
            _ => {}
        }
    }
}
