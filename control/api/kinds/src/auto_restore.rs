//! Automatic restore: a new PersistentVolumeClaim starts from the newest backup of its namespace and name (ADR 114).
//!
//! The CSI controller decides. This module defines what it shares with users, the backup controller and `addax status`.
//!
//! *Failures.* A malformed annotation counts as absent.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Event;
use kube::ResourceExt;
use kube::core::params::ListParams;
use serde::{Deserialize, Serialize};

use crate::Volume;
use crate::history::Ancestor;

/// Annotation of a claim: with the value `true`, the claim starts empty.
pub const ANNOTATION_START_EMPTY: &str = "addax.io/start-empty";
/// Annotation of a claim: the name of the claim's own backup from which it starts, instead of the newest one. With any
/// StorageClass, it can also be the ID of a backup that has the [`restore_label`](crate::claim::restore_label) of the namespace.
pub const ANNOTATION_START_FROM: &str = "addax.io/start-from-backup";
/// Annotation of a Volume whose claim has chosen its contents: the histories of the claim that this choice has ended, as
/// a JSON list of [`Ancestor`].
pub const ANNOTATION_SUPERSEDES: &str = "addax.io/supersedes";
/// Label of a Volume, and of its description on the disks: a hash of the namespace and the name of its claim.
pub const LABEL_CLAIM_HASH: &str = "addax.io/claim-hash";
/// Reason of a claim's event in the Addax namespace while the claim waits.
pub const REASON_WAITING: &str = "ClaimWaiting";
/// Annotation of that event: a [`WaitingClaim`] as JSON.
pub const ANNOTATION_WAITING: &str = "addax.io/waiting-claim";

/// Age in seconds after which that event is outdated. The provisioner repeats an attempt at least every five minutes.
const EVENT_SECONDS_MAX: i64 = 600;

/// A claim that has no volume yet, because its first contents cannot be determined.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingClaim {
    /// The claim, as `namespace/name`.
    pub claim: String,
    /// Why the claim waits.
    pub reason: String,
    /// What an operator can do, as an imperative.
    pub remedy: String,
}

impl WaitingClaim {
    /// Returns the parameters that list the events of the waiting claims.
    pub fn selector() -> ListParams {
        ListParams::default().fields(&format!("reason={REASON_WAITING}"))
    }

    /// Returns the claim that such an event describes, unless the event is outdated.
    pub fn of(event: &Event, now: Timestamp) -> Option<Self> {
        event.last_timestamp.as_ref().filter(|at| now.as_second() - at.0.as_second() < EVENT_SECONDS_MAX)?;
        serde_json::from_str(event.annotations().get(ANNOTATION_WAITING)?).ok()
    }
}

impl Volume {
    /// Returns the points in other histories that the volume's backups continue although they were not restored.
    pub fn superseded(&self) -> Vec<Ancestor> {
        let text = self.annotations().get(ANNOTATION_SUPERSEDES);
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }
}
