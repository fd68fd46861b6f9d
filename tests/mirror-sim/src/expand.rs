//! Expansions: operators want more room, agents make replicas larger and tell the core, hosts see the size (rule 20).
//!
//! *What it is.* The agent's part in its smallest form: it makes the devices of the members that answer larger, durably, and
//! tells the core which those are. Runs with expansions begin with a smaller volume.
//!
//! *What is checked.* When hosts are shown a size, the record of that engine has it, every member has room for it, and every
//! member's superblock says so. A later engine never opens the volume with less than hosts have seen: they use what lies
//! behind.

use std::collections::BTreeSet;

use mirror_core::{Config, ExpandError, Input, ReplicaId};

use crate::engine::Job;
use crate::faults::MS;
use crate::rng::Rng;
use crate::world::{BLOCKS, EngineRef, Event, REPLICAS, ToEngine, World, replica_id, replica_index};

/// Blocks of a volume that is to grow, at first.
const SMALL_BLOCKS: u64 = 16;
/// By how much it grows.
const STEP_BLOCKS: u64 = 4;
/// Longest hold that an agent asks for.
const HOLD_NS: u64 = 200 * MS;

/// What the world knows of sizes.
#[derive(Debug)]
pub(crate) struct Sizes {
    rng: Rng,
    /// This run has expansions.
    wanted: bool,
    /// What hosts have seen.
    shown: u64,
    /// What each replica has room for, durably.
    room: Vec<u64>,
}

impl Sizes {
    /// What happens has a source of chance of its own, so that runs without expansions stay as they are.
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed.rotate_left(41) ^ 0x0000_6707);
        let wanted = rng.permille(300);
        let size = if wanted { SMALL_BLOCKS } else { BLOCKS };
        Self { rng, wanted, shown: size, room: vec![size; REPLICAS] }
    }

    /// Blocks that a replica has.
    pub(crate) fn room(&self, r: usize) -> usize {
        usize::try_from(self.room[r]).unwrap_or(usize::MAX)
    }

    /// A replica is restored to an image of this size.
    pub(crate) fn set_room(&mut self, r: usize, blocks: u64) {
        self.room[r] = blocks;
    }

    /// Blocks that hosts know of.
    pub(crate) fn shown(&self) -> u64 {
        self.shown
    }
}

impl World {
    /// Operators ask now and then.
    pub(crate) fn plan_expansions(&mut self, until: u64) {
        if self.sizes.wanted {
            for _ in 0..self.sizes.rng.range(2, 8) {
                let at = self.sizes.rng.range(20 * MS, until);
                self.post_at(at, Event::Expand);
            }
        }
    }

    pub(crate) fn ask_expansion(&mut self) {
        if let Some(active) = self.manager.active {
            self.post(0, Event::Engine { to: active, body: ToEngine::Expand });
        }
    }

    /// A replica is made as large as that: one that is to join as the volume first (rule 10). What is new reads as zeroes
    /// (rule 5).
    pub(crate) fn make_room(&mut self, r: usize, blocks: u64) {
        for at in self.sizes.room[r]..blocks {
            self.replicas[r].media.write(usize::try_from(at).unwrap_or(usize::MAX), 0, true);
        }
        self.sizes.room[r] = self.sizes.room[r].max(blocks);
    }

    /// Its data is gone with its disk; the next one is made as large as the volume is then, and holds anything.
    pub(crate) fn lose_room(&mut self, r: usize) {
        let size = self.arbiter.record.size_blocks;
        self.sizes.room[r] = self.sizes.room[r].min(size);
    }

    pub(crate) fn begin_expansion(&mut self, me: EngineRef) {
        let Some(process) = self.process(me) else { return };
        let Job::Serving(core) = &process.job else { return };
        let (size, members) = (core.config().size_blocks, core.config().in_sync.clone());
        let num_blocks = size + STEP_BLOCKS;
        if num_blocks > BLOCKS {
            return;
        }
        let mut grown: BTreeSet<ReplicaId> = BTreeSet::new();
        for member in members {
            let r = replica_index(&member);
            if self.replicas[r].up && self.sizes.rng.permille(900) {
                self.make_room(r, num_blocks);
            }
            if self.sizes.room[r] >= num_blocks {
                grown.insert(member);
            }
        }
        self.trace(|| format!("{me:?} expands to {num_blocks} blocks, for which {grown:?} have room"));
        self.feed_core(me, Input::Expand { num_blocks, grown, hold_ns: HOLD_NS });
    }

    pub(crate) fn expansion_done(&mut self, me: EngineRef, num_blocks: u64, result: &Result<(), ExpandError>) {
        self.trace(|| format!("{me:?} expansion to {num_blocks} blocks: {result:?}"));
        if result.is_err() {
            return;
        }
        self.outcome.expansions += 1;
        self.sizes.shown = self.sizes.shown.max(num_blocks);
        let Some(process) = self.process_ref(me) else { return };
        let Job::Serving(core) = &process.job else { return };
        if !self.owns_record(me) {
            return; // What a newer engine made of it is not this one's.
        }
        let leaving = core.status().leaving;
        let leaves = |r: &usize| leaving.iter().filter_map(|l| process.legs.get(l)).any(|l| l.replica == *r);
        let record = &self.arbiter.record;
        let members = record.in_sync.iter().map(replica_index).filter(|r| !leaves(r));
        let members: Vec<usize> = members.filter(|r| self.replicas[*r].past.image.is_none()).collect();
        let carries = |r: usize| self.replicas[r].superblock().is_some_and(|s| s.record.size_blocks >= num_blocks);
        let what = if record.size_blocks < num_blocks {
            Some(format!("the record has {}", record.size_blocks))
        } else if let Some(small) = members.iter().find(|r| self.sizes.room[**r] < num_blocks) {
            Some(format!("r{small} has no room for them"))
        } else {
            let without = members.iter().find(|r| self.replicas[**r].has_meta() && !carries(**r));
            without.filter(|_| process.keeps_bits).map(|r| format!("r{r} does not carry that"))
        };
        if let Some(what) = what {
            self.fail(format!("{me:?} shows hosts {num_blocks} blocks, and {what}"));
        }
    }

    /// The arbiter's record is this engine's.
    fn owns_record(&self, me: EngineRef) -> bool {
        let Some(process) = self.process_ref(me) else { return false };
        let Job::Serving(core) = &process.job else { return false };
        let (mine, record) = (core.config(), &self.arbiter.record);
        !self.arbiter.hold && mine.epoch == record.epoch && mine.engine_incarnation == record.engine_incarnation
    }

    /// An engine serves the volume by this record.
    pub(crate) fn check_size(&mut self, me: EngineRef, config: &Config) {
        let shown = self.sizes.shown;
        if config.size_blocks < shown && self.owns_record(me) {
            self.fail(format!("{me:?} opens {} blocks, and hosts have seen {shown}", config.size_blocks));
        }
        for r in 0..REPLICAS {
            if config.rebuilding.contains(&replica_id(r)) {
                self.make_room(r, config.size_blocks);
            }
            if config.in_sync.contains(&replica_id(r))
                && self.sizes.room[r] < config.size_blocks
                && self.replicas[r].past.image.is_none()
                && self.owns_record(me)
            {
                let room = self.sizes.room[r];
                return self.fail(format!("{me:?} opens {} blocks, and r{r} has room for {room}", config.size_blocks));
            }
        }
    }
}
