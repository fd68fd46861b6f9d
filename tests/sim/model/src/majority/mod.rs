//! An exhaustive model of serving without the membership store (rule 33, ADR 60).
//!
//! *What it is.* Up to five replicas, the membership record, and one engine per epoch. An engine sends each membership
//! update to the store, which may apply it at any later time or never. It may also commit an ejection on the
//! superblocks of the remaining replicas. An outage of the store, a partition and a dead process are steps that are not
//! taken. The data is reduced to the set of replicas that lack an acknowledged write, so a write and a rebuild are
//! single steps; the main model divides them.
//!
//! *What is checked.* [`NO_LOSS`] and [`NO_STALE_READ`] in every state. For [`KEEPS_SERVING`] and [`FAILS_OVER`], every
//! state is continued with each admissible set of healthy replicas by a fixed sequence of steps, which bounds the wait.
//!
//! *Not modeled.* Rollbacks that rule 24 does not detect, and replicas without a metadata area.

mod progress;
mod steps;

use stateright::{Model, Property};

use crate::set::Set;

/// The replicas that the newest engine counts as in sync have every acknowledged write.
pub const NO_LOSS: &str = "no acknowledged write is lost";
/// No engine with a valid read lease can read from a replica that lacks an acknowledged write.
pub const NO_STALE_READ: &str = "no read is stale";
/// An engine acknowledges writes without the store if a majority is healthy, also after it was restarted.
pub const KEEPS_SERVING: &str = "a majority keeps serving";
/// With the store, another engine can open the volume on any half of the in-sync replicas.
pub const FAILS_OVER: &str = "half of the replicas suffice for a failover";

const REPLICAS_MAX: usize = 5;
/// Room for the bounds, and for the additional engine and update of a progress check.
const ENGINES_MAX: usize = 4;
const LOG_MAX: usize = 5;

/// An injected bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// An ejection commits before the remaining superblocks contain it.
    CommittedWhenSent,
    /// Half of a set can commit an ejection.
    HalfCommits,
    /// An ejection needs a majority only of the set before it, although the record may still have an earlier one.
    EarlierSetsIgnored,
    /// An engine reads from a replica whose ejection it has sent.
    ReadsFromLeaving,
    /// A clean close is recorded before the ejections.
    CloseBeforeCatchUp,
    /// A restarted engine knows only the updates whose outcome it had learned.
    LoggedAfterSending,
    /// An engine is restarted after it has sent its clean close.
    ReopenAfterClose,
    /// A restarted engine takes the next epoch without the store.
    ReopenWithNewEpoch,
    /// One fenced replica suffices for an open after an unclean shutdown.
    OneReplicaOpens,
    /// The opener does not look for ejections in the superblocks.
    SuperblocksIgnored,
    /// The opener fences half of the recorded set instead of half of the newest one.
    RecordedSetCounts,
    /// A rolled-back replica counts toward the half that the opener needs.
    RolledBackCounts,
    /// The wait for the read lease starts at the fence of a replica that the old engine has ejected.
    LeaseWaitFromEjected,
    /// A replica whose fence was rolled back admits engines without reading the record (rule 25).
    RestoredFenceTrusted,
    /// Every ejection waits for the store.
    EjectionNeedsStore,
    /// The opener needs more than half of the newest set.
    OpenNeedsMajority,
}

/// A configuration number and its in-sync set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Config {
    number: u8,
    in_sync: Set,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Absent,
    Opening {
        was_clean: bool,
        fenced: Set,
        /// The fenced replicas for which a whole read lease has passed.
        waited: Set,
    },
    Serving,
    /// The clean close was sent.
    Closing,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Engine {
    phase: Phase,
    epoch: u8,
    /// The configuration number of the first log entry.
    first_number: u8,
    /// The in-sync set at the open, and that of each update that was sent since. The other numbers are indices.
    log: [Set; LOG_MAX],
    sent: u8,
    /// The latest entry that is known to be committed, by the store or on the superblocks.
    committed: u8,
    /// The value of `committed` that survives a restart.
    logged: u8,
    /// The latest entry that is known to be in the record.
    recorded: u8,
    /// The replicas that have not confirmed this engine for a whole read lease.
    expired: Set,
}

impl Engine {
    fn entry(&self, index: u8) -> Config {
        Config { number: self.first_number + index, in_sync: self.log[usize::from(index)] }
    }

    fn latest(&self) -> Config {
        self.entry(self.sent)
    }

    /// The sets on which another engine might still open the volume.
    fn unsettled(&self) -> impl Iterator<Item = Set> {
        (self.committed..=self.sent).map(|index| self.entry(index).in_sync)
    }

    /// The replicas that must complete a write, and confirm the read lease.
    fn required(&self) -> Set {
        self.unsettled().fold(Set::EMPTY, Set::or)
    }
}

/// A state of the model.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    /// The record. Its epoch is also the index of the engine that raised it.
    epoch: u8,
    record: Config,
    clean: bool,
    /// The highest epoch that each replica was activated for.
    fences: [u8; REPLICAS_MAX],
    superblocks: [Config; REPLICAS_MAX],
    /// The replicas that lack an acknowledged write.
    stale: Set,
    rolled_back: Set,
    engines: [Engine; ENGINES_MAX],
    updates: u8,
    restores: u8,
}

impl State {
    /// The replicas that an engine can use.
    fn admitting(&self, engine: &Engine) -> Set {
        self.unfenced(engine).minus(self.rolled_back)
    }

    fn unfenced(&self, engine: &Engine) -> Set {
        (0..REPLICAS_MAX).filter(|replica| self.fences[*replica] <= engine.epoch).collect()
    }

    /// The engine that the record names, if it has opened the volume and not closed it.
    fn owner(&self) -> Option<&Engine> {
        self.engines.get(usize::from(self.epoch)).filter(|engine| engine.phase == Phase::Serving)
    }
}

/// A step of the model. The first number is an engine, and a later one is a replica unless stated otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The required replicas complete a write, and the engine acknowledges it.
    Acknowledge(usize),
    /// The engine logs and sends an update that keeps only these replicas.
    Eject(usize, Set),
    /// The engine rebuilds a replica, and logs and sends the update that adds it.
    Join(usize, usize),
    /// A replica stores the engine's latest ejection in its superblock.
    Store(usize, usize),
    /// The engine commits its latest ejection without the store.
    Commit(usize),
    /// The store applies the engine's log entry with this index.
    Apply(usize, u8),
    /// The engine learns which of its entries the record has.
    Settle(usize),
    /// The engine stops serving, and sends its clean close.
    Close(usize),
    /// The store applies the clean close.
    ApplyClose(usize),
    /// The engine crashes, and its agent restarts it from the log.
    Reopen(usize),
    /// A new engine raises the epoch.
    Raise,
    /// The newest engine activates this replica.
    Fence(usize),
    /// A whole read lease passes.
    TimePasses,
    /// The newest engine records the replicas that stay in sync, and starts serving.
    Decide,
    /// This replica is restored from an image of its initial state, which rule 24 detects.
    Restore(usize),
    /// This replica is restored from an image that lacks only its latest fence.
    ForgetFence(usize),
}

/// The model and its bounds.
#[derive(Debug, Clone, Copy)]
pub struct Majorities {
    /// Number of replicas, at most 5.
    pub replicas: usize,
    /// Number of replicas that are in sync initially.
    pub in_sync: usize,
    /// The volume's `minInSync`.
    pub min_in_sync: u32,
    /// Maximum number of ejections and joins, at most 3.
    pub updates: u8,
    /// Maximum number of engines after the first, at most 2.
    pub takeovers: u8,
    /// Maximum number of restored images.
    pub restores: u8,
    /// The injected bug, if any.
    pub bug: Option<Bug>,
}

impl Majorities {
    fn has(self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn all(self) -> Set {
        (0..self.replicas).collect()
    }

    fn initial(self) -> Config {
        Config { number: 0, in_sync: (0..self.in_sync).collect() }
    }

    /// The replicas from which an engine may read now.
    fn readable(self, state: &State, engine: &Engine) -> Set {
        let has_lease = engine.phase == Phase::Serving && engine.required().and(engine.expired).is_empty();
        let sources = engine.unsettled().take(if self.has(Bug::ReadsFromLeaving) { 1 } else { LOG_MAX });
        if has_lease { sources.fold(state.admitting(engine), Set::and) } else { Set::EMPTY }
    }

    /// The sets that an ejection may leave. The initial replicas are interchangeable, so the first engine's ejections
    /// can be assumed to remove the last ones until a replica joins.
    fn remainders(self, index: usize, engine: &Engine) -> impl Iterator<Item = Set> {
        let is_prefix = |set: Set| set == (0..set.len() as usize).collect();
        let has_only_shrunk = engine.log[..=usize::from(engine.sent)].windows(2).all(|pair| pair[1].is_in(pair[0]));
        let is_symmetric = index == 0 && has_only_shrunk;
        engine.latest().in_sync.subsets().filter(move |set| !is_symmetric || is_prefix(*set))
    }
}

impl Model for Majorities {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let record = self.initial();
        let mut state = State { record, stale: self.all().minus(record.in_sync), ..State::default() };
        state.engines[0].phase = Phase::Serving;
        state.engines[0].log[0] = record.in_sync;
        vec![state]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        use Step::{Acknowledge, ApplyClose, Close, Commit, Reopen, Settle};
        for (index, engine) in state.engines.iter().enumerate().filter(|(_, engine)| engine.phase != Phase::Absent) {
            steps.extend([Acknowledge, Commit, Settle, Close, ApplyClose, Reopen].map(|step| step(index)));
            steps.extend((1..=engine.sent).map(|entry| Step::Apply(index, entry)));
            steps.extend(self.all().iter().map(|replica| Step::Store(index, replica)));
            if state.updates < self.updates {
                steps.extend(self.remainders(index, engine).map(|remaining| Step::Eject(index, remaining)));
                steps.extend(self.all().iter().map(|replica| Step::Join(index, replica)));
            }
        }
        steps.extend([Step::TimePasses, Step::Decide]);
        steps.extend((state.epoch < self.takeovers).then_some(Step::Raise));
        steps.extend(self.all().iter().map(Step::Fence));
        if state.restores < self.restores {
            steps.extend(self.all().iter().flat_map(|replica| [Step::Restore(replica), Step::ForgetFence(replica)]));
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        self.step(state, step)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(NO_LOSS, |_, state: &State| {
                let lost = state.stale.minus(state.rolled_back);
                state.owner().is_none_or(|engine| engine.latest().in_sync.and(lost).is_empty())
            }),
            Property::always(NO_STALE_READ, |model: &Self, state: &State| {
                state.engines.iter().all(|engine| model.readable(state, engine).and(state.stale).is_empty())
            }),
            Property::always(KEEPS_SERVING, |model: &Self, state: &State| model.keeps_serving(state)),
            Property::always(FAILS_OVER, |model: &Self, state: &State| model.fails_over(state)),
        ]
    }
}
