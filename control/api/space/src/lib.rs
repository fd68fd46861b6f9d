//! The account of a disk's space (one account for each disk, rule 41; ADR 105). This crate performs no I/O.
//!
//! Every byte of a disk is promised, droppable or free. A replica's *reservation* is promised: its size, its metadata, and its
//! guaranteed snapshots, including those that it has yet to copy. Droppable lvols use only space that nothing else has written, and
//! the lvstore deletes them before a write would fail. Only a disk's [`Ledger`] adds these numbers up. Everything else shows or
//! compares the resulting [`Account`].
//!
//! *Invariant.* The ledger grants nothing that takes the promised space beyond the [`limit`]. Without over-provisioning, every head
//! can therefore be written in full.
//!
//! All sizes are in bytes.
#![forbid(unsafe_code)]
#![warn(missing_docs)]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod ledger;

pub use ledger::{
    Account, DEMAND_LIFETIME, Freed, GrantId, Ledger, Lvol, Refused, ReplicaAccount, Request, Reservation,
};

/// Percentage of a disk that is never promised. It holds the metadata of droppable snapshots, and takes the writes during a drop.
pub const MARGIN_PERCENT: i64 = 2;

/// The order in which a disk drops its droppable lvols, lowest first. The numbers are stored on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum DropRank {
    /// An unfinished copy of a droppable snapshot.
    Copy = 10,
    /// The base of the next incremental backup.
    BackupBase = 20,
    /// A snapshot that its user has made droppable.
    OptedIn = 30,
    /// A snapshot that a backup, an export or a full clone is reading.
    BeingRead = 40,
    /// A fallback snapshot, or the head from before a revert. The lvstore drops this rank only if that frees space.
    LastResort = u8::MAX,
}

impl DropRank {
    /// Converts a number from a request or a disk. Returns `None` for 0, which stands for a guaranteed lvol, and for unknown numbers.
    pub fn from_number(number: u32) -> Option<Self> {
        let all = [Self::Copy, Self::BackupBase, Self::OptedIn, Self::BeingRead, Self::LastResort];
        all.into_iter().find(|rank| *rank as u32 == number)
    }

    /// The inverse of [`Self::from_number`].
    pub fn number(rank: Option<Self>) -> u32 {
        rank.map_or(0, |rank| rank as u32)
    }
}

/// Returns `percent` percent of `bytes`.
pub fn percent(bytes: i64, percent: i64) -> i64 {
    i64::try_from(i128::from(bytes) * i128::from(percent) / 100).unwrap_or(i64::MAX)
}

/// Returns the margin of a disk.
pub fn margin(capacity: i64) -> i64 {
    percent(capacity, MARGIN_PERCENT)
}

/// Returns the space that a disk may promise. `reserved` is the administrator's reserve for other uses, which includes the margin, and
/// `unmanaged` is the space of lvols that do not belong to Addax.
pub fn limit(capacity: i64, reserved: i64, unmanaged: i64, over_provisioning_percent: i64) -> i64 {
    let usable = capacity.saturating_sub(reserved.max(margin(capacity))).saturating_sub(unmanaged);
    percent(usable.max(0), over_provisioning_percent)
}

/// Returns the size for which a replica reserves space. A standby volume keeps its restore point while it applies the next backup,
/// which may replace every block.
pub fn scheduled_size(size: i64, standby: bool) -> i64 {
    size.saturating_mul(if standby { 2 } else { 1 })
}

/// Returns the reservation of a replica without snapshots: its data and an upper bound of its metadata, each in whole clusters.
/// Returns `size` if the cluster size is not known (0).
pub fn reserved_bytes(size: i64, cluster: i64) -> i64 {
    if cluster <= 0 {
        return size;
    }
    // The metadata area has a header, a few bytes for each MiB, and one unused page for each region.
    let metadata = size / 250 + 128 * 1024;
    whole_clusters(size, cluster).saturating_add(whole_clusters(metadata, cluster))
}

/// Rounds `size` up to a multiple of `cluster`. Returns `size` if the cluster size is not known (0).
pub fn whole_clusters(size: i64, cluster: i64) -> i64 {
    let cluster = cluster.max(1);
    size.saturating_add(cluster - 1) / cluster * cluster
}
