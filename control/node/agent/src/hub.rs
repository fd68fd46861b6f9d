//! The node's objects and their changes, for any number of watchers.
//!
//! The hub is a table of objects, each with the version of its last change. A watcher remembers the last version it saw
//! and requests newer changes.
//!
//! *Invariants.* A watcher's state is a single number, so a slow watcher uses no memory here and is not disconnected
//! for being slow. It sees the latest state of each object, and intermediate changes may be coalesced. Changes are
//! delivered in order.
//!
//! *Failures.* The last [`DELETIONS_MAX`] deletions are retained. A watcher that is further behind gets [`Behind`] and
//! must restart its watch.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use addax_proto::engine_v1 as pb;
use pb::event::Object;
use tokio::sync::watch;

/// Maximum number of deletions that are retained.
pub const DELETIONS_MAX: usize = 1024;

/// Identifies an object in the hub.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    /// The agent itself.
    Info,
    /// The probes of other nodes.
    Reach,
    /// A disk by name.
    Disk(String),
    /// A replica by name.
    Replica(String),
    /// An engine by volume.
    Engine(String),
    /// A standby path by volume.
    Path(String),
}

/// The watcher has missed deletions and must restart its watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the watcher is too far behind; restart the watch")]
pub struct Behind;

#[derive(Debug)]
struct Entry {
    version: u64,
    object: Object,
    gone: bool,
}

#[derive(Debug, Default)]
struct Table {
    version: u64,
    entries: BTreeMap<Key, Entry>,
    /// Deletions at or before this version may have been dropped from the table.
    forgotten: u64,
}

/// The table of objects; cheap to clone.
#[derive(Clone, Debug)]
pub struct Hub {
    table: Arc<Mutex<Table>>,
    version: watch::Sender<u64>,
}

impl Default for Hub {
    fn default() -> Self {
        Self { table: Arc::default(), version: watch::Sender::new(0) }
    }
}

impl Hub {
    /// Publishes the full state of an object. Does nothing if the state is unchanged.
    pub fn set(&self, key: Key, object: Object) {
        self.change(key, object, false);
    }

    /// Publishes the deletion of a disk, replica, engine or path.
    pub fn remove(&self, key: Key) {
        let object = match &key {
            Key::Replica(name) => Object::ReplicaRemoved(name.clone()),
            Key::Engine(volume) => Object::EngineRemoved(volume.clone()),
            Key::Path(volume) => Object::PathRemoved(volume.clone()),
            Key::Disk(name) => Object::DiskRemoved(name.clone()),
            Key::Info | Key::Reach => return,
        };
        self.change(key, object, true);
    }

    fn change(&self, key: Key, object: Object, gone: bool) {
        let mut table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        match table.entries.get(&key) {
            Some(entry) if entry.object == object => return,
            None if gone => return,
            _ => {}
        }
        table.version += 1;
        let version = table.version;
        table.entries.insert(key, Entry { version, object, gone });
        table.prune_deletions();
        // Published under the lock, so that concurrent changes cannot make the version go backwards.
        self.version.send_replace(version);
    }

    /// Returns all current objects and the current version.
    pub fn all(&self) -> (Vec<Object>, u64) {
        let table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        let objects = table.entries.values().filter(|entry| !entry.gone).map(|entry| entry.object.clone()).collect();
        (objects, table.version)
    }

    /// Returns the changes after version `seen`, in order, and the current version.
    ///
    /// # Errors
    /// [`Behind`] if deletions after `seen` are no longer retained.
    pub fn after(&self, seen: u64) -> Result<(Vec<Object>, u64), Behind> {
        let table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        if seen < table.forgotten {
            return Err(Behind);
        }
        let mut newer: Vec<&Entry> = table.entries.values().filter(|entry| entry.version > seen).collect();
        newer.sort_by_key(|entry| entry.version);
        Ok((newer.into_iter().map(|entry| entry.object.clone()).collect(), table.version))
    }

    /// A channel that wakes at every change.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }

    /// Returns the last published state of a disk.
    pub fn disk(&self, name: &str) -> Option<pb::Disk> {
        match self.get(&Key::Disk(name.to_owned())) {
            Some(Object::Disk(disk)) => Some(disk),
            _ => None,
        }
    }

    /// Returns the last published state of a replica.
    pub fn replica(&self, name: &str) -> Option<pb::Replica> {
        match self.get(&Key::Replica(name.to_owned())) {
            Some(Object::Replica(replica)) => Some(replica),
            _ => None,
        }
    }

    /// Returns the last published state of an engine.
    pub fn engine(&self, volume: &str) -> Option<pb::Engine> {
        match self.get(&Key::Engine(volume.to_owned())) {
            Some(Object::Engine(engine)) => Some(engine),
            _ => None,
        }
    }

    /// Returns the last published information about the agent.
    pub fn info(&self) -> Option<pb::Info> {
        match self.get(&Key::Info) {
            Some(Object::Info(info)) => Some(info),
            _ => None,
        }
    }

    fn get(&self, key: &Key) -> Option<Object> {
        let table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        table.entries.get(key).filter(|entry| !entry.gone).map(|entry| entry.object.clone())
    }
}

impl Table {
    fn prune_deletions(&mut self) {
        let gone = self.entries.iter().filter(|(_, entry)| entry.gone);
        let mut gone: Vec<(u64, Key)> = gone.map(|(key, entry)| (entry.version, key.clone())).collect();
        if gone.len() <= DELETIONS_MAX {
            return;
        }
        gone.sort_unstable();
        let surplus = gone.len() - DELETIONS_MAX;
        for (version, key) in gone.into_iter().take(surplus) {
            self.entries.remove(&key);
            self.forgotten = self.forgotten.max(version);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn replica(name: &str, epoch: u64) -> Object {
        Object::Replica(pb::Replica { name: name.to_owned(), activated_epoch: epoch, ..Default::default() })
    }

    fn key(name: &str) -> Key {
        Key::Replica(name.to_owned())
    }

    #[test]
    fn a_watcher_sees_each_change_once_and_the_newest_state() {
        let hub = Hub::default();
        hub.set(key("b"), replica("b", 1));
        let (all, seen) = hub.all();
        assert_eq!(all, [replica("b", 1)]);
        hub.set(key("b"), replica("b", 1));
        assert_eq!(hub.after(seen).unwrap().0, []);
        hub.set(key("b"), replica("b", 2));
        hub.set(key("a"), replica("a", 1));
        hub.set(key("b"), replica("b", 3));
        let (changes, seen) = hub.after(seen).unwrap();
        assert_eq!(changes, [replica("a", 1), replica("b", 3)]);
        hub.remove(key("a"));
        hub.remove(key("never"));
        assert_eq!(hub.after(seen).unwrap().0, [Object::ReplicaRemoved("a".to_owned())]);
        assert_eq!(hub.all().0, [replica("b", 3)]);
        assert!(hub.replica("a").is_none() && hub.replica("b").is_some());
    }

    #[test]
    fn lagging_watcher_must_restart_and_memory_is_bounded() {
        let hub = Hub::default();
        for n in 0..2 * DELETIONS_MAX {
            let name = n.to_string();
            hub.set(key(&name), replica(&name, 1));
            hub.remove(key(&name));
        }
        assert_eq!(hub.after(0), Err(Behind));
        assert_eq!(hub.table.lock().unwrap().entries.len(), DELETIONS_MAX);
        let (all, seen) = hub.all();
        assert!(all.is_empty());
        assert_eq!(hub.after(seen).unwrap().0, []);
    }
}
