//! What can be chosen of a volume when it is made and changed later: the flags of `addax volume create` and `addax volume set`.
//!
//! Serialised, they are a merge patch of the spec that holds just what was given. The API checks it.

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

/// See the module.
#[derive(Debug, Args, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Choices {
    /// Keep checksums beside the data: what a disk has changed is never read, and is repaired. Holds from the next attachment on.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    checksums: Option<bool>,
    /// How hosts reach it: by NVMe/TCP, or on its node by NBD, as a block device, or by vhost-user. Holds from the next attachment on.
    #[arg(long, value_parser = PossibleValuesParser::new(Frontend::WORDS), value_name = "MODE")]
    frontend: Option<String>,
    /// Let hosts fence each other by NVMe reservations. Holds from the next attachment on.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    reservations: Option<bool>,
    #[command(flatten)]
    #[serde(serialize_with = "given_limits")]
    qos: Limits,
    /// Whether a copy is kept on the node that serves the volume.
    #[arg(long, value_parser = PossibleValuesParser::new(DataLocality::WORDS), value_name = "MODE")]
    data_locality: Option<String>,
    /// Whether copies move apart (least-effort), and also off full disks (best-effort).
    #[arg(long = "auto-balance", value_parser = PossibleValuesParser::new(AutoBalance::WORDS), value_name = "MODE")]
    replica_auto_balance: Option<String>,
    /// Whether two copies may share a node when there is no other place.
    #[arg(long = "share-nodes", value_name = "BOOL")]
    replica_soft_anti_affinity: Option<bool>,
    /// Whether two copies may share a zone when there is no other place.
    #[arg(long = "share-zones", value_name = "BOOL")]
    replica_zone_soft_anti_affinity: Option<bool>,
    /// Whether two copies may share a disk when there is no other place.
    #[arg(long = "share-disks", value_name = "BOOL")]
    replica_disk_soft_anti_affinity: Option<bool>,
    /// Whether copies that it lacks are rebuilt while nobody has it attached.
    #[arg(long = "offline-rebuild", value_name = "BOOL")]
    offline_replica_rebuilding: Option<bool>,
    /// Whether its engine shares the node's process or has its own. Holds from the next attachment on.
    #[arg(long, value_parser = PossibleValuesParser::new(Isolation::WORDS), value_name = "SCOPE")]
    isolation: Option<String>,
    /// The engine image of a process of its own; '' for the node's. One that has such a process changes over under I/O.
    #[arg(long, value_name = "NAME")]
    engine_image: Option<String>,
    /// Tags that the node of a new copy must have, with commas between; '' for none.
    #[arg(long, value_parser = tags, value_name = "TAGS")]
    node_selector: Option<Value>,
    /// Tags that the disk of a new copy must have, with commas between; '' for none.
    #[arg(long, value_parser = tags, value_name = "TAGS")]
    disk_selector: Option<Value>,
}

/// Limits on what hosts ask of a volume.
#[derive(Debug, Args, Serialize)]
#[serde(rename_all = "camelCase")]
struct Limits {
    /// Most reads and writes in a second; 0 for no limit, as with those below.
    #[arg(long, value_name = "COUNT")]
    iops: Option<u32>,
    /// Most reads in a second.
    #[arg(long, value_name = "COUNT")]
    read_iops: Option<u32>,
    /// Most writes in a second.
    #[arg(long, value_name = "COUNT")]
    write_iops: Option<u32>,
    /// Most MiB that are read and written in a second.
    #[arg(long, value_name = "MIB")]
    mib_per_second: Option<u32>,
    /// Most MiB that are read in a second.
    #[arg(long, value_name = "MIB")]
    read_mib_per_second: Option<u32>,
    /// Most MiB that are written in a second.
    #[arg(long, value_name = "MIB")]
    write_mib_per_second: Option<u32>,
    /// For how long what is not used of these rates is saved up, to be used at any speed.
    #[arg(long, value_name = "SECONDS")]
    burst_seconds: Option<u32>,
}

/// In a merge patch a null would take a limit away that was not named.
fn given_limits<S: Serializer>(limits: &Limits, to: S) -> Result<S::Ok, S::Error> {
    Some(given(limits).map_err(serde::ser::Error::custom)?).filter(|given| !given.is_empty()).serialize(to)
}

impl Choices {
    /// The spec with what was given.
    pub fn on(&self, spec: &VolumeSpec) -> Result<VolumeSpec> {
        let all: Map<String, Value> = given(spec)?.into_iter().chain(given(self)?).collect();
        Ok(serde_json::from_value(all.into())?)
    }

    /// Changes a volume; what follows from that is not waited for.
    pub async fn set(&self, client: &Client, volume: &str, replicas: Option<u32>) -> Result<()> {
        let mut fields = given(self)?;
        fields.extend(replicas.map(|count| ("numberOfReplicas".to_owned(), count.into())));
        patch_spec::<Volume>(client, volume, fields).await.map(drop)
    }
}
