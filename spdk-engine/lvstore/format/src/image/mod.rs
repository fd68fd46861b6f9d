//! A read-only reader of a whole lvstore image.
//!
//! [`Image::open`] returns what an engine would see after loading the store, without writing anything. It uses the
//! masks if the store was unloaded cleanly and scans all metadata otherwise, it replays the [journal](crate::journal)
//! of a dirty store, and it resolves unfinished snapshots (see [`repair`](crate::repair)). An lvol that cannot be opened is
//! listed as lost, with the reason, as are its clones. The store is rejected if:
//! * its super block, its super blob or an lvol's name is unusable,
//! * it has SPDK's format and is clean, but its masks contradict its metadata, so that trusting them would overwrite lvols, or
//! * it is dirty and its journal is damaged, or it has SPDK's format and the used clusters cannot be determined.
//!
//! It is stricter than SPDK where SPDK would serve two lvols from one cluster, or an lvol from the store's metadata.
//!
//! A data plane may have the store open. The content of an lvol is then reliable unless that lvol or one of its ancestors
//! changes while it is being read.
//!
//! # Bounds
//! Time and memory are bounded by the amount of written metadata, regardless of its content: chain cycles are detected,
//! and declared lengths cost nothing. Masks use one bit per cluster and page of the device.

mod blob;
mod claims;
pub(crate) mod load;
mod map;
mod problem;
mod reader;
mod replay;
mod scan;

pub use blob::Blob;
pub use claims::{Blobs, Claims, Conflict};
pub use map::ClusterMap;
pub use problem::{PageProblem, Problem};
pub use reader::{LvolReader, OpenError};
pub use replay::Replay;
pub use scan::{Damaged, Scan, read_super};

use std::collections::BTreeMap;
use std::io;

use thiserror::Error;

use crate::directory::DirectoryError;
use crate::entry::ALL;
use crate::geometry::GeometryError;
use crate::journal::JournalError;
use crate::lvs::{LvolNames, LvsError, StoreNames};
use crate::mask::MaskError;
use crate::metadata::Parent;
use crate::superblock::{BsType, SuperError};
use crate::{BlobId, Geometry, MaskKind, Metadata, ReadAt, SuperBlock};

/// Why a store is rejected.
#[derive(Debug, Error)]
pub enum ImageError {
    /// The device cannot be read.
    #[error("reading at byte {offset}: {error}")]
    Io {
        /// Byte offset.
        offset: u64,
        /// The I/O error.
        error: io::Error,
    },
    /// The super block.
    #[error(transparent)]
    Super(#[from] SuperError),
    /// Not an lvstore.
    #[error("the blobstore's type is {found:?}; {expected:?} is expected")]
    Type {
        /// Its type.
        found: BsType,
        /// The type looked for.
        expected: BsType,
    },
    /// The super block's layout is invalid.
    #[error("the super block is wrong: {0}")]
    Geometry(#[from] GeometryError),
    /// The directory of a redundant store.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The journal of a dirty store.
    #[error("the store was not unloaded cleanly and cannot be recovered: {0}")]
    Journal(#[from] JournalError),
    /// A mask of a clean store.
    #[error(transparent)]
    Mask(#[from] MaskError),
    /// A mask of a clean store does not mark what a blob uses.
    #[error(
        "the {kind} does not mark {number}, which blob {blob} uses: the store is marked clean, but its masks are wrong"
    )]
    NotMarked {
        /// The mask.
        kind: MaskKind,
        /// Page or cluster.
        number: u32,
        /// The blob that uses it.
        blob: BlobId,
    },
    /// The super block names no super blob.
    #[error("the super block names no super blob")]
    NoSuperBlob,
    /// The super blob cannot be opened.
    #[error("the super blob, {blob}, cannot be opened: {problem}")]
    SuperBlob {
        /// The blob.
        blob: BlobId,
        /// The reason.
        problem: Problem,
    },
    /// The super blob does not describe a store, or an lvol has no name.
    #[error(transparent)]
    Lvs(#[from] LvsError),
    /// A blob's used clusters cannot be determined.
    #[error("the store was not unloaded cleanly and cannot be recovered: blob {blob}: {problem}")]
    Recovery {
        /// The blob.
        blob: BlobId,
        /// What is wrong with it.
        problem: Problem,
    },
}

/// How a store is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// Trusts the masks if the super block is marked clean, and scans all metadata otherwise.
    #[default]
    AsMarked,
    /// Scans all metadata, even if the super block is marked clean.
    Recover,
}

/// An lvol of an image.
#[derive(Clone, Debug)]
pub struct Lvol {
    /// Its blob.
    pub id: BlobId,
    /// Its name and UUID.
    pub names: LvolNames,
    /// Whether it is read-only. Also set if only its metadata is, or if it is an unfinished snapshot that is kept.
    pub read_only: bool,
    /// The data source for its unallocated clusters.
    pub parent: Parent,
    /// The lvols that have it as parent.
    pub clones: Vec<BlobId>,
    /// Its metadata.
    pub metadata: Metadata,
    /// Its cluster locations.
    pub map: ClusterMap,
}

/// A blob that cannot be opened.
#[derive(Clone, Debug)]
pub struct Lost {
    /// The blob.
    pub id: BlobId,
    /// Its name, as far as it can be read.
    pub name: Option<String>,
    /// The reason.
    pub problem: Problem,
}

/// An opened image.
pub struct Image<S> {
    src: S,
    /// Its super block.
    pub super_block: SuperBlock,
    /// The on-disk layout.
    pub geometry: Geometry,
    /// The store's name and UUID.
    pub names: StoreNames,
    /// Whether all metadata was scanned, rather than the masks trusted.
    pub recovered: bool,
    /// Clusters that are free once loaded.
    pub free_clusters: u32,
    /// Blobs that cannot be opened.
    pub lost: Vec<Lost>,
    /// Unfinished snapshots that are removed by loading.
    pub removed: Vec<BlobId>,
    lvols: BTreeMap<BlobId, Lvol>,
}

/// Why contents cannot be read.
#[derive(Debug, Error)]
pub enum ReadError {
    /// No such lvol.
    #[error("there is no lvol {0}")]
    NoLvol(BlobId),
    /// Beyond the end.
    #[error("{len} bytes from byte {offset} on; the lvol has {size}")]
    Range {
        /// First byte.
        offset: u64,
        /// Number of bytes.
        len: usize,
        /// The lvol's size.
        size: u64,
    },
    /// The backing device of an external clone is missing.
    #[error("external device {0:?} is not there")]
    NoExternal(String),
    /// The image or the external device cannot be read.
    #[error("reading at byte {offset}: {error}")]
    Io {
        /// Byte offset.
        offset: u64,
        /// The I/O error.
        error: io::Error,
    },
}

/// Where external devices are looked up, by the contents of an EXTSNAP xattr.
pub trait Externals {
    /// The device, if there is one.
    fn find(&self, id: &[u8]) -> Option<&dyn ReadAt>;
}

/// No external devices.
impl Externals for () {
    fn find(&self, _: &[u8]) -> Option<&dyn ReadAt> {
        None
    }
}

impl<S: ReadAt> Image<S> {
    /// Opens the lvstore in `src`.
    pub fn open(src: S, mode: Mode) -> Result<Self, ImageError> {
        load::open(src, mode)
    }

    /// All lvols, by blob id.
    pub fn lvols(&self) -> impl Iterator<Item = &Lvol> {
        self.lvols.values()
    }

    /// The lvol of that blob.
    pub fn lvol(&self, id: BlobId) -> Option<&Lvol> {
        self.lvols.get(&id)
    }

    /// The lvol of that name.
    pub fn find(&self, name: &str) -> Option<&Lvol> {
        self.lvols.values().find(|lvol| lvol.names.name == name)
    }

    /// An lvol's size in bytes.
    pub fn size(&self, lvol: &Lvol) -> u64 {
        lvol.map.len() * u64::from(self.geometry.cluster_size)
    }

    /// Reads an lvol's contents from byte `offset` on.
    pub fn read(&self, id: BlobId, offset: u64, buf: &mut [u8], ext: &dyn Externals) -> Result<(), ReadError> {
        let lvol = self.lvol(id).ok_or(ReadError::NoLvol(id))?;
        let size = self.size(lvol);
        let len = buf.len();
        if offset.checked_add(len as u64).is_none_or(|end| end > size) {
            return Err(ReadError::Range { offset, len, size });
        }
        let cluster_size = u64::from(self.geometry.cluster_size);
        let mut at = offset;
        let mut rest = buf;
        while !rest.is_empty() {
            let within = at % cluster_size;
            let n = (cluster_size - within).min(rest.len() as u64) as usize;
            let n = self.read_part(lvol, at, &mut rest[..n], ext)?;
            at += n as u64;
            rest = &mut rest[n..];
        }
        Ok(())
    }

    /// Whether any byte of cluster `at` may be other than zero, as far as the store knows.
    pub fn may_hold_data(&self, lvol: &Lvol, at: u64) -> bool {
        let mut top = lvol;
        let mut shown = ALL;
        loop {
            let entry = top.map.entry(at);
            if entry.valid() & shown != 0 {
                return true;
            }
            shown &= entry.inherited();
            if shown == 0 {
                return false;
            }
            match &top.parent {
                Parent::None => return false,
                Parent::External(_) => return true,
                Parent::Snapshot(id) => match self.lvols.get(id) {
                    Some(parent) if at < parent.map.len() => top = parent,
                    _ => return false,
                },
            }
        }
    }

    /// Reads within one cluster, from the lvol or the nearest ancestor that defines the first byte. Returns the number of
    /// bytes read, which ends where their source changes. The loop terminates because lvols with a parent cycle are lost.
    fn read_part(&self, lvol: &Lvol, at: u64, mut buf: &mut [u8], ext: &dyn Externals) -> Result<usize, ReadError> {
        let cluster_size = u64::from(self.geometry.cluster_size);
        let subcluster_size = u64::from(self.geometry.subcluster_size());
        let cluster = at / cluster_size;
        let within = at % cluster_size;
        let first = within / subcluster_size;
        let mut top = lvol;
        loop {
            let entry = top.map.entry(cluster);
            let [valid, zeroes, inherited] =
                [entry.valid(), entry.zeroes(), entry.inherited()].map(|mask| (mask >> first).trailing_ones());
            let end = (first + u64::from(valid.max(zeroes).max(inherited))) * subcluster_size;
            let len = buf.len().min((end - within) as usize);
            buf = &mut buf[..len];
            if valid > 0 {
                let offset = self.geometry.cluster_offset(entry.cluster()) + within;
                return self.src.read_at(offset, buf).map(|()| len).map_err(|error| ReadError::Io { offset, error });
            }
            match &top.parent {
                _ if zeroes > 0 => break,
                Parent::External(id) => {
                    let device = ext.find(id).ok_or_else(|| ReadError::NoExternal(crate::lvs::name_text(id)))?;
                    return device.read_at(at, buf).map(|()| len).map_err(|error| ReadError::Io { offset: at, error });
                }
                Parent::Snapshot(id) => match self.lvols.get(id) {
                    Some(parent) if cluster < parent.map.len() => top = parent,
                    _ => break,
                },
                Parent::None => break,
            }
        }
        buf.fill(0);
        Ok(buf.len())
    }
}
