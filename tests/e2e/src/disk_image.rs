//! Reads a disk's content from its file with the project's own blobstore reader, without an engine.
//!
//! *Failures.* Errors name the file. A data plane may have the file open. Metadata is on disk before a write is
//! acknowledged, so the result is what a crash at that moment would leave.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use blobstore_format::ReadAt;
use blobstore_format::image::{Image, Mode};
use nix::errno::Errno;
use nix::unistd::{Whence, lseek};

/// Number of times that a disk is read again because its cluster maps or parents changed meanwhile.
const REREADS_MAX: usize = 10;

struct DiskFile {
    file: File,
    size: u64,
}

impl DiskFile {
    fn open(path: &Path) -> Result<Self> {
        let file = File::open(path).with_context(|| path.display().to_string())?;
        let size = file.metadata()?.len();
        Ok(Self { file, size })
    }
}

impl ReadAt for DiskFile {
    fn size(&self) -> u64 {
        self.size
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buf, offset)
    }

    /// Skips the unused part of the metadata region, which is most of it.
    fn next_data(&self, offset: u64) -> io::Result<Option<u64>> {
        match lseek(&self.file, offset.cast_signed(), Whence::SeekData) {
            Err(Errno::ENXIO) => Ok(None),
            found => Ok(Some(found?.cast_unsigned())),
        }
    }
}

fn open(path: &Path) -> Result<Image<DiskFile>> {
    Image::open(DiskFile::open(path)?, Mode::AsMarked).with_context(|| path.display().to_string())
}

/// Name and UUID of the lvstore on a disk.
///
/// # Errors
/// When there is none.
pub fn store(path: &Path) -> Result<(String, String)> {
    let image = open(path)?;
    Ok((image.names.name.clone(), image.names.uuid.to_string()))
}

/// The number of journal records that the next load of a disk applies.
///
/// # Errors
/// There is no lvstore.
pub fn records_to_replay(path: &Path) -> Result<usize> {
    let journal = blobstore_format::dump::dump(&DiskFile::open(path)?)?.journal;
    let is_dirty = open(path)?.super_block.clean == 0;
    Ok(journal.filter(|_| is_dirty).map_or(0, |journal| journal.records))
}

/// Whether a disk has a snapshot, which includes one that is being merged.
///
/// # Errors
/// There is no lvstore.
pub fn has_snapshot(path: &Path) -> Result<bool> {
    Ok(open(path)?.lvols().any(|lvol| lvol.names.name.contains("-snap-")))
}

/// Compares the replicas of a detached volume, one mebibyte at a time. Each disk must have one replica. The cluster maps
/// are read only once, so no snapshot may be merging.
///
/// # Errors
/// A replica is missing, unreadable or different.
pub fn compare_replicas(disks: &[PathBuf], volume: &str) -> Result<()> {
    const CHUNK: usize = 1 << 20;
    const BLOCK: usize = 4096;
    let prefix = format!("{volume}-r-");
    let is_head = |name: &str| {
        name.starts_with(&prefix) && !["-meta", "-snap-", "-part-"].iter().any(|other| name.contains(other))
    };
    let mut replicas = Vec::new();
    let mut size = 0;
    for disk in disks {
        let image = open(disk)?;
        let heads = Vec::from_iter(image.lvols().filter(|lvol| is_head(&lvol.names.name)));
        ensure!(heads.len() == 1, "{} has {} replicas of {volume}", disk.display(), heads.len());
        let id = heads[0].id;
        size = image.size(heads[0]).max(size);
        replicas.push((image, id));
    }
    let mut chunks = vec![vec![0; CHUNK]; disks.len()];
    for offset in (0..size).step_by(CHUNK) {
        for ((image, id), chunk) in replicas.iter().zip(&mut chunks) {
            image.read(*id, offset, chunk, &())?;
        }
        for (disk, chunk) in disks.iter().zip(&chunks) {
            let blocks = chunk.chunks(BLOCK).zip(chunks[0].chunks(BLOCK));
            for (at, (block, first)) in (offset..).step_by(BLOCK).zip(blocks) {
                ensure!(
                    block == first,
                    "{volume} differs at offset {at} on {} and {}",
                    disk.display(),
                    disks[0].display()
                );
            }
        }
    }
    Ok(())
}

/// The contents of all lvols on a disk, by name.
///
/// # Errors
/// When there is no lvstore, or an lvol cannot be read.
pub fn lvols(path: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    // A data plane frees duplicate clusters in the background, possibly after their map has been read. Metadata is read
    // before the journal, so an image can also combine an lvol's old parent with the map that only its new parent allows.
    let maps =
        |image: &Image<DiskFile>| Vec::from_iter(image.lvols().map(|lvol| format!("{:?}", (&lvol.parent, &lvol.map))));
    let mut image = open(path)?;
    for _ in 0..REREADS_MAX {
        let all = contents(&image)?;
        let later = open(path)?;
        if maps(&later) == maps(&image) {
            return Ok(all);
        }
        image = later;
    }
    contents(&image)
}

fn contents(image: &Image<DiskFile>) -> Result<BTreeMap<String, Vec<u8>>> {
    let mut all = BTreeMap::new();
    for lvol in image.lvols() {
        let mut bytes = vec![0; usize::try_from(image.size(lvol))?];
        image.read(lvol.id, 0, &mut bytes, &()).with_context(|| lvol.names.name.clone())?;
        all.insert(lvol.names.name.clone(), bytes);
    }
    Ok(all)
}

/// The file offset of a byte of an lvol, or `None` if the lvol does not store that byte itself.
///
/// # Errors
/// There is no lvstore, or no such lvol.
pub fn place(path: &Path, lvol: &str, offset: u64) -> Result<Option<u64>> {
    let image = open(path)?;
    let found = image.find(lvol).with_context(|| format!("{}: no lvol {lvol}", path.display()))?;
    let cluster = u64::from(image.geometry.cluster_size);
    let entry = found.map.entry(offset / cluster);
    let subcluster = offset % cluster / u64::from(image.geometry.subcluster_size());
    let is_stored = entry.valid() & (1 << subcluster) != 0;
    Ok(is_stored.then(|| image.geometry.cluster_offset(entry.cluster()) + offset % cluster))
}
