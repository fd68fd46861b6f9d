//! Snapshots in the simulated cluster: the snapshots on each replica, and every possible outcome of an attempt.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use addax_api::condition;
use addax_api::revert::{RevertPhase, RevertRequest};
use addax_api::snapshot::CONDITION_COMPLETE;

use super::lvstore::lvol_name;
use super::*;
use crate::snapshot::unwanted;
use crate::testing::builders::snapshot;

/// The error with which agents report that an attempt has failed permanently.
pub(super) const NO_SNAPSHOT: &str = "there is no such snapshot";

/// How the next attempt ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// A replica rejects it, and the first replica keeps its snapshot.
    Refused,
    /// It is recorded, but the response is lost.
    Unheard,
    /// The agent does nothing, and the response is lost.
    Nothing,
}

pub(super) fn fate() -> impl Strategy<Value = Fate> {
    prop_oneof![Just(Fate::Refused), Just(Fate::Unheard), Just(Fate::Nothing)]
}

/// The snapshots on each replica.
#[derive(Clone, Debug, Default)]
pub(super) struct Stored {
    on: BTreeMap<String, BTreeSet<String>>,
    /// The snapshots that replicas missed and then copied.
    copied: BTreeSet<(String, String)>,
    pub(super) fates: VecDeque<Fate>,
    made: u32,
}

impl Stored {
    pub(super) fn forget(&mut self, replica: &str) {
        self.on.remove(replica);
        self.copied.retain(|(of, _)| of != replica);
    }

    pub(super) fn insert(&mut self, replica: &str, uuid: &str, is_copied: bool) {
        self.on.entry(replica.to_owned()).or_default().insert(uuid.to_owned());
        self.copied.extend(is_copied.then(|| (replica.to_owned(), uuid.to_owned())));
    }

    pub(super) fn remove(&mut self, replica: &str, uuid: &str) {
        if let Some(names) = self.on.get_mut(replica) {
            names.remove(uuid);
        }
        self.copied.remove(&(replica.to_owned(), uuid.to_owned()));
    }

    pub(super) fn copied_by(&self, replica: &str) -> BTreeSet<String> {
        self.copied.iter().filter(|(of, _)| of == replica).map(|(_, uuid)| uuid.clone()).collect()
    }

    pub(super) fn has(&self, replica: &str, uuid: &str) -> bool {
        self.on.get(replica).is_some_and(|names| names.contains(uuid))
    }
}

impl World {
    pub(super) fn want_snapshot(&mut self) {
        self.snapshots.made += 1;
        let name = format!("s{}", self.snapshots.made);
        self.truth = self.truth.clone().with(snapshot(&name, "v").made(i64::from(self.snapshots.made)));
    }

    /// The agent starts to copy a snapshot to a replica. A full clone is filled instantly.
    pub(super) fn copy_snapshot(&mut self, node: &str, copy: &pb::CopySnapshotRequest) -> Result<(), &'static str> {
        let pb::CopySnapshotRequest { name: replica, snapshot, base, holders, .. } = copy;
        let holders: Vec<_> = holders.iter().map(|holder| &holder.replica).collect();
        // The deletion of a snapshot waits for its full clones.
        let is_for_clone =
            self.truth.replicas.get(replica).is_some_and(|object| object.spec.full_clone_of == *snapshot);
        let wanted = self.truth.snapshots.iter().find(|object| {
            object.status.as_ref().is_some_and(|status| status.uuid == *snapshot)
                && (!object.is_deleting() || is_for_clone)
        });
        let is_image = |name: &str| self.truth.replicas.get(name).is_some_and(addax_api::Replica::holds_image);
        // The objects show a drop only later.
        let had =
            |replica: &str, uuid: &str| self.snapshots.has(replica, uuid) || self.space.has_dropped(replica, uuid);
        for &holder in holders.iter().filter(|holder| !is_image(holder)) {
            let recorded = wanted.and_then(|object| object.status.clone()).expect("a snapshot is copied that is none");
            assert!(
                (recorded.replicas.contains_key(holder) || self.space.has_dropped(holder, snapshot))
                    && holder != replica,
                "{holder} gives what it does not have"
            );
            assert!(base.is_empty() || had(holder, base), "{holder} does not have the base {base}");
        }
        let holder = holders.iter().find(|holder| self.is_reachable(holder) && self.snapshots.has(holder, snapshot));
        let contents = self.space.contents(&lvol_name(holder.ok_or("no holder can be reached")?, snapshot)).unwrap();
        if self.clones.gets(replica) {
            if !self.overwrite(replica, &contents) {
                return Err(space::NO_SPACE);
            }
            self.clones.got(replica, snapshot);
            self.agent(node).replicas.get_mut(replica).unwrap().state = InstanceState::Running;
            self.report_source(node, replica);
            return Ok(());
        }
        assert!(base.is_empty() || had(replica, base), "{replica} does not have the base {base}");
        self.begin_copy(copy, &contents)
    }

    pub(super) fn take_snapshot(
        &mut self,
        node: &str,
        volume: &str,
        uuid: &str,
        rank: u32,
    ) -> Result<(), &'static str> {
        if !self.is_current(node, volume) {
            return Err("the volume is not open");
        }
        let config = self.config(volume).unwrap();
        if config.snapshots.last == uuid {
            return Ok(());
        }
        let members = config.in_sync.clone();
        let fate = self.snapshots.fates.pop_front();
        if fate == Some(Fate::Nothing) {
            return Err("no answer");
        }
        let refuses = |member: &String| !self.is_reachable(member) || self.snapshots.has(member, uuid);
        if members.iter().any(refuses) || fate == Some(Fate::Refused) {
            let reached = members.iter().find(|member| self.is_reachable(member)).cloned();
            let reached = reached.filter(|member| !self.snapshots.has(member, uuid));
            _ = self.snapshot_heads(reached.as_slice(), uuid, rank);
            return Err(NO_SNAPSHOT);
        }
        self.snapshot_heads(&members, uuid, rank)?;
        self.space.set_head(volume, uuid, true);
        self.swap(volume, |config| {
            config.snapshots.version += 1;
            config.snapshots.last = uuid.to_owned();
            config.snapshots.replicas = members;
        });
        if fate == Some(Fate::Unheard) { Err("no answer") } else { Ok(()) }
    }

    pub(super) fn want_revert(&mut self, id: &str, name: &str) {
        let mut object = self.truth.volumes.get("v").unwrap().clone();
        object.spec.revert = Some(RevertRequest { id: id.to_owned(), snapshot: name.to_owned(), not_after: None });
        self.truth.volumes.put(Arc::new(object));
    }

    /// Records the new head and reopens the volume.
    pub(super) fn revert(
        &mut self,
        node: &str,
        revert: &addax_proto::engine_v1::RevertSnapshotRequest,
    ) -> Result<(), &'static str> {
        let volume = &revert.volume;
        if !self.is_current(node, volume) {
            return Err("the volume is not open");
        }
        let config = self.config(volume).unwrap();
        if config.snapshots.head == revert.head {
            return Ok(());
        }
        assert!(self.truth.agents[node].engines[volume].allowed_hosts.is_empty(), "hosts are allowed");
        let fate = self.snapshots.fates.pop_front();
        if fate == Some(Fate::Nothing) {
            return Err("no answer");
        }
        let prepared: Vec<String> =
            config.in_sync.iter().filter(|member| revert.holders.contains(member)).cloned().collect();
        let lacks = |member: &String| !self.snapshots.has(member, &revert.snapshot);
        if prepared.is_empty() || prepared.iter().any(lacks) || fate == Some(Fate::Refused) {
            return Err(NO_SNAPSHOT);
        }
        prepared.iter().try_for_each(|member| self.rank_snapshot(member, &revert.snapshot, 0))?;
        prepared.iter().for_each(|member| self.space.disk_of(member).store.revert(member, &revert.snapshot));
        self.space.set_head(volume, &revert.snapshot, false);
        let epoch = config.epoch + 1;
        self.swap(volume, |config| {
            config.snapshots.version += 1;
            config.snapshots.head.clone_from(&revert.head);
            config.snapshots.head_parent.clone_from(&revert.snapshot);
            config.in_sync.clone_from(&prepared);
            // The model resumes no rebuild after an open.
            config.rebuilding.clear();
            config.epoch = epoch;
        });
        let engine = self.agent(node).engines.get_mut(volume).unwrap();
        engine.epoch = epoch;
        for (_, member) in engine.replicas.iter_mut().filter(|(name, _)| !prepared.contains(name)) {
            member.mode = MemberMode::Out;
        }
        if fate == Some(Fate::Unheard) { Err("no answer") } else { Ok(()) }
    }

    pub(super) fn delete_snapshot(&mut self, node: &str, replica: &str, uuid: &str) {
        self.check_deletion(replica, uuid);
        let deleted = lvol_name(replica, uuid);
        self.disk(node).store.delete(|name, _| name == deleted);
        self.snapshots.remove(replica, uuid);
        self.report_snapshots(node);
    }

    /// Checks that replicas hold the ready snapshots that list them, and that each UUID belongs to one snapshot.
    pub(super) fn check_snapshots(&self) {
        let mut names = BTreeSet::new();
        for object in self.truth.snapshots.iter().filter(|object| !object.is_deleting()) {
            let status = object.status.clone().unwrap_or_default();
            if status.uuid.is_empty() {
                continue;
            }
            assert!(names.insert(status.uuid.clone()), "{} is the name of two snapshots", status.uuid);
            for replica in status.replicas.keys().filter(|name| self.truth.replicas.get(name).is_some()) {
                let has = self.snapshots.has(replica, &status.uuid) || self.space.has_dropped(replica, &status.uuid);
                assert!(has, "{replica} does not have {}: {status:?}", object.name_any());
            }
        }
    }

    /// Asserts that, with the volume attached, every requested snapshot is taken and no unwanted data remains.
    pub(super) fn assert_snapshots_settled(&self) {
        for object in self.truth.snapshots.iter() {
            let status = object.status.clone().unwrap_or_default();
            assert!(!object.is_deleting(), "{} stays: {status:?}", object.name_any());
            assert!(status.is_taken() && status.attempt.is_none(), "{}: {status:?}", object.name_any());
            let config = self.config(&object.spec.volume).unwrap();
            let lacks = config.in_sync.iter().find(|name| !self.snapshots.has(name, &status.uuid));
            assert!(!status.ready || lacks.is_none(), "{lacks:?} never got {}: {status:?}", object.name_any());
        }
        let unwanted = unwanted(&self.truth, "v");
        for (replica, names) in self.snapshots.on.iter().filter(|(name, _)| self.truth.replicas.get(name).is_some()) {
            let left: Vec<&String> = names.iter().filter(|name| unwanted.contains(*name)).collect();
            assert!(left.is_empty(), "{replica} still has {left:?}");
        }
    }
}

pub(super) fn ready(world: &World, name: &str) -> bool {
    world.truth.snapshots.get(name).unwrap().status.as_ref().is_some_and(|status| status.ready)
}

#[test]
fn snapshots_are_taken_one_after_the_other_and_go_with_all_that_they_left() {
    let mut world = world_with_volume();
    (0..3).for_each(|_| world.want_snapshot());
    world.snapshots.fates = [Fate::Refused, Fate::Unheard, Fate::Nothing].into();
    world.want("v", Some("n1"));
    world.settle();
    world.assert_snapshots_settled();
    let version = |world: &World, name: &str| {
        let status = world.truth.snapshots.get(name).unwrap().status.clone().unwrap();
        assert_eq!(status.replicas.len(), 3);
        assert!(status.replicas.values().all(|holder| holder.reported && holder.allocated_bytes == 1));
        (status.tree_version, status.parent)
    };
    assert_eq!(version(&world, "s1"), (1, String::new()));
    assert_eq!(version(&world, "s2"), (2, "s1".to_owned()));
    assert_eq!(version(&world, "s3"), (3, "s2".to_owned()));

    world.delete(Kind::Snapshot, "s2");
    world.settle();
    assert!(world.truth.snapshots.get("s2").is_none());
    assert_eq!(version(&world, "s3"), (3, "s1".to_owned()));
    assert!(world.snapshots.on.values().all(|names| names.len() == 2), "{:?}", world.snapshots);

    world.want("v", None);
    world.settle();
    world.delete(Kind::Volume, "v");
    world.settle();
    assert!(world.truth.snapshots.is_empty() && world.truth.volumes.is_empty());
}

#[test]
fn a_node_that_was_down_deletes_a_snapshot_when_it_returns_and_the_object_does_not_wait_for_that() {
    let mut world = world_with_volume();
    world.want("v", Some("n1"));
    world.want_snapshot();
    world.settle();
    let away = world.truth.replicas.iter().map(|replica| replica.spec.node_id.clone()).find(|node| node != "n1");
    let away = away.unwrap();
    world.power_off(&away);
    (0..20).for_each(|_| _ = world.tick());
    world.delete(Kind::Snapshot, "s1");
    (0..40).for_each(|_| _ = world.tick());
    assert!(world.truth.snapshots.get("s1").is_none());
    assert_eq!(world.snapshots.on.values().filter(|names| !names.is_empty()).count(), 1);
    world.power_on(&away);
    world.settle();
    assert!(world.truth.snapshots.is_empty() && world.status("v").deleted_snapshots.is_empty());
    assert!(world.snapshots.on.values().all(BTreeSet::is_empty));
}

#[test]
fn a_new_replica_copies_all_snapshots_oldest_first() {
    let mut world = world_with_volume();
    world.want("v", Some("n1"));
    (0..3).for_each(|_| world.want_snapshot());
    world.settle();
    let lost = world.truth.replicas.iter().find(|replica| replica.spec.node_id != "n1").unwrap().name_any();
    world.delete(Kind::Replica, &lost);
    world.settle();
    world.assert_snapshots_settled();
    for name in ["s1", "s2", "s3"] {
        let status = world.truth.snapshots.get(name).unwrap().status.clone().unwrap();
        assert!(status.replicas.len() == 3 && !status.replicas.contains_key(&lost), "{status:?}");
        let complete = condition::get(&status.conditions, CONDITION_COMPLETE).unwrap();
        assert_eq!(complete.reason, "OnAllReplicas");
    }
}

#[test]
fn a_detached_volume_is_reverted_whatever_attempts_come_to_and_the_tree_has_a_branch() {
    let mut world = world_with_volume();
    world.want("v", Some("n1"));
    (0..2).for_each(|_| world.want_snapshot());
    world.settle();
    world.want("v", None);
    world.settle();
    world.snapshots.fates = [Fate::Refused, Fate::Nothing, Fate::Unheard].into();
    world.want_revert("r1", "s1");
    world.settle();
    let status = world.status("v");
    let revert = status.revert.clone().unwrap();
    assert_eq!((revert.phase, revert.attempts), (RevertPhase::Reverted, 2), "{revert:?}");
    let config = status.config.unwrap();
    assert_eq!((config.snapshots.head, config.snapshots.version), (revert.head, 3));
    assert_eq!(status.state, VolumeState::Detached, "it is left as it was");

    // A snapshot taken now is a child of the first one, as is the second.
    world.want("v", Some("n2"));
    world.want_snapshot();
    world.settle();
    let parent = |world: &World, name: &str| world.truth.snapshots.get(name).unwrap().status.clone().unwrap().parent;
    assert_eq!((parent(&world, "s2"), parent(&world, "s3")), ("s1".to_owned(), "s1".to_owned()));
    world.delete(Kind::Snapshot, "s1");
    world.settle();
    assert_eq!((parent(&world, "s2"), parent(&world, "s3")), (String::new(), String::new()));
}
