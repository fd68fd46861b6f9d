//! Volume expansion: an operator requests it, the agent expands the replicas and notifies the mirror, and hosts see the
//! new size (rule 20).
//!
//! *What it is.* A minimal model of the agent's part. It durably expands the devices of the in-sync replicas that
//! respond, and reports these replicas to the mirror. Runs with expansions start with a smaller volume.
//!
//! *Checks.* When a size is published to hosts, the engine's membership record has that size, and every in-sync replica
//! has the capacity and records the size in its superblock. A later engine never opens the volume with a smaller size
//! than hosts have seen, because they may be using the added blocks.

use std::collections::BTreeSet;

use mirror_core::{Config, ExpandError, Input, ReplicaId};

use crate::Rng;
use crate::engine::Job;
use crate::faults::MS;
use crate::world::{BLOCKS, EngineRef, Event, REPLICAS, ToEngine, World, replica_id, replica_index};

/// Initial size in blocks of a volume that will be expanded.
const SMALL_BLOCKS: u64 = 16;
/// Number of blocks that one expansion adds.
const STEP_BLOCKS: u64 = 4;
/// Maximum time for which the agent asks the mirror to pause host I/O.
const HOLD_NS: u64 = 200 * MS;

/// The simulator's view of volume and replica sizes.
#[derive(Debug)]
pub(crate) struct Sizes {
    rng: Rng,
    /// This run has expansions.
    wanted: bool,
    /// Largest size published to hosts, in blocks.
    shown: u64,
    /// Durable capacity of each replica, in blocks.
    capacity: Vec<u64>,
}

impl Sizes {
    /// Uses a separate random number generator, so that runs without expansions are unaffected.
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = Rng::salted(seed.rotate_left(41) ^ 0x0000_6707);
        let wanted = rng.permille(300);
        let size = if wanted { SMALL_BLOCKS } else { BLOCKS };
        Self { rng, wanted, shown: size, capacity: vec![size; REPLICAS] }
    }

    /// Returns a replica's capacity in blocks.
    pub(crate) fn capacity(&self, r: usize) -> usize {
        usize::try_from(self.capacity[r]).unwrap_or(usize::MAX)
    }

    /// Sets a replica's capacity to that of a restored image.
    pub(crate) fn set_capacity(&mut self, r: usize, blocks: u64) {
        self.capacity[r] = blocks;
    }

    /// Returns the size published to hosts, in blocks.
    pub(crate) fn shown(&self) -> u64 {
        self.shown
    }
}

impl World {
    /// Schedules expansion requests at random times.
    pub(crate) fn plan_expansions(&mut self, until: u64) {
        if self.sizes.wanted {
            for _ in 0..self.sizes.rng.range(2, 8) {
                let at = self.sizes.rng.range(20 * MS, until);
                self.post_at(at, Event::Expand);
            }
        }
    }

    pub(crate) fn request_expansion(&mut self) {
        if let Some(active) = self.manager.active {
            self.post(0, Event::Engine { to: active, body: ToEngine::Expand });
        }
    }

    /// Expands a replica to `blocks`. A rebuild target is expanded to the volume's size before it joins (rule 10). The
    /// new blocks read as zeroes (rule 5).
    pub(crate) fn expand_replica(&mut self, r: usize, blocks: u64) {
        for at in self.sizes.capacity[r]..blocks {
            self.replicas[r].media.initialize(usize::try_from(at).unwrap_or(usize::MAX), 0);
        }
        self.sizes.capacity[r] = self.sizes.capacity[r].max(blocks);
    }

    /// Handles the loss of a replica's disk. The replacement has the volume's current size and arbitrary contents.
    pub(crate) fn reset_capacity(&mut self, r: usize) {
        let size = self.membership_store.record.size_blocks;
        self.sizes.capacity[r] = self.sizes.capacity[r].min(size);
    }

    pub(crate) fn begin_expansion(&mut self, me: EngineRef) {
        let Some(process) = self.process(me) else { return };
        let Job::Serving(core) = &process.job else { return };
        let size = core.config().size_blocks;
        let members = core.config().in_sync.clone();
        let num_blocks = size + STEP_BLOCKS;
        if num_blocks > BLOCKS {
            return;
        }
        let mut grown: BTreeSet<ReplicaId> = BTreeSet::new();
        for member in members {
            let r = replica_index(&member);
            if self.replicas[r].up && self.sizes.rng.permille(900) {
                self.expand_replica(r, num_blocks);
            }
            if self.sizes.capacity[r] >= num_blocks {
                grown.insert(member);
            }
        }
        self.trace(|| format!("{me:?} expands to {num_blocks} blocks, for which {grown:?} have room"));
        if let Some(process) = self.process(me) {
            process.slow.expansions += 1;
        }
        self.feed_core(me, Input::Expand { num_blocks, grown, hold_ns: HOLD_NS });
    }

    pub(crate) fn expansion_done(&mut self, me: EngineRef, num_blocks: u64, result: &Result<(), ExpandError>) {
        self.trace(|| format!("{me:?} expansion to {num_blocks} blocks: {result:?}"));
        if let Some(process) = self.process(me) {
            process.slow.expansions = process.slow.expansions.saturating_sub(1);
        }
        if result.is_err() {
            return;
        }
        self.outcome.expansions += 1;
        self.sizes.shown = self.sizes.shown.max(num_blocks);
        let Some(process) = self.process_ref(me) else { return };
        let Job::Serving(core) = &process.job else { return };
        if !self.owns_record(me) {
            return; // A newer engine may have changed the state, and this engine is not responsible for that.
        }
        let leaving = core.status().leaving;
        let leaves = |r: &usize| leaving.iter().filter_map(|l| process.legs.get(l)).any(|l| l.replica == *r);
        let record = &self.membership_store.record;
        let members = self.commits.config.in_sync.iter().map(replica_index).filter(|r| !leaves(r));
        let members: Vec<usize> = members.filter(|r| self.replicas[*r].past.image.is_none()).collect();
        let carries = |r: usize| self.replicas[r].superblock().is_some_and(|s| s.record.size_blocks >= num_blocks);
        let what = if record.size_blocks < num_blocks {
            Some(format!("the record has {}", record.size_blocks))
        } else if let Some(small) = members.iter().find(|r| self.sizes.capacity[**r] < num_blocks) {
            Some(format!("r{small} has no room for them"))
        } else {
            let without = members.iter().find(|r| !carries(**r));
            without.map(|r| format!("r{r} does not carry that"))
        };
        if let Some(what) = what {
            self.fail(format!("{me:?} shows hosts {num_blocks} blocks, and {what}"));
        }
    }

    /// Returns whether this engine owns the record in the membership store.
    fn owns_record(&self, me: EngineRef) -> bool {
        let Some(process) = self.process_ref(me) else { return false };
        let Job::Serving(core) = &process.job else { return false };
        let mine = core.config();
        let record = &self.membership_store.record;
        !self.membership_store.hold
            && mine.epoch == record.epoch
            && mine.engine_incarnation == record.engine_incarnation
    }

    /// Checks the size in the membership record with which an engine opens the volume.
    pub(crate) fn check_size(&mut self, me: EngineRef, config: &Config) {
        let shown = self.sizes.shown;
        if config.size_blocks < shown && self.owns_record(me) {
            self.fail(format!("{me:?} opens {} blocks, and hosts have seen {shown}", config.size_blocks));
        }
        for r in 0..REPLICAS {
            if config.rebuilding.contains(&replica_id(r)) {
                self.expand_replica(r, config.size_blocks);
            }
            if config.in_sync.contains(&replica_id(r))
                && self.sizes.capacity[r] < config.size_blocks
                && self.replicas[r].past.image.is_none()
                && self.owns_record(me)
            {
                let capacity = self.sizes.capacity[r];
                return self
                    .fail(format!("{me:?} opens {} blocks, and r{r} has room for {capacity}", config.size_blocks));
            }
        }
    }
}
