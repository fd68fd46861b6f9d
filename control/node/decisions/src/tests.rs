//! Decisions that `dataplane-sim` reaches rarely or never.

use addax_facts::VolumeFacts;
use mirror_core::{Config, ConfigNumber, EngineIncarnation, Epoch, Lineage, Nanos, OpenError, RecordError, UpdateLog};

use crate::attempt::Plan;
use crate::lifecycle::{Action, Failure, Input, Inspection, Lifecycle};
use crate::recorder::{self, Outcome, Recorder, Response, Urgency};

/// Returns the lifecycle of a restarted agent whose engine `old` ran in process 1.
fn restarted() -> Lifecycle<u32> {
    let mut lifecycle = Lifecycle::new(vec!["old".to_owned()], Some("old".to_owned()), false);
    apply(&mut lifecycle, Input::LogLoaded { instance: "old".to_owned(), process: Some(1) });
    lifecycle
}

fn apply(lifecycle: &mut Lifecycle<u32>, input: Input<u32>) -> Option<Action<u32>> {
    let mut actions = Vec::new();
    lifecycle.apply(lifecycle.wake_at().unwrap_or(0), input, &mut actions);
    lifecycle.check_invariants().unwrap();
    actions.pop()
}

/// Starts an attempt in process 2, and returns its plan unless the owner waits.
fn attempt(lifecycle: &mut Lifecycle<u32>, id: u32, has_exited: bool, named: Option<&str>) -> Option<Plan<u32>> {
    let updates = Some(UpdateLog::new(Config {
        lineage: Lineage::new("l").unwrap(),
        epoch: Epoch(1),
        engine_incarnation: EngineIncarnation::new("old").unwrap(),
        config_number: ConfigNumber(1),
        in_sync: Default::default(),
        rebuilding: Default::default(),
        min_in_sync: 1,
        size_blocks: 1,
        clean: false,
        tree: Default::default(),
        checkpoints: Default::default(),
    }));
    let found = Inspection { process: 2, has_exited, updates, unused_instance: id.to_string(), ..Default::default() };
    apply(lifecycle, Input::Tick);
    apply(lifecycle, Input::Inspected(Box::new(found)));
    let read = Input::RecordRead(named.map(str::to_owned).ok_or(RecordError::Unavailable));
    let Some(Action::StoreInstances(_)) = apply(lifecycle, read) else { return None };
    let Some(Action::Open(plan)) = apply(lifecycle, Input::Stored) else { return None };
    Some(*plan)
}

fn time_out(lifecycle: &mut Lifecycle<u32>) {
    let error = Some(OpenError::MembershipStoreTimeout);
    let failure = Failure { error, reason: String::new(), has_raised: false, is_plane_up: true };
    apply(lifecycle, Input::OpenFailed(Box::new(failure)));
}

#[test]
fn rule_33_the_log_is_not_used_while_its_process_may_still_run() {
    assert_eq!(attempt(&mut restarted(), 0, false, None), None);
    assert_eq!(attempt(&mut restarted(), 0, true, None).unwrap().reopen.unwrap().reopens, 1);
}

#[test]
fn rule_33_the_log_is_used_when_the_record_can_be_read_but_not_written() {
    let lifecycle = &mut restarted();
    assert_eq!(attempt(lifecycle, 0, true, Some("old")).unwrap().reopen, None);
    time_out(lifecycle);
    assert_eq!(attempt(&mut lifecycle.clone(), 1, true, Some("foreign")), None);
    assert_eq!(attempt(lifecycle, 1, true, Some("old")).unwrap().instance, "old");
}

#[test]
fn failed_attempts_do_not_evict_the_engine_that_the_record_names() {
    let lifecycle = &mut restarted();
    for id in 0..20 {
        assert!(attempt(lifecycle, id, false, Some("old")).is_some());
        time_out(lifecycle);
    }
}

#[test]
fn rule_30_a_replica_is_ejected_only_for_awaited_facts_that_an_in_sync_replica_has() {
    let ejects = |urgency: Urgency, outcomes: [Outcome; 2], seconds: Nanos| {
        let mut recorder = Recorder::default();
        let mut actions = Vec::new();
        for now in [0, seconds * 1_000_000_000] {
            let next = Box::new(VolumeFacts { sealed: true, ..VolumeFacts::default() });
            let change = recorder::Input::Change { kept: Box::default(), is_recorded: now == 0, next, urgency };
            let responses = outcomes.map(|outcome| Response { replica: "r".to_owned(), is_in_sync: true, outcome });
            for input in [change, recorder::Input::Stored, recorder::Input::Written(responses.to_vec())] {
                recorder.apply(now, input, &mut actions);
                recorder.check_invariants().unwrap();
            }
            assert_eq!(actions.last(), Some(&recorder::Action::Fail));
        }
        actions.contains(&recorder::Action::Eject("r".to_owned()))
    };
    assert!(ejects(Urgency::Awaited, [Outcome::Confirmed, Outcome::Failed], 3));
    assert!(!ejects(Urgency::Awaited, [Outcome::Confirmed, Outcome::Failed], 2));
    assert!(!ejects(Urgency::Background, [Outcome::Confirmed, Outcome::Failed], 3));
    assert!(!ejects(Urgency::Awaited, [Outcome::Failed, Outcome::Failed], 3));
    assert!(!ejects(Urgency::Awaited, [Outcome::Confirmed, Outcome::Superseded], 3));
}
