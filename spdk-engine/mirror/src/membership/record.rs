//! The membership record of a volume, which the membership store keeps and each membership update replaces.
//!
//! The record consists of plain values: lineage, epoch, incarnation ID, configuration number `k`, in-sync set `S`,
//! rebuilding set `R`, `minInSync`, size, snapshot tree version, clean-close flag and confirmed checkpoints. Its only
//! behavior is validation.
//!
//! *Invariants.* `S` is never empty. `S` and `R` are disjoint. `k` increases with every change of `S` or `R` (monotonic
//! configuration, rule 8). The epoch and the tree version never decrease. A record is replaced only by compare-and-swap
//! on its [`ConfigVersion`].
//!
//! *Failures.* [`Config::check`] and [`Config::check_successor`] reject a record that violates an invariant. The error
//! names the field, its value and the constraint.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use crate::rollback::{Checkpoints, merge_checkpoints};

/// Maximum length of a name in bytes. This is the limit of a DNS label, so names fit into object names and NQNs.
pub const NAME_BYTES_MAX: usize = 63;

/// A record or a name violates an invariant.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// A name is empty, is too long, or contains characters other than letters, digits, `-`, `.` and `_`.
    #[error("{kind} {value:?} is not a valid name: use 1 to 63 letters, digits, '-', '.' or '_'")]
    Name {
        /// Kind of object that is named.
        kind: &'static str,
        /// The rejected value.
        value: String,
    },
    /// The in-sync set is empty.
    #[error("in_sync is empty: at least one replica is required")]
    EmptyInSync,
    /// A replica is in both sets.
    #[error("replica {0} is in both in_sync and rebuilding: the sets must be disjoint")]
    InBothSets(ReplicaId),
    /// The size is zero.
    #[error("size_blocks is 0: at least 1 is required")]
    ZeroSize,
    /// The in-sync set would shrink below `minInSync`, or `minInSync` would rise above its size.
    #[error("in_sync would have {members} replicas: min_in_sync requires at least {min}")]
    BelowMinimum {
        /// Size of the proposed in-sync set.
        members: usize,
        /// Minimum size.
        min: u32,
    },
    /// The epoch would decrease.
    #[error("epoch would go from {from} to {to}: it must not decrease")]
    EpochDecreases {
        /// Recorded epoch.
        from: Epoch,
        /// Proposed epoch.
        to: Epoch,
    },
    /// A set changed without an increase of `k`, or `k` decreased.
    #[error("config_number would go from {from} to {to}: it must increase when a set changes and must not decrease")]
    ConfigNumber {
        /// Recorded number.
        from: ConfigNumber,
        /// Proposed number.
        to: ConfigNumber,
    },
    /// The volume would shrink.
    #[error("size_blocks would go from {from} to {to}: it must not decrease")]
    SizeDecreases {
        /// Recorded size.
        from: u64,
        /// Proposed size.
        to: u64,
    },
    /// The version of the snapshot tree would decrease.
    #[error("tree.version would go from {from} to {to}: it must not decrease")]
    TreeVersion {
        /// Recorded version.
        from: TreeVersion,
        /// Proposed version.
        to: TreeVersion,
    },
    /// The head would change without a new version of the tree.
    #[error("tree.head would change while tree.version stays {0}: a revert must increase the version")]
    HeadChanges(TreeVersion),
    /// The lineage would change.
    #[error("lineage would go from {from} to {to}: only a forced open may change it")]
    Lineage {
        /// Recorded lineage.
        from: Lineage,
        /// Proposed lineage.
        to: Lineage,
    },
}

macro_rules! name_type {
    ($(#[$doc:meta])* $name:ident, $kind:literal) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Parses a name.
            ///
            /// # Errors
            /// Returns [`ConfigError::Name`] unless `value` consists of 1 to 63 letters, digits, `-`, `.` or `_`.
            pub fn new(value: &str) -> Result<Self, ConfigError> {
                let legal = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_');
                if value.is_empty() || value.len() > NAME_BYTES_MAX || !value.bytes().all(legal) {
                    return Err(ConfigError::Name { kind: $kind, value: value.to_owned() });
                }
                Ok(Self(Arc::from(value)))
            }

            /// The name as text.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl std::str::FromStr for $name {
            type Err = ConfigError;
            fn from_str(value: &str) -> Result<Self, ConfigError> {
                Self::new(value)
            }
        }
    };
}

name_type!(
    /// Name of a volume.
    VolumeId,
    "volume"
);
name_type!(
    /// Name of a replica.
    ReplicaId,
    "replica"
);
name_type!(
    /// Incarnation ID of an engine. It changes at every start.
    EngineIncarnation,
    "engine instance"
);
name_type!(
    /// Identifies one history of the volume. A forced open starts a new lineage (rule 11).
    Lineage,
    "lineage"
);
name_type!(
    /// UUID of one attempt to take a snapshot, identical on every replica. The ID of a failed attempt is never reused.
    SnapshotId,
    "snapshot"
);

name_type!(
    /// Identifies the head of a volume. It is identical on all replicas and changes with every revert.
    HeadId,
    "head"
);

macro_rules! number_type {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u64);

        impl $name {
            /// Returns the next number. Saturates at `u64::MAX`, which is never reached in practice.
            #[must_use]
            pub fn next(self) -> Self {
                Self(self.0.saturating_add(1))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }
    };
}

number_type!(
    /// Epoch `g`: rises with every engine that opens the volume.
    #[derive(serde::Serialize, serde::Deserialize)]
    Epoch
);
number_type!(
    /// Configuration number `k`: rises with every change of `S` or `R`.
    ConfigNumber
);
number_type!(
    /// Version of the snapshot tree: rises with every snapshot and every revert.
    TreeVersion
);

/// Snapshot state in the membership record.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Tree {
    /// Number of snapshots and reverts so far.
    pub version: TreeVersion,
    /// The latest snapshot.
    pub last: Option<LastSnapshot>,
    /// The head created by the latest revert, or `None` if the volume was never reverted.
    pub head: Option<Head>,
}

/// A head created by a revert. Each replica stores its data under the ID of its head. A replica with a different head
/// holds data from before the revert, regardless of any record that it has received since.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Head {
    /// ID of the head.
    pub id: HeadId,
    /// Parent snapshot of the head.
    pub of: SnapshotId,
}

/// The latest snapshot. A client that missed the response to its request can find the result here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LastSnapshot {
    /// ID of the snapshot.
    pub id: SnapshotId,
    /// Replicas that hold the snapshot, which is the in-sync set at the time it was taken. A snapshot with the same ID
    /// on any other replica is invalid (consistent snapshots, rule 19).
    pub replicas: BTreeSet<ReplicaId>,
}

/// The value that a membership update compares. Two records with the same version differ at most in their checkpoints.
///
/// A membership store that compares by `resourceVersion` reads the object, checks that its record has the expected
/// version, and writes with that object's `resourceVersion`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ConfigVersion {
    /// Lineage of the record.
    pub lineage: Lineage,
    /// Epoch of the record.
    pub epoch: Epoch,
    /// Engine that owns the epoch.
    pub engine_incarnation: EngineIncarnation,
    /// Configuration number.
    pub config_number: ConfigNumber,
    /// Whether the record is marked as closed cleanly.
    pub clean: bool,
}

/// The membership record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// History this record belongs to.
    pub lineage: Lineage,
    /// Epoch `g`.
    pub epoch: Epoch,
    /// Incarnation ID of the engine that raised the record to this epoch.
    pub engine_incarnation: EngineIncarnation,
    /// Configuration number `k`.
    pub config_number: ConfigNumber,
    /// In-sync set `S`: the replicas that have every acknowledged write.
    pub in_sync: BTreeSet<ReplicaId>,
    /// Rebuilding set `R`: the rebuild targets, which are never used as a source.
    pub rebuilding: BTreeSet<ReplicaId>,
    /// Minimum size of `S`. 0 or 1 selects available mode, in which one in-sync replica is enough. A larger value
    /// selects strict mode.
    pub min_in_sync: u32,
    /// Size of the volume in blocks.
    pub size_blocks: u64,
    /// Whether the last engine closed cleanly, so that all in-sync replicas are identical and flushed.
    pub clean: bool,
    /// The volume's snapshots.
    pub tree: Tree,
    /// The checkpoint that is confirmed durable on each in-sync replica (rollback detection, rule 24). Checkpoints
    /// advance without changing the record's version, so a compare-and-swap could overwrite them with older ones. A
    /// membership store therefore applies [`Self::keep_checkpoints`] to every record that it writes.
    pub checkpoints: Checkpoints,
}

impl Config {
    /// The value a compare-and-swap compares.
    #[must_use]
    pub fn version(&self) -> ConfigVersion {
        ConfigVersion {
            lineage: self.lineage.clone(),
            epoch: self.epoch,
            engine_incarnation: self.engine_incarnation.clone(),
            config_number: self.config_number,
            clean: self.clean,
        }
    }

    /// Raises the checkpoints of the in-sync replicas to those in `other`, provided that `other` has the same lineage.
    /// Drops the checkpoints of all other replicas.
    pub fn keep_checkpoints(&mut self, other: &Config) {
        self.checkpoints.retain(|replica, _| self.in_sync.contains(replica));
        if other.lineage == self.lineage {
            merge_checkpoints(&mut self.checkpoints, &other.checkpoints, |replica| self.in_sync.contains(replica));
        }
    }

    /// Returns the minimum size of `S`: `min_in_sync`, but at least 1.
    #[must_use]
    pub fn members_min(&self) -> usize {
        usize::try_from(self.min_in_sync.max(1)).unwrap_or(usize::MAX)
    }

    /// Checks the record by itself.
    ///
    /// # Errors
    /// Returns the first violated invariant.
    pub fn check(&self) -> Result<(), ConfigError> {
        if self.in_sync.is_empty() {
            return Err(ConfigError::EmptyInSync);
        }
        if let Some(both) = self.in_sync.intersection(&self.rebuilding).next() {
            return Err(ConfigError::InBothSets(both.clone()));
        }
        if self.size_blocks == 0 {
            return Err(ConfigError::ZeroSize);
        }
        Ok(())
    }

    /// Checks that an engine may replace this record with `next`.
    ///
    /// # Errors
    /// Returns the first violated invariant.
    pub fn check_successor(&self, next: &Config) -> Result<(), ConfigError> {
        next.check()?;
        if next.lineage != self.lineage {
            return Err(ConfigError::Lineage { from: self.lineage.clone(), to: next.lineage.clone() });
        }
        if next.epoch < self.epoch {
            return Err(ConfigError::EpochDecreases { from: self.epoch, to: next.epoch });
        }
        let sets_changed = next.in_sync != self.in_sync || next.rebuilding != self.rebuilding;
        if next.config_number < self.config_number || (sets_changed && next.config_number == self.config_number) {
            return Err(ConfigError::ConfigNumber { from: self.config_number, to: next.config_number });
        }
        if next.size_blocks < self.size_blocks {
            return Err(ConfigError::SizeDecreases { from: self.size_blocks, to: next.size_blocks });
        }
        if next.tree.version < self.tree.version {
            return Err(ConfigError::TreeVersion { from: self.tree.version, to: next.tree.version });
        }
        if next.tree.head != self.tree.head && next.tree.version == self.tree.version {
            return Err(ConfigError::HeadChanges(self.tree.version));
        }
        let shrinks = next.in_sync.len() < self.in_sync.len();
        if (shrinks || next.min_in_sync > self.min_in_sync) && next.in_sync.len() < next.members_min() {
            return Err(ConfigError::BelowMinimum { members: next.in_sync.len(), min: next.min_in_sync });
        }
        Ok(())
    }
}
