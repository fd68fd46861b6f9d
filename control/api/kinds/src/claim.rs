//! The PersistentVolumeClaim that a volume belongs to, and that its backups record.
//!
//! *Invariant.* A backup records its claim in the labels that are stored with it, so the claim is known after the volume
//! and the cluster are gone. Addax and Longhorn use the same label.
//!
//! *Failures.* A missing or malformed label means that the backup has no claim.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;

use crate::name::{MAX_LABEL, validate_label};
use crate::{Backup, Volume};

/// Stored label of a backup that describes the Kubernetes objects of its volume, as JSON in Longhorn's format.
pub const STORED_LABEL_STATUS: &str = "KubernetesStatus";
/// Maximum length of the name of a claim.
const NAME_MAX: usize = 253;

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
        #[derive(Deserialize)]
        struct Status {
            namespace: String,
            #[serde(rename = "pvcName")]
            name: String,
            /// Longhorn keeps the name of a deleted claim, and sets this time.
            #[serde(default, rename = "lastPVCRefAt")]
            released_at: String,
        }
        let status: Status = serde_json::from_str(labels.get(STORED_LABEL_STATUS)?).ok()?;
        Self::new(&status.namespace, &status.name).filter(|_| status.released_at.is_empty())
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
}

impl Backup {
    /// Returns the claim that was bound to the volume when it was backed up. It is known once the backup is complete.
    pub fn claim(&self) -> Option<ClaimName> {
        ClaimName::of_stored_labels(&self.status.as_ref()?.labels)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_has_a_claim_only_if_one_was_bound() {
        let of = |value: &str| ClaimName::of_stored_labels(&[(STORED_LABEL_STATUS.into(), value.into())].into());
        assert_eq!(of(r#"{"namespace":"shop","pvcName":"db.0","lastPVCRefAt":""}"#), ClaimName::parse("shop/db.0"));
        assert_eq!(of(r#"{"namespace":"shop","pvcName":"db"}"#).unwrap().to_string(), "shop/db");
        assert_eq!(of(r#"{"namespace":"shop","pvcName":"db","lastPVCRefAt":"2026-01-01T00:00:00Z"}"#), None);
        for value in ["", "{}", r#"{"namespace":"","pvcName":""}"#, r#"{"namespace":"a/b","pvcName":"c"}"#] {
            assert_eq!(of(value), None, "{value}");
        }
    }
}
