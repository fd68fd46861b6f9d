//! Volumes that are deleted while they are in use, with the invariant that no unconfirmed deletion erases data (rule 32).

use addax_api::Volume;
use addax_api::volume::{ANNOTATION_CONFIRM_DELETION, CONDITION_DELETION_BLOCKED, REASON_DELETION_PENDING};

use super::mishaps::assert_found;
use super::*;
use crate::injected::Bug;
use crate::model::predicates::FINALIZER_FOREGROUND;

impl World {
    fn is_requested(&self, volume: &str) -> bool {
        let attachment = self.truth.attachments.get(volume);
        attachment.is_some_and(|found| found.spec.tickets.values().any(|ticket| ticket.type_.is_for_hosts()))
    }

    fn is_open(&self, volume: &str) -> bool {
        let has_engine = self.truth.engine_of(volume).is_some_and(|engine| !engine.spec.maintenance);
        has_engine && self.status(volume).state != VolumeState::Detached
    }

    /// Called before a Volume is deleted.
    pub(super) fn note_deletion(&mut self, name: &str) {
        let is_first = self.truth.volumes.get(name).is_some_and(|volume| !volume.is_deleting());
        if is_first && self.config(name).is_some() && (self.is_requested(name) || self.is_open(name)) {
            self.unconfirmed.insert(name.to_owned());
        }
    }

    /// A request leaves no trace if it is withdrawn before a manager has seen it. No host has had access then.
    pub(super) fn forget_unnoticed_request(&mut self, name: &str) {
        if self.unconfirmed.contains(name)
            && !self.is_requested(name)
            && !self.is_open(name)
            && !self.status(name).in_use
        {
            self.unconfirmed.remove(name);
        }
    }

    /// Rule 32. Only a volume in the state `deleting` loses the replicas that its record names, which `check` verifies.
    pub(super) fn check_unconfirmed_deletions(&self) {
        for name in &self.unconfirmed {
            assert!(!self.is_erased(name), "rule 32: {name} is erased without confirmation");
        }
    }

    fn is_erased(&self, name: &str) -> bool {
        self.truth.volumes.get(name).is_none() || self.status(name).state == VolumeState::Deleting
    }

    fn annotate(&mut self, confirmation: String) {
        self.truth.edit::<Volume>("v", |volume| {
            volume.annotations_mut().insert(ANNOTATION_CONFIRM_DELETION.to_owned(), confirmation);
        });
    }

    fn confirm_deletion(&mut self) {
        self.unconfirmed.remove("v");
        self.annotate(self.truth.volumes.get("v").unwrap().deletion_confirmation().unwrap());
    }

    /// A foreground deletion while admission is unavailable: the garbage collector deletes all dependents.
    fn delete_in_foreground(&mut self) {
        self.truth.edit::<Volume>("v", |volume| volume.finalizers_mut().push(FINALIZER_FOREGROUND.to_owned()));
        self.delete(Kind::Volume, "v");
        let replicas: Vec<String> = self.truth.replicas.names().map(str::to_owned).collect();
        replicas.iter().for_each(|name| self.delete(Kind::Replica, name));
        self.delete(Kind::Engine, "v-e");
        self.delete(Kind::VolumeAttachment, "v");
    }

    fn stored_replicas(&self) -> usize {
        self.data.values().map(BTreeMap::len).sum()
    }
}

fn attached() -> World {
    let mut world = world_with_volume();
    world.want("v", Some("n1"));
    world.settle();
    world
}

/// Operations before the deletion, and operations after it with the age of each kind's cache.
type History = (Vec<Operation>, Vec<(Operation, [usize; Kind::ALL.len()])>);

fn history() -> impl Strategy<Value = History> {
    let operation =
        || prop_oneof![2 => happening(), 1 => proptest::option::of(0..NODES.len()).prop_map(Operation::Want)];
    let ages = [const { 0..6_usize }; Kind::ALL.len()];
    (proptest::collection::vec(operation(), 0..5), proptest::collection::vec((operation(), ages), 0..8))
}

fn live_through((before, after): History) {
    let mut world = attached();
    before.iter().for_each(|operation| happen(&mut world, operation));
    let mut past = vec![world.truth.clone()];
    world.delete(Kind::Volume, "v");
    for (operation, ages) in &after {
        if world.unconfirmed.is_empty() {
            return;
        }
        happen(&mut world, operation);
        past.push(world.truth.clone());
        world.up.clone().iter().for_each(|node| world.manage_by(node, &past, ages));
    }
    if world.unconfirmed.is_empty() {
        return;
    }
    for node in NODES {
        world.power_on(node);
        world.evict(node, false);
    }
    world.settle();
    world.want("v", Some("n2"));
    world.want_snapshot();
    world.settle();
    let status = world.status("v");
    assert_eq!((status.state, status.robustness), (VolumeState::Attached, Robustness::Healthy), "{status:?}");
    assert!(world.says(Kind::Volume, "v", CONDITION_DELETION_BLOCKED).starts_with(REASON_DELETION_PENDING));
    world.assert_size_settled();
    world.assert_snapshots_settled();

    world.want("v", None);
    world.settle();
    world.confirm_deletion();
    world.settle();
    assert!(world.truth.volumes.is_empty() && world.stored_replicas() == 0);
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 200, ..ProptestConfig::with_cases(24) })]

    #[test]
    fn rule_32_a_volume_that_is_deleted_in_use_keeps_working_until_the_deletion_is_confirmed(history in history()) {
        live_through(history);
    }
}

#[test]
fn the_property_test_finds_that_a_detachment_confirms_a_deletion() {
    assert_found(Bug::DetachConfirmsDeletion, "rule 32", &history(), live_through);
}

#[test]
fn only_a_confirmation_of_this_deletion_counts_and_it_waits_for_the_hosts() {
    let mut world = attached();
    // No manager runs between the deletion and the detachment.
    world.delete(Kind::Volume, "v");
    world.want("v", None);
    let right = world.truth.volumes.get("v").unwrap().deletion_confirmation().unwrap();
    let (uid, time) = right.split_once('/').unwrap();
    for wrong in ["true".to_owned(), uid.to_owned(), format!("other/{time}"), format!("{uid}/2020-01-01T00:00:00Z")] {
        world.annotate(wrong);
        world.settle();
    }
    assert_eq!(world.stored_replicas(), 3);

    world.want("v", Some("n1"));
    world.settle();
    world.confirm_deletion();
    world.want("v", Some("n2"));
    world.settle();
    assert_eq!(world.status("v").current_node_id, "n2");
    world.want("v", None);
    world.settle();
    assert_eq!(world.stored_replicas(), 0);
}

#[test]
fn a_pending_deletion_survives_the_loss_of_the_status() {
    let mut world = attached();
    world.delete(Kind::Volume, "v");
    world.want("v", None);
    world.settle();
    world.truth.edit::<Volume>("v", |volume| volume.status = None);
    world.settle();
    assert!(world.truth.volumes.get("v").unwrap().is_deletion_pending());
    assert_eq!(world.stored_replicas(), 3);
}

#[test]
fn a_foreground_deletion_keeps_the_data_and_the_snapshots() {
    let mut world = attached();
    world.want_snapshot();
    world.settle();
    world.delete_in_foreground();
    world.settle();
    assert_eq!(world.truth.volumes.get("v").unwrap().finalizers(), [addax_api::FINALIZER]);
    world.want("v", Some("n1"));
    world.settle();
    assert_eq!((world.status("v").state, world.status("v").robustness), (VolumeState::Attached, Robustness::Healthy));
    assert!(world.truth.snapshots.get("s1").unwrap().status.as_ref().unwrap().ready);
}

#[test]
fn a_pending_volume_fails_over() {
    let mut world = attached();
    world.truth.edit::<addax_api::VolumeAttachment>("v", |attachment| {
        attachment.spec.tickets.values_mut().for_each(|ticket| ticket.parameters.failover = true);
    });
    world.delete(Kind::Volume, "v");
    world.power_off("n1");
    world.settle();
    let status = world.status("v");
    assert!(status.state == VolumeState::Attached && status.current_node_id != "n1", "{status:?}");
}
