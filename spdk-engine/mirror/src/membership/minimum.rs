//! Changes `minInSync` with a membership update (record before acknowledgement, rule 6; a majority keeps serving,
//! rule 33; ADR 83).
//!
//! The update changes no set, and only the membership store commits it. A lower minimum lets a frozen mirror eject the
//! replicas for which it waits.
//!
//! *Invariant.* While the outcome of the update is unknown, ejections respect both the old and the new minimum.
//!
//! *Failures.* A higher minimum waits until that many in-sync replicas are connected and have every acknowledged write.

use crate::events::UpdateReason;
use crate::membership::record::Config;
use crate::mirror::legs::Leg;
use crate::mirror::{Lifecycle, Mirror};

impl Mirror {
    /// Plans the update to the minimum in the settings.
    pub(super) fn plan_minimum(&self) -> Option<(Config, UpdateReason)> {
        let wanted = self.settings.min_in_sync;
        let recorded = self.gate.config.min_in_sync;
        if wanted == 0 || wanted == recorded || !matches!(self.life, Lifecycle::Running | Lifecycle::Draining) {
            return None;
        }
        let is_met = !self.flushes_wait && !self.writes_wait && self.legs.mask(Leg::is_source).len() >= wanted as usize;
        // A snapshot, a revert or an expansion may already count on the ejection of a replica.
        let may_raise = is_met && !self.blocks_joins();
        (wanted < recorded || may_raise)
            .then(|| (Config { min_in_sync: wanted, ..self.next_config() }, UpdateReason::MinInSync))
    }
}
