//! Merges the watch events of one kind and the API server's responses into a controller's table, in version order.
//!
//! *Invariants.* An older version never replaces a newer one, unless a list shows that the API server was rolled back.
//! A late response never restores an object whose deletion the watch has reported, and the watch never restores an
//! object whose deletion a response has reported.
//!
//! *Failures.* An object that cannot be decoded keeps its cached state.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError};

use kube::api::{ApiResource, ObjectMeta};
use kube::{Resource, ResourceExt};

use crate::api::{Error, RawObject, Request, Untyped};

/// A controller's objects of one kind. Only its [`Cache`] changes it, and holds its own lock while it does.
pub trait Table: Send + Sync {
    /// The revision of a stored object.
    fn revision(&self, name: &str) -> Option<Revision>;
    /// The names of all stored objects.
    fn names(&self) -> Vec<String>;
    /// Decodes and stores the object, and queues the keys that depend on it.
    fn put(&self, object: &RawObject) -> serde_json::Result<()>;
    /// Removes the object, and queues the keys that depend on it.
    fn remove(&self, name: &str);
}

/// Identifies one state of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revision {
    uid: String,
    /// Versions of one kind can be compared as numbers: the API guarantees this since Kubernetes 1.35, and earlier
    /// servers behave the same. A non-numeric version is 0, which is treated as unordered.
    version: u64,
}

impl Revision {
    /// The revision of an object.
    pub fn of(meta: &ObjectMeta) -> Self {
        let version = meta.resource_version.as_deref().and_then(|version| version.parse().ok());
        Self { uid: meta.uid.clone().unwrap_or_default(), version: version.unwrap_or(0) }
    }
}

/// Decides which updates of one kind reach its [`Table`].
pub struct Cache {
    pub(crate) resource: ApiResource,
    table: Box<dyn Table>,
    order: Mutex<Order>,
}

#[derive(Default)]
struct Order {
    /// The highest version that the watch has reported.
    position: u64,
    /// UIDs of the objects whose deletion a response has reported before the watch, by name.
    deleted: HashMap<String, String>,
}

/// A list in progress.
#[derive(Default)]
pub(crate) struct List {
    names: BTreeSet<String>,
    highest_version: u64,
    is_rollback: bool,
}

impl Cache {
    /// Creates the cache of a resource.
    pub fn new(resource: ApiResource, table: Box<dyn Table>) -> Self {
        Self { resource, table, order: Mutex::default() }
    }

    /// Applies a new or changed object from the watch.
    pub fn watched(&self, object: &RawObject) {
        let mut order = self.lock();
        order.position = order.position.max(Revision::of(object.meta()).version);
        self.report(object, self.put_if_newer(&order, object));
    }

    /// Applies a deletion from the watch.
    pub(crate) fn watched_deletion(&self, object: &RawObject) {
        let Revision { uid, version } = Revision::of(object.meta());
        let mut order = self.lock();
        order.position = order.position.max(version);
        if order.deleted.get(object.name()) == Some(&uid) {
            order.deleted.remove(object.name());
        }
        self.remove(object.name(), &uid);
    }

    /// Applies one object of a list.
    pub(crate) fn listed(&self, list: &mut List, object: &RawObject) {
        let version = Revision::of(object.meta()).version;
        let order = self.lock();
        // A list is never older than what the watch reported before it, unless the API server was restored from a backup.
        let cached = self.table.revision(object.name());
        let is_rollback = cached.is_some_and(|cached| version < cached.version && cached.version <= order.position);
        list.names.insert(object.name().to_owned());
        list.highest_version = list.highest_version.max(version);
        list.is_rollback |= is_rollback;
        self.report(object, if is_rollback { self.table.put(object) } else { self.put_if_newer(&order, object) });
    }

    /// Removes the objects that a complete list lacks. Returns the names of those that a response has reported and that
    /// may be newer than the list. The caller must [`Self::refresh`] them.
    pub(crate) fn finish_list(&self, list: &List) -> Vec<String> {
        let mut order = self.lock();
        let position = order.position.max(list.highest_version);
        order.position = if list.is_rollback { list.highest_version } else { position };
        order.deleted.retain(|name, _| list.names.contains(name));
        let missing = self.table.names().into_iter().filter(|name| !list.names.contains(name));
        let (newer, deleted): (Vec<String>, Vec<String>) =
            missing.partition(|name| self.table.revision(name).is_some_and(|cached| cached.version > position));
        deleted.iter().for_each(|name| self.table.remove(name));
        newer
    }

    /// Removes all objects. The watch must have been stopped.
    pub fn clear(&self) {
        let _order = self.lock();
        self.table.names().iter().for_each(|name| self.table.remove(name));
    }

    /// Applies an object that the API server returned in the response to `request`, which may arrive at any time.
    pub(crate) fn apply_response(&self, request: Request<'_>, object: &RawObject) -> Result<(), Error> {
        let Revision { uid, version } = Revision::of(object.meta());
        if object.meta().deletion_timestamp.is_some() && object.finalizers().is_empty() {
            self.apply_deletion_response(object.name(), &uid);
            return Ok(());
        }
        let order = self.lock();
        // The watch has passed this version, so an object that is not cached has been deleted since.
        if version != 0 && version <= order.position && self.table.revision(object.name()).is_none() {
            return Ok(());
        }
        self.put_if_newer(&order, object).map_err(|error| request.failed(kube::Error::SerdeError(error)))
    }

    /// Applies a response that shows that the object with this UID was deleted.
    pub(crate) fn apply_deletion_response(&self, name: &str, uid: &str) {
        let mut order = self.lock();
        if self.remove(name, uid) {
            order.deleted.insert(name.to_owned(), uid.to_owned());
        }
    }

    /// Reads an object into the cache, and returns it.
    pub(crate) async fn refresh(&self, api: &Untyped, name: &str) -> Result<Option<RawObject>, Error> {
        // An object that the watch adds during the request must not be removed because of it.
        let cached = self.table.revision(name);
        let request = Request { operation: "read", kind: &api.kind, name };
        let object = request.send(api.raw.get_opt(name)).await?;
        match (&object, cached) {
            (Some(object), _) => self.apply_response(request, object)?,
            (None, Some(cached)) => self.apply_deletion_response(name, &cached.uid),
            (None, None) => {}
        }
        Ok(object)
    }

    fn put_if_newer(&self, order: &Order, object: &RawObject) -> serde_json::Result<()> {
        let Revision { uid, version } = Revision::of(object.meta());
        let is_old = version != 0 && self.table.revision(object.name()).is_some_and(|cached| version <= cached.version);
        if is_old || order.deleted.get(object.name()) == Some(&uid) { Ok(()) } else { self.table.put(object) }
    }

    /// Removes the object if it has this UID, and returns whether it did.
    fn remove(&self, name: &str, uid: &str) -> bool {
        let is_cached = self.table.revision(name).is_some_and(|cached| cached.uid == uid);
        if is_cached {
            self.table.remove(name);
        }
        is_cached
    }

    fn report(&self, object: &RawObject, decoded: serde_json::Result<()>) {
        if let Err(error) = decoded {
            tracing::error!(kind = self.resource.kind, name = object.name(), %error, "the object cannot be read");
        }
    }

    fn lock(&self) -> MutexGuard<'_, Order> {
        self.order.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;
    use serde_json::{Value, json};

    use super::*;

    /// A table that cannot decode an object whose spec is not a number.
    impl Table for Mutex<BTreeMap<String, Revision>> {
        fn revision(&self, name: &str) -> Option<Revision> {
            self.lock().unwrap().get(name).cloned()
        }

        fn names(&self) -> Vec<String> {
            self.lock().unwrap().keys().cloned().collect()
        }

        fn put(&self, object: &RawObject) -> serde_json::Result<()> {
            u64::deserialize(&object.decode::<Value>()?["spec"])?;
            self.lock().unwrap().insert(object.name().to_owned(), Revision::of(object.meta()));
            Ok(())
        }

        fn remove(&self, name: &str) {
            self.lock().unwrap().remove(name);
        }
    }

    fn cache() -> Cache {
        let table = Mutex::new(BTreeMap::<String, Revision>::new());
        Cache::new(ApiResource::erase::<addax_api::Volume>(&()), Box::new(table))
    }

    fn object_with(name: &str, uid: &str, version: u64, spec: Value) -> RawObject {
        let metadata = json!({"name": name, "uid": uid, "resourceVersion": version.to_string()});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    fn object(name: &str, version: u64) -> RawObject {
        object_with(name, "uid", version, json!(1))
    }

    fn respond(cache: &Cache, object: &RawObject) -> Result<(), Error> {
        cache.apply_response(Request { operation: "read", kind: "Volume", name: object.name() }, object)
    }

    fn list(cache: &Cache, objects: &[RawObject]) -> Vec<String> {
        let mut list = List::default();
        objects.iter().for_each(|object| cache.listed(&mut list, object));
        cache.finish_list(&list)
    }

    fn version(cache: &Cache, name: &str) -> Option<u64> {
        cache.table.revision(name).map(|cached| cached.version)
    }

    #[test]
    fn nothing_older_replaces_a_response() {
        let cache = cache();
        cache.watched(&object("v", 1));
        respond(&cache, &object("v", 5)).unwrap();
        cache.watched(&object("v", 3));
        assert_eq!(version(&cache, "v"), Some(5));
        list(&cache, &[object("v", 4)]);
        assert_eq!(version(&cache, "v"), Some(5));
        cache.watched(&object("v", 6));
        respond(&cache, &object("v", 4)).unwrap();
        assert_eq!(version(&cache, "v"), Some(6));
    }

    #[test]
    fn a_late_response_does_not_restore_a_deleted_object() {
        let cache = cache();
        cache.watched(&object("v", 1));
        cache.watched_deletion(&object("v", 3));
        respond(&cache, &object("v", 2)).unwrap();
        assert_eq!(version(&cache, "v"), None);
        respond(&cache, &object("w", 4)).unwrap();
        assert_eq!(version(&cache, "w"), Some(4));
    }

    #[test]
    fn the_watch_does_not_restore_an_object_that_a_response_deleted() {
        let cache = cache();
        cache.watched(&object("v", 1));
        cache.apply_deletion_response("v", "uid");
        cache.watched(&object("v", 2));
        assert_eq!(version(&cache, "v"), None);
        cache.watched_deletion(&object("v", 3));
        cache.watched(&object_with("v", "other", 4, json!(1)));
        assert_eq!(version(&cache, "v"), Some(4));
    }

    #[test]
    fn a_deletion_with_another_uid_is_ignored() {
        let cache = cache();
        cache.watched(&object("v", 4));
        cache.apply_deletion_response("v", "other");
        assert_eq!(version(&cache, "v"), Some(4));
    }

    #[test]
    fn a_list_removes_what_it_lacks_unless_that_may_be_newer() {
        let cache = cache();
        cache.watched(&object("old", 3));
        cache.watched(&object("kept", 2));
        respond(&cache, &object("own", 9)).unwrap();
        let unreadable = object_with("kept", "uid", 4, json!("from a later release"));
        assert!(respond(&cache, &unreadable).unwrap_err().has_unknown_outcome());
        assert_eq!(list(&cache, &[unreadable, object("v", 5)]), ["own"]);
        assert_eq!(cache.table.names(), ["kept", "own", "v"]);
        assert_eq!(version(&cache, "kept"), Some(2));
    }

    #[test]
    fn a_list_of_a_restored_api_server_replaces_newer_versions() {
        let cache = cache();
        ["a", "b", "c"].into_iter().zip(7..).for_each(|(name, version)| cache.watched(&object(name, version)));
        assert!(list(&cache, &[object("a", 2), object("b", 3)]).is_empty());
        respond(&cache, &object("d", 4)).unwrap();
        assert_eq!(["a", "b", "c", "d"].map(|name| version(&cache, name)), [Some(2), Some(3), None, Some(4)]);
    }
}
