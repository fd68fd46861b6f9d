//! The data file and its second copy: opening, salvage, the flusher's loop, compaction. Format in [`super::log`].
//!
//! Only the flusher thread touches the files after they are opened. A lock file keeps a second process away.
//!
//! The second copy, `<data file>.copy`, receives each frame before the commit is acknowledged, but it is synced lazily so that a
//! commit waits for only one sync. A failure to write the second copy never fails a commit; the second copy is rewritten later.

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, ErrorKind, Seek, SeekFrom, Write},
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{Arc, PoisonError},
    time::{Duration, Instant},
};

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use serde_json::Value;

use super::{
    Key, Listing, Salvage, SalvageHook, Scope, Shared, StoreError, StoreOptions,
    log::{self, FILE_MAGIC, FrameKind, PAYLOAD_BYTES_MAX},
    open_error,
    salvage::{self, Damage},
    state::{Staged, StoreState, stamp},
};

/// Minimum time between two syncs of the second copy.
const COPY_SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which a failed attempt to rewrite the files is repeated.
const REWRITE_BACKOFF: Duration = Duration::from_secs(60);
/// The unit in which a file with unreadable sectors is read.
const SECTOR_BYTES: usize = 4096;
/// Space reserved after the end of each file, enough for a few thousand changes.
const RESERVE_BYTES: u64 = 8 << 20;
const EIO: i32 = 5;

/// The open data file.
#[derive(Debug)]
pub(super) struct DataFile {
    path: PathBuf,
    file: File,
    /// Length of the part known to be good; the next frame goes there.
    good_bytes: u64,
    /// Length right after the last compaction.
    base_bytes: u64,
    /// The second copy; `None` after a write to it has failed.
    copy: Option<File>,
    copy_synced: Instant,
    /// The earliest time at which a missing file is rewritten.
    next_rewrite: Instant,
    /// Held for its lock alone.
    _lock: File,
}

impl DataFile {
    /// Opens, creates or salvages the file, and loads it into `state`.
    pub(super) fn open(
        path: &Path,
        state: &mut StoreState,
        hook: SalvageHook,
    ) -> Result<(Self, Option<Salvage>), StoreError> {
        let lock = lock(path)?;
        let io = |source| open_error(path, source);
        let copy_path = beside(path, "copy");
        let found = read(path)?;
        let copy = read(&copy_path)?;
        let (bytes, scan, salvaged) = match salvage::check(found.as_deref(), copy.as_deref()) {
            Ok(scan) => (found.unwrap_or_default(), scan, None),
            Err(Damage::Missing) if copy.is_none() => {
                let bytes = encode_base([], 0).map_err(io)?;
                replace(path, &bytes).map_err(io)?;
                let scan = log::scan(&bytes)?;
                (bytes, scan, None)
            }
            Err(damage) => {
                let found = found.unwrap_or_default();
                let copy = copy.as_deref().unwrap_or_default();
                let (bytes, salvaged) = salvage_file(path, damage, &found, copy, hook)?;
                let scan = log::scan(&bytes)?;
                (bytes, scan, Some(salvaged))
            }
        };
        let mut file = OpenOptions::new().read(true).write(true).open(path).map_err(io)?;
        let good_bytes = scan.good_bytes as u64;
        let base_bytes = load(scan.frames, state)?;
        if scan.good_bytes < bytes.len() {
            tracing::warn!(cut_bytes = bytes.len() - scan.good_bytes, "cutting the torn tail of the data file");
            file.set_len(good_bytes).map_err(io)?;
        }
        // A killed process may have left its last frame in the page cache. The second copy must not get ahead of the disk.
        file.sync_all().and_then(|()| file.seek(SeekFrom::Start(good_bytes))).map_err(io)?;
        let now = Instant::now();
        let mut this = Self {
            path: path.to_owned(),
            file,
            good_bytes,
            base_bytes,
            copy: None,
            copy_synced: now,
            next_rewrite: now,
            _lock: lock,
        };
        // A salvage has already kept the old copy.
        this.resume_copy(&bytes[..scan.good_bytes], copy.as_deref().filter(|_| salvaged.is_none()));
        Ok((this, salvaged))
    }

    /// Brings the second copy, which contains `found`, up to `bytes`.
    fn resume_copy(&mut self, bytes: &[u8], found: Option<&[u8]>) {
        let path = beside(&self.path, "copy");
        let append = |missing| {
            let mut copy = OpenOptions::new().append(true).open(&path)?;
            copy.write_all(missing).map(|()| copy)
        };
        let keep_and_replace = || {
            let kept = keep(&path)?;
            tracing::warn!(kept = %kept.display(), "the second copy differs from the intact data file and is rewritten");
            replace(&path, bytes)
        };
        self.set_copy(match found {
            Some(found) => bytes.strip_prefix(found).map_or_else(keep_and_replace, append),
            None => replace(&path, bytes),
        });
    }

    fn set_copy(&mut self, copy: io::Result<File>) {
        if let Err(error) = &copy {
            tracing::warn!(%error, "cannot write the second copy of the data file; it is out of date until a retry succeeds");
            self.next_rewrite = Instant::now() + REWRITE_BACKOFF;
        }
        self.copy = copy.ok();
    }

    fn with_copy(&mut self, operation: impl FnOnce(&mut File) -> io::Result<()>) {
        if let Some(mut copy) = self.copy.take() {
            self.set_copy(operation(&mut copy).map(|()| copy));
        }
    }

    /// Makes staged changes durable and publishes them, until the store is closed.
    pub(super) fn flush_loop(mut self, shared: &Arc<Shared>) {
        loop {
            let batch = {
                let mut state = shared.lock();
                while !state.has_staged() && !state.closed {
                    state = shared.work.wait(state).unwrap_or_else(PoisonError::into_inner);
                }
                if !state.has_staged() {
                    break;
                }
                state.take_staged()
            };
            self.flush(shared, split(batch));
            if self.copy_synced.elapsed() >= COPY_SYNC_INTERVAL {
                self.with_copy(|copy| copy.sync_data());
                self.copy_synced = Instant::now();
            }
            let is_full = !self.reserve_space();
            self.compact_if_due(shared, is_full);
        }
        self.with_copy(|copy| copy.sync_data());
        // Wake watchers so that they see the end.
        shared.published.send_modify(|_| ());
    }

    /// Writes each part as one frame and publishes it. If a part fails, it and all later parts are rolled back.
    fn flush(&mut self, shared: &Shared, parts: Vec<Vec<Staged>>) {
        let mut parts = parts.into_iter();
        while let Some(part) = parts.next() {
            let written = self.append(&frame_of(&part));
            let mut state = shared.lock();
            match written {
                Ok(()) => state.publish(part),
                Err(error) => {
                    tracing::error!(%error, "data file");
                    if let StoreError::Failed(why) = &error {
                        state.failed = Some(why.clone());
                    }
                    state.roll_back(part.into_iter().chain(parts.by_ref().flatten()), &error);
                }
            }
            shared.published.send_replace(state.published);
        }
    }

    /// Writes one frame and syncs it.
    fn append(&mut self, frame: &[u8]) -> Result<(), StoreError> {
        if let Err(error) = self.file.write_all(frame) {
            return Err(self.undo_write(&error));
        }
        // After a failed sync the kernel may have dropped the pages: nothing more can be known about the file.
        self.file.sync_data().map_err(|error| StoreError::Failed(format!("syncing the data file failed: {error}")))?;
        self.good_bytes += frame.len() as u64;
        self.with_copy(|copy| copy.write_all(frame));
        Ok(())
    }

    /// Allocates space behind the end of both files. They may share a file system with disk files, and when that is full, only
    /// a change of objects can free space (out of space, rule 27). Returns false if the file system is full.
    fn reserve_space(&self) -> bool {
        for file in [Some(&self.file), self.copy.as_ref()].into_iter().flatten() {
            if file.metadata().is_ok_and(|meta| meta.blocks() * 512 < self.good_bytes + RESERVE_BYTES / 2) {
                let length = (self.good_bytes + RESERVE_BYTES).cast_signed();
                if let Err(Errno::ENOSPC | Errno::EDQUOT) =
                    fallocate(file, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, length)
                {
                    return false;
                }
            }
        }
        true
    }

    fn undo_write(&mut self, error: &io::Error) -> StoreError {
        let undone = self
            .file
            .set_len(self.good_bytes)
            .and_then(|()| self.file.sync_all())
            .and_then(|()| self.file.seek(SeekFrom::Start(self.good_bytes)));
        match undone {
            Ok(_) => StoreError::Write(error.to_string()),
            Err(undo) => StoreError::Failed(format!("a write failed ({error}) and could not be undone ({undo})")),
        }
    }

    /// Rewrites both files when the log has grown, and when one of them was deleted or could not be written.
    /// If the file system `is_full`, the log is compacted before it has used up its reserve.
    fn compact_if_due(&mut self, shared: &Shared, is_full: bool) {
        let copy_path = beside(&self.path, "copy");
        let is_incomplete = self.copy.is_none() || !self.path.exists() || !copy_path.exists();
        let must_rewrite = is_incomplete && Instant::now() >= self.next_rewrite;
        let (due, live, revision) = {
            let state = shared.lock();
            let log_bytes = self.good_bytes - self.base_bytes;
            let has_grown = log_bytes > state.compact_bytes_min().max(4 * state.live_bytes)
                || (is_full && log_bytes > RESERVE_BYTES / 4);
            let due = state.failed.is_none() && (has_grown || must_rewrite);
            let live: Vec<(Key, u64, Arc<Value>)> = if due {
                state.objects.iter().map(|(key, entry)| (key.clone(), entry.revision, entry.value.clone())).collect()
            } else {
                Vec::new()
            };
            (due, live, state.published)
        };
        if !due {
            return;
        }
        self.base_bytes = self.good_bytes;
        let objects = live.iter().map(|(key, revision, value)| (key, *revision, value.as_ref()));
        let written = encode_base(objects, revision).and_then(|bytes| {
            let file = match write_new(&self.path, &bytes) {
                // The second copy gives up its space, and is rewritten in the space of the old data file.
                Err(error)
                    if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
                        && self.path.exists() =>
                {
                    self.copy = None;
                    fs::remove_file(&copy_path).or(Err(error))?;
                    write_new(&self.path, &bytes)
                }
                result => result,
            };
            Ok((file?, bytes))
        });
        let (file, bytes) = match written {
            Ok(written) => written,
            Err(error) => {
                // The old file is whole and in use; compaction is tried again when the log has grown as much once more.
                tracing::warn!(%error, "compacting the data file failed");
                self.next_rewrite = Instant::now() + REWRITE_BACKOFF;
                return;
            }
        };
        if let Err(error) = rename_new(&self.path) {
            // The old file may or may not come back after a crash, so a write to either could be lost.
            let why = format!("switching to the compacted data file failed: {error}");
            tracing::error!(why, "data file");
            shared.lock().failed = Some(why);
            return;
        }
        self.file = file;
        self.good_bytes = bytes.len() as u64;
        self.base_bytes = bytes.len() as u64;
        self.set_copy(replace(&copy_path, &bytes));
        self.reserve_space();
    }
}

/// Replaces the data file with the objects that can be recovered, and returns its new contents.
///
/// The old files get second names first, and the replacement is one rename that already includes the hook's changes. After an
/// error or a crash, the next start therefore finds either the old files or the finished salvage.
fn salvage_file(
    path: &Path,
    damage: Damage,
    file: &[u8],
    copy: &[u8],
    hook: SalvageHook,
) -> Result<(Vec<u8>, Salvage), StoreError> {
    if salvage::is_other_format(file, copy) {
        return Err(StoreError::OtherFormat(path.display().to_string()));
    }
    let failed = |cause| StoreError::Salvage {
        path: path.display().to_string(),
        damage: damage.clone(),
        cause: Arc::new(cause),
    };
    let recovered = salvage::recover(file, copy);
    let parsed = |(key, record): (Key, log::Record)| Some((key, serde_json::from_slice(&record.value?).ok()?));
    let mut objects: BTreeMap<Key, Value> = recovered.records.into_iter().filter_map(parsed).collect();
    let old = [path.to_owned(), beside(path, "copy")].into_iter().filter(|old| old.exists());
    let salvaged = Salvage {
        path: path.to_owned(),
        damage: damage.clone(),
        objects: objects.len(),
        is_from_intact_copy: recovered.is_from_intact_copy,
        kept: old.map(|old| keep(&old)).collect::<Result<_, _>>().map_err(failed)?,
    };
    hook(&mut objects, &salvaged);
    let bytes = encode_listing(&Listing::restored(objects, recovered.revision)).map_err(failed)?;
    replace(path, &bytes).map_err(failed)?;
    Ok((bytes, salvaged))
}

/// Gives a file that is about to be replaced a second name, `<name>.damaged-<number>`, and returns it.
fn keep(path: &Path) -> io::Result<PathBuf> {
    let inode = fs::metadata(path)?.ino();
    for number in 1.. {
        let kept = beside(path, &format!("damaged-{number}"));
        match fs::metadata(&kept) {
            // An earlier attempt failed after this step.
            Ok(found) if found.ino() == inode => return Ok(kept),
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::NotFound => {
                // A link needs no space and no readable sectors, but not every file system has links.
                fs::hard_link(path, &kept)
                    .or_else(|_| fs::copy(path, &kept).and_then(|_| File::open(&kept)?.sync_all()))?;
                return sync_directory(path).map(|()| kept);
            }
            Err(error) => return Err(error),
        }
    }
    Err(ErrorKind::AlreadyExists.into())
}

/// The contents of a file, with zeros in place of unreadable sectors; `None` if it does not exist.
fn read(path: &Path) -> Result<Option<Vec<u8>>, StoreError> {
    let by_sector = || {
        let file = File::open(path)?;
        let mut bytes = vec![0; usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?];
        for (sector, offset) in bytes.chunks_mut(SECTOR_BYTES).zip((0..).step_by(SECTOR_BYTES)) {
            // The checksums report the damage.
            let _ = file.read_exact_at(sector, offset);
        }
        Ok(bytes)
    };
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) if error.raw_os_error() == Some(EIO) => by_sector(),
        result => result,
    }
    .map(Some)
    .map_err(|source| open_error(path, source))
}

/// Takes the lock file beside the data file.
fn lock(path: &Path) -> Result<File, StoreError> {
    let lock_path = beside(path, "lock");
    let lock = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&lock_path)
        .map_err(|source| open_error(&lock_path, source))?;
    match lock.try_lock() {
        Ok(()) => Ok(lock),
        Err(TryLockError::WouldBlock) => Err(StoreError::InUse(path.display().to_string())),
        Err(TryLockError::Error(source)) => Err(open_error(&lock_path, source)),
    }
}

fn beside(path: &Path, extension: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".");
    name.push(extension);
    PathBuf::from(name)
}

/// Atomically replaces the file at `path` with a data file that holds `objects`.
///
/// # Errors
/// When the file cannot be written.
pub fn write_snapshot(path: &Path, objects: &Listing) -> io::Result<()> {
    replace(path, &encode_listing(objects)?).map(drop)
}

/// Reads the objects of a data file without changing it.
///
/// # Errors
/// [`StoreError::Open`] or [`StoreError::Corrupt`].
pub fn read_snapshot(path: &Path) -> Result<Listing, StoreError> {
    let bytes = fs::read(path).map_err(|source| open_error(path, source))?;
    let scan = salvage::check(Some(&bytes), None)
        .map_err(|damage| StoreError::Corrupt { offset_bytes: 0, what: format!("{} {damage}", path.display()) })?;
    let mut state = StoreState::new(StoreOptions::default(), false);
    load(scan.frames, &mut state)?;
    state.list(&Scope::all(), None, None)
}

fn encode_listing(objects: &Listing) -> io::Result<Vec<u8>> {
    encode_base(
        objects.entries.iter().map(|(key, entry)| (key, entry.revision, entry.value.as_ref())),
        objects.revision,
    )
}

/// The contents of a data file that holds only these objects, each with its revision.
fn encode_base<'a>(objects: impl IntoIterator<Item = (&'a Key, u64, &'a Value)>, revision: u64) -> io::Result<Vec<u8>> {
    let mut out = FILE_MAGIC.to_vec();
    // One frame for each object, so that a damaged byte costs only that object.
    for (key, revision, value) in objects {
        let mut payload = Vec::new();
        log::encode_record(&mut payload, revision, key, Some(&serde_json::to_vec(value)?));
        log::encode_frame(&mut out, FrameKind::Base, revision, &payload);
    }
    log::encode_frame(&mut out, FrameKind::End, revision, &[]);
    Ok(out)
}

/// Replaces a file atomically and durably. The returned file is positioned at its end.
fn replace(path: &Path, bytes: &[u8]) -> io::Result<File> {
    let file = write_new(path, bytes)?;
    rename_new(path).map(|()| file)
}

/// Writes and syncs `<path>.new`.
fn write_new(path: &Path, bytes: &[u8]) -> io::Result<File> {
    let temporary = beside(path, "new");
    // The file contains Secrets, so only its owner may read it.
    let mut file = OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(&temporary)?;
    if let Err(error) = file.write_all(bytes).and_then(|()| file.sync_all()) {
        // The file system is probably full, and the partial file would take the space that commits need.
        let _ = fs::remove_file(&temporary);
        return Err(error);
    }
    Ok(file)
}

/// Renames the file written by [`write_new`] to `path`, durably.
fn rename_new(path: &Path) -> io::Result<()> {
    fs::rename(beside(path, "new"), path)?;
    sync_directory(path)
}

fn sync_directory(of: &Path) -> io::Result<()> {
    let directory = of.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(directory)?.sync_all()
}

/// Cuts a group commit into parts that fit a frame each: one part, unless the changes are very large.
fn split(batch: Vec<Staged>) -> Vec<Vec<Staged>> {
    let mut parts: Vec<Vec<Staged>> = Vec::new();
    let mut bytes = PAYLOAD_BYTES_MAX;
    for staged in batch {
        let more = staged.encoded.as_ref().map_or(0, Vec::len);
        match parts.last_mut() {
            Some(part) if bytes + more <= PAYLOAD_BYTES_MAX => {
                bytes += more;
                part.push(staged);
            }
            _ => {
                bytes = more;
                parts.push(vec![staged]);
            }
        }
    }
    parts
}

fn frame_of(part: &[Staged]) -> Vec<u8> {
    let mut payload = Vec::new();
    for staged in part {
        log::encode_record(&mut payload, staged.revision, &staged.key, staged.encoded.as_deref());
    }
    let mut frame = Vec::with_capacity(payload.len() + log::HEADER_BYTES);
    log::encode_frame(&mut frame, FrameKind::Log, part.last().map_or(0, |last| last.revision), &payload);
    frame
}

/// Replays the frames into the state. Returns the length of the base in bytes, as an estimate for the next compaction.
fn load(frames: Vec<log::Frame>, state: &mut StoreState) -> Result<u64, StoreError> {
    let mut base_bytes = 0;
    for frame in frames {
        let remember = frame.kind == FrameKind::Log;
        for record in frame.records {
            let bytes = record.value.as_ref().map_or(0, Vec::len);
            if !remember {
                base_bytes += bytes as u64;
            }
            let value = record.value.map(|json| parse(&json, record.revision)).transpose()?;
            state.apply(record.revision, record.key, value, bytes, remember);
        }
        if frame.kind == FrameKind::End {
            state.start_history_at(frame.revision);
        }
    }
    Ok(base_bytes)
}

fn parse(json: &[u8], revision: u64) -> Result<Arc<Value>, StoreError> {
    let mut value: Value = serde_json::from_slice(json).map_err(|error| StoreError::Corrupt {
        offset_bytes: 0,
        what: format!("the object of revision {revision} is not JSON: {error}"),
    })?;
    stamp(&mut value, revision);
    Ok(Arc::new(value))
}
