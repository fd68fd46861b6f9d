//! The jobs of instant restores and imports, which copy one block in each round.
//!
//! The blocks of a loading volume are what a host would read, so they have the source's contents from the start. The
//! real facts record which of them are copied.
//!
//! *Invariants.* A volume copies every block from the source with which it began. A cluster deletes no backup from
//! which one of its volumes loads. Blocks are replaced with zeroes only on request, and never if a host has written them.

use addax_api::facts::UNIT_BYTES_MIN;
use addax_api::restore::RestorePhase;
use addax_proto::backup_v1 as pb;
use pb::job::Task;
use tonic::Status;

use super::manager::{Disk, Engine};
use super::oracle::Promise;
use super::{BLOCK_BYTES, BLOCKS, Blocks, Cluster, World};

/// The contents of the disk that volumes import.
pub const IMPORTED: Blocks = [101, 102, 0, 104];
/// The size of a source in the facts, in which each block counts as one unit.
const SOURCE_BYTES: u64 = BLOCKS as u64 * UNIT_BYTES_MIN;

/// Whether the task belongs to an instant restore or an import.
pub fn is_load(task: &Task) -> bool {
    matches!(
        task,
        Task::ImportVolume(_)
            | Task::AbandonSource(_)
            | Task::PauseLoad(_)
            | Task::Restore(pb::RestoreTask { instant: true, .. })
    )
}

impl Disk {
    /// The blocks that the volume has not copied yet.
    pub fn missing_blocks(&self) -> Vec<usize> {
        let Some(loading) = &self.facts.loading else { return Vec::new() };
        let loaded = loading.loaded_ranges();
        let is_missing = |index: &usize| !loaded.iter().any(|range| range.contains(&(*index as u64 * UNIT_BYTES_MIN)));
        (0..BLOCKS).filter(is_missing).collect()
    }

    /// Records that a block of a loading volume no longer depends on the source.
    pub fn commit_block(&mut self, index: usize, missing_bytes: u64) {
        if self.facts.loading.is_some() {
            let start = index as u64 * UNIT_BYTES_MIN;
            self.facts.commit_load(std::slice::from_ref(&(start..start + UNIT_BYTES_MIN)), missing_bytes);
            self.expected.is_torn = self.facts.loading.is_some();
        }
    }

    fn abandon_source(&mut self) {
        self.facts.abandon_load();
        for index in self.missing_blocks() {
            self.blocks[index] = 0;
            self.commit_block(index, UNIT_BYTES_MIN);
            self.expected.promise = Promise::Used(self.blocks);
            self.expected.requests.iter_mut().for_each(|request| request.before = None);
        }
    }

    fn update(&self) -> pb::JobUpdate {
        pb::JobUpdate {
            finished: self.facts.loading.is_none(),
            serving: true,
            done_bytes: (BLOCKS - self.missing_blocks().len()) as u64 * UNIT_BYTES_MIN,
            total_bytes: SOURCE_BYTES,
            abandoned_bytes: self.facts.loaded.as_ref().map_or(0, |loaded| loaded.missing_bytes),
            ..pb::JobUpdate::default()
        }
    }
}

impl Cluster {
    pub fn source_url(&self) -> &'static str {
        if self.has_source_moved { "nbd://moved/disk" } else { "nbd://source/disk" }
    }

    /// Whether an agent finds the imported disk with this task, and may read it.
    fn reaches_source(&self, task: &Task) -> bool {
        let Task::ImportVolume(task) = task else { return true };
        task.url == self.source_url() && (!self.is_source_in_doubt || task.accepted_fingerprint == "offered")
    }
}

impl World {
    /// Lets a job take one step, and reports its progress as the executor does.
    pub(super) fn advance_load(&mut self, site: usize, index: usize) {
        let task = self.clusters[site].attempts[index].task.clone();
        let result = self.load(site, &task);
        let cluster = &mut self.clusters[site];
        let attempt = &mut cluster.attempts[index];
        attempt.is_waiting = false;
        match result {
            Ok(update) if !update.finished => {
                let job = cluster.api.observed.jobs.get_mut(&attempt.key).unwrap().get_mut(&attempt.id).unwrap();
                attempt.is_waiting = job.update == update;
                job.error.clear();
                job.update = update;
                cluster.api.queue.extend((!attempt.is_waiting).then(|| attempt.key.clone()));
            }
            result => attempt.outcome = Some(result.map(|update| (update, Default::default()))),
        }
    }

    fn load(&mut self, site: usize, task: &Task) -> Result<pb::JobUpdate, Status> {
        let (volume, backup, id, source) = match task {
            Task::ImportVolume(task) if task.probe => {
                let total_bytes = (BLOCKS * BLOCK_BYTES) as u64;
                return Ok(pb::JobUpdate { finished: true, total_bytes, ..pb::JobUpdate::default() });
            }
            Task::ImportVolume(task) => (&task.volume, "", "disk", Some(IMPORTED)),
            Task::Restore(_) if self.clusters[site].lacks_credentials => {
                return Err(Status::failed_precondition("the Secret does not exist"));
            }
            Task::Restore(task) => {
                let is_stored = self.store.backups().any(|(_, info)| info.id == task.backup_id);
                let source = is_stored.then(|| {
                    self.store.export(&task.stored_volume, &task.backup).expect("rule 31: a corrupt backup is loaded")
                });
                (&task.volume, task.backup.as_str(), task.backup_id.as_str(), source)
            }
            Task::PauseLoad(volume) => {
                self.clusters[site].load_limits.remove(volume);
                return Ok(pb::JobUpdate { finished: true, ..pb::JobUpdate::default() });
            }
            Task::AbandonSource(volume) => (volume, "", "", None),
            other => panic!("{other:?} is not a load"),
        };
        let cluster = &mut self.clusters[site];
        let reaches_source = cluster.reaches_source(task);
        let object = cluster.api.observed.volumes.get(volume);
        let disk = cluster.disks.get_mut(volume).filter(|disk| disk.engine != Engine::Closed);
        let (object, disk) = object.zip(disk).ok_or_else(|| Status::unavailable("the volume is not open"))?;
        if matches!(task, Task::AbandonSource(_)) {
            if !object.abandons_source() {
                return Err(Status::failed_precondition("the Volume does not abandon its source"));
            }
            disk.abandon_source();
            return Ok(disk.update());
        }
        let status = object.status.as_ref().and_then(|status| status.restore.as_ref());
        if !status.is_some_and(|status| {
            (status.incomplete || status.phase == RestorePhase::Loading) && status.backup == backup
        }) {
            return Err(Status::failed_precondition("the Volume does not declare the load"));
        }
        let has_begun = disk.facts.loading.is_some();
        assert!(source.is_some() || !has_begun, "rule 29: the source of a loading volume was deleted: {backup}");
        let source = source.ok_or_else(|| Status::not_found("the backup is not in the store"))?;
        let begun = disk.facts.begin_load(backup, id, SOURCE_BYTES);
        begun.map_err(|refusal| Status::failed_precondition(refusal.to_string()))?;
        let missing = disk.missing_blocks();
        let readable = missing.iter().find(|index| Some(**index) != cluster.corrupt_block);
        match readable {
            Some(_) if !has_begun => {
                disk.blocks = source;
                disk.expected.is_torn = true;
            }
            Some(_) if !reaches_source => {
                let source_error = "the source is not found".to_owned();
                let source_state = pb::SourceState::Unreachable.into();
                return Ok(pb::JobUpdate { source_error, source_state, ..disk.update() });
            }
            Some(index) if !cluster.is_source_stalled && !cluster.is_disk_full => {
                assert_eq!(disk.blocks[*index], source[*index], "rule 29: a load continues from another source");
                disk.commit_block(*index, 0);
            }
            _ => {}
        }
        let state = match readable {
            None => pb::SourceState::Exhausted,
            Some(_) if cluster.is_source_stalled => pb::SourceState::Unreachable,
            Some(_) => pb::SourceState::Readable,
        };
        let write_error = if cluster.is_disk_full { "no space" } else { "" }.to_owned();
        Ok(pb::JobUpdate { source_state: state.into(), write_error, ..disk.update() })
    }

    /// Returns the stored volumes from which the other cluster loads. A cluster's own locks are left out, because its
    /// controller must not depend on them.
    pub(super) fn foreign_loads(&self, site: usize) -> Vec<String> {
        let loads = self.clusters[1 - site].disks.values().filter_map(|disk| disk.facts.loading.as_ref());
        let sources = loads.filter_map(|load| self.store.backups().find(|(_, info)| info.id == load.source_id));
        sources.map(|(volume, _)| volume.to_owned()).collect()
    }
}
