//! Condition reasons that one component writes and another one acts on.
//!
//! A condition stores its reason as a string, as Kubernetes conditions do, so that a client can read reasons that it
//! does not know. The string is the name of the variant. Code compares reasons through these enums and never inspects a
//! condition's message.

use std::fmt;

macro_rules! reasons {
    ($($(#[$meta:meta])* enum $name:ident { $($(#[$doc:meta])* $variant:ident,)* })*) => {$(
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name {
            $($(#[$doc])* $variant,)*
        }

        impl $name {
            /// Returns the reason as a condition stores it.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => stringify!($variant),)*
                }
            }

            /// Parses a stored reason. Returns `None` if it is not a variant of this enum.
            pub fn parse(reason: &str) -> Option<Self> {
                match reason {
                    $(stringify!($variant) => Some(Self::$variant),)*
                    _ => None,
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl PartialEq<$name> for String {
            fn eq(&self, reason: &$name) -> bool {
                self == reason.as_str()
            }
        }
    )*};
}

reasons! {
    /// Reason of a node's `Ready` condition.
    enum NodeReason {
        /// The manager and the agent are running.
        Ready,
        /// The node's lease has expired.
        ManagerDown,
        /// The node's agent does not respond.
        AgentDown,
    }

    /// Reason of the `Schedulable` condition of a node or disk that is ready.
    enum SchedulingReason {
        /// New replicas can be scheduled.
        Schedulable,
        /// Scheduling is disabled in the spec.
        Disabled,
        /// Scheduling is disabled, and the replicas are being evicted.
        Evicting,
    }

    /// Reason of a disk's conditions. The agent reports most of these; the manager copies them to the Node.
    enum DiskReason {
        /// The disk can be used.
        Ready,
        /// The agent is opening the disk.
        Starting,
        /// The agent is formatting the device.
        Formatting,
        /// The device could not be formatted.
        FormatFailed,
        /// The device holds an lvstore, which is used once its UUID is recorded in the status.
        LvstoreFound,
        /// The device holds no lvstore, and formatting was not requested.
        NoLvstore,
        /// The device holds other data.
        NotEmpty,
        /// The data plane cannot determine whether the device is empty.
        ContentUnknown,
        /// The device holds a blobstore that cannot be opened as an lvstore.
        Corrupted,
        /// The lvstore has SPDK's format or that of version 0.1, or the device is too large to be formatted.
        UnsupportedFormat,
        /// Replicas cannot use the block size of the device or its lvstore.
        UnsupportedBlockSize,
        /// The device is not of the type in the spec.
        WrongKind,
        /// The device does not hold the expected lvstore.
        DiskChanged,
        /// Another node or another device has the same lvstore.
        DuplicateDisk,
        /// The device does not exist.
        DeviceMissing,
        /// Another device is at the disk's location.
        DeviceChanged,
        /// Another user has opened or mounted the device.
        DeviceInUse,
        /// The path no longer exists. The disk is still open, and its replicas serve as rebuild sources.
        DeviceUnlinked,
        /// The path now leads to another device. The disk is still open, as with [`Self::DeviceUnlinked`].
        DeviceReplaced,
        /// The device or its file system has become read-only. The disk is still open.
        DeviceReadOnly,
        /// The device fails or does not complete I/O. The disk stays open while part of it is readable.
        DeviceFailed,
        /// The device was truncated or overwritten while in use. The disk is closed.
        DeviceOverwritten,
        /// The PCIe drive cannot be used from user space: the data plane, the IOMMU or a kernel driver is unsuitable.
        DriverUnavailable,
        /// The remote NVMe namespace cannot be reached.
        Unreachable,
        /// The data-plane process is not running.
        DataPlaneDown,
        /// A call to the data plane failed.
        DataPlaneFailed,
        /// The agent failed to open the disk because of an error in the agent itself.
        AgentFailed,
        /// The agent has no disk of this name.
        NotConfigured,
        /// The agent has not reported the disk.
        NoDiskInfo,
        /// The agent rejected the disk's spec.
        Rejected,
        /// The agent is closing the disk, or an earlier device of the same name.
        Removing,
        /// `released` is set, and the node no longer uses the disk.
        Released,
    }

    /// Reason of a snapshot's `Ready` condition.
    enum SnapshotReason {
        /// The snapshot exists on at least one replica.
        Created,
        /// The snapshot is being created.
        Creating,
        /// Another operation on the volume must finish first.
        Waiting,
        /// The volume's engine is not running yet. A detached volume is attached automatically.
        NotAttached,
        /// The volume does not exist or is being deleted.
        NoVolume,
        /// The volume has reached its limit on the number or size of snapshots.
        LimitReached,
        /// A disk has too little unreserved space for the snapshot.
        NoSpace,
        /// A disk has too little unreserved space, and Addax is erasing its trash or moving one of its replicas.
        WaitingForSpace,
        /// The volume is a standby volume, is being restored from a backup, or is loading its source.
        Restoring,
        /// The last attempt failed and will be retried.
        Failed,
        /// No replica has the snapshot any more.
        Lost,
        /// The snapshot was droppable, and the disks of all replicas have dropped it.
        Dropped,
    }

    /// Reason of a snapshot's `Quiesced` condition.
    enum QuiesceReason {
        /// The host has not responded yet.
        Requested,
        /// The file system is frozen, and the host has yet to confirm that it stayed so until the snapshot was taken.
        Freezing,
        /// The file system was flushed before the snapshot.
        Synced,
        /// The file system was frozen while the snapshot was taken.
        Frozen,
        /// The host has not mounted the volume.
        NotMounted,
        /// The snapshot did not wait any longer, and is only crash-consistent.
        Failed,
    }

    /// Reason of an engine image's `Deployed` condition.
    enum DeploymentReason {
        /// All nodes have the image.
        Deployed,
        /// Some nodes do not have the image yet.
        Deploying,
        /// A node could not use the binary.
        Rejected,
    }

    /// Reason of the condition that reports whether a node runs the default engine image.
    enum RolloutReason {
        /// The node runs the image.
        Current,
        /// The node waits for another node or for its volumes.
        Waiting,
        /// The data-plane process is being replaced.
        Replacing,
        /// The data-plane process did not run stably with the image, and the node rolled back.
        Failed,
    }
}
