//! The volatile state of a replica's owner, and its invariants.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use uuid::Uuid;

use super::record::{Fallback, FallbackContents, ReplicaRecord};
use super::requests::Reply;
use crate::{Violation, ensure};

/// State of the export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExportState {
    /// No export is requested.
    Stopped,
    /// The export is requested but does not exist, for this reason.
    Waiting(String),
    /// The replica is exported. `opening` is the value of [`DiskInfo::opening`](super::DiskInfo::opening) when the export was created.
    Running { opening: Uuid },
    /// The lvols contradict the record or are damaged, for this reason.
    Damaged(String),
}

/// What is known about the epoch in the record (self-describing disks, rule 25).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fence {
    /// The record was read from a disk or a cache, which may have been rolled back.
    MayBeStale,
    /// The replica has admitted no higher epoch.
    Current,
}

/// Whether the engine in the record may have a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// The engine may be on the allow-list.
    Allowed,
    /// Its session was ended because its node was revoked.
    Revoked,
}

/// A snapshot that a replica holds or is copying.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedSnapshot {
    /// ID of the snapshot.
    pub snapshot: Uuid,
    /// Space that its lvol occupies, in bytes.
    pub allocated_bytes: u64,
    /// Whether the replica has missed the snapshot and copied it later.
    pub copied: bool,
    /// The number of its [`DropRank`](addax_space::DropRank), or 0 if it is guaranteed.
    pub drop_rank: u32,
}

/// The snapshot list that the owner reports.
#[derive(Debug, Default)]
pub struct Listing {
    /// The last result, or `None` before the first listing.
    pub snapshots: Option<Vec<ListedSnapshot>>,
    /// The opening of the disk under which the snapshots were listed, or `None` if the list is outdated.
    pub(super) of: Option<Uuid>,
    /// Space of the deleted snapshots that the list omits, in bytes.
    pub retained_bytes: u64,
}

/// A snapshot copy in progress.
#[derive(Debug)]
pub struct Copying<T> {
    /// The snapshot.
    pub snapshot: Uuid,
    /// The driver's task.
    pub transfer: T,
}

/// The changes after which the driver must examine the shape of the replica's snapshot tree (ADR 21).
#[derive(Debug, Default)]
pub struct TreeChanges {
    /// Whether the lvols or the record have changed since the driver has cleared this flag.
    pub is_outdated: bool,
    /// The lvols that may contain clusters that equal their parent's, although they need no rebase.
    pub unchecked: BTreeSet<String>,
}

/// A snapshot deletion that needs more steps.
#[derive(Debug)]
pub(super) struct Merge {
    pub(super) snapshot: Uuid,
    /// The cluster at which to continue.
    pub(super) next: u64,
    /// The delay before the next step.
    pub(super) pause: Duration,
    pub(super) callers: Vec<Reply<()>>,
}

/// The number of commands that may have changed an lvol under one opening of the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WriteCount {
    pub(super) opening: Uuid,
    pub(super) lvol: Uuid,
    pub(super) commands: u64,
}

/// The volatile state of an owner. `T` is a running snapshot copy. Times are those of the driver's clock.
#[derive(Debug)]
pub struct OwnerState<T> {
    pub(super) record: Option<ReplicaRecord>,
    /// The opening of the disk with which the record was last compared.
    pub(super) restored: Option<Uuid>,
    pub(super) fence: Fence,
    pub(super) access: Access,
    pub(super) export: ExportState,
    /// Whether an unwanted export may still exist, because no data plane has confirmed its removal.
    pub(super) may_linger: bool,
    pub(super) listing: Listing,
    /// The snapshot copy in progress.
    pub copying: Option<Copying<T>>,
    /// Time and reason of the last failure to complete a copy.
    pub(super) copy_failed: Option<(Duration, String)>,
    /// The opening of the disk under which interrupted copies were last finished.
    pub(super) copies_checked: Option<Uuid>,
    /// The changes that the driver has yet to examine.
    pub tree: TreeChanges,
    /// The snapshot deletions that need more steps, oldest first.
    pub(super) merges: VecDeque<Merge>,
    /// The writes that the head had received before a rebuild without a fallback snapshot.
    pub(super) writes_before_rebuild: Option<WriteCount>,
    /// When the deletion of the lvols last failed on a disk that fails writes.
    pub(super) deletion_deferred: Option<Duration>,
    /// Whether a record with a lower epoch than its predecessor was saved.
    pub(super) has_lowered_epoch: bool,
}

impl<T> OwnerState<T> {
    pub(super) fn new() -> Self {
        Self {
            record: None,
            restored: None,
            fence: Fence::MayBeStale,
            access: Access::Allowed,
            export: ExportState::Stopped,
            may_linger: true,
            listing: Listing::default(),
            copying: None,
            copy_failed: None,
            copies_checked: None,
            tree: TreeChanges::default(),
            merges: VecDeque::new(),
            writes_before_rebuild: None,
            deletion_deferred: None,
            has_lowered_epoch: false,
        }
    }

    /// Returns the record, which may be that of a deleted replica.
    pub fn record(&self) -> Option<&ReplicaRecord> {
        self.record.as_ref()
    }

    /// Returns the state of the export.
    pub fn export(&self) -> &ExportState {
        &self.export
    }

    /// Returns whether the engine in the record may have a session.
    pub fn access(&self) -> Access {
        self.access
    }

    /// Returns the snapshots as last listed.
    pub fn listing(&self) -> &Listing {
        &self.listing
    }

    /// Returns the opening of the disk under which the replica is exported, or `None` if it is not exported.
    pub fn opening(&self) -> Option<Uuid> {
        match &self.export {
            ExportState::Running { opening } => Some(*opening),
            _ => None,
        }
    }

    /// Whether the export has failed because of damage.
    pub fn is_damaged(&self) -> bool {
        matches!(self.export, ExportState::Damaged(_))
    }

    /// Whether the replica was deleted, but its lvols remain.
    pub fn is_deleted(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.deleted)
    }

    /// Whether a snapshot may be guaranteed. Otherwise, the head's reservation covers all data of the replica.
    pub fn has_guaranteed_snapshot(&self) -> bool {
        let is_retaining = self.record.as_ref().is_some_and(|record| !record.retained.is_empty());
        is_retaining || self.listing.snapshots.as_ref().is_none_or(|all| all.iter().any(|listed| listed.drop_rank == 0))
    }

    /// Whether the deletion of a snapshot needs more steps.
    pub fn is_merging(&self) -> bool {
        !self.merges.is_empty()
    }

    /// Whether a rebuild may have overwritten the last consistent contents.
    pub fn is_inconsistent(&self) -> bool {
        self.fallback().is_some_and(|fallback| fallback.contents == FallbackContents::Lost)
    }

    /// Returns the state from before an unfinished rebuild.
    pub fn fallback(&self) -> Option<&Fallback> {
        self.record.as_ref().filter(|record| !record.deleted)?.fallback.as_deref()
    }

    /// Whether the replica exists and should be stopped.
    pub(super) fn is_unwanted(&self) -> bool {
        !self.is_damaged() && self.record.as_ref().is_some_and(|record| !record.running)
    }

    /// Checks the state between two requests.
    ///
    /// # Errors
    /// The first invariant that is violated.
    pub fn check_invariants(&self) -> Result<(), Violation> {
        ensure(!self.has_lowered_epoch, "the admitted epoch never decreases")?;
        let merged: BTreeSet<Uuid> = self.merges.iter().map(|merge| merge.snapshot).collect();
        ensure(merged.len() == self.merges.len(), "a snapshot has at most one pending deletion")?;
        let Some(record) = &self.record else { return Ok(()) };
        ensure(!(record.deleted && record.running), "a deleted replica does not run")?;
        let is_served_spare = record.heads.iter().any(|spare| spare.lvol_name == record.data_name());
        ensure(!is_served_spare, "the served head is not a spare head, which may be deleted")?;
        let is_retained = record.fallback_snapshot().is_none_or(|snapshot| record.retained.contains(&snapshot));
        ensure(is_retained, "the fallback snapshot is retained, and therefore not listed")
    }
}
