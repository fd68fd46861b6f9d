//! The simulated membership store. The record changes only by compare-and-swap. Requests may be delayed or fail in a
//! partition, and responses may be lost.

use std::cell::{Cell, RefCell};

use addax_owner::stores::{UpdateDecision, decide_checkpoints, decide_update};
use engine_reactor::Core;
use engine_reactor::driver::{NANOS_PER_MS, NANOS_PER_S, Nanos};
use mirror_core::{Config, ConfigVersion, RecordError, UpdateOutcome};
use mirror_sim::Rng;

use crate::site::Site;

/// The machine that hosts the membership store. It runs no engine.
pub const MEMBERSHIP_STORE: usize = 0;
/// Timeout of a request.
const DEADLINE_NS: Nanos = 2 * NANOS_PER_S;

/// The membership store of one volume.
pub struct MembershipStore {
    record: RefCell<Config>,
    rng: RefCell<Rng>,
    /// Total time by which updates have been held up on purpose.
    pub held_ns: Cell<Nanos>,
}

impl MembershipStore {
    #[must_use]
    pub fn new(record: Config, seed: u64) -> Self {
        Self { record: RefCell::new(record), rng: RefCell::new(Rng::salted(seed)), held_ns: Cell::new(0) }
    }

    /// Returns the current record without going through the network.
    #[must_use]
    pub fn record(&self) -> Config {
        self.record.borrow().clone()
    }

    /// Replaces the record without going through the network.
    pub(crate) fn replace(&self, record: Config) {
        self.record.replace(record);
    }

    async fn network_delay(&self, core: &Core) {
        let takes = self.rng.borrow_mut().range(NANOS_PER_MS / 2, 5 * NANOS_PER_MS);
        core.sleep(takes).await;
    }

    /// Reads the record over the network.
    ///
    /// # Errors
    /// Fails if the membership store is unreachable.
    pub async fn read(&self, core: &Core, site: &Site, from: usize) -> Result<Config, RecordError> {
        self.network_delay(core).await;
        if !site.network.joined(from, MEMBERSHIP_STORE) {
            core.sleep(DEADLINE_NS).await;
            return Err(RecordError::Unavailable);
        }
        let record = self.record();
        self.network_delay(core).await;
        Ok(record)
    }

    /// Merges an engine's checkpoints into the record, if the engine reaches the membership store and still owns the
    /// record. Returns whether it did.
    pub fn record_checkpoints(&self, site: &Site, from: usize, of: &Config) -> bool {
        site.network.joined(from, MEMBERSHIP_STORE) && self.apply(decide_checkpoints(&self.record(), of))
    }

    /// Returns whether the record contains the change afterwards.
    fn apply(&self, decision: UpdateDecision) -> bool {
        let is_accepted = decision != UpdateDecision::Refuse;
        if let UpdateDecision::Write(next) = decision {
            self.record.replace(*next);
        }
        is_accepted
    }

    /// Replaces the record if it still has the expected version.
    pub async fn update(
        &self,
        core: &Core,
        site: &Site,
        from: usize,
        (expect, next): (&ConfigVersion, &Config),
    ) -> UpdateOutcome {
        self.network_delay(core).await;
        if !site.network.joined(from, MEMBERSHIP_STORE) {
            core.sleep(DEADLINE_NS).await;
            return UpdateOutcome::Unknown;
        }
        let late = self.rng.borrow_mut().permille(30);
        if late {
            self.held_ns.set(self.held_ns.get() + DEADLINE_NS / 2);
            core.sleep(DEADLINE_NS / 2).await;
        }
        let current = self.record();
        let outcome = if self.apply(decide_update(&current, expect, next)) {
            site.log_event(|| format!("record: {next:?}"));
            UpdateOutcome::Committed
        } else {
            UpdateOutcome::Refused { current }
        };
        self.network_delay(core).await;
        if late || !site.network.joined(from, MEMBERSHIP_STORE) { UpdateOutcome::Unknown } else { outcome }
    }
}
