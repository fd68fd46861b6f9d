//! The `vfs://` target: a directory of a mounted file system.
//!
//! The root directory must exist. It is never created, and its absence is an error instead of an empty store, so that
//! an unmounted file system neither receives backups nor appears to have lost them.
//!
//! An object is written to a temporary file, synced and renamed. Listings include temporary files, so that the store
//! can delete those that a crash left. Deletion removes the directories that it leaves empty.
//!
//! System calls on a hung file system cannot be interrupted. Each call therefore holds permits until its thread
//! returns, which limits the blocked threads for each root and for the process. A cancelled call that resumes later
//! does not start its rename or unlink.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use async_trait::async_trait;
use bytes::Bytes;
use jiff::Timestamp;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::location::{check_key, child, parents, prunable};
use super::{CREATE_ATTEMPTS, Listing, Object, Target, TargetError, temporary_name, too_large};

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
            let found = fs::metadata(call.path()).and_then(|metadata| object(call.key.clone(), &metadata));
            found.map_err(|error| call.absent_or_failed(error))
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
        self.run("list", directory, |call| call.list(false).map_err(|error| call.failed(error))).await
    }

    async fn list_all(&self, directory: &str) -> Result<Vec<Object>, TargetError> {
        Ok(self.run("list", directory, |call| call.list(true).map_err(|error| call.failed(error))).await?.objects)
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
    fn path(&self) -> PathBuf {
        self.root.join(&self.key)
    }

    fn check_cancelled(&self) -> io::Result<()> {
        if self.cancelled.is_cancelled() { Err(io::Error::other("the request was cancelled")) } else { Ok(()) }
    }

    fn check_root(&self) -> io::Result<()> {
        match if_present(fs::metadata(&self.root))? {
            Some(_) => Ok(()),
            None => Err(io::Error::other(format!(
                "the target directory {} does not exist; mount its file system, or create the directory",
                self.root.display()
            ))),
        }
    }

    fn describe(&self, error: &io::Error) -> String {
        format!("cannot {} {}: {error}", self.verb, self.path().display())
    }

    fn failed(&self, error: io::Error) -> TargetError {
        let text = self.describe(&error);
        match error.kind() {
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => TargetError::Denied(text),
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => TargetError::Full(text),
            _ => TargetError::Unavailable(text),
        }
    }

    fn absent_or_failed(&self, error: io::Error) -> TargetError {
        if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::IsADirectory) {
            return self.failed(error);
        }
        self.check_root().map_or_else(|error| self.failed(error), |()| TargetError::NotFound(self.describe(&error)))
    }

    /// Reads the object, or returns `None` if it has more than `limit` bytes.
    fn read(&self, limit: u64) -> io::Result<Option<Bytes>> {
        let file = File::open(self.path())?;
        let size = object(String::new(), &file.metadata()?)?.size;
        if size > limit {
            return Ok(None);
        }
        let mut data = Vec::new();
        data.try_reserve_exact(size as usize)?;
        file.take(limit.saturating_add(1)).read_to_end(&mut data)?;
        Ok((data.len() as u64 <= limit).then(|| data.into()))
    }

    fn write(&self, data: &[u8]) -> io::Result<()> {
        let temporary = self.root.join(temporary_name(&self.key));
        let mut created = Vec::new();
        let mut file = self.create(&temporary, &mut created)?;
        let written = (|| {
            file.write_all(data)?;
            file.sync_data()?;
            self.check_cancelled()?;
            fs::rename(&temporary, self.path())
        })();
        if written.is_err() {
            // The first error is the one to report. A remaining temporary file only wastes space.
            let _ = fs::remove_file(&temporary);
        }
        written?;
        // Only the parents of new entries are synced. A directory that a concurrent call created is synced by that call.
        created.push(self.path());
        created.iter().rev().try_for_each(|entry| sync_parent(entry))
    }

    /// Creates a file and its missing parents below the root, which it adds to `created`.
    fn create(&self, path: &Path, created: &mut Vec<PathBuf>) -> io::Result<File> {
        let open = || File::options().write(true).create_new(true).mode(0o660).open(path);
        for _ in 0..CREATE_ATTEMPTS {
            if let Some(file) = if_present(open())? {
                return Ok(file);
            }
            self.check_root()?;
            let missing = parents(&self.key).map(|parent| self.root.join(parent)).take_while(|parent| !parent.exists());
            for directory in missing.collect::<Vec<_>>().into_iter().rev() {
                match DirBuilder::new().mode(0o770).create(&directory) {
                    Ok(()) => created.push(directory),
                    Err(error) if matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::NotFound) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        open()
    }

    fn delete(&self) -> io::Result<()> {
        let path = self.path();
        // The lookup comes first, so that a call that was blocked in it can notice its cancellation.
        if if_present(fs::symlink_metadata(&path))?.is_none() {
            return self.check_root();
        }
        self.check_cancelled()?;
        if_present(fs::remove_file(&path))?;
        // A deleted backup must not reappear after a power loss, because its blocks are deleted next.
        sync_parent(&path)?;
        // The file system refuses to remove a directory that is not empty.
        let _ = prunable(&self.key).try_for_each(|directory| fs::remove_dir(self.root.join(directory)));
        Ok(())
    }

    fn list(&self, recursive: bool) -> io::Result<Listing> {
        let mut listing = Listing::default();
        let mut pending = vec![self.key.clone()];
        while let Some(directory) = pending.pop() {
            self.check_cancelled()?;
            for entry in if_present(fs::read_dir(self.root.join(&directory)))?.into_iter().flatten() {
                let entry = entry?;
                // No key can name a file whose name is not UTF-8.
                let Ok(name) = entry.file_name().into_string() else { continue };
                let Some(mut metadata) = if_present(entry.metadata())? else { continue };
                if metadata.is_symlink() {
                    metadata = fs::metadata(entry.path()).map_err(|error| {
                        io::Error::other(format!("cannot follow the link {}: {error}", entry.path().display()))
                    })?;
                }
                let key = child(&directory, &name);
                match (metadata.is_dir(), recursive) {
                    (true, true) => pending.push(key),
                    (true, false) => listing.directories.push(key),
                    (false, _) => listing.objects.push(object(key, &metadata)?),
                }
            }
        }
        // This check comes last, so that it also detects a file system that was unmounted during the listing.
        self.check_root()?;
        Ok(listing)
    }
}

fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

fn object(key: String, metadata: &Metadata) -> io::Result<Object> {
    if metadata.is_dir() {
        return Err(ErrorKind::IsADirectory.into());
    }
    let modified = Timestamp::try_from(metadata.modified()?).map_err(io::Error::other)?;
    Ok(Object { key, size: metadata.len(), modified })
}

/// Makes the creation or removal of `entry` durable.
fn sync_parent(entry: &Path) -> io::Result<()> {
    // A concurrent deletion may have removed the directory.
    let Some(directory) = if_present(File::open(entry.parent().unwrap_or(entry)))? else { return Ok(()) };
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
            let (target, gate) = (Directory::new(root.path().into()), gate.clone());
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
}
