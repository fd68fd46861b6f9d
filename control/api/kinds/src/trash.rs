//! The trash, which keeps the replicas of deleted volumes as orphans for a limited time (ADR 95).
//!
//! *Invariant.* Only an Orphan object says that data may expire. If the object is lost, the data stays for adoption.

pub use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::volume::ANNOTATION_CSI_ORIGIN;
use crate::{Orphan, Time};

/// Maximum time for which a volume stays in the trash, in seconds.
pub const RETENTION_SECONDS_MAX: u32 = 31_536_000;

/// The annotations that a Volume has again when it is restored.
pub const KEPT_ANNOTATIONS: [&str; 4] =
    [ANNOTATION_CSI_ORIGIN, "addax.io/csi-persistent-volume", "addax.io/container-volume", "addax.io/container-fs"];

/// The time that a deleted volume spends in the trash.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TrashPeriod {
    /// Time at which the volume entered the trash.
    pub deleted_at: MicroTime,
    /// Time at which the volume is erased, unless its space is needed earlier.
    pub expires_at: Time,
}

/// The deleted volume to which a replica in the trash belongs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Trash {
    /// UUID of the volume. A Volume with the same name and this `spec.adoption.uuid` restores it.
    pub uuid: String,
    /// Time that the volume spends in the trash.
    pub period: TrashPeriod,
    /// The deleted Volume with its last membership record, as JSON.
    pub volume: String,
    /// Spec of the deleted Replica, as JSON.
    #[serde(default)]
    pub replica: String,
    /// Replicas on the same disk with which this one shares data, nearest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<String>,
    /// Whether the replica reserves space for the restore point of a standby volume.
    #[serde(default, skip_serializing_if = "crate::types::is_default")]
    pub standby: bool,
    /// UID of the Volume that has taken the replica out of the trash. The replica no longer expires once this is set.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub restored_by: String,
}

impl Orphan {
    /// Returns the deleted volume if this orphan is in the trash.
    pub fn trash(&self) -> Option<&Trash> {
        self.spec.trash.as_deref().filter(|trash| trash.restored_by.is_empty())
    }
}
