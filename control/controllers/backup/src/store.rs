//! The observed state, and the rules for which keys a change wakes.
//!
//! *Invariant.* Only the caches of `addax_reconcile` change the API objects. A plan sees the earlier writes of its key, but
//! must not assume that two objects are equally current.

use std::marker::PhantomData;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use addax_api::backup::BackupState;
use addax_api::restore::BackupReference;
use addax_api::{
    BackingImage, Backup, BackupBackingImage, BackupTarget, BackupVolume, InstanceManager, Node, Orphan, RecurringJob,
    Replica, Snapshot, SystemBackup, SystemRestore, Volume, VolumeAttachment, condition, node,
};
use addax_reconcile::queue::Queue;
use addax_reconcile::{Cache, RawObject, Revision, Table};
use jiff::Timestamp;
use kube::api::ApiResource;
use tokio::sync::Notify;

use crate::job::JobState;
use crate::observed::{Observed, Watched, is_deleted, name};
use crate::plan::{Key, access, is_held};
use crate::{image_backups, import, recurring, restore, system, trash};

/// The state that the watches, the jobs and the executor share.
#[derive(Default)]
pub struct Store {
    observed: Mutex<Observed>,
    /// The keys to plan.
    pub queue: Queue<Key>,
    changed: Notify,
}

impl Store {
    /// Locks the observed state.
    pub fn lock(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues the keys.
    pub fn wake(&self, keys: impl IntoIterator<Item = Key>) {
        keys.into_iter().for_each(|key| self.queue.add(key));
    }

    /// Waits until [`is_needed`] holds.
    pub async fn until_needed(&self) {
        while !is_needed(&self.lock()) {
            self.changed.notified().await;
        }
    }
}

/// The keys that depend on objects of a kind.
pub trait Wakes: Watched {
    /// Returns the stored backup that the change completes or forgets (see [`Observed::changed`]).
    fn changes(&self, _old: Option<&Self>, _new: Option<&Self>) -> Option<BackupReference> {
        None
    }

    /// Returns the keys to plan after `object` was added, changed or removed. `old` and `new` are its two states.
    fn wakes(observed: &mut Observed, object: &Self, old: Option<&Self>, new: Option<&Self>) -> Vec<Key>;
}

/// All keys.
pub fn everything(observed: &Observed) -> Vec<Key> {
    let mut keys: Vec<Key> = observed.jobs.keys().cloned().collect();
    let targets = observed.targets.iter().map(name).chain(observed.system_backups.groups().map(String::as_str));
    keys.extend(targets.flat_map(|name| [Key::Target(name.to_owned()), Key::SystemCatalog(name.to_owned())]));
    keys.extend(observed.listings.keys().chain(observed.image_backups.groups()).cloned().map(Key::ImageBackups));
    let listed = observed.listings.values().flat_map(|listing| listing.volumes.keys());
    let stored = observed.backups.groups().chain(observed.backup_volumes.groups()).chain(listed);
    keys.extend(stored.cloned().map(Key::Catalog));
    keys.extend(observed.backups.groups().chain(observed.snapshots.groups()).cloned().map(Key::Backups));
    keys.extend(observed.volumes.iter().flat_map(|volume| of_volume(name(volume))));
    keys.extend(observed.recurring_jobs.iter().map(|job| Key::RecurringJob(name(job).to_owned())));
    keys.extend(observed.backing_images.iter().map(|image| Key::Import(name(image).to_owned())));
    keys.extend(observed.volumes.iter().filter_map(import::image_of).cloned().map(Key::Import));
    keys.extend(observed.system_backups.iter().map(|backup| Key::SystemBackup(name(backup).to_owned())));
    keys.extend(observed.system_restores.iter().map(|restore| Key::SystemRestore(name(restore).to_owned())));
    keys
}

fn of_volume(volume: &str) -> Vec<Key> {
    [Key::Backups, Key::Restore, Key::RecurringRuns].map(|key| key(volume.to_owned())).into()
}

/// The target, if its status summarizes object locks.
fn of_locks(observed: &Observed, target: &str) -> Option<Key> {
    observed.target(target)?.spec.object_lock.map(|_| Key::Target(target.to_owned()))
}

/// The import whose staging volume has this name.
fn of_staging(observed: &Observed, volume: &str) -> Option<Key> {
    observed.volumes.get(volume).and_then(import::image_of).cloned().map(Key::Import)
}

impl Wakes for BackingImage {
    fn wakes(observed: &mut Observed, image: &Self, _: Option<&Self>, _: Option<&Self>) -> Vec<Key> {
        let mut keys = image_backups::woken_by_image(observed, name(image));
        keys.push(Key::Import(name(image).to_owned()));
        keys
    }
}

impl Wakes for BackupTarget {
    fn wakes(observed: &mut Observed, target: &Self, old: Option<&Self>, new: Option<&Self>) -> Vec<Key> {
        let location = |target: &Self| access(target)[..2].to_vec();
        if old.map(location) != new.map(location) {
            observed.listings.remove(name(target));
        }
        let request = |target: &Self| (target.spec.clone(), target.metadata.uid.clone(), is_deleted(target));
        if old.map(request) == new.map(request) {
            // A standby volume reports that its target is unavailable.
            let conditions = |target: &Self| target.status.as_ref().map(|status| status.conditions.clone());
            let has_changed = old.and_then(conditions) != new.and_then(conditions);
            let standby = observed.volumes.iter().filter(|volume| has_changed && volume.is_standby());
            let keys = standby.map(|volume| Key::Restore(name(volume).to_owned()));
            keys.chain([Key::Target(name(target).to_owned())]).collect()
        } else {
            everything(observed)
        }
    }
}

impl Wakes for BackupVolume {
    fn wakes(_: &mut Observed, stored: &Self, _: Option<&Self>, _: Option<&Self>) -> Vec<Key> {
        vec![Key::Catalog(stored.spec.volume.clone())]
    }
}

impl Wakes for Backup {
    fn changes(&self, old: Option<&Self>, new: Option<&Self>) -> Option<BackupReference> {
        let is_completed = |backup: &Self| backup.state() == BackupState::Completed;
        let is_repaired = |new: &Self| !new.was_found_corrupt() && old.is_some_and(Backup::was_found_corrupt);
        new.is_none_or(|new| (is_completed(new) && !old.is_some_and(is_completed)) || is_repaired(new))
            .then(|| self.location())
    }

    fn wakes(observed: &mut Observed, backup: &Self, old: Option<&Self>, new: Option<&Self>) -> Vec<Key> {
        let mut keys = vec![Key::Catalog(backup.spec.volume.clone()), Key::Backups(backup.spec.volume.clone())];
        if !recurring::is_unfinished(backup.state()) {
            keys.extend(of_locks(observed, &backup.spec.backup_target));
        }
        // Only a new listing shows which other backups share the bad blocks.
        let is_news = old.is_none_or(|old| old.status.is_some() && !old.was_found_corrupt());
        if is_news && new.is_some_and(Backup::was_found_corrupt) {
            let target = Key::Target(backup.spec.backup_target.clone());
            if let Some(jobs) = observed.jobs.get_mut(&target) {
                jobs.retain(|_, job| job.state != JobState::Finished);
            }
            keys.push(target);
        }
        let summary = |backup: &Self| (backup.state(), is_deleted(backup), recurring::is_delayed(backup));
        if old.map(summary) != new.map(summary) {
            keys.extend(recurring::woken_by_backup(observed, backup));
            keys.extend(system::woken_by_backup(observed, backup));
        }
        keys
    }
}

impl Wakes for SystemBackup {
    fn changes(&self, old: Option<&Self>, new: Option<&Self>) -> Option<BackupReference> {
        let is_completed = |backup: &Self| system::state(backup) == BackupState::Completed;
        let stored = if self.spec.stored_name.is_empty() { name(self) } else { &self.spec.stored_name };
        new.is_none_or(|new| is_completed(new) && !old.is_some_and(is_completed)).then(|| BackupReference {
            backup_target: self.spec.backup_target.clone(),
            backup: stored.to_owned(),
            ..BackupReference::default()
        })
    }

    fn wakes(observed: &mut Observed, backup: &Self, _: Option<&Self>, _: Option<&Self>) -> Vec<Key> {
        let target = backup.spec.backup_target.clone();
        let mut keys =
            vec![Key::SystemBackup(name(backup).to_owned()), Key::SystemCatalog(target.clone()), Key::Target(target)];
        keys.extend(observed.recurring_jobs.iter().map(|job| Key::RecurringJob(name(job).to_owned())));
        keys.extend(observed.system_restores.iter().map(|restore| Key::SystemRestore(name(restore).to_owned())));
        keys
    }
}

impl Wakes for BackupBackingImage {
    fn changes(&self, old: Option<&Self>, new: Option<&Self>) -> Option<BackupReference> {
        let verified = |backup: &Self| backup.status.as_ref()?.verify.clone().filter(|verify| verify.finished);
        let has_changed =
            new.is_none() || old.is_some_and(|old| old.stored_name().is_none() || verified(old) != verified(self));
        let stored = self.stored_name().filter(|_| has_changed)?;
        Some(image_backups::location(&self.spec.backup_target, stored))
    }

    fn wakes(observed: &mut Observed, backup: &Self, _: Option<&Self>, _: Option<&Self>) -> Vec<Key> {
        let mut keys = system::unfinished(observed);
        keys.push(Key::ImageBackups(backup.spec.backup_target.clone()));
        keys.extend(of_locks(observed, &backup.spec.backup_target));
        keys
    }
}

impl Wakes for SystemRestore {
    fn wakes(_: &mut Observed, restore: &Self, _: Option<&Self>, _: Option<&Self>) -> Vec<Key> {
        vec![Key::SystemRestore(name(restore).to_owned())]
    }
}

impl Wakes for RecurringJob {
    fn wakes(observed: &mut Observed, job: &Self, _: Option<&Self>, _: Option<&Self>) -> Vec<Key> {
        recurring::woken_by_job(observed, job)
    }
}

impl Wakes for Volume {
    fn wakes(observed: &mut Observed, volume: &Self, old: Option<&Self>, new: Option<&Self>) -> Vec<Key> {
        trash::observe_volume(observed, volume, new.is_none());
        let mut keys = of_volume(name(volume));
        keys.extend(import::image_of(volume).cloned().map(Key::Import));
        // A deletion waits for the restores that read the backup.
        let sources = volume.spec.from_backup.iter().chain(volume.spec.restore.iter().map(|request| &request.from));
        let earlier = old.and_then(|old| old.spec.restore.as_ref()).map(|request| &request.from);
        keys.extend(sources.chain(earlier).map(|source| Key::Catalog(source.volume.clone())));
        let source = |volume: Option<&Self>| Some(restore::loads_from(volume?)?.backup_target.clone());
        if source(old) != source(new) {
            keys.extend(source(old).into_iter().chain(source(new)).map(Key::Target));
        }
        keys.extend(recurring::woken_by_volume(observed, old, new));
        keys.extend(system::woken_by_volume(observed, old, new));
        keys
    }
}

impl Wakes for VolumeAttachment {
    fn wakes(observed: &mut Observed, attachment: &Self, _: Option<&Self>, _: Option<&Self>) -> Vec<Key> {
        vec![of_staging(observed, name(attachment)).unwrap_or_else(|| Key::Restore(name(attachment).to_owned()))]
    }
}

impl Wakes for Snapshot {
    fn wakes(observed: &mut Observed, snapshot: &Self, _: Option<&Self>, _: Option<&Self>) -> Vec<Key> {
        of_volume(&snapshot.spec.volume).into_iter().chain(of_staging(observed, &snapshot.spec.volume)).collect()
    }
}

impl Wakes for Replica {
    fn wakes(observed: &mut Observed, replica: &Self, _: Option<&Self>, _: Option<&Self>) -> Vec<Key> {
        if let Some(image) = replica.spec.volume_name.strip_prefix(addax_api::backing_image::COPY_PREFIX) {
            return image_backups::woken_by_image(observed, image);
        }
        [Key::Backups, Key::Restore].map(|key| key(replica.spec.volume_name.clone())).into()
    }
}

impl Wakes for Node {
    fn wakes(observed: &mut Observed, _: &Self, old: Option<&Self>, new: Option<&Self>) -> Vec<Key> {
        let agent = |node: &Self| {
            let status = node.status.as_ref()?;
            condition::is_true(&status.conditions, node::CONDITION_READY).then(|| status.agent_address.clone())
        };
        if old.and_then(agent) == new.and_then(agent) { Vec::new() } else { everything(observed) }
    }
}

impl Wakes for InstanceManager {
    fn wakes(observed: &mut Observed, _: &Self, old: Option<&Self>, new: Option<&Self>) -> Vec<Key> {
        let data_plane = |manager: &Self| {
            manager.status.as_ref().map(|status| (status.current_state, status.engine_incarnation.is_empty()))
        };
        if old.and_then(data_plane) == new.and_then(data_plane) { Vec::new() } else { everything(observed) }
    }
}

macro_rules! caches {
    ($store:ident: $($kind:ident)*) => {
        vec![$(Arc::new(Cache::new(
            ApiResource::erase::<$kind>(&()),
            Box::new(Objects::<$kind>($store.clone(), PhantomData)),
        ))),*]
    };
}

/// The caches of the kinds that are always watched. A cluster without backups has next to none of these objects.
pub fn backup_caches(store: &Arc<Store>) -> Vec<Arc<Cache>> {
    caches!(store: BackupTarget BackupVolume Backup BackupBackingImage SystemBackup SystemRestore RecurringJob BackingImage)
}

/// The caches of the kinds that are watched only once [`is_needed`] holds.
pub fn volume_caches(store: &Arc<Store>) -> Vec<Arc<Cache>> {
    caches!(store: Volume VolumeAttachment Snapshot Replica Orphan Node InstanceManager)
}

/// A cache that stores only the volumes which make [`is_needed`] hold, because an import needs no object of another kind.
pub fn import_cache(store: &Arc<Store>) -> Arc<Cache> {
    Arc::new(Cache::new(ApiResource::erase::<Volume>(&()), Box::new(Imports(Objects(store.clone(), PhantomData)))))
}

/// The table of [`import_cache`].
struct Imports(Objects<Volume>);

impl Table for Imports {
    fn revision(&self, name: &str) -> Option<Revision> {
        self.0.revision(name)
    }

    fn names(&self) -> Vec<String> {
        self.0.names()
    }

    fn put(&self, object: &RawObject) -> serde_json::Result<()> {
        object.decode::<Volume>().map(|new| self.0.set(object.name(), Some(new).filter(has_restore)))
    }

    fn remove(&self, name: &str) {
        self.0.remove(name);
    }
}

/// Whether the volume waits for a restore or an import, or is loading.
fn has_restore(volume: &Volume) -> bool {
    let is_loading = volume.is_loading() || volume.facts_after_restore().is_some_and(|facts| facts.loading.is_some());
    is_loading || volume.is_restoring()
}

/// The store's objects of kind `K`.
struct Objects<K>(Arc<Store>, PhantomData<fn() -> K>);

impl<K: Wakes> Objects<K> {
    fn set(&self, name: &str, new: Option<K>) {
        let mut observed = self.0.lock();
        let now = observed.set_time(Timestamp::now());
        self.0.wake(record(&mut observed, name, new, now));
        self.0.changed.notify_one();
    }
}

impl<K: Wakes> Table for Objects<K> {
    fn revision(&self, name: &str) -> Option<Revision> {
        K::table(&mut self.0.lock()).get(name).map(|object| Revision::of(object.meta()))
    }

    fn names(&self) -> Vec<String> {
        K::table(&mut self.0.lock()).iter().map(|object| name(object).to_owned()).collect()
    }

    fn put(&self, object: &RawObject) -> serde_json::Result<()> {
        object.decode::<K>().map(|new| self.set(object.name(), Some(new)))
    }

    fn remove(&self, name: &str) {
        self.set(name, None);
    }
}

/// Stores the new state of an object, or removes the object. Returns the keys to plan.
pub fn record<K: Wakes>(observed: &mut Observed, name: &str, new: Option<K>, now: Timestamp) -> Vec<Key> {
    let table = K::table(observed);
    let old = match &new {
        Some(new) => table.insert(new.clone()),
        None => table.remove(name),
    };
    let Some(object) = new.as_ref().or(old.as_ref()).filter(|_| old != new) else { return Vec::new() };
    observed.changed.extend(object.changes(old.as_ref(), new.as_ref()).map(|location| (location, now)));
    K::wakes(observed, object, old.as_ref(), new.as_ref())
}

/// Whether the cluster has any object that concerns the backup controller.
pub fn is_needed(observed: &Observed) -> bool {
    let has_no_backups = observed.targets.is_empty()
        && observed.backup_volumes.is_empty()
        && observed.backups.is_empty()
        && observed.image_backups.is_empty()
        && observed.system_backups.is_empty()
        && observed.system_restores.is_empty();
    !has_no_backups
        || observed.backing_images.iter().any(BackingImage::is_importing)
        || observed.volumes.iter().any(|volume| import::image_of(volume).is_some())
        || observed.recurring_jobs.iter().any(|job| job.spec.task.is_backup())
        || observed.volumes.iter().any(has_restore)
        || observed.snapshots.iter().any(|snapshot| is_held(&snapshot.metadata))
        || observed.attachments.iter().any(|found| found.spec.tickets.contains_key(addax_api::restore::TICKET))
}
