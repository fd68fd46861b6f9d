//! Reopens a volume from its owner's log, without the membership store (a majority keeps serving, rule 33; ADR 60).
//!
//! The owner continues its epoch. Its activations end the sessions of the previous mirror, and fail on a replica that
//! has seen a higher epoch. Superblocks and bitmaps are evaluated as in any other open after an unclean shutdown. The
//! opener changes no set: it gives no leg to a replica that must leave, and the mirror ejects that replica before it
//! completes any I/O.
//!
//! *Invariant.* An ejection cannot be withdrawn. The opener therefore waits until the replicas that stay can commit it
//! by themselves, or until none has to leave.
//!
//! *Failures.* A log that only the membership store can settle results in [`OpenError::LogNeedsStore`].

use std::collections::BTreeSet;

use super::{OpenAction, OpenError, Opener, Phase, Shortfall};
use crate::membership::record::{Config, ReplicaId};

impl Opener {
    /// Activates the replicas of the log's latest entry.
    pub(super) fn start_from_log(&mut self, out: &mut Vec<OpenAction>) {
        let Some(log) = &self.params.log else { return };
        let mut config = log.latest().clone();
        if !log.may_reopen() || config.engine_incarnation != self.params.engine_incarnation {
            return self.fail(OpenError::LogNeedsStore, out);
        }
        if let Err(error) = self.check_record(&config) {
            return self.fail(error, out);
        }
        if let Some(previous) = &self.params.previous {
            config.keep_checkpoints(previous);
        }
        // The first open of this epoch has waited for the read leases of all earlier engines.
        self.follows_dead = true;
        self.served = Some(config.epoch);
        self.phase = Phase::Promoting;
        self.promote_all(&config, out);
        self.config = Some(config);
    }

    /// Returns what is missing if a mirror with only the `staying` replicas would need the membership store.
    pub(super) fn lacks_majority(&self, staying: &BTreeSet<ReplicaId>) -> Option<Shortfall> {
        let log = self.params.log.as_ref()?;
        let latest = log.latest();
        // The store may have either the first or the last minimum of the log.
        let minimum = latest.members_min().max(log.recorded.members_min()).min(latest.in_sync.len());
        let is_enough = staying.len() >= minimum && log.is_majority(staying);
        let needed = (latest.in_sync.len() / 2 + 1).max(staying.len() + 1);
        (!is_enough).then(|| Shortfall { in_sync: latest.in_sync.clone(), usable: staying.clone(), needed })
    }

    /// Starts the mirror with legs for the in-sync replicas of `decided`.
    pub(super) fn continue_log(&mut self, decided: &Config, out: &mut Vec<OpenAction>) {
        let Some(log) = &self.params.log else { return };
        let mut staying = decided.in_sync.clone();
        // A replica whose join is unsettled must not be recorded as in sync if it may lack acknowledged writes.
        for leg in self.legs.iter().filter(|leg| leg.changed && !log.recorded.in_sync.contains(&leg.replica)) {
            staying.remove(&leg.replica);
        }
        if let Some(shortfall) = self.lacks_majority(&staying) {
            return self.fail(OpenError::NoQuorum(shortfall), out);
        }
        let Some(config) = &mut self.config else { return };
        self.legs.retain(|leg| staying.contains(&leg.replica) || config.rebuilding.contains(&leg.replica));
        config.checkpoints.extend(decided.checkpoints.clone());
        self.ready(out);
    }
}
