//! The shared store, and the jobs that the agents of a simulated cluster run on it.
//!
//! Each job makes the same calls to [`Store`] and to the volume's facts as the agent's job of the same name. A job runs
//! within one tick, but can be interrupted at any request. System backups are kept in a map instead of the target.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use addax_api::facts::PartialRestore;
use addax_api::system_restore::SystemRestoreState;
use addax_api::{SystemRestore, condition};
use addax_backup_store::testing::{Fault, MemoryTarget, MemoryVolume, Method};
use addax_backup_store::{
    Ancestor, BackingImageInfo, BackingImageReference, BackupInfo, BackupRequest, BackupState, Compression, Error,
    Image, Mode, Options, Source, Store, Target, Transfer,
};
use addax_proto::backup_v1 as pb;
use jiff::Timestamp;
use pb::job::Task;
use pb::restore_task::Contents;
use tokio::runtime::{Builder, Runtime};
use tonic::{Code, Status};

use super::drops::DroppedSource;
use super::manager::{Disk, Engine};
use super::oracle::{Oracle, Reached};
use super::{BLOCK_BYTES, BLOCKS, Blocks, Cluster, TARGET, World};
use crate::job::Outcome;
use crate::observed::name;
use crate::plan::Key;
use crate::system::{Document, choose_backup, is_namesake};

/// The message of a job that was interrupted on purpose.
pub const INTERRUPTED: &str = "the connection to the agent was lost";

thread_local! {
    /// The clock of the cluster whose job runs.
    static CLOCK: Cell<Timestamp> = const { Cell::new(Timestamp::UNIX_EPOCH) };
}

/// The store, and a current listing of it.
pub struct SharedStore {
    runtime: Rc<Runtime>,
    target: Arc<MemoryTarget>,
    pub volumes: BTreeMap<String, pb::VolumeInfo>,
    images: Vec<pb::ImageBackupInfo>,
    pub system_backups: BTreeMap<String, pb::SystemBackupInfo>,
}

fn client(target: &Arc<MemoryTarget>, read_only: bool) -> Store {
    let options = Options { attempts: 1, concurrency: 1, read_only, clock: || CLOCK.get(), ..Options::default() };
    Store::new(target.clone(), options)
}

fn bytes_of(blocks: &[u8]) -> Vec<u8> {
    blocks.iter().map(|byte| vec![*byte; BLOCK_BYTES]).collect::<Vec<_>>().concat()
}

fn blocks_of(volume: &MemoryVolume) -> Blocks {
    let mut bytes = volume.content();
    bytes.resize(BLOCKS * BLOCK_BYTES, 0);
    let blocks: Blocks = std::array::from_fn(|index| bytes[index * BLOCK_BYTES]);
    assert!(bytes == bytes_of(&blocks), "a block holds a mixture of two writes");
    blocks
}

impl SharedStore {
    pub fn new() -> Self {
        let runtime = Rc::new(Builder::new_current_thread().enable_time().start_paused(true).build().unwrap());
        let target = runtime.block_on(async { MemoryTarget::new() });
        Self { runtime, target, volumes: BTreeMap::new(), images: Vec::new(), system_backups: BTreeMap::new() }
    }

    /// The complete backups, each with the name of its volume.
    pub fn backups(&self) -> impl Iterator<Item = (&str, &pb::BackupInfo)> {
        let all = self.volumes.values().flat_map(|volume| volume.backups.iter().map(|info| (&*volume.name, info)));
        all.filter(|(_, info)| info.complete)
    }

    /// Restores a backup with nothing but the store, as a new cluster would.
    pub fn export(&self, volume: &str, backup: &str) -> Result<Blocks, Error> {
        let store = client(&self.target.client(), true);
        self.runtime.block_on(async {
            let image = store.image(volume, backup).await?;
            let file = store.raw_backing_image_of(&image).await?;
            let sink = MemoryVolume::new(vec![0; BLOCKS * BLOCK_BYTES]);
            let below = file.as_ref().map(|file| file as &dyn Source);
            store.restore(&image, below, &sink, Mode::Compare, false, &Transfer::default()).await?;
            Ok(blocks_of(&sink))
        })
    }

    /// Reads a stored backing image.
    pub fn export_image(&self, image: &str) -> Result<Blocks, Error> {
        let store = client(&self.target.client(), true);
        self.runtime.block_on(async { Ok(download_image(&store, image).await?.1) })
    }

    /// Deletes one block file whose key contains `directory`. Returns false if there is none.
    pub fn lose_block(&mut self, directory: &str, choice: usize) -> bool {
        let mut keys = self.target.keys(".blk");
        keys.retain(|key| key.contains(directory));
        let key = choice.checked_rem(keys.len()).map(|index| &keys[index]);
        key.map(|key| self.runtime.block_on(self.target.delete(key)).unwrap()).is_some()
    }

    /// Overwrites the blocks of the backing images, which only a download notices.
    pub fn corrupt_images(&self) {
        for key in self.target.keys(".blk").iter().filter(|key| key.contains("/backing-images/")) {
            self.runtime.block_on(self.target.put(key, "corrupt".into())).unwrap();
        }
    }

    /// Stores a backup through a second target, which has the same URL and a key.
    pub fn back_up_encrypted(&mut self, volume: &str, backup: &str, blocks: Blocks) {
        let store = client(&self.target.client(), false).with_key("01".repeat(32).parse().unwrap());
        let request = BackupRequest { block_size: BLOCK_BYTES as u64, ..BackupRequest::new(volume, backup, backup) };
        let source = MemoryVolume::new(bytes_of(&blocks));
        let runtime = self.runtime.clone();
        runtime.block_on(Box::pin(store.backup(&request, &source, &Transfer::default()))).unwrap();
        runtime.block_on(self.refresh(&[format!("/{volume}/")])).unwrap();
    }

    /// Lists again whatever the writes to these keys may have changed.
    async fn refresh(&mut self, keys: &[String]) -> Result<(), Error> {
        let store = client(&self.target.client(), true);
        let has_changed = |directory: &str| keys.iter().any(|key| key.contains(&format!("/{directory}/")));
        if has_changed("backing-images") {
            self.images.clear();
            for name in store.list_backing_images().await? {
                let file = store.backing_image(&name).await?;
                self.images.push(match file.known_bad_blocks().await? {
                    0 => describe_image(file.info().clone()),
                    bad => pb::ImageBackupInfo { name, error: format!("{bad} blocks are bad"), ..Default::default() },
                });
            }
        }
        for name in store.list_volumes().await? {
            if !has_changed(&name) && !has_changed("backing-images") {
                continue;
            }
            self.volumes.remove(&name);
            let info = match store.volume(&name).await {
                Err(Error::NotFound(_)) => continue,
                found => found?,
            };
            let mut volume = pb::VolumeInfo {
                name: name.clone(),
                size_bytes: info.size,
                last_backup: info.last_backup.unwrap_or_default(),
                has_hidden_backups: store.has_hidden_backups(&name).await?,
                ..Default::default()
            };
            let encrypted = store.backups_needing_key(&name).await?;
            for entry in store.list_backups(&name).await? {
                let info = describe(store.backup_info(&name, &entry.name).await?);
                volume.backups.push(pb::BackupInfo { has_encrypted_namesake: encrypted.contains(&entry.name), ..info });
            }
            self.volumes.insert(name, volume);
        }
        let files = self.target.keys("/volume.cfg");
        self.volumes.retain(|name, _| files.iter().any(|key| key.contains(&format!("/{name}/"))));
        Ok(())
    }

    fn list(&self, only: &str, cluster: &Cluster) -> Outcome {
        let mut update =
            pb::JobUpdate { is_other_store_unknown: cluster.has_limited_credentials, ..Default::default() };
        if cluster.is_store_unmounted {
            return (update, BTreeMap::new());
        }
        if only.is_empty() {
            let without_document =
                |info: &pb::SystemBackupInfo| pb::SystemBackupInfo { document: Vec::new(), ..info.clone() };
            update.system_backups = self.system_backups.values().map(without_document).collect();
            update.image_backups.clone_from(&self.images);
        }
        let mut volumes = self.volumes.clone();
        volumes.retain(|name, _| only.is_empty() || name == only);
        volumes.values_mut().for_each(|volume| volume.is_other_store_unknown = cluster.has_limited_credentials);
        (update, volumes)
    }
}

async fn download_image(store: &Store, image: &str) -> Result<(BackingImageInfo, Blocks), Error> {
    let file = store.backing_image(image).await?;
    let sink = MemoryVolume::new(vec![0; file.info().size as usize]);
    store.restore_backing_image(&file, &sink, &Transfer::default()).await?;
    Ok((file.info().clone(), blocks_of(&sink)))
}

fn describe(info: BackupInfo) -> pb::BackupInfo {
    let ancestor = |point: Ancestor| pb::Ancestor { volume_uid: point.volume_uid, sequence: point.sequence };
    pb::BackupInfo {
        name: info.name,
        complete: info.state == BackupState::Complete,
        snapshot_created_unix_ms: info.snapshot_created_at.map_or(0, Timestamp::as_millisecond),
        completed_unix_ms: info.created_at.map_or(0, Timestamp::as_millisecond),
        snapshot: info.snapshot,
        volume_size_bytes: info.size,
        bad_blocks: info.bad_blocks,
        incremental: info.incremental,
        id: info.id,
        volume_uid: info.volume_uid.unwrap_or_default(),
        sequence: info.sequence,
        ancestors: info.ancestors.into_iter().map(ancestor).collect(),
        backing_image: info.backing_image.unwrap_or_default(),
        backing_image_checksum: info.backing_image_checksum,
        labels: info.labels.into_iter().collect(),
        ..Default::default()
    }
}

fn describe_image(BackingImageInfo { name, size, checksum, origin, .. }: BackingImageInfo) -> pb::ImageBackupInfo {
    pb::ImageBackupInfo { name, size_bytes: size, checksum, origin, ..Default::default() }
}

fn store_error(error: Error) -> Status {
    let code = match error {
        Error::NotFound(_) => Code::NotFound,
        Error::Conflict(_) | Error::Invalid(_) => Code::InvalidArgument,
        Error::Target(_) => Code::Unavailable,
        _ if error.is_transient() => Code::Unavailable,
        _ => Code::DataLoss,
    };
    Status::new(code, error.to_string())
}

impl World {
    /// Runs the jobs that the controller of a cluster has started.
    pub(super) fn run_jobs(&mut self, site: usize) {
        for index in 0..self.clusters[site].attempts.len() {
            if self.clusters[site].hinder(index) {
                continue;
            }
            let attempt = &self.clusters[site].attempts[index];
            if attempt.outcome.is_none() && super::loading::is_load(&attempt.task) {
                self.advance_load(site, index);
            } else if attempt.outcome.is_none() {
                let key = attempt.key.clone();
                let task = attempt.task.clone();
                let store = client(&self.store.target, false);
                let locked = self.foreign_loads(site);
                let locks = Vec::from_iter(locked.iter().map(|volume| store.load_lock(volume, "other").unwrap()));
                locks.iter().for_each(|lock| self.store.runtime.block_on(lock.hold(async {}, drop)));
                let outcome = self.run_job(site, &key, task);
                locks.iter().for_each(|lock| self.store.runtime.block_on(lock.release()));
                self.trace(site, || format!("{key:?}: the job ends with {:?}", outcome.as_ref().map(drop)));
                self.clusters[site].attempts[index].outcome = Some(outcome);
            }
        }
    }

    fn run_job(&mut self, site: usize, key: &Key, task: Task) -> Result<Outcome, Status> {
        if let Task::List(task) = &task {
            return Ok(self.store.list(&task.volume, &self.clusters[site]));
        }
        let cluster = &mut self.clusters[site];
        CLOCK.set(cluster.api.now);
        let interruption = cluster.interruption.take();
        let target = self.store.target.client();
        if let Some(mut requests) = interruption {
            // These jobs visit blocks in a random order, so they fail only before their first or after their last request.
            if matches!(task, Task::Delete(_) | Task::Verify(_)) && requests > 0 {
                requests = usize::MAX;
            }
            target.inject(move |_, _, key| {
                let is_lock = key.contains("/locks");
                let has_failed = !is_lock && requests == 0;
                requests = requests.saturating_sub(usize::from(!is_lock));
                has_failed.then_some(Fault::Unavailable)
            });
        }
        let runtime = self.store.runtime.clone();
        let read_only = cluster.api.observed.target(TARGET).is_some_and(|found| found.spec.read_only);
        let mut job = Job {
            site,
            cluster,
            shared: &mut self.store,
            oracle: &mut self.oracle,
            store: client(&target, read_only),
            transfer: Transfer::default(),
        };
        let outcome = runtime.block_on(Box::pin(job.run(key, task)));
        let writes = target.requests().into_iter().filter(|(method, _)| matches!(method, Method::Put | Method::Delete));
        let written: Vec<String> = writes.map(|(_, key)| key).filter(|key| !key.contains("/locks")).collect();
        if !written.is_empty() {
            runtime.block_on(self.store.refresh(&written)).unwrap();
            self.oracle.check_store(site, &self.clusters[site], &self.store);
        }
        let mut update = if interruption.is_some() { Err(Status::unavailable(INTERRUPTED)) } else { outcome }?;
        let volumes = update.volume.take().map(|volume| (volume.name.clone(), volume)).into_iter().collect();
        Ok((update, volumes))
    }
}

struct Job<'a> {
    site: usize,
    cluster: &'a mut Cluster,
    shared: &'a mut SharedStore,
    oracle: &'a mut Oracle,
    store: Store,
    transfer: Transfer,
}

impl Job<'_> {
    async fn run(&mut self, key: &Key, task: Task) -> Result<pb::JobUpdate, Status> {
        let mut update = pb::JobUpdate::default();
        match (task, key) {
            (Task::Backup(task), _) => update.volume = Some(self.back_up(task).await?),
            (Task::Restore(task), _) => self.restore(&task).await?,
            (Task::Verify(task), _) => update.verification = Some(self.verify(&task).await.map_err(store_error)?),
            (Task::Delete(task), _) => match self.store.delete_identified(&task.volume, &task.backups, &task.ids).await
            {
                Ok(_) | Err(Error::NotFound(_)) => {}
                Err(error) => return Err(store_error(error)),
            },
            (Task::BackupImage(task), _) => match self.store_image(&task.image.unwrap(), task.quick).await? {
                (info, 0) => update.image_backups.push(describe_image(info)),
                _ => return Err(Status::invalid_argument("the stored image cannot be repaired")),
            },
            (Task::ImportImage(task), _) => update.imported = Some(self.import(&task).await?),
            (Task::PutSystemBackup(info), _) => {
                let stored = self.shared.system_backups.entry(info.name.clone()).or_insert_with(|| info.clone());
                if stored.labels["addax.io/uid"] != info.labels["addax.io/uid"] {
                    return Err(Status::invalid_argument("the store already has another system backup of this name"));
                }
                update.system_backups.push(stored.clone());
                self.oracle.record_upload(self.site, &info.name);
            }
            (Task::DeleteSystemBackup(stored), Key::SystemBackup(object)) => {
                if self.system_backup(object, &stored).is_ok() {
                    self.shared.system_backups.remove(&stored);
                    self.oracle.check_system_retention(self.site, &stored);
                }
            }
            (Task::GetSystemBackup(stored), Key::SystemRestore(restore)) => self.restore_objects(restore, &stored)?,
            (task, _) => panic!("the model has no job for {task:?}"),
        }
        Ok(update)
    }

    fn disk(&mut self, volume: &str) -> Result<&mut Disk, Status> {
        self.cluster.disks.get_mut(volume).ok_or_else(|| Status::unavailable("the volume does not exist"))
    }

    fn image_source(&self, image: &pb::LocalImage) -> MemoryVolume {
        MemoryVolume::new(bytes_of(&self.cluster.images[&image.uuid][..image.size_bytes as usize / BLOCK_BYTES]))
    }

    async fn store_image(&self, image: &pb::LocalImage, quick: bool) -> Result<(BackingImageInfo, u64), Status> {
        let source = self.image_source(image);
        let was_stored = self.store.has_backing_image(&image.name, &image.identity).await.map_err(store_error)?;
        let upload = self.store.backup_backing_image(&image.name, &image.identity, 0, &source, &self.transfer);
        let info = upload.await.map_err(store_error)?;
        let repair = self.store.verify_backing_image(&info.name, Some(&source), quick || !was_stored, &self.transfer);
        let bad_blocks = repair.await.map_err(store_error)?.bad_blocks;
        Ok((info, bad_blocks))
    }

    async fn back_up(&mut self, task: pb::BackupTask) -> Result<pb::VolumeInfo, Status> {
        let ancestor = |point: pb::Ancestor| Ancestor { volume_uid: point.volume_uid, sequence: point.sequence };
        let mut request = BackupRequest {
            snapshot_created_at: Timestamp::from_millisecond(task.snapshot_created_unix_ms).unwrap(),
            volume_uid: task.volume_uid,
            sequence: task.sequence,
            is_newest: task.is_newest,
            ancestors: task.ancestors.into_iter().map(ancestor).collect(),
            labels: task.labels.into_iter().collect(),
            block_size: BLOCK_BYTES as u64,
            compression: Compression::None,
            full: task.full,
            dropped_snapshots: task.dropped_snapshots,
            ..BackupRequest::new(&task.volume, &task.backup, &task.snapshot)
        };
        let source = MemoryVolume::new(Vec::new());
        let load = |blocks: &Blocks| source.edit(|bytes| *bytes = bytes_of(blocks));
        let disk = self.disk(&task.volume)?;
        let blocks = disk.snapshots.get(&task.snapshot).filter(|_| disk.uuid == request.volume_uid);
        let blocks = blocks.ok_or_else(|| Status::unavailable("the replica does not have the snapshot"))?.0;
        for (uuid, (base, _)) in &disk.snapshots {
            load(base);
            source.snapshot(uuid);
        }
        if let Some(image) = &task.backing_image
            && let (stored, 0) = self.store_image(image, !task.full).await?
        {
            load(&self.cluster.images[&image.uuid]);
            source.snapshot(&image.uuid);
            let reference = BackingImageReference { name: stored.name, checksum: stored.checksum };
            request.backing_image = Some((reference, image.uuid.clone()));
        }
        load(&blocks);
        let mut valid_reads = usize::MAX;
        if let Some(reads) = self.cluster.reads_until_drop.take()
            && self.cluster.drop_snapshots(&task.volume).contains(&task.snapshot)
        {
            valid_reads = reads;
        }
        let source = DroppedSource::new(source, valid_reads);
        let info = self.store.backup(&request, &source, &self.transfer).await.map_err(store_error)?;
        Ok(pb::VolumeInfo { name: task.volume, backups: vec![describe(info)], ..Default::default() })
    }

    async fn is_based_on(&self, backup: &BackupInfo, local: &pb::LocalImage) -> Result<bool, Status> {
        let Some(image) = &backup.backing_image else { return Ok(false) };
        if local.identity == backup.backing_image_checksum {
            return Ok(true);
        }
        let file = self.store.backing_image(image).await.map_err(store_error)?;
        Ok(file.info().checksum == backup.backing_image_checksum && file.info().matches(&local.identity))
    }

    async fn restore(&mut self, task: &pb::RestoreTask) -> Result<(), Status> {
        let store = self.store.clone();
        let image = store.identified_image(&task.stored_volume, &task.backup, &task.backup_id).await;
        let image = image.map_err(store_error)?;
        let local = match &task.backing_image {
            Some(local) if self.is_based_on(image.info(), local).await? => Some(self.image_source(local)),
            _ => None,
        };
        let stored = match local {
            Some(_) => None,
            None => store.raw_backing_image_of(&image).await.map_err(store_error)?,
        };
        let below =
            local.as_ref().map(|found| found as &dyn Source).or(stored.as_ref().map(|found| found as &dyn Source));
        let unwritten_matches = local.is_some() || (task.backing_image.is_none() && below.is_none());
        let base = match &task.contents {
            Some(Contents::Base(base)) => store.identified_image(&task.stored_volume, base, &task.base_id).await.ok(),
            _ => None,
        };
        let image_of =
            |image: &Image| (image.info().backing_image.clone(), image.info().backing_image_checksum.clone());
        let base = base.filter(|base| image_of(base) == image_of(&image));

        let volume = self.cluster.api.observed.volumes.get(&task.volume);
        let status = volume.and_then(|volume| volume.status.as_ref()?.restore.clone());
        let status = status.filter(|status| status.incomplete && status.backup == task.backup);
        let status = status.ok_or_else(|| Status::failed_precondition("the Volume does not declare the restore"))?;
        let disk = self.cluster.disks.get_mut(&task.volume).filter(|disk| disk.engine == Engine::WithoutHosts);
        let disk = disk.ok_or_else(|| Status::unavailable("the volume is not open"))?;
        let before = disk.facts.clone();
        let partial = PartialRestore {
            backup: task.backup.clone(),
            backup_id: task.backup_id.clone(),
            snapshot: status.snapshot.clone(),
            ..PartialRestore::default()
        };
        let begun = disk.facts.begin_restore(&status.binding(), partial);
        begun.map_err(|refusal| Status::failed_precondition(refusal.to_string()))?;
        let mode = match (&base, &task.contents) {
            (Some(base), Some(Contents::Base(name))) if before.holds(name, &task.base_id) => Mode::Increment(base),
            (_, Some(Contents::Empty(true))) if unwritten_matches && before.is_unwritten() => Mode::Empty,
            _ if !status.id.is_empty() => Mode::Overwrite,
            _ => Mode::Compare,
        };
        let sink = MemoryVolume::new(bytes_of(&disk.blocks));
        let result = store.restore(&image, below, &sink, mode, false, &self.transfer).await;
        let blocks = blocks_of(&sink);
        match (&result, mode) {
            (Err(_), _) if blocks != disk.blocks => self.oracle.reach(Reached::RestoreTorn),
            (Ok(_), Mode::Increment(_)) => self.oracle.reach(Reached::IncrementApplied),
            _ => {}
        }
        disk.blocks = blocks;
        disk.expected.is_torn = result.is_err();
        result.map_err(store_error)?;
        disk.facts.finish_restore();
        Ok(())
    }

    async fn verify(&mut self, task: &pb::VerifyTask) -> Result<pb::Verification, Error> {
        let mut report = self.store.verify(&task.volume, None, None, &self.transfer).await?;
        let checked_backups = report.checked.iter().cloned().collect();
        let mut sources: Vec<Blocks> =
            task.backing_image.iter().map(|image| self.cluster.images[&image.uuid]).collect();
        if let Some(disk) = self.cluster.disks.get(&task.replica) {
            sources.extend(disk.snapshots.values().map(|(blocks, _)| *blocks).chain([disk.blocks]));
        }
        for blocks in sources {
            let damaged: Vec<String> = report.damaged.keys().cloned().collect();
            if !damaged.is_empty() {
                let source = MemoryVolume::new(bytes_of(&blocks));
                report = self.store.verify(&task.volume, Some(&damaged), Some(&source), &self.transfer).await?;
                if report.repaired_blocks > 0 {
                    self.oracle.reach(Reached::BlockRepaired);
                }
            }
        }
        let corrupt_backups = report.damaged.into_keys().collect();
        Ok(pb::Verification { bad_blocks: report.bad_blocks, corrupt_backups, checked_backups, ..Default::default() })
    }

    async fn import(&mut self, task: &pb::ImportImageTask) -> Result<pb::ImportedImage, Status> {
        let image = self.cluster.api.observed.backing_images.get(&task.image).unwrap().clone();
        let stored = &image.spec.source.backup.as_ref().unwrap().name;
        let (info, blocks) = download_image(&self.store, stored).await.map_err(store_error)?;
        if task.write {
            self.disk(&image.staging_volume())?.blocks = blocks;
        }
        Ok(pb::ImportedImage { size_bytes: info.size, checksum: info.checksum, ..Default::default() })
    }

    /// The stored system backup for which the object stands.
    fn system_backup(&self, object: &str, stored: &str) -> Result<&pb::SystemBackupInfo, Status> {
        let object = self.cluster.api.observed.system_backups.get(object);
        let stored = self.shared.system_backups.get(stored);
        let own = stored.filter(|stored| object.is_some_and(|object| !is_namesake(object, stored)));
        own.ok_or_else(|| Status::not_found("the system backup was deleted"))
    }

    /// Creates the images and volumes of a system backup.
    fn restore_objects(&mut self, restore: &str, stored: &str) -> Result<(), Status> {
        let object = self.cluster.api.observed.system_restores.get(restore).unwrap().spec.system_backup.clone();
        let info = self.system_backup(&object, stored)?.clone();
        let document = Document::parse(&info.document).unwrap().for_cluster(TARGET, &object);
        let api = &mut self.cluster.api;
        document.backing_images.into_iter().for_each(|image| _ = api.create(image));
        let mut created = 0;
        for mut volume in document.volumes {
            let Some(from) = &volume.spec.from_backup else { continue };
            let listed = self.shared.volumes.get(&from.volume);
            let is_substituted = listed.and_then(|listed| choose_backup(&mut volume, listed)).is_some();
            let promise = self.oracle.promise_of_system_restore(&info, &volume, is_substituted);
            if api.create(volume.clone()) {
                let uuid = api.observed.volumes.get(name(&volume)).unwrap().uuid();
                self.cluster.disks.insert(name(&volume).to_owned(), Disk::new(uuid, promise));
                created += 1;
            }
        }
        let now = api.now;
        api.edit(restore, |restore: &mut SystemRestore| {
            let status = restore.status.get_or_insert_default();
            status.state = SystemRestoreState::Restoring;
            status.volumes = created;
            condition::set(&mut status.conditions, "ObjectsCreated", true, "Created", "", now);
        });
        Ok(())
    }
}
