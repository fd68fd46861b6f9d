//! Managers with stale caches, each kind lagging by a different amount: their actions are rejected or harmless
//! (deletion, rule 22).

use super::*;
use crate::model::action::{Key, ObjectRef};

impl World {
    /// Lets a manager reconcile everything from stale objects. As in a real manager, a reconcile ends at the first
    /// write or confirmation whose version differs from the API server's.
    pub(super) fn manage_by(&mut self, node: &str, past: &[Observed], ages: &[usize]) {
        let mut seen = self.seen_by(node);
        for (kind, age) in Kind::ALL.into_iter().zip(ages) {
            let then = &past[past.len().saturating_sub(1 + age)];
            crate::with_kind!(kind, K => *K::table_mut(&mut seen) = K::table(then).clone());
        }
        for key in related::everything(&seen) {
            // A manager sees its agent's responses immediately.
            seen.agents = self.seen_by(node).agents;
            let mut written = BTreeSet::new();
            for action in crate::plan(&seen, &key, self.now()) {
                if let Action::PatchSpec { object, .. }
                | Action::PatchStatus { object, .. }
                | Action::Delete { object }
                | Action::Confirm { object } = &action
                    && written.insert(Key::new(object.kind, &object.name))
                    && !self.is_as_seen(&seen, object)
                {
                    break;
                }
                if !self.execute(&action) {
                    break;
                }
            }
        }
        self.check();
    }

    fn is_as_seen(&self, seen: &Observed, ObjectRef { kind, name, .. }: &ObjectRef) -> bool {
        crate::with_kind!(kind, K => K::table(seen).get(name) == K::table(&self.truth).get(name))
    }
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 200, ..ProptestConfig::with_cases(24) })]

    #[test]
    fn old_caches_delete_nothing_that_a_record_names(
        steps in proptest::collection::vec((happening(), [const { 0..12_usize }; Kind::ALL.len()]), 1..16),
    ) {
        let mut world = world_with_volume();
        world.choose("orphan-auto-deletion", "true");
        world.choose("orphan-auto-deletion-grace-seconds", "0");
        world.want("v", Some("n1"));
        let mut past = Vec::new();
        for (happening, ages) in &steps {
            happen(&mut world, happening);
            for _ in 0..3 {
                past.push(world.truth.clone());
                world.up.clone().iter().for_each(|node| world.manage_by(node, &past, ages));
                world.tick();
            }
        }
        for node in NODES {
            world.power_on(node);
            world.evict(node, false);
        }
        world.want("v", Some("n1"));
        world.settle();
        prop_assert_eq!(world.status("v").robustness, Robustness::Healthy);
    }
}

#[test]
fn a_replica_that_has_joined_since_the_cached_record_is_not_deleted() {
    let mut world = world_with_volume();
    world.want("v", Some("n1"));
    world.settle();
    let before = world.truth.clone();
    world.resize_set("v", 4);
    world.settle();
    let new = world.truth.replicas.iter().find(|copy| before.replicas.get(&copy.name_any()).is_none()).unwrap().clone();
    world.delete(Kind::Replica, &new.name_any());
    // Only its volumes are stale.
    world.manage_by(&new.spec.node_id, &[before], &[0]);
    assert_eq!(world.data[&new.spec.node_id].len(), 1);
}

#[test]
fn a_previous_owner_does_nothing_whichever_cache_is_stale() {
    for old in [Kind::Volume, Kind::Engine] {
        let mut world = world_with_volume();
        world.want("v", Some("n1"));
        world.settle();
        let before = world.truth.clone();
        world.want("v", Some("n2"));
        world.settle();
        let after = world.truth.clone();
        let agents = world.seen_by("n1").agents;
        world.manage_by("n1", &[before, after.clone()], &Kind::ALL.map(|kind| usize::from(kind == old)));
        assert_eq!(world.truth.engine_of("v"), after.engine_of("v"), "{old:?}");
        assert_eq!(world.seen_by("n1").agents, agents, "{old:?}");
    }
}

/// Managers do not poll, so a change must trigger a reconcile of every object that it creates work for.
#[test]
fn every_object_with_work_is_queued() {
    let mut world = world_with_volume();
    let mut waiting = BTreeSet::new();
    let mut seen_last: BTreeMap<&str, Observed> = NODES.map(|node| (node, world.seen_by(node))).into();
    let mut wake = |world: &World, waiting: &mut BTreeSet<(&str, Key)>| {
        for node in NODES {
            let new = world.seen_by(node);
            let old = seen_last.insert(node, new.clone()).unwrap();
            let differs = |key: &Key| crate::with_kind!(key.kind, K => K::table(&old).get(&key.name) != K::table(&new).get(&key.name));
            let mut keys = BTreeSet::new();
            for seen in [&old, &new] {
                keys.extend(
                    related::everything(seen)
                        .into_iter()
                        .filter(differs)
                        .flat_map(|key| related::of_object(seen, &key)),
                );
            }
            if old.agents != new.agents {
                keys.extend(related::of_agent(&new, node).into_iter().chain(related::of_agent_instance(
                    node,
                    None,
                    Some("v"),
                )));
            }
            waiting.extend(keys.into_iter().map(|key| (node, key)));
        }
    };
    use Operation::{DeleteSnapshot, Evict, Replicas, Size, Snapshot, Want};
    for happening in [Want(Some(0)), Snapshot, Size(2), Replicas(2), Evict(0, true), DeleteSnapshot(0), Want(None)] {
        happen(&mut world, &happening);
        loop {
            wake(&world, &mut waiting);
            let Some((node, key)) = waiting.pop_first() else { if world.move_mirrors() { continue } else { break } };
            for action in crate::plan(&world.seen_by(node), &key, world.now()) {
                world.execute(&action);
            }
        }
        for seen in NODES.map(|node| world.seen_by(node)) {
            for key in related::everything(&seen) {
                let actions = crate::plan(&seen, &key, world.now());
                assert!(
                    actions.iter().all(|action| matches!(action, Action::RequeueAt(_))),
                    "{happening:?} {key:?}: {actions:?}"
                );
            }
        }
    }
}
