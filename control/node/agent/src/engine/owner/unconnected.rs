//! Limits how long the membership record may name a rebuild target that has no leg.
//!
//! A target has no leg if an open could not reach it, for example because it was on the node of the previous engine. The
//! mirror has no deadline for such a target, and the planner neither retries nor replaces a replica that the record names.
//!
//! *Invariants.* A target is *overdue* once it has had no leg for [`CONNECT_DEADLINE`]. The owner then abandons its
//! rebuild. It stays overdue until it gets a leg or the engine forgets it, so that the status can give the reason.
//!
//! *Failures.* The deadline starts again when the agent restarts or the volume is reopened.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// Time within which a rebuild target must be connected.
pub(super) const CONNECT_DEADLINE: Duration = Duration::from_secs(30);

/// The time since which each rebuild target has had no leg.
#[derive(Default)]
pub(super) struct Unconnected(BTreeMap<String, Instant>);

impl Unconnected {
    /// Notes the `targets` that have no leg. `is_out` selects the other replicas that the engine knows and that have none.
    pub(super) fn observe(&mut self, targets: &[String], is_out: impl Fn(&String) -> bool) {
        self.0.retain(|replica, since| {
            targets.contains(replica) || (since.elapsed() >= CONNECT_DEADLINE && is_out(replica))
        });
        for replica in targets {
            self.0.entry(replica.clone()).or_insert_with(Instant::now);
        }
    }

    pub(super) fn is_overdue(&self, replica: &str) -> bool {
        self.0.get(replica).is_some_and(|since| since.elapsed() >= CONNECT_DEADLINE)
    }
}
