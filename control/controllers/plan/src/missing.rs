//! Decides whether a volume can be adopted or recovered without the replicas of lost nodes (missing record, rule 21; a
//! majority keeps serving, rule 33).
//!
//! *Rules.* An engine can eject in-sync replicas that it does not reach, and those replicas do not learn of it. The remaining
//! replicas therefore cannot show by themselves that they have every acknowledged write. Each write is acknowledged by at least
//! `minInSync` replicas (record before acknowledgement, rule 6), so if fewer are missing, a remaining replica has it,
//! unless an operator has forced the volume open or lowered `minInSync` while all remaining replicas were unavailable.
//! Only the operator can rule that out.
//!
//! *Invariants.* Only a replica on a node that the operator has named is excluded. An [`ExclusionRisk`] never selects a replica:
//! the recovery does that from the superblocks, and is rejected if they name a replica that was neither read nor excluded.

use std::collections::{BTreeMap, BTreeSet};

use addax_api::{InstanceState, Replica, ResourceExt, Volume};

use crate::adoption::{FoundVolume, Role};
use crate::model::predicates::state_of;

/// The replicas that a recovery of one volume can and cannot read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survey {
    /// Name of the volume.
    pub volume: String,
    /// The available replicas that were in sync according to the last known membership record, or all available replicas if
    /// no record is known.
    pub in_sync: Vec<String>,
    /// The unavailable replicas, each with its node if that is known.
    pub missing: BTreeMap<String, Option<String>>,
    min_in_sync: u32,
}

/// What excluding the missing replicas of a volume means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExclusionRisk {
    /// The available replicas have every acknowledged write.
    NothingLost,
    /// The missing replicas can have continued alone only after a forced open or with a lower `minInSync`.
    AtRiskIfOverridden,
    /// The missing replicas may have ejected the available ones, and acknowledged writes afterwards.
    AtRisk,
    /// A missing replica is not known to be on a lost node, so it may return.
    NotLost,
    /// All available replicas are known to have missed writes.
    NoInSyncReplica,
}

impl Survey {
    /// Examines a volume that was found among the orphans.
    pub fn of_found(found: &FoundVolume<'_>) -> Self {
        let node = |name: &str| found.replicas.iter().find_map(|replica| replica.description.nodes.get(name)).cloned();
        let in_sync = found.replicas.iter().filter(|one| matches!(found.role(one), Role::InSync | Role::Unknown));
        Self {
            volume: found.name.to_owned(),
            in_sync: in_sync.map(|replica| replica.name.to_owned()).collect(),
            missing: found.missing().into_iter().map(|name| (name.to_owned(), node(name))).collect(),
            min_in_sync: found.volume().spec.min_in_sync,
        }
    }

    /// Examines a volume in recovery hold. Its record may be stale, so a replica that the record does not name counts too.
    pub fn of_held(volume: &Volume, replicas: &[Replica]) -> Self {
        let name = volume.name_any();
        let status = volume.status.as_ref();
        let config = status.and_then(|status| status.config.as_ref());
        let is_quarantined = |replica: &Replica| status.is_some_and(|status| status.is_discarded(&replica.name_any()));
        let own = replicas.iter().filter(|replica| replica.spec.volume_name == name && !is_quarantined(replica));
        let (running, missing): (Vec<&Replica>, Vec<&Replica>) =
            own.partition(|replica| state_of(replica) == InstanceState::Running);
        // The minimum may have been lowered since the record was backed up.
        let labeled = running.iter().filter_map(|replica| replica.status.as_ref()?.min_in_sync);
        // Without a record, the spec may differ from what the engines used.
        let min_in_sync = labeled.fold(config.map_or(1, |config| config.min_in_sync), u32::min);
        let running = running.into_iter().map(ResourceExt::name_any);
        Self {
            in_sync: running.filter(|replica| config.is_none_or(|config| config.is_in_sync(replica))).collect(),
            missing: missing.iter().map(|replica| (replica.name_any(), Some(replica.spec.node_id.clone()))).collect(),
            min_in_sync,
            volume: name,
        }
    }

    /// Judges the exclusion of all missing replicas, given the nodes that the operator has declared lost.
    pub fn exclusion_risk(&self, lost_nodes: &[String]) -> ExclusionRisk {
        if !self.missing.values().all(|node| node.as_ref().is_some_and(|node| lost_nodes.contains(node))) {
            ExclusionRisk::NotLost
        } else if self.missing.is_empty() {
            ExclusionRisk::NothingLost
        } else if self.in_sync.is_empty() {
            ExclusionRisk::NoInSyncReplica
        } else if self.missing.len() < self.min_in_sync as usize {
            ExclusionRisk::AtRiskIfOverridden
        } else {
            ExclusionRisk::AtRisk
        }
    }
}

/// Returns the nodes with missing replicas that are neither ready nor declared lost. No volume should continue without a
/// replica while there is such a node, because it can also hold newer replicas of which the available ones know nothing.
pub fn awaited_nodes<'a>(
    surveys: &'a [Survey],
    lost_nodes: &[String],
    is_ready: impl Fn(&str) -> bool,
) -> BTreeSet<&'a str> {
    let nodes = surveys.iter().flat_map(|survey| survey.missing.values().flatten());
    nodes.filter(|node| !lost_nodes.contains(node) && !is_ready(node)).map(String::as_str).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: [&str; 4] = ["a", "b", "c", "d"];

    fn members(set: u32) -> Vec<String> {
        (0..NAMES.len()).filter(|bit| set >> bit & 1 == 1).map(|bit| NAMES[bit].to_owned()).collect()
    }

    /// Four replicas that were all in sync, each on the node of its name.
    fn survey(missing: u32, min_in_sync: u32) -> Survey {
        let located = members(missing).into_iter().map(|name| (name.clone(), Some(name)));
        Survey { volume: "v".to_owned(), in_sync: members(!missing), missing: located.collect(), min_in_sync }
    }

    #[test]
    fn rule_33_writes_are_at_risk_if_a_possible_in_sync_set_avoids_the_available_replicas() {
        for (missing, min_in_sync) in (0..16).flat_map(|missing| (1..=4).map(move |min| (missing, min))) {
            let can_lose = (1..16_u32).any(|set| set.count_ones() >= min_in_sync && set & !missing == 0);
            let risk = survey(missing, min_in_sync).exclusion_risk(&members(missing));
            let is_at_risk = matches!(risk, ExclusionRisk::AtRisk | ExclusionRisk::NoInSyncReplica);
            assert_eq!(is_at_risk, can_lose, "{missing:04b} {min_in_sync}");
            assert_eq!(risk == ExclusionRisk::NothingLost, missing == 0, "the minimum may have been lowered to 1");
            assert_eq!(risk == ExclusionRisk::NoInSyncReplica, missing == 0b1111);
        }
    }

    #[test]
    fn a_node_that_the_operator_has_not_named_is_awaited() {
        for (missing, named) in (0..16).flat_map(|missing| (0..16).map(move |named| (missing, named))) {
            let surveys = [survey(missing, 4)];
            let forgotten = members(missing & !named);
            assert_eq!(surveys[0].exclusion_risk(&members(named)) == ExclusionRisk::NotLost, !forgotten.is_empty());
            assert!(awaited_nodes(&surveys, &members(named), |_| false).into_iter().eq(&forgotten));
            assert!(awaited_nodes(&surveys, &members(named), |_| true).is_empty());
        }
        let unlocated = Survey { missing: [("a".to_owned(), None)].into(), ..survey(1, 2) };
        assert_eq!(unlocated.exclusion_risk(&members(1)), ExclusionRisk::NotLost);
    }
}
