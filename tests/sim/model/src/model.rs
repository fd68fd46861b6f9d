//! The model's interface to the checker: initial state, bounds, safety properties and coverage.
//!
//! *Safety.* [`Mirror::properties`] lists the properties. Each is checked in every reachable state.
//!
//! *Coverage.* A model in which nothing happens satisfies every safety property. The important events are therefore
//! counted ([`Seen`]), and a check is meaningful only if all of them occurred ([`Coverage::unseen`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use stateright::{Model, Property};

use crate::bug::Bug;
use crate::set::{REPLICAS, Set};
use crate::state::{Engine, Job, Phase, Record, Replica, State, Version, Violation};
use crate::steps::Step;

/// Bounds of the model. Everything else is unbounded, including the number of lost connections, restarts, retries and
/// reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    /// The initial `S`. Replicas in neither set have older data.
    pub in_sync: Set,
    /// The initial `R`. These replicas are connected but not yet copied to.
    pub rebuilding: Set,
    /// `minInSync`: 1 is the available mode, 2 the strict one.
    pub members_min: u8,
    /// Maximum `k`, which starts at 1.
    pub number: u8,
    /// Maximum engine instance. Instance 1 is already serving in the initial state.
    pub instances: u8,
    /// Maximum value to write. Value 1 is already written in the initial state.
    pub written: u8,
    /// Whether write-intent bits are used. Without them, all data may differ after an unclean shutdown.
    pub bits: bool,
    /// Whether connections can break while their engine is running, rather than only on a crash or takeover.
    pub breaks: bool,
}

impl Bounds {
    /// Returns the default bounds: three in-sync replicas, one takeover, one write, and no membership updates except
    /// those of the open.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            in_sync: Set::from_bits(0b111),
            rebuilding: Set::EMPTY,
            members_min: 1,
            number: 2,
            instances: 2,
            written: 2,
            bits: false,
            breaks: false,
        }
    }
}

impl Default for Bounds {
    fn default() -> Self {
        Self::new()
    }
}

/// Events that a meaningful check must cover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Seen {
    /// A write was acknowledged.
    Acknowledged,
    /// A write was acknowledged by an engine that had taken over.
    AcknowledgedAfterTakeover,
    /// A write was acknowledged by a superseded engine, because every in-sync replica already had it.
    AcknowledgedLate,
    /// A write was acknowledged while the outcome of a membership update was unknown.
    AcknowledgedDuringUpdate,
    /// A write was acknowledged with a single in-sync replica left.
    AcknowledgedByOne,
    /// A read completed.
    Read,
    /// A read completed although another engine had fenced an in-sync replica, within T of that replica's last
    /// confirmation.
    ReadOnLease,
    /// A replica was ejected by a membership update.
    Left,
    /// A rebuilt replica joined.
    Joined,
    /// An engine opened the volume with all in-sync replicas.
    OpenedWithAll,
    /// An engine opened the volume without some in-sync replicas.
    OpenedWithoutAll,
    /// An opener retried on a record that the old engine had changed in the meantime.
    RaisedAgain,
    /// An engine found another owner in the record.
    Superseded,
    /// A membership update was committed, and its sender was running but received no response.
    CommittedUnheard,
    /// A membership update was committed after its sender had exited.
    CommittedAfterSenderWasGone,
    /// A write of an ended session reached the disk.
    OrphanLanded,
    /// A write was sent again on a new session.
    Replayed,
    /// In-sync replicas that differed were resynchronized.
    ResyncedDifferent,
    /// A write-intent bit was cleared.
    BitCleared,
}

/// All variants of [`Seen`].
pub(crate) const SEEN: [Seen; 19] = [
    Seen::Acknowledged,
    Seen::AcknowledgedAfterTakeover,
    Seen::AcknowledgedLate,
    Seen::AcknowledgedDuringUpdate,
    Seen::AcknowledgedByOne,
    Seen::Read,
    Seen::ReadOnLease,
    Seen::Left,
    Seen::Joined,
    Seen::OpenedWithAll,
    Seen::OpenedWithoutAll,
    Seen::RaisedAgain,
    Seen::Superseded,
    Seen::CommittedUnheard,
    Seen::CommittedAfterSenderWasGone,
    Seen::OrphanLanded,
    Seen::Replayed,
    Seen::ResyncedDifferent,
    Seen::BitCleared,
];

/// Number of occurrences of each [`Seen`] event.
#[derive(Debug, Default)]
pub struct Coverage([AtomicU64; SEEN.len()]);

impl Coverage {
    /// Returns the events that never occurred.
    #[must_use]
    pub fn unseen(&self) -> Vec<Seen> {
        SEEN.into_iter().filter(|seen| self.0[*seen as usize].load(Ordering::Relaxed) == 0).collect()
    }
}

/// The model.
#[derive(Debug, Clone)]
pub struct Mirror {
    /// Bounds of the exploration.
    pub bounds: Bounds,
    /// The injected bug, if any.
    pub bug: Option<Bug>,
    /// Events that occurred during the check.
    pub coverage: Arc<Coverage>,
}

impl Mirror {
    /// Creates a model with the given bounds.
    #[must_use]
    pub fn new(bounds: Bounds, bug: Option<Bug>) -> Self {
        Self { bounds, bug, coverage: Arc::default() }
    }

    pub(crate) fn broken(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    pub(crate) fn saw(&self, seen: Seen) {
        self.coverage.0[seen as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the initial state: an engine serves at epoch 1, all in-sync replicas have the acknowledged value 1, and
    /// the others have older data.
    #[must_use]
    pub fn first(&self) -> State {
        let Bounds { in_sync, rebuilding, .. } = self.bounds;
        let version = Version { epoch: 1, number: 1, owner: 1 };
        let record = Record { version, in_sync, rebuilding };
        let legs = in_sync.or(rebuilding);
        let serving = Engine {
            instance: 1,
            phase: Phase::Serving,
            config: record,
            waited: true,
            legs,
            job: Job::None,
            ..Engine::default()
        };
        let replica = |r: usize| Replica {
            data: u8::from(in_sync.has(r)),
            promoted: u8::from(legs.has(r)),
            session: u8::from(legs.has(r)),
            ..Replica::default()
        };
        State {
            record,
            queue: [None; crate::state::QUEUE_MAX],
            engines: [serving, Engine::default()],
            replicas: std::array::from_fn::<_, REPLICAS, _>(replica),
            acknowledged: 1,
            floor: 1,
            written: 1,
            instances: 1,
            violation: None,
        }
    }
}

impl Model for Mirror {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![self.first().normal()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Step>) {
        Step::each(state, &mut |step| actions.push(step));
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        self.step(state, step).map(State::normal)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        fn never(violation: Violation) -> impl Fn(&State) -> bool {
            move |state| state.violation != Some(violation)
        }
        vec![
            Property::always("no acknowledged write is lost", |_, s| acknowledged_is_kept(s)),
            Property::always("no read is stale", |_, s| never(Violation::StaleRead)(s)),
            Property::always("an engine that was replaced acknowledges nothing new", |_, s| {
                never(Violation::ReplacedEngineAcknowledged)(s)
            }),
            Property::always("an epoch has one engine", |_, s| epoch_has_one_engine(s)),
            Property::always("sources are members", |_, s| never(Violation::SourceOutsideInSync)(s)),
            Property::always("S is never empty", |_, s| never(Violation::EmptyInSync)(s)),
            Property::always("S keeps its minimum", |_, s| never(Violation::BelowMinimum)(s)),
            Property::always("k rises", |_, s| never(Violation::NumberStays)(s)),
        ]
    }
}

/// Every replica in the recorded `S` must have every acknowledged write at all times, because any of them may be the
/// only survivor.
fn acknowledged_is_kept(state: &State) -> bool {
    state.record.in_sync.iter().all(|r| state.replicas[r].data >= state.acknowledged)
}

fn epoch_has_one_engine(state: &State) -> bool {
    let owns = |e: &Engine| !matches!(e.phase, Phase::Off | Phase::Raising);
    let [a, b] = &state.engines;
    !(owns(a) && owns(b) && a.config.version.epoch == b.config.version.epoch)
}
