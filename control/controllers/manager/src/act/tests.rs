//! Tests each action against the embedded API server, with a stale cache where that matters.

use super::*;
use addax_api::{NAMESPACE, Setting, SettingSpec, Volume, VolumeSpec, crds};
use addax_apiserver::fault::{Fault, FaultHook, Outcome};
use addax_apiserver::{Embedded, ServerConfig};
use addax_plan::model::action::{Object, Severity};
use addax_plan::model::observed::{Tabled, ThisNode};
use addax_proto::engine_v1 as pb;
use k8s_openapi::api::events::v1::Event;
use kube::Api;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};

use crate::datastore::caches;

struct World {
    actor: Actor,
    store: Arc<Datastore>,
    volumes: Api<Volume>,
    events: Api<Event>,
    _server: Embedded,
}

async fn world_with(faults: FaultHook) -> World {
    let config = ServerConfig { crds: crds(), faults, ..ServerConfig::default() };
    let server = Embedded::start(&config).await.unwrap();
    let client = Client::new(server.service(), NAMESPACE);
    let store = Arc::new(Datastore::new(ThisNode { name: "n1".to_owned(), ..ThisNode::default() }));
    let agents = Arc::new(Agents::new(store.clone(), None).unwrap());
    World {
        actor: Actor::new(store.clone(), &caches(&store), agents, client.clone(), NAMESPACE.to_owned()),
        store,
        volumes: Api::namespaced(client.clone(), NAMESPACE),
        events: Api::namespaced(client, NAMESPACE),
        _server: server,
    }
}

async fn world() -> World {
    world_with(FaultHook::none()).await
}

impl World {
    /// Creates a volume that is in the cache.
    async fn volume(&self, name: &str) -> ObjectRef {
        let volume = Volume::new(name, VolumeSpec::with_size(1 << 20));
        let volume = self.volumes.create(&PostParams::default(), &volume).await.unwrap();
        self.store.put(volume.clone());
        volume.reference()
    }

    /// Modifies the volume as another client would.
    async fn touch(&self, name: &str) -> ObjectRef {
        let patch = json!({"metadata": {"labels": {"touched": "yes"}}});
        self.volumes.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await.unwrap().reference()
    }

    fn here(&self, name: &str) -> Option<ObjectRef> {
        self.store.read(|observed| observed.volumes.get(name).map(Tabled::reference))
    }

    async fn act(&self, actions: Vec<Action>) -> Result<Option<Timestamp>, ActError> {
        self.actor.execute(&key(), || actions).await
    }
}

fn key() -> Key {
    Key::new(Kind::Volume, "v")
}

fn own(object: &ObjectRef, node: &str) -> Action {
    Action::PatchStatus { object: object.clone(), patch: json!({"status": {"ownerID": node}}) }
}

fn grow(object: &ObjectRef) -> Action {
    Action::PatchSpec { object: object.clone(), patch: json!({"spec": {"size": 2 << 20}}) }
}

fn is_conflict(result: &Result<Option<Timestamp>, ActError>) -> bool {
    result.as_ref().is_err_and(ActError::is_conflict)
}

#[tokio::test]
async fn later_writes_of_a_pass_go_by_the_version_of_the_earlier_ones() {
    let world = world().await;
    let object = world.volume("v").await;
    world.act(vec![grow(&object), own(&object, "n1"), Action::Delete { object: object.clone() }]).await.unwrap();
    assert_eq!(world.here("v"), None);
    assert!(world.volumes.get_opt("v").await.unwrap().is_none());
}

#[tokio::test]
async fn a_field_that_the_crd_lacks_rejects_the_write_and_ends_the_reconcile() {
    let world = world().await;
    let object = world.volume("v").await;
    let patch = json!({"status": {"ownerID": "n1", "newerField": true}});
    let write = Action::PatchStatus { object: object.clone(), patch };
    assert!(world.act(vec![write, Action::Delete { object: object.clone() }]).await.is_err());
    assert_eq!(world.volumes.get("v").await.unwrap().reference(), object);

    let mut volume = json!(Volume::new("w", VolumeSpec::with_size(1 << 20)));
    volume["spec"]["newerField"] = json!(true);
    let kind = Kind::Volume.as_str();
    let mut writes = world.actor.writer.begin(kind, "w").await.unwrap();
    assert_eq!(writes.create(kind, "w", &volume).await.unwrap_err().code(), Some(400));
}

#[tokio::test]
async fn responses_are_stored_in_the_cache() {
    let world = world().await;
    let object = world.volume("v").await;
    world.act(vec![own(&object, "n1")]).await.unwrap();
    let owner = world.store.read(|observed| observed.volumes.get("v").unwrap().owner().to_owned());
    assert_eq!(owner, "n1");
}

#[tokio::test]
async fn a_stale_write_is_a_conflict_and_refreshes_the_cache() {
    let world = world().await;
    let old = world.volume("v").await;
    let new = world.touch("v").await;
    for action in [own(&old, "n1"), grow(&old), Action::Delete { object: old.clone() }] {
        assert!(is_conflict(&world.act(vec![action]).await));
        assert_eq!(world.here("v").as_ref(), Some(&new));
    }
}

#[tokio::test]
async fn only_a_pass_that_changes_something_forgets_the_failures_before_it() {
    use addax_reconcile::queue::Outcome::{Conflict, Failed};
    use futures::FutureExt;
    let world = world().await;
    world.volume("v").await;
    let queue = world.store.queue(Kind::Volume);
    let new = world.touch("v").await;
    let run = || {
        queue.add(key());
        assert_eq!(queue.next().now_or_never(), Some(key()));
    };
    for outcome in [Conflict, Failed].repeat(20) {
        run();
        queue.done(&key(), outcome);
    }
    let touch = Action::PatchSpec { object: new.clone(), patch: json!({"metadata": {"labels": {"touched": "yes"}}}) };
    for (action, is_repeated_at_once) in [(touch, false), (own(&new, "n1"), true)] {
        run();
        world.act(vec![action]).await.unwrap();
        // The write may have queued the key. A reconcile that starts now is retried only because of its conflict.
        queue.done(&key(), Failed);
        run();
        queue.done(&key(), Conflict);
        assert_eq!(queue.depth() == (1, 0), is_repeated_at_once);
    }
}

#[tokio::test]
async fn a_failed_confirmation_ends_the_reconcile() {
    let world = world().await;
    let old = world.volume("v").await;
    world.act(vec![Action::Confirm { object: old.clone() }]).await.unwrap();
    let new = world.touch("v").await;
    let result = world.act(vec![Action::Confirm { object: old.clone() }, Action::Delete { object: new.clone() }]).await;
    assert!(is_conflict(&result));
    assert_eq!(world.here("v"), Some(new));
    world.volumes.delete("v", &DeleteParams::default()).await.unwrap();
    assert!(is_conflict(&world.act(vec![Action::Confirm { object: old }]).await));
    assert_eq!(world.here("v"), None);
}

#[tokio::test]
async fn an_object_that_is_gone_is_a_conflict_for_patches_and_no_error_for_deletions() {
    let world = world().await;
    let object = world.volume("v").await;
    world.volumes.delete("v", &DeleteParams::default()).await.unwrap();
    assert!(is_conflict(&world.act(vec![own(&object, "n1")]).await));
    assert_eq!(world.here("v"), None);
    world.act(vec![Action::Delete { object }]).await.unwrap();
}

#[tokio::test]
async fn creating_an_existing_object_refreshes_the_cache() {
    let world = world().await;
    let setting = || {
        let mut setting = Setting::new("default-replica-count", SettingSpec { value: "2".to_owned() });
        setting.metadata.namespace = Some(NAMESPACE.to_owned());
        vec![Action::Create(Box::new(Object::Setting(setting)))]
    };
    world.act(setting()).await.unwrap();
    let is_cached = || world.store.read(|observed| observed.settings.get("default-replica-count").is_some());
    assert!(is_cached());
    world.store.remove::<Setting>("default-replica-count");
    assert!(is_conflict(&world.act(setting()).await));
    assert!(is_cached());
}

#[tokio::test]
async fn a_write_whose_answer_is_lost_is_read_before_the_next_plan() {
    let lose = FaultHook::new(|request| match (request.verb, request.subresource.as_str()) {
        ("patch", "status") => Fault::from(Outcome::LoseAnswer),
        _ => Fault::default(),
    });
    let world = world_with(lose).await;
    let object = world.volume("v").await;
    assert!(matches!(world.act(vec![own(&object, "n1")]).await, Err(ActError::Request(Error::Api { .. }))));
    assert_eq!(world.here("v"), Some(object.clone()));
    world.act(Vec::new()).await.unwrap();
    assert_ne!(world.here("v"), Some(object));
    // The object is read only once.
    let read = world.here("v");
    world.touch("v").await;
    world.act(Vec::new()).await.unwrap();
    assert_eq!(world.here("v"), read);
}

#[tokio::test]
async fn events_are_emitted_and_their_failures_are_ignored() {
    let event = |object: &ObjectRef| Action::Event {
        object: object.clone(),
        severity: Severity::Warning,
        reason: "Degraded".to_owned(),
        message: "ä".repeat(addax_reconcile::events::NOTE_MAX),
    };
    let world = world().await;
    let object = world.volume("v").await;
    world.act(vec![event(&object)]).await.unwrap();
    let told = world.events.list(&kube::api::ListParams::default()).await.unwrap().items;
    assert_eq!(told.len(), 1);
    assert_eq!(told[0].regarding.as_ref().unwrap().uid.as_ref(), Some(&object.uid));
    assert_eq!(told[0].type_.as_deref(), Some("Warning"));
    // An identical event creates no second Event.
    world.act(vec![event(&object), event(&object)]).await.unwrap();
    assert_eq!(world.events.list(&kube::api::ListParams::default()).await.unwrap().items.len(), 1);

    let world = world_with(FaultHook::new(|request| match request.resource.as_str() {
        "events" => Fault::from(Outcome::InternalError),
        _ => Fault::default(),
    }))
    .await;
    let object = world.volume("v").await;
    world.act(vec![event(&object), own(&object, "n1")]).await.unwrap();
}

#[tokio::test]
async fn without_a_lease_no_agent_is_asked() {
    let world = world().await;
    let call = AgentCall::StopEngine(pb::StopEngineRequest { volume: "v".to_owned() });
    let result = world.act(vec![Action::Agent { node: "n1".to_owned(), call }]).await;
    assert!(matches!(result, Err(ActError::NotAlive)));
}

#[tokio::test]
async fn the_earliest_of_several_times_counts() {
    let world = world().await;
    let at = |second| Timestamp::from_second(second).unwrap();
    let times = [30, 10, 20].map(|second| Action::RequeueAt(at(second)));
    assert_eq!(world.act(times.to_vec()).await.unwrap(), Some(at(10)));
}

#[tokio::test]
async fn nothing_is_erased_while_the_namespace_is_being_deleted() {
    let world = world().await;
    let client = world.actor.client.clone();
    let namespaces = Api::<k8s_openapi::api::core::v1::Namespace>::all(client.clone());
    let namespace = json!({"metadata": {"name": "other", "finalizers": ["example.com/hold"]}});
    namespaces.create(&PostParams::default(), &serde_json::from_value(namespace).unwrap()).await.unwrap();
    let actor = Actor::new(world.store.clone(), &[], world.actor.agents.clone(), client, "other".to_owned());
    let calls = [
        AgentCall::DeleteReplica(pb::DeleteReplicaRequest { name: "r".to_owned(), disk: "d".to_owned(), record: None }),
        AgentCall::DeleteReplicaSnapshot(pb::DeleteReplicaSnapshotRequest {
            name: "r".to_owned(),
            snapshot: "u".to_owned(),
        }),
    ];
    // The lease is checked next, and this manager has none.
    for call in &calls {
        assert!(matches!(actor.call_agent("n1", call).await, Err(ActError::NotAlive)));
    }
    namespaces.delete("other", &DeleteParams::default()).await.unwrap();
    for call in &calls {
        assert!(matches!(actor.call_agent("n1", call).await, Err(ActError::Request(Error::Uninstalling(_)))));
    }
}
