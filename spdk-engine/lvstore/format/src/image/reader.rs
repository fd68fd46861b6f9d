//! Reads one lvol of a disk that SPDK, Longhorn v2 or Mayastor wrote, so that it can be copied into a volume (ADR 100).
//!
//! *Invariants.* Nothing is written, even if the disk was not unloaded cleanly. The content includes what the lvol
//! inherits from its chain of snapshots. An lvol is opened only if all of its content is on the disk.
//!
//! *Failures.* [`OpenError`] says why the disk or the lvol is rejected, and what to do next.

use std::ops::Range;

use thiserror::Error;

use super::{Image, ImageError, Lvol, Mode, Problem, ReadError, read_super};
use crate::lvs::name_text;
use crate::metadata::Parent;
use crate::superblock::UnsupportedFormat;
use crate::{BlobId, ReadAt};

/// Maximum number of lvols that an error lists.
const LISTED_MAX: usize = 12;

/// Why an lvol cannot be copied.
#[derive(Debug, Error)]
pub enum OpenError {
    /// The disk has no usable lvstore.
    #[error("cannot open the lvstore: {0}; check the path, and run `addax-engine blob check` on the device")]
    Image(#[from] ImageError),
    /// The disk has the redundant format. This reader would ignore its checksums and its lost blocks.
    #[error("the device is a disk of Addax; add it with `addax disk import`, and run `addax volume adopt`")]
    Redundant,
    /// The disk has the journaled format.
    #[error("{}", UnsupportedFormat::Journaled)]
    Journaled,
    /// No lvol has the name or the UUID.
    #[error("the lvstore has no lvol {name:?}{}; {}", unless_damaged(*.nameless), listing(.available))]
    NotFound {
        /// The requested name.
        name: String,
        /// The names of the usable lvols, with the writable ones first.
        available: Vec<String>,
        /// The number of lvols whose name is lost because of damage.
        nameless: usize,
    },
    /// The metadata of the lvol or of an ancestor is damaged.
    #[error("lvol {name:?} is damaged: {problem}; copy another replica, or an intact snapshot of the lvol")]
    Damaged {
        /// The requested name.
        name: String,
        /// The damage.
        problem: Problem,
    },
    /// A part of the content is on another device.
    #[error(
        "lvol {name:?} depends on the external snapshot {external:?}; inflate the lvol in the system that wrote it"
    )]
    External {
        /// The requested name.
        name: String,
        /// The identity of the external snapshot.
        external: String,
    },
}

fn unless_damaged(nameless: usize) -> &'static str {
    if nameless == 0 { "" } else { ", unless its name is lost in damaged metadata" }
}

fn listing(names: &[String]) -> String {
    let listed: Vec<String> = names.iter().take(LISTED_MAX).map(|name| format!("{name:?}")).collect();
    match names.len() {
        0 => "it has no usable lvols".to_owned(),
        1..=LISTED_MAX => format!("its lvols are {}", listed.join(", ")),
        count => {
            format!("`addax-engine blob dump DEVICE` lists its {count} lvols, which include {}", listed.join(", "))
        }
    }
}

/// The content of one lvol.
pub struct LvolReader<S> {
    image: Image<S>,
    id: BlobId,
    size: u64,
}

impl<S: ReadAt> LvolReader<S> {
    /// Opens the lvol that has this name or UUID. It reads the whole metadata region of the disk.
    pub fn open(src: S, name: &str) -> Result<Self, OpenError> {
        match read_super(&src)?.require_redundant() {
            Err(UnsupportedFormat::Spdk) => {}
            Err(UnsupportedFormat::Journaled) => return Err(OpenError::Journaled),
            Ok(()) => return Err(OpenError::Redundant),
        }
        let image = Image::open(src, Mode::AsMarked)?;
        let by_uuid = || image.lvols().find(|lvol| lvol.names.uuid.to_string() == name);
        let lvol = image.find(name).or_else(by_uuid).ok_or_else(|| explain_absence(&image, name))?;
        if let Some(Parent::External(id)) = chain(&image, lvol.id).last().map(|oldest| &oldest.parent) {
            return Err(OpenError::External { name: name.to_owned(), external: name_text(id) });
        }
        let id = lvol.id;
        let size = image.size(lvol);
        Ok(Self { image, id, size })
    }

    /// Returns the size of the lvol in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the block size in bytes with which the other system has presented the lvol.
    pub fn block_size(&self) -> u32 {
        self.image.geometry.io_unit_size
    }

    /// Fills `buf` with the content from byte `offset` on.
    pub fn read(&self, offset: u64, buf: &mut [u8]) -> Result<(), ReadError> {
        self.image.read(self.id, offset, buf, &())
    }

    /// Returns ascending, disjoint byte ranges outside which the lvol reads as zeroes. Each is extended to multiples of
    /// `alignment` bytes, so the last one may end after the lvol.
    pub fn extents(&self, alignment: u64) -> Vec<Range<u64>> {
        let cluster_size = u64::from(self.image.geometry.cluster_size);
        let mut ranges = Vec::new();
        for (first, run) in chain(&self.image, self.id).flat_map(|lvol| lvol.map.allocated()) {
            let start = first * cluster_size;
            let end = self.size.min(start + u64::from(run.length) * cluster_size);
            if start < end {
                ranges.push(start / alignment * alignment..end.next_multiple_of(alignment));
            }
        }
        ranges.sort_unstable_by_key(|range| range.start);
        let mut merged: Vec<Range<u64>> = Vec::new();
        for range in ranges {
            match merged.last_mut() {
                Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
                _ => merged.push(range),
            }
        }
        merged
    }
}

/// Returns an lvol and its ancestors. The chain ends, because an image excludes the lvols of a cycle.
fn chain<S: ReadAt>(image: &Image<S>, id: BlobId) -> impl Iterator<Item = &Lvol> {
    std::iter::successors(image.lvol(id), |lvol| match lvol.parent {
        Parent::Snapshot(parent) => image.lvol(parent),
        Parent::None | Parent::External(_) => None,
    })
}

fn explain_absence<S: ReadAt>(image: &Image<S>, name: &str) -> OpenError {
    if let Some(lost) = image.lost.iter().find(|lost| lost.name.as_deref() == Some(name)) {
        return OpenError::Damaged { name: name.to_owned(), problem: lost.problem.clone() };
    }
    let mut lvols: Vec<&Lvol> = image.lvols().collect();
    lvols.sort_by_key(|lvol| (lvol.read_only, &lvol.names.name));
    let available = lvols.into_iter().map(|lvol| lvol.names.name.clone()).collect();
    let nameless = image.lost.iter().filter(|lost| lost.name.is_none()).count();
    OpenError::NotFound { name: name.to_owned(), available, nameless }
}
