//! The super block: the first 4096 bytes of a blobstore's device.
//!
//! Like SPDK, the parser checks the signature, version and CRC. [`Geometry::of`](crate::Geometry::of) validates the
//! layout against the device. Reserved bytes are preserved. A redundant store has a second copy in page 1.

use std::fmt;

use thiserror::Error;

use crate::bytes::{array, put, u32_at, u64_at};
use crate::copies::{Condition, UNREADABLE};
use crate::directory::{self, DirectoryPage};
use crate::geometry::{MAX_MD_PAGE, MIN_MD_PAGE};
use crate::{BlobId, crc};

/// Bytes of a super block.
pub const SIZE: usize = 4096;
/// The first eight bytes.
pub const SIGNATURE: [u8; 8] = *b"SPDKBLOB";
/// The version that is written.
pub const VERSION: u32 = 3;
/// The version of a store with subclusters and a journal. It is far above SPDK's versions, so that SPDK rejects it.
pub const JOURNALED_VERSION: u32 = 0x4144_0001;
/// The version of a journaled store with two copies of its metadata. SPDK and Addax 0.1 reject it.
pub const REDUNDANT_VERSION: u32 = 0x4144_0002;
/// Bytes at the start of a device that contain both copies of the super block, whatever the page size is.
pub const HEAD: usize = MAX_MD_PAGE as usize + SIZE;
/// Maximum length of [`SuperBlock::retired`].
pub const RETIRED_MAX: usize = 13;
/// The oldest version that is read.
pub const OLDEST_VERSION: u32 = 1;
const RESERVED: usize = 96;
/// Offset of the 64 flags of features that the reader of a redundant store must know. No flag is defined.
const FEATURES: usize = 96;
/// Offset of the number of retired copies in 32 bits, which their offsets follow.
const RETIRED: usize = directory::BYTES.end;
/// Offset of the journal's region, at the end of the bytes that SPDK reserves.
const JOURNAL: usize = 4084;
const CRC: usize = 4092;

/// Why bytes are not a super block.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SuperError {
    /// Fewer bytes than a super block has.
    #[error("the super block is {0} bytes long; {SIZE} are needed")]
    Short(usize),
    /// Not a blobstore.
    #[error("the signature is {:?}; a blobstore has \"SPDKBLOB\"", String::from_utf8_lossy(.0))]
    Signature([u8; 8]),
    /// The format version is unsupported.
    #[error(
        "the super block's version is {0}; {OLDEST_VERSION} to {VERSION}, {JOURNALED_VERSION} and {REDUNDANT_VERSION} are known"
    )]
    Version(u32),
    /// A later release has written the store.
    #[error("the super block requires the unknown features {0:#x}; use the release of Addax that wrote the disk")]
    Features(u64),
    /// The list of retired copies is too long.
    #[error("the super block lists {0} retired copies; at most {RETIRED_MAX} are allowed")]
    Retired(usize),
    /// Damaged.
    #[error("the super block's CRC is {stored:#010x}; its contents have {computed:#010x}")]
    Crc {
        /// As recorded.
        stored: u32,
        /// Computed from the content.
        computed: u32,
    },
}

/// A format in which Addax does not open a disk. The message states what to do with such a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum UnsupportedFormat {
    /// The format that SPDK, Longhorn v2 and Mayastor write.
    #[error(
        "the lvstore has SPDK's format, which Addax does not open as a disk; release it with `addax disk remove NODE \
         DISK`, and copy each lvol into a new volume with \
         `addax volume create NAME --import 'lvol:///DEVICE?name=LVOL' --import-node NODE`"
    )]
    Spdk,
    /// The format that Addax 0.1 wrote.
    #[error(
        "the lvstore has the journaled format of Addax 0.1, which this version does not open; add the disk to a node \
         of version 0.2, and run `addax disk upgrade NODE DISK` with that version"
    )]
    Journaled,
}

/// A run of metadata pages, counted from the start of the device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Region {
    /// First page.
    pub start: u32,
    /// Number of pages.
    pub len: u32,
}

impl Region {
    /// The page after the last.
    pub fn end(self) -> u64 {
        u64::from(self.start) + u64::from(self.len)
    }
}

/// What a blobstore is used for: text of up to 16 bytes, padded with NUL.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct BsType(pub [u8; 16]);

impl BsType {
    /// The type of an lvstore.
    pub const LVOLSTORE: Self = Self(*b"LVOLSTORE\0\0\0\0\0\0\0");

    /// The text up to the first NUL.
    pub fn text(&self) -> String {
        let len = self.0.iter().position(|b| *b == 0).unwrap_or(self.0.len());
        String::from_utf8_lossy(&self.0[..len]).into_owned()
    }
}

impl fmt::Debug for BsType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.text())
    }
}

/// The super block's fields, with zeroes kept where an old store has them (see [`Geometry`](crate::Geometry) for their
/// meaning).
#[derive(Clone, PartialEq, Eq)]
pub struct SuperBlock {
    /// Format version, [`OLDEST_VERSION`] to [`VERSION`], [`JOURNALED_VERSION`] or [`REDUNDANT_VERSION`].
    pub version: u32,
    /// Bytes of the super block; 4096. Not checked by readers.
    pub length: u32,
    /// 1 after a clean unload; 0 while the store is in use or after a crash.
    pub clean: u32,
    /// The blob that describes the store; [`BlobId::INVALID`] for none.
    pub super_blob: BlobId,
    /// Cluster size in bytes.
    pub cluster_size: u32,
    /// Location of the used-page mask.
    pub used_page_mask: Region,
    /// Location of the used-cluster mask.
    pub used_cluster_mask: Region,
    /// First page of the metadata region.
    pub md_start: u32,
    /// Pages of the metadata region.
    pub md_len: u32,
    /// What the blobstore is used for.
    pub bstype: BsType,
    /// Where the mask of used blob ids lies; length 0 in old stores, which are then recovered on every load.
    pub used_blobid_mask: Region,
    /// Device size in bytes. Old stores record 0, which means the whole device.
    pub size: u64,
    /// I/O unit size in bytes. Old stores record 0, which means 4096.
    pub io_unit_size: u32,
    /// Metadata page size in bytes. Old stores record 0, which means 4096.
    pub md_page_size: u32,
    /// Location of the journal. It is stored only if [`Self::has_journal`].
    pub journal: Region,
    /// The first page of the directory. It is stored only with [`REDUNDANT_VERSION`].
    pub directory: DirectoryPage,
    /// Byte offsets of the copies of a redundant store that could not be written, and may therefore be outdated.
    pub retired: Vec<u64>,
    reserved: Box<[u8; CRC - RESERVED]>,
}

impl SuperBlock {
    /// Creates a super block of the current version. It is not clean and has no super blob, and its layout fields are
    /// zero.
    pub fn new(bstype: BsType) -> Self {
        Self {
            version: VERSION,
            length: SIZE as u32,
            clean: 0,
            super_blob: BlobId::INVALID,
            cluster_size: 0,
            used_page_mask: Region::default(),
            used_cluster_mask: Region::default(),
            md_start: 0,
            md_len: 0,
            bstype,
            used_blobid_mask: Region::default(),
            size: 0,
            io_unit_size: 0,
            md_page_size: 0,
            journal: Region::default(),
            directory: DirectoryPage::default(),
            retired: Vec::new(),
            reserved: Box::new([0; CRC - RESERVED]),
        }
    }

    /// The super block in the first 4096 of `bytes`.
    pub fn parse(bytes: &[u8]) -> Result<Self, SuperError> {
        let Some(bytes) = bytes.get(..SIZE) else { return Err(SuperError::Short(bytes.len())) };
        if bytes[..8] != SIGNATURE {
            return Err(SuperError::Signature(array(bytes, 0)));
        }
        let version = u32_at(bytes, 8);
        let has_journal = [JOURNALED_VERSION, REDUNDANT_VERSION].contains(&version);
        if !(OLDEST_VERSION..=VERSION).contains(&version) && !has_journal {
            return Err(SuperError::Version(version));
        }
        let stored = u32_at(bytes, CRC);
        let computed = crc::blobstore(&bytes[..CRC]);
        if stored != computed {
            return Err(SuperError::Crc { stored, computed });
        }
        let region = |at| Region { start: u32_at(bytes, at), len: u32_at(bytes, at + 4) };
        let mut reserved: Box<[u8; CRC - RESERVED]> = Box::new(array(bytes, RESERVED));
        let mut journal = Region::default();
        let mut retired = Vec::new();
        let mut first_page = DirectoryPage::default();
        if version == REDUNDANT_VERSION {
            if let features @ 1.. = u64_at(bytes, FEATURES) {
                return Err(SuperError::Features(features));
            }
            first_page = DirectoryPage::decode(bytes);
            let count = u32_at(bytes, RETIRED) as usize;
            if count > RETIRED_MAX {
                return Err(SuperError::Retired(count));
            }
            retired.extend((0..count).map(|n| u64_at(bytes, RETIRED + 4 + 8 * n)));
            reserved[directory::BYTES.start - RESERVED..RETIRED + 4 + 8 * count - RESERVED].fill(0);
        }
        if has_journal {
            journal = region(JOURNAL);
            reserved[JOURNAL - RESERVED..].fill(0);
        }
        Ok(Self {
            version,
            length: u32_at(bytes, 12),
            clean: u32_at(bytes, 16),
            super_blob: BlobId(u64_at(bytes, 20)),
            cluster_size: u32_at(bytes, 28),
            used_page_mask: region(32),
            used_cluster_mask: region(40),
            md_start: u32_at(bytes, 48),
            md_len: u32_at(bytes, 52),
            bstype: BsType(array(bytes, 56)),
            used_blobid_mask: region(72),
            size: u64_at(bytes, 80),
            io_unit_size: u32_at(bytes, 88),
            md_page_size: u32_at(bytes, 92),
            journal,
            directory: first_page,
            retired,
            reserved,
        })
    }

    /// Fails unless the store has the redundant format.
    pub fn require_redundant(&self) -> Result<(), UnsupportedFormat> {
        match self.version {
            REDUNDANT_VERSION => Ok(()),
            JOURNALED_VERSION => Err(UnsupportedFormat::Journaled),
            _ => Err(UnsupportedFormat::Spdk),
        }
    }

    /// The super block that counts among the first [`HEAD`] bytes of a device. That is the second copy of a redundant
    /// store only if the first is retired or not intact. An error describes the first copy.
    pub fn find(head: &[u8]) -> Result<Self, SuperError> {
        let second = |size: u32| {
            let found = Self::parse(head.get(size as usize..)?).ok()?;
            (found.version == REDUNDANT_VERSION && found.md_page_size == size).then_some(found)
        };
        let unless_retired = |first: Self| {
            let second = second(first.md_page_size).filter(|second| second.version == first.version);
            second.filter(|second| second.retired.contains(&0)).unwrap_or(first)
        };
        Self::parse(head).map(unless_retired).or_else(|error| match Condition::of(head) {
            Condition::Intact => Err(error),
            _ => (MIN_MD_PAGE.ilog2()..=MAX_MD_PAGE.ilog2()).find_map(|shift| second(1 << shift)).ok_or(error),
        })
    }

    /// Makes the retired copies among the pages that were read from byte `offset` look unreadable.
    pub fn hide_retired(&self, offset: u64, pages: &mut [u8]) {
        for at in self.retired.iter().filter_map(|at| usize::try_from(at.checked_sub(offset)?).ok()) {
            pages.iter_mut().skip(at).take(self.md_page_size as usize).for_each(|byte| *byte = UNREADABLE);
        }
    }

    /// Whether the store has one of Addax's formats.
    pub fn has_journal(&self) -> bool {
        [JOURNALED_VERSION, REDUNDANT_VERSION].contains(&self.version)
    }

    /// The bytes on disk, with their CRC.
    pub fn emit(&self) -> Vec<u8> {
        let mut out = vec![0; SIZE];
        put(&mut out, 0, &SIGNATURE);
        put(&mut out, 8, &self.version.to_le_bytes());
        put(&mut out, 12, &self.length.to_le_bytes());
        put(&mut out, 16, &self.clean.to_le_bytes());
        put(&mut out, 20, &self.super_blob.0.to_le_bytes());
        put(&mut out, 28, &self.cluster_size.to_le_bytes());
        for (at, region) in [(32, self.used_page_mask), (40, self.used_cluster_mask), (72, self.used_blobid_mask)] {
            put(&mut out, at, &region.start.to_le_bytes());
            put(&mut out, at + 4, &region.len.to_le_bytes());
        }
        put(&mut out, 48, &self.md_start.to_le_bytes());
        put(&mut out, 52, &self.md_len.to_le_bytes());
        put(&mut out, 56, &self.bstype.0);
        put(&mut out, 80, &self.size.to_le_bytes());
        put(&mut out, 88, &self.io_unit_size.to_le_bytes());
        put(&mut out, 92, &self.md_page_size.to_le_bytes());
        put(&mut out, RESERVED, &self.reserved[..]);
        if self.version == REDUNDANT_VERSION {
            self.directory.encode(&mut out);
            put(&mut out, RETIRED, &(self.retired.len().min(RETIRED_MAX) as u32).to_le_bytes());
            for (n, offset) in self.retired.iter().take(RETIRED_MAX).enumerate() {
                put(&mut out, RETIRED + 4 + 8 * n, &offset.to_le_bytes());
            }
        }
        if self.has_journal() {
            put(&mut out, JOURNAL, &self.journal.start.to_le_bytes());
            put(&mut out, JOURNAL + 4, &self.journal.len.to_le_bytes());
        }
        let crc = crc::blobstore(&out[..CRC]);
        put(&mut out, CRC, &crc.to_le_bytes());
        out
    }

    /// Whether the on-disk masks can be trusted: the store is clean and all three masks exist. A redundant store has none.
    pub fn masks_are_valid(&self) -> bool {
        self.clean != 0 && self.used_blobid_mask.len != 0 && self.version != REDUNDANT_VERSION
    }

    /// Whether any reserved byte is set, which no known writer does.
    pub fn reserved_is_used(&self) -> bool {
        self.reserved.iter().any(|b| *b != 0)
    }
}

impl fmt::Debug for SuperBlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SuperBlock")
            .field("version", &self.version)
            .field("length", &self.length)
            .field("clean", &self.clean)
            .field("super_blob", &self.super_blob)
            .field("cluster_size", &self.cluster_size)
            .field("used_page_mask", &self.used_page_mask)
            .field("used_cluster_mask", &self.used_cluster_mask)
            .field("used_blobid_mask", &self.used_blobid_mask)
            .field("md_start", &self.md_start)
            .field("md_len", &self.md_len)
            .field("bstype", &self.bstype)
            .field("size", &self.size)
            .field("io_unit_size", &self.io_unit_size)
            .field("md_page_size", &self.md_page_size)
            .field("journal", &self.journal)
            .finish_non_exhaustive()
    }
}
