//! Replicas that the engine found persistently slower than their peers (the faulty side leaves, rule 34).
//!
//! The engine decides which replica is slow, ejects it, and tests it again whenever the planner offers it for a rebuild.
//! Such an attempt does not delay hosts while the replica is still slow, so a replica that was once in sync is offered
//! for as long as it exists. After a few attempts, the volume also looks for another disk.
//!
//! *Invariants.* No backoff for slowness applies while the volume needs another replica for its majority.

use addax_api::volume::{CONDITION_SLOW_REPLICA, REASON_SLOW_EJECTED, REASON_SLOW_NEEDED, VolumeConfig};
use addax_api::{Replica, ResourceExt, condition};

use super::Pass;
use crate::health::named;

/// Number of failed attempts to rebuild a slow replica after which it is replaced.
const ATTEMPTS_BEFORE_REPLACEMENT: u32 = 3;

/// Whether the volume no longer waits for the replica to become fast again.
pub(super) fn is_given_up(replica: &Replica) -> bool {
    replica.left_as_slow() && replica.spec.rebuild_retry_count >= ATTEMPTS_BEFORE_REPLACEMENT
}

/// Whether the fast in-sync replicas are too few for a majority of the requested count, or for `minInSync`.
pub(super) fn is_needed(pass: &Pass<'_>) -> bool {
    let Some(config) = pass.config() else { return false };
    let is_fast = |replica: &&Replica| pass.is_readable(replica) && !replica.is_slow(pass.mode(replica));
    let needed = (pass.new.spec.number_of_replicas / 2 + 1).max(config.min_in_sync);
    pass.in_sync(config).filter(is_fast).count() < needed as usize
}

/// Sets the condition `SlowReplica`.
pub(super) fn report(pass: &mut Pass<'_>, config: &VolumeConfig) {
    let mut reason = REASON_SLOW_EJECTED;
    let mut findings = Vec::new();
    for replica in pass.replicas.values().filter(|replica| replica.is_slow(pass.mode(replica))) {
        let name = named(replica);
        if config.is_in_sync(&replica.name_any()) {
            reason = REASON_SLOW_NEEDED;
            let why = pass.mode(replica).map_or("", |mode| &mode.message);
            findings.push(format!("{name} stays in sync and delays writes ({why})"));
        } else {
            let why = replica.spec.last_failure.as_ref().map_or("", |failure| &failure.message);
            findings.push(format!("{name} is out of sync until it is fast again or replaced ({why})"));
        }
    }
    if findings.is_empty() {
        condition::remove(&mut pass.status().conditions, CONDITION_SLOW_REPLICA);
        return;
    }
    findings.truncate(3);
    let message = format!("{}; check the disk, the load and the storage link of that node", findings.join("; "));
    pass.set_condition(CONDITION_SLOW_REPLICA, true, reason, &message);
}
