//! Conversions between the membership record and JSON, and between mirror errors and NVMe statuses.

use std::collections::{BTreeMap, BTreeSet};

use mirror_core::{
    Checkpoint, Config, ConfigError, ConfigNumber, EngineIncarnation, Epoch, Head, HeadId, HostError, LastSnapshot,
    LegError, Lineage, ReplicaId, SnapshotId, Tree, TreeVersion,
};
use nvme_wire::Status;
use nvme_wire::status::StatusCodeType;
use serde::{Deserialize, Serialize};

/// The membership record in RPC calls and events. Sizes are in bytes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConfigJson {
    pub lineage: String,
    pub epoch: u64,
    pub engine_incarnation: String,
    pub config_number: u64,
    pub in_sync: Vec<String>,
    pub rebuilding: Vec<String>,
    pub min_in_sync: u32,
    pub size: u64,
    #[serde(default)]
    pub clean: bool,
    #[serde(default)]
    pub snapshots: TreeJson,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub checkpoints: BTreeMap<String, CheckpointJson>,
}

/// A checkpoint in RPC calls and events.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CheckpointJson {
    pub epoch: u64,
    pub sequence: u64,
}

impl From<Checkpoint> for CheckpointJson {
    fn from(checkpoint: Checkpoint) -> Self {
        Self { epoch: checkpoint.epoch.0, sequence: checkpoint.sequence }
    }
}

/// Snapshot state in the membership record.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TreeJson {
    #[serde(default)]
    pub version: u64,
    /// The latest snapshot, or empty if there is none.
    #[serde(default)]
    pub last: String,
    /// The replicas that have the latest snapshot.
    #[serde(default)]
    pub replicas: Vec<String>,
    /// The head created by the most recent revert, or empty if the volume was never reverted.
    #[serde(default)]
    pub head: String,
    /// The snapshot that this head was created from.
    #[serde(default, rename = "headParent")]
    pub head_parent: String,
}

impl TreeJson {
    fn of(tree: &Tree) -> Self {
        let last = tree.last.as_ref();
        Self {
            version: tree.version.0,
            last: last.map(|l| l.id.to_string()).unwrap_or_default(),
            replicas: last.map(|l| l.replicas.iter().map(ToString::to_string).collect()).unwrap_or_default(),
            head: tree.head.as_ref().map(|head| head.id.to_string()).unwrap_or_default(),
            head_parent: tree.head.as_ref().map(|head| head.of.to_string()).unwrap_or_default(),
        }
    }

    fn parse(&self) -> Result<Tree, ConfigError> {
        let replicas = self.replicas.iter().map(|n| ReplicaId::new(n)).collect::<Result<BTreeSet<_>, _>>()?;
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

impl ConfigJson {
    /// The JSON form of a record.
    #[must_use]
    pub fn of(config: &Config, block_size: u32) -> Self {
        let names = |set: &BTreeSet<ReplicaId>| set.iter().map(ToString::to_string).collect();
        Self {
            lineage: config.lineage.to_string(),
            epoch: config.epoch.0,
            engine_incarnation: config.engine_incarnation.to_string(),
            config_number: config.config_number.0,
            in_sync: names(&config.in_sync),
            rebuilding: names(&config.rebuilding),
            min_in_sync: config.min_in_sync,
            size: config.size_blocks * u64::from(block_size),
            clean: config.clean,
            snapshots: TreeJson::of(&config.tree),
            checkpoints: config.checkpoints.iter().map(|(replica, at)| (replica.to_string(), (*at).into())).collect(),
        }
    }

    /// Parses the membership record.
    ///
    /// # Errors
    /// Fails if a name is invalid.
    pub fn parse(&self, block_size: u32) -> Result<Config, ConfigError> {
        let names = |list: &[String]| list.iter().map(|n| ReplicaId::new(n)).collect::<Result<BTreeSet<_>, _>>();
        let checkpoint = |(replica, at): (&String, &CheckpointJson)| {
            Ok((ReplicaId::new(replica)?, Checkpoint { epoch: Epoch(at.epoch), sequence: at.sequence }))
        };
        Ok(Config {
            lineage: Lineage::new(&self.lineage)?,
            epoch: Epoch(self.epoch),
            engine_incarnation: EngineIncarnation::new(&self.engine_incarnation)?,
            config_number: ConfigNumber(self.config_number),
            in_sync: names(&self.in_sync)?,
            rebuilding: names(&self.rebuilding)?,
            min_in_sync: self.min_in_sync,
            size_blocks: self.size / u64::from(block_size),
            clean: self.clean,
            tree: self.snapshots.parse()?,
            checkpoints: self.checkpoints.iter().map(checkpoint).collect::<Result<_, ConfigError>>()?,
        })
    }
}

/// Converts the completion status of a leg I/O to a result for the state machine.
pub fn leg_result(status: Status) -> Result<(), LegError> {
    if status.is_success() {
        return Ok(());
    }
    let gone = [Status::ABORTED_SQ_DELETION, Status::TRANSIENT_TRANSPORT_ERROR, Status::ABORTED_BY_REQUEST];
    Err(match status.code_type() {
        StatusCodeType::Path => LegError::Gone,
        _ if gone.iter().any(|g| status.is(*g)) => LegError::Gone,
        _ if status.is(Status::CAPACITY_EXCEEDED) => LegError::NoSpace,
        StatusCodeType::Media => LegError::Media,
        _ => LegError::Other,
    })
}

/// Converts an error to the status for the host. [`Status::INTERNAL_PATH_ERROR`] makes the target close the connection
/// instead of responding, so that the host fails over to another path and does not exhaust its retries here.
pub fn host_status(error: HostError) -> Status {
    match error {
        HostError::PathGone | HostError::Closing => Status::INTERNAL_PATH_ERROR,
        HostError::Media => Status::UNRECOVERED_READ_ERROR,
        HostError::NoSpace => Status::CAPACITY_EXCEEDED,
        HostError::OutOfRange => Status::LBA_OUT_OF_RANGE.with_dnr(),
        HostError::Busy => Status::COMMAND_INTERRUPTED,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_map_to_state_machine_errors() {
        assert_eq!(leg_result(Status::SUCCESS), Ok(()));
        assert_eq!(leg_result(Status::HOST_PATHING_ERROR), Err(LegError::Gone));
        assert_eq!(leg_result(Status::CAPACITY_EXCEEDED.with_dnr()), Err(LegError::NoSpace));
        assert_eq!(leg_result(Status::WRITE_FAULT), Err(LegError::Media));
        assert_eq!(leg_result(Status::INVALID_FIELD), Err(LegError::Other));
    }

    #[test]
    fn membership_record_round_trips_through_json() {
        let json = ConfigJson {
            lineage: "l".into(),
            epoch: 3,
            engine_incarnation: "e".into(),
            config_number: 7,
            in_sync: vec!["a".into()],
            rebuilding: vec!["b".into()],
            min_in_sync: 1,
            size: 8192,
            clean: true,
            snapshots: TreeJson {
                version: 2,
                last: "s".into(),
                replicas: vec!["a".into()],
                head: "h".into(),
                head_parent: "t".into(),
            },
            checkpoints: [("a".into(), CheckpointJson { epoch: 3, sequence: 8 })].into(),
        };
        let config = json.parse(4096).unwrap();
        assert_eq!(config.size_blocks, 2);
        let back = ConfigJson::of(&config, 4096);
        assert_eq!(serde_json::to_value(back).unwrap(), serde_json::to_value(json).unwrap());
    }
}
