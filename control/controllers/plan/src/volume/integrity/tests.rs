use std::sync::Arc;

use addax_api::integrity::{
    ChecksumState, CorruptionOutcome, ReplicaIntegrity, SnapshotTotals, SnapshotVerification, VerifyRequest,
};
use addax_api::{ConditionStatus, condition};

use super::*;
use addax_api::engine::Mode;

use crate::model::observed::{MemberMode, Observed};
use crate::testing::builders::{agent, at, attachment, calls, engine, failure, node, observed, replica, volume};
use crate::volume::plan;

const BOTH: [(&str, MemberMode); 2] = [("a", MemberMode::InSync), ("b", MemberMode::InSync)];
const MODES: [(&str, Mode); 2] = [("a", Mode::RW), ("b", Mode::RW)];

fn attached() -> Observed {
    observed()
        .with(node("n1"))
        .with(node("n2"))
        .with(agent("n1").running_engine("v", 3, &BOTH))
        .with(volume("v").replicas(2).in_sync(&["a", "b"]).attached_to("n1"))
        .with(attachment("v"))
        .with(engine("v").on("n1").replicas(&["a", "b"]).modes(&MODES))
        .with(replica("a", "v").on("n1", "d").running().was_healthy(0))
        .with(replica("b", "v").on("n2", "d").running().was_healthy(0))
}

fn change(seen: &mut Observed, change: impl FnOnce(&mut Volume)) {
    let mut object = seen.volumes.get("v").unwrap().clone();
    change(&mut object);
    seen.volumes.put(Arc::new(object));
}

fn tell(seen: &mut Observed, integrity: pb::Integrity) {
    let agent = seen.agents.get_mut("n1").unwrap();
    agent.engines.get_mut("v").unwrap().integrity = Some(integrity);
}

fn step_at(seen: &Observed, second: i64) -> (Observed, Vec<AgentCall>) {
    let actions = plan(seen, "v", at(second));
    let calls = calls(&actions).into_iter().filter(|call| matches!(call, AgentCall::VerifyVolume(_))).collect();
    (seen.apply(&actions), calls)
}

fn verify(seen: &Observed) -> VerifyStatus {
    let status = seen.volumes.get("v").unwrap().status.clone().unwrap();
    status.integrity.unwrap().verify.unwrap()
}

fn call(position: i64) -> AgentCall {
    AgentCall::VerifyVolume(pb::VerifyVolumeRequest {
        volume: "v".to_owned(),
        id: "x".to_owned(),
        position: unsigned(position),
        bytes_per_second: 7,
    })
}

#[test]
fn a_verification_runs_once_and_resumes_on_another_engine() {
    let mut seen = attached();
    tell(&mut seen, pb::Integrity::default());
    change(&mut seen, |v| v.spec.verify = Some(VerifyRequest { id: "x".to_owned(), bytes_per_second: 7 }));
    let (mut seen, asked) = step_at(&seen, 0);
    assert_eq!(asked, [call(0)]);
    let size = seen.volumes.get("v").unwrap().status.as_ref().unwrap().config.as_ref().unwrap().size;
    let going = pb::Integrity { scrub_id: "x".to_owned(), position: unsigned(size / 2), ..pb::Integrity::default() };
    tell(&mut seen, going.clone());
    let (mut seen, asked) = step_at(&seen, 1);
    assert_eq!((asked, verify(&seen).position), (vec![], size / 2));
    // A new engine does not know the run.
    tell(&mut seen, pb::Integrity::default());
    let refused = seen.clone().with(failure("n1", CallTarget::Verify("v".to_owned(), "x".to_owned()), "no", 9));
    let (refused, none) = step_at(&refused, 2);
    assert_eq!((none, verify(&refused).message.as_str()), (vec![], "no"));
    let (mut seen, asked) = step_at(&seen, 2);
    assert_eq!(asked, [call(size / 2)]);
    let place = Corruption { replica: "a".to_owned(), offset: 4096, length: 4096, outcome: CorruptionOutcome::Lost };
    let over = pb::Integrity {
        finished: true,
        position: unsigned(size),
        lost: 4096,
        corrupted: true,
        corruptions: vec![pb::Corruption {
            replica: "a".to_owned(),
            offset: 4096,
            length: 4096,
            outcome: pb::CorruptionOutcome::Lost.into(),
        }],
        ..going
    };
    tell(&mut seen, over);
    let (seen, none) = step_at(&seen, 3);
    assert_eq!(none, []);
    let done = verify(&seen);
    let status = seen.volumes.get("v").unwrap().status.clone().unwrap();
    assert!(done.phase == VerifyPhase::Verified && !done.is_good() && done.ended_at == Some(Time(at(3))));
    let intact = condition::get(&status.conditions, CONDITION_INTACT).unwrap();
    assert_eq!((intact.status, intact.reason.as_str()), (ConditionStatus::False, "Corrupted"));
    assert_eq!(status.integrity.unwrap().corruptions, [place]);
    assert_eq!(step_at(&seen, 4).1, [], "a request is carried out once");
}

#[test]
fn attached_volumes_are_verified_when_the_interval_is_over() {
    let mut seen = attached();
    tell(&mut seen, pb::Integrity::default());
    change(&mut seen, |v| v.metadata.creation_timestamp = Some(Time(at(0))));
    let day = 24 * 3600;
    assert_eq!(step_at(&seen, 29 * day).1, []);
    let (_, asked) = step_at(&seen, 30 * day);
    assert!(
        matches!(
            &asked[..],
            [AgentCall::VerifyVolume(pb::VerifyVolumeRequest { position: 0, bytes_per_second: 0, .. })]
        ),
        "{asked:?}"
    );
}

#[test]
fn a_request_is_not_repeated_after_a_scheduled_run() {
    for length in [1, 52, 53, 64] {
        let mut seen = attached();
        tell(&mut seen, pb::Integrity::default());
        change(&mut seen, |v| v.spec.verify = Some(VerifyRequest { id: "x".repeat(length), bytes_per_second: 7 }));
        let month = 30 * 24 * 3600;
        // The request runs first, and the scheduled run a month later.
        for second in [0, month] {
            let asked;
            (seen, asked) = step_at(&seen, second);
            let id = verify(&seen).id;
            assert!(asked.len() == 1 && id.len() <= 64, "{asked:?}");
            tell(&mut seen, pb::Integrity { scrub_id: id, finished: true, ..pb::Integrity::default() });
            seen = step_at(&seen, second).0;
        }
        assert_eq!(step_at(&seen, month + 1).1, [], "ID of {length} bytes");
    }
}

#[test]
fn corrupted_ranges_are_deduplicated_and_the_oldest_are_dropped() {
    let place = |offset| Corruption { offset, ..Corruption::default() };
    let mut known: Vec<Corruption> = (0..31).map(place).collect();
    remember(&mut known, &[place(3), place(40), place(41)]);
    assert_eq!((known.len(), known[0].offset, known[31].offset), (DAMAGED_RANGES_MAX, 1, 41));
}

#[test]
fn an_extended_range_replaces_its_earlier_report() {
    let place = |length| Corruption { length, ..Corruption::default() };
    let mut known = vec![place(4096)];
    remember(&mut known, &[place(8192)]);
    assert_eq!(known, [place(8192)]);
}

#[test]
fn an_unreadable_range_of_a_head_starts_one_verification_and_another_after_a_peer_is_repaired() {
    let mut seen = attached();
    tell(&mut seen, pb::Integrity::default());
    change(&mut seen, |v| v.metadata.creation_timestamp = Some(Time(at(-60))));
    let mut replica = seen.replicas.get("b").unwrap().clone();
    let range = Corruption { replica: "b".to_owned(), offset: 0, length: 4096, outcome: CorruptionOutcome::Undecided };
    replica.status.as_mut().unwrap().unreadable.push(range);
    seen.replicas.put(Arc::new(replica));
    let (mut seen, asked) = step_at(&seen, 0);
    assert_eq!(asked.len(), 1);
    let pass = verify(&seen).id;
    tell(&mut seen, pb::Integrity { scrub_id: pass, finished: true, ..pb::Integrity::default() });
    let (seen, _) = step_at(&seen, 0);
    assert!(!verify(&step_at(&seen, REPAIR_PAUSE.as_secs()).0).is_under_way());
    let mut seen = seen;
    let mut peer = seen.replicas.get("a").unwrap().clone();
    let repair = Corruption { replica: "a".to_owned(), offset: 0, length: 4096, outcome: CorruptionOutcome::Repaired };
    peer.status.as_mut().unwrap().unreadable.push(repair);
    seen.replicas.put(Arc::new(peer));
    assert!(verify(&step_at(&seen, REPAIR_PAUSE.as_secs()).0).is_under_way());
}

/// Gives replica `b` a snapshot and a report.
fn report(seen: &mut Observed, checksums: ChecksumState, verification: Option<SnapshotVerification>) {
    let mut replica = seen.replicas.get("b").unwrap().clone();
    let status = replica.status.as_mut().unwrap();
    status.allocated_bytes = 4096;
    status.snapshots = Some([("s".to_owned(), Default::default())].into());
    status.integrity = Some(Box::new(ReplicaIntegrity { checksums, message: "why".to_owned(), verification }));
    seen.replicas.put(Arc::new(replica));
}

#[test]
fn snapshots_are_verified_first_and_a_loss_in_them_fails_the_verification() {
    let mut seen = attached();
    tell(&mut seen, pb::Integrity::default());
    report(&mut seen, ChecksumState::Active, None);
    change(&mut seen, |v| v.spec.verify = Some(VerifyRequest { id: "x".to_owned(), bytes_per_second: 7 }));
    let (mut seen, asked) = step_at(&seen, 0);
    assert_eq!(asked, []);
    let totals = SnapshotTotals { read: 8192, repaired: 0, lost: 4096 };
    let run = SnapshotVerification { id: "x".to_owned(), finished: true, totals, message: String::new() };
    report(&mut seen, ChecksumState::Active, Some(run));
    assert_eq!(step_at(&seen, 1).1, [call(0)]);
    tell(&mut seen, pb::Integrity { scrub_id: "x".to_owned(), finished: true, ..pb::Integrity::default() });
    let done = verify(&step_at(&seen, 2).0);
    assert!(!done.is_under_way() && !done.is_good() && done.snapshots == totals);
}

#[test]
fn a_verification_waits_for_the_snapshots_of_a_replica_that_restarts() {
    use addax_api::{InstanceState, Replica};
    for (state, mode) in [(InstanceState::Unknown, Mode::RW), (InstanceState::Starting, Mode::LOST)] {
        let mut seen = attached().with(engine("v").on("n1").replicas(&["a", "b"]).modes(&[MODES[0], ("b", mode)]));
        tell(&mut seen, pb::Integrity::default());
        report(&mut seen, ChecksumState::Active, None);
        seen.edit::<Replica>("b", |replica| replica.status.as_mut().unwrap().current_state = state);
        change(&mut seen, |v| v.spec.verify = Some(VerifyRequest { id: "x".to_owned(), bytes_per_second: 7 }));
        let (mut seen, asked) = step_at(&seen, 0);
        assert_eq!(asked, []);
        assert!(verify(&seen).message.contains("replica b on n2/d"), "{}", verify(&seen).message);
        change(&mut seen, |v| v.status.as_mut().unwrap().config.as_mut().unwrap().in_sync.truncate(1));
        assert_eq!(step_at(&seen, 1).1, [call(0)], "an ejected replica is not awaited");
    }
}

#[test]
fn a_replica_without_checksums_is_named_unless_they_are_disabled() {
    let mut seen = attached();
    report(&mut seen, ChecksumState::Unavailable, None);
    let message = |seen: &Observed| {
        let status = step_at(seen, 0).0.volumes.get("v")?.status.clone()?;
        Some(condition::get(&status.conditions, addax_api::volume::CONDITION_CHECKSUMS_MISSING)?.message.clone())
    };
    assert_eq!(message(&seen).unwrap(), "replica b has no checksums: why");
    change(&mut seen, |v| v.spec.checksums = false);
    assert_eq!(message(&seen), None);
}

#[test]
fn an_overdue_detached_volume_is_attached_in_its_daily_window() {
    let mut seen = observed()
        .with(node("n2"))
        .with(volume("v").replicas(1).in_sync(&["b"]))
        .with(attachment("v"))
        .with(replica("b", "v").on("n2", "d").running().was_healthy(0));
    report(&mut seen, ChecksumState::Active, None);
    change(&mut seen, |v| v.metadata.creation_timestamp = Some(Time(at(-40 * DAY_SECONDS))));
    let has_begun = |seen: &Observed| {
        seen.volumes.get("v").and_then(|v| v.status.as_ref()?.integrity.as_ref()?.verify.as_ref()).is_some()
    };
    let steps = (-DAY_SECONDS..0).step_by(WINDOW_SECONDS as usize).map(|second| step_at(&seen, second).0);
    let mut begun: Vec<Observed> = steps.filter(has_begun).collect();
    assert_eq!(begun.len(), 1);
    let tickets = |seen: &Observed| step_at(seen, 0).0.attachments.get("v").unwrap().spec.tickets.len();
    assert_eq!(tickets(&begun[0]), 0, "snapshots need no engine");
    let run = SnapshotVerification { id: verify(&begun[0]).id, finished: true, ..SnapshotVerification::default() };
    report(&mut begun[0], ChecksumState::Active, Some(run));
    assert_eq!(tickets(&begun[0]), 1);
}
