//! The service `addax.backup.v1.Backups`: jobs that the backup controller runs on backup targets.
//!
//! A job is a task that lives as long as its gRPC stream. `source` backs up snapshots and repairs blocks from them,
//! `restore` writes volumes, and `catalog` lists the store and keeps system backups. Data reaches the data plane through
//! the agent's job exports, and the target through the clients in `targets`. `import` reads the files of backing images,
//! `read` sends snapshots to the command line, and `load` fills volumes that serve hosts.
//!
//! *Invariants.*
//! - A job uses only a URL that its BackupTarget declares, and changes no backup on a read-only target.
//! - Jobs run on their own runtime, so a target that blocks threads cannot delay the agent's other work.
//! - Each class of jobs has its own concurrency limit, which bounds memory. A waiting job sends updates, too.
//! - A stalled transfer does not count toward its limit (see `turns`).
//! - A backup slows down while it delays hosts (see `throttle`).
//! - Replicas and engines never wait for a job. If they remove its device, the job fails.
//!
//! *Failures.* The proto file lists the codes. Only a response of the store or a corrupt snapshot yields a permanent one.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod catalog;
mod image_backup;
mod import;
mod limits;
mod load;
mod object_lock;
mod read;
mod restore;
mod source;
mod targets;
mod throttle;
mod turns;

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use addax_agent::error::AgentError;
use addax_agent::server::Services;
use addax_agent::steps;
use addax_backup_store::{Error, Progress, Store, Transfer};
use addax_proto::backup_v1 as pb;
use futures::future::BoxFuture;
use pb::backups_server::BackupsServer;
use pb::job::Task;
use tokio::runtime::Runtime;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status, Streaming};

use targets::{Client, Clients};

/// Interval between the updates of a job.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// Size limit of a gRPC message, which must hold the document of a system backup.
const MESSAGE_BYTES_MAX: usize = 65 << 20;
/// Maximum number of jobs that run or wait.
const JOBS_MAX: usize = 4096;
/// Maximum numbers of running jobs, by class.
const DELETIONS_MAX: usize = 2;
const LOCKINGS_MAX: usize = 2;
const LISTINGS_MAX: usize = 4;
const SYSTEM_BACKUPS_MAX: usize = 1;

/// The runtime of all jobs. It is never shut down, because a thread may be stuck on an unreachable file system.
static RUNTIME: LazyLock<std::io::Result<Runtime>> = LazyLock::new(|| {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(2).thread_name("backup").on_thread_start(lower_priority).enable_all().build()
});

/// Makes the calling thread yield to the data plane. It keeps about a tenth of a contended CPU, so jobs never starve.
#[allow(unsafe_code)]
fn lower_priority() {
    addax_backup_store::yield_cpu_often();
    // SAFETY: the call accesses no memory. On Linux, it changes only the calling thread, and a failure changes nothing.
    unsafe { nix::libc::setpriority(nix::libc::PRIO_PROCESS, 0, 10) };
}

type Updates = mpsc::Sender<Result<pb::JobUpdate, Status>>;

/// The gRPC service.
#[derive(Clone)]
pub struct Backups(Arc<Shared>);

struct Shared {
    services: Services,
    clients: Clients,
    imports: import::Imports,
    loaders: load::Loaders,
    jobs: Arc<Semaphore>,
    transfers: turns::Turns,
    deletions: Semaphore,
    lockings: Semaphore,
    listings: Semaphore,
    system_backups: Semaphore,
    /// For each object, the token that cancels its latest job.
    latest: Mutex<HashMap<String, CancellationToken>>,
}

/// What a running job works with.
struct Job<'a> {
    services: &'a Services,
    client: Arc<Client>,
    store: Store,
    transfer: Transfer,
    updates: &'a Updates,
}

impl Backups {
    /// Returns the service for the replicas and engines of `services`, as [`addax_agent::Agent::run`] expects it.
    pub fn routes(services: Services) -> Routes {
        let shared = Shared {
            services,
            clients: Clients::default(),
            imports: import::Imports::default(),
            loaders: load::Loaders::default(),
            jobs: Arc::new(Semaphore::new(JOBS_MAX)),
            transfers: turns::Turns::default(),
            deletions: Semaphore::new(DELETIONS_MAX),
            lockings: Semaphore::new(LOCKINGS_MAX),
            listings: Semaphore::new(LISTINGS_MAX),
            system_backups: Semaphore::new(SYSTEM_BACKUPS_MAX),
            latest: Mutex::default(),
        };
        let shared = Arc::new(shared);
        let sweeper = shared.clone();
        tokio::spawn(async move { sweeper.services.shutdown.run_until_cancelled(sweeper.sweep_imports()).await });
        Routes::new(BackupsServer::new(Self(shared)).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }
}

#[tonic::async_trait]
impl pb::backups_server::Backups for Backups {
    type RunJobStream = ReceiverStream<Result<pb::JobUpdate, Status>>;

    type ReadSnapshotStream = ReceiverStream<Result<pb::SnapshotChunk, Status>>;

    async fn upload_image(
        &self,
        request: Request<Streaming<pb::ImageChunk>>,
    ) -> Result<Response<pb::UploadImageResponse>, Status> {
        let upload = self.0.services.shutdown.run_until_cancelled(self.0.upload(request.into_inner()));
        upload.await.ok_or_else(|| Status::aborted("the agent is shutting down"))??;
        Ok(Response::new(pb::UploadImageResponse {}))
    }

    async fn read_snapshot(
        &self,
        request: Request<pb::ReadSnapshotRequest>,
    ) -> Result<Response<Self::ReadSnapshotStream>, Status> {
        let services = self.0.services.clone();
        let (messages, stream) = mpsc::channel(4);
        tokio::spawn(services.shutdown.clone().run_until_cancelled_owned(async move {
            if let Err(status) = read::send_snapshot(&services, request.into_inner(), &messages).await {
                let _ = messages.send_timeout(Err(status), 30 * UPDATE_INTERVAL).await;
            }
        }));
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn run_job(&self, request: Request<pb::Job>) -> Result<Response<Self::RunJobStream>, Status> {
        let pb::Job { target: Some(mut target), task: Some(task), scope } = request.into_inner() else {
            return Err(Status::invalid_argument("a job needs a target and a task"));
        };
        if !target.encrypted_url.is_empty() {
            target.url.clone_from(&target.encrypted_url);
        } else if !target.versioned_url.is_empty() {
            target.url.clone_from(&target.versioned_url);
        }
        let runtime = if load::is_load(&task) { &load::RUNTIME } else { &RUNTIME };
        let runtime =
            runtime.as_ref().map_err(|error| Status::internal(format!("cannot start threads for jobs: {error}")))?;
        let full = |_| Status::resource_exhausted(format!("the agent already has {JOBS_MAX} jobs; try again later"));
        let permit = self.0.jobs.clone().try_acquire_owned().map_err(full)?;
        let shared = self.0.clone();
        let (updates, stream) = mpsc::channel(1);
        let cancel = shared.services.shutdown.child_token();
        let object = object_of(&target, &task);
        if let Some(earlier) = object.clone().and_then(|object| locked(&shared.latest).insert(object, cancel.clone())) {
            earlier.cancel();
        }
        runtime.spawn(async move {
            shared.supervise(target, task, scope, &updates, &cancel).await;
            cancel.cancel();
            if object.is_some() {
                locked(&shared.latest).retain(|_, token| !token.is_cancelled());
            }
            drop(permit);
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

/// Names the object of a job that replaces an earlier job for the same object.
fn object_of(target: &pb::Target, task: &Task) -> Option<String> {
    match task {
        Task::Backup(task) => Some(format!("backup {} {} {}", target.name, task.volume, task.backup)),
        Task::Verify(task) => {
            Some(format!("verify {} {} {} {}", target.name, task.volume, task.backup, task.stored_image))
        }
        Task::ImportImage(task) => Some(format!("import {}", task.uid)),
        Task::Restore(task) => Some(format!("restore {}", task.volume)),
        Task::ImportVolume(pb::ImportVolumeTask { volume, probe: false, .. })
        | Task::AbandonSource(volume)
        | Task::PauseLoad(volume) => Some(format!("restore {volume}")),
        _ => None,
    }
}

impl Shared {
    /// Runs a job and reports its progress, until it ends, is cancelled or loses its caller.
    async fn supervise(
        &self,
        target: pb::Target,
        task: Task,
        scope: Option<pb::ListScope>,
        updates: &Updates,
        cancel: &CancellationToken,
    ) {
        let transfer = Transfer { bandwidth: Some(target.bytes_per_second), ..Transfer::default() };
        let progress = transfer.progress.clone();
        let name = target.name.clone();
        let (current, mut latest) = watch::channel(pb::JobUpdate::default());
        let report = async {
            loop {
                let update = with_progress(&progress, latest.borrow().clone());
                let was_serving = update.serving;
                if updates.send(Ok(update)).await.is_err() {
                    return;
                }
                // Hosts wait for the first update that says `serving`.
                let _ = tokio::time::timeout(UPDATE_INTERVAL, latest.wait_for(|now| now.serving != was_serving)).await;
            }
        };
        let work = async {
            if load::is_load(&task) {
                self.load(target, task, &progress, &current).await
            } else {
                self.run(target, task, scope, transfer, updates, &current).await
            }
        };
        let outcome = tokio::select! {
            outcome = Box::pin(work) => outcome,
            () = cancel.cancelled() => Err(Status::aborted("the job was replaced, or the agent is shutting down")),
            () = updates.closed() => return,
            () = report => return,
        };
        if let Err(status) = &outcome {
            tracing::warn!(target = name, error = status.message(), "backup job failed");
        }
        let last = outcome.map(|last| with_progress(&progress, pb::JobUpdate { finished: true, ..last }));
        // A caller that does not take the result in time repeats the job.
        let _ = updates.send_timeout(last, 30 * UPDATE_INTERVAL).await;
    }

    /// Returns the last update of the job.
    async fn run(
        &self,
        target: pb::Target,
        task: Task,
        scope: Option<pb::ListScope>,
        transfer: Transfer,
        updates: &Updates,
        current: &watch::Sender<pb::JobUpdate>,
    ) -> Result<pb::JobUpdate, Status> {
        // A job without a semaphore is a transfer.
        let (class, changes_store) = match &task {
            Task::ImportImage(task) if target.name.is_empty() => return self.import(task, None, &transfer).await,
            Task::ImportImage(_) => (None, false),
            Task::List(task) => (Some(&self.listings), task.initialize),
            Task::Backup(_) | Task::BackupImage(_) => (None, true),
            Task::Restore(_) | Task::ImportVolume(_) | Task::AbandonSource(_) | Task::PauseLoad(_) => (None, false),
            Task::Verify(task) => (None, !task.read_only),
            Task::Delete(_) | Task::DeleteImageBackup(_) => (Some(&self.deletions), true),
            Task::Lock(_) => (Some(&self.lockings), true),
            Task::GetSystemBackup(_) => (Some(&self.system_backups), false),
            Task::PutSystemBackup(_) | Task::DeleteSystemBackup(_) => (Some(&self.system_backups), true),
        };
        let name = target.name.clone();
        let progress = transfer.progress.clone();
        let work: BoxFuture<'_, _> =
            Box::pin(self.run_on_target(target, task, scope, transfer, updates, changes_store));
        let Some(class) = class else { return self.transfers.run(&name, &progress, current, work).await };
        let _permit = class.acquire().await.map_err(|closed| Status::internal(closed.to_string()))?;
        work.await
    }

    async fn run_on_target(
        &self,
        target: pb::Target,
        task: Task,
        scope: Option<pb::ListScope>,
        transfer: Transfer,
        updates: &Updates,
        changes_store: bool,
    ) -> Result<pb::JobUpdate, Status> {
        // The API is read after the wait, during which the target may have changed.
        if let Some(declarations) = &self.services.declarations
            && declarations
                .require_backup_target(&target.name, &target.url, !target.encrypted_url.is_empty())
                .await
                .map_err(local_error)?
            && changes_store
        {
            let text =
                format!("BackupTarget {:?} is read-only; clear spec.readOnly to change its backups", target.name);
            return Err(Status::failed_precondition(text));
        }
        let lock = target.object_lock;
        let as_of = target.as_of_unix_ms;
        let client = self.clients.get(target).map_err(|error| store_error(error.into()))?;
        let store = object_lock::configure(client.store(changes_store), lock, as_of)?;
        if store.object_lock().is_some() && (changes_store || matches!(task, Task::List(_))) {
            store.check_object_lock().await.map_err(store_error)?;
        }
        let job = Job { services: &self.services, store, client, transfer, updates };
        match task {
            Task::ImportImage(task) => self.import(&task, Some(&job.store), &job.transfer).await,
            Task::List(task) => {
                if task.initialize {
                    let failed = |error| {
                        Status::unavailable(format!("cannot initialize the store: {}", limits::shorten(&error)))
                    };
                    Box::pin(job.store.initialize()).await.map_err(failed)?;
                }
                job.list(&task.volume, &limits::Limits::new(scope)).await
            }
            Task::Backup(task) => job.backup(task).await,
            Task::Restore(task) => job.restore(&task).await,
            Task::ImportVolume(_) | Task::AbandonSource(_) | Task::PauseLoad(_) => {
                Err(Status::internal("a load is not a job on a target"))
            }
            Task::Verify(task) => job.verify(&task).await,
            Task::Delete(task) => job.delete(&task).await,
            Task::Lock(task) => Box::pin(job.lock(task)).await,
            Task::BackupImage(task) => job.backup_image(task).await,
            Task::DeleteImageBackup(name) => {
                job.store.delete_backing_image(&name).await.map(|()| pb::JobUpdate::default()).map_err(store_error)
            }
            Task::PutSystemBackup(backup) => job.put_system_backup(backup).await,
            Task::GetSystemBackup(name) => job.get_system_backup(&name).await,
            Task::DeleteSystemBackup(name) => {
                job.store.delete_system_backup(&name).await.map(|()| pb::JobUpdate::default()).map_err(store_error)
            }
        }
    }
}

impl Job<'_> {
    async fn delete(&self, pb::DeleteTask { volume, backups, ids }: &pb::DeleteTask) -> Result<pb::JobUpdate, Status> {
        steps::before("delete_started");
        match self.store.delete_identified(volume, backups, ids).await {
            Ok(report) => {
                let blocks = report.deleted_blocks;
                let collection_skipped = report.skipped;
                tracing::info!(volume, ?backups, blocks, collection_skipped, "deleted backups");
            }
            Err(Error::NotFound(_)) => {}
            Err(error) => return Err(store_error(error)),
        }
        steps::before("delete_finished");
        Ok(pb::JobUpdate::default())
    }
}

fn with_progress(progress: &Progress, update: pb::JobUpdate) -> pb::JobUpdate {
    // A loader outlives its jobs, and therefore counts its own progress.
    if update.serving {
        return update;
    }
    let done_bytes = progress.done();
    let total_bytes = progress.total();
    let transferred_bytes = progress.transferred();
    pb::JobUpdate { done_bytes, total_bytes, transferred_bytes, ..update }
}

/// Converts an error of the store.
fn store_error(error: Error) -> Status {
    let code = match error {
        Error::NotFound(_) => Code::NotFound,
        Error::Conflict(_) | Error::Invalid(_) => Code::InvalidArgument,
        // An operator can correct the target or its Secret, so no error of the target is permanent.
        Error::Target(_) => Code::Unavailable,
        _ if error.is_transient() => Code::Unavailable,
        _ => Code::DataLoss,
    };
    Status::new(code, limits::shorten(&error))
}

/// Converts an error of this node. It is never permanent, because it says nothing about the store or other nodes.
fn local_error(error: AgentError) -> Status {
    let code = if matches!(error, AgentError::Forbidden(_) | AgentError::Refused(_)) {
        Code::FailedPrecondition
    } else {
        Code::Unavailable
    };
    Status::new(code, error.to_string())
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
