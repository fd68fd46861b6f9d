//! Read-only consistency checker for a blobstore.
//!
//! It checks the whole store, whether clean or dirty: the super block, the geometry, the masks (if the store is clean),
//! the journal, every metadata page, each blob, and the relations between blobs. A corrupt part does not stop the other
//! checks. Like the [reader](crate::image), it terminates on any input and uses memory in proportion to the written
//! metadata. The number of listed findings is also bounded.
//!
//! | Severity | Meaning |
//! |---|---|
//! | error | an lvol or the store cannot be opened, or data is at risk |
//! | warning | inconsistent, but nothing is lost: loading repairs or tolerates it |
//! | note | informational, such as a store that was not unloaded cleanly |

mod rules;

use std::fmt;
use std::io;

use serde::Serialize;
use thiserror::Error;

use crate::image::{Image, ImageError, Mode};
use crate::superblock::SuperError;
use crate::{BlobId, ReadAt};

/// Maximum number of listed findings per kind. Further findings are only counted.
pub const MAX_OF_KIND: usize = 100;

/// Severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Informational.
    Note,
    /// Inconsistent, but nothing is lost.
    Warning,
    /// Something cannot be opened, or data is at risk.
    Error,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Note => "note",
            Self::Warning => "warning",
            Self::Error => "error",
        })
    }
}

/// Category of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// The super block's CRC, version or a field of it.
    SuperBlock,
    /// Not an lvstore.
    StoreType,
    /// The super block's layout fields are inconsistent with each other or with the device.
    Geometry,
    /// The store was not unloaded cleanly.
    NotClean,
    /// The device is larger than the store.
    DeviceLarger,
    /// The journal is damaged, or contradicts the store.
    Journal,
    /// Data does not match the checksum in its record of the journal, as after a power loss without a flush.
    WriteLost,
    /// A mask's header.
    Mask,
    /// A metadata page is used, but not marked so.
    PageNotMarked,
    /// A cluster is used, but not marked so.
    ClusterNotMarked,
    /// A blob exists, but is not marked so.
    BlobNotMarked,
    /// A metadata page is marked as used, but no blob uses it.
    PageLeaked,
    /// A cluster is marked as used, but no blob uses it.
    ClusterLeaked,
    /// A metadata page's CRC is wrong.
    PageDamaged,
    /// A metadata page is valid, but no blob uses it.
    PageOrphaned,
    /// A page that belongs to a blob's chain is missing, damaged or elsewhere.
    Chain,
    /// A page chain has a cycle.
    ChainCycle,
    /// A blob's descriptors.
    Metadata,
    /// Flags that are not known.
    UnknownFlags,
    /// A descriptor of a type that is not known.
    UnknownDescriptor,
    /// Flags that contradict the rest of the metadata.
    FlagsContradict,
    /// Two xattrs with the same name.
    DuplicateXattr,
    /// An extent page is missing, damaged, or does not match its position in the table.
    ExtentPage,
    /// A resize was interrupted.
    Resized,
    /// A thick lvol with clusters that are not allocated.
    ThickHole,
    /// A cluster that the device does not have.
    ClusterBeyondDevice,
    /// An lvol's cluster within the store's metadata.
    ClusterInMetadata,
    /// A cluster with two owners.
    ClusterShared,
    /// A metadata page with two owners.
    PageShared,
    /// A clone without its snapshot.
    ParentMissing,
    /// A clone of itself.
    ParentCycle,
    /// A clone whose snapshot cannot be opened.
    ParentLost,
    /// A snapshot that can be written.
    ParentWritable,
    /// A snapshot was being created or deleted.
    UnfinishedSnapshot,
    /// An unfinished snapshot cannot be resolved.
    Undecided,
    /// The super blob is missing or cannot be used.
    SuperBlob,
    /// A name is missing or cannot be used.
    Name,
    /// Two lvols with the same name.
    SameName,
    /// A UUID is missing or cannot be used.
    Uuid,
    /// Two lvols with the same UUID.
    SameUuid,
    /// After a crash the store cannot be recovered.
    Recovery,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Debug names are CamelCase; the text is that of the JSON form.
        for (i, c) in format!("{self:?}").chars().enumerate() {
            if c.is_ascii_uppercase() && i > 0 {
                f.write_str("-")?;
            }
            write!(f, "{}", c.to_ascii_lowercase())?;
        }
        Ok(())
    }
}

/// Where a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Place {
    /// The store as a whole.
    Store,
    /// The super block.
    SuperBlock,
    /// The used-page mask.
    PageMask,
    /// The used-cluster mask.
    ClusterMask,
    /// The used-blobid mask.
    BlobidMask,
    /// The journal.
    Journal,
    /// A metadata page, by its index in the metadata region.
    Page(u32),
    /// Clusters of the device: the first, and how many.
    Clusters(u32, u64),
    /// The blob named with the finding.
    Blob,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Store => f.write_str("store"),
            Self::SuperBlock => f.write_str("super block"),
            Self::PageMask => f.write_str("used-page mask"),
            Self::ClusterMask => f.write_str("used-cluster mask"),
            Self::BlobidMask => f.write_str("used-blobid mask"),
            Self::Journal => f.write_str("journal"),
            Self::Page(index) => write!(f, "page {index}"),
            Self::Clusters(first, 1) => write!(f, "cluster {first}"),
            Self::Clusters(first, count) => write!(f, "clusters {first} to {}", u64::from(*first) + count - 1),
            Self::Blob => f.write_str("blob"),
        }
    }
}

/// One finding of the checker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// Severity.
    pub severity: Severity,
    /// Category.
    pub kind: Kind,
    /// Location.
    pub place: Place,
    /// The blob it concerns.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blob: Option<BlobId>,
    /// That blob's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Description: the field, its value and the allowed values.
    pub message: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} [{}] {}", self.severity, self.kind, self.place)?;
        match (&self.blob, &self.name) {
            (Some(blob), Some(name)) => write!(f, " {blob} ({name:?})")?,
            (Some(blob), None) => write!(f, " {blob}")?,
            _ => {}
        }
        write!(f, ": {}", self.message)
    }
}

/// The result that an engine would get from loading the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// The store opens.
    Opens {
        /// Lvols that can be used.
        lvols: usize,
        /// Blobs that cannot be opened.
        lost: usize,
        /// Unfinished snapshots that are removed.
        removed: usize,
    },
    /// The store is rejected for this reason.
    Refused(String),
}

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Report {
    /// The findings, in the order of the store's parts.
    pub findings: Vec<Finding>,
    /// Findings that were counted, not listed: there were too many of one kind.
    pub not_listed: u64,
    /// What an engine would do.
    pub outcome: Outcome,
}

impl Report {
    /// Whether the report has no errors or warnings.
    pub fn is_clean(&self) -> bool {
        self.count(Severity::Error) == 0 && self.count(Severity::Warning) == 0
    }

    /// Number of listed findings of a severity.
    pub fn count(&self, severity: Severity) -> usize {
        self.findings.iter().filter(|finding| finding.severity == severity).count()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for finding in &self.findings {
            writeln!(f, "{finding}")?;
        }
        if self.not_listed > 0 {
            writeln!(f, "{} further findings are not listed", self.not_listed)?;
        }
        match &self.outcome {
            Outcome::Opens { lvols, lost, removed } => {
                write!(f, "the store opens: {lvols} lvols")?;
                if *lost > 0 {
                    write!(f, ", {lost} cannot be opened")?;
                }
                if *removed > 0 {
                    write!(f, ", {removed} unfinished snapshots are removed")?;
                }
            }
            Outcome::Refused(reason) => write!(f, "the store cannot be opened: {reason}")?,
        }
        let [errors, warnings] = [Severity::Error, Severity::Warning].map(|severity| self.count(severity));
        write!(f, "; {errors} errors, {warnings} warnings")
    }
}

/// Why the check could not run.
#[derive(Debug, Error)]
pub enum CheckError {
    /// The device cannot be read.
    #[error("reading at byte {offset}: {error}")]
    Io {
        /// Byte offset.
        offset: u64,
        /// The I/O error.
        error: io::Error,
    },
    /// The device does not contain a blobstore.
    #[error("this is not a blobstore: {0}")]
    NoBlobstore(SuperError),
}

/// Checks the blobstore in `src`.
pub fn check(src: &(impl ReadAt + ?Sized)) -> Result<Report, CheckError> {
    let (findings, not_listed) = rules::run(src)?;
    let outcome = match Image::open(src, Mode::AsMarked) {
        Ok(image) => {
            Outcome::Opens { lvols: image.lvols().count(), lost: image.lost.len(), removed: image.removed.len() }
        }
        Err(ImageError::Io { offset, error }) => return Err(CheckError::Io { offset, error }),
        Err(error) => Outcome::Refused(error.to_string()),
    };
    Ok(Report { findings, not_listed, outcome })
}
