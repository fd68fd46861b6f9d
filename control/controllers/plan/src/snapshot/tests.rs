use super::*;
use crate::model::action::{AgentCall, CallTarget};
use crate::model::observed::AgentView;
use crate::testing::builders::{agent, at, calls, failure, node, observed, replica, setting, snapshot, volume};
use addax_api::reason::SnapshotReason;
use addax_api::snapshot::Attempt;
use proptest::prelude::*;

/// The volume `v` with two replicas, attached to n1.
fn seen() -> Observed {
    let attached = volume("v").in_sync(&["a", "b"]).attached_to("n1");
    let part = |name: &str, node: &str| replica(name, "v").on(node, "d").running();
    observed()
        .with(node("n1"))
        .with(node("n2"))
        .with(agent("n1"))
        .with(attached)
        .with(part("a", "n1"))
        .with(part("b", "n2"))
}

fn status_of(observed: &Observed, name: &str) -> SnapshotStatus {
    observed.snapshots.get(name).unwrap().status.clone().unwrap_or_default()
}

fn ready_reason(observed: &Observed, name: &str) -> (String, String) {
    let status = status_of(observed, name);
    let condition = condition::get(&status.conditions, CONDITION_READY).unwrap();
    (condition.reason.clone(), condition.message.clone())
}

fn step(observed: &Observed, name: &str, second: i64) -> (Observed, Vec<AgentCall>) {
    let actions = plan(observed, name, at(second));
    (observed.apply(&actions), calls(&actions))
}

/// The UUID of the requested attempt.
fn asked(calls: &[AgentCall]) -> String {
    match calls {
        [AgentCall::CreateSnapshot { volume, snapshot, uuid, drop_rank: 0 }] if volume == "v" && snapshot == "s" => {
            uuid.clone()
        }
        other => panic!("one attempt is expected: {other:?}"),
    }
}

/// The record names a snapshot.
fn record(mut observed: Observed, uuid: &str, version: u64, replicas: &[&str]) -> Observed {
    let mut object = observed.volumes.get("v").unwrap().clone();
    let tree = &mut object.status.as_mut().unwrap().config.as_mut().unwrap().snapshots;
    tree.version = version;
    tree.last = uuid.to_owned();
    tree.replicas = replicas.iter().map(|name| (*name).to_owned()).collect();
    observed.volumes.put(std::sync::Arc::new(object));
    observed
}

/// Sets the snapshots that the replica's status reports.
fn told(mut observed: Observed, replica: &str, names: &[(&str, i64)]) -> Observed {
    let mut object = observed.replicas.get(replica).unwrap().clone();
    let copy = |(name, bytes): &(&str, i64)| {
        ((*name).to_owned(), addax_api::replica::SnapshotCopy { allocated_bytes: *bytes, ..Default::default() })
    };
    object.status.get_or_insert_default().snapshots = Some(names.iter().map(copy).collect());
    observed.replicas.put(std::sync::Arc::new(object));
    observed
}

fn over(mut observed: Observed, uuid: &str) -> Observed {
    let target = CallTarget::Snapshot("s".to_owned(), uuid.to_owned());
    observed = observed.with(failure("n1", target.clone(), "replica 'b' has not taken it", 1));
    let view: &mut AgentView = observed.agents.get_mut("n1").unwrap();
    view.failures.get_mut(&target).unwrap().over = true;
    observed
}

#[test]
fn an_attempt_is_persisted_before_the_call_and_the_record_decides_its_outcome() {
    let seen = seen().with(snapshot("s", "v"));
    let actions = plan(&seen, "s", at(0));
    let order: Vec<&str> = actions
        .iter()
        .map(|action| match action {
            Action::PatchSpec { .. } => "finalizer",
            Action::PatchStatus { .. } => "status",
            Action::Agent { node, .. } if node == "n1" => "agent",
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(order, ["finalizer", "status", "agent"]);
    let (seen, first) = step(&seen, "s", 0);
    let uuid = asked(&first);
    assert_eq!(status_of(&seen, "s").attempt.unwrap().uuid, uuid);
    // The outcome is still unknown, so the same call is repeated.
    assert_eq!(asked(&step(&seen, "s", 1).1), uuid);

    let (seen, more) = step(&record(seen, &uuid, 1, &["a", "b"]), "s", 2);
    assert_eq!(more, []);
    let status = status_of(&seen, "s");
    assert!(status.ready && status.attempt.is_none() && status.parent.is_empty());
    assert_eq!((status.uuid.as_str(), status.tree_version, status.size), (uuid.as_str(), 1, 1 << 20));
    assert_eq!(status.replicas.keys().collect::<Vec<_>>(), ["a", "b"]);
    let seen = told(told(seen, "a", &[(&uuid, 5)]), "b", &[(&uuid, 7)]);
    let (seen, _) = step(&seen, "s", 3);
    assert_eq!(status_of(&seen, "s").allocated_bytes, 7);
    assert_eq!(plan(&seen, "s", at(4)), []);
}

#[test]
fn an_attempt_that_is_over_is_abandoned_and_another_one_has_another_name() {
    let (seen, first) = step(&seen().with(snapshot("s", "v")), "s", 0);
    let uuid = asked(&first);
    let (seen, none) = step(&over(seen, &uuid), "s", 10);
    assert_eq!(none, []);
    let status = status_of(&seen, "s");
    assert_eq!((status.abandoned.clone(), status.attempt), (vec![uuid.clone()], None));
    assert_eq!(status.error, "replica 'b' has not taken it");
    assert_eq!(ready_reason(&seen, "s").0, SnapshotReason::Failed.as_str());
    assert_eq!(unwanted(&seen, "v"), [uuid.clone()].into());
    assert_eq!(step(&seen, "s", 10).1, [], "there is a pause");
    let again = asked(&step(&seen, "s", 11).1);
    assert_ne!(again, uuid);

    // Another snapshot is recorded, so the outcome of this attempt will never be reported.
    let (seen, _) = step(&seen, "s", 11);
    let (seen, none) = step(&record(seen, "another", 1, &["a"]), "s", 12);
    assert_eq!((none, status_of(&seen, "s").abandoned), (vec![], vec![uuid, again]));
}

#[test]
fn a_pending_snapshot_reports_why_it_waits() {
    let waits = |seen: &Observed| {
        let (seen, calls) = step(seen, "s", 0);
        assert_eq!(calls, []);
        ready_reason(&seen, "s")
    };
    let desired = || snapshot("s", "v").made(5);
    let detached = seen().with(volume("v").in_sync(&["a", "b"]).state(VolumeState::Detached)).with(desired());
    assert_eq!(waits(&detached).0, SnapshotReason::NotAttached.as_str());
    let mut silent = seen().with(desired());
    silent.agents.clear();
    assert_eq!(waits(&silent).0, SnapshotReason::NotAttached.as_str());
    let orphan = observed().with(desired());
    assert_eq!(waits(&orphan).0, "NoVolume");
    let second = seen().with(desired()).with(snapshot("older", "v").made(4));
    assert_eq!(
        waits(&second),
        (SnapshotReason::Waiting.to_string(), "snapshot older of the volume comes first".to_owned())
    );
    let pending = snapshot("younger", "v").made(6).status(|status| status.attempt = Some(Attempt::default()));
    assert_eq!(waits(&seen().with(desired()).with(pending)).0, SnapshotReason::Waiting.as_str());
    let younger = seen().with(desired()).with(snapshot("younger", "v").made(6));
    asked(&step(&younger, "s", 0).1);
}

#[test]
fn there_are_limits_by_count_and_by_size() {
    let full = |change: fn(&mut Volume)| {
        let held = |name: &str, version| {
            snapshot(name, "v").taken(version, &["a", "b"]).status(|status| status.allocated_bytes = 50)
        };
        let mut seen = seen().with(snapshot("s", "v")).with(held("x", 1)).with(held("y", 2));
        let mut object = seen.volumes.get("v").unwrap().clone();
        change(&mut object);
        seen.volumes.put(std::sync::Arc::new(object));
        seen
    };
    let refused = |seen: &Observed| {
        let (seen, calls) = step(seen, "s", 0);
        assert_eq!(calls, []);
        assert_eq!(ready_reason(&seen, "s").0, SnapshotReason::LimitReached.as_str());
        ready_reason(&seen, "s").1
    };
    assert!(refused(&full(|volume| volume.spec.snapshot_max_count = 2)).contains("has 2 snapshots; 2 are allowed"));
    assert!(refused(&full(|volume| volume.spec.snapshot_max_size = 100)).contains("hold 100 bytes; 100 are allowed"));
    let retaining = full(|volume| {
        volume.spec.snapshot_max_size = 101;
        volume.status.as_mut().unwrap().retained_bytes = 1;
    });
    assert!(refused(&retaining).contains("hold 101 bytes"));
    let by_setting = full(|_| ()).with(setting("snapshot-max-count", "1"));
    assert!(refused(&by_setting).contains("1 are allowed"));
    for free in [full(|volume| volume.spec.snapshot_max_count = 3), full(|volume| volume.spec.snapshot_max_size = 101)]
    {
        asked(&step(&free.with(setting("snapshot-max-count", "3")), "s", 0).1);
    }
}

#[test]
fn the_object_is_deleted_after_its_data_on_replicas() {
    let deleting = || snapshot("s", "v").taken(1, &["a", "b"]).deleting();
    let seen = told(told(seen().with(deleting()), "a", &[("uuid-1", 1)]), "b", &[("uuid-1", 1)]);
    assert_eq!(unwanted(&seen, "v"), ["uuid-1".to_owned()].into());
    let (seen, _) = step(&seen, "s", 1);
    let status = status_of(&seen, "s");
    let message = &condition::get(&status.conditions, CONDITION_DELETION_BLOCKED).unwrap().message;
    assert_eq!(message, "waiting for replica a, b to delete it");
    let (seen, _) = step(&told(seen, "a", &[]), "s", 2);
    assert!(seen.snapshots.get("s").is_some());
    let (seen, _) = step(&told(seen, "b", &[("other", 1)]), "s", 3);
    assert!(seen.snapshots.get("s").is_none());
}

#[test]
fn an_unreported_replica_is_awaited_and_a_deleted_one_is_not() {
    let unseen = snapshot("s", "v").taken(1, &["a", "gone"]).status(|status| {
        status.replicas.values_mut().for_each(|holder| holder.reported = false);
    });
    let seen = told(seen().with(unseen.deleting()), "a", &[]);
    let (early, _) = step(&seen, "s", 14);
    assert!(early.snapshots.get("s").is_some());
    assert!(step(&early, "s", 15).0.snapshots.get("s").is_none());
}

#[test]
fn a_deletion_waits_for_the_report_of_a_recently_failed_attempt() {
    let (pending, calls) = step(&told(told(seen(), "a", &[]), "b", &[]).with(snapshot("s", "v")), "s", 0);
    let failed = asked(&calls);
    let (waiting, _) = step(&over(pending, &failed), "s", 1);
    let (retried, calls) = step(&waiting, "s", 3);
    let uuid = asked(&calls);
    let mut taken = record(retried, &uuid, 1, &["a"]);
    taken.edit::<Volume>("v", |volume| {
        volume.status.as_mut().unwrap().config.as_mut().unwrap().in_sync = vec!["a".to_owned()];
    });
    let (taken, _) = step(&told(taken, "a", &[(&uuid, 1)]), "s", 4);

    for before in [waiting, told(taken, "a", &[])] {
        let deleted_at = |second| {
            let mut seen = before.clone();
            seen.edit::<Snapshot>("s", |one| one.metadata.deletion_timestamp = Some(addax_api::Time(at(second))));
            step(&seen, "s", second).0
        };
        assert!(deleted_at(60).snapshots.get("s").is_none(), "an old failure delays nothing");
        let recent = deleted_at(5);
        assert!(recent.snapshots.get("s").is_some(), "the node of `b` may have died before its report");
        assert!(step(&recent, "s", 20).0.snapshots.get("s").is_none());
        let (reported, _) = step(&told(recent, "b", &[(&failed, 1)]), "s", 20);
        assert!(unwanted(&reported, "v").contains(&failed));
    }
}

#[test]
fn replicas_that_lost_it_are_not_named_and_without_any_it_is_not_ready() {
    let seen = seen().with(snapshot("s", "v").taken(1, &["a", "b"]));
    let (seen, _) = step(&told(told(seen, "a", &[]), "b", &[("uuid-1", 9)]), "s", 1);
    assert_eq!(status_of(&seen, "s").replicas.keys().collect::<Vec<_>>(), ["b"]);
    assert!(status_of(&seen, "s").ready);
    let (seen, _) = step(&told(seen, "b", &[]), "s", 2);
    assert_eq!((status_of(&seen, "s").ready, ready_reason(&seen, "s").0), (false, SnapshotReason::Lost.to_string()));
}

#[test]
fn a_snapshot_that_a_forced_open_has_discarded_is_not_a_parent_of_later_ones() {
    let forced = |epoch: u64, last_in_sync: u64, version: u64, latest: u64| {
        serde_json::json!({
            "id": "r", "action": "forceOpen", "outcome": "done", "message": "", "requestedBy": "me", "at": at(0),
            "to": {"lineage": "m", "epoch": epoch, "configNumber": 2, "inSync": ["a"]},
            "point": {"epoch": last_in_sync, "treeVersion": version, "latestTreeVersion": latest},
        })
    };
    let names = ["s1", "s2", "s3", "s4", "s5"];
    for (entries, parents) in [
        (vec![forced(2, 1, 1, 3)], ["", "s1", "s2", "s1", "s4"]),
        (vec![forced(2, 1, 1, 3), forced(4, 3, 3, 4)], ["", "s1", "s2", "s1", "s1"]),
        // The second forced open chooses a replica that the first one has quarantined.
        (vec![forced(2, 1, 1, 3), forced(4, 1, 3, 4)], ["", "s1", "s2", "s1", "s3"]),
    ] {
        let mut seen = seen();
        for (version, name) in (1..).zip(names) {
            seen = seen.with(snapshot(name, "v").taken(version, &["a"]));
        }
        seen.edit::<Volume>("v", |volume| {
            volume.status.as_mut().unwrap().recoveries = serde_json::from_value(serde_json::json!(entries)).unwrap();
        });
        assert_eq!(names.map(|name| status_of(&step(&seen, name, 1).0, name).parent), parents);
    }
}

#[test]
fn the_parent_is_the_latest_one_before_that_stays() {
    let seen = seen()
        .with(snapshot("one", "v").taken(1, &["a"]))
        .with(snapshot("two", "v").taken(2, &["a"]).deleting())
        .with(snapshot("four", "v").taken(4, &["a"]))
        .with(snapshot("other", "w").taken(2, &["a"]))
        .with(snapshot("s", "v").taken(3, &["a"]));
    assert_eq!(status_of(&step(&seen, "s", 1).0, "s").parent, "one");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// At most one snapshot is attempted, regardless of how many are waiting and of their histories.
    #[test]
    fn one_is_attempted_at_a_time(requests in proptest::collection::vec((0..5_i64, 0..4_u8), 1..8)) {
        let mut seen = seen();
        for (index, (made, history)) in requests.iter().enumerate() {
            let desired = snapshot(&format!("s{index}"), "v").made(*made);
            let attempt = || Some(Attempt { uuid: format!("attempt-{index}"), after_version: 0 });
            seen = match history {
                0 => seen.with(desired),
                // Only one can have reached this state.
                1 if !requests[..index].iter().any(|(_, before)| *before == 1) => {
                    seen.with(desired.status(|status| status.attempt = attempt()))
                }
                2 => seen.with(desired.taken(index as u64 + 1, &["a"])),
                _ => seen.with(desired.status(|status| status.abandoned = vec!["x".to_owned()])),
            };
        }
        let mut asking = std::collections::BTreeSet::new();
        for _ in 0..2 {
            for index in 0..requests.len() {
                let (after, calls) = step(&seen, &format!("s{index}"), 1);
                seen = after;
                asking.extend(calls.iter().map(|call| format!("{call:?}")));
            }
        }
        let waiting = requests.iter().filter(|(_, history)| *history != 2).count();
        prop_assert_eq!(asking.len(), waiting.min(1), "{:?}", asking);
    }
}

#[test]
fn only_a_restore_point_is_taken_while_the_volume_is_being_restored() {
    let point = [(addax_api::restore::LABEL_RESTORE_POINT.to_owned(), "true".to_owned())].into();
    let mut seen = seen().with(snapshot("earlier", "v").made(0)).with(snapshot("s", "v").made(1).labels(point));
    seen.edit::<Volume>("v", |volume| volume.spec.from_backup = Some(Default::default()));
    let (seen, calls) = step(&seen, "earlier", 2);
    assert_eq!((calls, ready_reason(&seen, "earlier").0.as_str()), (Vec::new(), "Restoring"));
    assert!(!needs_engine(seen.snapshots.get("earlier").unwrap()));
    asked(&step(&seen, "s", 2).1);
}

#[test]
fn the_data_of_a_deleted_snapshot_is_kept_while_a_backup_reads_it() {
    let mut seen = seen().with(snapshot("s", "v").taken(1, &["a", "b"]).deleting());
    assert_eq!(unwanted(&seen, "v").len(), 1);
    seen.edit::<Snapshot>("s", |snapshot| snapshot.finalizers_mut().push(addax_api::backup::FINALIZER.to_owned()));
    assert!(unwanted(&seen, "v").is_empty());
}

mod quiescing {
    use addax_api::VolumeAttachment;
    use addax_api::freeze::{self, Response, Step};
    use addax_api::snapshot::{CONDITION_QUIESCED, Quiesce};
    use addax_api::volume_attachment::{ANNOTATION_CSI_MODES, TicketType};
    use serde_json::Value;

    use super::*;
    use crate::testing::builders::attachment;

    struct Scene {
        seen: Observed,
        /// The UUID of the latest attempt.
        attempt: Option<String>,
        warnings: usize,
    }

    impl Scene {
        /// The snapshot `s` of a volume that is published to the CSI plugin of n2.
        fn new(quiesce: Quiesce) -> Self {
            let published = attachment("v").ticket("csi-node-n2", TicketType::CsiAttacher, "n1");
            let mut seen = seen().with(published).with(snapshot("s", "v"));
            seen.edit("s", |snapshot: &mut Snapshot| snapshot.spec.quiesce = Some(quiesce));
            Self { seen, attempt: None, warnings: 0 }
        }

        fn volume(&self) -> &Volume {
            self.seen.volumes.get("v").unwrap()
        }

        /// Reconciles the snapshot and the volume's request, and returns that request and the snapshot's state.
        fn step(&mut self, second: i64) -> (Option<Step>, String) {
            let actions = plan(&self.seen, "s", at(second));
            let is_warning =
                |action: &&Action| matches!(action, Action::Event { reason, .. } if reason == "NotQuiesced");
            self.warnings += actions.iter().filter(is_warning).count();
            self.seen = self.seen.apply(&actions);
            self.seen = self.seen.apply(&Vec::from_iter(quiesce::update_request(&self.seen, self.volume())));
            let status = status_of(&self.seen, "s");
            self.attempt = status.attempt.map(|attempt| attempt.uuid);
            let state = condition::get(&status.conditions, CONDITION_QUIESCED).map(|found| found.reason.clone());
            (freeze::request(self.volume()).map(|(step, _)| step), state.unwrap_or_default())
        }

        fn patch(&mut self, patch: Value) {
            self.seen = self.seen.apply(&[Action::PatchSpec { object: self.volume().reference(), patch }]);
        }

        fn respond(&mut self, response: Response<'_>) {
            let (step, id) = freeze::request(self.volume()).unwrap();
            self.patch(freeze::response_patch(step, id, response));
        }

        fn take(&mut self) {
            self.seen = record(self.seen.clone(), self.attempt.as_ref().unwrap(), 1, &["a", "b"]);
        }

        /// Returns a scene in which the file system is frozen, and the attempt has begun.
        fn frozen() -> Self {
            let mut scene = Self::new(Quiesce::Freeze);
            assert_eq!(scene.step(0), (Some(Step::Freeze), "Requested".into()));
            assert_eq!((&scene.attempt, scene.volume().labels()[freeze::NODE].as_str()), (&None, "n2"));
            scene.respond(Response::Done);
            assert_eq!(scene.step(1), (Some(Step::Freeze), "Freezing".into()));
            scene
        }
    }

    #[test]
    fn a_snapshot_waits_for_the_flush_but_is_taken_whatever_the_host_does() {
        for (response, second, state, warnings) in [
            (Some(Response::Done), 1, "Synced", 0),
            (Some(Response::Unmounted), 1, "NotMounted", 0),
            (Some(Response::Failed("broken")), 1, "Failed", 1),
            (None, 30, "Failed", 1),
            (None, -600, "Failed", 1),
        ] {
            let mut scene = Scene::new(Quiesce::Sync);
            scene.step(0);
            assert_eq!((scene.step(1), &scene.attempt), ((Some(Step::Sync), "Requested".into()), &None));
            response.into_iter().for_each(|response| scene.respond(response));
            assert_eq!(scene.step(second), (None, state.into()));
            scene.take();
            scene.step(31);
            scene.step(32);
            assert_eq!(scene.warnings, warnings, "{state}");
        }
    }

    #[test]
    fn a_snapshot_counts_as_frozen_only_if_the_host_confirms_the_whole_freeze() {
        for (response, state) in
            [(Some(Response::Done), "Frozen"), (Some(Response::Failed("late")), "Failed"), (None, "Failed")]
        {
            let mut scene = Scene::frozen();
            scene.take();
            assert_eq!(scene.step(2), (Some(Step::Thaw), "Freezing".into()));
            response.into_iter().for_each(|response| scene.respond(response));
            assert_eq!(scene.step(32), (None, state.into()));
            assert_eq!(scene.warnings, usize::from(state == "Failed"));
        }
        let mut scene = Scene::frozen();
        scene.patch(freeze::withdrawal_patch());
        assert_eq!(scene.step(2).0, None);
        scene.take();
        assert_eq!(scene.step(3), (None, "Failed".into()));
    }

    #[test]
    fn a_failed_attempt_or_a_deletion_ends_the_freeze_and_a_retry_only_flushes() {
        let mut scene = Scene::frozen();
        scene.seen = over(scene.seen.clone(), scene.attempt.as_ref().unwrap());
        assert_eq!(scene.step(2).0, None);
        assert_eq!(scene.step(10).0, Some(Step::Sync));

        let mut scene = Scene::frozen();
        scene.seen = scene.seen.apply(&[Action::Delete { object: scene.seen.snapshots.get("s").unwrap().reference() }]);
        assert_eq!(scene.step(2).0, None);
    }

    #[test]
    fn the_freeze_of_the_csi_controller_is_neither_replaced_nor_prolonged() {
        let mut scene = Scene::new(Quiesce::Sync);
        scene.patch(freeze::request_patch(Some("n2"), Step::Freeze, "other"));
        assert_eq!(scene.step(0), (Some(Step::Freeze), "Requested".into()));
        scene.respond(Response::Done);
        assert_eq!(scene.step(1), (Some(Step::Freeze), "Synced".into()));
        assert!(scene.attempt.is_some());
    }

    #[test]
    fn only_a_host_that_can_write_to_a_file_system_is_asked() {
        for (ticket, machine, mode, is_asked) in [
            ("csi-node-n2", "", "block", false),
            ("csi-node-n2", "", "readOnly", false),
            ("cli", "", "", false),
            ("cli", "m", "", true),
        ] {
            let mut scene = Scene::new(Quiesce::Sync);
            scene.seen = scene.seen.with(attachment("v").ticket(ticket, TicketType::Api, "n1"));
            scene.seen.edit("v", |found: &mut VolumeAttachment| {
                found.spec.tickets.get_mut(ticket).unwrap().parameters.machine = machine.to_owned();
                found.annotations_mut().insert(ANNOTATION_CSI_MODES.into(), format!(r#"{{"n2": {{"{mode}": true}}}}"#));
            });
            assert_eq!((scene.step(0).0.is_some(), scene.attempt.is_none()), (is_asked, is_asked));
            assert!(!scene.volume().labels().contains_key(freeze::NODE));
        }
    }
}
