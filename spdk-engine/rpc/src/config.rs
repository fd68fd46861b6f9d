//! The membership record on the wire, and its conversion to and from [`mirror_core::Config`].

use std::collections::{BTreeMap, BTreeSet};

use mirror_core::{
    Checkpoint, Config, ConfigError, ConfigNumber, EngineIncarnation, Epoch, Head, HeadId, LastSnapshot, Lineage,
    ReplicaId, SnapshotId, Tree, TreeVersion,
};
use serde::{Deserialize, Deserializer, Serialize};

/// The membership record in responses and events. Requests wrap it in [`RequestConfig`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorConfig {
    /// The lineage of the volume's data.
    pub lineage: String,
    /// The epoch of the engine.
    pub epoch: u64,
    /// The incarnation of the engine that owns the epoch.
    pub engine_incarnation: String,
    /// The configuration number.
    pub config_number: u64,
    /// The in-sync replicas.
    pub in_sync: Vec<String>,
    /// The replicas that are being rebuilt.
    #[serde(default)]
    pub rebuilding: Vec<String>,
    /// The minimum number of in-sync replicas.
    pub min_in_sync: u32,
    /// The size of the volume in bytes.
    pub size: u64,
    /// Whether the volume was closed cleanly.
    #[serde(default)]
    pub clean: bool,
    /// The latest snapshot and revert.
    #[serde(default)]
    pub snapshots: SnapshotTree,
    /// The confirmed checkpoint of each in-sync replica.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub checkpoints: BTreeMap<String, Checkpoint>,
}

/// The snapshot state in the membership record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SnapshotTree {
    /// The version of the snapshot tree.
    pub version: u64,
    /// The latest snapshot, or empty if there is none.
    pub last: String,
    /// The replicas that have the latest snapshot.
    pub replicas: Vec<String>,
    /// The head that the latest revert created, or empty if the volume was never reverted.
    pub head: String,
    /// The snapshot from which `head` was created.
    pub head_parent: String,
}

/// The membership record in a request. Unknown fields are rejected at every level, and `rebuilding` is required.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestConfig(#[serde(with = "StrictConfig")] pub MirrorConfig);

/// The membership updates that an engine has sent in its epoch. See [`mirror_core::UpdateLog`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UpdateLog {
    /// The latest record that is known to be in the membership store.
    pub recorded: RequestConfig,
    /// The updates that were sent since, oldest first.
    pub sent: Vec<RequestConfig>,
    /// The latest configuration number that is known to be committed.
    pub committed: u64,
    /// How often the volume was reopened from this log.
    pub reopens: u8,
}

impl UpdateLog {
    /// Converts the log of a volume whose blocks have `block_size` bytes.
    #[must_use]
    pub fn of(log: &mirror_core::UpdateLog, block_size: u32) -> Self {
        let entry = |config: &Config| RequestConfig(MirrorConfig::of(config, block_size));
        Self {
            recorded: entry(&log.recorded),
            sent: log.sent.iter().map(entry).collect(),
            committed: log.committed.0,
            reopens: log.reopens,
        }
    }

    /// Converts the log to that of the mirror state machine. `block_size` must not be 0.
    ///
    /// # Errors
    /// Returns an error if a name is invalid.
    pub fn parse(&self, block_size: u32) -> Result<mirror_core::UpdateLog, ConfigError> {
        Ok(mirror_core::UpdateLog {
            recorded: self.recorded.0.parse(block_size)?,
            sent: self.sent.iter().map(|entry| entry.0.parse(block_size)).collect::<Result<_, _>>()?,
            committed: ConfigNumber(self.committed),
            reopens: self.reopens,
        })
    }
}

// Serde sets `deny_unknown_fields` per type, so the strict encoding needs its own definitions. The compiler checks that
// their fields match those of the public types.

#[derive(Serialize, Deserialize)]
#[serde(remote = "MirrorConfig", deny_unknown_fields)]
struct StrictConfig {
    lineage: String,
    epoch: u64,
    engine_incarnation: String,
    config_number: u64,
    in_sync: Vec<String>,
    rebuilding: Vec<String>,
    min_in_sync: u32,
    size: u64,
    #[serde(default)]
    clean: bool,
    #[serde(default, with = "StrictTree")]
    snapshots: SnapshotTree,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "strict_checkpoints")]
    checkpoints: BTreeMap<String, Checkpoint>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "SnapshotTree", deny_unknown_fields, rename_all = "camelCase")]
struct StrictTree {
    #[serde(default)]
    version: u64,
    #[serde(default)]
    last: String,
    #[serde(default)]
    replicas: Vec<String>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    head: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    head_parent: String,
}

fn strict_checkpoints<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeMap<String, Checkpoint>, D::Error> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Strict {
        epoch: Epoch,
        sequence: u64,
    }
    let entries = BTreeMap::<String, Strict>::deserialize(deserializer)?.into_iter();
    Ok(entries.map(|(replica, Strict { epoch, sequence })| (replica, Checkpoint { epoch, sequence })).collect())
}

fn names(replicas: &BTreeSet<ReplicaId>) -> Vec<String> {
    replicas.iter().map(ToString::to_string).collect()
}

fn replica_ids(names: &[String]) -> Result<BTreeSet<ReplicaId>, ConfigError> {
    names.iter().map(|name| ReplicaId::new(name)).collect()
}

impl SnapshotTree {
    fn of(tree: &Tree) -> Self {
        let last = tree.last.as_ref();
        Self {
            version: tree.version.0,
            last: last.map(|last| last.id.to_string()).unwrap_or_default(),
            replicas: last.map(|last| names(&last.replicas)).unwrap_or_default(),
            head: tree.head.as_ref().map(|head| head.id.to_string()).unwrap_or_default(),
            head_parent: tree.head.as_ref().map(|head| head.of.to_string()).unwrap_or_default(),
        }
    }

    fn parse(&self) -> Result<Tree, ConfigError> {
        let replicas = replica_ids(&self.replicas)?;
        let last = match self.last.as_str() {
            "" => None,
            id => Some(LastSnapshot { id: SnapshotId::new(id)?, replicas }),
        };
        let head = match self.head.as_str() {
            "" => None,
            id => Some(Head { id: HeadId::new(id)?, of: SnapshotId::new(&self.head_parent)? }),
        };
        Ok(Tree { version: TreeVersion(self.version), last, head })
    }
}

impl MirrorConfig {
    /// Converts the record of a volume whose blocks have `block_size` bytes.
    #[must_use]
    pub fn of(config: &Config, block_size: u32) -> Self {
        Self {
            lineage: config.lineage.to_string(),
            epoch: config.epoch.0,
            engine_incarnation: config.engine_incarnation.to_string(),
            config_number: config.config_number.0,
            in_sync: names(&config.in_sync),
            rebuilding: names(&config.rebuilding),
            min_in_sync: config.min_in_sync,
            size: config.size_blocks.saturating_mul(u64::from(block_size)),
            clean: config.clean,
            snapshots: SnapshotTree::of(&config.tree),
            checkpoints: config.checkpoints.iter().map(|(replica, at)| (replica.to_string(), *at)).collect(),
        }
    }

    /// Converts the record to that of the mirror state machine. `block_size` must not be 0.
    ///
    /// # Errors
    /// Returns an error if a name is invalid.
    pub fn parse(&self, block_size: u32) -> Result<Config, ConfigError> {
        let checkpoint = |(replica, at): (&String, &Checkpoint)| Ok((ReplicaId::new(replica)?, *at));
        Ok(Config {
            lineage: Lineage::new(&self.lineage)?,
            epoch: Epoch(self.epoch),
            engine_incarnation: EngineIncarnation::new(&self.engine_incarnation)?,
            config_number: ConfigNumber(self.config_number),
            in_sync: replica_ids(&self.in_sync)?,
            rebuilding: replica_ids(&self.rebuilding)?,
            min_in_sync: self.min_in_sync,
            size_blocks: self.size / u64::from(block_size),
            clean: self.clean,
            tree: self.snapshots.parse()?,
            checkpoints: self.checkpoints.iter().map(checkpoint).collect::<Result<_, ConfigError>>()?,
        })
    }
}
