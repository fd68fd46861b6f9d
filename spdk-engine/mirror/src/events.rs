//! Inputs, actions, results and reasons of the mirror state machine.
//!
//! These plain values are the entire interface between the mirror and its driver (the engine's bdev or the simulator).
//!
//! *Driver requirements.*
//! - Perform actions in the given order, feed every outcome back as an input, and call from one thread at a time.
//! - Complete every [`Action::LegIo`] with exactly one [`Input::LegDone`] while its leg is up. When a connection is
//!   lost, one [`Input::LegLost`] may replace the completions of all its in-flight I/O, whose buffers must not be
//!   accessed afterwards. The mirror ignores `LegDone` for unknown I/O.
//! - Report in `LegBack` whether the replica's boot ID has changed since its activation or its last session, because it
//!   may then have lost unflushed writes. If a replica is activated but not yet connected, open the mirror with its leg
//!   marked as down.
//! - Send [`Input::LegBack`] only for a new session, after the replica has ended and drained the old one (single
//!   session, rule 13).
//! - After [`Action::LegDrop`], close the connection and complete its I/O (`LegDone` with any result, or one
//!   `LegLost`). Only then may the leg ID be reused.
//! - Capture the payload of a host write once, before `Input::Host` (stable payload, rule 4). Keep it until every
//!   `LegIo` that refers to it has completed, which may be after `HostDone` if a leg was dropped.
//! - Append every [`Action::Update`] to a durable [`crate::UpdateLog`], in order, and report that with
//!   [`Input::UpdateLogged`]. Only then send it to the membership store. Logging must not wait for the response to an
//!   earlier update (a majority keeps serving, rule 33). A driver that keeps no log omits `UpdateLogged`, and every
//!   ejection then needs the store. An update may be skipped entirely once a later one has been requested.
//! - Complete the latest `Update` with one [`Input::UpdateAnswer`] within the driver's own timeout. Report a timeout as
//!   [`UpdateOutcome::Unknown`]. The mirror ignores responses to earlier requests.
//! - After [`Event::VerdictNeeded`], either provide an [`Input::Verdict`] or close the mirror to move the volume (the
//!   faulty side leaves, rule 34).
//! - After [`Event::Checkpointed`], merge the checkpoints of [`crate::Mirror::record`] into the membership record, and
//!   retry until that succeeds. When the mirror has stopped or closed, either merge its checkpoints in the same way or
//!   pass them to the next opener (rollback detection, rule 24).
//! - Read the clock for an input only after all earlier inputs have arrived. An engine that was suspended after it read
//!   the clock must not complete a read based on that outdated time (read lease, rule 16).
//! - Complete a metadata write only when it is durable (force unit access, or a subsequent flush). Complete `MetaIo`
//!   like `LegIo`, except that a successful read uses [`Input::MetaRead`].
//! - Pass every flush to the replica, even if its disk has no volatile cache, because it makes checksums durable.
//! - Send every write with its note ([`crate::Mirror::note_of`]).
//! - Hash all legs with the same key, which is generated for each rebuild and never exposed to hosts. Equal hashes then
//!   imply equal blocks. First compute unknown checksums if [`crate::Mirror::restores_checksums`] says so.
//! - If a write of [`Payload::Copy`] runs out of space, still write every block that can be written. Report
//!   [`LegError::NoSpace`] only if a block that could not be written differs from the new data (out of space, rule 27).
//!   Otherwise have the replica compute the unknown checksums of the range.
//! - Report [`LegError::Unreadable`] only for a read of data, and only if the rest of the disk works. Return an
//!   unreadable block of a metadata area as [`crate::format::UNREADABLE_BLOCK`] (drives fail in parts, rule 35).
//! - Time out a hung transport and report it as `LegLost`. The mirror itself detects a hung disk behind a live
//!   transport and requests [`Action::LegReset`].

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::format::MetaError;
use crate::membership::record::{
    Config, ConfigNumber, ConfigVersion, Head, HeadId, ReplicaId, SnapshotId, TreeVersion,
};
use crate::membership::verdict::Verdict;
use crate::mirror::params::Settings;
use crate::rollback::Rollback;
use crate::write_table::TableOp;

/// Time in nanoseconds on a monotonic clock that keeps running while the machine is suspended (read lease, rule 16).
/// Only differences are meaningful.
pub type Nanos = u64;

/// ID of a leg (a connection to one replica). The driver chooses it below [`crate::LEGS_MAX`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LegId(pub u32);

/// ID of a host command. The driver chooses it to be unique among in-flight commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostId(pub u64);

/// ID of an I/O on a leg. The mirror chooses it and never reuses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IoId(pub u64);

/// ID of a membership update. The mirror chooses it and never reuses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UpdateId(pub u64);

/// Index of one of the copy buffers (`copy_window_blocks` each), below [`crate::Mirror::copy_slots`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CopySlot(pub u32);

/// Identifies one I/O on one leg.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LegIo {
    /// The leg that performs the I/O.
    pub leg: LegId,
    /// The ID that the mirror gave to the I/O.
    pub io: IoId,
}

/// A range of consecutive logical blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct BlockRange {
    /// The address of the first block.
    pub lba: u64,
    /// The number of blocks.
    pub blocks: u32,
}

impl BlockRange {
    /// The range of a command that addresses no blocks, such as a flush.
    pub const EMPTY: Self = Self { lba: 0, blocks: 0 };
    /// The range that a probe reads.
    pub const PROBE: Self = Self { lba: 0, blocks: 1 };

    /// Returns the address after the last block.
    pub(crate) fn end(self) -> u64 {
        self.lba + u64::from(self.blocks)
    }
}

/// I/O operation of a host or a leg.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
// `repr(u8)` gives the discriminant its own byte. Otherwise the compiler packs it into `fua`, and each of the dozen
// comparisons per write takes several instructions.
#[repr(u8)]
pub enum Op {
    /// Read.
    Read,
    /// Write; with `fua` it is durable when it is acknowledged.
    Write {
        /// Force unit access.
        fua: bool,
    },
    /// Make all completed writes durable. Has no range.
    Flush,
    /// Deallocate; the blocks read as zeroes afterwards (zeroed reads, rule 5).
    Unmap,
    /// Write zeroes.
    WriteZeroes,
    /// Mark the blocks as lost, so that reads fail until they are overwritten (drives fail in parts, rule 35). Only the
    /// mirror issues this operation. A leg that does not support it fails with [`LegError::Other`].
    WriteUncorrectable,
    /// Succeed if the replica knows the checksums of all blocks that it stores, and otherwise fail with
    /// [`LegError::Unverified`]. A replica without checksums fails with [`LegError::Other`].
    CheckChecksums,
    /// Compute the checksums that the replica does not know. Only the mirror issues this operation, and ignores its result.
    ComputeChecksums,
    /// Replace the checksums that do not match the replica's data, and then read. A replica without checksums only reads.
    /// Only the mirror issues this operation, for checksums that a power loss may have left outdated.
    AcceptAndRead,
}

impl Op {
    /// Whether the command changes blocks.
    #[must_use]
    pub fn changes_blocks(self) -> bool {
        matches!(self, Op::Write { .. } | Op::Unmap | Op::WriteZeroes | Op::WriteUncorrectable)
    }
}

/// Operation on a leg's metadata area, in blocks of [`crate::format::META_BLOCK_BYTES`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MetaOp {
    /// Read blocks.
    Read {
        /// First block.
        block: u64,
        /// Number of blocks.
        blocks: u32,
    },
    /// Write blocks durably.
    Write {
        /// First block.
        block: u64,
        /// The bytes of one or more whole blocks.
        data: Arc<[u8]>,
    },
}

/// Data buffer of an I/O on a leg.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Payload {
    /// The buffer of this host command. For operations without data, the ID only identifies the command. A read
    /// may cover a part of the command's range, and then fills the corresponding part of the buffer.
    Host(HostId),
    /// A copy buffer.
    Copy(CopySlot),
    /// One block whose content is ignored. The driver provides a separate buffer for each such read.
    Probe,
    /// No data. Used for the flushes that the mirror itself issues, and for its other operations without data.
    None,
}

/// Why an I/O on a leg failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
pub enum LegError {
    /// The connection is lost; whether the replica executed the I/O is unknown.
    #[error("connection lost")]
    Gone,
    /// The disk failed the I/O, and may be failing as a whole.
    #[error("media error")]
    Media,
    /// The disk works, but at least one block of the range cannot be read or does not match its checksum (rule 35).
    #[error("unreadable block")]
    Unreadable,
    /// The replica does not know the checksum of at least one block. Only [`Op::CheckChecksums`] fails in this way.
    #[error("unknown checksum")]
    Unverified,
    /// The replica rejected the session because a newer epoch exists.
    #[error("fenced by a newer epoch")]
    Fenced,
    /// The disk has no free space.
    #[error("no space")]
    NoSpace,
    /// Any other definite failure.
    #[error("other error")]
    Other,
}

/// Why a host command failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
pub enum HostError {
    /// This engine no longer owns the volume. The outcome is unknown, and the host should retry on another path.
    #[error("path gone")]
    PathGone,
    /// No in-sync replica could read or write these blocks.
    #[error("media error")]
    Media,
    /// Too few replicas have space for the change (out of space, rule 27). The blocks hold what they held before, or
    /// part of the new data.
    #[error("no space")]
    NoSpace,
    /// The range is empty or reaches beyond the end of the volume.
    #[error("out of range")]
    OutOfRange,
    /// More commands in flight than `max_inflight`: retry.
    #[error("too many commands in flight")]
    Busy,
    /// The device is being closed: retry on another path.
    #[error("closing")]
    Closing,
}

impl HostError {
    /// Whether the host should send the same command again, on this or on another path.
    #[must_use]
    pub fn is_retryable(self) -> bool {
        matches!(self, HostError::PathGone | HostError::Busy | HostError::Closing)
    }
}

/// Result of a host command.
pub type HostResult = Result<(), HostError>;

/// Response of the membership store to a membership update.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "there is one for each membership update, and it is not stored")]
pub enum UpdateOutcome {
    /// The proposed record was stored.
    Committed,
    /// The stored record did not have the expected version.
    Refused {
        /// The stored record.
        current: Config,
    },
    /// The outcome is unknown because the request timed out or the connection failed.
    Unknown,
}

/// Reason why a leg is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DropReason {
    /// The leg did not reconnect within the grace window.
    Lost,
    /// The leg failed a write that succeeded on other legs.
    WriteFailed(LegError),
    /// The leg repeatedly failed probes with errors that do not confirm the read lease (rule 16).
    Unusable(LegError),
    /// The replica's disk lost acknowledged writes that were not flushed (acknowledgement, rule 1).
    CacheLost,
    /// The replica was restored to an earlier image (rollback detection, rule 24).
    RolledBack,
    /// The replica's metadata area cannot be read or written.
    MetaFailed(LegError),
    /// Copying to the replica failed.
    CopyFailed(LegError),
    /// No in-sync replica could read the blocks to copy.
    NoSource,
    /// These blocks are lost, and the replica cannot record that (drives fail in parts, rule 35).
    CannotMarkLost(BlockRange),
    /// The replica failed to take a snapshot that the other in-sync replicas have (consistent snapshots, rule 19).
    SnapshotMissed,
    /// The replica could not create the new head of a revert (consistent snapshots, rule 19).
    RevertMissed,
    /// The replica is persistently slower than its peers (the faulty side leaves, rule 34).
    Slow,
    /// The driver requested the removal.
    Removed,
    /// The engine stopped or closed.
    Stopped,
    /// `AddLeg` was rejected: the leg ID is invalid or in use, the replica is already in sync or has a leg, or the
    /// volume is being expanded or closed.
    Refused,
}

/// Reason for a membership update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum UpdateReason {
    /// Replicas leave the in-sync set (record before acknowledgement, rule 6).
    Leave,
    /// Replicas start rebuilding (monotonic configuration, rule 8).
    StartRebuild,
    /// Replicas stop rebuilding without having joined (monotonic configuration, rule 8).
    AbandonRebuild,
    /// A rebuilt replica joins (safe join, rule 10).
    Join,
    /// All in-sync replicas have taken a snapshot (consistent snapshots, rule 19).
    Snapshot,
    /// The volume is reverted to a snapshot (delta rebuild, rule 9; consistent snapshots, rule 19).
    Revert,
    /// The volume is expanded (atomic expansion, rule 20).
    Expand,
    /// `minInSync` changes (record before acknowledgement, rule 6).
    MinInSync,
    /// The volume is closed cleanly.
    Close,
    /// Nothing changes. The response shows that the store is available for an ejection that needs it (rule 34).
    Confirm,
}

/// Reason why an expansion failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ExpandError {
    /// The requested size does not exceed the current size.
    #[error("num_blocks must be larger than the current size of {size_blocks} blocks")]
    NotLarger {
        /// Current size in blocks.
        size_blocks: u64,
    },
    /// No metadata layout supports the requested size.
    #[error("num_blocks is {num_blocks}, which exceeds the largest size that the metadata layout supports")]
    Layout {
        /// Requested size in blocks.
        num_blocks: u64,
    },
    /// A resync is in progress.
    #[error("replicas are still being resynchronized after an unclean shutdown ({regions} regions): try again later")]
    Unequal {
        /// Number of dirty regions left.
        regions: u32,
    },
    /// A rebuild is in progress.
    #[error("a replica is being rebuilt: try again later")]
    Rebuilding,
    /// Another operation is in progress.
    #[error("a snapshot, a revert or another expansion is in progress: try again later")]
    Busy,
    /// Not all in-sync replicas were expanded.
    #[error("replicas {missing:?} have not been expanded to the new size")]
    NotExpanded {
        /// In-sync replicas that are too small.
        missing: BTreeSet<ReplicaId>,
    },
    /// The pause of host writes timed out before the membership update was sent.
    #[error("the expansion exceeded the time limit for pausing host writes")]
    TooSlow,
    /// An in-sync replica reconnected, and may have been rolled back to its old size (rollback detection, rule 24).
    #[error("a replica reconnected during the expansion, so its size must be checked again: try again later")]
    Reconnected,
    /// An in-sync replica could not flush.
    #[error("an in-sync replica could not flush: {0}")]
    Flush(LegError),
    /// The volume is being closed, or is closed.
    #[error("the volume is being closed")]
    Closing,
    /// The engine stopped. The next open shows whether the new size was recorded.
    #[error("the engine stopped during the expansion")]
    Stopped,
}

/// Reason why a snapshot failed. The caller must delete any snapshots that replicas have taken under its ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// A resync is in progress.
    #[error("replicas are still being resynchronized after an unclean shutdown ({regions} regions): try again later")]
    Unequal {
        /// Number of dirty regions left.
        regions: u32,
    },
    /// An in-sync replica has reconnected, and may have been restored to an image without the snapshot (rule 24).
    #[error("a replica reconnected while the snapshot was being taken; try again")]
    Reconnected,
    /// Another snapshot is in progress.
    #[error("snapshot {other} is being taken: try again when it has finished")]
    Busy {
        /// The snapshot in progress.
        other: SnapshotId,
    },
    /// The volume is being reverted.
    #[error("the volume is being reverted to head {head}")]
    Reverting {
        /// The new head.
        head: HeadId,
    },
    /// The volume is being expanded.
    #[error("the volume is being expanded: try again later")]
    Expanding,
    /// The pause of host writes timed out before the snapshot was complete.
    #[error("the snapshot exceeded the time limit for pausing host writes")]
    TooSlow,
    /// The pause of host writes timed out while in-sync replicas could not receive I/O.
    #[error("the in-sync replicas {replicas:?} are unavailable: check their nodes and disks, and try again")]
    Unavailable {
        /// In-sync replicas that are disconnected or have failed.
        replicas: Vec<ReplicaId>,
    },
    /// No snapshot with this ID is in progress. It may have timed out.
    #[error("the snapshot is not in progress; it may have timed out")]
    NotHeld,
    /// No in-sync replica took the snapshot.
    #[error("no in-sync replica took the snapshot")]
    NoReplicaTookSnapshot,
    /// The replicas that missed the snapshot cannot leave the in-sync set.
    #[error("replicas {missed:?} did not take the snapshot, and the in-sync set would be too small without them")]
    MayNotShrink {
        /// Replicas that missed the snapshot.
        missed: Vec<ReplicaId>,
    },
    /// The last in-sync replica could not flush.
    #[error("the last in-sync replica could not flush: {0}")]
    Flush(LegError),
    /// The driver aborted the snapshot.
    #[error("the snapshot was aborted")]
    Aborted,
    /// The volume is being closed, or is closed.
    #[error("the volume is being closed")]
    Closing,
    /// The engine stopped. The snapshot may or may not have been recorded.
    #[error("the engine stopped during the snapshot")]
    Stopped,
}

/// Reason why a revert failed. The caller must delete any heads that replicas have created under the new ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RevertError {
    /// An in-sync replica has reconnected, and may have been restored to an image without the new head (rule 24).
    #[error("a replica reconnected while the volume was being reverted; try again")]
    Reconnected,
    /// Hosts are using the volume.
    #[error("{commands} host commands are in flight: detach all hosts first")]
    HostsActive {
        /// Number of in-flight commands.
        commands: u32,
    },
    /// Another operation is in progress.
    #[error("{other} is in progress: only one snapshot or revert can run at a time")]
    Busy {
        /// The snapshot or head of that operation.
        other: String,
    },
    /// The revert timed out before the membership update was sent.
    #[error("the revert timed out")]
    TooSlow,
    /// No revert with this ID is in progress.
    #[error("the revert is not in progress; it may have timed out")]
    NotReady,
    /// No in-sync replica has the new head.
    #[error("no in-sync replica holds the snapshot")]
    NoReplicaHasSnapshot,
    /// The replicas without the new head cannot leave the in-sync set.
    #[error("replicas {missed:?} cannot be reverted, and the in-sync set would be too small without them")]
    MayNotShrink {
        /// Replicas without the new head.
        missed: Vec<ReplicaId>,
    },
    /// The driver aborted the revert.
    #[error("the revert was aborted")]
    Aborted,
    /// The volume is being closed, or is closed.
    #[error("the volume is being closed")]
    Closing,
    /// The engine stopped. The new head may or may not have been recorded.
    #[error("the engine stopped during the revert")]
    Stopped,
}

/// Reason why the mirror stopped permanently.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StopReason {
    /// A replica rejected the session because a newer epoch exists.
    Fenced {
        /// The leg.
        leg: LegId,
    },
    /// The stored membership record belongs to another engine, epoch or lineage.
    Superseded {
        /// Version of the stored record.
        current: ConfigVersion,
    },
    /// A replica that cannot leave the in-sync set lost acknowledged writes (acknowledgement, rule 1).
    CacheLost {
        /// The leg.
        leg: LegId,
    },
    /// An in-sync replica that cannot leave was rolled back (rule 24). The volume is to be opened again.
    RolledBack {
        /// The replica's leg.
        leg: LegId,
    },
    /// A close needs a replica that may not be ejected: the last in-sync replica could not flush, half or more are
    /// unreachable (the faulty side leaves, rule 34), or the in-sync set is at its minimum. The record stays unclean.
    CloseFailed {
        /// The leg.
        leg: LegId,
    },
    /// The volume was reverted, so the replicas are serving an obsolete head. The volume must be reopened.
    Reverted,
    /// An expansion whose size is recorded waits for a failed replica that cannot leave before another one has joined. The
    /// volume must be reopened, which completes the expansion.
    ExpansionBlocked,
}

/// Outcome of an attempt to repair corrupt blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum CorruptionOutcome {
    /// The blocks were rewritten from another in-sync replica.
    Repaired,
    /// No in-sync replica has the correct data. Reads fail until the blocks are overwritten.
    Lost,
    /// The replicas differ, and no checksum identifies the correct one.
    Undecided,
    /// The blocks awaited a resync and matched their checksums on no source, as is expected after a power loss. This
    /// replica's data was accepted unverified.
    Accepted,
}

/// Notification for logs, metrics and conditions. Only [`Event::Checkpointed`] and [`Event::VerdictNeeded`] require
/// the driver to act.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A leg lost its connection, and the grace window has started.
    LegLost {
        /// The leg.
        leg: LegId,
    },
    /// A connected leg has stopped responding while its peers still respond. Its connection is reset.
    LegHung {
        /// The leg.
        leg: LegId,
    },
    /// A leg is persistently slower than its peers (rule 34). It is ejected if the volume does not need it.
    LegSlow {
        /// The leg.
        leg: LegId,
        /// Its mean latency.
        latency_ns: Nanos,
        /// The mean latency with which it was compared.
        peers_ns: Nanos,
    },
    /// A slow leg that had to stay is no longer slow.
    LegFast {
        /// The leg.
        leg: LegId,
    },
    /// A leg has reconnected, and its I/O is being replayed.
    LegBack {
        /// The leg.
        leg: LegId,
        /// Number of replayed I/Os.
        replayed: u32,
    },
    /// Most in-sync replicas were lost together. The engine suspects its own connectivity and applies the long grace
    /// window. If all are lost, it ejects none (failure detection, rule 12).
    Suspect,
    /// Half or more of the in-sync replicas are unreachable (rule 34). Replaces any earlier round.
    VerdictNeeded {
        /// The round to name in [`Input::Verdict`].
        round: u64,
        /// The unreachable replicas.
        lost: BTreeSet<ReplicaId>,
    },
    /// No verdict is needed anymore, because replicas have returned or are being ejected.
    VerdictWaitEnded,
    /// An ejection was committed on the superblocks before the membership store confirmed it (rule 33).
    RecordBehind,
    /// The membership store has confirmed every ejection that was committed on the superblocks.
    RecordCaughtUp,
    /// `S` may not shrink further: acknowledgements wait (record before acknowledgement, rule 6).
    Frozen,
    /// Acknowledgements have resumed.
    Thawed,
    /// A read failed on one replica and is retried on another.
    ReadFailed {
        /// The leg.
        leg: LegId,
        /// First block.
        lba: u64,
        /// Number of blocks.
        blocks: u32,
        /// The error.
        error: LegError,
    },
    /// A leg has corrupt or unreadable blocks.
    Rot {
        /// The leg.
        leg: LegId,
        /// First block.
        lba: u64,
        /// Number of blocks.
        blocks: u32,
        /// Outcome of the repair.
        outcome: CorruptionOutcome,
    },
    /// A scrub reached the end of the volume.
    Scrubbed,
    /// A host write failed, and its range was resynchronized on all in-sync replicas.
    RangeRepaired {
        /// First block.
        lba: u64,
        /// Number of blocks.
        blocks: u32,
    },
    /// New checkpoints were confirmed, and the driver must merge them into the membership record.
    Checkpointed,
    /// A replica that reconnected, or that is to be rebuilt, is behind its confirmed checkpoint (rule 24).
    RolledBack {
        /// The evidence.
        rollback: Rollback,
        /// The replica's machine has rebooted since the superblock was written. A replica that ignores flushes may then
        /// be behind because it lost its cache, not because it was rolled back (real flushes, rule 28).
        rebooted: bool,
    },
    /// The committed configuration changed. It may contain ejections that the membership store does not have yet.
    ConfigChanged {
        /// The new record.
        config: Box<Config>,
    },
    /// A membership update has an unknown outcome (rule 7). It is retried until the outcome is known.
    UpdateUnknown {
        /// ID of the update.
        update: UpdateId,
    },
    /// A rebuild has started.
    RebuildStarted {
        /// The leg.
        leg: LegId,
        /// The replica.
        replica: ReplicaId,
    },
    /// A replica joined `S`.
    Joined {
        /// The leg.
        leg: LegId,
        /// The replica.
        replica: ReplicaId,
    },
    /// The resync after an unclean shutdown is complete: no dirty region remains or, without a write-intent bitmap, the
    /// full copy is done and hosts are served.
    Resynced,
    /// The write tables of the replicas have shown which dirty regions can differ (hosts wait for what they touch,
    /// rule 36).
    ResyncNarrowed {
        /// Number of dirty regions before.
        from: u32,
        /// Number of dirty regions now.
        to: u32,
    },
    /// Metadata I/O failed on an in-sync replica that cannot be ejected. The I/O is retried. Acknowledgements
    /// wait until its superblock has the current record.
    MetaFailed {
        /// The leg.
        leg: LegId,
        /// The error.
        error: LegError,
        /// The cause, if the metadata could not be encoded.
        why: Option<MetaError>,
    },
    /// An in-sync replica has no space for a write to its metadata area (out of space, rule 27).
    MetaFull {
        /// The leg.
        leg: LegId,
    },
    /// The driver requested the removal of an in-sync replica that must stay.
    RemoveRefused {
        /// The leg.
        leg: LegId,
    },
}

/// Input to the mirror.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// A host command. For `Flush`, `lba` and `blocks` are ignored.
    Host {
        /// ID of the command.
        id: HostId,
        /// The operation.
        op: Op,
        /// First block.
        lba: u64,
        /// Number of blocks.
        blocks: u32,
    },
    /// An I/O on a leg is done.
    LegDone {
        /// The leg.
        leg: LegId,
        /// ID of the I/O.
        io: IoId,
        /// The result.
        result: Result<(), LegError>,
    },
    /// A read of a leg's metadata area succeeded. A failure is reported with `LegDone`.
    MetaRead {
        /// The leg.
        leg: LegId,
        /// ID of the I/O.
        io: IoId,
        /// The bytes.
        data: Arc<[u8]>,
    },
    /// Starts a scrub at the given block. A scrub in progress is restarted.
    ScrubBegin {
        /// First block. 0 scrubs the whole volume.
        from: u64,
        /// Rate limit in volume bytes per second. 0 adapts the rate to protect host latency.
        bytes_per_s: u64,
    },
    /// Hashes of a leg's blocks, in order. A failed or unsupported request is reported with `LegDone`.
    Hashes {
        /// The leg.
        leg: LegId,
        /// ID of the I/O.
        io: IoId,
        /// [`crate::HASH_BYTES`] for each chunk of `hash_blocks`. The last chunk may be shorter.
        data: Arc<[u8]>,
    },
    /// Successful completion of [`Action::HoleIo`]. A failed or unsupported request is reported with `LegDone`.
    Holes {
        /// The leg.
        leg: LegId,
        /// ID of the I/O.
        io: IoId,
        /// One bit for each chunk of `hole_blocks`, lowest bit first. It is set only if the chunk reads as zeroes.
        map: Arc<[u8]>,
    },
    /// A leg's connection is lost; everything in flight on it has an unknown outcome.
    LegLost {
        /// The leg.
        leg: LegId,
        /// Whether the restart was announced, in which case the longer grace window applies.
        announced: bool,
    },
    /// A leg has a new session of the same epoch; the replica drained the old one first.
    LegBack {
        /// The leg.
        leg: LegId,
        /// The replica's disk may have lost writes that were not flushed (its machine lost power).
        cache_lost: bool,
    },
    /// Reports the boot ID of a leg's replica. Send it after `AddLeg`, and before `LegBack` if the ID has changed.
    LegInstance {
        /// The leg.
        leg: LegId,
        /// See [`crate::ReplicaFacts`].
        instance: String,
    },
    /// Reports that a rebuild target is a clone that already has much of the volume's data, so that only the blocks
    /// whose hashes differ are copied. Send it directly after `AddLeg`.
    LegCloned {
        /// The leg.
        leg: LegId,
    },
    /// All hosts that were attached before this engine opened have detached or restarted.
    HostsDetached,
    /// Replaces the mirror's settings.
    Configure(Settings),
    /// A replica permanently rejected a new session because it was activated for a newer epoch (single session,
    /// rule 13). The mirror stops.
    LegFenced {
        /// The leg.
        leg: LegId,
    },
    /// Response to [`Event::VerdictNeeded`]. Ignored if that round has ended.
    Verdict {
        /// The round.
        round: u64,
        /// The decision.
        verdict: Verdict,
    },
    /// The driver has durably logged a membership update, so the mirror may write it to the superblocks (rule 33).
    UpdateLogged {
        /// ID of the membership update.
        update: UpdateId,
    },
    /// Response of the membership store.
    UpdateAnswer {
        /// ID of the membership update.
        update: UpdateId,
        /// Outcome of the update.
        outcome: UpdateOutcome,
    },
    /// Starts rebuilding a connected replica that is outside `S`.
    AddLeg {
        /// ID of the new leg.
        leg: LegId,
        /// Name of the replica.
        replica: ReplicaId,
        /// Whether the replica is on this node.
        local: bool,
    },
    /// Removes a replica gracefully.
    RemoveLeg {
        /// The leg.
        leg: LegId,
    },
    /// Removes a rebuild target from the record when the mirror has no leg for it. Ignored if the replica has a leg or
    /// is not in `R`.
    Abandon {
        /// The replica.
        replica: ReplicaId,
    },
    /// Starts a snapshot and pauses writes. The response is `SnapshotHeld` or `SnapshotDone`.
    SnapshotBegin {
        /// ID of the snapshot, which must not have been used before.
        id: SnapshotId,
        /// Maximum duration of the pause.
        hold_ns: Nanos,
    },
    /// Reports which replicas have taken the snapshot. The response is `SnapshotDone`.
    SnapshotTaken {
        /// ID of the snapshot.
        id: SnapshotId,
        /// Replicas that have the snapshot.
        replicas: BTreeSet<ReplicaId>,
    },
    /// Aborts a snapshot. Ignored if the snapshot may already be recorded.
    SnapshotAbort {
        /// ID of the snapshot.
        id: SnapshotId,
    },
    /// Expands the volume, pausing writes meanwhile. The response is `ExpandDone`.
    Expand {
        /// New size in blocks.
        num_blocks: u64,
        /// Replicas whose data and metadata areas have been durably expanded.
        grown: BTreeSet<ReplicaId>,
        /// Time limit for sending the membership update.
        hold_ns: Nanos,
    },
    /// Starts a revert to a snapshot. No host may be attached. The response is `RevertReady` or `RevertDone`.
    RevertBegin {
        /// The new head and its parent snapshot. The head ID must not have been used before.
        head: Head,
        /// Time limit for sending the membership update.
        within_ns: Nanos,
    },
    /// Reports which replicas have created the new head alongside their current one. The response is `RevertDone`.
    RevertPrepared {
        /// ID of the new head.
        id: HeadId,
        /// Replicas that have the new head.
        replicas: BTreeSet<ReplicaId>,
    },
    /// Aborts a revert. Ignored if the revert may already be recorded.
    RevertAbort {
        /// ID of the new head.
        id: HeadId,
    },
    /// Closes the mirror: drains in-flight I/O, flushes the replicas and records a clean close.
    Close,
    /// Sets the rate limit of rebuilds.
    CopyLimit {
        /// Bytes per second, or 0 for no limit.
        bytes_per_s: u64,
    },
    /// A part of the driver has not been running, so the I/O in flight says nothing about its legs.
    Suspended,
    /// Time passed (asked for by [`Action::WakeAt`]).
    Tick,
}

/// Request from the mirror to its driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Send an I/O to a leg.
    LegIo {
        /// The leg.
        leg: LegId,
        /// ID of the I/O, to be returned in `LegDone`.
        io: IoId,
        /// The operation.
        op: Op,
        /// First block.
        lba: u64,
        /// Number of blocks.
        blocks: u32,
        /// Data buffer.
        payload: Payload,
    },
    /// Read or write a leg's metadata area, on the same session as its data.
    MetaIo {
        /// The leg.
        leg: LegId,
        /// ID of the I/O, to be returned in `LegDone` or `MetaRead`.
        io: IoId,
        /// The operation.
        op: MetaOp,
    },
    /// Request hashes of a leg's blocks, using a key that is unknown to hosts.
    HashIo {
        /// The leg.
        leg: LegId,
        /// ID of the I/O, to be returned in `LegDone` or `Hashes`.
        io: IoId,
        /// First block.
        lba: u64,
        /// Number of blocks.
        blocks: u32,
    },
    /// Request the unallocated parts of a range from a leg.
    HoleIo {
        /// The leg.
        leg: LegId,
        /// ID of the I/O, to be returned in `LegDone` or `Holes`.
        io: IoId,
        /// At most [`crate::HOLE_MAP_UNITS`] chunks of `hole_blocks`.
        range: BlockRange,
    },
    /// Take or seal the write table of a leg. A replica without one fails with [`LegError::Other`].
    TableIo {
        /// The leg.
        leg: LegId,
        /// ID of the I/O, to be returned in `MetaRead` after a successful take, and otherwise in `LegDone`.
        io: IoId,
        /// The operation.
        op: TableOp,
    },
    /// Complete a host command.
    HostDone {
        /// ID of the command.
        id: HostId,
        /// The result.
        result: HostResult,
    },
    /// Log an update, and request that the membership store replace the record of version `expect` with `next`.
    Update {
        /// ID of the membership update, to be returned in `UpdateAnswer`.
        update: UpdateId,
        /// Expected version of the stored record.
        expect: ConfigVersion,
        /// Number of the latest committed configuration, for [`crate::UpdateLog::append`].
        committed: ConfigNumber,
        /// The new record.
        next: Box<Config>,
        /// Reason for the update.
        reason: UpdateReason,
    },
    /// Take the snapshot now. All in-sync replicas are identical, flushed and quiesced.
    SnapshotHeld {
        /// ID of the snapshot.
        id: SnapshotId,
        /// Replicas that must take the snapshot.
        members: Vec<ReplicaId>,
    },
    /// How a snapshot ended.
    SnapshotDone {
        /// ID of the snapshot.
        id: SnapshotId,
        /// Tree version that includes the snapshot, or the error.
        result: Result<TreeVersion, SnapshotError>,
    },
    /// Create the new head from the snapshot, alongside the current head. No replica joins until the revert ends.
    RevertReady {
        /// ID of the new head.
        id: HeadId,
        /// Replicas that must create the head.
        members: Vec<ReplicaId>,
    },
    /// Result of a revert. On success, `Stopped` follows, and the volume must be reopened with the new head.
    RevertDone {
        /// ID of the new head.
        id: HeadId,
        /// Tree version that includes the new head, or the error.
        result: Result<TreeVersion, RevertError>,
    },
    /// Result of an expansion. On success, the record and every in-sync replica have the new size, and it may be
    /// published to hosts (atomic expansion, rule 20).
    ExpandDone {
        /// Requested size in blocks.
        num_blocks: u64,
        /// Result of the expansion.
        result: Result<(), ExpandError>,
    },
    /// Send `Tick` at this time. Replaces the previous request.
    WakeAt {
        /// The deadline.
        at: Nanos,
    },
    /// Close this connection, abort its in-flight I/O, and reconnect. No `LegLost` is required.
    LegReset {
        /// The leg.
        leg: LegId,
    },
    /// Close this connection and do not reconnect.
    LegDrop {
        /// The leg.
        leg: LegId,
        /// The reason.
        reason: DropReason,
    },
    /// Progress of a rebuild.
    Progress {
        /// The leg.
        leg: LegId,
        /// Blocks copied.
        copied: u64,
        /// Total number of blocks.
        total: u64,
    },
    /// An event to report.
    Event(Event),
    /// The mirror has stopped permanently. All host commands have failed with `PathGone`.
    Stopped {
        /// The reason.
        reason: StopReason,
    },
    /// The mirror has closed cleanly, and all data is flushed. Either the record is marked clean, or the write-intent
    /// bitmap identifies the remaining dirty regions.
    Closed,
}
