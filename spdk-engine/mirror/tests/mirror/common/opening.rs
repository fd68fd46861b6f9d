//! Test harness for one opener. It feeds inputs and keeps the latest actions.

use std::sync::Arc;

use super::{MS, REGION, config, replica};
use mirror_core::{
    Config, EngineIncarnation, LegId, Lineage, MetaUnreadable, OpenAction, OpenError, OpenInput, OpenParams, OpenWaits,
    Opener, OpenerParams, Options, PromoteError, ReplicaFacts, UnservedEpoch, UpdateId, UpdateOutcome, VolumeId,
};

pub struct Bench {
    pub opener: Opener,
    pub now: u64,
    pub out: Vec<OpenAction>,
}

impl Bench {
    pub fn new() -> Self {
        Self::with(&[])
    }

    /// Creates a harness in which these engines and all their predecessors are known to have terminated.
    pub fn with(dead: &[&str]) -> Self {
        Self::told(dead, None)
    }

    /// Creates a harness with the state left by a failed attempt.
    pub fn told(dead: &[&str], unserved: Option<UnservedEpoch>) -> Self {
        let dead_engines = dead.iter().map(|e| EngineIncarnation::new(e).unwrap()).collect();
        let bench = Self::started(OpenerParams { dead_engines, unserved, ..Self::params() });
        assert_eq!(bench.out[0], OpenAction::ReadRecord);
        bench
    }

    pub fn params() -> OpenerParams {
        OpenerParams {
            volume: VolumeId::new("v").unwrap(),
            block_size: 512,
            engine_incarnation: EngineIncarnation::new("e6").unwrap(),
            min_in_sync: 0,
            lineage: Some(Lineage::new("l").unwrap()),
            local: [replica("b")].into(),
            unreachable: Default::default(),
            log: None,
            dead_engines: Default::default(),
            unserved: None,
            previous: None,
            // A long lease keeps its end apart from the other deadlines.
            options: Options { region_blocks: REGION, lease_ns: 10_000 * MS, ..Options::default() },
            waits: OpenWaits { lease_margin_ns: 1_000 * MS, ..OpenWaits::default() },
        }
    }

    pub fn started(params: OpenerParams) -> Self {
        let mut bench = Self { opener: Opener::new(params), now: 1, out: Vec::new() };
        bench.input(OpenInput::Start);
        bench
    }

    /// Runs an open until the epoch is raised.
    pub fn raised(record: &Config) -> Self {
        let mut bench = Self::new();
        bench.record(record.clone());
        bench.cas(UpdateOutcome::Committed);
        bench
    }

    pub fn input(&mut self, input: OpenInput) {
        self.out.clear();
        self.opener.apply(self.now, input, &mut self.out);
        self.opener.check_invariants().unwrap();
    }

    pub fn record(&mut self, record: Config) {
        self.input(OpenInput::RecordRead { result: Ok(record) });
    }

    pub fn asked(&self) -> Option<(UpdateId, Config)> {
        self.out.iter().find_map(|a| match a {
            OpenAction::DoCas { cas, next, .. } => Some((*cas, next.clone())),
            _ => None,
        })
    }

    pub fn cas(&mut self, outcome: UpdateOutcome) {
        let (cas, _) = self.asked().unwrap();
        self.input(OpenInput::CasAnswer { cas, outcome });
    }

    pub fn promoted(&mut self, name: &str, result: Result<(), PromoteError>) {
        let result = result.map(|()| ReplicaFacts::default());
        self.input(OpenInput::Promoted { replica: replica(name), result });
    }

    pub fn promotes(&self) -> Vec<String> {
        self.out
            .iter()
            .filter_map(|a| match a {
                OpenAction::Promote { replica, .. } => Some(replica.to_string()),
                _ => None,
            })
            .collect()
    }

    pub fn advance(&mut self, by: u64) {
        self.now += by;
        self.input(OpenInput::Tick);
    }

    /// Connects every requested leg and returns the mirror's open parameters.
    pub fn connect(&mut self) -> OpenParams {
        self.connect_and_read().unwrap()
    }

    /// Connects every requested leg, and completes the reads of their metadata areas.
    pub fn connect_and_read(&mut self) -> Option<OpenParams> {
        self.connect_all();
        self.read_empty()
    }

    /// Completes the requested metadata reads with empty areas.
    pub fn read_empty(&mut self) -> Option<OpenParams> {
        for action in self.out.clone() {
            if let OpenAction::ReadMeta { leg, blocks, .. } = action {
                self.bits(leg.0, Ok(vec![0; blocks as usize * mirror_core::format::META_BLOCK_BYTES].into()));
            }
        }
        self.ready()
    }

    pub fn connect_all(&mut self) -> Option<OpenParams> {
        let legs: Vec<LegId> = self
            .out
            .iter()
            .filter_map(|a| match a {
                OpenAction::Connect { leg, .. } => Some(*leg),
                _ => None,
            })
            .collect();
        assert!(!legs.is_empty(), "no leg is connected: {:?}", self.out);
        for leg in legs {
            self.input(OpenInput::Connected { leg, up: true });
        }
        self.ready()
    }

    /// Whether the activation phase has ended.
    pub fn goes_on(&self) -> bool {
        self.out.iter().any(|a| matches!(a, OpenAction::Connect { .. }))
    }

    /// Returns the number of requested metadata reads.
    pub fn bits_asked(&self) -> usize {
        self.out.iter().filter(|a| matches!(a, OpenAction::ReadMeta { .. })).count()
    }

    pub fn bits(&mut self, leg: u32, result: Result<Arc<[u8]>, MetaUnreadable>) {
        self.input(OpenInput::MetaRead { leg: LegId(leg), result });
    }

    /// Fails every metadata read of these replicas, including those after a reactivation.
    pub fn unreadable(&mut self, legs: &[(u32, &str)]) {
        for attempt in 0..4 {
            if attempt > 0 {
                self.advance(250 * MS);
                let names: Vec<&str> = legs.iter().map(|(_, name)| *name).collect();
                assert_eq!(self.promotes(), names, "attempt {attempt}");
                for (leg, name) in legs {
                    self.promoted(name, Ok(()));
                    self.input(OpenInput::Connected { leg: LegId(*leg), up: true });
                    assert_eq!(self.bits_asked(), 1);
                }
            }
            legs.iter().for_each(|(leg, _)| self.bits(*leg, Err(MetaUnreadable)));
        }
    }

    pub fn ready(&self) -> Option<OpenParams> {
        self.out.iter().find_map(|a| match a {
            OpenAction::Ready(params) => Some((**params).clone()),
            _ => None,
        })
    }

    pub fn failed(&self) -> Option<OpenError> {
        self.out.iter().find_map(|a| match a {
            OpenAction::Failed { reason } => Some(reason.clone()),
            _ => None,
        })
    }
}

pub fn clean(in_sync: &[&str], rebuilding: &[&str], min: u32) -> Config {
    Config { clean: true, ..config(in_sync, rebuilding, min) }
}
