//! Conversions between the three representations of the membership record: Volume status, mirror state machine and
//! engine RPC.
//!
//! *Invariants.* Conversions are lossless. The API counts bytes, and the mirror counts blocks of [`block_size`]. The
//! API uses `""` for "no engine yet". The mirror does not allow empty names and uses [`NO_ENGINE`] instead.
//!
//! *Failures.* [`RecordParseError`] names the field and its value.

use addax_proto::engine_v1 as pb;
use mirror_core::{
    Checkpoint, Config, ConfigNumber, EngineIncarnation, Epoch, Head, HeadId, LastSnapshot, Lineage, ReplicaId,
    SnapshotId, Tree, TreeVersion,
};

use addax_api::VolumeConfig;
use addax_api::volume::{self as api, SnapshotTree};

use crate::rpc::MirrorConfig;
use crate::state::BLOCK_SIZE;

/// Engine instance name that the mirror uses for a record that no engine has opened yet.
const NO_ENGINE: &str = "none";

/// An invalid membership record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecordParseError {
    /// A name or a replica set is invalid.
    #[error("status.config: {0}")]
    Config(#[from] mirror_core::ConfigError),
    /// The size is invalid.
    #[error("status.config.size is {0}: must be a positive multiple of {BLOCK_SIZE}")]
    Size(i64),
}

/// Returns the block size of every volume, in bytes.
pub const fn block_size() -> u32 {
    BLOCK_SIZE
}

fn replicas(names: &[String]) -> Result<std::collections::BTreeSet<ReplicaId>, RecordParseError> {
    Ok(names.iter().map(|name| ReplicaId::new(name)).collect::<Result<_, _>>()?)
}

fn names(replicas: &std::collections::BTreeSet<ReplicaId>) -> Vec<String> {
    replicas.iter().map(|replica| replica.as_str().to_owned()).collect()
}

/// Converts a checkpoint from its API representation.
pub fn checkpoint_from_api(checkpoint: api::Checkpoint) -> Checkpoint {
    Checkpoint { epoch: Epoch(checkpoint.epoch), sequence: checkpoint.sequence }
}

/// Converts a checkpoint to its API representation.
pub fn checkpoint_to_api(checkpoint: Checkpoint) -> api::Checkpoint {
    api::Checkpoint { epoch: checkpoint.epoch.0, sequence: checkpoint.sequence }
}

fn checkpoints(config: &Config) -> std::collections::BTreeMap<String, api::Checkpoint> {
    config.checkpoints.iter().map(|(replica, at)| (replica.to_string(), checkpoint_to_api(*at))).collect()
}

fn tree(snapshots: &SnapshotTree) -> Result<Tree, RecordParseError> {
    let last = match snapshots.last.as_str() {
        "" => None,
        id => Some(LastSnapshot { id: SnapshotId::new(id)?, replicas: replicas(&snapshots.replicas)? }),
    };
    let head = match snapshots.head.as_str() {
        "" => None,
        id => Some(Head { id: HeadId::new(id)?, of: SnapshotId::new(&snapshots.head_parent)? }),
    };
    Ok(Tree { version: TreeVersion(snapshots.version), last, head })
}

fn snapshots(tree: &Tree) -> SnapshotTree {
    let last = tree.last.as_ref();
    SnapshotTree {
        version: tree.version.0,
        last: last.map(|last| last.id.to_string()).unwrap_or_default(),
        replicas: last.map(|last| names(&last.replicas)).unwrap_or_default(),
        head: tree.head.as_ref().map(|head| head.id.to_string()).unwrap_or_default(),
        head_parent: tree.head.as_ref().map(|head| head.of.to_string()).unwrap_or_default(),
    }
}

/// Converts a record from its API representation.
///
/// # Errors
/// See [`RecordParseError`].
pub fn record_to_config(record: &VolumeConfig) -> Result<Config, RecordParseError> {
    let size = u64::try_from(record.size).ok().filter(|size| *size > 0 && size.is_multiple_of(u64::from(BLOCK_SIZE)));
    let size = size.ok_or(RecordParseError::Size(record.size))?;
    let instance = if record.engine_incarnation.is_empty() { NO_ENGINE } else { &record.engine_incarnation };
    let checkpoint = |(replica, at): (&String, &_)| Ok((ReplicaId::new(replica)?, checkpoint_from_api(*at)));
    let config = Config {
        lineage: Lineage::new(&record.lineage)?,
        epoch: Epoch(record.epoch),
        engine_incarnation: EngineIncarnation::new(instance)?,
        config_number: ConfigNumber(record.config_number),
        in_sync: replicas(&record.in_sync)?,
        rebuilding: replicas(&record.rebuilding)?,
        min_in_sync: record.min_in_sync,
        size_blocks: size / u64::from(BLOCK_SIZE),
        clean: record.clean,
        tree: tree(&record.snapshots)?,
        checkpoints: record.checkpoints.iter().map(checkpoint).collect::<Result<_, RecordParseError>>()?,
    };
    config.check()?;
    Ok(config)
}

/// Converts a record to its API representation.
pub fn config_to_record(config: &Config) -> VolumeConfig {
    let instance = config.engine_incarnation.as_str();
    VolumeConfig {
        lineage: config.lineage.as_str().to_owned(),
        epoch: config.epoch.0,
        engine_incarnation: if instance == NO_ENGINE { String::new() } else { instance.to_owned() },
        config_number: config.config_number.0,
        in_sync: names(&config.in_sync),
        rebuilding: names(&config.rebuilding),
        min_in_sync: config.min_in_sync,
        size: i64::try_from(config.size_blocks.saturating_mul(u64::from(BLOCK_SIZE))).unwrap_or(i64::MAX),
        clean: config.clean,
        snapshots: snapshots(&config.tree),
        checkpoints: checkpoints(config),
    }
}

/// Converts a record to its engine RPC representation.
pub fn config_to_mirror(config: &Config) -> MirrorConfig {
    MirrorConfig::of(config, BLOCK_SIZE)
}

/// Converts a record from its engine RPC representation.
///
/// # Errors
/// See [`RecordParseError`].
pub fn mirror_to_config(mirror: &MirrorConfig) -> Result<Config, RecordParseError> {
    let engine_rpc::SnapshotTree { version, last, replicas, head, head_parent } = mirror.snapshots.clone();
    record_to_config(&VolumeConfig {
        lineage: mirror.lineage.clone(),
        epoch: mirror.epoch,
        engine_incarnation: mirror.engine_incarnation.clone(),
        config_number: mirror.config_number,
        in_sync: mirror.in_sync.clone(),
        rebuilding: mirror.rebuilding.clone(),
        min_in_sync: mirror.min_in_sync,
        size: i64::try_from(mirror.size).unwrap_or(-1),
        clean: mirror.clean,
        snapshots: SnapshotTree { version, last, replicas, head, head_parent },
        checkpoints: mirror.checkpoints.iter().map(|(replica, at)| (replica.clone(), checkpoint_to_api(*at))).collect(),
    })
}

/// Converts the found and the confirmed checkpoint of a replica to a gRPC message.
#[must_use]
pub fn describe_rollback(rollback: addax_api::volume::Rollback) -> pb::Rollback {
    let describe = |addax_api::volume::Checkpoint { epoch, sequence }| Some(pb::Checkpoint { epoch, sequence });
    pb::Rollback { found: describe(rollback.found), confirmed: describe(rollback.confirmed) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn record() -> VolumeConfig {
        VolumeConfig {
            lineage: "l".to_owned(),
            epoch: 3,
            engine_incarnation: String::new(),
            config_number: 9,
            in_sync: vec!["a".to_owned(), "b".to_owned()],
            rebuilding: vec!["c".to_owned()],
            min_in_sync: 2,
            size: 1 << 20,
            clean: true,
            snapshots: SnapshotTree {
                version: 4,
                last: "s".to_owned(),
                replicas: vec!["a".to_owned()],
                head: "h".to_owned(),
                head_parent: "t".to_owned(),
            },
            checkpoints: [("a".to_owned(), api::Checkpoint { epoch: 3, sequence: 5 })].into(),
        }
    }

    #[test]
    fn all_representations_round_trip() {
        for instance in ["", "e-1"] {
            let record = VolumeConfig { engine_incarnation: instance.to_owned(), ..record() };
            let config = record_to_config(&record).unwrap();
            assert_eq!(config.size_blocks, 256);
            assert_eq!(config_to_record(&config), record);
            assert_eq!(mirror_to_config(&config_to_mirror(&config)).unwrap(), config);
        }
    }

    #[test]
    fn a_record_that_breaks_a_rule_is_refused_with_its_field() {
        for size in [0, -4096, 4095] {
            let error = record_to_config(&VolumeConfig { size, ..record() }).unwrap_err();
            assert!(error.to_string().contains("size"), "{error}");
        }
        assert!(record_to_config(&VolumeConfig { in_sync: Vec::new(), ..record() }).is_err());
        assert!(record_to_config(&VolumeConfig { rebuilding: vec!["a".to_owned()], ..record() }).is_err());
        assert!(record_to_config(&VolumeConfig { lineage: String::new(), ..record() }).is_err());
    }
}
