//! The `vfs://` target: a directory of a mounted file system.
//!
//! The root directory must exist. It is never created, and its absence is an error instead of an empty store, so that
//! an unmounted file system neither receives backups nor appears to have lost them.
//!
//! An object is written to a temporary file, synced and renamed. Listings include temporary files, so that the store
//! can delete those that a crash left. Deletion removes the directories that it leaves empty.
//!
//! The contents of the root are untrusted. Every key is resolved with `openat2`, which rejects symbolic links, and every
//! change is made through the descriptor of the directory. Only regular files are read, and no existing file is written
//! to, so a hard link cannot redirect a write. Listings show links and special files as objects that cannot be read.
//!
//! System calls on a hung file system cannot be interrupted. Each call therefore holds permits until its thread
//! returns, which limits the blocked threads for each root and for the process. A cancelled call that resumes later
//! does not start its rename or unlink.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use async_trait::async_trait;
use bytes::Bytes;
use jiff::Timestamp;
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2, renameat};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{UnlinkatFlags, unlinkat};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::location::{check_key, child, prunable};
use super::{CREATE_ATTEMPTS, Listing, Object, Target, TargetError, check_count, temporary_name, too_large};

/// The limit of threads for one root. It is below the limit of the process, so that a hung root leaves some for others.
const THREADS_PER_ROOT: usize = 32;
static THREADS: Semaphore = Semaphore::const_new(128);
/// The permits of each root. They outlive a target while its calls are blocked, so reopening it does not add threads.
static ROOTS: Mutex<BTreeMap<PathBuf, Weak<Semaphore>>> = Mutex::new(BTreeMap::new());

pub(super) struct Directory {
    root: Arc<Path>,
    threads: Arc<Semaphore>,
}

impl Directory {
    pub(super) fn new(root: PathBuf) -> Self {
        let mut roots = ROOTS.lock().unwrap_or_else(PoisonError::into_inner);
        roots.retain(|_, threads| threads.strong_count() > 0);
        let threads = roots.get(&root).and_then(Weak::upgrade);
        let threads = threads.unwrap_or_else(|| Arc::new(Semaphore::new(THREADS_PER_ROOT)));
        roots.insert(root.clone(), Arc::downgrade(&threads));
        Self { root: root.into(), threads }
    }

    async fn run<T: Send + 'static>(
        &self,
        verb: &'static str,
        key: &str,
        work: impl FnOnce(&Call) -> Result<T, TargetError> + Send + 'static,
    ) -> Result<T, TargetError> {
        check_key(key, verb == "list")?;
        let failed = |error: &dyn std::error::Error| TargetError::Unavailable(format!("cannot {verb} {key}: {error}"));
        let permits = (
            self.threads.clone().acquire_owned().await.map_err(|error| failed(&error))?,
            THREADS.acquire().await.map_err(|error| failed(&error))?,
        );
        let call = Call { root: self.root.clone(), verb, key: key.to_owned(), cancelled: CancellationToken::new() };
        let _cancel_on_drop = call.cancelled.clone().drop_guard();
        let thread = tokio::task::spawn_blocking(move || {
            let _permits = permits;
            work(&call)
        });
        thread.await.map_err(|error| failed(&error))?
    }
}

#[async_trait]
impl Target for Directory {
    async fn get(&self, key: &str, limit: u64) -> Result<Bytes, TargetError> {
        self.run("read", key, move |call| {
            let data = call.read(limit).map_err(|error| call.absent_or_failed(error))?;
            data.ok_or_else(|| too_large(&call.key, limit))
        })
        .await
    }

    async fn head(&self, key: &str) -> Result<Object, TargetError> {
        self.run("inspect", key, |call| {
            let (_, metadata) = call.find().map_err(|error| call.absent_or_failed(error))?;
            Ok(object(call.key.clone(), &metadata))
        })
        .await
    }

    async fn put(&self, key: &str, data: Bytes) -> Result<(), TargetError> {
        self.run("write", key, move |call| call.write(&data).map_err(|error| call.failed(error))).await
    }

    async fn delete(&self, key: &str) -> Result<(), TargetError> {
        self.run("delete", key, |call| call.delete().map_err(|error| call.failed(error))).await
    }

    async fn list(&self, directory: &str) -> Result<Listing, TargetError> {
        self.run("list", directory, |call| call.list(false)).await
    }

    async fn list_all(&self, directory: &str) -> Result<Vec<Object>, TargetError> {
        Ok(self.run("list", directory, |call| call.list(true)).await?.objects)
    }
}

/// One request. Its methods block.
struct Call {
    root: Arc<Path>,
    verb: &'static str,
    key: String,
    cancelled: CancellationToken,
}

impl Call {
    fn check_cancelled(&self) -> io::Result<()> {
        if self.cancelled.is_cancelled() { Err(io::Error::other("the request was cancelled")) } else { Ok(()) }
    }

    /// Opens the root. Its path is the administrator's, so it may contain links.
    fn open_root(&self) -> io::Result<File> {
        let root = File::options().read(true).custom_flags(OFlag::O_DIRECTORY.bits()).open(&self.root);
        if_present(root)?.ok_or_else(|| {
            io::Error::other(format!(
                "the target directory {} does not exist; mount its file system, or create the directory",
                self.root.display()
            ))
        })
    }

    fn describe(&self, error: &io::Error) -> String {
        format!("cannot {} {}: {error}", self.verb, self.root.join(&self.key).display())
    }

    fn failed(&self, error: io::Error) -> TargetError {
        let text = self.describe(&error);
        match error.kind() {
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => TargetError::Denied(text),
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => TargetError::Full(text),
            ErrorKind::InvalidData => TargetError::Invalid(text),
            _ => TargetError::Unavailable(text),
        }
    }

    fn absent_or_failed(&self, error: io::Error) -> TargetError {
        if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::IsADirectory) {
            return self.failed(error);
        }
        self.open_root().map_or_else(|error| self.failed(error), |_| TargetError::NotFound(self.describe(&error)))
    }

    /// Returns a path descriptor of the object. Opening a FIFO could block, and opening a device has side effects.
    fn find(&self) -> io::Result<(File, Metadata)> {
        let file = open_beneath(&self.open_root()?, &self.key, OFlag::O_PATH)?;
        match file.metadata()? {
            metadata if metadata.is_file() => Ok((file, metadata)),
            metadata if metadata.is_dir() => Err(ErrorKind::IsADirectory.into()),
            _ => Err(io::Error::new(ErrorKind::InvalidData, "it is not a regular file; remove it from the store")),
        }
    }

    /// Reads the object, or returns `None` if it has more than `limit` bytes.
    fn read(&self, limit: u64) -> io::Result<Option<Bytes>> {
        let (found, metadata) = self.find()?;
        if metadata.len() > limit {
            return Ok(None);
        }
        let mut data = Vec::new();
        data.try_reserve_exact(metadata.len() as usize)?;
        reopen(&found, File::open)?.take(limit.saturating_add(1)).read_to_end(&mut data)?;
        Ok((data.len() as u64 <= limit).then(|| data.into()))
    }

    fn write(&self, data: &[u8]) -> io::Result<()> {
        let (parent, name) = split(&self.key);
        let temporary = temporary_name(name);
        let mut changed = Vec::new();
        let mut create = || -> io::Result<(File, File)> {
            let directory = self.create_directory(parent, &mut changed)?;
            let file = open_beneath(&directory, &temporary, OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL)?;
            Ok((directory, file))
        };
        let retried = (1..CREATE_ATTEMPTS).find_map(|_| if_present(create()).transpose());
        let (directory, mut file) = retried.unwrap_or_else(create)?;
        let written = (|| -> io::Result<()> {
            file.write_all(data)?;
            file.sync_data()?;
            self.check_cancelled()?;
            Ok(renameat(&directory, temporary.as_str(), &directory, name)?)
        })();
        if written.is_err() {
            // The first error is the one to report. A remaining temporary file only wastes space.
            let _ = unlinkat(&directory, temporary.as_str(), UnlinkatFlags::NoRemoveDir);
        }
        written?;
        // Only the parents of new entries are synced. A directory that a concurrent call created is synced by that call.
        changed.push(directory);
        changed.iter().rev().try_for_each(sync_directory)
    }

    /// Opens a directory, and creates it if necessary. Adds the parent of each new directory to `changed`.
    fn create_directory(&self, key: &str, changed: &mut Vec<File>) -> io::Result<File> {
        let mut directory = self.open_root()?;
        if let Some(found) = if_present(open_beneath(&directory, key, OFlag::O_DIRECTORY))? {
            return Ok(found);
        }
        for name in key.split('/') {
            match mkdirat(&directory, name, Mode::from_bits_truncate(0o770)) {
                Ok(()) => changed.push(directory.try_clone()?),
                Err(Errno::EEXIST) => {}
                Err(error) => return Err(error.into()),
            }
            directory = open_beneath(&directory, name, OFlag::O_DIRECTORY)?;
        }
        Ok(directory)
    }

    fn delete(&self) -> io::Result<()> {
        let root = self.open_root()?;
        let (parent, name) = split(&self.key);
        let Some(directory) = if_present(open_beneath(&root, parent, OFlag::O_DIRECTORY))? else { return Ok(()) };
        // The lookup comes first, so that a call that was blocked in it can notice its cancellation.
        if if_present(open_beneath(&directory, name, OFlag::O_PATH | OFlag::O_NOFOLLOW))?.is_none() {
            return Ok(());
        }
        self.check_cancelled()?;
        if_present(unlinkat(&directory, name, UnlinkatFlags::NoRemoveDir).map_err(io::Error::from))?;
        // A deleted backup must not reappear after a power loss, because its blocks are deleted next.
        sync_directory(&directory)?;
        // The file system rejects the removal of a directory that is not empty.
        let _ = prunable(&self.key).map(split).try_for_each(|(parent, name)| -> io::Result<()> {
            Ok(unlinkat(open_beneath(&root, parent, OFlag::O_PATH)?, name, UnlinkatFlags::RemoveDir)?)
        });
        Ok(())
    }

    fn list(&self, recursive: bool) -> Result<Listing, TargetError> {
        let failed = |error: io::Error| self.failed(error);
        let root = self.open_root().map_err(failed)?;
        let mut listing = Listing::default();
        let mut pending = vec![self.key.clone()];
        let mut count = 0;
        while let Some(key) = pending.pop() {
            self.check_cancelled().map_err(failed)?;
            let directory = if_present(open_beneath(&root, &key, OFlag::O_PATH | OFlag::O_DIRECTORY));
            let Some(directory) = directory.map_err(failed)? else { continue };
            for entry in reopen(&directory, fs::read_dir).map_err(failed)? {
                let entry = entry.map_err(failed)?;
                count += 1;
                check_count(&self.key, count, recursive)?;
                // No key can name a file whose name is not UTF-8.
                let Ok(name) = entry.file_name().into_string() else { continue };
                // This call describes a link itself.
                let Some(metadata) = if_present(entry.metadata()).map_err(failed)? else { continue };
                let key = child(&key, &name);
                match (metadata.is_dir(), recursive) {
                    (true, true) => pending.push(key),
                    (true, false) => listing.directories.push(key),
                    (false, _) => listing.objects.push(object(key, &metadata)),
                }
            }
        }
        // The root may have been removed during the listing.
        self.open_root().map_err(failed)?;
        Ok(listing)
    }
}

/// Splits a key into its directory, which is empty for the root, and its last segment.
fn split(key: &str) -> (&str, &str) {
    key.rsplit_once('/').unwrap_or(("", key))
}

/// Opens `key` below `directory`. A symbolic link in any segment is an error of the kind `InvalidData`.
fn open_beneath(directory: &File, key: &str, flags: OFlag) -> io::Result<File> {
    let mode = Mode::from_bits_truncate(if flags.contains(OFlag::O_CREAT) { 0o660 } else { 0 });
    let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS;
    let how = OpenHow::new().flags(flags | OFlag::O_CLOEXEC).mode(mode).resolve(resolve);
    match openat2(directory, if key.is_empty() { "." } else { key }, how) {
        Ok(descriptor) => Ok(descriptor.into()),
        Err(Errno::ELOOP) => Err(io::Error::new(
            ErrorKind::InvalidData,
            "the path contains a symbolic link, which is not allowed in a backup store; remove or replace the link",
        )),
        Err(Errno::ENOSYS) => Err(io::Error::other("vfs:// targets need the system call openat2 of Linux 5.6")),
        Err(error) => Err(error.into()),
    }
}

/// Opens the file behind a path descriptor, even if it has been renamed or replaced.
fn reopen<T>(file: &File, open: impl FnOnce(String) -> io::Result<T>) -> io::Result<T> {
    // A missing /proc must not look like a missing object.
    if_present(open(format!("/proc/self/fd/{}", file.as_raw_fd())))?
        .ok_or_else(|| io::Error::other("the file was removed while it was opened, or /proc is not mounted"))
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

fn object(key: String, metadata: &Metadata) -> Object {
    let modified = metadata.modified().ok().and_then(|time| Timestamp::try_from(time).ok());
    Object { key, size: metadata.len(), modified: modified.unwrap_or(Timestamp::MAX) }
}

/// Makes the creation and removal of the directory's entries durable.
fn sync_directory(directory: &File) -> io::Result<()> {
    match directory.sync_all() {
        // Some network file systems cannot sync directories, because their directory operations are synchronous.
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_missing_root_is_an_error_and_is_not_created() {
        let parent = tempfile::tempdir().expect("a temporary directory");
        let root = parent.path().join("unmounted");
        let target = Directory::new(root.clone());
        for result in [
            target.put("a/b", Bytes::new()).await,
            target.put("a", Bytes::new()).await,
            target.get("a/b", 1).await.map(drop),
            target.head("a/b").await.map(drop),
            target.delete("a/b").await,
            target.list("a").await.map(drop),
            target.list_all("").await.map(drop),
        ] {
            assert!(matches!(&result, Err(TargetError::Unavailable(text)) if text.contains("mount its")), "{result:?}");
        }
        assert!(!root.exists());
    }

    #[tokio::test]
    async fn blocked_calls_keep_their_permits_after_cancellation() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let gate = Arc::new(std::sync::Barrier::new(THREADS_PER_ROOT + 1));
        for _ in 0..2 * THREADS_PER_ROOT {
            let target = Directory::new(root.path().into());
            let gate = gate.clone();
            let write = target.run("write", "late", move |call| {
                gate.wait();
                call.write(b"data").map_err(|error| call.failed(error))
            });
            assert!(tokio::task::unconstrained(write).now_or_never().is_none());
        }
        let target = Directory::new(root.path().into());
        assert_eq!(target.threads.available_permits(), 0);
        gate.wait();
        drop(target.threads.acquire_many(THREADS_PER_ROOT as u32).await);
        assert_eq!(target.list("").await.ok(), Some(Listing::default()), "a cancelled write took effect");
    }

    #[tokio::test]
    async fn links_and_special_files_give_no_access_outside_the_root() -> io::Result<()> {
        let top = tempfile::tempdir()?;
        let at = |name: &str| top.path().join(name);
        fs::create_dir_all(at("root/a"))?;
        fs::create_dir_all(at("outside/b"))?;
        fs::write(at("outside/b/file"), "kept")?;
        std::os::unix::fs::symlink(at("outside"), at("root/a/absolute"))?;
        std::os::unix::fs::symlink("../../outside", at("root/a/relative"))?;
        std::os::unix::fs::symlink(at("outside/b/file"), at("root/a/soft"))?;
        fs::hard_link(at("outside/b/file"), at("root/a/hard"))?;
        nix::unistd::mkfifo(&at("root/a/fifo"), Mode::S_IRWXU)?;
        // The path of the root itself may contain a link.
        std::os::unix::fs::symlink(at("root"), at("alias"))?;
        let target = Directory::new(at("alias"));

        let mut results = Vec::new();
        for link in ["a/absolute", "a/relative"] {
            results.push(target.put(&format!("{link}/b/file"), Bytes::new()).await);
            results.push(target.put(&format!("{link}/new/file"), Bytes::new()).await);
            results.push(target.delete(&format!("{link}/b/file")).await);
            results.push(target.list(link).await.map(drop));
            results.push(target.list_all(&format!("{link}/b")).await.map(drop));
        }
        for key in ["a/absolute/b/file", "a/relative/b/file", "a/soft", "a/fifo", "../outside/b/file"] {
            results.push(target.get(key, 100).await.map(drop));
            results.push(target.head(key).await.map(drop));
        }
        for result in results {
            assert!(matches!(result, Err(TargetError::Invalid(_))), "{result:?}");
        }
        assert_eq!(target.list_all("").await.expect("a listing").len(), 5);
        for key in ["a/soft", "a/hard", "a/fifo"] {
            target.put(key, "new".into()).await.expect("the entry is replaced");
        }
        target.delete("a/absolute").await.expect("the link is removed");
        assert_eq!(fs::read_to_string(at("outside/b/file"))?, "kept");
        assert_eq!(fs::read_dir(at("outside"))?.count(), 1);
        Ok(())
    }
}
