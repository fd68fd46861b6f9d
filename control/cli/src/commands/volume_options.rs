//! Volume options shared by `addax volume create` and `addax volume set`.
//!
//! They serialize to a merge patch of the spec that contains only the flags that were passed. The API server validates
//! it.

use addax_api::access::Frontend;
use addax_api::placement::{AutoBalance, DataLocality, Isolation};
use addax_api::{Volume, VolumeSpec};
use anyhow::Result;
use clap::Args;
use clap::builder::PossibleValuesParser;
use kube::Client;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

use super::{given, patch_spec, tags};

/// Volume options that can be set at creation and changed later.
#[derive(Debug, Args, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeOptions {
    /// Store a checksum for each block, so that corrupted data is detected and repaired instead of being returned.
    /// Defaults to true for a new volume.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", help_heading = "Data protection")]
    checksums: Option<bool>,
    /// Frontend that exposes the volume: NVMe/TCP (nvmf), NVMe/RDMA (rdma, which needs addax-spdk), or NBD or ublk
    /// on the attached node. Takes effect at the next attachment.
    #[arg(long, value_parser = PossibleValuesParser::new(Frontend::WORDS), value_name = "MODE", help_heading = "Host access")]
    frontend: Option<String>,
    /// Removed in version 0.3. Pass '' to clear the socket owner that version 0.2 stored.
    #[arg(long, hide = true, value_parser = parse_socket_owner)]
    socket_owner: Option<String>,
    /// Removed in version 0.3. Pass false for a volume that still has NVMe reservations enabled.
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = only_false)]
    reservations: Option<bool>,
    #[command(flatten)]
    #[serde(serialize_with = "given_limits")]
    qos: Limits,
    /// Policy for keeping a replica on the node that serves the volume.
    #[arg(long, value_parser = PossibleValuesParser::new(DataLocality::WORDS), value_name = "MODE", help_heading = "Replica placement")]
    data_locality: Option<String>,
    /// Replica balancing policy: least-effort spreads replicas across failure domains, and best-effort also moves them
    /// off full disks.
    #[arg(long = "auto-balance", value_parser = PossibleValuesParser::new(AutoBalance::WORDS), value_name = "MODE", help_heading = "Replica placement")]
    replica_auto_balance: Option<String>,
    /// Allow replicas to share a node if no other node is eligible.
    #[arg(long = "share-nodes", value_name = "BOOL", help_heading = "Replica placement")]
    replica_soft_anti_affinity: Option<bool>,
    /// Allow replicas to share a zone if no other zone is eligible.
    #[arg(long = "share-zones", value_name = "BOOL", help_heading = "Replica placement")]
    replica_zone_soft_anti_affinity: Option<bool>,
    /// Allow replicas to share a disk if no other disk is eligible.
    #[arg(long = "share-disks", value_name = "BOOL", help_heading = "Replica placement")]
    replica_disk_soft_anti_affinity: Option<bool>,
    /// Rebuild missing replicas while the volume is detached.
    #[arg(long = "offline-rebuild", value_name = "BOOL", help_heading = "Data protection")]
    offline_replica_rebuilding: Option<bool>,
    /// Time for which the volume stays in the trash after a deletion, such as 7d. 0s erases it immediately. Defaults to the
    /// setting trash-retention-seconds.
    #[arg(long = "trash", value_parser = addax_client::text::parse_retention, value_name = "DURATION", help_heading = "Data protection")]
    trash_retention_seconds: Option<u32>,
    /// Number of the data plane's reactors over which the volume's I/O is spread. Takes effect at the next attachment.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=addax_api::volume::REACTORS_MAX.into()), value_name = "COUNT", help_heading = "Engine")]
    reactors: Option<u32>,
    /// Whether the engine runs in the node's shared data-plane process or in a dedicated one. Takes effect at the next
    /// attachment.
    #[arg(long, value_parser = PossibleValuesParser::new(Isolation::WORDS), value_name = "SCOPE", help_heading = "Engine")]
    isolation: Option<String>,
    /// Engine image of the volume's dedicated process. Pass '' to use the node's image. A running dedicated process is
    /// upgraded live.
    #[arg(long, value_name = "NAME", help_heading = "Engine")]
    engine_image: Option<String>,
    /// Zone that a node must be in to receive a new replica. Pass '' to allow all zones.
    #[arg(long, value_name = "ZONE", help_heading = "Replica placement")]
    zone: Option<String>,
    /// Comma-separated tags that a node must have to receive a new replica. Pass '' to clear them.
    #[arg(long, value_parser = tags, value_name = "TAGS", help_heading = "Replica placement")]
    node_selector: Option<Value>,
    /// Comma-separated tags that a disk must have to receive a new replica. Pass '' to clear them.
    #[arg(long, value_parser = tags, value_name = "TAGS", help_heading = "Replica placement")]
    disk_selector: Option<Value>,
}

/// QoS limits on host I/O.
#[derive(Debug, Args, Serialize)]
#[serde(rename_all = "camelCase")]
struct Limits {
    /// Maximum combined read and write operations per second. 0 means unlimited.
    #[arg(long, value_name = "COUNT", help_heading = "I/O limits")]
    iops: Option<u32>,
    /// Maximum read operations per second. 0 means unlimited.
    #[arg(long, value_name = "COUNT", help_heading = "I/O limits")]
    read_iops: Option<u32>,
    /// Maximum write operations per second. 0 means unlimited.
    #[arg(long, value_name = "COUNT", help_heading = "I/O limits")]
    write_iops: Option<u32>,
    /// Maximum combined read and write throughput, in MiB/s. 0 means unlimited.
    #[arg(long, value_name = "MIB", help_heading = "I/O limits")]
    mib_per_second: Option<u32>,
    /// Maximum read throughput, in MiB/s. 0 means unlimited.
    #[arg(long, value_name = "MIB", help_heading = "I/O limits")]
    read_mib_per_second: Option<u32>,
    /// Maximum write throughput, in MiB/s. 0 means unlimited.
    #[arg(long, value_name = "MIB", help_heading = "I/O limits")]
    write_mib_per_second: Option<u32>,
    /// Seconds of unused I/O allowance that can accumulate and be spent in a burst above the limits.
    #[arg(long, value_name = "SECONDS", help_heading = "I/O limits")]
    burst_seconds: Option<u32>,
}

/// Parses the value of `--reservations`.
fn only_false(text: &str) -> anyhow::Result<bool> {
    anyhow::ensure!(text == "false", "version 0.3 removed NVMe reservations, so the only allowed value is false");
    Ok(false)
}

/// Parses the value of `--socket-owner`.
fn parse_socket_owner(text: &str) -> Result<String, &'static str> {
    if text.is_empty() {
        return Ok(String::new());
    }
    Err(
        "version 0.3 has removed socket owners; give a virtual machine a volume with the frontend nvmf, and connect it with \
         `addax connect`",
    )
}

/// Omits the limits that were not passed, because a null in a merge patch would remove them.
fn given_limits<S: Serializer>(limits: &Limits, to: S) -> Result<S::Ok, S::Error> {
    Some(given(limits).map_err(serde::ser::Error::custom)?).filter(|given| !given.is_empty()).serialize(to)
}

impl VolumeOptions {
    /// Returns `spec` with these options applied.
    pub fn on(&self, spec: &VolumeSpec) -> Result<VolumeSpec> {
        let all: Map<String, Value> = given(spec)?.into_iter().chain(given(self)?).collect();
        Ok(serde_json::from_value(all.into())?)
    }

    /// Patches a volume's spec without waiting for the change to take effect.
    pub async fn set(
        &self,
        client: &Client,
        volume: &str,
        replicas: Option<u32>,
        min_in_sync: Option<u32>,
        import_from: Option<serde_json::Value>,
    ) -> Result<Volume> {
        if let Some(image) = &self.engine_image {
            super::hosts::warn_of_nbd_clients(client, |engine| {
                engine.volume_name == volume && engine.isolated && engine.image != *image
            })
            .await;
        }
        let mut fields = given(self)?;
        fields.extend(replicas.map(|count| ("numberOfReplicas".to_owned(), count.into())));
        fields.extend(min_in_sync.map(|count| ("minInSync".to_owned(), count.into())));
        fields.extend(import_from.map(|source| ("importFrom".to_owned(), source)));
        patch_spec(client, volume, fields).await
    }
}
