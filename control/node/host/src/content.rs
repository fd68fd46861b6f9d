//! Detects the contents of a device from the regions where on-disk formats keep their metadata.

use uuid::Uuid;

use crate::capability::FileSystem;

/// Number of bytes at the start of a device that contain the known signatures.
pub const SIGNATURES: usize = 128 << 10;
/// Bytes at the start of a device that are zero when it is blank. The data of an adopted Mayastor replica begins at 5 MiB.
pub const BLANK_HEAD: u64 = 8 << 20;
/// Bytes at the end of a device that are zero when it is blank. RAID superblocks and partition tables are stored there.
pub const BLANK_TAIL: u64 = 1 << 20;

/// Offset of the time at which an ext4 file system was last mounted, which is 0 until its first mount.
const EXT4_MOUNT_TIME: usize = 0x42c;
/// Offset of the flag that `mkfs.xfs` clears last.
pub const XFS_IN_PROGRESS: usize = 126;

/// An on-disk format that the driver creates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Luks,
    FileSystem(FileSystem),
}

impl Format {
    pub fn name(self) -> &'static str {
        match self {
            Self::Luks => "LUKS",
            Self::FileSystem(file_system) => file_system.name(),
        }
    }
}

/// For each format: the offset of its magic bytes, the magic bytes, and the offset of its UUID. LUKS stores the UUID as
/// text.
pub const KNOWN: [(Format, usize, &[u8], usize); 4] = [
    (Format::Luks, 0, b"LUKS\xba\xbe", 168),
    (Format::FileSystem(FileSystem::Xfs), 0, b"XFSB", 32),
    (Format::FileSystem(FileSystem::Btrfs), 0x1_0040, b"_BHRfS_M", 0x1_0020),
    (Format::FileSystem(FileSystem::Ext4), 0x438, b"\x53\xef", 0x468),
];

/// Contents of a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    /// Both ends are zero. The rest can still hold data.
    Blank,
    /// A partition table or a boot sector, which the driver never writes.
    Partitioned,
    /// A recognized format and its UUID. `mkfs.ext4` and `mkfs.btrfs` write the signature last, after a flush.
    Known(Format, String),
    /// A format whose creation did not finish, and its UUID.
    Incomplete(Format, String),
    /// A file system whose superblock shows that it is not the remains of an interrupted format operation.
    Finished(Format),
    /// Unrecognized data.
    Unknown,
}

impl Content {
    /// Identifies a format by the signature at the start of a device.
    pub fn signed(head: &[u8]) -> Option<Self> {
        let (format, _, _, at) =
            KNOWN.into_iter().find(|(_, at, magic, _)| head.get(*at..at + magic.len()) == Some(magic))?;
        let is_finished = match format {
            Format::FileSystem(FileSystem::Ext4) => head.get(EXT4_MOUNT_TIME..EXT4_MOUNT_TIME + 4)? != [0; 4],
            Format::FileSystem(FileSystem::Xfs) => *head.get(XFS_IN_PROGRESS)? == 0,
            _ => false,
        };
        if is_finished {
            return Some(Self::Finished(format));
        }
        let uuid = match format {
            Format::Luks => String::from_utf8_lossy(head.get(at..at + 36)?).into_owned(),
            Format::FileSystem(_) => Uuid::from_slice(head.get(at..at + 16)?).ok()?.to_string(),
        };
        let is_xfs = format == Format::FileSystem(FileSystem::Xfs);
        Some(if is_xfs { Self::Incomplete(format, uuid) } else { Self::Known(format, uuid) })
    }
}
