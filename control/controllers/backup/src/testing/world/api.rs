//! The API server of a simulated cluster, which is also the cache of its backup controller.
//!
//! Every write goes through the controller's own rules for which keys a change wakes, so a missing rule shows as a
//! request that never ends. The cache does not lag, so a write conflicts only if its object has appeared or is gone.

use std::collections::BTreeSet;

use addax_api::{
    BackingImage, Backup, BackupBackingImage, BackupTarget, BackupVolume, InstanceManager, Node, RecurringJob, Replica,
    ResourceExt, Snapshot, SystemBackup, SystemRestore, Time, Volume, VolumeAttachment,
};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::observed::{Observed, is_deleted};
use crate::plan::{Action, Key};
use crate::store::{Wakes, record};
use crate::tests::merge;

/// The objects of one cluster.
#[derive(Default)]
pub struct Api {
    /// The objects, and the controller's jobs and listings.
    pub observed: Observed,
    /// The keys that the controller has to plan.
    pub queue: BTreeSet<Key>,
    /// The time on the cluster's clock.
    pub now: Timestamp,
    /// The latest resource version. It also makes UIDs unique.
    pub version: u64,
}

/// A copy of all objects, each with its `kind`.
pub type Saved = Vec<Value>;

/// The operations on a kind whose name is known only at run time.
struct Kind {
    name: &'static str,
    perform: fn(&mut Api, Action) -> bool,
    save: fn(&mut Observed) -> Saved,
    load: fn(&mut Api, Value),
}

macro_rules! kinds {
    ($($kind:ident),*) => {
        const KINDS: &[Kind] = &[$(Kind {
            name: stringify!($kind),
            perform: Api::perform_on::<$kind>,
            save: |observed| <$kind as crate::observed::Watched>::table(observed).iter().map(|found| json!(found)).collect(),
            load: |api, object| api.put(serde_json::from_value::<$kind>(object).unwrap()),
        }),*];
    };
}

kinds! {
    BackingImage, Backup, BackupBackingImage, BackupTarget, BackupVolume, InstanceManager, Node, RecurringJob, Replica,
    Snapshot, SystemBackup, SystemRestore, Volume, VolumeAttachment
}

fn kind(name: &str) -> &'static Kind {
    KINDS.iter().find(|kind| kind.name == name).unwrap_or_else(|| panic!("the model has no kind {name}"))
}

impl Api {
    /// The current time in whole seconds, as objects store it.
    pub fn time(&self) -> Time {
        Time(Timestamp::from_second(self.now.as_second()).unwrap())
    }

    /// Returns a UUID that no cluster has used.
    pub fn uuid(&mut self) -> String {
        self.version += 1;
        format!("{:08x}-0000-4000-8000-000000000000", self.version)
    }

    /// Stores an object. A deleted object without finalizers is removed.
    pub fn put<K: Wakes>(&mut self, mut object: K) {
        self.version += 1;
        object.meta_mut().resource_version = Some(self.version.to_string());
        let name = object.name_any();
        let kept = Some(object).filter(|object| !is_deleted(object) || !object.finalizers().is_empty());
        self.queue.extend(record(&mut self.observed, &name, kept, self.now));
    }

    /// Creates an object. Returns false if the name is taken.
    pub fn create<K: Wakes>(&mut self, mut object: K) -> bool {
        let is_free = K::table(&mut self.observed).get(&object.name_any()).is_none();
        if is_free {
            object.meta_mut().uid = Some(self.uuid());
            object.meta_mut().creation_timestamp = Some(self.time());
            self.put(object);
        }
        is_free
    }

    /// Creates an object from the JSON of its spec and status.
    pub fn create_json<K: Wakes>(&mut self, name: &str, mut body: Value) -> bool {
        body["metadata"]["name"] = json!(name);
        self.create(serde_json::from_value::<K>(body).unwrap())
    }

    /// Changes an object. Returns false if it does not exist.
    pub fn edit<K: Wakes>(&mut self, name: &str, edit: impl FnOnce(&mut K)) -> bool {
        let Some(old) = K::table(&mut self.observed).get(name) else { return false };
        let mut new = old.clone();
        edit(&mut new);
        if new != *old {
            self.put(new);
        }
        true
    }

    /// Applies a merge patch. Returns false if the object does not exist.
    pub fn patch<K: Wakes>(&mut self, name: &str, patch: &Value) -> bool {
        self.edit(name, |object: &mut K| {
            let mut value = json!(object);
            merge(&mut value, patch);
            *object = serde_json::from_value(value).unwrap();
        })
    }

    /// Requests the deletion of an object. Returns false if it does not exist.
    pub fn delete<K: Wakes>(&mut self, name: &str) -> bool {
        let now = self.time();
        self.edit(name, |object: &mut K| _ = object.meta_mut().deletion_timestamp.get_or_insert(now))
    }

    /// Performs a write of a plan. Returns false after a conflict.
    pub fn perform(&mut self, action: Action) -> bool {
        let (Action::Create { object, .. } | Action::Patch { object, .. } | Action::Delete { object }) = &action else {
            return true;
        };
        (kind(&object.kind).perform)(self, action)
    }

    fn perform_on<K: Wakes>(&mut self, action: Action) -> bool {
        match action {
            Action::Create { object, mut body } => {
                body["status"] = Value::Null;
                self.create_json::<K>(&object.name, body)
            }
            Action::Patch { object, patch, .. } => self.patch::<K>(&object.name, &patch),
            Action::Delete { object } => self.delete::<K>(&object.name),
            _ => true,
        }
    }

    /// Returns a copy of the objects.
    pub fn save(&mut self) -> Saved {
        KINDS.iter().flat_map(|kind| (kind.save)(&mut self.observed)).collect()
    }

    /// Replaces all objects, and drops what the controller keeps in memory.
    pub fn load(&mut self, saved: Saved) {
        self.observed = Observed::default();
        for object in saved {
            (kind(object["kind"].as_str().unwrap()).load)(self, object);
        }
        self.observed.set_time(self.now);
    }
}
