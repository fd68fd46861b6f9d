//! The rules of a rolling upgrade, on examples and against a model of a cluster.

use std::time::Duration;

use super::decision::*;
use super::{Package, Process, Report, Request, Stage};

const ALL: [Process; 6] =
    [Process::Supervisor, Process::Etcd, Process::ApiServer, Process::Agent, Process::Manager, Process::DataPlane];

fn package(build: &str) -> Package {
    let digests = [("addax".to_owned(), build.to_owned())].into();
    Package { version: "0.1.0".to_owned(), architecture: "x86_64".to_owned(), digests }
}

#[derive(Default)]
struct Machine {
    /// What the API server stores about the node.
    state: NodeState,
    package: Package,
    outdated: Vec<Process>,
    /// The latest report of the running manager.
    last: Option<Report>,
    is_down: bool,
    is_restarting: bool,
    /// Whether its replica is out of sync.
    is_rebuilding: bool,
}

/// Machines with one volume, which has a replica on each of them.
struct Model {
    machines: Vec<Machine>,
    ids: u32,
    restarts: Vec<(usize, Stage)>,
}

impl Model {
    /// Four machines on which the new package is installed. The last ones are control nodes.
    fn new(control_nodes: usize) -> Self {
        let machine = |index: usize| {
            let is_control_node = index >= 4 - control_nodes;
            let runs = |process: &Process| is_control_node || !matches!(process, Process::Etcd | Process::ApiServer);
            Machine {
                state: NodeState { name: index.to_string(), is_control_node, ..NodeState::default() },
                package: package("new"),
                outdated: ALL.into_iter().filter(runs).collect(),
                ..Machine::default()
            }
        };
        Self { machines: (0..4).map(machine).collect(), ids: 0, restarts: Vec::new() }
    }

    fn id(&mut self) -> String {
        self.ids += 1;
        self.ids.to_string()
    }

    fn start_command(&mut self) {
        let id = self.id();
        self.machines.iter_mut().for_each(|machine| machine.state.request.inspect.clone_from(&id));
    }

    /// A restart does not show in the readiness of a node, as if its status lagged behind.
    fn observe(&self) -> Observed {
        let control_nodes = || self.machines.iter().filter(|machine| machine.state.is_control_node);
        Observed {
            nodes: self.machines.iter().map(|own| NodeState { is_ready: !own.is_down, ..own.state.clone() }).collect(),
            etcd_voters: control_nodes().count(),
            unready_api_server: control_nodes().find(|own| own.is_down).map(|own| own.state.name.clone()),
            unhealthy_volume: self.machines.iter().any(|own| own.is_rebuilding).then(|| "data".to_owned()),
        }
    }

    fn decide(&self) -> Step {
        let step = decide(&self.observe(), &package("new"));
        if matches!(step, Step::Restart(_) | Step::Done) {
            // A stale request of another command can hide a pending one, which is then made again.
            let is_chosen = |own: &Machine| matches!(&step, Step::Restart(restart) if restart.node == own.state.name);
            assert!(self.machines.iter().all(|own| !own.is_down && !own.is_rebuilding));
            assert!(self.machines.iter().all(|own| !own.is_restarting || is_chosen(own)));
        }
        step
    }

    fn perform(&mut self, step: &Step) {
        if let Step::Restart(restart) = step {
            self.machines[restart.node.parse::<usize>().unwrap()].state.request.restart.clone_from(&restart.report);
        }
    }

    fn report(&mut self, index: usize, failure: Option<String>) {
        let id = self.id();
        let own = &mut self.machines[index];
        let inspect = own.state.request.inspect.clone();
        own.last = Some(Report { id, inspect, package: own.package.clone(), outdated: own.outdated.clone(), failure });
        own.state.report.clone_from(&own.last);
    }

    /// Lets a machine take its next step. Its restart fails if there is a `failure`.
    fn advance(&mut self, index: usize, failure: Option<String>) {
        let own = &mut self.machines[index];
        if own.is_down {
            own.is_down = false;
        } else if std::mem::take(&mut own.is_restarting) {
            let stage = own.outdated[0].stage();
            if failure.is_none() {
                own.outdated.retain(|process| process.stage() != stage);
                self.restarts.push((index, stage));
            }
            own.is_rebuilding |= stage == Stage::DataPlanes;
            self.report(index, failure);
        } else {
            match respond(&own.state.request, own.last.as_ref().map(|report| (report, Duration::ZERO))) {
                Response::Nothing => own.is_rebuilding = false,
                Response::Report => self.report(index, None),
                Response::Restart => {
                    let stage = own.outdated[0].stage();
                    assert!(self.machines.iter().all(|other| !other.is_restarting), "two nodes restart at once");
                    let has_old_server = self.machines.iter().any(|other| other.outdated.contains(&Process::ApiServer));
                    assert!(stage == Stage::Machine || !has_old_server, "a component is newer than an API server");
                    self.machines[index].is_restarting = true;
                }
            }
        }
    }

    /// After a reboot, a machine runs what is installed.
    fn reboot(&mut self, index: usize) {
        let own = &mut self.machines[index];
        let state = std::mem::take(&mut own.state);
        *own =
            Machine { state, package: own.package.clone(), is_down: true, is_rebuilding: true, ..Machine::default() };
    }

    /// Runs a new command without faults, and returns its last step.
    fn run(&mut self) -> Step {
        self.start_command();
        for _ in 0..200 {
            (0..self.machines.len()).for_each(|index| self.advance(index, None));
            match self.decide() {
                step @ (Step::Done | Step::Fail(_)) => return step,
                step => self.perform(&step),
            }
        }
        panic!("the upgrade is stuck at {:?}", self.decide());
    }
}

#[test]
fn api_servers_restart_first_and_a_second_run_restarts_nothing() {
    let mut model = Model::new(3);
    assert_eq!([model.run(), model.run()], [Step::Done, Step::Done]);
    let servers = [1, 2, 3].map(|index| (index, Stage::Machine));
    let rest = |index| [(index, Stage::Daemons), (index, Stage::DataPlanes)];
    assert_eq!(model.restarts, [&servers[..], &rest(1), &rest(2), &rest(3), &[(0, Stage::Machine)], &rest(0)].concat());
}

#[test]
fn nothing_restarts_while_a_node_has_another_build_or_etcd_would_lose_its_quorum() {
    let mut model = Model::new(3);
    model.machines[2].package = package("old");
    model.machines[2].outdated.clear();
    assert_eq!(model.run(), Step::Fail(Failure::NotInstalled(vec!["2".to_owned()])));
    let mut pair = Model::new(2);
    assert_eq!(pair.run(), Step::Fail(Failure::Quorum("2".to_owned())));
    assert!(model.restarts.is_empty() && pair.restarts.is_empty());
    assert_eq!(Model::new(1).run(), Step::Done);
}

#[test]
fn builds_for_different_architectures_are_compared_by_version() {
    let other = Package { architecture: "aarch64".to_owned(), ..package("other") };
    assert!(other.matches(&package("new")));
    assert!(!Package { version: "0.0.9".to_owned(), ..other }.matches(&package("new")));
}

#[test]
fn a_node_acts_only_on_a_recent_report_of_its_running_manager() {
    let request = Request { inspect: "i".to_owned(), restart: "r".to_owned() };
    let report = Report { id: "r".to_owned(), inspect: "i".to_owned(), ..Report::default() };
    assert_eq!(respond(&request, Some((&report, Duration::ZERO))), Response::Restart);
    assert_eq!(respond(&request, Some((&report, REPORT_LIFETIME))), Response::Report);
    assert_eq!(respond(&request, None), Response::Report);
    let later = Report { id: "s".to_owned(), ..report };
    assert_eq!(respond(&request, Some((&later, Duration::ZERO))), Response::Nothing);
    assert_eq!(respond(&Request::default(), None), Response::Nothing);
}

#[test]
fn concurrent_and_interrupted_commands_restart_one_node_at_a_time_despite_failures() {
    for seed in 1..=500_u64 {
        let mut state = seed;
        let mut random = |bound: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            usize::try_from(state >> 33).unwrap() % bound
        };
        let mut model = Model::new(3);
        // Each of two commands has a decision that it performs later, when it may be stale.
        let mut decisions: [Option<Step>; 2] = [None, None];
        model.start_command();
        for _ in 0..random(600) {
            let index = random(4);
            let decision = &mut decisions[random(2)];
            match random(200) {
                0 => model.reboot(index),
                // The manager crashes, or the operator interrupts a command and runs it again.
                1 | 2 if !model.machines[index].is_restarting => model.machines[index].last = None,
                3..=6 => {
                    *decision = None;
                    model.start_command();
                }
                7..=12 => model.advance(index, Some("the process exited".to_owned())),
                13..=70 => match decision.take() {
                    Some(step) => model.perform(&step),
                    None => *decision = Some(model.decide()),
                },
                _ => model.advance(index, None),
            }
        }
        assert_eq!(model.run(), Step::Done, "seed {seed}");
        assert!(model.machines.iter().all(|machine| machine.outdated.is_empty()), "seed {seed}");
    }
}
