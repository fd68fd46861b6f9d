//! Runs the controller: takes keys from the queue, plans them, and performs the actions.
//!
//! *Invariants.* No key is planned before all watches have listed their kind, or twice at the same time. After a write,
//! the executor waits until the cache shows it, so the next plan does not repeat it.
//!
//! *Failures.* A conflict makes the key plan again at once, and any other failure after a backoff.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use addax_api::NAMESPACE;
use addax_credentials::tls::AgentTls;
use addax_proto::backup_v1::job::Task;
use addax_reconcile::events::EventWriter;
use addax_reconcile::queue::Outcome;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, ObjectReference};
use kube::api::{DeleteParams, DynamicObject, Patch, PatchParams, PostParams, Preconditions};
use kube::{Api, Client};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Status;

use crate::job::{self, Call, Job, State};
use crate::plan::{Action, Key, ObjectRef, plan};
use crate::store::{Kind, Store, everything, is_needed};
use crate::target;

/// Number of keys that are reconciled concurrently.
const WORKERS: usize = 8;
/// Deadline of one request to the API server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Longest wait for the cache to show a write. A plan of a stale cache is safe, because its patches conflict.
const CACHE_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest timer, because the system clock may be changed meanwhile.
pub const SLEEP_MAX: Duration = Duration::from_secs(60);

type Error = Box<dyn std::error::Error + Send + Sync>;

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
    kinds: Vec<Kind>,
    events: EventWriter,
    /// Dropping an entry cancels the job.
    running: Mutex<HashMap<(Key, String), DropGuard>>,
    /// Cancelled when the controller stops.
    end: CancellationToken,
}

/// Runs the backup controller until the future is dropped, which also cancels its jobs.
pub async fn run(config: Config) {
    let store = Arc::new(Store::default());
    let (_backups, mut volumes) = tokio::join!(
        start_watches(Kind::of_backups(), &store, &config.client),
        start_watches(Kind::of_volumes(), &store, &config.client)
    );
    if !is_needed(&store.lock()) {
        volumes.shutdown().await;
        Kind::of_volumes().iter().for_each(|kind| kind.clear(&store));
        store.until(|observed| is_needed(observed)).await;
        volumes = start_watches(Kind::of_volumes(), &store, &config.client).await;
    }
    let _volumes = volumes;
    tracing::info!("the backup controller is running");
    store.wake(everything(&store.lock()));
    let executor = Arc::new(Executor {
        events: EventWriter::new(config.client.clone(), "addax.io/backup-controller", config.instance.clone()),
        config,
        store,
        kinds: Kind::of_backups().into_iter().chain(Kind::of_volumes()).collect(),
        running: Mutex::default(),
        end: CancellationToken::new(),
    });
    let (_end, mut workers) = (executor.end.clone().drop_guard(), JoinSet::new());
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
pub async fn run_without_cluster_controller(config: Config) {
    let config_maps = Api::<ConfigMap>::namespaced(config.client.clone(), NAMESPACE);
    for failures in 0.. {
        match timeout(REQUEST_TIMEOUT, config_maps.get_opt(addax_api::kubernetes::CA)).await {
            Ok(Ok(Some(_))) => return,
            Ok(Ok(None)) => return run(config).await,
            _ => tokio::time::sleep(addax_reconcile::queue::delay(failures)).await,
        }
    }
}

/// Starts the watches, and returns them once they have listed their kinds.
async fn start_watches(kinds: Vec<Kind>, store: &Arc<Store>, client: &Client) -> JoinSet<()> {
    let (mut watches, mut lists) = (JoinSet::new(), Vec::new());
    for kind in kinds {
        let (listed, list) = watch::channel(false);
        watches.spawn(kind.watch(store.clone(), client.clone(), listed));
        lists.push(list);
    }
    for mut list in lists {
        // A watch never ends, so it keeps its sender.
        let _ = list.wait_for(|listed| *listed).await;
    }
    watches
}

fn is_stale(error: &Error) -> bool {
    matches!(error.downcast_ref(), Some(kube::Error::Api(status)) if [404, 409].contains(&status.code))
}

impl Executor {
    async fn reconcile(self: Arc<Self>, key: Key) {
        let (actions, wake, now) = {
            let mut observed = self.store.lock();
            let now = observed.set_time(Timestamp::now());
            let plan = plan(&observed, &key, now);
            (plan.actions, plan.wake, now)
        };
        let delay = wake.map(|wake| Duration::try_from(wake.duration_since(now)).unwrap_or_default().min(SLEEP_MAX));
        let mut outcome = Outcome::Done(delay.map(|delay| Instant::now() + delay));
        let mut versions = BTreeMap::new();
        for action in actions {
            let result = timeout(REQUEST_TIMEOUT, self.perform(&key, action, &mut versions)).await;
            if let Err(error) = result.unwrap_or_else(|late| Err(late.into())) {
                outcome = if is_stale(&error) { Outcome::Conflict } else { Outcome::Failed };
                if outcome == Outcome::Failed {
                    tracing::warn!(?key, %error, "cannot reconcile; retrying");
                }
                break;
            }
        }
        self.store.queue.done(&key, outcome);
    }

    /// Performs one action. `versions` has the resource versions that earlier actions of the plan produced, by UID.
    async fn perform(
        self: &Arc<Self>,
        key: &Key,
        action: Action,
        versions: &mut BTreeMap<String, String>,
    ) -> Result<(), Error> {
        let api = |object: &ObjectRef| {
            Api::<DynamicObject>::namespaced_with(self.config.client.clone(), NAMESPACE, &object.resource)
        };
        match action {
            Action::Create { object, body } => {
                api(&object).create(&PostParams::default(), &serde_json::from_value(body)?).await?;
                self.until_replaced(&object, None).await;
            }
            Action::Patch { object, status, mut patch } => {
                let version = versions.get(&object.uid).unwrap_or(&object.version).clone();
                patch["metadata"]["resourceVersion"] = json!(version);
                let (api, params, patch) = (api(&object), PatchParams::default(), Patch::Merge(patch));
                let patched = if status {
                    api.patch_status(&object.name, &params, &patch).await?
                } else {
                    api.patch(&object.name, &params, &patch).await?
                };
                let written = patched.metadata.resource_version.unwrap_or_default();
                if written != version {
                    self.until_replaced(&object, Some(version)).await;
                }
                versions.insert(object.uid, written);
            }
            Action::Delete { object } => {
                let version = Some(versions.get(&object.uid).unwrap_or(&object.version).clone());
                let preconditions = Preconditions { uid: Some(object.uid.clone()), resource_version: version.clone() };
                api(&object).delete(&object.name, &DeleteParams::default().preconditions(preconditions)).await?;
                self.until_replaced(&object, version).await;
            }
            Action::Event { object, severity, reason, message } => {
                let regarding = ObjectReference {
                    api_version: Some(object.resource.api_version),
                    kind: Some(object.resource.kind),
                    name: Some(object.name),
                    namespace: Some(NAMESPACE.to_owned()),
                    uid: Some(object.uid),
                    ..ObjectReference::default()
                };
                self.events.record(regarding, severity, reason, message).await;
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

    /// Waits until the cache no longer has this version of the object. `None` stands for an absent object.
    async fn until_replaced(&self, object: &ObjectRef, version: Option<String>) {
        if let Some(kind) = self.kinds.iter().find(|kind| kind.resource == object.resource) {
            let replaced = self.store.until(|observed| (kind.version)(observed, &object.name) != version);
            let _ = timeout(CACHE_TIMEOUT, replaced).await;
        }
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
        if let (Key::Target(name), State::Finished) = (&self.key, &job.state) {
            store.wake(target::record_listing(&mut observed, name, &self.id));
        }
        store.queue.add(self.key.clone());
    }

    fn progress(&self, update: addax_proto::backup_v1::JobUpdate) {
        self.edit(|job, _| {
            if update.done_bytes > 0 {
                job.error.clear();
            }
            job.update = update;
        });
    }

    fn end(&self, outcome: Result<job::Outcome, Status>) {
        self.edit(|job, now| {
            job.end(outcome, now);
            if job.state != State::Finished {
                tracing::warn!(key = ?self.key, job = self.id, error = job.error, "a job failed");
            }
        });
    }
}
