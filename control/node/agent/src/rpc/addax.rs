//! RPC methods that only Addax's data planes have: information, mirrors and events.
//!
//! This module has the types and calls of the `addax_*` methods.
//!
//! *Invariants.* Unknown fields and event types are ignored, so that an older agent can control a newer data plane.
//!
//! *Failures.* An event reader that falls behind the data plane's ring buffer gets [`EventBatch::lost`], and rereads
//! the full state with [`Client::addax_mirror_get`].

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use engine_rpc::bdev::Latencies;
use engine_rpc::nvme::SubsystemName;
use engine_rpc::request::{self, CreateMirror, LegParams, UpdateOutcome};
use engine_rpc::{
    Committed, EngineInfo, EventBatch, InSyncReplicas, Liveness, MetadataBlocks, MirrorConfig, MirrorStatus,
    RequestConfig,
};
use mirror_core::format::META_BLOCK_BYTES;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::lvol::ignore_not_found;
use super::{CALL_DEADLINE, Client, RpcError};

/// Deadline of a call for statistics, whose result is optional.
const STATISTICS_DEADLINE: Duration = Duration::from_secs(3);

/// Per-volume mirror options.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MirrorOptions {
    /// Whether the volume has checksums.
    pub checksums: bool,
    /// Make every write durable on all in-sync replicas before acknowledging it.
    pub write_through: bool,
    /// Logical sector size in bytes, if it is smaller than a block.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sector_size: Option<u32>,
}

impl Client {
    /// Returns the cumulative latency histograms of all bdevs.
    pub async fn addax_get_latencies(&self) -> Result<Latencies, RpcError> {
        self.call_as("addax_get_latencies", Value::Null, STATISTICS_DEADLINE).await
    }

    /// Returns information about the data-plane process.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_get_info(&self) -> Result<EngineInfo, RpcError> {
        self.call_as("addax_get_info", Value::Null, CALL_DEADLINE).await
    }

    /// Returns whether the data reactors respond.
    pub(crate) async fn addax_get_liveness(&self, deadline: Duration) -> Result<Liveness, RpcError> {
        self.call_as("addax_get_liveness", Value::Null, deadline).await
    }

    /// Returns a lower bound of the nanoseconds since a subsystem last completed an I/O command, or 0 while a host is
    /// connected.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_nvmf_get_idle_ns(&self, nqn: &str) -> Result<u64, RpcError> {
        let params = json!(SubsystemName { nqn: nqn.to_owned(), tgt_name: None });
        self.call_as("addax_nvmf_get_idle_ns", params, CALL_DEADLINE).await
    }

    /// Makes the data plane respond to probes at `address`, even while it exports nothing there.
    pub(crate) async fn addax_nvmf_listen_for_probes(&self, address: std::net::SocketAddr) -> Result<(), RpcError> {
        self.call("addax_nvmf_listen_for_probes", json!(engine_rpc::probe::Listen { address }), CALL_DEADLINE)
            .await
            .map(drop)
    }

    /// Sets the combined rate limit of all rebuilds, in bytes per second. 0 means no limit.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_set_rebuild_limit(&self, bytes_per_second: u64) -> Result<(), RpcError> {
        let params = json!(request::SetRebuildLimit { bytes_per_second });
        self.call("addax_set_rebuild_limit", params, CALL_DEADLINE).await.map(drop)
    }

    /// Creates a mirror.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_create(&self, params: &CreateMirror) -> Result<(), RpcError> {
        self.call("addax_mirror_create", json!(params), CALL_DEADLINE).await.map(drop)
    }

    /// Returns the state of a mirror, if it exists.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_get(&self, name: &str) -> Result<Option<MirrorStatus>, RpcError> {
        let found: Result<Vec<MirrorStatus>, _> =
            self.call_as("addax_mirror_get", json!(request::Get { name: Some(name.to_owned()) }), CALL_DEADLINE).await;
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
    pub async fn addax_mirror_add_leg(&self, name: &str, leg: &LegParams, cloned: bool) -> Result<(), RpcError> {
        let LegParams { replica, bdev_name, meta_bdev_name, local, boot_id, .. } = leg.clone();
        let params =
            request::AddLeg { replica, bdev_name, meta_bdev_name, local, boot_id, cloned, name: name.to_owned() };
        self.call("addax_mirror_add_leg", json!(params), CALL_DEADLINE).await.map(drop)
    }

    /// Reads blocks of a metadata area that no mirror uses yet.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_read_metadata(&self, bdev: &str, block: u64, blocks: u32) -> Result<Vec<u8>, RpcError> {
        let method = "addax_mirror_read_metadata";
        let params = json!(request::ReadMetadata { bdev_name: bdev.to_owned(), block, blocks });
        let read: MetadataBlocks = self.call_as(method, params, CALL_DEADLINE).await?;
        let malformed = |reason: String| RpcError::Answer { method: method.to_owned(), reason };
        let data = BASE64.decode(&read.data).map_err(|error| malformed(error.to_string()))?;
        match data.len() == blocks as usize * META_BLOCK_BYTES {
            true => Ok(data),
            false => Err(malformed(format!("{} bytes instead of {blocks} blocks", data.len()))),
        }
    }

    /// Tells the mirror which boot ID the replica has for the leg's next session.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_set_boot_id(&self, name: &str, replica: &str, instance: &str) -> Result<(), RpcError> {
        let params = json!(request::SetBootId {
            name: name.to_owned(),
            replica: replica.to_owned(),
            boot_id: instance.to_owned()
        });
        self.call("addax_mirror_set_boot_id", params, CALL_DEADLINE).await.map(drop)
    }

    /// Reports that all hosts that were attached before the mirror was created have detached.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_hosts_detached(&self, name: &str) -> Result<(), RpcError> {
        let params = json!(request::Name { name: name.to_owned() });
        self.call("addax_mirror_hosts_detached", params, CALL_DEADLINE).await.map(drop)
    }

    /// Replaces the settings of a mirror.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_configure(&self, name: &str, settings: request::Settings) -> Result<(), RpcError> {
        let params = json!(request::Configure { name: name.to_owned(), settings });
        self.call("addax_mirror_configure", params, CALL_DEADLINE).await.map(drop)
    }

    /// Tells a mirror when it may eject the replicas that it lost in `round` (rule 34).
    pub async fn addax_mirror_set_verdict(
        &self,
        name: &str,
        round: u64,
        verdict: request::Verdict,
    ) -> Result<(), RpcError> {
        let params = json!(request::SetVerdict { name: name.to_owned(), round, verdict });
        self.call("addax_mirror_set_verdict", params, CALL_DEADLINE).await.map(drop)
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
        let params =
            json!(request::ScrubBegin { name: name.to_owned(), scrub: scrub.to_owned(), position, bytes_per_s });
        self.call("addax_mirror_scrub_begin", params, CALL_DEADLINE).await.map(drop)
    }

    /// Removes a leg.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_remove_leg(&self, name: &str, replica: &str, deadline: Duration) -> Result<(), RpcError> {
        let params = json!(request::RemoveLeg { name: name.to_owned(), replica: replica.to_owned() });
        self.call("addax_mirror_remove_leg", params, deadline).await.map(drop)
    }

    /// Reports the outcome of a membership update: `committed`, `refused` or `unknown`. `config` is the current record.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_complete_update(
        &self,
        name: &str,
        update: u64,
        outcome: UpdateOutcome,
        config: Option<&MirrorConfig>,
    ) -> Result<(), RpcError> {
        let config = config.cloned().map(RequestConfig);
        let params = json!(request::CompleteUpdate { name: name.to_owned(), update, outcome, config });
        self.call("addax_mirror_complete_update", params, CALL_DEADLINE).await.map(drop)
    }

    /// Lets a mirror commit its pending membership update on the replicas (rule 33).
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_update_logged(&self, name: &str, update: u64) -> Result<(), RpcError> {
        let params = json!(request::UpdateLogged { name: name.to_owned(), update });
        self.call("addax_mirror_update_logged", params, CALL_DEADLINE).await.map(drop)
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
        let params = json!(request::SnapshotBegin { name: name.to_owned(), snapshot: snapshot.to_owned(), hold_ms });
        let held: InSyncReplicas = self.call_as("addax_mirror_snapshot_begin", params, hold + CALL_DEADLINE).await?;
        Ok(held.in_sync)
    }

    /// Commits a snapshot that `replicas` have taken, and returns the new tree version.
    ///
    /// # Errors
    /// See [`RpcError`]. A method error other than `ENODEV` means that the snapshot has failed.
    pub async fn addax_mirror_snapshot_commit(
        &self,
        name: &str,
        snapshot: &str,
        replicas: &[String],
        deadline: Duration,
    ) -> Result<u64, RpcError> {
        let params = json!(request::SnapshotCommit {
            name: name.to_owned(),
            snapshot: snapshot.to_owned(),
            replicas: replicas.to_vec()
        });
        let recorded: Committed = self.call_as("addax_mirror_snapshot_commit", params, deadline).await?;
        Ok(recorded.version)
    }

    /// Aborts a snapshot.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_snapshot_abort(&self, name: &str, snapshot: &str) -> Result<(), RpcError> {
        let params = json!(request::SnapshotAbort { name: name.to_owned(), snapshot: snapshot.to_owned() });
        self.call("addax_mirror_snapshot_abort", params, CALL_DEADLINE).await.map(drop)
    }

    /// Starts a revert. For at most `within`, the mirror lets no rebuild target join the in-sync set and serves no host
    /// commands. Returns the replicas that must prepare the head.
    ///
    /// # Errors
    /// See [`RpcError`]. A method error other than `ENODEV` means that the volume is not reverted.
    pub async fn addax_mirror_revert_begin(
        &self,
        name: &str,
        head: &str,
        snapshot: &str,
        within: Duration,
    ) -> Result<Vec<String>, RpcError> {
        let within_ms = u64::try_from(within.as_millis()).unwrap_or(u64::MAX);
        let params = json!(request::RevertBegin {
            name: name.to_owned(),
            head: head.to_owned(),
            snapshot: snapshot.to_owned(),
            within_ms
        });
        let ready: InSyncReplicas = self.call_as("addax_mirror_revert_begin", params, within + CALL_DEADLINE).await?;
        Ok(ready.in_sync)
    }

    /// Commits a head that `replicas` have prepared, and returns the new tree version.
    ///
    /// # Errors
    /// See [`RpcError`]. A method error other than `ENODEV` means that the volume is not reverted.
    pub async fn addax_mirror_revert_commit(
        &self,
        name: &str,
        head: &str,
        replicas: &[String],
        deadline: Duration,
    ) -> Result<u64, RpcError> {
        let params =
            json!(request::RevertCommit { name: name.to_owned(), head: head.to_owned(), replicas: replicas.to_vec() });
        let recorded: Committed = self.call_as("addax_mirror_revert_commit", params, deadline).await?;
        Ok(recorded.version)
    }

    /// Aborts a revert.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_revert_abort(&self, name: &str, head: &str) -> Result<(), RpcError> {
        let params = json!(request::RevertAbort { name: name.to_owned(), head: head.to_owned() });
        self.call("addax_mirror_revert_abort", params, CALL_DEADLINE).await.map(drop)
    }

    /// Expands a mirror. `replicas` lists the in-sync replicas, which must already be resized. Host I/O is paused for
    /// at most `hold` before the membership update, which may take up to `commit`.
    ///
    /// # Errors
    /// See [`RpcError`]. A method error other than `ENODEV` means that the volume has its old size.
    pub async fn addax_mirror_expand(
        &self,
        name: &str,
        size_bytes: u64,
        replicas: &[String],
        hold: Duration,
        commit: Duration,
    ) -> Result<(), RpcError> {
        let hold_ms = u64::try_from(hold.as_millis()).unwrap_or(u64::MAX);
        let params = json!(request::Expand { name: name.to_owned(), size_bytes, replicas: replicas.to_vec(), hold_ms });
        self.call("addax_mirror_expand", params, hold + commit).await.map(drop)
    }

    /// Closes a mirror cleanly. Returns after the final membership update has completed.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_close(&self, name: &str, deadline: Duration) -> Result<(), RpcError> {
        self.call("addax_mirror_close", json!(request::Name { name: name.to_owned() }), deadline).await.map(drop)
    }

    /// Deletes a mirror, if it exists.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_mirror_delete(&self, name: &str) -> Result<(), RpcError> {
        let params = json!(request::Name { name: name.to_owned() });
        ignore_not_found(self.call("addax_mirror_delete", params, CALL_DEADLINE).await)
    }

    /// Waits up to `wait` for events after a position. This blocks other responses, so use a dedicated connection.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn addax_wait_events(&self, after: u64, wait: Duration) -> Result<EventBatch, RpcError> {
        let timeout_ms = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
        self.call_as("addax_wait_events", json!(request::WaitEvents { after, timeout_ms }), wait + CALL_DEADLINE).await
    }
}
