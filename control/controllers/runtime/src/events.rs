//! Writes Events (`events.k8s.io/v1`) as [`crate::event_recorder`] decides: it creates a new Event or updates the
//! count of a repeated one.
//!
//! *Failures.* An event that cannot be written is logged and dropped. It never fails a reconcile.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use addax_api::NAMESPACE;
use addax_api::event::Severity;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use kube::{Api, Client};
use serde_json::json;
use tokio::time::timeout;

use crate::event_recorder::{EventDecision, EventKey, EventRecorder};

/// Maximum length of an event's message in bytes, as limited by the API.
pub const NOTE_MAX: usize = 1024;
/// Deadline of one write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Writes the deduplicated and rate-limited events of one controller.
pub struct EventWriter {
    api: Api<Event>,
    controller: &'static str,
    instance: String,
    recorder: Mutex<EventRecorder>,
}

impl EventWriter {
    /// Creates a writer whose events have this `reportingController` and `reportingInstance`.
    pub fn new(client: Client, controller: &'static str, instance: String) -> Self {
        Self { api: Api::namespaced(client, NAMESPACE), controller, instance, recorder: Mutex::default() }
    }

    /// Emits an event, or increments the count of an identical one.
    pub async fn record(&self, regarding: ObjectReference, severity: Severity, reason: &str, mut message: String) {
        message.truncate(message.floor_char_boundary(NOTE_MAX));
        let key = EventKey::new(regarding.uid.as_deref().unwrap_or_default(), severity, reason, &message);
        let object = regarding.name.clone().unwrap_or_default();
        let name = format!("{object}.{}", uuid::Uuid::new_v4().simple());
        let recorder = || self.recorder.lock().unwrap_or_else(PoisonError::into_inner);
        let decision = recorder().record(&key, &name, Timestamp::now());
        let written = match decision {
            EventDecision::Silent => return,
            EventDecision::New { dropped } => {
                if dropped > 0 {
                    tracing::warn!(kind = regarding.kind, object, dropped, "events were dropped by the rate limit");
                }
                timeout(WRITE_TIMEOUT, self.api.create(&PostParams::default(), &self.event(regarding, &key, name)))
                    .await
            }
            EventDecision::Again { name, count } => {
                let series = json!({"series": {"count": count, "lastObservedTime": MicroTime(Timestamp::now())}});
                timeout(WRITE_TIMEOUT, self.api.patch(&name, &PatchParams::default(), &Patch::Merge(&series))).await
            }
        };
        match written {
            Ok(Ok(_)) => return,
            Ok(Err(kube::Error::Api(status))) if status.code == 404 => {}
            Ok(Err(error)) => tracing::warn!(%error, object, reason, "cannot write an event"),
            Err(error) => tracing::warn!(%error, object, reason, "cannot write an event"),
        }
        // The API server deletes old Events, so the next occurrence must create a new one.
        recorder().lost(&key);
    }

    fn event(&self, regarding: ObjectReference, key: &EventKey, name: String) -> Event {
        Event {
            metadata: ObjectMeta { name: Some(name), namespace: Some(NAMESPACE.to_owned()), ..ObjectMeta::default() },
            regarding: Some(regarding),
            type_: Some(if key.warning { "Warning" } else { "Normal" }.to_owned()),
            action: Some(key.reason.clone()),
            reason: Some(key.reason.clone()),
            note: Some(key.message.clone()),
            reporting_controller: Some(self.controller.to_owned()),
            reporting_instance: Some(self.instance.clone()),
            event_time: Some(MicroTime(Timestamp::now())),
            ..Event::default()
        }
    }
}
