//! A cluster describes its replicas, loses all objects but its nodes, and adopts the volume again.

use addax_api::recovery::{RecoveryAction, RecoveryRequest};
use addax_api::snapshot::Holder;
use addax_api::volume::{CONDITION_RECOVERY_HOLD, LvolReference};
use addax_api::{InstanceState, Snapshot, Time, condition};
use addax_proto::engine_v1 as pb;

use super::*;
use crate::model::action::AgentCall;
use crate::model::observed::{AgentReplica, Observed};
use crate::testing::builders::{agent, at, node, observed, replica, setting, snapshot, volume};

const GIB: i64 = 1 << 30;
const ALL: [&str; 3] = ["v-r-1", "v-r-2", "v-r-3"];
const SNAPSHOT: &str = "00000000-0000-0000-0000-000000000007";

fn stored<'a>(seen: &'a mut Observed, replica: &str) -> &'a mut AgentReplica {
    seen.agents.values_mut().find_map(|agent| agent.replicas.get_mut(replica)).unwrap()
}

/// Settles, with agents that store the descriptions which they are given. Returns the other calls about replicas and records.
fn run(seen: &mut Observed) -> Vec<AgentCall> {
    for (_, call) in seen.settle() {
        if let AgentCall::SetReplicaDescription(pb::SetReplicaDescriptionRequest { name, description }) = call {
            stored(seen, &name).label.as_mut().unwrap().description = description;
        }
    }
    seen.settle().into_iter().map(|(_, call)| call).filter(|call| !matches!(call, AgentCall::PutDisk(_))).collect()
}

/// Three nodes with one replica each, activated at `epoch`, and the snapshot `s` on all of them.
fn cluster(epoch: u64) -> Observed {
    let spec = |spec: &mut VolumeSpec| {
        spec.checksums = true;
        spec.write_through = true;
        spec.allowed_hosts = vec!["h".into()];
    };
    let mut seen = observed().with(volume("v").in_sync(&ALL).change(spec)).with(snapshot("s", "v"));
    for (n, name) in ["n1", "n2", "n3"].into_iter().zip(ALL) {
        let view = agent(n).known_disk("d", GIB).running_replica(name, epoch == 0);
        seen = seen.with(node(n).disk("d", GIB)).with(view).with(replica(name, "v").on(n, "d"));
        seen.agents.get_mut(n).unwrap().disks.get_mut("d").unwrap().uuid = n.to_owned();
        let replica = stored(&mut seen, name);
        replica.label = Some(ReplicaLabel { epoch, ..ReplicaLabel::default() });
        replica.snapshots = Some([(SNAPSHOT.to_owned(), 0)].into());
    }
    seen.edit::<Snapshot>("s", |snapshot| {
        let status = snapshot.status.get_or_insert_default();
        status.uuid = SNAPSHOT.to_owned();
        status.tree_version = 1;
        status.created_at = Some(Time(at(-5)));
        status.replicas = ALL.map(|name| (name.to_owned(), Holder::default())).into();
    });
    assert_eq!(run(&mut seen), []);
    seen
}

/// Changes the membership record, as an engine or a recovery does.
fn update_record(seen: &mut Observed, lineage: &str, in_sync: &[&str]) {
    seen.edit::<Volume>("v", |volume| {
        let config = volume.status.as_mut().unwrap().config.as_mut().unwrap();
        config.lineage = lineage.to_owned();
        config.config_number += 1;
        config.in_sync = in_sync.iter().map(|name| (*name).to_owned()).collect();
    });
    run(seen);
}

/// Deletes the objects of the volume, and the replicas that are `gone`.
fn disaster(seen: &mut Observed, gone: &[&str]) {
    seen.volumes = Default::default();
    seen.replicas = Default::default();
    seen.snapshots = Default::default();
    seen.attachments = Default::default();
    seen.engines = Default::default();
    seen.agents.values_mut().for_each(|agent| agent.replicas.retain(|name, _| !gone.contains(&name.as_str())));
    assert_eq!(run(seen), []);
}

fn adopt(seen: &mut Observed, through: &str) -> Vec<AgentCall> {
    seen.edit::<Orphan>(through, |orphan| orphan.spec.adopt = true);
    run(seen)
}

fn request(seen: &mut Observed, action: RecoveryAction, replica: &str, lost: &[&str]) -> Vec<AgentCall> {
    let request = RecoveryRequest {
        id: format!("{replica}{}", lost.len()),
        action,
        replica: replica.to_owned(),
        lost: lost.iter().map(|name| (*name).to_owned()).collect(),
        allow_inconsistent: false,
        confirm: "v".to_owned(),
        requested_by: "me".to_owned(),
        not_after: Time(at(60)),
    };
    seen.edit::<Volume>("v", |volume| volume.spec.recovery = Some(request));
    run(seen)
}

fn recovery(calls: &[AgentCall]) -> &pb::RecoverVolumeRequest {
    let [AgentCall::RecoverVolume(recovery)] = calls else { panic!("{calls:?}") };
    recovery
}

fn status(seen: &Observed) -> &addax_api::VolumeStatus {
    seen.volumes.get("v").unwrap().status.as_ref().unwrap()
}

fn hold(seen: &Observed) -> &str {
    &condition::get(&status(seen).conditions, CONDITION_RECOVERY_HOLD).unwrap().message
}

fn kept(seen: &Observed, orphan: &str) -> (String, String) {
    let kept = &seen.orphans.get(orphan).unwrap().status.as_ref().unwrap().conditions[0];
    (kept.reason.clone(), kept.message.clone())
}

#[test]
fn rule_25_the_objects_are_recreated_and_the_record_is_left_to_the_superblocks() {
    let mut seen = cluster(3);
    seen.edit::<Volume>("v", |volume| volume.metadata.uid = Some("original".to_owned()));
    run(&mut seen);
    update_record(&mut seen, "l", &ALL[1..]);
    disaster(&mut seen, &[]);
    assert!(kept(&seen, ALL[0]).1.contains("`addax volume adopt v`"));
    let orphans: Vec<Orphan> = seen.orphans.iter().cloned().collect();
    let [found] = &FoundVolume::all(&orphans)[..] else { panic!() };
    assert_eq!(ALL.map(|name| found.role(found.replica(name).unwrap())), [Role::Stale, Role::InSync, Role::InSync]);

    let calls = adopt(&mut seen, ALL[0]);
    assert!(recovery(&calls).replicas.iter().map(|one| &one.replica).eq(ALL) && recovery(&calls).lost.is_empty());
    let volume = seen.volumes.get("v").unwrap();
    assert!(
        volume.is_adopting()
            && volume.spec.checksums
            && volume.spec.write_through
            && volume.spec.allowed_hosts.is_empty()
    );
    assert_eq!((volume.uuid(), volume.spec.number_of_replicas), ("original", 3));
    let snapshot = seen.snapshots.get("s").unwrap().status.as_ref().unwrap();
    assert!(snapshot.ready && snapshot.replicas.keys().eq(ALL), "{snapshot:?}");
    assert_eq!((snapshot.uuid.as_str(), &snapshot.created_at), (SNAPSHOT, &Some(Time(at(-5)))));
}

#[test]
fn rule_25_the_remaining_replicas_know_the_node_of_a_missing_one() {
    use crate::missing::{ExclusionRisk, Survey};
    let mut seen = cluster(3);
    disaster(&mut seen, &ALL[..1]);
    let orphans: Vec<Orphan> = seen.orphans.iter().cloned().collect();
    let survey = Survey::of_found(&FoundVolume::all(&orphans)[0]);
    assert_eq!(survey.in_sync, ALL[1..]);
    assert_eq!(
        ["n1", "n2"].map(|node| survey.exclusion_risk(&[node.to_owned()])),
        [ExclusionRisk::AtRisk, ExclusionRisk::NotLost]
    );
}

#[test]
fn rule_21_a_recovery_relies_on_the_lowest_minimum_that_may_have_been_in_effect() {
    use crate::missing::{ExclusionRisk, Survey};
    let set = |seen: &mut Observed, recorded: u32, wanted: u32| {
        seen.edit::<Volume>("v", |volume| {
            volume.spec.min_in_sync = wanted;
            volume.status.as_mut().unwrap().config.as_mut().unwrap().min_in_sync = recorded;
        });
    };
    let lost = ["n1".to_owned()];
    for (recorded, wanted, expected) in
        [(2, 2, ExclusionRisk::AtRiskIfOverridden), (1, 2, ExclusionRisk::AtRisk), (2, 1, ExclusionRisk::AtRisk)]
    {
        let mut seen = cluster(3);
        set(&mut seen, recorded, wanted);
        run(&mut seen);

        // The Volume is restored from a time when its minimum was 2.
        set(&mut seen, 2, 2);
        seen.edit::<Volume>("v", |volume| {
            let conditions = &mut volume.status.as_mut().unwrap().conditions;
            condition::set(conditions, CONDITION_RECOVERY_HOLD, true, "Restored", "", at(0));
        });
        seen.agents.get_mut("n1").unwrap().replicas.clear();
        for name in ALL {
            seen = seen.apply(&crate::replica::plan(&seen, name, at(0)));
        }
        let replicas: Vec<_> = seen.replicas.iter().cloned().collect();
        assert_eq!(Survey::of_held(seen.volumes.get("v").unwrap(), &replicas).exclusion_risk(&lost), expected);

        disaster(&mut seen, &[]);
        let orphans: Vec<Orphan> = seen.orphans.iter().cloned().collect();
        assert_eq!(Survey::of_found(&FoundVolume::all(&orphans)[0]).exclusion_risk(&lost), expected);
    }
}

#[test]
fn rule_21_a_stale_replica_does_not_win_while_a_replica_that_it_knows_is_missing() {
    for epoch in [0, 3] {
        let mut seen = cluster(epoch);
        disaster(&mut seen, &ALL[1..]);
        assert_eq!(adopt(&mut seen, ALL[0]), []);
        assert!(hold(&seen).contains("`addax volume recover v --lost v-r-2 --lost v-r-3`"), "{}", hold(&seen));
        assert_eq!(request(&mut seen, RecoveryAction::Recover, "", &ALL[1..2]), []);
        assert!(status(&seen).config.is_none());
        let calls = request(&mut seen, RecoveryAction::Recover, "", &ALL[1..]);
        match &status(&seen).config {
            Some(config) => assert!(epoch == 0 && config.in_sync == ALL[..1] && status(&seen).is_discarded(ALL[2])),
            None => assert!(epoch > 0 && recovery(&calls).lost == ALL[1..] && recovery(&calls).replicas.len() == 3),
        }
    }
}

#[test]
fn rule_11_replicas_of_an_ended_lineage_are_excluded() {
    let mut seen = cluster(3);
    update_record(&mut seen, "forced", &ALL[2..]);
    disaster(&mut seen, &[]);
    assert_eq!(recovery(&adopt(&mut seen, ALL[0])).lost, ALL[..2]);
}

#[test]
fn rule_37_the_agent_decides_a_forced_open_whatever_the_descriptions_say() {
    let mut seen = cluster(3);
    disaster(&mut seen, &ALL[1..]);
    adopt(&mut seen, ALL[0]);
    let calls = request(&mut seen, RecoveryAction::ForceOpen, ALL[0], &[]);
    let call = recovery(&calls);
    assert_eq!((call.action(), call.replica.as_str()), (pb::RecoverAction::ForceOpen, ALL[0]));
    assert!(call.replicas.iter().map(|one| &one.replica).eq(ALL) && status(&seen).config.is_none());
}

#[test]
fn rule_22_deleting_a_volume_before_its_adoption_is_complete_deletes_no_data() {
    let mut seen = cluster(3);
    disaster(&mut seen, &ALL[2..]);
    adopt(&mut seen, ALL[0]);
    seen.edit::<Volume>("v", |volume| volume.metadata.deletion_timestamp = Some(Time(at(0))));
    // Every call of every reconcile counts here, not only those of the settled state.
    for _ in 0..10 {
        for (key, node) in crate::related::everything(&seen).iter().flat_map(|key| ["n1", "n2", "n3"].map(|n| (key, n)))
        {
            let actions = crate::plan(&seen.clone().me(node), key, at(0));
            assert!(
                crate::testing::builders::calls(&actions).iter().all(|call| matches!(call, AgentCall::PutDisk(_))),
                "{actions:?}"
            );
            seen = seen.apply(&actions);
        }
    }
    assert!(
        seen.volumes.is_empty() && seen.replicas.is_empty() && seen.snapshots.is_empty() && seen.orphans.len() == 2
    );
}

#[test]
fn a_new_volume_of_the_same_name_neither_uses_nor_deletes_the_old_replicas() {
    let mut seen = cluster(0);
    disaster(&mut seen, &[]);
    let mut seen = seen
        .with(setting("orphan-auto-deletion", "true"))
        .with(setting("orphan-auto-deletion-grace-seconds", "0"))
        .with(volume("v").replicas(1).in_sync(&["v-r-new"]))
        .with(replica("v-r-new", "v").on("n1", "d"));
    let new = AgentReplica { label: None, ..stored(&mut seen, ALL[0]).clone() };
    seen.agents.get_mut("n1").unwrap().replicas.insert("v-r-new".to_owned(), new);
    seen.edit::<Volume>("v", |volume| volume.metadata.uid = Some("new".to_owned()));
    assert_eq!(adopt(&mut seen, ALL[0]), []);
    assert_eq!((kept(&seen, ALL[0]).0.as_str(), seen.replicas.len()), ("OtherVolume", 1));
    assert!(!seen.orphans.get(ALL[0]).unwrap().spec.adopt);
}

#[test]
fn a_replica_object_that_the_record_names_is_recreated() {
    let mut seen = cluster(3);
    seen.replicas.remove(ALL[1]);
    assert_eq!(run(&mut seen), []);
    assert_eq!((seen.replicas.get(ALL[1]).unwrap().spec.node_id.as_str(), seen.orphans.len()), ("n2", 0));
}

#[test]
fn an_lvol_without_a_label_becomes_the_only_replica_with_its_own_size() {
    let lvol = Some(LvolReference { node: "n1".to_owned(), disk: "d".to_owned(), name: "theirs".to_owned() });
    let mut seen = observed()
        .with(node("n1").disk("d", GIB))
        .with(agent("n1").known_disk("d", GIB))
        .with(volume("v").replicas(1).change(|spec| spec.adoption = Some(Adoption { lvol, ..Adoption::default() })));
    let [AgentCall::StartReplica(pb::StartReplicaRequest { name, create: true, adopt_lvol, .. })] = &run(&mut seen)[..]
    else {
        panic!()
    };
    assert_eq!(adopt_lvol, "theirs");
    seen = seen.with(agent("n1").known_disk("d", GIB).running_replica(name, true));
    let snapshots =
        [(SNAPSHOT.to_owned(), SnapshotDescription { name: "Not A Name".to_owned(), ..Default::default() })];
    let description = VolumeDescription { snapshots: snapshots.into(), ..Default::default() }.to_json();
    let replica = stored(&mut seen, name);
    replica.size_bytes = 8 << 20;
    replica.snapshots = Some([(SNAPSHOT.to_owned(), 0)].into());
    replica.label = Some(ReplicaLabel { description, ..ReplicaLabel::default() });
    assert_eq!(run(&mut seen), []);
    assert_eq!(
        (status(&seen).config.as_ref().unwrap().size, seen.volumes.get("v").unwrap().spec.size),
        (8 << 20, 8 << 20)
    );
    assert!(
        seen.orphans.is_empty()
            && seen.snapshots.names().all(|name| name.starts_with("v-"))
            && seen.snapshots.len() == 1
    );
}

#[test]
fn rule_26_a_snapshot_that_a_restored_api_server_does_not_know_gets_its_object_back() {
    let mut seen = cluster(3);
    seen.snapshots = Default::default();
    assert_eq!(run(&mut seen), []);
    let status = seen.snapshots.get("s").unwrap().status.as_ref().unwrap();
    assert_eq!((status.uuid.as_str(), status.replicas.len()), (SNAPSHOT, 3));
}

#[test]
fn a_snapshot_that_was_deleted_while_a_replica_was_unavailable_is_not_adopted() {
    let mut seen = cluster(3);
    let away = seen.agents.remove("n1").unwrap();
    seen.edit::<Snapshot>("s", |snapshot| {
        crate::model::patch::hold(&mut snapshot.metadata);
        snapshot.metadata.deletion_timestamp = Some(Time(at(0)));
    });
    for name in &ALL[1..] {
        stored(&mut seen, name).snapshots = Some(BTreeMap::new());
    }
    run(&mut seen);
    assert!(seen.snapshots.is_empty());
    seen.agents.insert("n1".to_owned(), away);
    disaster(&mut seen, &[]);
    recovery(&adopt(&mut seen, ALL[0]));
    assert!(seen.snapshots.is_empty() && status(&seen).deleted_snapshots[SNAPSHOT].pending);
}

#[test]
fn rule_30_a_snapshot_that_is_recreated_without_its_status_is_not_taken_again() {
    let mut seen = cluster(3);
    seen.edit::<addax_api::Snapshot>("s", |snapshot| {
        snapshot.status = None;
        snapshot.metadata.creation_timestamp = Some(Time(at(0)));
    });
    let recovered = serde_json::json!(
        {"id": "r", "action": "recover", "outcome": "done", "message": "", "requestedBy": "me", "at": at(0)}
    );
    seen.edit::<Volume>("v", |volume| {
        volume.status.as_mut().unwrap().recoveries.push(serde_json::from_value(recovered.clone()).unwrap());
    });
    run(&mut seen);
    let status = seen.snapshots.get("s").unwrap().status.as_ref().unwrap();
    assert_eq!((status.uuid.as_str(), status.replicas.len()), (SNAPSHOT, 3));
}

#[test]
fn rule_25_a_recovery_reads_a_replica_that_is_newer_than_the_restored_record() {
    let mut seen = cluster(3);
    update_record(&mut seen, "l", &ALL[..2]);
    let mut backup = seen.volumes.get("v").unwrap().clone();
    update_record(&mut seen, "l", &ALL);
    backup.status.as_mut().unwrap().stale_record = true;
    seen.volumes.put(std::sync::Arc::new(backup));
    seen.replicas.remove(ALL[2]);
    assert!(recovery(&run(&mut seen)).replicas.iter().any(|one| one.replica == ALL[2]));
}

#[test]
fn a_deletion_that_orphans_the_replicas_keeps_their_data_and_snapshots() {
    let mut seen = cluster(3);
    ALL.iter()
        .for_each(|name| seen.edit::<addax_api::Replica>(name, |replica| replica.metadata.owner_references = None));
    seen.edit::<Volume>("v", |volume| volume.metadata.deletion_timestamp = Some(Time(at(0))));
    assert_eq!(run(&mut seen), []);
    assert_eq!(ALL.map(|name| kept(&seen, name).0), ["NoMembershipRecord"; 3]);
}

#[test]
fn a_manifest_without_a_sector_size_adopts_that_of_the_replicas() {
    let mut seen = cluster(0);
    seen.edit::<Volume>("v", |volume| volume.spec.sector_size = 512);
    run(&mut seen);
    disaster(&mut seen, &[]);
    let manifest = |spec: &mut VolumeSpec| {
        spec.sector_size = 0;
        spec.adoption = Some(Adoption::default());
    };
    let mut seen = seen.with(volume("v").change(manifest));
    run(&mut seen);
    assert_eq!(seen.volumes.get("v").unwrap().spec.sector_size, 512);
}

#[test]
fn a_volume_that_is_recreated_over_its_replicas_keeps_their_sector_size() {
    let mut seen = cluster(1);
    seen.edit::<Volume>("v", |volume| volume.spec.sector_size = 512);
    run(&mut seen);
    seen.edit::<Volume>("v", |volume| {
        volume.spec.sector_size = 0;
        volume.status = None;
    });
    run(&mut seen);
    assert_eq!(seen.volumes.get("v").unwrap().spec.sector_size, 512);
}

#[test]
fn rule_30_descriptions_keep_a_rejected_revert_and_a_standby_volume() {
    let mut seen = cluster(1);
    seen.edit::<Volume>("v", |volume| {
        let request =
            addax_api::revert::RevertRequest { id: "r1".to_owned(), snapshot: "s".to_owned(), not_after: None };
        volume.spec.revert = Some(request);
        volume.spec.from_backup = Some(Default::default());
        volume.spec.standby = Some(addax_api::restore::Standby::Activate);
    });
    run(&mut seen);
    let description = VolumeDescription::parse(&stored(&mut seen, "v-r-1").label.as_ref().unwrap().description);
    assert_eq!(description.failed_requests, ["revert/r1"]);
    assert_eq!(description.spec.unwrap().standby, Some(addax_api::restore::Standby::Follow));
}

/// Records a completed recovery, as the agent does.
fn complete(seen: &mut Observed, id: &str, action: RecoveryAction, change: impl FnOnce(&mut addax_api::VolumeConfig)) {
    seen.edit::<Volume>("v", |volume| {
        let status = volume.status.as_mut().unwrap();
        let config = status.config.as_mut().unwrap();
        change(config);
        let to = RecordSummary::from(&*config);
        status.quarantined.retain(|entry| !to.in_sync.contains(&entry.replica));
        let entry = serde_json::json!(
            {"id": id, "action": action, "outcome": "done", "message": "", "requestedBy": "me", "at": at(0), "to": to}
        );
        status.recoveries.push(serde_json::from_value(entry).unwrap());
    });
    run(seen);
}

#[test]
fn rule_21_the_spec_follows_an_expansion_that_a_recovery_finds() {
    let mut seen = cluster(3);
    let size = 2 * seen.volumes.get("v").unwrap().spec.size;
    complete(&mut seen, "hold", RecoveryAction::Recover, |config| config.size = size);
    assert_eq!(seen.volumes.get("v").unwrap().spec.size, size);
}

#[test]
fn rule_37_the_snapshots_of_a_damaged_orphan_get_their_objects_while_the_volume_stays_on_hold() {
    let mut seen = cluster(3);
    let damaged = stored(&mut seen, ALL[0]);
    damaged.state = InstanceState::Error;
    damaged.snapshots = None;
    disaster(&mut seen, &ALL[1..]);
    assert!(
        adopt(&mut seen, ALL[0])
            .iter()
            .all(|call| matches!(call, AgentCall::StartReplica(pb::StartReplicaRequest { create: false, .. })))
    );
    assert!(hold(&seen).contains("`addax volume export v --snapshot") && status(&seen).config.is_none());
    let snapshot = seen.snapshots.get("s").unwrap().status.as_ref().unwrap();
    assert!(snapshot.ready && snapshot.replicas.contains_key(ALL[0]), "{snapshot:?}");
}

#[test]
fn rule_37_a_faulted_volume_is_forced_open_from_its_orphan() {
    let mut seen = cluster(3);
    update_record(&mut seen, "l", &ALL[2..]);
    for name in &ALL[..2] {
        seen.replicas.remove(name);
    }
    stored(&mut seen, ALL[1]).inconsistent = true;
    run(&mut seen);
    request(&mut seen, RecoveryAction::ForceOpen, ALL[1], &[]);
    assert_eq!((kept(&seen, ALL[0]).0.as_str(), seen.orphans.len()), ("NotRequested", 2));

    stored(&mut seen, ALL[2]).state = InstanceState::Error;
    run(&mut seen);
    let command = "`addax volume force-open v --replica v-r-1`";
    let advice = &status(&seen).conditions.iter().find(|found| found.reason == "NoSource").unwrap().message;
    assert!(advice.contains(command) && !advice.contains("volume rm"), "{advice}");
    assert!(kept(&seen, ALL[0]).1.contains(command));
    assert_eq!(kept(&seen, ALL[1]).0, "Unusable");
    assert!(kept(&seen, ALL[1]).1.contains("--allow-inconsistent`"));

    let mut calls = request(&mut seen, RecoveryAction::ForceOpen, ALL[0], &[]);
    calls.retain(|call| matches!(call, AgentCall::RecoverVolume(_)));
    assert!(recovery(&calls).replicas.iter().any(|one| one.replica == ALL[0]));
    assert!(status(&seen).is_discarded(ALL[0]), "a rejected request must not expose the replica to a rebuild");
    complete(&mut seen, &recovery(&calls).id, RecoveryAction::ForceOpen, |config| config.in_sync = vec![ALL[0].into()]);
    assert!(seen.snapshots.get("s").unwrap().status.as_ref().unwrap().replicas.contains_key(ALL[0]));
}

#[test]
fn rule_21_a_restored_volume_does_not_start_empty_beside_its_orphans() {
    let mut lost = cluster(3);
    disaster(&mut lost, &[]);
    for (uid, generation, epoch, is_held) in [
        ("uid-v", "0", None, true),
        ("new", "0", None, true),
        ("new", "0", Some(0), true),
        ("new", "0", Some(1), false),
        ("new", "1", None, true),
        ("new", "1", Some(0), true),
        ("new", "1", Some(1), false),
    ] {
        let mut seen = lost.clone().with(volume("v").in_sync(&["a"])).with(setting("recovery-generation", generation));
        seen.edit::<Volume>("v", |volume| {
            volume.metadata.uid = Some(uid.to_owned());
            match epoch {
                Some(epoch) => volume.status.as_mut().unwrap().config.as_mut().unwrap().epoch = epoch,
                None => volume.status = None,
            }
        });
        let seen = seen.apply(&crate::volume::plan(&seen, "v", at(0)));
        assert_eq!(status(&seen).conditions.iter().any(|found| found.reason == "ExistingData"), is_held);
        if is_held {
            assert!(seen.replicas.is_empty() && hold(&seen).contains("`addax volume adopt v`"));
        }
    }
}

/// Whether a new Volume `v` gets a replica in its first reconcile.
fn is_scheduled(seen: &Observed) -> bool {
    let seen = seen.clone().with(volume("v").replicas(1));
    !seen.apply(&crate::volume::plan(&seen, "v", at(0))).replicas.is_empty()
}

#[test]
fn rule_21_a_new_volume_waits_only_for_nodes_that_have_reported_a_replica_of_its_name() {
    let instance = serde_json::json!({"kind": "replica", "state": "running"});
    for (reported, expected) in [("v-r-1a2b3c4d", false), ("v-2-r-1a2b3c4d", true)] {
        for other in [node("n2"), node("n2").dead()] {
            let mut seen = observed().with(node("n1").disk("d", 100 * GIB)).with(other.disk("d", GIB));
            seen = seen.with(crate::testing::builders::instance_manager("n2"));
            seen.edit::<addax_api::InstanceManager>("n2", |manager| {
                let instances = &mut manager.status.get_or_insert_default().instances;
                instances.insert(reported.to_owned(), serde_json::from_value(instance.clone()).unwrap());
            });
            assert_eq!(is_scheduled(&seen), expected, "{reported}");
            seen.nodes.remove("n2");
            assert!(is_scheduled(&seen));
        }
    }
}

#[test]
fn rule_21_a_new_volume_waits_for_the_first_load_of_a_disk_while_it_is_recent_or_running() {
    for (since, is_running, expected) in [(-1, false, false), (-60, false, true), (-3600, true, false)] {
        let mut seen = observed().with(node("n1").disk("d", 100 * GIB)).with(node("n2").disk("d", GIB));
        seen.edit::<addax_api::Node>("n2", |node| {
            let mut disk = addax_api::node::DiskStatus { disk_uuid: "u".to_owned(), ..Default::default() };
            condition::set(&mut disk.conditions, "Ready", false, "Starting", "", at(since));
            if is_running {
                disk.progress.get_or_insert_default().operation = "loading".to_owned();
            }
            node.status.get_or_insert_default().disk_status.insert("d".to_owned(), disk);
        });
        assert_eq!(is_scheduled(&seen), expected);
    }
}

#[test]
fn an_adoption_does_not_drop_the_reservations_of_version_0_2() {
    for has_reservations in [false, true] {
        let mut seen = cluster(3);
        seen.edit::<Volume>("v", |volume| volume.spec.reservations = has_reservations);
        run(&mut seen);
        disaster(&mut seen, &[]);
        adopt(&mut seen, ALL[0]);
        assert_eq!(seen.volumes.get("v").unwrap().has_reservations(), has_reservations);
    }
}
