//! Slow replicas, which the engine ejects and which fail their rebuilds for as long as they are slow (rule 34).

use addax_api::volume::CONDITION_SLOW_REPLICA;

use super::placement::plain;
use super::*;
use crate::model::observed::AgentMember;

/// A volume with replicas on `n1` to `n3`, and the replica on `n3`.
fn three_replicas(has_room: bool) -> (World, String) {
    let mut world = plain();
    world.choose("replica-replenishment-wait-interval", "86400");
    world.declare_on("v", &NODES[..3], |_| ());
    world.attach("v", "n1");
    world.edit_node("n4", |spec| spec.allow_scheduling = has_room);
    let replica = world.replica_on("n3");
    (world, replica)
}

impl World {
    fn member_of_v(&mut self, replica: &str) -> &mut AgentMember {
        self.agent("n1").engines.get_mut("v").unwrap().replicas.get_mut(replica).unwrap()
    }

    /// Runs for `seconds`, and drops the replica whenever the engine has it. Returns how often that was.
    fn stay_slow(&mut self, replica: &str, seconds: u32) -> u32 {
        let mut drops = 0;
        for _ in 0..seconds / 5 {
            if self.config("v").unwrap().names(replica) {
                self.swap("v", |config| eject(config, replica));
                let member = self.member_of_v(replica);
                member.mode = MemberMode::Out;
                member.cause = Some(FailureCause::Slow);
                drops += 1;
            }
            self.second += 4;
            self.tick();
        }
        drops
    }

    fn slowness(&self) -> String {
        self.says(Kind::Volume, "v", CONDITION_SLOW_REPLICA)
    }
}

#[test]
fn a_slow_replica_is_tried_at_growing_intervals_and_returns_when_it_is_fast() {
    let (mut world, slow) = three_replicas(false);
    let drops = world.stay_slow(&slow, 1200);
    assert!((7..14).contains(&drops), "{drops} attempts");
    assert_eq!(world.truth.replicas.of_volume("v").count(), 3, "no replacement is created on the same disk");
    assert!(world.slowness().starts_with("Ejected") && world.slowness().contains(&slow), "{}", world.slowness());
    world.settle();
    assert!(world.config("v").unwrap().is_in_sync(&slow));
    assert_eq!(world.slowness(), "");
}

#[test]
fn a_replica_that_stays_slow_is_replaced_on_another_disk() {
    let (mut world, slow) = three_replicas(true);
    world.stay_slow(&slow, 600);
    assert_eq!(world.holders("v"), ["n1", "n2", "n4"]);
    assert_eq!(world.slowness(), "");
}

#[test]
fn a_slow_replica_returns_at_once_when_the_majority_needs_it() {
    let (mut world, slow) = three_replicas(false);
    world.stay_slow(&slow, 600);
    while world.stay_slow(&slow, 5) == 0 {}
    world.power_off("n2");
    world.ticks(40);
    assert_eq!(world.holders("v"), ["n1", "n3"]);
}

#[test]
fn a_slow_replica_that_must_stay_is_reported() {
    let (mut world, slow) = three_replicas(false);
    world.member_of_v(&slow).cause = Some(FailureCause::Slow);
    world.settle();
    assert!(world.slowness().starts_with("Needed"), "{}", world.slowness());
    world.member_of_v(&slow).cause = None;
    world.settle();
    assert_eq!(world.slowness(), "");
}
