//! Writes events (`events.k8s.io/v1`) as [`addax_plan::event_recorder`] decides: new ones, or the count of one that happens
//! again.
//!
//! *When things fail.* An event that cannot be written is lost, and says so in the log; no pass ends by it.

use std::sync::PoisonError;

use addax_api::{GROUP, VERSION};
use addax_plan::event_recorder::{Telling, Words};
use addax_plan::model::action::{ObjectRef, Severity};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::Api;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use serde_json::json;

use super::{Actor, Call, code};

/// The longest message of an event, in bytes: the API allows no more.
pub(super) const NOTE_MAX: usize = 1024;
/// Who tells of events.
const CONTROLLER: &str = "addax.io/manager";

/// Tells people of something, or counts that it has happened again.
pub(super) async fn tell(actor: &Actor, object: &ObjectRef, severity: Severity, reason: &str, mut message: String) {
    message.truncate(message.floor_char_boundary(NOTE_MAX));
    let words = Words::new(&object.uid, severity, reason, &message);
    let name = format!("{}.{}", object.name, uuid::Uuid::new_v4().simple());
    let teller = || actor.teller.lock().unwrap_or_else(PoisonError::into_inner);
    let telling = teller().tell(&words, &name, Timestamp::now());
    let api: Api<Event> = Api::namespaced(actor.client.clone(), &actor.namespace);
    let call = Call { doing: "tell of", kind: object.kind, name: &object.name };
    let written = match telling {
        Telling::Silent => return,
        Telling::New { dropped } => {
            if dropped > 0 {
                tracing::warn!(object = ?call, dropped, "events were left out: there were too many");
            }
            let event = event(actor, object, &words, name);
            actor.ask(call, api.create(&PostParams::default(), &event)).await
        }
        Telling::Again { name, count } => {
            let series = json!({"series": {"count": count, "lastObservedTime": MicroTime(Timestamp::now())}});
            actor.ask(call, api.patch(&name, &PatchParams::default(), &Patch::Merge(&series))).await
        }
    };
    if let Err(error) = written {
        // The API forgets events after a while: then the next one is new.
        teller().lost(&words);
        if code(&error) != Some(404) {
            tracing::warn!(%error, reason, "an event is lost");
        }
    }
}

fn event(actor: &Actor, object: &ObjectRef, words: &Words, name: String) -> Event {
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
