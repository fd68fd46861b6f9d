//! The evidence by which a rolled-back replica is recognized (rollback detection, rule 24).
//!
//! *What it is.* Every superblock holds a [`Checkpoint`], which only rises. When a replica has completed a durable
//! write of its superblock, that checkpoint is *confirmed* on the replica. The membership record and the superblocks of
//! the peers list the confirmed checkpoint of each replica ([`Checkpoints`]). A replica whose superblock is behind its
//! entry in any such list was restored to an earlier image.
//!
//! *Invariants.* An entry states a fact about one replica, so lists of any age can be merged. A replica is not rolled
//! back merely because a peer's own checkpoint is higher: the engine may have crashed after writing the checkpoint to
//! only some replicas. A replica without an entry is not checked.

pub(crate) mod checkpoint;
pub(crate) mod reconnect;

use std::collections::BTreeMap;
use std::fmt;

use crate::format::Superblock;
use crate::membership::record::{Config, Epoch, ReplicaId};

/// A position in the history of a volume. The default precedes all others and stands for a blank metadata area.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, serde::Serialize, serde::Deserialize)]
pub struct Checkpoint {
    /// Epoch of the engine that wrote the checkpoint.
    pub epoch: Epoch,
    /// Counts the checkpoints of that engine, from 0.
    pub sequence: u64,
}

impl Checkpoint {
    /// Returns the checkpoint in a superblock, or the default if the replica has no superblock.
    #[must_use]
    pub fn of(superblock: Option<&Superblock>) -> Self {
        superblock.map(|superblock| superblock.checkpoint).unwrap_or_default()
    }
}

impl fmt::Display for Checkpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, self.sequence)
    }
}

/// The latest checkpoint that is confirmed durable on each replica.
pub type Checkpoints = BTreeMap<ReplicaId, Checkpoint>;

/// Raises the entries of `into` to those of `from`, for the replicas that `wanted` selects.
pub fn merge_checkpoints(into: &mut Checkpoints, from: &Checkpoints, wanted: impl Fn(&ReplicaId) -> bool) {
    for (replica, checkpoint) in from.iter().filter(|(replica, _)| wanted(replica)) {
        let entry = into.entry(replica.clone()).or_default();
        *entry = (*entry).max(*checkpoint);
    }
}

/// Combines two values for [`crate::OpenerParams::previous`]. If their lineages differ, only `newer` is kept.
#[must_use]
pub fn merge_evidence(newer: Option<Config>, older: Option<Config>) -> Option<Config> {
    let Some(mut merged) = newer else { return older };
    if let Some(older) = older.filter(|older| older.lineage == merged.lineage) {
        merge_checkpoints(&mut merged.checkpoints, &older.checkpoints, |_| true);
    }
    Some(merged)
}

/// A replica whose superblock is behind a checkpoint that was confirmed on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rollback {
    /// The replica.
    pub replica: ReplicaId,
    /// The checkpoint in its superblock.
    pub found: Checkpoint,
    /// The checkpoint that was confirmed on it.
    pub confirmed: Checkpoint,
}

impl Rollback {
    /// Compares the checkpoint `found` on a replica with the replica's entry in `confirmed`.
    #[must_use]
    pub fn detect(replica: &ReplicaId, found: Checkpoint, confirmed: &Checkpoints) -> Option<Self> {
        let confirmed = *confirmed.get(replica)?;
        (found < confirmed).then(|| Self { replica: replica.clone(), found, confirmed })
    }
}

impl fmt::Display for Rollback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "replica {} is at checkpoint {} but had reached {}", self.replica, self.found, self.confirmed)
    }
}
