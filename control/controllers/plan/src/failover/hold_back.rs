//! Holds back nodes and replicas that fail repeatedly, for a time that grows with each failure (the faulty side leaves,
//! rule 34).
//!
//! *Rules.* The first two failures cost nothing. The third starts a hold-back of [`FIRST_SECONDS`], and each further
//! one doubles it, up to the setting `hold-back-max-seconds`. Each [`DECAY_SECONDS`] in service forgive one failure.
//!
//! A replica's failures are counted in its spec. A node cannot record its own absence, so each node counts the losses
//! of its peers in its own status, by its own clock. A node is held back while two other nodes say so.
//!
//! *Invariant.* A hold-back is a preference. A node that is held back still receives volumes and replicas if no other
//! node can, and `volume::replenish` rebuilds a replica that the volume needs for a majority.

use std::collections::{BTreeMap, BTreeSet};

use addax_api::node::FlappingPeer;
use addax_api::reach::Link;
use addax_api::replica::ReplicaFailure;
use addax_api::setting::Settings;
use addax_api::{Replica, ReplicaSpec, Time};
use jiff::Timestamp;

use crate::injected::Bug;
use crate::model::observed::Observed;
use crate::model::patch;

/// Number of failures that cause no hold-back.
const FREE_FAILURES: u32 = 2;
/// The shortest hold-back, in seconds.
const FIRST_SECONDS: i64 = 5;
/// Time in service after which one failure is forgiven, in seconds.
const DECAY_SECONDS: i64 = 120;
/// The highest count, which bounds the time until all failures are forgiven.
const COUNT_MAX: u32 = 13;
/// The lowest count of a replica that was ejected for being slow. It waits 40 s, because a slow disk rarely recovers
/// sooner.
const COUNT_WHEN_SLOW: u32 = 6;

/// The length of the hold-back after `count` failures, in seconds.
fn seconds(count: u32, settings: &Settings) -> i64 {
    let doublings = count.min(COUNT_MAX).checked_sub(FREE_FAILURES + 1).filter(|_| !Bug::NoHoldBack.is_enabled());
    doublings.map_or(0, |doublings| FIRST_SECONDS << doublings).min(settings.hold_back_max_seconds)
}

/// The failures that remain after a time in service that began at `since`.
fn decayed(count: u32, since: Timestamp, now: Timestamp) -> u32 {
    let periods = now.duration_since(since).as_secs().max(0) / DECAY_SECONDS;
    count.saturating_sub(u32::try_from(periods).unwrap_or(u32::MAX))
}

/// Counts the failure of a replica that was in sync.
pub(crate) fn count_failure(spec: &mut ReplicaSpec, cause: &ReplicaFailure, now: Timestamp) {
    // A full disk has a backoff of its own (out of space, rule 27).
    if cause.out_of_space {
        return;
    }
    let least = if cause.slow { COUNT_WHEN_SLOW } else { 1 };
    let since = spec.last_healthy_at.as_ref().map_or(now, |time| time.0);
    spec.flap_count = decayed(spec.flap_count, since, now).saturating_add(1).clamp(least, COUNT_MAX);
}

/// The end of a failed replica's hold-back, if that is in the future.
pub(crate) fn replica_until(replica: &Replica, settings: &Settings, now: Timestamp) -> Option<Timestamp> {
    let seconds = Some(seconds(replica.spec.flap_count, settings)).filter(|seconds| *seconds > 0)?;
    Some(patch::after(replica.spec.failed_at.as_ref()?.0, seconds)).filter(|until| *until > now)
}

/// The nodes that are held back.
pub(crate) fn nodes(observed: &Observed, now: Timestamp) -> BTreeSet<&str> {
    let live = observed.nodes.entries().filter(|(name, _)| observed.is_alive(name, now));
    let entries = live.filter_map(|(_, node)| node.status.as_ref()).flat_map(|status| &status.flapping_peers);
    let mut named = BTreeSet::new();
    let held_back = entries.filter(|(_, entry)| entry.held_back).map(|(peer, _)| peer.as_str());
    held_back.filter(|peer| !named.insert(*peer)).collect()
}

/// Brings this node's counts of its peers' losses up to date. Returns when they change next without a new report.
pub(crate) fn track_peers(
    observed: &Observed,
    entries: &mut BTreeMap<String, FlappingPeer>,
    now: Timestamp,
) -> Option<Timestamp> {
    let me = observed.this_node.name.as_str();
    let settings = observed.settings_in_force();
    let link = |peer: &str| observed.link(me, peer, now).map(|seen| seen.link);
    let links = || observed.nodes.names().filter_map(|peer| Some((peer, link(peer)?)));
    let lost: Vec<&str> = links().filter(|(_, link)| link.is_lost()).map(|(peer, _)| peer).collect();
    let in_service_since =
        |entry: &FlappingPeer| Some(patch::after(entry.reached_at.as_ref()?.0, seconds(entry.count, &settings)));
    // A node that loses most of its peers is the likely cause, and does not blame them.
    if 2 * lost.len() <= links().count() {
        for peer in lost {
            let count = match entries.get(peer).map(|entry| (entry.count, in_service_since(entry))) {
                Some((_, None)) => continue,
                Some((count, Some(since))) => decayed(count, since, now),
                None => 0,
            };
            let count = count.saturating_add(1).min(COUNT_MAX);
            entries.insert(peer.to_owned(), FlappingPeer { count, reached_at: None, held_back: false });
        }
    }
    let mut changes = Vec::new();
    entries.retain(|peer, entry| {
        if entry.reached_at.is_none() && link(peer) == Some(Link::Reached) {
            entry.reached_at = Some(Time(now));
        }
        let since = in_service_since(entry);
        let forgiven_at = since.map(|since| patch::after(since, i64::from(entry.count) * DECAY_SECONDS));
        entry.held_back = seconds(entry.count, &settings) > 0 && since.is_none_or(|since| now < since);
        changes.extend(if entry.held_back { since } else { forgiven_at });
        observed.nodes.get(peer).is_some() && forgiven_at.is_none_or(|at| now < at)
    });
    changes.into_iter().filter(|at| *at > now).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::builders::{at, observed};

    #[test]
    fn rule_34_the_hold_back_doubles_up_to_its_limit_and_decays() {
        let settings = observed().settings_in_force();
        let mut spec = ReplicaSpec { last_healthy_at: Some(Time(at(0))), ..ReplicaSpec::default() };
        let mut fail_after = |second| {
            count_failure(&mut spec, &ReplicaFailure::default(), at(second));
            seconds(spec.flap_count, &settings)
        };
        assert_eq!([10; 11].map(&mut fail_after), [0, 0, 5, 10, 20, 40, 80, 160, 320, 600, 600]);
        assert_eq!(fail_after(8 * DECAY_SECONDS), 10);
        assert_eq!(fail_after(86_400), 0);
    }
}
