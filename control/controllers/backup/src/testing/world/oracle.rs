//! What the operator and the hosts were promised, and the checks against it.
//!
//! The oracle identifies data only by the UUIDs of snapshots and volumes that the model itself assigns, and orders
//! snapshots by a counter. It uses none of the controller's IDs, sequence numbers or times to decide what is right.
//!
//! *Invariants,* checked after every tick:
//! - A volume that would admit a host holds what was promised: the backup that the operator chose, the newest backup of
//!   the volume that a standby volume follows, or what hosts have written.
//! - Only a restore in place that no host has followed overwrites the writes of a host.
//! - A new backup restores to its snapshot, from the store alone.
//! - A backup leaves the store only if the operator deleted that very backup, or if retention has enough newer ones of
//!   the same volume and no system backup refers to it. Retention keeps the newest system backup.
//! - A system backup that reports no gap covers each volume with the volume's own data, and includes its image.
//!
//! Once the faults have stopped, every request has ended or says why not. The backups of a volume whose disk has dropped
//! snapshots have completed, and no dropped snapshot of the controller remains.

use std::collections::{BTreeMap, BTreeSet};

use addax_api::backup::{BackupState, CONDITION_READY, LABEL_SNAPSHOT_FOR};
use addax_api::recurring_job::JobPhase;
use addax_api::restore::{BackupReference, RestorePhase, Standby};
use addax_api::system_backup::VolumeBackups;
use addax_api::system_restore::SystemRestoreState;
use addax_api::{Condition, ResourceExt, SystemBackup, Volume, condition};
use addax_proto::backup_v1 as pb;

use super::agent::{INTERRUPTED, SharedStore};
use super::manager::Disk;
use super::{BACKUP_JOB, Blocks, Cluster, RETAIN, SYSTEM_JOB, TARGET};
use crate::observed::{is_deleted, name, uid};
use crate::system::Document;

macro_rules! situations {
    ($($name:ident,)*) => {
        /// A situation that the generated histories must reach.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Reached { $($name,)* }

        impl Reached {
            pub const ALL: &[Self] = &[$(Self::$name,)*];
        }
    };
}

situations! {
    BackupNameReused,
    VolumeNameReused,
    ClockContradictsOrder,
    RestoredToNewVolume,
    RestoredInPlace,
    RestoreFailedInPlace,
    RestoreTorn,
    IncrementApplied,
    ActivatedAtNewerBackup,
    ActivatedByForce,
    FailedBack,
    StandbyStoppedByRival,
    StatusLostAfterHost,
    StandbyAdopted,
    BackedUpDuringPendingDeletion,
    DeletedByRetention,
    BlockRepaired,
    CorruptionReported,
    ImageRestored,
    SystemBackupCompleted,
    SystemBackupReusedBackup,
    SystemBackupExpired,
    SystemRestoreCompleted,
}

/// What a volume must hold when it admits a host.
#[derive(Clone, Debug)]
pub enum Promise {
    /// The volume stages an image, or its system backup did not cover it.
    Nothing,
    /// The request is ambiguous, so the volume never admits a host.
    Rejection,
    /// The contents of a new volume.
    Blank(Blocks),
    /// What a host has seen or written.
    Used(Blocks),
    /// The contents of the snapshot with this UUID, from which a backup was made.
    Backup(String),
    /// The newest backup of one volume, given the snapshots whose backups were stored at the time of the request.
    Newest(BTreeSet<String>),
    /// A backup of a volume that a standby volume follows.
    Standby(Following),
}

#[derive(Clone, Debug, Default)]
pub struct Following {
    /// UUIDs of the volumes that the operator has chosen, ending with the latest choice.
    pub volumes: Vec<String>,
    /// Whether the operator has ever requested an activation.
    pub is_activated: bool,
    /// The snapshots whose backups were stored when the operator requested an activation that reads the store.
    pub due: Option<BTreeSet<String>>,
}

/// A request to restore in place that may still overwrite the volume.
#[derive(Debug)]
pub struct Request {
    pub id: String,
    pub blocks: Blocks,
    /// The contents at the time of the request, unless a host or a loss of the status has followed.
    pub before: Option<Blocks>,
    /// Whether the controller has accepted or rejected the request. The next host makes it void.
    pub is_answered: bool,
}

/// What the oracle knows about a volume.
#[derive(Debug)]
pub struct Expectation {
    pub promise: Promise,
    pub requests: Vec<Request>,
    /// Whether the volume waits for its first restore, or a restore has ended midway.
    pub is_torn: bool,
}

impl Expectation {
    pub fn new(promise: Promise) -> Self {
        Self {
            is_torn: matches!(promise, Promise::Backup(_) | Promise::Newest(_) | Promise::Standby(_)),
            promise,
            requests: Vec::new(),
        }
    }

    /// Records that a host sees these contents, which makes the answered requests void.
    pub fn admit_host(&mut self, blocks: Blocks) {
        self.promise = Promise::Used(blocks);
        self.requests.retain(|request| !request.is_answered);
        self.requests.iter_mut().for_each(|request| request.before = None);
    }

    /// Takes into account that the operator's latest requests may have been lost with the API objects.
    pub fn lose_status(&mut self, volume: &Volume) {
        self.requests.iter_mut().for_each(|request| request.before = None);
        if let Promise::Standby(following) = &mut self.promise {
            following.due = None;
            let chosen = volume.spec.standby_source.as_ref().map_or(&following.volumes[0], |source| &source.volume_uid);
            if following.volumes.contains(chosen) {
                following.volumes.push(chosen.clone());
            }
        }
    }
}

/// A snapshot that was taken.
#[derive(Debug)]
pub struct Point {
    /// UUID of the volume.
    pub volume: String,
    /// The number of snapshots that were taken earlier.
    pub order: usize,
    pub blocks: Blocks,
    is_torn: bool,
}

/// A backup that was stored.
struct Stored {
    site: usize,
    volume: String,
    name: String,
    snapshot: String,
    taken_unix_ms: i64,
    is_present: bool,
}

/// A system backup that has not ended.
struct Pending {
    /// The number of snapshots at the time of the request.
    snapshots: usize,
    /// The number of lost blocks at that time.
    losses: usize,
    /// UUIDs of the volumes that have been usable ever since.
    volumes: BTreeSet<String>,
    /// IDs of the backups whose corruption the cluster knew at that time.
    corrupt: BTreeSet<String>,
}

#[derive(Default)]
pub struct Oracle {
    /// The snapshots, by UUID.
    pub points: BTreeMap<String, Point>,
    /// The snapshots whose backups the operator has deleted.
    pub doomed: BTreeSet<String>,
    /// The names of the encrypted backups, by volume. Neither cluster can read them.
    pub encrypted: BTreeMap<String, BTreeSet<String>>,
    /// The number of blocks that the store has lost.
    pub losses: usize,
    pub reached: BTreeSet<Reached>,
    /// All backups that were ever complete, by the ID that the store reported. The ID serves only as a handle.
    stored: BTreeMap<String, Stored>,
    /// For each restored volume, the volume whose backup it received.
    origins: BTreeMap<String, String>,
    /// The system backups, by UID. An entry is empty once its system backup has been checked.
    pending: BTreeMap<String, Option<Pending>>,
    /// For each cluster, the names of the system backups that its recurring job has stored, oldest first.
    uploads: [Vec<String>; 2],
    /// What each document promises for each volume.
    documents: BTreeMap<Vec<u8>, BTreeMap<String, Promise>>,
}

fn ready(conditions: &[Condition]) -> (&str, &str) {
    condition::get(conditions, CONDITION_READY)
        .map_or(("", ""), |ready| (ready.reason.as_str(), ready.message.as_str()))
}

/// Whether a message explains why a request waits although all faults have stopped.
fn explains(message: &str) -> bool {
    !message.is_empty() && !message.contains(INTERRUPTED)
}

impl Oracle {
    pub fn reach(&mut self, situation: Reached) {
        self.reached.insert(situation);
    }

    pub fn record_snapshot(&mut self, uuid: &str, disk: &Disk) {
        let order = self.points.len();
        let point = Point { volume: disk.uuid.clone(), order, blocks: disk.blocks, is_torn: disk.expected.is_torn };
        self.points.insert(uuid.to_owned(), point);
    }

    /// Whether the source of a volume has encrypted backups.
    pub fn has_hidden_source(&self, volume: &Volume) -> bool {
        volume.spec.from_backup.as_ref().is_some_and(|from| self.encrypted.contains_key(&from.volume))
    }

    /// The snapshots whose backups are in the store.
    pub fn present(&self) -> BTreeSet<String> {
        self.stored.values().filter(|stored| stored.is_present).map(|stored| stored.snapshot.clone()).collect()
    }

    /// The snapshots of the volume that were ever backed up.
    fn backups_of<'a>(&'a self, volume: &'a str) -> impl Iterator<Item = (&'a Stored, &'a Point)> {
        let all = self.stored.values().map(|stored| (stored, &self.points[&stored.snapshot]));
        all.filter(move |(_, point)| point.volume == volume)
    }

    /// The newest backup of the volume that has these contents.
    fn newest_with(&self, volume: &str, blocks: Blocks) -> Option<usize> {
        self.backups_of(volume).filter(|(_, point)| point.blocks == blocks).map(|(_, point)| point.order).max()
    }

    /// Whether the contents are a backup of the volume that is as new as each of the `due` ones that is still stored.
    fn is_newest(&self, volume: &str, blocks: Blocks, due: &BTreeSet<String>) -> bool {
        let required =
            self.backups_of(volume).filter(|(stored, _)| stored.is_present && due.contains(&stored.snapshot));
        let held = self.newest_with(volume, blocks);
        held.is_some() && held >= required.map(|(_, point)| point.order).max()
    }

    fn keeps(&self, promise: &Promise, blocks: Blocks) -> bool {
        match promise {
            Promise::Nothing => true,
            Promise::Rejection => false,
            Promise::Blank(promised) | Promise::Used(promised) => *promised == blocks,
            Promise::Backup(snapshot) => self.points[snapshot].blocks == blocks,
            Promise::Newest(due) => {
                self.points.values().any(|point| point.blocks == blocks && self.is_newest(&point.volume, blocks, due))
            }
            Promise::Standby(Following { volumes, due: Some(due), .. }) => {
                self.is_newest(volumes.last().unwrap(), blocks, due)
            }
            Promise::Standby(Following { volumes, is_activated, due: None }) => {
                *is_activated && volumes.iter().any(|volume| self.newest_with(volume, blocks).is_some())
            }
        }
    }

    /// Checks the contents of a volume that would admit a host.
    pub fn check_contents(&mut self, volume: &Volume, disk: &Disk) {
        let Expectation { promise, requests, .. } = &disk.expected;
        let blocks = disk.blocks;
        let is_kept = self.keeps(promise, blocks) || requests.iter().any(|request| request.blocks == blocks);
        let rule = if matches!(promise, Promise::Used(_)) && requests.is_empty() { 30 } else { 29 };
        assert!(
            is_kept,
            "rule {rule}: a usable volume has the wrong contents: {} {blocks:?} {:?}",
            name(volume),
            disk.expected
        );
        let status = volume.status.as_ref().and_then(|status| status.restore.as_deref());
        let latest = requests.last().zip(status).filter(|(request, status)| request.id == status.id);
        match latest.map(|(request, status)| (request, status.phase)) {
            Some((request, RestorePhase::Restored)) => {
                assert_eq!(blocks, request.blocks, "rule 29: a restore in place reports success");
                self.reach(Reached::RestoredInPlace);
            }
            Some((Request { before: Some(before), .. }, RestorePhase::Failed)) => {
                assert_eq!(blocks, *before, "a failed restore in place has changed the volume");
                self.reach(Reached::RestoreFailedInPlace);
            }
            _ => {}
        }
        match promise {
            Promise::Backup(_) => self.reach(Reached::RestoredToNewVolume),
            Promise::Standby(Following { volumes, due: Some(_), .. }) => {
                let followed = volumes.last().unwrap();
                self.origins.insert(disk.uuid.clone(), followed.clone());
                if self.origins.contains_key(followed) {
                    self.reach(Reached::FailedBack);
                }
                let first = volume.spec.from_backup.as_ref().and_then(|from| self.point_of(from));
                if first.is_some_and(|first| first.blocks != blocks) {
                    self.reach(Reached::ActivatedAtNewerBackup);
                }
            }
            Promise::Standby(Following { volumes, .. }) if volume.spec.standby == Some(Standby::ForceActivate) => {
                self.origins.insert(disk.uuid.clone(), volumes[0].clone());
                self.reach(Reached::ActivatedByForce);
            }
            _ => {}
        }
    }

    /// Checks the volumes and the system backups of a cluster.
    pub fn check_cluster(&mut self, cluster: &mut Cluster, store: &SharedStore) {
        let observed = &cluster.api.observed;
        for (volume, disk) in &mut cluster.disks {
            let Some(volume) = observed.volumes.get(volume) else { continue };
            if let Some(status) = volume.status.as_ref().and_then(|status| status.restore.as_deref()) {
                disk.expected.requests.iter_mut().for_each(|request| request.is_answered |= request.id == status.id);
                if !status.rival_volume_uids.is_empty() {
                    self.reach(Reached::StandbyStoppedByRival);
                }
            }
            if let Promise::Used(written) = disk.expected.promise {
                let is_kept = disk.blocks == written || !disk.expected.requests.is_empty();
                assert!(is_kept, "rule 30: a restore has overwritten the writes of a host to {}", name(volume));
            }
            if disk.is_usable(volume) {
                self.check_contents(volume, disk);
            } else {
                self.pending.values_mut().flatten().for_each(|pending| _ = pending.volumes.remove(&disk.uuid));
            }
        }
        for system in observed.system_backups.iter().filter(|system| system.spec.stored_name.is_empty()) {
            match system.status.as_ref().map(|status| status.state) {
                None => self.expect_system_backup(cluster, system),
                Some(BackupState::Completed) => self.check_system_backup(cluster, store, system),
                Some(_) => {}
            }
        }
        let mut statuses = observed.system_restores.iter().filter_map(|restore| restore.status.as_ref());
        if statuses.any(|status| status.state == SystemRestoreState::Completed && status.volumes > 0) {
            self.reach(Reached::SystemRestoreCompleted);
        }
    }

    /// Checks the backups that a job of the cluster has added to the store or removed from it.
    pub fn check_store(&mut self, site: usize, cluster: &Cluster, store: &SharedStore) {
        for (volume, info) in store.backups() {
            if self.stored.get(&info.id).is_none_or(|stored| !stored.is_present) {
                self.check_new_backup(site, cluster, store, volume, info);
            }
        }
        let is_gone = |id: &String| store.backups().all(|(_, info)| info.id != *id);
        let gone = self.stored.iter().filter(|(id, stored)| stored.is_present && is_gone(id));
        for id in gone.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.stored.get_mut(&id).unwrap().is_present = false;
            if !self.doomed.contains(&self.stored[&id].snapshot) {
                self.check_retention(site, cluster, store, &id);
            }
        }
    }

    fn check_new_backup(
        &mut self,
        site: usize,
        cluster: &Cluster,
        store: &SharedStore,
        volume: &str,
        info: &pb::BackupInfo,
    ) {
        let point = &self.points[&info.snapshot];
        assert!(!point.is_torn, "rule 31: a partly restored volume was backed up as {}", info.name);
        let restored = store.export(volume, &info.name).map_err(|error| error.to_string());
        assert_eq!(restored, Ok(point.blocks), "rule 31: a new backup does not restore: {}", info.name);
        for earlier in self.stored.values().filter(|earlier| earlier.volume == volume) {
            let is_own = self.points[&earlier.snapshot].volume == point.volume;
            let situations = [
                (earlier.name == info.name, Reached::BackupNameReused),
                (!is_own && earlier.site == site, Reached::VolumeNameReused),
                (is_own && earlier.taken_unix_ms > info.snapshot_created_unix_ms, Reached::ClockContradictsOrder),
            ];
            self.reached.extend(situations.into_iter().filter_map(|(holds, situation)| holds.then_some(situation)));
        }
        if cluster.api.observed.volumes.get(volume).is_some_and(Volume::is_deletion_pending) {
            self.reach(Reached::BackedUpDuringPendingDeletion);
        }
        let stored = Stored {
            site,
            volume: volume.to_owned(),
            name: info.name.clone(),
            snapshot: info.snapshot.clone(),
            taken_unix_ms: info.snapshot_created_unix_ms,
            is_present: true,
        };
        self.stored.insert(info.id.clone(), stored);
    }

    /// Checks the deletion of a backup that the operator has not deleted.
    fn check_retention(&mut self, site: usize, cluster: &Cluster, store: &SharedStore, id: &str) {
        let Stored { name, snapshot, site: maker, .. } = &self.stored[id];
        let retained = [(BACKUP_JOB, RETAIN), (SYSTEM_JOB, 1)].into_iter().find(|(job, _)| name.starts_with(job));
        let Some((_, retained)) = retained.filter(|_| *maker == site) else {
            panic!("rule 29: a backup was deleted without a request: {name}");
        };
        let point = &self.points[snapshot];
        let newer = self.backups_of(&point.volume).filter(|(_, other)| other.order > point.order).count();
        // A backup that was reported as failed does not count toward the retained ones, but may still be the newest.
        let has_failed =
            cluster.api.observed.backups.get(name).is_some_and(|found| found.state() == BackupState::Failed);
        assert!(
            newer >= if has_failed { 1 } else { retained },
            "rule 29: retention has deleted one of the newest backups of a volume: {name}"
        );
        let systems = cluster.api.observed.system_backups.iter().filter(|system| !is_deleted(*system));
        for info in systems.filter_map(|system| own_document(store, system)) {
            let refers = |promise: &Promise| matches!(promise, Promise::Backup(other) if other == snapshot);
            let is_needed = self.documents[&info.document].values().any(refers);
            assert!(
                !is_needed,
                "rule 29: retention has deleted a backup that a system backup needs: {name}, {}",
                info.name
            );
        }
        self.reach(Reached::DeletedByRetention);
    }

    pub fn record_upload(&mut self, site: usize, system: &str) {
        if system.starts_with(SYSTEM_JOB) && self.uploads[site].iter().all(|earlier| earlier != system) {
            self.uploads[site].push(system.to_owned());
        }
    }

    /// Checks the deletion of a stored system backup, which only retention requests.
    pub fn check_system_retention(&mut self, site: usize, system: &str) {
        let has_newer = self.uploads[site].split_last().is_some_and(|(_, older)| older.iter().any(|old| old == system));
        assert!(has_newer, "rule 29: retention has deleted the newest system backup, or a foreign one: {system}");
        self.reach(Reached::SystemBackupExpired);
    }

    /// The backup that a reference of the controller denotes.
    fn stored_of(&self, from: &BackupReference) -> Option<&Stored> {
        let by_name =
            |stored: &&Stored| stored.is_present && stored.volume == from.volume && stored.name == from.backup;
        self.stored.get(&from.id).or_else(|| self.stored.values().find(by_name))
    }

    fn point_of(&self, from: &BackupReference) -> Option<&Point> {
        self.stored_of(from).map(|stored| &self.points[&stored.snapshot])
    }

    /// Records what a system backup must cover, unless that is known.
    pub fn expect_system_backup(&mut self, cluster: &Cluster, system: &SystemBackup) {
        let observed = &cluster.api.observed;
        self.pending.entry(uid(system).to_owned()).or_insert_with(|| {
            let usable = observed.volumes.iter().filter(|volume| {
                let disk = cluster.disks.get(name(*volume));
                disk.is_some_and(|disk| disk.is_usable(volume) && !matches!(disk.expected.promise, Promise::Nothing))
            });
            let listed = observed.listings.get(TARGET).into_iter().flat_map(|listing| listing.volumes.values());
            let corrupt = listed.flat_map(|volume| &volume.backups).filter(|info| info.bad_blocks > 0);
            Some(Pending {
                snapshots: self.points.len(),
                losses: self.losses,
                volumes: usable.map(|volume| volume.uuid().to_owned()).collect(),
                corrupt: corrupt.map(|info| info.id.clone()).collect(),
            })
        });
    }

    /// Checks that a document refers to nothing but each volume's own data, and records what it promises.
    pub fn check_document(&mut self, cluster: &Cluster, info: &pb::SystemBackupInfo) {
        let mut promises = BTreeMap::new();
        for volume in Document::parse(&info.document).unwrap().volumes {
            let Some((from, disk)) = volume.spec.from_backup.as_ref().zip(cluster.disks.get(name(&volume))) else {
                continue;
            };
            let own = self.stored_of(from).filter(|stored| self.points[&stored.snapshot].volume == disk.uuid);
            let promise = match (own, &disk.expected.promise) {
                (Some(own), _) if volume.spec.standby.is_none() => Promise::Backup(own.snapshot.clone()),
                (_, Promise::Standby(following)) if volume.spec.standby.is_some() => {
                    Promise::Standby(Following { volumes: following.volumes.clone(), ..Following::default() })
                }
                (_, Promise::Backup(snapshot))
                    if self.stored_of(from).is_some_and(|found| found.snapshot == *snapshot) =>
                {
                    Promise::Backup(snapshot.clone())
                }
                (_, Promise::Newest(due))
                    if !disk.is_usable(cluster.api.observed.volumes.get(name(&volume)).unwrap()) =>
                {
                    Promise::Newest(due.clone())
                }
                // An adopted volume waits for the backup of its restore in place as it would for its first one.
                _ if disk
                    .expected
                    .requests
                    .iter()
                    .any(|request| self.point_of(from).is_some_and(|point| point.blocks == request.blocks)) =>
                {
                    Promise::Backup(self.stored_of(from).unwrap().snapshot.clone())
                }
                _ => panic!("rule 29: a system backup refers to another volume's data: {} {from:?}", name(&volume)),
            };
            promises.insert(name(&volume).to_owned(), promise);
        }
        self.documents.insert(info.document.clone(), promises);
    }

    /// Checks a system backup when it is first reported complete.
    fn check_system_backup(&mut self, cluster: &Cluster, store: &SharedStore, system: &SystemBackup) {
        let Some(pending) = self.pending.get_mut(uid(system)).and_then(Option::take) else { return };
        let (_, gaps) = ready(&system.status.as_ref().unwrap().conditions);
        let Some(info) = own_document(store, system).filter(|_| gaps.is_empty()) else { return };
        let document = Document::parse(&info.document).unwrap();
        for (volume, _) in cluster.disks.iter().filter(|(_, disk)| pending.volumes.contains(&disk.uuid)) {
            let entry = document.volumes.iter().find(|entry| name(*entry) == volume);
            let from = entry.and_then(|entry| entry.spec.from_backup.as_ref());
            let from = from.unwrap_or_else(|| panic!("rule 31: a complete system backup lacks volume {volume}"));
            let is_new = self.point_of(from).unwrap().order >= pending.snapshots;
            let is_current = is_new || system.spec.volume_backups != VolumeBackups::Always;
            assert!(is_current, "rule 29: a complete system backup has an old backup of volume {volume}");
            let is_corrupt = pending.corrupt.contains(&from.id) && pending.losses == self.losses;
            let is_lost = is_corrupt && store.export(&from.volume, &from.backup).is_err();
            assert!(!is_lost, "rule 31: a complete system backup refers to a corrupt backup of volume {volume}");
            self.reach(if is_new { Reached::SystemBackupCompleted } else { Reached::SystemBackupReusedBackup });
        }
        for image in document.backing_images.iter().filter(|_| pending.losses == self.losses) {
            let restored = store.export_image(&image.spec.source.backup.as_ref().unwrap().name).ok();
            let own = cluster.api.observed.backing_images.get(name(image)).and_then(|image| image.stored());
            let own = own.map(|own| cluster.images[&own.uuid]);
            assert_eq!(restored, own, "rule 31: the image of a complete system backup does not restore");
        }
    }

    /// What a system restore promises for a volume. It may substitute another backup of the same volume if it says so.
    pub fn promise_of_system_restore(
        &self,
        info: &pb::SystemBackupInfo,
        volume: &Volume,
        is_substituted: bool,
    ) -> Promise {
        match self.documents[&info.document].get(name(volume)) {
            Some(Promise::Backup(snapshot)) if is_substituted => {
                let substitute = &self.stored_of(volume.spec.from_backup.as_ref().unwrap()).unwrap().snapshot;
                let is_own = self.points[substitute].volume == self.points[snapshot].volume;
                assert!(is_own, "rule 29: a system restore substitutes the backup of another volume");
                Promise::Backup(substitute.clone())
            }
            promise => promise.cloned().unwrap_or(Promise::Nothing),
        }
    }

    /// Checks that the cluster's objects of a volume's backups say whether those restore. A verification has just ended.
    pub fn check_verified(&mut self, cluster: &Cluster, store: &SharedStore, volume: &str) {
        for backup in cluster.api.observed.backups.of(volume).filter(|backup| !is_deleted(*backup)) {
            let Some(status) = backup.status.as_ref().filter(|status| status.state == BackupState::Completed) else {
                continue;
            };
            if condition::is_true(&status.conditions, CONDITION_READY) {
                let restored = store.export(volume, &backup.location().backup).map_err(|error| error.to_string());
                let blocks = self.points[&status.snapshot_uuid].blocks;
                assert_eq!(restored, Ok(blocks), "rule 31: a verified backup does not restore: {}", name(backup));
            } else {
                self.reach(Reached::CorruptionReported);
            }
        }
    }

    /// Checks that every request of a cluster has ended or says why not. The cluster has just listed the store.
    pub fn check_settled(&self, cluster: &Cluster) {
        let observed = &cluster.api.observed;
        for backup in observed.backups.iter() {
            let (reason, message) = ready(backup.status.as_ref().map_or(&[][..], |status| &status.conditions));
            let has_ended =
                !is_deleted(backup) && !matches!(backup.state(), BackupState::Pending | BackupState::InProgress);
            let is_reported = explains(message) && reason != "Waiting";
            assert!(has_ended || is_reported, "a backup waits silently: {} {:?}", name(backup), backup.status);
            let has_drops = cluster.disks.get(&backup.spec.volume).is_some_and(|disk| !disk.dropped.is_empty());
            let is_repeatable = has_drops && backup.spec.snapshot.is_empty();
            let is_completed = backup.state() == BackupState::Completed;
            assert!(is_completed || !is_repeatable, "rule 41: a backup was not repeated after a drop: {message}");
        }
        for snapshot in observed.snapshots.iter().filter(|snapshot| snapshot.labels().contains_key(LABEL_SNAPSHOT_FOR))
        {
            assert!(!snapshot.is_dropped(), "rule 41: a dropped base remains: {}", name(snapshot));
            let is_idle = !observed.backups.of(&snapshot.spec.volume).any(crate::backups::is_unfinished);
            assert!(snapshot.spec.droppable || !is_idle, "rule 41: an idle base is guaranteed: {}", name(snapshot));
        }
        for system in observed.system_backups.iter() {
            let has_ended = !is_deleted(system) && !crate::recurring::is_unfinished(crate::system::state(system));
            assert!(has_ended, "a system backup does not end: {} {:?}", name(system), system.status);
        }
        for restore in observed.system_restores.iter() {
            let status = restore.status.clone().unwrap_or_default();
            let is_reported = status.state == SystemRestoreState::Completed || explains(ready(&status.conditions).1);
            assert!(is_reported, "a system restore waits silently: {status:?}");
        }
        for volume in observed.volumes.iter() {
            assert!(!volume.is_being_erased(), "a deleted volume remains: {}", name(volume));
            let disk = &cluster.disks[name(volume)];
            let status = volume.status.clone().unwrap_or_default();
            let is_running = status.recurring_jobs.values().any(|run| run.phase == JobPhase::Running);
            assert!(!is_running, "a recurring job does not end: {} {:?}", name(volume), status.recurring_jobs);
            let restore = status.restore.unwrap_or_default();
            let is_loading = disk.facts.loading.is_some();
            assert_eq!(volume.is_loading(), is_loading, "rule 30: the status contradicts the replica: {restore:?}");
            assert!(!is_loading || explains(&restore.error), "a load waits silently: {} {restore:?}", name(volume));
            match &disk.expected.promise {
                _ if disk.is_usable(volume) => {}
                Promise::Used(_) if !disk.expected.is_torn => {
                    panic!("rule 30: a volume with the writes of a host stays unusable: {} {restore:?}", name(volume));
                }
                _ if explains(&restore.error) => {}
                Promise::Standby(following) if volume.spec.standby == Some(Standby::Follow) => {
                    let is_current = self.is_newest(following.volumes.last().unwrap(), disk.blocks, &self.present())
                        && !self.has_hidden_source(volume);
                    assert!(is_current, "rule 29: a standby volume is behind and reports nothing: {restore:?}");
                }
                _ => panic!("a restore waits silently: {} {restore:?}", name(volume)),
            }
        }
    }
}

/// The stored document that the object has written.
fn own_document<'a>(store: &'a SharedStore, system: &SystemBackup) -> Option<&'a pb::SystemBackupInfo> {
    store.system_backups.get(name(system)).filter(|info| info.labels.values().any(|value| value == uid(system)))
}
