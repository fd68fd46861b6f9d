//! Pure functions that recover a missing or stale membership record and decide when replica data may be deleted
//! (lineage, rule 11; missing record, rule 21; safe deletion, rule 22).
//!
//! [`recover`] determines the correct record from the stored record, if any, and the superblocks of all known replicas.
//! [`may_delete`] decides whether a replica's data may be deleted. The caller reads the replicas and commits the
//! result.
//!
//! *Why the newest superblock is correct.* Every replica in `S` stores a record `(k, S, R)` before any write is
//! acknowledged under it (record before acknowledgement, rule 6). Once all known replicas are read, the highest `k` of
//! the highest epoch is therefore either the last one under which a write was acknowledged, or a later one that was not
//! used. In both cases, each replica in its `S` has every acknowledged write. Any unread replica may hold a newer
//! record. A higher `k` of an earlier epoch is an ejection that was never committed (a majority keeps serving,
//! rule 33).
//!
//! *Fence first.* As during an open, every replica is fenced with the recovery's own epoch and drained *before* its
//! superblock is read. Otherwise, a running engine could still hold an update that was committed before the record was
//! lost. The engine could store that update on replicas that were already read, and acknowledge writes under it.
//!
//! The fencing epoch ([`fence_epoch`]) is far above all known epochs. An earlier engine may have raised the epoch in
//! the lost record without activating any replica. Replicas fenced with a lower epoch would admit that engine, and it
//! could acknowledge writes that the other replicas of the rebuilt record never receive. Only the epochs in the
//! superblocks, not the fencing epoch, determine which record is newest. A record that is kept is still raised to the
//! fencing epoch, because replicas admit only engines with a higher one.
//!
//! *Rolled-back replicas* (rollback detection, rule 24) are left to the opener: the resulting record lists every
//! confirmed checkpoint that was found ([`with_checkpoints`]). Only a replica that was rolled back to an earlier
//! lineage is excluded here, as if it had no data.
//!
//! *Invariants.* A volume is never initialized here, because empty replicas do not show that it had no data. A rebuilt
//! record has a new lineage, a `k` above all observed values and an epoch at least as high as any replica's. A raised
//! record has a new epoch and author. Any earlier engine or request therefore finds a different record and stops.
//!
//! *Failures.* Recovery waits for missing replicas ([`Recovery::Wait`]), and refers contradictory evidence to an
//! operator with a reason ([`Recovery::Ask`]).

use std::collections::{BTreeMap, BTreeSet};

use crate::format::Superblock;
use crate::membership::record::{Config, ConfigNumber, EngineIncarnation, Epoch, Lineage, ReplicaId, Tree};
use crate::rollback::{Checkpoint, Rollback, merge_checkpoints};

/// Upper bound on how often engines may have raised the epoch in a lost record without any replica seeing it. Even
/// hours of open attempts with all replicas unavailable raise the epoch by less. A region generation stores the epoch
/// in 32 bits, which allows for 65 536 recoveries.
const EPOCHS_UNSEEN: u64 = 1 << 16;

/// Returns the epoch with which a recovery fences replicas before reading them, given all known epochs.
#[must_use]
pub fn fence_epoch(known: impl Iterator<Item = Epoch>) -> Epoch {
    Epoch(known.max().unwrap_or_default().0.saturating_add(EPOCHS_UNSEEN))
}

/// A replica's view of its volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaView {
    /// The record in its superblock. `clean` is set if the engine closed cleanly while this replica was in sync.
    pub record: Config,
    /// Epoch for which the replica was activated. It is at least that of the record.
    pub promoted: Epoch,
    /// The checkpoint in its superblock.
    pub checkpoint: Checkpoint,
}

impl ReplicaView {
    /// Builds the view from a superblock and the activation epoch that the replica stores.
    #[must_use]
    pub fn of(superblock: &Superblock, promoted: Epoch) -> Self {
        Self {
            record: superblock.record.clone(),
            promoted: superblock.record.epoch.max(promoted),
            checkpoint: superblock.checkpoint,
        }
    }
}

/// Result of querying a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Report {
    /// The replica did not respond or could not read its superblock.
    Unread,
    /// The replica exists but has no data of this volume, as on a new or wiped disk.
    Empty,
    /// The replica's view of the volume.
    Knows(Box<ReplicaView>),
}

/// Inputs for recovering a record that may be stale.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Evidence {
    /// The stored record, or `None` if it is missing.
    pub record: Option<Config>,
    /// Every known replica of the volume, including those in neither set.
    pub replicas: BTreeMap<ReplicaId, Report>,
    /// Lineage for a rebuilt record. It must not have been used before.
    pub new_lineage: Lineage,
    /// Author of the new record. No engine may use this ID.
    pub author: EngineIncarnation,
}

/// Why an operator has to decide.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ManualRecoveryReason {
    /// No replica is known, or none has data of the volume.
    #[error("no replica has data of the volume")]
    NoData,
    /// Replicas belong to different histories.
    #[error("replicas belong to different lineages: {0:?}")]
    Lineages(BTreeSet<Lineage>),
    /// Two replicas have different sets under the same configuration number.
    #[error("replicas {0} and {1} have different records with the same config_number")]
    Contradiction(ReplicaId, ReplicaId),
    /// No in-sync replica of the newest record still has its data.
    #[error("no replica of the newest in-sync set {0:?} still has its data")]
    MembersGone(BTreeSet<ReplicaId>),
    /// The record names replicas that are not among the known ones.
    #[error("replica {0} is listed in a record or a superblock but is not among the known replicas")]
    Unknown(ReplicaId),
}

/// Outcome of a recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Recovery {
    /// The stored record is current, and the recovery hold may end.
    Keep,
    /// The stored record is current, but replicas have a higher epoch, usually from the fence. The new record has a new
    /// epoch and author. It is never marked clean, because a later engine may have activated the replicas and then
    /// crashed without acknowledging a write.
    Raise(Box<Config>),
    /// The stored record is missing or stale and must be replaced with this one.
    Rebuild(Box<Config>),
    /// These known replicas have to be read first.
    Wait(BTreeSet<ReplicaId>),
    /// An operator has to decide.
    Ask(ManualRecoveryReason),
}

/// Determines the correct membership record (missing record, rule 21).
#[must_use]
pub fn recover(evidence: &Evidence) -> Recovery {
    let unread = evidence.replicas.iter().filter(|(_, report)| **report == Report::Unread);
    let unread: BTreeSet<ReplicaId> = unread.map(|(replica, _)| replica.clone()).collect();
    // Nothing is decided until every replica is read, because any of them may hold the newest record.
    if !unread.is_empty() {
        return Recovery::Wait(unread);
    }
    let all: Vec<(&ReplicaId, &ReplicaView)> = evidence
        .replicas
        .iter()
        .filter_map(|(replica, report)| match report {
            Report::Knows(knows) => Some((replica, &**knows)),
            Report::Unread | Report::Empty => None,
        })
        .collect();
    let predates_lineage = |(replica, knows): &(&ReplicaId, &ReplicaView)| {
        let mut later = all.iter().filter(|(_, peer)| peer.record.lineage != knows.record.lineage);
        later.any(|(_, peer)| Rollback::detect(replica, knows.checkpoint, &peer.record.checkpoints).is_some())
    };
    // Filtered before `newest`, which would report the earlier lineage as a conflict.
    let known: Vec<_> = all.iter().copied().filter(|entry| !predates_lineage(entry)).collect();
    match newest(&known) {
        Ok((_, newest)) => choose_record(evidence, &known, &newest.record),
        Err(reason) => Recovery::Ask(reason),
    }
}

/// Sets the checkpoints of `record` to the highest confirmed checkpoint of each of its in-sync replicas. The
/// checkpoints are taken from the superblocks and the stored record, ignoring any whose lineage is not `lineage`.
#[must_use]
pub fn with_checkpoints(mut record: Config, lineage: &Lineage, evidence: &Evidence) -> Config {
    let read = evidence.replicas.values().filter_map(|report| match report {
        Report::Knows(knows) => Some(&knows.record),
        Report::Unread | Report::Empty => None,
    });
    record.checkpoints.clear();
    for known in read.chain(&evidence.record).filter(|known| known.lineage == *lineage) {
        merge_checkpoints(&mut record.checkpoints, &known.checkpoints, |replica| record.in_sync.contains(replica));
    }
    record
}

/// Returns the replica with the newest record, or an error if the evidence is contradictory.
fn newest<'a>(
    known: &[(&'a ReplicaId, &'a ReplicaView)],
) -> Result<(&'a ReplicaId, &'a ReplicaView), ManualRecoveryReason> {
    let lineages: BTreeSet<Lineage> = known.iter().map(|(_, k)| k.record.lineage.clone()).collect();
    if lineages.len() > 1 {
        return Err(ManualRecoveryReason::Lineages(lineages));
    }
    let position = |k: &ReplicaView| (k.record.epoch, k.record.config_number);
    // A superblock has the size of its own layout, which lags behind its record until an expansion is published (atomic
    // expansion, rule 20).
    let Some(newest) = known.iter().max_by_key(|(_, k)| (position(k), k.record.size_blocks)).copied() else {
        return Err(ManualRecoveryReason::NoData);
    };
    let content = |k: &ReplicaView| (k.record.in_sync.clone(), k.record.rebuilding.clone());
    let same_number = known.iter().filter(|(_, k)| position(k) == position(newest.1));
    match same_number.clone().find(|(_, k)| content(k) != content(newest.1)) {
        Some((other, _)) => Err(ManualRecoveryReason::Contradiction(newest.0.clone(), (*other).clone())),
        None => Ok(newest),
    }
}

fn choose_record(evidence: &Evidence, known: &[(&ReplicaId, &ReplicaView)], newest: &Config) -> Recovery {
    let promoted = known.iter().map(|(_, k)| k.promoted).max().unwrap_or_default();
    let superblock_epoch = known.iter().map(|(_, k)| k.record.epoch).max().unwrap_or_default();
    if let Some(record) = &evidence.record
        && record.lineage == newest.lineage
        && record.epoch >= superblock_epoch
        && record.config_number >= newest.config_number
    {
        return keep(record, promoted, evidence);
    }
    let named = newest.in_sync.iter().chain(&newest.rebuilding);
    if let Some(unknown) = named.clone().find(|r| !evidence.replicas.contains_key(*r)) {
        return Recovery::Ask(ManualRecoveryReason::Unknown(unknown.clone()));
    }
    // A replica that lost its data is no longer in sync. The others have every acknowledged write.
    let has_data = |r: &&ReplicaId| known.iter().any(|(replica, _)| replica == r);
    let in_sync: BTreeSet<ReplicaId> = newest.in_sync.iter().filter(has_data).cloned().collect();
    if in_sync.is_empty() {
        return Recovery::Ask(ManualRecoveryReason::MembersGone(newest.in_sync.clone()));
    }
    let recorded = evidence.record.as_ref();
    let numbers = known.iter().map(|(_, k)| &k.record).chain(recorded).map(|record| record.config_number);
    let rebuilt = Config {
        lineage: evidence.new_lineage.clone(),
        epoch: recorded.map_or(promoted, |r| r.epoch.max(promoted)),
        engine_incarnation: evidence.author.clone(),
        config_number: numbers.max().unwrap_or_default().next(),
        // Clean superblocks are not sufficient: a later engine may have started a resync without finishing it.
        clean: false,
        rebuilding: newest.rebuilding.iter().filter(has_data).cloned().collect(),
        in_sync,
        tree: newest_tree(recorded, newest),
        ..newest.clone()
    };
    Recovery::Rebuild(Box::new(with_checkpoints(rebuilt, &newest.lineage, evidence)))
}

/// Returns the newest snapshot tree. If the versions are equal, the tree of the stored record is preferred, because
/// superblocks do not store the last snapshot.
fn newest_tree(recorded: Option<&Config>, newest: &Config) -> Tree {
    match recorded {
        Some(record) if record.tree.version >= newest.tree.version => record.tree.clone(),
        _ => newest.tree.clone(),
    }
}

/// Keeps the stored record, and raises its epoch if necessary, because fenced replicas admit only engines with a higher
/// epoch.
fn keep(record: &Config, promoted: Epoch, evidence: &Evidence) -> Recovery {
    if record.epoch >= promoted {
        return Recovery::Keep;
    }
    let raised =
        Config { epoch: promoted, engine_incarnation: evidence.author.clone(), clean: false, ..record.clone() };
    Recovery::Raise(Box::new(with_checkpoints(raised, &record.lineage, evidence)))
}

/// Reason why the data of a replica must be kept.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeepReason {
    /// The record lists the replica.
    #[error("the membership record still lists the replica in {0}")]
    Recorded(&'static str),
    /// The record is missing.
    #[error("there is no record, so the replica may hold the only remaining data")]
    NoMembershipRecord,
    /// The superblock could not be read.
    #[error("its superblock could not be read")]
    Unread,
    /// The replica belongs to another lineage.
    #[error("its lineage is {found}, but the record has {recorded}")]
    Lineage {
        /// Lineage of the replica.
        found: Lineage,
        /// Lineage of the record.
        recorded: Lineage,
    },
    /// The replica is at least as recent as the record, which may be stale.
    #[error("it has config_number {found} and epoch {epoch}, and is as new as the record (config_number {recorded})")]
    AsNewAsRecord {
        /// Configuration number in the replica's superblock.
        found: ConfigNumber,
        /// Epoch for which the replica was activated.
        epoch: Epoch,
        /// Configuration number of the record.
        recorded: ConfigNumber,
    },
}

/// Decides whether the data of a replica may be deleted without an operator (safe deletion, rule 22).
///
/// # Errors
/// Returns the reason why the data must be kept.
pub fn may_delete(record: Option<&Config>, replica: &ReplicaId, report: &Report) -> Result<(), KeepReason> {
    let record = record.ok_or(KeepReason::NoMembershipRecord)?;
    // The record is checked before the superblock, because a listed replica must be kept even if it appears empty (safe
    // deletion, rule 22).
    if record.in_sync.contains(replica) {
        return Err(KeepReason::Recorded("in_sync"));
    }
    if record.rebuilding.contains(replica) {
        return Err(KeepReason::Recorded("rebuilding"));
    }
    match report {
        Report::Unread => Err(KeepReason::Unread),
        Report::Empty => Ok(()),
        Report::Knows(knows) if knows.record.lineage != record.lineage => {
            Err(KeepReason::Lineage { found: knows.record.lineage.clone(), recorded: record.lineage.clone() })
        }
        Report::Knows(knows) if knows.record.config_number >= record.config_number || knows.promoted > record.epoch => {
            let found = knows.record.config_number;
            let epoch = knows.promoted;
            Err(KeepReason::AsNewAsRecord { found, epoch, recorded: record.config_number })
        }
        Report::Knows(_) => Ok(()),
    }
}
