//! Health checks of a local device whose lvstore is open (truthful health, rule 26).
//!
//! The data plane notices a bad device only when it does I/O, and never notices that the device was unlinked or
//! overwritten. The agent therefore checks the device through its own file handle, which refers to the same inode as
//! the data plane's handle. One check reads three pages and writes one, bypassing the page cache:
//!
//! | Observation | [`Health`] |
//! |---|---|
//! | No page can be read | `Lost`: `DeviceFailed` |
//! | The device is truncated, or holds other content or an earlier image | `Lost`: `DeviceOverwritten` |
//! | The flush that follows the write fails, or an earlier one has failed | `CacheLost` |
//! | The path is gone or replaced, or a loop device is detached | `AtRisk`: `DeviceUnlinked`, `DeviceReplaced` |
//! | No copy of a metadata page is readable, the write fails, or the check does not complete | `AtRisk`: `DeviceFailed`, `DeviceReadOnly` |
//!
//! *The heartbeat page* is the unused page between the lvstore's metadata and its first data cluster. Each check
//! expects the random token that the previous check wrote there. A different token reveals that the device was
//! overwritten with an earlier image of the same lvstore. An lvstore whose metadata ends exactly at a cluster boundary
//! has no such page, and is checked by reads alone.
//! Each sector of the page holds the token, and a page that is unreadable or corrupt is simply written again (drives
//! fail in parts, rule 35).
//!
//! *Invariants.* The heartbeat page is written only right after the device was seen to hold the expected lvstore. A
//! device that changed under the data plane may mix old and new metadata, so [`Monitor::condemn`] marks the device as
//! overwritten, and [`refuse_condemned`] keeps it closed until its content is replaced. At most one check of a device
//! runs at a time, on a blocking thread.

use std::cell::RefCell;
use std::fs::{self, File, Metadata};
use std::io::{self, Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use addax_api::reason::DiskReason;
use blobstore_format::{Geometry, PAGE_SIZE};
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::libc;
use nix::sys::statvfs::{FsFlags, fstatvfs};
use tokio::task::JoinHandle;
use uuid::Uuid;

use super::NotReady;
use super::cache::Flushed;
use super::probe::{self, Store};
use super::space::FileSystem;
use crate::error::blocking;
use crate::state::reserve::is_out_of_space;

/// How long one call of [`Monitor::poll`] waits for its check.
const WAIT: Duration = Duration::from_secs(2);
/// The device is considered hung after this many consecutive polls without a result. The monitor counts polls instead
/// of seconds, so that a suspension of the agent is not mistaken for a hung device.
const HUNG_POLLS: u32 = 3;
/// Delay before a failed check is repeated. The failure may be transient: a read can race with the data plane's write
/// of the super block, and a path can fail over.
const CONFIRM_PAUSE: Duration = Duration::from_millis(500);
/// If a disk file has not been modified for this long, the agent assumes that no image is being copied onto it.
const COPY_PAUSE_MAX: Duration = Duration::from_secs(1);

const SECTOR_BYTES: usize = 512;
const HEARTBEAT: &[u8] = b"addax-heartbeat\0";
const CONDEMNED: &[u8] = b"addax-condemned\0";

/// The condition of a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Health {
    Healthy,
    /// The data must be moved off. Reads that succeed return correct data, so the replicas keep running as rebuild
    /// sources.
    AtRisk(NotReady),
    /// The device no longer returns correct data and must be closed.
    Lost(NotReady),
    /// A flush has failed, so the lvstore must be loaded again.
    CacheLost,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Report {
    pub(super) health: Health,
    /// Size of the device in bytes, if it could be determined.
    pub(super) size: Option<u64>,
    /// The file system under a disk file.
    pub(super) file_system: Option<FileSystem>,
    /// Offsets of the pages that could not be read.
    pub(super) unreadable: Vec<u64>,
}

impl From<Health> for Report {
    fn from(health: Health) -> Self {
        Self { health, size: None, file_system: None, unreadable: Vec::new() }
    }
}

/// Runs the checks of one device without ever blocking its caller for long.
#[derive(Debug)]
pub(super) struct Monitor {
    path: PathBuf,
    checker: Arc<Mutex<Checker>>,
    running: Option<JoinHandle<Option<Report>>>,
    polls: u32,
}

impl Monitor {
    /// Monitors the device that `held` has open, which should be at `path` and hold the lvstore `lvstore`.
    pub(super) fn new(held: Arc<File>, path: &Path, lvstore: Uuid) -> Self {
        let checker = Checker { held, path: path.to_owned(), lvstore, tokens: Vec::new(), preallocated: false };
        Self { path: path.to_owned(), checker: Arc::new(Mutex::new(checker)), running: None, polls: 0 }
    }

    /// Starts a check unless one is running, and waits briefly for it. `None` means that it has no result yet.
    /// `flush` makes the heartbeat durable.
    pub(super) async fn poll(&mut self, flush: impl Future<Output = Flushed> + Send + 'static) -> Option<Report> {
        let checker = self.checker.clone();
        let check = move || checker.lock().unwrap_or_else(PoisonError::into_inner).confirmed_check();
        let check_and_flush = async move {
            let report = blocking(check).await.ok()?;
            match flush.await {
                Flushed::CacheKept => Some(report),
                // The cache may have held the last heartbeat, so the device may only seem to be overwritten.
                Flushed::CacheLost => Some(Health::CacheLost.into()),
                Flushed::TimedOut => None,
            }
        };
        let running = self.running.get_or_insert_with(|| tokio::spawn(check_and_flush));
        if let Ok(report) = tokio::time::timeout(WAIT, running).await {
            self.running = None;
            self.polls = 0;
            return report.ok().flatten();
        }
        self.polls += 1;
        let hung = || Health::AtRisk(failed(&self.path, "I/O does not complete")).into();
        (self.polls >= HUNG_POLLS).then(hung)
    }

    /// Marks the device as changed while in use, if it holds the expected lvstore.
    pub(super) async fn condemn(&self) {
        let checker = self.checker.clone();
        let marked = blocking(move || checker.lock().unwrap_or_else(PoisonError::into_inner).condemn());
        match tokio::time::timeout(WAIT, marked).await {
            Ok(Ok(Ok(()))) => {}
            outcome => tracing::warn!(path = %self.path.display(), ?outcome, "cannot mark an overwritten disk"),
        }
    }
}

#[derive(Debug)]
struct Checker {
    held: Arc<File>,
    path: PathBuf,
    lvstore: Uuid,
    /// The valid contents of the heartbeat page: the latest token, and also the previous token if the latest write
    /// failed. The list is empty before the first write.
    tokens: Vec<Vec<u8>>,
    preallocated: bool,
}

impl Checker {
    fn confirmed_check(&mut self) -> Report {
        let report = self.check();
        if report.health == Health::Healthy {
            return report;
        }
        std::thread::sleep(CONFIRM_PAUSE);
        self.check()
    }

    fn check(&mut self) -> Report {
        let device = match Direct::open(&handle_path(&self.held)) {
            Ok(device) => device,
            Err(error) => return Health::Lost(failed(&self.path, error)).into(),
        };
        let health = match self.check_content(&device) {
            Err(error) if !device.has_readable_page() => Health::Lost(failed(&self.path, error)),
            Ok(Health::Lost(away)) => Health::Lost(away),
            Ok(health) => detachment(&self.held, &self.path).map_or(health, Health::AtRisk),
            Err(error) => Health::AtRisk(failed(&self.path, error)),
        };
        let file_system = device.is_file.then(|| FileSystem::under(&self.held)).flatten();
        Report { health, size: Some(device.size), file_system, unreadable: device.unreadable.take() }
    }

    fn check_content(&mut self, device: &Direct) -> io::Result<Health> {
        if device.size == 0 && !device.is_file {
            return Err(Errno::ENXIO.into());
        }
        let lost = || Ok(Health::Lost(overwritten(&self.path)));
        let Some(geometry) = device.layout(self.lvstore)?.filter(|geometry| geometry.size <= device.size) else {
            return lost();
        };
        if device.is_read_only() {
            return Ok(Health::AtRisk(read_only(&self.path)));
        }
        if device.is_file && !self.preallocated {
            self.preallocated = device.preallocate_metadata(&geometry);
        }
        let Some(offset) = heartbeat_offset(&geometry) else { return Ok(Health::Healthy) };
        let found = device.read_page(offset).unwrap_or_else(|_| vec![probe::UNREADABLE; PAGE_SIZE]);
        if found == page(CONDEMNED, self.lvstore, Uuid::nil()) || self.is_earlier_image(&found) {
            return lost();
        }
        let token = page(HEARTBEAT, self.lvstore, Uuid::new_v4())[..SECTOR_BYTES].repeat(PAGE_SIZE / SECTOR_BYTES);
        let written = device.write_page(offset, &token);
        self.tokens = match written {
            Ok(()) => vec![token],
            // Neither the read nor the write shows what the page holds.
            Err(_) if device.unreadable.borrow().contains(&offset) => Vec::new(),
            Err(_) => vec![token, found],
        };
        match written {
            Err(error) if is_write_protected(&error) => Ok(Health::AtRisk(read_only(&self.path))),
            // A full file system does not count as a disk failure (out of space, rule 27).
            Err(error) if !is_out_of_space(&error) => Err(error),
            _ => Ok(Health::Healthy),
        }
    }

    /// Whether the heartbeat page has contents from before the previous check, rather than a damaged sector.
    fn is_earlier_image(&self, found: &[u8]) -> bool {
        let shares_sector = |token: &Vec<u8>| {
            token.chunks(SECTOR_BYTES).zip(found.chunks(SECTOR_BYTES)).any(|(a, b)| a == b && a.starts_with(HEARTBEAT))
        };
        let is_current =
            self.tokens.is_empty() || self.tokens.iter().any(|token| token == found || shares_sector(token));
        !is_current && found.starts_with(HEARTBEAT)
    }

    fn condemn(&self) -> io::Result<()> {
        let device = Direct::open(&handle_path(&self.held))?;
        match device.layout(self.lvstore)?.as_ref().and_then(heartbeat_offset) {
            Some(offset) => device
                .write_page(offset, &page(CONDEMNED, self.lvstore, Uuid::nil()))
                .and_then(|()| device.file.sync_data()),
            None => Ok(()),
        }
    }
}

/// A device opened for I/O that bypasses the page cache where the file system allows it. Writes are not synchronous,
/// because the data plane would not learn of a failure of their flush (drives fail in parts, rule 35).
struct Direct {
    file: File,
    size: u64,
    is_file: bool,
    is_writable: bool,
    unreadable: RefCell<Vec<u64>>,
}

impl Direct {
    fn open(path: &Path) -> io::Result<Self> {
        let open = |write: bool| {
            let with = |flags| File::options().read(true).write(write).custom_flags(flags).open(path);
            match with(libc::O_DIRECT) {
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => with(0),
                opened => opened,
            }
        };
        let (mut file, is_writable) = match open(true) {
            Err(error) if is_write_protected(&error) => (open(false)?, false),
            opened => (opened?, true),
        };
        Ok(Self {
            size: file.seek(SeekFrom::End(0))?,
            is_file: file.metadata()?.is_file(),
            file,
            is_writable,
            unreadable: RefCell::default(),
        })
    }

    /// Returns the geometry of the device's lvstore if its UUID is `lvstore`. The device may be smaller than the size
    /// in the geometry.
    fn layout(&self, lvstore: Uuid) -> io::Result<Option<Geometry>> {
        let Some(super_block) = probe::super_block(|offset| self.read_page(offset))? else { return Ok(None) };
        let size = self.size.max(super_block.size);
        let store = probe::lvstore(&super_block, size, |offset| self.read_page(offset))?;
        let is_expected = matches!(store, Store::Named(names) if names.uuid == lvstore);
        Ok(Geometry::of(&super_block, size).ok().filter(|_| is_expected))
    }

    /// Reads one page; bytes beyond the end read as zeroes.
    fn read_page(&self, offset: u64) -> io::Result<Vec<u8>> {
        with_aligned_page(|page| self.file.read_at(page, offset).map(|_| page.to_vec()))
            .inspect_err(|_| self.unreadable.borrow_mut().push(offset))
    }

    fn write_page(&self, offset: u64, content: &[u8]) -> io::Result<()> {
        with_aligned_page(|page| {
            page.copy_from_slice(content);
            self.file.write_all_at(page, offset)
        })
    }

    /// Distinguishes a few bad sectors from a device that is gone.
    fn has_readable_page(&self) -> bool {
        let pages = self.size / PAGE_SIZE as u64;
        pages > 0 && [0, pages / 2, pages - 1].iter().any(|page| self.read_page(page * PAGE_SIZE as u64).is_ok())
    }

    fn is_read_only(&self) -> bool {
        let is_protected = match self.is_file {
            true => fstatvfs(&self.file).is_ok_and(|stat| stat.flags().contains(FsFlags::ST_RDONLY)),
            false => self.file.metadata().is_ok_and(|meta| block_attribute(&meta, "ro") == "1"),
        };
        is_protected || !self.is_writable
    }

    /// Allocates the blocks of the metadata region in a sparse file. Deleting a snapshot writes new metadata pages
    /// before it frees anything, so it would otherwise fail on a full file system (out of space, rule 27). Returns
    /// false if the allocation failed and should be retried.
    fn preallocate_metadata(&self, geometry: &Geometry) -> bool {
        let bytes = geometry.cluster_offset(geometry.md_clusters());
        let allocated = self.file.metadata().map_or(0, |meta| meta.blocks() * SECTOR_BYTES as u64);
        // A failed allocation keeps the part that did fit, and so fills the file system for all its other users.
        if FileSystem::under(&self.file).is_some_and(|space| space.available < bytes.saturating_sub(allocated)) {
            return false;
        }
        let result = fallocate(&self.file, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, bytes.cast_signed());
        matches!(result, Ok(()) | Err(Errno::EOPNOTSUPP))
    }
}

/// Reads one page of an open device without the page cache.
pub(super) fn read_uncached(file: &File, offset: u64) -> io::Result<Vec<u8>> {
    Direct::open(&handle_path(file))?.read_page(offset)
}

fn with_aligned_page<T>(work: impl FnOnce(&mut [u8]) -> T) -> T {
    let mut buffer = [0; 2 * PAGE_SIZE];
    let start = buffer.as_ptr().addr().wrapping_neg() % PAGE_SIZE;
    work(&mut buffer[start..start + PAGE_SIZE])
}

fn heartbeat_offset(geometry: &Geometry) -> Option<u64> {
    let offset = geometry.cluster_offset(geometry.md_clusters()) - PAGE_SIZE as u64;
    (offset >= geometry.page_offset(geometry.md_len)).then_some(offset)
}

fn page(kind: &[u8], lvstore: Uuid, token: Uuid) -> Vec<u8> {
    let mut page = [kind, lvstore.as_bytes(), token.as_bytes()].concat();
    page.resize(PAGE_SIZE, 0);
    page
}

fn is_write_protected(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied)
}

/// Returns a sysfs attribute of a block device, or an empty string if the attribute does not exist.
fn block_attribute(meta: &Metadata, name: &str) -> String {
    let path = probe::sysfs_directory(Path::new(probe::SYS_BLOCK), meta.rdev()).join(name);
    fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}

fn is_same_device(a: &Metadata, b: &Metadata) -> bool {
    match (a.file_type().is_block_device(), b.file_type().is_block_device()) {
        (true, true) => a.rdev() == b.rdev(),
        _ => (a.dev(), a.ino()) == (b.dev(), b.ino()),
    }
}

/// Returns a path through which any process can open the device of `held`, even after the device was unlinked.
pub(super) fn handle_path(held: &File) -> PathBuf {
    format!("/proc/{}/fd/{}", std::process::id(), held.as_raw_fd()).into()
}

/// Checks whether `path` would still open the device of `held` after all handles to the device are closed. Returns the
/// reason if it would not, and `None` otherwise.
pub(super) fn detachment(held: &File, path: &Path) -> Option<NotReady> {
    let ours = held.metadata().ok()?;
    let is_loop = |attribute, test: fn(&str) -> bool| !ours.is_file() && test(&block_attribute(&ours, attribute));
    let (reason, problem) = match fs::metadata(path) {
        Ok(found) if !is_same_device(&ours, &found) => {
            (DiskReason::DeviceReplaced, "was replaced by another file or device")
        }
        Err(_) => (DiskReason::DeviceUnlinked, "was deleted, renamed or unmounted"),
        // The kernel detaches an open loop device only when its last handle is closed.
        Ok(_) if is_loop("loop/autoclear", |flag| flag == "1") => {
            (DiskReason::DeviceUnlinked, "is a loop device that was detached")
        }
        Ok(_) if is_loop("loop/backing_file", |name| name.ends_with(" (deleted)")) => {
            (DiskReason::DeviceUnlinked, "is a loop device whose backing file was deleted")
        }
        Ok(_) => return None,
    };
    Some(detached(reason, path, problem))
}

pub(super) fn detached(reason: DiskReason, path: &Path, problem: &str) -> NotReady {
    let message = format!(
        "{} {problem} while the disk was in use. The disk is still open, and its replicas serve as rebuild sources. Restore \
         the path, set the new path with `addax disk set-path`, or keep the node running until the replicas have moved and then remove the disk",
        path.display()
    );
    NotReady::lasting(reason, message)
}

/// Whether closing `held` and the data plane's handle would destroy the file.
pub(super) fn is_last_link(held: &File) -> bool {
    held.metadata().is_ok_and(|meta| meta.is_file() && meta.nlink() == 0)
}

/// Whether the device at `path` holds the lvstore.
///
/// # Errors
/// The device cannot be read.
pub(super) fn holds(path: &Path, lvstore: Uuid) -> io::Result<bool> {
    Ok(Direct::open(path)?.layout(lvstore)?.is_some())
}

/// Returns a path to the device on which the process `pid` has `lvstore` open. The result is `path` unless the device
/// was unlinked or replaced before this agent started.
pub(super) fn find_open(pid: i32, path: &Path, lvstore: Uuid) -> Option<PathBuf> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let devices = descriptors.filter_map(|entry| Some((entry.path(), fs::metadata(entry.path()).ok()?)));
    let devices: Vec<_> = devices.filter(|(_, meta)| meta.is_file() || meta.file_type().is_block_device()).collect();
    let has_lvstore = |path: &Path| holds(path, lvstore).unwrap_or(false);
    let is_open = fs::metadata(path).is_ok_and(|named| devices.iter().any(|(_, meta)| is_same_device(meta, &named)));
    let is_intact = has_lvstore(path);
    if is_open && is_intact {
        return Some(path.to_owned());
    }
    // Fall back to `path` if no descriptor matches, because the descriptors of a data plane in another container cannot
    // be listed.
    let found = devices.into_iter().map(|(descriptor, _)| descriptor).find(|descriptor| has_lvstore(descriptor));
    found.or_else(|| (is_open || is_intact).then(|| path.to_owned()))
}

/// Rejects a device that [`Monitor::condemn`] has marked. Also marks and rejects a file that was truncated while the
/// disk was closed, because extending the file later would hide the data loss.
pub(super) fn refuse_condemned(path: &Path, lvstore: Uuid) -> Result<(), NotReady> {
    let mark = page(CONDEMNED, lvstore, Uuid::nil());
    let marked_at = || {
        let device = Direct::open(path).ok()?;
        let geometry = device.layout(lvstore).ok()??;
        let offset = heartbeat_offset(&geometry).filter(|offset| offset + PAGE_SIZE as u64 <= device.size)?;
        // A file that is still changing may be an image that is being copied into place.
        let is_quiescent =
            device.file.metadata().ok()?.modified().ok()?.elapsed().is_ok_and(|age| age > COPY_PAUSE_MAX);
        if device.is_file && device.size < geometry.size && is_quiescent && device.read_page(offset).ok()? != mark {
            device.write_page(offset, &mark).and_then(|()| device.file.sync_data()).ok()?;
        }
        (device.read_page(offset).ok()? == mark).then_some(offset / PAGE_SIZE as u64)
    };
    let Some(page) = marked_at() else { return Ok(()) };
    let mut away = overwritten(path);
    away.message += &format!(
        ". To salvage what is left, although it may be wrong, clear the mark with \
         `dd if=/dev/zero of={} bs={PAGE_SIZE} seek={page} count=1 conv=notrunc`",
        addax_api::shell::quote(path)
    );
    Err(away)
}

pub(super) fn failed(place: &Path, cause: impl std::fmt::Display) -> NotReady {
    let message = format!(
        "{} failed a health check: {cause}. Check the kernel log, and repair or replace the device",
        place.display()
    );
    NotReady::lasting(DiskReason::DeviceFailed, message)
}

fn read_only(path: &Path) -> NotReady {
    let message = format!(
        "{} has become read-only. Check the kernel log, and make the device or its file system writable again",
        path.display()
    );
    NotReady::lasting(DiskReason::DeviceReadOnly, message)
}

pub(super) fn overwritten(place: &Path) -> NotReady {
    let message = format!(
        "{} was truncated or overwritten while in use. Addax closed the disk because its contents cannot be trusted. \
         Remove the disk once its replicas have been replaced, or copy a complete image of the disk over it",
        place.display()
    );
    NotReady::lasting(DiskReason::DeviceOverwritten, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::data_plane::FakeStore;

    const SIZE: u64 = 8 << 20;

    /// A disk file with an lvstore, and its checker after a first, sound check.
    fn disk() -> (tempfile::TempDir, PathBuf, Checker) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("disk");
        let lvstore = Uuid::new_v4();
        probe::make_file(&path, SIZE).unwrap();
        FakeStore { uuid: lvstore.to_string(), name: "s".to_owned(), clusters: 8, lvols: [].into() }.write_names(&path);
        let held = Arc::new(File::open(&path).unwrap());
        let mut checker = Checker { held, path: path.clone(), lvstore, tokens: Vec::new(), preallocated: false };
        assert_eq!(checker.check().health, Health::Healthy);
        (directory, path, checker)
    }

    fn outcome(checker: &mut Checker) -> String {
        match checker.check().health {
            Health::Healthy => "sound".to_owned(),
            Health::CacheLost => "reloads".to_owned(),
            Health::AtRisk(away) => format!("serves: {}", away.reason),
            Health::Lost(away) => format!("closes: {}", away.reason),
        }
    }

    fn writable(path: &Path) -> File {
        File::options().write(true).open(path).unwrap()
    }

    #[test]
    fn rule_26_disk_file_faults_are_detected() {
        let mishaps: [(fn(&Path), &str); 8] = [
            (|path| fs::remove_file(path).unwrap(), "serves: DeviceUnlinked"),
            (|path| fs::rename(path, path.with_extension("old")).unwrap(), "serves: DeviceUnlinked"),
            (
                |path| {
                    fs::copy(path, path.with_extension("new")).unwrap();
                    fs::rename(path.with_extension("new"), path).unwrap();
                },
                "serves: DeviceReplaced",
            ),
            (
                |path| {
                    fs::rename(path, path.with_extension("old")).unwrap();
                    std::os::unix::fs::symlink(path.with_extension("old"), path).unwrap();
                },
                "sound",
            ),
            (|path| writable(path).set_len(2 * SIZE).unwrap(), "sound"),
            (|path| writable(path).set_len(SIZE - 4096).unwrap(), "closes: DeviceOverwritten"),
            (|path| writable(path).set_len(0).unwrap(), "closes: DeviceOverwritten"),
            (|path| writable(path).write_all_at(&[0; 512], 0).unwrap(), "closes: DeviceOverwritten"),
        ];
        for (index, (mishap, expected)) in mishaps.into_iter().enumerate() {
            let (_directory, path, mut checker) = disk();
            mishap(&path);
            assert_eq!(outcome(&mut checker), expected, "mishap {index}");
        }
    }

    #[test]
    fn rule_26_an_image_restored_in_place_is_condemned_until_it_is_restored_again() {
        let (_directory, path, mut checker) = disk();
        let image = fs::read(&path).unwrap();
        assert_eq!(outcome(&mut checker), "sound");
        fs::write(&path, &image).unwrap();
        assert_eq!(outcome(&mut checker), "closes: DeviceOverwritten");
        checker.condemn().unwrap();
        assert_eq!(refuse_condemned(&path, checker.lvstore).unwrap_err().reason, DiskReason::DeviceOverwritten);
        // A restarted agent knows no token.
        checker.tokens.clear();
        assert_eq!(outcome(&mut checker), "closes: DeviceOverwritten");
        fs::write(&path, &image).unwrap();
        refuse_condemned(&path, checker.lvstore).unwrap();
    }

    #[test]
    fn rule_26_a_closed_file_that_was_truncated_stays_refused_after_it_is_extended() {
        let (_directory, path, checker) = disk();
        let truncate = |modified| {
            let file = writable(&path);
            file.set_len(SIZE / 2).and_then(|()| file.set_modified(modified)).unwrap();
            refuse_condemned(&path, checker.lvstore)
        };
        truncate(std::time::SystemTime::now() + Duration::from_secs(3600)).expect("it may be a copy in progress");
        truncate(std::time::UNIX_EPOCH).unwrap_err();
        writable(&path).set_len(SIZE).unwrap();
        assert_eq!(refuse_condemned(&path, checker.lvstore).unwrap_err().reason, DiskReason::DeviceOverwritten);
    }

    #[test]
    fn rule_35_a_damaged_heartbeat_sector_is_written_again() {
        let (_directory, path, mut checker) = disk();
        let offset = heartbeat_offset(&FakeStore::geometry(SIZE)).unwrap();
        for (at, damage) in [(0, &[0; 512][..]), (40, &[0x55; 8]), (3584, &[7; 512]), (0, &[7; 4096])] {
            writable(&path).write_all_at(damage, offset + at).unwrap();
            assert_eq!(outcome(&mut checker), "sound", "{at}");
        }
    }

    #[test]
    fn foreign_content_is_never_written_to() {
        let (_directory, path, mut checker) = disk();
        let foreign = vec![7; SIZE as usize];
        fs::write(&path, &foreign).unwrap();
        assert_eq!(outcome(&mut checker), "closes: DeviceOverwritten");
        checker.condemn().unwrap();
        assert!(fs::read(&path).unwrap() == foreign);
    }

    #[test]
    fn the_heartbeat_page_is_neither_metadata_nor_data() {
        let geometry = FakeStore::geometry(SIZE);
        assert_eq!(heartbeat_offset(&geometry), Some((1 << 20) - 4096));
        let mut filled = geometry;
        filled.md_len = geometry.pages_per_cluster() - geometry.md_start;
        assert_eq!(heartbeat_offset(&filled), None);
    }

    #[test]
    fn a_new_agent_finds_the_file_that_the_data_plane_has_open_and_not_its_copy() {
        let (_directory, path, checker) = disk();
        let find = || find_open(std::process::id().cast_signed(), &path, checker.lvstore);
        assert_eq!(find(), Some(path.clone()));
        let image = fs::read(&path).unwrap();
        fs::remove_file(&path).unwrap();
        fs::write(&path, image).unwrap();
        assert_eq!(find(), Some(handle_path(&checker.held)));
    }

    #[tokio::test]
    async fn rule_35_a_heartbeat_that_was_lost_with_the_cache_does_not_condemn_the_disk() {
        let (_directory, path, mut checker) = disk();
        let image = fs::read(&path).unwrap();
        assert_eq!(outcome(&mut checker), "sound");
        fs::write(&path, image).unwrap();
        let mut monitor = Monitor::new(checker.held.clone(), &path, checker.lvstore);
        monitor.checker = Arc::new(Mutex::new(checker));
        let mut report = monitor.poll(async { Flushed::CacheLost }).await;
        if let Some(running) = monitor.running {
            report = running.await.unwrap();
        }
        assert_eq!(report.unwrap().health, Health::CacheLost);
    }

    #[tokio::test]
    async fn a_check_that_hangs_is_reported_and_not_started_twice() {
        let (_directory, path, checker) = disk();
        let mut monitor = Monitor::new(checker.held, &path, checker.lvstore);
        let (release, released) = tokio::sync::oneshot::channel();
        monitor.running = Some(tokio::spawn(async { released.await.ok() }));
        monitor.polls = HUNG_POLLS - 1;
        assert!(
            matches!(monitor.poll(async { Flushed::CacheKept }).await.unwrap().health, Health::AtRisk(away) if away.reason == DiskReason::DeviceFailed)
        );
        release.send(Health::Healthy.into()).unwrap();
        assert_eq!(monitor.poll(async { Flushed::CacheKept }).await, Some(Health::Healthy.into()));
    }
}
