//! A model of etcd, of machines and of operators, against which the decision is checked.
//!
//! A server's round has three steps, and anything can happen between them: it lists etcd's members, reads the Members, and
//! acts. Two members communicate if both run and etcd has the right URL of at least one.
//!
//! *Invariants.* No change costs a quorum, and none removes a voter that the Members wanted throughout the round. Once
//! the faults stop, the membership converges if it has a quorum and a voter that the Members want.
//!
//! *Limits.* etcd has no conditional membership changes, so the model excludes three races that no decision can avoid:
//! - A server acts after another one has given it a wrong URL during the same round.
//! - A member is listed before it starts, and becomes a voter during the same round while its Member has another URL.
//! - A learner crashes just before its promotion, which has the same effect as a crash just afterwards.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::{Actual, Change, changes};
use crate::member::EtcdPeer;

const MACHINES: usize = 5;

/// The Members of the control nodes, by machine.
type Members = BTreeMap<usize, EtcdPeer>;

#[derive(Debug, Clone, Copy)]
enum Step {
    /// The machine's server takes the next step of its round.
    Advance(usize),
    /// The machine's server completes a round.
    Round(usize),
    /// The machine is installed, or installed again at the same URL, and asks for a new etcd member.
    Join(usize),
    /// The machine's etcd starts for the first time, if it was added.
    Start(usize),
    Crash(usize),
    /// The machine restarts and registers.
    Boot(usize),
    /// The machine restarts with a new address and registers.
    Readdress(usize),
    Delete(usize),
    DeleteAll,
    Backup,
    Restore,
}

#[derive(Debug, Clone)]
struct Round {
    listed: Vec<Actual>,
    /// Whether etcd had the server's own URL at the time of the list.
    was_reachable: bool,
    /// Every state of the Members since the list.
    wanted: Vec<Members>,
    decided: Option<Vec<Change>>,
}

#[derive(Debug, Clone)]
struct Machine {
    peer: EtcdPeer,
    /// The ID in its data directory, once its etcd has started.
    id: Option<u64>,
    is_up: bool,
    round: Option<Round>,
}

#[derive(Debug, Default)]
struct World {
    etcd: Vec<Actual>,
    machines: Vec<Machine>,
    members: Members,
    backup: Members,
    serial: u64,
}

impl World {
    fn new(voters: usize) -> Self {
        let mut world = Self::default();
        for index in 0..MACHINES {
            let id = world.unique();
            let peer = EtcdPeer { name: format!("name-{id}"), url: format!("url-{id}") };
            let is_voter = index < voters;
            if is_voter {
                world.etcd.push(Actual { id, name: peer.name.clone(), url: peer.url.clone(), is_learner: false });
                world.members.insert(index, peer.clone());
            }
            world.machines.push(Machine { peer, id: is_voter.then_some(id), is_up: true, round: None });
        }
        world.backup = world.members.clone();
        world
    }

    fn unique(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    fn member(&self, id: u64) -> Option<&Actual> {
        self.etcd.iter().find(|member| member.id == id)
    }

    fn running(&self, member: &Actual) -> Option<&Machine> {
        self.machines.iter().find(|machine| machine.is_up && machine.id == Some(member.id))
    }

    fn is_reachable(&self, member: &Actual) -> bool {
        self.running(member).is_some_and(|machine| machine.peer.url == member.url)
    }

    fn are_linked(&self, one: &Actual, other: &Actual) -> bool {
        let both_run = self.running(one).is_some() && self.running(other).is_some();
        both_run && (one.id == other.id || self.is_reachable(one) || self.is_reachable(other))
    }

    fn voters(&self) -> impl Iterator<Item = &Actual> {
        self.etcd.iter().filter(|member| !member.is_learner)
    }

    fn linked_voters(&self, member: &Actual) -> usize {
        self.voters().filter(|voter| self.are_linked(member, voter)).count()
    }

    /// The voters that could win an election.
    fn leaders(&self) -> impl Iterator<Item = &Actual> {
        self.voters().filter(|voter| self.linked_voters(voter) > self.voters().count() / 2)
    }

    fn has_quorum(&self) -> bool {
        self.leaders().next().is_some()
    }

    fn has_leader(&self, member: &Actual) -> bool {
        self.leaders().any(|leader| self.are_linked(leader, member))
    }

    /// Whether etcd, with its strict reconfiguration checks, accepts a change from the member `own`.
    fn accepts(&self, own: &Actual, change: &Change) -> bool {
        let is_free = |url: &str| self.etcd.iter().all(|member| member.url != url);
        let voters = self.voters().count();
        match change {
            Change::Remove(id) => self.member(*id).is_some_and(|member| {
                member.is_learner || !self.are_linked(own, member) || self.linked_voters(own) - 1 > (voters - 1) / 2
            }),
            Change::Move(id, url) => self.member(*id).is_some() && is_free(url),
            Change::Promote(id) => self.member(*id).is_some_and(|member| member.is_learner && self.has_leader(member)),
            Change::AddLearner(url) => is_free(url) && self.etcd.len() == voters && self.linked_voters(own) == voters,
        }
    }

    fn apply(&mut self, change: &Change) {
        match change.clone() {
            Change::Remove(id) => self.etcd.retain(|member| member.id != id),
            Change::Move(id, url) => self.edit(id, |member| member.url = url),
            Change::Promote(id) => self.edit(id, |member| member.is_learner = false),
            Change::AddLearner(url) => {
                let id = self.unique();
                self.etcd.push(Actual { id, name: String::new(), url, is_learner: true });
            }
        }
    }

    fn edit(&mut self, id: u64, change: impl FnOnce(&mut Actual)) {
        change(self.etcd.iter_mut().find(|member| member.id == id).expect("the member exists"));
    }

    fn advance(&mut self, index: usize) {
        let round = self.machines[index].round.take();
        let machine = &self.machines[index];
        // etcd serves a learner neither linearizable reads nor membership changes.
        let own = machine.id.and_then(|id| self.member(id)).filter(|own| !own.is_learner && self.has_leader(own));
        let Some(own) = own.cloned() else { return };
        self.machines[index].round = match round {
            None => Some(Round {
                listed: self.etcd.clone(),
                was_reachable: self.is_reachable(&own),
                wanted: vec![self.members.clone()],
                decided: None,
            }),
            Some(round) if round.decided.is_none() => {
                let desired: Vec<_> = self.members.values().cloned().collect();
                Some(Round { decided: Some(changes(&machine.peer, &round.listed, &desired)), ..round })
            }
            Some(round) => {
                self.act(&own, &round);
                None
            }
        };
    }

    /// Makes the first change that etcd accepts, and checks the invariants.
    fn act(&mut self, own: &Actual, round: &Round) {
        let Some(change) = round.decided.iter().flatten().find(|change| self.accepts(own, change)) else { return };
        if let Change::Remove(id) = change
            && let Some(voter) = self.voters().find(|voter| voter.id == *id)
        {
            let listed = round.listed.iter().find(|member| member.id == *id).expect("the member was listed");
            let is_it =
                |peer: &EtcdPeer| peer.name == voter.name && (!listed.name.is_empty() || peer.url == listed.url);
            let was_wanted = round.wanted.iter().all(|members| members.values().any(is_it));
            assert!(!was_wanted, "{own:?} has removed the wanted voter {voter:?}");
        }
        let was_misled = round.was_reachable && !self.is_reachable(own);
        self.apply(change);
        assert!(self.has_quorum() || was_misled, "{change:?} by {own:?} has cost the quorum: {self:#?}");
    }

    fn write(&mut self, change: impl FnOnce(&mut Members)) {
        if self.has_quorum() {
            change(&mut self.members);
            let rounds = self.machines.iter_mut().filter_map(|machine| machine.round.as_mut());
            rounds.for_each(|round| round.wanted.push(self.members.clone()));
        }
    }

    fn boot(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        machine.is_up = true;
        machine.round = None;
        let peer = machine.peer.clone();
        // A node that was removed or replaced does not register again, unless no control node is left.
        self.write(|members| {
            if members.is_empty() || members.get(&index).is_some_and(|recorded| recorded.name == peer.name) {
                members.insert(index, peer);
            }
        });
    }

    fn start(&mut self, index: usize) {
        let Machine { peer, id, is_up, .. } = self.machines[index].clone();
        let added = self.etcd.iter().find(|member| member.name.is_empty() && member.url == peer.url);
        if let Some(added) = added.map(|added| added.id).filter(|_| is_up && id.is_none() && self.has_quorum()) {
            self.machines[index].id = Some(added);
            self.edit(added, |member| member.name = peer.name);
        }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Advance(index) => self.advance(index),
            Step::Round(index) => {
                self.advance(index);
                while self.machines[index].round.is_some() {
                    self.advance(index);
                }
            }
            Step::Join(index) => {
                let name = format!("name-{}", self.unique());
                let peer = EtcdPeer { name, url: self.machines[index].peer.url.clone() };
                self.machines[index] = Machine { peer: peer.clone(), id: None, is_up: true, round: None };
                self.write(|members| drop(members.insert(index, peer)));
            }
            Step::Start(index) => self.start(index),
            Step::Crash(index) => {
                self.machines[index].is_up = false;
                self.machines[index].round = None;
            }
            Step::Boot(index) => self.boot(index),
            Step::Readdress(index) => {
                self.machines[index].peer.url = format!("url-{}", self.unique());
                self.boot(index);
            }
            Step::Delete(index) => self.write(|members| drop(members.remove(&index))),
            Step::DeleteAll => self.write(Members::clear),
            Step::Backup => self.backup = self.members.clone(),
            Step::Restore => {
                let backup = self.backup.clone();
                self.write(|members| *members = backup);
            }
        }
    }

    /// Lets every machine work for long enough to replace all members.
    fn settle(&mut self) {
        for index in (0..MACHINES).cycle().take(4 * MACHINES * MACHINES) {
            self.start(index);
            self.step(Step::Round(index));
        }
    }

    /// Ends the faults, and returns whether the conditions for convergence hold.
    fn repair(&mut self) -> bool {
        self.machines.iter_mut().for_each(|machine| machine.is_up = true);
        for index in 0..MACHINES {
            self.boot(index);
        }
        // The operator removes the nodes whose etcd member can never run again.
        for index in 0..MACHINES {
            let machine = &self.machines[index];
            let was_removed = machine.id.is_some_and(|id| self.member(id).is_none());
            if was_removed || self.members.get(&index) != Some(&machine.peer) {
                self.step(Step::Delete(index));
            }
        }
        self.has_quorum() && self.voters().any(|voter| self.members.values().any(|peer| peer.name == voter.name))
    }

    fn assert_converged(&self) {
        let actual: BTreeSet<_> =
            self.etcd.iter().map(|member| (&member.name, &member.url, member.is_learner)).collect();
        let desired: BTreeSet<_> = self.members.values().map(|peer| (&peer.name, &peer.url, false)).collect();
        assert_eq!(actual, desired, "{self:#?}");
    }
}

fn step() -> impl Strategy<Value = Step> {
    let on_machine = |step: fn(usize) -> Step| (0..MACHINES).prop_map(step);
    prop_oneof![
        30 => on_machine(Step::Advance),
        20 => on_machine(Step::Round),
        15 => on_machine(Step::Start),
        4 => on_machine(Step::Join),
        2 => on_machine(Step::Crash),
        6 => on_machine(Step::Boot),
        4 => on_machine(Step::Readdress),
        2 => on_machine(Step::Delete),
        4 => prop::sample::select(vec![Step::DeleteAll, Step::Backup, Step::Restore, Step::Restore]),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: ProptestConfig::default().cases.max(1000), ..ProptestConfig::default() })]

    #[test]
    fn changes_are_safe_and_converge(voters in 1..=MACHINES, steps in prop::collection::vec(step(), 0..150)) {
        let mut world = World::new(voters);
        for step in steps {
            world.step(step);
        }
        let must_converge = world.repair();
        world.settle();
        if must_converge {
            world.assert_converged();
        }
    }
}

#[test]
fn a_cluster_grows_to_five_voters_and_replaces_a_reinstalled_one() {
    let mut world = World::new(1);
    (1..MACHINES).for_each(|index| world.step(Step::Join(index)));
    world.settle();
    world.step(Step::Join(0));
    world.settle();
    world.assert_converged();
    assert_eq!(world.voters().count(), MACHINES);
}

#[test]
fn restored_members_with_outdated_addresses_keep_the_quorum() {
    let mut world = World::new(3);
    for index in 0..3 {
        world.step(Step::Readdress(index));
        world.settle();
    }
    world.assert_converged();
    world.step(Step::Restore);
    world.settle();
    assert!(world.voters().all(|voter| world.is_reachable(voter)));
}

#[test]
fn deleting_all_members_changes_nothing() {
    let mut world = World::new(3);
    world.step(Step::DeleteAll);
    world.settle();
    assert_eq!(world.voters().count(), 3);
}

#[test]
fn a_learner_that_was_added_from_an_outdated_list_does_not_block_a_new_address() {
    use Step::*;
    // Both another server and the one with the new address must be able to remove the learner.
    for server in [1, 2] {
        let mut world = World::new(2);
        for step in [Advance(0), Join(2), Round(1), Start(2), Round(1), Readdress(2), Round(0)] {
            world.step(step);
        }
        assert!(world.etcd.iter().any(|member| member.name.is_empty()));
        world.step(Round(server));
        world.step(Round(server));
        world.assert_converged();
    }
}
