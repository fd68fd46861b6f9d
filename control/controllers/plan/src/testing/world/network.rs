//! Failed storage links, the nodes' reports, and engines that wait for a verdict, with the invariants of rule 34.
//!
//! The model is off unless a test enables it, so the other tests cover nodes that make no reports.

use addax_api::reach::{Link, StorageNetwork};
use addax_api::volume::{CONDITION_REBUILDING, CONDITION_REPLICAS_REACHABLE};
use addax_api::{Engine, Volume, VolumeAttachment};

use super::*;
use crate::failover::hold_back;
use crate::injected::{Bug, ENABLED};
use crate::model::action::Verdict;
use crate::model::observed::VerdictWait;

/// Seconds after which the reports show a change.
const REPORT_SECONDS: i64 = 2;

/// The storage network.
#[derive(Clone, Debug, Default)]
pub(super) struct Network {
    pub(super) is_modeled: bool,
    /// The failed links, each in both directions.
    cut: BTreeSet<(String, String)>,
    /// Nodes whose data planes run although their managers do not.
    unmanaged: BTreeSet<String>,
    /// The second of the latest fault or repair.
    changed_at: i64,
    /// Whether a host's I/O is outstanding.
    is_awaited: bool,
    rounds: u64,
}

impl World {
    /// Whether the link between two nodes works.
    fn is_linked(&self, one: &str, other: &str) -> bool {
        !self.network.cut.contains(&(one.to_owned(), other.to_owned()))
    }

    /// Whether an engine on the node can connect to the replica.
    pub(super) fn reaches(&self, node: &str, replica: &str) -> bool {
        let home = self.truth.replicas.get(replica).map_or("", |replica| &replica.spec.node_id);
        (self.is_reachable(replica) || self.network.unmanaged.contains(home)) && self.is_linked(node, home)
    }

    fn has_peer(&self, node: &str) -> bool {
        self.up.iter().any(|other| other != node && self.is_linked(node, other))
    }

    /// Whether the node has an in-sync replica, and reaches half of them and another node.
    fn could_serve(&self, node: &str) -> bool {
        let in_sync = self.config("v").unwrap().in_sync;
        self.up.contains(node)
            && self.has_peer(node)
            && in_sync.iter().any(|name| self.data[node].contains_key(name))
            && 2 * in_sync.iter().filter(|name| self.reaches(node, name)).count() >= in_sync.len()
    }

    /// Publishes every node's report, unless the network has just changed.
    pub(super) fn report_links(&mut self) {
        if !self.network.is_modeled || self.second < self.network.changed_at + REPORT_SECONDS {
            return;
        }
        for node in self.up.clone() {
            let link = |peer: &str| {
                let runs = self.up.contains(peer) || self.network.unmanaged.contains(peer);
                if runs && self.is_linked(&node, peer) { Link::Reached } else { Link::Unreachable }
            };
            let peers = self.truth.nodes.names().filter(|peer| *peer != node);
            let peers = peers.map(|peer| (peer.to_owned(), link(peer))).collect();
            let report = StorageNetwork { address: format!("{node}:4420"), peers, ..StorageNetwork::default() };
            self.truth.reach.note(&node, Some(&report), at(self.second));
        }
    }

    /// Lets an engine that has lost half of its in-sync replicas wait for a verdict. Returns whether it waits.
    pub(super) fn waits_for_verdict(&mut self, node: &str, volume: &str) -> bool {
        if !self.network.is_modeled {
            return false;
        }
        let in_sync = self.config(volume).unwrap().in_sync;
        let lost: BTreeSet<String> = in_sync.iter().filter(|name| !self.reaches(node, name)).cloned().collect();
        let known = self.truth.agents[node].engines[volume].verdict_wait.clone().filter(|wait| wait.lost == lost);
        self.network.rounds += 1;
        let wait = known.unwrap_or(VerdictWait { round: self.network.rounds, lost, since: self.now(), verdict: None });
        let needs_verdict = 2 * wait.lost.len() >= in_sync.len();
        let may_eject = match wait.verdict {
            _ if wait.lost.len() == in_sync.len() => false,
            Some(Verdict::Eject) => true,
            Some(Verdict::EjectWhenAwaited) => self.network.is_awaited,
            Some(Verdict::Unspecified) | None => false,
        };
        let is_informed = at(self.network.changed_at) <= wait.since;
        if needs_verdict && may_eject && wait.verdict == Some(Verdict::Eject) && is_informed && !self.has_peer(node) {
            assert!(!NODES.iter().any(|other| self.could_serve(other)), "the faulty side has ejected usable replicas");
        }
        let waits = needs_verdict && !may_eject;
        let engine = self.agent(node).engines.get_mut(volume).unwrap();
        for (name, member) in engine.replicas.iter_mut().filter(|(name, _)| in_sync.contains(name)) {
            member.mode = if waits && wait.lost.contains(name) { MemberMode::Lost } else { MemberMode::InSync };
        }
        engine.verdict_wait = waits.then_some(wait);
        waits
    }

    fn set_link(&mut self, one: &str, other: &str, works: bool) {
        for link in [(one.to_owned(), other.to_owned()), (other.to_owned(), one.to_owned())] {
            if works || one == other {
                self.network.cut.remove(&link);
            } else {
                self.network.cut.insert(link);
            }
        }
        self.network.changed_at = self.second;
    }

    pub(super) fn set_links(&mut self, node: &str, work: bool) {
        NODES.iter().for_each(|other| self.set_link(node, other, work));
    }

    pub(super) fn crash(&mut self, node: &str) {
        self.power_off(node);
        self.network.changed_at = self.second;
    }

    /// Like [`World::ticks`], with managers that finish all their work within each second.
    pub(super) fn seconds(&mut self, count: u32) {
        for _ in 0..count {
            let mut is_busy = self.tick();
            for _ in 0..20 {
                is_busy = is_busy && self.up.clone().iter().filter(|node| self.manage(node)).count() > 0;
            }
        }
    }

    /// The node whose engine has the current epoch and all of its in-sync replicas.
    pub(super) fn server(&self) -> Option<&'static str> {
        let serves =
            |node: &&str| self.is_current(node, "v") && self.truth.agents[*node].engines["v"].verdict_wait.is_none();
        NODES.into_iter().find(serves)
    }
}

/// A cluster of `nodes` nodes with a volume that is attached to `n1`. Its replicas are on the nodes `homes`.
fn attached(nodes: usize, homes: &[&str], failover: bool) -> World {
    let mut world = World::new();
    world.network.is_modeled = true;
    world.settle();
    for node in &NODES[nodes..] {
        world.power_off(node);
        world.truth.nodes.remove(node);
        world.truth.leases.remove(*node);
    }
    NODES[..nodes].iter().for_each(|node| world.edit_node(node, |spec| spec.allow_scheduling = homes.contains(node)));
    world.truth = world.truth.clone().with(volume("v").replicas(homes.len().try_into().unwrap()));
    world.settle();
    world.want("v", Some("n1"));
    world.truth.edit::<VolumeAttachment>("v", |attachment| {
        attachment.spec.tickets.values_mut().for_each(|ticket| ticket.parameters.failover = failover);
    });
    world.settle();
    assert_eq!(world.server(), Some("n1"));
    world
}

const THREE: [&str; 3] = ["n1", "n2", "n3"];

fn the_engine_is_isolated(homes: &[&str]) {
    let mut world = attached(3, homes, true);
    world.set_links("n1", false);
    world.seconds(3);
    assert!(world.server().is_some_and(|node| node != "n1"), "{homes:?}");
    assert!(world.truth.agents["n1"].engines.is_empty());
    assert_eq!(world.in_sync("v"), homes.iter().filter(|home| **home != "n1").count());
    world.settle();
    assert_eq!(world.config("v").unwrap().epoch, 2);
    world.set_links("n1", true);
    world.settle();
    assert_eq!(world.status("v").robustness, Robustness::Healthy);
}

#[test]
fn rule_34_a_volume_leaves_a_node_whose_storage_link_has_failed() {
    for homes in [&THREE[..], &THREE[..2], &THREE[1..], &THREE[2..]] {
        the_engine_is_isolated(homes);
    }
}

#[test]
fn a_volume_leaves_a_dead_node_before_its_lease_expires() {
    for (nodes, homes, seconds) in [(3, &THREE[..], 3), (3, &THREE[..2], 3), (2, &THREE[..2], 6)] {
        let mut world = attached(nodes, homes, true);
        world.crash("n1");
        world.seconds(seconds);
        assert!(world.server().is_some() && world.truth.is_alive("n1", world.now()), "{nodes} {homes:?}");
        assert_eq!(world.status("v").state, VolumeState::Attached);
    }
}

fn the_other_replica_is_lost(nodes: usize, is_dead: bool) {
    let mut world = attached(nodes, &THREE[..2], true);
    if is_dead {
        world.crash("n2")
    } else {
        world.set_links("n2", false)
    }
    world.seconds(4);
    assert_eq!((world.server(), world.in_sync("v")), (Some("n1"), 1), "{nodes} {is_dead}");
    world.settle();
    assert_eq!(world.config("v").unwrap().epoch, 1);
}

#[test]
fn rule_34_an_engine_ejects_a_replica_that_no_node_reaches_without_waiting_for_a_lease() {
    for (nodes, is_dead) in [(2, false), (2, true), (3, false), (3, true)] {
        the_other_replica_is_lost(nodes, is_dead);
    }
}

fn a_pinned_engine_is_isolated() {
    let mut world = attached(3, &THREE, false);
    world.set_links("n1", false);
    world.settle();
    assert_eq!(world.in_sync("v"), 3);
    assert!(world.says(Kind::Volume, "v", CONDITION_REPLICAS_REACHABLE).starts_with("NotMovable: node n1 does not"));
    assert!(!world.says(Kind::Volume, "v", CONDITION_REPLICAS_REACHABLE).contains("network"), "the cause is unknown");
    world.network.is_awaited = true;
    world.seconds(1);
    assert_eq!((world.server(), world.in_sync("v")), (Some("n1"), 1));
}

#[test]
fn rule_34_an_engine_that_cannot_move_ejects_usable_replicas_only_for_a_host() {
    a_pinned_engine_is_isolated();
}

#[test]
fn an_operator_can_move_a_volume_off_an_isolated_node() {
    let mut world = attached(3, &THREE, false);
    world.set_links("n1", false);
    world.seconds(3);
    world.want("v", Some("n3"));
    world.seconds(2);
    assert_eq!((world.server(), world.in_sync("v")), (Some("n3"), 2));
}

#[test]
fn a_volume_stays_on_a_node_that_has_lost_only_its_manager() {
    let mut world = attached(3, &THREE, true);
    world.up.remove("n1");
    world.network.unmanaged.insert("n1".to_owned());
    world.settle();
    assert_eq!(world.truth.engines.get("v-e").map(|engine: &Engine| engine.spec.node_id.as_str()), Some("n1"));
    world.network.unmanaged.clear();
    world.crash("n1");
    world.seconds(3);
    assert!(world.server().is_some());
}

#[test]
fn rule_34_leases_that_expired_in_an_outage_of_the_api_server_are_no_reason_to_eject() {
    let mut world = attached(3, &THREE, true);
    world.set_links("n1", false);
    world.second += 2 * LEASE_SECONDS;
    world.truth.leases.get_mut("n1").unwrap().renewed_at = at(world.second);
    world.move_mirrors();
    (0..5).for_each(|_| _ = world.manage("n1"));
    world.seconds(3);
    assert!(world.server().is_some_and(|node| node != "n1"));
}

#[test]
fn a_node_that_cannot_open_the_volume_does_not_get_it() {
    let mut world = attached(4, &THREE, true);
    world.crash("n1");
    world.crash("n2");
    world.settle();
    assert_eq!(world.truth.volumes.get("v").map(|volume: &Volume| volume.spec.node_id.as_str()), Some("n1"));
}

/// Lets the link of `n3` fail for 5 s in every 13 s. Returns the world and how often the replica was in sync again.
fn flap(homes: &[&str], spare: bool) -> (World, usize) {
    let mut world = attached(4, homes, true);
    world.edit_node("n4", |spec| spec.allow_scheduling = spare);
    let replica = world.replica_on("n3");
    let mut joins = 0;
    for _ in 0..6 {
        world.set_links("n3", false);
        world.seconds(5);
        world.set_links("n3", true);
        world.seconds(8);
        joins += usize::from(world.config("v").unwrap().is_in_sync(&replica));
    }
    (world, joins)
}

fn a_replica_flaps() {
    let (mut world, joins) = flap(&THREE, false);
    assert!(joins <= 3, "the replica has joined {joins} times");
    assert!(world.says(Kind::Volume, "v", CONDITION_REBUILDING).starts_with("HeldBack"));
    assert_eq!(Vec::from_iter(hold_back::nodes(&world.truth, world.now())), ["n3"]);
    (0..4).for_each(|_| world.settle());
    assert_eq!(world.status("v").robustness, Robustness::Healthy);
    assert!(world.truth.nodes.iter().all(|node| node.status.as_ref().unwrap().flapping_peers.is_empty()));
}

#[test]
fn rule_34_a_flapping_replica_is_held_back_until_it_is_stable() {
    a_replica_flaps();
}

#[test]
fn rule_34_a_flapping_replica_that_is_needed_for_a_majority_is_replaced_or_rebuilt() {
    assert_eq!(flap(&["n1", "n3"], false).1, 6);
    let (world, _) = flap(&["n1", "n3"], true);
    assert!(world.config("v").unwrap().is_in_sync(&world.replica_on("n4")));
}

#[test]
fn rule_34_injected_bugs_are_found() {
    let cases: [(Bug, fn()); 4] = [
        (Bug::EjectsWithoutAsking, || the_engine_is_isolated(&THREE)),
        (Bug::EjectsWithoutAsking, a_pinned_engine_is_isolated),
        (Bug::OwnNodeCounts, || the_other_replica_is_lost(3, false)),
        (Bug::NoHoldBack, a_replica_flaps),
    ];
    for (bug, case) in cases {
        ENABLED.set(Some(bug));
        let outcome = std::panic::catch_unwind(case);
        ENABLED.set(None);
        assert!(outcome.is_err(), "{bug:?} was not found");
    }
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Link(usize, usize, bool),
    Links(usize, bool),
    Power(usize, bool),
    Awaited(bool),
}

fn fault() -> impl Strategy<Value = Fault> {
    let node = || 0..NODES.len();
    prop_oneof![
        3 => (node(), node(), any::<bool>()).prop_map(|(one, other, works)| Fault::Link(one, other, works)),
        3 => (node(), any::<bool>()).prop_map(|(node, work)| Fault::Links(node, work)),
        2 => (node(), any::<bool>()).prop_map(|(node, on)| Fault::Power(node, on)),
        1 => any::<bool>().prop_map(Fault::Awaited),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 200, ..ProptestConfig::with_cases(12) })]

    /// The faulty side never ejects usable replicas (checked at every step). Under any lasting faults the moves end,
    /// and a movable volume serves if any node could serve it. After the repairs, the volume becomes healthy.
    #[test]
    fn rule_34_the_volume_settles_and_serves(
        count in 2..=4_usize,
        failover in proptest::bool::weighted(0.8),
        faults in proptest::collection::vec((fault(), 0..8_u32), 1..8),
    ) {
        let mut world = attached(4, &NODES[..count], failover);
        for (fault, seconds) in faults {
            match fault {
                Fault::Link(one, other, works) => world.set_link(NODES[one], NODES[other], works),
                Fault::Links(node, work) => world.set_links(NODES[node], work),
                Fault::Power(node, true) => world.power_on(NODES[node]),
                Fault::Power(node, false) => world.power_off(NODES[node]),
                Fault::Awaited(is_awaited) => world.network.is_awaited = is_awaited,
            }
            world.network.changed_at = world.second;
            world.seconds(seconds);
        }
        world.seconds(20);
        world.settle();
        let could_serve = NODES.iter().any(|node| world.could_serve(node));
        prop_assert!(world.server().is_some() || !(failover && could_serve), "{:?}", world.status("v"));
        for node in NODES {
            world.power_on(node);
            world.set_links(node, true);
        }
        world.seconds(5);
        world.settle();
        prop_assert!(world.server().is_some());
        prop_assert_eq!(world.status("v").robustness, Robustness::Healthy, "{:?}", world.status("v"));
    }
}
