//! What a device holds, and whether it may be formatted.
//!
//! *Invariant.* Only what is zero where every format keeps something counts as blank: data need not be known to be left alone.

use uuid::Uuid;

use crate::capability::FileSystem;

/// Bytes at the start of a device in which the known signatures lie.
pub const SIGNATURES: usize = 128 << 10;
/// Bytes at the start of a device that are zero when it is blank. The data of an adopted Mayastor replica begins at 5 MiB.
pub const BLANK_HEAD: u64 = 8 << 20;
/// The same at its end, where RAID and partition tables keep theirs.
pub const BLANK_TAIL: u64 = 1 << 20;

/// A format that the driver makes.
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

/// Each format, where it has which magic bytes, and where its UUID is: as text for LUKS.
pub const KNOWN: [(Format, usize, &[u8], usize); 4] = [
    (Format::Luks, 0, b"LUKS\xba\xbe", 168),
    (Format::FileSystem(FileSystem::Xfs), 0, b"XFSB", 32),
    (Format::FileSystem(FileSystem::Btrfs), 0x1_0040, b"_BHRfS_M", 0x1_0020),
    (Format::FileSystem(FileSystem::Ext4), 0x438, b"\x53\xef", 0x468),
];

/// What a device holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    Blank,
    /// A format, with its UUID.
    Known(Format, String),
    /// Anything else.
    Unknown,
}

impl Content {
    /// The format that the start of a device tells of.
    pub fn signed(head: &[u8]) -> Option<Self> {
        let (format, _, _, at) =
            KNOWN.into_iter().find(|(_, at, magic, _)| head.get(*at..at + magic.len()) == Some(magic))?;
        let uuid = match format {
            Format::Luks => String::from_utf8_lossy(head.get(at..at + 36)?).into_owned(),
            Format::FileSystem(_) => Uuid::from_slice(head.get(at..at + 16)?).ok()?.to_string(),
        };
        Some(Self::Known(format, uuid))
    }

    /// Whether nothing is lost by formatting. `begun` is the UUID of a formatting that was never finished: what that has left may
    /// look like anything, but not like something with another UUID.
    pub fn is_disposable(&self, begun: Option<&str>) -> bool {
        match self {
            Self::Blank => true,
            Self::Known(_, uuid) => begun == Some(uuid),
            Self::Unknown => begun.is_some(),
        }
    }

    pub fn describe(&self) -> &'static str {
        match self {
            Self::Blank => "nothing",
            Self::Known(format, _) => format.name(),
            Self::Unknown => "data of no known format",
        }
    }
}
