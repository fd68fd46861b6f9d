//! The steps of a history: what the operator, the hosts and the environment do.
//!
//! The operator acts as the command line does, and each request is recorded with the oracle. A step whose command would
//! be refused does nothing, so every subsequence of a history is a history.

use std::cmp::Reverse;

use addax_api::backup::{BackupState, patch_to_delete_data};
use addax_api::backup_backing_image::restored_name;
use addax_api::backup_volume::BackupVerifyRequest;
use addax_api::history::History;
use addax_api::restore::{BackupReference, ImportSource, RestoreRequest, Standby};
use addax_api::system_backup::VolumeBackups;
use addax_api::volume::{DEFAULT_SECTOR_SIZE, Robustness};
use addax_api::volume_attachment::TICKET_CLI;
use addax_api::{
    BackingImage, Backup, BackupBackingImage, BackupBackingImageSpec, BackupSpec, BackupTarget, BackupVolume, MIB,
    RecurringJob, ResourceExt, Snapshot, SystemBackup, SystemBackupSpec, SystemRestore, Time, Volume, VolumeAttachment,
    VolumeSpec,
};
use jiff::SignedDuration;
use serde_json::{Value, json};

use super::loading::IMPORTED;
use super::manager::{Disk, Engine};
use super::oracle::{Following, Oracle, Promise, Reached, Request};
use super::{BACKUP_JOB, BLOCKS, Blocks, Cluster, NODE, SYSTEM_JOB, TARGET, World};
use crate::observed::{is_deleted, name};
use crate::plan::{Action, after, plan};
use crate::store::everything;

/// The name of a volume, of a backup or of a system backup. There are few, so they are reused.
pub type Name = &'static str;
/// A completed backup, by its position among a cluster's objects from the newest snapshot to the oldest.
pub type Age = usize;

/// The backing image of each cluster. The images of the two clusters differ, unless one was restored from the other.
const IMAGE: &str = "base";

/// An operation in the cluster with this index, and the time until the next step.
pub type Step = (usize, Operation, Pace);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// The clusters run until they are idle, and through their shortest retries.
    Settle,
    Ticks(u32),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Create(Name),
    CreateOnImage(Name),
    /// A host writes this many blocks from this index on. It attaches and detaches the volume if necessary.
    Write(Name, usize, usize),
    /// A host deallocates a block.
    Trim(Name, usize),
    /// A host attaches the volume as soon as possible, and stays.
    Attach(Name),
    Detach(Name),
    /// The Volume is deleted, which is pending if it is in use. A second deletion confirms the first.
    Delete(Name),
    DeleteSnapshots(Name),
    /// The volume's disk drops its droppable snapshots.
    DropSnapshots(Name),
    /// The disk of the next backup drops its droppable snapshots after this many reads.
    DropWhileReading(usize),
    /// A backup with this name, or with a new name if it is empty.
    BackUp(Name, Name),
    /// A backup with this name, through a second target that has the same URL and a key.
    BackUpEncrypted(Name, Name),
    DeleteBackup(Age),
    BackUpImage,
    Restore(Name, Age),
    /// A manifest names the backup, but not its identity.
    RestoreByName(Name, Age),
    /// A manifest asks for the newest backup under the second name, without any identity and without a backing image.
    RestoreNewest(Name, Name),
    RestoreInstantly(Name, Age),
    Import(Name),
    /// The imported disk moves to another address.
    MoveSource,
    /// The imported disk no longer matches the evidence of the loads.
    DoubtSource,
    /// The operator sets the present address of the imported disk, and accepts this fingerprint.
    SetSource(Name, &'static str),
    AbandonSource(Name),
    /// The operator sets `spec.forceAbandon`.
    ForceAbandon(Name),
    /// Loads lose or regain the credentials of the target.
    LoseCredentials(bool),
    /// Loads stop or resume copying.
    StallSource(bool),
    /// Loads find this block of their source corrupt.
    CorruptSource(usize),
    /// Loads stop or resume writing.
    FillDisk(bool),
    SuspendTarget(bool),
    /// The target gets this bandwidth limit.
    LimitTarget(u32),
    /// The volume's engine is lost, and another one opens the volume.
    FailOver(Name),
    DeleteTarget,
    RestoreInPlace(Name, Age),
    CancelRestore(Name),
    CreateStandby(Name, Age),
    Follow(Name, Age),
    Activate(Name),
    ForceActivate(Name),
    /// Until the faults stop, the volume takes no snapshots, and reports this robustness.
    StallSnapshots(Name, Robustness),
    RunBackupJob,
    RunSystemJob,
    BackUpSystem(VolumeBackups),
    /// Restores the system backup at this position among the objects.
    RestoreSystem(usize),
    /// Lists the store, verifies the backups of a volume, and waits for the result.
    Verify(Name),
    ListStore,
    Wait(i64),
    /// The cluster's clock is changed by this many hours.
    Skew(i64),
    LoseBlock(usize),
    LoseImageBlock(usize),
    CorruptImages,
    MakeTargetReadOnly,
    /// The cluster's listings become empty, or complete again.
    UnmountStore(bool),
    /// The cluster loses access to the directory of the encrypted backups.
    LimitCredentials,
    /// The controller is killed after this many more actions.
    Restart(usize),
    /// The next job that transfers or changes data fails after this many requests to the store.
    Interrupt(usize),
    SaveObjects,
    /// The API objects return to their saved state.
    RollBack,
    /// The API objects are created again from their manifests, without status and with new UIDs.
    LoseStatus,
    /// The API objects are lost, and the volumes are adopted.
    LoseObjects,
}

impl Cluster {
    fn volume(&self, volume: &str) -> Option<Volume> {
        self.api.observed.volumes.get(volume).filter(|volume| !volume.is_being_erased()).cloned()
    }

    fn completed_backups(&self) -> impl Iterator<Item = &Backup> {
        self.api
            .observed
            .backups
            .iter()
            .filter(|backup| backup.state() == BackupState::Completed && !is_deleted(*backup))
    }

    /// The object of a backup, and the UUID of the snapshot that it shows.
    fn backup(&self, age: Age, oracle: &Oracle) -> Option<(Backup, String)> {
        let snapshot = |backup: &Backup| backup.status.as_ref().unwrap().snapshot_uuid.clone();
        let mut backups: Vec<&Backup> = self.completed_backups().collect();
        backups.sort_by_key(|backup| Reverse(oracle.points[&snapshot(backup)].order));
        let backup = backups[age.checked_rem(backups.len())?];
        Some((backup.clone(), snapshot(backup)))
    }

    fn create_volume(&mut self, volume: &str, spec: VolumeSpec, promise: Promise) {
        let mut object = Volume::new(volume, VolumeSpec { sector_size: DEFAULT_SECTOR_SIZE, ..spec });
        object.finalizers_mut().push(addax_api::FINALIZER.to_owned());
        if self.api.create(object) {
            let uuid = self.api.observed.volumes.get(volume).unwrap().uuid();
            self.disks.insert(volume.to_owned(), Disk::new(uuid, promise));
        }
    }

    fn restore(&mut self, volume: &str, age: Age, standby: Option<Standby>, oracle: &Oracle) -> Option<()> {
        let (backup, snapshot) = self.backup(age, oracle)?;
        let volumes = vec![oracle.points[&snapshot].volume.clone()];
        let promise = match standby {
            Some(_) => Promise::Standby(Following { volumes, ..Following::default() }),
            None => Promise::Backup(snapshot),
        };
        let backing_image = restored_name(&backup.status.as_ref()?.backing_image);
        let from_backup = Some(backup.reference());
        self.create_volume(
            volume,
            VolumeSpec { from_backup, standby, backing_image, ..VolumeSpec::with_size(MIB) },
            promise,
        );
        Some(())
    }

    fn has_host(&self, volume: &str) -> bool {
        self.api.observed.attachments.get(volume).is_some_and(|found| found.spec.tickets.contains_key(TICKET_CLI))
    }

    fn set_host(&mut self, volume: &str, is_wanted: bool, oracle: &mut Oracle) {
        let ticket = if is_wanted { json!({"type": "api", "nodeID": NODE}) } else { Value::Null };
        self.api.patch::<VolumeAttachment>(volume, &json!({"spec": {"tickets": {TICKET_CLI: ticket}}}));
        self.manage_volume(volume, oracle);
    }

    fn write(&mut self, volume: &str, oracle: &mut Oracle, write: impl FnOnce(&mut Blocks)) {
        let had_host = self.has_host(volume);
        self.set_host(volume, true, oracle);
        if let Some(disk) = self.disks.get_mut(volume).filter(|disk| disk.engine == Engine::WithHosts) {
            let before = disk.blocks;
            write(&mut disk.blocks);
            let after = disk.blocks;
            (0..BLOCKS).filter(|index| before[*index] != after[*index]).for_each(|index| disk.commit_block(index, 0));
            disk.expected.promise = Promise::Used(disk.blocks);
        }
        self.set_host(volume, had_host, oracle);
    }

    /// What the operator expects of a standby volume whose activation has not completed, unless hosts have used it.
    fn following(&mut self, volume: &str) -> Option<&mut Following> {
        self.volume(volume).filter(Volume::is_standby)?;
        match &mut self.disks.get_mut(volume)?.expected.promise {
            Promise::Standby(following) => Some(following),
            _ => None,
        }
    }

    fn follow(&mut self, volume: &str, age: Age, oracle: &Oracle) -> Option<()> {
        let (backup, snapshot) = self.backup(age, oracle)?;
        self.volume(volume)?.spec.from_backup.filter(|from| from.volume == backup.spec.volume)?;
        self.following(volume)?.volumes.push(oracle.points[&snapshot].volume.clone());
        let namesakes = self.completed_backups().filter(|other| other.spec.volume == backup.spec.volume);
        let source = namesakes.filter_map(Backup::history_entry).collect::<History<_>>().choose(backup.volume_uid());
        self.api.edit(volume, |volume: &mut Volume| volume.spec.standby_source = Some(Box::new(source)));
        Some(())
    }

    fn activate(&mut self, volume: &str, mode: Standby, oracle: &Oracle) -> Option<()> {
        let found = self.volume(volume).filter(Volume::is_standby)?;
        let must_wait = mode == Standby::Activate && oracle.has_hidden_source(&found);
        if mode == Standby::ForceActivate {
            found.status?.restore.filter(|restore| !restore.restored_backup.is_empty())?;
        }
        if let Some(following) = self.following(volume).filter(|_| !must_wait) {
            following.is_activated = true;
            following.due = (mode == Standby::Activate).then(|| oracle.present());
        }
        self.api.edit(volume, |volume: &mut Volume| volume.spec.standby = Some(mode));
        Some(())
    }

    fn restore_in_place(&mut self, volume: &str, age: Age, oracle: &Oracle) -> Option<()> {
        let (backup, snapshot) = self.backup(age, oracle)?;
        let found = self.volume(volume).filter(|found| !found.is_restoring() && !self.has_host(volume))?;
        let id = self.api.uuid();
        let disk = self.disks.get_mut(volume)?;
        let before = disk.is_usable(&found).then_some(disk.blocks);
        let blocks = oracle.points[&snapshot].blocks;
        disk.expected.requests.push(Request { id: id.clone(), blocks, before, is_answered: false });
        let request = RestoreRequest {
            id,
            from: backup.reference(),
            not_after: Time(after(self.api.time().0, 600)),
            droppable: false,
        };
        self.api.edit(volume, |volume: &mut Volume| volume.spec.restore = Some(request));
        Some(())
    }

    fn run_job(&mut self, job: &str) {
        let now = self.api.time();
        self.api.edit(job, |job: &mut RecurringJob| {
            let status = job.status.get_or_insert_default();
            status.run += 1;
            status.next_schedule_time = Some(Time(after(now.0, 3600)));
            status.last_start_time = Some(now);
        });
    }

    fn list_store(&mut self) {
        let request = self.api.uuid();
        self.api.edit(TARGET, |target: &mut BackupTarget| {
            *target.metadata.generation.get_or_insert_default() += 1;
            target.spec.sync = request;
        });
    }

    /// Creates the objects again that an operator keeps as manifests. The other kinds of backups are lost.
    fn lose_status(&mut self, kinds: &[&str]) -> usize {
        let mut objects = self.api.save();
        objects.retain_mut(|object| {
            let kind = object["kind"].as_str().unwrap().to_owned();
            let name = object["metadata"]["name"].as_str().unwrap().to_owned();
            let is_wanted = kinds.contains(&&*kind) || ["BackupTarget", "RecurringJob"].contains(&&*kind);
            if !is_wanted || name.starts_with("import-") || !object["metadata"]["deletionTimestamp"].is_null() {
                return ["Node", "InstanceManager"].contains(&&*kind);
            }
            let uid = self.api.uuid();
            if let Some(disk) =
                self.disks.get_mut(&name).filter(|_| kind == "Volume" && object["spec"]["adoption"].is_null())
            {
                disk.uuid.clone_from(&uid);
            }
            let labels = object["metadata"]["labels"].take();
            object["metadata"] =
                json!({"name": name, "labels": labels, "uid": uid, "creationTimestamp": self.api.time()});
            object["status"] = Value::Null;
            true
        });
        self.replace_objects(objects)
    }
}

impl World {
    /// Runs the steps of a history.
    pub(super) fn perform(&mut self, history: &[Step]) {
        for (index, (site, operation, pace)) in history.iter().enumerate() {
            self.trace(*site, || format!("==== {operation:?}, {pace:?}"));
            // The number of a step is the byte that it writes, so no two writes are alike.
            self.apply(*site, *operation, u8::try_from(index + 1).unwrap());
            match pace {
                Pace::Settle => self.run_for(8),
                Pace::Ticks(count) => (0..*count).for_each(|_| self.tick()),
            }
        }
    }

    /// Runs a history, stops the faults, and checks that the clusters settle.
    pub(super) fn live_through(&mut self, history: &[Step]) {
        self.perform(history);
        self.trace(0, || "==== The faults stop.".to_owned());
        self.clusters.iter_mut().flat_map(|cluster| cluster.disks.values_mut()).for_each(|disk| disk.stuck = None);
        self.clusters.iter_mut().for_each(|cluster| cluster.interruption = None);
        self.clusters.iter_mut().for_each(|cluster| cluster.is_source_stalled = false);
        for cluster in &mut self.clusters {
            cluster.hindrance = None;
            cluster.reads_until_drop = None;
            cluster.corrupt_block = None;
            cluster.lacks_credentials = false;
            cluster.is_disk_full = false;
            cluster.api.edit(TARGET, |target: &mut BackupTarget| target.spec.suspend = false);
        }
        for _ in 0..2 {
            self.clusters.iter_mut().for_each(Cluster::list_store);
            self.run_for(65);
        }
        for cluster in &self.clusters {
            self.oracle.check_settled(cluster);
            let observed = &cluster.api.observed;
            // The time of the last tick in which the controller acted, so that no timer is due.
            let now = cluster.api.now - SignedDuration::from_secs(1);
            for key in everything(observed) {
                let actions = plan(observed, &key, now).actions;
                let missed = actions.iter().find(|action| !matches!(action, Action::Event { .. }));
                assert!(missed.is_none(), "no change has woken {key:?}: {missed:?}");
            }
        }
    }

    fn apply(&mut self, site: usize, operation: Operation, stamp: u8) -> Option<()> {
        let cluster = &mut self.clusters[site];
        let oracle = &mut self.oracle;
        match operation {
            Operation::Create(volume) => {
                cluster.create_volume(volume, VolumeSpec::with_size(MIB), Promise::Blank(Blocks::default()));
            }
            Operation::CreateOnImage(volume) => {
                if cluster.api.create_json::<BackingImage>(IMAGE, json!({"spec": {"source": {"volume": "template"}}})) {
                    cluster.complete_image(IMAGE, std::array::from_fn(|index| stamp * u8::from(index < BLOCKS / 2)));
                }
                let blocks = cluster.images[&cluster.api.observed.backing_images.get(IMAGE)?.stored()?.uuid];
                let spec = VolumeSpec { backing_image: IMAGE.to_owned(), ..VolumeSpec::with_size(MIB) };
                cluster.create_volume(volume, spec, Promise::Blank(blocks));
            }
            Operation::Write(volume, first, count) => cluster.write(volume, oracle, |blocks| {
                // Equal blocks would share one file in the store.
                (first..first + count).for_each(|index| blocks[index % BLOCKS] = stamp + 128 * (index as u8 % 2));
            }),
            Operation::Trim(volume, index) => cluster.write(volume, oracle, |blocks| blocks[index % BLOCKS] = 0),
            Operation::Attach(volume) => cluster.set_host(volume, true, oracle),
            Operation::Detach(volume) => cluster.set_host(volume, false, oracle),
            Operation::Delete(volume) => {
                if cluster.volume(volume)?.is_deletion_pending() {
                    cluster
                        .api
                        .edit(volume, |volume: &mut Volume| volume.status.get_or_insert_default().in_use = false);
                }
                cluster.manage_volume(volume, oracle);
                cluster.api.delete::<Volume>(volume);
            }
            Operation::DeleteSnapshots(volume) => {
                let snapshots: Vec<String> =
                    cluster.api.observed.snapshots.of(volume).map(ResourceExt::name_any).collect();
                snapshots.iter().for_each(|snapshot| _ = cluster.api.delete::<Snapshot>(snapshot));
            }
            Operation::DropSnapshots(volume) => _ = cluster.drop_snapshots(volume),
            Operation::DropWhileReading(reads) => cluster.reads_until_drop = Some(reads),
            Operation::BackUp(volume, backup) => {
                cluster.volume(volume)?;
                let backup = if backup.is_empty() { format!("backup-{stamp}") } else { backup.to_owned() };
                cluster.api.create(Backup::new(&backup, BackupSpec::new(volume, TARGET)));
            }
            Operation::BackUpEncrypted(volume, backup) => {
                self.store.back_up_encrypted(volume, backup, cluster.disks.get(volume)?.blocks);
                oracle.encrypted.entry(volume.to_owned()).or_default().insert(backup.to_owned());
            }
            Operation::DeleteBackup(age) => {
                let (backup, snapshot) = cluster.backup(age, oracle)?;
                oracle.doomed.insert(snapshot);
                cluster.api.patch::<Backup>(name(&backup), &patch_to_delete_data(&backup));
                cluster.api.delete::<Backup>(name(&backup));
            }
            Operation::BackUpImage => {
                cluster.api.observed.backing_images.get(IMAGE)?.stored()?;
                let spec = BackupBackingImageSpec::new(IMAGE, TARGET);
                cluster.api.create(BackupBackingImage::new(&format!("image-{stamp}"), spec));
            }
            Operation::Restore(volume, age) => cluster.restore(volume, age, None, oracle)?,
            Operation::RestoreByName(volume, age) => {
                let (backup, snapshot) = cluster.backup(age, oracle)?;
                let from = backup.location();
                let is_ambiguous = oracle.encrypted.get(&from.volume).is_some_and(|names| names.contains(&from.backup));
                let promise = if is_ambiguous { Promise::Rejection } else { Promise::Backup(snapshot) };
                let spec = VolumeSpec { from_backup: Some(from), ..VolumeSpec::with_size(MIB) };
                cluster.create_volume(volume, spec, promise);
            }
            Operation::RestoreNewest(volume, stored) => {
                let from = BackupReference {
                    backup_target: TARGET.to_owned(),
                    volume: stored.to_owned(),
                    ..Default::default()
                };
                let spec = VolumeSpec { from_backup: Some(from), ..VolumeSpec::with_size(MIB) };
                let is_hidden = oracle.encrypted.contains_key(stored);
                let promise = if is_hidden { Promise::Rejection } else { Promise::Newest(oracle.present()) };
                cluster.create_volume(volume, spec, promise);
            }
            Operation::RestoreInstantly(volume, age) => {
                let (backup, snapshot) = cluster.backup(age, oracle)?;
                let from_backup = Some(backup.reference());
                let spec = VolumeSpec { from_backup, instant_restore: true, ..VolumeSpec::with_size(MIB) };
                cluster.create_volume(volume, spec, Promise::Backup(snapshot));
            }
            Operation::Import(volume) => {
                let source = ImportSource { url: cluster.source_url().to_owned(), ..ImportSource::default() };
                let spec = VolumeSpec { import_from: Some(source.into()), ..VolumeSpec::with_size(MIB) };
                cluster.create_volume(volume, spec, Promise::Blank(IMPORTED));
            }
            Operation::AbandonSource(volume) => {
                let uuid = cluster.volume(volume).filter(Volume::is_loading)?.uuid().to_owned();
                cluster.api.edit(volume, |volume: &mut Volume| volume.spec.abandon_source = uuid);
            }
            Operation::ForceAbandon(volume) => {
                cluster.volume(volume).filter(Volume::is_loading)?;
                cluster.api.edit(volume, |volume: &mut Volume| volume.spec.force_abandon = true);
            }
            Operation::LoseCredentials(are_lost) => cluster.lacks_credentials = are_lost,
            Operation::MoveSource => cluster.has_source_moved = true,
            Operation::DoubtSource => cluster.is_source_in_doubt = true,
            Operation::SetSource(volume, accepted) => {
                let url = cluster.source_url().to_owned();
                let source = ImportSource { url, accepted_fingerprint: accepted.to_owned(), ..ImportSource::default() };
                cluster.api.edit(volume, |volume: &mut Volume| volume.spec.import_from = Some(source.into()));
            }
            Operation::StallSource(is_stalled) => cluster.is_source_stalled = is_stalled,
            Operation::CorruptSource(index) => cluster.corrupt_block = Some(index),
            Operation::FillDisk(is_full) => cluster.is_disk_full = is_full,
            Operation::SuspendTarget(suspend) => {
                cluster.api.edit(TARGET, |target: &mut BackupTarget| target.spec.suspend = suspend);
            }
            Operation::LimitTarget(limit) => {
                cluster.api.edit(TARGET, |target: &mut BackupTarget| target.spec.mib_per_second = limit);
            }
            Operation::FailOver(volume) => {
                cluster.disks.get_mut(volume)?.engine = Engine::Closed;
                cluster.manage_volume(volume, oracle);
            }
            Operation::DeleteTarget => _ = cluster.api.delete::<BackupTarget>(TARGET),
            Operation::RestoreInPlace(volume, age) => cluster.restore_in_place(volume, age, oracle)?,
            Operation::CancelRestore(volume) => {
                cluster.api.edit(volume, |volume: &mut Volume| volume.spec.restore = None);
            }
            Operation::CreateStandby(volume, age) => cluster.restore(volume, age, Some(Standby::Follow), oracle)?,
            Operation::Follow(volume, age) => cluster.follow(volume, age, oracle)?,
            Operation::Activate(volume) => cluster.activate(volume, Standby::Activate, oracle)?,
            Operation::ForceActivate(volume) => cluster.activate(volume, Standby::ForceActivate, oracle)?,
            Operation::StallSnapshots(volume, robustness) => cluster.disks.get_mut(volume)?.stuck = Some(robustness),
            Operation::RunBackupJob => cluster.run_job(BACKUP_JOB),
            Operation::RunSystemJob => cluster.run_job(SYSTEM_JOB),
            Operation::BackUpSystem(volume_backups) => {
                let system = format!("cluster-{stamp}");
                let spec = SystemBackupSpec { backup_target: TARGET.to_owned(), volume_backups, ..Default::default() };
                cluster.api.create(SystemBackup::new(&system, spec));
                oracle.expect_system_backup(cluster, cluster.api.observed.system_backups.get(&system)?);
            }
            Operation::RestoreSystem(position) => {
                let systems: Vec<&SystemBackup> = cluster.api.observed.system_backups.iter().collect();
                let spec = json!({"systemBackup": name(systems[position.checked_rem(systems.len())?])});
                cluster.api.create_json::<SystemRestore>(&format!("restore-{stamp}"), json!({ "spec": spec }));
            }
            Operation::Verify(volume) => self.verify(site, volume)?,
            Operation::ListStore => cluster.list_store(),
            Operation::Wait(seconds) => self.run_for(seconds),
            Operation::Skew(hours) => {
                cluster.api.now += SignedDuration::from_hours(hours);
                cluster.api.observed.set_time(cluster.api.now);
            }
            Operation::LoseBlock(choice) => oracle.losses += usize::from(self.store.lose_block("/volumes/", choice)),
            Operation::LoseImageBlock(choice) => {
                oracle.losses += usize::from(self.store.lose_block("/backing-images/", choice));
            }
            Operation::MakeTargetReadOnly => {
                cluster.api.edit(TARGET, |target: &mut BackupTarget| target.spec.read_only = true);
            }
            Operation::UnmountStore(is_unmounted) => cluster.is_store_unmounted = is_unmounted,
            Operation::LimitCredentials => cluster.has_limited_credentials = true,
            Operation::CorruptImages => {
                self.store.corrupt_images();
                oracle.losses += 1;
            }
            Operation::Restart(actions) => {
                self.reconcile(site, actions);
                self.clusters[site].restart();
            }
            Operation::Interrupt(requests) => cluster.interruption = Some(requests),
            Operation::SaveObjects => cluster.saved = Some(cluster.api.save()),
            Operation::RollBack | Operation::LoseStatus | Operation::LoseObjects => {
                let adopted = match operation {
                    Operation::RollBack => cluster.replace_objects(cluster.saved.clone()?),
                    Operation::LoseStatus => cluster.lose_status(&["Volume", "Backup"]),
                    _ => cluster.lose_status(&[]),
                };
                for volume in cluster.api.observed.volumes.iter().filter(|volume| volume.is_restoring()) {
                    match cluster.disks[name(volume)].expected.promise {
                        Promise::Used(_) => oracle.reach(Reached::StatusLostAfterHost),
                        Promise::Standby(_) if adopted > 0 => oracle.reach(Reached::StandbyAdopted),
                        _ => {}
                    }
                }
            }
        }
        Some(())
    }

    fn verify(&mut self, site: usize, volume: &str) -> Option<()> {
        self.run_for(8);
        self.clusters[site].list_store();
        self.run_for(0);
        let api = &mut self.clusters[site].api;
        let stored = api.observed.backup_volumes.of(volume).next()?.name_any();
        let id = api.uuid();
        let request = BackupVerifyRequest { id: id.clone(), backup: String::new() };
        api.edit(&stored, |stored: &mut BackupVolume| stored.spec.verify = Some(request));
        let before = self.oracle.present();
        self.run_for(0);
        let cluster = &self.clusters[site];
        let result = cluster.api.observed.backup_volumes.get(&stored)?.status.as_ref()?.verify.as_ref()?;
        if result.id == id && result.finished && result.error.is_empty() && before == self.oracle.present() {
            self.oracle.check_verified(cluster, &self.store, volume);
        }
        Some(())
    }
}
