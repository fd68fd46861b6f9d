//! An exhaustive model of the blocks that a rebuild may skip (rule 36, ADR 81).
//!
//! *What it is.* One block on a source and on a target, which leaves and returns any number of times while a host writes
//! and deallocates. The rebuild skips the block if the target has not missed it, or if both replicas have reported a
//! hole. A power loss or a rollback gives a replica arbitrary contents. An engine crash loses the record of missed
//! blocks. The model assumes that the evidence of continuity is correct.
//!
//! *What is checked.* [`EQUAL`] in every state.

use stateright::{Model, Property};

use crate::check::require;

/// In-sync replicas are equal, unless the block is dirty or is being written.
pub const EQUAL: &str = "a rebuilt replica equals its source";

const SOURCE: usize = 0;
const TARGET: usize = 1;
const HOLE: u8 = 0;

/// An injected bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// A write that is in flight when the target leaves does not count as missed.
    InFlightNotMissed,
    /// A block that is dirty when the target leaves does not count as missed.
    DirtyNotMissed,
    /// The record is used for a target that is not continuous.
    ContinuityIgnored,
    /// The record survives a reconnection of the source.
    SourceTrusted,
    /// A map of holes ignores the writes that are in flight when it is requested.
    HoleDespiteWrite,
    /// A hole on the source suffices.
    HoleOfSourceSuffices,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Role {
    #[default]
    InSync,
    Away,
    Rebuilding,
}

/// A state of the model. Arrays hold the source, and then the target.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    data: [u8; 2],
    role: Role,
    is_dirty: bool,
    /// The value that is being written, and the replicas that have yet to apply it.
    write: Option<(u8, [bool; 2])>,
    /// Whether the target has missed the block, or `None` without a record.
    missed: Option<bool>,
    is_continuous: bool,
    /// The replicas that have reported a hole, or `None` if no map can show one.
    holes: Option<[bool; 2]>,
}

/// A step of the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The host writes a value. The value 0 deallocates.
    Write(u8),
    /// A replica applies the write.
    Apply(usize),
    /// The write completes.
    Acknowledge,
    /// The engine crashes, and another one opens the volume.
    Crash,
    /// The in-sync replicas are resynchronized.
    Resync,
    /// The target is ejected, or its rebuild is interrupted.
    Leave,
    /// While the target is away, a replica restarts with this value.
    Restore(usize, u8),
    /// The target returns, and receives new writes.
    Return,
    /// The engine requests a map of holes.
    RequestHoles,
    /// A replica reports a hole.
    ReportHole(usize),
    /// The rebuild skips the block, and the target joins.
    Skip,
    /// The rebuild copies the block, and the target joins.
    Copy,
}

/// The model, with its injected bug, if any.
#[derive(Debug, Clone, Copy)]
pub struct MissedBlocks(pub Option<Bug>);

impl Model for MissedBlocks {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, _: &State, steps: &mut Vec<Step>) {
        steps.extend([Step::Acknowledge, Step::Crash, Step::Resync, Step::Leave, Step::Return]);
        steps.extend([Step::RequestHoles, Step::Skip, Step::Copy]);
        steps.extend((0..3).map(Step::Write));
        for replica in [SOURCE, TARGET] {
            steps.extend([Step::Apply(replica), Step::ReportHole(replica)]);
            steps.extend((0..3).map(|value| Step::Restore(replica, value)));
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let has = |bug| self.0 == Some(bug);
        let mut state = *before;
        let is_writing = state.write.is_some();
        match (step, state.role) {
            (Step::Write(value), role) if !is_writing => {
                state.write = Some((value, [true, role != Role::Away]));
                state.missed = state.missed.map(|missed| missed || role == Role::Away);
                state.holes = None;
            }
            (Step::Apply(replica), _) => {
                let (value, pending) = state.write.as_mut()?;
                require(std::mem::take(&mut pending[replica]))?;
                state.data[replica] = *value;
            }
            (Step::Acknowledge, _) => require(state.write.take()?.1 == [false; 2])?,
            (Step::Crash, role) => {
                state = State { data: state.data, role, is_dirty: state.is_dirty || is_writing, ..State::default() };
            }
            (Step::Resync, role) if !is_writing && state.is_dirty => {
                state.is_dirty = false;
                if role != Role::Away {
                    state.data[TARGET] = state.data[SOURCE];
                }
            }
            (Step::Leave, Role::InSync | Role::Rebuilding) => {
                let may_differ =
                    (is_writing && !has(Bug::InFlightNotMissed)) || (state.is_dirty && !has(Bug::DirtyNotMissed));
                state.missed = (state.role == Role::InSync).then_some(may_differ);
                state.write = state.write.map(|(value, pending)| (value, [pending[SOURCE], false]));
                state.is_continuous = true;
                state.holes = None;
                state.role = Role::Away;
            }
            (Step::Restore(replica, value), Role::Away) => {
                state.data[replica] = value;
                state.is_continuous &= replica != TARGET;
                state.missed = state.missed.filter(|_| replica != SOURCE || has(Bug::SourceTrusted));
            }
            (Step::Return, Role::Away) => {
                state.missed = state.missed.filter(|_| state.is_continuous || has(Bug::ContinuityIgnored));
                state.role = Role::Rebuilding;
            }
            (Step::RequestHoles, Role::Rebuilding) if !is_writing || has(Bug::HoleDespiteWrite) => {
                state.holes = Some([false, has(Bug::HoleOfSourceSuffices)]);
            }
            (Step::ReportHole(replica), _) if state.data[replica] == HOLE => state.holes.as_mut()?[replica] = true,
            (Step::Skip, Role::Rebuilding) if state.missed == Some(false) || state.holes == Some([true; 2]) => {
                state.role = Role::InSync;
            }
            (Step::Copy, Role::Rebuilding) if !is_writing => {
                state.data[TARGET] = state.data[SOURCE];
                state.role = Role::InSync;
            }
            _ => return None,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(EQUAL, |_, state: &State| {
            let may_differ = state.role != Role::InSync || state.is_dirty || state.write.is_some();
            may_differ || state.data[SOURCE] == state.data[TARGET]
        })]
    }
}
