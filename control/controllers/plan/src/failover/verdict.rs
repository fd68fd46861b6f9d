//! Answers an engine that has lost half or more of its in-sync replicas (the faulty side leaves, rule 34; ADR 61).
//!
//! *Rules.* If another node can open the volume, a movable engine gets no verdict, and any other may eject the replicas
//! only for a host. If no node could open the volume whatever it reported, the engine ejects them at once. Otherwise
//! the other nodes get a limited time to report the loss. A node that is dead or restarting never reports, so nothing
//! waits for a lease. A loss that no node reports, such as a hung disk, is the fault of the replicas.
//!
//! *Invariant.* Every wait ends with a verdict, unless the engine ends first.

use addax_api::{Replica, Volume};
use jiff::{SignedDuration, Timestamp};

use super::{destination, is_movable, is_usable, peers};
use crate::health::{self, Cause};
use crate::injected::Bug;
use crate::model::action::Verdict;
use crate::model::observed::{Observed, VerdictWait};

/// Time for the other nodes to report, if a single failure on their side can explain the loss. They notice a failed
/// link at about the same time as the engine.
const SHORT_WAIT: SignedDuration = SignedDuration::from_millis(1500);
/// Time for the other nodes to report, if the engine's node is the more likely cause.
const LONG_WAIT: SignedDuration = SignedDuration::from_secs(5);
/// Time after which an engine that has not been moved may eject replicas for a host.
const MOVE_WITHIN: SignedDuration = SignedDuration::from_secs(60);

/// The response to a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// The engine gets this verdict.
    Give(Verdict),
    /// The engine keeps waiting, at most until this time.
    WaitUntil(Timestamp),
}

/// Decides on the wait of the volume's engine on `node`.
pub(crate) fn decide(observed: &Observed, volume: &Volume, node: &str, wait: &VerdictWait, now: Timestamp) -> Decision {
    let after = |since: Timestamp, delay: SignedDuration, verdict| match since.checked_add(delay) {
        Ok(due) if now < due => Decision::WaitUntil(due),
        _ => Decision::Give(verdict),
    };
    if Bug::EjectsWithoutAsking.is_enabled() {
        return Decision::Give(Verdict::Eject);
    }
    if destination(observed, volume, node, now).is_some_and(|found| found.not_before <= now) {
        let delay = if is_movable(observed, volume, node) { MOVE_WITHIN } else { SignedDuration::ZERO };
        return after(wait.since, delay, Verdict::EjectWhenAwaited);
    }
    let config = volume.status.as_ref().and_then(|status| status.config.as_ref());
    let in_sync = config.map_or(&[][..], |config| &config.in_sync);
    let members = || in_sync.iter().filter_map(|name| Some((name, observed.replicas.get(name)?)));
    let lost = || members().filter(|(name, _)| wait.lost.contains(*name)).map(|(_, replica)| replica);
    // After an outage of the API server, healthy nodes appear down until they have renewed their leases.
    let may_be_usable = |replica: &Replica| {
        health::fault(observed, replica, now).is_some_and(|fault| fault.cause == Cause::NodeDown)
            || is_usable(observed, replica, now)
    };
    let usable = members().filter(|(_, replica)| may_be_usable(replica)).count();
    let is_remote = |replica: &Replica| replica.spec.node_id != node && may_be_usable(replica);
    // In a cluster of two, the other node has no third one to prove its link with.
    let has_witness = observed.nodes.len() > 2 || wait.lost.len() >= in_sync.len();
    if 2 * usable < in_sync.len() || !lost().any(is_remote) || !has_witness {
        return Decision::Give(Verdict::Eject);
    }
    // After a planned stop, no manager is left on the other side to report.
    if lost().all(|replica| observed.released_leases.contains(&replica.spec.node_id)) {
        return Decision::Give(Verdict::Eject);
    }
    let is_alone = observed.reach_report(node, now).is_some() && peers(observed, node, now) == 0;
    let has_lease = |replica: &Replica| observed.is_alive(&replica.spec.node_id, now);
    if is_alone || 2 * wait.lost.len() > in_sync.len() || !lost().all(has_lease) {
        return after(wait.since, LONG_WAIT, Verdict::Eject);
    }
    // Probes can show the loss before the engine does, and the other side has then had that time to report.
    let noticed = |replica: &Replica| {
        let seen = observed.link(node, &replica.spec.node_id, now).filter(|seen| seen.link.is_lost());
        seen.map_or(wait.since, |seen| seen.since.min(wait.since))
    };
    after(lost().map(noticed).max().unwrap_or(wait.since), SHORT_WAIT, Verdict::Eject)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::builders::{at, node, observed, replica, volume};

    #[test]
    fn the_replica_of_a_node_that_has_stopped_gracefully_is_ejected_without_a_wait() {
        for (stopped, is_ejected) in [("n2", true), ("n3", false)] {
            let nodes = ["n1", "n2", "n3"].into_iter().fold(observed(), |seen, name| seen.with(node(name)));
            let mut seen = nodes
                .with(volume("v").in_sync(&["a", "b"]).attached_to("n1"))
                .with(replica("a", "v").on("n1", "d").running())
                .with(replica("b", "v").on("n2", "d").running());
            seen.released_leases.insert(stopped.to_owned());
            let wait = VerdictWait { round: 1, lost: ["b".to_owned()].into(), since: at(0), verdict: None };
            let decision = decide(&seen, seen.volumes.get("v").unwrap(), "n1", &wait, at(0));
            assert_eq!(decision == Decision::Give(Verdict::Eject), is_ejected);
        }
    }
}
