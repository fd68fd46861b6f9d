//! Forced open: an operator recovers the volume from one replica while in-sync replicas are unreachable (lineage,
//! rule 11).
//!
//! [`force_open`] is a pure function. From the membership record and the observed state of every known replica, it
//! returns either a record based on the chosen replica or a reason for rejection. The caller must have raised the
//! record's epoch, and must fence the replica before committing the result.
//!
//! *Invariants.* The new record has a new lineage and a higher configuration number, so no earlier engine, request or
//! region generation matches it. The chosen replica is its only in-sync replica. Every other replica with data is
//! quarantined, because it may hold acknowledged writes that the volume has lost.
//!
//! *When force is needed.* If enough in-sync replicas are reachable, the volume opens normally, and a forced open would
//! only lose data. If some are reachable, but fewer than `min_in_sync`, one of them must be chosen. It has every
//! acknowledged write, so nothing is lost.
//!
//! After an unclean shutdown, the replicas that are missing may have ejected the reachable ones (a majority keeps
//! serving, rule 33). If more than one is missing, force is therefore allowed. It is lossless only if half of the
//! newest set is reachable.
//!
//! A rolled-back replica (rollback detection, rule 24) lacks acknowledged writes, although the record lists it as in
//! sync. It can be chosen only if no other in-sync replica is reachable.
//!
//! *Failures.* [`ForceRefusal`] names the replica, its state, and the valid choices.

use std::collections::{BTreeMap, BTreeSet};

use super::quorum::{follow, witnesses_needed};
use super::types::names;
use crate::membership::record::{Config, EngineIncarnation, Epoch, Head, Lineage, ReplicaId, Tree};

/// Observed state of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found {
    /// The replica is reachable and holds data.
    Used {
        /// Epoch for which the replica was last activated.
        promoted: Epoch,
        /// An unfinished rebuild may have changed the replica, and its earlier contents were not preserved (a way out,
        /// rule 37).
        incomplete: bool,
        /// The replica is behind the checkpoint that the record lists for it.
        rolled_back: bool,
    },
    /// The replica is reachable and was never used.
    Fresh,
    /// The agent responds but does not have the replica.
    Gone,
    /// The agent does not respond, or the disk is unavailable.
    Unreachable,
}

/// The operator's request and the observed state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForceEvidence {
    /// The current membership record.
    pub record: Config,
    /// Observed state of every known replica of the volume.
    pub replicas: BTreeMap<ReplicaId, Found>,
    /// The configurations in the superblocks of the replicas that were fenced and read.
    pub stored: BTreeMap<ReplicaId, Config>,
    /// The replica to recover the volume from.
    pub chosen: ReplicaId,
    /// Current head of the chosen replica. It is an older head if the replica missed a revert.
    pub held: Option<Head>,
    /// Lineage for the new record. It must not have been used before.
    pub new_lineage: Lineage,
    /// Author of the new record. No engine may use this ID.
    pub author: EngineIncarnation,
}

/// Result of a forced open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Forced {
    /// The new membership record.
    pub config: Config,
    /// Replicas to quarantine, because they may hold data of the volume.
    pub discarded: BTreeSet<ReplicaId>,
    /// Whether the chosen replica is known to be in sync, so that no acknowledged write is lost.
    pub lossless: bool,
}

/// Reason why a forced open is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ForceRefusal {
    /// Enough in-sync replicas are reachable.
    #[error("replica {0} is in sync and can be reached: no force is needed, attach the volume")]
    NotNeeded(ReplicaId),
    /// An in-sync replica is reachable, but another replica was chosen.
    #[error("cannot force open from replica {chosen}: replica {member} is in sync and reachable, choose it instead")]
    MemberReachable {
        /// The chosen replica.
        chosen: ReplicaId,
        /// The reachable in-sync replica.
        member: ReplicaId,
    },
    /// The replica does not belong to this volume.
    #[error("replica {chosen} does not belong to the volume: choose one of {}", names(.known))]
    Unknown {
        /// The chosen replica.
        chosen: ReplicaId,
        /// The known replicas of the volume.
        known: BTreeSet<ReplicaId>,
    },
    /// The replica holds no data.
    #[error("replica {0} was never used: choose a replica that holds data")]
    NeverUsed(ReplicaId),
    /// The replica was being rebuilt.
    #[error(
        "replica {0} was being rebuilt and holds a mixture of old and new data: choose another replica, export a \
         snapshot, or restore a backup"
    )]
    Incomplete(ReplicaId),
    /// The replica no longer exists.
    #[error("replica {0} no longer exists on its node: choose a reachable replica")]
    Gone(ReplicaId),
    /// The replica is unreachable.
    #[error("replica {0} cannot be reached: choose a reachable replica")]
    Unreachable(ReplicaId),
}

/// Computes the result of a forced open.
///
/// # Errors
/// Returns the reason why the request is rejected.
pub fn force_open(evidence: &ForceEvidence) -> Result<Forced, ForceRefusal> {
    let ForceEvidence { record, replicas, chosen, .. } = evidence;
    let promoted = match replicas.get(chosen) {
        None => {
            let known = replicas.keys().cloned().collect();
            return Err(ForceRefusal::Unknown { chosen: chosen.clone(), known });
        }
        Some(Found::Fresh) => return Err(ForceRefusal::NeverUsed(chosen.clone())),
        Some(Found::Gone) => return Err(ForceRefusal::Gone(chosen.clone())),
        Some(Found::Unreachable) => return Err(ForceRefusal::Unreachable(chosen.clone())),
        Some(Found::Used { incomplete: true, .. }) => {
            return Err(ForceRefusal::Incomplete(chosen.clone()));
        }
        Some(Found::Used { promoted, .. }) => *promoted,
    };
    let is_reachable = |member: &&ReplicaId| matches!(replicas.get(*member), Some(Found::Used { .. }));
    let is_current =
        |member: &&ReplicaId| matches!(replicas.get(*member), Some(Found::Used { rolled_back: false, .. }));
    let newest = follow(record, &evidence.stored.iter().filter(|(replica, _)| is_current(replica)).collect());
    let reachable: BTreeSet<&ReplicaId> = newest.in_sync.iter().filter(is_current).collect();
    let is_complete = record.clean || reachable.len() >= witnesses_needed(newest.in_sync.len());
    let missing = record.in_sync.iter().filter(|member| !is_current(member)).count();
    let needed = record.members_min().min(record.in_sync.len());
    if let Some(member) = reachable.first().copied() {
        // Rolled-back replicas count towards `needed` here, because a normal open rebuilds them from a reachable
        // replica that was not rolled back.
        if record.in_sync.iter().filter(is_reachable).count() >= needed && (record.clean || missing <= 1) {
            return Err(ForceRefusal::NotNeeded(member.clone()));
        }
        if !reachable.contains(chosen) {
            return Err(ForceRefusal::MemberReachable { chosen: chosen.clone(), member: member.clone() });
        }
    }
    let may_hold = |replica: &&ReplicaId| {
        let empty = matches!(replicas.get(*replica), Some(Found::Fresh | Found::Gone));
        *replica != chosen && !empty
    };
    let named = record.in_sync.iter().chain(&record.rebuilding);
    let discarded = replicas.keys().chain(named).filter(may_hold).cloned().collect();
    let config = Config {
        lineage: evidence.new_lineage.clone(),
        epoch: record.epoch.max(promoted),
        engine_incarnation: evidence.author.clone(),
        config_number: newest.config_number.next(),
        in_sync: BTreeSet::from([chosen.clone()]),
        rebuilding: BTreeSet::new(),
        min_in_sync: record.min_in_sync,
        size_blocks: record.size_blocks,
        clean: false,
        tree: tree_of(evidence, reachable.contains(chosen)),
        checkpoints: Default::default(),
    };
    Ok(Forced { config, discarded, lossless: is_complete && reachable.contains(chosen) })
}

/// Returns the new snapshot tree. An in-sync replica switches to the record's head, which it has prepared. Any other
/// replica keeps its current head.
fn tree_of(evidence: &ForceEvidence, in_sync: bool) -> Tree {
    let ForceEvidence { record, held, .. } = evidence;
    if in_sync || *held == record.tree.head {
        return record.tree.clone();
    }
    Tree { version: record.tree.version.next(), head: held.clone(), last: record.tree.last.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::record::{ConfigNumber, HeadId, SnapshotId, TreeVersion};
    use proptest::prelude::*;

    fn id(name: &str) -> ReplicaId {
        ReplicaId::new(name).unwrap()
    }

    fn ids(names: &[&str]) -> BTreeSet<ReplicaId> {
        names.iter().map(|name| id(name)).collect()
    }

    const USED: Found = Found::Used { promoted: Epoch(7), incomplete: false, rolled_back: false };

    fn evidence(members: &[&str], min: u32, found: &[(&str, Found)], chosen: &str) -> ForceEvidence {
        let record = Config {
            lineage: Lineage::new("l").unwrap(),
            epoch: Epoch(9),
            engine_incarnation: EngineIncarnation::new("e").unwrap(),
            config_number: ConfigNumber(5),
            in_sync: ids(members),
            rebuilding: BTreeSet::new(),
            min_in_sync: min,
            size_blocks: 256,
            clean: true,
            tree: Default::default(),
            checkpoints: Default::default(),
        };
        ForceEvidence {
            record,
            replicas: found.iter().map(|(name, found)| (id(name), *found)).collect(),
            stored: BTreeMap::new(),
            chosen: id(chosen),
            held: None,
            new_lineage: Lineage::new("new").unwrap(),
            author: EngineIncarnation::new("author").unwrap(),
        }
    }

    #[test]
    fn rule_11_a_stale_replica_becomes_the_volume_under_a_new_lineage_and_the_members_are_kept() {
        let lost = Found::Unreachable;
        let forced =
            force_open(&evidence(&["a", "b"], 1, &[("a", lost), ("b", Found::Gone), ("c", USED)], "c")).unwrap();
        assert_eq!((forced.config.in_sync, forced.config.lineage.as_str()), (ids(&["c"]), "new"));
        assert_eq!((forced.config.config_number, forced.config.epoch), (ConfigNumber(6), Epoch(9)));
        assert!(!forced.config.clean && !forced.lossless);
        assert_eq!(forced.discarded, ids(&["a"]), "b has no data to keep");
    }

    #[test]
    fn unnecessary_or_impossible_force_is_rejected_with_a_reason() {
        let lost = Found::Unreachable;
        let refuse = |members: &[&str], min, found: &[(&str, Found)], chosen| {
            force_open(&evidence(members, min, found, chosen)).unwrap_err()
        };
        assert_eq!(
            refuse(&["a", "b"], 1, &[("a", lost), ("b", USED), ("c", USED)], "c"),
            ForceRefusal::NotNeeded(id("b"))
        );
        assert_eq!(refuse(&["a"], 1, &[("a", USED)], "a"), ForceRefusal::NotNeeded(id("a")));
        assert_eq!(refuse(&["a"], 1, &[("a", lost), ("c", Found::Fresh)], "c"), ForceRefusal::NeverUsed(id("c")));
        assert_eq!(refuse(&["a"], 1, &[("a", lost), ("c", lost)], "c"), ForceRefusal::Unreachable(id("c")));
        assert_eq!(refuse(&["a"], 1, &[("a", lost), ("c", Found::Gone)], "c"), ForceRefusal::Gone(id("c")));
        let mixed = Found::Used { promoted: Epoch(7), incomplete: true, rolled_back: false };
        assert_eq!(refuse(&["a"], 1, &[("a", lost), ("c", mixed)], "c"), ForceRefusal::Incomplete(id("c")));
        let unknown = refuse(&["a"], 1, &[("a", lost), ("c", USED)], "x").to_string();
        assert!(unknown.contains("replica x does not belong") && unknown.contains("a, c"), "{unknown}");
        let other = refuse(&["a", "b"], 2, &[("a", USED), ("b", lost), ("c", USED)], "c").to_string();
        assert!(other.contains("from replica c") && other.contains("replica a is in sync"), "{other}");
    }

    #[test]
    fn strict_mode_force_from_last_in_sync_replica_is_lossless() {
        let forced = force_open(&evidence(&["a", "b"], 2, &[("a", USED), ("b", Found::Unreachable)], "a")).unwrap();
        assert!(forced.lossless);
        assert_eq!((forced.config.in_sync, forced.discarded), (ids(&["a"]), ids(&["b"])));
    }

    #[test]
    fn rule_24_a_rolled_back_replica_can_be_forced_only_when_no_good_one_is_reachable() {
        let old = Found::Used { promoted: Epoch(7), incomplete: false, rolled_back: true };
        for other in [old, Found::Unreachable] {
            let forced = force_open(&evidence(&["a", "b"], 1, &[("a", old), ("b", other)], "a")).unwrap();
            assert!(!forced.lossless && forced.config.checkpoints.is_empty());
            assert_eq!((forced.config.in_sync, forced.discarded), (ids(&["a"]), ids(&["b"])));
        }
        for min in [1, 2] {
            let refusal = force_open(&evidence(&["a", "b"], min, &[("a", old), ("b", USED)], "a")).unwrap_err();
            assert_eq!(refusal, ForceRefusal::NotNeeded(id("b")));
        }
    }

    #[test]
    fn rule_33_a_minority_can_be_forced_after_an_unclean_shutdown_and_may_lose_writes() {
        let lost = Found::Unreachable;
        let mut minority = evidence(&["a", "b", "c"], 1, &[("a", USED), ("b", lost), ("c", lost)], "a");
        assert_eq!(force_open(&minority).unwrap_err(), ForceRefusal::NotNeeded(id("a")));
        minority.record.clean = false;
        assert!(!force_open(&minority).unwrap().lossless);
        minority.replicas.insert(id("b"), USED);
        assert_eq!(force_open(&minority).unwrap_err(), ForceRefusal::NotNeeded(id("a")));
    }

    #[test]
    fn rule_33_an_ejected_replica_cannot_be_forced_while_a_remaining_one_is_reachable() {
        let lost = Found::Unreachable;
        let found = [("a", USED), ("b", lost), ("c", lost), ("d", USED), ("e", USED)];
        let mut evidence = evidence(&["a", "b", "c", "d", "e"], 1, &found, "e");
        evidence.record.clean = false;
        let ejection =
            Config { config_number: ConfigNumber(6), in_sync: ids(&["a", "b", "c"]), ..evidence.record.clone() };
        evidence.stored.insert(id("a"), ejection);
        let refusal = ForceRefusal::MemberReachable { chosen: id("e"), member: id("a") };
        assert_eq!(force_open(&evidence).unwrap_err(), refusal);
        let forced = force_open(&ForceEvidence { chosen: id("a"), ..evidence }).unwrap();
        assert!(!forced.lossless && forced.config.config_number == ConfigNumber(7));
    }

    fn found() -> impl Strategy<Value = Found> {
        let used = (0..20_u64, 0..4_u8).prop_map(|(promoted, odd)| Found::Used {
            promoted: Epoch(promoted),
            incomplete: odd == 0,
            rolled_back: false,
        });
        prop_oneof![3 => used, 1 => Just(Found::Fresh), 1 => Just(Found::Gone), 2 => Just(Found::Unreachable)]
    }

    #[test]
    fn rule_19_a_stale_replica_brings_its_head_and_a_member_changes_over_to_the_records() {
        let head = |name: &str| Some(Head { id: HeadId::new(name).unwrap(), of: SnapshotId::new("s").unwrap() });
        let lost = Found::Unreachable;
        let with = |found: &[(&str, Found)], min, chosen: &str, held: Option<Head>| {
            let mut evidence = evidence(&["a", "b"], min, found, chosen);
            evidence.record.tree = Tree { version: TreeVersion(3), last: None, head: head("new") };
            force_open(&ForceEvidence { held, ..evidence }).unwrap().config.tree
        };
        for held in [None, head("old")] {
            let tree = with(&[("a", lost), ("b", lost), ("c", USED)], 1, "c", held.clone());
            assert_eq!((tree.head, tree.version), (held, TreeVersion(4)));
        }
        let tree = with(&[("a", USED), ("b", lost)], 2, "a", None);
        assert_eq!((tree.head, tree.version), (head("new"), TreeVersion(3)));
    }

    proptest! {
        /// For any observed state, the result is a valid record that supersedes all earlier ones, no replica with data
        /// is forgotten, and usable in-sync replicas are never bypassed.
        #[test]
        fn forced_record_supersedes_earlier_records_and_keeps_all_data(
            found in proptest::collection::vec(found(), 4),
            members in 1..16_u8, min in 1..4_u32, chosen in 0..4_usize,
        ) {
            const NAMES: [&str; 4] = ["a", "b", "c", "d"];
            let in_sync: Vec<&str> = (0..4).filter(|i| members & (1 << i) != 0).map(|i| NAMES[i]).collect();
            let all: Vec<(&str, Found)> = NAMES.into_iter().zip(found).collect();
            let evidence = evidence(&in_sync, min, &all, NAMES[chosen]);
            let used = |name: &ReplicaId| matches!(evidence.replicas[name], Found::Used { .. });
            let reachable = evidence.record.in_sync.iter().filter(|m| used(m)).count();
            let needed = evidence.record.members_min().min(in_sync.len());
            match force_open(&evidence) {
                Ok(forced) => {
                    forced.config.check().unwrap();
                    prop_assert!(reachable < needed);
                    prop_assert!(reachable == 0 || evidence.record.in_sync.contains(&evidence.chosen));
                    prop_assert_eq!(forced.lossless, reachable > 0);
                    prop_assert!(forced.config.config_number > evidence.record.config_number);
                    prop_assert!(forced.config.lineage != evidence.record.lineage);
                    for (name, found) in &evidence.replicas {
                        if let Found::Used { promoted, .. } = found {
                            let kept = *name == evidence.chosen || forced.discarded.contains(name);
                            prop_assert!(kept && (*name != evidence.chosen || forced.config.epoch >= *promoted));
                        }
                    }
                    prop_assert!(!forced.discarded.contains(&evidence.chosen));
                }
                Err(ForceRefusal::Incomplete(_)) => {
                    let incomplete = matches!(evidence.replicas[&evidence.chosen], Found::Used { incomplete: true, .. });
                    prop_assert!(incomplete);
                }
                Err(_) => prop_assert!(reachable >= needed || !used(&evidence.chosen)
                    || (reachable > 0 && !evidence.record.in_sync.contains(&evidence.chosen))),
            }
        }
    }
}
