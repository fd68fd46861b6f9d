//! The PersistentVolumeClaim that a volume belongs to, and that its backups record.
//!
//! *Invariant.* A backup records its claim in the labels that are stored with it, so the claim is known after the volume
//! and the cluster are gone. Addax and Longhorn use the same label.
//!
//! *Failures.* A missing or malformed label means that the backup has no claim.

use std::collections::BTreeMap;
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::history::{Entry, History};
use crate::name::{MAX_LABEL, validate_label};
use crate::types::is_default;
use crate::{Backup, ResourceExt, Volume};

/// Stored label of a backup that describes the Kubernetes objects of its volume, as JSON in Longhorn's format.
pub const STORED_LABEL_STATUS: &str = "KubernetesStatus";
/// Stored label of a backup: the [`ClaimSpec`] of its volume, as JSON.
pub const STORED_LABEL_SPEC: &str = "addax.io/claim-spec";
/// Annotation of a Volume with a copy of its [`LastClaim`] as JSON, which outlasts the loss of the status.
pub const ANNOTATION_LAST_CLAIM: &str = "addax.io/last-claim";
/// Maximum length of the name of a claim.
const NAME_MAX: usize = 253;

/// Returns the label of a Backup that permits the claims of a namespace to restore it by its ID.
pub fn restore_label(namespace: &str) -> String {
    format!("restore-to.addax.io/{namespace}")
}

/// The properties of a PersistentVolume that a claim needs to use a copy of its data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClaimSpec {
    /// Name of the StorageClass.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub storage_class_name: String,
    /// Volume mode: `Filesystem` or `Block`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub volume_mode: String,
    /// Access modes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    pub access_modes: Vec<String>,
    /// File system, if the PersistentVolume names one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub fs_type: String,
    /// Whether the node of the pod encrypts the data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub encrypted: bool,
}

impl ClaimSpec {
    /// Reads the properties from the `spec` of a PersistentVolume.
    pub fn of_persistent_volume(spec: &serde_json::Value) -> Self {
        let mut own = Self::deserialize(spec).unwrap_or_default();
        own.access_modes.sort();
        own.access_modes.dedup();
        own.fs_type = spec["csi"]["fsType"].as_str().unwrap_or_default().to_owned();
        own.encrypted = spec["csi"]["volumeAttributes"]["encrypted"] == "true";
        own
    }
}

/// What a volume remembers of its PersistentVolumeClaim, so that the deletion of the claim changes neither its jobs nor the owner of
/// its backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LastClaim {
    /// The claim, as `namespace/name`.
    pub name: String,
    /// Properties of its PersistentVolume. Backups record them, so that a restored claim can have the same ones.
    #[serde(default)]
    pub spec: ClaimSpec,
    /// Labels of the claim that select recurring jobs. A label of the Volume overrides the one with the same key.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 64))]
    pub job_labels: BTreeMap<String, String>,
}

/// The fields of [`STORED_LABEL_STATUS`] that Addax reads.
#[derive(Deserialize)]
struct StoredStatus {
    namespace: String,
    #[serde(rename = "pvcName")]
    name: String,
    /// A time, if the claim had been deleted before the backup was taken.
    #[serde(default, rename = "lastPVCRefAt")]
    released_at: String,
}

impl StoredStatus {
    fn of(labels: &BTreeMap<String, String>) -> Option<Self> {
        serde_json::from_str(labels.get(STORED_LABEL_STATUS)?).ok()
    }
}

/// Returns the backups of one claim without those of volumes that it has left behind. A retained volume is still backed up after
/// its claim was deleted. These backups count unless the claim has continued with another volume.
pub fn without_abandoned<'a>(backups: impl Iterator<Item = &'a Backup>) -> Vec<&'a Backup> {
    let mut backups: Vec<&Backup> = backups.collect();
    let is_bound = |backup: &&Backup| {
        backup
            .status
            .as_ref()
            .and_then(|status| StoredStatus::of(&status.labels))
            .is_none_or(|stored| stored.released_at.is_empty())
    };
    let bound: History<&Backup> = backups.iter().copied().filter(is_bound).filter_map(Backup::history_entry).collect();
    let tips = bound.tips();
    let continues = |entry: Entry<&Backup>| tips.iter().any(|tip| entry.identity.descends_from(&tip.identity));
    backups.retain(|backup| is_bound(backup) || tips.is_empty() || backup.history_entry().is_some_and(continues));
    backups
}

/// The namespace and the name of a PersistentVolumeClaim, which are written as `namespace/name`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClaimName {
    /// Namespace of the claim.
    pub namespace: String,
    /// Name of the claim.
    pub name: String,
}

impl ClaimName {
    /// Returns the claim, if Kubernetes allows this namespace and this name.
    pub fn new(namespace: &str, name: &str) -> Option<Self> {
        let is_valid = validate_label("", namespace, MAX_LABEL).is_ok()
            && name.len() <= NAME_MAX
            && name.split('.').all(|part| validate_label("", part, NAME_MAX).is_ok());
        is_valid.then(|| Self { namespace: namespace.to_owned(), name: name.to_owned() })
    }

    /// Parses `namespace/name`.
    pub fn parse(text: &str) -> Option<Self> {
        let (namespace, name) = text.split_once('/')?;
        Self::new(namespace, name)
    }

    /// Returns the claim that the stored labels of a backup record.
    pub fn of_stored_labels(labels: &BTreeMap<String, String>) -> Option<Self> {
        let status = StoredStatus::of(labels)?;
        Self::new(&status.namespace, &status.name)
    }
}

impl fmt::Display for ClaimName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.namespace, self.name)
    }
}

impl Volume {
    /// Returns the claim that is bound to the volume.
    pub fn claim(&self) -> Option<ClaimName> {
        ClaimName::parse(&self.status.as_ref()?.kubernetes.as_ref()?.persistent_volume_claim)
    }

    /// Returns the name by which an operator knows the volume: that of its claim, or else its own.
    pub fn display_name(&self) -> String {
        self.claim().map_or_else(|| self.name_any(), |claim| claim.to_string())
    }
}

impl Backup {
    /// Returns the claim that was last bound to the volume when it was backed up. It is known once the backup is complete.
    pub fn claim(&self) -> Option<ClaimName> {
        ClaimName::of_stored_labels(&self.status.as_ref()?.labels)
    }

    /// Returns the properties of that claim. Longhorn and releases before 0.3 record none.
    pub fn claim_spec(&self) -> Option<ClaimSpec> {
        serde_json::from_str(self.status.as_ref()?.labels.get(STORED_LABEL_SPEC)?).ok()
    }
}

/// Reason why a claim selects no volume.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ClaimError {
    /// No volume is bound to the claim.
    #[error("no volume is bound to PersistentVolumeClaim {0}; `addax volume ls` and `addax trash ls` list the claims")]
    Unbound(ClaimName),
    /// The PersistentVolumes of several volumes name the claim.
    #[error("several PersistentVolumes name PersistentVolumeClaim {claim}; use one of the volumes {}", .volumes.join(", "))]
    Ambiguous {
        /// The claim.
        claim: ClaimName,
        /// The names of the volumes.
        volumes: Vec<String>,
    },
}

/// The claim and the UUID of each volume that has a claim, by the name of the volume.
#[derive(Debug, Default)]
pub struct Claims(BTreeMap<String, (ClaimName, String)>);

impl Claims {
    /// Indexes the volumes.
    pub fn new(volumes: &[Volume]) -> Self {
        let entry = |volume: &Volume| Some((volume.name_any(), (volume.claim()?, volume.uuid().to_owned())));
        Self(volumes.iter().filter_map(entry).collect())
    }

    /// Returns the claim of a volume.
    pub fn of_volume(&self, volume: &str) -> Option<ClaimName> {
        self.0.get(volume).map(|(claim, _)| claim.clone())
    }

    /// Returns the claim that a backup records, or else the claim that its volume has now.
    pub fn of_backup(&self, backup: &Backup) -> Option<ClaimName> {
        backup.claim().or_else(|| self.current(backup))
    }

    /// Returns the claim of the backup's volume, but not that of a later volume of the same name.
    fn current(&self, backup: &Backup) -> Option<ClaimName> {
        let (claim, uuid) = self.0.get(&backup.spec.volume)?;
        let is_waiting = backup.volume_uid().is_empty() && backup.spec.stored_name.is_empty();
        (is_waiting || backup.volume_uid() == uuid).then(|| claim.clone())
    }

    /// Whether a backup belongs to `owner`, which is the name of a volume or the `namespace/name` of a claim.
    pub fn owns(&self, owner: &str, backup: &Backup) -> bool {
        match ClaimName::parse(owner) {
            Some(claim) => [backup.claim(), self.current(backup)].contains(&Some(claim)),
            None => backup.spec.volume == owner,
        }
    }

    /// Returns the name of the volume that is bound to a claim.
    ///
    /// # Errors
    /// Fails unless exactly one volume has the claim.
    pub fn volume(&self, claim: &ClaimName) -> Result<String, ClaimError> {
        let bound = self.0.iter().filter(|(_, (own, _))| own == claim);
        let mut volumes: Vec<String> = bound.map(|(volume, _)| volume.clone()).collect();
        if volumes.len() > 1 {
            return Err(ClaimError::Ambiguous { claim: claim.clone(), volumes });
        }
        volumes.pop().ok_or_else(|| ClaimError::Unbound(claim.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_has_the_claim_that_was_bound_last() {
        let of = |value: &str| ClaimName::of_stored_labels(&[(STORED_LABEL_STATUS.into(), value.into())].into());
        assert_eq!(of(r#"{"namespace":"shop","pvcName":"db.0","lastPVCRefAt":""}"#), ClaimName::parse("shop/db.0"));
        assert_eq!(of(r#"{"namespace":"shop","pvcName":"db"}"#).unwrap().to_string(), "shop/db");
        assert_eq!(
            of(r#"{"namespace":"shop","pvcName":"db","lastPVCRefAt":"2026-01-01T00:00:00Z"}"#),
            ClaimName::parse("shop/db")
        );
        for value in ["", "{}", r#"{"namespace":"","pvcName":""}"#, r#"{"namespace":"a/b","pvcName":"c"}"#] {
            assert_eq!(of(value), None, "{value}");
        }
    }
}
