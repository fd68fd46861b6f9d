//! Expansion in the simulated cluster: the mirror expands when all its in-sync replicas are large enough.

use addax_api::condition;
use addax_api::volume::CONDITION_EXPANDED;

use super::*;

impl World {
    /// Requests another size. Like the API server, it does not allow less than the volume's recorded or initial size.
    pub(super) fn want_size(&mut self, size: i64) {
        let Some(object) = self.truth.volumes.get("v") else { return };
        let mut object = object.clone();
        let least = self.config("v").map_or(object.spec.size, |config| config.size);
        object.spec.size = size.max(least);
        self.truth.volumes.put(Arc::new(object));
    }

    pub(super) fn expand(&mut self, node: &str, volume: &str, size: i64) -> Result<(), &'static str> {
        if !self.is_current(node, volume) {
            return Err("the volume is not open");
        }
        let config = self.config(volume).unwrap();
        if !config.rebuilding.is_empty() {
            return Err("a replica is being rebuilt");
        }
        if config.in_sync.iter().any(|member| !self.is_reachable(member) || self.sizes[member] < size) {
            return Err("a replica has no room for it");
        }
        let fate = self.snapshots.fates.pop_front();
        if fate.is_none_or(|fate| fate == snapshots::Fate::Unheard) {
            self.swap(volume, |config| config.size = config.size.max(size));
        }
        if fate.is_some() { Err("no answer") } else { Ok(()) }
    }

    /// Asserts that the volume has the requested size, or that its condition reports a disk that is too small.
    pub(super) fn assert_size_settled(&self) {
        let status = self.status("v");
        let wanted = self.truth.volumes.get("v").unwrap().spec.size;
        let size = status.config.as_ref().unwrap().size;
        let held = condition::get(&status.conditions, CONDITION_EXPANDED);
        match held {
            None => assert_eq!(size, wanted),
            Some(held) => {
                assert!(held.reason == "InsufficientSpace" && wanted >= 89 * GIB, "{size} of {wanted}: {held:?}")
            }
        }
    }
}

#[test]
fn rule_20_expansion_works_attached_or_detached_and_on_returning_replicas() {
    let mut world = world_with_volume();
    world.want_size(2 * GIB);
    world.settle();
    assert_eq!((world.status("v").state, world.status("v").config.unwrap().size), (VolumeState::Detached, 2 * GIB));
    world.attach("v", "n1");
    // An unavailable replica does not delay the expansion, and is expanded when it returns.
    let away = NODES.into_iter().find(|node| *node != "n1" && !world.data[*node].is_empty()).unwrap();
    world.power_off(away);
    world.ticks(20);
    world.want_size(5 * GIB);
    world.ticks(5);
    assert_eq!(world.status("v").config.unwrap().size, 5 * GIB);
    world.power_on(away);
    world.settle();
    assert_eq!(world.status("v").config.unwrap().size, 5 * GIB);
    assert!(!world.data[away].is_empty());
    world.assert_size_settled();
}

#[test]
fn rule_20_an_expansion_that_does_not_fit_can_be_canceled() {
    let mut world = world_with_volume();
    world.want("v", Some("n1"));
    world.settle();
    world.want_size(500 * GIB);
    world.settle();
    let held = condition::get(&world.status("v").conditions, CONDITION_EXPANDED).cloned().unwrap();
    assert!(held.reason == "InsufficientSpace" && held.message.contains("limit of 90 GiB"), "{held:?}");
    assert!(world.sizes.values().all(|size| *size == 1 << 20), "nothing has changed");
    world.want_size(3 * GIB);
    world.settle();
    assert_eq!(world.status("v").config.unwrap().size, 3 * GIB);
    world.assert_size_settled();
}
