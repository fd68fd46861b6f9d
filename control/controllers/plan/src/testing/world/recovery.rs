//! Recovery in the simulated cluster: a model of the agent, an operator, and the safety invariants.
//!
//! The model follows the agent's rules. A forced open requires a reachable, consistent replica, and too few reachable
//! in-sync replicas for a normal open. A record is confirmed or rebuilt only when every known replica is reachable, except those that the operator declares
//! lost. The model remembers the contents of a lost record, as the replicas' superblocks would.

use addax_api::recovery::{
    QuarantinedReplica, RecordSummary, RecoveryAction, RecoveryHistoryEntry, RecoveryOutcome, RecoveryRequest, append,
    find,
};
use addax_api::volume::CONDITION_RECOVERY_HOLD;
use addax_api::{Setting, Time, Volume, condition};

use super::*;

impl World {
    /// Models the agent's recovery.
    pub(super) fn recover(&mut self, recovery: &pb::RecoverVolumeRequest) -> Result<(), &'static str> {
        let volume = recovery.volume.as_str();
        assert!(self.truth.engine_of(volume).is_none(), "a record is replaced while there is an engine: {recovery:?}");
        let status = self.status(volume);
        if find(&status.recoveries, &recovery.id).is_some() {
            return Ok(());
        }
        let used = |name: &String| self.data.values().any(|data| data.get(name) == Some(&true));
        let reachable = |name: &String| self.is_reachable(name) && used(name);
        let known: Vec<String> = recovery.replicas.iter().map(|one| one.replica.clone()).collect();
        let lineage = format!("l-{}", recovery.id);
        let (next, quarantined) = match (recovery.action(), &status.config) {
            (pb::RecoverAction::ForceOpen, Some(config)) => {
                let members = config.in_sync.iter().filter(|name| reachable(name)).count();
                let is_minority = !config.clean && 2 * members < config.in_sync.len();
                if members > 0 && !(is_minority && config.is_in_sync(&recovery.replica)) {
                    return Err("a member can be reached");
                }
                if !reachable(&recovery.replica) {
                    return Err("the replica cannot be reached");
                }
                if self.contents.inconsistent.contains(&recovery.replica) && !recovery.allow_inconsistent {
                    return Err("the replica was being rebuilt");
                }
                let others = known.iter().filter(|name| **name != recovery.replica && used(name)).cloned().collect();
                let next = VolumeConfig {
                    lineage,
                    in_sync: vec![recovery.replica.clone()],
                    rebuilding: Vec::new(),
                    clean: false,
                    epoch: config.epoch + 1,
                    config_number: config.config_number + 1,
                    engine_incarnation: recovery.id.clone(),
                    ..config.clone()
                };
                (next, others)
            }
            (pb::RecoverAction::Recover, present) => {
                let counts = |name: &&String| !status.is_discarded(name) && !recovery.lost.contains(name);
                if known.iter().filter(counts).any(|name| !self.is_reachable(name)) {
                    return Err("not all copies can be read");
                }
                let Some(truth) = present.clone().or_else(|| self.lost_records.remove(volume)) else {
                    return Err("no copy has data");
                };
                let mut next =
                    VolumeConfig { epoch: truth.epoch + 1, engine_incarnation: recovery.id.clone(), ..truth };
                let is_lost = |name: &String| recovery.lost.contains(name);
                let has_survivor = next.in_sync.iter().any(|name| !is_lost(name) && used(name));
                if present.is_none() || (has_survivor && next.in_sync.iter().any(is_lost)) {
                    next.in_sync.retain(|name| !recovery.lost.contains(name) && used(name));
                    next.rebuilding.clear();
                    next.lineage = lineage;
                    next.config_number += 1;
                }
                if next.in_sync.is_empty() {
                    return Err("no member has its data");
                }
                let lost = recovery.lost.iter().filter(|name| !next.names(name)).cloned().collect();
                (next, lost)
            }
            _ => return Err("no record"),
        };
        self.conclude(recovery, status.config.as_ref(), next, quarantined);
        Ok(())
    }

    fn conclude(
        &mut self,
        recovery: &pb::RecoverVolumeRequest,
        from: Option<&VolumeConfig>,
        next: VolumeConfig,
        aside: Vec<String>,
    ) {
        let now = self.now();
        self.change(&recovery.volume, |object| {
            let status = object.status.get_or_insert_default();
            status.quarantined.retain(|old| !next.names(&old.replica));
            for replica in &aside {
                if status.is_discarded(replica) {
                    continue;
                }
                let replica = replica.clone();
                let by = recovery.id.clone();
                status.quarantined.push(QuarantinedReplica { replica, at: Time(now), by, purging: false });
            }
            let account = RecoveryHistoryEntry {
                id: recovery.id.clone(),
                action: match recovery.action() {
                    pb::RecoverAction::ForceOpen => RecoveryAction::ForceOpen,
                    _ => RecoveryAction::Recover,
                },
                outcome: RecoveryOutcome::Done,
                message: "done".to_owned(),
                requested_by: recovery.requested_by.clone(),
                at: Time(now),
                from: from.map(RecordSummary::from),
                to: Some(RecordSummary::from(&next)),
                quarantined: aside,
                point: None,
                event_emitted: false,
            };
            append(&mut status.recoveries, account);
            status.recovery_generation = status.recovery_generation.max(recovery.generation);
            status.stale_record = false;
            status.config = Some(next);
        });
    }

    pub(super) fn change(&mut self, volume: &str, change: impl FnOnce(&mut Volume)) {
        let mut object = self.truth.volumes.get(volume).unwrap().clone();
        change(&mut object);
        let version: u64 = object.resource_version().unwrap().parse().unwrap();
        object.metadata.resource_version = Some((version + 1).to_string());
        self.truth.volumes.put(Arc::new(object));
    }

    /// Submits an operator's request.
    pub(super) fn ask(&mut self, action: RecoveryAction, replica: &str, lost: &[String]) -> String {
        self.requests += 1;
        let id = format!("r{}", self.requests);
        let request = RecoveryRequest {
            id: id.clone(),
            action,
            replica: replica.to_owned(),
            lost: lost.to_vec(),
            allow_inconsistent: false,
            confirm: "v".to_owned(),
            requested_by: "test".to_owned(),
            not_after: Time(at(self.second + 60)),
        };
        self.change("v", |object| object.spec.recovery = Some(request));
        id
    }

    /// Deletes the membership record.
    fn lose_record(&mut self) {
        let idle = self.truth.engine_of("v").is_none() && self.truth.agents.values().all(|a| a.engines.is_empty());
        let status = self.status("v");
        if let Some(config) = status.config.filter(|_| idle && status.quarantined.is_empty()) {
            self.lost_records.insert("v".to_owned(), config);
            self.change("v", |object| object.status = None);
        }
    }

    fn raise_generation(&mut self) {
        let name = addax_api::setting::RECOVERY_GENERATION;
        let now = self.truth.settings_in_force().recovery_generation;
        let object: Option<Setting> = self.truth.settings.get(name).cloned();
        if let Some(mut object) = object {
            object.spec.value = (now + 1).to_string();
            self.truth.settings.put(Arc::new(object));
        }
    }

    fn is_held(&self) -> bool {
        condition::is_true(&self.status("v").conditions, CONDITION_RECOVERY_HOLD)
    }

    fn names(&self) -> Vec<String> {
        self.truth.replicas.names().map(str::to_owned).collect()
    }

    fn node_of(&self, replica: &str) -> String {
        self.truth.replicas.get(replica).unwrap().spec.node_id.clone()
    }

    pub(super) fn account(&self, id: &str) -> RecoveryHistoryEntry {
        find(&self.status("v").recoveries, id).cloned().unwrap_or_else(|| panic!("no account of {id}"))
    }
}

/// A volume with one stale replica, and the nodes of the other replicas down. Also returns the stale replica's name.
fn stale_alone() -> (World, String) {
    let mut world = world_with_volume();
    world.want("v", Some("n1"));
    world.settle();
    let copies = world.names();
    let stale = copies.iter().find(|name| world.node_of(name) != "n1").unwrap().clone();
    let node = world.node_of(&stale);
    world.power_off(&node);
    world.ticks(20);
    assert!(!world.status("v").config.unwrap().names(&stale));
    world.want("v", None);
    world.ticks(10);
    let others: BTreeSet<String> = copies.iter().map(|name| world.node_of(name)).collect();
    others.iter().filter(|other| **other != node).for_each(|other| world.power_off(other));
    world.power_on(&node);
    world.settle();
    (world, stale)
}

#[test]
fn a_stale_replica_is_forced_and_the_others_are_kept_until_purged() {
    let (mut world, stale) = stale_alone();
    let node = world.node_of(&stale);
    world.want("v", Some(&node));
    world.settle();
    assert_eq!(world.status("v").robustness, Robustness::Faulted);
    let before = world.status("v").config.unwrap();
    let id = world.ask(RecoveryAction::ForceOpen, &stale, &[]);
    world.settle();
    assert_eq!(world.account(&id).outcome, RecoveryOutcome::Done);
    let status = world.status("v");
    assert_eq!(status.state, VolumeState::Attached);
    let config = status.config.clone().unwrap();
    assert!(config.is_in_sync(&stale) && config.lineage != before.lineage);
    assert_eq!(status.quarantined.len(), 2);
    for node in NODES {
        world.power_on(node);
    }
    world.settle();
    // The volume is complete again with new replicas. The quarantined ones still exist and are unused.
    let status = world.status("v");
    assert_eq!(status.config.as_ref().unwrap().in_sync.len(), 3);
    for aside in &status.quarantined {
        assert!(world.data.values().any(|data| data.contains_key(&aside.replica)));
        assert!(!status.config.as_ref().unwrap().names(&aside.replica));
    }
    let one = status.quarantined[0].replica.clone();
    let other = status.quarantined[1].replica.clone();
    world.delete(Kind::Replica, &other);
    world.settle();
    assert!(world.data.values().any(|data| data.contains_key(&other)), "deleting its object purges nothing");
    let wrong = world.ask(RecoveryAction::Purge, &stale, &[]);
    world.settle();
    let why = world.account(&wrong);
    assert_eq!(why.outcome, RecoveryOutcome::Rejected);
    assert!(why.message.contains(&stale) && why.message.contains(&one), "{}", why.message);
    world.ask(RecoveryAction::Purge, &one, &[]);
    world.settle();
    assert!(!world.data.values().any(|data| data.contains_key(&one)));
    assert_eq!(world.status("v").quarantined.len(), 1);
    assert_eq!(world.status("v").state, VolumeState::Attached);
}

#[test]
fn force_is_refused_while_it_is_not_needed_or_the_volume_is_attached_and_stays_refused() {
    let mut world = world_with_volume();
    let any = world.names()[0].clone();
    let unauthenticated = world.ask(RecoveryAction::ForceOpen, "x", &[]);
    world.settle();
    assert!(world.account(&unauthenticated).message.contains("has no replica \"x\""));
    world.want("v", Some("n1"));
    world.settle();
    let attached = world.ask(RecoveryAction::ForceOpen, &any, &[]);
    world.settle();
    assert!(world.account(&attached).message.contains("node n1"), "{}", world.account(&attached).message);
    world.want("v", None);
    world.settle();
    let before = world.status("v").config;
    let needless = world.ask(RecoveryAction::ForceOpen, &any, &[]);
    world.settle();
    assert!(world.account(&needless).message.contains("can be reached"));
    // A rejected request is not executed when it becomes possible later.
    let node = world.node_of(&any);
    NODES.iter().filter(|other| **other != node).for_each(|other| world.power_off(other));
    world.settle();
    assert_eq!(world.status("v").config, before);
    assert_eq!(world.account(&needless).outcome, RecoveryOutcome::Rejected);
}

#[test]
fn an_old_request_is_not_carried_out() {
    let (mut world, stale) = stale_alone();
    let before = world.status("v").config;
    let id = world.ask(RecoveryAction::ForceOpen, &stale, &[]);
    world.second += 100;
    world.settle();
    assert_eq!(world.account(&id).outcome, RecoveryOutcome::Rejected);
    assert!(world.account(&id).message.contains("notAfter"));
    assert_eq!(world.status("v").config, before);
}

#[test]
fn without_its_record_the_volume_is_held_until_an_operator_recovers_it() {
    let mut world = world_with_volume();
    world.want("v", Some("n1"));
    world.settle();
    world.want("v", None);
    world.settle();
    let before = world.status("v").config.unwrap();
    world.lose_record();
    world.want("v", Some("n1"));
    world.settle();
    assert!(world.is_held() && world.truth.engines.is_empty());
    let away = world.names().into_iter().find(|name| world.node_of(name) != "n1").unwrap();
    let node = world.node_of(&away);
    world.power_off(&node);
    let refused = world.ask(RecoveryAction::Recover, "", &[]);
    world.settle();
    assert_eq!(world.account(&refused).outcome, RecoveryOutcome::Rejected);
    let lost = world.ask(RecoveryAction::Recover, "", std::slice::from_ref(&away));
    world.settle();
    assert_eq!(world.account(&lost).outcome, RecoveryOutcome::Done, "{:?}", world.account(&lost));
    let status = world.status("v");
    assert_eq!(status.state, VolumeState::Attached);
    assert!(!world.is_held() && status.is_discarded(&away));
    assert!(status.config.unwrap().in_sync.iter().any(|name| before.in_sync.contains(name)));
}

#[test]
fn a_restored_cluster_holds_every_volume_until_all_replicas_were_read() {
    let mut world = world_with_volume();
    world.want("v", Some("n1"));
    world.settle();
    let away = world.names().into_iter().find(|name| world.node_of(name) != "n1").unwrap();
    let node = world.node_of(&away);
    world.want("v", None);
    world.settle();
    world.power_off(&node);
    world.raise_generation();
    world.want("v", Some("n1"));
    for _ in 0..60 {
        world.tick();
        assert!(world.truth.engines.is_empty(), "opened before all copies were read");
    }
    assert!(world.is_held());
    let conditions = world.status("v").conditions;
    let hold = condition::get(&conditions, CONDITION_RECOVERY_HOLD).unwrap();
    assert!(hold.message.contains("not all copies can be read"), "{}", hold.message);
    assert!(hold.message.contains("addax volume recover v --lost"), "{}", hold.message);
    world.power_on(&node);
    world.settle();
    assert!(!world.is_held());
    assert_eq!(world.status("v").state, VolumeState::Attached);
    // A volume that is created from now on is never on hold.
    world.truth = world.truth.clone().with(volume("w"));
    world.settle();
    assert_eq!(world.status("w").state, VolumeState::Detached);
}

#[test]
fn a_restored_volume_continues_without_the_replicas_of_lost_nodes() {
    use crate::missing::{ExclusionRisk, Survey};
    let mut world = world_with_volume();
    world.want("v", Some("n1"));
    world.settle();
    let lost: Vec<String> = world.names().into_iter().filter(|name| world.node_of(name) != "n1").collect();
    let nodes: Vec<String> = lost.iter().map(|name| world.node_of(name)).collect();
    world.want("v", None);
    world.settle();
    nodes.iter().for_each(|node| world.power_off(node));
    world.raise_generation();
    world.want("v", Some("n1"));
    world.ticks(60);
    assert!(world.is_held());
    let replicas: Vec<_> = world.truth.replicas.iter().cloned().collect();
    let survey = Survey::of_held(world.truth.volumes.get("v").unwrap(), &replicas);
    assert!(survey.missing.keys().eq(&lost), "{survey:?}");
    assert_eq!(
        (survey.exclusion_risk(&nodes), survey.exclusion_risk(&nodes[1..])),
        (ExclusionRisk::AtRisk, ExclusionRisk::NotLost)
    );
    let id = world.ask(RecoveryAction::Recover, "", &lost);
    world.ticks(30);
    assert_eq!(world.account(&id).quarantined, lost);
    assert_eq!(world.status("v").state, VolumeState::Attached);
}

#[derive(Clone, Debug)]
enum Trouble {
    Usual(Operation),
    Force(usize),
    Recover(Option<usize>),
    Purge(usize),
    LoseRecord,
    Restore,
}

fn trouble() -> impl Strategy<Value = Trouble> {
    prop_oneof![
        6 => happening().prop_map(Trouble::Usual),
        2 => (0..8_usize).prop_map(Trouble::Force),
        1 => proptest::option::of(0..8_usize).prop_map(Trouble::Recover),
        1 => (0..8_usize).prop_map(Trouble::Purge),
        1 => Just(Trouble::LoseRecord),
        1 => Just(Trouble::Restore),
    ]
}

fn befall(world: &mut World, trouble: &Trouble) {
    let nth = |world: &World, index: usize| world.names().get(index).cloned();
    match trouble {
        Trouble::Usual(happening) => happen(world, happening),
        Trouble::Force(index) => {
            if let Some(name) = nth(world, *index) {
                world.ask(RecoveryAction::ForceOpen, &name, &[]);
            }
        }
        Trouble::Recover(lost) => {
            let lost: Vec<String> = lost.and_then(|index| nth(world, index)).into_iter().collect();
            world.ask(RecoveryAction::Recover, "", &lost);
        }
        Trouble::Purge(index) => {
            if let Some(name) = nth(world, *index) {
                world.ask(RecoveryAction::Purge, &name, &[]);
            }
        }
        Trouble::LoseRecord => world.lose_record(),
        Trouble::Restore => world.raise_generation(),
    }
    world.ticks(3);
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 200, ..ProptestConfig::with_cases(24) })]

    /// For any failures and operator requests, no quarantined replica is used or deleted without a purge, no record is
    /// replaced while an engine runs, and no volume is opened during a hold (checked at every step). Once all nodes are
    /// up, an operator can recover the volume.
    #[test]
    fn an_operator_loses_nothing_that_was_not_given_up(troubles in proptest::collection::vec(trouble(), 1..20)) {
        let mut world = world_with_volume();
        for trouble in &troubles {
            befall(&mut world, trouble);
        }
        for node in NODES {
            world.power_on(node);
            world.evict(node, false);
        }
        world.want("v", None);
        world.settle();
        if world.status("v").config.is_none() && world.is_held() {
            world.ask(RecoveryAction::Recover, "", &[]);
            world.settle();
        }
        for aside in world.status("v").quarantined {
            world.ask(RecoveryAction::Purge, &aside.replica, &[]);
            world.settle();
        }
        world.want("v", Some("n1"));
        world.settle();
        let status = world.status("v");
        prop_assert_eq!(status.state, VolumeState::Attached, "{:?}", status);
        prop_assert_eq!(status.robustness, Robustness::Healthy, "{:?}", status);
        prop_assert!(status.quarantined.is_empty());
        let wanted = world.truth.volumes.get("v").unwrap().spec.number_of_replicas as usize;
        prop_assert_eq!(world.truth.replicas.len(), wanted);
        let kept: usize = world.data.values().map(BTreeMap::len).sum();
        prop_assert_eq!(kept, wanted);
    }
}
