//! Store errors and the corresponding SPDK errno values.

use crate::device::DeviceError;
use blobstore_format::superblock::UnsupportedFormat;

/// Error of a store operation.
///
/// A rejected operation changes nothing. After a device error, the operation may or may not have reached the disk; the
/// in-memory state is unchanged unless the operation documents otherwise.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A parameter is out of range.
    #[error("{0}")]
    Invalid(String),
    /// The name is in use.
    #[error("the name {0:?} is in use")]
    Exists(String),
    /// No such volume or attribute.
    #[error("{0} does not exist")]
    NotFound(String),
    /// Not allowed on this volume, such as a resize of a read-only one.
    #[error("{0}")]
    NotPermitted(String),
    /// Another operation on the volume is running, or the volume is needed by others.
    #[error("{0}")]
    Busy(String),
    /// No free cluster or metadata page is left.
    #[error("no space left in the store: {0}")]
    NoSpace(&'static str),
    /// The device has no lvstore.
    #[error("the device holds no lvolstore: {0}")]
    NotAStore(String),
    /// The device has an lvstore in a format that this crate does not open.
    #[error(transparent)]
    Unsupported(#[from] UnsupportedFormat),
    /// On-disk metadata is corrupt.
    #[error("damaged metadata: {0}")]
    Damaged(String),
    /// A block is marked as lost, or a copy can neither read it nor mark it at the destination.
    #[error("a block at or after byte {0} of the volume is unreadable")]
    Unreadable(u64),
    /// The volume depends on an external snapshot of SPDK. Such a volume can be listed and deleted, but not used.
    #[error("the lvol depends on an external snapshot, which Addax cannot read; inflate the lvol with SPDK first")]
    ExternalSnapshot,
    /// The store was unloaded, or an earlier failure left it unusable until it is loaded again.
    #[error("the store is not loaded")]
    Unloaded,
    /// The device failed.
    #[error(transparent)]
    Device(#[from] DeviceError),
}

impl Error {
    /// Whether a read that has failed with this error may succeed for a part of its range.
    pub(crate) fn may_be_bad_block(&self) -> bool {
        matches!(self, Self::Unreadable(_) | Self::Device(DeviceError::Io))
    }

    /// Returns the positive errno that SPDK uses for this error.
    pub fn errno(&self) -> i32 {
        match self {
            Self::Invalid(_) => 22,
            Self::Exists(_) => 17,
            Self::NotFound(_) => 2,
            Self::NotPermitted(_) => 1,
            Self::Busy(_) => 16,
            Self::NoSpace(_) | Self::Device(DeviceError::NoSpace) => 28,
            Self::NotAStore(_) => 6,
            Self::Unsupported(_) => 95,
            Self::Damaged(_) => 84,
            Self::Unreadable(_) => 61,
            Self::ExternalSnapshot | Self::Unloaded | Self::Device(DeviceError::Gone) => 19,
            Self::Device(DeviceError::Io) => 5,
        }
    }
}
