//! The garbage collector. It deletes objects whose owners are gone, completes foreground and orphan deletions, empties
//! terminating namespaces, and expires old events.
//!
//! *Flow.* One task maintains the owner graph from a watch of all objects. Each change enqueues the objects that it may
//! affect. [`Collector::examine`] reads one of them from the store and takes one step. That step is an ordinary change,
//! which comes back through the watch and triggers the next one.
//!
//! *Invariants.* The collector is level-triggered: a step depends only on the store, not on the triggering event. Every
//! deletion has the observed UID and version as preconditions, so a newer object is never deleted by mistake.
//!
//! *Failures.* A failed step is requeued. If its watch expires, the collector restarts from a full list.

use std::{
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use jiff::Timestamp;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::{
    error::ApiError,
    registry::builtin,
    rest::{Api, DeleteOptions, FOREGROUND, ORPHAN, Propagation, meta},
    store::{Entry, Event, Key, Scope, StoreError},
};

/// Wait before failed steps are tried again.
const RETRY: Duration = Duration::from_secs(1);
/// Time between searches for old events.
const EVENT_SWEEP: Duration = Duration::from_secs(60);
/// Age at which events are deleted, as in kube-apiserver.
const EVENT_AGE_SECONDS_MAX: i64 = 3600;
/// Number of events that a search leaves, so that their memory does not depend on how busy the last hour was.
const EVENTS_MAX: usize = 2000;

/// Runs the collector until shutdown.
pub async fn run(api: Api, shutdown: CancellationToken) {
    let mut collector = Collector { api, graph: Graph::default(), revision: 0, queue: BTreeSet::new() };
    let mut sweep = tokio::time::interval(EVENT_SWEEP);
    sweep.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let result = tokio::select! {
            () = shutdown.cancelled() => return,
            result = collector.follow(&mut sweep) => result,
        };
        match result {
            Err(StoreError::Closed) => return,
            Err(error) => tracing::info!(%error, "the garbage collector starts over"),
            Ok(never) => match never {},
        }
    }
}

/// The state of a referenced owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Owner {
    /// The owner exists.
    Solid,
    /// The owner is waiting for its dependents to be deleted.
    Waiting,
    /// The owner does not exist.
    Absent,
}

/// The owner graph, by UID.
#[derive(Debug, Default)]
struct Graph {
    owners: HashMap<Key, Vec<String>>,
    dependents: HashMap<String, BTreeSet<Key>>,
    by_uid: HashMap<String, Key>,
}

impl Graph {
    fn remove(&mut self, key: &Key, object: &Value) {
        for owner in self.owners.remove(key).unwrap_or_default() {
            if let Some(dependents) = self.dependents.get_mut(&owner) {
                dependents.remove(key);
                if dependents.is_empty() {
                    self.dependents.remove(&owner);
                }
            }
        }
        self.by_uid.remove(meta::text(object, "uid"));
    }

    fn insert(&mut self, key: &Key, object: &Value) {
        let owners: Vec<String> = owner_references(object).map(|owner| text(owner, "uid").to_owned()).collect();
        for owner in &owners {
            self.dependents.entry(owner.clone()).or_default().insert(key.clone());
        }
        if !owners.is_empty() {
            self.owners.insert(key.clone(), owners);
        }
        self.by_uid.insert(meta::text(object, "uid").to_owned(), key.clone());
    }

    fn dependents(&self, object: &Value) -> Vec<Key> {
        self.dependents.get(meta::text(object, "uid")).into_iter().flatten().cloned().collect()
    }
}

fn owner_references(object: &Value) -> impl Iterator<Item = &Value> {
    object["metadata"]["ownerReferences"].as_array().into_iter().flatten()
}

fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value[field].as_str().unwrap_or_default()
}

#[derive(Debug)]
struct Collector {
    api: Api,
    graph: Graph,
    /// The revision of the store that the graph reflects.
    revision: u64,
    queue: BTreeSet<Key>,
}

impl Collector {
    /// Starts from a full list and follows the changes; ends only by an error.
    async fn follow(&mut self, sweep: &mut tokio::time::Interval) -> Result<std::convert::Infallible, StoreError> {
        let all = self.api.store.list(&Scope::all(), None, None)?;
        self.graph = Graph::default();
        // The loop consumes the list, which would otherwise keep old versions in memory for as long as the watch runs.
        for (key, entry) in all.entries {
            self.graph.insert(&key, &entry.value);
            self.queue.insert(key);
        }
        let mut changes = self.api.store.watch(Scope::all(), all.revision)?;
        loop {
            self.revision = changes.position();
            self.work().await;
            let retry = !self.queue.is_empty();
            tokio::select! {
                batch = changes.next() => batch?.iter().for_each(|event| self.note(event)),
                _ = sweep.tick() => self.expire_old_events().await?,
                () = tokio::time::sleep(RETRY), if retry => {}
            }
        }
    }

    /// Applies a change to the graph and enqueues the affected objects.
    fn note(&mut self, event: &Event) {
        if let Some(previous) = &event.previous {
            self.graph.remove(&event.key, &previous.value);
            let owners =
                owner_references(&previous.value).filter_map(|owner| self.graph.by_uid.get(text(owner, "uid")));
            self.queue.extend(owners.cloned());
        }
        if let Some(object) = &event.value {
            self.graph.insert(&event.key, object);
            self.queue.insert(event.key.clone());
        }
        let object = event.value.as_ref().or(event.previous.as_ref().map(|entry| &entry.value));
        if let Some(object) = object.filter(|object| event.value.is_none() || meta::is_deleting(object)) {
            self.queue.extend(self.graph.dependents(object));
        }
        if event.value.is_none() && !event.key.namespace.is_empty() {
            self.queue.insert(Key::new(builtin::NAMESPACES, "", &event.key.namespace));
        }
    }

    /// Examines everything queued once; what fails stays queued.
    async fn work(&mut self) {
        for key in std::mem::take(&mut self.queue) {
            if let Err(error) = self.examine(&key).await {
                // Conflicts are expected: the object changed concurrently and is examined again.
                tracing::debug!(%error, ?key, "garbage collection step");
                self.queue.insert(key);
            }
        }
    }

    /// Takes the next step for one object, if there is any to take.
    async fn examine(&self, key: &Key) -> Result<(), ApiError> {
        // If the object is newer than the graph, the graph may lack its dependents. Its event will enqueue it again.
        let Some(entry) = self.api.store.get(key).filter(|entry| entry.revision <= self.revision) else {
            return Ok(());
        };
        let object = &entry.value;
        if key.resource == builtin::NAMESPACES && meta::is_deleting(object) {
            return self.empty_namespace(key, &entry).await;
        }
        if !key.namespace.is_empty() && self.api.store.get(&Key::new(builtin::NAMESPACES, "", &key.namespace)).is_none()
        {
            return self.delete(key, &entry, Propagation::Background).await;
        }
        if meta::is_deleting(object) {
            let finalizers = meta::finalizers(object);
            if finalizers.contains(&ORPHAN) {
                return self.orphan_dependents(key, &entry).await;
            }
            if finalizers.contains(&FOREGROUND) {
                return self.delete_dependents(key, &entry).await;
            }
            return Ok(());
        }
        self.check_owners(key, &entry).await
    }

    async fn check_owners(&self, key: &Key, entry: &Entry) -> Result<(), ApiError> {
        let owners: Vec<(&Value, Owner)> =
            owner_references(&entry.value).map(|owner| (owner, self.owner(key, owner))).collect();
        let any = |state: Owner| owners.iter().any(|(_, found)| *found == state);
        if owners.is_empty() || !(any(Owner::Absent) || any(Owner::Waiting)) {
            return Ok(());
        }
        if any(Owner::Solid) {
            let gone: Vec<String> = owners
                .iter()
                .filter(|(_, state)| *state == Owner::Absent)
                .map(|(owner, _)| text(owner, "uid").to_owned())
                .collect();
            if gone.is_empty() {
                return Ok(());
            }
            return self.drop_owners(key, entry, &gone).await;
        }
        let has_dependents = !self.graph.dependents(&entry.value).is_empty();
        let foreground = any(Owner::Waiting) && has_dependents;
        self.delete(key, entry, if foreground { Propagation::Foreground } else { Propagation::Background }).await
    }

    fn owner(&self, key: &Key, reference: &Value) -> Owner {
        // An owner of a kind that is not served cannot be looked up, so assume that it exists.
        let Some(kind) = self.api.registry.by_kind(text(reference, "apiVersion"), text(reference, "kind")) else {
            return Owner::Solid;
        };
        if kind.namespaced && key.namespace.is_empty() {
            return Owner::Solid;
        }
        let namespace = if kind.namespaced { key.namespace.as_str() } else { "" };
        let Some(owner) = self.api.store.get(&kind.key(namespace, text(reference, "name"))) else {
            return Owner::Absent;
        };
        if meta::text(&owner.value, "uid") != text(reference, "uid") {
            return Owner::Absent;
        }
        let waits = meta::is_deleting(&owner.value) && meta::finalizers(&owner.value).contains(&FOREGROUND);
        if waits { Owner::Waiting } else { Owner::Solid }
    }

    async fn delete(&self, key: &Key, entry: &Entry, propagation: Propagation) -> Result<(), ApiError> {
        let Some(kind) = self.api.registry.by_storage(&key.resource) else { return Ok(()) };
        let options = DeleteOptions {
            uid: Some(meta::text(&entry.value, "uid").to_owned()),
            resource_version: Some(entry.revision.to_string()),
            propagation: (propagation == Propagation::Foreground).then_some(propagation),
            dry_run: false,
        };
        match self.api.delete(kind, &key.namespace, &key.name, &options).await {
            Err(error) if error.code() == 404 => Ok(()),
            result => result.map(|_| ()),
        }
    }

    /// Deletes the dependents of an object in foreground deletion, or removes its finalizer if none are left.
    async fn delete_dependents(&self, key: &Key, entry: &Entry) -> Result<(), ApiError> {
        let uid = meta::text(&entry.value, "uid");
        let mut blocked = false;
        for dependent in self.graph.dependents(&entry.value) {
            let Some(found) = self.api.store.get(&dependent) else { continue };
            blocked |= owner_references(&found.value)
                .any(|owner| text(owner, "uid") == uid && owner["blockOwnerDeletion"] == true);
            if !meta::is_deleting(&found.value) {
                self.check_owners(&dependent, &found).await?;
            }
        }
        if blocked {
            return Ok(());
        }
        self.api.edit(key, entry, |object| meta::set_finalizer(object, FOREGROUND, false)).await
    }

    /// Removes the object from its dependents' owner references, then removes its finalizer.
    async fn orphan_dependents(&self, key: &Key, entry: &Entry) -> Result<(), ApiError> {
        let uid = meta::text(&entry.value, "uid").to_owned();
        for dependent in self.graph.dependents(&entry.value) {
            if let Some(found) = self.api.store.get(&dependent) {
                self.drop_owners(&dependent, &found, std::slice::from_ref(&uid)).await?;
            }
        }
        self.api.edit(key, entry, |object| meta::set_finalizer(object, ORPHAN, false)).await
    }

    async fn drop_owners(&self, key: &Key, entry: &Entry, uids: &[String]) -> Result<(), ApiError> {
        let keep = |owner: &&Value| !uids.iter().any(|uid| uid == text(owner, "uid"));
        let kept: Vec<Value> = owner_references(&entry.value).filter(keep).cloned().collect();
        let kept = (!kept.is_empty()).then_some(Value::Array(kept));
        self.api.edit(key, entry, |object| meta::set_or_remove(object, "ownerReferences", kept)).await
    }

    /// Deletes the content of a namespace, or the namespace itself once it is empty.
    async fn empty_namespace(&self, key: &Key, entry: &Entry) -> Result<(), ApiError> {
        let scope = Scope { resource: None, namespace: Some(key.name.clone()) };
        let content =
            self.api.store.list(&scope, None, None).map_err(|error| ApiError::internal(error.to_string()))?.entries;
        for (inside, found) in &content {
            if !meta::is_deleting(&found.value) {
                self.delete(inside, found, Propagation::Background).await?;
            }
        }
        if content.is_empty() && meta::finalizers(&entry.value).is_empty() {
            return self.api.remove(key, entry).await;
        }
        Ok(())
    }

    async fn expire_old_events(&self) -> Result<(), StoreError> {
        let events = self.api.store.list(&Scope::resource(builtin::EVENTS, None), None, None)?.entries;
        for (key, entry) in expired(events, self.api.clock.now().as_second()) {
            if let Err(error) = self.api.remove(&key, &entry).await {
                tracing::debug!(%error, ?key, "forgetting an event");
            }
        }
        Ok(())
    }
}

/// Selects the events that are too old, and those that exceed [`EVENTS_MAX`]. Warnings and recent events are kept longest.
fn expired(mut events: Vec<(Key, Entry)>, now_second: i64) -> Vec<(Key, Entry)> {
    let is_old = |entry: &Entry| last_seen_second(&entry.value) < now_second - EVENT_AGE_SECONDS_MAX;
    events.sort_by_cached_key(|(_, entry)| (!is_old(entry), entry.value["type"] == "Warning", entry.revision));
    let old = events.partition_point(|(_, entry)| is_old(entry));
    events.truncate(old.max(events.len().saturating_sub(EVENTS_MAX)));
    events
}

/// When an event was last seen, in seconds since 1970.
fn last_seen_second(event: &Value) -> i64 {
    let dates = [
        &event["series"]["lastObservedTime"],
        &event["lastTimestamp"],
        &event["eventTime"],
        &event["metadata"]["creationTimestamp"],
    ];
    let seconds = dates.into_iter().filter_map(|date| date.as_str()?.parse::<Timestamp>().ok());
    seconds.map(Timestamp::as_second).max().unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;
    use crate::store::Listing;

    #[test]
    fn events_level_off_and_warnings_outlast_normal_events() {
        let expired_names = |count: usize| -> Vec<String> {
            let event = |number: usize| {
                let time = if number == 5 { "1970-01-01T00:00:00Z" } else { "1970-01-01T02:00:00Z" };
                let type_ = if [0, 5].contains(&number) { "Warning" } else { "Normal" };
                (
                    Key::new(builtin::EVENTS, "default", format!("{number:04}")),
                    json!({"type": type_, "eventTime": time}),
                )
            };
            let events: BTreeMap<Key, Value> = (0..count).map(event).collect();
            expired(Listing::restored(events, 0).entries, 7200).into_iter().map(|(key, _)| key.name).collect()
        };
        assert_eq!(expired_names(10), ["0005"]);
        assert_eq!(expired_names(EVENTS_MAX + 3), ["0005", "0001", "0002"]);
    }
}
