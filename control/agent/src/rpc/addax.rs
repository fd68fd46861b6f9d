//! RPC methods that only `addax-engine` has: information, mirrors and events.
//!
//! This module has the types and calls of the `addax_*` methods. Upstream `spdk_tgt` lacks them, which the supervisor
//! detects with `rpc_get_methods`. Calling one there returns [`super::RpcError::Method`] with `METHOD_NOT_FOUND`.
//!
//! *Invariants.* Unknown fields and event types are ignored, so that an older agent can control a newer data plane.
//!
//! *Failures.* An event reader that falls behind the data plane's ring buffer gets [`EventBatch::lost`], and rereads
//! the full state with [`Client::addax_mirror_get`].

use std::collections::BTreeMap;
use std::time::Duration;

use addax_api::volume::{Checkpoint, Rollback, SnapshotTree};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use mirror_core::format::{META_BLOCK_BYTES, RegionBits};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{CALL_DEADLINE, Client, RpcError};

/// Information about a data-plane process.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct PlaneInfo {
    /// Incarnation ID, which changes each time the process starts.
    pub engine_incarnation: String,
    /// Its version.
    #[serde(default)]
    pub version: String,
    /// Supported features, such as `mirror`.
    #[serde(default)]
    pub features: Vec<String>,
}

/// The membership record in its RPC representation. Sizes are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorConfig {
    /// Lineage.
    pub lineage: String,
    /// Epoch `g`.
    pub epoch: u64,
    /// Engine instance `e`.
    pub engine_incarnation: String,
    /// Configuration number `k`.
    pub config_number: u64,
    /// In-sync set `S`.
    pub in_sync: Vec<String>,
    /// Rebuilding set `R`.
    #[serde(default)]
    pub rebuilding: Vec<String>,
    /// Minimum number of in-sync replicas.
    pub min_in_sync: u32,
    /// Size of the volume.
    pub size: u64,
    /// Whether the volume was closed cleanly.
    #[serde(default)]
    pub clean: bool,
    /// The snapshot tree, in its API representation.
    #[serde(default)]
    pub snapshots: SnapshotTree,
    /// The confirmed checkpoint of each in-sync replica.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub checkpoints: BTreeMap<String, Checkpoint>,
}

/// A replica that a mirror has found behind its confirmed checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct MirrorRollback {
    /// The evidence.
    #[serde(flatten)]
    pub rollback: Rollback,
    /// Its machine has rebooted since its superblock was written.
    pub rebooted: bool,
}

/// The replicas that must now take a snapshot or prepare a head.
#[derive(Deserialize)]
struct Held {
    in_sync: Vec<String>,
}

/// The tree version at which a snapshot or head was committed.
#[derive(Deserialize)]
struct RecordedSnapshot {
    version: u64,
}

/// Parameters of a new leg.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LegParams {
    /// The replica behind it.
    pub replica: String,
    /// The bdev of the replica's data.
    pub bdev_name: String,
    /// The bdev of the replica's metadata area, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub meta_bdev_name: Option<String>,
    /// Whether it is on this machine.
    pub local: bool,
    /// The replica's boot ID, if its disk has a volatile cache (acknowledgement, rule 1).
    #[serde(skip_serializing_if = "String::is_empty")]
    pub boot_id: String,
    /// Whether the replica may lack acknowledged writes. Used only when a mirror is created.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub changed: bool,
    /// The opener found it rolled back (consistency rule 24).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub rolled_back: bool,
}

/// Per-volume mirror options.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MirrorOptions {
    /// Store checksums alongside the data, and verify every read.
    pub checksums: bool,
    /// Make every write durable on all in-sync replicas before acknowledging it.
    pub write_through: bool,
}

/// Parameters of a new mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MirrorParams {
    /// Name of the device.
    pub name: String,
    /// Its UUID.
    pub uuid: String,
    /// Block size in bytes.
    pub block_size: u32,
    /// Size in bytes.
    pub size_bytes: u64,
    /// The volume.
    pub volume: String,
    /// The record, at this engine's own epoch.
    pub config: MirrorConfig,
    /// Its legs.
    pub legs: Vec<LegParams>,
    /// The replica from which the others are resynchronized before any host is served. Absent if the replicas are
    /// identical.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resync_from: Option<String>,
    /// The dirty regions, for legs with metadata areas.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "as_base64")]
    pub dirty_regions: Option<RegionBits>,
    /// Epoch of the last engine that may have served. It determines which region generations are trusted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub served_epoch: Option<u64>,
    /// Whether the volume was reverted after some replica's region generations were written.
    pub reverted: bool,
    /// Whether some in-sync replica's superblock still lists a replica that has left.
    pub outdated: bool,
    /// Whether the volume was last closed cleanly.
    pub flushed: bool,
    /// Whether previously attached hosts are denied, because no replica is certain to hold every acknowledged write.
    pub hosts_must_detach: bool,
    /// Per-volume options.
    pub options: MirrorOptions,
}

#[expect(clippy::ref_option, reason = "the form that serde calls")]
fn as_base64<S: serde::Serializer>(bits: &Option<RegionBits>, serializer: S) -> Result<S::Ok, S::Error> {
    bits.as_ref().map(|bits| BASE64.encode(bits.to_bytes())).serialize(serializer)
}

#[derive(Deserialize)]
struct MetaBlocks {
    data: String,
}

/// A pending membership update.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct PendingSwap {
    /// Request number.
    pub update: u64,
    /// The proposed record.
    pub next: MirrorConfig,
    /// The configuration number that the record must have now.
    #[serde(default)]
    pub expect_config_number: Option<u64>,
    /// Reason for the update.
    #[serde(default)]
    pub reason: String,
}

/// State of a leg.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct MirrorLeg {
    /// The replica behind it.
    pub replica: String,
    /// The bdev of the replica's data.
    #[serde(default)]
    pub bdev_name: String,
    /// `in_sync`, `rebuilding`, `lost` or `out`.
    pub state: String,
    /// Blocks copied by the rebuild.
    #[serde(default)]
    pub copied_blocks: u64,
    /// Blocks to copy.
    #[serde(default)]
    pub total_blocks: u64,
    /// The replica's boot ID, as known to the mirror.
    #[serde(default)]
    pub boot_id: String,
}

/// State of a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct MirrorState {
    /// Name of the device.
    pub name: String,
    /// The volume.
    #[serde(default)]
    pub volume: String,
    /// `open`, `stopped`, `closing` or `closed`.
    pub state: String,
    /// Its record.
    pub config: MirrorConfig,
    /// Its legs.
    #[serde(default)]
    pub legs: Vec<MirrorLeg>,
    /// The pending membership update.
    #[serde(default)]
    pub pending_update: Option<PendingSwap>,
    /// Acknowledgements wait because the in-sync set may not shrink further.
    #[serde(default)]
    pub frozen: bool,
    /// Whether replicas are being resynchronized before hosts are served.
    #[serde(default)]
    pub resyncing: bool,
    /// Whether hosts that were attached before the mirror was created must detach (acknowledgement, rule 1).
    #[serde(default)]
    pub hosts_must_detach: bool,
    /// Detected data corruption. `None` from an older data plane.
    #[serde(default)]
    pub integrity: Option<MirrorIntegrity>,
    /// The latest rollback that it has found on each replica.
    #[serde(default)]
    pub rollbacks: BTreeMap<String, MirrorRollback>,
    /// The requested number of replicas, or 0 if it was not set. `None` from an older data plane.
    #[serde(default)]
    pub replica_count: Option<u32>,
    /// Why replicas that no longer have a leg were removed.
    #[serde(default)]
    pub departures: Vec<Departure>,
}

/// Why a replica left the in-sync set, or why its rebuild ended.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Departure {
    /// The replica.
    pub replica: String,
    /// The name of a `FailureCause` of the gRPC interface, in lower case and without prefix.
    pub cause: String,
    /// The cause in one sentence.
    pub message: String,
}

/// Data integrity status of a mirror.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct MirrorIntegrity {
    /// Checksums are kept.
    pub checksums: bool,
    /// Replicas whose metadata area has no space for checksums.
    #[serde(default)]
    pub without_checksums: Vec<String>,
    /// Name of the latest scrub; empty when there was none.
    #[serde(default)]
    pub scrub: String,
    /// Whether the scrub has reached the end of the volume.
    #[serde(default)]
    pub finished: bool,
    /// Byte offset that the scrub has reached.
    #[serde(default)]
    pub position: u64,
    /// Results of the scrub.
    #[serde(default)]
    pub pass: ScrubResults,
    /// Whether unrepairable corruption was found.
    #[serde(default)]
    pub corrupted: bool,
    /// The most recent corrupted ranges, oldest first.
    #[serde(default)]
    pub corruptions: Vec<CorruptedRange>,
}

/// Results of a scrub, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct ScrubResults {
    /// Bytes that were repaired.
    pub repaired_bytes: u64,
    /// Bytes that are corrupted on every replica.
    pub lost_bytes: u64,
    /// Bytes that differ between replicas, with no way to determine which is correct.
    pub undecided_bytes: u64,
}

/// A corrupted range on a replica.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct CorruptedRange {
    /// The replica.
    pub replica: String,
    /// Offset in bytes.
    pub offset: u64,
    /// Length in bytes.
    pub length: u64,
    /// `repaired`, `lost` or `undecided`.
    pub outcome: String,
}

/// An event from a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum Event {
    /// The mirror requests a membership update.
    MembershipUpdate {
        /// The mirror.
        name: String,
        /// The requested update.
        #[serde(flatten)]
        swap: Box<PendingSwap>,
    },
    /// The mirror's state changed.
    MirrorState {
        /// The mirror.
        name: String,
        /// `open`, `stopped`, `closing` or `closed`.
        state: String,
        /// Reason for the change.
        #[serde(default)]
        reason: String,
    },
    /// A leg's state changed.
    Leg {
        /// The mirror.
        name: String,
        /// The replica.
        replica: String,
        /// `in_sync`, `rebuilding`, `lost` or `out`.
        state: String,
        /// Reason for the change.
        #[serde(default)]
        reason: String,
    },
    /// A rebuild has made progress.
    Progress {
        /// The mirror.
        name: String,
        /// The replica.
        replica: String,
        /// Blocks copied.
        copied_blocks: u64,
        /// Blocks to copy.
        total_blocks: u64,
    },
    /// Checkpoints were confirmed that the membership record may lack.
    Checkpoint {
        /// The mirror.
        name: String,
    },
    /// A scrub has made progress or finished.
    Scrub {
        /// The mirror.
        name: String,
    },
    /// Data corruption was detected on a replica.
    Corruption {
        /// The mirror.
        name: String,
    },
    /// A host has requested a change to the namespace's reservations.
    Reservations {
        /// The mirror.
        name: String,
    },
    /// A type that this agent does not know.
    #[serde(other)]
    Unknown,
}

impl Event {
    /// The mirror that the event is about.
    pub fn mirror(&self) -> Option<&str> {
        match self {
            Self::MembershipUpdate { name, .. }
            | Self::MirrorState { name, .. }
            | Self::Leg { name, .. }
            | Self::Progress { name, .. }
            | Self::Checkpoint { name }
            | Self::Scrub { name }
            | Self::Reservations { name }
            | Self::Corruption { name } => Some(name),
            Self::Unknown => None,
        }
    }
}

/// Events since a position.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct EventBatch {
    /// The events, oldest first.
    #[serde(default)]
    pub events: Vec<Event>,
    /// The position for the next request.
    pub next: u64,
    /// Whether events were lost, in which case the caller must reread the full state.
    #[serde(default)]
    pub lost: bool,
}

impl Client {
    /// Returns information about the data-plane process.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_get_info(&self) -> Result<PlaneInfo, RpcError> {
        self.call_as("addax_get_info", Value::Null, CALL_DEADLINE).await
    }

    /// Sets the combined rate limit of all rebuilds, in bytes per second. 0 means no limit.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_set_rebuild_limit(&self, bytes_per_second: u64) -> Result<(), RpcError> {
        let params = json!({"bytes_per_second": bytes_per_second});
        self.call("addax_set_rebuild_limit", params, CALL_DEADLINE).await.map(drop)
    }

    /// Creates a mirror.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_create(&self, params: &MirrorParams) -> Result<(), RpcError> {
        let method = "addax_mirror_create";
        let value = serde_json::to_value(params)
            .map_err(|error| RpcError::Answer { method: method.to_owned(), reason: error.to_string() })?;
        self.call(method, value, CALL_DEADLINE).await.map(drop)
    }

    /// Returns the state of a mirror, if it exists.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_get(&self, name: &str) -> Result<Option<MirrorState>, RpcError> {
        let found: Result<Vec<MirrorState>, _> =
            self.call_as("addax_mirror_get", json!({"name": name}), CALL_DEADLINE).await;
        match found {
            Ok(list) => Ok(list.into_iter().next()),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Adds a leg, to be rebuilt.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_add_leg(&self, name: &str, leg: &LegParams) -> Result<(), RpcError> {
        let method = "addax_mirror_add_leg";
        let mut params = serde_json::to_value(leg)
            .map_err(|error| RpcError::Answer { method: method.to_owned(), reason: error.to_string() })?;
        params["name"] = json!(name);
        self.call(method, params, CALL_DEADLINE).await.map(drop)
    }

    /// Reads blocks of a metadata area that no mirror uses yet.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_read_metadata(&self, bdev: &str, block: u64, blocks: u32) -> Result<Vec<u8>, RpcError> {
        let method = "addax_mirror_read_metadata";
        let params = json!({"bdev_name": bdev, "block": block, "blocks": blocks});
        let read: MetaBlocks = self.call_as(method, params, CALL_DEADLINE).await?;
        let unfit = |reason: String| RpcError::Answer { method: method.to_owned(), reason };
        let data = BASE64.decode(&read.data).map_err(|error| unfit(error.to_string()))?;
        match data.len() == blocks as usize * META_BLOCK_BYTES {
            true => Ok(data),
            false => Err(unfit(format!("{} bytes instead of {blocks} blocks", data.len()))),
        }
    }

    /// Sets the boot ID that the next session of a leg will see.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_set_boot_id(&self, name: &str, replica: &str, instance: &str) -> Result<(), RpcError> {
        let params = json!({"name": name, "replica": replica, "boot_id": instance});
        self.call("addax_mirror_set_boot_id", params, CALL_DEADLINE).await.map(drop)
    }

    /// Reports that all hosts that were attached before the mirror was created have detached.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_hosts_detached(&self, name: &str) -> Result<(), RpcError> {
        self.call("addax_mirror_hosts_detached", json!({"name": name}), CALL_DEADLINE).await.map(drop)
    }

    /// Sets the number of replicas that the volume should have (consistency rule 27).
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_set_replica_count(&self, name: &str, count: u32) -> Result<(), RpcError> {
        self.call("addax_mirror_set_replica_count", json!({"name": name, "count": count}), CALL_DEADLINE)
            .await
            .map(drop)
    }

    /// Starts a scrub of all replicas at byte `position`.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_scrub_begin(
        &self,
        name: &str,
        scrub: &str,
        position: u64,
        bytes_per_s: u64,
    ) -> Result<(), RpcError> {
        let params = json!({"name": name, "scrub": scrub, "position": position, "bytes_per_s": bytes_per_s});
        self.call("addax_mirror_scrub_begin", params, CALL_DEADLINE).await.map(drop)
    }

    /// Removes a leg.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_remove_leg(&self, name: &str, replica: &str, deadline: Duration) -> Result<(), RpcError> {
        let params = json!({"name": name, "replica": replica});
        self.call("addax_mirror_remove_leg", params, deadline).await.map(drop)
    }

    /// Reports the outcome of a membership update: `committed`, `refused` or `unknown`. `config` is the current record.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_complete_update(
        &self,
        name: &str,
        swap: u64,
        outcome: &str,
        config: Option<&MirrorConfig>,
    ) -> Result<(), RpcError> {
        let mut params = json!({"name": name, "update": swap, "outcome": outcome});
        if let Some(config) = config {
            params["config"] = json!(config);
        }
        self.call("addax_mirror_complete_update", params, CALL_DEADLINE).await.map(drop)
    }

    /// Pauses host I/O for at most `hold`, and returns the replicas that must take the snapshot.
    ///
    /// # Errors
    /// See [`RpcError`]. A method error means that the snapshot has failed.
    pub async fn addax_mirror_snapshot_begin(
        &self,
        name: &str,
        snapshot: &str,
        hold: Duration,
    ) -> Result<Vec<String>, RpcError> {
        let hold_ms = u64::try_from(hold.as_millis()).unwrap_or(u64::MAX);
        let params = json!({"name": name, "snapshot": snapshot, "hold_ms": hold_ms});
        let held: Held = self.call_as("addax_mirror_snapshot_begin", params, hold + CALL_DEADLINE).await?;
        Ok(held.in_sync)
    }

    /// Commits a snapshot that `replicas` have taken, and returns the new tree version.
    ///
    /// # Errors
    /// See [`RpcError`]. A method error other than "no such device" means that the snapshot has failed.
    pub async fn addax_mirror_snapshot_commit(
        &self,
        name: &str,
        snapshot: &str,
        replicas: &[String],
        deadline: Duration,
    ) -> Result<u64, RpcError> {
        let params = json!({"name": name, "snapshot": snapshot, "replicas": replicas});
        let recorded: RecordedSnapshot = self.call_as("addax_mirror_snapshot_commit", params, deadline).await?;
        Ok(recorded.version)
    }

    /// Aborts a snapshot.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_snapshot_abort(&self, name: &str, snapshot: &str) -> Result<(), RpcError> {
        let params = json!({"name": name, "snapshot": snapshot});
        self.call("addax_mirror_snapshot_abort", params, CALL_DEADLINE).await.map(drop)
    }

    /// Blocks rebuild targets and hosts for at most `within`, and returns the replicas that must prepare the head.
    ///
    /// # Errors
    /// See [`RpcError`]. A method error other than "no such device" means that the volume is not reverted.
    pub async fn addax_mirror_revert_begin(
        &self,
        name: &str,
        head: &str,
        snapshot: &str,
        within: Duration,
    ) -> Result<Vec<String>, RpcError> {
        let within_ms = u64::try_from(within.as_millis()).unwrap_or(u64::MAX);
        let params = json!({"name": name, "head": head, "snapshot": snapshot, "within_ms": within_ms});
        let ready: Held = self.call_as("addax_mirror_revert_begin", params, within + CALL_DEADLINE).await?;
        Ok(ready.in_sync)
    }

    /// Commits a head that `replicas` have prepared, and returns the new tree version.
    ///
    /// # Errors
    /// See [`RpcError`]. A method error other than "no such device" means that the volume is not reverted.
    pub async fn addax_mirror_revert_commit(
        &self,
        name: &str,
        head: &str,
        replicas: &[String],
        deadline: Duration,
    ) -> Result<u64, RpcError> {
        let params = json!({"name": name, "head": head, "replicas": replicas});
        let recorded: RecordedSnapshot = self.call_as("addax_mirror_revert_commit", params, deadline).await?;
        Ok(recorded.version)
    }

    /// Aborts a revert.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_revert_abort(&self, name: &str, head: &str) -> Result<(), RpcError> {
        let params = json!({"name": name, "head": head});
        self.call("addax_mirror_revert_abort", params, CALL_DEADLINE).await.map(drop)
    }

    /// Expands a mirror. `replicas` lists the in-sync replicas, which must already be resized. Host I/O is paused for
    /// at most `hold` before the membership update, which may take up to `commit`.
    ///
    /// # Errors
    /// See [`RpcError`]. A method error other than "no such device" means that the volume has its old size.
    pub async fn addax_mirror_expand(
        &self,
        name: &str,
        size_bytes: u64,
        replicas: &[String],
        hold: Duration,
        commit: Duration,
    ) -> Result<(), RpcError> {
        let hold_ms = u64::try_from(hold.as_millis()).unwrap_or(u64::MAX);
        let params = json!({"name": name, "size_bytes": size_bytes, "replicas": replicas, "hold_ms": hold_ms});
        self.call("addax_mirror_expand", params, hold + commit).await.map(drop)
    }

    /// Closes a mirror cleanly. Returns after the final membership update has completed.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_close(&self, name: &str, deadline: Duration) -> Result<(), RpcError> {
        self.call("addax_mirror_close", json!({"name": name}), deadline).await.map(drop)
    }

    /// Deletes a mirror, if it exists.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_delete(&self, name: &str) -> Result<(), RpcError> {
        match self.call("addax_mirror_delete", json!({"name": name}), CALL_DEADLINE).await {
            Err(error) if !error.is_not_found() => Err(error),
            _ => Ok(()),
        }
    }

    /// Waits up to `wait` for events after a position. This blocks other responses, so use a dedicated connection.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_wait_events(&self, after: u64, wait: Duration) -> Result<EventBatch, RpcError> {
        let timeout_ms = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
        self.call_as("addax_wait_events", json!({"after": after, "timeout_ms": timeout_ms}), wait + CALL_DEADLINE).await
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn events_are_read_and_unknown_ones_are_kept_apart() {
        let batch: EventBatch = serde_json::from_value(json!({"next": 4, "events": [
            {"seq": 1, "type": "membership_update", "name": "m", "update": 7, "reason": "leave", "next": {"lineage": "l", "epoch": 2,
                "engine_incarnation": "e", "config_number": 5, "in_sync": ["a"], "min_in_sync": 1, "size": 4096, "clean": false}},
            {"seq": 2, "type": "progress", "name": "m", "replica": "a", "copied_blocks": 1, "total_blocks": 2},
            {"seq": 3, "type": "later_invention", "name": "m"}]}))
        .unwrap();
        assert!(!batch.lost);
        let Event::MembershipUpdate { name, swap } = &batch.events[0] else { panic!("{batch:?}") };
        assert_eq!((name.as_str(), swap.update, swap.next.config_number), ("m", 7, 5));
        assert_eq!(batch.events[1].mirror(), Some("m"));
        assert_eq!(batch.events[2], Event::Unknown);
    }
}
