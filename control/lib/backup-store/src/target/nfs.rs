//! The `nfs://` target: a userspace NFSv4 client (ADR 39).
//!
//! Files are laid out and written as in the `vfs://` target. The export must exist. The client caches nothing.
//! Neither the protocol nor the client follows a symbolic link, and only regular files are read.
//!
//! Calls share a [`Connection`]. A call that is cancelled, or that fails in a way that may have damaged the NFS
//! session, retires the connection, and the next call mounts the export again. Each connection has its own thread and
//! runtime, which end after its last call. This also ends the library's background tasks and closes its sockets,
//! which the library itself does only after a complete unmount.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryStreamExt};
use jiff::Timestamp;
use nfs_rs::{Attr, Mount, Nfs4ErrorCode as Code, NfsError, ObjRes};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::OnceCell;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::location::{Export, check_key, child, parents, prunable};
use super::{CREATE_ATTEMPTS, Listing, Object, Target, TargetError, check_count, temporary_name, too_large};

const MOUNT_TIMEOUT: Duration = Duration::from_secs(20);
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of directories that a recursive listing reads concurrently.
const LIST_CONCURRENCY: usize = 16;
/// The file type `NF4REG`.
const REGULAR: u32 = 1;
/// The file type `NF4DIR`.
const DIRECTORY: u32 = 2;

/// The result of mounting. A failure is shared, so that concurrent calls make one attempt.
type Mounted = Arc<OnceCell<Result<Arc<dyn Mount>, Arc<NfsError>>>>;

pub(super) struct Nfs {
    export: Export,
    current: Mutex<Option<Arc<Connection>>>,
}

/// One mount, and the runtime on which all its tasks run.
struct Connection {
    runtime: Handle,
    mounted: Mounted,
    _stop_on_drop: DropGuard,
}

/// A runtime that can be dropped in any context, without waiting for a blocked name lookup.
struct Background(Option<Runtime>);

impl Drop for Background {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl Connection {
    fn start() -> std::io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let mounted = Mounted::default();
        let stop = CancellationToken::new();
        let connection = Self {
            runtime: runtime.handle().clone(),
            mounted: mounted.clone(),
            _stop_on_drop: stop.clone().drop_guard(),
        };
        let background = Background(Some(runtime));
        std::thread::Builder::new().name("nfs-client".into()).spawn(move || {
            let background = background;
            let Some(runtime) = &background.0 else { return };
            runtime.block_on(async move {
                stop.cancelled().await;
                if let Some(Ok(mount)) = mounted.get() {
                    // If this fails, the server discards the session when its lease expires.
                    let _ = tokio::time::timeout(UNMOUNT_TIMEOUT, mount.umount()).await;
                }
            });
        })?;
        Ok(connection)
    }
}

/// A call's use of a connection. Dropping it retires the connection, unless the call marked it as healthy.
struct Use<'a> {
    target: &'a Nfs,
    connection: Arc<Connection>,
    is_healthy: bool,
}

impl Drop for Use<'_> {
    fn drop(&mut self) {
        if !self.is_healthy {
            let mut current = self.target.current.lock().unwrap_or_else(PoisonError::into_inner);
            current.take_if(|current| Arc::ptr_eq(current, &self.connection));
        }
    }
}

impl Nfs {
    pub(super) fn new(export: Export) -> Self {
        Self { export, current: Mutex::new(None) }
    }

    fn connection(&self) -> std::io::Result<Use<'_>> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let connection = match &*current {
            Some(connection) => connection.clone(),
            None => current.insert(Arc::new(Connection::start()?)).clone(),
        };
        Ok(Use { target: self, connection, is_healthy: false })
    }

    fn describe(&self, verb: &str, key: &str, cause: &dyn std::fmt::Display) -> String {
        format!("cannot {verb} {key:?} on nfs://{}:{}: {cause}", self.export.host, self.export.path)
    }

    fn absent(&self, verb: &str, key: &str) -> TargetError {
        TargetError::NotFound(self.describe(verb, key, &"the file does not exist"))
    }

    /// Runs `work` on the connection's runtime, after mounting the export if necessary.
    async fn run<T: Send + 'static, F: Future<Output = nfs_rs::Result<T>> + Send>(
        &self,
        verb: &str,
        key: &str,
        work: impl FnOnce(Arc<dyn Mount>, String) -> F + Send + 'static,
    ) -> Result<T, TargetError> {
        check_key(key, verb == "list")?;
        let unavailable = |cause: &dyn std::fmt::Display| TargetError::Unavailable(self.describe(verb, key, cause));
        let mut used = self.connection().map_err(|error| unavailable(&error))?;
        let mounted = used.connection.mounted.clone();
        let export = self.export.clone();
        let owned_key = key.to_owned();
        // Dropping the set aborts the task, so that a cancelled call sends no further requests.
        let mut task = tokio::task::JoinSet::new();
        let call = async move {
            let mount = mounted.get_or_init(|| async { mount(&export).await.map_err(Arc::new) }).await.clone()?;
            Ok::<_, Arc<NfsError>>(work(mount, owned_key).await)
        };
        task.spawn_on(call, &used.connection.runtime);
        match task.join_next().await {
            Some(Ok(Ok(Ok(value)))) => {
                used.is_healthy = true;
                Ok(value)
            }
            Some(Ok(Ok(Err(error)))) => Err(classify(&error, self.describe(verb, key, cause(&error)))),
            Some(Ok(Err(error))) => {
                let advice = "check that the server exports the directory to this host with NFSv4.1";
                let text = format!("the mount failed: {}; {advice}", cause(&error));
                Err(classify(&error, self.describe(verb, key, &text)))
            }
            Some(Err(error)) => Err(unavailable(&error)),
            None => Err(unavailable(&"the client stopped")),
        }
    }
}

#[async_trait]
impl Target for Nfs {
    async fn get(&self, key: &str, limit: u64) -> Result<Bytes, TargetError> {
        let found = self.run("read", key, move |mount, key| async move {
            let (handle, object) = match find(&*mount, key).await? {
                Some(Ok(found)) => found,
                Some(Err(error)) => return Ok(Some(Err(error))),
                None => return Ok(None),
            };
            if object.size > limit {
                return Ok(Some(Err(too_large(&object.key, limit))));
            }
            Ok(Some(Ok(read(&*mount, handle, object.size).await?)))
        });
        found.await?.ok_or_else(|| self.absent("read", key))?
    }

    async fn head(&self, key: &str) -> Result<Object, TargetError> {
        let found = self.run("inspect", key, |mount, key| async move { find(&*mount, key).await }).await?;
        found.ok_or_else(|| self.absent("inspect", key))?.map(|(_, object)| object)
    }

    async fn put(&self, key: &str, data: Bytes) -> Result<(), TargetError> {
        self.run("write", key, |mount, key| async move { write(&*mount, &key, data).await }).await
    }

    async fn delete(&self, key: &str) -> Result<(), TargetError> {
        self.run("delete", key, |mount, key| async move {
            if if_present(mount.remove_path(&key).await)?.is_some() {
                for directory in prunable(&key) {
                    // REMOVE refuses a directory that is not empty, but it would unlink a symbolic link. A lookup
                    // through a link fails, so the removal of the file has shown that no parent is one.
                    if mount.rmdir_path(directory).await.is_err() {
                        break;
                    }
                }
            }
            Ok(())
        })
        .await
    }

    async fn list(&self, directory: &str) -> Result<Listing, TargetError> {
        self.run("list", directory, |mount, directory| async move { list(&*mount, directory).await }).await?
    }

    async fn list_all(&self, directory: &str) -> Result<Vec<Object>, TargetError> {
        self.run("list", directory, |mount, directory| async move {
            let mut objects = Vec::new();
            let mut pending = vec![directory.clone()];
            let mut running = FuturesUnordered::new();
            loop {
                while running.len() < LIST_CONCURRENCY
                    && let Some(directory) = pending.pop()
                {
                    running.push(list(&*mount, directory));
                }
                let Some(listing) = running.next().await.transpose()? else { return Ok(Ok(objects)) };
                let added = listing.and_then(|listing| {
                    objects.extend(listing.objects);
                    pending.extend(listing.directories);
                    check_count(&directory, objects.len() + pending.len(), true)
                });
                if let Err(error) = added {
                    return Ok(Err(error));
                }
            }
        })
        .await?
    }
}

/// Mounts the export with NFSv4.1.
async fn mount(export: &Export) -> nfs_rs::Result<Arc<dyn Mount>> {
    let Export { host, port, path, .. } = export;
    let attempt = |reserved_port: bool| {
        // Longhorn's directories are accessible only to root, and all of Addax's processes must share one identity.
        let url = format!("nfs://{host}:{port}{path}?version=4.1&uid=0&gid=0&noresvport={}", !reserved_port);
        async move { nfs_rs::parse_url_and_mount(&url).await }
    };
    let negotiate = async {
        let mut result = attempt(export.reserved_port).await;
        // Binding a reserved port needs a capability. Exports with the `insecure` option accept any port.
        if result.as_ref().is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied) {
            result = attempt(false).await;
        }
        result.map(Arc::from)
    };
    let timed_out = |_| NfsError::Rpc(format!("the server did not answer within {MOUNT_TIMEOUT:?}"));
    tokio::time::timeout(MOUNT_TIMEOUT, negotiate).await.map_err(timed_out)?
}

/// The error without the library's advice on recovery.
fn cause(error: &NfsError) -> &NfsError {
    match error {
        NfsError::OperationOutcome(outcome) => cause(&outcome.source),
        other => other,
    }
}

fn code(error: &NfsError) -> Option<Code> {
    if let NfsError::Nfs4(code) = cause(error) { Some(*code) } else { None }
}

/// Never returns [`TargetError::NotFound`]: a missing export, or a file that vanishes during a write, is a failure.
fn classify(error: &NfsError, text: String) -> TargetError {
    match code(error) {
        Some(Code::NFS4ERR_ACCESS | Code::NFS4ERR_PERM | Code::NFS4ERR_ROFS | Code::NFS4ERR_WRONGSEC) => {
            TargetError::Denied(text)
        }
        Some(Code::NFS4ERR_NOSPC | Code::NFS4ERR_DQUOT) => TargetError::Full(text),
        Some(Code::NFS4ERR_SYMLINK) => TargetError::Invalid(text),
        _ => TargetError::Unavailable(text),
    }
}

fn if_present<T>(result: nfs_rs::Result<T>) -> nfs_rs::Result<Option<T>> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        other => other.map(Some),
    }
}

/// Whether a concurrent deletion can explain the error.
fn is_vanished(error: &NfsError) -> bool {
    matches!(code(error), Some(Code::NFS4ERR_NOENT | Code::NFS4ERR_STALE))
}

/// Describes a file, or returns `None` for a directory.
fn object(key: &str, attributes: Option<Attr>) -> nfs_rs::Result<Option<Object>> {
    let attributes = attributes.ok_or_else(|| NfsError::Rpc(format!("the server sent no attributes for {key:?}")))?;
    let nanoseconds = i128::from(attributes.mtime.seconds) * 1_000_000_000 + i128::from(attributes.mtime.nseconds);
    let modified = Timestamp::from_nanosecond(nanoseconds).map_err(|error| NfsError::Xdr(error.to_string()))?;
    Ok((attributes.type_ != DIRECTORY).then(|| Object { key: key.to_owned(), size: attributes.filesize, modified }))
}

/// Returns the handle and the description of a file, if it exists. The inner error rejects a link or a special file.
async fn find(mount: &dyn Mount, key: String) -> nfs_rs::Result<Option<Result<(Bytes, Object), TargetError>>> {
    let Some(found) = if_present(mount.lookup_path(&key).await)? else { return Ok(None) };
    if found.attr.as_ref().is_some_and(|attributes| ![REGULAR, DIRECTORY].contains(&attributes.type_)) {
        let text = format!("cannot read {key}: it is not a regular file; remove it from the store");
        return Ok(Some(Err(TargetError::Invalid(text))));
    }
    Ok(object(&key, found.attr)?.map(|object| Ok((found.fh, object))))
}

/// Reads without opening the file, which saves two round trips and leaves no state on the server.
async fn read(mount: &dyn Mount, handle: Bytes, size: u64) -> nfs_rs::Result<Bytes> {
    let mut data = Vec::new();
    data.try_reserve_exact(size as usize).map_err(std::io::Error::from)?;
    while (data.len() as u64) < size {
        let offset = data.len() as u64;
        let count = (size - offset).min(mount.get_max_read_size().into()) as u32;
        let piece = mount.read(handle.clone(), offset, count).await?;
        if piece.is_empty() || piece.len() > count as usize {
            return Err(NfsError::Rpc(format!("the server sent {} of {count} bytes at offset {offset}", piece.len())));
        }
        data.extend_from_slice(&piece);
    }
    Ok(data.into())
}

async fn write(mount: &dyn Mount, key: &str, data: Bytes) -> nfs_rs::Result<()> {
    let name = key.rsplit('/').next().unwrap_or(key);
    let temporary = temporary_name(name);
    let create = || async {
        let directory = create_parents(mount, key).await?;
        Ok((mount.create(directory.clone(), &temporary, Some(0o660)).await?.fh, directory))
    };
    let mut created = create().await;
    for _ in 1..CREATE_ATTEMPTS {
        if !created.as_ref().is_err_and(is_vanished) {
            break;
        }
        created = create().await;
    }
    let (file, directory) = created?;
    // `write_all` commits the data, and NFS makes directory operations durable before it answers.
    let written = nfs_rs::write_all(mount, file.clone(), 0, data).await;
    let mut result = written.and(mount.close(file).await);
    if result.is_ok() {
        result = mount.rename(directory.clone(), &temporary, directory.clone(), name).await;
    }
    // The server's own errors, such as a full disk, show that it still answers.
    if result.as_ref().is_err_and(|error| code(error).is_some()) {
        let _ = mount.remove(directory, &temporary).await;
    }
    result
}

/// Returns the handle of the directory that contains `key`, and creates the missing directories.
async fn create_parents(mount: &dyn Mount, key: &str) -> nfs_rs::Result<Bytes> {
    let mut handle = mount.getfh().await;
    let mut missing = Vec::new();
    for parent in parents(key) {
        if let Some(found) = if_present(mount.lookup_path(parent).await)? {
            handle = found.fh;
            break;
        }
        missing.extend(parent.rsplit('/').next());
    }
    for name in missing.into_iter().rev() {
        let ObjRes { fh, .. } = match mount.mkdir(handle.clone(), name, 0o770).await {
            Err(error) if cause(&error).is_exist() => mount.lookup(handle, name).await?,
            other => other?,
        };
        handle = fh;
    }
    Ok(handle)
}

/// Lists a directory. The inner error reports that it has too many entries.
async fn list(mount: &dyn Mount, directory: String) -> nfs_rs::Result<Result<Listing, TargetError>> {
    let mut listing = Listing::default();
    let Some(found) = if_present(mount.lookup_path(&directory).await)? else { return Ok(Ok(listing)) };
    let mut entries = mount.readdirplus(found.fh).await;
    while let Some(entry) = entries.try_next().await? {
        // A name with a slash would yield a key outside the directory.
        if !matches!(&*entry.file_name, "" | "." | "..") && !entry.file_name.contains('/') {
            let key = child(&directory, &entry.file_name);
            match object(&key, entry.attr)? {
                Some(object) => listing.objects.push(object),
                None => listing.directories.push(key),
            }
        }
        if let Err(error) = check_count(&directory, listing.objects.len() + listing.directories.len(), false) {
            return Ok(Err(error));
        }
    }
    Ok(Ok(listing))
}
