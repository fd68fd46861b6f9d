//! The reasons for rejecting a node or a disk, and their messages.

use std::collections::BTreeMap;
use std::fmt;

pub(crate) use addax_api::quantity::format_truncated as bytes;
use jiff::Timestamp;

/// Why a node or a disk is ineligible for a replica. Sizes are in bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refusal {
    /// The node is being removed.
    NodeDeleting,
    /// The node's lease has expired, or its agent does not respond.
    NodeNotReady,
    /// The node and the named node, which runs the volume's engine, do not reach each other on the storage network.
    NodeUnreachable(String),
    /// Scheduling is disabled for the node, or the node is cordoned.
    NodeSchedulingDisabled,
    /// The node lacks tags.
    NodeTagsMissing(Vec<String>),
    /// The node is not in this zone, in which the volume is kept.
    OutsideZone(String),
    /// The node already holds a replica of the volume.
    NodeHoldsReplica,
    /// Another node in the same zone holds a replica of the volume.
    ZoneHoldsReplica(String),
    /// The disk already holds a replica of the volume.
    DiskHoldsReplica,
    /// The replica must be on the node that serves the volume.
    NodeNotLocal,
    /// The node has no disk.
    NoDisk,
    /// Scheduling is disabled for the disk.
    DiskSchedulingDisabled,
    /// The disk is unusable for the reason in the node's status.
    DiskNotReady(String),
    /// The disk lacks tags.
    DiskTagsMissing(Vec<String>),
    /// A rebuild or a replica of the volume has failed on the disk, which is not used again before this time.
    RebuildFailed(Timestamp),
    /// Too little free space would remain.
    DiskFull {
        /// Current free space.
        available: i64,
        /// Minimum free space.
        keep_free: i64,
    },
    /// The replica is larger than the disk, so it could never be written in full.
    DiskTooSmall {
        /// Capacity of the disk.
        capacity: i64,
    },
    /// An automatic move would take the disk above the pressure threshold.
    DiskUnderPressure,
    /// The limit of the promised space would be exceeded.
    DiskOverCommitted {
        /// Currently scheduled space.
        scheduled: i64,
        /// Maximum schedulable space.
        limit: i64,
    },
    /// The disk lacks space for this reason, but erasing its trash may free an unknown amount.
    SharedTrash(Box<Refusal>),
}

impl Refusal {
    fn is_about_space(&self) -> bool {
        matches!(
            self,
            Self::DiskFull { .. } | Self::DiskTooSmall { .. } | Self::DiskOverCommitted { .. } | Self::SharedTrash(_)
        )
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::NodeDeleting => write!(f, "being removed"),
            Refusal::NodeNotReady => write!(f, "not ready"),
            Refusal::NodeUnreachable(from) => write!(f, "unreachable from node {from}"),
            Refusal::NodeSchedulingDisabled => write!(f, "scheduling is disabled"),
            Refusal::NodeTagsMissing(tags) => write!(f, "lacking the tags {}", tags.join(", ")),
            Refusal::NodeHoldsReplica | Refusal::DiskHoldsReplica => write!(f, "already holding a replica"),
            Refusal::ZoneHoldsReplica(zone) if zone.is_empty() => {
                write!(f, "without a zone, like a node that holds a replica")
            }
            Refusal::ZoneHoldsReplica(zone) => write!(f, "in zone {zone}, which holds a replica"),
            Refusal::OutsideZone(zone) => write!(f, "outside zone {zone}"),
            Refusal::NodeNotLocal => write!(f, "not serving the volume"),
            Refusal::SharedTrash(why) => {
                write!(f, "{why} (deleted volumes share snapshots with live ones, so `addax trash rm` may free more)")
            }
            Refusal::NoDisk => write!(f, "without a disk"),
            Refusal::DiskSchedulingDisabled => write!(f, "scheduling is disabled"),
            Refusal::DiskNotReady(why) => write!(f, "unusable ({why})"),
            Refusal::DiskTagsMissing(tags) => write!(f, "lacking the tags {}", tags.join(", ")),
            Refusal::RebuildFailed(until) => write!(f, "a replica failed there; the next attempt is at {until:.0}"),
            Refusal::DiskFull { available, keep_free } => {
                write!(f, "{} free, of which {} must stay free", bytes(*available), bytes(*keep_free))
            }
            Refusal::DiskTooSmall { capacity } => write!(f, "a capacity of only {}", bytes(*capacity)),
            Refusal::DiskUnderPressure => write!(f, "nearly full"),
            Refusal::DiskOverCommitted { scheduled, limit } => {
                write!(f, "{} of the limit of {} promised", bytes(*scheduled), bytes(*limit))
            }
        }
    }
}

/// A rejected node or disk, with the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// The node.
    pub node: String,
    /// The disk, if the rejection applies to one disk only.
    pub disk: Option<String>,
    /// The reason.
    pub reason: Refusal,
}

impl Refused {
    pub(crate) fn node(node: &str, reason: Refusal) -> Self {
        Self { node: node.to_owned(), disk: None, reason }
    }

    pub(crate) fn disk(node: &str, disk: &str, reason: Refusal) -> Self {
        Self { node: node.to_owned(), disk: Some(disk.to_owned()), reason }
    }

    fn place(&self) -> String {
        match &self.disk {
            None => self.node.clone(),
            Some(disk) => format!("{}/{disk}", self.node),
        }
    }
}

/// A replica cannot be expanded on its disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InsufficientSpace {
    /// Name of the replica.
    pub copy: String,
    /// Its size, in bytes.
    pub from: i64,
    /// The requested size, in bytes.
    pub size: i64,
    /// Why its disk was rejected.
    pub refused: Refused,
}

impl InsufficientSpace {
    /// Whether the disk is too small, rather than temporarily unavailable.
    pub fn is_lasting(&self) -> bool {
        self.refused.reason.is_about_space()
    }
}

impl fmt::Display for InsufficientSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let more = bytes(self.size.saturating_sub(self.from));
        write!(
            f,
            "replica {} has no space for {more} more on {}: {}",
            self.copy,
            self.refused.place(),
            self.refused.reason
        )
    }
}

/// No disk is eligible for the replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unschedulable {
    /// Size of the replica, in bytes.
    pub size: i64,
    /// Whether the replica also needs space for the restore point of a standby volume.
    pub standby: bool,
    /// The reason for each rejected node or disk.
    pub refusals: Vec<Refused>,
}

impl Unschedulable {
    /// Whether a disk was rejected only because it lacks space.
    pub fn is_about_space(&self) -> bool {
        self.refusals.iter().any(|refused| refused.reason.is_about_space())
    }
}

/// Maximum number of nodes or disks that a message names per reason.
const NAMED_PLACES_MAX: usize = 4;

impl fmt::Display for Unschedulable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let point =
            if self.standby { " and a restore point of the same size, which a standby volume needs" } else { "" };
        write!(f, "no eligible disk for a replica of {}{point}: ", bytes(self.size))?;
        if self.refusals.is_empty() {
            return write!(f, "there are no nodes");
        }
        let mut by_reason: BTreeMap<&Refusal, Vec<String>> = BTreeMap::new();
        for refused in &self.refusals {
            by_reason.entry(&refused.reason).or_default().push(refused.place());
        }
        for (index, (reason, places)) in by_reason.iter().enumerate() {
            if index > 0 {
                write!(f, "; ")?;
            }
            let named = places.iter().take(NAMED_PLACES_MAX).cloned().collect::<Vec<_>>().join(", ");
            write!(f, "{named}")?;
            if places.len() > NAMED_PLACES_MAX {
                write!(f, " and {} more", places.len() - NAMED_PLACES_MAX)?;
            }
            write!(f, ": {reason}")?;
        }
        Ok(())
    }
}
