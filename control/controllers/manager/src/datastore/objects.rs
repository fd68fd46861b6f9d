//! Stores API objects in [`Observed`], and queues the objects that each change affects.

use std::any::Any;
use std::marker::PhantomData;
use std::sync::Arc;

use addax_api::trash::KEPT_ANNOTATIONS;
use addax_api::volume::{ANNOTATION_CONFIRM_DELETION, VolumeState};
use addax_api::volume_attachment::ANNOTATION_CSI_MODES;
use addax_api::{Volume, freeze};
use addax_plan::model::action::{CallTarget, Key, Kind};
use addax_plan::model::observed::{AgentView, Observed, Tabled};
use addax_plan::{related, with_kind};
use addax_reconcile::{Cache, RawObject, Revision, Table};
use kube::api::ApiResource;
use serde::de::DeserializeOwned;

use super::{CachedState, Datastore};

/// The API resource of a kind.
pub(crate) fn resource(kind: Kind) -> ApiResource {
    with_kind!(kind, K => ApiResource::erase::<K>(&()))
}

/// Creates the caches that fill the datastore, one for each kind.
pub(crate) fn caches(store: &Arc<Datastore>) -> Vec<Arc<Cache>> {
    Kind::ALL.into_iter().map(|kind| Arc::new(cache(store, kind))).collect()
}

fn cache(store: &Arc<Datastore>, kind: Kind) -> Cache {
    with_kind!(kind, K => Cache::new(resource(kind), Box::new(Objects::<K>(store.clone(), PhantomData))))
}

/// The datastore's objects of kind `K`.
struct Objects<K>(Arc<Datastore>, PhantomData<fn() -> K>);

impl<K: Tabled + Clone + DeserializeOwned + 'static> Table for Objects<K> {
    fn revision(&self, name: &str) -> Option<Revision> {
        self.0.read(|observed| K::table(observed).get(name).map(|object| Revision::of(object.meta())))
    }

    fn names(&self) -> Vec<String> {
        self.0.read(|observed| K::table(observed).names().map(str::to_owned).collect())
    }

    fn put(&self, object: &RawObject) -> serde_json::Result<()> {
        object.decode::<K>().map(|object| self.0.put(object))
    }

    fn remove(&self, name: &str) {
        self.0.remove::<K>(name);
    }
}

/// Strips the fields that no plan reads, which are most of the object's size. Patches contain only changes, so the
/// stripped fields are not lost.
fn slim<K: Tabled + Clone>(mut object: K) -> Arc<K> {
    let meta = object.meta_mut();
    meta.annotations.take_if(|all| {
        let read = [ANNOTATION_CONFIRM_DELETION, ANNOTATION_CSI_MODES, freeze::REQUEST, freeze::RESPONSE];
        all.retain(|key, _| read.contains(&key.as_str()) || KEPT_ANNOTATIONS.contains(&key.as_str()));
        all.is_empty()
    });
    if matches!(K::KIND, Kind::Replica | Kind::Engine | Kind::VolumeAttachment) {
        meta.labels = None;
    }
    if matches!(K::KIND, Kind::Engine | Kind::VolumeAttachment) {
        meta.owner_references = None;
    }
    // Cloning drops the spare capacity that vectors have after parsing.
    Arc::new(object.clone())
}

/// A volume that is being written records its checkpoints every 5 seconds (rollback detection, rule 24). No plan
/// depends on them while the volume is attached, so such an update is stored without a reconcile.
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
    /// Adds or replaces an object.
    pub(crate) fn put<K: Tabled + Clone + 'static>(&self, object: K) {
        let key = Key::new(K::KIND, &object.name_any());
        let object = slim(object);
        self.change(&key, |state| {
            let known = K::table(&state.observed).get(&key.name);
            let is_silent = known.is_some_and(|known| differs_only_in_checkpoints(known, &*object));
            K::table_mut(&mut state.observed).put(object);
            !is_silent
        });
    }

    /// Removes an object.
    pub(crate) fn remove<K: Tabled>(&self, name: &str) {
        self.change(&Key::new(K::KIND, name), |state| {
            let object = K::table_mut(&mut state.observed).remove(name);
            let volume = object.as_ref().and_then(|object| object.volume()).unwrap_or_default();
            state.forget_failures(K::KIND, name, volume);
            true
        });
    }

    /// Applies a change, and queues the affected objects if it returns true.
    fn change(&self, key: &Key, change: impl FnOnce(&mut CachedState) -> bool) {
        let keys = {
            let mut state = self.lock();
            let mut keys = related::of_object(&state.observed, key);
            let jobs = related::covering_jobs(&state.observed, key);
            if !change(&mut state) {
                return;
            }
            keys.extend(&jobs ^ &related::covering_jobs(&state.observed, key));
            if key.kind == Kind::Node {
                keys.extend(state.note_report(&key.name));
                state.forget_disk_failures(&key.name);
            }
            keys.extend(related::of_object(&state.observed, key));
            keys
        };
        // A volume with paths affects the InstanceManagers of their nodes, which need its hosts' keys.
        if key.kind == Kind::Volume && keys.iter().any(|key| key.kind == Kind::InstanceManager) {
            self.attachments_changed.notify_one();
        }
        self.wake(keys);
        match key.kind {
            Kind::InstanceManager => self.agents_changed.notify_one(),
            Kind::Node => {
                self.nodes_changed.notify_one();
                self.agents_changed.notify_one();
            }
            Kind::Engine | Kind::VolumeAttachment => self.attachments_changed.notify_one(),
            _ => {}
        }
    }
}

impl CachedState {
    /// Clears the call failures of the disks that a node no longer has, so that a new disk of that name does not inherit them.
    fn forget_disk_failures(&mut self, node: &str) {
        let CachedState { observed: Observed { agents, nodes, .. }, failures, .. } = self;
        let (Some(AgentView { disks, failures: shown, .. }), Some(object)) = (agents.get_mut(node), nodes.get(node))
        else {
            return;
        };
        let is_gone = |target: &CallTarget| matches!(target, CallTarget::Disk(disk) if !object.spec.disks.contains_key(disk) && !disks.contains_key(disk));
        shown.retain(|target, _| !is_gone(target));
        failures.retain(|(of, target), _| of != node || !is_gone(target));
    }

    /// Clears the recorded call failures of a deleted object.
    fn forget_failures(&mut self, kind: Kind, name: &str, volume: &str) {
        let about = |target: &CallTarget| match (kind, target) {
            (Kind::Replica, CallTarget::Replica(replica) | CallTarget::Member(_, replica)) => replica == name,
            (Kind::Engine, CallTarget::Member(of, _)) => of == volume,
            (Kind::Volume, CallTarget::Recovery(of, _) | CallTarget::Revert(of, _)) => of == name,
            (Kind::Volume, CallTarget::Expansion(of, _) | CallTarget::Verify(of, _) | CallTarget::Settings(of)) => {
                of == name
            }
            (Kind::Volume, CallTarget::Trim(of) | CallTarget::Path(of) | CallTarget::Verdict(of))
            | (Kind::EngineImage, CallTarget::Image(of)) => of == name,
            _ => false,
        };
        let CachedState { observed: Observed { agents, .. }, failures, .. } = self;
        agents.values_mut().for_each(|agent| agent.failures.retain(|target, _| !about(target)));
        failures.retain(|(_, target), _| !about(target));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use addax_api::{Volume, VolumeSpec};
    use addax_plan::model::observed::ThisNode;

    fn volume(name: &str, version: u64) -> Volume {
        let mut volume = Volume::new(name, VolumeSpec::with_size(1 << 20));
        volume.metadata.uid = Some(format!("uid-{name}"));
        volume.metadata.resource_version = Some(version.to_string());
        volume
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
    fn a_change_queues_the_affected_objects_and_a_duplicate_queues_none() {
        let store = Arc::new(Datastore::new(ThisNode { name: "n1".to_owned(), ..ThisNode::default() }));
        let cache = cache(&store, Kind::Volume);
        let object: RawObject = serde_json::from_value(serde_json::json!(volume("v", 2))).unwrap();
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
        cache.watched(&object);
        let woken = drain(&store);
        assert!(woken.contains(&Key::new(Kind::Volume, "v")) && woken.contains(&Key::new(Kind::Engine, "v-e")));
        cache.watched(&object);
        assert_eq!(drain(&store), []);
    }

    #[test]
    fn a_cached_volume_keeps_its_encryption() {
        let mut volume = Volume::new("v", addax_api::VolumeSpec::with_size(addax_api::MIB));
        let origin = r#"{"parameters": {"encrypted": "true"}}"#;
        volume.metadata.annotations =
            Some([(addax_api::volume::ANNOTATION_CSI_ORIGIN.to_owned(), origin.to_owned())].into());
        assert_eq!(slim(volume).is_encrypted(), Some(true));
    }
}
