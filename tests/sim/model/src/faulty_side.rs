//! An exhaustive model of the decision which side of a fault leaves (rule 34, ADR 61).
//!
//! *What it is.* Three nodes with one replica each, and an engine on one of them. Nodes die, the storage link between
//! two nodes fails, disks become slow, and the API server goes away; all but the first can be repaired. A link that
//! fails in one direction, or only for full-size packets, carries no connection and no probe, so it is a failed link
//! here. Nodes report which replicas they reach, and their reports may be arbitrarily old. Ejections and opens are
//! single steps that need the replicas that [`crate::majority`] requires.
//!
//! *What is checked.* [`FAULTY_SIDE_LEAVES`] and [`SLOW_ONLY_BY_COMPARISON`] at every ejection. For [`SETTLES`], every
//! state is continued without new faults for [`ROUNDS`] rounds of reports and decisions.

use stateright::{Model, Property};

use crate::check::require;
use crate::set::{REPLICAS, Set};

/// An engine does not eject half of its replicas while other nodes can use them, unless a host waits and cannot move.
pub const FAULTY_SIDE_LEAVES: &str = "the faulty side leaves";
/// A slow replica leaves only if a majority of the requested replicas is fast and in sync.
pub const SLOW_ONLY_BY_COMPARISON: &str = "slowness never costs a majority";
/// Without new faults, the decisions end, and the volume then serves at the best rate that the rules allow.
pub const SETTLES: &str = "the volume settles and serves";

/// Bound of [`SETTLES`].
pub const ROUNDS: usize = 4;
const ALL: Set = Set::from_bits(u8::MAX);

/// An injected bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// The engine ejects half of its replicas without asking other nodes.
    EjectsWithoutAsking,
    /// Reports from before the loss count.
    OldReportsCount,
    /// An engine that cannot move ejects usable replicas although no host waits.
    EjectsWhileIdle,
    /// A replica counts as usable if only its own node reaches it.
    OwnNodeCounts,
    /// The decision waits for the report of a dead node.
    WaitsForDeadNodes,
    /// A replica is slow by an absolute limit.
    AbsoluteSlowness,
    /// A slow replica may rejoin at once.
    SlowReplicaRejoins,
}

/// A state of the model. Replica `n` is on node `n`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    engine: usize,
    in_sync: Set,
    /// A host's I/O is outstanding.
    is_awaited: bool,
    /// The failed links, each named by the node that it does not connect.
    cut: Set,
    dead: Set,
    slow: Set,
    is_api_down: bool,
    reports: [Set; REPLICAS],
    /// The nodes that have reported since the engine's view last changed.
    fresh: Set,
    /// The dead nodes whose leases have expired.
    expired: Set,
    faults: u8,
    /// Since the engine's view last changed, a fault or repair happened that a fresh report may not show.
    may_be_misled: bool,
    violated: Option<&'static str>,
}

/// A step of the model; the numbers are nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The link between the other two nodes fails, or is repaired.
    ToggleLink(usize),
    /// Both links of a node fail.
    Isolate(usize),
    /// A node dies.
    Kill(usize),
    /// The disks of these nodes are slow from now on, and the others are fast.
    Slow(Set),
    /// The API server goes away, or returns.
    ToggleApi,
    /// A host submits I/O.
    Submit,
    /// A node reports, or its lease expires if it is dead.
    Report(usize),
    /// The engine or the planner reacts to lost or slow replicas.
    Decide,
    /// A replica is rebuilt and joins.
    Rejoin(usize),
}

/// The model and its bounds.
#[derive(Debug, Clone, Copy)]
pub struct FaultySide {
    /// Maximum number of faults and repairs.
    pub faults: u8,
    /// Whether the attachment may move to another node.
    pub is_movable: bool,
    /// The injected bug, if any.
    pub bug: Option<Bug>,
}

fn is_majority(part: Set, whole: Set) -> bool {
    2 * part.and(whole).len() > whole.len()
}

impl State {
    /// The replicas that a node reaches.
    fn reach(&self, node: usize) -> Set {
        let is_linked = |other: usize| other == node || !ALL.without(node).without(other).is_in(self.cut);
        ALL.minus(self.dead).iter().filter(|other| !self.dead.has(node) && is_linked(*other)).collect()
    }

    fn lost(&self) -> Set {
        self.in_sync.minus(self.reach(self.engine))
    }

    /// Returns the best other node that can open the volume, given the replicas that each node reaches.
    fn destination(&self, reach: impl Fn(usize) -> Set, may_be_alone: bool) -> Option<usize> {
        let can_open = |node: &usize| 2 * reach(*node).and(self.in_sync).len() >= self.in_sync.len();
        // A node that reaches no other one is more likely to be the faulty side than an engine that still runs.
        let is_connected = |node: &usize| may_be_alone || reach(*node).len() > 1;
        let candidates = ALL.without(self.engine).iter().filter(can_open).filter(is_connected);
        candidates.max_by_key(|node| reach(*node).and(self.in_sync).len())
    }

    /// Whether an ejection can be committed (rule 33).
    fn may_keep(&self, remaining: Set) -> bool {
        !remaining.is_empty() && (!self.is_api_down || is_majority(remaining, self.in_sync))
    }
}

impl FaultySide {
    fn has(self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn step(self, before: &State, step: Step) -> Option<State> {
        let mut state = *before;
        match step {
            Step::ToggleLink(node) if state.cut.has(node) => state.cut = state.cut.without(node),
            Step::ToggleLink(node) => state.cut = state.cut.with(node),
            Step::Isolate(node) => state.cut = state.cut.or(ALL.without(node)),
            Step::Kill(node) => state.dead = state.dead.with(node),
            Step::Slow(nodes) => state.slow = nodes,
            Step::ToggleApi => state.is_api_down = !state.is_api_down,
            Step::Submit => state.is_awaited = true,
            Step::Report(_) if state.is_api_down => return None,
            Step::Report(node) if state.dead.has(node) => state.expired = state.expired.with(node),
            Step::Report(node) => {
                state.reports[node] = state.reach(node);
                state.fresh = state.fresh.with(node);
            }
            Step::Decide if state.lost().is_empty() => self.eject_slow(&mut state)?,
            Step::Decide => self.handle_loss(&mut state)?,
            Step::Rejoin(node) => {
                require(!state.is_api_down && state.lost().is_empty() && state.reach(state.engine).has(node))?;
                // The replica is measured while it is a rebuild target, so a slow one never gets as far as a join,
                // unless the volume needs it for a majority.
                let is_needed = !is_majority(state.in_sync.minus(state.slow), ALL);
                require(!state.slow.has(node) || is_needed || self.has(Bug::SlowReplicaRejoins))?;
                state.in_sync = state.in_sync.with(node);
            }
        }
        if (state.engine, state.lost()) != (before.engine, before.lost()) {
            state.fresh = Set::EMPTY;
            state.may_be_misled = false;
        } else if (state.cut, state.dead) != (before.cut, before.dead) {
            state.may_be_misled |= !state.fresh.is_empty();
        }
        Some(state)
    }

    fn handle_loss(self, state: &mut State) -> Option<()> {
        let remaining = state.in_sync.minus(state.lost());
        let is_dead = state.dead.has(state.engine);
        if !is_majority(remaining, state.in_sync) && (is_dead || !self.has(Bug::EjectsWithoutAsking)) {
            let excused = if self.has(Bug::WaitsForDeadNodes) { Set::EMPTY } else { state.expired };
            let has_heard = ALL.without(state.engine).is_in(state.fresh.or(excused));
            require(!state.is_api_down && (has_heard || self.has(Bug::OldReportsCount)))?;
            let reported = |node: usize| if state.expired.has(node) { Set::EMPTY } else { state.reports[node] };
            match state.destination(reported, is_dead || self.has(Bug::OwnNodeCounts)) {
                Some(node) if self.is_movable => return self.move_to(state, node),
                Some(_) => require(state.is_awaited || self.has(Bug::EjectsWhileIdle))?,
                None => {}
            }
        }
        require(state.may_keep(remaining))?;
        let is_usable = state.destination(|node| state.reach(node), false).is_some() && !state.may_be_misled;
        if !is_majority(remaining, state.in_sync) && is_usable && (self.is_movable || !state.is_awaited) {
            state.violated = Some(FAULTY_SIDE_LEAVES);
        }
        state.in_sync = remaining;
        Some(())
    }

    /// Opens the volume on another node. A report may be outdated, and the open then fails.
    fn move_to(self, state: &mut State, node: usize) -> Option<()> {
        let reached = state.reach(node).and(state.in_sync);
        require(2 * reached.len() >= state.in_sync.len())?;
        if state.reach(node).len() == 1 && state.reach(state.engine).len() > 1 && !state.may_be_misled {
            state.violated = Some(FAULTY_SIDE_LEAVES);
        }
        state.engine = node;
        state.in_sync = reached;
        Some(())
    }

    fn eject_slow(self, state: &mut State) -> Option<()> {
        let replica = state.in_sync.and(state.slow).iter().next()?;
        let has_fast_majority = is_majority(state.in_sync.minus(state.slow), ALL);
        require(state.may_keep(state.in_sync.without(replica)))?;
        require(has_fast_majority || self.has(Bug::AbsoluteSlowness))?;
        state.in_sync = state.in_sync.without(replica);
        if !is_majority(state.in_sync.minus(state.slow), ALL) {
            state.violated = Some(SLOW_ONLY_BY_COMPARISON);
        }
        Some(())
    }

    /// Checks [`SETTLES`].
    fn settles(self, state: &State) -> bool {
        let round = |state: State| {
            let steps = ALL.iter().map(Step::Report).chain([Step::Decide]).chain(ALL.iter().map(Step::Rejoin));
            steps.fold(state, |state, step| self.step(&state, step).unwrap_or(state))
        };
        let end = (0..ROUNDS).fold(State { is_awaited: true, ..*state }, |state, _| round(state));
        let reached = end.reach(end.engine).and(end.in_sync);
        let can_move = self.is_movable && end.destination(|node| end.reach(node), end.dead.has(end.engine)).is_some();
        let can_serve = is_majority(reached, end.in_sync) || (!end.is_api_down && (can_move || !reached.is_empty()));
        self.step(&end, Step::Decide).is_none() && (end.lost().is_empty() || !can_serve)
    }
}

impl Model for FaultySide {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State { in_sync: ALL, reports: [ALL; REPLICAS], ..State::default() }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        steps.extend([Step::Submit, Step::Decide]);
        steps.extend(ALL.iter().flat_map(|node| [Step::Report(node), Step::Rejoin(node)]));
        if state.faults < self.faults {
            steps.extend(ALL.iter().flat_map(|node| [Step::ToggleLink(node), Step::Isolate(node), Step::Kill(node)]));
            steps.extend(ALL.subsets().map(Step::Slow).chain([Step::ToggleApi]));
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let is_fault = !matches!(step, Step::Submit | Step::Report(_) | Step::Decide | Step::Rejoin(_));
        self.step(state, step).map(|next| State { faults: next.faults + u8::from(is_fault), ..next })
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(FAULTY_SIDE_LEAVES, |_, state: &State| state.violated != Some(FAULTY_SIDE_LEAVES)),
            Property::always(SLOW_ONLY_BY_COMPARISON, |_, state: &State| {
                state.violated != Some(SLOW_ONLY_BY_COMPARISON)
            }),
            Property::always(SETTLES, |model: &Self, state: &State| model.settles(state)),
        ]
    }
}
