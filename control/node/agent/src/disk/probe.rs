//! Probes the identity and contents of a device before anything writes to it.
//!
//! A probe reads the identity that the system reports for a local file or block device, and both ends of its contents.
//!
//! *Invariants.* A device is empty only if its first and last [`END_BYTES`] are all zeroes. Partition tables, file
//! systems, volume managers, software RAID and encryption all leave a signature there. A fingerprint covers both ends,
//! the size and the identity, so an erase permission applies only to the contents that were observed. The lvstore's
//! identity is also read here, because a data plane writes to an lvstore when it opens it.
//!
//! *Failures.* A few unreadable pages do not fail a probe, but the device then never counts as empty (drives fail in
//! parts, rule 35). [`ProbeError`] reports a device whose first page is unreadable and has no second copy.
//! Only [`wipe`], [`make_file`] and [`remove_unused_file`] write.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use blobstore_format::directory::Directory;
use blobstore_format::lvs::StoreNames;
use blobstore_format::metadata::Reading;
use blobstore_format::page::NO_PAGE;
use blobstore_format::superblock::{BsType, UnsupportedFormat};
use blobstore_format::{BlobId, Geometry, MdPage, Metadata, PAGE_SIZE, SuperBlock};
use sha2::{Digest, Sha256};

use super::health;
use crate::state::BLOCK_SIZE;

/// Number of bytes read from each end of a device.
pub const END_BYTES: usize = 1 << 20;
/// Where sysfs lists block devices by number.
pub const SYS_BLOCK: &str = "/sys/dev/block";
/// The first bytes of SPDK's blobstore, which carries lvstores.
const BLOBSTORE_SIGNATURE: &[u8] = b"SPDKBLOB";
/// The places of the super block in units of [`PAGE_SIZE`]: the first copy, and the second for each metadata page size.
pub const SUPER_BLOCK_PAGES: [usize; 6] = [0, 1, 2, 4, 8, 16];
/// The byte that stands for the contents of an unreadable page.
pub const UNREADABLE: u8 = 0xff;
/// Number of unreadable pages after which the rest of an end is not read. A drive may retry each for seconds.
const UNREADABLE_PAGES_MAX: usize = 8;

/// Why a device could not be probed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProbeError {
    /// The path does not exist.
    #[error("{0} does not exist")]
    Missing(PathBuf),
    /// The path is not of the requested kind.
    #[error("{path} is not {expected}")]
    WrongKind {
        /// The path.
        path: PathBuf,
        /// The expected kind.
        expected: &'static str,
    },
    /// The system or another process is using the device.
    #[error(
        "{0} is in use: it, its parent or one of its partitions is mounted, backs another device, belongs to another disk or node, or has writes in flight"
    )]
    InUse(PathBuf),
    /// An I/O error occurred.
    #[error("{path}: {source}")]
    Io {
        /// The path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

/// Maximum number of metadata pages read to find an lvstore's name. One is normally enough.
const NAME_PAGES_MAX: usize = 16;

/// Kind of a blobstore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Store {
    /// An lvstore.
    Named(StoreNames),
    /// An lvstore in a format that this version does not open.
    Unsupported(UnsupportedFormat),
    /// An lvstore whose creation was interrupted. It has no name yet, and therefore no lvols.
    Unfinished,
    /// Another kind of blobstore, or one that cannot be read.
    Unknown,
}

/// Contents of a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    /// Nothing: both ends are zeroes.
    Empty,
    /// A blobstore, which may be an lvstore.
    Blobstore {
        /// Fingerprint of the contents.
        fingerprint: String,
        /// Kind of the blobstore.
        store: Store,
    },
    /// Any other data.
    Other {
        /// Human-readable description.
        what: String,
        /// Fingerprint of the contents.
        fingerprint: String,
    },
}

/// The two ends of a device.
#[derive(Debug)]
pub struct Ends {
    /// Size of the device in bytes.
    pub size: u64,
    /// The first [`END_BYTES`], or the whole device if it is smaller.
    pub head: Vec<u8>,
    /// The last [`END_BYTES`], or the whole device if it is smaller.
    pub tail: Vec<u8>,
    /// Whether all of both ends could be read.
    pub is_readable: bool,
}

impl Ends {
    /// Classifies the contents. `store` is called to identify a blobstore.
    pub fn content(&self, device: &str, store: impl FnOnce() -> Store) -> Content {
        let is_zero = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
        if is_zero(&self.head) && is_zero(&self.tail) {
            return Content::Empty;
        }
        let fingerprint = self.fingerprint(device);
        if self.head.starts_with(BLOBSTORE_SIGNATURE) || SuperBlock::find(&self.head).is_ok() {
            return Content::Blobstore { fingerprint, store: store() };
        }
        Content::Other { what: self.describe().to_owned(), fingerprint }
    }

    fn fingerprint(&self, device: &str) -> String {
        let mut hash = Sha256::new();
        hash.update(device.as_bytes());
        hash.update([0]);
        hash.update(self.size.to_le_bytes());
        hash.update(&self.head);
        hash.update(&self.tail);
        hash.finalize().iter().take(6).map(|byte| format!("{byte:02x}")).collect()
    }

    fn describe(&self) -> &'static str {
        const SIGNATURES: [(usize, &[u8], &str); 11] = [
            (512, b"EFI PART", "a GPT partition table"),
            (4096, b"EFI PART", "a GPT partition table"),
            (1024 + 56, b"\x53\xef", "an ext file system"),
            (0, b"XFSB", "an XFS file system"),
            (65_536 + 64, b"_BHRfS_M", "a btrfs file system"),
            (0, b"LUKS\xba\xbe", "a LUKS container"),
            (512, b"LABELONE", "an LVM physical volume"),
            (4086, b"SWAPSPACE2", "a swap area"),
            (4096, b"\xfc\x4e\x2b\xa9", "a software RAID member"),
            (0, b"SPDKRAID", "a member of an SPDK RAID array"),
            (510, b"\x55\xaa", "a boot sector or an MBR partition table"),
        ];
        let at = |offset: usize, mark: &[u8]| self.head.get(offset..offset + mark.len()) == Some(mark);
        let known = SIGNATURES.iter().find(|(offset, mark, _)| at(*offset, mark));
        let unknown = if self.is_readable { "data of an unknown kind" } else { "unreadable sectors" };
        known.map_or(unknown, |(_, _, what)| what)
    }
}

/// Result of probing a local device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probe {
    /// Size in bytes.
    pub size: u64,
    /// Identity of the device. Empty if it has none, as for files.
    pub device: String,
    /// Contents of the device.
    pub content: Content,
}

/// Returns the identity of a block device, or an empty string for a file (`block` is false).
///
/// # Errors
/// See [`ProbeError`].
pub fn identity(path: &Path, block: bool) -> Result<String, ProbeError> {
    let meta = metadata(path)?;
    match block {
        true if !meta.file_type().is_block_device() => {
            Err(ProbeError::WrongKind { path: path.to_owned(), expected: "a block device" })
        }
        true => Ok(block_identity(Path::new(SYS_BLOCK), meta.rdev())),
        false if !meta.file_type().is_file() => {
            Err(ProbeError::WrongKind { path: path.to_owned(), expected: "a regular file" })
        }
        false => Ok(String::new()),
    }
}

/// Locks a device until the returned file is dropped. The lock excludes other agents on this machine and other disks of
/// this agent. Data planes take a different lock, so a running data plane does not conflict with it.
///
/// # Errors
/// [`ProbeError::InUse`] if the device is already locked.
pub fn hold(path: &Path) -> Result<File, ProbeError> {
    let io = |source| ProbeError::Io { path: path.to_owned(), source };
    let file = File::open(path).map_err(|source| match source.kind() {
        io::ErrorKind::NotFound => ProbeError::Missing(path.to_owned()),
        _ => io(source),
    })?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(fs::TryLockError::WouldBlock) => Err(ProbeError::InUse(path.to_owned())),
        Err(fs::TryLockError::Error(source)) => Err(io(source)),
    }
}

/// Returns the block size with which to open a device: that of its blobstore, or else [`BLOCK_SIZE`].
///
/// # Errors
/// See [`ProbeError`].
pub fn block_size(path: &Path) -> Result<u32, ProbeError> {
    let io = |source| ProbeError::Io { path: path.to_owned(), source };
    let file = File::open(path).map_err(io)?;
    let found = super_block(|offset| read_page(&file, offset)).map_err(io)?;
    // Old blobstores do not record the block size. Their blocks are one page.
    let reported = found.map(|super_block| super_block.io_unit_size);
    Ok(reported.filter(|size| (512..BLOCK_SIZE).contains(size)).unwrap_or(BLOCK_SIZE))
}

/// Probes a device that the data plane has not opened yet. The caller claims a block device first.
///
/// # Errors
/// See [`ProbeError`].
pub fn probe(path: &Path, block: bool) -> Result<Probe, ProbeError> {
    let device = identity(path, block)?;
    let io = |source| ProbeError::Io { path: path.to_owned(), source };
    let file = open(path, false)?;
    let ends = ends(&file).map_err(io)?;
    let content = ends.content(&device, || store(&file, &ends).unwrap_or(Store::Unknown));
    Ok(Probe { size: ends.size, content, device })
}

/// Opens a device for reading. A block device cannot be mounted until the returned file is dropped.
///
/// # Errors
/// See [`ProbeError`]; [`ProbeError::InUse`] for a block device that is mounted or otherwise claimed.
pub fn open(path: &Path, block: bool) -> Result<File, ProbeError> {
    let mut options = File::options();
    options.read(true);
    if block {
        // On a block device, `O_EXCL` fails if the device is already claimed.
        options.custom_flags(nix::libc::O_EXCL);
    }
    options.open(path).map_err(|source| match source.raw_os_error() {
        Some(nix::libc::EBUSY) => ProbeError::InUse(path.to_owned()),
        _ => ProbeError::Io { path: path.to_owned(), source },
    })
}

/// Identifies the blobstore on a device. Returns `None` if it cannot be read.
fn store(file: &File, ends: &Ends) -> Option<Store> {
    lvstore(&SuperBlock::find(&ends.head).ok()?, ends.size, |offset| read_page(file, offset)).ok()
}

/// Reads one page. A read through the page cache can also fail because of a bad sector in a neighboring page.
fn read_page(file: &File, offset: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; PAGE_SIZE];
    if file.read_exact_at(&mut bytes, offset).is_ok() {
        return Ok(bytes);
    }
    health::read_uncached(file, offset)
}

/// Returns a usable copy of the super block, if the device has one.
///
/// # Errors
/// Returns an error of `read_page` if no super block is usable.
pub fn super_block(read_page: impl Fn(u64) -> io::Result<Vec<u8>>) -> io::Result<Option<SuperBlock>> {
    let mut head = Vec::new();
    let mut outcome = Ok(());
    for page in SUPER_BLOCK_PAGES {
        head.resize(page * PAGE_SIZE, UNREADABLE);
        outcome = outcome.and(read_page(head.len() as u64).map(|bytes| head.extend(bytes)));
        if let Ok(found) = SuperBlock::find(&head) {
            return Ok(Some(found));
        }
    }
    outcome.map(|()| None)
}

/// Identifies the blobstore with this super block on a device of `size` bytes.
///
/// # Errors
/// Returns any error from `read_page`, which reads the page at a byte offset.
pub fn lvstore(
    super_block: &SuperBlock,
    size: u64,
    read_page: impl Fn(u64) -> io::Result<Vec<u8>>,
) -> io::Result<Store> {
    if super_block.bstype != BsType::LVOLSTORE {
        return Ok(Store::Unknown);
    }
    if super_block.super_blob == BlobId::INVALID {
        return Ok(Store::Unfinished);
    }
    if let Err(format) = super_block.require_redundant() {
        return Ok(Store::Unsupported(format));
    }
    let Ok(geometry) = Geometry::of(super_block, size) else { return Ok(Store::Unknown) };
    let Ok(directory) = Directory::new(super_block.directory.clone(), &geometry) else { return Ok(Store::Unknown) };
    let mut pages = Vec::new();
    let mut next = super_block.super_blob.page();
    while let Some(index) = next.filter(|_| pages.len() < NAME_PAGES_MAX) {
        let copies = directory.offsets(index, &geometry);
        let Some(page) = intact_copy(copies.into_iter().flatten(), &read_page)? else { break };
        next = (page.next != NO_PAGE).then_some(page.next);
        pages.push(page);
        // Stop as early as possible, because a running data plane moves the pages that follow the first.
        let super_blob = Metadata::parse(super_block.super_blob, &pages, Reading::Load).ok();
        if let Some(names) = super_blob.and_then(|blob| StoreNames::of(&blob).ok()) {
            return Ok(Store::Named(names));
        }
    }
    Ok(Store::Unknown)
}

/// Returns the first intact copy of a metadata page. Fails if there is none and a read has failed.
fn intact_copy(
    offsets: impl Iterator<Item = u64>,
    read_page: impl Fn(u64) -> io::Result<Vec<u8>>,
) -> io::Result<Option<MdPage>> {
    let mut outcome = Ok(None);
    for offset in offsets {
        match read_page(offset).map(|bytes| MdPage::parse(&bytes)) {
            Ok(Ok(page)) => return Ok(Some(page)),
            Ok(Err(_)) => {}
            Err(error) => outcome = Err(error),
        }
    }
    outcome
}

/// Overwrites both ends with zeroes, durably. This erases every copy of a super block.
///
/// # Errors
/// See [`ProbeError`].
pub fn wipe(path: &Path) -> Result<(), ProbeError> {
    let io = |source| ProbeError::Io { path: path.to_owned(), source };
    let file = File::options().read(true).write(true).open(path).map_err(io)?;
    let size = size_of(&file).map_err(io)?;
    let zeroes = vec![0; END_BYTES];
    let count = usize::try_from(size).unwrap_or(usize::MAX).min(END_BYTES);
    let tail = size - count as u64;
    file.write_all_at(&zeroes[..count], 0).map_err(io)?;
    file.write_all_at(&zeroes[..count], tail).map_err(io)?;
    file.sync_all().map_err(io)
}

/// Creates a sparse file, which must not exist. The file is linked into place only after it has its full size.
///
/// # Errors
/// See [`ProbeError`].
pub fn make_file(path: &Path, size: u64) -> Result<(), ProbeError> {
    let io = |source| ProbeError::Io { path: path.to_owned(), source };
    let parent = path.parent().unwrap_or(Path::new("/"));
    let new = parent.join(format!(".{}.addax-new", path.file_name().unwrap_or_default().display()));
    // Remove a temporary file left by a crash. It may be a hard link to the disk file, so it must never be written.
    match fs::remove_file(&new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io(error)),
        _ => {}
    }
    let file = File::options().create_new(true).write(true).mode(0o600).open(&new).map_err(io)?;
    // Unlike a rename, a hard link never replaces an existing file.
    let linked = file.set_len(size).and_then(|()| file.sync_all()).and_then(|()| fs::hard_link(&new, path));
    fs::remove_file(&new).and(linked).and_then(|()| File::open(parent)?.sync_all()).map_err(io)
}

/// Returns the device and inode numbers of a file, or `None` if it does not exist.
pub fn inode(path: &Path) -> Option<(u64, u64)> {
    fs::symlink_metadata(path).ok().map(|found| (found.dev(), found.ino()))
}

/// Deletes a file if it still has the [`inode`] `made`, and holds at most an unfinished format.
///
/// # Errors
/// See [`ProbeError`].
pub fn remove_unused_file(path: &Path, made: (u64, u64)) -> Result<(), ProbeError> {
    let is_unused = |content| matches!(content, Content::Empty | Content::Blobstore { store: Store::Unfinished, .. });
    if inode(path) == Some(made) && is_unused(probe(path, false)?.content) {
        fs::remove_file(path).map_err(|source| ProbeError::Io { path: path.to_owned(), source })?;
    }
    Ok(())
}

/// The sysfs directory of a block device.
pub fn sysfs_directory(sys: &Path, device: u64) -> PathBuf {
    sys.join(format!("{}:{}", nix::sys::stat::major(device), nix::sys::stat::minor(device)))
}

fn metadata(path: &Path) -> Result<fs::Metadata, ProbeError> {
    fs::metadata(path).map_err(|source| match source.kind() {
        io::ErrorKind::NotFound => ProbeError::Missing(path.to_owned()),
        _ => ProbeError::Io { path: path.to_owned(), source },
    })
}

fn ends(file: &File) -> io::Result<Ends> {
    let size = size_of(file)?;
    let count = usize::try_from(size).unwrap_or(usize::MAX).min(END_BYTES);
    let (head, is_head_readable) = read_end(file, 0, count);
    if !is_head_readable && SuperBlock::find(&head).is_err() {
        read_page(file, 0)?;
    }
    let (tail, is_tail_readable) = read_end(file, size - count as u64, count);
    Ok(Ends { size, head, tail, is_readable: is_head_readable && is_tail_readable })
}

/// Returns `count` bytes from `start` on, and whether all were readable.
fn read_end(file: &File, start: u64, count: usize) -> (Vec<u8>, bool) {
    let mut bytes = vec![0; count];
    if file.read_exact_at(&mut bytes, start).is_ok() {
        return (bytes, true);
    }
    bytes.fill(UNREADABLE);
    let mut failures = 0;
    for (offset, page) in (start..).step_by(PAGE_SIZE).zip(bytes.chunks_mut(PAGE_SIZE)) {
        match health::read_uncached(file, offset) {
            Ok(read) => page.copy_from_slice(&read[..page.len()]),
            Err(_) => failures += 1,
        }
        if failures == UNREADABLE_PAGES_MAX {
            break;
        }
    }
    (bytes, failures == 0)
}

fn size_of(mut file: &File) -> io::Result<u64> {
    use std::io::{Seek, SeekFrom};
    // Seeking also works for block devices, whose metadata has no length.
    file.seek(SeekFrom::End(0))
}

/// Returns an identity that stays the same when a block device is moved: the UUID of a partition or mapped volume, the
/// serial number, or else the WWN.
fn block_identity(sys: &Path, device: u64) -> String {
    let directory = sysfs_directory(sys, device);
    let read = |name: &str| {
        let text = fs::read_to_string(directory.join(name)).unwrap_or_default();
        let text = text.trim().to_owned();
        (!text.is_empty()).then_some(text)
    };
    let partition = || {
        let number = read("partition")?;
        let parent = ["../device/serial", "../wwid", "../device/wwid"].iter().find_map(|name| read(name))?;
        Some(format!("{parent}-part{number}"))
    };
    let whole = || ["dm/uuid", "device/serial", "serial", "wwid", "device/wwid"].iter().find_map(|name| read(name));
    partition().or_else(whole).unwrap_or_default()
}

/// Returns whether a block device has a volatile write cache. Assumes that it does unless the system reports otherwise.
pub fn has_cache(path: &Path) -> bool {
    fs::metadata(path).map_or(true, |meta| has_block_cache(Path::new(SYS_BLOCK), meta.rdev()))
}

fn has_block_cache(sys: &Path, device: u64) -> bool {
    let directory = sysfs_directory(sys, device);
    // A partition has no `queue` directory in sysfs, so fall back to that of its parent disk.
    let reported =
        ["queue/write_cache", "../queue/write_cache"].iter().find_map(|at| fs::read_to_string(directory.join(at)).ok());
    reported.is_none_or(|reported| reported.trim() != "write through")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::data_plane::FakeStore;
    use blobstore_format::superblock::{JOURNALED_VERSION, VERSION};

    fn file(size: u64, writes: &[(u64, &[u8])]) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk");
        make_file(&path, size).unwrap();
        let file = File::options().write(true).open(&path).unwrap();
        writes.iter().for_each(|(at, bytes)| file.write_all_at(bytes, *at).unwrap());
        (dir, path)
    }

    fn content(size: u64, writes: &[(u64, &[u8])]) -> Content {
        let (_dir, path) = file(size, writes);
        probe(&path, false).unwrap().content
    }

    #[test]
    fn only_zeroes_at_both_ends_are_empty() {
        let size = 16 << 20;
        assert_eq!(content(size, &[]), Content::Empty);
        for at in [0, 511, END_BYTES as u64 - 1, size - END_BYTES as u64, size - 1] {
            assert!(matches!(content(size, &[(at, b"x")]), Content::Other { .. }), "at {at}");
        }
        assert_eq!(content(4096, &[]), Content::Empty);
        assert!(matches!(content(4096, &[(4095, b"x")]), Content::Other { .. }));
    }

    #[test]
    fn known_signatures_are_described() {
        let named = |at, mark: &[u8]| match content(4 << 20, &[(at, mark)]) {
            Content::Other { what, .. } => what,
            other => panic!("{other:?}"),
        };
        assert_eq!(named(1080, b"\x53\xef"), "an ext file system");
        assert_eq!(named(512, b"EFI PART"), "a GPT partition table");
        assert_eq!(named(510, b"\x55\xaa"), "a boot sector or an MBR partition table");
        assert_eq!(named(100, b"hello"), "data of an unknown kind");
        assert!(matches!(content(4 << 20, &[(0, b"SPDKBLOB")]), Content::Blobstore { .. }));
    }

    #[test]
    fn fingerprint_changes_with_the_contents() {
        let (_dir, path) = file(4 << 20, &[(0, b"one")]);
        let print = || match probe(&path, false).unwrap().content {
            Content::Other { fingerprint, .. } => fingerprint,
            other => panic!("{other:?}"),
        };
        let first = print();
        assert_eq!(print(), first);
        File::options().write(true).open(&path).unwrap().write_all_at(b"two", (4 << 20) - 3).unwrap();
        assert_ne!(print(), first);
        wipe(&path).unwrap();
        assert_eq!(probe(&path, false).unwrap().content, Content::Empty);
    }

    #[test]
    fn missing_path_and_wrong_kind_are_distinguished() {
        let (dir, path) = file(4096, &[]);
        assert!(matches!(probe(&dir.path().join("none"), false), Err(ProbeError::Missing(_))));
        assert!(matches!(probe(&path, true), Err(ProbeError::WrongKind { .. })));
        assert!(matches!(probe(dir.path(), false), Err(ProbeError::WrongKind { .. })));
        assert!(matches!(make_file(&path, 1), Err(ProbeError::Io { .. })));
        assert_eq!(fs::metadata(&path).unwrap().len(), 4096);
    }

    #[test]
    fn only_the_same_file_without_data_is_removed() {
        let (_dir, used) = file(4 << 20, &[(0, b"x")]);
        let (_dir, empty) = file(4 << 20, &[]);
        for path in [&used, &empty] {
            remove_unused_file(path, inode(&used).unwrap()).unwrap();
            assert!(path.exists());
        }
        remove_unused_file(&empty, inode(&empty).unwrap()).unwrap();
        assert!(!empty.exists());
    }

    #[test]
    fn file_creation_is_atomic() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk");
        let new = dir.path().join(".disk.addax-new");
        // Simulate crashes before the file was sized, and after it was linked.
        File::create(&new).unwrap();
        make_file(&path, 8192).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), 8192);
        fs::hard_link(&path, &new).unwrap();
        assert!(make_file(&path, 4096).is_err());
        assert_eq!((fs::metadata(&path).unwrap().len(), new.exists()), (8192, false));
    }

    #[test]
    fn the_lvstore_of_a_device_is_read_without_opening_it() {
        let size = 64 << 20;
        let (_dir, path) = file(size, &[]);
        let names = StoreNames { name: "lvs".to_owned(), uuid: uuid::Uuid::from_u128(7) };
        let geometry = FakeStore::geometry(size);
        let mut super_block = FakeStore::super_block(&geometry);
        let write = |at, bytes: &[u8]| {
            File::options().write(true).open(&path).unwrap().write_all_at(bytes, at).unwrap();
        };
        let seen = || match probe(&path, false).unwrap().content {
            Content::Blobstore { store, .. } => store,
            other => panic!("{other:?}"),
        };
        write(0, &super_block.emit());
        assert_eq!(seen(), Store::Unfinished);
        super_block.super_blob = BlobId::from_page(0);
        write(0, &super_block.emit());
        assert_eq!(seen(), Store::Unknown);
        let mut blob = Metadata::new(BlobId::from_page(0), false);
        blob.xattrs = names.xattrs().unwrap();
        write(geometry.page_offset(0), &blob.emit().unwrap()[0].emit());
        assert_eq!(seen(), Store::Named(names));
        for (version, format) in [(VERSION, UnsupportedFormat::Spdk), (JOURNALED_VERSION, UnsupportedFormat::Journaled)]
        {
            super_block.version = version;
            write(0, &super_block.emit());
            assert_eq!(seen(), Store::Unsupported(format));
        }
        super_block.bstype = BsType(*b"BLOBFS\0\0\0\0\0\0\0\0\0\0");
        write(0, &super_block.emit());
        assert_eq!(seen(), Store::Unknown);
    }

    #[test]
    fn device_lock_is_exclusive() {
        let (dir, path) = file(4096, &[]);
        let held = hold(&path).unwrap();
        assert!(matches!(hold(&path), Err(ProbeError::InUse(_))));
        drop(held);
        hold(&path).unwrap();
        assert!(matches!(hold(&dir.path().join("none")), Err(ProbeError::Missing(_))));
    }

    #[test]
    fn rule_01_only_a_device_that_writes_through_has_no_volatile_cache() {
        let sys = tempfile::tempdir().unwrap();
        let disk = nix::sys::stat::makedev(8, 0);
        let part = nix::sys::stat::makedev(8, 1);
        assert!(has_block_cache(sys.path(), disk), "nobody knows");
        fs::create_dir_all(sys.path().join("8:0/queue")).unwrap();
        fs::create_dir_all(sys.path().join("8:0/sda1")).unwrap();
        std::os::unix::fs::symlink(sys.path().join("8:0/sda1"), sys.path().join("8:1")).unwrap();
        for (said, volatile) in [("write back\n", true), ("write through\n", false)] {
            fs::write(sys.path().join("8:0/queue/write_cache"), said).unwrap();
            assert_eq!((has_block_cache(sys.path(), disk), has_block_cache(sys.path(), part)), (volatile, volatile));
        }
    }

    #[test]
    fn block_device_identity_is_stable() {
        let sys = tempfile::tempdir().unwrap();
        let disk = nix::sys::stat::makedev(8, 0);
        let part = nix::sys::stat::makedev(8, 1);
        assert_eq!(block_identity(sys.path(), disk), "");
        let directory = sys.path().join("8:0");
        fs::create_dir_all(directory.join("device")).unwrap();
        fs::write(directory.join("wwid"), "eui.01\n").unwrap();
        assert_eq!(block_identity(sys.path(), disk), "eui.01");
        fs::write(directory.join("device/serial"), " S3R1AL \n").unwrap();
        assert_eq!(block_identity(sys.path(), disk), "S3R1AL");
        // As in sysfs, a partition's directory is inside its disk's.
        fs::create_dir_all(directory.join("sda1")).unwrap();
        std::os::unix::fs::symlink(directory.join("sda1"), sys.path().join("8:1")).unwrap();
        fs::write(directory.join("sda1/partition"), "1\n").unwrap();
        assert_eq!(block_identity(sys.path(), part), "S3R1AL-part1");
    }
}
