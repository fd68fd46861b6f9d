//! States and reasons in responses and events, with their strings on the wire.

use serde::{Deserialize, Serialize};

/// Defines an enum of strings. Any string that is not listed is read as `Unknown`.
macro_rules! wire_enum {
    ($(#[$doc:meta])* $name:ident { $($(#[$about:meta])* $variant:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
        pub enum $name {
            $($(#[$about])* #[serde(rename = $text)] $variant,)*
            /// A value that is absent, or that this version does not know. The engine never sends it.
            #[default]
            #[serde(other, rename = "unknown")]
            Unknown,
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(match self {
                    $(Self::$variant => $text,)*
                    Self::Unknown => "unknown",
                })
            }
        }
    };
}

wire_enum! {
    /// The lifecycle state of a mirror.
    MirrorState {
        Open = "open",
        Closing = "closing",
        Closed = "closed",
        Stopped = "stopped",
    }
}

wire_enum! {
    /// The state of a leg. A mirror's status reports only `InSync`, `Rebuilding` and `Lost`; the others occur in events.
    LegState {
        InSync = "in_sync",
        Rebuilding = "rebuilding",
        Lost = "lost",
        Hung = "hung",
        Slow = "slow",
        Fast = "fast",
        Back = "back",
        RolledBack = "rolled_back",
        Out = "out",
    }
}

wire_enum! {
    /// The state of a scrub.
    ScrubState {
        Running = "running",
        Over = "over",
    }
}

wire_enum! {
    /// The category of the failure for which a replica left a mirror.
    FailureCause {
        OutOfSpace = "out_of_space",
        ConnectionLost = "connection_lost",
        Unresponsive = "unresponsive",
        IoError = "io_error",
        DataLost = "data_lost",
        NoSource = "no_source",
        OperationMissed = "operation_missed",
        Slow = "slow",
    }
}

wire_enum! {
    /// Whether a corrupted range was repaired, is intact on no replica, differs with no way to choose a replica, or was
    /// accepted unverified after a power loss.
    CorruptionOutcome {
        Repaired = "repaired",
        Lost = "lost",
        Undecided = "undecided",
        Accepted = "accepted",
    }
}

wire_enum! {
    /// Why a membership update is needed. See [`mirror_core::UpdateReason`].
    UpdateReason {
        Leave = "leave",
        StartRebuild = "start_rebuild",
        AbandonRebuild = "abandon_rebuild",
        Confirm = "confirm",
        Join = "join",
        Snapshot = "snapshot",
        Revert = "revert",
        Expand = "expand",
        MinInSync = "min_in_sync",
        Close = "close",
    }
}

impl From<&mirror_core::UpdateReason> for UpdateReason {
    fn from(reason: &mirror_core::UpdateReason) -> Self {
        use mirror_core::UpdateReason as Core;
        match reason {
            Core::Leave => Self::Leave,
            Core::StartRebuild => Self::StartRebuild,
            Core::AbandonRebuild => Self::AbandonRebuild,
            Core::Confirm => Self::Confirm,
            Core::Join => Self::Join,
            Core::Snapshot => Self::Snapshot,
            Core::Revert => Self::Revert,
            Core::Expand => Self::Expand,
            Core::MinInSync => Self::MinInSync,
            Core::Close => Self::Close,
        }
    }
}

wire_enum! {
    /// Why a leg was dropped. See [`mirror_core::DropReason`].
    DropReason {
        Lost = "lost",
        WriteFailed = "write_failed",
        Unusable = "unusable",
        CacheLost = "cache_lost",
        RolledBack = "rolled_back",
        MetaFailed = "meta_failed",
        CopyFailed = "copy_failed",
        NoSource = "no_source",
        SnapshotMissed = "snapshot_missed",
        RevertMissed = "revert_missed",
        Slow = "slow",
        Removed = "removed",
        Stopped = "stopped",
        Rejected = "rejected",
    }
}

impl From<&mirror_core::DropReason> for DropReason {
    fn from(reason: &mirror_core::DropReason) -> Self {
        use mirror_core::DropReason as Core;
        match reason {
            Core::Lost => Self::Lost,
            Core::WriteFailed(_) => Self::WriteFailed,
            Core::Unusable(_) => Self::Unusable,
            Core::CacheLost => Self::CacheLost,
            Core::RolledBack => Self::RolledBack,
            Core::MetaFailed(_) => Self::MetaFailed,
            Core::CopyFailed(_) => Self::CopyFailed,
            Core::NoSource | Core::CannotMarkLost(_) => Self::NoSource,
            Core::SnapshotMissed => Self::SnapshotMissed,
            Core::RevertMissed => Self::RevertMissed,
            Core::Slow => Self::Slow,
            Core::Removed => Self::Removed,
            Core::Stopped => Self::Stopped,
            Core::Refused => Self::Rejected,
        }
    }
}

wire_enum! {
    /// Why a `mirror_state` event was sent. See [`mirror_core::StopReason`] and [`mirror_core::Event`].
    StateReason {
        Closing = "closing",
        Closed = "closed",
        Fenced = "fenced",
        Superseded = "superseded",
        CacheLost = "cache_lost",
        RolledBack = "rolled_back",
        CloseFailed = "close_failed",
        Reverted = "reverted",
        ExpansionBlocked = "expansion_blocked",
        LegLost = "leg_lost",
        LegHung = "leg_hung",
        LegSlow = "leg_slow",
        LegFast = "leg_fast",
        LegBack = "leg_back",
        Suspect = "suspect",
        VerdictNeeded = "verdict_needed",
        VerdictWaitEnded = "verdict_wait_ended",
        RecordBehind = "record_behind",
        RecordCaughtUp = "record_caught_up",
        Frozen = "frozen",
        Thawed = "thawed",
        ReadFailed = "read_failed",
        Corruption = "corruption",
        Scrubbed = "scrubbed",
        RangeRepaired = "range_repaired",
        Checkpointed = "checkpointed",
        ConfigChanged = "config_changed",
        UpdateUnknown = "update_unknown",
        RebuildStarted = "rebuild_started",
        Joined = "joined",
        Resynced = "resynced",
        /// The resync needs only the writes that were in flight.
        ResyncNarrowed = "resync_narrowed",
        MetaFailed = "meta_failed",
        MetaFull = "meta_full",
        RemoveRejected = "remove_rejected",
    }
}

impl From<&mirror_core::StopReason> for StateReason {
    fn from(reason: &mirror_core::StopReason) -> Self {
        use mirror_core::StopReason as Core;
        match reason {
            Core::Fenced { .. } => Self::Fenced,
            Core::Superseded { .. } => Self::Superseded,
            Core::CacheLost { .. } => Self::CacheLost,
            Core::RolledBack { .. } => Self::RolledBack,
            Core::CloseFailed { .. } => Self::CloseFailed,
            Core::Reverted => Self::Reverted,
            Core::ExpansionBlocked => Self::ExpansionBlocked,
        }
    }
}

impl From<&mirror_core::Event> for StateReason {
    fn from(event: &mirror_core::Event) -> Self {
        use mirror_core::Event as Core;
        match event {
            Core::LegLost { .. } => Self::LegLost,
            Core::LegHung { .. } => Self::LegHung,
            Core::LegSlow { .. } => Self::LegSlow,
            Core::LegFast { .. } => Self::LegFast,
            Core::LegBack { .. } => Self::LegBack,
            Core::Suspect => Self::Suspect,
            Core::VerdictNeeded { .. } => Self::VerdictNeeded,
            Core::VerdictWaitEnded => Self::VerdictWaitEnded,
            Core::RecordBehind => Self::RecordBehind,
            Core::RecordCaughtUp => Self::RecordCaughtUp,
            Core::Frozen => Self::Frozen,
            Core::Thawed => Self::Thawed,
            Core::ReadFailed { .. } => Self::ReadFailed,
            Core::Rot { .. } => Self::Corruption,
            Core::Scrubbed => Self::Scrubbed,
            Core::RangeRepaired { .. } => Self::RangeRepaired,
            Core::Checkpointed => Self::Checkpointed,
            Core::RolledBack { .. } => Self::RolledBack,
            Core::ConfigChanged { .. } => Self::ConfigChanged,
            Core::UpdateUnknown { .. } => Self::UpdateUnknown,
            Core::RebuildStarted { .. } => Self::RebuildStarted,
            Core::Joined { .. } => Self::Joined,
            Core::Resynced => Self::Resynced,
            Core::ResyncNarrowed { .. } => Self::ResyncNarrowed,
            Core::MetaFailed { .. } => Self::MetaFailed,
            Core::MetaFull { .. } => Self::MetaFull,
            Core::RemoveRefused { .. } => Self::RemoveRejected,
        }
    }
}

wire_enum! {
    /// A feature that only some data planes have.
    Capability {
        /// The target that serves hosts can require TLS from individual hosts.
        HostTls = "hostTls",
        /// An engine image can replace the binary.
        EngineImages = "engineImages",
        /// NVMe drives can be used through a userspace PCIe driver.
        Pci = "pci",
        /// Hosts can connect over NVMe/RDMA.
        Rdma = "rdma",
        /// The reactors use io_uring. Without it, they use epoll and disk threads.
        IoUring = "ioUring",
        /// Lvols can be droppable. A data plane of version 0.2 lacks this.
        DroppableLvols = "droppableLvols",
        /// A volume can use several reactors. A data plane of version 0.2 lacks this.
        Lanes = "lanes",
    }
}
