//! The membership store in the Kubernetes API (or the embedded API): `status.config` of the Volume object.
//!
//! An update reads the object, compares the record, and sends a `PUT` of the status with the `resourceVersion` that it
//! read. The write therefore succeeds only if nothing changed in between. After a conflict with a write to another part
//! of the object, the update reads and compares again.
//!
//! *Invariants.* Except for the status fields that an operation changes, the object is written back as it was read,
//! including unknown fields. If a `PUT` gets no definite response, the operation returns `Unknown` without retrying,
//! because the API server may still apply the request.
//!
//! *Concurrency.* When a node fails, many volumes lose a replica at the same time. At most [`REQUESTS_MAX`] requests
//! are in flight, because each needs a connection, and opening a thousand connections takes longer than the requests
//! themselves. Checkpoint updates have their own limit, [`CHECKPOINT_REQUESTS_MAX`], so that a membership update never
//! queues behind them.
//!
//! *Failures.* A 4xx response proves that the request was not applied. Timeouts, broken connections and 5xx responses
//! prove nothing.

use std::sync::Arc;

use futures::future::BoxFuture;
use kube::api::{Api, ApiResource, DynamicObject, Patch, PatchParams, PostParams};
use mirror_core::{Config, ConfigVersion, RecordError, UpdateOutcome};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use addax_api::recovery::{self, RecoveryHistoryEntry, RecoveryOutcome};
use addax_api::{NAMESPACE, Volume, VolumeConfig, VolumeStatus};
use serde_json::json;

use super::{
    Conclusion, History, MembershipStore, READ_DEADLINE, UPDATE_DEADLINE, UpdateDecision, WriteOutcome,
    config_to_record, decide_checkpoints, decide_update, record_to_config,
};

/// Maximum number of concurrent requests.
pub const REQUESTS_MAX: usize = 32;
/// Maximum number of concurrent checkpoint updates.
const CHECKPOINT_REQUESTS_MAX: usize = 8;

/// Membership store backed by the Kubernetes API.
#[derive(Clone)]
pub struct KubeStore {
    volumes: Api<DynamicObject>,
    replicas: Api<DynamicObject>,
    permits: Arc<Semaphore>,
    checkpoint_permits: Arc<Semaphore>,
}

impl std::fmt::Debug for KubeStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KubeStore").finish_non_exhaustive()
    }
}

/// Outcome of one write attempt.
#[allow(clippy::large_enum_variant, reason = "it is returned once per request, and never stored")]
enum Attempt {
    Settled(UpdateOutcome),
    Conflict,
}

impl KubeStore {
    /// Creates a membership store that uses `client`.
    pub fn new(client: kube::Client) -> Self {
        let api = |resource| Api::namespaced_with(client.clone(), NAMESPACE, &resource);
        Self {
            volumes: api(ApiResource::erase::<Volume>(&())),
            replicas: api(ApiResource::erase::<addax_api::Replica>(&())),
            permits: Arc::new(Semaphore::new(REQUESTS_MAX)),
            checkpoint_permits: Arc::new(Semaphore::new(CHECKPOINT_REQUESTS_MAX)),
        }
    }

    async fn object(&self, volume: &str) -> Result<DynamicObject, RecordError> {
        self.object_of(&self.volumes, volume).await
    }

    async fn object_of(&self, api: &Api<DynamicObject>, name: &str) -> Result<DynamicObject, RecordError> {
        let read = async {
            let _turn = self.permits.acquire().await;
            api.get(name).await
        };
        match timeout(READ_DEADLINE, read).await {
            Ok(Ok(object)) => Ok(object),
            Ok(Err(kube::Error::Api(status))) if status.code == 404 => Err(RecordError::NotFound),
            Ok(Err(error)) => {
                tracing::warn!(name, %error, "cannot read the object from the API server");
                Err(RecordError::Unavailable)
            }
            Err(_) => {
                tracing::warn!(name, "no response from the API server within {READ_DEADLINE:?}");
                Err(RecordError::Unavailable)
            }
        }
    }

    /// Writes the status. The caller may cancel at any time, even before the request is sent.
    async fn write(&self, volume: &str, object: &DynamicObject) -> kube::Result<DynamicObject> {
        let _turn = self.permits.acquire().await;
        crate::steps::before("record");
        self.volumes.replace_status(volume, &PostParams::default(), object).await
    }

    async fn get(&self, volume: &str) -> Result<(DynamicObject, Config), RecordError> {
        let object = self.object(volume).await?;
        let record = &object.data["status"]["config"];
        if record.is_null() {
            return Err(RecordError::NotFound);
        }
        match parse(record) {
            Ok(config) => Ok((object, config)),
            Err(reason) => {
                // Do not report `NotFound`: a record exists, and an operator must inspect it.
                tracing::error!(volume, %reason, "cannot parse the volume's membership record");
                Err(RecordError::Unavailable)
            }
        }
    }

    async fn attempt(&self, volume: &str, expect: &ConfigVersion, next: &Config) -> Attempt {
        let Ok((mut object, current)) = self.get(volume).await else {
            return Attempt::Settled(UpdateOutcome::Unknown);
        };
        let next = match decide_update(&current, expect, next) {
            UpdateDecision::Done => return Attempt::Settled(UpdateOutcome::Committed),
            UpdateDecision::Refuse => return Attempt::Settled(UpdateOutcome::Refused { current }),
            UpdateDecision::Write(next) => next,
        };
        let Ok(record) = serde_json::to_value(keep_order(&object, config_to_record(&next))) else {
            return Attempt::Settled(UpdateOutcome::Unknown);
        };
        object.data["status"]["config"] = record;
        match self.write(volume, &object).await {
            Ok(_) => Attempt::Settled(UpdateOutcome::Committed),
            Err(kube::Error::Api(status)) if status.code == 409 => Attempt::Conflict,
            Err(kube::Error::Api(status)) if is_final_rejection(status.code) => {
                tracing::error!(volume, code = status.code, message = %status.message, "the API server rejected the membership record");
                Attempt::Settled(UpdateOutcome::Refused { current })
            }
            Err(error) => {
                tracing::warn!(volume, %error, "the outcome of a membership update is unknown");
                Attempt::Settled(UpdateOutcome::Unknown)
            }
        }
    }
}

impl KubeStore {
    /// Makes one attempt to record checkpoints. Returns `None` after a conflict with another writer of the object.
    async fn record_checkpoints_once(&self, volume: &str, of: &Config) -> Option<WriteOutcome> {
        let Ok((object, current)) = self.get(volume).await else { return Some(WriteOutcome::Unknown) };
        let next = match decide_checkpoints(&current, of) {
            UpdateDecision::Done => return Some(WriteOutcome::Done),
            UpdateDecision::Refuse => return Some(WriteOutcome::Refused),
            UpdateDecision::Write(next) => next,
        };
        // This update is frequent, so it sends only what changes. The resource version makes it a compare-and-swap.
        let patch = json!({
            "metadata": {"resourceVersion": object.metadata.resource_version},
            "status": {"config": {"checkpoints": config_to_record(&next).checkpoints}},
        });
        let _turn = self.permits.acquire().await;
        match self.volumes.patch_status(volume, &PatchParams::default(), &Patch::Merge(patch)).await {
            Ok(_) => Some(WriteOutcome::Done),
            Err(kube::Error::Api(status)) if status.code == 409 => None,
            Err(error) => {
                tracing::warn!(volume, %error, "checkpoints may not have been recorded");
                Some(WriteOutcome::Unknown)
            }
        }
    }

    /// One attempt to commit a recovery. Returns `None` after a conflict with another writer of the object.
    async fn conclude_once(
        &self,
        volume: &str,
        expect: Option<&ConfigVersion>,
        conclusion: &Conclusion,
    ) -> Option<WriteOutcome> {
        let Ok(mut object) = self.object(volume).await else { return Some(WriteOutcome::Unknown) };
        let Ok(history) = history_of(volume, &object) else { return Some(WriteOutcome::Unknown) };
        if let Some(entry) = recovery::find(&history.accounts, &conclusion.account.id) {
            let done = entry.outcome == RecoveryOutcome::Done;
            return Some(if done { WriteOutcome::Done } else { WriteOutcome::Refused });
        }
        if history.record.as_ref().map(Config::version).as_ref() != expect {
            return Some(WriteOutcome::Refused);
        }
        if let Err(error) = put_conclusion(&mut object, &history, conclusion) {
            tracing::error!(volume, %error, "cannot serialize the recovery result");
            return Some(WriteOutcome::Refused);
        }
        match self.write(volume, &object).await {
            Ok(_) => Some(WriteOutcome::Done),
            Err(kube::Error::Api(status)) if status.code == 409 => None,
            Err(kube::Error::Api(status)) if is_final_rejection(status.code) => {
                tracing::error!(volume, code = status.code, message = %status.message, "the API server rejected the membership record");
                Some(WriteOutcome::Refused)
            }
            Err(error) => {
                tracing::warn!(volume, %error, "the outcome of a recovery is unknown");
                Some(WriteOutcome::Unknown)
            }
        }
    }
}

/// Whether a retry would get the same HTTP status. Expired credentials (401) and throttling (429) are temporary, and
/// must not stop an engine.
fn is_final_rejection(code: u16) -> bool {
    (400..500).contains(&code) && !matches!(code, 401 | 429)
}

/// Writes a recovery result into the object's status and leaves other fields unchanged.
fn put_conclusion(
    object: &mut DynamicObject,
    history: &History,
    conclusion: &Conclusion,
) -> Result<(), serde_json::Error> {
    let mut accounts: Vec<RecoveryHistoryEntry> = history.accounts.clone();
    recovery::append(&mut accounts, conclusion.account.clone());
    let config = serde_json::to_value(keep_order(object, config_to_record(&conclusion.config)))?;
    if !object.data["status"].is_object() {
        object.data["status"] = json!({});
    }
    let status = &mut object.data["status"];
    status["config"] = config;
    status["recoveries"] = serde_json::to_value(accounts)?;
    status["quarantined"] = serde_json::to_value(conclusion.quarantined_after(&history.quarantined))?;
    if let Some(status) = status.as_object_mut() {
        status.remove("staleRecord");
    }
    if status["recoveryGeneration"].as_u64().unwrap_or(0) < u64::from(conclusion.generation) {
        status["recoveryGeneration"] = json!(conclusion.generation);
    }
    Ok(())
}

/// Parses the membership record and recovery history from the object.
fn history_of(volume: &str, object: &DynamicObject) -> Result<History, RecordError> {
    let unreadable = |reason: String| {
        tracing::error!(volume, %reason, "cannot parse the volume's status");
        RecordError::Unavailable
    };
    let status = &object.data["status"];
    let status: VolumeStatus = match status.is_null() {
        true => VolumeStatus::default(),
        false => serde_json::from_value(status.clone()).map_err(|error| unreadable(error.to_string()))?,
    };
    let record = status.config.as_ref().map(record_to_config).transpose();
    let record = record.map_err(|error| unreadable(error.to_string()))?;
    // Only these fields of the spec are parsed, so that a value from a later release in another one prevents no open.
    let spec = &object.data["spec"];
    let spec = json!({
        "size": 1 << 20,
        "instantRestore": spec["instantRestore"] == true || spec["importFrom"].is_object(),
        "abandonSource": spec["abandonSource"].as_str().unwrap_or_default(),
        "adoption": spec["adoption"],
    });
    let spec = serde_json::from_value(spec).map_err(|error| unreadable(error.to_string()))?;
    let parsed = Volume { metadata: object.metadata.clone(), spec, status: Some(status.clone()) };
    let load = parsed.expected_load();
    let is_held = addax_api::condition::is_true(&status.conditions, addax_api::volume::CONDITION_RECOVERY_HOLD)
        && !parsed.is_adopting();
    Ok(History {
        record,
        accounts: status.recoveries,
        quarantined: status.quarantined,
        facts: status.facts,
        load,
        is_held,
    })
}

/// Preserves the order of sets that do not change, because the API server compares them as lists.
fn keep_order(object: &DynamicObject, mut next: VolumeConfig) -> VolumeConfig {
    let now: Result<VolumeConfig, _> = serde_json::from_value(object.data["status"]["config"].clone());
    let Ok(now) = now else { return next };
    let is_same = |a: &[String], b: &[String]| a.len() == b.len() && a.iter().all(|name| b.contains(name));
    if is_same(&now.in_sync, &next.in_sync) {
        next.in_sync = now.in_sync;
    }
    if is_same(&now.rebuilding, &next.rebuilding) {
        next.rebuilding = now.rebuilding;
    }
    next
}

fn parse(record: &serde_json::Value) -> Result<Config, String> {
    let record: VolumeConfig = serde_json::from_value(record.clone()).map_err(|error| error.to_string())?;
    record_to_config(&record).map_err(|error| error.to_string())
}

impl MembershipStore for KubeStore {
    fn read<'a>(&'a self, volume: &'a str) -> BoxFuture<'a, Result<Config, RecordError>> {
        Box::pin(async move { self.get(volume).await.map(|(_, config)| config) })
    }

    fn placement<'a>(&'a self, replica: &'a str) -> BoxFuture<'a, Result<(String, String), RecordError>> {
        Box::pin(async move {
            let object = self.object_of(&self.replicas, replica).await?;
            let field = |name: &str| object.data["spec"][name].as_str().unwrap_or_default().to_owned();
            Ok((field("nodeID"), field("diskID")))
        })
    }

    fn swap<'a>(
        &'a self,
        volume: &'a str,
        expect: &'a ConfigVersion,
        next: &'a Config,
    ) -> BoxFuture<'a, UpdateOutcome> {
        let attempts = async move {
            loop {
                if let Attempt::Settled(outcome) = self.attempt(volume, expect, next).await {
                    return outcome;
                }
            }
        };
        Box::pin(async move { timeout(UPDATE_DEADLINE, attempts).await.unwrap_or(UpdateOutcome::Unknown) })
    }

    fn record_checkpoints<'a>(&'a self, volume: &'a str, of: &'a Config) -> BoxFuture<'a, WriteOutcome> {
        let background = Self { permits: self.checkpoint_permits.clone(), ..self.clone() };
        let attempts = async move {
            loop {
                if let Some(concluded) = background.record_checkpoints_once(volume, of).await {
                    return concluded;
                }
            }
        };
        Box::pin(async move { timeout(UPDATE_DEADLINE, attempts).await.unwrap_or(WriteOutcome::Unknown) })
    }

    fn read_history<'a>(&'a self, volume: &'a str) -> BoxFuture<'a, Result<History, RecordError>> {
        Box::pin(async move { history_of(volume, &self.object(volume).await?) })
    }

    fn conclude<'a>(
        &'a self,
        volume: &'a str,
        expect: Option<&'a ConfigVersion>,
        conclusion: &'a Conclusion,
    ) -> BoxFuture<'a, WriteOutcome> {
        let attempts = async move {
            loop {
                if let Some(concluded) = self.conclude_once(volume, expect, conclusion).await {
                    return concluded;
                }
            }
        };
        Box::pin(async move { timeout(UPDATE_DEADLINE, attempts).await.unwrap_or(WriteOutcome::Unknown) })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::collections::VecDeque;
    use std::sync::{Arc, Mutex};

    use addax_api::volume::{VolumeSpec, VolumeState, VolumeStatus};
    use addax_apiserver::fault::{FaultHook, Outcome};
    use addax_apiserver::{Embedded, ServerConfig};
    use kube::api::{Patch, PatchParams};
    use serde_json::json;

    struct World {
        api: Embedded,
        membership_store: KubeStore,
        volumes: Api<Volume>,
        faults: Arc<Mutex<VecDeque<Outcome>>>,
    }

    /// Creates an API with a volume `v` whose record is at epoch 1. Queued faults apply to status writes in order.
    async fn world() -> World {
        let faults: Arc<Mutex<VecDeque<Outcome>>> = Arc::default();
        let queue = faults.clone();
        let hook = FaultHook::new(move |request| {
            let is_write = request.verb == "update" && request.subresource == "status";
            let fault = is_write.then(|| queue.lock().unwrap().pop_front()).flatten();
            fault.unwrap_or_default().into()
        });
        let config = ServerConfig { crds: addax_api::crds(), faults: hook, ..ServerConfig::default() };
        let api = Embedded::start(&config).await.unwrap();
        let client = kube::Client::new(api.service(), NAMESPACE);
        let volumes: Api<Volume> = Api::namespaced(client.clone(), NAMESPACE);
        let volume = Volume::new("v", VolumeSpec::with_size(1 << 20));
        let mut volume = volumes.create(&PostParams::default(), &volume).await.unwrap();
        let record = VolumeConfig {
            lineage: "l".to_owned(),
            epoch: 1,
            engine_incarnation: "e".to_owned(),
            config_number: 1,
            in_sync: vec!["b".to_owned(), "a".to_owned()],
            rebuilding: Vec::new(),
            min_in_sync: 1,
            size: 1 << 20,
            clean: false,
            snapshots: Default::default(),
            checkpoints: Default::default(),
        };
        volume.status = Some(VolumeStatus { config: Some(record), ..VolumeStatus::default() });
        volumes.replace_status("v", &PostParams::default(), &volume).await.unwrap();
        World { api, membership_store: KubeStore::new(client), volumes, faults }
    }

    fn next(base: &Config) -> Config {
        let mut next = base.clone();
        next.in_sync.pop_last();
        next.config_number = base.config_number.next();
        next
    }

    impl World {
        async fn config(&self) -> VolumeConfig {
            self.volumes.get("v").await.unwrap().status.unwrap().config.unwrap()
        }
    }

    #[tokio::test]
    async fn update_changes_only_the_record_and_requires_the_expected_version() {
        let world = world().await;
        let patch = json!({"status": {"state": "attached", "ownerID": "n1"}});
        world.volumes.patch_status("v", &PatchParams::default(), &Patch::Merge(&patch)).await.unwrap();
        let base = world.membership_store.read("v").await.unwrap();
        // Change only the epoch. The sets must keep their order, or the API server would reject the update.
        let mut raised = base.clone();
        raised.epoch = base.epoch.next();
        raised.engine_incarnation = mirror_core::EngineIncarnation::new("e2").unwrap();
        assert_eq!(world.membership_store.swap("v", &base.version(), &raised).await, UpdateOutcome::Committed);
        assert_eq!(world.config().await.in_sync, ["b", "a"]);
        let next = next(&raised);
        assert_eq!(world.membership_store.swap("v", &raised.version(), &next).await, UpdateOutcome::Committed);
        assert_eq!(world.membership_store.read("v").await.unwrap(), next);
        let status = world.volumes.get("v").await.unwrap().status.unwrap();
        assert_eq!((status.state, status.owner_id.as_str()), (VolumeState::Attached, "n1"));
        let refused = world.membership_store.swap("v", &base.version(), &raised).await;
        assert_eq!(refused, UpdateOutcome::Refused { current: next });
        world.api.shutdown().await;
    }

    #[tokio::test]
    async fn conflict_with_another_writer_is_retried() {
        let world = world().await;
        world.faults.lock().unwrap().extend([Outcome::Conflict, Outcome::Conflict]);
        let base = world.membership_store.read("v").await.unwrap();
        assert_eq!(world.membership_store.swap("v", &base.version(), &next(&base)).await, UpdateOutcome::Committed);
        assert!(world.faults.lock().unwrap().is_empty());
        world.api.shutdown().await;
    }

    #[tokio::test]
    async fn lost_response_is_unknown_until_a_retry_settles_it() {
        for (fault, committed) in [(Outcome::LoseAnswer, true), (Outcome::InternalError, false)] {
            let world = world().await;
            world.faults.lock().unwrap().push_back(fault);
            let base = world.membership_store.read("v").await.unwrap();
            let next = next(&base);
            assert_eq!(world.membership_store.swap("v", &base.version(), &next).await, UpdateOutcome::Unknown);
            assert_eq!(world.config().await.config_number == 2, committed);
            assert_eq!(world.membership_store.swap("v", &base.version(), &next).await, UpdateOutcome::Committed);
            assert_eq!(world.config().await.config_number, 2);
            world.api.shutdown().await;
        }
    }

    #[tokio::test]
    async fn api_rejection_returns_the_current_record() {
        let world = world().await;
        let base = world.membership_store.read("v").await.unwrap();
        let mut bad = base.clone();
        bad.in_sync.insert(mirror_core::ReplicaId::new("stranger").unwrap());
        bad.config_number = base.config_number.next();
        let refused = world.membership_store.swap("v", &base.version(), &bad).await;
        assert_eq!(refused, UpdateOutcome::Refused { current: base });
        world.api.shutdown().await;
    }

    fn conclusion(config: Config, id: &str) -> Conclusion {
        let account = RecoveryHistoryEntry {
            id: id.to_owned(),
            action: recovery::RecoveryAction::ForceOpen,
            outcome: RecoveryOutcome::Done,
            message: "done".to_owned(),
            requested_by: "test".to_owned(),
            at: addax_api::Time(jiff::Timestamp::now()),
            from: None,
            to: None,
            quarantined: vec!["a".to_owned(), "b".to_owned()],
            point: None,
            event_emitted: false,
        };
        Conclusion { config, account, generation: 2 }
    }

    #[tokio::test]
    async fn recovery_updates_record_history_and_quarantine_atomically_and_once() {
        let world = world().await;
        let base = world.membership_store.read("v").await.unwrap();
        let doubt = json!({"status": {"staleRecord": true, "state": "detached"}});
        world.volumes.patch_status("v", &PatchParams::default(), &Patch::Merge(&doubt)).await.unwrap();
        let mut forced = base.clone();
        forced.lineage = mirror_core::Lineage::new("l2").unwrap();
        forced.in_sync = ["c"].iter().map(|name| mirror_core::ReplicaId::new(name).unwrap()).collect();
        forced.config_number = base.config_number.next();
        let conclusion = conclusion(forced.clone(), "r1");
        // The server applies the write but the response is lost. The retry finds its own history entry.
        world.faults.lock().unwrap().push_back(Outcome::LoseAnswer);
        let expect = base.version();
        assert_eq!(world.membership_store.conclude("v", Some(&expect), &conclusion).await, WriteOutcome::Unknown);
        assert_eq!(world.membership_store.conclude("v", Some(&expect), &conclusion).await, WriteOutcome::Done);
        let status = world.volumes.get("v").await.unwrap().status.unwrap();
        assert_eq!(record_to_config(status.config.as_ref().unwrap()).unwrap(), forced);
        assert_eq!((status.recoveries.len(), status.recovery_generation, status.stale_record), (1, 2, false));
        let aside: Vec<&str> = status.quarantined.iter().map(|aside| aside.replica.as_str()).collect();
        assert_eq!((aside, status.state), (vec!["a", "b"], VolumeState::Detached));
        // A recovery based on the old record, and one that a manager has since rejected.
        let late = Conclusion {
            account: RecoveryHistoryEntry { id: "r2".to_owned(), ..conclusion.account.clone() },
            ..conclusion
        };
        assert_eq!(world.membership_store.conclude("v", Some(&expect), &late).await, WriteOutcome::Refused);
        let mut account = late.account.clone();
        account.outcome = RecoveryOutcome::Rejected;
        let refused = json!({"status": {"recoveries": [account]}});
        world.volumes.patch_status("v", &PatchParams::default(), &Patch::Merge(&refused)).await.unwrap();
        assert_eq!(world.membership_store.conclude("v", Some(&forced.version()), &late).await, WriteOutcome::Refused);
        world.api.shutdown().await;
    }

    #[tokio::test]
    async fn recovery_creates_a_missing_record_but_does_not_overwrite_one() {
        let world = world().await;
        let fresh = Volume::new("w", VolumeSpec::with_size(1 << 20));
        world.volumes.create(&PostParams::default(), &fresh).await.unwrap();
        let config = world.membership_store.read("v").await.unwrap();
        let conclusion = conclusion(config.clone(), "r1");
        assert_eq!(world.membership_store.read_history("w").await.unwrap(), History::default());
        assert_eq!(
            world.membership_store.conclude("w", Some(&config.version()), &conclusion).await,
            WriteOutcome::Refused
        );
        assert_eq!(world.membership_store.conclude("w", None, &conclusion).await, WriteOutcome::Done);
        let history = world.membership_store.read_history("w").await.unwrap();
        assert_eq!((history.record, history.accounts.len()), (Some(config), 1));
        // In-sync replicas are not quarantined.
        assert!(history.quarantined.is_empty());
        assert_eq!(world.membership_store.conclude("v", None, &conclusion).await, WriteOutcome::Refused);
        assert_eq!(world.membership_store.read_history("x").await, Err(RecordError::NotFound));
        world.api.shutdown().await;
    }

    #[tokio::test]
    async fn no_object_and_no_record_are_not_found() {
        let world = world().await;
        assert_eq!(world.membership_store.read("w").await, Err(RecordError::NotFound));
        let fresh = Volume::new("w", VolumeSpec::with_size(1 << 20));
        world.volumes.create(&PostParams::default(), &fresh).await.unwrap();
        assert_eq!(world.membership_store.read("w").await, Err(RecordError::NotFound));
        let base = world.membership_store.read("v").await.unwrap();
        assert_eq!(world.membership_store.swap("w", &base.version(), &next(&base)).await, UpdateOutcome::Unknown);
        world.api.shutdown().await;
    }
}
