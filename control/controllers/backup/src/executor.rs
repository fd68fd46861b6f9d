//! Runs the controller: takes keys from the queue, plans them, and performs the actions.
//!
//! *Invariants.* No key is planned before all watches have listed their kind, or twice at the same time. A plan sees
//! the earlier writes of its key, so it does not repeat them.
//!
//! *Failures.* A conflict makes the key plan again immediately, and any other failure after a backoff.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use addax_api::NAMESPACE;
use addax_credentials::tls::AgentTls;
use addax_proto::backup_v1::job::Task;
use addax_reconcile::events::EventWriter;
use addax_reconcile::{Error, Metrics, REQUEST_TIMEOUT, Writer, Writes, fill_caches};
use futures::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Status;

use crate::job::{self, Call, Job, JobState};
use crate::plan::{Action, Key, plan};
use crate::store::{Store, backup_caches, everything, import_cache, is_needed, volume_caches};
use crate::target;

/// Number of keys that are reconciled concurrently.
const WORKERS: usize = 8;
/// Longest timer, because the system clock may be changed meanwhile.
pub const SLEEP_MAX: Duration = Duration::from_secs(60);

/// The configuration of the backup controller.
#[derive(Clone)]
pub struct Config {
    /// The API server. The client must be allowed to read Secrets.
    pub client: Client,
    /// The current certificates with which agents accept the controller as a manager. `None` uses plaintext gRPC.
    pub tls: watch::Receiver<Option<AgentTls>>,
    /// Name of this instance in events.
    pub instance: String,
}

struct Executor {
    config: Config,
    store: Arc<Store>,
    writer: Writer,
    metrics: Metrics,
    /// Dropping an entry cancels the job.
    running: Mutex<HashMap<(Key, String), DropGuard>>,
    /// Cancelled when the controller stops.
    end: CancellationToken,
}

/// Runs the backup controller until the future is dropped, which also cancels its jobs.
pub fn run(config: Config) -> BoxFuture<'static, ()> {
    // A boxed future is compiled in this crate, and not in every crate that awaits it.
    Box::pin(run_with(config, Metrics::default()))
}

async fn run_with(config: Config, metrics: Metrics) {
    let metrics = metrics.with_prefix("backup/");
    let store = Arc::new(Store::default());
    let backups = backup_caches(&store);
    let volumes = volume_caches(&store);
    let never_restart = Arc::default();
    let (_backup_watches, mut volume_watches) = tokio::join!(
        fill_caches(&backups, &config.client, NAMESPACE, &metrics, &never_restart),
        fill_caches(&volumes, &config.client, NAMESPACE, &metrics, &never_restart)
    );
    if !is_needed(&store.lock()) {
        volume_watches.shutdown().await;
        volumes.iter().for_each(|cache| cache.clear());
        let mut imports =
            fill_caches(&[import_cache(&store)], &config.client, NAMESPACE, &metrics, &never_restart).await;
        store.until_needed().await;
        imports.shutdown().await;
        volume_watches = fill_caches(&volumes, &config.client, NAMESPACE, &metrics, &never_restart).await;
    }
    let _volume_watches = volume_watches;
    tracing::info!("the backup controller is running");
    store.wake(everything(&store.lock()));
    let events = EventWriter::new(config.client.clone(), "addax.io/backup-controller", config.instance.clone());
    let executor = Arc::new(Executor {
        // Without the manager's field manager, admission checks these writes as it checks those of a user.
        writer: Writer::new(&[backups, volumes].concat(), &config.client, NAMESPACE, None, events),
        config,
        store,
        metrics,
        running: Mutex::default(),
        end: CancellationToken::new(),
    });
    let _end = executor.end.clone().drop_guard();
    let mut workers = JoinSet::new();
    loop {
        tokio::select! {
            key = executor.store.queue.next(), if workers.len() < WORKERS => {
                workers.spawn(executor.clone().reconcile(key));
            }
            Some(_) = workers.join_next() => {}
        }
    }
}

/// Like [`run`], but does nothing if the cluster has a cluster controller, which runs the backup controller itself.
/// `metrics` are those that the process serves.
pub fn run_without_cluster_controller(config: Config, metrics: Metrics) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let config_maps = Api::<ConfigMap>::namespaced(config.client.clone(), NAMESPACE);
        for failures in 0.. {
            match timeout(REQUEST_TIMEOUT, config_maps.get_opt(addax_api::kubernetes::CA)).await {
                Ok(Ok(Some(_))) => return,
                Ok(Ok(None)) => return run_with(config, metrics).await,
                _ => tokio::time::sleep(addax_reconcile::queue::delay(failures)).await,
            }
        }
    })
}

impl Executor {
    async fn reconcile(self: Arc<Self>, key: Key) {
        let (kind, name) = key.parts();
        let outcome = self.metrics.observe(kind, name, self.execute(&key), Error::is_conflict).await;
        self.store.queue.done(&key, outcome);
    }

    /// Plans the key and performs the actions. Returns the time at which the key must be planned again, if any.
    async fn execute(self: &Arc<Self>, key: &Key) -> Result<Option<Instant>, Error> {
        let (kind, name) = key.parts();
        let mut writes = self.writer.begin(kind, name).await?;
        let (actions, wake, now) = {
            let mut observed = self.store.lock();
            let now = observed.set_time(Timestamp::now());
            let plan = plan(&observed, key, now);
            (plan.actions, plan.wake, now)
        };
        let delay = wake.map(|wake| Duration::try_from(wake.duration_since(now)).unwrap_or_default().min(SLEEP_MAX));
        let next = delay.map(|delay| Instant::now() + delay);
        for action in actions {
            self.perform(key, action, &mut writes).await?;
        }
        Ok(next)
    }

    async fn perform(self: &Arc<Self>, key: &Key, action: Action, writes: &mut Writes<'_>) -> Result<(), Error> {
        match action {
            Action::Create { object, body } => writes.create(&object.kind, &object.name, &body).await?,
            Action::Patch { object, status, patch } => writes.patch(&object, status, patch).await?,
            Action::Delete { object } => {
                // The rest of the plan assumes that the object existed until now, as retention does when it counts backups.
                if !writes.delete(&object).await? {
                    return Err(Error::Conflict { kind: object.kind, name: object.name });
                }
            }
            Action::Event { object, severity, reason, message } => {
                writes.event(object, severity, reason, message).await
            }
            Action::StartJob { id, target, node, task } => self.start(key, id, &target, node, *task),
            Action::CancelJob { id } => {
                let mut observed = self.store.lock();
                self.running().remove(&(key.clone(), id.clone()));
                if observed.jobs.get_mut(key).is_some_and(|jobs| jobs.remove(&id).is_some() && jobs.is_empty()) {
                    observed.jobs.remove(key);
                }
            }
        }
        Ok(())
    }

    fn running(&self) -> MutexGuard<'_, HashMap<(Key, String), DropGuard>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn start(self: &Arc<Self>, key: &Key, id: String, target: &str, node: String, task: Task) {
        let mut observed = self.store.lock();
        // If the target or the agent is gone, that change has woken the key again.
        let found = observed.target(target).cloned();
        let Some(address) = observed.agent(&node).map(str::to_owned).filter(|_| found.is_some() || target.is_empty())
        else {
            return;
        };
        let scope = found.as_ref().and_then(|target| match &task {
            Task::List(list) => Some(crate::scope::of(&observed, target, &list.volume)),
            // A system restore also lists the store.
            Task::GetSystemBackup(_) => Some(crate::scope::of(&observed, target, "")),
            _ => None,
        });
        let now = observed.set_time(Timestamp::now());
        observed.jobs.entry(key.clone()).or_default().entry(id.clone()).or_default().begin(
            found.as_ref(),
            &node,
            &task,
            now,
        );
        let cancelled = self.end.child_token();
        self.running().insert((key.clone(), id.clone()), cancelled.clone().drop_guard());
        self.store.queue.add(key.clone());
        let tls = self.config.tls.borrow().clone();
        let call = Call { client: self.config.client.clone(), tls, node, address, target: found, scope };
        let attempt = Attempt { executor: self.clone(), key: key.clone(), id, cancelled: cancelled.clone() };
        tokio::spawn(cancelled.run_until_cancelled_owned(async move {
            let outcome = crate::system::run(&call, &attempt.key, task, |update| attempt.progress(update)).await;
            attempt.end(outcome);
        }));
    }
}

/// The link from a running job to its entry in the observed state.
struct Attempt {
    executor: Arc<Executor>,
    key: Key,
    id: String,
    cancelled: CancellationToken,
}

impl Attempt {
    fn edit(&self, edit: impl FnOnce(&mut Job, Timestamp)) {
        let store = &self.executor.store;
        let mut observed = store.lock();
        let now = observed.set_time(Timestamp::now());
        // Jobs are cancelled under the same lock, so a replaced attempt cannot write to the entry of its successor.
        let job = observed.jobs.get_mut(&self.key).and_then(|jobs| jobs.get_mut(&self.id));
        let Some(job) = job.filter(|_| !self.cancelled.is_cancelled()) else { return };
        edit(job, now);
        if let (Key::Target(name), JobState::Finished) = (&self.key, &job.state) {
            store.wake(target::record_listing(&mut observed, name, &self.id));
        }
        store.queue.add(self.key.clone());
    }

    fn progress(&self, update: addax_proto::backup_v1::JobUpdate) {
        self.edit(|job, _| {
            if update.done_bytes > 0 || update.serving {
                job.error.clear();
            }
            job.update = update;
        });
    }

    fn end(&self, outcome: Result<job::Outcome, Status>) {
        self.edit(|job, now| {
            job.end(outcome, now);
            if job.state != JobState::Finished {
                tracing::warn!(key = ?self.key, job = self.id, error = job.error, "a job failed");
            }
        });
    }
}
