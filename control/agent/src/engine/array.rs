//! Observed state of a `raid1` array and the decisions based on it. This module performs no I/O and reads no clock.
//!
//! [`State`] holds what is known about one volume's array. [`State::see`] records an observation, and [`decide`]
//! returns the next step.
//!
//! *Invariants.*
//! - A rebuild target counts as rebuilt only after it has been idle (in the array, with no rebuild running) for
//!   [`SETTLE`], and the bytes written to its device have reached the volume's size. SPDK also shows a base device as
//!   idle before its rebuild starts, and after the rebuild has *failed* until the device is reset and removed.
//! - Idle time accumulates only while the array is polled regularly. A long gap between two polls does not show that
//!   the target was idle throughout.
//! - The removal of a lost replica from the membership record precedes all other steps. Only one membership update is
//!   pending at a time, and the last in-sync replica is never removed.
//!
//! *Failures.* A rebuild target that is idle but not fully written is removed from the membership record. So is an
//! in-sync replica that the array is rebuilding, unless it is the last one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::build::parse_leg;
use crate::rpc::{
    LegState, LegStatus, MirrorConfig, MirrorState, MirrorStatus, PendingUpdate, RaidBdev, UpdateOutcome, UpdateReason,
};
use crate::state::BLOCK_SIZE;

/// Polling interval of an array. It bounds how long a lost replica goes unrecorded.
pub(super) const POLL: Duration = Duration::from_millis(200);
/// How long a rebuild target must be idle. After a failed rebuild, the target looks idle until I/O to lost replicas has
/// timed out (2 s) and its own device has been reset, which takes several connection attempts.
const SETTLE: Duration = Duration::from_secs(10);
/// Maximum idle time that one poll can add.
const POLL_CREDIT_MAX: Duration = Duration::from_millis(400);

/// Known state of one array.
#[derive(Debug)]
pub(super) struct State {
    pub(super) config: MirrorConfig,
    pub(super) pending: Option<PendingUpdate>,
    next_swap: u64,
    /// Replicas to be added, with their devices.
    pub(super) joining: BTreeMap<String, String>,
    /// Replicas to be removed.
    pub(super) leaving: BTreeSet<String>,
    pub(super) closing: bool,
    /// Whether a membership update was rejected or the array no longer exists.
    pub(super) stopped: bool,
    pub(super) seen: Option<View>,
    looked: Option<Instant>,
    /// How long each rebuild target has been observed idle.
    idle: BTreeMap<String, Duration>,
}

/// One observation of an array, in terms of replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct View {
    /// Replicas in the array, with their devices.
    pub(super) bases: BTreeMap<String, String>,
    /// Number of base devices that are not replicas of this volume and epoch: placeholders left by an interrupted open.
    placeholders: usize,
    /// The replica being rebuilt, and the number of blocks copied.
    rebuilding: Option<(String, u64)>,
    /// Bytes written to the device of each idle rebuild target.
    written: BTreeMap<String, u64>,
}

impl View {
    pub(super) fn of(volume: &str, epoch: u64, raid: &RaidBdev) -> Self {
        let replica =
            |bdev: &str| parse_leg(bdev).filter(|leg| leg.0 == volume && leg.2 == epoch).map(|leg| leg.1.to_owned());
        let bases: BTreeMap<String, String> =
            raid.bases().filter_map(|bdev| Some((replica(bdev)?, bdev.to_owned()))).collect();
        let placeholders = raid.bases().count() - bases.len();
        let process = raid.process.as_ref();
        let rebuilding = process.and_then(|process| Some((replica(&process.target)?, process.progress.blocks)));
        Self { bases, placeholders, rebuilding, written: BTreeMap::new() }
    }

    /// Returns whether the array can be adopted under this record: the record is not marked clean, the array contains
    /// an in-sync replica, and all of its base devices are replicas. An array left by an interrupted open contains null
    /// devices, which return undefined data.
    pub(super) fn may_be_adopted(&self, config: &MirrorConfig) -> bool {
        self.placeholders == 0 && !config.clean && config.in_sync.iter().any(|replica| self.bases.contains_key(replica))
    }

    fn idle(&self, replica: &str) -> bool {
        self.bases.contains_key(replica) && self.rebuilding.as_ref().is_none_or(|(busy, _)| busy != replica)
    }

    /// Returns the idle rebuild targets, with their devices.
    pub(super) fn idle_targets(&self, config: &MirrorConfig) -> Vec<(String, String)> {
        let rebuild_targets = config.rebuilding.iter().filter(|replica| self.idle(replica));
        rebuild_targets.filter_map(|replica| Some((replica.clone(), self.bases.get(replica)?.clone()))).collect()
    }

    /// Records the bytes written to a rebuild target's device since it was connected.
    pub(super) fn set_written(&mut self, replica: &str, bytes: u64) {
        self.written.insert(replica.to_owned(), bytes);
    }
}

/// The next action for an array.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "a decision is acted on immediately, and never stored")]
pub(super) enum Step {
    Nothing,
    /// Request this membership update.
    Swap(MirrorConfig, UpdateReason, &'static str),
    /// Add this replica's device, which starts its rebuild.
    Add(String, String),
    /// Remove this device.
    Remove(String),
    /// The array no longer exists or has no in-sync replica.
    Stop,
}

/// Rebuild state of a target in the array.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rebuild {
    /// The rebuild is running, or its outcome is not known yet.
    Runs,
    Done,
    Failed,
}

fn rebuild_of(state: &State, view: &View, rebuild_target: &str) -> Rebuild {
    let idle_for = state.idle.get(rebuild_target).copied().unwrap_or_default();
    if !view.idle(rebuild_target) || idle_for < SETTLE {
        return Rebuild::Runs;
    }
    let written = view.written.get(rebuild_target).copied().unwrap_or(0);
    if written >= state.config.size { Rebuild::Done } else { Rebuild::Failed }
}

/// Returns the next step. Lost replicas are recorded first, with one membership update at a time.
pub(super) fn decide(state: &State, seen: Option<&View>) -> Step {
    if state.stopped || state.pending.is_some() || state.config.clean {
        return Step::Nothing;
    }
    let config = &state.config;
    let member = |replica: &str| config.in_sync.iter().any(|name| name == replica);
    let rebuild_target = |replica: &str| config.rebuilding.iter().any(|name| name == replica);
    let Some(view) = seen.filter(|view| config.in_sync.iter().any(|name| view.bases.contains_key(name))) else {
        return Step::Stop;
    };
    let present = |replica: &String| view.bases.contains_key(replica);
    if let Some(lost) = config.in_sync.iter().find(|replica| !present(replica)) {
        return Step::Swap(without(config, lost), UpdateReason::Leave, "an in-sync replica was lost");
    }
    if let Some((busy, _)) = view.rebuilding.as_ref().filter(|(busy, _)| member(busy) && config.in_sync.len() > 1) {
        return Step::Swap(without(config, busy), UpdateReason::Leave, "an in-sync replica is being rebuilt");
    }
    if let Some(lost) = config.rebuilding.iter().find(|r| !present(r) && !state.joining.contains_key(*r)) {
        return Step::Swap(without(config, lost), UpdateReason::AbandonRebuild, "a rebuild failed");
    }
    if let Some(replica) = state.leaving.iter().find(|replica| member(replica) || rebuild_target(replica)) {
        let last = config.in_sync.len() == 1 && member(replica);
        if !last {
            return Step::Swap(without(config, replica), UpdateReason::Leave, "removal requested");
        }
    }
    // Remove devices that the membership record does not list.
    if let Some((_, bdev)) = view.bases.iter().find(|(replica, _)| !member(replica) && !rebuild_target(replica)) {
        return Step::Remove(bdev.clone());
    }
    if state.closing {
        return Step::Swap(MirrorConfig { clean: true, ..config.clone() }, UpdateReason::Close, "closing");
    }
    let joined: Vec<(&String, Rebuild)> =
        config.rebuilding.iter().filter(|replica| present(replica)).map(|r| (r, rebuild_of(state, view, r))).collect();
    match joined.iter().find(|(_, rebuild)| *rebuild != Rebuild::Runs) {
        Some((replica, Rebuild::Done)) => {
            let mut next = without(config, replica);
            next.in_sync.push((*replica).clone());
            return Step::Swap(next, UpdateReason::Join, "rebuilt");
        }
        Some((replica, _)) => {
            return Step::Swap(without(config, replica), UpdateReason::AbandonRebuild, "a rebuild failed");
        }
        None => {}
    }
    let Some((replica, bdev)) = state.joining.iter().find(|(replica, _)| !present(replica)) else {
        return Step::Nothing;
    };
    // Record the rebuild target before adding its device, or the check above would remove the device again.
    if !rebuild_target(replica) {
        let mut next = config.clone();
        next.rebuilding.push(replica.clone());
        next.config_number += 1;
        return Step::Swap(next, UpdateReason::StartRebuild, "rebuild");
    }
    // The array rebuilds one device at a time, and a running rebuild is not always visible.
    match joined.is_empty() && view.rebuilding.is_none() {
        true => Step::Add(replica.clone(), bdev.clone()),
        false => Step::Nothing,
    }
}

fn without(config: &MirrorConfig, replica: &str) -> MirrorConfig {
    let mut next = config.clone();
    next.in_sync.retain(|name| name != replica);
    next.rebuilding.retain(|name| name != replica);
    next.config_number += 1;
    next
}

impl State {
    pub(super) fn new(config: MirrorConfig, joining: BTreeMap<String, String>) -> Self {
        Self {
            config,
            pending: None,
            next_swap: 1,
            joining,
            leaving: BTreeSet::new(),
            closing: false,
            stopped: false,
            seen: None,
            looked: None,
            idle: BTreeMap::new(),
        }
    }

    /// Records an observation. Returns true if anything other than progress has changed.
    pub(super) fn see(&mut self, view: Option<View>, now: Instant) -> bool {
        let target = |view: &View| view.rebuilding.as_ref().map(|(replica, _)| replica.clone());
        let shape = |view: &Option<View>| view.as_ref().map(|view| (view.bases.clone(), target(view)));
        let differs = shape(&self.seen) != shape(&view);
        if let Some(view) = &view {
            self.joining.retain(|replica, _| !view.bases.contains_key(replica));
        }
        let passed = self.looked.replace(now).map_or(Duration::ZERO, |before| now.saturating_duration_since(before));
        self.add_idle_time(view.as_ref(), passed.min(POLL_CREDIT_MAX));
        self.seen = view;
        differs
    }

    fn add_idle_time(&mut self, view: Option<&View>, passed: Duration) {
        let idle_targets = view.map(|view| view.idle_targets(&self.config)).unwrap_or_default();
        let idle = idle_targets.into_iter().map(|(replica, _)| {
            // Idle time starts at the first idle observation, because the state before it is unknown.
            let idle_for = self.idle.get(&replica).map_or(Duration::ZERO, |idle_for| *idle_for + passed);
            (replica, idle_for)
        });
        self.idle = idle.collect();
    }

    pub(super) fn ask(&mut self, next: MirrorConfig, reason: UpdateReason) {
        let expect = Some(self.config.config_number);
        self.pending = Some(PendingUpdate { update: self.next_swap, next, expect_config_number: expect, reason });
        self.next_swap += 1;
    }

    pub(super) fn answer(&mut self, swap: u64, outcome: UpdateOutcome) {
        let Some(pending) = self.pending.take_if(|pending| pending.update == swap) else { return };
        match outcome {
            UpdateOutcome::Committed => {
                let named = |replica: &String| {
                    pending.next.in_sync.contains(replica) || pending.next.rebuilding.contains(replica)
                };
                self.leaving.retain(named);
                self.config = pending.next;
            }
            UpdateOutcome::Refused => self.stopped = true,
            // The outcome is unknown, so retry with a new request number.
            UpdateOutcome::Unknown => self.ask(pending.next, pending.reason),
        }
    }

    pub(super) fn describe(&self, name: &str, volume: &str, num_blocks: u64) -> MirrorStatus {
        let state = match () {
            () if self.stopped => MirrorState::Stopped,
            () if self.config.clean => MirrorState::Closed,
            () if self.closing => MirrorState::Closing,
            () => MirrorState::Open,
        };
        let view = self.seen.clone().unwrap_or_default();
        let leg = |replica: &String, rebuild_target: bool| {
            let written = view.written.get(replica).map_or(0, |bytes| num_blocks.min(bytes / u64::from(BLOCK_SIZE)));
            let running = view.rebuilding.as_ref().filter(|(busy, _)| busy == replica);
            let copied = running.map_or(written, |(_, blocks)| *blocks);
            let bdev = view.bases.get(replica).or(self.joining.get(replica))?;
            Some(LegStatus {
                replica: replica.clone(),
                bdev_name: bdev.clone(),
                state: if rebuild_target { LegState::Rebuilding } else { LegState::InSync },
                copied_blocks: copied,
                total_blocks: if rebuild_target { num_blocks } else { 0 },
                ..LegStatus::default()
            })
        };
        let members = self.config.in_sync.iter().filter_map(|replica| leg(replica, false));
        let rebuild_targets: BTreeSet<&String> = self.config.rebuilding.iter().chain(self.joining.keys()).collect();
        let rebuild_targets = rebuild_targets.into_iter().filter_map(|replica| leg(replica, true));
        MirrorStatus {
            name: name.to_owned(),
            volume: volume.to_owned(),
            state,
            config: self.config.clone(),
            legs: members.chain(rebuild_targets).collect(),
            pending_update: self.pending.clone(),
            ..MirrorStatus::default()
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    const SIZE: u64 = 1 << 20;

    fn config(in_sync: &[&str], rebuilding: &[&str]) -> MirrorConfig {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        MirrorConfig {
            lineage: "l".to_owned(),
            epoch: 1,
            engine_incarnation: "e".to_owned(),
            config_number: 5,
            in_sync: names(in_sync),
            rebuilding: names(rebuilding),
            min_in_sync: 1,
            size: SIZE,
            clean: false,
            snapshots: Default::default(),
            checkpoints: Default::default(),
        }
    }

    fn view(bases: &[&str], rebuilding: Option<&str>) -> View {
        View {
            bases: bases.iter().map(|name| ((*name).to_owned(), format!("m.v.{name}.1n1"))).collect(),
            rebuilding: rebuilding.map(|name| (name.to_owned(), 3)),
            ..View::default()
        }
    }

    /// Like [`view`], with `bytes` written to a rebuild target.
    fn written(bases: &[&str], rebuild_target: &str, bytes: u64) -> View {
        let mut view = view(bases, None);
        view.set_written(rebuild_target, bytes);
        view
    }

    /// Polls an unchanging array for the given duration.
    fn watch(state: &mut State, view: &View, now: &mut Instant, during: Duration) {
        let end = *now + during;
        while *now < end {
            *now += POLL;
            state.see(Some(view.clone()), *now);
        }
    }

    fn state(in_sync: &[&str], rebuilding: &[&str]) -> State {
        State::new(config(in_sync, rebuilding), BTreeMap::new())
    }

    /// Formats a step as the sets of its membership update, or as one word.
    fn step(state: &State, seen: Option<&View>) -> String {
        match decide(state, seen) {
            Step::Nothing => "nothing".to_owned(),
            Step::Stop => "stop".to_owned(),
            Step::Add(_, bdev) => format!("add {bdev}"),
            Step::Remove(bdev) => format!("remove {bdev}"),
            Step::Swap(next, ..) => {
                let clean = if next.clean { " clean" } else { "" };
                format!("{}/{}{clean}", next.in_sync.join(""), next.rebuilding.join(""))
            }
        }
    }

    #[test]
    fn a_loss_is_recorded_before_anything_else_and_never_the_last() {
        let mut all = state(&["a", "b", "c"], &[]);
        assert_eq!(step(&all, Some(&view(&["a", "b", "c"], None))), "nothing");
        all.closing = true;
        assert_eq!(step(&all, Some(&view(&["a", "c"], None))), "ac/");
        assert_eq!(step(&all, Some(&view(&["a", "b", "c"], None))), "abc/ clean");
        assert_eq!(step(&all, Some(&view(&[], None))), "stop");
        assert_eq!(step(&all, None), "stop");
        // A rebuild target alone cannot be a source.
        assert_eq!(step(&state(&["a"], &["b"]), Some(&view(&["b"], None))), "stop");
    }

    #[test]
    fn rebuild_target_is_recorded_then_rebuilt_then_in_sync() {
        let mut state = state(&["a"], &[]);
        state.joining.insert("b".to_owned(), "m.v.b.1n1".to_owned());
        assert_eq!(step(&state, Some(&view(&["a"], None))), "a/b");
        state.config = config(&["a"], &["b"]);
        assert_eq!(step(&state, Some(&view(&["a"], None))), "add m.v.b.1n1");
        assert_eq!(step(&state, Some(&view(&["a"], Some("c")))), "nothing");
        let mut now = Instant::now();
        state.see(Some(view(&["a", "b"], Some("b"))), now);
        assert!(state.joining.is_empty());
        assert_eq!(step(&state, Some(&view(&["a", "b"], Some("b")))), "nothing");
        let rebuilt = written(&["a", "b"], "b", SIZE);
        watch(&mut state, &rebuilt, &mut now, SETTLE + 2 * POLL);
        assert_eq!(step(&state, Some(&rebuilt)), "ab/");
        // The device was lost, and the array has removed it.
        assert_eq!(step(&state, Some(&view(&["a"], None))), "a/");
    }

    /// SPDK reports the same state before a rebuild, after a failed one, and after a successful one.
    #[test]
    fn idle_target_is_in_sync_only_after_settling_and_a_full_write() {
        let mut state = state(&["a"], &["b", "c"]);
        state.joining.insert("c".to_owned(), "m.v.c.1n1".to_owned());
        let mut now = Instant::now();
        let begun = written(&["a", "b"], "b", 0);
        watch(&mut state, &begun, &mut now, POLL);
        assert_eq!(step(&state, Some(&begun)), "nothing", "just added");
        watch(&mut state, &view(&["a", "b"], Some("b")), &mut now, SETTLE);
        let rested = written(&["a", "b"], "b", SIZE);
        watch(&mut state, &rested, &mut now, SETTLE - POLL);
        assert_eq!(step(&state, Some(&rested)), "nothing", "it may be taken out yet; and no other one is added");
        // Time without polls does not count as idle time.
        now += 10 * SETTLE;
        let mut unseen = State::new(config(&["a"], &["b"]), BTreeMap::new());
        unseen.see(Some(rested.clone()), now);
        now += 10 * SETTLE;
        unseen.see(Some(rested.clone()), now);
        assert_eq!(step(&unseen, Some(&rested)), "nothing");
        watch(&mut state, &rested, &mut now, 2 * POLL);
        assert_eq!(step(&state, Some(&rested)), "ab/c");
        // The rebuild failed halfway, and the device is still in the array.
        let half = written(&["a", "b"], "b", SIZE / 2);
        state.see(Some(half.clone()), now);
        assert_eq!(step(&state, Some(&half)), "a/c");
        assert_eq!(state.describe("v.v", "v", SIZE / 4096).legs[1].copied_blocks, SIZE / 8192);
        // A rebuild that starts late resets the idle time.
        watch(&mut state, &view(&["a", "b"], Some("b")), &mut now, POLL);
        watch(&mut state, &rested, &mut now, SETTLE / 2);
        assert_eq!(step(&state, Some(&rested)), "nothing");
    }

    #[test]
    fn in_sync_replica_under_rebuild_is_removed_unless_it_is_the_last() {
        assert_eq!(step(&state(&["a", "b"], &[]), Some(&view(&["a", "b"], Some("b")))), "a/");
        assert_eq!(step(&state(&["b"], &[]), Some(&view(&["b"], Some("b")))), "nothing");
    }

    #[test]
    fn an_array_of_an_interrupted_opening_is_not_adopted() {
        let raid = |bases: &[&str]| -> RaidBdev {
            let bases: Vec<_> = bases.iter().map(|name| json!({"name": name, "is_configured": true})).collect();
            serde_json::from_value(json!({"name": "v.v", "state": "online", "base_bdevs_list": bases})).unwrap()
        };
        let may = |bases: &[&str], config: &MirrorConfig| View::of("v", 1, &raid(bases)).may_be_adopted(config);
        let record = config(&["a", "b"], &[]);
        assert!(may(&["m.v.a.1n1", "m.v.b.1n1"], &record));
        assert!(may(&["m.v.a.1n1"], &record));
        for bases in [&["m.v.a.1n1", "m.v.b.1n1", "pad.v.3"][..], &["pad.v.2", "pad.v.3"], &["m.v.a.1n1", "m.v.b.0n1"]]
        {
            assert!(!may(bases, &record), "{bases:?}");
        }
        assert!(!may(&["m.v.c.1n1"], &record), "no member");
        assert!(!may(&["m.v.a.1n1"], &MirrorConfig { clean: true, ..record }));
    }

    #[test]
    fn removed_replica_leaves_the_record_before_the_array() {
        let mut state = state(&["a", "b"], &[]);
        state.leaving.insert("b".to_owned());
        let all = view(&["a", "b"], None);
        assert_eq!(step(&state, Some(&all)), "a/");
        let Step::Swap(next, reason, _) = decide(&state, Some(&all)) else { panic!() };
        state.ask(next, reason);
        assert_eq!(step(&state, Some(&all)), "nothing");
        state.answer(1, UpdateOutcome::Unknown);
        assert_eq!(state.pending.as_ref().unwrap().update, 2);
        state.answer(1, UpdateOutcome::Committed);
        assert!(state.pending.is_some(), "an answer to another swap");
        state.answer(2, UpdateOutcome::Committed);
        assert_eq!(step(&state, Some(&all)), "remove m.v.b.1n1");
        assert!(state.leaving.is_empty());
        state.leaving.insert("a".to_owned());
        assert_eq!(step(&state, Some(&view(&["a"], None))), "nothing");
    }

    #[test]
    fn rejected_membership_update_stops_the_array() {
        let mut state = state(&["a", "b"], &[]);
        state.ask(config(&["a"], &[]), UpdateReason::Leave);
        state.answer(1, UpdateOutcome::Refused);
        assert_eq!(state.describe("v.v", "v", 256).state, MirrorState::Stopped);
        assert_eq!(step(&state, Some(&view(&["a"], None))), "nothing");
    }
}
