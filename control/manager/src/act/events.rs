//! Writes Events (`events.k8s.io/v1`) as [`addax_plan::telling`] decides: it creates a new Event or updates the count
//! of a repeated one.
//!
//! *Failures.* An event that cannot be written is logged and dropped. It never fails a reconcile.

use std::sync::PoisonError;

use addax_api::{GROUP, VERSION};
use addax_plan::event_recorder::{EventDecision, EventKey};
use addax_plan::model::action::{ObjectRef, Severity};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::Api;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use serde_json::json;

use super::{Actor, Call, code};

/// Maximum length of an event's message in bytes, as limited by the API.
pub(super) const NOTE_MAX: usize = 1024;
/// The `reportingController` of events.
const CONTROLLER: &str = "addax.io/manager";

/// Emits an event, or increments the count of an identical one.
pub(super) async fn record(actor: &Actor, object: &ObjectRef, severity: Severity, reason: &str, mut message: String) {
    message.truncate(message.floor_char_boundary(NOTE_MAX));
    let words = EventKey::new(&object.uid, severity, reason, &message);
    let name = format!("{}.{}", object.name, uuid::Uuid::new_v4().simple());
    let recorder = || actor.recorder.lock().unwrap_or_else(PoisonError::into_inner);
    let telling = recorder().record(&words, &name, Timestamp::now());
    let api: Api<Event> = Api::namespaced(actor.client.clone(), &actor.namespace);
    let call = Call { doing: "emit an event for", kind: object.kind, name: &object.name };
    let written = match telling {
        EventDecision::Silent => return,
        EventDecision::New { dropped } => {
            if dropped > 0 {
                tracing::warn!(object = ?call, dropped, "events were dropped by the rate limit");
            }
            let event = event(actor, object, &words, name);
            actor.ask(call, api.create(&PostParams::default(), &event)).await
        }
        EventDecision::Again { name, count } => {
            let series = json!({"series": {"count": count, "lastObservedTime": MicroTime(Timestamp::now())}});
            actor.ask(call, api.patch(&name, &PatchParams::default(), &Patch::Merge(&series))).await
        }
    };
    if let Err(error) = written {
        // The API server deletes old Events, so the next occurrence must create a new one.
        recorder().lost(&words);
        if code(&error) != Some(404) {
            tracing::warn!(%error, reason, "cannot write an event");
        }
    }
}

fn event(actor: &Actor, object: &ObjectRef, words: &EventKey, name: String) -> Event {
    let me = actor.store.read(|observed| observed.this_node.name.clone());
    let severity = if words.warning { "Warning" } else { "Normal" };
    Event {
        metadata: ObjectMeta { name: Some(name), namespace: Some(actor.namespace.clone()), ..ObjectMeta::default() },
        regarding: Some(ObjectReference {
            api_version: Some(format!("{GROUP}/{VERSION}")),
            kind: Some(object.kind.as_str().to_owned()),
            name: Some(object.name.clone()),
            namespace: Some(actor.namespace.clone()),
            uid: Some(object.uid.clone()),
            resource_version: Some(object.resource_version.clone()),
            field_path: None,
        }),
        type_: Some(severity.to_owned()),
        action: Some(words.reason.clone()),
        reason: Some(words.reason.clone()),
        note: Some(words.message.clone()),
        reporting_controller: Some(CONTROLLER.to_owned()),
        reporting_instance: Some(me),
        event_time: Some(MicroTime(Timestamp::now())),
        ..Event::default()
    }
}
