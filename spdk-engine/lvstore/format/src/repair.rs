//! Recovery rules for a snapshot that was being created or deleted at the time of a crash.
//!
//! Both operations move clusters between two blobs in several writes. They put a mark (SNAPTMP, SNAPRM) with the other
//! blob's ID on the snapshot. The other blob's parent shows how far the operation got:
//!
//! | The other blob's parent | During creation | During deletion | Action |
//! |---|---|---|---|
//! | is the snapshot | it is linked | nothing has moved yet | keep it, read-only, without the mark |
//! | is not the snapshot | not linked yet | everything has moved | remove it; the other blob owns its clusters |
//!
//! When the snapshot is removed, anything that only it lists is free, and extent pages that both list belong to the
//! other blob.

use crate::metadata::{MetadataError, Parent, internal};
use crate::{BlobId, Metadata};

/// The attribute of a snapshot whose clusters are moving to its clone. A cluster that both list belongs to the clone.
pub const ABANDONED_ATTRIBUTE: &str = "addax.abandoned";

/// The mark of an unfinished operation on a snapshot, with the other blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// It was being created from this blob.
    Creating(BlobId),
    /// It was being deleted, and this was its one clone.
    Deleting(BlobId),
}

impl Mark {
    /// Returns the mark on a blob. If both marks are present, the deletion mark takes precedence.
    pub fn of(blob: &Metadata) -> Result<Option<Self>, MetadataError> {
        if let Some(other) = blob.internal_id(internal::SNAPSHOT_PENDING_REMOVAL)? {
            return Ok(Some(Self::Deleting(other)));
        }
        Ok(blob.internal_id(internal::SNAPSHOT_IN_PROGRESS)?.map(Self::Creating))
    }

    /// The other blob.
    pub fn other(self) -> BlobId {
        match self {
            Self::Creating(id) | Self::Deleting(id) => id,
        }
    }
}

/// The recovery action for a marked snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryAction {
    /// Keep it, read-only, and clear the mark.
    Keep,
    /// Remove it.
    Remove,
}

/// Decides the recovery action for a marked snapshot, given the blob that its mark refers to.
pub fn recovery_action(snapshot: BlobId, other: &Metadata) -> Result<RecoveryAction, MetadataError> {
    let linked = other.parent()? == Parent::Snapshot(snapshot);
    Ok(if linked { RecoveryAction::Keep } else { RecoveryAction::Remove })
}
