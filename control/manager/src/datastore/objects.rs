//! Merges watch events and API responses into the cache in version order.

use std::any::Any;
use std::collections::BTreeSet;
use std::sync::Arc;

use addax_api::volume::{ANNOTATION_CONFIRM_DELETION, VolumeState};
use addax_api::{ObjectMeta, Volume};
use addax_plan::model::action::{CallTarget, Key, Kind};
use addax_plan::model::observed::Observed;
use addax_plan::related;

use super::{Datastore, State, Stored};

/// The origin of an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    /// The kind's watch, in the order of versions.
    Watch,
    /// The response to one of our own calls, which may arrive at any time.
    Answer,
}

/// Parses the resource version. Versions of one kind can be compared as numbers: the API guarantees this since
/// Kubernetes 1.35, and earlier servers behave the same. A non-numeric version yields 0, which is treated as unordered.
fn version(meta: &ObjectMeta) -> u64 {
    meta.resource_version.as_deref().and_then(|version| version.parse().ok()).unwrap_or(0)
}

/// Strips the fields that no plan reads, which are most of the object's size. Patches contain only changes, so the
/// stripped fields are not lost.
fn slim<K: Stored>(mut object: K) -> Arc<K> {
    let meta = object.meta_mut();
    meta.managed_fields = None;
    let confirmation = meta.annotations.take().and_then(|mut all| all.remove_entry(ANNOTATION_CONFIRM_DELETION));
    meta.annotations = confirmation.map(|entry| [entry].into());
    if matches!(K::KIND, Kind::Replica | Kind::Engine | Kind::VolumeAttachment) {
        meta.labels = None;
    }
    if matches!(K::KIND, Kind::Engine | Kind::VolumeAttachment) {
        meta.owner_references = None;
    }
    // Cloning drops the spare capacity that vectors have after parsing.
    Arc::new(object.clone())
}

/// A volume that is being written records its checkpoints every 5 seconds (rule 24). No plan depends on them while the volume
/// is attached, so such an update is stored without a reconcile.
fn differs_only_in_checkpoints(old: &dyn Any, new: &dyn Any) -> bool {
    let (Some(old), Some(new)) = (old.downcast_ref::<Volume>(), new.downcast_ref::<Volume>()) else { return false };
    let mut expected = old.clone();
    let attached = expected.status.as_mut().filter(|status| status.state == VolumeState::Attached);
    let recorded = new.status.as_ref().and_then(|status| status.config.as_ref());
    let (Some(config), Some(recorded)) = (attached.and_then(|status| status.config.as_mut()), recorded) else {
        return false;
    };
    let advanced = std::mem::replace(&mut config.checkpoints, recorded.checkpoints.clone()) != recorded.checkpoints;
    expected.metadata.resource_version.clone_from(&new.metadata.resource_version);
    advanced && expected == *new
}

impl Datastore {
    /// Applies a new or changed object from the watch.
    pub fn watched<K: Stored>(&self, object: K) {
        self.change::<K>(&object.name_any(), |state| {
            state.advance::<K>(version(object.meta()));
            let object = slim(object);
            let known = K::table(&state.observed).get(&object.name_any());
            let is_silent = known.is_some_and(|known| differs_only_in_checkpoints(known, &*object));
            state.put(object, Source::Watch) && !is_silent
        });
    }

    /// Applies a deletion from the watch.
    pub fn watched_deletion(&self, kind: Kind, meta: &ObjectMeta) {
        super::with_kind!(kind, K => self.watched_deletion_of::<K>(meta));
    }

    fn watched_deletion_of<K: Stored>(&self, meta: &ObjectMeta) {
        let name = meta.name.clone().unwrap_or_default();
        self.change::<K>(&name, |state| {
            state.advance::<K>(version(meta));
            let key = Key::new(K::KIND, &name);
            if state.ended.get(&key) == meta.uid.as_ref() {
                state.ended.remove(&key);
            }
            state.remove::<K>(&name, meta.uid.as_deref())
        });
    }

    /// Returns the object to keep while a list is in progress. An unchanged object is shared with the cache, because
    /// each list would otherwise double the memory use.
    pub fn for_list<K: Stored>(&self, object: K) -> Arc<K> {
        let here = K::table(&self.lock().observed).share(&object.name_any());
        let same = |here: &Arc<K>| here.meta().resource_version == object.meta().resource_version;
        here.filter(same).unwrap_or_else(|| slim(object))
    }

    /// Applies a complete list. `unreadable` names the objects that exist but cannot be parsed. Returns the names of
    /// cached objects that are missing from the list but may be newer than it. The caller must fetch them individually.
    pub fn listed<K: Stored>(&self, objects: Vec<Arc<K>>, unreadable: &BTreeSet<String>) -> Vec<String> {
        let told = objects.iter().map(|object| version(object.meta())).max().unwrap_or(0);
        let names: BTreeSet<String> = objects.iter().map(|object| object.name_any()).collect();
        let (missing, position) = {
            let mut state = self.lock();
            let position = state.position::<K>().max(told);
            state.ended.retain(|key, _| key.kind != K::KIND || names.contains(&key.name));
            let here = K::table(&state.observed).names().map(str::to_owned);
            let missing: Vec<String> =
                here.filter(|name| !names.contains(name) && !unreadable.contains(name)).collect();
            (missing, position)
        };
        for object in objects {
            let name = object.name_any();
            self.change::<K>(&name, |state| state.put(object, Source::Watch));
        }
        let mut doubtful = Vec::new();
        for name in missing {
            // An object that we created may be newer than the list. Any other missing object was deleted.
            self.change::<K>(&name, |state| {
                let newer = state.known::<K>(&name).is_some_and(|meta| version(meta) > position);
                if newer {
                    doubtful.push(name.clone());
                    return false;
                }
                state.remove::<K>(&name, None)
            });
        }
        self.lock().advance::<K>(told);
        doubtful
    }

    /// Applies an object that the API server returned in a response.
    pub fn apply_response<K: Stored>(&self, object: K) {
        let over = object.is_deleting() && object.finalizers().is_empty();
        let name = object.name_any();
        if over {
            return self.apply_deleted_response::<K>(&name, &object.uid().unwrap_or_default());
        }
        self.change::<K>(&name, |state| state.put(slim(object), Source::Answer));
    }

    /// Applies a response that shows that the object with this uid was deleted.
    pub fn apply_deleted_response<K: Stored>(&self, name: &str, uid: &str) {
        self.change::<K>(name, |state| {
            let removed = state.remove::<K>(name, Some(uid));
            if removed {
                state.ended.insert(Key::new(K::KIND, name), uid.to_owned());
            }
            removed
        });
    }

    /// The uid of the cached object.
    pub fn uid<K: Stored>(&self, name: &str) -> Option<String> {
        self.lock().known::<K>(name).and_then(|meta| meta.uid.clone())
    }

    /// Applies a change and queues the affected objects.
    fn change<K: Stored>(&self, name: &str, change: impl FnOnce(&mut State) -> bool) {
        let key = Key::new(K::KIND, name);
        let keys = {
            let mut state = self.lock();
            let mut keys = related::of_object(&state.observed, &key);
            if !change(&mut state) {
                return;
            }
            keys.extend(related::of_object(&state.observed, &key));
            keys
        };
        self.wake(keys);
        match K::KIND {
            Kind::InstanceManager => self.agents_changed.notify_one(),
            Kind::Node => self.nodes_changed.notify_one(),
            Kind::Engine | Kind::VolumeAttachment => self.attachments_changed.notify_one(),
            _ => {}
        }
    }
}

impl State {
    fn position<K: Stored>(&self) -> u64 {
        self.positions.get(&K::KIND).copied().unwrap_or(0)
    }

    fn advance<K: Stored>(&mut self, told: u64) {
        let position = self.positions.entry(K::KIND).or_default();
        *position = told.max(*position);
    }

    fn known<K: Stored>(&self, name: &str) -> Option<&ObjectMeta> {
        K::table(&self.observed).get(name).map(|object| object.meta())
    }

    fn put<K: Stored>(&mut self, object: Arc<K>, source: Source) -> bool {
        let (name, new) = (object.name_any(), version(object.meta()));
        let old = self.known::<K>(&name).map(version);
        let late = source == Source::Answer && old.is_none() && new != 0 && new <= self.position::<K>();
        let ended =
            self.ended.get(&Key::new(K::KIND, &name)).is_some_and(|uid| Some(uid) == object.meta().uid.as_ref());
        let old_news = old.is_some_and(|old| new != 0 && new <= old);
        if late || ended || old_news {
            return false;
        }
        K::table_mut(&mut self.observed).put(object);
        true
    }

    /// Removes the object if it has that uid.
    fn remove<K: Stored>(&mut self, name: &str, uid: Option<&str>) -> bool {
        let here = self.known::<K>(name).map(|meta| meta.uid.clone().unwrap_or_default());
        let same = here.is_some_and(|here| uid.is_none_or(|uid| uid == here));
        if same {
            let object = K::table_mut(&mut self.observed).remove(name);
            let volume = object.as_ref().and_then(|object| object.volume()).unwrap_or_default();
            self.forget_failures(K::KIND, name, volume);
        }
        same
    }

    /// Clears the recorded call failures of a deleted object.
    fn forget_failures(&mut self, kind: Kind, name: &str, volume: &str) {
        let about = |target: &CallTarget| match (kind, target) {
            (Kind::Replica, CallTarget::Replica(replica) | CallTarget::Member(_, replica)) => replica == name,
            (Kind::Engine, CallTarget::Member(of, _)) => of == volume,
            (Kind::Volume, CallTarget::Recovery(of, _) | CallTarget::Revert(of, _)) => of == name,
            (Kind::Volume, CallTarget::Expansion(of, _) | CallTarget::Verify(of, _)) => of == name,
            (Kind::Volume, CallTarget::Trim(of)) | (Kind::EngineImage, CallTarget::Image(of)) => of == name,
            _ => false,
        };
        let State { observed: Observed { agents, .. }, failures, .. } = self;
        agents.values_mut().for_each(|agent| agent.failures.retain(|target, _| !about(target)));
        failures.retain(|(_, target), _| !about(target));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use addax_api::{Volume, VolumeSpec};
    use addax_plan::model::observed::ThisNode;

    fn store() -> Datastore {
        Datastore::new(ThisNode { name: "n1".to_owned(), ..ThisNode::default() })
    }

    fn volume(name: &str, version: u64) -> Volume {
        let mut volume = Volume::new(name, VolumeSpec::with_size(1 << 20));
        volume.metadata.uid = Some(format!("uid-{name}"));
        volume.metadata.resource_version = Some(version.to_string());
        volume
    }

    fn version_here(store: &Datastore, name: &str) -> Option<u64> {
        store.read(|observed| observed.volumes.get(name).map(|object| version(&object.metadata)))
    }

    #[test]
    fn only_new_checkpoints_of_an_attached_volume_need_no_reconcile() {
        let at = |version: u64, state: &str, epoch: u64| {
            let config = serde_json::json!({
                "lineage": "l", "epoch": epoch, "configNumber": 1, "inSync": ["r"], "minInSync": 1, "size": 1 << 20,
                "checkpoints": { "r": { "epoch": 1, "sequence": version } },
            });
            let status = serde_json::from_value(serde_json::json!({ "state": state, "config": config })).unwrap();
            Volume { status: Some(status), ..volume("v", version) }
        };
        assert!(differs_only_in_checkpoints(&at(1, "attached", 1), &at(2, "attached", 1)));
        assert!(!differs_only_in_checkpoints(&at(1, "attached", 1), &at(2, "attached", 2)));
        assert!(!differs_only_in_checkpoints(&at(1, "detached", 1), &at(2, "detached", 1)));
    }

    #[test]
    fn nothing_older_replaces_an_answer() {
        let store = store();
        store.watched(volume("v", 1));
        store.apply_response(volume("v", 5));
        store.watched(volume("v", 3));
        assert_eq!(version_here(&store, "v"), Some(5));
        store.watched(volume("v", 6));
        store.apply_response(volume("v", 4));
        assert_eq!(version_here(&store, "v"), Some(6));
    }

    #[test]
    fn a_late_response_does_not_restore_a_deleted_object() {
        let store = store();
        store.watched(volume("v", 1));
        store.watched_deletion(Kind::Volume, &volume("v", 3).metadata);
        store.apply_response(volume("v", 2));
        assert_eq!(version_here(&store, "v"), None);
        store.apply_response(volume("w", 4));
        assert_eq!(version_here(&store, "w"), Some(4));
    }

    #[test]
    fn the_watch_does_not_restore_an_object_that_a_response_deleted() {
        let store = store();
        store.watched(volume("v", 1));
        store.apply_deleted_response::<Volume>("v", "uid-v");
        store.watched(volume("v", 2));
        assert_eq!(version_here(&store, "v"), None);
        store.watched_deletion(Kind::Volume, &volume("v", 3).metadata);
        let mut again = volume("v", 4);
        again.metadata.uid = Some("other".to_owned());
        store.watched(again);
        assert_eq!(version_here(&store, "v"), Some(4));
    }

    #[test]
    fn a_deletion_with_another_uid_is_ignored() {
        let store = store();
        store.watched(volume("v", 4));
        store.apply_deleted_response::<Volume>("v", "other");
        assert_eq!(version_here(&store, "v"), Some(4));
    }

    #[test]
    fn a_list_removes_what_it_lacks_unless_that_may_be_newer() {
        let store = store();
        store.watched(volume("old", 3));
        store.watched(volume("kept", 2));
        store.apply_response(volume("own", 9));
        let unreadable = BTreeSet::from(["kept".to_owned()]);
        let doubtful = store.listed(vec![store.for_list(volume("v", 5))], &unreadable);
        assert_eq!(doubtful, ["own"]);
        let here: Vec<String> = store.read(|observed| observed.volumes.names().map(str::to_owned).collect());
        assert_eq!(here, ["kept", "own", "v"]);
    }

    #[test]
    fn a_change_queues_the_affected_objects_and_a_duplicate_queues_none() {
        let store = store();
        let drain = |store: &Datastore| {
            use futures::FutureExt;
            let mut woken = Vec::new();
            for kind in Kind::ALL {
                while let Some(key) = store.queue(kind).next().now_or_never() {
                    store.queue(kind).done(&key, addax_reconcile::queue::Outcome::Done(None));
                    woken.push(key);
                }
            }
            woken
        };
        store.apply_response(volume("v", 2));
        let woken = drain(&store);
        assert!(woken.contains(&Key::new(Kind::Volume, "v")) && woken.contains(&Key::new(Kind::Engine, "v-e")));
        store.watched(volume("v", 2));
        assert_eq!(drain(&store), []);
    }
}
