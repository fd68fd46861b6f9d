//! Instant restores and live imports: the jobs that start a volume's loader and report its progress (ADR 73).
//!
//! `schedule` makes the decisions, `loader` carries them out, and `source` and `import` read the data.
//!
//! *Invariants.*
//! - A volume has at most one loader. It outlives the job that started it, and a later job attaches to it.
//! - A job reports `serving` only after the replicas have recorded the load. From then on, the facts decide which source
//!   may be read, whatever the API objects say.
//! - The lock on a backup is released only if the volume is loaded or deleted. Otherwise, the next loader takes it over.
//! - These jobs have no concurrency limit and no reduced priority, because hosts wait for them.
//!
//! *Failures.* Before a load has begun, a job fails as a restore does. Afterwards, it reports errors of the source and
//! keeps trying. It fails only if the engine leaves the node.

mod device;
mod evidence;
mod import;
mod loader;
mod local;
mod lvol;
mod permit;
mod ranges;
mod schedule;
mod source;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex};

use addax_agent::engine::LoadChange;
use addax_agent::error::AgentError;
use addax_api::Volume;
use addax_api::facts::{LoadState, Refusal, UNIT_BYTES_MIN, VolumeFacts};
use addax_backup_store::Progress;
use addax_proto::backup_v1 as pb;
use pb::job::Task;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::import::Import;
use self::loader::Loader;
use self::source::{Location, Origin};
use super::{Shared, local_error, locked, store_error};

/// The size of the blocks in which a source is fetched.
const BLOCK_BYTES: u64 = UNIT_BYTES_MIN;
/// The size of the smallest part of a disk that can be unreadable.
const SECTOR_BYTES: usize = 512;

/// The runtime of loads. It is never shut down, because a thread may be stuck on an unreachable file system.
pub(super) static RUNTIME: LazyLock<std::io::Result<Runtime>> = LazyLock::new(|| {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).thread_name("load").enable_all().build()
});

/// The latest update of a job, which is sent to its caller.
pub(super) type Report = watch::Sender<pb::JobUpdate>;

/// The running loaders by volume, each with the token that is cancelled when it ends.
#[derive(Clone, Default)]
pub(super) struct Loaders(Arc<Mutex<HashMap<String, (Arc<Loader>, CancellationToken)>>>);

/// Whether the task belongs to a load.
pub(super) fn is_load(task: &Task) -> bool {
    matches!(
        task,
        Task::ImportVolume(_)
            | Task::AbandonSource(_)
            | Task::PauseLoad(_)
            | Task::Restore(pb::RestoreTask { instant: true, .. })
    )
}

impl Shared {
    /// Runs a task for which [`is_load`] is true, and returns its last update.
    pub(super) async fn load(
        &self,
        target: pb::Target,
        task: Task,
        progress: &Progress,
        report: &Report,
    ) -> Result<pb::JobUpdate, Status> {
        match task {
            Task::Restore(task) => self.load_backup(target, task, report).await,
            Task::ImportVolume(task) => self.load_import(&task, progress, report).await,
            Task::AbandonSource(volume) => self.abandon_source(&volume, report).await,
            Task::PauseLoad(volume) => {
                if let Some((loader, _)) = locked(&self.loaders.0).get(&volume) {
                    loader.location.send_replace(None);
                }
                Ok(pb::JobUpdate::default())
            }
            _ => Err(Status::internal("the task does not load a volume")),
        }
    }

    async fn load_backup(
        &self,
        target: pb::Target,
        task: pb::RestoreTask,
        report: &Report,
    ) -> Result<pb::JobUpdate, Status> {
        let volume = task.volume.clone();
        let backup = task.backup.clone();
        let facts = self.change_load(&volume, LoadChange::None).await?;
        if let Some(declarations) = &self.services.declarations {
            let is_encrypted = !target.encrypted_url.is_empty();
            declarations.require_backup_target(&target.name, &target.url, is_encrypted).await.map_err(local_error)?;
            if facts.is_unwritten() {
                declarations.require_instant_restore(&volume, &backup).await.map_err(local_error)?;
            }
        }
        if facts.loading.as_ref().is_some_and(|loading| loading.backup != backup || loading.source_id != task.backup_id)
        {
            return Err(local_error(Refusal::OtherSource.into()));
        }
        let bytes_per_second = target.bytes_per_second;
        let lock = target.object_lock;
        let as_of_unix_ms = target.as_of_unix_ms;
        // This code makes the controller pause a loader that still has earlier credentials.
        let client = self
            .clients
            .get(target)
            .map_err(|error| Status::failed_precondition(store_error(error.into()).message()))?;
        let holder = facts.lineage.clone();
        let location = Location::Backup { client, lock, as_of_unix_ms, task: Box::new(task), bytes_per_second, holder };
        self.begin_load(&volume, backup, facts, location, report).await
    }

    async fn load_import(
        &self,
        task: &pb::ImportVolumeTask,
        progress: &Progress,
        report: &Report,
    ) -> Result<pb::JobUpdate, Status> {
        if let Some(declarations) = &self.services.declarations {
            declarations
                .require_import_source(&task.volume, &task.url, &task.accepted_fingerprint)
                .await
                .map_err(local_error)?;
        }
        let mut import = Import::new(&task.url, &self.services.data_plane_location.runtime_dir)?;
        import.accepted.clone_from(&task.accepted_fingerprint);
        if task.probe {
            let found = import.probe().await?;
            progress.set(0, found.size_bytes);
            return Ok(pb::JobUpdate { imported: Some(found), ..Default::default() });
        }
        let facts = self.change_load(&task.volume, LoadChange::None).await?;
        self.begin_load(&task.volume, String::new(), facts, Location::Import(import), report).await
    }

    async fn abandon_source(&self, volume: &str, report: &Report) -> Result<pb::JobUpdate, Status> {
        if let Some(declarations) = &self.services.declarations {
            declarations.require_abandoned_source(volume).await.map_err(local_error)?;
        }
        let facts = self.change_load(volume, LoadChange::Abandon).await?;
        if facts.load_state() == LoadState::NotStarted {
            return Ok(pb::JobUpdate::default());
        }
        self.follow(volume, facts, None, None, report).await
    }

    /// Records the load unless it has begun before, and follows it.
    async fn begin_load(
        &self,
        volume: &str,
        backup: String,
        mut facts: VolumeFacts,
        location: Location,
        report: &Report,
    ) -> Result<pb::JobUpdate, Status> {
        let mut origin = None;
        if facts.is_unwritten() {
            let opened = origin.insert(location.open().await?);
            let evidence = match &location {
                Location::Import(import) => Some(import.begin(opened).await?),
                _ => None,
            };
            let begin = LoadChange::Begin {
                backup,
                source_id: opened.id.clone(),
                size_bytes: opened.size,
                evidence: evidence.clone(),
            };
            facts = self.change_load(volume, begin).await?;
            // Another job may have begun the load first.
            origin =
                origin.filter(|_| facts.loading.as_ref().is_some_and(|loading| loading.progress.evidence == evidence));
        } else if facts.load_state() == LoadState::NotStarted {
            return Err(local_error(Refusal::Sealed.into()));
        }
        self.follow(volume, facts, Some(location), origin, report).await
    }

    /// Attaches to the volume's loader, or starts it, and reports its progress until the volume is loaded.
    async fn follow(
        &self,
        volume: &str,
        mut facts: VolumeFacts,
        location: Option<Location>,
        origin: Option<Origin>,
        report: &Report,
    ) -> Result<pb::JobUpdate, Status> {
        if let Some(loading) = &facts.loading {
            let (loader, ended) = {
                let mut loaders = locked(&self.loaders.0);
                let running = loaders.get(volume).filter(|(loader, _)| loader.source_id == loading.source_id).cloned();
                running.unwrap_or_else(|| {
                    let started =
                        self.start_loader(Loader::new(volume, loading, self.services.engines.clone()), origin);
                    if let Some((_, replaced)) = loaders.insert(volume.to_owned(), started.clone()) {
                        replaced.cancel();
                    }
                    started
                })
            };
            if loading.abandoned {
                loader.abandoned.cancel();
            } else if let Some(location) = location {
                loader.location.send_replace(Some(Arc::new(location)));
            }
            let forward = async {
                loop {
                    report.send_replace(loader.report.borrow().clone());
                    tokio::time::sleep(super::UPDATE_INTERVAL / 2).await;
                }
            };
            ended.run_until_cancelled(forward).await;
            report.send_replace(loader.report.borrow().clone());
            facts = self.change_load(volume, LoadChange::None).await?;
        }
        let stopped = || Status::unavailable(format!("the engine of volume '{volume}' was stopped during the load"));
        let abandoned_bytes = facts.loaded.ok_or_else(stopped)?.missing_bytes;
        let pb::JobUpdate { total_bytes, transferred_bytes, .. } = *report.borrow();
        let done_bytes = total_bytes;
        Ok(pb::JobUpdate {
            serving: true,
            done_bytes,
            total_bytes,
            transferred_bytes,
            abandoned_bytes,
            ..Default::default()
        })
    }

    fn start_loader(&self, loader: Loader, origin: Option<Origin>) -> (Arc<Loader>, CancellationToken) {
        let loader = Arc::new(loader);
        let ended = self.services.shutdown.child_token();
        let started = (loader.clone(), ended.clone());
        let loaders = self.loaders.clone();
        let declarations = self.services.declarations.clone();
        tokio::spawn(async move {
            let load = async {
                let is_loaded = ended.run_until_cancelled(loader.run(origin)).await == Some(true);
                locked(&loaders.0).retain(|_, (other, _)| !Arc::ptr_eq(other, &loader));
                ended.cancel();
                tracing::info!(volume = loader.volume, "the loader has ended");
                is_loaded
            };
            let (mut is_over, ()) = tokio::join!(load, loader.keep_locked(&ended));
            let Some(lock) = loader.lock() else { return };
            // Only the API shows whether a closed volume will be opened again.
            if !is_over
                && let Some(declarations) = &declarations
                && let Ok(volume) = declarations.get::<Volume>(&loader.volume).await
            {
                is_over = volume.is_none_or(|volume| volume.is_being_erased());
            }
            if is_over {
                lock.release().await;
            }
        });
        started
    }

    async fn change_load(&self, volume: &str, change: LoadChange) -> Result<VolumeFacts, Status> {
        self.services.engines.change_load(volume, change).await.map_err(|error| match error {
            AgentError::Invalid { .. } => Status::invalid_argument(error.to_string()),
            error => local_error(error),
        })
    }
}
