//! Results of the methods. Unknown fields are ignored, and fields that an older engine may omit have defaults.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    Capability, Checkpoint, CorruptionOutcome, FailureCause, LegState, MirrorConfig, MirrorState, UpdateReason,
};

/// The result of `addax_get_info`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineInfo {
    /// An ID that changes whenever the process starts.
    pub engine_incarnation: String,
    /// The version of the engine.
    #[serde(default)]
    pub version: String,
    /// The process ID.
    #[serde(default)]
    pub pid: u32,
    /// The kind of data plane and its capabilities.
    #[serde(default)]
    pub data_plane: DataPlane,
}

/// The result of `addax_get_liveness`, which the agent uses as its ping.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Liveness {
    /// The thread ID of a data reactor that has not responded to the control reactor in time.
    #[serde(default)]
    pub stalled_thread: Option<i32>,
}

/// A kind of data plane. The default describes `addax-engine`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataPlane {
    /// The name of the binary.
    pub name: String,
    /// The features that the process supports.
    pub capabilities: Vec<Capability>,
    /// Whether the process contains SPDK, which then serves the hosts and has its own [RPC socket](spdk_socket).
    pub embeds_spdk: bool,
}

impl Default for DataPlane {
    fn default() -> Self {
        let capabilities = vec![Capability::HostTls, Capability::EngineImages];
        Self { name: "addax-engine".to_owned(), capabilities, embeds_spdk: false }
    }
}

/// Returns the path of SPDK's RPC socket in the `addax-spdk` process whose own socket is `socket`.
#[must_use]
pub fn spdk_socket(socket: &std::path::Path) -> std::path::PathBuf {
    socket.with_added_extension("spdk")
}

/// One element of the result of `addax_mirror_get`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorStatus {
    /// The name of the mirror.
    pub name: String,
    /// The lifecycle state.
    pub state: MirrorState,
    /// The committed membership. It is ahead of the stored record after an ejection on the replicas.
    pub config: MirrorConfig,
    /// Whether the stored record is known to contain every update that was sent. An older engine omits it.
    #[serde(default)]
    pub caught_up: bool,
    /// How many earlier mirrors may have run in this epoch (a majority keeps serving, rule 33).
    #[serde(default)]
    pub reopens: u8,
    /// The legs of the mirror.
    #[serde(default)]
    pub legs: Vec<LegStatus>,
    /// The membership update that waits for `addax_mirror_complete_update`.
    #[serde(default)]
    pub pending_update: Option<PendingUpdate>,
    /// The number of host I/Os in flight.
    #[serde(default)]
    pub inflight: usize,
    /// Whether acknowledgements are withheld because the in-sync set must not shrink further.
    #[serde(default)]
    pub frozen: bool,
    /// Whether the in-sync replicas are being resynchronized.
    #[serde(default)]
    pub resyncing: bool,
    /// The number of reads whose completion is withheld.
    #[serde(default)]
    pub held_reads: usize,
    /// Whether hosts that were attached before the mirror was created must detach (acknowledgement, rule 1).
    #[serde(default)]
    pub hosts_must_detach: bool,
    /// Checksum and scrub status. An older engine omits it.
    #[serde(default)]
    pub integrity: Option<MirrorIntegrity>,
    /// Set while the mirror waits for `addax_mirror_set_verdict`.
    #[serde(default)]
    pub verdict_wait: Option<VerdictWait>,
    /// Why replicas that no longer have a leg left.
    #[serde(default)]
    pub departures: Vec<Departure>,
    /// The number of dirty regions that were inherited when the volume was opened.
    #[serde(default)]
    pub inherited_regions: u32,
    /// The number of regions that are dirty because of this engine's writes.
    #[serde(default)]
    pub live_regions: u32,
    /// The latest rollback that was detected on each replica.
    #[serde(default)]
    pub rollbacks: BTreeMap<String, Rollback>,
    /// The number of writes to metadata areas.
    #[serde(default)]
    pub meta_writes: u64,
    /// The number of blocks that the mirror has copied between replicas.
    #[serde(default)]
    pub copied_blocks: u64,
    /// Totals of the mirror's rebuilds.
    #[serde(default)]
    pub healed: RebuildTotals,
    /// The name of the volume.
    #[serde(default)]
    pub volume: String,
}

/// A mirror has lost half or more of its in-sync replicas, and has not ejected them (the faulty side leaves, rule 34).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerdictWait {
    /// Identifies this loss within the mirror. It changes with the set of lost replicas.
    pub round: u64,
    /// The lost replicas.
    pub lost: Vec<String>,
    /// The age of this round.
    pub waited_ms: u64,
    /// The verdict that this round has received.
    #[serde(default)]
    pub verdict: Option<crate::request::Verdict>,
}

/// The status of a leg.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LegStatus {
    /// The name of the replica.
    pub replica: String,
    /// The bdev that holds the replica's data.
    #[serde(default)]
    pub bdev_name: String,
    /// The bdev that holds the replica's metadata area, if it has one.
    #[serde(default)]
    pub meta_bdev_name: Option<String>,
    /// The boot ID of the replica's node, if its disk has a volatile cache (acknowledgement, rule 1).
    #[serde(default)]
    pub boot_id: String,
    /// The state of the leg.
    pub state: LegState,
    /// The progress of the rebuild in blocks.
    #[serde(default)]
    pub copied_blocks: u64,
    /// The number of blocks that the rebuild covers.
    #[serde(default)]
    pub total_blocks: u64,
    /// The number of blocks that the rebuild skipped.
    #[serde(default)]
    pub skipped_blocks: u64,
    /// The number of blocks that were not copied because their hashes matched.
    #[serde(default)]
    pub equal_blocks: u64,
    /// How much slower than its peers the replica is, if it is persistently slow (the faulty side leaves, rule 34).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slow: Option<String>,
}

/// Totals of a mirror's rebuilds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RebuildTotals {
    /// The number of blocks that were copied.
    pub copied_blocks: u64,
    /// The number of blocks that were skipped.
    pub skipped_blocks: u64,
    /// The number of blocks that were not copied because their hashes matched.
    pub equal_blocks: u64,
    /// The number of bytes of hashes that were read.
    pub hash_bytes: u64,
}

/// A membership update that the mirror has requested.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingUpdate {
    /// The ID of the update.
    pub update: u64,
    /// The proposed membership record.
    pub next: MirrorConfig,
    /// The configuration number that the current record must have.
    #[serde(default)]
    pub expect_config_number: Option<u64>,
    /// The latest configuration number that is committed, in the record or on the replicas. An engine that omits it
    /// does not know `addax_mirror_update_logged`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub committed: Option<u64>,
    /// Why the update is needed.
    #[serde(default)]
    pub reason: UpdateReason,
}

/// Evidence that a replica is behind its confirmed checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollback {
    /// The checkpoint on the replica.
    pub found: Checkpoint,
    /// The checkpoint that the replica had confirmed.
    pub confirmed: Checkpoint,
    /// Whether the replica's node has rebooted since the superblock was written.
    pub rebooted: bool,
}

/// Why a replica left the in-sync set, or why its rebuild ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departure {
    /// The name of the replica.
    pub replica: String,
    /// The category of the failure.
    pub cause: FailureCause,
    /// The cause in one sentence.
    pub message: String,
}

/// The checksum and scrub status of a mirror.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorIntegrity {
    /// Always false, because the replicas store the checksums. Agents of version 0.2 require the field.
    pub checksums: bool,
    /// Whether a scrub is running.
    #[serde(default)]
    pub scrubbing: bool,
    /// The byte offset that the latest scrub has reached.
    #[serde(default)]
    pub position: u64,
    /// The ID of the latest scrub, or empty if there was none.
    #[serde(default)]
    pub scrub: String,
    /// Whether the latest scrub reached the end of the volume.
    #[serde(default)]
    pub finished: bool,
    /// The totals of the latest scrub.
    #[serde(default)]
    pub pass: ScrubResults,
    /// The totals since the mirror was created.
    #[serde(default)]
    pub all: ScrubResults,
    /// Whether corruption was found that could not be repaired.
    #[serde(default)]
    pub corrupted: bool,
    /// The latest corrupted ranges, oldest first.
    #[serde(default)]
    pub corruptions: Vec<CorruptedRange>,
}

/// The amount of data that was verified, by result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubResults {
    /// Bytes that were verified.
    #[serde(default)]
    pub checked_bytes: u64,
    /// Bytes that were repaired.
    pub repaired_bytes: u64,
    /// Bytes that are intact on no replica.
    pub lost_bytes: u64,
    /// Bytes that differ between replicas, with no checksum to identify the correct data.
    pub undecided_bytes: u64,
}

/// A range in which a replica's data differed from what was written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CorruptedRange {
    /// The name of the replica.
    pub replica: String,
    /// The offset in bytes.
    pub offset: u64,
    /// The length in bytes.
    pub length: u64,
    /// Whether the range was repaired.
    pub outcome: CorruptionOutcome,
}

/// The result of `addax_mirror_snapshot_begin` and `addax_mirror_revert_begin`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InSyncReplicas {
    /// The replicas that must now take the snapshot or prepare the head.
    pub in_sync: Vec<String>,
}

/// The result of `addax_mirror_snapshot_commit` and `addax_mirror_revert_commit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Committed {
    /// The version of the snapshot tree that records the operation.
    pub version: u64,
}

/// The result of `addax_mirror_read_metadata`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetadataBlocks {
    /// The blocks in base64.
    pub data: String,
}

/// The result of `addax_get_rebuild_limit` and `addax_set_rebuild_limit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebuildLimit {
    /// The limit in effect, or 0 for no limit.
    pub bytes_per_second: u64,
}
