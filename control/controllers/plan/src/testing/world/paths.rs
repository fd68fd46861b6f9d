//! Standby paths in the simulated cluster (ADR 64).
//!
//! Every step checks that the paths of a volume have distinct controller ID ranges. Once the plans have converged, the
//! agents offer exactly the paths of the status, each with the engine's hosts and the recorded size.

use addax_api::paths::{HostListener, PathReport, PathState};
use addax_api::{Volume, VolumeAttachment};

use super::*;
use crate::paths::{AgentPath, DesiredPath};

const HOST: &str = "nqn.2026-11.io.addax:host:a";

impl World {
    pub(super) fn set_path(&mut self, node: &str, volume: &str, desired: &DesiredPath) {
        let report = PathReport { ready: true, ..PathReport::default() };
        let path = AgentPath { desired: Some(desired.clone()), versions: BTreeMap::new(), report };
        self.agent(node).paths.insert(volume.to_owned(), path);
    }

    pub(super) fn check_controller_id_ranges(&self) {
        for volume in self.truth.volumes.iter() {
            let ranges: BTreeSet<u32> = volume.paths().iter().map(|path| path.controller_id_range).collect();
            assert_eq!(ranges.len(), volume.paths().len(), "{:?}", volume.paths());
        }
    }

    /// Requests the volume on a node for [`HOST`], with failover.
    fn want_with_failover(&mut self, node: &str) {
        self.want("v", Some(node));
        self.truth.edit::<VolumeAttachment>("v", |attachment| {
            for ticket in attachment.spec.tickets.values_mut() {
                ticket.parameters.failover = true;
                ticket.parameters.allowed_hosts = vec![HOST.to_owned()];
            }
        });
    }

    fn offered(&self, node: &str) -> Option<DesiredPath> {
        self.truth.agents[node].paths.get("v")?.desired.clone()
    }

    fn assert_paths_settled(&self) {
        let status = self.status("v");
        let config = status.config.clone().unwrap();
        let node_of = |replica: &String| self.truth.replicas.get(replica).unwrap().spec.node_id.clone();
        let nodes: BTreeSet<String> = config.in_sync.iter().map(node_of).collect();
        for node in &self.up {
            let path = status.paths.iter().find(|path| path.node == *node);
            let state = path.map(|path| path.state);
            if *node == status.current_node_id {
                assert_eq!(state, Some(PathState::Active), "{status:?}");
            } else if nodes.contains(node) {
                assert_eq!(state, Some(PathState::Standby), "{status:?}");
            }
            assert_eq!(self.offered(node).is_some(), path.is_some(), "{node}: {status:?}");
            if let Some(offered) = self.offered(node) {
                assert_eq!(offered.allowed_hosts, [HOST]);
                assert_eq!(offered.size_bytes, config.size);
                let live = status.paths.iter().filter(|path| self.up.contains(&path.node));
                assert_eq!(offered.addresses.len(), live.count());
            }
        }
    }
}

fn attached() -> World {
    let mut world = world_with_volume();
    for (index, node) in NODES.into_iter().enumerate() {
        let listener = HostListener { traddr: format!("10.0.0.{index}"), trsvcid: 4420, discovery_port: 4420 };
        world.agent(node).host_listener = Some(listener);
    }
    let node = NODES.into_iter().find(|node| !world.data[*node].is_empty()).unwrap();
    world.want_with_failover(node);
    world.settle();
    world.assert_paths_settled();
    world
}

#[test]
fn hosts_stay_admitted_on_standby_paths_during_a_move_and_a_failover() {
    for is_failover in [false, true] {
        let mut world = attached();
        let before = world.status("v");
        let standby = before.paths.iter().filter(|path| path.state == PathState::Standby);
        let standby: Vec<String> = standby.map(|path| path.node.clone()).collect();
        assert_eq!(standby.len(), 2);
        if is_failover {
            world.power_off(&before.current_node_id);
        } else {
            world.want_with_failover(&standby[0]);
        }
        for _ in 0..30 {
            world.tick();
            assert!(standby.iter().all(|node| world.offered(node).is_some_and(|path| path.allowed_hosts == [HOST])));
        }
        assert!(standby.contains(&world.status("v").current_node_id));
        world.power_on(&before.current_node_id);
        world.settle();
        world.assert_paths_settled();
    }
}

#[test]
fn a_replacement_replica_gets_an_unused_controller_id_range() {
    let mut world = attached();
    let before = world.status("v").paths;
    let lost = before.iter().rfind(|path| path.state == PathState::Standby).unwrap();
    world.power_off(&lost.node);
    world.settle();
    world.assert_paths_settled();
    let after = world.status("v").paths;
    let new = after.iter().find(|path| before.iter().all(|old| old.node != path.node)).unwrap();
    assert!(before.iter().all(|old| old.controller_id_range != new.controller_id_range));
}

#[test]
fn rule_20_an_expansion_waits_for_every_node_that_may_offer_the_old_size() {
    for state in [PathState::Standby, PathState::Active] {
        let mut world = attached();
        let size = |world: &World| world.status("v").config.unwrap().size;
        let before = size(&world);
        let away = world.status("v").paths.into_iter().find(|path| path.state == state).unwrap().node;
        // The other nodes cannot tell a node without power from a frozen one.
        world.power_off(&away);
        world.settle();
        world.want_size(2 * GIB);
        world.settle();
        assert_eq!(size(&world), before);
        let reason = world.says(Kind::Volume, "v", "Expanded");
        assert!(reason.contains(&format!("node {away} does not respond")), "{reason}");
        world.assert_paths_settled();

        world.power_on(&away);
        for _ in 0..30 {
            world.tick();
            let mut offered = NODES.into_iter().filter_map(|node| world.offered(node));
            assert!(offered.all(|path| path.controller_id_range.is_none() || path.size_bytes == size(&world)));
        }
        world.settle();
        assert_eq!(size(&world), 2 * GIB);
        world.assert_paths_settled();
    }
}

#[test]
fn standby_paths_return_when_an_expansion_is_replaced_by_one_that_does_not_fit() {
    let mut world = attached();
    world.want_size(2 * GIB);
    let is_withdrawn = (0..30).any(|_| {
        world.tick();
        world.status("v").path_withdrawal.is_some()
    });
    assert!(is_withdrawn);
    world.want_size(1000 * GIB);
    world.settle();
    world.assert_paths_settled();
}

#[test]
fn rule_30_a_denied_host_is_not_admitted_on_any_path() {
    let mut world = attached();
    world.truth.edit::<Volume>("v", |volume| {
        volume.status.as_mut().unwrap().facts.get_or_insert_default().denied_hosts = vec![HOST.to_owned()];
    });
    world.settle();
    let offered: Vec<DesiredPath> = NODES.into_iter().filter_map(|node| world.offered(node)).collect();
    assert_eq!(offered.len(), 3);
    assert!(offered.iter().all(|path| path.allowed_hosts.is_empty()));
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 200, ..ProptestConfig::with_cases(6) })]

    #[test]
    fn paths_converge_and_a_detach_removes_them(happenings in proptest::collection::vec(happening(), 1..15)) {
        let mut world = attached();
        for happening in &happenings {
            match happening {
                Operation::Want(Some(node)) => world.want_with_failover(NODES[*node]),
                other => happen(&mut world, other),
            }
        }
        for node in NODES {
            world.power_on(node);
            world.evict(node, false);
        }
        world.settle();
        world.want_with_failover("n1");
        world.settle();
        world.assert_paths_settled();
        world.want("v", None);
        world.settle();
        prop_assert!(world.status("v").paths.is_empty());
        prop_assert!(world.truth.agents.values().all(|agent| agent.paths.is_empty()));
    }
}
